//! Tests `etcd grpc-proxy` with TLS on both sides, with per-user authentication, and with invalid
//! flags.

use crate::tools::{ToolOutput, our_etcdctl, retry_on_election, run_tool};
use oxetcd_e2e::certs::{CertPair, CertSpec, TestCa};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Proxy, Server, assert_output_matches_go, run, text};
use oxetcd_e2e::temp::TempDir;
use std::path::Path;
use std::process::Command;

const LOCAL_HOSTS: &[&str] = &["localhost", "127.0.0.1"];
const READY: &str = "started gRPC proxy";

/// A member that requires client certificates, with its CA and certificates with and without a
/// common name.
struct Fixture {
    dir: TempDir,
    ca: TestCa,
    nameless: CertPair,
    named: CertPair,
    server: Server,
}

impl Fixture {
    fn new(label: &str) -> Fixture {
        let dir = TempDir::for_cluster(label);
        let ca = TestCa::new(dir.path(), "etcd-ca");
        let own = ca.issue(&CertSpec::both("server", "etcd", LOCAL_HOSTS));
        let [cert, key] = own.flags("cert-file", "key-file");
        let trust = format!("--trusted-ca-file={}", ca.file());
        let launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_tls(true, false);
        let server = launch.with_flags(&[&cert, &key, &trust, "--client-cert-auth=true"]).start();
        let nameless = ca.issue(&CertSpec::both("nameless", "", LOCAL_HOSTS));
        let named = ca.issue(&CertSpec::both("named", "root", LOCAL_HOSTS));
        Fixture { dir, ca, nameless, named, server }
    }

    /// Returns the flags that make the proxy connect to the member with the given client
    /// certificate.
    fn upstream_flags(&self, pair: &CertPair) -> Vec<String> {
        let [cert, key] = pair.flags("cert", "key");
        vec![
            format!("--endpoints={}", self.server.client_url()),
            format!("--cacert={}", self.ca.file()),
            cert,
            key,
        ]
    }

    fn start(&self, flags: Vec<String>) -> Proxy {
        let flags: Vec<String> =
            self.upstream_flags(&self.nameless).into_iter().chain(flags).collect();
        Proxy::start(
            &oxetcd_binary(),
            "grpc-proxy",
            &flags.iter().map(String::as_str).collect::<Vec<_>>(),
            READY,
        )
    }
}

fn ctl(dir: &Path, endpoint: &str, flags: &[String], line: &str) -> ToolOutput {
    let endpoint = format!("--endpoints={endpoint}");
    let words = line.split(' ').map(str::to_owned);
    let arguments: Vec<String> =
        [endpoint].into_iter().chain(flags.iter().cloned()).chain(words).collect();
    run_tool(&our_etcdctl(), dir, &[], &arguments, b"")
}

fn ctl_ok(dir: &Path, endpoint: &str, flags: &[String], line: &str) -> String {
    let output = retry_on_election(|| ctl(dir, endpoint, flags, line));
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.out
}

#[test]
fn proxy_rejects_own_client_certificate_with_common_name() {
    let fixture = Fixture::new("proxy-cn");
    let flags = fixture.upstream_flags(&fixture.named);
    let mut command = Command::new(oxetcd_binary());
    let output =
        run(command.args(["grpc-proxy", "start", "--listen-addr=127.0.0.1:0"]).args(&flags));
    assert_eq!(output.status.code(), Some(1));
    let expected =
        format!("cert has non empty Common Name (root): {}", fixture.named.cert.display());
    assert!(text(&output.stderr).contains(&expected), "{}", text(&output.stderr));
}

#[test]
fn mutual_tls_works_on_both_sides_of_proxy() {
    let fixture = Fixture::new("proxy-tls");
    let dir = fixture.dir.path();
    let plain = fixture.start(Vec::new());
    assert_eq!(ctl_ok(dir, plain.address(), &[], "put a b"), "OK\n");
    // The proxy's clients use a separate CA, and one of their certificates is revoked.
    let ca = TestCa::new(dir, "proxy-ca");
    let own = ca.issue(&CertSpec::both("proxy", "proxy", LOCAL_HOSTS));
    let (good, bad) =
        (ca.issue(&CertSpec::client("good", "x")), ca.issue(&CertSpec::client("bad", "y")));
    let [cert, key] = own.flags("cert-file", "key-file");
    let flags = vec![
        cert,
        key,
        format!("--trusted-ca-file={}", ca.file()),
        format!("--client-crl-file={}", ca.revoke("proxy", &[&bad]).display()),
    ];
    let proxy = fixture.start(flags);
    let url = format!("https://{}", proxy.address());
    let cert_flags = |pair: &CertPair| {
        let [cert, key] = pair.flags("cert", "key");
        vec![format!("--cacert={}", ca.file()), cert, key]
    };
    assert_eq!(ctl_ok(dir, &url, &cert_flags(&good), "get a --print-value-only"), "b\n");
    let refused = ctl(dir, &url, &cert_flags(&bad), "get a --command-timeout=2s");
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(proxy.wait_for_log("rejected connection on client endpoint"), "{}", proxy.log());
    let without_cert =
        ctl(dir, &url, &[format!("--cacert={}", ca.file())], "get a --command-timeout=2s");
    assert_eq!(without_cert.code, Some(1), "{without_cert:?}");
}

