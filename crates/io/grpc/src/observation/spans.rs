//! Distributed tracing spans for gRPC calls. The `etcd` crate provides the OpenTelemetry exporter.
//!
//! Each sampled call has a span. Key-value, lease and watch requests add child spans with the names
//! and attributes of Go etcd (`etcdserver/v3_server.go`, `v3rpc/watch.go`). Spans contain keys, but
//! never values, passwords or tokens.

use crate::accounting::memory::{Account, Charge};
use Attribute::{Bool, Int};
use api::pb::etcdserverpb as pb;
use member::Request;
use pb::request_op::Request as Op;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use tonic::Code;

/// Maximum bytes of a key in an attribute. It keeps a batch of 512 spans below a collector's
/// default limit of 4 MiB.
const KEY_MAX: usize = 2048;
/// Approximate bytes of an open span with two keys of [`KEY_MAX`] bytes.
const SPAN_COST: usize = 1024 + 2 * KEY_MAX;

/// The connection and trace context with which a call's span starts.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpanOrigin<'a> {
    /// The address that the client connected to.
    pub server: Option<SocketAddr>,
    /// The W3C `traceparent` header, which identifies the trace that the call belongs to.
    pub traceparent: Option<&'a str>,
    pub tracestate: Option<&'a str>,
}

/// Creates tracing spans for gRPC calls.
pub trait CallTracer: Debug + Send + Sync {
    /// Starts the span of a call. Returns `None` if the call is not sampled.
    fn begin(
        &self,
        service: &'static str,
        method: &'static str,
        origin: &SpanOrigin<'_>,
    ) -> Option<Arc<dyn Span>>;
}

