//! Frees the disk space of large deleted files incrementally.
//!
//! When a file's last link and handle are gone, the file system frees all its blocks at once, and with the `discard` mount option also trims the device. That blocks all syncs for 50 to 120 ms for a WAL segment, or a second for a database of several GiB. Deleted or replaced WAL and backend files are therefore kept open and truncated in small steps. This starts only after their directory is synced, because until then a crash can restore the file.

use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Bytes to free per truncation, during which WAL syncs are blocked. Steps of 4 MiB took 1 to 4 ms and raised put p99 latency.
const STEP: u64 = 1 << 20;
/// Minimum pause after each truncation. The pause is twice the truncation time if that is longer.
const PAUSE: Duration = Duration::from_millis(5);
/// Free disk space, in bytes, below which deleted files are freed immediately because writes may need the space.
const SHORT: u64 = 1 << 30;
/// Interval between checks of whether a deleted file is still open elsewhere.
const LOOK: Duration = Duration::from_millis(500);
/// How long to wait for other handles to close. After that, the last close frees the file all at once.
const LOOKS: Duration = Duration::from_secs(600);

/// Frees the disk space of deleted files on a background thread.
#[derive(Debug)]
pub struct Release {
    thread: Sender<File>,
    /// Unlinked files, each with the directory that must be synced before the file is truncated.
    unsynced: Mutex<Vec<(PathBuf, File)>>,
}

impl Release {
    /// Starts the thread that frees deleted files.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub fn start() -> io::Result<Release> {
        let (thread, files) = channel();
        super::background("release".into(), move || run(&files))?;
        Ok(Release { thread, unsynced: Mutex::default() })
    }

    /// Runs `unlink`, which removes or replaces `path`, and schedules the old file to be freed if that was its last link.
    ///
    /// # Errors
    /// Returns the error of `unlink`.
    pub fn after(&self, path: &Path, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // A file that is missing, small or cannot be opened is left to the file system.
        let file = File::options().write(true).open(path).ok().filter(|file| size(file) > STEP);
        unlink()?;
        if let (Some(file), Some(folder)) = (file, path.parent()) {
            self.unsynced.lock().push((folder.to_owned(), file));
        }
        Ok(())
    }

    /// Reports that `dir` was synced, so the files unlinked from it may be freed.
    pub fn synced(&self, folder: &Path) {
        for (_, file) in self.unsynced.lock().extract_if(.., |(of, _)| of == folder) {
            // If the thread has exited during shutdown, dropping the file frees it all at once.
            drop(self.thread.send(file));
        }
    }
}

fn size(file: &File) -> u64 {
    file.metadata().map_or(0, |m| m.len())
}

fn run(leftovers: &Receiver<File>) {
    let mut kept: Vec<(Instant, File)> = Vec::new();
    loop {
        let next = match kept.is_empty() {
            true => leftovers.recv().map_err(|_| RecvTimeoutError::Disconnected),
            false => leftovers.recv_timeout(LOOK),
        };
        match next {
            Ok(file) => kept.push((Instant::now(), file)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        kept.retain(|(since, file)| !is_done(file) && since.elapsed() < LOOKS);
    }
}

/// Frees the file if it has no links and no other open handles. Returns `false` if it is still open elsewhere and should be retried.
fn is_done(file: &File) -> bool {
    // Never truncate a file that has another hard link, such as a backup.
    if file.metadata().map_or(true, |m| m.nlink() > 0) {
        return true;
    }
    match disk::is_only_user(file) {
        Ok(true) => shorten(file),
        Ok(false) => return false,
        // The file system does not support file leases, so other handles cannot be detected. Just close the file.
        Err(_) => {}
    }
    true
}

fn is_short(file: &File) -> bool {
    rustix::fs::fstatvfs(file).is_ok_and(|fs| fs.f_bavail.saturating_mul(fs.f_frsize) < SHORT)
}

fn shorten(file: &File) {
    let mut left = size(file);
    while left > 0 && !is_short(file) {
        left = left.saturating_sub(STEP);
        let begun = Instant::now();
        // If truncation fails, closing the file frees the rest.
        if file.set_len(left).is_err() {
            return;
        }
        std::thread::sleep(PAUSE.max(2 * begun.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::PathBuf;

    fn large(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("oxetcd-release-{}-{name}", std::process::id()));
        fs::write(&path, vec![7; 3 * STEP as usize]).expect("write test file");
        path
    }

    fn open(path: &Path) -> File {
        File::options().write(true).open(path).expect("open test file")
    }

    /// Returns whether the file system supports file leases. Some network file systems do not, and their files are freed all at once.
    fn has_leases(file: &File) -> bool {
        let answer = disk::is_only_user(file);
        println!("{answer:?}");
        answer.is_ok()
    }

    #[test]
    fn what_has_another_name_or_reader_stays_whole() {
        let (path, backup) = (large("a"), large("b"));
        fs::remove_file(&backup).expect("remove placeholder file");
        fs::hard_link(&path, &backup).expect("create hard link");
        let (file, reader) = (open(&path), File::open(&path).expect("open file for reading"));
        fs::remove_file(&path).expect("remove file");
        assert!(is_done(&file), "a hard-linked file should be left alone");
        fs::remove_file(&backup).expect("remove hard link");
        let waits = has_leases(&file);
        assert_eq!(is_done(&file), !waits, "reclaiming should wait for the open reader");
        assert_eq!(size(&reader), 3 * STEP);
        drop(reader);
        assert!(is_done(&file));
        assert!(!waits || is_short(&file) || size(&file) == 0, "{} bytes were not freed", size(&file));
    }

    /// Counts this process's open descriptors of deleted files whose path ends with `name`.
    fn nameless(name: &str) -> usize {
        let descriptors = fs::read_dir("/proc/self/fd").expect("procfs is mounted").flatten();
        let name = format!("{name} (deleted)");
        let is_ours = |to: PathBuf| to.to_string_lossy().ends_with(&name);
        descriptors.filter(|fd| fs::read_link(fd.path()).is_ok_and(is_ours)).count()
    }

    #[test]
    fn files_are_freed_by_the_thread_when_their_folder_is_synced() {
        let release = Release::start().expect("start reclaimer thread");
        let (path, next) = (large("old"), large("next"));
        release.after(&path, || fs::rename(&next, &path)).expect("replace file");
        release.after(&path, || fs::remove_file(&path)).expect("remove file");
        let missing = release.after(&path, || fs::remove_file(&path)).expect_err("the file was already removed");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        release.synced(Path::new("elsewhere"));
        assert_eq!(nameless("-old"), 2);
        release.synced(path.parent().expect("path has a parent directory"));
        let until = Instant::now() + Duration::from_secs(30);
        while nameless("-old") > 0 {
            assert!(Instant::now() < until, "{} deleted files are still open", nameless("-old"));
            std::thread::yield_now();
        }
    }
}