#[test]
fn auto_tls_generates_certificate() {
    let fixture = Fixture::new("proxy-auto-tls");
    let dir = fixture.dir.path();
    let data = format!("--data-dir={}", fixture.dir.join("proxy").display());
    let proxy = fixture.start(vec!["--auto-tls".to_owned(), data]);
    let url = format!("https://{}", proxy.address());
    assert!(fixture.dir.join("proxy/fixtures/proxy/cert.pem").is_file());
    assert_eq!(ctl_ok(dir, &url, &["--insecure-skip-tls-verify".to_owned()], "put a b"), "OK\n");
}

#[test]
fn proxy_forwards_each_clients_identity() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("proxy-users");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let endpoints = format!("--endpoints={}", server.client_address());
    let proxy = Proxy::start(&oxetcd_binary(), "grpc-proxy", &[&endpoints], READY);
    let run_as = |user: &str, line: &str| {
        let flags: Vec<String> =
            if user.is_empty() { Vec::new() } else { vec![format!("--user={user}")] };
        ctl(dir.path(), proxy.address(), &flags, line)
    };
    let succeeds = |user: &str, line: &str| {
        let output = run_as(user, line);
        assert_eq!(output.code, Some(0), "{user}: {line}: {output:?}");
        output.out
    };
    let refused = |user: &str, line: &str, reason: &str| {
        let output = run_as(user, line);
        assert!(
            output.code != Some(0) && output.err.contains(reason),
            "{user}: {line}: {output:?}"
        );
    };
    succeeds("", "put mine 1");
    succeeds("", "put other 2");
    // While auth is disabled, the proxy caches this serializable read for all clients.
    assert_eq!(succeeds("", "get other --consistency=s --print-value-only"), "2\n");
    for line in [
        "user add root:r",
        "user grant-role root root",
        "role add reader",
        "role grant-permission reader readwrite mine",
        "user add alice:a",
        "user grant-role alice reader",
        "auth enable",
    ] {
        succeeds("", line);
    }
    // Once auth is enabled, the cached response must not bypass permission checks.
    refused("", "get other --consistency=s", "etcdserver: user name is empty");
    assert_eq!(succeeds("alice:a", "get mine --print-value-only"), "1\n");
    assert_eq!(succeeds("alice:a", "get mine --consistency=s --print-value-only"), "1\n");
    for line in ["get other", "get other --consistency=s", "put other 3", "del other"] {
        refused("alice:a", line, "etcdserver: permission denied");
    }
    refused("alice:a", "watch other", "permission denied");
    refused("", "put mine 2", "etcdserver: user name is empty");
    assert_eq!(succeeds("root:r", "get other --consistency=s --print-value-only"), "2\n");
}

#[test]
fn flag_errors_match_go() {
    let lines: &[(&str, i32, &str)] = &[
        (
            "grpc-proxy",
            0,
            "Use \"etcd grpc-proxy [command] --help\" for more information about a command.",
        ),
        ("grpc-proxy --help", 0, "grpc-proxy related command"),
        (
            "grpc-proxy start --help",
            0,
            "--max-concurrent-streams uint32           Maximum concurrent streams",
        ),
        ("grpc-proxy start --bogus", 1, "unknown flag: --bogus"),
        ("grpc-proxy start --resolver-prefix=x", 1, "invalid resolver-ttl 0"),
        ("grpc-proxy start --resolver-ttl=3", 1, "invalid resolver-prefix \"\""),
        (
            "grpc-proxy start --resolver-ttl=3 --resolver-prefix=x --advertise-client-url=",
            1,
            "invalid advertise-client-url \"\"",
        ),
        (
            "grpc-proxy start --tls-min-version=x",
            1,
            "tls-min-version is invalid: unexpected TLS version \"x\" (must be one of: TLS1.2, \
             TLS1.3)",
        ),
        (
            "grpc-proxy start --tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
            1,
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            "grpc-proxy start --tls-min-version=TLS1.3 \
             --listen-cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            1,
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        ("grpc-proxy start --max-concurrent-streams=4294967296", 1, "value out of range"),
        (
            "grpc-proxy start --auto-tls --self-signed-cert-validity=0",
            1,
            "selfSignedCertValidity is invalid,it should be greater than 0",
        ),
        (
            "grpc-proxy start --listen-addr=127.0.0.1",
            1,
            "listen tcp: address 127.0.0.1: missing port in address",
        ),
    ];
    assert_output_matches_go(lines);
}
