//! Verifies a single member by searching for an execution of the model that explains the observed
//! responses and state.
//!
//! Operations enter the log in the order they were sent. Revocations of expired leases follow the
//! operations sent before the tick that proposed them. After a step, all pending operations have
//! been applied; after a crash, some prefix has.
//!
//! Responses leave two things open: whether the quota rejected an operation before or after it took
//! effect, and whether an operation that timed out was applied. The published changes decide both.

use crate::lease_clocks::LeaseClocks;
use crate::model::{Auth, KeyEvent, Model, User, normalize};
use crate::ops::Op;
use api::pb::{authpb, etcdserverpb as pb};
use api::{LeaseId, Revision};
use member::Response;
use std::collections::BTreeMap;
use store::{Applied, Change, Event, Prev};

pub type Outcome = Result<Response, api::Error>;

/// An operation that was sent but not yet verified, with its response if one has arrived.
#[derive(Clone, Debug)]
pub struct PendingOp {
    pub call_id: u64,
    pub op: Op,
    pub sent_ms: u64,
    /// Whether both the disk and the last WAL segment were full, apart from the reserve for the
    /// member's internal entries.
    pub wal_full: bool,
    pub reply: Option<Outcome>,
}

/// The observed state of the member, and the conditions under which it ran.
pub struct Observation<'a> {
    pub applied: &'a Applied,
    /// The published changes by revision. Only compacted revisions may be missing.
    pub changes: BTreeMap<i64, Change>,
    pub clocks: &'a LeaseClocks,
    pub now_ms: u64,
    pub quota: bool,
    /// Whether a full-disk fault was injected.
    pub disk_full: bool,
    /// Whether proposals may be rejected because too many changes are unflushed.
    pub backpressure: bool,
    /// Whether the member crashed, in which case trailing unacknowledged operations may be missing.
    pub crashed: bool,
    pub member_id: u64,
    /// The member's request timeout, in milliseconds.
    pub timeout_ms: u64,
}

/// Maximum number of rejected candidate executions that `find_execution` describes when none
/// matches the member's state.
const REASONS_MAX: usize = 4;

struct Search<'a> {
    observed: &'a Observation<'a>,
    pending: &'a [PendingOp],
    /// The reasons why the first few candidate executions were rejected.
    reasons: Vec<String>,
}

/// One candidate explanation of the member's behavior: the model state after assuming that each
/// operation so far was either applied or rejected.
#[derive(Clone)]
struct Execution {
    model: Model,
    /// Whether an operation exceeded the quota when it was applied, so that the NOSPACE alarm
    /// follows it.
    late_alarm: bool,
}

/// Finds an execution that matches `observed`. Returns the resulting model and the number of
/// `pending` operations that it includes.
///
/// # Errors
/// If no execution matches, describes why the candidates were rejected.
pub fn find_execution(
    model: &Model,
    pending: &[PendingOp],
    observed: &Observation<'_>,
) -> Result<(Model, usize), String> {
    let mut search = Search { observed, pending, reasons: Vec::new() };
    let execution = Execution { model: model.clone(), late_alarm: false };

    match search.explore(execution, 0) {
        Some(found) => Ok(found),
        None => Err(search.reasons.join("; or: ")),
    }
}

