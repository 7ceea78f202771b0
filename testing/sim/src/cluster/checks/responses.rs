//! Checks responses to lease, status and maintenance requests.

use super::permissions::Window;
use super::writes::{is_ambiguous, is_refusal};
use crate::cluster::clients::{CallKind, PendingCall};
use crate::cluster::world::World;
use crate::model::Model;
use crate::verify::Outcome;
use api::pb::etcdserverpb as pb;
use member::{Request, Response};
use std::ops::RangeInclusive;

/// Returns whether `e` is an acceptable error for an authorized non-write request. `faulty` is true
/// if the member's disk may fail.
fn may_fail(kind: &CallKind, e: &api::Error, faulty: bool) -> bool {
    use api::Error as E;
    match (kind, e) {
        _ if is_ambiguous(e) || is_refusal(e) => true,
        (CallKind::Read { .. }, E::NotSupportedForLearner) => true,
        // The member that relays the leader's response may still deny the request, because its
        // users, roles or the lease's keys may differ from the leader's.
        (CallKind::TimeToLive { .. }, E::AuthOldRevision | E::PermissionDenied) => true,
        (CallKind::Defragment | CallKind::Snapshot { .. }, E::Other(text))
            if text.starts_with("not enough disk space") =>
        {
            faulty
        }
        // Defragmentation failed to write the new file, and the old file remains in use.
        (CallKind::Defragment, E::Other(text)) => {
            faulty && (text.starts_with("backend: ") || text.starts_with("defragment: no space"))
        }
        (CallKind::MoveLeader, E::BadLeaderTransferee) => true,
        (CallKind::MoveLeader, e) => {
            e.to_string() == "etcdserver: request timed out, leader transfer took too long"
        }
        _ => false,
    }
}

impl World {
    pub(in crate::cluster) fn check_non_write(
        &mut self,
        node: u64,
        pending: &PendingCall,
        kind: &CallKind,
        result: &Outcome,
    ) -> Result<(), String> {
        if let CallKind::Member = kind {
            return self.check_member(pending, result);
        }

        let response = match result {
            Ok(response) => response,
            Err(api::Error::NotSupportedForLearner) if self.is_replica(node) => {
                return Err("a replica refused a request as a learner".into());
            }
            Err(api::Error::Unhealthy) if self.targets_stalled_member(pending) => return Ok(()),
            Err(e) if may_fail(kind, e, self.disk_may_fail(node)) => return Ok(()),
            Err(_) => return Err("unexpected error for this request".into()),
        };

        let states = pending.applied_index..=self.history.last_index();
        let window = Window { history: &self.history, states };
        window.check_response(&pending.principal, response)?;

        match (kind, response) {
            (CallKind::KeepAlive { id, grant }, Response::LeaseKeepAlive(r)) => {
                self.check_renewal(pending, *id, *grant, r.ttl)
            }
            (CallKind::TimeToLive { id }, Response::LeaseTimeToLive(r)) => {
                self.check_time_to_live(pending, *id, r)
            }
            (CallKind::Leases, Response::LeaseLeases(r)) => {
                let mut ids: Vec<i64> = r.leases.iter().map(|lease| lease.id).collect();
                ids.sort_unstable();

                let states = pending.applied_index..=self.visible(node)?.index().0;
                self.check_any_state(states, |model| model.lease_ids() == ids)
            }
            (CallKind::Status, Response::Status(r)) => {
                self.check_status(pending, self.visible(node)?.index().0, r)
            }
            (CallKind::MoveLeader, Response::MoveLeader(_)) => {
                self.report.transfers_completed += 1;
                Ok(())
            }
            (CallKind::Defragment, Response::Defragment(_))
            | (CallKind::Downgrade, Response::Downgrade(_)) => Ok(()),
            _ => Err("the response type does not match the request".into()),
        }
    }

