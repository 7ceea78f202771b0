//! The jobs that catch up unsynced watchers. One [scan](super::event_scan) serves many watchers.

use super::burst::Encoder;
use super::event_scan::History;
use super::past_events::PastEvents;
use super::stream::{WatchFilter, WatcherId};
use super::{BYTES_PER_READ, Events, REVISIONS_PER_READ, StreamId};
use crate::error::Error;
use crate::state::{Event, Prev};
use api::Revision;
use bolt::YieldHook;
use prost::Message as _;
use std::sync::Arc;

/// Amount of work reported to the yield hook for looking up an event's `prev_kv`, expressed in
/// bytes: the size of one backend page.
const PREV_LOOKUP_COST: usize = 4 << 10;
/// Maximum encoded size of the events of several revisions in one response. With its header, the
/// response stays below the 4 MiB that gRPC clients accept by default.
const RESPONSE_BYTES_MAX: usize = (4 << 20) - 1024;
/// Maximum number of bytes that the tags, lengths and type of an event add to its key-value pairs.
const EVENT_OVERHEAD: usize = 20;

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
    /// The size in bytes of a large revision that an earlier read has measured, or 0.
    pub(super) measured_bytes: usize,
}

/// The result of a history read.
#[derive(Clone, Debug)]
pub struct HistoryResult {
    pub(super) watchers: Vec<WatcherId>,
    /// All changes that were read, from which the hub selects events for watchers with other
    /// filters or start revisions. Empty if every watcher needs exactly `events`.
    pub(super) changes: PastEvents,
    /// An upper bound of the size of the keys and values in `changes`, in bytes.
    pub(super) changes_bytes: usize,
    /// The events that match `filter`, already encoded as protobuf to keep that work off the hub
    /// and the network threads.
    pub(super) events: Arc<Events>,
    pub(super) filter: WatchFilter,
    /// Last revision that the read covers completely.
    pub(super) covered: Revision,
    /// The store's revision at the time of the read.
    pub(super) revision: Revision,
    /// Watchers that need an earlier revision are canceled. Besides a compaction, the cause can be
    /// a revision whose events do not fit in memory.
    pub(super) compact_revision: Revision,
    /// If set, the read serves only the watchers with `filter` that start at this revision.
    pub(super) only_from: Option<Revision>,
    /// Set if the read stopped at a revision that is too large to load without a reservation. The
    /// caller runs this job once it has [the memory](HistoryJob::memory_bytes), or else calls
    /// [`HistoryResult::cancel_watchers`].
    pub large_read: Option<Box<HistoryJob>>,
}

impl HistoryResult {
    /// Reports the large revision as compacted, so that its watchers list the keys again.
    pub fn cancel_watchers(&mut self) {
        let large_revision = self.covered + 1;
        tracing::warn!(
            revision = large_revision.0,
            "canceling watchers as compacted, because the events of one revision do not fit in \
             memory; raise --memory-limit, or change fewer keys at once"
        );
        self.compact_revision = large_revision + 1;
    }
}

impl HistoryJob {
    /// Returns the stream of the first watcher, which pays for a large read.
    pub fn stream(&self) -> StreamId {
        let (stream, _) = self.watchers[0];
        stream
    }

    /// Returns the memory to reserve for this job in bytes: the encoded events, and half as much
    /// for splitting them into fragments.
    pub fn memory_bytes(&self) -> usize {
        self.measured_bytes + self.measured_bytes / 2
    }

    /// Reads a bounded batch of history, or one revision of any size.
    ///
    /// # Errors
    /// Fails if a backend read fails.
    pub fn run(self, history: &dyn History) -> Result<HistoryResult, Error> {
        let mut result = self.run_throttled(history, &|_| ())?;
        result.large_read.take().map_or(Ok(result), |job| job.run(history))
    }

    /// Like `run`, but calls `yield_hook` after each event, and stops before a
    /// [large revision](HistoryResult::large_read).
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

        // Previous values usually double the size of the events.
        let scan_bytes = if self.needs_prev_kv { BYTES_PER_READ / 2 } else { BYTES_PER_READ };

