//! Single-member simulation: the production member on a simulated disk and clock, with fault
//! injection.
//!
//! The seed determines the client requests, the passage of time, and when flushes complete,
//! watchers read and the disk fails. After every crash, the member must recover all acknowledged
//! writes, a prefix of the other proposals, and nothing else. Responses, watch events and HashKV
//! must match the model.

mod db_snapshots;
mod reboot;
mod requests;
mod step;

use crate::lease_clocks::LeaseClocks;
use crate::model::Model;
use crate::ops::Generator;
use crate::rng::Rng;
use crate::streams::{PublishedState, Streams};
use crate::verify::PendingOp;
use db_snapshots::{DbSnapshotTransfer, Pin};
use disk::{Crash, Fault, SimDisk, SimOptions};
use driver::Workers;
use member::{Fatal, FlushDone, FlushJob, Input, Member};
use requests::Call;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

const MEMBER_ID: u64 = 0x8e9e_05c5_2164_694d;
const CLUSTER_ID: u64 = 0xcdf8_18e1_94e3_a8c4;
const TICK_MS: u64 = 100;
/// WAL segment size, in bytes.
const SEGMENT_BYTES: u64 = 16 << 10;
/// Bytes of a WAL segment that client requests can never use. Mirrors `INTERNAL_RESERVE_DIVISOR` in
/// the server's WAL writer.
const RESERVED_BYTES: u64 = SEGMENT_BYTES / 8;
const COMPACTION_PAUSE_MS: u64 = 10;
const ELECTION_TICKS: u64 = 10;
/// The member's request timeout: 5 seconds plus two election timeouts.
const TIMEOUT_MS: u64 = 5000 + 2 * TICK_MS * ELECTION_TICKS;
/// Minimum number of rounds in the liveness phase, even if the member is idle earlier.
const LIVENESS_ROUNDS_MIN: u64 = 20;
/// Number of rounds of the liveness phase within which the member must become idle.
const LIVENESS_ROUNDS_MAX: u64 = 4000;

/// Statistics of one single-member run. The same seed always produces the same report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// FNV-1a hash of all trace lines.
    pub trace: u64,
    pub acknowledged: u64,
    pub refused: u64,
    pub crashes: u64,
    pub reads: u64,
    /// Number of watch events that clients checked.
    pub events: u64,
    /// Number of times the watch hub's inbox overflowed.
    pub gaps: u64,
    /// Number of watchers canceled by a compaction.
    pub compacted_watches: u64,
    /// Number of leases that expired or were revoked.
    pub expired: u64,
    /// Number of database snapshots compared with the model.
    pub db_snapshots: u64,
    pub defragmented: u64,
    /// Number of disk operations.
    pub operations: u64,
}

impl Report {
    pub fn add(&mut self, other: &Report) {
        self.trace ^= other.trace;
        self.acknowledged += other.acknowledged;
        self.refused += other.refused;
        self.crashes += other.crashes;
        self.reads += other.reads;
        self.events += other.events;
        self.gaps += other.gaps;
        self.compacted_watches += other.compacted_watches;
        self.expired += other.expired;
        self.db_snapshots += other.db_snapshots;
        self.defragmented += other.defragmented;
        self.operations += other.operations;
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} operations acknowledged, {} refused, {} reads, {} crashes, {} watch events, {} \
             gaps, {} watchers canceled by compaction, {} leases revoked, {} snapshots compared, \
             {} defragmentations, {} disk operations",
            self.acknowledged,
            self.refused,
            self.reads,
            self.crashes,
            self.events,
            self.gaps,
            self.compacted_watches,
            self.expired,
            self.db_snapshots,
            self.defragmented,
            self.operations
        )
    }
}

