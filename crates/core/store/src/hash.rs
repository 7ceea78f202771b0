//! The results of the Hash and HashKV RPCs, which equal Go etcd's.

use crate::applied::decode_kv;
use crate::index::{Rev, Span};
use crate::records::RecordInfo;
use crate::{Applied, Error};
use api::Revision;
use bolt::YieldHook;
use bytes::Bytes;

/// A HashKV result: the hash of the key-value history up to `revision`, computed by a compaction or
/// on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    pub hash: u32,
    pub revision: Revision,
    pub compact_revision: Revision,
}

impl Applied {
    /// Returns the hashes of the most recent compactions, at most ten.
    pub fn compaction_hashes(&self) -> &[KvHash] {
        &self.hashes
    }

    /// Computes HashKV at `revision`. The result is identical to Go etcd's.
    pub fn hash_kv(&self, revision: Revision, yield_hook: YieldHook<'_>) -> Result<KvHash, Error> {
        // Like Go etcd, prefer a stored compaction hash, even for revision 0. A negative revision
        // hashes no records.
        if let Some(stored) = self.hashes.iter().find(|h| h.revision == revision) {
            return Ok(*stored);
        }

        let is_latest = revision == Revision(0);
        let is_explicit = revision > Revision(0);
        let revision = if is_latest { self.revision } else { revision };
        if is_explicit && revision < self.compact_revision {
            return Err(api::Error::Compacted.into());
        }
        if revision > self.revision {
            return Err(api::Error::FutureRev.into());
        }

        // Of the records up to the compaction revision, only the current values are hashed. Like Go
        // etcd, apply that filter only if some key exists at `revision`.
        let has_live_keys = self.has_live_keys(revision);

        let mut hasher = KvHasher::new(revision, self.compact_revision);
        let mut records = self.backend.revisions(Rev::default())?;
        while let Some((rev, tombstone, value)) = records.advance()? {
            if rev.main > revision {
                break;
            }

            yield_hook(value.len());
            let is_current_value = || self.is_current_value(rev, &value, revision);
            hasher.add(&RecordInfo::of(rev, tombstone, &value), has_live_keys, is_current_value)?;
        }

        Ok(hasher.finish())
    }

    /// Returns whether any key exists at `revision`.
    fn has_live_keys(&self, revision: Revision) -> bool {
        // In etcd's API, the range from a zero byte to a zero byte means all keys.
        let zero_byte = Bytes::from_static(&[0]);
        let all_keys = Span { key: &zero_byte, end: &zero_byte };
        self.keys.live(all_keys, revision).next().is_some()
    }

    /// Returns whether `record`, which was written at `rev`, is the value that its key has at
    /// `revision`.
    fn is_current_value(
        &self,
        rev: Rev,
        record: &Bytes,
        revision: Revision,
    ) -> Result<bool, Error> {
        let history = self.keys.get(&key_of(record)?);
        let item = history.and_then(|history| history.at(revision));
        Ok(item.is_some_and(|item| item.rev == rev && item.version > 0))
    }

    /// Computes the CRC-32C of all buckets for the Hash RPC.
    pub fn hash(&self, yield_hook: YieldHook<'_>) -> Result<u32, Error> {
        use crate::schema;

        let mut crc = 0;
        let mut add = |bytes: &[u8]| crc = crc32c::crc32c_append(crc, bytes);

        for bucket in schema::BUCKETS {
            add(bucket.as_bytes());
            if bucket == schema::KEY {
                let mut revisions = self.backend.revisions(Rev::default())?;
                while let Some((rev, tombstone, value)) = revisions.advance()? {
                    add(&schema::revision_key(rev, tombstone));
                    add(&value);
                    yield_hook(value.len());
                }
                continue;
            }

            for (key, value) in self.backend.pairs(bucket)? {
                // Skip the metadata that may differ between members with the same contents.
                let local = [schema::CONSISTENT_INDEX, schema::TERM, schema::STORAGE_VERSION];
                if bucket != schema::META || !local.contains(&key.as_ref()) {
                    add(&key);
                    add(&value);
                }
            }
        }

        Ok(crc)
    }
}

fn key_of(bytes: &Bytes) -> Result<Bytes, Error> {
    Ok(decode_kv(bytes)?.key)
}

/// Computes HashKV incrementally, following Go etcd's rules for which revisions to include.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KvHasher {
    crc: u32,
    revision: Revision,
    compact_revision: Revision,
}

impl KvHasher {
    pub fn new(revision: Revision, compact_revision: Revision) -> KvHasher {
        KvHasher { crc: crc32c::crc32c(b"key"), revision, compact_revision }
    }

    /// Hashes the next record, unless Go etcd leaves it out. If `filtering` is set, a record at or
    /// below the compaction revision is hashed only if `keep` returns true.
    pub fn add(
        &mut self,
        record: &RecordInfo,
        filtering: bool,
        keep: impl FnOnce() -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let RecordInfo { rev, tombstone, .. } = *record;
        if rev.main > self.revision {
            return Ok(());
        }

        let is_compacted = rev.main <= self.compact_revision;
        if filtering && is_compacted && !keep()? {
            return Ok(());
        }

        if tombstone && rev.main == self.compact_revision {
            return Ok(());
        }

        self.crc = record.extend_crc(self.crc);
        Ok(())
    }

    pub fn finish(&self) -> KvHash {
        KvHash { hash: self.crc, revision: self.revision, compact_revision: self.compact_revision }
    }
}
