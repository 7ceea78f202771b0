//! Guarded writes and transactions of the leasing client. Transactions that only read cached keys
//! are evaluated locally.

use super::cache::{Cache, CachedValue};
use super::{Leasing, WriteGuard, cached_response, is_cacheable};
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use api::recipes::{created_before, op};
use bytes::Bytes;
use pb::compare::{CompareResult, TargetUnion};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use std::cmp::Ordering;

/// The keys and key ranges that a request may write.
#[derive(Debug, Default)]
pub(super) struct WriteSet {
    pub keys: Vec<Bytes>,
    pub ranges: Vec<(Bytes, Bytes)>,
}

impl WriteSet {
    fn collect(&mut self, operations: &[pb::RequestOp]) {
        for operation in operations {
            match &operation.request {
                Some(Op::RequestPut(put)) => self.keys.push(put.key.clone()),
                Some(Op::RequestDeleteRange(delete)) if delete.range_end.is_empty() => {
                    self.keys.push(delete.key.clone());
                }
                Some(Op::RequestDeleteRange(delete)) => {
                    self.ranges.push((delete.key.clone(), delete.range_end.clone()));
                }
                Some(Op::RequestTxn(txn)) => {
                    self.collect(&txn.success);
                    self.collect(&txn.failure);
                }
                Some(Op::RequestRange(_)) | None => {}
            }
        }
    }

    fn of(request: &pb::TxnRequest) -> WriteSet {
        let mut written = WriteSet::default();
        written.collect(&request.success);
        written.collect(&request.failure);

        written.keys.sort();
        written.keys.dedup();
        written
    }

    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }
}

type Responses = (Option<pb::ResponseHeader>, Vec<pb::ResponseOp>);

impl Leasing {
    /// Executes a transaction. One that only reads cached keys does not contact the server.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// # let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// assert!(leasing.txn(pb::TxnRequest::default()).await?.succeeded);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires, possibly while waiting for
    /// another owner to release a key.
    ///
    /// # Cancel safety
    /// If this method is dropped, the write may or may not be applied. Its keys leave the cache.
    pub async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        if let Some(response) = self.evaluate_locally(&request) {
            return Ok(response);
        }

        let written = WriteSet::of(&request);
        if written.is_empty() {
            return self.client.send(request).await;
        }

        let requests = vec![op(Op::RequestTxn(request))];
        let (header, mut responses) = self.write(&written, requests, None).await?;
        match responses.drain(..).next().and_then(|response| response.response) {
            Some(OpResponse::ResponseTxn(txn)) => Ok(pb::TxnResponse { header, ..txn }),
            _ => Err(super::response_type_error()),
        }
    }

    fn evaluate_locally(&self, request: &pb::TxnRequest) -> Option<pb::TxnResponse> {
        let mut cache = self.shared.cache.lock();
        self.own_lease()?;
        evaluate(&mut cache, request)
    }

    /// Executes `requests` in one transaction once no other client owns a key in `written`. If
    /// `read_key` is set, `requests[1]` must read that key, and its result is cached.
    pub(super) async fn write(
        &self,
        written: &WriteSet,
        requests: Vec<pb::RequestOp>,
        read_key: Option<&Bytes>,
    ) -> Result<Responses, Error> {
        loop {
            let mut compare = Vec::new();
            for (key, end) in &written.ranges {
                compare.push(self.guard_range(key, end).await?);
            }

            // Send the write, guarded by comparisons that fail if a key has another owner.
            let pending = self.shared.cache.lock().begin_write(&written.keys, &written.ranges);
            let writing = WriteGuard { leasing: self, pending: Some(pending) };
            compare.extend(written.keys.iter().map(|key| self.unowned_or_own_compare(key)));
            let failure = written.keys.iter().map(|key| self.owner_of(key)).collect();
            let request = pb::TxnRequest { compare, success: requests.clone(), failure };
            let result = self.client.send(request).await?;

            let cached = match read_key {
                Some(key) if result.succeeded => read_back_value(&result).map(|value| (key, value)),
                _ => None,
            };
            writing.end(cached);

            if result.succeeded {
                return Ok((result.header, result.responses));
            }
            self.revoke_conflicts(result).await?;
        }
    }

    /// Returns an operation that reads the leasing key of `key`.
    fn owner_of(&self, key: &Bytes) -> pb::RequestOp {
        let key = self.shared.mapper.leasing_key(key);
        op(Op::RequestRange(pb::RangeRequest { key, ..Default::default() }))
    }

    /// Revokes the ownerships that blocked a write. `result` is the write's failed transaction,
    /// whose failure branch read the leasing keys of the keys to be written.
    async fn revoke_conflicts(&self, result: pb::TxnResponse) -> Result<(), Error> {
        for response in result.responses {
            if let Some(OpResponse::ResponseRange(range)) = response.response {
                self.revoke_all(&range).await?;
            }
        }
        Ok(())
    }

    /// Revokes every leasing key in `range` that the cache does not record as owned by this client.
    /// Returns the highest create revision of the remaining leasing keys.
    async fn revoke_all(&self, range: &pb::RangeResponse) -> Result<i64, Error> {
        let mut newest = 0;
        for kv in &range.kvs {
            let key = self.shared.mapper.key_of(&kv.key).unwrap_or_default();
            let is_ours = self.lease() == Some(kv.lease)
                && self.shared.cache.lock().revision(&key) >= kv.create_revision;
            if is_ours {
                newest = newest.max(kv.create_revision);
            } else {
                self.revoke(&kv.key, kv.create_revision).await?;
            }
        }

        Ok(newest)
    }

    /// Revokes other clients' ownerships in a range. Returns a comparison that fails if a key in
    /// the range gets a new owner.
    async fn guard_range(&self, key: &Bytes, end: &Bytes) -> Result<pb::Compare, Error> {
        let (first, end) = self.shared.mapper.range(key, end);
        let request = pb::RangeRequest {
            key: first.clone(),
            range_end: end.clone(),
            keys_only: true,
            ..Default::default()
        };
        let owners = self.client.send(request).await?;

        let newest = self.revoke_all(&owners).await?;
        Ok(pb::Compare { range_end: end, ..created_before(&first, newest + 1) })
    }
}

