//! Reservations of memory from the one [`Accountant`] of the process, which makes all decisions.
//!
//! HTTP/2 flow control does not bound memory: reading from a stream reopens its window, a client
//! may open any number of streams, and a few bytes of request can ask for megabytes of response.

pub use member::memory::Purpose;

use crate::accounting::owner::Owner;
use crate::status::status;
use bytes::Bytes;
use member::memory::{Accountant, Claim, Decision, REVIEW_MS, Ticket};
use metrics::Limit;
use parking_lot::Mutex;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, oneshot};
use tonic::Status;

/// Size in bytes up to which a request or a response is not counted, and comes out of the
/// reserve. Most calls therefore never take the accountant's lock.
pub const EXEMPT_BYTES: usize = 4 << 10;

const TOO_LARGE: api::Error = api::Error::Coded(
    api::Code::ResourceExhausted,
    std::borrow::Cow::Borrowed(
        "etcdserver: the request needs more memory than the server has; split it into smaller \
         requests, or raise --memory-limit",
    ),
);

type ProcessAccountant = Accountant<Owner, oneshot::Sender<Reservation>>;

/// Calls `change` on the accountant, and carries out its decisions.
fn with_accountant<T>(change: impl FnOnce(&mut ProcessAccountant) -> T) -> T {
    static ACCOUNTANT: LazyLock<Mutex<ProcessAccountant>> = LazyLock::new(Mutex::default);

    let mut accountant = ACCOUNTANT.lock();
    let result = change(&mut accountant);
    let decisions = accountant.take_decisions();
    drop(accountant);

    for decision in decisions {
        match decision {
            Decision::Start(request, owner, claim) => {
                _ = request.send(Reservation { owner, claim })
            }
            Decision::Refuse(_dropped_request) => Limit::MemoryRefusal.report(),
            Decision::Close(owner) => owner.evict(),
        }
    }
    result
}

/// Passes the size of the process to [`Accountant::measure`], and runs a review if one is due.
/// Returns whether memory is short. Call this at least once a second.
pub fn measure(target: usize, resident: usize, fixed: usize) -> bool {
    // Several embedded members may share a process.
    static REVIEWED_AT: LazyLock<Mutex<Instant>> = LazyLock::new(|| Mutex::new(Instant::now()));

    with_accountant(|accountant| {
        accountant.measure(target, resident, fixed);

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
        if bytes > with_accountant(|accountant| accountant.idle_capacity()) {
            Limit::RequestMemory.report();
            return Err(TOO_LARGE);
        }

        Limit::MemoryWait.report();
        let (sender, started) = oneshot::channel();
        let ticket = with_accountant(|accountant| accountant.enqueue(owner, bytes, sender));
        let _queued = Queued(owner, ticket);
        started.await.map_err(|_| api::Error::RequestTooManyRequests)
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
    /// `too many requests` if the reservation would grow, and there is no memory for its owner.
    #[inline]
    pub fn hold(&mut self, purpose: Purpose, bytes: usize) -> Result<(), Status> {
        let claim = Claim { purpose, bytes: if bytes > EXEMPT_BYTES { bytes } else { 0 } };
        if self.is_unchanged(claim) {
            return Ok(());
        }

        if !with_accountant(|accountant| accountant.try_hold(&self.owner, self.claim, claim)) {
            Limit::MemoryRefusal.report();
            return Err(status(&api::Error::RequestTooManyRequests));
        }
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

/// The reservation with which a call runs, and which then covers its response. The transport and
/// the member share it, so it lasts until both are done, even if the client cancels.
#[derive(Clone, Debug, Default)]
pub struct CallMemory(Arc<CallReservations>);

#[derive(Debug, Default)]
struct CallReservations {
    work: Mutex<Reservation>,
    /// Covers the request's own data, once the transport has abandoned the call.
    request: OnceLock<Reservation>,
}

impl CallMemory {
    /// Creates the empty reservation of a call from `owner`.
    pub fn new(owner: &Owner) -> CallMemory {
        let work = Mutex::new(Reservation::new(owner));
        CallMemory(Arc::new(CallReservations { work, request: OnceLock::new() }))
    }

    /// Takes over the reservation of the call's request.
    pub(crate) fn keep_request(&self, request: Reservation) {
        self.0.request.get_or_init(|| request);
    }

    /// Locks the reservation.
    pub fn lock(&self) -> parking_lot::MutexGuard<'_, Reservation> {
        self.0.work.lock()
    }

    /// Returns the connection of the call.
    pub fn owner(&self) -> Owner {
        self.lock().owner.clone()
    }

    /// See [`Reservation::wait`].
    pub async fn wait(&self, bytes: usize) -> Result<(), api::Error> {
        self.lock().set(Purpose::Work, 0);
        let reservation = Reservation::wait(&self.owner(), bytes).await?;
        *self.lock() = reservation;
        Ok(())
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
