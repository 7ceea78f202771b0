//! The core thread, which runs the `Member` state machine and applies entries. All replicated
//! decisions are made here. Requests that arrive during one WAL sync share the next one.

use super::backpressure::{self, Backpressure};
use super::first_election::FirstElection;
use super::forward::Forwarder;
use super::peers::{Input, Peers};
use super::readers::{Job, Readers};
use super::reply_batcher::ReplyBatcher;
use super::stats::MetricsRecorder;
use super::throttle::{ActivityObserver, Throttle};
use super::wal_thread::WalHandle;
use super::{Clock, Inbox, Responder, Shared, queue};
use crate::logging::{Level, LogRecord};
use api::pb::etcdserverpb as pb;
use api::raft::Message as PeerMessage;
use member::member::{JobKind, Verify};
use member::{Fatal, Member, Output, Principal, Request, WalSynced};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Maximum number of requests dequeued per event loop iteration: enough for efficient group commit,
/// but few enough to keep ticks on time.
const BATCH_MAX: usize = 4096;
/// Bytes of new changes above which a running flush is no longer throttled, because throttling
/// would only stall writes later. A typical flush is 4 MiB.
const FLUSH_LAG_BYTES: usize = 16 << 20;
/// Bytes of new changes above which a running defragmentation is no longer throttled. It blocks
/// flushes, and writes are rejected at 512 MiB.
const DEFRAG_LAG_BYTES: usize = 128 << 20;
/// Factor by which a low-priority compaction pass is charged against the background CPU share. With
/// the full share on one busy CPU, put p99 latency was 20% above the baseline.
const LOW_PRIORITY_WEIGHT: u32 = 2;
/// How long a member keeps running after it is removed from the cluster.
const REMOVED_WAIT: Duration = Duration::from_secs(1);

/// A message to the core thread.
#[derive(Debug)]
pub enum Message {
    Call {
        responder: Responder,
        principal: Principal,
        request: member::Request,
    },
    FlushDone(Box<member::member::FlushDone>),
    /// The WAL thread finished a batch of tasks.
    WalSynced(Box<WalSynced>),
    /// The server versions that the peers reported.
    Versions(BTreeMap<u64, Option<String>>),
    /// Wakes the core thread because its separate peer queue has input.
    Peers,
    /// Raise the CORRUPT alarm for this member ID, which is 0 if the corrupt member cannot be
    /// identified.
    Corrupt(u64),
    CapturePrev(bool),
    Stop,
}

/// The core thread's state: the member, and the channels to which its outputs are dispatched.
pub struct Core {
    pub member: Member<Responder>,
    pub wal: WalHandle,
    pub peers: Peers,
    pub forwarder: Forwarder,
    pub inbox: queue::Receiver<Message>,
    /// A sender to the core's own inbox, for threads and tasks that it starts later.
    pub inbox_sender: Inbox,
    pub shared: Arc<Shared>,
    pub readers: Readers,
    pub replies: ReplyBatcher,
    pub hub: super::hub::Feed,
    pub flush_jobs: crossbeam_channel::Sender<Box<member::member::FlushJob>>,
    pub clock: Clock,
    pub recorder: MetricsRecorder,
    /// Tracks request activity in order to throttle key index compaction.
    pub activity: ActivityObserver,
    /// How long to sleep after a compaction step, so that network threads can use the CPU. A new
    /// message ends the sleep.
    pub compaction_sleep: Duration,
    /// Writes that are delayed until the backend or apply catches up.
    pub backpressure: Backpressure<(Responder, Principal, Request)>,
    pub first_election: FirstElection,
    /// Feature gate `StopGRPCServiceOnDefrag`: reports NOT_SERVING during defragmentation, so that
    /// load balancers avoid this member.
    pub stop_grpc_on_defrag: bool,
    /// How long a leader waits for its leadership transfer at shutdown.
    pub transfer_timeout_ms: u64,
    /// The `ETCD_VERIFY` checks to run at shutdown.
    pub verify: Verify,
}

