//! Reading the past for watchers that are behind: one scan serves many.

use super::hub::WatcherId;
use super::stream::Sight;
use super::{BYTES_PER_READ, Events, REVISIONS_PER_READ};
use crate::{Change, Error, Event, History, Pace, Prev};
use std::sync::Arc;

/// What finding a previous value costs, as bytes: a page.
const FIND: usize = 4 << 10;

/// A read for a reader thread.
#[derive(Clone, Debug, PartialEq)]
pub struct HistoryJob {
    pub(super) watchers: Vec<WatcherId>,
    pub(super) from: i64,
    /// Some watcher wants previous values.
    pub(super) prev: bool,
    /// The first watcher's. Only one: whether the others' streams still have room, the hub knows.
    pub(super) sight: Option<Sight>,
}

/// What a read found.
#[derive(Clone, Debug)]
pub struct HistoryResult {
    pub(super) watchers: Vec<WatcherId>,
    pub(super) changes: Vec<Change>,
    /// All of them as the first watcher sees them, encoded: neither the hub nor a network thread has time to spare.
    pub(super) seen: Option<(Sight, Arc<Events>)>,
    /// The changes are complete up to here.
    pub(super) covered: i64,
    /// The state's revision when it was read.
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
}

impl HistoryJob {
    /// Reads a bounded piece of history.
    ///
    /// # Errors
    /// The page store failed.
    pub fn run(self, history: &dyn History) -> Result<HistoryResult, Error> {
        self.run_paced(history, &|_| ())
    }

    /// The same, at the pace of others.
    ///
    /// # Errors
    /// The page store failed.
    pub fn run_paced(self, history: &dyn History, pace: Pace<'_>) -> Result<HistoryResult, Error> {
        let (revision, compact_revision) = (history.revision(), history.compact_revision());
        let from = self.from.max(compact_revision);
        let (mut changes, covered) = match from <= revision {
            true => history.changes(from, revision, REVISIONS_PER_READ, BYTES_PER_READ, pace)?,
            false => (Vec::new(), revision),
        };
        if self.prev {
            for change in &mut changes {
                let events =
                    change.events.iter().map(|e| with_prev(history, e, pace)).collect::<Result<Vec<_>, _>>()?;
                change.events = events.into();
            }
        }
        let seen = self.sight.and_then(|sight| {
            let events = sight.past(&changes, pace)?;
            events.encode(pace);
            Some((sight, events))
        });
        Ok(HistoryResult { watchers: self.watchers, changes, seen, covered, revision, compact_revision })
    }
}

fn with_prev(history: &dyn History, event: &Event, pace: Pace<'_>) -> Result<Event, Error> {
    let kv = event.kv();
    if *event.prev() != Prev::Unknown {
        return Ok(event.clone());
    }
    let created = matches!(event, Event::Put { .. }) && kv.create_revision == kv.mod_revision;
    // As Go, which asks for nothing when a put made the key, even if one revision ago it had been there, too: a
    // transaction may delete and put it.
    let prev = match created {
        true => Prev::None,
        false => history.value_at(&kv.key, kv.mod_revision - 1)?.map_or(Prev::None, Prev::Some),
    };
    pace(FIND);
    Ok(match event {
        Event::Put { .. } => Event::Put { kv: Arc::clone(kv), prev },
        Event::Delete { .. } => Event::Delete { kv: Arc::clone(kv), prev },
    })
}
