//! The member's event loop. The production runtime and both simulators drive it in the same way:
//!
//! 1. Wait for input, but no longer than until [`Member::next_tick_ms`].
//! 2. Pass each input to [`Member::handle`].
//! 3. Call [`Member::step`] and carry out the [`Effects`] in order.

use crate::config::request_timeout_ms;
use crate::consensus::peers::PeerMessage;
use crate::context::context;
use crate::lifecycle::phase::Phase;
use crate::repair::Order;
use crate::requests::call::Body;
use crate::status::{DatabaseRequest, PeerStatus};
use crate::{
    ApplyDone, ApplyJob, Call, Fatal, FlushDone, FlushJob, ForwardAttempt, LogReadDone, LogReadJob,
    Member, Outcome, Principal, Request, Responder, TokenChange, WalSynced, WalTask,
};
use api::raft::Message;
use api::{LogPosition, MemberId};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::{Applied, Change};

/// An event that a member reacts to.
#[derive(Debug)]
pub enum Input<T> {
    /// A request from a client, or one that a peer forwarded.
    Call(Call<T>),
    /// A raft message from a peer.
    Raft(Box<PeerMessage>),
    /// The transport could not reach this peer, so messages in flight are probably lost.
    Unreachable(MemberId),
    /// All streams to and from this peer have closed, and a new one could not be opened. This input
    /// must follow the messages that those streams have carried.
    Disconnected(MemberId),
    /// The database snapshot for peer `to` was delivered, or its transfer failed.
    SnapshotStatus { to: MemberId, arrived: bool },
    /// The leader's database snapshot at this position did not fit on the disk.
    NoSpaceForSnapshot(LogPosition),
    /// The time at which each connected peer became active, by member ID. The runtime must supply
    /// this input once per tick, and before each input that
    /// [depends on it](Input::depends_on_active_peers).
    ActivePeers(BTreeMap<MemberId, u64>),
    /// The state of unfinished I/O. The runtime must supply this input once per tick.
    Io(crate::IoProgress),
    /// The memory limit of the process has changed.
    MemoryLimit(crate::memory::MemoryPlan),
    /// The WAL writer executed and synced a batch of tasks.
    WalSynced(Box<WalSynced>),
    /// An [`Output::Apply`] job finished.
    ApplyDone(Box<ApplyDone>),
    /// An [`Output::Flush`] job finished.
    FlushDone(Box<FlushDone>),
    /// An [`Output::ReadLog`] job finished.
    LogRead(Box<LogReadDone>),
    /// An [`Output::Forward`] attempt ended. `result` is `None` if no leader served it.
    Forwarded { id: u64, result: Option<Outcome> },
    /// The server version of each peer, or `None` for one that did not respond.
    Versions(BTreeMap<MemberId, Option<String>>),
    /// The status at the URL of each peer that responded to an [`Output::FetchStatuses`].
    Statuses(BTreeMap<MemberId, PeerStatus>),
    /// The response to an [`Output::FetchView`] of this peer, or `None` if it has failed.
    View(MemberId, Option<crate::PeerView>),
    /// A damaged peer requests a copy of the database. Yields [`Output::Snapshot`] or an error.
    DatabaseRequest { responder: T, request: DatabaseRequest },
    /// An operator asks how the cluster could be recovered, or gives an order to do it.
    Recovery { responder: T, order: Option<Order> },
    /// A corruption check failed for this member ID, which is 0 if the member is unknown.
    Corrupt(MemberId),
    /// Begin a graceful shutdown. Keep stepping until [`Member::is_stopped`].
    Shutdown,
}

impl<T> Input<T> {
    /// Validates a peer's message on the calling thread. See [`PeerMessage::new`].
    pub fn raft(message: Message) -> Input<T> {
        Input::Raft(Box::new(PeerMessage::new(message)))
    }

    /// Returns whether the outcome depends on which peers are connected at this very moment.
    ///
    /// An operator may remove a member right after stopping it, which is safe only because it is
    /// down. A leader that shuts down hands over to the voter that has been connected longest.
    pub fn depends_on_active_peers(&self) -> bool {
        match self {
            Input::Call(Call { body: Body::Request(request), .. }) => {
                matches!(request, Request::MemberAdd(_) | Request::MemberRemove(_))
            }
            Input::Recovery { .. } | Input::Shutdown => true,
            _ => false,
        }
    }
}

