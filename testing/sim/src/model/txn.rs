//! The model of transactions: evaluates all comparisons, then validates all operations, then
//! applies them.

use super::{Model, WriteTxn, covers};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use std::cmp::Ordering;

/// The branch that a transaction takes, and those of its nested transactions in order.
struct Path {
    succeeded: bool,
    nested: Vec<Path>,
}

impl Path {
    fn ops<'r>(&self, r: &'r pb::TxnRequest) -> impl Iterator<Item = &'r Request> {
        let ops = if self.succeeded { &r.success } else { &r.failure };
        ops.iter().filter_map(|op| op.request.as_ref())
    }
}

/// The puts and deletes of a transaction branch, used to detect a put that overlaps another write.
#[derive(Default)]
struct WriteSet<'r> {
    puts: Vec<&'r Bytes>,
    deletes: Vec<&'r pb::DeleteRangeRequest>,
}

impl<'r> WriteSet<'r> {
    /// Collects the writes of `ops`, or returns `None` if etcd would reject them with a duplicate
    /// key error.
    fn from_ops(ops: &'r [pb::RequestOp]) -> Option<WriteSet<'r>> {
        let requests = || ops.iter().filter_map(|op| op.request.as_ref());
        let mut all = WriteSet::default();

        // Collect the deletes first, because they also conflict with puts that precede them.
        for op in requests() {
            if let Request::RequestDeleteRange(r) = op {
                all.deletes.push(r);
            }
        }

        for op in requests() {
            let Request::RequestTxn(r) = op else { continue };
            let success = WriteSet::from_ops(&r.success)?;
            let failure = WriteSet::from_ops(&r.failure)?;

            // Only one branch of a nested transaction runs, so a key that both branches put is not
            // a duplicate.
            let only_in_failure = failure.puts.iter().filter(|key| !success.puts.contains(key));
            for key in success.puts.iter().chain(only_in_failure) {
                all.put(key)?;
            }
            all.deletes.extend(success.deletes.iter().chain(&failure.deletes));
        }

        for op in requests() {
            if let Request::RequestPut(r) = op {
                all.put(&r.key)?;
            }
        }

        Some(all)
    }

    fn put(&mut self, key: &'r Bytes) -> Option<()> {
        // etcd's duplicate key check never detects an overlap with an unbounded delete.
        let mut deletes = self.deletes.iter().filter(|r| r.range_end.as_ref() != [0]);
        if self.puts.contains(&key) || deletes.any(|r| covers(&r.key, &r.range_end, key)) {
            return None;
        }

        self.puts.push(key);
        Some(())
    }
}

/// Returns whether etcd rejects the transaction with a duplicate key error before proposing it.
pub fn has_duplicate_key(r: &pb::TxnRequest) -> bool {
    [&r.success, &r.failure].into_iter().any(|ops| WriteSet::from_ops(ops).is_none())
}

impl Model {
    pub(super) fn txn(&mut self, r: &pb::TxnRequest) -> Result<pb::TxnResponse, api::Error> {
        if has_duplicate_key(r) {
            return Err(api::Error::DuplicateKey);
        }

        let path = self.choose_branches(r);
        self.check_path(r, &path, &mut Vec::new())?;

        let mut response = self.write(|txn| txn.txn(r, &path));
        response.header = self.header();
        Ok(response)
    }

    /// Runs a read-only transaction.
    pub fn read_txn(&self, r: &pb::TxnRequest) -> Result<pb::TxnResponse, api::Error> {
        self.clone().txn(r)
    }

    fn choose_branches(&self, r: &pb::TxnRequest) -> Path {
        let succeeded = r.compare.iter().all(|c| self.compare(c));
        let mut path = Path { succeeded, nested: Vec::new() };

        let nested = path.ops(r).filter_map(|op| match op {
            Request::RequestTxn(nested) => Some(self.choose_branches(nested)),
            _ => None,
        });
        path.nested = nested.collect();
        path
    }

