//! Reads what is left of a damaged WAL.
//!
//! A *hole* is a range of synced bytes that cannot be read. Reading resumes at the next sync marker
//! or the next segment, and never in between, because a value can contain bytes that look like
//! records. A hole may hide entries that overwrote earlier ones, so an entry after it counts only
//! if raft's Log Matching property shows that it continues the log.

use crate::durability::{Watermark, next_sync_marker};
use crate::record::{Kind, Reader, Step};
use crate::replay::{COUNTER_MAX, Location, decode_state};
use crate::segment::{self, Segment};
use crate::{WalError, WalSnapshot};
use api::raft::{Entry, HardState};
use api::{LogIndex, LogPosition, MemberId, Term};
use bytes::Bytes;
use disk::SharedDisk;
use std::path::Path;

/// The part of a raft log that can be recovered on top of a database, and bounds on the rest.
#[derive(Debug)]
pub struct Salvage {
    /// The metadata record, if any copy of it is readable.
    pub metadata: Option<Bytes>,
    /// The last readable hard state, with the highest term that is known, and a commit index that
    /// holds for `entries`.
    pub hard_state: HardState,
    /// Whether it is certain that no later hard state was lost.
    pub is_hard_state_current: bool,
    /// The entries that follow the base, without gaps.
    pub entries: Vec<Entry>,
    /// The position at which the log ended before the damage, or `None` if the damage hides it.
    pub former_last: Option<LogPosition>,
    /// A recent position that the log had committed, or 0 if none is known.
    pub former_commit: LogPosition,
    /// Keeps the segments locked.
    _segments: Vec<Segment>,
}

/// Locks the WAL, and recovers the entries after `base`, which must be a
/// committed position. Does not modify the WAL, which need not be damaged.
///
/// # Errors
/// The WAL is locked or mixes the segments of several members, or the disk failed.
pub fn salvage(disk: &SharedDisk, dir: &Path, base: LogPosition) -> Result<Salvage, WalError> {
    let watermark = Watermark::read(disk.as_ref(), dir)?;
    let mut segments = Vec::new();
    for name in segment::list(disk.as_ref(), dir)? {
        segments.push(segment::open_locked(disk.as_ref(), dir, name)?);
    }

    let mut scan = Scan::new(base, watermark);
    for (position, segment) in segments.iter().enumerate() {
        let is_last = position + 1 == segments.len();
        scan.read_segment(segment, is_last)?;
    }

    Ok(scan.finish(segments))
}

/// The place in a segment at which no further record can be read.
struct Stop {
    offset: u64,
    /// Whether a damaged record is there, and not just the end of the records or a torn one.
    is_garbled: bool,
}

/// The state of one pass over the segments.
struct Scan {
    watermark: Option<Watermark>,
    metadata: Option<Bytes>,
    /// The running CRC at the end of the previous segment, and that segment's sequence number.
    previous: Option<(u32, u64)>,

    base: LogPosition,
    entries: Vec<Entry>,
    /// Whether the next record is known to follow `base` and `entries` in the same log.
    is_attached: bool,
    /// The highest index that is known to be committed in `entries`.
    commit: LogIndex,

    /// The last readable hard state.
    hard_state: HardState,
    /// Whether no hole follows `hard_state`.
    is_hard_state_current: bool,
    /// The highest position of any readable entry or snapshot record.
    highest: LogPosition,
    /// Whether a hole may hide a position above `highest` and the watermark.
    is_end_hidden: bool,
    /// The first and the last of the latest entries that are consecutive and have the same term.
    latest_run: Option<(LogIndex, LogPosition)>,
    former_commit: LogPosition,
}

impl Scan {
    fn new(base: LogPosition, watermark: Option<Watermark>) -> Scan {
        Scan {
            watermark,
            metadata: None,
            previous: None,
            base,
            entries: Vec::new(),
            is_attached: false,
            commit: base.index,
            hard_state: HardState::default(),
            is_hard_state_current: false,
            highest: LogPosition::default(),
            is_end_hidden: true,
            latest_run: None,
            former_commit: LogPosition::default(),
        }
    }

