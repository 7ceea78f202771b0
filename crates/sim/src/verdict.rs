//! Verifies a single member by searching for an execution of the model that explains the observed responses and state.
//!
//! Operations enter the log in the order they were sent. Revocations of expired leases follow the operations sent before the tick that proposed them. After a step, all pending operations have been applied; after a crash, some prefix has.
//!
//! Responses leave two things open: whether the quota rejected an operation before or after it took effect, and whether an operation that timed out was applied. The published changes decide both.

use crate::clocks::Clocks;
use crate::model::{Auth, Happening, Model, User, plain};
use crate::ops::Op;
use api::pb::{authpb, etcdserverpb as pb};
use server::Response;
use std::collections::BTreeMap;
use store::{Applied, Change, Event, Prev};

pub type Outcome = Result<Response, api::Error>;

/// An operation that was sent but not yet verified, with its response if one has arrived.
#[derive(Clone, Debug)]
pub struct Asked {
    pub ticket: u64,
    pub op: Op,
    pub asked_ms: u64,
    /// Whether both the disk and the last WAL segment were full, apart from the reserve for the member's internal entries.
    pub log_full: bool,
    pub reply: Option<Outcome>,
}

/// The observed state of the member, and the conditions under which it ran.
pub struct Evidence<'a> {
    pub applied: &'a Applied,
    /// The published changes by revision. Only compacted revisions may be missing.
    pub changes: BTreeMap<i64, Change>,
    pub clocks: &'a Clocks,
    pub now_ms: u64,
    pub quota: bool,
    /// Whether a full-disk fault was injected.
    pub full: bool,
    /// Whether proposals may be rejected because too many changes are unflushed.
    pub lagging: bool,
    /// Whether the member crashed, in which case trailing unacknowledged operations may be missing.
    pub crashed: bool,
    pub member_id: u64,
    /// The member's request timeout, in milliseconds.
    pub timeout_ms: u64,
}

/// Maximum number of rejected executions to describe in an error.
const WHYS_MAX: usize = 4;

struct Search<'a> {
    evidence: &'a Evidence<'a>,
    asked: &'a [Asked],
    /// The reasons why the first few candidate executions were rejected.
    whys: Vec<String>,
}

/// The state of a partial candidate execution.
#[derive(Clone)]
struct Course {
    model: Model,
    /// Whether an operation exceeded the quota when it was applied, so that the NOSPACE alarm follows it.
    late_alarm: bool,
}

/// Finds an execution that matches `observed`. Returns the resulting model and the number of `pending` operations that it includes.
///
/// # Errors
/// If no execution matches, describes why the candidates were rejected.
pub fn explain(model: &Model, asked: &[Asked], evidence: &Evidence<'_>) -> Result<(Model, usize), String> {
    let mut search = Search { evidence, asked, whys: Vec::new() };
    let course = Course { model: model.clone(), late_alarm: false };
    match search.follow(course, 0) {
        Some(found) => Ok(found),
        None => Err(search.whys.join("; or: ")),
    }
}

