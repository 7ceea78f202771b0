//! ReadIndex requests that wait for a quorum to confirm the leader (Raft dissertation, section
//! 6.4).
//!
//! Reads are numbered in arrival order within a term. A heartbeat carries the latest number, and a
//! follower's response confirms that read and all earlier ones. Heartbeats never carry callers'
//! contexts, so an old response cannot confirm a reused context (the stale read in etcd issue
//! 20418).
//!
//! Invariant: a read is released only after a quorum has responded to a heartbeat sent after the
//! read arrived.

use crate::quorum::JointConfig;
use api::raft::Message;
use api::{LogIndex, MemberId};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of pending reads. Further reads are dropped, and their callers retry or time out.
pub(crate) const READS_WAITING_MAX: usize = 65_536;

/// A leader's pending ReadIndex requests for the current term.
#[derive(Debug, Default)]
pub(crate) struct ReadOnly {
    /// Number of reads that a quorum has confirmed in this term. They have been removed from
    /// `waiting`.
    released: u64,
    /// Pending requests, each with the commit index at its arrival.
    waiting: VecDeque<(LogIndex, Message)>,
    /// For each member, the sequence number of the latest read that its heartbeat responses have
    /// confirmed.
    confirmed: BTreeMap<MemberId, u64>,
}

impl ReadOnly {
    /// Returns the sequence number of the latest read.
    fn newest(&self) -> u64 {
        self.released + self.waiting.len() as u64
    }

    /// Queues a read at commit index `commit`, and counts this leader, `id`, toward the quorum that
    /// must confirm it. Returns false if the queue is full.
    pub fn add(&mut self, id: MemberId, commit: LogIndex, request: Message) -> bool {
        if self.waiting.len() >= READS_WAITING_MAX {
            return false;
        }

        self.waiting.push_back((commit, request));
        self.confirmed.insert(id, self.newest());
        true
    }

    /// Returns the heartbeat context: the number of the latest pending read, or empty if none is
    /// pending.
    pub fn heartbeat_context(&self) -> Bytes {
        match self.waiting.is_empty() {
            true => Bytes::new(),
            false => Bytes::copy_from_slice(&self.newest().to_le_bytes()),
        }
    }

    /// Records a heartbeat response, whose `context` is the sequence number of a read. Returns the
    /// reads that a quorum has now confirmed, each with its read index. Ignores a sequence number
    /// that was never issued.
    pub fn confirm(
        &mut self,
        from: MemberId,
        context: &[u8],
        voters: &JointConfig,
    ) -> Vec<(LogIndex, Message)> {
        let Ok(mut number) = context.try_into().map(u64::from_le_bytes) else { return Vec::new() };
        if failpoint::mutant!("readContextReused") {
            number = self.newest();
        }
        if number > self.newest() {
            return Vec::new();
        }

        let acked = self.confirmed.entry(from).or_default();
        *acked = (*acked).max(number);

        // Sequence numbers are acknowledged in order like log indexes, so the same quorum
        // computation applies.
        let LogIndex(quorum_number) =
            voters.committed_index(|id| self.confirmed.get(&id).copied().map(LogIndex));
        let newest_confirmed = quorum_number.min(self.newest());

        let count = newest_confirmed.saturating_sub(self.released);
        self.released += count;
        self.waiting.drain(..count as usize).collect()
    }
}
