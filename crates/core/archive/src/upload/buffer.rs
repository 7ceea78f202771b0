//! The recent changes that a member keeps in memory until it knows that they are backed up.

use crate::Period;
use crate::format::MAX_WRITE_BYTES;
use std::collections::VecDeque;
use std::sync::Arc;
use store::capture::{Delta, Point};

/// Estimated memory use of a delta or a write beyond its keys and values, in bytes.
const OVERHEAD_BYTES: usize = 160;

/// A delta, and when it was committed.
#[derive(Debug)]
pub struct TimedDelta {
    pub delta: Delta,
    pub period: Period,
}

impl TimedDelta {
    /// Returns the estimated memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        let writes = self.delta.writes.iter().map(|write| write.size() + OVERHEAD_BYTES);
        OVERHEAD_BYTES + writes.sum::<usize>()
    }
}

/// The deltas of consecutive positions after `base`.
#[derive(Debug)]
pub(super) struct Buffer {
    base: Point,
    deltas: VecDeque<Arc<TimedDelta>>,
    bytes: usize,
    pub max_bytes: usize,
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

    /// Returns whether more than `percent` of the capacity is in use.
    pub fn exceeds_percent(&self, percent: usize) -> bool {
        self.bytes.saturating_mul(100) > self.max_bytes.saturating_mul(percent)
    }

    /// Appends a delta, and drops the oldest ones beyond the size limit. Returns whether it did.
    ///
    /// The buffer restarts after a delta that a change file cannot hold: one with a huge write, or
    /// one that does not follow the last, as after a database snapshot from the leader.
    pub fn push(&mut self, next: TimedDelta) -> bool {
        let Delta { point, writes } = &next.delta;
        let is_too_large = writes.iter().any(|write| write.size() > MAX_WRITE_BYTES);
        if point.position != self.end() + 1 || is_too_large {
            *self = Buffer::new(*point, self.max_bytes);
            return false;
        }

        self.bytes += next.bytes();
        self.deltas.push_back(Arc::new(next));

        let has_overflowed = self.bytes > self.max_bytes;
        while self.bytes > self.max_bytes {
            self.release(self.start() + 1);
        }
        has_overflowed
    }

    /// Drops the deltas up to and including `position`.
    pub fn release(&mut self, position: u64) {
        while let Some(first) = self.deltas.pop_front_if(|d| d.delta.point.position <= position) {
            assert_eq!(first.delta.point.position, self.start() + 1, "positions are consecutive");
            self.bytes -= first.bytes();
            self.base = first.delta.point;
        }

        assert_eq!(
            self.bytes == 0,
            self.deltas.is_empty(),
            "exactly the buffered deltas are counted"
        );
    }

    pub fn get(&self, position: u64) -> Option<&Arc<TimedDelta>> {
        let offset = position.checked_sub(self.start() + 1)?;
        self.deltas.get(usize::try_from(offset).ok()?)
    }

    /// Returns the point at `position`, which may be that of the base.
    pub fn point(&self, position: u64) -> Option<Point> {
        if position == self.start() {
            return Some(self.base);
        }
        Some(self.get(position)?.delta.point)
    }
}
