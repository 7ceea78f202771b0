//! Checks and executes the request of a normal entry.

use super::results::{ApplyResult, Effect, Reply};
use crate::auth::{AccessType, AuthInfo, needs_admin};
use crate::backend::{Downgrade, Member, Record, go_json, load_at, schema};
use crate::error::Error;
use crate::index::{End, Replaced, Rev, Span, Spans};
use crate::prepare::{EntryValues, PreparedValues, decode_request, validate};
use crate::read::{
    APPLIED_BUT_TOO_LARGE, ResponseSize, TOO_LARGE, check_txn_range, compare_all, range,
};
use crate::state::{Event, Lease, Prev};
use crate::store::{Deletion, PartialApply, PreviousValues, Store};
use crate::tree::Tree;
use crate::usage::Kind;
use api::pb::mvccpb::KeyValue;
use api::pb::{etcdserverpb as pb, leasepb};
use api::raft::Entry;
use api::{LeaseId, LogIndex, MemberId, Revision};
use bytes::Bytes;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use prost::Message as _;
use std::sync::Arc;

/// Maximum lease TTL in seconds (`MaxLeaseTTL` in Go etcd).
const LEASE_TTL_MAX: i64 = 9_000_000_000;
/// Result of dispatching a request: a response, or a deletion that still has to run.
enum Dispatched {
    Done(Reply),
    Deletion(Deletion),
}

/// An atomic MVCC write transaction. Its changes share one main revision and get consecutive
/// sub-revisions.
struct WriteTxn<'a> {
    store: &'a mut Store,
    main: Revision,
    sub: i64,
    events: Vec<Event>,
    /// The size of the results of the transaction's ranges.
    response_size: ResponseSize,
}

impl Store {
    /// Applies a normal entry.
    ///
    /// # Errors
    /// Returns `Fatal` if the entry is invalid or the backend fails. The member must then stop.
    pub fn apply(&mut self, entry: &Entry) -> Result<ApplyResult, Error> {
        let applied = self.begin_apply(entry, PreparedValues::default(), usize::MAX, |_| true)?;
        Ok(applied.expect("a deletion without a key limit finishes in one step"))
    }

    /// Like [`Store::apply`], but deletes at most `keys_max` keys per step. Returns `None` if the
    /// entry is unfinished; call `resume_apply` until it returns a result. The state may be
    /// published before the first `resume_apply` call. Otherwise the store must not be used until
    /// the entry is finished.
    ///
    /// `values` must be empty, or have been prepared for the request of this entry.
    ///
    /// `is_awaited` receives the request ID and returns whether a client is waiting on this member.
    /// If not, as on followers and during replay, reads that only fill the response are skipped. Go
    /// etcd also skips such ranges.
    ///
    /// # Errors
    /// Same as [`Store::apply`].
    pub fn begin_apply(
        &mut self,
        entry: &Entry,
        values: PreparedValues,
        keys_max: usize,
        is_awaited: impl FnOnce(u64) -> bool,
    ) -> Result<Option<ApplyResult>, Error> {
        assert!(self.partial.is_none(), "the previous entry is still partially applied");

        let is_applied = entry.index <= self.state.index;
        if entry.data.is_empty() {
            self.advance(entry, is_applied);
            let effects = vec![Effect::EmptyEntry { term: entry.term }];
            return Ok(Some(ApplyResult::without_request(effects)));
        }

        // The backend already reflects this entry, so its contents do not matter and no client
        // waits for it.
        if is_applied {
            return Ok(Some(ApplyResult::without_request(Vec::new())));
        }

        let result = self.begin_request(entry, values, keys_max, is_awaited);
        self.values = EntryValues::default();
        result
    }

