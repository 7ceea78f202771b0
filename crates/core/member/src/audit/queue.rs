//! The lines that wait for the writer, and what happens when it does not keep up.

use super::record::{Event, Record};

/// Duration of one write or sync after which the log counts as stalled.
const STALL_MS: u64 = 1000;

/// A bounded buffer of encoded lines.
#[derive(Debug)]
pub struct Queue {
    lines: Vec<u8>,
    /// Size of `lines` in bytes from which further ones are dropped, unless they are required.
    pub capacity: usize,
    /// Since when the writer has been working on its batch.
    writing_since_ms: Option<u64>,
    /// Whether an attempt to write the current batch has failed.
    is_failing: bool,
    /// Number of dropped lines that the log does not mention yet.
    unreported: u64,
    stats: QueueStats,
}

/// Totals since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    pub accepted: u64,
    pub dropped: u64,
    pub failures: u64,
}

impl Queue {
    /// Creates a queue for `capacity` bytes. The writer's batch can hold as many again.
    pub fn new(capacity: usize) -> Queue {
        Queue {
            lines: Vec::new(),
            capacity,
            writing_since_ms: None,
            is_failing: false,
            unreported: 0,
            stats: QueueStats::default(),
        }
    }

    /// Returns whether the writer is failing, stuck or far behind. A blocking log then admits no
    /// requests, which leaves half of the capacity to the lines that cannot wait.
    pub fn is_stalled(&self, now_ms: u64) -> bool {
        let is_stuck = self.writing_since_ms.is_some_and(|since_ms| now_ms >= since_ms + STALL_MS);
        self.is_failing || is_stuck || self.lines.len() >= self.capacity / 2
    }

    /// Appends a line, or drops it if the queue is full. The line of a request that a blocking log
    /// has admitted `is_required`, and is never dropped. The requests in flight bound those.
    pub fn push(&mut self, line: &[u8], is_required: bool) {
        if self.lines.len() >= self.capacity && !is_required {
            self.unreported += 1;
            self.stats.dropped += 1;
            return;
        }

        self.lines.extend_from_slice(line);
        self.stats.accepted += 1;
    }

    /// Returns whether no line is waiting.
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Gives the waiting lines to the writer. If any were dropped, it must add the returned record.
    pub fn start_batch(&mut self, now_ms: u64) -> (Vec<u8>, Option<Record>) {
        self.writing_since_ms = Some(now_ms);
        let lines = std::mem::take(&mut self.lines);

        if self.unreported == 0 {
            return (lines, None);
        }
        let mut report = Record::of_event(Event::Dropped);
        report.add("lines", std::mem::take(&mut self.unreported));
        (lines, Some(report))
    }

    /// Records a failed attempt to write the batch. The writer keeps trying.
    pub fn on_failure(&mut self) {
        self.is_failing = true;
        self.stats.failures += 1;
    }

    /// Records that the batch is written.
    pub fn finish_batch(&mut self) {
        self.writing_since_ms = None;
        self.is_failing = false;
    }

    /// Returns the totals for the metrics.
    pub fn stats(&self) -> QueueStats {
        self.stats
    }
}
