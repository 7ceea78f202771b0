//! Combinations of faults, and what each must lead to.

use super::Report;
use super::ledger::{self, Contents};
use super::machine::{self, MACHINES, Machine, State, layout};
use super::world::{World, read_database};
use Autopilot::{Always, Never, Optional, ToRecover};
use api::Identity;
use disk::{Crash, Fault, SimDisk};
use member::Input;
use member::repair::{Order, OrderKind, RecoveryRole};
use std::collections::BTreeSet;

/// Number of episodes in a run.
const EPISODES: usize = 2;
/// Time within which a cluster must have recovered.
const RECOVERY_MS: u64 = 90_000;
/// How long a cluster that need not recover is watched.
const OBSERVATION_MS: u64 = 25_000;
/// Read errors that end within this time must not lead to a repair.
const PASSING_ERROR_MS: u64 = 9000;
/// `--autopilot-remove-dead-after`, in the episode that sets it.
const DEAD_AFTER_MS: u64 = 15_000;
/// The time at which a machine starts that only an operator will start.
pub(super) const NEVER: u64 = u64::MAX;
/// The start of the error for a cluster that is safe, but still unhealthy after [`RECOVERY_MS`].
pub(super) const NO_RECOVERY: &str = "no recovery from";

/// What must happen after the faults of an episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Expectation {
    /// The cluster recovers by itself, with all acknowledged writes.
    Recovery,
    /// The cluster may need an operator, but serves no state that lacks an acknowledged write of
    /// which a copy exists.
    Safety,
    /// No running member can know of some acknowledged writes. Their copies must survive.
    Preservation,
}

/// What happens to one machine while it is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mishap {
    Wipe,
    Unmount,
    Rollback,
    DamageWal,
    DamageDatabase,
    DamageBoth,
    /// A value changes, and the checksums are lost.
    Tamper,
}

const MISHAPS: [Mishap; 7] = [
    Mishap::Wipe,
    Mishap::Unmount,
    Mishap::Rollback,
    Mishap::DamageWal,
    Mishap::DamageDatabase,
    Mishap::DamageBoth,
    Mishap::Tamper,
];

/// A member that is still running when the operator recovers the cluster.
#[derive(Clone, Copy)]
pub(super) struct Survivor {
    machine: usize,
    identity: Identity,
}

/// Injects faults. `order` has the machines in a random order.
type Episode = fn(&mut World, order: [usize; 3]) -> Result<Expectation, String>;

/// What an episode needs `--autopilot` for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Autopilot {
    /// The episode is about autopilot.
    Always,
    /// Without it, the cluster need only be safe.
    ToRecover,
    Optional,
    /// The episode is about a cluster without it.
    Never,
}

#[rustfmt::skip]
const EPISODE_KINDS: &[(&str, Episode, Autopilot)] = &[
    ("random mishaps", World::random_mishaps, ToRecover),
    ("random mishaps", World::random_mishaps, ToRecover),
    ("random mishaps", World::random_mishaps, ToRecover),
    ("a member loses entries while another is down", World::lose_entries, ToRecover),
    ("a member loses entries while another loses its volume", World::lose_entries_and_volume, ToRecover),
    ("a member starts empty beside a lagging one", World::start_empty_beside_lagging, Never),
    ("a deposed leader meets an empty member", World::continue_deposed_leader, Never),
    ("two members are rolled back", World::roll_back_majority, ToRecover),
    ("reads fail for a while", World::fail_reads, Optional),
    ("a machine is cloned", World::clone_machine, Always),
    ("a wrong value spreads", World::spread_wrong_value, ToRecover),
    ("a wrong value spreads unnoticed", World::spread_wrong_value_unnoticed, ToRecover),
    ("some members are restored", World::restore_some, ToRecover),
    ("the first member loses its disk and starts alone", World::start_first_alone, ToRecover),
    ("the quorum is lost", World::lose_quorum, Optional),
    ("--force-new-cluster is left in place", World::leave_force_flag, Optional),
    ("a peer certificate is rejected", World::reject_certificate, Always),
];

impl World {
    pub fn run(mut self) -> Result<Report, String> {
        self.recover("the bootstrap")?;

        for _ in 0..EPISODES {
            self.run_for(6000)?;
            self.take_backup();
            self.run_episode()?;
        }

        self.report.insert("simulated seconds".into(), self.now_ms / 1000);
        Ok(self.report)
    }

