//! Follower behavior: accepts entries, commit indexes and raft snapshots from the leader, and
//! forwards requests to it.
//!
//! An acknowledgment guarantees durability, so it is sent only after the corresponding append
//! completes.

use crate::confchange;
use crate::config::{Error, ReadOnlyOption, ReadState, Role};
use crate::election::Campaign;
use crate::logging::emit;
use crate::state::Raft;
use crate::tracker::Tracker;
use api::raft::{Message, MessageType, Snapshot};
use api::{LogIndex, MemberId, Term};
use bytes::Bytes;

impl Raft {
    pub fn step_follower(&mut self, m: Message) -> Result<(), Error> {
        use MessageType as T;
        match m.kind {
            T::MsgProp => return self.forward_proposal(m),
            T::MsgApp | T::MsgHeartbeat | T::MsgSnap => {
                self.election_elapsed = 0;
                self.leader = m.from;
                self.failover = None;
                match m.kind {
                    T::MsgApp => self.handle_append(m),
                    T::MsgHeartbeat => self.handle_heartbeat(m),
                    _ => self.handle_snapshot(m),
                }
            }
            T::MsgTransferLeader => self.forward(m, "leader transfer"),
            T::MsgReadIndex => self.forward(m, "index reading"),
            T::MsgTimeoutNow => {
                emit!(
                    self.logs,
                    Info,
                    "{:x} [term {}] received MsgTimeoutNow from {:x} and starts an election to \
                     get leadership.",
                    self.id,
                    self.term,
                    m.from
                );
                // Skip PreVote, because the leader itself requested this election.
                self.maybe_campaign(Campaign::Transfer);
            }
            T::MsgReadIndexResp if self.can_confirm_leader() => {
                let request_ctx = m.entries.into_iter().next().map(|e| e.data).unwrap_or_default();
                self.read_states.push(ReadState { index: m.index, request_ctx });
            }
            _ => {}
        }

        Ok(())
    }

    /// Returns whether this node can vouch that it has taken no part in a later term.
    fn can_confirm_leader(&self) -> bool {
        if failpoint::mutant!("forgottenTermIgnored") {
            return true;
        }

        self.term >= self.forgotten_term
    }

    fn forward_proposal(&mut self, m: Message) -> Result<(), Error> {
        if self.leader == MemberId::NONE {
            emit!(
                self.logs,
                Info,
                "{:x} no leader at term {}; dropping proposal",
                self.id,
                self.term
            );
            return Err(Error::ProposalDropped);
        }

        self.send(Message { to: self.leader, ..m });
        Ok(())
    }

    fn forward(&mut self, m: Message, description: &str) {
        if self.leader == MemberId::NONE {
            emit!(
                self.logs,
                Info,
                "{:x} no leader at term {}; dropping {description} msg",
                self.id,
                self.term
            );
            return;
        }

        self.send(Message { to: self.leader, ..m });
    }

    /// Makes a follower forget its leader, so that it can vote for another node immediately. The
    /// election timer is not reset.
    pub fn forget_leader(&mut self) {
        if self.role != Role::Follower {
            return;
        }

        if self.config.read_only == ReadOnlyOption::LeaseBased {
            // Lease-based reads are safe only if followers do not vote during the leader lease.
            emit!(self.logs, Error, "ignoring MsgForgetLeader due to ReadOnlyLeaseBased");
        } else if self.leader != MemberId::NONE {
            emit!(
                self.logs,
                Info,
                "{:x} forgetting leader {:x} at term {}",
                self.id,
                self.leader,
                self.term
            );
            self.leader = MemberId::NONE;
        }
    }

    fn acknowledge(&mut self, to: MemberId, index: LogIndex) {
        // Repetitions would pile up behind a hung disk, and say no more than the queued response.
        if self.unsynced_match() >= Some(index) {
            return;
        }

        let is_first = self.acknowledged == LogIndex(0);
        self.acknowledged = index;
        self.send(Message { kind: MessageType::MsgAppResp, to, index, ..Message::default() });

        // A new leader would otherwise wait for the next heartbeat to learn of the match.
        if is_first && self.unsynced_match().is_some() {
            self.respond_to_heartbeat(to, Bytes::new());
        }
    }

    /// Returns the index of the last acknowledgment, if it waits for the disk and may be reported.
    fn unsynced_match(&self) -> Option<LogIndex> {
        let is_unsynced = self.log.stable_index().is_some_and(|stable| stable < self.acknowledged);
        (is_unsynced && self.config.report_unsynced).then_some(self.acknowledged)
    }

