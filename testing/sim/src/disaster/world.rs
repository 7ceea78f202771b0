//! Time and the network. Each step lasts one raft tick. In it, every process handles
//! its inputs and finishes all its disk work, and its messages arrive for the next step.

use super::Report;
use super::clients::{Pending, Watcher};
use super::ledger::{Contents, Ledger};
use super::machine::{
    self, Flags, MACHINES, Machine, Process, Repairing, Responder, State, TICK_MS, layout, url,
};
use crate::rng::Rng;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::DialFailure;
use api::raft::Message;
use api::{ClusterId, Identity, LogIndex, MemberId};
use disk::{Crash, SimDisk};
use driver::Workers;
use member::decision::Remedy;
use member::incoming::SnapshotReceiver;
use member::join::{Affiliation, ClusterView, Joiner, PeerState, PeerStates, Step, has_started};
use member::repair::{self, AcceptedOrder, Peers, Repair, RepairStep};
use member::status::{DatabaseRequest, MemberStatus, PeerStatus};
use member::{BootConfig, BootError, Fatal, InitialCluster, Input, Joined, Member, Output};
use std::collections::{BTreeMap, BTreeSet};
use store::Applied;

/// Mixed into the seeds, so that they yield other random numbers than in the other simulations.
const SALT: u64 = 0x6469_7361_7374_6572;
/// How long the supervisor waits before it restarts a process that has exited.
const RESTART_DELAY_MS: u64 = 1000;
/// Pause between two rounds of a repair.
const REPAIR_ROUND_MS: u64 = 1000;

pub struct World {
    pub rng: Rng,
    pub now_ms: u64,
    /// The machines of the cluster, followed by a clone if there is one.
    pub machines: Vec<Machine>,
    /// Volumes that are not mounted, with the number of their machine.
    pub unmounted: Vec<(usize, SimDisk)>,
    /// The database in the latest backup.
    pub backup: Option<Vec<u8>>,
    pub ledger: Ledger,
    /// Whether the clients write.
    pub is_writing: bool,
    /// The members that have done nothing to deserve their removal.
    pub protected: BTreeSet<MemberId>,
    /// Whether no file is damaged, and no fault lasts long enough to justify a repair.
    pub forbids_repairs: bool,
    /// Whether an operator may have combined the database of one history with the WAL of another.
    pub may_mix_histories: bool,
    /// The member whose peer certificate the others reject. Only running members are affected.
    pub untrusted: Option<MemberId>,
    /// Whether a machine has run Go etcd, which makes none of the promises about watches.
    pub has_run_go: bool,
    /// Whether the operator's usual flags include `--autopilot`.
    pub has_autopilot: bool,
    /// The members that have had their cluster's data on disk.
    have_had_data: BTreeSet<MemberId>,
    pub watcher: Watcher,
    pub calls: BTreeMap<Responder, Pending>,
    pub next_serial: u64,
    pub report: Report,
    verbose: bool,
}

impl World {
    pub fn new(seed: u64, verbose: bool) -> World {
        let mut rng = Rng::new(seed ^ SALT);
        let is_grown = rng.one_in(4);
        let has_checkpoint = rng.one_in(2);
        let catchup_entries = if rng.one_in(3) { 5000 } else { 10 };

        let mut machines = Vec::new();
        for number in 0..MACHINES {
            let initial = match is_grown {
                true => (number == 0).then(|| machine::initial_cluster(0, 1)),
                false => Some(machine::initial_cluster(number, MACHINES)),
            };
            let flags = Flags {
                initial,
                restores: is_grown && number == 0,
                autopilot: true,
                remove_dead_after_ms: None,
                force_new_cluster: false,
                has_checkpoint,
                catchup_entries,
            };
            let disk = machine::empty_disk(&mut rng);
            let state = State::Down { until_ms: rng.below(1000) };
            machines.push(Machine { number, disk, flags, state, advice: String::new() });
        }

        World {
            rng,
            now_ms: 0,
            machines,
            unmounted: Vec::new(),
            backup: None,
            ledger: Ledger::default(),
            is_writing: true,
            protected: BTreeSet::new(),
            forbids_repairs: false,
            may_mix_histories: false,
            untrusted: None,
            has_run_go: false,
            has_autopilot: true,
            have_had_data: BTreeSet::new(),
            watcher: Watcher::default(),
            calls: BTreeMap::new(),
            next_serial: 0,
            report: Report::new(),
            verbose,
        }
    }

