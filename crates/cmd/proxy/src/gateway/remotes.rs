//! Endpoint selection for the gateway, with temporary deactivation of unreachable endpoints.

use crate::addresses::{format_dial_error, join_host_port};
use client::dns::Record;
use parking_lot::Mutex;
use server::logging::{Level, LogRecord};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// Timeout of one connection attempt. Go etcd relies on the OS timeout of two minutes, which is
/// longer than clients wait.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// If endpoints of the same priority have both zero and nonzero SRV weights, one in this many
/// connections goes to a zero-weight endpoint (RFC 2782 gives those "a very small chance").
const UNWEIGHTED_ONE_IN: u32 = 100;

/// The members that the gateway forwards to. One that cannot be dialed is marked inactive and gets
/// no connections until a periodic retry reaches it.
#[derive(Debug)]
pub struct Remotes {
    records: Vec<Record>,
    state: Mutex<State>,
    /// Interval between attempts to reconnect to an inactive endpoint.
    interval: Duration,
}

#[derive(Debug)]
struct State {
    inactive: Vec<bool>,
    /// Round-robin counter for choosing among endpoints with SRV weight 0, which includes all that
    /// come from `--endpoints`.
    picked: usize,
}

impl Remotes {
    /// Creates the set with all endpoints active.
    pub fn new(records: Vec<Record>, interval: Duration) -> Remotes {
        let state = Mutex::new(State { inactive: vec![false; records.len()], picked: 0 });
        Remotes { records, state, interval }
    }

    /// Returns the `host:port` of each endpoint.
    pub fn addresses(&self) -> Vec<String> {
        (0..self.records.len()).map(|index| self.address(index)).collect()
    }

    fn address(&self, index: usize) -> String {
        join_host_port(&self.records[index].target, self.records[index].port)
    }

    /// Connects to an active endpoint, deactivating those that fail. Returns `None` if none is
    /// left.
    pub async fn connect(&self) -> Option<TcpStream> {
        while let Some(index) = self.pick(random) {
            match self.dial(index).await {
                Ok(stream) => return Some(stream),
                Err(e) => {
                    self.state.lock().inactive[index] = true;
                    self.dial_failure_record(Level::Warn, "deactivated endpoint", index, &e).log();
                }
            }
        }
        None
    }

    async fn dial(&self, index: usize) -> io::Result<TcpStream> {
        let Record { target, port, .. } = &self.records[index];
        let connecting = TcpStream::connect((gocompat::resolvable(target), *port));
        let result = tokio::time::timeout(DIAL_TIMEOUT, connecting).await;
        result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    fn dial_failure_record(
        &self,
        level: Level,
        text: &str,
        index: usize,
        e: &io::Error,
    ) -> LogRecord {
        let address = self.address(index);
        LogRecord::new(level, text)
            .with_str("address", &address)
            .with_str("interval", &gocompat::format_duration(self.interval))
            .with_str("error", &format_dial_error(&address, e))
    }

    /// Returns the index of the endpoint for the next connection. Among the active endpoints with
    /// the lowest SRV priority value, it picks randomly by SRV weight if any has one, and otherwise
    /// round-robin.
    fn pick(&self, random: impl Fn(u32) -> u32) -> Option<usize> {
        let mut state = self.state.lock();

        let active = || (0..self.records.len()).filter(|index| !state.inactive[*index]);
        let best_priority = active().map(|index| self.records[index].priority).min()?;
        let (unweighted, weighted): (Vec<usize>, Vec<usize>) = active()
            .filter(|index| self.records[*index].priority == best_priority)
            .partition(|index| self.records[*index].weight == 0);

        let uses_round_robin =
            weighted.is_empty() || (!unweighted.is_empty() && random(UNWEIGHTED_ONE_IN) == 0);
        if uses_round_robin {
            state.picked = state.picked.wrapping_add(1);
            return Some(unweighted[(state.picked - 1) % unweighted.len()]);
        }

        // Each endpoint covers a part of `0..total_weight` whose length is its weight.
        let total_weight =
            weighted.iter().map(|index| u32::from(self.records[*index].weight)).sum();
        let chosen = random(total_weight);
        let mut cumulative_weight = 0;
        for index in weighted {
            cumulative_weight += u32::from(self.records[index].weight);
            if chosen < cumulative_weight {
                return Some(index);
            }
        }
        None
    }

    /// Periodically tries to reactivate inactive endpoints. Never returns.
    pub async fn monitor(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.interval).await;
            let inactive = self.state.lock().inactive.clone();
            for index in (0..inactive.len()).filter(|index| inactive[*index]) {
                tokio::spawn(self.clone().reactivate(index));
            }
        }
    }

    async fn reactivate(self: Arc<Self>, index: usize) {
        match self.dial(index).await {
            Ok(_) => {
                self.state.lock().inactive[index] = false;
                LogRecord::new(Level::Info, "activated")
                    .with_str("address", &self.address(index))
                    .log();
            }
            Err(e) => {
                let text = "failed to activate endpoint (stay inactive for another interval)";
                self.dial_failure_record(Level::Warn, text, index, &e).log();
            }
        }
    }
}

/// Returns a random number in `0..end`. `end` must not be zero.
fn random(end: u32) -> u32 {
    let mut bytes = [0; 4];
    match getrandom::fill(&mut bytes) {
        Ok(()) => u32::from_le_bytes(bytes) % end,
        // Fall back to the first endpoint if the random source fails.
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remotes(records: &[(u16, u16)]) -> Remotes {
        let record = |(port, (priority, weight)): (u16, &(u16, u16))| Record {
            target: "a".into(),
            port,
            priority: *priority,
            weight: *weight,
        };
        Remotes::new((1..).zip(records).map(record).collect(), Duration::from_secs(1))
    }

    fn deactivate(remotes: &Remotes, index: usize) {
        remotes.state.lock().inactive[index] = true;
    }

    #[test]
    fn unweighted_endpoints_use_round_robin() {
        let remotes = remotes(&[(0, 0), (0, 0), (0, 0)]);
        let picked = |n: usize| (0..n).map(|_| remotes.pick(|_| 0).unwrap()).collect::<Vec<_>>();
        assert_eq!(picked(4), [0, 1, 2, 0]);

        deactivate(&remotes, 1);
        let rest = picked(4);
        assert!(!rest.contains(&1) && rest.contains(&0) && rest.contains(&2), "{rest:?}");

        deactivate(&remotes, 0);
        deactivate(&remotes, 2);
        assert_eq!(remotes.pick(|_| 0), None);
    }

    #[test]
    fn lower_priority_is_used_only_as_fallback() {
        let remotes = remotes(&[(20, 0), (10, 0), (10, 0)]);
        for _ in 0..4 {
            assert_ne!(remotes.pick(|_| 1), Some(0));
        }

        deactivate(&remotes, 1);
        deactivate(&remotes, 2);
        assert_eq!(remotes.pick(|_| 1), Some(0));
    }

    #[test]
    fn connections_are_distributed_by_weight() {
        let remotes = remotes(&[(0, 1), (0, 1), (0, 2), (0, 0)]);
        // Stub the random source: return 1 for the 1-in-100 draw, so that the zero-weight endpoint
        // is not chosen, and `n` for the weighted draw.
        let with = |n: u32| remotes.pick(|end| if end == UNWEIGHTED_ONE_IN { 1 } else { n });
        assert_eq!((0..4).map(with).collect::<Vec<_>>(), [Some(0), Some(1), Some(2), Some(2)]);
        assert_eq!(remotes.pick(|_| 0), Some(3));
    }
}
