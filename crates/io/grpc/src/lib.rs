//! Network layer of the server: gRPC services on top of [`MemberApi`], connection handling, limits
//! and graceful shutdown.
//!
//! ```text
//! accept ─► secure (TLS or not) ─► hyper (h2 or HTTP/1) ─► dispatch ─► interceptor rules ─► call ─► methods ─► MemberApi
//!                                       └── HTTP: plain ─► /version, /health …, gateway ─► the same calls from JSON
//! ```
//!
//! This crate implements gRPC message framing itself (`messages`, `response_body`). Requests are
//! decoded in place, a response is a single buffer, and the future of a call is small. Generated
//! stubs cost several times as much per call, mostly because they move large futures.
//!
//! # Invariants
//!
//! * A connection and its streams stay on the runtime that accepted it.
//! * Status codes and error messages are identical to those of Go etcd and grpc-go, because clients
//!   match on them.

mod budget;
mod call;
mod cancellation;
mod concurrency;
mod conn_policy;
mod debug;
#[doc(hidden)]
pub mod decoders;
mod dispatch;
mod footprint;
mod frames;
mod gateway;
mod grpc_health;
mod gzip;
mod health;
mod hpack;
mod inbound;
mod keepalive;
mod member_api;
mod messages;
mod methods;
pub mod metrics;
pub mod peer;
mod plain;
mod redact;
mod relay;
mod response_body;
mod responses;
mod secure;
mod serve;
mod services;
mod slow_log;
mod spans;
mod streams;
mod throttle;
mod watch_ledger;

pub use budget::{Account, Charge, Owner};
pub use debug::profiles;
pub use dispatch::{bare_token, parse_grpc_timeout};
pub use footprint::watcher_footprint;
pub use member_api::{Caller, ChunkStream, MemberApi, ResponseReceiver, WatchOutput, WatchStream};
pub use plain::{HttpConfig, Protocols};
pub use redact::{command_line, redact_flag_value};
pub use relay::{Metered, Relay, RelayFuture, relay};
pub use responses::{StreamStep, Unsent};
pub use secure::{Security, TlsPolicy};
pub use serve::{Connection, ConnectionLimit, Limits, Listener, accept, serve};
pub use slow_log::{range_text, txn_text};
pub use spans::{Attribute, CallTracer, Span, SpanOrigin};