    pub fn log(&self, text: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:7.1} {}", self.now_ms as f64 / 1000.0, text());
        }
    }

    /// Counts an event for the report, and logs it.
    pub fn count(&mut self, event: impl Into<String>) {
        let event = event.into();
        self.log(|| event.clone());
        *self.report.entry(event).or_default() += 1;
    }

    pub fn run_for(&mut self, duration_ms: u64) -> Result<(), String> {
        (0..duration_ms / TICK_MS).try_for_each(|_| self.step())
    }

    fn step(&mut self) -> Result<(), String> {
        self.now_ms += TICK_MS;
        self.send_request()?;

        for m in 0..self.machines.len() {
            let result = match &self.machines[m].state {
                State::Down { until_ms } if *until_ms <= self.now_ms => self.start(m),
                State::Down { .. } => Ok(()),
                State::Joining(_) => self.step_joiner(m),
                State::Repairing(_) => self.step_repair(m),
                State::Running(_) => self.step_member(m),
            };
            self.handle_failure(m, result)?;
        }
        Ok(())
    }

    // ---- Starting and stopping ----

    /// Ends the process of machine `m`. It stays down until `until_ms`.
    pub fn stop(&mut self, m: usize, crash: Crash, until_ms: u64) {
        self.machines[m].state = State::Down { until_ms };
        self.machines[m].disk.reboot(crash);
    }

    /// Handles the outcome of a step of machine `m`, as the server and its supervisor do.
    pub(super) fn handle_failure(
        &mut self,
        m: usize,
        result: Result<(), Failure>,
    ) -> Result<(), String> {
        let error = match result {
            Ok(()) => return Ok(()),
            Err(Failure::Check(text)) => return Err(format!("m{m}: {text}")),
            Err(Failure::Fatal(error)) => error,
        };
        self.log(|| format!("m{m}: stopped: {error}"));

        // A power failure explains any error. Without one, an internal error is a bug.
        let machine = &self.machines[m];
        if machine.disk.crashed() {
            self.stop(m, Crash::Random, self.now_ms + RESTART_DELAY_MS);
            return Ok(());
        }
        if matches!(error, Fatal::Internal(_)) {
            return Err(format!("m{m}: {error}"));
        }

        if matches!(error, Fatal::Diverged(..))
            && !self.may_mix_histories
            && let Some(process) = machine.process()
            && Contents::of(process.member.applied())
                .is_ok_and(|contents| contents.wrong.is_empty())
        {
            return Err(format!("m{m} has the right data, but was outvoted"));
        }

        if let Fatal::Recovering(order) = error {
            let result = self.execute_order(m, order);
            return self.handle_failure(m, result);
        }

        let restarts_at_once = self.prepare_restart(machine, &error);
        let delay_ms = if restarts_at_once { 0 } else { RESTART_DELAY_MS };

        // A scheduled power failure must still strike the next process.
        self.machines[m].advice = error.to_string();
        self.machines[m].state = State::Down { until_ms: self.now_ms + delay_ms };
        Ok(())
    }

    /// Stops the member on machine `m`, and carries out the operator's `order`.
    fn execute_order(&mut self, m: usize, order: AcceptedOrder) -> Result<(), Failure> {
        self.machines[m].state = State::Down { until_ms: self.now_ms };

        let machine = &self.machines[m];
        let before = machine.disk.fork();
        order.execute(&machine.boot_config(self.now_ms, &mut self.rng))?;

        if !machine.disk.crashed() {
            self.check_repair(m, &before)?;
        }
        Ok(())
    }

    /// Saves the quarantine that `error` calls for, if the member on `machine` was running.
    /// Returns whether the process restarts at once to act on it.
    fn prepare_restart(&self, machine: &Machine, error: &Fatal) -> bool {
        let Some(process) = machine.process() else { return false };
        let disk = machine.disk.shared();

        let applied = process.member.applied();
        repair::quarantine(&disk, &layout(), error, applied, machine.flags.autopilot)
            .unwrap_or(false)
    }

    /// Starts the process of machine `m`, as a member or as a joiner.
    fn start(&mut self, m: usize) -> Result<(), Failure> {
        let machine = &self.machines[m];
        let disk = machine.disk.shared();

        repair::resume(&disk, &layout())?;

        // A machine with a WAL is already a member.
        if wal::exists(&disk, &layout().wal).map_err(Fatal::from)? {
            let mut boot = machine.boot_config(self.now_ms, &mut self.rng);
            if let Some((cluster_id, urls)) = boot.urls_to_probe() {
                let peers = self.running_at(m, urls.into_iter().collect());
                let mut clusters = peers.values().map(|peer| peer.provenance.identity.cluster_id);
                boot.has_running_peer = clusters.any(|id| id == cluster_id);
            }
            return self.boot(m, boot, Vec::new());
        }

        if !machine.flags.autopilot
            && let Some(initial) = machine.flags.initial.clone()
        {
            return self.join_without_autopilot(m, initial);
        }

        // Any other machine first asks its peers what to do, in `step_joiner`.
        let configured = machine.flags.initial.clone();
        let mut joiner = Joiner {
            new_id: MemberId(self.rng.next_u64() >> 1 | 1 << 16),
            name: Some(format!("m{}", machine.number)),
            peer_urls: vec![url(machine.number)],
            initial: machine.flags.initial.clone(),
            affiliation: configured.map_or(Affiliation::Any, Affiliation::Configured),
            restores: machine.flags.restores,
            may_replace: machine.flags.autopilot,
            max_learners: 1,
            ..Joiner::default()
        };
        joiner.load_former_cluster(&disk, &layout())?;
        self.machines[m].state = State::Joining(Box::new(joiner));
        Ok(())
    }

    /// Starts machine `m` as a member of its `initial` cluster, which peers may have restored.
    fn join_without_autopilot(&mut self, m: usize, initial: InitialCluster) -> Result<(), Failure> {
        // A machine whose flags name no peer cannot know that it had any.
        if initial.members.len() == 1 {
            self.ledger.is_loss_excused = true;
            return self.join(m, initial, Joined::default());
        }

        // After this error, some operators pass `--initial-cluster-state=existing`.
        let has_run = |member: &pb::Member| member.id == initial.id.0 && has_started(member);
        if self.processes_in(initial.cluster_id).any(|peer| members_of(peer).iter().any(has_run)) {
            if !self.rng.one_in(4) {
                return Err(Fatal::Config("the member has already been bootstrapped".into()).into());
            }

            let joined = Joined { has_run: true, ..Joined::default() };
            return self.join(m, InitialCluster { members: Vec::new(), ..initial }, joined);
        }

        let urls = (0..MACHINES).map(url).collect();
        let statuses = Vec::from_iter(self.running_at(m, urls).into_values());
        match member::join::join_restored_peers(&initial, &statuses) {
            Some(joined) => self.join(m, InitialCluster { members: Vec::new(), ..initial }, joined),
            None => self.join(m, initial, Joined::default()),
        }
    }

    /// Creates the WAL of machine `m`, and starts its member.
    fn join(&mut self, m: usize, initial: InitialCluster, joined: Joined) -> Result<(), Failure> {
        let others = self.machines.iter().filter_map(Machine::process);
        let related =
            others.filter(|other| other.member.identity().cluster_id == initial.cluster_id);
        let remotes = related.map(members_of).max_by_key(Vec::len).unwrap_or_default();

        let boot = self.machines[m].boot_config(self.now_ms, &mut self.rng);
        self.boot(m, BootConfig { initial: Ok(initial), joined, ..boot }, remotes)
    }

    fn boot(
        &mut self,
        m: usize,
        boot: BootConfig,
        remotes: Vec<pb::Member>,
    ) -> Result<(), Failure> {
        match Member::boot(boot.clone()) {
            Ok(booted) => self.run_member(m, booted, remotes),
            Err(BootError { error, remedy: Some(remedy) }) if Repair::is_requested(&boot) => {
                self.begin_repair(m, boot, error, remedy);
                Ok(())
            }
            Err(failure) => Err(failure.error.into()),
        }
    }

    fn run_member(
        &mut self,
        m: usize,
        (mut member, wal, _): member::Booted<Responder>,
        remotes: Vec<pb::Member>,
    ) -> Result<(), Failure> {
        check_terms(&member)?;
        member.promote_when_caught_up();

        let id = member.identity().member_id;
        if !member.provenance().rights.began_empty() {
            self.have_had_data.insert(id);
        }

        self.log(|| {
            format!("m{m}: started as {id:x} of lineage {}", member.provenance().history.lineage)
        });
        self.machines[m].state = State::Running(Box::new(Process {
            member,
            workers: Workers::new(wal),
            remotes,
            is_serving: false,
            started_ms: self.now_ms,
        }));
        Ok(())
    }

    // ---- Joining ----

    fn step_joiner(&mut self, m: usize) -> Result<(), Failure> {
        let State::Joining(joiner) = &self.machines[m].state else { return Ok(()) };
        let mut joiner = joiner.clone();
        let states = self.query_peers(m, &joiner);
        joiner.observe(&states);
        self.machines[m].state = State::Joining(joiner.clone());

        match joiner.next_step(&states) {
            Step::Bootstrap(initial) => self.join(m, initial.clone(), Joined::default()),
            Step::Restore(initial) => {
                let initial = initial.clone();
                self.restore_backup(m, &mut joiner, initial, &states)
            }
            Step::Start(id, view, joined) => {
                let cluster_id = view.cluster_id;
                self.join(m, InitialCluster { cluster_id, id, members: Vec::new() }, joined)
            }
            Step::Propose(change, view) => {
                let to = view.members[self.rng.below(view.members.len() as u64) as usize].id;
                let identity = Identity { cluster_id: view.cluster_id, member_id: MemberId(to) };
                self.send(identity, joiner.proposal(&change, MemberId(to)));
                Ok(())
            }
            Step::Wait(obstacle) => {
                self.advise(m, obstacle.to_string());
                Ok(())
            }
        }
    }

    fn advise(&mut self, m: usize, advice: String) {
        if self.machines[m].advice != advice {
            self.log(|| format!("m{m}: waits: {advice}"));
            self.machines[m].advice = advice;
        }
    }

    /// Restores the backup on machine `m` as `--restore-url` does, unless it must wait for peers.
    fn restore_backup(
        &mut self,
        m: usize,
        joiner: &mut Joiner,
        initial: InitialCluster,
        states: &PeerStates,
    ) -> Result<(), Failure> {
        let Some(backup) = self.backup.clone() else {
            return self.join(m, initial, Joined::default());
        };

        let stored = crate::db_snapshot::open(&backup, store::Options::default())?.members();
        if joiner.learn_former_members(&stored, states) {
            self.machines[m].state = State::Joining(Box::new(joiner.clone()));
            return Ok(());
        }

        let cluster_id = initial.cluster_id.related(self.rng.next_u64());
        self.count("backups restored automatically");
        self.restore(m, &backup, &InitialCluster { cluster_id, ..initial });
        self.start(m)
    }

    /// Returns the responses to the joiner on machine `m`, from all URLs that it can learn of.
    fn query_peers(&self, m: usize, joiner: &Joiner) -> PeerStates {
        // Begin with the URLs in the joiner's flags and files.
        let mut urls: Vec<String> = match &joiner.initial {
            Some(initial) => initial.members.iter().flat_map(|m| m.peer_urls.clone()).collect(),
            None => (0..MACHINES).map(url).collect(),
        };
        urls.extend(joiner.former_members.iter().flatten().cloned());

        // Running members dial the URLs of their peers, and thereby reveal their own.
        let callers = if m < MACHINES { &self.machines[..MACHINES] } else { &[] };
        for caller in callers {
            let members = caller.process().map(members_of).unwrap_or_default();
            if members.iter().any(|member| member.peer_ur_ls == joiner.peer_urls) {
                urls.push(url(caller.number));
            }
        }

        // Query each URL, and follow the member lists in the responses.
        let mut states = PeerStates::new();
        while let Some(url) = urls.pop() {
            let state = self.peer_state(self.resolve(m, &url));
            if let PeerState::Running(view) = &state {
                let listed = view.members.iter().flat_map(|member| &member.peer_ur_ls);
                urls.extend(listed.filter(|u| **u != url && !states.contains_key(*u)).cloned());
            }
            states.insert(url, state);
        }
        states
    }

    fn peer_state(&self, machine: &Machine) -> PeerState {
        match &machine.state {
            State::Joining(_) => PeerState::Empty,
            State::Running(process) => PeerState::Running(ClusterView {
                cluster_id: process.member.identity().cluster_id,
                members: members_of(process),
                has_quorum: self.has_quorum(process),
                status: Some(Box::new(process.member.peer_status())),
            }),
            State::Down { .. } | State::Repairing(_) => {
                PeerState::Unreachable(DialFailure::Other, "no member".into())
            }
        }
    }

    /// Returns whether a linearizable read on `process` would see the current member list.
    fn has_quorum(&self, process: &Process) -> bool {
        let own = &process.member;
        let leader_id = Identity { member_id: own.leader(), ..own.identity() };
        let Some(leader) = self.find(leader_id).and_then(|m| self.machines[m].process()) else {
            return false;
        };

        let voters = &leader.member.applied().conf_state().voters;
        let follows = |id: &&MemberId| {
            let found = self.find(Identity { member_id: **id, ..leader_id });
            let voter = found.and_then(|m| self.machines[m].process());
            voter.is_some_and(|voter| voter.member.leader() == leader_id.member_id)
        };
        voters.iter().filter(follows).count() > voters.len() / 2
            && own.applied().members() == leader.member.applied().members()
    }

    // ---- Repairing ----

    fn begin_repair(&mut self, m: usize, boot: BootConfig, error: Fatal, remedy: Remedy) {
        self.log(|| format!("m{m}: cannot start: {}", error.cause()));
        let secret = u128::from(self.rng.next_u64()).to_le_bytes();
        let repair = Repair::new(boot, error, remedy, self.now_ms, secret, true);
        let repairing = Repairing { repair, peers: Peers::new(), next_round_ms: self.now_ms };
        self.machines[m].state = State::Repairing(Box::new(repairing));
    }

    /// Runs a round of the repair on machine `m`, if one is due.
    fn step_repair(&mut self, m: usize) -> Result<(), Failure> {
        let State::Repairing(state) = &self.machines[m].state else { return Ok(()) };
        if self.now_ms < state.next_round_ms {
            return Ok(());
        }

        // The repair either completes in this round, or reports an obstacle.
        let before = self.machines[m].disk.fork();
        let peers = self.running_at(m, state.repair.peer_urls(&state.peers));
        let now_ms = self.now_ms;
        let obstacle = match self.repairing(m).repair.next_step(now_ms, &peers)? {
            RepairStep::Rejoin => {
                self.check_repair(m, &before)?;
                self.count("repairs by rejoining");
                return self.start(m);
            }
            RepairStep::Restart => {
                self.count("repairs of the WAL");
                return self.start_after_repair(m);
            }
            RepairStep::Download(request, sources) => {
                let (url, source) = *self.rng.pick(&sources);
                self.request_database(m, url, source, request);

                let obstacle = "the download has not finished";
                self.repairing(m).repair.wait(now_ms, obstacle)?;
                obstacle.into()
            }
            RepairStep::Wait(obstacle) => obstacle,
        };

        let state = self.repairing(m);
        state.peers = peers;
        state.next_round_ms = now_ms + REPAIR_ROUND_MS;
        self.advise(m, obstacle);

        // The error may have passed. If not, the repair continues where it is.
        self.start_after_repair(m)
    }

    fn repairing(&mut self, m: usize) -> &mut Repairing {
        let State::Repairing(state) = &mut self.machines[m].state else {
            panic!("m{m} is not being repaired");
        };
        state
    }

    fn start_after_repair(&mut self, m: usize) -> Result<(), Failure> {
        let now_ms = self.now_ms;
        match self.repairing(m).repair.start(now_ms)? {
            Some(booted) => self.run_member(m, booted, Vec::new()),
            None => Ok(()),
        }
    }

    fn request_database(
        &mut self,
        m: usize,
        url: &str,
        source: &MemberStatus,
        request: DatabaseRequest,
    ) {
        let responder = self.register(Pending::Database(m, Box::new(source.clone())));
        let number = self.resolve(m, url).number;
        if let Some(process) = self.machines[number].process_mut() {
            process.workers.inbox.push(Input::DatabaseRequest { responder, request });
        }
    }

    /// Installs the `database` of `source` on machine `m`, if that still waits for it.
    pub(super) fn finish_repair(
        &mut self,
        m: usize,
        source: &MemberStatus,
        database: &[u8],
    ) -> Result<(), Failure> {
        if !matches!(self.machines.get(m), Some(Machine { state: State::Repairing(_), .. })) {
            return Ok(());
        }
        let before = self.machines[m].disk.fork();
        let failed = |e: std::io::Error| Fatal::Io(e.to_string());

        let repair = &mut self.repairing(m).repair;
        let mut file = repair.download()?;
        file.write(database).map_err(failed)?;
        repair.finish(file.sync().map_err(failed)?, source)?;

        self.check_repair(m, &before)?;
        self.count("repairs of the backend");
        self.start_after_repair(m)
    }

    /// Checks that the repair that machine `m` has just made was allowed, and that undoing it
    /// brings back the database and the WAL that it had `before`.
    fn check_repair(&self, m: usize, before: &SimDisk) -> Result<(), String> {
        if self.forbids_repairs {
            return Err("intact files were replaced after a passing read error".into());
        }

        if before.read_whole(&layout().db).is_none() {
            return Ok(());
        }

        let undone = self.machines[m].disk.fork();
        let kept = repair::kept_files(&undone.shared(), &layout()).map_err(|e| e.to_string())?;
        let latest = kept.last().ok_or("a repair has kept no files")?;
        repair::undo(&undone.shared(), &layout(), latest).map_err(|e| e.to_string())?;

        let is_data =
            |path: &std::path::Path| *path == layout().db || path.starts_with(layout().wal);
        let mut files = before.list().into_iter().filter(|path| is_data(path));
        match files.find(|path| before.read_whole(path) != undone.read_whole(path)) {
            Some(path) => Err(format!("undoing a repair does not bring back {}", path.display())),
            None => Ok(()),
        }
    }

    // ---- The network ----

    /// Returns the machine that `url` leads to from machine `m`. A clone resolves its own name to
    /// itself, and no other machine can reach it.
    fn resolve(&self, m: usize, url: &str) -> &Machine {
        let mut candidates = [&self.machines[m]].into_iter().chain(&self.machines);
        candidates.find(|machine| machine::url(machine.number) == url).expect("the URL exists")
    }

    /// Returns the members that machine `m` finds at `urls`.
    fn running_at(&self, m: usize, urls: BTreeSet<String>) -> Peers {
        let status = |url: String| {
            let status = self.resolve(m, &url).status()?.into_running()?;
            Some((url, status))
        };
        urls.into_iter().filter_map(status).collect()
    }

    /// Returns the machine on which the member `identity` runs.
    fn find(&self, identity: Identity) -> Option<usize> {
        let runs = |m: &usize| {
            self.machines[*m].process().is_some_and(|process| process.member.identity() == identity)
        };
        (0..MACHINES).find(runs)
    }

    /// Returns whether TLS fails between members `a` and `b`.
    fn is_tls_failing(&self, a: MemberId, b: MemberId) -> bool {
        self.untrusted.is_some_and(|untrusted| [a, b].contains(&untrusted))
    }

    fn send(&mut self, to: Identity, message: Message) {
        if self.is_tls_failing(message.from, to.member_id) {
            return;
        }

        if let Some(process) = self.find(to).and_then(|m| self.machines[m].process_mut()) {
            // Encoding drops the fields that the wire does not carry.
            let message = Message::decode(message.encode().into()).expect("the message is valid");
            process.workers.inbox.push(Input::raft(message));
        }
    }

    /// Transfers a database snapshot. Returns whether it has arrived.
    fn send_snapshot(&mut self, to: Identity, mut message: Message, database: &[u8]) -> bool {
        if self.is_tls_failing(message.from, to.member_id) {
            return false;
        }

        let Some(m) = self.find(to) else { return false };
        let metadata = &mut message.snapshot.as_mut().expect("a MsgSnap has a snapshot").metadata;

        let receiver =
            SnapshotReceiver::new(self.machines[m].disk.shared(), layout().snap, u64::MAX);
        let saved = receiver.begin(metadata.index).and_then(|mut file| {
            file.write(database)?;
            file.sync()?.commit(metadata)
        });
        if saved.is_ok() {
            self.send(to, message);
        }
        saved.is_ok()
    }

    // ---- Running members ----

    /// Runs the member on machine `m` until its inbox is empty.
    fn step_member(&mut self, m: usize) -> Result<(), Failure> {
        let now_ms = self.now_ms;
        let own = self.process(m).member.identity();

        // Any running member of the cluster can tell this one that it was removed.
        let is_removed = self
            .processes_in(own.cluster_id)
            .any(|peer| peer.member.applied().is_removed(own.member_id));
        if is_removed {
            return self.on_removed(m);
        }

        let active_peers = self.active_peers(own);
        self.process(m).workers.inbox.push(Input::ActivePeers(active_peers));

        let losses_before = reported_losses(self.process(m));

        // Carrying out the effects of a step may yield inputs for another step.
        while !self.process(m).workers.inbox.is_empty() {
            let process = self.process(m);
            let before = process.member.applied().clone();
            let (messages, outputs) = process.workers.step(&mut process.member, now_ms)?;

            if let Some(Input::WalSynced(synced)) = process.workers.inbox.first()
                && synced.stored_rights.is_some_and(|rights| !rights.began_empty())
            {
                self.have_had_data.insert(own.member_id);
            }

            for message in messages {
                self.send(Identity { member_id: message.to, ..own }, message);
            }
            for output in outputs {
                if let Output::Replaced { applied } = &output {
                    check_right_data_survives(&before, applied)?;
                }
                self.carry_out(m, output)?;
            }
        }

        if reported_losses(self.process(m)) > losses_before {
            self.accept_loss();
        }

        let listed = self.process(m).member.applied().members().into_iter().filter(has_started);
        match listed.map(|member| MemberId(member.id)).find(|id| !self.have_had_data.contains(id)) {
            Some(id) => Err(format!("{id:x} is listed as having run before it has data").into()),
            None => Ok(()),
        }
    }

    /// Returns the running members of a cluster.
    fn processes_in(&self, cluster_id: ClusterId) -> impl Iterator<Item = &Process> {
        let processes = self.machines.iter().filter_map(Machine::process);
        processes.filter(move |process| process.member.identity().cluster_id == cluster_id)
    }

    /// Returns the start time of each running peer that member `own` can connect to.
    fn active_peers(&self, own: Identity) -> BTreeMap<MemberId, u64> {
        self.processes_in(own.cluster_id)
            .map(|process| (process.member.identity().member_id, process.started_ms))
            .filter(|(id, _)| *id != own.member_id && !self.is_tls_failing(own.member_id, *id))
            .collect()
    }

    pub(super) fn process(&mut self, m: usize) -> &mut Process {
        self.machines[m].process_mut().expect("the member is running")
    }

    /// Stops a member that its cluster has removed. The operator then moves its data away.
    fn on_removed(&mut self, m: usize) -> Result<(), Failure> {
        let id = self.process(m).member.identity().member_id;
        if self.protected.contains(&id) {
            return Err(format!("healthy member {id:x} was removed").into());
        }

        self.stop(m, Crash::Keep, self.now_ms + RESTART_DELAY_MS);
        self.unmount(m);
        Ok(())
    }

    fn carry_out(&mut self, m: usize, output: Output<Responder>) -> Result<(), Failure> {
        let Some(output) = self.process(m).workers.carry_out(output)? else { return Ok(()) };

        let input = match output {
            Output::FetchStatuses => Input::Statuses(self.statuses_for(m)),
            Output::FetchView(peer) => {
                let identity = Identity { member_id: peer, ..self.process(m).member.identity() };
                let view = self.find(identity).map(|peer| self.process(peer).member.peer_view());
                Input::View(peer, view)
            }
            Output::FetchVersions => {
                let members = self.process(m).member.applied().members().into_iter();
                Input::Versions(members.map(|m| (MemberId(m.id), Some("3.7.0".into()))).collect())
            }
            Output::SendSnapshot { message, applied } => {
                let to = Identity { member_id: message.to, ..self.process(m).member.identity() };
                let arrived = self.send_snapshot(to, message, &read_database(&applied)?);
                Input::SnapshotStatus { to: to.member_id, arrived }
            }
            other => return self.deliver(m, other),
        };
        self.process(m).workers.inbox.push(input);
        Ok(())
    }

    fn statuses_for(&self, m: usize) -> BTreeMap<MemberId, PeerStatus> {
        let own = &self.machines[m].process().expect("the member is running").member;
        let peers = own.applied().members().into_iter();
        let peers = peers.filter(|peer| peer.id != own.identity().member_id.0);

        let status = |peer: pb::Member| {
            let id = MemberId(peer.id);
            let status = self.resolve(m, &peer.peer_ur_ls[0]).status()?;

            if self.is_tls_failing(own.identity().member_id, id) {
                return Some((id, PeerStatus::Untrusted));
            }
            Some((id, status))
        };
        peers.filter_map(status).collect()
    }
}

