//! The state that the calls of one client connection share.

use crate::client_log::{LogLimiter, remote_text};
use futures_util::task::AtomicWaker;
use oxetcd_net::Activity;
use parking_lot::Mutex;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use tokio::time::Instant;

/// The client connection to which memory is attributed. Clones refer to the same connection.
#[derive(Clone, Debug)]
pub struct Owner(Arc<OwnerState>);

#[derive(Debug, Default)]
struct OwnerState {
    id: u32,
    /// The client's address, or `None` for a Unix socket.
    remote: Option<SocketAddr>,
    must_close: AtomicBool,
    is_yielding: AtomicBool,
    waker: AtomicWaker,
    /// Bytes sent and received.
    transferred: AtomicU64,
    /// The hash and the user of the latest valid token in [`Owner::user_of`].
    last_user: Mutex<Option<(u64, String)>>,
    token_user: Mutex<Option<String>>,
    watchers: AtomicU64,
    /// Unset if the connection counts against no connection limit.
    activity: OnceLock<Arc<Activity>>,
}

impl Owner {
    /// Creates the owner for a new connection from `remote`, which is `None` for a Unix socket.
    pub fn new(remote: Option<SocketAddr>) -> Owner {
        static NEXT_ID: AtomicU32 = AtomicU32::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Owner(Arc::new(OwnerState { id, remote, ..OwnerState::default() }))
    }

    /// Returns the connection on which a [relayed](crate::relay()) request arrived.
    pub fn of<B>(request: &http::Request<B>) -> Owner {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Makes [`Owner::set_busy`] and [`Owner::set_idle`] update `activity`.
    pub(crate) fn track(&self, activity: Arc<Activity>) {
        self.0.activity.get_or_init(|| activity);
    }

    /// Records that a request has arrived, so that the connection is not closed as idle at the
    /// connection limit.
    pub fn set_busy(&self) {
        if let Some(activity) = self.0.activity.get() {
            activity.set_busy();
        }
    }

    /// See [`Activity::set_idle`].
    pub(crate) fn set_idle(&self) {
        if let Some(activity) = self.0.activity.get() {
            activity.set_idle();
        }
    }

    /// Closes the connection to release its memory, and reports that.
    pub fn evict(&self) {
        if !self.0.must_close.load(Ordering::Acquire) {
            metrics::Limit::MemoryEviction.report();
            log_eviction(self.0.remote);
        }
        self.close();
    }

    /// Closes the connection without completing its responses.
    pub fn close(&self) {
        self.0.must_close.store(true, Ordering::Release);
        self.0.waker.wake();
    }

    /// Completes when the connection must close. Only the task that drives the connection may call
    /// this.
    pub(crate) fn poll_closed(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.waker.register(cx.waker());
        if self.0.must_close.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Holds back the connection's calls until the other connections of this thread have run.
    ///
    /// Call this after expensive work. Tasks run in the order in which they were woken, so a
    /// connection with hundreds of expensive calls would otherwise finish all of them first.
    pub(crate) fn yield_thread(&self) {
        let was_yielding = self.0.is_yielding.swap(true, Ordering::Relaxed);
        if was_yielding {
            return;
        }

        let owner = self.clone();
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            owner.0.is_yielding.store(false, Ordering::Relaxed);
        });
    }

    /// Completes when the connection's calls may run; see [`Owner::yield_thread`].
    pub(crate) fn poll_runnable(&self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.0.is_yielding.load(Ordering::Relaxed) {
            return Poll::Ready(());
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Returns the user of `token`. Calls `verify` only if the token differs from the connection's
    /// latest valid one, so that naming the client does not verify a JWT again for every call.
    pub(crate) fn user_of(
        &self,
        token: &str,
        verify: impl FnOnce() -> Option<String>,
    ) -> Option<String> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(token);

        let mut last = self.0.last_user.lock();
        if last.as_ref().is_none_or(|(known, _)| *known != hash) {
            *last = verify().map(|user| (hash, user));
        }

        last.as_ref().map(|(_, user)| user.clone())
    }

    /// Returns the user of the latest token that the member has accepted on this connection.
    pub(crate) fn token_user(&self) -> &Mutex<Option<String>> {
        &self.0.token_user
    }

    /// Returns the number of watchers in all streams of this connection.
    pub(crate) fn watchers(&self) -> &AtomicU64 {
        &self.0.watchers
    }

    pub(crate) fn add_transferred(&self, bytes: usize) {
        self.0.transferred.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the connection's sequence number, which starts at 1 and wraps around.
    pub fn id(&self) -> u32 {
        self.0.id
    }
}

/// Logs that the accountant has evicted the connection from `remote`.
fn log_eviction(remote: Option<SocketAddr>) {
    static LIMITER: Mutex<LogLimiter> = Mutex::new(LogLimiter::new());
    let Some(suppressed) = LIMITER.lock().admit(Instant::now()) else { return };

    let remote = remote_text(remote);
    tracing::warn!(
        "remote-addr" = remote,
        suppressed,
        "closing client connection to free its buffered data for other clients; the shared memory \
         budget is exhausted"
    );
}

impl Default for Owner {
    fn default() -> Owner {
        Owner::new(None)
    }
}

impl member::memory::Connection for Owner {
    fn id(&self) -> u32 {
        self.0.id
    }

    fn host(&self) -> u128 {
        match self.0.remote.map(|remote| remote.ip()) {
            Some(IpAddr::V4(address)) => address.to_ipv6_mapped().to_bits(),
            Some(IpAddr::V6(address)) => address.to_bits(),
            None => 0,
        }
    }

    fn transferred(&self) -> u64 {
        self.0.transferred.load(Ordering::Relaxed)
    }
}
