//! Simulates three sessions that contend for one lock or election, through three members.
//!
//! Each call runs [`api::recipes`] at one member, as the Lock and Election services do. Clients
//! give up on their calls at any time, and then try another member with the same lease. Members are
//! cut off for a while, so the requests of abandoned calls are applied late. The checks are:
//!
//! * A client that has won keeps its key until it releases it, and no other client wins meanwhile.
//! * A key that only one canceled call has written is deleted in the end.
//! * Once the faults have stopped, every client can win.
//!
//! No lease expires, because that ends a client's ownership without its knowledge.

mod cluster;
mod world;

use crate::disaster::Report;
use std::panic::AssertUnwindSafe;

/// The mutants that this simulation detects, instead of the `cluster` simulation.
pub const MUTANTS: &[&str] =
    &["lockCleanupNotFenced", "repeatedLockReleasesHolder", "unlockNotFenced"];

/// Runs the simulation for `seed`. With `verbose`, prints every event.
///
/// # Errors
/// Returns a description of the failed check, or the panic message if a member panicked.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    let run = AssertUnwindSafe(|| world::World::new(seed, verbose)?.run());
    std::panic::catch_unwind(run).unwrap_or_else(|panic| Err(crate::describe_panic(&*panic)))
}
