//! Logs `apply request took too long` for requests slower than `--warning-apply-duration` (etcd
//! `txn.WarnOfExpensive…`).

use super::request_steps;
use api::LogIndex;
use member::{Request, Response};
use std::time::{Duration, Instant};
use tracing::warn;

/// Logs a warning if a read was slow to execute, and a trace if it was slow including its time in
/// the queue.
pub fn log_read(
    request: &Request,
    outcome: Result<&Response, String>,
    (received, started): (Option<Instant>, Instant),
    threshold: Duration,
) {
    let took = started.elapsed();
    if let Some(received) = received {
        request_steps::log_read(request, outcome.as_ref().ok().copied(), received, started);
    }

    if took <= threshold {
        return;
    }

    let (prefix, text) = match request {
        Request::Range(r) => ("read-only range ", grpc::range_text(r)),
        Request::Txn(r) => ("read-only txn ", grpc::txn_text(r)),
        _ => return,
    };
    let response = match outcome {
        Ok(response) => response_summary(response),
        Err(_) => String::new(),
    };

    warn_slow(prefix, &text, &response, outcome.err(), took, threshold);
    metrics::SLOW_APPLY.inc();
}

/// Logs a slow batch of `count` entries that ends at `index`. `per_entry` is their average apply
/// time.
pub fn log_entries(count: u64, index: LogIndex, per_entry: Duration, threshold: Duration) {
    let first = (index + 1).saturating_sub(count);
    let text = if count == 1 {
        format!("entry {index}")
    } else {
        format!("entries {first} to {index} (average per entry)")
    };

    warn_slow("", &text, "", None, per_entry, threshold);
    metrics::SLOW_APPLY.add(count);
}

fn warn_slow(
    prefix: &str,
    request: &str,
    response: &str,
    error: Option<String>,
    took: Duration,
    threshold: Duration,
) {
    let took = gocompat::format_duration(took);
    let threshold = gocompat::format_duration(threshold);
    let text = "apply request took too long";

    match error {
        None => warn!(took, "expected-duration" = threshold, prefix, request, response, "{text}"),
        Some(error) => {
            warn!(took, "expected-duration" = threshold, prefix, request, response, error, "{text}")
        }
    }
}

fn response_summary(response: &Response) -> String {
    use prost::Message as _;

    match response {
        Response::Range(range) => {
            format!("range_response_count:{} size:{}", range.kvs.len(), range.encoded_len())
        }
        Response::LargeRange(range) => {
            let rest_bytes = range.rest.as_ref().map_or(0, store::RangeCursor::bytes_left);
            format!("range_response_count:{} size:{}", range.pairs, range.first.len() + rest_bytes)
        }
        Response::Txn(txn) => {
            format!("responses:{} size:{}", txn.responses.len(), txn.encoded_len())
        }
        _ => String::new(),
    }
}
