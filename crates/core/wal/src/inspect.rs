//! Raw iteration over WAL records, for diagnostic tools. Nothing is repaired. A checksum mismatch
//! is reported and does not stop the iteration.

use crate::error::io_at;
use crate::record::{
    FRAME_HEADER_BYTES, Kind, RECORD_BYTES_MAX, decode_frame_header, has_zero_sector,
};
use crate::{WalError, WalSnapshot};
use api::pb::walpb;
use api::raft::{Entry, HardState};
use bytes::Bytes;
use disk::{File, OpenOptions, SharedDisk};
use prost::Message as _;
use std::path::Path;

/// Decoded payload of a WAL record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordContent {
    Metadata(Bytes),
    Entry(Entry),
    State(HardState),
    /// The running CRC, carried over from the previous segment.
    Crc(u32),
    Snapshot(WalSnapshot),
    /// A record type that no version of etcd writes.
    Unknown(i64),
}

/// A WAL record with its location and checksum status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedRecord {
    /// File name of the segment that contains the record.
    pub file: String,
    /// Byte offset of the record in its segment.
    pub offset: u64,
    pub content: RecordContent,
    /// Whether the record's checksum matches the running CRC.
    pub crc_valid: bool,
}

/// The reason why iteration over the WAL stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalEnd {
    /// The WAL ends after a complete record.
    Clean,
    /// The WAL ends in the middle of a record. Contains the error message.
    Truncated(String),
    /// A record could not be decoded. Contains the error message.
    Unreadable(String),
}

/// Calls `visit` for each record of the `.wal` files in `dir`, in file name order.
///
/// # Errors
/// Fails only on I/O errors.
pub fn inspect(
    disk: &SharedDisk,
    dir: &Path,
    visit: &mut dyn FnMut(InspectedRecord),
) -> Result<WalEnd, WalError> {
    let mut names = disk.read_dir(dir).map_err(io_at(dir, "list"))?;
    names.retain(|name| name.ends_with(".wal"));
    names.sort_unstable();

    let mut crc = 0;
    for (position, name) in names.iter().enumerate() {
        let path = dir.join(name);
        let file = disk.open(&path, OpenOptions::read()).map_err(io_at(&path, "open"))?;
        let len = file.len().map_err(io_at(&path, "stat"))?;
        let is_last = position + 1 == names.len();
        let mut segment = Segment { file: &*file, name, len, offset: 0, is_last };

        loop {
            match segment.next(&mut crc).map_err(io_at(&path, "read"))? {
                Step::Record(record) => visit(record),
                Step::End => break,
                Step::Stop(end) => return Ok(end),
            }
        }
    }

    Ok(WalEnd::Clean)
}

enum Step {
    Record(InspectedRecord),
    End,
    Stop(WalEnd),
}

struct Segment<'a> {
    file: &'a dyn File,
    name: &'a str,
    len: u64,
    offset: u64,
    is_last: bool,
}

impl Segment<'_> {
    fn location(&self) -> String {
        format!("in file '{}' at position: {}", self.name, self.offset)
    }

    /// Returns the step that ends the WAL at an incomplete record.
    fn truncated(&self) -> Step {
        Step::Stop(WalEnd::Truncated(format!("unexpected EOF: {}", self.location())))
    }

    /// Returns the step that ends the WAL at a record that cannot be decoded.
    fn unreadable(&self, error: &dyn std::fmt::Display) -> Step {
        Step::Stop(WalEnd::Unreadable(format!("{error}: {}", self.location())))
    }

    fn next(&mut self, crc: &mut u32) -> std::io::Result<Step> {
        let remaining = self.len - self.offset;
        if remaining == 0 {
            return Ok(Step::End);
        }
        if remaining < FRAME_HEADER_BYTES {
            return Ok(self.truncated());
        }

        let mut word = [0; 8];
        self.file.read_exact_at(&mut word, self.offset)?;
        let word = u64::from_le_bytes(word);
        if word == 0 {
            return Ok(Step::End);
        }

        let (size, padding, _) = decode_frame_header(word);
        let exceeds_file = size.saturating_add(padding) > remaining - FRAME_HEADER_BYTES;
        if exceeds_file || size > RECORD_BYTES_MAX {
            let prefix = "unexpected EOF: [wal] max entry size limit exceeded: a record of";
            let message = format!("{prefix} {size} bytes {}", self.location());
            return Ok(Step::Stop(WalEnd::Truncated(message)));
        }

        // The size is at most 512 MiB, so it fits in `usize`.
        let mut payload = vec![0; (size + padding) as usize];
        self.file.read_exact_at(&mut payload, self.offset + FRAME_HEADER_BYTES)?;
        Ok(self.record(&payload, size as usize, crc))
    }

    /// Decodes the record in the first `size` bytes of `payload`, and moves past its frame.
    fn record(&mut self, payload: &[u8], size: usize, crc: &mut u32) -> Step {
        let may_be_torn =
            self.is_last && has_zero_sector(payload, self.offset + FRAME_HEADER_BYTES);

        let record = match walpb::Record::decode(&payload[..size]) {
            Ok(record) => record,
            Err(_) if may_be_torn => return self.truncated(),
            Err(e) => return self.unreadable(&e),
        };
        let stored_crc = record.crc();
        let kind = record.r#type();
        let data = record.data.unwrap_or_default();

        // Like Go etcd, continue with the computed CRC after a mismatch, not with the stored one.
        let is_crc_record = kind == Kind::Crc as i64;
        let next_crc = if is_crc_record { stored_crc } else { crc32c::crc32c_append(*crc, &data) };
        let crc_valid = next_crc == stored_crc;
        if !crc_valid && may_be_torn {
            return self.truncated();
        }
        *crc = next_crc;

        let file = self.name.to_owned();
        let offset = self.offset;
        match decode_content(kind, stored_crc, data) {
            Ok(content) => {
                self.offset += FRAME_HEADER_BYTES + payload.len() as u64;
                Step::Record(InspectedRecord { file, offset, content, crc_valid })
            }
            Err(e) => self.unreadable(&e),
        }
    }
}

fn decode_content(kind: i64, crc: u32, data: Bytes) -> Result<RecordContent, api::raft::Malformed> {
    Ok(match kind {
        1 => RecordContent::Metadata(data),
        2 => RecordContent::Entry(Entry::decode(data)?),
        3 => RecordContent::State(HardState::decode(data)?),
        4 => RecordContent::Crc(crc),
        5 => RecordContent::Snapshot(WalSnapshot::decode(data)?),
        other => RecordContent::Unknown(other),
    })
}
