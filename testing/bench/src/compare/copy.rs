//! Copies data directories while preserving their on-disk allocation.
//!
//! Appending to a preallocated WAL costs more than overwriting blocks that were written before, so
//! a copy padded with zeros would make every `fdatasync` cheaper. Holes therefore stay holes, and
//! preallocated space is preallocated again.

use rustix::fs::{Advice, FallocateFlags, SeekFrom, fadvise, fallocate, seek, syncfs};
use rustix::io::Errno;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Size in bytes of the blocks that `stat` counts.
const BLOCK: u64 = 512;

/// Recursively copies `from` into the empty directory `to`, and syncs the copy so that writeback
/// does not disturb the measurement.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    copy_entries(from, to)?;
    Ok(syncfs(File::open(to)?)?)
}

fn copy_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, copy) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            fs::create_dir(&copy)?;
            copy_entries(&source, &copy)?;
        } else {
            copy_file(&source, &copy)?;
        }
        fs::set_permissions(&copy, entry.metadata()?.permissions())?;
    }
    Ok(())
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let (source, copy) = (File::open(from)?, File::create(to)?);
    let metadata = source.metadata()?;
    reserve(&copy, &metadata)?;
    // Disable readahead on the source. It would pull preallocated, unwritten space into the page
    // cache, where `SEEK_DATA` reports it as data the next time the file is copied.
    fadvise(&source, 0, None, Advice::Random)?;
    let mut offset = 0;
    while let Some(start) = next_data_offset(&source, offset)? {
        offset = seek(&source, SeekFrom::Hole(start))?;
        seek(&source, SeekFrom::Start(start))?;
        seek(&copy, SeekFrom::Start(start))?;
        io::copy(&mut (&source).take(offset - start), &mut &copy)?;
    }
    Ok(())
}

/// Sets the length of `copy`, and preallocates it if the source is fully allocated.
fn reserve(copy: &File, source: &Metadata) -> io::Result<()> {
    let fully_allocated = source.len() > 0 && source.blocks().saturating_mul(BLOCK) >= source.len();
    if fully_allocated && fallocate(copy, FallocateFlags::empty(), 0, source.len()).is_ok() {
        return Ok(());
    }
    copy.set_len(source.len())
}

/// Returns the start of the next data region at or after `offset`, skipping holes.
fn next_data_offset(file: &File, offset: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(start) => Ok(Some(start)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::server::TempDir;
    use std::io::Write as _;

    #[test]
    fn copy_preserves_data_holes_and_preallocation() -> io::Result<()> {
        const LEN: u64 = 1 << 20;
        let (from, to) = (
            TempDir::new(&std::env::temp_dir(), "copy-test")?,
            TempDir::new(&std::env::temp_dir(), "copy-test")?,
        );
        fs::create_dir(from.path().join("wal"))?;
        let mut wal = File::create(from.path().join("wal/0.wal"))?;
        // Ignore a failure: without `fallocate` support, the test's WAL file is simply sparse, like
        // its `db` file.
        let _ = fallocate(&wal, FallocateFlags::empty(), 0, LEN);
        wal.set_len(LEN)?;
        wal.write_all(b"a record")?;
        let sparse = File::create(from.path().join("db"))?;
        sparse.set_len(LEN)?;
        File::create(from.path().join("empty"))?;
        copy_dir(from.path(), to.path())?;
        for name in ["wal/0.wal", "db", "empty"] {
            let (source, copy) = (from.path().join(name), to.path().join(name));
            let blocks =
                |path: &Path| fs::metadata(path).map(|metadata| metadata.blocks() * BLOCK >= LEN);
            assert_eq!(blocks(&source)?, blocks(&copy)?, "{name}");
            // Preallocated, unwritten space is reported as a hole until it is read.
            let data_in_second_half =
                |path: &Path| File::open(path).and_then(|file| next_data_offset(&file, LEN / 2));
            assert_eq!(data_in_second_half(&source)?, None, "{name}");
            assert_eq!(data_in_second_half(&copy)?, None, "{name}");
            assert!(fs::read(&source)? == fs::read(&copy)?, "{name}");
        }
        Ok(())
    }
}
