//! Encoding and decoding of the index checkpoint. The [parent module](super) describes the format.

use crate::backend::record_table::RecordInfo;
use crate::index::{Item, Rev};
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bolt::{Allocation, CommitId};
use disk::File;
use prost::encoding::{decode_varint, encode_varint};
use std::io;

pub const KEYS: u8 = 1;
pub const RECORDS: u8 = 2;
pub const END: u8 = 3;
pub const COMMIT: u8 = 4;

/// Seeds the running CRC, so that a file in another format fails its first checksum. Change it
/// whenever the format changes, including the packed forms of key histories and records.
const VERSION: &[u8] = b"oxetcd index checkpoint 1";
const HEADER_BYTES: u64 = 12;

/// The position after a frame.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    pub offset: u64,
    crc: u32,
}

pub fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

impl Position {
    pub fn start() -> Position {
        Position { offset: 0, crc: crc32c::crc32c(VERSION) }
    }

    /// Writes a frame at this position, and moves past it.
    pub fn write(&mut self, file: &dyn File, payload: &[u8]) -> io::Result<()> {
        assert!(!payload.is_empty(), "an empty frame would read as a truncated checkpoint");

        self.crc = crc32c::crc32c_append(self.crc, payload);
        let len = payload.len() as u64;
        let frame = [&len.to_le_bytes()[..], &self.crc.to_le_bytes(), payload].concat();

        file.write_at(&frame, self.offset)?;
        self.offset += HEADER_BYTES + len;
        Ok(())
    }

    /// Reads and verifies the frame at this position, and moves past it.
    pub fn read(&mut self, file: &dyn File, payload: &mut Vec<u8>) -> io::Result<()> {
        let Some(remaining) = file.len()?.checked_sub(self.offset + HEADER_BYTES) else {
            return Err(invalid("the database has changed since the checkpoint was written"));
        };

        let mut header = [0; HEADER_BYTES as usize];
        file.read_exact_at(&mut header, self.offset)?;
        let [len @ .., a, b, c, d] = header;
        let len = u64::from_le_bytes(len);
        let stored_crc = u32::from_le_bytes([a, b, c, d]);
        if !(1..=remaining).contains(&len) {
            return Err(invalid("the checkpoint is truncated"));
        }

        payload.resize(len as usize, 0);
        file.read_exact_at(payload, self.offset + HEADER_BYTES)?;
        self.crc = crc32c::crc32c_append(self.crc, payload);
        self.offset += HEADER_BYTES + len;

        if self.crc != stored_crc {
            return Err(invalid(
                "the checkpoint is damaged, or another version of oxetcd wrote it",
            ));
        }
        Ok(())
    }
}

/// Builds the payload of a frame.
#[derive(Debug, Default)]
pub struct Encoder(pub Vec<u8>);

impl Encoder {
    pub fn uint(&mut self, n: u64) {
        encode_varint(n, &mut self.0);
    }

    pub fn int(&mut self, n: i64) {
        self.uint(n as u64);
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.uint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    pub fn item(&mut self, item: &Item) {
        let age = item.rev.main.0.wrapping_sub(item.created.0);
        for n in [item.rev.main.0, item.rev.sub, age, item.version, item.size.into()] {
            self.int(n);
        }
    }

    pub fn revs(&mut self, revs: &[Rev]) {
        self.uint(revs.len() as u64);

        let mut previous = Revision(0);
        for rev in revs {
            self.int(rev.main - previous);
            self.int(rev.sub);
            previous = rev.main;
        }
    }

    fn runs(&mut self, runs: &[(u64, u64)]) {
        self.uint(runs.len() as u64);
        for &(start, len) in runs {
            self.uint(start);
            self.uint(len);
        }
    }
}

/// Reads what an [`Encoder`] wrote. Each method returns `None` if the payload ends too early.
pub struct Decoder<'a>(pub &'a [u8]);

impl<'a> Decoder<'a> {
    pub fn uint(&mut self) -> Option<u64> {
        decode_varint(&mut self.0).ok()
    }

    pub fn int(&mut self) -> Option<i64> {
        Some(self.uint()? as i64)
    }

    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.uint()? as usize;
        self.0.split_off(..len)
    }

    pub fn item(&mut self) -> Option<Item> {
        let main = Revision(self.int()?);
        let sub = self.int()?;
        let age = self.int()?;
        let version = self.int()?;
        let size = self.uint()? as u32;

        let created = Revision(main.0.wrapping_sub(age));
        Some(Item { rev: Rev { main, sub }, created, version, size })
    }

    pub fn revs(&mut self) -> Option<Vec<Rev>> {
        let mut revs = Vec::new();
        let mut main = Revision(0);
        for _ in 0..self.uint()? {
            main = main.saturating_add(self.int()?);
            revs.push(Rev { main, sub: self.int()? });
        }
        Some(revs)
    }

    pub fn allocation(&mut self) -> Option<Allocation> {
        let commit = CommitId { txid: self.uint()?, fingerprint: self.uint()? };
        let is_complete = self.uint()? == 1;

        let mut runs =
            || (0..self.uint()?).map(|_| self.uint().zip(self.uint())).collect::<Option<_>>();
        let allocated = runs()?;
        let freed = runs()?;
        Some(Allocation { commit, is_complete, allocated, freed })
    }
}

/// Returns by how many bytes `keys` keys, of `bytes` in all, exceed the length of usual ones.
pub(super) fn long_key_bytes(keys: usize, bytes: usize) -> usize {
    const USUAL_KEY_BYTES: usize = 256;
    bytes.saturating_sub(keys * USUAL_KEY_BYTES)
}

/// What one backend commit changes in the `key` bucket.
#[derive(Debug, Default)]
pub struct Changes {
    added: Encoder,
    /// The sum of [`long_key_bytes`] over the added records.
    pub(super) long_key_bytes: usize,
    /// The revision of the compaction that deletes records in this commit, or 0.
    pub compaction: Revision,
    pub deleted: Vec<Rev>,
}

impl Changes {
    /// Notes a new record, whose value decodes to `kv`.
    pub fn add(&mut self, record: &RecordInfo, kv: &KeyValue) {
        record.pack(Revision(0), &mut self.added.0);
        self.added.bytes(&kv.key);
        self.long_key_bytes += long_key_bytes(1, kv.key.len());
        self.added.item(&record.item(kv));
        self.added.int(kv.lease);
    }

    /// Returns the payload of the commit's journal frame.
    pub(super) fn frame(&self, pages: &Allocation) -> Vec<u8> {
        let mut out = Encoder(vec![COMMIT]);
        for n in [pages.commit.txid, pages.commit.fingerprint, pages.is_complete.into()] {
            out.uint(n);
        }
        out.runs(&pages.allocated);
        out.runs(&pages.freed);

        out.int(self.compaction.0);
        out.revs(&self.deleted);
        out.0.extend_from_slice(&self.added.0);
        out.0
    }
}
