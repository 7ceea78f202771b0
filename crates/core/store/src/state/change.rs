//! The events of a revision, which the apply thread publishes for delivery to watchers.

use crate::index::StoredValue;
use api::Revision;
use api::pb::mvccpb::KeyValue;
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
