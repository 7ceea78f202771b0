//! Layered reads: first the active overlay of unflushed changes, then the frozen overlay being
//! flushed, then the backend.
//!
//! An overlay layer maps revisions to records, and keys of the other buckets to a value or a
//! deletion marker. Records are deleted only by a compaction sweep during a flush. Layers are
//! persistent trees, so a published state is cheap to create and never changes.

use super::record_table::{RecordInfo, shift_crc};
use super::schema;
use super::schema::{parse_revision, put_key, revision_key};
use crate::error::Error;
use crate::index::Rev;
use crate::tree::{Tree, Weighted};
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{self, WireType};
use std::cell::Cell;
use std::iter::Chain;
use std::ops::Bound;
use std::sync::Arc;

/// One unflushed revision of the `key` bucket. It is encoded only when it is written.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Record {
    pub info: RecordInfo,
    /// The pair, which the watch event shares. A tombstone stores only its key. It is `None` only
    /// in the placeholder that trees require.
    kv: Option<Arc<KeyValue>>,
}

impl Record {
    /// Returns the record of a put. If `value_crc` has the value's CRC-32C, the value is not read.
    pub fn put(rev: Rev, kv: Arc<KeyValue>, value_crc: Option<u32>) -> Record {
        let info = match value_crc {
            Some(value_crc) if !kv.value.is_empty() => {
                let crc = crc_around_value(rev, &kv, value_crc);
                RecordInfo { rev, tombstone: false, len: kv.encoded_len() as u32, crc }
            }
            _ => RecordInfo::of(rev, false, &kv.encode_to_vec()),
        };
        Record { info, kv: Some(kv) }
    }

    /// Returns the record of the deletion of `kv.key`.
    pub fn tombstone(rev: Rev, kv: Arc<KeyValue>) -> Record {
        Record { info: RecordInfo::of(rev, true, &encode_tombstone(&kv)), kv: Some(kv) }
    }

    pub fn kv(&self) -> &KeyValue {
        self.kv.as_ref().expect("a placeholder is never stored")
    }

    /// Returns the record's value in the `key` bucket.
    pub fn encode(&self) -> Bytes {
        let RecordInfo { rev, tombstone, len, .. } = self.info;
        let mut encoded = Vec::with_capacity(len as usize);
        self.encode_into(&mut encoded);

        debug_assert_eq!(self.info, RecordInfo::of(rev, tombstone, &encoded));
        encoded.into()
    }

    /// Appends the result of [`Record::encode`] to `out`.
    pub fn encode_into(&self, out: &mut impl bytes::BufMut) {
        if self.info.tombstone {
            out.put_slice(&encode_tombstone(self.kv()));
        } else {
            self.kv().encode_raw(out);
        }
    }
}

fn encode_tombstone(kv: &KeyValue) -> Vec<u8> {
    KeyValue { key: kv.key.clone(), ..KeyValue::default() }.encode_to_vec()
}

/// Computes [`RecordInfo::crc`] for `kv` from the CRC of its value, which must not be empty.
fn crc_around_value(rev: Rev, kv: &KeyValue, value_crc: u32) -> u32 {
    const VALUE_FIELD: u32 = 5;

    // Only the lease follows the value.
    let head = KeyValue { key: kv.key.clone(), value: Bytes::new(), lease: 0, ..*kv };
    let tail = KeyValue { lease: kv.lease, ..KeyValue::default() };

    let mut before = Vec::with_capacity(REVISION_BYTES + kv.encoded_len() - kv.value.len());
    before.extend(put_key(rev));
    head.encode_raw(&mut before);
    encoding::encode_key(VALUE_FIELD, WireType::LengthDelimited, &mut before);
    encoding::encode_varint(kv.value.len() as u64, &mut before);

    let through_value = shift_crc(crc32c::crc32c(&before), kv.value.len() as u32) ^ value_crc;
    crc32c::crc32c_append(through_value, &tail.encode_to_vec())
}

impl Weighted for Record {}
impl Weighted for Option<Bytes> {}

