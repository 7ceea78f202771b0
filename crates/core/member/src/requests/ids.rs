//! Generates request IDs that are unique across the cluster without coordination (etcd
//! `pkg/idutil`).
//!
//! ```text
//! | 63..48 low 16 bits of the member id | 47..8 low 40 bits of the start time, ms | 7..0 counter |
//! ```
//! Each ID increments the low 48 bits. A restart uses a new start time, so IDs repeat only if the
//! previous process averaged more than 2^8 IDs per millisecond.

use api::MemberId;

/// Generates request and lease IDs.
#[derive(Clone, Debug)]
pub struct IdGenerator {
    prefix: u64,
    suffix: u64,
}

const SUFFIX_BITS: u32 = 48;
const SUFFIX_MASK: u64 = (1 << SUFFIX_BITS) - 1;

impl IdGenerator {
    /// Creates an ID generator. `now_ms` is the wall-clock time in milliseconds since the Unix
    /// epoch.
    pub fn new(member_id: MemberId, now_ms: u64) -> IdGenerator {
        let suffix = (now_ms & ((1 << 40) - 1)) << 8;
        IdGenerator { prefix: (member_id.0 & 0xffff) << SUFFIX_BITS, suffix }
    }

    /// Returns whether `member_id` may have generated `id`. Members share a prefix with a chance of
    /// 1 in 65,536.
    pub(crate) fn is_from(id: u64, member_id: MemberId) -> bool {
        id >> SUFFIX_BITS == member_id.0 & 0xffff
    }

    /// Returns what the next call of [`IdGenerator::next_id`] will return.
    pub(crate) fn peek(&self) -> u64 {
        self.clone().next_id()
    }

    /// Returns the next unique ID.
    pub fn next_id(&mut self) -> u64 {
        self.suffix = (self.suffix + 1) & SUFFIX_MASK;
        self.prefix | self.suffix
    }
}

#[cfg(test)]
mod tests {
    use super::IdGenerator;
    use api::MemberId;

    #[test]
    fn id_combines_member_time_and_counter() {
        let mut ids = IdGenerator::new(MemberId(0xabcd_1234), 0x12_3456_789a);
        assert_eq!(ids.next_id(), 0x1234_1234_5678_9a01);
        assert_eq!(ids.next_id(), 0x1234_1234_5678_9a02);
    }

    #[test]
    fn counter_wraps_within_48_bits() {
        let mut ids = IdGenerator::new(MemberId(1), (1 << 40) - 1);
        let first = (0..255).map(|_| ids.next_id()).last().unwrap();
        assert_eq!(first, 0x0001_ffff_ffff_ffff);
        assert_eq!(ids.next_id(), 0x0001_0000_0000_0000);
    }
}