/// Why a step of a machine has ended early.
pub enum Failure {
    /// The process exits.
    Fatal(Fatal),
    /// A check has failed, which ends the run.
    Check(String),
}

impl From<Fatal> for Failure {
    fn from(error: Fatal) -> Failure {
        Failure::Fatal(error)
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure::Check(text)
    }
}

/// Checks that the terms in the log of `member` never decrease.
fn check_terms(member: &Member<Responder>) -> Result<(), String> {
    let indexes = (1..=member.raft().last_index().0).map(LogIndex);
    let terms = indexes.filter_map(|index| member.raft().term(index));

    if !terms.is_sorted() {
        return Err("the terms in the log decrease".into());
    }
    Ok(())
}

fn reported_losses(process: &Process) -> u64 {
    process.member.stats().counters.actions.get(member::Action::AcceptLoss)
}

/// Returns the member list that `process` reports to its peers.
fn members_of(process: &Process) -> Vec<pb::Member> {
    let members = process.member.applied().members();
    if members.is_empty() { process.remotes.clone() } else { members }
}

/// Returns the flushed database of `applied`.
pub fn read_database(applied: &Applied) -> Result<Vec<u8>, Fatal> {
    let snapshot = applied.db_snapshot();
    let mut bytes = vec![0; snapshot.len() as usize];
    snapshot.read_at(&mut bytes, 0).map_err(store::Error::from)?;
    Ok(bytes)
}

/// Checks that a member has not lost a right value to a database snapshot.
fn check_right_data_survives(before: &Applied, after: &Applied) -> Result<(), String> {
    let (Ok(before), Ok(after)) = (Contents::of(before), Contents::of(after)) else {
        return Ok(());
    };

    let was_right =
        |serial| before.revisions.contains_key(serial) && !before.wrong.contains(serial);
    if after.wrong.iter().any(was_right) {
        return Err("a wrong value has replaced the right one".into());
    }
    Ok(())
}
