//! A simulated machine: a disk, a clock, and a process that runs the production member and WAL
//! writer.
//!
//! ```text
//! inbox ─► Member::step ──Effects──► (visible when the step ends) ─► network, clients, watch hub
//!   ▲                                        │
//!   └──── WAL writer, apply thread, flush thread (each finishes after a random delay)
//! ```
//! A crash discards the effects of steps and syncs in progress. It can leave a backend job not
//! started, interrupted at any disk operation, or durable but not yet reported to the member.

use super::checks::tokens::TokenChecker;
use super::db_snapshots::DbSnapshotTransfer;
use super::plan::Plan;
use super::priorities::{PriorityTransfer, StepDown, priority};
use super::readers::Readers;
use super::shadow_wal::ShadowWal;
use super::tenants;
use crate::model::{MAX_LEARNERS, MIN_LEASE_TTL};
use crate::ops::{REQUEST_BYTES_MAX, TXN_OPS_MAX};
use crate::rng::Rng;
use crate::streams::Streams;
use api::{ClusterId, MemberId, Term};
use disk::{SimDisk, SimOptions};
use member::fair::{Class, Flow};
use member::limits::{Limiter, Permit};
use member::{
    Action, ApplyJob, BootConfig, BootError, Config, Fatal, FlushJob, InitialCluster,
    InitialMember, IoProgress, JobKind, Member, Output, PRIORITY_PAUSE_MS, Policy, Tuning, WalTask,
    WalWriter,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use store::Applied;

pub const TICK_MS: u64 = 100;
pub const ELECTION_TICKS: u64 = 10;
pub const CLUSTER_ID: u64 = 0xcdf8_18e1_94e3_a8c4;
const COMPACTION_PAUSE_MS: u64 = 10;

/// Identifies the recipient of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Responder {
    Client(u64),
    /// Another member, which forwarded the request for its client.
    Forwarded {
        from: u64,
        incarnation: u64,
        id: u64,
    },
    /// A damaged member that has requested the database.
    Resync {
        from: u64,
        incarnation: u64,
    },
    /// The member's uploader, which does not wait for the response.
    Backup,
}

/// An input to a simulated member.
pub type Input = member::Input<Responder>;

/// The effects of one step of a member. They become visible only when the step ends.
pub type Effects = member::Effects<Responder>;

impl member::Responder for Responder {
    /// Every 16th client gives up when it has to wait for a leader.
    fn is_canceled(&self) -> bool {
        matches!(self, Responder::Client(call) if call.is_multiple_of(16))
    }

    /// Spreads the calls over three connections.
    fn flow(&self) -> Flow {
        match self {
            Responder::Client(call) => {
                Flow { user: 0, client: (call % 3) as u32, class: Class::Write }
            }
            _ => Flow::default(),
        }
    }

    fn is_forwarded(&self) -> bool {
        matches!(self, Responder::Forwarded { .. })
    }
}

/// A running member.
pub struct Process {
    pub member: Member<Responder>,
    pub wal: WalWriter,
    pub inbox: VecDeque<Input>,
    /// Whether a `Member::step` is in progress in simulated time, so that its effects are not
    /// visible yet.
    pub busy: bool,
    /// Tasks waiting for the WAL writer to become idle.
    pub queued_wal_tasks: Vec<WalTask>,
    pub is_writing_wal: bool,
    /// The first index that each step has appended to the log.
    pub append_starts: BTreeSet<u64>,
    /// Time at which the latest WAL write began.
    pub wal_started_us: u64,
    /// The job that the apply thread is working on.
    pub apply_job: Option<Box<ApplyJob>>,
    pub tokens: TokenChecker,
    pub limiter: Limiter,
    /// The permits of the tenants' pending calls, by call ID.
    pub permits: BTreeMap<u64, Permit>,
    pub flush_job: Option<Box<FlushJob>>,
    /// The kind of the backend job in progress.
    pub job_kind: Option<JobKind>,
    /// Time at which the latest backend job began.
    pub job_started_us: u64,
    /// Number of steps that this process has taken in receiving database snapshots.
    pub transfer_steps: u64,
    /// Database snapshots being streamed to clients.
    pub db_snapshots: Vec<DbSnapshotTransfer>,
    pub readers: Readers,
    pub receiver: member::incoming::SnapshotReceiver,
    /// The latest applied state that the member has made visible to readers.
    pub visible: Arc<Applied>,
    /// Simulation time at which `Member::step` is next scheduled to run, in microseconds.
    pub wake_us: Option<u64>,
    pub started_us: u64,
    /// Time at which the latest raft message other than a snapshot arrived, or at which the process
    /// started.
    pub heard_us: u64,
    /// Time of the latest step, on the machine's clock.
    pub stepped_ms: u64,
    /// The transfers that the latest step has started because of priorities.
    pub priority_transfers: Vec<PriorityTransfer>,
    pub step_down: Option<StepDown>,
    /// Number of times that the member has stepped down because a quorum was stalled.
    pub stall_step_downs: u64,
    /// Time on the machine's clock until which the latest of those suspends the member's priority.
    pub priority_paused_until_ms: u64,
    is_shutting_down: bool,
}