    /// Returns whether `pending` moves the leadership to a member that may have reported a stall.
    fn targets_stalled_member(&self, pending: &PendingCall) -> bool {
        let Request::MoveLeader(request) = &pending.request else { return false };
        self.nodes.get(&request.target_id).is_none_or(|node| node.has_stalled)
    }

    /// Returns whether reads or writes on the member's disk may fail because of an injected fault.
    fn disk_may_fail(&self, id: u64) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.is_disk_fault_armed || node.has_injected_corruption)
    }

    /// Checks that `predicate` holds for the model at one or more of the log indexes in `states`.
    pub(in crate::cluster) fn check_any_state(
        &self,
        mut states: RangeInclusive<u64>,
        predicate: impl Fn(&Model) -> bool,
    ) -> Result<(), String> {
        let holds_at = |index| self.history.model(index).is_some_and(|model| predicate(model));
        if !states.any(holds_at) {
            return Err(
                "the response matches no model state from while the request was in flight".into()
            );
        }
        Ok(())
    }

    pub(in crate::cluster) fn check_renewal(
        &mut self,
        pending: &PendingCall,
        id: i64,
        grant: Option<(i64, u64)>,
        ttl: i64,
    ) -> Result<(), String> {
        if ttl <= 0 {
            return self.check_lease_gone(id, grant);
        }

        if let Some((_, grant)) = grant {
            self.lease_checker.renewed(id, grant, pending.sent_us, self.queue.now_us());
            self.report.renewed += 1;
        }

        let states = pending.history_index..=self.history.last_index();
        self.check_any_state(states, |model| {
            model.lease(id).is_some_and(|(granted, _)| granted == ttl)
        })
    }

    pub(in crate::cluster) fn check_time_to_live(
        &self,
        pending: &PendingCall,
        id: i64,
        r: &pb::LeaseTimeToLiveResponse,
    ) -> Result<(), String> {
        if r.ttl < 0 {
            let grant = self.history.model(pending.history_index).and_then(|model| model.lease(id));
            return self.check_lease_gone(id, grant);
        }

        let with_keys = matches!(pending.request, Request::LeaseTimeToLive(r) if r.keys);
        let mut keys = r.keys.clone();
        keys.sort_unstable();

        self.check_any_state(pending.history_index..=self.history.last_index(), |model| {
            let attached = if with_keys { model.attached_keys(id) } else { Vec::new() };
            model.lease(id).is_some_and(|(granted, _)| granted == r.granted_ttl) && attached == keys
        })
    }

    /// Checks that a lease reported as expired or missing may really have expired or been revoked.
    fn check_lease_gone(&self, id: i64, grant: Option<(i64, u64)>) -> Result<(), String> {
        let exists = grant.is_some() && self.history.newest().lease(id) == grant;
        if exists && !self.lease_checker.may_be_gone(id, self.queue.now_us()) {
            return Err("a live lease was reported as expired".into());
        }
        Ok(())
    }

    /// Checks that a status response matches the model at the applied index that the response
    /// reports.
    pub(in crate::cluster) fn check_status(
        &self,
        pending: &PendingCall,
        last: u64,
        r: &pb::StatusResponse,
    ) -> Result<(), String> {
        let revision = r.header.as_ref().map_or(0, |header| header.revision);
        // Besides the alarms, the errors include one for a missing leader.
        let alarm_count = r.errors.len() - usize::from(r.leader == 0);
        let downgrade =
            r.downgrade_info.clone().filter(|info| info.enabled).map(|info| info.target_version);

        let possible_indexes = pending.applied_index..=last.min(r.raft_index);
        if !possible_indexes.contains(&r.raft_applied_index) {
            return Err(format!(
                "reported applied index is out of range: it was {} at request time and is {last} \
                 now",
                pending.applied_index
            ));
        }

        self.check_any_state(r.raft_applied_index..=r.raft_applied_index, |model| {
            model.revision == revision
                && model.alarms.len() == alarm_count
                && model.downgrade == downgrade
        })
    }
}
