//! Bounds the memory of responses on their way from the cluster to clients.
//!
//! The proxy cannot pass a slow client's backpressure on to the cluster, because clients share
//! its connections. Instead, it reserves memory for each message as soon as the size is known. If
//! there is none, a read or a watch is canceled upstream, waits for memory, and starts again. A
//! write cannot be repeated, so its connection is closed, as on a member.
//!
//! # Fairness
//!
//! A reservation is granted if it, plus what its connection already holds, fits in the free part of
//! the [`Pool`]. A greedy connection thus takes about half of what is free, and N greedy ones that
//! keep reading converge on equal shares, with one share left free. This is the dynamic threshold
//! of shared switch buffers (Choudhury and Hahne, 1998).
//!
//! While a pool refuses reservations, connections that do not read their responses are closed.

use bytes::Bytes;
use grpc::Owner;
use grpc::handler::{Reservation, guarded, reserve_unrepeatable};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tonic::Status;

/// Memory for the results of reads, and for the events of watches that are catching up.
pub static READS: Pool = Pool::new(1 << 30);
/// Memory for the events of watches that have caught up. It is separate so that a burst of reads
/// does not interrupt them.
pub static EVENTS: Pool = Pool::new(512 << 20);
/// Memory for open RangeStream and Snapshot calls. Its interval is longer, because a client stops
/// reading while it processes a chunk.
pub static TRANSFERS: Pool = Pool::new(1 << 30).with_interval(10);

/// Estimated bytes of bookkeeping for one queued message.
pub const MESSAGE_OVERHEAD: usize = 256;

/// A connection is stalled if it has left a response unread for this many seconds, or would do so
/// at its current rate.
const STALL_SECONDS: u64 = 120;

/// A memory limit that client connections share.
#[derive(Debug)]
pub struct Pool {
    limit: usize,
    /// Length of the intervals over which the rate at which a connection reads is measured.
    interval_seconds: u64,
    state: Mutex<PoolState>,
    released: Notify,
}

#[derive(Debug)]
struct PoolState {
    /// Bytes reserved by all connections.
    reserved: usize,
    /// The latest interval in which a reservation was refused.
    last_refusal: Option<u64>,
    /// Number of the current interval.
    interval: u64,
    /// The connections that have a [`Guard`], by ID.
    connections: BTreeMap<u32, Connection>,
}

/// One connection's use of a pool.
#[derive(Debug, Default)]
struct Connection {
    owner: Owner,
    reserved: usize,
    /// Unread bytes, by the interval in which they arrived.
    unread: BTreeMap<u64, usize>,
    waiters: usize,
    /// Waiters queue for these locks, so that a release wakes few of them. There is one for each
    /// power of two of their size, so that a small response does not wait behind a large one.
    queues: BTreeMap<usize, Arc<tokio::sync::Mutex<()>>>,
}

/// What a [`Guard`] adds to the counters of its connection.
#[derive(Clone, Copy, Debug)]
enum Count {
    /// Bytes that count against the limit.
    Reserved(usize),
    /// Reserved bytes that cannot be freed until this connection has read them. Events that several
    /// watchers share are reserved once, but are unread for each of them.
    Unread { bytes: usize, interval: u64 },
    /// A call for which the pool had no memory.
    Waiter,
}

/// An entry in a pool's counters, which is removed on drop.
#[derive(Debug)]
pub struct Guard {
    pool: &'static Pool,
    connection_id: u32,
    count: Count,
}

impl PoolState {
    fn connection(&mut self, owner: &Owner) -> &mut Connection {
        let new_connection = || Connection { owner: owner.clone(), ..Connection::default() };
        self.connections.entry(owner.id()).or_insert_with(new_connection)
    }
}

impl Connection {
    fn queue_for(&mut self, bytes: usize) -> Arc<tokio::sync::Mutex<()>> {
        self.queues.entry(bytes.next_power_of_two()).or_default().clone()
    }

    /// Returns the bytes that wait for this connection, if it has a response that arrived before
    /// `interval` and is unread. Its other reservations count too, because the member may hold back
    /// their responses until that one is read.
    fn backlog_since(&self, interval: u64) -> usize {
        let unread: usize = self.unread.range(..interval).map(|(_, bytes)| bytes).sum();
        if unread == 0 { 0 } else { unread.max(self.reserved) }
    }
}

impl Pool {
    const fn new(limit: usize) -> Pool {
        let state = PoolState {
            reserved: 0,
            last_refusal: None,
            interval: 0,
            connections: BTreeMap::new(),
        };
        Pool { limit, interval_seconds: 2, state: Mutex::new(state), released: Notify::const_new() }
    }

    const fn with_interval(mut self, seconds: u64) -> Pool {
        self.interval_seconds = seconds;
        self
    }

