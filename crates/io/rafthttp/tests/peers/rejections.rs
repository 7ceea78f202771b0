//! Tests the statuses and messages of rejected peer requests. Go etcd members compare the messages,
//! and exit on 403 and 410.

use crate::node::{CLUSTER, Event, Node, wait_for_stream};
use crate::raw::{self, headers, round_trip};
use api::MemberId;
use api::raft::MessageType as T;
use std::io::{Read, Write};
use std::sync::atomic::Ordering;

const NOT_FOUND: (u16, &str) = (404, "404 page not found\n");
const NOT_ALLOWED: (u16, &str) = (405, "Method Not Allowed\n");

#[test]
fn routing_errors_match_go() {
    let node = Node::start(1);

    for (request, (status, body), allow) in [
        ("GET /raft", NOT_ALLOWED, Some("POST")),
        ("GET /raft/snapshot", NOT_ALLOWED, Some("POST")),
        ("POST /raft/stream/message/2", NOT_ALLOWED, Some("GET")),
        ("POST /members", NOT_ALLOWED, Some("GET")),
        ("GET /members/promote/1", NOT_ALLOWED, Some("POST")),
        ("POST /members/hashkv", NOT_ALLOWED, Some("GET")),
        ("GET /leases", NOT_ALLOWED, None),
        ("GET /leases/internal", NOT_ALLOWED, None),
        ("POST /downgrade/enabled", NOT_ALLOWED, Some("GET")),
        ("PUT /version", NOT_ALLOWED, Some("GET")),
        ("GET /", NOT_FOUND, None),
        ("GET /raft/", NOT_FOUND, None),
        ("GET /members/x", NOT_FOUND, None),
        ("GET /health", NOT_FOUND, None),
        ("POST /members/promote/x", (404, "member x not found in cluster\n"), None),
    ] {
        let response = round_trip(&node, request, "Host: x\r\n", b"");
        assert_eq!((response.status, response.text()), (status, body), "{request}");
        assert_eq!(response.header("Allow"), allow, "{request}");
        assert_eq!(response.header("Content-Type"), Some("text/plain; charset=utf-8"), "{request}");
        assert_eq!(response.header("X-Content-Type-Options"), Some("nosniff"), "{request}");
    }
}

#[test]
fn stream_rejections_match_go() {
    let node = Node::start(1);
    node.transport.add_peer(MemberId(2), &["http://127.0.0.1:9".to_owned()]).unwrap();
    node.member.removed.lock().insert(3);

    let ok = headers(2, "X-Raft-To: 1\r\n");
    let old = ok.replace("3.7.5", "2.3.0");
    let other = ok.replace(&format!("X-Etcd-Cluster-ID: {CLUSTER:x}"), "X-Etcd-Cluster-ID: c2");

    for (path, headers, expected) in [
        ("message/2", &old, (412, "incompatible version\n")),
        ("message/2", &other, (412, "cluster ID mismatch\n")),
        ("nothing/2", &other, (412, "cluster ID mismatch\n")),
        ("nothing/2", &ok, (404, "invalid path\n")),
        ("message/x", &ok, (404, "invalid from\n")),
        ("message/", &ok, (404, "invalid from\n")),
        ("message/2/", &ok, (404, "invalid path\n")),
        ("message/3", &ok, (410, "removed member\n")),
        ("message/4", &ok, (404, "error sender not found\n")),
        ("message/2", &headers(2, "X-Raft-To: 9\r\n"), (412, "to field mismatch\n")),
        ("message/2", &headers(2, ""), (412, "to field mismatch\n")),
    ] {
        let response = round_trip(&node, &format!("GET /raft/stream/{path}"), headers, b"");
        assert_eq!((response.status, response.text()), expected, "{path}");
        assert_eq!(response.header("X-Server-Version"), Some("3.7.5"));
        assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
    }
}

