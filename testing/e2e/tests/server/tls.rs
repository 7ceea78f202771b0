//! Tests which TLS clients and peers are accepted, in comparison with Go etcd and Go etcdctl. The
//! tests generate their own certificates.

mod deployments;
mod revocation;
mod verification;
mod waiting;

use crate::tools::{ToolOutput, our_etcdctl, retry_on_election, run_tool};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertPair, CertSpec, CertUsage, TestCa};
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::latency;
use oxetcd_e2e::paths::{Reference, env_count, oxetcd_binary, source};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConnection, StreamOwned};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

const LOCAL_HOSTS: &[&str] = &["localhost", "127.0.0.1"];

/// A test CA with one server certificate and one client certificate.
struct Pki {
    dir: TempDir,
    ca: TestCa,
    server: CertPair,
    client: CertPair,
}

impl Pki {
    fn new(label: &str) -> Pki {
        let dir = TempDir::for_cluster(label);
        let ca = TestCa::new(dir.path(), "etcd-ca");
        let server = ca.issue(&CertSpec::both("server", "etcd", LOCAL_HOSTS));
        let client = ca.issue(&CertSpec::client("client", "root"));
        Pki { dir, ca, server, client }
    }

    /// Returns the server flags that kubeadm uses for mutual TLS on the client port.
    fn server_flags(&self) -> Vec<String> {
        let trust = format!("--trusted-ca-file={}", self.ca.file());
        let flags = self.server.flags("cert-file", "key-file").into_iter();
        flags.chain([trust, "--client-cert-auth=true".to_owned()]).collect()
    }

    /// Returns the server flags that kubeadm uses for mutual TLS on the peer port.
    fn peer_flags(&self, pair: &CertPair) -> Vec<String> {
        let trust = format!("--peer-trusted-ca-file={}", self.ca.file());
        let flags = pair.flags("peer-cert-file", "peer-key-file").into_iter();
        flags.chain([trust, "--peer-client-cert-auth=true".to_owned()]).collect()
    }

    fn launch(&self, binary: &Path, data: &str, flags: &[String]) -> Launch {
        with_flags(Launch::new(binary, &self.dir.join(data)).with_tls(true, false), flags)
    }

    /// Returns the etcdctl flags that trust this CA and present the certificate `pair`.
    fn client_flags(&self, pair: &CertPair) -> Vec<String> {
        let [cert, key] = pair.flags("cert", "key");
        vec![format!("--cacert={}", self.ca.file()), cert, key]
    }
}