impl Core {
    /// Runs the event loop until `Message::Stop`, after first dispatching the `outputs` produced
    /// during startup. A fatal error exits the process, because no response may be sent after it.
    pub fn run(mut self, mut outputs: Vec<Output<Responder>>) {
        // Publish metrics before announcing readiness, because reads can be served before the first
        // loop iteration.
        self.recorder.publish_status(&self.member, &self.shared);
        self.deliver(&mut outputs);
        loop {
            match self.step(&mut outputs) {
                Ok(true) => {}
                Ok(false) => break,
                Err(e) => die(&e),
            }
        }
        if let Err(e) =
            self.transfer_leadership(&mut outputs).and_then(|()| self.wait_for_flush(&mut outputs))
        {
            die(&e);
        }
        self.peers.stop();
        // Drop the inbox, so that further requests fail immediately.
        let Core { member, wal, shared, readers, inbox, verify, .. } = self;
        drop(inbox);
        if let Err(e) =
            wal.into_writer().and_then(|wal| member.stop_and_verify(wal, verify, &mut outputs))
        {
            die(&e);
        }
        for output in outputs {
            if let Output::Reply { responder, result } = output {
                responder.respond(result);
            }
        }
        if verify.any() {
            info!("verification of state and data files successful at shutdown");
        }
        drop(readers);
        shared.leader.send_replace(false);
    }

    /// Transfers leadership at shutdown to the longest-connected voter (etcd `TransferLeadership`),
    /// and forwards the proposals that arrive meanwhile. Gives up after an election timeout,
    /// leaving the peers to hold an election.
    fn transfer_leadership(&mut self, outputs: &mut Vec<Output<Responder>>) -> Result<(), Fatal> {
        let (local_id, _) = self.member.identity();
        let now = self.clock.now_ms();
        let since = self.peers.active_since_ms(now);
        let voters = self
            .member
            .applied()
            .members()
            .into_iter()
            .filter(|m| !m.is_learner && m.id != local_id);
        let connected = voters.filter_map(|m| Some((since.get(&m.id)?, m.id)));
        let Some((_, target_id)) = connected.min().filter(|_| self.member.leader() == local_id)
        else {
            super::events::skipped_leadership_transfer(&self.member);
            return Ok(());
        };
        let request = Request::MoveLeader(pb::MoveLeaderRequest { target_id });
        self.member.call(now, Responder::callback(|_| ()), request);
        self.step_and_deliver(outputs)?;
        while [local_id, 0].contains(&self.member.leader())
            && self.clock.now_ms() < now + self.transfer_timeout_ms
        {
            self.step(outputs)?;
        }
        // Proposals that followers sent during the transfer are now queued for the new leader, and
        // more may be in transit. Stopping the transport would drop them, and their clients would
        // wait for the request timeout. A tenth of the election timeout is one heartbeat interval
        // by default, which etcd requires to cover a round trip.
        let until = self.clock.now_ms() + self.transfer_timeout_ms / 10;
        while self.clock.now_ms() < until {
            self.step(outputs)?;
        }
        Ok(())
    }

    /// Steps the member and dispatches its outputs without waiting for input.
    fn step_and_deliver(&mut self, outputs: &mut Vec<Output<Responder>>) -> Result<(), Fatal> {
        self.step_member()?;
        self.member.take_outputs(outputs);
        self.deliver(outputs);
        Ok(())
    }

    /// Waits for the running flush job at shutdown. Requests that arrive meanwhile fail with
    /// "server stopped".
    fn wait_for_flush(&mut self, outputs: &mut Vec<Output<Responder>>) -> Result<(), Fatal> {
        for (responder, ..) in self.backpressure.drain() {
            responder.respond(Err(api::Error::Stopped));
        }
        // Finish any partially applied entry here, because the event loop has ended.
        self.member.finish_partial_apply()?;
        while self.member.is_flushing() {
            self.send_and_persist()?;
            self.member.take_outputs(outputs);
            let jobs: Vec<_> =
                outputs.extract_if(.., |output| matches!(output, Output::Flush(_))).collect();
            self.deliver(&mut { jobs });
            match self.inbox.recv() {
                Ok(Message::FlushDone(done)) => {
                    self.member.on_flush_done(self.clock.now_ms(), *done)?
                }
                Ok(Message::WalSynced(done)) => self.member.on_wal_synced(*done),
                Ok(Message::Call { responder, .. }) => {
                    responder.respond(Err(api::Error::Stopped));
                }
                Ok(
                    Message::CapturePrev(_)
                    | Message::Versions(_)
                    | Message::Corrupt(_)
                    | Message::Peers
                    | Message::Stop,
                ) => {}
                Err(_) => return Ok(()),
            }
        }
        self.send_and_persist()
    }

