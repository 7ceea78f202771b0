//! Decides whether to print advice: hints and progress lines, which Go's tools do not print.
//!
//! Scripts written for Go's tools often merge standard error into standard output and parse the
//! result, so advice must not appear there. A terminal alone does not prove that a person is
//! reading, because `expect`, `ssh -t` and `docker exec -t` run commands on a pseudo-terminal; a
//! machine-readable output format shows that a program is.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

/// Environment variable that overrides the decision, with `always` or `never`.
const VARIABLE: &str = "OXETCD_HINTS";

static MACHINE_READABLE: AtomicBool = AtomicBool::new(false);

/// Records the value of `--write-out`.
pub fn set_output_format(format: &str) {
    MACHINE_READABLE.store(matches!(format, "json" | "fields" | "protobuf"), Ordering::Relaxed);
}

/// Returns whether advice may be printed to standard error.
pub fn is_enabled() -> bool {
    match std::env::var(VARIABLE).as_deref() {
        Ok("always") => true,
        Ok("never") => false,
        _ => {
            let merged = file_id(io::stdout().as_fd()) == file_id(io::stderr().as_fd());
            !merged || io::stderr().is_terminal() && !MACHINE_READABLE.load(Ordering::Relaxed)
        }
    }
}

/// Prints `hint: TEXT` to standard error if advice is wanted.
pub fn hint(text: impl std::fmt::Display) {
    if is_enabled() {
        crate::eprint_line(format!("hint: {text}"));
    }
}

/// Returns the device and inode that a descriptor refers to.
fn file_id(fd: BorrowedFd<'_>) -> Option<(u64, u64)> {
    let metadata = File::from(fd.try_clone_to_owned().ok()?).metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}
