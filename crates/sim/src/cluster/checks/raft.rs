//! Raft's safety, as far as messages show it: one leader a term, one vote a term, and nothing acknowledged that is not
//! durable; and as far as members know it: a leader has all that earlier ones committed, and counts replicas of its own term's
//! entries only; what is applied is committed. (That all members apply the same entries, `history` sees to.)

use crate::cluster::shadow::Shadow;
use api::raft::{Message, MessageType};
use raft::{RawNode, Role};
use std::collections::BTreeMap;

/// Who led and who voted for whom, in each term. It outlives crashes: that is the point.
#[derive(Debug, Default)]
pub struct Terms {
    leaders: BTreeMap<u64, u64>,
    votes: BTreeMap<(u64, u64), u64>,
    /// Of each member that leads: its term, and what it had committed when it was last looked at.
    committed: BTreeMap<u64, (u64, u64)>,
    /// Of each term: index and term of the last entry that its leader knew to be committed.
    decided: BTreeMap<u64, (u64, u64)>,
    /// Acknowledgements that were held against a disk, and new leaders against earlier ones.
    pub acknowledgements: u64,
    pub successions: u64,
}

impl Terms {
    /// A member whose term is `term` sends the message; `log` is its log.
    ///
    /// What was promised to the leader of an older term may leave late, when a newer one's entries have replaced it already:
    /// that this newer leader was elected without it means that no majority will ever promise it.
    ///
    /// # Errors
    /// It must not.
    pub fn sent(&mut self, message: &Message, term: u64, log: &Shadow) -> Result<(), String> {
        self.acknowledgements += u64::from(message.kind == MessageType::MsgAppResp && !message.reject);
        match message.kind {
            MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap => self.leads(message),
            MessageType::MsgVoteResp if !message.reject => {
                let durable = log.synced_ballot();
                if durable.0 <= message.term && durable != (message.term, message.to) {
                    return Err(format!("{:x} votes, durable is {durable:x?}: {message:?}", message.from));
                }
                self.vote(message.term, message.from, message.to)
            }
            MessageType::MsgAppResp if !message.reject && log.synced_ballot().0 < message.term => {
                Err(format!("{:x} promises, durable is term {}: {message:?}", message.from, log.synced_ballot().0))
            }
            MessageType::MsgAppResp if !message.reject && message.term == term && message.index > log.synced() => {
                Err(format!(
                    "{:x} acknowledges {}, durable is its log up to {}: {message:?}",
                    message.from,
                    message.index,
                    log.synced()
                ))
            }
            _ => Ok(()),
        }
    }

    /// A member stands so after a turn, and has applied so much.
    ///
    /// # Errors
    /// It must not: what it applied is not committed, it leads without what is, or it committed by counting an entry of another's
    /// term (Raft paper, 5.4.2), which a later leader may replace.
    pub fn stands(&mut self, id: u64, raft: &RawNode, applied: u64) -> Result<(), String> {
        let status = raft.basic_status();
        let (term, commit) = (status.hard_state.term, status.hard_state.commit);
        if commit < applied {
            return Err(format!("{id:x} applied {applied}, committed is its log up to {commit}"));
        }
        if status.role != Role::Leader {
            self.committed.remove(&id);
            return Ok(());
        }
        let before = self.committed.insert(id, (term, commit)).filter(|(led, _)| *led == term);
        if before.is_none() {
            self.succeeds(id, term, raft)?;
        }
        self.decided.extend(raft.term(commit).map(|of| (term, (commit, of))));
        let counted = before.filter(|(_, before)| *before < commit).and_then(|_| raft.term(commit));
        match counted.is_none_or(|of| of == term) {
            true => Ok(()),
            false => Err(format!("{id:x} leads term {term} and commits {commit}, of term {counted:?}")),
        }
    }

    /// How many there were.
    pub fn leaders(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// How many were cast.
    pub fn votes(&self) -> u64 {
        self.votes.len() as u64
    }

    /// Leader Completeness (Raft paper, figure 3). What is in the log no longer is in the state, which is checked by itself.
    fn succeeds(&mut self, id: u64, term: u64, raft: &RawNode) -> Result<(), String> {
        let Some((index, of)) = self.decided.range(..term).map(|(_, entry)| *entry).max() else { return Ok(()) };
        self.successions += 1;
        match index <= raft.last_index() && raft.term(index).is_none_or(|own| own == of) {
            true => Ok(()),
            false => Err(format!("{id:x} leads term {term} without entry {index} of term {of}, which is committed")),
        }
    }

    fn leads(&mut self, message: &Message) -> Result<(), String> {
        let leader = *self.leaders.entry(message.term).or_insert(message.from);
        match leader == message.from {
            // It voted for itself.
            true => self.vote(message.term, message.from, message.from),
            false => Err(format!("term {} has two leaders, {leader:x} and {:x}", message.term, message.from)),
        }
    }

    fn vote(&mut self, term: u64, voter: u64, for_whom: u64) -> Result<(), String> {
        let candidate = *self.votes.entry((term, voter)).or_insert(for_whom);
        match candidate == for_whom {
            true => Ok(()),
            false => Err(format!("{voter:x} votes twice in term {term}, for {candidate:x} and {for_whom:x}")),
        }
    }
}
