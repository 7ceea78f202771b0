//! Measures *floors*: the best performance that this machine allows for each layer, without any
//! etcd logic.
//!
//! * *gRPC*: a tonic server only decodes a put and encodes its response.
//! * *gRPC events*: a tonic server sends one event per message on a few streams, as fast as the
//!   clients read.
//! * *Group commit*: the records of all writers go to a preallocated file with one write and one
//!   `fdatasync`.
//!
//! Except for group commit, each runs as a separate process on the server core, under the same load
//! generator as a real server.

pub mod commit;
pub mod grpc;

use crate::affinity;
use crate::compare::measure::RowRunner;
use crate::compare::server::terminate;
use crate::conn::Conn;
use crate::keys::Random;
use crate::procs::{self, Usage};
use crate::runner::{self, Plan, Workload};
use crate::skim;
use crate::wire::{Failure, Rpc, Target, frame};
use crate::workloads::kv::malformed;
use crate::workloads::watch;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, KeyValue};
use bytes::Bytes;
use serde_json::json;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, LocalSet};

/// Key size in bytes of the puts sent to the minimal gRPC server. It matches the `compare` command,
/// so that the results are comparable.
const KEY_SIZE: usize = 32;
/// Value size in bytes of the puts sent to the minimal server. It matches the default of
/// `compare --val-size`.
const VALUE_SIZE: usize = 256;
const CONNS_MAX: usize = 100;

/// The measured performance of one layer, such as gRPC or group commit, without etcd logic.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Floor {
    /// Requests per second.
    pub rate: f64,
    /// Server CPU time per request, in microseconds.
    pub cpu: f64,
    /// Load generator CPU time per request, in microseconds.
    pub load_cpu: f64,
    /// Median latency, in milliseconds.
    pub p50: f64,
    /// 99th percentile latency, in milliseconds.
    pub p99: f64,
}

/// The performance of bare gRPC and group commit without any etcd logic, keyed by client count.
#[derive(Clone, Debug, Default)]
pub struct Floors {
    pub grpc: BTreeMap<usize, Floor>,
    pub commit: BTreeMap<usize, Floor>,
    /// The performance of a bare gRPC server that streams watch events, if measured. Its rate and
    /// CPU time are per event.
    pub events: Option<Floor>,
}

impl Floors {
    /// Estimates the best possible performance of a workload in which the fraction `writes` of
    /// requests waits for the disk.
    ///
    /// The CPU times and median latencies of gRPC and group commit add up. With several clients the
    /// two overlap, so the slower one limits throughput. A single client waits for both in
    /// sequence.
    pub fn for_workload(&self, clients: usize, writes: f64) -> Option<Floor> {
        let grpc = self.grpc.get(&clients).copied()?;
        let Some(commit) = self.commit.get(&clients).filter(|_| writes > 0.0) else {
            return Some(grpc);
        };
        let (call, sync) = (1.0 / grpc.rate, writes / commit.rate);
        let seconds = if clients == 1 { call + sync } else { call.max(sync) };
        let (cpu, p50) = (grpc.cpu + writes * commit.cpu, grpc.p50 + writes * commit.p50);
        Some(Floor { rate: 1.0 / seconds, cpu, p50, ..grpc })
    }

    /// Iterates over all measurements with their names and client counts.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, usize, &Floor)> {
        let named = [("gRPC (tonic)", &self.grpc), ("group commit", &self.commit)];
        let requests = named.into_iter().flat_map(|(name, floors)| {
            floors.iter().map(move |(clients, floor)| (name, *clients, floor))
        });
        requests.chain(self.events.iter().map(|floor| ("gRPC events (tonic)", STREAMS, floor)))
    }

    /// Formats the measurements as a Markdown table.
    pub fn table(&self) -> String {
        let mut text = "| floor | clients | rate /s | p50 ms | p99 ms | server CPU µs/op | load \
                        CPU µs/op |\n|---|---|---|---|---|---|---|\n"
            .to_owned();
        for (name, clients, floor) in self.all() {
            let Floor { rate, cpu, load_cpu, p50, p99 } = floor;
            text.push_str(&format!(
                "| {name} | {clients} | {rate:.0} | {p50:.3} | {p99:.3} | {cpu:.2} | \
                 {load_cpu:.2} |\n"
            ));
        }
        text
    }

    /// Returns one JSON object per measurement.
    pub fn json(&self) -> Vec<serde_json::Value> {
        let line = |(name, clients, floor): (&str, usize, &Floor)| {
            json!({
                "floor": name, "clients": clients, "rate": floor.rate, "p50 ms": floor.p50, "p99 ms": floor.p99,
                "server CPU µs/op": floor.cpu, "load CPU µs/op": floor.load_cpu,
            })
        };
        self.all().map(line).collect()
    }
}

