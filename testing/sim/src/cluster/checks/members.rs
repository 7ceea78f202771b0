//! Checks that responses to membership changes match the committed log. The `state` module checks
//! that all members agree on the membership.

use super::writes::{is_ambiguous, is_refusal};
use crate::cluster::clients::PendingCall;
use crate::cluster::world::World;
use crate::verify::Outcome;
use member::{Request, Response};

/// Errors with which a leader rejects changes that endanger the quorum. The model cannot predict
/// them.
const QUORUM_ERRORS: [api::Error; 4] = [
    api::Error::Unhealthy,
    api::Error::MemberNotEnoughStarted,
    api::Error::LearnerNotReady,
    api::Error::BadLeaderTransferee,
];

impl World {
    /// Checks a `MemberNotFound` or `MemberNotLearner` error: it must have been true of the target
    /// member in some state that the request could have seen.
    fn check_target_error(&self, pending: &PendingCall, e: &api::Error) -> Result<(), String> {
        let id = match &pending.request {
            Request::MemberRemove(r) => r.id,
            Request::MemberUpdate(r) => r.id,
            Request::MemberPromote(r) => r.id,
            other => return Err(format!("{other:?} has no target member")),
        };

        // Accept any past state for a promotion. It is forwarded to the leader, which may apply the
        // learner's addition later than the forwarding member.
        let from = if matches!(pending.request, Request::MemberPromote(_)) {
            0
        } else {
            pending.applied_index
        };

        self.check_any_state(from..=self.history.last_index(), |model| {
            match model.members.is_learner(id) {
                None => *e == api::Error::MemberNotFound,
                Some(is_learner) => !is_learner && *e == api::Error::MemberNotLearner,
            }
        })
    }

    /// Checks that the response to a membership change matches the model's result for a committed
    /// entry.
    pub(in crate::cluster) fn check_member(
        &mut self,
        pending: &PendingCall,
        result: &Outcome,
    ) -> Result<(), String> {
        let members = match result {
            Ok(Response::MemberAdd(r)) => &r.members,
            Ok(Response::MemberRemove(r)) => &r.members,
            Ok(Response::MemberUpdate(r)) => &r.members,
            Ok(Response::MemberPromote(r)) => &r.members,
            Ok(other) => {
                return Err(format!("unexpected response to a membership change: {other:?}"));
            }
            // These three errors arise when the membership change is applied, so a committed entry
            // must have produced them. They carry no member list.
            Err(
                api::Error::PeerURLExist | api::Error::MemberExist | api::Error::TooManyLearners,
            ) => &Vec::new(),
            Err(e @ (api::Error::MemberNotFound | api::Error::MemberNotLearner)) => {
                return self.check_target_error(pending, e);
            }
            Err(e) if is_ambiguous(e) || is_refusal(e) || QUORUM_ERRORS.contains(e) => {
                return Ok(());
            }
            Err(_) => return Err("unexpected error for this request".into()),
        };

        let outcome = result.as_ref().map(drop).map_err(api::Error::clone);
        if !self.history.has_conf_change(pending.history_index + 1, &outcome, members) {
            return Err(format!(
                "no membership change after entry {} had this result",
                pending.history_index
            ));
        }

        match result {
            Ok(Response::MemberAdd(r)) => self.add_node(r.member.as_ref().map_or(0, |m| m.id))?,
            Ok(Response::MemberPromote(_)) => self.report.promoted += 1,
            Ok(Response::MemberUpdate(_)) => self.report.peer_url_updates += 1,
            _ => {}
        }
        Ok(())
    }
}
