//! etcd's message types, errors and versions, shared by all other crates. This crate performs no
//! I/O.
//!
//! * [`pb`]: protobuf message types, generated from `proto/` by
//!   `cargo xtask protos`.
//! * [`raft`]: raft's message types and their exact wire format. Other crates use these instead of
//!   `pb::raftpb`, in which every field is optional (proto2).
//! * [`recipes`]: request builders for locks and elections.
//! * [`error`]: etcd's errors. Their codes and messages are part of the API, because clients match
//!   on them.
//! * [`types`]: distinct types for IDs, log indexes, terms and revisions.
//! * [`version`]: the versions that this build reports.
//! * [`wire`]: protobuf decoding by Go's rules, for requests and log entries.

mod accessors;
pub mod error;
pub mod identity;
mod lineage;
pub mod pb;
pub mod raft;
pub mod recipes;
mod secrets;
pub mod types;
pub mod usage;
pub mod version;
pub mod wire;

pub use error::{Code, Error};
pub use lineage::Lineage;
pub use types::{ClusterId, Identity, LeaseId, LogIndex, LogPosition, MemberId, Revision, Term};
