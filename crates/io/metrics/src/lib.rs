//! Prometheus metrics with Go etcd's names, types, labels and buckets.
//!
//! [`scrape`] collects them from three sources:
//!
//! * Instruments that are updated as events occur: statics such as [`WAL_FSYNC`], and a
//!   [`CallRecorder`] for each gRPC call. As in Go etcd, they are global to the process.
//! * Member state, which the caller reads at scrape time ([`MemberStats`]).
//! * The operating system and the allocator. Go runtime metrics are exported too, because
//!   dashboards and etcd's tests expect them. Those without an equivalent are 0.

mod calls;
mod go;
mod instrument;
mod limit;
mod peers;
mod process;
mod protobuf;
mod shards;
mod stats;
mod table;
mod tenancy;

pub use calls::{
    CallRecorder, MethodLabels, RequestMeter, count_client_version, measure_latencies, methods,
};
pub use go::memstats;
pub use instrument::{Counter, CounterVec, Histogram};
pub use limit::Limit;
pub use peers::PeerMetrics;
#[doc(hidden)]
pub use process::parses_proc_file;
pub use stats::{BackupStats, HealthStats, KeyFileStats, MemberStats, Progress, RaftStats};
pub use table::*;
pub use tenancy::{AuditStats, LimitStats, LimitsStats};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response};
use instrument::{Instrument, counter_metric, gauge_metric};
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{Encoder as _, ProtobufEncoder, TextEncoder};
use std::io::Write as _;

const CONTENT: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8; escaping=underscores");

/// The metric families collected for one scrape.
#[derive(Default)]
pub(crate) struct Families(Vec<MetricFamily>);

impl Families {
    pub fn add(&mut self, name: &str, help: &str, kind: MetricType, mut metrics: Vec<Metric>) {
        // Go sorts labels by name and series by label values, and scripts match whole series as
        // text.
        for metric in &mut metrics {
            metric.label.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        }
        metrics.sort_by(|a, b| {
            a.label.iter().map(LabelPair::value).cmp(b.label.iter().map(LabelPair::value))
        });

        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }

    fn instrument(&mut self, name: &str, help: &str, instrument: &impl Instrument) {
        let (kind, metrics) = instrument.metrics();
        self.add(name, help, kind, metrics);
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.add(name, help, MetricType::GAUGE, vec![gauge_metric(&[], value)]);
    }

    pub fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.add(name, help, MetricType::COUNTER, vec![counter_metric(&[], value)]);
    }
}

/// Builds the response to a `/metrics` request with `headers`. A proxy has no `member`.
///
/// # Errors
/// Returns the reason if the metrics cannot be encoded.
pub fn scrape(
    member: Option<&MemberStats>,
    headers: &HeaderMap,
) -> Result<Response<Bytes>, String> {
    // Create the scrape counter for each HTTP status code, because Go exports all three from the
    // first scrape on.
    let [succeeded, failed, _] = ["200", "500", "503"].map(|code| SCRAPES.with(&[code]));

    SCRAPES_IN_FLIGHT.inc();
    let mut families = collect(member);
    // As in Go, a family without any series is omitted.
    families.retain(|family| !family.metric.is_empty());
    let result = encode(&families, headers);
    SCRAPES_IN_FLIGHT.dec();

    match &result {
        Ok(_) => succeeded.inc(),
        Err(_) => failed.inc(),
    }
    result
}

/// Returns the names of a member's metric families, including those that have no series until
/// there is a peer, an alarm or a failure.
pub fn family_names() -> Vec<String> {
    let member = MemberStats {
        backup: Some(BackupStats::default()),
        limits: Some(LimitsStats::default()),
        audit: Some(AuditStats::default()),
        ..MemberStats::default()
    };
    collect(Some(&member)).iter().map(|family| family.name().to_owned()).collect()
}

fn collect(member: Option<&MemberStats>) -> Vec<MetricFamily> {
    let mut families = Families::default();

    table::gather(&mut families);
    calls::gather(&mut families);
    if let Some(member) = member {
        stats::gather(&mut families, member);
    }
    process::gather(&mut families);
    go::gather(&mut families);

    families.0.sort_by(|a, b| a.name().cmp(b.name()));
    families.0
}

/// Builds the response in the format and with the compression that `headers` ask for.
fn encode(families: &[MetricFamily], headers: &HeaderMap) -> Result<Response<Bytes>, String> {
    let mut page = Vec::new();
    let (content_type, encoded) = if protobuf::is_preferred(headers) {
        (protobuf::CONTENT, ProtobufEncoder::new().encode(families, &mut page))
    } else {
        (CONTENT, TextEncoder::new().encode(families, &mut page))
    };
    encoded.map_err(|e| e.to_string())?;

    let accepted =
        headers.get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let accepts_gzip = accepted
        .split(',')
        .any(|given| given.split(';').next().is_some_and(|name| name.trim() == "gzip"));
    let body = if accepts_gzip {
        let mut zip = GzEncoder::new(Vec::new(), Compression::fast());
        zip.write_all(&page).map_err(|e| e.to_string())?;
        zip.finish().map_err(|e| e.to_string())?
    } else {
        page
    };

    let mut response = Response::new(Bytes::from(body));
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    if accepts_gzip {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected lines are those of Go etcd 3.7.
    #[test]
    fn peer_and_runtime_metrics_have_go_help_texts() {
        let times = Histogram::doubling(1.0, 1);
        times.observe(1.0);
        let peer = PeerMetrics {
            known: true,
            id: 1,
            active: 1,
            disconnected: 1,
            sent_bytes: 1,
            received_bytes: 1,
            sent_failures: 1,
            received_failures: 1,
            snapshot_sent: 1,
            snapshot_send_failures: 1,
            snapshot_sending: 1,
            snapshot_send_time: times.read(),
            snapshot_received: 1,
            snapshot_receive_failures: 1,
            snapshot_receiving: 1,
            snapshot_receive_time: times.read(),
            round_trip_time: times.read(),
        };

        let member = MemberStats { peers: vec![peer], ..MemberStats::default() };
        let page = scrape(Some(&member), &HeaderMap::new()).unwrap().into_body();
        let page = String::from_utf8_lossy(&page);

        for expected in include_str!("../testdata/help.txt").lines() {
            assert!(page.lines().any(|line| line == expected), "missing: {expected}");
        }
    }

    #[test]
    fn protobuf_format_is_served_on_request() {
        let headers = HeaderMap::from_iter([(http::header::ACCEPT, protobuf::CONTENT)]);
        let mut families = Families::default();
        families.gauge("a", "b", 2.0);

        let response = encode(&families.0, &headers).unwrap();
        assert_eq!(response.headers()[CONTENT_TYPE], protobuf::CONTENT);
        let head = b"\x15\x0a\x01a\x12\x01b\x18\x01\x22\x0b\x12\x09\x09";
        assert_eq!(*response.body(), [&head[..], &2_f64.to_le_bytes()].concat());
    }
}
