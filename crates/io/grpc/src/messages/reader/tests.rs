//! Tests that golden input bytes produce the expected messages or grpc-go's errors.

use super::*;
use http_body::Frame;
use std::collections::VecDeque;
use tonic::Code;

const LIMIT: usize = 20;

/// A request body that yields the given frames.
pub(crate) struct FrameBody(pub VecDeque<Bytes>);

impl Body for FrameBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        Poll::Ready(self.0.pop_front().map(|bytes| Ok(Frame::data(bytes))))
    }
}

pub(crate) fn reader(frames: &[&[u8]], gzip: bool) -> MessageReader<FrameBody> {
    MessageReader::new(
        FrameBody(frames.iter().map(|frame| Bytes::copy_from_slice(frame)).collect()),
        &Owner::default(),
        LIMIT,
        gzip,
    )
}

/// Returns all messages in `frames`, and the error that ended them, if any.
fn read(frames: &[&[u8]], gzip: bool) -> (Vec<Bytes>, Option<ReadError>) {
    let mut messages = reader(frames, gzip);
    let mut decoded = Vec::new();
    loop {
        match messages.poll_message(&mut Context::from_waker(std::task::Waker::noop())) {
            Poll::Ready(Ok(Some(message))) => decoded.push(message),
            Poll::Ready(Ok(None)) => return (decoded, None),
            Poll::Ready(Err(err)) => return (decoded, Some(err)),
            Poll::Pending => unreachable!("the test body is always ready"),
        }
    }
}

fn rejection(frames: &[&[u8]], gzip: bool) -> (Code, String) {
    match read(frames, gzip) {
        (_, Some(ReadError::Rejected(err))) => (err.code(), err.message().to_owned()),
        other => panic!("expected a rejection, got {other:?}"),
    }
}

#[test]
fn messages_are_decoded_at_any_frame_size() {
    let bytes = b"\0\0\0\0\x03one\0\0\0\0\0\0\0\0\0\x05three";
    for size in 1..=bytes.len() {
        let frames: Vec<&[u8]> = bytes.chunks(size).collect();
        let (decoded, end) = read(&frames, false);
        assert_eq!(decoded, [&b"one"[..], b"", b"three"], "frame size {size}");
        assert!(end.is_none());

        // Interleaved empty frames must not affect the result.
        let frames: Vec<&[u8]> = frames.into_iter().flat_map(|frame| [&[][..], frame]).collect();
        assert_eq!(read(&frames, false).0.len(), 3);
    }
}

#[test]
fn single_frame_message_is_not_copied() {
    let frame = Bytes::from_static(b"\0\0\0\0\x03one\0\0\0\0\x03two");
    let mut messages =
        MessageReader::new(FrameBody([frame.clone()].into()), &Owner::default(), LIMIT, false);

    for at in [5, 13] {
        match messages.poll_message(&mut Context::from_waker(std::task::Waker::noop())) {
            Poll::Ready(Ok(Some(message))) => assert_eq!(message.as_ptr(), frame[at..].as_ptr()),
            other => panic!("expected a message, got {other:?}"),
        }
    }
}

#[test]
fn body_ending_mid_message_is_truncated() {
    for frames in [&[&b"\0\0\0\0\x03"[..]][..], &[b"\0\0\0\0\x03on"], &[b"\0\0\0", b"\0\x03o"]] {
        assert!(matches!(read(frames, false), (_, Some(ReadError::Truncated))), "{frames:?}");
    }

    let (decoded, end) = read(&[b"\0\0\0\0\x03one\0\0\0\0"], false);
    assert_eq!(decoded, [&b"one"[..]]);
    assert!(end.is_none(), "an incomplete prefix must count as a clean end, as in grpc-go");
    assert!(matches!(read(&[], false), (_, None)));
}

#[test]
fn oversized_message_is_rejected_from_its_prefix() {
    let text = |found: u32| format!("grpc: received message larger than max ({found} vs. 20)");
    assert_eq!(rejection(&[b"\0\0\0\0\x15"], false), (Code::ResourceExhausted, text(21)));
    assert_eq!(
        rejection(&[b"\x09\xff\xff\xff\xff"], false),
        (Code::ResourceExhausted, text(u32::MAX))
    );

    let whole = [b"\0\0\0\0\x14", &[7; 20][..]].concat();
    assert_eq!(read(&[&whole], false).0, [&[7; 20][..]]);
}

#[test]
fn invalid_compressed_flag_is_rejected() {
    let text = "grpc: compressed flag set with identity or empty encoding";
    assert_eq!(rejection(&[b"\x01\0\0\0\x01x"], false), (Code::Internal, text.to_owned()));

    let text = "grpc: received unexpected payload format 255";
    assert_eq!(rejection(&[b"\xff\0\0\0\x01x"], false), (Code::Internal, text.to_owned()));
    assert_eq!(rejection(&[b"\xff\0\0\0\x01x"], true), (Code::Internal, text.to_owned()));

    assert_eq!(
        read(&[b"\0\0\0\0\x01x"], true).0,
        [&b"x"[..]],
        "uncompressed messages are allowed on a gzip stream"
    );
}

/// Returns a compressed, length-prefixed message of `count` zero bytes.
fn compressed(count: usize) -> Vec<u8> {
    let mut bytes = vec![1, 0, 0, 0, 0];
    crate::messages::gzip::deflate(&vec![0; count], &mut bytes).unwrap();
    let length = u32::try_from(bytes.len() - PREFIX_LEN).unwrap().to_be_bytes();
    bytes[1..PREFIX_LEN].copy_from_slice(&length);
    bytes
}

#[test]
fn decompression_enforces_limit_and_reports_errors() {
    let read = |bytes: &[u8], limit| {
        let mut messages = MessageReader::new(
            FrameBody([Bytes::copy_from_slice(bytes)].into()),
            &Owner::default(),
            limit,
            true,
        );
        match messages.poll_message(&mut Context::from_waker(std::task::Waker::noop())) {
            Poll::Ready(Ok(message)) => Ok(message.unwrap()),
            Poll::Ready(Err(ReadError::Rejected(err))) => {
                Err((err.code(), err.message().to_owned()))
            }
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(read(&compressed(1000), 1000).unwrap(), [0; 1000][..]);
    let text = "grpc: received message after decompression larger than max 999".to_owned();
    assert_eq!(read(&compressed(1000), 999), Err((Code::ResourceExhausted, text)));

    for (bytes, err) in [
        (&b"\x01\0\0\0\x0anot gzip!!"[..], "gzip: invalid header"),
        (b"\x01\0\0\0\x03not", "unexpected EOF"),
        (b"\x01\0\0\0\0", "EOF"),
    ] {
        let text = format!("grpc: failed to decompress the message: {err}");
        assert_eq!(read(bytes, 999), Err((Code::Internal, text)));
    }

    let mut truncated = compressed(1000);
    truncated.truncate(truncated.len() - 9);
    truncated[4] -= 9;
    let (code, text) = read(&truncated, 1000).unwrap_err();
    assert_eq!(code, Code::Internal);
    assert!(text.starts_with("grpc: failed to read decompressed data: "), "{text}");
}
