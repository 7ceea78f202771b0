//! Integration tests of a member on a simulated disk.

mod audit;
mod auto_compaction;
mod boot;
mod cluster;
mod copies;
mod decisions;
mod formats;
mod limits;
mod physical_compactions;
mod repair_plans;
mod tuning;
mod verify;
mod waits;
