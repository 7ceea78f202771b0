//! Majority and joint quorums, which compute commit indexes and vote results.
//!
//! Voter IDs are unique and sorted. An empty majority accepts everything, so a joint quorum with
//! one empty half behaves like its other half.

use api::{LogIndex, MemberId};
use std::fmt;

/// Outcome of a vote so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// The result depends on votes that have not arrived yet.
    Pending,
    /// Too many voters rejected for a quorum to be possible.
    Lost,
    /// A quorum granted the vote.
    Won,
}

/// A set of voters that decides by majority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MajorityConfig {
    voters: Vec<MemberId>,
}

/// Maximum number of voters for which the commit index is computed without heap allocation.
const INLINE_VOTERS: usize = 7;

impl MajorityConfig {
    /// Returns whether there are no voters.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// Returns the number of voters.
    pub fn len(&self) -> usize {
        self.voters.len()
    }

    /// Returns whether `id` is a voter.
    pub fn contains(&self, id: MemberId) -> bool {
        self.voters.binary_search(&id).is_ok()
    }

    /// Iterates over the voter IDs in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.voters.iter().copied()
    }

    /// Adds `id` to the voters.
    pub fn insert(&mut self, id: MemberId) {
        if let Err(at) = self.voters.binary_search(&id) {
            self.voters.insert(at, id);
        }
    }

    /// Removes `id` from the voters.
    pub fn remove(&mut self, id: MemberId) {
        self.voters.retain(|v| *v != id);
    }

    /// Returns the voter IDs in ascending order.
    pub fn to_vec(&self) -> Vec<MemberId> {
        self.voters.clone()
    }

    /// Returns the highest index that a majority has acknowledged, or `LogIndex::MAX` if there are
    /// no voters. A missing acknowledgment counts as index 0.
    pub fn committed_index(&self, acked: impl Fn(MemberId) -> Option<LogIndex>) -> LogIndex {
        let n = self.voters.len();
        let mut inline;
        let mut on_heap;
        let acks: &mut [LogIndex] = match n {
            0 => return LogIndex::MAX,
            1..=INLINE_VOTERS => {
                inline = [LogIndex(0); INLINE_VOTERS];
                &mut inline[..n]
            }
            _ => {
                on_heap = vec![LogIndex(0); n];
                &mut on_heap
            }
        };

        for (slot, id) in acks.iter_mut().zip(&self.voters) {
            *slot = acked(*id).unwrap_or(LogIndex(0));
        }
        acks.sort_unstable();

        // Take the median (the lower one for an even count): a majority has acknowledged at least
        // that index.
        let mut quorum = n / 2 + 1;
        if failpoint::mutant!("quorumOneShort") {
            quorum = (quorum - 1).max(1);
        }
        acks[n - quorum]
    }

    /// Returns the election result for the votes received so far.
    pub fn vote_result(&self, votes: impl Fn(MemberId) -> Option<bool>) -> VoteResult {
        let mut granted = 0;
        let mut missing = 0;
        for id in &self.voters {
            match votes(*id) {
                Some(true) => granted += 1,
                Some(false) => {}
                None => missing += 1,
            }
        }

        let quorum = self.voters.len() / 2 + 1;
        if self.is_empty() || granted >= quorum {
            VoteResult::Won
        } else if granted + missing >= quorum {
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }
}

impl FromIterator<MemberId> for MajorityConfig {
    fn from_iter<I: IntoIterator<Item = MemberId>>(ids: I) -> MajorityConfig {
        let mut voters: Vec<MemberId> = ids.into_iter().collect();
        voters.sort_unstable();
        voters.dedup();
        MajorityConfig { voters }
    }
}

impl fmt::Display for MajorityConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_ids(f, &self.voters)
    }
}

/// Writes the IDs in the format `(1 2 3)`.
pub(crate) fn write_ids<'a>(
    f: &mut fmt::Formatter<'_>,
    ids: impl IntoIterator<Item = &'a MemberId>,
) -> fmt::Result {
    f.write_str("(")?;
    for (position, id) in ids.into_iter().enumerate() {
        let separator = if position == 0 { "" } else { " " };
        write!(f, "{separator}{id}")?;
    }
    f.write_str(")")
}

/// Two voter sets that must each reach a majority. The outgoing set is empty except during a joint
/// configuration change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JointConfig {
    /// The voters of the new configuration, or all voters if the configuration is not joint.
    pub incoming: MajorityConfig,
    /// The voters of the old configuration. Empty unless the configuration is joint.
    pub outgoing: MajorityConfig,
}

impl JointConfig {
    /// Returns whether `id` is an incoming or outgoing voter.
    pub fn contains(&self, id: MemberId) -> bool {
        self.incoming.contains(id) || self.outgoing.contains(id)
    }

    /// Returns the IDs of all incoming and outgoing voters in ascending order.
    pub fn ids(&self) -> Vec<MemberId> {
        if self.outgoing.is_empty() {
            return self.incoming.to_vec();
        }

        let union: MajorityConfig = self.incoming.iter().chain(self.outgoing.iter()).collect();
        union.voters
    }

    /// Returns the highest index committed by both voter sets. See
    /// [`MajorityConfig::committed_index`].
    pub fn committed_index(&self, acked: impl Fn(MemberId) -> Option<LogIndex>) -> LogIndex {
        let incoming = self.incoming.committed_index(&acked);
        let outgoing = self.outgoing.committed_index(&acked);
        incoming.min(outgoing)
    }

    /// Returns `Won` if the vote is won in both voter sets, `Lost` if it is lost in either, and
    /// `Pending` otherwise.
    pub fn vote_result(&self, votes: impl Fn(MemberId) -> Option<bool>) -> VoteResult {
        let incoming = self.incoming.vote_result(&votes);
        let outgoing = self.outgoing.vote_result(&votes);

        match (incoming, outgoing) {
            _ if incoming == outgoing => incoming,
            (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
            _ => VoteResult::Pending,
        }
    }
}

impl fmt::Display for JointConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outgoing.is_empty() {
            true => write!(f, "{}", self.incoming),
            false => write!(f, "{}&&{}", self.incoming, self.outgoing),
        }
    }
}
