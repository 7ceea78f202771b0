//! Joins what a cluster and its backup know into one history.

use super::cluster::{End, FIRST_CHANGE, Found};
use api::Revision;
use archive::restore::{KeyChange, Trail};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

#[derive(Debug)]
pub struct History {
    /// The changes, newest first.
    pub changes: Vec<KeyChange>,
    /// The revisions after `first` whose changes are unknown, newest first.
    pub gaps: Vec<RangeInclusive<Revision>>,
    /// The revision from which on all changes are listed, except those in `gaps`.
    pub first: Revision,
    pub end: End,
    /// Whether the search of the cluster has stopped at `--max-revisions`.
    pub is_search_cut: bool,
    /// Whether the cluster and the backup have a change in common.
    pub has_shared_change: bool,
    /// Whether the backup has added revisions that the cluster lacks.
    pub is_extended: bool,
}

impl History {
    /// Takes the changes that the cluster has `found`, and adds the times and the older changes of
    /// `trail`.
    ///
    /// # Errors
    /// Returns a revision for which the two have different changes.
    pub fn merge(found: Option<Found>, trail: Option<&Trail>) -> Result<History, Revision> {
        let after_backup = trail.map_or(Revision(0), |trail| trail.last + 1);
        let nothing = Found { changes: Vec::new(), first: after_backup, end: End::Backup };
        let Found { changes, first, end } = found.unwrap_or(nothing);

        let mut history = History {
            changes,
            gaps: Vec::new(),
            first,
            end,
            is_search_cut: end == End::NotSearched,
            has_shared_change: false,
            is_extended: false,
        };
        if let Some(trail) = trail {
            history.add_times(trail)?;
            history.add_older(trail);
        }

        if history.first <= FIRST_CHANGE {
            history.end = End::Whole;
        } else if trail.is_some_and(|trail| Some(history.first - 1) <= trail.too_old) {
            history.end = End::Since;
        }
        Ok(history)
    }

    fn add_times(&mut self, trail: &Trail) -> Result<(), Revision> {
        // One revision can change a key more than once.
        let mut unmatched: BTreeMap<_, Vec<&KeyChange>> = BTreeMap::new();
        for change in &trail.changes {
            unmatched.entry((change.revision(), change.kv.key.clone())).or_default().push(change);
        }

        for change in &mut self.changes {
            let revision = change.revision();
            let candidates = unmatched.entry((revision, change.kv.key.clone())).or_default();
            let is_same = |own: &&KeyChange| (&own.kv, own.size) == (&change.kv, change.size);

            if let Some(index) = candidates.iter().position(is_same) {
                change.time = candidates.remove(index).time;
                self.has_shared_change = true;
            } else if !candidates.is_empty() || covers(trail, revision) {
                return Err(revision);
            }
        }

        let mut missing = unmatched.into_values().flatten().map(KeyChange::revision);
        missing.find(|revision| *revision >= self.first).map_or(Ok(()), Err)
    }

    fn add_older(&mut self, trail: &Trail) {
        // The backup has all of the revision that a compaction has left incomplete.
        let first = self.first;
        self.changes
            .retain(|change| change.revision() >= first || !covers(trail, change.revision()));

        let older = trail.changes.iter().filter(|change| change.revision() < first);
        self.changes.extend(older.cloned());
        self.changes.sort_by_key(|change| Reverse(change.revision()));

        for range in &trail.covered {
            if *range.start() >= self.first {
                continue;
            }
            if *range.end() + 1 < self.first {
                self.gaps.push(*range.end() + 1..=self.first - 1);
            }
            self.first = *range.start();
            self.end = End::Backup;
            self.is_extended = true;
        }
    }

    /// Keeps only the newest `limit` changes.
    pub fn truncate(&mut self, limit: usize) {
        let Some(dropped) = self.changes.get(limit) else { return };

        self.first = self.first.max(dropped.revision() + 1);
        self.end = End::Limit;
        self.gaps.retain(|gap| *gap.start() >= self.first);
        self.changes.truncate(limit);
    }

    /// Returns whether changes between the revisions `older` and `newer` may be missing.
    pub fn has_gap_between(&self, older: Revision, newer: Revision) -> bool {
        self.gaps.iter().any(|gap| older < *gap.end() && *gap.start() < newer)
    }
}

fn covers(trail: &Trail, revision: Revision) -> bool {
    trail.covered.iter().any(|range| range.contains(&revision))
}