    /// Reserves `bytes`, waiting until `owner` may have them.
    pub async fn reserve(&'static self, owner: &Owner, bytes: usize) -> Guard {
        if let Some(guard) = self.try_reserve(owner, bytes) {
            return guard;
        }

        let _waiter = self.add(&mut self.state.lock(), owner, Count::Waiter);
        let queue = self.state.lock().connection(owner).queue_for(bytes);
        let _first_in_queue = queue.lock().await;

        loop {
            // Subscribe before checking, so that no release is missed.
            let released = self.released.notified();
            if let Some(guard) = self.try_reserve(owner, bytes) {
                return guard;
            }
            released.await;
        }
    }

    fn try_reserve(&'static self, owner: &Owner, bytes: usize) -> Option<Guard> {
        let bytes = self.counted_size(bytes);
        let mut state = self.state.lock();

        let held = state.connections.get(&owner.id()).map_or(0, |connection| connection.reserved);
        // Small messages have a reserve, so that they do not wait for large ones.
        let limit = if bytes <= self.limit / 1024 { self.limit / 8 * 9 } else { self.limit };
        let free = limit.saturating_sub(state.reserved);
        if held + bytes > free {
            state.last_refusal = Some(state.interval);
            return None;
        }

        Some(self.add(&mut state, owner, Count::Reserved(bytes)))
    }

    /// Records that `bytes` reserved bytes wait for `owner` to read them.
    pub fn mark_unread(&'static self, owner: &Owner, bytes: usize) -> Guard {
        let mut state = self.state.lock();
        let count = Count::Unread { bytes, interval: state.interval };
        self.add(&mut state, owner, count)
    }

    /// Returns how much a message of `bytes` bytes counts. The cap lets one message of any size
    /// through at a time, and leaves memory for other connections meanwhile.
    fn counted_size(&self, bytes: usize) -> usize {
        bytes.min(self.limit / 4 * 3)
    }

    fn add(&'static self, state: &mut PoolState, owner: &Owner, count: Count) -> Guard {
        let connection = state.connection(owner);
        match count {
            Count::Reserved(bytes) => {
                connection.reserved += bytes;
                state.reserved += bytes;
            }
            Count::Unread { bytes, interval } => {
                *connection.unread.entry(interval).or_default() += bytes
            }
            Count::Waiter => connection.waiters += 1,
        }
        Guard { pool: self, connection_id: owner.id(), count }
    }

    /// Closes stalled connections whenever this pool refuses reservations. It never returns.
    pub async fn evict_stalled(&self) {
        loop {
            let before = self.sample_if_contended();
            tokio::time::sleep(Duration::from_secs(self.interval_seconds)).await;
            self.state.lock().interval += 1;
            let after = self.sample_if_contended();

            for id in self.choose_evictions(&before, &after) {
                after[&id].owner.evict();
            }
        }
    }

    /// Returns a sample of each connection by ID, or nothing if the pool has enough memory.
    fn sample_if_contended(&self) -> BTreeMap<u32, Sample> {
        let state = self.state.lock();
        let has_waiters = state.connections.values().any(|connection| connection.waiters > 0);
        // A refusal counts until one whole interval has been measured after it.
        let has_refused = state.last_refusal.is_some_and(|refused| state.interval <= refused + 2);
        if !has_waiters && !has_refused {
            return BTreeMap::new();
        }

        // Shared events are counted for each watcher, so a sum can exceed the whole pool.
        let capped = |bytes: usize| bytes.min(self.limit) as u64;
        let oldest_allowed = state.interval.saturating_sub(STALL_SECONDS / self.interval_seconds);
        let sample = |connection: &Connection| Sample {
            owner: connection.owner.clone(),
            unread: capped(connection.backlog_since(state.interval.saturating_sub(1))),
            overdue: capped(connection.backlog_since(oldest_allowed)),
            sent: connection.owner.sent(),
        };
        state.connections.iter().map(|(id, connection)| (*id, sample(connection))).collect()
    }

    /// Returns the IDs of the connections to close, given samples from both ends of an interval.
    fn choose_evictions(
        &self,
        before: &BTreeMap<u32, Sample>,
        after: &BTreeMap<u32, Sample>,
    ) -> Vec<u32> {
        let mut stalled = BTreeMap::new();
        for (id, first) in before {
            let Some(second) = after.get(id) else { continue };
            let unread = second.unread;
            let sent = second.sent.saturating_sub(first.sent);
            if sent * STALL_SECONDS / self.interval_seconds < unread {
                stalled.insert(*id, unread);
            } else if second.overdue > 0 {
                // The connection reads some of its streams, but not all.
                stalled.insert(*id, second.overdue);
            }
        }

        // Stalled connections that hold little are not the cause of the shortage.
        let total: u64 = stalled.values().sum();
        if total < self.limit as u64 / 8 {
            return Vec::new();
        }

        // Spare the smaller ones, because closing the larger ones may be enough.
        let mean = total / stalled.len() as u64;
        stalled.retain(|_, unread| *unread >= mean / 2);
        stalled.into_keys().collect()
    }
}

