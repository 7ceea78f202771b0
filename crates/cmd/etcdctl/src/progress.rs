//! Progress display for long-running commands: one line on standard error that is redrawn in place.
//! Nothing is written unless standard error is a terminal, because scripts may parse it.

use std::io::{IsTerminal as _, Stderr, Write};
use std::time::{Duration, Instant};

/// Minimum time between redraws of the progress line.
pub const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Escape sequence that moves to the start of the line and erases it.
const CLEAR: &str = "\r\x1b[K";

/// A progress line that is erased when dropped.
#[derive(Debug)]
pub struct Progress<W: Write = Stderr> {
    /// The terminal, or `None` if progress output is disabled.
    out: Option<W>,
    last_drawn: Option<Instant>,
}

impl Progress {
    /// Creates a progress line on standard error.
    pub fn new() -> Progress {
        let out = std::io::stderr();
        Progress {
            out: Some(out).filter(|out| out.is_terminal() && cli::advice::is_enabled()),
            last_drawn: None,
        }
    }
}

impl<W: Write> Progress<W> {
    /// Redraws the line, at most once per `REDRAW_INTERVAL`.
    pub fn update(&mut self, state: impl FnOnce() -> String) {
        if self.last_drawn.is_none_or(|at| at.elapsed() >= REDRAW_INTERVAL) {
            self.update_now(state);
        }
    }

    /// Redraws the line immediately.
    pub fn update_now(&mut self, state: impl FnOnce() -> String) {
        if let Some(out) = &mut self.out {
            // A closed terminal must not fail the command.
            drop(write!(out, "{CLEAR}{}", state()).and_then(|()| out.flush()));
            self.last_drawn = Some(Instant::now());
        }
    }

    /// Erases the line so that other output can be printed.
    pub fn clear(&mut self) {
        if let (Some(out), Some(_)) = (&mut self.out, self.last_drawn.take()) {
            drop(write!(out, "{CLEAR}").and_then(|()| out.flush()));
        }
    }
}

impl<W: Write> Drop for Progress<W> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Formats transfer progress, such as `1.2 GB of 4.8 GB, 25%`.
pub fn format_progress(done: u64, left: u64) -> String {
    let all = done.saturating_add(left);
    let percent = u128::from(done) * 100 / u128::from(all.max(1));
    format!("{} of {}, {percent}%", gocompat::format_bytes(done), gocompat::format_bytes(all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_redrawn_and_erased_on_drop() {
        let mut out = Vec::new();
        let mut progress = Progress { out: Some(&mut out), last_drawn: None };
        progress.update(|| "1".to_owned());
        progress.last_drawn = Some(Instant::now() + Duration::from_secs(60));
        progress.update(|| unreachable!("redraws are rate-limited"));
        progress.update_now(|| "2".to_owned());
        drop(progress);
        assert_eq!(String::from_utf8_lossy(&out), format!("{CLEAR}1{CLEAR}2{CLEAR}"));
    }

    #[test]
    fn progress_shows_bytes_and_percent() {
        assert_eq!(format_progress(1_200_000_000, 3_600_000_000), "1.2 GB of 4.8 GB, 25%");
        assert_eq!(format_progress(5000, 0), "5.0 kB of 5.0 kB, 100%");
        assert_eq!(format_progress(0, 0), "0 B of 0 B, 0%");
        assert!(format_progress(u64::MAX, 1).ends_with(", 100%"));
    }

    #[test]
    fn nothing_is_drawn_without_terminal() {
        let mut progress = Progress::<Vec<u8>> { out: None, last_drawn: None };
        progress.update(|| unreachable!("progress output is disabled"));
        progress.clear();
    }
}
