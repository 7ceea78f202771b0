//! Frees the disk space of large deleted files incrementally.
//!
//! When a file's last link and handle are gone, the file system frees all its blocks at once, and
//! with the `discard` mount option also trims the device. That blocks all syncs for 50 to 120 ms
//! for a WAL segment, or a second for a database of several GiB. Deleted or replaced WAL and
//! backend files are therefore kept open and truncated in small steps. This starts only after their
//! directory is synced, because until then a crash can restore the file.

use super::lifecycle::Lifecycle;
use super::threads;
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Bytes by which a deleted file is shortened at a time. It is small because each truncation blocks
/// WAL syncs: steps of 4 MiB took 1 to 4 ms and raised put p99 latency.
const TRUNCATE_BYTES: u64 = 1 << 20;
/// Minimum pause after each truncation. The pause is twice the truncation time if that is longer.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// Free disk space, in bytes, below which deleted files are freed immediately because writes may
/// need the space.
const LOW_SPACE_BYTES: u64 = 1 << 30;
/// Interval between checks of whether a deleted file is still open elsewhere.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for other handles to a deleted file to close before giving up on freeing it
/// gradually. The last close then frees the file all at once.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// Frees the disk space of deleted files on a background thread.
#[derive(Debug)]
pub struct FileReleaser {
    files: Sender<File>,
    /// The other end of `files`, until the first file starts the thread.
    unstarted: Mutex<Option<Receiver<File>>>,
    lifecycle: Lifecycle,
    /// Unlinked files, each with the directory that must be synced before the file is truncated.
    unsynced: Mutex<Vec<(PathBuf, File)>>,
}

impl FileReleaser {
    /// Creates a releaser for the member that the calling thread belongs to.
    pub fn new() -> FileReleaser {
        let (files, receiver) = channel();
        let unstarted = Mutex::new(Some(receiver));
        FileReleaser {
            files,
            unstarted,
            lifecycle: threads::lifecycle(),
            unsynced: Mutex::default(),
        }
    }

    /// Runs `unlink`, which removes or replaces `path`, and schedules the old file to be freed if
    /// that was its last link.
    ///
    /// # Errors
    /// Returns the error of `unlink`.
    pub fn unlink_with(
        &self,
        path: &Path,
        unlink: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        // Keep a large file open across the unlink, so that its space can be freed gradually. One
        // that is small, cannot be opened or is on a nearly full disk is freed by the file system
        // as usual.
        let file = File::options().write(true).open(path).ok();
        let file = file.filter(|file| size(file) > TRUNCATE_BYTES && !is_low_on_space(file));

        unlink()?;

        if let (Some(file), Some(dir)) = (file, path.parent()) {
            self.unsynced.lock().push((dir.to_owned(), file));
        }
        Ok(())
    }

    /// Reports that `dir` was synced, so the files unlinked from it may be freed.
    pub fn on_dir_synced(&self, dir: &Path) {
        for (_, file) in self.unsynced.lock().extract_if(.., |(parent, _)| parent == dir) {
            // Without the thread, the file is dropped, which frees it all at once.
            if let Some(files) = self.unstarted.lock().take() {
                let _ = threads::spawn_in(&self.lifecycle, "release", move || run(&files));
            }
            let _ = self.files.send(file);
        }
    }
}

fn size(file: &File) -> u64 {
    file.metadata().map_or(0, |m| m.len())
}

