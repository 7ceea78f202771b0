//! Large files give their room back in small steps.
//!
//! When the last name and the last handle of a file go, the file system frees all of it at once, and on many machines tells
//! the device, too (mount option `discard`). Everybody's syncs wait for that: 50 to 120 ms for a log segment, a second for a
//! database of some GiB. So what log and page store delete or replace is kept open here, shortened bit by bit, and closed
//! then; not before its folder was synced, since until then a crash may bring its name back.

use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Freed in one go, while the log's sync waits: 4 MiB took 1 to 4 ms, which showed in the p99 of puts. Bytes.
const STEP: u64 = 1 << 20;
/// After a step at least; twice as long as it took, where that is longer.
const PAUSE: Duration = Duration::from_millis(5);
/// Where less is free, somebody may wait for the room: it comes back at once. Bytes.
const SHORT: u64 = 1 << 30;
/// How often is looked whether others still read a file, and for how long: then it is theirs to free.
const LOOK: Duration = Duration::from_millis(500);
const LOOKS: Duration = Duration::from_secs(600);

/// Frees files, by a thread of its own.
#[derive(Debug)]
pub struct Release {
    thread: Sender<File>,
    /// Files without a name, and the folders that have to be synced before.
    unsynced: Mutex<Vec<(PathBuf, File)>>,
}

impl Release {
    /// # Errors
    /// The operating system gave no thread.
    pub fn start() -> io::Result<Release> {
        let (thread, files) = channel();
        super::background("release".into(), move || run(&files))?;
        Ok(Release { thread, unsynced: Mutex::default() })
    }

    /// Does what takes the name from the file at `path`, which is to be freed if that was its last.
    ///
    /// # Errors
    /// Those of `unlink`.
    pub fn after(&self, path: &Path, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // One that is not there, or may not be opened, has nothing to be freed by us.
        let file = File::options().write(true).open(path).ok().filter(|file| size(file) > STEP);
        unlink()?;
        if let (Some(file), Some(folder)) = (file, path.parent()) {
            self.unsynced.lock().push((folder.to_owned(), file));
        }
        Ok(())
    }

    /// The names in `folder` are durable.
    pub fn synced(&self, folder: &Path) {
        for (_, file) in self.unsynced.lock().extract_if(.., |(of, _)| of == folder) {
            // Without the thread, at the process's end, the room is freed at once.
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

/// Frees the file if it has no name and nobody else has it open; `false` while somebody has.
fn is_done(file: &File) -> bool {
    // Another name, a backup's hard link say, keeps all of it.
    if file.metadata().map_or(true, |m| m.nlink() > 0) {
        return true;
    }
    match disk::is_only_user(file) {
        Ok(true) => shorten(file),
        Ok(false) => return false,
        // File systems without leases.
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
        // It goes when it is closed.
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
        fs::write(&path, vec![7; 3 * STEP as usize]).expect("a file");
        path
    }

    fn open(path: &Path) -> File {
        File::options().write(true).open(path).expect("it is there")
    }

    /// Some network file systems can't tell who has a file open; there files are freed at once.
    fn has_leases(file: &File) -> bool {
        let answer = disk::is_only_user(file);
        println!("{answer:?}");
        answer.is_ok()
    }

    #[test]
    fn what_has_another_name_or_reader_stays_whole() {
        let (path, backup) = (large("a"), large("b"));
        fs::remove_file(&backup).expect("made to have its name");
        fs::hard_link(&path, &backup).expect("linked");
        let (file, reader) = (open(&path), File::open(&path).expect("readable"));
        fs::remove_file(&path).expect("removed");
        assert!(is_done(&file), "a backup's hard link keeps it");
        fs::remove_file(&backup).expect("removed");
        let waits = has_leases(&file);
        assert_eq!(is_done(&file), !waits, "somebody reads it");
        assert_eq!(size(&reader), 3 * STEP);
        drop(reader);
        assert!(is_done(&file));
        assert!(!waits || is_short(&file) || size(&file) == 0, "{} are left", size(&file));
    }

    /// Handles that this process has of files without a name.
    fn nameless(name: &str) -> usize {
        let descriptors = fs::read_dir("/proc/self/fd").expect("Linux").flatten();
        let name = format!("{name} (deleted)");
        let is_ours = |to: PathBuf| to.to_string_lossy().ends_with(&name);
        descriptors.filter(|fd| fs::read_link(fd.path()).is_ok_and(is_ours)).count()
    }

    #[test]
    fn files_are_freed_by_the_thread_when_their_folder_is_synced() {
        let release = Release::start().expect("a thread");
        let (path, next) = (large("old"), large("next"));
        release.after(&path, || fs::rename(&next, &path)).expect("replaced");
        release.after(&path, || fs::remove_file(&path)).expect("removed");
        let missing = release.after(&path, || fs::remove_file(&path)).expect_err("it is gone");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        release.synced(Path::new("elsewhere"));
        assert_eq!(nameless("-old"), 2);
        release.synced(path.parent().expect("a folder"));
        let until = Instant::now() + Duration::from_secs(30);
        while nameless("-old") > 0 {
            assert!(Instant::now() < until, "{} are still open", nameless("-old"));
            std::thread::yield_now();
        }
    }
}
