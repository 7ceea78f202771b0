//! Leader priorities, and a preferred member that fails whenever it leads.
//!
//! The first initial member is *preferred*: it alone has the highest priority. The checks derive
//! pins, backoff and disk health from the run's messages and faults, not from the members' state.

use super::node::{Input, Node};
use super::plan::{Fault, LeaderFault};
use super::world::{Event, World};
use api::raft::{Message, MessageType};
use api::{MemberId, Term};
use disk::Crash;
use member::{InitialMember, Request, Stall};
use std::collections::{BTreeMap, BTreeSet};

/// The priority of the preferred member.
const PREFERRED: i64 = 1;
/// Time within which the preferred member must lead after it has caught up.
const LEAD_WITHIN_US: u64 = 10_000_000;
/// Time within which a member that is caught up applies a committed entry.
const LAG_MAX_US: u64 = 1_000_000;
/// Number of failures of the preferred member that cause no backoff.
const FREE_FAILURES: usize = 3;
/// Length of a tenure after which failures are forgotten.
const PROVEN_MS: u64 = 600_000;
/// How long a member must not get leadership back after its disk was stalled or full.
const DISK_RECOVERY_MS: u64 = 30_000;
/// Maximum duration of a sync during [`LeaderFault::StalledDisk`], and the fault's duration.
const STALL_US: u64 = 3_000_000;
/// Allowance for the time that a member takes to notice an event, and for clock drift.
const SLACK_US: u64 = 6_000_000;

/// A leadership transfer that a member has started because of priorities.
#[derive(Clone, Copy, Debug)]
pub struct PriorityTransfer {
    pub term: Term,
    pub target: u64,
    /// Time on the member's clock.
    pub at_ms: u64,
    /// Whether the member was shutting down, or was already transferring its leadership.
    pub is_interfering: bool,
}

/// A member's decision to give up leadership, which priorities must not reverse.
#[derive(Clone, Copy, Debug)]
pub struct StepDown {
    pub term: Term,
    /// Time on the member's clock from which it may get leadership back.
    pub until_ms: u64,
}

/// A term, and a candidate or leader in it.
type Election = (Term, u64);
/// A member ID and an incarnation.
type ProcessId = (u64, u64);

/// What the simulator has observed of leadership transfers.
#[derive(Debug, Default)]
pub struct PriorityChecker {
    /// The elections that a MoveLeader request has called for, and the process that served it.
    requested: BTreeMap<Election, ProcessId>,
    /// The elections that a transfer without a request has called for.
    automatic: BTreeSet<Election>,
    /// The elections that a transfer has really started.
    started: BTreeSet<Election>,
    /// The times, on its own clock, at which each process transferred to the preferred member.
    transfers_ms: BTreeMap<ProcessId, Vec<u64>>,
    /// The transfers to the preferred member and its tenures. Each can count as one failure.
    attempts: Vec<Attempt>,
    /// Time of the latest election.
    pub elected_us: u64,
    /// Time of the latest [`LeaderFault::StalledDisk`].
    stalled_us: Option<u64>,
    /// Time since which the preferred member has been caught up and entitled to lead.
    pub waiting_since_us: Option<u64>,
    /// A committed index that the preferred member must reach next, and since when.
    awaited_entry: (u64, u64),
}

#[derive(Debug)]
struct Attempt {
    term: Term,
    is_elected: bool,
    last_seen_us: u64,
}

/// Returns the priority of member `id`. Three levels let leadership move in two steps.
pub fn priority(id: u64, initial_members: &[InitialMember]) -> i64 {
    match initial_members.first() {
        Some(first) if first.id.0 == id => PREFERRED,
        _ if id & 4 == 0 => 0,
        _ => -1,
    }
}

/// Returns how long a leader must postpone a transfer to a member after its latest failure.
fn backoff_ms(failures: usize) -> u64 {
    match failures.checked_sub(FREE_FAILURES + 1) {
        Some(doublings) => (60_000 << doublings.min(6)).min(3_600_000),
        None => 0,
    }
}

impl World {
    /// Injects `fault` if the preferred member leads, and schedules the next attempt.
    pub(super) fn fail_leader(&mut self, fault: LeaderFault) {
        if self.liveness_phase {
            return;
        }
        let pause_us = self.rng.below(2_000_000);
        self.queue.schedule(pause_us, Event::FailLeader(fault));

        // Other leaders shut down too, so that a shutdown can coincide with their transfers.
        let Some(id) = self.current_leader() else { return };
        let hits_any_leader = fault == LeaderFault::Shutdown && self.rng.one_in(10);
        if self.nodes[&id].priority != PREFERRED && !hits_any_leader {
            return;
        }

        self.log_event(|| format!("leader fault {fault:?} ({id:x})"));
        match fault {
            LeaderFault::Kill => self.crash(id, Crash::Keep),
            LeaderFault::Shutdown => self.enqueue(id, Input::Shutdown),
            LeaderFault::StalledDisk => {
                let now_us = self.queue.now_us();
                let node = self.nodes.get_mut(&id).expect("the leader exists");
                node.slow_disk = (STALL_US, now_us + STALL_US);
                self.priority_checker.stalled_us = Some(now_us);
            }
        }
    }

