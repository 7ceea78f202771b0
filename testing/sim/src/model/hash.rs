//! An independent implementation of HashKV for the model.

use super::Model;
use api::pb::mvccpb::KeyValue;
use prost::Message as _;
use std::collections::BTreeSet;

impl Model {
    /// Computes HashKV at an uncompacted revision, following Go etcd's
    /// `server/storage/mvcc/hash.go`.
    pub fn hash_kv(&self, revision: i64) -> u32 {
        let mut hash = crc32c_update(0, b"key");
        let records = || self.records.iter().filter(|r| r.main <= revision);
        // Equivalent of Go etcd's `index.Keep(revision)`: the latest revision of every key that
        // existed then. Records up to the compact revision are hashed only if they are in this set,
        // or if the set is empty.
        let newest: BTreeSet<_> = self.newest_at(revision).into_values().collect();
        let lived = records().filter(|r| r.kv.is_some()).map(|r| (r.main, r.sub));
        let keep: BTreeSet<_> = lived.filter(|at| newest.contains(at)).collect();
        for r in records() {
            let old = r.main <= self.compacted;
            let dropped = old && !keep.is_empty() && !keep.contains(&(r.main, r.sub));
            if dropped || r.kv.is_none() && r.main == self.compacted {
                continue;
            }
            let mut key = Vec::with_capacity(18);
            key.extend_from_slice(&r.main.to_be_bytes());
            key.push(b'_');
            key.extend_from_slice(&r.sub.to_be_bytes());
            if r.kv.is_none() {
                key.push(b't');
            }
            let value =
                r.kv.clone()
                    .unwrap_or_else(|| KeyValue { key: r.key.clone(), ..KeyValue::default() });
            hash = crc32c_update(hash, &key);
            hash = crc32c_update(hash, &value.encode_to_vec());
        }
        hash
    }
}

/// Computes CRC-32C bit by bit, to be independent of the library that the server uses.
fn crc32c_update(crc: u32, bytes: &[u8]) -> u32 {
    let mut crc = !crc;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}

#[test]
fn crc32c_matches_check_value() {
    assert_eq!(crc32c_update(0, b"123456789"), 0xe306_9283);
}
