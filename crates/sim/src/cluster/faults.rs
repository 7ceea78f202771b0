//! Fault injection for processes, machines, network links and disks.

use super::checks::{durability, index};
use super::node::{Input, Node};
use super::plan::Fault;
use super::world::{Event, World};
use crate::files;
use disk::Crash;
use server::Fatal;
use server::member::JobKind;
use std::path::Path;

/// Controls crashes during startup: with disk faults enabled, only one start in N has no crash armed.
const BOOT_CRASHES_MAX: u64 = 3;
/// Upper bound on the disk operations that a pending backend job performs before a crash. Most jobs need fewer to finish.
const JOB_OPERATIONS: u64 = 20;
/// Path of a member's backend database file.
pub const DATABASE: &str = "/data/member/snap/db";
/// Substrings of the fatal errors that an injected disk fault can cause, directly or later.
const FAILURES: [&str; 4] = ["injected", "no storage space", "an earlier write or sync", "an earlier commit failed"];
/// Exclusive upper bound on a clock jump, in milliseconds.
const JUMP_MS: u64 = 20_000;

/// Returns whether the file has checksums: WAL segments, `.snap` files, and the database (meta pages only).
fn is_checked(path: &Path) -> bool {
    let ends = |ext: &str| path.extension().is_some_and(|e| e == ext);
    ends("wal") || ends("snap") || path.ends_with("db")
}

/// Returns whether offset `at` of the database file is in the used part of a meta page. Other pages have no checksum.
fn in_meta(at: usize, page_size: u32) -> bool {
    const HEADER_AND_META: usize = 16 + 64;
    let page = page_size as usize;
    at < 2 * page && at % page < HEADER_AND_META
}

fn term(node: &Node) -> u64 {
    node.process.as_ref().map_or(0, |process| process.member.raft().basic_status().hard_state.term)
}

impl World {
    /// Injects a random fault and schedules the next one.
    pub(super) fn fault(&mut self) -> Result<(), String> {
        if self.peace || self.plan.faults.is_empty() {
            return Ok(());
        }
        let pause = self.rng.below(2 * self.plan.fault_every_us);
        self.queue.after(pause, Event::Fault);
        let fault = self.plan.faults[self.rng.below(self.plan.faults.len() as u64) as usize];
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let any = ids[self.rng.below(ids.len() as u64) as usize];
        let leader = self.some_leader().filter(|_| self.plan.at_leaders && self.rng.one_in(2));
        let id = leader.unwrap_or(any);
        *self.report.faults.entry(fault).or_default() += 1;
        self.say(|| format!("fault {fault:?} ({id:x})"));
        match fault {
            Fault::Kill => self.crash(id, Crash::Keep),
            Fault::Power => {
                let crash = self.draw_crash();
                self.crash(id, crash);
            }
            Fault::Blackout => {
                let crash = self.draw_crash();
                self.note_blackout(crash);
                ids.into_iter().for_each(|id| self.crash(id, crash));
            }
            Fault::Pause => self.pause(id),
            Fault::Split | Fault::Isolate | Fault::OneWay => self.cut(fault, id, &ids),
            Fault::Break => self.break_streams(id, &ids),
            Fault::SlowDisk => self.slow_disk(id),
            Fault::BadDisk => self.bad_disk(id),
            Fault::FullDisk => self.full_disk(id),
            Fault::Rot => self.rot(id),
            Fault::Jump => self.jump(id),
        }
        Ok(())
    }

    /// Counts a cluster-wide power loss if every member loses unsynced entries. `Crash::Random` is not counted, because its losses are unknown.
    fn note_blackout(&mut self, crash: Crash) {
        let loses = |node: &Node| node.process.is_some() && node.shadow.synced() < node.shadow.last();
        self.report.costly_blackouts += u64::from(crash == Crash::Lose && self.nodes.values().all(loses));
    }

    /// Returns whether the cluster can survive the permanent loss of member `id`.
    ///
    /// As in etcd's raft, a membership change takes effect when it is applied, so a member that restarts without it needs votes from the old configuration. All other members must therefore have flushed the latest change (found by seeds 11617 and 15015).
    fn is_dispensable(&self, id: u64) -> bool {
        let members = &self.members.1;
        let keeps = |id: u64| self.nodes.get(&id).is_some_and(|node| node.checkpointed >= self.history.changed_at());
        members.iter().filter(|m| !m.is_learner).count() >= 3 && members.iter().all(|m| m.id == id || keeps(m.id))
    }

