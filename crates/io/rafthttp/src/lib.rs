//! The peer transport, which carries raft messages between members. It is compatible with Go etcd's
//! rafthttp.
//!
//! ```text
//!            Transport::send ─► queues ─► stream   ─► response body of the peer's long-lived GET
//!  member ─┤                          └─► pipeline ─► POST /raft
//!            Transport::send_snapshot ──► snapshot ─► POST /raft/snapshot
//!          ◄─ LocalMember::receive ────── reader   ◄── response body of our long-lived GET
//!          ◄─ LocalMember::process ────── receive  ◄── POST /raft, POST /raft/snapshot
//!          ◄─ LocalMember::members, … ─── endpoints ◄─ GET /members, …
//! ```
//! | module | responsibility |
//! |---|---|
//! | [`codec`] | wire format of streams and snapshots, without I/O |
//! | `check`, `url` | validation of headers, versions and IDs; peer URLs |
//! | `transport` | the public handle, the set of peers, and message routing |
//! | `outgoing` | filtering of outgoing messages |
//! | `stream`, `reader` | the writing and reading ends of streams |
//! | `pipeline`, `snapshot`, `probe` | outgoing requests |
//! | `serve`, `receive`, `endpoints` | incoming requests |
//! | `client` | non-raft requests: joining, versions, and forwarding to the leader |
//! | `integrity` | oxetcd's own endpoints, for comparing, repairing and inspecting members |
//! | `startup` | the peer port of a process that does not run a member yet |
//! | `bulk` | progress of long incoming transfers |
//! | `error` | why a request to a peer has failed |
//! | `secure` | TLS |
//! | `http`, `io`, `link`, `meters` | connections, deadlines, per-peer state, counters |
//!
//! The transport runs on its own runtime, the peer threads, which must not block. File
//! I/O runs on blocking threads. Messages can be dropped at any time, which raft tolerates. Sending
//! never waits: a full queue drops the message and reports it.
//!
//! | resource | limit | when exceeded |
//! |---|---|---|
//! | messages queued for a stream | 4096 | dropped; the peer is reported unreachable |
//! | messages of a pipeline | 64 queued, 4 in flight | as above; a MsgSnap is reported as failed |
//! | outgoing database snapshots per peer | 1 | reported as failed |
//! | incoming database snapshots | 4 | rejected with status 500 |
//! | buffered snapshot chunks | 2 for the network, 16 for the disk | the producer waits |
//! | POST bodies being read | 1 GiB | rejected with status 400 |
//! | message size | 512 MiB | the stream is closed |
//! | snapshot message size | 64 MiB | rejected with status 400 |
//! | connections per listener | 1024 | the longest idle one is closed, or the new one waits |
//! | remotes | 64 | further remotes get no messages |
//!
//! # Invariants
//!
//! * Nothing that this transport sends may crash a Go member. Statuses 403 and 410 are only used
//!   for removed members or misaddressed messages, a stream is never idle for 5 s, and a msgapp
//!   stream starts with a full message.
//! * A proxy may respond in a peer's place, so a status alone proves nothing. A response counts
//!   only with etcd's header, its exact text, or a body that only etcd sends.
//! * No input may crash this member: all input is subject to limits and deadlines.

mod bulk;
mod check;
mod client;
pub mod codec;
#[doc(hidden)]
pub mod decoders;
mod direct;
mod endpoints;
mod error;
mod http;
mod integrity;
mod io;
mod link;
mod local;
mod meters;
mod outgoing;
mod pipeline;
mod probe;
mod reader;
mod receive;
mod renewals;
mod secure;
mod serve;
mod snapshot;
mod startup;
mod stream;
mod transport;
mod url;

pub use check::NOT_FROM_MEMBER;
pub use client::{
    PeerClient, Versions, downgrade_enabled, hash_kv, lease_time_to_live, members,
    members_if_joined, post_message, promote, renew_lease, versions,
};
pub use error::PeerError;
pub use integrity::{backup_secret, database, inspection, status};
pub use io::{Acceptor, BoxedIo, Connecting, Connector, Plain};
pub use local::{
    DbSnapshotSink, DbSnapshotSource, ForwardedLeaseError, HashKv, LeaseInfo, LocalMember,
    MemberInfo, PeerIdentity, ReplyReceiver,
};
pub use renewals::{RENEWALS_MAX, Renewals, renew_leases};
pub use secure::{PeerConnector, TlsAcceptor};
pub use startup::StartupServer;
pub use transport::{Config, Timeouts, Transport};
pub use url::{Scheme, Url};
