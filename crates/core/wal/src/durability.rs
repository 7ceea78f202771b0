//! Records which part of the WAL was synced, so that lost records can be told from a torn write.
//!
//! A crash can leave holes in the last batch of records, which was never synced or acknowledged.
//! Recovery drops that batch. A sector that is lost later leaves the same kind of hole, but
//! dropping the records after it would forget acknowledged entries. Two kinds of evidence show
//! which case it is. Go etcd ignores both, and neither needs a sync of its own.
//!
//! * A *sync marker* starts each batch, and is written only once all earlier records are durable.
//!   A marker after a hole therefore proves that the hole was synced.
//! * The *watermark*, in the file `synced.tmp`, gives the end of the WAL at the last sync. It
//!   covers the last batch, and segments that were truncated or deleted. After a power failure it
//!   may be behind, but it is never ahead.
//!
//! Markers carry a random tag, which the watermark repeats. A client therefore cannot forge a
//! marker by storing its bytes in a value.
//!
//! The watermark also names the lineage of the log. It is our only file in the WAL directory, so it
//! stays with the log when an operator copies that or puts it back.

use crate::WalError;
use crate::error::io_at;
use crate::record::{FRAME_HEADER_BYTES, READ_CHUNK, SYNC_MARKER_BYTES, is_sync_marker};
use crate::segment::{FILE_MODE, Segment};
use api::{Lineage, LogIndex, LogPosition, Term};
use bytes::{Buf as _, BufMut as _};
use disk::{Disk, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

/// Name of the watermark file. Go etcd warns about files in the WAL directory with other endings.
const WATERMARK_FILE: &str = "synced.tmp";
/// Size of an encoded watermark, in bytes: the tag, six `u64` and a CRC-32C, all little-endian.
const WATERMARK_BYTES: usize = 56;

/// Synced records that are missing from the end of a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The segment in which the readable records end.
    pub path: PathBuf,
    /// Byte offset at which they end.
    pub offset: u64,
    /// Whether the segment still has records from later batches, which the member must not erase.
    pub has_later_records: bool,
}

/// The end of the WAL at a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub tag: u32,
    /// Sequence number of the last segment.
    pub seq: u64,
    /// Byte offset after the last record in that segment.
    pub offset: u64,
    /// The member's term.
    pub term: Term,
    /// The end of the raft log.
    pub last: LogPosition,
    /// The history that the log belongs to, which may be unknown.
    pub lineage: Lineage,
}

impl Watermark {
    /// Reads the watermark of the WAL in `dir`. Returns `None` if it is missing or invalid.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Watermark>, WalError> {
        let path = dir.join(WATERMARK_FILE);
        match disk.read(&path, WATERMARK_BYTES as u64) {
            Ok(bytes) => Ok(Watermark::decode(&bytes)),
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                Ok(None)
            }
            Err(e) => Err(io_at(&path, "read")(e)),
        }
    }

    /// Durably removes the watermark in `dir`, if there is one.
    pub fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
        let path = dir.join(WATERMARK_FILE);
        if disk.exists(&path).map_err(io_at(&path, "stat"))? {
            disk.remove_file(&path).map_err(io_at(&path, "remove"))?;
            disk.sync_dir(dir).map_err(io_at(dir, "sync"))?;
        }
        Ok(())
    }

    /// Returns whether the byte at `offset` of segment `seq` had been synced.
    pub fn covers(&self, seq: u64, offset: u64) -> bool {
        (seq, offset) < (self.seq, self.offset)
    }

    fn encode(&self) -> [u8; WATERMARK_BYTES] {
        let mut bytes = [0; WATERMARK_BYTES];
        let (body, checksum) = bytes.split_at_mut(WATERMARK_BYTES - 4);

        let mut out = &mut body[..];
        out.put_u32_le(self.tag);
        for field in [self.seq, self.offset, self.term.0, self.last.term.0, self.last.index.0] {
            out.put_u64_le(field);
        }
        out.put_u64_le(self.lineage.0);

        checksum.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Watermark> {
        let (mut body, checksum) = bytes.split_last_chunk()?;
        if bytes.len() != WATERMARK_BYTES || crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
            return None;
        }

        Some(Watermark {
            tag: body.get_u32_le(),
            seq: body.get_u64_le(),
            offset: body.get_u64_le(),
            term: Term(body.get_u64_le()),
            last: LogPosition { term: Term(body.get_u64_le()), index: LogIndex(body.get_u64_le()) },
            lineage: Lineage(body.get_u64_le()),
        })
    }
}

