//! Proposals that wait for a leader: of this member's clients, and of peers that still believe that this member leads.
//!
//! etcd's raft drops both while leadership is handed over, and a peer's at any time without a leader; whoever proposed
//! through a follower then waits for the whole request timeout, 7 s, though the cluster was without a leader for some
//! milliseconds. Here they go to whoever leads next. To the proposer that looks like a slow network: an entry that arrives
//! late is applied as any other, and a proposal is handed on once.
//!
//! A leader's own proposals (revocations, checkpoints of leases, versions) don't wait for its successor: they are right only
//! in the term of the leader that thought of them. What a member without a leader proposes itself waits as clients' do.

use super::Member;
use api::raft::{ConfChange, Message, MessageType};
use bytes::Bytes;
use raft::Role;
use std::collections::{BTreeSet, VecDeque};

/// What peers' proposals may take here, bytes. Those past it are lost, as any message may be. Members' own clients have
/// credits.
const PEERS_BYTES_MAX: usize = 16 << 20;
/// The same in messages: empty ones count too.
const PEERS_MESSAGES_MAX: usize = 4096;

#[derive(Debug)]
enum Proposal {
    /// Of a client here, by the id that its waiter has.
    Own(u64, Bytes),
    /// Of membership, asked for here.
    Change(Box<ConfChange>),
    Peer(Box<Message>),
}

/// In the order in which they came.
#[derive(Debug, Default)]
pub struct Held {
    proposals: VecDeque<Proposal>,
    own_bytes: usize,
    peers_bytes: usize,
    peers_messages: usize,
}

impl Held {
    /// Of this member's clients' proposals, bytes.
    pub fn own_bytes(&self) -> usize {
        self.own_bytes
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
    /// Nobody takes proposals: no leader is known, or this one is handing over.
    pub(super) fn is_between_leaders(&self) -> bool {
        let status = self.raft.basic_status();
        status.leader == 0 || status.role == Role::Leader && status.transferee != 0
    }

    /// Keeps a client's proposal until somebody leads; its deadline goes on.
    pub(super) fn hold(&mut self, id: u64, data: Bytes) {
        self.held.own_bytes += data.len();
        self.held.proposals.push_back(Proposal::Own(id, data));
    }

    /// Keeps a change of membership until somebody leads, unless there is another one.
    pub(super) fn hold_change(&mut self, change: &ConfChange) -> bool {
        let is_first = !self.held.proposals.iter().any(|held| matches!(held, Proposal::Change(_)));
        if is_first {
            self.held.proposals.push_back(Proposal::Change(Box::new(change.clone())));
        }
        is_first
    }

    /// Keeps a peer's message if it is a proposal that nobody would take now; else gives it back.
    pub(super) fn hold_peers(&mut self, message: Message) -> Option<Message> {
        if message.kind != MessageType::MsgProp || !self.is_between_leaders() || self.is_leaderless() {
            return Some(message);
        }
        self.held.push_peer(message);
        None
    }

    /// Somebody leads again.
    pub(super) fn submit_held(&mut self) {
        if self.held.proposals.is_empty() || self.is_between_leaders() {
            return;
        }
        for proposal in std::mem::take(&mut self.held).proposals {
            match proposal {
                Proposal::Own(id, data) if self.pending.contains(id) => self.submit_known(id, data),
                // Its client was told that its time is over.
                Proposal::Own(..) => {}
                Proposal::Change(change) => self.submit_change(*change),
                Proposal::Peer(message) if !self.takes_entries(&message) => {}
                Proposal::Peer(message) => {
                    // As if it had come now: a follower passes it on.
                    let _refused = self.raft.step(*message);
                }
            }
        }
    }

    /// Fails the requests that wait for a leader and whose ticket satisfies `is_canceled`.
    ///
    /// As in Go etcd, a write or membership change that its client gave up on during an outage is then not proposed
    /// when the outage ends. The driver calls this before each tick.
    pub fn drop_canceled(&mut self, is_canceled: impl Fn(&T) -> bool) {
        let proposals = std::mem::take(&mut self.held.proposals);
        for proposal in &proposals {
            match proposal {
                Proposal::Own(id, _) if self.pending.ticket(*id).is_some_and(&is_canceled) => {
                    let waiter = self.pending.take(*id).expect("a proposal with a ticket is pending");
                    self.abandon(waiter, api::Error::Timeout);
                }
                Proposal::Change(change) if self.membership.ticket(change.id).is_some_and(&is_canceled) => {
                    self.refuse_change(change.id, api::Error::Timeout);
                }
                _ => {}
            }
        }
        self.held.proposals = proposals;
        let canceled: Vec<_> = self.reads_waiting.extract_if(.., |read| is_canceled(&read.ticket)).collect();
        for read in canceled {
            self.reply(read.ticket, Err(api::Error::Timeout));
        }
    }

    /// Frees the proposals that have timed out or were canceled. Proposals of peers are dropped after an election timeout
    /// without a leader, because this member cannot see whether their clients still wait.
    pub(super) fn prune_held(&mut self) {
        let overdue: BTreeSet<u64> = self.pending.overdue(self.now_ms).collect();
        for proposal in std::mem::take(&mut self.held).proposals {
            match proposal {
                Proposal::Own(id, _) if overdue.contains(&id) => {
                    if let Some(waiter) = self.pending.take(id) {
                        self.abandon(waiter, api::Error::NOT_PROPOSED);
                    }
                }
                Proposal::Change(change) if self.membership.is_overdue(change.id, self.now_ms) => {
                    self.refuse_change(change.id, api::Error::NOT_PROPOSED);
                }
                Proposal::Own(id, data) if self.pending.contains(id) => self.hold(id, data),
                Proposal::Change(ref change) if self.membership.ticket(change.id).is_some() => {
                    self.held.proposals.push_back(proposal);
                }
                Proposal::Peer(message) if !self.is_leaderless() => self.held.push_peer(*message),
                _ => {}
            }
        }
    }
}
