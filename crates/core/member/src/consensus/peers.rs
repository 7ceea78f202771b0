//! Raft message exchange with peers, and leader tracking.
//!
//! Everything in [`crate::Effects::messages`] may be sent immediately, including a leader's
//! appends that are not yet synced locally. Messages that require durability (votes and
//! acknowledgments) appear there only after the WAL writer has synced.

use super::apply::PreparedEntry;
use crate::context::context;
use crate::join::has_started;
use crate::lifecycle::phase::Phase;
use crate::requests::refusal::is_refusal;
use crate::storage::wal_writer;
use crate::{Member, Output};
use api::raft::{Entry, EntryKind, Message, MessageType, Snapshot};
use api::wire;
use api::{LogPosition, MemberId};
use bytes::Bytes;
use store::{Prefetch, PreparedValues, validate};

/// Size limit, in bytes, below which a forwarded proposal that publishes a member's name and client
/// URLs is accepted even when the WAL is reported full.
const ATTRIBUTES_MAX: usize = 64 << 10;
/// A few of the leader's messages, so that one can be read while another is checked.
const APPEND_CREDIT_BYTES: u64 = 4 << 20;

/// A raft message from a peer, with the result of checking that its entries can be applied.
#[derive(Debug)]
pub struct PeerMessage {
    pub(crate) message: Message,
    /// The bytes that count against [`Member::append_credit`], and whether they were within it.
    pub append_bytes: u64,
    pub is_invited: bool,
    invalid: Option<Box<store::InvalidEntry>>,
    prefetches: Vec<Prefetch>,
    /// For each entry with large values: the number of entries that follow it, its data, and the
    /// values.
    prepared: Vec<(u64, Bytes, PreparedValues)>,
}

impl PeerMessage {
    /// Checks the entries that `message` would add to a log. Do not call this on the consensus
    /// thread, because it decodes them.
    pub fn new(message: Message) -> PeerMessage {
        let mut peer = PeerMessage {
            message,
            append_bytes: 0,
            is_invited: false,
            invalid: None,
            prefetches: Vec::new(),
            prepared: Vec::new(),
        };
        if !matches!(peer.message.kind, MessageType::MsgProp | MessageType::MsgApp) {
            return peer;
        }

        let entries = &peer.message.entries;
        for (entry, following) in entries.iter().zip((0..entries.len() as u64).rev()) {
            let checked = match store::check_entry(entry) {
                Ok(checked) => checked,
                Err(e) => {
                    peer.invalid = Some(Box::new(e));
                    break;
                }
            };

            if !checked.prefetch.is_empty() {
                peer.prefetches.push(checked.prefetch);
            }
            if !checked.values.is_empty() {
                peer.prepared.push((following, entry.data.clone(), checked.values));
            }
        }
        peer
    }

    /// Takes the reads that should run while the message's entries are replicated.
    pub fn take_prefetches(&mut self) -> Vec<Prefetch> {
        std::mem::take(&mut self.prefetches)
    }
}

fn sets_attributes(entry: &Entry) -> bool {
    entry.data.len() < ATTRIBUTES_MAX
        && wire::decode_entry(&entry.data)
            .is_ok_and(|request| request.cluster_member_attr_set.is_some())
}

/// Returns whether an entry adds no data, and is therefore allowed on a full disk.
fn adds_no_data(entry: &Entry) -> bool {
    if entry.kind != EntryKind::Normal {
        return true;
    }

    wire::decode_entry(&entry.data).is_ok_and(|request| validate::cost(&request) == 0)
}

impl<T> Member<T> {
    /// Returns how many bytes of appends the transport may read beyond those that this member has
    /// handled. A leader waits while they are not read, but after a dropped one it sends its whole
    /// window again.
    pub fn append_credit(&self) -> u64 {
        if self.backpressure.drops_appends() { 0 } else { APPEND_CREDIT_BYTES }
    }

    /// Takes the raft messages to send to peers, in order. The transport omits acknowledgments that
    /// a later one supersedes.
    pub(crate) fn take_messages(&mut self) -> Vec<Message> {
        if !self.out.messages.is_empty() && self.leader_term.is_none() {
            failpoint::point!("raftBeforeFollowerSend");
        }

        let mut messages = std::mem::take(&mut self.out.messages);
        messages.retain_mut(|message| self.health.stamp(context!(self), message));

        // A report of unsynced entries invites more, which the leader would send again and again if
        // this member dropped them.
        let may_drop_entries = self.space.is_low() || self.backpressure.drops_appends();
        let wants_entries = self.may_apply_ahead() && !may_drop_entries;
        for message in &mut messages {
            if message.kind == MessageType::MsgHeartbeatResp && !wants_entries {
                message.reject_hint = api::LogIndex(0);
            }
            self.provenance_state.stamp(message);
            self.mark_automatic_transfer(message);
            if let Some(replica) = &self.replica {
                replica.mark(message);
            }
        }
        messages
    }

