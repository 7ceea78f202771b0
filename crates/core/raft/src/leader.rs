//! Leader behavior: proposals, ReadIndex, quorum checks and leadership transfer.
//!
//! Log replication is in [`crate::replication`].

use crate::confchange::ConfChangeV2;
use crate::config::{Error, ReadOnlyOption, ReadState, Role};
use crate::logging::emit;
use crate::read_only::READS_WAITING_MAX;
use crate::state::Raft;
use api::raft::{ConfChange, Entry, EntryKind, Message, MessageType};
use api::{LogIndex, MemberId};
use bytes::Bytes;

impl Raft {
    pub fn step_leader(&mut self, m: Message) -> Result<(), Error> {
        use MessageType as T;
        match m.kind {
            T::MsgProp => return self.propose(m.entries),
            T::MsgReadIndex => self.read_index(m),
            T::MsgAppResp
            | T::MsgHeartbeatResp
            | T::MsgSnapStatus
            | T::MsgUnreachable
            | T::MsgTransferLeader => {
                if !self.tracker.progress.contains_key(&m.from) {
                    emit!(self.logs, Debug, "{:x} no progress available for {:x}", self.id, m.from);
                    return Ok(());
                }

                match m.kind {
                    T::MsgAppResp => self.handle_append_resp(&m),
                    T::MsgHeartbeatResp => self.handle_heartbeat_resp(&m),
                    T::MsgSnapStatus => self.handle_snapshot_status(&m),
                    T::MsgUnreachable => self.handle_unreachable(m.from),
                    _ => self.transfer_to(m.from),
                }
            }
            // A leader ignores all other messages, such as late vote responses. It cannot receive
            // appends or heartbeats, because each term has only one leader.
            _ => {}
        }

        Ok(())
    }

    /// Steps down unless a quorum has been active since the last check.
    pub fn check_quorum(&mut self) {
        if !self.tracker.quorum_active() {
            emit!(
                self.logs,
                Warn,
                "{:x} stepped down to follower since quorum is not active",
                self.id
            );
            self.become_follower(self.term, MemberId::NONE);
        }

        // Each peer must respond again to count as active in the next check.
        for (id, progress) in &mut self.tracker.progress {
            if *id != self.id {
                progress.recent_active = false;
            }
        }
    }

    /// Appends proposed entries to the log and replicates them.
    pub fn propose(&mut self, mut entries: Vec<Entry>) -> Result<(), Error> {
        if !self.tracker.progress.contains_key(&self.id) {
            // This leader has been removed from the cluster, so new entries might never commit.
            return Err(Error::ProposalDropped);
        }
        if self.transferee != MemberId::NONE {
            emit!(
                self.logs,
                Debug,
                "{:x} [term {}] transfer leadership to {:x} is in progress; dropping proposal",
                self.id,
                self.term,
                self.transferee
            );
            return Err(Error::ProposalDropped);
        }

        let previous_conf_index = self.pending_conf_index;
        if entries.iter().any(|e| e.kind != EntryKind::Normal) {
            self.admit_conf_changes(&mut entries)?;
        }

        let is_appended = self.append(entries);
        if !is_appended {
            // The conf changes were dropped too, so they must not block later ones.
            self.pending_conf_index = previous_conf_index;
            return Err(Error::ProposalDropped);
        }

        if !self.config.batch_appends {
            self.broadcast_append();
        }
        Ok(())
    }

    /// Replaces conf changes that are not allowed now with empty entries. Rejects the whole batch
    /// if a conf change cannot be decoded.
    fn admit_conf_changes(&mut self, entries: &mut [Entry]) -> Result<(), Error> {
        let changes: Vec<_> = entries.iter().map(conf_change).collect::<Result<_, _>>()?;

        let indexes = (self.log.last_index() + 1).onward();
        for (index, (entry, change)) in indexes.zip(entries.iter_mut().zip(changes)) {
            let Some(change) = change else { continue };
            match self.conf_change_rejection(&change) {
                Some(reason) if !self.config.disable_conf_change_validation => {
                    emit!(
                        self.logs,
                        Info,
                        "{:x} ignoring conf change {change} at config {}: {reason}",
                        self.id,
                        self.tracker.config
                    );
                    *entry = Entry::default();
                }
                _ => self.pending_conf_index = index,
            }
        }

        Ok(())
    }

