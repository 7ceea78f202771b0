//! Lets a cluster find its members again after their peer URLs have changed.
//!
//! A peer URL is replicated state, so changing it needs a quorum, which needs working URLs.
//! `etcdutl readdress` breaks that circle with a local hint, `member/moves`: the member dials its
//! peers' new URLs as well as the stored ones. Once it has a leader, it proposes an ordinary update
//! of its own URLs. A hint ends when the stored URLs change, so the member lists never differ.

use super::changes::conf_change;
use crate::format::{self, Stored};
use crate::text::hex;
use crate::{Fatal, Layout, Member, WalTask};
use api::pb::etcdserverpb as pb;
use api::raft::ConfChangeKind;
use api::{ClusterId, LogIndex, MemberId};
use disk::SharedDisk;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The members whose peer URLs have changed, but are not yet updated in the member list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    pub members: BTreeMap<MemberId, Move>,
}

/// The change of one member's peer URLs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The URLs that the files had for the member. The move is pending while it has only those.
    pub from: BTreeSet<String>,
    /// The new URLs, sorted.
    pub to: Vec<String>,
}

impl Moves {
    /// Reads the file in `layout`, which need not exist.
    ///
    /// # Errors
    /// The disk failed, or the file is damaged or has a newer format.
    pub fn load(disk: &SharedDisk, layout: &Layout) -> Result<Moves, Fatal> {
        match format::read(disk, &layout.moves(), format::parse)? {
            Stored::Intact(moves) => Ok(moves),
            Stored::Missing => Ok(Moves::default()),
            Stored::Damaged => Err(Fatal::Config(format!(
                "{} is damaged; run etcdutl readdress again, or delete the file",
                layout.moves().display()
            ))),
        }
    }

    /// Durably replaces the file in `layout`, or removes it if no member has moved.
    ///
    /// # Errors
    /// The disk failed.
    pub fn save(&self, disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        match self.members.is_empty() {
            true => format::remove(disk, &layout.moves()),
            false => format::write(disk, &layout.moves(), self),
        }
    }

    /// Returns the new URLs of member `id`, if its `stored` ones are still to be updated.
    pub fn pending(&self, id: MemberId, stored: &[String]) -> Option<&[String]> {
        let Move { from, to } = self.members.get(&id)?;
        (stored != to && stored.iter().all(|url| from.contains(url))).then_some(to)
    }

    /// Returns the URLs at which member `id` may be. It may not have left the `stored` ones yet.
    pub fn urls(&self, id: MemberId, stored: &[String]) -> Vec<String> {
        let new = self.pending(id, stored).unwrap_or_default();
        let old = stored.iter().filter(|url| !new.contains(url));
        new.iter().chain(old).cloned().collect()
    }

    /// Returns `members` with the peer URLs to dial.
    pub fn dialed(&self, mut members: Vec<pb::Member>) -> Vec<pb::Member> {
        for member in &mut members {
            member.peer_ur_ls = self.urls(MemberId(member.id), &member.peer_ur_ls);
        }
        members
    }
}

/// What the flags say about this member's cluster, although only a first start obeys them.
#[derive(Clone, Debug, Default)]
pub struct PeerFlags {
    /// See [`MemberStatus::configured_cluster`](crate::status::MemberStatus::configured_cluster).
    pub cluster_id: Option<ClusterId>,
    /// `--initial-advertise-peer-urls`, or `None` if it is unset.
    pub advertised_urls: Option<Vec<String>>,
}

impl PeerFlags {
    /// Returns the advertised URLs if they differ from this member's `stored` ones.
    pub fn moved_to(&self, stored: &[String]) -> Option<&[String]> {
        let differs = |urls: &&[String]| BTreeSet::from_iter(*urls) != BTreeSet::from_iter(stored);
        self.advertised_urls.as_deref().filter(differs)
    }
}

/// The progress of a running member with its [`Moves`].
#[derive(Debug, Default)]
pub struct MoveState {
    pub(crate) moves: Moves,
    next_proposal_ms: u64,
    /// The index from which a backend no longer needs the moves that are only in the file.
    save_at: Option<LogIndex>,
}

impl<T> Member<T> {
    /// Returns the moves that the runtime must apply to the peer URLs that it dials.
    pub fn moves(&self) -> &Moves {
        &self.move_state.moves
    }

    /// Tells the member what its flags say. Call it before the first step.
    pub fn set_peer_flags(&mut self, flags: PeerFlags) {
        self.peer_flags = flags;
    }

    /// Returns what the flags say about this member's cluster.
    pub fn peer_flags(&self) -> &PeerFlags {
        &self.peer_flags
    }

    /// Forgets the moves that have ended, and proposes this member's own.
    pub(crate) fn tick_moves(&mut self) {
        let state = &mut self.move_state;
        let flushed = LogIndex(self.applied.db_snapshot_point().position);
        if state.save_at.take_if(|index| *index <= flushed).is_some() {
            self.out.wal_tasks.push(WalTask::Moves(state.moves.clone()));
        }

        // A member that has not caught up may have an old member list.
        if state.moves.members.is_empty() || !self.versions.published {
            return;
        }

        let mut members = self.applied.members();
        members.retain(|m| state.moves.pending(MemberId(m.id), &m.peer_ur_ls).is_some());
        if members.len() < state.moves.members.len() {
            state.moves.members.retain(|id, _| members.iter().any(|m| m.id == id.0));
            state.save_at = Some(self.applied.index());
        }

        // Other advertised URLs show that this member has not moved yet.
        let Some(Move { to, .. }) = state.moves.members.get(&self.member_id) else { return };
        if self.peer_flags.moved_to(to).is_some() || self.now_ms < state.next_proposal_ms {
            return;
        }

        // Raft drops a conf change while another member's is unapplied.
        state.next_proposal_ms = self.now_ms + self.config.election_timeout_ms();

        // The update would be rejected until the member that has the URL has moved on.
        let id = self.member_id;
        let others = self.applied.members().into_iter().filter(|member| member.id != id.0);
        if others.flat_map(|member| member.peer_ur_ls).any(|url| to.contains(&url)) {
            return;
        }

        let context = store::Member { id, peer_urls: Some(to.clone()), ..Default::default() };
        let mut change = conf_change(ConfChangeKind::UpdateNode, id, context.json());
        change.id = self.ids.next_id();

        if self.raft.propose_conf_change(&change).is_ok() {
            tracing::info!(local_member_id = hex(id), peer_urls = ?to, "proposed new peer URLs");
        }
    }
}
