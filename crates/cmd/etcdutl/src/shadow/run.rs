//! One unbroken stretch of the member's log, from a snapshot file to a gap or a difference.

use super::journal::{Deliberate, Journal, KindName, Scope, Step, Suspects};
use super::observer::{
    MemberStatus, Published, Sample, SampleResult, UnsafeKeys, range_at, revision_of,
};
use super::records::{RecordLog, Records};
use super::report::{Difference, Report};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{self, KeyValue, event::EventType};
use api::raft::{Entry, EntryKind};
use api::version::Version;
use api::{LogIndex, Revision, wire};
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;
use store::{Change, Event, History as _, Store};
use wal::Gap;

/// Size of the events that each side keeps until the other has reached their revision, in bytes.
const EVENT_BYTES_MAX: usize = 32 << 20;
/// Memory of an event beside its key and value, in bytes.
const EVENT_OVERHEAD_BYTES: usize = 256;
/// The first version in which all members reject a Txn that reads at a missing revision.
const CHECKS_TXN_READS: Version = Version { major: 3, minor: 7, patch: 0 };
const COMPACTION: KindName = KindName("Compaction");

/// Sends a Range request to the member. Returns `None` if that fails.
pub type ReadMember<'a> = &'a dyn Fn(pb::RangeRequest) -> Option<pb::RangeResponse>;

/// A difference that ends the run, because all later states differ too.
pub type Outcome = Result<(), Box<Difference>>;

pub struct Run {
    pub store: Store,
    pub records: RecordLog,
    /// The state after the last call of [`Run::apply`].
    latest: Published,
    base_revision: Revision,
    journal: Journal,
    ours: EventQueue,
    theirs: EventQueue,
    /// The commit index in the member's latest status.
    member_commit: LogIndex,
    /// The oldest status of the member whose commit index has not been applied yet.
    awaited: Option<MemberStatus>,
    /// The oldest status whose commit index the WAL has not reached yet.
    unlogged: Option<MemberStatus>,
    /// The last revision whose events were equal.
    watched: Option<Revision>,
    /// The last entry that an equal hash has covered.
    hashed: LogIndex,
    /// The position in the report of a difference of the hashes, whose key is still to be found.
    unlocated: Option<usize>,
}

/// The events of consecutive revisions. The oldest are dropped at [`EVENT_BYTES_MAX`].
#[derive(Default)]
struct EventQueue {
    revisions: VecDeque<Vec<mvccpb::Event>>,
    bytes: usize,
}

impl EventQueue {
    fn push(&mut self, events: Vec<mvccpb::Event>) {
        self.bytes += EventQueue::size(&events);
        self.revisions.push_back(events);

        while self.bytes > EVENT_BYTES_MAX && self.revisions.len() > 1 {
            self.pop();
        }
    }

    fn pop(&mut self) -> Vec<mvccpb::Event> {
        let events = self.revisions.pop_front().unwrap_or_default();
        self.bytes -= EventQueue::size(&events);
        events
    }

    fn first_revision(&self) -> Option<Revision> {
        self.revisions.front()?.first().map(revision_of)
    }

    fn size(events: &[mvccpb::Event]) -> usize {
        let pairs = events.iter().flat_map(|event| &event.kv);
        pairs.map(|kv| kv.key.len() + kv.value.len() + EVENT_OVERHEAD_BYTES).sum()
    }
}

impl Run {
    /// Starts from `store`, which has the contents of a snapshot file with these `records`.
    /// `unsafe_keys` are those of the previous run.
    pub fn new(mut store: Store, records: Records, unsafe_keys: UnsafeKeys) -> Run {
        let (applied, _) = store.publish();
        let base = applied.index();

        Run {
            store,
            records: RecordLog::new(base, records),
            base_revision: applied.revision(),
            journal: Journal::new(base, applied.revision()),
            latest: Published { base, applied, unsafe_keys, is_behind: true },
            ours: EventQueue::default(),
            theirs: EventQueue::default(),
            member_commit: LogIndex(0),
            awaited: None,
            unlogged: None,
            watched: None,
            hashed: base,
            unlocated: None,
        }
    }

    pub fn latest(&self) -> &Published {
        &self.latest
    }

