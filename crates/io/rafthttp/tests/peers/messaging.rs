//! Tests of message delivery between transports: routing, reconnection, stream replacement and full
//! queues.

use crate::node::{CLUSTER, Event, Node, TIMEOUT, cluster, wait_for_stream};
use crate::raw;
use api::raft::{Entry, EntryKind, Message, MessageType as T};
use api::{LogIndex, MemberId, Term};
use rafthttp::Timeouts;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

#[test]
fn messages_use_pipeline_until_streams_connect() {
    let a = Node::start(0xa);
    let b = Node::start(0xb);

    // B does not know A, so there are no streams. A posts its messages, and B replies to A's
    // advertised URL.
    a.add_peer(&b);
    a.send(a.message(T::MsgApp, 0xb, 7));
    b.member.wait_for(&Event::Processed(a.message(T::MsgApp, 0xb, 7)));
    b.send(b.message(T::MsgAppResp, 0xa, 7));
    a.member.wait_for(&Event::Processed(b.message(T::MsgAppResp, 0xa, 7)));
    // B knows A only from A's requests, not as a peer, so it does not report A as active even after
    // a successful send.
    assert_eq!(b.transport.active_since(MemberId(0xa)), None);

    b.add_peer(&a);
    for kind in [T::MsgApp, T::MsgHeartbeat, T::MsgProp] {
        wait_for_stream(&a, &b, kind);
        wait_for_stream(&b, &a, kind);
    }
    assert!(
        a.transport.active_since(MemberId(0xb)).is_some()
            && b.transport.active_since(MemberId(0xa)).is_some()
    );
}

#[test]
fn incomplete_large_post_is_progress() {
    let node = Node::start(0xa);
    let mut stream = raw::connect(&node);

    let headers = raw::headers(0xb, "Content-Length: 1000000\r\n");
    write!(stream, "POST /raft HTTP/1.1\r\n{headers}\r\n").unwrap();
    stream.write_all(&[0; 40_000]).unwrap();

    let started = Instant::now();
    while node.transport.bulk_received() == 0 {
        assert!(started.elapsed() < TIMEOUT, "the transfer was not counted");
        std::thread::yield_now();
    }
}

#[test]
fn heartbeat_response_is_not_queued_behind_large_proposals() {
    // Together, the proposals are much larger than a socket's buffers.
    const PROPOSALS: u64 = 16;
    const PROPOSAL_BYTES: usize = 4 << 20;

    let node = Node::with_timeouts(1, Timeouts { read: TIMEOUT, write: TIMEOUT });
    node.transport.add_peer(MemberId(2), &["http://127.0.0.1:9".to_owned()]).unwrap();
    let (mut appends, _) = raw::open_stream(&node, 2, "msgapp");
    let (mut messages, _) = raw::open_stream(&node, 2, "message");

    let entry = Entry { data: vec![0; PROPOSAL_BYTES].into(), ..Entry::default() };
    for n in 1..=PROPOSALS {
        node.send(Message { entries: vec![entry.clone()], ..node.message(T::MsgProp, 2, n) });
    }
    node.send(node.message(T::MsgHeartbeatResp, 2, 0));

    // The response arrives while no proposal has been read. Only link heartbeats may precede it.
    let kinds = std::iter::repeat_with(|| {
        let chunk = raw::read_chunk(&mut messages).unwrap();
        let (len, rest) = chunk.split_first_chunk().unwrap();
        let first = rest[..u64::from_be_bytes(*len) as usize].to_vec();
        Message::decode(first.into()).unwrap().kind
    });
    let first = kinds.take(10).find(|kind| *kind != T::MsgHeartbeat);
    assert_eq!(first, Some(T::MsgHeartbeatResp));

    let chunks = std::iter::repeat_with(|| raw::read_chunk(&mut appends).unwrap());
    let proposals = chunks.take(100).filter(|chunk| chunk.len() > PROPOSAL_BYTES);
    assert_eq!(proposals.take(PROPOSALS as usize).count() as u64, PROPOSALS);
}

#[test]
fn only_large_messages_on_a_stream_are_progress() {
    let nodes = cluster(&[1, 2]);
    wait_for_stream(&nodes[0], &nodes[1], T::MsgApp);
    assert_eq!(nodes[1].transport.bulk_received(), 0);

    let mut large = nodes[0].message(T::MsgApp, 2, 7);
    large.entries = vec![Entry { data: vec![0; 2 << 20].into(), ..Entry::default() }];
    nodes[0].send(large);

    nodes[1].member.wait("the large message", |event| {
        matches!(event, Event::Received(m) if m.index == LogIndex(7)).then_some(())
    });
    assert!(nodes[1].transport.bulk_received() > 0);
}

