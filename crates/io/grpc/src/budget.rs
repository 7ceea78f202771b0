//! Process-wide limits on the memory that clients can make the server hold. Go etcd has none.
//!
//! HTTP/2 flow control does not bound this memory: reading from a stream reopens its window, a
//! client may open any number of streams, and gzip, HPACK and protobuf decoding each expand their
//! input.
//!
//! * [`REQUESTS`] counts requests, with their decoded size and token, from their first byte until
//!   the member has responded. When it is exhausted, the call fails.
//! * [`STREAM_STATE`] counts watchers and the queues of Watch and LeaseKeepAlive streams. When it
//!   is exhausted, the Watch stream fails and keepalives are read more slowly.
//! * [`CONNECTIONS`] counts open streams, their headers and connection buffers. When it is
//!   exhausted, the growing connection is closed.
//!
//! Unsent responses are counted here too, but have their own rules; see [`crate::responses`].
//!
//! # The pool
//!
//! All budgets draw on one *pool*, whose size the server [sets](set_memory_pool). A budget's limit
//! is half of what the others leave of the pool, up to a fixed maximum. One kind of use can
//! therefore have much of a small pool, and still cannot crowd out the others.
//!
//! # Fairness
//!
//! Every reservation belongs to an [`Owner`], which is one client connection. Until a budget
//! reaches its limit, any owner may take any part of it. Beyond the limit, an owner may only grow
//! up to its *fair share*: the limit, divided equally among the hosts that hold memory, and then
//! among each host's connections. Such growth comes from a reserve. When the reserve runs low, the
//! connections that exceed their share the most are *evicted*, that is, closed.
//!
//! # Invariants
//!
//! * Requests never wait for a budget, because an unread stream would block the streams on its
//!   connection that could free memory.
//! * Reservations of up to [`EXEMPT_BYTES`] bytes are always granted. They are covered by the cost
//!   of their stream.

use crate::services::status;
use bytes::Bytes;
use futures_util::task::AtomicWaker;
use oxetcd_net::Activity;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

/// Size in bytes up to which a memory reservation is always granted and not counted against a
/// budget.
pub(crate) const EXEMPT_BYTES: usize = 4 << 10;
/// Size in bytes of a small request buffer: one HTTP/2 frame plus the start of a request from the
/// previous frame.
pub(crate) const SMALL_BUFFER_BYTES: usize = 32 << 10;
/// How long a call may wait for the rest of its request while more than half of the memory budget
/// is in use. Clients time out sooner.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Highest limit of each memory budget in bytes. Including the reserve for connections below their
/// fair share, a budget holds about 1 GiB.
const LIMIT: usize = 864 << 20;

/// Memory budget for in-flight requests. It is larger than the backlog that the WAL accepts, so
/// that a burst which the member can handle is not rejected here.
static REQUESTS: Budget = Budget::new(LIMIT);
/// Memory budget for watchers and stream queues. It is enough for about 2.5 million watchers.
static STREAM_STATE: Budget = Budget::new(LIMIT);
/// Memory budget for open streams and connection buffers. It is enough for about 100,000 streams.
pub(crate) static CONNECTIONS: Budget = Budget::new(LIMIT);

/// Size of the pool in bytes.
static POOL: AtomicUsize = AtomicUsize::new(usize::MAX);
/// Sum of the reservations in all budgets, in bytes.
static RESERVED: AtomicUsize = AtomicUsize::new(0);

/// Sets the number of bytes that the budgets of all client connections in this process share. The
/// default is no limit. A reduction takes effect as reservations grow.
pub fn set_memory_pool(bytes: usize) {
    POOL.store(bytes, Ordering::Relaxed);
}

pub(crate) fn memory_pool() -> usize {
    POOL.load(Ordering::Relaxed)
}

/// Returns the number of bytes that client connections have reserved.
pub fn reserved_memory() -> usize {
    RESERVED.load(Ordering::Relaxed)
}

/// The client connection to which memory is attributed. Clones refer to the same connection.
#[derive(Clone, Debug, Default)]
pub struct Owner(Arc<OwnerState>);

