//! Checks responses to lease, status and maintenance requests.

use super::permissions::Window;
use super::writes::{is_ambiguous, is_refusal};
use crate::cluster::clients::{Asked, What};
use crate::cluster::world::World;
use crate::model::Model;
use crate::verdict::Outcome;
use api::pb::etcdserverpb as pb;
use server::{Request, Response};
use std::ops::RangeInclusive;

/// Returns whether `e` is an acceptable error for an authorized non-write request. `faulty` is true if the member's disk may fail.
fn may_fail(what: &What, e: &api::Error, faulty: bool) -> bool {
    use api::Error as E;
    match (what, e) {
        _ if is_ambiguous(e) || is_refusal(e) => true,
        (What::Read { .. }, E::NotSupportedForLearner) => true,
        // Users, roles or the lease's keys may differ on the member that relays the leader's response.
        (What::TimeToLive { .. }, E::AuthOldRevision | E::PermissionDenied) => true,
        (What::Defragment | What::Snapshot { .. }, E::Other(text)) if text.starts_with("the disk has no room") => {
            faulty
        }
        // Defragmentation failed to write the new file, and the old file remains in use.
        (What::Defragment, E::Other(text)) => faulty && text.starts_with("backend: "),
        (What::MoveLeader, E::BadLeaderTransferee) => true,
        (What::MoveLeader, e) => e.to_string() == "etcdserver: request timed out, leader transfer took too long",
        _ => false,
    }
}

impl World {
    pub(in crate::cluster) fn check_other(
        &mut self,
        node: u64,
        asked: &Asked,
        what: &What,
        result: &Outcome,
    ) -> Result<(), String> {
        if let What::Member = what {
            return self.check_member(asked, result);
        }
        let response = match result {
            Ok(response) => response,
            Err(e) if may_fail(what, e, self.may_break(node)) => return Ok(()),
            Err(_) => return Err("unexpected error for this request".into()),
        };
        let states = asked.from..=self.history.last_index();
        Window { history: &self.history, states }.shown(&asked.who, response)?;
        match (what, response) {
            (What::KeepAlive { id, grant }, Response::LeaseKeepAlive(r)) => {
                self.check_renewal(asked, *id, *grant, r.ttl)
            }
            (What::TimeToLive { id }, Response::LeaseTimeToLive(r)) => self.check_time_to_live(asked, *id, r),
            (What::Leases, Response::LeaseLeases(r)) => {
                let mut ids: Vec<i64> = r.leases.iter().map(|lease| lease.id).collect();
                ids.sort_unstable();
                self.must_have_been(asked.from..=self.visible(node)?.index(), |model| model.lease_ids() == ids)
            }
            (What::Status, Response::Status(r)) => self.check_status(asked, self.visible(node)?.index(), r),
            (What::MoveLeader, Response::MoveLeader(_)) => {
                self.report.moves_done += 1;
                Ok(())
            }
            (What::Defragment, Response::Defragment(_)) | (What::Downgrade, Response::Downgrade(_)) => Ok(()),
            _ => Err("the response type does not match the request".into()),
        }
    }

    /// Returns whether reads or writes on the member's disk may fail because of an injected fault.
    fn may_break(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.armed || node.rotten)
    }

    /// Checks that `predicate` holds for the model at one or more of the log indexes in `states`.
    pub(in crate::cluster) fn must_have_been(
        &self,
        mut states: RangeInclusive<u64>,
        so: impl Fn(&Model) -> bool,
    ) -> Result<(), String> {
        match states.any(|index| self.history.model(index).is_some_and(|model| so(model))) {
            true => Ok(()),
            false => Err("the response matches no model state from while the request was in flight".into()),
        }
    }

    pub(in crate::cluster) fn check_renewal(
        &mut self,
        asked: &Asked,
        id: i64,
        grant: Option<(i64, u64)>,
        ttl: i64,
    ) -> Result<(), String> {
        if ttl <= 0 {
            return self.check_gone(id, grant);
        }
        if let Some((_, grant)) = grant {
            self.clocks.renewed(id, grant, asked.asked_us, self.queue.now_us());
            self.report.renewed += 1;
        }
        let states = asked.agreed..=self.history.last_index();
        self.must_have_been(states, |model| model.lease(id).is_some_and(|(granted, _)| granted == ttl))
    }

    pub(in crate::cluster) fn check_time_to_live(
        &self,
        asked: &Asked,
        id: i64,
        r: &pb::LeaseTimeToLiveResponse,
    ) -> Result<(), String> {
        if r.ttl < 0 {
            let grant = self.history.model(asked.agreed).and_then(|model| model.lease(id));
            return self.check_gone(id, grant);
        }
        let with_keys = matches!(asked.request, Request::LeaseTimeToLive(r) if r.keys);
        let mut keys = r.keys.clone();
        keys.sort_unstable();
        self.must_have_been(asked.agreed..=self.history.last_index(), |model| {
            let attached = if with_keys { model.attached(id) } else { Vec::new() };
            model.lease(id).is_some_and(|(granted, _)| granted == r.granted_ttl) && attached == keys
        })
    }

    /// Checks that a lease reported as expired or missing may really have expired or been revoked.
    fn check_gone(&self, id: i64, grant: Option<(i64, u64)>) -> Result<(), String> {
        let lives = grant.is_some() && self.history.newest().lease(id) == grant;
        match lives && !self.clocks.may_be_gone(id, self.queue.now_us()) {
            true => Err("a live lease was reported as expired".into()),
            false => Ok(()),
        }
    }

    /// Checks that a status response matches the model at the applied index that the response reports.
    pub(in crate::cluster) fn check_status(
        &self,
        asked: &Asked,
        last: u64,
        r: &pb::StatusResponse,
    ) -> Result<(), String> {
        let revision = r.header.as_ref().map_or(0, |header| header.revision);
        let complaints = r.errors.len() - usize::from(r.leader == 0);
        let downgrade = r.downgrade_info.clone().filter(|info| info.enabled).map(|info| info.target_version);
        if !(asked.from..=last.min(r.raft_index)).contains(&r.raft_applied_index) {
            return Err(format!("reported applied index is out of range: it was {} at request time and is {last} now", asked.from));
        }
        self.must_have_been(r.raft_applied_index..=r.raft_applied_index, |model| {
            (model.revision, model.alarms.len(), &model.downgrade) == (revision, complaints, &downgrade)
        })
    }
}