impl Search<'_> {
    fn explore(&mut self, execution: Execution, position: usize) -> Option<(Model, usize)> {
        // Try to end the execution here. A crash may have lost the remaining operations, unless
        // one of them was acknowledged.
        let is_acknowledged = |pending: &PendingOp| matches!(pending.reply, Some(Ok(_)));
        let is_complete = position == self.pending.len();
        let may_end = is_complete
            || (self.observed.crashed && !self.pending[position..].iter().any(is_acknowledged));
        if may_end {
            match self.finish(execution.clone(), is_complete) {
                Ok(model) => return Some((model, position)),
                Err(reason) => self.fail(position, reason),
            }
        }

        // Assume that the next operation was applied.
        let pending = self.pending.get(position)?;
        match self.applied(execution.clone(), pending) {
            Ok(next) => {
                if let Some(found) = self.explore(next, position + 1) {
                    return Some(found);
                }
            }
            Err(reason) => self.fail(position, reason),
        }

        // Assume that it was rejected.
        let refused = [
            self.refused_for_space(execution.clone(), pending),
            self.refused_without_effect(execution, pending),
        ];
        refused.into_iter().flatten().find_map(|execution| self.explore(execution, position + 1))
    }

    fn fail(&mut self, position: usize, reason: String) {
        if self.reasons.len() < REASONS_MAX {
            self.reasons
                .push(format!("after {position} of {} operations: {reason}", self.pending.len()));
        }
    }

    /// Applies `pending` to the candidate execution's model. Fails if the result contradicts the
    /// observed response or published events.
    fn applied(&self, mut execution: Execution, pending: &PendingOp) -> Result<Execution, String> {
        let revision_before = execution.model.revision;
        let outcome = execution.model.apply(&pending.op);
        self.check_response(pending, &outcome, &mut execution)?;

        if execution.model.revision > revision_before {
            self.check_change(&execution.model, &format!("{:?}", pending.op))?;
        }

        Ok(execution)
    }

    fn check_response(
        &self,
        pending: &PendingOp,
        outcome: &Outcome,
        execution: &mut Execution,
    ) -> Result<(), String> {
        // A physical compaction responds only after it has deleted the old revisions.
        let is_physical = matches!(&pending.op, Op::Compact(r) if r.physical);
        let mut reply = match &pending.reply {
            None if self.observed.crashed || is_physical => return Ok(()),
            None => {
                return Err(format!(
                    "request {} {:?} got no response",
                    pending.call_id, pending.op
                ));
            }
            Some(reply) => reply.clone(),
        };

        if reply == Err(api::Error::Timeout)
            && self.observed.now_ms >= pending.sent_ms + self.observed.timeout_ms
        {
            return Ok(());
        }

        // An operation that exceeds the quota when it is applied takes effect, but still fails.
        let may_exceed_quota = self.observed.quota && pending.op.uses_quota() && outcome.is_ok();
        if may_exceed_quota && reply == Err(api::Error::NoSpace) {
            execution.late_alarm = true;
            return Ok(());
        }

        if let Ok(response) = &mut reply {
            normalize(response);
        }
        if reply != *outcome {
            return Err(format!(
                "request {} {:?} returned {reply:?}, expected {outcome:?}",
                pending.call_id, pending.op
            ));
        }

        Ok(())
    }

    /// Returns the candidate execution in which the quota check rejected `pending` and raised a
    /// NOSPACE alarm, or `None` if that cannot have happened.
    fn refused_for_space(
        &self,
        mut execution: Execution,
        pending: &PendingOp,
    ) -> Option<Execution> {
        let reply_fits =
            matches!(pending.reply, None | Some(Err(api::Error::NoSpace | api::Error::Timeout)));
        if !self.observed.quota || !pending.op.uses_quota() || !reply_fits {
            return None;
        }

        execution.model.alarms.insert(self.nospace());
        Some(execution)
    }

    /// Returns `execution` unchanged if `pending` may have been rejected without effect, because of
    /// a full WAL, backpressure or an invalid request. Returns `None` otherwise.
    fn refused_without_effect(
        &self,
        execution: Execution,
        pending: &PendingOp,
    ) -> Option<Execution> {
        // On a full disk, operations exempt from the quota, such as deletes, may still use a
        // reserved part of the last WAL segment. They are rejected only once that is full too.
        let is_full = self.observed.disk_full && (pending.op.uses_quota() || pending.wal_full);

        let is_possible = match &pending.reply {
            None => self.observed.crashed && (is_full || self.observed.backpressure),
            Some(Err(api::Error::NoSpace)) => is_full,
            Some(Err(api::Error::RequestTooManyRequests)) => self.observed.backpressure,
            Some(Err(e)) => pending.op.is_refused_with(e),
            Some(Ok(_)) => false,
        };

        is_possible.then_some(execution)
    }

    fn nospace(&self) -> (u64, i32) {
        (self.observed.member_id, pb::AlarmType::Nospace as i32)
    }

    /// Checks that the member published exactly the events of the model's latest revision.
    fn check_change(&self, model: &Model, description: &str) -> Result<(), String> {
        let revision = model.revision;
        if revision > self.observed.applied.revision().0 {
            return Err(format!(
                "{description} creates revision {revision}, but the member is at {}",
                self.observed.applied.revision()
            ));
        }

        if self.observed.crashed && revision <= self.observed.applied.compact_revision().0 {
            // A revision recovered after a crash may already be compacted, so its events cannot be
            // compared.
            return Ok(());
        }

        let Some(change) = self.observed.changes.get(&revision) else {
            return Err(format!(
                "{description} creates revision {revision}, which was not published"
            ));
        };

        let expected = model.events(revision);
        let mut pairs = change.events.iter().zip(expected);
        let events_match = change.events.len() == expected.len()
            && pairs.all(|(event, expected_event)| is_same(event, expected_event));
        if !events_match {
            return Err(format!(
                "{description} should produce {expected:?}, but {change:?} was published"
            ));
        }

        Ok(())
    }

    /// Checks that the candidate execution's model equals the member's state. If `all` pending
    /// operations are accounted for, first explains any further revisions and missing leases as
    /// lease expiries.
    fn finish(&self, mut execution: Execution, all: bool) -> Result<Model, String> {
        let applied = self.observed.applied;

        if all {
            while Revision(execution.model.revision) < applied.revision() {
                execution.model = self.expire_next(&execution.model)?;
            }

            // The expiry of a lease without keys creates no revision.
            for id in execution.model.lease_ids() {
                let is_gone = applied.lease(LeaseId(id)).is_none();
                if is_gone && execution.model.attached_keys(id).is_empty() {
                    execution.model = self.expire(&execution.model, id)?;
                }
            }
        }

        if execution.late_alarm {
            execution.model.alarms.insert(self.nospace());
        }

        if self.observed.crashed && self.observed.quota {
            // The alarm raised by an operation that exceeded the quota may or may not have survived
            // the crash.
            let has_alarm = applied
                .alarms()
                .iter()
                .any(|alarm| (alarm.member_id, alarm.alarm) == self.nospace());
            if has_alarm {
                execution.model.alarms.insert(self.nospace());
            }
        }

        compare(&execution.model, applied)?;
        Ok(execution.model)
    }

    fn expire_next(&self, model: &Model) -> Result<Model, String> {
        let mut reason =
            format!("revision {} was published, but no request explains it", model.revision + 1);

        for id in model.lease_ids().into_iter().filter(|id| !model.attached_keys(*id).is_empty()) {
            let candidate = self.expire(model, id).and_then(|next| {
                self.check_change(&next, "an expiry")?;
                Ok(next)
            });
            match candidate {
                Ok(next) => return Ok(next),
                Err(e) => reason = format!("{reason}; lease {id}: {e}"),
            }
        }

        Err(reason)
    }

    fn expire(&self, model: &Model, id: i64) -> Result<Model, String> {
        if !self.observed.clocks.may_expire(id, self.observed.now_ms) {
            let left = self.observed.clocks.ttl_bounds(id, self.observed.now_ms);
            return Err(format!("lease {id} would be revoked early: {left:?} seconds are left"));
        }

        let mut next = model.clone();
        next.apply(&Op::Revoke { id }).map_err(|e| e.to_string())?;
        Ok(next)
    }
}

