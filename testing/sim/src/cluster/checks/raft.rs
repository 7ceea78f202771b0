//! Checks raft's safety properties.
//!
//! Messages must show at most one leader per term, one vote per member and term, and
//! acknowledgments only for durable entries. Member state must show that a leader has all committed
//! entries, that it commits by counting replicas only for its own term, and that only committed
//! entries are applied. The `history` module checks that all members apply the same entries.

use crate::cluster::shadow_wal::ShadowWal;
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId, Term};
use raft::{RawNode, Role};
use std::collections::BTreeMap;

/// Records the leader and votes of each term. It survives member crashes, so it detects votes
/// forgotten in a restart.
#[derive(Debug, Default)]
pub struct RaftChecker {
    leaders: BTreeMap<u64, u64>,
    votes: BTreeMap<(u64, u64), u64>,
    /// Term and commit index of each current leader at its last check, by member ID.
    committed: BTreeMap<u64, (u64, u64)>,
    /// For each term, the index and term of the last entry that its leader knew to be committed.
    decided: BTreeMap<u64, (u64, u64)>,
    /// Number of append acknowledgments checked for durability.
    pub acknowledgements: u64,
    pub completeness_checks: u64,
}

impl RaftChecker {
    /// Checks an outgoing message against the sender's current `term` and its `wal`.
    ///
    /// An acknowledgment for an older term may be sent after a newer leader's entries have replaced
    /// the acknowledged ones. That is safe: the newer leader was elected without those entries, so
    /// they can never reach a majority.
    ///
    /// # Errors
    /// Fails if the message violates a safety property.
    pub fn check_sent(
        &mut self,
        message: &Message,
        term: u64,
        wal: &ShadowWal,
    ) -> Result<(), String> {
        self.acknowledgements +=
            u64::from(message.kind == MessageType::MsgAppResp && !message.reject);
        match message.kind {
            MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap => {
                self.record_leader(message)
            }
            MessageType::MsgVoteResp if !message.reject => {
                let durable = wal.synced_ballot();
                if durable.0 <= message.term.0 && durable != (message.term.0, message.to.0) {
                    return Err(format!(
                        "{:x} sent a vote, but its durable vote is {durable:x?}: {message:?}",
                        message.from
                    ));
                }
                self.record_vote(message.term.0, message.from.0, message.to.0)
            }
            MessageType::MsgAppResp
                if !message.reject && wal.synced_ballot().0 < message.term.0 =>
            {
                Err(format!(
                    "{:x} acknowledged an append, but its durable term is only {}: {message:?}",
                    message.from,
                    wal.synced_ballot().0
                ))
            }
            MessageType::MsgAppResp
                if !message.reject
                    && message.term == Term(term)
                    && message.index > LogIndex(wal.synced()) =>
            {
                Err(format!(
                    "{:x} acknowledged entry {}, but its WAL is durable only up to {}: {message:?}",
                    message.from,
                    message.index,
                    wal.synced()
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks a member's raft state and `applied` index after a step.
    ///
    /// # Errors
    /// Fails if the member applied an uncommitted entry, leads without a committed entry, or
    /// committed an entry of an earlier term by counting replicas. A later leader could overwrite
    /// such an entry (Raft paper, section 5.4.2).
    pub fn check_state(&mut self, id: u64, raft: &RawNode, applied: u64) -> Result<(), String> {
        let status = raft.basic_status();
        let (term, commit) = (status.hard_state.term, status.hard_state.commit);
        if commit < LogIndex(applied) {
            return Err(format!(
                "{id:x} applied entry {applied}, but its commit index is {commit}"
            ));
        }
        if status.role != Role::Leader {
            self.committed.remove(&id);
            return Ok(());
        }
        let before =
            self.committed.insert(id, (term.0, commit.0)).filter(|(led, _)| Term(*led) == term);
        if before.is_none() {
            self.check_leader_completeness(id, term.0, raft)?;
        }
        self.decided.extend(raft.term(commit).map(|entry_term| (term.0, (commit.0, entry_term.0))));
        let counted =
            before.filter(|(_, before)| *before < commit.0).and_then(|_| raft.term(commit));
        match counted.is_none_or(|entry_term| entry_term == term) {
            true => Ok(()),
            false => Err(format!(
                "leader {id:x} of term {term} committed entry {commit} of older term {counted:?}"
            )),
        }
    }

    /// Returns the number of terms that had a leader.
    pub fn leaders(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// Returns the number of votes cast.
    pub fn votes(&self) -> u64 {
        self.votes.len() as u64
    }

    /// Checks that the new leader `id` has the entries committed in earlier terms (Leader
    /// Completeness, Raft paper, figure 3). Entries compacted out of its log are covered by
    /// comparing its applied state with the model.
    fn check_leader_completeness(
        &mut self,
        id: u64,
        term: u64,
        raft: &RawNode,
    ) -> Result<(), String> {
        let Some((index, entry_term)) = self.decided.range(..term).map(|(_, entry)| *entry).max()
        else {
            return Ok(());
        };
        self.completeness_checks += 1;
        match index <= raft.last_index().0
            && raft.term(LogIndex(index)).is_none_or(|own| own == Term(entry_term))
        {
            true => Ok(()),
            false => Err(format!(
                "leader {id:x} of term {term} lacks committed entry {index} of term {entry_term}"
            )),
        }
    }

    fn record_leader(&mut self, message: &Message) -> Result<(), String> {
        let leader = *self.leaders.entry(message.term.0).or_insert(message.from.0);
        match MemberId(leader) == message.from {
            // A leader must have voted for itself.
            true => self.record_vote(message.term.0, message.from.0, message.from.0),
            false => Err(format!(
                "term {} has two leaders, {leader:x} and {:x}",
                message.term, message.from
            )),
        }
    }

    fn record_vote(&mut self, term: u64, voter: u64, voted_for: u64) -> Result<(), String> {
        let candidate = *self.votes.entry((term, voter)).or_insert(voted_for);
        match candidate == voted_for {
            true => Ok(()),
            false => Err(format!(
                "{voter:x} votes twice in term {term}, for {candidate:x} and {voted_for:x}"
            )),
        }
    }
}
