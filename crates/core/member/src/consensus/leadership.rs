//! Tracks leader changes and periods without a leader.

use api::MemberId;

/// What a member remembers about its cluster's leaders. A leader ID of 0 means that none is known.
#[derive(Debug, Default)]
pub struct Leadership {
    /// Time since which no leader has been known, in milliseconds of the runtime's clock.
    lost_ms: Option<u64>,
    /// ID of the leader in the last leader change log message.
    last_logged: MemberId,
    /// ID of the last known leader, which was first seen at `elected_ms`.
    last: MemberId,
    elected_ms: u64,
}

impl Leadership {
    /// Records the leader that raft currently knows.
    pub fn observe(&mut self, now_ms: u64, leader: MemberId) {
        if leader == MemberId::NONE {
            self.lost_ms.get_or_insert(now_ms);
            return;
        }

        self.lost_ms = None;
        if leader != self.last {
            self.last = leader;
            self.elected_ms = now_ms;
        }
    }

    /// Returns for how long no leader has been known, in milliseconds.
    pub fn leaderless_ms(&self, now_ms: u64) -> u64 {
        self.lost_ms.map_or(0, |lost_ms| now_ms - lost_ms)
    }

    /// Returns whether the latest leader was elected less than `window_ms` after `since_ms`.
    pub fn was_elected_within(&self, since_ms: u64, window_ms: u64) -> bool {
        since_ms > self.elected_ms.saturating_sub(window_ms) && since_ms < self.elected_ms
    }

    /// Describes how the leader has changed since the last call, if it has.
    pub fn take_change(&mut self, leader: MemberId) -> Option<String> {
        let before = std::mem::replace(&mut self.last_logged, leader);
        if before == leader {
            return None;
        }

        match (before, leader) {
            (MemberId::NONE, _) => Some(format!("elected leader {leader:x}")),
            (_, MemberId::NONE) => Some(format!("lost leader {before:x}")),
            _ => Some(format!("changed leader from {before:x} to {leader:x}")),
        }
    }
}
