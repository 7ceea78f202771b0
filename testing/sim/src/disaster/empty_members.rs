//! Episodes in which a machine starts without its data, and without autopilot to hold it back.

use super::episodes::{Expectation, NEVER};
use super::machine::{MACHINES, State};
use super::world::World;
use api::{Identity, MemberId};
use disk::Crash;

impl World {
    /// Returns whether machine `m` would get its current IDs if it bootstrapped again.
    pub(super) fn keeps_ids(&self, m: usize) -> bool {
        let machine = &self.machines[m];
        let Some(initial) = &machine.flags.initial else { return false };

        let identity = Identity { cluster_id: initial.cluster_id, member_id: initial.id };
        let is_current = machine.process().is_some_and(|p| p.member.identity() == identity);
        initial.members.len() == MACHINES && is_current
    }

    /// Two members acknowledge writes without the third, and the power fails. One of the two starts
    /// without its volume, beside the third. The intact one returns last, or never.
    pub(super) fn start_empty_beside_lagging(
        &mut self,
        [empty, intact, lagging]: [usize; 3],
    ) -> Result<Expectation, String> {
        let keeps_ids = self.keeps_ids(empty);
        self.let_lag(lagging)?;
        [empty, intact].into_iter().for_each(|m| self.stop(m, Crash::Lose, NEVER));
        self.unmount(empty);

        [empty, lagging].into_iter().for_each(|m| self.start_within(m, 3000));
        self.run_for(8000)?;
        self.stop(empty, Crash::Lose, self.now_ms);
        self.run_for(8000)?;

        let is_waiting = self.machines[empty].process().is_some_and(|p| p.member.wait().is_some());
        if keeps_ids && is_waiting && self.rng.one_in(3) {
            self.ledger.is_loss_excused = true;
            let losses_before = self.report.get("losses reported").copied();
            self.resume()?;
            if self.report.get("losses reported").copied() == losses_before {
                return Err("etcdctl cluster resume has reported no loss".into());
            }
            return Ok(Expectation::Preservation);
        }

        self.start_within(intact, 1000);
        self.await_write("after the intact member has returned")?;
        Ok(Expectation::Safety)
    }

    /// A leader that has never heard from one member is paused. That member elects another leader,
    /// acknowledges its writes and loses its disk. The new leader stops, and the old one continues.
    pub(super) fn continue_deposed_leader(
        &mut self,
        [empty, a, b]: [usize; 3],
    ) -> Result<Expectation, String> {
        self.stop_all();
        [a, b].into_iter().for_each(|m| self.start_within(m, 500));
        self.await_write("without one member")?;

        let leads = |m: &usize| {
            let member = self.machines[*m].process().map(|process| &process.member);
            member.is_some_and(|m| {
                m.leader() != MemberId::NONE && m.leader() == m.identity().member_id
            })
        };
        let paused = [a, b].into_iter().find(leads).ok_or("a write needs a leader")?;
        let successor = a + b - paused;
        let process =
            std::mem::replace(&mut self.machines[paused].state, State::Down { until_ms: NEVER });
        self.cancel_calls();

        self.start_within(empty, 500);
        self.await_write("without the paused leader")?;
        self.stop(successor, Crash::Keep, NEVER);
        self.stop(empty, Crash::Keep, self.now_ms);
        self.unmount(empty);
        self.run_for(500)?;

        self.machines[paused].state = process;
        self.run_for(10_000)?;
        self.start_within(successor, 1000);
        Ok(Expectation::Safety)
    }
}
