//! Decides how a cluster that has lost its quorum is recovered (`etcdctl cluster recover`).
//!
//! No member can know that its peers are gone for good, so only an operator starts a recovery. The
//! member checks everything that it can see, once when it is asked and again with the next statuses
//! of its peers. It then stops with an [`AcceptedOrder`], which its process carries out.

use crate::context::{Context, context};
use crate::integrity::comparison::Comparison;
use crate::repair::{AcceptedOrder, Order, OrderKind, RecoveryRole, successor_id};
use crate::status::{MemberStatus, PeerStatus};
use crate::{Fatal, Member, Response};
use api::pb::etcdserverpb::Member as MemberInfo;
use api::pb::oxetcdpb::{Assessment, MemberReport};
use api::{Identity, LogPosition, MemberId};
use std::cmp::Reverse;

/// What runs at a member's peer URL.
enum PeerCondition<'a> {
    /// The member, with this history.
    Survivor(&'a MemberStatus),
    /// The member, after it has been recovered as a new cluster.
    Successor(&'a MemberStatus),
    /// Nothing that has data to offer. The text describes it.
    Absent(&'static str),
    /// Something whose data cannot be ranked. The text describes it, and gives the remedy.
    Incomparable(&'static str),
}

/// Returns the survivor with the most complete log, which is a replica only if no other has as
/// much. All survivors choose the same one.
fn choose<'a>(survivors: &[&'a MemberStatus]) -> Option<&'a MemberStatus> {
    survivors
        .iter()
        .copied()
        .max_by_key(|survivor| (survivor.last, !survivor.is_replica, Reverse(survivor.id())))
}

/// Returns two survivors that dispute each other's data.
fn find_dispute(survivors: &[&MemberStatus]) -> Option<(MemberId, MemberId)> {
    survivors.iter().find_map(|survivor| {
        let opponent = survivors.iter().find(|other| survivor.dispute_with(other).is_some())?;
        Some((survivor.id(), opponent.id()))
    })
}

/// Returns why `survivor` must not rejoin a cluster that was recovered with the entries up to
/// `recovered_from`, if it has later ones.
fn describe_newer_entries(survivor: &MemberStatus, recovered_from: LogPosition) -> Option<String> {
    if survivor.last <= recovered_from {
        return None;
    }

    Some(format!(
        "the log of member {:x} ends at {}, but the cluster was recovered at {recovered_from}, so it \
         may have acknowledged writes that the new cluster lacks. Stop it, and move its data \
         directory away. To read those writes, start a member on the result of etcdutl recover DIR \
         --data-dir COPY",
        survivor.id(),
        survivor.last
    ))
}

/// Returns what runs at the peer URL of `member`, according to the last fetch of statuses.
fn classify_peer<'a>(
    cx: Context,
    comparison: &'a Comparison,
    own: &'a MemberStatus,
    member: &MemberInfo,
) -> PeerCondition<'a> {
    let id = MemberId(member.id);
    if id == cx.member_id {
        return PeerCondition::Survivor(own);
    }

    let peer = match comparison.response(id) {
        Some(PeerStatus::Running(peer)) => peer,
        Some(PeerStatus::Joining { .. }) => return PeerCondition::Absent("has no data"),
        Some(PeerStatus::Repairing { .. }) => {
            return PeerCondition::Incomparable(
                "is being repaired, and may have the newest entries; wait for the repair, or \
                 stop that member. If the repair waits although a quorum runs, see etcdctl \
                 check doctor",
            );
        }
        Some(PeerStatus::Untrusted) if failpoint::mutant!("untrustedPeerIsLost") => {
            return PeerCondition::Absent("does not respond");
        }
        Some(PeerStatus::Untrusted) => {
            return PeerCondition::Incomparable(
                "is running and may have a quorum, but TLS between the members fails; see etcdctl \
                 check doctor, or stop the process at its peer URL if that is not the member",
            );
        }
        None if cx.is_connected(id, cx.now_ms) => {
            return PeerCondition::Incomparable(
                "is connected but reports no status; if it runs Go etcd, stop the survivors \
                 and run etcdutl recover",
            );
        }
        None => return PeerCondition::Absent("does not respond"),
    };

    let expected = Identity { member_id: id, ..cx.identity() };
    let successor = Identity { cluster_id: successor_id(expected), ..expected };

    if peer.provenance.identity == successor {
        PeerCondition::Successor(peer)
    } else if peer.succeeds(expected, &own.provenance.history) {
        PeerCondition::Incomparable(
            "has been recovered more than once; move this member's data directory away, and let it \
             join that cluster",
        )
    } else if peer.provenance.identity != expected {
        PeerCondition::Absent("has been replaced at its peer URL")
    } else if own.relation_to(peer).is_different() {
        PeerCondition::Incomparable(
            "has a different history; stop the members whose history you do not want to keep",
        )
    } else {
        PeerCondition::Survivor(peer)
    }
}

