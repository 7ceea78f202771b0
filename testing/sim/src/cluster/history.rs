//! The cluster's committed log, with the model state after each entry.
//!
//! The first member to apply an index defines its entry, and every other member must apply the same
//! entry. Responses, reads, states and watch events are compared with the model at the exact index,
//! so no search is needed.

use super::Report;
use crate::model::{AuthInfo, Model};
use crate::ops::{self, Op};
use crate::verify::Outcome;
use api::LogIndex;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, Entry, EntryKind};
use bytes::Bytes;
use member::{Request, Response};
use pb::compare::{CompareResult, TargetUnion};
use pb::request_op::Request as TxnOp;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Maximum number of membership changes that a leader may not have applied when it commits an
/// entry.
///
/// Raft's rules allow one: a change is proposed only after the previous one is applied, and a
/// member with a committed but unapplied change does not campaign. Peer URL updates also count as
/// changes.
const UNAPPLIED_CHANGES_MAX: usize = 2;

/// An entry that a member applied.
#[derive(Debug)]
pub struct Committed {
    pub entry: Entry,
    /// The request ID, or 0 for raft's internal entries and membership changes.
    pub id: u64,
    pub op: Option<Op>,
    /// The user and auth revision in the request header.
    pub auth_info: AuthInfo,
    /// The result of applying the request to the model.
    pub outcome: Option<Outcome>,
    /// The model's result if the entry is a membership change.
    pub conf_change_result: Option<Result<(), api::Error>>,
    /// The client response that was matched to this entry, if any.
    pub ack: Option<WriteAck>,
}

/// The response to a write, with the data needed to find its log entry.
#[derive(Debug)]
pub struct WriteAck {
    pub range: std::ops::RangeInclusive<u64>,
    /// The member that received the write. Its request IDs start with the low 16 bits of its member
    /// ID.
    pub member: u64,
    pub op: Op,
    pub outcome: Outcome,
    /// The user and auth revision pairs that the entry may carry.
    pub auth_infos: Vec<AuthInfo>,
}

/// The committed log, starting at index 1.
#[derive(Debug)]
pub struct History {
    log: Vec<Committed>,
    /// The model state at each log index, starting at 0.
    models: Vec<Rc<Model>>,
    /// IDs of applied requests, used to detect a request that is applied twice.
    ids: BTreeSet<u64>,
    /// For each `Tag` (a put value or lease ID that identifies a request), the number of requests
    /// that may still be applied: those sent, minus those applied or reported as not proposed.
    outstanding: BTreeMap<Tag, u64>,
    /// Revisions for which a client has requested a compaction.
    compactions: BTreeSet<i64>,
    /// The member list, cluster version and downgrade status at each log index, as text from the
    /// first member to reach that index. All other members must report the same text.
    fingerprints: BTreeMap<u64, String>,
    /// Index of the latest membership change.
    last_conf_change: u64,
    /// Number of lease checkpoints that recorded a remaining TTL.
    lease_checkpoints: u64,
}

impl Default for History {
    fn default() -> Self {
        History {
            log: Vec::new(),
            models: vec![Rc::default()],
            ids: BTreeSet::new(),
            outstanding: BTreeMap::new(),
            compactions: BTreeSet::new(),
            fingerprints: BTreeMap::new(),
            last_conf_change: 0,
            lease_checkpoints: 0,
        }
    }
}

/// Adds the version and auth changes between two consecutive states to `report`.
fn count_state_changes(before: &Model, after: &Model, report: &mut Report) {
    let is_version_raised =
        before.cluster_version.is_some() && after.cluster_version > before.cluster_version;
    report.versions_lowered += u64::from(after.cluster_version < before.cluster_version);
    report.versions_raised += u64::from(is_version_raised);
    report.downgrades += u64::from(after.downgrade.is_some() && before.downgrade.is_none());

    report.auth_changes += u64::from(after.auth.revision > before.auth.revision);
    report.auth_enabled += u64::from(after.auth.enabled && !before.auth.enabled);
}

impl History {
    pub fn last_index(&self) -> u64 {
        self.log.len() as u64
    }

