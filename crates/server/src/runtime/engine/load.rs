//! Measures how much time the member spends in steps.

use std::time::{Duration, Instant};

/// Period over which the time spent in steps is measured.
const LOAD_WINDOW: Duration = Duration::from_millis(100);
/// Time in steps per window from which a member is busy. It bounds what steps take from the threads
/// that run them.
const BUSY_FROM: Duration = Duration::from_millis(25);

/// The time spent in steps, in the current window and in the one before.
pub struct Load {
    window_start: Instant,
    current: Duration,
    previous: Duration,
}

impl Load {
    pub fn new(now: Instant) -> Load {
        Load { window_start: now, current: Duration::ZERO, previous: Duration::ZERO }
    }

    /// Records an iteration of the event loop.
    pub fn record(&mut self, started: Instant, ended: Instant) {
        if started >= self.window_start + LOAD_WINDOW {
            self.window_start = started;
            self.previous = std::mem::take(&mut self.current);
        }
        self.current += ended - started;
    }

    pub fn is_busy(&self) -> bool {
        self.current.max(self.previous) >= BUSY_FROM
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_busy_until_a_whole_window_has_been_quiet() {
        let start = Instant::now();
        let mut load = Load::new(start);

        for (at_ms, took_ms, is_busy) in
            [(0, 20, false), (50, 5, true), (100, 1, true), (200, 1, false)]
        {
            let started = start + Duration::from_millis(at_ms);
            load.record(started, started + Duration::from_millis(took_ms));
            assert_eq!(load.is_busy(), is_busy, "at {at_ms} ms");
        }
    }
}
