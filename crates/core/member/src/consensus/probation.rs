//! Keeps a member that began with an empty log from helping a peer that may lack what it once
//! acknowledged, until a leader has caught it up.
//!
//! It holds the messages of a candidate or a leader until it has fetched that peer's member list,
//! from which [`Rights::review`] decides. It also asks each leader for a read index, which it does
//! not confirm itself. The response proves that the leader has not been deposed, so it may follow
//! that one in any case. The index is the point at which it has caught up.

use crate::integrity::lineage::is_from_leader;
use crate::integrity::wait::UNREACHABLE_FLOOR;
use crate::lifecycle::phase::Phase;
use crate::{Member, Output, PeerView, Rights};
use api::raft::{Entry, Message, MessageType};
use api::{LogIndex, MemberId, Term};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Maximum number of messages that are held for each peer. Raft sends further ones again.
const HELD_MAX: usize = 4;

/// What a member that began empty has heard from its peers.
#[derive(Debug, Default)]
pub struct Probation {
    /// The messages of each peer whose member list is being fetched.
    held: BTreeMap<MemberId, Vec<Message>>,
    /// The peer whose member list could not be fetched in the latest attempt.
    pub unreachable: Option<MemberId>,
    /// The leader that the member may follow, and its term.
    leader: (MemberId, Term),
    /// That leader's read index.
    read_index: Option<LogIndex>,
    /// The time from which a read index may be requested again.
    next_request_ms: u64,
    /// The rights in the provenance file.
    pub stored: Rights,
}

impl Probation {
    pub fn new(stored: Rights) -> Probation {
        Probation { stored, ..Probation::default() }
    }

    fn follows(&self, message: &Message) -> bool {
        self.leader == (message.from, message.term)
    }

    fn follow(&mut self, message: &Message) {
        if !self.follows(message) {
            self.leader = (message.from, message.term);
            self.read_index = None;
        }
    }
}

impl<T> Member<T> {
    /// Returns `message` if raft may see it now.
    pub(crate) fn screen(&mut self, message: Message) -> Option<Message> {
        if !self.provenance().rights.began_empty() {
            return Some(message);
        }

        // The seed tells this process's request from those of an earlier one.
        let data = Bytes::copy_from_slice(&self.config.seed.to_be_bytes());
        let entries = vec![Entry { data, ..Entry::default() }];

        match message.kind {
            MessageType::MsgVote | MessageType::MsgPreVote => {}
            MessageType::MsgReadIndexResp if message.entries == entries => {
                self.probation.follow(&message);
                self.probation.read_index.get_or_insert(message.index);
                return None;
            }
            _ if !is_from_leader(&message) => return Some(message),
            _ => {
                if failpoint::mutant!("anyLeaderFollowed") {
                    self.probation.follow(&message);
                }

                // Each request causes a heartbeat, so it must not be repeated for that one.
                let follows = self.probation.follows(&message);
                let lacks_index = !follows || self.probation.read_index.is_none();
                if lacks_index && self.now_ms >= self.probation.next_request_ms {
                    self.probation.next_request_ms = self.now_ms + self.config.tick_ms;
                    self.request_proof(message.from, entries);
                }
                if follows {
                    return Some(message);
                }
            }
        }

        self.hold(message);
        None
    }

    /// Asks the leader `to` for a read index that does not count this member as a confirmation.
    fn request_proof(&mut self, to: MemberId, entries: Vec<Entry>) {
        let kind = MessageType::MsgReadIndex;
        let from = self.member_id;
        self.send(Message { kind, from, to, entries, reject: true, ..Message::default() });
    }

    /// Keeps `message` until its sender's member list has been fetched.
    fn hold(&mut self, message: Message) {
        if !self.probation.held.contains_key(&message.from) {
            self.out.push(Output::FetchView(message.from));
        }

        // The file of a database snapshot is deleted unless raft takes it at once.
        let held = self.probation.held.entry(message.from).or_default();
        if held.len() < HELD_MAX && message.kind != MessageType::MsgSnap {
            held.push(message);
        }
    }

    /// Handles the held messages of `peer`, whose `view` is `None` if it has not responded.
    pub(crate) fn on_peer_view(&mut self, peer: MemberId, view: Option<&PeerView>) {
        let held = self.probation.held.remove(&peer).unwrap_or_default();
        self.probation.unreachable = view.is_none().then_some(peer);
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
        for message in held {
            if may_help && is_from_leader(&message) {
                self.probation.follow(&message);
            }
            if !is_from_leader(&message) || self.probation.follows(&message) {
                self.step_screened(message);
            }
        }
        self.update_vote_floor();
    }

    /// Gives the member its full rights once it has applied its leader's committed log. The WAL
    /// writer saves them only after that log.
    pub(crate) fn end_probation_if_caught_up(&mut self) {
        if !self.provenance().rights.began_empty() {
            return;
        }

        // A leader knows what is committed only once an entry of its own term is.
        let Probation { leader: (_, leader_term), read_index, .. } = self.probation;
        let has_committed_log = self.leader_term == Some(self.applied.term())
            || (leader_term <= self.applied.term()
                && read_index.is_some_and(|index| index <= self.applied.index()));
        if has_committed_log {
            self.set_rights(Rights::Full);
        }
    }

    /// Returns whether the member may be listed as having run. If it were listed before its full
    /// rights are durable, a crash would make it take itself for one that has lost its data.
    pub(crate) fn may_publish(&self) -> bool {
        if failpoint::mutant!("emptyMemberPublishes") {
            return true;
        }
        !self.provenance().rights.began_empty() && !self.probation.stored.began_empty()
    }

    /// Returns what a peer gets for an [`Output::FetchView`] of this member.
    pub fn peer_view(&self) -> PeerView {
        let has_unapplied_change = self.peer_status().has_unapplied_change;
        PeerView { members: self.applied.members(), has_unapplied_change }
    }
}