fn with_flags(launch: Launch, flags: &[String]) -> Launch {
    launch.with_flags(&flags.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Runs an etcdctl command against `endpoints` with the given TLS flags.
fn ctl(program: &Path, dir: &Path, endpoints: &str, flags: &[String], line: &str) -> ToolOutput {
    let endpoints = format!("--endpoints={endpoints}");
    let line = line.split(' ').map(str::to_owned);
    let arguments: Vec<String> =
        [endpoints].into_iter().chain(flags.iter().cloned()).chain(line).collect();
    run_tool(program, dir, &[], &arguments, b"")
}

fn ctl_ok(program: &Path, dir: &Path, endpoints: &str, flags: &[String], line: &str) -> String {
    let output = retry_on_election(|| ctl(program, dir, endpoints, flags, line));
    assert_eq!(output.code, Some(0), "{} {flags:?} {line}: {output:?}", program.display());
    output.out
}

/// Runs etcdctl and asserts that it fails to connect. etcdctl retries until its timeout and then
/// reports the last connection error. If a stalled machine let no attempt finish, this retries with
/// a longer timeout.
fn assert_connection_fails(
    program: &Path,
    dir: &Path,
    endpoints: &str,
    flags: &[String],
    line: &str,
) -> ToolOutput {
    let attempts = [1, 2, 4, 8, 16].map(|seconds| format!("--command-timeout={seconds}s {line}"));
    let mut output = attempts.iter().map(|line| ctl(program, dir, endpoints, flags, line));
    let conclusive = output
        .find(|output| output.code != Some(1) || output.err.contains("latest balancer error: "));
    let output = conclusive.unwrap_or_else(|| {
        panic!("{} {flags:?} {line}: no connection attempt finished", program.display())
    });
    assert_eq!(output.code, Some(1), "{} {flags:?} {line}: {output:?}", program.display());
    output
}

/// Returns oxetcd's binary for `name`, followed by Go's if it is available.
fn programs(name: &str) -> Vec<PathBuf> {
    let ours = if name == "etcd" { oxetcd_binary() } else { our_etcdctl() };
    let go = Reference::find().map(|reference| reference.program("3.7", name));
    [ours].into_iter().chain(go).collect()
}

/// Returns an iterator that starts oxetcd and then, if available, Go etcd, each with `flags` and
/// TLS on its client port.
fn servers(pki: &Pki, flags: Vec<String>) -> impl Iterator<Item = Server> + '_ {
    programs("etcd")
        .into_iter()
        .enumerate()
        .map(move |(n, etcd)| pki.launch(&etcd, &format!("data{n}"), &flags).start())
}

fn assert_logged(server: &Server, text: &str) {
    assert!(server.wait_for_log(text, CLUSTER_TIMEOUT), "no {text} in\n{}", server.log());
}

#[test]
fn client_certificate_verification_matches_go() {
    oxetcd_e2e::long_test!();
    let pki = Pki::new("tls-clients");
    let other_ca = TestCa::new(pki.dir.path(), "other-ca");
    let good: Vec<CertPair> = vec![
        pki.client.clone(),
        pki.server.clone(),
        pki.ca.issue(&CertSpec { is_ca: true, ..CertSpec::client("signer", "root") }),
    ];
    let bad: Vec<(CertPair, &str)> = vec![
        (
            other_ca.issue(&CertSpec::client("stranger", "root")),
            "x509: certificate signed by unknown authority",
        ),
        (
            pki.ca.issue(&CertSpec { expired: true, ..CertSpec::client("late", "root") }),
            "x509: certificate has expired",
        ),
        (
            pki.ca.issue(&CertSpec {
                purpose: CertUsage::Server,
                ..CertSpec::client("wrong", "root")
            }),
            "x509: certificate specifies an incompatible key usage",
        ),
    ];
    let dir = pki.dir.path();
    for (n, etcd) in programs("etcd").iter().enumerate() {
        let server = pki.launch(etcd, &format!("data{n}"), &pki.server_flags()).start();
        let port = server.launch().client_port;
        for etcdctl in &programs("etcdctl") {
            for pair in &good {
                // Include an endpoint without a scheme, for which the certificate flags imply TLS.
                for url in [
                    server.client_url(),
                    format!("127.0.0.1:{port}"),
                    format!("https://localhost:{port}"),
                ] {
                    assert_eq!(
                        ctl_ok(etcdctl, dir, &url, &pki.client_flags(pair), "put a b"),
                        "OK\n"
                    );
                }
            }
            let refused = |flags: &[String], reason: &str| {
                assert_connection_fails(etcdctl, dir, &server.client_url(), flags, "get a");
                assert_logged(&server, reason);
            };
            for (pair, reason) in &bad {
                refused(&pki.client_flags(pair), reason);
            }
            refused(
                &[format!("--cacert={}", pki.ca.file())],
                "tls: client didn't provide a certificate",
            );
            let wrong_ca = [
                vec![format!("--cacert={}", other_ca.file())],
                pki.client_flags(&pki.client)[1..].to_vec(),
            ]
            .concat();
            refused(&wrong_ca, "remote error: tls: ");
        }
        let mut plain = TcpStream::connect(server.client_address()).expect("failed to connect");
        plain.write_all(b"GET /version HTTP/1.1\r\n\r\n").expect("write failed");
        assert_logged(&server, "rejected connection on client endpoint");
        assert_logged(&server, "tls: first record does not look like a TLS handshake");
    }
}

#[test]
fn server_certificate_for_wrong_host_is_rejected() {
    oxetcd_e2e::long_test!();
    let pki = Pki::new("tls-host");
    let wrong_host = pki.ca.issue(&CertSpec::both("elsewhere", "etcd", &["127.0.0.1"]));
    let flags: Vec<String> = wrong_host.flags("cert-file", "key-file").into();
    for (n, etcd) in programs("etcd").iter().enumerate() {
        let server = pki.launch(etcd, &format!("data{n}"), &flags).start();
        let url = format!("https://localhost:{}", server.launch().client_port);
        let trust = vec![format!("--cacert={}", pki.ca.file())];
        for etcdctl in &programs("etcdctl") {
            let output = assert_connection_fails(etcdctl, pki.dir.path(), &url, &trust, "get a");
            let text =
                "x509: certificate is not valid for any names, but wanted to match localhost";
            assert!(output.err.contains(text), "{}: {output:?}", etcdctl.display());
            let skip_verify = vec!["--insecure-skip-tls-verify".to_owned()];
            assert_eq!(ctl_ok(etcdctl, pki.dir.path(), &url, &skip_verify, "put a b"), "OK\n");
            assert_eq!(
                ctl_ok(etcdctl, pki.dir.path(), &server.client_url(), &trust, "put a b"),
                "OK\n"
            );
        }
    }
}

#[test]
fn tls_and_plain_text_share_a_port_and_a_socket_file() {
    let pki = Pki::new("tls-shared");
    let url =
        |scheme: &str, launch: &Launch| format!("{scheme}://127.0.0.1:{}", launch.client_port);
    let launch = pki.launch(&oxetcd_binary(), "data", &pki.server_flags());
    let both = format!("--listen-client-urls={},{}", url("http", &launch), url("https", &launch));
    // Also pass peer certificates although the peer URL is plain HTTP, to trigger the "ignoring key
    // and cert files" warnings that are checked below.
    let server = with_flags(launch, &[vec![both], pki.peer_flags(&pki.server)].concat()).start();
    let dir = pki.dir.path();
    for etcdctl in &programs("etcdctl") {
        let (plain, encrypted) = (url("http", server.launch()), url("https", server.launch()));
        assert_eq!(ctl_ok(etcdctl, dir, &plain, &[], "put a b"), "OK\n");
        assert_eq!(
            ctl_ok(etcdctl, dir, &encrypted, &pki.client_flags(&pki.client), "get a"),
            "a\nb\n"
        );

        // The log line of a failed request says whether it was encrypted.
        let refused = ctl(etcdctl, dir, &plain, &[], "get a --rev=100");
        assert!(refused.err.contains("AuthInfo: 'insecure'"), "{refused:?}");

        let flags = pki.client_flags(&pki.client);
        let refused = ctl(etcdctl, dir, &encrypted, &flags, "get a --rev=100");
        assert!(refused.err.contains("AuthInfo: 'tls'"), "{refused:?}");
    }
    for warning in [
        "scheme is http or unix while key and cert files are present; ignoring key and cert files",
        "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth \
         for this URL",
        "scheme is HTTP while key and cert files are present; ignoring key and cert files",
        "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for \
         this URL",
    ] {
        assert_logged(&server, warning);
    }
    let socket = pki.dir.join("localhost:7");
    let flags = pki.server_flags();
    let launch = pki.launch(&oxetcd_binary(), "data2", &flags);
    let listen = format!("--listen-client-urls=unixs://{}", socket.display());
    let _server = with_flags(launch, &[listen]).start();
    let url = format!("unixs://{}", socket.display());
    for etcdctl in &programs("etcdctl") {
        assert_eq!(ctl_ok(etcdctl, dir, &url, &pki.client_flags(&pki.client), "put a b"), "OK\n");
    }
}

#[test]
fn min_and_max_tls_versions_are_enforced() {
    let pki = Pki::new("tls-versions");
    let (old, new): (Version, Version) = (&rustls::version::TLS12, &rustls::version::TLS13);
    for (flag, expected) in
        [("--tls-min-version=TLS1.3", [false, true]), ("--tls-max-version=TLS1.2", [true, false])]
    {
        for binary in &programs("etcd") {
            let dir = format!("data-{}-{}", &flag[6..9], binary == &oxetcd_binary());
            let server =
                with_flags(pki.launch(binary, &dir, &pki.server_flags()), &[flag.to_owned()])
                    .start();
            let handshake_succeeds = |version| {
                let mut stream = dial(&pki, &pki.client, &server, &[version]);
                while stream.conn.is_handshaking() {
                    if stream.conn.complete_io(&mut stream.sock).is_err() {
                        return false;
                    }
                }
                true
            };
            assert_eq!(
                [handshake_succeeds(old), handshake_succeeds(new)],
                expected,
                "{flag}: {}",
                binary.display()
            );
        }
    }
}

#[test]
fn metrics_and_http_listeners_reject_grpc_over_tls() {
    let pki = Pki::new("tls-offers");
    let local_url = |port: u16| format!("https://127.0.0.1:{port}");
    for (n, etcd) in programs("etcd").iter().enumerate() {
        let (metrics, http) = oxetcd_e2e::process::free_ports();
        let listeners = [
            format!("--listen-metrics-urls={}", local_url(metrics)),
            format!("--listen-client-http-urls={}", local_url(http)),
        ];
        let server = pki
            .launch(etcd, &format!("data{n}"), &[pki.server_flags(), listeners.into()].concat())
            .start();
        let (dir, cert_flags) = (pki.dir.path(), pki.client_flags(&pki.server));
        for etcdctl in &programs("etcdctl") {
            for port in [metrics, http] {
                let output = ctl(
                    etcdctl,
                    dir,
                    &local_url(port),
                    &cert_flags,
                    "--command-timeout=2s put a b",
                );
                assert_eq!(
                    output.code,
                    Some(1),
                    "{} at {port} of {}: {output:?}",
                    etcdctl.display(),
                    etcd.display()
                );
            }
            assert_eq!(ctl_ok(etcdctl, dir, &server.client_url(), &cert_flags, "get a"), "");
        }
    }
}

#[test]
fn client_cert_auth_uses_common_name_as_user() {
    let Some(reference) = Reference::find() else { return };
    let pki = Pki::new("tls-users");
    let alice = pki.ca.issue(&CertSpec::client("alice", "alice"));
    let server = pki.launch(&oxetcd_binary(), "data", &pki.server_flags()).start();
    let (url, dir) = (server.client_url(), pki.dir.path());
    let root = pki.client_flags(&pki.client);
    // Set up the users and roles with Go etcdctl.
    let etcdctl = reference.program("3.7", "etcdctl");
    for line in [
        "user add root:r",
        "user grant-role root root",
        "user add alice --no-password",
        "role add reader",
        "role grant-permission reader read a",
        "user grant-role alice reader",
        "auth enable",
        "put a b",
    ] {
        ctl_ok(&etcdctl, dir, &url, &root, line);
    }
    for etcdctl in &programs("etcdctl") {
        assert_eq!(ctl_ok(etcdctl, dir, &url, &pki.client_flags(&alice), "get a"), "a\nb\n");
        let output = ctl(etcdctl, dir, &url, &pki.client_flags(&alice), "put a c");
        assert!(output.err.contains("etcdserver: permission denied"), "{output:?}");
        // Password authentication takes precedence over the certificate's common name.
        assert_eq!(
            ctl_ok(etcdctl, dir, &url, &pki.client_flags(&alice), "--user=root:r put a b"),
            "OK\n"
        );
    }
}

#[test]
fn invalid_tls_config_fails_at_startup() {
    let pki = Pki::new("tls-start");
    let (cert, key) = (pki.server.cert.display().to_string(), pki.client.key.display().to_string());
    for (flags, text) in [
        (vec![], "TLS key/cert (--cert-file, --key-file) must be provided for client url https://"),
        (
            vec![format!("--cert-file={cert}")],
            "KeyFile and CertFile must both be present[key: , cert: ",
        ),
        (
            vec![format!("--cert-file={cert}"), format!("--key-file={key}")],
            "tls: private key does not match public key",
        ),
        (
            vec![format!("--cert-file={cert}"), "--key-file=no-such-file".to_owned()],
            "open no-such-file: no such file or directory",
        ),
        (
            [pki.server_flags(), vec!["--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA".to_owned()]]
                .concat(),
            "none of the cipher suites",
        ),
        (
            vec!["--auto-tls".to_owned(), "--self-signed-cert-validity=0".to_owned()],
            "selfSignedCertValidity is invalid",
        ),
    ] {
        let failure = pki
            .launch(&oxetcd_binary(), "data", &flags)
            .try_start()
            .expect_err("the server should fail to start");
        assert!(failure.code == Some(1) && failure.log.contains(text), "{flags:?}: {failure}");
    }
    let launch = Launch::new(&oxetcd_binary(), &pki.dir.join("data")).with_tls(false, true);
    let failure = launch.try_start().expect_err("the server should fail to start");
    let text = "KeyFile and CertFile are not presented";
    assert!(failure.code == Some(1) && failure.log.contains(text), "{failure}");
}

#[test]
fn etcdctl_refuses_wrong_files_with_code_128() {
    let pki = Pki::new("tls-ctl");
    let [cert, key] = pki.client.flags("cert", "key");
    let wrong = pki.server.key.display();
    for flags in [
        vec![cert.clone()],
        vec![cert.clone(), "--key=no-such-file".to_owned()],
        vec![cert.clone(), format!("--key={wrong}")],
        vec!["--cacert=no-such-file".to_owned()],
        vec![key, "--cert=".to_owned()],
    ] {
        for etcdctl in &programs("etcdctl") {
            let output = ctl(etcdctl, pki.dir.path(), "127.0.0.1:1", &flags, "get a");
            assert_eq!(output.code, Some(128), "{} {flags:?}: {output:?}", etcdctl.display());
        }
    }
}

#[test]
fn revocation_takes_effect_while_other_tls_files_are_broken() {
    let pki = Pki::new("tls-broken-files");
    let other = pki.ca.issue(&CertSpec::client("other", "other"));
    let crl = format!("--client-crl-file={}", pki.ca.revoke("clients", &[]).display());
    let flags = [pki.server_flags(), vec![crl]].concat();
    let server = pki.launch(&oxetcd_binary(), "data", &flags).start();

    // The clients get their own copy of the CA file.
    let ca_copy = pki.dir.join("ca-copy.crt");
    std::fs::copy(pki.ca.file(), &ca_copy).unwrap();
    let client_flags = |client| {
        [pki.client_flags(client), vec![format!("--cacert={}", ca_copy.display())]].concat()
    };

    pki.ca.revoke("clients", &[&other]);
    std::fs::remove_file(pki.ca.file()).unwrap();
    std::fs::write(&pki.server.key, "").unwrap();

    let dir = pki.dir.path();
    let url = server.client_url();
    assert_eq!(ctl_ok(&our_etcdctl(), dir, &url, &client_flags(&pki.client), "put a b"), "OK\n");
    assert_connection_fails(&our_etcdctl(), dir, &url, &client_flags(&other), "get a");
    assert_logged(&server, &format!("transport: certificate serial {:04x} revoked", other.serial));
}

#[test]
fn revocation_outlives_its_file_without_a_handshake_in_between() {
    let pki = Pki::new("tls-lost-crl");
    let list = pki.ca.revoke("clients", &[]);
    let flags = [pki.server_flags(), vec![format!("--client-crl-file={}", list.display())]];
    let server = pki.launch(&oxetcd_binary(), "data", &flags.concat()).start();

    pki.ca.revoke("clients", &[&pki.client]);
    assert_logged(&server, "reloaded TLS files");
    std::fs::remove_file(list).unwrap();

    let flags = pki.client_flags(&pki.client);
    assert_connection_fails(&our_etcdctl(), pki.dir.path(), &server.client_url(), &flags, "get a");
}

#[test]
fn crl_and_allowed_hostname_reject_clients() {
    oxetcd_e2e::long_test!();
    let pki = Pki::new("tls-revoked");
    let other = pki.ca.issue(&CertSpec::client("other", "other"));
    let list = pki.ca.revoke("clients", &[&other]);
    let crl = format!("--client-crl-file={}", list.display());
    let (dir, etcdctl) = (pki.dir.path(), our_etcdctl());
    let server =
        pki.launch(&oxetcd_binary(), "data", &[pki.server_flags(), vec![crl]].concat()).start();
    let url = server.client_url();
    assert_eq!(ctl_ok(&etcdctl, dir, &url, &pki.client_flags(&pki.client), "put a b"), "OK\n");
    assert_connection_fails(&etcdctl, dir, &url, &pki.client_flags(&other), "get a");
    assert_logged(&server, &format!("transport: certificate serial {:04x} revoked", other.serial));
    // Update the CRL while the member is running.
    pki.ca.revoke("clients", &[&pki.client]);
    assert_eq!(ctl_ok(&etcdctl, dir, &url, &pki.client_flags(&other), "get a"), "a\nb\n");
    assert_connection_fails(&etcdctl, dir, &url, &pki.client_flags(&pki.client), "get a");
    server.stop();

    let hostname = "--client-cert-allowed-hostname=good.example.com".to_owned();
    let server = pki
        .launch(&oxetcd_binary(), "data", &[pki.server_flags(), vec![hostname]].concat())
        .start();
    let named = pki.ca.issue(&CertSpec {
        purpose: CertUsage::Client,
        ..CertSpec::both("named", "x", &["good.example.com"])
    });
    assert_eq!(
        ctl_ok(&etcdctl, dir, &server.client_url(), &pki.client_flags(&named), "get a"),
        "a\nb\n"
    );
    assert_connection_fails(
        &etcdctl,
        dir,
        &server.client_url(),
        &pki.client_flags(&pki.client),
        "get a",
    );
    assert_logged(&server, "client certificate authentication failed");
    // As in Go etcd, a wildcard in `--client-cert-allowed-hostname` is not expanded. It matches
    // only a certificate that has the literal name `*.etcd.local`.
    server.stop();
    let hostname = "--client-cert-allowed-hostname=*.etcd.local".to_owned();
    let wild = pki.ca.issue(&CertSpec {
        purpose: CertUsage::Client,
        ..CertSpec::both("wild", "x", &["*.etcd.local"])
    });
    for etcd in programs("etcd") {
        let flags = [pki.server_flags(), vec![hostname.clone()]].concat();
        let server =
            pki.launch(&etcd, &format!("wild-{}", etcd == oxetcd_binary()), &flags).start();
        assert_eq!(
            ctl_ok(&etcdctl, dir, &server.client_url(), &pki.client_flags(&wild), "put a b"),
            "OK\n"
        );
        assert_connection_fails(
            &etcdctl,
            dir,
            &server.client_url(),
            &pki.client_flags(&named),
            "get a",
        );
    }
}

/// Starts a cluster with TLS between peers and plaintext client ports.
fn bootstrap(pki: &Pki, binaries: &[PathBuf], flags: impl Fn(usize) -> Vec<String>) -> TestCluster {
    TestCluster::bootstrap_with(binaries, pki.dir.path(), |n, launch| {
        with_flags(launch.with_tls(false, true), &flags(n))
    })
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("failed to build the tokio runtime").block_on(work)
}

#[test]
fn mixed_cluster_works_with_peer_tls() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let (go, ours) = (reference.program("3.7", "etcd"), oxetcd_binary());
    let pki = Pki::new("tls-mixed");
    let mut cluster =
        bootstrap(&pki, &[go.clone(), ours.clone(), ours.clone()], |_| pki.peer_flags(&pki.server));
    block_on(async {
        cluster.assert_consistent().await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.leader().await;
        cluster.assert_consistent().await;
        cluster.start(leader);
        cluster.assert_consistent().await;
        // Restart the Go etcd member as oxetcd, and the oxetcd members as Go etcd.
        for n in 0..3 {
            cluster.stop(n);
            let other = if n == 0 { &ours } else { &go };
            cluster.launch(n).binary = other.clone();
            cluster.start(n);
            cluster.assert_consistent().await;
        }
        // A joining member also fetches the cluster information over TLS.
        let launch = Launch::new(&ours, &pki.dir.join("joiner")).with_tls(false, true);
        cluster.join(0, with_flags(launch, &pki.peer_flags(&pki.server))).await;
        cluster.assert_consistent().await;
    });
}