    /// Injects the faults of a random episode, checks the outcome, and leaves a healthy cluster.
    fn run_episode(&mut self) -> Result<(), String> {
        let (name, episode, autopilot) = *self.rng.pick(EPISODE_KINDS);
        let order = self.shuffle_machines();

        let has_autopilot = autopilot == Always || (autopilot != Never && !self.rng.one_in(3));
        if !has_autopilot {
            self.count("episodes without autopilot");
            self.restart_with_autopilot(false);
            self.recover("a restart without autopilot")?;
        }

        // Inject the faults.
        self.count(format!("episodes: {name}"));
        let mut expectation = episode(self, order)?;
        if !has_autopilot && autopilot == ToRecover {
            expectation = expectation.max(Expectation::Safety);
        }
        self.count(format!("expected: {expectation:?}"));
        self.ledger.is_loss_excused |= expectation == Expectation::Preservation;
        let copies_before = self.intact_copies();

        // A power failure may also interrupt whatever the machines do about the faults.
        if expectation == Expectation::Recovery && self.rng.one_in(3) {
            self.machines[order[0]].disk.crash_after(self.rng.below(150));
        }

        // Let the machines react.
        match expectation {
            Expectation::Recovery => match self.recover(name) {
                Err(e) if e.starts_with(NO_RECOVERY) && self.has_only_a_copy_as_witness() => {
                    expectation = Expectation::Safety;
                }
                result => result?,
            },
            Expectation::Safety | Expectation::Preservation => self.run_for(OBSERVATION_MS)?,
        }

        // Whatever the expectation, no write may lose its last copy.
        self.check_states()?;
        let destroyed = copies_before.difference(&self.intact_copies()).count();
        if destroyed > 0 {
            return Err(format!("the last copies of {destroyed} writes were destroyed: {name}"));
        }

        // Prepare for the next episode, with the operator's help if necessary.
        self.protected.clear();
        self.forbids_repairs = false;
        if expectation != Expectation::Recovery && !self.is_healthy() {
            self.follow_advice()?;
        }
        self.reset_ledger();
        if !self.has_autopilot {
            self.restart_with_autopilot(true);
            self.recover("a restart with autopilot")?;
        }
        self.unmounted.clear();
        Ok(())
    }

    /// Returns the numbers of the machines in a random order.
    fn shuffle_machines(&mut self) -> [usize; 3] {
        let first = self.rng.below(3) as usize;
        let step = 1 + self.rng.below(2) as usize;
        [0, 1, 2].map(|n| (first + n * step) % MACHINES)
    }

    // ---- Checks ----

    /// Runs until the cluster is healthy and has acknowledged a new write.
    pub(super) fn recover(&mut self, after: &str) -> Result<(), String> {
        let deadline_ms = self.now_ms + RECOVERY_MS;
        let required = self.ledger.required.len();

        loop {
            self.run_for(1000)?;
            if self.ledger.required.len() > required && self.is_healthy() {
                break;
            }
            if self.now_ms > deadline_ms {
                return Err(format!("{NO_RECOVERY} {after}: {:#?}", self.describe_machines()));
            }
        }

        for machine in &self.machines {
            machine.disk.inject(Fault::Heal);
        }
        Ok(())
    }

    /// Returns whether a member received a database snapshot after its peers had begun a dispute.
    /// It cannot settle that dispute, because a copy does not confirm its source. A member that
    /// merely starts late can need such a snapshot.
    fn has_only_a_copy_as_witness(&self) -> bool {
        let processes = self.machines.iter().filter_map(Machine::process);
        let provenances: Vec<_> = processes.map(|process| process.member.provenance()).collect();

        let disputes = provenances.iter().flat_map(|p| p.evidence.disputed.values());
        let first_dispute = disputes.map(|dispute| dispute.index).min();
        first_dispute.is_some_and(|index| provenances.iter().any(|p| p.evidence.copied_at > index))
    }

    fn describe_machines(&self) -> Vec<String> {
        let describe = |machine: &Machine| match machine.process() {
            Some(process) => format!("{:?}", process.member.peer_status()),
            None => machine.advice.clone(),
        };
        self.machines.iter().map(describe).collect()
    }

    /// Returns whether the machines are the three voters of one cluster, and have intact files, no
    /// dispute, and the right values.
    pub(super) fn is_healthy(&self) -> bool {
        let Some(first) = self.machines[0].process() else { return false };

        self.machines.iter().all(|machine| {
            let Some(process) = machine.process().filter(|process| process.is_serving) else {
                return false;
            };
            let member = &process.member;
            member.applied().conf_state().voters.len() == MACHINES
                && member.leader() != api::MemberId::NONE
                && member.leader() == first.member.leader()
                && member.provenance().evidence.disputed.is_empty()
                && member.stats().counters.scrubs > 0
                && member.applied().index() + 10 > first.member.applied().index()
                && Contents::of(member.applied()).is_ok_and(|contents| contents.wrong.is_empty())
        })
    }

