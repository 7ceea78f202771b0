//! Implements `--initial-election-tick-advance`, which shortens the first election after startup
//! (etcd `adjustTicks`).
//!
//! A member that has just started does not know whether there is a leader. Once it is connected to
//! two peers, it skips all but two ticks of its election timeout. An existing leader sends a
//! heartbeat within one tick.

use super::peers::Peers;

/// How long after startup to wait for peer connections (etcd `ConnReadTimeout`).
const WAIT_MS: u64 = 5_000;
/// Interval between checks for connected peers.
const POLL_INTERVAL_MS: u64 = 50;
/// Number of connected peers required to fast-forward the election ticks.
const PEERS_MIN: usize = 2;

/// Decides when to fast-forward the election ticks after startup.
#[derive(Debug)]
pub struct FirstElection {
    until_ms: u64,
    next_ms: u64,
}

impl FirstElection {
    /// Starts waiting for peer connections. `enabled` is the value of
    /// `--initial-election-tick-advance`.
    pub fn new(enabled: bool, now_ms: u64) -> FirstElection {
        FirstElection {
            until_ms: if enabled { now_ms + WAIT_MS } else { 0 },
            next_ms: now_ms + POLL_INTERVAL_MS,
        }
    }

    /// Returns whether to fast-forward the election ticks now. Returns `true` at most once.
    pub fn is_due(&mut self, now_ms: u64, peers: &Peers) -> bool {
        if now_ms < self.next_ms || now_ms >= self.until_ms {
            return false;
        }
        self.next_ms = now_ms + POLL_INTERVAL_MS;
        let connected = peers.active_since_ms(now_ms).len();
        if connected < PEERS_MIN {
            return false;
        }
        self.until_ms = 0;
        tracing::info!(
            "active-remote-members" = connected,
            "initialized peer connections; fast-forwarding election ticks"
        );
        true
    }
}
