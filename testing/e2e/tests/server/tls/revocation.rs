//! Tests what a revocation list does to connections that are already open.

use super::{LOCAL_HOSTS, Pki, assert_logged, block_on, bootstrap, dial};
use super::{post_over_tls, until_closed};
use crate::tools::{Etcdctl, wait_until};
use oxetcd_e2e::certs::{CertPair, CertSpec, TestCa};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Server;
use std::io::{BufRead, BufReader, Write as _};

const CLOSING: &str = "closing a connection whose certificate has been revoked";

/// Opens a watch on the key `k` through the JSON gateway.
fn watch(pki: &Pki, pair: &CertPair, server: &Server) -> impl BufRead + use<> {
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let head = "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length";
    let mut stream = dial(pki, pair, server, rustls::ALL_VERSIONS);
    write!(stream, "{head}: {}\r\n\r\n{body}", body.len()).unwrap();

    let mut responses = BufReader::new(stream);
    expect(&mut responses, "created");
    responses
}

#[track_caller]
fn expect(responses: &mut impl BufRead, text: &str) {
    assert!(responses.lines().any(|line| line.unwrap().contains(text)), "no {text}");
}

#[test]
fn only_the_list_of_its_own_port_closes_a_connection() {
    let pki = Pki::new("tls-open-watch");
    let other = pki.ca.issue(&CertSpec::client("other", "other"));
    let list = pki.ca.revoke("clients", &[]);
    let peer_list = pki.ca.revoke("peers", &[&pki.client, &other]);
    let lists = vec![
        format!("--client-crl-file={}", list.display()),
        format!("--peer-crl-file={}", peer_list.display()),
    ];
    let flags = [pki.server_flags(), pki.peer_flags(&pki.server), lists].concat();
    let server = pki.launch(&oxetcd_binary(), "data", &flags).with_tls(true, true).start();

    let mut revoked = watch(&pki, &other, &server);
    let mut kept = watch(&pki, &pki.client, &server);

    std::fs::write(&list, "unreadable").unwrap();
    post_over_tls(&pki, &pki.client, &server, "/v3/kv/put", r#"{"key":"aw=="}"#);
    assert_logged(&server, "failed to reload TLS files");
    expect(&mut revoked, "events");
    expect(&mut kept, "events");

    // The writer connects before its CA is removed.
    let mut writer = dial(&pki, &pki.client, &server, rustls::ALL_VERSIONS);
    writer.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    expect(&mut BufReader::new(&mut writer), "200 OK");
    std::fs::copy(TestCa::new(pki.dir.path(), "new-ca").file(), pki.ca.file()).unwrap();

    pki.ca.revoke("clients", &[&other]);
    assert!(!until_closed(revoked).contains("events"));
    assert_logged(&server, CLOSING);

    let put = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\n";
    write!(writer, r#"{put}{{"key":"aw=="}}"#).unwrap();
    expect(&mut kept, "events");
    assert_eq!(server.log().matches(CLOSING).count(), 1);
}

/// The followers read from the leader over connections that they have dialed, and the leader later
/// would read from them over those that they have accepted.
#[test]
fn revoked_leader_is_cut_off_in_both_directions() {
    let pki = Pki::new("tls-revoked-peer");
    let pairs =
        ["m1", "m2", "m3"].map(|name| pki.ca.issue(&CertSpec::both(name, name, LOCAL_HOSTS)));
    let list = format!("--peer-crl-file={}", pki.ca.revoke("peers", &[]).display());
    let cluster = bootstrap(&pki, &vec![oxetcd_binary(); 3], |n| {
        [pki.peer_flags(&pairs[n]), vec![list.clone()]].concat()
    });
    let revoked = block_on(cluster.leader());
    let others = [1, 2].map(|offset| (revoked + offset) % 3);

    pki.ca.revoke("peers", &[&pairs[revoked]]);
    for n in others {
        assert_logged(cluster.server(n), CLOSING);
    }
    wait_until("a new leader", || {
        let leads = |n: &usize| cluster.metric(*n, "etcd_server_is_leader") == 1.0;
        others.iter().find(|n| leads(n))
    });
    block_on(cluster.put_with_retry(others[0], "secret"));

    wait_until("the revoked member to have no leader", || {
        (cluster.metric(revoked, "etcd_server_has_leader") == 0.0).then_some(())
    });
    assert_eq!(Etcdctl::new(&cluster.url(revoked)).ok("get secret --consistency=s"), "");
}