/// An in-memory overlay of changes on top of the backend.
#[derive(Clone, Debug, Default)]
pub struct Layer {
    pub revs: Tree<Vec<Rev>, Record>,
    pub other_buckets: Tree<Vec<(&'static str, Bytes)>, Option<Bytes>>,
    /// Number of bytes that the contents will take in the backend.
    content_bytes: usize,
}

/// Backend overhead per key-value pair, in bytes: the size of a bbolt leaf element.
const ELEMENT_BYTES: usize = 16;
/// Size of a revision key, in bytes.
const REVISION_BYTES: usize = 17;

impl Layer {
    pub fn is_empty(&self) -> bool {
        self.revs.is_empty() && self.other_buckets.is_empty()
    }

    /// Returns the number of bytes that the layer's current contents will take in the backend.
    /// Overwritten values and deletions count as zero.
    pub fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    pub fn set_record(&mut self, record: Record) {
        let bytes = |record: &Record| REVISION_BYTES + record.info.len as usize + ELEMENT_BYTES;
        let rev = record.info.rev;

        let new = bytes(&record);
        let replaced = self.revs.insert(&rev, record);
        let old = replaced.as_ref().map_or(0, bytes);
        self.adjust_content_bytes(old, new);
    }

    pub fn set(&mut self, bucket: &'static str, key: Bytes, value: Option<Bytes>) {
        let key_len = key.len();
        let new = pair_bytes(key_len, value.as_ref());
        let replaced = self.other_buckets.insert(&(bucket, key), value);
        let old = replaced.map_or(0, |old| pair_bytes(key_len, old.as_ref()));
        self.adjust_content_bytes(old, new);
    }

    /// Merges `newer` into this layer, overwriting existing entries.
    pub fn overlay(&mut self, newer: &Layer) {
        for (_, record) in newer.revs.iter() {
            self.set_record(record.clone());
        }
        for ((bucket, key), value) in newer.other_buckets.iter() {
            self.set(bucket, key.clone(), value.clone());
        }
    }

    fn adjust_content_bytes(&mut self, old: usize, new: usize) {
        self.content_bytes = self.content_bytes + new - old;
    }
}

fn pair_bytes(key_len: usize, value: Option<&Bytes>) -> usize {
    value.map_or(0, |value| key_len + value.len() + ELEMENT_BYTES)
}

/// The stored data of one state, in lookup order: changes not yet flushed (`active`), changes being
/// flushed (`frozen`), and the last backend commit (`view`).
#[derive(Clone, Debug)]
pub struct Backend {
    pub active: Layer,
    pub frozen: Layer,
    pub view: bolt::View,
}

/// A source of the key-value pairs written by puts.
pub trait RecordReader {
    type Error: From<Error>;

    /// Returns the record that the put at `rev` wrote, if it is stored.
    fn get_record(&self, rev: Rev) -> Result<Option<KeyValue>, Self::Error>;

    /// Calls `visit` with the record of each revision in `order`, which must ascend, and with the
    /// number that accompanies it.
    fn for_each_record(
        &self,
        order: &[(Rev, usize)],
        mut visit: impl FnMut(KeyValue, usize),
    ) -> Result<(), Self::Error> {
        for &(rev, position) in order {
            visit(self.get_record(rev)?.ok_or_else(|| missing_revision(rev))?, position);
        }
        Ok(())
    }

    /// Reports work other than reading records, as an equivalent number of bytes. May block to
    /// throttle the caller.
    fn throttle(&self, _bytes: usize) {}
}

impl RecordReader for Backend {
    type Error = Error;

    fn get_record(&self, rev: Rev) -> Result<Option<KeyValue>, Error> {
        if let Some(record) = self.unflushed(rev) {
            return Ok(Some(record.kv().clone()));
        }

        let stored = self.view.get(schema::KEY.as_bytes(), &put_key(rev))?;
        stored.as_ref().map(decode_kv).transpose()
    }

    fn for_each_record(
        &self,
        order: &[(Rev, usize)],
        visit: impl FnMut(KeyValue, usize),
    ) -> Result<(), Error> {
        ThrottledReader { backend: self, cancel_check: &|_| true }.for_each_record(order, visit)
    }
}

/// Callback that a long read invokes with the number of bytes processed. It may block to throttle
/// the read, and returns `false` if the request was canceled.
pub type CancelCheck<'a> = &'a (dyn Fn(usize) -> bool + 'a);

/// A record reader for long reads. It may block on the disk, and calls `cancel_check` after each
/// record.
pub struct ThrottledReader<'a> {
    pub backend: &'a Backend,
    pub cancel_check: CancelCheck<'a>,
}

impl ThrottledReader<'_> {
    fn check_canceled(&self, value: Option<&KeyValue>) -> Result<(), Error> {
        let bytes = value.map_or(0, |kv| kv.key.len() + kv.value.len());
        if (self.cancel_check)(bytes) { Ok(()) } else { Err(api::Error::Canceled.into()) }
    }
}

