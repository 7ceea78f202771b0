//! Tests the TLS handshakes of a restarted member that finds no leader. `testing/consumers` has
//! the same with real proxies.

use super::{Pki, assert_logged, dial_offering, until_closed, with_flags};
use crate::tools::Etcdctl;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::oxetcd_binary;
use rustls::{ClientConnection, StreamOwned};
use std::io::Write as _;
use std::net::TcpStream;

const BOTH: &[&str] = &["h2", "http/1.1"];

/// Returns a cluster of two members, of which only the first has been started again.
fn waiting(pki: &Pki) -> TestCluster {
    let binaries = vec![oxetcd_binary(); 2];
    let mut cluster = TestCluster::bootstrap_with(&binaries, pki.dir.path(), |_, launch| {
        with_flags(launch.with_tls(true, false), &pki.server_flags())
    });

    cluster.stop(1);
    cluster.stop(0);
    cluster.spawn(0);
    assert_logged(cluster.server(0), "serving client traffic");
    cluster
}

fn handshake(
    pki: &Pki,
    cluster: &TestCluster,
    protocols: &[&str],
) -> std::io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let port = cluster.server(0).launch().client_port;
    let mut stream = dial_offering(pki, &pki.client, port, rustls::ALL_VERSIONS, protocols);
    stream.conn.complete_io(&mut stream.sock)?;
    Ok(stream)
}

#[test]
fn waiting_member_completes_handshakes_only_for_probes_and_diagnosis() {
    let pki = Pki::new("tls-hidden");
    let mut cluster = waiting(&pki);

    let held = handshake(&pki, &cluster, &["h2"]).unwrap_err();
    assert_eq!(held.kind(), std::io::ErrorKind::UnexpectedEof);
    assert!(!cluster.server(0).log().contains("rejected connection"));

    for protocols in [BOTH, &["http/1.1"], &[]] {
        let mut probe = handshake(&pki, &cluster, protocols).unwrap();
        probe.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        assert!(until_closed(probe).starts_with("HTTP/1.1 200"), "{protocols:?}");
    }

    let etcdctl = Etcdctl::new(&cluster.url(0)).with(&pki.client_flags(&pki.client).join(" "));
    etcdctl.fails("get k --command-timeout=15s", "serves no client until it has caught up");
    etcdctl.wait_for_finding("): no leader, ");

    cluster.start(1);
    etcdctl.ok("put k v");
    assert_eq!(handshake(&pki, &cluster, BOTH).unwrap().conn.alpn_protocol(), Some(&b"h2"[..]));
}

/// Traefik offers both versions of HTTP, and sends gRPC calls over whichever it gets.
#[test]
fn grpc_call_over_http1_at_a_waiting_member_is_unavailable() {
    let pki = Pki::new("tls-hidden-proxy");
    let cluster = waiting(&pki);

    let mut proxy = handshake(&pki, &cluster, BOTH).unwrap();
    let call = "POST /etcdserverpb.KV/Put HTTP/1.1\r\nHost: localhost\r\nContent-Type: \
                application/grpc\r\nContent-Length: 0\r\n\r\n";
    proxy.write_all(call.as_bytes()).unwrap();
    assert!(until_closed(proxy).starts_with("HTTP/1.1 503"));
}
