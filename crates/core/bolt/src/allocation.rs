//! Lets the caller keep a copy of the freelist outside the database file.
//!
//! etcd's files store no freelist, so opening one normally reads every page to find the free ones.
//! A caller that records each commit's [`Allocation`] can replay those records into a
//! [`FreePages`], and pass it to [`Db::open_with`] instead.

use crate::db::Inner;
use crate::page::{BUCKET_FLAG, Meta};
use crate::view::{DEPTH_MAX, Root, parse_bucket};
use crate::{Db, Error};
use std::collections::BTreeSet;
use std::hash::Hasher as _;

/// Bytes of a value that count toward a fingerprint, so that large values do not slow commits down.
const VALUE_PREFIX: usize = 4 << 10;

/// Identifies one commit of one database file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitId {
    pub txid: u64,
    /// Hash of the meta page, the root bucket, and each bucket's pages from its root to its last
    /// leaf. It tells apart files that have the same `txid`, unless they also have the same shape
    /// and the same last pairs.
    pub fingerprint: u64,
}

/// The pages that a commit allocated and freed, as runs of `(first page ID, page count)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allocation {
    pub commit: CommitId,
    /// Whether `freed` is the whole freelist, instead of a change since the previous commit.
    pub is_complete: bool,
    pub allocated: Vec<(u64, u64)>,
    pub freed: Vec<(u64, u64)>,
}

/// The set of pages that a commit does not use.
#[derive(Debug, Default)]
pub struct FreePages {
    txid: Option<u64>,
    /// Whether each page is free, by page ID. Pages beyond the end are in use.
    is_free: Vec<bool>,
}

impl FreePages {
    /// Advances the set by one commit. Returns `false` if the commit does not directly follow the
    /// previous one, or allocates or frees a page twice. The set is then unusable.
    #[must_use]
    pub fn apply(&mut self, allocation: &Allocation) -> bool {
        let previous = self.txid;
        self.txid = Some(allocation.commit.txid);

        if allocation.is_complete {
            self.is_free.clear();
        } else if previous.is_none_or(|txid| txid + 1 != allocation.commit.txid) {
            return false;
        }

        allocation.allocated.iter().all(|run| self.set_free(*run, false))
            && allocation.freed.iter().all(|run| self.set_free(*run, true))
    }

    fn set_free(&mut self, (start, len): (u64, u64), becomes_free: bool) -> bool {
        let end = (start + len) as usize;
        self.is_free.resize(end.max(self.is_free.len()), false);

        for is_free in &mut self.is_free[start as usize..end] {
            if *is_free == becomes_free {
                return false;
            }
            *is_free = becomes_free;
        }
        true
    }

    /// Returns the runs of pages in use below the high-water mark `hwm`, without the meta pages.
    pub(crate) fn into_used(mut self, hwm: u64) -> Vec<(u64, u64)> {
        self.is_free.resize(hwm as usize, false);

        let mut used = Vec::new();
        let mut start = 2;
        for run in self.is_free[2..].chunk_by(|a, b| a == b) {
            let is_free = run[0];
            if !is_free {
                used.push((start, run.len() as u64));
            }
            start += run.len() as u64;
        }
        used
    }
}

impl Inner {
    /// Computes the ID of the commit `meta`, whose data pages must have been written.
    pub fn commit_id(&self, meta: &Meta) -> Result<CommitId, Error> {
        let mut hasher = fnv::FnvHasher::default();
        hasher.write(&meta.encode(0));

        // The root bucket has several pages if its inline buckets do not fit into one. `seen` ends
        // the walk in a damaged file whose pages form a cycle.
        let mut pending = vec![meta.root];
        let mut seen = BTreeSet::new();
        while let Some(id) = pending.pop() {
            let page = self.page(id, meta.hwm)?;
            hasher.write(page.bytes());

            for i in 0..page.count() {
                if !page.is_leaf() {
                    let child = page.child(i);
                    if seen.insert(child) {
                        pending.push(child);
                    }
                } else if page.flags(i) & BUCKET_FLAG != 0
                    && let (Root::Page(root), _) = parse_bucket(id, &page.value(i))?
                {
                    self.hash_last_path(root, meta.hwm, &mut hasher)?;
                }
            }
        }

        Ok(CommitId { txid: meta.txid, fingerprint: hasher.finish() })
    }

    /// Hashes the pages from `id` down to the last leaf below it.
    fn hash_last_path(
        &self,
        mut id: u64,
        hwm: u64,
        hasher: &mut fnv::FnvHasher,
    ) -> Result<(), Error> {
        for _ in 0..DEPTH_MAX {
            let page = self.page_for_scan(id, hwm)?;
            for i in 0..page.count() {
                hasher.write(page.key_slice(i));
                if page.is_leaf() {
                    let value = page.value(i);
                    hasher.write(&value[..value.len().min(VALUE_PREFIX)]);
                } else {
                    hasher.write(&page.child(i).to_le_bytes());
                }
            }

            if page.is_leaf() || page.count() == 0 {
                break;
            }
            id = page.child(page.count() - 1);
        }
        Ok(())
    }
}

impl Db {
    /// Returns the whole freelist of the last commit.
    ///
    /// # Errors
    /// Fails during a write transaction, or if the root pages cannot be read.
    pub fn allocation(&self) -> Result<Allocation, Error> {
        let state = self.0.state();
        if state.writing {
            return Err(Error::Misuse("another write transaction is in progress"));
        }

        let meta = state.meta;
        let freed = state.free.runs();
        drop(state);

        let commit = self.0.commit_id(&meta)?;
        Ok(Allocation { commit, is_complete: true, allocated: Vec::new(), freed })
    }
}
