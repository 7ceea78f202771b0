//! Compares leases, users and roles with those of a later snapshot file.
//!
//! The member cannot be asked for them, because it reads users and roles through raft, and has no
//! revisions for any of the three. A snapshot file usually appears after the shadow has passed its
//! consistent index. The shadow therefore keeps the records as of the last comparison, and the
//! changes since then.

use super::journal::{Deliberate, KindName, STEPS_MAX, Scope, Step, Suspects};
use super::report::Difference;
use api::pb::etcdserverpb::InternalRaftRequest;
use api::pb::{authpb, leasepb};
use api::{LogIndex, wire};
use bytes::Bytes;
use prost::Message as _;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::Unbounded;
use store::capture::Write;

const LEASES: &str = "lease";
const USERS: &str = "authUsers";
const ROLES: &str = "authRoles";
/// The bucket of the auth revision, which every change of a user or role raises.
const AUTH: &str = "auth";

/// A bucket and a key in it.
type RecordId = (&'static str, Bytes);
pub type Records = BTreeMap<RecordId, Bytes>;

/// Reads the leases, users, roles and auth settings of a database.
pub fn read(view: &bolt::View) -> Result<Records, bolt::Error> {
    let mut records = Records::new();
    for bucket in [LEASES, USERS, ROLES, AUTH] {
        for pair in view.range(bucket.as_bytes(), Unbounded, Unbounded)? {
            let (key, value) = pair?;
            records.insert((bucket, Bytes::copy_from_slice(&key)), comparable(bucket, &value));
        }
    }
    Ok(records)
}

/// Copies a record, without the remaining TTL of a lease. Whether that is stored depends on the
/// member's feature gates.
fn comparable(bucket: &str, value: &[u8]) -> Bytes {
    match leasepb::Lease::decode(value) {
        Ok(lease) if bucket == LEASES => {
            leasepb::Lease { remaining_ttl: 0, ..lease }.encode_to_vec().into()
        }
        _ => Bytes::copy_from_slice(value),
    }
}

/// An entry that names a lease, a user or a role, or has changed one.
struct Change {
    step: Step,
    /// The record that the request is about, even if the shadow has not changed it.
    subject: Option<RecordId>,
    writes: Vec<Write>,
}

impl Change {
    /// Returns whether `records` can show the entry's effect. They cannot for a lease that has
    /// ended.
    fn has_left_trace(&self, records: &Records) -> bool {
        let has_ended = |id: &RecordId| id.0 == LEASES && !records.contains_key(id);
        self.step.kind.scope() == Scope::Records && !self.subject.as_ref().is_some_and(has_ended)
    }

    fn may_affect(&self, id: &RecordId) -> bool {
        let (bucket, key) = id;
        let is_indirect = match *bucket {
            USERS => self.step.kind.0 == "AuthRoleDelete",
            AUTH => self.step.kind.0.starts_with("Auth"),
            _ => false,
        };

        let has_written =
            self.writes.iter().any(|write| write.bucket == *bucket && write.key == key);
        is_indirect || has_written || self.subject.as_ref() == Some(id)
    }
}

/// Returns the lease, user or role that `request` would change.
fn subject(r: &InternalRaftRequest) -> Option<RecordId> {
    let lease = r.lease_grant.as_ref().map(|r| r.id).or(r.lease_revoke.as_ref().map(|r| r.id));
    if let Some(id) = lease {
        return Some((LEASES, Bytes::copy_from_slice(&id.to_be_bytes())));
    }

    let names = [
        (USERS, r.auth_user_add.as_ref().map(|r| &r.name)),
        (USERS, r.auth_user_delete.as_ref().map(|r| &r.name)),
        (USERS, r.auth_user_change_password.as_ref().map(|r| &r.name)),
        (USERS, r.auth_user_grant_role.as_ref().map(|r| &r.user)),
        (USERS, r.auth_user_revoke_role.as_ref().map(|r| &r.name)),
        (ROLES, r.auth_role_add.as_ref().map(|r| &r.name)),
        (ROLES, r.auth_role_delete.as_ref().map(|r| &r.role)),
        (ROLES, r.auth_role_grant_permission.as_ref().map(|r| &r.name)),
        (ROLES, r.auth_role_revoke_permission.as_ref().map(|r| &r.role)),
    ];
    names.into_iter().find_map(|(bucket, name)| Some((bucket, name?.clone().into())))
}

/// The shadow's records at one log index, and their later changes.
pub struct RecordLog {
    index: LogIndex,
    records: Records,
    changes: VecDeque<Change>,
    /// The index of the last snapshot file that had the same records.
    compared: LogIndex,
}

impl RecordLog {
    pub fn new(index: LogIndex, records: Records) -> RecordLog {
        RecordLog { index, records, changes: VecDeque::new(), compared: index }
    }

    /// Returns the highest index at which no comparison is possible or needed any more.
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// Records the `writes` of an entry to any buckets.
    pub fn push(&mut self, step: Step, request: &InternalRaftRequest, mut writes: Vec<Write>) {
        writes.retain(|write| [LEASES, USERS, ROLES, AUTH].contains(&write.bucket));

        let subject = subject(request);
        let is_auth_switch = request.auth_enable.is_some() || request.auth_disable.is_some();
        if subject.is_some() || is_auth_switch || !writes.is_empty() {
            self.changes.push_back(Change { step, subject, writes });
        }

        if self.changes.len() > STEPS_MAX {
            self.advance_to(self.changes[0].step.index);
        }
    }

    /// Applies the changes up to `index` to the records, and returns them.
    fn advance_to(&mut self, index: LogIndex) -> Vec<Change> {
        let count = self.changes.partition_point(|change| change.step.index <= index);
        let changes: Vec<Change> = self.changes.drain(..count).collect();

        for change in &changes {
            for Write { bucket, key, value } in &change.writes {
                let id = (*bucket, key.clone());
                match value {
                    Some(value) => self.records.insert(id, comparable(bucket, value)),
                    None => self.records.remove(&id),
                };
            }
        }

        self.index = index;
        changes
    }

    /// Compares the records after entry `index` with `theirs`. Returns the kind of each entry that
    /// this has confirmed.
    pub fn compare(
        &mut self,
        index: LogIndex,
        theirs: &Records,
    ) -> Result<Vec<KindName>, Box<Difference>> {
        let has_all_changes = self.index == self.compared;
        let changes = self.advance_to(index);

        // Prefer a lease, user or role to the auth revision, which says little about the cause.
        let ids = self.records.keys().chain(theirs.keys());
        let differing = ids.filter(|id| self.records.get(id) != theirs.get(id));
        let first_change = |id| changes.iter().position(|change| change.may_affect(id));
        let Some(id) =
            differing.min_by_key(|id| (id.0 == AUTH, first_change(id).unwrap_or(usize::MAX)))
        else {
            self.compared = index;
            let confirmed = changes.iter().filter(|change| change.has_left_trace(theirs));
            return Ok(confirmed.map(|change| change.step.kind).collect());
        };

        let is_suspect = |change: &&Change| has_all_changes && change.may_affect(id);
        let steps = changes.iter().filter(is_suspect).map(|change| change.step).collect();
        let suspects = Suspects { indexes: self.compared + 1..=index, steps };

        let mut difference = describe(id, self.records.get(id), theirs.get(id), suspects);

        // The shadow has stored such a name under another key, so `id` does not lead to its entry.
        let has_invalid_name = std::str::from_utf8(&id.1).is_err() || id.1.contains(&b'?');
        let is_invalid_utf8 =
            |change: &Change| change.step.deliberate == Some(Deliberate::InvalidUtf8);
        if id.0 != LEASES && has_invalid_name && changes.iter().any(is_invalid_utf8) {
            difference.deliberate = Some(Deliberate::InvalidUtf8);
        }
        Err(Box::new(difference))
    }
}

fn describe(
    id: &RecordId,
    ours: Option<&Bytes>,
    theirs: Option<&Bytes>,
    suspects: Suspects,
) -> Difference {
    let (bucket, key) = id;
    let what = match *bucket {
        LEASES if ours.is_some() && theirs.is_some() => {
            "a lease's TTL, whose minimum depends on --election-timeout, differs in a snapshot file"
        }
        LEASES => "a lease differs from that in a snapshot file",
        USERS => "a user differs from that in a snapshot file",
        ROLES => "a role differs from that in a snapshot file",
        _ => "the auth revision or status differs from that in a snapshot file",
    };

    // Decoding drops unknown fields.
    let decode = |value: Option<&Bytes>| wire::decode_stored::<authpb::User>(value?.clone()).ok();
    let only_unknown_fields =
        *bucket == USERS && decode(ours).is_some() && decode(ours) == decode(theirs);

    let data = format!("record {key:?} is {ours:?} in oxetcd, and {theirs:?} in Go etcd");
    let mut difference = Difference::new(what.into(), data, suspects);
    if only_unknown_fields {
        difference.deliberate = Some(Deliberate::UnknownFields);
    }
    difference
}
