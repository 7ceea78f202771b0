//! Typed client of the v3 API: endpoints with failover, safe retries, watches that resume, leases that stay alive.
//!
//! ```text
//! Client (cheap to clone: connection pool, token, deadline)
//!   ├─ kv · lease · cluster · maintenance · auth     one request, one answer  methods.rs ─► call.rs ─► pool.rs ─► dial.rs
//!   │                                                what an endpoint failed with: cause.rs
//!   ├─ Watch        a stream that is opened anew behind the last revision seen     watch.rs
//!   ├─ KeepAlive    a stream of renewals, one each third of the TTL                lease.rs
//!   ├─ Session, Mutex, Election     clientv3's concurrency recipes over the above  recipes.rs
//!   ├─ transact      reads and writes that are done as one, or anew                stm.rs
//!   ├─ Mirror        all keys of a prefix, then what changes                       mirror.rs
//!   ├─ save_snapshot     a member's database in a file                             snapshot.rs
//!   ├─ namespaced    the same client, with keys below a prefix that nobody sees     namespace.rs
//!   ├─ dns           where a cluster is to be found: SRV records                    dns.rs
//!   ├─ naming        where a service is to be found: endpoints below a name         naming.rs
//!   ├─ Ordered       reads that never go back to an older revision                 ordering.rs
//!   ├─ Leasing       reads of what one owns, which ask nobody                      leasing/
//!   └─ relay         a call of somebody else's, passed on as it is                 relay.rs
//! ```
//!
//! Invariants, which are clientv3's (`client/v3/retry.go`, `retry_interceptor.go`):
//! * A call waits until an endpoint is connected, as long as its deadline allows.
//! * A read is sent again when the answer was *unavailable*; a write only if no server took it up, since else it may have been
//!   done.
//! * Who holds a lease knows by himself when it may be over.
//! * Requests and answers are the messages of crate `api`: callers decide, this crate delivers.
//!
//! ```no_run
//! use client::pb::etcdserverpb as pb;
//! use client::{Client, Config, Election, Mutex, Session};
//! use std::time::Duration;
//!
//! # async fn example() -> Result<(), client::Error> {
//! // Endpoints, TLS, and a user whose token is fetched anew when it ends.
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
//! // What happens to keys from there on, over breaks of the connection; `canceled` is the end.
//! let start_revision = written.header.map_or(0, |header| header.revision);
//! let mut watch = client.watch(pb::WatchCreateRequest { key: "color".into(), start_revision, ..Default::default() });
//! while let Some(response) = watch.next().await?.filter(|response| response.events.is_empty()) {
//!     assert!(!response.canceled, "{}", response.cancel_reason);
//! }
//!
//! // A lease that lives as long as somebody asks for its renewals.
//! let lease = client.lease_grant(pb::LeaseGrantRequest { ttl: 10, id: 0 }).await?;
//! let mut renewals = client.keep_alive(lease.id);
//! while renewals.next().await?.is_some_and(|renewed| renewed.ttl < 10) {}
//!
//! // A lock and an election, held for as long as the session lives: who loses it stops.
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
//! // Reads that any member may answer, and that never go back in time.
//! let ordered = client.ordered();
//! ordered.range(pb::RangeRequest { key: "color".into(), serializable: true, ..Default::default() }).await?;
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
mod settle;
pub mod snapshot;
mod speaker;
mod stm;
mod watch;

/// Errors that servers answer with.
pub use api::Error as ServerError;
pub use api::pb;
pub use api::recipes::prefix_end;
pub use call::{Attempt, Client, Method, Stream};
pub use cause::{Cause, Failure, Failures};
pub use codec::Codec;
pub use config::{Address, Config, Demand, Observer};
pub use dial::connect_tcp;
pub use error::Error;
pub use lease::KeepAlive;
pub use leasing::{Leasing, Limits};
pub use mirror::Mirror;
pub use namespace::Namespace;
pub use ordering::Ordered;
pub use probe::{Speaks, speaks};
pub use recipes::{Election, Mutex, Session};
pub use snapshot::{SaveError, Saved};
pub use stm::{Committed, Isolation, Stm};
/// Certificates and what else TLS wants to know ([`Config::tls`]).
pub use tls::Settings as Tls;
pub use tonic::Code;
pub use watch::Watch;
