//! Follows requests and watchers from their admission to their end, for limits and the audit log.
//! Without either, no tracker is created.

use super::applied::AppliedState;
use crate::runtime::access::tenant_limits::TenantLimits;
use crate::runtime::observation::audit::AuditLog;
use api::pb::etcdserverpb as pb;
use grpc::Caller;
use member::access::{self, Requester};
use member::audit::Record;
use member::limits::{Demand, Permit, Refusal, Rules};
use member::{Outcome, Principal};
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

/// The features that follow each request from its admission to its end.
pub struct Tracking {
    pub applied: Arc<AppliedState>,
    /// `None` without `--limits-file`.
    pub tenant_limits: Option<Arc<TenantLimits>>,
    /// `None` without `--audit-log-path`.
    pub audit: Option<Arc<AuditLog>>,
}

impl Tracking {
    /// Returns whether requests need a [`Tracker`].
    pub fn is_enabled(&self) -> bool {
        self.tenant_limits.is_some() || self.audit.is_some()
    }
}

/// Returns the names of the client that `caller` describes and that is `principal`.
pub fn requester<'a>(caller: &'a Caller, principal: &'a Principal) -> Requester<'a> {
    Requester { user: principal.user_name(), origin: caller.origin.as_ref() }
}

/// What one request holds of the limits, and its audit record. Dropping the tracker releases the
/// former and logs the latter, so both happen however the request ends.
pub struct Tracker {
    tracking: Arc<Tracking>,
    permit: Option<Permit>,
    record: Option<Record>,
    started: Instant,
    /// Whether a blocking audit log has admitted the request, and so must not drop its line.
    is_line_required: bool,
}

impl std::fmt::Debug for Tracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tracker")
    }
}

impl Tracker {
    /// Starts to track a request. `record` is called only if there is an audit log.
    pub fn new(tracking: &Arc<Tracking>, record: impl FnOnce() -> Record) -> Tracker {
        let record = tracking.audit.is_some().then(record);
        Tracker {
            tracking: tracking.clone(),
            permit: None,
            record,
            started: Instant::now(),
            is_line_required: false,
        }
    }

    /// Checks the request against the limits, and keeps its permit.
    ///
    /// # Errors
    /// The request is over an enforced limit.
    pub fn check_limits(
        &mut self,
        requester: Requester<'_>,
        demand: impl Fn(&Rules, &store::Applied) -> Option<Demand>,
    ) -> Result<(), Refusal> {
        let Some(limits) = &self.tracking.tenant_limits else { return Ok(()) };

        let admitted = limits.admit(&self.tracking.applied, requester, demand);
        self.permit = admitted.inspect_err(|refusal| self.on_result(Err(&refusal.error)))?;
        Ok(())
    }

    /// Returns whether the audit log lets the request run now.
    pub fn try_pass_audit(&mut self) -> bool {
        let (Some(log), Some(record)) = (&self.tracking.audit, &self.record) else { return true };
        if !log.blocks(record) {
            return true;
        }

        self.is_line_required = !log.is_stalled();
        self.is_line_required
    }

    /// Waits until the audit log lets the request run.
    ///
    /// # Errors
    /// The log has stayed stalled.
    pub async fn pass_audit(&mut self) -> Result<(), api::Error> {
        if !self.try_pass_audit()
            && let Some(log) = &self.tracking.audit
        {
            log.recovered().await?;
            self.is_line_required = true;
        }
        Ok(())
    }

    /// Runs a call that has no responder to carry the tracker, and logs its result.
    pub async fn run<T>(
        mut self,
        call: impl Future<Output = Result<T, api::Error>>,
    ) -> Result<T, api::Error> {
        let result = match self.pass_audit().await {
            Ok(()) => call.await,
            Err(stalled) => Err(stalled),
        };

        self.on_result(result.as_ref().map(|_| ()));
        result
    }

    /// Records the ID that the request has in the raft log.
    pub fn on_proposed(&mut self, request_id: u64) {
        if let Some(record) = &mut self.record {
            record.id = Some(request_id);
        }
    }

    /// Records whether a request without a single response has succeeded.
    pub fn on_result(&mut self, result: Result<(), &api::Error>) {
        if let Some(record) = &mut self.record {
            record.set_result(result);
        }
    }

