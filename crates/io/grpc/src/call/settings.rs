//! The configuration of the client port.

use crate::observation::spans::CallTracer;
use std::sync::Arc;
use std::time::Duration;

/// Number of bytes by which a message may exceed `--max-request-bytes` (Go etcd's
/// `grpcOverheadBytes`).
const OVERHEAD: usize = 512 * 1024;
/// grpc-go's default minimum interval between a client's pings.
const PING_MIN_TIME: Duration = Duration::from_secs(5 * 60);
/// grpc-go's default interval between the server's pings.
const PING_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
/// grpc-go's default timeout for the acknowledgment of a server ping.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of election timeouts without a leader after which streams that require one are closed (Go
/// etcd's `maxNoLeaderCnt`).
const NO_LEADER_MAX: u32 = 3;

/// The protocols and endpoints that a client listener serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocols {
    /// gRPC and HTTP on one port.
    #[default]
    All,
    /// gRPC only: `--listen-client-urls` when HTTP has separate listeners.
    Grpc,
    /// HTTP only: `--listen-client-http-urls`.
    Http,
    /// Only the metrics and health endpoints, without access checks: `--listen-metrics-urls`.
    Metrics,
}

/// Optional logging and tracing of calls.
#[derive(Clone, Debug, Default)]
pub struct Diagnostics {
    /// Prints a line for each HTTP/2 request header (`GODEBUG=http2debug=2`). It must not block.
    pub log_headers: Option<fn(&str)>,
    /// The tracer that creates spans for calls (`--enable-distributed-tracing`).
    pub tracer: Option<Arc<dyn CallTracer>>,
}

/// Limits of the client port.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum request size in bytes. A gRPC message may be up to 512 KiB larger.
    pub max_request_bytes: usize,
    /// Maximum number of concurrent streams per connection. As in grpc-go, zero means no limit.
    pub max_concurrent_streams: u32,
    /// Minimum interval between client pings. Clients that ping more often are disconnected with
    /// `too_many_pings`. Zero selects grpc-go's default of 5 minutes.
    pub keepalive_min_time: Duration,
    /// Interval between server pings. If this or `keepalive_timeout` is zero, grpc-go's defaults of
    /// 2 hours and 20 seconds apply.
    pub keepalive_interval: Duration,
    /// How long to wait for a client to acknowledge a server ping.
    pub keepalive_timeout: Duration,
    /// Unary calls that take longer than this are logged as `request stats`.
    pub slow_call: Duration,
    /// The raft election timeout. Streams that require a leader are closed after three of these
    /// without one.
    pub election_timeout: Duration,
}

impl Limits {
    pub(crate) fn max_message(&self) -> usize {
        self.max_request_bytes.saturating_add(OVERHEAD)
    }

    /// Returns how long a stream that requires a leader stays open without one.
    pub(crate) fn no_leader_timeout(&self) -> Duration {
        self.election_timeout * NO_LEADER_MAX
    }

    pub(crate) fn min_client_ping_interval(&self) -> Duration {
        if self.keepalive_min_time.is_zero() { PING_MIN_TIME } else { self.keepalive_min_time }
    }

    pub(crate) fn server_pings(&self) -> (Duration, Duration) {
        match (self.keepalive_interval, self.keepalive_timeout) {
            (Duration::ZERO, _) | (_, Duration::ZERO) => (PING_INTERVAL, PING_TIMEOUT),
            both => both,
        }
    }
}
