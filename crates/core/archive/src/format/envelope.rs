//! Wraps a payload in compression, encryption and a checksum.

use super::{AuthKeys, BUFFER_BYTES, ReadKeys, WriteKeys, invalid};
use crate::{Contents, Object, names};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};

const SKIPPABLE_FRAME_MAGIC: u32 = 0x184D_2A50;
/// Size of the magic number and the length that begin a skippable frame, in bytes.
const FRAME_HEADER_BYTES: usize = 8;
/// Maximum size of a label, in bytes.
const MAX_LABEL_BYTES: u32 = 1024;
/// Size of the trailer in bytes: a frame header, the checksum and the MAC.
const TRAILER_BYTES: usize = FRAME_HEADER_BYTES + 2 * blake3::OUT_LEN;

/// The fastest regular zstd level, because compression shares the leader's CPU with requests.
const ZSTD_LEVEL: i32 = 1;
/// Base-2 logarithm of the largest zstd window that is accepted. Level 1 uses 19.
const MAX_WINDOW_LOG: u32 = 23;

/// Maximum ratio of a payload's size to its object's. It bounds the memory and the disk space that
/// a hostile object can take. A payload that compresses better is padded.
const MAX_EXPANSION: u64 = 128;
/// Bytes of a payload that do not count toward [`MAX_EXPANSION`].
const FREE_EXPANSION_BYTES: u64 = 1 << 20;

/// Writes `object` to `out`. `digest` is that of its state, and `payload` writes the uncompressed
/// contents.
///
/// # Errors
/// Returns the errors of `out` and `payload`.
pub fn seal(
    out: &mut dyn Write,
    object: &Object,
    digest: u64,
    keys: &WriteKeys,
    payload: Contents<'_>,
) -> io::Result<()> {
    let label = label(object);
    let mut plaintext = |out: &mut dyn Write| {
        write_skippable_frame(out, label.as_bytes())?;
        write_skippable_frame(out, &digest.to_le_bytes())?;
        compress(out, payload)
    };

    let mut body = Hashed::new(&mut *out, &label);
    match &keys.encryptor {
        Some(encryptor) => encryptor.encrypt(&mut body, &mut plaintext)?,
        None => plaintext(&mut body)?,
    }

    let checksum = body.hasher.finalize();
    let mac = keys.auth.sign(checksum.as_bytes());
    write_skippable_frame(out, &[*checksum.as_bytes(), mac].concat())
}

/// Writes the compressed payload and the padding.
fn compress(out: &mut dyn Write, payload: Contents<'_>) -> io::Result<()> {
    let mut encoder = zstd::Encoder::new(Counted { inner: out, bytes: 0 }, ZSTD_LEVEL)?;
    encoder.include_checksum(true)?;
    let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, Counted { inner: encoder, bytes: 0 });
    payload(&mut buffered)?;

    let uncompressed = buffered.into_inner().map_err(io::IntoInnerError::into_error)?;
    let mut compressed = uncompressed.inner.finish()?;

    let needed = uncompressed.bytes.saturating_sub(FREE_EXPANSION_BYTES).div_ceil(MAX_EXPANSION);
    while compressed.bytes < needed {
        let len = (needed - compressed.bytes).min(BUFFER_BYTES as u64);
        write_skippable_frame(&mut compressed, &vec![0; len as usize])?;
    }
    Ok(())
}

fn label(object: &Object) -> String {
    let version = if object.timeline.is_legacy { 2 } else { 3 };
    format!("oxetcd-backup/{version} {}", names::object(object))
}

/// Returns the bytes that begin a skippable frame with these `contents`.
fn frame_header(contents: &[u8]) -> Vec<u8> {
    [SKIPPABLE_FRAME_MAGIC, contents.len() as u32].map(u32::to_le_bytes).concat()
}

fn write_skippable_frame(out: &mut dyn Write, contents: &[u8]) -> io::Result<()> {
    out.write_all(&frame_header(contents))?;
    out.write_all(contents)
}