fn run(leftovers: &Receiver<File>) {
    let mut pending: Vec<(Instant, File)> = Vec::new();
    loop {
        let next = if pending.is_empty() {
            leftovers.recv().map_err(|_| RecvTimeoutError::Disconnected)
        } else {
            leftovers.recv_timeout(POLL_INTERVAL)
        };
        match next {
            Ok(file) => pending.push((Instant::now(), file)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }

        pending.retain(|(since, file)| {
            let is_done = try_release(file);
            !is_done && since.elapsed() < MAX_WAIT
        });
    }
}

/// Frees the file if it has no links and no other open handles. Returns `false` if it is still open
/// elsewhere and should be retried.
fn try_release(file: &File) -> bool {
    // Never truncate a file that has another hard link, such as a backup.
    if file.metadata().map_or(true, |m| m.nlink() > 0) {
        return true;
    }

    match platform::is_only_open_handle(file) {
        Ok(true) => truncate_gradually(file),
        Ok(false) => return false,
        // The file system does not support file leases, so other handles cannot be detected. Just
        // close the file.
        Err(_) => {}
    }
    true
}

fn is_low_on_space(file: &File) -> bool {
    rustix::fs::fstatvfs(file)
        .is_ok_and(|fs| fs.f_bavail.saturating_mul(fs.f_frsize) < LOW_SPACE_BYTES)
}

fn truncate_gradually(file: &File) {
    let mut remaining = size(file);
    while remaining > 0 && !is_low_on_space(file) {
        remaining = remaining.saturating_sub(TRUNCATE_BYTES);

        let started = Instant::now();
        // If truncation fails, closing the file frees the rest.
        if file.set_len(remaining).is_err() {
            return;
        }

        let pause = MIN_PAUSE.max(2 * started.elapsed());
        let is_running = threads::lifecycle().sleep(pause);
        if !is_running {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::PathBuf;

    fn large_file(name: &str) -> PathBuf {
        let path =
            std::env::temp_dir().join(format!("oxetcd-release-{}-{name}", std::process::id()));
        fs::write(&path, vec![7; 3 * TRUNCATE_BYTES as usize]).expect("write test file");
        path
    }

    fn open(path: &Path) -> File {
        File::options().write(true).open(path).expect("open test file")
    }

    /// Returns whether the file system supports file leases. Some network file systems do not, and
    /// their files are freed all at once.
    fn has_leases(file: &File) -> bool {
        let result = platform::is_only_open_handle(file);
        println!("{result:?}");
        result.is_ok()
    }

    #[test]
    fn linked_or_open_file_is_not_truncated() {
        let path = large_file("a");
        let backup = large_file("b");
        fs::remove_file(&backup).expect("remove placeholder file");
        fs::hard_link(&path, &backup).expect("create hard link");
        let file = open(&path);
        let reader = File::open(&path).expect("open file for reading");

        fs::remove_file(&path).expect("remove file");
        assert!(try_release(&file), "a hard-linked file should be left alone");

        fs::remove_file(&backup).expect("remove hard link");
        let waits = has_leases(&file);
        assert_eq!(try_release(&file), !waits, "releasing should wait for the open reader");
        assert_eq!(size(&reader), 3 * TRUNCATE_BYTES);

        drop(reader);
        assert!(try_release(&file));
        assert!(
            !waits || is_low_on_space(&file) || size(&file) == 0,
            "{} bytes were not freed",
            size(&file)
        );
    }

    /// Counts this process's open descriptors of deleted files whose path ends with `name`.
    fn open_deleted_files(name: &str) -> usize {
        let descriptors = fs::read_dir("/proc/self/fd").expect("procfs is mounted").flatten();
        let name = format!("{name} (deleted)");
        let is_ours = |to: PathBuf| to.to_string_lossy().ends_with(&name);
        descriptors.filter(|fd| fs::read_link(fd.path()).is_ok_and(is_ours)).count()
    }

    #[test]
    fn files_are_freed_after_directory_sync() {
        let releaser = FileReleaser::new();
        let path = large_file("old");
        let next = large_file("next");

        releaser.unlink_with(&path, || fs::rename(&next, &path)).expect("replace file");
        releaser.unlink_with(&path, || fs::remove_file(&path)).expect("remove file");
        let missing = releaser
            .unlink_with(&path, || fs::remove_file(&path))
            .expect_err("the file was already removed");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);

        releaser.on_dir_synced(Path::new("elsewhere"));
        assert_eq!(open_deleted_files("-old"), 2);

        releaser.on_dir_synced(path.parent().expect("path has a parent directory"));
        let until = Instant::now() + Duration::from_secs(30);
        while open_deleted_files("-old") > 0 {
            assert!(
                Instant::now() < until,
                "{} deleted files are still open",
                open_deleted_files("-old")
            );
            std::thread::yield_now();
        }
    }
}