    /// Queues a message for a peer, or steps it into raft if it is addressed to this node.
    ///
    /// Messages to removed members are dropped. A member still learns that its removal is
    /// committed, because that message is queued before the removal is applied.
    pub(crate) fn send(&mut self, message: Message) {
        if message.to == self.member_id {
            // Errors such as stale storage responses and dropped proposals are normal in raft.
            let _refused = self.raft.step(message);
        } else if message.to != MemberId::NONE && !self.applied.is_removed(message.to) {
            match message.kind {
                MessageType::MsgSnap => self.queue_snapshot(message),
                _ => self.out.messages.push(message),
            }
        }
    }

    /// Handles a raft message from a peer. Messages with the wrong recipient or an invalid sender
    /// are dropped.
    ///
    /// A database snapshot is saved before its `MsgSnap` arrives here. If raft ignores the message,
    /// for example because of a stale term, the file is deleted to leave space for the next one.
    pub(crate) fn receive(&mut self, PeerMessage { message, invalid, prepared, .. }: PeerMessage) {
        // Drop a message that contains an invalid entry, which is always safe in raft. A proposal
        // is then lost. An append is sent again, which repairs corruption in transit; if the
        // leader's own copy is invalid, this member does not help to commit it.
        if let Some(e) = invalid {
            return self.events.log_invalid_entry(context!(self), &message, &e);
        }

        match &message.snapshot {
            Some(Snapshot { metadata, .. }) if message.kind == MessageType::MsgSnap => {
                let position = LogPosition { term: metadata.term, index: metadata.index };
                if self.has_db_snapshot(position.index) {
                    self.receive_snapshot(message, position);
                }
            }
            _ => {
                let last_before = self.raft.last_index();
                self.step_message(message);

                // If the log has grown, it ends with the last entries of the message.
                for (following, data, values) in prepared {
                    let index = self.raft.last_index().saturating_sub(following);
                    if index > last_before {
                        self.apply.add_prepared(PreparedEntry { index, data, values });
                    }
                }
            }
        }
    }

    /// Returns whether `message` is meant for this member, and has a possible sender.
    pub(crate) fn is_well_addressed(&self, message: &Message) -> bool {
        // Only proposals and ReadIndex requests may name this member as their sender: the old
        // leader forwards them back if this member has since become the leader.
        let forwarded = matches!(message.kind, MessageType::MsgProp | MessageType::MsgReadIndex);
        let from_self = message.from == self.member_id && !forwarded;

        // Reject sender ID 0 and the IDs reserved for raft's local storage threads, because raft
        // trusts messages from those threads.
        let from_reserved_id = !(1..raft::LOCAL_APPLY_THREAD.0).contains(&message.from.0);

        let mut misaddressed = message.to != self.member_id;
        if failpoint::mutant!("strayMessageTaken") {
            misaddressed = false;
        }

        !(misaddressed || from_self || from_reserved_id || self.applied.is_removed(message.from))
    }

    pub(crate) fn step_message(&mut self, message: Message) {
        if !self.is_well_addressed(&message) || self.phase == Phase::Stopping {
            return;
        }

        if self.fence_message(&message) {
            return;
        }

        // A foreign peer is alive too, and only an operator may remove it.
        self.auto_membership.on_message(context!(self), &message);
        let is_same_history =
            self.provenance_state.admit_history(context!(self), &message, &mut self.out.wal_tasks);
        if !is_same_history || self.awaits_snapshot_check(&message) {
            return;
        }

        self.wait_state.on_message(context!(self), &message);
        if let Some(message) = self.screen(message) {
            self.step_screened(message);
        }
    }

