//! Detects when the leader sends heartbeats late (etcd `contention.TimeoutDetector`). Late
//! heartbeats can cause followers to start an election.

use api::raft::{Message, MessageType};
use api::{MemberId, Term};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tracing::warn;

/// Tracks the timing of this member's outgoing heartbeats.
pub struct HeartbeatMonitor {
    interval: Duration,
    /// Term and time of the last heartbeat to each peer. A gap between different terms does not
    /// count as late.
    last: BTreeMap<MemberId, (Term, Instant)>,
}

impl HeartbeatMonitor {
    pub fn new(interval: Duration) -> HeartbeatMonitor {
        HeartbeatMonitor { interval, last: BTreeMap::new() }
    }

    /// Inspects outgoing messages, and logs and counts late heartbeats.
    pub fn observe(&mut self, messages: &[Message], now: Instant) {
        for message in messages.iter().filter(|message| message.kind == MessageType::MsgHeartbeat) {
            let Some(exceeded) = self.record(message, now) else { continue };

            metrics::HEARTBEAT_FAILURES.inc();
            warn!(
                to = format!("{:x}", message.to),
                "heartbeat-interval" = gocompat::format_duration(self.interval),
                "expected-duration" = gocompat::format_duration(2 * self.interval),
                "exceeded-duration" = gocompat::format_duration(exceeded),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded \
                 likely from slow disk"
            );
        }
    }

    /// Records an outgoing heartbeat. If the previous one to the same peer in the same term was
    /// more than two heartbeat intervals ago, returns by how much that limit was exceeded.
    fn record(&mut self, message: &Message, now: Instant) -> Option<Duration> {
        let previous = self.last.insert(message.to, (message.term, now));
        let (last_term, last_sent) = previous?;

        let gap = now.saturating_duration_since(last_sent);
        let exceeded = gap.checked_sub(2 * self.interval)?;
        let is_late = last_term == message.term && !exceeded.is_zero();
        is_late.then_some(exceeded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_is_late_after_two_intervals_in_same_term() {
        let interval = Duration::from_millis(100);
        let begin = Instant::now();
        let mut heartbeats = HeartbeatMonitor::new(interval);
        let mut late = |to, term, intervals| {
            let message =
                Message { kind: MessageType::MsgHeartbeat, to, term, ..Message::default() };
            heartbeats.record(&message, begin + intervals * interval)
        };

        assert_eq!(late(MemberId(2), Term(1), 0), None);
        assert_eq!(late(MemberId(2), Term(1), 2), None);
        assert_eq!(
            late(MemberId(3), Term(1), 5),
            None,
            "the first heartbeat to a peer is never late"
        );
        assert_eq!(late(MemberId(2), Term(1), 5), Some(interval));
        assert_eq!(
            late(MemberId(2), Term(7), 50),
            None,
            "the first heartbeat of a term is never late"
        );
    }
}
