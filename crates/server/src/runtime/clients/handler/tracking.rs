//! Subjects an authenticated request to the limits and the audit log.

use super::Handler;
use crate::runtime::state::request_tracker::{Tracker, requester};
use crate::runtime::state::responder::Responder;
use grpc::Caller;
use member::audit::{Category, Record};
use member::limits::{Demand, Refusal, Rules};
use member::{Principal, Request};
use std::time::Duration;

impl Handler {
    /// Dispatches a request once the limits and the audit log, if there are any, have admitted it.
    pub(super) fn track_and_dispatch(
        &self,
        caller: &Caller,
        mut responder: Responder,
        principal: Principal,
        request: Request,
    ) {
        if !self.shared.tracking.is_enabled() {
            return self.dispatch(responder, principal, request);
        }

        let mut tracker =
            Tracker::new(&self.shared.tracking, || self.record(caller, &principal, &request));
        if self.shared.tracking.tenant_limits.is_some() && !caller.is_follow_up() {
            let requester = requester(caller, &principal);
            responder.set_user(requester.queue_id());

            let max_txn_ops = self.shared.limits.max_txn_ops;
            let demand = |rules: &Rules, applied: &store::Applied| {
                let demand = Demand::of(rules, &principal, &request, applied, max_txn_ops)?;
                Some(if caller.is_release() { demand.for_release() } else { demand })
            };
            if let Err(refusal) = tracker.check_limits(requester, demand) {
                return refuse(responder, refusal);
            }
        }

        if tracker.try_pass_audit() {
            responder.set_tracker(tracker);
            return self.dispatch(responder, principal, request);
        }

        let this = self.clone();
        tokio::spawn(async move {
            let Some(passed) = responder.unless_abandoned(tracker.pass_audit()).await else {
                return;
            };

            responder.set_tracker(tracker);
            match passed {
                Ok(()) => this.dispatch(responder, principal, request),
                Err(stalled) => responder.respond(Err(stalled)),
            }
        });
    }

    fn record(&self, caller: &Caller, principal: &Principal, request: &Request) -> Record {
        // The member deletes the key of a canceled Lock call with its own permissions.
        let mut client = None;
        if *principal == Principal::Member {
            let credentials = Caller { principal: None, ..caller.clone() };
            let applied = self.shared.applied.load();
            client = Some(self.shared.auth.authenticate_now(&credentials, &applied));
        }

        let requester = requester(caller, client.as_ref().unwrap_or(principal));
        Record::of_request(caller.method, requester, request)
    }

    /// Returns a tracker for a call that has no keys and no limits.
    pub(super) fn track_call(
        &self,
        caller: &Caller,
        principal: &Principal,
        category: Category,
    ) -> Tracker {
        let record = || Record::of_call(caller.method, requester(caller, principal), category);
        Tracker::new(&self.shared.tracking, record)
    }

    /// Returns a tracker for an attempt to log in as the user `name`.
    pub(super) fn track_login(&self, caller: &Caller, name: &str) -> Tracker {
        let requester = requester(caller, &Principal::Anonymous);
        Tracker::new(&self.shared.tracking, || Record::of_login(caller.method, requester, name))
    }
}

/// Sends the error of `refusal` after its delay.
fn refuse(mut responder: Responder, refusal: Refusal) {
    if refusal.delay_ms == 0 {
        return responder.respond(Err(refusal.error));
    }

    tokio::spawn(async move {
        let delay = tokio::time::sleep(Duration::from_millis(refusal.delay_ms));
        responder.unless_abandoned(delay).await;
        responder.respond(Err(refusal.error));
    });
}
