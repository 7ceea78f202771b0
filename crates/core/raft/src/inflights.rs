//! Flow control: a sliding window of the `MsgApp` messages in flight to one follower.
//!
//! Messages are ordered by last index. The window never exceeds its message limit, and exceeds its
//! byte limit by at most one message.

use api::LogIndex;
use std::collections::VecDeque;

/// The last index and size of each unacknowledged `MsgApp` sent to a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inflights {
    messages_max: usize,
    /// Maximum total size of messages in flight, in bytes, or 0 for no limit.
    bytes_max: u64,
    bytes: u64,
    window: VecDeque<(LogIndex, u64)>,
}

impl Inflights {
    /// Creates an empty window. A `bytes_max` of 0 means no size limit.
    pub fn new(messages_max: usize, bytes_max: u64) -> Inflights {
        Inflights { messages_max, bytes_max, bytes: 0, window: VecDeque::new() }
    }

    /// Records a sent message.
    ///
    /// # Panics
    /// Panics if the window is full. The caller must check `is_full` first.
    /// Also panics unless `last_index` is above that of every message in the window.
    pub fn add(&mut self, last_index: LogIndex, bytes: u64) {
        assert!(
            !self.is_full(),
            "cannot add to a full inflight window (limit {} messages)",
            self.messages_max
        );
        assert!(
            self.window.back().is_none_or(|(previous, _)| *previous < last_index),
            "the message that ends at {last_index} is out of order"
        );

        self.window.push_back((last_index, bytes));
        self.bytes += bytes;
    }

    /// Frees all messages whose last index is at most `index`.
    pub fn free_to(&mut self, index: LogIndex) {
        while let Some((last, bytes)) = self.window.front()
            && *last <= index
        {
            self.bytes -= bytes;
            self.window.pop_front();
        }
    }

    /// Returns whether the message or byte limit has been reached.
    pub fn is_full(&self) -> bool {
        self.window.len() >= self.messages_max
            || (self.bytes_max != 0 && self.bytes >= self.bytes_max)
    }

    /// Returns the number of messages in flight.
    pub fn len(&self) -> usize {
        self.window.len()
    }

    /// Returns whether no messages are in flight.
    pub fn is_empty(&self) -> bool {
        self.window.is_empty()
    }

    /// Removes all messages from the window.
    pub fn reset(&mut self) {
        self.window.clear();
        self.bytes = 0;
    }
}
