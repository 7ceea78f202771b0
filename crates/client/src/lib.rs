//! Async client for the etcd v3 API, with endpoint failover, safe retries, resumable watches and
//! lease keep-alive.
//!
//! ```text
//! Client (cheap to clone: connection pool, token, deadline)
//!   ├─ unary calls     methods.rs ─► call.rs ─► pool.rs ─► dial.rs
//!   ├─ Failures        last failure cause of each endpoint                       cause.rs
//!   ├─ Watch           watch stream that resumes after the last revision seen    watch.rs
//!   ├─ KeepAlive       renews a lease every third of its TTL                     lease.rs
//!   ├─ Session, Mutex, Election     clientv3's concurrency recipes               recipes.rs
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
//! The invariants follow clientv3 (`client/v3/retry.go`, `retry_interceptor.go`):
//! * A call waits for a connected endpoint until its deadline.
//! * A read is retried on `Unavailable`. A write is retried only if no server accepted it, because
//!   otherwise it may already have been applied.
//! * A lease holder tracks locally when its lease may have expired.
//! * Requests and responses are the protobuf messages of the `api` crate.
//!
//! ```no_run
//! use client::pb::etcdserverpb as pb;
//! use client::{Client, Config, Election, Mutex, Session};
//! use std::time::Duration;
//!
//! # async fn example() -> Result<(), client::Error> {
//! // Connect over TLS. The user's token is refreshed when it expires.
//! let client = Client::connect(Config {
//!     endpoints: vec!["https://a.example:2379".into(), "https://b.example:2379".into()],
//!     tls: Some(client::Tls { trusted_ca: "ca.pem".into(), ..Default::default() }),
//!     user: Some(("alice".into(), "secret".into())),
//!     ..Config::default()
//! })
//! .await?;
//! let put = pb::PutRequest { key: "color".into(), value: "blue".into(), ..Default::default() };
//! let written = client.with_timeout(Duration::from_secs(5)).put(put).await?;
//!
//! // Watch from that revision. The watch survives reconnects and ends with a `canceled` response.
//! let start_revision = written.header.map_or(0, |header| header.revision);
//! let mut watch = client.watch(pb::WatchCreateRequest {
//!     key: "color".into(),
//!     start_revision,
//!     ..Default::default()
//! });
//! while let Some(response) = watch.next().await?.filter(|response| response.events.is_empty()) {
//!     assert!(!response.canceled, "{}", response.cancel_reason);
//! }
//!
//! // The lease stays alive for as long as the caller keeps calling `next`.
//! let lease = client.lease_grant(pb::LeaseGrantRequest { ttl: 10, id: 0 }).await?;
//! let mut renewals = client.keep_alive(lease.id);
//! while renewals.next().await?.is_some_and(|renewed| renewed.ttl < 10) {}
//!
//! // Locks and leadership last as long as the session. Stop working when it expires.
//! let session = Session::new(&client, 10).await?;
//! let (lock, election) = (Mutex::new(&session, "lock"), Election::new(&session, "leader"));
//! tokio::select! {
//!     done = async {
//!         lock.lock().await?;
//!         election.campaign("a.example".into()).await?;
//!         election.resign().await?;
//!         lock.unlock().await
//!     } => done?,
//!     () = session.until_expired() => return Err(client::Error::SessionExpired),
//! }
//!
//! // Serializable reads that any member may serve, but never at an older revision than before.
//! let ordered = client.ordered();
//! let get = pb::RangeRequest { key: "color".into(), serializable: true, ..Default::default() };
//! ordered.range(get).await?;
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs)]

#[cfg(doctest)]
#[doc = include_str!("../../../docs/client.md")]
struct Readme;

mod call;
mod cause;
mod codec;
mod config;
mod dial;
pub mod dns;
mod error;
pub mod http1;
mod lease;
mod leasing;
mod methods;
mod mirror;
mod namespace;
pub mod naming;
mod ordering;
mod pool;
mod probe;
mod recipes;
mod relay;
pub mod snapshot;
mod status;
mod stm;
mod token;
mod watch;

/// Errors returned by etcd servers.
pub use api::Error as ServerError;
pub use api::pb;
pub use api::recipes::prefix_end;
pub use call::{Attempt, Client, Method, Stream};
pub use cause::{Cause, Failure, Failures};
pub use codec::Codec;
pub use config::{Address, Config, Observer, TlsMode};
pub use dial::connect_tcp;
pub use error::Error;
pub use lease::KeepAlive;
pub use leasing::{Leasing, Limits};
pub use mirror::Mirror;
pub use namespace::Namespace;
pub use ordering::Ordered;
pub use probe::{Protocol, probe_protocol};
pub use recipes::{Election, Mutex, Session};
pub use snapshot::{SaveError, SavedSnapshot};
pub use stm::{Committed, Isolation, Stm};
/// TLS certificates and options, for [`Config::tls`].
pub use tls::Settings as Tls;
pub use tonic::Code;
pub use watch::Watch;
