//! Checks that raft's voters and learners match the member list reported to clients.

use api::pb::etcdserverpb as pb;
use api::raft::ConfState;

/// Compares a `ConfState` with the member list at the same applied index.
///
/// # Errors
/// Fails if the voters or learners differ.
pub fn check(conf: &ConfState, members: &[pb::Member]) -> Result<(), String> {
    let ids = |learners: bool| {
        sorted(members.iter().filter(|m| m.is_learner == learners).map(|m| m.id).collect())
    };
    match sorted(conf.voters.iter().copied().map(u64::from).collect()) == ids(false)
        && sorted(conf.learners.iter().copied().map(u64::from).collect()) == ids(true)
    {
        true => Ok(()),
        false => Err(format!("member list {members:?} does not match ConfState {conf:?}")),
    }
}

fn sorted(mut ids: Vec<u64>) -> Vec<u64> {
    ids.sort_unstable();
    ids
}
