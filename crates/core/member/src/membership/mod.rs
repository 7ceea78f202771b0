//! The members of the cluster, how a machine becomes one, and the version that they run.

pub mod automatic;
pub mod changes;
mod checks;
pub mod join;
pub mod member_set;
pub mod moves;
pub mod replica;
pub mod v2;
pub mod versions;
