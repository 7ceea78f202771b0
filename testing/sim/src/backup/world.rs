//! Time, the store, the clusters, and the log of the states that production has had.

use super::Report;
use super::cluster::{Cluster, Flags, Image, State, new_disk};
use super::keys::Keys;
use super::oracle::Oracle;
use crate::rng::Rng;
use api::{ClusterId, Lineage, Revision};
use archive::upload::{Config, Task, TaskKind, Worker};
use archive::{Graph, Inventory, Kind, SimStore, names};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// Time between two steps, in milliseconds.
pub const STEP_MS: u64 = 100;
/// Time within which a leader lists the store, and so notices another cluster, in milliseconds.
pub const NOTICED_WITHIN_MS: u64 = 12_000;
/// The true time at which a run starts: 2027-01-15.
const START_MS: u64 = 1_800_000_000_000;
/// The ID that follows from the operator's usual flags.
pub const CLUSTER_ID: ClusterId = ClusterId(0x1111_1111_0000_0001);

/// A state that production has had since `true_ms`.
pub struct LogEntry {
    pub true_ms: u64,
    pub revision: Revision,
    pub state: State,
}

pub struct World {
    pub rng: Rng,
    verbose: bool,
    pub report: Report,
    /// The names of the episodes so far.
    pub episodes: Vec<&'static str>,

    pub true_ms: u64,
    pub store: Arc<SimStore>,
    /// How far the store's clock is ahead of the true time.
    pub store_offset_ms: i64,
    /// The true time until which the store is down.
    pub outage_until_ms: u64,

    pub flags: Flags,
    /// The cluster that the operator cares about, unless it is down.
    pub production: Option<Cluster>,
    /// Copies and rehearsals that use the same URL.
    pub others: Vec<Cluster>,
    /// One step in this many applies a request. 0 means that the clusters are idle.
    pub write_every: u64,

    pub log: Vec<LogEntry>,
    /// The true times whose changes a rollback has undone, with the index in `log` of the state
    /// that it went back to. Once the operator has promoted the rolled-back cluster, a restore
    /// follows its history, in which that state lasted. It also lasts while an old cluster runs
    /// beside its successor.
    pub undone: Vec<(Range<u64>, usize)>,
    /// The true time until which a restore may fail although the leader reports health, because it
    /// has yet to check the objects.
    pub unchecked_until_ms: u64,
    /// True times that nobody can recover, because all clocks were wrong together.
    pub unknowable: Range<u64>,
    /// Whether another cluster's timeline may be the current one.
    pub has_rivals: bool,
    /// Whether the latest state may be that of a leader with wrong data, which is not outvoted yet.
    pub is_tainted: bool,
    pub oracle: Rc<RefCell<Oracle>>,
}

impl World {
    pub fn new(seed: u64, verbose: bool) -> World {
        let mut rng = Rng::new(seed);
        let has_five_members = rng.one_in(4);

        let config = Config {
            cluster_id: CLUSTER_ID,
            nonce: 0,
            key_id: 0,
            may_follow_encrypted: false,
            may_follow_signed: false,
            interval_ms: 300,
            snapshot_interval_ms: [8000, 20_000, 3_600_000][rng.below(3) as usize],
            check_interval_ms: 10_000,
            retention_ms: [0, 20_000, 60_000][rng.below(3) as usize],
            buffer_bytes: 8 << (10 + rng.below(8)),
        };

        let members = if has_five_members {
            5
        } else if rng.one_in(2) {
            1
        } else {
            3
        };
        let flags = Flags {
            members,
            config,
            keys: Keys { encryption: rng.below(2) as u8, is_authenticated: rng.one_in(3) },
        };

        let mut world = World {
            rng,
            verbose,
            report: Report::new(),
            episodes: Vec::new(),
            true_ms: START_MS,
            store: Arc::default(),
            store_offset_ms: 0,
            outage_until_ms: 0,
            flags,
            production: None,
            others: Vec::new(),
            write_every: 3,
            log: Vec::new(),
            undone: Vec::new(),
            unchecked_until_ms: 0,
            unknowable: 0..0,
            has_rivals: false,
            is_tainted: false,
            oracle: Rc::default(),
        };
        world.production = Some(world.start(&Image::new(new_disk(0), CLUSTER_ID, Lineage::EMPTY)));
        world.log_state();
        world
    }

    /// Counts an event for the report, and prints it.
    pub fn count(&mut self, event: &str) {
        *self.report.entry(event.to_owned()).or_default() += 1;
        self.trace(|| event.to_owned());
    }

    pub fn trace(&self, text: impl FnOnce() -> String) {
        if self.verbose {
            println!("{} {}", archive::names::time(self.true_ms), text());
        }
    }

    pub fn production(&mut self) -> &mut Cluster {
        self.production.as_mut().expect("production is running")
    }

    /// Returns the names of everything in the store, even during an outage.
    pub fn inventory(&self) -> Inventory {
        self.store.set_down(false);
        Inventory::load(&*self.store).expect("the store is up")
    }

    /// Loads a cluster, without starting it.
    pub fn open(&self, image: &Image) -> Cluster {
        Cluster::open(image, self.flags.clone(), self.oracle.clone(), self.true_ms)
    }

