//! The start and the end of a member's run.

pub mod boot;
pub mod phase;
