//! Runs a generated operator [`Procedure`], and checks that the cluster then recovers.
//!
//! It may stay down only if the procedure can leave two histories or an unusable directory, and a
//! member reports that or has the files of two clusters.
//!
//! Clients must see every acknowledged write until the operator has changed the files of a second
//! member, or has started Go etcd. Once the cluster is healthy again, they must see each later one.
//!
//! Go etcd is imitated by its effect on the files: while a member "runs Go", its side files do not
//! change unless the operator replaces them, and the last commit of its database is not its own.
//! Go etcd cannot tell histories apart, so they may mix once such a member has met another one.

use super::Report;
use super::episodes::{NEVER, NO_RECOVERY};
use super::machine::{self, MACHINES, Machine, Process, State, layout};
use super::world::World;
use disk::{Crash, SimDisk};
use driver::procedure::{ALL, CopiedFirst, Files, Implementation, Procedure, Step};
use member::repair::{Order, OrderKind, RecoveryRole};
use member::{Input, LogEnd, Wait};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The contents of some files, by path.
type FileSet = BTreeMap<PathBuf, Vec<u8>>;

/// What the operator keeps for one machine.
#[derive(Default)]
struct Saved {
    copy: FileSet,
    /// The side files as of the switch to Go etcd, while the machine runs that.
    side_files: Option<FileSet>,
}

fn read_files(disk: &SimDisk, is_wanted: impl Fn(&Path) -> bool) -> FileSet {
    let paths = disk.list().into_iter().filter(|path| is_wanted(path));
    paths.filter_map(|path| Some((path.clone(), disk.read_whole(&path)?))).collect()
}

fn write_files(disk: &SimDisk, files: &FileSet) {
    let disk = disk.shared();
    for (path, bytes) in files {
        disk.create_dir_all(disk::parent_dir(path), 0o700).expect("the disk is healthy");
        disk.write_atomically(path, bytes).expect("the disk is healthy");
    }
}

fn remove_files(disk: &SimDisk, is_unwanted: impl Fn(&Path) -> bool) {
    for path in read_files(disk, is_unwanted).keys() {
        disk.shared().remove_file(path).expect("the disk is healthy");
    }
}

fn is_among(files: Files, path: &Path) -> bool {
    files.paths().iter().any(|part| path.starts_with(layout().data.join(part)))
}

impl Saved {
    /// Replaces `files` on the machine's `disk` with those in `source`.
    fn replace_files(&mut self, disk: &SimDisk, mut source: FileSet, files: Files) {
        let is_removed = |path: &Path| files != Files::Overlay && is_among(files, path);
        source.retain(|path, _| is_among(files, path));

        remove_files(disk, is_removed);
        write_files(disk, &source);

        if let Some(side_files) = &mut self.side_files {
            side_files.retain(|path, _| !is_removed(path));
            side_files.extend(source.into_iter().filter(|(path, _)| is_side_file(path)));
        }
    }
}

fn is_side_file(path: &Path) -> bool {
    path.parent() == Some(&layout().member) || path.ends_with("synced.tmp")
}

/// Commits to the database as another program would.
fn commit_as_go(disk: &SimDisk) {
    let commit = || -> Result<(), bolt::Error> {
        let db = bolt::Db::open(disk.shared(), &layout().db, bolt::Options::default())?;
        let mut tx = db.begin()?;
        tx.delete_bucket(b"alarm")?;
        tx.create_bucket(b"alarm")?;
        tx.commit()
    };

    if disk.read_whole(&layout().db).is_some() {
        commit().expect("the database is intact");
    }
}

/// Returns whether `machine` shows a problem that only an operator can settle.
fn needs_operator(machine: &Machine) -> bool {
    let Some(process) = machine.process() else { return true };
    let member = &process.member;
    let status = member.peer_status();

    member.stats().foreign_peers > 0
        || member.stats().is_disputed
        || member.wait().is_some_and(Wait::is_fence)
        || LogEnd::of(status.last, status.lineage()) == LogEnd::Empty
}

/// Returns the member whose files `step` changes.
fn changed_member(step: &Step) -> Option<usize> {
    match *step {
        Step::PutBack(m, _) | Step::RemoveSnap(m) | Step::Wipe(m) | Step::Restore(m, ..) => Some(m),
        Step::CopyDatabase { to, .. } => Some(to),
        _ => None,
    }
}

impl World {
    pub fn run_procedure(mut self) -> Result<Report, String> {
        self.recover("the bootstrap")?;

        let is_grown = self.machines[0].flags.restores;
        if is_grown && self.rng.one_in(4) {
            self.bootstrap_first_again()?;
        } else if self.rng.one_in(16) {
            self.return_after_recovery()?;
        } else {
            let procedure = Procedure::generate(|end| self.rng.below(end));
            let has_autopilot = self.rng.one_in(2);
            self.follow(&procedure, has_autopilot)?;
        }
        Ok(self.report)
    }