    /// Sends peer messages, then submits WAL tasks. This order lets a leader replicate in parallel
    /// with its own WAL sync.
    fn send_and_persist(&mut self) -> Result<(), Fatal> {
        self.peers.send(self.member.take_messages());
        if let Some(done) = self.wal.submit(self.member.take_wal_tasks())? {
            self.member.on_wal_synced(done);
        }
        Ok(())
    }

    /// Steps the member until its remaining work is blocked on other threads or peers.
    fn step_member(&mut self) -> Result<(), Fatal> {
        let started = Instant::now();
        self.recorder.begin_step();
        if let Some(wal) = self.wal.inline() {
            self.member.step_with(wal)?;
            self.recorder.end_step(&self.member, started.elapsed(), true, self.shared.slow_apply);
            // A joining member must respond to the leader even before it has applied the entries
            // that add its peers.
            self.peers.send(self.member.take_messages());
            return Ok(());
        }
        self.member.step()?;
        self.recorder.end_step(&self.member, started.elapsed(), false, self.shared.slow_apply);
        self.send_and_persist()
    }

    fn handle_peer_input(&mut self, input: Input) {
        match input {
            Input::Message(message) => self.receive(message),
            Input::Process { message, ack } => {
                self.receive(message);
                // Ignore the error if the sender has stopped waiting.
                drop(ack.send(Ok(())));
            }
            Input::Unreachable(peer) => self.member.report_unreachable(peer),
            Input::Snapshot { to, arrived } => self.member.report_snapshot(to, arrived),
            Input::Removed => self.on_removed(),
        }
    }

    fn receive(&mut self, message: PeerMessage) {
        if self.backpressure.accepts(&message) {
            self.member.receive(message);
        }
    }

    /// Schedules a shutdown after this member was removed from the cluster. As in Go etcd, a short
    /// delay lets its last messages reach the peers.
    fn on_removed(&self) {
        if self.shared.removed.swap(true, Ordering::AcqRel) {
            return;
        }
        warn!(error = "the member has been permanently removed from the cluster", "server error");
        warn!("data-dir used by this member must be removed");
        let stop = || {
            std::thread::sleep(REMOVED_WAIT);
            if let Err(e) = rustix::process::kill_process(
                rustix::process::getpid(),
                rustix::process::Signal::TERM,
            ) {
                die(&Fatal::new(format!("failed to send SIGTERM to stop the removed member: {e}")));
            }
        };
        if let Err(e) = super::spawn("removed", stop) {
            die(&e);
        }
    }

    /// Updates the transport after a membership change, and moves the WAL to its own thread when
    /// the first peer is added.
    fn on_members_changed(&mut self) {
        let applied = self.member.applied().clone();
        self.peers.sync_members(&applied);
        self.shared.learner.store(self.member.is_learner(), Ordering::Relaxed);
        if self.member.has_peers()
            && let Err(e) = self.wal.spawn_thread(&self.inbox_sender)
        {
            die(&e);
        }
    }

