//! Tests how etcdctl connects to members, and members to each other: timeouts, URL forms and HTTP
//! proxies.

use crate::tools::{
    SIGPIPE, ToolOutput, our_etcdctl, our_etcdutl, run_tool, run_with_closed_output, split_args,
};
use oxetcd_e2e::cluster::Cluster;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::skipped;
use oxetcd_e2e::temp::TempDir;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// Runs etcdctl with the arguments in `line`. Unless `line` sets `--command-timeout`, the timeout
/// is 60 s so that a busy test machine does not cause failures.
fn etcdctl(dir: &TempDir, variables: &[(&str, &str)], line: &str) -> ToolOutput {
    run_tool(
        &our_etcdctl(),
        dir.path(),
        variables,
        &split_args(&format!("--command-timeout=60s {line}")),
        b"",
    )
}

#[track_caller]
fn assert_succeeds(output: &ToolOutput) {
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// An HTTP proxy that forwards every host name to 127.0.0.1 and records the request headers.
struct Proxy {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    fn start() -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the socket");
        let url = format!(
            "http://user:secret@{}",
            listener.local_addr().expect("the socket has no local address")
        );
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let recorded = requests.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let recorded = recorded.clone();
                std::thread::spawn(move || Proxy::forward(client, &recorded));
            }
        });
        Proxy { url, requests }
    }

    fn forward(mut client: TcpStream, recorded: &Mutex<Vec<String>>) -> io::Result<()> {
        let mut header = String::new();
        while !header.ends_with("\r\n\r\n") {
            let mut byte = [0];
            client.read_exact(&mut byte)?;
            header.push(char::from(byte[0]));
        }
        recorded.lock().expect("the mutex is poisoned").push(header.clone());
        let target = header.split(' ').nth(1).unwrap_or_default().trim_start_matches("http://");
        let port = target.split(['/', ':']).nth(1).and_then(|port| port.parse().ok()).unwrap_or(0);
        let mut server = TcpStream::connect(("127.0.0.1", port))?;
        if header.starts_with("CONNECT ") {
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        } else {
            server.write_all(header.as_bytes())?;
        }
        let copy = |mut from: &TcpStream, mut to: &TcpStream| {
            drop(io::copy(&mut from, &mut to));
            drop(to.shutdown(Shutdown::Both));
        };
        std::thread::scope(|scope| {
            scope.spawn(|| copy(&server, &client));
            copy(&client, &server);
        });
        Ok(())
    }

    /// Returns the headers received since the last call.
    fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().expect("the mutex is poisoned"))
    }

    #[track_caller]
    fn assert_received(&self, start: &str) {
        let requests = self.take_requests();
        assert!(
            requests.iter().any(|request| request.starts_with(start)),
            "no {start:?} in {requests:?}"
        );
        assert!(
            requests.iter().all(|request| request.contains("Basic dXNlcjpzZWNyZXQ=")),
            "{requests:?}"
        );
    }
}

/// Returns the launch configurations of a two-member cluster. The members listen for peers on
/// `listen_host` but advertise `host` in their peer URLs.
fn pair(dir: &TempDir, host: &str, listen_host: &str, tls: bool) -> Vec<Launch> {
    let launches = [0, 1].map(|n| {
        Launch::new(&oxetcd_binary(), &dir.join(&format!("{tls}-{n}"))).with_tls(false, tls)
    });
    let url = |launch: &Launch, host: &str| {
        format!("{}://{host}:{}", launch.peer_scheme, launch.peer_port)
    };
    let cluster =
        format!("--initial-cluster=m0={},m1={}", url(&launches[0], host), url(&launches[1], host));
    let member = |(n, launch): (usize, &Launch)| {
        launch.clone().with_flags(&[
            &format!("--name=m{n}"),
            &format!("--listen-peer-urls={}", url(launch, listen_host)),
            &format!("--initial-advertise-peer-urls={}", url(launch, host)),
            &format!("--peer-auto-tls={tls}"),
            &cluster,
        ])
    };
    launches.iter().enumerate().map(member).collect()
}

#[test]
fn zero_negative_and_tiny_timeouts_do_not_fail_a_command() {
    let dir = TempDir::new("zero-timeouts");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    for flags in [
        "--dial-timeout=0s",
        "--dial-timeout=-1s",
        // Even a 1 ns dial timeout succeeds, because, as in Go etcdctl, it limits only the login
        // with `--user`.
        "--dial-timeout=1ns",
        "--dial-timeout=0s --user=root:password",
        "--command-timeout=0s",
        "--keepalive-time=0s --keepalive-timeout=0s --max-request-bytes=-1 --max-recv-bytes=-1",
    ] {
        assert_succeeds(&etcdctl(
            &dir,
            &[],
            &format!("--endpoints={} {flags} put k v", server.client_url()),
        ));
    }
}

