//! Tests that `snapshot save` does not silently return old data.

use crate::tools::{Etcdctl, our_etcdctl, run_tool, split_args};
use oxetcd_e2e::cluster::{self, TestCluster};
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Proxy};
use oxetcd_e2e::temp::TempDir;
use std::path::Path;

const WARNING: &str = "may lack acknowledged writes";

fn save(file: &Path) -> String {
    format!("snapshot save {}", file.display())
}

#[test]
fn save_from_a_member_that_is_cut_off_fails() {
    let Some(net) = Net::routed(3) else { return };
    let dir = TempDir::for_cluster("save-cut-off");
    let file = dir.join("backup.db");

    net::run(Some(&net), async {
        let configure = |n, launch| net.configure_member(n, launch);
        let cluster = TestCluster::bootstrap_with(&vec![oxetcd_binary(); 3], dir.path(), configure);
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        cluster.assert_consistent().await;

        net.cut_both(follower, leader);
        net.cut_both(follower, other);
        let missed = cluster.put_with_retry(leader, "missed").await;

        // Without `--command-timeout`, no other timeout may end the member's wait.
        let etcdctl = Etcdctl::new(&cluster.url(follower));
        let line = format!("--endpoints={} {}", cluster.url(follower), save(&file));
        let output = run_tool(&our_etcdctl(), dir.path(), &[], &split_args(&line), b"");
        assert!(output.code == Some(5) && output.err.contains("may be old"), "{output:?}");
        assert!(!file.exists() && !dir.join("backup.db.part").exists());

        let piped = etcdctl.run("snapshot save /dev/stdout");
        assert_eq!((piped.code, piped.out.len()), (Some(5), 0), "{}", piped.err);

        net.heal();
        cluster.assert_consistent().await;
        let output = etcdctl.run(&save(&file));
        assert!(output.code == Some(0) && !output.err.contains(WARNING), "{output:?}");

        let status = etcdctl.ok(&format!("snapshot status {} -w json", file.display()));
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        assert!(status["revision"].as_i64() >= Some(missed), "{status}");
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_of_a_lost_quorum_is_saved_with_a_warning() {
    let dir = TempDir::for_cluster("save-survivor");
    let file = dir.join("backup.db");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 2], dir.path(), &[]);
    cluster.put_with_retry(0, "k").await;

    // This learner goes on reporting the leader, which must not count.
    let learner = Launch::new(&oxetcd_binary(), &dir.join("learner"));
    cluster.join_as(0, learner, true).await;
    let leader = cluster.leader().await;
    let survivor = cluster.url(1 - leader);
    cluster.kill(leader);

    let endpoints = format!("--endpoints={survivor}");
    let proxy = Proxy::start(&oxetcd_binary(), "grpc-proxy", &[&endpoints], "started gRPC proxy");
    for url in [&survivor, &proxy.url()] {
        let output = Etcdctl::new(url).run(&save(&file));
        assert!(output.code == Some(0) && output.err.contains(WARNING), "{output:?}");
        std::fs::remove_file(&file).unwrap();
    }

    // The member has waited long enough, so a short deadline suffices.
    let Some(reference) = Reference::find() else { return };
    let line = format!("{endpoints} --command-timeout=5s {}", save(&file));
    let go_etcdctl = reference.program("3.7", "etcdctl");
    let output = run_tool(&go_etcdctl, dir.path(), &[], &split_args(&line), b"");
    assert!(output.code == Some(0) && file.exists(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn save_from_a_learner_is_confirmed() {
    let dir = TempDir::for_cluster("save-learner");
    let (_voter, learner) = cluster::with_learner(&oxetcd_binary(), dir.path()).await;

    let output = Etcdctl::new(&learner.client_url()).run(&save(&dir.join("backup.db")));
    assert!(output.code == Some(0) && !output.err.contains(WARNING), "{output:?}");
}
