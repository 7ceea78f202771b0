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
        match message.kind {
            MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap => {
                self.record_leader(message)
            }

            MessageType::MsgVoteResp if !message.reject => {
                let durable = wal.synced_ballot();
                let (durable_term, _) = durable;
                let is_superseded = durable_term > message.term.0;
                if !is_superseded && durable != (message.term.0, message.to.0) {
                    return Err(format!(
                        "{:x} sent a vote, but its durable vote is {durable:x?}: {message:?}",
                        message.from
                    ));
                }

                self.record_vote(message.term.0, message.from.0, message.to.0)
            }

            MessageType::MsgAppResp if !message.reject => {
                self.acknowledgements += 1;

                let (durable_term, _) = wal.synced_ballot();
                if durable_term < message.term.0 {
                    return Err(format!(
                        "{:x} acknowledged an append, but its durable term is only {durable_term}: \
                         {message:?}",
                        message.from
                    ));
                }

                if message.term == Term(term) && message.index > LogIndex(wal.synced()) {
                    return Err(format!(
                        "{:x} acknowledged entry {}, but its WAL is durable only up to {}: \
                         {message:?}",
                        message.from,
                        message.index,
                        wal.synced()
                    ));
                }
                Ok(())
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
        let term = status.hard_state.term;
        let commit = status.hard_state.commit;
        if commit < LogIndex(applied) {
            return Err(format!(
                "{id:x} applied entry {applied}, but its commit index is {commit}"
            ));
        }

        if status.role != Role::Leader {
            self.committed.remove(&id);
            return Ok(());
        }

        // The commit index at the previous check, unless the member has only just become leader.
        let previous = self.committed.insert(id, (term.0, commit.0));
        let previous_commit =
            previous.filter(|(led_term, _)| Term(*led_term) == term).map(|(_, commit)| commit);
        if previous_commit.is_none() {
            self.check_leader_completeness(id, term.0, raft)?;
        }

        let commit_term = raft.term(commit);
        if let Some(entry_term) = commit_term {
            self.decided.insert(term.0, (commit.0, entry_term.0));
        }

        // A leader advances its commit index by counting replicas.
        let has_advanced = previous_commit.is_some_and(|previous| previous < commit.0);
        if has_advanced && commit_term.is_some_and(|entry_term| entry_term != term) {
            return Err(format!(
                "leader {id:x} of term {term} committed entry {commit} of older term \
                 {commit_term:?}"
            ));
        }
        Ok(())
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
        let last_decided = self.decided.range(..term).map(|(_, entry)| *entry).max();
        let Some((index, entry_term)) = last_decided else { return Ok(()) };

        self.completeness_checks += 1;
        let has_entry = index <= raft.last_index().0
            && raft.term(LogIndex(index)).is_none_or(|own| own == Term(entry_term));
        if !has_entry {
            return Err(format!(
                "leader {id:x} of term {term} lacks committed entry {index} of term {entry_term}"
            ));
        }
        Ok(())
    }

    fn record_leader(&mut self, message: &Message) -> Result<(), String> {
        let leader = *self.leaders.entry(message.term.0).or_insert(message.from.0);
        if MemberId(leader) != message.from {
            return Err(format!(
                "term {} has two leaders, {leader:x} and {:x}",
                message.term, message.from
            ));
        }

        // A leader must have voted for itself.
        self.record_vote(message.term.0, message.from.0, message.from.0)
    }

    fn record_vote(&mut self, term: u64, voter: u64, voted_for: u64) -> Result<(), String> {
        let candidate = *self.votes.entry((term, voter)).or_insert(voted_for);
        if candidate != voted_for {
            return Err(format!(
                "{voter:x} votes twice in term {term}, for {candidate:x} and {voted_for:x}"
            ));
        }
        Ok(())
    }
}
