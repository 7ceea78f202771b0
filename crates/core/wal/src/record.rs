//! Encoding and decoding of WAL frames and records.

use crate::WalError;
use crate::error::io_at;
use api::pb::walpb;
use api::raft::{Entry, EntryKind, HardState};
use bytes::Bytes;
use disk::File;
use prost::Message as _;
use prost::encoding::encode_varint;
use std::path::{Path, PathBuf};

/// Maximum size of a WAL record, in bytes. Real requests are far smaller. The limit keeps a
/// corrupted length field from causing a huge allocation.
pub(crate) const RECORD_BYTES_MAX: u64 = 512 << 20;
/// Maximum size of an entry's data, in bytes. It leaves space for the record's other fields.
const ENTRY_DATA_BYTES_MAX: u64 = RECORD_BYTES_MAX - 128;
const SECTOR: u64 = 512;
pub(crate) const FRAME_HEADER_BYTES: u64 = 8;
pub(crate) const READ_CHUNK: usize = 256 << 10;
/// The protobuf key of a sync marker's tag: field 15, of type `fixed32`. Go etcd skips the field.
const SYNC_TAG_KEY: u8 = 15 << 3 | 5;
/// Size of a sync marker's frame, in bytes.
pub(crate) const SYNC_MARKER_BYTES: usize = 24;
/// Size of the frame of the CRC record that starts a segment, in bytes.
const CRC_RECORD_BYTES: u64 = 16;
/// Maximum size of an encoded hard state, in bytes: three varints with their keys.
const HARD_STATE_BYTES_MAX: usize = 33;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Metadata = 1,
    Entry = 2,
    State = 3,
    Crc = 4,
    Snapshot = 5,
}

impl Kind {
    fn from_number(n: i64) -> Option<Kind> {
        Some(match n {
            1 => Kind::Metadata,
            2 => Kind::Entry,
            3 => Kind::State,
            4 => Kind::Crc,
            5 => Kind::Snapshot,
            _ => return None,
        })
    }
}

/// Appends WAL frames to a buffer and maintains the running CRC.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    pub(crate) buffer: Vec<u8>,
    pub(crate) crc: u32,
    scratch: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder whose running CRC starts at `crc`.
    pub(crate) fn new(crc: u32) -> Encoder {
        Encoder { crc, ..Encoder::default() }
    }

    /// Appends the CRC record that starts each segment.
    pub(crate) fn crc_record(&mut self) {
        self.frame(Kind::Crc, None);
    }

    /// Appends a sync marker: a CRC record that also carries `tag`. See `durability.rs`.
    pub(crate) fn sync_marker(&mut self, tag: u32) {
        let start = self.begin_frame(Kind::Crc);
        self.buffer.push(SYNC_TAG_KEY);
        self.buffer.extend_from_slice(&tag.to_le_bytes());
        self.end_frame(start);

        assert_eq!(self.buffer.len() - start, SYNC_MARKER_BYTES, "a sync marker has a fixed size");
    }

    pub(crate) fn record(&mut self, kind: Kind, data: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, data);
        self.frame(kind, Some((data, &[])));
    }

    /// Appends a raft entry. Unlike `record(Kind::Entry, &entry.encode())`, it copies the
    /// payload only once.
    pub(crate) fn entry(&mut self, entry: &Entry) -> Result<(), WalError> {
        let bytes = entry.data.len() as u64;
        if bytes > ENTRY_DATA_BYTES_MAX {
            return Err(WalError::TooLarge { bytes, limit: ENTRY_DATA_BYTES_MAX });
        }

        let mut head = std::mem::take(&mut self.scratch);
        head.clear();
        encode_entry_head(entry, &mut head);

        let start = self.buffer.len();
        self.crc = crc32c::crc32c_append(self.crc, &head);
        self.crc = crc32c::crc32c_append(self.crc, &entry.data);
        self.frame(Kind::Entry, Some((&head, &entry.data)));

        let overhead = self.buffer.len() - start - entry.data.len();
        assert!(overhead <= crate::RECORD_OVERHEAD_BYTES, "a record has {overhead} extra bytes");

        self.scratch = head;
        Ok(())
    }

    fn frame(&mut self, kind: Kind, data: Option<(&[u8], &[u8])>) {
        let start = self.begin_frame(kind);

        if let Some((head, body)) = data {
            let out = &mut self.buffer;
            out.push(0x1a);
            encode_varint((head.len() + body.len()) as u64, out);
            out.extend_from_slice(head);
            out.extend_from_slice(body);
        }

        self.end_frame(start);
    }

    /// Appends a frame's length field and the record's type and CRC. Returns the frame's offset in
    /// the buffer.
    fn begin_frame(&mut self, kind: Kind) -> usize {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; 8]);
        self.buffer.extend_from_slice(&[0x08, kind as u8, 0x10]);
        encode_varint(u64::from(self.crc), &mut self.buffer);
        start
    }

    /// Pads the frame that begins at `start`, and fills in its length field.
    fn end_frame(&mut self, start: usize) {
        let out = &mut self.buffer;
        let size = (out.len() - start) as u64 - FRAME_HEADER_BYTES;
        let padding = padding(size);
        out.resize(out.len() + padding as usize, 0);

        let flag = if padding == 0 { 0 } else { (0x80 | padding) << 56 };
        out[start..start + 8].copy_from_slice(&(size | flag).to_le_bytes());
    }
}

