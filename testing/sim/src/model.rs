//! A deliberately simple reference model of etcd, which keeps revisions in a list and serves
//! queries by scanning it.
//!
//! The model is written from Go etcd's semantics, independently of the production code. It keeps
//! the full event history for checking watchers, and separately the records that survive compaction
//! for computing HashKV.

mod auth;
mod hash;
mod members;
mod range;
mod txn;

pub use auth::{Access, Auth, AuthInfo, PASSWORDS, User};
pub use members::{MAX_LEARNERS, Members};
pub use range::is_filtered;
pub use txn::{has_duplicate_key, normalize};

use crate::ops::Op;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use member::Response;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Minimum lease TTL, in seconds. Shorter TTLs are raised to this value, in both the model and the
/// simulated members.
pub const MIN_LEASE_TTL: i64 = 2;

/// One change to one key, as stored in the backend's `key` bucket.
#[derive(Debug)]
struct Record {
    main: i64,
    sub: i64,
    key: Bytes,
    /// The new key-value pair, or `None` for a tombstone.
    kv: Option<KeyValue>,
}

/// The watch event expected for one change to one key.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyEvent {
    pub delete: bool,
    /// The new key-value pair. For a deletion, only the key and mod revision are set.
    pub kv: KeyValue,
    /// The key-value pair at the previous revision, if any.
    pub prev: Option<KeyValue>,
}

/// The complete modeled state of etcd. Cloning is cheap because the history is shared.
#[derive(Clone, Debug)]
pub struct Model {
    pub revision: i64,
    pub compacted: i64,
    /// The target revisions of all past compactions.
    compactions: Vec<i64>,
    records: Vec<Rc<Record>>,
    live: BTreeMap<Bytes, KeyValue>,
    /// Maps each lease ID to its granted TTL in seconds and a grant number, which distinguishes
    /// reuses of the ID.
    leases: BTreeMap<i64, (i64, u64)>,
    grants: u64,
    pub alarms: BTreeSet<(u64, i32)>,
    pub auth: Rc<Auth>,
    pub members: Rc<Members>,
    pub cluster_version: Option<String>,
    /// The target version, if a downgrade is enabled.
    pub downgrade: Option<String>,
    /// The events of each revision, starting at revision 2. Never compacted.
    history: Vec<Rc<Vec<KeyEvent>>>,
}

impl Default for Model {
    fn default() -> Self {
        Model {
            revision: 1,
            compacted: -1,
            compactions: Vec::new(),
            records: Vec::new(),
            live: BTreeMap::new(),
            leases: BTreeMap::new(),
            grants: 0,
            alarms: BTreeSet::new(),
            auth: Rc::default(),
            members: Rc::default(),
            cluster_version: None,
            downgrade: None,
            history: Vec::new(),
        }
    }
}

/// A write transaction that collects the changes of one revision.
struct WriteTxn<'a> {
    model: &'a mut Model,
    main: i64,
    events: Vec<KeyEvent>,
}

impl Model {
    /// Like [`Model::apply_as`], for simulations without auth.
    pub fn apply(&mut self, op: &Op) -> Result<Response, api::Error> {
        self.apply_as(op, &AuthInfo::default(), 0)
    }

