//! Peers: what is sent to them, what they send, and how long this member has been without a leader.
//!
//! A leader's messages may leave before anything is synced, and so does everything that [`Member::take_messages`]
//! answers: what rests on the disk (votes, acknowledgements) comes back from the log's writer as a promise first.

use super::{Member, Output};
use crate::log_writer;
use api::raft::{Entry, EntryKind, Message, MessageType};
use api::wire;
use store::validate;

/// When this member last knew a leader.
#[derive(Debug, Default)]
pub struct Leadership {
    /// Since when it knows none; the driver's clock, ms.
    lost_ms: Option<u64>,
    /// The leader that was logged last; 0 for none.
    told: u64,
    /// The last leader that was known, and since when.
    last: u64,
    elected_ms: u64,
}

/// Whether the log's disk keeps up.
#[derive(Debug, Default)]
pub struct Stall {
    /// The last entry that is durable here, and since when nothing came behind it though entries up to `awaited` were to come.
    durable: u64,
    awaited: u64,
    since_ms: u64,
    /// When a leader without room for its log may hand over again, ms.
    full_again_ms: u64,
    /// A `.snap` was asked for, to make room in the log.
    is_relieved: bool,
    /// To whom leadership was to go the last time.
    target: u64,
}

/// Bytes that a member's name and client URLs take.
const ATTRIBUTES_MAX: usize = 64 << 10;

/// Election timeouts between two attempts of a leader without room: where all members lack it, leadership must not go round
/// at every tick.
const FULL_PAUSE_TIMEOUTS: u64 = 10;

/// Minimum time between two warnings about invalid entries from peers, in milliseconds.
const INVALID_ENTRY_WARNING_INTERVAL_MS: u64 = 5000;

fn brings_attributes(entry: &Entry) -> bool {
    let request = wire::decode_entry(&entry.data);
    entry.data.len() < ATTRIBUTES_MAX && request.is_ok_and(|request| request.cluster_member_attr_set.is_some())
}

/// Whether an entry is for those that make room: it brings no data.
fn costs_nothing(entry: &Entry) -> bool {
    let request = || wire::decode_entry(&entry.data);
    entry.kind != EntryKind::Normal || request().is_ok_and(|request| validate::cost(&request) == 0)
}

impl<T> Member<T> {
    /// What peers are to be sent, in order. The transport leaves out acknowledgements that a later one covers.
    pub fn take_messages(&mut self) -> Vec<Message> {
        if !self.messages.is_empty() && self.leads.is_none() {
            failpoint::point!("raftBeforeFollowerSend");
        }
        std::mem::take(&mut self.messages)
    }

    /// A message for a peer, or a promise to this node itself. Who is removed hears nothing more; but what told him that his
    /// removal is committed was posted before it was applied.
    pub(super) fn post(&mut self, message: Message) {
        if message.to == self.member_id {
            // Refusals (stale completions, dropped proposals) are part of the protocol.
            let _refused = self.raft.step(message);
        } else if message.to != 0 && !self.store.is_removed(message.to) {
            match message.kind {
                MessageType::MsgSnap => self.want_snapshot(message),
                _ => self.messages.push(message),
            }
        }
    }

    /// A peer's message. What is not for this member, or not from a peer, is dropped. A leader's database has come before the
    /// message that tells of it; one that raft does not take, since it is of an older term, say, is deleted: it would take the room
    /// of the next.
    pub fn receive(&mut self, message: Message) {
        let image = message.snapshot.as_ref().map(|snapshot| snapshot.metadata.index);
        let Some(index) = image.filter(|_| message.kind == MessageType::MsgSnap) else { return self.take(message) };
        if self.has_image(index) {
            let drop_v2_data = self.config.choices.drop_v2_data;
            if message.snapshot.as_ref().is_some_and(|snapshot| crate::v2::admits(snapshot, drop_v2_data)) {
                self.take(message);
            }
            self.drop_unwanted_image(index);
        }
    }