/// The configuration of a single-member run, generated from its seed.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Whether to inject random disk faults and crashes.
    pub faults: bool,
    /// Backend quota in bytes, or 0 for none.
    quota: i64,
    lease_checkpoint: bool,
    streams: u64,
    /// Minimum and maximum lease TTL, in seconds.
    ttl: (u64, u64),
    /// Maximum duration of a process pause, in milliseconds.
    pause_ms: u64,
    /// Maximum downtime after a crash, in milliseconds.
    downtime_ms: u64,
    big_values: bool,
    snapshot_count: u64,
    flush_bytes: usize,
    flush_ms: u64,
    unflushed_bytes: usize,
    compaction_batch: usize,
}

impl Plan {
    /// Generates a random plan, so that each seed tests a different mix of settings (swarm
    /// testing).
    fn random(rng: &mut Rng) -> Plan {
        Plan {
            faults: true,
            quota: if rng.one_in(4) { 60_000 + rng.below(150_000) as i64 } else { 0 },
            lease_checkpoint: rng.one_in(2),
            streams: rng.below(5),
            ttl: [(1, 6), (2, 60), (500, 4000)][rng.below(3) as usize],
            pause_ms: [0, 3_000, 20_000, 900_000, 3 * 3_600_000][rng.below(5) as usize],
            downtime_ms: [0, 2_000, 60_000, 5 * 3_600_000][rng.below(4) as usize],
            big_values: rng.one_in(3),
            snapshot_count: 5 << rng.below(6),
            flush_bytes: 1 << (10 + rng.below(6)),
            flush_ms: 200 + rng.below(2000),
            unflushed_bytes: if rng.one_in(8) { 2048 << rng.below(4) } else { usize::MAX },
            compaction_batch: 1 + rng.below(8) as usize,
        }
    }
}

struct World {
    rng: Rng,
    plan: Plan,
    disk: SimDisk,
    /// Whether an injected disk fault may trigger, which makes a fatal error acceptable.
    is_disk_fault_armed: bool,
    /// Whether any fault was injected since the member started, which makes some request errors
    /// acceptable.
    fault_injected: bool,
    /// Whether a full-disk fault was injected, so that requests that need space may have been
    /// rejected.
    disk_full: bool,
    /// The last time at which both the disk and the current WAL segment were found to be full.
    wal_full_ms: Option<u64>,
    /// The sequence number of the disk operation at which power is lost. Set only by `--sweep` and
    /// `--crash-at` runs.
    crash_at: Option<u64>,
    /// How crashes treat unsynced data, or `None` to choose randomly each time.
    crash_mode: Option<Crash>,
    now_ms: u64,
    /// Time at which the member last finished a step.
    last_step_ms: u64,
    member: Option<Member<u64>>,
    workers: Option<Workers<u64>>,
    flush_job: Option<Box<FlushJob>>,
    flush_done: Option<FlushDone>,
    /// The model state when the latest backend job was created, which is what the database file
    /// contains once that job completes. It is unknown if the job began between two syncs of one
    /// step, both of which committed entries.
    model_at_flush: Option<Model>,
    /// The model with all acknowledged operations applied.
    model: Model,
    clocks: LeaseClocks,
    /// Writes that await a response, in the order sent, which is also their log order.
    pending: VecDeque<PendingOp>,
    /// Requests other than pending writes that await a response, by call ID.
    calls: BTreeMap<u64, Call>,
    streams: Option<Streams>,
    db_snapshots: Vec<DbSnapshotTransfer>,
    pins: Vec<Pin>,
    next_call_id: u64,
    report: Report,
    verbose: bool,
}

/// Runs the single-member simulation for one seed.
///
/// # Errors
/// Returns a description of the failed check.
pub fn run(seed: u64, steps: u64, verbose: bool) -> Result<Report, String> {
    let mut world = World::new(seed, verbose);
    world.start()?;
    world.run(steps)
}

