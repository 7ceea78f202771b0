//! Process-wide limits on the memory that clients can make the server hold. Go etcd has none.
//!
//! HTTP/2 flow control does not bound this memory: reading from a stream reopens its window, a client may open any number
//! of streams, and gzip, HPACK and protobuf decoding each expand their input.
//!
//! | budget | counts | when it is exhausted |
//! |---|---|---|
//! | [`REQUESTS`] | requests from their first byte until the member has responded, with their decoded size and token | the call fails |
//! | [`STREAM_STATE`] | watchers, and the queues of Watch and LeaseKeepAlive streams | the Watch stream fails; keepalives are read more slowly |
//! | [`CONNECTIONS`] | open streams, their headers, and connection buffers | the growing connection is closed |
//!
//! Responses are limited separately, see [`crate::responses`].
//!
//! Invariants:
//! * Nothing waits for a budget, because an unread stream would block the streams on its connection that could free memory.
//! * The last eighth of each budget is reserved for small claims, so that large ones cannot starve them.
//! * Claims of up to [`EXEMPT`] bytes are always granted. They are covered by the cost of their stream.

use crate::services::status;
use bytes::Bytes;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

/// Size in bytes up to which a claim is not counted.
pub(crate) const EXEMPT: usize = 4 << 10;
/// Size in bytes up to which a request may use the reserve: one frame plus the start of a request from the previous frame.
pub(crate) const SMALL: usize = 32 << 10;
/// How long a call may wait for its client while more than half of the budget is in use. Clients time out sooner.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Twice as large as the backlog that the WAL accepts, so that a burst which the member can take is not refused here.
static REQUESTS: Budget = Budget::new(1 << 30, SMALL);
/// Enough for about 3 million watchers. A stream with a full keepalive queue is still a small claim.
static STREAM_STATE: Budget = Budget::cumulative(1 << 30, 2 << 20);
/// Enough for about 110,000 streams. A connection with 500 streams is still a small claim.
pub(crate) static CONNECTIONS: Budget = Budget::cumulative(1 << 30, 4 << 20);

/// A number of bytes that claims share.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The last claim to be granted may exceed the limit, so that a single request is never too large.
    limit: usize,
    /// Size up to which a claim may use the reserve.
    small: usize,
    /// Whether a claim is a sum that can grow without end. Its own size then counts against its further growth.
    is_cumulative: bool,
    taken: AtomicUsize,
}

impl Budget {
    const fn new(limit: usize, small: usize) -> Budget {
        Budget { limit, small, is_cumulative: false, taken: AtomicUsize::new(0) }
    }

    const fn cumulative(limit: usize, small: usize) -> Budget {
        Budget { limit, small, is_cumulative: true, taken: AtomicUsize::new(0) }
    }
}

/// A part of a budget, released on drop. It is boxed because most calls claim nothing and their futures are moved.
#[derive(Debug, Default)]
pub(crate) struct Claim(Option<Box<Share>>);

#[derive(Debug)]
struct Share {
    budget: &'static Budget,
    bytes: usize,
    /// Starts when the call first waits for its client.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Claim {
    /// Sets the size of this claim on [`REQUESTS`] to `bytes`.
    ///
    /// # Errors
    /// Returns `too many requests` if the claim would grow and the budget is exhausted.
    #[inline]
    pub fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        self.hold_in(&REQUESTS, bytes)
    }

    /// Like [`Claim::hold`], for any budget. A claim must always be used with the same budget.
    #[inline]
    pub fn hold_in(&mut self, budget: &'static Budget, bytes: usize) -> Result<(), Status> {
        if bytes <= EXEMPT {
            self.0 = None;
            return Ok(());
        }
        self.resize(budget, bytes)
    }

    /// Returns whether the claim is too small to be counted.
    pub fn is_exempt(&self) -> bool {
        self.0.is_none()
    }

    fn resize(&mut self, budget: &'static Budget, bytes: usize) -> Result<(), Status> {
        let share = self.0.get_or_insert_with(|| Box::new(Share { budget, bytes: 0, timer: None }));
        let before = share.bytes;
        if bytes == before {
            return Ok(());
        }
        let limit = if bytes <= budget.small { budget.limit } else { budget.limit - budget.limit / 8 };
        let own = if budget.is_cumulative { 0 } else { before };
        let change = |taken: usize| (bytes < before || taken - own < limit).then(|| taken - before + bytes);
        let changed = budget.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, change);
        changed.map(|_| share.bytes = bytes).map_err(|_| status(&api::Error::RequestTooManyRequests))
    }

    /// Restarts the timer of [`Claim::poll_overdue`]. Call this when a request has arrived completely.
    pub fn renew(&mut self) {
        if let Some(share) = &mut self.0 {
            share.timer = None;
        }
    }

    /// Completes when a call that is waiting for its client must fail, because other calls need the memory.
    pub fn poll_overdue(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(share) = &mut self.0 else { return Poll::Pending };
        let timer = share.timer.get_or_insert_with(|| Box::pin(sleep(CLIENT_TIMEOUT)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if share.budget.taken.load(Ordering::Relaxed) > share.budget.limit / 2 {
                return Poll::Ready(Status::unavailable(
                    "oxetcd: the request took too long to arrive while others need its memory: send it again, and at once",
                ));
            }
            timer.as_mut().reset(Instant::now() + CLIENT_TIMEOUT);
        }
    }
}

