//! The raft log: stable entries in storage, followed by unstable entries, with the commit and
//! applied indexes.
//!
//! ```text
//!  first ── storage ── unstable ── last       applied ≤ applying ≤ committed ≤ last
//! ```
//! Committed entries never change. An entry is applied once it is committed and the [`Appliable`]
//! rule admits it. The total size of the entries being applied exceeds its limit by at most one
//! entry.

use crate::MemoryStorage;
use crate::logging::{LogBuffer, emit};
use crate::unstable::Unstable;
use api::raft::{Entry, EntryKind, Snapshot};
use api::{LogIndex, Term};
use std::collections::VecDeque;

/// The committed entries that may be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Appliable {
    /// All of them, because the application stores a `Ready` before it applies it.
    All,
    /// Those before the first conf change that is not locally durable.
    UntilUnstableConfChange,
    /// Those that are locally durable.
    Stable,
}

/// A batch of entries that the application is applying.
#[derive(Clone, Debug)]
struct Applying {
    last_index: LogIndex,
    /// Encoded size of the entries, which counts toward `applying_bytes_max`.
    bytes: u64,
    /// Size of the entries' data, which counts toward the limit on uncommitted proposals.
    payload: u64,
}

/// The raft log, which combines stable storage with the unstable tail.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub storage: MemoryStorage,
    pub unstable: Unstable,
    pub committed: LogIndex,
    pub applying: LogIndex,
    pub applied: LogIndex,
    in_apply: VecDeque<Applying>,
    applying_bytes: u64,
    applying_bytes_max: u64,
    /// Whether the entries being applied have reached `applying_bytes_max`. If so, `take_committed`
    /// returns no more entries until some have been applied.
    apply_paused: bool,
}

/// Returns the total size of the entries' data, in bytes.
pub(crate) fn payload_size(entries: &[Entry]) -> u64 {
    entries.iter().map(|e| e.data.len() as u64).sum()
}

impl Log {
    /// Creates a log with the given commit and applied indexes. `storage` must extend at least to
    /// `committed`.
    pub fn new(
        storage: MemoryStorage,
        committed: LogIndex,
        applied: LogIndex,
        applying_bytes_max: u64,
    ) -> Log {
        let base = storage.first_index() - 1;
        let next = storage.last_index() + 1;

        let applied = applied.max(base);
        let committed = committed.max(applied);
        assert!(
            committed < next,
            "commit index {committed} is past the end of the log at {}",
            next - 1
        );

        Log {
            storage,
            unstable: Unstable::new(next),
            committed,
            applying: applied,
            applied,
            in_apply: VecDeque::new(),
            applying_bytes: 0,
            applying_bytes_max,
            apply_paused: false,
        }
    }

    pub fn first_index(&self) -> LogIndex {
        match self.unstable.snapshot() {
            Some(snapshot) => snapshot.metadata.index + 1,
            None => self.storage.first_index(),
        }
    }

    /// Returns the index of the first entry that is neither compacted nor evicted.
    pub fn first_resident_index(&self) -> LogIndex {
        self.first_index().max(self.storage.first_resident_index())
    }

    pub fn is_evicted(&self, index: LogIndex) -> bool {
        (self.first_index()..self.first_resident_index()).contains(&index)
    }

    pub fn last_index(&self) -> LogIndex {
        self.unstable.last_index()
    }

