//! Splits a response body into gRPC messages.
//!
//! ```text
//! | compressed: u8 | length: u32, big-endian | length bytes of protobuf fields | the next message …
//! ```

use super::Failure;
use crate::skim;
use bytes::{Buf, Bytes, BytesMut};

/// Size in bytes of the gRPC message prefix: the compression flag and the length.
pub(super) const PREFIX: usize = 5;
/// Maximum number of bytes reserved based on a declared length. Beyond this, the buffer grows only as data arrives.
const RESERVED_MAX: usize = 4 << 20;

/// A run of complete protobuf fields from one message.
#[derive(Debug)]
pub struct Part {
    pub fields: Bytes,
    /// Whether these are the last fields of the message.
    pub is_last: bool,
}

/// Reassembles gRPC messages from HTTP/2 DATA frames, which may split them at any byte.
#[derive(Debug, Default)]
pub struct Deframer {
    /// The unread part of the current DATA frame. Most messages fit in one frame and are not copied.
    chunk: Bytes,
    /// The bytes received so far of a message or field that spans several frames.
    partial: BytesMut,
    /// Bytes of the current message that have not been returned yet.
    left: usize,
}

impl Deframer {
    /// Supplies the next DATA frame. The previous one must have been fully consumed.
    pub fn feed(&mut self, chunk: Bytes) {
        assert!(self.chunk.is_empty(), "the previous chunk was not fully consumed");
        self.chunk = chunk;
    }

    /// Returns whether a message is incomplete, so that a response ending here would be truncated.
    pub fn is_in_a_message(&self) -> bool {
        self.left > 0 || !self.partial.is_empty()
    }

    /// Returns the next complete message, or `None` if more data is needed.
    ///
    /// # Errors
    /// Fails if the message is compressed. This tool never requests compression.
    pub fn message(&mut self) -> Result<Option<Bytes>, Failure> {
        if !self.enter()? {
            return Ok(None);
        }
        if self.partial.is_empty() && self.left <= self.chunk.len() {
            return Ok(Some(self.chunk.split_to(std::mem::take(&mut self.left))));
        }
        self.gather(self.left);
        if self.partial.len() < self.left {
            return Ok(None);
        }
        self.left = 0;
        Ok(Some(self.partial.split().freeze()))
    }

    /// Returns the next run of complete protobuf fields, or `None` if more data is needed.
    ///
    /// # Errors
    /// Fails if the message is compressed, like [`Deframer::message`].
    pub fn part(&mut self) -> Result<Option<Part>, Failure> {
        if !self.enter()? {
            return Ok(None);
        }
        Ok(self.whole_fields().or_else(|| self.cut_field()).map(|fields| {
            self.left -= fields.len();
            Part { fields, is_last: self.left == 0 }
        }))
    }

    /// Reads the next message's prefix unless a message is in progress. Returns `false` if more data is needed.
    fn enter(&mut self) -> Result<bool, Failure> {
        if self.left == 0 {
            let Some(len) = self.prefix()? else { return Ok(false) };
            self.left = len;
        }
        Ok(true)
    }

    /// Consumes the gRPC message prefix and returns the message length.
    fn prefix(&mut self) -> Result<Option<usize>, Failure> {
        if self.partial.is_empty()
            && let Some(len) = message_len(&self.chunk)?
        {
            self.chunk.advance(PREFIX);
            return Ok(Some(len));
        }
        self.gather(PREFIX);
        Ok(message_len(&self.partial)?.inspect(|_| self.partial.clear()))
    }

    /// Takes the current message's complete fields from the chunk. Returns `None` if there are none or a partial field is pending.
    fn whole_fields(&mut self) -> Option<Bytes> {
        if !self.partial.is_empty() {
            return None;
        }
        let len = if self.left <= self.chunk.len() { self.left } else { skim::whole_fields(&self.chunk) };
        (len > 0 || self.left == 0).then(|| self.chunk.split_to(len))
    }

    /// Buffers a field that spans chunks and returns it once complete. A malformed field extends to the end of its message.
    fn cut_field(&mut self) -> Option<Bytes> {
        loop {
            let wanted = skim::field_len(&self.partial).unwrap_or(self.partial.len() + 1).min(self.left);
            if self.partial.len() == wanted {
                return Some(self.partial.split().freeze());
            }
            if self.chunk.is_empty() {
                return None;
            }
            self.gather(wanted);
        }
    }

