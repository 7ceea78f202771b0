//! Every write that is answered is an entry that was proposed after it was asked, and its answer the model's at that entry.

use super::permissions;
use crate::cluster::clients::Asked;
use crate::cluster::history::Answered;
use crate::cluster::world::World;
use crate::model::Claim;
use crate::ops::{self, Op};
use crate::verdict::Outcome;
use server::{Request, Who};

/// It was not proposed, and never will be.
pub fn is_refusal(e: &api::Error) -> bool {
    matches!(e, api::Error::RequestTooManyRequests)
        || *e == api::Error::NOT_PROPOSED
        || e.to_string() == "raft proposal dropped"
}

/// Answers that tell nothing of what became of the request.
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
        // A log that is full itself takes nothing.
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

    /// What an entry that was asked for may claim to be.
    fn claims(&self, asked: &Asked, last: u64) -> Vec<Claim> {
        // Whoever logs in is nobody yet.
        let who = if matches!(asked.request, Request::AssignToken(_)) { &Who::Stranger } else { &asked.who };
        let models = (asked.from..=last).filter_map(|index| self.history.model(index));
        let mut claims: Vec<Claim> = models.filter_map(|model| model.auth.claim(who).ok()).collect();
        claims.dedup();
        claims
    }

    fn explain(&self, asked: &Asked, op: &Op, last: u64) -> String {
        let same = (asked.agreed + 1..=last).filter_map(|index| self.history.at(index));
        let same: Vec<_> = same.filter(|c| c.op.as_ref() == Some(op)).collect();
        format!("no entry of {}..={last} is this; alike are {same:?}", asked.agreed + 1)
    }

    /// The entry was applied, and its answer is for whoever asked.
    fn check_told(&mut self, asked: &Asked, index: u64, result: &Outcome) -> Result<(), String> {
        let before = self.history.model(index - 1).ok_or("there is always a state before")?;
        let name = ops::name(&asked.who);
        self.report.answered_users += u64::from(result.is_ok() && before.auth.enabled && name != "root");
        match result {
            Ok(response) => permissions::shown(&before.auth, name, response),
            Err(_) => Ok(()),
        }
    }
}
