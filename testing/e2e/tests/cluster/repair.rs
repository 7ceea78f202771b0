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

/// Changes the value of the stopped member `n` without a trace, and runs it until it is outvoted.
fn outvote(cluster: &mut TestCluster, n: usize) {
    flip(cluster, n);
    std::fs::remove_file(cluster.member_file(n, "db.checksums")).unwrap();
    assert_fails_with(cluster, n, "differs from the majority's");
}

async fn write_many(cluster: &TestCluster, n: usize) -> i64 {
    for serial in 0..300 {
        cluster.put_with_retry(n, &format!("later-{serial}")).await;
    }
    cluster.put_with_retry(n, "last").await
}

#[tokio::test]
async fn outvoted_member_that_is_rebuilt_much_later_stays_up() {
    let dir = TempDir::for_cluster("rebuilt");
    let mut cluster = start(&dir, &["--snapshot-count=20", "--snapshot-catchup-entries=1"]).await;
    cluster.stop(0);
    outvote(&mut cluster, 0);
    let revision = write_many(&cluster, 1).await;

    std::fs::remove_dir_all(cluster.member_file(0, "snap")).unwrap();
    cluster.start(0);

    cluster.wait_for_revision(0, revision).await;
    assert_serves_value(&cluster, 0).await;
    for n in 0..3 {
        assert_eq!(cluster.metric(n, "oxetcd_state_disputed"), 0.0);
    }
}

#[tokio::test]
async fn quarantine_ends_with_an_older_good_database_but_not_with_a_wrong_one() {
    let dir = TempDir::for_cluster("older-copy");
    let mut cluster = start(&dir, &[]).await;
    let db = cluster.member_file(0, "snap/db");
    cluster.stop(0);
    let good = std::fs::read(&db).unwrap();

    cluster.start(0);
    write_many(&cluster, 0).await;
    cluster.stop(0);
    outvote(&mut cluster, 0);

    std::fs::write(&db, &good).unwrap();
    flip(&cluster, 0);
    assert_fails_with(&mut cluster, 0, "this member is quarantined");

    std::fs::write(&db, &good).unwrap();
    cluster.start(0);
    assert_serves_value(&cluster, 0).await;
}

#[tokio::test]
async fn lagging_member_with_a_wrong_value_keeps_a_copy_and_takes_the_majoritys() {
    let dir = TempDir::for_cluster("lagging-wrong");
    let mut cluster = start(&dir, &["--snapshot-count=20", "--snapshot-catchup-entries=1"]).await;
    cluster.stop(0);
    flip(&cluster, 0);
    std::fs::remove_file(cluster.member_file(0, "db.checksums")).unwrap();
    write_many(&cluster, 1).await;

    // A restart makes the others forget the digests that they share with the lagging member.
    for n in 1..3 {
        cluster.stop(n);
    }
    cluster.start_members(&[1, 2]);
    cluster.start(0);

    assert_serves_value(&cluster, 0).await;
    let kept = std::fs::read_dir(cluster.member_file(0, "damaged")).unwrap().next().unwrap();
    assert!(text(&std::fs::read(kept.unwrap().path()).unwrap()).contains("balance=900"));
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