        let mut batch = Batch {
            matching: Encoder::with_capacity(self.measured_bytes),
            max_revision_bytes: history.max_revision_bytes().max(self.measured_bytes),
            ..Batch::default()
        };
        let mut visit = |event: Event| {
            yield_hook(event.kv().key.len() + event.kv().value.len());

            let is_needed = !self.uniform || self.filter.matches(&event);
            if !is_needed || !batch.accepts(&event) {
                return Ok(());
            }

            let event =
                if self.needs_prev_kv { with_prev(history, event, yield_hook)? } else { event };
            batch.push(event, &self);
            Ok(())
        };

        let scanned = if from > revision {
            revision
        } else if self.uniform {
            let range = (&self.filter.key, &self.filter.end);
            history.scan_keys(range, from, revision, REVISIONS_PER_READ, scan_bytes, &mut visit)?
        } else {
            history.scan(from, revision, REVISIONS_PER_READ, scan_bytes, &mut visit)?
        };
        let is_oversized = batch.is_oversized();

        // The first watcher may not need the large events. Later reads serve the others.
        if is_oversized && !self.uniform {
            drop(batch);
            let first = HistoryJob { uniform: true, needs_prev_kv: self.filter.prev_kv, ..self };
            return first.run_throttled(history, yield_hook);
        }

        let covered = if batch.is_cut { batch.revision - 1 } else { scanned };
        let large_read = is_oversized
            .then(|| Box::new(HistoryJob { measured_bytes: batch.revision_bytes, ..self.clone() }));
        Ok(HistoryResult {
            watchers: self.watchers,
            changes_bytes: batch.bytes(),
            changes: PastEvents::new(batch.unfiltered, yield_hook),
            events: batch.matching.finish(),
            filter: self.filter,
            covered,
            revision,
            compact_revision,
            only_from: self.uniform.then_some(self.from),
            large_read,
        })
    }
}

/// The events of a history read. They fit in one response, unless they are of a single revision.
#[derive(Default)]
struct Batch {
    /// The events that match the job's filter.
    matching: Encoder,
    /// Every event, so that the hub can serve watchers with other filters. Empty for a uniform job.
    unfiltered: Vec<Event>,
    /// The revision that is being read.
    revision: Revision,
    /// An upper bound of the encoded size of its events.
    revision_bytes: usize,
    /// An upper bound of the encoded size of the earlier revisions.
    earlier_bytes: usize,
    /// Whether `revision` did not fit, so that the batch ends before it.
    is_cut: bool,
    /// Limit for the size of the first revision.
    max_revision_bytes: usize,
}

impl Batch {
    fn bytes(&self) -> usize {
        if self.is_cut { self.earlier_bytes } else { self.earlier_bytes + self.revision_bytes }
    }

    /// Returns whether the first revision did not fit even alone.
    fn is_oversized(&self) -> bool {
        self.is_cut && self.earlier_bytes == 0
    }

    /// Returns whether `event` is of any use. Those of an oversized revision are only measured.
    fn accepts(&self, event: &Event) -> bool {
        !self.is_cut || (self.is_oversized() && event.kv().mod_revision == self.revision.0)
    }

    fn push(&mut self, event: Event, job: &HistoryJob) {
        let revision = Revision(event.kv().mod_revision);
        if revision != self.revision {
            self.revision = revision;
            self.earlier_bytes += std::mem::take(&mut self.revision_bytes);
            self.matching.mark();
        }

        self.revision_bytes += EVENT_OVERHEAD + event.kv().encoded_len();
        if let Prev::Some(prev) = event.prev() {
            self.revision_bytes += prev.encoded_len();
        }

        let max_bytes =
            if self.earlier_bytes > 0 { RESPONSE_BYTES_MAX } else { self.max_revision_bytes };
        if self.earlier_bytes + self.revision_bytes > max_bytes {
            self.is_cut = true;
            self.matching.truncate_to_mark();
            self.unfiltered.retain(|event| event.kv().mod_revision != revision.0);
            return;
        }

        if job.filter.matches(&event) {
            let message = job.filter.event_to_pb(&event);
            self.matching.push(&message.expect("previous values are loaded if they are needed"));
        }
        if !job.uniform {
            self.unfiltered.push(event);
        }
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
