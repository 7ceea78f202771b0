//! Checks that every acknowledged write matches a log entry proposed after the request, and that
//! its response equals the model's result for that entry.

use super::permissions;
use crate::cluster::clients::PendingCall;
use crate::cluster::history::WriteAck;
use crate::cluster::world::World;
use crate::model::AuthInfo;
use crate::ops::{self, Op};
use crate::verify::Outcome;
use member::{Principal, Request};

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
        pending: &PendingCall,
        op: &Op,
        result: &Outcome,
    ) -> Result<(), String> {
        let visible = self.visible(node)?;
        if result.as_ref().is_err_and(|e| op.is_refused_with(e))
            || result.as_ref().is_err_and(is_refusal)
        {
            self.report.refused += 1;
            return self.history.record_refusal(op);
        }
        // When the WAL is out of space, even requests that the quota does not count are rejected.
        let over_quota = (self.plan.quota > 0 && op.uses_quota() || self.disk_may_be_full())
            && *result == Err(api::Error::NoSpace);
        self.report.refused_as_full += u64::from(over_quota && self.plan.quota == 0);
        if over_quota || result.as_ref().is_err_and(is_ambiguous) {
            self.report.ambiguous += 1;
            return Ok(());
        }
        let range = pending.history_index + 1..=visible.index().0;
        let auth_infos = self.possible_auth_infos(pending, visible.index().0);
        let ack =
            WriteAck { range, member: node, op: op.clone(), outcome: result.clone(), auth_infos };
        let found = self.history.match_ack(ack);
        let index = found.ok_or_else(|| self.describe_mismatch(pending, op, visible.index().0))?;
        self.check_response_permissions(pending, index, result)?;
        self.observed_index = self.observed_index.max(index);
        self.report.acknowledged += 1;
        self.check_quorum(index)
    }

    /// Returns the user and auth revision pairs that the log entry for this request may carry.
    fn possible_auth_infos(&self, pending: &PendingCall, last: u64) -> Vec<AuthInfo> {
        // A client that is logging in is not authenticated yet.
        let principal = if matches!(pending.request, Request::AssignToken(_)) {
            &Principal::Anonymous
        } else {
            &pending.principal
        };
        let models = (pending.applied_index..=last).filter_map(|index| self.history.model(index));
        let mut auth_infos: Vec<AuthInfo> =
            models.filter_map(|model| model.auth.auth_info(principal).ok()).collect();
        auth_infos.dedup();
        auth_infos
    }

    fn describe_mismatch(&self, pending: &PendingCall, op: &Op, last: u64) -> String {
        let same = (pending.history_index + 1..=last).filter_map(|index| self.history.at(index));
        let same: Vec<_> = same.filter(|c| c.op.as_ref() == Some(op)).collect();
        format!(
            "no entry in {}..={last} matches the response; entries with the same request: {same:?}",
            pending.history_index + 1
        )
    }

    /// Checks that the response to the write at `index` reveals only keys that the caller may read.
    fn check_response_permissions(
        &mut self,
        pending: &PendingCall,
        index: u64,
        result: &Outcome,
    ) -> Result<(), String> {
        let before = self.history.model(index - 1).ok_or("no model state precedes the entry")?;
        let name = ops::user_name(&pending.principal);
        self.report.non_root_responses +=
            u64::from(result.is_ok() && before.auth.enabled && name != "root");
        match result {
            Ok(response) => permissions::check_response(&before.auth, name, response),
            Err(_) => Ok(()),
        }
    }
}
