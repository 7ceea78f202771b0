//! End-to-end tests, which run the real programs. They form one binary to keep the build short.
//! Select tests by module path, for example `cargo test --test e2e cli::etcdctl`.

mod api;
mod backup;
mod cli;
mod cluster;
mod docs;
mod faults;
mod formats;
mod proxy;
mod server;
mod tenancy;
mod tools;
