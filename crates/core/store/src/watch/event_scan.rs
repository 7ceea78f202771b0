//! Reads past events and values from a published state, for watchers that are behind.

use crate::backend::{decode_kv, missing_revision};
use crate::error::Error;
use crate::index::{Rev, Span};
use crate::state::{Applied, Change, Event, Prev};
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

/// Number of keys that can be visited in the index in the time that reading one record takes.
const KEYS_PER_RECORD: u64 = 8;

/// Callback that receives events one at a time.
pub type EventVisitor<'a> = &'a mut dyn FnMut(Event) -> Result<(), Error>;

/// Read access to past events and values, used to catch up unsynced watchers. Implemented by
/// `Applied` and by test models.
pub trait History: Send + Sync {
    /// Returns the latest revision.
    fn revision(&self) -> Revision;
    /// Returns the compaction revision, at or below which events may be missing, or -1 if nothing
    /// was compacted.
    fn compact_revision(&self) -> Revision;
    /// Returns the size in bytes above which the events of one revision need a reservation.
    fn max_revision_bytes(&self) -> usize {
        usize::MAX
    }
    /// Calls `visit` in order for the events of the revisions in `[from, to]`. Stops at a revision
    /// boundary after `max_revisions` revisions or once `max_bytes` is exceeded. Returns the last
    /// revision covered, which is `to` if the scan is complete.
    ///
    /// # Errors
    /// Returns errors from the backend and from `visit`.
    fn scan(
        &self,
        from: Revision,
        to: Revision,
        max_revisions: usize,
        max_bytes: usize,
        visit: EventVisitor<'_>,
    ) -> Result<Revision, Error>;
    /// Like [`History::scan`], but may skip the events outside `range`, a key and a range end.
    /// Those then do not count toward the limits.
    ///
    /// # Errors
    /// Returns errors from the backend and from `visit`.
    fn scan_keys(
        &self,
        _range: (&Bytes, &Bytes),
        from: Revision,
        to: Revision,
        max_revisions: usize,
        max_bytes: usize,
        visit: EventVisitor<'_>,
    ) -> Result<Revision, Error> {
        self.scan(from, to, max_revisions, max_bytes, visit)
    }
    /// Returns all changes from revision `from` onward.
    ///
    /// # Errors
    /// Fails if a backend read fails.
    fn changes_since(&self, from: Revision) -> Result<Vec<Change>, Error> {
        let mut events = Vec::new();
        self.scan(from, self.revision(), usize::MAX, usize::MAX, &mut |event| {
            events.push(event);
            Ok(())
        })?;

        let revisions = events.chunk_by(|a, b| a.kv().mod_revision == b.kv().mod_revision);
        let change = |events: &[Event]| Change {
            revision: Revision(events[0].kv().mod_revision),
            events: events.into(),
        };
        Ok(revisions.map(change).collect())
    }
    /// Returns the key's value as of `revision`, or `None` if the key did not exist or the revision
    /// is compacted.
    fn value_at(&self, key: &[u8], revision: Revision) -> Result<Option<Arc<KeyValue>>, Error>;
}

/// What one read of history may still visit.
struct Limits {
    revisions_left: usize,
    max_bytes: usize,
    bytes: usize,
    /// The revision of the last event that was admitted.
    last_revision: Revision,
}

impl Limits {
    fn new(max_revisions: usize, max_bytes: usize) -> Limits {
        Limits { revisions_left: max_revisions, max_bytes, bytes: 0, last_revision: Revision(0) }
    }

    /// Returns whether the read goes on with an event of `bytes` at `rev`. It stops only between
    /// main revisions, so that a txn is never split.
    fn admit(&mut self, rev: Rev, bytes: usize) -> bool {
        if rev.main != self.last_revision {
            if self.revisions_left == 0 || self.bytes > self.max_bytes {
                return false;
            }
            self.last_revision = rev.main;
            self.revisions_left -= 1;
        }

        self.bytes += bytes;
        true
    }
}

fn event_at(rev: Rev, tombstone: bool, kv: KeyValue) -> Event {
    let kv = Arc::new(KeyValue { mod_revision: rev.main.0, ..kv });
    match tombstone {
        true => Event::Delete { kv, prev: Prev::Unknown },
        false => Event::Put { kv, prev: Prev::Unknown },
    }
}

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
        let mut limits = Limits::new(max_revisions, max_bytes);

        let mut revisions = self.backend.revisions(Rev { main: from, sub: 0 })?;
        while let Some((rev, tombstone, value)) = revisions.advance()? {
            if rev.main > to {
                break;
            }
            if !limits.admit(rev, value.len()) {
                return Ok(limits.last_revision);
            }

            visit(event_at(rev, tombstone, decode_kv(&value)?))?;
        }

        Ok(to)
    }

    fn scan_keys(
        &self,
        (key, end): (&Bytes, &Bytes),
        from: Revision,
        to: Revision,
        max_revisions: usize,
        max_bytes: usize,
        visit: EventVisitor<'_>,
    ) -> Result<Revision, Error> {
        // Use the index only if that costs less than the revisions that a scan would read.
        let stored = self.stored_in(key, end);
        let revisions = (to - from + 1).min(max_revisions.try_into().unwrap_or(i64::MAX));
        let max_keys = revisions.unsigned_abs().saturating_mul(KEYS_PER_RECORD);
        if stored.keys + stored.keys_with_history > max_keys {
            return self.scan(from, to, max_revisions, max_bytes, visit);
        }

        // Merge the keys' histories, with a heap that holds the next revision of each.
        let histories = Vec::from_iter(self.keys.all(Span { key, end }));
        let next_of = |position: usize, rev: Rev| {
            let (_, history) = histories[position];
            let item = history.ceiling(rev).filter(|item| item.rev.main <= to)?;
            Some(Reverse((item.rev, item.version == 0, item.size, position)))
        };
        let first = Rev { main: from, sub: 0 };
        let mut heads =
            BinaryHeap::from_iter((0..histories.len()).filter_map(|n| next_of(n, first)));

        let mut limits = Limits::new(max_revisions, max_bytes);
        let mut records = self.backend.scan_reader()?;
        while let Some(Reverse((rev, tombstone, size, position))) = heads.pop() {
            let (key, _) = histories[position];
            if !limits.admit(rev, key.len().max(size as usize)) {
                return Ok(limits.last_revision);
            }

            let kv = if tombstone {
                KeyValue { key: Bytes::copy_from_slice(key), ..KeyValue::default() }
            } else {
                records.get_pair(rev)?.ok_or_else(|| missing_revision(rev))?
            };
            visit(event_at(rev, tombstone, kv))?;

            heads.extend(next_of(position, Rev { sub: rev.sub + 1, ..rev }));
        }

        Ok(to)
    }

    fn value_at(&self, key: &[u8], revision: Revision) -> Result<Option<Arc<KeyValue>>, Error> {
        if revision < self.compact_revision {
            return Ok(None);
        }

        match self.keys.get(key).and_then(|h| h.at(revision)) {
            // Read the value with `scan_reader`, which displaces no cached page, because an
            // unsynced watcher needs each old value only once.
            Some(item) if item.version > 0 => {
                let kv = self.backend.scan_reader()?.get_pair(item.rev)?;
                Ok(Some(Arc::new(kv.ok_or_else(|| missing_revision(item.rev))?)))
            }
            _ => Ok(None),
        }
    }
}
