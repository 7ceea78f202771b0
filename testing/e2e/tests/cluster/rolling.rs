//! Tests rolling replacement of Go etcd 3.7, 3.6 and 3.5 members by oxetcd and back, under load. A
//! member is replaced either by swapping its binary, or by removing it and adding a new one that
//! receives a database snapshot.
//!
//! No acknowledged write may be lost, only in-flight requests may fail, members must be consistent
//! after each step, and leases must keep their keys and TTLs. Requires `OXETCD_REFERENCE`.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::recorder::{Recorder, WorkloadConfig, verify_history};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use std::path::Path;
use std::time::{Duration, Instant};

/// Retains so few raft log entries that a briefly absent member needs a database snapshot.
const FLAGS: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=5"];
const FLAGS_3_5: [&str; 2] = ["--snapshot-count=50", "--experimental-snapshot-catchup-entries=5"];
/// Number of workload clients. Each has one request in flight at a time.
const CLIENTS: u64 = 4;
/// ID of a lease whose TTL is longer than the test.
const LONG_LEASE: i64 = 7;
const LONG_TTL: i64 = 600;
/// TTL, in seconds, of the leases that expire during each replacement step.
const SHORT_TTL: i64 = 4;

async fn load(cluster: &TestCluster) -> Recorder {
    let workload = WorkloadConfig {
        seed: env_count("OXETCD_SEED", 1),
        clients: CLIENTS,
        pause: Duration::from_millis(5),
        timeout: Duration::from_secs(8),
        retry_timeout: Some(Duration::from_secs(10)),
        ..WorkloadConfig::default()
    };
    let term = cluster.term().await;
    let load = Recorder::start(workload, cluster.urls());
    load.mark(term);
    load
}

/// Grants a lease and attaches a key to it.
async fn lease(cluster: &TestCluster, id: i64, ttl: i64) -> String {
    let key = format!("leased{id}");
    let client = cluster.retrying(cluster.leader().await);
    let granted: pb::LeaseGrantResponse =
        client.unary(request::GRANT, &request::grant(id, ttl)).await.expect("lease grant failed");
    assert_eq!(granted.ttl, ttl);
    let put = pb::PutRequest { lease: id, ..request::put(&key, "v") };
    let _: pb::PutResponse = client.unary(request::PUT, &put).await.expect("put failed");
    key
}

/// Asserts that every member reports `LONG_LEASE` with its key and a plausible remaining TTL. The
/// TTL may be higher than the time since `granted` suggests, because each new leader resets it.
async fn assert_long_lease_alive(cluster: &TestCluster, granted: Instant) {
    for n in cluster.running() {
        let request = pb::LeaseTimeToLiveRequest { id: LONG_LEASE, keys: true };
        let lease: pb::LeaseTimeToLiveResponse = cluster
            .retrying(n)
            .unary(request::TIME_TO_LIVE, &request)
            .await
            .unwrap_or_else(|e| panic!("{n}: {e}\n{}", cluster.logs()));
        assert_eq!((lease.granted_ttl, lease.keys.len()), (LONG_TTL, 1), "member {n}: {lease:?}");
        let elapsed =
            i64::try_from(granted.elapsed().as_secs()).expect("the elapsed seconds fit in i64");
        assert!(
            lease.ttl <= LONG_TTL && lease.ttl >= LONG_TTL - elapsed - 2,
            "member {n} after {elapsed} s: {lease:?}"
        );
    }
}

