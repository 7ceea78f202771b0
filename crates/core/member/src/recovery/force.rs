//! Implements `--force-new-cluster`, which turns a member into a single-member cluster after its
//! peers are permanently lost (etcd `bootstrapWALFromSnapshot`).
//!
//! ```text
//! WAL before   … │ committed │ tail │
//! WAL after    … │ committed        │ make this member a voter │ remove all others
//! ```
//! Entries that remove all other members are appended and marked committed. The member and cluster
//! IDs do not change. A learner is promoted first, because a configuration needs a voter.
//!
//! Go etcd discards the tail: the entries beyond the WAL's commit index. But the commit index is
//! only synced with later writes, so after a power failure the last acknowledged writes are in
//! every member's tail. The tail is therefore kept. This is safe because the client of an
//! uncommitted write got either no response or an indeterminate one. The tail is truncated only at
//! an entry that removes this member.

use crate::Fatal;
use crate::membership::changes::conf_change;
use crate::membership::member_set::MemberSet;
use api::raft::{ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState};
use api::{ClusterId, LogIndex, MemberId};
use wal::{Replay, Wal};

/// The member's identity and backend state, on top of which the WAL is replayed.
pub(crate) struct LocalState<'a> {
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    /// This member's peer URLs, used if the stored membership does not include it.
    pub peer_urls: &'a [String],
    /// The raft configuration at `index`.
    pub conf: &'a ConfState,
    /// The backend's consistent index. All entries up to it are committed.
    pub index: LogIndex,
    pub removed: bool,
}

/// Makes this member the only member of its cluster, both durably in the WAL and in `replay`.
/// Returns whether that has changed the membership.
///
/// # Errors
/// This member was removed, a conf change cannot be decoded, or the disk failed.
pub(crate) fn new_cluster(
    wal: &mut Wal,
    replay: &mut Replay,
    local: &LocalState<'_>,
) -> Result<bool, Fatal> {
    let (state, added) = plan(replay, local)?;
    let changes_membership = !added.is_empty();
    if !changes_membership && state == replay.hard_state {
        return Ok(false);
    }

    let first_added = added.first().map_or(LogIndex::MAX, |entry| entry.index);
    let kept = replay
        .entries
        .iter()
        .take_while(|entry| entry.index <= state.commit && entry.index < first_added)
        .count();
    tracing::info!(
        "local-member-id" = format!("{:x}", local.member_id),
        cluster_id = format!("{:x}", local.cluster_id),
        "wal-commit-index" = replay.hard_state.commit.0,
        "commit-index" = state.commit.0,
        "number-of-discarded-entries" = replay.entries.len() - kept,
        "forcing restart member"
    );

    wal.append(&state, &added)?;
    wal.sync()?;

    replay.entries.truncate(kept);
    replay.entries.extend(added);
    replay.hard_state = state;
    Ok(changes_membership)
}

/// Returns the new hard state and the conf change entries to append after the committed entries.
fn plan(replay: &Replay, local: &LocalState<'_>) -> Result<(HardState, Vec<Entry>), Fatal> {
    let last = replay.entries.last().map_or(local.index, |entry| entry.index);
    if replay.hard_state.commit > last {
        return Err(Fatal::Corrupt(format!(
            "--force-new-cluster: commit index {} is past the end of the WAL at {last}; use \
             another member, or restore a snapshot (etcdutl snapshot restore \
             --bump-revision=1000000000 --mark-compacted)",
            replay.hard_state.commit
        )));
    }

    let (member_set, commit) = commit_tail(replay, local)?;
    if local.removed || member_set.removed.contains(&local.member_id) {
        return Err(Fatal::Config(format!(
            "--force-new-cluster: member {:x} was removed from its cluster; use a member that was \
             not removed, or restore a snapshot (etcdutl snapshot restore \
             --bump-revision=1000000000 --mark-compacted)",
            local.member_id
        )));
    }

    // This member becomes a voter first, because a configuration needs one.
    let to_voter = voter_change(&member_set, local);
    let changes = to_voter.into_iter().chain(removals(&member_set, local.member_id));

    let state = hard_state_in_last_term(replay);
    let entry = |(offset, change): (u64, ConfChange)| Entry {
        term: state.term,
        index: commit + offset,
        kind: EntryKind::ConfChange,
        data: change.encode().into(),
    };
    let added: Vec<Entry> = (1..).zip(changes).map(entry).collect();

    let commit = added.last().map_or(commit, |entry| entry.index);
    Ok((HardState { commit, ..state }, added))
}

