//! What breaks: processes, machines, links, disks.

use super::checks::{durability, index};
use super::node::{Input, Node};
use super::plan::Fault;
use super::world::{Event, World};
use crate::files;
use disk::Crash;
use server::Fatal;
use server::member::JobKind;
use std::path::Path;

/// A machine that crashes while it comes up does so at most this often in a row.
const BOOT_CRASHES_MAX: u64 = 3;
/// Disk operations that a checkpointer has done at most when its process ends: most jobs have fewer.
const JOB_OPERATIONS: u64 = 20;
/// A member's page store.
pub const DATABASE: &str = "/data/member/snap/db";
/// What a member says that ends for a disk that fails, or for what came of that before.
const FAILURES: [&str; 4] = ["injected", "no storage space", "an earlier write or sync", "an earlier commit failed"];
/// A clock jumps by less than this, ms.
const JUMP_MS: u64 = 20_000;

/// Files that have checksums, and that of which some pages have.
fn is_checked(path: &Path) -> bool {
    let ends = |ext: &str| path.extension().is_some_and(|e| e == ext);
    ends("wal") || ends("snap") || path.ends_with("db")
}

/// Whether a byte of the page store is in one of its meta pages, which have checksums; others have none.
fn in_meta(at: usize, page_size: u32) -> bool {
    const HEADER_AND_META: usize = 16 + 64;
    let page = page_size as usize;
    at < 2 * page && at % page < HEADER_AND_META
}

fn term(node: &Node) -> u64 {
    node.process.as_ref().map_or(0, |process| process.member.raft().basic_status().hard_state.term)
}

impl World {
    /// Something breaks, and the next fault is planned.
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

    /// Of what a random loss leaves, nothing is known: it does not count.
    fn note_blackout(&mut self, crash: Crash) {
        let loses = |node: &Node| node.process.is_some() && node.shadow.synced() < node.shadow.last();
        self.report.costly_blackouts += u64::from(crash == Crash::Lose && self.nodes.values().all(loses));
    }

    /// Whether the cluster can do without this member for good. A change of membership counts for who has applied it, as in
    /// etcd's raft: whoever comes back without it wants the votes of those who were members before. So the others must keep
    /// the newest change whatever happens to them (seeds 11617 and 15015 lost a second member before that).
    fn is_dispensable(&self, id: u64) -> bool {
        let members = &self.members.1;
        let keeps = |id: u64| self.nodes.get(&id).is_some_and(|node| node.checkpointed >= self.history.changed_at());
        members.iter().filter(|m| !m.is_learner).count() >= 3 && members.iter().all(|m| m.id == id || keeps(m.id))
    }

