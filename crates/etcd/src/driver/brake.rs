//! Backpressure: briefly delays writes when backend flushes or apply cannot keep up.
//!
//! The WAL accepts data several times faster than the backend, so sustained large writes would fill memory until clients are rejected. Instead, while a flush runs, new writes are limited to half its size. Each flush is then smaller than the last, and the write rate converges to the backend's throughput. Reads, deletes, keepalives and other requests are not delayed. In a cluster, proposals that are not yet applied add to this amount.
//!
//! Thousands of writes may be queued when a flush ends. Committing them all at once would exceed etcd's limit on unapplied entries and fail the next requests, so they are released at the rate of apply. Likewise, when a cluster commits many entries at once, writes wait here instead of being rejected.
//!
//! The leader does not know how fast its followers' backends are. A follower that reaches its memory limit for unflushed changes drops appends, which raft allows. The cluster continues without it, or at its speed if the quorum needs it. A Go etcd follower blocks its raft loop instead (`raft.go`, `applyc`).

use super::start::UNWRITTEN_BYTES;
use api::raft::{Message, MessageType};
use server::Request;
use server::member::APPLY_GAP_MAX;
use std::collections::VecDeque;
use store::validate;

/// Bytes of writes that are always admitted during a backend flush: roughly 10,000 typical Kubernetes puts.
const ROOM_MIN: usize = 32 << 20;
/// Number of unapplied entries at which writes are delayed. It is below the member's hard limit, to leave headroom for requests that are never delayed.
const UNAPPLIED_MAX: u64 = APPLY_GAP_MAX - APPLY_GAP_MAX / 5;
/// Maximum total size of delayed writes, in bytes. Further writes bypass the queue, and the member's memory limit admits or rejects them.
const WAITING_MAX: usize = 128 << 20;
/// Maximum time that a write waits for the backend. Including the wait for apply, it waits at most twice as long. It then proceeds, so that the member's hard limits report a stall to the client.
const PATIENCE_MS: u64 = 1_000;

/// A FIFO queue of delayed writes, and the budgets that decide when they proceed.
#[derive(Debug)]
pub struct Brake<C> {
    waiting: VecDeque<(u64, usize, C)>,
    waiting_bytes: usize,
    /// Bytes of writes that may proceed now.
    room: usize,
    /// Number of writes that may proceed now.
    places: u64,
    /// Whether unflushed changes exceed the memory limit, so that appends from the leader must be dropped.
    full: bool,
}

impl<C> Brake<C> {
    pub fn new() -> Brake<C> {
        Brake { waiting: VecDeque::new(), waiting_bytes: 0, room: ROOM_MIN, places: UNAPPLIED_MAX, full: false }
    }

    /// Updates the byte budget. `frozen` is the size of the running flush, and `new` is the size of the changes since it began. During a defragmentation, whose duration does not depend on writes, only the memory limit applies.
    pub fn look(&mut self, new: usize, frozen: usize, defragments: bool) {
        self.room = match frozen == 0 || defragments {
            true => usize::MAX,
            false => (frozen / 2).max(ROOM_MIN).saturating_sub(new),
        };
        // Drop appends only at the hard limit, because a follower that falls behind the leader's short log needs a full database snapshot.
        self.full = new + frozen > UNWRITTEN_BYTES;
    }

    /// Sets the number of committed but unapplied entries. Writes admitted before the next update are added to it.
    pub fn look_at_apply(&mut self, unapplied: u64) {
        self.places = UNAPPLIED_MAX.saturating_sub(unapplied);
    }

    /// Returns whether to accept a peer's message. The leader resends entries that are dropped.
    pub fn takes(&self, message: &Message) -> bool {
        !(self.full && message.kind == MessageType::MsgApp && !message.entries.is_empty())
    }

