//! Recognizes the entries that take microseconds to apply, because they need only the key index.

use crate::prepare::decode_request;
use crate::read::predict;
use crate::store::Store;
use api::pb::etcdserverpb as pb;
use api::raft::Entry;
use pb::request_op::Request as Op;

/// Maximum size of a quick entry, in bytes.
const ENTRY_BYTES_MAX: usize = 32 << 10;
/// Maximum number of compares in a quick transaction, and of the operations that it runs.
const OPS_MAX: usize = 4;

fn is_blind_put(put: &pb::PutRequest) -> bool {
    !put.prev_kv && !put.ignore_value && !put.ignore_lease
}

fn is_blind_delete(delete: &pb::DeleteRangeRequest) -> bool {
    !delete.prev_kv && delete.range_end.is_empty()
}

impl Store {
    /// Returns whether applying `entry` next touches a few keys at most, and never reads the
    /// backend.
    pub fn is_quick(&self, entry: &Entry) -> bool {
        if self.has_partial_apply() || entry.data.len() > ENTRY_BYTES_MAX {
            return false;
        }
        let Ok(request) = decode_request(entry) else { return false };

        // The permission check of a put with a lease visits all keys of that lease.
        let checks_leases = self.state.auth().is_enabled();

        // A request with several types is dispatched in this order.
        match (&request.delete_range, &request.lease_revoke, &request.put, &request.txn) {
            (Some(delete), ..) => is_blind_delete(delete),
            (None, None, Some(put), _) => is_blind_put(put) && !(checks_leases && put.lease != 0),
            (None, None, None, Some(txn)) => !checks_leases && self.is_quick_txn(txn),
            _ => false,
        }
    }

    fn is_quick_txn(&self, txn: &pb::TxnRequest) -> bool {
        if txn.compare.len() > OPS_MAX {
            return false;
        }
        let Some(succeeds) = predict(&txn.compare, &self.state) else { return false };
        let ops = if succeeds { &txn.success } else { &txn.failure };

        let is_blind = |op: &pb::RequestOp| match &op.request {
            Some(Op::RequestPut(put)) => is_blind_put(put),
            Some(Op::RequestDeleteRange(delete)) => is_blind_delete(delete),
            _ => false,
        };
        ops.len() <= OPS_MAX && ops.iter().all(is_blind)
    }
}