#[derive(Debug, Default)]
struct OwnerState {
    id: u32,
    /// The client's address, or `None` for a Unix socket.
    remote: Option<SocketAddr>,
    is_evicted: AtomicBool,
    is_yielding: AtomicBool,
    waker: AtomicWaker,
    /// Bytes written to the connection.
    sent: AtomicU64,
    /// Bytes of unsent responses that the server is still producing.
    unready: AtomicUsize,
    delayed_reads: Arc<tokio::sync::Mutex<()>>,
    lease_lists: OnceLock<Arc<Semaphore>>,
    copying_puts: OnceLock<Arc<tokio::sync::Mutex<()>>>,
    last_user: crate::usage::LastUser,
    /// Unset if the connection counts against no connection limit.
    activity: OnceLock<Arc<Activity>>,
}

impl Owner {
    /// Creates the owner for a new connection from `remote`, which is `None` for a Unix socket.
    pub fn new(remote: Option<SocketAddr>) -> Owner {
        static NEXT_ID: AtomicU32 = AtomicU32::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Owner(Arc::new(OwnerState { id, remote, ..OwnerState::default() }))
    }

    /// Returns the connection on which a [relayed](crate::relay) request arrived.
    pub fn of<B>(request: &http::Request<B>) -> Owner {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Makes [`Owner::set_busy`] and [`Owner::set_idle`] update `activity`.
    pub(crate) fn track(&self, activity: Arc<Activity>) {
        self.0.activity.get_or_init(|| activity);
    }

    /// Records that a request has arrived, so that the connection is not closed as idle at the
    /// connection limit.
    pub fn set_busy(&self) {
        if let Some(activity) = self.0.activity.get() {
            activity.set_busy();
        }
    }

    /// See [`Activity::set_idle`].
    pub(crate) fn set_idle(&self) {
        if let Some(activity) = self.0.activity.get() {
            activity.set_idle();
        }
    }

    /// Returns the size in bytes of the responses that the client cannot read yet.
    pub(crate) fn unready_bytes(&self) -> usize {
        self.0.unready.load(Ordering::Relaxed)
    }

    /// Records that the unready part of one response has changed from `old` to `new` bytes.
    pub(crate) fn replace_unready_bytes(&self, old: usize, new: usize) {
        self.0.unready.fetch_add(new, Ordering::Relaxed);
        self.0.unready.fetch_sub(old, Ordering::Relaxed);
    }

    /// Makes the connection close, which releases its memory.
    pub fn evict(&self) {
        let was_evicted = self.0.is_evicted.swap(true, Ordering::AcqRel);
        if !was_evicted {
            crate::conn_policy::log_eviction(self.0.remote);
            self.0.waker.wake();
        }
    }

    /// Completes when the connection must close. Only the task that drives the connection may call
    /// this.
    pub(crate) fn poll_evicted(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.waker.register(cx.waker());
        if self.is_evicted() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Holds back the connection's calls until the other connections of this thread have run.
    ///
    /// Call this after expensive work. Tasks run in the order in which they were woken, so a
    /// connection with hundreds of expensive calls would otherwise finish all of them first.
    pub(crate) fn yield_thread(&self) {
        let was_yielding = self.0.is_yielding.swap(true, Ordering::Relaxed);
        if was_yielding {
            return;
        }

        let owner = self.clone();
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            owner.0.is_yielding.store(false, Ordering::Relaxed);
        });
    }

