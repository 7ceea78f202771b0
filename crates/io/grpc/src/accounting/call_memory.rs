//! Keeps a request's memory reserved for as long as any task or queue has the request.
//!
//! A request reaches the member only with its [`Caller`](crate::Caller), and waits there only with
//! its responder. Both have the [`CallMemory`].

use crate::accounting::memory::{Charge, EXEMPT_BYTES, Purpose, Reservation};
use crate::accounting::owner::Owner;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Bytes that the member needs to track a request. While the call is open, its stream covers them.
const TRACKING_BYTES: usize = 2 << 10;

/// The reservations of a call, which are released with the last clone.
#[derive(Clone, Debug, Default)]
pub struct CallMemory(Arc<Reservations>);

#[derive(Debug, Default)]
struct Reservations {
    /// The memory with which the request runs, and which then covers its response.
    work: Mutex<Reservation>,
    /// Covers the request's own data.
    request: Mutex<Option<Reservation>>,
    is_abandoned: AtomicBool,
    /// The call that has made this request, and what the request adds to it.
    outer: Option<(CallMemory, Option<Charge>)>,
}

impl CallMemory {
    fn new(owner: &Owner, outer: Option<(CallMemory, Option<Charge>)>) -> CallMemory {
        let work = Mutex::new(Reservation::new(owner));
        CallMemory(Arc::new(Reservations {
            work,
            request: None.into(),
            is_abandoned: false.into(),
            outer,
        }))
    }

    /// Returns the memory for one of several requests of this call. It keeps the call's own
    /// reservation and `charge`.
    pub(crate) fn nested(self, charge: Option<Charge>) -> CallMemory {
        CallMemory::new(&self.owner(), Some((self, charge)))
    }

    /// Returns whether the call has ended. A request that is not proposed yet can then be dropped.
    pub fn is_abandoned(&self) -> bool {
        let call = self.0.outer.as_ref().map_or(self, |(outer, _)| outer);
        call.0.is_abandoned.load(Ordering::Relaxed)
    }

    /// Locks the reservation with which the request runs.
    pub fn lock(&self) -> parking_lot::MutexGuard<'_, Reservation> {
        self.0.work.lock()
    }

    /// Returns the connection of the call.
    pub fn owner(&self) -> Owner {
        self.lock().owner().clone()
    }

    /// See [`Reservation::wait`].
    pub async fn wait(&self, bytes: usize) -> Result<(), api::Error> {
        self.lock().set(Purpose::Work, 0);
        let reservation = Reservation::wait(&self.owner(), bytes).await?;
        *self.lock() = reservation;
        Ok(())
    }

    /// Adjusts the reservation to a result of `bytes`, and returns whether that fits. The result of
    /// a nested request always does, because a lock could not clean up without it.
    pub fn hold_result(&self, bytes: usize) -> bool {
        if self.0.outer.is_some() {
            self.lock().set(Purpose::Work, bytes);
            return true;
        }
        self.lock().hold(Purpose::Work, bytes).is_ok()
    }
}

/// The transport's part of a call's memory. It must be dropped after the transport's clones of
/// `memory`, and then leaves the request to the remaining ones.
#[derive(Debug, Default)]
pub(crate) struct OpenCall {
    pub memory: CallMemory,
}

impl OpenCall {
    pub fn new(owner: &Owner) -> OpenCall {
        OpenCall { memory: CallMemory::new(owner, None) }
    }

    /// Keeps `reservation`, which covers the request's own data, with the call's memory.
    pub fn keep_request(&self, reservation: Reservation) {
        *self.memory.0.request.lock() = Some(reservation);
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if Arc::strong_count(&self.memory.0) == 1 {
            return;
        }

        let mut request = self.memory.0.request.lock();
        let request = request.get_or_insert_with(|| Reservation::new(&self.memory.owner()));
        request.set(Purpose::Abandoned, request.bytes().max(EXEMPT_BYTES) + TRACKING_BYTES);
        self.memory.0.is_abandoned.store(true, Ordering::Relaxed);
    }
}
