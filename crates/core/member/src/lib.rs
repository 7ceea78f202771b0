//! The deterministic core of an etcd member. It uses no async runtime, clock or environment:
//! requests, the current time and the disk are inputs, and replies and jobs are outputs.
//!
//! ```text
//! Input ─► Member::handle, Member::step ─► Effects ─┬─► raft messages, replies, published state
//!   ▲                                               ├─► WalTask ──► WalWriter ─┐
//!   │                                               ├─► ApplyJob ──────────────┤
//!   │                                               └─► FlushJob ──────────────┤
//!   └──────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The *runtime* supplies the inputs and carries out the effects. It is either the production
//! server or a simulator. The stages that run on other threads are here too: request validation
//! ([`call`]), reads ([`read`], [`coalesce`]), watches ([`watch`]) and the receipt of database
//! snapshots ([`incoming`]). So are the decisions that precede a start: how a machine without data
//! becomes a member ([`join`]), and how one with bad data is repaired ([`repair`]).

pub mod access;
pub mod activity;
mod autocompact;
pub mod call;
pub mod coalesce;
pub mod corruption;
pub mod fair;
mod fatal;
mod ids;
pub mod incoming;
pub mod join;
mod layout;
mod member;
mod provenance;
pub mod read;
pub mod repair;
mod request;
pub mod restore;
pub mod status;
mod tokens;
pub mod v2;
mod wal_writer;
pub mod watch;
mod watch_access;

pub use access::Principal;
pub use autocompact::{AutoCompactor, Policy};
pub use call::{Call, Responder};
pub use fatal::Fatal;
pub use ids::IdGenerator;
pub use layout::Layout;
pub use member::*;
pub use provenance::Provenance;
pub use request::{Request, Response};
pub use tokens::{TokenChange, TokenStatus, Tokens};
pub use wal_writer::{WalSynced, WalTask, WalWriter};
pub use watch_access::WatchAccess;
