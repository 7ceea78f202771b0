//! The core, which runs consensus. It feeds inputs to the [`Member`] and passes the effects to
//! other threads; the member makes all decisions. `stepping.rs` says which thread runs it.

use super::load::Load;
use super::stepping::Stepper;
use super::wal_thread::WalThread;
use crate::runtime::clients::shared::Shared;
use crate::runtime::observation::member_metrics::{MetricsRecorder, report_limit};
use crate::runtime::peers::forward::Forwarder;
use crate::runtime::peers::transport::{PeerEvent, Peers};
use crate::runtime::process::clock::Clock;
use crate::runtime::process::lifecycle::{Host, Phase};
use crate::runtime::process::watchdog;
use crate::runtime::reads::readers::{Job, Readers};
use crate::runtime::reads::reply_batcher::ReplyBatcher;
use crate::runtime::state::inbox::{Inbox, Message};
use crate::runtime::state::responder::Responder;
use crate::runtime::state::wal_queue::WalQueue;
use api::MemberId;
use api::pb::etcdserverpb as pb;
use member::{ApplyDone, Effects, Fatal, Input, IoProgress, Member, Output, Verify, WalTask};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Maximum number of requests dequeued per event loop iteration: enough for efficient group commit,
/// but few enough to keep ticks on time.
const BATCH_MAX: usize = 4096;
/// Minimum time between two updates of the status that peers fetch. A peer thread serves it from
/// a copy, so that requests for it cannot load the core thread.
const PEER_STATUS_INTERVAL_MS: u64 = 50;
/// How long a member keeps running after it is removed from the cluster.
const REMOVED_WAIT: Duration = Duration::from_secs(1);

/// The member, and the channels to which its outputs are dispatched.
pub struct Core {
    pub member: Member<Responder>,
    pub wal: WalQueue,
    /// The WAL tasks that wait for a later one, which saves a wakeup.
    pub wal_tasks: Vec<WalTask>,
    pub peers: Peers,
    pub forwarder: Forwarder,
    pub inbox: queue::Receiver<Message>,
    /// A sender to the core's own inbox, for threads and tasks that it starts later.
    pub inbox_sender: Inbox,
    pub shared: Arc<Shared>,
    pub readers: Readers,
    pub replies: ReplyBatcher,
    pub hub: crate::runtime::watches::hub::Feed,
    pub flush_jobs: crossbeam_channel::Sender<Box<member::FlushJob>>,
    pub apply_jobs: queue::Sender<Box<member::ApplyJob>>,
    /// The uploader of `--backup-url`.
    pub backup: Option<crate::runtime::maintenance::backup::Service>,
    pub clock: Clock,
    pub host: Arc<dyn Host>,
    pub recorder: MetricsRecorder,
    /// When to refresh the status that peers fetch, on the runtime's clock.
    pub next_peer_status_ms: u64,
    /// Feature gate `StopGRPCServiceOnDefrag`: reports NOT_SERVING during defragmentation, so that
    /// load balancers avoid this member.
    pub stop_grpc_on_defrag: bool,
    /// The `ETCD_VERIFY` checks to run at shutdown.
    pub verify: Verify,
    /// Whether the last step may have left messages in `inbox`.
    pub is_batch_full: bool,
    pub load: Load,
    /// The member's `tracing` span, which peer threads lack.
    pub span: tracing::Span,
}

impl queue::Machine for Core {
    /// After an error or a panic, the member is marked as failed and takes no further step.
    fn step(&mut self) {
        self.run_guarded(Core::iterate);
    }

    fn prepare_to_wait(&mut self) -> Option<Instant> {
        if !self.is_running() {
            return None;
        }

        // Let network threads serve linearizable reads directly only while the member is waiting
        // for input. One that is stuck in a step must not appear to be serving.
        self.shared.status.set_can_read_locally(self.member.can_skip_read_index());

        let may_wait = self.peers.prepare_to_wait() && !self.is_batch_full;
        Some(self.clock.instant_at(if may_wait { self.member.next_tick_ms() } else { 0 }))
    }
}

