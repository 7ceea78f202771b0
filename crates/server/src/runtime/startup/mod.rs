//! Finds the member's cluster, opens or repairs its files, and connects all other components.

pub mod check;
mod handles;
pub mod join;
mod owners;
pub mod repair;
pub mod settings_log;
pub mod start;