/// The open watermark file of a WAL.
pub(crate) struct WatermarkFile {
    file: Box<dyn File>,
    tag: u32,
}

impl WatermarkFile {
    /// Durably creates or overwrites the file in `dir`.
    pub fn create(
        disk: &dyn Disk,
        dir: &Path,
        watermark: &Watermark,
    ) -> Result<WatermarkFile, WalError> {
        let path = dir.join(WATERMARK_FILE);
        let is_new = !disk.exists(&path).map_err(io_at(&path, "stat"))?;

        let options = OpenOptions::create().mode(FILE_MODE);
        let file = disk.open(&path, options).map_err(io_at(&path, "create"))?;
        file.write_at(&watermark.encode(), 0).map_err(io_at(&path, "write to"))?;
        file.set_len(WATERMARK_BYTES as u64).map_err(io_at(&path, "truncate"))?;
        file.sync_data().map_err(io_at(&path, "sync"))?;

        // This sync also covers the name of a new WAL's first segment.
        if failpoint::mutant!("newLogNameSyncSkipped") {
            return Ok(WatermarkFile { file, tag: watermark.tag });
        }
        if is_new {
            disk.sync_dir(dir).map_err(io_at(dir, "sync"))?;
        }

        Ok(WatermarkFile { file, tag: watermark.tag })
    }

    /// Returns the tag of this WAL's sync markers.
    pub fn tag(&self) -> u32 {
        self.tag
    }

    /// Overwrites the watermark without a sync. Ignores errors, because an older end of the WAL
    /// is still true.
    pub fn advance(&self, watermark: &Watermark) {
        let _ = self.file.write_at(&watermark.encode(), 0);
    }

    /// Tries to make the watermark durable.
    pub fn sync(&self) {
        let _ = self.file.sync_data();
    }
}

/// Looks for evidence that the WAL was synced beyond byte `end` of its last segment, `tail`.
pub(crate) fn find_loss(
    disk: &dyn Disk,
    dir: &Path,
    tail: &Segment,
    end: u64,
) -> Result<Option<Loss>, WalError> {
    let Some(watermark) = Watermark::read(disk, dir)? else { return Ok(None) };

    let has_later_records = next_sync_marker(tail, end, watermark.tag)?.is_some();
    if !has_later_records && !watermark.covers(tail.name.seq, end) {
        return Ok(None);
    }

    Ok(Some(Loss { path: tail.path.clone(), offset: end, has_later_records }))
}

/// Returns the offset of the first sync marker with `tag` that begins after the frame at `offset`.
pub(crate) fn next_sync_marker(
    segment: &Segment,
    offset: u64,
    tag: u32,
) -> Result<Option<u64>, WalError> {
    let len = segment.file.len().map_err(io_at(&segment.path, "stat"))?;

    // Chunks overlap, so that each marker is complete in the chunk in which it begins.
    let zeros = vec![0; len.min((READ_CHUNK + SYNC_MARKER_BYTES) as u64) as usize];
    let mut buffer = zeros.clone();

    for start in (offset + FRAME_HEADER_BYTES..len).step_by(READ_CHUNK) {
        let chunk_len = buffer.len().min((len - start) as usize);
        let chunk = &mut buffer[..chunk_len];
        disk::read_around_errors(segment.file.as_ref(), chunk, start)
            .map_err(io_at(&segment.path, "read"))?;

        let is_all_zeros = *chunk == zeros[..chunk_len];
        if is_all_zeros {
            continue;
        }

        // Frames are aligned to the size of their header.
        let mut frame_starts = (0..chunk_len.min(READ_CHUNK)).step_by(FRAME_HEADER_BYTES as usize);
        if let Some(marker) = frame_starts.find(|frame| is_sync_marker(&chunk[*frame..], tag)) {
            return Ok(Some(start + marker as u64));
        }
    }

    Ok(None)
}