impl Core {
    /// Runs the member until a shutdown completes. After a fatal error, it exits without flushing.
    pub fn run(mut self, stepper: &Stepper, wal: WalThread) {
        let shared = self.shared.clone();
        let inbox = self.inbox.clone();

        self.run_guarded(Core::start);
        let mut core = stepper.run(self, &inbox);
        drop(inbox);

        let backup = core.backup.take();
        if core.has_failed() {
            drop((core, wal));
        } else if let Err(e) = core.close(wal) {
            shared.lifecycle.fail(e);
        }

        if let Some(backup) = backup {
            backup.close();
        }
        shared.status.set_leader(MemberId::NONE);
    }

    /// Runs `work` under the watchdog, unless the member has stopped. Its failure stops the member.
    fn run_guarded(&mut self, work: fn(&mut Core) -> Result<(), Fatal>) {
        if !self.is_running() {
            return;
        }

        let shared = self.shared.clone();
        let _entered = self.span.clone().entered();
        shared.status.set_can_read_locally(false);

        shared.status.watchdog.attach();
        shared.lifecycle.fail_on_panic(|| {
            if let Err(error) = work(self) {
                shared.lifecycle.fail(error);
            }
        });
        shared.status.watchdog.detach();
    }

    fn start(&mut self) -> Result<(), Fatal> {
        // Publish metrics before announcing readiness, because reads can be served before the first
        // step.
        self.recorder.publish_status(&self.member, &self.shared.stats);
        let startup = self.member.take_effects();
        self.dispatch(startup)
    }

    /// Returns whether the member has neither stopped nor failed.
    fn is_running(&self) -> bool {
        !self.member.is_stopped() && !self.has_failed()
    }

    fn has_failed(&self) -> bool {
        self.shared.lifecycle.phase() == Phase::Failed
    }

    /// Runs one iteration of the event loop.
    fn iterate(&mut self) -> Result<(), Fatal> {
        let started = Instant::now();
        let now = self.handle_inputs()?;
        if self.has_failed() {
            return Ok(());
        }

        let mut effects = self.step_member(now)?;
        let quick_job = if self.load.is_busy() { None } else { effects.take_quick_apply() };
        self.dispatch(effects)?;

        // Waking the apply thread would take longer than this job.
        if let Some(job) = quick_job {
            let applying = Instant::now();
            let done = job.run()?;
            self.on_applied(now, Box::new(done), applying.elapsed())?;

            let effects = self.step_member(now)?;
            self.dispatch(effects)?;
        }

        self.publish_status();
        self.load.record(started, Instant::now());
        Ok(())
    }

    /// Stops the transport, flushes the backend, closes the WAL and fails the pending requests.
    fn close(mut self, wal: WalThread) -> Result<(), Fatal> {
        self.wal.push(std::mem::take(&mut self.wal_tasks))?;

        let Core { member, peers, inbox, verify, shared, .. } = self;
        drop(peers);
        // Drop the inbox, so that further requests fail immediately.
        drop(inbox);

        let mut outputs = Vec::new();
        member.stop_and_verify(wal.into_writer()?, verify, &mut outputs)?;
        for output in outputs {
            match output {
                Output::Reply { responder, result } => responder.respond(result),
                Output::Audit(records) => audit(&shared, records),
                _ => {}
            }
        }

        if verify.any() {
            info!("verification of state and data files successful at shutdown");
        }
        Ok(())
    }

