//! Layered reads: first the active overlay of unflushed changes, then the frozen overlay being
//! flushed, then the backend.
//!
//! An overlay layer maps revisions to records, and keys of the other buckets to a value or a
//! deletion marker. Records are deleted only by a compaction sweep during a flush. Layers are
//! persistent trees, so a published state is cheap to create and never changes.

use crate::Error;
use crate::index::Rev;
use crate::records::RecordInfo;
use crate::schema::{self, parse_revision, revision_key};
use crate::tree::{Tree, Weighted};
use api::Revision;
use bytes::Bytes;
use std::cell::Cell;
use std::ops::Bound;

/// The encoded value of one revision in the `key` bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub tombstone: bool,
    pub value: Bytes,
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

    pub fn set_record(&mut self, rev: Rev, record: Record) {
        let new = pair_bytes(REVISION_BYTES, Some(&record.value));
        let replaced = self.revs.insert(&rev, record);
        let old = replaced.map_or(0, |old| pair_bytes(REVISION_BYTES, Some(&old.value)));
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
        for (rev, record) in newer.revs.iter() {
            self.set_record(*rev, record.clone());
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

/// A source of the encoded `KeyValue` records written by puts.
pub trait RecordReader {
    type Error: From<Error>;

    /// Returns the record that the put at `rev` wrote, if it is stored.
    fn get_record(&self, rev: Rev) -> Result<Option<Bytes>, Self::Error>;

    /// Reports work other than reading records, as an equivalent number of bytes. May block to
    /// throttle the caller.
    fn throttle(&self, _bytes: usize) {}
}

impl RecordReader for Backend {
    type Error = Error;

    fn get_record(&self, rev: Rev) -> Result<Option<Bytes>, Error> {
        match self.unflushed(rev) {
            Some(record) => Ok(Some(record.value.clone())),
            None => Ok(self.view.get(schema::KEY.as_bytes(), &revision_key(rev, false))?),
        }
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

impl RecordReader for ThrottledReader<'_> {
    type Error = Error;

    fn get_record(&self, rev: Rev) -> Result<Option<Bytes>, Error> {
        let value = self.backend.get_record(rev)?;
        let should_continue = (self.cancel_check)(value.as_ref().map_or(0, Bytes::len));
        if !should_continue {
            return Err(api::Error::Canceled.into());
        }
        Ok(value)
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

    fn get_record(&self, rev: Rev) -> Result<Option<Bytes>, InlineError> {
        self.spend(InlineReader::LOOKUP_COST)?;

        let value = match self.backend.unflushed(rev) {
            Some(record) => Some(record.value.clone()),
            None => {
                match self.backend.view.try_get(schema::KEY.as_bytes(), &revision_key(rev, false)) {
                    Ok(value) => value,
                    Err(bolt::Error::NotInMemory) => return Err(InlineError::WouldBlock),
                    Err(e) => return Err(InlineError::Failed(e.into())),
                }
            }
        };

        self.spend(value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }
}

/// A reader for one-time reads of many records in ascending revision order. It does not cache leaf
/// pages.
pub struct ScanReader<'a> {
    backend: &'a Backend,
    stored: bolt::ScanReader<'a>,
}

impl ScanReader<'_> {
    /// Returns the record that the put at `rev` wrote, if it is stored.
    pub fn get_record(&mut self, rev: Rev) -> Result<Option<Bytes>, Error> {
        match self.backend.unflushed(rev) {
            Some(record) => Ok(Some(record.value.clone())),
            None => Ok(self.stored.get(&revision_key(rev, false))?),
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

    /// Iterates over the revisions from `from` onward in ascending order, merging all layers.
    pub fn revisions(&self, from: Rev) -> Result<Revisions<'_>, Error> {
        let start = revision_key(from, false);
        let stored =
            self.view.range(schema::KEY.as_bytes(), Bound::Included(&start), Bound::Unbounded)?;

        let mut merged = Revisions {
            stored,
            layers: [self.active.revs.range_from(&from), self.frozen.revs.range_from(&from)],
            next_stored: None,
            next: [None, None],
        };

        merged.pull_stored()?;
        merged.next = [merged.layers[ACTIVE].next(), merged.layers[FROZEN].next()];
        Ok(merged)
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

/// Index of the active layer in [`Revisions::layers`].
const ACTIVE: usize = 0;
/// Index of the frozen layer in [`Revisions::layers`].
const FROZEN: usize = 1;

/// A cursor that yields `(revision, is_tombstone, value)` in ascending revision order.
pub struct Revisions<'a> {
    stored: bolt::Range,
    /// The unflushed changes, at the indexes [`ACTIVE`] and [`FROZEN`].
    layers: [LayerIter<'a>; 2],
    next_stored: Option<(Rev, bool, Bytes)>,
    /// The next record of each of `layers`.
    next: [Option<(&'a Rev, &'a Record)>; 2],
}

impl Revisions<'_> {
    fn pull_stored(&mut self) -> Result<(), Error> {
        self.next_stored = match self.stored.next() {
            None => None,
            Some(pair) => {
                let (key, value) = pair?;
                let (rev, tombstone) = revision_of(&key)?;
                Some((rev, tombstone, value))
            }
        };
        Ok(())
    }

    /// Returns the size and checksum of the next record, or `None` at the end.
    pub fn next_info(&mut self) -> Result<Option<RecordInfo>, Error> {
        Ok(self.advance()?.map(|(rev, tombstone, value)| RecordInfo::of(rev, tombstone, &value)))
    }

    /// Returns the next revision, or `None` at the end.
    pub fn advance(&mut self) -> Result<Option<(Rev, bool, Bytes)>, Error> {
        // Find the lowest revision that any source has next.
        let stored_rev = self.next_stored.as_ref().map(|(rev, ..)| *rev);
        let layer_revs = self.next.iter().flatten().map(|(rev, _)| **rev);
        let Some(rev) = layer_revs.chain(stored_rev).min() else { return Ok(None) };

        // Advance every source that is at `rev`, oldest first, so that the newest one wins.
        let mut found = None;
        if stored_rev == Some(rev) {
            found = self.next_stored.take();
            self.pull_stored()?;
        }
        for layer in [FROZEN, ACTIVE] {
            if let Some((layer_rev, record)) = self.next[layer]
                && *layer_rev == rev
            {
                found = Some((rev, record.tombstone, record.value.clone()));
                self.next[layer] = self.layers[layer].next();
            }
        }

        Ok(found)
    }
}
