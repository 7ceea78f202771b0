//! Crashes and restarts the single member, and checks the recovered state.

use super::{
    CLUSTER_ID, COMPACTION_PAUSE_MS, ELECTION_TICKS, MEMBER_ID, SEGMENT_BYTES, TICK_MS, World,
};
use crate::files;
use crate::model::MIN_LEASE_TTL;
use crate::ops::{REQUEST_BYTES_MAX, TXN_OPS_MAX};
use crate::streams::{OUTBOX_MAX, Streams};
use crate::verify::{self, Observation};
use api::{ClusterId, MemberId, Revision};
use disk::{Crash, Fault};
use member::{
    BootConfig, Config, Effects, InitialCluster, InitialMember, Member, Output, RELEASE_DELAY_MS,
    RELEASE_ENTRIES, Tuning,
};
use store::lessor::CHECKPOINT_MS;
use store::{Applied, History as _};

/// Maximum number of consecutive crashes during startup.
const BOOT_CRASHES_MAX: u64 = 4;

impl World {
    /// Starts the member for the first time, on an empty disk.
    pub(super) fn start(&mut self) -> Result<(), String> {
        self.disk.crash_now();
        self.reboot(Crash::Keep)
    }

    /// Starts the member for the first time, restarting it if a scheduled crash interrupts startup.
    pub(super) fn start_crashing(&mut self) -> Result<(), String> {
        match self.boot() {
            Ok(()) => self.on_started(),
            Err(_) if self.disk.crashed() => {
                self.report.crashes += 1;
                let crash = self.random_crash_mode();
                self.reboot(crash)
            }
            Err(e) => Err(e),
        }
    }

    pub(super) fn crash(&mut self, crash: Crash) -> Result<(), String> {
        self.report.crashes += 1;
        self.log_event(|| format!("crash {crash:?}"));

        // Everything that the process held in memory is lost.
        self.member = None;
        self.workers = None;
        self.flush_job = None;
        self.flush_done = None;
        self.db_snapshots.clear();
        self.pins.clear();
        self.calls.clear();

        self.disk.crash_now();
        self.now_ms += self.rng.below(self.plan.downtime_ms + 1);
        self.reboot(crash)
    }

    /// Reboots the machine after `crash` until the member starts, and checks the recovered state.
    fn reboot(&mut self, mut crash: Crash) -> Result<(), String> {
        let boot_crashes = if self.plan.faults && self.rng.one_in(3) {
            self.rng.below(BOOT_CRASHES_MAX + 1)
        } else {
            0
        };

        for attempt in 0.. {
            if self.crash_at == Some(self.disk.operations()) {
                // The crash scheduled by `crash_at` has just occurred, so do not schedule it again.
                self.crash_at = None;
            }

            self.disk.reboot(crash);
            self.disk.inject(Fault::Heal);
            files::check_go_compatible(&self.disk.shared())?;

            // The first attempts are set to crash during startup.
            if attempt < boot_crashes {
                self.disk.crash_after(self.rng.below(30));
                self.is_disk_fault_armed = true;
            } else {
                self.is_disk_fault_armed = self.arm_sweep();
            }
            self.fault_injected = self.is_disk_fault_armed;

            match self.boot() {
                Ok(()) => break,
                Err(e) if self.disk.crashed() => {
                    self.log_event(|| format!("crash during startup: {e}"));
                    self.report.crashes += 1;
                    crash = self.random_crash_mode();
                    self.now_ms += self.rng.below(self.plan.downtime_ms + 1);
                }
                Err(e) => return Err(format!("the member failed to restart: {e}")),
            }
        }

        self.on_started()
    }

    /// Makes the disk crash at operation number `crash_at`, unless that operation has passed.
    /// Returns whether a crash is now pending.
    pub(super) fn arm_sweep(&mut self) -> bool {
        let left = self.crash_at.and_then(|at| at.checked_sub(self.disk.operations()));
        match left {
            Some(left) => self.disk.crash_after(left),
            None => self.crash_at = None,
        }

        self.is_disk_fault_armed = left.is_some();
        self.fault_injected = left.is_some();
        self.is_disk_fault_armed
    }

    fn boot(&mut self) -> Result<(), String> {
        let boot = self.boot_config();
        let (member, wal, _warnings) = Member::boot(boot).map_err(|e| e.error.to_string())?;
        member.verify(member::Verify { files: true, state: true }).map_err(|e| e.to_string())?;

        self.member = Some(member);
        self.workers = Some(driver::Workers::new(wal));
        Ok(())
    }

