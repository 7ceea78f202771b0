//! Runs each member's backup uploader against a slow and unreliable object store.
//!
//! It checks that restored states match the model, that no cluster takes its own timelines for
//! another's, and that the latest state becomes restorable once faults end. It has its own random
//! numbers and schedules few events, so that the rest of a run depends little on it. The `backup`
//! simulation covers operators, clocks and damage.

use super::node::{CLUSTER_ID, Responder, store_options};
use super::world::World;
use crate::backup::source::{self, Instant};
use crate::rng::Rng;
use crate::verify;
use api::{ClusterId, MemberId, Revision, Term};
use archive::format::{ReadKeys, WriteKeys};
use archive::restore::{Backup, Observer, Request, Target};
use archive::upload::{Config, Confirmation, Facts, Notice, Outcome, Standing, Task, TaskKind};
use archive::upload::{Uploader, Worker};
use archive::{Error, Graph, Inventory, Now, Period, Record, Secret, SimStore, names};
use disk::{SimDisk, SimOptions};
use member::{Call, Input, Principal};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use store::capture::Delta;
use store::{Applied, Store};

/// Interval at which the uploaders run, in milliseconds.
const STEP_MS: u64 = 100;
/// Seconds within which the latest state must be restorable after faults end.
const CATCH_UP_SECONDS: u64 = 60;

/// The uploader of one member process.
struct Process {
    incarnation: u64,
    uploader: Uploader,
    running: Vec<Task>,
    /// Results that are on their way back from the store.
    finished: Vec<(TaskKind, Result<Outcome, Error>)>,
}

/// The object store and the uploaders.
pub struct Backups {
    rng: Rng,
    store: Arc<SimStore>,
    processes: BTreeMap<u64, Process>,
    next_step_ms: u64,
    down_until_ms: u64,
    /// Whether a leader has forgotten the term of the last upload, and so has become its rival.
    lacks_proof: bool,
}

impl Backups {
    pub fn new(seed: u64) -> Backups {
        Backups {
            rng: Rng::new(seed),
            store: Arc::default(),
            processes: BTreeMap::new(),
            next_step_ms: 0,
            down_until_ms: 0,
            lacks_proof: false,
        }
    }
}

struct Quiet;

impl Observer for Quiet {}

impl World {
    fn backup_now(&self) -> Now {
        let ms = self.queue.now_us() / 1000;
        Now { monotonic_ms: ms, unix_ms: ms }
    }

    /// Returns the uploader of a running member, which is new after each restart.
    fn backup_process(&mut self, id: u64) -> &mut Process {
        let incarnation = self.nodes[&id].incarnation;
        let base = self.process(id).visible.db_snapshot_point();
        let Backups { processes, rng, .. } = &mut self.backups;

        if processes.get(&id).is_none_or(|process| process.incarnation != incarnation) {
            let config = Config {
                cluster_id: ClusterId(CLUSTER_ID),
                nonce: rng.next_u64() as u32,
                key_id: 0,
                may_follow_encrypted: false,
                may_follow_signed: false,
                interval_ms: 300,
                snapshot_interval_ms: if rng.one_in(2) { 10_000 } else { u64::MAX },
                check_interval_ms: 20_000,
                retention_ms: 15_000,
                buffer_bytes: 16 << (10 + rng.below(8)),
            };

            let uploader = Uploader::new(config, base);
            let process =
                Process { incarnation, uploader, running: Vec::new(), finished: Vec::new() };
            processes.insert(id, process);
        }

        processes.get_mut(&id).expect("the process was inserted")
    }

    pub(super) fn record_deltas(&mut self, id: u64, leader_term: Option<Term>, deltas: Vec<Delta>) {
        let now = self.backup_now();
        self.backup_process(id).uploader.record_applied(now, leader_term, deltas);
    }

    /// Advances all uploaders if a step is due.
    pub(super) fn run_backups(&mut self) -> Result<(), String> {
        let now = self.backup_now();
        if !self.plan.backups || now.unix_ms < self.backups.next_step_ms {
            return Ok(());
        }

        self.backups.next_step_ms = now.unix_ms + STEP_MS;
        self.backups.store.set_time(now.unix_ms);
        if !self.liveness_phase && self.backups.rng.one_in(100) {
            self.backups.down_until_ms = now.unix_ms + self.backups.rng.below(8000);
        }

        let running = self.nodes.values().filter(|node| node.process.is_some());
        let ids: Vec<u64> = running.map(|node| node.id).collect();
        for id in ids {
            self.step_uploader(id)?;

            // About half of the tasks stay in flight until a later step.
            let tasks = std::mem::take(&mut self.backup_process(id).running);
            for task in tasks {
                if self.backups.rng.one_in(2) {
                    self.backup_process(id).running.push(task);
                } else {
                    self.run_backup_task(id, task)?;
                }
            }
        }

        Ok(())
    }

    /// Gives a member's uploader its results, and takes its new tasks.
    fn step_uploader(&mut self, id: u64) -> Result<(), String> {
        let now = self.backup_now();
        let is_leader = self.process(id).member.leader() == MemberId(id);
        let Process { uploader, running, finished, .. } = self.backup_process(id);

        uploader.set_leader(now, is_leader);
        for (kind, result) in finished.drain(..).rev() {
            uploader.complete(now, kind, result);
        }
        while let Some(task) = uploader.poll(now) {
            running.push(task);
        }

        for notice in uploader.take_notices() {
            match notice {
                Notice::Standing(_, Standing::Conflict(rivals))
                    if rivals.iter().all(|rival| self.has_forgotten(id, rival.number)) =>
                {
                    self.backups.lacks_proof = true;
                }
                Notice::Outvoted(..) | Notice::Standing(_, Standing::Conflict(_)) => {
                    return Err(format!("{id:x} took its own cluster for another: {notice:?}"));
                }
                _ => {}
            }
        }

        Ok(())
    }

