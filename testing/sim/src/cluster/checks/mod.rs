//! Safety invariants of the cluster simulation, one property per module.

pub mod audit;
pub mod conf_state;
pub mod corruption;
pub mod downgrades;
pub mod durability;
pub mod hashes;
pub mod index;
pub mod leases;
pub mod members;
pub mod permissions;
pub mod raft;
pub mod read_index;
pub mod reads;
pub mod responses;
pub mod state;
pub mod tokens;
pub mod upkeep;
pub mod writes;
