//! Bounds the size of the responses that are built in memory.
//!
//! A few hundred bytes of nested transactions can read the same keys thousands of times. The key
//! index knows the size of each record, so such a request is stopped before its values are read.
//!
//! The limits concern only the response. They never change what a transaction writes, because only
//! the member that has the client builds a response, and all members must reach the same state.

use crate::error::exhausted;
use crate::index::{Item, Rev};
use api::pb::mvccpb::KeyValue;
use std::collections::BTreeSet;

/// Maximum size of all pairs in a response, in bytes. gRPC cannot send a larger message.
pub(crate) const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// Maximum memory of the pairs that a transaction returns more than once, in bytes. The others are
/// bounded by the size of the database.
const REPEATED_BYTES_MAX: usize = 64 << 20;
/// Size of a response up to which repetitions are not tracked, in bytes. Ordinary transactions stay
/// below it, and pay nothing.
const UNTRACKED_BYTES: usize = 1 << 20;

/// The error for a read whose response would exceed a limit.
pub const TOO_LARGE: api::Error = exhausted(
    "etcdserver: the response is too large; read each key only once, and less than 2 GiB and \
     3/8 of --memory-limit in all",
);
/// The error for a transaction that has written its changes, and whose response would exceed a
/// limit.
pub const APPLIED_BUT_TOO_LARGE: api::Error = exhausted(
    "etcdserver: the transaction was applied, but its response is too large; read each key only \
     once, and less than 2 GiB and 3/8 of --memory-limit in all",
);

/// The size of one response so far.
#[derive(Debug, Default)]
pub struct ResponseSize {
    /// Maximum memory of the response, in bytes.
    max_memory: usize,
    /// Number of pairs in the response.
    pairs: usize,
    bytes: usize,
    repeated_bytes: usize,
    /// Size of the records that were loaded to be sorted by value, whether or not they were kept.
    sorted_bytes: usize,
    /// Number of ranges that have been added.
    ranges: usize,
    /// Size of the records that were read for the pairs.
    read_bytes: usize,
    /// The records in the response, except for those of the first range and the first
    /// [`UNTRACKED_BYTES`].
    seen: BTreeSet<Rev>,
}

impl ResponseSize {
    pub fn new(max_memory: usize) -> ResponseSize {
        ResponseSize { max_memory, ..ResponseSize::default() }
    }

    /// Returns the number of pairs above which a range cannot fit, however small they are.
    pub fn max_pairs(&self) -> usize {
        (self.max_memory / size_of::<KeyValue>()).max(1)
    }

    /// Records that a range has more than [`ResponseSize::max_pairs`], and returns its error.
    pub fn overflow(&mut self) -> api::Error {
        self.pairs += self.max_pairs() + 1;
        TOO_LARGE
    }

    /// Adds the pairs that one range is about to read. `keys_only` is whether it keeps no
    /// values, and `loads_records` whether it may read any.
    ///
    /// # Errors
    /// [`TOO_LARGE`] if the response now exceeds a limit.
    pub fn add(
        &mut self,
        found: &[(&[u8], Item)],
        keys_only: bool,
        loads_records: bool,
    ) -> Result<(), api::Error> {
        // A single range repeats nothing, however large it is.
        self.ranges += 1;
        self.pairs += found.len();
        let may_repeat = self.ranges > 1;

        for (key, item) in found {
            let read_bytes = if loads_records { item.size as usize } else { key.len() };
            self.read_bytes += read_bytes;
            self.bytes += if keys_only { key.len() } else { read_bytes };

            let is_tracked = may_repeat && self.read_bytes > UNTRACKED_BYTES;
            if is_tracked && !self.seen.insert(item.rev) {
                self.repeated_bytes += read_bytes + size_of::<KeyValue>();
            }
        }

        if self.is_exceeded() { Err(TOO_LARGE) } else { Ok(()) }
    }

    /// Adds the records that a range is about to load in order to sort them by value. Those that
    /// it keeps must then be passed to [`ResponseSize::add`].
    ///
    /// # Errors
    /// [`TOO_LARGE`] if all sorts together exceed the size of the largest response.
    pub fn add_sorted(&mut self, found: &[(&[u8], Item)]) -> Result<(), api::Error> {
        self.sorted_bytes += found.iter().map(|(_, item)| item.size as usize).sum::<usize>();

        if self.is_exceeded() { Err(TOO_LARGE) } else { Ok(()) }
    }

    /// Adds a previous value of `bytes` bytes, and returns whether it may be kept.
    pub fn add_previous(&mut self, bytes: u32) -> bool {
        self.pairs += 1;
        self.bytes += bytes as usize;
        !self.is_exceeded()
    }

    pub fn is_exceeded(&self) -> bool {
        let bytes = self.bytes.max(self.sorted_bytes);
        // One pair always fits, so that every key can be read.
        let is_single = self.pairs <= 1 && self.sorted_bytes == 0;
        let memory = bytes + self.pairs * size_of::<KeyValue>();

        bytes > RESPONSE_BYTES_MAX
            || (memory > self.max_memory && !is_single)
            || self.repeated_bytes > REPEATED_BYTES_MAX
    }

    /// Returns the size of the pairs, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Revision;

    /// Returns the index entry of a record of 1 MiB.
    fn record(revision: i64) -> (&'static [u8], Item) {
        let rev = Rev { main: Revision(revision), sub: 0 };
        (b"key", Item { rev, size: 1 << 20, ..Item::default() })
    }

    #[test]
    fn distinct_records_are_limited_only_by_the_message_size() {
        let mut size = ResponseSize::new(usize::MAX);
        let admitted = (0..).take_while(|n| size.add(&[record(*n)], false, true).is_ok());

        assert_eq!(admitted.count(), 2047);
    }

    #[test]
    fn sorted_records_are_limited_even_if_none_is_kept() {
        let mut size = ResponseSize::new(usize::MAX);
        let admitted = (0..).take_while(|_| size.add_sorted(&[record(1)]).is_ok());

        assert_eq!(admitted.count(), 2047);
        assert!(size.is_exceeded());
    }

    #[test]
    fn repeated_records_are_limited() {
        let mut size = ResponseSize::new(usize::MAX);
        let admitted = (0..).take_while(|_| size.add(&[record(1)], false, true).is_ok());

        assert_eq!(admitted.count(), 65);
    }
}
