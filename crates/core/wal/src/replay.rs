//! WAL replay.

use crate::error::io_at;
use crate::record::{FRAME_HEADER_BYTES, Kind, Reader, Step, UnverifiedRecord};
use crate::segment::{self, Segment};
use crate::{TornRecord, WalError, WalSnapshot};
use api::raft::{Entry, HardState, Malformed};
use api::{LogIndex, LogPosition, Term};
use bytes::Bytes;
use disk::SharedDisk;
use std::path::Path;

/// Maximum number of bytes to search for valid records after a torn record. It exceeds the segment
/// size, so the search normally covers the rest of the segment.
const TORN_SCAN_BYTES_MAX: u64 = 256 << 20;

/// Highest term, index or segment sequence number accepted from disk. It is far above what raft
/// accepts from a peer, and far enough below `u64::MAX` that counting on cannot overflow.
pub(crate) const COUNTER_MAX: u64 = 3 << 62;

/// The state replayed from the WAL, starting at a raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// The metadata that was passed to [`crate::Wal::create`].
    pub metadata: Bytes,
    /// The most recently written `HardState`.
    pub hard_state: HardState,
    /// Contiguous raft entries, starting at the snapshot's index + 1.
    pub entries: Vec<Entry>,
}

/// Segment path and byte offset of a record.
pub(crate) struct Location<'a> {
    pub(crate) path: &'a Path,
    pub(crate) offset: u64,
}

impl Location<'_> {
    /// Fails if a term, index or sequence number exceeds `COUNTER_MAX`.
    fn check_counter(&self, name: &str, value: u64) -> Result<(), WalError> {
        if value > COUNTER_MAX {
            let reason = format!("{name} {value} is out of range");
            return Err(WalError::corrupt(self.path, self.offset, reason));
        }
        Ok(())
    }

    pub(crate) fn corrupt(&self, e: &Malformed) -> WalError {
        WalError::corrupt(self.path, self.offset, e.to_string())
    }
}

/// Position and running CRC after the last valid record of the last segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct End {
    pub(crate) offset: u64,
    pub(crate) crc: u32,
    pub(crate) torn: bool,
}

/// Visits the records of the segments in order.
pub(crate) fn scan(
    segments: &[Segment],
    visit: &mut dyn FnMut(Location<'_>, Kind, Bytes) -> Result<(), WalError>,
) -> Result<End, WalError> {
    let mut end = End { offset: 0, crc: 0, torn: false };
    for (position, segment) in segments.iter().enumerate() {
        let path = &segment.path;
        Location { path, offset: 0 }.check_counter("sequence number", segment.name.seq)?;

        let is_last = position + 1 == segments.len();
        let mut reader = Reader::new(path, segment.file.as_ref(), is_last)?;
        loop {
            let offset = reader.offset();
            match reader.next(&mut end.crc)? {
                Step::Record(Kind::Crc, _) => {}
                Step::Record(kind, data) => visit(Location { path, offset }, kind, data)?,
                Step::End => break,
                Step::Torn => {
                    end.torn = true;
                    break;
                }
            }
        }

        end.offset = reader.offset();
    }

    Ok(end)
}

impl Replay {
    /// Returns the position of the last entry, given the raft snapshot that the replay began at.
    pub fn last_position(&self, start: &WalSnapshot) -> LogPosition {
        self.entries.last().map_or(start.position(), Entry::position)
    }
}

/// Describes the torn record at the end of the WAL, if there is one. See `Recovery::torn_record`.
pub(crate) fn torn_record(segments: &[Segment], end: End) -> Result<Option<TornRecord>, WalError> {
    if !end.torn {
        return Ok(None);
    }

    let tail = segments.last().expect("list_from returns at least one segment");
    let commit = max_commit_after(tail, end.offset)?;
    Ok(Some(TornRecord { path: tail.path.clone(), offset: end.offset, commit }))
}

/// Returns the highest commit index in the `HardState` records after the unreadable record at
/// `offset`. The running CRC is unknown past that point, so a record counts only if its CRC follows
/// from that of the preceding record.
fn max_commit_after(tail: &Segment, offset: u64) -> Result<LogIndex, WalError> {
    let len = tail.file.len().map_err(io_at(&tail.path, "stat"))?;
    let mut bytes = vec![0; (len - offset).min(TORN_SCAN_BYTES_MAX) as usize];
    tail.file.read_exact_at(&mut bytes, offset).map_err(io_at(&tail.path, "read"))?;

    let mut commit = LogIndex(0);
    let mut position = FRAME_HEADER_BYTES as usize;
    while position < bytes.len() {
        let (chained, chain_bytes) = chain_at(&bytes[position..]);

        // Skip the first record, because its checksum cannot be verified without its predecessor.
        let states = chained.iter().skip(1).filter(|record| record.kind == Kind::State);
        let commits = states
            .filter_map(|record| HardState::decode(record.data.clone()).ok())
            .map(|state| state.commit);
        commit = commits.fold(commit, LogIndex::max);

        // Frames are aligned to eight bytes.
        position += chain_bytes.max(FRAME_HEADER_BYTES as usize);
    }

    Ok(commit)
}

/// Returns the run of records with consistent CRCs at the start of `bytes`, and its length in
/// bytes. A run of fewer than two records is returned as empty.
fn chain_at(bytes: &[u8]) -> (Vec<UnverifiedRecord>, usize) {
    let mut chain = Vec::<UnverifiedRecord>::new();
    let mut end = 0;
    while let Some((record, size)) = UnverifiedRecord::parse(&bytes[end..]) {
        if chain.last().is_some_and(|before| !record.follows(before)) {
            break;
        }
        chain.push(record);
        end += size;
    }

    if chain.len() < 2 { (Vec::new(), 0) } else { (chain, end) }
}

/// Builds a [`Replay`] from WAL records.
pub(crate) struct Collector<'a> {
    start: &'a WalSnapshot,
    metadata: Option<Bytes>,
    hard_state: HardState,
    entries: Vec<Entry>,
    /// Index of the last entry read, if that entry belongs to a divergent raft log that the
    /// snapshot replaced.
    last_replaced_index: Option<LogIndex>,
    has_found_snapshot: bool,
    /// Index of the last entry or snapshot record. Determines the name of the next segment.
    pub(crate) last_index: LogIndex,
}