    fn step(&mut self, outputs: &mut Vec<Output<Responder>>) -> Result<bool, Fatal> {
        let sleep = std::mem::take(&mut self.compaction_sleep);
        self.update_flush_backlog();
        self.backpressure.update_apply_backlog(self.member.apply_gap());
        let before = self.clock.now_ms();
        let wait = match self.peers.has_input()
            || self.member.has_backlog()
            || self.backpressure.has_ready(before)
        {
            true => Duration::ZERO,
            false => {
                Duration::from_millis(self.member.next_tick_ms().saturating_sub(before)).max(sleep)
            }
        };
        // Let reads bypass the core only while it is idle. A core that is blocked on its disk must
        // not appear to be serving.
        self.shared.can_read_locally.store(self.member.can_skip_read_index(), Ordering::SeqCst);
        let first = self.inbox.recv_timeout(wait);
        self.shared.can_read_locally.store(false, Ordering::SeqCst);
        let first = match first {
            Ok(message) => Some(message),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return Ok(false),
        };
        if first.is_some() {
            self.shared.activity.record();
        }
        let now = self.clock.now_ms();
        let inputs: Vec<Input> = self.peers.drain().take(BATCH_MAX).collect();
        inputs.into_iter().for_each(|input| self.handle_peer_input(input));
        // Refresh the apply backlog, because a peer message or a WAL sync can commit many entries
        // at once.
        self.backpressure.update_apply_backlog(self.member.apply_gap());
        for message in first.into_iter().chain(self.inbox.try_iter().take(BATCH_MAX)) {
            match message {
                Message::Call { responder, principal, request } => {
                    let weight = backpressure::weight(&request);
                    if let Some((responder, principal, request)) =
                        self.backpressure.admit(now, weight, (responder, principal, request))
                    {
                        self.member.call_as(now, responder, &principal, request);
                    }
                }
                Message::FlushDone(done) => self.member.on_flush_done(now, *done)?,
                Message::CapturePrev(on) => self.member.set_capture_prev(on),
                Message::WalSynced(done) => {
                    self.member.on_wal_synced(*done);
                    self.backpressure.update_apply_backlog(self.member.apply_gap());
                }
                Message::Versions(versions) => self.member.peer_versions(&versions),
                Message::Corrupt(member) => self.member.raise_corrupt(member),
                Message::Peers => {}
                Message::Stop => return Ok(false),
            }
        }
        self.release_delayed_writes(now);
        if self.member.has_peers() && self.member.next_tick_ms() <= now {
            self.member.set_active(self.peers.active_since_ms(now));
            self.member.drop_canceled(Responder::is_abandoned);
        }
        if self.first_election.is_due(now, &self.peers) {
            self.member.advance_election_ticks();
        }
        let compaction_start = self.member.compacts_at(now).then(Instant::now);
        self.member.tick(now);
        if let Some(started) = compaction_start {
            let took = started.elapsed();
            metrics::COMPACTION_PAUSE.observe(took.as_secs_f64() * 1000.0);
            self.compaction_sleep =
                self.activity.core_sleep_time(took, started + took, &self.shared.activity);
        }
        // Update the health status before a client learns that its defragmentation has finished.
        self.update_health();
        // Send the responses that do not depend on the upcoming WAL sync, such as keepalives and
        // rejections.
        self.member.take_outputs(outputs);
        self.deliver(outputs);
        self.step_and_deliver(outputs)?;
        self.hub.resync_if_needed(self.member.applied());
        self.recorder.publish_status(&self.member, &self.shared);
        let leader = self.member.leader();
        self.shared.leader_id.store(leader, Ordering::Relaxed);
        let known = leader != 0;
        self.shared.leader.send_if_modified(|leader| std::mem::replace(leader, known) != known);
        self.update_health();
        Ok(true)
    }

    fn update_flush_backlog(&mut self) {
        let stats = self.member.stats();
        let (new, frozen) = (stats.overlay_bytes, stats.frozen_bytes);
        let defragmenting = self.member.is_defragmenting();
        self.backpressure.update_flush_backlog(new, frozen, defragmenting);
        let is_behind = if defragmenting {
            new > DEFRAG_LAG_BYTES
        } else {
            frozen > 0 && new > FLUSH_LAG_BYTES
        };
        self.shared.flush_lagging.store(is_behind, Ordering::Relaxed);
    }

    /// Submits the delayed writes that backpressure now allows.
    fn release_delayed_writes(&mut self, now: u64) {
        if self.backpressure.is_empty() {
            return;
        }
        self.update_flush_backlog();
        while let Some((responder, principal, request)) = self.backpressure.pop_ready(now) {
            self.member.call_as(now, responder, &principal, request);
        }
    }

    /// Updates the overall gRPC health status.
    fn update_health(&self) {
        let defragmenting = self.stop_grpc_on_defrag && self.member.is_defragmenting();
        let healthy = !defragmenting;
        if self.shared.healthy.send_if_modified(|was| std::mem::replace(was, healthy) != healthy) {
            super::events::grpc_status_changed(defragmenting.then_some("defrag is active"));
        }
    }

