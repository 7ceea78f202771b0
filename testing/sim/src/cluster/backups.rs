//! Runs each member's backup uploader against a slow and unreliable object store.
//!
//! It checks that restored states match the model, that retention keeps the restore points within
//! its period, and that the latest state becomes restorable once faults end. It has its own random
//! numbers and schedules no events, so that the rest of a run depends little on it.

use super::node::{CLUSTER_ID, store_options};
use super::world::World;
use crate::rng::Rng;
use crate::{db_snapshot, verify};
use api::{ClusterId, MemberId, Revision, Term};
use member::backup::{
    Catalog, Config, ListRequest, Listing, Now, Object, Outcome, Target, Task, TimedDelta,
    Timeline, Uploader,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::capture::{Delta, Point};

/// Interval at which the uploaders run, in milliseconds.
const STEP_MS: u64 = 100;
/// Seconds within which the latest state must be restorable after faults end.
const CATCH_UP_SECONDS: u64 = 60;

enum Contents {
    Snapshot(Vec<u8>),
    Changes(Vec<Arc<TimedDelta>>),
}

/// The uploader of one member process.
struct Process {
    incarnation: u64,
    uploader: Uploader,
    running: Vec<Task>,
    /// Results that are on their way back from the store.
    finished: Vec<Outcome>,
}

/// The object store and the uploaders.
pub struct Backups {
    rng: Rng,
    store: BTreeMap<Timeline, BTreeMap<Object, Contents>>,
    processes: BTreeMap<u64, Process>,
    next_step_ms: u64,
    down_until_ms: u64,
}

impl Backups {
    pub fn new(seed: u64) -> Backups {
        let (store, processes) = Default::default();
        Backups { rng: Rng::new(seed), store, processes, next_step_ms: 0, down_until_ms: 0 }
    }

    fn catalog(&self, timeline: Timeline) -> Catalog {
        Catalog {
            objects: self.store.get(&timeline).into_iter().flatten().map(|(o, _)| *o).collect(),
        }
    }

    fn list(&self, request: ListRequest, position: u64) -> Listing {
        let list = |timeline: &Timeline| {
            let mut catalog = self.catalog(*timeline);
            let first = request.first_position(*timeline, &catalog);
            catalog.objects.retain(|object| object.is_snapshot() || object.end.position >= first);
            (*timeline, catalog)
        };
        let timelines = self.store.keys().filter(|t| request.selects(**t)).map(list).collect();
        Listing { request, timelines, position }
    }

    /// Stores an object. The response is sometimes lost.
    fn put(&mut self, timeline: Timeline, object: Object, contents: Contents) -> Option<Object> {
        self.store.entry(timeline).or_default().insert(object, contents);
        Some(object).filter(|_| !self.rng.one_in(20))
    }

    fn prune(&mut self, timeline: Timeline, cutoff_ms: u64) -> Result<(), String> {
        let before = self.catalog(timeline);
        for object in before.expired(cutoff_ms) {
            self.store.entry(timeline).or_default().remove(&object);
        }
        let after = self.catalog(timeline);
        let times = before.objects.iter().map(|object| object.time_ms.max(cutoff_ms));
        match times.map(Target::Time).find(|target| before.plan(*target) != after.plan(*target)) {
            Some(target) => {
                Err(format!("retention until {cutoff_ms} broke the restore to {target:?}"))
            }
            None => Ok(()),
        }
    }
}

impl World {
    fn backup_now(&self) -> Now {
        let ms = self.queue.now_us() / 1000;
        Now { monotonic_ms: ms, unix_ms: ms }
    }

    /// Returns the uploader of a running member, which is new after each restart.
    fn backup_process(&mut self, id: u64) -> &mut Process {
        let (incarnation, base) =
            (self.nodes[&id].incarnation, self.process(id).visible.db_snapshot_point());
        let Backups { processes, rng, .. } = &mut self.backups;
        if processes.get(&id).is_none_or(|process| process.incarnation != incarnation) {
            let config = Config {
                cluster_id: ClusterId(CLUSTER_ID),
                is_external: false,
                nonce: rng.next_u64() as u32,
                interval_ms: 300,
                snapshot_interval_ms: if rng.one_in(2) { 10_000 } else { u64::MAX },
                retention_ms: 15_000,
                buffer_bytes: 16 << (10 + rng.below(8)),
            };
            // A crash can lose the file that names the timeline.
            let saved = processes.get(&id).filter(|_| !rng.one_in(4));
            let uploader = Uploader::new(config, base, saved.and_then(|p| p.uploader.timeline()));
            processes.insert(
                id,
                Process { incarnation, uploader, running: Vec::new(), finished: Vec::new() },
            );
        }
        processes.get_mut(&id).expect("the process was inserted")
    }

    pub(super) fn record_deltas(&mut self, id: u64, term: Term, deltas: Vec<Delta>) {
        let now = self.backup_now();
        self.backup_process(id).uploader.record(term, now.unix_ms, deltas);
    }

    /// Advances all uploaders if a step is due.
    pub(super) fn run_backups(&mut self) -> Result<(), String> {
        let now = self.backup_now();
        if !self.plan.backups || now.unix_ms < self.backups.next_step_ms {
            return Ok(());
        }
        self.backups.next_step_ms = now.unix_ms + STEP_MS;
        if !self.liveness_phase && self.backups.rng.one_in(100) {
            self.backups.down_until_ms = now.unix_ms + self.backups.rng.below(8000);
        }
        let running = self.nodes.values().filter(|node| node.process.is_some());
        for id in running.map(|node| node.id).collect::<Vec<_>>() {
            let is_leader = self.process(id).member.leader() == MemberId(id);
            let Process { uploader, running, finished, .. } = self.backup_process(id);
            uploader.set_leader(is_leader);
            let before = uploader.timeline();
            finished.drain(..).rev().for_each(|outcome| uploader.complete(now, outcome));
            if before.is_some() && uploader.timeline().is_none() {
                return Err(format!("{id:x} took its own backup timeline for a foreign one"));
            }
            running.extend(std::iter::from_fn(|| uploader.poll(now)));
            for task in std::mem::take(running) {
                if self.backups.rng.one_in(2) {
                    self.backup_process(id).running.push(task);
                    continue;
                }
                let outcome = self.run_backup_task(id, task)?;
                self.backup_process(id).finished.push(outcome);
            }
        }
        Ok(())
    }

    fn run_backup_task(&mut self, id: u64, task: Task) -> Result<Outcome, String> {
        let (now_ms, failure) = (self.backup_now().unix_ms, task.failure());
        if now_ms < self.backups.down_until_ms {
            return Ok(failure);
        }
        let object =
            |end, time_ms, start| Object { end, time_ms, start, is_encrypted: false, size: 1 };
        Ok(match task {
            Task::List(request) => {
                // This stands in for the linearizable read, which has its own checks.
                Outcome::List(Some(self.backups.list(request, self.history.last_index())))
            }
            Task::Changes { timeline, base, deltas } => {
                let last = deltas.last().ok_or("a change file is empty")?;
                let object = object(last.delta.point, last.time_ms, Some(base.position));
                let stored = self.backups.put(timeline, object, Contents::Changes(deltas));
                if self.backups.rng.one_in(30) {
                    let back = self.backups.rng.below(20) as i64;
                    self.check_restore(
                        timeline,
                        Target::Revision(Revision(object.end.revision.0 - back)),
                    )?;
                }
                Outcome::Changes(timeline, stored)
            }
            Task::Snapshot(timeline) => {
                let applied = self.visible(id)?;
                let snapshot = applied.db_snapshot();
                let mut bytes = vec![0; snapshot.len() as usize];
                if snapshot.read_at(&mut bytes, 0).is_err() {
                    return Ok(failure);
                }
                let object = object(applied.db_snapshot_point(), now_ms, None);
                Outcome::Snapshot(
                    timeline,
                    self.backups.put(timeline, object, Contents::Snapshot(bytes)),
                )
            }
            Task::Prune { timeline, cutoff_ms } => {
                self.backups.prune(timeline, cutoff_ms).map(|()| Outcome::Prune)?
            }
        })
    }

    /// Restores as close to `target` as possible, and compares the result with the model.
    fn check_restore(&self, timeline: Timeline, target: Target) -> Result<(), String> {
        let Some(plan) = self.backups.catalog(timeline).plan(target) else { return Ok(()) };
        let (mut point, mut snapshot, mut writes): (Point, &[u8], _) =
            (plan.snapshot.end, &[], Vec::new());
        for object in [plan.snapshot].iter().chain(&plan.changes) {
            match &self.backups.store[&timeline][object] {
                Contents::Snapshot(bytes) => snapshot = bytes,
                Contents::Changes(deltas) => {
                    for TimedDelta { delta, time_ms } in deltas.iter().map(Arc::as_ref) {
                        if delta.point.position == point.position && !delta.point.matches(&point) {
                            return Err(format!("the backup has {:?} and {point:?}", delta.point));
                        }
                        if delta.point.position > point.position
                            && target.includes(delta.point, *time_ms)
                        {
                            point = delta.point;
                            writes.extend(delta.writes.iter().cloned());
                        }
                    }
                }
            }
        }
        let restored = db_snapshot::restore(snapshot, writes, store_options(&self.plan))?;
        let model = self.history.model(point.position).ok_or("an unapplied entry was backed up")?;
        // A restore drops alarms, so change files leave them out.
        let mut model = (**model).clone();
        model.alarms = restored.alarms().iter().map(|a| (a.member_id, a.alarm)).collect();
        verify::compare(&model, &restored).map_err(|e| format!("backup restored to {point:?}: {e}"))
    }

    /// Waits until everything applied so far is restorable, and restores it.
    pub(super) fn check_backups(&mut self) -> Result<(), String> {
        if !self.plan.backups {
            return Ok(());
        }
        let wanted = self.history.last_index();
        for _ in 0..CATCH_UP_SECONDS {
            let is_complete = |timeline: &&Timeline| {
                let plan = self.backups.catalog(**timeline).plan(Target::Latest);
                plan.is_some_and(|plan| plan.last().end.position >= wanted)
            };
            if let Some(timeline) = self.backups.store.keys().next_back().filter(is_complete) {
                return self.check_restore(*timeline, Target::Latest);
            }
            self.run_until(self.queue.now_us() + 1_000_000)?;
        }
        let all = self.backups.store.keys().map(|t| (t, self.backups.catalog(*t).windows()));
        Err(format!("the backup does not reach index {wanted}: {:?}", all.collect::<Vec<_>>()))
    }
}
