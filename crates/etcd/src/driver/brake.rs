//! Writes wait a moment while the page store can't keep up, or apply can't.
//!
//! The log takes bytes several times faster than the page store does. Without a brake a long stretch of big writes would
//! fill the memory up to the limit at which clients are refused. With it, half as much may come while a checkpoint is written
//! as that checkpoint holds: each is smaller than the one before, and the pace of writes becomes the pace of the page store.
//! Reads, deletions, keepalives and all else go on. (In a cluster what is proposed and not applied yet comes on top.)
//!
//! Thousands may have waited when a checkpoint ends. Were they all committed at once, whoever came next would be refused for etcd's
//! limit on entries that are not applied. So they go on as fast as they are applied, and where a cluster commits many at once, writes
//! wait here instead of being refused.
//!
//! A leader does not know how fast its followers' page stores are. One whose memory is full of what its own has not taken yet
//! drops what its leader appends, as raft allows: the others go on without it, and where a majority needs it, its pace is
//! theirs. Go etcd's follower holds its raft loop up instead (`raft.go`, `applyc`).

use super::start::UNWRITTEN_BYTES;
use api::raft::{Message, MessageType};
use server::Request;
use server::member::APPLY_GAP_MAX;
use std::collections::VecDeque;
use store::validate;

/// So much may always come while a checkpoint is written: some ten thousand puts of Kubernetes' kind. Bytes.
const ROOM_MIN: usize = 32 << 20;
/// Entries that are not applied, from which on writes wait. The rest of the member's limit is for what does not wait here.
const UNAPPLIED_MAX: u64 = APPLY_GAP_MAX - APPLY_GAP_MAX / 5;
/// Writes that wait, in bytes. Further ones go on: the limit on memory decides what becomes of them.
const WAITING_MAX: usize = 128 << 20;
/// A write waits no longer for the page store, and no more than twice as long in all. Then it goes on anyhow: a disk or an apply that
/// stands still is told of by the member's limits.
const PATIENCE_MS: u64 = 1_000;

/// Who waits, in order.
#[derive(Debug)]
pub struct Brake<C> {
    waiting: VecDeque<(u64, usize, C)>,
    waiting_bytes: usize,
    /// Bytes that writes may bring now.
    room: usize,
    /// How many they may be.
    places: u64,
    /// Whether a leader's entries have to wait.
    full: bool,
}

impl<C> Brake<C> {
    pub fn new() -> Brake<C> {
        Brake { waiting: VecDeque::new(), waiting_bytes: 0, room: ROOM_MIN, places: UNAPPLIED_MAX, full: false }
    }

    /// `new` bytes of changes came since the checkpoint of `frozen` bytes began that is being written. A defragmentation
    /// takes as long as it takes: what comes meanwhile only has the limit on memory.
    pub fn look(&mut self, new: usize, frozen: usize, defragments: bool) {
        self.room = match frozen == 0 || defragments {
            true => usize::MAX,
            false => (frozen / 2).max(ROOM_MIN).saturating_sub(new),
        };
        // As late as may be: a leader's log does not reach far back, and then the whole database has to come.
        self.full = new + frozen > UNWRITTEN_BYTES;
    }

    /// So many entries are committed and not applied. Writes that go on from now on count on top, until this is said again.
    pub fn look_at_apply(&mut self, unapplied: u64) {
        self.places = UNAPPLIED_MAX.saturating_sub(unapplied);
    }

    /// Whether a peer's message is to be taken. Entries that are dropped come again.
    pub fn takes(&self, message: &Message) -> bool {
        !(self.full && message.kind == MessageType::MsgApp && !message.entries.is_empty())
    }

    /// The call, if it need not wait.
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

    /// Whether somebody need not wait any longer.
    pub fn has_next(&self, now_ms: u64) -> bool {
        self.waiting.front().is_some_and(|(since, ..)| {
            let has_waited = |patiences| now_ms >= since + patiences * PATIENCE_MS;
            (self.room > 0 || has_waited(1)) && (self.places > 0 || has_waited(2))
        })
    }

    pub fn holds_none(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The next that need not wait any longer.
    pub fn next(&mut self, now_ms: u64) -> Option<C> {
        let may_go = self.has_next(now_ms);
        let (_, bytes, call) = self.waiting.pop_front_if(|_| may_go)?;
        self.waiting_bytes -= bytes;
        self.count(bytes);
        Some(call)
    }

    /// All that wait, where nobody will let them go on.
    pub fn end(&mut self) -> impl Iterator<Item = C> {
        self.waiting_bytes = 0;
        self.waiting.drain(..).map(|(_, _, call)| call)
    }
}

/// What a request brings to the page store, in bytes; 0 for reads, deletions and what brings next to nothing.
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
        assert_eq!(brake.pass(0, 8, 'b'), Some('b'), "there was room for a part of it");
        assert_eq!(brake.pass(0, 8, 'c'), None);
        assert_eq!(brake.pass(0, 0, 'd'), Some('d'), "what brings nothing does not wait");
        assert_eq!(brake.next(1), None);
        brake.look(0, FULL, false);
        assert_eq!(brake.pass(1, 8, 'e'), None, "nobody overtakes who waits");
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
        assert_eq!(brake.pass(0, 8, 'a'), Some('a'), "a small checkpoint leaves room, too");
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
            assert!(brake.takes(&bare) && brake.takes(&heartbeat), "what brings nothing is heard");
        }
    }

    /// A log that is four times as fast as the page store, and clients that have 4 MiB on their way at any time.
    #[test]
    fn what_waits_for_the_page_store_does_not_grow() {
        const STEP: usize = 1 << 20;
        let mut brake = Brake::new();
        // A defragmentation has left much.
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
            assert_eq!(brake.pass(0, 0, u64::MAX), Some(u64::MAX), "a read neither waits nor takes a place");
            let before = gone.len();
            gone.extend(std::iter::from_fn(|| brake.next(1)));
            assert_eq!((gone.len() - before) as u64, expected, "{unapplied} are not applied");
        }
        assert!(gone.is_sorted());
        assert!(!brake.has_next(PATIENCE_MS), "a crowd that a stalled disk has kept waiting is a crowd, too");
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