    /// Returns the index of the latest membership change.
    pub fn last_conf_change(&self) -> u64 {
        self.last_conf_change
    }

    pub fn newest(&self) -> &Rc<Model> {
        self.models.last().expect("the initial state always exists")
    }

    /// Returns the model state after the entry at `index`.
    pub fn model(&self, index: u64) -> Option<&Rc<Model>> {
        self.models.get(usize::try_from(index).ok()?)
    }

    pub fn at(&self, index: u64) -> Option<&Committed> {
        let position = usize::try_from(index.checked_sub(1)?).ok()?;
        self.log.get(position)
    }

    /// Records that a member applied `entry`, and returns true if it is the first member to do so.
    ///
    /// # Errors
    /// Fails if another member applied a different entry at this index, or the request was already
    /// applied.
    pub fn record_applied(&mut self, entry: &Entry) -> Result<bool, String> {
        // The entry must either equal a known one, or be the next in the log.
        if let Some(known) = self.at(entry.index.0) {
            if known.entry != *entry {
                return Err(format!(
                    "state machine safety violated: applied {entry:?} instead of {:?}",
                    known.entry
                ));
            }
            return Ok(false);
        }
        if entry.index != LogIndex(self.last_index() + 1) {
            return Err(format!(
                "{entry:?} was applied out of order; the last applied index is {}",
                self.last_index()
            ));
        }

        let Decoded { id, auth_info, op, cluster_version, lease_checkpoints } = decode(entry)?;
        self.lease_checkpoints += lease_checkpoints;
        if entry.kind != EntryKind::Normal {
            self.last_conf_change = entry.index.0;
        }

        // Derive the model state after the entry.
        let mut model = Model::clone(self.newest());
        if cluster_version.is_some() {
            model.cluster_version = cluster_version;
        }
        let outcome = op.as_ref().map(|op| model.apply_as(op, &auth_info, entry.index.0));
        let conf_change_result = match entry.kind {
            EntryKind::ConfChange => {
                let change = ConfChange::decode(entry.data.clone())
                    .map_err(|e| format!("{entry:?}: {e:?}"))?;
                Some(Rc::make_mut(&mut model.members).apply(&change))
            }
            EntryKind::Normal | EntryKind::ConfChangeV2 => None,
        };

        // Track the request, which must be applied at most once. Entries without one have ID 0. An
        // entry with an old auth revision has no effect, and its request may be proposed again.
        if self.ids.contains(&id) {
            return Err(format!("the request {id:x} is applied a second time, by {entry:?}"));
        }
        if !matches!(outcome, Some(Err(api::Error::AuthOldRevision))) {
            if id != 0 {
                self.ids.insert(id);
            }
            if let Some(op) = &op {
                self.record_outcome(op)?;
            }
        }

        self.models.push(Rc::new(model));
        self.log.push(Committed {
            entry: entry.clone(),
            id,
            op,
            auth_info,
            outcome,
            conf_change_result,
            ack: None,
        });
        Ok(true)
    }

    /// Returns the ID of the request that has created `revision`.
    pub fn creator_of(&self, revision: i64) -> Option<u64> {
        let is_earlier = |committed: &Committed| {
            self.model(committed.entry.index.0).is_some_and(|model| model.revision < revision)
        };
        self.log.get(self.log.partition_point(is_earlier)).map(|committed| committed.id)
    }

    /// Adds the statistics derived from the log to `report`.
    pub fn collect_stats(&self, report: &mut Report) {
        report.lease_checkpoints = self.lease_checkpoints;

        let transitions = self.models.iter().zip(&self.models[1..]);
        for (committed, (before, after)) in self.log.iter().zip(transitions) {
            count_state_changes(before, after, report);
            self.count_request(committed, before, after, report);
        }
    }