    /// Corrupts a few checksummed bytes in one file, whether or not the member is running. All corruption goes to the same member until it is replaced.
    fn rot(&mut self, id: u64) {
        let rotten = self.nodes.values().find(|node| node.rotten).map(|node| node.id);
        let id = rotten.unwrap_or(id);
        let may = rotten.is_some() || self.is_dispensable(id);
        let (a_file, at, xor, bytes) = (self.rng.draw(), self.rng.draw(), self.rng.draw(), 1 + self.rng.below(3));
        let Some(node) = self.nodes.get_mut(&id).filter(|_| may) else { return };
        let files: Vec<_> = node.disk.list().into_iter().filter(|path| is_checked(path)).collect();
        if files.is_empty() {
            return;
        }
        let path = &files[(a_file % files.len() as u64) as usize];
        let content = node.disk.read_whole(path).unwrap_or_default();
        let database = path.ends_with("db");
        let candidates: Vec<usize> = (0..content.len())
            .filter(|at| if database { in_meta(*at, self.plan.page_size) } else { content[*at] != 0 })
            .collect();
        if candidates.is_empty() {
            return;
        }
        let first = (at % candidates.len() as u64) as usize;
        let xor = 1 + (xor % 255) as u8;
        let spots: Vec<usize> = candidates[first..].iter().take(bytes as usize).copied().collect();
        for at in &spots {
            node.rotten |= node.disk.corrupt(path, *at as u64, xor);
        }
        let kind = if database { 2 } else { usize::from(path.extension().is_some_and(|ext| ext == "snap")) };
        self.report.rotted[kind] += 1;
        self.say(|| format!("{id:x}: corrupted bytes {spots:?} of {}", path.display()));
    }

    /// Returns the member with the highest term among those that consider themselves leader.
    fn some_leader(&self) -> Option<u64> {
        let leads = |node: &&Node| node.leader() == node.id;
        self.nodes.values().filter(leads).max_by_key(|node| term(node)).map(|node| node.id)
    }

    fn draw_crash(&mut self) -> Crash {
        [Crash::Lose, Crash::Random, Crash::Keep][self.rng.below(3) as usize]
    }

    fn lasts(&mut self) -> u64 {
        1000 + self.rng.below(self.plan.fault_lasts_us)
    }

    fn pause(&mut self, id: u64) {
        let (until, node) = (self.queue.now_us() + self.lasts(), self.nodes.get_mut(&id));
        if let Some(node) = node {
            node.paused_until_us = until;
            self.report.paused_leaders += u64::from(node.leader() == id);
        }
    }

