//! Tests `--discovery-srv` against a fake DNS server. The test runs in its own network and mount
//! namespaces so that it can bind port 53 and replace `resolv.conf`. Requires `unshare`, `ip` and
//! unprivileged user namespaces.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::Cluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{Launch, Proxy, text};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::net::UdpSocket;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::OnceLock;

/// Environment variable that is set when the test re-executes itself inside the namespaces.
const INSIDE: &str = "OXETCD_TEST_INSIDE";
const TEST: &str = "cluster::bootstrap_dns::cluster_bootstraps_through_dns_srv";
/// The address that all test host names resolve to.
const LOOPBACK: [u8; 4] = [127, 0, 0, 1];
const SRV: u16 = 33;
const A: u16 = 1;

/// Client ports of the members, set once they are running.
static CLIENT_PORTS: OnceLock<[u16; 3]> = OnceLock::new();
/// Client ports of two TLS servers. Only the first has a certificate for the discovery domain.
static SECURE_PORTS: OnceLock<[u16; 2]> = OnceLock::new();
const HOSTS: [&str; 3] = ["a.x.org", "b.x.org", "c.x.org"];

/// Returns the hosts and ports of the SRV records for `name`.
fn zone(name: &str) -> Vec<(&'static str, u16)> {
    match name {
        "_etcd-server._tcp.x.org" => vec![("a.x.org", 2380), ("b.x.org", 2381), ("c.x.org", 2382)],
        "_etcd-server-alone._tcp.x.org" => vec![("a.x.org", 2380)],
        "_etcd-client-second._tcp.x.org" => {
            CLIENT_PORTS.get().map(|ports| ("b.x.org", ports[1])).into_iter().collect()
        }
        "_etcd-client-ssl-secure._tcp.x.org" => {
            HOSTS.into_iter().zip(SECURE_PORTS.get().into_iter().flatten().copied()).collect()
        }
        "_etcd-client._tcp.x.org" => {
            HOSTS.into_iter().zip(CLIENT_PORTS.get().into_iter().flatten().copied()).collect()
        }
        _ => Vec::new(),
    }
}

fn encoded(name: &str) -> Vec<u8> {
    let labels =
        name.split('.').flat_map(|label| [&[label.len() as u8][..], label.as_bytes()].concat());
    labels.chain([0]).collect()
}

/// Returns the lowercase name in a DNS query and the offset at which the question section ends.
fn parse_question(message: &[u8]) -> (String, usize) {
    let (mut labels, mut offset) = (Vec::new(), 12);
    while message[offset] != 0 {
        let end = offset + 1 + usize::from(message[offset]);
        labels.push(String::from_utf8_lossy(&message[offset + 1..end]).to_ascii_lowercase());
        offset = end;
    }
    (labels.join("."), offset + 5)
}

fn dns_response(message: &[u8]) -> Vec<u8> {
    let (name, end) = parse_question(message);
    let kind = u16::from_be_bytes([message[end - 4], message[end - 3]]);
    let record = |data: Vec<u8>| {
        let length = u16::try_from(data.len()).expect("the length is out of range").to_be_bytes();
        [&encoded(&name), &kind.to_be_bytes()[..], &[0, 1, 0, 0, 0, 1], &length, &data].concat()
    };
    let service = |(host, port): &(&str, u16)| {
        record([&[0, 1, 0, 1], &port.to_be_bytes()[..], &encoded(host)].concat())
    };
    let is_host = HOSTS.contains(&name.as_str());
    let records: Vec<Vec<u8>> = match kind {
        SRV => zone(&name).iter().map(service).collect(),
        A if is_host => vec![record(LOOPBACK.to_vec())],
        _ => Vec::new(),
    };
    let unknown = u8::from(records.is_empty() && !is_host) * 3;
    let head =
        [message[0], message[1], 0x81, 0x80 | unknown, 0, 1, 0, records.len() as u8, 0, 0, 0, 0];
    [&head[..], &message[12..end], &records.concat()].concat()
}

fn name_server() {
    let socket = UdpSocket::bind((std::net::Ipv4Addr::from(LOOPBACK), 53))
        .expect("port 53 should be free in a new network namespace");
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            socket
                .send_to(&dns_response(&buffer[..length]), from)
                .expect("failed to send the DNS response");
        }
    });
}

fn output(command: &mut Command) -> Option<Output> {
    command.output().ok()
}

/// Returns a command that runs `program` as root in new user, mount and network namespaces.
fn unshared_command(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "--net"]).arg(program);
    command
}

