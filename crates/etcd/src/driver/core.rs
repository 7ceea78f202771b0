//! The core thread, which runs the `Member` state machine and applies entries. All replicated decisions are made here. Requests that arrive during one WAL sync share the next one.

use super::brake::{self, Brake};
use super::courtesy::{Courtesy, Seen};
use super::first_election::FirstElection;
use super::forward::Forwarder;
use super::log::Log;
use super::meter::Meter;
use super::peers::{Input, Peers};
use super::post::Post;
use super::readers::{Job, Readers};
use super::{Clock, Inbox, Shared, Ticket, queue};
use crate::logging::{Level, Note};
use api::pb::etcdserverpb as pb;
use api::raft::Message as PeerMessage;
use rpc::metrics;
use server::member::{JobKind, Verify};
use server::{Fatal, Logged, Member, Output, Request, Who};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Maximum number of requests dequeued per event loop iteration: enough for efficient group commit, but few enough to keep ticks on time.
const BATCH_MAX: usize = 4096;
/// Bytes of new changes above which a running flush is no longer throttled, because throttling would only stall writes later. A typical flush is 4 MiB.
const BEHIND: usize = 16 << 20;
/// Bytes of new changes above which a running defragmentation is no longer throttled. It blocks flushes, and writes are rejected at 512 MiB.
const DEFRAGMENTS_BEHIND: usize = 128 << 20;
/// Factor by which a low-priority compaction pass is charged against the background CPU share. With the full share on one busy CPU, put p99 latency was 20% above the baseline.
const LEISURE_WEIGHT: u32 = 2;
/// How long a member keeps running after it is removed from the cluster.
const REMOVED_WAIT: Duration = Duration::from_secs(1);

/// A message to the core thread.
#[derive(Debug)]
pub enum Message {
    Call {
        ticket: Ticket,
        who: Who,
        request: server::Request,
    },
    Checkpointed(Box<server::member::CheckpointDone>),
    /// The WAL thread finished a batch of tasks.
    Logged(Box<Logged>),
    /// The server versions that the peers reported.
    Versions(BTreeMap<u64, Option<String>>),
    /// Wakes the core thread because its separate peer queue has input.
    Peers,
    /// Raise the CORRUPT alarm for this member ID, which is 0 if the corrupt member cannot be identified.
    Corrupt(u64),
    CapturePrev(bool),
    Stop,
}

/// The core thread's state: the member, and the channels to which its outputs are dispatched.
pub struct Core {
    pub member: Member<Ticket>,
    pub log: Log,
    pub peers: Peers,
    pub forwarder: Forwarder,
    pub inbox: queue::Receiver<Message>,
    /// A sender to the core's own inbox, for threads and tasks that it starts later.
    pub own: Inbox,
    pub shared: Arc<Shared>,
    pub readers: Readers,
    pub post: Post,
    pub hub: super::hub::Feed,
    pub checkpointer: crossbeam_channel::Sender<Box<server::member::CheckpointJob>>,
    pub clock: Clock,
    pub meter: Meter,
    /// Tracks request activity in order to throttle key index compaction.
    pub seen: Seen,
    /// How long to sleep after a compaction step, so that network threads can use the CPU. A new message ends the sleep.
    pub nap: Duration,
    /// Writes that are delayed until the backend or apply catches up.
    pub brake: Brake<(Ticket, Who, Request)>,
    pub first_election: FirstElection,
    /// Feature gate `StopGRPCServiceOnDefrag`: reports NOT_SERVING during defragmentation, so that load balancers avoid this member.
    pub ill_while_defragmenting: bool,
    /// How long a leader waits for its leadership transfer at shutdown.
    pub hand_over_ms: u64,
    /// The `ETCD_VERIFY` checks to run at shutdown.
    pub verify: Verify,
}

