//! Fault injection for processes, machines, network links and disks.

use super::checks::{durability, index};
use super::node::{Input, Node};
use super::plan::Fault;
use super::world::{Event, World};
use crate::files;
use api::MemberId;
use disk::Crash;
use member::{Fatal, JobKind};
use std::path::Path;

/// With `Fault::BadDisk` enabled, only one member start in this many is fault-free. In the other
/// starts, the disk is set to crash within its first few dozen operations.
const CLEAN_BOOT_ONE_IN: u64 = 3;
/// When a member crashes, its pending backend job first performs a random number of disk operations
/// below this bound. Most jobs need fewer, so the crash can hit any stage of the job.
const JOB_OPERATIONS: u64 = 20;
/// Path of a member's backend database file.
pub const DATABASE: &str = "/data/member/snap/db";
/// Substrings of the fatal errors that an injected disk fault can cause, directly or later.
const DISK_ERRORS: [&str; 4] =
    ["injected", "no storage space", "an earlier write or sync", "an earlier commit failed"];
/// Exclusive upper bound on a clock jump, in milliseconds.
const JUMP_MS: u64 = 20_000;

/// Returns whether the file has checksums: WAL segments, `.snap` files, and the database (meta
/// pages only).
fn has_checksums(path: &Path) -> bool {
    let ends = |ext: &str| path.extension().is_some_and(|e| e == ext);
    ends("wal") || ends("snap") || path.ends_with("db")
}

/// Returns whether offset `at` of the database file is in the used part of a meta page. Other pages
/// are damaged by `Fault::Flip`.
fn in_meta(at: usize, page_size: u32) -> bool {
    const HEADER_AND_META: usize = 16 + 64;
    let page = page_size as usize;
    at < 2 * page && at % page < HEADER_AND_META
}

fn term(node: &Node) -> u64 {
    node.process
        .as_ref()
        .map_or(0, |process| process.member.raft().basic_status().hard_state.term.0)
}

impl World {
    /// Injects a random fault and schedules the next one.
    pub(super) fn inject_fault(&mut self) -> Result<(), String> {
        if self.liveness_phase || self.plan.faults.is_empty() {
            return Ok(());
        }
        let pause = self.rng.below(2 * self.plan.fault_every_us);
        self.queue.schedule(pause, Event::Fault);
        let fault = self.plan.faults[self.rng.below(self.plan.faults.len() as u64) as usize];
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let any = ids[self.rng.below(ids.len() as u64) as usize];
        let leader =
            self.current_leader().filter(|_| self.plan.target_leaders && self.rng.one_in(2));
        let id = leader.unwrap_or(any);
        *self.report.faults.entry(fault).or_default() += 1;
        self.log_event(|| format!("fault {fault:?} ({id:x})"));
        match fault {
            Fault::Kill => self.crash(id, Crash::Keep),
            Fault::Power => {
                let crash = self.random_crash_mode();
                self.crash(id, crash);
            }
            Fault::Blackout => {
                let crash = self.random_crash_mode();
                self.note_blackout(crash);
                ids.into_iter().for_each(|id| self.crash(id, crash));
            }
            Fault::Pause => self.pause(id),
            Fault::Split | Fault::Isolate | Fault::OneWay => self.partition(fault, id, &ids),
            Fault::Break => self.break_streams(id, &ids),
            Fault::SlowDisk => self.slow_disk(id),
            Fault::BadDisk => self.bad_disk(id),
            Fault::FullDisk => self.full_disk(id),
            Fault::Rot => self.corrupt_file(id),
            Fault::Flip => self.flip_byte(),
            Fault::Jump => self.jump_clock(id),
        }
        Ok(())
    }

    /// Counts a cluster-wide power loss if every member loses unsynced entries. `Crash::Random` is
    /// not counted, because its losses are unknown.
    fn note_blackout(&mut self, crash: Crash) {
        let loses =
            |node: &Node| node.process.is_some() && node.shadow.synced() < node.shadow.last();
        self.report.lossy_blackouts +=
            u64::from(crash == Crash::Lose && self.nodes.values().all(loses));
    }

    /// Returns whether the cluster can survive the permanent loss of member `id`.
    ///
    /// As in etcd's raft, a membership change takes effect when it is applied, so a member that
    /// restarts without it needs votes from the old configuration. All other members must therefore
    /// have flushed the latest change (found by seeds 11617 and 15015).
    fn is_dispensable(&self, id: u64) -> bool {
        let members = &self.members.1;
        let keeps = |id: u64| {
            self.nodes
                .get(&id)
                .is_some_and(|node| node.flushed_index >= self.history.last_conf_change())
        };
        members.iter().filter(|m| !m.is_learner).count() >= 3
            && members.iter().all(|m| m.id == id || keeps(m.id))
    }

