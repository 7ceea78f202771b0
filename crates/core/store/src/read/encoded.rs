//! Encodes large range responses off the network threads, in bounded memory.
//!
//! A record is already an encoded `KeyValue`, and the key index knows its size. The length of a
//! response, which gRPC sends first, is therefore known before any value is read. A response in key
//! order is then produced one *window* at a time, as the client reads it. Within a window, records
//! are read in revision order, which is their order on disk.

use super::pins::StatePin;
use super::range::{limit, metadata, passes_filters};
use super::response_limit::TOO_LARGE;
use crate::backend::{CancelCheck, decode_kv, missing_revision};
use crate::error::Error;
use crate::index::{Item, KeyHistory, Rev, Span};
use crate::state::Applied;
use api::Revision;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bolt::YieldHook;
use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, message};

/// Size in bytes above which a range response is encoded before it is passed to a network thread.
const LARGE: usize = 64 << 10;
/// Protobuf field number of `RangeResponse.kvs`.
const KVS_FIELD: u32 = 2;
/// Protobuf field number of `KeyValue.key`.
const KEY_FIELD: u32 = 1;

/// A range response, either as a message or already encoded.
#[derive(Debug)]
pub enum RangeOutput {
    /// A response that is small enough to encode on a network thread.
    Small(pb::RangeResponse),
    Large(Box<EncodedRange>),
}

/// An encoded `RangeResponse`, byte-identical to prost's output.
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedRange {
    /// The response without `kvs`: only the header, `more` and `count`.
    pub without_pairs: pb::RangeResponse,
    /// Number of key-value pairs in the whole response.
    pub pairs: usize,
    /// The encoded response, or its first window if `rest` is set.
    pub first: Bytes,
    pub rest: Option<RangeCursor>,
}

/// The part of an encoded range response that has not been read from the store yet.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeCursor {
    /// The request, with its revision resolved and its key advanced past the pairs already read.
    request: pb::RangeRequest,
    pairs: usize,
    /// The encoded fields that follow the pairs.
    tail: Vec<u8>,
    bytes: usize,
    window_bytes: usize,
    pin: StatePin,
    /// Identifies the user in whose queue the remaining reads wait. The store does not use it.
    pub user: u32,
}

/// The size of a range response, as computed from the key index.
struct Measurement {
    pairs: usize,
    /// Encoded size of the pairs.
    bytes: usize,
    /// Whether the request's limit leaves out further pairs.
    more: bool,
}

/// Returns whether a large response to `r` can be read in windows, which requires key order.
pub(crate) fn has_windows(r: &pb::RangeRequest) -> bool {
    let is_in_key_order =
        r.sort_target == SortTarget::Key as i32 && r.sort_order <= SortOrder::Ascend as i32;
    is_in_key_order && !r.range_end.is_empty() && !r.count_only
}

/// Returns the encoded fields of `response` that precede and that follow its pairs.
fn envelope(response: &pb::RangeResponse) -> (Vec<u8>, Vec<u8>) {
    let head = pb::RangeResponse { header: response.header, ..Default::default() };
    let tail =
        pb::RangeResponse { more: response.more, count: response.count, ..Default::default() };
    (head.encode_to_vec(), tail.encode_to_vec())
}

/// Returns the encoded size of a field with a small number and `len` bytes of contents.
pub fn field_bytes(len: usize) -> usize {
    1 + prost::length_delimiter_len(len) + len
}

/// Returns the encoded size of a pair that has `key` and the other fields of `metadata`.
fn keys_only_bytes(key: &[u8], metadata: &KeyValue) -> usize {
    let key_bytes = if key.is_empty() { 0 } else { field_bytes(key.len()) };
    metadata.encoded_len() + key_bytes
}

/// Appends that pair to a response, without making a copy of the key first.
fn encode_keys_only(key: &[u8], metadata: &KeyValue, out: &mut Vec<u8>) {
    encode_key(KVS_FIELD, WireType::LengthDelimited, out);
    encode_varint(keys_only_bytes(key, metadata) as u64, out);

    if !key.is_empty() {
        encode_key(KEY_FIELD, WireType::LengthDelimited, out);
        encode_varint(key.len() as u64, out);
        out.extend_from_slice(key);
    }
    metadata.encode_raw(out);
}