    pub fn set_behind(&mut self, is_behind: bool) {
        self.latest.is_behind = is_behind;
    }

    /// Returns the newest entry whose effect on the keys has been compared.
    pub fn compared(&self) -> LogIndex {
        self.journal.compared()
    }

    /// Applies the next committed entries with the server's state machine.
    pub fn apply(&mut self, entries: &[Entry], report: &mut Report) -> Outcome {
        for entry in entries {
            self.apply_entry(entry, report)?;
        }

        self.publish();
        Ok(())
    }

    /// Takes the store's state and its new events.
    pub fn publish(&mut self) {
        let (applied, changes) = self.store.publish();
        self.latest.applied = applied;

        for change in changes {
            update_unsafe_keys(&mut self.latest.unsafe_keys, &change);
            self.ours.push(change.events.iter().map(to_wire).collect());
        }
    }

    fn apply_entry(&mut self, entry: &Entry, report: &mut Report) -> Outcome {
        let request = match entry.kind {
            EntryKind::Normal => wire::decode_entry(&entry.data).unwrap_or_default(),
            _ => pb::InternalRaftRequest::default(),
        };
        let kind = KindName::of(entry, &request);

        let result = match entry.kind {
            EntryKind::Normal => self.store.apply(entry).map(|applied| applied.reply.map(drop)),
            _ => self.store.apply_conf_change(entry).map(|applied| applied.reply),
        };
        let mut step =
            Step { index: entry.index, revision: self.store.revision(), kind, deliberate: None };

        let reply = result.map_err(|error| {
            let suspects = Suspects { indexes: entry.index..=entry.index, steps: vec![step] };
            Difference::new("oxetcd cannot apply an entry".into(), error.to_string(), suspects)
        })?;

        let is_missing_revision =
            matches!(reply, Err(api::Error::Compacted | api::Error::FutureRev));
        let is_old_member = report.version.is_some_and(|version| version < CHECKS_TXN_READS);
        if request.txn.is_some() && is_missing_revision && is_old_member {
            step.deliberate = Some(Deliberate::TxnReadsMissingRevision);
        } else if request.compaction.is_some() && reply.is_ok() {
            step.deliberate = self.on_compaction();
        } else if kind.scope() == Scope::Records {
            step.deliberate = Deliberate::of_auth_write(entry);
        }

        self.journal.push(step);
        self.records.push(step, &request, self.store.take_deltas().into_metadata_writes());
        report.count_applied(kind);
        Ok(())
    }

    /// Forgets the unsafe keys whose revision a new compaction has skipped. Returns the deliberate
    /// difference if it has made Go etcd lose one instead.
    fn on_compaction(&mut self) -> Option<Deliberate> {
        let previous = self.latest.applied.compact_revision();
        let compacted = self.store.compact_revision();

        // Publishing adds the unsafe keys of the entries since the last batch.
        self.publish();
        let keys = &mut self.latest.unsafe_keys;
        keys.retain(|_, revision| *revision <= previous || *revision >= compacted);

        let has_lost_key = keys.values().any(|revision| *revision == compacted);
        has_lost_key.then_some(Deliberate::CompactionOfRecreatedKey)
    }

    /// Adds the member's events of one revision.
    pub fn push_events(&mut self, events: Vec<mvccpb::Event>) {
        self.theirs.push(events);
    }

    /// Compares the events of the revisions that both sides have.
    pub fn compare_events(&mut self, report: &mut Report, member: ReadMember<'_>) -> Outcome {
        while let Some(revision) = self.ours.first_revision()
            && let Some(their_revision) = self.theirs.first_revision()
        {
            if revision != their_revision {
                let behind =
                    if revision < their_revision { &mut self.ours } else { &mut self.theirs };
                behind.pop();
                continue;
            }

            let ours = self.ours.pop();
            let theirs = self.theirs.pop();
            let count = ours.len().max(theirs.len());
            if let Some(n) = (0..count).find(|n| ours.get(*n) != theirs.get(*n)) {
                let pairs = [&ours, &theirs].map(|events| events.get(n)?.kv.clone());
                return Err(self.locate("a watch event", revision, pairs, report, member));
            }

            report.events += count as u64;
            self.watched = Some(revision);

            // Equal events also show that the entries since the previous revision wrote nothing.
            if self.journal.entry_of(revision).is_some() {
                let indexes = self.journal.entries_between(revision - 1, revision);
                self.mark_compared(indexes, |step| step.kind != COMPACTION, report);
            }
        }
        Ok(())
    }

