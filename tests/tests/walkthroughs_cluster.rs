//! Follows two cluster setup tutorials: systemd units with TLS, and configuration by environment variables. Members get their own addresses in network namespaces, which requires root and `ip`. See walkthroughs_tls.rs for kubeadm and tls.rs for auto TLS.

mod tools;

use api::identity::member_id;
use oxetcd_tests::certs::{Authority, Wish};
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::net::{self, Net};
use oxetcd_tests::places::our_etcd;
use oxetcd_tests::process::Launch;
use oxetcd_tests::temp::TempDir;
use std::path::Path;
use tools::{ask, ids, insist, leader, our_etcdctl, until, words};

/// Runs an etcdctl command, asserts success and returns its stdout.
fn says(folder: &Path, line: &str) -> String {
    let said = insist(|| ask(&our_etcdctl(), folder, &[], &words(line), b""));
    assert_eq!(said.code, Some(0), "{line}: {said:?}");
    said.out
}

fn http(address: &str, port: u16) -> String {
    format!("http://{address}:{port}")
}

/// Formats an `--initial-cluster` value as `<name>0=<url0>,<name>1=<url1>,…`.
fn initial_cluster(name: &str, urls: &[String]) -> String {
    urls.iter().enumerate().map(|(n, url)| format!("{name}{n}={url}")).collect::<Vec<_>>().join(",")
}

/// The server flags of the tutorial's systemd unit, with placeholders in braces.
const W1: &str = "--name {NAME} --cert-file={CERT} --key-file={KEY} --peer-cert-file={CERT} --peer-key-file={KEY} \
                  --trusted-ca-file={CA} --peer-trusted-ca-file={CA} --peer-client-cert-auth --client-cert-auth \
                  --initial-advertise-peer-urls https://{IP}:2380 --listen-peer-urls https://{IP}:2380 \
                  --listen-client-urls https://{IP}:2379,https://127.0.0.1:2379 --advertise-client-urls https://{IP}:2379 \
                  --initial-cluster-token etcd-cluster-0 --initial-cluster {ALL} --initial-cluster-state new \
                  --data-dir={DATA}";

/// Each member has its own network namespace, and therefore its own 127.0.0.1. All members share one certificate.
#[test]
fn w1_the_death_of_the_leader_elects_another() {
    let Some(net) = Net::routed(3) else { return };
    net::run(Some(&net), async { w1(&net) });
}

fn w1(net: &Net) {
    let folder = TempDir::for_cluster("w1");
    let hosts = [0, 1, 2].map(|n| net.place(n, Launch::bare(&our_etcd(), "")).with_tls(true, true));
    let mut names: Vec<&str> = hosts.iter().map(|launch| launch.host.as_str()).collect();
    names.push("127.0.0.1");
    let ca = Authority::new(folder.path(), "ca");
    let one = ca.issue(&Wish::both("kubernetes", "kubernetes", &names));
    let (cert, key) = (one.cert.display().to_string(), one.key.display().to_string());
    let all = initial_cluster("controller-", &hosts.each_ref().map(Launch::peer_url));
    let launch = |(n, launch): (usize, &Launch)| {
        let (name, data) = (format!("controller-{n}"), folder.join(&format!("etcd{n}")).display().to_string());
        let values = [
            ("{NAME}", &name),
            ("{CERT}", &cert),
            ("{KEY}", &key),
            ("{CA}", &ca.file()),
            ("{IP}", &launch.host),
            ("{ALL}", &all),
            ("{DATA}", &data),
        ];
        let line = values.iter().fold(W1.to_owned(), |line, (place, value)| line.replace(place, value));
        launch.clone().with_flags(&line.split_whitespace().collect::<Vec<_>>())
    };
    let mut seats = Seats::of(hosts.iter().enumerate().map(launch).collect());
    let shows = format!("--cacert={} --cert={cert} --key={key}", ca.file());
    let to =
        |urls: &[String], line: &str| says(folder.path(), &format!("--endpoints={} {shows} {line}", urls.join(",")));
    let leader_of = |urls: &[String]| until("a leader", || leader(&to(urls, "endpoint status -w json")));

    let all = seats.urls();
    assert_eq!(to(&all, "put name john"), "OK\n");
    assert_eq!(to(&all, "get name"), "name\njohn\n");
    let first = leader_of(&all);
    let dead = all.iter().position(|url| *url == first).expect("the leader is not among the endpoints");
    seats.kill(dead);
    let rest = seats.urls();
    let next = leader_of(&rest);
    assert_ne!(next, first);
    assert_eq!(to(&rest, "get name"), "name\njohn\n");
    assert_eq!(to(&rest, "put name jane"), "OK\n");
    seats.start(dead);
    assert_eq!(to(std::slice::from_ref(&first), "get name"), "name\njane\n");
    println!("killed leader {first}; the new leader is {next}");
}

const W2: [&str; 3] = ["192.168.144.129", "192.168.144.133", "192.168.144.136"];

/// Returns the launch configuration of a member that is configured only by environment variables.
fn from_variables(folder: &TempDir, n: usize) -> Launch {
    let (client, peer) = (http(W2[n], 2379), http(W2[n], 2380));
    let mut launch = Launch::bare(&our_etcd(), W2[n]);
    let variables = [
        ("ETCD_NAME", format!("etcd{n}")),
        ("ETCD_DATA_DIR", folder.join(&format!("etcd{n}.etcd")).display().to_string()),
        ("ETCD_LISTEN_CLIENT_URLS", client.clone()),
        ("ETCD_LISTEN_PEER_URLS", peer.clone()),
        ("ETCD_ADVERTISE_CLIENT_URLS", client),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer),
        ("ETCD_INITIAL_CLUSTER", initial_cluster("etcd", &W2.map(|address| http(address, 2380)))),
        ("ETCD_INITIAL_CLUSTER_STATE", "new".to_owned()),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster".to_owned()),
    ];
    launch.env.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    launch
}

#[test]
fn w2_three_members_from_environment_variables_alone() {
    let Some(net) = Net::of_addresses(&W2) else { return };
    net::run(Some(&net), w2());
}

async fn w2() {
    let folder = TempDir::for_cluster("w2");
    let seats = Seats::of((0..3).map(|n| from_variables(&folder, n)).collect());
    let table = says(folder.path(), &format!("--endpoints={} --write-out=table member list", http(W2[0], 2379)));
    // Member IDs are listed in numeric order and printed without leading zeros.
    assert_eq!(ids(&table), [0xae_1193_8136_e019, 0x1a36_316d_0859_0385, 0x50aa_2c95_a5a6_c74b], "{table}");
    for address in W2 {
        let id = format!("{:x}", member_id(&[http(address, 2380)], "etcd-cluster", None));
        let row = table.lines().find(|row| row.contains(&http(address, 2380))).expect("an expected output line is missing");
        assert!(row.contains(&format!(" {id} ")) && row.contains("started"), "{id} is not in {row}");
    }
    let to = |n: usize, line: &str| says(folder.path(), &format!("--endpoints={} {line}", http(W2[n], 2379)));
    assert_eq!(to(0, "put mykey myvalue"), "OK\n");
    assert_eq!(to(1, "get mykey"), "mykey\nmyvalue\n");
    assert_eq!(to(2, "put example/1 one"), "OK\n");
    assert_eq!(to(0, "get example --prefix"), "example/1\none\n");
    assert_eq!(to(1, "del mykey"), "1\n");
    seats.agree().await;
}
