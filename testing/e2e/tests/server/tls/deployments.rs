//! Tests deployment details: which HTTP paths each listener serves, reading certificates and keys
//! from pipes, and the permissions of newly created files.

use super::*;
use oxetcd_e2e::process::{free_port, free_ports, run_with_input, text};
use oxetcd_e2e::web;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;

const PATHS: [&str; 8] = [
    "/v3/kv/range",
    "/metrics",
    "/health",
    "/readyz",
    "/version",
    "/debug/vars",
    "/debug/pprof/",
    "/members",
];

/// Returns the entries of `PATHS` that the listener on `port` serves, meaning that an HTTP/1.1 GET
/// returns a status other than 404.
fn served_paths(pki: &Pki, scheme: &str, port: u16) -> Vec<&'static str> {
    let is_served = |path: &&str| {
        let mut stream = dial_port(pki, &pki.server, port, rustls::ALL_VERSIONS);
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
        // Only the status is read, because Go's peer port does not always honor
        // `Connection: close`.
        let mut status = [0; "HTTP/1.1 200".len()];
        let outcome = match scheme {
            "https" => {
                stream.write_all(request.as_bytes()).and_then(|()| stream.read_exact(&mut status))
            }
            _ => stream
                .sock
                .write_all(request.as_bytes())
                .and_then(|()| stream.sock.read_exact(&mut status)),
        };
        outcome.is_ok() && status.starts_with(b"HTTP/1.1 ") && !status.ends_with(b"404")
    };
    PATHS.into_iter().filter(is_served).collect()
}

#[test]
fn each_listener_serves_only_its_own_paths() {
    let pki = Pki::new("tls-listeners");
    for scheme in ["http", "https"] {
        for (n, etcd) in programs("etcd").iter().enumerate() {
            let (metrics, http) = free_ports();
            let own = [
                format!("--listen-metrics-urls={scheme}://127.0.0.1:{metrics}"),
                format!("--listen-client-http-urls={scheme}://127.0.0.1:{http}"),
                "--enable-pprof".to_owned(),
            ];
            let flags = [pki.server_flags(), pki.peer_flags(&pki.server), own.into()].concat();
            let is_tls = scheme == "https";
            let server =
                pki.launch(etcd, &format!("{scheme}{n}"), &flags).with_tls(is_tls, is_tls).start();
            let Launch { client_port, peer_port, .. } = *server.launch();
            assert_eq!(
                [client_port, http, metrics, peer_port]
                    .map(|port| served_paths(&pki, scheme, port)),
                [
                    &[][..],
                    &PATHS[..7],
                    &["/metrics", "/health", "/readyz"],
                    &["/version", "/members"]
                ],
                "{scheme}, {}",
                etcd.display()
            );
            ctl_ok(
                &our_etcdctl(),
                pki.dir.path(),
                &server.client_url(),
                &pki.client_flags(&pki.client),
                "put a b",
            );
            for port in [http, metrics].into_iter().filter(|_| !is_tls) {
                let address = format!("127.0.0.1:{port}");
                let h2c =
                    block_on(oxetcd_e2e::http::post(&address, "/metrics", &[], Default::default()));
                assert_ne!(h2c.map(|response| response.status), Ok(200), "{}", etcd.display());
            }
        }
    }
}

