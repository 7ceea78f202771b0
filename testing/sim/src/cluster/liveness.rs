//! The liveness phase: all faults end, and the cluster must converge, serve requests, and have lost
//! no data.

use super::checks::{corruption, hashes, state};
use super::clients::CallKind;
use super::world::World;
use super::{Fault, Report};
use crate::model::Model;
use api::pb::etcdserverpb as pb;
use api::{LogIndex, MemberId};
use disk::Crash;
use member::Request;
use std::collections::BTreeMap;

const SECOND_US: u64 = 1_000_000;
/// The maximum lease TTL, in seconds, of runs with medium-length leases, only some of which expire
/// before the run ends.
const MINUTE_S: u64 = 60;
/// TTL of the leases granted by liveness probes, in seconds.
const PROBE_TTL_S: i64 = 5000;
/// Time within which the cluster must converge after faults end.
const CONVERGE_TIMEOUT_US: u64 = 90 * SECOND_US;
/// Longest pause in the shrinking of the backend files that still counts as progress.
const SHRINK_PAUSE_US: u64 = 10 * SECOND_US;
/// Time within which a member must accept writes again after its full disk is freed.
const FULL_DISK_RECOVERY_US: u64 = 10 * SECOND_US;
/// Number of past revisions at which members' hashes are checked.
const OLD_HASHES: u64 = 3;
/// Maximum duration of the fault phase. It ends earlier once all planned requests have been sent.
const FAULT_PHASE_US: u64 = 120 * SECOND_US;

/// The probe round that grants leases.
const GRANT_ROUND: usize = 0;
/// The probe round that deletes a key, reads it and renews a lease.
const SERVE_ROUND: usize = 1;
/// The probe round that puts a key, which needs free space.
const PUT_ROUND: usize = 2;

/// Progress of the probe requests that verify that every voter and replica serves clients in the
/// liveness phase.
#[derive(Debug, Default)]
pub(super) struct Probes {
    /// The current round of probe requests. All are complete once it exceeds [`PUT_ROUND`].
    round: usize,
    /// Values that the run's counters must reach for the current round to be complete.
    wanted: Option<Successes>,
}

/// Numbers of successful requests.
#[derive(Clone, Copy, Debug, Default)]
struct Successes {
    writes: u64,
    reads: u64,
    renewals: u64,
}

impl Successes {
    /// Returns whether every number is at least that in `wanted`.
    fn reaches(self, wanted: Successes) -> bool {
        self.writes >= wanted.writes
            && self.reads >= wanted.reads
            && self.renewals >= wanted.renewals
    }

    /// Returns these numbers after each of `servers` members has added `per_server`.
    fn plus(self, per_server: Successes, servers: u64) -> Successes {
        Successes {
            writes: self.writes + per_server.writes * servers,
            reads: self.reads + per_server.reads * servers,
            renewals: self.renewals + per_server.renewals * servers,
        }
    }
}

impl World {
    /// Runs the whole simulation: the fault phase, a liveness phase, a cluster-wide power loss, and
    /// a second liveness phase.
    pub(super) fn run(mut self) -> Result<Report, String> {
        let requests = self.plan.requests;
        while self.report.requests < requests && self.queue.now_us() < FAULT_PHASE_US {
            let next = self.queue.now_us() + SECOND_US / 2;
            self.run_until(next)?;
        }

        self.run_liveness_phase()?;
        if self.plan.self_healing {
            // No client reads now, so mostly scrubbing has to find this damage.
            self.flip_byte();
            self.converge(self.queue.now_us() + CONVERGE_TIMEOUT_US)?;
        }

        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            self.crash(id, Crash::Lose);
        }
        self.run_liveness_phase()?;

        self.wait_for_lease_expiry()?;
        self.check_backups()?;
        self.check_corrupted_db()?;