/// Waits for a short lease's key to be deleted, and asserts that this did not happen early. It may
/// happen late, because each new leader resets the TTL.
async fn wait_for_short_lease_expiry(cluster: &TestCluster, key: &str, granted: Instant) {
    let min_lifetime = Duration::from_secs(SHORT_TTL as u64) - Duration::from_millis(100);
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    let client = cluster.retrying(cluster.leader().await);
    loop {
        let found: pb::RangeResponse =
            client.unary(request::RANGE, &request::get(key)).await.expect("range request failed");
        let elapsed = granted.elapsed();
        if found.count == 0 {
            return assert!(elapsed >= min_lifetime, "{key} is gone after {elapsed:?}");
        }
        assert!(
            Instant::now() < deadline,
            "{key} is still there after {elapsed:?}\n{}",
            cluster.logs()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Runs one step of a rolling replacement: grants a lease with `SHORT_TTL` and calls `change` to
/// replace a member. Then checks that the members are consistent, writes still succeed, and the
/// lease expires.
async fn run_step(
    cluster: &mut TestCluster,
    load: &Recorder,
    step: i64,
    change: impl AsyncFnOnce(&mut TestCluster),
) {
    let start = Instant::now();
    load.mark(cluster.term().await);
    let key = lease(cluster, 100 + step, SHORT_TTL).await;
    let granted = Instant::now();
    change(cluster).await;
    load.redirect(cluster.urls());
    cluster.assert_consistent().await;
    load.wait_for_writes(10, CLUSTER_TIMEOUT)
        .await
        .unwrap_or_else(|e| panic!("step {step}: {e}\n{}", cluster.logs()));
    let changed = start.elapsed();
    wait_for_short_lease_expiry(cluster, &key, granted).await;
    println!("step {step}: took {changed:.1?}, lease expired after {:.1?}", granted.elapsed());
}

/// Stops the workload and verifies that its history is linearizable. Also asserts that only
/// in-flight writes failed: per replacement step, each client may have one write with an unknown
/// outcome, or one per leader change if there were several.
async fn finish(cluster: &TestCluster, load: Recorder, start: Instant) {
    load.mark(cluster.term().await);
    let record = load.finish().await;
    let parts = record.phases();
    println!(
        "{} operations; (indeterminate writes, terms) per phase: {parts:?}; errors: {:?}",
        record.operations.len(),
        record.errors
    );
    let is_within_limit = |(open, terms): &(u64, u64)| *open <= CLIENTS * terms.max(&1);
    assert!(parts.iter().all(is_within_limit), "more writes failed than were in flight: {parts:?}");
    let summary = verify_history(cluster, &record).await;
    println!("{summary:?} in {:.1?}", start.elapsed());
}

/// A step of a rolling replacement: switch the member at an index to oxetcd or Go etcd, or
/// downgrade the cluster.
enum Step {
    Ours(usize),
    Go(usize),
    /// Downgrades the cluster version to 3.6 while all members run oxetcd.
    Downgrade,
}

/// Waits until every running member's status satisfies `predicate`.
async fn wait_for_status(
    cluster: &TestCluster,
    description: &str,
    predicate: impl Fn(&pb::StatusResponse) -> bool,
) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    for n in cluster.running() {
        while !cluster.status(n).await.is_ok_and(|status| predicate(&status)) {
            assert!(
                Instant::now() < deadline,
                "member {n} did not reach {description}\n{}",
                cluster.logs()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Waits for storage version 3.7, enables a downgrade to 3.6, and waits until every member's
/// storage version is 3.6.
async fn downgrade(cluster: &TestCluster) {
    wait_for_status(cluster, "storage version 3.7", |status| status.storage_version == "3.7.0")
        .await;
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    let action = pb::downgrade_request::DowngradeAction::Enable as i32;
    let request = pb::DowngradeRequest { action, version: "3.6.0".to_owned() };
    loop {
        let leader = cluster.leader().await;
        let result: Result<pb::DowngradeResponse, _> =
            cluster.wire(leader).unary(request::DOWNGRADE, &request).await;
        let Err(error) = result else { break };
        // Check the leader's status before retrying, because the downgrade may have been enabled
        // even though the request returned an error.
        let is_enabled =
            |status: pb::StatusResponse| status.downgrade_info.is_some_and(|info| info.enabled);
        if cluster.status(leader).await.is_ok_and(is_enabled) {
            break;
        }
        assert!(Instant::now() < deadline, "{error:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    wait_for_status(cluster, "storage version 3.6", |status| status.storage_version == "3.6.0")
        .await;
}

/// Starts three Go etcd members and swaps their binaries according to `steps`, keeping their data
/// directories.
async fn check_in_place_replacement(version: &str, flags: &[&str], steps: &[Step]) {
    let Some(go) = go_etcd(version) else { return };
    let (dir, start) = (TempDir::for_cluster("rolling"), Instant::now());
    let mut cluster = TestCluster::bootstrap(&vec![go.clone(); 3], dir.path(), flags);
    lease(&cluster, LONG_LEASE, LONG_TTL).await;
    let granted = Instant::now();
    let load = load(&cluster).await;
    for (number, step) in (1..).zip(steps) {
        let (n, program) = match step {
            Step::Ours(n) => (*n, oxetcd_binary()),
            Step::Go(n) => (*n, go.clone()),
            Step::Downgrade => {
                downgrade(&cluster).await;
                continue;
            }
        };
        let swap_binary = async |cluster: &mut TestCluster| {
            cluster.stop(n);
            cluster.launch(n).binary = program;
            cluster.start(n);
        };
        run_step(&mut cluster, &load, number, swap_binary).await;
        assert_long_lease_alive(&cluster, granted).await;
    }
    finish(&cluster, load, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_3_7_members_are_replaced_in_place_and_back() {
    oxetcd_e2e::long_test!();
    let steps =
        [Step::Ours(0), Step::Ours(1), Step::Ours(2), Step::Go(0), Step::Go(1), Step::Go(2)];
    check_in_place_replacement("3.7", &FLAGS, &steps).await;
}

/// Replaces all members, which raises the cluster version to 3.7, then returns to Go etcd through
/// the standard downgrade procedure.
const UPGRADE_THEN_DOWNGRADE: [Step; 7] = [
    Step::Ours(0),
    Step::Ours(1),
    Step::Ours(2),
    Step::Downgrade,
    Step::Go(0),
    Step::Go(1),
    Step::Go(2),
];

/// Steps that migrate all members to oxetcd, but switch member 1 back to Go etcd once on the way.
/// That needs no downgrade, because the cluster version does not rise to 3.7 while an older Go etcd
/// member remains.
const UPGRADE_WITH_ROLLBACK: [Step; 5] =
    [Step::Ours(0), Step::Ours(1), Step::Go(1), Step::Ours(1), Step::Ours(2)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_3_6_members_are_replaced_in_place_and_back() {
    oxetcd_e2e::long_test!();
    check_in_place_replacement("3.6", &FLAGS, &UPGRADE_THEN_DOWNGRADE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_3_5_members_are_replaced_in_place() {
    oxetcd_e2e::long_test!();
    // Pass only `--snapshot-count`, because the catch-up entries flag has a different name in Go
    // etcd 3.5.
    check_in_place_replacement("3.5", &FLAGS[..1], &UPGRADE_WITH_ROLLBACK).await;
}

/// Replaces member `n` with a new member that runs `program`. Transfers leadership first if needed,
/// because removing the leader loses the requests sent during the election.
async fn replace(
    cluster: &mut TestCluster,
    load: &Recorder,
    n: usize,
    program: &Path,
    dir: &TempDir,
    flags: &[&str],
) {
    let via = cluster
        .running()
        .into_iter()
        .find(|other| *other != n)
        .expect("no other member is running");
    if cluster.leader().await == n {
        cluster.ensure_leader(via).await;
        load.mark(cluster.term().await);
    }
    cluster.remove(n, via).await;
    let via = cluster.leader().await;
    let data = dir.join(&format!("fresh{}", cluster.count()));
    let index = cluster.join(via, Launch::new(program, &data).with_flags(flags)).await;
    let saved = if program == oxetcd_binary() {
        "received and saved database snapshot"
    } else {
        "applied snapshot"
    };
    assert!(
        cluster.server(index).wait_for_log(saved, CLUSTER_TIMEOUT),
        "no {saved:?} in {}",
        cluster.server(index).log()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacement_members_receive_db_snapshot() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    let ours = oxetcd_binary();
    let (dir, start) = (TempDir::for_cluster("renewal"), Instant::now());
    let mut cluster = TestCluster::bootstrap(&vec![go.clone(); 3], dir.path(), &FLAGS);
    lease(&cluster, LONG_LEASE, LONG_TTL).await;
    let granted = Instant::now();
    let load = load(&cluster).await;
    // Write more raft log entries than a leader retains, so that new members need a database
    // snapshot.
    load.wait_for_writes(300, CLUSTER_TIMEOUT)
        .await
        .expect("the workload stalled on a healthy cluster");
    // Members 0 to 2 run Go etcd and 3 to 5 run oxetcd. Member 6 runs Go etcd and receives its
    // database snapshot from oxetcd.
    for (step, (n, program)) in (1..).zip([(0, &ours), (1, &ours), (2, &ours), (3, &go)]) {
        run_step(&mut cluster, &load, step, async |cluster: &mut TestCluster| {
            replace(cluster, &load, n, program, &dir, &FLAGS).await
        })
        .await;
        assert_long_lease_alive(&cluster, granted).await;
    }
    finish(&cluster, load, start).await;
}

async fn check_db_snapshot_exchange(version: &str, flags: &[&str]) {
    let Some(go) = go_etcd(version) else { return };
    let (dir, start) = (TempDir::for_cluster("both-ways"), Instant::now());
    let mut cluster = TestCluster::bootstrap(&vec![go.clone(); 3], dir.path(), flags);
    lease(&cluster, LONG_LEASE, LONG_TTL).await;
    let granted = Instant::now();
    let load = load(&cluster).await;
    // Write more raft log entries than a leader retains, so that new members need a database
    // snapshot.
    load.wait_for_writes(300, CLUSTER_TIMEOUT)
        .await
        .expect("the workload stalled on a healthy cluster");
    // Member 3 (oxetcd) receives a database snapshot from Go etcd. Member 4 (Go etcd) then receives
    // one from member 3.
    let ours = async |cluster: &mut TestCluster| {
        replace(cluster, &load, 0, &oxetcd_binary(), &dir, &FLAGS).await
    };
    run_step(&mut cluster, &load, 1, ours).await;
    assert_long_lease_alive(&cluster, granted).await;
    load.mark(cluster.term().await);
    cluster.ensure_leader(3).await;
    let add_go_member =
        async |cluster: &mut TestCluster| replace(cluster, &load, 1, &go, &dir, flags).await;
    run_step(&mut cluster, &load, 2, add_go_member).await;
    assert_long_lease_alive(&cluster, granted).await;
    finish(&cluster, load, start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn db_snapshots_are_exchanged_with_go_3_6() {
    oxetcd_e2e::long_test!();
    check_db_snapshot_exchange("3.6", &FLAGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn db_snapshots_are_exchanged_with_go_3_5() {
    oxetcd_e2e::long_test!();
    check_db_snapshot_exchange("3.5", &FLAGS_3_5).await;
}
