//! Finds out whether this member's data is intact, and whether its peers have the same.

pub mod comparison;
pub mod corruption;
pub mod lineage;
pub mod provenance;
pub mod snapshot_check;
pub mod status;
pub mod verify;