#[cfg(test)]
mod tests {
    use super::*;
    use archive::{TimeRange, names};
    use client::KeyValue;

    fn changes(revisions: &[i64], time: Option<TimeRange>) -> Vec<KeyChange> {
        let change = |revision: &i64| {
            let kv = KeyValue { mod_revision: *revision, ..KeyValue::default() };
            KeyChange { kv, size: 0, time }
        };
        revisions.iter().map(change).collect()
    }

    fn compacted(first: i64, revisions: &[i64]) -> Option<Found> {
        Some(Found {
            changes: changes(revisions, None),
            first: Revision(first),
            end: End::Compacted,
        })
    }

    fn trail(covered: &[(i64, i64)], revisions: &[i64]) -> Trail {
        Trail {
            timeline: names::parse_timeline("term2-3c95f3b46887416b-74b64111").unwrap(),
            predecessor: None,
            last: Revision(covered[0].1),
            changes: changes(revisions, Some(TimeRange::default())),
            covered: covered
                .iter()
                .map(|(first, last)| Revision(*first)..=Revision(*last))
                .collect(),
            too_old: None,
            restorable: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Lists the revisions, with `?` for those without a time, and then the gaps and the end.
    fn describe(history: &History) -> String {
        let mark = |c: &KeyChange| format!("{}{} ", c.revision(), c.time.map_or("?", |_| ""));
        let gap = |gap: &RangeInclusive<Revision>| format!("gap {}-{} ", gap.start(), gap.end());

        let parts = history.changes.iter().map(mark).chain(history.gaps.iter().map(gap));
        format!("{}{:?} {}", String::from_iter(parts), history.end, history.first)
    }

    fn merged(found: Option<Found>, trail: &Trail) -> String {
        describe(&History::merge(found, Some(trail)).unwrap())
    }

    #[test]
    fn each_source_fills_the_gaps_of_the_other() {
        let backup = trail(&[(40, 50), (5, 20)], &[45, 10]);

        assert_eq!(merged(compacted(15, &[60, 45, 30]), &backup), "60? 45 30? 10 Backup 5");
        assert_eq!(merged(compacted(3, &[45, 10, 4]), &backup), "45 10 4? Compacted 3");
        assert_eq!(merged(compacted(2, &[45, 10]), &backup), "45 10 Whole 2");
    }

    #[test]
    fn revisions_that_neither_source_has_are_gaps() {
        let backup = trail(&[(40, 50), (5, 20)], &[45, 10]);
        assert_eq!(merged(None, &backup), "45 10 gap 21-39 Backup 5");

        let mut history = History::merge(compacted(55, &[60]), Some(&backup)).unwrap();
        assert_eq!(describe(&history), "60? 45 10 gap 51-54 gap 21-39 Backup 5");
        assert!(history.has_gap_between(Revision(10), Revision(45)));
        assert!(!history.has_gap_between(Revision(39), Revision(50)));

        history.truncate(1);
        assert_eq!(describe(&history), "60? gap 51-54 Limit 46");
    }

    #[test]
    fn backup_completes_the_revision_of_a_compaction() {
        let backup = trail(&[(5, 50)], &[45, 45, 10]);
        assert_eq!(merged(compacted(46, &[45]), &backup), "45 45 10 Backup 5");
        assert_eq!(merged(compacted(40, &[45, 45]), &backup), "45 45 10 Backup 5");
        assert_eq!(merged(compacted(56, &[55]), &backup), "55? 45 45 10 gap 51-55 Backup 5");
    }

    #[test]
    fn requested_time_is_reached_only_without_a_gap() {
        let since =
            |revision| Trail { too_old: Some(Revision(revision)), ..trail(&[(40, 50)], &[45]) };

        assert_eq!(merged(None, &since(39)), "45 Since 40");
        assert_eq!(merged(None, &since(38)), "45 Backup 40");
    }

    #[test]
    fn backup_of_another_history_is_refused() {
        let backup = trail(&[(5, 50)], &[45, 10]);
        let conflict = |found| History::merge(found, Some(&backup)).unwrap_err();

        assert_eq!(conflict(compacted(15, &[45, 30])), Revision(30));
        assert_eq!(conflict(compacted(15, &[])), Revision(45));

        let mut resized = compacted(15, &[45]).unwrap();
        resized.changes[0].size = 1;
        assert_eq!(conflict(Some(resized)), Revision(45));
    }
}
