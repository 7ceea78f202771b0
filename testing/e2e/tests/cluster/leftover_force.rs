//! A cluster is recovered with `--force-new-cluster`, and grows while the flag stays in place.

use super::disasters::{count_keys, expect_log};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;

const IGNORED: &str = "ignoring --force-new-cluster";

/// Forces a new cluster on member 0, and grows it to `size` voters.
async fn force_and_grow(dir: &TempDir, size: usize) -> TestCluster {
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &[]);
    cluster.stop(0);
    cluster.launch(0).flags.push("--force-new-cluster".into());
    cluster.start(0);

    for n in 1..size {
        cluster.join(0, Launch::new(&oxetcd_binary(), &dir.join(&format!("added{n}")))).await;
    }
    cluster
}

#[tokio::test]
async fn flag_is_ignored_after_a_reboot_and_after_a_power_cut() {
    let dir = TempDir::for_cluster("leftover-force");
    let mut cluster = force_and_grow(&dir, 3).await;

    cluster.kill(0);
    cluster.put_with_retry(1, "key-1").await;
    cluster.start(0);
    expect_log(cluster.server(0), IGNORED);
    assert_eq!(count_keys(&cluster, 0, "key-").await, 1);

    cluster.kill(0);
    cluster.put_with_retry(1, "key-2").await;
    (1..3).for_each(|n| cluster.kill(n));
    cluster.spawn(0);
    expect_log(cluster.server(0), IGNORED);
    cluster.start_members(&[1, 2]);
    assert_eq!(count_keys(&cluster, 0, "key-").await, 2);
}

#[tokio::test]
async fn flag_acts_on_one_of_two_voters_only_if_the_other_is_down() {
    let dir = TempDir::for_cluster("leftover-force-pair");
    let mut cluster = force_and_grow(&dir, 2).await;

    cluster.stop(0);
    cluster.start(0);
    expect_log(cluster.server(0), IGNORED);
    cluster.put_with_retry(1, "key").await;

    (0..2).for_each(|n| cluster.kill(n));
    cluster.start(0);
    expect_log(cluster.server(0), "forcing restart member");
    assert_eq!(count_keys(&cluster, 0, "key").await, 1);
}
