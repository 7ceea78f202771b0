//! The application's interface to a raft node: it accepts inputs and produces [`Ready`] batches.
//!
//! ```text
//!  propose, read_index, tick, step ─► RawNode ─► ready(): send messages, store, apply
//!                 ▲                                   │
//!                 └──── step(response) · advance() ◄──┘
//! ```
//! With asynchronous storage writes, appends and applies are messages to local threads. Each
//! carries responses that must be delivered when the work completes; those addressed to this node
//! go to [`RawNode::step`]. Appends must complete in order, and so must applies, but the two are
//! independent and several may be in progress. The transport must drop peer messages that pretend
//! to come from this node, because they would be mistaken for such responses.
//!
//! After a crash, the surviving appends must be a prefix of those issued. An append that only
//! advances the commit index may be lost, but not if a later one survives. Otherwise members of an
//! older configuration could win an election.

use crate::MemoryStorage;
use crate::confchange::{ChangeError, ConfChangeV2};
use crate::config::{
    BasicStatus, Config, Error, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, Ready, Role, SoftState,
    StartError,
};
use crate::log::Appliable;
use crate::logging::LogLine;
use crate::progress::Progress;
use crate::state::Raft;
use crate::tracker::MemberConfig;
use api::raft::{ConfChange, ConfState, Entry, EntryKind, HardState, Message, MessageType};
use api::{LogIndex, LogPosition, MemberId, Term};
use bytes::Bytes;

/// A raft node, driven entirely by calls from the application.
#[derive(Clone, Debug)]
pub struct RawNode {
    raft: Raft,
    /// The soft state most recently reported in a `Ready`, kept to detect changes.
    soft_state: SoftState,
    /// The hard state most recently loaded from storage or reported in a `Ready`, kept to detect
    /// changes.
    hard_state: HardState,
    /// Self-addressed messages to process in [`RawNode::advance`].
    on_advance: Vec<Message>,
    /// See [`RawNode::set_applies_ahead`].
    applies_ahead: bool,
}

impl RawNode {
    /// Creates a node from its settings and stored state.
    ///
    /// # Errors
    /// Fails if a setting is invalid or the stored state is inconsistent.
    pub fn new(config: Config, storage: MemoryStorage) -> Result<RawNode, StartError> {
        let stored = storage.hard_state();
        let raft = Raft::new(config, storage)?;
        let soft_state = raft.soft_state();

        // `Raft::new` may have raised the commit index above the stored one, because applied
        // entries are committed. Comparing against the stored hard state makes the first `Ready`
        // persist the raised index.
        let hard_state = if stored.is_empty() { raft.hard_state() } else { stored };

        Ok(RawNode { raft, soft_state, hard_state, on_advance: Vec::new(), applies_ahead: false })
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.raft.tick();
    }

    /// Starts an election, unless this node is the leader, is not a voter, or has a committed but
    /// unapplied conf change.
    pub fn campaign(&mut self) {
        self.raft.hup();
    }

    fn local_message(&self, kind: MessageType) -> Message {
        Message { kind, from: self.raft.id, ..Message::default() }
    }

    /// Proposes `data` as a new log entry. A follower forwards it to the leader, which may drop it
    /// without notice.
    ///
    /// # Errors
    /// Returns `ProposalDropped` if no leader is known, a leadership transfer is in progress, or
    /// too many bytes are uncommitted.
    pub fn propose(&mut self, data: Bytes) -> Result<(), Error> {
        self.propose_entry(Entry { data, ..Entry::default() })
    }

    /// Proposes a conf change. As in etcd-io/raft, it is replaced with an empty entry if an earlier
    /// one is not yet applied.
    ///
    /// # Errors
    /// See [`RawNode::propose`].
    pub fn propose_conf_change(&mut self, change: &ConfChange) -> Result<(), Error> {
        let data = change.encode().into();
        self.propose_entry(Entry { kind: EntryKind::ConfChange, data, ..Entry::default() })
    }