#[test]
fn post_rejections_match_go() {
    let node = Node::start(1);
    node.member.removed.lock().insert(3);

    let ok = headers(2, "");
    let message = |from, to| node.message(T::MsgHeartbeat, to, 0).encode_from(from);
    let removed = (403, r#"{"message":"cannot process message from removed member"}"#);
    let mismatch = (403, r#"{"message":"cannot process message to mismatch member"}"#);

    for (headers, body, expected) in [
        (ok.clone(), message(2, 1), (204, "")),
        (ok.replace("3.7.5", "2.9.9"), message(2, 1), (412, "incompatible version\n")),
        (ok.replace(": c1", ": c2"), message(2, 1), (412, "cluster ID mismatch\n")),
        (ok.clone(), vec![0xff], (400, "error unmarshalling raft message\n")),
        (ok.clone(), message(3, 1), removed),
        (ok.clone(), message(2, 7), mismatch),
    ] {
        let response = round_trip(&node, "POST /raft", &headers, &body);
        assert_eq!((response.status, response.text()), expected);
        assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
        let json = expected.0 == 403;
        assert_eq!(response.header("Content-Type") == Some("application/json"), json);
    }

    node.member.rejects_posts.store(true, Ordering::Relaxed);
    let response = round_trip(&node, "POST /raft", &ok, &message(2, 1));
    assert_eq!((response.status, response.text()), (500, "error processing raft message\n"));
    assert_eq!(response.header("Connection").map(str::to_lowercase), Some("close".to_owned()));
}

trait EncodeFrom {
    fn encode_from(self, from: u64) -> Vec<u8>;
}

impl EncodeFrom for api::raft::Message {
    fn encode_from(self, from: u64) -> Vec<u8> {
        api::raft::Message { from: MemberId(from), ..self }.encode()
    }
}

#[test]
fn snapshot_rejections_match_go() {
    let node = Node::start(1);
    let ok = headers(2, "");
    let beat = node.message(T::MsgHeartbeat, 1, 0).encode_from(2);
    let framed = [&(beat.len() as u64).to_be_bytes()[..], &beat].concat();
    let snap = node.message(T::MsgSnap, 1, 0).encode_from(2);
    let without = [&(snap.len() as u64).to_be_bytes()[..], &snap].concat();

    for (body, expected) in [
        (vec![0; 3], "failed to decode raft message (unexpected EOF)\n"),
        (vec![0, 0, 0, 0, 0, 0, 0, 9, 1], "failed to decode raft message (unexpected EOF)\n"),
        (vec![0xff; 8], "failed to decode raft message (rafthttp: error limit exceeded)\n"),
        (framed, "wrong raft message type\n"),
        (without, "failed to decode raft message (no snapshot)\n"),
    ] {
        let response = round_trip(&node, "POST /raft/snapshot", &ok, &body);
        assert_eq!((response.status, response.text()), (400, expected));
    }

    let response = round_trip(&node, "POST /raft/snapshot", &ok, b"");
    assert_eq!((response.status, response.text()), (400, "failed to decode raft message (EOF)\n"));
}

/// Go etcd's handlers panic on these headers, which closes the connection without a response.
#[test]
fn malformed_headers_close_connection() {
    let node = Node::start(1);
    let bad_version = headers(2, "").replace("3.7.5", "new");
    let bad_urls = headers(2, "X-PeerURLs: nonsense\r\n");

    for headers in [bad_version, bad_urls] {
        let mut stream = raw::connect(&node);
        write!(stream, "POST /raft HTTP/1.1\r\n{headers}Content-Length: 0\r\n\r\n").unwrap();

        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        assert_eq!(response, b"");
    }
}

#[test]
fn member_detects_its_removal_from_streams_and_posts() {
    for by_post in [false, true] {
        let a = Node::start(1);
        let b = Node::start(2);
        b.member.removed.lock().insert(1);
        if by_post {
            // Mark member 3 as removed instead of A, and post in its name. Otherwise, A's stream
            // request would detect the removal before the POST does.
            b.member.removed.lock().clear();
            b.member.removed.lock().insert(3);
            a.add_peer(&b);
            a.send(api::raft::Message { from: MemberId(3), ..a.message(T::MsgHeartbeat, 2, 1) });
        } else {
            a.add_peer(&b);
        }

        a.member.wait_for(&Event::WasRemoved);
        // The removal is reported once, and no message reaches the other member's raft.
        assert_eq!(a.member.events().iter().filter(|t| **t == Event::WasRemoved).count(), 1);
        assert_eq!(b.member.events(), []);
    }
}

/// A member that was down may still send to a removed member's address, which a new member now
/// uses.
#[test]
fn misaddressed_message_does_not_signal_removal() {
    let a = Node::start(1);
    let b = Node::start(2);
    a.add_peer(&b);

    let mut unreachable = |event: &Event| (*event == Event::Unreachable(3)).then_some(());
    a.transport.add_peer(MemberId(3), &b.urls()).unwrap();
    a.member.wait_with("an unreachable report", &mut unreachable, || {
        a.send(a.message(T::MsgHeartbeat, 3, 1))
    });

    assert!(!a.member.events().contains(&Event::WasRemoved));
    assert_eq!(b.member.events(), []);
}

#[test]
fn messages_from_other_clusters_are_rejected() {
    let a = Node::in_cluster(1, 0xc1);
    let b = Node::in_cluster(2, 0xc2);
    a.add_peer(&b);
    b.add_peer(&a);

    let mut unreachable = |event: &Event| (*event == Event::Unreachable(2)).then_some(());
    a.member.wait_with("an unreachable report", &mut unreachable, || {
        a.send(a.message(T::MsgHeartbeat, 2, 1))
    });

    assert_eq!(a.transport.active_since(MemberId(2)), None);
    assert!(!a.member.events().contains(&Event::WasRemoved));
    assert_eq!(b.member.events(), []);
}

#[test]
fn stream_drops_messages_from_removed_members() {
    let a = Node::start(1);
    let b = Node::start(2);
    a.add_peer(&b);
    b.add_peer(&a);
    wait_for_stream(&a, &b, T::MsgHeartbeat);

    b.member.removed.lock().insert(9);
    b.member.clear_events();
    a.send(api::raft::Message { from: MemberId(9), ..a.message(T::MsgHeartbeat, 2, 1) });
    a.send(a.message(T::MsgHeartbeatResp, 2, 1));

    b.member.wait_for(&Event::Received(a.message(T::MsgHeartbeatResp, 2, 1)));
    assert!(
        !b.member
            .events()
            .iter()
            .any(|event| matches!(event, Event::Received(m) if m.from == MemberId(9)))
    );
}