    fn read_segment(&mut self, segment: &Segment, is_last: bool) -> Result<(), WalError> {
        let seq = segment.name.seq;
        let mut reader = Reader::new(&segment.path, segment.file.as_ref(), is_last)?;
        reader.skip_bad_sectors();

        // A running CRC of 0 makes the reader take the CRC from the next CRC record.
        let mut crc = 0;
        loop {
            let stop = self.read_records(segment, &mut reader, &mut crc)?;

            // A later sync marker proves that the bytes before it were synced, so they are a hole.
            let marker = match self.watermark {
                Some(watermark) => next_sync_marker(segment, stop.offset, watermark.tag)?,
                None => None,
            };
            if let Some(offset) = marker {
                self.on_hole(seq, offset - 1);
                reader.seek(offset);
                crc = 0;
                continue;
            }

            // In an earlier segment, the next one's CRC reveals whether records are missing.
            let is_cut_short = is_last && self.is_synced(seq, stop.offset);
            if stop.is_garbled || is_cut_short {
                self.on_hole(seq, stop.offset);
            }

            self.previous = Some((crc, seq));
            return Ok(());
        }
    }

    /// Visits the records of `segment` from the position of `reader` on, for as long as they are
    /// readable.
    fn read_records(
        &mut self,
        segment: &Segment,
        reader: &mut Reader<'_>,
        crc: &mut u32,
    ) -> Result<Stop, WalError> {
        let seq = segment.name.seq;

        loop {
            let offset = reader.offset();
            let (kind, data) = match reader.next(crc) {
                Ok(Step::Record(kind, data)) => (kind, data),
                Ok(Step::End | Step::Torn) => return Ok(Stop { offset, is_garbled: false }),
                Err(WalError::Corrupt { .. }) => return Ok(Stop { offset, is_garbled: true }),
                Err(e) => return Err(e),
            };

            // Records are missing unless a segment continues the CRC and the sequence number of the
            // previous one.
            let is_first_record = offset == 0;
            if is_first_record && self.previous != Some((*crc, seq.wrapping_sub(1))) {
                self.on_hole(seq, 0);
            }

            match self.visit(&Location { path: &segment.path, offset }, kind, data) {
                Ok(()) => {}
                Err(WalError::Corrupt { .. }) => return Ok(Stop { offset, is_garbled: true }),
                Err(e) => return Err(e),
            }
        }
    }

    fn is_synced(&self, seq: u64, offset: u64) -> bool {
        self.watermark.is_some_and(|watermark| watermark.covers(seq, offset))
    }

    /// Handles a hole that reaches byte `offset` of segment `seq`.
    fn on_hole(&mut self, seq: u64, offset: u64) {
        self.is_attached = false;
        self.is_hard_state_current = false;
        self.latest_run = None;
        self.is_end_hidden = !self.is_synced(seq, offset);
    }

    fn visit(&mut self, location: &Location<'_>, kind: Kind, data: Bytes) -> Result<(), WalError> {
        let corrupt = |reason: String| WalError::corrupt(location.path, location.offset, reason);

        match kind {
            Kind::Crc => {}
            Kind::Metadata => {
                let first_seen = self.metadata.get_or_insert(data.clone());
                if *first_seen != data {
                    let path = location.path.to_path_buf();
                    return Err(WalError::MetadataConflict { path, offset: location.offset });
                }
            }
            Kind::State => self.on_hard_state(decode_state(location, data)?),
            Kind::Entry => {
                let entry = Entry::decode(data).map_err(|e| corrupt(e.to_string()))?;
                if entry.index.0.max(entry.term.0) > COUNTER_MAX {
                    return Err(corrupt("the entry's term or index is out of range".into()));
                }
                self.on_entry(entry);
            }
            Kind::Snapshot => {
                let snapshot = WalSnapshot::decode(data).map_err(|e| corrupt(e.to_string()))?;
                if snapshot.index.0.max(snapshot.term.0) > COUNTER_MAX {
                    return Err(corrupt("the snapshot's term or index is out of range".into()));
                }
                self.on_snapshot(snapshot.position());
            }
        }

        Ok(())
    }

