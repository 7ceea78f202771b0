//! `--join`, `etcdctl member replace`, and the membership changes of `--autopilot`.

use crate::tools::{
    ToolOutput, our_etcdctl, our_etcdutl, retry_member_add, retry_on_election, run_tool,
    split_args, wait_until,
};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::{self, CLUSTER_TIMEOUT, Cluster, TestCluster};
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, free_port};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::{http, scrape};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const READY: &str = "ready to serve client requests";
const ROOT: &str = "--user=root:pw";

fn try_etcdctl(server: &Server, line: &str) -> ToolOutput {
    let args = split_args(&format!("--endpoints={} {line}", server.client_url()));
    run_tool(&our_etcdctl(), Path::new("/"), &[], &args, b"")
}

#[track_caller]
fn etcdctl(server: &Server, line: &str) -> String {
    let output = retry_on_election(|| try_etcdctl(server, line));
    assert_eq!(output.code, Some(0), "{line}: {output:?}\n{}", server.log());
    output.out
}

/// Returns each member's ID by name, and asserts that all members are voters with distinct names.
fn voters(server: &Server, flags: &str) -> BTreeMap<String, String> {
    let list = etcdctl(server, &format!("{flags} member list"));
    let rows = list.lines().map(|line| line.split(", ").collect::<Vec<_>>());
    let voters: BTreeMap<_, _> =
        rows.filter(|row| row[5] == "false").map(|row| (row[2].into(), row[0].into())).collect();
    assert_eq!(voters.len(), list.lines().count(), "{list}");
    voters
}

#[track_caller]
fn expect_log(server: &Server, text: &str) {
    assert!(server.wait_for_log(text, CLUSTER_TIMEOUT), "no {text:?} in:\n{}", server.log());
}

fn expect_action(server: &Server, action: &str) {
    let series = format!("oxetcd_automatic_actions_total{{action=\"{action}\"}}");
    let count = || scrape::value(&http::get(&server.client_address(), "/metrics").1, &series);
    wait_until(&series, || count().filter(|n| *n >= 1.0));
}

fn named(dir: &TempDir, name: &str) -> Launch {
    let launch = Launch::new(&oxetcd_binary(), &dir.join(name));
    Launch { initial_cluster: false, ..launch }.with_flags(&[&format!("--name={name}")])
}

fn joining(dir: &TempDir, name: &str, peer: &Server) -> Launch {
    named(dir, name).with_flags(&[&format!("--join={}", peer.launch().peer_url())])
}

fn start_all(launches: &[Launch]) -> Vec<Server> {
    Cluster::start(launches).unwrap_or_else(|failure| panic!("{failure}")).members
}

/// Kills a member and deletes its data. Returns its unchanged configuration.
fn lose_disk(server: Server) -> Launch {
    let launch = server.launch().clone();
    server.kill();
    std::fs::remove_dir_all(&launch.data_dir).expect("failed to remove the data directory");
    launch
}

fn put_and_enable_auth(server: &Server) {
    for line in ["put k v", "user add root:pw", "user grant-role root root", "auth enable"] {
        etcdctl(server, line);
    }
}

/// Joins two members at once to a single member that runs `binary`. One of them then restarts, and
/// the other loses its disk.
fn check_join(binary: &Path) {
    let dir = TempDir::for_cluster("join");
    // With such a short log, the new members need a database snapshot.
    let flags = ["--snapshot-count=2", "--snapshot-catchup-entries=1"];
    let first = named(&dir, "m1").with_binary(binary).with_flags(&flags).start();
    etcdctl(&first, "put k v");
    let mut launches = ["m2", "m3"].map(|name| joining(&dir, name, &first));
    let mut joined = start_all(&launches);
    let before = voters(&first, "");
    assert_eq!(before.len(), 3);

    joined.remove(0).kill();
    let restarted = launches[0].start();
    assert_eq!(voters(&restarted, ""), before);

    // Only a leader with autopilot replaces a member, whatever flags the empty machine has.
    let wiped = lose_disk(joined.remove(0));
    let advice = format!("etcdctl member replace {}", before["m3"]);
    expect_log(&wiped.spawn(), &advice);
    let rejoining = wiped.clone().with_flags(&["--autopilot"]).spawn();
    expect_log(&rejoining, "runs Go etcd or has no --autopilot");
    assert_eq!(voters(&first, ""), before);

    etcdctl(&first, &format!("member remove {}", before["m3"]));
    expect_log(&rejoining, READY);
    assert_eq!(etcdctl(&rejoining, "get k"), "k\nv\n");
}

