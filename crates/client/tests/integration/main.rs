//! Integration tests of the client library.

mod bad_member;
mod cancellation;
mod configuration;
mod connect_errors;
mod fake;
mod interruptions;
mod leasing;
mod locks;
mod mirror_and_snapshot;
mod retries;
mod support;
mod transactions;
mod watches;
