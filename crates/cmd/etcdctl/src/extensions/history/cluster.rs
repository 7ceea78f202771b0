//! Reads past changes from a cluster, for `history` and the console. It uses only etcd's standard
//! API.
//!
//! A key's puts are found by reading it at the revision before each one. Only a watch reports
//! deletions, and the changes of a prefix. Go etcd loads the values of all keys from a watch's
//! start to its current revision, so those searches go back in growing steps, and have a limit.

use api::Revision;
use api::pb::etcdserverpb::watch_create_request::FilterType;
use api::pb::etcdserverpb::{RangeResponse, WatchCreateRequest, WatchResponse};
use api::version::Version;
use archive::restore::{KeyChange, KeyQuery};
use client::{Client, Error, KeyValue, Watch};
use std::time::Duration;

/// Default for [`Reader::max_revisions`].
pub const MAX_REVISIONS: i64 = 100_000;
/// Number of revisions in the first step of a search. Each later one goes ten times as far back.
const FIRST_STEP: i64 = 1_000;
/// Time that a whole search may take, as a multiple of [`Reader::timeout`].
const SEARCH_TIMEOUTS: u32 = 12;
/// The first Go etcd that reports progress only to a watch that has caught up.
const GO_VERSION_MIN: Version = Version { major: 3, minor: 5, patch: 13 };
/// The first revision that a change can have, because an empty store is at revision 1.
pub const FIRST_CHANGE: Revision = Revision(2);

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
    /// The changes, newest first. After a compaction, some of the revision before `first` may
    /// follow.
    pub changes: Vec<KeyChange>,
    /// The first revision of the range.
    pub first: Revision,
    pub end: End,
}

pub struct Reader<'a> {
    pub client: &'a Client,
    /// How long to wait for each response.
    pub timeout: Duration,
    /// How long a watch may be silent before it asks whether it has received everything.
    pub progress_interval: Duration,
    pub is_serializable: bool,
    /// Number of revisions that a watch may go back from the cluster's current one.
    pub max_revisions: i64,
    /// The oldest revision of interest, at least 1.
    pub oldest: Revision,
}