    /// Handles a message from a peer of this history, which this member may help.
    pub(crate) fn step_screened(&mut self, mut message: Message) {
        if is_refusal(&message) {
            return self.on_refusal(&message);
        }

        if let Some(replica) = &mut self.replica
            && !replica.admit(context!(self), &mut message)
        {
            return;
        }

        let Some(message) = self.hold_peer_proposal(message) else { return };
        if !self.admit_entries(&message) {
            return;
        }

        // A heartbeat's commit index never exceeds what the follower acknowledged, so one beyond
        // the local log means that entries were lost.
        let is_current_heartbeat = message.kind == MessageType::MsgHeartbeat
            && message.term >= self.raft.basic_status().hard_state.term;
        if is_current_heartbeat && message.commit > self.raft.last_index() {
            self.lost_commit = Some((message.term, message.commit));
        }

        self.health.on_message(context!(self), &message);
        self.priority.on_message(&message);

        // Ignore errors such as stale terms or proposals without a leader, because raft tolerates
        // message loss.
        let _refused = self.raft.step(message);

        // Raft follows the sender of a `MsgSnap`, however long ago it was sent. Undo that before
        // the leader is published to clients.
        self.forget_silent_leader();
    }

    /// Starts an early election if `peer` is the leader.
    pub(crate) fn on_disconnected(&mut self, peer: MemberId) {
        // A Go etcd leader that is only cut off renews leases until its timer deposes it. An early
        // successor could let those leases expire before their TTL has passed.
        if self.health.has_oxetcd_leader(context!(self)) {
            self.raft.report_disconnected(peer);
        }
    }

    /// Makes a replica stop reporting a leader that it no longer hears from.
    pub(crate) fn forget_silent_leader(&mut self) {
        if let Some(replica) = &self.replica
            && replica.has_silent_leader(context!(self))
        {
            self.raft.forget_leader();
        }
    }

    /// Returns whether the entries of a peer's message fit in the WAL and, during a snapshot
    /// installation, in memory, and whether it may propose them. A dropped append is resent, and
    /// a proposal that does not fit is refused.
    pub(crate) fn admit_entries(&mut self, message: &Message) -> bool {
        let is_proposal = message.kind == MessageType::MsgProp;
        if is_proposal && !self.auto_membership.admits_proposal(context!(self), message) {
            return false;
        }

        let is_append = message.kind == MessageType::MsgApp;
        let extends_log = is_append || (is_proposal && self.leader_term.is_some());
        if !extends_log || message.entries.is_empty() {
            return true;
        }

        let bytes = message.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        if is_proposal && let Err(reason) = self.check_capacity(message, bytes) {
            self.health.overloaded_ms = Some(self.now_ms);
            self.refuse_proposal(message, &reason);
            return false;
        }

        let fits_in_wal =
            self.space.reserve_wal_space(wal_writer::max_encoded_size(&message.entries));
        if is_append
            && !fits_in_wal
            && let Some(last) = message.entries.last()
        {
            self.on_no_space_for(last.position());
        }

        // A starting member cannot serve until its attributes are published, so that entry may use
        // the reserved WAL space.
        let may_use_reserve = || is_proposal && message.entries.iter().all(sets_attributes);
        if !fits_in_wal && !may_use_reserve() {
            if is_proposal {
                self.refuse_proposal(message, &api::Error::NoSpace);
            }
            return false;
        }

        self.deferred_syncs.admit(bytes, self.config.max_unwritten_bytes)
    }

    /// Checks a forwarded proposal with `bytes` of entry data against the disk and memory limits.
    fn check_capacity(&mut self, proposal: &Message, bytes: usize) -> Result<(), api::Error> {
        let adds_data = || !proposal.entries.iter().all(adds_no_data);
        if self.is_space_uncertain() && !self.backend_fits(bytes as u64) && adds_data() {
            return Err(api::Error::RequestTooManyRequests);
        }
        if !self.has_space_for(bytes as u64) && adds_data() {
            return Err(api::Error::NoSpace);
        }
        if self.uncommitted_share() > self.config.max_unwritten_bytes {
            return Err(api::Error::RequestTooManyRequests);
        }
        Ok(())
    }

    /// Reports whether the database snapshot sent to `peer` was delivered.
    pub(crate) fn report_snapshot(&mut self, peer: MemberId, arrived: bool) {
        self.snapshot_sent(peer, arrived);
        self.raft.report_snapshot(peer, arrived);
    }

    /// Fast-forwards all but two ticks of the election timeout (etcd `advanceTicks`), to shorten
    /// the first election after startup once peers are connected. Does nothing if a leader is
    /// known.
    pub(crate) fn advance_election_ticks(&mut self) {
        if self.raft.leader() != MemberId::NONE {
            return;
        }

        for _ in 2..self.config.election_ticks {
            self.raft.tick();
        }
    }

    /// Returns whether the cluster has other members, as of the last applied entry.
    pub fn has_peers(&self) -> bool {
        context!(self).has_peers()
    }

    /// Returns whether entries are applied by a separate job, and not within a step. With peers
    /// they must be, because a slow entry would delay heartbeats.
    pub fn is_pipelined(&self) -> bool {
        self.config.tuning.pipelines_alone || self.has_peers()
    }

