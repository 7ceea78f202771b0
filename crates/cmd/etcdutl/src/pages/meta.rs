//! Decodes bbolt meta pages, including invalid ones.
//!
//! ```text
//! magic u32 | version u32 | page size u32 | flags u32 | root u64 | sequence u64 | freelist u64
//! | end u64 | txid u64 | FNV-1a 64 of the preceding 56 bytes
//! ```

use super::{HEADER, read_u32, read_u64};
use std::hash::Hasher as _;

/// Size of the meta fields that follow the page header, in bytes.
pub(super) const BYTES: usize = 64;
const CHECKSUMMED_BYTES: usize = 56;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Freelist page ID that means no freelist is stored.
const NO_FREELIST: u64 = u64::MAX;

/// The fields of a bbolt meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    pub magic: u32,
    pub version: u32,
    pub page_size: u32,
    pub flags: u32,
    pub root: u64,
    pub sequence: u64,
    pub freelist: u64,
    pub high_water_mark: u64,
    pub txid: u64,
    pub checksum: u64,
}

impl Meta {
    /// Decodes a meta page, or returns `None` if `page` is too short.
    pub fn from_page(page: &[u8]) -> Option<Meta> {
        let field = |n: usize| read_u32(page, HEADER + 4 * n);
        let long = |n: usize| read_u64(page, HEADER + 16 + 8 * n);

        Some(Meta {
            magic: field(0)?,
            version: field(1)?,
            page_size: field(2)?,
            flags: field(3)?,
            root: long(0)?,
            sequence: long(1)?,
            freelist: long(2)?,
            high_water_mark: long(3)?,
            txid: long(4)?,
            checksum: long(5)?,
        })
    }

    fn bytes(&self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];

        let short = [self.magic, self.version, self.page_size, self.flags];
        for (n, value) in short.into_iter().enumerate() {
            bytes[4 * n..4 * n + 4].copy_from_slice(&value.to_le_bytes());
        }

        let long = [
            self.root,
            self.sequence,
            self.freelist,
            self.high_water_mark,
            self.txid,
            self.checksum,
        ];
        for (n, value) in long.into_iter().enumerate() {
            bytes[16 + 8 * n..24 + 8 * n].copy_from_slice(&value.to_le_bytes());
        }

        bytes
    }

    /// Computes the checksum of the current field values.
    fn compute_checksum(&self) -> u64 {
        let mut hash = fnv::FnvHasher::default();
        hash.write(&self.bytes()[..CHECKSUMMED_BYTES]);
        hash.finish()
    }

    pub fn has_magic(&self) -> bool {
        self.magic == MAGIC
    }

    /// Returns bbolt's error message if the meta page is invalid.
    pub fn validation_error(&self) -> Option<&'static str> {
        if !self.has_magic() {
            Some("invalid database")
        } else if self.version != VERSION {
            Some("version mismatch")
        } else if self.checksum != self.compute_checksum() {
            Some("checksum error")
        } else {
            None
        }
    }

    /// Returns whether the database has a stored freelist.
    pub fn has_freelist(&self) -> bool {
        self.freelist != NO_FREELIST
    }
}
