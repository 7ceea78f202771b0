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
        || *e == api::Error::PERMISSION_NOT_REPLACED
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

        let is_refused = result.as_ref().is_err_and(|e| op.is_refused_with(e) || is_refusal(e));
        if is_refused {
            self.report.refused += 1;
            return self.history.record_refusal(op);
        }

        // When the WAL is out of space, even requests that the quota does not count are rejected.
        let may_lack_space = (self.plan.quota > 0 && op.uses_quota()) || self.disk_may_be_full();
        let is_out_of_space = may_lack_space && *result == Err(api::Error::NoSpace);
        self.report.refused_as_full += u64::from(is_out_of_space && self.plan.quota == 0);
        if is_out_of_space || result.as_ref().is_err_and(is_ambiguous) {
            self.report.ambiguous += 1;
            return Ok(());
        }

        let last = visible.index().0;
        let range = pending.history_index + 1..=last;
        let auth_infos = self.possible_auth_infos(pending, last);
        let ack =
            WriteAck { range, member: node, op: op.clone(), outcome: result.clone(), auth_infos };
        let matched_index = self.history.match_ack(ack);
        let index = matched_index.ok_or_else(|| self.describe_mismatch(pending, op, last))?;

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
        let first = pending.history_index + 1;
        let entries = (first..=last).filter_map(|index| self.history.at(index));
        let same: Vec<_> = entries.filter(|entry| entry.op.as_ref() == Some(op)).collect();

        format!(
            "no entry in {first}..={last} matches the response; entries with the same request: \
             {same:?}"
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
        let is_non_root = before.auth.enabled && name != "root";
        self.report.non_root_responses += u64::from(result.is_ok() && is_non_root);

        match result {
            Ok(response) => permissions::check_response(&before.auth, name, response),
            Err(_) => Ok(()),
        }
    }
}
