//! Gives a member a block device of its own, optionally with slow writes.
//!
//! ```text
//! ext4 ──► loop device ──► nbdfuse ──► nbdkit's delay filter ──► image file
//! ```
//! The delay is below the file system, so it applies to any server, and to journal writes too.
//! Flushes are free, as on a network disk that acknowledges only durable writes. Without a delay,
//! the loop device uses the image file directly.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Size of the sparse image file, in bytes.
const IMAGE_SIZE: u64 = 8 << 30;
/// Maximum time that `nbdfuse` may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Checks that this process can create a [`Disk`] with `write_delay`.
///
/// # Errors
/// Fails if nbdkit cannot express the delay, the caller is not root, or a program is missing.
pub fn check_requirements(write_delay: Duration) -> Result<(), String> {
    if !write_delay.subsec_nanos().is_multiple_of(1_000_000) {
        return Err("--write-delay must be a whole number of milliseconds".to_owned());
    }
    if !rustix::process::geteuid().is_root() {
        return Err("--write-delay and --loop-devices mount file systems; run as root".to_owned());
    }

    let mut programs = vec![("mkfs.ext4", "e2fsprogs"), ("losetup", "mount")];
    if !write_delay.is_zero() {
        programs.extend([("nbdkit", "nbdkit"), ("nbdfuse", "libnbd-bin")]);
    }
    for (program, package) in programs {
        run(Command::new(program).arg("-V"))
            .map_err(|error| format!("{error}; install {program} (Debian package {package})"))?;
    }

    run(Command::new("losetup").arg("--find")).map_err(|error| error.to_string())?;
    Ok(())
}

/// A mounted file system. Dropping it unmounts it, which also detaches its loop device.
#[derive(Debug)]
pub struct Disk {
    /// Mount points, in the order in which they were mounted.
    mounts: Vec<PathBuf>,
    nbdfuse: Option<Child>,
}

impl Disk {
    /// Mounts an empty file system on the directory `path`. The image is created next to `path`,
    /// and the caller must remove it.
    pub fn mount(path: &Path, write_delay: Duration) -> io::Result<Disk> {
        let mut image = path.with_extension("img");
        File::create(&image)?.set_len(IMAGE_SIZE)?;
        // Lazy initialization would write to the device during the measurement.
        let options = ["-q", "-E", "lazy_itable_init=0,lazy_journal_init=0"];
        run(Command::new("mkfs.ext4").args(options).arg(&image))?;

        let mut disk = Disk { mounts: Vec::new(), nbdfuse: None };
        if !write_delay.is_zero() {
            image = disk.delay_writes(&image, write_delay)?;
        }

        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(path))?;
        disk.mounts.push(path.to_owned());
        fs::remove_dir(path.join("lost+found"))?;

        // Without direct I/O, the image would be cached, and the device would serve one request at
        // a time.
        let device = run(Command::new("findmnt").args(["-n", "-o", "SOURCE"]).arg(path))?;
        run(Command::new("losetup").args(["--direct-io=on", device.trim()]))?;
        Ok(disk)
    }

    /// Returns the path of a file that passes each write on to `image` after `delay`.
    fn delay_writes(&mut self, image: &Path, delay: Duration) -> io::Result<PathBuf> {
        let dir = image.with_extension("fuse");
        fs::create_dir(&dir)?;

        let mut command = Command::new("nbdfuse");
        command
            .arg(&dir)
            .args(["--command", "nbdkit", "--single", "--exit-with-parent"])
            .args(["--filter=fua", "--filter=delay", "file", "fuamode=discard"])
            .arg(format!("file={}", image.display()))
            .arg(format!("delay-write={}ms", delay.as_millis()))
            .stdin(Stdio::null());
        let nbdfuse = self.nbdfuse.insert(command.spawn()?);

        let file = dir.join("nbd");
        let started = Instant::now();
        while !file.exists() {
            if nbdfuse.try_wait()?.is_some() || started.elapsed() > START_TIMEOUT {
                return Err(io::Error::other(format!("nbdfuse failed to mount {}", dir.display())));
            }
            std::thread::sleep(START_POLL_INTERVAL);
        }

        self.mounts.push(dir);
        Ok(file)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because the kernel may release the loop device's file a moment later.
        for path in self.mounts.iter().rev() {
            if let Err(error) = run(Command::new("umount").arg("--lazy").arg(path)) {
                errln!("{error}");
            }
        }

        if let Some(nbdfuse) = &mut self.nbdfuse {
            let _ = nbdfuse.kill();
            let _ = nbdfuse.wait();
        }
    }
}

/// Runs `command` and returns its standard output.
fn run(command: &mut Command) -> io::Result<String> {
    let reason = match command.output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("failed to run {command:?}: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::server::{RunningServer, ServerEnv, ServerSpec, TempDir};

    #[test]
    fn disk_is_removed_when_the_server_fails_to_start() -> io::Result<()> {
        let delay = Duration::from_millis(1);
        if let Err(reason) = check_requirements(delay) {
            oxetcd_e2e::skipped!("{reason}");
            return Ok(());
        }

        // This server logs the device on which its data directory is mounted, and exits.
        let dir = TempDir::new(&std::env::temp_dir(), "bench-disk")?;
        let script = dir.path().join("server");
        let install = r#"printf '#!/bin/sh\nfindmnt "${2#*=}"\n' >"$0" && chmod +x "$0""#;
        run(Command::new("sh").args(["-c", install]).arg(&script))?;

        let spec = ServerSpec { name: "a".into(), command: vec![script.display().to_string()] };
        let env =
            ServerEnv { dir: dir.path().into(), write_delay: Some(delay), ..Default::default() };
        let error = RunningServer::start(&spec, &env, "run").expect_err("the server exits");
        assert!(error.to_string().contains("/m0 /dev/loop"), "{error}");

        // A mount point cannot be removed, so this also checks that nothing is still mounted.
        fs::remove_file(script)?;
        fs::remove_dir(dir.path())
    }
}
