//! The checks that protect the quorum before a membership change is proposed. They apply to
//! operators and to automatic changes alike.
//!
//! Without `--strict-reconfig-check`, only the progress of a learner is checked.

use crate::Request;
use crate::context::Context;
use crate::text::hex;
use api::{LogIndex, MemberId};
use tracing::{error, warn};

/// Percentage of the leader's log that a learner must have before it can be promoted (etcd
/// `readyPercentThreshold`).
const READY_PERCENT: u64 = 90;

/// Returns the size of a majority of `voters`.
fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Checks that a quorum is running and healthy with one more voter. A learner only needs the
/// healthy part.
pub(super) fn check_add(cx: Context, learner: bool) -> Result<(), api::Error> {
    if !cx.config.strict_reconfig_check {
        return Ok(());
    }

    let voters = cx.voters();
    let started = voters.iter().filter(|m| !m.name.is_empty()).count();
    let new_quorum = quorum(voters.len() + 1);

    // Exempt a single-voter cluster, such as a restored one, from the quorum check below.
    // Otherwise it could never add a second voter.
    let is_single_voter = started == 1 && voters.len() == 1;
    if !learner && !is_single_voter && started < new_quorum {
        return Err(api::Error::MemberNotEnoughStarted);
    }

    if voters.len() > 1 && cx.count_healthy(&voters) < new_quorum {
        return Err(api::Error::Unhealthy);
    }
    Ok(())
}

/// Checks that a quorum is running and healthy without the member `id`.
pub(super) fn check_remove(cx: Context, id: MemberId) -> Result<(), api::Error> {
    let voters = cx.voters();
    let is_voter = |id| voters.iter().any(|m| MemberId(m.id) == id);
    if !cx.config.strict_reconfig_check || !is_voter(id) {
        return Ok(());
    }

    let remaining: Vec<_> = voters.iter().filter(|m| MemberId(m.id) != id).cloned().collect();
    let new_quorum = quorum(remaining.len());
    let started = remaining.iter().filter(|m| !m.name.is_empty()).count();
    if started < new_quorum {
        return Err(api::Error::MemberNotEnoughStarted);
    }

    // Removing a member that is down cannot break the active quorum.
    if id != cx.member_id && !cx.active_since.contains_key(&id) {
        return Ok(());
    }

    if cx.count_healthy(&remaining) < new_quorum {
        return Err(api::Error::Unhealthy);
    }
    Ok(())
}

/// Checks that the learner `id` has caught up, and that a quorum is running with it as a voter.
pub(super) fn check_promote(cx: Context, id: MemberId) -> Result<(), api::Error> {
    check_learner_ready(cx, id)?;

    let voters = cx.voters();
    let started = voters.iter().filter(|m| !m.name.is_empty()).count();
    // Count the learner as a started voter in the new configuration.
    if cx.config.strict_reconfig_check && started + 1 < quorum(voters.len() + 1) {
        return Err(api::Error::MemberNotEnoughStarted);
    }
    Ok(())
}

/// Checks that the learner has caught up enough to be promoted. Only the leader has this
/// information.
fn check_learner_ready(cx: Context, id: MemberId) -> Result<(), api::Error> {
    let matched = |peer: MemberId| {
        cx.raft.progress().find(|(id, _)| *id == peer).map(|(_, progress)| progress.match_index)
    };
    let Some(learner) = matched(id) else { return Err(api::Error::MemberNotFound) };
    let leader = matched(cx.member_id).unwrap_or(LogIndex(0));

    let is_behind = u128::from(learner.0) * 100 < u128::from(leader.0) * u128::from(READY_PERCENT);
    if is_behind || cx.is_stalled(id) {
        return Err(api::Error::LearnerNotReady);
    }
    Ok(())
}

/// Logs why a check refused a membership request, in Go etcd's words, on which its tests match.
pub(super) fn log_rejected_change(cx: Context, request: &Request, error: &api::Error) {
    use crate::Request::{MemberAdd, MemberPromote, MemberRemove};
    use api::Error::{LearnerNotReady, MemberNotEnoughStarted, Unhealthy};

    let local_member_id = hex(cx.member_id);
    let added = |r: &api::pb::etcdserverpb::MemberAddRequest| {
        format!("{{PeerURLs:[{}] IsLearner:{}}}", r.peer_ur_ls.join(" "), r.is_learner)
    };

    match (request, error) {
        (MemberAdd(r), MemberNotEnoughStarted) => warn!(
            local_member_id,
            requested_member_add = added(r),
            %error,
            "rejecting member add request; not enough healthy members"
        ),
        (MemberAdd(r), Unhealthy) => warn!(
            local_member_id,
            requested_member_add = added(r),
            %error,
            "rejecting member add request; local member has not been connected to majority peers, reconfigure \
             breaks active quorum"
        ),
        (MemberRemove(r), MemberNotEnoughStarted) => warn!(
            local_member_id,
            requested_member_remove_id = hex(MemberId(r.id)),
            %error,
            "rejecting member remove request; not enough healthy members"
        ),
        (MemberRemove(r), Unhealthy) => warn!(
            local_member_id,
            requested_member_remove = hex(MemberId(r.id)),
            active_peers = cx.count_healthy(&cx.voters()),
            %error,
            "rejecting member remove request; local member has not been connected to all peers, reconfigure breaks \
             active quorum"
        ),
        // The log field is named `requested_member_remove_id` even for a promotion, to match Go
        // etcd.
        (MemberPromote(r), MemberNotEnoughStarted) => warn!(
            local_member_id,
            requested_member_remove_id = hex(MemberId(r.id)),
            %error,
            "rejecting member promote request; not enough healthy members"
        ),
        (MemberPromote(r), LearnerNotReady) => {
            let matched = |id| {
                cx.raft
                    .progress()
                    .find(|(peer, _)| *peer == id)
                    .map_or(LogIndex(0), |(_, progress)| progress.match_index)
            };
            let learner_index = matched(MemberId(r.id));
            let leader_index = matched(cx.member_id).max(LogIndex(1));

            error!(
                learner_ready_percent = learner_index.0 as f64 / leader_index.0 as f64,
                ready_percent_threshold = READY_PERCENT as f64 / 100.0,
                "rejecting promote learner: learner is not ready"
            );
        }
        _ => {}
    }
}