/// Runs one seed without random faults, crashing at disk operation number `at` if it is given.
///
/// `crash` determines which unsynced data survives. The final crash of the run always loses all
/// unsynced data.
///
/// # Errors
/// Returns a description of the failed check.
pub fn run_with_crash(
    seed: u64,
    steps: u64,
    at: Option<u64>,
    crash: Crash,
    verbose: bool,
) -> Result<Report, String> {
    let mut world = World::new(seed, verbose);
    world.plan.faults = false;
    world.plan.streams = world.plan.streams.min(1);
    world.plan.big_values = false;

    world.crash_mode = Some(crash);
    world.crash_at = at;
    world.arm_sweep();

    world.start_crashing()?;
    world.run(steps)
}

impl World {
    fn new(seed: u64, verbose: bool) -> World {
        let mut rng = Rng::new(seed);
        let disk = SimDisk::new(SimOptions { seed: rng.next_u64(), capacity: u64::MAX });

        World {
            plan: Plan::random(&mut rng),
            rng,
            disk,
            is_disk_fault_armed: false,
            fault_injected: false,
            disk_full: false,
            wal_full_ms: None,
            crash_at: None,
            crash_mode: None,
            now_ms: 0,
            last_step_ms: 0,
            member: None,
            workers: None,
            flush_job: None,
            flush_done: None,
            model_at_flush: None,
            model: Model::default(),
            clocks: LeaseClocks::default(),
            pending: VecDeque::new(),
            calls: BTreeMap::new(),
            streams: None,
            db_snapshots: Vec::new(),
            pins: Vec::new(),
            next_call_id: 1,
            report: Report { trace: 0xcbf2_9ce4_8422_2325, ..Report::default() },
            verbose,
        }
    }

    /// Runs a started member through `steps` random steps, a liveness phase, a final crash and a
    /// second liveness phase.
    fn run(mut self, steps: u64) -> Result<Report, String> {
        for _ in 0..steps {
            self.step()?;
        }
        self.run_liveness_phase()?;

        self.crash(Crash::Lose)?;
        self.run_liveness_phase()?;

        if let Some(streams) = &self.streams {
            self.report.events = streams.delivered;
            self.report.gaps = streams.gaps;
            self.report.compacted_watches = streams.compacted;
        }
        self.report.operations = self.disk.operations();
        Ok(self.report)
    }

    fn log_event(&mut self, message: impl FnOnce() -> String) {
        let text = message();
        for byte in text.bytes() {
            self.report.trace ^= u64::from(byte);
            self.report.trace = self.report.trace.wrapping_mul(0x0100_0000_01b3);
        }

        if self.verbose {
            println!("{:>8} ms  {:.400}", self.now_ms, text);
        }
    }

    fn step(&mut self) -> Result<(), String> {
        match self.rng.below(100) {
            0..=42 => self.send_op(),
            43..=49 => self.send_read(),
            50..=55 => self.send_lease_request(),
            56..=58 => self.send_maintenance(),
            59..=66 => self.advance_time(400),
            67 => self.advance_time(self.plan.pause_ms),
            68..=77 => self.advance_job(),
            78..=89 => self.watch(),
            90..=91 if self.plan.faults => self.inject_disk_fault(),
            92 if self.plan.faults => {
                let crash = self.random_crash_mode();
                self.crash(crash)
            }
            93..=94 => self.poll_snapshots_and_pins(),
            _ => self.step_member(),
        }
    }

    fn advance_time(&mut self, max_ms: u64) -> Result<(), String> {
        let before_ms = self.now_ms;
        self.now_ms += self.rng.below(max_ms + 1);

        let election_ms = TICK_MS * ELECTION_TICKS;
        if self.now_ms - before_ms > election_ms {
            self.clocks.paused(before_ms, self.now_ms + election_ms);
        }
        self.step_member()
    }

    fn random_crash_mode(&mut self) -> Crash {
        if let Some(mode) = self.crash_mode {
            return mode;
        }

        [Crash::Lose, Crash::Random, Crash::Keep][self.rng.below(3) as usize]
    }

