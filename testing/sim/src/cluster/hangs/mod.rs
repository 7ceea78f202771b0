//! Disks and links that hang without an error, under a steady writer at each member.
//!
//! Writes must resume if a majority still works, and a member that cannot write must not be ready.
//! Other seeds only slow the cluster down, which must cause no election and no stall. All ordinary
//! checks apply as well.

mod obstacles;
mod writers;

pub(super) use obstacles::Obstacles;
pub(super) use writers::Writers;

use super::clients::CallKind;
use super::node::TICK_MS;
use super::plan::Plan;
use super::world::World;
use super::{Trace, scenarios};
use crate::disaster::Report;
use crate::ops::Op;
use crate::rng::Rng;
use api::MemberId;
use api::pb::etcdserverpb as pb;
use member::Request;
use obstacles::{Hang, LARGE_BYTES};
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use writers::Writer;

/// The mutants that this simulation detects.
pub const MUTANTS: &[&str] = &["transferIsNoProgress", "stalledLeaderStays", "stalledMemberReady"];

const SECOND_US: u64 = 1_000_000;
const TICK_US: u64 = TICK_MS * 1000;
/// Ticks between two rounds of writes and probes.
const ROUND_TICKS: u64 = 5;
/// Time for which a success shows that a member serves its clients.
const RECENT_US: u64 = 2 * SECOND_US;
/// Minimum duration of the hangs, or of a slowdown.
const EPISODE_US: u64 = 45 * SECOND_US;
/// Time within which writes must resume. Several unfit members may lead before a fit one does.
const RESUME_WITHIN_US: u64 = 60 * SECOND_US;
/// Time within which all members must be ready once nothing hangs.
const RECOVER_WITHIN_US: u64 = 30 * SECOND_US;
/// Size of the value of [`Episode::LargeEntry`].
const LARGE_ENTRY_BYTES: u64 = 64 << 10;

/// What happens to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Episode {
    /// One entry takes longer than a request timeout to reach some or all followers.
    LargeEntry,
    SlowDisks,
    /// Clients write faster than the members can apply.
    Overload,
    Hangs,
}

/// How the clients write.
#[derive(Clone, Copy, Debug)]
struct Load {
    /// Number of writes per member and round.
    burst: u64,
    /// Whether a client waits for a response before it writes again.
    is_sequential: bool,
    /// Percentage of the values that are large.
    large_percent: u64,
}

/// Runs the simulation for `seed`.
///
/// # Errors
/// Returns the failed check or the panic message, followed by the plan and notes on the run.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    let episode = match seed % 10 {
        0 => Episode::LargeEntry,
        1 => Episode::SlowDisks,
        2 => Episode::Overload,
        _ => Episode::Hangs,
    };

    let mut rng = Rng::new(seed);
    let trace = Trace::new(verbose, Default::default());
    let world = World::new(seed, trace, |plan| configure(plan, episode, &mut rng));
    let load = Load {
        burst: 1,
        is_sequential: episode != Episode::Overload && rng.one_in(3),
        large_percent: if episode == Episode::Hangs { *rng.pick(&[100, 100, 25]) } else { 0 },
    };

    let mut driver = Driver::new(world, rng, load);
    driver.note(format!("{episode:?}, {load:?}"));
    let result = catch_panic(|| driver.run(episode));

    let Driver { world, notes, mut report, .. } = driver;
    let context = format!("{:?}\n{}", world.plan, notes.join("\n"));
    let result = result.and_then(|()| catch_panic(|| world.run()));
    let totals = result.map_err(|e| format!("{e}\n{context}"))?;

    report.insert(format!("episode {episode:?}"), 1);
    report.insert("writes acknowledged".into(), totals.acknowledged);
    report.insert("events".into(), totals.events);
    Ok(report)
}

pub(super) fn catch_panic<R>(run: impl FnOnce() -> Result<R, String>) -> Result<R, String> {
    let result = std::panic::catch_unwind(AssertUnwindSafe(run));
    result.unwrap_or_else(|panic| Err(crate::describe_panic(&*panic)))
}

