//! Derives restore points and retention from the names of a backup's objects. None of this needs
//! their contents or a decryption key.

use api::{ClusterId, Revision};
use std::collections::BTreeSet;
use store::capture::Point;

/// The bits of a cluster ID that a cluster restored from a backup inherits.
const FAMILY_MASK: u64 = !0 << 32;
/// The revision bump that etcd's documentation recommends.
const RECOMMENDED_BUMP: i64 = 1_000_000_000;

/// The name of one cluster's backup within a store. Newer timelines sort last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timeline {
    /// Unix time in milliseconds.
    pub created_ms: u64,
    pub cluster_id: ClusterId,
    /// Whether a client made the backup, in which case positions are revisions.
    pub is_external: bool,
    pub nonce: u32,
}

impl Timeline {
    /// Returns whether `cluster` can be this timeline's cluster, or be related to it by restores.
    pub fn is_related_to(&self, cluster: ClusterId) -> bool {
        (self.cluster_id.0 ^ cluster.0) & FAMILY_MASK == 0
    }

    /// Returns an ID for a cluster that is restored from this timeline. It differs from the old ID,
    /// so that the new members reject surviving old ones.
    pub fn successor_id(&self, random: u64) -> ClusterId {
        related_cluster_id(self.cluster_id, random)
    }
}

/// Returns an ID that differs from that of `cluster`, and whose backup continues that cluster's.
pub(crate) fn related_cluster_id(cluster: ClusterId, random: u64) -> ClusterId {
    ClusterId(cluster.0 ^ (random & !FAMILY_MASK).max(1))
}

/// A database snapshot or a change file. Objects sort by the position at which they end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// The state that the object leads to.
    pub end: Point,
    /// Unix time in milliseconds at which the uploader had that state.
    pub time_ms: u64,
    /// For a change file, the position before its first change. `None` for a snapshot.
    pub start: Option<u64>,
    pub is_encrypted: bool,
    /// Stored size in bytes.
    pub size: u64,
}

impl Object {
    pub fn is_snapshot(&self) -> bool {
        self.start.is_none()
    }
}

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Latest,
    /// The last state with this revision. Leases and users can change without a new revision.
    Revision(Revision),
    /// The last state at or before this Unix time in milliseconds.
    Time(u64),
}

impl Target {
    /// Returns whether a change that led to `point` at `time_ms` is part of the target state.
    pub fn includes(self, point: Point, time_ms: u64) -> bool {
        match self {
            Target::Latest => true,
            Target::Revision(revision) => point.revision <= revision,
            Target::Time(limit_ms) => time_ms <= limit_ms,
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
}

/// The objects of one timeline.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub objects: BTreeSet<Object>,
}

impl Catalog {
    /// Returns the snapshots, oldest first.
    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = Object> {
        self.objects.iter().copied().filter(Object::is_snapshot)
    }

    /// Returns the change files that continue from `position` without a gap, in replay order.
    fn chain(&self, mut position: u64) -> impl Iterator<Item = Object> {
        // Files are sorted by their end, so one pass suffices: a later file that bridges the gap
        // before a skipped file also covers the skipped file.
        self.objects.iter().copied().filter(move |object| {
            let continues =
                object.start.is_some_and(|start| (start..object.end.position).contains(&position));
            if continues {
                position = object.end.position;
            }
            continues
        })
    }

    /// Returns the position up to which change files continue from `position` without a gap.
    pub fn covered_from(&self, position: u64) -> u64 {
        self.chain(position).last().map_or(position, |object| object.end.position)
    }

    /// Returns the first position after `position` at which a change file starts.
    pub fn next_start(&self, position: u64) -> Option<u64> {
        self.objects
            .iter()
            .filter_map(|object| object.start)
            .filter(|start| *start > position)
            .min()
    }

    /// Returns the restorable periods, oldest first.
    pub fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for first in self.snapshots() {
            match windows.last_mut().filter(|w| first.end.position <= w.last.end.position) {
                Some(window) => window.last = window.last.max(first),
                None => {
                    let last = self.chain(first.end.position).last().unwrap_or(first);
                    windows.push(Window { first, last });
                }
            }
        }
        windows
    }

    /// Returns the plan that gets closest to `target`, or `None` if all snapshots are too new.
    pub fn plan(&self, target: Target) -> Option<Plan> {
        let includes = |object: &Object| target.includes(object.end, object.time_ms);
        let snapshot = self.snapshots().rfind(includes)?;
        let mut needs_more = true;
        let changes = self.chain(snapshot.end.position);
        let changes = changes.take_while(|file| std::mem::replace(&mut needs_more, includes(file)));
        Some(Plan { snapshot, changes: changes.collect() })
    }

    /// Returns whether `plan` gets all the way to `target`. A time after the newest object means
    /// the latest state, because an idle cluster uploads nothing.
    pub fn reaches(&self, plan: &Plan, target: Target) -> bool {
        let last = plan.last();
        let is_latest = self.objects.last().is_some_and(|o| o.end.position == last.end.position);
        match target {
            Target::Latest => is_latest,
            Target::Revision(revision) => last.end.revision >= revision,
            Target::Time(time_ms) => is_latest || last.time_ms >= time_ms,
        }
    }

    /// Returns the objects that no restore to `cutoff_ms` or later needs. They never include the
    /// newest snapshot. Snapshots come first, so that an interrupted deletion never leaves a
    /// snapshot without its change files.
    pub fn expired(&self, cutoff_ms: u64) -> Vec<Object> {
        let Some(kept) = self.snapshots().take_while(|s| s.time_ms <= cutoff_ms).last() else {
            return Vec::new();
        };
        let is_unneeded = |file: &Object| match failpoint::mutant!("backupRetentionTooEager") {
            true => file.time_ms <= cutoff_ms,
            false => file.end.position <= kept.end.position,
        };
        let changes = self.objects.iter().copied().filter(|o| !o.is_snapshot() && is_unneeded(o));
        self.snapshots().take_while(|snapshot| *snapshot < kept).chain(changes).collect()
    }
}

/// Returns the first revision of a cluster that is restored at Unix time `now_ms`. `newest` holds
/// the newest object of each timeline in the store.
///
/// The result is normally the time in microseconds. No cluster issues a million revisions per
/// second, so that exceeds the revisions of the old cluster and of every earlier restore, even one
/// that left no trace in the store. It stays below 2^53, the limit of JSON clients, until 2255.
pub fn revision_after_restore(now_ms: u64, newest: impl Iterator<Item = Object>) -> Revision {
    let micros = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(1000);
    let now = micros(now_ms);
    let reachable =
        |o: Object| o.end.revision.0.saturating_add(micros(now_ms.saturating_sub(o.time_ms)));
    // Revisions are ahead of the clock after a huge `--bump-revision`, or if the clock is wrong.
    // Count from the backup then, with a margin.
    let ahead = newest.map(reachable).filter(|revision| *revision >= now).max();
    Revision(ahead.map_or(now, |revision| revision.saturating_add(RECOMMENDED_BUMP)))
}