/// Returns why the cluster must not be recovered now. `incomparable` describes a peer whose data
/// cannot be ranked, if there is one.
fn find_recovery_obstacle(
    cx: Context,
    comparison: &Comparison,
    assessment: &Assessment,
    survivors: &[&MemberStatus],
    incomparable: Option<String>,
) -> Option<String> {
    if assessment.leader != 0 {
        return Some(format!("member {:x} leads the cluster", assessment.leader));
    }
    if !cx.has_peers() && !assessment.wait.is_empty() {
        return Some(assessment.wait.clone());
    }
    if !cx.is_leaderless() || !comparison.has_fetched() {
        return Some("an election may still be in progress; try again in a few seconds".into());
    }
    if assessment.successor != 0 {
        return None;
    }
    if incomparable.is_some() {
        return incomparable;
    }

    if let Some((survivor, opponent)) = find_dispute(survivors) {
        return Some(format!(
            "members {survivor:x} and {opponent:x} have different data; compare them, and stop \
             the one that is wrong"
        ));
    }

    let voters = &cx.applied.conf_state().voters;
    let running = || survivors.iter().filter(|survivor| voters.contains(&survivor.id()));
    let best_log = running().map(|voter| voter.last).max().unwrap_or_default();
    let votes = running().filter(|voter| best_log >= voter.provenance.floor.position()).count();
    let has_quorum = votes > voters.len() / 2;
    if has_quorum && assessment.lost_index == 0 {
        if !assessment.wait.is_empty() {
            return Some(assessment.wait.clone());
        }
        return Some(
            "a quorum of the members is running; see their logs for why they elect no leader"
                .into(),
        );
    }

    None
}

/// Checks that `assessment` allows a recovery in which this member has `role`.
fn check_role(cx: Context, assessment: Assessment, role: RecoveryRole) -> Result<(), String> {
    if !assessment.obstacle.is_empty() {
        return Err(assessment.obstacle);
    }

    let is_recovered = assessment.successor != 0;
    match role {
        RecoveryRole::NewCluster if is_recovered => {
            Err(format!("a peer has already been recovered as {:x}", assessment.successor))
        }
        RecoveryRole::NewCluster if assessment.chosen != cx.member_id.0 => {
            Err(format!("member {:x} is the most complete survivor", assessment.chosen))
        }
        RecoveryRole::Rejoin if !is_recovered => Err("no peer has been recovered".into()),
        RecoveryRole::Rejoin if !assessment.can_rejoin => {
            Err("this member has neither --autopilot nor --join".into())
        }
        RecoveryRole::NewCluster | RecoveryRole::Rejoin => Ok(()),
    }
}