    /// Schedules a fault in one of the next disk operations. It surfaces as a fatal error in a
    /// later step.
    fn inject_disk_fault(&mut self) -> Result<(), String> {
        let after = self.rng.below(40);

        // Update `wal_full_ms` first. The new fault may free disk space, but the member keeps
        // rejecting writes until it next checks for space.
        self.wal_may_be_full(0);

        match self.rng.below(4) {
            0 => self.disk.inject(Fault::Sync { after }),
            1 => self.disk.inject(Fault::Write { after }),
            2 => {
                self.disk.inject(Fault::Full(after * 512));
                self.disk_full = true;
            }
            _ => self.disk.crash_after(after),
        }

        self.is_disk_fault_armed = true;
        self.fault_injected = true;
        self.log_event(|| format!("the disk will fail after {after} operations"));
        Ok(())
    }

    fn generator(&mut self) -> Generator<'_> {
        Generator {
            rng: &mut self.rng,
            model: &self.model,
            serial: self.next_call_id,
            member_id: MEMBER_ID,
            ttl: self.plan.ttl,
            big_values: self.plan.big_values,
            auth: false,
        }
    }

    /// Handles a fatal storage error by crashing the member. Fails if no injected fault explains
    /// the error.
    fn on_fatal_error(&mut self, e: &Fatal) -> Result<(), String> {
        if !self.is_disk_fault_armed && !self.disk.crashed() {
            return Err(format!("the member stopped although no fault was injected: {e}"));
        }

        self.log_event(|| format!("the member stopped: {e}"));
        let crash = self.random_crash_mode();
        self.crash(crash)
    }

    /// Returns whether the member may consider the WAL too full for any request of `bytes` bytes.
    /// It rechecks free space only once per tick.
    fn wal_may_be_full(&mut self, bytes: u64) -> bool {
        if self.disk_full && self.is_wal_full(bytes) {
            self.wal_full_ms = Some(self.now_ms);
        }

        self.wal_full_ms.is_some_and(|at_ms| self.now_ms <= at_ms + TICK_MS)
    }

    /// Returns whether the WAL on disk lacks space for `bytes` more bytes, excluding the reserve
    /// for the member's internal entries.
    fn is_wal_full(&self, bytes: u64) -> bool {
        let wal_dir = Path::new("/data/member/wal");
        let files: Vec<_> =
            self.disk.list().into_iter().filter(|path| path.starts_with(wal_dir)).collect();
        let read_newest = |extension: &str| {
            let path =
                files.iter().rfind(|path| path.extension().is_some_and(|ext| ext == extension));
            path.and_then(|path| self.disk.read_whole(path)).unwrap_or_default()
        };

        // A next WAL segment is available if the preallocated `.tmp` file has its full size, or if
        // the disk has space for one.
        let has_next = read_newest("tmp").len() as u64 >= SEGMENT_BYTES
            || self.disk.shared().available(wal_dir).is_ok_and(|bytes| bytes >= SEGMENT_BYTES);

        // The unwritten part of a preallocated segment is zero.
        let content = read_newest("wal");
        let written = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
        let pending: u64 = self.pending.iter().map(|pending| pending.op.log_bytes()).sum();

        let allocated = SEGMENT_BYTES.min(content.len() as u64);
        !has_next && written + pending + bytes + RESERVED_BYTES > allocated
    }

    /// Runs the pending backend job, or reports a completed job to the member.
    fn advance_job(&mut self) -> Result<(), String> {
        let done = self.flush_done.take();
        let job = self.flush_job.take();

        let outcome = match (done, job, &mut self.member) {
            (Some(done), _, Some(member)) => {
                let outcome = member.handle(self.now_ms, Input::FlushDone(Box::new(done)));
                self.log_event(|| "flush".into());
                outcome
            }
            (None, Some(job), _) => match job.run(&|_| ()) {
                Ok(done) => {
                    self.flush_done = Some(done);
                    Ok(())
                }
                Err(e) => Err(e),
            },
            _ => Ok(()),
        };

        match outcome {
            Ok(()) => self.step_member(),
            Err(e) => self.on_fatal_error(&e),
        }
    }

    /// Performs one random action of the watch hub, its history reader or its clients.
    fn watch(&mut self) -> Result<(), String> {
        let action = self.rng.below(6);
        let max_inputs = 1 + self.rng.below(8) as usize;

        let Some(state) = self.published_state() else { return Ok(()) };
        let Some(streams) = &mut self.streams else { return Ok(()) };

        match action {
            0..=1 => {
                let mut generator = Generator {
                    rng: &mut self.rng,
                    model: &self.model,
                    serial: self.next_call_id,
                    member_id: MEMBER_ID,
                    ttl: self.plan.ttl,
                    big_values: false,
                    auth: false,
                };
                streams.act(&mut generator);
                streams.pump(max_inputs, self.now_ms, &state);
            }
            2 => streams.read(&mut self.rng, &self.model)?,
            3 => return self.read_history(),
            _ => streams.pump(max_inputs, self.now_ms, &state),
        }

        let (events, gaps) = self.streams.as_ref().map_or((0, 0), |s| (s.delivered, s.gaps));
        self.log_event(|| format!("watch: {events} events, {gaps} gaps"));
        Ok(())
    }

    fn published_state(&self) -> Option<PublishedState> {
        let member = self.member.as_ref()?;
        Some(PublishedState { applied: member.applied().clone(), model: None })
    }

    /// Runs the read of past events that the watch hub requested for its unsynced watchers, if any,
    /// on the member's latest state.
    fn read_history(&mut self) -> Result<(), String> {
        let Some(job) = self.streams.as_mut().and_then(Streams::take_job) else { return Ok(()) };
        let Some(member) = &self.member else { return Err("the member is not running".into()) };

        match job.run(&**member.applied()) {
            Ok(result) => {
                let streams = self.streams.as_mut().expect("the job came from these streams");
                streams.history(result);
                Ok(())
            }
            Err(e) => self.on_fatal_error(&Fatal::Io(e.to_string())),
        }
    }

    /// Returns whether a compaction is in progress, or other work is due within
    /// `COMPACTION_PAUSE_MS`.
    fn is_busy(&self) -> bool {
        self.member.as_ref().is_some_and(|member| {
            member.is_compacting() || member.next_tick_ms() <= self.now_ms + COMPACTION_PAUSE_MS
        })
    }

    /// Runs without faults until all requests complete, then checks that watchers received all
    /// events and that HashKV matches the model.
    fn run_liveness_phase(&mut self) -> Result<(), String> {
        // Clear only random faults. A crash scheduled by `crash_at` must stay pending, because its
        // disk operation may fall in this phase.
        if self.plan.faults {
            self.disk.inject(Fault::Heal);
            self.is_disk_fault_armed = false;
        }

        for round in 0.. {
            let is_busy = self.is_busy();
            self.now_ms += if is_busy { COMPACTION_PAUSE_MS } else { 230 };

            // Give every component a turn.
            self.step_member()?;
            self.advance_job()?;
            self.poll_snapshots_and_pins()?;
            self.read_history()?;
            let are_watches_idle = match (self.published_state(), &mut self.streams) {
                (Some(state), Some(streams)) => streams.drain(&self.model, self.now_ms, &state)?,
                (_, streams) => streams.is_none(),
            };

            // Stop once none of them has work left.
            let are_requests_done =
                self.pending.is_empty() && self.calls.is_empty() && self.db_snapshots.is_empty();
            let is_backend_idle = self.flush_job.is_none() && self.flush_done.is_none();
            let is_idle = !is_busy && are_watches_idle && are_requests_done && is_backend_idle;
            if round >= LIVENESS_ROUNDS_MIN && is_idle {
                break;
            }

            if round > LIVENESS_ROUNDS_MAX {
                let waiting = self.calls.values().next();
                return Err(format!(
                    "the member did not become idle; watches idle: {are_watches_idle}, pending: \
                     {waiting:?}"
                ));
            }
        }

        self.disk_full = false;
        if let Some(streams) = &self.streams {
            streams.check_all_delivered(&self.model)?;
        }
        self.check_hash(true)
    }
}
