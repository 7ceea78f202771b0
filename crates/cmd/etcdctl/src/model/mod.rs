//! The facts about a cluster, of which the findings, the commands and the console are views.
//!
//! ```text
//! newest member list ─► Status, /metrics, a read at each member ─► HashKV of voters ─► Diagnostics
//! ```
//! `gather` sends the requests, once for a command and repeatedly for a [`Sampler`]. The other
//! modules derive facts from the responses. Severities and remedies belong in `findings`.
//!
//! Member lists are read without consensus, so each may be stale. The newest one defines the
//! membership. A member that this host cannot reach, as behind a port-forward, is inspected through
//! one that it can.

pub mod backup;
pub mod clients;
pub mod event_log;
pub mod gather;
mod heartbeats;
pub mod limits;
pub mod links;
pub mod liveness;
mod member;
mod sampler;
mod scrape;
pub mod stalls;
mod summary;
pub mod texts;
pub mod usage;

pub use self::member::{FENCED, Hash, Liveness, Member, Quota, State, WAITING_FOR_ENTRIES};
pub use self::member::{is_leaderless_by_metrics, is_oxetcd, withholds_vote};
pub use backup::BackupState;
pub use sampler::{LastKnown, Sampler};
pub use scrape::Scrape;
pub use summary::{Diagnostics, clusters, states, voters};