/// Counts the tail as committed, up to the first uncommitted entry that removes this member.
/// Returns the resulting membership and commit index.
fn commit_tail(replay: &Replay, local: &LocalState<'_>) -> Result<(MemberSet, LogIndex), Fatal> {
    let mut member_set = MemberSet::new(local.conf);
    let mut commit = replay.hard_state.commit.max(local.index);

    let unapplied = replay.entries.iter().filter(|entry| entry.index > local.index);
    for entry in unapplied {
        let is_committed = entry.index <= commit;
        let before = member_set.clone();
        member_set.apply(entry)?;
        if !is_committed && member_set.removed.contains(&local.member_id) {
            return Ok((before, commit));
        }

        commit = commit.max(entry.index);
    }

    Ok((member_set, commit))
}

/// Returns the WAL's hard state, moved to the last entry's term if that is higher. A torn write can
/// keep the entries of a new term, but lose the hard state that follows them.
fn hard_state_in_last_term(replay: &Replay) -> HardState {
    let state = replay.hard_state;
    let last_term = replay.entries.last().map_or(state.term, |entry| entry.term);

    let mut is_term_stale = last_term > state.term;
    if failpoint::mutant!("forcedEntriesKeepOldTerm") {
        is_term_stale = false;
    }

    if is_term_stale { HardState { term: last_term, vote: MemberId::NONE, ..state } } else { state }
}

fn voter_change(member_set: &MemberSet, local: &LocalState<'_>) -> Option<ConfChange> {
    let context = match member_set.members.get(&local.member_id) {
        Some(false) => return None,
        Some(true) => store::promotion_json(local.member_id),
        None => store::member_json(local.member_id, local.peer_urls, ""),
    };
    Some(conf_change(ConfChangeKind::AddNode, local.member_id, context))
}

