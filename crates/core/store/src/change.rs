//! The events of a revision, which the apply thread publishes for delivery to watchers.

use crate::Error;
use crate::index::Rev;
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use std::sync::Arc;

/// A change to one key.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The key was created or updated. `prev` is its previous value.
    Put { kv: Arc<KeyValue>, prev: Prev },
    /// The key was deleted; `kv` holds only key and mod_revision.
    Delete { kv: Arc<KeyValue>, prev: Prev },
}

/// The value a key had before a change.
#[derive(Clone, Debug, PartialEq)]
pub enum Prev {
    /// The event was read from history. Look the value up at `mod_revision - 1`.
    Unknown,
    /// The value has not been read yet. See [`crate::watch::PrevValues`].
    Stored(StoredValue),
    /// The key did not exist, or its previous value has been compacted.
    None,
    Some(Arc<KeyValue>),
}

/// The location of a key-value pair in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredValue {
    pub(crate) rev: Rev,
    /// Length of the encoded pair, in bytes.
    pub(crate) size: u32,
}

impl StoredValue {
    /// Returns the revision at which the value was written.
    pub fn revision(&self) -> Revision {
        self.rev.main
    }
}

impl Event {
    pub fn kv(&self) -> &Arc<KeyValue> {
        match self {
            Event::Put { kv, .. } | Event::Delete { kv, .. } => kv,
        }
    }

    pub fn prev(&self) -> &Prev {
        match self {
            Event::Put { prev, .. } | Event::Delete { prev, .. } => prev,
        }
    }
}

/// All changes of one revision, in the order they were made. Shared by every watcher.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: Revision,
    pub events: Arc<[Event]>,
}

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
