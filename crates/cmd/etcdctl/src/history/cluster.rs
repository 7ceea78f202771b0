//! Reads past changes from a cluster, for `history` and the console. It uses only etcd's standard
//! API.
//!
//! A key's puts are found by reading it at the revision before each one. Only a watch reports
//! deletions, and the changes of a prefix. Go etcd loads the values of all keys for the revisions
//! that a watch is behind, so those searches go back in growing steps, and have a limit.

use api::Revision;
use api::pb::etcdserverpb::watch_create_request::FilterType;
use api::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use archive::restore::{KeyChange, KeyQuery};
use client::{Client, Error, Watch};
use std::time::Duration;

/// Default for [`Reader::max_revisions`].
pub const MAX_REVISIONS: i64 = 100_000;
/// Number of revisions in the first step of a search. Each later one goes ten times as far back.
const FIRST_STEP: i64 = 1_000;

/// Why a history goes no further back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// There are no earlier revisions.
    Whole,
    /// Enough changes have been found.
    Limit,
    /// The earlier revisions are from before the requested time.
    Since,
    Compacted,
    /// The earlier revisions are beyond [`Reader::max_revisions`].
    NotSearched,
    /// The backup has no earlier changes.
    Backup,
}

/// All changes in a range of revisions.
#[derive(Debug)]
pub struct Found {
    /// The changes, newest first.
    pub changes: Vec<KeyChange>,
    /// The first revision of the range.
    pub first: Revision,
    pub end: End,
}

/// The last change of a key at or before a revision.
#[derive(Debug)]
pub enum Step {
    Change(KeyChange),
    /// That revision has been compacted.
    Compacted,
    /// The key has not existed since this revision, and the search has ended there.
    AbsentSince(Revision, End),
}

pub struct Reader<'a> {
    pub client: &'a Client,
    /// How long to wait for each response.
    pub timeout: Duration,
    /// How long a watch may be silent before it asks whether it has received everything.
    pub progress_interval: Duration,
    pub is_serializable: bool,
    /// Number of revisions that one watch may go back.
    pub max_revisions: i64,
    /// The oldest revision of interest, at least 1.
    pub oldest: Revision,
}

