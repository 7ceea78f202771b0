//! The production runtime. It owns the threads, queues, sockets and timers that drive one
//! `member::Member`.
//!
//! ```text
//! network threads ──Call──► core (member, WAL, apply) ──► readers ─┐
//!       ▲ ▲──reply batches────┤   └─ Flush ─► flush thread         │ responses
//!       │                     └─ Published ─► hub ─ ReadHistory ─► readers
//!       └──────────────────────────────────────┴───────────────────┘
//! ```

mod apply_thread;
mod auth;
pub mod core;
mod corruption;
pub mod db_snapshot;
mod disk;
mod events;
mod flusher;
mod forward;
pub mod handler;
mod heartbeats;
pub mod hub;
mod inbox;
mod incoming;
pub(crate) mod join;
mod memory;
pub mod net;
mod peers;
mod queue;
pub mod readers;
mod reclaim;
pub mod reply_batcher;
pub mod security;
mod slow;
mod spans;
mod start;
mod stats;
mod streams;
mod summary;
pub mod throttle;
mod trace;
mod wal_thread;

/// Parsers of untrusted input, exposed for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use super::auth::decoders::*;
    pub use super::join::decoders::*;
}
pub use start::{ExitReason, run};

use inbox::Inbox;
use member::member::Outcome;
use member::{Fatal, Principal};
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use store::Published;
use tokio::sync::{oneshot, watch};

/// Delivers the result of a request to its caller.
#[derive(Debug)]
pub enum Responder {
    Unary {
        out: oneshot::Sender<Outcome>,
        worker: reply_batcher::WorkerId,
        /// When the request was received.
        started: Instant,
    },
    /// A RangeStream. Receives its principal once the published state is new enough to read from.
    RangeStream {
        out: oneshot::Sender<Result<Principal, api::Error>>,
        worker: reply_batcher::WorkerId,
    },
    /// A Snapshot stream. Receives the database snapshot and its storage version.
    Snapshot(oneshot::Sender<Result<(db_snapshot::OutgoingSnapshot, String), api::Error>>),
    /// An internal or peer request. The callback runs on the thread that produces the result.
    Callback(Callback),
}

/// A function that receives the result of a request. It must not block.
pub struct Callback(Box<dyn FnOnce(Outcome) + Send>);

impl std::fmt::Debug for Callback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Callback")
    }
}

impl Responder {
    /// Creates the responder for a unary call that network thread `worker` has just received.
    pub fn unary(out: oneshot::Sender<Outcome>, worker: reply_batcher::WorkerId) -> Responder {
        Responder::Unary { out, worker, started: Instant::now() }
    }

    /// Returns when a unary call was received, or `None` for other requests, which are not traced.
    pub fn started(&self) -> Option<Instant> {
        match self {
            Responder::Unary { started, .. } => Some(*started),
            Responder::RangeStream { .. } | Responder::Snapshot(_) | Responder::Callback(_) => None,
        }
    }

    /// Returns whether the client has canceled its call, or the call's deadline has passed.
    pub fn is_abandoned(&self) -> bool {
        match self {
            Responder::Unary { out, .. } => out.is_closed(),
            Responder::RangeStream { out, .. } => out.is_closed(),
            Responder::Snapshot(out) => out.is_closed(),
            Responder::Callback(_) => false,
        }
    }

    /// Runs `wait`, or returns `None` as soon as the client has abandoned its unary call. A request
    /// that waits outside of a bounded queue must use this, because a client can send and cancel
    /// any number of them.
    pub async fn unless_abandoned<T>(&mut self, wait: impl Future<Output = T>) -> Option<T> {
        let Responder::Unary { out, .. } = self else { return Some(wait.await) };
        tokio::select! {
            result = wait => Some(result),
            () = out.closed() => None,
        }
    }

    /// Creates a responder that passes the result to `callback`.
    pub fn callback(callback: impl FnOnce(Outcome) + Send + 'static) -> Responder {
        Responder::Callback(Callback(Box::new(callback)))
    }
}

impl member::Responder for Responder {
    fn is_canceled(&self) -> bool {
        self.is_abandoned()
    }

    fn is_forwarded(&self) -> bool {
        matches!(self, Responder::Callback(_))
    }
}

