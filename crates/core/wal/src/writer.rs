//! Appending to the WAL, and recovering it at startup.
//!
//! ```text
//! segments  [released, unlocked] … [locked] … [tail: written ≤ offset | zeros]
//! N.tmp     the next segment, prepared in advance
//! buffer    records appended but not yet written; `flush` writes them, `sync` makes them durable
//! ```

use crate::durability::{self, Loss, Watermark, WatermarkFile};
use crate::error::io_at;
use crate::record::{Encoder, Kind, SYNC_MARKER_BYTES};
use crate::replay::{Collector, End, Replay, read_only, scan, torn_record};
use crate::segment::{self, FILE_MODE, Segment, SegmentName};
use crate::{WalError, WalOptions, WalSnapshot};
use api::raft::{Entry, HardState};
use api::{Lineage, LogIndex, LogPosition, MemberId};
use bytes::Bytes;
use disk::{Disk, File, OpenOptions, SharedDisk};
use std::path::{Path, PathBuf};

const DIR_MODE: u32 = 0o700;
const COPY_CHUNK: usize = 1 << 20;
/// Number of bytes of the preallocated segment that `zero_ahead` fills with zeros at a time, to
/// make later syncs faster. This takes about 1 ms on a slow disk. The step is capped at a quarter
/// of a segment, for the simulator's small segments.
const ZEROS_AHEAD: u64 = 128 << 10;
/// Largest WAL write, in bytes, after which `zero_ahead` fills the following blocks with zeros to
/// speed up their syncs. For larger writes, zeroing would double the data written and speed up only
/// a few syncs.
const SMALL_WRITE: u64 = 8 << 10;
/// A growing segment is preallocated in steps of 1/N of its full size.
const GROWTH_STEPS: u64 = 32;
/// Minimum number of those steps that are allocated ahead of the records.
const HEADROOM_STEPS: u64 = 4;
/// On a disk with space for fewer segments than this, the WAL takes its whole share at once,
/// because the backend could otherwise leave it none.
const AMPLE_SEGMENTS: u64 = 8;
/// Maximum size of a WAL record excluding the entry's payload, in bytes.
pub const RECORD_OVERHEAD_BYTES: usize = 64;

/// A member's WAL, open for appending. Dropping it discards buffered records, as a crash would.
pub struct Wal {
    disk: SharedDisk,
    dir: PathBuf,
    options: WalOptions,
    metadata: Bytes,
    hard_state: HardState,
    /// Index of the last appended entry or snapshot record. Determines the name of the next
    /// segment.
    last_index: LogIndex,
    /// Position of the end of the raft log.
    last_position: LogPosition,
    /// The file that records how far the WAL is synced, if `WalOptions::sync_tag` is set.
    watermark: Option<WatermarkFile>,
    /// The lineage that the watermark names.
    lineage: Lineage,
    /// The segments that this process has locked, oldest first. The last one, the tail, receives
    /// appends.
    segments: Vec<Segment>,
    /// Write offset in the tail segment.
    offset: u64,
    /// Preallocated size of the tail segment, at most `WalOptions::segment_bytes`.
    allocated: u64,
    /// Offset up to which `zero_ahead` has filled the last segment with zeros, to speed up later
    /// syncs.
    zeroed_until: u64,
    /// Offset just past the CRC, metadata and other records that begin the last segment.
    /// `cut_if_needed` never closes a segment that holds only these.
    header_end: u64,
    encoder: Encoder,
    unsynced: bool,
    next: Option<PreallocatedSegment>,
    preallocation_count: u64,
    poisoned: bool,
}

struct PreallocatedSegment {
    path: PathBuf,
    file: Box<dyn File>,
}

impl Wal {
    /// Atomically creates a new WAL in `dir`, which must not already contain one.
    pub fn create(
        disk: SharedDisk,
        dir: &Path,
        metadata: Bytes,
        options: WalOptions,
    ) -> Result<Wal, WalError> {
        if crate::exists(&disk, dir)? {
            let source = std::io::ErrorKind::AlreadyExists.into();
            return Err(WalError::Io { path: dir.to_path_buf(), op: "create a WAL in", source });
        }

        let mut encoder = Encoder::new(0);
        encoder.crc_record();
        encoder.record(Kind::Metadata, &metadata);
        encoder.record(Kind::Snapshot, &WalSnapshot::default().encode());

        let name = SegmentName { seq: 0, index: LogIndex(0) };
        disk.create_dir_all(dir, DIR_MODE).map_err(io_at(dir, "create"))?;
        let allocated = match options.starts_small && is_ample(options, free_bytes(&disk, dir)) {
            true => size_with_headroom(options, 0),
            false => options.segment_bytes,
        };
        let file = create_first_segment(disk.as_ref(), dir, name, &encoder.buffer, allocated)?;
        let offset = encoder.buffer.len() as u64;
        encoder.buffer.clear();

        let mut wal = Wal {
            disk,
            dir: dir.to_path_buf(),
            options,
            metadata,
            hard_state: HardState::default(),
            last_index: LogIndex(0),
            last_position: LogPosition::default(),
            watermark: None,
            lineage: Lineage::UNKNOWN,
            segments: vec![Segment { name, path: name.path(dir), file }],
            offset,
            allocated,
            zeroed_until: 0,
            header_end: offset,
            encoder,
            unsynced: false,
            next: None,
            preallocation_count: 0,
            poisoned: false,
        };
        wal.reset_watermark()?;

        Ok(wal)
    }

