//! The on-disk page format. Pages are validated once, when they are read. All integers are
//! little-endian.
//!
//! ```text
//! header   id u64 | flags u16 | count u16 | overflow u32
//! branch   count × (pos u32 | ksize u32 | child u64), keys          pos is relative to its element
//! leaf     count × (flags u32 | pos u32 | ksize u32 | vsize u32), keys and values
//! meta     magic u32 | version u32 | page size u32 | flags u32 | root u64 | sequence u64
//!          | freelist u64 | hwm u64 | txid u64 | FNV-1a 64 of the preceding 56 bytes
//! ```

use crate::Error;
use bytes::Bytes;
use std::cmp::Ordering;

pub(crate) const HEADER: usize = 16;
pub(crate) const ELEMENT: usize = 16;
/// Offset in a meta page of the stamp that ties it to its [checksums](crate::checksum).
pub(crate) const STAMP_OFFSET: usize = 80;
/// Size of the used part of a meta page in bytes: its header, its fields and the stamp.
pub(crate) const META_BYTES: usize = STAMP_OFFSET + 8;
pub(crate) const NO_FREELIST: u64 = u64::MAX;
/// Flag that marks a leaf element whose value is a bucket.
pub(crate) const BUCKET_FLAG: u32 = 1;

pub(crate) const BRANCH: u16 = 0x01;
pub(crate) const LEAF: u16 = 0x02;
pub(crate) const META: u16 = 0x04;
pub(crate) const FREELIST: u16 = 0x10;

/// Number of elements up to which a leaf has far fewer keys than cache lines.
const SPARSE_LEAF_ELEMENTS: usize = 32;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

fn u16_at(b: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([b[at], b[at + 1]])
}

pub(crate) fn u32_at(b: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([b[at], b[at + 1], b[at + 2], b[at + 3]])
}

pub(crate) fn u64_at(b: &[u8], at: usize) -> u64 {
    u64::from(u32_at(b, at)) | u64::from(u32_at(b, at + 4)) << 32
}

/// Highest transaction ID accepted from a file, so that incrementing it cannot overflow. Reaching
/// it would take a century at one commit per nanosecond.
const TXID_MAX: u64 = 1 << 62;

/// A meta page's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub page_size: u32,
    pub root: u64,
    pub sequence: u64,
    pub freelist: u64,
    pub hwm: u64,
    pub txid: u64,
}

impl Meta {
    /// Parses and validates the first 80 bytes of a meta page. The error describes the problem.
    pub(crate) fn parse(b: &[u8]) -> Result<Meta, &'static str> {
        if b.len() < 80 {
            return Err("file is too short");
        }
        if u32_at(b, 16) != MAGIC {
            return Err("wrong magic");
        }
        if u32_at(b, 20) != VERSION {
            return Err("version is not 2");
        }
        if u64_at(b, 72) != fnv1a(&b[16..72]) {
            return Err("checksum mismatch");
        }

        let meta = Meta {
            page_size: u32_at(b, 24),
            root: u64_at(b, 32),
            sequence: u64_at(b, 40),
            freelist: u64_at(b, 48),
            hwm: u64_at(b, 56),
            txid: u64_at(b, 64),
        };

        let is_page_size_valid =
            meta.page_size.is_power_of_two() && (512..=1 << 20).contains(&meta.page_size);
        if !is_page_size_valid {
            return Err("page size is out of range");
        }

        let is_hwm_valid = (3..=u64::MAX / u64::from(meta.page_size)).contains(&meta.hwm);
        let is_root_valid = (2..meta.hwm).contains(&meta.root);
        if !is_hwm_valid || !is_root_valid {
            return Err("root or high-water mark is out of range");
        }
        if meta.txid > TXID_MAX {
            return Err("transaction id is out of range");
        }

        Ok(meta)
    }

    /// Returns the ID of the page to which this commit's meta page is written.
    pub fn slot(&self) -> u64 {
        self.txid % 2
    }

    /// Encodes the meta page as a commit writes it.
    pub fn encode_stamped(&self, stamp: u64) -> Vec<u8> {
        let mut page = self.encode(self.slot());
        page[STAMP_OFFSET..META_BYTES].copy_from_slice(&stamp.to_le_bytes());
        page
    }

    /// Encodes a complete meta page with page ID `id`.
    pub fn encode(&self, id: u64) -> Vec<u8> {
        let mut b = vec![0; self.page_size as usize];
        put_header(&mut b, id, META, 0, 0);

        b[16..20].copy_from_slice(&MAGIC.to_le_bytes());
        b[20..24].copy_from_slice(&VERSION.to_le_bytes());
        b[24..28].copy_from_slice(&self.page_size.to_le_bytes());
        for (offset, field) in [
            (32, self.root),
            (40, self.sequence),
            (48, self.freelist),
            (56, self.hwm),
            (64, self.txid),
        ] {
            b[offset..offset + 8].copy_from_slice(&field.to_le_bytes());
        }

        let sum = fnv1a(&b[16..72]);
        b[72..80].copy_from_slice(&sum.to_le_bytes());
        b
    }
}