    /// Adds a `committed` request, which led from the state `before` to `after`, to `report`.
    fn count_request(
        &self,
        committed: &Committed,
        before: &Model,
        after: &Model,
        report: &mut Report,
    ) {
        // Count it by its error.
        match committed.outcome {
            Some(Err(api::Error::PermissionDenied | api::Error::UserEmpty)) => {
                report.forbidden_at_apply += 1
            }
            Some(Err(api::Error::AuthOldRevision)) => report.old_auth_revisions += 1,
            Some(Err(api::Error::Corrupt)) => report.refused_as_corrupt += 1,
            _ => {}
        }

        // Count it by its kind.
        let is_ok = committed.outcome.as_ref().is_some_and(Result::is_ok);
        let failed_with = |error| committed.outcome == Some(Err(error));
        match &committed.op {
            Some(Op::Txn(txn)) => {
                report.failed_txns += u64::from(!is_ok);
                report.compacted_txns += u64::from(failed_with(api::Error::Compacted));
                report.future_txns += u64::from(failed_with(api::Error::FutureRev));
                report.swaps += u64::from(has_swapped(txn, committed.outcome.as_ref()));
                report.rewritten += u64::from(after.revision > before.revision && rewrites(after));
                report.nested_txns += u64::from(ops::is_nested(txn));
            }
            Some(Op::Compact(compaction)) if is_ok => {
                let is_requested = self.compactions.contains(&compaction.revision);
                let is_deletion =
                    after.events(compaction.revision).iter().any(|event| event.delete);
                report.compactions += 1;
                report.auto_compactions += u64::from(!is_requested);
                report.compacted_deletes += u64::from(is_deletion);
            }
            Some(Op::Alarm(alarm))
                if alarm.action == pb::alarm_request::AlarmAction::Activate as i32 =>
            {
                report.alarms += 1
            }
            _ => {}
        }
    }

    /// Returns the revision of the newest entry if it is a compaction that no client requested.
    pub fn unrequested_compaction(&self) -> Option<i64> {
        let Some(Op::Compact(compaction)) = &self.log.last()?.op else { return None };
        let is_requested = self.compactions.contains(&compaction.revision);
        (!is_requested).then_some(compaction.revision)
    }

    /// Records that a client sent `op`.
    pub fn record_request(&mut self, op: &Op) {
        if let Op::Compact(r) = op {
            self.compactions.insert(r.revision);
        }

        for tag in tags(op) {
            *self.outstanding.entry(tag).or_default() += 1;
        }
    }

    /// Records that `op` was reported to its client as not proposed.
    ///
    /// # Errors
    /// Fails if the operation was applied anyway.
    pub fn record_refusal(&mut self, op: &Op) -> Result<(), String> {
        self.record_outcome(op)
    }

    /// Records that `op` was applied or refused, by decrementing the `outstanding` count of each
    /// put value or lease ID in it. Fails if a count is already 0. Server-chosen lease IDs have no
    /// count and are ignored.
    fn record_outcome(&mut self, op: &Op) -> Result<(), String> {
        for tag in tags(op) {
            match self.outstanding.get_mut(&tag) {
                Some(0) => {
                    return Err(format!(
                        "request was applied but reported as not proposed: {op:?}"
                    ));
                }
                Some(left) => *left -= 1,
                None => {}
            }
        }
        Ok(())
    }

    /// Returns the voter sets that may have committed the entry at `index`, newest first. The first
    /// `initial_members` log entries bootstrap the cluster.
    pub fn voter_sets(&self, index: u64, initial_members: u64) -> Vec<Vec<u64>> {
        let is_change =
            |at: &u64| self.at(*at).is_some_and(|committed| committed.conf_change_result.is_some());
        let changes =
            (initial_members + 1..=index).rev().filter(is_change).take(UNAPPLIED_CHANGES_MAX);

        let states = std::iter::once(index).chain(changes.map(|at| at - 1));
        states.filter_map(|at| self.model(at)).map(|model| model.members.voters()).collect()
    }

    /// Checks that all members report the same `fingerprint` at `index`: a text form of their
    /// member list, cluster version and downgrade status.
    ///
    /// # Errors
    /// Fails if a different fingerprint was reported earlier.
    pub fn check_fingerprint(&mut self, index: u64, fingerprint: String) -> Result<(), String> {
        let known = self.fingerprints.entry(index).or_insert_with(|| fingerprint.clone());
        if *known != fingerprint {
            return Err(format!(
                "members disagree after entry {index}: {known} versus {fingerprint}"
            ));
        }
        Ok(())
    }

