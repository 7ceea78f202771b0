//! End-to-end tests of the server's configuration, startup, TLS, observability and data directory.

mod check;
mod configuration;
mod data_dir;
mod debug;
mod large_database;
mod metrics;
mod parallelism;
mod settings;
mod setups;
mod startup;
mod tls;
mod tracing;
mod verify;
mod versions;