        self.collect_stats();
        Ok(self.report)
    }

    fn collect_stats(&mut self) {
        let streams = self.nodes.values().filter_map(|node| node.streams.as_ref());
        self.report.watch_events = streams.clone().map(|s| s.delivered).sum();
        self.report.gaps = streams.clone().map(|s| s.gaps).sum();
        self.report.forbidden_watches = streams.clone().map(|s| s.forbidden).sum();
        self.report.compacted_watches = streams.clone().map(|s| s.compacted).sum();
        self.report.fragments = streams.clone().map(|s| s.fragments).sum();
        self.report.progress_notifications =
            streams.clone().map(|s| s.progress_notifications).sum();
        self.report.full_outboxes = streams.clone().map(|s| s.full_outboxes).sum();
        self.report.watches =
            std::array::from_fn(|option| streams.clone().map(|s| s.option_counts[option]).sum());

        self.report.network = self.net.stats;
        self.report.drifting =
            self.nodes.values().filter(|node| node.drift_ppm != 0).count() as u64;
        self.report.members = self.nodes.len() as u64;
        self.report.simulated_us = self.queue.now_us();
        self.report.entries = self.history.last_index();

        self.report.leaders = self.raft_checker.leaders();
        self.report.votes = self.raft_checker.votes();
        self.report.acknowledgements = self.raft_checker.acknowledgements;
        self.report.completeness_checks = self.raft_checker.completeness_checks;

        self.history.collect_stats(&mut self.report);
        self.report.expired = self.lease_checker.expired;
        self.report.trace = self.trace.hash.0;
    }

    pub(super) fn run_liveness_phase(&mut self) -> Result<(), String> {
        let now_us = self.queue.now_us();
        self.liveness_phase = true;
        self.liveness_since_us = now_us;
        self.probes = Probes::default();
        self.log_event(|| "liveness phase begins".into());

        self.net.heal(now_us);
        for node in self.nodes.values_mut() {
            node.disk.inject(disk::Fault::Heal);
            node.paused_until_us = 0;
            node.slow_disk = (0, 0);
            node.pending_full_disk = None;
        }

        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            self.schedule_wake(id, now_us);
        }

        let expired_before = self.lease_checker.expired;
        self.converge(now_us + CONVERGE_TIMEOUT_US)?;
        // Count the leases that expired in this phase. `check_all` reports any that should have
        // expired but did not.
        self.report.lease_expiry_checks += self.lease_checker.expired - expired_before;

        self.check_all()
    }

    /// Runs until every voter and replica has served a write and a read and all members have
    /// applied the same index. Fails after `until_us`, unless backend files are still shrinking:
    /// with slow jobs, the small steps of a reclaim pass can take minutes.
    fn converge(&mut self, until_us: u64) -> Result<(), String> {
        let begin_us = self.queue.now_us();
        let mut previous_bytes = 0;
        let mut shrunk_us = begin_us;

        loop {
            let next = self.queue.now_us() + SECOND_US;
            self.run_until(next)?;
            self.reconcile()?;

            let is_probed = self.calls.is_empty() && self.probe_all()?;
            // Run for at least 20 seconds, so that expired leases are revoked.
            let has_run_long_enough = self.queue.now_us() > begin_us + 20 * SECOND_US;
            let is_idle = has_run_long_enough
                && is_probed
                && self.is_converged()
                && self.priority_checker.waiting_since_us.is_none()
                && self.pending_upkeep().is_none();
            if is_idle && self.drain_streams()? {
                return Ok(());
            }

            let now_us = self.queue.now_us();
            let is_late = now_us > until_us;
            let bytes = self.backend_bytes();
            if bytes < previous_bytes {
                shrunk_us = now_us;
            }
            // After the deadline only a new minimum counts, so that the wait ends.
            previous_bytes = if is_late { previous_bytes.min(bytes) } else { bytes };

            let is_shrinking = is_probed && now_us <= shrunk_us + SHRINK_PAUSE_US;
            if is_late && !is_shrinking {
                return Err(self.describe_stall());
            }
        }
    }

    /// Returns the total length of the running members' backend files.
    fn backend_bytes(&self) -> u64 {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        processes.map(|process| process.member.applied().file_len()).sum()
    }

    /// Sends the current round of probes to every voter and replica, repeating a round until all
    /// respond. Returns true once all rounds are complete.
    fn probe_all(&mut self) -> Result<bool, String> {
        let serves_clients = |m: &&pb::Member| !m.is_learner || self.is_replica(m.id);
        let servers: Vec<u64> =
            self.members.1.iter().filter(serves_clients).map(|m| m.id).collect();

        // Advance to the next round if enough requests have succeeded.
        let completed = Successes {
            writes: self.report.acknowledged,
            reads: self.report.reads,
            renewals: self.report.renewed,
        };
        if self.probes.wanted.is_some_and(|wanted| completed.reaches(wanted)) {
            self.probes.round += 1;
        }

        // There may be no lease if the grants failed for lack of space.
        let lease = self.history.newest().long_lease(MINUTE_S as i64);

        // Decide what this round must achieve.
        let per_server = match self.probes.round {
            GRANT_ROUND => Successes::default(),
            SERVE_ROUND => Successes { writes: 1, reads: 1, renewals: u64::from(lease.is_some()) },
            PUT_ROUND if self.disk_may_be_full() => {
                self.probes.wanted = None;
                return Ok(false);
            }
            PUT_ROUND => Successes { writes: 1, reads: 0, renewals: 0 },
            _ => return Ok(true),
        };
        self.probes.wanted = Some(completed.plus(per_server, servers.len() as u64));

        for id in servers {
            let is_running = self.nodes.get(&id).is_some_and(|node| node.process.is_some());
            if is_running {
                self.probe(id, lease)?;
            }
        }

        Ok(false)
    }

    /// Returns whether members may still consider their disks full. They recheck free space only at
    /// each tick and when a flush is due.
    pub(super) fn disk_may_be_full(&self) -> bool {
        let was_full = !self.liveness_phase
            || self.queue.now_us() < self.liveness_since_us + FULL_DISK_RECOVERY_US;
        was_full && self.plan.faults.contains(&Fault::FullDisk)
    }

    /// Sends the requests of the current probe round to member `id`.
    fn probe(&mut self, id: u64, lease: Option<i64>) -> Result<(), String> {
        if self.probes.round == GRANT_ROUND {
            let op = crate::ops::Op::Grant { id: 0, ttl: PROBE_TTL_S };
            return self.call(id, CallKind::Write(op.clone()), op.request());
        }

        // A put needs space, so it must succeed only if neither a quota nor an alarm can reject it.
        let may_reject_puts = self.plan.quota != 0 || self.plan.toggles_corrupt_alarm;
        if self.probes.round == PUT_ROUND && !may_reject_puts {
            // Use a unique value, so that this put is not mistaken for one that another member
            // rejected.
            let value = format!("{id:x} has room at {}", self.queue.now_us());
            let request =
                pb::PutRequest { key: "probe".into(), value: value.into(), ..Default::default() };
            let op = crate::ops::Op::Put(request);
            return self.call(id, CallKind::Write(op.clone()), op.request());
        }

        // Use a delete as the write probe, because it goes through the raft log even while an alarm
        // is active.
        let request = pb::DeleteRangeRequest { key: "probe".into(), ..Default::default() };
        let op = crate::ops::Op::Delete(request);
        self.call(id, CallKind::Write(op.clone()), op.request())?;

        let request = pb::RangeRequest { key: "probe".into(), ..Default::default() };
        self.call(id, CallKind::Read { linearizable: true }, Request::Range(request))?;

        let Some(lease) = lease else { return Ok(()) };
        let kind = CallKind::KeepAlive { id: lease, grant: self.history.newest().lease(lease) };
        self.call(id, kind, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: lease }))
    }

    /// Returns whether no request is pending and every member has applied the whole history, so
    /// that no acknowledged write is lost. Compactions must have finished too, because HashKV can
    /// depend on their progress. No member may still count as stalled.
    fn is_converged(&self) -> bool {
        let last = self.history.last_index();
        let is_caught_up = |id: u64| {
            let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
            process.is_some_and(|process| {
                process.visible.index() == LogIndex(last)
                    && !process.member.is_compacting()
                    && process.member.stalls().is_empty()
            })
        };

        let (_, members) = &self.members;
        self.calls.is_empty()
            && !members.is_empty()
            && (!self.plan.self_managed || self.is_membership_complete())
            && members.iter().all(|m| is_caught_up(m.id))
    }

    fn describe_stall(&self) -> String {
        let state = |node: &super::node::Node| match &node.process {
            None => format!("{:x} is down", node.id),
            Some(process) => format!(
                "{:x} is at {}, leader {:x}, {} inputs, stalls {:x?}",
                node.id,
                process.visible.index(),
                process.member.leader(),
                process.inbox.len(),
                process.member.stalls()
            ),
        };

        let states: Vec<String> = self.nodes.values().map(state).collect();
        let waiting: Vec<_> = self.calls.values().take(2).collect();
        let members = &self.members;
        format!(
            "cluster did not converge: {states:?}; last entry {}; pending: {waiting:?}; members \
             {members:?}; upkeep: {:?}",
            self.history.last_index(),
            self.pending_upkeep()
        )
    }

    /// Delivers outstanding events to all watchers. Returns true if all watch streams are idle.
    fn drain_streams(&mut self) -> Result<bool, String> {
        let now_us = self.queue.now_us();
        let model = self.history.newest().clone();
        let ids: Vec<u64> = self.nodes.keys().copied().collect();

        let mut are_all_idle = true;
        for id in ids {
            self.read_history(id)?;
            let state = self.published_state(id)?;

            let Some(node) = self.nodes.get_mut(&id) else { continue };
            let now_ms = node.clock_ms(now_us);
            if let Some(streams) = &mut node.streams {
                let is_idle =
                    streams.drain(&model, now_ms, &state).map_err(|e| format!("{id:x}: {e}"))?;
                are_all_idle &= is_idle;
            }
        }

        Ok(are_all_idle)
    }

    fn check_all(&mut self) -> Result<(), String> {
        let model = self.history.newest().clone();
        let revisions = self.random_revisions(&model);
        let old_hashes: Vec<_> =
            revisions.into_iter().map(|revision| (revision, model.hash_kv(revision))).collect();

        // Compare each member with the model.
        let mut member_hashes: BTreeMap<MemberId, _> = BTreeMap::new();

        for node in self.nodes.values() {
            let visible = self.visible(node.id)?;
            let with_member_id = |e: String| format!("{:x}: {e}", node.id);
            state::check(&visible, &mut self.history).map_err(with_member_id)?;

            let hash = hashes::check(&visible, &self.history).map_err(with_member_id)?;
            let compaction = visible.compaction_hashes().last().copied();
            member_hashes.insert(
                MemberId(node.id),
                corruption::MemberHashes { revision: visible.revision().0, hash, compaction },
            );

            for (revision, expected) in &old_hashes {
                hashes::check_at(&visible, *revision, *expected).map_err(with_member_id)?;
            }
            self.report.hashes += 1 + old_hashes.len() as u64;

            if let Some(streams) = &node.streams {
                streams.check_all_delivered(&model).map_err(with_member_id)?;
            }
        }

        // Compare the members with each other.
        let nth = self.rng.below(member_hashes.len() as u64) as usize;
        for own in member_hashes.keys() {
            corruption::check(*own, &member_hashes, nth)?;
        }
        self.report.hash_comparisons += member_hashes.len() as u64 - 1;

        self.check_leases()
    }

    /// Checks that every lease whose TTL has elapsed during the liveness phase has been revoked.
    fn check_leases(&self) -> Result<(), String> {
        // A member may start and become leader late in the liveness phase, which restarts all lease
        // timers.
        let quiet_us = self.leases_reset_us.max(self.liveness_since_us);
        match self.lease_checker.overdue(quiet_us, self.queue.now_us()) {
            Some(id) => Err(format!("lease {id} should have expired")),
            None => Ok(()),
        }
    }

    /// In some runs, extends the liveness phase until one-minute leases must have expired, and
    /// checks that they did.
    fn wait_for_lease_expiry(&mut self) -> Result<(), String> {
        let (_, max_ttl) = self.plan.ttl;
        if max_ttl != MINUTE_S || !self.rng.one_in(4) {
            return Ok(());
        }

        let until_us = self.queue.now_us() + (MINUTE_S + 10) * SECOND_US;
        let expired_before = self.lease_checker.expired;
        self.run_until(until_us)?;
        self.report.lease_expiry_checks += self.lease_checker.expired - expired_before;

        self.check_leases()
    }

    /// Returns a few random revisions after the last compaction, at which every member can compute
    /// HashKV.
    fn random_revisions(&mut self, model: &Model) -> Vec<i64> {
        let first = model.compacted.max(0) + 1;
        let count = (model.revision - first).max(0) as u64;
        (0..OLD_HASHES.min(count)).map(|_| first + self.rng.below(count) as i64).collect()
    }
}