    /// Continues [`Store::begin_apply`] for an entry that holds a request and is not yet applied.
    fn begin_request(
        &mut self,
        entry: &Entry,
        values: PreparedValues,
        keys_max: usize,
        is_awaited: impl FnOnce(u64) -> bool,
    ) -> Result<Option<ApplyResult>, Error> {
        let mut request = decode_request(entry).map_err(|e| e.in_log(entry))?;
        let id = match &request.header {
            Some(header) if request.id == 0 => header.id,
            _ => request.id,
        };
        self.is_awaited = is_awaited(id);
        self.values = EntryValues::new(&request, entry.data.len(), values);
        let fingerprint = self.fingerprint(id, &entry.data);

        // Execute the request. A deletion is only prepared here, and `resume_apply` finishes it.
        let mut effects = Vec::new();
        let previous_term = self.state.term;
        self.state.term = entry.term;
        let kind = Kind::of(&request);
        let reply = match self.dispatch(&mut request, entry.index, &mut effects) {
            Ok(Dispatched::Deletion(deletion)) => {
                let is_long = deletion.keys.len() > deletion.step(keys_max);
                self.partial = Some(PartialApply {
                    deletion,
                    index: entry.index,
                    term: entry.term,
                    request_id: id,
                    fingerprint,
                    kind,
                });

                if is_long {
                    // The deletion needs several steps. Restore the term and return before deleting
                    // anything, so that the caller can first publish the state left by the earlier
                    // entries.
                    self.state.term = previous_term;
                    return Ok(None);
                }
                return self.resume_apply(keys_max);
            }
            Ok(Dispatched::Done(reply)) => Ok(reply),
            Err(Error::Refused(e)) => Err(e),
            Err(fatal) => return Err(fatal),
        };

        // A refused request counts as applied too.
        if let Err(error) = &reply
            && *error != api::Error::Compacted
        {
            let request = format!("header:<ID:{id}> {}", Kind::NAMES[kind as usize]);
            tracing::warn!(request, %error, "failed to apply request");
        }

        self.counts.record_apply(kind, reply.as_ref().map(drop));
        self.state.fingerprint = fingerprint;
        self.advance(entry, false);
        Ok(Some(ApplyResult { deleted: 0, request_id: Some(id), reply, effects }))
    }

    /// Runs the next step of a partially applied entry. Returns `None` if more steps remain.
    ///
    /// # Errors
    /// Same as [`Store::apply`].
    ///
    /// # Panics
    /// Panics if no entry is partially applied.
    pub fn resume_apply(&mut self, keys_max: usize) -> Result<Option<ApplyResult>, Error> {
        let mut partial =
            self.partial.take().expect("resume_apply requires a partially applied entry");
        let keys_left = partial.deletion.keys.len();

        self.state.term = partial.term;
        let is_done = self.delete_batch(&mut partial.deletion, keys_max)?;
        if !is_done {
            self.partial = Some(partial);
            return Ok(None);
        }

        let PartialApply { deletion, index, request_id, fingerprint, kind, .. } = partial;
        let mut effects = Vec::new();
        let reply = self.finish_deletion(deletion, &mut effects);

        self.counts.record_apply(kind, reply.as_ref().map(drop));
        self.state.index = index;
        self.state.fingerprint = fingerprint;
        self.record_digest();
        self.end_delta();

        Ok(Some(ApplyResult { deleted: keys_left, request_id: Some(request_id), reply, effects }))
    }

    pub(super) fn advance(&mut self, entry: &Entry, is_applied: bool) {
        if !is_applied {
            self.state.index = entry.index;
            self.state.term = entry.term;
            self.record_digest();
            self.end_delta();
        }
    }

