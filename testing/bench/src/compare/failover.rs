//! Measures how long writes through a follower pause when the leader fails.

use super::measure::RunStats;
use super::server::RunningServer;
use crate::conn::Conn;
use crate::runner::{into_io_error, runtime};
use crate::wire::{Failure, Rpc};
use api::pb::etcdserverpb as pb;
use rustix::process::Signal;
use std::io;
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Name of the metric for the longest time between two successful puts.
pub const PAUSE: &str = "longest pause ms";

/// Time after which the writer repeats a put. It is the resolution of the measurement. Without
/// retries, a put that was forwarded to the old leader would take Go etcd's request timeout of 7 s.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for a successful put or a new leader.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Writes for `warmup` and sends `signal` to the leader. Then writes for `duration`, and at least
/// until a put succeeds in a later term.
pub fn measure(
    server: &RunningServer,
    signal: Signal,
    warmup: Duration,
    duration: Duration,
) -> io::Result<RunStats> {
    let leader = server.leader().ok_or_else(|| io::Error::other("the cluster has no leader"))?;
    let follower = server.member_target(server.member_after(leader));

    let result = LocalSet::new().block_on(&runtime()?, async {
        let conn = Conn::open(&follower).await.map_err(into_io_error)?;
        let attempt = || put(conn.clone());
        longest_pause(&attempt, warmup, 0).await?;

        let term = retry(&attempt).await?;
        server.signal(leader, signal)?;
        longest_pause(&attempt, duration, term).await
    });

    // A frozen leader would not react to SIGTERM.
    server.kill();
    Ok(RunStats { metrics: vec![(PAUSE, result?.as_secs_f64() * 1e3)], ..RunStats::default() })
}

/// Sends one put, and returns the raft term of its response.
async fn put(mut conn: Conn) -> Result<u64, Failure> {
    let request = pb::PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
    let response: pb::PutResponse = conn.call(Rpc::Put, &request).await?;
    Ok(response.header.map_or(0, |header| header.raft_term))
}

/// Writes until `duration` has passed and the term exceeds `old_term`. Returns the longest time
/// that one write took, including its retries.
async fn longest_pause<F: Future<Output = Result<u64, Failure>> + 'static>(
    attempt: &impl Fn() -> F,
    duration: Duration,
    old_term: u64,
) -> io::Result<Duration> {
    let started = Instant::now();
    let mut longest = Duration::ZERO;
    while started.elapsed() < duration + RECOVERY_TIMEOUT {
        let sent = Instant::now();
        let term = retry(attempt).await?;
        longest = longest.max(sent.elapsed());

        if term > old_term && started.elapsed() >= duration {
            return Ok(longest);
        }
    }
    Err(io::Error::other(format!("the leader did not change within {RECOVERY_TIMEOUT:?}")))
}

/// Starts an attempt every [`RETRY_INTERVAL`] until one succeeds. Earlier attempts are not
/// canceled, because on a slow network or disk every put takes longer than that.
async fn retry<F: Future<Output = Result<u64, Failure>> + 'static>(
    attempt: &impl Fn() -> F,
) -> io::Result<u64> {
    let started = Instant::now();
    let mut attempts = JoinSet::new();
    let mut reason = "no response".to_owned();

    while started.elapsed() < RECOVERY_TIMEOUT {
        attempts.spawn_local(attempt());
        let next = Instant::now() + RETRY_INTERVAL;
        while let Ok(Some(joined)) = timeout_at(next, attempts.join_next()).await {
            match joined? {
                Ok(term) => {
                    attempts.detach_all();
                    return Ok(term);
                }
                Err(failure) => reason = failure.to_string(),
            }
        }
        sleep_until(next).await;
    }

    Err(io::Error::other(format!("no put succeeded within {RECOVERY_TIMEOUT:?}: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a simulated cluster whose puts take 25 ms. From 100 ms on, it loses puts, then
    /// rejects them, and from 300 ms on serves them in `new_term`.
    async fn simulate(new_term: u64) -> io::Result<Duration> {
        let start = Instant::now();
        let attempt = || async move {
            let term = match start.elapsed().as_millis() {
                0..100 => 1,
                100..200 => std::future::pending().await,
                200..300 => return Err(Failure::Transport("no leader".to_owned())),
                _ => new_term,
            };
            tokio::time::sleep(Duration::from_millis(25)).await;
            Ok(term)
        };
        LocalSet::new().run_until(longest_pause(&attempt, Duration::ZERO, 1)).await
    }

    #[tokio::test(start_paused = true)]
    async fn pause_spans_lost_and_rejected_puts() {
        assert_eq!(simulate(2).await.ok(), Some(Duration::from_millis(225)));
    }

    #[tokio::test(start_paused = true)]
    async fn run_fails_if_the_term_does_not_change() {
        let error = simulate(1).await.expect_err("there was no failover");
        assert!(error.to_string().contains("the leader did not change"), "{error}");
    }
}
