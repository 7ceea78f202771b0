//! The cluster simulation's event loop, which runs member steps, disk syncs and message delivery.

use super::backups::Backups;
use super::checks::leases::LeaseChecker;
use super::checks::raft::RaftChecker;
use super::checks::read_index::Confirmations;
use super::checks::writes::is_ambiguous;
use super::checks::{index, state};
use super::clients::PendingCall;
use super::hangs::{Obstacles, Writers};
use super::history::History;
use super::incoming::Transfer;
use super::joiners::Joiners;
use super::liveness::Probes;
use super::net::Net;
use super::node::{Effects, Input, Node, Process, Responder, initial_member, peer_url};
use super::plan::{LeaderFault, Plan};
use super::priorities::PriorityChecker;
use super::queue::Queue;
use super::tenants::Tenants;
use super::{Report, Trace};
use crate::ops::TXN_OPS_MAX;
use crate::rng::Rng;
use crate::streams::{Client, PublishedState, Streams};
use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId};
use disk::Crash;
use member::{
    ApplyJob, Call, Fatal, FlushDone, ForwardAttempt, JobKind, Output, Principal, Request, Stall,
    WalTask,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use store::Applied;

/// A scheduled event. Events for a process start with its member ID and incarnation, and are
/// ignored if that process has exited.
#[derive(Debug)]
pub enum Event {
    /// The member handles its queued inputs and runs `Member::step`. The fields are the member ID
    /// and the process incarnation.
    Wake(u64, u64),
    /// A `Member::step` ends in simulated time, and its messages, WAL tasks and responses are
    /// released.
    StepDone(u64, u64, Box<Effects>),
    /// A leader reads entries for a follower from its WAL.
    ReadLog(u64, u64, Box<member::LogReadJob>),
    /// The WAL writer completes a sync.
    Synced(u64, u64),
    /// The flush thread runs its pending backend job.
    Flush(u64, u64),
    /// A backend job completes, and the member is notified.
    FlushDone(u64, u64, Box<FlushDone>),
    /// The next chunk of a database snapshot is sent to a client.
    DbSnapshotChunk(u64, u64),
    /// A queued read starts, or a slow one completes. The third field is the call ID.
    Read(u64, u64, u64),
    /// A member takes the next step in receiving the leader's database snapshot.
    Transfer(u64, u64, Box<Transfer>),
    Arrive(u64, Box<Packet>),
    /// A machine boots. The `Crash` mode determines which unsynced data was lost.
    Restart(u64, Crash),
    /// The watch hub or one of its clients performs a random action.
    Watch(u64, u64),
    /// The apply thread finishes its job.
    Apply(u64, u64),
    /// A client sends a random request.
    ClientRequest,
    /// The operator takes the next step in replacing a corrupted member.
    Replace(u64),
    /// The process of a removed member exits.
    Exit(u64),
    /// The operator requests a membership change.
    Operate,
    /// The machines without data take their next step toward joining the cluster.
    Joiners,
    /// A replica takes its next step toward joining the cluster.
    JoinReplica,
    /// A random fault is injected.
    Fault,
    /// The preferred member fails if it leads.
    FailLeader(LeaderFault),
    RestoreLinks,
    /// A full-disk fault ends.
    FreeDiskSpace(u64),
}

/// A message in flight to a member.
#[derive(Debug)]
pub enum Packet {
    /// A raft message and its send time, which determines whether a broken stream drops it.
    Raft(Message, u64),
    /// A raft snapshot message and the contents of its database snapshot.
    DbSnapshot(Message, Vec<u8>),
    /// A forwarded request that only the leader can serve.
    Request(Responder, Request),
    /// An input from the member's own transport, such as an unreachable peer. It is dropped unless
    /// the first field is the incarnation (start count) of the running process, or
    /// [`ANY_INCARNATION`].
    Local(u64, Input),
}

/// Addresses a [`Packet::Local`] to whichever process is running when it arrives.
pub(super) const ANY_INCARNATION: u64 = 0;

/// Upper bound on the duration of a member's step, including the wait before it starts.
pub(super) const MAX_STEP_US: u64 = 50_000;

/// Time after which a sender gives up on a connection that accepts no more data.
const WRITE_TIMEOUT_US: u64 = 5_000_000;

/// Mixed into cluster seeds, so that they yield different random numbers than single-member seeds.
pub(super) const SALT: u64 = 0x636c_7573_7465_7273;

/// Maximum number of inputs queued for a member's core. Further raft messages are dropped.
const INBOX_MAX: usize = 4096;

/// Maximum number of events in a run, about 50 times the typical count. Without it, an endless
/// message exchange over duplicating links would hang the simulator instead of being reported.
const EVENTS_MAX: u64 = 3_000_000;

pub struct World {
    pub(super) rng: Rng,
    pub(super) plan: Plan,
    pub(super) queue: Queue<Event>,
    pub(super) net: Net,
    pub(super) nodes: BTreeMap<u64, Node>,
    /// Members that have been removed and shut down.
    pub(super) retired: BTreeSet<u64>,
    /// Members that have applied their own removal. They run until their [`Event::Exit`].
    pub(super) exiting: BTreeSet<u64>,
    /// The highest applied index that any member has published, and the member list at that index.
    pub(super) members: (u64, Vec<pb::Member>),
    pub(super) joiners: Joiners,
    /// The learners whose promotion the operator has requested.
    pub(super) requested_promotions: BTreeSet<u64>,
    pub(super) backups: Backups,
    pub(super) tenants: Tenants,
    pub(super) obstacles: Obstacles,
    pub(super) writers: Writers,
    pub(super) history: History,
    pub(super) raft_checker: RaftChecker,
    pub(super) priority_checker: PriorityChecker,
    pub(super) confirmations: Confirmations,
    /// Time of the last leader election or member start, either of which may have restarted lease
    /// timers.
    pub(super) leases_reset_us: u64,
    pub(super) lease_checker: LeaseChecker,
    pub(super) calls: BTreeMap<u64, PendingCall>,
    pub(super) next_call: u64,
    /// Highest log index that any client has observed.
    pub(super) observed_index: u64,
    /// Time at which each revision was first applied.
    pub(super) revision_times_us: Vec<u64>,
    pub(super) probes: Probes,
    /// Whether the liveness phase has begun, in which no faults are injected.
    pub(super) liveness_phase: bool,
    pub(super) liveness_since_us: u64,
    pub(super) report: Report,
    pub(super) trace: Trace,
}

impl World {
    pub fn new(seed: u64, trace: Trace, configure: impl FnOnce(&mut Plan)) -> World {
        let mut rng = Rng::new(seed ^ SALT);
        let mut plan = Plan::random(&mut rng);
        configure(&mut plan);

        // Without page checksums to detect it, a member with damaged data would upload that data.
        plan.backups =
            seed % 3 == 1 && !plan.self_healing && !plan.faults.contains(&super::Fault::Rot);
        plan.backups |= plan.tenants;
        plan.backups &= !plan.hangs;

        let net = Net::new(&plan);
        let lease_checker = LeaseChecker::new(plan.drift_ppm);
        let mut world = World {
            rng,
            plan,
            queue: Queue::default(),
            net,
            nodes: BTreeMap::new(),
            retired: BTreeSet::new(),
            exiting: BTreeSet::new(),
            members: (0, Vec::new()),
            joiners: Joiners::default(),
            requested_promotions: BTreeSet::new(),
            backups: Backups::new(seed),
            tenants: Tenants::default(),
            obstacles: Obstacles::default(),
            writers: Writers::new(),
            history: History::default(),
            raft_checker: RaftChecker::default(),
            priority_checker: PriorityChecker::default(),
            confirmations: Confirmations::default(),
            leases_reset_us: 0,
            lease_checker,
            calls: BTreeMap::new(),
            next_call: 1,
            observed_index: 0,
            revision_times_us: Vec::new(),
            probes: Probes::default(),
            liveness_phase: false,
            liveness_since_us: 0,
            report: Report::default(),
            trace,
        };

        world.bootstrap();
        world
    }

    /// Creates the initial members and schedules their staggered starts.
    fn bootstrap(&mut self) {
        let plan = self.plan.clone();
        self.log_event(|| format!("{plan:?}"));

        // Use large, unordered IDs like real ones. Peer URLs derive from the IDs and must be
        // unique, because a member with a duplicate URL would be rejected (found by seed 9545).
        let mut urls = BTreeSet::new();
        let mut ids = Vec::new();
        while ids.len() < plan.members as usize {
            let id = self.rng.next_u64() | 1;
            let is_unique = urls.insert(peer_url(id));
            if is_unique {
                ids.push(id);
            }
        }
        let initial_members: Vec<_> = ids.iter().map(|id| initial_member(*id)).collect();

        if let [first, second, ..] = ids[..]
            && plan.slow_link > 1
        {
            self.net.slow_down(first, second);
        }

        for id in ids {
            let node = Node::new(id, initial_members.clone(), &mut self.rng, &plan);
            node.disk.crash_now();
            self.nodes.insert(id, node);

            let delay = self.rng.below(500_000);
            self.queue.schedule(delay, Event::Restart(id, Crash::Keep));
        }

        if !plan.hangs {
            self.queue.schedule(2_000_000, Event::ClientRequest);
        }
        self.queue.schedule(3_000_000, Event::Fault);
        self.queue.schedule(4_000_000, Event::Operate);
        if let Some(fault) = plan.leader_fault {
            self.queue.schedule(3_000_000, Event::FailLeader(fault));
        }
        if plan.self_managed {
            self.queue.schedule(4_000_000, Event::Joiners);
        }
        if plan.replicas && !plan.reconfigure {
            self.queue.schedule(1_000_000, Event::JoinReplica);
        }
    }

    pub(super) fn log_event(&mut self, message: impl FnOnce() -> String) {
        self.trace.log(self.queue.now_us(), message);
    }

    /// Handles all events due by `until_us`.
    pub(super) fn run_until(&mut self, until_us: u64) -> Result<(), String> {
        while let Some(event) = self.queue.pop_until(until_us) {
            self.report.events += 1;
            if self.report.events > EVENTS_MAX {
                return Err(format!(
                    "possible livelock: exceeded {EVENTS_MAX} events; the next is {event:?}"
                ));
            }

            let Some(event) = self.obstacles.admit(event) else { continue };
            self.handle_event(event)?;
            self.run_backups()?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Result<(), String> {
        let now_us = self.queue.now_us();
        match event {
            Event::Wake(id, incarnation) if self.is_running(id, incarnation) => self.wake(id),
            Event::StepDone(id, incarnation, effects) if self.is_running(id, incarnation) => {
                self.finish_step(id, *effects)
            }
            Event::Synced(id, incarnation) if self.is_running(id, incarnation) => self.sync_wal(id),
            Event::Flush(id, incarnation) if self.is_running(id, incarnation) => self.run_flush(id),
            Event::FlushDone(id, incarnation, done) if self.is_running(id, incarnation) => {
                if done.is_disk_full() {
                    self.job_refused(id);
                } else {
                    self.job_done(id);
                }
                self.enqueue(id, Input::FlushDone(done));
                Ok(())
            }
            Event::DbSnapshotChunk(id, incarnation) if self.is_running(id, incarnation) => {
                self.send_chunk(id)
            }
            Event::Read(id, incarnation, call) if self.is_running(id, incarnation) => {
                self.advance_read(id, call)
            }
            Event::Watch(id, incarnation) if self.is_running(id, incarnation) => self.watch(id),
            Event::Apply(id, incarnation) if self.is_running(id, incarnation) => self.run_apply(id),
            Event::ReadLog(id, incarnation, job) if self.is_running(id, incarnation) => {
                self.report.log_reads += 1;
                self.enqueue(id, Input::LogRead(Box::new(job.run())));
                Ok(())
            }

            // The process for which the event was scheduled has exited.
            Event::Wake(..)
            | Event::Apply(..)
            | Event::ReadLog(..)
            | Event::StepDone(..)
            | Event::Synced(..)
            | Event::Flush(..)
            | Event::FlushDone(..)
            | Event::DbSnapshotChunk(..)
            | Event::Read(..)
            | Event::Watch(..) => Ok(()),

            Event::Transfer(id, incarnation, transfer) => {
                self.advance_transfer(id, incarnation, transfer)
            }
            Event::Arrive(id, packet) => self.arrive(id, *packet),
            Event::Restart(id, _) if self.joiners.lost.contains(&id) => Ok(()),
            Event::Restart(id, crash) => self.restart(id, crash),

            Event::ClientRequest if self.liveness_phase || self.plan.tenants => Ok(()),
            Event::ClientRequest => {
                let pause = self.rng.below(2 * self.plan.request_every_us);
                self.queue.schedule(pause, Event::ClientRequest);
                self.send_request()
            }

            Event::Exit(id) => {
                self.retire(id);
                Ok(())
            }
            Event::Operate => self.operate(),
            Event::Joiners => self.run_joiners(),
            Event::JoinReplica => self.join_replica(),
            Event::Replace(id) => self.replace(id),
            Event::Fault if self.plan.tenants && !self.history.newest().auth.enabled => Ok(()),
            Event::Fault => self.inject_fault(),
            Event::FailLeader(fault) => {
                self.fail_leader(fault);
                Ok(())
            }
            Event::FreeDiskSpace(id) => {
                if let Some(node) = self.nodes.get(&id) {
                    node.disk.inject(disk::Fault::Full(u64::MAX));
                }
                Ok(())
            }
            Event::RestoreLinks => {
                self.net.restore_links(now_us);
                self.log_event(|| "partitioned links restored".into());
                Ok(())
            }
        }
    }

    pub(super) fn is_running(&self, id: u64, incarnation: u64) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.incarnation == incarnation && node.process.is_some())
    }

    pub(super) fn visible(&self, id: u64) -> Result<Arc<Applied>, String> {
        let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        process.map(|process| process.visible.clone()).ok_or(format!("{id:x} is not running"))
    }

    /// Queues an input for the member and wakes its core. Does nothing if the member is down.
    pub(super) fn enqueue(&mut self, id: u64, input: Input) {
        let now_us = self.queue.now_us();
        let Some(process) = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) else {
            return;
        };

        process.inbox.push_back(input);
        self.schedule_wake(id, now_us);
    }

    /// Schedules a step of the member's core at `at_us`, unless it is busy or an earlier step is
    /// scheduled.
    pub(super) fn schedule_wake(&mut self, id: u64, at_us: u64) {
        let now_us = self.queue.now_us();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let incarnation = node.incarnation;
        let at_us = at_us.max(node.paused_until_us);
        let Some(process) = &mut node.process else { return };

        if !process.busy && process.wake_us.is_none_or(|planned_us| planned_us > at_us) {
            process.wake_us = Some(at_us);
            self.queue.schedule(at_us - now_us, Event::Wake(id, incarnation));
        }
    }

    fn wake(&mut self, id: u64) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let active = self.active_peers(id);
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let now_ms = node.clock_ms(now_us);
        let incarnation = node.incarnation;
        let paused_until_us = node.paused_until_us;
        let has_lost_power = node.disk.crashed();
        let process = node.process.as_mut().expect("the member is running");

        // Events cannot be canceled, so ignore a wake-up that has been superseded.
        if process.busy || process.wake_us != Some(now_us) {
            return Ok(());
        }
        process.wake_us = None;

        if paused_until_us > now_us {
            self.schedule_wake(id, paused_until_us);
            return Ok(());
        }

        if has_lost_power {
            return self.on_fatal_error(id, &Fatal::Io("simulated power loss".into()));
        }

        let mut io = process.io_progress(now_us);
        io.bulk_received += self.obstacles.bulk_received(id, now_us);

        match process.step(now_ms, active, io) {
            Ok(effects) => {
                let stall = process.member.stall();
                node.has_stalled |=
                    matches!(stall, Some(Stall::Wal | Stall::Backend | Stall::Apply));

                process.busy = true;
                self.report.steps_during_apply += u64::from(process.member.is_mid_apply());

                let is_slow = self.rng.one_in(50);
                let cost_us = self.rng.below(if is_slow { 30_000 } else { 100 });
                self.queue.schedule(cost_us, Event::StepDone(id, incarnation, Box::new(effects)));
                Ok(())
            }
            Err(e) => self.on_fatal_error(id, &e),
        }
    }

    /// Returns the time since which the member has been connected to each peer, on the member's
    /// clock.
    fn active_peers(&self, id: u64) -> BTreeMap<u64, u64> {
        let own = &self.nodes[&id];
        let started_us = |node: &Node| node.process.as_ref().map(|process| process.started_us);
        let active_since_ms = |peer: &Node| {
            let connected_us = self.net.connected_since_us(id, peer.id)?;
            let both_started_us = started_us(peer)?.max(started_us(own)?);
            Some(own.clock_ms(connected_us.max(both_started_us)))
        };

        let peers = self.nodes.values().filter(|peer| peer.id != id);
        peers.filter_map(|peer| Some((peer.id, active_since_ms(peer)?))).collect()
    }

    /// Checks the effects of a completed step and makes them visible.
    pub(super) fn finish_step(&mut self, id: u64, effects: Effects) -> Result<(), String> {
        self.check_distance_from_wal(id, &effects.wal_tasks)?;

        let now_us = self.queue.now_us();
        let incarnation = self.nodes[&id].incarnation;
        let process = self
            .nodes
            .get_mut(&id)
            .and_then(|node| node.process.as_mut())
            .expect("the member is running");

        process.busy = false;
        process.queued_wal_tasks.extend(effects.wal_tasks);

        let term = process.member.raft().basic_status().hard_state.term;
        let applied_index = process.member.applied().index();
        self.raft_checker.check_state(id, process.member.raft(), applied_index.0)?;
        self.check_replica_leader(id)?;
        self.check_compacted_log(id)?;

        // The raft checker learns of a new leader only when that leader sends a message.
        let leaders_before = self.raft_checker.leaders();
        for message in effects.messages {
            self.check_and_send(id, term.0, message)?;
        }
        if self.raft_checker.leaders() > leaders_before {
            self.leases_reset_us = now_us;
            self.priority_checker.elected_us = now_us;
            self.note_election(id);
            self.log_event(|| format!("{id:x}: became leader at term {term}"));
        }

        self.write_wal(id)?;

        let audited = super::checks::audit::AuditedStep::of(&effects.outputs);

        // Delivering an output can crash the member, which discards the remaining outputs.
        for output in effects.outputs {
            if self.is_running(id, incarnation) {
                self.deliver(id, output)?;
            }
        }

        if !self.is_running(id, incarnation) {
            return Ok(());
        }

        audited.check(id, &self.history)?;
        self.check_priorities(id)?;
        if self.process(id).member.is_stopped() {
            self.report.shutdowns += 1;
            self.crash(id, Crash::Keep);
            return Ok(());
        }

        let node = self.nodes.get_mut(&id).expect("the member is running");
        let process = node.process.as_ref().expect("the member is running");
        if let Some(streams) = &mut node.streams {
            streams.report_gap(&process.visible);
        }

        let next_us = if process.inbox.is_empty() {
            now_us + node.delay_until_us(process.member.next_tick_ms(), now_us)
        } else {
            now_us
        };
        self.schedule_wake(id, next_us);
        Ok(())
    }

    /// Checks a raft message from member `id`, whose current term is `term`, and sends it.
    fn check_and_send(&mut self, id: u64, term: u64, message: Message) -> Result<(), String> {
        self.raft_checker.check_sent(&message, term, &self.nodes[&id].shadow)?;
        self.confirmations.sent(&message, self.queue.now_us());
        self.check_transfer_message(&message)?;

        let is_requested = |lease| {
            let mut own_calls = self.calls.values().filter(|pending| pending.node == id);
            own_calls
                .any(|pending| matches!(pending.request, Request::LeaseRevoke(r) if r.id == lease))
        };
        let revocations = self.lease_checker.check_sent(&message, is_requested)?;
        self.report.revocations_forwarded += revocations;

        self.send(message);
        Ok(())
    }

    fn note_election(&mut self, id: u64) {
        let now_us = self.queue.now_us();
        let lease_us = self.plan.ttl.0 * 1_000_000;
        let is_paused_leader = |node: &&Node| {
            node.id != id && node.leader() == node.id && node.paused_until_us > now_us + lease_us
        };
        self.report.deposed_while_paused +=
            self.nodes.values().filter(is_paused_leader).count() as u64;

        // Count leaders elected with uncommitted entries from earlier terms. The `+ 1` excludes the
        // entry that the new leader has just appended.
        let process = self.nodes[&id].process.as_ref().expect("the new leader is running");
        let raft = process.member.raft();
        let has_uncommitted = raft.basic_status().hard_state.commit + 1 < raft.last_index();
        self.report.elected_with_uncommitted += u64::from(has_uncommitted);
    }

    fn send(&mut self, message: Message) {
        let now_us = self.queue.now_us();
        let from = message.from.0;
        let to = message.to.0;
        if !self.nodes.contains_key(&to) {
            return;
        }

        let Message { index, log_term, commit, ref entries, .. } = message;
        let fields = [
            message.kind as u64,
            from,
            to,
            message.term.0,
            index.0,
            log_term.0,
            commit.0,
            entries.len() as u64,
        ];
        self.trace.mix(&fields);

        let Some(min_delay_us) = self.obstacles.transmit(&message, now_us) else { return };

        // Proposals are sent on a stream, which never duplicates messages.
        let once = message.kind == MessageType::MsgProp;
        let arrivals = self.net.transmit(&mut self.rng, now_us, (from, to), once);

        // The sender notices half of the lost messages.
        if arrivals.is_empty() && self.rng.one_in(2) {
            let unreachable = Packet::Local(ANY_INCARNATION, Input::Unreachable(MemberId(to)));
            self.schedule_arrival(1000, from, unreachable);
        }

        for at_us in arrivals {
            self.report.messages += 1;
            let delay_us = (at_us - now_us).max(min_delay_us);
            self.schedule_arrival(delay_us, to, Packet::Raft(message.clone(), now_us));
        }

        let may_misdeliver = !self.liveness_phase && self.plan.misdelivered > 0;
        if may_misdeliver && self.rng.below(1000) < self.plan.misdelivered {
            self.misdeliver(message);
        }
    }

    /// Also delivers the message to a third member, as if that member had taken over the
    /// recipient's address.
    fn misdeliver(&mut self, message: Message) {
        let is_third_member = |id: &u64| ![message.from, message.to].contains(&MemberId(*id));
        let Some(other) = self.nodes.keys().copied().find(is_third_member) else { return };

        self.report.misdelivered += 1;
        let packet = Packet::Raft(message, self.queue.now_us());
        self.schedule_arrival(self.plan.delay_us.0, other, packet);
    }

    /// Schedules `packet` to arrive at member `to` after `delay_us`.
    pub(super) fn schedule_arrival(&mut self, delay_us: u64, to: u64, packet: Packet) {
        self.queue.schedule(delay_us, Event::Arrive(to, Box::new(packet)));
    }

    fn arrive(&mut self, id: u64, packet: Packet) -> Result<(), String> {
        let Some(node) = self.nodes.get(&id) else { return Ok(()) };
        let Some(process) = &node.process else {
            return self.undeliverable(id, packet);
        };

        match packet {
            Packet::Raft(message, sent_us) => {
                let is_lost = self.net.record_if_lost((message.from.0, id), sent_us);
                if !is_lost && process.inbox.len() < INBOX_MAX {
                    self.process(id).heard_us = self.queue.now_us();
                    self.enqueue(id, Input::raft(message));
                }
            }
            // The forwarding member has already authorized the client.
            Packet::Request(responder, request) => {
                let call = Call::new(responder, Principal::Member, request, TXN_OPS_MAX);
                self.enqueue(id, Input::Call(call));
            }
            Packet::Local(incarnation, input) => {
                if incarnation == ANY_INCARNATION || incarnation == node.incarnation {
                    self.enqueue(id, input);
                }
            }
            Packet::DbSnapshot(message, db_snapshot) => {
                return self.receive_db_snapshot(id, message, db_snapshot.into());
            }
        }

        Ok(())
    }

    /// Handles a packet for a member that is down, possibly notifying the sender.
    fn undeliverable(&mut self, id: u64, packet: Packet) -> Result<(), String> {
        match packet {
            Packet::Raft(message, _) if self.rng.one_in(2) => {
                let unreachable = Packet::Local(ANY_INCARNATION, Input::Unreachable(MemberId(id)));
                self.schedule_arrival(1000, message.from.0, unreachable);
            }
            Packet::DbSnapshot(message, _) => self.report_snapshot_status(&message, false),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn report_snapshot_status(&mut self, message: &Message, arrived: bool) {
        let status = Input::SnapshotStatus { to: message.to, arrived };
        let delay_us = 1 + self.rng.below(5000);
        self.schedule_arrival(delay_us, message.from.0, Packet::Local(ANY_INCARNATION, status));
    }

    // ---- WAL writer and flush thread ----

    /// Passes the queued tasks to the WAL writer if it is idle, and schedules the sync.
    fn write_wal(&mut self, id: u64) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let incarnation = node.incarnation;
        let process = node.process.as_mut().expect("the member is running");
        if process.is_writing_wal || process.queued_wal_tasks.is_empty() {
            return Ok(());
        }

        for task in std::mem::take(&mut process.queued_wal_tasks) {
            let syncs = matches!(
                task,
                WalTask::SyncAll | WalTask::Provenance(_) | WalTask::RevisionAges(_)
            );
            node.shadow.record(&task);
            if let Err(e) = process.wal.execute(task) {
                return self.on_fatal_error(id, &e);
            }
            if syncs {
                node.shadow.sync();
            }
        }

        process.is_writing_wal = true;
        process.wal_started_us = now_us;
        let synced = node.shadow.synced();
        let last = node.shadow.last();
        self.trace
            .log(now_us, || format!("{id:x}: WAL written up to {last}, durable up to {synced}"));

        let (min_us, max_us) = self.plan.sync_us;
        let cost_us = min_us + self.rng.below(max_us - min_us + 1);
        let delay_us = self.disk_delay(id);
        self.report.slow_syncs += u64::from(delay_us > 0);
        self.queue.schedule(cost_us + delay_us, Event::Synced(id, incarnation));
        Ok(())
    }

    /// Returns a random extra latency in microseconds if the member's disk is currently slow, and 0
    /// otherwise.
    fn disk_delay(&mut self, id: u64) -> u64 {
        let (max_delay_us, until_us) = self.nodes[&id].slow_disk;
        if until_us > self.queue.now_us() { self.rng.below(max_delay_us) } else { 0 }
    }

    fn sync_wal(&mut self, id: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let process = node.process.as_mut().expect("the member is running");
        process.is_writing_wal = false;

        let done = match process.wal.sync() {
            Ok(done) => done,
            Err(e) => return self.on_fatal_error(id, &e),
        };

        // Go etcd replays the WAL from the last snapshot record, whatever its index.
        if let Some(recorded) = done.recorded_snapshot
            && recorded.0 < node.snapshot_index
            && !node.has_injected_corruption
        {
            let newer = node.snapshot_index;
            return Err(format!("{id:x} recorded raft snapshot {recorded} after {newer}"));
        }

        node.shadow.sync();
        let received = done.received_snapshot.as_ref().map(|metadata| metadata.index);
        let snapshot_index = done.recorded_snapshot.max(received).unwrap_or(LogIndex(0));
        node.snapshot_index = node.snapshot_index.max(snapshot_index.0);

        let last = node.shadow.last();
        self.trace.log(self.queue.now_us(), || format!("{id:x}: WAL durable up to {last}"));

        self.enqueue(id, Input::WalSynced(Box::new(done)));
        self.write_wal(id)
    }

    fn run_flush(&mut self, id: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let incarnation = node.incarnation;
        let Some(process) = &mut node.process else { return Ok(()) };
        let Some(job) = process.flush_job.take() else { return Ok(()) };

        if let Some((left, duration_us)) = node.pending_full_disk.take() {
            self.fill_disk(id, left, duration_us);
        }

        let done = match job.run(&|_| ()) {
            Ok(done) => done,
            Err(e) => return self.on_fatal_error(id, &e),
        };

        let cost_us = self.rng.below(50_000);
        let delay_us = self.disk_delay(id);
        self.report.flushes += 1;
        self.report.slow_jobs += u64::from(delay_us > 0);
        self.queue.schedule(cost_us + delay_us, Event::FlushDone(id, incarnation, Box::new(done)));
        Ok(())
    }

    // ---- Handling of member outputs ----

    fn deliver(&mut self, id: u64, output: Output<Responder>) -> Result<(), String> {
        match output {
            Output::Reply { responder: Responder::Client(call), result } => {
                self.on_response(id, call, result)
            }
            Output::Reply {
                responder: Responder::Forwarded { from, incarnation, id: call },
                result,
            } => {
                // The peer protocol reports errors with an unknown outcome, such as timeouts, as a
                // failure to reach the leader (`None`).
                let is_outcome_unknown = result.as_ref().is_err_and(is_ambiguous);
                let result = if is_outcome_unknown { None } else { Some(result) };

                let response = Input::Forwarded { id: call, result };
                self.send_once(id, from, Packet::Local(incarnation, response));
                Ok(())
            }
            Output::Read { responder: Responder::Client(call), principal, request } => {
                self.begin_read(id, call, &principal, &request)
            }
            Output::Read { .. } => Err("a read was forwarded".into()),

            Output::Published { applied, changes } => {
                let first = self.visible(id)?.index() + 1;
                self.publish(id, &applied)?;

                let node = self.nodes.get_mut(&id).expect("the member is running");
                if let Some(process) = &mut node.process {
                    process
                        .tokens
                        .check(&self.history, first.0, &applied)
                        .map_err(|e| format!("{id:x}: {e}"))?;
                }
                if let Some(streams) = &mut node.streams {
                    streams.publish(&applied, changes);
                }
                Ok(())
            }
            Output::Replaced { applied } => self.on_state_replaced(id, &applied),

            Output::Flush(job) => self.begin_flush(id, job),
            Output::Captured { leader_term, deltas } => {
                self.record_deltas(id, leader_term, deltas.encode());
                Ok(())
            }
            Output::SendSnapshot { message, applied } => self.send_db_snapshot(&message, &applied),

            Output::FetchVersions => {
                self.fetch_peer_versions(id);
                Ok(())
            }
            Output::FetchStatuses => {
                self.fetch_statuses(id);
                Ok(())
            }
            Output::FetchView(peer) => {
                self.fetch_view(id, peer);
                Ok(())
            }

            // The damaged member repeats a request that was refused.
            Output::Reply { responder: Responder::Resync { .. } | Responder::Backup, .. } => Ok(()),
            Output::Snapshot { responder: Responder::Resync { from, incarnation }, .. } => {
                self.send_database(id, from, incarnation)
            }

            Output::Forward(attempt) => {
                self.forward(id, attempt);
                Ok(())
            }
            Output::Apply(job) => self.begin_apply(id, job),
            Output::ReadLog(job) => {
                self.begin_log_read(id, job);
                Ok(())
            }
            Output::Tokens(change) => {
                self.process(id).tokens.apply(change);
                Ok(())
            }

            Output::Removed => {
                self.log_event(|| format!("{id:x}: was removed"));
                self.begin_exit(id);
                Ok(())
            }
            Output::LeaseEnded(_) | Output::Audit(_) => Ok(()),
            Output::Note(text) | Output::RaftLog(raft::LogLine { text, .. }) => {
                self.log_event(|| format!("{id:x}: {text}"));
                if text.ends_with("check this member's disk") {
                    self.note_disk_transfer(id);
                }
                Ok(())
            }

            Output::Snapshot { responder: Responder::Client(call), .. } => {
                self.begin_db_snapshot(id, call)
            }
            Output::Snapshot { .. } => Err("a snapshot was forwarded".into()),
            Output::Serving | Output::MembersChanged | Output::Dropped(_) => Ok(()),
        }
    }

    /// Makes the state from an installed database snapshot visible to readers and watchers.
    fn on_state_replaced(&mut self, id: u64, applied: &Arc<Applied>) -> Result<(), String> {
        self.process(id).tokens.on_state_replaced();

        let node = &self.nodes[&id];
        let process = node.process.as_ref().expect("the member is running");
        let changes_auth = process.visible.auth().revision() != applied.auth().revision();
        let has_watchers = node.streams.as_ref().is_some_and(|streams| streams.watchers() > 0);
        self.report.installs_changing_auth += u64::from(changes_auth);
        self.report.installs_with_watchers += u64::from(has_watchers);

        self.publish(id, applied)?;

        let node = self.nodes.get_mut(&id).expect("the member is running");
        if let Some(streams) = &mut node.streams {
            streams.on_state_replaced(applied);
        }
        Ok(())
    }

    /// Makes a member's new state visible and checks it against the model.
    pub(super) fn publish(&mut self, id: u64, applied: &Arc<Applied>) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let process = node.process.as_mut().expect("the member is running");

        let previous_index = process.visible.index();
        index::check_order(previous_index.0, applied.index().0)
            .map_err(|e| format!("{id:x}: {e}"))?;
        process.visible = applied.clone();

        // Add the newly applied entries to the history, and compare the state with the model.
        self.record_applied(id, previous_index.0 + 1)?;
        self.report.states += 1;
        if let Err(e) = state::check(applied, &mut self.history) {
            return self.on_state_error(id, e);
        }

        self.track_members(applied)?;

        let index = applied.index();
        let revision = applied.revision();
        self.trace.mix(&[now_us, id, index.0, revision.0 as u64]);
        self.log_event(|| format!("{id:x}: is at entry {index}, revision {revision}"));
        Ok(())
    }

    /// Checks and keeps the member list of `applied`, if no member has had a later state.
    pub(super) fn track_members(&mut self, applied: &Applied) -> Result<(), String> {
        let index = applied.index();
        let (members_index, _) = self.members;
        if index <= LogIndex(members_index) {
            return Ok(());
        }

        let members = applied.members();
        self.check_automatic_changes(index.0, &members)?;
        self.check_replica_promotions(&members)?;
        self.members = (index.0, members);
        Ok(())
    }

    /// Handles a failed state check: crashes the member if an injected disk fault caused the
    /// failure, and fails the run otherwise.
    pub(super) fn on_state_error(&mut self, id: u64, e: String) -> Result<(), String> {
        let node = &self.nodes[&id];
        let is_explained =
            node.disk.crashed() || e.contains(disk::BAD_SECTOR) || node.explains_damage(&e);
        if !is_explained {
            return Err(format!("{id:x}: {e}"));
        }

        self.on_fatal_error(id, &Fatal::Io(e))
    }

    fn begin_flush(&mut self, id: u64, job: Box<member::FlushJob>) -> Result<(), String> {
        self.check_flush(id, job.index().0)?;

        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let incarnation = node.incarnation;
        let process = node.process.as_mut().expect("the member is running");

        let kind = job.kind();
        node.flushing_index = job.index().0;
        let pending_job = process.flush_job.replace(job);
        if pending_job.is_some() {
            return Err(format!("{id:x}: a flush started while another was pending"));
        }
        process.job_kind = Some(kind);
        process.job_started_us = now_us;

        // Count a database snapshot install that starts right after a defragmentation ends, because
        // it probably had to wait for that defragmentation.
        let waited = |(kind, at_us)| kind == JobKind::Defragment && now_us - at_us < MAX_STEP_US;
        if kind == JobKind::Install && node.last_job.is_some_and(waited) {
            self.report.installed_after_defragmenting += 1;
        }

        let delay = self.rng.below(self.plan.job_delay_us);
        self.queue.schedule(delay, Event::Flush(id, incarnation));
        Ok(())
    }

    /// Records that a backend job failed because the disk was full.
    fn job_refused(&mut self, id: u64) {
        self.report.flushes_refused += 1;

        let node = self.nodes.get_mut(&id).expect("the member is running");
        if let Some(process) = &mut node.process {
            process.job_kind = None;
        }
    }

    /// Records that a backend job completed and its writes are durable.
    fn job_done(&mut self, id: u64) {
        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let Some(process) = &mut node.process else { return };
        let Some(kind) = process.job_kind.take() else { return };

        node.flushed_index = node.flushed_index.max(node.flushing_index);
        match kind {
            JobKind::Flush => {}
            JobKind::Defragment => self.report.defragmented += 1,
            JobKind::Install => {
                node.install_pending = false;
                self.report.installed += 1;
            }
        }

        node.last_job = Some((kind, now_us));
    }

    fn send_db_snapshot(&mut self, message: &Message, applied: &Applied) -> Result<(), String> {
        let from = message.from.0;
        let to = message.to.0;

        if self.obstacles.drops_large(from, to) {
            let failure = Input::SnapshotStatus { to: message.to, arrived: false };
            self.schedule_arrival(WRITE_TIMEOUT_US, from, Packet::Local(ANY_INCARNATION, failure));
            return Ok(());
        }

        let db_snapshot = applied.db_snapshot();
        let len = usize::try_from(db_snapshot.len()).expect("the database fits in memory");
        let mut bytes = vec![0; len];
        if let Err(e) = db_snapshot.read_at(&mut bytes, 0) {
            return self.on_fatal_error(from, &Fatal::Io(e.to_string()));
        }

        let now_us = self.queue.now_us();
        let pause_us = self.rng.below(300_000);
        let arrivals = self.net.transmit(&mut self.rng, now_us + pause_us, (from, to), true);
        match arrivals.first() {
            Some(at_us) if self.nodes.contains_key(&to) => {
                let packet = Packet::DbSnapshot(message.clone(), bytes);
                self.schedule_arrival(at_us - now_us, to, packet);
            }
            _ => self.report_snapshot_status(message, false),
        }
        Ok(())
    }

    /// Sends a packet on a dedicated connection, where it may be lost but is never duplicated.
    pub(super) fn send_once(&mut self, from: u64, to: u64, packet: Packet) {
        let now_us = self.queue.now_us();
        let arrivals = self.net.transmit(&mut self.rng, now_us, (from, to), true);
        if let Some(at_us) = arrivals.first() {
            self.schedule_arrival(at_us - now_us, to, packet);
        }
    }

    /// Sends a request to the leader's peer port. The attempt fails if no response arrives in time.
    fn forward(&mut self, from: u64, attempt: ForwardAttempt) {
        let ForwardAttempt { id, leader, request, timeout_ms, .. } = attempt;
        let incarnation = self.nodes[&from].incarnation;

        let request = Packet::Request(Responder::Forwarded { from, incarnation, id }, request);
        self.send_once(from, leader.0, request);

        let timed_out = Packet::Local(incarnation, Input::Forwarded { id, result: None });
        self.schedule_arrival(timeout_ms * 1000, from, timed_out);
    }

    pub(super) fn process(&mut self, id: u64) -> &mut Process {
        self.nodes
            .get_mut(&id)
            .and_then(|node| node.process.as_mut())
            .expect("the member is running")
    }

    /// Passes a job to the simulated apply thread, which occasionally takes a long time.
    fn begin_apply(&mut self, id: u64, job: Box<ApplyJob>) -> Result<(), String> {
        let running_job = self.process(id).apply_job.replace(job);
        if running_job.is_some() {
            return Err(format!("{id:x}: an apply job started while another was running"));
        }

        let is_slow = !self.liveness_phase && self.rng.one_in(200);
        let max_us = if is_slow { self.plan.slow_apply_us } else { 200 };
        let duration = self.rng.below(max_us) + self.obstacles.apply_delay_us;
        self.queue.schedule(duration, Event::Apply(id, self.nodes[&id].incarnation));
        Ok(())
    }

    fn begin_log_read(&mut self, id: u64, job: Box<member::LogReadJob>) {
        let (_, max_us) = self.plan.sync_us;
        let duration = self.rng.below(max_us);
        self.queue.schedule(duration, Event::ReadLog(id, self.nodes[&id].incarnation, job));
    }

    fn run_apply(&mut self, id: u64) -> Result<(), String> {
        let job = self.process(id).apply_job.take().expect("each job has one event");
        match job.run() {
            Ok(done) => self.enqueue(id, Input::ApplyDone(Box::new(done))),
            Err(e) => return self.on_fatal_error(id, &e),
        }
        Ok(())
    }

    /// Returns whether `peer` runs and member `id` can exchange requests with it.
    pub(super) fn is_reachable(&self, id: u64, peer: u64) -> bool {
        let is_running = self.nodes.get(&peer).is_some_and(|node| node.process.is_some());
        is_running && !self.net.is_cut(id, peer) && !self.net.is_cut(peer, id)
    }

    fn fetch_peer_versions(&mut self, id: u64) {
        let version_of = |peer: &pb::Member| {
            let version = self.is_reachable(id, peer.id).then(|| "3.7.5".to_owned());
            (MemberId(peer.id), version)
        };
        let (_, members) = &self.members;
        let versions = members.iter().filter(|m| m.id != id).map(version_of).collect();

        let incarnation = self.nodes[&id].incarnation;
        let delay = self.rng.below(20_000);
        self.schedule_arrival(delay, id, Packet::Local(incarnation, Input::Versions(versions)));
    }

    // ---- watch streams ----

    /// Performs one random action of the member's watch hub, its history reader or its clients, and
    /// schedules the next one.
    fn watch(&mut self, id: u64) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let model = self.history.newest().clone();
        let state = self.published_state(id)?;
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let now_ms = node.clock_ms(now_us);

        let pause_us = 1 + self.rng.below(4 * self.plan.request_every_us);
        self.queue.schedule(pause_us, Event::Watch(id, node.incarnation));

        if node.paused_until_us > now_us {
            return Ok(());
        }
        let Some(streams) = &mut node.streams else { return Ok(()) };

        match self.rng.below(6) {
            0 if !self.liveness_phase => {
                let mut generator = crate::ops::Generator {
                    rng: &mut self.rng,
                    model: &model,
                    serial: self.next_call,
                    member_id: id,
                    ttl: self.plan.ttl,
                    big_values: false,
                    auth: self.plan.auth,
                };
                streams.act(&mut generator);
            }
            1..=2 => streams.read(&mut self.rng, &model).map_err(|e| format!("{id:x}: {e}"))?,
            3 => self.read_history(id)?,
            _ => {
                let max_inputs = 1 + self.rng.below(8) as usize;
                streams.pump(max_inputs, now_ms, &state);
            }
        }

        Ok(())
    }

    /// Returns the published state of member `id` together with its model.
    pub(super) fn published_state(&self, id: u64) -> Result<PublishedState, String> {
        let visible = self.visible(id)?;
        let model = self
            .history
            .model(visible.index().0)
            .ok_or("applied index is beyond the recorded history")?
            .clone();
        Ok(PublishedState { applied: visible, model: Some(model) })
    }

    pub(super) fn read_history(&mut self, id: u64) -> Result<(), String> {
        let visible = self.visible(id)?;
        let streams = self.nodes.get_mut(&id).and_then(|node| node.streams.as_mut());
        let Some(streams) = streams else { return Ok(()) };
        let Some(job) = streams.take_job() else { return Ok(()) };

        match job.run(&*visible) {
            Ok(result) => {
                streams.history(result);
                Ok(())
            }
            Err(e) => self.on_fatal_error(id, &Fatal::Io(e.to_string())),
        }
    }

    /// Moves a random watch client from another member, running or not, to member `to`.
    pub(super) fn move_watchers(&mut self, to: u64) {
        let candidates: Vec<u64> = self
            .nodes
            .values()
            .filter(|node| node.id != to && node.streams.is_some())
            .map(|node| node.id)
            .collect();
        if candidates.is_empty() {
            return;
        }

        let from = candidates[self.rng.below(candidates.len() as u64) as usize];
        let streams = self.nodes.get_mut(&from).and_then(|node| node.streams.as_mut());
        let Some(streams) = streams else { return };
        if let Some(client) = streams.detach_client(&mut self.rng) {
            self.attach_client(from, to, client);
        }
    }

    pub(super) fn attach_client(&mut self, from: u64, to: u64, client: Client) {
        let watchers = client.watchers();
        self.log_event(|| {
            format!("a client with {watchers} watchers moves from {from:x} to {to:x}")
        });

        let node = self.nodes.get_mut(&to).expect("the member is running");
        if let Some(streams) = &mut node.streams {
            streams.attach_client(client);
            self.report.moved_watchers += watchers;
        }
    }

    /// Opens or reopens a member's watch streams after it starts.
    pub(super) fn open_streams(&mut self, id: u64) {
        let Plan { streams: stream_count, outbox, .. } = self.plan;
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let incarnation = node.incarnation;
        let process = node.process.as_ref().expect("the member is running");

        match &mut node.streams {
            Some(streams) => streams.restart(&process.visible),
            None => {
                let streams = Streams::new(&mut self.rng, stream_count, outbox, &process.visible);
                node.streams = Some(streams);
            }
        }

        if stream_count > 0 {
            self.queue.schedule(1000, Event::Watch(id, incarnation));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_members_have_unique_peer_urls() {
        // With 1,000 random IDs, some share the low 16 bits from which peer URLs are derived.
        let world =
            World::new(1, Trace::new(false, Default::default()), |plan| plan.members = 1000);

        let urls: BTreeSet<_> = world.nodes.keys().map(|id| peer_url(*id)).collect();
        assert_eq!(urls.len(), 1000);
    }
}
