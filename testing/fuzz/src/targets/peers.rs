//! Fuzzes the peer protocol: raft message streams, snapshot transfers, and peer HTTP requests and
//! responses.

use super::fixtures::entry;
use super::{EMPTY, texts};
use crate::Target;
use api::raft::{
    ConfChange, ConfChangeKind, ConfState, Entry, HardState, Message, MessageType, Snapshot,
    SnapshotMetadata,
};
use api::{LogIndex, MemberId, Term};
use bytes::{Bytes, BytesMut};
use member::format::{decode_provenance, encode_provenance};
use member::status::{DatabaseRequest, PeerStatus};
use raft::confchange::ConfChangeV2;
use rafthttp::codec;
use rafthttp::decoders;

pub use super::ports::{REQUESTS, RESPONSES};

pub const RAFT_TYPES: Target =
    Target { name: "raft-types", corpus: raft_corpus, run: raft_types, ..EMPTY };

pub const MESSAGE_STREAM: Target = Target {
    name: "peer-messages",
    corpus: peer_message_corpus,
    fixup: Some(|input| fix_lengths(input)),
    run: peer_messages,
    ..EMPTY
};

pub const APPEND_STREAM: Target =
    Target { name: "peer-appends", corpus: peer_append_corpus, run: peer_appends, ..EMPTY };

pub const SNAPSHOT_HEAD: Target = Target {
    name: "peer-snapshots",
    corpus: peer_snapshot_corpus,
    fixup: Some(|input| fix_lengths(input)),
    run: peer_snapshots,
    ..EMPTY
};

pub const ENDPOINT_BODIES: Target = Target {
    name: "peer-bodies",
    dictionary: &[
        "{", "}", "[", "]", ":", ",", "\"", "null", "-1", "1e9", "\\u0000", "\\ud800", "true",
        "\"id\":",
    ],
    corpus: || {
        texts(&[
            r#"[{"id":18446744073709551615,"peerURLs":["http://a:1"],"name":"m<1>","clientURLs":["http://c:1"]}]"#,
            r#"[{"id":2,"peerURLs":["http://d:1"],"isLearner":true}]"#,
            r#"{"header":{"revision":9},"hash":3868138104,"compact_revision":-1,"hash_revision":9}"#,
            r#"{"revision":9}"#,
            r#"{"OK":true,"Now":"2026-11-21T03:58:40.123456789+01:00"}"#,
        ])
    },
    run: endpoint_bodies,
    ..EMPTY
};

/// Parses the input as each body of the peer API, and checks that accepted values survive a
/// round trip.
fn endpoint_bodies(input: &[u8]) -> bool {
    let members = decoders::members(input);
    if let Some((members, text)) = &members {
        assert_eq!(
            decoders::members(text.as_bytes()).map(|(members, _)| members).as_ref(),
            Some(members),
            "{text}"
        );
    }
    if let Some(status) = PeerStatus::decode(input) {
        assert_eq!(PeerStatus::decode(&status.encode()), Some(status));
    }
    if let Some(request) = DatabaseRequest::decode(input) {
        assert_eq!(DatabaseRequest::decode(&request.encode()), Some(request));
    }
    if let Ok(provenance) = decode_provenance(input) {
        assert_eq!(decode_provenance(&encode_provenance(&provenance)), Ok(provenance));
    }
    let hash = decoders::hash_kv(input);
    if let Some((hash, text)) = &hash {
        assert_eq!(decoders::hash_kv(text.as_bytes()).map(|(hash, _)| hash), Some(*hash), "{text}");
    }
    let request = decoders::hash_kv_request(input);
    if let Some((revision, text)) = &request {
        assert_eq!(
            decoders::hash_kv_request(text.as_bytes()).map(|(revision, _)| revision),
            Some(*revision),
            "{text}"
        );
    }
    let clock = decoders::clock(input);
    if let Some((now, text)) = &clock {
        assert_eq!(decoders::clock(text.as_bytes()).map(|(now, _)| now), Some(*now), "{text}");
    }
    members.is_some() || hash.is_some() || request.is_some() || clock.is_some()
}