    /// Returns whether a membership change at or after index `from` had this outcome and, if it
    /// succeeded, resulted in `members`.
    pub fn has_conf_change(
        &self,
        from: u64,
        outcome: &Result<(), api::Error>,
        members: &[pb::Member],
    ) -> bool {
        let has_outcome = |index: &u64| {
            self.at(*index)
                .is_some_and(|committed| committed.conf_change_result.as_ref() == Some(outcome))
        };

        (from..=self.last_index())
            .filter(has_outcome)
            .filter_map(|index| self.model(index))
            .any(|model| outcome.is_err() || model.members.matches(members))
    }

    /// Matches a write response to a log entry that has no response yet, and returns its index.
    /// With two identical requests, the earlier response may have been matched to the wrong entry;
    /// it is then reassigned.
    pub fn match_ack(&mut self, ack: WriteAck) -> Option<u64> {
        if let Some(free) = self.find_unmatched(&ack) {
            return self.assign(free, ack);
        }

        // Find a matching entry whose response also fits another, still unmatched entry.
        let mut taken = ack.range.clone().filter(|index| self.matches_entry(*index, &ack));
        let (index, alternative) = taken.find_map(|index| {
            let former = self.at(index)?.ack.as_ref()?;
            Some((index, self.find_unmatched(former)?))
        })?;

        let former = self.log[index as usize - 1].ack.take()?;
        self.assign(alternative, former)?;
        self.assign(index, ack)
    }

    fn matches_entry(&self, index: u64, ack: &WriteAck) -> bool {
        let Some(found) = self.at(index) else { return false };

        let is_from_member = found.id >> 48 == ack.member & 0xffff;
        is_from_member
            && found.op.as_ref().is_some_and(|op| matches_request(op, &ack.op))
            && found.outcome.as_ref() == Some(&ack.outcome)
            && ack.auth_infos.contains(&found.auth_info)
    }

    fn find_unmatched(&self, ack: &WriteAck) -> Option<u64> {
        ack.range.clone().find(|index| {
            self.at(*index).is_some_and(|found| found.ack.is_none())
                && self.matches_entry(*index, ack)
        })
    }

    fn assign(&mut self, index: u64, ack: WriteAck) -> Option<u64> {
        let position = (index as usize).checked_sub(1)?;
        self.log.get_mut(position)?.ack = Some(ack);
        Some(index)
    }
}

/// Returns whether the transaction compared a value for equality and succeeded.
fn has_swapped(r: &pb::TxnRequest, outcome: Option<&Outcome>) -> bool {
    let is_value = |c: &pb::Compare| matches!(c.target_union, Some(TargetUnion::Value(_)));
    let expects_value = r.compare.iter().any(|c| is_value(c) && c.result() == CompareResult::Equal);
    expects_value && matches!(outcome, Some(Ok(Response::Txn(response))) if response.succeeded)
}

/// Returns whether the latest revision changes the same key twice.
fn rewrites(model: &Model) -> bool {
    let events = model.events(model.revision);
    let keys: BTreeSet<_> = events.iter().map(|event| &event.kv.key).collect();
    keys.len() < events.len()
}

/// A part of a request by which the request is recognized in the log.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tag {
    /// The value of a put, which is unique to one request.
    Value(Bytes),
    /// The ID in a lease grant, which several requests may share.
    Lease(i64),
}

fn tags(op: &Op) -> BTreeSet<Tag> {
    match op {
        Op::Put(r) => value(r).into_iter().collect(),
        Op::Txn(r) => values(r),
        Op::Grant { id, .. } if *id != 0 => BTreeSet::from([Tag::Lease(*id)]),
        _ => BTreeSet::new(),
    }
}

fn value(r: &pb::PutRequest) -> Option<Tag> {
    (!r.value.is_empty()).then(|| Tag::Value(r.value.clone()))
}

