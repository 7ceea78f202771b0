//! The results of the Hash and HashKV RPCs, which equal Go etcd's.

use crate::backend::{RecordInfo, decode_key, schema};
use crate::error::Error;
use crate::index::{Rev, Span};
use crate::state::{Applied, KvHash};
use api::Revision;
use bolt::YieldHook;
use bytes::Bytes;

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

        let filter = KvHasher::new(revision, self.compact_revision);
        let mut crc = BufferedCrc::new(filter.crc);
        let mut records = self.backend.revisions(Rev::default())?;
        while let Some((rev, tombstone, value)) = records.next_borrowed()? {
            if rev.main > revision {
                break;
            }

            yield_hook(value.len());
            let is_current_value = || self.is_current_value(rev, value, revision);
            if filter.includes(rev, tombstone, has_live_keys, is_current_value)? {
                crc.add_record(rev, tombstone, value);
            }
        }

        Ok(KvHash { hash: crc.finish(), ..filter.finish() })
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
    fn is_current_value(&self, rev: Rev, record: &[u8], revision: Revision) -> Result<bool, Error> {
        let history = self.keys.get(&decode_key(record)?);
        let item = history.and_then(|history| history.at(revision));
        Ok(item.is_some_and(|item| item.rev == rev && item.version > 0))
    }

    /// Computes the CRC-32C of all buckets for the Hash RPC.
    pub fn hash(&self, yield_hook: YieldHook<'_>) -> Result<u32, Error> {
        let mut crc = BufferedCrc::new(0);

        for bucket in schema::BUCKETS {
            crc.add(bucket.as_bytes());
            if bucket == schema::KEY {
                let mut revisions = self.backend.revisions(Rev::default())?;
                while let Some((rev, tombstone, value)) = revisions.next_borrowed()? {
                    crc.add_record(rev, tombstone, value);
                    yield_hook(value.len());
                }
                continue;
            }

            for (key, value) in self.backend.pairs(bucket)? {
                // Skip the metadata that may differ between members with the same contents.
                let local = [
                    schema::CONSISTENT_INDEX,
                    schema::TERM,
                    schema::STORAGE_VERSION,
                    schema::REWOUND,
                ];
                if bucket != schema::META || !local.contains(&key.as_ref()) {
                    crc.add(&key);
                    crc.add(&value);
                }
            }
        }

        Ok(crc.finish())
    }
}

/// Computes HashKV incrementally, following Go etcd's rules for which revisions to include.
#[derive(Clone, Copy, Debug)]
pub struct KvHasher {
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
        if self.includes(record.rev, record.tombstone, filtering, keep)? {
            self.crc = record.extend_crc(self.crc);
        }
        Ok(())
    }

    fn includes(
        &self,
        rev: Rev,
        tombstone: bool,
        filtering: bool,
        keep: impl FnOnce() -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        if rev.main > self.revision {
            return Ok(false);
        }

        let is_compacted = rev.main <= self.compact_revision;
        if filtering && is_compacted && !keep()? {
            return Ok(false);
        }

        Ok(!(tombstone && rev.main == self.compact_revision))
    }

    pub fn finish(&self) -> KvHash {
        KvHash { hash: self.crc, revision: self.revision, compact_revision: self.compact_revision }
    }
}

/// Computes the CRC-32C of many short inputs. It joins them first, because the CPU checksums a long
/// input three times as fast.
#[derive(Debug)]
pub struct BufferedCrc {
    crc: u32,
    buffer: Vec<u8>,
}

impl BufferedCrc {
    const BUFFER_BYTES: usize = 24 << 10;

    /// Continues the checksum `crc`, which is 0 for no input.
    pub fn new(crc: u32) -> BufferedCrc {
        BufferedCrc { crc, buffer: Vec::new() }
    }

    pub fn add(&mut self, bytes: &[u8]) {
        if bytes.len() < Self::BUFFER_BYTES && self.buffer.len() < Self::BUFFER_BYTES {
            return self.buffer.extend_from_slice(bytes);
        }

        self.crc = crc32c::crc32c_append(self.finish(), bytes);
        self.buffer.clear();
    }

    fn add_record(&mut self, rev: Rev, tombstone: bool, value: &[u8]) {
        schema::put_revision_key(rev, tombstone, &mut self.buffer);
        self.add(value);
    }

    /// Returns the checksum of the input so far.
    pub fn finish(&self) -> u32 {
        crc32c::crc32c_append(self.crc, &self.buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_crc_equals_crc_of_concatenation() {
        let mut buffered = BufferedCrc::new(7);
        let mut direct = 7;

        for len in [0, 5, 20_000, 20_000, 1, 100_000, 3, 24 << 10, 0] {
            let bytes = vec![len as u8; len];
            buffered.add(&bytes);
            direct = crc32c::crc32c_append(direct, &bytes);
            assert_eq!(buffered.finish(), direct, "{len}");
        }
    }
}
