//! The model of range requests: selects the keys in the range, then filters, sorts and applies the
//! limit.

use super::{Model, covers};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};
use std::cmp::Ordering;

impl Model {
    pub fn range(&self, r: &pb::RangeRequest) -> Result<pb::RangeResponse, api::Error> {
        if r.revision > self.revision {
            return Err(api::Error::FutureRev);
        }
        if r.revision > 0 && r.revision < self.compacted {
            return Err(api::Error::Compacted);
        }

        let all = if r.revision <= 0 {
            self.live.values().cloned().collect()
        } else {
            self.key_values_at(r.revision)
        };
        let mut kvs: Vec<KeyValue> =
            all.into_iter().filter(|kv| covers(&r.key, &r.range_end, &kv.key)).collect();

        let count = kvs.len() as i64;
        if r.count_only {
            return Ok(pb::RangeResponse {
                header: self.header(),
                kvs: Vec::new(),
                more: false,
                count,
            });
        }

        let limit = if r.limit > 0 { r.limit as usize } else { usize::MAX };
        // Without a sort order or filters, Go etcd fetches only `limit + 1` keys and sorts just
        // those, whatever the sort target.
        if r.sort_order() == SortOrder::None && !is_filtered(r) {
            kvs.truncate(limit.saturating_add(1));
        }

        kvs.retain(|kv| passes(r, kv));
        kvs.sort_by(|a, b| order(r, a, b));

        let more = kvs.len() > limit;
        kvs.truncate(limit);

        if r.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }

        Ok(pb::RangeResponse { header: self.header(), kvs, more, count })
    }
}

/// Returns whether the request filters by create or mod revision.
pub fn is_filtered(r: &pb::RangeRequest) -> bool {
    [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision] != [0; 4]
}

fn passes(r: &pb::RangeRequest, kv: &KeyValue) -> bool {
    // A maximum of 0 means no limit.
    let is_within =
        |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);

    is_within(kv.mod_revision, r.min_mod_revision, r.max_mod_revision)
        && is_within(kv.create_revision, r.min_create_revision, r.max_create_revision)
}

fn order(r: &pb::RangeRequest, a: &KeyValue, b: &KeyValue) -> Ordering {
    let ascending = match r.sort_target() {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };

    if r.sort_order() == SortOrder::Descend { ascending.reverse() } else { ascending }
}