/// Everything that one step asks the runtime to do.
#[derive(Debug)]
pub struct Effects<T> {
    /// Raft messages for peers. Send them first, so that a leader replicates in parallel with its
    /// own WAL sync.
    pub messages: Vec<Message>,
    /// Tasks for the WAL writer. Execute them in order, sync, and pass the result back as
    /// [`Input::WalSynced`].
    pub wal_tasks: Vec<WalTask>,
    /// The actions other than raft messages and WAL tasks, such as replies and jobs. They need not
    /// wait for `wal_tasks` to complete.
    pub outputs: Vec<Output<T>>,
}

impl<T> Effects<T> {
    /// Removes the [`Output::Apply`] job if it takes microseconds and reads no disk. The stepping
    /// thread may then run it after the other effects, without delaying a heartbeat.
    pub fn take_quick_apply(&mut self) -> Option<Box<ApplyJob>> {
        let is_quick =
            |output: &mut Output<T>| matches!(output, Output::Apply(job) if job.is_quick());
        match self.outputs.extract_if(.., is_quick).next()? {
            Output::Apply(job) => Some(job),
            _ => None,
        }
    }

    pub(crate) fn push(&mut self, output: Output<T>) {
        self.outputs.push(output);
    }
}

/// An action that the runtime must carry out for the member. Outputs must be handled in order.
#[derive(Debug)]
pub enum Output<T> {
    /// Send this result to the caller of a request.
    Reply { responder: T, result: Outcome },
    /// Run this read on the latest published [`Applied`], which is recent enough for it, after
    /// authorizing it with [`crate::access::check_read`].
    Read { responder: T, principal: Principal, request: Request },
    /// A batch of entries was applied. The new state must reach readers before the replies that
    /// follow are sent, and the watch hub before the next batch.
    Published { applied: Arc<Applied>, changes: Vec<Change> },
    /// Pass the writes of newly applied entries to the backup's uploader. `leader_term` is the term
    /// in which this member leads, if any. Needs [`store::Options::capture_writes`].
    Captured { leader_term: Option<api::Term>, deltas: store::capture::PendingDeltas },
    /// Run the job on a background thread and pass the result back as [`Input::FlushDone`].
    Flush(Box<FlushJob>),
    /// Run the job on a background thread and pass the result back as [`Input::LogRead`]. Each
    /// follower has at most one.
    ReadLog(Box<LogReadJob>),
    /// The backend has been flushed. Stream a database snapshot of the latest published `Applied`
    /// to the caller. Unless `is_confirmed`, it may lack acknowledged writes, and a client must be
    /// told so.
    Snapshot { responder: T, is_confirmed: bool },
    /// The member has published its name and client URLs and is ready to serve clients.
    Serving,
    /// Send `message` to the peer with a database snapshot of `applied`, then report the result as
    /// [`Input::SnapshotStatus`].
    SendSnapshot { message: Message, applied: Arc<Applied> },
    /// A database snapshot from the leader replaced the local backend. Watchers have not received
    /// the events between the old state and `applied`.
    Replaced { applied: Arc<Applied> },
    /// Fetch the versions of all peers and pass them back as [`Input::Versions`].
    FetchVersions,
    /// Fetch the status from each peer's URLs, and pass them back as [`Input::Statuses`] even if
    /// none responds.
    FetchStatuses,
    /// Fetch this peer's status and then its member list, and pass them back as [`Input::View`].
    FetchView(MemberId),
    /// Send a request to the leader, because only the leader can serve it.
    Forward(ForwardAttempt),
    /// Run the job on the apply thread and pass the result back as [`Input::ApplyDone`].
    Apply(Box<ApplyJob>),
    /// Simple auth tokens were assigned or invalidated.
    Tokens(TokenChange),
    /// Members were added, removed or updated. The latest published [`Applied`] has the new list.
    MembersChanged,
    /// This member was removed from the cluster. Stop it after one or two heartbeats, so that its
    /// peers learn of the removal.
    Removed,
    /// A lease was revoked or has expired. The state without it is already published.
    LeaseEnded(api::LeaseId),
    /// Write these records to the audit log.
    Audit(Vec<crate::audit::Record>),
    /// A peer's proposal was dropped for this reason. Count it.
    Dropped(api::Error),
    /// A message to log for the operator.
    Note(String),
    /// A log line from raft.
    RaftLog(raft::LogLine),
}