    /// Applies `op`, the log entry at `index`, as the user in `auth_info`, and returns the response
    /// or error that etcd would. Response headers contain only the revision.
    pub fn apply_as(
        &mut self,
        op: &Op,
        auth_info: &AuthInfo,
        index: u64,
    ) -> Result<Response, api::Error> {
        let is_corrupt_alarm = |(_, kind): &(u64, i32)| *kind == pb::AlarmType::Corrupt as i32;
        if op.is_blocked_by_corrupt_alarm() && self.alarms.iter().any(is_corrupt_alarm) {
            return Err(api::Error::Corrupt);
        }
        if op.uses_quota() && self.has_nospace_alarm() {
            return Err(api::Error::NoSpace);
        }

        // Check permissions. Auth requests check their own.
        match op {
            Op::Put(r) => self.check_put_permission(auth_info, r)?,
            Op::Delete(r) => self.check_delete(auth_info, r)?,
            Op::Txn(r) => self.check_txn(auth_info, r)?,
            Op::Revoke { id } => self.check_lease(auth_info, *id, Access::Write)?,
            Op::Auth(r) => return self.apply_auth(r, auth_info, index),
            Op::Grant { .. } | Op::Compact(_) | Op::Alarm(_) | Op::Downgrade(_) => {}
        }

        match op {
            Op::Put(r) => {
                self.check_put(r)?;
                let mut response = self.write(|txn| txn.put(r));
                response.header = self.header();
                Ok(Response::Put(response))
            }
            Op::Delete(r) => {
                let mut response = self.write(|txn| txn.delete(r));
                response.header = self.header();
                Ok(Response::DeleteRange(response))
            }
            Op::Txn(r) => self.txn(r).map(Response::Txn),
            Op::Grant { id, ttl } => {
                if self.leases.contains_key(id) {
                    return Err(api::Error::LeaseExist);
                }

                let ttl = (*ttl).max(MIN_LEASE_TTL);
                self.grants += 1;
                self.leases.insert(*id, (ttl, self.grants));

                let header = self.header();
                Ok(Response::LeaseGrant(pb::LeaseGrantResponse {
                    header,
                    id: *id,
                    ttl,
                    error: String::new(),
                }))
            }
            Op::Revoke { id } => {
                self.revoke(*id)?;
                Ok(Response::LeaseRevoke(pb::LeaseRevokeResponse { header: self.header() }))
            }
            Op::Compact(r) => {
                self.compact(r.revision)?;
                Ok(Response::Compact(pb::CompactionResponse { header: self.header() }))
            }
            Op::Alarm(r) => Ok(Response::Alarm(self.alarm(r))),
            Op::Auth(_) => unreachable!("auth requests are handled above"),
            Op::Downgrade(r) => {
                self.downgrade = if r.version.is_empty() { None } else { Some(r.version.clone()) };
                Ok(Response::Downgrade(pb::DowngradeResponse::default()))
            }
        }
    }