    /// Returns whether member `id` has seen too many elections since `term` to prove that its log
    /// has that term.
    fn has_forgotten(&mut self, id: u64, term: u64) -> bool {
        let status = self.process(id).member.peer_status();
        let terms = status.provenance.history.terms(status.applied);
        terms.len() + 1 >= member::TERM_STARTS_MAX && terms[0].term.0 > term
    }

    /// Does what an operator does about the conflict alert.
    fn promote_newest_rival(&self) {
        let store = &*self.backups.store;
        let Ok(inventory) = Inventory::load(store) else { return };
        let graph = Graph::new(&inventory);

        if let [_, .., newest] = graph.tips()[..] {
            for promotion in graph.promote(newest) {
                store.write(&names::record(&Record::Promotion(promotion)), Some(Vec::new()));
            }
        }
    }

    /// Runs a task of the uploader on member `id`, and queues the result for its next step.
    fn run_backup_task(&mut self, id: u64, task: Task) -> Result<(), String> {
        let now = self.backup_now();
        let kind = task.kind();
        let applied = self.visible(id)?;

        // The uploader asks again if the entry is not applied by its next listing.
        if matches!(task, Task::Entry { .. }) {
            let request = member::Request::Alarm(Default::default());
            self.enqueue(
                id,
                Input::Call(Call::new(Responder::Backup, Principal::Member, request, 1)),
            );
        }

        // This stands in for the linearizable read, which has its own checks.
        if kind == TaskKind::List && applied.index().0 < self.history.last_index() {
            self.backup_process(id).running.push(task);
            return Ok(());
        }

        // A disk fault fails the task.
        let source = match self.backup_source(id, &applied, kind) {
            Ok(source) => source,
            Err(error) => {
                self.backup_process(id).finished.push((kind, Err(error)));
                return Ok(());
            }
        };

        // Run the task against a store that may be down or lose its responses.
        let Backups { store, rng, down_until_ms, .. } = &mut self.backups;
        store.set_down(now.unix_ms < *down_until_ms);
        store.set_loses_responses(rng.one_in(20));
        let keys = WriteKeys::default();
        let result = Worker { store: &**store, source: &source, keys: &keys }.run(task);

        // Occasionally restore a recent revision.
        if kind == TaskKind::Changes && self.backups.rng.one_in(30) {
            let back = self.backups.rng.below(20) as i64;
            let target = Target::Revision(Revision(applied.revision().0 - back));

            // The backup may not cover the revision.
            let _ = self.check_restore(target)?;
        }

        self.backup_process(id).finished.push((kind, result));
        Ok(())
    }

    /// Returns the cluster as a task of this `kind` sees it on member `id`, whose state is
    /// `applied`.
    fn backup_source(
        &mut self,
        id: u64,
        applied: &Arc<Applied>,
        kind: TaskKind,
    ) -> Result<Instant, Error> {
        let now = self.backup_now();

        let mut database = None;
        if kind == TaskKind::Snapshot {
            let period = Period { start: None, end: now };
            let point = applied.db_snapshot_point();
            database = source::read_database(applied).map(|db| source::database(db, point, period));
        }

        Ok(Instant {
            now,
            confirmation: Confirmation { point: applied.point(), at: now },
            facts: Facts::of(&self.process(id).member.peer_status(), applied)?,
            secret: Cell::new(Secret::PUBLIC),
            peer_secrets: Vec::new(),
            database: Cell::new(database),
        })
    }

    /// Restores `target`, and compares the result with the model. Returns its position, or the
    /// reason why the restore has refused.
    fn check_restore(&self, target: Target) -> Result<Result<u64, Error>, String> {
        let request = Request {
            target,
            timeline: String::new(),
            keys: ReadKeys::default(),
            ignores_auth: true,
        };
        let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX }).shared();
        let restored = Backup::open(self.backups.store.clone(), &Quiet).and_then(|backup| {
            let choice = backup.choose(&request)?;
            backup.restore(&request, choice, &disk, Path::new("/"), &Quiet)
        });
        let restored = match restored {
            Ok(restored) => restored,
            Err(refusal) => return Ok(Err(refusal)),
        };

        let point = restored.choice.point;
        let mut store = Store::open(disk, &restored.path, store_options(&self.plan))
            .map_err(|e| format!("a restored backup is invalid: {e}"))?;
        let (state, _) = store.publish();
        drop(store);

        // A restore drops alarms, so change files leave them out.
        let model = self.history.model(point.position).ok_or("an unapplied entry was backed up")?;
        let mut model = (**model).clone();
        model.alarms = state.alarms().iter().map(|a| (a.member_id, a.alarm)).collect();
        verify::compare(&model, &state)
            .map_err(|e| format!("backup restored to {point:?}: {e}"))?;
        Ok(Ok(point.position))
    }

    /// Waits until everything applied so far is restorable, and restores it.
    pub(super) fn check_backups(&mut self) -> Result<(), String> {
        if !self.plan.backups {
            return Ok(());
        }

        let wanted = self.history.last_index();
        let mut reached = Ok(0);
        for _ in 0..CATCH_UP_SECONDS {
            if self.backups.lacks_proof {
                self.promote_newest_rival();
            }
            reached = self.check_restore(Target::Latest)?;
            if reached.as_ref().is_ok_and(|position| *position >= wanted) {
                return Ok(());
            }
            self.run_until(self.queue.now_us() + 1_000_000)?;
        }

        Err(format!("the backup does not reach index {wanted}: {reached:?}"))
    }
}