#[test]
fn posts_in_flight_survive_when_a_remote_becomes_a_peer() {
    let a = Node::start(0xa);
    let b = Node::start(0xb);
    b.transport.add_remote(MemberId(0xa), &a.urls()).unwrap();

    for n in 0..32 {
        b.send(b.message(T::MsgProp, 0xa, n));
    }
    b.add_peer(&a);

    for n in 0..32 {
        a.member.wait_for(&Event::Processed(b.message(T::MsgProp, 0xa, n)));
    }
}

#[test]
fn message_contents_are_delivered_intact() {
    let nodes = cluster(&[1, 2]);
    wait_for_stream(&nodes[0], &nodes[1], T::MsgApp);
    wait_for_stream(&nodes[0], &nodes[1], T::MsgHeartbeat);

    let entry = |index, len| Entry {
        term: Term(5),
        index,
        kind: EntryKind::Normal,
        data: vec![7; len].into(),
    };
    let mut sent = Vec::new();
    for n in 0..2000 {
        let index = 10 + 3 * n;
        let entries = vec![
            entry(LogIndex(index + 1), 10),
            entry(LogIndex(index + 2), 0),
            entry(LogIndex(index + 3), 400),
        ];
        sent.push(Message {
            entries,
            commit: LogIndex(index),
            ..nodes[0].message(T::MsgApp, 2, index)
        });
    }
    sent.push(Message {
        entries: vec![entry(LogIndex(6011), 3 << 20)],
        ..nodes[0].message(T::MsgApp, 2, 6010)
    });

    nodes[1].member.clear_events();
    nodes[0].transport.send(sent.clone());

    let mut arrived = Vec::new();
    nodes[1].member.wait("all appends", |event| {
        match event {
            // Ignore late messages from `wait_for_stream`, which have index 1.
            Event::Received(m) if m.kind == T::MsgApp && m.index >= LogIndex(10) => {
                arrived.push(m.clone())
            }
            _ => {}
        }
        (arrived.len() == sent.len()).then_some(())
    });
    assert!(arrived == sent);

    let beat = Message {
        context: vec![1, 2, 3].into(),
        commit: LogIndex(9),
        ..nodes[0].message(T::MsgHeartbeat, 2, 0)
    };
    nodes[0].send(beat.clone());
    nodes[1].member.wait_for(&Event::Received(beat));
}

#[test]
fn three_members_are_fully_connected() {
    let nodes = cluster(&[1, 2, 3]);
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.id != from.id) {
            wait_for_stream(from, to, T::MsgApp);
            wait_for_stream(from, to, T::MsgVote);
        }
    }

    let metrics = nodes[0].transport.metrics();
    for id in [2, 3] {
        let peer = metrics.iter().find(|m| m.id == id).unwrap();
        assert!(peer.active == 1 && peer.sent_bytes > 0 && peer.received_bytes > 0, "{peer:?}");
    }
}

#[test]
fn unroutable_messages_are_dropped() {
    let a = Node::start(1);
    a.transport.send(vec![
        a.message(T::MsgApp, 0, 1),
        a.message(T::MsgApp, 77, 1),
        a.message(T::MsgHup, 1, 1),
    ]);
    assert_eq!(a.member.events(), []);
}

#[test]
fn transport_reconnects_to_restarted_peer() {
    let nodes = cluster(&[1, 2]);
    let [a, b] = <[Node; 2]>::try_from(nodes).ok().unwrap();
    wait_for_stream(&a, &b, T::MsgHeartbeat);
    wait_for_stream(&b, &a, T::MsgHeartbeat);

    let address = b.address;
    drop(b);
    // Sending to the stopped peer reports it as unreachable.
    let mut unreachable = |event: &Event| (*event == Event::Unreachable(2)).then_some(());
    a.member.wait_with("an unreachable report", &mut unreachable, || {
        a.send(a.message(T::MsgHeartbeat, 2, 1))
    });

    let b = Node::with_listener(2, CLUSTER, TcpListener::bind(address).unwrap());
    b.add_peer(&a);
    a.member.clear_events();
    for kind in [T::MsgApp, T::MsgHeartbeat] {
        wait_for_stream(&a, &b, kind);
        wait_for_stream(&b, &a, kind);
    }
}

