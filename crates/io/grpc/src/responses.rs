//! Bounds the memory of responses that clients have not read yet.
//!
//! A few bytes of request can ask for megabytes of response, any number of times. Refusing such
//! reads would hurt clients that merely list a lot at once, so they are delayed instead: the result
//! is discarded, and the read is repeated later.
//!
//! * Above half of the limit of [`UNSENT`], each connection gets one response of more than
//!   [`EXEMPT_BYTES`] bytes at a time.
//! * Above that limit, [large](large_bytes) responses wait until memory is freed,
//!   unless their host holds little. While one waits, connections that hold responses and have
//!   stopped reading are closed.
//!
//! These rules apply to Range, read-only Txn and each step of a RangeStream. Other responses, such
//! as the result of a write, cannot be produced again. Large ones count against [`UNREPEATABLE`].
//! When that budget is exhausted, a connection that exceeds its fair share is closed.

use crate::budget::{Budget, EXEMPT_BYTES, Owner, Reservation, guarded};
use crate::services::status;
use bytes::Bytes;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Notify, OwnedMutexGuard, Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tonic::Status;

/// Highest limit of [`UNSENT`], in bytes.
const UNSENT_MAX: usize = 1 << 30;
/// Size in bytes above which a response is always large. It exceeds the default request limit, so
/// that a read of one key does not wait for a few other connections.
const LARGE: usize = 2 << 20;
/// A connection has stopped reading if it takes less than [`STALL_BYTES`] within this time.
const STALL_TIME: Duration = Duration::from_secs(2);
const STALL_BYTES: u64 = 256 << 10;

/// A client host that holds less than 1/N of the limit of [`UNSENT`] is exempt from it, so other
/// hosts cannot block its reads. All such hosts together may exceed the limit by half.
const HOST_MIN_DIVISOR: usize = 16;
/// Size in bytes up to which a response is not counted in [`UNREPEATABLE`]. The 100,000 streams
/// that may be open can hold about as much in such responses as that budget allows.
const UNREPEATABLE_EXEMPT_BYTES: usize = 16 << 10;

/// Memory budget for unsent responses that cannot be recomputed. Its maximum is the higher one,
/// because the chunks of a RangeStream count here too and should be delayed first.
static UNREPEATABLE: Budget = Budget::new(UNSENT_MAX / 2 * 3);
/// Limits how many RangeStream batches are read from the store at once, because their memory cannot
/// be counted until their size is known.
static STREAM_STEPS: Semaphore = Semaphore::const_new(16);
/// Tracks unsent read responses. It never refuses a reservation; the functions below compare its
/// total with its limit.
static UNSENT: Budget = Budget::new(UNSENT_MAX);
/// Notified when a response is released.
static RELEASED: Notify = Notify::const_new();
/// Repeats large reads one at a time, so that together they exceed the limit by at most one
/// response.
static LARGE_READS: Mutex<()> = Mutex::const_new(());

/// Counts a response as unsent until it is dropped.
#[derive(Debug)]
pub struct Unsent {
    reservation: Reservation,
    /// The reserved bytes while the server produces the response, and 0 afterwards.
    unready_bytes: usize,
    _permit: Option<OwnedMutexGuard<()>>,
}

impl Unsent {
    /// Counts a response of `bytes` bytes regardless of the limits.
    pub fn new(owner: &Owner, bytes: usize, permit: Option<OwnedMutexGuard<()>>) -> Unsent {
        let mut reservation = Reservation::new(owner);
        reservation.force_in(&UNSENT, bytes);
        Unsent { reservation, unready_bytes: 0, _permit: permit }
    }

    /// Counts `bytes` bytes for a response that the server has yet to produce, regardless of the
    /// limits. Until [`Unsent::set_ready`], they are no evidence that the client has stopped
    /// reading.
    pub fn unready(owner: &Owner, bytes: usize) -> Unsent {
        let reservation = Reservation::new(owner);
        let mut unsent = Unsent { reservation, unready_bytes: 0, _permit: None };
        unsent.set_unready(bytes);
        unsent
    }

    /// Like [`Unsent::unready`], but returns `None` if the bytes would exceed the limit.
    pub fn try_unready(owner: &Owner, bytes: usize) -> Option<Unsent> {
        let unsent = Unsent::unready(owner, bytes);
        (UNSENT.total() <= UNSENT.limit()).then_some(unsent)
    }

