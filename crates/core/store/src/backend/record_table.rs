//! The record table: the size and checksum of each record in the backend's `key` bucket, in
//! revision order.
//!
//! Go etcd stores a hash of the whole database with each compaction, and peers compare these
//! hashes. The hash is a CRC, so it can be assembled from the CRCs of its parts. With this table, a
//! compaction therefore reads only the pages from which it deletes.
//!
//! The table takes about eight bytes per record. Each record is packed as follows:
//!
//! ```text
//! varint main - previous main │ varint sub << 1 | tombstone │ varint value length │ CRC, u32 LE
//! ```

use super::schema::put_key;
use crate::index::{Item, Rev};
use crate::tree::Tree;
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::{Buf as _, BufMut as _};
use prost::encoding::{decode_varint, encode_varint};
use std::sync::{Arc, LazyLock};

/// Size in bytes at which a packed chunk of the table is full. Any change rewrites a whole chunk.
const CHUNK_BYTES: usize = 1024;

/// What the record table knows about one record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordInfo {
    pub rev: Rev,
    pub tombstone: bool,
    /// Length of the record's value, an encoded `KeyValue`, in bytes.
    pub len: u32,
    /// CRC-32C of the record's key followed by its value.
    pub crc: u32,
}

impl RecordInfo {
    /// Describes the record with the given revision and value.
    pub fn of(rev: Rev, tombstone: bool, value: &[u8]) -> RecordInfo {
        let mut key = [b't'; 18];
        key[..17].copy_from_slice(&put_key(rev));

        let key_crc = crc32c::crc32c(&key[..17 + usize::from(tombstone)]);
        let crc = crc32c::crc32c_append(key_crc, value);
        // Backend values are smaller than 2 GiB.
        RecordInfo { rev, tombstone, len: value.len() as u32, crc }
    }

    /// Returns the CRC-32C of the data whose CRC is `crc`, followed by this record's key and value.
    pub fn extend_crc(&self, crc: u32) -> u32 {
        shift_crc(crc, self.size() as u32) ^ self.crc
    }

    /// Returns the length of the record's key and value, in bytes.
    pub fn size(&self) -> usize {
        17 + usize::from(self.tombstone) + self.len as usize
    }

    /// Appends the packed form. `previous` is the main revision of the preceding record, or 0.
    pub fn pack(&self, previous: Revision, out: &mut Vec<u8>) {
        encode_varint((self.rev.main - previous) as u64, out);
        encode_varint((self.rev.sub as u64) << 1 | u64::from(self.tombstone), out);
        encode_varint(self.len.into(), out);
        out.put_u32_le(self.crc);
    }

    /// Reads what [`RecordInfo::pack`] wrote. Returns `None` at the end of `bytes`.
    #[inline]
    pub fn unpack(previous: Revision, bytes: &mut &[u8]) -> Option<RecordInfo> {
        if bytes.is_empty() {
            return None;
        }

        let main = previous.saturating_add(decode_varint(bytes).ok()? as i64);
        let sub_and_tombstone = decode_varint(bytes).ok()?;
        let len = decode_varint(bytes).ok()? as u32;
        let crc = bytes.try_get_u32_le().ok()?;

        let rev = Rev { main, sub: (sub_and_tombstone >> 1) as i64 };
        Some(RecordInfo { rev, tombstone: sub_and_tombstone & 1 == 1, len, crc })
    }

    /// Returns the index entry of this record, whose value decodes to `kv`.
    pub fn item(&self, kv: &KeyValue) -> Item {
        match self.tombstone {
            true => Item { rev: self.rev, ..Item::default() },
            false => Item {
                rev: self.rev,
                created: Revision(kv.create_revision),
                version: kv.version,
                size: self.len,
            },
        }
    }
}

/// The [`RecordInfo`] of every flushed record. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct RecordTable {
    /// Nonempty chunks of packed records, by the revision of their first record.
    chunks: Tree<Vec<Rev>, Arc<[u8]>>,
}

fn unpack(mut chunk: &[u8]) -> impl Iterator<Item = RecordInfo> {
    let mut previous = Revision(0);
    std::iter::from_fn(move || {
        let record = RecordInfo::unpack(previous, &mut chunk)?;
        previous = record.rev.main;
        Some(record)
    })
}

impl RecordTable {
    /// Iterates in ascending order over the records from revision `from` onward.
    pub fn iter_from(&self, from: Rev) -> impl Iterator<Item = RecordInfo> {
        let first = self.chunks.floor(&from).map_or(from, |(first, _)| *first);
        self.chunks_from(first)
            .flat_map(|(_, chunk)| unpack(chunk))
            .skip_while(move |r| r.rev < from)
    }

    /// Returns the record with revision `rev`.
    pub fn get(&self, rev: Rev) -> Option<RecordInfo> {
        let (_, chunk) = self.chunks.floor(&rev)?;
        unpack(chunk).find(|record| record.rev == rev)
    }

