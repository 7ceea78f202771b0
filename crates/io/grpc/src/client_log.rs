//! Helpers for the log lines that any client can cause.

use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Limits a log message to [`LogLimiter::BURST`] lines per [`LogLimiter::PERIOD`].
pub(crate) struct LogLimiter {
    period_start: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl LogLimiter {
    const BURST: u32 = 10;
    const PERIOD: Duration = Duration::from_secs(10);

    pub const fn new() -> LogLimiter {
        LogLimiter { period_start: None, logged: 0, suppressed: 0 }
    }

    /// Returns the number of lines suppressed since the last one, or `None` if this line must be
    /// suppressed too.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.period_start.is_none_or(|start| now >= start + Self::PERIOD) {
            self.period_start = Some(now);
            self.logged = 0;
        }

        if self.logged == Self::BURST {
            self.suppressed += 1;
            return None;
        }

        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Formats a client's address as Go does, which prints the peer of a Unix socket as "@".
pub(crate) fn remote_text(remote: Option<SocketAddr>) -> String {
    remote.map_or_else(|| "@".to_owned(), |address| address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_log_limiter_reports_how_many_lines_it_suppressed() {
        let mut limiter = LogLimiter::new();
        let now = Instant::now();

        assert_eq!((0..100).filter_map(|_| limiter.admit(now)).count(), LogLimiter::BURST as usize);
        assert_eq!(
            limiter.admit(now + LogLimiter::PERIOD),
            Some(100 - u64::from(LogLimiter::BURST))
        );
    }
}
