//! Background workloads that run concurrently with an open-loop put load, to measure their effect
//! on tail latency.

use crate::conn::Conn;
use crate::control::Control;
use crate::runner::{self, Plan, Workload, runtime};
use crate::skim;
use crate::wire::{Failure, Rpc, Target, frame, receive_unary_incrementally};
use crate::workloads::kv::malformed;
use crate::workloads::watch;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::task::LocalSet;
use tokio::time::{Instant, timeout_at};

/// Number of clients that repeatedly read all keys as background load in the `open-put-list`
/// benchmarks.
const LIST_CLIENTS: usize = 20;
/// Interval at which the background workload's thread checks whether the measured puts have
/// started.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A background workload that competes with the measured puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackgroundLoad {
    /// Watchers on all keys that start `behind` revisions in the past and catch up, one after
    /// another.
    Watch {
        behind: u64,
    },
    /// A compaction that discards `revisions` revisions.
    Compact {
        revisions: u64,
    },
    Defragment,
    /// Twenty clients that repeatedly list all keys.
    List {
        keys: u64,
        /// Whether each Range request is made unique, so that the server cannot serve several from
        /// one shared read.
        distinct: bool,
    },
}

impl BackgroundLoad {
    /// Returns the number of revisions that must be preloaded for this workload.
    pub fn history(self) -> u64 {
        match self {
            BackgroundLoad::Watch { behind } => behind,
            BackgroundLoad::Compact { revisions } => revisions,
            _ => 0,
        }
    }
}

/// The duration of a background workload and the number of events or requests that it completed.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackgroundStats {
    pub took: Duration,
    pub count: u64,
}

/// Spawns a thread that runs `workload` as soon as `issued` shows that the measured load has
/// started. A compaction runs to completion, and other workloads run for `duration`. Sets
/// `finished` at the end.
pub fn start(
    workload: BackgroundLoad,
    target: &Target,
    duration: Duration,
    issued: &Arc<AtomicU64>,
    finished: &Arc<AtomicBool>,
) -> JoinHandle<Result<BackgroundStats, Failure>> {
    let (target, issued, finished) = (target.clone(), issued.clone(), finished.clone());
    std::thread::spawn(move || {
        // This thread shares a core with the load generator and must not delay the measured
        // requests.
        crate::affinity::set_idle_priority();
        while issued.load(Ordering::Relaxed) == 0 {
            std::thread::sleep(POLL_INTERVAL);
        }
        let started = Instant::now();
        let count = run(workload, &target, duration);
        finished.store(true, Ordering::Relaxed);
        Ok(BackgroundStats { took: started.elapsed(), count: count? })
    })
}

fn run(workload: BackgroundLoad, target: &Target, duration: Duration) -> Result<u64, Failure> {
    match workload {
        BackgroundLoad::Watch { behind } => {
            let revision = Control::open(target)?.revision()?;
            let behind = i64::try_from(behind).unwrap_or(i64::MAX);
            repeat_for(duration, |deadline| {
                catch_up(target, (revision - behind).max(1), revision, deadline)
            })
        }
        BackgroundLoad::Compact { .. } => {
            let mut control = Control::open(target)?;
            let revision = control.revision()?;
            control.compact(revision).map(|()| 1)
        }
        BackgroundLoad::Defragment => {
            repeat_for(duration, |_| Control::open(target)?.defragment().map(|()| 1))
        }
        BackgroundLoad::List { keys, distinct } => list(target, Lists { keys, distinct }, duration),
    }
}

/// Repeats `run_once` for `duration`, because a short background operation would barely affect the
/// run's percentiles.
fn repeat_for(
    duration: Duration,
    mut run_once: impl FnMut(Instant) -> Result<u64, Failure>,
) -> Result<u64, Failure> {
    let deadline = Instant::now() + duration;
    let mut count = run_once(deadline)?;
    while Instant::now() < deadline {
        count += run_once(deadline)?;
    }
    Ok(count)
}

