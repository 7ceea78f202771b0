//! The entries that the shadow has applied recently, for tracing a difference to its cause.

use api::pb::etcdserverpb::InternalRaftRequest;
use api::raft::{Entry, EntryKind};
use api::wire::{self, DecodeError};
use api::{LogIndex, Revision};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use store::Kind;

/// Number of entries that a journal keeps. They take about 10 MB.
pub const STEPS_MAX: usize = 1 << 18;

/// The comparison that shows the effect of a kind of entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Watch events, ranges and hashes.
    Keys,
    /// The leases, users and roles of a later snapshot file.
    Records,
    /// None, as for a login or a membership change.
    NotCompared,
}

/// A kind of entry. Requests are named as in Go etcd's metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KindName(pub &'static str);

impl KindName {
    pub fn of(entry: &Entry, request: &InternalRaftRequest) -> KindName {
        KindName(match Kind::of(request) {
            _ if entry.kind != EntryKind::Normal => "ConfChange",
            Kind::Unknown => "Other",
            kind => Kind::NAMES[kind as usize],
        })
    }

    pub fn scope(self) -> Scope {
        let is_auth_write = self.0.starts_with("Auth")
            && !["Authenticate", "Get", "List"].iter().any(|read| self.0.ends_with(read));

        match self.0 {
            "Put" | "Txn" | "DeleteRange" | "LeaseRevoke" | "Compaction" => Scope::Keys,
            "LeaseGrant" => Scope::Records,
            _ if is_auth_write => Scope::Records,
            _ => Scope::NotCompared,
        }
    }
}

/// A case in which oxetcd applies an entry differently on purpose.
/// `docs/reference/compatibility.md` lists each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deliberate {
    InvalidUtf8,
    UnknownFields,
    TxnReadsMissingRevision,
    CompactionOfRecreatedKey,
}

impl Deliberate {
    /// Returns the case that applies to an entry that changes users or roles, if any.
    pub fn of_auth_write(entry: &Entry) -> Option<Deliberate> {
        let strict = wire::decode::<InternalRaftRequest>(entry.data.clone());
        matches!(strict, Err(DecodeError::InvalidUtf8)).then_some(Deliberate::InvalidUtf8)
    }

    /// Returns the beginning of the case's row in `docs/reference/compatibility.md`.
    pub fn case(self) -> &'static str {
        match self {
            Deliberate::InvalidUtf8 => "A string that is not UTF-8",
            Deliberate::UnknownFields => "Unknown fields of a request",
            Deliberate::TxnReadsMissingRevision => {
                "A Txn that writes, and also reads at a compacted or future revision"
            }
            Deliberate::CompactionOfRecreatedKey => {
                "A Txn that deletes a key with an open-ended range and then puts it"
            }
        }
    }
}

/// An applied entry.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub index: LogIndex,
    /// The revision after the entry.
    pub revision: Revision,
    pub kind: KindName,
    pub deliberate: Option<Deliberate>,
}

/// The entries that may have caused a difference.
#[derive(Debug)]
pub struct Suspects {
    /// No entry outside this range has.
    pub indexes: RangeInclusive<LogIndex>,
    /// The entries within it that can have such an effect. Empty if they are not known.
    pub steps: Vec<Step>,
}

/// The latest applied entries, in order.
pub struct Journal {
    /// The consistent index of the snapshot file that the entries follow.
    base: LogIndex,
    /// The revision before the first of `steps`.
    revision_before: Revision,
    /// Each entry, and whether it has been compared.
    steps: VecDeque<(Step, bool)>,
    /// The newest entry that has been compared.
    compared: LogIndex,
}

impl Journal {
    pub fn new(base: LogIndex, revision: Revision) -> Journal {
        Journal { base, revision_before: revision, steps: VecDeque::new(), compared: base }
    }

    pub fn push(&mut self, step: Step) {
        if self.steps.len() == STEPS_MAX
            && let Some((oldest, _)) = self.steps.pop_front()
        {
            self.revision_before = oldest.revision;
        }
        self.steps.push_back((step, false));
    }

    pub fn compared(&self) -> LogIndex {
        self.compared
    }

