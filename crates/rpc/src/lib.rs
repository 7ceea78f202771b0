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

mod answers;
mod backend;
mod budget;
mod call;
mod concurrency;
mod courtesy;
mod debug;
#[doc(hidden)]
pub mod decoders;
mod dispatch;
mod ends;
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
mod policed;
mod relay;
mod responses;
mod secrets;
mod secure;
mod serve;
mod services;
mod slow;
mod spans;
mod streams;
mod watch_ledger;

pub use backend::{Answer, Caller, Member, Pieces, Told, WatchStream};
pub use budget::{Account, Charge, Owner};
pub use debug::profiles;
pub use dispatch::{bare_token, deadline};
pub use footprint::watcher_footprint;
pub use plain::{Offer, Web};
pub use relay::{Answering, Metered, Relay, relay};
pub use responses::{StreamStep, Unsent};
pub use secrets::{command_line, shown};
pub use secure::{Guard, Security};
pub use serve::{Connection, Limits, Listener, Places, accept, serve};
pub use slow::{range_text, txn_text};
pub use spans::{Attribute, Origin, Span, Spans};
