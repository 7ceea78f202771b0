//! Verifies the records of a WAL that is in use. Otherwise only the next start would read them,
//! when the member no longer has a copy in memory.

use crate::durability::Watermark;
use crate::record::{Reader, Step};
use crate::segment::{self, SegmentName};
use crate::{Bookmark, WalError};
use disk::SharedDisk;
use std::io;
use std::path::Path;

/// The result of one step of a scrub.
#[derive(Debug)]
pub enum ScrubOutcome {
    /// The records up to this point are intact.
    Continue(Bookmark),
    /// All synced records are intact.
    Done,
    /// The segment with this sequence number is damaged or unreadable. See [`crate::Wal::retire`].
    Damaged { seq: u64, error: WalError },
}

/// Verifies about `bytes` of the synced records from `cursor` on. Another thread may append to the
/// WAL and purge it meanwhile.
///
/// # Errors
/// The directory cannot be listed, or a file cannot be opened.
pub fn scrub(
    disk: &SharedDisk,
    dir: &Path,
    cursor: Bookmark,
    bytes: u64,
) -> Result<ScrubOutcome, WalError> {
    let names = segment::list(disk.as_ref(), dir)?;
    let Some(name) = names.iter().find(|name| name.seq >= cursor.seq) else {
        return Ok(ScrubOutcome::Done);
    };

    let cursor = match name.seq == cursor.seq {
        true => cursor,
        false => Bookmark { seq: name.seq, ..Bookmark::default() },
    };

    // The last segment is being written, so only its synced part can be read.
    let mut synced_len = None;
    if names.last() == Some(name) {
        match Watermark::read(disk.as_ref(), dir)? {
            Some(watermark) if watermark.seq == name.seq => synced_len = Some(watermark.offset),
            _ => return Ok(ScrubOutcome::Done),
        }
    }

    match verify(disk, dir, *name, cursor, bytes, synced_len) {
        Err(error) if error.is_damage() || error.is_unreadable() => {
            Ok(ScrubOutcome::Damaged { seq: name.seq, error })
        }
        // The segment has just been purged.
        Err(WalError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(ScrubOutcome::Continue(cursor))
        }
        outcome => outcome,
    }
}

fn verify(
    disk: &SharedDisk,
    dir: &Path,
    name: SegmentName,
    mut cursor: Bookmark,
    bytes: u64,
    synced_len: Option<u64>,
) -> Result<ScrubOutcome, WalError> {
    let segment = segment::open_read(disk.as_ref(), dir, name)?;
    if cursor.offset == 0 {
        // Read from the device, and not from the page cache.
        segment.file.evict();
    }

    let mut reader = Reader::new(&segment.path, segment.file.as_ref(), false)?;
    reader.limit_to(synced_len.unwrap_or(u64::MAX));
    reader.seek(cursor.offset);
    while let Step::Record(..) = reader.next(&mut cursor.crc)? {
        if reader.offset() - cursor.offset >= bytes {
            return Ok(ScrubOutcome::Continue(Bookmark { offset: reader.offset(), ..cursor }));
        }
    }
    segment.file.evict();

    match synced_len {
        // The next segment's first record shows whether this one was complete.
        None => Ok(ScrubOutcome::Continue(Bookmark { seq: name.seq + 1, offset: 0, ..cursor })),
        Some(len) if reader.offset() >= len => Ok(ScrubOutcome::Done),
        Some(_) => {
            Err(WalError::corrupt(&segment.path, reader.offset(), "synced records are missing"))
        }
    }
}
