//! What oxetcd processes tell each other outside of raft, through the peer port.
//!
//! Each action that needs a peer depends on a [`PeerStatus`] that the deciding member has fetched
//! itself, from the peer URL in its own member list. The messages are JSON. Unknown fields are
//! ignored, missing ones get their defaults, and any other change needs a new version in the path.

use crate::repair::successors;
use crate::{Dispute, Evidence, History, Provenance, Relation};
use api::{ClusterId, Identity, Lineage, LogIndex, LogPosition, MemberId};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;

/// The state of the process that listens at a peer URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerStatus {
    /// It has no WAL and is looking for its cluster.
    Joining {
        /// The peer URLs under which it asks to replace a member that has lost its data. The list
        /// is empty without `--autopilot`.
        replaces: Vec<String>,
    },
    /// It has data that it cannot start with.
    Repairing {
        /// The hash of the secret in its [`DatabaseRequest`].
        secret_hash: [u8; 32],
    },
    Running(Box<MemberStatus>),
    /// A process runs there, but it and the local member do not accept each other's TLS. The local
    /// member concludes this; no peer sends it.
    #[serde(skip)]
    Untrusted,
}

/// The state of a running member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    #[serde(with = "super::format::in_status")]
    pub provenance: Provenance,
    /// The last applied entry.
    pub applied: LogPosition,
    /// The last entry in the log, which may be uncommitted.
    pub last: LogPosition,
    /// The leader that the member follows, or 0 if there is none.
    pub leader: MemberId,
    /// The voters in the applied membership.
    pub voters: BTreeSet<MemberId>,
    pub digests: store::Digests,
    /// Whether the member runs with `--autopilot`.
    pub autopilot: bool,
    /// The only peer URLs with which a machine may add itself, or `None` if any machine may.
    pub joinable_urls: Option<BTreeSet<String>>,
    /// If an operator has started this cluster from this member: the last entry of the old cluster
    /// that it had.
    pub recovered_from: Option<LogPosition>,
    /// The lineage of that old cluster, if it is known.
    pub recovered_lineage: Lineage,
    pub candidacy: Candidacy,
    /// The member's `--max-learners`, if it reports it.
    pub max_learners: Option<usize>,
    /// Whether the member was started with `--replica`.
    pub is_replica: bool,
    /// With an audit log, the index of the latest database snapshot that this process has installed
    /// instead of applying entries. Otherwise 0.
    pub installed_index: LogIndex,
    /// The ID that follows from the member's `--initial-cluster` and its token, if it has one.
    /// After a restore, it differs from the cluster's ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configured_cluster: Option<ClusterId>,
    /// Whether the log has a membership change that `voters` does not reflect yet. Only a member
    /// with at most two voters reports it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unapplied_change: bool,
    /// The highest index at which a quorum of several voters had this member's state while nothing
    /// was disputed. It is not sent to peers.
    #[serde(skip)]
    pub confirmed: LogIndex,
}

/// Whether a member should be made the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Candidacy {
    /// The member's `--leader-priority`.
    pub priority: i64,
    /// Whether the member is serving, reaches a quorum and has a healthy disk.
    pub can_lead: bool,
    /// Whether the member has been the leader since its process started.
    pub has_led: bool,
}

impl PeerStatus {
    /// Returns the body of a status response.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all map keys are integers")
    }

    /// Parses the body of a status response. Returns `None` if it is invalid.
    pub fn decode(body: &[u8]) -> Option<PeerStatus> {
        serde_json::from_slice(body).ok()
    }

    /// Returns the member's status if the process is a running member.
    pub fn into_running(self) -> Option<MemberStatus> {
        match self {
            PeerStatus::Running(member) => Some(*member),
            PeerStatus::Joining { .. } | PeerStatus::Repairing { .. } | PeerStatus::Untrusted => {
                None
            }
        }
    }
}

impl MemberStatus {
    /// Returns the member's ID.
    pub fn id(&self) -> MemberId {
        self.provenance.identity.member_id
    }

    /// Returns what the member remembers of its comparisons.
    pub fn evidence(&self) -> &Evidence {
        &self.provenance.evidence
    }

    /// Returns the member's dispute with the data that `peer` has now, if there is one. A log that
    /// ends before the difference has been rolled back, possibly together with its side files.
    pub fn dispute_with(&self, peer: &MemberStatus) -> Option<Dispute> {
        let dispute = self.evidence().dispute_with(&peer.provenance)?;
        (peer.last.index >= dispute.index).then_some(dispute)
    }

    /// Returns whether only a copied database stands for the member's log, as it does after a start
    /// with a backend that was ahead of the WAL. That database may be from another history, so the
    /// member must not prevail over a quorum.
    pub fn has_unconfirmed_log(&self) -> bool {
        let is_below_floor = self.last < self.provenance.floor.position();
        is_below_floor && self.evidence().copied_at >= self.last.index
    }

    /// Compares the member's history with that of `other`.
    pub fn relation_to(&self, other: &MemberStatus) -> Relation {
        self.provenance.history.compare(self.applied, &other.provenance.history, other.applied)
    }

    /// Returns whether the member is what one or more recoveries have made of the member `former`,
    /// which had `history`.
    pub fn succeeds(&self, former: Identity, history: &History) -> bool {
        match successors(former).position(|successor| successor == self.provenance.identity) {
            // The member reports the old lineage only of its latest recovery.
            Some(0) => !history.compare_lineage(self.recovered_lineage).is_different(),
            later => later.is_some(),
        }
    }

    /// Returns the member's lineage.
    pub fn lineage(&self) -> Lineage {
        self.provenance.history.lineage
    }
}

/// The request of a damaged member for a copy of a peer's database.
///
/// The peer port may be open to anyone. The peer therefore sends its database only if the process
/// at the requester's registered peer URL has published the hash of `secret`. A process at that
/// URL would get the database from a Go etcd leader too.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseRequest {
    pub requester: Identity,
    pub lineage: Lineage,
    /// Random bytes that the requester has chosen.
    pub secret: [u8; 16],
}

api::debug_without_secrets!(DatabaseRequest { requester, lineage });

impl DatabaseRequest {
    /// Returns the body of the request.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the request has no maps")
    }

    /// Parses the body of a request. Returns `None` if it is invalid.
    pub fn decode(body: &[u8]) -> Option<DatabaseRequest> {
        serde_json::from_slice(body).ok()
    }
}

/// Returns the status of a process that requests a database with `secret`.
pub(crate) fn repairing(secret: &[u8; 16]) -> PeerStatus {
    PeerStatus::Repairing { secret_hash: Sha256::digest(secret).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_hashed_as_in_release_0_1_0() {
        let published = include_bytes!("../../testdata/v0.1.0/peers/status-repairing.json");

        assert_eq!(repairing(b"0123456789abcdef").encode(), published);
    }
}
