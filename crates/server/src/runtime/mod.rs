//! The production runtime. It owns the threads, queues, sockets and timers that drive one
//! [`member::Member`]. Start reading at `startup/start.rs`, which connects them, and at
//! `engine/core.rs`.
//!
//! ```text
//! network threads ──Call──► core (consensus) ◄──► peer, WAL, apply and flush threads
//!    ▲  │  ▲──reply batches────┤
//!    │  └─► readers ◄──────────┴─Published─► watch hub
//!    └────────┴──────────────────────────────────┘
//! ```

mod access;
mod clients;
mod engine;
mod maintenance;
mod observation;
mod peers;
mod process;
mod reads;
mod startup;
mod state;
mod watches;

/// Parsers of untrusted input, exposed for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use super::access::auth::decoders::*;
    pub use super::startup::join::decoders::*;
}
pub use clients::net;
pub(crate) use process::lifecycle::Phase;
pub use process::lifecycle::{ExitReason, Host, Lifecycle};
pub use process::memory::Memory;
pub use process::parallelism::Parallelism;
pub use process::threads::thread;
pub use startup::check;
pub use startup::start::run;