/// Watches from revision `start` to `newest`, checks the event order, and returns the number of
/// events. Stops at `deadline`, because some servers take minutes.
fn catch_up(target: &Target, start: i64, newest: i64, deadline: Instant) -> Result<u64, Failure> {
    let runtime = runtime().map_err(|error| Failure::Transport(error.to_string()))?;
    let read = async {
        let mut conn = Conn::open(target).await?;
        let mut call = conn.stream(Rpc::Watch).await?;
        call.sender.send(watch_all_request(start))?;
        let (mut last, mut events) = (start - 1, 0);
        while last < newest {
            let Ok(response) = timeout_at(deadline, call.receiver.next()).await else { break };
            let response = response?.ok_or_else(malformed)?;
            let mut ordered = true;
            let summary = skim::watch(&response, |_, pair| {
                ordered &= pair.mod_revision >= last;
                last = pair.mod_revision;
                events += 1;
            });
            if summary.ok_or_else(malformed)?.canceled || !ordered {
                return Err(Failure::InvalidResponse(
                    "watch was canceled or delivered events out of order while catching up"
                        .to_owned(),
                ));
            }
        }
        Ok(events)
    };
    runtime.block_on(LocalSet::new().run_until(read))
}

fn watch_all_request(start_revision: i64) -> Bytes {
    let all = Bytes::from_static(&[0]);
    let create = pb::WatchCreateRequest {
        key: all.clone(),
        range_end: all,
        start_revision,
        ..Default::default()
    };
    watch::framed(create)
}

/// A workload that reads all keys with one Range request and counts them as they arrive. Buffering
/// a whole response for each of the `LIST_CLIENTS` clients would cost the load generator 600 MB of
/// newly allocated memory.
struct Lists {
    keys: u64,
    distinct: bool,
}

impl Lists {
    /// Lists all keys once and validates the response. `newest` is the revision of this client's
    /// previous list.
    async fn list(&self, newest: &mut i64, conn: &mut Conn, sequence: u64) -> Result<(), Failure> {
        let all = Bytes::from_static(&[0]);
        // A limit above the key count makes the request unique without changing its result.
        let limit =
            if self.distinct { i64::from(i32::MAX).saturating_add_unsigned(sequence) } else { 0 };
        let request = pb::RangeRequest {
            key: all.clone(),
            range_end: all,
            limit,
            serializable: true,
            ..Default::default()
        };
        let (mut kvs, mut revision) = (0, 0);
        let count = |part: &[u8]| {
            let summary = skim::range(part).ok_or_else(malformed)?;
            (kvs, revision) = (kvs + summary.kvs, revision.max(summary.revision));
            Ok(())
        };
        receive_unary_incrementally(conn.send_request(Rpc::Range, frame(&request)).await?, count)
            .await?;
        if revision < *newest {
            return Err(Failure::InvalidResponse(format!(
                "revision went backward: {revision} after {newest}"
            )));
        }
        *newest = revision;
        match kvs == self.keys {
            true => Ok(()),
            false => {
                Err(Failure::InvalidResponse(format!("got {kvs} keys, expected {}", self.keys)))
            }
        }
    }
}

impl Workload for Lists {
    type Worker = i64;

    async fn prepare(&self, _conn: &mut Conn) -> Result<i64, Failure> {
        Ok(1)
    }

    async fn send_one(
        &self,
        newest: &mut i64,
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        (0, self.list(newest, conn, sequence).await)
    }
}

fn list(target: &Target, lists: Lists, duration: Duration) -> Result<u64, Failure> {
    let plan = Plan { duration: Some(duration), ..Plan::new(target, LIST_CLIENTS, LIST_CLIENTS) };
    let outcome = runner::run(&plan, &Arc::new(lists))
        .map_err(|error| Failure::Transport(error.to_string()))?;
    match outcome.series.first().and_then(|samples| samples.errors().keys().next()) {
        Some(error) => Err(Failure::InvalidResponse(error.clone())),
        None => Ok(outcome.succeeded()),
    }
}
