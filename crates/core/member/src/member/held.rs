//! Holds proposals until there is a leader. They come from local clients, or from peers that still
//! consider this member the leader.
//!
//! Go etcd drops both kinds during a leadership transfer, and a peer's whenever there is no leader.
//! A follower's client then waits out the 7 s request timeout, even if the gap lasted milliseconds.
//! Here the proposals go to the next leader instead. Each is forwarded once, so the effect is that
//! of a slow network.
//!
//! A leader's internal proposals (lease revocations, lease checkpoints, versions) are not held for
//! its successor, because they are valid only in that leader's term. Internal proposals made while
//! there is no leader are held like client proposals.

use super::Member;
use api::raft::{ConfChange, Message, MessageType};
use bytes::Bytes;
use raft::Role;
use std::collections::{BTreeSet, VecDeque};

/// Maximum total size of peer proposals held while there is no leader, in bytes. Further ones are
/// dropped, which raft tolerates. Local clients are limited separately by admission control.
const PEERS_BYTES_MAX: usize = 16 << 20;
/// Maximum number of peer proposals held while there is no leader. Unlike the size limit, it also
/// bounds empty messages.
const PEERS_MESSAGES_MAX: usize = 4096;

#[derive(Debug)]
enum Proposal {
    /// A local proposal: its request ID and encoded entry.
    Local(u64, Bytes),
    /// A membership change requested through this member.
    Change(Box<ConfChange>),
    Peer(Box<Message>),
}

/// Proposals that wait for a leader, in arrival order.
#[derive(Debug, Default)]
pub struct HeldProposals {
    proposals: VecDeque<Proposal>,
    local_bytes: usize,
    peers_bytes: usize,
    peers_messages: usize,
}

impl HeldProposals {
    /// Returns the total size of the held local proposals, in bytes.
    pub fn local_bytes(&self) -> usize {
        self.local_bytes
    }

    fn push_peer(&mut self, message: Message) {
        let bytes = size(&message);
        if self.peers_bytes + bytes <= PEERS_BYTES_MAX && self.peers_messages < PEERS_MESSAGES_MAX {
            self.peers_bytes += bytes;
            self.peers_messages += 1;
            self.proposals.push_back(Proposal::Peer(Box::new(message)));
        }
    }
}

fn size(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}

impl<T> Member<T> {
    /// Returns whether raft would drop proposals, because no leader is known or this leader is
    /// transferring leadership.
    pub(super) fn is_between_leaders(&self) -> bool {
        let status = self.raft.basic_status();
        status.leader == 0 || status.role == Role::Leader && status.transferee != 0
    }

    /// Holds a local proposal until there is a leader. Its deadline is not extended.
    pub(super) fn hold(&mut self, id: u64, data: Bytes) {
        self.held.local_bytes += data.len();
        self.held.proposals.push_back(Proposal::Local(id, data));
    }

    /// Holds a membership change until there is a leader. Returns `false` if another one is already
    /// held.
    pub(super) fn hold_change(&mut self, change: &ConfChange) -> bool {
        let is_first = !self.held.proposals.iter().any(|held| matches!(held, Proposal::Change(_)));
        if is_first {
            self.held.proposals.push_back(Proposal::Change(Box::new(change.clone())));
        }
        is_first
    }

    /// Holds a peer's message if it is a proposal that raft would drop during a leader change.
    /// Otherwise returns the message.
    pub(super) fn hold_peer_proposal(&mut self, message: Message) -> Option<Message> {
        if message.kind != MessageType::MsgProp
            || !self.is_between_leaders()
            || self.is_leaderless()
        {
            return Some(message);
        }
        self.held.push_peer(message);
        None
    }

    /// Submits the held proposals if there is a leader again.
    pub(super) fn submit_held(&mut self) {
        if self.held.proposals.is_empty() || self.is_between_leaders() {
            return;
        }
        for proposal in std::mem::take(&mut self.held).proposals {
            match proposal {
                Proposal::Local(id, data) if self.pending.contains(id) => {
                    self.submit_to_raft(id, data)
                }
                // The request has already timed out.
                Proposal::Local(..) => {}
                Proposal::Change(change) => self.submit_change(*change),
                Proposal::Peer(message) if !self.admit_entries(&message) => {}
                Proposal::Peer(message) => {
                    // Treat the proposal as newly received, so a follower forwards it to the
                    // leader.
                    let _refused = self.raft.step(*message);
                }
            }
        }
    }

    /// Fails the requests that wait for a leader and whose responder satisfies `is_canceled`.
    ///
    /// As in Go etcd, a write or membership change that its client gave up on during an outage is
    /// then not proposed when the outage ends. The runtime calls this before each tick.
    pub fn drop_canceled(&mut self, is_canceled: impl Fn(&T) -> bool) {
        let proposals = std::mem::take(&mut self.held.proposals);
        for proposal in &proposals {
            match proposal {
                Proposal::Local(id, _) if self.pending.responder(*id).is_some_and(&is_canceled) => {
                    let waiter =
                        self.pending.take(*id).expect("a proposal with a responder is pending");
                    self.fail_proposal(waiter, api::Error::Timeout);
                }
                Proposal::Change(change)
                    if self.membership.responder(change.id).is_some_and(&is_canceled) =>
                {
                    self.reject_change(change.id, api::Error::Timeout);
                }
                _ => {}
            }
        }
        self.held.proposals = proposals;
        let canceled: Vec<_> =
            self.reads_waiting.extract_if(.., |read| is_canceled(&read.responder)).collect();
        for read in canceled {
            self.reply(read.responder, Err(api::Error::Timeout));
        }
    }

    /// Frees the proposals that have timed out or were canceled. Proposals of peers are dropped
    /// after an election timeout without a leader, because this member cannot see whether their
    /// clients still wait.
    pub(super) fn prune_held(&mut self) {
        let overdue: BTreeSet<u64> = self.pending.overdue(self.now_ms).collect();
        for proposal in std::mem::take(&mut self.held).proposals {
            match proposal {
                Proposal::Local(id, _) if overdue.contains(&id) => {
                    if let Some(waiter) = self.pending.take(id) {
                        self.fail_proposal(waiter, api::Error::NOT_PROPOSED);
                    }
                }
                Proposal::Change(change) if self.membership.is_overdue(change.id, self.now_ms) => {
                    self.reject_change(change.id, api::Error::NOT_PROPOSED);
                }
                Proposal::Local(id, data) if self.pending.contains(id) => self.hold(id, data),
                Proposal::Change(ref change) if self.membership.responder(change.id).is_some() => {
                    self.held.proposals.push_back(proposal);
                }
                Proposal::Peer(message) if !self.is_leaderless() => self.held.push_peer(*message),
                _ => {}
            }
        }
    }
}
