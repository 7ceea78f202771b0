//! The bounded queue between the threads that log and the thread that writes the log.

use super::Level;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum size of the queued lines in bytes: a few thousand ordinary lines. Beyond it, the oldest
/// are dropped, because the newest explain an exit.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Size in bytes of the last lines, which a flush keeps if the output is too slow for all of them.
const TAIL_BYTES: usize = 32 << 10;
/// Minimum time between two reports of dropped lines while the output has not caught up.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A formatted line, including its newline.
#[derive(Debug, PartialEq, Eq)]
pub enum Line {
    /// A log record, for the configured outputs.
    Record { level: Level, caller: String, text: String },
    /// Plain text for stderr.
    Stderr(String),
}

impl Line {
    fn memory_bytes(&self) -> usize {
        let heap_bytes = match self {
            Line::Record { caller, text, .. } => caller.capacity() + text.capacity(),
            Line::Stderr(text) => text.capacity(),
        };
        size_of::<Line>() + heap_bytes
    }
}

/// A queue of lines with a single consumer. Its lock is never held during I/O.
#[derive(Default)]
pub struct LineQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Line>,
    bytes: usize,
    /// Number of lines ever pushed.
    pushed: u64,
    /// Number of lines, from the first, that have been written or dropped.
    completed: u64,
    /// Number of lines dropped since the last report.
    dropped: u64,
    reported_at: Option<Instant>,
}

impl State {
    fn pop(&mut self) -> Option<Line> {
        let line = self.lines.pop_front()?;
        self.bytes -= line.memory_bytes();
        Some(line)
    }

    /// Drops the oldest lines until the rest fit in `bytes_max`. Always keeps the newest.
    fn trim(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max && self.lines.len() > 1 {
            self.pop();
            self.dropped += 1;
            metrics::LOG_LINES_DROPPED.inc();
            metrics::Limit::LogQueue.count();
        }
    }

    /// Returns the number of dropped lines, if a report is due.
    fn take_dropped(&mut self) -> Option<u64> {
        let is_due = self.lines.is_empty()
            || self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL);
        if self.dropped == 0 || !is_due {
            return None;
        }

        self.reported_at = Some(Instant::now());
        Some(std::mem::take(&mut self.dropped))
    }
}

impl LineQueue {
    /// Queues `line` without waiting for the output.
    pub fn push(&self, line: Line) {
        let mut state = self.state.lock();
        state.pushed += 1;
        state.bytes += line.memory_bytes();
        state.lines.push_back(line);

        state.trim(QUEUE_BYTES_MAX);
        self.changed.notify_all();
    }

    /// Waits for a line, and passes it to `write` with the number of dropped lines to report first.
    pub fn write_next(&self, write: impl FnOnce(Option<u64>, Line)) {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.lines.is_empty());

        let line = state.pop().expect("the wait ends only when there is a line");
        let dropped = state.take_dropped();
        let position = state.pushed - state.lines.len() as u64;
        drop(state);

        write(dropped, line);

        self.state.lock().completed = position;
        self.changed.notify_all();
    }

    /// Waits up to `timeout` until the lines queued so far are written. After half of that time, it
    /// drops all but the last lines.
    pub fn flush(&self, timeout: Duration) {
        let mut state = self.state.lock();
        let target = state.pushed;
        let is_pending = |state: &mut State| state.completed < target;

        if self.changed.wait_while_for(&mut state, is_pending, timeout / 2).timed_out() {
            state.trim(TAIL_BYTES);
            self.changed.wait_while_for(&mut state, is_pending, timeout / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(n: u64) -> Line {
        Line::Stderr(format!("{n:1000}"))
    }

    fn queue_of(count: u64) -> LineQueue {
        let queue = LineQueue::default();
        for n in 0..count {
            queue.push(line(n));
        }
        queue
    }

    #[test]
    fn full_queue_drops_the_oldest_lines_and_reports_them_once() {
        let queue = queue_of(5000);
        assert!(queue.state.lock().bytes <= QUEUE_BYTES_MAX);

        let lost = 5000 - queue.state.lock().lines.len() as u64;
        queue.write_next(|dropped, next| assert_eq!((dropped, next), (Some(lost), line(lost))));
        for n in lost + 1..5000 {
            queue.write_next(|dropped, next| assert_eq!((dropped, next), (None, line(n))));
        }
    }

    #[test]
    fn flush_waits_until_the_line_is_written() {
        let queue = queue_of(1);
        let written = Mutex::new(None);

        std::thread::scope(|scope| {
            scope.spawn(|| queue.write_next(|_, next| *written.lock() = Some(next)));
            queue.flush(Duration::from_secs(120));
            assert_eq!(*written.lock(), Some(line(0)));
        });
    }

    #[test]
    fn flush_gives_up_on_a_hung_output_and_keeps_the_last_lines() {
        let queue = queue_of(100);
        queue.write_next(|_, _| queue.flush(Duration::from_millis(2)));

        let state = queue.state.lock();
        assert!(state.bytes <= TAIL_BYTES);
        assert_eq!(state.lines.back(), Some(&line(99)));
    }
}