impl<'a> Collector<'a> {
    pub(crate) fn new(start: &'a WalSnapshot) -> Collector<'a> {
        Collector {
            start,
            metadata: None,
            hard_state: HardState::default(),
            entries: Vec::new(),
            last_replaced_index: None,
            has_found_snapshot: false,
            last_index: start.index,
        }
    }

    pub(crate) fn visit(
        &mut self,
        location: &Location<'_>,
        kind: Kind,
        data: Bytes,
    ) -> Result<(), WalError> {
        match kind {
            Kind::Metadata => self.metadata(location, data),
            Kind::Entry => {
                let entry = Entry::decode(data).map_err(|e| location.corrupt(&e))?;
                self.entry(location, entry)
            }
            Kind::State => {
                self.hard_state = decode_state(location, data)?;
                Ok(())
            }
            Kind::Snapshot => {
                let snapshot = WalSnapshot::decode(data).map_err(|e| location.corrupt(&e))?;
                self.snapshot(location, &snapshot)
            }
            Kind::Crc => Ok(()),
        }
    }

    fn metadata(&mut self, location: &Location<'_>, data: Bytes) -> Result<(), WalError> {
        if self.metadata.as_ref().is_some_and(|known| *known != data) {
            return Err(WalError::MetadataConflict {
                path: location.path.to_path_buf(),
                offset: location.offset,
            });
        }

        self.metadata = Some(data);
        Ok(())
    }

    /// Adds an entry, overwriting any earlier entries at the same or a higher index.
    ///
    /// If the overwriting entry is at or before the snapshot index, or a database snapshot from the
    /// leader replaced the whole raft log, stale entries must be detected by term. Terms never
    /// decrease in a raft log, so an entry after the snapshot with an older term is stale, as are
    /// the entries appended to it. Go etcd's `ReadAll` resurrects such entries. The member then
    /// understates its last term and can vote for a candidate that lacks committed entries.
    fn entry(&mut self, location: &Location<'_>, entry: Entry) -> Result<(), WalError> {
        location.check_counter("entry index", entry.index.0)?;
        self.last_index = entry.index;

        let start = self.start;
        let index = entry.index;
        let term_conflicts =
            index == start.index && start.term > Term(0) && entry.term != start.term;
        let is_older = index > start.index && entry.term < start.term;
        let follows_replaced = self.last_replaced_index.is_some_and(|last| last + 1 == index);
        let is_stale = term_conflicts || is_older || follows_replaced;
        self.last_replaced_index = is_stale.then_some(index);

        let Some(position) = index.offset_from(start.index.saturating_add(1)) else {
            // An entry at or before the snapshot overwrites all entries after the snapshot.
            self.entries.clear();
            return Ok(());
        };

        if !is_stale && position > self.entries.len() as u64 {
            let expected = start.index + self.entries.len() as u64 + 1;
            let reason = format!("found entry {index}, but entry {expected} is missing");
            return Err(WalError::Gap {
                path: location.path.to_path_buf(),
                offset: location.offset,
                reason,
            });
        }

        self.entries.truncate(usize::try_from(position).unwrap_or(usize::MAX));
        if !is_stale {
            self.entries.push(entry);
        }

        Ok(())
    }

    fn snapshot(&mut self, location: &Location<'_>, s: &WalSnapshot) -> Result<(), WalError> {
        location.check_counter("snapshot index", s.index.0)?;
        self.last_index = self.last_index.max(s.index);

        if s.index != self.start.index {
            return Ok(());
        }
        if s.term != self.start.term {
            return Err(WalError::SnapshotMismatch {
                path: location.path.to_path_buf(),
                offset: location.offset,
                index: s.index,
                term: s.term,
                expected_term: self.start.term,
            });
        }

        self.has_found_snapshot = true;
        // A snapshot record after stale entries came from the leader. Later entries follow the
        // snapshot and are valid.
        self.last_replaced_index = None;
        Ok(())
    }

    pub(crate) fn finish(self, dir: &Path) -> Result<Replay, WalError> {
        if !self.has_found_snapshot {
            return Err(WalError::SnapshotNotFound {
                dir: dir.to_path_buf(),
                index: self.start.index,
                term: self.start.term,
            });
        }

        let reason = "the WAL has no metadata record";
        let metadata =
            self.metadata.ok_or(WalError::NotFound { dir: dir.to_path_buf(), reason })?;

        Ok(Replay { metadata, hard_state: self.hard_state, entries: self.entries })
    }
}

pub(crate) fn decode_state(location: &Location<'_>, data: Bytes) -> Result<HardState, WalError> {
    let state = HardState::decode(data).map_err(|e| location.corrupt(&e))?;
    location.check_counter("term", state.term.0)?;
    Ok(state)
}

/// Replays the WAL without locking it. Also returns the segments read and the end of their valid
/// records.
pub(crate) fn read_only(
    disk: &SharedDisk,
    dir: &Path,
    at: &WalSnapshot,
) -> Result<(Replay, Vec<Segment>, End), WalError> {
    let names = segment::list_from(disk.as_ref(), dir, at.index)?;
    let segments: Result<Vec<_>, _> =
        names.iter().map(|n| segment::open_read(disk.as_ref(), dir, *n)).collect();
    let segments = segments?;

    let mut collector = Collector::new(at);
    let end = scan(&segments, &mut |location, kind, data| collector.visit(&location, kind, data))?;

    let replay = collector.finish(dir)?;
    Ok((replay, segments, end))
}

/// Reads the metadata, the last `HardState` and the entries in `first..end` without modifying or
/// repairing the WAL. No snapshot record is required at the start index.
///
/// # Errors
/// Fails if no segment covers `first`, if entries are missing, or if the WAL is corrupted.
pub fn read_between(
    disk: &SharedDisk,
    dir: &Path,
    first: LogIndex,
    end: Option<LogIndex>,
) -> Result<Replay, WalError> {
    let before = WalSnapshot { index: first.saturating_sub(1), ..WalSnapshot::default() };
    let names = segment::list_from(disk.as_ref(), dir, before.index)?;
    let segments: Result<Vec<_>, _> =
        names.iter().map(|n| segment::open_read(disk.as_ref(), dir, *n)).collect();

    let mut collector = Collector::new(&before);
    collector.has_found_snapshot = true;
    scan(&segments?, &mut |location, kind, data| match kind {
        Kind::Snapshot => Ok(()),
        Kind::Entry => {
            let entry = Entry::decode(data).map_err(|e| location.corrupt(&e))?;
            if end.is_some_and(|end| entry.index >= end) {
                return Ok(());
            }
            collector.entry(&location, entry)
        }
        _ => collector.visit(&location, kind, data),
    })?;

    collector.finish(dir)
}

/// Returns whether the directory contains a WAL segment.
pub fn exists(disk: &SharedDisk, dir: &Path) -> Result<bool, WalError> {
    if !disk.exists(dir).map_err(io_at(dir, "stat"))? {
        return Ok(false);
    }

    Ok(!segment::list(disk.as_ref(), dir)?.is_empty())
}

/// Returns the raft snapshots that a member can restart from, oldest first. A snapshot qualifies if
/// the last `HardState` commits its index and all entries written after it have a higher index.
/// Takes no lock, and treats a torn record as the end of the WAL.
pub fn valid_snapshots(disk: &SharedDisk, dir: &Path) -> Result<Vec<WalSnapshot>, WalError> {
    let names = segment::list(disk.as_ref(), dir)?;
    segment::check_sequence(dir, &names)?;
    let segments: Result<Vec<_>, _> =
        names.iter().map(|n| segment::open_read(disk.as_ref(), dir, *n)).collect();

    let mut snapshots = Vec::new();
    let mut commit = LogIndex(0);
    scan(&segments?, &mut |location, kind, data| {
        match kind {
            Kind::Snapshot => {
                let snapshot = WalSnapshot::decode(data).map_err(|e| location.corrupt(&e))?;
                snapshots.push(snapshot);
            }
            Kind::State => commit = decode_state(&location, data)?.commit,
            // If the member crashed between recording a leader's snapshot and the `HardState` that
            // commits it, it may later have received the same entries by replication. That snapshot
            // was never installed, so ignore it.
            Kind::Entry => {
                let index = Entry::decode(data).map_err(|e| location.corrupt(&e))?.index;
                snapshots.retain(|s: &WalSnapshot| s.index < index);
            }
            Kind::Metadata | Kind::Crc => {}
        }
        Ok(())
    })?;

    snapshots.retain(|s| s.index <= commit);
    Ok(snapshots)
}