/// The counters of a connection at one time, in bytes.
struct Sample {
    owner: Owner,
    /// The backlog, if a response has been unread for a whole interval.
    unread: u64,
    /// The backlog, if a response has been unread for [`STALL_SECONDS`].
    overdue: u64,
    sent: u64,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let state = &mut *self.pool.state.lock();
        // A guard of zero bytes can outlive its connection's entry.
        let Some(connection) = state.connections.get_mut(&self.connection_id) else { return };

        match self.count {
            Count::Reserved(bytes) => {
                connection.reserved -= bytes;
                state.reserved -= bytes;
                self.pool.released.notify_waiters();
            }
            Count::Unread { bytes, interval } => {
                let unread = connection.unread.entry(interval).or_default();
                *unread -= bytes;
                if *unread == 0 {
                    connection.unread.remove(&interval);
                }
            }
            Count::Waiter => connection.waiters -= 1,
        }

        if connection.reserved == 0 && connection.unread.is_empty() && connection.waiters == 0 {
            state.connections.remove(&self.connection_id);
        }
    }
}

/// The memory for the message that a read or a watch is receiving from the cluster.
#[derive(Debug)]
pub struct ReadAdmission(Mutex<ReadState>);

#[derive(Debug)]
struct ReadState {
    pool: &'static Pool,
    owner: Owner,
    /// Whether `owner` stands for several connections.
    is_shared: bool,
    /// Size in bytes up to which a message needs no new reservation.
    admitted_bytes: usize,
    reservation: Option<Guard>,
    /// Size in bytes of the message that was refused, if any.
    refused_bytes: Option<usize>,
}

impl ReadAdmission {
    /// Creates an admission that reserves from `pool` for messages above `exempt_bytes` bytes.
    pub fn new(pool: &'static Pool, owner: &Owner, exempt_bytes: usize) -> Arc<ReadAdmission> {
        Arc::new(ReadAdmission(Mutex::new(ReadState {
            pool,
            owner: owner.clone(),
            is_shared: false,
            admitted_bytes: exempt_bytes,
            reservation: None,
            refused_bytes: None,
        })))
    }

    pub fn pool(&self) -> &'static Pool {
        self.0.lock().pool
    }

    /// Returns whether a message was refused, so that the call must wait and start again.
    pub fn was_refused(&self) -> bool {
        self.0.lock().refused_bytes.is_some()
    }

    /// Waits for, and reserves, the memory for the message that was refused.
    pub async fn wait_for_memory(&self) {
        let Some(refused_bytes) = self.0.lock().refused_bytes.take() else { return };
        let owner = self.0.lock().owner.clone();

        // Add a margin, because the response may have grown by the time it is repeated.
        let bytes = refused_bytes + refused_bytes / 8;
        let reservation = self.pool().reserve(&owner, bytes).await;

        let mut state = self.0.lock();
        state.admitted_bytes = bytes;
        state.reservation = Some(reservation);
    }

    /// Counts `data`, which was encoded from an admitted message, until its last slice is dropped.
    /// This ignores the limit, because the reservation for the message is about to be released.
    pub fn count_until_dropped(&self, data: Vec<u8>) -> Bytes {
        let ReadState { pool, owner, .. } = &*self.0.lock();
        let bytes = pool.counted_size(data.capacity() + MESSAGE_OVERHEAD);

        let reservation = pool.add(&mut pool.state.lock(), owner, Count::Reserved(bytes));
        guarded(data.into(), reservation)
    }

    /// Like [`Self::count_until_dropped`], for data that only the call's own connection reads.
    pub fn count_until_read(&self, data: Vec<u8>) -> Bytes {
        let owner = self.0.lock().owner.clone();
        let unread = self.pool().mark_unread(&owner, data.len());
        guarded(self.count_until_dropped(data), unread)
    }

    /// Releases the memory of the admitted message. Later messages reserve from `next_pool`.
    pub fn release(&self, next_pool: &'static Pool) {
        let mut state = self.0.lock();
        state.pool = next_pool;
        state.admitted_bytes = 0;
        state.reservation = None;
    }

    /// Records that later messages also serve the clients of `other`. A watch that serves several
    /// connections counts as a connection of its own, so that none of them pays for the others.
    pub fn share_with(&self, other: &ReadAdmission) {
        let other_id = other.0.lock().owner.id();
        let mut state = self.0.lock();
        if !state.is_shared && state.owner.id() != other_id {
            state.is_shared = true;
            state.owner = Owner::new(None);
        }
    }
}

