//! Splits a response body into gRPC messages.
//!
//! ```text
//! | compressed: u8 | length: u32, big-endian | length bytes of protobuf fields | next message …
//! ```

use super::Failure;
use crate::skim;
use bytes::{Buf, Bytes, BytesMut};

/// Size in bytes of the gRPC message prefix: the compression flag and the length.
pub(super) const PREFIX: usize = 5;
/// Maximum number of bytes to preallocate for a gRPC message or protobuf field, whatever length the
/// server declares for it. Beyond this, the buffer grows only as data arrives.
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
    /// The unread part of the current DATA frame. Most messages fit in one frame and are not
    /// copied.
    chunk: Bytes,
    /// The bytes received so far of a message or field that spans several frames.
    partial: BytesMut,
    /// Bytes of the current message that have not been returned yet.
    remaining: usize,
}

impl Deframer {
    /// Supplies the next DATA frame. The previous one must have been fully consumed.
    pub fn feed(&mut self, chunk: Bytes) {
        assert!(self.chunk.is_empty(), "the previous chunk was not fully consumed");
        self.chunk = chunk;
    }

    /// Returns whether a message is incomplete, so that a response ending here would be truncated.
    pub fn has_partial_message(&self) -> bool {
        self.remaining > 0 || !self.partial.is_empty()
    }

    /// Returns the next complete message, or `None` if more data is needed.
    ///
    /// # Errors
    /// Fails if the message is compressed. This tool never requests compression.
    pub fn message(&mut self) -> Result<Option<Bytes>, Failure> {
        if !self.begin_message()? {
            return Ok(None);
        }
        if self.partial.is_empty() && self.remaining <= self.chunk.len() {
            return Ok(Some(self.chunk.split_to(std::mem::take(&mut self.remaining))));
        }
        self.gather(self.remaining);
        if self.partial.len() < self.remaining {
            return Ok(None);
        }
        self.remaining = 0;
        Ok(Some(self.partial.split().freeze()))
    }

    /// Returns the next run of complete protobuf fields, or `None` if more data is needed.
    ///
    /// # Errors
    /// Fails if the message is compressed, like [`Deframer::message`].
    pub fn part(&mut self) -> Result<Option<Part>, Failure> {
        if !self.begin_message()? {
            return Ok(None);
        }
        Ok(self.take_complete_fields().or_else(|| self.take_split_field()).map(|fields| {
            self.remaining -= fields.len();
            Part { fields, is_last: self.remaining == 0 }
        }))
    }

    /// Reads the next message's prefix unless a message is in progress. Returns `false` if more
    /// data is needed.
    fn begin_message(&mut self) -> Result<bool, Failure> {
        if self.remaining == 0 {
            let Some(len) = self.prefix()? else { return Ok(false) };
            self.remaining = len;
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

    /// Takes the current gRPC message's complete protobuf fields from the current HTTP/2 DATA
    /// frame. Returns `None` if there are none, or if a field from an earlier frame is still
    /// incomplete.
    fn take_complete_fields(&mut self) -> Option<Bytes> {
        if !self.partial.is_empty() {
            return None;
        }
        let len = if self.remaining <= self.chunk.len() {
            self.remaining
        } else {
            skim::complete_fields_len(&self.chunk)
        };
        (len > 0 || self.remaining == 0).then(|| self.chunk.split_to(len))
    }

    /// Buffers a protobuf field that spans several HTTP/2 DATA frames and returns it once complete.
    /// A malformed field is taken to extend to the end of its gRPC message.
    fn take_split_field(&mut self) -> Option<Bytes> {
        loop {
            let wanted = skim::field_len(&self.partial)
                .unwrap_or(self.partial.len() + 1)
                .min(self.remaining);
            if self.partial.len() == wanted {
                return Some(self.partial.split().freeze());
            }
            if self.chunk.is_empty() {
                return None;
            }
            self.gather(wanted);
        }
    }

    /// Moves bytes from the current HTTP/2 DATA frame into `partial`, until `partial` holds
    /// `wanted` bytes or the frame is used up.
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
        return Err(Failure::InvalidResponse(format!("compressed message (flag {flag})")));
    }
    Ok(Some(u32::from_be_bytes([a, b, c, d]) as usize))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    /// Reassembles messages from `chunks` with `Deframer::part`, asserting that each part consists
    /// of complete fields.
    fn from_parts<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> (Vec<Vec<u8>>, bool) {
        let (mut deframer, mut messages, mut message) =
            (Deframer::default(), Vec::new(), Vec::new());
        for chunk in chunks {
            deframer.feed(Bytes::copy_from_slice(chunk));
            while let Some(part) = deframer.part().unwrap() {
                assert!(
                    part.is_last || skim::complete_fields_len(&part.fields) == part.fields.len()
                );
                message.extend_from_slice(&part.fields);
                if part.is_last {
                    messages.push(std::mem::take(&mut message));
                }
            }
            assert!(deframer.chunk.is_empty());
        }
        (messages, deframer.has_partial_message())
    }

    #[test]
    fn parts_reassemble_messages_for_any_chunk_size() {
        let put = api::pb::etcdserverpb::PutRequest {
            key: "k".into(),
            value: vec![7; 200].into(),
            lease: 1 << 40,
            prev_kv: true,
            ..Default::default()
        };
        let (invalid_wire_type, overlong_field) = (vec![0x08, 1, 0x0f, 1, 2], vec![0x0a, 100, 1]);
        let messages =
            [put.encode_to_vec(), vec![], invalid_wire_type, overlong_field, put.encode_to_vec()];
        let framed =
            |message: &Vec<u8>| [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let body: Vec<u8> = messages.iter().flat_map(framed).collect();
        for len in 1..=body.len() {
            assert_eq!(from_parts(body.chunks(len)), (messages.to_vec(), false), "chunks of {len}");
        }
        for len in 1..framed(&messages[0]).len() {
            assert_eq!(from_parts([&body[..len]].into_iter()), (vec![], true), "cut at {len}");
        }
    }

    #[test]
    fn message_len_requires_complete_prefix() {
        let framed = crate::wire::frame(&api::pb::etcdserverpb::RangeRequest {
            key: "k".into(),
            ..Default::default()
        });
        assert_eq!(message_len(&framed), Ok(Some(3)));
        assert_eq!(message_len(&framed[..4]), Ok(None));
    }

    #[test]
    fn huge_declared_length_is_not_preallocated() {
        let mut deframer = Deframer::default();
        deframer.feed(Bytes::from_static(&[0, 0xff, 0xff, 0xff, 0xff, 1]));
        assert_eq!(deframer.message(), Ok(None));
        assert!(
            deframer.partial.capacity() <= 2 * RESERVED_MAX,
            "{} bytes",
            deframer.partial.capacity()
        );
    }

    #[test]
    fn message_larger_than_reservation_arrives_intact() {
        let put = api::pb::etcdserverpb::PutRequest {
            value: vec![7; 3 * RESERVED_MAX].into(),
            ..Default::default()
        };
        let (mut deframer, mut messages) = (Deframer::default(), Vec::new());
        for chunk in crate::wire::frame(&put).chunks(16 << 10) {
            deframer.feed(Bytes::copy_from_slice(chunk));
            messages.extend(deframer.message().unwrap());
        }
        assert!(messages == [put.encode_to_vec()] && !deframer.has_partial_message());
    }
}
