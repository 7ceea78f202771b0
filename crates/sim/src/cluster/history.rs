//! The cluster's committed log, with the model state after each entry.
//!
//! The first member to apply an index defines its entry, and every other member must apply the same entry. Responses, reads, states and watch events are compared with the model at the exact index, so no search is needed.

use super::Report;
use crate::model::{Claim, Model};
use crate::ops::{self, Op};
use crate::verdict::Outcome;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, Entry, EntryKind};
use bytes::Bytes;
use pb::compare::{CompareResult, TargetUnion};
use pb::request_op::Request as TxnOp;
use prost::Message as _;
use server::{Request, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Maximum number of membership changes that a leader may not have applied when it commits an entry.
///
/// Raft's rules allow one: a change is proposed only after the previous one is applied, and a member with a committed but unapplied change does not campaign. Peer URL updates also count as changes.
const UNAPPLIED_CHANGES_MAX: usize = 2;

/// An entry that a member applied.
#[derive(Debug)]
pub struct Committed {
    pub entry: Entry,
    /// The request ID, or 0 for raft's internal entries and membership changes.
    pub id: u64,
    pub op: Option<Op>,
    /// The user and auth revision in the request header.
    pub claim: Claim,
    /// The result of applying the request to the model.
    pub outcome: Option<Outcome>,
    /// The model's result if the entry is a membership change.
    pub changed: Option<Result<(), api::Error>>,
    /// The client response that was matched to this entry, if any.
    pub answer: Option<Answered>,
}

/// The response to a write, with the data needed to find its log entry.
#[derive(Debug)]
pub struct Answered {
    pub range: std::ops::RangeInclusive<u64>,
    /// The member that received the write. Its request IDs start with the low 16 bits of its member ID.
    pub member: u64,
    pub op: Op,
    pub outcome: Outcome,
    /// The user and auth revision pairs that the entry may carry.
    pub claims: Vec<Claim>,
}

/// The committed log, starting at index 1.
#[derive(Debug)]
pub struct History {
    log: Vec<Committed>,
    /// The model state at each log index, starting at 0.
    models: Vec<Rc<Model>>,
    /// IDs of applied requests, used to detect a request that is applied twice.
    ids: BTreeSet<u64>,
    /// Number of requests with each tag that may still be applied: those sent, minus those applied or reported as not proposed.
    open: BTreeMap<Mark, u64>,
    /// Revisions for which a client has requested a compaction.
    compactions: BTreeSet<i64>,
    /// Fingerprint of the unmodeled state at each index, as reported by the first member to reach it.
    prints: BTreeMap<u64, String>,
    /// Index of the latest membership change.
    changed_at: u64,
    /// Number of lease checkpoints that recorded a remaining TTL.
    lease_checkpoints: u64,
}

impl Default for History {
    fn default() -> Self {
        History {
            log: Vec::new(),
            models: vec![Rc::default()],
            ids: BTreeSet::new(),
            open: BTreeMap::new(),
            compactions: BTreeSet::new(),
            prints: BTreeMap::new(),
            changed_at: 0,
            lease_checkpoints: 0,
        }
    }
}

impl History {
    pub fn last_index(&self) -> u64 {
        self.log.len() as u64
    }

    /// Returns the index of the latest membership change.
    pub fn changed_at(&self) -> u64 {
        self.changed_at
    }

    pub fn newest(&self) -> &Rc<Model> {
        self.models.last().expect("the initial state always exists")
    }

    /// Returns the model state after the entry at `index`.
    pub fn model(&self, index: u64) -> Option<&Rc<Model>> {
        self.models.get(usize::try_from(index).ok()?)
    }

    pub fn at(&self, index: u64) -> Option<&Committed> {
        self.log.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// Records that a member applied `entry`, and returns true if it is the first member to do so.
    ///
    /// # Errors
    /// Fails if another member applied a different entry at this index, or the request was already applied.
    pub fn applied(&mut self, entry: &Entry) -> Result<bool, String> {
        if let Some(known) = self.at(entry.index) {
            return match known.entry == *entry {
                true => Ok(false),
                false => Err(format!("state machine safety violated: applied {entry:?} instead of {:?}", known.entry)),
            };
        }
        if entry.index != self.last_index() + 1 {
            return Err(format!("{entry:?} was applied out of order; the last applied index is {}", self.last_index()));
        }
        let Decoded { id, claim, op, cluster_version, lease_checkpoints } = decode(entry)?;
        self.lease_checkpoints += lease_checkpoints;
        if id != 0 && !self.ids.insert(id) {
            return Err(format!("the request {id:x} is applied a second time, by {entry:?}"));
        }
        if let Some(op) = &op {
            self.close(op)?;
        }
        if entry.kind != EntryKind::Normal {
            self.changed_at = entry.index;
        }
        let mut model = Model::clone(self.newest());
        if cluster_version.is_some() {
            model.cluster_version = cluster_version;
        }
        let outcome = op.as_ref().map(|op| model.apply_as(op, &claim, entry.index));
        let changed = match entry.kind {
            EntryKind::ConfChange => {
                let change = ConfChange::decode(entry.data.clone()).map_err(|e| format!("{entry:?}: {e:?}"))?;
                Some(Rc::make_mut(&mut model.members).apply(&change))
            }
            EntryKind::Normal | EntryKind::ConfChangeV2 => None,
        };
        self.models.push(Rc::new(model));
        self.log.push(Committed { entry: entry.clone(), id, op, claim, outcome, changed, answer: None });
        Ok(true)
    }

    /// Adds the statistics derived from the log to `report`.
    pub fn sum_up(&self, report: &mut Report) {
        report.lease_checkpoints = self.lease_checkpoints;
        for ((committed, before), model) in self.log.iter().zip(&self.models).zip(&self.models[1..]) {
            let ok = committed.outcome.as_ref().is_some_and(Result::is_ok);
            report.lowered += u64::from(model.cluster_version < before.cluster_version);
            report.raised +=
                u64::from(before.cluster_version.is_some() && model.cluster_version > before.cluster_version);
            report.downgrades += u64::from(model.downgrade.is_some() && before.downgrade.is_none());
            report.auth_changes += u64::from(model.auth.revision > before.auth.revision);
            report.auth_enabled += u64::from(model.auth.enabled && !before.auth.enabled);
            match committed.outcome {
                Some(Err(api::Error::PermissionDenied | api::Error::UserEmpty)) => report.forbidden_at_apply += 1,
                Some(Err(api::Error::AuthOldRevision)) => report.outdated += 1,
                Some(Err(api::Error::Corrupt)) => report.refused_as_corrupt += 1,
                _ => {}
            }
            match &committed.op {
                Some(Op::Txn(r)) => {
                    report.failed_txns += u64::from(!ok);
                    report.compacted_txns += u64::from(committed.outcome == Some(Err(api::Error::Compacted)));
                    report.future_txns += u64::from(committed.outcome == Some(Err(api::Error::FutureRev)));
                    report.swaps += u64::from(has_swapped(r, committed.outcome.as_ref()));
                    report.rewritten += u64::from(model.revision > before.revision && rewrites(model));
                    report.nested_txns += u64::from(ops::is_nested(r));
                }
                Some(Op::Compact(r)) if ok => {
                    report.compactions += 1;
                    report.own_compactions += u64::from(!self.compactions.contains(&r.revision));
                    let deletes = model.happenings(r.revision).iter().any(|h| h.delete);
                    report.compacted_deletes += u64::from(deletes);
                }
                Some(Op::Alarm(r)) if r.action == pb::alarm_request::AlarmAction::Activate as i32 => report.alarms += 1,
                _ => {}
            }
        }
    }

    /// Records that a client sent `op`.
    pub fn asked(&mut self, op: &Op) {
        if let Op::Compact(r) = op {
            self.compactions.insert(r.revision);
        }
        marks(op).into_iter().for_each(|mark| *self.open.entry(mark).or_default() += 1);
    }

    /// Records that `op` was reported to its client as not proposed.
    ///
    /// # Errors
    /// Fails if the operation was applied anyway.
    pub fn refuse(&mut self, op: &Op) -> Result<(), String> {
        self.close(op)
    }

    /// Decrements the outstanding count of each tag of `op`. Unknown tags, such as server-chosen lease IDs, are ignored.
    fn close(&mut self, op: &Op) -> Result<(), String> {
        for mark in marks(op) {
            match self.open.get_mut(&mark) {
                Some(0) => return Err(format!("request was applied but reported as not proposed: {op:?}")),
                Some(left) => *left -= 1,
                None => {}
            }
        }
        Ok(())
    }

    /// Returns the voter sets that may have committed the entry at `index`, newest first. The first `initial_members` log entries bootstrap the cluster.
    pub fn electorates(&self, index: u64, founders: u64) -> Vec<Vec<u64>> {
        let is_change = |at: &u64| self.at(*at).is_some_and(|committed| committed.changed.is_some());
        let changes = (founders + 1..=index).rev().filter(is_change).take(UNAPPLIED_CHANGES_MAX);
        let states = std::iter::once(index).chain(changes.map(|at| at - 1));
        states.filter_map(|at| self.model(at)).map(|model| model.members.voters()).collect()
    }

    /// Checks that members agree on the `fingerprint` of their unmodeled state at `index`.
    ///
    /// # Errors
    /// Fails if a different fingerprint was reported earlier.
    pub fn agree(&mut self, index: u64, print: String) -> Result<(), String> {
        let known = self.prints.entry(index).or_insert_with(|| print.clone());
        match *known == print {
            true => Ok(()),
            false => Err(format!("members disagree after entry {index}: {known} versus {print}")),
        }
    }

    /// Returns whether a membership change at or after index `from` had this outcome and, if it succeeded, resulted in `members`.
    pub fn changed_to(&self, from: u64, outcome: &Result<(), api::Error>, members: &[pb::Member]) -> bool {
        let changes = (from..=self.last_index())
            .filter(|index| self.at(*index).is_some_and(|committed| committed.changed.as_ref() == Some(outcome)));
        changes.filter_map(|index| self.model(index)).any(|model| outcome.is_err() || model.members.are(members))
    }

    /// Matches a write response to a log entry that has no response yet, and returns its index. With two identical requests, the earlier response may have been matched to the wrong entry; it is then reassigned.
    pub fn claim(&mut self, answer: Answered) -> Option<u64> {
        if let Some(free) = self.free_for(&answer) {
            return self.settle(free, answer);
        }
        let taken = answer.range.clone().filter(|index| self.suits(*index, &answer));
        let (index, other) = taken.into_iter().find_map(|index| {
            let former = self.at(index)?.answer.as_ref()?;
            Some((index, self.free_for(former)?))
        })?;
        let former = self.log[index as usize - 1].answer.take()?;
        self.settle(other, former)?;
        self.settle(index, answer)
    }

    fn suits(&self, index: u64, answer: &Answered) -> bool {
        self.at(index).is_some_and(|found| {
            found.id >> 48 == answer.member & 0xffff
                && found.op.as_ref().is_some_and(|op| is_asked(op, &answer.op))
                && found.outcome.as_ref() == Some(&answer.outcome)
                && answer.claims.contains(&found.claim)
        })
    }

    fn free_for(&self, answer: &Answered) -> Option<u64> {
        answer
            .range
            .clone()
            .find(|index| self.at(*index).is_some_and(|found| found.answer.is_none()) && self.suits(*index, answer))
    }

    fn settle(&mut self, index: u64, answer: Answered) -> Option<u64> {
        self.log.get_mut((index as usize).checked_sub(1)?)?.answer = Some(answer);
        Some(index)
    }
}

/// Returns whether the transaction compared a value for equality and succeeded.
fn has_swapped(r: &pb::TxnRequest, outcome: Option<&Outcome>) -> bool {
    let is_value = |c: &pb::Compare| matches!(c.target_union, Some(TargetUnion::Value(_)));
    let expects = r.compare.iter().any(|c| is_value(c) && c.result() == CompareResult::Equal);
    expects && matches!(outcome, Some(Ok(Response::Txn(r))) if r.succeeded)
}

/// Returns whether the latest revision changes the same key twice.
fn rewrites(model: &Model) -> bool {
    let happened = model.happenings(model.revision);
    happened.iter().map(|h| &h.kv.key).collect::<BTreeSet<_>>().len() < happened.len()
}

/// A part of a request by which the request is recognized in the log.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Mark {
    /// The value of a put, which is unique to one request.
    Value(Bytes),
    /// The ID in a lease grant, which several requests may share.
    Lease(i64),
}

fn marks(op: &Op) -> BTreeSet<Mark> {
    match op {
        Op::Put(r) => value(r).into_iter().collect(),
        Op::Txn(r) => values(r),
        Op::Grant { id, .. } if *id != 0 => BTreeSet::from([Mark::Lease(*id)]),
        _ => BTreeSet::new(),
    }
}

fn value(r: &pb::PutRequest) -> Option<Mark> {
    (!r.value.is_empty()).then(|| Mark::Value(r.value.clone()))
}

/// Returns the values of all puts in a transaction, in both branches.
fn values(r: &pb::TxnRequest) -> BTreeSet<Mark> {
    let of = |op: &pb::RequestOp| match &op.request {
        Some(TxnOp::RequestPut(r)) => value(r).into_iter().collect(),
        Some(TxnOp::RequestTxn(r)) => values(r),
        Some(TxnOp::RequestRange(_) | TxnOp::RequestDeleteRange(_)) | None => BTreeSet::new(),
    };
    r.success.iter().chain(&r.failure).flat_map(of).collect()
}

/// Returns whether the logged `op` is the `requested` one. A grant with ID 0 matches any lease ID, because the member chooses it.
fn is_asked(op: &Op, asked: &Op) -> bool {
    let same_ttl = matches!((op, asked), (Op::Grant { ttl, .. }, Op::Grant { id: 0, ttl: asked }) if ttl == asked);
    same_ttl || op == asked
}

/// The request decoded from a log entry.
#[derive(Default)]
struct Decoded {
    id: u64,
    claim: Claim,
    /// The operation to apply to the model, if the request is modeled.
    op: Option<Op>,
    cluster_version: Option<String>,
    lease_checkpoints: u64,
}

fn decode(entry: &Entry) -> Result<Decoded, String> {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return Ok(Decoded::default());
    }
    let r = pb::InternalRaftRequest::decode(entry.data.clone()).map_err(|e| format!("{entry:?}: {e}"))?;
    let header = r.header.clone().unwrap_or_default();
    let id = if header.id == 0 { r.id } else { header.id };
    let claim = Claim { user: header.username, revision: header.auth_revision };
    let checkpoints = r.lease_checkpoint.unwrap_or_default().checkpoints;
    let lease_checkpoints = checkpoints.iter().filter(|checkpoint| checkpoint.remaining_ttl > 0).count() as u64;
    let op = r
        .put
        .map(Op::Put)
        .or(r.delete_range.map(Op::Delete))
        .or(r.txn.map(Op::Txn))
        .or(r.compaction.map(Op::Compact))
        .or(r.lease_grant.map(|g| Op::Grant { id: g.id, ttl: g.ttl }))
        .or(r.lease_revoke.map(|r| Op::Revoke { id: r.id }))
        .or(r.alarm.map(Op::Alarm));
    let auth = r
        .authenticate
        .map(Request::AssignToken)
        .or(r.auth_enable.map(Request::AuthEnable))
        .or(r.auth_disable.map(Request::AuthDisable))
        .or(r.auth_status.map(Request::AuthStatus))
        .or(r.auth_user_add.map(Request::UserAdd))
        .or(r.auth_user_get.map(Request::UserGet))
        .or(r.auth_user_list.map(Request::UserList))
        .or(r.auth_user_delete.map(Request::UserDelete))
        .or(r.auth_user_change_password.map(Request::UserChangePassword))
        .or(r.auth_user_grant_role.map(Request::UserGrantRole))
        .or(r.auth_user_revoke_role.map(Request::UserRevokeRole))
        .or(r.auth_role_add.map(Request::RoleAdd))
        .or(r.auth_role_get.map(Request::RoleGet))
        .or(r.auth_role_list.map(Request::RoleList))
        .or(r.auth_role_delete.map(Request::RoleDelete))
        .or(r.auth_role_grant_permission.map(Request::RoleGrantPermission))
        .or(r.auth_role_revoke_permission.map(Request::RoleRevokePermission));
    let downgrade = r.downgrade_info_set.map(|r| {
        use pb::downgrade_request::DowngradeAction;
        let action = if r.enabled { DowngradeAction::Enable } else { DowngradeAction::Cancel };
        Op::Downgrade(pb::DowngradeRequest { action: action as i32, version: r.ver })
    });
    let op = op.or(auth.map(|request| Op::Auth(Box::new(request)))).or(downgrade);
    Ok(Decoded { id, claim, op, cluster_version: r.cluster_version_set.map(|r| r.ver), lease_checkpoints })
}