/// Reads records in revision order, and encodes each as a pair at its offset in `out`. `records`
/// holds the revision, size and offset of each.
fn copy_records(
    applied: &Applied,
    mut records: Vec<(Rev, usize, usize)>,
    out: &mut [u8],
    cancel_check: CancelCheck<'_>,
) -> Result<(), Error> {
    records.sort_unstable_by_key(|(rev, ..)| *rev);

    let mut reader = applied.backend.scan_reader()?;
    for (position, &(rev, size, offset)) in records.iter().enumerate() {
        if position.is_multiple_of(bolt::READ_AHEAD_KEYS) {
            let batch = records[position..].iter().take(bolt::READ_AHEAD_KEYS);
            applied.backend.read_ahead(batch.map(|(rev, ..)| *rev));
        }

        let record = reader
            .get_record(rev)?
            .filter(|record| record.len() == size)
            .ok_or_else(|| missing_revision(rev))?;
        // Decode the record only to validate it, so that corrupted data is not sent to the client.
        decode_kv(&record)?;

        let mut field = &mut out[offset..];
        encode_key(KVS_FIELD, WireType::LengthDelimited, &mut field);
        encode_varint(size as u64, &mut field);
        field[..size].copy_from_slice(&record);

        if !cancel_check(size) {
            return Err(api::Error::Canceled.into());
        }
    }
    Ok(())
}

impl RangeOutput {
    /// Wraps a response, encoding it if it is large. Calls `yield_hook` after each encoded pair.
    pub fn new(mut range: pb::RangeResponse, yield_hook: YieldHook<'_>) -> RangeOutput {
        let bytes = range.encoded_len();
        let pairs = range.kvs.len();
        if bytes <= LARGE {
            return RangeOutput::Small(range);
        }

        let (mut out, tail) = envelope(&range);
        out.reserve_exact(bytes - out.len());
        // Drop each pair as soon as it is encoded, to release the backend page that it references.
        for kv in std::mem::take(&mut range.kvs) {
            message::encode(KVS_FIELD, &kv, &mut out);
            yield_hook(kv.value.len());
        }
        out.extend(tail);

        RangeOutput::Large(Box::new(EncodedRange {
            without_pairs: range,
            pairs,
            first: out.into(),
            rest: None,
        }))
    }
}

impl Applied {
    /// Executes a Range request, and returns a large response already encoded. If the response is
    /// in key order, only about `window_bytes` of it are read, and [`EncodedRange::rest`] reads the
    /// rest.
    pub fn range_encoded(
        &self,
        r: &pb::RangeRequest,
        window_bytes: usize,
        cancel_check: CancelCheck<'_>,
    ) -> Result<RangeOutput, Error> {
        let read_at_once = || {
            let response = self.range_throttled(r, cancel_check)?;
            Ok(RangeOutput::new(response, &|bytes| _ = cancel_check(bytes)))
        };

        if !has_windows(r) {
            return read_at_once();
        }

        let at = self.read_revision(r.revision)?;
        let request = pb::RangeRequest { revision: at.0, ..r.clone() };
        let Measurement { pairs, bytes, more } = self.measure(&request, cancel_check)?;
        if bytes <= LARGE.min(window_bytes) {
            return read_at_once();
        }

        if bytes.min(window_bytes) > self.memory_limits.response {
            return Err(TOO_LARGE.into());
        }

        // Encode the fields around the pairs, then read the first window.
        let span = Span { key: &r.key, end: &r.range_end };
        let count =
            if at < self.revision { self.keys.count_at(span, at) } else { self.keys.count(span) }
                as i64;
        let without_pairs =
            pb::RangeResponse { header: Some(self.header()), kvs: Vec::new(), more, count };
        let (head, tail) = envelope(&without_pairs);

        let mut cursor = RangeCursor {
            user: 0,
            request,
            pairs,
            bytes: bytes + tail.len(),
            tail,
            window_bytes,
            pin: StatePin::new(at),
        };
        let first = cursor.fill(head, self, cancel_check)?;
        let rest = (cursor.bytes > 0).then_some(cursor);
        Ok(RangeOutput::Large(Box::new(EncodedRange { without_pairs, pairs, first, rest })))
    }

