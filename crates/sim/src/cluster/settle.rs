//! Peace: everything is mended, and the cluster must converge, serve, and have lost nothing.

use super::checks::{corruption, hashes, state};
use super::clients::What;
use super::world::World;
use super::{Fault, Report};
use crate::model::Model;
use api::pb::etcdserverpb as pb;
use disk::Crash;
use server::Request;
use std::collections::BTreeMap;

const SECOND_US: u64 = 1_000_000;
/// The longest leases of worlds in which some may run out and others not.
const MINUTE_S: u64 = 60;
/// Of leases that members are asked for in peace.
const PROBE_TTL_S: i64 = 5000;
/// Within this the cluster must be itself again.
const PATIENCE_US: u64 = 90 * SECOND_US;
/// Within this a member whose disk was full takes writes again.
const ROOM_AGAIN_US: u64 = 10 * SECOND_US;
/// Older revisions at which members' hashes are compared.
const OLD_HASHES: u64 = 3;
/// Longest chaos; the clients may have had enough before.
const CHAOS_US: u64 = 120 * SECOND_US;

/// What members are asked for in peace: that they serve is seen by their answers.
#[derive(Debug, Default)]
pub(super) struct Probes {
    /// Those that were answered: the first one grants leases, the second one renews one, writes and reads, the third one puts.
    round: usize,
    /// Writes, reads and renewals there have to be in all, when the present round is answered.
    wanted: Option<[u64; 3]>,
}

impl World {
    /// The whole life: chaos, peace, a last blackout, peace again.
    pub(super) fn live(mut self) -> Result<Report, String> {
        let asks = self.plan.asks;
        while self.report.asked < asks && self.queue.now_us() < CHAOS_US {
            let next = self.queue.now_us() + SECOND_US / 2;
            self.run_until(next)?;
        }
        self.settle()?;
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        ids.into_iter().for_each(|id| self.crash(id, Crash::Lose));
        self.settle()?;
        self.outlast_leases()?;
        self.check_spoiled()?;
        self.sum_up();
        Ok(self.report)
    }

    fn sum_up(&mut self) {
        let streams = self.nodes.values().filter_map(|node| node.streams.as_ref());
        (self.report.watched, self.report.gaps) =
            streams.clone().fold((0, 0), |(events, gaps), s| (events + s.delivered, gaps + s.gaps));
        self.report.forbidden_watches = streams.clone().map(|s| s.forbidden).sum();
        self.report.overtaken_watches = streams.clone().map(|s| s.compacted).sum();
        self.report.fragments = streams.clone().map(|s| s.fragments).sum();
        self.report.bookmarks = streams.clone().map(|s| s.bookmarks).sum();
        self.report.full_outboxes = streams.clone().map(|s| s.full_outboxes).sum();
        self.report.watches = streams.fold(Default::default(), |sum, s| std::array::from_fn(|n| sum[n] + s.wishes[n]));
        self.report.carried = self.net.tally;
        self.report.drifting = self.nodes.values().filter(|node| node.drift_ppm != 0).count() as u64;
        self.report.members = self.nodes.len() as u64;
        self.report.simulated_us = self.queue.now_us();
        self.report.entries = self.history.last_index();
        self.report.leaders = self.terms.leaders();
        self.report.votes = self.terms.votes();
        self.report.acknowledgements = self.terms.acknowledgements;
        self.report.successions = self.terms.successions;
        self.history.sum_up(&mut self.report);
        self.report.expired = self.clocks.expired;
        self.report.trace = self.trace.hash.0;
    }

    fn settle(&mut self) -> Result<(), String> {
        let now_us = self.queue.now_us();
        self.peace = true;
        self.peace_since_us = now_us;
        self.probes = Probes::default();
        self.say(|| "peace".into());
        self.net.heal(now_us);
        for node in self.nodes.values_mut() {
            node.disk.inject(disk::Fault::Heal);
            (node.paused_until_us, node.slow, node.fills_up) = (0, (0, 0), None);
        }
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        ids.iter().for_each(|id| self.plan_wake(*id, now_us));
        let expired = self.clocks.expired;
        self.converge(now_us + PATIENCE_US)?;
        // Those that ended in peace: any that had not would be found now.
        self.report.leases_judged += self.clocks.expired - expired;
        self.check_all()
    }

