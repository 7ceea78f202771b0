//! Runs ordinary workloads on Go etcd and on oxetcd, each in a cgroup with the same memory limit.
//! Whatever Go etcd completes, oxetcd must complete.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cgroup::MemoryGroup;
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Stream, Wire};
use sim::rng::Rng;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(120);
const LEASE: i64 = 7;

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Keys to load, and what `clients` clients then do with them.
#[derive(Clone, Debug)]
struct Workload {
    limit_mib: usize,
    keys: usize,
    value_bytes: usize,
    clients: usize,
    /// Number of connections that load the keys.
    writers: usize,
    reads: Vec<Read>,
    idle_connections: usize,
    removal: Removal,
    /// Whether the watcher of the removal asks for the previous values.
    watches_values: bool,
}

#[derive(Clone, Copy, Debug)]
enum Read {
    List,
    Txn,
    Sorted,
    Json,
    History,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Removal {
    Delete,
    DeleteWithValues,
    RevokeLease,
}

impl Workload {
    fn generate(seed: u64) -> Workload {
        let mut rng = Rng::new(seed);
        let limit_mib = [128, 384, 1024][seed as usize % 3];
        let value_bytes = *rng.pick(&[16, 500, 10_000, 1_000_000]);

        // Go etcd fails at the upper end of these sizes.
        let data_bytes = (limit_mib << 20) / (4 + rng.below(20) as usize);
        let reads = [Read::List, Read::Txn, Read::Sorted, Read::Json, Read::History];
        Workload {
            limit_mib,
            keys: data_bytes / (value_bytes + 250),
            value_bytes,
            clients: *rng.pick(&[1, 2, 8]),
            reads: (0..2).map(|_| *rng.pick(&reads)).collect(),
            idle_connections: *rng.pick(&[0, 100, 1100]),
            removal: *rng.pick(&[Removal::Delete, Removal::DeleteWithValues, Removal::RevokeLease]),
            watches_values: *rng.pick(&[false, true]),
            writers: *rng.pick(&[1, 8, 200]),
        }
    }

    async fn run(&self, server: &Server) -> Outcome {
        let connect = || Wire::lazy(&server.client_url(), TIMEOUT);
        let client = connect();
        let _: pb::LeaseGrantResponse =
            client.unary(request::GRANT, &request::grant(LEASE, 3600)).await?;

        let idle = Vec::from_iter((0..self.idle_connections).map(|_| connect()));
        for client in &idle {
            let _: pb::RangeResponse = client.unary(request::RANGE, &request::get("a")).await?;
        }

        join((0..self.writers).map(|part| self.clone().load(connect(), part))).await?;
        for read in &self.reads {
            let run = |_| read.run(connect(), server.client_address(), self.keys);
            join((0..self.clients).map(run)).await?;
        }

        let mut watch = open_watch(&client, 0, self.watches_values).await?;
        self.remove(&client).await?;
        receive_events(&mut watch, self.keys).await?;

        let _: pb::PutResponse = client.unary(request::PUT, &request::put("a", "b")).await?;
        Ok(())
    }

    async fn load(self, client: Wire, part: usize) -> Outcome {
        let value = "v".repeat(self.value_bytes);
        let lease = if self.removal == Removal::RevokeLease { LEASE } else { 0 };
        let put = |n| pb::PutRequest { lease, ..request::put(&format!("k/{n:08}"), &value) }.op();

        let keys = Vec::from_iter((part..self.keys).step_by(self.writers));
        for batch in keys.chunks((100_000 / self.value_bytes).clamp(1, 128)) {
            let txn = request::txn(vec![], batch.iter().map(put).collect(), vec![]);
            let _: pb::TxnResponse = client.unary(request::TXN, &txn).await?;
        }
        Ok(())
    }