    fn take(&mut self, message: Message) {
        // Whom this member took for the leader passes its requests on, to this member if it leads by now.
        let passed_on = matches!(message.kind, MessageType::MsgProp | MessageType::MsgReadIndex);
        let own = message.from == self.member_id && !passed_on;
        let stray = message.to != self.member_id && !failpoint::mutant!("strayMessageTaken");
        let strange = stray || own || message.from == 0;
        if strange || self.stopping || self.applied.is_removed(message.from) || !self.has_valid_entries(&message) {
            return;
        }
        let Some(message) = self.hold_peers(message).filter(|message| self.takes_entries(message)) else { return };
        // A leader tells nobody of commits past what he has acknowledged.
        let heartbeat =
            message.kind == MessageType::MsgHeartbeat && message.term >= self.raft.basic_status().hard_state.term;
        self.log_lost =
            Some(message.commit).filter(|commit| heartbeat && *commit > self.raft.last_index()).or(self.log_lost);
        // What raft refuses (old terms, proposals without a leader) is lost, as any message may be.
        let _refused = self.raft.step(message);
    }

    /// Returns whether this member could apply every entry that the message would add to a log.
    ///
    /// Dropping a message is always safe in raft. An invalid proposal is lost. An invalid append is sent again, which
    /// repairs corruption in transit; if the leader's own copy is invalid, this member does not help to commit it.
    fn has_valid_entries(&mut self, message: &Message) -> bool {
        if !matches!(message.kind, MessageType::MsgProp | MessageType::MsgApp) {
            return true;
        }
        let Err(e) = message.entries.iter().try_for_each(store::check_entry) else { return true };
        if self.now_ms >= self.next_invalid_entry_warning_ms {
            self.next_invalid_entry_warning_ms = self.now_ms + INVALID_ENTRY_WARNING_INTERVAL_MS;
            tracing::warn!(
                "local-member-id" = format!("{:x}", self.member_id),
                "remote-peer-id" = format!("{:x}", message.from),
                "message-type" = message.kind.as_str_name(),
                error = %e,
                "dropped Raft message with an invalid entry; check the sender's version and the network"
            );
        }
        false
    }

    /// Whether there is room for what a peer's message brings, in the log and, while a database is installed, in memory. What is
    /// dropped comes again, or its client hears that its time is over.
    pub(super) fn takes_entries(&mut self, message: &Message) -> bool {
        let brings =
            message.kind == MessageType::MsgApp || message.kind == MessageType::MsgProp && self.leads.is_some();
        if !brings || message.entries.is_empty() {
            return true;
        }
        // Others' clients put no more than this member's own, in the log and in memory.
        let is_held_up = || self.uncommitted_bytes() > self.config.unwritten_bytes;
        if message.kind == MessageType::MsgProp
            && (!self.has_room() && !message.entries.iter().all(costs_nothing) || is_held_up())
        {
            return false;
        }
        // Who comes up waits for the entry with his attributes: it has its place in the reserve.
        let is_attributes = || message.kind == MessageType::MsgProp && message.entries.iter().all(brings_attributes);
        let fits = self.log_takes(log_writer::cost(&message.entries));
        if message.kind == MessageType::MsgApp {
            // What comes behind entries that were dropped is of no use.
            let follows = message.index <= self.raft.last_index();
            self.log_misses = !fits || self.log_misses && !follows;
        }
        if !fits && !is_attributes() {
            // It won't know the present soon: who asks is answered with what there is.
            if !self.versions.published {
                self.out.push(Output::Serving);
            }
            return false;
        }
        let bytes = message.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let takes = self.logged.is_empty() || self.logged_bytes + bytes <= self.config.unwritten_bytes;
        if takes && !self.logged.is_empty() {
            self.logged_bytes += bytes;
        }
        takes
    }

    /// Whether the log has room for so many bytes more; then they are on their way. An append that needs the next segment while
    /// the disk is full would end this member. After a refusal puts wait until there is more room than now; what is left is for
    /// deletions, compactions and the like.
    pub(super) fn log_takes(&mut self, bytes: u64) -> bool {
        let takes = self.log_owed + self.log_coming + bytes <= self.log_left;
        match takes {
            true => self.log_coming += bytes,
            false => (self.log_room, self.log_short) = (false, self.log_left.max(self.log_short)),
        }
        takes
    }

