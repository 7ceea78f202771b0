//! Checks that every acknowledged write matches a log entry proposed after the request, and that its response equals the model's result for that entry.

use super::permissions;
use crate::cluster::clients::Asked;
use crate::cluster::history::Answered;
use crate::cluster::world::World;
use crate::model::Claim;
use crate::ops::{self, Op};
use crate::verdict::Outcome;
use server::{Request, Who};

/// Returns whether `e` guarantees that the request was not and will not be proposed.
pub fn is_refusal(e: &api::Error) -> bool {
    matches!(e, api::Error::RequestTooManyRequests)
        || *e == api::Error::NOT_PROPOSED
        || e.to_string() == "raft proposal dropped"
}

/// Returns whether `e` leaves it unknown if the request took effect.
pub fn is_ambiguous(e: &api::Error) -> bool {
    use api::Error as E;
    matches!(
        e,
        E::Timeout
            | E::TimeoutDueToLeaderFail
            | E::TimeoutDueToConnectionLost
            | E::Stopped
            | E::NoLeader
            | E::NotLeader
    )
}

impl World {
    pub(in crate::cluster) fn check_write(
        &mut self,
        node: u64,
        asked: &Asked,
        op: &Op,
        result: &Outcome,
    ) -> Result<(), String> {
        let visible = self.visible(node)?;
        if result.as_ref().is_err_and(|e| op.is_refused_with(e)) || result.as_ref().is_err_and(is_refusal) {
            self.report.refused += 1;
            return self.history.refuse(op);
        }
        // When the WAL is out of space, even requests that the quota does not count are rejected.
        let over_quota =
            (self.plan.quota > 0 && op.costs() || self.may_lack_room()) && *result == Err(api::Error::NoSpace);
        self.report.refused_as_full += u64::from(over_quota && self.plan.quota == 0);
        if over_quota || result.as_ref().is_err_and(is_ambiguous) {
            self.report.ambiguous += 1;
            return Ok(());
        }
        let range = asked.agreed + 1..=visible.index();
        let claims = self.claims(asked, visible.index());
        let answer = Answered { range, member: node, op: op.clone(), outcome: result.clone(), claims };
        let found = self.history.claim(answer);
        let index = found.ok_or_else(|| self.explain(asked, op, visible.index()))?;
        self.check_told(asked, index, result)?;
        self.told = self.told.max(index);
        self.report.acknowledged += 1;
        self.check_quorum(index)
    }

    /// Returns the user and auth revision pairs that the log entry for this request may carry.
    fn claims(&self, asked: &Asked, last: u64) -> Vec<Claim> {
        // A client that is logging in is not authenticated yet.
        let who = if matches!(asked.request, Request::AssignToken(_)) { &Who::Stranger } else { &asked.who };
        let models = (asked.from..=last).filter_map(|index| self.history.model(index));
        let mut claims: Vec<Claim> = models.filter_map(|model| model.auth.claim(who).ok()).collect();
        claims.dedup();
        claims
    }

    fn explain(&self, asked: &Asked, op: &Op, last: u64) -> String {
        let same = (asked.agreed + 1..=last).filter_map(|index| self.history.at(index));
        let same: Vec<_> = same.filter(|c| c.op.as_ref() == Some(op)).collect();
        format!("no entry in {}..={last} matches the response; entries with the same request: {same:?}", asked.agreed + 1)
    }

    /// Checks that the response to the write at `index` reveals only keys that the caller may read.
    fn check_told(&mut self, asked: &Asked, index: u64, result: &Outcome) -> Result<(), String> {
        let before = self.history.model(index - 1).ok_or("no model state precedes the entry")?;
        let name = ops::name(&asked.who);
        self.report.answered_users += u64::from(result.is_ok() && before.auth.enabled && name != "root");
        match result {
            Ok(response) => permissions::shown(&before.auth, name, response),
            Err(_) => Ok(()),
        }
    }
}