    /// Some bytes of one file change, under the running process or while it is down: of files that have checksums, and of
    /// pages that have. One member rots until it is replaced.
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
        self.say(|| format!("{id:x}: bytes {spots:?} of {} are others", path.display()));
    }

    /// Who leads, or believes so.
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

    /// Leases seem to have run longer than they did: what follows from that no protocol can know.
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

    /// Whoever has a log to write may need more than there is, and then ends. Who looks whether there is room for a checkpoint
    /// begins none, so that some disks fill up just after that.
    fn full_disk(&mut self, id: u64) {
        let (lasts, left) = (self.lasts(), self.rng.below(64 << 10));
        let later = self.rng.one_in(2);
        match self.nodes.get_mut(&id) {
            Some(node) if later => node.fills_up = Some((left, lasts)),
            Some(node) if node.process.is_some() => self.fill(id, left, lasts),
            _ => {}
        }
    }

    /// The disk has so many bytes left, for so long.
    pub(super) fn fill(&mut self, id: u64, left: u64, lasts_us: u64) {
        let node = self.nodes.get_mut(&id).expect("it runs");
        node.armed = true;
        node.disk.inject(disk::Fault::Full(left));
        self.queue.after(lasts_us, Event::Room(id));
    }

    fn cut(&mut self, fault: Fault, id: u64, ids: &[u64]) {
        let (now_us, lasts) = (self.queue.now_us(), self.lasts());
        // Of one direction: who hears nobody, or whom nobody hears.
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

    /// The member's storage failed: it must have a reason.
    pub(super) fn died(&mut self, id: u64, e: &Fatal) -> Result<(), String> {
        let node = &self.nodes[&id];
        let text = e.to_string();
        let has_reason = node.armed && FAILURES.iter().any(|failure| text.contains(failure));
        if !has_reason && !node.rotten && !node.disk.crashed() {
            return Err(format!("{id:x} stopped without a fault: {e}"));
        }
        self.report.rot_refused += u64::from(node.rotten && !node.armed && !node.disk.crashed());
        self.say(|| format!("{id:x}: stopped: {e}"));
        self.report.died += 1;
        let crash = self.draw_crash();
        self.crash(id, crash);
        Ok(())
    }

    /// The process ends; the machine comes back later.
    pub(super) fn crash(&mut self, id: u64, crash: Crash) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else { return };
        let mut process = node.process.take().expect("it runs");
        // A job runs within one event: what it had done by now, it does now.
        if let Some(job) = process.job.take().filter(|_| !node.disk.crashed()) {
            node.disk.crash_after(self.rng.below(JOB_OPERATIONS));
            let failure = job.run(&|_| ()).err();
            let is_cut = failure.is_some() && node.disk.crashed();
            assert!(failure.is_none() || is_cut || node.armed || node.rotten, "{id:x}, without a fault: {failure:?}");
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

    /// The machine is switched on.
    pub(super) fn restart(&mut self, id: u64, crash: Crash) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_none()) else { return Ok(()) };
        node.disk.reboot(crash);
        node.disk.inject(disk::Fault::Heal);
        self.report.stranded_logs += u64::from(durability::check_log(&node.disk).is_err());
        let mut stored = 0;
        // Where the newest meta page rotted, the one before it counts.
        if !node.rotten {
            let recorded = files::serve_go(&node.disk.shared()).map_err(|e| format!("{id:x}: {e}"))?;
            if recorded < node.recorded {
                return Err(format!("{id:x}: snapshot {} was recorded, its log knows {recorded}", node.recorded));
            }
            let before = node.checkpointed.max(node.stood_on);
            stored = match files::stored_index(&node.disk.shared()) {
                Ok(index) => index,
                // A crash came while it was made.
                Err(_) if before == 0 => 0,
                Err(e) => return Err(format!("{id:x}: {e}")),
            };
            index::check_order(before, stored).map_err(|e| format!("{id:x}, in its page store: {e}"))?;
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
                self.say(|| format!("{id:x}: comes up"));
                self.report.rot_survived += u64::from(self.nodes[&id].rotten);
                let life = self.nodes[&id].life;
                self.came_up(id)?;
                if self.lives(id, life) { self.over(id, effects) } else { Ok(()) }
            }
            Err(e) if node.disk.crashed() => {
                self.say(|| format!("{id:x}: crashes while coming up: {e}"));
                self.report.crashes += 1;
                let (crash, downtime) = (self.draw_crash(), self.lasts());
                self.queue.after(downtime, Event::Restart(id, crash));
                Ok(())
            }
            Err(e) if node.rotten => {
                self.say(|| format!("{id:x}: refuses what it finds: {e}"));
                self.report.rot_refused += 1;
                self.queue.after(1_000_000, Event::Replace(id));
                Ok(())
            }
            Err(e) => Err(format!("{id:x} does not come back: {e}")),
        }
    }

    /// What was durable is there, and what was applied is what everybody applied.
    fn came_up(&mut self, id: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&id).expect("it came up");
        let found = node.found();
        node.shadow.survives_in(&found).map_err(|e| format!("{id:x}: {e}"))?;
        durability::check_log(&node.disk).map_err(|e| format!("{id:x} comes up, and {e}"))?;
        node.shadow = found;
        self.learn(id, 1)?;
        let (applied, checkpointed) = (self.visible(id)?, self.nodes[&id].checkpointed);
        self.report.returned += u64::from(checkpointed > 0);
        // Where the newest meta page rotted, the one before it counts.
        if !self.nodes[&id].rotten {
            index::check_order(checkpointed, applied.index()).map_err(|e| format!("{id:x} comes back: {e}"))?;
        }
        if let Err(e) = super::checks::state::check(&applied, &mut self.history) {
            return self.unreadable(id, e);
        }
        self.open_streams(id);
        Ok(())
    }
}
