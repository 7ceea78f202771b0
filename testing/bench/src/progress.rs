//! A progress bar on stderr. It is printed at the end of a run, and also updated live if stderr is
//! a terminal.

use std::io::IsTerminal;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

const REDRAW: Duration = Duration::from_millis(200);
const WIDTH: usize = 40;
/// Escape sequence that moves to the start of the line and clears it.
const CLEAR: &str = "\r\x1b[K";

/// Runs `load` while drawing a progress bar for `counter`, which `load` increments up to `total`.
pub fn with_bar<T>(total: Option<u64>, counter: &AtomicU64, load: impl FnOnce() -> T) -> T {
    if !std::io::stderr().is_terminal() {
        return load();
    }
    let (running, ended) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || draw(total, counter, &ended));
        let outcome = load();
        drop(running);
        outcome
    })
}

fn draw(total: Option<u64>, counter: &AtomicU64, ended: &Receiver<()>) {
    let start = Instant::now();
    while ended.recv_timeout(REDRAW) == Err(RecvTimeoutError::Timeout) {
        let count = counter.load(Ordering::Relaxed);
        err!("{CLEAR}{}", line(count, total, count as f64 / start.elapsed().as_secs_f64()));
    }
    err!("{CLEAR}");
}

/// Formats a progress bar like etcd's `benchmark` tool. Without a total, shows only the count and
/// the rate.
pub fn line(count: u64, total: Option<u64>, rate: f64) -> String {
    let Some(total) = total else {
        return format!("{count} {rate:.0} p/s");
    };
    let count = count.min(total);
    let share = if total == 0 { 1.0 } else { count as f64 / total as f64 };
    let full = (share * WIDTH as f64) as usize;
    let bar = "-".repeat(full) + &"_".repeat(WIDTH - full);
    format!("{count} / {total} [{bar}] {:.2}% {rate:.0} p/s", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_length_is_proportional_to_progress() {
        let bar = |full: usize| "-".repeat(full) + &"_".repeat(40 - full);
        assert_eq!(line(250, Some(1000), 99.6), format!("250 / 1000 [{}] 25.00% 100 p/s", bar(10)));
        assert_eq!(line(1001, Some(1000), 1.0), format!("1000 / 1000 [{}] 100.00% 1 p/s", bar(40)));
        assert_eq!(line(0, Some(0), 0.0), format!("0 / 0 [{}] 100.00% 0 p/s", bar(40)));
        assert_eq!(line(7, None, 3.0), "7 3 p/s");
    }
}
