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
mod peers;
mod process;
mod protobuf;
mod shards;
mod stats;
mod table;

pub use calls::{
    CallRecorder, MethodLabels, RequestMeter, count_client_version, measure_latencies, methods,
};
pub use go::memstats;
pub use instrument::{Counter, Gauge, Histogram, Labeled};
pub use peers::{Distribution, PeerMetrics};
#[doc(hidden)]
pub use process::parses_proc_file;
pub use stats::{KeyFileStats, MemberStats, Progress, RaftStats};
pub use table::*;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response};
use instrument::{Instrument, counter_metric, gauge_metric};
use prometheus::TextEncoder;
use prometheus::proto::{Metric, MetricFamily, MetricType};
use std::io::Write as _;

const CONTENT: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8; escaping=underscores");

/// Number of scrapes currently being served.
static IN_FLIGHT: Gauge = Gauge::new();
static SCRAPES: Counter = Counter::new();
static SCRAPES_FAILED: Counter = Counter::new();

/// The metric families collected for one scrape.
#[derive(Default)]
pub(crate) struct Families(Vec<MetricFamily>);

impl Families {
    pub fn add(&mut self, name: &str, help: &str, kind: MetricType, mut metrics: Vec<Metric>) {
        // As in Go, a family without any series is omitted.
        if metrics.is_empty() {
            return;
        }
        // Go sorts labels by name, and scripts match whole series as text.
        for metric in &mut metrics {
            metric.mut_label().sort_unstable_by(|a, b| a.name().cmp(b.name()));
        }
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
    IN_FLIGHT.add(1);
    let result = encode(&collect(member), headers);
    IN_FLIGHT.add(-1);
    result.inspect(|_| SCRAPES.inc()).inspect_err(|_| SCRAPES_FAILED.inc())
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
    families.gauge(
        "promhttp_metric_handler_requests_in_flight",
        "Current number of scrapes being served.",
        IN_FLIGHT.read() as f64,
    );
    let scrapes = [("200", &SCRAPES), ("500", &SCRAPES_FAILED), ("503", &Counter::new())];
    let scrapes =
        scrapes.iter().map(|(code, count)| counter_metric(&[("code", *code)], count.read() as f64));
    let help = "Total number of scrapes by HTTP status code.";
    families.add(
        "promhttp_metric_handler_requests_total",
        help,
        MetricType::COUNTER,
        scrapes.collect(),
    );
    families.0.sort_by(|a, b| a.name().cmp(b.name()));
    families.0
}

/// Builds the response in the format and with the compression that `headers` ask for.
fn encode(families: &[MetricFamily], headers: &HeaderMap) -> Result<Response<Bytes>, String> {
    let (content_type, page) = match protobuf::is_preferred(headers) {
        true => (protobuf::CONTENT, protobuf::encode(families)),
        false => (
            CONTENT,
            TextEncoder::new().encode_to_string(families).map_err(|e| e.to_string())?.into_bytes(),
        ),
    };
    let accepted =
        headers.get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let gzip = accepted
        .split(',')
        .any(|given| given.split(';').next().is_some_and(|name| name.trim() == "gzip"));
    let body = match gzip {
        true => {
            let mut zip = GzEncoder::new(Vec::new(), Compression::fast());
            zip.write_all(&page).and_then(|()| zip.finish()).map_err(|e| e.to_string())?
        }
        false => page,
    };
    let mut response = Response::new(Bytes::from(body));
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    if gzip {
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
        let times = Distribution { counts: vec![1], ..Distribution::default() };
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
            snapshot_send_time: times.clone(),
            snapshot_received: 1,
            snapshot_receive_failures: 1,
            snapshot_receiving: 1,
            snapshot_receive_time: times.clone(),
            round_trip_time: times.clone(),
        };
        let member = MemberStats { peers: vec![peer], ..MemberStats::default() };
        let page = scrape(Some(&member), &HeaderMap::new()).unwrap().into_body();
        let page = String::from_utf8_lossy(&page);
        for expected in include_str!("../testdata/help.txt").lines() {
            assert!(page.lines().any(|line| line == expected), "missing: {expected}");
        }
    }
}
