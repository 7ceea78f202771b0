//! Reading the past for watchers that are behind: one scan serves many.

use super::burst::Encoder;
use super::hub::WatcherId;
use super::stream::Sight;
use super::{BYTES_PER_READ, Events, REVISIONS_PER_READ};
use crate::{Change, Error, Event, History, Pace, Prev};
use std::cell::Cell;
use std::sync::Arc;

/// What finding a previous value costs, as bytes: a page.
const FIND: usize = 4 << 10;
/// Revisions that the present may gain on a read before that hurries: the first one that is read may be a large one.
const HEAD_START: i64 = 8;
/// A read gives way while it is so many times as fast as the present …
const LEAD: i64 = 2;
/// … and one for watchers that differ: the same past may take several reads, and the hub a while with each.
const LEAD_OF_CROWDS: i64 = 16;

/// A read for a reader thread.
#[derive(Clone, Debug, PartialEq)]
pub struct HistoryJob {
    pub(super) watchers: Vec<WatcherId>,
    pub(super) from: i64,
    /// Some watcher wants previous values.
    pub(super) prev: bool,
    /// The first watcher's. Only one: whether the others' streams still have room, the hub knows.
    pub(super) sight: Sight,
    /// All of them begin at `from`, and have that sight.
    pub(super) alike: bool,
}

/// What a read found.
#[derive(Clone, Debug)]
pub struct HistoryResult {
    pub(super) watchers: Vec<WatcherId>,
    /// Empty where `seen` serves all watchers.
    pub(super) changes: Vec<Change>,
    /// All of them as the first watcher sees them, encoded: neither the hub nor a network thread has time to spare.
    pub(super) seen: Arc<Events>,
    pub(super) sight: Sight,
    /// The changes are complete up to here.
    pub(super) covered: i64,
    /// The state's revision when it was read.
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    gives_way_until: i64,
}

impl HistoryResult {
    /// Up to which present revision the reader may still give way, in what it does before its next read: freeing the state that it has
    /// looked at takes longer than reading did, where many keys were written meanwhile. No limit if the watchers have caught up.
    pub fn gives_way_until(&self) -> i64 {
        self.gives_way_until
    }
}

impl HistoryJob {
    /// Reads a bounded piece of history.
    ///
    /// # Errors
    /// The page store failed.
    pub fn run(self, history: &dyn History) -> Result<HistoryResult, Error> {
        self.run_paced(history, &|_| (), &|| history.revision())
    }

    /// The same, at the pace of others, as long as it is well faster than the `present` revision: a watcher that loses ground never
    /// catches up, and ends at the next compaction.
    ///
    /// # Errors
    /// The page store failed.
    pub fn run_paced(
        self,
        history: &dyn History,
        pace: Pace<'_>,
        present: &dyn Fn() -> i64,
    ) -> Result<HistoryResult, Error> {
        let (revision, compact_revision) = (history.revision(), history.compact_revision());
        let from = self.from.max(compact_revision);
        let (reached, lead) = (Cell::new(from), if self.alike { LEAD } else { LEAD_OF_CROWDS });
        let until = |reached: i64| revision.saturating_add((reached - from) / lead + HEAD_START);
        let pace: Pace<'_> = &|bytes| {
            if present() <= until(reached.get()) {
                pace(bytes);
            }
        };
        let (mut seen, mut for_others) = (Encoder::default(), Vec::new());
        let mut visit = |event: Event| {
            reached.set(event.kv().mod_revision);
            pace(event.kv().key.len() + event.kv().value.len());
            let is_seen = self.sight.wants(&event);
            if self.alike && !is_seen {
                return Ok(());
            }
            let event = if self.prev { with_prev(history, event, pace)? } else { event };
            if is_seen {
                seen.push(&self.sight.present(&event).expect("previous values were looked for, if it wants them"));
            }
            for_others.extend((!self.alike).then_some(event));
            Ok(())
        };
        let covered = match from <= revision {
            true => history.scan(from, revision, REVISIONS_PER_READ, BYTES_PER_READ, &mut visit)?,
            false => revision,
        };
        let (changes, seen) = (Change::all_of(&for_others, pace), seen.finish());
        let gives_way_until = if covered < revision { until(covered) } else { i64::MAX };
        let HistoryJob { watchers, sight, .. } = self;
        Ok(HistoryResult { watchers, changes, seen, sight, covered, revision, compact_revision, gives_way_until })
    }
}

fn with_prev(history: &dyn History, event: Event, pace: Pace<'_>) -> Result<Event, Error> {
    let kv = event.kv();
    if *event.prev() != Prev::Unknown {
        return Ok(event);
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
        Event::Put { kv, .. } => Event::Put { kv, prev },
        Event::Delete { kv, .. } => Event::Delete { kv, prev },
    })
}