fn is_same(event: &Event, expected_event: &KeyEvent) -> bool {
    let prev_matches = match event.prev() {
        Prev::Unknown => true,
        Prev::Stored(value) => {
            expected_event.prev.as_ref().is_some_and(|kv| kv.mod_revision == value.revision().0)
        }
        Prev::None => expected_event.prev.is_none(),
        Prev::Some(kv) => expected_event.prev.as_ref() == Some(kv),
    };
    let is_delete = matches!(event, Event::Delete { .. });

    is_delete == expected_event.delete && **event.kv() == expected_event.kv && prev_matches
}

fn text(name: &bytes::Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Compares a member's revisions, leases, alarms, auth state and keys with the model.
///
/// # Errors
/// Describes the first difference.
pub fn compare(model: &Model, applied: &Applied) -> Result<(), String> {
    let revision = applied.revision();
    let compacted = applied.compact_revision();
    if revision != Revision(model.revision) || compacted != Revision(model.compacted) {
        let expected = (model.revision, model.compacted);
        return Err(format!(
            "the member is at revision {revision} (compacted {compacted}), the model {expected:?}"
        ));
    }

    let leases: BTreeMap<_, _> =
        applied.leases().map(|(id, lease)| (id.0, (lease.ttl(), lease.keys()))).collect();
    if leases != model.leases() {
        return Err(format!("leases are {leases:?}, the model has {:?}", model.leases()));
    }

    let alarms = applied.alarms().iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect();
    if model.alarms != alarms {
        return Err(format!("alarms are {alarms:?}, the model has {:?}", model.alarms));
    }

    let auth = applied.auth();
    let user = |user: &authpb::User| {
        let no_password = user.options.is_some_and(|options| options.no_password);
        let roles = user.roles.iter().cloned().collect();
        (text(&user.name), User { password_hash: user.password.clone(), no_password, roles })
    };
    let seen = Auth {
        enabled: auth.is_enabled(),
        revision: auth.revision(),
        users: auth.users().map(user).collect(),
        roles: auth.roles().map(|role| (text(&role.name), role.key_permission.clone())).collect(),
    };
    if seen != *model.auth {
        return Err(format!("users and roles are {seen:?}, the model has {:?}", model.auth));
    }

    let everything =
        pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let range = applied.range(&everything).map_err(|e| e.to_string())?;
    let mut seen = Response::Range(range);
    normalize(&mut seen);
    if seen != Response::Range(model.range_all()) {
        return Err(format!("the state is {seen:?}, the model has {:?}", model.range_all()));
    }

    Ok(())
}