    /// Checks a commit index that the member has reported after its latest status.
    ///
    /// # Errors
    /// Fails if the index has decreased. The member has then been restored or rolled back, which
    /// its former WAL does not show if the member now has another directory.
    pub fn check_commit(&self, commit: LogIndex) -> Result<(), Gap> {
        if commit < self.member_commit { Err(Gap::OtherHistory) } else { Ok(()) }
    }

    pub fn on_status(&mut self, status: MemberStatus) -> Result<(), Gap> {
        self.check_commit(status.commit)?;

        self.member_commit = status.commit;
        self.awaited.get_or_insert(status);
        self.unlogged.get_or_insert(status);
        Ok(())
    }

    /// Returns for how long a WAL that ends at `last_index` has lacked a committed entry.
    pub fn wal_delay(&mut self, last_index: LogIndex) -> Duration {
        self.unlogged.take_if(|status| status.commit <= last_index);
        self.unlogged.map_or(Duration::ZERO, |status| status.received.elapsed())
    }

    /// Checks that the shadow has reached the member's revision along with its commit index. If the
    /// shadow has skipped the last write, it has no event or range to compare with the member's.
    pub fn compare_revision(&mut self, report: &mut Report, member: ReadMember<'_>) -> Outcome {
        let applied = self.store.consistent_index();
        let Some(status) = self.awaited.take_if(|status| status.commit <= applied) else {
            return Ok(());
        };

        match self.journal.revision_after(status.commit) {
            Some(revision) if revision < status.revision => {
                Err(self.locate("the history", revision + 1, [None, None], report, member))
            }
            _ => Ok(()),
        }
    }

    fn mark_compared(
        &mut self,
        indexes: RangeInclusive<LogIndex>,
        covers: impl Fn(&Step) -> bool,
        report: &mut Report,
    ) {
        if self.unlocated.is_none() {
            self.journal.mark_compared(indexes, covers, |kind| report.count_compared(kind));
        }
    }

    pub fn on_sample(
        &mut self,
        sample: Sample,
        report: &mut Report,
        member: ReadMember<'_>,
    ) -> Outcome {
        if sample.base != self.latest.base {
            return Ok(());
        }

        match sample.result {
            SampleResult::SameRange { keys, swept_keys } => {
                report.ranges += 1;
                report.range_keys += keys as u64;
                report.coverage.record(swept_keys, sample.total_keys);
            }
            SampleResult::DifferentRange { ours, theirs } => {
                return Err(self.locate(
                    "a range",
                    sample.revision,
                    [ours, theirs],
                    report,
                    member,
                ));
            }
            SampleResult::SameHash { compacted } => {
                report.hashes += 1;
                report.coverage.record(sample.total_keys, sample.total_keys);
                self.hashed = match sample.is_current {
                    true => sample.index,
                    false => self.journal.entry_of(sample.revision).unwrap_or(self.hashed),
                };

                let covers = |step: &Step| step.revision > compacted || step.kind == COMPACTION;
                self.mark_compared(self.latest.base..=self.hashed, covers, report);
            }
            SampleResult::DifferentHash => return self.on_different_hash(&sample, report),
        }
        Ok(())
    }

    /// Reports a difference of the hashes. It names no key, so the run continues until a range or
    /// an event does.
    fn on_different_hash(&mut self, sample: &Sample, report: &mut Report) -> Outcome {
        let suspects = self.journal.suspects(self.hashed + 1..=sample.index);
        let lost_key = Some(Deliberate::CompactionOfRecreatedKey);
        let has_lost_key = suspects.steps.iter().any(|step| step.deliberate == lost_key);

        let what = format!("the hash differs at revision {}", sample.revision);
        let mut difference = Difference::new(what, String::new(), suspects);
        difference.deliberate = if has_lost_key { lost_key } else { None };
        if has_lost_key {
            return Err(Box::new(difference));
        }

        if self.unlocated.is_none() {
            cli::eprint_line(format!("Difference: {}", difference.describe(false)));
            self.unlocated = Some(report.differences.len());
            report.differences.push(difference);
        }
        Ok(())
    }