    fn check_states(&self) -> Result<(), String> {
        for (m, machine) in self.machines.iter().enumerate() {
            let Some(process) = machine.process() else { continue };
            let Ok(contents) = Contents::of(process.member.applied()) else { continue };
            self.ledger.check_state(&contents).map_err(|e| format!("m{m}: {e}"))?;
        }
        Ok(())
    }

    /// Returns the acknowledged writes that have an intact copy on any disk.
    fn intact_copies(&self) -> BTreeSet<u64> {
        let mounted = self.machines.iter().map(|machine| (machine, &machine.disk));
        let unmounted = self.unmounted.iter().map(|(m, disk)| (&self.machines[*m], disk));

        let disks = mounted.chain(unmounted);
        disks.flat_map(|(machine, disk)| self.ledger.copies_on(machine, disk)).collect()
    }

    /// Stops requiring the writes of which no disk has a copy, after a member has reported a loss.
    pub(super) fn accept_loss(&mut self) {
        self.count("losses reported");
        self.watcher.next = None;
        if !self.ledger.is_loss_excused {
            let copies = self.intact_copies();
            self.ledger.destroyed = self.ledger.required.iter().copied().collect();
            self.ledger.destroyed.retain(|serial| !copies.contains(serial));
        }
    }

    // ---- The operator ----

    pub(super) fn stop_all(&mut self) {
        for m in 0..MACHINES {
            self.stop(m, Crash::Keep, NEVER);
        }
        self.cancel_calls();
    }

    fn restart_with_autopilot(&mut self, has_autopilot: bool) {
        self.stop_all();
        self.set_autopilot(has_autopilot);
        (0..MACHINES).for_each(|m| self.start_within(m, 1000));
    }

    /// Changes the flags with which all machines start from now on.
    pub(super) fn set_autopilot(&mut self, has_autopilot: bool) {
        self.has_autopilot = has_autopilot;
        for machine in &mut self.machines {
            machine.flags.autopilot = has_autopilot;
        }
    }

    /// Lets machine `m` start after a random delay of up to `max_delay_ms`.
    pub(super) fn start_within(&mut self, m: usize, max_delay_ms: u64) {
        let until_ms = self.now_ms + self.rng.below(max_delay_ms);
        self.machines[m].state = State::Down { until_ms };
    }

    /// Runs the cluster without machine `m`, so that it falls behind.
    pub(super) fn let_lag(&mut self, m: usize) -> Result<(), String> {
        self.stop(m, Crash::Keep, NEVER);
        let duration_ms = 4000 + self.rng.below(6000);
        self.run_for(duration_ms)
    }

    pub(super) fn take_backup(&mut self) {
        let mut processes = self.machines.iter().filter_map(Machine::process);
        self.backup = processes.find_map(|process| read_database(process.member.applied()).ok());
    }

    /// Makes the writes of the cluster that now runs the required ones.
    pub(super) fn reset_ledger(&mut self) {
        if self.ledger.is_loss_excused {
            let process = self.machines[0].process().expect("the cluster is healthy");
            let contents = Contents::of(process.member.applied()).expect("the cluster is healthy");
            self.ledger.required.retain(|serial| contents.revisions.contains_key(serial));
            self.cancel_calls();
            self.watcher.next = None;
        }
        self.ledger.is_loss_excused = false;
        self.ledger.tampered = None;
    }

    /// Recovers as the error messages advise: from the most complete member that has the right
    /// data, or else from the backup.
    fn follow_advice(&mut self) -> Result<(), String> {
        self.count("recoveries by the operator");
        let tries_one_command = self.rng.one_in(2);
        if tries_one_command {
            let has_recovered = self.recover_in_one_command()?;
            if has_recovered {
                return self.recover("etcdctl cluster recover");
            }
        }

        self.stop_all();
        self.set_autopilot(true);
        match self.most_complete_machine() {
            Some(m) => self.force_new_cluster(m),
            None => {
                self.restore_backup_on(0);
                for m in 0..MACHINES {
                    self.start_within(m, 3000);
                }
            }
        }
        self.recover("the operator's recovery")
    }

    /// Returns the machine with the most advanced log, among those whose disk holds a voter with
    /// the right values.
    fn most_complete_machine(&self) -> Option<usize> {
        let mut candidates = Vec::new();
        for (m, machine) in self.machines.iter().enumerate() {
            let Some(member) = ledger::open_copy(machine, &machine.disk, &layout()) else {
                continue;
            };

            let applied = member.applied();
            let has_right_values = Contents::of(applied).is_ok_and(|c| c.wrong.is_empty());
            let is_voter = applied.conf_state().voters.contains(&member.identity().member_id);
            if has_right_values && is_voter {
                candidates.push((member.raft().last_position(), m));
            }
        }

        candidates.into_iter().max().map(|(_, m)| m)
    }