/// Maximum time to wait for the first event from the minimal gRPC server.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of event streams, each on its own connection, as in the watch benchmarks.
const STREAMS: usize = 10;

/// Number of runs per measurement. The best one is used, because other work on the core can only
/// make a run slower.
const RUNS: u32 = 3;

/// Measures the gRPC and group commit floors for each client count, and the event floor if `events`
/// is set. Each result is the best of several runs that together take `duration`.
pub fn measure(
    clients: &[usize],
    events: bool,
    dir: &Path,
    core: Option<usize>,
    duration: Duration,
) -> io::Result<Floors> {
    let mut floors = Floors::default();
    let run = duration / RUNS;
    for clients in clients {
        floors.grpc.insert(*clients, best(|| measure_requests(*clients, core, run))?);
        floors.commit.insert(
            *clients,
            best(|| affinity::with_affinity(core, || commit::measure(dir, *clients, run)))?,
        );
    }
    if events {
        floors.events = Some(best(|| measure_events(core, run))?);
    }
    Ok(floors)
}

fn best(run: impl Fn() -> io::Result<Floor>) -> io::Result<Floor> {
    let mut best = Floor::default();
    for _ in 0..RUNS {
        let floor = run()?;
        if floor.rate > best.rate {
            best = floor;
        }
    }
    Ok(best)
}

/// Runs the minimal gRPC server on a free port until the process is terminated. Prints the address
/// as the first line on stdout.
pub fn serve() -> io::Result<()> {
    let runtime = runner::runtime()?;
    let serve = async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        outln!("{}", listener.local_addr()?);
        grpc::serve(listener).await
    };
    runtime.block_on(tokio::task::LocalSet::new().run_until(serve))
}

/// A `floor-server` child process, which is terminated on drop.
struct FloorServer(Child);

impl FloorServer {
    fn start(core: Option<usize>) -> io::Result<(FloorServer, Target)> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("floor-server").stdin(Stdio::null()).stdout(Stdio::piped());
        let mut server = FloorServer(affinity::with_affinity(core, || command.spawn())?);
        let mut address = String::new();
        let output =
            server.0.stdout.take().ok_or_else(|| {
                io::Error::other("stdout of the floor-server process is not piped")
            })?;
        BufReader::new(output).read_line(&mut address)?;
        Ok((server, Target::new(address.trim())))
    }
}

impl Drop for FloorServer {
    fn drop(&mut self) {
        terminate(&mut self.0);
    }
}

fn measure_requests(clients: usize, core: Option<usize>, duration: Duration) -> io::Result<Floor> {
    let (server, target) = FloorServer::start(core)?;
    let plan = Plan {
        servers: vec![server.0.id()],
        ..RowRunner::plan(&target, clients.min(CONNS_MAX), clients)
    };
    let put = Arc::new(FixedPut::new());
    runner::run(&Plan { duration: Some(duration / 4), ..plan.clone() }, &put)?;
    let outcome = runner::run(&Plan { duration: Some(duration), ..plan }, &put)?;
    if outcome.failed() > 0 {
        return Err(io::Error::other(format!("{:?}", outcome.series[0].errors())));
    }
    let servers = outcome
        .servers
        .ok_or_else(|| io::Error::other("the floor-server process exited during the run"))?;
    let distribution = outcome.series[0].distribution();
    Ok(Floor {
        p50: distribution.percentile(50.0) * 1e3,
        p99: distribution.percentile(99.0) * 1e3,
        ..floor(outcome.succeeded(), outcome.elapsed, &servers, outcome.own_cpu)
    })
}

fn floor(done: u64, elapsed: Duration, [before, after]: &[Usage; 2], own_cpu: Duration) -> Floor {
    let per_op = |cpu: Duration| cpu.as_secs_f64() * 1e6 / done.max(1) as f64;
    let (rate, cpu) =
        (done as f64 / elapsed.as_secs_f64(), per_op(after.cpu.saturating_sub(before.cpu)));
    Floor { rate, cpu, load_cpu: per_op(own_cpu), ..Floor::default() }
}