/// Tests users and JWTs in a mixed oxetcd and Go etcd cluster with both client and peer TLS.
#[test]
fn auth_and_jwts_work_in_mixed_tls_cluster() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let pki = Pki::new("tls-auth");
    let keys = format!("{}/testdata/jwt/ec256", env!("CARGO_MANIFEST_DIR"));
    let tokens =
        format!("--auth-token=jwt,sign-method=ES256,pub-key={keys}.pub,priv-key={keys}.key");
    let extra_flags = [tokens, "--bcrypt-cost=4".to_owned()];
    let flags = [
        &pki.server.flags("cert-file", "key-file")[..],
        &pki.peer_flags(&pki.server),
        &extra_flags,
    ]
    .concat();
    let binaries = [reference.program("3.7", "etcd"), oxetcd_binary(), oxetcd_binary()];
    let cluster = TestCluster::bootstrap_with(&binaries, pki.dir.path(), |_, launch| {
        with_flags(launch.with_tls(true, true), &flags)
    });
    let (dir, trust) = (pki.dir.path(), vec![format!("--cacert={}", pki.ca.file())]);
    for line in [
        "user add root:r",
        "user grant-role root root",
        "user add alice:a",
        "role add reader",
        "role grant-permission reader read a",
        "user grant-role alice reader",
        "auth enable",
    ] {
        ctl_ok(&our_etcdctl(), dir, &cluster.url(0), &trust, line);
    }
    let token_of = |n: usize| {
        let login = r#"{"name":"alice","password":"a"}"#;
        let reply =
            post_over_tls(&pki, &pki.client, cluster.server(n), "/v3/auth/authenticate", login);
        let (_, token) = reply.split_once("\"token\":").unwrap_or_else(|| panic!("{reply}"));
        token.split('"').nth(1).expect("expected a JSON string").to_owned()
    };
    let signed = [0, 1].map(token_of);
    for etcdctl in &programs("etcdctl") {
        for url in cluster.urls() {
            assert_eq!(ctl_ok(etcdctl, dir, &url, &trust, "--user=root:r put a b"), "OK\n");
            assert_eq!(ctl_ok(etcdctl, dir, &url, &trust, "--user=alice:a get a"), "a\nb\n");
            let output =
                retry_on_election(|| ctl(etcdctl, dir, &url, &trust, "--user=alice:a put a c"));
            assert!(output.err.contains("etcdserver: permission denied"), "{output:?}");
            for token in &signed {
                let line = format!("--auth-jwt-token={token} get a");
                assert_eq!(ctl_ok(etcdctl, dir, &url, &trust, &line), "a\nb\n");
            }
        }
    }
}