fn configure(plan: &mut Plan, episode: Episode, rng: &mut Rng) {
    scenarios::with_faults(plan, &[]);
    plan.hangs = true;
    plan.requests = 0;
    plan.request_every_us = 100_000;

    plan.members = *rng.pick(&[1, 3, 3, 3, 3, 5, 5]);
    plan.priorities = rng.one_in(2);
    plan.autopilot = rng.one_in(2);

    // Everything that the episode leaves alone works well.
    plan.lost = 0;
    plan.duplicated = 0;
    plan.reorder = false;
    plan.slow_apply_us = 30_000;
    plan.job_delay_us = 10_000;

    plan.snapshot_count = 100;
    plan.catchup_entries = 5000;
    plan.flush_bytes = 8 << 10;
    plan.unflushed_bytes = 64 << 20;

    let mut stall_entries = u64::MAX;
    match episode {
        Episode::LargeEntry => {
            plan.members = plan.members.max(3);
            plan.log_bytes = usize::MAX;
        }
        Episode::SlowDisks => {}
        Episode::Overload => {
            plan.pipelines_alone = true;
            stall_entries = 8;
        }
        Episode::Hangs => {
            // A hung backend matters only once the unflushed changes have filled their memory.
            plan.unflushed_bytes = *rng.pick(&[64 << 10, 256 << 10, 64 << 20]);
            plan.catchup_entries = *rng.pick(&[20, 5000]);
        }
    }

    // The server uses the same ratio.
    plan.stall = (plan.unflushed_bytes / 4, stall_entries);
}

/// Returns the first digits of a member ID, as the notes print it.
fn short_id(id: u64) -> String {
    format!("{id:x}").chars().take(4).collect()
}

fn seconds(time_us: u64) -> String {
    format!("{:.1} s", time_us as f64 / 1e6)
}

/// Runs the clients and one episode.
struct Driver {
    world: World,
    rng: Rng,
    ids: Vec<u64>,
    load: Load,
    ticks: u64,
    /// The faults, and every change of a member's state.
    notes: Vec<String>,
    /// The latest state of each member in the notes.
    states: BTreeMap<u64, String>,
    report: Report,
}

impl Driver {
    fn new(mut world: World, rng: Rng, load: Load) -> Driver {
        let ids: Vec<u64> = world.nodes.keys().copied().collect();
        world.writers = ids.iter().map(|id| (*id, Writer::default())).collect();

        Driver {
            world,
            rng,
            ids,
            load,
            ticks: 0,
            notes: Vec::new(),
            states: BTreeMap::new(),
            report: Report::new(),
        }
    }

    fn run(&mut self, episode: Episode) -> Result<(), String> {
        for id in self.ids.clone() {
            self.note(format!("{id:x} has priority {}", self.world.nodes[&id].priority));
        }

        // Leave time for the leadership to reach the preferred member.
        self.world.run_until(20 * SECOND_US)?;
        self.await_ready()?;
        let leader = self.world.current_leader().ok_or("the ready cluster has no leader")?;

        match episode {
            Episode::LargeEntry => self.send_large_entry(leader)?,
            Episode::SlowDisks => self.slow_down_disks(leader)?,
            Episode::Overload => {
                self.load.burst = 5;
                self.world.obstacles.apply_delay_us = 500_000;
                self.note("the overload begins".into());
            }
            Episode::Hangs => self.inject_hangs()?,
        }

        if episode == Episode::Hangs {
            self.check_writes_resume()?;
        } else {
            self.check_stability(leader)?;
        }

        self.heal();
        self.await_ready()?;
        self.world.writers.clear();

        for id in self.ids.clone() {
            let step_downs = self.world.process(id).stall_step_downs;
            self.count("step-downs", step_downs);
        }
        Ok(())
    }

    fn now_us(&self) -> u64 {
        self.world.queue.now_us()
    }