    /// Records that the response needs `bytes` bytes while the server produces it.
    pub fn set_unready(&mut self, bytes: usize) {
        self.replace_unready_bytes(bytes);
        self.reservation.force_in(&UNSENT, bytes);
    }

    /// Records that the response has `bytes` bytes, and waits only for the client.
    pub fn set_ready(&mut self, bytes: usize) {
        self.reservation.force_in(&UNSENT, bytes);
        self.replace_unready_bytes(0);
        RELEASED.notify_one();
    }

    fn replace_unready_bytes(&mut self, bytes: usize) {
        if bytes != self.unready_bytes {
            self.reservation.owner().replace_unready_bytes(self.unready_bytes, bytes);
            self.unready_bytes = bytes;
        }
    }

    /// Returns whether a response of `bytes` bytes is large enough to be counted.
    pub(crate) fn is_counted(bytes: usize) -> bool {
        bytes > EXEMPT_BYTES
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.reservation.release();
        self.replace_unready_bytes(0);
        RELEASED.notify_one();
    }
}

/// Counts a response that cannot be discarded and recomputed, such as the result of a write,
/// against a memory budget until the returned bytes are dropped.
///
/// # Errors
/// Closes the connection if it holds too much. The error is `request timed out`, so that a client
/// that still receives it treats the outcome of its write as unknown.
pub fn unrepeatable(owner: &Owner, data: Bytes) -> Result<Bytes, Status> {
    if data.len() <= UNREPEATABLE_EXEMPT_BYTES {
        return Ok(data);
    }

    let mut reservation = Reservation::new(owner);
    reserve_unrepeatable(&mut reservation, data.len())?;
    Ok(guarded(data, reservation))
}

/// Like [`unrepeatable`], for a response of `bytes` bytes that a proxy has yet to receive. It
/// counts until `reservation` is dropped.
///
/// # Errors
/// As [`unrepeatable`].
pub fn reserve_unrepeatable(reservation: &mut Reservation, bytes: usize) -> Result<(), Status> {
    if bytes <= UNREPEATABLE_EXEMPT_BYTES {
        return Ok(());
    }

    if reservation.hold_in(&UNREPEATABLE, bytes.min(UNSENT_MAX)).is_err() {
        reservation.owner().evict();
        return Err(status(&api::Error::Timeout));
    }
    Ok(())
}

/// Waits until the member may build another list of leases, or of a lease's keys. It builds one for
/// each 64 MiB of the pool at a time, because their size is not known in advance.
pub(crate) async fn admit_lease_list(
    request: &member::Request,
) -> Option<SemaphorePermit<'static>> {
    const PERMITS: usize = 1024;
    // Only lists of keys wait for the leader, which must not delay the others.
    static KEY_LISTS: Semaphore = Semaphore::const_new(PERMITS);
    static LEASE_LISTS: Semaphore = Semaphore::const_new(PERMITS);

    let lists = match request {
        member::Request::LeaseLeases(_) => &LEASE_LISTS,
        _ => &KEY_LISTS,
    };
    let concurrency = (crate::budget::memory_pool() / (64 << 20)).clamp(1, PERMITS);
    lists.acquire_many((PERMITS / concurrency) as u32).await.ok()
}

/// Permission to read the next batch of keys (a step) of a RangeStream from the store.
#[derive(Debug)]
pub struct StreamStep {
    unsent: Unsent,
    _permit: Option<SemaphorePermit<'static>>,
    _exclusive: Option<MutexGuard<'static, ()>>,
}

impl StreamStep {
    /// Waits until there is memory for the next batch of keys of a RangeStream.
    ///
    /// Other clients queue behind this future and its result, so it must run in a task that does
    /// not wait for a client.
    pub async fn acquire(owner: &Owner) -> StreamStep {
        let permit = STREAM_STEPS.acquire().await.ok();
        if let Some(mut unsent) = try_admit(owner, LARGE + 1) {
            unsent.set_unready(LARGE + 1);
            return StreamStep { unsent, _permit: permit, _exclusive: None };
        }

        // Give the permit back, so that other streams are not blocked while this one waits.
        drop(permit);
        let (read_permit, exclusive) = wait_for_memory(owner, LARGE + 1).await;

        let mut unsent = Unsent::new(owner, LARGE, Some(read_permit));
        unsent.set_unready(LARGE);
        StreamStep { unsent, _permit: None, _exclusive: exclusive }
    }