    /// Opens and replays the WAL and repairs a torn tail. Combines `Recovery::open` and
    /// `Recovery::finish`.
    ///
    /// # Errors
    /// Fails if the WAL is locked, is corrupted or does not contain the snapshot `at`, and on I/O
    /// errors.
    pub fn open(
        disk: SharedDisk,
        dir: &Path,
        at: &WalSnapshot,
        options: WalOptions,
    ) -> Result<(Wal, Replay), WalError> {
        let (recovery, replay) = Recovery::open(disk, dir, at)?;
        let wal = recovery.finish(options)?;
        Ok((wal, replay))
    }

    /// Replays the WAL without locking or modifying it. A torn record is treated as the end of the
    /// WAL.
    pub fn read_only(disk: &SharedDisk, dir: &Path, at: &WalSnapshot) -> Result<Replay, WalError> {
        let (replay, _segments, _end) = read_only(disk, dir, at)?;
        Ok(replay)
    }

    /// Like [`Wal::read_only`], but also describes the torn record that ended the replay, if any.
    /// See `Recovery::torn_record`.
    ///
    /// # Errors
    /// Fails if the WAL is corrupted or does not contain the snapshot `at`, and on I/O errors.
    pub fn inspect(
        disk: &SharedDisk,
        dir: &Path,
        at: &WalSnapshot,
    ) -> Result<(Replay, Option<TornRecord>), WalError> {
        let (replay, segments, end) = read_only(disk, dir, at)?;
        let torn = torn_record(&segments, end)?;
        Ok((replay, torn))
    }

    /// Returns whether synced records are missing from the end of the WAL, without locking it. See
    /// [`Recovery::find_loss`].
    ///
    /// # Errors
    /// Fails if the WAL is corrupted or does not contain the snapshot `at`, and on I/O errors.
    pub fn has_lost_records(
        disk: &SharedDisk,
        dir: &Path,
        at: &WalSnapshot,
    ) -> Result<bool, WalError> {
        let (_, segments, end) = read_only(disk, dir, at)?;
        let tail = segments.last().expect("list_from returns at least one segment");
        let loss = durability::find_loss(disk.as_ref(), dir, tail, end.offset)?;
        Ok(loss.is_some())
    }

    /// Buffers entries, then the hard state unless it is empty. Durable after [`Wal::sync`].
    ///
    /// # Panics
    /// Panics if the entries leave a gap or their terms decrease, or if the hard state regresses.
    pub fn append(&mut self, state: &HardState, entries: &[Entry]) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        self.assert_contiguous(entries);
        if !state.is_empty() {
            self.assert_no_regression(state);
        }

        for entry in entries {
            self.begin_record(entry.data.len())?;
            self.encoder.entry(entry)?;
            self.last_index = entry.index;
            self.last_position = entry.position();
            self.flush_if_large()?;
        }

        if !state.is_empty() {
            self.begin_record(0)?;
            self.encoder.record(Kind::State, &state.encode());
            self.hard_state = *state;
        }

