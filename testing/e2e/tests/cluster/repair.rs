//! Tests what members do when their backend is damaged or has diverged.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::paths::{oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{run, stdout_of, text};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

const VALUE: &str = "balance=100";
pub const REPAIRED: &str = "replaced the database with a peer's";

/// Starts three members, and waits until each has [`VALUE`] in its backend file.
pub async fn start(dir: &TempDir, flags: &[&str]) -> TestCluster {
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), flags);
    // The padding gives the keys a page of their own, which later commits do not rewrite.
    for put in [request::put("padding", &"x".repeat(2000)), request::put("account", VALUE)] {
        let _: pb::PutResponse =
            cluster.retrying(0).unary(request::PUT, &put).await.expect("put failed");
    }
    for n in 0..3 {
        assert_serves_value(&cluster, n).await;
        let _: pb::DefragmentResponse = cluster
            .retrying(n)
            .unary(request::DEFRAGMENT, &pb::DefragmentRequest {})
            .await
            .expect("defrag failed");
    }
    cluster
}

/// Changes the balance to 900 in the backend file of member `n`.
pub fn flip(cluster: &TestCluster, n: usize) {
    let path = cluster.member_file(n, "snap/db");
    let (bytes, file) =
        (std::fs::read(&path).unwrap(), std::fs::File::options().write(true).open(path).unwrap());
    for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(VALUE.as_bytes())) {
        file.write_all_at(b"9", (at + "balance=".len()) as u64).unwrap();
    }
}

pub async fn assert_serves_value(cluster: &TestCluster, n: usize) {
    let found: pb::RangeResponse = cluster
        .retrying(n)
        .unary(request::RANGE, &request::get("account"))
        .await
        .expect("range failed");
    assert_eq!(found.kvs[0].value, VALUE);
}

/// Runs the stopped member `n` until it fails, and asserts that it logs `reason`.
pub fn assert_fails_with(cluster: &mut TestCluster, n: usize, reason: &str) {
    let mut server = cluster.launch(n).spawn();
    assert!(server.wait_for_log(reason, CLUSTER_TIMEOUT), "{}", server.log());
    assert_eq!(server.wait_for_exit().code(), Some(1));
}

#[tokio::test]
async fn scrub_finds_damage_and_autopilot_repairs_it() {
    let dir = TempDir::for_cluster("repair");
    let mut cluster = start(&dir, &["--autopilot", "--scrub-interval=200ms"]).await;
    let n = cluster.leader().await;
    let id = cluster.id(n).await;
    flip(&cluster, n);
    assert!(cluster.server(n).wait_for_log(REPAIRED, CLUSTER_TIMEOUT), "{}", cluster.logs());
    cluster.assert_consistent().await;
    assert_serves_value(&cluster, n).await;
    assert_eq!((cluster.id(n).await, cluster.actions(n, "resync")), (id, 1.0));
    assert!(
        text(&std::fs::read(cluster.member_file(n, "damaged/1/member/snap/db")).unwrap())
            .contains("balance=900")
    );

    // A member that has lost only its backend is repaired too, and the others write in the
    // meantime.
    cluster.kill(n);
    std::fs::remove_file(cluster.member_file(n, "snap/db")).unwrap();
    cluster.assert_consistent().await;
    cluster.start(n);
    cluster.assert_consistent().await;
    assert_eq!(cluster.id(n).await, id);
}

#[tokio::test]
async fn member_with_bad_data_stops_while_the_majority_writes() {
    let dir = TempDir::for_cluster("diverged");
    let mut cluster = start(&dir, &[]).await;
    cluster.stop(0);
    flip(&cluster, 0);
    assert_fails_with(&mut cluster, 0, "does not match its checksum");
    let data_dir = cluster.launch(0).data_dir.clone();
    let assert_tool_fails = |args: [&str; 2], reason: &str| {
        let output = run(Command::new(programs_dir().join("etcdutl"))
            .args(args)
            .arg(&data_dir)
            .current_dir(dir.path()));
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(!output.status.success() && printed.contains(reason), "{output:?}");
    };
    assert_tool_fails(["defrag", "--data-dir"], "does not match its checksum");
    assert_tool_fails(["recover", "--data-dir=new"], "does not match its checksum");

    std::fs::remove_file(cluster.member_file(0, "db.checksums")).unwrap();
    assert_fails_with(&mut cluster, 0, "differs from the majority's");
    assert_fails_with(&mut cluster, 0, "this member is quarantined");
    assert_tool_fails(["recover", "--data-dir=new"], "marks this member's data as wrong");
    cluster.assert_consistent().await;

    let hasty = cluster.launch(0).clone().with_flags(&[
        "--autopilot",
        "--heartbeat-interval=5",
        "--election-timeout=50",
    ]);
    let usual = std::mem::replace(cluster.launch(0), hasty);
    (1..3).for_each(|n| cluster.kill(n));
    assert_fails_with(&mut cluster, 0, "no running oxetcd peer can provide its database");
    *cluster.launch(0) = usual.with_flags(&["--autopilot"]);
    cluster.start_members(&[0, 1, 2]);
    assert_serves_value(&cluster, 0).await;
}

#[tokio::test]
async fn go_compaction_after_a_restore_is_not_divergence() {
    let Some(go) = oxetcd_e2e::paths::go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("bumped");
    let mut cluster = start(&dir, &[]).await;
    let tool = |name| {
        let mut command = Command::new(programs_dir().join(name));
        command.current_dir(dir.path());
        command
    };
    stdout_of(tool("etcdctl").args(["--endpoints", &cluster.url(0), "snapshot", "save", "backup"]));
    let members = [0, 1, 2].map(|n| format!("m{n}={}", cluster.launch(n).peer_url())).join(",");
    for n in 0..3 {
        cluster.kill(n);
        let launch = cluster.launch(n);
        std::fs::remove_dir_all(&launch.data_dir).unwrap();
        stdout_of(
            tool("etcdutl")
                .args(["snapshot", "restore", "backup", "--bump-revision=1000", "--mark-compacted"])
                .args(["--name", &format!("m{n}"), "--initial-cluster", &members])
                .args(["--initial-advertise-peer-urls", &launch.peer_url(), "--data-dir"])
                .arg(&launch.data_dir),
        );
    }
    cluster.launch(0).binary = go;
    cluster.start_members(&[0, 1, 2]);
    let compact =
        pb::CompactionRequest { revision: cluster.put_with_retry(0, "k").await, physical: true };
    let _: pb::CompactionResponse =
        cluster.retrying(0).unary(request::COMPACT, &compact).await.expect("compaction failed");
    cluster.stop(0);
    cluster.launch(0).binary = oxetcd_binary();
    cluster.start(0);
    cluster
        .wait_until("the state is confirmed", async || {
            cluster.metric(0, "oxetcd_state_confirmed_index") > 0.0
        })
        .await;
}
