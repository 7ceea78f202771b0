//! Wraps the real disk to record I/O latency metrics. Files are classified by name.

use super::release::Release;
use crate::logging::{Level, Note};
use ::disk::{Disk, File, LockKind, Metadata, OpenOptions, RealDisk, SharedDisk};
use rpc::metrics::{self, Histogram};
use server::Fatal;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A disk that times writes and syncs, and frees large deleted files incrementally.
#[derive(Debug)]
struct Measured {
    disk: SharedDisk,
    release: Release,
    syncs: bool,
}

/// Returns the real disk with metrics. If `syncs` is false (`--unsafe-no-fsync`), syncs are neither performed nor counted.
///
/// # Errors
/// The thread that frees deleted files could not be spawned.
pub fn measured(syncs: bool) -> Result<SharedDisk, Fatal> {
    let release = Release::start().map_err(|e| Fatal::new(format!("cannot start a thread: {e}")))?;
    let disk = if syncs { RealDisk::shared() } else { RealDisk::without_sync() };
    Ok(Arc::new(Measured { disk, release, syncs }))
}

/// The role of a file, which selects its I/O metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Log,
    Snapshot,
    /// A database snapshot received from the leader.
    Image,
    PageStore,
    Other,
}

impl Part {
    fn of(path: &Path) -> Part {
        let name = path.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
        match name.as_ref() {
            "db" => Part::PageStore,
            // Preallocated WAL segments are opened under a `.tmp` name.
            name if name.ends_with(".wal") || name.ends_with(".tmp") => Part::Log,
            name if name.contains(".snap.db") => Part::Image,
            name if name.contains(".snap") => Part::Snapshot,
            _ => Part::Other,
        }
    }

    fn syncs(self) -> Option<&'static Histogram> {
        match self {
            Part::Log => Some(&metrics::WAL_FSYNC),
            Part::Snapshot => Some(&metrics::SNAP_FSYNC),
            Part::Image => Some(&metrics::SNAP_DB_FSYNC),
            Part::PageStore => Some(&metrics::COMMIT_WRITE),
            Part::Other => None,
        }
    }
}

/// A WAL sync that takes longer than this logs a warning, because all writes wait for it (etcd `warnSyncDuration`).
const SLOW_SYNC: Duration = Duration::from_secs(1);

fn slow(part: Part, took: Duration) -> Option<Note> {
    let note = || Note::new(Level::Warn, "slow fdatasync").text("took", &go::format_duration(took));
    (part == Part::Log && took > SLOW_SYNC).then(|| note().text("expected-duration", &go::format_duration(SLOW_SYNC)))
}

struct MeasuredFile {
    file: Box<dyn File>,
    part: Part,
    syncs: bool,
    opened: Instant,
}

impl MeasuredFile {
    /// Records the save duration of a `.snap` file. Such a file is synced only once, when it is complete.
    fn saved(&self) {
        if self.part == Part::Snapshot {
            metrics::SNAP_SAVE.observe_seconds(self.opened.elapsed());
        }
    }

    fn synced(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let (outcome, took) = timed(self.part.syncs().filter(|_| self.syncs), sync);
        outcome?;
        if let Some(note) = slow(self.part, took) {
            note.log();
        }
        self.saved();
        Ok(())
    }
}

/// Runs `work`, records its duration in `histogram`, and returns the result and the duration.
fn timed<T>(histogram: Option<&Histogram>, work: impl FnOnce() -> io::Result<T>) -> (io::Result<T>, Duration) {
    let begun = Instant::now();
    let outcome = work();
    let took = begun.elapsed();
    if let Some(histogram) = histogram {
        histogram.observe_seconds(took);
    }
    (outcome, took)
}

impl Disk for Measured {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn File>> {
        let file = self.disk.open(path, options)?;
        Ok(Box::new(MeasuredFile { file, part: Part::of(path), syncs: self.syncs, opened: Instant::now() }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.disk.metadata(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.read_dir(path)
    }

    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.disk.create_dir_all(path, mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.release.after(to, || self.disk.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.release.after(path, || self.disk.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)?;
        self.release.synced(path);
        Ok(())
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        self.disk.available(path)
    }
}

impl File for MeasuredFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn read_at_once(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        self.file.read_at_once(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if self.part != Part::Log {
            return self.file.write_at(buf, offset);
        }
        metrics::WAL_WRITE_BYTES.add(i64::try_from(buf.len()).unwrap_or(i64::MAX));
        timed(Some(&metrics::WAL_WRITE), || self.file.write_at(buf, offset)).0
    }

    fn sync_data(&self) -> io::Result<()> {
        self.synced(|| self.file.sync_data())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.synced(|| self.file.sync_all())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.punch_hole(offset, len)
    }

    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        timed((self.part == Part::Log).then_some(&metrics::WAL_WRITE), || self.file.write_zeros(offset, len)).0
    }

    fn evict(&self) {
        self.file.evict();
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        self.file.try_lock(kind)
    }

    fn unlock(&self, kind: LockKind) -> io::Result<()> {
        self.file.unlock(kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_known_by_their_names() {
        for (name, part) in [
            ("member/wal/0000000000000000-0000000000000000.wal", Part::Log),
            ("member/wal/0.tmp", Part::Log),
            ("member/snap/0000000000000002-0000000000000011.snap", Part::Snapshot),
            ("member/snap/0000000000000011.snap.db", Part::Image),
            ("member/snap/db", Part::PageStore),
            ("elsewhere", Part::Other),
        ] {
            assert_eq!(Part::of(Path::new(name)), part, "{name}");
        }
    }

    #[test]
    fn syncs_of_the_log_that_everybody_waits_for_are_told_of() {
        let (second, more) = (Duration::from_secs(1), Duration::from_millis(1001));
        assert!(slow(Part::Log, more).is_some_and(|note| note.message == "slow fdatasync"));
        assert!(slow(Part::Log, second).is_none() && slow(Part::PageStore, more).is_none());
    }
}
