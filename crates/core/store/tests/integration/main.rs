//! Integration tests of the replicated state machine.

mod auth;
mod compaction;
mod data_digest;
mod extreme_values;
mod history;
mod leases;
mod memory;
mod prefetch;
mod previous_values;
mod quick;
mod ranges;
mod scale;
mod size;
mod slow_watchers;
mod world;
