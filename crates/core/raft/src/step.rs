//! Message validation and dispatch, first by term and then by role.
//!
//! A message with a higher term makes this node a follower of that term. The exceptions are vote
//! requests during the leader lease, pre-vote requests and granted pre-votes. A message with a
//! lower term is ignored, although some get a response so that a node whose term is ahead can
//! rejoin. Invalid messages are rejected before they affect any state.

use crate::config::{Error, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, Role};
use crate::logging::emit;
use crate::state::Raft;
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId, Term};

/// Context that marks vote requests as part of a leadership transfer.
pub(crate) const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

impl Raft {
    /// Validates and processes a message from a peer or a local storage thread.
    ///
    /// # Errors
    /// Fails without effect if the message is rejected.
    pub fn step_external(&mut self, message: Message) -> Result<(), Error> {
        self.validate_message(&message)?;
        self.step(message)
    }

    fn validate_message(&self, m: &Message) -> Result<(), Error> {
        use MessageType as T;

        // Of the local messages, only the storage threads' responses may come from outside.
        let is_storage_response = match m.kind {
            T::MsgStorageAppendResp => m.from == LOCAL_APPEND_THREAD,
            T::MsgStorageApplyResp => m.from == LOCAL_APPLY_THREAD,
            _ => false,
        };
        if m.kind.is_local() && !is_storage_response {
            return Err(Error::LocalMessage);
        }

        if is_peer_response(m.kind) && !self.tracker.progress.contains_key(&m.from) {
            return Err(Error::PeerNotFound);
        }

        let has_valid_sender = is_storage_response || self.has_valid_sender(m);
        let has_valid_recipient = m.to == MemberId::NONE || m.to == self.id;
        if !has_valid_sender || !has_valid_recipient || !well_formed(m) {
            return Err(Error::Malformed);
        }

        Ok(())
    }

    /// Returns whether the sender ID is valid. This node's own ID is allowed only on its votes and
    /// acknowledgments, and on requests that a follower forwarded back to it.
    fn has_valid_sender(&self, m: &Message) -> bool {
        use MessageType as T;
        let may_be_from_self = match m.kind {
            T::MsgAppResp => !m.reject,
            T::MsgVoteResp
            | T::MsgPreVoteResp
            | T::MsgProp
            | T::MsgReadIndex
            | T::MsgTransferLeader => true,
            _ => false,
        };

        let is_member_id = m.from != MemberId::NONE && m.from < LOCAL_APPLY_THREAD;
        is_member_id && (may_be_from_self || m.from != self.id)
    }

    /// Processes a message that has been validated or was created locally.
    pub fn step(&mut self, m: Message) -> Result<(), Error> {
        use MessageType as T;

        let mut should_proceed = match m.term {
            // Term 0 marks a local message or a request forwarded to the leader.
            Term(0) => true,
            term if term > self.term => self.handle_higher_term(&m),
            term if term < self.term => {
                self.handle_lower_term(&m);
                false
            }
            _ => true,
        };
        if failpoint::mutant!("oldReadIndexAccepted") {
            should_proceed |= m.kind == T::MsgReadIndexResp;
        }
        if !should_proceed {
            return Ok(());
        }

        match m.kind {
            T::MsgStorageAppendResp => self.handle_storage_append_resp(&m, true),
            T::MsgStorageApplyResp => {
                let last = m.entries.last().map_or(LogIndex(0), |e| e.index);
                if last > self.log.applying {
                    return Err(Error::Malformed);
                }
                self.applied_to(last);
            }
            T::MsgVote => self.handle_vote_request(&m),
            T::MsgPreVote => {
                let is_admitted = self.rank_pre_candidate(&m);
                if is_admitted {
                    self.handle_vote_request(&m);
                }
            }
            _ => return self.step_role(m),
        }

        Ok(())
    }

    fn step_role(&mut self, m: Message) -> Result<(), Error> {
        match self.role {
            Role::Leader => self.step_leader(m),
            Role::Candidate | Role::PreCandidate => self.step_candidate(m),
            Role::Follower => self.step_follower(m),
        }
    }

    /// Handles a message with a higher term, and returns whether to continue processing it.
    fn handle_higher_term(&mut self, m: &Message) -> bool {
        use MessageType as T;

        // A leader that asks for votes has stepped down, so its lease protects nothing.
        let is_vote_request = matches!(m.kind, T::MsgVote | T::MsgPreVote);
        let overrides_lease = m.context == CAMPAIGN_TRANSFER || m.from == self.leader;
        if is_vote_request && !overrides_lease && self.in_lease() {
            // The leader is active, so a node that cannot reach it must not depose it (Raft
            // dissertation, section 4.2.3).
            emit!(
                self.logs,
                Info,
                "{} ignored {} from {:x} [logterm: {}, index: {}] at term {}: lease is not \
                 expired (remaining ticks: {})",
                self.describe_log_and_vote(),
                m.kind.as_str_name(),
                m.from,
                m.log_term,
                m.index,
                self.term,
                self.config.election_tick - self.election_elapsed
            );
            return false;
        }

        // Pre-vote requests and grants carry a future term, which must not be adopted. A rejection
        // carries the sender's actual term.
        let is_granted_pre_vote = m.kind == T::MsgPreVoteResp && !m.reject;
        if m.kind == T::MsgPreVote || is_granted_pre_vote {
            return true;
        }

        emit!(
            self.logs,
            Info,
            "{:x} [term: {}] received a {} message with higher term from {:x} [term: {}]",
            self.id,
            self.term,
            m.kind.as_str_name(),
            m.from,
            m.term
        );

        let leader = match m.kind {
            T::MsgApp | T::MsgHeartbeat | T::MsgSnap => m.from,
            _ => MemberId::NONE,
        };
        let is_disrupted = self.is_disrupted_by(m);
        self.become_follower(m.term, leader);

        if is_disrupted {
            self.start_failover(MemberId::NONE);
        }
        true
    }