impl client::Admission for ReadAdmission {
    fn admit(&self, bytes: usize) -> Result<(), Status> {
        let state = &mut *self.0.lock();
        if bytes <= state.admitted_bytes {
            return Ok(());
        }

        // Release the smaller reservation first, so that it does not count against the larger one.
        state.reservation = None;
        state.admitted_bytes = 0;

        let Some(reservation) = state.pool.try_reserve(&state.owner, bytes) else {
            state.refused_bytes = Some(bytes);
            return Err(Status::resource_exhausted("oxetcd: the proxy is low on response memory"));
        };
        state.reservation = Some(reservation);
        state.admitted_bytes = bytes;
        Ok(())
    }
}

/// Waits for memory in the middle of a stream, instead of refusing a message. Only transfers do
/// that, because their number is limited and they do not share a connection with light calls.
#[derive(Debug)]
pub struct WaitingAdmission(pub Arc<ReadAdmission>);

impl client::Admission for WaitingAdmission {
    fn admit(&self, bytes: usize) -> Result<(), Status> {
        // `delay` handles a refusal.
        let _ = self.0.admit(bytes);
        Ok(())
    }

    fn delay(&self) -> Option<client::Delay> {
        let admission = self.0.clone();
        Some(Box::pin(async move { admission.wait_for_memory().await }))
    }
}

/// The memory for the result that a write is receiving from the cluster.
#[derive(Debug)]
pub struct WriteAdmission(Mutex<Reservation>);

impl WriteAdmission {
    pub fn new(owner: &Owner) -> Arc<WriteAdmission> {
        Arc::new(WriteAdmission(Mutex::new(Reservation::new(owner))))
    }
}

impl client::Admission for WriteAdmission {
    fn admit(&self, bytes: usize) -> Result<(), Status> {
        reserve_unrepeatable(&mut self.0.lock(), bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::Admission as _;
    use std::pin::pin;
    use std::task::{Context, Waker};

    fn reserve_all(pool: &'static Pool, owner: &Owner) -> Vec<Guard> {
        std::iter::from_fn(|| pool.try_reserve(owner, 10)).collect()
    }

    #[test]
    fn each_greedy_connection_leaves_half_of_the_free_memory() {
        static POOL: Pool = Pool::new(1600);
        let guards = [(); 3].map(|()| reserve_all(&POOL, &Owner::new(None)));
        assert_eq!(guards.each_ref().map(Vec::len), [80, 40, 20]);

        drop(guards);
        let state = POOL.state.lock();
        assert_eq!((state.reserved, state.connections.len()), (0, 0));
    }

    #[test]
    fn messages_larger_than_the_pool_pass_one_at_a_time() {
        static POOL: Pool = Pool::new(1600);
        let [first, second, small] =
            [(); 3].map(|()| ReadAdmission::new(&POOL, &Owner::new(None), 0));

        first.admit(5000).unwrap();
        second.admit(5000).unwrap_err();
        small.admit(100).unwrap();

        let mut cx = Context::from_waker(Waker::noop());
        let mut waiting = pin!(second.wait_for_memory());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());

        drop(first);
        assert!(waiting.poll(&mut cx).is_ready());
        second.admit(5000).unwrap();
        assert!(!second.was_refused());
    }

    #[test]
    fn reading_other_streams_does_not_excuse_an_old_response() {
        static POOL: Pool = Pool::new(1600);
        let owner = Owner::new(None);
        let _unread = POOL.mark_unread(&owner, 800);
        let _waiter = POOL.add(&mut POOL.state.lock(), &Owner::new(None), Count::Waiter);

        let evictions_at = |interval| {
            let before = POOL.sample_if_contended();
            POOL.state.lock().interval = interval;
            let mut after = POOL.sample_if_contended();
            after.get_mut(&owner.id()).unwrap().sent = 800;
            POOL.choose_evictions(&before, &after)
        };

        assert!(evictions_at(60).is_empty());
        assert_eq!(evictions_at(61), [owner.id()]);
    }

    #[test]
    fn only_connections_that_hold_much_and_read_little_are_evicted() {
        let pool = Pool::new(1600);
        let samples = |unread: [u64; 3], sent: [u64; 3]| {
            let sample =
                |(unread, sent)| Sample { owner: Owner::default(), unread, overdue: 0, sent };
            (0..).zip(unread.into_iter().zip(sent).map(sample)).collect()
        };
        let evictions =
            |unread, sent| pool.choose_evictions(&samples(unread, [0; 3]), &samples(unread, sent));

        assert_eq!(evictions([600, 600, 10], [9, 10, 0]), [0]);
        assert!(evictions([600, 600, 10], [10, 10, 0]).is_empty());
    }
}
