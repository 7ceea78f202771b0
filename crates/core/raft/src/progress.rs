//! The leader's view of one follower's log, and the flow control for replicating to it.
//!
//! ```text
//!            rejected, unreachable                     no longer in the leader's log
//!  Replicate ◄──────────────────────► Probe ─────────────────────────────────────► Snapshot
//!            acknowledged, assumed        ◄─────────────────────────────────────────
//!                                          acknowledged within the log · reported
//! ```
//! * *Probe*: the leader sends one `MsgApp` at a time to find where the logs match.
//! * *Replicate*: the leader pipelines entries without waiting for acknowledgments, up to the
//!   inflight limit.
//! * *Snapshot*: the leader sends no entries until the follower acknowledges an index from which
//!   replication can resume.
//!
//! Invariant: `match_index < next`. The entries between the two are in flight or may have been
//! lost.

use crate::inflights::Inflights;
use api::LogIndex;
use std::fmt;

/// The mode in which a leader replicates to a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProgressState {
    #[default]
    /// Sends one message at a time to find the last index at which the logs match.
    Probe,
    /// Pipelines entries without waiting for acknowledgments.
    Replicate,
    /// Waits for the follower to acknowledge a raft snapshot.
    Snapshot,
}

/// A follower's replication progress, as tracked by the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Highest index up to which the follower's durable log is known to match the leader's.
    pub match_index: LogIndex,
    /// Index up to which the follower has reported a match that it has not synced yet, or 0.
    pub assumed_match: LogIndex,
    /// Index of the next entry to send.
    pub next: LogIndex,
    /// Highest commit index sent to the follower.
    pub sent_commit: LogIndex,
    /// The current replication mode.
    pub state: ProgressState,
    /// Index of the raft snapshot in flight, or 0 unless the state is [`ProgressState::Snapshot`].
    pub pending_snapshot: LogIndex,
    /// Whether the follower has responded since the last quorum check.
    pub recent_active: bool,
    /// Whether appends are paused until the next acknowledgment or heartbeat response.
    pub paused: bool,
    /// Unacknowledged appends, tracked in the `Replicate` state.
    pub inflights: Inflights,
    /// Whether the member is a learner, which receives entries but does not count toward the
    /// quorum.
    pub is_learner: bool,
}

impl Progress {
    /// Creates the progress of a follower whose log is unknown. Probing starts at `next`.
    pub fn new(next: LogIndex, inflights: Inflights, is_learner: bool) -> Progress {
        Progress {
            match_index: LogIndex(0),
            assumed_match: LogIndex(0),
            next,
            sent_commit: LogIndex(0),
            state: ProgressState::Probe,
            pending_snapshot: LogIndex(0),
            recent_active: false,
            paused: false,
            inflights,
            is_learner,
        }
    }

    fn reset_state(&mut self, state: ProgressState) {
        self.paused = false;
        self.pending_snapshot = LogIndex(0);
        self.assumed_match = LogIndex(0);
        self.state = state;
        self.inflights.reset();
    }

    /// Switches to the `Probe` state. If a raft snapshot was sent, assumes that it arrived and
    /// probes after its index.
    pub fn become_probe(&mut self) {
        let likely_match = match self.state {
            ProgressState::Snapshot => self.pending_snapshot,
            ProgressState::Probe | ProgressState::Replicate => self.assumed_match,
        };

        self.reset_state(ProgressState::Probe);
        self.rewind_to(likely_match.max(self.match_index) + 1);
    }

    /// Records that the follower has the entries up to `index`, which it may still lose. That ends
    /// probing, but commits nothing. If it later rejects an append, probing starts there.
    pub fn assume_match(&mut self, index: LogIndex) {
        if index <= self.match_index {
            return;
        }

        if self.state == ProgressState::Probe && index + 1 >= self.next {
            self.reset_state(ProgressState::Replicate);
            self.next = index + 1;
        }
        if self.state == ProgressState::Replicate && index < self.next {
            self.assumed_match = index;
        }
    }