/// A simulated machine. Its disk and clock persist across restarts of the member process.
pub struct Node {
    pub id: u64,
    pub disk: SimDisk,
    /// The member's `--leader-priority`.
    pub priority: i64,
    pub initial_members: Vec<InitialMember>,
    /// The member's `--replica`.
    pub is_replica: bool,
    /// Clock drift relative to simulation time, in parts per million. Positive means fast.
    pub drift_ppm: i64,
    /// Wall-clock time of each process start.
    started_ms: BTreeSet<u64>,
    /// Sum of all jumps of this machine's clock.
    pub jumped_ms: u64,
    pub process: Option<Process>,
    /// Incremented at each process start, so that events for an earlier process can be ignored.
    pub incarnation: u64,
    /// Time until which the process is paused.
    pub paused_until_us: u64,
    /// The slow-disk fault as (maximum extra sync latency, end time), in microseconds.
    pub slow_disk: (u64, u64),
    /// Whether the member has ever found its own storage stalled.
    pub has_stalled: bool,
    /// Whether a disk fault has been injected and may trigger.
    pub is_disk_fault_armed: bool,
    /// A full-disk fault to inject when the next flush starts writing, as (free bytes, duration in
    /// microseconds).
    pub pending_full_disk: Option<(u64, u64)>,
    /// Whether corruption has been injected into this machine's files.
    pub has_injected_corruption: bool,
    /// Whether a backend page may be damaged, or the member is quarantined.
    pub may_need_repair: bool,
    /// The repair of a member that cannot start.
    pub repair: Option<member::repair::Repair>,
    /// A peer's database, once it has arrived for the repair.
    pub download: Option<super::repair::Download>,
    pub shadow: ShadowWal,
    /// Index of the latest raft snapshot that is durably recorded in the WAL.
    pub snapshot_index: u64,
    /// Index up to which applied entries are durable in the backend.
    pub flushed_index: u64,
    /// The value that `flushed_index` will have when the running backend job completes.
    pub flushing_index: u64,
    /// The consistent index that the latest process found in the backend at startup and relied on.
    pub startup_index: u64,
    /// Whether a killed process left a backend commit that it had not confirmed as durable.
    pub unconfirmed_flush: bool,
    pub streams: Option<Streams>,
    /// Whether a database snapshot has been received but not yet installed.
    pub install_pending: bool,
    /// Kind and completion time of the last backend job.
    pub last_job: Option<(JobKind, u64)>,
}

pub fn peer_url(id: u64) -> String {
    format!("http://10.0.{}.{}:2380", id >> 8 & 0xff, id & 0xff)
}

pub fn initial_member(id: u64) -> InitialMember {
    InitialMember { id: MemberId(id), name: format!("m{id}"), peer_urls: vec![peer_url(id)] }
}

/// Returns what a clock that runs fast by `drift_ppm` shows at `now_us`. It never steps back.
fn drifted_us(now_us: u64, drift_ppm: i64) -> u64 {
    now_us.saturating_add_signed(now_us as i64 * drift_ppm / 1_000_000)
}