#[test]
fn with_auth_and_an_open_peer_port_a_machine_joins_only_in_place_of_a_wiped_member() {
    let dir = TempDir::for_cluster("exposed");
    let mut cluster =
        TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &["--autopilot"]);
    put_and_enable_auth(cluster.server(0));

    let stranger = joining(&dir, "stranger", cluster.server(0)).spawn();
    expect_log(&stranger, "cannot tell members from clients");
    let doctor = try_etcdctl(cluster.server(0), &format!("{ROOT} check doctor"));
    assert!(doctor.out.contains("its peer port admits clients too"), "{doctor:?}");

    let rejoined = lose_disk(cluster.take_server(2)).start();
    assert_eq!(voters(&rejoined, ROOT).len(), 3);
    cluster.stop(1);
    cluster.start(1);
    expect_log(cluster.server(1), "the peer port gives all data to others than members");
}

#[test]
fn members_join_concurrently_and_only_once() {
    check_join(&oxetcd_binary());
}

#[test]
fn members_join_a_go_cluster() {
    let Some(go) = go_etcd("3.7") else { return };
    check_join(&go);
}

#[tokio::test]
async fn member_add_notices_a_peer_that_has_died_since_the_last_tick() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("just-died");
    // Long ticks make it likely that the request arrives before the next one.
    let flags = ["--heartbeat-interval=500", "--election-timeout=2500"];
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &flags);
    let leader = cluster.leader().await;
    let add = |arguments: &str| {
        let peer_url = format!("http://127.0.0.1:{}", free_port());
        let timeouts = "--dial-timeout=30s --command-timeout=30s";
        format!("{timeouts} member add {arguments} --peer-urls={peer_url}")
    };

    // Wait until all peers count as healthy. A learner shows that without changing the quorum.
    let add_learner = add("learner --learner");
    retry_member_add(|| try_etcdctl(cluster.server(leader), &add_learner));

    let follower = cluster.take_server((leader + 1) % 3);
    let disconnects = || cluster.server(leader).log().matches("peer became inactive").count();
    let before = disconnects();
    follower.kill();
    wait_until("the leader loses the connection", || (disconnects() > before).then_some(()));

    let output = try_etcdctl(cluster.server(leader), &add("voter"));
    assert!(output.err.contains("unhealthy cluster"), "{output:?}");
}

#[test]
fn identical_flags_bootstrap_repair_and_grow_a_cluster_with_tls_and_auth() {
    let dir = TempDir::for_cluster("statefulset");
    let ca = TestCa::new(dir.path(), "ca");
    let pair = ca.issue(&CertSpec::both("peer", "peer", &["127.0.0.1"]));
    let [cert, key] = pair.flags("peer-cert-file", "peer-key-file");
    let trusted = format!("--peer-trusted-ca-file={}", ca.file());
    let pods = ["m1", "m2", "m3", "m4"].map(|name| named(&dir, name).with_tls(false, true));
    let initial = format!("--initial-cluster={}", cluster::initial_cluster(&pods[..3]));
    let flags = ["--autopilot", &initial, &cert, &key, &trusted, "--peer-client-cert-auth"];
    let mut pods = pods.map(|pod| pod.with_flags(&flags));
    let mut servers = start_all(&pods[..3]);
    put_and_enable_auth(&servers[0]);
    let before = voters(&servers[0], ROOT);

    // The first pod loses its disk while the others are down.
    let wiped = lose_disk(servers.remove(0));
    drop(servers);
    let first = wiped.spawn();
    expect_log(&first, "may hold the cluster's data");
    let _others = start_all(&pods[1..3]);
    expect_log(&first, READY);
    expect_action(&first, "rejoin");
    assert_eq!(etcdctl(&first, &format!("{ROOT} get k")), "k\nv\n");

    let stranger = joining(&dir, "stranger", &first).with_flags(&[&trusted]).spawn();
    expect_log(&stranger, "TLS between the members fails");
    let _fourth = pods[3].start();
    first.kill();
    let after = voters(&pods[0].start(), ROOT);
    assert!(after.len() == 4 && after["m1"] != before["m1"] && after["m2"] == before["m2"]);
}

/// The Helm chart scales up in this way. The running members get the longer list only later.
#[test]
fn members_with_a_longer_list_grow_a_cluster() {
    let dir = TempDir::for_cluster("longer-list");
    let mut pods = ["m1", "m2", "m3"].map(|name| named(&dir, name).with_flags(&["--autopilot"]));
    let first = pods[0].start();
    etcdctl(&first, "put k v");

    let initial = format!("--initial-cluster={}", cluster::initial_cluster(&pods));
    let others = start_all(&[1, 2].map(|n| pods[n].clone().with_flags(&[&initial])));

    assert_eq!(etcdctl(&others[1], "get k"), "k\nv\n");
    assert_eq!(voters(&first, "").len(), 3);
}