    /// Returns the term at `index`, or `None` if it is out of range. The term of the index just
    /// before the first entry is retained.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        if let Some(term) = self.unstable.term(index) {
            return Some(term);
        }

        let is_stable = index >= self.first_index() - 1 && index < self.unstable.offset;
        if !is_stable {
            return None;
        }
        self.storage.term(index)
    }

    pub fn last_term(&self) -> Term {
        self.term(self.last_index()).unwrap_or(Term(0))
    }

    fn matches(&self, index: LogIndex, term: Term) -> bool {
        self.term(index) == Some(term)
    }

    /// Returns whether a log that ends at `last_index` and `last_term` is at least as up to date as
    /// this one (Raft paper, section 5.4.1).
    pub fn is_up_to_date(&self, last_index: LogIndex, last_term: Term) -> bool {
        if failpoint::mutant!("voteForShorterLog") {
            return true;
        }

        (last_term, last_index) >= (self.last_term(), self.last_index())
    }

    /// Returns the entries in `[low, high)` that fit in `max_bytes`, always including the first
    /// entry. Returns `None` if `low` has been compacted or evicted.
    pub fn entries(&self, low: LogIndex, high: LogIndex, max_bytes: u64) -> Option<Vec<Entry>> {
        self.entries_and_size(low, high, max_bytes).map(|(entries, _)| entries)
    }

    /// Like [`Log::entries`], but also returns the entries' encoded size.
    fn entries_and_size(
        &self,
        low: LogIndex,
        high: LogIndex,
        max_bytes: u64,
    ) -> Option<(Vec<Entry>, u64)> {
        if low < self.first_resident_index() {
            return None;
        }

        let high = high.min(self.last_index() + 1);
        let offset = self.unstable.offset;

        let capacity = high.ahead_of(low).min(64) as usize;
        let mut found = Vec::with_capacity(capacity);
        let mut bytes = 0;
        let mut add_if_fits = |entry: &Entry| {
            let size = entry.encoded_len() as u64;
            let fits = found.is_empty() || bytes + size <= max_bytes;
            if fits {
                bytes += size;
                found.push(entry.clone());
            }
            fits
        };

        // Take the stable entries, then the unstable ones, and stop at the first that does not fit.
        let all_stable_fit = self.storage.range(low, high.min(offset)).all(&mut add_if_fits);
        let first_unstable = low.max(offset);
        if all_stable_fit && first_unstable < high {
            let count = (high - first_unstable) as usize;
            for entry in self.unstable.iter_from(first_unstable).take(count) {
                if !add_if_fits(entry) {
                    break;
                }
            }
        }

        Some((found, bytes))
    }

    /// Appends a leader's entries after `index`, and returns the index up to which the logs now
    /// match. Returns `None` if the entry at `index` does not have `term`.
    ///
    /// # Panics
    /// Panics if `index` is below the commit index. The caller must handle that case.
    pub fn maybe_append(
        &mut self,
        index: LogIndex,
        term: Term,
        entries: Vec<Entry>,
        logs: &mut LogBuffer,
    ) -> Option<LogIndex> {
        assert!(
            index >= self.committed,
            "appending after index {index} would overwrite committed entries"
        );
        if !self.matches(index, term) {
            return None;
        }

        let last_new = index + entries.len() as u64;
        if let Some(conflict) = self.find_conflict(&entries, logs) {
            let already_present = (conflict - index - 1) as usize;
            let fresh = entries.into_iter().skip(already_present).collect();
            self.append(fresh, logs);
        }

        Some(last_new)
    }

    /// Returns the index of the first of `entries` that is missing from the log or has a different
    /// term there.
    fn find_conflict(&self, entries: &[Entry], logs: &mut LogBuffer) -> Option<LogIndex> {
        let entry = entries.iter().find(|e| !self.matches(e.index, e.term))?;
        if entry.index <= self.last_index() {
            emit!(
                logs,
                Info,
                "found conflict at index {} [existing term: {}, conflicting term: {}]",
                entry.index,
                self.term(entry.index).unwrap_or(Term(0)),
                entry.term
            );
        }
        Some(entry.index)
    }

    /// Returns the highest index at or below `index` whose term is at most `term`, together with
    /// that term.
    ///
    /// A log that ends at `(index, term)` cannot match this one beyond that point. The returned
    /// term is 0 for an index outside the log.
    pub fn find_conflict_by_term(&self, index: LogIndex, term: Term) -> (LogIndex, Term) {
        let mut candidate = index;
        while candidate > LogIndex(0) {
            match self.term(candidate) {
                None => return (candidate, Term(0)),
                Some(local_term) if local_term <= term => return (candidate, local_term),
                Some(_) => candidate -= 1,
            }
        }

        (LogIndex(0), Term(0))
    }

    /// Appends entries to the unstable log, truncating any that they overlap.
    ///
    /// # Panics
    /// Panics if this would overwrite a committed entry or leave a gap.
    pub fn append(&mut self, entries: Vec<Entry>, logs: &mut LogBuffer) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.committed,
            "cannot overwrite entry {}: the commit index is {}",
            first.index,
            self.committed
        );

        self.unstable.truncate_and_append(entries, logs);
    }

    /// Advances the commit index to `index`, if that is higher.
    ///
    /// # Panics
    /// Panics if `index` is beyond the last entry.
    pub fn commit_to(&mut self, index: LogIndex) {
        if index > self.committed {
            assert!(
                index <= self.last_index(),
                "commit {index} is past the log's end {}",
                self.last_index()
            );
            self.committed = index;
        }
    }

    /// Commits `index`, which a quorum has stored, if its entry is from `term`. Returns whether the
    /// commit index advanced. Entries from older terms are committed only indirectly (Raft paper,
    /// section 5.4.2).
    pub fn maybe_commit(&mut self, index: LogIndex, term: Term) -> bool {
        let mut is_current_term = self.matches(index, term);
        if failpoint::mutant!("commitOlderTerms") {
            is_current_term = true;
        }
        if index <= self.committed || !is_current_term {
            return false;
        }

        self.commit_to(index);
        true
    }

    /// Replaces the log with a leader's raft snapshot and commits up to its index.
    pub fn restore(&mut self, snapshot: Snapshot, logs: &mut LogBuffer) {
        let index = snapshot.metadata.index;
        let term = snapshot.metadata.term;
        emit!(
            logs,
            Info,
            "log [committed={}, applied={}, applying={}, unstable.offset={}, \
             unstable.offsetInProgress={}, len(unstable.Entries)={}] starts to restore snapshot \
             [index: {index}, term: {term}]",
            self.committed,
            self.applied,
            self.applying,
            self.unstable.offset,
            self.unstable.offset_in_progress,
            self.unstable.len()
        );

        assert!(
            index > self.committed,
            "snapshot index {index} must be above the commit index {}",
            self.committed
        );

        self.committed = index;
        self.unstable.restore(snapshot);
    }

    /// Marks as durable the entries up to the `(index, term)` in `entries`, and the raft snapshot
    /// at index `snapshot`.
    pub fn mark_stable(
        &mut self,
        entries: Option<(LogIndex, Term)>,
        snapshot: Option<LogIndex>,
        logs: &mut LogBuffer,
    ) {
        if let Some(index) = snapshot {
            self.unstable.stable_snapshot_to(index, &mut self.storage);
        }
        if let Some((index, term)) = entries {
            self.unstable.stable_to(index, term, &mut self.storage, logs);
        }
    }

    /// Returns the index up to which the durable log equals this one, or `None` while a raft
    /// snapshot waits to replace it.
    pub fn stable_index(&self) -> Option<LogIndex> {
        self.unstable.snapshot().is_none().then(|| self.unstable.offset - 1)
    }

    /// Returns the highest index that may be applied, but no more than `limit`.
    fn max_appliable_index(&self, appliable: Appliable, limit: LogIndex) -> LogIndex {
        let high = self.committed.min(limit);
        let offset = self.unstable.offset;

        match appliable {
            Appliable::All => high,
            Appliable::Stable => high.min(offset - 1),
            Appliable::UntilUnstableConfChange => {
                let unstable = self.unstable.iter_from(offset.max(self.applying + 1));
                let mut candidates = unstable.take_while(|entry| entry.index <= high);
                let change = candidates.find(|entry| entry.kind != EntryKind::Normal);
                change.map_or(high, |entry| entry.index - 1)
            }
        }
    }

    pub fn has_committed(&self, appliable: Appliable) -> bool {
        // A pending raft snapshot is applied when it is stored, which must happen before any later
        // entry is applied.
        let mut awaits_snapshot = self.unstable.snapshot().is_some();
        if failpoint::mutant!("applyAcrossSnapshot") {
            awaits_snapshot = false;
        }

        !self.apply_paused
            && !awaits_snapshot
            && self.applying < self.max_appliable_index(appliable, self.applying + 1)
    }

    /// Returns the next committed entries, up to the size limit, and marks them as being applied.
    pub fn take_committed(&mut self, appliable: Appliable) -> Vec<Entry> {
        let Log { applied, applying, committed, .. } = *self;
        assert!(applied <= applying, "entry {applied} was applied before it was handed out");
        assert!(applying <= committed, "entry {applying} is being applied but is not committed");
        assert!(committed <= self.last_index(), "committed entry {committed} is not in the log");

        if !self.has_committed(appliable) {
            return Vec::new();
        }

        let high = self.max_appliable_index(appliable, committed);
        let budget = self.applying_bytes_max - self.applying_bytes;
        let (entries, bytes) =
            self.entries_and_size(self.applying + 1, high + 1, budget).unwrap_or_default();
        let last_index = entries.last().map_or(LogIndex(0), |e| e.index);
        assert!(
            last_index > self.applying,
            "committed entries after index {} are missing from the log",
            self.applying
        );

        self.in_apply.push_back(Applying { last_index, bytes, payload: payload_size(&entries) });
        self.applying = last_index;
        self.applying_bytes += bytes;

        // If the batch ends before `high`, the next entry did not fit in the budget.
        self.apply_paused = self.applying_bytes >= self.applying_bytes_max || last_index < high;

        entries
    }

    /// Marks entries up to `index` as applied, and returns their payload size in bytes.
    ///
    /// # Panics
    /// Panics if `index` is above the commit index.
    pub fn applied_to(&mut self, index: LogIndex) -> u64 {
        assert!(
            index <= self.committed,
            "applied index {index} is above the commit index {}",
            self.committed
        );

        self.applied = self.applied.max(index);
        self.applying = self.applying.max(index);

        let mut payload = 0;
        while let Some(batch) = self.in_apply.front()
            && batch.last_index <= index
        {
            self.applying_bytes -= batch.bytes;
            payload += batch.payload;
            self.in_apply.pop_front();
        }

        self.apply_paused = self.applying_bytes >= self.applying_bytes_max;
        payload
    }
}