    /// Checks and executes a request. The checks run in Go etcd's order: admin permission, alarms,
    /// key permissions, quota.
    fn dispatch(
        &mut self,
        r: &mut pb::InternalRaftRequest,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) -> Result<Dispatched, Error> {
        let auth_info = AuthInfo::from_header(r.header.as_ref());
        if needs_admin(r) {
            self.state.auth().check_admin(&auth_info)?;
        }

        let is_corrupt = self.has_alarm(pb::AlarmType::Corrupt);
        let is_full = self.has_alarm(pb::AlarmType::Nospace);
        let touches_data = r.put.is_some()
            || r.range.is_some()
            || r.delete_range.is_some()
            || r.txn.is_some()
            || r.compaction.is_some()
            || r.lease_grant.is_some()
            || r.lease_revoke.is_some();
        if is_corrupt && touches_data {
            return Err(api::Error::Corrupt.into());
        }

        let cost = validate::cost(r);
        if is_full && cost > 0 {
            return Err(api::Error::NoSpace.into());
        }

        self.check_permission(r, &auth_info)?;

        // Measure before executing the request, which changes the size in use.
        let is_within_quota = self.options.quota_bytes <= 0
            || cost == 0
            || self.size_in_use() + cost < self.options.quota_bytes;

        if let Some(r) = &r.delete_range {
            return Ok(Dispatched::Deletion(self.delete_range(r)));
        }
        if let Some(r) = &r.lease_revoke {
            return self.lease_revoke(LeaseId(r.id)).map(Dispatched::Deletion);
        }

        // The request has a field for every type, so the frequent types avoid moving it.
        let reply = match (&r.put, &r.txn) {
            (Some(put), _) => Reply::Put(self.put(put)?),
            (None, Some(txn)) => Reply::Txn(self.txn(txn)?),
            (None, None) => self.dispatch_store(std::mem::take(r), &auth_info, index, effects)?,
        };

        // As in Go etcd, a write that exceeds the quota at apply time takes effect, but the client
        // receives `NoSpace`.
        if is_within_quota { Ok(Dispatched::Done(reply)) } else { Err(api::Error::NoSpace.into()) }
    }

    /// Checks permissions for KV requests and LeaseRevoke. Other requests need none at apply time
    /// or were checked earlier.
    fn check_permission(
        &self,
        r: &pb::InternalRaftRequest,
        auth_info: &AuthInfo,
    ) -> Result<(), api::Error> {
        if let Some(r) = &r.range {
            return self.state.check_range(auth_info, r);
        }
        if let Some(r) = &r.put {
            return self.state.check_put(auth_info, r);
        }
        if let Some(r) = &r.delete_range {
            return self.state.check_delete_range(auth_info, r);
        }
        if let Some(r) = &r.txn {
            return self.state.check_txn(auth_info, r);
        }

        if let Some(r) = &r.lease_revoke {
            return self.state.check_lease(auth_info, LeaseId(r.id), AccessType::Write);
        }
        Ok(())
    }

    fn dispatch_store(
        &mut self,
        r: pb::InternalRaftRequest,
        auth_info: &AuthInfo,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) -> Result<Reply, Error> {
        if let Some(r) = r.range {
            self.counts.ranges += 1;
            return self.state.range(&r).map(Reply::Range);
        }

        if let Some(r) = r.compaction {
            return self.compact(&r);
        }

        if let Some(r) = r.lease_grant {
            return self.lease_grant(&r, effects);
        }
        if let Some(r) = r.lease_checkpoint {
            self.lease_checkpoint(&r, effects);
            return Ok(Reply::LeaseCheckpoint);
        }

        if let Some(alarm) = r.alarm {
            return Ok(Reply::Alarm(self.alarm(&alarm, r.id != 0, effects)));
        }

        if let Some(r) = r.cluster_version_set {
            self.set_cluster_version(&r.ver, effects);
            return Ok(Reply::ClusterVersion);
        }
        if let Some(r) = r.cluster_member_attr_set {
            let attributes = r.member_attributes.unwrap_or_default();
            self.set_attributes(MemberId(r.member_id), attributes.name, attributes.client_urls);
            return Ok(Reply::MemberAttr);
        }
        if let Some(r) = r.downgrade_info_set {
            let target_version = if r.enabled { r.ver } else { String::new() };
            let downgrade = Downgrade { target_version, enabled: r.enabled };
            let json = go_json(&downgrade);
            self.set(schema::CLUSTER, schema::DOWNGRADE, Some(json.into()));
            self.state.downgrade = Arc::new(downgrade);
            return Ok(Reply::Downgrade);
        }

        if r.downgrade_version_test.is_some() {
            return Ok(Reply::Empty);
        }

        match self.dispatch_auth(r, auth_info, index, effects) {
            Some(done) => Ok(done?),
            None => {
                let text = "the raft log contains a request from a newer etcd that this release \
                            cannot apply; run the newer version";
                Err(Error::Fatal(text.into()))
            }
        }
    }

