//! Whom consensus counts as voters and learners are the members that clients are told of.

use api::pb::etcdserverpb as pb;
use api::raft::ConfState;

/// Both are of one state.
///
/// # Errors
/// They differ.
pub fn check(conf: &ConfState, members: &[pb::Member]) -> Result<(), String> {
    let ids = |learners: bool| sorted(members.iter().filter(|m| m.is_learner == learners).map(|m| m.id).collect());
    match sorted(conf.voters.clone()) == ids(false) && sorted(conf.learners.clone()) == ids(true) {
        true => Ok(()),
        false => Err(format!("members are {members:?}, ConfState says {conf:?}")),
    }
}

fn sorted(mut ids: Vec<u64>) -> Vec<u64> {
    ids.sort_unstable();
    ids
}
