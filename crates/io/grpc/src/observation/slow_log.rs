//! Logs `request stats` for unary calls that exceed `--warning-unary-request-duration`, and for all
//! of them at debug level (Go etcd's `logUnaryRequestStats`). Requests are formatted as in Go
//! etcd's log: with keys, but without values or passwords.

use crate::observation::call_metrics::CallMetrics;
use crate::observation::usage::client_name;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::SlowRequest;
use api::wire;
use bytes::Bytes;
use member::Response;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The value that Go etcd logs for an unknown count or size.
const UNKNOWN: i64 = -1;

/// The data retained during a call for its `request stats` line. It holds only shared references,
/// to keep the call's future small.
#[derive(Default)]
pub(crate) struct LogRecord {
    remote: Option<Arc<SocketAddr>>,
    request: Bytes,
    summary: ResponseSummary,
}

/// The part of a response that is logged: a key count, whether a transaction succeeded, or nothing.
/// It is packed into one integer to keep the call's future small.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ResponseSummary(i64);

impl ResponseSummary {
    const NONE: ResponseSummary = ResponseSummary(i64::MIN);

    fn txn(succeeded: bool) -> ResponseSummary {
        ResponseSummary(i64::from(succeeded))
    }

    fn count(self) -> i64 {
        if self == ResponseSummary::NONE { 0 } else { self.0 }
    }
}

impl Default for ResponseSummary {
    fn default() -> ResponseSummary {
        ResponseSummary::NONE
    }
}

/// The request and response statistics of a `request stats` line.
#[derive(Debug, Default, PartialEq, Eq)]
struct RequestStats {
    request_count: i64,
    request_size: i64,
    response_count: i64,
    content: String,
}

impl LogRecord {
    pub fn new(remote: Option<Arc<SocketAddr>>) -> LogRecord {
        LogRecord { remote, ..LogRecord::default() }
    }

    pub fn set_request(&mut self, message: &Bytes) {
        self.request = message.clone();
    }

    pub fn set_response(&mut self, result: &Result<Response, api::Error>) {
        self.summary = match result {
            Ok(Response::Range(r)) => ResponseSummary(r.count),
            Ok(Response::LargeRange(r)) => ResponseSummary(r.without_pairs.count),
            Ok(Response::Put(_)) => ResponseSummary(0),
            Ok(Response::DeleteRange(r)) => ResponseSummary(r.deleted),
            Ok(Response::Txn(r)) => ResponseSummary::txn(r.succeeded),
            _ => ResponseSummary::NONE,
        };
    }

    /// Logs a completed call if it took longer than `slow` or debug logging is enabled. `bytes` is
    /// the response size, or `None` after an error. Returns a summary if the call was slow.
    pub fn log(
        &self,
        call_metrics: &CallMetrics,
        slow: Duration,
        bytes: Option<u64>,
    ) -> Option<SlowRequest> {
        let elapsed = call_metrics.recorder.elapsed();
        let is_slow = elapsed > slow;
        if !is_slow && !tracing::enabled!(tracing::Level::DEBUG) {
            return None;
        }

        let method = call_metrics.recorder.method().path();
        let stats = request_stats(&method, &self.request, self.summary);

        let user = call_metrics.user();
        self.write_line(&method, user, &stats, elapsed, bytes);
        if !is_slow {
            return None;
        }

        Some(SlowRequest {
            client: client_name(user.map(str::to_owned), self.remote.as_deref()),
            method: call_metrics.recorder.method().method.to_owned(),
            request: stats.content,
            duration_ms: elapsed.as_millis() as u64,
            age_ms: 0,
            sent_bytes: bytes.unwrap_or(0),
        })
    }

    /// Writes the `request stats` line of a call that took `elapsed` and sent `bytes`.
    fn write_line(
        &self,
        method: &str,
        user: Option<&str>,
        stats: &RequestStats,
        elapsed: Duration,
        bytes: Option<u64>,
    ) {
        let spent = gocompat::format_duration(elapsed);
        let start =
            jiff::Timestamp::now() - jiff::SignedDuration::try_from(elapsed).unwrap_or_default();
        let start = start.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();

        let remote = self
            .remote
            .as_ref()
            .map_or_else(|| "No remote client info.".to_owned(), |r| r.to_string());
        let sent = match (stats.request_size, bytes) {
            (UNKNOWN, _) => UNKNOWN,
            (_, bytes) => i64::try_from(bytes.unwrap_or(0)).unwrap_or(i64::MAX),
        };

        macro_rules! line {
            ($level:ident) => {
                tracing::$level!(
                    "start time" = start,
                    "time spent" = spent,
                    "remote" = remote,
                    "user" = user,
                    "response type" = method,
                    "request count" = stats.request_count,
                    "request size" = stats.request_size,
                    "response count" = stats.response_count,
                    "response size" = sent,
                    "request content" = stats.content,
                    "request stats"
                )
            };
        }

        // As in Go etcd, even slow calls are logged at debug level when that level is enabled.
        if tracing::enabled!(tracing::Level::DEBUG) { line!(debug) } else { line!(warn) }
    }
}

