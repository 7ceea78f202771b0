//! The production runtime. It owns the threads, queues, sockets and timers that drive one
//! [`member::Member`]. Start reading at `start.rs`, which connects them, and at `core.rs`.
//!
//! ```text
//! network threads ──Call──► core (consensus) ◄──► peer, WAL, apply and flush threads
//!    ▲  │  ▲──reply batches────┤
//!    │  └─► readers ◄──────────┴─Published─► watch hub
//!    └────────┴──────────────────────────────────┘
//! ```

mod apply_thread;
mod audit;
mod auth;
#[cfg_attr(not(feature = "backup"), path = "disabled/backup.rs")]
mod backup;
pub mod check;
mod clock;
pub mod core;
mod corruption;
pub mod db_snapshot;
mod disk;
mod event_batcher;
mod events;
mod file_releaser;
mod flusher;
mod forward;
pub mod handler;
mod heartbeats;
pub mod hub;
mod idle_core;
mod inbox;
mod incoming;
mod inspection;
pub(crate) mod join;
mod lifecycle;
mod limits;
mod memory;
pub mod net;
mod parallelism;
mod peers;
mod pending_io;
pub mod readers;
mod renewals;
mod repair;
pub mod reply_batcher;
mod responder;
pub mod scheduler;
pub mod security;
mod shared;
mod slow;
#[cfg_attr(not(feature = "trace-export"), path = "disabled/spans.rs")]
mod spans;
mod standby;
mod start;
mod stats;
mod status;
mod streams;
mod summary;
mod thread_pool;
mod threads;
mod trace;
mod tracker;
mod wal_thread;
mod watchdog;

/// Parsers of untrusted input, exposed for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use super::auth::decoders::*;
    pub use super::join::decoders::*;
}
pub(crate) use lifecycle::Phase;
pub use lifecycle::{ExitReason, Host, Lifecycle};
pub use memory::Memory;
pub use parallelism::Parallelism;
pub use start::run;
pub use threads::thread;