impl Reader<'_> {
    /// Returns the newest changes that `query` selects, up to revision `last`.
    pub async fn changes(&self, query: &KeyQuery, last: Revision) -> Result<Found, Error> {
        if query.is_prefix {
            let range = crate::backup::range(&query.key);
            let request = WatchCreateRequest {
                key: range.key,
                range_end: range.range_end,
                ..Default::default()
            };
            return self.search(request, query, last).await;
        }

        let mut changes = Vec::new();
        let mut first = last + 1;
        let end = loop {
            if first <= self.oldest {
                break self.end_at_oldest();
            }
            if changes.len() >= query.wanted {
                break End::Limit;
            }

            match self.step(&query.key, first - 1).await? {
                Step::Change(change) if change.revision() < self.oldest => first = self.oldest,
                Step::Change(change) => {
                    first = change.revision();
                    changes.push(if query.keeps_values {
                        change
                    } else {
                        KeyChange::new(change.kv, false)
                    });
                }
                Step::Compacted => break End::Compacted,
                Step::AbsentSince(revision, end) => {
                    first = revision;
                    break end;
                }
            }
        };
        Ok(Found { changes, first, end })
    }

    /// Returns the last change of `key` up to `revision`, or up to now if that is 0.
    pub async fn step(&self, key: &[u8], revision: Revision) -> Result<Step, Error> {
        let read = self.client.get(key).revision(revision.0).timeout(self.timeout);
        let mut response = match read.with(|range| range.serializable = self.is_serializable).await
        {
            Err(e) if e.is(&api::Error::Compacted) => return Ok(Step::Compacted),
            response => response?,
        };
        if let Some(kv) = response.kvs.pop() {
            return Ok(Step::Change(KeyChange::new(kv, true)));
        }

        let last = if revision.0 > 0 { revision } else { Revision(response.revision()) };
        let deletions = WatchCreateRequest {
            key: key.to_vec().into(),
            filters: vec![FilterType::Noput as i32],
            ..Default::default()
        };
        let query = KeyQuery { wanted: 1, ..KeyQuery::default() };
        let Found { changes, first, end } = self.search(deletions, &query, last).await?;

        Ok(changes.into_iter().next().map_or(Step::AbsentSince(first, end), Step::Change))
    }

    fn end_at_oldest(&self) -> End {
        if self.oldest > Revision(1) { End::Since } else { End::Whole }
    }

    /// Returns the newest events of `request` up to revision `last`.
    async fn search(
        &self,
        request: WatchCreateRequest,
        query: &KeyQuery,
        last: Revision,
    ) -> Result<Found, Error> {
        let mut changes = Vec::new();
        let mut first = last + 1;
        let mut distance = FIRST_STEP.min(self.max_revisions);

        let end = loop {
            if first <= self.oldest {
                break self.end_at_oldest();
            }
            if changes.len() >= query.wanted {
                break End::Limit;
            }
            if last + 1 - first >= self.max_revisions {
                break End::NotSearched;
            }

            let start = (last - (distance - 1)).max(self.oldest);
            let (reached, events) = self.replay(&request, query, start, first - 1).await?;
            changes.extend(events.into_iter().rev());
            first = first.min(reached);
            if reached > start {
                break End::Compacted;
            }
            distance = distance.saturating_mul(10).min(self.max_revisions);
        };
        Ok(Found { changes, first, end })
    }

    /// Returns the events from revision `start` to `last`, oldest first, and the revision from
    /// which they are complete. That is later than `start` after a compaction.
    async fn replay(
        &self,
        request: &WatchCreateRequest,
        query: &KeyQuery,
        mut start: Revision,
        last: Revision,
    ) -> Result<(Revision, Vec<KeyChange>), Error> {
        let watch_from = |start: Revision| {
            self.client
                .watch_with(WatchCreateRequest { start_revision: start.0, ..request.clone() })
        };

        let mut watch = watch_from(start);
        let mut events = Vec::new();
        while start <= last {
            let next = tokio::time::timeout(
                self.timeout,
                next_response(&mut watch, self.progress_interval),
            );
            let response = next.await.unwrap_or(Err(Error::TIMED_OUT))?;

            if response.compact_revision > 0 {
                start = Revision(response.compact_revision).max(start + 1);
                events.clear();
                watch = watch_from(start);
                continue;
            }

            // The server reports progress only after it has sent all earlier events, and never
            // splits a revision.
            let reached = match response.events.last().and_then(|event| event.kv.as_ref()) {
                Some(kv) => kv.mod_revision,
                None if response.created => continue,
                None => response.revision(),
            };

            let pairs = response.events.into_iter().filter_map(|event| event.kv);
            let pairs = pairs.filter(|kv| kv.mod_revision <= last.0);
            events.extend(pairs.map(|kv| KeyChange::new(kv, query.keeps_values)));
            if reached >= last.0 {
                break;
            }
        }
        Ok((start, events))
    }
}

/// Returns the next response of `watch`, and fails if it ends other than by a compaction. It
/// requests progress whenever the watch has been idle for `interval`.
pub async fn next_response(watch: &mut Watch, interval: Duration) -> Result<WatchResponse, Error> {
    loop {
        let Ok(response) = tokio::time::timeout(interval, watch.message()).await else {
            watch.request_progress();
            continue;
        };

        match response? {
            Some(response) if response.canceled && response.compact_revision == 0 => {
                return Err(Error::WatchCanceled(response.cancel_reason));
            }
            Some(response) => return Ok(response),
            None => return Err(Error::WatchCanceled("the watch has ended".into())),
        }
    }
}
