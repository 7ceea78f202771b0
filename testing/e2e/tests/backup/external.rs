//! `etcdctl backup upload`.

use super::{Fixture, all_keys, expect_log, now};
use crate::tools::{RunningTool, our_etcdctl, wait_until};
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, free_port};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{http, scrape};
use rustix::process::Signal;
use std::path::Path;

async fn back_up_and_restore(etcd: &Path) {
    let fixture = Fixture::local();
    let mut launch = fixture.plain("data").with_binary(etcd);
    let server = launch.start();
    let line = format!(
        "backup upload {} --interval=50ms --temp-dir={}",
        fixture.url,
        fixture.dir.path().display()
    );
    let upload = || RunningTool::start(&our_etcdctl(), &launch.client_url(), &line);
    fixture.on(&server, "put before 1");
    let uploader = upload();
    fixture.sync(&server);
    let granted = fixture.on(&server, "lease grant 900");
    let lease = granted.split(' ').nth(1).unwrap();
    for line in ["put a/1 1", "put a/2 2", &format!("put b 1 --lease={lease}"), "del a/ --prefix"] {
        fixture.on(&server, line);
    }
    let early = fixture.sync(&server);
    let live = fixture.json(&format!("--endpoints={} endpoint hashkv", server.client_url()));
    let verified = fixture.json("backup verify $URL");
    assert!(
        verified["hash"] == live[0]["HashKV"]["hash"] && verified["objects"] != 1,
        "{verified}"
    );
    let ttl = fixture.on(&fixture.inspect(""), &format!("lease timetolive {lease} --keys"));
    assert!(ttl.contains("TTL(900s)") && ttl.contains("[b]"), "{ttl}");

    server.kill();
    let server = launch.try_start().unwrap();
    fixture.on(&server, "put c 1");
    fixture.sync(&server);
    let snapshots = || fixture.timelines().pop().unwrap()["snapshots"].as_array().unwrap().len();
    let before = snapshots();
    fixture.on(&server, "user add alice --no-password");
    wait_until("a new snapshot", || (snapshots() > before).then_some(()));
    assert_eq!(fixture.on(&fixture.inspect(""), "user list"), "alice\n");
    assert_eq!(uploader.interrupt(), Some(0));

    fixture.on(&server, "put missed 1");
    fixture.on(&server, "put missed 2");
    let _uploader = upload();
    fixture.sync(&server);
    assert_eq!(all_keys(&fixture.inspect(""), 0).await, all_keys(&server, 0).await);

    let restored = fixture.inspect(&format!("--to {}", early - 1));
    assert_eq!(all_keys(&restored, 0).await, all_keys(&server, early - 1).await);
    fixture.assert_fails(&format!("backup verify $URL --to {}", early + 2), &["does not cover"]);
}

#[tokio::test]
async fn uploader_backs_up_oxetcd() {
    back_up_and_restore(&oxetcd_binary()).await;
}

#[tokio::test]
async fn uploader_backs_up_go_etcd() {
    for etcd in ["3.7", "3.5"].into_iter().filter_map(go_etcd) {
        back_up_and_restore(&etcd).await;
    }
}

/// The uploader is paused, so that it sees neither the downtime nor a lower revision.
#[tokio::test]
async fn replaced_cluster_becomes_a_rival() {
    let fixture = Fixture::local();
    let mut launch = fixture.plain("data");
    let server = launch.start();
    let endpoints = format!("--endpoints={}", server.client_url());
    let flags = [&endpoints, "backup", "upload", &fixture.url, "--interval=200ms"];
    let uploader = Launch::bare(&our_etcdctl(), "").with_flags(&flags).spawn();
    fixture.sync(&server);
    fixture.on(&server, "put old 1");
    fixture.sync(&server);
    uploader.pause();
    server.kill();
    std::fs::remove_dir_all(&launch.data_dir).unwrap();
    let server = launch.try_start().unwrap();
    fixture.on(&server, "put new1 1");
    fixture.on(&server, "put new2 1");
    uploader.signal(Signal::CONT);
    fixture.sync(&server);
    assert_eq!(fixture.roles(), ["rival", "rival"]);
    fixture.promote(1);
    assert_eq!(all_keys(&fixture.inspect(""), 0).await, all_keys(&server, 0).await);
    assert!(uploader.stop().success());
}