    /// Records the outcome of the request. This is cheap enough for the core thread.
    pub fn on_outcome(&mut self, outcome: &Outcome) {
        let response = match outcome {
            Ok(response) => response,
            Err(error) => return self.on_result(Err(error)),
        };

        if let Some(permit) = &mut self.permit {
            permit.on_response(response);
        }
        if let Some(record) = &mut self.record {
            record.set_response(response);
        }
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        if let (Some(limits), Some(permit)) = (&self.tracking.tenant_limits, self.permit.take()) {
            limits.release(&self.tracking.applied, permit);
        }
        if let (Some(log), Some(mut record)) = (&self.tracking.audit, self.record.take()) {
            record.duration_us = self.started.elapsed().as_micros().try_into().ok();
            log.append(record, self.is_line_required);
        }
    }
}

/// The permits of one stream's watchers. Its watch hub owns it, and so sees a cancellation before
/// the next creation.
pub struct WatchTracker {
    tracking: Arc<Tracking>,
    caller: Caller,
    /// One element for each creation that has no response yet. The hub responds in order.
    creating: VecDeque<Option<Permit>>,
    watchers: BTreeMap<i64, Permit>,
}

impl std::fmt::Debug for WatchTracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WatchTracker")
    }
}

impl WatchTracker {
    /// Returns the tracker for a new stream of `caller`, if it needs one.
    pub fn new(tracking: &Arc<Tracking>, caller: &Caller) -> Option<WatchTracker> {
        if !tracking.is_enabled() {
            return None;
        }

        Some(WatchTracker {
            tracking: tracking.clone(),
            caller: Caller { origin: caller.origin.clone(), ..Caller::default() },
            creating: VecDeque::new(),
            watchers: BTreeMap::new(),
        })
    }

    /// Waits while a stalled audit log blocks `request`. It has no timeout, because clients do not
    /// retry a watcher that was refused.
    pub async fn pass_audit(
        tracking: &Tracking,
        requester: Requester<'_>,
        request: &pb::WatchRequest,
    ) {
        if let Some(log) = &tracking.audit
            && let Some(RequestUnion::CreateRequest(create)) = &request.request_union
            && log.blocks(&Record::of_watch(requester, create))
        {
            while log.recovered().await.is_err() {}
        }
    }

    /// Counts and logs a request that the hub is about to handle.
    ///
    /// # Errors
    /// The request would create a watcher that is not permitted or is over a limit.
    pub fn on_request(
        &mut self,
        principal: &Principal,
        request: &pb::WatchRequest,
    ) -> Result<(), api::Error> {
        let create = match &request.request_union {
            Some(RequestUnion::CreateRequest(create)) => create,
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.end_watcher(cancel.watch_id);
                return Ok(());
            }
            _ => return Ok(()),
        };

        let requester = requester(&self.caller, principal);
        let mut tracker = Tracker::new(&self.tracking, || Record::of_watch(requester, create));

        let mut result = access::check_watch(principal, create, &self.tracking.applied.load());
        if result.is_ok() {
            let admitted = tracker.check_limits(requester, |_, _| Some(Demand::watcher()));
            result = admitted.map_err(|refusal| refusal.error);
        }

        tracker.on_result(result.as_ref().copied());
        self.creating.push_back(tracker.permit.take());
        result
    }

    /// Assigns a permit to a created watcher, or releases that of a refused or canceled one.
    pub fn on_response(&mut self, response: &pb::WatchResponse) {
        if !response.created {
            if response.canceled {
                self.end_watcher(response.watch_id);
            }
            return;
        }

        let Some(permit) = self.creating.pop_front().flatten() else { return };
        if response.canceled {
            return self.release(permit);
        }
        self.end_watcher(response.watch_id);
        self.watchers.insert(response.watch_id, permit);
    }

    fn end_watcher(&mut self, watch_id: i64) {
        if let Some(permit) = self.watchers.remove(&watch_id) {
            self.release(permit);
        }
    }

    fn release(&self, permit: Permit) {
        if let Some(limits) = &self.tracking.tenant_limits {
            limits.release(&self.tracking.applied, permit);
        }
    }
}

impl Drop for WatchTracker {
    fn drop(&mut self) {
        let creating = std::mem::take(&mut self.creating).into_iter().flatten();
        for permit in creating.chain(std::mem::take(&mut self.watchers).into_values()) {
            self.release(permit);
        }
    }
}