    fn handle_append(&mut self, m: Message) {
        // Committed entries match every leader's log, so acknowledge them without comparing.
        if m.index < self.log.committed {
            self.acknowledge(m.from, self.log.committed);
            return;
        }

        // If the earlier acknowledgment was lost, the leader repeats this append after the next
        // heartbeat. That copy does not raise the commit index, so it gets a response.
        let only_commits = m.entries.is_empty()
            && m.index == self.acknowledged
            && m.commit.min(m.index) > self.log.committed;
        let needs_response = !(only_commits && self.config.skip_repeated_acks);

        let appended = self.log.maybe_append(m.index, m.log_term, m.entries, &mut self.logs);
        if let Some(last_new) = appended {
            // Commit only up to `last_new`, the last index known to match the leader's log, because
            // later local entries may come from a different leader.
            self.log.commit_to(m.commit.min(last_new));
            if needs_response {
                self.acknowledge(m.from, last_new);
            }
            return;
        }

        emit!(
            self.logs,
            Debug,
            "{:x} [logterm: {}, index: {}] rejected MsgApp [logterm: {}, index: {}] from {:x}",
            self.id,
            self.log.term(m.index).unwrap_or(Term(0)),
            m.index,
            m.log_term,
            m.index,
            m.from
        );

        // Send the highest index at which the logs may match as a hint, so that the leader can skip
        // whole conflicting terms.
        let last = m.index.min(self.log.last_index());
        let (reject_hint, log_term) = self.log.find_conflict_by_term(last, m.log_term);
        self.send(Message {
            kind: MessageType::MsgAppResp,
            to: m.from,
            index: m.index,
            reject: true,
            reject_hint,
            log_term,
            ..Message::default()
        });
    }

    fn handle_heartbeat(&mut self, m: Message) {
        if m.commit <= self.log.last_index() {
            self.log.commit_to(m.commit);
        } else {
            // The leader believes that this node has entries that it lacks, so the node must have
            // lost its log. Only log an error: committing the local entries would be unsafe, and a
            // message must not cause a panic.
            emit!(
                self.logs,
                Error,
                "tocommit({}) is out of range [lastIndex({})]. Was the raft log corrupted, \
                 truncated, or lost?",
                m.commit,
                self.log.last_index()
            );
        }

        // Returning the context confirms the leader's pending reads.
        let context = if self.can_confirm_leader() { m.context } else { Bytes::new() };
        self.respond_to_heartbeat(m.from, context);
    }

    fn respond_to_heartbeat(&mut self, to: MemberId, context: Bytes) {
        self.send(Message {
            kind: MessageType::MsgHeartbeatResp,
            to,
            context,
            reject_hint: self.unsynced_match().unwrap_or_default(),
            ..Message::default()
        });
    }

    fn handle_snapshot(&mut self, m: Message) {
        let Some(snapshot) = m.snapshot else { return };
        let index = snapshot.metadata.index;
        let term = snapshot.metadata.term;

        let is_restored = self.restore(snapshot);
        emit!(
            self.logs,
            Info,
            "{:x} [commit: {}] {} snapshot [index: {index}, term: {term}]",
            self.id,
            self.log.committed,
            if is_restored { "restored" } else { "ignored" }
        );

        let match_index = if is_restored { self.log.last_index() } else { self.log.committed };
        self.acknowledge(m.from, match_index);
    }

    /// Replaces the log and configuration with a raft snapshot. Returns false if the log already
    /// covers the snapshot, or its configuration is invalid or excludes this node.
    fn restore(&mut self, snapshot: Snapshot) -> bool {
        let index = snapshot.metadata.index;
        let term = snapshot.metadata.term;
        if index <= self.log.committed {
            return false;
        }

        let state = &snapshot.metadata.conf_state;
        let mut members = state.voters.iter().chain(&state.learners).chain(&state.voters_outgoing);
        let is_member = members.any(|id| *id == self.id);
        if !is_member {
            emit!(
                self.logs,
                Warn,
                "{:x} attempted to restore snapshot but it is not in the ConfState {state:?}; \
                 should never happen",
                self.id
            );
            return false;
        }

        // If the log already contains the snapshot's last entry, only the commit index is behind.
        if self.log.term(index) == Some(term) {
            emit!(
                self.logs,
                Info,
                "{} fast-forwarded commit to snapshot [index: {index}, term: {term}]",
                self.describe_log_and_commit()
            );
            self.log.commit_to(index);
            return false;
        }

        let tracker = Tracker::new(self.config.max_inflight_msgs, self.config.max_inflight_bytes);
        let Ok(changed) = confchange::restore(tracker, index, state) else {
            emit!(
                self.logs,
                Error,
                "{:x} can't restore a snapshot with the ConfState {state:?}",
                self.id
            );
            return false;
        };

        self.log.restore(snapshot, &mut self.logs);
        self.switch_to_config(changed);
        emit!(
            self.logs,
            Info,
            "{} restored snapshot [index: {index}, term: {term}]",
            self.describe_log_and_commit()
        );
        true
    }

    fn describe_log_and_commit(&self) -> String {
        let commit = self.log.committed;
        let index = self.log.last_index();
        let term = self.log.last_term();
        format!("{:x} [commit: {commit}, lastindex: {index}, lastterm: {term}]", self.id)
    }
}
