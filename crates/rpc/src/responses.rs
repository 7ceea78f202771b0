//! Bounds the memory of unary responses that clients have not read yet.
//!
//! A few bytes of request can ask for megabytes of response, any number of times. Refusing such reads would hurt clients
//! that merely list a lot at once, so they are delayed instead: the result is discarded, and the read is repeated later.
//!
//! * Above [`SOFT_LIMIT`] unsent bytes, each connection gets one read response at a time.
//! * Above [`HARD_LIMIT`], responses of more than [`LARGE`] bytes wait until memory is freed. While one waits, connections
//!   that hold responses and have stopped reading are closed.
//!
//! Responses to writes count too, but are never delayed, because a write cannot be repeated.

use crate::budget::{Budget, Claim, EXEMPT, Owner};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Notify, OwnedMutexGuard};
use tokio::time::timeout;

const SOFT_LIMIT: usize = 512 << 20;
const HARD_LIMIT: usize = 1 << 30;
/// Exceeds the default request limit, so that a read of one key never waits for other connections.
const LARGE: usize = 2 << 20;
/// A connection has stopped reading if it takes less than [`STALL_BYTES`] within this time.
const STALL_TIME: Duration = Duration::from_secs(2);
const STALL_BYTES: u64 = 256 << 10;

/// Only counts, because the limits are applied in this module.
static UNSENT: Budget = Budget::new(usize::MAX);
/// Notified when a response is released.
static RELEASED: Notify = Notify::const_new();
/// Repeats large reads one at a time, so that together they exceed [`HARD_LIMIT`] by at most one response.
static LARGE_READS: Mutex<()> = Mutex::const_new(());

/// Counts a response as unsent until it is dropped.
pub(crate) struct Unsent {
    claim: Claim,
    _permit: Option<OwnedMutexGuard<()>>,
}

impl Unsent {
    /// Counts a response of `bytes` bytes regardless of the limits.
    pub fn new(owner: &Owner, bytes: usize, permit: Option<OwnedMutexGuard<()>>) -> Unsent {
        let mut claim = Claim::new(owner);
        claim.hold_in(&UNSENT, bytes).expect("the budget has no limit");
        Unsent { claim, _permit: permit }
    }

    /// Returns whether a response of `bytes` bytes is large enough to be counted.
    pub fn counts(bytes: usize) -> bool {
        bytes > EXEMPT
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.claim.release();
        RELEASED.notify_one();
    }
}

/// Counts a read response of `bytes` bytes. Returns `None` if the read must be delayed.
pub(crate) fn try_admit(owner: &Owner, bytes: usize) -> Option<Unsent> {
    let unsent = UNSENT.total();
    if bytes > LARGE && unsent > HARD_LIMIT {
        return None;
    }
    let permit = if unsent > SOFT_LIMIT { Some(owner.delayed_reads().try_lock_owned().ok()?) } else { None };
    Some(Unsent::new(owner, bytes, permit))
}

/// Waits until a read whose response had `bytes` bytes may be repeated.
///
/// The caller passes the first guard to [`Unsent::new`], and holds the second until then.
pub(crate) async fn wait(owner: &Owner, bytes: usize) -> (OwnedMutexGuard<()>, Option<MutexGuard<'static, ()>>) {
    let permit = owner.delayed_reads().lock_owned().await;
    if bytes <= LARGE {
        return (permit, None);
    }
    let guard = LARGE_READS.lock().await;
    while UNSENT.total() > HARD_LIMIT {
        let before: Vec<_> = UNSENT.owners().into_iter().map(|owner| (owner.sent(), owner)).collect();
        let freed = async {
            while UNSENT.total() > HARD_LIMIT {
                RELEASED.notified().await;
            }
        };
        if timeout(STALL_TIME, freed).await.is_err() {
            for (sent, owner) in before {
                if owner.sent() - sent < STALL_BYTES && UNSENT.held_by(&owner) as u64 > STALL_BYTES {
                    owner.evict();
                }
            }
        }
    }
    (permit, Some(guard))
}