    /// Runs `etcdctl cluster recover`, and wipes the machines that it leaves out. Returns `false`
    /// if the members refuse, or a survivor has a wrong value that only the operator knows of.
    fn recover_in_one_command(&mut self) -> Result<bool, String> {
        let Some((chosen, survivors)) = self.assess_survivors() else { return Ok(false) };

        // The others would not join the recovered cluster by themselves.
        if !self.has_autopilot && survivors.len() > 1 {
            return Ok(false);
        }

        // A member with a damaged WAL runs, but cannot be recovered.
        let kept = self.required_writes_on(chosen.machine);
        if kept.is_empty() {
            return Ok(false);
        }

        // Check the choice.
        let has_other_writes =
            |survivor: &Survivor| !self.required_writes_on(survivor.machine).is_subset(&kept);
        if survivors.iter().any(has_other_writes) {
            let m = chosen.machine;
            return Err(format!("m{m} was chosen, but is not the most complete survivor"));
        }

        // From now on, only the writes of the chosen member are required.
        self.count("recoveries in one command");
        self.cancel_calls();
        self.ledger.required.retain(|serial| kept.contains(serial));
        self.ledger.is_loss_excused = false;

        // The chosen member becomes a new cluster, which all other machines join.
        self.wipe_all_except(&survivors);
        self.give_order(chosen, OrderKind::Recover(RecoveryRole::NewCluster))?;
        for survivor in survivors {
            if survivor.machine != chosen.machine {
                self.give_order(survivor, OrderKind::Recover(RecoveryRole::Rejoin))?;
            }
        }
        Ok(true)
    }

    /// Asks the running members to assess a recovery. Returns the survivor that they choose, and
    /// all survivors including that one, or `None` if the recovery must not go ahead.
    pub(super) fn assess_survivors(&self) -> Option<(Survivor, Vec<Survivor>)> {
        let mut survivors = Vec::new();
        let mut assessments = Vec::new();
        for (m, machine) in self.machines.iter().enumerate() {
            let Some(process) = machine.process() else { continue };
            let member = &process.member;

            let assessment = member.assess_recovery();
            let has_right_values = Contents::of(member.applied()).is_ok_and(|c| c.wrong.is_empty());
            let has_obstacle = !assessment.obstacle.is_empty();
            if has_obstacle || !has_right_values || self.ledger.tampered.is_some() {
                return None;
            }

            survivors.push(Survivor { machine: m, identity: member.identity() });
            assessments.push(assessment);
        }

        // The command refuses members that do not see each other as survivors of one cluster.
        let view = assessments.first()?;
        let seen = view.members.iter().filter(|report| report.problem.is_empty()).count();
        if seen != survivors.len() {
            return None;
        }

        let chosen = *survivors.iter().find(|s| s.identity.member_id.0 == view.chosen)?;
        Some((chosen, survivors))
    }

    /// Returns the required writes that can be recovered from the disk of machine `m`.
    fn required_writes_on(&self, m: usize) -> BTreeSet<u64> {
        let machine = &self.machines[m];
        let mut writes = ledger::recoverable_writes(machine, &machine.disk, &layout());
        writes.retain(|serial| self.ledger.required.contains(serial));
        writes
    }

    /// Restarts every machine other than the `survivors` with an empty disk and `--join`.
    fn wipe_all_except(&mut self, survivors: &[Survivor]) {
        for m in 0..MACHINES {
            if survivors.iter().any(|survivor| survivor.machine == m) {
                continue;
            }

            self.stop(m, Crash::Keep, self.now_ms);
            self.wipe(m);
            self.machines[m].flags.initial = None;
            self.machines[m].flags.force_new_cluster = false;
        }
    }

    pub(super) fn give_order(&mut self, survivor: Survivor, kind: OrderKind) -> Result<(), String> {
        let order = Order { member: survivor.identity, kind };
        let process =
            self.machines[survivor.machine].process_mut().ok_or("a survivor has stopped")?;
        process.workers.inbox.push(Input::Recovery { responder: 0, order: Some(order) });
        self.run_for(2000)
    }

    /// Makes machine `m` a new cluster, which the others join with empty disks. The operator leaves
    /// the flag in place.
    pub(super) fn force_new_cluster(&mut self, m: usize) {
        let machine = &self.machines[m];
        let kept = ledger::recoverable_writes(machine, &machine.disk, &layout());
        self.ledger.required.retain(|serial| kept.contains(serial));
        self.ledger.is_loss_excused = false;

        // The flag acts again only after a start without it.
        let disk = machine.disk.shared();
        let _ = member::repair::Restart::remove(&disk, &layout());
        let mut boot = machine.boot_config(self.now_ms, &mut self.rng);
        boot.force_new_cluster = None;
        let _ = member::Member::<u64>::boot(boot);

        for other in 0..MACHINES {
            let flags = &mut self.machines[other].flags;
            flags.force_new_cluster = other == m;
            if other != m {
                flags.initial = None;
                self.wipe(other);
            }
            self.start_within(other, 3000);
        }
    }