#[test]
fn one_certificate_serves_three_members_and_their_clients() {
    let pki = Pki::new("tls-w1");
    let shared = pki.ca.issue(&CertSpec::both("shared", "kubernetes", LOCAL_HOSTS));
    let flags = |_| {
        let trust = format!("--trusted-ca-file={}", pki.ca.file());
        let clients = shared
            .flags("cert-file", "key-file")
            .into_iter()
            .chain([trust, "--client-cert-auth".to_owned()]);
        clients.chain(pki.peer_flags(&shared)).collect::<Vec<String>>()
    };
    let cluster = TestCluster::bootstrap_with(
        &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
        pki.dir.path(),
        |n, launch| with_flags(launch.with_tls(true, true), &flags(n)),
    );
    let urls = cluster.urls();
    let (dir, cert_flags) = (pki.dir.path(), pki.client_flags(&shared));
    for etcdctl in &programs("etcdctl") {
        assert_eq!(ctl_ok(etcdctl, dir, &urls.join(","), &cert_flags, "put name john"), "OK\n");
        for url in &urls {
            assert_eq!(ctl_ok(etcdctl, dir, url, &cert_flags, "get name"), "name\njohn\n");
        }
        let health = ctl_ok(etcdctl, dir, &urls.join(","), &cert_flags, "endpoint health");
        assert_eq!(health.matches("is healthy").count(), 3, "{health}");
    }
}

