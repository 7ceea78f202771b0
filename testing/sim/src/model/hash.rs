//! An independent implementation of HashKV for the model.

use super::Model;
use api::pb::mvccpb::KeyValue;
use prost::Message as _;
use std::collections::BTreeSet;

impl Model {
    /// Computes HashKV at an uncompacted revision, following Go etcd's
    /// `server/storage/mvcc/hash.go`.
    pub fn hash_kv(&self, revision: i64) -> u32 {
        let records = || self.records.iter().filter(|record| record.main <= revision);

        // Equivalent of Go etcd's `index.Keep(revision)`: the latest revision of every key that
        // existed then. Records up to the compact revision are hashed only if they are in this set,
        // or if the set is empty.
        let newest: BTreeSet<_> = self.newest_at(revision).into_values().collect();
        let puts = records().filter(|record| record.kv.is_some());
        let put_revisions = puts.map(|record| (record.main, record.sub));
        let keep: BTreeSet<_> = put_revisions.filter(|put| newest.contains(put)).collect();

        let mut hash = crc32c_update(0, b"key");
        for record in records() {
            let is_tombstone = record.kv.is_none();
            let is_old = record.main <= self.compacted;
            let is_dropped =
                is_old && !keep.is_empty() && !keep.contains(&(record.main, record.sub));
            if is_dropped || (is_tombstone && record.main == self.compacted) {
                continue;
            }

            // Encode the record as the backend's `key` bucket stores it.
            let mut key = Vec::with_capacity(18);
            key.extend_from_slice(&record.main.to_be_bytes());
            key.push(b'_');
            key.extend_from_slice(&record.sub.to_be_bytes());
            if is_tombstone {
                key.push(b't');
            }
            let value = match &record.kv {
                Some(kv) => kv.clone(),
                None => KeyValue { key: record.key.clone(), ..KeyValue::default() },
            };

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
