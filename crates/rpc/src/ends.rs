//! Conditions that end a call from outside: its deadline, the shutdown of the member, and the loss of the leader.

use crate::services::status;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};
use tonic::Status;

/// How long after the start of a shutdown an open-ended call may still take to send a response that it owes. This lets an
/// uncontended Lock or a keepalive finish, without making the shutdown wait for a contended Lock.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// A channel that reports whether a leader is known, and how long a stream may continue without one.
pub(crate) type Leader = (watch::Receiver<bool>, Duration);

/// Decides when a call must end, and with which status.
pub(crate) struct End {
    late: Option<Pin<Box<Sleep>>>,
    outside: Outside,
}

enum Outside {
    Nothing,
    /// Not subscribed to the shutdown yet. Calls that finish without waiting never subscribe.
    Stop(watch::Receiver<bool>),
    Waiting(Pin<Box<dyn Future<Output = api::Error> + Send>>),
    /// The shutdown has begun, and the timer runs for [`SHUTDOWN_GRACE`].
    Stopping(Pin<Box<Sleep>>),
}

impl End {
    /// Creates a cancellation that fires after `limit`. Long-lived calls also pass the shutdown signal `stop`, and streams that require a leader pass `leader`.
    pub fn new(limit: Option<Duration>, stop: Option<watch::Receiver<bool>>, leader: Option<Leader>) -> End {
        let late = limit.map(|limit| Box::pin(sleep(limit)));
        let outside = match (stop, leader) {
            (None, None) => Outside::Nothing,
            (None, Some((known, timeout))) => Outside::Waiting(Box::pin(async move {
                no_leader_for(known, timeout).await;
                api::Error::NoLeader
            })),
            (Some(stop), None) => Outside::Stop(stop),
            (Some(stop), leader) => Outside::Waiting(Box::pin(must_end(stop, leader))),
        };
        End { late, outside }
    }

    /// Completes when a call that has not responded yet must end.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        self.poll_stream(true, cx)
    }

    /// Completes when a stream must end. A shutdown ends it at once unless it owes its client a response.
    pub fn poll_stream(&mut self, owes_response: bool, cx: &mut Context<'_>) -> Poll<Status> {
        if self.late.as_mut().is_some_and(|late| late.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(late_status());
        }
        loop {
            self.outside = match &mut self.outside {
                Outside::Nothing => return Poll::Pending,
                Outside::Stop(stop) => Outside::Waiting(Box::pin(must_end(stop.clone(), None))),
                Outside::Waiting(end) => match ready!(end.as_mut().poll(cx)) {
                    api::Error::Stopped => Outside::Stopping(Box::pin(sleep(SHUTDOWN_GRACE))),
                    error => return Poll::Ready(status(&error)),
                },
                Outside::Stopping(grace) => {
                    if owes_response {
                        ready!(grace.as_mut().poll(cx));
                    }
                    return Poll::Ready(status(&api::Error::Stopped));
                }
            };
        }
    }
}

/// Returns the status for a call whose deadline has expired.
pub(crate) fn late_status() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Waits until the member shuts down or, if `leader` is set, has had no leader for its timeout (Go etcd's `monitorLeader`).
async fn must_end(mut stop: watch::Receiver<bool>, leader: Option<Leader>) -> api::Error {
    // A dropped sender also counts as a shutdown.
    let stopped = async { drop(stop.wait_for(|stop| *stop).await) };
    let Some((known, timeout)) = leader else {
        stopped.await;
        return api::Error::Stopped;
    };
    tokio::select! {
        () = stopped => api::Error::Stopped,
        () = no_leader_for(known, timeout) => api::Error::NoLeader,
    }
}

async fn no_leader_for(mut known: watch::Receiver<bool>, timeout: Duration) {
    while known.wait_for(|known| !*known).await.is_ok() {
        if tokio::time::timeout(timeout, known.wait_for(|known| *known)).await.is_err() {
            return;
        }
    }
    // The member has exited, so the shutdown signal will end the stream.
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    async fn end(mut end: End) -> Status {
        std::future::poll_fn(|cx| end.poll(cx)).await
    }

    /// The clock is paused and advances only to the next timer, so the durations are exact.
    #[tokio::test(start_paused = true)]
    async fn streams_that_want_a_leader_end_after_three_election_timeouts_without_one() {
        let (stop, stopped) = watch::channel(false);
        let (leader, known) = watch::channel(true);
        let second = Duration::from_secs(1);
        let begin = tokio::time::Instant::now();
        let finite = tokio::spawn(end(End::new(Some(60 * second), None, Some((known.clone(), 3 * second)))));
        let wanting = tokio::spawn(end(End::new(None, Some(stopped.clone()), Some((known, 3 * second)))));
        let indifferent = tokio::spawn(end(End::new(None, Some(stopped), None)));
        for known in [false, true, false] {
            tokio::time::sleep(2 * second).await;
            leader.send_replace(known);
        }
        assert_eq!(finite.await.unwrap().message(), "etcdserver: no leader");
        assert_eq!(wanting.await.unwrap().message(), "etcdserver: no leader");
        assert_eq!(begin.elapsed().as_secs(), 6 + 3, "regaining a leader must reset the timeout");
        stop.send_replace(true);
        assert_eq!(indifferent.await.unwrap().message(), "etcdserver: server stopped");
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_ends_every_call() {
        let begin = tokio::time::Instant::now();
        let late = end(End::new(Some(Duration::from_millis(500)), None, None)).await;
        assert_eq!((late.code(), begin.elapsed().as_millis()), (Code::DeadlineExceeded, 500));
        let (_stop, stopped) = watch::channel(false);
        let late = end(End::new(Some(Duration::from_millis(500)), Some(stopped), None)).await;
        assert_eq!((late.code(), begin.elapsed().as_millis()), (Code::DeadlineExceeded, 1000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_ends_streams_that_want_a_leader_too() {
        let (stop, stopped) = watch::channel(false);
        let (leader, known) = watch::channel(false);
        drop(leader);
        let ended = tokio::spawn(end(End::new(None, Some(stopped), Some((known, Duration::from_secs(1))))));
        drop(stop);
        assert_eq!(ended.await.unwrap().code(), Code::Unavailable);
    }
}