        self.flush_if_large()
    }

    /// Asserts that `entries` continue or overwrite the WAL in order.
    ///
    /// Terms are compared only within the batch. A torn write can keep entries but lose the hard
    /// state with their term, so the WAL may already hold a higher term than the member's.
    fn assert_contiguous(&self, entries: &[Entry]) {
        let Some((first, rest)) = entries.split_first() else { return };
        assert!(
            (LogIndex(1)..=self.last_index + 1).contains(&first.index),
            "entry {} does not continue the WAL, which ends at {}",
            first.index,
            self.last_index
        );

        for (prev, entry) in entries.iter().zip(rest) {
            assert_eq!(entry.index, prev.index + 1, "WAL entries are not contiguous");
            assert!(entry.term >= prev.term, "the term decreases at entry {}", entry.index);
        }
    }

    fn assert_no_regression(&self, new: &HardState) {
        let old = &self.hard_state;
        assert!(new.term >= old.term, "the term regresses from {old:?} to {new:?}");
        assert!(new.commit >= old.commit, "the commit index regresses from {old:?} to {new:?}");
        assert!(
            new.term > old.term || old.vote == MemberId::NONE || new.vote == old.vote,
            "the vote changes within a term from {old:?} to {new:?}"
        );
    }

    /// Returns the index of the last appended entry, or of a later snapshot record beyond it.
    pub fn last_index(&self) -> LogIndex {
        self.last_index
    }

    /// Writes buffered records to the file without syncing it.
    pub fn flush(&mut self) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        if self.encoder.buffer.is_empty() {
            return Ok(());
        }

        assert!(self.offset.is_multiple_of(8), "the frame at {} is not aligned", self.offset);

        let tail = self.tail();
        let result = tail
            .file
            .write_at(&self.encoder.buffer, self.offset)
            .map_err(io_at(&tail.path, "write to"));
        self.poison_on_error(result)?;

        let written = self.encoder.buffer.len() as u64;
        self.offset += written;
        self.encoder.buffer.clear();
        self.encoder.buffer.shrink_to(self.options.buffer_bytes);
        self.unsynced = true;

        if written <= SMALL_WRITE { self.zero_ahead() } else { Ok(()) }
    }

    /// Makes everything appended so far durable. Begins a new segment when this one is full.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.flush()?;

        if self.unsynced {
            let tail = self.tail();
            failpoint::point!("walBeforeSync");
            let result = tail.file.sync_data().map_err(io_at(&tail.path, "sync"));
            failpoint::point!("walAfterSync");
            self.poison_on_error(result)?;
            self.unsynced = false;

            if let Some(file) = &self.watermark {
                file.advance(&self.current_watermark(file.tag()));
            }
        }

        if self.offset >= self.options.segment_bytes {
            let result = self.cut();
            self.poison_on_error(result)?;
        }

        Ok(())
    }

    /// Durably records a raft snapshot. Its `.snap` file must already be durable, and its index
    /// must be committed.
    pub fn save_snapshot(&mut self, snapshot: &WalSnapshot) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        assert!(
            snapshot.index == LogIndex(0) || snapshot.conf_state.is_some(),
            "a WAL snapshot record must have a ConfState"
        );

        let record = snapshot.encode();
        self.begin_record(record.len())?;
        self.encoder.record(Kind::Snapshot, &record);

        self.last_position = self.last_position.max(snapshot.position());
        self.last_index = self.last_index.max(snapshot.index);

        if failpoint::mutant!("snapshotRecordSyncSkipped") {
            return self.flush();
        }
        self.sync()
    }

    /// Records in the watermark that the log belongs to `lineage`; see [`Recovery::lineage`]. A
    /// change syncs the WAL and the watermark. Without [`WalOptions::sync_tag`], it removes any
    /// watermark instead.
    ///
    /// # Errors
    /// Fails on I/O errors. If the disk is too full for the watermark, that is only logged.
    pub fn set_lineage(&mut self, lineage: Lineage) -> Result<(), WalError> {
        if lineage == self.lineage {
            return Ok(());
        }

        self.lineage = lineage;
        if self.options.sync_tag.is_none() {
            // The watermark of an earlier process would name the wrong lineage.
            return Watermark::remove(self.disk.as_ref(), &self.dir);
        }

        self.sync()?;
        self.reset_watermark()
    }

    /// Returns the remaining and total size of the tail segment in bytes, or `None` if the next
    /// segment is already preallocated.
    pub fn tail_space(&self) -> Option<(u64, u64)> {
        if self.next.is_some() {
            return None;
        }

        Some((self.allocated.saturating_sub(self.offset), self.allocated))
    }

    /// Returns the preallocated size of the tail segment, in bytes.
    pub fn tail_bytes(&self) -> u64 {
        self.allocated
    }

    /// Returns whether the tail segment has yet to [grow](Wal::grow) to its full size.
    pub fn is_growing(&self) -> bool {
        self.allocated < self.options.segment_bytes
    }

    /// Extends a first segment that [started small](WalOptions::starts_small), if its records are
    /// near its end or the `available` disk space is getting short.
    ///
    /// Records may pass the end of such a segment, and it is closed at the usual size. The files
    /// that `--max-wals` retains therefore hold as much history as Go etcd's.
    ///
    /// # Errors
    /// Fails on I/O errors, such as a full disk. The WAL remains usable.
    pub fn grow(&mut self, available: u64) -> Result<(), WalError> {
        self.check_not_poisoned()?;

        let full_size = self.options.segment_bytes;
        let takes_all = !is_ample(self.options, available) && available >= full_size;
        let size =
            if takes_all { full_size } else { size_with_headroom(self.options, self.offset) };

        if size > self.allocated {
            let tail = self.tail();
            tail.file.allocate(size).map_err(io_at(&tail.path, "allocate"))?;
            self.allocated = size;
        }
        Ok(())
    }

    /// Returns the preallocated size of a segment, in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// Returns the free space on the WAL's file system in bytes, or `u64::MAX` if it is unknown, so
    /// that writes are still attempted.
    pub fn free_disk_bytes(&self) -> u64 {
        free_bytes(&self.disk, &self.dir)
    }

    /// Returns how many bytes can be appended, even in a single batch, given `available` bytes of
    /// free disk space. The estimate allows for segments that are left half empty because a large
    /// entry does not fit.
    pub fn append_capacity(&self, available: u64) -> u64 {
        let segment = self.options.segment_bytes;

        // Space that is not allocated yet cannot be promised if the backend may need it too.
        let growth = if available >= segment { segment - self.allocated } else { 0 };
        let remaining = (self.allocated + growth).saturating_sub(self.offset);

        let further_segments = u64::from(self.next.is_some()) + (available - growth) / segment;
        match further_segments {
            0 => remaining,
            segments => remaining.max(segment).max(segments.saturating_mul(segment / 2)),
        }
    }

    /// Preallocates the next segment, so that appends do not wait for the allocation. The WAL
    /// remains usable on failure.
    pub fn prepare_next(&mut self) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        if self.next.is_some() {
            return Ok(());
        }

        let path = self.dir.join(format!("{}.tmp", self.preallocation_count % 2));
        let file = new_file(self.disk.as_ref(), &path, self.options.segment_bytes)?;

        self.preallocation_count += 1;
        self.next = Some(PreallocatedSegment { path, file });

        Ok(())
    }

    /// Unlocks the segments that are not needed to replay from the raft snapshot at `index`.
    pub fn release_to(&mut self, index: LogIndex) -> Result<(), WalError> {
        self.check_not_poisoned()?;

        // Keep the last segment that starts before `index`, because it may hold that entry.
        let first_after =
            self.segments.iter().position(|s| s.name.index >= index).unwrap_or(self.segments.len());
        self.segments.drain(..first_after.saturating_sub(1));
        Ok(())
    }

    /// Returns how many of the newest segments hold the entries from `index` on.
    pub fn segments_from(&self, index: LogIndex) -> Result<usize, WalError> {
        let names = segment::list(self.disk.as_ref(), &self.dir)?;
        let first = names.iter().rposition(|name| name.index <= index).unwrap_or(0);
        Ok(names.len() - first)
    }

    /// Deletes the oldest unlocked segments until at most `max` remain. A `max` of 0 keeps all.
    pub fn purge(&mut self, max: usize) -> Result<(), WalError> {
        self.check_not_poisoned()?;

        let names = segment::list(self.disk.as_ref(), &self.dir)?;
        let surplus = if max == 0 { 0 } else { names.len().saturating_sub(max) };

        for name in &names[..surplus] {
            let is_locked_by_us = self.segments.iter().any(|s| s.name == *name);
            if is_locked_by_us {
                break;
            }

            let is_locked_by_other = matches!(
                segment::open_locked(self.disk.as_ref(), &self.dir, *name),
                Err(WalError::Locked { .. })
            );
            if is_locked_by_other {
                break;
            }

            let path = name.path(&self.dir);
            self.disk.remove_file(&path).map_err(io_at(&path, "remove"))?;

            // Delete oldest first and sync after each file, so that a crash cannot leave a gap in
            // the sequence.
            if !failpoint::mutant!("purgeSyncSkipped") {
                self.disk.sync_dir(&self.dir).map_err(io_at(&self.dir, "sync"))?;
            }

            tracing::info!(path = %path.display(), "purged");
        }

        Ok(())
    }

    /// Takes the damaged segment `seq` and all older ones out of use, and keeps it as
    /// `<name>.broken`. Returns `false` if replay still needs the segment. Call this again after
    /// [`Wal::release_to`] with an index that is at least two beyond the current last one.
    pub fn retire(&mut self, seq: u64) -> Result<bool, WalError> {
        self.sync()?;

        // The tail cannot be taken out of use, so start a new segment.
        if self.tail().name.seq == seq {
            match self.prepare_next() {
                Ok(()) => {
                    let result = self.cut();
                    self.poison_on_error(result)?;
                }
                // The WAL stays usable if there is no space for the next segment.
                Err(e) if e.is_disk_full() => {}
                Err(e) => self.poison_on_error(Err(e))?,
            }
        }

        let is_needed = self.segments.iter().any(|segment| segment.name.seq <= seq);
        if is_needed {
            return Ok(false);
        }

        // Go from the oldest on, so that a crash cannot leave a gap in the sequence.
        for name in segment::list(self.disk.as_ref(), &self.dir)? {
            let path = name.path(&self.dir);
            if name.seq < seq {
                self.disk.remove_file(&path).map_err(io_at(&path, "remove"))?;
            } else if name.seq == seq {
                self.disk.rename(&path, &broken_path(&path)).map_err(io_at(&path, "rename"))?;
            } else {
                break;
            }
            self.disk.sync_dir(&self.dir).map_err(io_at(&self.dir, "sync"))?;
        }

        Ok(true)
    }

    /// Syncs the WAL and deletes the preallocated next segment.
    pub fn close(mut self) -> Result<(), WalError> {
        self.sync()?;

        if let Some(file) = &self.watermark {
            file.sync();
        }

        if let Some(next) = self.next.take() {
            self.disk.remove_file(&next.path).map_err(io_at(&next.path, "remove"))?;
            self.disk.sync_dir(&self.dir).map_err(io_at(&self.dir, "sync"))?;
        }

        Ok(())
    }

    /// Makes room for a record with `bytes` of payload. Writes a sync marker before it if all
    /// earlier records are durable.
    fn begin_record(&mut self, bytes: usize) -> Result<(), WalError> {
        let Some(tag) = self.watermark.as_ref().map(WatermarkFile::tag) else {
            return self.cut_if_needed(bytes);
        };

        self.cut_if_needed(bytes + SYNC_MARKER_BYTES)?;

        if !self.unsynced && self.encoder.buffer.is_empty() {
            self.encoder.sync_marker(tag);
        }
        Ok(())
    }

    /// Describes the WAL as written so far.
    fn current_watermark(&self, tag: u32) -> Watermark {
        let is_durable = !self.unsynced && self.encoder.buffer.is_empty();
        assert!(is_durable, "the watermark must never be ahead of the synced records");

        Watermark {
            tag,
            seq: self.tail().name.seq,
            offset: self.offset,
            term: self.hard_state.term.max(self.last_position.term),
            last: self.last_position,
            lineage: self.lineage,
        }
    }

    /// Durably sets the watermark to the end of a WAL that has just been synced.
    fn reset_watermark(&mut self) -> Result<(), WalError> {
        let Some(new_tag) = self.options.sync_tag else { return Ok(()) };

        let stored = Watermark::read(self.disk.as_ref(), &self.dir)?;
        let tag = stored.map_or(new_tag, |stored| stored.tag);
        let watermark = self.current_watermark(tag);

        match WatermarkFile::create(self.disk.as_ref(), &self.dir, &watermark) {
            Ok(file) => self.watermark = Some(file),
            // A member on a full disk must start, so that it can free space.
            Err(e) if e.is_disk_full() => tracing::warn!(
                error = %e,
                "cannot record WAL syncs; until a restart, lost records look like a torn write"
            ),
            Err(e) => return Err(e),
        }

        Ok(())
    }

    /// Starts a new segment if a record with `bytes` of payload does not fit in the tail, because
    /// writing past the preallocated size can fail on a full disk. Only an oversized first record
    /// extends past the full size of a segment.
    fn cut_if_needed(&mut self, bytes: usize) -> Result<(), WalError> {
        let end = self.offset + self.encoder.buffer.len() as u64;
        let fits = end + (bytes + RECORD_OVERHEAD_BYTES) as u64 <= self.options.segment_bytes;
        let holds_only_header = end <= self.header_end;
        if fits || holds_only_header {
            return Ok(());
        }

        match failpoint::mutant!("fullSegmentSyncSkipped") {
            true => self.flush()?,
            false => self.sync()?,
        }

        // The sync has already started a new segment if the tail was full.
        if self.offset > self.header_end {
            let result = self.cut();
            self.poison_on_error(result)?;
        }

        Ok(())
    }

    /// Zeroes preallocated blocks ahead of the write offset, without changing the file's contents.
    /// The first sync of a preallocated block also waits for a file system metadata update, which
    /// doubles its latency. Zeroing ahead pays that cost once for many blocks, like an incremental
    /// version of PostgreSQL's `wal_init_zero`.
    fn zero_ahead(&mut self) -> Result<(), WalError> {
        if self.offset <= self.zeroed_until || self.offset >= self.allocated {
            return Ok(());
        }

        let step = ZEROS_AHEAD.min(self.options.segment_bytes.div_ceil(4));
        self.zeroed_until = self.offset.next_multiple_of(step).min(self.allocated);

        let tail = self.tail();
        let result = tail
            .file
            .write_zeros(self.offset, self.zeroed_until - self.offset)
            .map_err(io_at(&tail.path, "write to"));

        // Ignore a full disk, because writing zeros ahead is only an optimization. On btrfs and
        // zfs, preallocation does not reserve space, so the zeros may not fit although records
        // still do.
        if result.as_ref().is_err_and(WalError::is_disk_full) {
            return Ok(());
        }

        self.poison_on_error(result)
    }

    /// Closes the tail segment and starts the next one. Everything appended must already be
    /// durable.
    fn cut(&mut self) -> Result<(), WalError> {
        assert!(self.encoder.buffer.is_empty(), "cannot cut a segment with buffered records");

        // Trim the unused space off the old segment.
        let tail = self.tail();
        tail.file.set_len(self.offset).map_err(io_at(&tail.path, "truncate"))?;
        if !failpoint::mutant!("fullSegmentSyncSkipped") {
            tail.file.sync_all().map_err(io_at(&tail.path, "sync"))?;
        }

        let name = SegmentName { seq: tail.name.seq + 1, index: self.last_index + 1 };
        self.prepare_next()?;
        let PreallocatedSegment { path, file } =
            self.next.take().expect("prepare_next sets the next segment");

        // Write the new segment's header under its temporary name, so that a crash cannot leave a
        // segment without a header.
        self.encoder.crc_record();
        self.encoder.record(Kind::Metadata, &self.metadata);
        if !self.hard_state.is_empty() {
            self.encoder.record(Kind::State, &self.hard_state.encode());
        }

        file.write_at(&self.encoder.buffer, 0).map_err(io_at(&path, "write to"))?;
        if !failpoint::mutant!("cutSyncSkipped") {
            file.sync_all().map_err(io_at(&path, "sync"))?;
        }

        let target = name.path(&self.dir);
        self.disk.rename(&path, &target).map_err(io_at(&target, "rename to"))?;
        if !failpoint::mutant!("cutNameSyncSkipped") {
            self.disk.sync_dir(&self.dir).map_err(io_at(&self.dir, "sync"))?;
        }

        // Continue appending in the new segment.
        self.offset = self.encoder.buffer.len() as u64;
        self.allocated = self.options.segment_bytes;
        self.header_end = self.offset;
        self.zeroed_until = 0;
        self.encoder.buffer.clear();

        tracing::info!(path = %target.display(), "created a new WAL segment");
        self.segments.push(Segment { name, path: target, file });
        Ok(())
    }

    fn tail(&self) -> &Segment {
        self.segments.last().expect("a WAL has at least one segment")
    }

    fn check_not_poisoned(&self) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned { path: self.tail().path.clone() });
        }
        Ok(())
    }

    fn poison_on_error(&mut self, result: Result<(), WalError>) -> Result<(), WalError> {
        self.poisoned |= result.is_err();
        result
    }

    fn flush_if_large(&mut self) -> Result<(), WalError> {
        if self.encoder.buffer.len() >= self.options.buffer_bytes { self.flush() } else { Ok(()) }
    }
}

