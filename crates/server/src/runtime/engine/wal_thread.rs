//! Runs the WAL writer on the core thread until the member [is pipelined], and after that on its
//! own thread.
//!
//! [is pipelined]: member::Member::is_pipelined

use super::idle_core::IdleCore;
use crate::runtime::process::lifecycle::{Lifecycle, Phase};
use crate::runtime::process::pending_io::as_wal_writer;
use crate::runtime::process::threads::spawn;
use member::{Fatal, Input, WalSynced, WalTask, WalWriter};
use queue::{Receiver, Sender, queue};
use std::thread::JoinHandle;

/// A handle to the WAL writer, which runs either inline or on its own thread.
pub struct WalHandle {
    inline: Option<Box<WalWriter>>,
    thread: Option<WalThread>,
}

/// A WAL writer that runs on its own thread.
pub struct WalThread {
    tasks: WalQueue,
    thread: JoinHandle<Option<WalWriter>>,
}

/// The queue to the WAL thread. It needs no limit, because raft bounds unstable entries and the
/// member rejects proposals beyond that.
#[derive(Clone)]
pub struct WalQueue(Sender<Vec<WalTask>>);

impl WalQueue {
    /// Queues `tasks`, and wakes the thread unless all of them can wait.
    ///
    /// # Errors
    /// The thread has exited.
    pub fn push(&self, tasks: Vec<WalTask>) -> Result<(), Fatal> {
        if tasks.is_empty() {
            return Ok(());
        }

        let can_wait = tasks.iter().all(|task| matches!(task, WalTask::Commit(_)));
        if self.0.try_send_without_wake(tasks, 0).is_err() {
            return Err(Fatal::Internal("the WAL thread exited unexpectedly".into()));
        }

        if !can_wait {
            self.0.wake();
        }
        Ok(())
    }
}

impl WalHandle {
    /// Creates a handle that runs the WAL writer on the calling thread.
    pub fn new(writer: WalWriter) -> WalHandle {
        WalHandle { inline: Some(Box::new(writer)), thread: None }
    }

    /// Moves the WAL writer to its own thread, if it does not have one yet.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub fn spawn_thread(&mut self, core: &IdleCore, lifecycle: &Lifecycle) -> Result<(), Fatal> {
        let Some(writer) = self.inline.take() else { return Ok(()) };

        let (tasks, queue) = queue(usize::MAX);
        let core = core.clone();
        let lifecycle = lifecycle.clone();

        let work = move || run(*writer, &queue, &core, &lifecycle);
        let thread = spawn("wal-writer", || as_wal_writer(work))?;
        self.thread = Some(WalThread { tasks: WalQueue(tasks), thread });
        Ok(())
    }

    /// Returns the queue of the writer's thread, if it has one.
    pub fn queue(&self) -> Option<WalQueue> {
        self.thread.as_ref().map(|thread| thread.tasks.clone())
    }

    /// Makes the writer's thread, if it has one, execute even the tasks that could wait.
    pub fn wake_thread(&self) {
        if let Some(thread) = &self.thread {
            thread.tasks.0.wake();
        }
    }

    /// Submits WAL tasks in order. An inline writer returns the sync result; a writer thread sends
    /// it later as [`Input::WalSynced`].
    ///
    /// # Errors
    /// The disk failed.
    pub fn submit(&mut self, tasks: Vec<WalTask>) -> Result<Option<WalSynced>, Fatal> {
        if tasks.is_empty() {
            return Ok(None);
        }

        if let Some(thread) = &self.thread {
            thread.tasks.push(tasks)?;
            return Ok(None);
        }

        let Some(writer) = &mut self.inline else {
            return Err(Fatal::Internal("the WAL writer is not running".into()));
        };
        for task in tasks {
            writer.execute(task)?;
        }

        let started = std::time::Instant::now();
        let done = writer.sync()?;
        let duration_ms = started.elapsed().as_micros().div_ceil(1000) as u64;
        Ok(Some(WalSynced { duration_ms, ..done }))
    }

    /// Waits for pending writes and returns the WAL writer.
    ///
    /// # Errors
    /// The WAL thread failed.
    pub fn into_writer(self) -> Result<WalWriter, Fatal> {
        match (self.inline, self.thread) {
            (Some(writer), _) => Ok(*writer),
            (None, Some(WalThread { tasks, thread })) => {
                // Closing the queue makes the thread return the writer.
                drop(tasks);
                let writer = thread.join().ok().flatten();
                writer.ok_or_else(|| Fatal::Internal("the WAL thread exited unexpectedly".into()))
            }
            (None, None) => Err(Fatal::Internal("the WAL writer is not running".into())),
        }
    }
}

/// Runs the WAL thread. All tasks that arrive during one sync share the next one.
fn run(
    mut writer: WalWriter,
    tasks: &Receiver<Vec<WalTask>>,
    core: &IdleCore,
    lifecycle: &Lifecycle,
) -> Option<WalWriter> {
    while let Ok(first) = tasks.recv() {
        let mut batch = first.into_iter().chain(tasks.try_iter().flatten());
        let written = batch.try_for_each(|task| writer.execute(task));

        match written.and_then(|()| writer.sync()) {
            // If the core has stopped, discard the result but keep writing the queued tasks.
            Ok(done) => core.complete(Input::WalSynced(Box::new(done)).into()),
            Err(e) => {
                lifecycle.fail(e);
                return None;
            }
        }
    }

    // A failed member does not join this thread. A returned writer would then keep its segments
    // locked after the thread counts as exited, when a recovery needs them.
    let has_failed = lifecycle.phase() == Phase::Failed;
    if has_failed { None } else { Some(writer) }
}
