//! Logs the changes that the record of a request cannot report.
//!
//! A request ID starts with bits of its proposer's member ID, so every member can tell whose write
//! it is applying:
//!
//! * The proposer logs the revision if its client is no longer waiting, for example after a timeout
//!   or a restart.
//! * The proposer may never apply the entry, because it stays down or receives a database snapshot
//!   instead. Its peers therefore remember the revision until its status shows that it has, and log
//!   it otherwise. A revision can thus be logged more than once.

use super::record::{Category, Event, Record};
use crate::consensus::apply::{EntryResult, Publication};
use crate::context::Context;
use crate::requests::proposals::Proposals;
use crate::status::MemberStatus;
use crate::{IdGenerator, Member, Output};
use api::raft::{ConfChange, ConfChangeKind};
use api::{LogIndex, MemberId, Revision};
use std::collections::{BTreeMap, VecDeque};
use store::{Change, Effect, Reply};

/// Number of intervals between two statuses after which a peer's unconfirmed write is logged.
const CONFIRM_INTERVALS: u64 = 10;
/// Maximum number of unconfirmed writes per peer: 8 MiB. Older ones are logged early.
const UNCONFIRMED_MAX: usize = 1 << 18;
/// Bytes of keys after which a record omits the rest, because one deletion can have millions.
const KEY_BYTES_MAX: usize = 16 << 10;

/// Produces the audit records that derive from applied entries.
#[derive(Debug, Default)]
pub struct LateWrites {
    records: Vec<Record>,
    peers: BTreeMap<MemberId, Peer>,
    /// See [`MemberStatus::installed_index`].
    pub installed_index: LogIndex,
}

#[derive(Debug, Default)]
struct Peer {
    /// The peer's writes that it is not known to have applied, oldest first.
    unconfirmed: VecDeque<Write>,
    /// Whether the peer has ever sent a status, which a Go etcd member does not.
    has_status: bool,
}

/// An entry that has created a revision.
#[derive(Clone, Copy, Debug)]
struct Write {
    id: u64,
    revision: Revision,
    index: LogIndex,
    applied_ms: u64,
}

impl Write {
    fn record(self) -> Record {
        let mut record = Record::of_event(Event::Applied);
        record.category = Category::Write;
        record.id = Some(self.id);
        record.revision = Some(self.revision.0);
        record.changed = true;
        record
    }
}

impl LateWrites {
    /// Inspects a batch of entries before it is published and its proposals are completed.
    pub fn on_applied<T>(
        &mut self,
        cx: Context,
        proposals: &Proposals<T>,
        results: &[EntryResult],
        publication: &Publication,
    ) {
        let first_index = publication.applied.index().0 + 1 - results.len() as u64;
        let conf = cx.applied.conf_state();
        let mut revision = cx.applied.revision();

        for (index, entry) in (first_index..).map(LogIndex).zip(results) {
            let has_changed = entry.revision > revision;
            revision = entry.revision;

            let Some(id) = entry.result.request_id else { continue };
            let is_own = IdGenerator::is_from(id, cx.member_id);
            if !has_changed {
                if is_own && !proposals.contains(id) {
                    self.records.extend(auth_change(id, entry));
                }
                continue;
            }

            let write = Write { id, revision, index, applied_ms: cx.now_ms };
            if is_own {
                self.on_own_write(write, entry, proposals, &publication.changes);
                continue;
            }

            let mut members = conf.voters.iter().chain(&conf.learners);
            match members.find(|member| IdGenerator::is_from(id, **member)) {
                Some(peer) => self.peers.entry(*peer).or_default().unconfirmed.push_back(write),
                // The proposer was removed while its write was in flight.
                None => self.records.push(write.record()),
            }
        }
    }

    fn on_own_write<T>(
        &mut self,
        write: Write,
        entry: &EntryResult,
        proposals: &Proposals<T>,
        changes: &[Change],
    ) {
        let has_client = proposals.responder(write.id).is_some();
        let shows_change =
            matches!(entry.result.reply, Ok(Reply::Put(_) | Reply::DeleteRange(_) | Reply::Txn(_)));
        if has_client && shows_change {
            return;
        }
        if failpoint::mutant!("auditOmitsLateWrites") {
            return;
        }

        let mut record = write.record();
        for effect in &entry.result.effects {
            if let Effect::LeaseRevoked { id } = effect {
                // Once the proposal has timed out, nothing shows whether a client had made it.
                record.method = match (proposals.contains(write.id), has_client) {
                    (true, true) => "LeaseRevoke",
                    (true, false) => "LeaseExpiry",
                    (false, _) => "LeaseEnd",
                };
                record.add_lease(id.0);
            }
        }

        if let Ok(at) = changes.binary_search_by_key(&write.revision, |change| change.revision) {
            add_changed_keys(&mut record, &changes[at]);
        }
        self.records.push(record);
    }

