//! The facts that relate timelines to each other. Each is an empty object, and never changes.

use crate::{Error, ObjectStore, Timeline, legacy, names};
use api::ClusterId;

/// A writer's statement that the history of `to` contains that of `from` up to `position`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Link {
    pub to: Timeline,
    pub from: Timeline,
    /// It may lie beyond the objects of `from`, and then also covers uploads that are on their way.
    pub position: u64,
    pub kind: LinkKind,
    /// The MAC of the data with which `to` began, or 0 if it is unknown.
    pub data: u64,
}

/// How a timeline follows another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkKind {
    /// Both have one raft log, so a restore may combine their objects.
    Continues,
    /// A new cluster was recovered from a member of the old one.
    Recovers,
    /// A new cluster was restored to this point, and so has dropped all later changes on purpose.
    Restores(RestorePoint),
}

/// The state to which a cluster was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RestorePoint {
    pub cluster_id: ClusterId,
    pub position: u64,
}

impl Link {
    /// Returns whether `to` lacks changes of `from` that the link covers.
    pub fn undoes_changes(&self) -> bool {
        let end = RestorePoint { cluster_id: self.from.cluster_id, position: self.position };
        matches!(self.kind, LinkKind::Restores(point) if point != end)
    }
}

/// An operator's decision for the timeline `kept`, against one other. A promotion writes one of
/// these for each of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Promotion {
    /// Only the promotion with the highest sequence number counts.
    pub sequence: u32,
    pub kept: Timeline,
    /// The state of `dropped` at `position` is dropped, with all states that continue it.
    pub dropped: Timeline,
    pub position: u64,
}

/// An empty object in the control directory, whose name is all its information.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Record {
    Link(Link),
    /// A running cluster has reached `position` after it saw another cluster in the store.
    Live {
        timeline: Timeline,
        position: u64,
    },
    /// A quorum had other data at `position`, so the objects that end with this `data` are void.
    Outvoted {
        timeline: Timeline,
        position: u64,
        data: u64,
    },
    Promotion(Promotion),
    /// An operator wants a snapshot. The number tells requests apart.
    SnapshotRequest(u32),
    Legacy(legacy::Record),
}

impl Record {
    /// Adds the record to `store`.
    ///
    /// # Errors
    /// The store failed.
    pub fn put(&self, store: &dyn ObjectStore) -> Result<(), Error> {
        store.put(&names::record(self), 0, &mut |_| Ok(()))?;
        Ok(())
    }
}
