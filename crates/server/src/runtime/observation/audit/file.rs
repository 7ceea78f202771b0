//! The file of the audit log. A failed write can be continued without repeating or splitting lines.

use crate::logging::{RotatingFile, Rotation};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Bytes of whole lines after which the file is checked for rotation again.
const CHUNK_BYTES: usize = 64 << 10;

/// Appends lines to a file, a pipe or a device.
pub struct AuditFile {
    path: PathBuf,
    output: RotatingFile,
    max_bytes: u64,
    /// If the last write has ended within a line: how much of that line it wrote, and the size of
    /// the file afterward.
    partial: Option<(usize, u64)>,
    /// Whether the path has been given to a new file since the directory was last synced.
    is_name_new: bool,
    has_sync_failed: bool,
}

impl AuditFile {
    /// Opens or creates the file, which only its owner can read.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<AuditFile> {
        Ok(AuditFile {
            path: path.to_owned(),
            max_bytes: rotation.max_bytes,
            output: RotatingFile::open(path, rotation)?,
            partial: None,
            is_name_new: true,
            has_sync_failed: false,
        })
    }

    /// Returns whether a crash has left the last line incomplete.
    pub fn has_torn_tail(&self) -> bool {
        let len = self.output.file().metadata().map_or(0, |metadata| metadata.len());
        let Some(offset) = len.checked_sub(1) else { return false };

        let mut last = [0];
        let read = File::open(&self.path).and_then(|file| file.read_exact_at(&mut last, offset));
        read.is_ok() && last != *b"\n"
    }

    /// Writes `lines`, and removes the complete ones from its front. After an error, the next call
    /// must pass the rest.
    pub fn write(&mut self, lines: &mut &[u8]) -> io::Result<()> {
        let is_newline = |byte: &u8| *byte == b'\n';

        while !lines.is_empty() {
            let min_len = lines.len().min(CHUNK_BYTES);
            let rest_of_line = lines[min_len - 1..].iter().position(is_newline).unwrap_or(0);
            let chunk = &lines[..min_len + rest_of_line];

            let start = self.prepare(chunk.len() as u64)?;
            let end = match self.output.file().write(&chunk[start..])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => start + written,
            };

            let complete = chunk[..end].iter().rposition(is_newline).map_or(0, |at| at + 1);
            *lines = &lines[complete..];
            self.partial = None;
            if complete < end {
                self.partial = Some((end - complete, self.output.file().metadata()?.len()));
            }
        }
        Ok(())
    }

    /// Makes the open file the right one for `len` more bytes. Returns how many bytes of the next
    /// line it already has.
    fn prepare(&mut self, len: u64) -> io::Result<usize> {
        // Follow the path if another program has rotated or deleted the file.
        let mut open = self.output.file().metadata()?;
        let is_open = |named: fs::Metadata| (named.dev(), named.ino()) == (open.dev(), open.ino());
        if !fs::metadata(&self.path).is_ok_and(is_open) {
            self.output.reopen()?;
            self.partial = None;
            self.is_name_new = true;
            open = self.output.file().metadata()?;
        }

        // An operator may have truncated the file, and the partial line with it, to free space.
        if let Some((written, file_len)) = self.partial
            && file_len == open.len()
        {
            return Ok(written);
        }

        // Never rename a link such as /dev/stdout.
        let is_full = open.len() > 0 && open.len().saturating_add(len) > self.max_bytes;
        if is_full && fs::symlink_metadata(&self.path)?.is_file() {
            self.sync()?;
            self.output.rotate()?;
            self.is_name_new = true;
        }
        Ok(0)
    }

    /// Returns whether a sync has failed since the last call. A later success proves nothing about
    /// the earlier lines, because the kernel may have discarded them.
    pub fn take_sync_failure(&mut self) -> bool {
        std::mem::take(&mut self.has_sync_failed)
    }

    /// Makes the written lines durable, if the log is a regular file.
    pub fn sync(&mut self) -> io::Result<()> {
        if !self.output.file().metadata()?.is_file() {
            return Ok(());
        }

        let synced = self.output.file().sync_data();
        self.has_sync_failed |= synced.is_err();
        synced?;

        // The directory may be unreadable, or on a file system that cannot sync one.
        if self.is_name_new {
            self.is_name_new = false;
            let _ = File::open(disk::parent_dir(&self.path)).and_then(|dir| dir.sync_all());
        }
        Ok(())
    }
}