fn removals(member_set: &MemberSet, member_id: MemberId) -> impl Iterator<Item = ConfChange> {
    let others = member_set.members.keys().copied().filter(move |id| *id != member_id);
    others.map(|id| conf_change(ConfChangeKind::RemoveNode, id, String::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Term;
    use bytes::Bytes;

    fn entry(index: u64, change: Option<(ConfChangeKind, u64)>) -> Entry {
        let kind = if change.is_some() { EntryKind::ConfChange } else { EntryKind::Normal };
        let encode = |(kind, id)| conf_change(kind, id, String::new()).encode();
        Entry {
            term: Term(2),
            index: LogIndex(index),
            kind,
            data: change.map(|(kind, id)| encode((kind, MemberId(id)))).unwrap_or_default().into(),
        }
    }

    fn replay(commit: u64, changes: &[Option<(ConfChangeKind, u64)>]) -> Replay {
        let entries = (1..).zip(changes).map(|(index, change)| entry(index, *change)).collect();
        Replay {
            metadata: Bytes::new(),
            hard_state: HardState { term: Term(3), vote: MemberId(2), commit: LogIndex(commit) },
            entries,
        }
    }

    fn conf(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState {
            voters: voters.iter().copied().map(MemberId).collect(),
            learners: learners.iter().copied().map(MemberId).collect(),
            ..ConfState::default()
        }
    }

    /// Returns the planned commit index, and each planned conf change formatted as `index kind id`.
    fn planned(replay: &Replay, conf: &ConfState, index: u64) -> (u64, Vec<String>) {
        let local = LocalState {
            member_id: MemberId(1),
            cluster_id: ClusterId(1),
            peer_urls: &[],
            conf,
            index: LogIndex(index),
            removed: false,
        };

        let (state, added) = plan(replay, &local).unwrap();
        assert_eq!((state.term, state.vote), (Term(3), MemberId(2)));

        let describe = |entry: &Entry| {
            let change = ConfChange::decode(entry.data.clone()).unwrap();
            format!("{} {:?} {}", entry.index, change.kind, change.node_id)
        };
        (state.commit.0, added.iter().map(describe).collect())
    }

    #[test]
    fn follower_appends_removal_of_all_peers() {
        let log = replay(2, &[None; 4]);
        assert_eq!(
            planned(&log, &conf(&[1, 2, 3], &[4]), 0),
            (7, vec!["5 RemoveNode 2".into(), "6 RemoveNode 3".into(), "7 RemoveNode 4".into()])
        );

        // The backend's consistent index may be ahead of the hard state's commit index.
        assert_eq!(planned(&log, &conf(&[1, 2], &[]), 3), (5, vec!["5 RemoveNode 2".into()]));
    }

    #[test]
    fn forced_entries_have_at_least_the_term_of_the_log() {
        let mut log = replay(1, &[None; 3]);
        log.entries[2].term = Term(5);
        let local = LocalState {
            member_id: MemberId(1),
            cluster_id: ClusterId(1),
            peer_urls: &[],
            conf: &conf(&[1, 2], &[]),
            index: LogIndex(0),
            removed: false,
        };

        let (state, added) = plan(&log, &local).unwrap();

        assert_eq!(added[0].term, Term(5));
        assert_eq!(state, HardState { term: Term(5), vote: MemberId::NONE, commit: LogIndex(4) });
    }

    #[test]
    fn uncommitted_self_removal_is_discarded() {
        let log = replay(1, &[None, None, Some((ConfChangeKind::RemoveNode, 1)), None]);
        assert_eq!(planned(&log, &conf(&[1, 2], &[]), 0), (3, vec!["3 RemoveNode 2".into()]));
    }

    #[test]
    fn learner_is_promoted_first() {
        let changes = vec!["1 AddNode 1".into(), "2 RemoveNode 2".into()];
        assert_eq!(planned(&replay(0, &[]), &conf(&[2], &[1]), 0), (2, changes));

        // A promotion that is committed but not yet applied is not repeated.
        let mut log = replay(1, &[Some((ConfChangeKind::AddNode, 1))]);
        log.entries[0].data =
            conf_change(ConfChangeKind::AddNode, MemberId(1), store::promotion_json(MemberId(1)))
                .encode()
                .into();
        assert_eq!(planned(&log, &conf(&[2], &[1]), 0), (2, vec!["2 RemoveNode 2".into()]));
    }

    #[test]
    fn unapplied_conf_changes_are_included() {
        let log = replay(
            3,
            &[
                Some((ConfChangeKind::AddNode, 4)),
                Some((ConfChangeKind::RemoveNode, 2)),
                Some((ConfChangeKind::AddLearnerNode, 5)),
                Some((ConfChangeKind::AddNode, 6)),
            ],
        );

        assert_eq!(
            planned(&log, &conf(&[1, 2], &[]), 0),
            (7, vec!["5 RemoveNode 4".into(), "6 RemoveNode 5".into(), "7 RemoveNode 6".into()])
        );
    }

    #[test]
    fn sole_voter_keeps_uncommitted_entries() {
        assert_eq!(planned(&replay(1, &[None; 4]), &conf(&[1], &[]), 0), (4, vec![]));
        let log = replay(1, &[None, None, Some((ConfChangeKind::AddNode, 2)), None]);
        assert_eq!(planned(&log, &conf(&[1], &[]), 0), (5, vec!["5 RemoveNode 2".into()]));
    }

    #[test]
    fn removed_member_cannot_force_new_cluster() {
        let log = replay(1, &[Some((ConfChangeKind::RemoveNode, 1))]);
        let conf = conf(&[1, 2], &[]);
        let local = LocalState {
            member_id: MemberId(1),
            cluster_id: ClusterId(1),
            peer_urls: &[],
            conf: &conf,
            index: LogIndex(0),
            removed: false,
        };

        assert!(plan(&log, &local).unwrap_err().to_string().contains("was removed"));

        let log = replay(0, &[]);
        assert!(plan(&log, &LocalState { removed: true, ..local }).is_err());
    }

    #[test]
    fn commit_index_past_the_end_of_the_wal_is_rejected() {
        let conf = &ConfState { voters: vec![MemberId(1), MemberId(2)], ..ConfState::default() };
        let local = LocalState {
            member_id: MemberId(1),
            cluster_id: ClusterId(1),
            peer_urls: &[],
            conf,
            index: LogIndex(0),
            removed: false,
        };

        for commit in [1, 2, u64::MAX] {
            assert_eq!(plan(&replay(commit, &[None]), &local).is_ok(), commit == 1);
        }
    }
}
