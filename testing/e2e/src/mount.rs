//! Small file systems for tests of full disks and power cuts. Mounting requires root.

use crate::process::text;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Size of each write when filling a disk, in bytes.
const CHUNK_SIZE: usize = 64 << 10;
/// Maximum number of attempts to shrink a tmpfs that is being written to.
const SHRINK_ATTEMPTS: usize = 100;

/// A mounted file system that is unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk {
    path: PathBuf,
    /// The size of a tmpfs in bytes, or `None` for other file systems.
    tmpfs_bytes: Option<u64>,
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    if output.status.success() { Ok(()) } else { Err(text(&output.stderr).trim().to_owned()) }
}

impl SmallDisk {
    /// Creates `path` and mounts a tmpfs of `bytes` bytes on it. If that is not possible, reports
    /// the test as skipped and returns `None`.
    pub fn mount(path: &Path, bytes: u64) -> Option<SmallDisk> {
        let mounted =
            SmallDisk::try_mount(path, &["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]);
        let mut disk =
            mounted.inspect_err(|why| crate::skipped!("cannot mount a tmpfs: {why}")).ok()?;
        disk.tmpfs_bytes = Some(bytes);
        Some(disk)
    }

    /// Like [`SmallDisk::mount`], but mounts an ext4 image, which is created next to `path`.
    pub fn mount_ext4(path: &Path, bytes: u64) -> Option<SmallDisk> {
        let image = format!("{}.img", path.display());
        let size = format!("{}k", bytes >> 10);
        run(Command::new("mkfs.ext4").args(["-q", "-b4096", "-m0", &image, &size]))
            .and_then(|()| SmallDisk::try_mount(path, &["-o", "loop", &image]))
            .inspect_err(|why| crate::skipped!("cannot mount an ext4 image: {why}"))
            .ok()
    }

    /// Like [`SmallDisk::mount`], but bind-mounts the directory `source`.
    pub fn bind(source: &Path, path: &Path) -> Option<SmallDisk> {
        SmallDisk::try_mount(path, &["--bind", &source.display().to_string()])
            .inspect_err(|why| crate::skipped!("cannot create a bind mount: {why}"))
            .ok()
    }

    fn try_mount(path: &Path, args: &[&str]) -> Result<SmallDisk, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("root privileges are required".to_owned());
        }
        fs::create_dir_all(path).map_err(|e| e.to_string())?;
        run(Command::new("mount").args(args).arg(path))?;
        Ok(SmallDisk { path: path.to_owned(), tmpfs_bytes: None })
    }

    /// Makes an ext4 file system fail all I/O and drop whatever was not synced.
    pub fn cut_power(&self) {
        // EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH. The tests have no unsafe code.
        const SHUTDOWN: &str =
            r#"open(D, "<", shift) and ioctl(D, 0x8004587D, $flags = pack("I", 2)) or die $!"#;
        run(Command::new("perl").args(["-e", SHUTDOWN]).arg(&self.path))
            .expect("failed to shut down");
    }

    /// Mounts the file system again after [`SmallDisk::cut_power`]. No file may be open.
    pub fn restore_power(&self) {
        let image = format!("{}.img", self.path.display());
        let copy = format!("{image}.new");

        // A mount namespace of another test may still hold the file system that was shut down.
        // Mounting the same file again would return that one.
        run(Command::new("umount").arg(&self.path))
            .and_then(|()| run(Command::new("cp").args(["--sparse=always", &image, &copy])))
            .and_then(|()| fs::rename(&copy, &image).map_err(|e| e.to_string()))
            .and_then(|()| run(Command::new("mount").args(["-o", "loop", &image]).arg(&self.path)))
            .expect("failed to mount the image again");
    }

    fn ballast(&self) -> PathBuf {
        self.path.join("ballast")
    }

    fn resize(&self, bytes: u64) -> Result<(), String> {
        run(Command::new("mount").arg(format!("-oremount,size={bytes}")).arg(&self.path))
    }

    fn shrink_to_usage(&self) {
        let used_bytes = || {
            let stat = rustix::fs::statvfs(&self.path).expect("failed to stat the tmpfs");
            // A size of 0 would mean no limit.
            (stat.f_blocks - stat.f_bfree).max(1) * stat.f_frsize
        };

        // The kernel refuses the size if the usage has grown in the meantime.
        let is_shrunk = (0..SHRINK_ATTEMPTS).any(|_| self.resize(used_bytes()).is_ok());
        assert!(is_shrunk, "failed to shrink {}", self.path.display());
    }

    /// Uses up all free space by writing a ballast file.
    ///
    /// A tmpfs is first shrunk to its usage, so that all space vanishes at once. A member that sees
    /// it dwindle saves a `.snap` file and deletes old WAL segments. That would free 64 MB after
    /// this method has returned.
    pub fn fill(&self) {
        if self.tmpfs_bytes.is_some() {
            self.shrink_to_usage();
        }

        let mut ballast = File::create(self.ballast()).expect("failed to create the ballast file");
        let chunk = vec![7; CHUNK_SIZE];
        loop {
            match ballast.write_all(&chunk) {
                Ok(()) => {}
                Err(e) if e.kind() == ErrorKind::StorageFull => return,
                Err(e) => panic!("{}: {e}", self.path.display()),
            }
        }
    }

    /// Frees the disk space used by `fill`.
    pub fn clear(&self) {
        fs::remove_file(self.ballast()).expect("failed to remove the ballast file");
        if let Some(bytes) = self.tmpfs_bytes {
            self.resize(bytes).expect("failed to restore the size of the tmpfs");
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a member that is being killed may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.path).output();
    }
}
