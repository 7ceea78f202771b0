//! Members that move to new addresses.

use super::repair::{assert_serves_value, start};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{free_ports, run, stdout_of, text};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use std::process::Command;

fn readdress(cluster: &mut TestCluster, n: usize, list: &str) -> Command {
    let mut command = Command::new(programs_dir().join("etcdutl"));
    command.args(["readdress", list, "--data-dir"]).arg(&cluster.launch(n).data_dir);
    command
}

fn etcdctl(cluster: &TestCluster, args: &[&str]) -> String {
    let mut command = Command::new(programs_dir().join("etcdctl"));
    let output = run(command.args(["--endpoints", &cluster.urls().join(",")]).args(args));
    text(&output.stdout) + &text(&output.stderr)
}

/// Returns a new peer port for each member, and the argument of `readdress` for them.
fn new_ports() -> ([u16; 3], String) {
    let ports = [0, 1, 2].map(|_| free_ports().1);
    let list = [0, 1, 2].map(|n| format!("m{}=http://127.0.0.1:{}", n + 1, ports[n]));
    (ports, list.join(","))
}

async fn listed_peer_urls(cluster: &TestCluster, n: usize) -> Vec<String> {
    let list = pb::MemberListRequest { linearizable: true };
    let mut list: pb::MemberListResponse =
        cluster.retrying(n).unary(request::MEMBER_LIST, &list).await.unwrap();

    list.members.sort_by_key(|member| member.name.clone());
    list.members.into_iter().flat_map(|member| member.peer_ur_ls).collect()
}

/// Waits until each member lists the peer URLs in use, and has removed its hint.
async fn assert_moved(cluster: &mut TestCluster) {
    let urls = [0, 1, 2].map(|n| cluster.launch(n).peer_url());
    for n in 0..3 {
        let has_hint = || cluster.member_file(n, "moves").exists();
        cluster.wait_until("the hint is removed", async || !has_hint()).await;

        assert_eq!(listed_peer_urls(cluster, n).await, urls);
        assert_serves_value(cluster, n).await;
    }
}

#[tokio::test]
async fn all_members_move_at_once_as_the_doctor_says_and_go_opens_the_result() {
    let dir = TempDir::for_cluster("move-all");
    let mut cluster = start(&dir, &[]).await;
    let id = cluster.id(0).await;
    let revision = cluster.put_with_retry(0, "last").await;

    let (ports, _) = new_ports();
    (0..3).for_each(|n| cluster.kill(n));
    for (n, port) in ports.into_iter().enumerate() {
        cluster.launch(n).peer_port = port;
        cluster.spawn(n);
    }

    let mut list = String::new();
    let names_all = async || {
        let report = etcdctl(&cluster, &["check", "doctor"]);
        let command = report.split_once("etcdutl readdress ").map(|(_, command)| command);
        list = command.and_then(|c| c.split_whitespace().next()).unwrap_or_default().to_owned();
        list.matches('=').count() == 3
    };
    cluster.wait_until("the doctor names the command", names_all).await;
    let refusal = etcdctl(&cluster, &["cluster", "recover", "--yes"]);
    assert!(refusal.contains("need no recovery") && refusal.contains("readdress"), "{refusal}");

    for n in 0..3 {
        cluster.kill(n);
        stdout_of(&mut readdress(&mut cluster, n, &list.replace('\'', "")));
    }
    cluster.start_members(&[0, 1, 2]);
    assert_moved(&mut cluster).await;
    assert_eq!((cluster.id(0).await, cluster.put_with_retry(0, "next").await), (id, revision + 1));

    let Some(go) = go_etcd("3.7") else { return };
    for n in 0..3 {
        cluster.kill(n);
        cluster.launch(n).binary = go.clone();
    }
    cluster.start_members(&[0, 1, 2]);
    assert_moved(&mut cluster).await;
}

#[tokio::test]
async fn doctor_completes_a_move_in_which_each_member_was_given_only_its_own_address() {
    let dir = TempDir::for_cluster("move-own");
    let mut cluster = start(&dir, &[]).await;
    let (ports, list) = new_ports();

    (0..3).for_each(|n| cluster.kill(n));
    for (n, own) in list.split(',').enumerate() {
        stdout_of(&mut readdress(&mut cluster, n, own));
        cluster.launch(n).peer_port = ports[n];
        cluster.spawn(n);
    }

    let names_all = async || {
        let report = etcdctl(&cluster, &["check", "doctor"]);
        let command = report.split_once("etcdutl readdress ").map_or("", |(_, command)| command);
        ports.iter().all(|port| command.contains(&format!(":{port}")))
    };
    cluster.wait_until("the doctor names all addresses", names_all).await;
}