fn fnv1a(b: &[u8]) -> u64 {
    use std::hash::Hasher;
    let mut h = fnv::FnvHasher::default();
    h.write(b);
    h.finish()
}

pub(crate) fn put_header(b: &mut [u8], id: u64, flags: u16, count: u16, overflow: u32) {
    b[0..8].copy_from_slice(&id.to_le_bytes());
    b[8..10].copy_from_slice(&flags.to_le_bytes());
    b[10..12].copy_from_slice(&count.to_le_bytes());
    b[12..16].copy_from_slice(&overflow.to_le_bytes());
}

/// A validated branch or leaf page: all elements are in bounds and the keys are sorted.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub id: u64,
    pub overflow: u32,
    leaf: bool,
    count: usize,
    bytes: Bytes,
}

/// Checks that the header belongs to page `id`, and returns its flags, element count and overflow
/// count.
pub(crate) fn check_header(id: u64, b: &[u8]) -> Result<(u16, usize, u32), Error> {
    if b.len() < HEADER {
        return Err(Error::corrupt(id, 0, "page is shorter than its header"));
    }
    if u64_at(b, 0) != id {
        return Err(Error::corrupt(id, 0, format!("header has page ID {}", u64_at(b, 0))));
    }

    Ok((u16_at(b, 8), u16_at(b, 10) as usize, u32_at(b, 12)))
}

fn is_leaf(id: u64, flags: u16) -> Result<bool, Error> {
    match flags {
        LEAF => Ok(true),
        BRANCH => Ok(false),
        other => {
            Err(Error::corrupt(id, 8, format!("page type {other:#x} is neither branch nor leaf")))
        }
    }
}

/// Returns the key offset, key length and value length of element `i`. Their sums cannot overflow,
/// because the fields have 32 bits and `usize` has 64.
#[inline]
fn extent(b: &[u8], leaf: bool, i: usize) -> (usize, usize, usize) {
    let at = HEADER + i * ELEMENT;
    let element = &b[at..][..ELEMENT];
    let word = |n: usize| u32_at(element, 4 * n) as usize;
    match leaf {
        true => (at + word(1), word(2), word(3)),
        false => (at + word(0), word(1), 0),
    }
}

/// Compares keys lexicographically, eight bytes at a time. Revision keys are too short to repay a
/// call of `memcmp`.
#[inline]
fn compare(mut a: &[u8], mut b: &[u8]) -> Ordering {
    while let (Some((x, a_rest)), Some((y, b_rest))) =
        (a.split_first_chunk(), b.split_first_chunk())
    {
        if x != y {
            return u64::from_be_bytes(*x).cmp(&u64::from_be_bytes(*y));
        }
        a = a_rest;
        b = b_rest;
    }
    a.iter().cmp(b)
}

/// Rejects an overflow count that is larger than the elements require. `b` needs to contain only
/// the page header and the element headers.
///
/// One extra page is allowed when the data fills the last page exactly, because old bbolt versions
/// allocated one.
pub(crate) fn check_overflow(id: u64, b: &[u8], page_size: usize) -> Result<(), Error> {
    let (flags, count, overflow) = check_header(id, b)?;
    let leaf = is_leaf(id, flags)?;

    let ends =
        (0..count).map(|i| extent(b, leaf, i)).map(|(start, klen, vlen)| start + klen + vlen);
    let end = ends.max().unwrap_or(HEADER);

    if overflow as usize > end / page_size {
        let reason = format!(
            "the page claims {overflow} overflow pages, too many for its {end} bytes of data"
        );
        return Err(Error::corrupt(id, 12, reason));
    }
    Ok(())
}

impl Page {
    /// Parses and validates a page with its overflow pages, or the page of an inline bucket (`id`
    /// 0).
    pub fn parse(id: u64, bytes: Bytes) -> Result<Page, Error> {
        let (flags, count, overflow) = check_header(id, &bytes)?;
        let page = Page { id, overflow, leaf: is_leaf(id, flags)?, count, bytes };

        if HEADER + count * ELEMENT > page.bytes.len() {
            return Err(Error::corrupt(id, 10, format!("{count} elements do not fit in the page")));
        }
        if !page.leaf && count == 0 {
            return Err(Error::corrupt(id, 10, "branch page without elements"));
        }

        page.check_elements()?;
        Ok(page)
    }

    fn check_elements(&self) -> Result<(), Error> {
        let mut prev = None;
        for i in 0..self.count {
            let offset = HEADER + i * ELEMENT;
            let (start, klen, vlen) = self.extent(i);
            if start + klen + vlen > self.bytes.len() {
                let reason = format!("element {i} points outside the page");
                return Err(Error::corrupt(self.id, offset, reason));
            }

            let key = &self.bytes[start..start + klen];
            if prev.is_some_and(|prev| compare(prev, key).is_ge()) {
                let reason = format!("key {i} is not greater than the previous key");
                return Err(Error::corrupt(self.id, offset, reason));
            }
            prev = Some(key);
        }
        Ok(())
    }

