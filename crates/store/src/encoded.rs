//! A large range as it is sent.
//!
//! Records are read in the order of their revisions, which is that of their pages, and are sent in that of their keys. A record is an
//! encoded pair already: it is copied once, its page is let go, and the pieces for the wire are gathered when they are asked for. So a
//! list takes its own size in memory, and 16 bytes a pair, for however many clients it is.
//!
//! ```text
//! blocks  [head] [pair c │ pair a │ …] [pair b │ …] [tail]      as they came
//! spans    head, a, b, c, …, tail                               as they go
//! ```

use crate::Pace;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::sync::Arc;

/// Bytes of a range beyond which it is encoded before it gets to a network thread.
const LARGE: usize = 64 << 10;
/// Bytes of a block, unless one pair has more.
const BLOCK: usize = 256 << 10;
/// The number of `RangeResponse.kvs`, and bytes that a pair's number and length take at most.
const KVS: u32 = 2;
const FIELD: usize = 11;

/// What a range answers.
#[derive(Debug)]
pub enum Ranged {
    /// Encoding it holds nobody up.
    Small(pb::RangeResponse),
    Large(EncodedRange),
}

impl Ranged {
    /// Encodes a range that is large, at the pace of others.
    pub fn of(mut range: pb::RangeResponse, pace: Pace<'_>) -> Ranged {
        let mut bytes = 0;
        let is_large = range.kvs.iter().any(|kv| {
            bytes += kv.encoded_len();
            bytes > LARGE
        });
        if !is_large {
            return Ranged::Small(range);
        }
        let kvs = std::mem::take(&mut range.kvs);
        let mut encoder = Encoder::new(range, kvs.len());
        // Each is dropped when it is encoded, and with it the page that it held.
        for (place, kv) in kvs.into_iter().enumerate() {
            encoder.pair(place, kv.encoded_len(), |block| kv.encode_raw(block));
            pace(kv.encoded_len());
        }
        Ranged::Large(encoder.finish())
    }
}

/// A `RangeResponse`, byte for byte as prost encodes it. Clones share the bytes, and each is [taken](Self::take) at its own pace.
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedRange {
    parts: Arc<Parts>,
    /// Where the next piece begins: a span, and so many bytes into it.
    next: (usize, usize),
    left: usize,
}

#[derive(Debug, PartialEq)]
struct Parts {
    without_pairs: pb::RangeResponse,
    blocks: Vec<Bytes>,
    spans: Vec<Span>,
    /// Of all spans.
    bytes: usize,
}

/// Bytes of a block. None has 4 GiB: the page store takes no value of 2.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Span {
    block: usize,
    start: u32,
    end: u32,
}

impl EncodedRange {
    /// Header, `more` and `count`.
    pub fn without_pairs(&self) -> &pb::RangeResponse {
        &self.parts.without_pairs
    }

    /// How many pairs it has.
    pub fn pairs(&self) -> usize {
        self.parts.spans.len() - 2
    }

    /// Bytes that were not taken yet.
    pub fn bytes_left(&self) -> usize {
        self.left
    }

    /// The next bytes; fewer than asked for only at the end.
    pub fn take(&mut self, bytes_max: usize) -> Vec<u8> {
        let bytes = bytes_max.min(self.left);
        let mut piece = Vec::with_capacity(bytes);
        while piece.len() < bytes {
            let (at, offset) = self.next;
            let span = self.parts.spans[at];
            let rest = &self.parts.blocks[span.block][span.start as usize + offset..span.end as usize];
            let part = rest.len().min(bytes - piece.len());
            piece.extend_from_slice(&rest[..part]);
            self.next = if part == rest.len() { (at + 1, 0) } else { (at, offset + part) };
        }
        self.left -= bytes;
        piece
    }
}

/// Takes the pairs of a range in any order.
pub(crate) struct Encoder {
    parts: Parts,
    block: Vec<u8>,
}

impl Encoder {
    /// Of a range that is to have so many pairs.
    pub fn new(without_pairs: pb::RangeResponse, pairs: usize) -> Encoder {
        let head = pb::RangeResponse { header: without_pairs.header, ..Default::default() };
        let tail = pb::RangeResponse { header: None, ..without_pairs.clone() };
        let parts = Parts { without_pairs, blocks: Vec::new(), spans: Vec::with_capacity(pairs + 2), bytes: 0 };
        let mut encoder = Encoder { parts, block: Vec::new() };
        encoder.parts.spans.resize(pairs + 2, Span::default());
        encoder.add(0, head.encoded_len(), |block| head.encode_raw(block));
        encoder.add(pairs + 1, tail.encoded_len(), |block| tail.encode_raw(block));
        encoder
    }

    /// The pair that is sent at `place`: `write` adds its `bytes`.
    pub fn pair(&mut self, place: usize, bytes: usize, write: impl FnOnce(&mut Vec<u8>)) {
        self.add(place + 1, FIELD + bytes, |block| {
            encode_key(KVS, WireType::LengthDelimited, block);
            encode_varint(bytes as u64, block);
            write(block);
        });
    }

    fn add(&mut self, span: usize, bytes_max: usize, write: impl FnOnce(&mut Vec<u8>)) {
        if self.block.capacity() - self.block.len() < bytes_max {
            let full = std::mem::replace(&mut self.block, Vec::with_capacity(bytes_max.max(BLOCK)));
            self.parts.blocks.push(full.into());
        }
        let start = self.block.len();
        write(&mut self.block);
        let (block, end) = (self.parts.blocks.len(), self.block.len());
        self.parts.spans[span] = Span { block, start: start as u32, end: end as u32 };
        self.parts.bytes += end - start;
    }

    /// All pairs must be there.
    pub fn finish(mut self) -> EncodedRange {
        self.parts.blocks.push(self.block.into());
        EncodedRange { left: self.parts.bytes, parts: Arc::new(self.parts), next: (0, 0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::mvccpb::KeyValue;

    fn range(pairs: usize, value: usize) -> pb::RangeResponse {
        let header = Some(pb::ResponseHeader { cluster_id: 7, revision: 9, ..Default::default() });
        let pair = |n: usize| KeyValue {
            key: format!("key{n}").into(),
            value: vec![n as u8; value].into(),
            version: n as i64,
            ..Default::default()
        };
        pb::RangeResponse { header, kvs: (0..pairs).map(pair).collect(), more: true, count: pairs as i64 }
    }

    #[test]
    fn a_large_range_is_encoded_in_pieces_as_prost_would_encode_the_whole() {
        let bare = pb::RangeResponse { kvs: range(9, LARGE).kvs, ..Default::default() };
        for range in [range(3000, 100), range(3, LARGE), range(2, 3 * BLOCK), range(200_000, 0), bare] {
            let (whole, pairs) = (range.encode_to_vec(), range.kvs.len());
            let Ranged::Large(encoded) = Ranged::of(range, &|_| ()) else { unreachable!("{pairs} pairs are large") };
            assert_eq!((encoded.bytes_left(), encoded.pairs()), (whole.len(), pairs));
            for bytes in [7, LARGE, usize::MAX] {
                let mut own = encoded.clone();
                assert!(whole.chunks(bytes).all(|piece| own.take(bytes) == piece), "{pairs} pairs by {bytes} bytes");
                assert!(own.take(bytes).is_empty() && Arc::ptr_eq(&own.parts, &encoded.parts));
            }
        }
    }

    #[test]
    fn a_small_range_stays_as_it_is() {
        assert!(matches!(Ranged::of(range(10, 100), &|_| ()), Ranged::Small(small) if small == range(10, 100)));
    }
}