/// A WAL that has been locked and replayed but not modified, so the caller can still reject it
/// before it is repaired.
pub struct Recovery {
    disk: SharedDisk,
    dir: PathBuf,
    segments: Vec<Segment>,
    end: End,
    last_index: LogIndex,
    last_position: LogPosition,
    metadata: Bytes,
    hard_state: HardState,
}

impl Recovery {
    /// Locks the WAL and replays it from the raft snapshot `at`.
    ///
    /// # Errors
    /// Fails if the WAL is locked, is corrupted or does not contain the snapshot, and on I/O
    /// errors.
    pub fn open(
        disk: SharedDisk,
        dir: &Path,
        at: &WalSnapshot,
    ) -> Result<(Recovery, Replay), WalError> {
        let names = segment::list_from(disk.as_ref(), dir, at.index)?;
        let segments: Result<Vec<_>, _> =
            names.iter().map(|n| segment::open_locked(disk.as_ref(), dir, *n)).collect();
        let segments = segments?;

        let mut collector = Collector::new(at);
        let end =
            scan(&segments, &mut |location, kind, data| collector.visit(&location, kind, data))?;
        let last_index = collector.last_index;
        let replay = collector.finish(dir)?;

        let recovery = Recovery {
            disk,
            dir: dir.to_path_buf(),
            segments,
            end,
            last_index,
            last_position: replay.last_position(at),
            metadata: replay.metadata.clone(),
            hard_state: replay.hard_state,
        };
        Ok((recovery, replay))
    }