    fn extent(&self, i: usize) -> (usize, usize, usize) {
        extent(&self.bytes, self.leaf, i)
    }

    pub fn is_leaf(&self) -> bool {
        self.leaf
    }

    pub fn count(&self) -> usize {
        self.count
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    #[inline(always)]
    pub fn key_slice(&self, i: usize) -> &[u8] {
        let (start, klen, _) = self.extent(i);
        &self.bytes[start..start + klen]
    }

    pub fn key(&self, i: usize) -> Bytes {
        let (start, klen, _) = self.extent(i);
        self.bytes.slice(start..start + klen)
    }

    pub fn value_slice(&self, i: usize) -> &[u8] {
        let (start, klen, vlen) = self.extent(i);
        &self.bytes[start + klen..][..vlen]
    }

    pub fn value(&self, i: usize) -> Bytes {
        let (start, klen, vlen) = self.extent(i);
        self.bytes.slice(start + klen..start + klen + vlen)
    }

    /// Returns the flags of leaf element `i`.
    pub fn flags(&self, i: usize) -> u32 {
        u32_at(&self.bytes, HEADER + i * ELEMENT)
    }

    /// Returns the child page ID of branch element `i`.
    pub fn child(&self, i: usize) -> u64 {
        u64_at(&self.bytes, HEADER + i * ELEMENT + 8)
    }

    /// Prepares a search of a page that has not been read recently.
    pub fn preload(&self) {
        if !self.leaf || self.count > SPARSE_LEAF_ELEMENTS {
            return crate::preload(&self.bytes);
        }

        // Most of such a leaf is values that the search does not read.
        for i in 0..self.count {
            std::hint::black_box(self.key_slice(i).first().copied());
        }
    }

    /// Returns `Ok` with the index of the key, or `Err` with its insertion position.
    pub fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.count;

        while low < high {
            let mid = low + (high - low) / 2;
            match compare(self.key_slice(mid), key) {
                Ordering::Equal => return Ok(mid),
                Ordering::Less => low = mid + 1,
                Ordering::Greater => high = mid,
            }
        }
        Err(low)
    }

    /// Returns whether `key` lies between the page's first and last key.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.count > 0
            && compare(key, self.key_slice(self.count - 1)).is_le()
            && compare(key, self.key_slice(0)).is_ge()
    }

    /// Returns the number of elements whose keys are less than `key`.
    pub fn count_below(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(index) | Err(index) => index,
        }
    }

    /// Returns the number of elements whose keys are less than or equal to `key`.
    pub fn count_up_to(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(index) => index + 1,
            Err(index) => index,
        }
    }

    /// Returns the index of the branch element whose subtree would contain the key.
    pub fn child_index(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(i) => i,
            Err(i) => i.saturating_sub(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{Item, Kind, Node};

    #[test]
    fn overflow_check_accepts_only_counts_that_bbolt_writes() {
        const SIZE: usize = 4096;
        for (value, pages) in
            [(0, 1), (SIZE, 2), (2 * SIZE, 3), (3 * SIZE - 34, 3), (3 * SIZE - 33, 4)]
        {
            let item = Item { key: "k".into(), value: vec![0; value].into(), flags: 0 };
            let node = Node { kind: Kind::Leaf(vec![item]), unbalanced: false };
            let mut page = node.encode(7, SIZE).unwrap();

            assert!(check_overflow(7, &page, SIZE).is_ok());

            put_header(&mut page, 7, LEAF, 1, pages - 1);
            assert!(check_overflow(7, &page[..SIZE], SIZE).is_ok(), "{value}");

            put_header(&mut page, 7, LEAF, 1, pages);
            assert!(check_overflow(7, &page[..SIZE], SIZE).is_err(), "{value}");
        }
    }

    #[test]
    fn keys_compare_as_slices_do() {
        let mut keys = vec![Vec::new()];
        for len in [1, 7, 8, 9, 16, 17, 18] {
            for at in 0..len {
                let mut key = vec![1; len];
                keys.push(key.clone());
                key[at] = 200;
                keys.push(key);
            }
        }

        for a in &keys {
            assert!(keys.iter().all(|b| compare(a, b) == a.cmp(b)), "{a:?}");
        }
    }

    #[test]
    fn meta_with_out_of_range_fields_is_rejected() {
        let meta = Meta { page_size: 4096, root: 3, sequence: 0, freelist: 2, hwm: 4, txid: 1 };
        assert_eq!(Meta::parse(&meta.encode(0)), Ok(meta));

        let last = Meta { txid: u64::MAX, ..meta };
        assert_eq!(Meta::parse(&last.encode(0)), Err("transaction id is out of range"));

        let high = Meta { hwm: u64::MAX / 4096 + 1, ..meta };
        assert_eq!(Meta::parse(&high.encode(0)), Err("root or high-water mark is out of range"));
    }
}
