//! Keeps the memory that clients cause within the limit of the process.
//!
//! [`cost`] estimates what a request needs before it runs, and the [`Accountant`] decides when it
//! may have it. `docs/internals/overload.md` explains the rules with examples.

mod accountant;
pub mod cost;
mod plan;
mod queue;

pub use accountant::{Accountant, Claim, Connection, Decision, Purpose, REVIEW_MS, TOO_LARGE};
pub use plan::MemoryPlan;
pub use queue::Ticket;