    /// Moves bytes from the current chunk into `partial` until it has `wanted` bytes or the chunk is empty.
    fn gather(&mut self, wanted: usize) {
        let missing = wanted.saturating_sub(self.partial.len()).min(self.chunk.len());
        self.partial.reserve(wanted.min(RESERVED_MAX).saturating_sub(self.partial.len()));
        self.partial.extend_from_slice(&self.chunk.split_to(missing));
    }
}

fn message_len(bytes: &[u8]) -> Result<Option<usize>, Failure> {
    let Some((&[flag, a, b, c, d], _)) = bytes.split_first_chunk::<PREFIX>() else {
        return Ok(None);
    };
    if flag != 0 {
        return Err(Failure::Wrong(format!("compressed message (flag {flag})")));
    }
    Ok(Some(u32::from_be_bytes([a, b, c, d]) as usize))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    /// Reassembles messages from `chunks` with `Deframer::part`, asserting that each part consists of complete fields.
    fn from_parts<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> (Vec<Vec<u8>>, bool) {
        let (mut deframer, mut messages, mut message) = (Deframer::default(), Vec::new(), Vec::new());
        for chunk in chunks {
            deframer.feed(Bytes::copy_from_slice(chunk));
            while let Some(part) = deframer.part().unwrap() {
                assert!(part.is_last || skim::whole_fields(&part.fields) == part.fields.len());
                message.extend_from_slice(&part.fields);
                if part.is_last {
                    messages.push(std::mem::take(&mut message));
                }
            }
            assert!(deframer.chunk.is_empty());
        }
        (messages, deframer.is_in_a_message())
    }

    #[test]
    fn parts_are_whole_fields_and_make_the_messages_wherever_frames_cut_them() {
        let put = api::pb::etcdserverpb::PutRequest {
            key: "k".into(),
            value: vec![7; 200].into(),
            lease: 1 << 40,
            prev_kv: true,
            ..Default::default()
        };
        let (of_no_kind, longer_than_its_message) = (vec![0x08, 1, 0x0f, 1, 2], vec![0x0a, 100, 1]);
        let messages = [put.encode_to_vec(), vec![], of_no_kind, longer_than_its_message, put.encode_to_vec()];
        let framed = |message: &Vec<u8>| [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let body: Vec<u8> = messages.iter().flat_map(framed).collect();
        for len in 1..=body.len() {
            assert_eq!(from_parts(body.chunks(len)), (messages.to_vec(), false), "chunks of {len}");
        }
        for len in 1..framed(&messages[0]).len() {
            assert_eq!(from_parts([&body[..len]].into_iter()), (vec![], true), "cut at {len}");
        }
    }

    #[test]
    fn a_length_is_known_with_the_whole_prefix() {
        let framed = crate::wire::frame(&api::pb::etcdserverpb::RangeRequest { key: "k".into(), ..Default::default() });
        assert_eq!(message_len(&framed), Ok(Some(3)));
        assert_eq!(message_len(&framed[..4]), Ok(None));
    }

    #[test]
    fn a_length_is_not_believed_before_its_bytes_come() {
        let mut deframer = Deframer::default();
        deframer.feed(Bytes::from_static(&[0, 0xff, 0xff, 0xff, 0xff, 1]));
        assert_eq!(deframer.message(), Ok(None));
        assert!(deframer.partial.capacity() <= 2 * RESERVED_MAX, "{} bytes", deframer.partial.capacity());
    }

    #[test]
    fn a_message_longer_than_its_first_room_arrives_whole() {
        let put = api::pb::etcdserverpb::PutRequest { value: vec![7; 3 * RESERVED_MAX].into(), ..Default::default() };
        let (mut deframer, mut messages) = (Deframer::default(), Vec::new());
        for chunk in crate::wire::frame(&put).chunks(16 << 10) {
            deframer.feed(Bytes::copy_from_slice(chunk));
            messages.extend(deframer.message().unwrap());
        }
        assert!(messages == [put.encode_to_vec()] && !deframer.is_in_a_message());
    }
}
