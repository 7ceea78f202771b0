//! Answers whether two members have the same past.
//!
//! Cluster and member IDs follow from flags, so a restored and a bootstrapped member can share
//! them. Their [`Lineage`] tells them apart. Within one lineage, a majority that restarts from old
//! copies of its disks commits other entries at indexes that were already used. The first entries
//! of each term reveal such a *fork*.

use api::raft::Entry;
use api::{Lineage, LogIndex, LogPosition, Term};

/// Number of recent terms whose start is remembered. A fork is found as long as either side still
/// remembers a term that began after it.
pub const TERM_STARTS_MAX: usize = 64;

/// A summary of the entries that a member has committed. The default knows nothing, and stands for
/// a Go etcd member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct History {
    pub lineage: Lineage,
    /// The lineage that the WAL directory named when `lineage` became unknown, as it does after a
    /// long run of Go etcd. The member cannot simply keep it, because Go etcd may have received a
    /// database of another history. It is used only if no member of the cluster has a lineage.
    pub former_lineage: Lineage,
    /// The index at which `--force-new-cluster` began the lineage on this member, or 0.
    pub forced_at: LogIndex,
    /// How the most recent terms with a committed entry began, oldest first.
    pub(super) term_starts: Vec<TermStart>,
}

/// How two histories relate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// One continues the other. Only this permits an action that Go etcd would not take.
    Same,
    /// Too little is known of one of them. Raft runs as it does in Go etcd.
    Unknown,
    /// They must never replicate to, vote for or repair each other.
    Different(Difference),
}

/// How another history differs from this member's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// It has this other lineage.
    Lineage(Lineage),
    /// It has committed other entries.
    Fork,
}

impl Relation {
    /// Returns whether the histories are known to differ.
    pub fn is_different(self) -> bool {
        matches!(self, Relation::Different(_))
    }
}

/// The first committed entries of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub(super) struct TermStart {
    /// The term's first entry, which is empty.
    pub first: LogPosition,
    /// A hash of the term's second entry, or 0 if there is none yet. That entry is almost always a
    /// request, whose ID includes a timestamp.
    pub hash: u32,
}

impl TermStart {
    /// Returns whether one log can contain both this term's start and the entry at `position`.
    fn is_consistent_with(&self, position: LogPosition) -> bool {
        (position.index >= self.first.index) == (position.term >= self.first.term)
    }
}

impl History {
    /// Returns a history of `lineage` in which no term has begun.
    pub fn new(lineage: Lineage) -> History {
        History { lineage, ..History::default() }
    }

    /// Compares this history with `other`. `committed` and `other_committed` are positions that
    /// each has committed, or 0.
    pub fn compare(
        &self,
        committed: LogPosition,
        other: &History,
        other_committed: LogPosition,
    ) -> Relation {
        let by_lineage = self.compare_lineage(other.lineage);
        if !by_lineage.is_different() && self.has_forked_from(committed, other, other_committed) {
            return Relation::Different(Difference::Fork);
        }
        by_lineage
    }

    /// Compares this history with one of which only the `lineage` is known, so it finds no fork.
    pub fn compare_lineage(&self, lineage: Lineage) -> Relation {
        if failpoint::mutant!("lineageIgnored") {
            return Relation::Same;
        }

        if self.lineage.conflicts_with(lineage) {
            Relation::Different(Difference::Lineage(lineage))
        } else if self.lineage.is_complete() && lineage.is_complete() {
            Relation::Same
        } else {
            Relation::Unknown
        }
    }

    /// Compares this history with a log that has `committed` these entries after its raft
    /// `snapshot`. They are the same only if a term begins with the same request in both.
    pub fn compare_log(&self, snapshot: LogPosition, committed: &[Entry]) -> Relation {
        let mut logged = History::default();
        logged.record_committed(snapshot.term, committed);

        let end = committed.last().map_or(snapshot, Entry::position);
        let is_contradicted = self.has_forked_from(LogPosition::default(), &logged, snapshot)
            || self.has_forked_from(LogPosition::default(), &logged, end);
        let is_shared = |start: &TermStart| start.hash != 0 && self.term_starts.contains(start);

        if is_contradicted {
            Relation::Different(Difference::Fork)
        } else if logged.term_starts.iter().any(is_shared) {
            Relation::Same
        } else {
            Relation::Unknown
        }
    }

