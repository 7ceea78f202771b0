//! Tests data directory compatibility across versions: upgrading from Go etcd 3.5 and 3.6,
//! switching to Go etcd 3.7, and downgrading to 3.6 with the standard procedure. Requires
//! `OXETCD_REFERENCE`.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{Cluster, TestCluster, plan};
use oxetcd_e2e::history::History;
use oxetcd_e2e::paths::{Reference, go_etcd, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{Launch, Server, run, text};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, web};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

async fn write(history: &mut History, server: &Server) {
    let load = history.load(server, 4);
    tokio::time::sleep(Duration::from_millis(300)).await;
    load.stop().await;
}

async fn status(server: &Server) -> pb::StatusResponse {
    let client = Wire::connect(&server.client_url()).await;
    client.unary(request::STATUS, &pb::StatusRequest {}).await.expect("failed to get the status")
}

/// Waits until the server's storage version is `version`: it follows the cluster version within
/// seconds.
async fn until_storage_is(server: &Server, version: &str) {
    for _ in 0..2400 {
        if status(server).await.storage_version == version {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!(
        "the storage version never became {version}: {:?}\n{}",
        status(server).await,
        server.log()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dir_upgrades_from_old_go_to_oxetcd_to_go_3_7() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    for version in ["3.5", "3.6"] {
        let Some(old_go) = go_etcd(version) else { continue };
        let dir = TempDir::new("older");
        let mut launch = Launch::new(&old_go, &dir.join("data"));
        let mut history = History::new(1);
        let server = launch.start();
        history.init_keys(&server).await;
        write(&mut history, &server).await;
        history.verify_keys(&server).await;
        let ids = status(&server).await.header.map(|h| (h.cluster_id, h.member_id));
        server.kill();

        let server = launch.clone().with_binary(&oxetcd_binary()).start();
        history.verify(&server).await;
        assert_eq!(
            status(&server).await.header.map(|h| (h.cluster_id, h.member_id)),
            ids,
            "the cluster or member ID changed"
        );
        until_storage_is(&server, "3.7.0").await;
        write(&mut history, &server).await;
        history.verify(&server).await;
        server.kill();

        let server = launch.clone().with_binary(&oxetcd_binary()).start();
        history.verify(&server).await;
        server.stop();
        let server = launch.clone().with_binary(&reference.program("3.7", "etcd")).start();
        history.verify(&server).await;
        server.stop();
    }
}

/// Go etcd 3.7 panics on raft log entries written by 3.5 members, so an oxetcd leader must not send
/// them to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_3_7_member_joins_cluster_upgraded_from_3_5() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let Some(go_3_5) = go_etcd("3.5") else { return };
    let dir = TempDir::new("joins-older");
    let mut cluster = TestCluster::bootstrap(&[go_3_5], dir.path(), &[]);
    cluster.put_with_retry(0, "old").await;
    cluster.stop(0);
    *cluster.launch(0) = cluster.launch(0).clone().with_binary(&oxetcd_binary());
    cluster.start(0);
    until_storage_is(cluster.server(0), "3.7.0").await;
    let launch = Launch::new(&reference.program("3.7", "etcd"), &dir.join("new"));
    cluster.join(0, launch).await;
    cluster.put_with_retry(1, "new").await;
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downgrade_procedure_lets_go_3_6_start() {
    oxetcd_e2e::long_test!();
    let Some(go_3_6) = go_etcd("3.6") else { return };
    let dir = TempDir::new("downgrade");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let mut history = History::new(2);
    let server = launch.start();
    history.init(&server).await;
    write(&mut history, &server).await;
    history.verify(&server).await;
    until_storage_is(&server, "3.7.0").await;
    server.stop();

    // Without a downgrade, Go etcd 3.6 rejects the data directory, as it does one written by Go
    // etcd 3.7.
    let older = launch.clone().with_binary(&go_3_6);
    assert!(older.try_start().is_err(), "Go etcd 3.6 unexpectedly started on a 3.7 data directory");

    let server = launch.start();
    let client = Wire::connect(&server.client_url()).await;
    let enable = pb::DowngradeRequest { action: 1, version: "3.6".into() };
    let enabled: pb::DowngradeResponse =
        client.unary(request::DOWNGRADE, &enable).await.expect("failed to enable the downgrade");
    assert_eq!(enabled.version, "3.7");
    until_storage_is(&server, "3.6.0").await;
    write(&mut history, &server).await;
    history.verify(&server).await;
    server.stop();

    let server =
        older.try_start().unwrap_or_else(|e| panic!("3.6 does not start after the downgrade: {e}"));
    history.verify_keys(&server).await;
    write(&mut history, &server).await;
    history.verify_keys(&server).await;
    server.kill();

    let server = launch.start();
    history.verify(&server).await;
    server.stop();
}

const DROP_V2: &str = "--v2-deprecation=write-only-drop-data";

/// Sends a v2 request and returns the body of its response.
fn v2(server: &Server, method: &str, path: &str, body: &str) -> String {
    let kind = if body.starts_with('{') {
        "application/json"
    } else {
        "application/x-www-form-urlencoded"
    };
    let reply = web::send(
        &server.client_address(),
        method,
        &format!("/v2/{path}"),
        &[("Content-Type", kind)],
        body,
    );
    assert!((200..300).contains(&reply.status), "{method} {path}: {}", reply.summary());
    reply.body
}

/// Returns the name, size and checksum of every file of a member.
fn files(data: &Path) -> BTreeMap<PathBuf, (usize, u32)> {
    let entries = ["member/snap", "member/wal"]
        .map(|dir| std::fs::read_dir(data.join(dir)).expect("failed to list the directory"));
    let describe = |path: PathBuf| {
        let bytes = std::fs::read(&path).expect("failed to read the file");
        (path, (bytes.len(), crc32c::crc32c(&bytes)))
    };
    entries
        .into_iter()
        .flatten()
        .map(|entry| describe(entry.expect("failed to read a directory entry").path()))
        .collect()
}

#[test]
fn v2_data_prevents_the_start_until_it_is_deleted_or_dropped() {
    let Some(go) = go_etcd("3.5") else { return };
    // Cover both places where v2 data can be stored: only in the WAL (high `--snapshot-count`), or
    // mostly in a `.snap` file (low count).
    for snapshot_count in [100_000, 4] {
        let dir = TempDir::new("v2-data");
        let data = dir.join("data");
        let mut old = Launch::new(&go, &data)
            .with_flags(&["--enable-v2", &format!("--snapshot-count={snapshot_count}")]);
        let server = old.start();
        for key in ["a", "dir/b", "dir/c", "_hidden", "deleted"] {
            v2(&server, "PUT", &format!("keys/{key}"), "value=%FF1");
        }
        v2(&server, "POST", "keys/queue", "value=1");
        v2(&server, "DELETE", "keys/deleted", "");
        v2(&server, "PUT", "auth/roles/reader", r#"{"role":"reader"}"#);
        server.stop();

        let before = files(&data);
        let ours = Launch { flags: Vec::new(), ..old.clone().with_binary(&oxetcd_binary()) };
        let failure = ours.try_start().expect_err("v2 data should prevent the start");
        assert!(
            failure.log.contains("holds 5 v2 keys, 1 v2 role.") && failure.log.contains(DROP_V2),
            "{failure}"
        );
        let etcdutl = programs_dir().join("etcdutl");
        let check =
            || run(Command::new(&etcdutl).args(["check", "v2store", "--data-dir"]).arg(&data));
        assert!(text(&check().stderr).contains("5 v2 keys, 1 v2 role"), "{:?}", check());
        assert_eq!((failure.code, files(&data)), (Some(1), before));

        if snapshot_count == 4 {
            ours.clone()
                .with_flags(&[DROP_V2])
                .try_start()
                .expect("the server failed to start")
                .stop();
        } else {
            let server = old.try_start().expect("the server failed to start");
            for path in [
                "keys/a",
                "keys/dir?recursive=true",
                "keys/_hidden",
                "keys/queue?recursive=true",
                "auth/roles/reader",
            ] {
                v2(&server, "DELETE", path, "");
            }
            server.stop();
            assert!(check().status.success(), "{:?}", check());
            ours.try_start().expect("the server failed to start");
        }
    }
}

#[test]
fn a_snapshot_with_v2_data_is_refused_unless_it_is_to_be_dropped() {
    let Some(go) = go_etcd("3.5") else { return };
    let dir = TempDir::new("v2-snapshot");
    let mut launches = plan(&go, dir.path(), 3);
    let late =
        launches.pop().expect("the collection should not be empty").with_binary(&oxetcd_binary());
    let flags = ["--enable-v2", "--snapshot-count=4", "--experimental-snapshot-catchup-entries=1"];
    let launches: Vec<Launch> =
        launches.into_iter().map(|launch| launch.with_flags(&flags)).collect();
    let cluster = Cluster::start(&launches).expect("two of three are a quorum");
    (0..12).for_each(|_| drop(v2(&cluster.members[0], "PUT", "keys/a", "value=1")));
    cluster.wait_for_log("compacted Raft logs");

    let refusing = oxetcd_e2e::program::Program::start("etcd", late.command());
    refusing.expect_stderr("refusing a snapshot from the leader because it holds v2 data");
    drop(refusing);
    let server = late.with_flags(&[DROP_V2]).try_start().expect("the server failed to start");
    assert!(
        server.wait_for_log("discarding v2 data", Duration::from_secs(120)),
        "{}",
        server.log()
    );
}
