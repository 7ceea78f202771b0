//! Keeps a member that began with an empty log from helping a peer that may lack what it once
//! acknowledged, until a leader has caught it up.
//!
//! It holds the messages of a candidate or a leader until it has fetched that peer's member list,
//! from which [`Rights::review`] decides. A leader that it must not help is followed once that has
//! kept its quorum alone. Without this, a deposed leader that was paused could commit again.

use crate::context::{Context, context};
use crate::integrity::lineage::is_from_leader;
use crate::integrity::wait::UNREACHABLE_FLOOR;
use crate::lifecycle::phase::Phase;
use crate::{Member, Output, PeerView, Rights};
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId, Term};
use std::collections::BTreeMap;

/// Number of election timeouts after which a leader that still calls must have a quorum. One
/// without it steps down within two.
const QUORUM_CHECK_ELECTIONS: u64 = 3;
/// Maximum number of messages that are held for each peer. Raft sends further ones again.
const HELD_MAX: usize = 4;

/// What a member that began empty has heard from its peers.
#[derive(Debug, Default)]
pub struct Probation {
    /// The messages of each peer whose member list is being fetched.
    held: BTreeMap<MemberId, Vec<Message>>,
    /// The peer that has last claimed to lead, and its term.
    leader: (MemberId, Term),
    /// The time from which that leader is followed.
    follow_ms: u64,
    /// The commit index in its first append.
    commit: Option<LogIndex>,
    /// The rights in the provenance file.
    pub stored: Rights,
}

impl Probation {
    pub fn new(stored: Rights) -> Probation {
        Probation { stored, ..Probation::default() }
    }

    /// Returns whether a leader has called, and may yet prove its quorum.
    pub fn is_called(&self, cx: Context) -> bool {
        cx.now_ms.saturating_sub(cx.config.election_timeout_ms()) < self.follow_ms
    }

    /// Notes that the sender of `message` leads, and may be followed from `follow_ms` on.
    fn note_leader(&mut self, message: &Message, follow_ms: u64) {
        if self.leader != (message.from, message.term) {
            self.leader = (message.from, message.term);
            self.follow_ms = follow_ms;
            self.commit = None;
        }

        self.follow_ms = self.follow_ms.min(follow_ms);
        if message.kind == MessageType::MsgApp {
            self.commit.get_or_insert(message.commit);
        }
    }
}

impl<T> Member<T> {
    /// Returns `message` if raft may see it now.
    pub(crate) fn screen(&mut self, message: Message) -> Option<Message> {
        if !self.provenance().rights.began_empty() {
            return Some(message);
        }

        if is_from_leader(&message) {
            let proof_ms = QUORUM_CHECK_ELECTIONS * self.config.election_timeout_ms();
            self.probation.note_leader(&message, self.now_ms + proof_ms);
            if self.now_ms >= self.probation.follow_ms || failpoint::mutant!("anyLeaderFollowed") {
                return Some(message);
            }
        } else if !matches!(message.kind, MessageType::MsgVote | MessageType::MsgPreVote) {
            return Some(message);
        }

        if !self.probation.held.contains_key(&message.from) {
            self.out.push(Output::FetchView(message.from));
        }

        // The file of a database snapshot is deleted unless raft takes it at once.
        let held = self.probation.held.entry(message.from).or_default();
        if held.len() < HELD_MAX && message.kind != MessageType::MsgSnap {
            held.push(message);
        }
        None
    }

    /// Handles the held messages of `peer`, whose `view` is `None` if it has not responded.
    pub(crate) fn on_peer_view(&mut self, peer: MemberId, view: Option<&PeerView>) {
        let held = self.probation.held.remove(&peer).unwrap_or_default();
        let mut rights = self.provenance().rights;
        if rights.is_fenced() || self.phase == Phase::Stopping {
            return;
        }

        let may_help = view.is_some_and(|view| rights.review(self.member_id, peer, view));
        if rights != self.provenance().rights {
            self.set_rights(rights);
        }

        // Raft rejects a vote request that is below the floor.
        let floor = if may_help { self.provenance().floor.position() } else { UNREACHABLE_FLOOR };
        self.raft.set_vote_floor(floor);
        for message in held.into_iter().filter(|message| may_help || !is_from_leader(message)) {
            if is_from_leader(&message) {
                self.probation.note_leader(&message, self.now_ms);
            }
            self.step_screened(message);
        }
        self.update_vote_floor();
    }

    /// Gives the member its full rights once it has applied its leader's committed log. The WAL
    /// writer saves them only after that log.
    pub(crate) fn end_probation_if_caught_up(&mut self) {
        if !self.provenance().rights.began_empty() || self.raft.leader() == MemberId::NONE {
            return;
        }

        // A leader knows what is committed only once an entry of its own term is.
        let applied = context!(self).applied_position();
        let term = self.raft.basic_status().hard_state.term;
        let commit = self.probation.commit.filter(|_| self.probation.leader.1 == term);
        if applied.term == term && applied.index >= commit.unwrap_or_default() {
            self.set_rights(Rights::Full);
        }
    }

    /// Returns whether the member may be listed as having run. If it were listed before its full
    /// rights are durable, a crash would make it take itself for one that has lost its data.
    pub(crate) fn may_publish(&self) -> bool {
        let is_proven =
            !self.provenance().rights.began_empty() && !self.probation.stored.began_empty();
        is_proven || failpoint::mutant!("emptyMemberPublishes")
    }

    /// Returns what a peer gets for an [`Output::FetchView`] of this member.
    pub fn peer_view(&self) -> PeerView {
        let has_unapplied_change = self.peer_status().has_unapplied_change;
        PeerView { members: self.applied.members(), has_unapplied_change }
    }
}
