//! Logs `apply request took too long` for requests slower than `--warning-apply-duration` (etcd `txn.WarnOfExpensive…`).

use super::trace;
use rpc::metrics;
use server::{Request, Response};
use std::time::{Duration, Instant};
use tracing::warn;

/// Logs a warning if a read was slow to execute, and a trace if it was slow including its time in the queue.
pub fn read(
    request: &Request,
    outcome: Result<&Response, String>,
    (asked, begun): (Option<Instant>, Instant),
    slow: Duration,
) {
    let took = begun.elapsed();
    if let Some(asked) = asked {
        trace::read(request, outcome.as_ref().ok().copied(), asked, begun);
    }
    if took <= slow {
        return;
    }
    let (prefix, text) = match request {
        Request::Range(r) => ("read-only range ", rpc::range_text(r)),
        Request::Txn(r) => ("read-only txn ", rpc::txn_text(r)),
        _ => return,
    };
    let response = outcome.as_ref().map_or_else(|_| String::new(), |response| found(response));
    tell(prefix, &text, &response, outcome.err(), took, slow);
    metrics::SLOW_APPLY.inc();
}

/// Logs a slow batch of `count` entries that ends at `index`. `per_entry` is their average apply time.
pub fn entries(count: u64, index: u64, each: Duration, slow: Duration) {
    let first = (index + 1).saturating_sub(count);
    let text = if count == 1 { format!("entry {index}") } else { format!("entries {first} to {index} (average per entry)") };
    tell("", &text, "", None, each, slow);
    metrics::SLOW_APPLY.add(count);
}

fn tell(prefix: &str, request: &str, response: &str, error: Option<String>, took: Duration, slow: Duration) {
    let (took, slow) = (go::format_duration(took), go::format_duration(slow));
    let text = "apply request took too long";
    match error {
        None => warn!(took, "expected-duration" = slow, prefix, request, response, "{text}"),
        Some(error) => warn!(took, "expected-duration" = slow, prefix, request, response, error, "{text}"),
    }
}

fn found(response: &Response) -> String {
    use prost::Message as _;
    match response {
        Response::Range(r) => format!("range_response_count:{} size:{}", r.kvs.len(), r.encoded_len()),
        Response::LargeRange(r) => format!("range_response_count:{} size:{}", r.pairs(), r.bytes_left()),
        Response::Txn(r) => format!("responses:{} size:{}", r.responses.len(), r.encoded_len()),
        _ => String::new(),
    }
}