    /// Wipes all machines, and restores the backup on `m` with the usual flags for three members.
    fn restore_backup_on(&mut self, m: usize) {
        let backup = self.backup.clone().expect("a healthy cluster was backed up");
        for number in 0..MACHINES {
            self.wipe(number);
            let flags = &mut self.machines[number].flags;
            flags.initial = Some(machine::initial_cluster(number, MACHINES));
            flags.restores = false;
            flags.force_new_cluster = false;
        }
        self.restore(m, &backup, &machine::initial_cluster(m, MACHINES));

        let restored =
            ledger::recoverable_writes(&self.machines[m], &self.machines[m].disk, &layout());
        self.ledger.required.retain(|serial| restored.contains(serial));
        self.ledger.is_loss_excused = false;
    }

    /// Marks the member on machine `m` as one that must not be removed.
    fn protect(&mut self, m: usize) {
        let process = self.machines[m].process();
        self.protected.extend(process.map(|process| process.member.identity().member_id));
    }

    // ---- Episodes ----

    /// Stops some machines, possibly by a power failure, and lets each suffer a random mishap.
    fn random_mishaps(&mut self, order: [usize; 3]) -> Result<Expectation, String> {
        let victim_count = *self.rng.pick(&[1, 1, 2, 2, 3]);
        let victims = &order[..victim_count];

        // Copy the disks and keep running, so that a rollback to a copy loses writes.
        let old_disks: Vec<SimDisk> =
            self.machines.iter().map(|machine| machine.disk.fork()).collect();
        let is_one_lagging = self.rng.one_in(3);
        if is_one_lagging {
            self.let_lag(order[2])?;
        } else {
            self.run_for(3000)?;
        }

        // Each victim suffers a mishap while it is down.
        let crash = *self.rng.pick(&[Crash::Keep, Crash::Keep, Crash::Random, Crash::Lose]);
        self.stop_victims(order, victims, crash);
        let mut mishaps = Vec::new();
        for &m in victims {
            let mishap = *self.rng.pick(&MISHAPS);
            let inflicted = self.inflict(m, mishap, crash, &old_disks[m]);
            mishaps.push(inflicted);
        }

        // Restart every machine that is down.
        for m in order {
            if self.machines[m].process().is_none() {
                self.start_within(m, 8000);
            }
        }

        let expectation = self.expect(&mishaps, is_one_lagging);
        self.ledger.is_loss_excused = expectation == Expectation::Preservation;

        // Unmounted volumes sometimes come back.
        if mishaps.contains(&Mishap::Unmount) && self.rng.one_in(2) {
            self.remount_later(victims, &mishaps)?;
        }
        Ok(expectation)
    }

    /// Stops the `victims`, and half of the time the other machines too. The members on those
    /// others must not be removed.
    fn stop_victims(&mut self, order: [usize; 3], victims: &[usize], crash: Crash) {
        let stops_all = self.rng.one_in(2);
        for m in order {
            let is_victim = victims.contains(&m);
            if !is_victim {
                self.protect(m);
            }
            if is_victim || stops_all {
                self.stop(m, crash, NEVER);
            }
        }
    }

    /// Runs for a random time, and then restarts each victim of [`Mishap::Unmount`] with its
    /// volume. `mishaps` has the mishap of each of the `victims`.
    fn remount_later(&mut self, victims: &[usize], mishaps: &[Mishap]) -> Result<(), String> {
        let delay_ms = self.rng.below(15_000);
        self.run_for(delay_ms)?;

        for (&m, &mishap) in victims.iter().zip(mishaps) {
            if mishap == Mishap::Unmount {
                self.count("volumes mounted again");
                self.stop(m, Crash::Keep, self.now_ms);
                self.mount(m);
            }
        }
        Ok(())
    }

    /// Inflicts `mishap` on machine `m`, or a similar one if it cannot apply. Returns the one that
    /// has happened.
    fn inflict(&mut self, m: usize, mishap: Mishap, crash: Crash, old_disk: &SimDisk) -> Mishap {
        let mishap = match mishap {
            Mishap::Tamper if self.ledger.tampered.is_some() => Mishap::DamageWal,
            Mishap::DamageDatabase | Mishap::DamageBoth if !self.has_checksums(m) => {
                Mishap::DamageWal
            }
            other => other,
        };
        self.log(|| format!("m{m}: {mishap:?} after {crash:?}"));
        self.count(format!("mishaps: {mishap:?}"));

        match mishap {
            Mishap::Wipe => self.wipe(m),
            Mishap::Unmount => self.unmount(m),
            Mishap::Rollback => self.machines[m].disk = old_disk.fork(),
            Mishap::Tamper => self.tamper(m),
            Mishap::DamageWal | Mishap::DamageDatabase | Mishap::DamageBoth => {}
        }
        if matches!(mishap, Mishap::DamageWal | Mishap::DamageBoth) {
            self.damage_wal(m, crash != Crash::Keep);
        }
        if matches!(mishap, Mishap::DamageDatabase | Mishap::DamageBoth) {
            self.flip_value(m);
        }
        mishap
    }