    /// The transport could not reach a peer: what is on its way to it is probably lost.
    pub fn report_unreachable(&mut self, peer: u64) {
        self.raft.report_unreachable(peer);
    }

    /// Whether the database snapshot sent to a peer arrived.
    pub fn report_snapshot(&mut self, peer: u64, arrived: bool) {
        self.snapshot_sent(peer, arrived);
        self.raft.report_snapshot(peer, arrived);
    }

    /// Lets all but two ticks of the election timeout pass (etcd `advanceTicks`): a member that has just started and whose
    /// peers are there need not wait as long as one that has just lost its leader. With a leader there is nothing to
    /// hasten.
    pub fn hasten_election(&mut self) {
        if self.raft.leader() != 0 {
            return;
        }
        for _ in 2..self.config.election_ticks {
            self.raft.tick();
        }
    }

    /// Whether others belong to the cluster, as of the newest applied entry.
    pub fn has_peers(&self) -> bool {
        let conf = self.applied.conf_state();
        conf.voters.iter().chain(&conf.learners).any(|id| *id != self.member_id)
    }

    /// Whether this member is a learner, as of the newest applied entry.
    pub fn is_learner(&self) -> bool {
        self.applied.conf_state().learners.contains(&self.member_id)
    }

    /// Whether the published state answers a linearizable read without a read-index round: this member is the whole cluster,
    /// leads it, and has applied all of its log. That holds until the member is given something.
    pub fn is_alone_and_current(&self) -> bool {
        let is_alone = self.is_alone() || failpoint::mutant!("readAtRestWithPeers");
        is_alone && self.leads.is_some() && !self.stopping && self.applied.index() == self.raft.last_index()
    }

    /// Returns whether this member is the only member of its cluster, as of the newest applied entry.
    ///
    /// A leader that has removed itself from a two-member cluster also sees a single voter, but that voter is the other
    /// member, which can elect itself and accept writes.
    pub(super) fn is_alone(&self) -> bool {
        let conf = self.applied.conf_state();
        let is_sole_voter =
            conf.voters == [self.member_id] || failpoint::mutant!("soleVoterIsAnother") && conf.voters.len() == 1;
        is_sole_voter && conf.learners.is_empty()
    }

    /// Returns whether this member has known no leader for an election timeout.
    pub fn is_leaderless(&self) -> bool {
        let timeout_ms = self.config.tick_ms * self.config.election_ticks;
        self.raft.leader() == 0 && self.leadership.lost_ms.is_some_and(|lost_ms| self.now_ms - lost_ms >= timeout_ms)
    }

    /// Logs elections: the lines of the consensus module, then leader changes as etcd-io/raft's `node.go` words them.
    pub(super) fn tell_elections(&mut self) {
        self.log_raft();
        let status = self.raft.basic_status();
        let (own, term) = (self.member_id, status.hard_state.term);
        let (leader, before) = (status.leader, self.leadership.told);
        if leader == before {
            return;
        }
        let what = match (before, leader) {
            (0, _) => format!("elected leader {leader:x}"),
            (_, 0) => format!("lost leader {before:x}"),
            _ => format!("changed leader from {before:x} to {leader:x}"),
        };
        let text = format!("raft.node: {own:x} {what} at term {term}");
        self.out.push(Output::RaftLog(raft::LogLine { level: raft::LogLevel::Info, text }));
        self.leadership.told = leader;
    }

    /// A leader was elected, perhaps.
    pub(super) fn note_leader(&mut self) {
        let leader = self.raft.leader();
        if leader != 0 && leader != self.leadership.last {
            (self.leadership.last, self.leadership.elected_ms) = (leader, self.now_ms);
        }
    }