    /// Returns the reason why `change` cannot be appended now, if any.
    ///
    /// Only one change may be pending at a time, because each is validated against the applied
    /// configuration.
    fn conf_change_rejection(&self, change: &ConfChangeV2) -> Option<String> {
        let index = self.pending_conf_index;
        let applied = self.log.applied;
        if index > applied {
            return Some(format!(
                "possible unapplied conf change at index {index} (applied to {applied})"
            ));
        }

        let is_joint = self.tracker.config.is_joint();
        let wants_to_leave = change.changes.is_empty();
        match (is_joint, wants_to_leave) {
            (true, false) => Some("must transition out of joint config first".into()),
            (false, true) => Some("not in joint state; refusing empty conf change".into()),
            _ => None,
        }
    }

    /// Proposes to leave the joint configuration if it has `auto_leave` set and has been applied.
    pub fn maybe_leave_joint(&mut self) {
        let is_due = self.tracker.config.auto_leave && self.log.applied >= self.pending_conf_index;
        if !is_due || self.role != Role::Leader {
            return;
        }

        let leave = Entry { kind: EntryKind::ConfChangeV2, ..Entry::default() };
        match self.propose(vec![leave]) {
            Ok(()) => emit!(
                self.logs,
                Info,
                "initiating automatic transition out of joint configuration {}",
                self.tracker.config
            ),
            // Only log the failure, because leaving the joint configuration is proposed again when
            // the next entry is applied.
            Err(e) => emit!(
                self.logs,
                Debug,
                "not initiating automatic transition out of joint configuration {}: {e}",
                self.tracker.config
            ),
        }
    }

    fn read_index(&mut self, m: Message) {
        let needs_heartbeat = self.accept_read(m);
        if needs_heartbeat {
            self.broadcast_heartbeat();
        }
    }

    /// Handles a ReadIndex request, and returns whether a heartbeat round is needed to confirm it.
    ///
    /// Reads wait until the leader has committed an entry in its term, because its commit index may
    /// be stale until then. This also applies to a sole voter, which may have restarted with an
    /// outdated commit index.
    fn accept_read(&mut self, m: Message) -> bool {
        let mut must_wait = !self.committed_in_term();
        if failpoint::mutant!("readBeforeFirstCommit") {
            must_wait = false;
        }
        if must_wait {
            if self.early_reads.len() < READS_WAITING_MAX {
                self.early_reads.push(m);
            }
            return false;
        }

        let mut skips_quorum = self.config.read_only == ReadOnlyOption::LeaseBased;
        if failpoint::mutant!("readWithoutQuorum") {
            skips_quorum = true;
        }
        if skips_quorum {
            self.respond_to_read(self.log.committed, m);
            return false;
        }

        let voters = &self.tracker.config.voters;
        let is_added = self.read_only.add(self.id, voters, self.log.committed, m);
        self.release_confirmed_reads();
        is_added && self.read_only.is_newest_pending()
    }

    fn release_confirmed_reads(&mut self) {
        for read in self.read_only.take_confirmed(&self.tracker.config.voters) {
            self.respond_to_read(read.index, read.request);
        }
    }

    /// Handles the reads that waited for the first commit of the term, confirming them all with one
    /// heartbeat round.
    pub fn release_early_reads(&mut self) {
        let mut needs_heartbeat = false;
        for request in std::mem::take(&mut self.early_reads) {
            needs_heartbeat |= self.accept_read(request);
        }

        if needs_heartbeat {
            self.broadcast_heartbeat();
        }
    }

    /// Returns the read index to the requester, which is either the local application or a
    /// follower.
    fn respond_to_read(&mut self, index: LogIndex, request: Message) {
        let is_local = request.from == MemberId::NONE || request.from == self.id;
        if is_local {
            let request_ctx =
                request.entries.into_iter().next().map(|e| e.data).unwrap_or_default();
            self.read_states.push(ReadState { index, request_ctx });
            return;
        }

        self.send(Message {
            kind: MessageType::MsgReadIndexResp,
            to: request.from,
            index,
            entries: request.entries,
            ..Message::default()
        });
    }