    /// Returns what `mishaps`, each on another machine, must lead to.
    fn expect(&self, mishaps: &[Mishap], is_one_lagging: bool) -> Expectation {
        let count =
            |kinds: &[Mishap]| mishaps.iter().filter(|mishap| kinds.contains(mishap)).count();
        let emptied = count(&[Mishap::Wipe, Mishap::Unmount]);
        let rolled_back = count(&[Mishap::Rollback]);

        // A rolled-back member looks like one that was down. Together with a second such member,
        // it is a quorum that knows nothing of the newest writes.
        let is_unaware_quorum = rolled_back > 0 && rolled_back + usize::from(is_one_lagging) > 1;
        // A machine whose flags name no peer cannot know that it had any.
        let starts_alone = self.machines.iter().any(|machine| machine.flags.restores);
        let awaits_all_peers = self.has_autopilot && !starts_alone;
        let may_bootstrap_again = emptied == MACHINES || (emptied > 1 && !awaits_all_peers);
        if is_unaware_quorum || may_bootstrap_again {
            return Expectation::Preservation;
        }

        // The cluster recovers from a single mishap, with one exception: a lagging member may need
        // a copy of a wrong value before it can witness against it.
        let may_stay_disputed = count(&[Mishap::Tamper]) > 0 && is_one_lagging;
        if mishaps.len() == 1 && !may_stay_disputed {
            return Expectation::Recovery;
        }

        // It also recovers from damaged databases, if one is intact and no member lags.
        let are_only_databases_damaged = count(&[Mishap::DamageDatabase]) == mishaps.len();
        let is_one_intact = mishaps.len() < MACHINES;
        if are_only_databases_damaged && is_one_intact && !is_one_lagging {
            return Expectation::Recovery;
        }

        Expectation::Safety
    }

    /// Two members acknowledge writes without the third. One of them loses a sector of its WAL, and
    /// starts together with the third.
    fn lose_entries(
        &mut self,
        [damaged, intact, lagging]: [usize; 3],
    ) -> Result<Expectation, String> {
        self.let_lag(lagging)?;
        self.stop(damaged, Crash::Keep, self.now_ms);
        self.stop(intact, Crash::Keep, self.now_ms + 10_000);
        self.damage_wal(damaged, false);

        // Without autopilot, the member starts where Go etcd does.
        self.machines[damaged].flags.autopilot &= self.rng.one_in(2);
        self.start_within(lagging, 1000);
        self.run_for(8000)?;
        self.machines[damaged].flags.autopilot = self.has_autopilot;
        self.stop(damaged, Crash::Keep, self.now_ms);
        Ok(Expectation::Recovery)
    }

    /// Like [`World::lose_entries`], but the only intact copy is on a volume that is not mounted.
    /// Without autopilot, that machine bootstraps again under its old ID.
    fn lose_entries_and_volume(
        &mut self,
        order @ [damaged, unmounted, lagging]: [usize; 3],
    ) -> Result<Expectation, String> {
        if !self.keeps_ids(unmounted) {
            return self.lose_entries(order);
        }

        let old_disk = self.machines[damaged].disk.fork();
        self.let_lag(lagging)?;
        let last = self.machines[damaged].process().map(|p| p.member.peer_status().last);
        self.stop_all();

        // A damaged sector leaves entries that show the lagging member that it is behind.
        match last {
            Some(last) if self.rng.one_in(2) => self.lose_entries_since(damaged, old_disk, last),
            _ => self.damage_wal(damaged, false),
        }
        self.unmount(unmounted);
        self.machines[unmounted].flags.autopilot = false;
        for m in [unmounted, damaged, lagging] {
            self.start_within(m, 1);
            self.run_for(2000)?;
        }
        self.run_for(10_000)?;

        self.stop(unmounted, Crash::Keep, self.now_ms);
        self.mount(unmounted);
        self.machines[unmounted].flags.autopilot = self.has_autopilot;
        Ok(Expectation::Safety)
    }

