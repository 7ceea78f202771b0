//! The contents of objects: `age(label + zstd(payload))`, where encryption is optional.
//!
//! The label is a zstd skippable frame, which the `zstd` tool ignores. It holds the object's path,
//! so that an object from elsewhere cannot pass for this one.

use crate::Error;
use api::Revision;
use bytes::Bytes;
use member::backup::TimedDelta;
use prost::Message;
use sha2::{Digest as _, Sha256};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::sync::Arc;
use store::capture::{self, Point};

const SKIPPABLE_FRAME_MAGIC: u32 = 0x184D_2A50;
const FORMAT: &str = "oxetcd-backup/1";
/// The fastest regular zstd level, because compression shares the leader's CPU with requests.
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 128 << 10;
/// Maximum size of a record in a change file: that of a gRPC message.
const MAX_RECORD_BYTES: u64 = i32::MAX as u64;
/// Maximum size of a label, in bytes.
const MAX_LABEL_BYTES: u32 = 1024;

/// The reason why an object is invalid, worded for the operator.
#[derive(Debug)]
pub(crate) struct Invalid(String);

impl std::fmt::Display for Invalid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Invalid {}

pub(crate) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, Invalid(reason.into()))
}

/// The age public keys to which objects are encrypted. Without any, they are not encrypted.
#[derive(Clone, Default)]
pub struct Recipients(Vec<Arc<dyn age::Recipient + Send + Sync>>);

impl Recipients {
    /// Parses public keys as printed by `age-keygen`, with or without `-pq`.
    ///
    /// # Errors
    /// A key is invalid, or the two kinds are mixed. The message does not quote the key, which may
    /// be a secret one.
    #[expect(deprecated, reason = "age-keygen creates X25519 keys by default")]
    pub fn parse(keys: &[String]) -> Result<Recipients, Error> {
        let mut recipients = Recipients::default();
        for key in keys.iter().map(|key| key.trim()).filter(|key| !key.is_empty()) {
            match (key.parse::<age::x25519::Recipient>(), key.parse::<age::pq::Recipient>()) {
                (Ok(key), _) => recipients.0.push(Arc::new(key)),
                (_, Ok(key)) => recipients.0.push(Arc::new(key)),
                _ => {
                    return Err(Error::Config(
                        "invalid age recipient: use the public key (age1...) that age-keygen -y \
                         prints"
                            .into(),
                    ));
                }
            }
        }
        let checked = seal(&mut io::sink(), "", &recipients, |_| Ok(()));
        checked.map(|()| recipients).map_err(|e| Error::Config(format!("age recipients: {e}")))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The age secret keys with which objects are decrypted.
#[derive(Default)]
pub struct Identities(Vec<Box<dyn age::Identity + Send + Sync>>);

impl Identities {
    /// Reads a file with one or more keys from `age-keygen`. An empty `path` means no keys.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn load(path: &str) -> Result<Identities, Error> {
        if path.is_empty() {
            return Ok(Identities::default());
        }
        if path.contains("AGE-SECRET-KEY") {
            return Err(Error::Config(
                "pass the path of the age identity file, not the key".into(),
            ));
        }
        let parsed = std::fs::read(path).and_then(|text| Identities::parse(&text));
        parsed.map_err(|e| Error::Config(format!("cannot read the age identity file {path}: {e}")))
    }

    /// Parses the contents of an identity file.
    ///
    /// # Errors
    /// A line is neither a key nor a comment.
    pub fn parse(text: &[u8]) -> io::Result<Identities> {
        let keys = age::IdentityFile::from_buffer(text)?.into_identities();
        keys.map(Identities).map_err(io::Error::other)
    }
}

/// Writes the object with this `path` to `out`. `payload` writes the uncompressed contents.
///
/// # Errors
/// Returns the errors of `out` and `payload`.
pub fn seal(
    out: &mut dyn Write,
    path: &str,
    recipients: &Recipients,
    payload: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let compress = |out: &mut dyn Write| {
        let label = format!("{FORMAT} {path}");
        out.write_all(&SKIPPABLE_FRAME_MAGIC.to_le_bytes())?;
        out.write_all(&(label.len() as u32).to_le_bytes())?;
        out.write_all(label.as_bytes())?;
        let mut encoder = zstd::Encoder::new(out, ZSTD_LEVEL)?;
        encoder.include_checksum(true)?;
        let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, encoder);
        payload(&mut buffered)?;
        buffered.into_inner().map_err(io::IntoInnerError::into_error)?.finish().map(drop)
    };
    if recipients.is_empty() {
        return compress(out);
    }
    let encryptor = age::Encryptor::with_recipients(recipients.0.iter().map(|key| &**key as _));
    let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(out)?;
    compress(&mut encrypted)?;
    encrypted.finish().map(drop)
}

