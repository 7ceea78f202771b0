//! Logs a `trace` line with per-step timings for each KV request that takes over 100 ms. As in Go
//! etcd's `traceutil`, only steps that took a significant share of the time are listed.

use crate::logging::{self, Level, LogRecord};
use member::{Request, Response};
use serde_json::Value;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Requests that take longer than this are traced (etcd `traceThreshold`).
const TRACE_THRESHOLD: Duration = Duration::from_millis(100);
const READ_INDEX_STEP: &str = "agreement among raft nodes before linearized reading";

/// Counter that assigns trace IDs.
static NEXT_TRACE_ID: AtomicU32 = AtomicU32::new(0);

fn should_trace(received: Instant, ended: Instant) -> bool {
    ended.saturating_duration_since(received) > TRACE_THRESHOLD && logging::enabled(Level::Info)
}

/// Logs a trace if a read was slow. `received` is when the request arrived, and `started` is when
/// its execution began.
pub fn log_read(
    request: &Request,
    response: Option<&Response>,
    received: Instant,
    started: Instant,
) {
    let ended = Instant::now();
    if !should_trace(received, ended) {
        return;
    }

    let (operation, is_serializable, mut detail) = match request {
        Request::Range(range) => {
            let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
            let begin = text(&range.key);
            let end = text(&range.range_end);
            ("range", range.serializable, format!("range_begin:{begin}; range_end:{end}; "))
        }
        Request::Txn(_) => ("transaction", false, "read_only:true; ".to_owned()),
        _ => return,
    };

    let pairs = match response {
        Some(Response::Range(r)) => Some(r.kvs.len()),
        Some(Response::LargeRange(r)) => Some(r.pairs),
        _ => None,
    };
    if let Some(pairs) = pairs {
        // Writing to a String can't fail.
        let _ = write!(detail, "response_count:{pairs}; ");
    }
    if let Some(response) = response {
        detail += &revision(response);
    }

    let first_step = if is_serializable { "waiting for a thread" } else { READ_INDEX_STEP };
    log_trace(operation, &detail, received, &[(first_step, started), ("range keys", ended)]);
}

/// Logs a trace if a write was slow.
pub fn log_write(response: &Response, received: Instant, ended: Instant) {
    if !should_trace(received, ended) {
        return;
    }

    let operation = match response {
        Response::Put(_) => "put",
        Response::DeleteRange(_) => "delete_range",
        Response::Txn(_) => "transaction",
        Response::Compact(_) => "compact",
        _ => return,
    };

    log_trace(operation, &revision(response), received, &[("process raft request", ended)]);
}

fn revision(response: &Response) -> String {
    let header = match response {
        Response::Range(r) => &r.header,
        Response::LargeRange(r) => &r.without_pairs.header,
        Response::Put(r) => &r.header,
        Response::DeleteRange(r) => &r.header,
        Response::Txn(r) => &r.header,
        Response::Compact(r) => &r.header,
        _ => &None,
    };

    let Some(header) = header else { return String::new() };
    format!("response_revision:{}; ", header.revision)
}

/// Formats the steps of a request that took longer than `TRACE_THRESHOLD / (steps.len() + 1)`. Each
/// step is given as its name and end time.
fn long_steps(started: Instant, steps: &[(&str, Instant)]) -> Vec<String> {
    let share = TRACE_THRESHOLD / u32::try_from(steps.len() + 1).unwrap_or(u32::MAX);

    let mut before = started;
    let mut long = Vec::new();
    for (name, until) in steps {
        let took = until.saturating_duration_since(before);
        before = *until;
        if took > share {
            long.push(format!("'{name}'  (duration: {})", gocompat::format_duration(took)));
        }
    }
    long
}

fn log_trace(operation: &str, detail: &str, started: Instant, steps: &[(&str, Instant)]) {
    let now = logging::now();
    let took = started.elapsed();
    let start = now.saturating_sub(jiff::SignedDuration::try_from(took).unwrap_or_default());
    let steps = long_steps(started, steps);

    LogRecord::new(Level::Info, "trace")
        .with("trace_id", NEXT_TRACE_ID.fetch_add(1, Ordering::Relaxed))
        .with_str("operation", operation)
        .with_str("detail", &format!("{{{detail}}}"))
        .with_str("duration", &gocompat::format_duration(took))
        .with_str("start", &logging::timestamp(&start))
        .with_str("end", &logging::timestamp(&now))
        .with("step_count", steps.len())
        .with("steps", Value::from(steps))
        .log();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_significant_steps_are_listed() {
        let started = Instant::now();
        let after = |ms| started + Duration::from_millis(ms);
        let steps = [("first", after(120)), ("short", after(130)), ("last", after(200))];
        assert_eq!(
            long_steps(started, &steps),
            ["'first'  (duration: 120ms)", "'last'  (duration: 70ms)"]
        );
    }
}
