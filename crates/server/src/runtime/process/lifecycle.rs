//! Stops a member: on request, after its removal from the cluster, or after a fatal error on any of
//! its threads.

use crate::config::Config;
use member::Fatal;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The reason why a member that was running has stopped.
#[derive(Debug)]
pub enum ExitReason {
    /// [`Lifecycle::stop`] was called.
    Requested,
    /// The member was removed from the cluster.
    Removed,
    /// The member hit a fatal error, which is already logged. Its threads may still be exiting.
    Failed(Fatal),
    /// Like `Failed`, but the member's data is damaged and the next start repairs it.
    NeedsRepair(Fatal),
}

/// The program in which a member runs. It owns everything that affects the whole process.
pub trait Host: Send + Sync + 'static {
    /// Called when the listeners are bound, with the TCP port of each client and peer URL that
    /// asked for port 0. The member continues with the modified `config`.
    fn on_bound(&self, _config: &mut Config, _client_ports: &[u16], _peer_ports: &[u16]) {}

    /// Called before the member opens its existing database at `path`. It may block.
    fn before_opening(&self, _path: &std::path::Path) {}

    /// Called inside a tokio runtime, before [`Host::on_ready`] and before any client is accepted.
    ///
    /// # Errors
    /// An error stops the member.
    fn before_serving(&self) -> std::io::Result<()> {
        Ok(())
    }

    /// Called once, when the member has a leader and has caught up. It must not block.
    fn on_ready(&self);

    /// Called before [`Host::on_ready`] and after each membership change.
    fn on_role(&self, _is_learner: bool) {}

    /// Returns how often to run the check of `/livez` for [`Host::on_live`], or `None` for never.
    fn liveness_interval(&self) -> Option<Duration> {
        None
    }

    /// Called each time that the check of `/livez` has passed. It must not block.
    fn on_live(&self, _has_leader: bool) {}

    /// Called when the member has stopped, before it rewrites its files for `cluster recover`.
    fn before_recovery(&self) {}
}

/// How far a member is on its way to stopping. The phase never decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    #[default]
    Running,
    /// Open requests may finish.
    Draining,
    /// Client connections are closed. The member still flushes and closes its files.
    Closing,
    /// The member exits without flushing, as in a crash.
    Failed,
}

/// A handle that stops one member and tracks its threads. Clones refer to the same member.
#[derive(Clone, Debug, Default)]
pub struct Lifecycle(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Changes only while `state` is locked, so that a wait on `changed` cannot miss it.
    phase: watch::Sender<Phase>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The first reported outcome. Later ones are its consequences.
    exit: Option<Result<ExitReason, Fatal>>,
    threads: usize,
    /// The flags that [`Lifecycle::flag`] has returned.
    flags: Vec<(Phase, Arc<AtomicBool>)>,
}

/// Counts a thread as running, and stops the member if that thread panics.
pub(in crate::runtime) struct ThreadGuard(pub Lifecycle);

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.report_panic();
        }

        self.0.update(|state| state.threads -= 1);
    }
}

impl Lifecycle {
    /// Starts a graceful shutdown, and returns immediately.
    pub fn stop(&self) {
        self.advance(Phase::Draining);
    }

    pub(crate) fn advance(&self, to: Phase) {
        self.update(|_| self.0.phase.send_modify(|phase| *phase = to.max(*phase)));
    }

    /// Stops the member because of `error`, and returns an error to send to any waiting client. The
    /// caller must abandon its work, because a retry after a disk failure is not safe.
    pub(in crate::runtime) fn fail(&self, error: Fatal) -> api::Error {
        self.update(|state| {
            state.exit.get_or_insert(Ok(ExitReason::Failed(error)));
            self.0.phase.send_replace(Phase::Failed);
        });
        api::Error::Stopped
    }

    /// Runs `work`. If it panics, the member stops but the calling thread continues.
    pub(in crate::runtime) fn fail_on_panic(&self, work: impl FnOnce()) {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).is_err() {
            self.report_panic();
        }
    }

    fn report_panic(&self) {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or_default();
        self.fail(Fatal::Internal(format!("the {name} thread panicked")));
    }

    pub(in crate::runtime) fn report_exit(&self, exit: Result<ExitReason, Fatal>) {
        self.update(|state| {
            state.exit.get_or_insert(exit);
        });
    }

    /// Blocks until the member has stopped or failed.
    pub(in crate::runtime) fn take_exit(&self) -> Result<ExitReason, Fatal> {
        let mut state = self.0.state.lock();
        self.0.changed.wait_while(&mut state, |state| state.exit.is_none());
        state.exit.take().expect("the wait ends only when there is an outcome")
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.0.phase.borrow()
    }

    /// Completes when the member is in `phase` or a later one.
    pub(in crate::runtime) async fn reached(&self, phase: Phase) {
        // Waiting cannot fail, because `self` holds the sender.
        let _ = self.0.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Returns a flag that is set when the member is in `phase` or a later one.
    #[cfg(feature = "backup")]
    pub(in crate::runtime) fn flag(&self, phase: Phase) -> Arc<AtomicBool> {
        let flag = Arc::<AtomicBool>::default();
        self.update(|state| state.flags.push((phase, flag.clone())));
        flag
    }

    /// Runs `work`, or returns `None` as soon as the member is stopping.
    pub(in crate::runtime) async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            result = work => Some(result),
            () = self.reached(Phase::Draining) => None,
        }
    }

    /// Wraps a task without which the member cannot work, because tokio would ignore its panic.
    pub(in crate::runtime) async fn critical(self, task: impl Future<Output = ()>) {
        let _guard = self.add_thread();
        task.await;
    }

    /// Blocks for `duration`, or until the member is stopping. Returns whether it is still running.
    pub(in crate::runtime) fn sleep(&self, duration: Duration) -> bool {
        let is_running = || self.phase() == Phase::Running;
        self.0.changed.wait_while_for(&mut self.0.state.lock(), |_| is_running(), duration);
        is_running()
    }

    pub(in crate::runtime) fn add_thread(&self) -> ThreadGuard {
        self.update(|state| state.threads += 1);
        ThreadGuard(self.clone())
    }

    /// Blocks until all threads of the member have released their files and sockets.
    pub(crate) fn wait_for_threads(&self) {
        self.0.changed.wait_while(&mut self.0.state.lock(), |state| state.threads > 0);
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.state.lock();
        change(&mut state);

        for (_, flag) in state.flags.iter().filter(|(phase, _)| self.phase() >= *phase) {
            flag.store(true, Ordering::Relaxed);
        }
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::process::threads;

    #[test]
    fn panic_on_an_indirectly_spawned_thread_fails_the_member() {
        let lifecycle = Lifecycle::default();
        let work = || {
            threads::spawn("child", || panic!("injected")).unwrap();
            assert!(!threads::lifecycle().sleep(Duration::from_secs(3600)));
            threads::lifecycle().fail(Fatal::Internal("a consequence".into()));
        };

        threads::spawn_in(&lifecycle, "parent", work).unwrap();
        lifecycle.wait_for_threads();

        let Ok(ExitReason::Failed(error)) = lifecycle.take_exit() else { panic!("no failure") };
        assert_eq!(error.to_string(), "the child thread panicked");
    }
}
