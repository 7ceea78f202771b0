//! Conditions that end a call from outside: its deadline, the shutdown of the member, and the loss
//! of the leader.

use crate::status::status;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};
use tonic::Status;

/// How long after the start of a shutdown an open-ended call may still take to send a response that
/// it owes. This lets an uncontended Lock or a keepalive finish, without making the shutdown wait
/// for a contended Lock.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// A channel that reports whether a leader is known, and how long a stream may continue without
/// one.
pub(crate) type LeaderMonitor = (watch::Receiver<bool>, Duration);

/// Decides when a call must end, and with which status.
pub(crate) struct Cancellation {
    deadline: Option<Pin<Box<Sleep>>>,
    signal: Signal,
}

enum Signal {
    Nothing,
    /// Not subscribed to the shutdown yet. Calls that finish without waiting never subscribe.
    Stop(watch::Receiver<bool>),
    Waiting(Pin<Box<dyn Future<Output = api::Error> + Send>>),
    /// The shutdown has begun, and the timer runs for [`SHUTDOWN_GRACE`].
    Stopping(Pin<Box<Sleep>>),
}

impl Cancellation {
    /// Creates a cancellation that fires after `limit`. Long-lived calls also pass the shutdown
    /// signal `stop`, and streams that require a leader pass `leader`.
    pub fn new(
        limit: Option<Duration>,
        stop: Option<watch::Receiver<bool>>,
        leader: Option<LeaderMonitor>,
    ) -> Cancellation {
        let deadline = limit.map(|limit| Box::pin(sleep(limit)));
        let signal = match (stop, leader) {
            (None, None) => Signal::Nothing,
            (None, Some((known, timeout))) => Signal::Waiting(Box::pin(async move {
                no_leader_for(known, timeout).await;
                api::Error::NoLeader
            })),
            (Some(stop), None) => Signal::Stop(stop),
            (Some(stop), leader) => Signal::Waiting(Box::pin(shutdown_or_no_leader(stop, leader))),
        };

        Cancellation { deadline, signal }
    }

    /// Completes when a call that has not responded yet must end.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        self.poll_stream(true, cx)
    }

    /// Completes when a stream must end. A shutdown ends it at once unless it owes its client a
    /// response.
    pub fn poll_stream(&mut self, owes_response: bool, cx: &mut Context<'_>) -> Poll<Status> {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(deadline_exceeded());
        }

        loop {
            self.signal = match &mut self.signal {
                Signal::Nothing => return Poll::Pending,
                Signal::Stop(stop) => {
                    Signal::Waiting(Box::pin(shutdown_or_no_leader(stop.clone(), None)))
                }
                Signal::Waiting(cancellation) => match ready!(cancellation.as_mut().poll(cx)) {
                    api::Error::Stopped => Signal::Stopping(Box::pin(sleep(SHUTDOWN_GRACE))),
                    error => return Poll::Ready(status(&error)),
                },
                Signal::Stopping(grace) => {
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
pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Waits until the member shuts down or, if `leader` is set, has had no leader for its timeout (Go
/// etcd's `monitorLeader`).
async fn shutdown_or_no_leader(
    mut stop: watch::Receiver<bool>,
    leader: Option<LeaderMonitor>,
) -> api::Error {
    // A dropped sender also counts as a shutdown.
    let stopped = async {
        let _ = stop.wait_for(|stop| *stop).await;
    };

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
        let regained = known.wait_for(|known| *known);
        if tokio::time::timeout(timeout, regained).await.is_err() {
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

    async fn canceled(mut cancellation: Cancellation) -> Status {
        std::future::poll_fn(|cx| cancellation.poll(cx)).await
    }

    /// The clock is paused and advances only to the next timer, so the durations are exact.
    #[tokio::test(start_paused = true)]
    async fn require_leader_streams_end_after_leaderless_timeout() {
        let (stop, stopped) = watch::channel(false);
        let (leader, known) = watch::channel(true);
        let second = Duration::from_secs(1);
        let begin = tokio::time::Instant::now();

        let finite = tokio::spawn(canceled(Cancellation::new(
            Some(60 * second),
            None,
            Some((known.clone(), 3 * second)),
        )));
        let requires_leader = tokio::spawn(canceled(Cancellation::new(
            None,
            Some(stopped.clone()),
            Some((known, 3 * second)),
        )));
        let ignores_leader = tokio::spawn(canceled(Cancellation::new(None, Some(stopped), None)));

        for known in [false, true, false] {
            tokio::time::sleep(2 * second).await;
            leader.send_replace(known);
        }

        assert_eq!(finite.await.unwrap().message(), "etcdserver: no leader");
        assert_eq!(requires_leader.await.unwrap().message(), "etcdserver: no leader");
        assert_eq!(begin.elapsed().as_secs(), 6 + 3, "regaining a leader must reset the timeout");

        stop.send_replace(true);
        assert_eq!(ignores_leader.await.unwrap().message(), "etcdserver: server stopped");
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_cancels_every_call() {
        let begin = tokio::time::Instant::now();
        let expired =
            canceled(Cancellation::new(Some(Duration::from_millis(500)), None, None)).await;
        assert_eq!((expired.code(), begin.elapsed().as_millis()), (Code::DeadlineExceeded, 500));

        let (_stop, stopped) = watch::channel(false);
        let expired =
            canceled(Cancellation::new(Some(Duration::from_millis(500)), Some(stopped), None))
                .await;
        assert_eq!((expired.code(), begin.elapsed().as_millis()), (Code::DeadlineExceeded, 1000));
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_cancels_require_leader_streams() {
        let (stop, stopped) = watch::channel(false);
        let (leader, known) = watch::channel(false);
        drop(leader);
        let ended = tokio::spawn(canceled(Cancellation::new(
            None,
            Some(stopped),
            Some((known, Duration::from_secs(1))),
        )));

        drop(stop);
        assert_eq!(ended.await.unwrap().code(), Code::Unavailable);
    }
}
