//! Answers whether this member has forgotten entries.
//!
//! A member that has lost acknowledged entries must not help to elect a leader that lacks them. It
//! therefore neither campaigns with a log that ends before its *vote floor*, nor votes for one.

use api::LogPosition;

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
}
