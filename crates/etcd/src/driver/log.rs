//! Runs the WAL writer on the core thread in a single-member cluster, and on its own thread once there are peers. With peers, heartbeats, votes and reads must not wait for a sync. Without them, a thread hop would only add latency.

use super::core::{Message, die};
use super::queue::{Receiver, Sender, queue};
use super::{Inbox, spawn};
use server::{Fatal, LogTask, LogWriter, Logged};
use std::thread::JoinHandle;

/// A handle to the WAL writer, which runs either inline or on its own thread.
pub struct Log {
    here: Option<Box<LogWriter>>,
    apart: Option<Apart>,
}

/// A WAL writer that runs on its own thread.
pub struct Apart {
    /// The WAL task queue. It needs no limit, because raft bounds unstable entries and the member rejects proposals beyond that.
    tasks: Sender<Vec<LogTask>>,
    thread: JoinHandle<LogWriter>,
}

impl Log {
    /// Creates a handle that runs the WAL writer on the calling thread.
    pub fn new(writer: LogWriter) -> Log {
        Log { here: Some(Box::new(writer)), apart: None }
    }

    /// Returns the WAL writer, unless it has moved to its own thread.
    pub fn here(&mut self) -> Option<&mut LogWriter> {
        self.here.as_deref_mut()
    }

    /// Moves the WAL writer to its own thread, if it does not have one yet.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub fn part(&mut self, inbox: &Inbox) -> Result<(), Fatal> {
        let Some(writer) = self.here.take() else { return Ok(()) };
        let (tasks, queue) = queue(usize::MAX);
        let inbox = inbox.clone();
        let thread = spawn("log", move || run(*writer, &queue, &inbox))?;
        self.apart = Some(Apart { tasks, thread });
        Ok(())
    }

    /// Submits WAL tasks in order. An inline writer returns the sync result; a writer thread sends it later as [`Message::WalSynced`].
    ///
    /// # Errors
    /// The disk failed.
    pub fn take(&mut self, tasks: Vec<LogTask>) -> Result<Option<Logged>, Fatal> {
        if let Some(apart) = &self.apart {
            apart.take(tasks);
            return Ok(None);
        }
        let writer = self.here().ok_or_else(|| Fatal::new("the WAL writer is not running"))?;
        tasks.into_iter().try_for_each(|task| writer.take(task))?;
        writer.sync().map(Some)
    }

    /// Waits for pending writes and returns the WAL writer.
    ///
    /// # Errors
    /// The WAL thread panicked.
    pub fn rejoin(self) -> Result<LogWriter, Fatal> {
        match (self.here, self.apart) {
            (Some(writer), _) => Ok(*writer),
            (None, Some(Apart { tasks, thread })) => {
                drop(tasks);
                thread.join().map_err(|_| Fatal::new("the WAL thread panicked"))
            }
            (None, None) => Err(Fatal::new("the WAL writer is not running")),
        }
    }
}

impl Apart {
    fn take(&self, tasks: Vec<LogTask>) {
        if !tasks.is_empty() && self.tasks.send(tasks).is_err() {
            die(&Fatal::new("the WAL thread exited unexpectedly"));
        }
    }
}

/// Runs the WAL thread. All tasks that arrive during one sync share the next one.
fn run(mut writer: LogWriter, tasks: &Receiver<Vec<LogTask>>, inbox: &Inbox) -> LogWriter {
    while let Ok(first) = tasks.recv() {
        let mut batch = first.into_iter().chain(tasks.try_iter().flatten());
        let done = batch.try_for_each(|task| writer.take(task)).and_then(|()| writer.sync());
        match done {
            // If the core has stopped, discard the result but keep writing the queued tasks.
            Ok(done) => drop(inbox.send(Message::Logged(Box::new(done)))),
            Err(e) => die(&e),
        }
    }
    writer
}