    /// Validates a downgrade to `version`: it must be one minor version lower, and no downgrade may
    /// be in progress.
    pub fn check_downgrade(&self, version: &str) -> Result<(), api::Error> {
        let minor =
            |version: &str| version.split('.').nth(1).and_then(|minor| minor.parse::<u64>().ok());
        let target = minor(version).ok_or(api::Error::WrongDowngradeVersionFormat)?;
        let current = self
            .cluster_version
            .as_deref()
            .and_then(minor)
            .ok_or(api::Error::ClusterVersionUnavailable)?;

        if target + 1 != current {
            return Err(api::Error::InvalidDowngradeTargetVersion);
        }
        if self.downgrade.is_some() {
            return Err(api::Error::DowngradeInProcess);
        }

        Ok(())
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.revision, ..Default::default() })
    }

    /// Returns whether a NOSPACE alarm is active, which rejects all requests that need space.
    pub fn has_nospace_alarm(&self) -> bool {
        self.alarms.iter().any(|(_, kind)| *kind == pb::AlarmType::Nospace as i32)
    }

    fn write<R>(&mut self, change: impl FnOnce(&mut WriteTxn<'_>) -> R) -> R {
        let main = self.revision + 1;
        let mut txn = WriteTxn { model: self, main, events: Vec::new() };
        let result = change(&mut txn);

        // A transaction that changes nothing does not create a revision.
        let events = txn.events;
        if !events.is_empty() {
            self.revision = main;
            self.history.push(Rc::new(events));
        }

        result
    }

    fn check_put(&self, r: &pb::PutRequest) -> Result<(), api::Error> {
        if r.lease != 0 && !self.leases.contains_key(&r.lease) {
            return Err(api::Error::LeaseNotFound);
        }

        let needs_existing_key = r.ignore_value || r.ignore_lease;
        if needs_existing_key && !self.live.contains_key(&r.key) {
            return Err(api::Error::KeyNotFound);
        }

        Ok(())
    }

    fn revoke(&mut self, id: i64) -> Result<(), api::Error> {
        let keys = self.attached_keys(id);
        self.leases.remove(&id).ok_or(api::Error::LeaseNotFound)?;

        self.write(|txn| {
            for key in &keys {
                txn.delete_key(key);
            }
        });
        Ok(())
    }

    /// Returns the keys attached to the lease, in ascending order.
    pub fn attached_keys(&self, id: i64) -> Vec<Bytes> {
        self.live.values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect()
    }

    fn compact(&mut self, revision: i64) -> Result<(), api::Error> {
        if revision <= self.compacted {
            return Err(api::Error::Compacted);
        }
        if revision > self.revision {
            return Err(api::Error::FutureRev);
        }

        self.compacted = revision;
        self.compactions.push(revision);

        // Of the records up to `revision`, keep only each key's newest. If that is a tombstone,
        // keep it only if it is at exactly `revision`.
        let newest = self.newest_at(revision);
        self.records.retain(|record| {
            let is_newest = newest.get(&record.key) == Some(&(record.main, record.sub));
            let is_older_tombstone = record.kv.is_none() && record.main < revision;
            record.main > revision || (is_newest && !is_older_tombstone)
        });

        Ok(())
    }

    fn alarm(&mut self, r: &pb::AlarmRequest) -> pb::AlarmResponse {
        use pb::alarm_request::AlarmAction;

        let target = (r.member_id, r.alarm);
        let is_type_none = r.alarm == pb::AlarmType::None as i32;
        let found: Vec<(u64, i32)> = match r.action() {
            AlarmAction::Get => {
                let is_requested = |(_, kind): &(u64, i32)| is_type_none || *kind == r.alarm;
                self.alarms.iter().copied().filter(is_requested).collect()
            }
            AlarmAction::Activate if is_type_none => Vec::new(),
            AlarmAction::Activate => {
                self.alarms.insert(target);
                vec![target]
            }
            AlarmAction::Deactivate => {
                let was_active = self.alarms.remove(&target);
                if was_active { vec![target] } else { Vec::new() }
            }
        };

        let alarms = found
            .into_iter()
            .map(|(member_id, alarm)| pb::AlarmMember { member_id, alarm })
            .collect();
        pb::AlarmResponse { header: self.header(), alarms }
    }

    /// Returns the `(main, sub)` revision of each key's latest change at or before `revision`.
    fn newest_at(&self, revision: i64) -> BTreeMap<Bytes, (i64, i64)> {
        // Records are in revision order, so a key's later changes replace its earlier ones.
        let records = self.records.iter().filter(|record| record.main <= revision);
        records.map(|record| (record.key.clone(), (record.main, record.sub))).collect()
    }

    fn keys_in(&self, key: &Bytes, end: &Bytes) -> Vec<Bytes> {
        self.live.keys().filter(|k| covers(key, end, k)).cloned().collect()
    }

    /// Returns all key-value pairs as of `revision`.
    fn key_values_at(&self, revision: i64) -> Vec<KeyValue> {
        let mut state = BTreeMap::new();
        for record in self.records.iter().filter(|record| record.main <= revision) {
            match &record.kv {
                Some(kv) => state.insert(record.key.clone(), kv.clone()),
                None => state.remove(&record.key),
            };
        }

        state.into_values().collect()
    }

    /// Returns a range response with all current keys, for comparing states.
    pub fn range_all(&self) -> pb::RangeResponse {
        let kvs: Vec<KeyValue> = self.live.values().cloned().collect();
        pb::RangeResponse { header: self.header(), count: kvs.len() as i64, kvs, more: false }
    }

    /// Returns the granted TTL and attached keys of each lease.
    pub fn leases(&self) -> BTreeMap<i64, (i64, Vec<Bytes>)> {
        self.leases.iter().map(|(id, (ttl, _))| (*id, (*ttl, self.attached_keys(*id)))).collect()
    }

    /// Returns the lease's granted TTL in seconds and its unique grant number.
    pub fn lease(&self, id: i64) -> Option<(i64, u64)> {
        self.leases.get(&id).copied()
    }

    /// Returns the lease with the longest granted TTL, if that is at least `ttl` seconds.
    pub fn long_lease(&self, ttl: i64) -> Option<i64> {
        let (id, (granted, _)) = self.leases.iter().max_by_key(|(_, (granted, _))| *granted)?;
        (*granted >= ttl).then_some(*id)
    }

    pub fn lease_ids(&self) -> Vec<i64> {
        self.leases.keys().copied().collect()
    }

    /// Returns whether the model can predict HashKV at `revision`: it must be after the last
    /// compaction, and some key must have existed then. With no keys, the hash depends on how far
    /// compaction has progressed.
    pub fn has_hash_at(&self, revision: i64) -> bool {
        revision > self.compacted && !self.key_values_at(revision).is_empty()
    }

    /// Returns whether a compaction at the event's revision may have removed it, because only a
    /// key's last change in that revision is kept.
    ///
    /// `event` must be borrowed from this model. It is compared by address, since two deletions of
    /// a key in one revision are otherwise equal.
    pub fn may_be_compacted(&self, event: &KeyEvent) -> bool {
        let kv = &event.kv;
        if !self.compactions.contains(&kv.mod_revision) {
            return false;
        }

        let last = self.events(kv.mod_revision).iter().rfind(|other| other.kv.key == kv.key);
        !last.is_some_and(|last| std::ptr::eq(last, event))
    }

    pub fn value(&self, key: &Bytes) -> Option<Bytes> {
        self.live.get(key).map(|kv| kv.value.clone())
    }

    pub fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    /// Returns the events of `revision`, or an empty slice if it is outside `2..=self.revision`.
    pub fn events(&self, revision: i64) -> &[KeyEvent] {
        let Ok(position) = usize::try_from(revision - 2) else { return &[] };
        self.history.get(position).map_or(&[], |events| events.as_slice())
    }
}