impl Node {
    pub fn new(id: u64, initial_members: Vec<InitialMember>, rng: &mut Rng, plan: &Plan) -> Node {
        let drift = plan.drift_ppm as i64;
        Node {
            id,
            disk: SimDisk::new(SimOptions { seed: rng.next_u64(), capacity: u64::MAX }),
            priority: if plan.priorities { priority(id, &initial_members) } else { 0 },
            initial_members,
            is_replica: false,
            drift_ppm: rng.below(2 * plan.drift_ppm + 1) as i64 - drift,
            started_ms: BTreeSet::new(),
            jumped_ms: 0,
            process: None,
            incarnation: 0,
            paused_until_us: 0,
            slow_disk: (0, 0),
            has_stalled: false,
            is_disk_fault_armed: false,
            pending_full_disk: None,
            has_injected_corruption: false,
            may_need_repair: false,
            repair: None,
            download: None,
            shadow: ShadowWal::default(),
            snapshot_index: 0,
            flushed_index: 0,
            flushing_index: 0,
            startup_index: 0,
            unconfirmed_flush: false,
            streams: None,
            install_pending: false,
            last_job: None,
        }
    }

    /// Converts simulation time to this machine's clock, in milliseconds.
    pub fn clock_ms(&self, now_us: u64) -> u64 {
        drifted_us(now_us, self.drift_ppm) / 1000 + self.jumped_ms
    }

    /// Returns the delay in microseconds until this machine's clock reaches `at_ms`, ignoring
    /// further drift.
    pub fn delay_until_us(&self, at_ms: u64, now_us: u64) -> u64 {
        at_ms.saturating_sub(self.clock_ms(now_us)) * 1000
    }

    /// Starts the member process from the current contents of the disk.
    ///
    /// # Errors
    /// Returns the member's startup error.
    pub fn boot(&mut self, now_us: u64, rng: &mut Rng, plan: &Plan) -> Result<Effects, BootError> {
        let mut config = self.boot_config(now_us, rng, plan);
        // As in Go etcd, request IDs derive from the start time. Keep start times unique, or IDs
        // would repeat.
        while self.started_ms.contains(&config.wall_ms) {
            config.wall_ms += 1;
        }
        self.started_ms.insert(config.wall_ms);

        let (mut member, wal, _warnings) = Member::boot(config)?;
        let has_join_flag = plan.self_managed || self.is_replica;
        if has_join_flag && super::joiners::promotes_itself(self.id) {
            member.promote_when_caught_up();
        }

        let mut effects = member.take_effects();
        // Drop the intermediate states of WAL replay, because clients only see the state after
        // startup.
        effects.outputs.retain(|output| !matches!(output, Output::Published { .. }));

        let visible = member.applied().clone();
        self.incarnation += 1;
        self.process = Some(Process {
            member,
            wal,
            inbox: VecDeque::new(),
            busy: false,
            queued_wal_tasks: Vec::new(),
            is_writing_wal: false,
            append_starts: BTreeSet::new(),
            wal_started_us: 0,
            apply_job: None,
            tokens: TokenChecker::new(),
            limiter: tenants::limiter(),
            permits: BTreeMap::new(),
            flush_job: None,
            job_kind: None,
            job_started_us: 0,
            transfer_steps: 0,
            db_snapshots: Vec::new(),
            readers: Readers::default(),
            receiver: super::incoming::receiver(&self.disk),
            visible,
            wake_us: None,
            started_us: now_us,
            heard_us: now_us,
            stepped_ms: 0,
            priority_transfers: Vec::new(),
            step_down: None,
            stall_step_downs: 0,
            priority_paused_until_ms: 0,
            is_shutting_down: false,
        });

        Ok(effects)
    }

    /// Returns the leader known to this member, or 0 if there is none or the process is down.
    pub fn leader(&self) -> u64 {
        self.process.as_ref().map_or(0, |process| process.member.leader().0)
    }

    /// Returns the member's current term, or 0 if the process is down.
    pub fn term(&self) -> Term {
        let Some(process) = &self.process else { return Term(0) };
        process.member.raft().basic_status().hard_state.term
    }

