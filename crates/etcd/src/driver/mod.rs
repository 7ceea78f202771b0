//! The driver: owns threads, queues, sockets and timers, and runs one member.
//!
//! ```text
//! network threads ──Call──► core (member, log, apply) ──► readers ─┐
//!       ▲ ▲────post───────────┤   └─ Checkpoint ─► checkpointer    │ post: answers
//!       │ responses           └─ Published ─► hub ─ ReadHistory ─► readers
//!       └──────────────────────────────────────┴──────────────────┘
//! ```

mod auth;
mod brake;
pub mod core;
mod corruption;
pub mod courtesy;
mod disk;
pub mod door;
mod events;
mod first_election;
mod forward;
mod heartbeats;
pub mod hub;
pub mod image;
mod incoming;
pub(crate) mod join;
mod lists;
mod log;
mod memory;
mod meter;
pub(crate) mod net;
mod peers;
pub mod post;
mod queue;
pub mod readers;
mod release;
pub mod security;
mod slow;
mod spans;
mod start;
mod streams;
mod summary;
mod trace;

/// What reads bytes from outside, opened to the fuzzer.
#[doc(hidden)]
pub mod decoders {
    pub use super::auth::decoders::*;
    pub use super::join::decoders::*;
}
pub use start::{End, run};

use parking_lot::Mutex;
use server::member::Outcome;
use server::{Fatal, Who};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use store::Published;
use tokio::sync::{oneshot, watch};

/// The core's inbox.
pub type Inbox = queue::Sender<core::Message>;

/// Who waits for an answer, and how it reaches him.
#[derive(Debug)]
pub enum Ticket {
    Unary {
        out: oneshot::Sender<Outcome>,
        home: post::Home,
        /// When it was asked for.
        begun: Instant,
    },
    /// A RangeStream. Receives its principal once the published state is new enough to read from.
    Chunks { out: oneshot::Sender<Result<Who, api::Error>>, home: post::Home },
    /// A Snapshot stream. Receives the database snapshot and its storage version.
    Image(oneshot::Sender<Result<(image::Outgoing, String), api::Error>>),
    /// Not a client's: somebody who takes the outcome where it is made.
    Then(Then),
}

/// What is done with an outcome. Must not block.
pub struct Then(Box<dyn FnOnce(Outcome) + Send>);

impl std::fmt::Debug for Then {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Then")
    }
}

impl Ticket {
    /// A call's of now, on the network thread `home`.
    pub fn unary(out: oneshot::Sender<Outcome>, home: post::Home) -> Ticket {
        Ticket::Unary { out, home, begun: Instant::now() }
    }

    /// When a call was made; of others nobody wants to know.
    pub fn begun(&self) -> Option<Instant> {
        match self {
            Ticket::Unary { begun, .. } => Some(*begun),
            Ticket::Chunks { .. } | Ticket::Image(_) | Ticket::Then(_) => None,
        }
    }

    /// Returns whether the client has canceled its call, or the call's deadline has passed.
    pub fn is_abandoned(&self) -> bool {
        match self {
            Ticket::Unary { out, .. } => out.is_closed(),
            Ticket::Chunks { out, .. } => out.is_closed(),
            Ticket::Image(out) => out.is_closed(),
            Ticket::Then(_) => false,
        }
    }

    /// Runs `wait`, or returns `None` as soon as the client has abandoned its unary call. A request that waits outside of a
    /// bounded queue must use this, because a client can send and cancel any number of them.
    pub async fn unless_abandoned<T>(&mut self, wait: impl Future<Output = T>) -> Option<T> {
        let Ticket::Unary { out, .. } = self else { return Some(wait.await) };
        tokio::select! {
            result = wait => Some(result),
            () = out.closed() => None,
        }
    }

    /// A ticket whose outcome goes to `then`.
    pub fn then(then: impl FnOnce(Outcome) + Send + 'static) -> Ticket {
        Ticket::Then(Then(Box::new(then)))
    }
}