impl WriteTxn<'_> {
    fn put(&mut self, r: &pb::PutRequest) -> pb::PutResponse {
        let old = self.model.live.get(&r.key).cloned();
        let value = match &old {
            Some(old) if r.ignore_value => old.value.clone(),
            _ => r.value.clone(),
        };
        let lease = match &old {
            Some(old) if r.ignore_lease => old.lease,
            _ => r.lease,
        };
        let kv = KeyValue {
            key: r.key.clone(),
            create_revision: old.as_ref().map_or(self.main, |kv| kv.create_revision),
            mod_revision: self.main,
            version: old.as_ref().map_or(0, |kv| kv.version) + 1,
            value,
            lease,
        };

        self.model.live.insert(r.key.clone(), kv.clone());
        self.record(&r.key, Some(kv.clone()));

        let prev = self.prev_kv(old.clone());
        self.events.push(KeyEvent { delete: false, kv, prev });

        pb::PutResponse { header: None, prev_kv: if r.prev_kv { old } else { None } }
    }

    fn delete(&mut self, r: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let keys = self.model.keys_in(&r.key, &r.range_end);
        let mut old = Vec::new();
        for key in &keys {
            if let Some(kv) = self.delete_key(key) {
                old.push(kv);
            }
        }

        let deleted = old.len() as i64;
        pb::DeleteRangeResponse {
            header: None,
            deleted,
            prev_kvs: if r.prev_kv { old } else { Vec::new() },
        }
    }

    fn delete_key(&mut self, key: &Bytes) -> Option<KeyValue> {
        let old = self.model.live.remove(key);
        self.record(key, None);

        let kv = KeyValue { key: key.clone(), mod_revision: self.main, ..KeyValue::default() };
        let prev = self.prev_kv(old.clone());
        self.events.push(KeyEvent { delete: true, kv, prev });

        old
    }

    /// Returns the `prev_kv` for a watch event, skipping any value written earlier in the same
    /// revision.
    fn prev_kv(&self, old: Option<KeyValue>) -> Option<KeyValue> {
        match old {
            Some(kv) if kv.mod_revision == self.main => self
                .model
                .key_values_at(self.main - 1)
                .into_iter()
                .find(|before| before.key == kv.key),
            old => old,
        }
    }

    fn record(&mut self, key: &Bytes, kv: Option<KeyValue>) {
        let sub = self.events.len() as i64;
        self.model.records.push(Rc::new(Record { main: self.main, sub, key: key.clone(), kv }));
    }
}

/// Returns whether `[key, end)` contains `k`. An empty `end` matches only `key`, and `\0` means no
/// upper bound.
pub fn covers(key: &Bytes, end: &Bytes, k: &Bytes) -> bool {
    match end.as_ref() {
        [] => k == key,
        [0] => k >= key,
        _ => k >= key && k < end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_keeps_latest_value_and_tombstone_at_compact_revision() {
        let mut m = Model::default();
        let put = |k: &'static str| Op::Put(pb::PutRequest { key: k.into(), ..Default::default() });
        let compact = |revision| Op::Compact(pb::CompactionRequest { revision, physical: false });
        let delete = Op::Delete(pb::DeleteRangeRequest { key: "b".into(), ..Default::default() });

        for op in [put("a"), put("a"), put("b"), delete] {
            m.apply(&op).unwrap();
        }
        assert_eq!(m.revision, 5);

        m.apply(&compact(5)).unwrap();
        assert_eq!(m.records.len(), 2);

        assert_eq!(m.apply(&compact(5)), Err(api::Error::Compacted));
        assert_eq!(m.apply(&compact(9)), Err(api::Error::FutureRev));
        assert_eq!(m.events(5)[0].prev.as_ref().unwrap().mod_revision, 4);
    }
}