    /// Measures the response to `r`, whose revision must be resolved. It reads no record, except
    /// for the leases of replaced versions in a keys-only range.
    fn measure(
        &self,
        r: &pb::RangeRequest,
        cancel_check: CancelCheck<'_>,
    ) -> Result<Measurement, Error> {
        let mut pairs = 0;
        let mut bytes = 0;
        for (key, item, history) in self.matching(r, cancel_check) {
            if limit(r) == Some(pairs) {
                return Ok(Measurement { pairs, bytes, more: true });
            }

            pairs += 1;
            bytes += match r.keys_only {
                true => {
                    field_bytes(keys_only_bytes(key, &metadata(&self.backend, &item, history)?))
                }
                false => field_bytes(item.size as usize),
            };
        }
        Ok(Measurement { pairs, bytes, more: false })
    }

    /// Iterates over the keys that `r` selects at its revision, ignoring its limit.
    fn matching<'a>(
        &'a self,
        r: &'a pb::RangeRequest,
        cancel_check: CancelCheck<'a>,
    ) -> impl Iterator<Item = (&'a [u8], Item, &'a KeyHistory)> {
        let span = Span { key: &r.key, end: &r.range_end };
        let live = self.keys.live_with_history(span, Revision(r.revision));
        // Cancellation takes effect at the next record that is read.
        live.inspect(move |_| _ = cancel_check(0)).filter(|(_, item, _)| passes_filters(r, item))
    }
}

impl RangeCursor {
    /// Returns the number of bytes of the response that have not been read yet.
    pub fn bytes_left(&self) -> usize {
        self.bytes
    }

    /// Returns the pin that must be [registered](crate::StatePins::register) for the response to
    /// outlast a compaction.
    pub fn pin(&self) -> &StatePin {
        &self.pin
    }

    /// Reads the next window of the response. `latest` is the latest published state.
    ///
    /// # Errors
    /// `Compacted` if the response's revision was compacted and its pin has expired.
    pub fn next_window(
        &mut self,
        latest: &Applied,
        cancel_check: CancelCheck<'_>,
    ) -> Result<Bytes, Error> {
        let pinned = self.pin.state();
        self.fill(Vec::new(), pinned.as_deref().unwrap_or(latest), cancel_check)
    }

    /// Appends the next window to `out`.
    fn fill(
        &mut self,
        mut out: Vec<u8>,
        applied: &Applied,
        cancel_check: CancelCheck<'_>,
    ) -> Result<Bytes, Error> {
        let r = &self.request;
        applied.read_revision(r.revision)?;

        // Choose the window's pairs from the index.
        let start = out.len();
        let mut end = start;
        let mut last_key: &[u8] = &[];
        // The revision, size and offset in `out` of each record to read.
        let mut records = Vec::new();
        for (key, item, history) in applied.matching(r, cancel_check).take(self.pairs) {
            if r.keys_only {
                encode_keys_only(key, &metadata(&applied.backend, &item, history)?, &mut out);
                end = out.len();
            } else {
                records.push((item.rev, item.size as usize, end));
                end += field_bytes(item.size as usize);
            }
            last_key = key;
            self.pairs -= 1;

            if end - start >= self.window_bytes {
                break;
            }
        }

        // The next window starts at the smallest key that sorts after this window's last one.
        let next_key = [last_key, &[0]].concat();

        // Fill in the window, followed by the tail if it is the last one.
        out.reserve_exact(end + self.tail.len() - out.len());
        out.resize(end, 0);
        copy_records(applied, records, &mut out, cancel_check)?;
        if self.pairs == 0 {
            out.append(&mut self.tail);
        }

        // The sizes can only differ if a database snapshot with other contents replaced the store.
        let left = self.bytes.checked_sub(out.len() - start).ok_or(api::Error::Corrupt)?;
        let has_advanced = end > start;
        let is_end_consistent = (left == 0) == (self.pairs == 0);
        if !has_advanced || !is_end_consistent {
            return Err(api::Error::Corrupt.into());
        }

        self.bytes = left;
        self.request.key = next_key.into();
        Ok(out.into())
    }
}
