//! The `check perf` and `check datascale` commands, which run a write load and report pass or fail.

use crate::session::globals::Ctl;
use crate::session::signals::Signals;
use crate::session::web;
use crate::standard::kv::rpc_error;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::progress::Progress;
use cli::{Call, Exit, Flag, Kind, eprint_line, print_line};
use client::{Client, Error, prefix_end};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

const LOAD_NAMES: &[&str] = &["small", "medium", "large", "xLarge"];
const LOAD_HELP: &str =
    "The check's workload model. Accepted workloads: s(small), m(medium), l(large), xl(xLarge)";
const COMPACT_HELP: &str = "Compact storage with last revision after test is finished.";
const DEFRAG_HELP: &str = "Defragment storage after test is finished.";

/// Flags of `check perf`.
pub static PERF_FLAGS: &[Flag] = &[
    Flag::new("load", Kind::Text, "s", LOAD_HELP).completions(LOAD_NAMES),
    Flag::new(
        "prefix",
        Kind::Text,
        "/etcdctl-check-perf/",
        "The prefix for writing the performance check's keys.",
    ),
    Flag::switch("auto-compact", COMPACT_HELP),
    Flag::switch("auto-defrag", DEFRAG_HELP),
];
/// Flags of `check datascale`.
pub static DATASCALE_FLAGS: &[Flag] = &[
    Flag::new("load", Kind::Text, "s", LOAD_HELP).completions(LOAD_NAMES),
    Flag::new(
        "prefix",
        Kind::Text,
        "/etcdctl-check-datascale/",
        "The prefix for writing the datascale check's keys.",
    ),
    Flag::switch("auto-compact", COMPACT_HELP),
    Flag::switch("auto-defrag", DEFRAG_HELP),
];

/// Timeout for each cleanup step.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Exit code that shells report for a process terminated by Ctrl-C.
const INTERRUPTED: u8 = 130;
const PERF_SECONDS: u64 = 60;

/// A workload: total requests, requests per second, number of clients, and key and value sizes in
/// bytes.
#[derive(Clone, Copy)]
struct Load {
    requests: u64,
    rate: Option<u64>,
    clients: usize,
    key_bytes: usize,
    value_bytes: usize,
}

/// Measurements from running a workload.
#[derive(Default)]
struct Outcome {
    seconds: f64,
    latencies: Vec<f64>,
    errors: BTreeMap<String, usize>,
    /// Whether a signal stopped the run, in which case no result is reported.
    interrupted: bool,
}

/// Refuses a word that may be meant as a load or an endpoint.
fn refuse_arguments(call: &Call) -> Result<(), Exit> {
    let remedy = "give a load with --load, and members with --endpoints=URL,URL";
    call.parsed.refuse_args_if(remedy, |word| word.parse::<u64>().is_err())
}

/// Maps `--load` to an index into a check's `LOADS` table, from 0 (small) to 3 (xLarge).
fn load_index(call: &Call) -> Result<usize, Exit> {
    match call.parsed.text("load") {
        "s" | "small" => Ok(0),
        "m" | "medium" => Ok(1),
        "l" | "large" => Ok(2),
        "xl" | "xLarge" => Ok(3),
        other => Err(Exit::feature(format!("unknown load option {other}"))),
    }
}

/// Runs `check perf`.
pub fn perf(call: &mut Call) -> Result<(), Exit> {
    // Requests per second and number of clients, for each `--load`.
    const LOADS: [(u64, usize); 4] = [(150, 50), (1000, 200), (8000, 500), (15_000, 1000)];

    refuse_arguments(call)?;
    let (rate, clients) = LOADS[load_index(call)?];
    let prefix = call.parsed.text("prefix").to_owned();

    let ctl = Ctl::open(call)?;
    ensure_empty(&ctl, &prefix, "'")?;

    let load = Load {
        requests: rate * PERF_SECONDS,
        rate: Some(rate),
        clients,
        key_bytes: 256,
        value_bytes: 1024,
    };
    let outcome = ctl.block_on(run(&ctl.client, &prefix, load))?;
    if outcome.interrupted {
        return Err(clean_up_after_interrupt(call, &ctl, &prefix));
    }

    match ctl.block_on(delete(&ctl.client.with_timeout(CLEANUP_TIMEOUT), &prefix)) {
        Ok(deleted) => clean_up(call, &ctl, &deleted)?,
        // Report the measurements even if the cleanup fails.
        Err(e) => print_line(format!("FAIL: Cleanup failed during key deletion: ERROR({e})"))?,
    }

    let passed = show_perf_results(&outcome, rate)?;
    print_line(if passed { "PASS" } else { "FAIL" })?;
    if passed { Ok(()) } else { Err(Exit::code(1)) }
}