    pub fn broadcast_heartbeat(&mut self) {
        assert!(self.role == Role::Leader, "only a leader can send heartbeats");

        let context = self.read_only.heartbeat_context();
        for to in self.tracker.peers(self.id) {
            self.send_heartbeat(to, context.clone());
        }
    }

    fn send_heartbeat(&mut self, to: MemberId, context: Bytes) {
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return };

        // Cap the commit index at the match index, because the follower's later entries may
        // conflict with the leader's.
        let commit = progress.match_index.min(self.log.committed);
        progress.sent_commit = commit;

        self.send(Message {
            kind: MessageType::MsgHeartbeat,
            to,
            commit,
            context,
            ..Message::default()
        });
    }

    fn handle_heartbeat_resp(&mut self, m: &Message) {
        let last = self.log.last_index();
        if let Some(progress) = self.tracker.progress.get_mut(&m.from) {
            progress.recent_active = true;
            progress.paused = false;
            if m.reject_hint <= last {
                progress.assume_match(m.reject_hint);
            }

            // Send another append in case one was lost. It is empty if the inflight window is full.
            let is_behind = progress.match_index < last;
            if is_behind || progress.state == crate::progress::ProgressState::Probe {
                self.send_append(m.from);
            }
        }

        if self.config.read_only != ReadOnlyOption::Safe || m.context.is_empty() {
            return;
        }

        self.read_only.confirm(m.from, &m.context);
        self.release_confirmed_reads();
    }

    /// Transfers leadership to `to` once its log has caught up. Proposals are dropped during the
    /// transfer, for at most one election timeout.
    fn transfer_to(&mut self, to: MemberId) {
        let Some(progress) = self.tracker.progress.get(&to) else { return };
        if progress.is_learner {
            emit!(self.logs, Debug, "{:x} is learner. Ignored transferring leadership", self.id);
            return;
        }

        let is_caught_up = progress.match_index == self.log.last_index();
        let id = self.id;
        let term = self.term;

        if self.transferee == to {
            emit!(
                self.logs,
                Info,
                "{id:x} [term {term}] transfer leadership to {to:x} is in progress, ignores \
                 request to same node {to:x}"
            );
            return;
        }

        if self.transferee != MemberId::NONE {
            emit!(
                self.logs,
                Info,
                "{id:x} [term {term}] abort previous transferring leadership to {:x}",
                self.transferee
            );
            self.transferee = MemberId::NONE;
        }

        if to == id {
            emit!(
                self.logs,
                Debug,
                "{id:x} is already leader. Ignored transferring leadership to self"
            );
            return;
        }

        emit!(self.logs, Info, "{id:x} [term {term}] starts to transfer leadership to {to:x}");
        // Restart the election timer, because it limits the duration of the transfer.
        self.election_elapsed = 0;
        self.transferee = to;

        if is_caught_up {
            self.send_timeout_now(to);
            emit!(
                self.logs,
                Info,
                "{id:x} sends MsgTimeoutNow to {to:x} immediately as {to:x} already has \
                 up-to-date log"
            );
        } else {
            self.send_append(to);
        }
    }

    pub fn send_timeout_now(&mut self, to: MemberId) {
        self.send(Message { kind: MessageType::MsgTimeoutNow, to, ..Message::default() });
    }
}

/// Decodes the entry's conf change as a `ConfChangeV2`. Returns `None` for a normal entry.
fn conf_change(entry: &Entry) -> Result<Option<ConfChangeV2>, Error> {
    let decoded = match entry.kind {
        EntryKind::Normal => return Ok(None),
        EntryKind::ConfChange => {
            ConfChange::decode(entry.data.clone()).map(|c| ConfChangeV2::from(&c))
        }
        EntryKind::ConfChangeV2 => ConfChangeV2::decode(entry.data.clone()),
    };
    decoded.map(Some).map_err(|_| Error::Malformed)
}