    fn write_txn(&mut self) -> WriteTxn<'_> {
        let main = self.state.revision + 1;
        let response_size = self.state.response_size();
        WriteTxn { store: self, main, sub: 0, events: Vec::new(), response_size }
    }

    /// Deletes the next batch of keys and returns whether the deletion is complete.
    fn delete_batch(&mut self, deletion: &mut Deletion, keys_max: usize) -> Result<bool, Error> {
        let step = deletion.step(keys_max);
        let Deletion { keys, previous, response, sub, events, response_size, .. } = deletion;
        let mut txn = WriteTxn {
            events: std::mem::take(events),
            sub: *sub,
            response_size: std::mem::take(response_size),
            ..self.write_txn()
        };

        for key in keys.take(step) {
            txn.delete(key, previous.as_mut());
        }

        let mut is_done = keys.as_slice().is_empty();
        if is_done && let Some(previous) = previous {
            is_done = previous.load(&txn.store.state.backend, step)?;
            if is_done {
                response.prev_kvs = std::mem::take(&mut previous.kvs);
            }
        }

        *response_size = std::mem::take(&mut txn.response_size);
        if is_done {
            txn.finish();
        } else {
            // The next step continues the same write transaction.
            *sub = txn.sub;
            *events = txn.events;
        }
        Ok(is_done)
    }

    /// Builds the response once all keys are deleted. For a LeaseRevoke, also removes the lease.
    fn finish_deletion(
        &mut self,
        deletion: Deletion,
        effects: &mut Vec<Effect>,
    ) -> Result<Reply, api::Error> {
        let header = Some(self.state.header());
        let Some(id) = deletion.lease else {
            self.counts.deletes += 1;
            self.response_bytes += deletion.response_size.bytes() as u64;
            if deletion.response_size.is_exceeded() {
                return Err(APPLIED_BUT_TOO_LARGE);
            }
            return Ok(Reply::DeleteRange(pb::DeleteRangeResponse { header, ..deletion.response }));
        };

        if let Some(lease) = self.state.leases.remove(&id) {
            self.toggle_lease(id, lease.ttl);
        }
        self.set(schema::LEASE, &id.0.to_be_bytes(), None);

        self.counts.leases_revoked += 1;
        effects.push(Effect::LeaseRevoked { id });
        Ok(Reply::LeaseRevoke(pb::LeaseRevokeResponse { header }))
    }

    fn put(&mut self, r: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.check_put(r)?;

        let mut txn = self.write_txn();
        let mut response = txn.put(r)?;
        let response_bytes = txn.response_size.bytes();
        txn.finish();

        self.response_bytes += response_bytes as u64;
        response.header = Some(self.state.header());
        Ok(response)
    }

    fn check_put(&self, r: &pb::PutRequest) -> Result<(), Error> {
        if r.lease != 0 && self.state.leases.get(&LeaseId(r.lease)).is_none() {
            return Err(api::Error::LeaseNotFound.into());
        }

        let needs_existing_key = r.ignore_value || r.ignore_lease;
        if needs_existing_key && self.state.keys.get(&r.key).is_none_or(|h| h.last.version == 0) {
            return Err(api::Error::KeyNotFound.into());
        }
        Ok(())
    }

    fn delete_range(&self, r: &pb::DeleteRangeRequest) -> Deletion {
        let mut keys = self.keys_to_delete(r, self.state.revision);
        if failpoint::mutant!("rangeDeleteSkipsKey") {
            keys.truncate(keys.len().max(2) - 1);
        }

        let response = pb::DeleteRangeResponse { deleted: keys.len() as i64, ..Default::default() };
        Deletion {
            response,
            ..Deletion::new(keys, r.prev_kv && self.is_awaited, self.state.response_size())
        }
    }

    fn keys_to_delete(&self, r: &pb::DeleteRangeRequest, at: Revision) -> Vec<Bytes> {
        let span = Span { key: &r.key, end: &r.range_end };
        self.state.keys.live(span, at).map(|(key, _)| Bytes::copy_from_slice(key)).collect()
    }

    fn txn(&mut self, r: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        // Evaluate all compares and validate all operations before the first write, so that the txn
        // is atomic.
        let path = self.compare_to_path(r)?;
        self.check_ops(r, &path, &mut Spans::default())?;

        if path.ops(r).len() > 1 {
            self.counts.txns += 1;
        }

        let mut txn = self.write_txn();
        let mut response = txn.txn(r, &path)?;
        let has_written = txn.sub > 0;
        let size = std::mem::take(&mut txn.response_size);
        txn.finish();

        self.response_bytes += size.bytes() as u64;
        if size.is_exceeded() {
            let error = match has_written {
                true => APPLIED_BUT_TOO_LARGE,
                false => TOO_LARGE,
            };
            return Err(error.into());
        }

        response.header = Some(self.state.header());
        Ok(response)
    }

    fn compare_to_path(&self, r: &pb::TxnRequest) -> Result<TxnPath, Error> {
        let mut succeeded =
            compare_all(&self.state.keys, &self.state.backend, &r.compare, self.state.revision)?;
        if failpoint::mutant!("emptyCompareFails") {
            succeeded &= !r.compare.is_empty();
        }

        let ops = if succeeded { &r.success } else { &r.failure };
        let nested = ops.iter().filter_map(|op| match &op.request {
            Some(Op::RequestTxn(r)) => Some(self.compare_to_path(r)),
            _ => None,
        });

        Ok(TxnPath { succeeded, nested: nested.collect::<Result<_, _>>()? })
    }

    /// Validates the operations on the chosen txn path. `deleted` accumulates the ranges that the
    /// txn has deleted so far. A put with `ignore_value` or `ignore_lease` on such a key rejects
    /// the whole txn. Go etcd misses this case and panics on every member.
    fn check_ops(
        &self,
        r: &pb::TxnRequest,
        path: &TxnPath,
        deleted: &mut Spans,
    ) -> Result<(), Error> {
        let mut nested = path.nested.iter();
        for op in path.ops(r) {
            match &op.request {
                Some(Op::RequestRange(r)) => {
                    check_txn_range(r, self.state.revision, self.state.compact_revision)?
                }
                Some(Op::RequestPut(r)) => {
                    self.check_put(r)?;
                    if (r.ignore_value || r.ignore_lease) && deleted.contains(&r.key) {
                        return Err(api::Error::KeyNotFound.into());
                    }
                }
                Some(Op::RequestTxn(r)) => {
                    self.check_ops(r, nested.next().unwrap_or(path), deleted)?
                }
                Some(Op::RequestDeleteRange(r)) => {
                    deleted.add(r.key.clone(), End::of(&r.key, &r.range_end))
                }
                None => {}
            }
        }

        Ok(())
    }

    fn compact(&mut self, r: &pb::CompactionRequest) -> Result<Reply, Error> {
        let revision = Revision(r.revision);
        if revision <= self.state.compact_revision {
            return Err(api::Error::Compacted.into());
        }
        if revision > self.state.revision {
            return Err(api::Error::FutureRev.into());
        }

        let bytes = schema::revision_key(Rev { main: revision, sub: 0 }, false);
        failpoint::point!("compactBeforeCommitScheduledCompact");
        self.set(schema::META, schema::SCHEDULED_COMPACTION, Some(bytes.into()));
        failpoint::point!("compactAfterCommitScheduledCompact");

        let previous = self.state.compact_revision;
        self.state.compact_revision = revision;
        self.begin_compaction(revision, Some(previous));

        let response = pb::CompactionResponse { header: Some(self.state.header()) };
        Ok(Reply::Compact { response, physical: r.physical })
    }

    fn lease_grant(
        &mut self,
        r: &pb::LeaseGrantRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<Reply, Error> {
        // Reject ID 0, which means "no lease", as Go etcd's `lessor.Grant` does. If a client
        // requests ID 0, the member picks an ID before it proposes the grant.
        if r.id == 0 {
            return Err(api::Error::LeaseNotFound.into());
        }
        if r.ttl > LEASE_TTL_MAX {
            return Err(api::Error::LeaseTTLTooLarge.into());
        }
        let id = LeaseId(r.id);
        if self.state.leases.get(&id).is_some() {
            return Err(api::Error::LeaseExist.into());
        }

        let mut ttl = r.ttl.max(self.options.min_lease_ttl);
        if failpoint::mutant!("minimumTtlIgnored") {
            ttl = r.ttl;
        }

        self.state.leases.insert(&id, Lease { ttl, remaining_ttl: 0, keys: Tree::default() });
        self.save_lease(id);
        self.toggle_lease(id, ttl);

        self.counts.record_grant(ttl);
        effects.push(Effect::LeaseGranted { id, ttl });

        let header = Some(self.state.header());
        Ok(Reply::LeaseGrant(pb::LeaseGrantResponse {
            header,
            id: r.id,
            ttl,
            error: String::new(),
        }))
    }

    fn save_lease(&mut self, id: LeaseId) {
        if let Some(lease) = self.state.leases.get(&id) {
            let record =
                leasepb::Lease { id: id.0, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl };
            self.set(schema::LEASE, &id.0.to_be_bytes(), Some(record.encode_to_vec().into()));
        }
    }

    fn lease_revoke(&self, id: LeaseId) -> Result<Deletion, Error> {
        let lease = self.state.leases.get(&id).ok_or(api::Error::LeaseNotFound)?;

        // Copy each key, because one unread event would keep a shared buffer in memory.
        let keys = lease.keys.iter().map(|(key, _)| Bytes::copy_from_slice(key)).collect();
        Ok(Deletion { lease: Some(id), ..Deletion::new(keys, false, self.state.response_size()) })
    }

    fn lease_checkpoint(&mut self, r: &pb::LeaseCheckpointRequest, effects: &mut Vec<Effect>) {
        let version = self.state.cluster_version.as_deref().and_then(api::version::Version::parse);
        let should_persist = self.options.lease_checkpoint_persist
            || version.is_some_and(|v| (v.major, v.minor) >= (3, 6));

        for checkpoint in &r.checkpoints {
            let id = LeaseId(checkpoint.id);
            if self.state.leases.get(&id).is_none() {
                continue;
            }

            self.with_lease(id, |lease| lease.remaining_ttl = checkpoint.remaining_ttl);
            if should_persist {
                self.save_lease(id);
            }
            effects.push(Effect::LeaseCheckpointed { id, remaining: checkpoint.remaining_ttl });
        }
    }

    fn alarm(
        &mut self,
        r: &pb::AlarmRequest,
        is_marked: bool,
        effects: &mut Vec<Effect>,
    ) -> pb::AlarmResponse {
        use pb::alarm_request::AlarmAction;

        let alarm_key = (MemberId(r.member_id), r.alarm);
        let has_no_type = r.alarm == pb::AlarmType::None as i32;
        let found: Vec<(MemberId, i32)> = match AlarmAction::try_from(r.action) {
            Ok(AlarmAction::Get) => {
                let alarms = self.state.alarms.keys();
                alarms.filter(|(_, alarm)| has_no_type || *alarm == r.alarm).copied().collect()
            }
            Ok(AlarmAction::Activate) if !has_no_type => {
                let was_automatic = self.state.alarms.get(&alarm_key).copied();
                let is_automatic = is_marked && was_automatic != Some(false);

                if was_automatic != Some(is_automatic) {
                    Arc::make_mut(&mut self.state.alarms).insert(alarm_key, is_automatic);
                    self.save_alarm(alarm_key);
                    effects.push(Effect::AlarmsChanged);
                }
                vec![alarm_key]
            }
            Ok(AlarmAction::Deactivate) if self.state.alarms.contains_key(&alarm_key) => {
                Arc::make_mut(&mut self.state.alarms).remove(&alarm_key);
                self.save_alarm(alarm_key);
                effects.push(Effect::AlarmsChanged);
                vec![alarm_key]
            }
            // Go etcd crashes on an unknown action. Return an empty response instead.
            _ => Vec::new(),
        };

        let alarms = found
            .into_iter()
            .map(|(member_id, alarm)| pb::AlarmMember { member_id: member_id.0, alarm })
            .collect();
        pb::AlarmResponse { header: Some(self.state.header()), alarms }
    }

    fn save_alarm(&mut self, (member_id, alarm): (MemberId, i32)) {
        let key = pb::AlarmMember { member_id: member_id.0, alarm }.encode_to_vec();
        let is_automatic = self.state.alarms.get(&(member_id, alarm)).copied();
        let value =
            |is_automatic| Bytes::from(if is_automatic { schema::AUTOMATIC_ALARM } else { "" });
        self.set(schema::ALARM, &key, is_automatic.map(value));

        // Log the alarm change in the words of Go etcd 3.5. Later releases log nothing when an
        // alarm changes.
        let alarm = pb::AlarmType::try_from(alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name());
        tracing::warn!(
            alarm,
            from = format!("{member_id:x}"),
            "alarm {}",
            if is_automatic.is_some() { "raised" } else { "disarmed" }
        );
    }

    fn set_cluster_version(&mut self, version: &str, effects: &mut Vec<Effect>) {
        let from = self.state.cluster_version.as_deref().map(str::to_owned);
        self.state.cluster_version = Some(version.into());
        let value = Bytes::copy_from_slice(version.as_bytes());
        self.set(schema::CLUSTER, schema::CLUSTER_VERSION, Some(value));

        effects.push(Effect::ClusterVersionChanged { from, to: version.to_owned() });
    }

    fn set_attributes(&mut self, id: MemberId, name: String, client_urls: Vec<String>) {
        let Some(member) = self.state.members.get(&id).cloned() else { return };
        self.put_member(Member { name, client_urls: Some(client_urls), ..member });
    }
}

