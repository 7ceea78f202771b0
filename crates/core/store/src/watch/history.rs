//! History reads that catch up unsynced watchers. One scan serves many watchers.

use super::burst::Encoder;
use super::hub::WatcherId;
use super::stream::WatchFilter;
use super::{BYTES_PER_READ, Events, REVISIONS_PER_READ};
use crate::{Change, Error, Event, History, Prev, YieldHook};
use api::Revision;
use std::sync::Arc;

/// Amount of work reported to the yield hook for looking up an event's `prev_kv`, expressed in
/// bytes: the size of one backend page.
const PREV_LOOKUP_COST: usize = 4 << 10;

/// A history read for a group of unsynced watchers, to be run on a background thread.
#[derive(Clone, Debug, PartialEq)]
pub struct HistoryJob {
    pub(super) watchers: Vec<WatcherId>,
    pub(super) from: Revision,
    /// Whether any of the watchers requested previous values.
    pub(super) needs_prev_kv: bool,
    /// The filter of the first of `watchers`. The job encodes only the events that match it. The
    /// hub builds the events for other filters, because only it knows whether those watchers'
    /// outboxes still have space.
    pub(super) filter: WatchFilter,
    /// Whether all watchers start at `from` and have the same filter.
    pub(super) uniform: bool,
}

/// The result of a history read.
#[derive(Clone, Debug)]
pub struct HistoryResult {
    pub(super) watchers: Vec<WatcherId>,
    /// All changes that were read, from which the hub selects events for watchers with other
    /// filters or start revisions. Empty if every watcher needs exactly `events`.
    pub(super) changes: Vec<Change>,
    /// The events that match `filter`, already encoded as protobuf to keep that work off the hub
    /// and the network threads.
    pub(super) events: Arc<Events>,
    pub(super) filter: WatchFilter,
    /// Last revision that the read covers completely.
    pub(super) covered: Revision,
    /// The store's revision at the time of the read.
    pub(super) revision: Revision,
    pub(super) compact_revision: Revision,
}

impl HistoryJob {
    /// Reads a bounded batch of history.
    ///
    /// # Errors
    /// Fails if a backend read fails.
    pub fn run(self, history: &dyn History) -> Result<HistoryResult, Error> {
        self.run_throttled(history, &|_| ())
    }

    /// Like `run`, but calls `yield_hook` after each event.
    ///
    /// # Errors
    /// Fails if a backend read fails.
    pub fn run_throttled(
        self,
        history: &dyn History,
        yield_hook: YieldHook<'_>,
    ) -> Result<HistoryResult, Error> {
        let revision = history.revision();
        let compact_revision = history.compact_revision();
        let from = self.from.max(compact_revision);

        // Encode the events that match the filter. Unless all watchers need exactly those, also
        // keep every event, so that the hub can serve the other watchers.
        let mut events = Encoder::default();
        let mut unfiltered = Vec::new();
        let mut visit = |event: Event| {
            yield_hook(event.kv().key.len() + event.kv().value.len());

            let is_match = self.filter.matches(&event);
            if self.uniform && !is_match {
                return Ok(());
            }

            let event =
                if self.needs_prev_kv { with_prev(history, event, yield_hook)? } else { event };
            if is_match {
                let message = self
                    .filter
                    .event_to_pb(&event)
                    .expect("previous values are loaded if the filter requests them");
                events.push(&message);
            }
            if !self.uniform {
                unfiltered.push(event);
            }
            Ok(())
        };

        let covered = match from <= revision {
            true => history.scan(from, revision, REVISIONS_PER_READ, BYTES_PER_READ, &mut visit)?,
            false => revision,
        };

        let changes = Change::group_by_revision(&unfiltered, yield_hook);
        let events = events.finish();
        let HistoryJob { watchers, filter, .. } = self;
        Ok(HistoryResult { watchers, changes, events, filter, covered, revision, compact_revision })
    }
}

fn with_prev(
    history: &dyn History,
    event: Event,
    yield_hook: YieldHook<'_>,
) -> Result<Event, Error> {
    let kv = event.kv();
    if *event.prev() != Prev::Unknown {
        return Ok(event);
    }

    // Like Go etcd, report no previous value for a put that created the key, even if the same txn
    // deleted an earlier version.
    let is_created = matches!(event, Event::Put { .. }) && kv.create_revision == kv.mod_revision;
    let prev = if is_created {
        Prev::None
    } else {
        let before = history.value_at(&kv.key, Revision(kv.mod_revision - 1))?;
        before.map_or(Prev::None, Prev::Some)
    };
    yield_hook(PREV_LOOKUP_COST);

    Ok(match event {
        Event::Put { kv, .. } => Event::Put { kv, prev },
        Event::Delete { kv, .. } => Event::Delete { kv, prev },
    })
}
