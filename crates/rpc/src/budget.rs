//! The memory that large requests of all clients take together, from their first bytes until they are answered.
//!
//! HTTP/2's windows do not bound it: what is read off a stream opens them again, and a client may begin as many
//! requests as it likes and finish none. Go's etcd grows until it is killed.
//!
//! Invariants: nobody waits for room, since a stream that is not read closes its connection's window for those that
//! would give some back; who holds room and keeps us waiting can't shut the others out for long; small requests, and
//! so keepalives, probes and most writes, go on whatever the large ones do.

use crate::services::status;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

/// Bytes that a call may hold without being counted: a frame, and the begin of a small request that the frame before
/// has cut. `--max-concurrent-streams` bounds those.
pub(crate) const SMALL: usize = 32 << 10;
/// How long a client may take over a request while more than half of the room is taken: longer than clients wait for an
/// answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Of the process. Twice what the log lets wait for the disks, so that a burst which the member can take is not refused here.
static REQUESTS: Budget = Budget::new(1 << 30);

struct Budget {
    /// Bytes. The last to be let in may go beyond, so that a request alone is never too large here.
    limit: usize,
    taken: AtomicUsize,
}

impl Budget {
    const fn new(limit: usize) -> Budget {
        Budget { limit, taken: AtomicUsize::new(0) }
    }
}

/// What one call holds; given back when dropped. Boxed: most calls hold nothing, and their futures are moved.
#[derive(Default)]
pub(crate) struct Claim(Option<Box<Share>>);

struct Share {
    budget: &'static Budget,
    bytes: usize,
    /// Runs from when the client was first waited for.
    patience: Option<Pin<Box<Sleep>>>,
}

impl Claim {
    /// The call holds so many bytes from now on.
    ///
    /// # Errors
    /// `too many requests`: that is more than before, and others have all the room. The call has to end.
    #[inline]
    pub fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes <= SMALL {
            self.0 = None;
            return Ok(());
        }
        self.hold_of(&REQUESTS, bytes)
    }

    fn hold_of(&mut self, budget: &'static Budget, bytes: usize) -> Result<(), Status> {
        let share = self.0.get_or_insert_with(|| Box::new(Share { budget, bytes: 0, patience: None }));
        let before = share.bytes;
        let change = |taken: usize| (bytes <= before || taken - before < budget.limit).then(|| taken - before + bytes);
        let changed = budget.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, change);
        changed.map(|_| share.bytes = bytes).map_err(|_| status(&api::Error::RequestTooManyRequests))
    }

    /// A request is whole: the next one of its stream has its own time.
    pub fn renew(&mut self) {
        if let Some(share) = &mut self.0 {
            share.patience = None;
        }
    }

    /// For a call that waits for its client: ready when it has to end, since others need the room.
    pub fn poll_overdue(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(share) = &mut self.0 else { return Poll::Pending };
        let patience = share.patience.get_or_insert_with(|| Box::pin(sleep(PATIENCE)));
        loop {
            ready!(patience.as_mut().poll(cx));
            if share.budget.taken.load(Ordering::Relaxed) > share.budget.limit / 2 {
                return Poll::Ready(Status::unavailable(
                    "oxetcd: the request took too long to arrive while others need its memory: send it again, and at once",
                ));
            }
            patience.as_mut().reset(Instant::now() + PATIENCE);
        }
    }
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
        claim.hold_of(budget, bytes).map(|()| claim)
    }

    async fn is_overdue_within(claim: &mut Claim, time: Duration) -> bool {
        timeout(time, std::future::poll_fn(|cx| claim.poll_overdue(cx))).await.is_ok()
    }

    #[test]
    fn nobody_grows_while_others_have_all_the_room() {
        static BUDGET: Budget = Budget::new(100);
        let mut first = claim(&BUDGET, 60).unwrap();
        let mut second = claim(&BUDGET, 500).unwrap();
        assert_eq!(claim(&BUDGET, 1).err().unwrap().message(), "etcdserver: too many requests");
        assert!(first.hold_of(&BUDGET, 61).is_err());
        first.hold_of(&BUDGET, 50).unwrap();
        assert_eq!(BUDGET.taken.load(Ordering::Relaxed), 550);
        second.hold(SMALL).unwrap();
        first.hold_of(&BUDGET, 70).unwrap();
        drop(first);
        assert_eq!(BUDGET.taken.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_is_borne_until_room_is_short() {
        static BUDGET: Budget = Budget::new(100);
        let mut slow = claim(&BUDGET, 50).unwrap();
        assert!(!is_overdue_within(&mut slow, PATIENCE * 100).await);
        let _other = claim(&BUDGET, 1).unwrap();
        assert!(is_overdue_within(&mut slow, PATIENCE * 2).await);
        assert!(!is_overdue_within(&mut Claim::default(), PATIENCE * 2).await, "who holds nothing is in nobody's way");
    }

    #[tokio::test(start_paused = true)]
    async fn a_whole_request_wins_time_and_a_trickle_does_not() {
        static BUDGET: Budget = Budget::new(100);
        let mut claim = claim(&BUDGET, 60).unwrap();
        assert!(!is_overdue_within(&mut claim, PATIENCE * 2 / 3).await);
        claim.renew();
        assert!(!is_overdue_within(&mut claim, PATIENCE * 2 / 3).await);
        claim.hold_of(&BUDGET, 61).unwrap();
        assert!(is_overdue_within(&mut claim, PATIENCE * 2 / 3).await);
    }
}
