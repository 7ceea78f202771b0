//! Fetches a member's `/metrics`, and derives its latencies, clock and certificate expiry.

use crate::session::hints::HintContext;
use crate::session::metrics::Metrics;
use crate::session::web;
use std::time::{Duration, Instant, SystemTime};

/// Minimum number of samples for a histogram's p99 to be meaningful.
const OBSERVATIONS_MIN: f64 = 20.0;

/// Data obtained by fetching a member's `/metrics`, including its clock and TLS certificate.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scrape {
    /// When the metrics arrived.
    pub at: Option<Instant>,
    /// The member's clock minus the local clock, in seconds. The HTTP `Date` header has one-second
    /// resolution, so smaller offsets are not significant.
    pub clock_offset: Option<f64>,
    /// Whole days until the member's certificate expires. Negative if it has expired.
    pub certificate_days: Option<i64>,
    pub cluster_version: Option<String>,
    /// p99 latency of WAL fsyncs since the member started, in seconds.
    pub wal_fsync: Option<f64>,
    /// p99 latency of backend commits since the member started, in seconds.
    pub backend_commit: Option<f64>,
    /// p99 peer round-trip time since the member started, in seconds.
    pub peer_round_trip: Option<f64>,
    /// All metrics that the member returned.
    pub metrics: Metrics,
}

pub(super) async fn metrics(endpoint: &str, context: &HintContext) -> Result<Scrape, String> {
    let before = SystemTime::now();
    let page = web::fetch(&context.config, endpoint, "/metrics").await?;
    let after = SystemTime::now();

    if page.status != 200 {
        return Err(format!("HTTP status {}", page.status));
    }

    Ok(Scrape {
        clock_offset: page.date.map(|date| offset(date, before, after)),
        certificate_days: page.cert.as_ref().map(|cert| days_to(cert.not_after)),
        ..parse_metrics(&page.body)
    })
}

pub(super) fn parse_metrics(page: &str) -> Scrape {
    let metrics = Metrics::parse(page);
    let p99 = |name: &str| {
        let histogram = metrics.histogram(name);
        if histogram.count() >= OBSERVATIONS_MIN { histogram.quantile(0.99) } else { None }
    };

    Scrape {
        at: Some(Instant::now()),
        wal_fsync: p99("etcd_disk_wal_fsync_duration_seconds"),
        backend_commit: p99("etcd_disk_backend_commit_duration_seconds"),
        peer_round_trip: p99("etcd_network_peer_round_trip_time_seconds"),
        cluster_version: metrics.label("etcd_cluster_version", "cluster_version"),
        metrics,
        ..Scrape::default()
    }
}

/// Returns the smallest clock offset, in seconds, that explains a `Date` header received between
/// `before` and `after`. Returns 0 if the clocks may agree.
fn offset(date: SystemTime, before: SystemTime, after: SystemTime) -> f64 {
    let seconds = |later: SystemTime, earlier: SystemTime| {
        later.duration_since(earlier).map_or(0.0, |d| d.as_secs_f64())
    };

    // At some local time in [before, after], the server's clock was in [date, date + 1 s).
    let ahead = seconds(date, after);
    let behind = seconds(before, date + Duration::from_secs(1));
    if behind > 0.0 { -behind } else { ahead }
}

fn days_to(end: SystemTime) -> i64 {
    const DAY_S: u64 = 86_400;
    let days = |d: Duration| i64::try_from(d.as_secs() / DAY_S).unwrap_or(i64::MAX);
    match end.duration_since(SystemTime::now()) {
        Ok(left) => days(left),
        Err(past) => -1 - days(past.duration()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_allows_for_date_header_resolution() {
        let at = |ms: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        for (date, before, after, off) in [
            (10_000, 10_000, 10_001, 0.0),
            (10_000, 10_999, 11_005, 0.0),
            (10_000, 9_000, 12_000, 0.0),
            (15_000, 10_000, 10_000, 5.0),
            (10_000, 15_000, 15_500, -4.0),
        ] {
            assert!(
                (offset(at(date), at(before), at(after)) - off).abs() < 1e-9,
                "{date} {before} {after}"
            );
        }
    }
}
