//! Measures round-trip time and clock drift with `GET /raft/probing`, every 4 s on each of two connections (rafthttp's `probing_status.go`). The results are only used for logs and metrics.

use super::check::hex;
use super::http::{ANSWER_MAX, Line, Sending, whole};
use super::link::Link;
use super::url::Url;
use http::{Request, StatusCode, Uri};
use jiff::{SignedDuration, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Interval between probes (Go etcd's `proberInterval`). It is shorter than the 5 s after which an idle connection is closed.
const INTERVAL: Duration = Duration::from_secs(4);
/// Interval between reports of a healthy peer to the log and metrics (Go etcd's `statusMonitoringInterval`).
const HEALTHY: Duration = Duration::from_secs(30);
/// Interval between reports of an unhealthy peer (Go etcd's `statusErrorInterval`).
const UNHEALTHY: Duration = Duration::from_secs(5);
/// Clock drift above which a warning is logged.
const DRIFT: SignedDuration = SignedDuration::from_secs(1);

/// The names that Go etcd logs for the two connections it probes.
pub(crate) const ROUND_TRIPPERS: [&str; 2] = ["ROUND_TRIPPER_SNAPSHOT", "ROUND_TRIPPER_RAFT_MESSAGE"];

/// A peer's status according to the latest probe.
#[derive(Debug, Default, PartialEq)]
struct Health {
    error: Option<String>,
    /// Smoothed round-trip time. Each new sample has a weight of 1/8.
    rtt: Duration,
    /// How far the local clock is ahead of the peer's.
    drift: SignedDuration,
}

impl Health {
    fn answered(&mut self, rtt: Duration, ours: Timestamp, theirs: Timestamp) {
        self.rtt = self.rtt * 7 / 8 + rtt / 8;
        let half = SignedDuration::try_from(self.rtt / 2).unwrap_or_default();
        self.drift = ours.duration_since(theirs) - half;
        self.error = None;
    }
}

/// Probes the peer until the task is aborted.
pub(crate) async fn run(link: Arc<Link>, round_tripper: &'static str) {
    let mut line = Line::timed(link.shared.dialer.clone(), link.shared.timeouts);
    let mut url = link.picker.pick();
    let mut health = Health::default();
    let mut report = Instant::now() + UNHEALTHY;
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if let Err(why) = probe(&link, &mut line, &url, &mut health).await {
            health.error = Some(why);
            // Try the next URL for probes only. A failed probe must not change the URL that streams use.
            url = link.picker.after(&url);
        }
        if Instant::now() >= report {
            report = Instant::now() + monitor(&link, round_tripper, &health);
        }
    }
}

async fn probe(link: &Link, line: &mut Line, url: &Url, health: &mut Health) -> Result<(), String> {
    let mut request = Request::new(Sending::nothing());
    *request.uri_mut() = Uri::from_static("/raft/probing");
    let begin = Instant::now();
    let exchange = async {
        let response = line.ask(url, request).await?;
        let status = response.status();
        Ok::<_, String>((status, whole(response.into_body(), ANSWER_MAX).await?))
    };
    let Ok(outcome) = timeout(link.shared.dialer.timeout + link.shared.timeouts.read, exchange).await else {
        line.close();
        return Err("i/o timeout".to_owned());
    };
    let (status, body) = outcome?;
    if status != StatusCode::OK {
        return Err(format!("unexpected http status {status}"));
    }
    let theirs = clock(&body).ok_or("probe response is invalid or reports an unhealthy peer")?;
    health.answered(begin.elapsed(), Timestamp::now(), theirs);
    Ok(())
}

/// Returns the peer's time from a probe response, or `None` if the response is invalid or not `OK`.
pub(crate) fn clock(body: &[u8]) -> Option<Timestamp> {
    let health: serde_json::Value = serde_json::from_slice(body).ok()?;
    health["OK"].as_bool().filter(|ok| *ok)?;
    health["Now"].as_str()?.parse().ok()
}

/// Formats a probe response for the time `now`. It uses UTC, whereas Go etcd uses the local offset.
pub(crate) fn answer(now: Timestamp) -> String {
    format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")
}

/// Reports the peer's status to the log and metrics. Returns the delay until the next report.
fn monitor(link: &Link, round_tripper: &str, health: &Health) -> Duration {
    let remote_peer_id = hex(link.id);
    let rtt = go::format_duration(health.rtt);
    if let Some(error) = &health.error {
        tracing::warn!(
            round_tripper_name = round_tripper,
            remote_peer_id,
            rtt,
            error,
            "prober detected unhealthy status"
        );
    }
    if health.drift > DRIFT {
        tracing::warn!(
            round_tripper_name = round_tripper,
            remote_peer_id,
            clock_drift = %health.drift,
            rtt,
            "prober found high clock drift"
        );
    }
    link.meter.round_trip_time.observe(health.rtt);
    if health.error.is_some() { UNHEALTHY } else { HEALTHY }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_go_s() {
        let now: Timestamp = "2026-11-21T02:58:40.123456789Z".parse().unwrap();
        assert_eq!(answer(now), "{\"OK\":true,\"Now\":\"2026-11-21T02:58:40.123456789Z\"}\n");
        assert_eq!(clock(answer(now).as_bytes()), Some(now));
        assert_eq!(clock(br#"{"OK":true,"Now":"2026-11-21T03:58:40.123456789+01:00"}"#), Some(now));
        for bad in ["", "{}", r#"{"OK":false,"Now":"2026-11-21T02:58:40Z"}"#, r#"{"OK":true,"Now":"today"}"#, "[1]"] {
            assert_eq!(clock(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn half_a_round_trip_is_no_drift() {
        let mut health = Health { error: Some(String::new()), ..Health::default() };
        let theirs: Timestamp = "2026-11-21T02:58:40Z".parse().unwrap();
        for _ in 0..200 {
            health.answered(Duration::from_millis(80), theirs + Duration::from_millis(40), theirs);
        }
        assert_eq!(health.error, None);
        assert!(health.drift.abs() < SignedDuration::from_millis(1), "{health:?}");
        health.answered(Duration::ZERO, theirs + Duration::from_secs(2), theirs);
        assert!(health.drift > DRIFT);
    }
}