/// The first poll after the pause finds the expected revision, before the watch has failed.
#[test]
fn replaced_cluster_does_not_extend_the_old_timeline() {
    let fixture = Fixture::local();
    let mut launch = fixture.plain("data");
    let server = launch.start();
    let uploader = fixture.upload(&server, &[]);
    fixture.sync(&server);
    fixture.on(&server, "put k old");
    fixture.sync(&server);
    let old = fixture.timelines()[0]["timeline"].as_str().unwrap().to_owned();

    uploader.pause();
    server.kill();
    std::fs::remove_dir_all(&launch.data_dir).unwrap();
    let server = launch.try_start().unwrap();
    fixture.on(&server, "put k new");
    let replaced = now();

    uploader.signal(Signal::CONT);
    expect_log(&uploader, "starting a new timeline");

    let restore = format!("backup verify $URL --timeline {old} --to {replaced}");
    fixture.assert_fails(&restore, &["does not cover"]);
}

impl Fixture {
    /// Starts `etcdctl backup upload` for `server`.
    pub(super) fn upload(&self, server: &Server, flags: &[&str]) -> Server {
        let endpoints = format!("--endpoints={}", server.client_url());
        let command = [&endpoints, "backup", "upload", &self.url, "--interval=50ms"];
        Launch::bare(&our_etcdctl(), "").with_flags(&command).with_flags(flags).spawn()
    }
}

#[test]
fn user_that_was_deleted_from_an_idle_compacted_cluster_stays_deleted() {
    let fixture = Fixture::local();
    let server = fixture.plain("data").start();
    fixture.on(&server, "user add root --no-password");
    fixture.on(&server, "put k v");
    let _uploader = fixture.upload(&server, &[]);
    fixture.sync(&server);

    let idle = now();
    let is_covered =
        || fixture.try_etcdctl(&format!("backup verify $URL --to {idle}")).code == Some(0);
    wait_until("a mark", || is_covered().then_some(()));

    fixture.on(&server, "compact 2 --physical");
    fixture.on(&server, "user delete root");

    wait_until("a new snapshot", || fixture.timelines()[0]["snapshots"].get(1).cloned());
    assert_eq!(fixture.on(&fixture.inspect(""), "user list"), "");
    assert_eq!(fixture.on(&fixture.inspect(&format!("--to {idle}")), "user list"), "root\n");
}

#[test]
fn second_uploader_exits() {
    let fixture = Fixture::local();
    let server = fixture.plain("data").start();
    let _first = fixture.upload(&server, &[]);
    fixture.sync(&server);

    let mut second = fixture.upload(&server, &[]);

    expect_log(&second, "another cluster or uploader backs up to");
    assert_eq!(second.wait_for_exit().code(), Some(1));
}

/// Go etcd needs minutes to split such a deletion into fragments.
#[tokio::test]
async fn large_deletion_in_go_etcd_is_backed_up_and_shows_in_the_metrics() {
    const KEYS: usize = 32_000;
    const BATCH: usize = 125;
    let Some(etcd) = go_etcd("3.7") else { return };
    let fixture = Fixture::local();
    let server = fixture.plain("data").with_binary(&etcd).start();

    let wire = Wire::connect(&server.client_url()).await;
    for first in (0..KEYS).step_by(BATCH) {
        let puts = (first..first + BATCH).map(|n| request::put(&format!("big/{n:0100}"), "").op());
        let txn = request::txn(Vec::new(), puts.collect(), Vec::new());
        wire.unary::<_, ()>(request::TXN, &txn).await.unwrap();
    }

    let address = format!("127.0.0.1:{}", free_port());
    let _uploader = fixture.upload(&server, &["--metrics-address", &address]);
    let metric = |name| scrape::value(&http::get(&address, "/metrics").1, name).unwrap();
    fixture.sync(&server);
    fixture.on(&server, "del big/ --prefix");

    let revision = fixture.sync(&server) as f64;
    let verified = fixture.json("backup verify $URL");
    assert!(verified["keys"] == 0 && verified["objects"] == 2, "{verified}");
    wait_until("the metric", || {
        (metric("oxetcd_backup_restorable_revision") == revision).then_some(())
    });

    server.kill();
    wait_until("the age to grow", || (metric("oxetcd_backup_age_seconds") > 1.0).then_some(()));
}
