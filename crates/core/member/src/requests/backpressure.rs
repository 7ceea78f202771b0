//! Backpressure: briefly delays writes when backend flushes or apply cannot keep up.
//!
//! The WAL accepts data several times faster than the backend, so sustained large writes would fill
//! memory until clients are rejected. Instead, while a flush runs, new writes are limited to half
//! its size. Each flush is then smaller than the last, and the write rate converges to the
//! backend's throughput. Proposals that are not yet applied count toward that limit.
//!
//! Deletes and other proposals that add no data wait only while the unflushed changes are near the
//! limit at which they would be rejected. Reads and keepalives are never queued here.
//!
//! Thousands of writes may be queued when a flush ends. Committing them all at once would exceed
//! etcd's limit on unapplied entries and fail the next requests, so they are released at the rate
//! of apply. Likewise, when a cluster commits many entries at once, writes wait here instead of
//! being rejected. Delayed writes wait in a queue per client, and the clients are served in
//! rotation. An unpipelined member syncs and applies on one thread, so it also limits
//! the size of a batch. A flood of writes then waits here, where reads and keepalives can pass it.
//!
//! The leader does not know how fast its followers' backends are. A follower that reaches its
//! memory limit for unflushed changes stops reading appends, and drops them if that lasts. The
//! cluster continues without it, or at its speed if the quorum needs it. A Go etcd follower blocks
//! its raft loop instead (`raft.go`, `applyc`).

use crate::fair::{FairQueue, Flow};
use crate::{Call, Tuning};
use api::raft::{Message, MessageType};

/// Bytes of unapplied entries that a follower always accepts: a few of the leader's messages.
const RECEIVED_BYTES_MIN: usize = 4 << 20;
/// Time for which the queue may be stuck during a backend flush, or twice this for an apply
/// backlog. Its writes then proceed as far as memory allows, because the proposals that fill the
/// budget may have been lost.
const STALL_MS: u64 = 1_000;
/// Time between two searches for overdue writes, in milliseconds.
const SEARCH_INTERVAL_MS: u64 = 250;
/// Number of writes that may join the queue before it is searched for canceled ones.
const SWEEP_LEN_MIN: usize = 256;

/// Number of one client's delayed writes that proceed together, so that their responses share a
/// packet.
const CLIENT_QUANTUM: usize = 16;

#[derive(Debug)]
struct Delayed<C> {
    arrived_ms: u64,
    flow: Flow,
    bytes: usize,
    call: C,
}

/// The queue of delayed writes, and the budgets that decide when they proceed. The queue needs no
/// limit of its own, because an open call has reserved its memory, and canceled ones are swept out.
#[derive(Debug)]
pub struct Backpressure<C> {
    waiting: FairQueue<Delayed<C>>,
    /// The queue is searched for overdue writes once a timeout has passed since this time.
    timed_from_ms: u64,
    /// The length at which the queue is searched sooner, because canceled writes may fill it.
    sweep_len: usize,
    /// When the queue was last empty, or a write left it within the budgets.
    moved_at_ms: u64,
    /// Like `moved_at_ms`, for the budget of entries alone. A slow flush must not release more
    /// writes than apply can take.
    applying_at_ms: u64,
    /// Number of writes that may still join the current batch.
    batch_budget: u64,
    /// Duration of the last WAL sync of entries, in milliseconds.
    sync_ms: u64,
    batch_entries: u64,
    /// Bytes of writes that may proceed now.
    byte_budget: usize,
    /// Bytes of writes that may proceed before the member would reject one for lack of memory.
    memory_budget: usize,
    /// Number of writes that may proceed now.
    entry_budget: u64,
    /// Whether unflushed changes or unapplied entries exceed the memory limit, so that appends from
    /// the leader must be dropped.
    is_over_memory_limit: bool,
    /// Whether unflushed changes have reached their soft limit, at which proposals wait.
    is_nearly_full: bool,
    stall_bytes: usize,
    stall_entries: u64,
    max_unflushed_bytes: usize,
}

impl<C> Backpressure<C> {
    pub fn new(tuning: &Tuning, max_unflushed_bytes: usize) -> Backpressure<C> {
        let Tuning { stall_bytes, stall_entries, batch_entries, .. } = *tuning;
        Backpressure {
            waiting: FairQueue::new(CLIENT_QUANTUM),
            timed_from_ms: 0,
            sweep_len: SWEEP_LEN_MIN,
            moved_at_ms: 0,
            applying_at_ms: 0,
            batch_budget: u64::MAX,
            sync_ms: 0,
            batch_entries,
            byte_budget: stall_bytes,
            memory_budget: stall_bytes,
            entry_budget: stall_entries,
            is_over_memory_limit: false,
            is_nearly_full: false,
            stall_bytes,
            stall_entries,
            max_unflushed_bytes,
        }
    }

