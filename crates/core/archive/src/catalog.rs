//! What the names of the objects of one raft log say about the states that can be restored.

use crate::{State, TimeRange};
use api::ClusterId;
use std::collections::{BTreeMap, BTreeSet};

/// The objects that were uploaded in one raft term of one history.
///
/// Members derive it from their log, so they agree on it without asking each other. A copy of a
/// cluster gets its own, because it begins with an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timeline {
    /// Whether release 0.1.0 wrote it. It then lasts for many terms, `number` counts the timelines,
    /// and `hash` is random.
    pub is_legacy: bool,
    /// The term.
    pub number: u64,
    pub cluster_id: ClusterId,
    /// See [`member::TermSpan::hash`].
    pub hash: u32,
    /// 0, unless the writer has found objects in its own log that contradict its data.
    pub fork: u32,
}

impl Timeline {
    /// Returns whether `cluster` can be this timeline's cluster, or be related to it by restores.
    pub fn is_related_to(&self, cluster: ClusterId) -> bool {
        self.cluster_id.is_related_to(cluster)
    }
}

/// The state that a change file continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Parent {
    pub position: u64,
    /// See [`State::check`].
    pub check: u64,
}

impl Parent {
    /// Returns the reference to `state`.
    pub fn of(state: State) -> Parent {
        Parent { position: state.position, check: state.check() }
    }
}

/// What an object holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A whole database.
    Snapshot,
    /// The changes after this parent.
    Changes(Parent),
    /// Nothing. Its name says how far the backup had come, so that a restore notices if the newest
    /// objects are lost, and knows until when an idle cluster was unchanged.
    Mark,
}

/// An object of a timeline. Objects sort by the position at which they end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Object {
    /// The state that the object leads to.
    pub end: State,
    pub timeline: Timeline,
    /// For a change file, the range that contains the times of all its changes. For the other
    /// kinds, the changes up to `end` were made before the range's end, and all later changes after
    /// its start.
    pub time: TimeRange,
    pub kind: Kind,
    /// For how many milliseconds uploaders had been running at this URL. See
    /// [`Retention`](crate::upload::Retention).
    pub uptime_ms: u64,
    /// Identifies the keys that the object was encrypted and authenticated with, or 0 for none.
    pub key_id: u32,
    pub is_encrypted: bool,
    /// Whether the name says that the object is authenticated. No name from release 0.1.0 does.
    pub is_signed: bool,
    /// Whether the leader of the timeline's term has uploaded this snapshot or change file.
    pub is_by_leader: bool,
    /// Whether this is a snapshot of a cluster that requires its clients to authenticate.
    pub requires_login: bool,
    /// Stored size in bytes.
    pub size: u64,
}

impl Object {
    pub fn is_snapshot(&self) -> bool {
        self.kind == Kind::Snapshot
    }

    /// Returns the position before the first change, if this is a change file.
    pub fn start(&self) -> Option<u64> {
        match self.kind {
            Kind::Changes(parent) => Some(parent.position),
            Kind::Snapshot | Kind::Mark => None,
        }
    }
}

/// A period in which every state can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The snapshot with the oldest state.
    pub first: Object,
    /// The object with the newest state.
    pub last: Object,
    /// The Unix time in milliseconds until which that state is known to have lasted.
    pub until_ms: u64,
}

/// The objects that a restore reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub snapshot: Object,
    /// Change files in replay order. Each may begin with changes that have been replayed already,
    /// and the last may end beyond the target.
    pub changes: Vec<Object>,
}

impl Plan {
    pub fn last(&self) -> Object {
        self.changes.last().copied().unwrap_or(self.snapshot)
    }

    /// Returns the snapshot and then the change files.
    pub fn objects(&self) -> Vec<Object> {
        [&[self.snapshot], &self.changes[..]].concat()
    }
}

/// Objects of one raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Catalog {
    pub objects: BTreeSet<Object>,
}

impl Catalog {
    /// Returns the objects of this kind, oldest first.
    fn of_kind(&self, kind: Kind) -> impl DoubleEndedIterator<Item = Object> {
        self.objects.iter().copied().filter(move |object| object.kind == kind)
    }

    /// Returns the snapshots, oldest first.
    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = Object> {
        self.of_kind(Kind::Snapshot)
    }

    /// Returns the marks, oldest first.
    pub fn marks(&self) -> impl DoubleEndedIterator<Item = Object> {
        self.of_kind(Kind::Mark)
    }

    /// Returns an object with the newest state that was ever uploaded, which may be unrestorable.
    pub fn tip(&self) -> Option<Object> {
        self.objects.last().copied()
    }