impl RecordReader for ThrottledReader<'_> {
    type Error = Error;

    fn get_record(&self, rev: Rev) -> Result<Option<KeyValue>, Error> {
        let value = self.backend.get_record(rev)?;
        self.check_canceled(value.as_ref())?;
        Ok(value)
    }

    fn for_each_record(
        &self,
        order: &[(Rev, usize)],
        mut visit: impl FnMut(KeyValue, usize),
    ) -> Result<(), Error> {
        // The pages of a large read would displace those that are read again.
        let is_large = order.len() > bolt::READ_AHEAD_KEYS;
        let mut scan = if is_large { Some(self.backend.scan_reader()?) } else { None };

        for batch in order.chunks(bolt::READ_AHEAD_KEYS) {
            self.backend.read_ahead(batch.iter().map(|(rev, _)| *rev));

            for &(rev, position) in batch {
                let kv = match &mut scan {
                    Some(scan) => scan.get_pair(rev)?,
                    None => self.backend.get_record(rev)?,
                };
                self.check_canceled(kv.as_ref())?;
                visit(kv.ok_or_else(|| missing_revision(rev))?, position);
            }
        }
        Ok(())
    }

    fn throttle(&self, bytes: usize) {
        // Ignore the result, because the next record read detects cancellation.
        (self.cancel_check)(bytes);
    }
}

/// A record reader for threads that must not block. It reads only from memory, up to a small byte
/// budget.
pub struct InlineReader<'a> {
    backend: &'a Backend,
    /// Remaining read budget, in bytes.
    remaining: Cell<usize>,
}

/// The reason why a non-blocking read through an `InlineReader` did not complete.
#[derive(Debug)]
pub enum InlineError {
    /// The read needs disk I/O or exceeds the budget.
    WouldBlock,
    Failed(Error),
}

impl From<Error> for InlineError {
    fn from(e: Error) -> Self {
        InlineError::Failed(e)
    }
}

impl<'a> InlineReader<'a> {
    /// Default number of bytes that an `InlineReader` may read before it gives up with
    /// `WouldBlock`. This is about 100 µs of work.
    const BUDGET: usize = 64 << 10;
    /// Number of bytes deducted from the read budget for each record, on top of its size, to
    /// account for the B+tree lookup.
    const LOOKUP_COST: usize = 2 << 10;

    pub fn new(backend: &'a Backend) -> InlineReader<'a> {
        InlineReader::with_budget(backend, InlineReader::BUDGET)
    }

    /// Creates a reader with a budget of `bytes`.
    pub fn with_budget(backend: &'a Backend, bytes: usize) -> InlineReader<'a> {
        InlineReader { backend, remaining: Cell::new(bytes) }
    }

    fn spend(&self, bytes: usize) -> Result<(), InlineError> {
        let remaining = self.remaining.get().checked_sub(bytes).ok_or(InlineError::WouldBlock)?;
        self.remaining.set(remaining);
        Ok(())
    }
}

impl RecordReader for InlineReader<'_> {
    type Error = InlineError;

    fn get_record(&self, rev: Rev) -> Result<Option<KeyValue>, InlineError> {
        self.spend(InlineReader::LOOKUP_COST)?;

        let value = match self.backend.unflushed(rev) {
            Some(record) => Some(record.kv().clone()),
            None => match self.backend.view.try_get(schema::KEY.as_bytes(), &put_key(rev)) {
                Ok(stored) => stored.as_ref().map(decode_kv).transpose()?,
                Err(bolt::Error::NotInMemory) => return Err(InlineError::WouldBlock),
                Err(e) => return Err(InlineError::Failed(e.into())),
            },
        };

        self.spend(value.as_ref().map_or(0, KeyValue::encoded_len))?;
        Ok(value)
    }
}

/// A reader for many records in ascending revision order. It displaces no cached pages.
pub struct ScanReader<'a> {
    backend: &'a Backend,
    stored: bolt::ScanReader<'a>,
}

