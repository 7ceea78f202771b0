//! Network layer of the server: gRPC services on top of [`MemberApi`], connection handling, limits and graceful shutdown.
//!
//! ```text
//! accept ─► secure (TLS or not) ─► hyper (h2 or HTTP/1) ─► dispatch ─► interceptor rules ─► call ─► methods ─► MemberApi
//!                                       └── HTTP: plain ─► /version, /health …, gateway ─► the same calls from JSON
//! ```
//!
//! This crate implements gRPC message framing itself (`messages`, `response_body`). Requests are decoded in place, a response is a single buffer, and the future of a call is small. Generated stubs cost several times as much per call, mostly because they move large futures.
//!
//! # Invariants
//!
//! * A connection and its streams stay on the runtime that accepted it.
//! * Status codes and error messages are identical to those of Go etcd and grpc-go, because clients match on them.

mod response_body;
mod member_api;
mod budget;
mod call;
mod concurrency;
mod throttle;
mod debug;
#[doc(hidden)]
pub mod decoders;
mod dispatch;
mod cancellation;
mod footprint;
mod frames;
mod gateway;
mod grpc_health;
mod gzip;
mod health;
mod hpack;
mod inbound;
mod keepalive;
mod messages;
mod methods;
pub mod metrics;
pub mod peer;
mod plain;
mod conn_policy;
mod relay;
mod responses;
mod redact;
mod secure;
mod serve;
mod services;
mod slow_log;
mod spans;
mod streams;
mod watch_ledger;

pub use member_api::{ResponseReceiver, Caller, MemberApi, ChunkStream, WatchOutput, WatchStream};
pub use budget::{Account, Charge, Owner};
pub use debug::profiles;
pub use dispatch::{bare_token, parse_grpc_timeout};
pub use footprint::watcher_footprint;
pub use plain::{Protocols, HttpConfig};
pub use relay::{RelayFuture, Metered, Relay, relay};
pub use responses::{StreamStep, Unsent};
pub use redact::{command_line, redact_flag_value};
pub use secure::{TlsPolicy, Security};
pub use serve::{Connection, Limits, Listener, ConnectionLimit, accept, serve};
pub use slow_log::{range_text, txn_text};
pub use spans::{Attribute, SpanOrigin, Span, CallTracer};
