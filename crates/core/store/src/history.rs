//! Reads past events and values from a published state, for watchers that are behind.

use crate::applied::{decode_kv, missing_revision};
use crate::index::Rev;
use crate::{Applied, Error, Event, EventVisitor, History, Prev};
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use std::sync::Arc;

impl History for Applied {
    fn revision(&self) -> Revision {
        self.revision
    }

    fn compact_revision(&self) -> Revision {
        self.compact_revision
    }

    fn max_revision_bytes(&self) -> usize {
        // Each hub reads one revision at a time, in the headroom above the limit.
        self.memory_limits.state / 12
    }

    fn scan(
        &self,
        from: Revision,
        to: Revision,
        max_revisions: usize,
        max_bytes: usize,
        visit: EventVisitor<'_>,
    ) -> Result<Revision, Error> {
        let mut main = Revision(0);
        let mut count = 0;
        let mut bytes = 0;

        let mut revisions = self.backend.revisions(Rev { main: from, sub: 0 })?;
        while let Some((rev, tombstone, value)) = revisions.advance()? {
            if rev.main > to {
                break;
            }

            // The limits apply only between main revisions, so that a txn is never split.
            if rev.main != main {
                if count >= max_revisions || bytes > max_bytes {
                    return Ok(main);
                }
                main = rev.main;
                count += 1;
            }

            bytes += value.len();
            let kv = Arc::new(KeyValue { mod_revision: rev.main.0, ..decode_kv(&value)? });
            let event = match tombstone {
                true => Event::Delete { kv, prev: Prev::Unknown },
                false => Event::Put { kv, prev: Prev::Unknown },
            };
            visit(event)?;
        }

        Ok(to)
    }

    fn value_at(&self, key: &[u8], revision: Revision) -> Result<Option<Arc<KeyValue>>, Error> {
        if revision < self.compact_revision {
            return Ok(None);
        }

        let key = Bytes::copy_from_slice(key);
        match self.keys.get(&key).and_then(|h| h.at(revision)) {
            // Read the value with `scan_reader`, which does not cache leaf pages, because an
            // unsynced watcher needs each old value only once.
            Some(item) if item.version > 0 => {
                let record = self.backend.scan_reader()?.get_record(item.rev)?;
                let record = record.ok_or_else(|| missing_revision(item.rev))?;
                Ok(Some(Arc::new(decode_kv(&record)?)))
            }
            _ => Ok(None),
        }
    }
}
