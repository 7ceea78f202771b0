//! ReadIndex requests that wait for a quorum to confirm the leader (Raft dissertation, section
//! 6.4).
//!
//! A voter confirms a read by showing, after the read began, that it has not moved to a later term.
//! It can do so in three ways:
//!
//! * The leader does by accepting the request.
//! * The requester does by accepting the response, which it ignores in a later term. With three
//!   voters, a follower's read therefore needs no heartbeat
//!   (`docs/internals/read.md`). One that may have forgotten a term sets `reject` to opt out.
//! * Any voter does by responding to a heartbeat that was sent after the request arrived.
//!
//! The quorum is computed from the leader's voters when the read is released. A member whose
//! removal the leader has not applied yet still counts, which is safe because consecutive
//! configurations have overlapping quorums. In a joint configuration, the requester counts in each
//! half to which it belongs.
//!
//! Reads are numbered in arrival order within a term. A heartbeat carries the latest number, and a
//! follower's response confirms that read and all earlier ones. Heartbeats never carry callers'
//! contexts, so an old response cannot confirm a reused context (the stale read in etcd issue
//! 20418).

use crate::quorum::JointConfig;
use api::raft::Message;
use api::{LogIndex, MemberId};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of pending reads. Further reads are dropped, and their callers retry or time out.
pub(crate) const READS_WAITING_MAX: usize = 65_536;

/// A ReadIndex request that the leader has accepted.
#[derive(Clone, Debug)]
pub(crate) struct Read {
    number: u64,
    /// The commit index at its arrival.
    pub index: LogIndex,
    pub request: Message,
}

/// A leader's pending ReadIndex requests for the current term.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadOnly {
    /// The number of the latest read.
    newest: u64,
    /// The pending reads of each voter. Those of all other requesters are under `MemberId::NONE`.
    /// No queue is empty.
    waiting: BTreeMap<MemberId, VecDeque<Read>>,
    /// For each member, the number up to which it has confirmed **all** reads. A request does not
    /// raise it, because it may have been sent long before the reads that arrived ahead of it.
    confirmed: BTreeMap<MemberId, u64>,
}

impl ReadOnly {
    /// Queues a read at commit index `index`, and records that `leader` has confirmed it. Returns
    /// false if too many reads are pending.
    pub fn add(
        &mut self,
        leader: MemberId,
        voters: &JointConfig,
        index: LogIndex,
        request: Message,
    ) -> bool {
        let pending: usize = self.waiting.values().map(VecDeque::len).sum();
        if pending >= READS_WAITING_MAX {
            return false;
        }

        self.newest += 1;
        self.confirmed.insert(leader, self.newest);
        if failpoint::mutant!("requesterConfirmsAllReads") {
            self.confirmed.insert(request.from, self.newest);
        }

        let can_confirm = voters.contains(request.from) && !request.reject;
        let mut requester = if can_confirm { request.from } else { MemberId::NONE };
        let other_voter = || voters.ids().into_iter().find(|id| *id != leader).unwrap_or(leader);
        if failpoint::mutant!("nonVoterConfirmsOwnRead") {
            requester = if requester == MemberId::NONE { other_voter() } else { requester };
        }
        if failpoint::mutant!("leaderConfirmsOwnReadTwice") {
            requester = if requester == leader { other_voter() } else { requester };
        }

        let read = Read { number: self.newest, index, request };
        self.waiting.entry(requester).or_default().push_back(read);
        true
    }

    /// Returns whether the latest read is still pending.
    pub fn is_newest_pending(&self) -> bool {
        self.waiting.values().filter_map(VecDeque::back).any(|read| read.number == self.newest)
    }

    /// Returns the heartbeat context: the number of the latest read, or empty if none is pending.
    pub fn heartbeat_context(&self) -> Bytes {
        match self.waiting.is_empty() {
            true => Bytes::new(),
            false => Bytes::copy_from_slice(&self.newest.to_le_bytes()),
        }
    }

    /// Records a heartbeat response, whose `context` is the number of a read. Ignores a number that
    /// was never issued.
    pub fn confirm(&mut self, from: MemberId, context: &[u8]) {
        let Ok(mut number) = context.try_into().map(u64::from_le_bytes) else { return };
        if failpoint::mutant!("readContextReused") {
            number = self.newest;
        }
        if number > self.newest {
            return;
        }

        let acked = self.confirmed.entry(from).or_default();
        *acked = (*acked).max(number);
    }

    /// Removes the reads that a quorum of `voters` has confirmed, counting each requester for its
    /// own reads.
    pub fn take_confirmed(&mut self, voters: &JointConfig) -> Vec<Read> {
        let mut released = Vec::new();

        for (requester, reads) in &mut self.waiting {
            let confirmed_by = |id| match id == *requester {
                true => Some(LogIndex(self.newest)),
                false => self.confirmed.get(&id).copied().map(LogIndex),
            };

            // Reads are confirmed in order like log indexes, so the same computation applies.
            let mut by_quorum = voters.committed_index(confirmed_by);
            if failpoint::mutant!("readIgnoresOutgoingVoters") {
                by_quorum = voters.incoming.committed_index(confirmed_by);
            }

            let count = reads.partition_point(|read| read.number <= by_quorum.0);
            released.extend(reads.drain(..count));
        }

        self.waiting.retain(|_, reads| !reads.is_empty());
        released
    }
}
