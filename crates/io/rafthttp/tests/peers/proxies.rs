//! Tests that the response of a proxy in front of a peer is never taken for that peer's.

use crate::node::{CLUSTER, Event, Node, TIMEOUT, config};
use crate::snapshots::{TestDbSnapshot, message, snapshot_report};
use api::raft::MessageType as T;
use api::{ClusterId, LeaseId, MemberId, Revision};
use rafthttp::{PeerClient, PeerError, Url};
use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener};

const STATUSES: [u16; 10] = [200, 204, 400, 403, 404, 408, 410, 412, 502, 503];
/// Bodies of default pages and health checks. Proxies written in Go share the last with Go etcd.
const BODIES: [&str; 7] =
    ["", "<html><h1>Access denied</h1></html>", "{}", "[]", "1", "true", "404 page not found\n"];

/// Starts a server that gives every request the same response, and returns its URL.
fn proxy(status: u16, headers: &str, body: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let response = format!("HTTP/1.1 {status} X\r\n{headers}Connection: close\r\n\r\n{body}");

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(response.as_bytes());

            // Closing a socket with unread data would reset the connection.
            let _ = stream.shutdown(Shutdown::Write);
            let _ = io::copy(&mut stream, &mut io::sink());
        }
    });
    url
}

#[tokio::test]
async fn proxy_response_is_neither_a_result_nor_a_rejection() {
    let config = config();
    let client = &PeerClient::new(config.connector, config.dial_timeout, TIMEOUT);
    let cluster = ClusterId(CLUSTER);
    let mut believed = Vec::new();

    for (status, body) in STATUSES.into_iter().flat_map(|s| BODIES.map(|body| (s, body))) {
        let url = &Url::parse(&proxy(status, "", body)).unwrap();
        let results = [
            ("members", belief(rafthttp::members_if_joined(client, url).await)),
            ("versions", belief(rafthttp::versions(client, url).await)),
            ("downgrade", belief(rafthttp::downgrade_enabled(client, url).await)),
            ("promote", belief(rafthttp::promote(client, url, MemberId(2), None).await)),
            ("hash", belief(rafthttp::hash_kv(client, url, cluster, Revision(1)).await)),
            ("renew", belief(rafthttp::renew_lease(client, url, LeaseId(5)).await)),
            ("ttl", belief(rafthttp::lease_time_to_live(client, url, LeaseId(5), true).await)),
            ("post", belief(rafthttp::post_message(client, url, cluster, &message(1, 2, 1)).await)),
            // The server decodes the body of a status.
            (
                "status",
                if status == 200 { None } else { belief(rafthttp::status(client, url).await) },
            ),
            ("inspection", belief(rafthttp::inspection(client, url).await)),
            ("database", belief(rafthttp::database(client, url, Vec::new(), |_| true).await)),
        ];

        let batch = rafthttp::renew_leases(client, url, &[LeaseId(5)], |_, _| panic!()).await;
        assert_eq!(batch, Ok(rafthttp::Renewals::Unsupported), "{status} {body:?}");

        for (request, belief) in results {
            believed.extend(belief.map(|belief| format!("{request}, {status} {body:?}: {belief}")));
        }
    }

    assert!(believed.is_empty(), "{believed:#?}");
}

/// Describes `result`, unless it is a failure after which the caller retries.
fn belief<T: Debug>(result: Result<T, PeerError>) -> Option<String> {
    match result {
        Err(PeerError::Failed(..)) => None,
        other => Some(format!("{other:?}")),
    }
}

#[test]
fn proxy_response_is_neither_a_removal_nor_a_delivery() {
    // Servers other than etcd use this header name too.
    for headers in ["", "X-Server-Version: 10.2.1\r\n"] {
        for status in STATUSES {
            let node = Node::start(1);
            node.transport.add_peer(MemberId(2), &[proxy(status, headers, "")]).unwrap();

            node.send(node.message(T::MsgHeartbeat, 2, 1));
            node.member.wait_for(&Event::Unreachable(2));

            node.transport.send_snapshot(message(1, 2, 42), TestDbSnapshot::new(1000));
            assert_eq!(node.member.wait("report", snapshot_report), (2, false), "{status}");

            assert!(!node.member.events().contains(&Event::WasRemoved), "{status} {headers}");
            assert_eq!(node.transport.active_since(MemberId(2)), None, "{status} {headers}");
        }
    }
}

/// A member also responds with 403 to a misaddressed message, and a proxy may replace that body.
#[test]
fn forbidden_with_etcd_header_but_another_text_is_no_removal() {
    let node = Node::start(1);
    let url = proxy(403, "X-Etcd-Cluster-ID: c1\r\n", "Access denied");
    node.transport.add_peer(MemberId(2), &[url]).unwrap();

    node.send(node.message(T::MsgHeartbeat, 2, 1));
    node.member.wait_for(&Event::Unreachable(2));

    assert!(!node.member.events().contains(&Event::WasRemoved));
}