fn request_stats(method: &str, request: &Bytes, summary: ResponseSummary) -> RequestStats {
    let unknown = || RequestStats {
        request_count: UNKNOWN,
        request_size: UNKNOWN,
        response_count: UNKNOWN,
        content: String::new(),
    };

    if method == "/etcdserverpb.KV/Txn" {
        let Ok(txn) = wire::decode::<pb::TxnRequest>(request.clone()) else { return unknown() };
        return txn_stats(&txn, summary);
    }

    let Some(content) = format_request(method, request) else { return unknown() };
    RequestStats {
        request_count: i64::from(method.ends_with("Put")),
        request_size: i64::try_from(request.len()).unwrap_or(i64::MAX),
        response_count: summary.count(),
        content,
    }
}

/// Formats a Range, Put or DeleteRange request for the log. Returns `None` for other methods and
/// invalid requests.
fn format_request(method: &str, request: &Bytes) -> Option<String> {
    let text = match method {
        "/etcdserverpb.KV/Range" => {
            wire::decode::<pb::RangeRequest>(request.clone()).map(|r| range_text(&r))
        }
        "/etcdserverpb.KV/Put" => {
            wire::decode::<pb::PutRequest>(request.clone()).map(|r| put_text(&r))
        }
        "/etcdserverpb.KV/DeleteRange" => {
            wire::decode::<pb::DeleteRangeRequest>(request.clone()).map(|r| delete_text(&r))
        }
        _ => return None,
    };
    text.ok()
}

/// Returns the statistics of a transaction, counting only the branch that was executed.
fn txn_stats(r: &pb::TxnRequest, summary: ResponseSummary) -> RequestStats {
    if summary == ResponseSummary::NONE {
        return RequestStats::default();
    }

    let executed = if summary == ResponseSummary::txn(true) { &r.success } else { &r.failure };
    let bytes: usize = executed.iter().map(prost::Message::encoded_len).sum();

    let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    RequestStats {
        request_count: count(executed.len()),
        request_size: count(bytes),
        response_count: 0,
        content: txn_text(r),
    }
}

/// Builds a message in protobuf text format, omitting fields with default values.
#[derive(Default)]
struct ProtoText(String);

impl ProtoText {
    fn put(&mut self, name: &str, value: impl std::fmt::Display) {
        let space = if self.0.is_empty() { "" } else { " " };
        // Writing to a String can't fail.
        let _ = write!(self.0, "{space}{name}:{value}");
    }

    fn bytes(mut self, name: &str, value: &[u8]) -> ProtoText {
        if !value.is_empty() {
            self.put(name, format_args!("\"{}\"", escaped(value)));
        }
        self
    }

    fn number(mut self, name: &str, value: i64) -> ProtoText {
        if value != 0 {
            self.put(name, value);
        }
        self
    }

    fn flag(mut self, name: &str, value: bool) -> ProtoText {
        if value {
            self.put(name, true);
        }
        self
    }

    fn enum_value(mut self, name: &str, value: i32, variant: &str) -> ProtoText {
        if value != 0 {
            self.put(name, variant);
        }
        self
    }
}

/// Escapes bytes as the protobuf text format does.
fn escaped(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for byte in bytes {
        match byte {
            b'"' => out.push_str("\\\""),
            b'\\' => out.push_str("\\\\"),
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            0x20..=0x7e => out.push(char::from(*byte)),
            other => {
                // Writing to a String can't fail.
                let _ = write!(out, "\\{other:03o}");
            }
        }
    }

    out
}

/// Formats a Range request as in Go etcd's log.
pub fn range_text(r: &pb::RangeRequest) -> String {
    ProtoText::default()
        .bytes("key", &r.key)
        .bytes("range_end", &r.range_end)
        .number("limit", r.limit)
        .number("revision", r.revision)
        .enum_value("sort_order", r.sort_order, r.sort_order().as_str_name())
        .enum_value("sort_target", r.sort_target, r.sort_target().as_str_name())
        .flag("serializable", r.serializable)
        .flag("keys_only", r.keys_only)
        .flag("count_only", r.count_only)
        .number("min_mod_revision", r.min_mod_revision)
        .number("max_mod_revision", r.max_mod_revision)
        .number("min_create_revision", r.min_create_revision)
        .number("max_create_revision", r.max_create_revision)
        .0
}

/// Formats a Put request with the value's size in place of the value, which may be secret.
fn put_text(r: &pb::PutRequest) -> String {
    let size = i64::try_from(r.value.len()).unwrap_or(i64::MAX);
    ProtoText::default()
        .bytes("key", &r.key)
        .number("value_size", size)
        .number("lease", r.lease)
        .flag("prev_kv", r.prev_kv)
        .flag("ignore_value", r.ignore_value)
        .flag("ignore_lease", r.ignore_lease)
        .0
        + " "
}