/// Appends the protobuf encoding of `entry` to `out`, up to where the bytes of its data begin.
#[inline]
fn encode_entry_head(entry: &Entry, out: &mut Vec<u8>) {
    const TYPE_KEY: u8 = 0x08;
    const TERM_KEY: u8 = 0x10;
    const INDEX_KEY: u8 = 0x18;
    const DATA_KEY: u8 = 0x22;

    if entry.kind != EntryKind::Normal {
        out.push(TYPE_KEY);
        encode_varint(entry.kind as u64, out);
    }

    out.push(TERM_KEY);
    encode_varint(entry.term.0, out);
    out.push(INDEX_KEY);
    encode_varint(entry.index.0, out);

    // With a type but without data, the entry would look like a hard state.
    if !entry.data.is_empty() || entry.kind != EntryKind::Normal {
        out.push(DATA_KEY);
        encode_varint(entry.data.len() as u64, out);
    }
}

/// Returns whether `bytes` begins with a sync marker that carries `tag`.
pub(crate) fn is_sync_marker(bytes: &[u8], tag: u32) -> bool {
    let Some((word, rest)) = bytes.split_first_chunk::<8>() else { return false };
    let (size, _, well_formed) = decode_frame_header(u64::from_le_bytes(*word));
    if !well_formed || size + FRAME_HEADER_BYTES > SYNC_MARKER_BYTES as u64 {
        return false;
    }

    match rest.get(..size as usize) {
        Some([0x08, kind, 0x10, .., SYNC_TAG_KEY, a, b, c, d]) => {
            *kind == Kind::Crc as u8 && u32::from_le_bytes([*a, *b, *c, *d]) == tag
        }
        _ => false,
    }
}

fn padding(size: u64) -> u64 {
    (8 - size % 8) % 8
}

/// Result of reading the next frame of a segment.
pub(crate) enum Step {
    Record(Kind, Bytes),
    /// No further record in this segment.
    End,
    /// The last record of the last segment was only partially written.
    Torn,
}

