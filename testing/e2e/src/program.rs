//! Interactive child processes. A test can wait for their output lines and send them a newline.

use crate::process::{Log, PROCESS_TIMEOUT, without_etcd_variables};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid,
};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// A child process. Its whole process group is killed on drop.
#[derive(Debug)]
pub struct Program {
    name: String,
    child: Child,
    out: Log,
    err: Log,
}

impl Program {
    /// Starts `command`. `name` identifies it in failure messages.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    pub fn start(name: &str, mut command: Command) -> Program {
        without_etcd_variables(&mut command);
        // Use a new process group, so that a script's children are killed with it.
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
        let mut child = command.spawn().unwrap_or_else(|e| panic!("cannot run {command:?}: {e}"));
        let (out, err) = (Log::default(), Log::default());
        out.follow(child.stdout.take());
        err.follow(child.stderr.take());
        Program { name: name.to_owned(), child, out, err }
    }

    /// Returns the name that identifies the process in failure messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the lines that the process has written to stdout so far.
    pub fn lines(&self) -> Vec<String> {
        self.out.lines()
    }

    /// Waits until the process has printed `line` at least `times` times.
    ///
    /// # Panics
    /// Panics on timeout or if the process exits first.
    pub fn expect_line_times(&self, line: &str, times: usize) {
        let condition =
            |lines: &[String]| lines.iter().filter(|printed| *printed == line).count() >= times;
        assert!(
            self.out.wait_until(PROCESS_TIMEOUT, condition),
            "expected {line:?} on stdout {times} time(s): {}",
            self.output()
        );
    }

    /// Waits until the process has printed `line`.
    ///
    /// # Panics
    /// Panics on timeout or if the process exits first.
    pub fn expect_line(&self, line: &str) {
        self.expect_line_times(line, 1);
    }

    /// Waits until a line on the process's stderr contains `text`.
    ///
    /// # Panics
    /// Panics on timeout or if the process exits first.
    pub fn expect_stderr(&self, text: &str) {
        let condition = |lines: &[String]| lines.iter().any(|line| line.contains(text));
        assert!(
            self.err.wait_until(PROCESS_TIMEOUT, condition),
            "expected {text:?} on stderr: {}",
            self.output()
        );
    }

    /// Waits for a stdout line that starts with `prefix`, and returns the rest of that line.
    ///
    /// # Panics
    /// Panics on timeout or if the process exits first.
    pub fn expect_prefix(&self, prefix: &str) -> String {
        let condition = |lines: &[String]| lines.iter().any(|line| line.starts_with(prefix));
        assert!(
            self.out.wait_until(PROCESS_TIMEOUT, condition),
            "expected a stdout line starting with {prefix:?}: {}",
            self.output()
        );
        self.lines()
            .iter()
            .find_map(|line| line.strip_prefix(prefix))
            .map(str::to_owned)
            .expect("a matching line was just found")
    }

    /// Sends `signal` to the process, not to its children.
    pub fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Writes a newline to the process's stdin.
    pub fn press_enter(&mut self) {
        // Ignore write errors. If the process has already exited, its exit status reports that.
        drop(self.child.stdin.as_mut().expect("child stdin should be piped").write_all(b"\n"));
    }

    /// Writes `line` to the process's stdin, and returns the next line that it prints.
    ///
    /// # Panics
    /// Panics on timeout or if the process exits first.
    pub fn request(&mut self, line: &str) -> String {
        let printed = self.lines().len();
        let stdin = self.child.stdin.as_mut().expect("child stdin should be piped");
        // If the process has exited, the wait below reports that.
        let _ = writeln!(stdin, "{line}");

        let has_responded = self.out.wait_until(PROCESS_TIMEOUT, |lines| lines.len() > printed);
        assert!(has_responded, "no response to {line:?}: {}", self.output());
        self.lines().swap_remove(printed)
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_exit(mut self) -> ExitStatus {
        let (pid, deadline) = (Pid::from_child(&self.child), Instant::now() + PROCESS_TIMEOUT);
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        while !matches!(waitid(WaitId::Pid(pid), options), Ok(Some(_))) {
            assert!(Instant::now() < deadline, "the process did not exit: {}", self.output());
            std::thread::park_timeout(Duration::from_millis(5));
        }
        self.kill_and_reap()
    }

    /// Kills the process group and reaps the child. The group ID cannot be reused before the child
    /// is reaped, so no unrelated process is hit.
    fn kill_and_reap(&mut self) -> ExitStatus {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        self.child.wait().expect("failed to reap the child process")
    }

    /// Returns the process's name, stdout and stderr, for use in failure messages.
    pub fn output(&self) -> String {
        format!("{}\n{}\n-- {}", self.name, self.lines().join("\n"), self.err.lines().join("\n"))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.kill_and_reap();
        }
    }
}