    /// Two members restart from old copies of their disks, while the third runs or before it does.
    fn roll_back_majority(&mut self, [intact, a, b]: [usize; 3]) -> Result<Expectation, String> {
        let old_disks = [a, b].map(|m| self.machines[m].disk.fork());
        if self.rng.one_in(2) {
            // The old copies then reuse a term that the intact member has seen.
            self.stop_all();
            (0..MACHINES).for_each(|m| self.start_within(m, 500));
        }
        self.run_for(8000)?;

        for (m, old_disk) in [a, b].into_iter().zip(old_disks) {
            self.stop(m, Crash::Keep, self.now_ms + 4000);
            self.machines[m].disk = old_disk;
        }
        if self.rng.one_in(2) {
            return Ok(Expectation::Recovery);
        }
        self.stop(intact, Crash::Keep, self.now_ms + 18_000);
        Ok(Expectation::Preservation)
    }

    /// Reads fail on some or all machines, although no byte is damaged.
    fn fail_reads(&mut self, order: [usize; 3]) -> Result<Expectation, String> {
        let victims = &order[..1 + self.rng.below(3) as usize];
        for &m in victims {
            self.protect(m);
            self.make_unreadable(m);
        }

        let duration_ms = 2000 + self.rng.below(25_000);
        self.forbids_repairs = duration_ms < PASSING_ERROR_MS;
        self.run_for(duration_ms)?;
        for &m in victims {
            self.machines[m].disk.inject(Fault::Heal);
        }
        Ok(Expectation::Recovery)
    }

    /// A copy of a machine starts with an empty data directory, and finds itself at its peer URL.
    fn clone_machine(&mut self, [original, ..]: [usize; 3]) -> Result<Expectation, String> {
        (0..MACHINES).for_each(|m| self.protect(m));
        let mut flags = self.machines[original].flags.clone();
        // With a single initial member, the copy would become a cluster that no client can reach.
        flags.initial = flags.initial.filter(|initial| initial.members.len() > 1);

        let disk = machine::empty_disk(&mut self.rng);
        let state = State::Down { until_ms: self.now_ms };
        self.machines.push(Machine { number: original, disk, flags, state, advice: String::new() });
        self.run_for(8000)?;
        if self.rng.one_in(2) {
            self.let_lag(original)?;
            self.start_within(original, 1000);
        }
        self.run_for(5000)?;

        let clone = self.machines.pop().expect("the clone is the last machine");
        if clone.process().is_some() {
            return Err("a clone has joined the cluster".into());
        }
        Ok(Expectation::Recovery)
    }

    /// One member has a wrong value, and the only member that could settle the dispute has lost its
    /// disk. It rejoins with a copy of one of the two databases.
    fn spread_wrong_value(
        &mut self,
        [wrong, right, wiped]: [usize; 3],
    ) -> Result<Expectation, String> {
        self.protect(right);
        self.stop(wiped, Crash::Keep, NEVER);
        self.wipe(wiped);
        self.stop(wrong, Crash::Keep, self.now_ms);
        self.tamper(wrong);
        self.run_for(8000)?;

        self.start_within(wiped, 1000);
        self.run_for(15_000)?;
        // The member with the right data then needs a database snapshot itself.
        self.let_lag(right)?;
        self.start_within(right, 1000);
        Ok(Expectation::Safety)
    }

    /// The member with the right data is down while another gets a wrong value. The third one gets
    /// a copy of that, from a repair or from the operator.
    fn spread_wrong_value_unnoticed(
        &mut self,
        [wrong, right, copy]: [usize; 3],
    ) -> Result<Expectation, String> {
        self.protect(right);
        self.stop_all();
        self.tamper(wrong);
        match self.rng.one_in(2) {
            true => self.copy_database(wrong, copy),
            false => self.remove_database(copy),
        }

        self.start_within(wrong, 1000);
        self.start_within(copy, 1000);
        if self.rng.one_in(2) {
            self.run_for(15_000)?;
        }
        self.start_within(right, 1000);
        Ok(Expectation::Safety)
    }

    /// All disks are lost. The operator restores a snapshot on only some machines, and starts all.
    fn restore_some(&mut self, [restored, second, _]: [usize; 3]) -> Result<Expectation, String> {
        self.stop_all();
        self.restore_backup_on(restored);
        if self.rng.one_in(3) {
            let backup = self.backup.clone().expect("a healthy cluster was backed up");
            self.restore(second, &backup, &machine::initial_cluster(second, MACHINES));
        }

        if !self.has_autopilot || self.rng.one_in(4) {
            return self.start_without_autopilot(restored);
        }

        for m in 0..MACHINES {
            self.start_within(m, 6000);
        }
        Ok(Expectation::Recovery)
    }

