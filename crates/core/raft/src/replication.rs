//! Log replication: the leader sends entries to followers and advances the commit index from their
//! acknowledgments.

use crate::config::Role;
use crate::log::payload_size;
use crate::logging::emit;
use crate::progress::{Progress, ProgressState};
use crate::state::Raft;
use api::raft::{Entry, Message, MessageType};
use api::{LogIndex, MemberId, Term};

impl Raft {
    /// Sends each follower its missing entries, or just the commit index if it has them all.
    pub fn broadcast_append(&mut self) {
        for to in self.tracker.peers(self.id) {
            self.send_append(to);
        }
    }

    /// Sends the entries that [`crate::Config::batch_appends`] has held back.
    pub fn send_batched_appends(&mut self) {
        let has_batch = self.config.batch_appends && self.log.unstable.has_next_entries();
        if !has_batch || self.role != Role::Leader {
            return;
        }

        for to in self.tracker.peers(self.id) {
            while self.maybe_send_append(to, false) {}
        }
    }

    /// Sends a `MsgApp`, possibly empty, to follower `to` unless replication to it is paused.
    pub fn send_append(&mut self, to: MemberId) {
        self.maybe_send_append(to, true);
    }

    /// Sends follower `to` its next entries, or a raft snapshot if they were compacted. Returns
    /// whether a message was sent.
    pub fn maybe_send_append(&mut self, to: MemberId, send_if_empty: bool) -> bool {
        assert!(self.role == Role::Leader, "only a leader can replicate entries");

        let Some(progress) = self.tracker.progress.get(&to) else { return false };
        if progress.is_paused() {
            return false;
        }

        let next = progress.next;
        let Some(log_term) = self.log.term(next - 1) else { return self.maybe_send_snapshot(to) };

        // When the inflight window is full, send only an empty message. Its response restarts
        // replication if all earlier messages were lost. Evicted entries are sent when the
        // application has read them.
        let is_throttled =
            progress.state == ProgressState::Replicate && progress.inflights.is_full();
        let entries = if is_throttled || self.log.is_evicted(next) {
            Vec::new()
        } else {
            match self.log.entries(next, self.log.last_index() + 1, self.config.max_size_per_msg) {
                Some(entries) => entries,
                None => return self.maybe_send_snapshot(to),
            }
        };
        if entries.is_empty() && !send_if_empty {
            return false;
        }

        self.send_entries(to, next, log_term, entries);
        true
    }

    /// Returns whether the follower's next entry is evicted, and could otherwise be sent now.
    pub fn awaits_evicted(&self, progress: &Progress) -> bool {
        self.role == Role::Leader
            && progress.state == ProgressState::Replicate
            && !progress.inflights.is_full()
            && self.log.is_evicted(progress.next)
    }

    /// See [`crate::RawNode::send_evicted`].
    pub fn send_evicted(&mut self, to: MemberId, entries: Vec<Entry>) {
        let Some(progress) = self.tracker.progress.get(&to) else { return };
        let next = progress.next;
        if !self.awaits_evicted(progress) || entries.first().is_none_or(|e| e.index != next) {
            return;
        }

        for (entry, index) in entries.iter().zip(next.onward()) {
            assert_eq!(entry.index, index, "the entries must be contiguous");
            assert_eq!(Some(entry.term), self.log.term(index), "entry {index} is not in the log");
        }

        let log_term = self.log.term(next - 1).expect("evicted entries keep their terms");
        self.send_entries(to, next, log_term, entries);
    }

    /// Sends a `MsgApp` with the entries from index `next`, which follow one of `log_term`.
    fn send_entries(&mut self, to: MemberId, next: LogIndex, log_term: Term, entries: Vec<Entry>) {
        let commit = self.log.committed;
        let bytes = payload_size(&entries);
        if let Some(progress) = self.tracker.progress.get_mut(&to) {
            progress.sent_entries(entries.len() as u64, bytes);
            progress.sent_commit = commit;

            // This probe has no entries, but must not be repeated for each proposal either.
            if progress.state == ProgressState::Probe && self.log.is_evicted(next) {
                progress.paused = true;
            }
        }

        self.send(Message {
            kind: MessageType::MsgApp,
            to,
            index: next - 1,
            log_term,
            entries,
            commit,
            ..Message::default()
        });
    }

    /// Sends a raft snapshot if the follower was recently active and the snapshot covers all
    /// compacted entries. Returns whether it was sent.
    pub fn maybe_send_snapshot(&mut self, to: MemberId) -> bool {
        let id = self.id;
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return false };
        if !progress.recent_active {
            emit!(
                self.logs,
                Debug,
                "ignore sending snapshot to {to:x} since it is not recently active"
            );
            return false;
        }

        let Some(snapshot) = self.log.storage.snapshot_to_send().cloned() else {
            emit!(
                self.logs,
                Debug,
                "{id:x} failed to send snapshot to {to:x} because snapshot is temporarily \
                 unavailable"
            );
            return false;
        };

        let index = snapshot.metadata.index;
        let term = snapshot.metadata.term;
        emit!(
            self.logs,
            Debug,
            "{id:x} [firstindex: {}, commit: {}] sent snapshot[index: {index}, term: {term}] to \
             {to:x} [{progress}]",
            self.log.storage.first_index(),
            self.log.committed
        );

        progress.become_snapshot(index);
        emit!(
            self.logs,
            Debug,
            "{id:x} paused sending replication messages to {to:x} [{progress}]"
        );