    /// Corrupts a few checksummed bytes in one file, whether or not the member is running. All
    /// corruption goes to the same member until it is replaced.
    fn corrupt_file(&mut self, id: u64) {
        let corrupted = self.nodes.values().find(|node| node.corrupted).map(|node| node.id);
        let id = corrupted.unwrap_or(id);
        let allowed = corrupted.is_some() || self.is_dispensable(id);
        let (file_choice, at, xor, bytes) =
            (self.rng.next_u64(), self.rng.next_u64(), self.rng.next_u64(), 1 + self.rng.below(3));
        let Some(node) = self.nodes.get_mut(&id).filter(|_| allowed) else { return };
        let files: Vec<_> =
            node.disk.list().into_iter().filter(|path| has_checksums(path)).collect();
        if files.is_empty() {
            return;
        }
        let path = &files[(file_choice % files.len() as u64) as usize];
        let content = node.disk.read_whole(path).unwrap_or_default();
        let database = path.ends_with("db");
        let candidates: Vec<usize> = (0..content.len())
            .filter(
                |at| if database { in_meta(*at, self.plan.page_size) } else { content[*at] != 0 },
            )
            .collect();
        if candidates.is_empty() {
            return;
        }
        let first = (at % candidates.len() as u64) as usize;
        let xor = 1 + (xor % 255) as u8;
        let offsets: Vec<usize> =
            candidates[first..].iter().take(bytes as usize).copied().collect();
        for at in &offsets {
            node.corrupted |= node.disk.corrupt(path, *at as u64, xor);
        }
        let kind = if database {
            2
        } else {
            usize::from(path.extension().is_some_and(|ext| ext == "snap"))
        };
        self.report.corrupted_files[kind] += 1;
        self.log_event(|| format!("{id:x}: corrupted bytes {offsets:?} of {}", path.display()));
    }

    /// Returns the member with the highest term among those that consider themselves leader.
    fn current_leader(&self) -> Option<u64> {
        let leads = |node: &&Node| node.leader() == node.id;
        self.nodes.values().filter(leads).max_by_key(|node| term(node)).map(|node| node.id)
    }

    pub(super) fn random_crash_mode(&mut self) -> Crash {
        [Crash::Lose, Crash::Random, Crash::Keep][self.rng.below(3) as usize]
    }

    fn fault_duration_us(&mut self) -> u64 {
        1000 + self.rng.below(self.plan.max_fault_us)
    }

    fn pause(&mut self, id: u64) {
        let (until, node) =
            (self.queue.now_us() + self.fault_duration_us(), self.nodes.get_mut(&id));
        if let Some(node) = node {
            node.paused_until_us = until;
            self.report.paused_leaders += u64::from(node.leader() == id);
        }
    }