#[test]
fn auto_tls_generates_certificates_for_cluster() {
    let dir = TempDir::for_cluster("tls-w2");
    let with_auto_tls =
        |launch: Launch| launch.with_tls(true, true).with_flags(&["--auto-tls", "--peer-auto-tls"]);
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    let third = go.unwrap_or_else(oxetcd_binary);
    let cluster = TestCluster::bootstrap_with(
        &[oxetcd_binary(), oxetcd_binary(), third],
        dir.path(),
        |_, launch| with_auto_tls(launch),
    );
    for etcdctl in &programs("etcdctl") {
        let skip_verify = vec!["--insecure-skip-tls-verify".to_owned()];
        assert_eq!(
            ctl_ok(
                etcdctl,
                dir.path(),
                &cluster.urls().join(","),
                &skip_verify,
                "put mykey myvalue"
            ),
            "OK\n"
        );
        for n in 0..3 {
            // A self-signed certificate can be used as its own CA file.
            let self_signed = cluster.server(n).launch().data_dir.join("fixtures/client/cert.pem");
            let trust = vec![format!("--cacert={}", self_signed.display())];
            assert_eq!(
                ctl_ok(etcdctl, dir.path(), &cluster.url(n), &trust, "get mykey"),
                "mykey\nmyvalue\n"
            );
        }
    }
}

#[test]
fn peer_with_wrong_cn_wrong_ip_or_revoked_cert_is_rejected() {
    let pki = Pki::new("tls-peers");
    let named = pki.ca.issue(&CertSpec::both("named", "member", LOCAL_HOSTS));
    let crl = pki.ca.revoke("peers", &[&pki.server]);
    let wrong_host = pki.ca.issue(&CertSpec::both("elsewhere", "member", &["192.0.2.7"]));
    for (pair, rule, text) in [
        (
            &pki.server,
            "--peer-cert-allowed-cn=member".to_owned(),
            "client certificate authentication failed".to_owned(),
        ),
        (
            &pki.server,
            format!("--peer-crl-file={}", crl.display()),
            format!("transport: certificate serial {:04x} revoked", pki.server.serial),
        ),
        (
            &wrong_host,
            "--pre-vote=true".to_owned(),
            "certificate is valid for 192.0.2.7, not 127.0.0.1".to_owned(),
        ),
    ] {
        let server = with_flags(
            Launch::new(&oxetcd_binary(), &pki.dir.join("data")).with_tls(false, true),
            &[pki.peer_flags(&named), vec![rule]].concat(),
        )
        .start();
        // A joining member first fetches the member list from the peer port.
        let launch = Launch::new(&oxetcd_binary(), &pki.dir.join("other")).with_tls(false, true);
        let all = format!(
            "--initial-cluster=default={},b={}",
            server.launch().peer_url(),
            launch.peer_url()
        );
        let joins = ["--name=b".to_owned(), all, "--initial-cluster-state=existing".to_owned()];
        let failure =
            with_flags(launch, &[pki.peer_flags(pair), joins.into()].concat()).try_start();
        let failure = failure.expect_err("the joining member should be rejected");
        assert!(failure.log.contains("cannot fetch cluster info from peer urls"), "{failure}");
        assert_logged(&server, "rejected connection on peer endpoint");
        assert_logged(&server, &text);
        server.stop();
        for data in ["data", "other"] {
            let _ = std::fs::remove_dir_all(pki.dir.join(data));
        }
    }
}

/// A running `etcdctl watch` process and its output lines.
struct WatchProcess {
    child: Child,
    lines: std::sync::mpsc::Receiver<String>,
}

impl WatchProcess {
    fn start(url: &str, flags: &[String], key: &str) -> WatchProcess {
        let endpoints = format!("--endpoints={url}");
        let mut command = Command::new(our_etcdctl());
        command
            .arg(endpoints)
            .args(flags)
            .args(["watch", key])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut child = command.spawn().expect("failed to run the command");
        let (out, (sender, lines)) =
            (child.stdout.take().expect("stdio should be piped"), std::sync::mpsc::channel());
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        WatchProcess { child, lines }
    }

    /// Waits for the next put event and returns its value.
    fn value(&self) -> String {
        for want in ["PUT", ""] {
            let line = self.lines.recv_timeout(CLUSTER_TIMEOUT).expect("expected a watch event");
            assert!(line.starts_with(want), "{line}");
        }
        self.lines.recv_timeout(CLUSTER_TIMEOUT).expect("expected a watch event")
    }
}

impl Drop for WatchProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn ca_rotation_needs_no_restart_and_keeps_watches() {
    let pki = Pki::new("tls-rotate");
    let server = pki.launch(&oxetcd_binary(), "data", &pki.server_flags()).start();
    let (url, dir, etcdctl) = (server.client_url(), pki.dir.path(), our_etcdctl());
    let old = pki.client_flags(&pki.client);
    // Copy the CA file so that the old client keeps trusting the old CA.
    let kept = pki.dir.join("kept.crt");
    std::fs::copy(pki.ca.file(), &kept).expect("failed to copy the file");
    let old = [vec![format!("--cacert={}", kept.display())], old[1..].to_vec()].concat();
    let watch = WatchProcess::start(&url, &old, "k");
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    let mut first = 0;
    // Send puts until an event shows that the watch is established.
    while watch.lines.recv_timeout(Duration::from_millis(50)).is_err() {
        assert!(Instant::now() < deadline, "the watch received no event");
        first += 1;
        ctl_ok(&etcdctl, dir, &url, &old, &format!("put k v{first}"));
    }
    ctl_ok(&etcdctl, dir, &url, &old, "put k last");
    while watch.lines.recv_timeout(CLUSTER_TIMEOUT).expect("expected a watch event") != "last" {}

    // If the new key does not match the certificate, the server keeps using the previous pair.
    let key = std::fs::read(&pki.server.key).expect("failed to read the file");
    std::fs::copy(&pki.client.key, &pki.server.key).expect("failed to copy the file");
    ctl_ok(&etcdctl, dir, &url, &old, "put k a");
    assert_eq!(watch.value(), "a");
    assert_logged(&server, "failed to reload TLS files");
    std::fs::write(&pki.server.key, key).expect("failed to write the file");

    // Replace the CA and reissue the client and server certificates.
    let new = TestCa::new(dir, "etcd-ca");
    let client = new.issue(&CertSpec::client("client2", "root"));
    new.issue(&CertSpec::both("server", "etcd", LOCAL_HOSTS));
    assert_eq!(ctl_ok(&etcdctl, dir, &url, &pki.client_flags(&client), "put k b"), "OK\n");
    assert_eq!(watch.value(), "b");
    assert_logged(&server, "reloaded TLS files; new connections will use them");
    assert_connection_fails(&etcdctl, dir, &url, &old, "get k");
    ctl_ok(&etcdctl, dir, &url, &pki.client_flags(&client), "put k c");
    assert_eq!(watch.value(), "c");
}

const CLIENTS: usize = 4;

/// The certificate flags that the clients currently use, which the test changes under load.
struct ClientState {
    flags: Vec<String>,
    /// Number of successful calls per client since `flags` was last set.
    calls: [usize; CLIENTS],
}

