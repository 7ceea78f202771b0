//! Lets the thread that has an input for the member step it, while the core thread sleeps.
//!
//! On a quiet member, waking a thread costs more CPU time than the step that it then runs, and a
//! write needs a step after each peer message, WAL sync and apply job. The threads that deliver
//! those therefore run the step themselves. Each input still goes through its queue, so the order
//! of inputs does not depend on which thread steps.
//!
//! A busy member does not do this, because it gains more from batches and from parallel stages.

use super::core::Core;
use crate::runtime::state::inbox::{Inbox, Message};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Period over which the time spent in steps is measured.
const LOAD_WINDOW: Duration = Duration::from_millis(100);
/// Time in steps per window from which a member is busy. It bounds what steps take from the threads
/// that run them.
const BUSY_FROM: Duration = Duration::from_millis(25);

/// Other threads' access to the core.
#[derive(Clone)]
pub struct IdleCore {
    core: Arc<Mutex<Weak<Mutex<Core>>>>,
    inbox: Inbox,
}

/// Ends the access when it is dropped, after waiting for a thread that is using the core.
pub struct Attachment<'a>(&'a IdleCore);

impl Drop for Attachment<'_> {
    fn drop(&mut self) {
        *self.0.core.lock() = Weak::new();
    }
}

impl IdleCore {
    pub fn new(inbox: Inbox) -> IdleCore {
        IdleCore { core: Arc::default(), inbox }
    }

    pub fn attach(&self, core: &Arc<Mutex<Core>>) -> Attachment<'_> {
        *self.core.lock() = Arc::downgrade(core);
        Attachment(self)
    }

    /// Handles the queued inputs on this thread if the core is idle. Never waits for the core. If
    /// it returns `false`, the caller must wake the core thread.
    pub fn try_step(&self) -> bool {
        let Some(access) = self.core.try_lock() else { return false };
        let Some(core) = access.upgrade() else { return false };

        core.try_lock().is_some_and(|mut core| core.step_if_idle())
    }

    /// Queues the result of admitted work, and has it handled by this thread or by the core thread.
    /// It is discarded if the member has stopped.
    pub fn complete(&self, result: Message) {
        let _ = self.inbox.try_send_without_wake(result, usize::MAX);

        let is_handled = self.try_step();
        if !is_handled {
            self.inbox.wake();
        }
    }
}

/// Measures how much time the member spends in steps.
pub struct Load {
    window_start: Instant,
    current: Duration,
    previous: Duration,
}

impl Load {
    pub fn new(now: Instant) -> Load {
        Load { window_start: now, current: Duration::ZERO, previous: Duration::ZERO }
    }

    /// Records an iteration of the event loop.
    pub fn record(&mut self, started: Instant, ended: Instant) {
        if started >= self.window_start + LOAD_WINDOW {
            self.window_start = started;
            self.previous = std::mem::take(&mut self.current);
        }
        self.current += ended - started;
    }

    pub fn is_busy(&self) -> bool {
        self.current.max(self.previous) >= BUSY_FROM
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_busy_until_a_whole_window_has_been_quiet() {
        let start = Instant::now();
        let mut load = Load::new(start);

        for (at_ms, took_ms, is_busy) in
            [(0, 20, false), (50, 5, true), (100, 1, true), (200, 1, false)]
        {
            let started = start + Duration::from_millis(at_ms);
            load.record(started, started + Duration::from_millis(took_ms));
            assert_eq!(load.is_busy(), is_busy, "at {at_ms} ms");
        }
    }
}