/// Returns the values of all puts in a transaction, in both branches.
fn values(r: &pb::TxnRequest) -> BTreeSet<Tag> {
    let values_of = |op: &pb::RequestOp| match &op.request {
        Some(TxnOp::RequestPut(r)) => value(r).into_iter().collect(),
        Some(TxnOp::RequestTxn(r)) => values(r),
        Some(TxnOp::RequestRange(_) | TxnOp::RequestDeleteRange(_)) | None => BTreeSet::new(),
    };

    r.success.iter().chain(&r.failure).flat_map(values_of).collect()
}

/// Returns whether the logged `op` is the `requested` one. A grant with ID 0 matches any lease ID,
/// because the member chooses it.
fn matches_request(op: &Op, requested: &Op) -> bool {
    match (op, requested) {
        (Op::Grant { ttl, .. }, Op::Grant { id: 0, ttl: requested_ttl }) => ttl == requested_ttl,
        _ => op == requested,
    }
}

/// The request decoded from a log entry.
#[derive(Default)]
struct Decoded {
    id: u64,
    auth_info: AuthInfo,
    /// The operation to apply to the model, if the request is modeled.
    op: Option<Op>,
    cluster_version: Option<String>,
    lease_checkpoints: u64,
}

fn decode(entry: &Entry) -> Result<Decoded, String> {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return Ok(Decoded::default());
    }

    let request = pb::InternalRaftRequest::decode(entry.data.clone())
        .map_err(|e| format!("{entry:?}: {e}"))?;
    let header = request.header.clone().unwrap_or_default();
    let id = if header.id == 0 { request.id } else { header.id };
    let auth_info = AuthInfo { user: header.username, revision: header.auth_revision };

    let checkpoints = request.lease_checkpoint.unwrap_or_default().checkpoints;
    let lease_checkpoints =
        checkpoints.iter().filter(|checkpoint| checkpoint.remaining_ttl > 0).count() as u64;

    let op = request
        .put
        .map(Op::Put)
        .or(request.delete_range.map(Op::Delete))
        .or(request.txn.map(Op::Txn))
        .or(request.compaction.map(Op::Compact))
        .or(request.lease_grant.map(|grant| Op::Grant { id: grant.id, ttl: grant.ttl }))
        .or(request.lease_revoke.map(|revoke| Op::Revoke { id: revoke.id }))
        .or(request.alarm.map(Op::Alarm));

    let auth = request
        .authenticate
        .map(Request::AssignToken)
        .or(request.auth_enable.map(Request::AuthEnable))
        .or(request.auth_disable.map(Request::AuthDisable))
        .or(request.auth_status.map(Request::AuthStatus))
        .or(request.auth_user_add.map(Request::UserAdd))
        .or(request.auth_user_get.map(Request::UserGet))
        .or(request.auth_user_list.map(Request::UserList))
        .or(request.auth_user_delete.map(Request::UserDelete))
        .or(request.auth_user_change_password.map(Request::UserChangePassword))
        .or(request.auth_user_grant_role.map(Request::UserGrantRole))
        .or(request.auth_user_revoke_role.map(Request::UserRevokeRole))
        .or(request.auth_role_add.map(Request::RoleAdd))
        .or(request.auth_role_get.map(Request::RoleGet))
        .or(request.auth_role_list.map(Request::RoleList))
        .or(request.auth_role_delete.map(Request::RoleDelete))
        .or(request.auth_role_grant_permission.map(Request::RoleGrantPermission))
        .or(request.auth_role_revoke_permission.map(Request::RoleRevokePermission));

    let downgrade = request.downgrade_info_set.map(|info| {
        use pb::downgrade_request::DowngradeAction;
        let action = if info.enabled { DowngradeAction::Enable } else { DowngradeAction::Cancel };
        Op::Downgrade(pb::DowngradeRequest { action: action as i32, version: info.ver })
    });

    let op = op.or(auth.map(|request| Op::Auth(Box::new(request)))).or(downgrade);
    Ok(Decoded {
        id,
        auth_info,
        op,
        cluster_version: request.cluster_version_set.map(|set| set.ver),
        lease_checkpoints,
    })
}