#[test]
fn transport_connects_to_updated_peer_url() {
    let nodes = cluster(&[1, 2]);
    let [a, b] = <[Node; 2]>::try_from(nodes).ok().unwrap();
    wait_for_stream(&a, &b, T::MsgHeartbeat);

    drop(b);
    let b = Node::start(2);
    b.add_peer(&a);
    a.transport.update_peer(MemberId(2), &b.urls()).unwrap();

    wait_for_stream(&b, &a, T::MsgHeartbeat);
    wait_for_stream(&a, &b, T::MsgApp);

    assert!(a.transport.update_peer(MemberId(2), &[]).is_err());
    assert!(a.transport.add_peer(MemberId(3), &["nonsense".to_owned()]).is_err());
}

#[test]
fn transport_fails_over_to_working_url() {
    let a = Node::start(1);
    let b = Node::start(2);
    // Port 1 is closed, so the first URL fails.
    let urls = [vec!["http://127.0.0.1:1".to_owned()], b.urls()].concat();
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    b.add_peer(&a);

    wait_for_stream(&b, &a, T::MsgHeartbeat);
    wait_for_stream(&a, &b, T::MsgHeartbeat);
}

#[test]
fn removed_peer_is_disconnected() {
    let nodes = cluster(&[1, 2]);
    let [a, b] = &nodes[..] else { unreachable!() };
    wait_for_stream(a, b, T::MsgApp);
    wait_for_stream(b, a, T::MsgApp);

    a.transport.remove_peer(MemberId(2));
    a.transport.remove_peer(MemberId(2));
    assert_eq!(a.transport.active_since(MemberId(2)), None);

    b.member.clear_events();
    a.send(a.message(T::MsgApp, 2, 99));
    // B's stream ends. Reopening it returns 404 because A no longer knows B, which is not fatal for
    // B.
    let (_, head) = raw::open_stream(a, 2, "message");
    assert!(head.starts_with("HTTP/1.1 404"), "{head}");

    // Add B as a peer of A again.
    a.add_peer(b);
    wait_for_stream(a, b, T::MsgApp);
    assert!(!b.member.events().contains(&Event::Received(a.message(T::MsgApp, 2, 99))));

    a.transport.remove_all();
    assert_eq!(a.transport.active_since(MemberId(2)), None);
}

#[test]
fn messages_queued_before_peer_removal_are_delivered() {
    let nodes = cluster(&[1, 2]);
    let [a, b] = &nodes[..] else { unreachable!() };
    for kind in [T::MsgApp, T::MsgHeartbeat] {
        wait_for_stream(a, b, kind);
    }

    for kind in [T::MsgApp, T::MsgHeartbeat] {
        for index in 100..200 {
            a.send(a.message(kind, 2, index));
        }
    }
    a.transport.remove_peer(MemberId(2));

    for kind in [T::MsgApp, T::MsgHeartbeat] {
        for index in 100..200 {
            b.member.wait_for(&Event::Received(a.message(kind, 2, index)));
        }
    }
}

#[test]
fn idle_stream_sends_headers_and_heartbeats() {
    let node = Node::start(1);
    // The peer's own port is closed, so only the stream that it opens can reach it.
    node.transport.add_peer(MemberId(2), &["http://127.0.0.1:9".to_owned()]).unwrap();

    for (kind, beat) in [("msgapp", &[0][..]), ("message", &[0, 0, 0, 0, 0, 0, 0, 2, 8, 8])] {
        let (mut stream, head) = raw::open_stream(&node, 2, kind);
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        for line in
            ["X-Server-Version: 3.7.5", "X-Etcd-Cluster-Id: c1", "Transfer-Encoding: chunked"]
        {
            assert!(head.lines().any(|l| l.eq_ignore_ascii_case(line)), "{line} in {head}");
        }

        let begin = Instant::now();
        for _ in 0..4 {
            assert_eq!(raw::read_chunk(&mut stream).unwrap(), beat);
        }
        // The stream outlives the 5 s read timeout, and heartbeats arrive less than 5 s apart.
        let elapsed_ms = begin.elapsed().as_millis();
        assert!((6000..20_000).contains(&elapsed_ms), "{elapsed_ms} ms");
    }
}

