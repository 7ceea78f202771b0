//! Tests which web pages can use a member, with the requests that a browser sends for them.

use crate::tools::Etcdctl;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::web;

const FOREIGN: &str = "https://page.example";
const KEY: &str = r#"{"key":"aw=="}"#;

fn start(dir: &TempDir, flags: &[&str]) -> Server {
    Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(flags).start()
}

/// Sends a request that needs no preflight, and returns the status of its response.
fn post(server: &Server, path: &str, headers: &[(&str, &str)]) -> u16 {
    let headers = [&[("Content-Type", "text/plain")], headers].concat();
    web::send(&server.client_address(), "POST", path, &headers, KEY).status
}

fn read_from(server: &Server, origin: &str) -> u16 {
    post(server, "/v3/kv/range", &[("Origin", origin)])
}

/// Reads as a page whose own name leads to the member.
fn read_as(server: &Server, name: &str) -> u16 {
    let host = format!("{name}:{}", server.launch().client_port);
    post(server, "/v3/kv/range", &[("Host", &host), ("Origin", &format!("http://{host}"))])
}

#[test]
fn foreign_page_cannot_use_a_default_member() {
    let dir = TempDir::new("origins");
    let server = start(&dir, &[]);
    let etcdctl = Etcdctl::new(&server.client_url());
    etcdctl.ok("put k v");

    for origin in [FOREIGN, "null"] {
        for path in ["/v3/kv/range", "/v3/kv/deleterange", "/v3beta/kv/deleterange"] {
            assert_eq!(post(&server, path, &[("Origin", origin)]), 403, "{origin} {path}");
        }
    }
    assert_eq!(read_as(&server, "rebound.example"), 403);
    assert_eq!(etcdctl.ok("get k"), "k\nv\n");

    let websocket = [
        ("Origin", FOREIGN),
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    for (method, headers) in [("GET", &websocket[..]), ("OPTIONS", &websocket[..1])] {
        let refusal = web::open(&server.client_address(), method, "/v3/watch", headers, "").head;
        assert_eq!(refusal.status, 403);
        assert!(!refusal.headers.contains_key("access-control-allow-origin"));
    }
}

#[test]
fn no_page_can_use_the_peer_port() {
    let dir = TempDir::new("peer-origins");
    let server = start(&dir, &[]);
    let address = format!("127.0.0.1:{}", server.launch().peer_port);
    let status = |method, path, headers| web::send(&address, method, path, headers, "").status;

    assert_eq!(status("POST", "/raft", &[("Origin", FOREIGN)]), 403);
    assert_eq!(status("GET", "/members", &[("Accept-Language", "en")]), 403);
    assert_eq!(status("GET", "/members", &[]), 200);
}

#[test]
fn local_pages_and_other_clients_can_use_a_default_member() {
    let dir = TempDir::new("own-origins");
    let server = start(&dir, &["--advertise-client-urls=http://etcd.example:2379"]);

    assert_eq!(read_from(&server, "http://localhost:3000"), 200);
    assert_eq!(read_as(&server, "localhost"), 200);
    assert_eq!(read_as(&server, "etcd.example"), 200);
    assert_eq!(post(&server, "/v3/kv/range", &[("Host", "alias.example")]), 200);
    server.stop();

    let server = start(&dir, &["--host-whitelist=alias.example"]);
    assert_eq!(read_as(&server, "alias.example"), 200);
}

#[test]
fn cors_admits_the_pages_that_it_lists() {
    let dir = TempDir::new("cors");
    let server = start(&dir, &["--cors=*"]);
    assert_eq!(read_from(&server, FOREIGN), 200);
    server.stop();

    let server = start(&dir, &["--cors=https://listed.example:8443"]);
    assert_eq!(read_from(&server, "https://listed.example:8443"), 200);
    assert_eq!(read_from(&server, FOREIGN), 403);
}

#[test]
fn any_page_can_log_in_once_auth_is_enabled() {
    let dir = TempDir::new("auth-origins");
    let server = start(&dir, &["--bcrypt-cost=4"]);
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        Etcdctl::new(&server.client_url()).ok(line);
    }

    let login = r#"{"name":"root","password":"pw"}"#;
    let origin = ("Origin", FOREIGN);
    let reply =
        web::send(&server.client_address(), "POST", "/v3/auth/authenticate", &[origin], login);
    assert_eq!(reply.headers["access-control-allow-origin"], "*");

    let token = reply.json()["token"].as_str().unwrap().to_owned();
    assert_eq!(post(&server, "/v3/kv/range", &[origin, ("Authorization", &token)]), 200);
    assert_eq!(read_from(&server, FOREIGN), 400);
}