    /// Validates the operations in the transaction branches that `path` selects. `deleted` collects
    /// the deletes seen so far.
    ///
    /// A put with `ignore_value` or `ignore_lease` fails the whole transaction if an earlier
    /// operation deleted its key. Go etcd panics on every member in that case.
    fn check_path<'r>(
        &self,
        r: &'r pb::TxnRequest,
        path: &Path,
        deleted: &mut Vec<&'r pb::DeleteRangeRequest>,
    ) -> Result<(), api::Error> {
        let mut nested = path.nested.iter();
        for op in path.ops(r) {
            match op {
                Request::RequestRange(r) if r.revision > self.revision => {
                    return Err(api::Error::FutureRev);
                }
                Request::RequestRange(r) if r.revision != 0 && r.revision < self.compacted => {
                    return Err(api::Error::Compacted);
                }
                Request::RequestPut(r) => {
                    self.check_put(r)?;

                    let needs_existing_key = r.ignore_value || r.ignore_lease;
                    let deletes_key = |delete: &&pb::DeleteRangeRequest| {
                        covers(&delete.key, &delete.range_end, &r.key)
                    };
                    if needs_existing_key && deleted.iter().any(deletes_key) {
                        return Err(api::Error::KeyNotFound);
                    }
                }
                Request::RequestTxn(r) => {
                    let nested_path = nested.next().expect("each nested txn has a path");
                    self.check_path(r, nested_path, deleted)?;
                }
                Request::RequestDeleteRange(r) => deleted.push(r),
                Request::RequestRange(_) => {}
            }
        }

        Ok(())
    }

    /// Evaluates a comparison, which every key in its range must satisfy. For a missing key, value
    /// comparisons fail and numeric fields are 0.
    fn compare(&self, c: &pb::Compare) -> bool {
        let in_range: Vec<_> =
            self.live.values().filter(|kv| covers(&c.key, &c.range_end, &kv.key)).collect();
        if in_range.is_empty() {
            return match c.target() {
                CompareTarget::Value => false,
                _ => holds(c.result(), 0.cmp(&operand(c))),
            };
        }

        in_range.iter().all(|kv| {
            let order = match c.target() {
                CompareTarget::Version => kv.version.cmp(&operand(c)),
                CompareTarget::Create => kv.create_revision.cmp(&operand(c)),
                CompareTarget::Mod => kv.mod_revision.cmp(&operand(c)),
                CompareTarget::Lease => kv.lease.cmp(&operand(c)),
                CompareTarget::Value => {
                    let expected: &[u8] = match &c.target_union {
                        Some(TargetUnion::Value(value)) => value.as_ref(),
                        _ => &[],
                    };
                    kv.value.as_ref().cmp(expected)
                }
            };
            holds(c.result(), order)
        })
    }
}

fn operand(c: &pb::Compare) -> i64 {
    match (c.target(), &c.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(n)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(n)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(n)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(n))) => *n,
        _ => 0,
    }
}

fn holds(result: CompareResult, order: Ordering) -> bool {
    match result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::NotEqual => order.is_ne(),
    }
}

impl WriteTxn<'_> {
    fn txn(&mut self, r: &pb::TxnRequest, path: &Path) -> pb::TxnResponse {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        for op in path.ops(r) {
            let response = match op {
                Request::RequestRange(r) => Response::ResponseRange(self.range(r)),
                Request::RequestPut(r) => Response::ResponsePut(self.put(r)),
                Request::RequestDeleteRange(r) => Response::ResponseDeleteRange(self.delete(r)),
                Request::RequestTxn(r) => {
                    let nested_path = nested.next().expect("each nested txn has a path");
                    Response::ResponseTxn(self.txn(r, nested_path))
                }
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }

        pb::TxnResponse { header: None, succeeded: path.succeeded, responses }
    }

    /// Runs a range inside the transaction. At the current revision, it sees the transaction's
    /// earlier writes.
    fn range(&self, r: &pb::RangeRequest) -> pb::RangeResponse {
        let response = self.model.range(r).expect("the path was checked");
        pb::RangeResponse { header: None, ..response }
    }
}