    /// Until every member has answered a write and a read, and all are at the same entry.
    fn converge(&mut self, until_us: u64) -> Result<(), String> {
        let begin_us = self.queue.now_us();
        loop {
            let next = self.queue.now_us() + SECOND_US;
            self.run_until(next)?;
            self.reconcile()?;
            let probed = self.calls.is_empty() && self.probe_all()?;
            // Leases that ran out meanwhile are gone, too.
            let long = self.queue.now_us() > begin_us + 20 * SECOND_US;
            if long && probed && self.is_level() && self.drain_streams()? {
                return Ok(());
            }
            if self.queue.now_us() > until_us {
                return Err(self.unrest());
            }
        }
    }

    /// Asks every member for each kind of thing, again until all have answered; true when they have.
    fn probe_all(&mut self) -> Result<bool, String> {
        let voters: Vec<u64> = self.members.1.iter().filter(|m| !m.is_learner).map(|m| m.id).collect();
        let answered = [self.report.acknowledged, self.report.reads, self.report.renewed];
        if let Some(wanted) = self.probes.wanted {
            self.probes.round += usize::from(answered.iter().zip(wanted).all(|(n, wanted)| *n >= wanted));
        }
        // There is none where there was no space for one.
        let lease = self.history.newest().long_lease(MINUTE_S as i64);
        let each = match self.probes.round {
            0 => [0; 3],
            1 => [1, 1, u64::from(lease.is_some())],
            2 if self.may_lack_room() => {
                self.probes.wanted = None;
                return Ok(false);
            }
            2 => [1, 0, 0],
            _ => return Ok(true),
        };
        self.probes.wanted = Some(std::array::from_fn(|n| answered[n] + each[n] * voters.len() as u64));
        for id in voters {
            let running = self.nodes.get(&id).is_some_and(|node| node.process.is_some());
            if running {
                self.probe(id, lease)?;
            }
        }
        Ok(false)
    }

    /// Whether disks are full, or were until a moment ago: members look again at each tick, and when a checkpoint is due.
    pub(super) fn may_lack_room(&self) -> bool {
        let was_full = !self.peace || self.queue.now_us() < self.peace_since_us + ROOM_AGAIN_US;
        was_full && self.plan.faults.contains(&Fault::FullDisk)
    }

