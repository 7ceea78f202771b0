//! Reservations of memory from the one [`Accountant`] of the process, which makes all decisions.
//!
//! HTTP/2 flow control does not bound memory: reading from a stream reopens its window, a client
//! may open any number of streams, and a few bytes of request can ask for megabytes of response.

pub use crate::accounting::call_memory::CallMemory;
pub use member::memory::Purpose;

use crate::accounting::owner::Owner;
use crate::status::status;
use bytes::Bytes;
use member::memory::{Accountant, Claim, Decision, MemoryPlan, REVIEW_MS, TOO_LARGE, Ticket};
use metrics::Limit;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, oneshot};
use tonic::Status;

/// Size in bytes up to which a request or a response is not counted, and comes out of the
/// reserve. Most calls therefore never take the accountant's lock.
pub const EXEMPT_BYTES: usize = 4 << 10;

type ProcessAccountant = Accountant<Owner, oneshot::Sender<Result<Reservation, api::Error>>>;

/// [`Accountant::has_many_abandoned`], so that a call can check it without the lock.
static HAS_MANY_ABANDONED: AtomicBool = AtomicBool::new(false);
/// [`MemoryPlan::growing_sockets`], as of the last measurement.
pub(crate) static GROWING_SOCKETS_MAX: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Calls `change` on the accountant, and carries out its decisions.
fn with_accountant<T>(change: impl FnOnce(&mut ProcessAccountant) -> T) -> T {
    static ACCOUNTANT: LazyLock<Mutex<ProcessAccountant>> = LazyLock::new(Mutex::default);

    let mut accountant = ACCOUNTANT.lock();
    let result = change(&mut accountant);
    let decisions = accountant.take_decisions();
    HAS_MANY_ABANDONED.store(accountant.has_many_abandoned(), Ordering::Relaxed);
    drop(accountant);

    for decision in decisions {
        match decision {
            Decision::Start(request, owner, claim) => {
                _ = request.send(Ok(Reservation { owner, claim }))
            }
            Decision::Refuse(request, error) => _ = request.send(Err(reported(error))),
            Decision::Close(owner) => owner.evict(),
        }
    }
    result
}

/// Counts a refusal in the metrics, and returns it.
fn reported(refusal: api::Error) -> api::Error {
    let limit = if refusal == TOO_LARGE { Limit::RequestMemory } else { Limit::MemoryRefusal };
    limit.report();
    refusal
}

/// Passes the size of the process to [`Accountant::measure`], and runs a review if one is due.
/// Returns whether memory is short. Call this at least once a second.
pub fn measure(plan: MemoryPlan, resident: usize, fixed: usize) -> bool {
    // Several embedded members may share a process.
    static REVIEWED_AT: LazyLock<Mutex<Instant>> = LazyLock::new(|| Mutex::new(Instant::now()));

    GROWING_SOCKETS_MAX.store(plan.growing_sockets(), Ordering::Relaxed);
    with_accountant(|accountant| {
        accountant.measure(plan.target(), resident, fixed);

        let mut reviewed_at = REVIEWED_AT.lock();
        if reviewed_at.elapsed() >= Duration::from_millis(REVIEW_MS) {
            *reviewed_at = Instant::now();
            accountant.review();
        }

        metrics::CLIENT_MEMORY.set(accountant.used() as i64);
        accountant.is_short()
    })
}

/// See [`Accountant::is_overdrawn`].
pub(crate) fn is_overdrawn() -> bool {
    with_accountant(|accountant| accountant.is_overdrawn())
}

/// Checks that `owner` may start a call; see [`Accountant::admits_call`].
pub(crate) fn admit_call(owner: &Owner) -> Result<(), Status> {
    let is_admitted = !HAS_MANY_ABANDONED.load(Ordering::Relaxed)
        || with_accountant(|accountant| accountant.admits_call(owner));
    if is_admitted { Ok(()) } else { Err(status(&reported(api::Error::RequestTooManyRequests))) }
}

/// Memory that a connection holds, which is released on drop.
#[derive(Debug, Default)]
pub struct Reservation {
    owner: Owner,
    claim: Claim,
}

impl Reservation {
    /// Creates an empty reservation.
    pub fn new(owner: &Owner) -> Reservation {
        Reservation { owner: owner.clone(), claim: Claim::default() }
    }

    /// Reserves `bytes` for a request that is about to run, once it is its turn. The request must
    /// have no other such reservation.
    ///
    /// # Errors
    /// `ResourceExhausted` if `bytes` would not fit in an idle process, and `too many requests` if
    /// the memory does not become free.
    pub async fn wait(owner: &Owner, bytes: usize) -> Result<Reservation, api::Error> {
        struct Queued<'a>(&'a Owner, Ticket);