/// Reads one segment frame by frame.
pub(crate) struct Reader<'a> {
    path: PathBuf,
    file: &'a dyn File,
    len: u64,
    offset: u64,
    last_segment: bool,
    /// Whether unreadable sectors count as zeros instead of causing an error.
    skips_bad_sectors: bool,
    chunk: Vec<u8>,
    chunk_at: u64,
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of a segment. A torn record is tolerated only if
    /// `last_segment` is set.
    pub(crate) fn new(
        path: &Path,
        file: &'a dyn File,
        last_segment: bool,
    ) -> Result<Reader<'a>, WalError> {
        let len = file.len().map_err(io_at(path, "stat"))?;
        Ok(Reader {
            path: path.to_path_buf(),
            file,
            len,
            offset: 0,
            last_segment,
            skips_bad_sectors: false,
            chunk: Vec::new(),
            chunk_at: 0,
        })
    }

    /// Makes unreadable sectors count as zeros instead of causing an error.
    pub(crate) fn skip_bad_sectors(&mut self) {
        self.skips_bad_sectors = true;
    }

    /// Ignores everything from byte `len` of the segment on.
    pub(crate) fn limit_to(&mut self, len: u64) {
        self.len = self.len.min(len);
    }

    /// Continues at the frame at `offset`.
    pub(crate) fn seek(&mut self, offset: u64) {
        self.offset = offset.min(self.len);
    }

    /// Returns the offset just past the last valid record.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next record and updates the running `crc`.
    pub(crate) fn next(&mut self, crc: &mut u32) -> Result<Step, WalError> {
        let frame_offset = self.offset;
        let remaining = self.len - frame_offset;
        if remaining == 0 {
            return Ok(Step::End);
        }
        if remaining < FRAME_HEADER_BYTES {
            return self.unexpected_eof("the segment ends inside a length field");
        }

        // A length field of zero marks the start of the segment's unused space.
        let mut word = [0; 8];
        word.copy_from_slice(self.bytes(frame_offset, 8)?);
        let word = u64::from_le_bytes(word);
        if word == 0 {
            return Ok(Step::End);
        }

        let (size, padding, well_formed) = decode_frame_header(word);
        if size > RECORD_BYTES_MAX {
            return Err(self.corrupt(format!(
                "record size of {size} bytes exceeds the limit of {RECORD_BYTES_MAX}"
            )));
        }
        if !well_formed {
            return Err(self.corrupt(format!("the length field {word:#018x} is malformed")));
        }
        if size + padding > remaining - FRAME_HEADER_BYTES {
            return self.unexpected_eof("the record extends past the end of the file");
        }

        // Only the last segment can end in a record that a crash left partially written.
        let may_be_torn = self.last_segment;
        let payload_offset = frame_offset + FRAME_HEADER_BYTES;
        let payload = self.bytes(payload_offset, (size + padding) as usize)?;
        match parse(&payload[..size as usize], crc) {
            Ok((kind, data)) if !is_plausible(kind, frame_offset, &data) => {
                Err(self.corrupt(format!("the record cannot be of type {}", kind as u8)))
            }
            Ok((kind, data)) => {
                self.offset = payload_offset + size + padding;
                Ok(Step::Record(kind, data))
            }
            Err(_) if may_be_torn && has_zero_sector(payload, payload_offset) => Ok(Step::Torn),
            Err(reason) => Err(self.corrupt(reason)),
        }
    }

    fn unexpected_eof(&self, reason: &str) -> Result<Step, WalError> {
        if self.last_segment { Ok(Step::Torn) } else { Err(self.corrupt(reason.to_owned())) }
    }

    fn corrupt(&self, reason: String) -> WalError {
        WalError::corrupt(&self.path, self.offset, reason)
    }

    /// Returns `n` bytes at offset `at`, refilling the buffer if needed. The caller must check that
    /// the file is long enough.
    fn bytes(&mut self, at: u64, n: usize) -> Result<&[u8], WalError> {
        assert!(at + n as u64 <= self.len, "{n} bytes at {at} extend past the end of the segment");

        let chunk_end = self.chunk_at + self.chunk.len() as u64;
        let is_buffered = at >= self.chunk_at && at + n as u64 <= chunk_end;
        if !is_buffered {
            let chunk_len = n.max(READ_CHUNK).min((self.len - at) as usize);
            self.chunk.clear();
            self.chunk.resize(chunk_len, 0);
            self.chunk_at = at;

            let result = match self.skips_bad_sectors {
                true => disk::read_around_errors(self.file, &mut self.chunk, at),
                false => self.file.read_exact_at(&mut self.chunk, at),
            };
            result.map_err(io_at(&self.path, "read"))?;
        }

        let start = (at - self.chunk_at) as usize;
        Ok(&self.chunk[start..start + n])
    }
}

/// Decodes a frame's length field into the record size, the padding, and whether the field is well
/// formed.
pub(crate) fn decode_frame_header(word: u64) -> (u64, u64, bool) {
    let size = word & !(0xff << 56);
    let top_byte = word >> 56;

    let padding = padding(size);
    let expected_top_byte = if padding == 0 { 0 } else { 0x80 | padding };

    (size, padding, top_byte == expected_top_byte)
}