#[test]
fn tools_accept_the_peer_urls_that_the_server_accepts() {
    let dir = TempDir::new("peer-url-forms");
    let server =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&["--max-learners=9"]).start();
    let endpoint = format!("--endpoints={}", server.client_url());
    assert_succeeds(&etcdctl(&dir, &[], &format!("{endpoint} snapshot save backup.db")));
    let urls = [
        "unix:peer.sock",
        "unixs:/run/peer.sock",
        "http://[fe80::1%25lo]:2380",
        "http://user@127.0.0.1:1?query",
    ];
    for (n, url) in urls.into_iter().enumerate() {
        assert_succeeds(&etcdctl(
            &dir,
            &[],
            &format!("{endpoint} member add m{n} --learner --peer-urls={url}"),
        ));
        let restore = format!(
            "snapshot restore backup.db --data-dir=r{n} --name=m --initial-cluster=m={url} \
             --initial-advertise-peer-urls={url}"
        );
        assert_succeeds(&run_tool(&our_etcdutl(), dir.path(), &[], &split_args(&restore), b""));
    }
    let members = etcdctl(&dir, &[], &format!("{endpoint} member list")).out;
    assert!(urls.iter().all(|url| members.contains(url)), "{members}");
}

#[test]
fn peers_and_clients_dial_ipv6_addresses_with_a_zone() {
    if TcpListener::bind("[::1]:0").is_err() {
        return skipped!("this machine has no IPv6");
    }
    let dir = TempDir::new("ipv6-zone");
    let mut launches = pair(&dir, "[::1%25lo]", "[::1]", false);
    let port = launches[0].client_port;
    launches[0].flags.push(format!("--listen-client-urls=http://[::1]:{port}"));
    let _cluster = Cluster::start(&launches).expect("the members reach each other");
    for endpoint in [format!("http://[::1%25lo]:{port}"), format!("[::1%lo]:{port}")] {
        assert_succeeds(&etcdctl(&dir, &[], &format!("--endpoints={endpoint} get k")));
    }
}

#[test]
fn clients_tunnel_through_https_proxy_unless_the_host_is_exempt() {
    let dir = TempDir::new("client-proxy");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let (proxy, port) = (Proxy::start(), server.launch().client_port);
    let get = |variables: &[(&str, &str)], host: &str| {
        assert_succeeds(&etcdctl(
            &dir,
            variables,
            &format!("--endpoints=http://{host}:{port} get k"),
        ));
    };
    for variable in ["HTTPS_PROXY", "https_proxy"] {
        get(&[(variable, &proxy.url)], "etcd.invalid");
        proxy.assert_received(&format!("CONNECT etcd.invalid:{port} "));
    }
    // The proxy must be bypassed for a loopback address, for a host in `NO_PROXY`, and when only
    // `HTTP_PROXY` is set. The last two cases use 0.0.0.0, which reaches this machine but does not
    // count as a loopback address.
    get(&[("HTTPS_PROXY", &proxy.url)], "127.0.0.1");
    get(&[("HTTPS_PROXY", &proxy.url), ("NO_PROXY", "0.0.0.0/8")], "0.0.0.0");
    get(&[("HTTP_PROXY", &proxy.url)], "0.0.0.0");
    assert_eq!(proxy.take_requests(), Vec::<String>::new());
}

#[test]
fn peers_use_the_proxy_of_their_scheme() {
    let dir = TempDir::new("peer-proxy");
    for (tls, variable, request) in [
        (false, "HTTP_PROXY", "GET http://peer.invalid:"),
        (true, "HTTPS_PROXY", "CONNECT peer.invalid:"),
    ] {
        let proxy = Proxy::start();
        let mut launches = pair(&dir, "peer.invalid", "127.0.0.1", tls);
        for launch in &mut launches {
            launch.env.insert(variable.into(), proxy.url.clone());
        }
        let _cluster =
            Cluster::start(&launches).expect("the members reach each other through the proxy");
        proxy.assert_received(request);
    }
}

#[test]
fn server_exits_on_sigpipe_when_output_is_closed() {
    let dir = TempDir::new("closed-output");
    for program in [oxetcd_binary()].into_iter().chain(go_etcd("3.7")) {
        for line in [
            "--version",
            "--help",
            "--nonsense",
            "gateway start --endpoints=x",
            "grpc-proxy start --resolver-ttl=1",
        ] {
            assert_eq!(
                run_with_closed_output(&program, dir.path(), line),
                Some(SIGPIPE),
                "{} {line}",
                program.display()
            );
        }
    }
}
