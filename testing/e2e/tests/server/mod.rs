//! Configuration, startup, TLS, observability and the data directory.

mod configuration;
mod data_dir;
mod debug;
mod metrics;
mod startup;
mod tls;
mod tracing;
mod verify;
mod versions;
