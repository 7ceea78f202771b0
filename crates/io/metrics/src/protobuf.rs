//! Content negotiation for Prometheus' length-delimited protobuf exposition format.

use http::header::ACCEPT;
use http::{HeaderMap, HeaderValue};

pub(crate) const CONTENT: HeaderValue = HeaderValue::from_static(
    "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; \
     encoding=delimited; escaping=underscores",
);

/// Returns whether `Accept` ranks this format above the text format, as Go's `expfmt.Negotiate`
/// does.
pub(crate) fn is_preferred(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();

    // Among the supported formats, the first one with the highest quality wins.
    let mut best: Option<(f32, bool)> = None;
    for clause in accept.split(',') {
        let parameter = |name| {
            let mut parameters =
                clause.split(';').filter_map(|parameter| parameter.split_once('='));
            parameters.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
        };

        let media_type = clause.split(';').next().unwrap_or_default().trim();
        let is_protobuf = match (media_type, parameter("proto"), parameter("encoding")) {
            (
                "application/vnd.google.protobuf",
                Some("io.prometheus.client.MetricFamily"),
                Some("delimited"),
            ) => true,
            ("text/plain", ..) if matches!(parameter("version"), None | Some("0.0.4")) => false,
            _ => continue,
        };

        let quality = parameter("q").map_or(1.0, |quality| quality.parse().unwrap_or(0.0));
        if best.is_none_or(|(best_quality, _)| quality > best_quality) {
            best = Some((quality, is_protobuf));
        }
    }

    best.is_some_and(|(_, is_protobuf)| is_protobuf)
}