/// Prints the errors, throughput and latencies of a run that aimed at `rate` requests per second.
/// Returns whether all of them are acceptable.
fn show_perf_results(outcome: &Outcome, rate: u64) -> Result<bool, Exit> {
    const RATE_SHARE_MIN: f64 = 0.9;
    const SLOWEST_MAX_S: f64 = 0.5;
    const STDDEV_MAX_S: f64 = 0.1;

    let mut passed = show_errors(&outcome.errors)?;

    let throughput = outcome.latencies.len() as f64 / outcome.seconds.max(f64::MIN_POSITIVE);
    if throughput / rate as f64 <= RATE_SHARE_MIN {
        print_line(format!("FAIL: Throughput too low: {} writes/s", throughput as u64 + 1))?;
        passed = false;
    } else {
        print_line(format!("PASS: Throughput is {} writes/s", throughput as u64 + 1))?;
    }

    let (slowest, deviation) = max_and_stddev(&outcome.latencies);
    if slowest > SLOWEST_MAX_S {
        print_line(format!("Slowest request took too long: {slowest:.6}s"))?;
        passed = false;
    } else {
        print_line(format!("PASS: Slowest request took {slowest:.6}s"))?;
    }

    if deviation > STDDEV_MAX_S {
        print_line(format!("Stddev too high: {deviation:.6}s"))?;
        passed = false;
    } else {
        print_line(format!("PASS: Stddev is {deviation:.6}s"))?;
    }

    Ok(passed)
}

/// Runs `check datascale`.
pub fn datascale(call: &mut Call) -> Result<(), Exit> {
    // Number of key-value pairs and of clients, for each `--load`.
    const LOADS: [(u64, usize); 4] =
        [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1000)];

    refuse_arguments(call)?;
    let (pairs, clients) = LOADS[load_index(call)?];
    let prefix = call.parsed.text("prefix").to_owned();

    let ctl = Ctl::open(call)?;
    ensure_empty(&ctl, &prefix, "")?;

    let endpoint = ctl.client.endpoints().first().cloned().unwrap_or_default();
    let memory = |when: &str| {
        if let Some(bytes) = resident_bytes(&ctl, &endpoint) {
            return Ok(bytes);
        }
        print_line(format!(
            "FAIL: Could not read process_resident_memory_bytes {when} the put operations."
        ))?;
        Err(Exit::code(1))
    };
    let before = memory("before")?;

    print_line(format!(
        "Start data scale check for work load [{pairs} key-value pairs, 1024 bytes per key-value, \
         {clients} concurrent clients]."
    ))?;
    let load = Load { requests: pairs, rate: None, clients, key_bytes: 512, value_bytes: 512 };
    let outcome = ctl.block_on(run(&ctl.client, &prefix, load))?;
    if outcome.interrupted {
        return Err(clean_up_after_interrupt(call, &ctl, &prefix));
    }

    let after = memory("after")?;
    let deleted = ctl
        .block_on(delete(&ctl.client.with_timeout(CLEANUP_TIMEOUT), &prefix))
        .map_err(rpc_error)?;
    clean_up(call, &ctl, &deleted)?;

    if !show_errors(&outcome.errors)? {
        return Err(Exit::code(1));
    }
    let used = (after - before) / f64::from(1 << 20);
    print_line(format!("PASS: Approximate system memory used : {used:.2} MB."))
}

