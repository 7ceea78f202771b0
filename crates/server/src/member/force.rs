//! Implements `--force-new-cluster`, which turns a member into a single-member cluster after its peers are permanently lost (etcd `bootstrapWALFromSnapshot`).
//!
//! ```text
//! WAL  … │ committed │ tail │  →  … │ committed, including the tail │ make this member a voter │ remove all others
//! ```
//! Entries that remove all other members are appended and marked committed. The member and cluster IDs do not change. A learner is promoted first, because a configuration needs a voter.
//!
//! Go etcd discards the tail: the entries beyond the WAL's commit index. But the commit index is only synced with later writes, so after a power failure the last acknowledged writes are in every member's tail. The tail is therefore kept. This is safe because the client of an uncommitted write got either no response or an indeterminate one. The tail is truncated only at an entry that removes this member.

use super::roll::Roll;
use crate::Fatal;
use api::raft::{ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState};
use wal::{Replay, Wal};

/// The member's identity and backend state, on top of which the WAL is replayed.
pub(super) struct Known<'a> {
    pub own: u64,
    pub cluster: u64,
    /// This member's peer URLs, used if the stored membership does not include it.
    pub peer_urls: &'a [String],
    /// The raft configuration at `index`.
    pub conf: &'a ConfState,
    /// The backend's consistent index. All entries up to it are committed.
    pub index: u64,
    pub removed: bool,
}

/// Makes this member the only member of its cluster, both durably in the WAL and in `replay`.
///
/// # Errors
/// This member was removed, a conf change cannot be decoded, or the disk failed.
pub(super) fn new_cluster(wal: &mut Wal, replay: &mut Replay, known: &Known<'_>) -> Result<(), Fatal> {
    let (state, added) = plan(replay, known)?;
    if added.is_empty() && state == replay.hard_state {
        return Ok(());
    }
    let first_added = added.first().map_or(u64::MAX, |entry| entry.index);
    let kept =
        replay.entries.iter().take_while(|entry| entry.index <= state.commit && entry.index < first_added).count();
    tracing::info!(
        "local-member-id" = format!("{:x}", known.own),
        cluster_id = format!("{:x}", known.cluster),
        "wal-commit-index" = replay.hard_state.commit,
        "commit-index" = state.commit,
        "number-of-discarded-entries" = replay.entries.len() - kept,
        "forcing restart member"
    );
    wal.append(&state, &added)?;
    wal.sync()?;
    replay.entries.truncate(kept);
    replay.entries.extend(added);
    replay.hard_state = state;
    Ok(())
}

/// Returns the new hard state and the conf change entries to append after the committed entries.
fn plan(replay: &Replay, known: &Known<'_>) -> Result<(HardState, Vec<Entry>), Fatal> {
    let mut roll = Roll::new(known.conf);
    let mut commit = replay.hard_state.commit.max(known.index);
    let unseen = replay.entries.iter().filter(|entry| entry.index > known.index);
    for entry in unseen {
        let known_to_be = entry.index <= commit;
        let before = roll.clone();
        roll.take(entry)?;
        if !known_to_be && roll.removed.contains(&known.own) {
            roll = before;
            break;
        }
        commit = commit.max(entry.index);
    }
    if known.removed || roll.removed.contains(&known.own) {
        return Err(Fatal::new(format!(
            "--force-new-cluster: member {:x} was removed from its cluster; use a member that was not removed, or restore a snapshot (etcdutl snapshot restore)",
            known.own
        )));
    }
    let changes = becoming_voter(&roll, known).into_iter().chain(removals(&roll, known.own));
    let term = replay.hard_state.term;
    let entry = |(n, change): (u64, ConfChange)| Entry {
        term,
        index: commit + n,
        kind: EntryKind::ConfChange,
        data: change.encode().into(),
    };
    let added: Vec<Entry> = (1..).zip(changes).map(entry).collect();
    let commit = added.last().map_or(commit, |entry| entry.index);
    Ok((HardState { commit, ..replay.hard_state }, added))
}

fn change(kind: ConfChangeKind, node_id: u64, context: String) -> ConfChange {
    ConfChange { id: 0, kind, node_id, context: context.into() }
}

fn becoming_voter(roll: &Roll, known: &Known<'_>) -> Option<ConfChange> {
    let context = match roll.members.get(&known.own) {
        Some(false) => return None,
        Some(true) => store::promotion_json(known.own),
        None => store::member_json(known.own, known.peer_urls, ""),
    };
    Some(change(ConfChangeKind::AddNode, known.own, context))
}

