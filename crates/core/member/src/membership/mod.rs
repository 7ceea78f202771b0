//! Who belongs to the cluster, how a machine joins it, and which version it runs.

pub mod automatic;
pub mod changes;
pub mod join;
pub mod member_set;
pub mod v2;
pub mod versions;
