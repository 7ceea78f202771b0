//! Tests that a member recovers from a full quota or disk once keys are deleted and compacted.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::mount::SmallDisk;
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{Launch, run, stdout_of, text};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use std::process::Command;

/// Writes new keys from number `first` onward until member 0 rejects them for lack of space.
/// Returns the number of the first key that was rejected.
async fn fill(cluster: &TestCluster, first: usize, value_bytes: usize) -> usize {
    let (wire, value) = (Wire::lazy(&cluster.url(0), RPC_TIMEOUT), "v".repeat(value_bytes));
    let batch = ((256 << 10) / value_bytes).clamp(1, 128);
    let mut next = first;
    loop {
        let put = |n| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(request::put(
                &format!("junk/{n:040}"),
                &value,
            ))),
        };
        let txn = pb::TxnRequest {
            success: (next..next + batch).map(put).collect(),
            ..Default::default()
        };
        match wire.unary::<_, pb::TxnResponse>(request::TXN, &txn).await {
            Ok(_) => next += batch,
            Err(e) if e.message().ends_with("database space exceeded") => return next,
            Err(e) => panic!("{e}\n{}", cluster.logs()),
        }
    }
}

/// Deletes the keys that [`fill`] wrote and compacts. Then waits until member 0 has given space
/// back to the file system and accepts puts.
async fn free_space(cluster: &TestCluster) {
    let (wire, full) = (cluster.retrying(0), cluster.db_file_len(0));
    let deleted: pb::DeleteRangeResponse = wire
        .unary(request::DELETE, &request::delete("junk/", "junk0"))
        .await
        .expect("delete failed");
    let compact = request::compact(deleted.header.expect("missing header").revision);
    let _: pb::CompactionResponse =
        wire.unary(request::COMPACT, &compact).await.expect("compaction failed");
    cluster
        .wait_until("space is reclaimed", async || {
            cluster.db_file_len(0) < full / 2 && cluster.actions(0, "reclaim") > 0.0
        })
        .await;
    cluster.put_with_retry(0, "probe").await;
    println!("the file shrank from {full} to {} bytes", cluster.db_file_len(0));
}

#[tokio::test]
async fn nospace_clears_itself_and_go_accepts_the_result() {
    oxetcd_e2e::long_test!();
    let (dir, go) = (TempDir::for_cluster("quota"), go_etcd("3.7"));
    let binaries = [oxetcd_binary(), go.clone().unwrap_or_else(oxetcd_binary), oxetcd_binary()];
    let flags = ["--quota-backend-bytes=16000000", "--election-timeout=4000"];
    let mut cluster = TestCluster::bootstrap_with(&binaries, dir.path(), |n, launch| {
        launch.with_flags(&flags[n.min(1)..])
    });
    fill(&cluster, 0, 3000).await;
    assert!(cluster.server(0).wait_for_log("database uses over 90% of its quota", RPC_TIMEOUT));
    free_space(&cluster).await;
    assert_eq!(cluster.actions(0, "clear_alarm"), 1.0);
    cluster.assert_consistent().await;
    // Go etcd writes to the reclaimed file, which makes its checksums stale.
    let Some(go) = go else { return };
    for binary in [go, oxetcd_binary()] {
        cluster.stop(0);
        cluster.launch(0).binary = binary;
        cluster.start(0);
        cluster.assert_consistent().await;
    }
    assert!(cluster.server(0).log().contains("recomputing page checksums"));
    cluster
        .wait_until("the state is confirmed", async || {
            cluster.metric(0, "oxetcd_state_confirmed_index") > 0.0
        })
        .await;
}

#[tokio::test]
async fn disk_that_the_database_has_filled_can_be_emptied() {
    oxetcd_e2e::long_test!();
    let sizes = [(260, 20_000), (300, 1_000_000), (330, 3000), (360, 100_000), (400, 300)];
    let mounts = [SmallDisk::mount, SmallDisk::mount_ext4];
    let setups = sizes.into_iter().flat_map(|size| mounts.map(|mount| (size, mount)));
    for ((megabytes, value_bytes), mount) in setups.take(env_count("OXETCD_FULL_DISKS", 2) as usize)
    {
        let dir = TempDir::new("dead-end");
        let Some(disk) = mount(&dir.join("disk"), megabytes << 20) else { continue };
        let configure = |_, launch| Launch { data_dir: dir.join("disk/data"), ..launch };
        let mut cluster = TestCluster::bootstrap_with(&[oxetcd_binary()], dir.path(), configure);
        // A member can reject writes until it has deleted old WAL segments, so fill the disk again
        // until that no longer helps.
        let mut keys = 0;
        loop {
            let more = fill(&cluster, keys, value_bytes).await;
            if std::mem::replace(&mut keys, more) == more {
                break;
            }
            cluster.kill(0);
            cluster.start(0);
        }
        println!("{keys} values of {value_bytes} bytes filled {megabytes} MiB");
        disk.fill();
        let mut doctor = Command::new(programs_dir().join("etcdctl"));
        doctor.args(["--endpoints", &cluster.url(0), "check", "doctor"]);
        // The file may have preallocated space left, so keep writing until that is used too.
        cluster
            .wait_until("the doctor reports the full disk", async || {
                keys = fill(&cluster, keys, value_bytes).await;
                text(&run(&mut doctor).stdout).contains("its disk is full")
            })
            .await;
        free_space(&cluster).await;
    }
}

#[tokio::test]
async fn restore_drops_alarms() {
    let dir = TempDir::new("restored-alarm");
    let cluster =
        TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &["--quota-backend-bytes=2000000"]);
    fill(&cluster, 0, 3000).await;
    let tool = |name, args: &[&str]| {
        stdout_of(Command::new(programs_dir().join(name)).args(args).current_dir(dir.path()))
    };
    tool("etcdctl", &["--endpoints", &cluster.url(0), "snapshot", "save", "backup"]);
    tool("etcdutl", &["snapshot", "restore", "backup", "--data-dir=restored"]);
    let restored = Launch::new(&oxetcd_binary(), &dir.join("restored")).start();
    assert!(
        tool("etcdctl", &["--endpoints", &cluster.url(0), "alarm", "list"]).contains("NOSPACE")
    );
    assert_eq!(tool("etcdctl", &["--endpoints", &restored.client_url(), "alarm", "list"]), "");
}
