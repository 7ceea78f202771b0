//! The state of a raft node (term, vote, role, log and configuration) and the operations shared by
//! all roles.
//!
//! [`crate::step`] dispatches messages to the handlers in [`crate::election`], [`crate::leader`],
//! [`crate::replication`] and [`crate::follower`].

use crate::config::{Config, LOCAL_APPEND_THREAD, ReadState, Role, SoftState, StartError};
use crate::failover::Failover;
use crate::log::{Log, payload_size};
use crate::logging::{LogBuffer, emit};
use crate::progress::Progress;
use crate::read_only::ReadOnly;
use crate::tracker::Tracker;
use crate::{MemoryStorage, confchange};
use api::raft::{Entry, HardState, Message, MessageType};
use api::{LogIndex, LogPosition, MemberId, Term};

/// The raft state machine of one node. [`crate::RawNode`] is its public wrapper.
#[derive(Clone, Debug)]
pub(crate) struct Raft {
    pub id: MemberId,
    pub config: Config,
    pub term: Term,
    /// The candidate that this node voted for in `term`, or 0 if it has not voted.
    pub vote: MemberId,
    /// See [`crate::RawNode::set_vote_floor`].
    pub vote_floor: LogPosition,
    /// See [`crate::RawNode::set_forgotten_term`].
    pub forgotten_term: Term,
    /// See [`crate::RawNode::set_may_campaign`].
    pub may_campaign: bool,
    pub role: Role,
    /// ID of the current leader, or 0 if unknown.
    pub leader: MemberId,
    pub log: Log,
    pub tracker: Tracker,
    /// The index of the last acknowledgment that this node has queued for its current leader.
    pub acknowledged: LogIndex,

    /// On a follower, ticks since the last message from the leader. On a leader, ticks since the
    /// last quorum check.
    pub election_elapsed: usize,
    pub heartbeat_elapsed: usize,
    /// The randomized election timeout, in ticks.
    pub election_timeout: usize,
    rng_state: u64,
    pub failover: Option<Failover>,
    /// The peers that have been reported as disconnected since the last tick, and during the one
    /// before. A tick may fall between two reports that have one cause.
    pub just_disconnected: [Vec<MemberId>; 2],

    /// Target of the leadership transfer in progress, or 0 if there is none.
    pub transferee: MemberId,
    /// Highest index that may hold an unapplied conf change. No other conf change is appended until
    /// this index is applied.
    pub pending_conf_index: LogIndex,
    /// Payload size of this leader's proposals that are not yet applied, in bytes.
    pub uncommitted_bytes: u64,
    pub read_only: ReadOnly,
    /// Reads that arrived before this leader committed an entry of its term.
    pub early_reads: Vec<Message>,

    pub read_states: Vec<ReadState>,
    pub messages: Vec<Message>,
    /// Messages that may be sent only after all preceding entries and hard state are durable:
    /// votes, append acknowledgments, and vote requests that refer to unstable entries.
    pub messages_after_append: Vec<Message>,
    pub logs: LogBuffer,
}

impl Raft {
    pub fn new(config: Config, storage: MemoryStorage) -> Result<Raft, StartError> {
        config.validate()?;

        let hard_state = storage.hard_state();
        let last_index = storage.last_index();
        if hard_state.commit > last_index {
            return Err(StartError::CommitPastLog { commit: hard_state.commit, last_index });
        }

        let applied = config.applied.max(config.committed);
        if applied > last_index {
            return Err(StartError::AppliedPastLog { applied, last_index });
        }

        let tracker = Tracker::new(config.max_inflight_msgs, config.max_inflight_bytes);
        let restored = confchange::restore(tracker.clone(), last_index, storage.conf_state())
            .map_err(StartError::InvalidConfState)?;

        let committed = hard_state.commit.max(config.committed);
        let log = Log::new(storage, committed, config.applied, config.max_applying_bytes());

        let mut raft = Raft {
            id: config.id,
            term: hard_state.term,
            vote: hard_state.vote,
            vote_floor: LogPosition::default(),
            forgotten_term: Term(0),
            may_campaign: true,
            role: Role::Follower,
            leader: MemberId::NONE,
            log,
            tracker,
            acknowledged: LogIndex(0),
            election_elapsed: 0,
            heartbeat_elapsed: 0,
            election_timeout: 0,
            rng_state: config.seed,
            failover: None,
            just_disconnected: Default::default(),
            transferee: MemberId::NONE,
            pending_conf_index: LogIndex(0),
            uncommitted_bytes: 0,
            read_only: ReadOnly::default(),
            early_reads: Vec::new(),
            read_states: Vec::new(),
            messages: Vec::new(),
            messages_after_append: Vec::new(),
            logs: LogBuffer::new(config.log_level),
            config,
        };

        raft.switch_to_config(restored);
        raft.become_follower(raft.term, MemberId::NONE);
        raft.log_startup();
        Ok(raft)
    }

