//! I/O errors in a running process, which `strace` injects.

use crate::process::Server;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Makes a process's reads of one file fail with EIO, until this value is dropped.
#[derive(Debug)]
pub struct ReadErrors(Child);

impl ReadErrors {
    /// Attaches to `server`. The errors also continue after it restarts in place. Returns `None`,
    /// and reports the test as skipped, if `strace` is missing or may not attach.
    pub fn inject(server: &Server, path: &Path) -> Option<ReadErrors> {
        let mut strace = Command::new("strace");
        strace.args(["--follow-forks", "--output=/dev/null", "--trace=pread64,preadv2"]);
        strace.args(["--inject=pread64,preadv2:error=EIO", "--trace-path"]).arg(path);
        strace.args(["--attach", &server.pid().to_string()]).stderr(Stdio::piped());

        let mut errors = strace.spawn().ok().map(ReadErrors);
        let is_attached = errors.as_mut().is_some_and(ReadErrors::wait_until_attached);
        if !is_attached {
            crate::skipped!("needs strace, and the permission to trace");
            return None;
        }
        errors
    }

    fn wait_until_attached(&mut self) -> bool {
        let stderr = self.0.stderr.take().expect("stderr is a pipe");
        let mut lines = BufReader::new(stderr).lines().map_while(Result::ok);
        let is_attached = lines.any(|line| line.ends_with("attached") || line.ends_with("threads"));

        // It reports each new thread, and must not block on a full pipe.
        std::thread::spawn(move || lines.count());
        is_attached
    }
}

impl Drop for ReadErrors {
    fn drop(&mut self) {
        // After SIGKILL, a call that has been tampered with would return a wrong error.
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}
