//! Compaction: first revisions are taken off the index, then their records are swept out of the page store.
//!
//! ```text
//! apply ─► Index: the store's owner, a few keys a step ─► Records: checkpoints, a stretch of revisions each ─► finished
//! ```
//!
//! The index says what stays ([`Kept`]), so a sweep needs nothing else of the store: its owner neither reads a page for it nor notes
//! a deletion. Records that wait for their sweep are harmless, since nobody reads below the compacted revision.
//!
//! Invariants: a sweep is in the transaction of a checkpoint that holds the compaction's entry, or behind it; `finishedCompactRev` is
//! in that of the last sweep. After a crash the compaction begins again, as in Go.

use crate::applied::{KvHash, KvHasher};
use crate::backend::revision_of;
use crate::index::{Kept, Rev};
use crate::{Error, Store, schema};
use bolt::{Fill, Pace, Verdict, WriteTx};
use bytes::Bytes;
use std::sync::Arc;

/// Hashes of compactions that are kept, as in Go.
const HASHES: usize = 10;

/// What a compaction is at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// [`Store::compact_index`] brings it on.
    Index,
    /// [`Store::freeze_and_sweep`] does.
    Records,
}

/// How far one checkpoint goes with a compaction. It looks at one record at least.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SweepLimit {
    pub records: usize,
    /// Of records that are looked at: their pages may all be in memory, and what stays of them is written anew.
    pub bytes: usize,
}

/// A compaction under way.
#[derive(Clone, Debug)]
pub(crate) struct Compaction {
    revision: i64,
    phase: Phase,
    /// Where it goes on: a key of the index, then one of bucket `key`.
    from: Bytes,
    /// Only when the one before had finished when this one was asked for (semantics 6.6).
    hasher: Option<KvHasher>,
    /// Complete, and shared, when the records begin.
    kept: Arc<Kept>,
}

/// One checkpoint's part of a compaction.
#[derive(Debug)]
pub(crate) struct Sweep {
    /// As it was when the checkpoint began.
    of: Compaction,
    limit: SweepLimit,
}

/// What a checkpoint did for a compaction.
#[derive(Debug)]
pub struct Swept {
    revision: i64,
    /// Where to go on.
    next: Option<Bytes>,
    hasher: Option<KvHasher>,
    records: usize,
    bytes: usize,
    deleted: u64,
}

impl Swept {
    /// Records that were looked at.
    pub fn records(&self) -> usize {
        self.records
    }

    /// The compaction's revision, if it came to its end.
    pub fn finished(&self) -> Option<i64> {
        self.next.is_none().then_some(self.revision)
    }
}

impl Store {
    /// Of the compaction under way, if there is one. It is over when its last sweep is durable.
    pub fn compaction_phase(&self) -> Option<Phase> {
        self.compaction.as_ref().map(|c| c.phase)
    }

    /// Begins a compaction, or lets it follow the one under way: Go's queue finishes that first and keeps its hash, but
    /// none of those that had to wait (semantics 6.6).
    pub(crate) fn begin_compaction(&mut self, revision: i64, previous: Option<i64>) {
        if self.compaction.is_some() {
            self.next_compaction = Some(revision);
            return;
        }
        tracing::info!(revision, "compact tree index");
        let hasher = previous.map(|previous| KvHasher::new(revision, previous));
        self.compaction =
            Some(Compaction { revision, phase: Phase::Index, from: Bytes::new(), hasher, kept: Arc::default() });
    }

    /// Does a step of [`Phase::Index`]: at most so many keys, or chunks of a key's revisions. Nothing at other times.
    pub fn compact_index(&mut self, keys: usize) {
        let Some(c) = self.compaction.as_mut().filter(|c| c.phase == Phase::Index) else { return };
        let kept = Arc::get_mut(&mut c.kept).expect("no sweep has begun");
        (c.phase, c.from) = match self.s.keys.compact(c.revision, &c.from, keys, kept) {
            Some(next) => (Phase::Index, next),
            None => (Phase::Records, Bytes::new()),
        };
    }

    /// A sweep is durable.
    pub(crate) fn note_swept(&mut self, swept: Swept) {
        let c = self.compaction.take().filter(|c| c.revision == swept.revision).expect("only its last sweep ends it");
        self.counts.compacted += swept.deleted;
        if let Some(from) = swept.next {
            self.compaction = Some(Compaction { from, hasher: swept.hasher, ..c });
            return;
        }
        self.counts.compactions += 1;
        self.counts.last_compaction = swept.revision;
        if let Some(hasher) = swept.hasher {
            let hashes: &mut Vec<KvHash> = Arc::make_mut(&mut self.s.hashes);
            let done = hasher.finish();
            tracing::info!(
                hash = done.hash,
                revision = done.revision,
                compact_revision = done.compact_revision,
                "storing new hash"
            );
            hashes.push(done);
            hashes.drain(..hashes.len().saturating_sub(HASHES));
        }
        if let Some(next) = self.next_compaction.take() {
            self.begin_compaction(next, None);
        }
    }
}

impl Compaction {
    /// Its next part, if it has come to the records.
    pub fn sweep(&self, limit: SweepLimit) -> Option<Sweep> {
        (self.phase == Phase::Records).then(|| Sweep { of: self.clone(), limit })
    }
}

impl Sweep {
    /// Deletes in `tx`, which must hold all revisions up to the compaction's. May be done again in another, if that one fails.
    pub fn run(&self, tx: &mut WriteTx, pace: Pace<'_>) -> Result<Swept, Error> {
        failpoint::point!("compactAfterAcquiredBatchTxLock");
        let mut swept =
            Swept { revision: self.of.revision, next: None, hasher: self.of.hasher, records: 0, bytes: 0, deleted: 0 };
        let mut sound = Ok(());
        tx.sweep(schema::KEY.as_bytes(), &self.of.from, &mut |key, value| {
            pace(value.len());
            self.judge(key, value, &mut swept).unwrap_or_else(|e| {
                sound = Err(e);
                Verdict::Stop
            })
        })?;
        sound?;
        if let Some(main) = swept.finished() {
            let bytes = schema::revision_key(Rev { main, sub: 0 }, false);
            failpoint::point!("compactBeforeSetFinishedCompact");
            tx.put(schema::META.as_bytes(), schema::FINISHED_COMPACTION.into(), bytes.into(), Fill::Half)?;
            failpoint::point!("compactAfterSetFinishedCompact");
        }
        Ok(swept)
    }

    fn judge(&self, key: &[u8], value: &[u8], swept: &mut Swept) -> Result<Verdict, Error> {
        let (rev, tombstone) = revision_of(key)?;
        if rev.main > self.of.revision {
            return Ok(Verdict::Stop);
        }
        if swept.records > 0 && (swept.records >= self.limit.records || swept.bytes >= self.limit.bytes) {
            swept.next = Some(Bytes::copy_from_slice(key));
            return Ok(Verdict::Stop);
        }
        swept.records += 1;
        swept.bytes += value.len();
        let keep = self.of.kept.holds(rev);
        if let Some(hasher) = &mut swept.hasher {
            hasher.add(rev, tombstone, value, !self.of.kept.is_empty(), || Ok(keep))?;
        }
        swept.deleted += u64::from(!keep);
        Ok(if keep { Verdict::Keep } else { Verdict::Delete })
    }
}
