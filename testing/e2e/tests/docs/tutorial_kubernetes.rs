//! Follows two Kubernetes control plane tutorials, using kubeadm-style certificates and static pod
//! flags. The cluster tutorial runs on its original IP addresses, which requires root and `ip`. See
//! `tutorial_cluster.rs` for other cluster tutorials.

use crate::tools::{
    ToolOutput, leader_endpoint, member_ids, our_etcdctl, retry_member_add, retry_on_election,
    run_tool, split_args, wait_until,
};
use oxetcd_e2e::certs::{CertPair, CertSpec, TestCa};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, free_ports};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::web;
use std::path::Path;

/// The names in kubeadm's server and peer certificates, beside the host's own address.
const CERT_NAMES: [&str; 4] = ["localhost", "controlplane", "127.0.0.1", "::1"];

/// Certificates like those that kubeadm writes to /etc/kubernetes/pki. The CA has `CA:TRUE`. The
/// server and peer certificates allow both server and client auth; the API server and probe
/// certificates allow only client auth.
struct Kubeadm {
    dir: TempDir,
    ca: TestCa,
    server: CertPair,
    peer: CertPair,
    probe: CertPair,
    api_server: CertPair,
}

impl Kubeadm {
    fn new(label: &str, addresses: &[&str]) -> Kubeadm {
        let dir = TempDir::for_cluster(label);
        let ca = TestCa::new(dir.path(), "etcd-ca");
        let names = [&CERT_NAMES, addresses].concat();
        let [server, peer] =
            ["server", "peer"].map(|name| ca.issue(&CertSpec::both(name, "controlplane", &names)));
        let probe =
            ca.issue(&CertSpec::client("healthcheck-client", "kube-etcd-healthcheck-client"));
        let api_server =
            ca.issue(&CertSpec::client("apiserver-etcd-client", "kube-apiserver-etcd-client"));
        Kubeadm { dir, ca, server, peer, probe, api_server }
    }