    /// Counts the `bytes` read for this RangeStream batch as unsent response memory, until the
    /// returned guard is dropped.
    pub fn finish(mut self, bytes: usize) -> Unsent {
        self.unsent.set_ready(bytes);
        self.unsent
    }
}

/// Returns whether the limit applies to a response of `bytes` bytes.
fn is_limited(owner: &Owner, bytes: usize) -> bool {
    let limit = UNSENT.limit();
    let holds_little = UNSENT.held_by_host(owner) < limit / HOST_MIN_DIVISOR;
    let is_exempt = holds_little && UNSENT.total() < limit / 2 * 3;

    bytes > large_bytes() && !is_exempt
}

/// Returns the size above which a response is large. It shrinks as more connections hold responses,
/// so that one smaller response for each adds little to the limit.
fn large_bytes() -> usize {
    LARGE.min(UNSENT.limit() / 8 / UNSENT.owner_count().max(1))
}

/// Counts a read response of `bytes` bytes. Returns `None` if the read must be delayed.
pub(crate) fn try_admit(owner: &Owner, bytes: usize) -> Option<Unsent> {
    let unsent = UNSENT.total();
    let limit = UNSENT.limit();
    if unsent > limit && is_limited(owner, bytes) {
        return None;
    }

    let permit =
        if unsent > limit / 2 { Some(owner.delayed_reads().try_lock_owned().ok()?) } else { None };
    Some(Unsent::new(owner, bytes, permit))
}

/// Returns the size of the unsent responses that wait only for the client to read them.
fn readable_bytes(owner: &Owner) -> usize {
    UNSENT.held_by(owner).saturating_sub(owner.unready_bytes())
}

/// Waits until there is memory to repeat a read whose response of `bytes` bytes was discarded.
///
/// Returns the connection's read permit, which the caller passes to [`Unsent::new`]. For a large
/// read it also returns a process-wide lock, which the caller holds until that call.
pub(crate) async fn wait_for_memory(
    owner: &Owner,
    bytes: usize,
) -> (OwnedMutexGuard<()>, Option<MutexGuard<'static, ()>>) {
    let permit = owner.delayed_reads().lock_owned().await;
    if !is_limited(owner, bytes) {
        return (permit, None);
    }

    let guard = LARGE_READS.lock().await;
    while UNSENT.total() > UNSENT.limit() {
        // Only a connection that has enough to read, now and after the wait, can count as stalled.
        let stall_bytes = STALL_BYTES.min(large_bytes() as u64);
        let has_backlog = |owner: &Owner| readable_bytes(owner) as u64 > stall_bytes;
        let candidates = UNSENT.owners().into_iter().filter(has_backlog);
        let sent_before: Vec<_> = candidates.map(|owner| (owner.sent(), owner)).collect();

        let freed = async {
            while UNSENT.total() > UNSENT.limit() {
                RELEASED.notified().await;
            }
        };
        if timeout(STALL_TIME, freed).await.is_ok() {
            continue;
        }

        // Memory was not freed in time, so close the connections that have stopped reading.
        for (sent, owner) in sent_before {
            let is_stalled = owner.sent() - sent < stall_bytes;
            if is_stalled && has_backlog(&owner) {
                owner.evict();
            }
        }
    }

    (permit, Some(guard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_readable_only_once_it_is_ready() {
        let owner = Owner::new(None);

        let mut unsent = Unsent::unready(&owner, LARGE);
        unsent.set_unready(3 * LARGE);
        assert_eq!((UNSENT.held_by(&owner), readable_bytes(&owner)), (3 * LARGE, 0));

        unsent.set_ready(2 * LARGE);
        assert_eq!((UNSENT.held_by(&owner), readable_bytes(&owner)), (2 * LARGE, 2 * LARGE));
    }

    #[test]
    fn abandoned_response_does_not_hide_unread_ones() {
        let owner = Owner::new(None);
        let _unread = Unsent::new(&owner, LARGE, None);

        let abandoned = Unsent::unready(&owner, LARGE);
        drop(abandoned);
        assert_eq!(readable_bytes(&owner), LARGE);
    }

    #[tokio::test]
    async fn stream_step_is_not_readable_while_it_is_read() {
        let owner = Owner::new(None);

        let step = StreamStep::acquire(&owner).await;
        assert_eq!(readable_bytes(&owner), 0);

        let _unsent = step.finish(LARGE);
        assert_eq!(readable_bytes(&owner), LARGE);
    }
}