/// Fails if any key exists under `prefix`. The error suggests an `etcdctl del` command surrounded
/// by `quote`, because Go quotes that command in `check perf` but not in `check datascale`.
fn ensure_empty(ctl: &Ctl, prefix: &str, quote: &str) -> Result<(), Exit> {
    let range = pb::RangeRequest {
        key: Bytes::from(prefix.to_owned()),
        range_end: prefix_end(prefix.as_bytes()),
        limit: 1,
        ..Default::default()
    };
    let found = ctl.block_on(ctl.timed().send(range)).map_err(rpc_error)?;
    if !found.kvs.is_empty() {
        return Err(Exit::input(format!(
            "prefix {} has keys. Delete with {quote}etcdctl del --prefix {prefix}{quote} first",
            gocompat::quote(prefix)
        )));
    }
    Ok(())
}

/// Runs the workload. The first signal stops it early. A later signal exits the process, even
/// during cleanup.
async fn run(client: &Client, prefix: &str, load: Load) -> Result<Outcome, Exit> {
    let mut signals = Signals::listen()?;

    let issued = Arc::new(AtomicU64::new(0));
    let start = tokio::time::Instant::now();
    let mut done = spawn_writers(client, prefix, load, &issued, start);

    let mut outcome = Outcome::default();
    let progress = Progress::items("writing", load.requests);
    let interrupted = {
        let mut collecting = std::pin::pin!(async {
            while let Some((took, result)) = done.recv().await {
                record(&mut outcome, took, result);
                progress.advance(1);
            }
        });

        let interrupted = tokio::select! {
            () = &mut collecting => false,
            () = signals.recv() => true,
        };
        tokio::spawn(exit_on_signal(signals, prefix.to_owned()));

        if interrupted {
            // Mark all requests as issued, which stops the writers.
            issued.store(load.requests, Ordering::Relaxed);
            // Wait for in-flight puts, because keys written after the cleanup would be left behind.
            let _ = tokio::time::timeout(CLEANUP_TIMEOUT, collecting).await;
        }
        interrupted
    };

    Ok(Outcome { seconds: start.elapsed().as_secs_f64(), interrupted, ..outcome })
}

/// Spawns the writer tasks. Each has its own connection, and all share one rate limiter.
fn spawn_writers(
    client: &Client,
    prefix: &str,
    load: Load,
    issued: &Arc<AtomicU64>,
    start: tokio::time::Instant,
) -> mpsc::Receiver<(Duration, Result<(), Error>)> {
    let limiter = load.rate.map(|rate| Arc::new(RateLimiter::new(start, rate)));
    let (results, done) = mpsc::channel(load.clients);

    for _ in 0..load.clients {
        let client = client.with_new_connections();
        let issued = issued.clone();
        let results = results.clone();
        let prefix = prefix.to_owned();
        let limiter = limiter.clone();

        tokio::spawn(async move {
            loop {
                let n = issued.fetch_add(1, Ordering::Relaxed);
                if n >= load.requests {
                    return;
                }

                if let Some(limiter) = &limiter {
                    tokio::time::sleep_until(limiter.next()).await;
                    if start.elapsed() >= Duration::from_secs(PERF_SECONDS) {
                        return;
                    }
                }

                let sent_at = Instant::now();
                let outcome = client.send(request(&prefix, n, load)).await;
                let took = sent_at.elapsed();
                if results.send((took, outcome.map(drop))).await.is_err() {
                    return;
                }
            }
        });
    }

    done
}

/// Exits the process on the next signal. This is needed because tokio never restores the default
/// signal handler.
async fn exit_on_signal(mut signals: Signals, prefix: String) {
    signals.recv().await;
    let delete = format!("del --prefix {}", crate::output::text::shell_quoted(&prefix));
    let delete = crate::session::hints::command_line(&delete);
    eprint_line(format!("test keys may remain; to delete them, run: {delete}"));
    std::process::exit(INTERRUPTED.into());
}

/// Cleans up after an interrupted workload and returns the exit status.
fn clean_up_after_interrupt(call: &Call, ctl: &Ctl, prefix: &str) -> Exit {
    let deleted =
        ctl.block_on(delete(&ctl.client.with_timeout(CLEANUP_TIMEOUT), prefix)).map_err(rpc_error);
    match deleted.and_then(|deleted| clean_up(call, ctl, &deleted)) {
        Ok(()) => Exit::code(INTERRUPTED),
        Err(exit) => Exit { code: INTERRUPTED, ..exit },
    }
}