    /// Why a proposal made at `since_ms` was not applied in time (etcd `parseProposeCtxErr`).
    pub(super) fn lateness(&self, since_ms: u64) -> api::Error {
        let (elected_ms, leader) = (self.leadership.elected_ms, self.raft.leader());
        let lost_ms = elected_ms.saturating_sub(2 * self.config.tick_ms * self.config.election_ticks);
        if since_ms > lost_ms && since_ms < elected_ms {
            return api::Error::TimeoutDueToLeaderFail;
        }
        let connected = match leader {
            0 => true,
            own if own == self.member_id => {
                let members = self.applied.members();
                self.connected(&members, since_ms) > members.len() / 2
            }
            leader => self.is_connected(leader, since_ms),
        };
        if connected { api::Error::Timeout } else { api::Error::TimeoutDueToConnectionLost }
    }

    /// A leader whose log has stood still for an election timeout hands over: its followers commit without it, but it can't
    /// apply, and so can't answer.
    pub(super) fn tick_stall(&mut self) {
        self.tick_shortage();
        if self.leads.is_none() {
            self.stall.target = 0;
        }
        let (durable, last) = (self.raft.storage().last_index(), self.raft.last_index());
        // What came since the tick before is not late: after a pause of the process all ticks come at once.
        if durable >= self.stall.awaited || durable != self.stall.durable {
            (self.stall.durable, self.stall.awaited, self.stall.since_ms) = (durable, last, self.now_ms);
            return;
        }
        if self.leads.is_some() && self.now_ms - self.stall.since_ms >= self.config.tick_ms * self.config.election_ticks
        {
            // Should it come to nothing, the next attempt is as far away.
            self.stall.since_ms = self.now_ms;
            self.hand_over("the log's disk has not finished a write for an election timeout");
        }
    }

    /// Segments of the log go when a `.snap` stands for them: where the log itself has filled the disk, one is due now, while there
    /// is room for the checkpoint that it needs. A leader whose disk has no room for the rest of the log, or for a checkpoint,
    /// refuses puts, which others may still take.
    fn tick_shortage(&mut self) {
        if self.log_room && self.log_next {
            self.stall.is_relieved = false;
        } else if !self.stall.is_relieved && self.applied.index() > self.checkpointing.snapshot_index {
            self.stall.is_relieved = true;
            self.checkpointing.force_snapshot = true;
        }
        // With nothing to write no checkpoint would find out.
        if !self.store_room && self.checkpointing.again_ms.is_none() {
            self.store_room = self.has_room_for_checkpoint();
        }
        if self.leads.is_some() && !self.has_room() && self.now_ms >= self.stall.full_again_ms {
            let timeout_ms = self.config.tick_ms * self.config.election_ticks;
            self.stall.full_again_ms = self.now_ms + FULL_PAUSE_TIMEOUTS * timeout_ms;
            self.hand_over("the disk is full");
        }
    }

    fn hand_over(&mut self, why: &str) {
        let voters = self.raft.progress().filter(|(id, progress)| *id != self.member_id && !progress.is_learner);
        let reachable = voters.filter(|(id, _)| self.is_connected(*id, self.now_ms));
        // One that installs a database has all, and can't lead yet: after an attempt in vain another one is asked.
        let before = self.stall.target;
        let Some((target, _)) = reachable.max_by_key(|(id, progress)| (*id != before, progress.match_index)) else {
            return;
        };
        self.stall.target = target;
        self.out.push(Output::Note(format!("{why}: leadership goes to {target:x}; look at this member's disk")));
        self.raft.transfer_leader(target);
    }

    /// Tracks how long this member has been without a leader.
    pub(super) fn tick_leadership(&mut self) {
        let lost_ms = self.leadership.lost_ms.unwrap_or(self.now_ms);
        self.leadership.lost_ms = (self.raft.leader() == 0).then_some(lost_ms);
    }

    /// Members changed: the transport follows. A member that finds itself removed has nothing left to do here.
    pub(super) fn members_changed(&mut self) {
        self.forget_snapshots_of_others();
        self.out.push(match self.store.is_removed(self.member_id) {
            true => Output::Removed,
            false => Output::MembersChanged,
        });
    }
}