/// Sets the stop flag on drop, so that a panic in one thread does not leave the others waiting.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Rotates the CA as in docs/manual/certificates.md, with both short-lived and long-lived clients.
/// The three steps are: trust both CAs, switch to certificates from the new CA, and stop trusting
/// the old CA.
#[test]
fn ca_rotation_under_load_fails_no_call_and_drops_no_watch() {
    oxetcd_e2e::long_test!();
    const WATCHES: usize = 8;
    let pki = Pki::new("tls-load");
    let (dir, etcdctl) = (pki.dir.path(), our_etcdctl());
    let new = TestCa::new(dir, "new-ca");
    let ca_bundle = pki.dir.join("believed.crt");
    let set_trusted_cas = |files: &[String]| {
        let all: Vec<String> = files
            .iter()
            .map(|file| std::fs::read_to_string(file).expect("failed to read the file"))
            .collect();
        std::fs::write(dir.join("next.crt"), all.concat()).expect("failed to write the file");
        std::fs::rename(dir.join("next.crt"), &ca_bundle).expect("rename failed");
    };
    set_trusted_cas(&[pki.ca.file()]);
    let metrics = format!("127.0.0.1:{}", oxetcd_e2e::process::free_ports().0);
    let extra_flags = [
        format!("--trusted-ca-file={}", ca_bundle.display()),
        "--client-cert-auth=true".to_owned(),
        format!("--listen-metrics-urls=http://{metrics}"),
    ];
    let server = pki
        .launch(
            &oxetcd_binary(),
            "data",
            &[&pki.server.flags("cert-file", "key-file")[..], &extra_flags].concat(),
        )
        .start();
    let url = server.client_url();
    let metric = |name: &str| {
        let page = oxetcd_e2e::web::send(&metrics, "GET", "/metrics", &[], "").body;
        oxetcd_e2e::scrape::value(&page, name).unwrap_or(0.0)
    };
    let cert_flags = |pair: &CertPair| {
        let trust = format!("--cacert={}", ca_bundle.display());
        [vec![trust], pair.flags("cert", "key").into()].concat()
    };
    let watches: Vec<WatchProcess> =
        (0..WATCHES).map(|_| WatchProcess::start(&url, &cert_flags(&pki.client), "last")).collect();
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while metric("etcd_debugging_mvcc_watcher_total") < WATCHES as f64 {
        assert!(Instant::now() < deadline, "the watches were not established\n{}", server.log());
    }
    let state = Mutex::new(ClientState { flags: cert_flags(&pki.client), calls: [0; CLIENTS] });
    let (lock, called) = (|| state.lock().expect("the mutex is poisoned"), Condvar::new());
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for n in 0..CLIENTS {
            let (lock, called, stop, etcdctl, url) = (&lock, &called, &stop, &etcdctl, &url);
            scope.spawn(move || {
                let _load = StopOnDrop(stop);
                while !stop.load(Ordering::Relaxed) {
                    let flags = lock().flags.clone();
                    let output = ctl(
                        etcdctl,
                        dir,
                        url,
                        &flags,
                        &format!("--dial-timeout=60s --command-timeout=60s put k{n} v"),
                    );
                    assert_eq!((output.code, output.out.as_str()), (Some(0), "OK\n"), "{output:?}");
                    let mut state = lock();
                    state.calls[n] += usize::from(state.flags == flags);
                    called.notify_one();
                }
            });
        }
        let _load = StopOnDrop(&stop);
        // Switches all clients to new certificate flags and waits for two successful calls from
        // each. One is not enough, because it may have started before the certificates changed.
        let switch_clients = |flags: Vec<String>| {
            let mut guard = lock();
            *guard = ClientState { flags, calls: [0; CLIENTS] };
            let is_pending = |guard: &mut ClientState| {
                guard.calls.iter().any(|calls| *calls < 2) && !stop.load(Ordering::Relaxed)
            };
            let (guard, waited) = called
                .wait_timeout_while(guard, CLUSTER_TIMEOUT, is_pending)
                .expect("the mutex is poisoned");
            drop(guard);
            assert!(
                !waited.timed_out() && !stop.load(Ordering::Relaxed),
                "a client failed\n{}",
                server.log()
            );
        };
        switch_clients(cert_flags(&pki.client));
        set_trusted_cas(&[pki.ca.file(), new.file()]);
        switch_clients(cert_flags(&pki.client));
        let client = new.issue(&CertSpec::client("client2", "root"));
        new.issue(&CertSpec::both("server", "etcd", LOCAL_HOSTS));
        switch_clients(cert_flags(&client));
        set_trusted_cas(&[new.file()]);
        switch_clients(cert_flags(&client));
    });
    assert_eq!(ctl_ok(&etcdctl, dir, &url, &lock().flags, "put last one"), "OK\n");
    watches.iter().for_each(|watch| assert_eq!(watch.value(), "one"));
    // Check the server's stream count, because etcdctl would silently re-create a dropped watch.
    let streams = "grpc_server_started_total{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.\
                   Watch\",grpc_type=\"bidi_stream\"}";
    assert!((metric(streams) - WATCHES as f64).abs() < 0.5, "{}", metric(streams));
    assert_connection_fails(&etcdctl, dir, &url, &cert_flags(&pki.client), "get last");
}

/// Opens 1,000 connections that never start a TLS handshake. Set `OXETCD_SILENT=10000` for more.
#[test]
fn silent_connections_do_not_block_other_clients() {
    oxetcd_e2e::long_test!();
    let pki = Pki::new("tls-silent");
    let launch = pki.launch(&oxetcd_binary(), "data", &pki.server_flags());
    // Add a plaintext listener for the client that measures put latency. The same server threads
    // handle the idle TLS connections, so any slowdown from them still shows.
    let plain_url = format!("http://127.0.0.1:{}", oxetcd_e2e::process::free_ports().0);
    let urls = format!("--listen-client-urls={},{plain_url}", launch.client_url());
    let server = with_flags(launch, &[urls]).start();
    let (url, dir, etcdctl) = (server.client_url(), pki.dir.path(), our_etcdctl());
    let address = server.client_address();
    let silent: Vec<TcpStream> = block_on(async {
        let wire = Wire::connect(&plain_url).await;
        let connect = || {
            (0..env_count("OXETCD_SILENT", 1000))
                .map(|_| TcpStream::connect(&address).expect("failed to connect"))
                .collect()
        };
        latency::assert_unaffected(&wire, connect).await
    });
    for n in 0..5 {
        ctl_ok(&etcdctl, dir, &url, &pki.client_flags(&pki.client), &format!("put k {n}"));
    }
    // The server must still close a connection that sends non-TLS data while the idle connections
    // remain open. Check the socket rather than the log, because the server drops repeated log
    // lines.
    let mut plain = TcpStream::connect(&address).expect("failed to connect");
    plain.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("failed to set the read timeout");
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("write failed");
    let mut received = Vec::new();
    let ended = plain.read_to_end(&mut received);
    let is_closed =
        ended.as_ref().map_or_else(|e| e.kind() == std::io::ErrorKind::ConnectionReset, |_| true);
    assert!(is_closed && !received.starts_with(b"HTTP"), "{ended:?} {received:?}");

    // The handshake timeout closes the silent connections.
    let mut oldest = &silent[0];
    oldest.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("failed to set the read timeout");
    assert_eq!(oldest.read(&mut [0]).expect("the connection is still open"), 0);
}

