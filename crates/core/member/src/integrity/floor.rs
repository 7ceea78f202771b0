//! Answers whether this member has forgotten entries.
//!
//! A member that has lost acknowledged entries must not help to elect a leader that lacks them. It
//! therefore neither campaigns with a log that ends before its *vote floor*, nor votes for one.
//!
//! The wait is useful only while another member may have the entries. Suppose that an operator
//! restores all members from copies that were made under load. Each then knows of entries that none
//! has. Once every voter has answered, the floor therefore drops to the best log among them. It is
//! never cleared, because two members that have lost entries could then outvote the best log.

use api::{Lineage, LogPosition, MemberId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// What a member has reported about its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogEnd {
    /// It has no data. Its volume may only be unmounted, so this proves nothing.
    Empty,
    At(LogPosition),
}

impl LogEnd {
    /// Classifies the log of a member of `lineage` that ends at `last`.
    pub fn of(last: LogPosition, lineage: Lineage) -> LogEnd {
        // Term 1 has only the initial members, which a bootstrap and a restore both write.
        let is_restored = last.term == Term(1) && lineage.conflicts_with(Lineage::EMPTY);
        if last.term > Term(1) || is_restored { LogEnd::At(last) } else { LogEnd::Empty }
    }
}

/// The position that a log must reach to get this member's vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Floor {
    /// Where this member's log may have ended before it lost entries.
    lost: LogPosition,
    /// The last entry that a peer has applied. It is not stored, because it changes constantly.
    committed: LogPosition,
}

impl Floor {
    /// Returns the floor of a member whose log may once have reached `lost`.
    pub fn at(lost: LogPosition) -> Floor {
        Floor { lost, committed: LogPosition::default() }
    }

    /// Returns the position that a candidate's log must reach.
    pub fn position(self) -> LogPosition {
        self.lost.max(self.committed)
    }

    /// Returns the part of the floor that must survive a restart.
    pub fn lost(self) -> LogPosition {
        self.lost
    }

    /// Records that this member may have acknowledged entries up to `lost`.
    pub fn raise(&mut self, lost: LogPosition) {
        self.lost = self.lost.max(lost);
    }

    /// Records that a peer of the same history has applied the entry at `committed`. Raft elects no
    /// log without it anyway, unless a majority has restarted from old copies of its disks.
    pub fn learn_commit(&mut self, committed: LogPosition) {
        if !failpoint::mutant!("knownCommitIgnored") {
            self.committed = self.committed.max(committed);
        }
    }

    /// Lowers the floor to the best of `logs` if they include those of all `voters`. Returns
    /// whether it has dropped.
    ///
    /// `logs` must have this member's log and those of reachable learners, but none of another
    /// history.
    pub fn review(
        &mut self,
        voters: &BTreeSet<MemberId>,
        logs: &BTreeMap<MemberId, LogEnd>,
    ) -> bool {
        let end_of = |id: &MemberId| match logs.get(id)? {
            LogEnd::At(position) => Some(*position),
            LogEnd::Empty if failpoint::mutant!("emptyVoterAnswers") => {
                Some(LogPosition::default())
            }
            LogEnd::Empty => None,
        };

        let answers = voters.iter().filter_map(end_of).count();
        let mut answers_needed = voters.len().max(1);
        if failpoint::mutant!("floorLoweredByQuorum") {
            answers_needed = voters.len() / 2 + 1;
        }
        if answers < answers_needed {
            return false;
        }

        let best_log = logs.keys().filter_map(end_of).max().unwrap_or_default();
        self.lower_to(best_log)
    }

    /// Gives up on the entries after `best_log`. Returns whether the floor has dropped.
    pub fn lower_to(&mut self, best_log: LogPosition) -> bool {
        if failpoint::mutant!("floorNeverLowered") {
            return false;
        }
        if self.position() <= best_log {
            return false;
        }

        self.lost = self.lost.min(best_log);
        self.committed = self.committed.min(best_log);
        if failpoint::mutant!("floorCleared") {
            *self = Floor::default();
        }
        true
    }
}
