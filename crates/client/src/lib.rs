//! Async client for the etcd v3 API, with endpoint failover, safe retries, resumable watches and
//! lease keep-alive.
//!
//! ```
//! # oxetcd_server::doctest(async |server| {
//! # let endpoint = &server.endpoints()[0];
//! use oxetcd_client::{Client, Config};
//!
//! let client = Client::connect(Config::new([endpoint])).await?;
//! client.put("jobs/1", "build").await?;
//! for kv in client.get("jobs/").prefix().limit(2).await?.kvs {
//!     println!("{} = {}", kv.key_text(), kv.value_text());
//! }
//! # Ok(()) });
//! ```
//!
//! Start at [`Client`]. The options of its requests are on [`Request`]. The `tls` feature, which is
//! on by default, adds TLS.
//!
//! # Structure
//!
//! ```text
//! Client (cheap to clone: connection pool, token, deadline)
//!   ├─ Request, Txn    builders                                  kv.rs, txn.rs, admin.rs
//!   ├─ unary calls     methods.rs ─► call.rs ─► pool.rs ─► dial.rs
//!   ├─ probes          find members that are connected but cannot serve          health.rs
//!   ├─ Failures        last failure cause of each endpoint                       cause.rs
//!   ├─ Watch           shares a stream, and resumes after the last revision      watch/
//!   ├─ KeepAlive       renews a lease every third of its TTL                     lease.rs
//!   ├─ Session, Mutex, Election     clientv3's concurrency recipes               recipes/
//!   ├─ transact        software transactional memory, retried on conflict        stm.rs
//!   ├─ Mirror          all keys under a prefix, followed by their changes        mirror.rs
//!   ├─ save_snapshot   downloads a database snapshot to a file                   snapshot.rs
//!   ├─ namespaced      transparently prefixes all keys                           namespace.rs
//!   ├─ dns             cluster discovery through SRV records                     dns.rs
//!   ├─ http1           requests to /metrics and the JSON gateway                 http1.rs
//!   ├─ naming          service registration and discovery                        naming.rs
//!   ├─ Ordered         reads that never go back to an older revision             ordering.rs
//!   ├─ Leasing         linearizable reads from a client-side cache               leasing/
//!   └─ relay           forwards another client's call without decoding it        relay.rs
//! ```
//!
//! # Invariants
//! * A call waits for a connected endpoint until its deadline; see [`Config::request_timeout`].
//! * A read is retried on `Unavailable`. A write is retried only if no server accepted it, because
//!   otherwise it may already have been applied.
//! * Any future may be dropped. Work that must finish, such as a login, a reconnect or the release
//!   of a lock, runs in a task or is kept in its handle.
//! * `Debug` output contains no password, token or private key.
//! * A lease holder tracks locally when its lease may have expired.
//! * Responses are the protobuf messages in [`pb`].

#![warn(missing_docs)]

#[cfg(doctest)]
#[doc = include_str!("../../../docs/reference/rust-client.md")]
struct Readme;

mod admin;
mod admission;
mod call;
mod cause;
mod client;
mod codec;
mod config;
mod dial;
#[doc(hidden)]
pub mod dns;
mod error;
mod health;
#[cfg(feature = "tls")]
#[doc(hidden)]
pub mod http1;
mod kv;
mod lease;
mod leasing;
mod methods;
mod mirror;
mod namespace;
pub mod naming;
mod ordering;
mod pool;
#[cfg(feature = "tls")]
mod probe;
mod recipes;
mod relay;
mod resumable;
#[doc(hidden)]
pub mod snapshot;
mod status;
mod stm;
mod token;
mod txn;
mod watch;

#[doc(hidden)]
pub use admission::Admission;
/// Errors returned by etcd servers.
pub use api::Error as ServerError;
pub use api::pb;
pub use api::pb::authpb::permission::Type as Access;
pub use api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
pub use api::pb::mvccpb::{Event, KeyValue, event::EventType};
pub use api::recipes::prefix_end;
pub use bytes::Bytes;
pub use call::{Attempt, Method, Stream};
pub use cause::{Cause, Failure, Failures};
pub use client::Client;
#[doc(hidden)]
pub use config::{Address, TlsMode};
pub use config::{Config, Observer};
#[doc(hidden)]
pub use dial::connect_tcp;
pub use error::Error;
pub use kv::{KeyRange, Request};
pub use lease::KeepAlive;
pub use leasing::{Leasing, Limits};
pub use methods::Rpc;
pub use mirror::Mirror;
#[doc(hidden)]
pub use namespace::Namespace;
pub use ordering::Ordered;
#[doc(hidden)]
pub use ordering::has_writes;
#[cfg(feature = "tls")]
#[doc(hidden)]
pub use probe::{Protocol, probe_protocol};
pub use recipes::{Election, LeaderGuard, Mutex, MutexGuard, Observation, Observations, Session};
#[doc(inline)]
pub use snapshot::{SaveError, SavedSnapshot};
pub use stm::{Committed, Isolation, Stm};
/// Certificates and a key in memory, for [`Tls::pem`].
#[cfg(feature = "tls")]
pub use tls::Pem;
/// TLS certificates and options, for [`Config::tls`].
#[cfg(feature = "tls")]
pub use tls::Settings as Tls;
pub use tonic::Code;
pub use txn::{Branch, Compare, Op, Operand, Ops, Txn, TxnResult};
pub use watch::Watch;
