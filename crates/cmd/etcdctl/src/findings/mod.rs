//! The rules that turn the facts in `model` into problems and their remedies, by subject.
//!
//! Rules are pure functions, so they are tested without a cluster. A check that could not run is
//! itself a finding. The doctor, `top` and the console all show the result of [`diagnose()`].

mod addresses;
mod alarms;
mod availability;
mod backup;
mod clients;
mod consistency;
mod diagnose;
mod finding;
mod health;
mod placement;
mod progress;
mod quorum;
mod reachability;
mod space;
mod tenancy;
#[cfg(test)]
mod tests;
mod trust;
mod versions;

pub use availability::availability;
pub use diagnose::diagnose;
pub use finding::{Finding, Severity, once_each};