impl ScanReader<'_> {
    /// Returns the record that the put at `rev` wrote, if it is stored.
    pub fn get_record(&mut self, rev: Rev) -> Result<Option<Bytes>, Error> {
        match self.backend.unflushed(rev) {
            Some(record) => Ok(Some(record.encode())),
            None => Ok(self.stored.get(&put_key(rev))?),
        }
    }

    /// Like [`ScanReader::get_record`], but decodes the record.
    pub fn get_pair(&mut self, rev: Rev) -> Result<Option<KeyValue>, Error> {
        match self.backend.unflushed(rev) {
            Some(record) => Ok(Some(record.kv().clone())),
            None => self.stored.get(&put_key(rev))?.as_ref().map(decode_kv).transpose(),
        }
    }
}

impl Backend {
    /// Returns the contents of `view`, without unflushed changes.
    pub fn new(view: bolt::View) -> Backend {
        Backend { active: Layer::default(), frozen: Layer::default(), view }
    }

    pub fn scan_reader(&self) -> Result<ScanReader<'_>, Error> {
        Ok(ScanReader { backend: self, stored: self.view.scan_reader(schema::KEY.as_bytes())? })
    }

    /// Announces that the records of up to [`bolt::READ_AHEAD_KEYS`] ascending revisions are about
    /// to be read.
    pub fn read_ahead(&self, revs: impl ExactSizeIterator<Item = Rev>) {
        if revs.len() > 1 {
            let keys: Vec<_> = revs.map(put_key).collect();
            self.view.read_ahead(schema::KEY.as_bytes(), &keys);
        }
    }

    /// Returns the record of `rev` if it is in an overlay.
    fn unflushed(&self, rev: Rev) -> Option<&Record> {
        [&self.active, &self.frozen].into_iter().find_map(|layer| layer.revs.get(&rev))
    }

    pub fn get(&self, bucket: &'static str, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let layer_key = (bucket, Bytes::copy_from_slice(key));
        for layer in [&self.active, &self.frozen] {
            if let Some(value) = layer.other_buckets.get(&layer_key) {
                return Ok(value.clone());
            }
        }

        Ok(self.view.get(bucket.as_bytes(), key)?)
    }

    /// Returns all pairs of a bucket, including unflushed changes. Not valid for the `key` bucket.
    pub fn pairs(&self, bucket: &'static str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let stored = self.view.range(bucket.as_bytes(), Bound::Unbounded, Bound::Unbounded)?;
        let mut pairs = stored.collect::<Result<std::collections::BTreeMap<_, _>, _>>()?;

        for layer in [&self.frozen, &self.active] {
            let from = (bucket, Bytes::new());
            let changes =
                layer.other_buckets.range_from(&from).take_while(|((b, _), _)| *b == bucket);
            for ((_, key), value) in changes {
                match value {
                    Some(value) => pairs.insert(key.clone(), value.clone()),
                    None => pairs.remove(key),
                };
            }
        }

        Ok(pairs.into_iter().collect())
    }

    /// Iterates over the revisions from `from` onward in ascending order, in all layers.
    pub fn revisions(&self, from: Rev) -> Result<Revisions<'_>, Error> {
        let start = revision_key(from, false);
        let stored =
            self.view.range(schema::KEY.as_bytes(), Bound::Included(&start), Bound::Unbounded)?;

        let unflushed =
            self.frozen.revs.range_from(&from).chain(self.active.revs.range_from(&from));
        Ok(Revisions { stored, unflushed, encoded: Vec::new(), last: None })
    }
}

/// Parses a key of the `key` bucket into its revision and tombstone flag.
pub fn revision_of(key: &[u8]) -> Result<(Rev, bool), Error> {
    // Reject negative revisions, whose encoded keys would sort after all valid ones. The upper
    // bound on `main` is checked by `Store::open`.
    let in_range = |rev: &Rev| rev.main >= Revision(0) && (0..i64::MAX).contains(&rev.sub);
    parse_revision(key).filter(|(rev, _)| in_range(rev)).ok_or_else(|| {
        Error::Fatal(format!(
            "the key bucket contains b\"{}\", which is not a valid revision",
            key.escape_ascii()
        ))
    })
}

type LayerIter<'a> = crate::tree::Iter<'a, Vec<Rev>, Record>;

