//! The client port: gRPC services on top of [`MemberApi`], connection handling, limits and graceful
//! shutdown.
//!
//! ```text
//! accept ─► secure (TLS or not) ─► hyper ─► dispatch ─► call ─► methods ─► MemberApi
//!                                              └── not gRPC ─► handler::HttpHandler
//! ```
//!
//! [`accept`] distributes connections to threads. Each thread runs [`serve()`] in a member, or
//! [`relay()`] in a proxy. The `oxetcd-http` crate provides the [`handler`] for plain HTTP.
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

mod call;
mod call_metrics;
mod call_user;
mod cancellation;
mod clients;
mod concurrency;
mod conn_policy;
#[doc(hidden)]
pub mod decoders;
mod dispatch;
mod footprint;
mod frames;
mod grpc_health;
mod gzip;
pub mod handler;
mod header_log;
mod hpack;
mod inbound;
mod keepalive;
mod member_api;
pub mod memory;
mod messages;
mod methods;
mod owner;
mod recovery;
mod relay;
mod request_body;
mod response_body;
mod secure;
mod serve;
mod services;
mod slow_log;
mod spans;
mod streams;
mod unready;
mod usage;
mod watch_ledger;

pub use call_user::TokenUser;
pub use clients::ClientRegistry;
pub use dispatch::{bare_token, parse_grpc_timeout};
pub use footprint::watcher_footprint;
pub use gzip::deflate;
pub use member_api::{Caller, ChunkStream, MemberApi, ResponseReceiver, WatchOutput, WatchStream};
pub use memory::{Account, Charge};
pub use owner::Owner;
pub use oxetcd_net::ConnectionLimit;
pub use recovery::RecoveryApi;
pub use relay::{Relay, RelayFuture, RequestReader, relay};
pub use secure::{Security, TlsPolicy};
pub use serve::{Connection, Diagnostics, Limits, Listener, Protocols, accept, serve};
pub use slow_log::{range_text, txn_text};
pub use spans::{Attribute, CallTracer, Span, SpanOrigin};
pub use streams::{aborted_status, take_watch_backlog_progress};
pub use usage::{UsageApi, UsageRecorder};