    /// Completes when the connection's calls may run; see [`Owner::yield_thread`].
    pub(crate) fn poll_runnable(&self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.0.is_yielding.load(Ordering::Relaxed) {
            return Poll::Ready(());
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }

    pub(crate) fn last_user(&self) -> &crate::usage::LastUser {
        &self.0.last_user
    }

    pub(crate) fn add_sent(&self, bytes: usize) {
        self.0.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the number of bytes written to the connection so far.
    pub fn sent(&self) -> u64 {
        self.0.sent.load(Ordering::Relaxed)
    }

    /// Returns the lock that limits the connection to one read response at a time while memory is
    /// short.
    pub(crate) fn delayed_reads(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.0.delayed_reads.clone()
    }

    /// Returns the semaphore that limits the connection's concurrent calls of LeaseLeases, and of
    /// LeaseTimeToLive with keys. The member builds their responses for a whole batch of requests
    /// before any of them can be counted.
    pub(crate) fn lease_lists(&self) -> Arc<Semaphore> {
        let permits = (memory_pool() / (64 << 20)).clamp(1, 32);
        self.0.lease_lists.get_or_init(|| Arc::new(Semaphore::new(permits))).clone()
    }

    /// Returns the lock behind which the connection's [`crate::copying_puts`] wait.
    pub(crate) fn copying_puts(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.0.copying_puts.get_or_init(Arc::default).clone()
    }

    fn is_evicted(&self) -> bool {
        self.0.is_evicted.load(Ordering::Acquire)
    }

    fn host(&self) -> Option<IpAddr> {
        self.0.remote.map(|remote| remote.ip())
    }

    /// Returns the connection's sequence number, which starts at 1 and wraps around.
    pub fn id(&self) -> u32 {
        self.0.id
    }

    fn key(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

/// A memory limit in bytes that is shared by the reservations of all client connections.
#[derive(Debug)]
pub(crate) struct Budget {
    max_limit: usize,
    holdings: Mutex<Holdings>,
}

#[derive(Debug)]
struct Holdings {
    total: usize,
    /// The owners that hold memory, by host and then by [`Owner::key`].
    hosts: BTreeMap<Option<IpAddr>, BTreeMap<usize, Holder>>,
}

#[derive(Debug)]
struct Holder {
    owner: Owner,
    bytes: usize,
}

impl Holdings {
    /// Records that a reservation of `owner` changes from `before` to `after` bytes. Returns the
    /// owner's new total.
    fn change(&mut self, owner: &Owner, before: usize, after: usize) -> usize {
        self.total = self.total - before + after;
        RESERVED.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);

        let holders = self.hosts.entry(owner.host()).or_default();
        let holder =
            holders.entry(owner.key()).or_insert_with(|| Holder { owner: owner.clone(), bytes: 0 });
        holder.bytes = holder.bytes - before + after;
        let held = holder.bytes;

        if held == 0 {
            holders.remove(&owner.key());
            if holders.is_empty() {
                self.hosts.remove(&owner.host());
            }
        }

        held
    }

    /// Evicts owners, starting with the one that exceeds its fair share the most, until the rest
    /// hold at most `target`.
    fn evict_down_to(&self, target: usize) {
        // A host's share is divided among its connections, so weight each one by their number.
        let weighted = self.hosts.values().flat_map(|host| {
            host.values().map(|holder| (holder.bytes.saturating_mul(host.len()), holder))
        });
        let mut live: Vec<_> = weighted.filter(|(_, holder)| !holder.owner.is_evicted()).collect();
        let mut total: usize = live.iter().map(|(_, holder)| holder.bytes).sum();

        if total > target {
            live.sort_unstable_by_key(|(weight, _)| *weight);
        }

        while total > target
            && let Some((_, holder)) = live.pop()
        {
            holder.owner.evict();
            total -= holder.bytes;
        }
    }
}

impl Budget {
    pub const fn new(max_limit: usize) -> Budget {
        Budget { max_limit, holdings: Mutex::new(Holdings { total: 0, hosts: BTreeMap::new() }) }
    }

    /// Returns the current limit in bytes.
    pub fn limit(&self) -> usize {
        self.limit_with(self.total())
    }

    /// Returns the limit, given the sum of this budget's own reservations.
    fn limit_with(&self, total: usize) -> usize {
        let pool = memory_pool();
        let others = reserved_memory().saturating_sub(total);

        // The others can exceed a pool that has shrunk.
        let left = pool.saturating_sub(others).max(pool / 4);
        self.max_limit.min(left / 2)
    }

    /// Returns the number of owners that hold a part of this budget.
    pub fn owner_count(&self) -> usize {
        self.holdings.lock().hosts.values().map(BTreeMap::len).sum()
    }

    /// Returns the sum of all reservations, in bytes.
    pub fn total(&self) -> usize {
        self.holdings.lock().total
    }

    /// Returns the sum of the reservations of `owner`, in bytes.
    pub fn held_by(&self, owner: &Owner) -> usize {
        let holdings = self.holdings.lock();
        let holder = holdings.hosts.get(&owner.host()).and_then(|host| host.get(&owner.key()));
        holder.map_or(0, |holder| holder.bytes)
    }

    /// Returns the sum of the reservations of all connections from the host of `owner`, in bytes.
    pub fn held_by_host(&self, owner: &Owner) -> usize {
        let holdings = self.holdings.lock();
        let host = holdings.hosts.get(&owner.host());
        host.map_or(0, |host| host.values().map(|holder| holder.bytes).sum())
    }

    /// Returns the owners that hold a part of this budget.
    pub fn owners(&self) -> Vec<Owner> {
        let holdings = self.holdings.lock();
        let holders = holdings.hosts.values().flat_map(BTreeMap::values);
        holders.map(|holder| holder.owner.clone()).collect()
    }

    /// Changes a reservation of `owner` from `before` to `after` bytes, and returns whether that
    /// was allowed.
    ///
    /// The reserve, which is the memory available beyond the limit, has three equal parts. Using
    /// the second part starts evicting connections. The third part is only for owners that hold
    /// very little, so that ordinary requests succeed even while evicted connections are still
    /// releasing their memory.
    fn try_change(&self, owner: &Owner, before: usize, after: usize) -> bool {
        let mut holdings = self.holdings.lock();
        let held = holdings.change(owner, before, after);
        let limit = self.limit_with(holdings.total);
        if after <= before || holdings.total <= limit {
            return true;
        }

        let part = limit / 16;
        let fair_share = limit / holdings.hosts.len() / holdings.hosts[&owner.host()].len();
        let reserve = if held <= part / 16 { 3 * part } else { 2 * part };
        let is_fair = held <= fair_share && !owner.is_evicted();
        let is_allowed = is_fair && holdings.total <= limit + reserve;

        if !is_allowed {
            holdings.change(owner, after, before);
        }
        // Evict after a refusal too, because the limit may have fallen far below the total.
        if is_fair && holdings.total > limit + part {
            holdings.evict_down_to(limit);
        }

        is_allowed
    }
}

/// A reservation of bytes in a memory budget, released on drop.
#[derive(Debug, Default)]
pub struct Reservation {
    owner: Owner,
    /// The reserved bytes and their budget, if any. Boxed to keep call futures small, because most
    /// calls reserve nothing.
    share: Option<Box<Share>>,
}

#[derive(Debug)]
struct Share {
    budget: &'static Budget,
    bytes: usize,
    /// Timeout for a slow client. It starts when the call first waits for request data.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Reservation {
    /// Creates an empty reservation.
    pub fn new(owner: &Owner) -> Reservation {
        Reservation { owner: owner.clone(), share: None }
    }

    /// Returns the connection to which the reservation is attributed.
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Moves the reserved bytes into a new reservation, and leaves this one empty.
    pub fn take(&mut self) -> Reservation {
        Reservation { owner: self.owner.clone(), share: self.share.take() }
    }

    /// Sets the size of this reservation on `REQUESTS` to `bytes`.
    ///
    /// A request counts as at most three quarters of the highest limit, so that one request of any
    /// permitted size fits if the pool is large.
    ///
    /// # Errors
    /// Returns `too many requests` if the reservation would grow and the budget is exhausted for
    /// its owner.
    #[inline]
    pub fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        self.hold_in(&REQUESTS, bytes.min(LIMIT / 4 * 3))
    }

    /// Like [`Reservation::hold`], for a buffer that lives as long as its connection. Do not use
    /// both methods on one reservation.
    ///
    /// # Errors
    /// Fails if the budget for connections is exhausted.
    pub fn hold_connection_buffer(&mut self, bytes: usize) -> Result<(), Status> {
        self.hold_in(&CONNECTIONS, bytes)
    }

    /// Like [`Reservation::hold`], for any budget. A reservation must always be used with the same
    /// budget.
    #[inline]
    pub(crate) fn hold_in(&mut self, budget: &'static Budget, bytes: usize) -> Result<(), Status> {
        if bytes <= EXEMPT_BYTES {
            self.release();
            return Ok(());
        }

        self.resize(budget, bytes)
    }

    /// Like [`Reservation::hold_in`], regardless of the budget's limit.
    pub(crate) fn force_in(&mut self, budget: &'static Budget, bytes: usize) {
        self.release();

        if bytes > EXEMPT_BYTES {
            budget.holdings.lock().change(&self.owner, 0, bytes);
            self.share = Some(Box::new(Share { budget, bytes, timer: None }));
        }
    }

    /// Returns whether the reservation is too small to be counted.
    pub(crate) fn is_exempt(&self) -> bool {
        self.share.is_none()
    }

    fn resize(&mut self, budget: &'static Budget, bytes: usize) -> Result<(), Status> {
        let share =
            self.share.get_or_insert_with(|| Box::new(Share { budget, bytes: 0, timer: None }));
        if bytes != share.bytes {
            let is_allowed = budget.try_change(&self.owner, share.bytes, bytes);
            if !is_allowed {
                return Err(status(&api::Error::RequestTooManyRequests));
            }
        }

        share.bytes = bytes;
        Ok(())
    }

    /// Empties the reservation.
    pub(crate) fn release(&mut self) {
        if let Some(share) = self.share.take() {
            share.budget.holdings.lock().change(&self.owner, share.bytes, 0);
        }
    }

    /// Restarts the timer of [`Reservation::poll_overdue`]. Call this when a request has arrived
    /// completely.
    pub fn renew(&mut self) {
        if let Some(share) = &mut self.share {
            share.timer = None;
        }
    }

    /// Completes when a call that is waiting for its client must fail, because other calls need the
    /// memory.
    pub fn poll_overdue(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(share) = &mut self.share else { return Poll::Pending };
        let timer = share.timer.get_or_insert_with(|| Box::pin(sleep(CLIENT_TIMEOUT)));

        loop {
            ready!(timer.as_mut().poll(cx));
            if share.budget.total() > share.budget.limit() / 2 {
                return Poll::Ready(Status::unavailable(
                    "oxetcd: timed out receiving the request while the server is low on request \
                     memory; retry and send the request without pausing",
                ));
            }

            timer.as_mut().reset(Instant::now() + CLIENT_TIMEOUT);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

/// The memory that one stream holds in watchers and queued messages, as a sum of [`Charge`]s.
#[derive(Clone, Debug, Default)]
pub struct Account(Arc<Mutex<(usize, Reservation)>>);

/// A part of an [`Account`], released on drop.
#[derive(Debug)]
pub struct Charge {
    account: Account,
    bytes: usize,
}

impl Account {
    /// Creates an empty account for a stream of `owner`.
    pub fn new(owner: &Owner) -> Account {
        Account(Arc::new(Mutex::new((0, Reservation::new(owner)))))
    }

    /// Adds `bytes` to the account until the returned charge is dropped.
    ///
    /// # Errors
    /// Returns `too many requests` if the accounts of all streams together have reached their
    /// limit.
    pub fn charge(&self, bytes: usize) -> Result<Charge, Status> {
        let (total, reservation) = &mut *self.0.lock();
        reservation.hold_in(&STREAM_STATE, *total + bytes)?;
        *total += bytes;

        Ok(Charge { account: self.clone(), bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let (total, reservation) = &mut *self.account.0.lock();
        *total -= self.bytes;

        let shrunk = reservation.hold_in(&STREAM_STATE, *total);
        debug_assert!(shrunk.is_ok(), "a reservation can always shrink");
    }
}

/// Makes `data` count against `REQUESTS` until its last clone is dropped.
///
/// # Errors
/// As [`Reservation::hold`].
pub fn with_reservation(owner: &Owner, data: Bytes) -> Result<Bytes, Status> {
    let mut reservation = Reservation::new(owner);
    reservation.hold(data.len())?;

    Ok(if reservation.is_exempt() { data } else { guarded(data, reservation) })
}

/// Returns `data` in a form that keeps `guard` alive until the last clone or slice of it is
/// dropped.
pub fn guarded(data: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<G> {
        data: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    Bytes::from_owner(Guarded { data, _guard: guard })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    /// Reserves `bytes` for a new connection from the host 10.0.0.`host`.
    fn reserve_from(
        host: u8,
        budget: &'static Budget,
        bytes: usize,
    ) -> Result<Reservation, Status> {
        let mut reservation = Reservation::new(&Owner::new(Some(([10, 0, 0, host], 1).into())));
        reservation.resize(budget, bytes)?;
        Ok(reservation)
    }

    fn reserve(budget: &'static Budget, bytes: usize) -> Result<Reservation, Status> {
        reserve_from(1, budget, bytes)
    }

    async fn is_overdue_within(reservation: &mut Reservation, time: Duration) -> bool {
        timeout(time, std::future::poll_fn(|cx| reservation.poll_overdue(cx))).await.is_ok()
    }

    #[test]
    fn a_full_budget_refuses_only_owners_above_their_share() {
        static BUDGET: Budget = Budget::new(1600);
        let mut greedy = reserve(&BUDGET, 1600).unwrap();

        assert_eq!(
            greedy.resize(&BUDGET, 1601).unwrap_err().message(),
            "etcdserver: too many requests"
        );
        assert!(
            Reservation::new(greedy.owner()).resize(&BUDGET, 1).is_err(),
            "the reservations of an owner add up"
        );

        let modest = reserve(&BUDGET, 100).unwrap();
        assert!(!greedy.owner.is_evicted());
        greedy.resize(&BUDGET, 1599).unwrap();

        drop((greedy, modest));
        assert_eq!((BUDGET.total(), BUDGET.holdings.lock().hosts.len()), (0, 0));
    }

    #[test]
    fn the_reserve_is_bounded_while_an_evicted_owner_still_holds_its_memory() {
        static BUDGET: Budget = Budget::new(1600);
        let greedy = reserve(&BUDGET, 1600).unwrap();
        let other = reserve(&BUDGET, 200).unwrap();

        assert!(greedy.owner.is_evicted() && !other.owner.is_evicted());
        assert!(reserve(&BUDGET, 7).is_err());
        let small: Vec<_> = std::iter::from_fn(|| reserve(&BUDGET, 5).ok()).collect();
        assert_eq!(small.len(), 20);
    }

    #[test]
    fn many_small_connections_of_one_host_do_not_displace_another_host() {
        static BUDGET: Budget = Budget::new(1600);
        let mut large = reserve_from(1, &BUDGET, 500).unwrap();
        let many: Vec<_> = std::iter::from_fn(|| reserve_from(2, &BUDGET, 10).ok()).collect();

        large.resize(&BUDGET, 650).unwrap();
        assert!(!large.owner.is_evicted());
        assert_eq!(many.iter().filter(|reservation| reservation.owner.is_evicted()).count(), 15);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_times_out_only_under_memory_pressure() {
        static BUDGET: Budget = Budget::new(100);
        let mut slow = reserve(&BUDGET, 50).unwrap();
        assert!(!is_overdue_within(&mut slow, CLIENT_TIMEOUT * 100).await);

        let _other = reserve(&BUDGET, 1).unwrap();
        assert!(is_overdue_within(&mut slow, CLIENT_TIMEOUT * 2).await);

        assert!(
            !is_overdue_within(&mut Reservation::default(), CLIENT_TIMEOUT * 2).await,
            "an empty reservation is never overdue"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_complete_request_resets_the_client_timeout() {
        static BUDGET: Budget = Budget::new(100);
        let mut reservation = reserve(&BUDGET, 60).unwrap();
        assert!(!is_overdue_within(&mut reservation, CLIENT_TIMEOUT * 2 / 3).await);

        reservation.renew();
        assert!(!is_overdue_within(&mut reservation, CLIENT_TIMEOUT * 2 / 3).await);

        reservation.resize(&BUDGET, 61).unwrap();
        assert!(is_overdue_within(&mut reservation, CLIENT_TIMEOUT * 2 / 3).await);
    }
}