    /// Takes new bounds from the arguments of [`Backpressure::new`].
    pub fn resize(&mut self, tuning: &Tuning, max_unflushed_bytes: usize) {
        self.stall_bytes = tuning.stall_bytes;
        self.max_unflushed_bytes = max_unflushed_bytes;
    }

    /// Recomputes how many bytes of writes may proceed. `frozen` is the size of the changes that
    /// the running backend flush is writing, and `new` is the size of the changes since it began.
    pub fn update_flush_backlog(&mut self, new: usize, frozen: usize) {
        let flush_budget = match frozen == 0 {
            true => usize::MAX,
            false => (frozen / 2).max(self.stall_bytes).saturating_sub(new),
        };

        // Delay writes before the memory limit rejects them, however large the running flush is.
        let soft_limit = (self.max_unflushed_bytes / 4 * 3).max(self.stall_bytes);
        let headroom = soft_limit.saturating_sub(new + frozen);
        self.byte_budget = flush_budget.min(headroom);
        self.is_nearly_full = headroom == 0;

        // Drop the leader's appends only at the memory limit, not as soon as writes are delayed,
        // because a follower that falls too far behind needs a full database snapshot.
        self.is_over_memory_limit = new + frozen > self.max_unflushed_bytes;
    }

    /// Lowers the budgets that [`Backpressure::update_flush_backlog`] has just set by the unapplied
    /// entries. `proposed` is the size of the pending proposals. `received` is that of the
    /// entries which wait for this member's WAL or apply, and not for a quorum.
    pub fn count_unapplied(&mut self, proposed: usize, received: usize) {
        // Delay a burst of large writes well before the memory limit would reject it.
        let max_proposed = (self.max_unflushed_bytes / 4).max(self.stall_bytes);
        self.byte_budget = self.byte_budget.min(max_proposed).saturating_sub(proposed);

        self.is_over_memory_limit |= received > self.max_unflushed_bytes.max(RECEIVED_BYTES_MIN);
    }

    /// Takes the size above which the member rejects writes, so that they wait instead.
    pub fn count_unwritten(&mut self, bytes: usize) {
        self.memory_budget = self.max_unflushed_bytes.max(self.stall_bytes).saturating_sub(bytes);
        self.byte_budget = self.byte_budget.min(self.memory_budget);
    }

    /// Recomputes how many writes may proceed from the number of committed but unapplied entries.
    /// Each write admitted before the next update counts as one more unapplied entry.
    pub fn update_apply_backlog(&mut self, unapplied: u64) {
        self.entry_budget = self.stall_entries.saturating_sub(unapplied);
    }

    /// Delays writes until the next [`Backpressure::update_flush_backlog`].
    pub fn stall(&mut self) {
        self.byte_budget = 0;
    }

    /// Like [`Backpressure::stall`], but a stuck queue does not proceed before its writes time out.
    pub fn block(&mut self) {
        self.byte_budget = 0;
        self.memory_budget = 0;
    }

    /// Records how long the WAL took to sync a batch.
    pub fn on_synced(&mut self, duration_ms: u64) {
        self.sync_ms = duration_ms;
    }

    /// Starts a new batch of writes. Its size is limited unless the member `is_pipelined`.
    pub fn begin_batch(&mut self, is_pipelined: bool) {
        self.batch_budget = if is_pipelined {
            u64::MAX
        } else {
            self.batch_entries.saturating_mul(self.sync_ms.max(1))
        };
    }

    /// Returns whether the leader's entries are dropped for lack of memory.
    pub fn drops_appends(&self) -> bool {
        self.is_over_memory_limit
    }

    /// Returns whether to accept a peer's message. A `MsgApp` with entries is dropped while
    /// unflushed changes exceed the memory limit; the leader resends them.
    pub fn accepts(&self, message: &Message) -> bool {
        let has_entries = message.kind == MessageType::MsgApp && !message.entries.is_empty();
        !(self.is_over_memory_limit && has_entries)
    }