#[tokio::test]
async fn members_move_one_after_another_while_the_cluster_serves() {
    let dir = TempDir::for_cluster("move-each");
    let mut cluster = start(&dir, &["--autopilot"]).await;
    let (ports, list) = new_ports();

    for (n, port) in ports.into_iter().enumerate() {
        cluster.stop(n);
        cluster.put_with_retry((n + 1) % 3, "meanwhile").await;
        stdout_of(&mut readdress(&mut cluster, n, &list));

        cluster.launch(n).peer_port = port;
        cluster.start(n);
    }

    assert_moved(&mut cluster).await;
}

#[tokio::test]
async fn member_that_still_advertises_its_old_address_keeps_it() {
    let dir = TempDir::for_cluster("move-none");
    let mut cluster = start(&dir, &[]).await;
    let old_urls = listed_peer_urls(&cluster, 0).await;
    let (_, list) = new_ports();

    let stopped_first = run(readdress(&mut cluster, 0, &list).arg("--timeout=100ms"));
    assert!(!stopped_first.status.success());
    cluster.stop(0);

    let taken = format!("m1={}", cluster.launch(1).peer_url());
    for (list, reason) in [
        ("m4=http://a:1", "does not name exactly one member"),
        ("http://a:1", "is not of the form"),
        ("m1=http://a:99999", "port"),
        (&taken, "twice"),
    ] {
        let output = run(&mut readdress(&mut cluster, 0, list));
        assert!(text(&output.stderr).contains(reason), "{output:?}");
        assert!(!cluster.member_file(0, "moves").exists());
    }

    stdout_of(&mut readdress(&mut cluster, 0, &list));
    cluster.start(0);
    cluster.assert_consistent().await;
    assert_eq!(listed_peer_urls(&cluster, 0).await, old_urls);

    assert!(cluster.server(0).log().contains("this member's move waits"));
    assert_doctor_says(&cluster, "is pending");
}

#[tokio::test]
async fn mistyped_move_and_copied_directory_get_their_own_advice() {
    let dir = TempDir::for_cluster("move-typo");
    let mut cluster = start(&dir, &[]).await;

    cluster.stop(0);
    stdout_of(&mut readdress(&mut cluster, 0, "m1=http://127.0.0.1:1"));
    cluster.launch(0).peer_port = free_ports().1;
    cluster.start(0);
    assert_doctor_says(&cluster, "if it has moved, run:");

    cluster.stop(1);
    cluster.stop(2);
    cluster.launch(2).data_dir = cluster.launch(1).data_dir.clone();
    cluster.spawn(2);
    let has_warned = async || cluster.server(2).log().contains("etcdctl member replace m3");
    cluster.wait_until("the member warns", has_warned).await;
}

fn assert_doctor_says(cluster: &TestCluster, text: &str) {
    let report = etcdctl(cluster, &["check", "doctor"]);
    let report = Vec::from_iter(report.split_whitespace()).join(" ");
    assert!(report.contains(text), "{report}");
}

#[tokio::test]
async fn members_that_swap_addresses_serve_and_finish_after_one_update() {
    let dir = TempDir::for_cluster("move-swap");
    let mut cluster = start(&dir, &[]).await;
    let id = cluster.id(0).await;
    let [a, b] = [0, 1].map(|n| cluster.launch(n).clone());
    let list = format!("m1={},m2={}", b.peer_url(), a.peer_url());

    for n in 0..3 {
        cluster.kill(n);
        stdout_of(&mut readdress(&mut cluster, n, &list));
    }
    cluster.launch(0).peer_port = b.peer_port;
    cluster.launch(1).peer_port = a.peer_port;
    cluster.start_members(&[0, 1, 2]);
    cluster.put_with_retry(0, "swapped").await;
    assert_doctor_says(&cluster, "is pending");
    assert!(!cluster.server(0).log().contains("proposed new peer URLs"));

    // The first member frees its listed URL, and takes the other once that is free too.
    let update = async |cluster: &TestCluster, url: &str| {
        let args = ["member", "update", &format!("{id:x}"), "--peer-urls", url];
        cluster.wait_until(url, async || etcdctl(cluster, &args).contains("updated")).await;
    };
    update(&cluster, &format!("http://127.0.0.1:{}", free_ports().1)).await;
    update(&cluster, &b.peer_url()).await;
    assert_moved(&mut cluster).await;
}

#[tokio::test]
async fn doctor_names_a_peer_certificate_that_lacks_the_new_address() {
    let dir = TempDir::for_cluster("move-tls");
    let ca = TestCa::new(dir.path(), "ca");
    let pair = ca.issue(&CertSpec::both("peer", "peer", &["127.0.0.1"]));
    let [cert, key] = pair.flags("peer-cert-file", "peer-key-file");
    let mut cluster = TestCluster::bootstrap_with(&[oxetcd_binary()], dir.path(), |_, launch| {
        launch.with_tls(false, true).with_flags(&[&cert, &key])
    });

    cluster.stop(0);
    cluster.launch(0).flags.push("--initial-advertise-peer-urls=https://localhost:1".into());
    cluster.start(0);

    for text in ["--peer-cert-file", "does not fit", "--peer-urls=https://localhost:1"] {
        assert_doctor_says(&cluster, text);
    }
}