    fn in_lease(&self) -> bool {
        self.config.check_quorum
            && self.leader != MemberId::NONE
            && self.election_elapsed < self.config.election_tick
    }

    fn handle_lower_term(&mut self, m: &Message) {
        use MessageType as T;
        let may_be_unable_to_rejoin = self.config.check_quorum || self.config.pre_vote;
        let is_pre_vote = m.kind == T::MsgPreVote;

        match m.kind {
            // This node's term is ahead of the leader's. It may be unable to rejoin by campaigning,
            // because vote requests are ignored during the leader lease. Responding makes the
            // leader step down and adopt the higher term.
            T::MsgHeartbeat | T::MsgApp if may_be_unable_to_rejoin => {
                self.send(Message { kind: T::MsgAppResp, to: m.from, ..Message::default() });
            }

            // Reject explicitly so that the pre-candidate learns the current term. This matters,
            // for example, just after PreVote was enabled in a cluster. A candidate normally learns
            // it from this node's own campaign, which a vote floor prevents.
            T::MsgPreVote | T::MsgVote if is_pre_vote || !self.reaches_vote_floor() => {
                emit!(
                    self.logs,
                    Info,
                    "{} rejected {} from {:x} [logterm: {}, index: {}] at term {}",
                    self.describe_log_and_vote(),
                    m.kind.as_str_name(),
                    m.from,
                    m.log_term,
                    m.index,
                    self.term
                );
                self.send(Message {
                    kind: if is_pre_vote { T::MsgPreVoteResp } else { T::MsgVoteResp },
                    to: m.from,
                    term: self.term,
                    reject: true,
                    ..Message::default()
                });
            }

            T::MsgStorageAppendResp => {
                if m.index != LogIndex(0) {
                    // Do not mark entries as durable on a storage response from an older term,
                    // because they may have been replaced since. A stored raft snapshot still
                    // counts, because it is committed.
                    emit!(
                        self.logs,
                        Info,
                        "{:x} [term: {}] ignored entry appends from a {} message with lower term \
                         [term: {}]",
                        self.id,
                        self.term,
                        m.kind.as_str_name(),
                        m.term
                    );
                }
                self.handle_storage_append_resp(m, false);
            }

            _ => emit!(
                self.logs,
                Info,
                "{:x} [term: {}] ignored a {} message with lower term from {:x} [term: {}]",
                self.id,
                self.term,
                m.kind.as_str_name(),
                m.from,
                m.term
            ),
        }
    }

    /// Formats the node's ID, last entry and vote for log messages, as in
    /// `1 [logterm: 1, index: 11, vote: 1]`.
    pub fn describe_log_and_vote(&self) -> String {
        let term = self.log.last_term();
        let index = self.log.last_index();
        format!("{:x} [logterm: {term}, index: {index}, vote: {:x}]", self.id, self.vote)
    }
}

/// Maximum term or index accepted in a message. Real values never get this high, and the limit
/// prevents arithmetic overflow.
const TERM_OR_INDEX_MAX: u64 = u64::MAX >> 2;

/// Returns whether messages of this type are a peer's response to a request.
fn is_peer_response(kind: MessageType) -> bool {
    use MessageType as T;
    matches!(
        kind,
        T::MsgAppResp
            | T::MsgVoteResp
            | T::MsgHeartbeatResp
            | T::MsgPreVoteResp
            | T::MsgReadIndexResp
    )
}

/// Returns whether the message has valid values in the fields that its type requires, so that
/// handlers can rely on them.
fn well_formed(m: &Message) -> bool {
    use MessageType as T;

    let (snapshot_index, snapshot_term) =
        m.snapshot.as_ref().map_or((0, 0), |s| (s.metadata.index.0, s.metadata.term.0));
    let numbers = [m.term.0, m.index.0, m.log_term.0, snapshot_index, snapshot_term];
    if numbers.iter().any(|number| *number > TERM_OR_INDEX_MAX) {
        return false;
    }

    match m.kind {
        T::MsgApp => m.term != Term(0) && has_contiguous_entries(m) && has_ordered_terms(m),
        T::MsgSnap => {
            m.term != Term(0) && m.snapshot.as_ref().is_some_and(|s| s.metadata.term <= m.term)
        }
        T::MsgProp => !m.entries.is_empty(),
        T::MsgReadIndex => m.entries.len() == 1,
        T::MsgReadIndexResp => m.term != Term(0) && m.entries.len() == 1,
        T::MsgTransferLeader => true,
        T::MsgStorageAppendResp | T::MsgStorageApplyResp => true,
        // All other message types must have a term, because `step` treats term 0 as a local message
        // and skips the term checks.
        _ => m.term != Term(0),
    }
}

/// Returns whether the entries of an append follow its `index` without a gap.
fn has_contiguous_entries(append: &Message) -> bool {
    let mut numbered = append.entries.iter().zip(1..);
    numbered.all(|(entry, offset)| entry.index.offset_from(append.index) == Some(offset))
}

/// Returns whether terms never decrease from an append's `log_term` through its entries to its own
/// term.
fn has_ordered_terms(append: &Message) -> bool {
    let mut previous_term = append.log_term;
    for entry in &append.entries {
        if entry.term < previous_term {
            return false;
        }
        previous_term = entry.term;
    }

    previous_term <= append.term
}