    /// Moves the member's clock forward. No protocol can keep leases from expiring early then, so the lease checker is notified.
    fn jump(&mut self, id: u64) {
        let (now_us, by_ms) = (self.queue.now_us(), 1 + self.rng.below(JUMP_MS));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.jumped_ms += by_ms;
            self.clocks.jumped(now_us, by_ms);
            self.plan_wake(id, now_us);
        }
    }

    fn slow_disk(&mut self, id: u64) {
        let until = self.queue.now_us() + self.lasts();
        let by = 10_000 + self.rng.below(3_000_000);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.slow = (by, until);
        }
    }

    fn bad_disk(&mut self, id: u64) {
        let after = self.rng.below(60);
        let how = self.rng.below(4);
        let sector = self.rng.draw();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else { return };
        node.armed = true;
        match how {
            0 => node.disk.inject(disk::Fault::Sync { after }),
            1 => node.disk.inject(disk::Fault::Write { after }),
            2 => {
                let path = Path::new(DATABASE);
                let len = node.disk.read_whole(path).map_or(0, |content| content.len() as u64);
                node.disk.inject(disk::Fault::Read { path: path.to_path_buf(), offset: sector % len.max(1) });
            }
            _ => node.disk.crash_after(after),
        }
    }

    /// Makes the member's disk nearly full. The member may stop if the WAL runs out of space.
    ///
    /// Members check for free space before a flush, so half of these faults are delayed until just after that check.
    fn full_disk(&mut self, id: u64) {
        let (lasts, left) = (self.lasts(), self.rng.below(64 << 10));
        let later = self.rng.one_in(2);
        match self.nodes.get_mut(&id) {
            Some(node) if later => node.fills_up = Some((left, lasts)),
            Some(node) if node.process.is_some() => self.fill(id, left, lasts),
            _ => {}
        }
    }

    /// Limits the free space on the member's disk to `left` bytes for `duration_us`.
    pub(super) fn fill(&mut self, id: u64, left: u64, lasts_us: u64) {
        let node = self.nodes.get_mut(&id).expect("the member is running");
        node.armed = true;
        node.disk.inject(disk::Fault::Full(left));
        self.queue.after(lasts_us, Event::Room(id));
    }

    fn cut(&mut self, fault: Fault, id: u64, ids: &[u64]) {
        let (now_us, lasts) = (self.queue.now_us(), self.lasts());
        // A one-way partition blocks either all inbound or all outbound messages of the member.
        let deaf = self.rng.one_in(2);
        let side: Vec<bool> =
            ids.iter().map(|other| *other == id || fault == Fault::Split && self.rng.one_in(2)).collect();
        for (a, in_a) in ids.iter().zip(&side) {
            for (b, in_b) in ids.iter().zip(&side) {
                if in_a != in_b && (fault != Fault::OneWay || *in_a != deaf) {
                    self.net.cut(*a, *b, now_us, now_us + lasts);
                }
            }
        }
        self.queue.after(lasts, Event::Mend);
    }

    fn break_streams(&mut self, id: u64, ids: &[u64]) {
        let others: Vec<u64> = ids.iter().copied().filter(|other| *other != id).collect();
        if others.is_empty() {
            return;
        }
        let other = others[self.rng.below(others.len() as u64) as usize];
        self.net.break_streams(id, other, self.queue.now_us());
        self.hear(id, Input::Unreachable(other));
        self.hear(other, Input::Unreachable(id));
    }

    /// Handles a fatal storage error by crashing the member. Fails if no injected fault explains the error.
    pub(super) fn died(&mut self, id: u64, e: &Fatal) -> Result<(), String> {
        let node = &self.nodes[&id];
        let text = e.to_string();
        let has_reason = node.armed && FAILURES.iter().any(|failure| text.contains(failure));
        if !has_reason && !node.rotten && !node.disk.crashed() {
            return Err(format!("{id:x} stopped although no fault was injected: {e}"));
        }
        self.report.rot_refused += u64::from(node.rotten && !node.armed && !node.disk.crashed());
        self.say(|| format!("{id:x}: stopped: {e}"));
        self.report.died += 1;
        let crash = self.draw_crash();
        self.crash(id, crash);
        Ok(())
    }

    /// Crashes the member's process and schedules its restart.
    pub(super) fn crash(&mut self, id: u64, crash: Crash) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else { return };
        let mut process = node.process.take().expect("the member is running");
        // A backend job normally runs within a single event. Run part of it now to simulate a crash in the middle.
        if let Some(job) = process.job.take().filter(|_| !node.disk.crashed()) {
            node.disk.crash_after(self.rng.below(JOB_OPERATIONS));
            let failure = job.run(&|_| ()).err();
            let is_cut = failure.is_some() && node.disk.crashed();
            assert!(failure.is_none() || is_cut || node.armed || node.rotten, "{id:x}: job failed without a fault: {failure:?}");
            self.report.cut_jobs += u64::from(is_cut);
            self.report.cut_defragmenting += u64::from(is_cut && process.job_kind == Some(JobKind::Defragment));
        }
        self.report.cut_applying += u64::from(process.has_to_apply());
        self.report.cut_compacting += u64::from(process.member.is_compacting());
        let newest = self.history.model(process.visible.index()).map(|model| model.happenings(model.revision));
        let is_deletion = newest.is_some_and(|newest| newest.iter().any(|happening| happening.delete));
        self.report.cut_compacting_deletes += u64::from(process.member.is_compacting() && is_deletion);
        self.report.crashes_alarmed += u64::from(!self.history.newest().alarms.is_empty());
        self.report.cut_syncing += u64::from(node.shadow.synced() < node.shadow.last());
        self.report.cut_installing += u64::from(std::mem::take(&mut node.received));
        node.disk.crash_now();
        self.calls.retain(|_, asked| asked.node != id);
        self.say(|| format!("{id:x}: crashes, {crash:?}"));
        let downtime = self.lasts();
        self.queue.after(downtime, Event::Restart(id, crash));
        self.report.crashes += 1;
    }

    /// Boots the machine, checks what survived on its disk, and starts the member.
    pub(super) fn restart(&mut self, id: u64, crash: Crash) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_none()) else { return Ok(()) };
        node.disk.reboot(crash);
        node.disk.inject(disk::Fault::Heal);
        self.report.stranded_logs += u64::from(durability::check_log(&node.disk).is_err());
        let mut stored = 0;
        // Skip corrupted members: if the latest meta page is damaged, the backend falls back to the previous commit.
        if !node.rotten {
            let recorded = files::serve_go(&node.disk.shared()).map_err(|e| format!("{id:x}: {e}"))?;
            if recorded < node.recorded {
                return Err(format!("{id:x}: the WAL lost raft snapshot {}; its latest is {recorded}", node.recorded));
            }
            let before = node.checkpointed.max(node.stood_on);
            stored = match files::stored_index(&node.disk.shared()) {
                Ok(index) => index,
                // The member crashed while the database file was being created.
                Err(_) if before == 0 => 0,
                Err(e) => return Err(format!("{id:x}: {e}")),
            };
            index::check_order(before, stored).map_err(|e| format!("{id:x}, in its backend: {e}"))?;
            self.report.cut_doubtful += u64::from(node.doubtful && crash != Crash::Keep);
            node.doubtful = crash == Crash::Keep && stored > before;
        }
        node.armed = false;
        let faulty = !self.peace && self.plan.faults.contains(&Fault::BadDisk);
        if faulty && self.rng.below(BOOT_CRASHES_MAX) > 0 {
            node.armed = true;
            node.disk.crash_after(self.rng.below(40));
        }
        match node.boot(now_us, &mut self.rng, &self.plan) {
            Ok(effects) => {
                node.stood_on = stored;
                self.led_since_us = self.queue.now_us();
                self.say(|| format!("{id:x}: started"));
                self.report.rot_survived += u64::from(self.nodes[&id].rotten);
                let life = self.nodes[&id].life;
                self.came_up(id)?;
                if self.lives(id, life) { self.over(id, effects) } else { Ok(()) }
            }
            Err(e) if node.disk.crashed() => {
                self.say(|| format!("{id:x}: crashed during startup: {e}"));
                self.report.crashes += 1;
                let (crash, downtime) = (self.draw_crash(), self.lasts());
                self.queue.after(downtime, Event::Restart(id, crash));
                Ok(())
            }
            Err(e) if node.rotten => {
                self.say(|| format!("{id:x}: refused to start on corrupted data: {e}"));
                self.report.rot_refused += 1;
                self.queue.after(1_000_000, Event::Replace(id));
                Ok(())
            }
            Err(e) => Err(format!("{id:x} failed to restart: {e}")),
        }
    }

    /// Checks that a restarted member kept its durable entries and that its state matches the history, then reopens its watch streams.
    fn came_up(&mut self, id: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&id).expect("the member just started");
        let found = node.found();
        node.shadow.survives_in(&found).map_err(|e| format!("{id:x}: {e}"))?;
        durability::check_log(&node.disk).map_err(|e| format!("{id:x} after restart: {e}"))?;
        node.shadow = found;
        self.learn(id, 1)?;
        let (applied, checkpointed) = (self.visible(id)?, self.nodes[&id].checkpointed);
        self.report.returned += u64::from(checkpointed > 0);
        // Skip corrupted members: if the latest meta page is damaged, the backend falls back to the previous commit.
        if !self.nodes[&id].rotten {
            index::check_order(checkpointed, applied.index()).map_err(|e| format!("{id:x} after restart: {e}"))?;
        }
        if let Err(e) = super::checks::state::check(&applied, &mut self.history) {
            return self.unreadable(id, e);
        }
        self.open_streams(id);
        Ok(())
    }
}