    pub fn run_script(
        mut self,
        procedure: &Procedure,
        has_autopilot: bool,
    ) -> Result<Report, String> {
        self.recover("the bootstrap")?;
        self.follow(procedure, has_autopilot)?;
        Ok(self.report)
    }

    fn follow(&mut self, procedure: &Procedure, has_autopilot: bool) -> Result<(), String> {
        self.set_autopilot(has_autopilot);

        // Parts of a directory may meet those of another history.
        let is_partial = |step: &Step| {
            matches!(
                step,
                Step::PutBack(_, Files::Database | Files::Wal) | Step::CopyDatabase { .. }
            )
        };
        let steps = || procedure.steps.iter();
        let has_one_history = !steps()
            .any(|step| matches!(step, Step::Restore(..) | Step::Switch(..)))
            && BTreeSet::from_iter(steps().filter_map(changed_member)).len() == 1;
        self.may_mix_histories = steps().any(is_partial) && !has_one_history;

        let mut saved = ALL.map(|_| Saved::default());
        let mut changed = BTreeSet::new();
        for step in steps() {
            self.log(|| format!("operator: {step:?}"));
            changed.extend(changed_member(step));
            self.has_run_go |= matches!(step, Step::Switch(_, Implementation::Go));
            self.ledger.is_loss_excused |= changed.len() > 1 || self.has_run_go;
            self.take_step(*step, &mut saved)?;

            if *step == Step::Write && !self.has_run_go && self.is_healthy() {
                changed.clear();
                self.reset_ledger();
            }
        }

        // As in Go etcd, a member on an old copy of its disk exits until the leader changes.
        self.stop_all();
        (0..MACHINES).for_each(|m| self.start_within(m, 1000));

        match self.recover("a procedure") {
            Ok(()) => self.check_failover(),
            Err(e) if e.starts_with(NO_RECOVERY) && !procedure.is_sound && self.is_refusing() => {
                self.log(|| e);
                self.count("procedures that end in a refusal");
                Ok(())
            }
            Err(e) if e.starts_with(NO_RECOVERY) && self.has_rejoined_outsider() => self.resume(),
            Err(e) => Err(e),
        }
    }

    fn is_refusing(&self) -> bool {
        let cluster_id = |m: usize| Some(self.machines[m].process()?.member.identity().cluster_id);
        let has_two_clusters = (1..MACHINES).any(|m| cluster_id(m) != cluster_id(0));

        // The WAL is from one cluster, and the database from another.
        let is_unlisted = |process: &Process| {
            let own = process.member.provenance();
            !own.members.contains_key(&own.identity.member_id)
        };
        let has_mixed_files = self.may_mix_histories
            && self.machines.iter().filter_map(Machine::process).any(is_unlisted);

        has_two_clusters || has_mixed_files || self.machines.iter().any(needs_operator)
    }

    /// Returns whether a member waits for a machine that has rejoined under a new ID, of which a
    /// rollback has made it forget. That machine has the newer writes.
    fn has_rejoined_outsider(&self) -> bool {
        let members = || self.machines.iter().filter_map(Machine::process).map(|p| &p.member);
        let mut waiting = members().filter(|member| member.wait().is_some_and(|w| !w.is_fence()));

        waiting.any(|member| {
            let known = &member.provenance().members;
            members().any(|other| !known.contains_key(&other.identity().member_id))
        })
    }

    /// Runs `etcdctl cluster resume`, and checks that the cluster then accepts writes.
    pub(super) fn resume(&mut self) -> Result<(), String> {
        self.count("waits ended with cluster resume");
        for process in self.machines.iter_mut().filter_map(Machine::process_mut) {
            let order = Order { member: process.member.identity(), kind: OrderKind::Resume };
            process.workers.inbox.push(Input::Recovery { responder: 0, order: Some(order) });
        }

        self.await_write("after etcdctl cluster resume")
    }

    pub(super) fn await_write(&mut self, situation: &str) -> Result<(), String> {
        let acknowledged = self.ledger.required.len();
        let deadline_ms = self.now_ms + 30_000;

        while self.ledger.required.len() == acknowledged {
            if self.now_ms > deadline_ms {
                return Err(format!("the cluster accepts no write {situation}"));
            }
            self.run_for(500)?;
        }
        Ok(())
    }

    /// Checks that any two members can elect a leader, and lose no write from now on.
    fn check_failover(&mut self) -> Result<(), String> {
        self.count("procedures that end healthy");
        self.reset_ledger();

        for absent in ALL {
            self.stop(absent, Crash::Keep, NEVER);
            self.run_for(1000)?;

            self.await_write(&format!("without m{absent}"))?;
            self.start_within(absent, 100);
        }
        Ok(())
    }