    /// Moves the member's clock forward. No protocol can keep leases from expiring early then, so
    /// the lease checker is notified.
    fn jump_clock(&mut self, id: u64) {
        let (now_us, by_ms) = (self.queue.now_us(), 1 + self.rng.below(JUMP_MS));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.jumped_ms += by_ms;
            self.lease_checker.jumped(now_us, by_ms);
            self.schedule_wake(id, now_us);
        }
    }

    fn slow_disk(&mut self, id: u64) {
        let until = self.queue.now_us() + self.fault_duration_us();
        let by = 10_000 + self.rng.below(3_000_000);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.slow = (by, until);
        }
    }

    fn bad_disk(&mut self, id: u64) {
        let after = self.rng.below(60);
        let kind = self.rng.below(4);
        let sector = self.rng.next_u64();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else {
            return;
        };
        node.armed = true;
        match kind {
            0 => node.disk.inject(disk::Fault::Sync { after }),
            1 => node.disk.inject(disk::Fault::Write { after }),
            2 => {
                let path = Path::new(DATABASE);
                let len = node.disk.read_whole(path).map_or(0, |content| content.len() as u64);
                node.disk.inject(disk::Fault::Read {
                    path: path.to_path_buf(),
                    offset: sector % len.max(1),
                });
            }
            _ => node.disk.crash_after(after),
        }
    }

    /// Makes the member's disk nearly full. The member may stop if the WAL runs out of space.
    ///
    /// Members check for free space before a flush, so half of these faults are delayed until just
    /// after that check.
    fn full_disk(&mut self, id: u64) {
        let (duration_us, left) = (self.fault_duration_us(), self.rng.below(64 << 10));
        let later = self.rng.one_in(2);
        match self.nodes.get_mut(&id) {
            Some(node) if later => node.pending_full_disk = Some((left, duration_us)),
            Some(node) if node.process.is_some() => self.fill_disk(id, left, duration_us),
            _ => {}
        }
    }

    /// Limits the free space on the member's disk to `left` bytes for `duration_us`.
    pub(super) fn fill_disk(&mut self, id: u64, left: u64, duration_us: u64) {
        let node = self.nodes.get_mut(&id).expect("the member is running");
        node.armed = true;
        node.disk.inject(disk::Fault::Full(left));
        self.queue.schedule(duration_us, Event::FreeDiskSpace(id));
    }

    fn partition(&mut self, fault: Fault, id: u64, ids: &[u64]) {
        let (now_us, duration_us) = (self.queue.now_us(), self.fault_duration_us());
        // A one-way partition blocks either all inbound or all outbound messages of the member.
        let block_inbound = self.rng.one_in(2);
        let side: Vec<bool> = ids
            .iter()
            .map(|other| *other == id || fault == Fault::Split && self.rng.one_in(2))
            .collect();
        for (a, in_a) in ids.iter().zip(&side) {
            for (b, in_b) in ids.iter().zip(&side) {
                if in_a != in_b && (fault != Fault::OneWay || *in_a != block_inbound) {
                    self.net.cut(*a, *b, now_us, now_us + duration_us);
                }
            }
        }
        self.queue.schedule(duration_us, Event::RestoreLinks);
    }

    fn break_streams(&mut self, id: u64, ids: &[u64]) {
        let others: Vec<u64> = ids.iter().copied().filter(|other| *other != id).collect();
        if others.is_empty() {
            return;
        }
        let other = others[self.rng.below(others.len() as u64) as usize];
        self.net.break_streams(id, other, self.queue.now_us());
        self.enqueue(id, Input::Unreachable(MemberId(other)));
        self.enqueue(other, Input::Unreachable(MemberId(id)));
    }

    /// Handles a fatal storage error by crashing the member. Fails if no injected fault explains
    /// the error.
    pub(super) fn on_fatal_error(&mut self, id: u64, e: &Fatal) -> Result<(), String> {
        let node = &self.nodes[&id];
        let text = e.to_string();
        if node.explains_damage(&text) && !node.disk.crashed() {
            return self.quarantine(id, &Fatal::Damaged(text));
        }
        let has_reason = node.armed && DISK_ERRORS.iter().any(|failure| text.contains(failure));
        if !has_reason && !node.corrupted && !node.disk.crashed() {
            return Err(format!("{id:x} stopped although no fault was injected: {e}"));
        }
        self.report.corruptions_detected +=
            u64::from(node.corrupted && !node.armed && !node.disk.crashed());
        self.log_event(|| format!("{id:x}: stopped: {e}"));
        self.report.fatal_errors += 1;
        let crash = self.random_crash_mode();
        self.crash(id, crash);
        Ok(())
    }

    /// Crashes the member's process and schedules its restart.
    pub(super) fn crash(&mut self, id: u64, crash: Crash) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else {
            return;
        };
        let mut process = node.process.take().expect("the member is running");
        // A backend job normally runs within a single event. Run part of it now to simulate a crash
        // in the middle.
        if let Some(job) = process.job.take().filter(|_| !node.disk.crashed()) {
            node.disk.crash_after(self.rng.below(JOB_OPERATIONS));
            let failure = job.run(&|_| ()).err();
            let interrupted = failure.is_some() && node.disk.crashed();
            assert!(
                failure.is_none() || interrupted || node.armed || node.corrupted || node.damaged,
                "{id:x}: job failed without a fault: {failure:?}"
            );
            self.report.interrupted_jobs += u64::from(interrupted);
            self.report.crashes_in_defrag +=
                u64::from(interrupted && process.job_kind == Some(JobKind::Defragment));
        }
        self.report.crashes_before_apply += u64::from(process.has_unapplied());
        self.report.crashes_in_compaction += u64::from(process.member.is_compacting());
        let newest =
            self.history.model(process.visible.index().0).map(|model| model.events(model.revision));
        let is_deletion = newest.is_some_and(|newest| newest.iter().any(|event| event.delete));
        self.report.crashes_compacting_deletes +=
            u64::from(process.member.is_compacting() && is_deletion);
        self.report.crashes_with_alarm += u64::from(!self.history.newest().alarms.is_empty());
        self.report.crashes_before_sync += u64::from(node.shadow.synced() < node.shadow.last());
        self.report.crashes_in_install += u64::from(std::mem::take(&mut node.install_pending));
        node.disk.crash_now();
        self.calls.retain(|_, pending| pending.node != id);
        self.log_event(|| format!("{id:x}: crashes, {crash:?}"));
        let downtime = self.fault_duration_us();
        self.queue.schedule(downtime, Event::Restart(id, crash));
        self.report.crashes += 1;
    }

    /// Boots the machine, checks what survived on its disk, and starts the member.
    pub(super) fn restart(&mut self, id: u64, crash: Crash) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_none()) else {
            return Ok(());
        };
        node.disk.reboot(crash);
        node.disk.inject(disk::Fault::Heal);
        self.report.stranded_wals += u64::from(durability::check_wal(&node.disk).is_err());
        let mut stored = 0;
        // Skip the file checks for members with injected corruption: if the latest meta page is
        // damaged, the backend falls back to the previous commit, so its consistent index may
        // decrease.
        if !node.corrupted && !node.damaged {
            let recorded = files::check_go_compatible(&node.disk.shared())
                .map_err(|e| format!("{id:x}: {e}"))?;
            if recorded < node.snapshot_index {
                return Err(format!(
                    "{id:x}: the WAL lost raft snapshot {}; its latest is {recorded}",
                    node.snapshot_index
                ));
            }
            let before = node.flushed_index.max(node.startup_index);
            stored = match files::stored_index(&node.disk.shared()) {
                Ok(index) => index,
                // The member crashed while the database file was being created.
                Err(_) if before == 0 => 0,
                Err(e) => return Err(format!("{id:x}: {e}")),
            };
            index::check_order(before, stored)
                .map_err(|e| format!("{id:x}, in its backend: {e}"))?;
            self.report.crashes_after_unconfirmed_flush +=
                u64::from(node.unconfirmed_flush && crash != Crash::Keep);
            node.unconfirmed_flush = crash == Crash::Keep && stored > before;
        }
        node.armed = false;
        let faulty = !self.liveness_phase && self.plan.faults.contains(&Fault::BadDisk);
        if faulty && self.rng.below(CLEAN_BOOT_ONE_IN) > 0 {
            node.armed = true;
            node.disk.crash_after(self.rng.below(40));
        }
        match node.boot(now_us, &mut self.rng, &self.plan) {
            Ok(effects) => {
                node.startup_index = stored;
                node.repair = None;
                node.download = None;
                self.leases_reset_us = self.queue.now_us();
                self.log_event(|| format!("{id:x}: started"));
                self.report.corruptions_survived += u64::from(self.nodes[&id].corrupted);
                let incarnation = self.nodes[&id].incarnation;
                self.on_started(id)?;
                if self.is_running(id, incarnation) {
                    self.finish_step(id, effects)
                } else {
                    Ok(())
                }
            }
            Err(e) if node.disk.crashed() => {
                self.log_event(|| format!("{id:x}: crashed during startup: {e}"));
                self.report.crashes += 1;
                let (crash, downtime) = (self.random_crash_mode(), self.fault_duration_us());
                self.queue.schedule(downtime, Event::Restart(id, crash));
                Ok(())
            }
            Err(e) if node.damaged && member::repair::Repair::applies_to(&e) => self.repair(id, &e),
            Err(e) if node.corrupted => {
                self.log_event(|| format!("{id:x}: refused to start on corrupted data: {e}"));
                self.report.corruptions_detected += 1;
                self.queue.schedule(1_000_000, Event::Replace(id));
                Ok(())
            }
            Err(e) => Err(format!("{id:x} failed to restart: {e}")),
        }
    }

    /// Checks that a restarted member kept its durable entries and that its state matches the
    /// history, then reopens its watch streams.
    fn on_started(&mut self, id: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&id).expect("the member just started");
        let found = node.recovered_wal();
        // A member whose WAL was corrupted may lack entries if it knows that it has lost them.
        let floor = node.process.as_ref().map(|process| process.member.provenance().vote_floor);
        let knows_loss = floor.is_some_and(|floor| floor.index.0 >= node.shadow.synced());
        if !(node.corrupted && knows_loss) {
            node.shadow.check_recovered(&found).map_err(|e| format!("{id:x}: {e}"))?;
        }
        durability::check_wal(&node.disk).map_err(|e| format!("{id:x} after restart: {e}"))?;
        durability::check_segment_names(&node.disk)
            .map_err(|e| format!("{id:x} after restart: {e}"))?;
        node.shadow = found;
        self.record_applied(id, 1)?;
        let (applied, flushed_index) = (self.visible(id)?, self.nodes[&id].flushed_index);
        self.report.restart_index_checks += u64::from(flushed_index > 0);
        // The consistent index may decrease on a member with injected corruption: if the latest
        // meta page is damaged, the backend falls back to the previous commit.
        if !self.nodes[&id].corrupted {
            index::check_order(flushed_index, applied.index().0)
                .map_err(|e| format!("{id:x} after restart: {e}"))?;
        }
        if let Err(e) = super::checks::state::check(&applied, &mut self.history) {
            return self.on_state_error(id, e);
        }
        self.open_streams(id);
        Ok(())
    }
}
