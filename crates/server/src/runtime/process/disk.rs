//! Wraps the real disk to record I/O latency metrics. Files are classified by name. Calls that
//! can wait for the disk pause the calling thread's watchdog, and those that change it are
//! tracked while they are pending.

use super::file_releaser::FileReleaser;
use super::pending_io::PendingIo;
use super::watchdog::pause;
use crate::logging::{Level, LogRecord};
use ::disk::{Disk, File, LockKind, Metadata, OpenOptions, RealDisk, SharedDisk};
use metrics::Histogram;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A disk that times writes and syncs, and frees large deleted files incrementally.
#[derive(Debug)]
struct MeasuredDisk {
    disk: SharedDisk,
    releaser: FileReleaser,
    pending: PendingIo,
    syncs: bool,
}

/// Returns the real disk with metrics. If `syncs` is false (`--unsafe-no-fsync`), syncs are neither
/// performed nor counted.
pub fn measured(syncs: bool, pending: PendingIo) -> SharedDisk {
    let disk = if syncs { RealDisk::shared() } else { RealDisk::without_sync() };
    Arc::new(MeasuredDisk { disk, releaser: FileReleaser::new(), pending, syncs })
}

/// The role of a file, which selects its I/O metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    Wal,
    Snapshot,
    /// A database snapshot received from the leader.
    DbSnapshot,
    Backend,
    Other,
}

impl FileKind {
    fn of(path: &Path) -> FileKind {
        let name = path.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
        match name.as_ref() {
            "db" => FileKind::Backend,
            // Preallocated WAL segments are opened under a `.tmp` name.
            name if name.ends_with(".wal") || name.ends_with(".tmp") => FileKind::Wal,
            name if name.contains(".snap.db") => FileKind::DbSnapshot,
            name if name.contains(".snap") => FileKind::Snapshot,
            _ => FileKind::Other,
        }
    }

    fn sync_histogram(self) -> Option<&'static Histogram> {
        match self {
            FileKind::Wal => Some(&metrics::WAL_FSYNC),
            FileKind::Snapshot => Some(&metrics::SNAP_FSYNC),
            FileKind::DbSnapshot => Some(&metrics::SNAP_DB_FSYNC),
            FileKind::Backend => Some(&metrics::COMMIT_WRITE),
            FileKind::Other => None,
        }
    }
}

/// A WAL sync that takes longer than this logs a warning, because all writes wait for it (etcd
/// `warnSyncDuration`).
const SLOW_SYNC: Duration = Duration::from_secs(1);

fn slow_sync_warning(kind: FileKind, took: Duration) -> Option<LogRecord> {
    if kind != FileKind::Wal || took <= SLOW_SYNC {
        return None;
    }

    let warning = LogRecord::new(Level::Warn, "slow fdatasync")
        .with_str("took", &gocompat::format_duration(took))
        .with_str("expected-duration", &gocompat::format_duration(SLOW_SYNC));
    Some(warning)
}

struct MeasuredFile {
    file: Box<dyn File>,
    kind: FileKind,
    pending: PendingIo,
    syncs: bool,
    opened: Instant,
}

impl MeasuredFile {
    /// Records the save duration of a `.snap` file. Such a file is synced only once, when it is
    /// complete.
    fn observe_snap_save(&self) {
        if self.kind == FileKind::Snapshot {
            metrics::SNAP_SAVE.observe_seconds(self.opened.elapsed());
        }
    }

    fn timed_sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let histogram = if self.syncs { self.kind.sync_histogram() } else { None };
        let (outcome, took) = self.timed(histogram, sync);
        outcome?;

        if let Some(note) = slow_sync_warning(self.kind, took) {
            note.log();
        }
        self.observe_snap_save();
        Ok(())
    }

    /// Runs `work`, records its duration in `histogram`, and returns the result and the duration.
    fn timed<T>(
        &self,
        histogram: Option<&Histogram>,
        work: impl FnOnce() -> io::Result<T>,
    ) -> (io::Result<T>, Duration) {
        let started = Instant::now();
        let outcome = self.pending.track(work);
        let took = started.elapsed();

        if let Some(histogram) = histogram {
            histogram.observe_seconds(took);
        }
        (outcome, took)
    }
}

impl Disk for MeasuredDisk {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn File>> {
        let file = self.pending.track(|| self.disk.open(path, options))?;
        Ok(Box::new(MeasuredFile {
            file,
            kind: FileKind::of(path),
            pending: self.pending.clone(),
            syncs: self.syncs,
            opened: Instant::now(),
        }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        pause(|| self.disk.metadata(path))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        pause(|| self.disk.read_dir(path))
    }

    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.pending.track(|| self.disk.create_dir_all(path, mode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.pending.track(|| self.releaser.unlink_with(to, || self.disk.rename(from, to)))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.pending.track(|| self.releaser.unlink_with(path, || self.disk.remove_file(path)))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        pause(|| self.disk.remove_dir_all(path))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.pending.track(|| self.disk.sync_dir(path))?;
        self.releaser.on_dir_synced(path);
        Ok(())
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        pause(|| self.disk.available(path))
    }
}

impl File for MeasuredFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        pause(|| self.file.read_at(buf, offset))
    }

    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        self.file.try_read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if self.kind != FileKind::Wal {
            return self.pending.track(|| self.file.write_at(buf, offset));
        }

        metrics::WAL_WRITE_BYTES.add(i64::try_from(buf.len()).unwrap_or(i64::MAX));
        let (outcome, _) =
            self.timed(Some(&metrics::WAL_WRITE), || self.file.write_at(buf, offset));
        outcome
    }

    fn sync_data(&self) -> io::Result<()> {
        self.timed_sync(|| self.file.sync_data())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.timed_sync(|| self.file.sync_all())
    }

    fn len(&self) -> io::Result<u64> {
        pause(|| self.file.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.pending.track(|| self.file.set_len(len))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.pending.track(|| self.file.allocate(len))
    }

    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        let histogram = (self.kind == FileKind::Wal).then_some(&*metrics::WAL_WRITE);
        let (outcome, _) = self.timed(histogram, || self.file.write_zeros(offset, len));
        outcome
    }

    fn read_ahead(&self, bytes: std::ops::Range<u64>) {
        pause(|| self.file.read_ahead(bytes));
    }

    fn evict(&self) {
        pause(|| self.file.evict());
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
    fn files_are_classified_by_name() {
        for (name, kind) in [
            ("member/wal/0000000000000000-0000000000000000.wal", FileKind::Wal),
            ("member/wal/0.tmp", FileKind::Wal),
            ("member/snap/0000000000000002-0000000000000011.snap", FileKind::Snapshot),
            ("member/snap/0000000000000011.snap.db", FileKind::DbSnapshot),
            ("member/snap/db", FileKind::Backend),
            ("elsewhere", FileKind::Other),
        ] {
            assert_eq!(FileKind::of(Path::new(name)), kind, "{name}");
        }
    }

    #[test]
    fn only_slow_wal_syncs_log_a_warning() {
        let second = Duration::from_secs(1);
        let more = Duration::from_millis(1001);

        assert!(
            slow_sync_warning(FileKind::Wal, more)
                .is_some_and(|note| note.message == "slow fdatasync")
        );
        assert!(
            slow_sync_warning(FileKind::Wal, second).is_none()
                && slow_sync_warning(FileKind::Backend, more).is_none()
        );
    }
}