    /// Returns `call` if it may proceed now, and otherwise queues it.
    pub fn pass(&mut self, now_ms: u64, bytes: usize, call: C) -> Option<C> {
        let must_wait = bytes > 0 && (self.room == 0 || self.places == 0 || !self.waiting.is_empty());
        if must_wait && self.waiting_bytes + bytes <= WAITING_MAX {
            self.waiting_bytes += bytes;
            self.waiting.push_back((now_ms, bytes, call));
            return None;
        }
        self.count(bytes);
        Some(call)
    }

    fn count(&mut self, bytes: usize) {
        self.room = self.room.saturating_sub(bytes);
        self.places = self.places.saturating_sub(u64::from(bytes > 0));
    }

    /// Returns whether the oldest delayed write may proceed.
    pub fn has_next(&self, now_ms: u64) -> bool {
        self.waiting.front().is_some_and(|(since, ..)| {
            let has_waited = |patiences| now_ms >= since + patiences * PATIENCE_MS;
            (self.room > 0 || has_waited(1)) && (self.places > 0 || has_waited(2))
        })
    }

    pub fn holds_none(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Removes and returns the oldest delayed write if it may proceed.
    pub fn next(&mut self, now_ms: u64) -> Option<C> {
        let may_go = self.has_next(now_ms);
        let (_, bytes, call) = self.waiting.pop_front_if(|_| may_go)?;
        self.waiting_bytes -= bytes;
        self.count(bytes);
        Some(call)
    }

    /// Removes and returns all delayed writes, for shutdown.
    pub fn end(&mut self) -> impl Iterator<Item = C> {
        self.waiting_bytes = 0;
        self.waiting.drain(..).map(|(_, _, call)| call)
    }
}

/// Returns the bytes that a request adds to the backend; 0 for reads, deletes and requests of negligible size.
pub fn weight(request: &Request) -> usize {
    let cost = match request {
        Request::Put(put) => validate::put_cost(put),
        Request::Txn(txn) => validate::txn_cost(txn),
        _ => 0,
    };
    usize::try_from(cost).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::raft::Entry;

    const FULL: usize = 100 << 20;

    #[test]
    fn half_as_much_may_come_as_is_being_written() {
        let mut brake = Brake::new();
        brake.look(FULL / 2 - 10, FULL, false);
        assert_eq!(brake.pass(0, 8, 'a'), Some('a'));
        assert_eq!(brake.pass(0, 8, 'b'), Some('b'), "a write that partly fits the budget should be admitted");
        assert_eq!(brake.pass(0, 8, 'c'), None);
        assert_eq!(brake.pass(0, 0, 'd'), Some('d'), "requests that add no data must not wait");
        assert_eq!(brake.next(1), None);
        brake.look(0, FULL, false);
        assert_eq!(brake.pass(1, 8, 'e'), None, "new writes must not overtake queued ones");
        assert_eq!((brake.next(1), brake.next(1), brake.next(1)), (Some('c'), Some('e'), None));
    }

    #[test]
    fn nobody_waits_without_a_checkpoint_or_for_a_defragmentation() {
        let mut brake = Brake::new();
        for (frozen, defragments) in [(0, false), (FULL, true)] {
            brake.look(2 * FULL, frozen, defragments);
            assert_eq!(brake.pass(0, 8, 'a'), Some('a'));
        }
        brake.look(ROOM_MIN - 1, 1, false);
        assert_eq!(brake.pass(0, 8, 'a'), Some('a'), "a small flush should still allow the minimum budget");
        assert_eq!(brake.pass(0, 8, 'b'), None);
    }

    #[test]
    fn a_follower_whose_memory_is_full_takes_no_entries() {
        let append = |entries| Message { kind: MessageType::MsgApp, entries, ..Message::default() };
        let (entries, bare) = (append(vec![Entry::default()]), append(Vec::new()));
        let heartbeat = Message { kind: MessageType::MsgHeartbeat, ..Message::default() };
        let mut brake = Brake::<()>::new();
        for (new, takes) in [(0, true), (UNWRITTEN_BYTES - FULL, true), (UNWRITTEN_BYTES - FULL + 1, false)] {
            brake.look(new, FULL, false);
            assert_eq!(brake.takes(&entries), takes, "{new}");
            assert!(brake.takes(&bare) && brake.takes(&heartbeat), "messages without entries must be accepted");
        }
    }

    /// Models a WAL that is four times as fast as the backend, and clients that keep 4 MiB of writes in flight.
    #[test]
    fn what_waits_for_the_page_store_does_not_grow() {
        const STEP: usize = 1 << 20;
        let mut brake = Brake::new();
        // Start with a large backlog, as after a defragmentation.
        let (mut new, mut asking, mut most) = (400 * STEP, 0, 0);
        for round in 0..1000 {
            let frozen = std::mem::take(&mut new);
            brake.look_at_apply(0);
            for _ in 0..frozen / STEP {
                brake.look(new, frozen, false);
                while brake.next(0).is_some() {
                    (new, asking) = (new + STEP, asking - 1);
                }
                for _ in 0..4 - asking {
                    match brake.pass(0, STEP, ()) {
                        Some(()) => new += STEP,
                        None => asking += 1,
                    }
                }
            }
            brake.look(new, 0, false);
            while brake.next(0).is_some() {
                (new, asking) = (new + STEP, asking - 1);
            }
            if round > 10 {
                most = most.max(frozen + new);
            }
        }
        assert!(most <= 3 * ROOM_MIN, "{} MiB", most >> 20);
    }

    #[test]
    fn a_crowd_that_has_waited_goes_on_as_fast_as_it_is_applied() {
        let mut brake = Brake::new();
        brake.look(FULL, FULL, false);
        (0..3 * UNAPPLIED_MAX).for_each(|call| assert_eq!(brake.pass(0, 8, call), None));
        assert!(!brake.has_next(1));
        brake.look(0, 0, false);
        let mut gone = Vec::new();
        for (unapplied, expected) in [(0, UNAPPLIED_MAX), (2 * APPLY_GAP_MAX, 0), (UNAPPLIED_MAX - 10, 10)] {
            brake.look_at_apply(unapplied);
            assert_eq!(brake.has_next(1), expected > 0);
            assert_eq!(brake.pass(0, 0, u64::MAX), Some(u64::MAX), "a read must not wait or consume budget");
            let before = gone.len();
            gone.extend(std::iter::from_fn(|| brake.next(1)));
            assert_eq!((gone.len() - before) as u64, expected, "with {unapplied} unapplied entries");
        }
        assert!(gone.is_sorted());
        assert!(!brake.has_next(PATIENCE_MS), "the apply limit should still hold after the backend delay expires");
        assert!(brake.has_next(2 * PATIENCE_MS));
    }

    #[test]
    fn writes_that_wait_have_a_limit() {
        let mut brake = Brake::new();
        brake.look(FULL, FULL, false);
        assert_eq!(brake.pass(0, WAITING_MAX, 'a'), None);
        assert_eq!(brake.pass(0, 1, 'b'), Some('b'));
        assert_eq!(brake.next(PATIENCE_MS), Some('a'));
        assert_eq!(brake.pass(0, 1, 'c'), None);
    }

    #[test]
    fn a_write_waits_a_second_at_most_for_the_page_store() {
        let mut brake = Brake::new();
        brake.look(FULL, FULL, false);
        assert_eq!(brake.pass(5, 8, 'a'), None);
        assert_eq!(brake.pass(6, 8, 'b'), None);
        assert_eq!(brake.next(4 + PATIENCE_MS), None);
        assert_eq!((brake.next(5 + PATIENCE_MS), brake.next(5 + PATIENCE_MS)), (Some('a'), None));
        assert_eq!(brake.end().collect::<Vec<_>>(), ['b']);
    }
}