/// Measures the event throughput of the minimal gRPC server. Latency is not measured.
fn measure_events(core: Option<usize>, duration: Duration) -> io::Result<Floor> {
    let (server, target) = FloorServer::start(core)?;
    let count = async {
        let received = Rc::new(Cell::new(0));
        let mut streams = JoinSet::new();
        for mut conn in Conn::open_all(&target, STREAMS).await? {
            let mut call = conn.stream(Rpc::Watch).await?;
            call.sender.send(watch::create(&Bytes::from_static(b"k"), 0, 0, false))?;
            call.sender.finish()?;
            let received = received.clone();
            streams.spawn_local(async move {
                // This loop runs until the task is aborted at the end of the run.
                while let Ok(Some(response)) = call.receiver.next().await {
                    skim::watch(&response, |_, _| received.set(received.get() + 1));
                }
            });
        }
        tokio::time::sleep(duration / 4).await;
        let (initial, start, own_cpu) = (received.get(), Instant::now(), procs::own_cpu());
        let before = Usage::of(server.0.id());
        tokio::time::sleep(duration).await;
        // Wait for at least one event, because on a busy machine the server may not have been
        // scheduled during a short run.
        while received.get() == initial && start.elapsed() < FIRST_EVENT_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let (done, elapsed, own_cpu) =
            (received.get() - initial, start.elapsed(), procs::own_cpu().saturating_sub(own_cpu));
        Ok::<_, Failure>((done, elapsed, before, own_cpu))
    };
    let outcome = runner::runtime()?.block_on(LocalSet::new().run_until(count));
    let (done, elapsed, before, own_cpu) = outcome.map_err(runner::into_io_error)?;
    match done {
        0 => Err(io::Error::other("the floor-server process sent no events")),
        _ => Ok(floor(done, elapsed, &[before?, Usage::of(server.0.id())?], own_cpu)),
    }
}

/// A workload that sends the same put repeatedly to the minimal gRPC server. It does not check that
/// the revision increases, because that server always returns the same response.
struct FixedPut {
    framed: Bytes,
}

impl FixedPut {
    fn new() -> FixedPut {
        let mut random = Random::new(1);
        let (key, value) = (random.bytes(KEY_SIZE), random.bytes(VALUE_SIZE));
        FixedPut { framed: frame(&pb::PutRequest { key, value, ..Default::default() }) }
    }
}

/// Returns the fixed Put response that the minimal server sends.
fn put_response() -> pb::PutResponse {
    let header = pb::ResponseHeader {
        cluster_id: u64::MAX,
        member_id: u64::MAX,
        revision: 1 << 20,
        raft_term: 2,
    };
    pb::PutResponse { header: Some(header), prev_kv: None }
}

/// Returns the fixed watch response that the minimal gRPC server streams.
fn event() -> pb::WatchResponse {
    let kv = KeyValue {
        key: Bytes::from_static(&[b'k'; KEY_SIZE]),
        value: Bytes::from_static(&[b'v'; VALUE_SIZE]),
        create_revision: 1 << 20,
        mod_revision: 1 << 20,
        version: 1,
        lease: 0,
    };
    let event = Event { kv: Some(kv), ..Event::default() };
    pb::WatchResponse {
        header: put_response().header,
        watch_id: 1,
        events: vec![event],
        ..pb::WatchResponse::default()
    }
}

impl Workload for FixedPut {
    type Worker = ();

    async fn prepare(&self, _id: usize, _conn: &mut Conn) -> Result<(), Failure> {
        Ok(())
    }

    async fn send_one(
        &self,
        _worker: &mut (),
        conn: &mut Conn,
        _sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        let response = conn.unary(Rpc::Put, self.framed.clone()).await;
        (
            0,
            response
                .and_then(|response| skim::revision(&response).map(|_| ()).ok_or_else(malformed)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rpc_and_commit_costs_overlap_only_with_multiple_clients() {
        let floor = |rate, cpu| Floor { rate, cpu, ..Floor::default() };
        let both = |floor| BTreeMap::from([(1, floor), (64, floor)]);
        let floors = Floors {
            grpc: both(floor(8.0, 50.0)),
            commit: both(floor(4.0, 40.0)),
            ..Floors::default()
        };
        assert_eq!(floors.for_workload(1, 0.0), Some(floor(8.0, 50.0)));
        assert_eq!(floors.for_workload(1, 0.5), Some(floor(4.0, 70.0)));
        assert_eq!(floors.for_workload(64, 1.0), Some(floor(4.0, 90.0)));
    }
}
