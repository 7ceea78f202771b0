//! The `watch-get` workload: one client sends serializable gets while many watchers replay history.

use crate::conn::Conn;
use crate::procs::{self, Usage};
use crate::runner::{Outcome, into_io_error, runtime};
use crate::samples::Samples;
use crate::skim;
use crate::wire::{Failure, Rpc, Target, frame};
use crate::workloads::kv::malformed;
use crate::workloads::watch::{REOPEN_DELAY, create};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

/// The key that is watched.
pub const KEY: &str = "watchkey";

/// The parameters of the `watch-get` workload.
#[derive(Clone, Debug)]
pub struct WatchGet {
    pub target: Target,
    /// Number of watcher connections. Stream `i` uses connection `i % conns`, and the gets use a
    /// separate one.
    pub conns: usize,
    pub streams: usize,
    pub watchers: usize,
    /// Number of events that each watcher waits for.
    pub events: u64,
    pub first_revision: i64,
    /// Whether to record per-second statistics.
    pub sample: bool,
    /// IDs of the server processes whose CPU time and memory are measured.
    pub servers: Vec<u32>,
}

/// Measures gets until all watchers have received their events. Stores the number of completed gets
/// in `counter`.
pub fn run(workload: &WatchGet, counter: &AtomicU64) -> io::Result<Outcome> {
    let runtime = runtime()?;
    let local = LocalSet::new();
    runtime.block_on(local.run_until(measure(workload, counter)))
}

async fn measure(workload: &WatchGet, counter: &AtomicU64) -> io::Result<Outcome> {
    let conns =
        Conn::open_all(&workload.target, workload.conns.max(1)).await.map_err(into_io_error)?;
    let gets = Conn::open(&workload.target).await.map_err(into_io_error)?;
    let mut streams = JoinSet::new();
    let before = Usage::of_all(&workload.servers).ok();
    let (cpu, start) = (procs::own_cpu(), Instant::now());
    for number in 0..workload.streams {
        let watchers = workload.watchers / workload.streams
            + usize::from(number < workload.watchers % workload.streams);
        let conn = conns[number % conns.len()].clone();
        streams.spawn_local(catch_up(conn, watchers, workload.events, workload.first_revision));
    }
    let mut samples = Samples::new(workload.sample);
    let all = async {
        while let Some(joined) = streams.join_next().await {
            joined.unwrap_or_else(|error| Err(Failure::Transport(error.to_string())))?;
        }
        Ok::<(), Failure>(())
    };
    tokio::select! {
        outcome = all => outcome.map_err(into_io_error)?,
        failure = get(gets, &mut samples, counter) => return Err(into_io_error(failure)),
    }
    let (elapsed, own_cpu) = (start.elapsed(), procs::own_cpu().saturating_sub(cpu));
    let servers = Usage::since(before, &workload.servers);
    Ok(Outcome { series: vec![samples], elapsed, own_cpu, servers })
}

/// Reads one key repeatedly. Returns only when no endpoint is reachable.
async fn get(mut conn: Conn, samples: &mut Samples, counter: &AtomicU64) -> Failure {
    let get = frame(&pb::RangeRequest {
        key: "abc".into(),
        serializable: true,
        ..pb::RangeRequest::default()
    });
    loop {
        let start = Instant::now();
        match conn.unary(Rpc::Range, get.clone()).await {
            Ok(_) => samples.add(start.elapsed()),
            Err(failure) if failure.is_unreachable() => return failure,
            Err(failure) => samples.fail(failure.to_string()),
        }
        counter.store(samples.len(), Ordering::Relaxed);
    }
}

async fn catch_up(
    mut conn: Conn,
    watchers: usize,
    events: u64,
    first_revision: i64,
) -> Result<(), Failure> {
    loop {
        match replay_history(&mut conn, watchers, events, first_revision).await {
            // After an outage, replay all events again from `first_revision`, because progress is
            // not tracked per watcher.
            Err(failure) if failure.is_outage() => tokio::time::sleep(REOPEN_DELAY).await,
            result => return result,
        }
        // Ignore login errors, because the next attempt reports them.
        let _ = conn.log_in().await;
    }
}

async fn replay_history(
    conn: &mut Conn,
    watchers: usize,
    events: u64,
    first_revision: i64,
) -> Result<(), Failure> {
    let mut call = conn.stream(Rpc::Watch).await?;
    let key = Bytes::from_static(KEY.as_bytes());
    for watcher in 0..watchers {
        call.sender.send(create(&key, watcher as i64 + 1, first_revision, false))?;
    }
    let mut missing = watchers as u64 * events;
    while missing > 0 {
        let response = call.receiver.next().await?.ok_or_else(malformed)?;
        let mut received = 0;
        let summary = skim::watch(&response, |_, _| received += 1).ok_or_else(malformed)?;
        if summary.canceled {
            return Err(Failure::InvalidResponse(format!(
                "watch canceled: {}",
                String::from_utf8_lossy(summary.cancel_reason)
            )));
        }
        missing = missing.saturating_sub(received);
    }
    Ok(())
}