    /// Starts a cluster on new machines.
    pub fn start(&mut self, image: &Image) -> Cluster {
        let mut cluster = self.open(image);
        cluster.start(&mut self.rng);
        cluster
    }

    /// Allows production's leader the time to notice that the store has changed.
    pub fn await_notice(&mut self) {
        let noticed_ms = self.true_ms.max(self.outage_until_ms) + NOTICED_WITHIN_MS;
        self.unchecked_until_ms = self.unchecked_until_ms.max(noticed_ms);
    }

    /// Adds production's state to the log if it is new.
    pub fn log_state(&mut self) {
        let Some(production) = &self.production else { return };
        let revision = production.revision();
        let state = State::of(&production.replica.applied);

        if self.log.last().is_none_or(|last| (last.revision, &last.state) != (revision, &state)) {
            self.log.push(LogEntry { true_ms: self.true_ms, revision, state });
        }
    }

    /// Runs everything for `duration_ms`, with occasional restores.
    pub fn run_for(&mut self, duration_ms: u64) -> Result<(), String> {
        for _ in 0..duration_ms / STEP_MS {
            self.step()?;
            if self.rng.one_in(40) {
                self.check_random_restore()?;
            }
        }
        Ok(())
    }

    /// Runs until `is_done` holds, for up to two minutes.
    pub fn run_until(
        &mut self,
        goal: &str,
        is_done: impl Fn(&mut World) -> bool,
    ) -> Result<(), String> {
        for _ in 0..120_000 / STEP_MS {
            self.step()?;
            if is_done(self) {
                return Ok(());
            }
        }

        let status = self.production.as_mut().map(Cluster::status);
        self.trace(|| self.store.paths().join("\n"));
        let roles = Graph::new(&self.inventory()).roles;
        Err(format!("timed out waiting for {goal}: {status:?}, {roles:?}"))
    }

    fn step(&mut self) -> Result<(), String> {
        self.true_ms += STEP_MS;
        self.store.set_time(self.true_ms.saturating_add_signed(self.store_offset_ms));

        if let Some(mut production) = self.production.take() {
            let result = self.step_cluster(&mut production, "production");
            self.production = Some(production);
            self.log_state();
            result?;
        }

        let mut others = std::mem::take(&mut self.others);
        let result = others.iter_mut().try_for_each(|other| self.step_cluster(other, "other"));
        self.others = others;
        result
    }

    fn step_cluster(&mut self, cluster: &mut Cluster, name: &str) -> Result<(), String> {
        cluster.true_ms = self.true_ms;
        if self.write_every > 0 && self.rng.one_in(self.write_every) {
            cluster.write(&mut self.rng);
        }

        for member in 0..cluster.processes.len() {
            for notice in cluster.step(&mut self.rng, member) {
                self.trace(|| format!("{name} {member}: {notice:?}"));
            }

            for task in std::mem::take(&mut cluster.processes[member].running) {
                if self.rng.one_in(3) {
                    cluster.processes[member].running.push(task);
                } else {
                    self.run_task(cluster, name, member, task)?;
                }
            }
        }
        Ok(())
    }

    fn run_task(
        &mut self,
        cluster: &mut Cluster,
        name: &str,
        member: usize,
        task: Task,
    ) -> Result<(), String> {
        let kind = task.kind();
        let before = (kind == TaskKind::Prune).then(|| self.inventory());
        let is_upload = matches!(kind, TaskKind::Changes | TaskKind::Snapshot | TaskKind::Put);
        let known = is_upload.then(|| BTreeSet::from_iter(self.store.paths()));

        self.store.set_down(self.true_ms < self.outage_until_ms);
        self.store.set_loses_responses(self.rng.one_in(30));
        let source = cluster.source(&mut self.rng, member, &task);
        let keys = cluster.processes[member].keys.for_writing();
        let result = Worker { store: &*self.store, source: &source, keys: &keys }.run(task);
        self.store.set_loses_responses(false);

        cluster.processes[member].secret = source.secret.get();
        cluster.processes[member].finished.push((kind, result));
        if let Some(known) = known {
            for path in self.store.paths().iter().filter(|path| !known.contains(*path)) {
                self.on_stored(cluster, name, path)?;
            }
        }
        before.map_or(Ok(()), |before| self.check_retention(&before))
    }

    /// Notes that a member of `cluster` has stored an object or a record.
    fn on_stored(&mut self, cluster: &Cluster, name: &str, path: &str) -> Result<(), String> {
        self.trace(|| format!("{name} has stored {path}"));
        if name != "production" {
            self.await_notice();
        }

        let Some(object) = names::parse_object(path, 0) else { return Ok(()) };
        if object.kind != Kind::Mark && cluster.flags.keys.encryption != 0 && !object.is_encrypted {
            return Err(format!("{path} is plaintext in an encrypted backup"));
        }

        // A quorum may drop what a leader with wrong data has uploaded.
        if !cluster.is_dropped && !cluster.has_wrong_leader() {
            self.oracle.borrow_mut().uploaded(cluster.state_at(object.end.position));
        }
        Ok(())
    }
}