    /// Returns the entries, term and vote that the process recovered from its WAL.
    pub fn recovered_wal(&self) -> ShadowWal {
        let Some(process) = &self.process else { return ShadowWal::default() };

        let storage = process.member.raft().storage();
        let first = storage.first_index();
        let last = storage.last_index();
        let hard_state = process.member.raft().basic_status().hard_state;
        let entries = storage.entries(first, last + 1, u64::MAX);

        ShadowWal::recovered((first - 1).0, entries, (hard_state.term.0, hard_state.vote.0))
    }

    pub fn boot_config(&self, now_us: u64, rng: &mut Rng, plan: &Plan) -> BootConfig {
        let now_ms = self.clock_ms(now_us);
        let skew_ms =
            if plan.wall_clock_skew_ms > 0 { rng.below(plan.wall_clock_skew_ms) } else { 0 };

        BootConfig {
            disk: self.disk.shared(),
            data_dir: "/data".into(),
            wal_dir: None,
            wal: wal::WalOptions {
                segment_bytes: plan.segment_bytes,
                starts_small: true,
                sync_tag: Some(self.id as u32),
                ..wal::WalOptions::default()
            },
            store: crate::files::with_checkpoint(
                store::Options { quota_bytes: self.quota_bytes(plan), ..store_options(plan) },
                self.id as usize % 60 + plan.compaction_batch,
            ),
            member: self.member_config(rng, plan),
            initial: Ok(InitialCluster {
                cluster_id: ClusterId(CLUSTER_ID),
                id: MemberId(self.id),
                members: self.initial_members.clone(),
            }),
            joined: Default::default(),
            force_new_cluster: None,
            has_running_peer: false,
            now_ms,
            wall_ms: 1_700_000_000_000 + now_ms + skew_ms - plan.wall_clock_skew_ms / 2,
        }
    }

    fn quota_bytes(&self, plan: &Plan) -> i64 {
        if plan.tenants && self.is_replica { tenants::REPLICA_QUOTA_BYTES } else { plan.quota }
    }

    fn member_config(&self, rng: &mut Rng, plan: &Plan) -> Config {
        let has_autopilot =
            plan.autopilot || plan.self_healing || plan.self_managed || plan.tenants;
        let autopilot = has_autopilot.then(|| member::Autopilot {
            min_history_ms: super::checks::upkeep::MIN_HISTORY_MS,
            remove_dead_after_ms: plan.self_managed.then_some(super::joiners::REMOVE_DEAD_AFTER_MS),
            ..Default::default()
        });
        let (stall_bytes, stall_entries) = plan.stall;

        // The time that the preferred member takes to lead depends on the production interval.
        let compare_interval_ms =
            if plan.priorities { Tuning::default().compare_interval_ms } else { 1000 };

        Config {
            name: format!("m{:x}", self.id),
            client_urls: vec![format!("http://10.0.0.{}:2379", self.id & 0xff)],
            tick_ms: TICK_MS,
            election_ticks: ELECTION_TICKS,
            pre_vote: plan.pre_vote,
            seed: rng.next_u64(),
            snapshot_count: plan.snapshot_count,
            catchup_entries: plan.catchup_entries,
            release_entries: plan.release_entries,
            release_delay_ms: plan.release_delay_ms,
            max_snapshots: 2,
            max_wals: 2,
            max_request_bytes: REQUEST_BYTES_MAX,
            max_txn_ops: TXN_OPS_MAX,
            quota_bytes: self.quota_bytes(plan),
            auto_compaction: (plan.auto_compaction_ms > 0)
                .then_some(Policy::Periodic { period_ms: plan.auto_compaction_ms }),
            compaction_batch: plan.compaction_batch,
            compaction_sleep_ms: COMPACTION_PAUSE_MS,
            strict_reconfig_check: true,
            lease_checkpoint_ms: plan.lease_checkpoint_ms,
            tuning: Tuning {
                deletes_per_step: plan.keys_per_step,
                space_window_ms: 1000,
                nospace_clear_ms: 1000,
                reclaim_min_bytes: 32 << 10,
                scrub_interval_ms: Some(5000),
                compare_interval_ms,
                is_peer_port_restricted: true,
                pipelines_alone: plan.pipelines_alone,
                max_log_bytes: plan.log_bytes,
                log_retention: plan.log_retention,
                max_index_bytes: if plan.tenants { tenants::INDEX_BYTES } else { usize::MAX },
                stall_bytes,
                stall_entries,
                snapshot_bytes: 64 << 10,
                batch_entries: stall_entries.div_ceil(2),
                autopilot,
                is_replica: self.is_replica,
                is_audited: true,
                leader_priority: self.priority,
                ..Tuning::default()
            },
            flush_bytes: plan.flush_bytes,
            flush_interval_ms: plan.flush_ms,
            max_unwritten_bytes: plan.unflushed_bytes,
        }
    }
}