    fn on_hard_state(&mut self, state: HardState) {
        self.hard_state = state;
        self.is_hard_state_current = true;

        if self.is_attached {
            let recovered_commit = state.commit.min(self.last().index);
            self.commit = self.commit.max(recovered_commit);
        }

        if let Some((first, last)) = self.latest_run
            && (first..=last.index).contains(&state.commit)
        {
            self.former_commit = LogPosition { term: last.term, index: state.commit };
        }
    }

    fn on_entry(&mut self, entry: Entry) {
        self.highest = self.highest.max(entry.position());
        self.is_end_hidden = false;
        self.extend_latest_run(entry.position());

        // An entry at or before the base overwrites all entries after the base.
        if entry.index <= self.base.index {
            self.entries.clear();
            self.commit = self.base.index;
            self.is_attached = entry.position() == self.base;
            return;
        }

        // Two entries of one term come from one leader, and therefore from one log.
        let previous_term = self.term(entry.index - 1);
        self.is_attached = match previous_term {
            Some(term) if self.is_attached => term <= entry.term,
            Some(term) => term == entry.term,
            None => false,
        };

        // The entry overwrites those from its index on.
        if self.is_attached {
            self.commit = self.commit.min(entry.index - 1);
            let kept = (entry.index - self.base.index - 1) as usize;
            self.entries.truncate(kept);
            self.entries.push(entry);
        }
    }

    /// Adds the entry at `position` to `latest_run`, or starts a new run with it.
    fn extend_latest_run(&mut self, position: LogPosition) {
        let is_continued =
            |last: LogPosition| last.term == position.term && last.index + 1 == position.index;
        let first = match self.latest_run {
            Some((first, last)) if is_continued(last) => first,
            _ => position.index,
        };
        self.latest_run = Some((first, position));
    }

    fn on_snapshot(&mut self, snapshot: LogPosition) {
        if snapshot > self.highest {
            self.highest = snapshot;
            self.latest_run = None;
        }

        if snapshot == self.base && self.entries.is_empty() {
            self.is_attached = true;
        } else if snapshot.index > self.base.index
            && self.term(snapshot.index) != Some(snapshot.term)
        {
            // The leader has replaced the log.
            self.is_attached = false;
        }

        if snapshot.index == LogIndex(0) {
            // This record begins the WAL, so nothing before it is missing.
            self.is_hard_state_current = true;
            self.is_end_hidden = false;
        }
    }

    /// Returns the term at `index` in the log that has been recovered so far.
    fn term(&self, index: LogIndex) -> Option<Term> {
        match index.offset_from(self.base.index)? {
            0 => Some(self.base.term),
            offset => Some(self.entries.get(offset as usize - 1)?.term),
        }
    }

    fn last(&self) -> LogPosition {
        self.entries.last().map_or(self.base, Entry::position)
    }

    fn finish(self, segments: Vec<Segment>) -> Salvage {
        let synced_last = self.watermark.map(|watermark| watermark.last).unwrap_or_default();
        let synced_term = self.watermark.map(|watermark| watermark.term).unwrap_or_default();
        let former_last = self.highest.max(synced_last);

        // A vote is valid only in the term in which it was cast.
        let term = self.hard_state.term.max(synced_term).max(former_last.term).max(self.base.term);
        let vote = if term == self.hard_state.term { self.hard_state.vote } else { MemberId::NONE };

        Salvage {
            metadata: self.metadata,
            hard_state: HardState { term, vote, commit: self.commit },
            is_hard_state_current: self.is_hard_state_current,
            former_commit: self.former_commit,
            entries: self.entries,
            former_last: (!self.is_end_hidden).then_some(former_last),
            _segments: segments,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_record_out_of_range_is_corrupt() {
        let location = Location { path: Path::new("0.wal"), offset: 0 };

        for (index, term) in [(u64::MAX, 1), (1, u64::MAX)] {
            let record = WalSnapshot { index: LogIndex(index), term: Term(term), conf_state: None };
            let mut scan = Scan::new(LogPosition::default(), None);
            assert!(scan.visit(&location, Kind::Snapshot, record.encode().into()).is_err());
        }
    }
}
