//! Tests `--replica` with real processes, under oxetcd and Go etcd leaders.

use crate::tools::kubernetes::{ApiServer, SHOP};
use crate::tools::{Etcdctl, wait_until};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::forwarder::Forwarder;
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::{Reference, env_count, go_etcd, oxetcd_binary, service};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use oxetcd_e2e::{http, request};
use prost::Message as _;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Starts a voter from `binary`, and a replica that joins it.
fn voter_and_replica(binary: &Path, dir: &TempDir) -> (Server, Server) {
    let voter = Launch::new(binary, &dir.join("voter")).with_flags(&["--max-learners=2"]).start();

    let join = format!("--join={}", voter.launch().peer_url());
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("replica"));
    launch.initial_cluster = false;
    let replica = launch.with_flags(&["--name=r1", "--replica", "--max-learners=2", &join]).start();
    (voter, replica)
}

async fn check_replica_of(binary: &Path) {
    let dir = TempDir::for_cluster("replica");
    let (voter, replica) = voter_and_replica(binary, &dir);
    let etcdctl = Etcdctl::new(&replica.client_url());

    let wire = Wire::connect(&replica.client_url()).await;
    let create = request::create(request::watch("k", "")).encode_to_vec();
    let mut watch = wire.stream(request::WATCH, create.into(), &[("hasleader", "true")]);
    assert!(watch.next::<pb::WatchResponse>().await.unwrap().unwrap().created);

    Etcdctl::new(&voter.client_url()).ok("put k from-voter");
    assert_eq!(etcdctl.ok("get k"), "k\nfrom-voter\n");
    assert_eq!(watch.next::<pb::WatchResponse>().await.unwrap().unwrap().events.len(), 1);

    let granted = etcdctl.ok("lease grant 600");
    let lease = granted.split(' ').nth(1).unwrap();
    etcdctl.ok(&format!("put forwarded v --lease={lease}"));
    etcdctl.ok(&format!("lease keep-alive --once {lease}"));

    let (status, _) = http::get(&replica.client_address(), "/readyz");
    assert!(status.contains("200"), "{status}");
    let report = etcdctl.ok("check doctor");
    assert!(report.contains("): replica, ") && !report.contains(" learner: "), "{report}");
    assert!(!report.contains("--max-learners"), "{report}");
    etcdctl.fails("member replace r1 --peer-urls=http://127.0.0.1:1", "is a replica");

    // Without a leader, clients must move on, and only stale reads remain.
    voter.kill();
    let ended = watch.next::<pb::WatchResponse>().await.unwrap_err();
    assert_eq!(ended.message(), "etcdserver: no leader");
    etcdctl.fails("get k --command-timeout=1s", "deadline exceeded");
    etcdctl.ok("get k --consistency=s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_serves_all_requests() {
    check_replica_of(&oxetcd_binary()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_serves_all_requests_under_a_go_leader() {
    let Some(go) = go_etcd("3.7") else { return };
    check_replica_of(&go).await;
}

#[test]
fn replica_restarted_without_a_leader_serves_its_old_data() {
    let dir = TempDir::for_cluster("replica-alone");
    let (voter, replica) = voter_and_replica(&oxetcd_binary(), &dir);
    let etcdctl = Etcdctl::new(&replica.client_url());
    etcdctl.ok("put k v");

    let launch = replica.launch().clone();
    voter.kill();
    replica.stop();
    let _restarted = launch.spawn();

    assert_eq!(etcdctl.ok("get k --consistency=s"), "k\nv\n");
    etcdctl.fails("get k --command-timeout=1s", "deadline exceeded");
}

#[test]
fn new_replica_serves_nothing_until_it_has_had_data() {
    let dir = TempDir::for_cluster("replica-empty");
    let mut voter = Launch::new(&oxetcd_binary(), &dir.join("voter"));
    let etcdctl = Etcdctl::new(&voter.client_url());
    let leader = voter.start();
    etcdctl.ok("put k v");

    // The replica can fetch the member list, but nothing reaches it.
    let launch = Launch::new(&oxetcd_binary(), &dir.join("replica"));
    let link = Forwarder::start(&format!("{}:{}", launch.host, launch.peer_port));
    link.cut();
    etcdctl.ok(&format!("member add r1 --learner --peer-urls={}", link.url()));
    let replica = launch
        .with_flags(&["--name=r1", "--replica", "--initial-cluster-state=existing"])
        .with_flags(&[
            &format!("--initial-advertise-peer-urls={}", link.url()),
            &format!("--initial-cluster=default={},r1={}", voter.peer_url(), link.url()),
        ])
        .spawn();
    assert!(replica.wait_for_log("serving client traffic", RPC_TIMEOUT), "{}", replica.log());
    leader.kill();

    // The timeouts outlast the 7 s for which a replica with old data waits for a leader.
    let reader = Etcdctl::new(&replica.client_url());
    reader.fails("get k --consistency=s --dial-timeout=10s --command-timeout=10s", "caught up");

    link.open();
    let _voter = voter.start();
    assert_eq!(reader.ok("get k --consistency=s"), "k\nv\n");
}

#[test]
fn kube_apiserver_runs_against_only_a_replica() {
    oxetcd_e2e::long_test!();
    let Some(binary) = service("kube-apiserver") else { return };
    let dir = TempDir::for_cluster("replica-kubernetes");
    let (voter, replica) = voter_and_replica(&oxetcd_binary(), &dir);

    let api = ApiServer::start(&binary, dir.path(), &replica, "");
    api.call("create", "/api/v1/namespaces", Some(json!({"metadata": {"name": "shop"}})));
    api.create("events", "leased");
    api.create("configmaps", "first");
    api.wait_for_cached(&["first"]);

    let mut launch = voter.launch().clone();
    voter.kill();
    let _voter = launch.start();
    let etcdctl = Etcdctl::new(&replica.client_url());
    etcdctl.ok("get health");
    api.wait_until_ready();

    api.call("delete", &format!("{SHOP}/configmaps/first"), None);
    api.create("configmaps", "second");
    api.wait_for_cached(&["second"]);
    etcdctl.wait_for_finding("): replica, ");
}

/// Has Porcupine check the history of three `voters` and a replica under partitions.
async fn check_under_partitions(net: &Net, voters: &[PathBuf], client_program: &Path) {
    let dir = TempDir::for_cluster("replica-partitions");
    let configure = |n, launch| net.configure_member(n, launch);
    let mut cluster = TestCluster::bootstrap_with(voters, dir.path(), configure);

    let launch = Launch::new(&oxetcd_binary(), &dir.join("replica")).with_flags(&["--replica"]);
    let replica = cluster.join_as(0, configure(3, launch), true).await;

    let mut command = Command::new(client_program);
    command.args(cluster.urls()).arg(cluster.url(replica));
    let mut clients = Program::start("soak-client", command);

    for round in 0..env_count("OXETCD_ROUNDS", 8) {
        let leader = cluster.leader().await;
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        match round % 4 {
            0 => net.cut_both(leader, replica),
            1 => net.cut(leader, replica),
            2 => net.cut(replica, leader),
            // The replica keeps hearing from a leader that the majority replaces.
            _ => {
                for follower in followers {
                    net.cut_both(leader, follower);
                    net.cut_both(replica, follower);
                }
            }
        }

        let mut writes = || clients.request("count").parse::<u64>().unwrap();
        let goal = writes() + 200;
        wait_until("writes during the partition", || (writes() >= goal).then_some(()));

        net.heal();
        clients.request(&format!("read {}", cluster.url(replica)));
    }

    let verdict = clients.request("check");
    println!("{verdict}");
    assert!(verdict.starts_with("linearizable"), "{verdict}");
    assert!(cluster.status(replica).await.unwrap().is_learner);
}

#[test]
fn histories_with_a_replica_are_linearizable_under_partitions() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };

    for binary in [oxetcd_binary(), reference.program("3.7", "etcd")] {
        let Some(net) = Net::routed(4) else { return };
        let client_program = reference.tool("soak-client");
        net::run(Some(&net), check_under_partitions(&net, &vec![binary; 3], &client_program));
    }
}