    /// Takes over what `source` knows, because its database snapshot replaces this member's log.
    pub(super) fn record_copy(&mut self, source: &History) {
        // An incomplete lineage cannot be completed once the first request has been skipped.
        if !self.lineage.is_complete() {
            self.lineage = source.lineage;
        }
        if !source.term_starts.is_empty() {
            self.term_starts = source.term_starts.clone();
        }
    }

    /// Notes how terms begin in the committed `entries`, which follow an entry of `previous_term`.
    /// Completes the lineage with the first request. Returns whether anything has changed.
    pub fn record_committed(&mut self, mut previous_term: Term, entries: &[Entry]) -> bool {
        let mut has_changed = false;

        for entry in entries {
            // Term 1 has only the initial members, which are the same in unrelated histories.
            let newest_term = self.term_starts.last().map_or(Term(1), |start| start.first.term);
            let begins_term = entry.term > previous_term && entry.term > newest_term;
            if begins_term {
                self.record_first_entry(entry);
                has_changed = true;
            } else {
                has_changed |= self.record_if_second_entry(entry);
            }

            previous_term = entry.term;
        }
        has_changed
    }

    /// Remembers that `entry` begins a term, and forgets the oldest term if there are too many.
    fn record_first_entry(&mut self, entry: &Entry) {
        if self.term_starts.len() == TERM_STARTS_MAX {
            self.term_starts.remove(0);
        }
        self.term_starts.push(TermStart { first: entry.position(), hash: 0 });
    }

    /// Sets the newest term's hash if it has none and `entry` is its second entry. Returns whether
    /// it did.
    fn record_if_second_entry(&mut self, entry: &Entry) -> bool {
        let Some(start) = self.term_starts.last_mut() else { return false };
        let is_second_entry = start.hash == 0
            && start.first == LogPosition { term: entry.term, index: entry.index - 1 };
        if !is_second_entry {
            return false;
        }

        // A hash of 0 means that the term has no second entry yet.
        start.hash = crc32c::crc32c(&entry.data).max(1);
        if self.lineage != Lineage::UNKNOWN && !self.lineage.is_complete() {
            self.lineage = self.lineage.with_branch(start.hash);
        }
        true
    }

    /// Forgets the entries that are neither in a log that ends at `last`, nor in a backend at
    /// `applied`.
    ///
    /// The index alone does not show that. An old copy of a log can end with an uncommitted entry
    /// of term 2, at the index at which term 3 later began.
    pub fn truncate(&mut self, last: LogPosition, applied: LogIndex) {
        let is_kept = |term, index| index <= applied || (index <= last.index && term <= last.term);

        self.term_starts.retain(|start| is_kept(start.first.term, start.first.index));
        if let Some(start) = self.term_starts.last_mut()
            && !is_kept(start.first.term, start.first.index + 1)
        {
            start.hash = 0;
        }
    }

    /// Returns the hash that identifies `term` in this history, or 0 if it is unknown.
    pub fn term_hash(&self, term: Term) -> u32 {
        let start = self.term_starts.iter().rfind(|start| start.first.term == term);
        start.map_or(0, |start| start.hash)
    }

    /// Returns whether another history has used `term` with a different `hash`. A hash of 0 is
    /// unknown.
    pub(crate) fn contradicts_term_hash(&self, term: Term, hash: u32) -> bool {
        hash != 0 && ![0, hash].contains(&self.term_hash(term))
    }

    /// Returns whether this history, which is committed up to `committed`, has the entry at
    /// `position`, whose term has `term_hash`. Returns `None` if that is unknown.
    pub fn has_committed(
        &self,
        committed: LogPosition,
        position: LogPosition,
        term_hash: u32,
    ) -> Option<bool> {
        if position.index > committed.index {
            return Some(false);
        }
        // A database from before etcd 3.5 does not record its term.
        if position.term == Term(0) || committed.term == Term(0) {
            return None;
        }

        let is_contradicted = position.term > committed.term
            || self.has_skipped(position.term)
            || self.contradicts_term_hash(position.term, term_hash)
            || self.term_starts.iter().any(|start| !start.is_consistent_with(position));
        if is_contradicted {
            return Some(false);
        }

        // Only the hash can prove that the entry is the same.
        let has_same_hash = term_hash != 0 && term_hash == self.term_hash(position.term);
        has_same_hash.then_some(true)
    }

