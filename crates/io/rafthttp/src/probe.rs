//! Measures round-trip time and clock drift with `GET /raft/probing`, every 4 s on each of two
//! connections (rafthttp's `probing_status.go`). The results are only used for logs and metrics.

use crate::check::hex;
use crate::http::{HttpClient, OutgoingBody, RESPONSE_MAX, read_body};
use crate::link::Link;
use crate::url::Url;
use http::{Request, StatusCode, Uri};
use jiff::{SignedDuration, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Interval between probes (Go etcd's `proberInterval`). It is shorter than the 5 s after which an
/// idle connection is closed.
const INTERVAL: Duration = Duration::from_secs(4);
/// Interval between reports of a healthy peer to the log and metrics (Go etcd's
/// `statusMonitoringInterval`).
const HEALTHY_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between reports of an unhealthy peer (Go etcd's `statusErrorInterval`).
const UNHEALTHY_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Clock drift above which a warning is logged.
const MAX_CLOCK_DRIFT: SignedDuration = SignedDuration::from_secs(1);

/// The names that Go etcd logs for the two connections it probes.
pub(crate) const ROUND_TRIPPERS: [&str; 2] =
    ["ROUND_TRIPPER_SNAPSHOT", "ROUND_TRIPPER_RAFT_MESSAGE"];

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
    fn record_success(&mut self, rtt: Duration, local_time: Timestamp, peer_time: Timestamp) {
        self.rtt = self.rtt * 7 / 8 + rtt / 8;

        // The peer read its clock about half a round trip ago.
        let half_rtt = SignedDuration::try_from(self.rtt / 2).unwrap_or_default();
        self.drift = local_time.duration_since(peer_time) - half_rtt;
        self.error = None;
    }
}

/// Probes the peer until the task is aborted.
pub(crate) async fn run(link: Arc<Link>, round_tripper: &'static str) {
    let mut client = HttpClient::with_timeouts(link.shared.dialer.clone(), link.shared.timeouts);
    let mut url = link.picker.pick();
    let mut health = Health::default();
    let mut next_report = Instant::now() + UNHEALTHY_REPORT_INTERVAL;

    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        ticks.tick().await;
        if let Err(err) = probe(&link, &mut client, &url, &mut health).await {
            health.error = Some(err);
            // Try the next URL for probes only. A failed probe must not change the URL that streams
            // use.
            url = link.picker.after(&url);
        }

        if Instant::now() >= next_report {
            let now = Instant::now();
            let delay = monitor(&link, round_tripper, &health);
            next_report = now + delay;
        }
    }
}

async fn probe(
    link: &Link,
    client: &mut HttpClient,
    url: &Url,
    health: &mut Health,
) -> Result<(), String> {
    let mut request = Request::new(OutgoingBody::empty());
    *request.uri_mut() = Uri::from_static("/raft/probing");

    let begin = Instant::now();
    let exchange = async {
        let response = client.send(url, request).await.map_err(|e| e.to_string())?;
        let status = response.status();
        let body =
            read_body(response.into_body(), RESPONSE_MAX).await.map_err(|e| e.to_string())?;
        Ok::<_, String>((status, body))
    };
    let probe_timeout = link.shared.dialer.timeout + link.shared.timeouts.read;
    let Ok(result) = timeout(probe_timeout, exchange).await else {
        client.close();
        return Err("i/o timeout".to_owned());
    };

    let (status, body) = result?;
    if status != StatusCode::OK {
        return Err(format!("unexpected http status {status}"));
    }

    let peer_time =
        parse_response(&body).ok_or("probe response is invalid or reports an unhealthy peer")?;
    health.record_success(begin.elapsed(), Timestamp::now(), peer_time);
    Ok(())
}

/// Returns the peer's time from a probe response, or `None` if the response is invalid or not `OK`.
pub(crate) fn parse_response(body: &[u8]) -> Option<Timestamp> {
    let health: serde_json::Value = serde_json::from_slice(body).ok()?;
    if health["OK"].as_bool() != Some(true) {
        return None;
    }
    health["Now"].as_str()?.parse().ok()
}

/// Formats a probe response for the time `now`. It uses UTC, whereas Go etcd uses the local offset.
pub(crate) fn format_response(now: Timestamp) -> String {
    format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")
}

/// Reports the peer's status to the log and metrics. Returns the delay until the next report.
fn monitor(link: &Link, round_tripper: &str, health: &Health) -> Duration {
    let remote_peer_id = hex(link.id);
    let rtt = gocompat::format_duration(health.rtt);

    if let Some(error) = &health.error {
        tracing::warn!(
            round_tripper_name = round_tripper,
            remote_peer_id,
            rtt,
            error,
            "prober detected unhealthy status"
        );
    }
    if health.drift > MAX_CLOCK_DRIFT {
        tracing::warn!(
            round_tripper_name = round_tripper,
            remote_peer_id,
            clock_drift = %health.drift,
            rtt,
            "prober found high clock drift"
        );
    }

    link.meter.round_trip_time.observe_seconds(health.rtt);
    if health.error.is_some() { UNHEALTHY_REPORT_INTERVAL } else { HEALTHY_REPORT_INTERVAL }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_response_matches_go() {
        let now: Timestamp = "2026-11-21T02:58:40.123456789Z".parse().unwrap();
        assert_eq!(
            format_response(now),
            "{\"OK\":true,\"Now\":\"2026-11-21T02:58:40.123456789Z\"}\n"
        );
        assert_eq!(parse_response(format_response(now).as_bytes()), Some(now));

        assert_eq!(
            parse_response(br#"{"OK":true,"Now":"2026-11-21T03:58:40.123456789+01:00"}"#),
            Some(now)
        );

        for bad in [
            "",
            "{}",
            r#"{"OK":false,"Now":"2026-11-21T02:58:40Z"}"#,
            r#"{"OK":true,"Now":"today"}"#,
            "[1]",
        ] {
            assert_eq!(parse_response(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn drift_excludes_half_of_round_trip() {
        let mut health = Health { error: Some(String::new()), ..Health::default() };
        let peer_time: Timestamp = "2026-11-21T02:58:40Z".parse().unwrap();

        for _ in 0..200 {
            health.record_success(
                Duration::from_millis(80),
                peer_time + Duration::from_millis(40),
                peer_time,
            );
        }
        assert_eq!(health.error, None);
        assert!(health.drift.abs() < SignedDuration::from_millis(1), "{health:?}");

        health.record_success(Duration::ZERO, peer_time + Duration::from_secs(2), peer_time);
        assert!(health.drift > MAX_CLOCK_DRIFT);
    }
}
