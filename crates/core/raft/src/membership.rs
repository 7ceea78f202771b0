//! Applies committed conf changes to a node's active configuration.

use crate::confchange::{ChangeError, Changer, ConfChangeV2};
use crate::config::Role;
use crate::logging::emit;
use crate::state::Raft;
use crate::tracker::{MemberConfig, ProgressMap};
use api::MemberId;
use api::raft::ConfState;

impl Raft {
    /// Applies a conf change and returns the new `ConfState`.
    ///
    /// # Errors
    /// Fails without effect if the change is invalid. The application should have rejected it
    /// before proposing it.
    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> Result<ConfState, ChangeError> {
        let changed = Changer::new(&self.tracker, self.log.last_index()).change(change)?;
        Ok(self.switch_to_config(changed))
    }

    /// Activates a configuration. A leader then rechecks the commit index, because the quorum may
    /// have shrunk, and starts replicating to new members.
    pub fn switch_to_config(
        &mut self,
        (config, progress): (MemberConfig, ProgressMap),
    ) -> ConfState {
        self.tracker.config = config;
        self.tracker.progress = progress;
        emit!(self.logs, Info, "{:x} switched to configuration {}", self.id, self.tracker.config);

        let state = self.tracker.config.conf_state();
        if self.role != Role::Leader {
            return state;
        }

        let is_voter = self.tracker.progress.get(&self.id).is_some_and(|p| !p.is_learner);
        if !is_voter {
            // This leader was removed or demoted. Unless `step_down_on_removal` is set, it keeps
            // leading until the application stops it, so that followers learn of the change. It no
            // longer counts toward the quorum, and drops proposals if it was removed.
            if self.config.step_down_on_removal {
                self.become_follower(self.term, MemberId::NONE);
            }
            return state;
        }

        if state.voters.is_empty() {
            return state;
        }

        if self.maybe_commit() {
            self.release_early_reads();
            self.broadcast_append();
        } else {
            for to in self.tracker.peers(self.id) {
                self.maybe_send_append(to, false);
            }
        }

        // Abort a leadership transfer whose target was removed or demoted.
        if !self.tracker.config.voters.contains(self.transferee) {
            self.transferee = MemberId::NONE;
        }

        state
    }
}