impl Core {
    /// Runs the event loop until `Message::Stop`, after first dispatching the `outputs` produced during startup. A fatal error exits the process, because no response may be sent after it.
    pub fn run(mut self, mut outputs: Vec<Output<Ticket>>) {
        // Publish metrics before announcing readiness, because reads can be served before the first loop iteration.
        self.meter.stand(&self.member, &self.shared);
        self.deliver(&mut outputs);
        loop {
            match self.step(&mut outputs) {
                Ok(true) => {}
                Ok(false) => break,
                Err(e) => die(&e),
            }
        }
        if let Err(e) = self.hand_over(&mut outputs).and_then(|()| self.last_job(&mut outputs)) {
            die(&e);
        }
        self.peers.stop();
        // Drop the inbox, so that further requests fail immediately.
        let Core { member, log, shared, readers, inbox, verify, .. } = self;
        drop(inbox);
        if let Err(e) = log.rejoin().and_then(|log| member.stop_and_verify(log, verify, &mut outputs)) {
            die(&e);
        }
        for output in outputs {
            if let Output::Reply { ticket, result } = output {
                ticket.answer(result);
            }
        }
        if verify.any() {
            info!("verification of state and data files successful at shutdown");
        }
        drop(readers);
        shared.leader.send_replace(false);
    }

    /// Transfers leadership at shutdown to the longest-connected voter (etcd `TransferLeadership`), and forwards the proposals that arrive meanwhile. Gives up after an election timeout, leaving the peers to hold an election.
    fn hand_over(&mut self, outputs: &mut Vec<Output<Ticket>>) -> Result<(), Fatal> {
        let (own, _) = self.member.identity();
        let now = self.clock.now_ms();
        let since = self.peers.active_since_ms(now);
        let voters = self.member.applied().members().into_iter().filter(|m| !m.is_learner && m.id != own);
        let connected = voters.filter_map(|m| Some((since.get(&m.id)?, m.id)));
        let Some((_, target_id)) = connected.min().filter(|_| self.member.leader() == own) else {
            super::events::skipped_leadership_transfer(&self.member);
            return Ok(());
        };
        let request = Request::MoveLeader(pb::MoveLeaderRequest { target_id });
        self.member.call(now, Ticket::then(|_| ()), request);
        self.deliver_now(outputs)?;
        while [own, 0].contains(&self.member.leader()) && self.clock.now_ms() < now + self.hand_over_ms {
            self.step(outputs)?;
        }
        // Proposals that followers sent during the transfer are now queued for the new leader, and more may be in transit.
        // Stopping the transport would drop them, and their clients would wait for the request timeout. A tenth of the
        // election timeout is one heartbeat interval by default, which etcd requires to cover a round trip.
        let until = self.clock.now_ms() + self.hand_over_ms / 10;
        while self.clock.now_ms() < until {
            self.step(outputs)?;
        }
        Ok(())
    }

    /// Steps the member and dispatches its outputs without waiting for input.
    fn deliver_now(&mut self, outputs: &mut Vec<Output<Ticket>>) -> Result<(), Fatal> {
        self.work()?;
        self.member.take_outputs(outputs);
        self.deliver(outputs);
        Ok(())
    }

