//! Decides whether to print advice: hints and progress lines, which Go's tools do not print.
//!
//! Scripts written for Go's tools often merge standard error into standard output and parse the
//! result, so advice must not appear there. A terminal alone does not prove that a person is
//! reading, because `expect`, `ssh -t` and `docker exec -t` run commands on a pseudo-terminal; a
//! machine-readable output format shows that a program is.

use crate::masked;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

/// Environment variable that forces hints and progress lines on (`always`) or off (`never`),
/// wherever the output goes.
const VARIABLE: &str = "OXETCD_HINTS";

static MACHINE_READABLE: AtomicBool = AtomicBool::new(false);

/// Records whether the `--write-out` format is machine-readable, in which case hints are kept off a
/// terminal that stdout and stderr share.
pub fn set_output_format(format: &str) {
    MACHINE_READABLE.store(matches!(format, "json" | "fields" | "protobuf"), Ordering::Relaxed);
}

/// Returns whether hints and progress lines may be printed to stderr. Unless `OXETCD_HINTS`
/// overrides it, they may if stderr is separate from stdout, or is a terminal and the output format
/// is not machine-readable.
pub fn is_enabled() -> bool {
    match std::env::var(VARIABLE).as_deref() {
        Ok("always") => true,
        Ok("never") => false,
        _ => {
            let is_merged = file_id(io::stdout().as_fd()) == file_id(io::stderr().as_fd());
            if !is_merged {
                return true;
            }
            io::stderr().is_terminal() && !MACHINE_READABLE.load(Ordering::Relaxed)
        }
    }
}

/// Prints `hint: TEXT` to stderr, unless hints are disabled by `OXETCD_HINTS` or could mix with
/// output that a script parses.
pub fn hint(text: impl std::fmt::Display) {
    if is_enabled() {
        crate::eprint_line(format!("hint: {}", masked(&text.to_string())));
    }
}

/// Returns the device and inode that a descriptor refers to.
fn file_id(fd: BorrowedFd<'_>) -> Option<(u64, u64)> {
    let file = File::from(fd.try_clone_to_owned().ok()?);
    let metadata = file.metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Quotes an argument of a suggested command. A client can put shell syntax into a member's URL.
pub fn shell_quoted(argument: &str) -> String {
    // The commas of a list need no quotes.
    let quote = |item| shlex::try_quote(&masked(item)).unwrap_or_default().into_owned();
    Vec::from_iter(argument.split(',').map(quote)).join(",")
}