/// What all threads see.
pub struct Shared {
    /// The newest published state.
    pub applied: Published,
    /// Whether a leader is known.
    pub leader: watch::Sender<bool>,
    /// Who leads; 0 for nobody known.
    pub leader_id: AtomicU64,
    /// Whether this member is a learner.
    pub learner: AtomicBool,
    /// gRPC health of service "".
    pub healthy: watch::Sender<bool>,
    /// The member has applied the entry with its own attributes, which it asks for when it comes up: all that was decided while it
    /// was away is behind it.
    pub caught_up: AtomicBool,
    pub started: Instant,
    /// How long a request may take (etcd `ReqTimeout`).
    pub timeout: Duration,
    /// The cluster has removed this member.
    pub removed: AtomicBool,
    /// The core waits for work, and would let a linearizable read run on `applied` as it is
    /// ([`server::Member::is_alone_and_current`]): nobody needs to wake it for one.
    pub at_rest: AtomicBool,
    /// Checkpoints are slower than writes.
    pub is_behind: AtomicBool,
    /// What long work looks at to learn whether anyone waits.
    pub calls: courtesy::Calls,
    /// Tokens and passwords.
    pub auth: auth::Auth,
    /// Signaled after publishing a state in which users, roles or the auth switch have changed.
    pub auth_changed: watch::Sender<()>,
    /// The database snapshots that are being sent.
    pub images: image::Images,
    /// Certificates, for metrics.
    pub credentials: security::Credentials,
    /// The same of the member.
    pub standing: Mutex<meter::Standing>,
    /// Feature gates: name, stage, and whether it is on.
    pub features: Vec<(String, &'static str, bool)>,
    /// Bytes.
    pub quota: i64,
    /// An apply that takes longer counts as slow.
    pub slow_apply: Duration,
    /// Bytes; sizes the chunks of RangeStream.
    pub max_request_bytes: usize,
    /// Operations of a transaction, counted down into those inside it.
    pub max_txn_ops: usize,
    pub progress_interval_ms: u64,
}

impl Shared {
    /// Makes `applied` the state that all threads read.
    fn publish(&self, applied: std::sync::Arc<store::Applied>) {
        let version = |applied: &store::Applied| (applied.auth().is_enabled(), applied.auth().revision());
        let auth_changed = version(&self.applied.load()) != version(&applied);
        self.applied.store(applied);
        if auth_changed {
            self.auth_changed.send_replace(());
        }
    }

    /// Waits until this member knows the present, before it answers from its own state, but no longer than a request may take;
    /// whether it does. A Go member serves nobody before. Where there is no leader that would be for ever: then it is for the first
    /// seconds of the process here.
    async fn catch_up(&self) -> bool {
        let (begun, mut pace) = (Instant::now(), auth::PACE);
        while !self.caught_up.load(Ordering::Acquire) {
            if !*self.leader.borrow() && self.started.elapsed() >= self.timeout {
                return true;
            }
            if begun.elapsed() >= self.timeout {
                return false;
            }
            tokio::time::sleep(pace).await;
            pace = (pace * 2).min(auth::PACE_MAX);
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

/// How far long work steps back (`nice`): where processors are short, log, apply and network get three times the share.
/// More would let a checkpoint fall behind the writes that fill it.
const BACKGROUND_NICE: i32 = 5;

/// Starts a thread for work that may take long and that nobody's put waits for.
///
/// # Errors
/// The operating system gave no thread.
fn background(name: String, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread(name).spawn(move || {
        // Linux: of this thread alone.
        if let Err(e) = rustix::process::nice(BACKGROUND_NICE) {
            tracing::debug!(error = %e, "background work keeps its priority");
        }
        work();
    })
}

/// Returns a builder for a thread whose stack is large enough for the most deeply nested request.
pub fn thread(name: String) -> std::thread::Builder {
    std::thread::Builder::new().name(name).stack_size(api::wire::STACK_BYTES)
}

/// Starts a thread.
///
/// # Errors
/// The operating system gave none.
fn spawn<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> Result<JoinHandle<T>, Fatal> {
    thread(name.into()).spawn(work).map_err(|e| Fatal::new(format!("cannot start a thread: {e}")))
}

/// Tells whoever waits that the member serves: the log line that scripts match, and systemd.
fn ready() {
    tracing::info!("ready to serve client requests");
    if let Err(e) = crate::systemd::ready() {
        tracing::warn!(error = %e, "failed to notify systemd for readiness");
    }
}