        self.send(Message {
            kind: MessageType::MsgSnap,
            to,
            snapshot: Some(snapshot),
            ..Message::default()
        });
        true
    }

    /// Commits the highest index stored by a quorum, if it is from the current term. Returns
    /// whether the commit index advanced.
    pub fn maybe_commit(&mut self) -> bool {
        assert!(self.role == Role::Leader, "only a leader can commit by counting replicas");

        self.log.maybe_commit(self.tracker.committed(), self.term)
    }

    pub fn handle_append_resp(&mut self, m: &Message) {
        if let Some(progress) = self.tracker.progress.get_mut(&m.from) {
            progress.recent_active = true;
        }

        if m.reject {
            self.handle_rejection(m);
        } else if m.index <= self.log.last_index() {
            self.handle_acknowledgement(m.from, m.index);
        } else {
            // Ignore an acknowledgment of an index beyond the leader's own log.
            emit!(
                self.logs,
                Error,
                "{:x} ignored MsgAppResp for index {} from {:x}: the index is past the end of the \
                 leader's log",
                self.id,
                m.index,
                m.from
            );
        }
    }

    /// Handles a rejected append by probing at an earlier index where the logs may match.
    fn handle_rejection(&mut self, m: &Message) {
        let id = self.id;
        let from = m.from;
        emit!(
            self.logs,
            Debug,
            "{id:x} received MsgAppResp(rejected, hint: (index {}, term {})) from {from:x} for \
             index {}",
            m.reject_hint,
            m.log_term,
            m.index
        );

        // The rejection reports that the follower has term `log_term` at index `reject_hint`. Probe
        // below the leader's entries with higher terms, because they cannot match the follower's
        // log.
        let hint = match m.log_term {
            Term(0) => m.reject_hint,
            term => {
                let (index, _term) = self.log.find_conflict_by_term(m.reject_hint, term);
                index
            }
        };

        let Some(progress) = self.tracker.progress.get_mut(&from) else { return };
        let has_decreased = progress.maybe_decrease_to(m.index, hint);
        if !has_decreased {
            return;
        }
        emit!(self.logs, Debug, "{id:x} decreased progress of {from:x} to [{progress}]");

        if progress.state == ProgressState::Replicate {
            progress.become_probe();
        }
        self.send_append(from);
    }

    fn handle_acknowledgement(&mut self, from: MemberId, index: LogIndex) {
        let id = self.id;
        let first_index = self.log.first_index();
        let Some(progress) = self.tracker.progress.get_mut(&from) else { return };

        // A successful probe ends probing even if it does not advance the match index.
        let has_advanced = progress.maybe_update(index);
        let is_probe_response =
            progress.match_index == index && progress.state == ProgressState::Probe;
        if !has_advanced && !is_probe_response {
            return;
        }

        match progress.state {
            ProgressState::Probe => progress.become_replicate(),
            // Resume replication if the leader's log continues from the follower's match index,
            // whichever raft snapshot it received.
            ProgressState::Snapshot if progress.match_index + 1 >= first_index => {
                emit!(
                    self.logs,
                    Debug,
                    "{id:x} recovered from needing snapshot, resumed sending replication messages \
                     to {from:x} [{progress}]"
                );
                progress.become_probe();
                progress.become_replicate();
            }
            ProgressState::Snapshot => {}
            ProgressState::Replicate => progress.inflights.free_to(index),
        }

        // Announce a new commit index to all followers, or the current one to this follower if it
        // may not have received it.
        let can_bump_commit = progress.can_bump_commit(self.log.committed);
        if self.maybe_commit() {
            self.release_early_reads();
            self.broadcast_append();
        } else if from != id && can_bump_commit {
            self.send_append(from);
        }

        if from != id {
            // The acknowledgment freed inflight slots or ended probing, so send as much as the
            // window allows.
            while self.maybe_send_append(from, false) {}
        }

        // A leadership transfer waits until its target has the whole log.
        let progress = self.tracker.progress.get(&from);
        let is_caught_up = progress.is_some_and(|p| p.match_index == self.log.last_index());
        if from == self.transferee && is_caught_up {
            emit!(
                self.logs,
                Info,
                "{id:x} sent MsgTimeoutNow to {from:x} after received MsgAppResp"
            );
            self.send_timeout_now(from);
        }
    }

    pub fn handle_snapshot_status(&mut self, m: &Message) {
        let id = self.id;
        let Some(progress) = self.tracker.progress.get_mut(&m.from) else { return };
        if progress.state != ProgressState::Snapshot {
            return;
        }

        if m.reject {
            // The raft snapshot did not arrive, so probe from the match index instead of the
            // snapshot index.
            progress.pending_snapshot = LogIndex(0);
        }
        progress.become_probe();
        emit!(
            self.logs,
            Debug,
            "{id:x} snapshot {}, resumed sending replication messages to {:x} [{progress}]",
            if m.reject { "failed" } else { "succeeded" },
            m.from
        );

        // Pause until the follower acknowledges the raft snapshot or, after a failure, responds to
        // the next heartbeat.
        progress.paused = true;
    }

    /// Falls back to probing an unreachable follower, because the messages in flight were probably
    /// lost.
    pub fn handle_unreachable(&mut self, from: MemberId) {
        let id = self.id;
        let Some(progress) = self.tracker.progress.get_mut(&from) else { return };
        if progress.state == ProgressState::Replicate {
            progress.become_probe();
        }

        emit!(
            self.logs,
            Debug,
            "{id:x} failed to send message to {from:x} because it is unreachable [{progress}]"
        );
    }
}
