//! I/O faults in a running process, which `strace` injects.

use crate::process::Server;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A fault that lasts until this value is dropped, even if the server restarts in place.
///
/// The constructors return `None`, and report the test as skipped, if `strace` is missing or may
/// not attach.
#[derive(Debug)]
pub struct Injection(Child);

impl Injection {
    /// Makes the reads of the file at `path` fail with EIO.
    pub fn read_errors(server: &Server, path: &Path) -> Option<Injection> {
        let mut strace = Command::new("strace");
        strace.args(["-e", "trace=pread64,preadv2", "-e", "inject=pread64,preadv2:error=EIO"]);
        Injection::attach(server, strace.arg("-P").arg(path))
    }

    /// Delays each sync by two seconds.
    pub fn slow_syncs(server: &Server) -> Option<Injection> {
        Injection::delayed_syncs(server, 2, &[])
    }

    /// Blocks each sync for longer than any test waits.
    pub fn hung_syncs(server: &Server) -> Option<Injection> {
        Injection::hung_syncs_of(server, &[])
    }

    /// Like [`Injection::hung_syncs`], but affects only `files`, unless that list is empty.
    pub fn hung_syncs_of(server: &Server, files: &[PathBuf]) -> Option<Injection> {
        Injection::delayed_syncs(server, 1000, files)
    }

    /// Kills `server` while the fault is still in effect.
    pub fn kill_with(mut self, server: &Server) {
        server.signal(Signal::KILL);

        // Otherwise strace would wait out the delay of a call before it lets the process exit.
        let _ = self.0.kill();
    }

    fn delayed_syncs(server: &Server, seconds: u64, files: &[PathBuf]) -> Option<Injection> {
        let inject = format!("inject=fdatasync,fsync:delay_exit={}", seconds * 1_000_000);
        let mut strace = Command::new("strace");
        strace.args(["-e", "trace=fdatasync,fsync", "-e", &inject]);
        for file in files {
            strace.arg("-P").arg(file);
        }

        Injection::attach(server, &mut strace)
    }

    fn attach(server: &Server, strace: &mut Command) -> Option<Injection> {
        strace.args(["-f", "-o", "/dev/null", "-p", &server.pid().to_string()]);
        let Ok(mut child) = strace.stderr(Stdio::piped()).spawn() else {
            crate::skipped!("needs strace");
            return None;
        };
        let stderr = child.stderr.take().expect("stderr is a pipe");
        let injection = Injection(child);

        let mut lines = BufReader::new(stderr).lines().map_while(Result::ok);
        if !lines.any(|line| line.contains(" attached")) {
            crate::skipped!("strace may not attach to a process");
            return None;
        }

        // It reports each new thread, and must not block on a full pipe.
        std::thread::spawn(move || lines.count());
        Some(injection)
    }
}

impl Drop for Injection {
    fn drop(&mut self) {
        // After SIGKILL, a call that is being tampered with would return a wrong error.
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}