    /// Passes a batch of queued inputs to the member. Returns the current time.
    fn handle_inputs(&mut self) -> Result<u64, Fatal> {
        let now = self.clock.now_ms();

        // If a tick is due, give the member a current view of its connections and its I/O.
        if self.member.next_tick_ms() <= now {
            if self.member.has_peers() {
                let active = self.peers.active_since_ms(now);
                self.member.handle(now, Input::ActivePeers(active))?;
            }

            let progress = IoProgress {
                bulk_received: self.peers.bulk_received(),
                disk_wait_ms: self.shared.pending_io.age().as_millis() as u64,
                wal_calls: self.shared.pending_io.wal_calls(),
            };
            self.member.handle(now, Input::Io(progress))?;

            if let Some(plan) = self.shared.memory.take_new_plan() {
                self.member.handle(now, Input::MemoryLimit(plan))?;
                self.peers.resize(plan);
                if let Some(audit) = &self.shared.tracking.audit {
                    audit.resize(plan);
                }
            }
        }

        if self
            .shared
            .tracking
            .tenant_limits
            .as_ref()
            .is_some_and(|limits| limits.take_tenant_full())
        {
            self.member.on_tenant_full();
        }

        // Handle a batch of peer events, then a batch of messages from the inbox.
        let events: Vec<PeerEvent> = self.peers.drain().take(BATCH_MAX).collect();
        if !events.is_empty() || !self.inbox.is_empty() {
            self.shared.scheduler.record_request(Instant::now());
        }

        for event in events {
            self.handle_peer_event(now, event)?;
        }

        let mut count = 0;
        for message in self.inbox.try_iter().take(BATCH_MAX) {
            count += 1;
            match message {
                Message::Input(input) if input.depends_on_active_peers() => {
                    let active = self.peers.active_since_ms(now);
                    self.member.handle(now, Input::ActivePeers(active))?;
                    self.member.handle(now, input)?;
                }
                Message::Input(input) => self.member.handle(now, input)?,
                Message::Applied(done, took) => self.on_applied(now, done, took)?,
                Message::Wake => {}
            }
        }

        self.is_batch_full = count == BATCH_MAX;
        Ok(now)
    }

    fn on_applied(&mut self, now: u64, done: Box<ApplyDone>, took: Duration) -> Result<(), Fatal> {
        self.member.handle(now, Input::ApplyDone(done))?;
        self.recorder.record_apply(&self.member, took, self.shared.limits.slow_apply);
        Ok(())
    }

    fn handle_peer_event(&mut self, now: u64, event: PeerEvent) -> Result<(), Fatal> {
        match event {
            PeerEvent::Message(message) => self.member.handle(now, message)?,
            PeerEvent::Process { message, ack } => {
                self.member.handle(now, message)?;
                // Ignore the error if the sender has stopped waiting.
                let _ = ack.send(Ok(()));
            }
            PeerEvent::Unreachable(peer) => self.member.handle(now, Input::Unreachable(peer))?,
            PeerEvent::Disconnected(peer) => self.member.handle(now, Input::Disconnected(peer))?,
            PeerEvent::Snapshot { to, arrived } => {
                self.member.handle(now, Input::SnapshotStatus { to, arrived })?
            }
            PeerEvent::Removed => self.on_removed(),
        }
        Ok(())
    }

    /// Schedules a shutdown after this member was removed from the cluster. As in Go etcd, a short
    /// delay lets its last messages reach the peers.
    fn on_removed(&self) {
        let is_first_report = self.shared.status.mark_removed();
        if !is_first_report {
            return;
        }

        warn!(error = "the member has been permanently removed from the cluster", "server error");
        warn!("data-dir used by this member must be removed");

        let lifecycle = self.shared.lifecycle.clone();
        let stop = move || {
            lifecycle.sleep(REMOVED_WAIT);
            lifecycle.stop();
        };
        if let Err(e) =
            crate::runtime::process::threads::spawn_in(&self.shared.lifecycle, "removed", stop)
        {
            self.shared.lifecycle.fail(e);
        }
    }

    /// Updates the transport after a membership change.
    fn on_members_changed(&mut self) {
        let applied = self.member.applied().clone();
        self.peers.sync_members(&applied);
        self.shared.journal.observe(self.member.observation());

        self.shared.status.set_learner(self.member.is_learner());
        self.host.on_role(self.member.is_learner());

        self.shared.status.set_may_block(!self.member.is_pipelined());
    }