/// A record whose checksum has not been verified, because the running CRC before it is unknown.
pub(crate) struct UnverifiedRecord {
    pub(crate) kind: Kind,
    pub(crate) data: Bytes,
    crc: u32,
}

impl UnverifiedRecord {
    /// Parses the record at the start of `bytes` and returns it with the size of its frame.
    pub(crate) fn parse(bytes: &[u8]) -> Option<(UnverifiedRecord, usize)> {
        let (word, rest) = bytes.split_first_chunk::<8>()?;
        let (size, padding, well_formed) = decode_frame_header(u64::from_le_bytes(*word));
        if size == 0 || !well_formed || size + padding > rest.len() as u64 {
            return None;
        }

        let record = walpb::Record::decode(&rest[..size as usize]).ok()?;
        let kind = Kind::from_number(record.r#type())?;
        let crc = record.crc();
        let data = record.data.unwrap_or_default();

        let frame_size = (FRAME_HEADER_BYTES + size + padding) as usize;
        Some((UnverifiedRecord { kind, data, crc }, frame_size))
    }

    pub(crate) fn follows(&self, prev: &UnverifiedRecord) -> bool {
        crc32c::crc32c_append(prev.crc, &self.data) == self.crc
    }
}

/// Decodes a record and verifies it against the running CRC.
fn parse(bytes: &[u8], crc: &mut u32) -> Result<(Kind, Bytes), String> {
    let record = walpb::Record::decode(bytes).map_err(|e| format!("cannot decode record: {e}"))?;
    let kind = Kind::from_number(record.r#type())
        .ok_or_else(|| format!("unknown record type {}", record.r#type()))?;
    let stored = record.crc();
    let data = record.data.unwrap_or_default();

    if kind == Kind::Crc {
        // A segment's CRC record must equal the running CRC of the earlier segments. Skip the
        // comparison if that is still 0, which means that reading started at this segment.
        let is_mismatch = *crc != 0 && *crc != stored;
        if is_mismatch || !data.is_empty() {
            return Err(format!("crc mismatch: running crc {:08x}, stored {stored:08x}", *crc));
        }

        *crc = stored;
        return Ok((kind, data));
    }

    let computed = crc32c::crc32c_append(*crc, &data);
    if computed != stored {
        return Err(format!("crc mismatch: computed {computed:08x}, stored {stored:08x}"));
    }

    *crc = computed;
    Ok((kind, data))
}

/// Returns whether the record at `offset` of its segment can be of this `kind`, which its checksum
/// does not cover.
fn is_plausible(kind: Kind, offset: u64, data: &Bytes) -> bool {
    // The metadata follows the CRC record that starts a segment.
    let is_second = offset == CRC_RECORD_BYTES;

    // All etcd versions write the three fields of a hard state. An entry without data has the same
    // ones: its type, which is then 0, reads as the term, and its term as the vote.
    let as_hard_state = || {
        let state = (data.len() <= HARD_STATE_BYTES_MAX).then(|| HardState::decode(data.clone()));
        state?.ok().filter(|state| state.encode() == *data)
    };

    match kind {
        Kind::Metadata => is_second,
        Kind::Entry => as_hard_state().is_none_or(|state| state.term.0 == 0),
        Kind::State => as_hard_state().is_some_and(|state| state.term.0 != 0 || state.vote.0 == 0),
        Kind::Snapshot => !is_second,
        Kind::Crc => true,
    }
}

/// Returns whether the payload, which starts at file offset `at`, is all zeros within any disk
/// sector. Go etcd detects torn writes the same way.
pub(crate) fn has_zero_sector(payload: &[u8], at: u64) -> bool {
    let head_len = ((SECTOR - at % SECTOR) as usize).min(payload.len());
    let (head, rest) = payload.split_at(head_len);

    let is_zero = |chunk: &[u8]| !chunk.is_empty() && chunk.iter().all(|b| *b == 0);
    is_zero(head) || rest.chunks(SECTOR as usize).any(is_zero)
}