impl<T: Responder> Member<T> {
    /// Takes one input at time `now_ms` of the runtime's monotonic clock. The next [`Member::step`]
    /// returns its effects.
    ///
    /// # Errors
    /// See [`Member::step`].
    pub fn handle(&mut self, now_ms: u64, input: Input<T>) -> Result<(), Fatal> {
        self.advance_clock(now_ms);
        let apply_gap_before = self.apply_gap();

        match input {
            Input::Call(call) => {
                let bytes = self.backpressure.cost_of(&call);
                let flow = call.responder.flow();
                if let Some(call) = self.backpressure.admit(self.now_ms, flow, bytes, call) {
                    self.start_call(call);
                }
            }
            Input::Raft(peer) if peer.is_invited || self.backpressure.accepts(&peer.message) => {
                self.receive(*peer)
            }
            Input::Raft(peer) => self.on_no_memory_for(&peer.message),
            Input::NoSpaceForSnapshot(position) => self.on_no_space_for(position),
            Input::Unreachable(peer) => self.raft.report_unreachable(peer),
            Input::Disconnected(peer) => self.on_disconnected(peer),
            Input::SnapshotStatus { to, arrived } => self.report_snapshot(to, arrived),
            Input::ActivePeers(since_ms) => self.active_since = since_ms,
            Input::Io(progress) => self.health.io = progress,
            Input::MemoryLimit(plan) => self.on_memory_limit(plan),
            Input::WalSynced(done) => self.on_wal_synced(*done),
            Input::ApplyDone(done) => self.on_applied(*done),
            Input::FlushDone(done) => {
                self.writer.on_job_done(*done);
                self.complete_job()?;
            }
            Input::LogRead(done) => self.on_log_read(*done),
            Input::Forwarded { id, result } => {
                let reply = self.forwarder.complete(self.now_ms, id, result, &self.applied);
                if let Some(reply) = reply {
                    self.out.push(reply);
                }
            }
            Input::Versions(versions) => self.peer_versions(&versions),
            Input::Statuses(statuses) => self.on_statuses(statuses)?,
            Input::View(peer, view) => self.on_peer_view(peer, view.as_ref()),
            Input::DatabaseRequest { responder, request } => {
                self.serve_database(responder, &request)
            }
            Input::Recovery { responder, order } => self.serve_recovery(responder, order),
            Input::Corrupt(member_id) => self.raise_corrupt(member_id),
            Input::Shutdown => self.begin_shutdown(),
        }

        // Update backpressure now rather than in the next step, because one peer message or WAL
        // sync can commit many entries at once.
        if self.apply_gap() != apply_gap_before {
            self.backpressure.update_apply_backlog(self.apply_gap());
        }
        Ok(())
    }

    /// Runs the timers that are due at `now_ms`, and processes queued work until the rest waits for
    /// the WAL, a job or a peer.
    ///
    /// # Errors
    /// The disk failed or the state is corrupt. The caller must drop the member without sending
    /// further responses.
    pub fn step(&mut self, now_ms: u64) -> Result<Effects<T>, Fatal> {
        self.advance_clock(now_ms);
        self.advance_phase();

        let timeout_ms = request_timeout_ms(&self.config);
        let is_canceled = |call: &Call<T>| call.responder.is_canceled();
        for call in self.backpressure.sweep(self.now_ms, timeout_ms, is_canceled) {
            self.start_delayed_call(call);
        }
        while let Some(call) = self.backpressure.pop_ready(self.now_ms) {
            self.start_delayed_call(call);
        }

        if self.phase != Phase::Stopping {
            self.run_stages()?;
        } else if !self.apply.is_running() {
            self.finish_partial_apply()?;
        }

        self.update_backpressure();
        Ok(self.take_effects())
    }

