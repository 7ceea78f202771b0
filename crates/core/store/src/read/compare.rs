//! Evaluates the compares of a transaction.

use crate::backend::{RecordReader, load};
use crate::index::{KeyIndex, Span};
use crate::state::Applied;
use api::Revision;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;

/// Maximum number of compares whose result is predicted.
const PREDICTED_COMPARES_MAX: usize = 16;

/// Returns whether all compares of a txn succeed at revision `at`.
pub fn compare_all<R: RecordReader>(
    keys: &KeyIndex,
    records: &R,
    compares: &[pb::Compare],
    at: Revision,
) -> Result<bool, R::Error> {
    for c in compares {
        let span = Span { key: &c.key, end: &c.range_end };

        let mut has_keys = false;
        for (_, item) in keys.live(span, at) {
            has_keys = true;
            let kv = if needs_record(c) { load(records, &item)? } else { item.without_value() };
            if !compare_one(c, &kv) {
                return Ok(false);
            }
        }

        // If no key exists, a value compare fails and the other targets compare against zero.
        if !has_keys {
            if c.target == pb::compare::CompareTarget::Value as i32 {
                return Ok(false);
            }
            if !compare_one(c, &KeyValue::default()) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Returns whether a compare must read records. The key index has no values, and omits a lease that
/// no longer exists.
pub fn needs_record(compare: &pb::Compare) -> bool {
    use pb::compare::CompareTarget::{Lease, Value};
    compare.target == Value as i32 || compare.target == Lease as i32
}

fn compare_one(c: &pb::Compare, kv: &KeyValue) -> bool {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};

    let union = c.target_union.as_ref();
    let ordering = match CompareTarget::try_from(c.target) {
        Ok(CompareTarget::Value) => {
            let operand = match union {
                Some(TargetUnion::Value(v)) => v.clone(),
                _ => Bytes::new(),
            };
            kv.value.cmp(&operand)
        }
        Ok(CompareTarget::Create) => {
            let operand = if let Some(TargetUnion::CreateRevision(v)) = union { *v } else { 0 };
            kv.create_revision.cmp(&operand)
        }
        Ok(CompareTarget::Mod) => {
            let operand = if let Some(TargetUnion::ModRevision(v)) = union { *v } else { 0 };
            kv.mod_revision.cmp(&operand)
        }
        Ok(CompareTarget::Version) => {
            let operand = if let Some(TargetUnion::Version(v)) = union { *v } else { 0 };
            kv.version.cmp(&operand)
        }
        Ok(CompareTarget::Lease) => {
            let operand = if let Some(TargetUnion::Lease(v)) = union { *v } else { 0 };
            kv.lease.cmp(&operand)
        }
        Err(_) => std::cmp::Ordering::Equal,
    };

    match CompareResult::try_from(c.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

/// Returns whether `compares` succeed in `applied`, if a few lookups in the key index decide it.
pub fn predict(compares: &[pb::Compare], applied: &Applied) -> Option<bool> {
    let is_lookup = |compare: &pb::Compare| compare.range_end.is_empty() && !needs_record(compare);
    if compares.len() > PREDICTED_COMPARES_MAX || !compares.iter().all(is_lookup) {
        return None;
    }

    compare_all(&applied.keys, &applied.backend, compares, applied.revision).ok()
}