#[test]
fn empty_majority_does_not_bootstrap_a_second_cluster() {
    let dir = TempDir::for_cluster("empty-majority");
    let mut cluster =
        TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &["--autopilot"]);
    etcdctl(cluster.server(2), "put k v");
    cluster.stop(2);
    let empty = [0, 1].map(|n| lose_disk(cluster.take_server(n))).map(|launch| launch.spawn());
    let status = format!("{} may hold the cluster's data", cluster.launch(2).peer_url());
    empty.iter().for_each(|server| expect_log(server, &status));
    let _survivor = cluster.launch(2).spawn();
    for server in &empty {
        expect_log(server, "the cluster has no quorum");
        assert!(!server.launch().data_dir.join("member/wal").exists());
    }
}

#[test]
fn first_member_rejoins_although_its_flags_name_no_peer() {
    let dir = TempDir::for_cluster("first-member");
    let first = named(&dir, "m1").start();
    etcdctl(&first, "put k v");
    let others = ["m2", "m3"].map(|name| joining(&dir, name, &first).with_flags(&["--autopilot"]));
    let _others = start_all(&others);
    // The longer election timeout gives the peers more time to dial the empty member.
    let first = lose_disk(first).with_flags(&["--autopilot", "--election-timeout=3000"]).start();
    assert_eq!(etcdctl(&first, "get k"), "k\nv\n");
    assert_eq!(voters(&first, "").len(), 3);
}

#[tokio::test]
async fn rejoining_member_that_restarts_as_a_learner_is_ready_only_as_a_voter() {
    let dir = TempDir::for_cluster("restarted-learner");
    let (voter, learner) = cluster::with_learner(&oxetcd_binary(), dir.path()).await;
    let launch = learner.launch().clone();
    learner.kill();
    let _restarted = launch.with_flags(&["--autopilot", "--initial-cluster-state=new"]).start();
    assert_eq!(voters(&voter, "").len(), 2);
}

#[tokio::test]
async fn learner_is_healthy_but_not_ready() {
    for binary in [oxetcd_binary()].into_iter().chain(go_etcd("3.7")) {
        let dir = TempDir::for_cluster("learner-health");
        let (_voter, learner) = cluster::with_learner(&binary, dir.path()).await;
        let passes = |path| http::get(&learner.client_address(), path).0.contains("200");

        assert!(passes("/health") && passes("/readyz?exclude=non_learner"), "{binary:?}");
        assert!(!passes("/readyz"), "{binary:?}");
    }
}

#[tokio::test]
async fn autopilot_removes_a_dead_learner_and_promotes_a_stable_one() {
    let dir = TempDir::for_cluster("autopilot");
    let flags = ["--autopilot", "--autopilot-remove-dead-after=10s", "--max-learners=2"];
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &flags);
    cluster.join_as(0, named(&dir, "m2").with_flags(&flags), true).await;
    let leader = cluster.server(0);
    etcdctl(
        leader,
        &format!("member add dead --learner --peer-urls=http://127.0.0.1:{}", free_port()),
    );
    expect_log(leader, "it has been caught up for 10s");
    expect_log(leader, "it has not responded for");
    expect_action(leader, "promote");
    expect_action(leader, "remove_dead");
    assert_eq!(voters(leader, "").len(), 2);
}

#[test]
fn replace_resumes_and_removes_a_running_member_last() {
    let dir = TempDir::for_cluster("replace-running");
    let mut old = named(&dir, "m1").start();
    etcdctl(&old, "put k v");
    let mut new = Launch::new(&oxetcd_binary(), &dir.join("new"));
    let line = format!("member replace m1 --peer-urls={}", new.peer_url());
    let first = wait_until("the learner to be added", || {
        Some(try_etcdctl(&old, &format!("--command-timeout=1s {line}")))
            .filter(|output| output.err.contains("has never connected"))
    });
    assert!(first.code == Some(1) && first.err.contains("again to resume"), "{first:?}");
    let setting = first.out.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER="));
    let initial = format!("--initial-cluster={}", setting.unwrap().trim_matches('"'));
    new = new.with_flags(&["--name=m1", "--initial-cluster-state=existing", &initial]);
    let new = new.start();
    let steps = etcdctl(&old, &line);
    assert!(steps.find("promoted").unwrap() < steps.find("removed").unwrap(), "{steps}");
    assert!(old.wait_for_exit().success());
    assert_eq!(etcdctl(&new, "get k"), "k\nv\n");
    let members = voters(&new, "");
    assert!(etcdctl(&new, &line).contains("is running and is kept"));
    assert_eq!(voters(&new, ""), members);
}