    /// Checks that the recovered state contains all acknowledged writes and a prefix of the pending
    /// ones, then restarts the watch hub and its clients.
    fn on_started(&mut self) -> Result<(), String> {
        let member = self.member.as_mut().ok_or("the member is not running")?;
        let applied = member.applied().clone();

        // Startup executes its own WAL tasks, and a single member has no peers.
        let Effects { messages, wal_tasks, outputs } = member.take_effects();
        if !messages.is_empty() || !wal_tasks.is_empty() {
            return Err(format!("startup left messages {messages:?} or WAL tasks {wal_tasks:?}"));
        }

        // Read the recovered revisions that the model lacks, except for compacted ones.
        let first_uncompacted = applied.compact_revision() + 1;
        let first = (self.model.revision + 1).max(first_uncompacted.0);
        let changes = match applied.changes_since(Revision(first)) {
            Ok(changes) => changes.into_iter().map(|change| (change.revision.0, change)).collect(),
            // Reading the recovered changes fails if another injected crash has hit the disk since
            // startup.
            Err(e) => return self.on_fatal_error(&member::Fatal::Io(e.to_string())),
        };

        // Find out which of the pending operations survived.
        let pending: Vec<_> = self.pending.drain(..).collect();
        let observed = Observation { crashed: true, ..self.observe(&applied, changes) };
        let (model, survived) = match verify::find_execution(&self.model, &pending, &observed) {
            Ok(explained) => explained,
            // The disk crashed again before the state could be read.
            Err(e) if self.disk.crashed() => {
                self.pending = pending.into();
                return self.on_fatal_error(&member::Fatal::Io(e));
            }
            Err(e) => {
                let acknowledged = self.model.revision;
                let count = pending.len();
                let summary =
                    format!("revision {acknowledged} acknowledged, {count} operations pending");
                return Err(format!(
                    "no valid execution explains the state after the crash ({summary}): {e}"
                ));
            }
        };

        self.disk_full = false;
        self.wal_full_ms = None;
        self.model = model;
        self.log_event(|| format!("{survived} of {} pending operations survived", pending.len()));

        self.extend_lease_clocks();
        self.restart_streams(&applied);

        for output in outputs {
            if !matches!(output, Output::Reply { .. }) {
                self.deliver(output)?;
            }
        }

        self.check_hash(false)?;
        self.now_ms += 1;
        self.step_member()
    }

    /// Accounts for the election of the restarted member, which extends the leases.
    fn extend_lease_clocks(&mut self) {
        self.clocks.update(&self.model, self.now_ms);

        let checkpointed_ms = self.plan.lease_checkpoint.then_some(self.last_step_ms);
        self.clocks.elected(self.now_ms, TICK_MS * ELECTION_TICKS, checkpointed_ms);
        self.last_step_ms = self.now_ms;
    }

    /// Restarts the watch hub and its clients, or creates them at the first start.
    fn restart_streams(&mut self, applied: &Applied) {
        match &mut self.streams {
            Some(streams) => streams.restart(applied),
            None => {
                let streams = Streams::new(&mut self.rng, self.plan.streams, OUTBOX_MAX, applied);
                self.streams = Some(streams);
            }
        }
    }

    pub(super) fn store_options(&self) -> store::Options {
        store::Options {
            cache_bytes: 256 << 10,
            page_size: Some(4096),
            quota_bytes: self.plan.quota,
            min_lease_ttl: MIN_LEASE_TTL,
            ..store::Options::default()
        }
    }

    fn boot_config(&mut self) -> BootConfig {
        let member = Config {
            name: "m1".into(),
            client_urls: vec!["http://127.0.0.1:2379".into()],
            tick_ms: TICK_MS,
            election_ticks: ELECTION_TICKS,
            pre_vote: true,
            seed: self.rng.next_u64(),
            snapshot_count: self.plan.snapshot_count,
            catchup_entries: 10,
            release_entries: RELEASE_ENTRIES,
            release_delay_ms: RELEASE_DELAY_MS,
            max_snapshots: 2,
            max_wals: 2,
            max_request_bytes: REQUEST_BYTES_MAX,
            max_txn_ops: TXN_OPS_MAX,
            quota_bytes: self.plan.quota,
            auto_compaction: None,
            compaction_batch: self.plan.compaction_batch,
            compaction_sleep_ms: COMPACTION_PAUSE_MS,
            strict_reconfig_check: true,
            lease_checkpoint_ms: self.plan.lease_checkpoint.then_some(CHECKPOINT_MS),
            // This simulator does not see the log, so it cannot tell when an alarm is cleared. The
            // cluster simulator covers that.
            tuning: Tuning {
                nospace_clear_ms: u64::MAX,
                space_window_ms: 200,
                reclaim_min_bytes: 0,
                scrub_interval_ms: Some(2000),
                ..Tuning::default()
            },
            flush_bytes: self.plan.flush_bytes,
            flush_interval_ms: self.plan.flush_ms,
            max_unwritten_bytes: self.plan.unflushed_bytes,
        };

        BootConfig {
            disk: self.disk.shared(),
            data_dir: "/data".into(),
            wal_dir: None,
            wal: wal::WalOptions {
                segment_bytes: SEGMENT_BYTES,
                starts_small: true,
                sync_tag: Some(0x7379_6e63),
                ..wal::WalOptions::default()
            },
            store: crate::files::with_checkpoint(self.store_options(), self.plan.flush_ms as usize),
            member,
            initial: Ok(InitialCluster {
                cluster_id: ClusterId(CLUSTER_ID),
                id: MemberId(MEMBER_ID),
                members: vec![InitialMember {
                    id: MemberId(MEMBER_ID),
                    name: "m1".into(),
                    peer_urls: vec!["http://127.0.0.1:2380".into()],
                }],
            }),
            joined: Default::default(),
            force_new_cluster: None,
            has_running_peer: false,
            now_ms: self.now_ms,
            wall_ms: 1_700_000_000_000 + self.now_ms,
        }
    }
}