#[test]
fn cluster_bootstraps_through_dns_srv() {
    if std::env::var_os(INSIDE).is_some() {
        return run_in_namespace();
    }
    let supported = output(unshared_command(Path::new("ip")).args(["link", "set", "lo", "up"]))
        .is_some_and(|o| o.status.success());
    if !supported {
        return oxetcd_e2e::skipped!("this user cannot create namespaces");
    }
    let test = std::env::current_exe().expect("a running test has a path");
    let mut command = unshared_command(&test);
    command
        .args(["--exact", TEST, "--nocapture"])
        .env(INSIDE, "1")
        .env("OXETCD_BIN", oxetcd_binary());
    // Build the binaries now, so that no build runs inside the namespaces.
    command.env("OXETCD_PROGRAMS", programs_dir());
    let run = output(&mut command).expect("failed to run unshare");
    assert!(run.status.success(), "{}\n{}", text(&run.stdout), text(&run.stderr));
    assert!(text(&run.stdout).contains(" 1 passed;"), "no test is named {TEST}");
}

fn run_in_namespace() {
    let dir = TempDir::for_cluster("dns");
    let resolv = dir.join("resolv.conf");
    std::fs::write(&resolv, "nameserver 127.0.0.1\n").expect("failed to write the file");
    let steps = [
        Command::new("ip").args(["link", "set", "lo", "up"]).status(),
        Command::new("mount").arg("--bind").arg(&resolv).arg("/etc/resolv.conf").status(),
    ];
    assert!(
        steps.into_iter().all(|step| step.is_ok_and(|status| status.success())),
        "the namespace can't be set up"
    );
    name_server();
    check_discovery_errors(&dir);
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    let second = go.unwrap_or_else(oxetcd_binary);
    let binaries = [oxetcd_binary(), second, oxetcd_binary()];
    let launches = [0, 1, 2].map(|n| member(&dir, n, &binaries[n], &[]));
    let cluster = Cluster::start(&launches).unwrap_or_else(|r| panic!("{r}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("failed to build the tokio runtime");
    runtime.block_on(check_membership(&cluster));
    runtime.block_on(check_proxy_discovery(&cluster));
    check_proxy_endpoint_validation(&dir);
    check_etcdctl_discovery(&cluster);
}

/// Checks that etcdctl discovers endpoints from SRV records.
fn check_etcdctl_discovery(cluster: &Cluster) {
    let etcdctl = |line: &str| {
        let result = output(Command::new(programs_dir().join("etcdctl")).args(line.split(' ')))
            .expect("failed to run the command");
        (result.status.code(), text(&result.stdout), text(&result.stderr))
    };
    let (code, out, err) = etcdctl("-d x.org put by dns");
    assert_eq!((code, out.as_str()), (Some(0), "OK\n"), "{err}");
    let second = format!("http://b.x.org:{}", cluster.members[1].launch().client_port);
    let (code, out, err) =
        etcdctl("--discovery-srv=x.org --discovery-srv-name=second endpoint health");
    assert!(code == Some(0) && out.starts_with(&format!("{second} is healthy")), "{out}{err}");
    // Discovered endpoints without TLS cannot be verified against the domain, so etcdctl ignores
    // them and uses `--endpoints`.
    let (code, _, err) = etcdctl(
        "-d x.org --insecure-discovery=false --endpoints=127.0.0.1:1 --command-timeout=1s get by",
    );
    assert!(
        code == Some(1)
            && err.contains(&format!("ignoring discovered insecure endpoint \"{second}\"")),
        "{err}"
    );
    let (code, _, err) = etcdctl("-d y.org get by");
    assert!(code == Some(1) && err.contains("lookup _etcd-client._tcp.y.org"), "{err}");
}

/// Checks that the gRPC proxy and the gateway discover client endpoints from SRV records.
async fn check_proxy_discovery(cluster: &Cluster) {
    let port = |n: usize| cluster.members[n].launch().client_port;
    CLIENT_PORTS.set([0, 1, 2].map(port)).expect("the ports should be set only once");
    let second = ["--discovery-srv=x.org", "--insecure-discovery", "--discovery-srv-name=second"];
    let proxy = Proxy::start(&oxetcd_binary(), "grpc-proxy", &second, "started gRPC proxy");
    assert!(proxy.log().contains("b.x.org") && !proxy.log().contains("a.x.org"), "{}", proxy.log());
    let flags = ["--discovery-srv=x.org", "--insecure-discovery"];
    for (kind, ready) in
        [("grpc-proxy", "started gRPC proxy"), ("gateway", "ready to proxy client requests")]
    {
        let proxy = Proxy::start(&oxetcd_binary(), kind, &flags, ready);
        let client = Wire::retrying(&proxy.url());
        let _: pb::PutResponse =
            client.unary(request::PUT, &request::put("through", kind)).await.expect("put failed");
        let found: pb::RangeResponse = client
            .unary(request::RANGE, &request::get("through"))
            .await
            .expect("range request failed");
        assert_eq!(found.kvs[0].value, kind.as_bytes());
        for n in 0..3 {
            let endpoint = format!("{}.x.org:{}", ["a", "b", "c"][n], port(n));
            assert!(proxy.log().contains(&endpoint), "{kind}: no {endpoint} in {}", proxy.log());
        }
    }
}

/// Checks that, by default, proxies use only discovered endpoints with a certificate for the domain
/// from a trusted CA.
fn check_proxy_endpoint_validation(dir: &TempDir) {
    let ca = TestCa::new(dir.path(), "ca");
    let members = [("right", "x.org"), ("wrong", "y.org")].map(|(name, domain)| {
        let pair = ca
            .issue(&CertSpec::both(name, "etcd", &["127.0.0.1", domain]))
            .flags("cert-file", "key-file");
        let launch = Launch::new(&oxetcd_binary(), &dir.join(name)).with_tls(true, false);
        launch.with_flags(&[pair[0].as_str(), pair[1].as_str()]).start()
    });
    let ports = [0, 1].map(|n: usize| members[n].launch().client_port);
    SECURE_PORTS.set(ports).expect("the ports should be set only once");
    let ca = format!("--trusted-ca-file={}", ca.file());
    let flags = ["--discovery-srv=x.org", "--discovery-srv-name=secure", &ca];
    let log =
        Proxy::start(&oxetcd_binary(), "gateway", &flags, "ready to proxy client requests").log();
    let line = log.lines().find(|line| line.contains("failed to validate discovered endpoints"));
    let line = line.unwrap_or_else(|| panic!("no endpoint was rejected: {log}"));
    let [right, wrong] =
        [format!("https://a.x.org:{}", ports[0]), format!("https://b.x.org:{}", ports[1])];
    let accepted = format!("\"endpoints\":[\"{right}\"]");
    assert!(
        line.contains(&accepted) && line.contains(&wrong),
        "only {right} should be accepted: {line}"
    );
}

/// Returns the launch configuration of member `n` (a, b or c), using the peer port from its SRV
/// record.
fn member(dir: &TempDir, n: usize, binary: &Path, extra_flags: &[&str]) -> Launch {
    let name = ["a", "b", "c"][n];
    let mut launch = Launch::new(binary, &dir.join(name));
    launch.peer_port = [2380, 2381, 2382][n];
    launch.initial_cluster = false;
    let url = format!("--initial-advertise-peer-urls=http://{name}.x.org:{}", launch.peer_port);
    launch
        .with_flags(&[&format!("--name={name}"), "--discovery-srv=x.org", &url])
        .with_flags(extra_flags)
}

fn check_discovery_errors(dir: &TempDir) {
    for (flag, expected) in [
        ("--discovery-srv=y.org", "lookup _etcd-server._tcp.y.org on 127.0.0.1:53: no such host"),
        ("--discovery-srv-name=none", "error querying DNS SRV records for _etcd-server-ssl-none"),
        ("--name=d", "cannot find local etcd member \\\"d\\\" in SRV records"),
    ] {
        let n = if flag == "--name=d" { 1 } else { 0 };
        let mut extra_flags = vec![flag];
        // To make member b miss its own SRV record, use `--discovery-srv-name=alone`, for which the
        // fake DNS server lists only member a.
        extra_flags.extend((n == 1).then_some("--discovery-srv-name=alone"));
        match member(dir, n, &oxetcd_binary(), &extra_flags).try_start() {
            Err(failure) => {
                assert!(failure.log.contains(expected), "{flag}: no {expected:?} in {failure}")
            }
            Ok(server) => panic!("{flag}: the server started unexpectedly; log:\n{}", server.log()),
        }
    }
}

async fn check_membership(cluster: &Cluster) {
    let client = Wire::retrying(&cluster.members[1].client_url());
    let _: pb::PutResponse =
        client.unary(request::PUT, &request::put("k", "v")).await.expect("put failed");
    let client = Wire::retrying(&cluster.members[2].client_url());
    let list: pb::MemberListResponse = client
        .unary("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest { linearizable: true })
        .await
        .expect("failed to list members");
    let mut urls: Vec<&str> =
        list.members.iter().flat_map(|m| &m.peer_ur_ls).map(String::as_str).collect();
    urls.sort_unstable();
    assert_eq!(urls, ["http://a.x.org:2380", "http://b.x.org:2381", "http://c.x.org:2382"]);
}