impl Reader<'_> {
    /// Returns the newest changes that `query` selects, up to revision `last`.
    pub async fn changes(&self, query: &KeyQuery, last: Revision) -> Result<Found, Error> {
        if query.is_prefix {
            let range = crate::extensions::backup::range(&query.key);
            let request = WatchCreateRequest {
                key: range.key,
                range_end: range.range_end,
                ..Default::default()
            };
            return self.search(request, query, last, last).await;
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

            let found = self.last_revision(query, first - 1, last).await?;
            changes.extend(found.changes);
            first = found.first;
            if found.end != End::Limit {
                break found.end;
            }
        };
        Ok(Found { changes, first, end })
    }

    /// Returns the changes of a key in the last revision up to `last` that has any. There can be
    /// several, because a transaction can put a key and delete a range that contains it. The result
    /// ends with [`End::Limit`] if the caller can go further back.
    pub async fn last_revision(
        &self,
        query: &KeyQuery,
        last: Revision,
        current: Revision,
    ) -> Result<Found, Error> {
        let Some(mut response) = self.read(&query.key, last).await? else {
            return Ok(Found { changes: Vec::new(), first: last + 1, end: End::Compacted });
        };

        let Some(kv) = response.kvs.pop() else {
            return self.last_deletion(query, last, current).await;
        };

        let put = KeyChange::new(kv, query.keeps_values);
        let revision = put.revision();
        if revision < self.oldest {
            return Ok(Found { changes: Vec::new(), first: self.oldest, end: End::Since });
        }

        // A key that existed just before its creation was deleted in the same revision.
        let may_follow_deletion = put.kv.version == 1 && revision > FIRST_CHANGE;
        let mut changes = vec![put];
        if may_follow_deletion {
            let Some(before) = self.read(&query.key, revision - 1).await? else {
                return Ok(Found { changes, first: revision + 1, end: End::Compacted });
            };
            if !before.kvs.is_empty() {
                let key = query.key.clone();
                let deletion = KeyValue { key, mod_revision: revision.0, ..KeyValue::default() };
                changes.push(KeyChange::new(deletion, false));
            }
        }
        Ok(Found { changes, first: revision, end: End::Limit })
    }

    /// Like [`Reader::last_revision`], for a key that does not exist at revision `last`.
    async fn last_deletion(
        &self,
        query: &KeyQuery,
        last: Revision,
        current: Revision,
    ) -> Result<Found, Error> {
        // The search leaves out puts, because it would receive every value in its range.
        let all = WatchCreateRequest { key: query.key.clone(), ..Default::default() };
        let deletions =
            WatchCreateRequest { filters: vec![FilterType::Noput as i32], ..all.clone() };
        let one = KeyQuery { wanted: 1, ..query.clone() };
        let found = self.search(deletions, &one, last, current).await?;

        let newest = found.changes.first().map(KeyChange::revision);
        let Some(revision) = newest.filter(|newest| *newest >= found.first) else {
            return Ok(found);
        };

        let replay = self.replay(&all, query, revision, revision);
        let (complete_from, mut changes) = self.within_search_timeout(replay).await?;
        changes.reverse();
        if complete_from > revision {
            return Ok(Found { changes, first: revision + 1, end: End::Compacted });
        }
        Ok(Found { changes, first: revision, end: End::Limit })
    }

    /// Reads `key` at `revision`. Returns `None` if that has been compacted.
    async fn read(&self, key: &[u8], revision: Revision) -> Result<Option<RangeResponse>, Error> {
        let read = self.client.get(key).revision(revision.0).timeout(self.timeout);
        match read.with(|range| range.serializable = self.is_serializable).await {
            Err(e) if e.is(&api::Error::Compacted) => Ok(None),
            response => response.map(Some),
        }
    }

    fn end_at_oldest(&self) -> End {
        if self.oldest > Revision(1) { End::Since } else { End::Whole }
    }

    /// Returns the newest events of `request` up to revision `last`, from a cluster that is at
    /// revision `current`.
    async fn search(
        &self,
        request: WatchCreateRequest,
        query: &KeyQuery,
        last: Revision,
        current: Revision,
    ) -> Result<Found, Error> {
        self.check_version().await?;

        let floor = Revision(current.0.saturating_sub(self.max_revisions - 1));
        self.within_search_timeout(self.search_down_to(floor, request, query, last)).await
    }

    /// Fails for a Go etcd whose progress reports could end a replay too early.
    async fn check_version(&self) -> Result<(), Error> {
        // Newer versions may refuse this request to a user without the root role.
        let status = self.client.with_timeout(self.timeout).status().await;
        match status.ok().and_then(|status| Version::parse(&status.version)) {
            Some(version) if version < GO_VERSION_MIN => Err(Error::WatchCanceled(format!(
                "etcd {version} cannot confirm that it has sent all changes; upgrade it to \
                 {GO_VERSION_MIN} or later"
            ))),
            _ => Ok(()),
        }
    }

    /// Limits `replays`, because a member that has fallen behind responds to progress requests
    /// without ever reaching their last revision.
    async fn within_search_timeout<T>(
        &self,
        replays: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let timeout = self.timeout.saturating_mul(SEARCH_TIMEOUTS);
        tokio::time::timeout(timeout, replays).await.unwrap_or(Err(Error::TIMED_OUT))
    }

    async fn search_down_to(
        &self,
        floor: Revision,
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
            if first <= floor {
                break End::NotSearched;
            }

            let start = (last - (distance - 1)).max(self.oldest).max(floor);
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
    ///
    /// The revision of a compaction is never complete. It keeps only the last change of each key,
    /// and Go etcd before 3.5.16 loses its deletions.
    async fn replay(
        &self,
        request: &WatchCreateRequest,
        query: &KeyQuery,
        start: Revision,
        last: Revision,
    ) -> Result<(Revision, Vec<KeyChange>), Error> {
        let watch_from = |start: Revision| {
            self.client
                .watch_with(WatchCreateRequest { start_revision: start.0, ..request.clone() })
        };

        // A watch from one revision earlier also reports a compaction at exactly `start`.
        let mut from = (start - 1).max(Revision(1));
        let mut complete_from = start;
        let mut watch = watch_from(from);
        let mut events = Vec::new();
        while from <= last {
            let next = tokio::time::timeout(
                self.timeout,
                next_response(&mut watch, self.progress_interval),
            );
            let response = next.await.unwrap_or(Err(Error::TIMED_OUT))?;

            if response.compact_revision > 0 {
                from = Revision(response.compact_revision).max(from + 1);
                complete_from = from + 1;
                events.clear();
                watch = watch_from(from);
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
            let pairs = pairs.filter(|kv| (start.0..=last.0).contains(&kv.mod_revision));
            events.extend(pairs.map(|kv| KeyChange::new(kv, query.keeps_values)));
            if reached >= last.0 {
                break;
            }
        }
        Ok((complete_from, events))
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
