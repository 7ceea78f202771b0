//! Tests of database snapshot transfers between members.

use crate::node::{Event, Node, TIMEOUT};
use crate::raw;
use api::raft::{ConfState, Message, MessageType as T, Snapshot, SnapshotMetadata};
use api::{LogIndex, MemberId, Term};
use rafthttp::DbSnapshotSource;
use sha2::{Digest, Sha256};
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A database snapshot with pseudorandom content, so that no two chunks are equal.
pub struct TestDbSnapshot {
    bytes: Vec<u8>,
    damaged: AtomicBool,
}

impl TestDbSnapshot {
    pub fn new(len: usize) -> Arc<TestDbSnapshot> {
        let bytes = (0..len).map(|i| (i.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
        Arc::new(TestDbSnapshot { bytes, damaged: AtomicBool::new(false) })
    }
}

impl DbSnapshotSource for TestDbSnapshot {
    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if self.damaged.load(Ordering::Relaxed) && offset >= self.len() / 2 {
            return Err(io::Error::other("bad sector"));
        }

        let begin = usize::try_from(offset).unwrap();
        buffer.copy_from_slice(&self.bytes[begin..begin + buffer.len()]);
        Ok(())
    }
}

pub fn message(from: u64, to: u64, index: u64) -> Message {
    let conf_state =
        ConfState { voters: vec![MemberId(from), MemberId(to)], ..ConfState::default() };
    let metadata = SnapshotMetadata { conf_state, index: LogIndex(index), term: Term(5) };
    let snapshot = Some(Snapshot { data: vec![b'{'; 9000].into(), metadata });
    Message {
        kind: T::MsgSnap,
        to: MemberId(to),
        from: MemberId(from),
        term: Term(5),
        snapshot,
        ..Message::default()
    }
}

pub fn snapshot_report(event: &Event) -> Option<(u64, bool)> {
    match event {
        Event::Snapshot(id, arrived) => Some((*id, *arrived)),
        _ => None,
    }
}

#[test]
fn db_snapshot_is_stored_before_message_is_processed() {
    let a = Node::start(1);
    let b = Node::start(2);
    a.add_peer(&b);

    let db = TestDbSnapshot::new((20 << 20) + 123);
    a.transport.send_snapshot(message(1, 2, 42), db.clone());
    assert_eq!(a.member.wait("report", snapshot_report), (2, true));

    let events = b.member.events();
    let [Event::DbSnapshot(arrived), Event::Processed(m)] = &events[..] else {
        panic!("expected a snapshot and a message, got {} events", events.len())
    };
    assert_eq!(Sha256::digest(arrived), Sha256::digest(&db.bytes));
    assert_eq!(*m, message(1, 2, 42));

    let sender = a.transport.metrics().into_iter().find(|m| m.id == 2).unwrap();
    assert_eq!(
        (sender.snapshot_sent, sender.snapshot_sending, sender.snapshot_send_failures),
        (1, 0, 0)
    );
    assert_eq!(sender.snapshot_send_time.sample_count(), 1);

    let receiver = b.transport.metrics().into_iter().find(|m| m.id == 1).unwrap();
    assert_eq!((receiver.snapshot_received, receiver.snapshot_receiving), (1, 0));
    assert!(receiver.received_bytes > 20 << 20);
    assert!(b.transport.bulk_received() > 0);

    // The sender must release the database snapshot after the transfer.
    a.member.wait_with("release", &mut |_| (Arc::strong_count(&db) == 1).then_some(()), || ());
}

#[test]
fn receiver_write_error_fails_transfer() {
    let a = Node::start(1);
    let b = Node::start(2);
    a.add_peer(&b);

    b.member.disk_full.store(true, Ordering::Relaxed);
    a.transport.send_snapshot(message(1, 2, 42), TestDbSnapshot::new(1 << 20));
    assert_eq!(a.member.wait("report", snapshot_report), (2, false));
    assert!(a.member.events().contains(&Event::Unreachable(2)));
    assert_eq!(b.member.events(), [Event::Abandoned]);

    b.member.disk_full.store(false, Ordering::Relaxed);
    a.member.clear_events();
    a.transport.send_snapshot(message(1, 2, 43), TestDbSnapshot::new(1 << 20));
    assert_eq!(a.member.wait("report", snapshot_report), (2, true));
}

#[test]
fn sender_read_error_aborts_transfer() {
    let a = Node::start(1);
    let b = Node::start(2);
    a.add_peer(&b);

    // The readable first half exceeds the sender's buffers, so some data has been sent when the
    // read fails.
    let db = TestDbSnapshot::new(20 << 20);
    db.damaged.store(true, Ordering::Relaxed);
    a.transport.send_snapshot(message(1, 2, 42), db);

    assert_eq!(a.member.wait("report", snapshot_report), (2, false));
    b.member.wait_for(&Event::Abandoned);
    assert!(
        !b.member
            .events()
            .iter()
            .any(|event| matches!(event, Event::Processed(_) | Event::DbSnapshot(_)))
    );
}

#[test]
fn truncated_db_snapshot_is_discarded() {
    let node = Node::start(1);
    let mut stream = raw::connect(&node);
    let headers = raw::headers(2, "Transfer-Encoding: chunked\r\n");
    write!(stream, "POST /raft/snapshot HTTP/1.1\r\n{headers}\r\n").unwrap();

    let head = message(2, 1, 42).encode();
    let body = [&(head.len() as u64).to_be_bytes()[..], &head, &[7; 1000]].concat();
    write!(stream, "{:x}\r\n", body.len()).unwrap();
    stream.write_all(&body).unwrap();
    stream.write_all(b"\r\n").unwrap();
    drop(stream);

    node.member.wait_for(&Event::Abandoned);
    assert_eq!(node.member.events(), [Event::Abandoned]);
}

#[test]
fn snapshot_request_matches_go() {
    let node = Node::start(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    node.transport
        .add_peer(MemberId(2), &[format!("http://{}", listener.local_addr().unwrap())])
        .unwrap();

    node.transport.send_snapshot(message(1, 2, 42), TestDbSnapshot::new(1000));
    // Skip the connections of stream readers and probes.
    let (mut stream, head) = loop {
        let (mut stream, _) = listener.accept().unwrap();
        let head = raw::read_head(&mut stream);
        if head.starts_with("POST /raft/snapshot HTTP/1.1\r\n") {
            break (stream, head);
        }
    };

    for line in [
        "X-Server-From: 1",
        "X-Server-Version: 3.7.5",
        "X-Min-Cluster-Version: 3.0.0",
        "X-Etcd-Cluster-Id: c1",
        "Content-Type: application/octet-stream",
        "Transfer-Encoding: chunked",
        &format!("X-Peerurls: http://{}", node.address),
    ] {
        assert!(head.lines().any(|l| l.eq_ignore_ascii_case(line)), "{line} in {head}");
    }

    let mut body = Vec::new();
    while let Some(chunk) = raw::read_chunk(&mut stream) {
        body.extend_from_slice(&chunk);
    }
    let message = message(1, 2, 42).encode();
    assert_eq!(
        body,
        [&(message.len() as u64).to_be_bytes()[..], &message, &TestDbSnapshot::new(1000).bytes]
            .concat()
    );

    stream.write_all(b"HTTP/1.1 204 No Content\r\nX-Etcd-Cluster-ID: c1\r\n\r\n").unwrap();
    assert_eq!(node.member.wait("report", snapshot_report), (2, true));
}

#[test]
fn concurrent_db_snapshot_to_same_peer_is_rejected() {
    let node = Node::start(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    node.transport
        .add_peer(MemberId(2), &[format!("http://{}", listener.local_addr().unwrap())])
        .unwrap();

    node.transport.send_snapshot(message(1, 2, 42), TestDbSnapshot::new(1 << 20));
    node.transport.send_snapshot(message(1, 2, 43), TestDbSnapshot::new(1 << 20));
    assert_eq!(node.member.wait("report", snapshot_report), (2, false));
    assert!(!node.member.events().contains(&Event::Unreachable(2)));

    // The first transfer continues until the peer closes the connection.
    node.member.clear_events();
    let posted = loop {
        let (mut stream, _) = listener.accept().unwrap();
        if raw::read_head(&mut stream).starts_with("POST") {
            break stream;
        }
    };
    drop(posted);
    assert_eq!(node.member.wait("report", snapshot_report), (2, false));

    node.transport.send_snapshot(message(1, 9, 43), TestDbSnapshot::new(1));
    assert_eq!(
        node.member.wait("report", |t| snapshot_report(t).filter(|(id, _)| *id == 9)),
        (9, false)
    );
}

#[test]
fn later_term_replaces_running_transfer() {
    let node = Node::start(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    node.transport
        .add_peer(MemberId(2), &[format!("http://{}", listener.local_addr().unwrap())])
        .unwrap();

    let posted = || loop {
        let (mut stream, _) = listener.accept().unwrap();
        if raw::read_head(&mut stream).starts_with("POST /raft/snapshot") {
            break stream;
        }
    };

    // The 20 MiB snapshot exceeds the socket buffers, so its transfer stays in progress until the
    // test reads it.
    let db = TestDbSnapshot::new(20 << 20);
    node.transport.send_snapshot(message(1, 2, 42), db.clone());
    let mut first = posted();

    node.transport
        .send_snapshot(Message { term: Term(6), ..message(1, 2, 42) }, TestDbSnapshot::new(1000));
    assert_eq!(
        node.member.events().iter().find_map(snapshot_report),
        None,
        "a snapshot of a later term must not be rejected"
    );
    let mut second = posted();

    // The first transfer is truncated, and its database snapshot is released.
    let mut bytes = Vec::new();
    let _ = first.read_to_end(&mut bytes);
    assert!(!bytes.ends_with(b"\r\n0\r\n\r\n"), "{} bytes", bytes.len());
    let deadline = Instant::now() + TIMEOUT;
    while Arc::strong_count(&db) > 1 {
        assert!(Instant::now() < deadline, "the first database snapshot was not released");
        std::thread::yield_now();
    }

    while raw::read_chunk(&mut second).is_some() {}
    second.write_all(b"HTTP/1.1 204 No Content\r\nX-Etcd-Cluster-ID: c1\r\n\r\n").unwrap();
    assert_eq!(node.member.wait("report", snapshot_report), (2, true));
    assert_eq!(node.member.events().iter().filter_map(snapshot_report).count(), 1);
}

#[test]
fn member_detects_its_removal_from_snapshot_response() {
    let a = Node::start(1);
    let b = Node::start(2);
    // Mark member 3 as removed instead of A, and send in its name, so that A's stream requests do
    // not detect the removal first.
    b.member.removed.lock().insert(3);
    a.add_peer(&b);

    a.transport.send_snapshot(message(3, 2, 42), TestDbSnapshot::new(10));
    a.member.wait_for(&Event::WasRemoved);
}

#[test]
fn idle_connection_is_closed_after_five_seconds() {
    let node = Node::start(1);
    let begin = std::time::Instant::now();

    let mut idle = raw::connect(&node);
    let mut mid_request = raw::connect(&node);
    write!(
        mid_request,
        "POST /raft HTTP/1.1\r\n{}Content-Length: 10\r\n\r\nabc",
        raw::headers(2, "")
    )
    .unwrap();

    let mut kept_alive = raw::connect(&node);
    write!(kept_alive, "GET /version HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    assert_eq!(raw::read_response(&mut kept_alive).status, 200);

    for stream in [&mut idle, &mut mid_request, &mut kept_alive] {
        let _ = stream.read_to_end(&mut Vec::new());
        let elapsed_ms = begin.elapsed().as_millis();
        assert!((4500..9000).contains(&elapsed_ms), "{elapsed_ms} ms");
    }
}
