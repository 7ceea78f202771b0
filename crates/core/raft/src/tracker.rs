//! Tracks the active configuration and each member's replication progress.
//!
//! Invariants: `progress` contains exactly the incoming voters, outgoing voters and learners; no
//! member is both a voter and a learner; every member of `learners_next` is an outgoing voter.

use crate::inflights::Inflights;
use crate::progress::Progress;
use crate::quorum::{JointConfig, VoteResult, write_ids};
use api::raft::ConfState;
use api::{LogIndex, MemberId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The voters and learners of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberConfig {
    /// Members that count toward the quorum.
    pub voters: JointConfig,
    /// Whether the leader leaves the joint configuration automatically once it is applied.
    pub auto_leave: bool,
    /// Members that receive entries but do not count toward the quorum.
    pub learners: BTreeSet<MemberId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: BTreeSet<MemberId>,
}

impl MemberConfig {
    /// Returns whether this is a joint configuration, in which two majorities must agree.
    pub fn is_joint(&self) -> bool {
        !self.voters.outgoing.is_empty()
    }

    /// Converts the configuration to a `ConfState` with sorted IDs, for storage or transmission.
    pub fn conf_state(&self) -> ConfState {
        ConfState {
            voters: self.voters.incoming.to_vec(),
            voters_outgoing: self.voters.outgoing.to_vec(),
            learners: self.learners.iter().copied().collect(),
            learners_next: self.learners_next.iter().copied().collect(),
            auto_leave: self.auto_leave,
        }
    }
}

impl fmt::Display for MemberConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "voters={}", self.voters)?;

        if !self.learners.is_empty() {
            f.write_str(" learners=")?;
            write_ids(f, &self.learners)?;
        }
        if !self.learners_next.is_empty() {
            f.write_str(" learners_next=")?;
            write_ids(f, &self.learners_next)?;
        }

        f.write_str(if self.auto_leave { " autoleave" } else { "" })
    }
}

/// Replication progress by member ID.
pub type ProgressMap = BTreeMap<MemberId, Progress>;

/// The configuration, each member's progress, and the votes of the current election.
#[derive(Clone, Debug)]
pub struct Tracker {
    /// The active configuration.
    pub config: MemberConfig,
    /// Replication progress of every voter and learner.
    pub progress: ProgressMap,
    votes: BTreeMap<MemberId, bool>,
    inflight_messages_max: usize,
    inflight_bytes_max: u64,
}

impl Tracker {
    /// Creates a tracker without members. The limits apply to each follower; see
    /// [`Inflights::new`].
    pub fn new(inflight_messages_max: usize, inflight_bytes_max: u64) -> Tracker {
        Tracker {
            config: MemberConfig::default(),
            progress: ProgressMap::new(),
            votes: BTreeMap::new(),
            inflight_messages_max,
            inflight_bytes_max,
        }
    }

    pub(crate) fn inflights(&self) -> Inflights {
        Inflights::new(self.inflight_messages_max, self.inflight_bytes_max)
    }

    /// Returns the IDs of all members except `id`, in ascending order.
    pub(crate) fn peers(&self, id: MemberId) -> Vec<MemberId> {
        self.progress.keys().copied().filter(|other| *other != id).collect()
    }

    /// Returns the highest index that is durable on a quorum.
    pub(crate) fn committed(&self) -> LogIndex {
        let acked = |p: &Progress| {
            if failpoint::mutant!("countedWhenSent") {
                return p.next - 1;
            }
            p.match_index
        };

        self.config.voters.committed_index(|id| self.progress.get(&id).map(acked))
    }

    /// Returns whether a quorum has been active since the last check.
    pub(crate) fn quorum_active(&self) -> bool {
        let active = |id| self.progress.get(&id).map(|p| p.recent_active && !p.is_learner);
        self.config.voters.vote_result(active) == VoteResult::Won
    }

    pub(crate) fn reset_votes(&mut self) {
        self.votes.clear();
    }

    /// Records a member's vote, unless it has already voted.
    pub(crate) fn record_vote(&mut self, id: MemberId, granted: bool) {
        self.votes.entry(id).or_insert(granted);
    }

    pub(crate) fn has_voted(&self, id: MemberId) -> bool {
        self.votes.contains_key(&id)
    }

    /// Returns the numbers of granted and rejected votes, and the result. Votes from learners and
    /// non-members are ignored.
    pub(crate) fn tally_votes(&self) -> (usize, usize, VoteResult) {
        let mut granted = 0;
        let mut rejected = 0;
        for (id, progress) in &self.progress {
            match self.votes.get(id) {
                Some(_) if progress.is_learner => {}
                Some(true) => granted += 1,
                Some(false) => rejected += 1,
                None => {}
            }
        }

        let result = self.config.voters.vote_result(|id| self.votes.get(&id).copied());
        (granted, rejected, result)
    }
}