    fn note(&mut self, text: String) {
        let line = format!("{:>9}  {text}", seconds(self.now_us()));
        self.notes.push(line);
        self.world.log_event(|| text);
    }

    fn count(&mut self, name: &str, count: u64) {
        *self.report.entry(name.to_owned()).or_default() += count;
    }

    // ---- Clients ----

    /// Runs the clients and the cluster for one tick.
    fn tick(&mut self) -> Result<(), String> {
        if self.ticks.is_multiple_of(ROUND_TICKS) {
            for id in self.ids.clone() {
                self.send_writes(id)?;
                self.probe(id)?;
            }
        }

        self.ticks += 1;
        let until_us = self.now_us() + TICK_US;
        self.world.run_until(until_us)?;

        for id in self.ids.clone() {
            self.record_applied_write(id)?;
            self.record_state(id);
        }
        Ok(())
    }

    fn record_applied_write(&mut self, id: u64) -> Result<(), String> {
        let now_us = self.now_us();
        let index = self.world.visible(id)?.index();
        let model = self.world.history.model(index.0);
        let value = model.and_then(|model| model.value(&short_id(id).into()));

        self.world.writers.entry(id).or_default().on_applied(value, now_us);
        Ok(())
    }

    fn send_writes(&mut self, id: u64) -> Result<(), String> {
        if self.load.is_sequential && !self.world.writers[&id].is_due() {
            return Ok(());
        }

        for _ in 0..self.load.burst {
            let is_large = self.rng.below(100) < self.load.large_percent;
            self.put(id, if is_large { LARGE_BYTES } else { 0 })?;
        }
        Ok(())
    }

    /// Sends member `id` a put of a unique value with `bytes` of padding.
    fn put(&mut self, id: u64, bytes: u64) -> Result<(), String> {
        let now_us = self.now_us();
        self.world.writers.entry(id).or_default().on_write(now_us);

        let value = format!("value {};{}", self.world.next_call, "x".repeat(bytes as usize)).into();
        let op = Op::Put(pb::PutRequest { key: short_id(id).into(), value, ..Default::default() });
        self.world.call(id, CallKind::Write(op.clone()), op.request())
    }

    /// Starts a readiness probe, which succeeds if its linearizable read does.
    fn probe(&mut self, id: u64) -> Result<(), String> {
        let is_starved = self.world.writers[&id].is_starved(self.now_us());
        self.count("checked: a member that cannot write is not ready", u64::from(is_starved));

        let member = &self.world.process(id).member;
        if member.stall().is_some() || member.leader() == MemberId::NONE {
            return Ok(());
        }

        let range = pb::RangeRequest { key: "health".into(), ..Default::default() };
        self.world.call(id, CallKind::Read { linearizable: true }, Request::Range(range))
    }

    /// Adds the state of member `id` to the notes if it has changed.
    fn record_state(&mut self, id: u64) {
        let now_us = self.now_us();
        let writer = &self.world.writers[&id];
        let is_ready = now_us < writer.ready_us + RECENT_US;
        let is_served = now_us < writer.served_us + RECENT_US;
        let writes = if is_served { "ok" } else { writer.error.as_deref().unwrap_or("none") };

        let node = &self.world.nodes[&id];
        let member = &node.process.as_ref().expect("the member is running").member;
        let status = member.raft().basic_status();
        let stalls = member.stalls().iter();
        let stalls: Vec<_> =
            stalls.map(|(id, stall)| format!("{}:{stall:?}", short_id(id.0))).collect();

        let state = format!(
            "{:?}, term {}, leader {}, stall {:?}, stalls [{}], ready {is_ready}, writes: {writes}",
            status.role,
            node.term(),
            short_id(node.leader()),
            member.stall(),
            stalls.join(" ")
        );
        if self.states.get(&id) == Some(&state) {
            return;
        }

        let line = format!(
            "{}: {state} (last {}, durable {}, commit {}, applied {})",
            short_id(id),
            member.raft().last_index(),
            node.shadow.synced(),
            status.hard_state.commit,
            member.applied().index()
        );
        self.states.insert(id, state);
        self.note(line);
    }

