//! Connections that close, under the random clients and all ordinary checks.
//!
//! No election may occur while a quorum still hears the leader, whichever other connections are
//! refused. Once a quorum has lost it, a successor must lead well before the election timeout.

use super::hangs::catch_panic;
use super::node::TICK_MS;
use super::plan::Plan;
use super::world::World;
use super::{Trace, scenarios};
use crate::disaster::Report;
use crate::rng::Rng;
use api::Term;
use disk::Crash;

/// The mutants that this simulation detects.
pub const MUTANTS: &[&str] =
    &["failoverForced", "failoverWithoutPreVote", "failoverOnAnyDisconnect", "failoverUnordered"];

const ROUNDS: usize = 4;
/// Half an election timeout. No timer starts an election within it, even without pre-votes.
const BRIEF_US: u64 = 5 * TICK_MS * 1000;
/// Time in which the members restart, reconnect and agree on a leader.
const SETTLE_US: u64 = 5_000_000;

/// Runs the simulation for `seed`.
///
/// # Errors
/// Returns the failed check or the panic message.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    let mut rng = Rng::new(seed);
    let trace = Trace::new(verbose, Default::default());
    let mut world = World::new(seed, trace, |plan| configure(plan, &mut rng));

    catch_panic(|| {
        let mut report = Report::new();
        for _ in 0..ROUNDS {
            world.disconnect_minority()?;

            if world.plan.pre_vote {
                world.refuse_leader_briefly()?;

                let outcome = if world.lose_leader()? { "early" } else { "late" };
                let event = format!("{outcome} elections of {} voters", world.plan.members);
                *report.entry(event).or_default() += 1;
            }
        }

        let totals = world.run()?;
        report.insert("writes acknowledged".into(), totals.acknowledged);
        Ok(report)
    })
}

fn configure(plan: &mut Plan, rng: &mut Rng) {
    scenarios::with_faults(plan, &[]);
    plan.members = *rng.pick(&[3, 3, 4, 5, 7]);
    plan.pre_vote = !rng.one_in(5);
    plan.delay_us = *rng.pick(&[(50, 200), (100, 5_000), (14_000, 16_000)]);
    plan.sync_us = (200, 3_000);
    plan.max_fault_us = 1_000_000;
    plan.request_every_us = 40_000;

    // Nothing else may cause an election, or keep a member from winning one.
    plan.priorities = false;
    plan.lost = 0;
    plan.duplicated = 0;
    plan.reorder = false;
    plan.slow_apply_us = 30_000;
    plan.catchup_entries = 5000;
    plan.log_bytes = usize::MAX;
}

impl World {
    fn run_for(&mut self, duration_us: u64) -> Result<(), String> {
        self.run_until(self.queue.now_us() + duration_us)
    }

    /// Restores all links and waits for a leader. Returns it, its term and its followers.
    fn settle(&mut self) -> Result<(u64, Term, Vec<u64>), String> {
        self.net.heal(self.queue.now_us());
        self.run_for(SETTLE_US)?;

        let leader = self.current_leader().ok_or("the healthy cluster has no leader")?;
        let followers = self.nodes.keys().copied().filter(|id| *id != leader).collect();
        Ok((leader, self.nodes[&leader].term(), followers))
    }

    /// Closes and refuses the connections between two running members.
    fn refuse(&mut self, a: u64, b: u64) {
        for (from, to) in [(a, b), (b, a)] {
            self.report_disconnected(from, to);
            self.net.cut(from, to, self.queue.now_us(), u64::MAX);
        }
    }

    /// Cuts as many followers off the leader as its quorum allows, and checks that it stays.
    fn disconnect_minority(&mut self) -> Result<(), String> {
        let (leader, term, mut followers) = self.settle()?;

        let cut_off = followers.len() / 2;
        for _ in 0..cut_off {
            let position = self.rng.below(followers.len() as u64) as usize;
            let id = followers.remove(position);
            self.refuse(leader, id);

            // The loss of another follower is no reason to forget the leader.
            for &other in &followers {
                self.report_disconnected(id, other);
            }
        }

        // Without pre-votes, a follower whose timer expires deposes the leader, as in Go etcd.
        let duration_us = if self.plan.pre_vote { 5 * BRIEF_US } else { BRIEF_US };
        self.run_for(duration_us)?;

        match self.nodes.values().find(|node| node.term() != term) {
            Some(node) => Err(format!("{:x} left term {term}, whose leader has a quorum", node.id)),
            None => Ok(()),
        }
    }

    /// Refuses the leader's connections for about as long as an early election takes, and checks
    /// that the cluster is not left without a leader.
    fn refuse_leader_briefly(&mut self) -> Result<(), String> {
        let (leader, _, followers) = self.settle()?;
        for id in followers {
            self.refuse(leader, id);
        }

        let (_, max_delay_us) = self.plan.delay_us;
        let outage_us = self.rng.below(4 * max_delay_us);
        self.run_for(outage_us)?;
        self.net.heal(self.queue.now_us());
        self.run_for(BRIEF_US)?;

        // Larger clusters may split the vote.
        if self.current_leader().is_none() && self.plan.members <= 4 {
            return Err(format!("no leader after {leader:x} was unreachable for {outage_us} us"));
        }
        Ok(())
    }

    /// Kills the leader or refuses all its connections. Returns whether one election has replaced
    /// it early.
    fn lose_leader(&mut self) -> Result<bool, String> {
        let (leader, term, followers) = self.settle()?;

        if self.rng.one_in(2) {
            self.crash(leader, Crash::Keep);
        }
        for id in followers {
            self.refuse(leader, id);
        }
        self.run_for(BRIEF_US)?;

        // If a candidate needs every remaining voter, only the best can win the pre-vote. In larger
        // clusters, another one can win it before it hears of the best, and may split the vote.
        let is_early = self.current_leader().is_some_and(|id| self.nodes[&id].term() == term + 1);
        if !is_early && self.plan.members <= 4 {
            return Err(format!("leader {leader:x} of term {term} was not replaced early"));
        }
        Ok(is_early)
    }
}