#[test]
fn burst_of_clients_may_connect_before_any_sends_its_hello() {
    oxetcd_e2e::long_test!();
    let pki = Pki::new("tls-burst");
    let server = pki.launch(&oxetcd_binary(), "data", &pki.server_flags()).start();

    let mut first = dial(&pki, &pki.client, &server, rustls::ALL_VERSIONS);
    let _others = Vec::from_iter((0..600).map(|_| TcpStream::connect(server.client_address())));
    post_over_tls(&pki, &pki.client, &server, "/v3/maintenance/status", "{}");

    first.conn.complete_io(&mut first.sock).expect("the first client was evicted");
}

type Version = &'static rustls::SupportedProtocolVersion;

/// Opens a TLS connection to the client port without performing the handshake yet.
fn dial(
    pki: &Pki,
    pair: &CertPair,
    server: &Server,
    versions: &[Version],
) -> StreamOwned<ClientConnection, TcpStream> {
    dial_port(pki, pair, server.launch().client_port, versions)
}

fn dial_port(
    pki: &Pki,
    pair: &CertPair,
    port: u16,
    versions: &[Version],
) -> StreamOwned<ClientConnection, TcpStream> {
    dial_offering(pki, pair, port, versions, &[])
}

/// Like [`dial_port`], but offers the ALPN `protocols`.
fn dial_offering(
    pki: &Pki,
    pair: &CertPair,
    port: u16,
    versions: &[Version],
    protocols: &[&str],
) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(pki.ca.file()).expect("failed to load the PEM file"))
        .expect("invalid CA certificate");
    let chain =
        vec![CertificateDer::from_pem_file(&pair.cert).expect("failed to load the PEM file")];
    let key = PrivateKeyDer::from_pem_file(&pair.key).expect("failed to load the PEM file");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config =
        rustls::ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
    let config = config
        .expect("unsupported TLS versions")
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key);
    let name = ServerName::try_from("127.0.0.1").expect("invalid IP address");
    let mut config = config.expect("the key does not match the certificate");
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    let connection =
        ClientConnection::new(Arc::new(config), name).expect("failed to create the TLS connection");
    let socket = TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
    socket.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("failed to set the read timeout");
    StreamOwned::new(connection, socket)
}

/// Returns the rest of what the server sends. Panics unless it closes the connection.
#[track_caller]
fn until_closed(mut stream: impl std::io::Read) -> String {
    let mut received = Vec::new();
    if let Err(e) = stream.read_to_end(&mut received) {
        assert_ne!(e.kind(), std::io::ErrorKind::WouldBlock, "the connection is still open");
    }
    String::from_utf8_lossy(&received).into_owned()
}

/// Sends a JSON POST request over TLS and returns the raw HTTP response.
fn post_over_tls(pki: &Pki, pair: &CertPair, server: &Server, path: &str, body: &str) -> String {
    let mut stream = dial(pki, pair, server, rustls::ALL_VERSIONS);
    // Omit the `Accept` header, which Go etcd uses to recognize calls from its gateway.
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: \
         {length}\r\n\r\n"
    );
    stream.write_all((head + body).as_bytes()).expect("write failed");
    let mut reply = Vec::new();
    // Ignore read errors, because a server may close the connection without a TLS `close_notify`.
    let _ = stream.read_to_end(&mut reply);
    String::from_utf8_lossy(&reply).into_owned()
}

#[test]
fn idle_connections_are_not_closed_while_memory_is_free() {
    oxetcd_e2e::long_test!();
    let pki = Pki::new("tls-idle");
    let launch = pki.launch(&oxetcd_binary(), "data", &pki.server_flags());
    let server = launch.with_flags(&["--memory-limit=128MiB"]).start();

    let is_served = |stream: &mut StreamOwned<ClientConnection, TcpStream>| {
        let request = b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";
        stream.write_all(request).is_ok() && stream.read(&mut [0; 4096]).is_ok_and(|n| n > 0)
    };

    // Go etcd holds 2,300 in this much memory.
    let mut idle = Vec::new();
    for _ in 0..2000 {
        let mut stream = dial(&pki, &pki.client, &server, rustls::ALL_VERSIONS);
        stream.sock.set_nodelay(true).unwrap();
        assert!(is_served(&mut stream));
        idle.push(stream);
    }
    assert!(idle.iter_mut().all(is_served), "peak: {} KiB", server.memory_peak_kib());
}

#[test]
fn flood_of_abandoned_handshakes_stays_below_the_memory_limit() {
    oxetcd_e2e::long_test!();
    let pki = Pki::new("tls-hellos");
    let launch = pki.launch(&oxetcd_binary(), "data", &pki.server_flags());
    let server = launch.with_flags(&["--memory-limit=128MiB"]).start();

    let mut hello = Vec::new();
    dial(&pki, &pki.client, &server, rustls::ALL_VERSIONS).conn.write_tls(&mut hello).unwrap();

    let mut abandoned = Vec::new();
    for _ in 0..9000 {
        let mut socket = TcpStream::connect(server.client_address()).unwrap();
        let _ = socket.write_all(&hello);
        abandoned.push(socket);
    }

    let response = post_over_tls(&pki, &pki.client, &server, "/v3/maintenance/status", "{}");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(server.memory_peak_kib() < 128 << 10, "{} KiB", server.memory_peak_kib());
}

#[test]
fn foreign_page_needs_a_client_certificate() {
    let pki = Pki::new("tls-origins");
    let server_only = Vec::from(pki.server.flags("cert-file", "key-file"));
    let trusting = [server_only.clone(), vec![format!("--trusted-ca-file={}", pki.ca.file())]];

    for (flags, status) in [(server_only, 403), (trusting.concat(), 200)] {
        let server = pki.launch(&oxetcd_binary(), &format!("data{status}"), &flags).start();
        let mut stream = dial(&pki, &pki.client, &server, rustls::ALL_VERSIONS);
        let request = "GET /version HTTP/1.1\r\nHost: localhost\r\nOrigin: \
                       https://page.example\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        assert!(until_closed(stream).starts_with(&format!("HTTP/1.1 {status}")));
    }
}