    /// Returns the size in bytes to pass to [`Backpressure::admit`] for `call`.
    pub fn cost_of<T>(&self, call: &Call<T>) -> usize {
        let added_bytes = usize::try_from(call.cost).unwrap_or(0);

        // The size of a delete's tombstones is unknown until it is applied, so count its request.
        if self.is_nearly_full { added_bytes.max(call.delayable_bytes()) } else { added_bytes }
    }

    /// Returns `call` if it may proceed now, and otherwise queues it. A call of 0 bytes never
    /// waits.
    pub fn admit(&mut self, now_ms: u64, flow: Flow, bytes: usize, call: C) -> Option<C> {
        let is_exhausted =
            self.byte_budget == 0 || self.entry_budget == 0 || self.batch_budget == 0;
        // A new write must not overtake the queued ones.
        let must_wait = bytes > 0 && (is_exhausted || !self.waiting.is_empty());
        if must_wait {
            if self.waiting.is_empty() {
                self.timed_from_ms = now_ms;
                self.moved_at_ms = now_ms;
                self.applying_at_ms = now_ms;
                self.sweep_len = SWEEP_LEN_MIN;
            }
            self.waiting.push(flow, Delayed { arrived_ms: now_ms, flow, bytes, call });
            return None;
        }

        self.charge(bytes);
        Some(call)
    }

    fn charge(&mut self, bytes: usize) {
        let writes = u64::from(bytes > 0);
        self.byte_budget = self.byte_budget.saturating_sub(bytes);
        self.memory_budget = self.memory_budget.saturating_sub(bytes);
        self.batch_budget = self.batch_budget.saturating_sub(writes);
        self.entry_budget = self.entry_budget.saturating_sub(writes);
    }

    /// Returns whether a delayed write may proceed.
    pub fn has_ready(&self, now_ms: u64) -> bool {
        if failpoint::mutant!("stalledWritesNotReleased") {
            return false;
        }
        if self.waiting.is_empty() || self.batch_budget == 0 || self.memory_budget == 0 {
            return false;
        }

        let is_flush_stuck = now_ms >= self.moved_at_ms + STALL_MS;
        let is_apply_stuck = now_ms >= self.applying_at_ms + 2 * STALL_MS;
        (self.byte_budget > 0 || is_flush_stuck) && (self.entry_budget > 0 || is_apply_stuck)
    }

    /// Removes and returns the writes that are canceled or have waited for `timeout_ms`, if a
    /// search is due. The member rejects those that exceed its hard limits.
    pub fn sweep(
        &mut self,
        now_ms: u64,
        timeout_ms: u64,
        is_canceled: impl Fn(&C) -> bool,
    ) -> Vec<C> {
        if failpoint::mutant!("stalledWritesNotReleased") {
            return Vec::new();
        }

        let mut removed = Vec::new();
        if !self.waiting.is_empty() && now_ms >= self.timed_from_ms + timeout_ms {
            self.timed_from_ms = (now_ms + SEARCH_INTERVAL_MS).saturating_sub(timeout_ms);
        } else if self.waiting.len() < self.sweep_len {
            return removed;
        }

        let mut waiting = std::mem::replace(&mut self.waiting, FairQueue::new(CLIENT_QUANTUM));
        while let Some(write) = waiting.pop() {
            if is_canceled(&write.call) {
                removed.push(write.call);
            } else if now_ms >= write.arrived_ms + timeout_ms {
                self.charge(write.bytes);
                removed.push(write.call);
            } else {
                self.waiting.push(write.flow, write);
            }
        }

        self.sweep_len = 2 * self.waiting.len() + SWEEP_LEN_MIN;
        removed
    }

    /// Removes and returns the next delayed write if it may proceed.
    pub fn pop_ready(&mut self, now_ms: u64) -> Option<C> {
        if !self.has_ready(now_ms) {
            return None;
        }

        if self.entry_budget > 0 {
            self.applying_at_ms = now_ms;
        }
        if self.byte_budget > 0 && self.entry_budget > 0 {
            self.moved_at_ms = now_ms;
        }
        self.pop()
    }

    fn pop(&mut self) -> Option<C> {
        let write = self.waiting.pop()?;
        self.charge(write.bytes);
        Some(write.call)
    }