#[test]
fn unclean_paths_and_wrapped_base64_are_handled_as_in_go() {
    let dir = TempDir::new("http-spelling");
    for (n, etcd) in programs("etcd").iter().enumerate() {
        let metrics = format!("127.0.0.1:{}", free_port());
        let flag = format!("--listen-metrics-urls=http://{metrics}");
        let server = Launch::new(etcd, &dir.join(&format!("data{n}"))).with_flags(&[&flag]).start();
        let client = server.client_address();
        for (address, method, path, location) in [
            (&client, "POST", "//v3/kv/range", "/v3/kv/range"),
            (&client, "GET", "/a/../health?serializable=true", "/health?serializable=true"),
            (&metrics, "GET", "//metrics", "/metrics"),
        ] {
            let reply = web::send(address, method, path, &[], "");
            assert_eq!(
                (reply.status, reply.headers.get("location").map(String::as_str)),
                (307, Some(location))
            );
        }
        let put = web::post(&client, "/v3/kv/put", r#"{"key":"Zm9v\n","value":"YmFy\n"}"#);
        assert_eq!(put.status, 200, "{put:?}");
        let range = web::post(&client, "/v3/kv/range", r#"{"key":"Zm9v","limit":"1.0"}"#);
        assert_eq!(range.json()["kvs"][0]["value"], "YmFy");
    }
}

#[test]
fn files_can_be_pipes() {
    let pki = Pki::new("tls-pipes");
    let dir = pki.dir.path();
    let (crl, jwt) = (pki.ca.revoke("list", &[]), source("testing/e2e/testdata/jwt/ed.key"));
    let mut launch = pki.launch(&oxetcd_binary(), "data", &[]);
    // Pass the certificate, key and CA as pipes (descriptors 3 to 5). The client and peer listeners
    // use the same pipes, although each can be read only once.
    let script = format!(
        "cd '{}'; exec 3< <(cat server.crt) 4< <(cat server.key) 5< <(cat etcd-ca.crt); exec \
         \"$@\" --{{,peer-}}cert-file=/dev/fd/3 --{{,peer-}}key-file=/dev/fd/4 \
         --{{,peer-}}trusted-ca-file=/dev/fd/5 --client-crl-file=<(cat '{}') \
         --auth-token=jwt,sign-method=EdDSA,priv-key=<(cat '{}')",
        dir.display(),
        crl.display(),
        jwt.display()
    );
    launch.wrapper = ["bash", "-c", &script, "bash"].map(str::to_owned).into();
    let server = launch.with_tls(true, true).start();
    let pair =
        [&pki.client.cert, &pki.client.key].map(|file| std::fs::read(file).unwrap()).concat();
    for line in [
        "\"$@\" --cacert <(cat etcd-ca.crt) --cert <(cat client.crt) --key <(cat client.key)",
        "\"$@\" --cacert etcd-ca.crt --cert /dev/stdin --key /dev/stdin",
        "rm -f fifo; mkfifo fifo; cat etcd-ca.crt > fifo & \"$@\" --cacert fifo --cert client.crt \
         --key client.key",
    ] {
        let mut command = Command::new("bash");
        command.current_dir(dir).args(["-c", line, "bash"]).arg(our_etcdctl());
        command.args([
            "--endpoints",
            &server.client_url(),
            "--command-timeout=60s",
            "put",
            "a",
            "b",
        ]);
        let output = run_with_input(&mut command, &pair);
        assert_eq!(text(&output.stdout), "OK\n", "{line}: {}", text(&output.stderr));
    }

    // A handshake makes its side check the files, which must not report the drained pipes as stale.
    // No request triggers a check of the JWT key, so a unit test in `signing.rs` covers that.
    let mut peer = dial_port(&pki, &pki.client, server.launch().peer_port, rustls::ALL_VERSIONS);
    peer.conn.complete_io(&mut peer.sock).expect("the peer handshake failed");
    let metrics = post_over_tls(&pki, &pki.client, &server, "/metrics", "");
    for side in ["client", "peer"] {
        assert!(
            metrics.contains(&format!("oxetcd_tls_files_stale{{side=\"{side}\"}} 0")),
            "{side}: {metrics}"
        );
    }
}

#[test]
fn unusable_settings_that_go_ignores_do_not_prevent_a_start() {
    let pki = Pki::new("tls-ignored");
    let (etcdctl, dir) = (our_etcdctl(), pki.dir.path());
    for (n, etcd) in programs("etcd").iter().enumerate() {
        let missing = ["--cert-file=no-such-file", "--key-file=no-such-file"];
        let server =
            Launch::new(etcd, &pki.dir.join(&format!("plain{n}"))).with_flags(&missing).start();
        assert_eq!(
            ctl_ok(&etcdctl, dir, &server.client_url(), &["--cacert=/dev/null".into()], "put a b"),
            "OK\n"
        );
    }
}

#[test]
fn auto_tls_disables_unsatisfiable_client_cert_auth() {
    let pki = Pki::new("tls-auto-auth");
    let peer_ca = format!("--peer-trusted-ca-file={}", pki.ca.file());
    let flags = [
        "--auto-tls",
        "--client-cert-auth",
        "--peer-auto-tls",
        "--peer-client-cert-auth",
        &peer_ca,
    ];
    let binaries = [oxetcd_binary(), programs("etcd").pop().unwrap()];
    let cluster = TestCluster::bootstrap_with(&binaries, pki.dir.path(), |_, launch| {
        launch.with_tls(true, true).with_flags(&flags)
    });
    let (etcdctl, dir, anonymous) =
        (our_etcdctl(), pki.dir.path(), ["--insecure-skip-tls-verify".to_owned()]);
    assert_eq!(ctl_ok(&etcdctl, dir, &cluster.url(0), &anonymous, "put a b"), "OK\n");
    assert_logged(
        cluster.server(0),
        "ignoring client certificate authentication because auto TLS is enabled",
    );

    // With `--auto-tls` and an explicit `--trusted-ca-file`, client certificates must still be
    // required, because clients can obtain one from that CA.
    let flags = ["--auto-tls".to_owned(), format!("--trusted-ca-file={}", pki.ca.file())];
    let server = pki.launch(&oxetcd_binary(), "guarded", &flags).start();
    assert_connection_fails(&etcdctl, dir, &server.client_url(), &anonymous, "get a");
}

#[test]
fn a_client_may_offer_only_p521_for_key_exchange() {
    let pki = Pki::new("tls-p521");
    for server in servers(&pki, pki.server.flags("cert-file", "key-file").into()) {
        let mut command = Command::new("openssl");
        command.args([
            "s_client",
            "-tls1_3",
            "-groups",
            "P-521",
            "-connect",
            &server.client_address(),
        ]);
        let Ok(output) = command.stdin(Stdio::null()).output() else {
            return println!("skipped! no openssl");
        };
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
}

/// grpcio sends its `grpc.ssl_target_name_override` as the server name, port included.
#[test]
fn server_name_need_not_be_a_host_name() {
    if Command::new("openssl").arg("version").output().is_err() {
        return oxetcd_e2e::skipped!("openssl is not installed");
    }

    let pki = Pki::new("tls-sni");
    let variants = [
        "-tls1_3",
        "-tls1_2",
        // The server lacks the first group, so it asks for a second ClientHello.
        "-tls1_3 -groups X448:X25519",
        "-tls1_3 -ciphersuites TLS_AES_128_GCM_SHA256",
    ];

    for server in servers(&pki, pki.server_flags()) {
        for name in ["localhost:2379", "[::1]:2379", "a b", "10.0.0.256"] {
            for variant in variants {
                let mut command = Command::new("openssl");
                command.args(["s_client", "-quiet", "-connect", &server.client_address()]);
                command.args(["-servername", name]).args(variant.split(' '));
                command.args(pki.client.flags("cert", "key"));
                let output = run_with_input(&mut command, b"GET /version HTTP/1.0\r\n\r\n");

                let is_served = text(&output.stdout).contains("etcdserver");
                assert!(is_served, "{name} {variant}: {}", text(&output.stderr));
            }
        }
    }
}

/// Adds `<octal permissions> <path>` to `modes` for every file and directory under `dir`. Names
/// that start with a digit, such as WAL segments, vary and are replaced by their extension.
fn list_modes(dir: &Path, prefix: &str, modes: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let (name, metadata) =
            (entry.file_name().into_string().unwrap(), entry.metadata().unwrap());
        let name = if name.starts_with(|c: char| c.is_ascii_digit()) {
            name.rsplit('.').next().unwrap()
        } else {
            &name
        };
        modes.insert(format!("{:o} {prefix}{name}", metadata.mode() & 0o777));
        if metadata.is_dir() {
            list_modes(&entry.path(), &format!("{prefix}{name}/"), modes);
        }
    }
}

#[test]
fn new_files_have_the_same_modes_as_in_go() {
    let without_umask = ["bash", "-c", "umask 0; exec \"$@\"", "bash"].map(str::to_owned);
    for etcd in programs("etcd") {
        let dir = TempDir::new("modes");
        let log = format!("--log-outputs=stderr,{}", dir.join("log").display());
        let mut launch =
            Launch::new(&etcd, &dir.join("data")).with_flags(&["--peer-auto-tls", &log]);
        launch.wrapper = without_umask.to_vec();
        let server = launch.start();
        let endpoints = format!("--endpoints={}", server.client_url());
        for (tool, line) in [
            ("etcdctl", format!("{endpoints} --command-timeout=60s defrag")),
            ("etcdctl", format!("{endpoints} snapshot save backup")),
            ("etcdutl", "snapshot restore backup --data-dir=restored".to_owned()),
        ] {
            let tool = etcd.with_file_name(tool).display().to_string();
            let arguments =
                [&without_umask[1..], &[tool], &crate::tools::split_args(&line)].concat();
            let output = run_tool(Path::new("bash"), dir.path(), &[], &arguments, b"");
            assert_eq!(output.code, Some(0), "{line}: {output:?}");
        }
        server.stop();
        let mut modes = BTreeSet::new();
        list_modes(dir.path(), "", &mut modes);
        // Drop the owner-only entries (600 and 700), which must include every file with keys,
        // values or secrets. A `.snap` file may be world-readable, because it holds only the
        // cluster membership.
        modes.retain(|line| {
            !line.starts_with("600 ")
                && !line.starts_with("700 ")
                && line != "666 data/member/snap/snap"
        });
        let public =
            ["666 data/fixtures/peer/cert.pem", "666 log", "666 restored/member/snap/snap"];
        assert_eq!(Vec::from_iter(modes), public, "{}", etcd.display());
    }
}