#[test]
fn gateway_works_with_server_only_certificate() {
    let pki = Pki::new("tls-gateway");
    let server_only = pki.ca.issue(&CertSpec {
        purpose: CertUsage::Server,
        ..CertSpec::both("server-only", "etcd", LOCAL_HOSTS)
    });
    let client_only = pki.ca.issue(&CertSpec::client("client-only", "gateway"));
    let nameless = pki.ca.issue(&CertSpec::client("nameless", ""));
    let flags = |key: &CertPair| {
        let trust =
            [format!("--trusted-ca-file={}", pki.ca.file()), "--client-cert-auth".to_owned()];
        let extra_flags = [
            format!("--client-cert-file={}", client_only.cert.display()),
            format!("--client-key-file={}", key.key.display()),
            "--bcrypt-cost=4".to_owned(),
        ];
        [server_only.flags("cert-file", "key-file").to_vec(), trust.to_vec(), extra_flags.to_vec()]
            .concat()
    };
    for (n, etcd) in programs("etcd").iter().enumerate() {
        let server = pki.launch(etcd, &format!("data{n}"), &flags(&client_only)).start();
        let post = |path: &str, body: &str| post_over_tls(&pki, &nameless, &server, path, body);
        let post_ok = |path: &str, body: &str| {
            let reply = post(path, body);
            assert!(
                reply.starts_with("HTTP/1.1 200 OK\r\n"),
                "{}: {path}: {reply}",
                etcd.display()
            );
        };
        post_ok("/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#);
        for (user, password) in [("root", "x"), ("gateway", "x")] {
            post_ok(
                "/v3/auth/user/add",
                &format!(r#"{{"name":"{user}","password":"{password}"}}"#),
            );
            post_ok("/v3/auth/user/grant", &format!(r#"{{"user":"{user}","role":"root"}}"#));
        }
        post_ok("/v3/auth/enable", "{}");
        // Read through the JSON gateway without a token or a certificate common name. oxetcd
        // (`n == 0`) rejects this, whereas Go etcd wrongly runs it as the user named in the
        // server's own `--client-cert-file`.
        let reply = post("/v3/kv/range", r#"{"key":"YQ=="}"#);
        match n {
            0 => assert!(reply.contains("etcdserver: user name is empty"), "{reply}"),
            _ => assert!(
                reply.starts_with("HTTP/1.1 200 OK\r\n") && reply.contains("\"Yg==\""),
                "{reply}"
            ),
        }
    }
    // oxetcd never presents `--client-cert-file`, but still rejects a mismatched key at startup.
    let failure = pki
        .launch(&oxetcd_binary(), "other", &flags(&server_only))
        .try_start()
        .expect_err("a mismatched key should prevent the start");
    assert!(failure.log.contains("tls: private key does not match public key"), "{failure}");
}

#[test]
fn peers_dial_with_peer_client_certificate() {
    let pki = Pki::new("tls-peer-client");
    let server_only = pki.ca.issue(&CertSpec {
        purpose: CertUsage::Server,
        ..CertSpec::both("server-only", "etcd", LOCAL_HOSTS)
    });
    let client_only = pki.ca.issue(&CertSpec {
        purpose: CertUsage::Client,
        ..CertSpec::both("client-only", "etcd", LOCAL_HOSTS)
    });
    let flags = [
        pki.peer_flags(&server_only),
        client_only.flags("peer-client-cert-file", "peer-client-key-file").into(),
    ];
    let binaries = programs("etcd");
    let cluster = TestCluster::bootstrap_with(
        &[binaries.clone(), vec![oxetcd_binary()]].concat(),
        pki.dir.path(),
        |_, launch| with_flags(launch.with_tls(false, true), &flags.concat()),
    );
    let put: Result<pb::PutResponse, _> = block_on(async {
        cluster.wire(0).unary(oxetcd_e2e::request::PUT, &oxetcd_e2e::request::put("k", "v")).await
    });
    put.expect("replication over peer TLS failed");
    // A peer that dials with a server-only certificate is rejected.
    let launch = Launch::new(&oxetcd_binary(), &pki.dir.join("other")).with_tls(false, true);
    let all = format!(
        "--initial-cluster=m0={},b={}",
        cluster.server(0).launch().peer_url(),
        launch.peer_url()
    );
    let joins = ["--name=b".to_owned(), all, "--initial-cluster-state=existing".to_owned()];
    let failure =
        with_flags(launch, &[pki.peer_flags(&server_only), joins.into()].concat()).try_start();
    let failure = failure.expect_err("the joining member should be rejected");
    assert!(failure.log.contains("cannot fetch cluster info from peer urls"), "{failure}");
    assert_logged(cluster.server(0), "x509: certificate specifies an incompatible key usage");
}

#[test]
fn metrics_report_certificate_expiry_and_reload_status() {
    let pki = Pki::new("tls-metrics");
    let launch = pki.launch(
        &oxetcd_binary(),
        "data",
        &[pki.server_flags(), pki.peer_flags(&pki.server)].concat(),
    );
    let plain = format!("http://127.0.0.1:{}", oxetcd_e2e::process::free_ports().0);
    let server =
        with_flags(launch.with_tls(true, true), &[format!("--listen-metrics-urls={plain}")])
            .start();
    let address = plain.trim_start_matches("http://").to_owned();
    let page = || oxetcd_e2e::web::send(&address, "GET", "/metrics", &[], "").body;
    let metric = |name: &str| oxetcd_e2e::scrape::value(&page(), name);
    for side in ["client", "peer"] {
        for file in [pki.server.cert.display().to_string(), pki.ca.file()] {
            let days = metric(&format!(
                "oxetcd_tls_certificate_expiry_days{{file=\"{file}\",side=\"{side}\"}}"
            ));
            assert!(
                days.is_some_and(|days| (363.0..=365.0).contains(&days)),
                "{side} {file}: {days:?}\n{}",
                page()
            );
        }
    }
    // A plaintext metrics listener must not trigger the "scheme is http" warning about ignored
    // certificate files.
    assert!(!server.log().contains("scheme is"), "{}", server.log());
    let stale = || metric("oxetcd_tls_files_stale{side=\"client\"}");
    let reloads = |success| {
        metric(&format!("oxetcd_tls_reloads_total{{side=\"client\",success=\"{success}\"}}"))
    };
    assert_eq!((stale(), reloads(true), reloads(false)), (Some(0.0), Some(0.0), Some(0.0)));
    let key = std::fs::read(&pki.server.key).expect("failed to read the file");
    std::fs::copy(&pki.client.key, &pki.server.key).expect("failed to copy the file");
    crate::tools::wait_until("the next check", || (stale() == Some(1.0)).then_some(()));
    assert_eq!(reloads(true), Some(0.0));
    std::fs::write(&pki.server.key, key).expect("failed to write the file");
    crate::tools::wait_until("the next check", || (stale() == Some(0.0)).then_some(()));
    assert_eq!(reloads(true), Some(1.0));
    assert!(reloads(false) >= Some(1.0));
    drop(server);
}

#[test]
fn self_signed_cert_validity_sets_expiry() {
    let dir = TempDir::new("tls-years");
    let launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_tls(true, false);
    let plain = format!("127.0.0.1:{}", oxetcd_e2e::process::free_ports().0);
    let metrics = format!("--listen-metrics-urls=http://{plain}");
    let _server =
        launch.with_flags(&["--auto-tls", "--self-signed-cert-validity=3", &metrics]).start();
    let page = oxetcd_e2e::web::send(&plain, "GET", "/metrics", &[], "").body;
    let line = page.lines().find(|line| {
        line.starts_with("oxetcd_tls_certificate_expiry_days{") && line.contains("side=\"client\"")
    });
    let days = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    assert!(
        days.is_some_and(|days| (3.0 * 365.0 - 2.0..=3.0 * 366.0).contains(&days)),
        "{days:?}: {page}"
    );
}