    /// Advances the member's time. A running member steps at every tick, so a gap of more than an
    /// election timeout is a pause. The member then gets that long to read the waiting keepalives.
    fn advance_clock(&mut self, now_ms: u64) {
        let election_ms = self.config.election_timeout_ms();
        let was_paused = now_ms.saturating_sub(self.now_ms) > election_ms;

        // The extension would hide this mutant from all but one seed in hundreds.
        let skips_extension = failpoint::mutant!("revokeGuardForgotten");
        if was_paused && !skips_extension {
            self.leases.lessor.extend_after_pause(self.now_ms, now_ms + election_ms);
        }

        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Starts a call that backpressure has delayed, unless its client has given up meanwhile.
    fn start_delayed_call(&mut self, call: Call<T>) {
        if call.responder.is_canceled() {
            return self.reply(call.responder, Err(api::Error::Timeout));
        }
        self.start_call(call);
    }

    /// Admits a call, and tells its responder the request ID if it is proposed and audited.
    fn start_call(&mut self, call: Call<T>) {
        let id = self.ids.peek();
        self.admit_call(call);
        self.stall_behind_estimates();

        if self.proposals.responder(id).is_some_and(|responder| !responder.has_deadline()) {
            self.proposals.mark_without_deadline(id);
        }

        if self.audit.is_some()
            && let Some(responder) = self.proposals.client_mut(id)
        {
            responder.on_proposed(id);
        }
    }

    /// Recomputes how many writes may proceed before the next step.
    fn update_backpressure(&mut self) {
        let status = self.apply.status();

        // A flush that waits for the WAL says nothing about the speed of the backend.
        let is_flushing = !self.writer.awaits_wal();
        let new_bytes = if is_flushing { status.overlay_bytes } else { status.unflushed_bytes };
        self.backpressure.update_flush_backlog(new_bytes, status.unflushed_bytes - new_bytes);

        // The raft log exceeds its limit only by unapplied entries. If none of them is committed,
        // they may need a new leader's first entry, which must then be accepted.
        let apply_gap = self.apply_gap();
        let excess = self.raft.storage().bytes().saturating_sub(self.config.tuning.max_log_bytes);
        let awaiting_apply = if apply_gap > 0 { excess } else { 0 };
        let received = awaiting_apply + self.space.wal_inflight_bytes() as usize;
        let proposed = self.proposals.submitted_bytes() + self.proposals.copied_bytes();
        self.backpressure.count_unapplied(proposed, received);
        self.backpressure.count_unwritten(self.unwritten_bytes().max(proposed));
        self.stall_behind_estimates();

        self.backpressure.update_apply_backlog(apply_gap);
        if self.is_pipelined() || self.space.wal_inflight_bytes() == 0 {
            self.backpressure.begin_batch(self.is_pipelined());
        }
    }

    fn run_stages(&mut self) -> Result<(), Fatal> {
        // Drop canceled requests first, so that this step does not propose them.
        let releases_held = self.proposals.held_bytes() > 0 && !context!(self).is_between_leaders();
        let is_tick_due = self.next_tick_ms <= self.now_ms;
        if releases_held || is_tick_due {
            self.drop_canceled(T::is_canceled);
            self.expire_forwards();
        }

        self.tick(self.now_ms);
        if self.is_pipelined() {
            self.advance_raft()?;
            self.advance_waiters()?;
            if let Some(job) = self.start_apply() {
                self.out.push(Output::Apply(Box::new(job)));
            }
        } else {
            self.advance()?;
        }

        // Large writes can exceed the limit many times over between two ticks. As in Go etcd, the
        // log is also compacted by the time that a raft snapshot is on disk.
        let storage = self.raft.storage();
        let is_too_large = storage.bytes() > self.config.tuning.max_log_bytes;
        let has_new_snapshot = self.raft_snapshots.index() > storage.snapshot().metadata.index;
        if is_too_large || has_new_snapshot {
            self.compact_log();
        }
        self.start_log_reads();

        self.forwarder.poll(self.now_ms, self.raft.leader(), &mut self.out.outputs);
        Ok(())
    }

    /// Fails the requests that could not be forwarded to the leader before their deadline.
    fn expire_forwards(&mut self) {
        let error = self.leader_timeout_error();
        for responder in self.forwarder.expire(self.now_ms) {
            self.reply(responder, Err(error.clone()));
        }
    }

    /// Returns the effects that have accumulated outside a step, such as those of startup.
    pub fn take_effects(&mut self) -> Effects<T> {
        self.log_elections();
        self.emit_audit_records();

        let outputs = std::mem::take(&mut self.out.outputs);
        Effects { messages: self.take_messages(), wal_tasks: self.take_wal_tasks(), outputs }
    }
}
