//! What the machine allows at best: bare HTTP/2, bare gRPC, bare group commit.
//!
//! * *HTTP/2*: the crate `h2` answers every request with the same bytes.
//! * *gRPC*: tonic decodes a put and encodes its answer, and does nothing else.
//! * *gRPC events*: tonic encodes events, a message each, for a few streams that take all they get.
//! * *group commit*: all writers' records in one write and one `fdatasync`, to a preallocated file.
//!
//! All but the last run as a process of their own on the servers' core, under the same load tool as a server.

pub mod commit;
pub mod grpc;
pub mod http2;

use crate::affinity;
use crate::compare::measure::Measure;
use crate::compare::server::end;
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

/// Bytes of the puts that the bare servers get: as in the tables.
const KEY: usize = 32;
const VALUE: usize = 256;
const CONNS_MAX: usize = 100;

/// One floor.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Floor {
    /// Requests a second.
    pub rate: f64,
    /// Microseconds of the server's CPU time a request.
    pub cpu: f64,
    /// … and of the load tool's.
    pub load_cpu: f64,
    /// Milliseconds.
    pub p50: f64,
    pub p99: f64,
}

/// Floors by number of clients.
#[derive(Clone, Debug, Default)]
pub struct Floors {
    pub http2: BTreeMap<usize, Floor>,
    pub grpc: BTreeMap<usize, Floor>,
    pub commit: BTreeMap<usize, Floor>,
    /// Of events, not of requests.
    pub events: Option<Floor>,
}

impl Floors {
    /// The floor of requests of which the share `writes` waits for the disk: bare gRPC, and no more writes than bare group
    /// commit has, for the CPU time and the median time of both. A single client waits for one after the other.
    pub fn of(&self, clients: usize, writes: f64) -> Option<Floor> {
        let grpc = self.grpc.get(&clients).copied()?;
        let Some(commit) = self.commit.get(&clients).filter(|_| writes > 0.0) else { return Some(grpc) };
        let (call, sync) = (1.0 / grpc.rate, writes / commit.rate);
        let seconds = if clients == 1 { call + sync } else { call.max(sync) };
        let (cpu, p50) = (grpc.cpu + writes * commit.cpu, grpc.p50 + writes * commit.p50);
        Some(Floor { rate: 1.0 / seconds, cpu, p50, ..grpc })
    }

    /// All floors with their names and numbers of clients.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, usize, &Floor)> {
        let named =
            [("HTTP/2 (h2, fixed answer)", &self.http2), ("gRPC (tonic)", &self.grpc), ("group commit", &self.commit)];
        let requests = named
            .into_iter()
            .flat_map(|(name, floors)| floors.iter().map(move |(clients, floor)| (name, *clients, floor)));
        requests.chain(self.events.iter().map(|floor| ("gRPC events (tonic)", STREAMS, floor)))
    }

    /// A Markdown table.
    pub fn table(&self) -> String {
        let mut text = "| floor | clients | rate /s | p50 ms | p99 ms | server CPU µs/op | load CPU µs/op |\n\
                        |---|---|---|---|---|---|---|\n"
            .to_owned();
        for (name, clients, floor) in self.all() {
            let Floor { rate, cpu, load_cpu, p50, p99 } = floor;
            text.push_str(&format!(
                "| {name} | {clients} | {rate:.0} | {p50:.3} | {p99:.3} | {cpu:.2} | {load_cpu:.2} |\n"
            ));
        }
        text
    }

    /// One JSON object a floor.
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

/// How long a bare server may take for its first event.
const PATIENCE: Duration = Duration::from_secs(10);
/// Streams that take events, each on a connection of its own, as in the watch rows.
const STREAMS: usize = 10;

/// Runs of which the best counts: a floor is what the machine allows, and neighbours on its core only take from it.
const RUNS: u32 = 3;

/// Measures all floors for each number of clients, and if asked for that of events; each as the best of several runs of
/// `duration` in all.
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
        floors.http2.insert(*clients, best(|| bare_server("http2", *clients, core, run))?);
        floors.grpc.insert(*clients, best(|| bare_server("grpc", *clients, core, run))?);
        floors.commit.insert(*clients, best(|| affinity::started_on(core, || commit::measure(dir, *clients, run)))?);
    }
    if events {
        floors.events = Some(best(|| bare_events(core, run))?);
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

/// Serves a bare server (`http2`, `grpc`) on a free port until it is ended; the address is the first line of output.
pub fn serve(kind: &str) -> io::Result<()> {
    let runtime = runner::runtime()?;
    let serve = async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        outln!("{}", listener.local_addr()?);
        match kind {
            "http2" => http2::serve(listener).await,
            "grpc" => grpc::serve(listener).await,
            other => Err(io::Error::other(format!("no bare server {other:?}: http2, grpc"))),
        }
    };
    runtime.block_on(tokio::task::LocalSet::new().run_until(serve))
}

/// A bare server's process.
struct Bare(Child);

impl Bare {
    fn start(kind: &str, core: Option<usize>) -> io::Result<(Bare, Target)> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["floor-server", kind]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut bare = Bare(affinity::started_on(core, || command.spawn())?);
        let mut address = String::new();
        let output = bare.0.stdout.take().ok_or_else(|| io::Error::other("no output"))?;
        BufReader::new(output).read_line(&mut address)?;
        Ok((bare, Target::new(address.trim())))
    }
}

impl Drop for Bare {
    fn drop(&mut self) {
        end(&mut self.0);
    }
}

