//! Reads the committed entries of a WAL that another process is writing, like `tail -F`.
//!
//! The reader takes no lock, and has no file open between two polls. The writer therefore cannot
//! notice it, and may overwrite uncommitted entries, restart, and purge segments at any time.

use crate::record::{Kind, Reader, Step};
use crate::replay::{Location, decode_state};
use crate::segment::{self, Segment};
use crate::{Bookmark, WalError, WalSnapshot};
use api::raft::Entry;
use api::{LogIndex, LogPosition, Term};
use bytes::Bytes;
use disk::SharedDisk;
use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};

/// Number of consecutive polls that must fail before an error is believed. A read can overlap with
/// the write of a record, or with the truncation of a segment.
const FAILED_POLLS_MAX: u32 = 20;

/// The reason why the WAL does not continue the entries that were returned so far.
#[derive(Debug)]
pub enum Gap {
    /// The next entry is in a segment that has been deleted.
    Purged,
    /// The member has received a database snapshot in place of the next entries.
    Snapshot,
    /// The WAL has another term at the start position, or has been replaced.
    OtherHistory,
    Unreadable(WalError),
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Gap::Purged => "the member's WAL no longer has the next entry",
            Gap::Snapshot => "the member has received a snapshot in place of the next entries",
            Gap::OtherHistory => "the member's WAL has another history, as after a restore",
            Gap::Unreadable(_) => "the member's WAL is unreadable",
        })
    }
}

impl From<WalError> for Gap {
    fn from(error: WalError) -> Gap {
        Gap::Unreadable(error)
    }
}

/// A reader at the end of a growing WAL.
#[derive(Debug)]
pub struct Follower {
    disk: SharedDisk,
    dir: PathBuf,
    cursor: Bookmark,
    /// The start of the record before `cursor`, if it is in the same segment.
    previous: Option<Bookmark>,
    log: Log,
    failed_polls: u32,
}

/// The raft log that the records have built so far.
#[derive(Debug)]
struct Log {
    /// The last entry that is known to be committed.
    committed: LogPosition,
    /// The term that the WAL has at the start position, until a later entry is committed.
    term_at_start: Option<Term>,
    /// The entries after `committed`, which a new leader may still overwrite.
    uncommitted: VecDeque<Entry>,
    /// The committed entries that have not been returned yet.
    ready: Vec<Entry>,
}

impl Follower {
    /// Creates a reader for the entries after `start`, whose term may be 0 if it is unknown. The
    /// WAL need not have reached `start` yet.
    ///
    /// # Errors
    /// The next entry has been purged, or the directory cannot be listed.
    pub fn new(disk: SharedDisk, dir: &Path, start: LogPosition) -> Result<Follower, Gap> {
        let names = segment::list(disk.as_ref(), dir)?;
        let first = names.iter().rfind(|name| name.index <= start.index.saturating_add(1));
        let cursor = Bookmark { seq: first.ok_or(Gap::Purged)?.seq, ..Bookmark::default() };

        let log = Log {
            committed: start,
            term_at_start: None,
            uncommitted: VecDeque::new(),
            ready: Vec::new(),
        };
        Ok(Follower { disk, dir: dir.to_owned(), cursor, previous: None, log, failed_polls: 0 })
    }

    /// Returns the next committed entries, until they hold about `max_bytes`. There are none if the
    /// WAL has no newer commit index. Go etcd writes that index only with its next sync, so the
    /// last entries of a quiet member are not returned.
    ///
    /// # Errors
    /// The WAL does not continue the entries that earlier calls have returned.
    pub fn poll(&mut self, max_bytes: usize) -> Result<Vec<Entry>, Gap> {
        let result = self.read(max_bytes);
        self.failed_polls = if result.is_ok() { 0 } else { self.failed_polls + 1 };

        // The cursor stays before a record that fails, so the next poll reports it.
        let entries = std::mem::take(&mut self.log.ready);
        match result {
            Err(Gap::Unreadable(_)) if self.failed_polls < FAILED_POLLS_MAX => Ok(entries),
            Err(gap) if entries.is_empty() => Err(gap),
            _ => Ok(entries),
        }
    }

    /// Returns the index of the last entry that has been read, whether it is committed or not.
    pub fn last_index(&self) -> LogIndex {
        self.log.committed.index + self.log.uncommitted.len() as u64
    }

    fn read(&mut self, max_bytes: usize) -> Result<(), Gap> {
        // List the segments first. One that already has a successor is then complete when it is
        // read.
        let mut names = segment::list(self.disk.as_ref(), &self.dir)?;
        names.retain(|name| name.seq >= self.cursor.seq);

        let last_seq = names.last().ok_or(Gap::OtherHistory)?.seq;
        for name in names {
            if name.seq != self.cursor.seq {
                return Err(Gap::Purged);
            }

            let is_last = name.seq == last_seq;
            let segment = segment::open_read(self.disk.as_ref(), &self.dir, name)?;
            let is_at_end = self.read_segment(&segment, is_last, max_bytes)?;
            if is_last || !is_at_end {
                break;
            }

            self.cursor = Bookmark { seq: name.seq + 1, offset: 0, ..self.cursor };
            self.previous = None;
        }
        Ok(())
    }