impl<T> Member<T> {
    /// Reports which members survive, and whether the cluster can be recovered from them.
    pub fn assess_recovery(&self) -> Assessment {
        let own = self.peer_status();
        let mut assessment = Assessment {
            header: Some(self.applied.header()),
            can_rejoin: self.config.tuning.joins_by_itself,
            is_pending: self.recovery_order.is_some(),
            wait: self.wait().map(|wait| wait.to_string()).unwrap_or_default(),
            ..Assessment::default()
        };

        // Report on each member.
        let mut survivors = Vec::new();
        let mut incomparable = None;
        let mut recovered_from = None;
        for member in self.applied.members() {
            if member.id == self.member_id.0 {
                let moved_to = self.peer_flags.moved_to(&member.peer_ur_ls);
                assessment.moved_to = moved_to.unwrap_or_default().to_vec();
            }

            let mut report = MemberReport::default();
            match classify_peer(context!(self), &self.comparison, &own, &member) {
                PeerCondition::Survivor(status) => {
                    report.last_term = status.last.term.0;
                    report.last_index = status.last.index.0;
                    survivors.push(status);
                }
                PeerCondition::Successor(status) => {
                    report.problem = "has been recovered".into();
                    assessment.successor = status.provenance.identity.cluster_id.0;
                    recovered_from = status.recovered_from;
                }
                PeerCondition::Absent(problem) => report.problem = problem.into(),
                PeerCondition::Incomparable(problem) => {
                    report.problem = "cannot be compared".into();
                    incomparable = Some(format!("member {:x} {problem}", member.id));
                }
            }
            assessment.members.push(MemberReport { member: Some(member), ..report });
        }

        // Entries are lost if a position that is known to have existed is beyond the chosen log.
        if let Some(chosen) = choose(&survivors) {
            let floors = survivors.iter().map(|survivor| survivor.provenance.floor.position());
            let last_lost = floors.filter(|floor| *floor > chosen.last).max();
            assessment.chosen = chosen.id().0;
            assessment.lost_index = last_lost.map_or(0, |position| position.index.0);
        }

        // `MemberId::NONE` is the lowest ID, so this finds a leader if any survivor knows one.
        let leaders = survivors.iter().map(|survivor| survivor.leader);
        assessment.leader = leaders.fold(own.leader, MemberId::max).0;

        let obstacle = find_recovery_obstacle(
            context!(self),
            &self.comparison,
            &assessment,
            &survivors,
            incomparable,
        );
        let obstacle = obstacle.or_else(|| describe_newer_entries(&own, recovered_from?));
        assessment.obstacle = obstacle.unwrap_or_default();
        assessment
    }

    /// Responds with the assessment, after it has accepted the operator's `order` if there is one.
    pub(crate) fn serve_recovery(&mut self, responder: T, order: Option<Order>) {
        if let Some(order) = order
            && let Err(reason) = self.accept_order(order)
        {
            return self.reply(responder, Err(api::Error::Other(reason.into())));
        }

        let assessment = Box::new(self.assess_recovery());
        self.reply(responder, Ok(Response::Recovery(assessment)));
    }

    fn accept_order(&mut self, order: Order) -> Result<(), String> {
        if order.member != self.identity() {
            return Err("cannot recover: the request is meant for another member or cluster".into());
        }

        match order.kind {
            OrderKind::Resume => self.resume().map_err(|reason| format!("cannot resume: {reason}")),
            OrderKind::Recover(role) => {
                check_role(context!(self), self.assess_recovery(), role)
                    .map_err(|reason| format!("cannot recover: {reason}"))?;
                self.recovery_order = Some(role);
                Ok(())
            }
        }
    }

    /// Stops the member to carry out an accepted order, unless the latest statuses contradict it.
    pub(crate) fn act_on_recovery_order(&mut self) -> Result<(), Fatal> {
        let Some(role) = self.recovery_order.take() else { return Ok(()) };
        let order =
            AcceptedOrder { member: self.identity(), role, last: self.raft.last_position() };

        match check_role(context!(self), self.assess_recovery(), role) {
            Ok(()) => Err(Fatal::Recovering(order)),
            Err(reason) => {
                tracing::warn!(reason, "canceled the recovery of the cluster");
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_chosen_only_if_it_has_more_entries() {
        let voter = MemberStatus::default();
        let mut replica = MemberStatus { is_replica: true, ..MemberStatus::default() };
        assert_eq!(choose(&[&voter, &replica]), Some(&voter));

        replica.last.index += 1;
        assert_eq!(choose(&[&voter, &replica]), Some(&replica));
    }
    use api::{LogIndex, Term};

    fn survivor(id: u64, term: u64, index: u64) -> MemberStatus {
        let last = LogPosition { term: Term(term), index: LogIndex(index) };
        let mut status = MemberStatus { last, ..MemberStatus::default() };
        status.provenance.identity.member_id = MemberId(id);
        status
    }

    #[test]
    fn later_term_beats_longer_log_and_ties_are_stable() {
        let deposed_leader = survivor(1, 2, 90);
        let second = survivor(2, 3, 50);
        let third = survivor(3, 3, 50);

        for order in [[&deposed_leader, &second, &third], [&third, &second, &deposed_leader]] {
            assert_eq!(choose(&order), Some(&second));
        }
    }

    #[test]
    fn dispute_counts_only_between_survivors() {
        let mut first = survivor(1, 2, 9);
        first.provenance.evidence.dispute(&survivor(2, 2, 9).provenance, LogIndex(5));

        assert_eq!(find_dispute(&[&first, &survivor(3, 2, 9)]), None);
        assert_eq!(find_dispute(&[&survivor(2, 2, 9), &first]), Some((MemberId(1), MemberId(2))));
    }
}