/// Returns the value to cache after a single-key write, whose transaction reads the key back in its
/// second operation.
fn read_back_value(result: &pb::TxnResponse) -> Option<CachedValue> {
    let Some(OpResponse::ResponseRange(range)) = result.responses.get(1)?.response.as_ref() else {
        return None;
    };
    Some(CachedValue { header: result.header?, kv: range.kvs.first().cloned() })
}

/// Evaluates a read-only transaction against the cache. Returns `None` if it must be sent to the
/// server.
fn evaluate(cache: &mut Cache, request: &pb::TxnRequest) -> Option<pb::TxnResponse> {
    let mut header = pb::ResponseHeader::default();
    let mut keep_newest_header = |cached: &CachedValue| {
        if cached.header.revision >= header.revision {
            header = cached.header;
        }
    };

    let mut succeeded = true;
    for compare in &request.compare {
        if !compare.range_end.is_empty() {
            return None;
        }
        let cached = cache.get(&compare.key)?;
        keep_newest_header(cached);
        succeeded &= apply_compare(cached, compare)?;
    }

    let operations = if succeeded { &request.success } else { &request.failure };
    let mut responses = Vec::with_capacity(operations.len());
    for operation in operations {
        let Some(Op::RequestRange(get)) = &operation.request else { return None };
        if !is_cacheable(get) {
            return None;
        }

        let cached = cache.get(&get.key)?;
        keep_newest_header(cached);
        // As in etcd, responses nested in a transaction have no header of their own.
        let range = pb::RangeResponse { header: None, ..cached_response(cached, get) };
        responses.push(pb::ResponseOp { response: Some(OpResponse::ResponseRange(range)) });
    }

    // A transaction that reads no key has no revision to report, so it goes to the server.
    if header.revision <= 0 {
        return None;
    }
    Some(pb::TxnResponse { header: Some(header), succeeded, responses })
}

/// Evaluates a comparison as etcd's `applyCompare` does. Returns `None` for an unknown target or
/// operator.
fn apply_compare(cached: &CachedValue, compare: &pb::Compare) -> Option<bool> {
    let kv = cached.kv.as_ref();
    let compare_field = |field: fn(&api::pb::mvccpb::KeyValue) -> i64, operand: &i64| {
        kv.map_or(0, field).cmp(operand)
    };

    let order = match compare.target_union.as_ref()? {
        // A value comparison on a missing key always fails, even against the empty value.
        TargetUnion::Value(value) => match kv {
            Some(kv) => kv.value.as_ref().cmp(value.as_ref()),
            None => return Some(false),
        },
        TargetUnion::CreateRevision(operand) => compare_field(|kv| kv.create_revision, operand),
        TargetUnion::ModRevision(operand) => compare_field(|kv| kv.mod_revision, operand),
        TargetUnion::Version(operand) => compare_field(|kv| kv.version, operand),
        TargetUnion::Lease(operand) => compare_field(|kv| kv.lease, operand),
    };

    Some(match CompareResult::try_from(compare.result).ok()? {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    })
}