/// State shared by all threads of the member.
pub struct Shared {
    /// The latest applied state that the core thread has published.
    pub applied: Published,
    /// Whether a leader is known.
    pub leader: watch::Sender<bool>,
    /// The leader's ID, or 0 if no leader is known.
    pub leader_id: AtomicU64,
    /// Whether this member is a learner.
    pub learner: AtomicBool,
    /// The overall gRPC health status, reported for the empty service name.
    pub healthy: watch::Sender<bool>,
    /// Whether the member has applied the attributes entry that it proposes at startup, and
    /// therefore everything that was committed while it was down.
    pub caught_up: AtomicBool,
    pub started: Instant,
    /// The server-side request timeout (etcd `ReqTimeout`).
    pub timeout: Duration,
    /// Whether this member has been removed from the cluster.
    pub removed: AtomicBool,
    /// Whether the core thread is idle and `applied` can serve linearizable reads directly
    /// ([`member::Member::can_skip_read_index`]). Such reads then need not wake the core thread.
    pub can_read_locally: AtomicBool,
    /// Whether backend flushes are falling behind writes, in which case they are not throttled.
    pub flush_lagging: AtomicBool,
    /// Tracks request activity, so that background work knows when to yield the CPU.
    pub activity: throttle::Activity,
    /// The token provider and the password hashing pool.
    pub auth: auth::Auth,
    /// Signaled after publishing a state in which users, roles or the auth switch have changed.
    pub auth_changed: watch::Sender<()>,
    /// The database snapshots that are being sent.
    pub db_snapshots: db_snapshot::DbSnapshots,
    /// The TLS certificates in use, for expiry and reload metrics.
    pub credentials: security::Credentials,
    /// The member's latest raft and backend status, for metrics.
    pub status: Mutex<stats::MemberStatus>,
    /// Feature gates: name, stage, and whether it is on.
    pub features: Vec<(String, &'static str, bool)>,
    /// The backend size quota in bytes.
    pub quota: i64,
    /// An apply that takes longer counts as slow.
    pub slow_apply: Duration,
    /// Maximum request size in bytes. It also sets the chunk size of RangeStream.
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction. Nested transactions count against their
    /// parent's limit.
    pub max_txn_ops: usize,
    pub progress_interval_ms: u64,
}

impl Shared {
    /// Makes `applied` the state that all threads read.
    fn publish(&self, applied: std::sync::Arc<store::Applied>) {
        let version =
            |applied: &store::Applied| (applied.auth().is_enabled(), applied.auth().revision());
        let auth_changed = version(&self.applied.load()) != version(&applied);
        self.applied.store(applied);
        if auth_changed {
            self.auth_changed.send_replace(());
        }
    }

    /// Waits until this member has caught up after startup and may serve from local state. Returns
    /// `false` after the request timeout.
    ///
    /// Go etcd serves no requests before that, which means never if there is no leader. Here, a
    /// member without a leader stops waiting one request timeout after the process started.
    async fn catch_up(&self) -> bool {
        let (started, mut backoff) = (Instant::now(), auth::BACKOFF_MIN);
        while !self.caught_up.load(Ordering::Acquire) {
            if !*self.leader.borrow() && self.started.elapsed() >= self.timeout {
                return true;
            }
            if started.elapsed() >= self.timeout {
                return false;
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(auth::BACKOFF_MAX);
        }
        true
    }
}

/// Monotonic milliseconds since the process started.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    pub fn now_ms(self) -> u64 {
        u64::try_from(self.0.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The `nice` value of background threads. Under CPU contention it gives the WAL, apply and network
/// threads three times their share. A higher value would let backend flushes fall behind writes.
const BACKGROUND_NICE: i32 = 5;

/// Spawns a low-priority thread for long-running work that writes do not wait for.
///
/// # Errors
/// The thread could not be spawned.
fn background(name: String, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread(name).spawn(move || {
        // On Linux, `nice` affects only the calling thread.
        if let Err(e) = rustix::process::nice(BACKGROUND_NICE) {
            tracing::debug!(error = %e, "failed to lower the priority of a background thread");
        }
        work();
    })
}

/// Returns a builder for a thread whose stack is large enough for the most deeply nested request.
pub fn thread(name: String) -> std::thread::Builder {
    std::thread::Builder::new().name(name).stack_size(api::wire::STACK_BYTES)
}

/// Spawns a named thread at normal priority.
///
/// # Errors
/// The thread could not be spawned.
fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fatal> {
    thread(name.into()).spawn(work).map_err(|e| Fatal::new(format!("cannot start a thread: {e}")))
}

/// Announces readiness to systemd and with the log line that scripts wait for.
fn notify_ready() {
    tracing::info!("ready to serve client requests");
    if let Err(e) = crate::systemd::ready() {
        tracing::warn!(error = %e, "failed to notify systemd for readiness");
    }
}
