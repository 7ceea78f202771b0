//! The events of one history read, from which the hub selects those of each watcher.

use super::stream::WatchFilter;
use crate::state::Event;
use api::Revision;
use api::pb::mvccpb;
use bolt::YieldHook;

/// Events in revision order, with an index by key. A selection costs time in proportion to the
/// events in the watcher's range, because hundreds of watchers with small ranges share a read.
#[derive(Clone, Debug, Default)]
pub(super) struct PastEvents {
    events: Vec<Event>,
    /// The positions in `events`, ordered by key.
    by_key: Vec<usize>,
}

impl PastEvents {
    /// Indexes `events`, which must be in revision order.
    pub fn new(events: Vec<Event>, yield_hook: YieldHook<'_>) -> PastEvents {
        let mut by_key = Vec::from_iter(0..events.len());
        by_key.sort_unstable_by_key(|&position| {
            yield_hook(0);
            &events[position].kv().key[..]
        });
        PastEvents { events, by_key }
    }

    /// Returns the number of events before `revision`.
    pub fn count_before(&self, revision: Revision) -> usize {
        self.events.partition_point(|event| event.kv().mod_revision < revision.0)
    }

    /// Returns the events that match `filter`, except for the first `skipped` of all events.
    /// Returns `None` if a required previous value was not loaded.
    pub fn matching(&self, filter: &WatchFilter, skipped: usize) -> Option<Vec<mvccpb::Event>> {
        let key_at = |position: &usize| &self.events[*position].kv().key;
        let start = self.by_key.partition_point(|position| *key_at(position) < filter.key);
        let from_start = &self.by_key[start..];
        let covered = from_start.partition_point(|position| filter.covers(key_at(position)));

        let mut positions = from_start[..covered].to_vec();
        positions.retain(|position| *position >= skipped);
        positions.sort_unstable();

        let events = positions.into_iter().map(|position| &self.events[position]);
        let wanted = events.filter(|event| filter.matches_kind(event));
        wanted.map(|event| filter.event_to_pb(event)).collect()
    }
}