    // ---- Faults ----

    /// Injects up to three kinds of hang, at once or some seconds apart.
    fn inject_hangs(&mut self) -> Result<(), String> {
        let kinds = *self.rng.pick(&[1, 1, 1, 2, 2, 3]);
        for _ in 0..kinds {
            let pause_ticks = if self.rng.one_in(2) { self.rng.below(120) } else { 0 };
            for _ in 0..pause_ticks {
                self.tick()?;
            }

            let now_us = self.now_us();
            for hang in self.random_hangs() {
                if let Hang::Link(from, to) = hang {
                    self.world.net.cut(from, to, now_us, u64::MAX);
                }
                self.world.obstacles.hangs.insert(hang);
                self.note(format!("HANG: {}", hang.describe()));
            }
        }
        Ok(())
    }

    fn random_hangs(&mut self) -> Vec<Hang> {
        let members = self.random_members();
        let kinds = if self.ids.len() == 1 { 3 } else { 6 };

        match self.rng.below(kinds) {
            0 => members.into_iter().map(Hang::Wal).collect(),
            1 => members.into_iter().map(Hang::Backend).collect(),
            2 => members.into_iter().flat_map(|id| [Hang::Wal(id), Hang::Backend(id)]).collect(),
            3 => self.random_links(&members, Hang::Link),
            _ => self.random_links(&members, Hang::LargeMessages),
        }
    }

    /// Returns a nonempty set of members. It is often the leader, the followers, or all.
    fn random_members(&mut self) -> Vec<u64> {
        let any = *self.rng.pick(&self.ids);
        let leader = self.world.current_leader().unwrap_or(any);

        let mut members = self.ids.clone();
        match self.rng.below(6) {
            0 | 1 => members = vec![leader],
            2 => members.retain(|id| *id != leader),
            3 => {}
            _ => members.retain(|_| self.rng.one_in(3)),
        }

        if members.is_empty() { vec![any] } else { members }
    }

    /// Returns a `hang` for some or all of the links from `members`, or of those to them.
    fn random_links(&mut self, members: &[u64], hang: fn(u64, u64) -> Hang) -> Vec<Hang> {
        let is_outbound = self.rng.one_in(2);
        let is_total = !self.rng.one_in(3);

        let mut hangs = Vec::new();
        for &id in members {
            for &peer in &self.ids {
                if peer != id && (is_total || self.rng.one_in(2)) {
                    hangs.push(if is_outbound { hang(id, peer) } else { hang(peer, id) });
                }
            }
        }
        hangs
    }

    fn send_large_entry(&mut self, leader: u64) -> Result<(), String> {
        for writer in self.world.writers.values_mut() {
            writer.awaits_transfer = true;
        }

        let mut followers = self.ids.clone();
        followers.retain(|id| *id != leader);
        if self.rng.one_in(3) {
            followers.truncate(1);
        }

        for id in followers {
            let duration_us = (9 + self.rng.below(16)) * SECOND_US;
            self.world.obstacles.throttle(id, duration_us / LARGE_ENTRY_BYTES);
            self.note(format!("an entry takes {} to reach {}", seconds(duration_us), short_id(id)));
        }
        self.put(leader, LARGE_ENTRY_BYTES)
    }

    fn slow_down_disks(&mut self, leader: u64) -> Result<(), String> {
        // The leader comes last, because it would hand over to followers that are still fast.
        for is_leader in [false, true] {
            for (id, node) in &mut self.world.nodes {
                if (*id == leader) == is_leader {
                    node.slow_disk = (2_500_000, u64::MAX);
                }
            }
            self.note(format!("syncs take up to 2.5 s; also on the leader: {is_leader}"));
            self.check_stability(leader)?;
        }
        Ok(())
    }