fn delete_text(r: &pb::DeleteRangeRequest) -> String {
    ProtoText::default()
        .bytes("key", &r.key)
        .bytes("range_end", &r.range_end)
        .flag("prev_kv", r.prev_kv)
        .0
}

/// Formats a transaction as in Go etcd's log, without values.
pub fn txn_text(r: &pb::TxnRequest) -> String {
    let mut text = String::new();
    write_txn(r, &mut text);
    text
}

/// Appends the log text of transaction `r` to `out`. Nested transactions share the buffer, so that
/// their text is not copied at each level.
fn write_txn(r: &pb::TxnRequest, out: &mut String) {
    out.push_str("compare:<");
    out.push_str(&r.compare.iter().map(compare_text).collect::<Vec<_>>().join(" "));

    for (opening, ops) in [("> success:<", &r.success), ("> failure:<", &r.failure)] {
        out.push_str(opening);
        for (index, op) in ops.iter().enumerate() {
            if index > 0 {
                out.push(' ');
            }
            write_op(op, out);
        }
    }

    out.push('>');
}

fn compare_text(c: &pb::Compare) -> String {
    use pb::compare::TargetUnion;
    let text = ProtoText::default()
        .enum_value("result", c.result, c.result().as_str_name())
        .enum_value("target", c.target, c.target().as_str_name())
        .bytes("key", &c.key);

    let text = match &c.target_union {
        Some(TargetUnion::Value(value)) => {
            text.number("value_size", i64::try_from(value.len()).unwrap_or(i64::MAX))
        }
        Some(TargetUnion::Version(n)) => text.number("version", *n),
        Some(TargetUnion::CreateRevision(n)) => text.number("create_revision", *n),
        Some(TargetUnion::ModRevision(n)) => text.number("mod_revision", *n),
        Some(TargetUnion::Lease(n)) => text.number("lease", *n),
        None => text,
    };

    text.bytes("range_end", &c.range_end).0
}

fn write_op(op: &pb::RequestOp, out: &mut String) {
    use pb::request_op::Request;
    match &op.request {
        Some(Request::RequestRange(r)) => {
            out.push_str(&format!("request_range:<{}>", range_text(r)))
        }
        Some(Request::RequestPut(r)) => out.push_str(&format!("request_put:<{}>", put_text(r))),
        Some(Request::RequestDeleteRange(r)) => {
            out.push_str(&format!("request_delete_range:<{}>", delete_text(r)))
        }
        Some(Request::RequestTxn(r)) => {
            out.push_str("request_txn:<");
            write_txn(r, out);
            out.push('>');
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    #[test]
    fn request_text_matches_go_and_omits_values() {
        let put = pb::PutRequest {
            key: "a".into(),
            value: "secret".into(),
            lease: 7,
            ..Default::default()
        };
        assert_eq!(put_text(&put), "key:\"a\" value_size:6 lease:7 ");

        let range = pb::RangeRequest {
            key: "\"\u{1}".into(),
            limit: 2,
            keys_only: true,
            ..Default::default()
        };
        assert_eq!(range_text(&range), "key:\"\\\"\\001\" limit:2 keys_only:true");

        let compare = pb::Compare {
            key: "k".into(),
            target: pb::compare::CompareTarget::Value as i32,
            target_union: Some(pb::compare::TargetUnion::Value("secret".into())),
            ..Default::default()
        };
        let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let txn = pb::TxnRequest { compare: vec![compare], success: vec![op], failure: Vec::new() };
        let text = "compare:<target:VALUE key:\"k\" value_size:6> success:<request_put:<key:\"a\" \
                    value_size:6 lease:7 >> failure:<>";
        assert_eq!(txn_text(&txn), text);

        let stats = request_stats(
            "/etcdserverpb.KV/Txn",
            &txn.encode_to_vec().into(),
            ResponseSummary::txn(true),
        );
        assert_eq!(
            (stats.request_count, stats.response_count, stats.content.as_str()),
            (1, 0, text)
        );
    }

    #[test]
    fn stats_cover_only_kv_requests() {
        let password = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        let stats = request_stats(
            "/etcdserverpb.Auth/Authenticate",
            &password.encode_to_vec().into(),
            ResponseSummary::NONE,
        );
        assert_eq!(
            stats,
            RequestStats {
                request_count: -1,
                request_size: -1,
                response_count: -1,
                content: String::new()
            }
        );

        let range =
            Bytes::from(pb::RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec());
        let stats = request_stats("/etcdserverpb.KV/Range", &range, ResponseSummary(5));
        assert_eq!(
            stats,
            RequestStats {
                request_count: 0,
                request_size: 3,
                response_count: 5,
                content: "key:\"a\"".into()
            }
        );
    }
}