    /// Returns the entry that created `revision`, unless it precedes the journal.
    pub fn entry_of(&self, revision: Revision) -> Option<LogIndex> {
        let position = self.steps.partition_point(|(step, _)| step.revision < revision);
        let (step, _) = self.steps.get(position)?;

        (step.revision == revision && revision > self.revision_before).then_some(step.index)
    }

    /// Returns the revision after entry `index`, if that is in the journal.
    pub fn revision_after(&self, index: LogIndex) -> Option<Revision> {
        let position = self.steps.binary_search_by_key(&index, |(step, _)| step.index).ok()?;
        Some(self.steps[position].0.revision)
    }

    /// Marks the entries in `indexes` that a comparison of keys `covers`. Calls `count` for each
    /// that had not been compared before.
    pub fn mark_compared(
        &mut self,
        indexes: RangeInclusive<LogIndex>,
        covers: impl Fn(&Step) -> bool,
        mut count: impl FnMut(KindName),
    ) {
        self.compared = self.compared.max(*indexes.end());

        let first = self.steps.partition_point(|(step, _)| step.index < *indexes.start());
        let within = self.steps.range_mut(first..);
        for (step, is_compared) in within.take_while(|(step, _)| indexes.contains(&step.index)) {
            if !*is_compared && step.kind.scope() == Scope::Keys && covers(step) {
                *is_compared = true;
                count(step.kind);
            }
        }
    }

    /// Returns the entries that lead from revision `from` to revision `to`. They include those that
    /// wrote nothing here, because they may have in Go etcd.
    pub fn entries_between(&self, from: Revision, to: Revision) -> RangeInclusive<LogIndex> {
        let newest = self.steps.back().map_or(self.base, |(step, _)| step.index);
        self.entry_of(from).unwrap_or(self.base) + 1..=self.entry_of(to).unwrap_or(newest)
    }

    pub fn suspects(&self, indexes: RangeInclusive<LogIndex>) -> Suspects {
        let mut steps = Vec::new();

        let has_all = self.steps.front().is_some_and(|(step, _)| step.index <= *indexes.start());
        if has_all {
            steps.extend(self.steps.iter().map(|(step, _)| *step));
            steps.retain(|step| indexes.contains(&step.index) && step.kind.scope() == Scope::Keys);
        }
        Suspects { indexes, steps }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a journal of the entries 11 to 15, which follow revision 5.
    fn journal() -> Journal {
        let mut journal = Journal::new(LogIndex(10), Revision(5));
        let steps = [("Txn", 5), ("Authenticate", 5), ("Put", 6), ("Put", 7), ("Put", 8)];

        for (index, (kind, revision)) in (11..).zip(steps) {
            let index = LogIndex(index);
            let revision = Revision(revision);
            journal.push(Step { index, revision, kind: KindName(kind), deliberate: None });
        }
        journal
    }

    #[test]
    fn entry_that_wrote_nothing_here_is_a_suspect() {
        let journal = journal();
        let suspects = journal.suspects(journal.entries_between(Revision(5), Revision(6)));
        let indexes: Vec<u64> = suspects.steps.iter().map(|step| step.index.0).collect();

        assert_eq!(indexes, [11, 13]);
    }

    #[test]
    fn only_covered_entries_count_as_compared_and_each_only_once() {
        let mut journal = journal();
        let mut mark = |first, last| {
            let mut kinds = Vec::new();
            let indexes = LogIndex(first)..=LogIndex(last);
            journal.mark_compared(indexes, |_| true, |kind| kinds.push(kind.0));
            kinds
        };

        assert_eq!(mark(14, 14), ["Put"]);
        assert_eq!(mark(11, 14), ["Txn", "Put"]);
    }

    #[test]
    fn deliberate_differences_are_documented() {
        use Deliberate::*;
        let page = include_str!("../../../../../docs/reference/compatibility.md");

        for deliberate in
            [InvalidUtf8, UnknownFields, TxnReadsMissingRevision, CompactionOfRecreatedKey]
        {
            assert!(page.contains(&format!("\n| {}", deliberate.case())), "{deliberate:?}");
        }
    }
}