/// The branch that a txn takes, and the branches of its nested txns in order.
struct TxnPath {
    succeeded: bool,
    nested: Vec<TxnPath>,
}

impl TxnPath {
    fn ops<'a>(&self, r: &'a pb::TxnRequest) -> &'a [pb::RequestOp] {
        if self.succeeded { &r.success } else { &r.failure }
    }
}

/// Returns the `prev_kv` for a watch event, given the key's value at the previous main revision.
fn prev_of(replaced: Replaced) -> Prev {
    if failpoint::mutant!("prevValueStale") {
        return Prev::None;
    }
    replaced.previous.map_or(Prev::None, Prev::Stored)
}

impl WriteTxn<'_> {
    fn next_rev(&mut self) -> Rev {
        let rev = Rev { main: self.main, sub: self.sub };
        self.sub += 1;
        rev
    }

    /// Counts the current value of `key` as part of the response, and returns whether it fits.
    fn fits_in_response(&mut self, key: &[u8]) -> bool {
        let size = self.store.state.keys.get(key).map_or(0, |history| history.last.size);
        self.response_size.add_previous(size)
    }

    fn current(&self, key: &Bytes) -> Result<Option<KeyValue>, Error> {
        match self.store.state.keys.get(key) {
            Some(h) if h.last.version > 0 => {
                load_at(&self.store.state.backend, h.last.rev).map(Some)
            }
            _ => Ok(None),
        }
    }

    fn put(&mut self, r: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        let key = &r.key;
        let returns_prev_kv = r.prev_kv && self.store.is_awaited && self.fits_in_response(key);
        let needs_old = returns_prev_kv || r.ignore_value || r.ignore_lease;
        let mut old = if needs_old { self.current(key)? } else { None };
        if failpoint::mutant!("ignoredValueCleared") {
            old = old.map(|old| KeyValue { value: Bytes::new(), ..old });
        }

        let (value, value_crc) = match &old {
            // Copy the value, because it would keep its whole backend page in memory.
            Some(old) if r.ignore_value => (Bytes::copy_from_slice(&old.value), None),
            _ => self.store.values.retain(&r.value),
        };
        let lease = if r.ignore_lease { old.as_ref().map_or(0, |old| old.lease) } else { r.lease };

        let rev = self.next_rev();
        let mut kv = KeyValue {
            key: Bytes::copy_from_slice(key),
            mod_revision: self.main.0,
            value,
            lease,
            ..KeyValue::default()
        };

        // The index fills in `create_revision` and `version`, so it must be updated first.
        let attached_to = self.store.attachable(LeaseId(lease));
        let replaced = self.store.state.keys.put(key, rev, attached_to, &mut kv);
        self.store.retire_value(replaced);
        if kv.version == 1 {
            self.store.live_keys.add(key);
        }

        let kv = Arc::new(kv);
        self.store.set_record(Record::put(rev, kv.clone(), value_crc));
        self.store.move_key(key, replaced.lease, attached_to);

        let is_created = kv.create_revision == kv.mod_revision;
        let prev = if is_created { Prev::None } else { prev_of(replaced) };

        self.store.counts.puts += 1;
        self.store.counts.put_bytes += (kv.key.len() + kv.value.len()) as u64;
        self.events.push(Event::Put { kv, prev });

        let prev_kv = if returns_prev_kv { old } else { None };
        Ok(pb::PutResponse { header: None, prev_kv })
    }

    fn delete_range(
        &mut self,
        r: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        self.store.counts.deletes += 1;
        let keys = self.store.keys_to_delete(r, self.main);
        let deleted = keys.len() as i64;

        let returns_prev_kv = r.prev_kv && self.store.is_awaited;
        let mut previous = PreviousValues::default();
        for key in keys {
            self.delete(key, returns_prev_kv.then_some(&mut previous));
        }

        previous.load(&self.store.state.backend, usize::MAX)?;
        Ok(pb::DeleteRangeResponse { header: None, deleted, prev_kvs: previous.kvs })
    }

    /// Deletes the key if it exists, and notes its value in `previous`.
    fn delete(&mut self, key: Bytes, previous: Option<&mut PreviousValues>) {
        if self.store.state.keys.get(&key).is_none_or(|h| h.last.version == 0) {
            return;
        }

        let rev = self.next_rev();
        let replaced = self.store.state.keys.tombstone(&key, rev);
        self.store.retire_value(replaced);
        self.store.live_keys.remove(&key);
        if !failpoint::mutant!("leaseNotDetached") {
            self.store.move_key(&key, replaced.lease, LeaseId::NONE);
        }
        if let Some(previous) = previous {
            previous.add(replaced.current, &mut self.response_size);
        }

        let kv = Arc::new(KeyValue { key, mod_revision: self.main.0, ..KeyValue::default() });
        self.store.set_record(Record::tombstone(rev, kv.clone()));
        self.events.push(Event::Delete { kv, prev: prev_of(replaced) });
    }

    fn txn(&mut self, r: &pb::TxnRequest, path: &TxnPath) -> Result<pb::TxnResponse, Error> {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();

        for op in path.ops(r) {
            let op_response = match &op.request {
                Some(Op::RequestRange(r)) => OpResponse::ResponseRange(self.range(r)?),
                Some(Op::RequestPut(r)) => {
                    let response = self.put(r)?;
                    OpResponse::ResponsePut(pb::PutResponse {
                        header: Some(self.header()),
                        ..response
                    })
                }
                Some(Op::RequestDeleteRange(r)) => {
                    let response = self.delete_range(r)?;
                    OpResponse::ResponseDeleteRange(pb::DeleteRangeResponse {
                        header: Some(self.header()),
                        ..response
                    })
                }
                Some(Op::RequestTxn(r)) => {
                    let response = self.txn(r, nested.next().unwrap_or(path))?;
                    OpResponse::ResponseTxn(pb::TxnResponse {
                        header: Some(pb::ResponseHeader::default()),
                        ..response
                    })
                }
                None => continue,
            };
            responses.push(pb::ResponseOp { response: Some(op_response) });
        }

        Ok(pb::TxnResponse { header: None, succeeded: path.succeeded, responses })
    }

    /// Returns the header for an operation inside a txn, which carries the revision that the txn
    /// has reached so far.
    fn header(&self) -> pb::ResponseHeader {
        pb::ResponseHeader { revision: self.revision().0, ..Default::default() }
    }

    fn revision(&self) -> Revision {
        if self.sub > 0 { self.main } else { self.main - 1 }
    }

    fn range(&mut self, r: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.store.counts.ranges += 1;
        if !self.store.is_awaited || self.response_size.is_exceeded() {
            return Ok(pb::RangeResponse::default());
        }

        let current = self.revision();
        let at = if r.revision <= 0 { current } else { Revision(r.revision) };
        let state = &self.store.state;
        match range(state, &state.backend, r, at, at >= current, &mut self.response_size) {
            Ok(response) => Ok(pb::RangeResponse { header: Some(self.header()), ..response }),
            // The writes that follow must still be made, as they are on the other members.
            Err(_) if self.response_size.is_exceeded() => Ok(pb::RangeResponse::default()),
            Err(error) => Err(error),
        }
    }

    fn finish(self) {
        if self.sub > 0 {
            self.store.state.revision = self.main;
            self.store.record_change(self.main, self.events);
        }
    }
}