    /// Adds the flags of kubeadm's etcd static pod, except for names and addresses.
    fn pod(&self, launch: Launch, metrics: u16) -> Launch {
        let (ca, metrics) = (self.ca.file(), format!("http://127.0.0.1:{metrics}"));
        let mut flags = vec![
            "--feature-gates=InitialCorruptCheck=true".to_owned(),
            format!("--trusted-ca-file={ca}"),
            "--client-cert-auth=true".to_owned(),
            format!("--peer-trusted-ca-file={ca}"),
            "--peer-client-cert-auth=true".to_owned(),
            "--snapshot-count=10000".to_owned(),
            format!("--listen-metrics-urls={metrics}"),
            "--watch-progress-notify-interval=5s".to_owned(),
        ];
        flags.extend(self.server.flags("cert-file", "key-file"));
        flags.extend(self.peer.flags("peer-cert-file", "peer-key-file"));
        launch
            .with_tls(true, true)
            .with_flags(&flags.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Returns the `--cacert`, `--cert` and `--key` flags for a client that presents `pair`.
    fn client_flags(&self, pair: &CertPair) -> String {
        let [cert, key] = pair.flags("cert", "key");
        format!("--cacert={} {cert} {key}", self.ca.file())
    }
}

/// Runs an etcdctl command in `dir` and asserts success.
fn etcdctl(dir: &Path, variables: &[(&str, &str)], line: &str) -> ToolOutput {
    let output =
        retry_on_election(|| run_tool(&our_etcdctl(), dir, variables, &split_args(line), b""));
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output
}

#[test]
fn walkthrough_kubeadm_backup_with_env_vars_and_flags() {
    let pki = Kubeadm::new("w4", &[]);
    let dir = pki.dir.path();
    let launch = pki.pod(Launch::new(&oxetcd_binary(), &dir.join("etcd")), free_ports().0);
    let server = launch.try_start().unwrap_or_else(|failure| panic!("{failure}"));
    let (client, bare) = (server.client_url(), server.client_address());
    let ca = pki.ca.file();
    let [cert, key] = [&pki.server.cert, &pki.server.key].map(|path| path.display().to_string());
    let exported = [
        ("ETCDCTL_API", "3"),
        ("ETCDCTL_CACERT", ca.as_str()),
        ("ETCDCTL_CERT", cert.as_str()),
        ("ETCDCTL_KEY", key.as_str()),
        ("ETCDCTL_ENDPOINTS", client.as_str()),
    ];
    let version = etcdctl(dir, &exported, "version");
    assert_eq!(
        (version.out.as_str(), version.err.as_str()),
        ("etcdctl version: 3.7.5\nAPI version: 3.7\n", "")
    );

    // An endpoint without a scheme still uses TLS. Each flag overrides its environment variable and
    // prints a warning.
    let flags = format!("{} --endpoints={bare}", pki.client_flags(&pki.server));
    let listed = etcdctl(dir, &exported, &format!("member list {flags}"));
    let (id, rest) =
        listed.out.trim_end().split_once(", ").expect("expected comma-separated columns");
    assert!(u64::from_str_radix(id, 16).is_ok(), "{listed:?}");
    assert_eq!(rest, format!("started, default, {}, {client}, false", server.launch().peer_url()));
    for (variable, _) in &exported[1..] {
        let warned =
            listed.err.lines().filter(|line| line.contains(&format!("\"{variable}\""))).count();
        assert_eq!(warned, 1, "{variable}: {}", listed.err);
    }
    assert_eq!(
        listed.err.lines().count(),
        4,
        "ETCDCTL_API=3 should not cause a warning: {}",
        listed.err
    );

    assert_eq!(etcdctl(dir, &exported, "put /registry/a 1").out, "OK\n");
    let saved = etcdctl(dir, &exported, "snapshot save etcd-backup.db");
    assert!(saved.out.starts_with("Snapshot saved at etcd-backup.db\n"), "{saved:?}");
    for word in ["created temporary db file", "fetching snapshot", "fetched snapshot", "saved"] {
        assert!(saved.err.contains(&format!("\"msg\":\"{word}\"")), "no {word}: {}", saved.err);
    }
    let status = etcdctl(dir, &exported, "snapshot status etcd-backup.db -w table");
    assert!(status.err.contains("etcdutl snapshot status"), "{status:?}");
    let columns = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
    let head: Vec<&str> = status
        .out
        .lines()
        .nth(1)
        .expect("an expected output line is missing")
        .split('│')
        .map(str::trim)
        .collect();
    assert_eq!(head, [&[""], &columns[..], &[""]].concat());

    server.kill();
    etcdctl(dir, &exported, "snapshot restore etcd-backup.db --data-dir restored");
    let launch = Launch { data_dir: dir.join("restored"), ..launch };
    let server = launch.try_start().unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(etcdctl(dir, &exported, "get /registry/a").out, "/registry/a\n1\n");
    server.stop();
}

const ADDRESSES: [&str; 4] = ["172.16.68.218", "172.16.68.219", "172.16.68.220", "172.16.68.221"];
/// IDs of the three initial members, in numeric order.
const MEMBER_IDS: [u64; 3] = [0x42f9_3285_6eb8_87aa, 0x7fc7_8604_4098_7164, 0xa413_3386_5e3c_22ac];

/// Returns the launch configuration of member `infra<n>`. All members share one network namespace,
/// so only the first listens on 127.0.0.1:2379.
fn infra(pki: &Kubeadm, n: usize, state: &str, cluster: &str) -> Launch {
    let launch = Launch::bare(&oxetcd_binary(), ADDRESSES[n]).with_tls(true, true);
    let (client, peer) = (launch.client_url(), launch.peer_url());
    let listen = if n == 0 { format!("https://127.0.0.1:2379,{client}") } else { client.clone() };
    let launch = launch.with_flags(&[
        &format!("--advertise-client-urls={client}"),
        &format!("--data-dir={}", pki.dir.join(&format!("infra{n}")).display()),
        &format!("--initial-advertise-peer-urls={peer}"),
        &format!("--initial-cluster={cluster}"),
        &format!("--initial-cluster-state={state}"),
        "--initial-cluster-token=etcd-cluster",
        &format!("--listen-client-urls={listen}"),
        &format!("--listen-peer-urls={peer}"),
        &format!("--name=infra{n}"),
    ]);
    pki.pod(launch, metrics(n))
}

fn metrics(n: usize) -> u16 {
    2381 + n as u16
}

fn initial_cluster(members: &[usize]) -> String {
    members
        .iter()
        .map(|n| format!("infra{n}=https://{}:2380", ADDRESSES[*n]))
        .collect::<Vec<_>>()
        .join(",")
}

#[test]
fn walkthrough_kubeadm_cluster_with_probes_and_member_add() {
    oxetcd_e2e::long_test!();
    let Some(net) = Net::with_addresses(&ADDRESSES) else { return };
    net::run(Some(&net), async { run_cluster_walkthrough() });
}

fn run_cluster_walkthrough() {
    let pki = Kubeadm::new("w5", &ADDRESSES);
    let dir = pki.dir.path();
    let three = initial_cluster(&[0, 1, 2]);
    let cluster =
        TestCluster::from_launches((0..3).map(|n| infra(&pki, n, "new", &three)).collect());
    for n in 0..3 {
        for path in ["/livez", "/readyz"] {
            // Retry, because readiness requires a known leader and a stalled member may briefly
            // have none.
            wait_until("the probe to succeed", || {
                (web::send(&format!("127.0.0.1:{}", metrics(n)), "GET", path, &[], "").status
                    == 200)
                    .then_some(())
            });
        }
    }
    // Older kubeadm manifests probe with etcdctl and put the IPv4 address in brackets.
    let local = "https://[127.0.0.1]:2379";
    let probe = format!("--endpoints={local} {}", pki.client_flags(&pki.probe));
    let health = etcdctl(dir, &[], &format!("{probe} endpoint health"));
    assert!(health.out.starts_with(&format!("{local} is healthy: ")), "{health:?}");

    let cert_flags = pki.client_flags(&pki.api_server);
    let all = format!("--endpoints={} {cert_flags}", cluster.urls().join(","));
    let status = etcdctl(dir, &[], &format!("--write-out=table {all} endpoint status")).out;
    assert!(cluster.urls().iter().all(|url| status.contains(url)), "{status}");
    let members = etcdctl(dir, &[], &format!("--write-out=table {all} member list")).out;
    assert!(
        member_ids(&members) == MEMBER_IDS && members.matches("started").count() == 3,
        "{members}"
    );
    assert_eq!(etcdctl(dir, &[], &format!("{all} put /registry/a 1")).out, "OK\n");
    assert_eq!(
        etcdctl(dir, &[], &format!("{all} get / --prefix --keys-only")).out,
        "/registry/a\n\n"
    );

    let [cert, key] = pki.server.flags("cert-file", "key-file");
    let legacy = format!(
        "{cert} {key} --ca-file={} --endpoints={} snapshot save F",
        pki.ca.file(),
        cluster.url(1)
    );
    let saved = etcdctl(dir, &[], &legacy);
    assert!(saved.out.starts_with("Snapshot saved at F\n") && dir.join("F").is_file(), "{saved:?}");
    for (old, new) in
        [("--cert-file", "--cert"), ("--key-file", "--key"), ("--ca-file", "--cacert")]
    {
        assert!(
            saved.err.contains(&format!("{old} is a deprecated alias of {new}\n")),
            "{}",
            saved.err
        );
    }
    add_fourth_member(&pki, &cluster);
}

/// Sends `member add` to a follower, then starts the fourth member with a shuffled
/// `--initial-cluster`.
fn add_fourth_member(pki: &Kubeadm, cluster: &TestCluster) {
    let (dir, cert_flags) = (pki.dir.path(), pki.client_flags(&pki.api_server));
    let all = format!("--endpoints={} {cert_flags}", cluster.urls().join(","));
    let leader = wait_until("a leader", || {
        leader_endpoint(&etcdctl(dir, &[], &format!("{all} -w json endpoint status")).out)
    });
    let follower =
        cluster.urls().into_iter().find(|url| *url != leader).expect("no follower found");
    let add = format!(
        "--endpoints={follower} {cert_flags} member add infra3 --peer-urls=https://{}:2380",
        ADDRESSES[3]
    );
    let added = retry_member_add(|| {
        retry_on_election(|| run_tool(&our_etcdctl(), dir, &[], &split_args(&add), b""))
    });
    assert!(
        added.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\"") && added.contains("infra3="),
        "{added}"
    );
    let server = infra(pki, 3, "existing", &initial_cluster(&[3, 1, 0, 2]));
    let server = server.try_start().unwrap_or_else(|failure| panic!("{failure}"));
    let fourth = format!("--endpoints={} {cert_flags}", server.client_url());
    let listed = wait_until("four members that are started", || {
        let out = etcdctl(dir, &[], &format!("{fourth} member list")).out;
        (out.matches(", started, ").count() == 4).then_some(out)
    });
    assert_eq!(listed.lines().count(), 4, "{listed}");
    assert_eq!(etcdctl(dir, &[], &format!("{fourth} get /registry/a")).out, "/registry/a\n1\n");
}