impl Search<'_> {
    fn follow(&mut self, course: Course, at: usize) -> Option<(Model, usize)> {
        let told = |a: &Asked| matches!(a.reply, Some(Ok(_)));
        if at == self.asked.len() || self.evidence.crashed && !self.asked[at..].iter().any(told) {
            match self.finish(course.clone(), at == self.asked.len()) {
                Ok(model) => return Some((model, at)),
                Err(why) => self.fail(at, why),
            }
        }
        let asked = self.asked.get(at)?;
        match self.applied(course.clone(), asked) {
            Ok(next) => {
                if let Some(found) = self.follow(next, at + 1) {
                    return Some(found);
                }
            }
            Err(why) => self.fail(at, why),
        }
        let refused = [self.refused_for_space(course.clone(), asked), self.refused_without_effect(course, asked)];
        refused.into_iter().flatten().find_map(|course| self.follow(course, at + 1))
    }

    fn fail(&mut self, at: usize, why: String) {
        if self.whys.len() < WHYS_MAX {
            self.whys.push(format!("after {at} of {} operations: {why}", self.asked.len()));
        }
    }

    /// Extends the execution, assuming that the operation was applied.
    fn applied(&self, mut course: Course, asked: &Asked) -> Result<Course, String> {
        let before = course.model.revision;
        let outcome = course.model.apply(&asked.op);
        self.check_answer(asked, &outcome, &mut course)?;
        if course.model.revision > before {
            self.check_change(&course.model, &format!("{:?}", asked.op))?;
        }
        Ok(course)
    }

    fn check_answer(&self, asked: &Asked, outcome: &Outcome, course: &mut Course) -> Result<(), String> {
        let physical = matches!(&asked.op, Op::Compact(r) if r.physical);
        let mut reply = match &asked.reply {
            None if self.evidence.crashed || physical => return Ok(()),
            None => return Err(format!("request {} {:?} got no response", asked.ticket, asked.op)),
            Some(reply) => reply.clone(),
        };
        if reply == Err(api::Error::Timeout) && self.evidence.now_ms >= asked.asked_ms + self.evidence.timeout_ms {
            return Ok(());
        }
        let over_quota = self.evidence.quota && asked.op.costs() && outcome.is_ok();
        if over_quota && reply == Err(api::Error::NoSpace) {
            course.late_alarm = true;
            return Ok(());
        }
        if let Ok(response) = &mut reply {
            plain(response);
        }
        match reply == *outcome {
            true => Ok(()),
            false => Err(format!("request {} {:?} returned {reply:?}, expected {outcome:?}", asked.ticket, asked.op)),
        }
    }

    /// Extends the execution, assuming that the quota check rejected the operation and a NOSPACE alarm was proposed instead.
    fn refused_for_space(&self, mut course: Course, asked: &Asked) -> Option<Course> {
        let answered = matches!(asked.reply, None | Some(Err(api::Error::NoSpace | api::Error::Timeout)));
        if !self.evidence.quota || !asked.op.costs() || !answered {
            return None;
        }
        course.model.alarms.insert(self.nospace());
        Some(course)
    }

    /// Extends the execution, assuming that the operation was rejected without effect: because of a full WAL, backpressure or an invalid request.
    fn refused_without_effect(&self, course: Course, asked: &Asked) -> Option<Course> {
        // Operations that the quota does not count may use a reserved part of the last WAL segment.
        let full = self.evidence.full && (asked.op.costs() || asked.log_full);
        let possible = match &asked.reply {
            None => self.evidence.crashed && (full || self.evidence.lagging),
            Some(Err(api::Error::NoSpace)) => full,
            Some(Err(api::Error::RequestTooManyRequests)) => self.evidence.lagging,
            Some(Err(e)) => asked.op.is_refused_with(e),
            Some(Ok(_)) => false,
        };
        possible.then_some(course)
    }

    fn nospace(&self) -> (u64, i32) {
        (self.evidence.member_id, pb::AlarmType::Nospace as i32)
    }

    /// Checks that the member published exactly the events of the model's latest revision.
    fn check_change(&self, model: &Model, what: &str) -> Result<(), String> {
        let revision = model.revision;
        if revision > self.evidence.applied.revision() {
            return Err(format!(
                "{what} creates revision {revision}, but the member is at {}",
                self.evidence.applied.revision()
            ));
        }
        if self.evidence.crashed && revision <= self.evidence.applied.compact_revision() {
            // A revision recovered after a crash may already be compacted, so its events cannot be compared.
            return Ok(());
        }
        let Some(change) = self.evidence.changes.get(&revision) else {
            return Err(format!("{what} creates revision {revision}, which was not published"));
        };
        let happened = model.happenings(revision);
        let same = change.events.len() == happened.len()
            && change.events.iter().zip(happened).all(|(event, happening)| is_same(event, happening));
        match same {
            true => Ok(()),
            false => Err(format!("{what} should produce {happened:?}, but {change:?} was published")),
        }
    }

    /// Attributes any remaining changes to lease expiry, then checks that the model equals the member's state.
    fn finish(&self, mut course: Course, all: bool) -> Result<Model, String> {
        let applied = self.evidence.applied;
        if all {
            while course.model.revision < applied.revision() {
                course.model = self.expire_next(&course.model)?;
            }
            for id in course.model.lease_ids().into_iter().filter(|id| applied.lease(*id).is_none()) {
                if course.model.attached(id).is_empty() {
                    course.model = self.expire(&course.model, id)?;
                }
            }
        }
        if course.late_alarm {
            course.model.alarms.insert(self.nospace());
        }
        if self.evidence.crashed && self.evidence.quota {
            // The alarm raised by an operation that exceeded the quota may or may not have survived the crash.
            let alarmed = applied.alarms().iter().any(|a| (a.member_id, a.alarm) == self.nospace());
            if alarmed {
                course.model.alarms.insert(self.nospace());
            }
        }
        compare(&course.model, applied)?;
        Ok(course.model)
    }

    fn expire_next(&self, model: &Model) -> Result<Model, String> {
        let mut why = format!("revision {} was published, but no request explains it", model.revision + 1);
        for id in model.lease_ids().into_iter().filter(|id| !model.attached(*id).is_empty()) {
            match self.expire(model, id).and_then(|m| self.check_change(&m, "an expiry").map(|()| m)) {
                Ok(next) => return Ok(next),
                Err(e) => why = format!("{why}; lease {id}: {e}"),
            }
        }
        Err(why)
    }

    fn expire(&self, model: &Model, id: i64) -> Result<Model, String> {
        if !self.evidence.clocks.may_expire(id, self.evidence.now_ms) {
            let left = self.evidence.clocks.left(id, self.evidence.now_ms);
            return Err(format!("lease {id} would be revoked early: {left:?} seconds are left"));
        }
        let mut next = model.clone();
        next.apply(&Op::Revoke { id }).map_err(|e| e.to_string())?;
        Ok(next)
    }
}

