//! A command's connection to the cluster, which all commands share.
//!
//! `globals` builds the client from flags and environment variables, and `hints` explains its
//! failures. `web` and `metrics` read a member's HTTP endpoints. No command belongs here.

pub mod globals;
pub mod hints;
pub mod learner;
pub mod metrics;
mod runtime;
pub mod signals;
pub mod web;