    /// Returns whether this member is a learner, as of the last applied entry.
    pub fn is_learner(&self) -> bool {
        context!(self).is_learner()
    }

    /// Returns whether this member was started as a replica. An operator may have promoted it.
    pub fn is_replica(&self) -> bool {
        self.replica.is_some()
    }

    /// Returns whether this member, which has just started, may serve clients before it has caught
    /// up. Only a replica may, and only with data that it has had. Its own client URLs prove that,
    /// because they follow all earlier entries, such as the one that enables auth. Those of a wiped
    /// replica's former run do not.
    pub fn serves_old_data(&self) -> bool {
        let members = self.applied.members();
        let is_listed = members.iter().any(|m| m.id == self.member_id.0 && has_started(m));
        self.is_replica() && is_listed && !self.provenance().rights.began_empty()
    }

    /// Returns whether the published state can serve linearizable reads without ReadIndex: this
    /// member is the only member, is the leader and has applied its whole log. The result is valid
    /// until the member's next input.
    pub fn can_skip_read_index(&self) -> bool {
        let is_current_leader = self.leader_term.is_some()
            && self.phase != Phase::Stopping
            && self.applied.index() == self.raft.last_index();
        if failpoint::mutant!("fastPathWithPeers") {
            return is_current_leader;
        }

        is_current_leader && self.is_single_member()
    }

    /// Returns whether this member is the only member of its cluster, as of the newest applied
    /// entry.
    ///
    /// A leader that has removed itself from a two-member cluster also sees a single voter, but
    /// that voter is the other member, which can elect itself and accept writes.
    pub(crate) fn is_single_member(&self) -> bool {
        let conf = self.applied.conf_state();
        if failpoint::mutant!("soleVoterIsAnother") {
            return conf.voters.len() == 1 && conf.learners.is_empty();
        }

        conf.voters == [self.member_id] && conf.learners.is_empty()
    }

    /// Returns whether this member has known no leader for an election timeout.
    pub fn is_leaderless(&self) -> bool {
        context!(self).is_leaderless()
    }

    /// Emits raft's log lines, then any leader change in the wording of etcd-io/raft's `node.go`.
    pub(crate) fn log_elections(&mut self) {
        self.log_raft();

        let status = self.raft.basic_status();
        let Some(change) = self.leadership.take_change(status.leader) else { return };

        let term = status.hard_state.term;
        let text = format!("raft.node: {:x} {change} at term {term}", self.member_id);
        self.out.push(Output::RaftLog(raft::LogLine { level: raft::LogLevel::Info, text }));
    }

    /// Passes the raft library's log lines to the runtime as `Output::RaftLog`.
    fn log_raft(&mut self) {
        for line in self.raft.take_logs() {
            // Drop raft's "entry at ...; ignoring" lines. They are routine here, because
            // asynchronous storage writes acknowledge some entries twice. Go etcd writes
            // synchronously and never logs them.
            let is_routine =
                line.text.starts_with("entry at ") && line.text.ends_with("; ignoring");
            if !is_routine {
                self.out.push(Output::RaftLog(line));
            }
        }
    }

    /// Returns the error that best explains why a proposal made at `since_ms` timed out (etcd
    /// `parseProposeCtxErr`).
    pub(crate) fn timeout_error(&self, since_ms: u64) -> api::Error {
        let election_ms = self.config.election_timeout_ms();
        if self.leadership.was_elected_within(since_ms, 2 * election_ms) {
            return api::Error::TimeoutDueToLeaderFail;
        }

        let is_connected = match self.raft.leader() {
            MemberId::NONE => true,
            local_id if local_id == self.member_id => {
                let members = self.applied.members();
                context!(self).count_connected(&members, since_ms) > members.len() / 2
            }
            leader => context!(self).is_connected(leader, since_ms),
        };
        if is_connected { api::Error::Timeout } else { api::Error::TimeoutDueToConnectionLost }
    }

    /// Notifies the runtime of a membership change, so that it updates the transport or stops this
    /// member if it was removed.
    pub(crate) fn members_changed(&mut self) {
        self.drop_snapshots_for_removed();

        // A replay passes through old member lists, which would end disputes with newer members.
        if self.phase != Phase::Booted {
            self.provenance_state.record_members(context!(self), &mut self.out.wal_tasks);
        }

        if self.applied.is_removed(self.member_id) {
            self.out.push(Output::Removed);
        } else {
            self.out.push(Output::MembersChanged);
        }
    }
}