    /// Waits for the running flush job at shutdown. Requests that arrive meanwhile fail with "server stopped".
    fn last_job(&mut self, outputs: &mut Vec<Output<Ticket>>) -> Result<(), Fatal> {
        for (ticket, ..) in self.brake.end() {
            ticket.answer(Err(api::Error::Stopped));
        }
        // Finish any partially applied entry here, because the event loop has ended.
        self.member.apply_whole()?;
        while self.member.checkpoint_runs() {
            self.write()?;
            self.member.take_outputs(outputs);
            let jobs: Vec<_> = outputs.extract_if(.., |output| matches!(output, Output::Checkpoint(_))).collect();
            self.deliver(&mut { jobs });
            match self.inbox.recv() {
                Ok(Message::Checkpointed(done)) => self.member.checkpointed(self.clock.now_ms(), *done)?,
                Ok(Message::Logged(done)) => self.member.logged(*done),
                Ok(Message::Call { ticket, .. }) => {
                    ticket.answer(Err(api::Error::Stopped));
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
        self.write()
    }

    /// Sends peer messages, then submits WAL tasks. This order lets a leader replicate in parallel with its own WAL sync.
    fn write(&mut self) -> Result<(), Fatal> {
        self.peers.send(self.member.take_messages());
        if let Some(done) = self.log.take(self.member.take_log_tasks())? {
            self.member.logged(done);
        }
        Ok(())
    }

    /// Steps the member until its remaining work is blocked on other threads or peers.
    fn work(&mut self) -> Result<(), Fatal> {
        let begun = Instant::now();
        self.meter.begin();
        if let Some(log) = self.log.here() {
            self.member.turn_with(log)?;
            self.meter.turned(&self.member, begun.elapsed(), true, self.shared.slow_apply);
            // A joining member must respond to the leader even before it has applied the entries that add its peers.
            self.peers.send(self.member.take_messages());
            return Ok(());
        }
        self.member.turn()?;
        self.meter.turned(&self.member, begun.elapsed(), false, self.shared.slow_apply);
        self.write()
    }

    fn hear(&mut self, input: Input) {
        match input {
            Input::Message(message) => self.receive(message),
            Input::Process { message, taken } => {
                self.receive(message);
                // Ignore the error if the sender has stopped waiting.
                drop(taken.send(Ok(())));
            }
            Input::Unreachable(peer) => self.member.report_unreachable(peer),
            Input::Snapshot { to, arrived } => self.member.report_snapshot(to, arrived),
            Input::Removed => self.removed(),
        }
    }

    fn receive(&mut self, message: PeerMessage) {
        if self.brake.takes(&message) {
            self.member.receive(message);
        }
    }

    /// Schedules a shutdown after this member was removed from the cluster. As in Go etcd, a short delay lets its last messages reach the peers.
    fn removed(&self) {
        if self.shared.removed.swap(true, Ordering::AcqRel) {
            return;
        }
        warn!(error = "the member has been permanently removed from the cluster", "server error");
        warn!("data-dir used by this member must be removed");
        let stop = || {
            std::thread::sleep(REMOVED_WAIT);
            if let Err(e) = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM) {
                die(&Fatal::new(format!("failed to send SIGTERM to stop the removed member: {e}")));
            }
        };
        if let Err(e) = super::spawn("removed", stop) {
            die(&e);
        }
    }

    /// Updates the transport after a membership change, and moves the WAL to its own thread when the first peer is added.
    fn follow_members(&mut self) {
        let applied = self.member.applied().clone();
        self.peers.follow(&applied);
        self.shared.learner.store(self.member.is_learner(), Ordering::Relaxed);
        if self.member.has_peers()
            && let Err(e) = self.log.part(&self.own)
        {
            die(&e);
        }
    }

    fn step(&mut self, outputs: &mut Vec<Output<Ticket>>) -> Result<bool, Fatal> {
        let nap = std::mem::take(&mut self.nap);
        self.look_at_the_page_store();
        self.brake.look_at_apply(self.member.apply_gap());
        let before = self.clock.now_ms();
        let wait = match self.peers.are_waiting() || self.member.has_backlog() || self.brake.has_next(before) {
            true => Duration::ZERO,
            false => Duration::from_millis(self.member.next_tick_ms().saturating_sub(before)).max(nap),
        };
        // Let reads bypass the core only while it is idle. A core that is blocked on its disk must not appear to be serving.
        self.shared.at_rest.store(self.member.is_alone_and_current(), Ordering::SeqCst);
        let first = self.inbox.recv_timeout(wait);
        self.shared.at_rest.store(false, Ordering::SeqCst);
        let first = match first {
            Ok(message) => Some(message),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return Ok(false),
        };
        if first.is_some() {
            self.shared.calls.count();
        }
        let now = self.clock.now_ms();
        let inputs: Vec<Input> = self.peers.take().take(BATCH_MAX).collect();
        inputs.into_iter().for_each(|input| self.hear(input));
        // Refresh the apply backlog, because a peer message or a WAL sync can commit many entries at once.
        self.brake.look_at_apply(self.member.apply_gap());
        for message in first.into_iter().chain(self.inbox.try_iter().take(BATCH_MAX)) {
            match message {
                Message::Call { ticket, who, request } => {
                    let weight = brake::weight(&request);
                    if let Some((ticket, who, request)) = self.brake.pass(now, weight, (ticket, who, request)) {
                        self.member.call_as(now, ticket, &who, request);
                    }
                }
                Message::Checkpointed(done) => self.member.checkpointed(now, *done)?,
                Message::CapturePrev(on) => self.member.set_capture_prev(on),
                Message::Logged(done) => {
                    self.member.logged(*done);
                    self.brake.look_at_apply(self.member.apply_gap());
                }
                Message::Versions(versions) => self.member.peer_versions(&versions),
                Message::Corrupt(member) => self.member.raise_corrupt(member),
                Message::Peers => {}
                Message::Stop => return Ok(false),
            }
        }
        self.let_go_on(now);
        if self.member.has_peers() && self.member.next_tick_ms() <= now {
            self.member.set_active(self.peers.active_since_ms(now));
            self.member.drop_canceled(Ticket::is_abandoned);
        }
        if self.first_election.is_due(now, &self.peers) {
            self.member.hasten_election();
        }
        let compacts = self.member.compacts_at(now).then(Instant::now);
        self.member.tick(now);
        if let Some(begun) = compacts {
            let took = begun.elapsed();
            metrics::COMPACTION_PAUSE.observe(took.as_secs_f64() * 1000.0);
            self.nap = self.seen.nap_of_the_core(took, begun + took, &self.shared.calls);
        }
        // Update the health status before a client learns that its defragmentation has finished.
        self.tell_health();
        // Send the responses that do not depend on the upcoming WAL sync, such as keepalives and rejections.
        self.member.take_outputs(outputs);
        self.deliver(outputs);
        self.deliver_now(outputs)?;
        self.hub.mend(self.member.applied());
        self.meter.stand(&self.member, &self.shared);
        let leader = self.member.leader();
        self.shared.leader_id.store(leader, Ordering::Relaxed);
        let known = leader != 0;
        self.shared.leader.send_if_modified(|leader| std::mem::replace(leader, known) != known);
        self.tell_health();
        Ok(true)
    }

    fn look_at_the_page_store(&mut self) {
        let figures = self.member.figures();
        let (new, frozen) = (figures.overlay_bytes, figures.frozen_bytes);
        let defragments = self.member.is_defragmenting();
        self.brake.look(new, frozen, defragments);
        let is_behind = if defragments { new > DEFRAGMENTS_BEHIND } else { frozen > 0 && new > BEHIND };
        self.shared.is_behind.store(is_behind, Ordering::Relaxed);
    }

    /// Submits the delayed writes that backpressure now allows.
    fn let_go_on(&mut self, now: u64) {
        if self.brake.holds_none() {
            return;
        }
        self.look_at_the_page_store();
        while let Some((ticket, who, request)) = self.brake.next(now) {
            self.member.call_as(now, ticket, &who, request);
        }
    }

    /// Updates the overall gRPC health status.
    fn tell_health(&self) {
        let defragments = self.ill_while_defragmenting && self.member.is_defragmenting();
        let healthy = !defragments;
        if self.shared.healthy.send_if_modified(|was| std::mem::replace(was, healthy) != healthy) {
            super::events::grpc_status_changed(defragments.then_some("defrag is active"));
        }
    }

    /// Dispatches the member's outputs. Responses go before watch events, because fanning events out to many watchers occupies the CPU and the network.
    fn deliver(&mut self, outputs: &mut Vec<Output<Ticket>>) {
        let (mut published, mut changed) = (Vec::new(), false);
        // Apply token changes first, in their original order, so that a token is known before the published state shows its entry as applied.
        for output in outputs.extract_if(.., |output| matches!(output, Output::Tokens(_))) {
            if let Output::Tokens(change) = output {
                self.shared.auth.change(change);
            }
        }
        for output in outputs.drain(..) {
            match output {
                Output::Reply { ticket, result } => self.post.answer(ticket, result),
                Output::Read { ticket, who, request } => {
                    let who = self.shared.auth.judge_again(who, self.member.applied());
                    if let Some((ticket, who, request)) = self.post.read(ticket, who, request) {
                        self.readers.run(Job::Read { ticket, who, request });
                    }
                }
                // Token changes were handled above.
                Output::Tokens(_) => {}
                Output::Snapshot { ticket: Ticket::Image(out) } => {
                    let applied = self.member.applied();
                    let version = applied.storage_version().unwrap_or_default().to_owned();
                    drop(out.send(Ok((self.shared.images.open(|| applied.image()), version))));
                }
                Output::Snapshot { ticket } => ticket.answer(Err(api::Error::Other("not a snapshot stream".into()))),
                Output::Published { applied, changes } => {
                    self.shared.publish(applied.clone());
                    published.push((applied, changes));
                }
                Output::Checkpoint(job) => {
                    if self.checkpointer.send(job).is_err() {
                        die(&Fatal::new("the backend flush thread exited unexpectedly"));
                    }
                }
                Output::Serving => {
                    if !self.shared.caught_up.swap(true, Ordering::AcqRel) {
                        super::ready();
                    }
                }
                Output::Note(text) => info!("{text}"),
                Output::RaftLog(line) => super::events::raft(&line),
                Output::MembersChanged => changed = true,
                Output::SendSnapshot { message, applied } => self.peers.send_snapshot(message, &applied),
                Output::Replaced { applied } => {
                    self.shared.publish(applied);
                    self.hub.lose();
                }
                Output::AskVersions => self.forwarder.ask_versions(self.own.clone()),
                Output::Removed => self.removed(),
                // Never forward a forwarded request.
                Output::Forward { ticket: ticket @ Ticket::Then(_), .. } => {
                    ticket.answer(Err(api::Error::NotLeader));
                }
                Output::Forward { ticket, who, request } => self.forwarder.run(ticket, who, request),
            }
        }
        self.post.send();
        for (applied, changes) in published {
            self.hub.publish(&applied, changes);
        }
        if changed {
            self.follow_members();
        }
    }
}

/// Runs the flush thread, which executes flush jobs one at a time.
pub fn checkpointer(
    jobs: &crossbeam_channel::Receiver<Box<server::member::CheckpointJob>>,
    inbox: &Inbox,
    shared: Arc<Shared>,
) {
    super::memory::keep_for_long_work();
    let courtesy = Courtesy::new(shared.clone());
    for job in jobs {
        courtesy.begin();
        if job.is_at_leisure() {
            courtesy.weigh(LEISURE_WEIGHT);
        }
        let (begun, commit, kind) = (Instant::now(), job.is_commit(), job.kind());
        let syncs = metrics::COMMIT_WRITE.sum();
        metrics::DEFRAG_INFLIGHT.set(i64::from(kind == JobKind::Defragment));
        metrics::SNAPSHOT_APPLY.set(i64::from(kind == JobKind::Install));
        let pace = |bytes| {
            if !shared.is_behind.load(Ordering::Relaxed) {
                courtesy.step(bytes);
            }
        };
        match job.run(&pace) {
            Ok(done) => {
                let took = begun.elapsed().as_secs_f64();
                shared.images.committed();
                metrics::DEFRAG_INFLIGHT.set(0);
                metrics::SNAPSHOT_APPLY.set(0);
                match kind {
                    JobKind::Defragment => metrics::DEFRAG.observe(took),
                    JobKind::Checkpoint if commit => {
                        metrics::BACKEND_COMMIT.observe(took);
                        metrics::COMMIT_SPILL.observe((took - (metrics::COMMIT_WRITE.sum() - syncs)).max(0.0));
                    }
                    JobKind::Checkpoint | JobKind::Install => {}
                }
                if inbox.send(Message::Checkpointed(Box::new(done))).is_err() {
                    return;
                }
            }
            Err(e) => die(&e),
        }
    }
}

/// Logs a disk failure or corruption and exits the process, without responding to clients or retrying.
pub fn die(e: &Fatal) -> ! {
    super::events::with_backend_path(Note::new(Level::Fatal, "stopping member after a fatal error").text("error", &e.to_string())).log();
    std::process::exit(1);
}
