//! The client port: gRPC services on top of [`MemberApi`], connection handling, limits and graceful
//! shutdown.
//!
//! A request passes through these modules from the top down, and so do imports.
//!
//! | module | job |
//! |---|---|
//! | `connection` | accepts a socket, secures it, and runs hyper on it |
//! | `http2` | adapts the connection's frames to the h2 crate |
//! | `call` | routes and admits one request, and drives it to its response |
//! | `services` | the table of methods, and their handlers |
//! | `messages` | reads request messages, and encodes response bodies |
//! | `member_api` | the interface to the local member |
//! | `observation` | metrics, spans, logs and usage reports |
//! | `accounting` | the identity of a connection, and the memory that it holds |
//!
//! [`accept`] distributes connections to threads. Each thread runs [`serve()`] in a member, or
//! [`relay()`] in a proxy. The `oxetcd-http` crate provides the [`handler`] for plain HTTP.
//!
//! This crate implements gRPC message framing itself (`messages`). Requests are decoded in place, a
//! response is a single buffer, and the future of a call is small. Generated stubs cost several
//! times as much per call, mostly because they move large futures.
//!
//! # Invariants
//!
//! * A connection and its streams stay on the runtime that accepted it.
//! * Status codes and error messages are identical to those of Go etcd and grpc-go, because clients
//!   match on them.

mod accounting;
mod call;
mod client_log;
mod connection;
#[doc(hidden)]
pub mod decoders;
mod http2;
mod member_api;
mod messages;
mod observation;
mod services;
mod status;

pub use accounting::footprint::watcher_footprint;
pub use accounting::memory::{self, Account, Charge};
pub use accounting::owner::Owner;
pub use call::handler;
pub use call::headers::{bare_token, parse_grpc_timeout};
pub use call::settings::{Diagnostics, Limits, Protocols};
pub use connection::relay::{Relay, RelayFuture, RequestReader, relay};
pub use connection::secure::{Security, TlsPolicy};
pub use connection::serve::{Connection, Listener, accept, serve};
pub use member_api::{
    Caller, ChunkStream, MemberApi, RecoveryApi, ResponseReceiver, UsageApi, WatchOutput,
    WatchStream,
};
pub use messages::gzip::deflate;
pub use observation::call_user::TokenUser;
pub use observation::clients::ClientRegistry;
pub use observation::slow_log::{range_text, txn_text};
pub use observation::spans::{Attribute, CallTracer, Span, SpanOrigin};
pub use observation::usage::UsageRecorder;
pub use oxetcd_net::ConnectionLimit;
pub use services::watch::take_watch_backlog_progress;
pub use status::aborted_status;
