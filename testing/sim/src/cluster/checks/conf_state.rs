//! Checks that raft's voters and learners match the member list reported to clients.

use api::pb::etcdserverpb as pb;
use api::raft::ConfState;

/// Compares a `ConfState` with the member list at the same applied index.
///
/// # Errors
/// Fails if the voters or learners differ.
pub fn check(conf: &ConfState, members: &[pb::Member]) -> Result<(), String> {
    let listed = |is_learner: bool| {
        sorted(members.iter().filter(|m| m.is_learner == is_learner).map(|m| m.id).collect())
    };
    let configured = |ids: &[api::MemberId]| sorted(ids.iter().copied().map(u64::from).collect());

    if configured(&conf.voters) != listed(false) || configured(&conf.learners) != listed(true) {
        return Err(format!("member list {members:?} does not match ConfState {conf:?}"));
    }
    Ok(())
}

fn sorted(mut ids: Vec<u64>) -> Vec<u64> {
    ids.sort_unstable();
    ids
}