/// Reads `object` from `stored`, and passes its payload to `consume`. Also returns the digest of
/// its state, or 0 if release 0.1.0 wrote it.
///
/// The object is verified only at its end. Whatever `consume` has done with the payload is
/// therefore worthless if this fails.
///
/// # Errors
/// The object does not fit `keys`, is damaged, or is not the one that its name says. Also returns
/// the errors of `stored` and `consume`.
pub fn unseal<T, E: From<io::Error>>(
    stored: &mut dyn Read,
    object: &Object,
    keys: &ReadKeys,
    consume: impl FnOnce(&mut dyn BufRead) -> Result<T, E>,
) -> Result<(T, u64), E> {
    keys.admit(object).map_err(io::Error::from)?;
    let label = label(object);
    let mut body = Hashed::new(stored.take(body_bytes(object)?), &label);

    let result = {
        let mut plain: Box<dyn Read> = match &keys.decryptor {
            Some(decryptor) if object.is_encrypted => decryptor.decrypt(&mut body)?,
            _ => Box::new(&mut body),
        };
        check_label(&mut plain, &label)?;
        let digest = if object.timeline.is_legacy { 0 } else { read_digest(&mut plain)? };

        let mut decoder = zstd::Decoder::new(plain)?;
        decoder.window_log_max(MAX_WINDOW_LOG)?;
        let limit = object.size.saturating_mul(MAX_EXPANSION).saturating_add(FREE_EXPANSION_BYTES);
        let limited = Limited { inner: decoder, remaining: limit };
        (consume(&mut BufReader::with_capacity(BUFFER_BYTES, limited))?, digest)
    };

    check_trailer(body, &keys.auth)?;
    Ok(result)
}

/// Reads `object` from `stored`, and checks that it is unchanged since its upload. That needs no
/// decryption key. If `auth` has keys, one of them must have signed it.
///
/// # Errors
/// The object is damaged or forged, or `stored` failed.
pub fn verify_checksum(stored: &mut dyn Read, object: &Object, auth: &AuthKeys) -> io::Result<()> {
    let body = Hashed::new(stored.take(body_bytes(object)?), &label(object));
    check_trailer(body, auth)
}

/// Returns the size of `object` without its trailer.
fn body_bytes(object: &Object) -> io::Result<u64> {
    let bytes = object.size.checked_sub(TRAILER_BYTES as u64);
    bytes.ok_or_else(|| invalid("it is truncated, or was not written by oxetcd"))
}

fn read_skippable_frame(plain: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut header = [[0; 4]; 2];
    plain.read_exact(header.as_flattened_mut())?;
    let [SKIPPABLE_FRAME_MAGIC, len @ ..=MAX_LABEL_BYTES] = header.map(u32::from_le_bytes) else {
        return Err(invalid("it is corrupt or was not written by oxetcd"));
    };

    let mut contents = vec![0; len as usize];
    plain.read_exact(&mut contents)?;
    Ok(contents)
}

fn check_label(plain: &mut dyn Read, label: &str) -> io::Result<()> {
    let found = read_skippable_frame(plain)?;
    if found != label.as_bytes() {
        let found = String::from_utf8_lossy(&found);
        return Err(invalid(format!("it is a foreign object, labeled {found:?}")));
    }
    Ok(())
}

fn read_digest(plain: &mut dyn Read) -> io::Result<u64> {
    let bytes = read_skippable_frame(plain)?.try_into();
    bytes.map(u64::from_le_bytes).map_err(|_| invalid("it is corrupt: it has no digest"))
}

/// Reads the rest of `body`, and compares it with the trailer that follows.
fn check_trailer(mut body: Hashed<io::Take<&mut dyn Read>>, auth: &AuthKeys) -> io::Result<()> {
    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, &mut body), &mut io::sink())?;
    let actual = body.hasher.finalize();

    let mut trailer = [0; TRAILER_BYTES];
    body.inner.into_inner().read_exact(&mut trailer)?;
    let (header, contents) = trailer.split_at(FRAME_HEADER_BYTES);
    let (checksum, mac) = contents.split_at(blake3::OUT_LEN);

    if header != frame_header(contents) || actual != *checksum {
        return Err(invalid("it is corrupt or truncated: its checksum does not match"));
    }
    if !auth.accepts(checksum, mac) {
        return Err(invalid(auth.refusal()));
    }
    Ok(())
}

/// Computes an object's checksum from the bytes that pass through.
struct Hashed<T> {
    inner: T,
    hasher: blake3::Hasher,
}

impl<T> Hashed<T> {
    fn new(inner: T, label: &str) -> Hashed<T> {
        let mut hasher = blake3::Hasher::new();
        // BLAKE3 is fastest if the body starts at a multiple of its chunk size.
        let mut prefix = label.as_bytes().to_vec();
        prefix.resize(MAX_LABEL_BYTES as usize, 0);
        hasher.update(&prefix);

        Hashed { inner, hasher }
    }
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..len]);
        Ok(len)
    }
}

/// Counts the bytes that are written.
struct Counted<W> {
    inner: W,
    bytes: u64,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.inner.write(bytes)?;
        self.bytes += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Fails once more than `remaining` bytes have been read.
struct Limited<R> {
    inner: R,
    remaining: u64,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;

        let Some(remaining) = self.remaining.checked_sub(len as u64) else {
            return Err(invalid("it is corrupt: it expands more than the format allows"));
        };
        self.remaining = remaining;
        Ok(len)
    }
}
