//! What the names of a timeline's objects say about the states that can be restored.

use crate::TimeRange;
use api::ClusterId;
use std::collections::{BTreeMap, BTreeSet};
use store::capture::Point;

/// A directory of objects that one running cluster has written. Later timelines sort last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timeline {
    /// One more than the highest number that the store had when the timeline was claimed.
    pub number: u32,
    pub cluster_id: ClusterId,
    pub nonce: u32,
}

impl Timeline {
    /// Returns whether `cluster` can be this timeline's cluster, or be related to it by restores.
    pub fn is_related_to(&self, cluster: ClusterId) -> bool {
        self.cluster_id.is_related_to(cluster)
    }
}

/// The state that a change file continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub position: u64,
    /// See [`Point::fingerprint`].
    pub fingerprint: u64,
}

impl Link {
    /// Returns the link to `point`.
    pub fn to(point: Point) -> Link {
        Link { position: point.position, fingerprint: point.fingerprint }
    }
}

/// What an object holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A whole database.
    Snapshot,
    /// The changes after this parent.
    Changes(Link),
    /// Nothing. Its name says how far the backup had come, so that a restore notices if the newest
    /// objects are lost, and knows until when an idle cluster was unchanged.
    Mark,
}

/// An object of a timeline. Objects sort by the position at which they end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// The state that the object leads to.
    pub end: Point,
    pub timeline: Timeline,
    /// For a change file, the range that contains the times of all its changes. For the other
    /// kinds, the changes up to `end` were made before the range's end, and all later changes after
    /// its start.
    pub time: TimeRange,
    pub kind: Kind,
    /// For how many milliseconds uploaders had been running at this URL. See
    /// [`Retention`](crate::upload::Retention).
    pub uptime_ms: u64,
    /// The hash that identifies the term of `end`, or 0 if it is unknown. If that term has had no
    /// request yet, it is the hash of the last one that had. See [`member::History::term_hash`].
    pub term_hash: u32,
    /// Identifies the keys that the object was encrypted and authenticated with, or 0 for none.
    pub key_id: u32,
    pub is_encrypted: bool,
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

/// The objects of one history: those of a timeline, and possibly of the timelines that it
/// continues.
#[derive(Clone, Debug, Default)]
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
    fn chain(&self, mut position: u64) -> Vec<Object> {
        // Files are sorted by their end, so one pass suffices: a later file that bridges the gap
        // before a skipped file also covers the skipped file.
        let mut chain = Vec::new();
        for object in &self.objects {
            let Some(start) = object.start() else { continue };
            if start <= position && position < object.end.position {
                position = object.end.position;
                chain.push(*object);
            }
        }
        chain
    }

    /// Returns the position up to which change files continue from `position` without a gap.
    pub(crate) fn covered_from(&self, position: u64) -> u64 {
        self.chain(position).last().map_or(position, |object| object.end.position)
    }

    /// Returns the first position after `position` at which a change file starts.
    pub(crate) fn next_start(&self, position: u64) -> Option<u64> {
        let starts = self.objects.iter().filter_map(Object::start);
        starts.filter(|start| *start > position).min()
    }

    /// Returns the first position from `start` on for which two names show different states.
    pub(crate) fn fork_from(&self, start: u64) -> Option<u64> {
        let mut fingerprints = BTreeMap::new();
        let mut forks = Vec::new();

        for object in self.objects.iter().filter(|object| object.end.position >= start) {
            let parent = match object.kind {
                Kind::Changes(parent) => Some(parent),
                Kind::Snapshot | Kind::Mark => None,
            };
            for Link { position, fingerprint } in parent.into_iter().chain([Link::to(object.end)]) {
                let is_comparable = position >= start && fingerprint != 0;
                if is_comparable
                    && *fingerprints.entry(position).or_insert(fingerprint) != fingerprint
                {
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
        let snapshot = self.snapshots().rfind(|snapshot| snapshot.end.position <= position)?;

        let mut plan = Plan { snapshot, changes: Vec::new() };
        for file in self.chain(snapshot.end.position) {
            if plan.last().end.position >= position {
                break;
            }
            plan.changes.push(file);
        }
        Some(plan)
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
                    let last = self.chain(snapshot.end.position).pop().unwrap_or(snapshot);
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
