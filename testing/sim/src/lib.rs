//! Deterministic simulator: runs the production server code on a simulated disk, network and clock,
//! all driven by one seed.
//!
//! `cargo run -p oxetcd-sim --bin sim -- --seeds 0..200` runs each seed twice and fails if the two
//! runs differ, because that reveals nondeterminism. `--sweep SEED` performs a short run and then
//! repeats it with a crash at each of its disk operations. On failure, the simulator prints the
//! seed and a command that replays it with a full trace.
//!
//! | Module | Contents |
//! |---|---|
//! | `model` | a simple reference model of etcd, including HashKV |
//! | `ops` | random client requests |
//! | `verify` | the search for an execution that explains the observed results |
//! | `lease_clocks` | earliest and latest expiry time of each lease |
//! | `db_snapshot`, `files` | checks of database snapshots and of the files left by a crash |
//! | `streams`, `watchers` | the production watch hub, simulated clients, and expected events |
//! | `world` | single-member simulation |
//! | `cluster` | multi-member simulation, including the network |
//! | `disaster` | operator mistakes and correlated faults, in a cluster with autopilot |
//! | `backup` | copies, rehearsals, wrong clocks and damaged objects, in the life of a backup |
//! | `locks` | mutual exclusion of locks and elections, with canceled calls and delayed requests |
//! | `memory` | clients that compete for memory: fairness, and freedom from deadlock |
//! | `parallel` | running seeds on several threads |

pub mod backup;
pub mod cluster;
mod db_snapshot;
pub mod disaster;
mod files;
mod lease_clocks;
pub mod locks;
pub mod memory;
pub mod model;
pub mod ops;
pub mod parallel;
pub mod rng;
pub mod rules;
mod streams;
pub mod sweep;
mod verify;
pub mod watchers;
pub mod world;

pub use streams::random_spec;

/// Returns the error for a run that has panicked with this payload.
fn describe_panic(payload: &(dyn std::any::Any + Send)) -> String {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or_else(|| payload.downcast_ref::<&str>().copied());
    format!("panicked: {}", text.unwrap_or_default())
}