    /// Logs an applied membership change for which no client of this member waits. It may have no
    /// client at all, as with `--join` and autopilot.
    pub fn on_conf_change(&mut self, cx: Context, change: &ConfChange) {
        let context = serde_json::from_slice::<store::ChangeContext>(&change.context);
        let is_promotion = context.is_ok_and(|context| context.is_promote);

        let mut record = Record::of_event(Event::Applied);
        record.method = match change.kind {
            ConfChangeKind::AddNode if is_promotion => "MemberPromote",
            ConfChangeKind::AddNode | ConfChangeKind::AddLearnerNode => "MemberAdd",
            ConfChangeKind::RemoveNode => "MemberRemove",
            ConfChangeKind::UpdateNode => "MemberUpdate",
        };

        record.add_member(change.node_id.0);
        if let Some(member) = cx.applied.members().iter().find(|m| m.id == change.node_id.0) {
            record.add_peer_urls(&member.peer_ur_ls);
            record.add("learner", member.is_learner);
        }
        self.records.push(record);
    }

    /// Logs that `peer` gets a copy of the database, and its writes, which it will then skip.
    pub fn on_database_sent(&mut self, peer: MemberId) {
        let mut record = Record::of_event(Event::DatabaseSent);
        record.add_member(peer.0);
        self.records.push(record);

        let unconfirmed = &mut self.peers.entry(peer).or_default().unconfirmed;
        self.records.extend(unconfirmed.drain(..).map(Write::record));
    }

    /// Forgets the writes that their proposers have applied, and logs those that they have skipped.
    pub fn on_statuses(&mut self, statuses: &[&MemberStatus]) {
        for status in statuses {
            let peer = self.peers.entry(status.id()).or_default();
            peer.has_status = true;

            let is_passed = |write: &mut Write| write.index <= status.applied.index;
            while let Some(write) = peer.unconfirmed.pop_front_if(is_passed) {
                if write.index <= status.installed_index {
                    self.records.push(write.record());
                }
            }
        }
    }

    /// Logs the writes that have been unconfirmed for too long.
    pub fn tick(&mut self, cx: Context) {
        let timeout_ms = CONFIRM_INTERVALS * cx.config.tuning.compare_interval_ms;

        for (id, peer) in &mut self.peers {
            let is_overdue = |write: &Write| write.applied_ms + timeout_ms <= cx.now_ms;
            let surplus = peer.unconfirmed.len().saturating_sub(UNCONFIRMED_MAX);
            let due = peer.unconfirmed.partition_point(is_overdue).max(surplus);

            // A Go etcd member has logged no request to which the revision would belong.
            let is_go_member = !peer.has_status && cx.is_connected(*id, cx.now_ms);
            let writes = peer.unconfirmed.drain(..due);
            if !is_go_member {
                self.records.extend(writes.map(Write::record));
            }
        }

        self.peers.retain(|id, peer| !cx.applied.is_removed(*id) || !peer.unconfirmed.is_empty());
    }

    /// Logs the unconfirmed writes of unreachable peers, because this member is stopping.
    pub fn on_stop(&mut self, cx: Context) {
        for (id, peer) in &mut self.peers {
            if !cx.is_connected(*id, cx.now_ms) {
                self.records.extend(peer.unconfirmed.drain(..).map(Write::record));
            }
        }
    }
}

/// Returns the record of `entry` if it has changed users, roles or whether auth is enabled.
fn auth_change(id: u64, entry: &EntryResult) -> Option<Record> {
    let mut record = Record::of_event(Event::Applied);
    record.id = Some(id);

    record.method = match entry.result.reply.as_ref().ok()? {
        Reply::AuthEnable(_) => "AuthEnable",
        Reply::AuthDisable(_) => "AuthDisable",
        Reply::AuthUserAdd(_) => "UserAdd",
        Reply::AuthUserDelete(_) => "UserDelete",
        Reply::AuthUserChangePassword(_) => "UserChangePassword",
        Reply::AuthUserGrantRole(_) => "UserGrantRole",
        Reply::AuthUserRevokeRole(_) => "UserRevokeRole",
        Reply::AuthRoleAdd(_) => "RoleAdd",
        Reply::AuthRoleDelete(_) => "RoleDelete",
        Reply::AuthRoleGrantPermission(_) => "RoleGrantPermission",
        Reply::AuthRoleRevokePermission(_) => "RoleRevokePermission",
        _ => return None,
    };
    Some(record)
}

fn add_changed_keys(record: &mut Record, change: &Change) {
    let mut bytes = 0;
    for event in change.events.iter() {
        if bytes >= KEY_BYTES_MAX {
            record.is_truncated = true;
            return;
        }

        let op = if matches!(event, store::Event::Put { .. }) { "put" } else { "delete" };
        record.add_key(op, &event.kv().key, &[]);
        bytes += event.kv().key.len();
    }
}

impl<T> Member<T> {
    /// Turns the new audit records, if there are any, into an output.
    pub(crate) fn emit_audit_records(&mut self) {
        if let Some(audit) = self.audit.as_mut().filter(|audit| !audit.records.is_empty()) {
            self.out.push(Output::Audit(std::mem::take(&mut audit.records)));
        }
    }
}