    fn probe(&mut self, id: u64, lease: Option<i64>) -> Result<(), String> {
        if self.probes.round == 0 {
            let op = crate::ops::Op::Grant { id: 0, ttl: PROBE_TTL_S };
            return self.call(id, What::Write(op.clone()), op.request());
        }
        // What there has to be room for, unless a quota may be exhausted.
        if self.probes.round == 2 && self.plan.quota == 0 && !self.plan.corrupt {
            // Its own words: what another member was refused is not to come.
            let value = format!("{id:x} has room at {}", self.queue.now_us());
            let request = pb::PutRequest { key: "probe".into(), value: value.into(), ..Default::default() };
            let op = crate::ops::Op::Put(request);
            return self.call(id, What::Write(op.clone()), op.request());
        }
        // A deletion of nothing: it goes through the log whatever alarm stands.
        let request = pb::DeleteRangeRequest { key: "probe".into(), ..Default::default() };
        let op = crate::ops::Op::Delete(request);
        self.call(id, What::Write(op.clone()), op.request())?;
        let request = pb::RangeRequest { key: "probe".into(), ..Default::default() };
        self.call(id, What::Read { linearizable: true }, Request::Range(request))?;
        match lease {
            Some(lease) => {
                let what = What::KeepAlive { id: lease, grant: self.history.newest().lease(lease) };
                self.call(id, what, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: lease }))
            }
            None => Ok(()),
        }
    }

    /// Whether every member is where the first of them ever came: nothing that anybody was told of is gone.
    fn is_level(&self) -> bool {
        let last = self.history.last_index();
        let up = |id: u64| {
            let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
            process.is_some_and(|process| process.visible.index() == last)
        };
        self.calls.is_empty() && !self.members.1.is_empty() && self.members.1.iter().all(|m| up(m.id))
    }

    fn unrest(&self) -> String {
        let state = |node: &super::node::Node| match &node.process {
            None => format!("{:x} is down", node.id),
            Some(process) => format!(
                "{:x} is at {}, leader {:x}, {} inputs",
                node.id,
                process.visible.index(),
                process.member.leader(),
                process.inbox.len()
            ),
        };
        let states: Vec<String> = self.nodes.values().map(state).collect();
        let waiting: Vec<_> = self.calls.values().take(2).collect();
        let members = &self.members;
        format!(
            "there is no peace: {states:?}; last entry {}; waiting: {waiting:?}; members {members:?}",
            self.history.last_index()
        )
    }

    /// Watchers get what they are owed. True when all is quiet.
    fn drain_streams(&mut self) -> Result<bool, String> {
        let (now_us, model) = (self.queue.now_us(), self.history.newest().clone());
        let mut quiet = true;
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            self.read_history(id)?;
            let permit = self.permit(id)?;
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            let now_ms = node.clock_ms(now_us);
            if let Some(streams) = &mut node.streams {
                quiet &= streams.drain(&model, now_ms, &permit).map_err(|e| format!("{id:x}: {e}"))?;
            }
            self.capture_prev(id);
        }
        Ok(quiet)
    }

    fn check_all(&mut self) -> Result<(), String> {
        let model = self.history.newest().clone();
        let old: Vec<_> = self.draw_revisions(&model).into_iter().map(|at| (at, model.hash_kv(at))).collect();
        let mut held = BTreeMap::new();
        for node in self.nodes.values() {
            let visible = self.visible(node.id)?;
            let named = |e: String| format!("{:x}: {e}", node.id);
            state::check(&visible, &mut self.history).map_err(named)?;
            let hash = hashes::check(&visible, &self.history).map_err(named)?;
            let compaction = visible.compaction_hashes().last().copied();
            held.insert(node.id, corruption::Held { revision: visible.revision(), hash, compaction });
            old.iter().try_for_each(|(at, hash)| hashes::check_old(&visible, *at, *hash)).map_err(named)?;
            self.report.hashes += 1 + old.len() as u64;
            if let Some(streams) = &node.streams {
                streams.check_nothing_owed(&model).map_err(named)?;
            }
        }
        let nth = self.rng.below(held.len() as u64) as usize;
        held.keys().try_for_each(|own| corruption::check(*own, &held, nth))?;
        self.report.compared += held.len() as u64 - 1;
        self.check_leases()
    }

    /// All whose time has passed since peace began are gone.
    fn check_leases(&self) -> Result<(), String> {
        // A member may come up, and lead, long after peace began: what leases have left counts anew then.
        let quiet_us = self.led_since_us.max(self.peace_since_us);
        match self.clocks.overdue(quiet_us, self.queue.now_us()) {
            Some(id) => Err(format!("lease {id} lives on")),
            None => Ok(()),
        }
    }

    /// Now and then peace goes on until leases of a minute are over, too.
    fn outlast_leases(&mut self) -> Result<(), String> {
        if self.plan.ttl.1 != MINUTE_S || !self.rng.one_in(4) {
            return Ok(());
        }
        let (until_us, expired) = (self.queue.now_us() + (MINUTE_S + 10) * SECOND_US, self.clocks.expired);
        self.run_until(until_us)?;
        self.report.leases_judged += self.clocks.expired - expired;
        self.check_leases()
    }

    /// Some that are behind the last compaction, at which all members can be asked for their hashes.
    fn draw_revisions(&mut self, model: &Model) -> Vec<i64> {
        let first = model.compacted.max(0) + 1;
        let n = (model.revision - first).max(0) as u64;
        (0..OLD_HASHES.min(n)).map(|_| first + self.rng.below(n) as i64).collect()
    }
}
