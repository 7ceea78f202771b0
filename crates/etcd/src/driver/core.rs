//! The core's thread: member, log and apply, inline. It alone decides; everything that queued while the last sync
//! ran goes through the next one together.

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

/// Requests taken between two turns: enough for a good group commit, few enough to keep ticks on time.
const BATCH_MAX: usize = 4096;
/// Changes that came while a checkpoint is written, from which on it does not give way to calls: giving way would make the
/// calls wait for it later. Bytes; a checkpoint of the usual size has 4 MiB.
const BEHIND: usize = 16 << 20;
/// The same of a defragmentation, which keeps checkpoints waiting: at 512 MiB writes are refused.
const DEFRAGMENTS_BEHIND: usize = 128 << 20;
/// What a compaction's sweep counts against the share of long work, where it has time. With the whole share, on one busy processor,
/// the p99 of puts was a fifth above that of the calm.
const LEISURE_WEIGHT: u32 = 2;
/// How long a member that was removed still runs.
const REMOVED_WAIT: Duration = Duration::from_secs(1);

/// What the core's thread is told.
#[derive(Debug)]
pub enum Message {
    Call {
        ticket: Ticket,
        who: Who,
        request: server::Request,
    },
    Checkpointed(Box<server::member::CheckpointDone>),
    /// The log's writer did what it was given.
    Logged(Box<Logged>),
    /// What the other members say their versions are.
    Versions(BTreeMap<u64, Option<String>>),
    /// Peers have something; it is in their own queue.
    Peers,
    /// This member's data differs from the others'; 0 when it is not known whose does.
    Corrupt(u64),
    CapturePrev(bool),
    Stop,
}

/// Where outputs go.
pub struct Core {
    pub member: Member<Ticket>,
    pub log: Log,
    pub peers: Peers,
    pub forwarder: Forwarder,
    pub inbox: queue::Receiver<Message>,
    /// To itself: for what gets a thread later.
    pub own: Inbox,
    pub shared: Arc<Shared>,
    pub readers: Readers,
    pub post: Post,
    pub hub: super::hub::Feed,
    pub checkpointer: crossbeam_channel::Sender<Box<server::member::CheckpointJob>>,
    pub clock: Clock,
    pub meter: Meter,
    /// Of calls, by a compaction.
    pub seen: Seen,
    /// After a step of a compaction, unless something comes: the network may want this processor.
    pub nap: Duration,
    /// Writes that wait for the page store, or for apply.
    pub brake: Brake<(Ticket, Who, Request)>,
    pub first_election: FirstElection,
    /// Gate `StopGRPCServiceOnDefrag`: a member that defragments asks balancers to send others elsewhere.
    pub ill_while_defragmenting: bool,
    /// How long a leader that stops waits for its successor.
    pub hand_over_ms: u64,
    /// What is looked at before it ends.
    pub verify: Verify,
}

impl Core {
    /// Runs until told to stop, beginning with what came out before the threads stood. A fatal error ends the process:
    /// nothing may be answered after it.
    pub fn run(mut self, mut outputs: Vec<Output<Ticket>>) {
        // Metrics are right when the member is said to be ready: reads may be served without a first round here.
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
        // Who puts something in now is told that nobody takes it.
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
            info!("verification of the state and of its files successful at the end");
        }
        drop(readers);
        shared.leader.send_replace(false);
    }

    /// A leader that stops names its successor, the voter that it has been connected to for longest (etcd
    /// `TransferLeadership`), and works on until that one leads, or for an election timeout: then the others find one. What
    /// came meanwhile is the successor's.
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

    /// Works and delivers without waiting for anything to come.
    fn deliver_now(&mut self, outputs: &mut Vec<Output<Ticket>>) -> Result<(), Fatal> {
        self.work()?;
        self.member.take_outputs(outputs);
        self.deliver(outputs);
        Ok(())
    }

    /// Waits for the checkpoint that is being written; whoever asks meanwhile is told that the server stopped.
    fn last_job(&mut self, outputs: &mut Vec<Output<Ticket>>) -> Result<(), Fatal> {
        for (ticket, ..) in self.brake.end() {
            ticket.answer(Err(api::Error::Stopped));
        }
        // No turn will.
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

    /// Sends what peers are to be sent, and hands over what is to be logged. A leader's messages go first: they leave while
    /// its own log is being synced.
    fn write(&mut self) -> Result<(), Fatal> {
        self.peers.send(self.member.take_messages());
        if let Some(done) = self.log.take(self.member.take_log_tasks())? {
            self.member.logged(done);
        }
        Ok(())
    }

    /// Works until nothing is left that does not wait for others.
    fn work(&mut self) -> Result<(), Fatal> {
        let begun = Instant::now();
        self.meter.begin();
        if let Some(log) = self.log.here() {
            self.member.turn_with(log)?;
            self.meter.turned(&self.member, begun.elapsed(), true, self.shared.slow_apply);
            // Who joins answers a leader before its log says that there is one.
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
                // A sender that went away is fine.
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

    /// This member was removed from its cluster: it stops, but not before its peers have heard what it had to say (etcd
    /// waits as long).
    fn removed(&self) {
        if self.shared.removed.swap(true, Ordering::AcqRel) {
            return;
        }
        warn!(error = "the member has been permanently removed from the cluster", "server error");
        warn!("data-dir used by this member must be removed");
        let stop = || {
            std::thread::sleep(REMOVED_WAIT);
            if let Err(e) = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM) {
                die(&Fatal::new(format!("the removed member can't stop itself: {e}")));
            }
        };
        if let Err(e) = super::spawn("removed", stop) {
            die(&e);
        }
    }

    /// Whoever came, went or moved: the transport follows, and the log gets its own thread when the first peer comes.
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
        // Only while it waits: a core that hangs on its disk must not seem to serve.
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
        // What peers and the log's writer say may commit many entries at once.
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
        // Before somebody is told that a defragmentation is over.
        self.tell_health();
        // Keepalives, refusals and the like rest on nothing that this turn makes durable.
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

    /// Writes that need not wait any longer.
    fn let_go_on(&mut self, now: u64) {
        if self.brake.holds_none() {
            return;
        }
        self.look_at_the_page_store();
        while let Some((ticket, who, request)) = self.brake.next(now) {
            self.member.call_as(now, ticket, &who, request);
        }
    }

    /// gRPC health of service "".
    fn tell_health(&self) {
        let defragments = self.ill_while_defragmenting && self.member.is_defragmenting();
        let healthy = !defragments;
        if self.shared.healthy.send_if_modified(|was| std::mem::replace(was, healthy) != healthy) {
            super::events::grpc_status_changed(defragments.then_some("defrag is active"));
        }
    }

    /// Answers go first: the hub's thread, once woken, takes processor and network for as long as there are watchers.
    fn deliver(&mut self, outputs: &mut Vec<Output<Ticket>>) {
        let (mut published, mut changed) = (Vec::new(), false);
        // A token is known before the state that shows its entry applied; what ends tokens stays where it was among them.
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
                // They went first.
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
                        die(&Fatal::new("the checkpointer's thread ended"));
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
                // Who asks for a peer has asked the wrong one.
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

/// The thread that writes checkpoints, one at a time.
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

/// The disk failed, or state is corrupt: no reply, no retry.
pub fn die(e: &Fatal) -> ! {
    super::events::with_backend_path(Note::new(Level::Fatal, "the member stops").text("error", &e.to_string())).log();
    std::process::exit(1);
}