    async fn remove(&self, client: &Wire) -> Outcome {
        if self.removal == Removal::RevokeLease {
            let revoke = pb::LeaseRevokeRequest { id: LEASE };
            let _: pb::LeaseRevokeResponse = client.unary(request::REVOKE, &revoke).await?;
        } else {
            let prev_kv = self.removal == Removal::DeleteWithValues;
            let delete = pb::DeleteRangeRequest { prev_kv, ..request::delete("k", "l") };
            let _: pb::DeleteRangeResponse = client.unary(request::DELETE, &delete).await?;
        }
        Ok(())
    }
}

impl Read {
    async fn run(self, client: Wire, address: String, keys: usize) -> Outcome {
        let mut range = request::all_keys();
        match self {
            Read::List => {}
            Read::Sorted => {
                range.set_sort_target(pb::range_request::SortTarget::Mod);
                range.set_sort_order(pb::range_request::SortOrder::Descend);
            }
            Read::Txn => {
                let txn = request::txn(vec![], vec![range.op()], vec![]);
                let _: pb::TxnResponse = client.unary(request::TXN, &txn).await?;
                return Ok(());
            }
            Read::Json => return list_as_json(&address, keys).await,
            Read::History => {
                return receive_events(&mut open_watch(&client, 1, false).await?, keys).await;
            }
        }

        let response: pb::RangeResponse = client.unary(request::RANGE, &range).await?;
        assert_eq!(response.kvs.len(), keys);
        Ok(())
    }
}

async fn list_as_json(address: &str, keys: usize) -> Outcome {
    let json = r#"{"key":"AA==","range_end":"AA=="}"#;
    let post =
        format!("POST /v3/kv/range HTTP/1.0\r\nContent-Length: {}\r\n\r\n{json}", json.len());
    let mut tcp = tokio::net::TcpStream::connect(address).await?;
    tcp.write_all(post.as_bytes()).await?;

    let mut response = String::new();
    tcp.read_to_string(&mut response).await?;
    let is_complete = response.ends_with(&format!(r#""{keys}"}}"#));
    if is_complete { Ok(()) } else { Err(format!("incomplete JSON: {response:.600}").into()) }
}

async fn open_watch(
    client: &Wire,
    start_revision: i64,
    prev_kv: bool,
) -> Result<Stream, tonic::Status> {
    let create = pb::WatchCreateRequest { start_revision, prev_kv, ..request::watch("k", "l") };
    let create = prost::Message::encode_to_vec(&request::create(create));

    let mut stream = client.stream(request::WATCH, create.into(), &[]);
    stream.next::<pb::WatchResponse>().await?;
    Ok(stream)
}

async fn receive_events(stream: &mut Stream, mut count: usize) -> Outcome {
    while count > 0 {
        let response: pb::WatchResponse = stream.next().await?.ok_or("the stream has ended")?;
        if response.canceled {
            return Err(format!("the watch was canceled: {response:?}").into());
        }
        count -= response.events.len();
    }
    Ok(())
}

async fn join(tasks: impl Iterator<Item: Future<Output = Outcome> + Send + 'static>) -> Outcome {
    JoinSet::from_iter(tasks).join_all().await.into_iter().collect()
}

/// Runs `workload` on a new server in `group`.
async fn run_in(group: &MemoryGroup, binary: &Path, workload: &Workload) -> Outcome {
    let dir = TempDir::new("container");
    let server = group.launch(binary, &dir.join("data")).start();
    tokio::time::timeout(2 * TIMEOUT, workload.run(&server)).await?
}

/// Requires oxetcd to complete each workload that Go etcd completes, and at least one.
async fn compare(workloads: impl Iterator<Item = Workload>) {
    let Some(go) = go_etcd("3.7") else { return };

    let mut completed = 0;
    let mut failures = Vec::new();
    for workload in workloads {
        let Some(group) = MemoryGroup::create(workload.limit_mib) else { return };

        let on_go = run_in(&group, &go, &workload).await.is_ok();
        let ours = run_in(&group, &oxetcd_binary(), &workload).await;
        println!("{workload:?}: Go etcd completes: {on_go}; oxetcd: {ours:?}");

        completed += u32::from(on_go);
        failures.extend(ours.err().filter(|_| on_go).map(|error| (workload, error)));
    }
    assert!(completed > 0 && failures.is_empty(), "of {completed}: {failures:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_workloads_complete_wherever_they_do_on_go() {
    oxetcd_e2e::long_test!();
    let first = env_count("OXETCD_SEED", 0);
    let seeds = first..first + env_count("OXETCD_WORKLOADS", 6);

    compare(seeds.map(Workload::generate)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_and_many_connections_fit_in_small_containers() {
    oxetcd_e2e::long_test!();
    let deletion = Workload {
        limit_mib: 128,
        keys: 90_000,
        value_bytes: 16,
        clients: 1,
        writers: 1,
        reads: Vec::new(),
        idle_connections: 0,
        removal: Removal::Delete,
        watches_values: false,
    };
    let reads = vec![Read::Txn, Read::Sorted, Read::Json];
    let lists = Workload { limit_mib: 384, keys: 2600, value_bytes: 10_000, reads, ..deletion };
    let values =
        Workload { keys: 180, value_bytes: 100_000, watches_values: true, ..deletion.clone() };
    let connections = Workload { keys: 10, idle_connections: 1100, ..deletion.clone() };

    for workload in [deletion, lists, connections, values] {
        let Some(group) = MemoryGroup::create(workload.limit_mib) else { return };
        let outcome = run_in(&group, &oxetcd_binary(), &workload).await;
        assert!(outcome.is_ok(), "{workload:?}: {outcome:?}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn member_turns_transparent_huge_pages_off() {
    let dir = TempDir::new("huge-pages");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();

    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_follows_a_resized_container_unless_it_has_its_own_limit() {
    let Some(group) = MemoryGroup::create(128) else { return };
    let (dir, fixed_dir) = (TempDir::new("resized"), TempDir::new("not-resized"));
    let server = group.launch(&oxetcd_binary(), &dir.join("data")).start();
    let fixed = group
        .launch(&oxetcd_binary(), &fixed_dir.join("data"))
        .with_flags(&["--memory-limit=128MiB"])
        .start();

    // The response to this Txn has 60 MB, which is too much for 128 MiB.
    let client = Wire::lazy(&server.client_url(), TIMEOUT);
    let put = request::put("k", &"v".repeat(1_000_000));
    let _: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();
    let txn = request::txn(vec![], vec![request::get("k").op(); 60], vec![]);
    let is_served = async || client.unary::<_, pb::TxnResponse>(request::TXN, &txn).await.is_ok();
    assert!(!is_served().await);

    for (mib, fits) in [(1024, true), (160, false)] {
        group.set_limit(mib).unwrap();
        assert!(server.wait_for_log(&format!("{}", mib << 20), TIMEOUT), "{}", server.log());
        let followed = async { while is_served().await != fits {} };
        tokio::time::timeout(TIMEOUT, followed).await.unwrap();
    }
    assert_eq!(fixed.log().matches("set memory limit").count(), 1);
}
