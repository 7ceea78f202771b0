//! gRPC's messages in the body of an answer.
//!
//! ```text
//! | compressed: u8 | length: u32, big-endian | length bytes of protobuf fields | the next message …
//! ```

use super::Failure;
use crate::skim;
use bytes::{Buf, Bytes, BytesMut};

/// Bytes before each gRPC message: a flag and the length.
pub(super) const PREFIX: usize = 5;
/// Bytes of room that a length gets on its word alone. Past it the room grows with what really comes.
const RESERVED_MAX: usize = 4 << 20;

/// Some whole fields of a message.
#[derive(Debug)]
pub struct Part {
    pub fields: Bytes,
    /// The message ends with them.
    pub is_last: bool,
}

/// Takes the messages out of the DATA frames, which cut them anywhere.
#[derive(Debug, Default)]
pub struct Deframer {
    /// The chunk that is being read; most messages lie in one and are not copied.
    chunk: Bytes,
    /// A message, or a field of one that is taken in parts, which came in several chunks, so far.
    partial: BytesMut,
    /// Bytes of the message that has begun which have not been taken.
    left: usize,
}

impl Deframer {
    /// The next DATA frame, when nothing more can be taken of the last.
    pub fn feed(&mut self, chunk: Bytes) {
        assert!(self.chunk.is_empty(), "a chunk was not read to its end");
        self.chunk = chunk;
    }

    /// Whether an answer that ends here was cut.
    pub fn is_in_a_message(&self) -> bool {
        self.left > 0 || !self.partial.is_empty()
    }

    /// A whole message out of what has come; `None`: it needs the next chunk.
    ///
    /// # Errors
    /// The message is compressed, which the tool never asks for.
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

    /// The same of some whole fields.
    ///
    /// # Errors
    /// As of [`Deframer::message`].
    pub fn part(&mut self) -> Result<Option<Part>, Failure> {
        if !self.enter()? {
            return Ok(None);
        }
        Ok(self.whole_fields().or_else(|| self.cut_field()).map(|fields| {
            self.left -= fields.len();
            Part { fields, is_last: self.left == 0 }
        }))
    }

    /// Whether a message has begun: then `left` is of it.
    fn enter(&mut self) -> Result<bool, Failure> {
        if self.left == 0 {
            let Some(len) = self.prefix()? else { return Ok(false) };
            self.left = len;
        }
        Ok(true)
    }

    /// Takes the bytes before a message; its length.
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

    /// The message's fields that lie wholly in the chunk, unless one has begun before it.
    fn whole_fields(&mut self) -> Option<Bytes> {
        if !self.partial.is_empty() {
            return None;
        }
        let len = if self.left <= self.chunk.len() { self.left } else { skim::whole_fields(&self.chunk) };
        (len > 0 || self.left == 0).then(|| self.chunk.split_to(len))
    }

    /// A field that goes on in a later chunk, when all of it is there. One that is malformed lasts as long as its message.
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

    /// Moves bytes from the chunk until `partial` has `wanted`.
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

    /// The messages that the parts of these chunks make; every part must be whole fields.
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