    /// Traces a pair that differs at `revision` back to its cause. The result replaces a difference
    /// of the hashes in the report.
    fn locate(
        &mut self,
        source: &str,
        revision: Revision,
        [ours, theirs]: [Option<KeyValue>; 2],
        report: &mut Report,
        member: ReadMember<'_>,
    ) -> Box<Difference> {
        if let Some(position) = self.unlocated.take() {
            report.differences.remove(position);
        }

        // If the keys differ, the smaller one is missing on the other side.
        let keys = ours.iter().chain(&theirs).map(|kv| kv.key.clone());
        let key = keys.min();
        let (agreed, differing) =
            self.bisect(revision, |at| differs(&self.latest, &key, at, member));

        let base = self.latest.base;
        let is_in_snapshot = differing <= self.base_revision;
        let indexes = if is_in_snapshot {
            base + 1..=base
        } else {
            self.journal.entries_between(agreed, differing)
        };

        let what = format!("{source} differs at revision {revision}");
        let data = format!("oxetcd has {ours:?}, and the member has {theirs:?}");
        let mut difference = Difference::new(what, data, self.journal.suspects(indexes));

        // One deliberate case among the suspects of many revisions is no explanation.
        if agreed + 1 < differing {
            difference.deliberate = None;
        }
        Box::new(difference)
    }

    /// Returns the last revision that is known to agree and the first that is known to differ,
    /// given one that is `differing`. They are consecutive, unless the history has been compacted.
    fn bisect(
        &self,
        mut differing: Revision,
        differs_at: impl Fn(Revision) -> Option<bool>,
    ) -> (Revision, Revision) {
        let previous = differing - 1;
        match differs_at(previous) {
            Some(false) => return (previous, differing),
            None if self.watched == Some(previous) => return (previous, differing),
            Some(true) | None => {}
        }

        let mut agreed = self.base_revision.max(self.latest.applied.compact_revision());
        match differs_at(agreed) {
            Some(false) => {}
            Some(true) => return (self.base_revision, agreed.min(differing)),
            None => return (self.base_revision, differing),
        }

        while agreed + 1 < differing {
            let middle = Revision(agreed.0.midpoint(differing.0));
            match differs_at(middle) {
                Some(true) => differing = middle,
                Some(false) => agreed = middle,
                None => break,
            }
        }
        (agreed, differing)
    }
}

/// Returns whether the member differs at `revision` in `key`, or in a key that the shadow has
/// written in that revision. The latter shows that one side has skipped a write, which shifts all
/// later revisions. Returns `None` if either side cannot read the revision.
fn differs(
    ours: &Published,
    key: &Option<Bytes>,
    revision: Revision,
    member: ReadMember<'_>,
) -> Option<bool> {
    let mut written = None;
    let mut note_key = |event: Event| {
        written = Some(event.kv().key.clone());
        Ok(())
    };
    ours.applied.scan(revision, revision, 1, usize::MAX, &mut note_key).ok()?;

    for key in key.clone().into_iter().chain(written) {
        if ours.unsafe_keys.contains_key(&key) {
            return None;
        }

        let request = range_at(key, Bytes::new(), revision);
        if ours.applied.range(&request).ok()?.kvs != member(request)?.kvs {
            return Some(true);
        }
    }
    Some(false)
}

/// Adds the keys that `change` deletes and then puts, and removes those that it changes otherwise.
fn update_unsafe_keys(keys: &mut UnsafeKeys, change: &Change) {
    let mut deleted = BTreeSet::new();

    for event in change.events.iter() {
        let key = &event.kv().key;
        keys.remove(key);

        if matches!(event, Event::Delete { .. }) {
            deleted.insert(key);
        } else if deleted.contains(key) {
            keys.insert(key.clone(), change.revision);
        }
    }
}

fn to_wire(event: &Event) -> mvccpb::Event {
    let kind = match event {
        Event::Put { .. } => EventType::Put,
        Event::Delete { .. } => EventType::Delete,
    };
    mvccpb::Event { r#type: kind as i32, kv: Some(KeyValue::clone(event.kv())), prev_kv: None }
}