fn is_same(event: &Event, happening: &Happening) -> bool {
    let prev = match event.prev() {
        Prev::Unknown => true,
        Prev::None => happening.prev.is_none(),
        Prev::Some(kv) => happening.prev.as_ref() == Some(kv),
    };
    matches!(event, Event::Delete { .. }) == happening.delete && **event.kv() == happening.kv && prev
}

fn text(name: &bytes::Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Compares a member's revisions, leases, alarms, auth state and keys with the model.
///
/// # Errors
/// Describes the first difference.
pub fn compare(model: &Model, applied: &Applied) -> Result<(), String> {
    let seen = (applied.revision(), applied.compact_revision());
    if seen != (model.revision, model.compacted) {
        let expected = (model.revision, model.compacted);
        return Err(format!("the member is at revision {} (compacted {}), the model {expected:?}", seen.0, seen.1));
    }
    let leases: BTreeMap<_, _> = applied.leases().map(|(id, l)| (id, (l.ttl(), l.keys()))).collect();
    if leases != model.leases() {
        return Err(format!("leases are {leases:?}, the model has {:?}", model.leases()));
    }
    let alarms = applied.alarms().iter().map(|a| (a.member_id, a.alarm)).collect();
    if model.alarms != alarms {
        return Err(format!("alarms are {alarms:?}, the model has {:?}", model.alarms));
    }
    let auth = applied.auth();
    let user = |user: &authpb::User| {
        let no_password = user.options.is_some_and(|options| options.no_password);
        let roles = user.roles.iter().cloned().collect();
        (text(&user.name), User { password: user.password.clone(), no_password, roles })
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
    let everything = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let mut seen = Response::Range(applied.range(&everything).map_err(|e| e.to_string())?);
    plain(&mut seen);
    match seen == Response::Range(model.everything()) {
        true => Ok(()),
        false => Err(format!("the state is {seen:?}, the model has {:?}", model.everything())),
    }
}
