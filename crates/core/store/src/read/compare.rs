//! Evaluates the compares of a transaction.

use crate::backend::{RecordReader, load_at};
use crate::index::{KeyIndex, Span};
use crate::state::Applied;
use api::Revision;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;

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
            let kv =
                if needs_record(c) { load_at(records, item.rev)? } else { item.without_value() };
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
    use pb::compare::CompareTarget::{Create, Lease, Mod, Value, Version};
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};

    // An operand of another type than the target counts as zero or empty.
    let ordering = match (CompareTarget::try_from(c.target), &c.target_union) {
        (Ok(Value), Some(TargetUnion::Value(v))) => kv.value.cmp(v),
        (Ok(Create), Some(TargetUnion::CreateRevision(v))) => kv.create_revision.cmp(v),
        (Ok(Mod), Some(TargetUnion::ModRevision(v))) => kv.mod_revision.cmp(v),
        (Ok(Version), Some(TargetUnion::Version(v))) => kv.version.cmp(v),
        (Ok(Lease), Some(TargetUnion::Lease(v))) => kv.lease.cmp(v),
        (Ok(Value), _) => kv.value.len().cmp(&0),
        (Ok(Create), _) => kv.create_revision.cmp(&0),
        (Ok(Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(Version), _) => kv.version.cmp(&0),
        (Ok(Lease), _) => kv.lease.cmp(&0),
        (Err(_), _) => std::cmp::Ordering::Equal,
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
