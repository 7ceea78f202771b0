//! Decides which revision a client's stream may be notified of.
//!
//! A client resumes every watcher of a stream after the revision of a stream-wide notification.
//! It loses events if a watcher is behind that revision, and repeats events if one is ahead. The
//! watchers are fed by independent upstream watches, so a correct revision does not always exist.
//!
//! A progress request is therefore served in *rounds*, in which every watcher's upstream watch
//! reports its revision. A round fails if an event overtakes one of these reports.

use std::collections::{HashMap, HashSet};

/// The positions of one stream's watchers, and the state of its progress request.
#[derive(Debug, Default)]
pub struct Progress {
    /// The revision up to which all events have been queued, for each created watcher.
    positions: HashMap<i64, i64>,
    /// Highest revision that the client may already have recorded for any watcher.
    newest_sent: i64,
    /// The watchers whose position must not be sent until they report. A position is unconfirmed
    /// if it predates the latest round, or is derived from the client's start revision.
    unconfirmed: HashSet<i64>,
    /// Lowest acceptable revision of the response, or `None` if no request is being served.
    min_revision: Option<i64>,
}

impl Progress {
    /// Adds a watcher that the cluster created at `revision`.
    pub fn add(&mut self, id: i64, start_revision: i64, revision: i64) {
        if start_revision == 0 {
            self.positions.insert(id, revision);
            self.record_sent(revision);
        } else {
            // Only a report shows that the start revision has been reached.
            self.positions.insert(id, start_revision - 1);
            self.unconfirmed.insert(id);
        }
    }

    pub fn remove(&mut self, id: i64) {
        self.positions.remove(&id);
        self.unconfirmed.remove(&id);
    }

    /// Records that all events of a watcher up to `revision` have been queued.
    pub fn advance(&mut self, id: i64, revision: i64) {
        if let Some(position) = self.positions.get_mut(&id) {
            *position = revision.max(*position);
        }
    }

    /// Records that an event or a notification of `revision` has been queued.
    pub fn record_sent(&mut self, revision: i64) {
        self.newest_sent = self.newest_sent.max(revision);
    }

    pub fn begin_round(&mut self, min_revision: i64) {
        self.unconfirmed = self.positions.keys().copied().collect();
        self.min_revision = Some(min_revision);
    }

    /// Records the report of a watcher, and returns whether it was the last unconfirmed one.
    pub fn report(&mut self, id: i64, revision: i64) -> bool {
        self.advance(id, revision);
        self.unconfirmed.remove(&id) && self.unconfirmed.is_empty()
    }

    pub fn unconfirmed(&self) -> &HashSet<i64> {
        &self.unconfirmed
    }

    pub fn is_requested(&self) -> bool {
        self.min_revision.is_some()
    }

    pub fn end_request(&mut self) {
        self.min_revision = None;
    }

    /// Returns the revision with which the request can be answered now, if there is one.
    pub fn common_revision(&self) -> Option<i64> {
        let min_revision = self.min_revision?.max(self.newest_sent);
        if !self.unconfirmed.is_empty() {
            return None;
        }
        self.positions.values().copied().min().filter(|lowest| *lowest >= min_revision)
    }

    /// Returns the position of a watcher, unless it is unconfirmed or the watcher has been removed.
    pub fn confirmed_position(&self, id: i64) -> Option<i64> {
        if self.unconfirmed.contains(&id) { None } else { self.positions.get(&id).copied() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_revision_is_neither_behind_nor_ahead_of_a_watcher() {
        let mut progress = Progress::default();
        progress.add(0, 0, 5);
        progress.begin_round(0);
        progress.add(1, 2, 5);
        assert!(!progress.report(0, 5));
        assert_eq!([0, 1, 2].map(|id| progress.confirmed_position(id)), [Some(5), None, None]);
        assert_eq!(progress.common_revision(), None);

        progress.record_sent(6);
        assert!(progress.report(1, 7));
        assert_eq!(progress.common_revision(), None);

        progress.advance(0, 6);
        assert_eq!(progress.common_revision(), Some(6));
    }
}