    /// Records that member `id` transfers its leadership because its disk is stalled or full.
    pub(super) fn note_disk_transfer(&mut self, id: u64) {
        self.report.disk_transfers += 1;

        let term = self.nodes[&id].term();
        let process = self.process(id);
        let until_ms = process.stepped_ms + DISK_RECOVERY_MS;
        process.step_down = Some(StepDown { term, until_ms });
    }

    /// Records the messages of leadership transfers, and checks that only those that an operator
    /// has requested can pin their target.
    pub(super) fn check_transfer_message(&mut self, message: &Message) -> Result<(), String> {
        let checker = &mut self.priority_checker;
        let from = message.from.0;
        let to = message.to.0;

        if message.kind == MessageType::MsgVote && !message.context.is_empty() {
            checker.started.insert((message.term, from));
        }
        if message.kind != MessageType::MsgTimeoutNow {
            return Ok(());
        }

        let election = (Term(message.term.0 + 1), to);
        if !message.context.is_empty() {
            checker.automatic.insert(election);
            return Ok(());
        }

        let is_requested = self.calls.values().any(|call| {
            call.node == from && matches!(call.request, Request::MoveLeader(r) if r.target_id == to)
        });
        if !is_requested {
            return Err(format!("{from:x} pinned {to:x} without a MoveLeader request"));
        }

        checker.requested.insert(election, (from, self.nodes[&from].incarnation));
        Ok(())
    }

    /// Checks the rules of leader priority after a step of member `id`.
    pub(super) fn check_priorities(&mut self, id: u64) -> Result<(), String> {
        for transfer in std::mem::take(&mut self.process(id).priority_transfers) {
            let target = transfer.target;
            self.log_event(|| format!("{id:x}: follows the priority of {target:x}"));
            self.report.priority_transfers += 1;

            let describe = |e| format!("the transfer from {id:x} to {target:x} by priority {e}");
            self.check_transfer_allowed(id, transfer).map_err(describe)?;
            self.check_backoff(id, transfer).map_err(describe)?;
        }

        let node = &self.nodes[&id];
        if node.priority != PREFERRED {
            return Ok(());
        }
        if node.leader() == id {
            self.note_preferred_leader(node.term());
            return Ok(());
        }
        self.check_wait(id)
    }

    /// Checks that a transfer by member `id` does not work against one that has another cause.
    fn check_transfer_allowed(&self, id: u64, transfer: PriorityTransfer) -> Result<(), String> {
        if transfer.is_interfering {
            return Err("interferes with a shutdown or another transfer".into());
        }

        let checker = &self.priority_checker;
        let election = (transfer.term, id);
        if let Some(&(previous, incarnation)) = checker.requested.get(&election)
            && checker.started.contains(&election)
            && !checker.automatic.contains(&election)
            && self.nodes.get(&previous).is_some_and(|node| node.incarnation == incarnation)
            && !self.visible(id)?.is_removed(MemberId(previous))
        {
            return Err("undoes a move-leader".into());
        }

        let Some(target) = self.nodes.get(&transfer.target) else { return Ok(()) };
        if target.priority <= self.nodes[&id].priority {
            return Err("does not raise the leader's priority".into());
        }

        if let Some(step_down) = target.process.as_ref().and_then(|process| process.step_down)
            && step_down.term < transfer.term
            && target.clock_ms(self.queue.now_us()) < step_down.until_ms
        {
            return Err("undoes a transfer for a shutdown or a bad disk, or a step-down".into());
        }
        Ok(())
    }

    /// Checks that the transfers of one process to the preferred member back off exponentially,
    /// which bounds their number. Each earlier one has failed, because the process leads again.
    fn check_backoff(&mut self, id: u64, transfer: PriorityTransfer) -> Result<(), String> {
        if self.nodes.get(&transfer.target).is_none_or(|node| node.priority != PREFERRED) {
            return Ok(());
        }

        let checker = &mut self.priority_checker;
        self.report.transfers_to_preferred += 1;
        checker.attempts.push(Attempt {
            term: Term(transfer.term.0 + 1),
            is_elected: false,
            last_seen_us: self.queue.now_us(),
        });

        let earlier = checker.transfers_ms.entry((id, self.nodes[&id].incarnation)).or_default();
        let pause_ms = earlier.last().map_or(0, |last_ms| transfer.at_ms - last_ms);
        if pause_ms >= PROVEN_MS {
            earlier.clear();
        }

        let failures = earlier.len();
        if pause_ms < backoff_ms(failures) {
            return Err(format!("follows {failures} failures after only {pause_ms} ms"));
        }

        earlier.push(transfer.at_ms);
        Ok(())
    }