    /// Steps the member, and records how long that took.
    fn step_member(&mut self, now: u64) -> Result<Effects<Responder>, Fatal> {
        let started = Instant::now();
        let compacts = self.member.compacts_at(now);
        let applies_inline = !self.member.is_pipelined();
        self.shared.status.record_step(started);

        // One entry can take any time to apply, and a restart would only replay it.
        let effects = if applies_inline && self.member.apply_gap() > 0 {
            watchdog::pause(|| self.member.step(now))?
        } else {
            self.member.step(now)?
        };
        let took = started.elapsed();

        if applies_inline {
            self.recorder.record_apply(&self.member, took, self.shared.limits.slow_apply);
        }
        if compacts {
            metrics::COMPACTION_PAUSE.observe(took.as_secs_f64() * 1000.0);
            // Requests need this thread too, so it does not yield.
            self.shared.scheduler.charge(took, started + took);
        }

        Ok(effects)
    }

    /// Carries out a step's effects.
    fn dispatch(&mut self, effects: Effects<Responder>) -> Result<(), Fatal> {
        self.peers.send(effects.messages, self.load.is_busy());
        self.wal_tasks.extend(effects.wal_tasks);
        self.wal.push_unless_lazy(&mut self.wal_tasks)?;

        // Update the health status before a client learns that its defragmentation has finished.
        self.update_health();
        self.deliver(effects.outputs);
        Ok(())
    }

    /// Makes the member's current status visible to the other threads.
    fn publish_status(&mut self) {
        self.hub.report_gap(self.member.applied());
        self.peers.grant(self.member.append_credit());
        self.recorder.publish_status(&self.member, &self.shared.stats);
        self.shared.status.set_wait(self.member.wait());
        self.shared.status.set_left_behind(self.member.is_left_behind());
        self.shared.status.set_stall(self.member.stall());
        // Requests that require a leader must outlast a brief loss of its connections.
        self.shared.status.set_leader(self.member.raft().last_known_leader());

        // Peers lower their vote floors to this position, so it must not lag.
        self.shared.peer_status.lock().last = self.member.raft().last_position();

        let now_ms = self.clock.now_ms();
        if now_ms >= self.next_peer_status_ms {
            self.next_peer_status_ms = now_ms + PEER_STATUS_INTERVAL_MS;

            // The member learns of a shutdown only after its clients have been drained.
            let mut status = self.member.peer_status();
            status.candidacy.can_lead &= self.shared.lifecycle.phase() == Phase::Running;
            *self.shared.peer_status.lock() = status;

            self.shared.journal.observe(self.member.observation());
        }
    }

    /// Updates the overall gRPC health status.
    fn update_health(&self) {
        let defragmenting = self.stop_grpc_on_defrag && self.member.is_defragmenting();
        let has_changed = self.shared.status.set_healthy(!defragmenting);
        if has_changed {
            crate::runtime::observation::log_lines::grpc_status_changed(
                defragmenting.then_some("defrag is active"),
            );
        }
    }

