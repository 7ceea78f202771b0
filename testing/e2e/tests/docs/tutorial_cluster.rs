//! Follows two cluster setup tutorials: systemd units with TLS, and configuration by environment
//! variables. Members get their own addresses in network namespaces, which requires root and `ip`.
//! See `tutorial_kubernetes.rs` for kubeadm and `server/tls.rs` for auto TLS.

use crate::tools::{
    leader_endpoint, member_ids, our_etcdctl, retry_on_election, run_tool, split_args, wait_until,
};
use api::identity::member_id;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use std::path::Path;

/// Runs an etcdctl command, asserts success and returns its stdout.
fn etcdctl_ok(dir: &Path, line: &str) -> String {
    let output = retry_on_election(|| run_tool(&our_etcdctl(), dir, &[], &split_args(line), b""));
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.out
}

fn http(address: &str, port: u16) -> String {
    format!("http://{address}:{port}")
}

/// Formats an `--initial-cluster` value as `<name>0=<url0>,<name>1=<url1>,…`.
fn initial_cluster(name: &str, urls: &[String]) -> String {
    urls.iter().enumerate().map(|(n, url)| format!("{name}{n}={url}")).collect::<Vec<_>>().join(",")
}

/// The server flags of the tutorial's systemd unit, with placeholders in braces.
const UNIT_FLAGS: &str = "--name {NAME} --cert-file={CERT} --key-file={KEY} --peer-cert-file={CERT} --peer-key-file={KEY} \
                  --trusted-ca-file={CA} --peer-trusted-ca-file={CA} --peer-client-cert-auth --client-cert-auth \
                  --initial-advertise-peer-urls https://{IP}:2380 --listen-peer-urls https://{IP}:2380 \
                  --listen-client-urls https://{IP}:2379,https://127.0.0.1:2379 --advertise-client-urls https://{IP}:2379 \
                  --initial-cluster-token etcd-cluster-0 --initial-cluster {ALL} --initial-cluster-state new \
                  --data-dir={DATA}";

/// Follows the tutorial for a three-member TLS cluster with one shared certificate, then kills the
/// leader. Each member has its own network namespace, because all of them also listen on
/// 127.0.0.1:2379.
#[test]
fn walkthrough_tls_cluster_survives_leader_crash() {
    oxetcd_e2e::long_test!();
    let Some(net) = Net::routed(3) else { return };
    net::run(Some(&net), async { run_tls_walkthrough(&net) });
}

fn run_tls_walkthrough(net: &Net) {
    let dir = TempDir::for_cluster("w1");
    let hosts = [0, 1, 2]
        .map(|n| net.configure_member(n, Launch::bare(&oxetcd_binary(), "")).with_tls(true, true));
    let mut names: Vec<&str> = hosts.iter().map(|launch| launch.host.as_str()).collect();
    names.push("127.0.0.1");
    let ca = TestCa::new(dir.path(), "ca");
    let shared = ca.issue(&CertSpec::both("kubernetes", "kubernetes", &names));
    let (cert, key) = (shared.cert.display().to_string(), shared.key.display().to_string());
    let all = initial_cluster("controller-", &hosts.each_ref().map(Launch::peer_url));
    let launch = |(n, launch): (usize, &Launch)| {
        let (name, data) =
            (format!("controller-{n}"), dir.join(&format!("etcd{n}")).display().to_string());
        let values = [
            ("{NAME}", &name),
            ("{CERT}", &cert),
            ("{KEY}", &key),
            ("{CA}", &ca.file()),
            ("{IP}", &launch.host),
            ("{ALL}", &all),
            ("{DATA}", &data),
        ];
        let line = values.iter().fold(UNIT_FLAGS.to_owned(), |line, (placeholder, value)| {
            line.replace(placeholder, value)
        });
        launch.clone().with_flags(&line.split_whitespace().collect::<Vec<_>>())
    };
    let mut cluster = TestCluster::from_launches(hosts.iter().enumerate().map(launch).collect());
    let cert_flags = format!("--cacert={} --cert={cert} --key={key}", ca.file());
    let run_at = |urls: &[String], line: &str| {
        etcdctl_ok(dir.path(), &format!("--endpoints={} {cert_flags} {line}", urls.join(",")))
    };
    let leader_of = |urls: &[String]| {
        wait_until("a leader", || leader_endpoint(&run_at(urls, "endpoint status -w json")))
    };

    let all = cluster.urls();
    assert_eq!(run_at(&all, "put name john"), "OK\n");
    assert_eq!(run_at(&all, "get name"), "name\njohn\n");
    let first = leader_of(&all);
    let dead =
        all.iter().position(|url| *url == first).expect("the leader is not among the endpoints");
    cluster.kill(dead);
    let rest = cluster.urls();
    let next = leader_of(&rest);
    assert_ne!(next, first);
    assert_eq!(run_at(&rest, "get name"), "name\njohn\n");
    assert_eq!(run_at(&rest, "put name jane"), "OK\n");
    cluster.start(dead);
    assert_eq!(run_at(std::slice::from_ref(&first), "get name"), "name\njane\n");
    println!("killed leader {first}; the new leader is {next}");
}

