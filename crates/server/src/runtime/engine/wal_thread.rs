//! The WAL thread. All tasks that arrive during one sync share the next one.

use super::stepping::Stepper;
use crate::runtime::process::lifecycle::{Lifecycle, Phase};
use crate::runtime::process::pending_io::as_wal_writer;
use crate::runtime::process::threads::spawn;
use crate::runtime::state::wal_queue::{WalMessage, WalQueue};
use member::{Fatal, Input, WalSynced, WalTask, WalWriter};
use queue::Receiver;
use std::thread::JoinHandle;
use std::time::Instant;

/// A handle to the WAL thread. Dropping it makes the thread exit after the queued tasks.
pub struct WalThread {
    queue: WalQueue,
    thread: Option<JoinHandle<Option<WalWriter>>>,
}

impl WalThread {
    /// Starts the thread, which reads `messages`, the other end of `queue`.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub fn start(
        writer: WalWriter,
        queue: WalQueue,
        messages: Receiver<WalMessage>,
        stepper: Stepper,
        lifecycle: Lifecycle,
    ) -> Result<WalThread, Fatal> {
        let thread = spawn("wal-writer", move || run(writer, &messages, &stepper, &lifecycle))?;
        Ok(WalThread { queue, thread: Some(thread) })
    }

    /// Waits for the queued tasks, and returns the WAL writer.
    ///
    /// # Errors
    /// The thread has failed.
    pub fn into_writer(mut self) -> Result<WalWriter, Fatal> {
        self.queue.stop();

        let writer = self.thread.take().and_then(|thread| thread.join().ok().flatten());
        writer.ok_or_else(|| Fatal::Internal("the WAL thread exited unexpectedly".into()))
    }
}

impl Drop for WalThread {
    fn drop(&mut self) {
        self.queue.stop();
    }
}

fn run(
    mut writer: WalWriter,
    messages: &Receiver<WalMessage>,
    stepper: &Stepper,
    lifecycle: &Lifecycle,
) -> Option<WalWriter> {
    let mut is_stopping = false;
    while !is_stopping && let Ok(first) = messages.recv() {
        let mut batch = Vec::new();
        for message in std::iter::once(first).chain(messages.try_iter()) {
            match message {
                WalMessage::Tasks(tasks) => batch.extend(tasks),
                WalMessage::Stop => is_stopping = true,
            }
        }

        match as_wal_writer(|| write(&mut writer, batch)) {
            Ok(done) => stepper.deliver_from_wal(done.map(|done| Input::WalSynced(done).into())),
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

/// Executes and syncs `batch`. Returns `None` if it is empty.
fn write(writer: &mut WalWriter, batch: Vec<WalTask>) -> Result<Option<Box<WalSynced>>, Fatal> {
    if batch.is_empty() {
        return Ok(None);
    }
    for task in batch {
        writer.execute(task)?;
    }

    let started = Instant::now();
    let done = writer.sync()?;
    let duration_ms = started.elapsed().as_micros().div_ceil(1000) as u64;
    Ok(Some(Box::new(WalSynced { duration_ms, ..done })))
}
