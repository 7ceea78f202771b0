//! Tests members that run as many threads as on a large machine.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::inject::Injection;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Stream, Wire};
use oxetcd_e2e::{request, web};
use prost::Message as _;

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
const FAILED_PUTS: &str = "grpc_server_handled_total{grpc_code=\"Unavailable\",grpc_method=\"Put\",\
                           grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}";
const HUNG_DISK_WARNING: &str = "a disk write or sync has not returned";

fn start(dir: &TempDir, members: usize, cpus: usize) -> TestCluster {
    TestCluster::bootstrap_with(&vec![oxetcd_binary(); members], dir.path(), |_, mut launch| {
        launch.env.insert("GOMAXPROCS".into(), cpus.to_string());
        launch
    })
}

/// Returns how many threads of member 0 have a name that starts with `prefix`.
fn threads(cluster: &TestCluster, prefix: &str) -> usize {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", cluster.server(0).pid())).unwrap();
    let names =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with(prefix)).count()
}

async fn next(stream: &mut Stream) -> pb::WatchResponse {
    stream.next().await.unwrap().expect("the watch has ended")
}

/// Checks that `stream` reports the revisions from 2 to `last`, with their previous values.
async fn check_events(stream: &mut Stream, last: i64) {
    let mut expected = 2;
    while expected <= last {
        for event in next(stream).await.events {
            assert_eq!(event.kv.unwrap().mod_revision, expected);
            assert_eq!(event.prev_kv.map_or(1, |kv| kv.mod_revision), expected - 1);
            expected += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sixteen_threads_per_stage_deliver_every_event_in_order() {
    let dir = TempDir::for_cluster("many-threads");
    let cluster = start(&dir, 3, 64);
    for prefix in ["network-", "peer-io", "watch-hub-"] {
        cluster.wait_until(prefix, async || threads(&cluster, prefix) >= 16).await;
    }
    for prefix in ["watch-sync-", "password-", "prefetch-"] {
        assert_eq!(threads(&cluster, prefix), 0, "{prefix} threads must start on demand");
    }

    // Open enough streams for all hubs, between writes, so that hubs start while others are busy.
    let watch =
        pb::WatchCreateRequest { start_revision: 2, prev_kv: true, ..request::watch("k", "") };
    let create = request::create(watch).encode_to_vec();
    let mut streams = Vec::new();
    let mut last = 0;
    for round in 0..16 {
        let client = Wire::connect(&cluster.url(0)).await;
        streams.extend((0..40).map(|_| client.stream(request::WATCH, create.clone().into(), &[])));
        last = cluster.put_with_retry(round % 3, "k").await;
    }

    for stream in &mut streams {
        check_events(stream, last).await;
    }
    assert_eq!(cluster.metric(0, WATCHERS), 640.0);
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_member_keeps_its_writes_with_and_without_a_pipeline() {
    for cpus in [3, 4] {
        let dir = TempDir::for_cluster("pipeline");
        let mut cluster = start(&dir, 1, cpus);
        let revision = cluster.put(0, "k").await.unwrap();

        cluster.kill(0);
        cluster.start(0);
        assert_eq!(cluster.put(0, "k").await.unwrap(), revision + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_member_is_not_ready_while_its_wal_hangs() {
    oxetcd_e2e::long_test!();
    check_lone_member_with_hung_wal(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unpipelined_member_is_not_ready_while_its_wal_hangs() {
    check_lone_member_with_hung_wal(2).await;
}

async fn check_lone_member_with_hung_wal(cpus: usize) {
    let dir = TempDir::for_cluster(&format!("hung-wal-{cpus}"));
    let cluster = start(&dir, 1, cpus);
    let address = cluster.server(0).client_address();
    let is_ready = || web::send(&address, "GET", "/readyz", &[], "").status == 200;
    cluster.put(0, "k").await.unwrap();

    let Some(hang) = Injection::hung_syncs(cluster.server(0)) else { return };

    // This client sends no deadline.
    let failure = cluster.put(0, "k").await.unwrap_err();
    assert_eq!(failure.message(), "etcdserver: request timed out");
    cluster.wait_until("the member is not ready", async || !is_ready()).await;

    for path in ["/v3/maintenance/status", "/v3/cluster/member/list", "/v3/lease/leases"] {
        assert_eq!(web::send(&address, "POST", path, &[], "{}").status, 200, "{path}");
    }

    let is_logged = async || cluster.server(0).log().contains(HUNG_DISK_WARNING);
    cluster.wait_until("the hang is logged", is_logged).await;
    assert!(cluster.metric(0, "oxetcd_disk_pending_sync_seconds") > 0.0);

    // Upstream's `etcdNoLeader` and `etcdHighNumberOfFailedGRPCRequests` alerts need these values.
    assert_eq!(cluster.metric(0, "etcd_server_has_leader"), 0.0);
    cluster
        .wait_until("the failure is counted", async || cluster.metric(0, FAILED_PUTS) > 0.0)
        .await;

    drop(hang);
    cluster.wait_until("the member is ready", async || is_ready()).await;
}
