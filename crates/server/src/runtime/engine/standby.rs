//! Runs the event loop while the core thread waits for a slow WAL sync.
//!
//! A member that has never been [pipelined] syncs on its core thread, which saves two thread
//! switches per write. If a sync takes long, the standby thread takes over until it returns. The
//! member then still reports its status, renews leases and times out writes, as if the WAL had its
//! own thread.
//!
//! [pipelined]: member::Member::is_pipelined

use super::core::Core;
use crate::runtime::process::threads::spawn;
use crate::runtime::state::inbox::{Inbox, Message};
use member::Fatal;
use parking_lot::{Mutex, MutexGuard};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Age of a sync from which the standby thread takes over, and the interval of its checks.
const TAKEOVER_AFTER: Duration = Duration::from_millis(250);

/// The core thread's handle to the standby thread. Dropping it joins that thread.
pub struct Standby {
    /// When the core thread began its current sync.
    syncing_since: Arc<Mutex<Option<Instant>>>,
    inbox: Inbox,
    /// The thread, and a channel whose closing stops it.
    thread: Option<(JoinHandle<()>, mpsc::Sender<()>)>,
}

impl Standby {
    /// Starts the thread, unless the member is pipelined. Its WAL then keeps its own thread.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub fn start(core: &Arc<Mutex<Core>>) -> Result<Standby, Fatal> {
        let inbox = core.lock().inbox_sender.clone();
        let mut standby = Standby { syncing_since: Arc::default(), inbox, thread: None };
        if core.lock().member.is_pipelined() {
            return Ok(standby);
        }

        let core = core.clone();
        let syncing_since = standby.syncing_since.clone();
        let (stop, stopped) = mpsc::channel();
        let thread = spawn("standby", move || {
            while stopped.recv_timeout(TAKEOVER_AFTER) == Err(RecvTimeoutError::Timeout) {
                take_over(&core, &syncing_since);
            }
        })?;

        standby.thread = Some((thread, stop));
        Ok(standby)
    }

    /// Runs `sync`, and lends `core` to the standby thread meanwhile.
    pub fn cover<T>(&self, core: &mut MutexGuard<Core>, sync: impl FnOnce() -> T) -> T {
        MutexGuard::unlocked(core, || {
            *self.syncing_since.lock() = Some(Instant::now());
            let result = catch_unwind(AssertUnwindSafe(sync));

            // The standby thread may be waiting for input. Even a panic needs `core` back.
            let since = self.syncing_since.lock().take();
            if is_slow(since) {
                let _ = self.inbox.try_send(Message::Wake);
            }
            result.unwrap_or_else(|panic| resume_unwind(panic))
        })
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        if let Some((thread, stop)) = self.thread.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

fn is_slow(syncing_since: Option<Instant>) -> bool {
    syncing_since.is_some_and(|since| since.elapsed() >= TAKEOVER_AFTER)
}

/// Steps the member for as long as a slow sync is in progress.
fn take_over(core: &Mutex<Core>, syncing_since: &Mutex<Option<Instant>>) {
    let is_needed = || is_slow(*syncing_since.lock());
    if !is_needed() {
        return;
    }

    // If the sync has just returned, the core thread may keep the lock indefinitely.
    let Some(mut core) = core.try_lock() else { return };
    while is_needed() && core.is_running() {
        core.step_without_wal();
    }
}