/// Returns the payload of the object with this `path`. It is verified only once it has been read to
/// its end.
///
/// # Errors
/// The object cannot be decrypted, or is not the one that `path` names.
pub fn unseal<'a>(
    stored: impl Read + 'a,
    path: &str,
    identities: &Identities,
) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut plain: Box<dyn Read> = Box::new(stored);
    if path.ends_with(".age") {
        if identities.0.is_empty() {
            return Err(invalid("it is encrypted, and no age identity file was given"));
        }
        let keys = identities.0.iter().map(|key| &**key as _);
        plain = match age::Decryptor::new(plain).and_then(|header| header.decrypt(keys)) {
            Ok(decrypted) => Box::new(decrypted),
            Err(age::DecryptError::NoMatchingKeys) => {
                return Err(invalid("wrong key: no key in the age identity file decrypts it"));
            }
            Err(age::DecryptError::Io(e)) => return Err(e),
            Err(_) => return Err(invalid("its age header is corrupt")),
        };
    }
    let mut header = [[0; 4]; 2];
    plain.read_exact(header.as_flattened_mut())?;
    let [SKIPPABLE_FRAME_MAGIC, len @ ..=MAX_LABEL_BYTES] = header.map(u32::from_le_bytes) else {
        return Err(invalid("it is corrupt or was not written by oxetcd"));
    };
    let mut label = vec![0; len as usize];
    plain.read_exact(&mut label)?;
    if label != format!("{FORMAT} {path}").as_bytes() {
        let label = String::from_utf8_lossy(&label);
        return Err(invalid(format!("it is a foreign object, labeled {label:?}")));
    }
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, zstd::Decoder::new(plain)?)))
}

/// Copies a database to `out` and appends its SHA-256, which makes it an etcd snapshot file. Passes
/// the size of each chunk to `progress`.
///
/// # Errors
/// Returns the errors of `db` and `out`.
pub fn write_snapshot(
    mut db: impl Read,
    out: &mut dyn Write,
    progress: &dyn Fn(usize),
) -> io::Result<()> {
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; BUFFER_BYTES]);
    while let len @ 1.. = db.read(&mut buffer)? {
        hash.update(&buffer[..len]);
        out.write_all(&buffer[..len])?;
        progress(len);
    }
    out.write_all(&hash.finalize())
}

/// The record that begins a delta in a change file.
#[derive(Clone, Copy, Message)]
pub struct DeltaHeader {
    #[prost(uint64, tag = "1")]
    position: u64,
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(fixed64, tag = "3")]
    fingerprint: u64,
    /// Unix time in milliseconds.
    #[prost(uint64, tag = "4")]
    pub time_ms: u64,
    /// Number of write records that follow.
    #[prost(uint64, tag = "5")]
    writes: u64,
}

impl DeltaHeader {
    fn new(point: Point, time_ms: u64, writes: usize) -> DeltaHeader {
        let Point { position, revision: Revision(revision), fingerprint } = point;
        DeltaHeader { position, revision, fingerprint, time_ms, writes: writes as u64 }
    }

    pub fn point(&self) -> Point {
        let DeltaHeader { position, revision, fingerprint, .. } = *self;
        Point { position, revision: Revision(revision), fingerprint }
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

/// Writes the payload of a change file. Passes the size of each delta to `progress`.
///
/// # Errors
/// Returns the errors of `out`.
pub fn write_changes(
    base: Point,
    deltas: &[Arc<TimedDelta>],
    out: &mut dyn Write,
    progress: &dyn Fn(usize),
) -> io::Result<()> {
    let mut buffer = DeltaHeader::new(base, 0, 0).encode_length_delimited_to_vec();
    for TimedDelta { delta, time_ms } in deltas.iter().map(Arc::as_ref) {
        let header = DeltaHeader::new(delta.point, *time_ms, delta.writes.len());
        header.encode_length_delimited(&mut buffer)?;
        for capture::Write { bucket, key, value } in delta.writes.iter().cloned() {
            WriteRecord { bucket: bucket.into(), key, value }
                .encode_length_delimited(&mut buffer)?;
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
        let follows = |last: DeltaHeader| {
            next.position.checked_sub(last.position) == Some(1)
                && matches!(next.revision.checked_sub(last.revision), Some(0 | 1))
        };
        match self.current.replace(next).is_none_or(follows) {
            true => Ok(Some(next)),
            false => Err(invalid("it is corrupt: its changes are out of order")),
        }
    }

    /// Returns the next write of the current delta.
    ///
    /// # Errors
    /// The payload is truncated or invalid.
    pub fn next_write(&mut self) -> io::Result<Option<capture::Write>> {
        let Some(delta) = self.current.as_mut().filter(|d| d.writes > 0) else { return Ok(None) };
        delta.writes -= 1;
        let revision = Revision(delta.revision);
        let WriteRecord { bucket, key, value } = self.record()?;
        let write = capture::Write::new(&String::from_utf8_lossy(&bucket), key, value);
        let write = write.filter(|write| write.revision().is_none_or(|own| own == revision));
        write.map(Some).ok_or_else(|| invalid("it is corrupt: it contains an invalid write"))
    }

    fn record<M: Message + Default>(&mut self) -> io::Result<M> {
        let (mut len, mut byte) = (0, [0]);
        for shift in (0..35).step_by(7) {
            self.payload.read_exact(&mut byte)?;
            len |= u64::from(byte[0] & 0x7f) << shift;
            if byte[0] < 0x80 {
                break;
            }
        }
        if len > MAX_RECORD_BYTES || byte[0] >= 0x80 {
            return Err(invalid("it is corrupt: a record is too long"));
        }
        // Do not trust the length for an allocation.
        let mut bytes = Vec::with_capacity((len as usize).min(BUFFER_BYTES));
        if (&mut self.payload).take(len).read_to_end(&mut bytes)? as u64 != len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        M::decode(Bytes::from(bytes)).map_err(|e| invalid(format!("it is corrupt: {e}")))
    }
}