fn removals(roll: &Roll, own: u64) -> impl Iterator<Item = ConfChange> {
    let others = roll.members.keys().copied().filter(move |id| *id != own);
    others.map(|id| change(ConfChangeKind::RemoveNode, id, String::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn entry(index: u64, change: Option<(ConfChangeKind, u64)>) -> Entry {
        let kind = if change.is_some() { EntryKind::ConfChange } else { EntryKind::Normal };
        let encode = |(kind, id)| super::change(kind, id, String::new()).encode();
        Entry { term: 2, index, kind, data: change.map(encode).unwrap_or_default().into() }
    }

    fn replay(commit: u64, changes: &[Option<(ConfChangeKind, u64)>]) -> Replay {
        let entries = (1..).zip(changes).map(|(index, change)| entry(index, *change)).collect();
        Replay { metadata: Bytes::new(), hard_state: HardState { term: 3, vote: 2, commit }, entries }
    }

    fn conf(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState { voters: voters.to_vec(), learners: learners.to_vec(), ..ConfState::default() }
    }

    /// Returns the planned commit index, and each planned conf change formatted as `index kind id`.
    fn planned(replay: &Replay, conf: &ConfState, index: u64) -> (u64, Vec<String>) {
        let known = Known { own: 1, cluster: 1, peer_urls: &[], conf, index, removed: false };
        let (state, added) = plan(replay, &known).unwrap();
        assert_eq!((state.term, state.vote), (3, 2));
        let shown = |entry: &Entry| {
            let change = ConfChange::decode(entry.data.clone()).unwrap();
            format!("{} {:?} {}", entry.index, change.kind, change.node_id)
        };
        (state.commit, added.iter().map(shown).collect())
    }

    #[test]
    fn a_follower_removes_all_others_behind_what_it_has() {
        let log = replay(2, &[None; 4]);
        assert_eq!(
            planned(&log, &conf(&[1, 2, 3], &[4]), 0),
            (7, vec!["5 RemoveNode 2".into(), "6 RemoveNode 3".into(), "7 RemoveNode 4".into()])
        );
        // The backend's consistent index may be ahead of the hard state's commit index.
        assert_eq!(planned(&log, &conf(&[1, 2], &[]), 3), (5, vec!["5 RemoveNode 2".into()]));
    }

    #[test]
    fn its_own_removal_counts_only_if_it_is_known_to_be_committed() {
        let log = replay(1, &[None, None, Some((ConfChangeKind::RemoveNode, 1)), None]);
        assert_eq!(planned(&log, &conf(&[1, 2], &[]), 0), (3, vec!["3 RemoveNode 2".into()]));
    }

    #[test]
    fn a_learner_becomes_a_voter_first() {
        let changes = vec!["1 AddNode 1".into(), "2 RemoveNode 2".into()];
        assert_eq!(planned(&replay(0, &[]), &conf(&[2], &[1]), 0), (2, changes));
        // A promotion that is committed but not yet applied is not repeated.
        let mut log = replay(1, &[Some((ConfChangeKind::AddNode, 1))]);
        log.entries[0].data = super::change(ConfChangeKind::AddNode, 1, store::promotion_json(1)).encode().into();
        assert_eq!(planned(&log, &conf(&[2], &[1]), 0), (2, vec!["2 RemoveNode 2".into()]));
    }

    #[test]
    fn members_that_came_and_went_in_the_log_are_counted() {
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
    fn an_only_voter_keeps_all_that_it_has_written() {
        assert_eq!(planned(&replay(1, &[None; 4]), &conf(&[1], &[]), 0), (4, vec![]));
        let log = replay(1, &[None, None, Some((ConfChangeKind::AddNode, 2)), None]);
        assert_eq!(planned(&log, &conf(&[1], &[]), 0), (5, vec!["5 RemoveNode 2".into()]));
    }

    #[test]
    fn a_member_that_was_removed_stays_so() {
        let log = replay(1, &[Some((ConfChangeKind::RemoveNode, 1))]);
        let conf = conf(&[1, 2], &[]);
        let known = Known { own: 1, cluster: 1, peer_urls: &[], conf: &conf, index: 0, removed: false };
        assert!(plan(&log, &known).unwrap_err().to_string().contains("was removed"));
        let log = replay(0, &[]);
        assert!(plan(&log, &Known { removed: true, ..known }).is_err());
    }
}
