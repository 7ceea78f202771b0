//! Fault injection for processes, machines, network links and disks.

use super::checks::{durability, index};
use super::node::{Effects, Input, Node, Process};
use super::plan::Fault;
use super::world::{Event, Packet, World};
use crate::files;
use api::MemberId;
use disk::Crash;
use member::{BootError, Fatal, JobKind};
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
    let has_extension = |extension: &str| path.extension().is_some_and(|e| e == extension);
    has_extension("wal") || has_extension("snap") || path.ends_with("db")
}

/// Returns whether offset `at` of the database file is in the used part of a meta page. Other pages
/// are damaged by `Fault::Flip`.
fn in_meta(at: usize, page_size: u32) -> bool {
    const HEADER_AND_META: usize = 16 + 64;
    let page = page_size as usize;
    at < 2 * page && at % page < HEADER_AND_META
}

/// Checks that the files of a rebooted machine kept their raft snapshot and a consistent index of
/// at least `known_index`. Returns the consistent index.
fn check_files(node: &Node, known_index: u64) -> Result<u64, String> {
    let id = node.id;

    let recorded =
        files::check_go_compatible(&node.disk.shared()).map_err(|e| format!("{id:x}: {e}"))?;
    if recorded < node.snapshot_index {
        return Err(format!(
            "{id:x}: the WAL lost raft snapshot {}; its latest is {recorded}",
            node.snapshot_index
        ));
    }

    let stored_index = match files::stored_index(&node.disk.shared()) {
        Ok(index) => index,
        // The member crashed while the database file was being created.
        Err(_) if known_index == 0 => 0,
        Err(e) => return Err(format!("{id:x}: {e}")),
    };
    index::check_order(known_index, stored_index)
        .map_err(|e| format!("{id:x}, in its backend: {e}"))?;
    Ok(stored_index)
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
        let random_id = ids[self.rng.below(ids.len() as u64) as usize];
        let id = match self.current_leader() {
            Some(leader) if self.plan.target_leaders && self.rng.one_in(2) => leader,
            _ => random_id,
        };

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
                for id in ids {
                    self.crash(id, crash);
                }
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
        let has_unsynced =
            |node: &Node| node.process.is_some() && node.shadow.synced() < node.shadow.last();
        let is_lossy = crash == Crash::Lose && self.nodes.values().all(has_unsynced);
        self.report.lossy_blackouts += u64::from(is_lossy);
    }

    /// Returns whether the cluster can survive the permanent loss of member `id`.
    ///
    /// As in etcd's raft, a membership change takes effect when it is applied, so a member that
    /// restarts without it needs votes from the old configuration. All other members must therefore
    /// have flushed the latest change (found by seeds 11617 and 15015).
    fn is_dispensable(&self, id: u64) -> bool {
        let (_, members) = &self.members;
        let has_flushed_change = |id: u64| {
            self.nodes
                .get(&id)
                .is_some_and(|node| node.flushed_index >= self.history.last_conf_change())
        };

        let voters = members.iter().filter(|m| !m.is_learner).count();
        voters >= 3 && members.iter().all(|m| m.id == id || has_flushed_change(m.id))
    }

    /// Corrupts a few checksummed bytes in one file, whether or not the member is running. All
    /// corruption goes to the same member until it is replaced.
    fn corrupt_file(&mut self, id: u64) {
        // Choose the member.
        let corrupted =
            self.nodes.values().find(|node| node.has_injected_corruption).map(|node| node.id);
        let id = corrupted.unwrap_or(id);
        let is_allowed = corrupted.is_some() || self.is_dispensable(id);

        let file_choice = self.rng.next_u64();
        let offset_choice = self.rng.next_u64();
        let xor_choice = self.rng.next_u64();
        let byte_count = 1 + self.rng.below(3);

        if !is_allowed {
            return;
        }
        let Some(node) = self.nodes.get_mut(&id) else { return };

        // Choose the file.
        let files: Vec<_> =
            node.disk.list().into_iter().filter(|path| has_checksums(path)).collect();
        if files.is_empty() {
            return;
        }
        let path = &files[(file_choice % files.len() as u64) as usize];
        let is_database = path.ends_with("db");

        // Choose the bytes.
        let content = node.disk.read_whole(path).unwrap_or_default();
        let is_candidate = |offset: &usize| {
            if is_database { in_meta(*offset, self.plan.page_size) } else { content[*offset] != 0 }
        };
        let candidates: Vec<usize> = (0..content.len()).filter(is_candidate).collect();
        if candidates.is_empty() {
            return;
        }
        let first = (offset_choice % candidates.len() as u64) as usize;
        let offsets: Vec<usize> =
            candidates[first..].iter().take(byte_count as usize).copied().collect();

        // The mask is never zero, so that every chosen byte changes.
        let xor = 1 + (xor_choice % 255) as u8;
        for offset in &offsets {
            node.has_injected_corruption |= node.disk.corrupt(path, *offset as u64, xor);
        }

        let [in_wal, in_snap_file, in_database] = &mut self.report.corrupted_files;
        if is_database {
            *in_database += 1;
        } else if path.extension().is_some_and(|ext| ext == "snap") {
            *in_snap_file += 1;
        } else {
            *in_wal += 1;
        }
        self.log_event(|| format!("{id:x}: corrupted bytes {offsets:?} of {}", path.display()));
    }

    /// Returns the member with the highest term among those that consider themselves leader.
    pub(super) fn current_leader(&self) -> Option<u64> {
        let leads = |node: &&Node| node.leader() == node.id;
        self.nodes.values().filter(leads).max_by_key(|node| node.term()).map(|node| node.id)
    }

    pub(super) fn random_crash_mode(&mut self) -> Crash {
        [Crash::Lose, Crash::Random, Crash::Keep][self.rng.below(3) as usize]
    }

    fn fault_duration_us(&mut self) -> u64 {
        1000 + self.rng.below(self.plan.max_fault_us)
    }

    fn pause(&mut self, id: u64) {
        let until_us = self.queue.now_us() + self.fault_duration_us();
        if let Some(node) = self.nodes.get_mut(&id) {
            node.paused_until_us = until_us;
            self.report.paused_leaders += u64::from(node.leader() == id);
        }
    }

    /// Moves the member's clock forward. No protocol can keep leases from expiring early then, so
    /// the lease checker is notified.
    fn jump_clock(&mut self, id: u64) {
        let now_us = self.queue.now_us();
        let by_ms = 1 + self.rng.below(JUMP_MS);

        if let Some(node) = self.nodes.get_mut(&id) {
            node.jumped_ms += by_ms;
            self.lease_checker.jumped(now_us, by_ms);
            self.schedule_wake(id, now_us);
        }
    }

    fn slow_disk(&mut self, id: u64) {
        let until_us = self.queue.now_us() + self.fault_duration_us();
        let max_delay_us = 10_000 + self.rng.below(3_000_000);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.slow_disk = (max_delay_us, until_us);
        }
    }

    fn bad_disk(&mut self, id: u64) {
        let after = self.rng.below(60);
        let kind = self.rng.below(4);
        let sector = self.rng.next_u64();

        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else {
            return;
        };

        node.is_disk_fault_armed = true;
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
        let duration_us = self.fault_duration_us();
        let left = self.rng.below(64 << 10);
        let is_delayed = self.rng.one_in(2);

        match self.nodes.get_mut(&id) {
            Some(node) if is_delayed => node.pending_full_disk = Some((left, duration_us)),
            Some(node) if node.process.is_some() => self.fill_disk(id, left, duration_us),
            _ => {}
        }
    }

    /// Limits the free space on the member's disk to `left` bytes for `duration_us`.
    pub(super) fn fill_disk(&mut self, id: u64, left: u64, duration_us: u64) {
        let node = self.nodes.get_mut(&id).expect("the member is running");
        node.is_disk_fault_armed = true;
        node.disk.inject(disk::Fault::Full(left));

        self.queue.schedule(duration_us, Event::FreeDiskSpace(id));
    }

    fn partition(&mut self, fault: Fault, id: u64, ids: &[u64]) {
        let now_us = self.queue.now_us();
        let duration_us = self.fault_duration_us();
        // A one-way partition blocks either all inbound or all outbound messages of the member.
        let block_inbound = self.rng.one_in(2);
        // A firewall that rejects packets makes a running member look dead.
        let is_rejecting = self.rng.one_in(2);

        // Member `id` is always inside the partition. In a split, other members may join it.
        let mut inside = Vec::with_capacity(ids.len());
        for other in ids {
            let is_inside = *other == id || (fault == Fault::Split && self.rng.one_in(2));
            inside.push(is_inside);
        }

        for (from, is_from_inside) in ids.iter().zip(&inside) {
            for (to, is_to_inside) in ids.iter().zip(&inside) {
                let crosses_partition = is_from_inside != is_to_inside;
                let is_direction_blocked =
                    fault != Fault::OneWay || *is_from_inside != block_inbound;
                if crosses_partition && is_direction_blocked {
                    if is_rejecting {
                        self.report_disconnected(*from, *to);
                    }
                    self.net.cut(*from, *to, now_us, now_us + duration_us);
                }
            }
        }

        self.queue.schedule(duration_us, Event::RestoreLinks);
    }

    /// Tells member `to` that its connections with member `from` have closed.
    pub(super) fn report_disconnected(&mut self, from: u64, to: u64) {
        let input = Input::Disconnected(MemberId(from));
        self.send_once(from, to, Packet::Local(self.nodes[&to].incarnation, input));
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

        let is_disk_fault =
            node.is_disk_fault_armed && DISK_ERRORS.iter().any(|failure| text.contains(failure));
        let is_explained = is_disk_fault || node.has_injected_corruption || node.disk.crashed();
        if !is_explained {
            return Err(format!("{id:x} stopped although no fault was injected: {e}"));
        }

        let is_corruption =
            node.has_injected_corruption && !node.is_disk_fault_armed && !node.disk.crashed();
        self.report.corruptions_detected += u64::from(is_corruption);
        self.log_event(|| format!("{id:x}: stopped: {e}"));
        self.report.fatal_errors += 1;

        let crash = self.random_crash_mode();
        self.crash(id, crash);
        Ok(())
    }

    /// Crashes the member's process and schedules its restart.
    pub(super) fn crash(&mut self, id: u64, crash: Crash) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(mut process) = node.process.take() else { return };

        self.interrupt_job(id, &mut process);
        self.count_interrupted_work(id, &process);

        // The crash may cause an election, after which the preferred member's wait starts again.
        self.priority_checker.waiting_since_us = None;

        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.install_pending = false;
        node.disk.crash_now();
        self.calls.retain(|_, pending| pending.node != id);
        self.log_event(|| format!("{id:x}: crashes, {crash:?}"));

        // The kernel closes the connections of a killed process, unless it dies too.
        if crash == Crash::Keep {
            for peer in Vec::from_iter(self.nodes.keys().copied()) {
                self.report_disconnected(id, peer);
            }
        }

        let downtime = self.fault_duration_us();
        self.queue.schedule(downtime, Event::Restart(id, crash));
        self.report.crashes += 1;
    }

    /// Runs part of the pending backend job of a crashing `process`, to simulate a crash in the
    /// middle. A job normally runs within a single event.
    fn interrupt_job(&mut self, id: u64, process: &mut Process) {
        let node = &self.nodes[&id];
        let Some(job) = process.flush_job.take() else { return };
        if node.disk.crashed() {
            return;
        }

        node.disk.crash_after(self.rng.below(JOB_OPERATIONS));
        let failure = job.run(&|_| ()).err();

        let is_interrupted = failure.is_some() && node.disk.crashed();
        let has_fault = is_interrupted
            || node.is_disk_fault_armed
            || node.has_injected_corruption
            || node.may_need_repair;
        assert!(failure.is_none() || has_fault, "{id:x}: job failed without a fault: {failure:?}");

        let is_defrag = process.job_kind == Some(JobKind::Defragment);
        self.report.interrupted_jobs += u64::from(is_interrupted);
        self.report.crashes_in_defrag += u64::from(is_interrupted && is_defrag);
    }

    /// Counts the situations that the crash of `process` interrupts.
    fn count_interrupted_work(&mut self, id: u64, process: &Process) {
        let node = &self.nodes[&id];
        let is_compacting = process.member.is_compacting();
        let model = self.history.model(process.visible.index().0);
        let latest_events = model.map(|model| model.events(model.revision));
        let is_deletion =
            latest_events.is_some_and(|events| events.iter().any(|event| event.delete));

        self.report.crashes_before_apply += u64::from(process.has_unapplied());
        self.report.crashes_in_compaction += u64::from(is_compacting);
        self.report.crashes_compacting_deletes += u64::from(is_compacting && is_deletion);
        self.report.crashes_with_alarm += u64::from(!self.history.newest().alarms.is_empty());
        self.report.crashes_before_sync += u64::from(node.shadow.synced() < node.shadow.last());
        self.report.crashes_in_install += u64::from(node.install_pending);
    }

    /// Boots the machine, checks what survived on its disk, and starts the member.
    pub(super) fn restart(&mut self, id: u64, crash: Crash) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let is_down = self.nodes.get(&id).is_some_and(|node| node.process.is_none());
        if !is_down {
            return Ok(());
        }

        let stored_index = self.reboot_machine(id, crash)?;

        // A bad disk usually crashes again during startup.
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.is_disk_fault_armed = false;
        let has_bad_disks = !self.liveness_phase && self.plan.faults.contains(&Fault::BadDisk);
        if has_bad_disks && self.rng.below(CLEAN_BOOT_ONE_IN) > 0 {
            node.is_disk_fault_armed = true;
            node.disk.crash_after(self.rng.below(40));
        }

        // Start the member. Only an injected fault excuses a failure.
        match node.boot(now_us, &mut self.rng, &self.plan) {
            Ok(effects) => {
                node.startup_index = stored_index;
                node.repair = None;
                node.download = None;
                self.report.corruptions_survived += u64::from(node.has_injected_corruption);
                self.finish_startup(id, effects)
            }
            Err(BootError { error, .. }) if node.disk.crashed() => {
                self.log_event(|| format!("{id:x}: crashed during startup: {error}"));
                self.report.crashes += 1;

                let crash = self.random_crash_mode();
                let downtime = self.fault_duration_us();
                self.queue.schedule(downtime, Event::Restart(id, crash));
                Ok(())
            }
            Err(BootError { error, remedy: Some(remedy) }) if node.may_need_repair => {
                self.repair(id, error, remedy)
            }
            Err(BootError { error, .. }) if node.has_injected_corruption => {
                self.log_event(|| format!("{id:x}: refused to start on corrupted data: {error}"));
                self.report.corruptions_detected += 1;
                self.queue.schedule(1_000_000, Event::Replace(id));
                Ok(())
            }
            Err(BootError { error, .. }) => Err(format!("{id:x} failed to restart: {error}")),
        }
    }

    /// Reboots the machine of member `id` and checks its files. Returns the consistent index in its
    /// backend, or 0 if the files may be damaged.
    fn reboot_machine(&mut self, id: u64, crash: Crash) -> Result<u64, String> {
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.disk.reboot(crash);
        node.disk.inject(disk::Fault::Heal);
        self.report.stranded_wals += u64::from(durability::check_wal(&node.disk).is_err());

        // Skip the file checks for members with injected corruption: if the latest meta page is
        // damaged, the backend falls back to the previous commit, so its consistent index may
        // decrease.
        if node.has_injected_corruption || node.may_need_repair {
            return Ok(0);
        }

        let known_index = node.flushed_index.max(node.startup_index);
        let stored_index = check_files(node, known_index)?;

        self.report.crashes_after_unconfirmed_flush +=
            u64::from(node.unconfirmed_flush && crash != Crash::Keep);
        node.unconfirmed_flush = crash == Crash::Keep && stored_index > known_index;
        Ok(stored_index)
    }

    /// Checks a member that has just started, and releases the `effects` of its startup.
    fn finish_startup(&mut self, id: u64, effects: Effects) -> Result<(), String> {
        self.leases_reset_us = self.queue.now_us();
        self.log_event(|| format!("{id:x}: started"));

        let incarnation = self.nodes[&id].incarnation;
        self.on_started(id)?;

        // The checks read the disk, which can trigger a fault that stops the member.
        if self.is_running(id, incarnation) { self.finish_step(id, effects) } else { Ok(()) }
    }

    /// Checks that a restarted member kept its durable entries and that its state matches the
    /// history, then reopens its watch streams.
    fn on_started(&mut self, id: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&id).expect("the member just started");
        let found = node.recovered_wal();

        // A member whose WAL was corrupted may lack entries if it knows that it has lost them. So
        // may one that had them only in its damaged database, and was repaired with an older one.
        let has_older_base = self.plan.self_healing && found.last() < node.shadow.base();
        let floor = node.process.as_ref().map(|process| process.member.provenance().floor.lost());
        let knows_loss = floor.is_some_and(|floor| floor.index.0 >= node.shadow.synced());
        let may_lack_entries = (node.has_injected_corruption || has_older_base) && knows_loss;
        if !may_lack_entries {
            node.shadow.check_recovered(&found).map_err(|e| format!("{id:x}: {e}"))?;
        }

        durability::check_wal(&node.disk)
            .and_then(|()| durability::check_segment_names(&node.disk))
            .and_then(|()| durability::check_meta_pages(&node.disk, self.plan.page_size))
            .map_err(|e| format!("{id:x} after restart: {e}"))?;
        node.shadow = found;

        self.record_applied(id, 1)?;
        let applied = self.visible(id)?;
        let flushed_index = self.nodes[&id].flushed_index;
        self.report.restart_index_checks += u64::from(flushed_index > 0);

        // The consistent index may decrease on a member with injected corruption: if the latest
        // meta page is damaged, the backend falls back to the previous commit.
        if !self.nodes[&id].has_injected_corruption {
            index::check_order(flushed_index, applied.index().0)
                .map_err(|e| format!("{id:x} after restart: {e}"))?;
        }

        if let Err(e) = super::checks::state::check(&applied, &mut self.history) {
            return self.on_state_error(id, e);
        }

        // A sole voter applies entries while it starts, and may publish no later state.
        self.track_members(&applied)?;

        self.open_streams(id);
        Ok(())
    }
}
