//! Reconstructs the cluster membership from the newest WAL snapshot record and the conf changes
//! after it.
//!
//! Before etcd 3.7 this was the authoritative membership; 3.7 uses the backend's `members` bucket.
//! In older data the bucket can be wrong: Go etcd 3.5.1 to 3.5.19 did not persist promotions there
//! (etcd #19557), and before 3.5.26 removed members could reappear (etcd #20967). Database
//! snapshots spread these errors to followers. A member that trusted the bucket could mistake
//! voters for learners, elect itself without them, and lose acknowledged writes.

use crate::Fatal;
use api::raft::{ConfChange, ConfChangeKind, ConfState, Entry, EntryKind};
use api::version::Version;
use api::{LogIndex, MemberId};
use std::collections::{BTreeMap, BTreeSet};
use store::{ChangeContext, Store};
use wal::{Replay, WalSnapshot};

/// Returns whether `entry` changes the membership.
pub(crate) fn is_membership_change(entry: &Entry) -> bool {
    entry.kind != EntryKind::Normal
}

/// The membership obtained by replaying conf changes. `members` maps each ID to whether it is a
/// learner.
#[derive(Clone)]
pub(crate) struct MemberSet {
    pub members: BTreeMap<MemberId, bool>,
    pub removed: BTreeSet<MemberId>,
}

impl MemberSet {
    pub fn new(conf: &ConfState) -> MemberSet {
        let voters = conf.voters.iter().map(|id| (*id, false));
        let learners = conf.learners.iter().map(|id| (*id, true));
        MemberSet { members: voters.chain(learners).collect(), removed: BTreeSet::new() }
    }

    pub fn apply(&mut self, entry: &Entry) -> Result<(), Fatal> {
        if entry.kind != EntryKind::ConfChange {
            return Ok(());
        }

        let change = ConfChange::decode(entry.data.clone()).map_err(|e| {
            Fatal::Corrupt(format!(
                "WAL entry {} contains an invalid conf change: {e}",
                entry.index
            ))
        })?;
        let id = change.node_id;
        let promotes = serde_json::from_slice::<ChangeContext>(&change.context)
            .is_ok_and(|context| context.is_promote);

        let is_member = self.members.contains_key(&id);
        let is_last_voter = self.is_voter(id) && self.voter_count() == 1;
        let is_new = !is_member && !self.removed.contains(&id);

        // Ignore the conf changes that members reject at apply time.
        match change.kind {
            ConfChangeKind::RemoveNode if !is_last_voter => {
                self.members.remove(&id);
                self.removed.insert(id);
            }
            ConfChangeKind::AddNode if promotes && is_member => {
                let is_learner = false;
                self.members.insert(id, is_learner);
            }
            ConfChangeKind::AddNode | ConfChangeKind::AddLearnerNode if !promotes && is_new => {
                let is_learner = change.kind == ConfChangeKind::AddLearnerNode;
                self.members.insert(id, is_learner);
            }
            _ => {}
        }
        Ok(())
    }

    fn is_voter(&self, id: MemberId) -> bool {
        self.members.get(&id).is_some_and(|is_learner| !is_learner)
    }

    fn voter_count(&self) -> usize {
        self.members.values().filter(|is_learner| !**is_learner).count()
    }

    pub fn conf_state(&self) -> ConfState {
        let ids = |learner| {
            self.members
                .iter()
                .filter(|(_, is_learner)| **is_learner == learner)
                .map(|(id, _)| *id)
                .collect()
        };
        ConfState { voters: ids(false), learners: ids(true), ..ConfState::default() }
    }
}

/// Corrects the backend's membership to match the WAL. Does nothing from storage version 3.7 on,
/// where the backend is authoritative.
///
/// # Errors
/// A voter is missing from the backend, so its peer URLs are unknown.
pub(crate) fn reconcile_members(
    store: &mut Store,
    snapshot: &WalSnapshot,
    replay: &Replay,
) -> Result<(), Fatal> {
    let version = store.storage_version().and_then(Version::parse);
    if version.is_some_and(|v| (v.major, v.minor) >= (3, 7)) {
        return Ok(());
    }

    let conf = match &snapshot.conf_state {
        Some(conf) => conf.clone(),
        None if snapshot.index == LogIndex(0) => ConfState::default(),
        // WAL snapshot records written before etcd 3.5 have no `ConfState`.
        None => return Ok(()),
    };

    let mut member_set = MemberSet::new(&conf);
    let applied = store.consistent_index();
    for entry in replay.entries.iter().take_while(|entry| entry.index <= applied) {
        member_set.apply(entry)?;
    }

    // Only the snapshot's voters must be in the backend, because later additions may have been
    // rejected at apply time.
    let missing = conf.voters.iter().find(|id| member_set.is_voter(**id) && !store.is_member(**id));
    if let Some(id) = missing {
        return Err(Fatal::Corrupt(format!(
            "the WAL and the database do not match: voting member {id:x} is missing from the \
             database. Restore a backup of the data directory, or restore a snapshot"
        )));
    }

    store.reconcile_members(&member_set.conf_state());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Term;

    #[test]
    fn rejected_conf_changes_leave_membership_unchanged() {
        let conf = ConfState { voters: vec![MemberId(1)], ..ConfState::default() };
        let mut member_set = MemberSet::new(&conf);
        let member = store::member_json(MemberId(2), &["http://a:1".into()], "");

        for (kind, node_id, context, voters, learners) in [
            (ConfChangeKind::RemoveNode, 1, String::new(), vec![1], vec![]),
            (ConfChangeKind::AddLearnerNode, 2, member.clone(), vec![1], vec![2]),
            (ConfChangeKind::AddNode, 2, member, vec![1], vec![2]),
            (ConfChangeKind::AddNode, 3, store::promotion_json(MemberId(3)), vec![1], vec![2]),
            (ConfChangeKind::AddNode, 2, store::promotion_json(MemberId(2)), vec![1, 2], vec![]),
            (ConfChangeKind::RemoveNode, 1, String::new(), vec![2], vec![]),
        ] {
            let change =
                ConfChange { id: 0, kind, node_id: MemberId(node_id), context: context.into() };
            let entry = Entry {
                term: Term(1),
                index: LogIndex(1),
                kind: EntryKind::ConfChange,
                data: change.encode().into(),
            };

            member_set.apply(&entry).unwrap();
            let found = member_set.conf_state();
            assert_eq!(
                (found.voters, found.learners),
                (
                    voters.into_iter().map(MemberId).collect(),
                    learners.into_iter().map(MemberId).collect()
                ),
                "{kind:?} {node_id}"
            );
        }
    }
}
