//! Tests that a watch learns of it when the revision has gone back.

use crate::tools::{Etcdctl, our_etcdctl, our_etcdutl};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Proxy, stdout_of};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Stream, Wire};
use prost::Message as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Writes a key and saves a snapshot.
async fn save(cluster: &TestCluster, dir: &TempDir) -> PathBuf {
    cluster.put_with_retry(0, "k").await;

    let file = dir.join("backup.db");
    Etcdctl::new(&cluster.url(0)).ok(&format!("snapshot save {}", file.display()));
    file
}

/// Replaces the data of all members with that of `file`, and starts them.
fn restore(cluster: &mut TestCluster, etcdutl: &Path, file: &Path, flags: &[&str]) {
    let all: Vec<usize> = (0..cluster.count()).collect();
    let launches: Vec<Launch> = all.iter().map(|n| cluster.launch(*n).clone()).collect();

    for (n, launch) in launches.iter().enumerate() {
        cluster.kill(n);
        std::fs::remove_dir_all(&launch.data_dir).unwrap();
        stdout_of(
            Command::new(etcdutl)
                .args(["snapshot", "restore", &format!("--name=m{}", n + 1)])
                .args(["--initial-cluster", &oxetcd_e2e::cluster::initial_cluster(&launches)])
                .args(["--initial-advertise-peer-urls", &launch.peer_url()])
                .args([file, Path::new("--data-dir"), &launch.data_dir])
                .args(flags),
        );
    }
    cluster.start_members(&all);
}

async fn watch_from(url: &str, start_revision: i64) -> Stream {
    let create = pb::WatchCreateRequest { start_revision, ..request::watch("k", "") };
    let first = request::create(create).encode_to_vec();
    Wire::connect(url).await.stream(request::WATCH, first.into(), &[])
}

async fn next(watch: &mut Stream) -> pb::WatchResponse {
    watch.next().await.unwrap().expect("the stream has ended")
}

/// Asserts that a watch from revision 102 is canceled with the `current` revision.
async fn assert_canceled(url: &str, current: i64) {
    let mut watch = watch_from(url, 102).await;
    let created = next(&mut watch).await;
    assert!(created.created && !created.canceled, "{created:?}");

    let canceled = next(&mut watch).await;
    assert_eq!((canceled.canceled, canceled.compact_revision), (true, current), "{canceled:?}");
}

/// Asserts that a watch from the revision after the next one gets that revision's event.
async fn assert_future_watch_works(cluster: &TestCluster) {
    let start = cluster.put_with_retry(0, "k").await + 2;
    let mut watch = watch_from(&cluster.url(0), start).await;
    assert!(next(&mut watch).await.created);

    for _ in 0..2 {
        cluster.put_with_retry(0, "k").await;
    }
    assert_eq!(next(&mut watch).await.events[0].kv.as_ref().unwrap().mod_revision, start);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_from_before_a_restore_is_canceled_on_every_member() {
    let dir = TempDir::for_cluster("rewind");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 2], dir.path(), &[]);
    let file = save(&cluster, &dir).await;
    assert_future_watch_works(&cluster).await;

    restore(&mut cluster, &our_etcdutl(), &file, &[]);
    let current = cluster.put_with_retry(0, "k").await;
    cluster.join(0, Launch::new(&oxetcd_binary(), &dir.join("new"))).await;
    cluster.stop(1);
    cluster.start(1);
    for url in cluster.urls() {
        assert_canceled(&url, current).await;
    }

    // The proxy would let the second watch share the first one's, which the member keeps.
    let endpoints = format!("--endpoints={}", cluster.url(0));
    let proxy = Proxy::start(&oxetcd_binary(), "grpc-proxy", &[&endpoints], "started gRPC proxy");
    let mut shared = watch_from(&proxy.url(), 0).await;
    assert!(next(&mut shared).await.created);
    assert_canceled(&proxy.url(), current).await;

    let current = cluster.put_with_retry(0, "k").await;
    assert_eq!(next(&mut shared).await.events[0].kv.as_ref().unwrap().mod_revision, current);
}

#[tokio::test(flavor = "multi_thread")]
async fn running_watches_of_etcdctl_fail_after_a_restore() {
    let go = Reference::find().map(|reference| reference.program("3.7", "etcdctl"));

    for etcdctl in [our_etcdctl()].into_iter().chain(go) {
        let dir = TempDir::for_cluster("rewind-etcdctl");
        let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &[]);
        let file = save(&cluster, &dir).await;
        cluster.put_with_retry(0, "k").await;
        let seen = cluster.put_with_retry(0, "k").await;

        let mut command = Command::new(&etcdctl);
        command.args(["--endpoints", &cluster.url(0), "watch", "k", &format!("--rev={seen}")]);
        let watcher = Program::start("etcdctl", command);
        watcher.expect_line("PUT");

        restore(&mut cluster, &etcdctl.with_file_name("etcdutl"), &file, &[]);
        watcher.expect_stderr("required revision has been compacted");
        assert!(!watcher.wait_for_exit().success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_from_before_a_bump_is_canceled() {
    let dir = TempDir::for_cluster("rewind-bumped");
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &[]);
    let file = save(&cluster, &dir).await;

    restore(
        &mut cluster,
        &our_etcdutl(),
        &file,
        &["--bump-revision=1000000000", "--mark-compacted"],
    );
    let bumped = cluster.status(0).await.unwrap().header.unwrap().revision;
    assert_canceled(&cluster.url(0), bumped).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_that_is_ahead_of_a_forced_member_is_canceled() {
    let dir = TempDir::for_cluster("rewind-forced");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 2], dir.path(), &[]);
    let current = cluster.put_with_retry(0, "k").await;
    cluster.stop(0);
    cluster.kill(1);

    cluster.launch(0).flags.push("--force-new-cluster".into());
    cluster.start(0);
    assert_canceled(&cluster.url(0), current).await;
}

#[test]
fn watch_from_a_member_that_is_ahead_survives_a_restore() {
    let Some(net) = Net::routed(3) else { return };
    let dir = TempDir::for_cluster("rewind-lagging");

    net::run(Some(&net), async {
        let configure = |n, launch| net.configure_member(n, launch);
        let mut cluster =
            TestCluster::bootstrap_with(&vec![oxetcd_binary(); 3], dir.path(), configure);
        let file = save(&cluster, &dir).await;
        restore(&mut cluster, &our_etcdutl(), &file, &[]);

        let leader = cluster.leader().await;
        let lagging = (leader + 1) % 3;
        net.cut_both(lagging, leader);
        net.cut_both(lagging, (leader + 2) % 3);
        cluster.put_with_retry(leader, "k").await;
        let seen = cluster.put_with_retry(leader, "k").await;

        let mut watch = watch_from(&cluster.url(lagging), seen + 1).await;
        watch.next_within::<pb::WatchResponse>(Duration::from_secs(1)).await.unwrap_err();

        net.heal();
        assert!(next(&mut watch).await.created);
        let written = cluster.put_with_retry(leader, "k").await;
        assert_eq!(next(&mut watch).await.events[0].kv.as_ref().unwrap().mod_revision, written);
    });
}