    /// Iterates over the packed chunks that start at revision `from` or later.
    pub fn chunks_from(&self, from: Rev) -> impl Iterator<Item = (&Rev, &Arc<[u8]>)> {
        self.chunks.range_from(&from)
    }

    /// Adds a packed chunk, such as one from [`RecordTable::chunks_from`]. Ignores an empty one.
    pub fn insert_chunk(&mut self, chunk: &[u8]) {
        if let Some(first) = unpack(chunk).next() {
            self.chunks.insert(&first.rev, chunk.into());
        }
    }

    /// Adds `records`, which must ascend and be newer than all others.
    pub fn append(&mut self, records: &[RecordInfo]) {
        if let Some(first) = records.first() {
            let last_chunk = self.take_chunk(first.rev);
            self.insert(unpack(&last_chunk).chain(records.iter().copied()));
        }
    }

    /// Removes the records with the given revisions, which must ascend.
    pub fn remove(&mut self, mut revs: &[Rev]) {
        while let Some(&first) = revs.first() {
            let chunk = self.take_chunk(first);
            let last = unpack(&chunk).last().map_or(first, |record| record.rev.max(first));
            let (inside, rest) = revs.split_at(revs.partition_point(|rev| *rev <= last));

            self.insert(unpack(&chunk).filter(|record| inside.binary_search(&record.rev).is_err()));
            revs = rest;
        }
    }

    /// Removes and returns the chunk to which `rev` belongs. It is empty if there is none.
    fn take_chunk(&mut self, rev: Rev) -> Arc<[u8]> {
        let Some((&first, _)) = self.chunks.floor(&rev) else { return Arc::default() };
        self.chunks.remove(&first).unwrap_or_default()
    }

    fn insert(&mut self, records: impl Iterator<Item = RecordInfo>) {
        let mut chunk = Vec::with_capacity(2 * CHUNK_BYTES);
        let mut previous = Revision(0);

        for record in records {
            record.pack(previous, &mut chunk);
            previous = record.rev.main;

            if chunk.len() >= CHUNK_BYTES {
                self.insert_chunk(&chunk);
                chunk.clear();
                previous = Revision(0);
            }
        }

        self.insert_chunk(&chunk);
    }
}

/// Multiplies two polynomials modulo the CRC-32C polynomial. Bit 31 is the coefficient of x^0.
fn multiply(a: u32, mut b: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut product = 0;
    for bit in (0..32).rev() {
        product ^= b & (a >> bit & 1).wrapping_neg();
        b = b >> 1 ^ POLYNOMIAL & (b & 1).wrapping_neg();
    }
    product
}

/// Returns what `crc` contributes to the CRC of its data followed by `len` more bytes, which is
/// `crc` times x^(8 * `len`). `crc32c_combine` builds a matrix for this on each call, which takes
/// longer than reading the record.
pub fn shift_crc(crc: u32, len: u32) -> u32 {
    /// `POWERS[i][n]` is x^(8 * n * 256^i).
    static POWERS: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
        let mut powers = [[1 << 31; 256]; 4];
        let mut factor = 1 << (31 - 8);
        for row in &mut powers {
            for n in 1..256 {
                row[n] = multiply(row[n - 1], factor);
            }
            factor = multiply(row[255], factor);
        }
        powers
    });

    let digits = len.to_le_bytes().into_iter().zip(&*POWERS).filter(|(digit, _)| *digit != 0);
    digits.fold(crc, |crc, (digit, row)| multiply(row[usize::from(digit)], crc))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::schema::revision_key;

    #[test]
    fn combined_crc_equals_crc_of_concatenation() {
        let mut direct = crc32c::crc32c(b"key");
        let mut combined = direct;

        for len in [0, 1, 238, 239, 240, 65_519, 70_001, 17 << 20] {
            let rev = Rev { main: Revision(len as i64), sub: 3 };
            let tombstone = len % 2 == 0;
            let value = vec![len as u8; len];

            direct = crc32c::crc32c_append(direct, &revision_key(rev, tombstone));
            direct = crc32c::crc32c_append(direct, &value);
            combined = RecordInfo::of(rev, tombstone, &value).extend_crc(combined);
            assert_eq!(combined, direct, "{len}");
        }
    }

    #[test]
    fn table_matches_a_list_across_chunk_boundaries() {
        let record =
            |n: i64| RecordInfo::of(Rev { main: Revision(n / 3), sub: n % 3 }, n % 5 == 0, b"v");
        let mut table = RecordTable::default();
        let mut list = Vec::from_iter((0..2000).map(record));
        for records in list.chunks(77) {
            table.append(records);
        }

        for step in [7, 2, 1] {
            let revs = Vec::from_iter((0..1500).step_by(step).map(|n| record(n).rev));
            table.remove(&revs);
            list.retain(|record| !revs.contains(&record.rev));
            assert_eq!(Vec::from_iter(table.iter_from(Rev::default())), list);
            assert_eq!(Vec::from_iter(table.iter_from(list[300].rev)), list[300..]);
        }
    }
}