    /// Returns the change files that continue from `position` without a gap, in replay order.
    fn chain(&self, mut position: u64, accepts_legacy: bool) -> Vec<Object> {
        // Files are sorted by their end, so one pass suffices: a later file that bridges the gap
        // before a skipped file also covers the skipped file.
        let mut chain = Vec::new();
        for object in self.objects.iter().filter(|o| accepts_legacy || !o.timeline.is_legacy) {
            let Some(start) = object.start() else { continue };
            if start <= position && position < object.end.position {
                position = object.end.position;
                chain.push(*object);
            }
        }
        chain
    }

    /// Returns the change files that continue `snapshot`. Those of release 0.1.0 have no digests,
    /// so they cannot be shown to fit a later release's snapshot.
    fn chain_from(&self, snapshot: &Object) -> Vec<Object> {
        self.chain(snapshot.end.position, snapshot.timeline.is_legacy)
    }

    /// Returns the position up to which change files continue from `position` without a gap.
    pub(crate) fn covered_from(&self, position: u64) -> u64 {
        self.chain(position, true).last().map_or(position, |object| object.end.position)
    }

    /// Returns the first position after `position` at which a change file starts.
    pub(crate) fn next_start(&self, position: u64) -> Option<u64> {
        let starts = self.objects.iter().filter_map(Object::start);
        starts.filter(|start| *start > position).min()
    }

    /// Returns the first position from `start` on for which two names show different states.
    pub(crate) fn fork_from(&self, start: u64) -> Option<u64> {
        let mut checks = BTreeMap::new();
        let mut forks = Vec::new();

        for object in self.objects.iter().filter(|object| object.end.position >= start) {
            let parent = match object.kind {
                Kind::Changes(parent) => Some(parent),
                Kind::Snapshot | Kind::Mark => None,
            };
            for Parent { position, check } in parent.into_iter().chain([Parent::of(object.end)]) {
                let is_comparable = position >= start && check != 0;
                let key = (position, object.end.secret());
                if is_comparable && *checks.entry(key).or_insert(check) != check {
                    forks.push(position);
                }
            }
        }
        forks.into_iter().min()
    }

    /// Removes the objects that a restore from the newest snapshot cannot reach because of a fork.
    pub(crate) fn truncate_at_fork(&mut self) {
        let newest = self.snapshots().next_back().map_or(0, |snapshot| snapshot.end.position);

        if let Some(fork) = self.fork_from(newest) {
            self.objects.retain(|object| object.end.position < fork);
        }
    }

    /// Returns the plan that gets closest to `position` from below, or `None` if all snapshots are
    /// newer.
    pub fn plan(&self, position: u64) -> Option<Plan> {
        let mut earlier = self.snapshots().rev().filter(|s| s.end.position <= position);
        let plan = self.plan_from(earlier.next()?, position);

        // During an upgrade, release 0.1.0 may have uploaded changes after a newer snapshot.
        let reaches = |plan: &Plan| plan.last().end.position >= position;
        let legacy = earlier.find(|snapshot| snapshot.timeline.is_legacy && !reaches(&plan));
        let fallback = legacy.map(|snapshot| self.plan_from(snapshot, position)).filter(reaches);
        Some(fallback.unwrap_or(plan))
    }

    fn plan_from(&self, snapshot: Object, position: u64) -> Plan {
        let mut plan = Plan { snapshot, changes: Vec::new() };
        for file in self.chain_from(&snapshot) {
            if plan.last().end.position >= position {
                break;
            }
            plan.changes.push(file);
        }
        plan
    }

    /// Returns the plan for the newest restorable state.
    pub fn newest_plan(&self) -> Option<Plan> {
        self.plan(u64::MAX)
    }

    /// Returns the restorable periods, oldest first.
    pub fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for snapshot in self.snapshots() {
            match windows.last_mut() {
                Some(window) if snapshot.end.position <= window.last.end.position => {
                    window.last = window.last.max(snapshot);
                }
                _ => {
                    let last = self.chain_from(&snapshot).pop().unwrap_or(snapshot);
                    windows.push(Window { first: snapshot, last, until_ms: 0 });
                }
            }
        }

        for window in &mut windows {
            let marks = self.marks().filter(|mark| mark.end.position == window.last.end.position);
            let unchanged_ms = marks.map(|mark| mark.time.earliest_ms).max();
            window.until_ms = window.last.time.latest_ms.max(unchanged_ms.unwrap_or(0));
        }
        windows
    }
}