    /// Dispatches the member's outputs. Responses go before watch events, because fanning events
    /// out to many watchers occupies the CPU and the network.
    fn deliver(&mut self, outputs: Vec<Output<Responder>>) {
        let mut published = Vec::new();
        let mut have_members_changed = false;

        for output in outputs {
            match output {
                Output::Reply { responder, result } => self.replies.respond(responder, result),
                Output::Read { responder, principal, request } => {
                    let principal =
                        self.shared.auth.reauthenticate(principal, self.member.applied());
                    let unqueued = self.replies.read(responder, principal, request);
                    if let Some((responder, principal, request)) = unqueued {
                        self.readers.run(Job::Read { responder, principal, request });
                    }
                }
                Output::Tokens(change) => self.shared.auth.apply_token_change(change),
                Output::Apply(job) => {
                    if self.apply_jobs.send(job).is_err() {
                        let error = Fatal::Internal("the apply thread exited unexpectedly".into());
                        self.shared.lifecycle.fail(error);
                    }
                }
                Output::Snapshot { responder, is_confirmed } => {
                    self.open_db_snapshot(responder, is_confirmed)
                }
                Output::Published { applied, changes } => {
                    self.shared.applied.publish(applied.clone());
                    published.push((applied, changes));
                }
                Output::Captured { leader_term, deltas } => {
                    if let Some(backup) = &self.backup {
                        backup.record(leader_term, deltas);
                    }
                }
                Output::Flush(job) => {
                    if self.flush_jobs.send(job).is_err() {
                        let reason = "the backend flush thread exited unexpectedly";
                        self.shared.lifecycle.fail(Fatal::Internal(reason.into()));
                    }
                }
                Output::ReadLog(job) => {
                    let inbox = self.inbox_sender.clone();
                    self.readers.read_urgently(move || {
                        let _ = inbox.send(Input::LogRead(Box::new(job.run())).into());
                    });
                }
                Output::Serving => self.on_serving(),
                Output::Dropped(reason) => report_limit(&reason),
                Output::Note(text) => info!("{text}"),
                Output::RaftLog(line) => crate::runtime::observation::log_lines::raft(&line),
                Output::MembersChanged => have_members_changed = true,
                Output::SendSnapshot { message, applied } => {
                    // Raft sends one only if the entries that the follower needs were discarded.
                    metrics::Limit::CatchUp.report();
                    self.peers.send_snapshot(message, &applied)
                }
                Output::Replaced { applied } => self.on_replaced(applied),
                Output::LeaseEnded(id) => self.on_lease_ended(id),
                Output::Audit(records) => audit(&self.shared, records),
                Output::FetchVersions => self.forwarder.fetch_versions(),
                Output::FetchStatuses => self.forwarder.fetch_statuses(),
                Output::FetchView(peer) => self.forwarder.fetch_view(peer, self.peers.urls(peer)),
                Output::Removed => self.on_removed(),
                Output::Forward(attempt) => self.forwarder.forward(attempt),
            }
        }

        self.replies.flush();
        for (applied, changes) in published {
            self.hub.publish(&applied, changes, self.shared.memory.is_short());
        }

        if have_members_changed {
            self.on_members_changed();
        }
    }

    fn on_replaced(&mut self, applied: Arc<store::Applied>) {
        self.shared.applied.publish(applied.clone());
        self.hub.mark_gap();

        if let Some(limits) = &self.shared.tracking.tenant_limits {
            limits.limiter.lock().on_state_replaced(&applied);
        }
    }

    fn on_lease_ended(&self, id: api::LeaseId) {
        if let Some(limits) = &self.shared.tracking.tenant_limits {
            limits.limiter.lock().on_lease_ended(id);
        }
    }

    /// Opens a database snapshot of the applied state, and sends it to `responder`.
    fn open_db_snapshot(&self, responder: Responder, is_confirmed: bool) {
        let applied = self.member.applied();

        match responder {
            Responder::Snapshot(out) => {
                let mut template = pb::SnapshotResponse {
                    version: applied.storage_version().unwrap_or_default().to_owned(),
                    ..Default::default()
                };
                if !is_confirmed {
                    warn!(
                        "sending a database snapshot that may be old, because no leader confirms it"
                    );
                    template.mark_unconfirmed(applied.header());
                }

                let snapshot = self.shared.db_snapshots.open(|| applied.db_snapshot());
                let _ = out.send(Ok((snapshot, template)));
            }
            Responder::Backup(out) => {
                let snapshot = self.shared.db_snapshots.open(|| applied.db_snapshot());
                let _ = out.send(Ok((snapshot, applied.db_snapshot_point())));
            }
            other => other.respond(Err(api::Error::Other("not a snapshot stream".into()))),
        }
    }

    /// Announces that the member is ready, the first time that it has caught up.
    fn on_serving(&self) {
        let is_first_report = self.shared.status.mark_caught_up();
        if !is_first_report {
            return;
        }

        if self.member.is_replica() && !self.member.is_learner() {
            warn!(
                "this member has --replica but is a voter, and counts toward the quorum; remove \
                 the flag, or remove the member and add it again as a learner"
            );
        }

        // From here on, changes are new ones and belong in the event log.
        self.shared.journal.observe(self.member.observation());

        info!("ready to serve client requests");
        self.host.on_role(self.member.is_learner());
        self.host.on_ready();
    }
}

/// Appends the member's own records to the audit log. They cannot wait, so a stall can drop them.
fn audit(shared: &Shared, records: Vec<member::audit::Record>) {
    let Some(log) = &shared.tracking.audit else { return };

    let is_required = !log.is_stalled();
    for record in records {
        log.append(record, is_required);
    }
}
