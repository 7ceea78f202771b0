//! Records the system calls of a tool, to show that it changes and locks nothing in a directory.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The calls that only read a file or a directory, or close it.
const READING: &[&str] = &[
    "access",
    "close",
    "execve",
    "faccessat",
    "faccessat2",
    "fstat",
    "getdents64",
    "newfstatat",
    "pread64",
    "read",
    "readlink",
    "statfs",
    "statx",
];

/// A file to which `strace` writes.
#[derive(Debug)]
pub struct Trace(PathBuf);

impl Trace {
    /// Returns `None`, and reports the test as skipped, if `strace` does not work here.
    pub fn new(path: PathBuf) -> Option<Trace> {
        let probe = Command::new("strace").args(["-o", "/dev/null", "true"]).output();
        if !probe.is_ok_and(|output| output.status.success()) {
            crate::skipped!("needs strace");
            return None;
        }
        Some(Trace(path))
    }

    /// Returns the words that precede the traced program. It keeps its process ID.
    pub fn wrapper(&self) -> Vec<String> {
        let output = format!("--output={}", self.0.display());
        ["strace", "-D", "-f", "-y", "-s0", &output].map(String::from).into()
    }

    /// Returns the trace, with one call per line.
    pub fn text(&self) -> String {
        std::fs::read_to_string(&self.0).expect("cannot read the trace")
    }

    /// Asserts that the program has read in `dir`, and done nothing else there.
    pub fn assert_only_reads(&self, dir: &Path) {
        let trace = self.text();
        let dir = dir.display().to_string();
        let calls: Vec<&str> = trace.lines().filter(|line| line.contains(&dir)).collect();
        assert!(calls.iter().any(|call| call.contains("pread64(")), "nothing was read: {calls:#?}");

        for call in calls {
            let is_read = READING.iter().any(|name| call.contains(&format!(" {name}(")));
            let opens_for_reading = call.contains("O_RDONLY") && !call.contains("O_CREAT");
            // The arguments of such a call are on an earlier line.
            let is_resumed = call.contains(" resumed>");
            let gets_flags = call.contains("F_GETFD");
            assert!(is_read || opens_for_reading || is_resumed || gets_flags, "{call}");
        }
    }
}