/// Repairs a mutated peer message stream by clamping the last message's big-endian length prefix to
/// the end of the input. Skips the first byte, which only sets how many bytes the decoder is fed at
/// a time.
fn fix_lengths(input: &mut [u8]) {
    let mut at = 1;
    while let Some(Ok(length)) = input.get(at..at + 8).map(<[u8; 8]>::try_from) {
        let remaining = (input.len() - at - 8) as u64;
        let length = u64::from_be_bytes(length);
        if length > remaining {
            input[at..at + 8].copy_from_slice(&remaining.to_be_bytes());
            return;
        }
        at += 8 + usize::try_from(length).unwrap_or(usize::MAX);
    }
}

pub fn snapshot() -> Snapshot {
    let conf_state =
        ConfState { voters: vec![MemberId(1), MemberId(2), MemberId(3)], ..ConfState::default() };
    let metadata = SnapshotMetadata { index: LogIndex(9), term: Term(2), conf_state };
    Snapshot { data: Bytes::from_static(b"{}"), metadata }
}

/// Returns an encoded raft entry, hard state, snapshot, message and configuration change.
pub fn raft_corpus() -> Vec<Vec<u8>> {
    let change = ConfChange {
        id: 1,
        kind: ConfChangeKind::AddNode,
        node_id: MemberId(7),
        context: Bytes::from_static(b"{}"),
    };
    let message = Message {
        kind: MessageType::MsgApp,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(3),
        entries: vec![entry(4, b"x".to_vec()), entry(5, vec![])],
        snapshot: Some(snapshot()),
        ..Message::default()
    };
    vec![
        entry(3, b"data".to_vec()).encode(),
        HardState { term: Term(1), vote: MemberId(2), commit: LogIndex(3) }.encode(),
        snapshot().encode(),
        message.encode(),
        change.encode(),
    ]
}

/// Decodes the input as each raft type, and checks that accepted values survive a round trip.
fn raft_types(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let entry = Entry::decode(bytes.clone()).ok();
    if let Some(e) = &entry {
        assert_eq!(Entry::decode(e.encode().into()).as_ref().ok(), Some(e));
    }
    let state = HardState::decode(bytes.clone()).ok();
    if let Some(s) = &state {
        assert_eq!(HardState::decode(s.encode().into()).as_ref().ok(), Some(s));
    }
    let snapshot = Snapshot::decode(bytes.clone()).ok();
    if let Some(s) = &snapshot {
        assert_eq!(Snapshot::decode(s.encode().into()).as_ref().ok(), Some(s));
    }
    let message = Message::decode(bytes.clone()).ok();
    if let Some(m) = &message {
        assert_eq!(Message::decode(m.encode().into()).as_ref().ok(), Some(m));
    }
    let change = ConfChange::decode(bytes.clone()).ok();
    if let Some(c) = &change {
        assert_eq!(ConfChange::decode(c.encode().into()).as_ref().ok(), Some(c));
    }
    let is_v2 = ConfChangeV2::decode(bytes).is_ok();
    entry.is_some()
        || state.is_some()
        || snapshot.is_some()
        || message.is_some()
        || change.is_some()
        || is_v2
}

/// Splits a fuzz input into slices that simulate separate network reads. The first byte gives the
/// slice size, and the remaining bytes are the data.
fn chunks(input: &[u8]) -> impl Iterator<Item = Bytes> {
    let (size, rest) =
        input.split_first().map_or((1, &[][..]), |(size, rest)| (usize::from(*size).max(1), rest));
    rest.chunks(size).map(Bytes::copy_from_slice)
}

fn chunked(size: u8, buffer: &BytesMut) -> Vec<u8> {
    [&[size], &buffer[..]].concat()
}

pub fn append(index: u64, entries: Vec<Entry>) -> Message {
    let kind = MessageType::MsgApp;
    Message {
        kind,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(3),
        log_term: Term(3),
        index: LogIndex(index),
        entries,
        commit: LogIndex(index),
        ..Message::default()
    }
}

pub fn sized_entry(index: u64, len: usize) -> Entry {
    Entry { term: Term(3), ..entry(index, vec![b'e'; len]) }
}

