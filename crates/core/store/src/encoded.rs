//! Pre-encoded responses for large ranges.
//!
//! Records are read in revision order, which is their order on disk, and sent in key order. A
//! record is already an encoded `KeyValue`, so it is copied once and its page is released. Chunks
//! for the wire are assembled on demand. A response takes its encoded size plus 16 bytes per pair
//! in memory, regardless of how many clients share it.
//!
//! ```text
//! blocks  [head] [pair c │ pair a │ …] [pair b │ …] [tail]      in read order
//! spans    head, a, b, c, …, tail                               in send order
//! ```

use crate::YieldHook;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::sync::Arc;

/// Size in bytes above which a range response is encoded before it is passed to a network thread.
const LARGE: usize = 64 << 10;
/// Size in bytes of each buffer that holds encoded key-value pairs of a range response. A larger
/// pair gets a buffer of its own size.
const BLOCK: usize = 256 << 10;
/// Protobuf field number of `RangeResponse.kvs`.
const KVS_FIELD: u32 = 2;
/// Maximum size of a pair's field tag and length prefix, in bytes.
const FIELD_PREFIX_MAX: usize = 11;

/// A range response, either as a message or already encoded.
#[derive(Debug)]
pub enum RangeOutput {
    /// A response that is small enough to encode on a network thread.
    Small(pb::RangeResponse),
    Large(EncodedRange),
}

impl RangeOutput {
    /// Wraps a response, encoding it if it is large. Calls `yield_hook` after each encoded pair.
    pub fn new(mut range: pb::RangeResponse, yield_hook: YieldHook<'_>) -> RangeOutput {
        let mut bytes = 0;
        let is_large = range.kvs.iter().any(|kv| {
            bytes += kv.encoded_len();
            bytes > LARGE
        });
        if !is_large {
            return RangeOutput::Small(range);
        }
        let kvs = std::mem::take(&mut range.kvs);
        let mut encoder = Encoder::new(range, kvs.len());
        // Drop each pair as soon as it is encoded, to release the backend page that it references.
        for (position, kv) in kvs.into_iter().enumerate() {
            encoder.add_pair(position, kv.encoded_len(), |block| kv.encode_raw(block));
            yield_hook(kv.encoded_len());
        }
        RangeOutput::Large(encoder.finish())
    }
}

/// An encoded `RangeResponse`, byte-identical to prost's output. Clones share the bytes but
/// [read](Self::take) them independently.
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedRange {
    parts: Arc<Parts>,
    /// Position at which the next `take` continues: an index into `parts.spans`, and a byte offset
    /// within that span.
    next: (usize, usize),
    remaining: usize,
}

#[derive(Debug, PartialEq)]
struct Parts {
    without_pairs: pb::RangeResponse,
    blocks: Vec<Bytes>,
    spans: Vec<Span>,
    /// Size of the whole encoded response, in bytes.
    bytes: usize,
}

/// The location in `Parts::blocks` of one encoded key-value pair, or of the fields before or after
/// the pairs. 32-bit offsets suffice, because backend values are smaller than 2 GiB.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Span {
    block: usize,
    start: u32,
    end: u32,
}

impl EncodedRange {
    /// Returns the response without `kvs`: only the header, `more` and `count`.
    pub fn without_pairs(&self) -> &pb::RangeResponse {
        &self.parts.without_pairs
    }

    /// Returns the number of key-value pairs in the response.
    pub fn pairs(&self) -> usize {
        self.parts.spans.len() - 2
    }

    /// Returns the number of bytes that `take` has not returned yet.
    pub fn bytes_left(&self) -> usize {
        self.remaining
    }

    /// Returns the next `bytes_max` bytes, or fewer at the end of the response.
    pub fn take(&mut self, bytes_max: usize) -> Vec<u8> {
        let bytes = bytes_max.min(self.remaining);
        let mut chunk = Vec::with_capacity(bytes);
        while chunk.len() < bytes {
            let (at, offset) = self.next;
            let span = self.parts.spans[at];
            let rest =
                &self.parts.blocks[span.block][span.start as usize + offset..span.end as usize];
            let part = rest.len().min(bytes - chunk.len());
            chunk.extend_from_slice(&rest[..part]);
            self.next = if part == rest.len() { (at + 1, 0) } else { (at, offset + part) };
        }
        self.remaining -= bytes;
        chunk
    }
}

/// Builds an `EncodedRange` from pairs supplied in any order.
pub(crate) struct Encoder {
    parts: Parts,
    block: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder for a response with `pairs` key-value pairs.
    pub fn new(without_pairs: pb::RangeResponse, pairs: usize) -> Encoder {
        let head = pb::RangeResponse { header: without_pairs.header, ..Default::default() };
        let tail = pb::RangeResponse { header: None, ..without_pairs.clone() };
        let parts = Parts {
            without_pairs,
            blocks: Vec::new(),
            spans: Vec::with_capacity(pairs + 2),
            bytes: 0,
        };
        let mut encoder = Encoder { parts, block: Vec::new() };
        encoder.parts.spans.resize(pairs + 2, Span::default());
        encoder.add(0, head.encoded_len(), |block| head.encode_raw(block));
        encoder.add(pairs + 1, tail.encoded_len(), |block| tail.encode_raw(block));
        encoder
    }

    /// Adds the pair at `position` in the response. `write` must append exactly `bytes` bytes.
    pub fn add_pair(&mut self, position: usize, bytes: usize, write: impl FnOnce(&mut Vec<u8>)) {
        self.add(position + 1, FIELD_PREFIX_MAX + bytes, |block| {
            encode_key(KVS_FIELD, WireType::LengthDelimited, block);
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

    /// Returns the encoded response. All pairs must have been added.
    pub fn finish(mut self) -> EncodedRange {
        self.parts.blocks.push(self.block.into());
        EncodedRange { remaining: self.parts.bytes, parts: Arc::new(self.parts), next: (0, 0) }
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
        pb::RangeResponse {
            header,
            kvs: (0..pairs).map(pair).collect(),
            more: true,
            count: pairs as i64,
        }
    }

    #[test]
    fn large_range_chunks_match_prost_encoding() {
        let bare = pb::RangeResponse { kvs: range(9, LARGE).kvs, ..Default::default() };
        for range in
            [range(3000, 100), range(3, LARGE), range(2, 3 * BLOCK), range(200_000, 0), bare]
        {
            let (expected, pairs) = (range.encode_to_vec(), range.kvs.len());
            let RangeOutput::Large(encoded) = RangeOutput::new(range, &|_| ()) else {
                unreachable!("a range of {pairs} pairs must be pre-encoded")
            };
            assert_eq!((encoded.bytes_left(), encoded.pairs()), (expected.len(), pairs));
            for bytes in [7, LARGE, usize::MAX] {
                let mut cursor = encoded.clone();
                assert!(
                    expected.chunks(bytes).all(|chunk| cursor.take(bytes) == chunk),
                    "encoding differs for {pairs} pairs read in {bytes}-byte chunks"
                );
                assert!(
                    cursor.take(bytes).is_empty() && Arc::ptr_eq(&cursor.parts, &encoded.parts)
                );
            }
        }
    }

    #[test]
    fn small_range_is_not_pre_encoded() {
        assert!(
            matches!(RangeOutput::new(range(10, 100), &|_| ()), RangeOutput::Small(small) if small == range(10, 100))
        );
    }
}
