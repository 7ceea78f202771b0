//! The recent changes that a member keeps in memory until it knows that they are backed up.

use std::collections::VecDeque;
use std::sync::Arc;
use store::capture::{Delta, Point};

/// Estimated memory use of a delta or a write beyond its keys and values, in bytes.
const OVERHEAD_BYTES: usize = 128;

/// A delta, and the Unix time in milliseconds at which this member applied it.
#[derive(Debug)]
pub struct TimedDelta {
    pub delta: Delta,
    pub time_ms: u64,
}

impl TimedDelta {
    /// Returns the estimated memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        let writes = self.delta.writes.iter();
        let sizes = writes.map(|w| w.key.len() + w.value.as_ref().map_or(0, |value| value.len()));
        sizes.fold(OVERHEAD_BYTES, |sum, size| sum + size + OVERHEAD_BYTES)
    }
}

/// The deltas of consecutive positions after `base`.
#[derive(Debug)]
pub(super) struct Buffer {
    base: Point,
    deltas: VecDeque<Arc<TimedDelta>>,
    bytes: usize,
    max_bytes: usize,
}

impl Buffer {
    pub fn new(base: Point, max_bytes: usize) -> Buffer {
        Buffer { base, deltas: VecDeque::new(), bytes: 0, max_bytes }
    }

    /// Returns the position before the first delta.
    pub fn start(&self) -> u64 {
        self.base.position
    }

    /// Returns the position of the last delta.
    pub fn end(&self) -> u64 {
        self.start() + self.deltas.len() as u64
    }

    /// Appends a delta, and drops the oldest ones beyond the size limit. A delta that does not
    /// follow the last one, as after a database snapshot from the leader, restarts the buffer.
    pub fn push(&mut self, next: TimedDelta) {
        if next.delta.point.position != self.end() + 1 {
            *self = Buffer::new(next.delta.point, self.max_bytes);
            return;
        }
        self.bytes += next.bytes();
        self.deltas.push_back(Arc::new(next));
        while self.bytes > self.max_bytes {
            self.release(self.start() + 1);
        }
    }

    /// Drops the deltas up to and including `position`.
    pub fn release(&mut self, position: u64) {
        while let Some(first) = self.deltas.pop_front_if(|d| d.delta.point.position <= position) {
            self.bytes -= first.bytes();
            self.base = first.delta.point;
        }
    }

    pub fn get(&self, position: u64) -> Option<&Arc<TimedDelta>> {
        self.deltas.get(usize::try_from(position.checked_sub(self.start() + 1)?).ok()?)
    }

    /// Returns the point at `position`, which may be that of the base.
    pub fn point(&self, position: u64) -> Option<Point> {
        let base = (position == self.start()).then_some(self.base);
        base.or_else(|| Some(self.get(position)?.delta.point))
    }
}
