//! Integration tests of the client library.

mod connect_errors;
mod fake;
mod interruptions;
mod leasing;
mod locks;
mod mirror_and_snapshot;
mod retries;
mod transactions;