    /// Removes and returns all delayed writes, for shutdown.
    pub fn drain(&mut self) -> impl Iterator<Item = C> {
        std::iter::from_fn(|| self.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{APPLY_GAP_MAX, MIN_BYTE_BUDGET, UNAPPLIED_MAX};
    use api::raft::Entry;

    const MAX_UNWRITTEN_BYTES: usize = 512 << 20;

    const FULL: usize = 100 << 20;

    #[test]
    fn admits_half_the_size_of_running_flush() {
        let mut backpressure = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);
        backpressure.update_flush_backlog(FULL / 2 - 10, FULL);

        assert_eq!(backpressure.admit(0, Flow::default(), 8, 'a'), Some('a'));
        assert_eq!(
            backpressure.admit(0, Flow::default(), 8, 'b'),
            Some('b'),
            "a write that partly fits the budget should be admitted"
        );
        assert_eq!(backpressure.admit(0, Flow::default(), 8, 'c'), None);
        assert_eq!(
            backpressure.admit(0, Flow::default(), 0, 'd'),
            Some('d'),
            "requests that add no data must not wait"
        );

        assert_eq!(backpressure.pop_ready(1), None);

        backpressure.update_flush_backlog(0, FULL);
        assert_eq!(
            backpressure.admit(1, Flow::default(), 8, 'e'),
            None,
            "new writes must not overtake queued ones"
        );

        assert_eq!(
            (backpressure.pop_ready(1), backpressure.pop_ready(1), backpressure.pop_ready(1)),
            (Some('c'), Some('e'), None)
        );
    }

    #[test]
    fn no_delay_without_flush() {
        let mut backpressure = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);
        backpressure.update_flush_backlog(2 * FULL, 0);
        assert_eq!(backpressure.admit(0, Flow::default(), 8, 'a'), Some('a'));

        backpressure.update_flush_backlog(MIN_BYTE_BUDGET - 1, 1);
        assert_eq!(
            backpressure.admit(0, Flow::default(), 8, 'a'),
            Some('a'),
            "a small flush should still allow the minimum budget"
        );
        assert_eq!(backpressure.admit(0, Flow::default(), 8, 'b'), None);
    }

    #[test]
    fn follower_over_memory_limit_drops_appends() {
        let append = |entries| Message { kind: MessageType::MsgApp, entries, ..Message::default() };
        let entries = append(vec![Entry::default()]);
        let bare = append(Vec::new());
        let heartbeat = Message { kind: MessageType::MsgHeartbeat, ..Message::default() };
        let mut backpressure = Backpressure::<()>::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);

