//! The monotonic clock that the runtime passes to the member.

use std::time::{Duration, Instant};

/// Monotonic milliseconds since the process started.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Returns the instant at which the clock shows `ms`.
    pub fn instant_at(self, ms: u64) -> Instant {
        self.0 + Duration::from_millis(ms)
    }

    pub fn now_ms(self) -> u64 {
        u64::try_from(self.0.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}
