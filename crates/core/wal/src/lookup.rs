//! Reads a range of entries from a WAL that is in use, for a follower that needs them.

use crate::record::{Kind, Reader, Step};
use crate::{Bookmark, WalError, segment};
use api::raft::Entry;
use api::{LogIndex, Term};
use disk::SharedDisk;
use std::ops::RangeInclusive;
use std::path::Path;

/// The entries to read with [`Lookup::run`].
#[derive(Clone, Debug)]
pub struct Lookup {
    /// The term of all wanted entries. The WAL also holds entries that a later leader has replaced,
    /// and only their term tells them apart.
    pub term: Term,
    /// The wanted entries, which must be synced.
    pub indexes: RangeInclusive<LogIndex>,
    /// Total size of the entries' data at which the read ends early.
    pub max_bytes: usize,
    /// A position at or before the first wanted entry, if one is known.
    pub start: Option<Bookmark>,
}

/// The result of a [`Lookup`].
#[derive(Debug, Default)]
pub struct Found {
    /// Consecutive entries, starting with the first wanted one.
    pub entries: Vec<Entry>,
    /// The position of the first entry.
    pub start: Bookmark,
    /// The position after the last entry.
    pub end: Bookmark,
}

impl Lookup {
    /// Reads at least one entry, and verifies its checksum. Another thread may append to the WAL
    /// and purge it meanwhile.
    ///
    /// # Errors
    /// The entries have been purged, or a segment is damaged or unreadable.
    pub fn run(&self, disk: &SharedDisk, dir: &Path) -> Result<Found, WalError> {
        let mut names = segment::list_from(disk.as_ref(), dir, *self.indexes.start())?;
        let mut position = self.start.unwrap_or_default();
        names.retain(|name| name.seq >= position.seq);

        let mut found = Found::default();
        let mut bytes = 0;
        for name in names {
            if name.seq != position.seq {
                position = Bookmark { seq: name.seq, ..Bookmark::default() };
            }
            let segment = segment::open_read(disk.as_ref(), dir, name)?;
            let mut reader = Reader::new(&segment.path, segment.file.as_ref(), false)?;
            reader.seek(position.offset);

            loop {
                let record_start = position;
                let Step::Record(kind, data) = reader.next(&mut position.crc)? else { break };
                position.offset = reader.offset();

                let index = *self.indexes.start() + found.entries.len() as u64;
                let entry = if kind == Kind::Entry { Entry::decode(data).ok() } else { None };
                let Some(entry) = entry.filter(|e| e.index == index && e.term == self.term) else {
                    continue;
                };

                if found.entries.is_empty() {
                    found.start = record_start;
                }
                bytes += entry.data.len();
                found.entries.push(entry);

                // Never read past the last wanted entry, because the next record may be incomplete.
                if bytes >= self.max_bytes || index == *self.indexes.end() {
                    return Ok(Found { end: position, ..found });
                }
            }
        }

        Err(WalError::NotFound { dir: dir.to_path_buf(), reason: "the WAL lacks a wanted entry" })
    }
}
