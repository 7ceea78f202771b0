//! `etcd grpc-proxy start`: a gRPC proxy that reduces cluster load by caching reads and coalescing
//! watches and lease keepalives.
//!
//! ```text
//! clients ─► relay (TLS, limits, pings)
//!              └─► dispatch ─┬─ kv       namespacing, read ordering, range cache
//!                            ├─ locks    lock and election writes, which affect that cache
//!                            ├─ watch    one upstream watch for many watchers
//!                            ├─ lease    shared upstream keepalive streams
//!                            ├─ cluster  lists proxies instead of members
//!                            ├─ transfer RangeStream and Snapshot
//!                            ├─ web      /metrics, /health, /proxy/…
//!                            └─ forward  other RPCs, unchanged
//! ```
//! Invariants: every request is forwarded with the caller's own auth token, and the proxy has no
//! permissions of its own. [`memory`] bounds what a slow client can make the proxy hold. See
//! docs/reference/compatibility.md for differences from Go etcd's proxy.

mod cache;
mod call;
mod cluster;
mod dispatch;
mod flags;
mod forward;
mod kv;
mod lease;
mod locks;
mod memory;
mod metrics;
mod response;
mod start;
mod transfer;
mod upstreams;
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
