//! Brings back a member or a cluster that cannot go on with its files.

pub mod assessment;
pub mod force;
pub mod repair;
pub mod restore;
