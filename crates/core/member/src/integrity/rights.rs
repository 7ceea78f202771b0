//! Answers whom this member may help to lead.

use crate::join::has_started;
use api::MemberId;
use api::pb::etcdserverpb as pb;
use serde::{Deserialize, Serialize};

/// A member's voting rights. Its [`Floor`](crate::Floor) restricts them further.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rights {
    #[default]
    #[serde(rename = "none")]
    Full,
    /// The member began with an empty log, and no leader has caught it up yet.
    Unproven,
    /// The member began empty, although a peer lists it as having run. It may have forgotten what
    /// it acknowledged.
    Forgotten,
    /// The member is alone, but this leader of a cluster with the same ID has called it.
    Called(MemberId),
    /// An operator has recovered this peer as a new cluster.
    Recovered(MemberId),
    /// An operator has told the member to serve in spite of this peer.
    Overridden(MemberId),
}

/// The cluster as a peer knows it. Go etcd serves the list too.
#[derive(Clone, Debug, Default)]
pub struct PeerView {
    pub members: Vec<pb::Member>,
    /// See [`crate::status::MemberStatus::has_unapplied_change`].
    pub has_unapplied_change: bool,
}

/// Returns whether every quorum includes `member`, so that its log has every committed entry. The
/// others may have committed an unapplied membership change, and then have a quorum of their own.
pub fn is_in_every_quorum(member: MemberId, voters: &[MemberId], has_unapplied: bool) -> bool {
    let is_one_of_two = voters.contains(&member) && voters.len() <= 2;
    if failpoint::mutant!("unappliedChangeIgnored") {
        return is_one_of_two;
    }
    is_one_of_two && !has_unapplied
}

impl Rights {
    /// Returns whether the member began empty, and has not been caught up.
    pub fn began_empty(self) -> bool {
        matches!(self, Rights::Unproven | Rights::Forgotten)
    }

    /// Returns whether the member ignores its peers and rejects clients, because its cluster
    /// evidently goes on without it.
    pub fn is_fenced(self) -> bool {
        matches!(self, Rights::Called(_) | Rights::Recovered(_))
    }

    /// Changes the rights to `next`.
    ///
    /// # Panics
    /// No event leads from the one to the other.
    pub fn change_to(&mut self, next: Rights) {
        use Rights::{Called, Forgotten, Full, Overridden, Recovered, Unproven};

        let is_allowed = match next {
            Full => *self != Full,
            Unproven => !self.began_empty(),
            Forgotten => *self == Unproven,
            Called(_) => *self == Full,
            Recovered(_) => !self.is_fenced(),
            Overridden(_) => self.is_fenced(),
        };
        assert!(is_allowed, "voting rights cannot change from {self:?} to {next:?}");
        *self = next;
    }

    /// Learns from the `view` of `peer` whether `member`, which began empty, has run before.
    /// Returns whether it may vote for that peer, or follow it.
    pub fn review(&mut self, member: MemberId, peer: MemberId, view: &PeerView) -> bool {
        if failpoint::mutant!("emptyVoterVotes") {
            return true;
        }

        let has_run = view.members.iter().any(|m| m.id == member.0 && has_started(m));
        if has_run && *self == Rights::Unproven {
            self.change_to(Rights::Forgotten);
        }

        let voters = view.members.iter().filter(|m| !m.is_learner).map(|m| MemberId(m.id));
        *self != Rights::Forgotten
            || is_in_every_quorum(peer, &Vec::from_iter(voters), view.has_unapplied_change)
    }
}