    /// Describes the torn record that ended the replay, if any. A corrupted length or sector in the
    /// middle of the WAL looks like a torn final write. The caller can tell them apart by
    /// `TornRecord::commit`, because records from later syncs can follow corruption but not a torn
    /// write.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn torn_record(&self) -> Result<Option<TornRecord>, WalError> {
        torn_record(&self.segments, self.end)
    }

    /// Returns where the replay ended if records beyond that point had been synced. The member may
    /// have acknowledged them, so it must not treat them as a torn write.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn find_loss(&self) -> Result<Option<Loss>, WalError> {
        let tail = self.segments.last().expect("list_from returns at least one segment");
        durability::find_loss(self.disk.as_ref(), &self.dir, tail, self.end.offset)
    }

    /// Returns the end of the log when oxetcd last synced a WAL in this directory, if it ever has.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn last_synced(&self) -> Result<Option<LogPosition>, WalError> {
        let watermark = Watermark::read(self.disk.as_ref(), &self.dir)?;
        Ok(watermark.map(|watermark| watermark.last))
    }

    /// Returns the last lineage that [`Wal::set_lineage`] has recorded in this directory, or
    /// [`Lineage::UNKNOWN`]. Go etcd may have written to the WAL since.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn lineage(&self) -> Result<Lineage, WalError> {
        let watermark = Watermark::read(self.disk.as_ref(), &self.dir)?;
        Ok(watermark.map_or(Lineage::UNKNOWN, |watermark| watermark.lineage))
    }

    /// Prepares the WAL for appending. Removes temporary files, repairs a torn tail (keeping a copy
    /// of the segment as `<name>.broken`), then rewrites and syncs the tail.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn finish(self, options: WalOptions) -> Result<Wal, WalError> {
        let lineage = self.lineage()?;
        let Recovery { disk, dir, segments, end, last_index, last_position, metadata, hard_state } =
            self;

        remove_temp_segments(disk.as_ref(), &dir)?;
        let tail = segments.last().expect("list_from returns at least one segment");

        // A growing segment keeps its size, because a member must start on a full disk.
        let mut allocated = options.segment_bytes;
        if options.starts_small && tail.name.seq == 0 {
            let len = tail.file.len().map_err(io_at(&tail.path, "stat"))?;
            allocated = allocated.min(len.next_multiple_of(8));
        }
        repair_tail(disk.as_ref(), &dir, tail, end, allocated)?;

        let mut wal = Wal {
            disk,
            dir,
            options,
            metadata,
            hard_state,
            last_index,
            last_position,
            watermark: None,
            lineage,
            segments,
            offset: end.offset,
            allocated,
            zeroed_until: 0,
            // Where the header records of a reopened segment end is not tracked. At worst,
            // `cut_if_needed` closes a segment that holds only its header.
            header_end: 0,
            encoder: Encoder::new(end.crc),
            unsynced: false,
            next: None,
            preallocation_count: 0,
            poisoned: false,
        };

        wal.reset_watermark()?;
        Ok(wal)
    }
}

