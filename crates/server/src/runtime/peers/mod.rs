//! Exchanges raft messages, database snapshots and forwarded requests with the other members.

pub mod forward;
pub mod handles;
pub mod heartbeats;
pub mod incoming;
pub mod renewals;
pub mod transport;
