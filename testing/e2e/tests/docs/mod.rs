//! Checks that the documentation, examples and release artifacts work as described.

mod claims;
mod errors;
mod examples;
mod guides;
mod manual;
mod migrate;
mod packaging;
mod runbooks;
mod transcripts;
mod tutorial_backup;
mod tutorial_cluster;
mod tutorial_kubernetes;