/// A partially written or corrupted record at which WAL replay stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornRecord {
    pub path: PathBuf,
    /// Byte offset of the torn record in its segment.
    pub offset: u64,
    /// Highest commit index in the readable `HardState` records after the torn record, or 0 if
    /// there are none.
    pub commit: LogIndex,
}

/// Removes unused preallocated segments (`0.tmp` and `1.tmp`, the same names as in Go etcd).
fn remove_temp_segments(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for name in disk.read_dir(dir).map_err(io_at(dir, "list"))? {
        let is_preallocated =
            name.strip_suffix(".tmp").is_some_and(|n| n.bytes().all(|b| b.is_ascii_digit()));
        if is_preallocated {
            let path = dir.join(name);
            disk.remove_file(&path).map_err(io_at(&path, "remove"))?;
        }
    }

    Ok(())
}

/// Fails if the directory contains anything other than `.tmp` files, `.broken` files and
/// `lost+found`, which ext4 creates at the root of a file system.
fn check_dir_unused(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for name in disk.read_dir(dir).map_err(io_at(dir, "list"))? {
        let is_allowed =
            name.ends_with(".tmp") || name.ends_with(".broken") || name == "lost+found";
        if !is_allowed {
            return Err(WalError::DirNotEmpty { dir: dir.to_path_buf(), name });
        }
    }

    Ok(())
}

