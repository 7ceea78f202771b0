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
        let Some(is_protobuf) = names_protobuf(clause) else { continue };

        let quality = parameter(clause, "q").map_or(1.0, |quality| quality.parse().unwrap_or(0.0));
        if best.is_none_or(|(best_quality, _)| quality > best_quality) {
            best = Some((quality, is_protobuf));
        }
    }

    best.is_some_and(|(_, is_protobuf)| is_protobuf)
}

/// Returns whether a clause of `Accept` names this format rather than the text format, or `None` if
/// it names neither.
fn names_protobuf(clause: &str) -> Option<bool> {
    let media_type = clause.split(';').next().unwrap_or_default().trim();
    match (media_type, parameter(clause, "proto"), parameter(clause, "encoding")) {
        (
            "application/vnd.google.protobuf",
            Some("io.prometheus.client.MetricFamily"),
            Some("delimited"),
        ) => Some(true),
        ("text/plain", ..) if matches!(parameter(clause, "version"), None | Some("0.0.4")) => {
            Some(false)
        }
        _ => None,
    }
}

/// Returns the value of the parameter `name` in a clause of `Accept`.
fn parameter<'a>(clause: &'a str, name: &str) -> Option<&'a str> {
    let mut parameters = clause.split(';').filter_map(|parameter| parameter.split_once('='));
    parameters.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
}
