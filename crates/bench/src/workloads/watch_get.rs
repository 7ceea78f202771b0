//! The `watch-get` workload: one client sends serializable gets while many watchers replay history.

use crate::conn::Conn;
use crate::procs::{self, Usage};
use crate::runner::{Outcome, refused, runtime};
use crate::samples::Samples;
use crate::skim;
use crate::wire::{Failure, Rpc, Target, frame};
use crate::workloads::kv::malformed;
use crate::workloads::watch::{REOPEN, create};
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
    /// Number of watcher connections. Stream `i` uses connection `i % conns`, and the gets use a separate one.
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

/// Measures gets until all watchers have received their events. Stores the number of completed gets in `counter`.
pub fn run(work: &WatchGet, seen: &AtomicU64) -> io::Result<Outcome> {
    let runtime = runtime()?;
    let local = LocalSet::new();
    runtime.block_on(local.run_until(measure(work, seen)))
}

async fn measure(work: &WatchGet, seen: &AtomicU64) -> io::Result<Outcome> {
    let conns = Conn::open_all(&work.target, work.conns.max(1)).await.map_err(refused)?;
    let gets = Conn::open(&work.target).await.map_err(refused)?;
    let mut streams = JoinSet::new();
    let before = Usage::of_all(&work.servers).ok();
    let (cpu, start) = (procs::own_cpu(), Instant::now());
    for number in 0..work.streams {
        let watchers = work.watchers / work.streams + usize::from(number < work.watchers % work.streams);
        let conn = conns[number % conns.len()].clone();
        streams.spawn_local(catch_up(conn, watchers, work.events, work.first_revision));
    }
    let mut samples = Samples::new(work.sample);
    let all = async {
        while let Some(ended) = streams.join_next().await {
            ended.unwrap_or_else(|error| Err(Failure::Transport(error.to_string())))?;
        }
        Ok::<(), Failure>(())
    };
    tokio::select! {
        outcome = all => outcome.map_err(refused)?,
        failure = get(gets, &mut samples, seen) => return Err(refused(failure)),
    }
    let (elapsed, own_cpu) = (start.elapsed(), procs::own_cpu().saturating_sub(cpu));
    let servers = Usage::since(before, &work.servers);
    Ok(Outcome { lanes: vec![samples], elapsed, own_cpu, servers })
}

/// Reads one key repeatedly. Returns only when no endpoint is reachable.
async fn get(mut conn: Conn, samples: &mut Samples, seen: &AtomicU64) -> Failure {
    let get = frame(&pb::RangeRequest { key: "abc".into(), serializable: true, ..pb::RangeRequest::default() });
    loop {
        let start = Instant::now();
        match conn.unary(Rpc::Range, get.clone()).await {
            Ok(_) => samples.add(start.elapsed()),
            Err(failure) if failure.is_lost() => return failure,
            Err(failure) => samples.fail(failure.to_string()),
        }
        seen.store(samples.len(), Ordering::Relaxed);
    }
}

async fn catch_up(mut conn: Conn, watchers: usize, events: u64, first_revision: i64) -> Result<(), Failure> {
    loop {
        match read_past(&mut conn, watchers, events, first_revision).await {
            // Restart from the first revision, because progress is not tracked per watcher.
            Err(failure) if failure.is_outage() => tokio::time::sleep(REOPEN).await,
            done => return done,
        }
        // Ignore login errors, because the next attempt reports them.
        let _ = conn.log_in().await;
    }
}

async fn read_past(conn: &mut Conn, watchers: usize, events: u64, first_revision: i64) -> Result<(), Failure> {
    let mut call = conn.stream(Rpc::Watch).await?;
    let key = Bytes::from_static(KEY.as_bytes());
    for watcher in 0..watchers {
        call.sender.send(create(&key, watcher as i64 + 1, first_revision, false))?;
    }
    let mut missing = watchers as u64 * events;
    while missing > 0 {
        let answer = call.receiver.next().await?.ok_or_else(malformed)?;
        let mut here = 0;
        let seen = skim::watch(&answer, |_, _| here += 1).ok_or_else(malformed)?;
        if seen.canceled {
            return Err(Failure::Wrong(format!("watch canceled: {}", String::from_utf8_lossy(seen.cancel_reason))));
        }
        missing = missing.saturating_sub(here);
    }
    Ok(())
}
