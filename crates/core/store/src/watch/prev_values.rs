//! Loads the previous values that synced watchers need, so that apply does not have to read them.
//!
//! The hub's thread passes each waiting batch of changes to [`PrevValues::request`], reads the
//! missing values in parallel, and then [fills](PrevValues::fill) them in. All batches thus share
//! one wait for the disk. A value that is left out only makes its watchers read history.

use super::Hub;
use crate::backend::{InlineError, InlineReader, RecordReader};
use crate::error::Error;
use crate::index::StoredValue;
use crate::state::{Applied, Change, Event, Prev};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum size of the values that are loaded at once, in bytes.
const BYTES_MAX: usize = 8 << 20;
/// Bytes that each value counts in addition to its size. This bounds the number of reads.
const LOOKUP_BYTES: usize = 1 << 10;

/// The previous values for one or more batches of changes.
#[derive(Debug, Default)]
pub struct PrevValues {
    loaded: BTreeMap<StoredValue, Prev>,
    missing: Vec<StoredValue>,
    bytes: usize,
}

impl PrevValues {
    /// Returns whether the values of another ordinary batch fit.
    pub fn has_capacity(&self) -> bool {
        self.bytes < BYTES_MAX / 2
    }

    /// Finds the values that the watchers of `hub` need for `changes`, and loads those that are in
    /// memory. `applied` must include the changes. This never waits for the disk.
    pub fn request(&mut self, hub: &Hub, changes: &[Change], applied: &Applied) {
        let records = InlineReader::with_budget(&applied.backend, usize::MAX);

        for change in changes {
            let Some(wanted) = self.reserve(hub, change) else { continue };

            for value in wanted {
                match value.read_from(&records) {
                    Ok(prev) => self.insert(value, prev),
                    // The blocking read reports the error, if it persists.
                    Err(InlineError::WouldBlock | InlineError::Failed(_)) => {
                        self.missing.push(value);
                    }
                }
            }
        }
    }

    /// Returns the values that are wanted for `change`, or `None` unless all of them fit.
    fn reserve(&mut self, hub: &Hub, change: &Change) -> Option<Vec<StoredValue>> {
        let mut wanted = Vec::new();
        let mut bytes = self.bytes;

        for event in change.events.iter() {
            let Prev::Stored(value) = event.prev() else { continue };
            if !hub.wants_prev(&event.kv().key) {
                continue;
            }

            bytes += value.size as usize + LOOKUP_BYTES;
            if bytes > BYTES_MAX {
                return None;
            }
            wanted.push(*value);
        }

        self.bytes = bytes;
        Some(wanted)
    }

    /// Takes the requested values that need [`StoredValue::read`].
    pub fn take_missing(&mut self) -> Vec<StoredValue> {
        std::mem::take(&mut self.missing)
    }

    /// Adds the result of reading `value`.
    pub fn insert(&mut self, value: StoredValue, prev: Prev) {
        self.loaded.insert(value, prev);
    }

    /// Puts the loaded values into the events of `changes`.
    pub fn fill(&self, changes: &mut [Change]) {
        if self.loaded.is_empty() {
            return;
        }

        for change in changes {
            for index in 0..change.events.len() {
                let Prev::Stored(value) = change.events[index].prev() else { continue };
                let Some(loaded) = self.loaded.get(value) else { continue };

                // This copies the list once if other hubs share it.
                let events = Arc::make_mut(&mut change.events);
                let (Event::Put { prev, .. } | Event::Delete { prev, .. }) = &mut events[index];
                *prev = loaded.clone();
            }
        }
    }
}

impl StoredValue {
    /// Reads the value from `applied`, which must include the event that refers to it. As in Go
    /// etcd, the result is [`Prev::None`] if a compaction has deleted the value in the meantime.
    ///
    /// # Errors
    /// The backend cannot be read.
    pub fn read(self, applied: &Applied) -> Result<Prev, Error> {
        self.read_from(&applied.backend)
    }

    fn read_from<R: RecordReader>(self, records: &R) -> Result<Prev, R::Error> {
        let kv = records.get_record(self.rev)?;
        Ok(kv.map_or(Prev::None, |kv| Prev::Some(Arc::new(kv))))
    }
}
