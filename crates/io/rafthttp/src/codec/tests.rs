use super::*;
use api::raft::{EntryKind, Snapshot, SnapshotMetadata};
use api::{LogIndex, MemberId, Term};
use proptest::prelude::*;

fn entry(term: u64, index: u64, data: &[u8]) -> Entry {
    Entry {
        term: Term(term),
        index: LogIndex(index),
        kind: EntryKind::Normal,
        data: Bytes::copy_from_slice(data),
    }
}

fn app(term: u64, log_term: u64, index: u64, entries: Vec<Entry>, commit: u64) -> Message {
    let kind = MessageType::MsgApp;
    Message {
        kind,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(term),
        log_term: Term(log_term),
        index: LogIndex(index),
        entries,
        commit: LogIndex(commit),
        ..Message::default()
    }
}

/// Decodes all frames of a msgapp stream, feeding `bytes` in chunks of `size`.
fn app_frames(bytes: &[u8], size: usize) -> Result<Vec<Frame>, CodecError> {
    let mut decoder = AppDecoder::new(MemberId(1), MemberId(2));
    let mut frames = Vec::new();
    for chunk in bytes.chunks(size) {
        decoder.push(Bytes::copy_from_slice(chunk));
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

fn message_frames(bytes: &[u8], size: usize) -> Result<Vec<Frame>, CodecError> {
    let mut decoder = MessageDecoder::stream();
    let mut frames = Vec::new();
    for chunk in bytes.chunks(size) {
        decoder.push(Bytes::copy_from_slice(chunk));
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

#[test]
fn link_heartbeat_encoding_matches_go_3_7() {
    let mut buffer = BytesMut::new();
    put_message_heartbeat(&mut buffer);
    assert_eq!(buffer[..], [0, 0, 0, 0, 0, 0, 0, 2, 8, 8]);
    assert_eq!(message_frames(&buffer, 3), Ok(vec![Frame::LinkHeartbeat]));

    buffer.clear();
    AppEncoder::put_heartbeat(&mut buffer);
    assert_eq!(buffer[..], [0]);
    assert_eq!(app_frames(&buffer, 1), Ok(vec![Frame::LinkHeartbeat]));
}

/// Go etcd 3.5 and 3.6 encode every scalar field, and an empty snapshot with empty metadata.
#[test]
fn link_heartbeats_of_older_versions_are_recognized() {
    let gogo = [
        8, 8, 0x10, 0, 0x18, 0, 0x20, 0, 0x28, 0, 0x30, 0, 0x40, 0, 0x4a, 8, 0x12, 6, 0x0a, 0,
        0x10, 0, 0x18, 0, 0x50, 0, 0x58, 0, 0x68, 0,
    ];

    let mut bytes = (gogo.len() as u64).to_be_bytes().to_vec();
    bytes.extend_from_slice(&gogo);
    assert_eq!(message_frames(&bytes, 7), Ok(vec![Frame::LinkHeartbeat]));
}

#[test]
fn message_encoding_matches_go_3_7() {
    use MessageType as T;
    let from_to = |kind| Message {
        kind,
        to: MemberId(5),
        from: MemberId(6),
        term: Term(7),
        ..Message::default()
    };

    for (message, bytes) in [
        (from_to(T::MsgPreVoteResp), &[8, 0x12, 0x10, 5, 0x18, 6, 0x20, 7][..]),
        (from_to(T::MsgVoteResp), &[8, 6, 0x10, 5, 0x18, 6, 0x20, 7]),
        (
            Message { index: LogIndex(9), ..from_to(T::MsgAppResp) },
            &[8, 4, 0x10, 5, 0x18, 6, 0x20, 7, 0x30, 9],
        ),
        (
            Message { commit: LogIndex(9), ..from_to(T::MsgHeartbeat) },
            &[8, 8, 0x10, 5, 0x18, 6, 0x20, 7, 0x40, 9],
        ),
        (from_to(T::MsgHeartbeatResp), &[8, 9, 0x10, 5, 0x18, 6, 0x20, 7]),
    ] {
        let mut buffer = BytesMut::new();
        put_message(&mut buffer, &message);
        assert_eq!(buffer[..8], (bytes.len() as u64).to_be_bytes());
        assert_eq!(buffer[8..], *bytes);
    }
}

#[test]
fn msgapp_stream_sends_full_message_then_entry_frames() {
    let mut encoder = AppEncoder::default();
    let mut buffer = BytesMut::new();
    let mut frame = |m: &Message| {
        buffer.clear();
        encoder.put(&mut buffer, m);
        buffer.to_vec()
    };

    // The first message is sent in full (frame type 0x02). The next one can continue from its term
    // 3 and index 11.
    let first = frame(&app(3, 3, 10, vec![entry(3, 11, b"a")], 9));
    assert_eq!(first[0], 2);

    // A continuation is a 0x01 frame: one entry as Go etcd 3.7 encodes it, then the commit index.
    let second = frame(&app(3, 3, 11, vec![entry(3, 12, b"x")], 11));
    assert_eq!(
        second,
        [
            &[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0x10, 3, 0x18, 12, 0x22, 1, b'x']
                [..],
            &11u64.to_be_bytes()
        ]
        .concat()
    );

    // A MsgApp without entries carries only the commit index.
    assert_eq!(
        frame(&app(3, 3, 12, vec![], 12)),
        [&[1, 0, 0, 0, 0, 0, 0, 0, 0][..], &12u64.to_be_bytes()].concat()
    );

    // An earlier index, a different log term or a new term each require a full message.
    assert_eq!(frame(&app(3, 2, 5, vec![], 12))[0], 2);
    assert_eq!(frame(&app(3, 2, 5, vec![], 12))[0], 2);
    assert_eq!(frame(&app(4, 3, 5, vec![], 12))[0], 2);
}

#[test]
fn term_zero_or_index_gap_forces_full_message() {
    let mut buffer = BytesMut::new();
    AppEncoder::default().put(&mut buffer, &app(0, 0, 0, vec![], 0));
    assert_eq!(buffer[0], 2);

    let mut encoder = AppEncoder { term: Term(3), index: LogIndex(10), ..AppEncoder::default() };
    buffer.clear();
    encoder.put(&mut buffer, &app(3, 3, 10, vec![entry(3, 13, b"")], 0));
    assert_eq!(buffer[0], 2);

    // Go etcd's first frame after startup appends to an empty log.
    buffer.clear();
    AppEncoder::default().put(&mut buffer, &app(1, 0, 0, vec![entry(1, 1, b"")], 0));
    assert_eq!(buffer[0], 2);
}

#[test]
fn entry_frames_decode_to_original_messages() {
    let mut encoder = AppEncoder::default();
    let mut buffer = BytesMut::new();
    let messages = [
        app(3, 2, 10, vec![entry(3, 11, b"a"), entry(3, 12, &[7; 5000])], 9),
        app(3, 3, 12, vec![entry(3, 13, b""), entry(3, 14, b"b")], 12),
        app(3, 3, 14, vec![], 14),
        app(4, 3, 14, vec![], 14),
    ];

    for m in &messages {
        encoder.put(&mut buffer, m);
    }

    let expected: Vec<Frame> = messages.into_iter().map(Frame::Message).collect();
    for size in [1, 2, 9, 64, 1 << 20] {
        assert_eq!(app_frames(&buffer, size).as_ref(), Ok(&expected), "chunks of {size}");
    }
}

#[test]
fn snapshot_body_is_message_followed_by_database() {
    let metadata =
        SnapshotMetadata { index: LogIndex(8), term: Term(2), ..SnapshotMetadata::default() };
    let snapshot = Some(Snapshot { data: Bytes::from_static(b"{}"), metadata });
    let message = Message {
        kind: MessageType::MsgSnap,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(2),
        snapshot,
        ..Message::default()
    };

    let mut buffer = BytesMut::new();
    put_message(&mut buffer, &message);
    buffer.put_slice(b"image");

    for size in [1, 10, 1000] {
        let mut decoder = MessageDecoder::snapshot();
        let mut chunks = buffer.chunks(size);
        let head = loop {
            match decoder.next().unwrap() {
                Some(head) => break head,
                None => decoder.push(Bytes::copy_from_slice(chunks.next().unwrap())),
            }
        };

        assert_eq!(head, Frame::Message(message.clone()));
        let mut database = decoder.into_rest().to_vec();
        database.extend(chunks.flatten());
        assert_eq!(database, b"image");
    }
}

fn be_u64(len: u64) -> Vec<u8> {
    len.to_be_bytes().to_vec()
}

#[test]
fn oversized_lengths_are_rejected_immediately() {
    let too_long = CodecError::TooLong { len: MESSAGE_MAX + 1, max: MESSAGE_MAX };
    assert_eq!(message_frames(&be_u64(MESSAGE_MAX + 1), 8), Err(too_long));

    let too_long = CodecError::TooLong { len: MESSAGE_MAX + 1, max: MESSAGE_MAX };
    assert_eq!(app_frames(&[&[2][..], &be_u64(MESSAGE_MAX + 1)].concat(), 64), Err(too_long));

    let mut head = MessageDecoder::snapshot();
    head.push(be_u64(SNAPSHOT_MESSAGE_MAX + 1).into());
    assert_eq!(
        head.next(),
        Err(CodecError::TooLong { len: SNAPSHOT_MESSAGE_MAX + 1, max: SNAPSHOT_MESSAGE_MAX })
    );

    let mut decoder = AppDecoder { term: Term(1), ..AppDecoder::new(MemberId(1), MemberId(2)) };
    decoder.push([&[1][..], &be_u64(u64::MAX)].concat().into());
    assert_eq!(decoder.next(), Err(CodecError::TooManyEntries(u64::MAX)));
}

#[test]
fn declared_lengths_do_not_preallocate() {
    let mut decoder = MessageDecoder::stream();
    decoder.push([&be_u64(MESSAGE_MAX)[..], &[0; 100]].concat().into());
    assert_eq!(decoder.next(), Ok(None));
    assert!(decoder.input.partial.capacity() <= GROWTH);

    let mut decoder = AppDecoder { term: Term(1), ..AppDecoder::new(MemberId(1), MemberId(2)) };
    decoder.push([&[1][..], &be_u64(ENTRIES_MAX)].concat().into());
    assert_eq!(decoder.next(), Ok(None));
    assert_eq!(decoder.entries.capacity(), 0);
}

#[test]
fn entries_of_one_frame_share_size_limit() {
    let mut decoder = AppDecoder { term: Term(1), ..AppDecoder::new(MemberId(1), MemberId(2)) };
    decoder.push([&[1][..], &be_u64(2)].concat().into());
    assert_eq!(decoder.next(), Ok(None));

    decoder.bytes = MESSAGE_MAX - 1;
    decoder.push(be_u64(2).into());
    assert_eq!(decoder.next(), Err(CodecError::TooLong { len: 2, max: 1 }));
}

#[test]
fn entry_frame_before_first_message_is_rejected() {
    let bytes = [&[1][..], &be_u64(0), &be_u64(0)].concat();
    assert_eq!(app_frames(&bytes, 100), Err(CodecError::MissingBase));
    assert_eq!(app_frames(&[3], 1), Err(CodecError::UnknownType(3)));
}

#[test]
fn malformed_protobuf_returns_error() {
    assert!(matches!(
        message_frames(&[&be_u64(1)[..], &[0xff]].concat(), 99),
        Err(CodecError::Malformed(_))
    ));
    assert!(matches!(
        app_frames(&[&[2][..], &be_u64(1), &[0xff]].concat(), 99),
        Err(CodecError::Malformed(_))
    ));

    let mut bytes = BytesMut::new();
    AppEncoder::default().put(&mut bytes, &app(1, 1, 1, vec![], 1));
    bytes.put_slice(&[&[1][..], &be_u64(1), &be_u64(1), &[0xff]].concat());
    assert!(matches!(app_frames(&bytes, 99), Err(CodecError::Malformed(_))));
}

#[test]
fn max_index_does_not_overflow() {
    let mut bytes = BytesMut::new();
    AppEncoder::default().put(&mut bytes, &app(1, 1, u64::MAX, vec![], 1));
    for _ in 0..2 {
        bytes.put_slice(&[&[1][..], &be_u64(1), &be_u64(2), &[0x10, 1], &be_u64(7)].concat());
    }

    assert_eq!(app_frames(&bytes, 5).map(|frames| frames.len()), Ok(3));
}

fn any_entry() -> impl Strategy<Value = Entry> {
    (0..4u64, 0..9u64, proptest::collection::vec(any::<u8>(), 0..40)).prop_map(
        |(term, index, data)| Entry {
            term: Term(term),
            index: LogIndex(index),
            kind: EntryKind::Normal,
            data: data.into(),
        },
    )
}

/// Generates MsgApp messages with terms and indexes close enough that both frame types occur.
fn any_app() -> impl Strategy<Value = Message> {
    let numbers = (1..4u64, 1..4u64, 0..9u64, any::<u64>());
    (numbers, proptest::collection::vec(any_entry(), 0..4), any::<bool>()).prop_map(
        |((term, log_term, index, commit), mut entries, is_contiguous)| {
            if is_contiguous {
                for (n, e) in (1..).zip(&mut entries) {
                    e.term = Term(term);
                    e.index = LogIndex(index + n);
                }
            }
            app(term, log_term, index, entries, commit)
        },
    )
}

fn any_message() -> impl Strategy<Value = Message> {
    (any_app(), 0..19i32, any::<bool>(), proptest::collection::vec(any::<u8>(), 0..20)).prop_map(
        |(m, kind, reject, context)| Message {
            kind: MessageType::try_from(kind).expect("0..19 are valid message types"),
            reject,
            context: context.into(),
            ..m
        },
    )
}

proptest! {
    #[test]
    fn message_stream_round_trips(
        messages in proptest::collection::vec(any_message(), 0..6),
        size in 1..200usize,
    ) {
        let mut buffer = BytesMut::new();
        for message in &messages {
            put_message(&mut buffer, message);
        }

        let expected: Vec<Frame> = messages.into_iter().map(Frame::Message).collect();
        prop_assert_eq!(message_frames(&buffer, size), Ok(expected));
    }

    #[test]
    fn msgapp_stream_round_trips(
        messages in proptest::collection::vec(any_app(), 0..12),
        size in 1..200usize,
    ) {
        let mut encoder = AppEncoder::default();
        let mut buffer = BytesMut::new();
        for m in &messages {
            encoder.put(&mut buffer, m);
            AppEncoder::put_heartbeat(&mut buffer);
        }

        let expected: Vec<Frame> =
            messages.into_iter().flat_map(|m| [Frame::Message(m), Frame::LinkHeartbeat]).collect();
        prop_assert_eq!(app_frames(&buffer, size), Ok(expected));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), size in 1..50usize) {
        let _ = app_frames(&bytes, size);
        let _ = message_frames(&bytes, size);

        // Repeat after a valid full message, when entry frames are accepted.
        let mut prefixed = BytesMut::new();
        AppEncoder::default().put(&mut prefixed, &app(1, 1, 1, vec![], 1));
        prefixed.put_slice(&bytes);
        let _ = app_frames(&prefixed, size);
    }

    #[test]
    fn decoding_is_independent_of_chunk_size(bytes in proptest::collection::vec(0..10u8, 0..120), size in 1..30usize) {
        prop_assert_eq!(app_frames(&bytes, size), app_frames(&bytes, 1));
    }
}
