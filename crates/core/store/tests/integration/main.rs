//! Integration tests of the replicated state machine.

mod auth;
mod compaction;
mod leases;
mod previous_values;
mod ranges;
mod size;
mod slow_watchers;
mod world;