    /// Dispatches the member's outputs. Responses go before watch events, because fanning events
    /// out to many watchers occupies the CPU and the network.
    fn deliver(&mut self, outputs: &mut Vec<Output<Responder>>) {
        let (mut published, mut changed) = (Vec::new(), false);
        // Apply token changes first, in their original order, so that a token is known before the
        // published state shows its entry as applied.
        for output in outputs.extract_if(.., |output| matches!(output, Output::Tokens(_))) {
            if let Output::Tokens(change) = output {
                self.shared.auth.apply_token_change(change);
            }
        }
        for output in outputs.drain(..) {
            match output {
                Output::Reply { responder, result } => self.replies.respond(responder, result),
                Output::Read { responder, principal, request } => {
                    let principal =
                        self.shared.auth.reauthenticate(principal, self.member.applied());
                    if let Some((responder, principal, request)) =
                        self.replies.read(responder, principal, request)
                    {
                        self.readers.run(Job::Read { responder, principal, request });
                    }
                }
                // Token changes were handled above.
                Output::Tokens(_) => {}
                Output::Snapshot { responder: Responder::Snapshot(out) } => {
                    let applied = self.member.applied();
                    let version = applied.storage_version().unwrap_or_default().to_owned();
                    drop(out.send(Ok((
                        self.shared.db_snapshots.open(|| applied.db_snapshot()),
                        version,
                    ))));
                }
                Output::Snapshot { responder } => {
                    responder.respond(Err(api::Error::Other("not a snapshot stream".into())))
                }
                Output::Published { applied, changes } => {
                    self.shared.publish(applied.clone());
                    published.push((applied, changes));
                }
                Output::Flush(job) => {
                    if self.flush_jobs.send(job).is_err() {
                        die(&Fatal::new("the backend flush thread exited unexpectedly"));
                    }
                }
                Output::Serving => {
                    if !self.shared.caught_up.swap(true, Ordering::AcqRel) {
                        super::notify_ready();
                    }
                }
                Output::Note(text) => info!("{text}"),
                Output::RaftLog(line) => super::events::raft(&line),
                Output::MembersChanged => changed = true,
                Output::SendSnapshot { message, applied } => {
                    self.peers.send_snapshot(message, &applied)
                }
                Output::Replaced { applied } => {
                    self.shared.publish(applied);
                    self.hub.mark_gap();
                }
                Output::FetchVersions => self.forwarder.fetch_versions(self.inbox_sender.clone()),
                Output::Removed => self.on_removed(),
                // Never forward a forwarded request.
                Output::Forward { responder: responder @ Responder::Callback(_), .. } => {
                    responder.respond(Err(api::Error::NotLeader));
                }
                Output::Forward { responder, principal, request } => {
                    self.forwarder.forward(responder, principal, request)
                }
            }
        }
        self.replies.flush();
        for (applied, changes) in published {
            self.hub.publish(&applied, changes);
        }
        if changed {
            self.on_members_changed();
        }
    }
}

/// Runs the flush thread, which executes flush jobs one at a time.
pub fn run_flusher(
    jobs: &crossbeam_channel::Receiver<Box<member::member::FlushJob>>,
    inbox: &Inbox,
    shared: Arc<Shared>,
) {
    super::memory::use_background_arena();
    let throttle = Throttle::new(shared.clone());
    for job in jobs {
        throttle.begin();
        if job.is_low_priority() {
            throttle.set_weight(LOW_PRIORITY_WEIGHT);
        }
        let (started, commit, kind) = (Instant::now(), job.is_commit(), job.kind());
        let syncs = metrics::COMMIT_WRITE.sum();
        metrics::DEFRAG_INFLIGHT.set(i64::from(kind == JobKind::Defragment));
        metrics::SNAPSHOT_APPLY.set(i64::from(kind == JobKind::Install));
        let yield_hook = |bytes| {
            if !shared.flush_lagging.load(Ordering::Relaxed) {
                throttle.step(bytes);
            }
        };
        match job.run(&yield_hook) {
            Ok(done) => {
                let took = started.elapsed().as_secs_f64();
                shared.db_snapshots.committed();
                metrics::DEFRAG_INFLIGHT.set(0);
                metrics::SNAPSHOT_APPLY.set(0);
                match kind {
                    JobKind::Defragment => metrics::DEFRAG.observe(took),
                    JobKind::Flush if commit => {
                        metrics::BACKEND_COMMIT.observe(took);
                        metrics::COMMIT_SPILL
                            .observe((took - (metrics::COMMIT_WRITE.sum() - syncs)).max(0.0));
                    }
                    JobKind::Flush | JobKind::Install => {}
                }
                if inbox.send(Message::FlushDone(Box::new(done))).is_err() {
                    return;
                }
            }
            Err(e) => die(&e),
        }
    }
}

/// Logs a disk failure or corruption and exits the process, without responding to clients or
/// retrying.
pub fn die(e: &Fatal) -> ! {
    super::events::with_backend_path(
        LogRecord::new(Level::Fatal, "stopping member after a fatal error")
            .with_str("error", &e.to_string()),
    )
    .log();
    std::process::exit(1);
}