/// Normalizes a response for comparison with the model: keeps only the revision in its header, and
/// removes nested headers.
pub fn normalize(response: &mut member::Response) {
    let keep = |header: &mut Option<pb::ResponseHeader>| {
        if let Some(header) = header {
            *header = pb::ResponseHeader { revision: header.revision, ..Default::default() };
        }
    };

    match response {
        member::Response::Put(r) => keep(&mut r.header),
        member::Response::DeleteRange(r) => keep(&mut r.header),
        member::Response::Compact(r) => keep(&mut r.header),
        member::Response::LeaseGrant(r) => keep(&mut r.header),
        member::Response::LeaseRevoke(r) => keep(&mut r.header),
        member::Response::Alarm(r) => keep(&mut r.header),
        member::Response::Range(r) => keep(&mut r.header),
        member::Response::AuthEnable(r) => keep(&mut r.header),
        member::Response::AuthDisable(r) => keep(&mut r.header),
        member::Response::AuthStatus(r) => keep(&mut r.header),
        member::Response::UserAdd(r) => keep(&mut r.header),
        member::Response::UserGet(r) => keep(&mut r.header),
        member::Response::UserList(r) => keep(&mut r.header),
        member::Response::UserDelete(r) => keep(&mut r.header),
        member::Response::UserChangePassword(r) => keep(&mut r.header),
        member::Response::UserGrantRole(r) => keep(&mut r.header),
        member::Response::UserRevokeRole(r) => keep(&mut r.header),
        member::Response::RoleAdd(r) => keep(&mut r.header),
        member::Response::RoleGet(r) => keep(&mut r.header),
        member::Response::RoleList(r) => keep(&mut r.header),
        member::Response::RoleDelete(r) => keep(&mut r.header),
        member::Response::RoleGrantPermission(r) => keep(&mut r.header),
        member::Response::RoleRevokePermission(r) => keep(&mut r.header),
        // Clear a downgrade response, because its header and version depend on when it was built,
        // which the model does not know.
        member::Response::Downgrade(r) => *r = pb::DowngradeResponse::default(),
        member::Response::TokenAssigned { response, .. } => keep(&mut response.header),
        member::Response::Txn(r) => {
            keep(&mut r.header);
            normalize_txn(r);
        }
        _ => {}
    }
}

fn normalize_txn(r: &mut pb::TxnResponse) {
    for op in &mut r.responses {
        match &mut op.response {
            Some(Response::ResponseRange(r)) => r.header = None,
            Some(Response::ResponsePut(r)) => r.header = None,
            Some(Response::ResponseDeleteRange(r)) => r.header = None,
            Some(Response::ResponseTxn(r)) => {
                r.header = None;
                normalize_txn(r);
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::Op;

    fn txn(ops: Vec<Request>) -> pb::TxnRequest {
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        pb::TxnRequest { success, ..Default::default() }
    }

    fn put(key: &'static str) -> Request {
        Request::RequestPut(pb::PutRequest {
            key: key.into(),
            value: "new".into(),
            ..Default::default()
        })
    }

    fn delete(key: &'static str, end: &'static str) -> Request {
        Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: false,
        })
    }

    fn nested(ops: Vec<Request>) -> Request {
        Request::RequestTxn(txn(ops))
    }

    #[test]
    fn duplicate_key_check_matches_etcd() {
        let refused = |ops| has_duplicate_key(&txn(ops));
        assert!(refused(vec![put("b"), put("b")]));
        assert!(refused(vec![put("b"), delete("a", "c")]));
        assert!(refused(vec![nested(vec![delete("b", "")]), put("b")]));
        assert!(refused(vec![nested(vec![put("b")]), nested(vec![put("b")])]));

        assert!(
            !refused(vec![nested(vec![put("b")]), nested(vec![delete("b", "")])]),
            "a delete in a later nested txn is not a conflict"
        );
        assert!(
            !refused(vec![delete("a", "\0"), put("b")]),
            "an unbounded delete is not a conflict"
        );

        let both = pb::TxnRequest { failure: txn(vec![put("b")]).success, ..txn(vec![put("b")]) };
        assert!(
            !has_duplicate_key(&both) && !refused(vec![Request::RequestTxn(both)]),
            "only one branch runs"
        );
    }

    #[test]
    fn key_deleted_in_txn_has_no_value_for_ignore_value_or_prev_kv() {
        let mut model = Model::default();
        let old = pb::PutRequest { key: "b".into(), value: "old".into(), ..Default::default() };
        model.apply(&Op::Put(old.clone())).unwrap();

        let keep =
            Request::RequestPut(pb::PutRequest { value: Bytes::new(), ignore_value: true, ..old });
        assert_eq!(model.txn(&txn(vec![delete("a", "\0"), keep])), Err(api::Error::KeyNotFound));

        model.txn(&txn(vec![nested(vec![put("b")]), nested(vec![delete("b", "")])])).unwrap();
        let previous = model.events(3).iter().map(|h| h.prev.as_ref().unwrap().value.clone());
        assert_eq!(previous.collect::<Vec<_>>(), ["old", "old"]);

        model.txn(&txn(vec![put("b")])).unwrap();
        model.txn(&txn(vec![delete("a", "\0"), put("b")])).unwrap();
        let put = &model.events(5)[1];
        assert_eq!((put.kv.version, put.kv.create_revision, &put.prev), (1, 5, &None));
    }
}