    /// Ends all hangs and slowdowns. May stop the writes, because recovery must not need them.
    fn heal(&mut self) {
        let now_us = self.now_us();
        self.world.net.heal(now_us);
        for node in self.world.nodes.values_mut() {
            node.slow_disk = (0, 0);
        }

        let obstacles = std::mem::take(&mut self.world.obstacles);
        for event in obstacles.blocked {
            self.world.queue.schedule(0, event);
        }

        self.load.burst = self.rng.below(2);
        self.note(format!("HEALED: {} writes per round follow", self.load.burst));
    }

    // ---- Checks ----

    /// Returns the smallest majorities that have working disks and working links to each other.
    fn working_majorities(&self) -> Vec<Vec<u64>> {
        let voters = self.ids.len();

        let mut majorities = Vec::new();
        for mask in 0..(1_usize << voters) {
            let positions = (0..voters).filter(|&position| (mask >> position) & 1 == 1);
            let members: Vec<u64> = positions.map(|position| self.ids[position]).collect();
            let is_affected = self.world.obstacles.hangs.iter().any(|hang| hang.affects(&members));
            if members.len() == voters / 2 + 1 && !is_affected {
                majorities.push(members);
            }
        }
        majorities
    }

    /// Returns the latest time since which each of `members` has served a write.
    fn served_us(&self, members: &[u64]) -> u64 {
        members.iter().map(|id| self.world.writers[id].served_us).min().unwrap_or(0)
    }

    /// Runs the hangs, and checks that a working majority serves writes if there is one.
    fn check_writes_resume(&mut self) -> Result<(), String> {
        let start_us = self.now_us();
        let majorities = self.working_majorities();
        self.count("checked: writes resume at a majority", u64::from(!majorities.is_empty()));
        for members in &majorities {
            let names: Vec<_> = members.iter().copied().map(short_id).collect();
            self.note(format!("working majority: {}", names.join(" ")));
        }

        loop {
            self.tick()?;

            let now_us = self.now_us();
            let served_us = majorities.iter().map(|members| self.served_us(members)).max();
            let outage_us = served_us.map_or(0, |at_us| now_us - at_us.max(start_us));
            if outage_us > RESUME_WITHIN_US {
                let serving =
                    self.ids.iter().filter(|id| now_us < self.served_us(&[**id]) + RECENT_US);
                return Err(format!(
                    "writes did not resume at a working majority by {}; {} of {} members serve",
                    seconds(now_us),
                    serving.count(),
                    self.ids.len()
                ));
            }

            if now_us >= start_us + EPISODE_US && outage_us < RECENT_US {
                return Ok(());
            }
        }
    }

    /// Runs a slowdown, and checks that `leader` stays and that no member counts as stalled.
    fn check_stability(&mut self, leader: u64) -> Result<(), String> {
        let term = self.world.nodes[&leader].term();

        for _ in 0..EPISODE_US / TICK_US {
            self.tick()?;

            let mut nodes = self.world.nodes.values();
            if nodes.any(|node| node.leader() != leader || node.term() != term) {
                return Err("the leadership changed although all members made progress".into());
            }
            if self.has_stalls() {
                return Err("a member counts as stalled although it made progress".into());
            }
        }
        Ok(())
    }

    fn has_stalls(&self) -> bool {
        let mut processes = self.world.nodes.values().filter_map(|node| node.process.as_ref());
        processes
            .any(|process| process.member.stall().is_some() || !process.member.stalls().is_empty())
    }

    /// Runs until all members are ready, serve the writes that they get, and know of no stall.
    fn await_ready(&mut self) -> Result<(), String> {
        let start_us = self.now_us();

        for _ in 0..RECOVER_WITHIN_US / TICK_US {
            self.tick()?;

            let are_ready = self.world.writers.values().all(|writer| writer.ready_us > start_us);
            let are_served = self.load.burst == 0 || self.served_us(&self.ids) > start_us;
            if are_ready && are_served && !self.has_stalls() {
                return Ok(());
            }
        }
        Err(format!("nothing hangs, but not all members are healthy at {}", seconds(self.now_us())))
    }
}