/// A revision of the `key` bucket, whether it is a tombstone, and its value.
type Entry<V> = (Rev, bool, V);

/// A cursor that yields the records in ascending revision order.
///
/// The layers do not overlap, because a flush never rewrites a revision, and the view changes only
/// when the frozen layer is dropped.
pub struct Revisions<'a> {
    stored: bolt::Range,
    unflushed: Chain<LayerIter<'a>, LayerIter<'a>>,
    /// The unflushed record that [`Revisions::next_borrowed`] has returned last.
    encoded: Vec<u8>,
    /// The revision that was returned last.
    last: Option<Rev>,
}

/// Returns the next record of the layers, which must follow the revision `last`.
fn next_unflushed<'a>(
    layers: &mut impl Iterator<Item = (&'a Rev, &'a Record)>,
    last: &mut Option<Rev>,
) -> Option<&'a Record> {
    let (&rev, record) = layers.next()?;
    assert!(*last < Some(rev), "the unflushed {rev:?} does not follow {last:?}");

    *last = Some(rev);
    Some(record)
}

impl Revisions<'_> {
    /// Returns the size and checksum of the next record, or `None` at the end.
    pub fn next_info(&mut self) -> Result<Option<RecordInfo>, Error> {
        let next = self.next_borrowed()?;
        Ok(next.map(|(rev, tombstone, value)| RecordInfo::of(rev, tombstone, value)))
    }

    /// Returns the next revision, or `None` at the end.
    pub fn advance(&mut self) -> Result<Option<Entry<Bytes>>, Error> {
        if let Some(stored) = self.stored.next_element()? {
            let (rev, tombstone) = revision_of(stored.key())?;
            self.last = Some(rev);
            return Ok(Some((rev, tombstone, stored.shared_value())));
        }

        let next = next_unflushed(&mut self.unflushed, &mut self.last);
        Ok(next.map(|record| (record.info.rev, record.info.tombstone, record.encode())))
    }

    /// Like [`Revisions::advance`], for a caller that does not keep the value.
    pub fn next_borrowed(&mut self) -> Result<Option<Entry<&[u8]>>, Error> {
        if let Some(stored) = self.stored.next_element()? {
            let (rev, tombstone) = revision_of(stored.key())?;
            self.last = Some(rev);
            return Ok(Some((rev, tombstone, stored.value())));
        }

        let Some(record) = next_unflushed(&mut self.unflushed, &mut self.last) else {
            return Ok(None);
        };
        self.encoded.clear();
        record.encode_into(&mut self.encoded);
        Ok(Some((record.info.rev, record.info.tombstone, &self.encoded)))
    }
}

pub fn decode_kv(bytes: &Bytes) -> Result<KeyValue, Error> {
    KeyValue::decode(bytes.clone()).map_err(undecodable)
}

/// Returns the key of an encoded `KeyValue`, without copying its value.
pub fn decode_key(bytes: &[u8]) -> Result<Vec<u8>, Error> {
    #[derive(prost::Message)]
    struct KeyOnly {
        #[prost(bytes = "vec", tag = "1")]
        key: Vec<u8>,
    }

    Ok(KeyOnly::decode(bytes).map_err(undecodable)?.key)
}

fn undecodable(error: prost::DecodeError) -> Error {
    Error::Fatal(format!("cannot decode a value in the key bucket: {error}"))
}

pub fn load_at<R: RecordReader>(records: &R, rev: Rev) -> Result<KeyValue, R::Error> {
    Ok(records.get_record(rev)?.ok_or_else(|| missing_revision(rev))?)
}

pub fn missing_revision(rev: Rev) -> Error {
    Error::Fatal(format!("revision {}_{} is in the index but not in the store", rev.main, rev.sub))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prepared_checksum_gives_the_same_record() {
        let rev = Rev { main: Revision(300), sub: 2 };
        for (size, lease) in [(0, 0), (1, -1), (127, 0), (128, 7), (70_000, i64::MAX)] {
            let kv = Arc::new(KeyValue {
                key: "key".into(),
                create_revision: 2,
                mod_revision: 300,
                version: 9,
                value: vec![5; size].into(),
                lease,
            });

            let crc = crc32c::crc32c(&kv.value);
            assert_eq!(Record::put(rev, kv.clone(), Some(crc)), Record::put(rev, kv, None));
        }
    }
}