fn free_bytes(disk: &SharedDisk, dir: &Path) -> u64 {
    disk.available(dir).unwrap_or(u64::MAX)
}

fn is_ample(options: WalOptions, free_bytes: u64) -> bool {
    free_bytes / AMPLE_SEGMENTS >= options.segment_bytes
}

/// Returns the size of a growing segment that holds `written` bytes. At least a third stays
/// free, for the deletes and compactions that must work if the disk suddenly fills up.
fn size_with_headroom(options: WalOptions, written: u64) -> u64 {
    // Readers take a file that ends inside a frame header for a torn one.
    let step = options.segment_bytes.div_ceil(GROWTH_STEPS).next_multiple_of(8);

    let proportional_steps = (written + written / 2).div_ceil(step);
    let minimum_steps = written / step + HEADROOM_STEPS;
    options.segment_bytes.min(proportional_steps.max(minimum_steps) * step)
}

/// Creates the first segment, which is renamed into place once complete. Go etcd renames the
/// directory instead, which does not work for mount points and symlinks.
fn create_first_segment(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
    header: &[u8],
    segment_bytes: u64,
) -> Result<Box<dyn File>, WalError> {
    check_dir_unused(disk, dir)?;
    Watermark::remove(disk, dir)?;

    let temporary = dir.join("0.tmp");
    let file = new_file(disk, &temporary, segment_bytes)?;
    file.write_at(header, 0).map_err(io_at(&temporary, "write to"))?;
    if !failpoint::mutant!("newLogSyncSkipped") {
        file.sync_all().map_err(io_at(&temporary, "sync"))?;
    }

    let path = name.path(dir);
    disk.rename(&temporary, &path).map_err(io_at(&path, "rename to"))?;
    if !failpoint::mutant!("newLogNameSyncSkipped") {
        disk.sync_dir(dir).map_err(io_at(dir, "sync"))?;
    }

    Ok(file)
}

/// Creates a locked, preallocated file of zeros, replacing any stale file at `path`.
fn new_file(disk: &dyn Disk, path: &Path, bytes: u64) -> Result<Box<dyn File>, WalError> {
    if disk.exists(path).map_err(io_at(path, "stat"))? {
        disk.remove_file(path).map_err(io_at(path, "remove"))?;
    }

    let options = OpenOptions::create_new().mode(FILE_MODE);
    let file = disk.open(path, options).map_err(io_at(path, "create"))?;
    segment::lock(path, file.as_ref())?;

    if let Err(e) = file.allocate(bytes) {
        // Remove the partially allocated file so that it does not use space on a full disk. A
        // failure here is harmless.
        let _ = disk.remove_file(path);
        return Err(io_at(path, "allocate")(e));
    }

    Ok(file)
}