    fn log_startup(&mut self) {
        let peers: Vec<String> =
            self.tracker.config.voters.ids().iter().map(|id| format!("{id:x}")).collect();
        emit!(
            self.logs,
            Info,
            "newRaft {:x} [peers: [{}], term: {}, commit: {}, applied: {}, lastindex: {}, \
             lastterm: {}]",
            self.id,
            peers.join(","),
            self.term,
            self.log.committed,
            self.log.applied,
            self.log.last_index(),
            self.log.last_term()
        );
    }

    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.committed }
    }

    pub fn soft_state(&self) -> SoftState {
        SoftState { leader: self.leader, role: self.role }
    }

    /// Returns whether this node may campaign: it must be a voter, have no raft snapshot waiting
    /// to be stored, and have a log that reaches its vote floor.
    pub fn promotable(&self) -> bool {
        let is_voter = self.tracker.progress.get(&self.id).is_some_and(|p| !p.is_learner);
        is_voter && self.log.unstable.snapshot().is_none() && self.reaches_vote_floor()
    }

    pub fn reaches_vote_floor(&self) -> bool {
        LogPosition { term: self.log.last_term(), index: self.log.last_index() } >= self.vote_floor
    }

    /// Queues a message. Votes and acknowledgments are held until the pending append is durable.
    ///
    /// Most messages get the current term. Vote requests and responses keep the term that the
    /// caller set. Forwarded proposals and reads have none, because they are valid for any leader.
    pub fn send(&mut self, mut message: Message) {
        use MessageType as T;
        if message.from == MemberId::NONE {
            message.from = self.id;
        }

        match message.kind {
            T::MsgVote | T::MsgPreVote => {
                assert!(message.term != Term(0), "{} without a term", message.kind.as_str_name());
            }
            T::MsgVoteResp | T::MsgPreVoteResp | T::MsgProp | T::MsgReadIndex => {}
            _ => message.term = self.term,
        }

        match message.kind {
            T::MsgVoteResp if failpoint::mutant!("voteBeforeSync") => self.messages.push(message),
            T::MsgAppResp if failpoint::mutant!("ackBeforeSync") => self.messages.push(message),
            T::MsgAppResp if message.reject && self.config.report_unsynced => {
                self.messages.push(message)
            }
            T::MsgAppResp | T::MsgVoteResp | T::MsgPreVoteResp => {
                self.messages_after_append.push(message)
            }
            // A vote request advertises the last log entry, so that entry must be durable first.
            // Otherwise votes in flight could elect this node after a crash has shortened its log.
            T::MsgVote if self.log.unstable.len() > 0 => self.messages_after_append.push(message),
            kind => {
                assert!(message.to != self.id, "{} must not be self-addressed", kind.as_str_name());
                self.messages.push(message);
            }
        }
    }

    /// Moves to `term` and resets the leader, timers, progress and pending reads. The vote is kept
    /// if the term is unchanged.
    pub fn reset(&mut self, term: Term) {
        assert!(term >= self.term, "the term regresses from {} to {term}", self.term);

        if self.term != term {
            self.term = term;
            self.vote = MemberId::NONE;
        }

        self.leader = MemberId::NONE;
        self.acknowledged = LogIndex(0);
        self.election_elapsed = 0;
        self.heartbeat_elapsed = 0;
        self.randomize_election_timeout();
        self.failover = None;
        self.transferee = MemberId::NONE;
        self.tracker.reset_votes();

        let last = self.log.last_index();
        let inflights = self.tracker.inflights();
        for (id, progress) in &mut self.tracker.progress {
            *progress = Progress::new(last + 1, inflights.clone(), progress.is_learner);
            if *id == self.id {
                // Count the whole local log as matched, although its tail may not be durable yet.
                // That is safe, because entries from older terms are never committed by counting
                // replicas.
                progress.match_index = last;
            }
        }

        self.pending_conf_index = LogIndex(0);
        self.uncommitted_bytes = 0;
        self.read_only = ReadOnly::default();
        self.early_reads.clear();
    }

    fn randomize_election_timeout(&mut self) {
        // Draw the next pseudorandom number with a shortened SplitMix64, so that timeouts depend
        // only on the seed.
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.rng_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z ^= z >> 27;

        let jitter = (z % self.config.election_tick as u64) as usize;
        self.election_timeout = self.config.election_tick + jitter;
    }

    pub fn become_follower(&mut self, term: Term, leader: MemberId) {
        self.reset(term);
        self.leader = leader;
        self.role = Role::Follower;
        emit!(self.logs, Info, "{:x} became follower at term {}", self.id, self.term);
    }

    /// Advances the election and heartbeat timers by one tick.
    pub fn tick(&mut self) {
        self.just_disconnected.swap(0, 1);
        self.just_disconnected[0].clear();

        match self.role {
            Role::Leader => self.tick_leader(),
            Role::Follower | Role::PreCandidate | Role::Candidate => {
                self.tick_failover();

                self.election_elapsed += 1;
                if self.promotable() && self.election_elapsed >= self.election_timeout {
                    self.election_elapsed = 0;
                    self.failover = None;
                    if self.may_campaign {
                        self.hup();
                    } else {
                        self.forget_leader();
                    }
                }
            }
        }
    }

    fn tick_leader(&mut self) {
        self.heartbeat_elapsed += 1;
        self.election_elapsed += 1;

        if self.election_elapsed >= self.config.election_tick {
            self.election_elapsed = 0;
            if self.config.check_quorum {
                self.check_quorum();
            }
            // Abort a leadership transfer that has taken a full election timeout, so that proposals
            // are accepted again.
            self.transferee = MemberId::NONE;
        }

        if self.role == Role::Leader && self.heartbeat_elapsed >= self.config.heartbeat_tick {
            self.heartbeat_elapsed = 0;
            self.broadcast_heartbeat();
        }
    }

    /// Appends entries at the leader's term. The leader acknowledges them itself once they are
    /// durable. Returns false if they would exceed the limit on uncommitted bytes.
    pub fn append(&mut self, mut entries: Vec<Entry>) -> bool {
        assert!(self.role == Role::Leader, "only a leader can create entries");

        let next = self.log.last_index() + 1;
        let bytes = payload_size(&entries);
        if !self.reserve_uncommitted(bytes) {
            emit!(
                self.logs,
                Warn,
                "{:x} appending new entries to log would exceed uncommitted entry size limit; \
                 dropping proposal",
                self.id
            );
            return false;
        }

        for (entry, index) in entries.iter_mut().zip(next.onward()) {
            entry.term = self.term;
            entry.index = index;
        }

        self.log.append(entries, &mut self.logs);
        self.acknowledge_locally(self.log.last_index());
        true
    }

    /// Queues the leader's own acknowledgment of `index`, merging it with the previous one if both
    /// wait for the same append.
    fn acknowledge_locally(&mut self, index: LogIndex) {
        match self.messages_after_append.last_mut() {
            Some(m) if (m.kind, m.to, m.term) == (MessageType::MsgAppResp, self.id, self.term) => {
                m.index = index
            }
            _ => self.send(Message {
                kind: MessageType::MsgAppResp,
                to: self.id,
                index,
                ..Message::default()
            }),
        }
    }

    /// Adds `bytes` to the uncommitted total, or returns false if that would exceed the limit.
    ///
    /// Empty entries are always accepted, so that a leader can start its term. So is any proposal
    /// when nothing is uncommitted, so that an oversized one can succeed.
    fn reserve_uncommitted(&mut self, bytes: u64) -> bool {
        let limit = self.config.max_uncommitted_size;
        let total = self.uncommitted_bytes + bytes;
        let exceeds_limit = limit != 0 && total > limit;
        let is_exempt = bytes == 0 || self.uncommitted_bytes == 0;
        if exceeds_limit && !is_exempt {
            return false;
        }

        self.uncommitted_bytes = total;
        true
    }

    /// Returns whether an entry of the current term is committed. Until then, a leader's commit
    /// index may be stale.
    pub fn committed_in_term(&self) -> bool {
        self.log.term(self.log.committed) == Some(self.term)
    }

    /// Handles a `MsgStorageAppendResp`, marking its raft snapshot as durable and, if
    /// `entries_valid` is set, its entries.
    pub fn handle_storage_append_resp(&mut self, message: &Message, entries_valid: bool) {
        let has_entries = entries_valid && message.index != LogIndex(0);
        let entries = has_entries.then_some((message.index, message.log_term));
        let snapshot = message.snapshot.as_ref().map(|s| s.metadata.index);
        self.log.mark_stable(entries, snapshot, &mut self.logs);

        // A raft snapshot is applied when it is stored.
        if let Some(index) = snapshot
            && index <= self.log.committed
        {
            self.applied_to(index);
        }
    }

    /// Records that the application has applied entries up to `index`.
    pub fn applied_to(&mut self, index: LogIndex) {
        let applied_bytes = self.log.applied_to(index);
        self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(applied_bytes);

        self.maybe_leave_joint();
    }

    /// Builds the `MsgStorageAppendResp` that covers all storage work issued so far, or returns
    /// `None` if no entry or raft snapshot is unstable.
    pub fn storage_append_resp(&self) -> Option<Message> {
        let has_entries = self.log.unstable.len() > 0;
        let snapshot = self.log.unstable.snapshot();
        if !has_entries && snapshot.is_none() {
            return None;
        }

        Some(Message {
            kind: MessageType::MsgStorageAppendResp,
            to: self.id,
            from: LOCAL_APPEND_THREAD,
            term: self.term,
            index: if has_entries { self.log.last_index() } else { LogIndex(0) },
            log_term: if has_entries { self.log.last_term() } else { Term(0) },
            snapshot: snapshot.cloned(),
            ..Message::default()
        })
    }
}