#[test]
fn msgapp_stream_uses_msgappv2_framing() {
    let node = Node::start(1);
    node.transport.add_peer(MemberId(2), &["http://127.0.0.1:9".to_owned()]).unwrap();
    let (mut stream, _) = raw::open_stream(&node, 2, "msgapp");

    node.send(node.message(T::MsgApp, 2, 7));
    assert_eq!(
        raw::read_chunk(&mut stream).unwrap(),
        [2, 0, 0, 0, 0, 0, 0, 0, 12, 8, 3, 0x10, 2, 0x18, 1, 0x20, 5, 0x28, 5, 0x30, 7]
    );

    node.send(Message { commit: LogIndex(7), ..node.message(T::MsgApp, 2, 7) });
    let commit_only = [&[1, 0, 0, 0, 0, 0, 0, 0, 0][..], &7u64.to_be_bytes()].concat();
    assert_eq!(raw::read_chunk(&mut stream).unwrap(), commit_only);

    // A new connection starts with a full message again.
    let (mut again, _) = raw::open_stream(&node, 2, "msgapp");
    node.send(node.message(T::MsgApp, 2, 7));
    assert_eq!(raw::read_chunk(&mut again).unwrap()[0], 2);
}

#[test]
fn new_stream_replaces_previous_one() {
    let node = Node::start(1);
    node.transport.add_peer(MemberId(2), &["http://127.0.0.1:9".to_owned()]).unwrap();
    let (mut first, _) = raw::open_stream(&node, 2, "message");
    let (mut second, _) = raw::open_stream(&node, 2, "message");

    // Read the first stream to its end, skipping any heartbeats.
    while raw::read_chunk(&mut first).is_some() {}
    node.send(node.message(T::MsgHeartbeat, 2, 0));
    assert!(raw::read_chunk(&mut second).is_some());
}

#[test]
fn full_pipeline_drops_and_reports_messages() {
    let node = Node::start(1);
    // This peer accepts connections but never responds.
    let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
    node.transport
        .add_peer(MemberId(2), &[format!("http://{}", unresponsive.local_addr().unwrap())])
        .unwrap();

    let mut reported = |event: &Event| (*event == Event::Unreachable(2)).then_some(());
    node.member.wait_with("report", &mut reported, || {
        node.transport.send((0..40).map(|n| node.message(T::MsgHeartbeat, 2, n)).collect());
    });

    let mut failed = |event: &Event| (*event == Event::Snapshot(2, false)).then_some(());
    node.member
        .wait_with("failed snapshot", &mut failed, || node.send(node.message(T::MsgSnap, 2, 1)));
}

#[test]
fn stalled_reader_causes_drops_then_pipeline_fallback() {
    let node = Node::start(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    node.transport
        .add_peer(MemberId(2), &[format!("http://{}", listener.local_addr().unwrap())])
        .unwrap();
    let (stalled, _) = raw::open_stream(&node, 2, "message");

    let posted = Arc::new(AtomicBool::new(false));
    std::thread::spawn({
        let posted = posted.clone();
        move || {
            for mut stream in listener.incoming().map_while(Result::ok) {
                let is_post = raw::read_head(&mut stream).starts_with("POST /raft ");
                posted.fetch_or(is_post, Ordering::Relaxed);
            }
        }
    });

    let message =
        Message { context: vec![7; 64 << 10].into(), ..node.message(T::MsgHeartbeat, 2, 1) };
    let send = || node.transport.send(vec![message.clone(); 500]);
    node.member.wait_with(
        "report",
        &mut |event| (*event == Event::Unreachable(2)).then_some(()),
        send,
    );

    // The pipeline is unused while the stream is attached. The stream closes after 5 s without
    // progress.
    assert!(!posted.load(Ordering::Relaxed));
    node.member.wait_with("POST", &mut |_| posted.load(Ordering::Relaxed).then_some(()), send);
    drop(stalled);
}

#[test]
fn stop_closes_listener_and_later_calls_are_ignored() {
    let nodes = cluster(&[1, 2]);
    wait_for_stream(&nodes[0], &nodes[1], T::MsgApp);

    nodes[0].transport.stop();
    nodes[0].transport.stop();

    nodes[0].send(nodes[0].message(T::MsgApp, 2, 1));
    nodes[0].add_peer(&nodes[1]);
    nodes[0].transport.remove_peer(MemberId(2));

    // A process that another test is starting holds a copy of the listener until its `exec`. A
    // connection that the kernel queues in the meantime is reset when that copy is closed.
    let refusal = TcpStream::connect(nodes[0].address).and_then(|mut connection| {
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.read(&mut [0])
    });
    let kind = refusal.unwrap_err().kind();
    assert!(matches!(kind, ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset), "{kind}");
}