fn peer_message_corpus() -> Vec<Vec<u8>> {
    let mut buffer = BytesMut::new();
    codec::put_message(&mut buffer, &append(7, vec![sized_entry(8, 3)]));
    codec::put_message_heartbeat(&mut buffer);
    let context = Bytes::from_static(b"CampaignTransfer");
    codec::put_message(
        &mut buffer,
        &Message { kind: MessageType::MsgVote, context, ..append(9, vec![]) },
    );
    vec![chunked(1, &buffer), chunked(200, &buffer)]
}

/// Decodes the input as a peer message stream, and checks that accepted messages survive a round
/// trip.
fn peer_messages(input: &[u8]) -> bool {
    let mut decoder = codec::MessageDecoder::stream();
    let mut accepted = false;
    for chunk in chunks(input) {
        decoder.push(chunk);
        loop {
            match decoder.next() {
                Ok(Some(codec::Frame::Message(message))) => {
                    accepted = true;
                    assert_round_trip(&message);
                }
                Ok(Some(codec::Frame::LinkHeartbeat)) => {}
                Ok(None) => break,
                Err(_) => return accepted,
            }
        }
    }
    accepted
}

fn assert_round_trip(message: &Message) {
    let mut buffer = BytesMut::new();
    codec::put_message(&mut buffer, message);
    let mut decoder = codec::MessageDecoder::stream();
    decoder.push(buffer.freeze());
    assert_eq!(decoder.next(), Ok(Some(codec::Frame::Message(message.clone()))));
}

/// Returns seed inputs for the `msgappv2` peer stream, which carries Raft appends. Each contains
/// all three frame types: a full message, a link heartbeat and entries only.
fn peer_append_corpus() -> Vec<Vec<u8>> {
    let mut buffer = BytesMut::new();
    let mut encoder = codec::AppEncoder::default();
    encoder.put(&mut buffer, &append(7, vec![sized_entry(8, 3)]));
    codec::AppEncoder::put_heartbeat(&mut buffer);
    encoder.put(&mut buffer, &append(8, vec![sized_entry(9, 0), sized_entry(10, 40)]));
    encoder.put(&mut buffer, &append(10, vec![]));
    vec![chunked(1, &buffer), chunked(200, &buffer)]
}

/// Decodes the input as a msgapp stream, and checks that its entries survive a round trip through a
/// new encoder and decoder.
fn peer_appends(input: &[u8]) -> bool {
    let mut accepted = false;
    let mut decoder = codec::AppDecoder::new(MemberId(1), MemberId(2));
    let mut encoder = codec::AppEncoder::default();
    let mut mirror = codec::AppDecoder::new(MemberId(1), MemberId(2));
    for chunk in chunks(input) {
        decoder.push(chunk);
        loop {
            match decoder.next() {
                Ok(Some(codec::Frame::Message(message))) => {
                    accepted = true;
                    let mut buffer = BytesMut::new();
                    encoder.put(&mut buffer, &message);
                    mirror.push(buffer.freeze());
                    let frame = mirror.next();
                    // Compare only the entries, because `msgappv2` may re-encode the message as a
                    // compact frame that omits most other fields.
                    assert!(
                        matches!(&frame, Ok(Some(codec::Frame::Message(m))) if m.entries == message.entries)
                    );
                }
                Ok(Some(codec::Frame::LinkHeartbeat)) => {}
                Ok(None) => break,
                Err(_) => return accepted,
            }
        }
    }
    accepted
}

fn peer_snapshot_corpus() -> Vec<Vec<u8>> {
    let mut buffer = BytesMut::new();
    let message =
        Message { kind: MessageType::MsgSnap, snapshot: Some(snapshot()), ..append(0, vec![]) };
    codec::put_message(&mut buffer, &message);
    buffer.extend_from_slice(b"the image");
    vec![chunked(1, &buffer), chunked(200, &buffer)]
}

/// Decodes the raft message that precedes a database snapshot, and takes the remaining bytes.
fn peer_snapshots(input: &[u8]) -> bool {
    let mut decoder = codec::MessageDecoder::snapshot();
    for chunk in chunks(input) {
        decoder.push(chunk);
        match decoder.next() {
            Ok(None) => {}
            Ok(Some(_)) => {
                assert!(decoder.into_rest().len() <= input.len());
                return true;
            }
            Err(_) => return false,
        }
    }
    false
}
