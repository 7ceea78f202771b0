//! Compares this member's [state digests](store::Digests) with those of the voters.
//!
//! Each member checks only itself, and stops if a quorum of voters agrees on another state. No
//! CORRUPT alarm is raised, because that would make the healthy majority reject writes. Go etcd
//! members have no digests and count as neither agreeing nor disagreeing.

use super::events::hex;
use super::{Member, Output};
use crate::{Fatal, Principal, Request};
use api::pb::etcdserverpb as pb;
use api::{LogIndex, MemberId};
use std::collections::{BTreeMap, BTreeSet};
use store::Digests;

/// The result of comparing a member's state with that of the voters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Agreement {
    /// Too few voters could be compared, and none of them differs.
    #[default]
    Unknown,
    /// A quorum had the same state at this index.
    Confirmed(LogIndex),
    /// These voters differ, but no quorum agrees on any state.
    Disputed(BTreeSet<MemberId>),
    /// A quorum agreed on another state at this index.
    Diverged(LogIndex),
}

/// The schedule and the last conclusive result of the comparison.
#[derive(Debug, Default)]
pub struct Comparison {
    /// When to fetch digests next; `u64::MAX` while a fetch is running.
    due_ms: u64,
    pub agreement: Agreement,
}

/// Decides by the newest index at which a `quorum` of `voters` agrees. `voters` includes this
/// member unless it is a learner.
fn compare(own: &Digests, voters: &BTreeMap<MemberId, Digests>, quorum: usize) -> Agreement {
    let mut differing = BTreeSet::new();
    for (index, digest) in own.iter().rev() {
        let mut votes = BTreeMap::<u64, usize>::new();
        for (id, theirs) in voters.iter().filter_map(|(id, all)| Some((*id, all.get(index)?))) {
            if theirs != digest {
                differing.insert(id);
            } else if differing.contains(&id) {
                // Agreement from before two states diverged confirms neither of them.
                continue;
            }
            *votes.entry(*theirs).or_default() += 1;
        }
        if failpoint::mutant!("anyMismatchStopsMember") && !differing.is_empty() {
            return Agreement::Diverged(*index);
        }
        match votes.into_iter().find(|(_, count)| *count >= quorum) {
            Some((winner, _)) if winner == *digest => return Agreement::Confirmed(*index),
            Some(_) => return Agreement::Diverged(*index),
            None => {}
        }
    }
    if differing.is_empty() { Agreement::Unknown } else { Agreement::Disputed(differing) }
}

impl<T> Member<T> {
    pub(super) fn tick_comparison(&mut self) {
        let is_enabled = self.config.tuning.compare_interval_ms.is_some();
        if is_enabled && self.has_peers() && self.now_ms >= self.comparison.due_ms {
            self.comparison.due_ms = u64::MAX;
            self.out.push(Output::FetchDigests);
        }
    }

    /// Handles the digests of the peers that have responded.
    pub(super) fn compare_digests(
        &mut self,
        mut members: BTreeMap<MemberId, Digests>,
    ) -> Result<(), Fatal> {
        self.comparison.due_ms = self.now_ms + self.config.tuning.compare_interval_ms.unwrap_or(0);
        let (own, voters) = (self.applied.digests(), &self.applied.conf_state().voters);
        members.insert(self.member_id, own.clone());
        members.retain(|id, _| voters.contains(id));
        let agreement = compare(&own, &members, voters.len() / 2 + 1);
        match &agreement {
            Agreement::Unknown => return Ok(()),
            Agreement::Diverged(index) if !failpoint::mutant!("divergenceIgnored") => {
                return Err(Fatal::Diverged(format!(
                    "the data of member {:x} differs from the majority's at raft index {index}",
                    self.member_id
                )));
            }
            Agreement::Disputed(peers) if agreement != self.comparison.agreement => {
                tracing::error!(
                    local_member_id = hex(self.member_id),
                    peer_ids = ?Vec::from_iter(peers.iter().map(hex)),
                    "data differs from that of peers, and no majority shows which is correct; start \
                     any stopped members, or compare the data and replace the member that is wrong"
                )
            }
            _ => {}
        }
        self.comparison.agreement = agreement;
        Ok(())
    }

    /// Handles the request of a damaged `peer` for a copy of the database. A linearizable read
    /// comes first, so that the copy contains everything that the peer has ever applied.
    pub(super) fn serve_resync(&mut self, responder: T, peer: MemberId) {
        let is_peer = peer != self.member_id && self.raft.progress().any(|(id, _)| id == peer);
        let refusal = if self.leader_term.is_none() {
            Some("this member is not the leader")
        } else if self.config.tuning.autopilot.is_none() {
            Some("the leader runs without --autopilot")
        } else if !is_peer || self.is_connected(peer, self.now_ms) {
            Some("the requester is not a stopped member of this cluster")
        } else if !matches!(self.comparison.agreement, Agreement::Confirmed(_)) {
            // Copying a divergent database would give it a majority.
            Some("no majority of oxetcd members has confirmed the leader's data")
        } else {
            None
        };
        let admitted = match refusal {
            Some(reason) => Err((responder, api::Error::Other(reason.into()))),
            None => {
                tracing::info!(
                    remote_peer_id = hex(peer),
                    "sending the database to a damaged member"
                );
                self.read(responder, &Principal::Member, Request::Snapshot(pb::SnapshotRequest {}))
            }
        };
        admitted.unwrap_or_else(|(responder, e)| self.reply(responder, Err(e)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the first of three voters with the others. Each has `(index, digest)` pairs.
    fn first_of(voters: [&[(u64, u64)]; 3]) -> Agreement {
        let digests =
            voters.map(|all| Digests::from_iter(all.iter().map(|(i, d)| (LogIndex(*i), *d))));
        compare(&digests[0], &(1..).map(MemberId).zip(digests.clone()).collect(), 2)
    }

    #[test]
    fn only_the_minority_has_diverged() {
        assert_eq!(first_of([&[(8, 1)], &[(8, 2)], &[(8, 1)]]), Agreement::Confirmed(LogIndex(8)));
        assert_eq!(
            first_of([&[(8, 1), (9, 3)], &[(8, 2), (9, 4)], &[(8, 2)]]),
            Agreement::Diverged(LogIndex(8))
        );
    }

    #[test]
    fn different_indexes_are_not_compared() {
        assert_eq!(first_of([&[(7, 1)], &[(8, 2)], &[(8, 2)]]), Agreement::Unknown);
    }

    #[test]
    fn earlier_agreement_does_not_resolve_a_dispute() {
        let disputed = Agreement::Disputed([MemberId(2)].into());
        assert_eq!(first_of([&[(8, 1), (9, 2)], &[(8, 1), (9, 3)], &[]]), disputed);
    }
}
