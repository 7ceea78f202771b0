//! `etcd grpc-proxy start`: a gRPC proxy that reduces cluster load by caching reads and coalescing
//! watches and lease keepalives.
//!
//! ```text
//! clients ─► relay (TLS, limits, pings)
//!              └─► dispatch ─┬─ kv       namespacing, read ordering, range cache
//!                            ├─ watch    one upstream watch for many watchers
//!                            ├─ lease    shared upstream keepalive streams
//!                            ├─ cluster  lists proxies instead of members
//!                            ├─ web      /metrics, /health, /proxy/…
//!                            └─ other RPCs, unchanged ─► client::Client::relay ─► members
//! ```
//! Invariants: every request is forwarded with the caller's own auth token, and the proxy has no
//! permissions of its own. A slow client never blocks other clients. See docs/COMPAT.md for
//! differences from Go etcd's proxy.

mod cache;
mod call;
mod cluster;
mod dispatch;
mod flags;
mod kv;
mod lease;
mod metrics;
mod start;
mod watch;
mod web;

use cli::Command;
pub use cluster::proxy_address;

/// The `etcd grpc-proxy` command.
pub const COMMAND: Command = Command {
    usage: "grpc-proxy <subcommand>",
    short: "grpc-proxy related command",
    commands: &[Command {
        usage: "start",
        short: "start the grpc proxy",
        flags: flags::FLAGS,
        run: Some(start::start),
        ..Command::EMPTY
    }],
    ..Command::EMPTY
};