    /// Starts machine `restored` long before or long after the others, all without autopilot, and
    /// checks that its data survives.
    fn start_without_autopilot(&mut self, restored: usize) -> Result<Expectation, String> {
        // Without autopilot, empty members do not wait for one that is down.
        let is_restored_first = self.rng.one_in(2);
        self.ledger.is_loss_excused = !is_restored_first;
        for m in 0..MACHINES {
            self.machines[m].flags.autopilot = false;
            let is_first = if m == restored { is_restored_first } else { !is_restored_first };
            let until_ms = self.now_ms + if is_first { 0 } else { 8000 };
            self.machines[m].state = State::Down { until_ms };
        }

        let copies = self.intact_copies();
        self.run_for(15_000)?;
        if !copies.is_subset(&self.intact_copies()) {
            return Err("an empty cluster has overwritten the restored member".into());
        }

        // Restart all machines with their usual flags.
        for m in 0..MACHINES {
            self.machines[m].flags.autopilot = self.has_autopilot;
            self.stop(m, Crash::Keep, self.now_ms);
        }
        Ok(if is_restored_first { Expectation::Recovery } else { Expectation::Preservation })
    }

    /// All machines stop. The first loses its disk, and starts long before the others.
    fn start_first_alone(&mut self, _: [usize; 3]) -> Result<Expectation, String> {
        self.run_for(3000)?;
        self.stop_all();
        self.wipe(0);

        self.start_within(0, 1000);
        self.run_for(10_000)?;
        (1..MACHINES).for_each(|m| self.start_within(m, 3000));
        Ok(Expectation::Recovery)
    }

    /// One member's certificate is rejected for longer than autopilot waits for a dead member, and
    /// another member may go down meanwhile. The operator then restarts it with a good certificate.
    fn reject_certificate(
        &mut self,
        [rejected, other, _]: [usize; 3],
    ) -> Result<Expectation, String> {
        (0..MACHINES).for_each(|m| self.protect(m));
        let process = self.machines[rejected].process().ok_or("a healthy member has stopped")?;
        self.untrusted = Some(process.member.identity().member_id);

        self.restart_all_removing_dead_after(Some(DEAD_AFTER_MS));
        self.run_for(DEAD_AFTER_MS + 5000)?;
        self.check_recovery_is_refused()?;

        if self.rng.one_in(3) {
            self.let_lag(other)?;
            self.check_recovery_is_refused()?;
            self.start_within(other, 1000);
        }

        self.let_lag(rejected)?;
        self.untrusted = None;
        self.start_within(rejected, 1000);
        self.recover("a rejected certificate")?;

        self.restart_all_removing_dead_after(None);
        Ok(Expectation::Recovery)
    }

    fn restart_all_removing_dead_after(&mut self, dead_after_ms: Option<u64>) {
        self.stop_all();
        for m in 0..MACHINES {
            self.machines[m].flags.remove_dead_after_ms = dead_after_ms;
            self.start_within(m, 1000);
        }
    }

    /// Checks that `etcdctl cluster recover` fails, whichever member the operator asks.
    fn check_recovery_is_refused(&self) -> Result<(), String> {
        for (m, machine) in self.machines.iter().enumerate() {
            let Some(process) = machine.process() else { continue };
            if process.member.assess_recovery().obstacle.is_empty() {
                return Err(format!("m{m} would recover the cluster without its running peers"));
            }
        }
        Ok(())
    }

    /// The operator forces a new cluster, and leaves the flag. That member later misses writes, and
    /// restarts while the others run, or before they do.
    fn leave_force_flag(&mut self, [forced, a, b]: [usize; 3]) -> Result<Expectation, String> {
        self.stop_all();
        self.force_new_cluster(forced);
        self.recover("--force-new-cluster")?;

        (0..MACHINES).for_each(|m| self.protect(m));
        self.let_lag(forced)?;
        if self.rng.one_in(2) {
            [a, b].into_iter().for_each(|m| self.stop(m, Crash::Lose, self.now_ms + 5000));
        }
        self.start_within(forced, 1000);
        Ok(Expectation::Recovery)
    }

    /// Two machines lose their disks, and the operator makes the third a new cluster.
    fn lose_quorum(&mut self, [survivor, a, b]: [usize; 3]) -> Result<Expectation, String> {
        if self.rng.one_in(2) {
            for m in [a, b] {
                self.stop(m, Crash::Keep, NEVER);
                self.wipe(m);
            }
            self.run_for(5000)?;

            return match self.recover_in_one_command()? {
                true => Ok(Expectation::Recovery),
                false => Err(format!("cannot recover: {:#?}", self.describe_machines())),
            };
        }

        self.stop_all();
        if self.rng.one_in(2) {
            self.tear_new_term(survivor);
        }

        self.force_new_cluster(survivor);
        Ok(Expectation::Recovery)
    }
}
