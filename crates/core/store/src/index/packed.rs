//! Delta encoding for the ascending revisions of one key. A revision typically takes three to seven
//! bytes, which determines the memory cost of uncompacted history.
//!
//! ```text
//! one byte     tag: 2 bits │ sub: 6 bits
//! varint       main - previous main
//! varint       sub, if sub ≥ 63
//! two varints  created │ version, if tag is Other
//! varint       record size
//! ```

use super::revision::{Item, Rev};
use api::Revision;
use prost::encoding::{decode_varint, encode_varint};
use smallvec::SmallVec;

/// Describes how an item's create revision and version derive from the previous item.
#[derive(Clone, Copy)]
enum Tag {
    /// The revision updates an existing key: its create revision is that of the previous item, and
    /// its version is one higher.
    Next = 0,
    /// The key was created at this revision, with version 1.
    Created = 1,
    Tombstone = 2,
    /// The create revision and version cannot be derived and are stored explicitly, as for a key's
    /// oldest revision after a compaction.
    Other = 3,
}

/// Escape value of the 6-bit `sub` field. Sub-revisions of 63 or more follow as a varint.
const SUB_ESCAPE: i64 = 63;
/// Maximum encoded size of one item, in bytes.
const ENCODED_LEN_MAX: usize = 1 + 4 * 10 + 5;

/// A buffer of packed revisions. For most keys it fits inline and needs no heap allocation.
pub type Packed = SmallVec<u8, 16>;

impl Tag {
    fn of(last: &Item, item: &Item) -> Tag {
        match (item.created, item.version) {
            (Revision(0), 0) => Tag::Tombstone,
            (created, 1) if created == item.rev.main => Tag::Created,
            fields if fields == (last.created, last.version.wrapping_add(1)) => Tag::Next,
            _ => Tag::Other,
        }
    }
}

/// Appends `item`, encoded relative to the previous item `last`. Pass `Item::default()` for the
/// first item.
pub fn push(bytes: &mut Packed, last: &Item, item: &Item) {
    let mut buf = [0; ENCODED_LEN_MAX];
    let tag = Tag::of(last, item);
    let sub = if (0..SUB_ESCAPE).contains(&item.rev.sub) { item.rev.sub } else { SUB_ESCAPE };
    buf[0] = tag as u8 | (sub as u8) << 2;

    let mut rest = &mut buf[1..];
    encode_varint(item.rev.main.0.wrapping_sub(last.rev.main.0) as u64, &mut rest);
    if sub == SUB_ESCAPE {
        encode_varint(item.rev.sub as u64, &mut rest);
    }
    if let Tag::Other = tag {
        encode_varint(item.created.0 as u64, &mut rest);
        encode_varint(item.version as u64, &mut rest);
    }
    encode_varint(item.size.into(), &mut rest);

    let len = ENCODED_LEN_MAX - rest.len();
    bytes.extend(&buf[..len]);
}

/// Iterates over the revisions that [`push`] encoded into `bytes`.
pub fn items(bytes: &[u8]) -> Items<'_> {
    Items { bytes, last: Item::default() }
}

/// An iterator over packed revisions in ascending order.
#[derive(Clone, Debug)]
pub struct Items<'a> {
    bytes: &'a [u8],
    last: Item,
}

impl Items<'_> {
    fn read_varint(&mut self) -> Option<i64> {
        Some(decode_varint(&mut self.bytes).ok()? as i64)
    }

    /// Decodes the next item. Returns `None` if it is missing or malformed.
    fn read_item(&mut self) -> Option<Item> {
        let (first, rest) = self.bytes.split_first()?;
        self.bytes = rest;

        let main = self.last.rev.main.0.wrapping_add(self.read_varint()?);
        let sub = i64::from(first >> 2);
        let sub = if sub == SUB_ESCAPE { self.read_varint()? } else { sub };
        let (created, version) = match first & 3 {
            0 => (self.last.created, self.last.version.wrapping_add(1)),
            1 => (Revision(main), 1),
            2 => (Revision(0), 0),
            _ => (Revision(self.read_varint()?), self.read_varint()?),
        };

        self.last = Item {
            rev: Rev { main: Revision(main), sub },
            created,
            version,
            size: self.read_varint()? as u32,
        };
        Some(self.last)
    }
}

impl Iterator for Items<'_> {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        if self.bytes.is_empty() {
            return None;
        }
        Some(self.read_item().expect("packed revisions come from `push` or have passed `is_valid`"))
    }
}

/// Returns whether [`items`] can decode `bytes`. Bytes from a file must pass this check first.
pub fn is_valid(bytes: &[u8]) -> bool {
    let mut items = items(bytes);
    while !items.bytes.is_empty() {
        if items.read_item().is_none() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(main: i64, sub: i64, created: i64, version: i64) -> Item {
        Item {
            rev: Rev { main: Revision(main), sub },
            created: Revision(created),
            version,
            size: 100,
        }
    }

    #[test]
    fn revisions_round_trip() {
        let all = [
            item(7, 0, 3, 4),
            item(8, 0, 3, 5),
            item(8, 1, 0, 0),
            item(8, 62, 8, 1),
            item(8, 63, 8, 2),
            item(9, 64, 0, 0),
            item(9, i64::from(u32::MAX), 0, 0),
            item(1 << 40, 0, 1 << 40, 1),
            item(i64::MAX, i64::MAX, i64::MAX, 1),
            item(i64::MAX, i64::MAX, i64::MAX - 1, i64::MAX),
        ];

        let mut bytes = Packed::new();
        let mut last = Item::default();
        for item in &all {
            push(&mut bytes, &last, item);
            last = *item;
        }

        assert!(items(&bytes).eq(all));
    }

    #[test]
    fn update_takes_five_bytes() {
        let mut bytes = Packed::new();
        push(&mut bytes, &item(1_000_000, 0, 5, 70), &item(1_100_000, 0, 5, 71));
        assert_eq!(bytes.len(), 5);
    }
}
