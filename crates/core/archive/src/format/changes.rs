//! The payload of a change file: a header for each delta, followed by the delta's writes.

use super::{BUFFER_BYTES, invalid};
use crate::TimeRange;
use api::{Revision, Term};
use bytes::Bytes;
use prost::Message;
use std::io::{self, BufRead, Read as _, Write};
use store::capture::{self, Delta, Point};

/// Maximum size of the key and the value of one write, in bytes. It bounds a reader's memory. A
/// larger write reaches the backup with a snapshot.
pub const MAX_WRITE_BYTES: usize = 32 << 20;
/// Maximum size of an encoded record, in bytes.
const MAX_RECORD_BYTES: u64 = MAX_WRITE_BYTES as u64 + 1024;

/// The record that begins a delta.
#[derive(Clone, Copy, Message)]
pub struct DeltaHeader {
    #[prost(uint64, tag = "1")]
    position: u64,
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(fixed64, tag = "3")]
    fingerprint: u64,
    /// The latest Unix time of the change, in milliseconds.
    #[prost(uint64, tag = "4")]
    time_ms: u64,
    /// Number of write records that follow.
    #[prost(uint64, tag = "5")]
    writes: u64,
    #[prost(uint64, tag = "6")]
    term: u64,
    /// How much earlier than `time_ms` the change may have been made, in milliseconds.
    #[prost(uint64, tag = "7")]
    uncertainty_ms: u64,
    #[prost(fixed64, tag = "8")]
    digest: u64,
}

impl DeltaHeader {
    fn new(point: Point, time: TimeRange, writes: usize) -> DeltaHeader {
        assert!(time.earliest_ms <= time.latest_ms, "{time:?} ends before it begins");

        DeltaHeader {
            position: point.position,
            revision: point.revision.0,
            fingerprint: point.fingerprint,
            digest: point.digest,
            time_ms: time.latest_ms,
            writes: writes as u64,
            term: point.term.0,
            uncertainty_ms: time.latest_ms - time.earliest_ms,
        }
    }

    /// Returns the state after the delta.
    pub fn point(&self) -> Point {
        Point {
            position: self.position,
            revision: Revision(self.revision),
            term: Term(self.term),
            fingerprint: self.fingerprint,
            digest: self.digest,
        }
    }

    /// Returns when the change was made.
    pub fn time(&self) -> TimeRange {
        let earliest_ms = self.time_ms.saturating_sub(self.uncertainty_ms);
        TimeRange { earliest_ms, latest_ms: self.time_ms }
    }

    /// Returns whether this delta can directly follow `previous`.
    fn follows(&self, previous: &DeltaHeader) -> bool {
        self.position.checked_sub(previous.position) == Some(1)
            && matches!(self.revision.checked_sub(previous.revision), Some(0 | 1))
    }
}

#[derive(Message)]
struct WriteRecord {
    #[prost(bytes = "bytes", tag = "1")]
    bucket: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bytes = "bytes", optional, tag = "3")]
    value: Option<Bytes>,
}

/// Writes the payload of a change file whose `deltas` follow `base`. Passes the size of each delta
/// to `progress`.
///
/// # Errors
/// Returns the errors of `out`.
///
/// # Panics
/// Panics if a time range ends before it begins.
pub fn write_changes<'a>(
    base: Point,
    deltas: impl Iterator<Item = (&'a Delta, TimeRange)>,
    out: &mut dyn Write,
    progress: &dyn Fn(usize),
) -> io::Result<()> {
    let base = DeltaHeader::new(base, TimeRange::default(), 0);
    let mut buffer = base.encode_length_delimited_to_vec();

    for (delta, time) in deltas {
        let header = DeltaHeader::new(delta.point, time, delta.writes.len());
        header.encode_length_delimited(&mut buffer)?;
        for capture::Write { bucket, key, value } in delta.writes.iter().cloned() {
            let record = WriteRecord { bucket: bucket.into(), key, value };
            record.encode_length_delimited(&mut buffer)?;
        }

        out.write_all(&buffer)?;
        progress(buffer.len());
        buffer.clear();
    }
    Ok(())
}

/// Decodes the payload of a change file one record at a time. The first delta is the base, which
/// has no writes.
pub struct ChangeReader<R> {
    payload: R,
    /// The current delta. `writes` counts its unread writes.
    current: Option<DeltaHeader>,
}

impl<R: BufRead> ChangeReader<R> {
    pub fn new(payload: R) -> ChangeReader<R> {
        ChangeReader { payload, current: None }
    }

    /// Skips the rest of the current delta, and returns the header of the next one.
    ///
    /// # Errors
    /// The payload is truncated or invalid, or skips a position or a revision.
    pub fn next_delta(&mut self) -> io::Result<Option<DeltaHeader>> {
        while self.next_write()?.is_some() {}
        if self.payload.fill_buf()?.is_empty() {
            return Ok(None);
        }

        let next: DeltaHeader = self.record()?;
        if self.current.is_some_and(|previous| !next.follows(&previous)) {
            return Err(invalid("it is corrupt: its changes are out of order"));
        }

        self.current = Some(next);
        Ok(Some(next))
    }

    /// Returns the next write of the current delta.
    ///
    /// # Errors
    /// The payload is truncated or invalid.
    pub fn next_write(&mut self) -> io::Result<Option<capture::Write>> {
        let Some(delta) = self.current.as_mut().filter(|delta| delta.writes > 0) else {
            return Ok(None);
        };
        delta.writes -= 1;
        let revision = Revision(delta.revision);

        let WriteRecord { bucket, key, value } = self.record()?;
        match capture::Write::new(&String::from_utf8_lossy(&bucket), key, value) {
            Some(write) if write.revision().is_none_or(|own| own == revision) => Ok(Some(write)),
            _ => Err(invalid("it is corrupt: it contains an invalid write")),
        }
    }

    fn record<M: Message + Default>(&mut self) -> io::Result<M> {
        let len = self.record_length()?;

        // Do not trust the length for an allocation.
        let mut bytes = Vec::with_capacity((len as usize).min(BUFFER_BYTES));
        let read = (&mut self.payload).take(len).read_to_end(&mut bytes)?;
        if read as u64 != len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        M::decode(Bytes::from(bytes)).map_err(|e| invalid(format!("it is corrupt: {e}")))
    }

    /// Reads the varint that precedes a record.
    fn record_length(&mut self) -> io::Result<u64> {
        let mut len = 0;

        for shift in (0..35).step_by(7) {
            let mut byte = [0];
            self.payload.read_exact(&mut byte)?;
            len |= u64::from(byte[0] & 0x7f) << shift;

            if byte[0] < 0x80 && len <= MAX_RECORD_BYTES {
                return Ok(len);
            }
            if byte[0] < 0x80 {
                break;
            }
        }
        Err(invalid("it is corrupt: a record is too long"))
    }
}