const ADDRESSES: [&str; 3] = ["192.168.144.129", "192.168.144.133", "192.168.144.136"];

/// Returns the launch configuration of a member that is configured only by environment variables.
fn from_variables(dir: &TempDir, n: usize) -> Launch {
    let (client, peer) = (http(ADDRESSES[n], 2379), http(ADDRESSES[n], 2380));
    let mut launch = Launch::bare(&oxetcd_binary(), ADDRESSES[n]);
    let variables = [
        ("ETCD_NAME", format!("etcd{n}")),
        ("ETCD_DATA_DIR", dir.join(&format!("etcd{n}.etcd")).display().to_string()),
        ("ETCD_LISTEN_CLIENT_URLS", client.clone()),
        ("ETCD_LISTEN_PEER_URLS", peer.clone()),
        ("ETCD_ADVERTISE_CLIENT_URLS", client),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer),
        (
            "ETCD_INITIAL_CLUSTER",
            initial_cluster("etcd", &ADDRESSES.map(|address| http(address, 2380))),
        ),
        ("ETCD_INITIAL_CLUSTER_STATE", "new".to_owned()),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster".to_owned()),
    ];
    launch.env.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    launch
}

#[test]
fn walkthrough_cluster_from_environment_variables() {
    let Some(net) = Net::with_addresses(&ADDRESSES) else { return };
    net::run(Some(&net), run_env_walkthrough());
}

async fn run_env_walkthrough() {
    let dir = TempDir::for_cluster("w2");
    let cluster = TestCluster::from_launches((0..3).map(|n| from_variables(&dir, n)).collect());
    let table = etcdctl_ok(
        dir.path(),
        &format!("--endpoints={} --write-out=table member list", http(ADDRESSES[0], 2379)),
    );
    // Member IDs are listed in numeric order and printed without leading zeros.
    assert_eq!(
        member_ids(&table),
        [0xae_1193_8136_e019, 0x1a36_316d_0859_0385, 0x50aa_2c95_a5a6_c74b],
        "{table}"
    );
    for address in ADDRESSES {
        let id = format!("{:x}", member_id(&[http(address, 2380)], "etcd-cluster", None));
        let row = table
            .lines()
            .find(|row| row.contains(&http(address, 2380)))
            .expect("an expected output line is missing");
        assert!(
            row.contains(&format!(" {id} ")) && row.contains("started"),
            "{id} is not in {row}"
        );
    }
    let run_at = |n: usize, line: &str| {
        etcdctl_ok(dir.path(), &format!("--endpoints={} {line}", http(ADDRESSES[n], 2379)))
    };
    assert_eq!(run_at(0, "put mykey myvalue"), "OK\n");
    assert_eq!(run_at(1, "get mykey"), "mykey\nmyvalue\n");
    assert_eq!(run_at(2, "put example/1 one"), "OK\n");
    assert_eq!(run_at(0, "get example --prefix"), "example/1\none\n");
    assert_eq!(run_at(1, "del mykey"), "1\n");
    cluster.assert_consistent().await;
}
