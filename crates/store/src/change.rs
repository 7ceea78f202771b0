//! What one revision changed: the value that apply publishes and that watchers are served from.

use crate::Error;
use api::pb::mvccpb::KeyValue;
use std::sync::Arc;

/// A change of one key.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The key got a value. `prev` is what it held before, captured when a watcher asked for it.
    Put { kv: Arc<KeyValue>, prev: Prev },
    /// The key was deleted; `kv` holds only key and mod_revision.
    Delete { kv: Arc<KeyValue>, prev: Prev },
}

/// The value a key had before a change.
#[derive(Clone, Debug, PartialEq)]
pub enum Prev {
    /// Not looked up: nobody asked when it was applied. Look it up at `mod_revision - 1`.
    Unknown,
    /// There was none, or it was compacted away.
    None,
    Some(Arc<KeyValue>),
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
    pub revision: i64,
    pub events: Arc<[Event]>,
}

impl Change {
    /// Events in their order, by revision.
    pub fn all_of(events: &[Event], pace: bolt::Pace<'_>) -> Vec<Change> {
        let revisions = events.chunk_by(|a, b| a.kv().mod_revision == b.kv().mod_revision).inspect(|_| pace(0));
        revisions.map(|events| Change { revision: events[0].kv().mod_revision, events: events.into() }).collect()
    }
}

/// Is shown one event after the other.
pub type Visit<'a> = &'a mut dyn FnMut(Event) -> Result<(), Error>;

/// The key's value at a revision, and the changes of past revisions: what catching up needs. Implemented by
/// `Applied`, and by models in tests.
pub trait History: Send + Sync {
    /// The newest revision in it.
    fn revision(&self) -> i64;
    /// Revisions up to this one may miss changes; -1 when nothing was compacted.
    fn compact_revision(&self) -> i64;
    /// Shows the events of revisions in `[from, to]` in their order: those of at most `max_revisions`, and of no further revision
    /// once they took `max_bytes`. Answers the revision up to which the range is covered (`to` when complete).
    ///
    /// # Errors
    /// The page store's, and those of `visit`.
    fn scan(&self, from: i64, to: i64, max_revisions: usize, max_bytes: usize, visit: Visit<'_>) -> Result<i64, Error>;
    /// All changes from `from` on, at once.
    ///
    /// # Errors
    /// The page store's.
    fn changes_since(&self, from: i64) -> Result<Vec<Change>, Error> {
        let mut events = Vec::new();
        self.scan(from, self.revision(), usize::MAX, usize::MAX, &mut |event| {
            events.push(event);
            Ok(())
        })?;
        Ok(Change::all_of(&events, &|_| ()))
    }
    /// The key's value at `revision` (newest change at or below it); `None` when absent or compacted.
    fn value_at(&self, key: &[u8], revision: i64) -> Result<Option<Arc<KeyValue>>, Error>;
}
