//! Prometheus' length-delimited protobuf exposition format. Field numbers are those of
//! `io/prometheus/client/metrics.proto`.
//!
//! The `prometheus` crate has such an encoder too, but it depends on a second protobuf runtime.

use http::header::ACCEPT;
use http::{HeaderMap, HeaderValue};
use prometheus::proto::{Metric, MetricFamily, MetricType};
use prost::encoding::{bytes, double, encode_varint, string, uint64};

pub(crate) const CONTENT: HeaderValue = HeaderValue::from_static(
    "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; \
     encoding=delimited; escaping=underscores",
);

/// Returns whether `Accept` ranks this format above the text format, as Go's `expfmt.Negotiate`
/// does.
pub(crate) fn is_preferred(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let supported = accept.split(',').filter_map(|clause| {
        let parameter = |name| {
            let mut parameters =
                clause.split(';').filter_map(|parameter| parameter.split_once('='));
            parameters.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
        };
        let is_protobuf =
            match (clause.split(';').next()?.trim(), parameter("proto"), parameter("encoding")) {
                (
                    "application/vnd.google.protobuf",
                    Some("io.prometheus.client.MetricFamily"),
                    Some("delimited"),
                ) => true,
                ("text/plain", ..) if matches!(parameter("version"), None | Some("0.0.4")) => false,
                _ => return None,
            };
        Some((parameter("q").map_or(1.0_f32, |q| q.parse().unwrap_or(0.0)), is_protobuf))
    });
    supported
        .reduce(|best, next| if next.0 > best.0 { next } else { best })
        .is_some_and(|(_, is_protobuf)| is_protobuf)
}

/// Encodes each family, preceded by its length.
pub(crate) fn encode(families: &[MetricFamily]) -> Vec<u8> {
    let (mut out, mut message) = (Vec::new(), Vec::new());
    for family in families {
        string::encode(1, &family.name().to_owned(), &mut message);
        string::encode(2, &family.help().to_owned(), &mut message);
        uint64::encode(3, &(family.get_field_type() as u64), &mut message);
        for metric in family.get_metric() {
            nested(4, &mut message, |out| encode_metric(family.get_field_type(), metric, out));
        }
        encode_varint(message.len() as u64, &mut out);
        out.append(&mut message);
    }
    out
}

fn encode_metric(kind: MetricType, metric: &Metric, out: &mut Vec<u8>) {
    for label in metric.get_label() {
        nested(1, out, |out| {
            string::encode(1, &label.name().to_owned(), out);
            string::encode(2, &label.value().to_owned(), out);
        });
    }
    match kind {
        MetricType::GAUGE => {
            nested(2, out, |out| double::encode(1, &metric.get_gauge().get_value(), out))
        }
        MetricType::COUNTER => {
            nested(3, out, |out| double::encode(1, &metric.get_counter().get_value(), out))
        }
        MetricType::SUMMARY => nested(4, out, |out| {
            let summary = metric.get_summary();
            uint64::encode(1, &summary.sample_count(), out);
            double::encode(2, &summary.sample_sum(), out);
            for quantile in summary.get_quantile() {
                nested(3, out, |out| {
                    double::encode(1, &quantile.quantile(), out);
                    double::encode(2, &quantile.value(), out);
                });
            }
        }),
        MetricType::HISTOGRAM => nested(7, out, |out| {
            let histogram = metric.get_histogram();
            uint64::encode(1, &histogram.get_sample_count(), out);
            double::encode(2, &histogram.get_sample_sum(), out);
            for bucket in histogram.get_bucket() {
                nested(3, out, |out| {
                    uint64::encode(1, &bucket.cumulative_count(), out);
                    double::encode(2, &bucket.upper_bound(), out);
                });
            }
        }),
        MetricType::UNTYPED => unreachable!("every metric has a type"),
    }
}

/// Appends the message that `write` produces as field number `field`.
fn nested(field: u32, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let mut message = Vec::new();
    write(&mut message);
    bytes::encode(field, &message, out);
}