/// Spaces requests evenly. There is no burst to catch up after the server has been slow.
struct RateLimiter {
    next: Mutex<tokio::time::Instant>,
    interval: Duration,
}

impl RateLimiter {
    fn new(start: tokio::time::Instant, rate: u64) -> RateLimiter {
        RateLimiter {
            next: Mutex::new(start),
            interval: Duration::from_secs_f64(1.0 / rate as f64),
        }
    }

    fn next(&self) -> tokio::time::Instant {
        let mut next = self.next.lock();
        let slot = (*next).max(tokio::time::Instant::now());
        *next = slot + self.interval;
        slot
    }
}

fn record(outcome: &mut Outcome, took: Duration, result: Result<(), Error>) {
    match result {
        Ok(()) => outcome.latencies.push(took.as_secs_f64()),
        Err(e) => *outcome.errors.entry(e.to_string()).or_default() += 1,
    }
}

/// Builds put number `n`. The key is the prefix, a hash of `n` and zero padding. The hash keeps
/// keys from arriving in order.
fn request(prefix: &str, n: u64, load: Load) -> pb::PutRequest {
    let mut key = vec![0; load.key_bytes];
    let hash = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    key[..8].copy_from_slice(&hash.to_be_bytes());
    let key = [prefix.as_bytes(), &key].concat();

    pb::PutRequest {
        key: key.into(),
        value: vec![0; load.value_bytes].into(),
        ..Default::default()
    }
}

async fn delete(client: &Client, prefix: &str) -> Result<pb::DeleteRangeResponse, Error> {
    let all = pb::DeleteRangeRequest {
        key: Bytes::from(prefix.to_owned()),
        range_end: prefix_end(prefix.as_bytes()),
        prev_kv: false,
    };
    client.send(all).await
}

/// Runs `--auto-compact` and `--auto-defrag` after the test keys are deleted.
fn clean_up(call: &Call, ctl: &Ctl, deleted: &pb::DeleteRangeResponse) -> Result<(), Exit> {
    if call.parsed.is_true("auto-compact") {
        let revision = deleted.header.as_ref().map_or(0, |header| header.revision);
        print_line(format!("Compacting with revision {revision}"))?;
        let request = pb::CompactionRequest { revision, physical: true };
        ctl.block_on(ctl.client.with_timeout(CLEANUP_TIMEOUT).send(request)).map_err(rpc_error)?;
        print_line(format!("Compacted with revision {revision}"))?;
    }

    if call.parsed.is_true("auto-defrag") {
        for endpoint in ctl.client.endpoints() {
            print_line(format!("Defragmenting {endpoint:?}"))?;
            let client = ctl.client.with_endpoint(endpoint).with_timeout(CLEANUP_TIMEOUT);
            ctl.block_on(client.send(pb::DefragmentRequest {})).map_err(rpc_error)?;
            print_line(format!("Defragmented {endpoint:?}"))?;
        }
    }

    Ok(())
}

/// Prints the errors and returns `true` if there were none.
fn show_errors(errors: &BTreeMap<String, usize>) -> Result<bool, Exit> {
    if errors.is_empty() {
        return Ok(true);
    }

    print_line("FAIL: too many errors")?;
    for (error, count) in errors {
        print_line(format!("FAIL: ERROR({error}) -> {count}"))?;
    }
    Ok(false)
}

/// Returns the maximum and the standard deviation of the latencies, in seconds.
fn max_and_stddev(latencies: &[f64]) -> (f64, f64) {
    let count = (latencies.len() as f64).max(1.0);
    let mean = latencies.iter().sum::<f64>() / count;
    let variance = latencies.iter().map(|latency| (latency - mean).powi(2)).sum::<f64>() / count;

    let max = latencies.iter().copied().fold(0.0, f64::max);
    (max, variance.sqrt())
}

/// Fetches the `process_resident_memory_bytes` metric from `endpoint`.
fn resident_bytes(ctl: &Ctl, endpoint: &str) -> Option<f64> {
    let metrics = ctl.block_on(web::metrics(&ctl.context.config, endpoint, CLEANUP_TIMEOUT))?;
    metrics.sum("process_resident_memory_bytes")
}