    /// Reads from the cursor until `max_bytes` of entries are ready. Returns whether it has reached
    /// the end of the segment's records instead.
    fn read_segment(
        &mut self,
        segment: &Segment,
        is_last: bool,
        max_bytes: usize,
    ) -> Result<bool, Gap> {
        let mut reader = Reader::new(&segment.path, segment.file.as_ref(), is_last)?;

        // A restore leaves a file of the same name, so check that the last record is still there.
        if let Some(mut previous) = self.previous {
            reader.seek(previous.offset);
            let step = reader.next(&mut previous.crc);
            if step.as_ref().is_err_and(|error| !error.is_damage()) {
                step?;
            }
            if (reader.offset(), previous.crc) != (self.cursor.offset, self.cursor.crc) {
                return Err(Gap::OtherHistory);
            }
        }

        let mut ready_bytes = 0;
        while ready_bytes < max_bytes {
            let mut crc = self.cursor.crc;
            let Step::Record(kind, data) = reader.next(&mut crc)? else { return Ok(true) };

            let ready_before = self.log.ready.len();
            self.log.visit(
                &Location { path: &segment.path, offset: self.cursor.offset },
                kind,
                data,
            )?;
            for entry in &self.log.ready[ready_before..] {
                ready_bytes += entry.data.len() + crate::RECORD_OVERHEAD_BYTES;
            }

            self.previous = Some(self.cursor);
            self.cursor = Bookmark { offset: reader.offset(), crc, ..self.cursor };
        }
        Ok(false)
    }
}

impl Log {
    fn visit(&mut self, location: &Location<'_>, kind: Kind, data: Bytes) -> Result<(), Gap> {
        match kind {
            Kind::Entry => self.append(Entry::decode(data).map_err(|e| location.corrupt(&e))?),
            Kind::State => self.commit_to(decode_state(location, data)?.commit),
            Kind::Snapshot => {
                let snapshot = WalSnapshot::decode(data).map_err(|e| location.corrupt(&e))?;
                self.record_snapshot(snapshot.position())
            }
            Kind::Metadata | Kind::Crc => Ok(()),
        }
    }

    /// Adds an entry, which replaces any that have the same or a higher index.
    fn append(&mut self, entry: Entry) -> Result<(), Gap> {
        let Some(kept) = entry.index.offset_from(self.committed.index.saturating_add(1)) else {
            self.uncommitted.clear();
            self.term_at_start = (entry.index == self.committed.index).then_some(entry.term);
            return Ok(());
        };

        if kept > self.uncommitted.len() as u64 {
            return Err(Gap::Purged);
        }
        self.uncommitted.truncate(kept as usize);
        self.uncommitted.push_back(entry);
        Ok(())
    }

    /// Handles the record of a raft snapshot. The member's own snapshots are at an entry of its
    /// log. One from the leader is not, and makes the uncommitted entries invalid.
    fn record_snapshot(&mut self, snapshot: LogPosition) -> Result<(), Gap> {
        if snapshot.index == self.committed.index {
            self.term_at_start = Some(snapshot.term);
        }

        let is_in_log = self.uncommitted.iter().any(|entry| entry.position() == snapshot);
        if snapshot.index > self.committed.index && !is_in_log {
            return Err(Gap::Snapshot);
        }
        self.commit_to(snapshot.index)
    }

    fn commit_to(&mut self, index: LogIndex) -> Result<(), Gap> {
        if index <= self.committed.index {
            return Ok(());
        }

        let expected = self.committed.term;
        if self.term_at_start.is_some_and(|term| expected != Term(0) && term != expected) {
            return Err(Gap::OtherHistory);
        }
        if self.uncommitted.back().is_none_or(|last| last.index < index) {
            return Err(Gap::Purged);
        }

        self.term_at_start = None;
        while let Some(entry) = self.uncommitted.pop_front_if(|entry| entry.index <= index) {
            self.committed = entry.position();
            self.ready.push(entry);
        }
        Ok(())
    }
}

/// Returns the metadata of a WAL that may be in use.
///
/// # Errors
/// The directory has no segment, or the newest one cannot be read.
pub fn read_metadata(disk: &SharedDisk, dir: &Path) -> Result<Bytes, WalError> {
    let not_found = |reason| WalError::NotFound { dir: dir.to_owned(), reason };

    let newest = segment::list(disk.as_ref(), dir)?.pop();
    let newest = newest.ok_or_else(|| not_found("no WAL segment in the directory"))?;
    let segment = segment::open_read(disk.as_ref(), dir, newest)?;

    let mut reader = Reader::new(&segment.path, segment.file.as_ref(), true)?;
    let mut crc = 0;
    while let Step::Record(kind, data) = reader.next(&mut crc)? {
        if kind == Kind::Metadata {
            return Ok(data);
        }
    }
    Err(not_found("the WAL has no metadata record"))
}