pub fn store_options(plan: &Plan) -> store::Options {
    store::Options {
        cache_bytes: 256 << 10,
        page_size: Some(plan.page_size),
        quota_bytes: plan.quota,
        min_lease_ttl: MIN_LEASE_TTL,
        capture_writes: plan.backups,
        max_learners: MAX_LEARNERS,
        ..store::Options::default()
    }
}

impl Process {
    /// Returns whether some committed entries are not yet in the published state.
    pub fn has_unapplied(&self) -> bool {
        self.member.raft().basic_status().hard_state.commit > self.visible.index()
    }

    /// Returns the state of the unfinished I/O. A WAL batch or a backend job is one disk call.
    pub fn io_progress(&self, now_us: u64) -> IoProgress {
        let wal_us = if self.is_writing_wal { now_us - self.wal_started_us } else { 0 };
        let job_us = if self.job_kind.is_some() { now_us - self.job_started_us } else { 0 };
        IoProgress {
            bulk_received: self.transfer_steps,
            disk_wait_ms: wal_us.max(job_us) / 1000,
            wal_calls: 0,
        }
    }

    /// Handles all queued inputs and runs the member until it needs further input.
    ///
    /// # Errors
    /// Fails if the disk failed or the state is corrupt.
    pub fn step(
        &mut self,
        now_ms: u64,
        active: BTreeMap<u64, u64>,
        io: IoProgress,
    ) -> Result<Effects, Fatal> {
        let peers = active.into_iter().map(|(id, since)| (MemberId(id), since)).collect();
        self.member.handle(now_ms, Input::ActivePeers(peers))?;
        self.member.handle(now_ms, Input::Io(io))?;
        while let Some(input) = self.inbox.pop_front() {
            self.handle(now_ms, input)?;
        }

        self.stepped_ms = now_ms;
        let effects = self.member.step(now_ms)?;
        if self.member.raft().leader() == MemberId::NONE {
            self.note_step_down(now_ms);
        }
        Ok(effects)
    }

    /// Records whether the member has just stepped down because a quorum was stalled.
    fn note_step_down(&mut self, now_ms: u64) {
        let count = self.member.stats().counters.actions.get(Action::StepDown);
        if count == self.stall_step_downs {
            return;
        }

        let term = self.member.raft().basic_status().hard_state.term;
        let until_ms = now_ms + PRIORITY_PAUSE_MS;
        self.stall_step_downs = count;
        self.priority_paused_until_ms = until_ms;
        self.step_down = Some(StepDown { term, until_ms });
    }

    /// Passes an input to the member, and records what the checks of leader priority need.
    fn handle(&mut self, now_ms: u64, input: Input) -> Result<(), Fatal> {
        let before = self.member.raft().basic_status();
        let term = before.hard_state.term;
        let has_priorities = matches!(input, Input::Statuses(_));

        if matches!(input, Input::Shutdown) {
            self.is_shutting_down = true;
            self.step_down = Some(StepDown { term, until_ms: u64::MAX });
        }
        self.member.handle(now_ms, input)?;

        let transferee = self.member.raft().basic_status().transferee;
        if has_priorities && transferee != before.transferee {
            self.priority_transfers.push(PriorityTransfer {
                term,
                target: transferee.0,
                at_ms: now_ms,
                is_interfering: self.is_shutting_down || before.transferee != MemberId::NONE,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_clock_never_steps_back() {
        assert!((999_000..1_001_000).map(|now_us| drifted_us(now_us, -20_000)).is_sorted());
        assert_eq!(drifted_us(1_000_000, -20_000), 980_000);
    }
}