    /// Switches to the `Replicate` state, starting after `match_index`.
    pub fn become_replicate(&mut self) {
        self.reset_state(ProgressState::Replicate);
        self.next = self.match_index + 1;
    }

    /// Switches to the `Snapshot` state after sending a raft snapshot at `index`. Appends pause
    /// until it is acknowledged.
    ///
    /// # Panics
    /// Panics if `index` is below `match_index`.
    pub fn become_snapshot(&mut self, index: LogIndex) {
        assert!(index >= self.match_index, "snapshot {index} is behind the follower: {self}");

        self.reset_state(ProgressState::Snapshot);
        self.pending_snapshot = index;
        self.next = index + 1;
        self.sent_commit = index;
    }

    fn rewind_to(&mut self, next: LogIndex) {
        assert!(next > self.match_index, "cannot rewind to matched entry {next}: {self}");

        self.next = next;
        self.sent_commit = self.sent_commit.min(next - 1);
    }

    /// Records that a `MsgApp` with `count` entries and `bytes` of payload was sent.
    ///
    /// # Panics
    /// Panics in the `Snapshot` state, or unless `match_index` is below `next`.
    pub fn sent_entries(&mut self, count: u64, bytes: u64) {
        assert!(self.match_index < self.next, "matched entries were sent again: {self}");

        match self.state {
            ProgressState::Replicate => {
                if count > 0 {
                    self.next += count;
                    self.inflights.add(self.next - 1, bytes);
                }
                // Pause appends whenever the inflight window is full, even after a `MsgApp` without
                // entries, so that such messages are not sent repeatedly.
                self.paused = self.inflights.is_full();
            }
            // Pause after probing with entries, because only one such `MsgApp` may be in flight. An
            // empty `MsgApp` needs no pause, because it is sent only in reaction to another
            // message.
            ProgressState::Probe if count > 0 => self.paused = true,
            ProgressState::Probe => {}
            ProgressState::Snapshot => {
                unreachable!("entries are never sent to a follower that awaits a snapshot")
            }
        }
    }

    /// Returns whether sending the commit index `index` could advance the follower's commit index.
    pub fn can_bump_commit(&self, index: LogIndex) -> bool {
        index > self.sent_commit && self.sent_commit < self.next - 1
    }

    /// Records an acknowledgment of `index`. Returns false if the acknowledgment is stale.
    pub fn maybe_update(&mut self, index: LogIndex) -> bool {
        if index <= self.match_index {
            return false;
        }

        self.match_index = index;
        self.next = self.next.max(index + 1);
        self.paused = false;
        true
    }

    /// Lowers `next` after the follower rejected an append that follows index `rejected`. `hint` is
    /// the highest index at which the logs may match. Returns false if the rejection is stale.
    pub fn maybe_decrease_to(&mut self, rejected: LogIndex, hint: LogIndex) -> bool {
        if self.state == ProgressState::Replicate {
            if rejected <= self.match_index {
                return false;
            }
            self.rewind_to(self.match_index + 1);
            return true;
        }

        if self.next - 1 != rejected {
            return false;
        }

        // Never probe below the match index, because the logs are known to match up to there.
        let next = rejected.min(hint.saturating_add(1));
        self.rewind_to(next.max(self.match_index + 1));
        self.paused = false;
        true
    }

    /// Returns whether sending appends to this follower is paused.
    pub fn is_paused(&self) -> bool {
        self.paused || self.state == ProgressState::Snapshot
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "State{:?} match={} next={}", self.state, self.match_index, self.next)?;

        if self.is_learner {
            f.write_str(" learner")?;
        }
        if self.is_paused() {
            f.write_str(" paused")?;
        }
        if self.pending_snapshot > LogIndex(0) {
            write!(f, " pendingSnap={}", self.pending_snapshot)?;
        }
        if !self.recent_active {
            f.write_str(" inactive")?;
        }
        if !self.inflights.is_empty() {
            let full = if self.inflights.is_full() { "[full]" } else { "" };
            write!(f, " inflight={}{full}", self.inflights.len())?;
        }

        Ok(())
    }
}