    /// Records that the preferred member leads in `term`.
    fn note_preferred_leader(&mut self, term: Term) {
        let now_us = self.queue.now_us();
        let is_reliable = self.is_network_reliable();
        let checker = &mut self.priority_checker;

        if let Some(since_us) = checker.waiting_since_us.take() {
            let wait_ms = (now_us - since_us) / 1000;
            self.report.preferred_waits += 1;
            self.report.longest_wait_ms = self.report.longest_wait_ms.max(wait_ms);
        }

        // A leader that misses the outcome of its transfer counts it apart from the tenure.
        checker.attempts.pop_if(|last| last.term == term && (last.is_elected || is_reliable));
        checker.attempts.push(Attempt { term, is_elected: true, last_seen_us: now_us });
    }

    /// Checks that the preferred member `id`, which does not lead, has not waited for too long.
    fn check_wait(&mut self, id: u64) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let Some(leader) = self.current_leader() else { return Ok(()) };

        let is_voter = self.members.1.iter().any(|member| member.id == id && !member.is_learner);
        let is_entitled = is_voter
            && self.is_network_reliable()
            && !self.may_distrust_disk(&self.nodes[&id])
            && !self.is_recovering_from_stall(&self.nodes[&id])
            && !self.may_be_pinned(&self.nodes[&leader])
            && !self.may_back_off(&self.nodes[&leader]);
        if !is_entitled {
            self.priority_checker.waiting_since_us = None;
            return Ok(());
        }

        let applied = self.visible(id)?.index().0;
        let committed = self.history.last_index();
        let is_caught_up = applied >= committed;

        // A member that falls behind again, as when it needs another snapshot, must not lead yet.
        let checker = &mut self.priority_checker;
        let (awaited, awaited_since_us) = checker.awaited_entry;
        if applied >= awaited {
            checker.awaited_entry = (committed, now_us);
        } else if now_us > awaited_since_us + LAG_MAX_US {
            checker.waiting_since_us = None;
        }

        match self.priority_checker.waiting_since_us {
            None if is_caught_up => self.priority_checker.waiting_since_us = Some(now_us),
            Some(since_us) if now_us > since_us + LEAD_WITHIN_US => {
                let candidacy = self.process(id).member.peer_status().candidacy;
                return Err(format!(
                    "preferred member {id:x} caught up at {since_us} µs, but {leader:x} still \
                     leads; {candidacy:?}"
                ));
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns whether messages arrive in time, and no random faults are injected.
    fn is_network_reliable(&self) -> bool {
        self.liveness_phase || self.plan.leader_fault.is_some()
    }

    /// Returns whether the member may have found its disk stalled or full a short time ago.
    fn may_distrust_disk(&self, node: &Node) -> bool {
        let is_recent = |at_us: u64| {
            let was_running = node.process.as_ref().is_some_and(|p| p.started_us < at_us);
            let recovered_us = at_us + STALL_US + DISK_RECOVERY_MS * 1000 + SLACK_US;
            was_running && self.queue.now_us() < recovered_us
        };

        // A pause or a clock jump makes a pending sync look slow.
        let causes = [Fault::SlowDisk, Fault::FullDisk, Fault::Pause, Fault::Jump];
        let had_cause =
            self.plan.hangs || causes.iter().any(|fault| self.plan.faults.contains(fault));

        (had_cause && is_recent(self.liveness_since_us))
            || self.priority_checker.stalled_us.is_some_and(is_recent)
    }

    /// Returns whether the member has stepped down a short time ago, or still waits for proposals
    /// that were lost.
    fn is_recovering_from_stall(&self, node: &Node) -> bool {
        node.process.as_ref().is_some_and(|process| {
            node.clock_ms(self.queue.now_us()) < process.priority_paused_until_ms
                || process.member.stall() == Some(Stall::Proposals)
        })
    }

    /// Returns whether an operator may have chosen `leader`, and its predecessor is a member that
    /// has not come back from a restart.
    fn may_be_pinned(&self, leader: &Node) -> bool {
        let request = self.priority_checker.requested.get(&(leader.term(), leader.id));
        let Some(&(previous, incarnation)) = request else { return false };

        let is_member = self.members.1.iter().any(|member| member.id == previous);
        let is_current = self.visible(previous).is_ok_and(|state| state.term() >= leader.term());
        is_member && (self.is_running(previous, incarnation) || !is_current)
    }

    /// Returns whether `leader` may have seen enough failures of the preferred member to postpone
    /// a transfer until now.
    fn may_back_off(&self, leader: &Node) -> bool {
        let checker = &self.priority_checker;
        let Some(last) = checker.attempts.last() else { return false };

        let started_us = leader.process.as_ref().map_or(0, |process| process.started_us);
        let may_have_seen = |attempt: &&Attempt| attempt.last_seen_us + SLACK_US >= started_us;
        let failures = checker.attempts.iter().filter(may_have_seen).count();

        let noticed_us = last.last_seen_us.max(checker.elected_us).max(self.liveness_since_us);
        let until_us = noticed_us + backoff_ms(failures) * 1000 + SLACK_US;
        failures > FREE_FAILURES && self.queue.now_us() < until_us
    }
}