/// An open span. It ends when it is dropped, at the latest.
pub trait Span: Debug + Send + Sync {
    /// Starts a child span.
    fn child(&self, name: &'static str) -> Box<dyn Span>;
    /// Adds an attribute.
    fn set(&self, name: &'static str, value: Attribute);
    /// Adds an `exception` event.
    fn record_error(&self, message: &str);
    /// Ends the span of a call with the call's gRPC status.
    fn end(&self, code: Code, message: &str);
}

impl PartialEq for dyn Span {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

impl Eq for dyn Span {}

/// The value of a span's attribute.
#[derive(Debug)]
pub enum Attribute {
    Text(String),
    Int(i64),
    Bool(bool),
}

fn text(bytes: &[u8]) -> Attribute {
    let truncated = &bytes[..bytes.len().min(KEY_MAX)];
    Attribute::Text(String::from_utf8_lossy(truncated).into_owned())
}

fn child<const N: usize>(
    parent: &dyn Span,
    name: &'static str,
    attributes: [(&'static str, Attribute); N],
) -> Box<dyn Span> {
    let span = parent.child(name);
    for (name, value) in attributes {
        span.set(name, value);
    }
    span
}

/// Starts the child span of `request`, if Go etcd has one for its type.
pub(crate) fn request_span(parent: &dyn Span, request: &Request) -> Option<Box<dyn Span>> {
    Some(match request {
        Request::Range(r) => {
            let span = range_span(parent, "range", r);
            span.set("keys_only", Bool(r.keys_only));
            span
        }
        Request::Put(r) => child(parent, "put", [("key", text(&r.key))]),
        Request::DeleteRange(r) => child(
            parent,
            "delete_range",
            [("range_begin", text(&r.key)), ("range_end", text(&r.range_end))],
        ),
        Request::Txn(r) => txn_span(parent, r),
        Request::Compact(r) => {
            child(parent, "compact", [("is_physical", Bool(r.physical)), ("rev", Int(r.revision))])
        }
        // The lease ID attribute is added from the response, because the member may choose the ID.
        Request::LeaseGrant(r) => child(parent, "lease_grant", [("ttl", Int(r.ttl))]),
        Request::LeaseRevoke(r) => child(parent, "lease_revoke", [("id", Int(r.id))]),
        Request::LeaseKeepAlive(r) => child(parent, "lease_renew", [("id", Int(r.id))]),
        _ => return None,
    })
}

/// Starts a span with the attributes that Range and RangeStream share.
pub(crate) fn range_span(
    parent: &dyn Span,
    name: &'static str,
    r: &pb::RangeRequest,
) -> Box<dyn Span> {
    let attributes = [
        ("range_begin", text(&r.key)),
        ("range_end", text(&r.range_end)),
        ("rev", Int(r.revision)),
        ("limit", Int(r.limit)),
        ("count_only", Bool(r.count_only)),
    ];
    child(parent, name, attributes)
}

fn txn_span(parent: &dyn Span, r: &pb::TxnRequest) -> Box<dyn Span> {
    let ops = || {
        r.success.iter().filter_map(|op| op.request.as_ref()).map(|op| match op {
            Op::RequestPut(put) => ("put", &put.key[..], Some(put.lease)),
            Op::RequestRange(range) => ("range", &range.key[..], None),
            Op::RequestDeleteRange(delete) => ("delete_range", &delete.key[..], None),
            Op::RequestTxn(_) => ("txn", &[][..], None),
        })
    };

    let compare_key = r.compare.iter().map(|compare| &compare.key[..]).find(|key| !key.is_empty());
    let success_key = ops().map(|(_, key, _)| key).find(|key| !key.is_empty());
    let success_type = ops().next().map_or("", |(kind, ..)| kind);
    let success_lease = ops().find_map(|(.., lease)| lease).unwrap_or(-1);

    let attributes = [
        ("compare_first_key", text(compare_key.unwrap_or_default())),
        ("success_first_key", text(success_key.unwrap_or_default())),
        ("success_first_type", text(success_type.as_bytes())),
        ("success_first_lease", Int(success_lease)),
        ("compare_len", Int(r.compare.len() as i64)),
        ("success_len", Int(r.success.len() as i64)),
        ("failure_len", Int(r.failure.len() as i64)),
        ("read_only", Bool(store::validate::is_read_only(r))),
    ];
    child(parent, "txn", attributes)
}

/// The spans of a sampled Watch stream. Each lasts from a watcher's create request until its
/// cancellation.
#[derive(Debug)]
pub(crate) struct WatchSpans {
    parent: Arc<dyn Span>,
    account: Account,
    /// Create requests without a response yet. The member responds to them in order.
    creating: VecDeque<WatcherSpan>,
    by_id: BTreeMap<i64, WatcherSpan>,
}

/// The span of a watcher and its memory charge, or `None` if the memory budget was exhausted.
type WatcherSpan = Option<(Box<dyn Span>, Charge)>;

impl WatchSpans {
    pub fn new(parent: Arc<dyn Span>, account: Account) -> WatchSpans {
        WatchSpans { parent, account, creating: VecDeque::new(), by_id: BTreeMap::new() }
    }

    /// Starts a span if `request` creates a watcher.
    pub fn on_request(&mut self, request: &pb::WatchRequest) {
        let Some(pb::watch_request::RequestUnion::CreateRequest(r)) = &request.request_union else {
            return;
        };

        // Normalize the range as Go etcd does for its span: an empty key becomes `\0`, and a range
        // end of `\0` becomes empty.
        let attributes = [
            ("key", text(if r.key.is_empty() { b"\0" } else { &r.key })),
            ("range_end", text(if r.range_end == "\0" { b"" } else { &r.range_end })),
            ("start_rev", Int(r.start_revision)),
            ("progress_notify", Bool(r.progress_notify)),
            ("prev_kv", Bool(r.prev_kv)),
            ("fragment", Bool(r.fragment)),
        ];

        let span = match self.account.charge(SPAN_COST) {
            Ok(charge) => Some((child(&*self.parent, "watch", attributes), charge)),
            Err(_) => None,
        };
        self.creating.push_back(span);
    }

    /// Ends the span of a watcher that was refused or canceled.
    pub fn on_response(&mut self, response: &pb::WatchResponse) {
        if response.created {
            let span = self.creating.pop_front().flatten();
            if !response.canceled {
                self.by_id.insert(response.watch_id, span);
            }
        } else if response.canceled {
            self.by_id.remove(&response.watch_id);
        }
    }
}