    fn take_step(&mut self, step: Step, saved: &mut [Saved; 3]) -> Result<(), String> {
        match step {
            Step::Write => {
                self.run_for(6000)?;
                self.may_mix_histories |= self.has_go_met_other_history(saved);
            }
            Step::Stop(m) => self.stop_gracefully(m),
            Step::Kill(m) => self.stop(m, Crash::Keep, NEVER),
            Step::Start(m) => self.start_within(m, 500),

            Step::Copy(m, first) => saved[m].copy = self.copy_directory(m, first)?,
            Step::PutBack(m, files) => {
                let copy = saved[m].copy.clone();
                saved[m].replace_files(&self.machines[m].disk, copy, files);
            }
            Step::CopyDatabase { from, to } => {
                let source = read_files(&self.machines[from].disk, |_| true);
                saved[to].replace_files(&self.machines[to].disk, source, Files::Database);
            }
            Step::RemoveSnap(m) => {
                remove_files(&self.machines[m].disk, |path| path.starts_with(layout().snap));
            }
            Step::Wipe(m) => self.wipe(m),

            Step::Save => self.take_backup(),
            Step::Restore(m, _, files) => self.restore_files(m, files, &mut saved[m]),
            Step::Force(m) => {
                self.cancel_calls();
                self.force_new_cluster(m);
                self.ledger.is_loss_excused = self.has_run_go;
            }
            Step::Switch(m, server) => self.switch(m, server, &mut saved[m]),
        }
        Ok(())
    }

    fn has_go_met_other_history(&self, saved: &[Saved; 3]) -> bool {
        let on_go = ALL.into_iter().filter(|m| saved[*m].side_files.is_some());
        let mut processes = on_go.filter_map(|m| self.machines[m].process());
        processes.any(|process| process.member.stats().foreign_peers > 0)
    }

    fn stop_gracefully(&mut self, m: usize) {
        let state = std::mem::replace(&mut self.machines[m].state, State::Down { until_ms: NEVER });
        if let State::Running(process) = state {
            process.member.stop(process.workers.wal, &mut Vec::new()).expect("the disk is healthy");
        }
    }

    fn copy_directory(&mut self, m: usize, first: CopiedFirst) -> Result<FileSet, String> {
        let is_first = |path: &Path| {
            let is_segment = path.extension().is_some_and(|extension| extension == "wal");
            let is_in_snap = path.starts_with(layout().snap);
            match first {
                CopiedFirst::WalSegments => is_segment,
                CopiedFirst::Snap => is_in_snap,
                CopiedFirst::Both => is_segment || is_in_snap,
            }
        };

        let mut copy = read_files(&self.machines[m].disk, is_first);
        self.run_for(1000)?;
        copy.extend(read_files(&self.machines[m].disk, |path| !is_first(path)));
        Ok(copy)
    }

    fn restore_files(&mut self, m: usize, files: Files, saved: &mut Saved) {
        let original = self.machines[m].disk.fork();
        let backup = self.backup.clone().expect("a snapshot was saved");
        self.restore(m, &backup, &machine::initial_cluster(m, MACHINES));

        let restored = std::mem::replace(&mut self.machines[m].disk, original);
        saved.replace_files(&self.machines[m].disk, read_files(&restored, |_| true), files);
    }

    fn switch(&mut self, m: usize, server: Implementation, saved: &mut Saved) {
        let disk = &self.machines[m].disk;

        if server == Implementation::Go {
            saved.side_files.get_or_insert_with(|| read_files(disk, is_side_file));
        } else if let Some(stale) = saved.side_files.take() {
            commit_as_go(disk);
            remove_files(disk, is_side_file);
            write_files(disk, &stale);
        }
    }

    // ---- Two clusters ----

    /// The member from which the cluster was grown loses its disk, and bootstraps again.
    fn bootstrap_first_again(&mut self) -> Result<(), String> {
        self.count("second bootstraps");
        self.stop(0, Crash::Keep, self.now_ms + 5000);
        self.wipe(0);
        self.machines[0].flags.autopilot = false;

        // Like Go etcd, it serves until the first heartbeat.
        self.is_writing = false;
        self.ledger.is_loss_excused = true;
        self.run_for(12_000)?;
        self.ledger.is_loss_excused = false;
        self.is_writing = true;

        self.run_for(5000)?;
        self.stop(0, Crash::Lose, self.now_ms);
        self.run_for(10_000)
    }

    /// Two machines lose power, the operator recovers the third, and the two return.
    fn return_after_recovery(&mut self) -> Result<(), String> {
        self.count("returns after a recovery");
        self.is_writing = false;
        self.run_for(2000)?;
        (1..MACHINES).for_each(|m| self.stop(m, Crash::Lose, NEVER));
        self.run_for(5000)?;

        let (survivor, _) = self.assess_survivors().ok_or("the recovery is refused")?;
        self.give_order(survivor, OrderKind::Recover(RecoveryRole::NewCluster))?;
        self.is_writing = true;
        (1..MACHINES).for_each(|m| self.start_within(m, 3000));
        self.run_for(10_000)?;

        // They must remember the recovery while the new cluster is down.
        self.stop_all();
        (1..MACHINES).for_each(|m| self.start_within(m, 1000));
        self.run_for(10_000)
    }
}