/// The memory that one stream holds in watchers and queued messages, as a sum of [`Charge`]s.
#[derive(Clone, Debug, Default)]
pub struct Account(Arc<Mutex<(usize, Claim)>>);

/// A part of an [`Account`], released on drop.
#[derive(Debug)]
pub struct Charge {
    account: Account,
    bytes: usize,
}

impl Account {
    /// Adds `bytes` to the account until the returned charge is dropped.
    ///
    /// # Errors
    /// Returns `too many requests` if the accounts of all streams together have reached their limit.
    pub fn charge(&self, bytes: usize) -> Result<Charge, Status> {
        let (total, claim) = &mut *self.0.lock();
        claim.hold_in(&STREAM_STATE, *total + bytes)?;
        *total += bytes;
        Ok(Charge { account: self.clone(), bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let (total, claim) = &mut *self.account.0.lock();
        *total -= self.bytes;
        let shrunk = claim.hold_in(&STREAM_STATE, *total);
        debug_assert!(shrunk.is_ok(), "a claim can always shrink");
    }
}

/// Makes `data` count against [`REQUESTS`] until its last clone is dropped.
///
/// # Errors
/// As [`Claim::hold`].
pub(crate) fn claimed(data: Bytes) -> Result<Bytes, Status> {
    let mut claim = Claim::default();
    claim.hold(data.len())?;
    Ok(if claim.is_exempt() { data } else { guarded(data, claim) })
}

/// Returns `data` in a form that keeps `guard` alive until the last clone or slice of it is dropped.
pub(crate) fn guarded(data: Bytes, guard: impl Send + 'static) -> Bytes {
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

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.taken.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    fn claim(budget: &'static Budget, bytes: usize) -> Result<Claim, Status> {
        let mut claim = Claim::default();
        claim.resize(budget, bytes).map(|()| claim)
    }

    async fn is_overdue_within(claim: &mut Claim, time: Duration) -> bool {
        timeout(time, std::future::poll_fn(|cx| claim.poll_overdue(cx))).await.is_ok()
    }

    #[test]
    fn nobody_grows_while_others_have_all_the_room() {
        static BUDGET: Budget = Budget::new(100, 10);
        let mut first = claim(&BUDGET, 60).unwrap();
        let mut second = claim(&BUDGET, 500).unwrap();
        assert_eq!(claim(&BUDGET, 1).err().unwrap().message(), "etcdserver: too many requests");
        assert!(first.resize(&BUDGET, 61).is_err());
        first.resize(&BUDGET, 50).unwrap();
        assert_eq!(BUDGET.taken.load(Ordering::Relaxed), 550);
        second.hold(EXEMPT).unwrap();
        first.resize(&BUDGET, 70).unwrap();
        drop(first);
        assert_eq!(BUDGET.taken.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn large_claims_leave_the_reserve_to_small_ones() {
        static BUDGET: Budget = Budget::new(100, 10);
        let _large = claim(&BUDGET, 90).unwrap();
        assert!(claim(&BUDGET, 11).is_err());
        let _small = claim(&BUDGET, 10).unwrap();
        assert!(claim(&BUDGET, 1).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_is_borne_until_room_is_short() {
        static BUDGET: Budget = Budget::new(100, 10);
        let mut slow = claim(&BUDGET, 50).unwrap();
        assert!(!is_overdue_within(&mut slow, CLIENT_TIMEOUT * 100).await);
        let _other = claim(&BUDGET, 1).unwrap();
        assert!(is_overdue_within(&mut slow, CLIENT_TIMEOUT * 2).await);
        assert!(!is_overdue_within(&mut Claim::default(), CLIENT_TIMEOUT * 2).await, "an empty claim is never overdue");
    }

    #[tokio::test(start_paused = true)]
    async fn a_whole_request_wins_time_and_a_trickle_does_not() {
        static BUDGET: Budget = Budget::new(100, 10);
        let mut claim = claim(&BUDGET, 60).unwrap();
        assert!(!is_overdue_within(&mut claim, CLIENT_TIMEOUT * 2 / 3).await);
        claim.renew();
        assert!(!is_overdue_within(&mut claim, CLIENT_TIMEOUT * 2 / 3).await);
        claim.resize(&BUDGET, 61).unwrap();
        assert!(is_overdue_within(&mut claim, CLIENT_TIMEOUT * 2 / 3).await);
    }
}