/// Rewrites the valid part of the tail segment, zeroes the rest and syncs the file. A torn segment
/// is backed up first. The unused part stays allocated, because another writer could take the space
/// on a full disk.
fn repair_tail(
    disk: &dyn Disk,
    dir: &Path,
    tail: &Segment,
    end: End,
    segment_bytes: u64,
) -> Result<(), WalError> {
    if end.torn {
        back_up_torn_segment(disk, tail)?;
        tracing::info!(path = %tail.path.display(), offset = end.offset, error = "unexpected EOF", "repaired WAL");
    }

    // After a failed sync, the kernel marks the unwritten pages clean. Rewrite them so that the
    // next sync persists them.
    if !failpoint::mutant!("tailRewriteSkipped") {
        copy_bytes(tail, end.offset, &tail.path, tail.file.as_ref())?;
    }

    let max_len = end.offset.max(segment_bytes);
    let len = tail.file.len().map_err(io_at(&tail.path, "stat"))?;
    if len > max_len {
        tail.file.set_len(max_len).map_err(io_at(&tail.path, "truncate"))?;
    }

    // Evict the file so that the next read comes from disk. If a sync failed during the previous
    // startup, the zeros written then exist only in the page cache.
    tail.file.evict();
    clear_from(tail, end.offset)?;

    if end.offset < segment_bytes {
        tail.file.allocate(segment_bytes).map_err(io_at(&tail.path, "allocate"))?;
    }

    if !failpoint::mutant!("openedLogSyncSkipped") {
        tail.file.sync_all().map_err(io_at(&tail.path, "sync"))?;
    }

    // Evict the segment from the page cache again. Reading it made Linux cache it in large units
    // (folios), which make small appends about 20% more expensive.
    tail.file.evict();

    if failpoint::mutant!("openedLogNamesSyncSkipped") {
        return Ok(());
    }
    disk.sync_dir(dir).map_err(io_at(dir, "sync"))
}

/// Zeroes any nonzero data from `offset` to the end of the segment.
fn clear_from(tail: &Segment, offset: u64) -> Result<(), WalError> {
    let len = tail.file.len().map_err(io_at(&tail.path, "stat"))?;
    let mut buffer = vec![0; COPY_CHUNK.min(len.saturating_sub(offset) as usize)];

    let mut position = offset;
    while position < len {
        let chunk_len = buffer.len().min((len - position) as usize);
        let chunk = &mut buffer[..chunk_len];
        tail.file.read_exact_at(chunk, position).map_err(io_at(&tail.path, "read"))?;

        if chunk.iter().any(|byte| *byte != 0) {
            chunk.fill(0);
            tail.file.write_at(chunk, position).map_err(io_at(&tail.path, "write to"))?;
        }
        position += chunk_len as u64;
    }

    Ok(())
}

/// Returns the path under which a torn or damaged segment is kept.
fn broken_path(segment: &Path) -> PathBuf {
    segment.with_added_extension("broken")
}

/// Copies a torn segment to `<name>.broken` for later diagnosis. Skips the copy if the disk is
/// full, because recovery does not need it.
fn back_up_torn_segment(disk: &dyn Disk, tail: &Segment) -> Result<(), WalError> {
    let broken = broken_path(&tail.path);
    let options = OpenOptions::create().mode(FILE_MODE);
    let copy = disk.open(&broken, options).map_err(io_at(&broken, "create"))?;
    copy.set_len(0).map_err(io_at(&broken, "truncate"))?;

    let len = tail.file.len().map_err(io_at(&tail.path, "stat"))?;
    let mut result = copy_bytes(tail, len, &broken, copy.as_ref());
    if result.is_ok() {
        result = copy.sync_all().map_err(io_at(&broken, "sync"));
    }

    match result {
        Err(e) if e.is_disk_full() => {
            drop(copy);
            tracing::warn!(path = %broken.display(), "disk is full; repairing the torn WAL segment without a backup copy");
            disk.remove_file(&broken).map_err(io_at(&broken, "remove"))
        }
        result => result,
    }
}

/// Copies the first `len` bytes of a segment to the same offsets in `to`, which may be the segment
/// itself.
fn copy_bytes(from: &Segment, len: u64, to_path: &Path, to: &dyn File) -> Result<(), WalError> {
    let mut buffer = vec![0; COPY_CHUNK.min(len as usize)];

    let mut position = 0;
    while position < len {
        let chunk_len = buffer.len().min((len - position) as usize);
        let chunk = &mut buffer[..chunk_len];

        from.file.read_exact_at(chunk, position).map_err(io_at(&from.path, "read"))?;
        to.write_at(chunk, position).map_err(io_at(to_path, "write to"))?;
        position += chunk_len as u64;
    }

    Ok(())
}
