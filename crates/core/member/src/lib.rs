//! The deterministic core of an etcd member. It uses no async runtime, clock or environment:
//! requests, the current time and the disk are inputs, and replies and jobs are outputs.
//!
//! ```text
//! Call ─► Member ── WalTask ──────────► WalWriter ─► wal
//!           │ ◄──── WalSynced ───────────┘
//!           ├── committed entries ────► apply ─► store ─► Applied   (published, immutable)
//!           └── Output: Reply · Read · Published · Flush · Snapshot …
//! ```
//!
//! The caller that supplies the inputs and carries out the outputs is the *runtime*: the production
//! runtime or the simulator.
//!
//! In a single-member cluster, `Member`, `WalWriter` and apply run on one thread, and all requests
//! that arrive during one WAL sync share the next one. Reads, backend flushes and watches run on
//! other threads, against an immutable [`store::Applied`].

pub mod access;
mod autocompact;
pub mod call;
pub mod coalesce;
pub mod corruption;
mod fatal;
mod ids;
pub mod incoming;
mod layout;
pub mod member;
pub mod read;
mod request;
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
pub use member::{Effects, Input, Member, Output, PeerMessage};
pub use request::{Request, Response};
pub use tokens::{TokenChange, TokenStatus, Tokens, index as token_index};
pub use wal_writer::{WalSynced, WalTask, WalWriter};
pub use watch_access::WatchAccess;