fn bare_server(kind: &str, clients: usize, core: Option<usize>, duration: Duration) -> io::Result<Floor> {
    let (bare, target) = Bare::start(kind, core)?;
    let plan = Plan { servers: vec![bare.0.id()], ..Measure::plan(&target, clients.min(CONNS_MAX), clients) };
    let put = Arc::new(BarePut::new());
    runner::run(&Plan { duration: Some(duration / 4), ..plan.clone() }, &put)?;
    let outcome = runner::run(&Plan { duration: Some(duration), ..plan }, &put)?;
    if outcome.failed() > 0 {
        return Err(io::Error::other(format!("{:?}", outcome.lanes[0].errors())));
    }
    let servers = outcome.servers.ok_or_else(|| io::Error::other("the bare server ended"))?;
    let distribution = outcome.lanes[0].distribution();
    Ok(Floor {
        p50: distribution.percentile(50.0) * 1e3,
        p99: distribution.percentile(99.0) * 1e3,
        ..floor(outcome.done(), outcome.elapsed, &servers, outcome.own_cpu)
    })
}

fn floor(done: u64, elapsed: Duration, [before, after]: &[Usage; 2], own: Duration) -> Floor {
    let per_one = |cpu: Duration| cpu.as_secs_f64() * 1e6 / done.max(1) as f64;
    let (rate, cpu) = (done as f64 / elapsed.as_secs_f64(), per_one(after.cpu.saturating_sub(before.cpu)));
    Floor { rate, cpu, load_cpu: per_one(own), ..Floor::default() }
}

/// Events that bare streams take; they have no times.
fn bare_events(core: Option<usize>, duration: Duration) -> io::Result<Floor> {
    let (bare, target) = Bare::start("grpc", core)?;
    let count = async {
        let taken = Rc::new(Cell::new(0));
        let mut streams = JoinSet::new();
        for mut conn in Conn::open_all(&target, STREAMS).await? {
            let mut call = conn.stream(Rpc::Watch).await?;
            call.sender.send(watch::create(&Bytes::from_static(b"k"), 0, 0, false))?;
            call.sender.finish()?;
            let taken = taken.clone();
            streams.spawn_local(async move {
                // Until the run is over.
                while let Ok(Some(answer)) = call.receiver.next().await {
                    skim::watch(&answer, |_, _| taken.set(taken.get() + 1));
                }
            });
        }
        tokio::time::sleep(duration / 4).await;
        let (begun, start, own) = (taken.get(), Instant::now(), procs::own_cpu());
        let before = Usage::of(bare.0.id());
        tokio::time::sleep(duration).await;
        // On a busy machine the server may not have run in so short a time.
        while taken.get() == begun && start.elapsed() < PATIENCE {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let (done, elapsed, own) = (taken.get() - begun, start.elapsed(), procs::own_cpu().saturating_sub(own));
        Ok::<_, Failure>((done, elapsed, before, own))
    };
    let outcome = runner::runtime()?.block_on(LocalSet::new().run_until(count));
    let (done, elapsed, before, own) = outcome.map_err(runner::refused)?;
    match done {
        0 => Err(io::Error::other("the bare server sent no events")),
        _ => Ok(floor(done, elapsed, &[before?, Usage::of(bare.0.id())?], own)),
    }
}

/// The put that bare servers get; their revision stands still.
struct BarePut {
    framed: Bytes,
}

impl BarePut {
    fn new() -> BarePut {
        let mut random = Random::new(1);
        let (key, value) = (random.bytes(KEY), random.bytes(VALUE));
        BarePut { framed: frame(&pb::PutRequest { key, value, ..Default::default() }) }
    }
}

/// What bare servers answer.
fn answer() -> pb::PutResponse {
    let header = pb::ResponseHeader { cluster_id: u64::MAX, member_id: u64::MAX, revision: 1 << 20, raft_term: 2 };
    pb::PutResponse { header: Some(header), prev_kv: None }
}

/// What bare servers send to whoever watches.
fn event() -> pb::WatchResponse {
    let pair = KeyValue {
        key: Bytes::from_static(&[b'k'; KEY]),
        value: Bytes::from_static(&[b'v'; VALUE]),
        create_revision: 1 << 20,
        mod_revision: 1 << 20,
        version: 1,
        lease: 0,
    };
    let event = Event { kv: Some(pair), ..Event::default() };
    pb::WatchResponse { header: answer().header, watch_id: 1, events: vec![event], ..pb::WatchResponse::default() }
}

impl Workload for BarePut {
    type Worker = ();

    async fn prepare(&self, _id: usize, _conn: &mut Conn) -> Result<(), Failure> {
        Ok(())
    }

    async fn once(&self, _worker: &mut (), conn: &mut Conn, _sequence: u64) -> (usize, Result<(), Failure>) {
        let answer = conn.unary(Rpc::Put, self.framed.clone()).await;
        (0, answer.and_then(|answer| skim::revision(&answer).map(|_| ()).ok_or_else(malformed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_costs_a_call_and_a_commit_which_overlap_only_among_several_clients() {
        let floor = |rate, cpu| Floor { rate, cpu, ..Floor::default() };
        let both = |floor| BTreeMap::from([(1, floor), (64, floor)]);
        let floors = Floors { grpc: both(floor(8.0, 50.0)), commit: both(floor(4.0, 40.0)), ..Floors::default() };
        assert_eq!(floors.of(1, 0.0), Some(floor(8.0, 50.0)));
        assert_eq!(floors.of(1, 0.5), Some(floor(4.0, 70.0)));
        assert_eq!(floors.of(64, 1.0), Some(floor(4.0, 90.0)));
    }
}