#[test]
fn replace_removes_a_stopped_member_first() {
    let dir = TempDir::for_cluster("replace-stopped");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let id = voters(cluster.server(0), "")["m3"].clone();
    let mut command = Command::new(our_etcdctl());
    command.args([
        "--endpoints",
        &cluster.url(0),
        "--command-timeout=2m",
        "member",
        "replace",
        &id,
    ]);
    command.args(["--peer-urls", &cluster.launch(2).peer_url()]);
    let replace = Program::start("member replace", command);
    replace.expect_stderr("is still running at these peer URLs");
    let wiped = lose_disk(cluster.take_server(2));
    let rest = replace.expect_prefix("Start it with an empty data directory and ");
    let new = wiped.with_flags(&[rest.trim_end_matches(", or with:")]).start();
    assert!(replace.wait_for_exit().success());
    let members = voters(&new, "");
    assert!(members.len() == 3 && members["m3"] != id, "{members:?}");
}

#[tokio::test]
async fn failed_promotion_says_how_far_the_learner_is_behind() {
    for binary in [oxetcd_binary()].into_iter().chain(go_etcd("3.7")) {
        let dir = TempDir::for_cluster("promote");
        let mut cluster = TestCluster::bootstrap(&[binary], dir.path(), &["--max-learners=2"]);
        let learner = named(&dir, "m2").with_flags(&["--max-learners=2"]);
        let stopped = cluster.join_as(0, learner, true).await;
        let stopped_id = cluster.id(stopped).await;
        cluster.kill(stopped);
        let unstarted_id = cluster.add_unstarted_member(0, true).await.member.unwrap().id;
        for _ in 0..10 {
            cluster.put_with_retry(0, "k").await;
        }
        for (id, hint) in [(stopped_id, "entries behind"), (unstarted_id, "has never connected")] {
            let output = try_etcdctl(cluster.server(0), &format!("member promote {id:x}"));
            let error = format!("Error: {}\n", api::Error::LearnerNotReady);
            assert!(output.err.contains(hint) && output.err.ends_with(&error), "{output:?}");
        }
    }
}

#[test]
fn peer_url_mismatch_is_logged_with_its_fix() {
    const WARNING: &str = "stored peer URLs differ";
    let dir = TempDir::for_cluster("moved");
    let mut launch = named(&dir, "m1");
    launch.start().stop();
    launch.peer_port = free_port();
    let moved = launch.start();
    let log = moved.log();
    let warning = log.lines().find(|line| line.contains(WARNING)).expect(&log);
    etcdctl(&moved, warning.split('`').nth(1).unwrap().trim_start_matches("etcdctl "));
    etcdctl(&moved, &format!("snapshot save {}", dir.join("backup").display()));
    moved.stop();
    assert!(!launch.start().log().contains(WARNING));

    let args = split_args("snapshot restore backup --data-dir=m2");
    assert_eq!(run_tool(&our_etcdutl(), dir.path(), &[], &args, b"").code, Some(0));
    let restored = cluster::plan(&oxetcd_binary(), dir.path(), 3)[1].start();
    expect_log(&restored, "as happens after a restore without --name");
}

/// With two CPUs, a member is pipelined only while it has peers, but it keeps its WAL thread.
#[test]
fn member_that_lost_its_last_peer_flushes_between_ticks() {
    let dir = TempDir::for_cluster("alone-again");
    let flags = ["--snapshot-count=10", "--heartbeat-interval=10000", "--election-timeout=50000"];
    let mut launch = named(&dir, "m1").with_flags(&flags);
    launch.env.insert("GOMAXPROCS".into(), "2".into());
    let server = launch.start();

    let added = etcdctl(&server, "member add m2 --learner --peer-urls=http://127.0.0.1:1");
    let id = added.split_whitespace().nth(1).expect("no member ID");
    etcdctl(&server, &format!("member remove {id}"));

    // The startup wrote four entries, so the fifth put is entry 11. The next tick is 10 s away.
    for _ in 0..5 {
        etcdctl(&server, "put k v");
    }
    let has_flushed = server.wait_for_log("triggering snapshot", Duration::from_secs(5));
    assert!(has_flushed, "{}", server.log());
}
