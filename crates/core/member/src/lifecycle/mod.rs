//! The start and the end of a member's run.

mod assembly;
pub mod boot;
pub mod bootstrap;
pub mod decision;
pub mod inspection;
pub mod phase;