#[cfg(test)]
mod tests {
    use super::super::Limits;
    use super::*;
    use api::pb::mvccpb::KeyValue;
    use api::recipes::{created_at, modified_at};
    use tokio::time::Instant;

    fn populated_cache() -> Cache {
        let mut cache = Cache::new(Limits::default());
        let kv = KeyValue {
            key: "a".into(),
            value: "v".into(),
            create_revision: 3,
            mod_revision: 5,
            version: 2,
            lease: 0,
        };

        for (key, revision, kv) in [("a", 6, Some(kv)), ("none", 7, None)] {
            let pending = cache.begin_read(&key.into(), Instant::now()).unwrap();
            let header = pb::ResponseHeader { revision, ..Default::default() };
            cache.end_read(pending, Some(CachedValue { header, kv }));
        }

        cache
    }

    fn get(key: &'static str) -> pb::RequestOp {
        op(Op::RequestRange(pb::RangeRequest { key: key.into(), ..Default::default() }))
    }

    #[test]
    fn read_only_txn_is_served_from_cache() {
        let txn = pb::TxnRequest {
            compare: vec![modified_at(&"a".into(), 5), created_at(&"none".into(), 0)],
            success: vec![get("a"), get("none")],
            failure: vec![get("unknown")],
        };

        let result = evaluate(&mut populated_cache(), &txn).unwrap();
        assert!(result.succeeded);
        assert_eq!(result.header.unwrap().revision, 7);
        assert_eq!(result.responses.len(), 2);

        let other = pb::TxnRequest { compare: vec![modified_at(&"a".into(), 4)], ..txn.clone() };
        assert!(
            evaluate(&mut populated_cache(), &other).is_none(),
            "the chosen branch reads an uncached key"
        );

        let put = op(Op::RequestPut(pb::PutRequest { key: "a".into(), ..Default::default() }));
        let writes = pb::TxnRequest { success: vec![get("a"), put], ..txn.clone() };
        assert!(evaluate(&mut populated_cache(), &writes).is_none());
        assert!(evaluate(&mut populated_cache(), &pb::TxnRequest::default()).is_none());
    }

    #[test]
    fn comparisons_match_etcd() {
        let cache = &mut populated_cache();
        let value = |key: &'static str, result, value: &'static str| pb::Compare {
            key: key.into(),
            result: result as i32,
            target_union: Some(TargetUnion::Value(value.into())),
            ..Default::default()
        };

        for (compare, expected) in [
            (value("a", CompareResult::Equal, "v"), true),
            (value("a", CompareResult::Less, "w"), true),
            (value("a", CompareResult::Greater, "v"), false),
            // As in etcd, even `NotEqual` fails on the value of a missing key.
            (value("none", CompareResult::NotEqual, "v"), false),
            (created_at(&"none".into(), 0), true),
            (modified_at(&"a".into(), 0), false),
        ] {
            let cached = cache.get(&compare.key).unwrap();
            assert_eq!(apply_compare(cached, &compare), Some(expected), "{compare:?}");
        }
    }

    #[test]
    fn write_set_covers_both_branches_and_nested_txns() {
        let put = |key: &'static str| {
            op(Op::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() }))
        };
        let delete = |key: &'static str, end: &'static str| {
            op(Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.into(),
                range_end: end.into(),
                ..Default::default()
            }))
        };
        let inner =
            pb::TxnRequest { failure: vec![put("b"), delete("c", "")], ..Default::default() };
        let txn = pb::TxnRequest {
            success: vec![put("a"), get("z"), put("b")],
            failure: vec![op(Op::RequestTxn(inner)), delete("d", "e")],
            ..Default::default()
        };

        let written = WriteSet::of(&txn);
        assert_eq!(written.keys, ["a", "b", "c"]);
        assert_eq!(written.ranges, [("d".into(), "e".into())]);
    }
}
