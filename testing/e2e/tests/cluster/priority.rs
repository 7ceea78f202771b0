//! Tests `--leader-priority`. The simulator checks its timing and its backoff.

use crate::tools::Etcdctl;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::temp::TempDir;

async fn wait_for_leader(cluster: &TestCluster, n: usize) {
    cluster.wait_until("the preferred leader", async || cluster.leader().await == n).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_follows_priorities_unless_an_operator_has_moved_it() {
    let dir = TempDir::for_cluster("priority");
    let binaries = vec![oxetcd_binary(); 3];
    let mut cluster = TestCluster::bootstrap_with(&binaries, dir.path(), |n, launch| {
        launch.with_flags(&[&format!("--leader-priority={}", n as i64 - 1)])
    });
    wait_for_leader(&cluster, 2).await;

    cluster.kill(2);
    wait_for_leader(&cluster, 1).await;
    cluster.start(2);
    wait_for_leader(&cluster, 2).await;

    cluster.ensure_leader(0).await;
    Etcdctl::new(&cluster.url(0)).wait_for_finding("although m3 has 1: move-leader has chosen it");

    cluster.stop(2);
    cluster.start(2);
    wait_for_leader(&cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_explains_why_a_go_leader_keeps_its_leadership() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("priority-go");
    let cluster = TestCluster::bootstrap_with(&[go, oxetcd_binary()], dir.path(), |n, launch| {
        if n == 0 { launch } else { launch.with_flags(&["--leader-priority=1"]) }
    });

    cluster.ensure_leader(0).await;
    Etcdctl::new(&cluster.url(1)).wait_for_finding("do not move leadership to or from Go etcd");
}