    /// Returns whether this history went from an earlier term than `term` straight to a later one.
    fn has_skipped(&self, term: Term) -> bool {
        let mut terms = self.term_starts.iter().map(|start| start.first.term);
        let has_earlier_term = terms.clone().any(|known| known < term);

        has_earlier_term && terms.find(|known| *known >= term).is_some_and(|next| next > term)
    }

    fn has_forked_from(
        &self,
        committed: LogPosition,
        other: &History,
        other_committed: LogPosition,
    ) -> bool {
        if failpoint::mutant!("forkIgnored") {
            return false;
        }

        let has_other_hash =
            |start: &TermStart| self.contradicts_term_hash(start.first.term, start.hash);
        other.term_starts.iter().any(has_other_hash)
            || self.contradicts_positions_of(other, other_committed)
            || other.contradicts_positions_of(self, committed)
    }

    fn contradicts_positions_of(&self, other: &History, committed: LogPosition) -> bool {
        let starts = other.term_starts.iter().map(|start| start.first);
        // A database from before etcd 3.5 does not record its term.
        let mut positions = starts.chain([committed]).filter(|position| position.term > Term(0));

        positions.any(|position| {
            self.term_starts.iter().any(|start| !start.is_consistent_with(position))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history that has committed entries with these terms and payloads from index 1 on,
    /// and the position of the last one.
    fn with_log(log: &[(u64, &'static str)]) -> (History, LogPosition) {
        let mut entries = Vec::new();
        for (index, (term, data)) in LogIndex(1).onward().zip(log) {
            entries.push(Entry {
                term: Term(*term),
                index,
                data: (*data).into(),
                ..Entry::default()
            });
        }

        let mut history = History::new(Lineage::EMPTY);
        history.record_committed(Term(0), &entries);
        (history, entries.last().unwrap().position())
    }

    fn have_forked(a: &[(u64, &'static str)], b: &[(u64, &'static str)]) -> bool {
        let (a, a_committed) = with_log(a);
        let (b, b_committed) = with_log(b);

        let relation = a.compare(a_committed, &b, b_committed);
        assert_eq!(relation, b.compare(b_committed, &a, a_committed));
        relation.is_different()
    }

    #[test]
    fn first_request_completes_the_lineage() {
        let lineage = |log| with_log(log).0.lineage;

        assert_eq!(lineage(&[(1, "add"), (1, "add"), (2, ""), (3, "")]), Lineage::EMPTY);
        let first = lineage(&[(1, "add"), (2, ""), (2, "a")]);
        assert!(first.is_complete());
        assert_eq!(lineage(&[(1, "add"), (2, ""), (2, "a"), (3, ""), (3, "b")]), first);
        assert!(lineage(&[(1, "add"), (2, ""), (2, "b")]).conflicts_with(first));
    }

    #[test]
    fn prefix_of_a_history_is_not_a_fork() {
        let log = [(1, "add"), (2, ""), (2, "a"), (2, "b"), (4, ""), (5, ""), (5, "c")];

        for len in 1..=log.len() {
            assert!(!have_forked(&log, &log[..len]), "{len}");
        }
    }

    #[test]
    fn fork_is_found_whether_or_not_terms_are_reused() {
        let longer_term = [(2, ""), (2, "a"), (2, "b")];
        let new_term = [(2, ""), (2, "a"), (3, ""), (3, "x")];
        let same_new_term = [(2, ""), (2, "a"), (3, ""), (3, "y")];
        let later_new_term = [(2, ""), (2, "a"), (4, "")];

        assert!(have_forked(&longer_term, &new_term));
        assert!(have_forked(&same_new_term, &new_term));
        assert!(have_forked(&later_new_term, &new_term));
    }

    #[test]
    fn entry_is_recognized_by_its_position_and_its_terms_hash() {
        let (own, committed) = with_log(&[(2, ""), (2, "a"), (4, ""), (4, "b"), (4, "c")]);
        let has_last_entry_of = |log| {
            let (other, last) = with_log(log);
            own.has_committed(committed, last, other.term_hash(last.term))
        };

        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a")]), Some(true));
        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a"), (4, "")]), None);
        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a"), (2, "x")]), Some(false));
        assert_eq!(has_last_entry_of(&[(2, ""), (3, "")]), Some(false));
        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a"), (4, ""), (4, "x")]), Some(false));
        assert_eq!(
            has_last_entry_of(&[(2, ""), (2, "a"), (4, ""), (4, "b"), (5, "")]),
            Some(false)
        );
    }
}