        for (new, accepted) in
            [(0, true), (MAX_UNWRITTEN_BYTES - FULL, true), (MAX_UNWRITTEN_BYTES - FULL + 1, false)]
        {
            backpressure.update_flush_backlog(new, FULL);
            assert_eq!(backpressure.accepts(&entries), accepted, "{new}");
            assert!(
                backpressure.accepts(&bare) && backpressure.accepts(&heartbeat),
                "messages without entries must be accepted"
            );
        }
    }

    /// Models a WAL that is four times as fast as the backend, and clients that keep 4 MiB of
    /// writes in flight.
    #[test]
    fn flush_backlog_stays_bounded() {
        const STEP: usize = 1 << 20;
        let mut backpressure = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);

        // Start with a large backlog, as after a stall of the disk.
        let mut new = 400 * STEP;
        let mut queued = 0;
        let mut peak = 0;

        for round in 0..1000 {
            let frozen = std::mem::take(&mut new);
            backpressure.update_apply_backlog(0);
            for _ in 0..frozen / STEP {
                backpressure.update_flush_backlog(new, frozen);
                while backpressure.pop_ready(0).is_some() {
                    new += STEP;
                    queued -= 1;
                }
                for _ in 0..4 - queued {
                    match backpressure.admit(0, Flow::default(), STEP, ()) {
                        Some(()) => new += STEP,
                        None => queued += 1,
                    }
                }
            }

            backpressure.update_flush_backlog(new, 0);
            while backpressure.pop_ready(0).is_some() {
                new += STEP;
                queued -= 1;
            }

            if round > 10 {
                peak = peak.max(frozen + new);
            }
        }

        assert!(peak <= 3 * MIN_BYTE_BUDGET, "{} MiB", peak >> 20);
    }

    #[test]
    fn queued_writes_are_released_at_apply_rate() {
        let mut backpressure = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);
        backpressure.update_flush_backlog(FULL, FULL);
        for call in 0..3 * UNAPPLIED_MAX {
            assert_eq!(backpressure.admit(0, Flow::default(), 8, call), None);
        }
        assert!(!backpressure.has_ready(1));

        backpressure.update_flush_backlog(0, 0);

        let mut released = Vec::new();
        for (unapplied, expected) in
            [(0, UNAPPLIED_MAX), (2 * APPLY_GAP_MAX, 0), (UNAPPLIED_MAX - 10, 10)]
        {
            backpressure.update_apply_backlog(unapplied);
            assert_eq!(backpressure.has_ready(1), expected > 0);
            assert_eq!(
                backpressure.admit(0, Flow::default(), 0, u64::MAX),
                Some(u64::MAX),
                "a read must not wait or consume budget"
            );

            let before = released.len();
            released.extend(std::iter::from_fn(|| backpressure.pop_ready(1)));
            assert_eq!(
                (released.len() - before) as u64,
                expected,
                "with {unapplied} unapplied entries"
            );
        }

        assert!(released.is_sorted());

        assert!(
            !backpressure.has_ready(STALL_MS),
            "the apply limit should still hold after the backend delay expires"
        );
        assert!(backpressure.has_ready(1 + 2 * STALL_MS), "the queue last moved at 1 ms");
    }

    #[test]
    fn delete_costs_its_size_only_at_the_soft_limit() {
        use crate::{Principal, Request};
        use api::pb::etcdserverpb::DeleteRangeRequest;

        let delete = DeleteRangeRequest { key: vec![7; 1000].into(), ..Default::default() };
        let call = Call::new((), Principal::Member, Request::DeleteRange(delete), 128);
        let mut backpressure = Backpressure::<()>::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);

        backpressure.update_flush_backlog(FULL, FULL);
        assert_eq!(backpressure.cost_of(&call), 0);

        backpressure.update_flush_backlog(3 * FULL, FULL);
        assert!(backpressure.cost_of(&call) >= 1000);
    }

    #[test]
    fn stuck_writes_proceed_after_one_second_as_far_as_memory_allows() {
        let mut backpressure = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);
        backpressure.update_flush_backlog(FULL, FULL);
        backpressure.count_unwritten(MAX_UNWRITTEN_BYTES - 8);
        assert_eq!(backpressure.admit(5, Flow::default(), 8, 'a'), None);
        assert_eq!(backpressure.admit(6, Flow::default(), 8, 'b'), None);

        assert_eq!(backpressure.pop_ready(4 + STALL_MS), None);
        assert_eq!(backpressure.pop_ready(5 + STALL_MS), Some('a'));
        assert_eq!(backpressure.pop_ready(5 * STALL_MS), None);

        assert_eq!(backpressure.drain().collect::<Vec<_>>(), ['b']);
    }

    #[test]
    fn burst_of_any_size_waits_and_only_overdue_writes_leave() {
        const TIMEOUT_MS: u64 = 7000;
        let mut queue = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);
        queue.count_unwritten(MAX_UNWRITTEN_BYTES);

        for (client, now_ms) in [(1, 0), (1, 0), (2, 3000), (1, 3000)] {
            let flow = Flow { client, ..Flow::default() };
            assert_eq!(queue.admit(now_ms, flow, 4 * FULL, now_ms), None);
        }

        assert!(queue.sweep(TIMEOUT_MS - 1, TIMEOUT_MS, |_| false).is_empty());
        assert_eq!(queue.sweep(TIMEOUT_MS, TIMEOUT_MS, |_| false), [0, 0]);
        assert_eq!(queue.sweep(TIMEOUT_MS + 3000, TIMEOUT_MS, |_| false), [3000, 3000]);
    }

    #[test]
    fn long_flush_releases_writes_only_at_the_rate_of_apply() {
        let mut queue = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);
        queue.update_flush_backlog(FULL, FULL);
        for write in 0..100 {
            queue.admit(0, Flow::default(), 8, write);
        }

        for now_ms in (1..5).map(|seconds| seconds * STALL_MS) {
            queue.update_apply_backlog(UNAPPLIED_MAX - 10);
            assert_eq!(std::iter::from_fn(|| queue.pop_ready(now_ms)).count(), 10);
        }
    }

    #[test]
    fn canceled_writes_do_not_accumulate() {
        let mut queue = Backpressure::new(&Tuning::default(), MAX_UNWRITTEN_BYTES);
        queue.count_unwritten(MAX_UNWRITTEN_BYTES);

        for write in 0..100_000 {
            queue.admit(0, Flow::default(), 1, write);
            queue.sweep(0, 7000, |write| *write >= 10);
        }
        assert!(queue.drain().count() < 20 + SWEEP_LEN_MIN);
    }
}
