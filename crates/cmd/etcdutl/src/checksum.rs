//! The SHA-256 checksum that `etcdctl snapshot save` appends to a database snapshot.

use aws_lc_rs::digest;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};

/// Length of the checksum, in bytes.
pub const BYTES: u64 = 32;
/// The size of a database is a multiple of this many bytes, so the size of a file shows whether a
/// checksum follows.
const SECTOR_BYTES: u64 = 512;
/// Bytes that are read at a time. They stay in the CPU's cache until they are hashed.
const BUFFER_BYTES: usize = 256 << 10;

/// Result of [`verify`].
#[derive(Debug, PartialEq, Eq)]
pub enum Checksum {
    Valid,
    /// There is no checksum: the file size is a multiple of 512 bytes, as for a plain copy of
    /// `member/snap/db`.
    Absent,
    /// The file size is neither a multiple of 512 bytes nor such a multiple plus the checksum, so
    /// the file was truncated or appended to.
    BadLength,
    /// The checksum does not match the contents. Holds Go etcdutl's error text.
    Mismatch(String),
}

/// Returns whether a file of `size` bytes ends with a checksum.
pub fn is_present(size: u64) -> bool {
    size % SECTOR_BYTES == BYTES
}

/// Verifies the checksum of a snapshot file, if it has one. Reads the whole file in that case.
///
/// # Errors
/// The file cannot be read.
pub fn verify(file: &File) -> io::Result<Checksum> {
    verify_and_copy(file, &mut io::sink(), "verifying the checksum")
}

/// Like [`verify`], and writes the bytes that the checksum covers to `copy`. `activity` labels
/// the progress bar.
///
/// # Errors
/// The file cannot be read, or `copy` cannot be written.
pub fn verify_and_copy(
    mut file: &File,
    copy: &mut dyn io::Write,
    activity: &str,
) -> io::Result<Checksum> {
    let size = file.metadata()?.len();
    if !is_present(size) {
        return Ok(if size % SECTOR_BYTES == 0 { Checksum::Absent } else { Checksum::BadLength });
    }

    file.rewind()?;
    let mut hasher = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut contents = file.take(size - BYTES);
    let progress = cli::progress::Progress::bytes(activity, size);
    while let bytes_read @ 1.. = contents.read(&mut buffer)? {
        progress.advance(bytes_read);
        hasher.update(&buffer[..bytes_read]);
        copy.write_all(&buffer[..bytes_read])?;
    }

    let mut stored = [0; BYTES as usize];
    file.read_exact(&mut stored)?;
    let computed = hasher.finish().as_ref().to_vec();

    if computed.as_slice() == stored {
        return Ok(Checksum::Valid);
    }
    Ok(Checksum::Mismatch(format!(
        "expected sha256 {}, got {}",
        go_slice(&stored),
        go_slice(&computed)
    )))
}

/// Formats bytes as Go's `%v` does: `[1 2 3]`.
fn go_slice(bytes: &[u8]) -> String {
    let texts: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", texts.join(" "))
}

/// Like [`verify`], for a path.
///
/// # Errors
/// The file cannot be opened or read.
pub fn verify_path(path: &std::path::Path) -> Result<Checksum, cli::Exit> {
    let verified = File::open(path).and_then(|file| verify(&file));
    verified.map_err(|e| {
        cli::Exit::error(format!("read {}: {}", path.display(), gocompat::format_os_error(&e)))
    })
}

/// Runs `work` while another thread runs [`verify_path`], and returns both results.
pub fn verify_beside<T>(
    path: &std::path::Path,
    work: impl FnOnce() -> T,
) -> (T, Result<Checksum, cli::Exit>) {
    std::thread::scope(|scope| {
        let checksum = scope.spawn(|| verify_path(path));
        let result = work();
        (result, checksum.join().expect("verifying a checksum does not panic"))
    })
}
