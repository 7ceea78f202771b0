//! Tests with peers that send malformed data.

use crate::node::{Event, Node, cluster, wait_for_stream};
use crate::raw;
use api::MemberId;
use api::raft::MessageType as T;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Starts a peer that sends `body` on every stream and invalid JSON for other requests. Returns its
/// URL and a count of the streams opened.
fn malformed_peer(body: &'static [u8]) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let streams = Arc::new(AtomicUsize::new(0));

    let count = streams.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let count = count.clone();
            std::thread::spawn(move || {
                let mut request = [0; 2000];
                let Ok(n) = stream.read(&mut request) else { return };
                if !request[..n].starts_with(b"GET /raft/stream") {
                    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n{}}");
                    return;
                }

                count.fetch_add(1, Ordering::Relaxed);
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.5\r\n");
                let _ = stream.write_all(b"X-Etcd-Cluster-ID: c1\r\n\r\n");
                let _ = stream.write_all(body);
                let _ = stream.read(&mut request);
            });
        }
    });

    (url, streams)
}

#[test]
fn malformed_streams_are_closed_and_redialed() {
    const GARBAGE: [&[u8]; 5] = [
        &[9; 100],
        &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        &[2, 0, 0, 0, 0, 0, 0, 0, 2, 0xff, 0xff],
        &[0xff; 100],
        &[0, 0, 0, 0, 0, 0, 0, 1, 0xff, 2, 0xff, 0xff, 0xff, 0xff],
    ];

    let node = Node::start(1);
    let peers: Vec<_> = GARBAGE.into_iter().map(malformed_peer).collect();
    for (id, (url, _)) in (10..).zip(&peers) {
        node.transport.add_peer(MemberId(id), std::slice::from_ref(url)).unwrap();
    }

    let all_redialed =
        || peers.iter().all(|(_, streams)| streams.load(Ordering::Relaxed) > 3).then_some(());
    // Keep generating events, because the condition is only checked for each new event.
    node.member.wait_with("redials of all streams", &mut |_| all_redialed(), || {
        node.transport.send(vec![node.message(T::MsgSnap, 10, 1)])
    });

    assert!(
        !node
            .member
            .events()
            .iter()
            .any(|event| matches!(event, Event::Received(_) | Event::WasRemoved))
    );
}

#[test]
fn garbage_on_peer_port_does_not_affect_streams() {
    let nodes = cluster(&[1, 2]);
    wait_for_stream(&nodes[0], &nodes[1], T::MsgHeartbeat);

    for garbage in [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
        b"\x16\x03\x01\x02\x00\x01\x00",
        b"GET\r\n\r\n",
        b"POST /raft HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffffff\r\n",
        b"POST /raft HTTP/1.1\r\nContent-Length: 99999999999999999999\r\n\r\n",
        &[0; 5000],
    ] {
        let mut stream = TcpStream::connect(nodes[1].address).unwrap();
        let _ = stream.write_all(garbage);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
    }

    nodes[1].member.clear_events();
    wait_for_stream(&nodes[0], &nodes[1], T::MsgHeartbeat);
}

#[test]
fn number_of_remotes_is_limited() {
    let node = Node::start(1);
    let beat = node.message(T::MsgHeartbeat, 1, 0).encode();

    for from in 100..300 {
        let response = raw::round_trip(
            &node,
            "POST /raft",
            &raw::headers(from, "X-PeerURLs: http://127.0.0.1:9\r\n"),
            &beat,
        );
        assert_eq!(response.status, 204);
    }

    node.transport.send((100..300).map(|to| node.message(T::MsgHeartbeat, to, 1)).collect());
    // The transport remembers only the first 64 unknown senders (`REMOTES_MAX`), so only those are
    // dialed and reported unreachable.
    let mut reported = std::collections::BTreeSet::new();
    node.member.wait("64 reports", |event| {
        if let Event::Unreachable(id) = event {
            reported.insert(*id);
        }
        (reported.len() == 64).then_some(())
    });
    assert_eq!(reported, (100..164).collect());
}