        impl Drop for Queued<'_> {
            fn drop(&mut self) {
                with_accountant(|accountant| accountant.cancel(self.0, self.1));
            }
        }

        let mut reservation = Reservation::new(owner);
        if reservation.try_start(bytes) {
            return Ok(reservation);
        }

        Limit::MemoryWait.report();
        let (sender, started) = oneshot::channel();
        let ticket = with_accountant(|accountant| accountant.enqueue(owner, bytes, sender));
        let _queued = Queued(owner, ticket);
        started.await.unwrap_or(Err(api::Error::Stopped))
    }

    /// Makes this reservation cover a request that needs `bytes`. Returns `false`, and empties the
    /// reservation, if the request must [wait](Reservation::wait).
    pub fn try_start(&mut self, bytes: usize) -> bool {
        let reserved = self.claim.bytes;
        if bytes <= reserved {
            return true;
        }

        // The data has grown during the wait. A little more must not cost the request its turn.
        if bytes <= reserved + reserved / 16 && self.hold(Purpose::Work, bytes).is_ok() {
            return true;
        }

        self.set(Purpose::Work, 0);
        let claim = with_accountant(|accountant| accountant.try_start(&self.owner, bytes));
        self.claim = claim.unwrap_or_default();
        claim.is_some()
    }

    /// Changes the reservation to `bytes`, for data that cannot wait because it already exists.
    ///
    /// # Errors
    /// As [`Reservation::wait`], if the reservation would grow.
    #[inline]
    pub fn hold(&mut self, purpose: Purpose, bytes: usize) -> Result<(), Status> {
        let claim = Claim { purpose, bytes: if bytes > EXEMPT_BYTES { bytes } else { 0 } };
        if self.is_unchanged(claim) {
            return Ok(());
        }

        with_accountant(|accountant| accountant.try_hold(&self.owner, self.claim, claim))
            .map_err(|refusal| status(&reported(refusal)))?;
        self.claim = claim;
        Ok(())
    }

    /// Changes the reservation regardless of the limit, for data that has already been admitted.
    #[inline]
    pub fn set(&mut self, purpose: Purpose, bytes: usize) {
        let claim = Claim { purpose, bytes };
        if !self.is_unchanged(claim) {
            with_accountant(|accountant| accountant.record(&self.owner, self.claim, claim));
            self.claim = claim;
        }
    }

    /// Changes the purpose of the reservation.
    pub fn set_purpose(&mut self, purpose: Purpose) {
        self.set(purpose, self.claim.bytes);
    }

    /// Changes the reservation to a response of `bytes` that waits for its client.
    ///
    /// # Errors
    /// Closes the connection if the response does not fit, because an error would only wait behind
    /// the unread ones. `request timed out` tells a client that its write may have been applied.
    pub fn hold_response(&mut self, bytes: usize) -> Result<(), Status> {
        self.hold(Purpose::Transit, bytes).map_err(|_| {
            self.owner.evict();
            status(&api::Error::Timeout)
        })
    }

    /// Makes the reservation cover the response `data`, until its last slice is dropped.
    ///
    /// # Errors
    /// As [`Reservation::hold_response`].
    pub fn cover(mut self, data: Bytes) -> Result<Bytes, Status> {
        self.hold_response(data.len())?;
        Ok(self.attach(data))
    }

    /// Keeps the reservation until the last slice of `data` is dropped.
    pub fn attach(self, data: Bytes) -> Bytes {
        if self.is_empty() { data } else { guarded(data, self) }
    }

    /// Returns the connection that holds the reservation.
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Moves the reserved bytes into a new reservation, and leaves this one empty.
    pub fn take(&mut self) -> Reservation {
        Reservation { owner: self.owner.clone(), claim: std::mem::take(&mut self.claim) }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.claim.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.claim.bytes == 0
    }

    fn is_unchanged(&self, claim: Claim) -> bool {
        claim == self.claim || (claim.bytes == 0 && self.is_empty())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(Purpose::State, 0);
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
    /// As [`Reservation::hold`].
    pub fn charge(&self, bytes: usize) -> Result<Charge, Status> {
        let (total, reservation) = &mut *self.0.lock();
        reservation.hold(Purpose::State, *total + bytes)?;
        *total += bytes;

        Ok(Charge { account: self.clone(), bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let (total, reservation) = &mut *self.account.0.lock();
        *total -= self.bytes;

        let shrunk = reservation.hold(Purpose::State, *total);
        debug_assert!(shrunk.is_ok(), "a reservation can always shrink");
    }
}

/// Counts the request `data` until its last clone is dropped.
///
/// # Errors
/// As [`Reservation::hold`].
pub fn with_reservation(owner: &Owner, data: Bytes) -> Result<Bytes, Status> {
    let mut reservation = Reservation::new(owner);
    reservation.hold(Purpose::State, data.len())?;
    Ok(reservation.attach(data))
}

/// Counts the response `data` against an allowance that only `/metrics` uses, if it fits. A
/// scrape would otherwise be the largest holder when many small clients fill memory.
pub(crate) fn cover_for_monitoring(data: &Bytes) -> Option<Bytes> {
    static ALLOWANCE: Semaphore = Semaphore::const_new(2 << 20);

    let permit = ALLOWANCE.try_acquire_many(u32::try_from(data.len()).ok()?).ok()?;
    Some(guarded(data.clone(), permit))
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