    /// Proposes a change of several members, or leaving a joint configuration. etcd does not use
    /// this.
    ///
    /// # Errors
    /// See [`RawNode::propose`].
    pub fn propose_conf_change_v2(&mut self, change: &ConfChangeV2) -> Result<(), Error> {
        let data = change.encode().into();
        self.propose_entry(Entry { kind: EntryKind::ConfChangeV2, data, ..Entry::default() })
    }

    fn propose_entry(&mut self, entry: Entry) -> Result<(), Error> {
        if self.raft.role == Role::Leader {
            return self.raft.propose(vec![entry]);
        }

        // A fenced proposal carries this term, so that a leader of any other term ignores it.
        let is_fenced = self.raft.config.fence_proposals && entry.kind == EntryKind::Normal;
        let term = if is_fenced { self.raft.term } else { Term(0) };

        let message =
            Message { entries: vec![entry], term, ..self.local_message(MessageType::MsgProp) };
        self.raft.step(message)
    }

    /// Activates a committed conf change. Call this when applying its entry. A change with
    /// `node_id` 0 is ignored.
    ///
    /// # Errors
    /// Fails without effect if the change is invalid, for example if it removes the last voter.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> Result<ConfState, ChangeError> {
        self.raft.apply_conf_change(&ConfChangeV2::from(change))
    }

    /// Like [`RawNode::apply_conf_change`], for a `ConfChangeV2`.
    ///
    /// # Errors
    /// Fails without effect if the change is invalid.
    pub fn apply_conf_change_v2(
        &mut self,
        change: &ConfChangeV2,
    ) -> Result<ConfState, ChangeError> {
        self.raft.apply_conf_change(change)
    }

    /// Requests the index that a linearizable read must wait for. The result is a
    /// [`crate::ReadState`] with the same `context`.
    ///
    /// The request is silently dropped if there is no leader or a message is lost, so the caller
    /// must retry.
    pub fn read_index(&mut self, context: Bytes) {
        let entries = vec![Entry { data: context, ..Entry::default() }];
        let message = self.local_message(MessageType::MsgReadIndex);

        // Ignore errors, because the caller detects a dropped request by its timeout.
        let _dropped = self.raft.step(Message { entries, ..message });
    }

    /// Starts a leadership transfer to `to`. A follower forwards the request to the leader.
    pub fn transfer_leader(&mut self, to: MemberId) {
        let message =
            Message { kind: MessageType::MsgTransferLeader, from: to, ..Message::default() };
        let _infallible = self.raft.step(message);
    }

    /// Makes this node neither campaign with a log that ends before `floor`, nor vote for one.
    ///
    /// A node that has lost entries passes the position at which its log ended. It then votes as it
    /// would have without the loss, so it cannot help to elect a leader that lacks a committed
    /// entry. Any position that is known to be committed is a valid floor too. The floor is not
    /// persisted.
    pub fn set_vote_floor(&mut self, floor: LogPosition) {
        self.raft.vote_floor = floor;
    }

    /// Declares that this node may have voted or acknowledged entries in `term` before it lost
    /// data. It then confirms no reads for a leader of an earlier term, because it may have helped
    /// to replace that leader. The term is not persisted.
    pub fn set_forgotten_term(&mut self, term: Term) {
        self.raft.forgotten_term = term;
    }

    /// Sets whether an election timeout starts a campaign. If not, the node only forgets its
    /// leader. It still votes, and accepts a leadership transfer.
    pub fn set_may_campaign(&mut self, may_campaign: bool) {
        self.raft.may_campaign = may_campaign;
    }

    /// Makes this node a follower without a leader, in its current term.
    pub fn step_down(&mut self) {
        self.raft.become_follower(self.raft.term, MemberId::NONE);
    }

    /// Makes a follower forget its leader without changing its term, so that it can vote for
    /// another node immediately.
    pub fn forget_leader(&mut self) {
        self.raft.forget_leader();
    }

    /// Reports that the transport could not reach peer `id`, so messages in flight to it were
    /// probably lost.
    pub fn report_unreachable(&mut self, id: MemberId) {
        let message = Message { kind: MessageType::MsgUnreachable, from: id, ..Message::default() };
        let _infallible = self.raft.step(message);
    }

    /// Reports that all connections to and from peer `id` have closed, and that a new one has
    /// failed.
    ///
    /// If the peer is this voter's leader, the node starts a pre-vote without waiting for its
    /// election timeout. It can win only if a quorum has lost the leader. Has no effect unless
    /// `pre_vote` and `check_quorum` are set.
    pub fn report_disconnected(&mut self, id: MemberId) {
        self.raft.handle_disconnected(id);
    }

    /// Reports whether the raft snapshot sent to peer `id` was delivered.
    pub fn report_snapshot(&mut self, id: MemberId, arrived: bool) {
        let kind = MessageType::MsgSnapStatus;
        let message = Message { kind, from: id, reject: !arrived, ..Message::default() };
        let _infallible = self.raft.step(message);
    }

    /// Processes a message from a peer, or a response from a local storage thread. No message can
    /// cause a panic.
    ///
    /// # Errors
    /// Fails without effect if the message is rejected, which can happen in normal operation.
    pub fn step(&mut self, message: Message) -> Result<(), Error> {
        self.raft.step_external(message)
    }

    /// Sets whether committed entries are applied before they are locally durable, which is off at
    /// first. It matters only with asynchronous storage writes.
    ///
    /// The application must then persist no effect of an entry before the append that carries it
    /// has completed. A conf change still waits, because a node that forgot it in a crash could
    /// campaign in an older configuration than the one in which it has acted.
    pub fn set_applies_ahead(&mut self, applies_ahead: bool) {
        self.applies_ahead = applies_ahead;
    }

    fn appliable(&self) -> Appliable {
        match (self.raft.config.async_storage_writes, self.applies_ahead) {
            (false, _) => Appliable::All,
            (true, true) if failpoint::mutant!("confChangeBeforeDurable") => Appliable::All,
            (true, true) => Appliable::UntilUnstableConfChange,
            (true, false) => Appliable::Stable,
        }
    }

    /// Returns whether `ready` would return any work.
    pub fn has_ready(&self) -> bool {
        let raft = &self.raft;
        raft.log.unstable.has_next_entries()
            || raft.log.has_committed(self.appliable())
            || !raft.messages.is_empty()
            || !raft.messages_after_append.is_empty()
            || !raft.read_states.is_empty()
            || raft.hard_state() != self.hard_state
            || raft.soft_state() != self.soft_state
            || raft.log.unstable.next_snapshot().is_some()
    }

    /// Returns all outstanding work and marks it as in progress, so that it is not returned again.
    ///
    /// # Panics
    /// With synchronous storage writes, panics if the previous `Ready` was not
    /// [advanced](RawNode::advance).
    pub fn ready(&mut self) -> Ready {
        assert!(self.on_advance.is_empty(), "ready() was called again before advance()");
        self.raft.send_batched_appends();

        // Report the soft state and the hard state only if they changed.
        let soft_state = self.raft.soft_state();
        let hard_state = self.raft.hard_state();
        let mut ready = Ready {
            soft_state: (soft_state != self.soft_state).then_some(soft_state),
            read_states: std::mem::take(&mut self.raft.read_states),
            messages: std::mem::take(&mut self.raft.messages),
            hard_state: if hard_state != self.hard_state {
                hard_state
            } else {
                HardState::default()
            },
            entries: self.raft.log.unstable.next_entries(),
            snapshot: self.raft.log.unstable.next_snapshot().cloned(),
            committed_entries: Vec::new(),
            must_sync: false,
        };

        let before = self.hard_state;
        assert!(hard_state.commit >= before.commit, "{hard_state:?} uncommits from {before:?}");

        if let Some(state) = ready.soft_state {
            self.soft_state = state;
        }
        if !ready.hard_state.is_empty() {
            self.hard_state = ready.hard_state;
        }

        // A change of the commit index alone needs no sync, because losing it in a crash is safe.
        let term_or_vote_changed =
            self.hard_state.term != before.term || self.hard_state.vote != before.vote;
        ready.must_sync = term_or_vote_changed || !ready.entries.is_empty();

        ready.committed_entries = self.raft.log.take_committed(self.appliable());
        self.raft.log.unstable.accept_in_progress();

        let after_append = std::mem::take(&mut self.raft.messages_after_append);
        if self.raft.config.async_storage_writes {
            self.emit_storage_messages(&mut ready, after_append);
        } else {
            self.keep_for_advance(&mut ready, after_append);
        }

        ready
    }

    /// Moves the storage work of a `Ready` into `MsgStorageAppend` and `MsgStorageApply` messages.
    fn emit_storage_messages(&self, ready: &mut Ready, responses: Vec<Message>) {
        let entries = std::mem::take(&mut ready.entries);
        let state = std::mem::take(&mut ready.hard_state);
        let snapshot = ready.snapshot.take();
        let has_writes = !entries.is_empty() || !state.is_empty() || snapshot.is_some();
        if has_writes || !responses.is_empty() {
            ready.messages.push(self.storage_append(entries, state, snapshot, responses));
        }

        let committed = std::mem::take(&mut ready.committed_entries);
        if !committed.is_empty() {
            ready.messages.push(self.storage_apply(committed));
        }
    }

    /// Builds a `MsgStorageAppend`. The attached `MsgStorageAppendResp` acknowledges the whole
    /// unstable log, not only `entries`, because the responses to earlier appends are ignored if
    /// the term has changed since.
    fn storage_append(
        &self,
        entries: Vec<Entry>,
        state: HardState,
        snapshot: Option<api::raft::Snapshot>,
        mut responses: Vec<Message>,
    ) -> Message {
        responses.extend(self.raft.storage_append_resp());
        Message {
            kind: MessageType::MsgStorageAppend,
            to: LOCAL_APPEND_THREAD,
            from: self.raft.id,
            term: state.term,
            vote: state.vote,
            commit: state.commit,
            entries,
            snapshot,
            responses,
            ..Message::default()
        }
    }

    fn storage_apply(&self, entries: Vec<Entry>) -> Message {
        let responses = vec![self.storage_apply_resp(&entries)];
        Message {
            kind: MessageType::MsgStorageApply,
            to: LOCAL_APPLY_THREAD,
            from: self.raft.id,
            entries,
            responses,
            ..Message::default()
        }
    }

    /// Builds the `MsgStorageApplyResp` for `entries`. It contains only the last entry, without
    /// data, because only that index is needed.
    fn storage_apply_resp(&self, entries: &[Entry]) -> Message {
        let last = entries.last().map(|e| Entry { data: Bytes::new(), ..*e });
        Message {
            kind: MessageType::MsgStorageApplyResp,
            to: self.raft.id,
            from: LOCAL_APPLY_THREAD,
            entries: last.into_iter().collect(),
            ..Message::default()
        }
    }

    /// Distributes the messages that wait for an append, when storage writes are synchronous. Those
    /// for peers go into `ready.messages`, and those for this node are kept for
    /// [`RawNode::advance`].
    fn keep_for_advance(&mut self, ready: &mut Ready, after_append: Vec<Message>) {
        let (own, others): (Vec<_>, Vec<_>) =
            after_append.into_iter().partition(|m| m.to == self.raft.id);
        ready.messages.extend(others);

        self.on_advance = own;

        self.on_advance.extend(self.raft.storage_append_resp());
        if !ready.committed_entries.is_empty() {
            self.on_advance.push(self.storage_apply_resp(&ready.committed_entries));
        }
    }

    /// Reports that the last [`Ready`] has been persisted and applied. Needed only with synchronous
    /// storage writes.
    pub fn advance(&mut self) {
        for message in std::mem::take(&mut self.on_advance) {
            // Ignore errors, because an earlier message may have made this one stale.
            let _refused = self.raft.step(message);
        }
    }

    /// Returns the ID of this node.
    pub fn id(&self) -> MemberId {
        self.raft.id
    }

    /// Returns the ID of the current leader, or 0 if it is unknown.
    pub fn leader(&self) -> MemberId {
        self.raft.leader
    }

    /// Like [`RawNode::leader`], but still names a [disconnected](RawNode::report_disconnected)
    /// leader until the term changes or the election timeout expires, as etcd-io/raft would.
    pub fn last_known_leader(&self) -> MemberId {
        self.raft.failover.map_or(self.raft.leader, |failover| failover.lost_leader)
    }

    /// Returns a summary of this node's state.
    pub fn basic_status(&self) -> BasicStatus {
        BasicStatus {
            hard_state: self.raft.hard_state(),
            applied: self.raft.log.applied,
            leader: self.raft.leader,
            role: self.raft.role,
            transferee: self.raft.transferee,
        }
    }

    /// Returns the payload size of the leader's uncommitted entries, in bytes. An entry counts
    /// until it is applied.
    pub fn uncommitted_bytes(&self) -> u64 {
        self.raft.uncommitted_bytes
    }

    /// Returns each member's replication progress, ordered by ID. Meaningful only on the leader.
    pub fn progress(&self) -> impl Iterator<Item = (MemberId, &Progress)> {
        self.raft.tracker.progress.iter().map(|(id, progress)| (*id, progress))
    }

    /// Returns the replication progress of member `id`.
    pub fn progress_of(&self, id: MemberId) -> Option<&Progress> {
        self.raft.tracker.progress.get(&id)
    }

    /// Returns the active configuration of voters and learners.
    pub fn member_config(&self) -> &MemberConfig {
        &self.raft.tracker.config
    }

    /// Returns the durable part of the log.
    pub fn storage(&self) -> &MemoryStorage {
        &self.raft.log.storage
    }

    /// Returns the storage, for compacting the log or setting the raft snapshot to send. The caller
    /// must not append entries.
    pub fn storage_mut(&mut self) -> &mut MemoryStorage {
        &mut self.raft.log.storage
    }

    /// Returns the index up to which the log is durable, or `None` while a raft snapshot waits to
    /// be stored. [`RawNode::storage`] may go on after it, with entries that have been replaced.
    pub fn stable_index(&self) -> Option<LogIndex> {
        self.raft.log.stable_index()
    }

    /// Returns the index of the last entry, including unstable entries.
    pub fn last_index(&self) -> LogIndex {
        self.raft.log.last_index()
    }

    /// Returns each follower that is ready for [evicted](MemoryStorage::evict) entries, with the
    /// index of the first one. Pass them to [`RawNode::send_evicted`].
    pub fn followers_awaiting_evicted(&self) -> impl Iterator<Item = (MemberId, LogIndex)> {
        let awaiting = self.progress().filter(|(_, progress)| self.raft.awaits_evicted(progress));
        awaiting.map(|(id, progress)| (id, progress.next))
    }

    /// Sends evicted `entries` to follower `to` in one message, unless it no longer awaits them.
    ///
    /// # Panics
    /// Panics if the indexes or terms of the entries differ from those in the log.
    pub fn send_evicted(&mut self, to: MemberId, entries: Vec<Entry>) {
        self.raft.send_evicted(to, entries);
    }

    /// Sends a snapshot to follower `to` in place of the evicted entries that it awaits. If the
    /// transfer fails, it awaits them again.
    pub fn send_snapshot(&mut self, to: MemberId) {
        self.raft.maybe_send_snapshot(to);
    }

    /// Returns all resident entries after `index`, including unstable ones.
    pub fn entries_after(&self, index: LogIndex) -> Vec<Entry> {
        let log = &self.raft.log;
        let low = log.first_resident_index().max(index.saturating_add(1));
        let high = log.last_index() + 1;

        log.entries(low, high, u64::MAX).expect("the range is not compacted")
    }

    /// Returns the term of the stable or unstable entry at `index`, or `None` if it is outside the
    /// log.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        self.raft.log.term(index)
    }

    /// Returns the term and index of the last entry.
    pub fn last_position(&self) -> LogPosition {
        LogPosition { term: self.last_term(), index: self.last_index() }
    }

    /// Returns the term of the last entry. Intended for assertions.
    pub fn last_term(&self) -> Term {
        self.raft.log.last_term()
    }

    /// Returns the log lines emitted since the last call. Always empty unless [`Config::log_level`]
    /// is set.
    pub fn take_logs(&mut self) -> Vec<LogLine> {
        self.raft.logs.take()
    }

    /// Overrides the election timeout, in ticks, until it is next randomized. Intended for tests.
    pub fn set_election_timeout(&mut self, ticks: usize) {
        self.raft.election_timeout = ticks;
    }
}
