//! The queue to the WAL thread. It needs no limit, because the member bounds the unsynced entries.

use member::{Fatal, WalTask};

/// A message to the WAL thread.
pub enum WalMessage {
    /// Execute these tasks, of which there may be none, and then offer to step the member.
    Tasks(Vec<WalTask>),
    /// Execute the earlier tasks, and exit.
    Stop,
}

/// The sending end of the WAL thread's queue.
#[derive(Clone)]
pub struct WalQueue(queue::Sender<WalMessage>);

/// Creates both ends of the queue.
pub fn channel() -> (WalQueue, queue::Receiver<WalMessage>) {
    let (sender, receiver) = queue::queue(usize::MAX);
    (WalQueue(sender), receiver)
}

impl WalQueue {
    /// Moves `tasks` to the queue, unless all of them can wait for a later one.
    ///
    /// # Errors
    /// The thread has exited.
    pub fn push_unless_lazy(&self, tasks: &mut Vec<WalTask>) -> Result<(), Fatal> {
        let can_wait = tasks.iter().all(|task| matches!(task, WalTask::Commit(_)));
        if can_wait { Ok(()) } else { self.push(std::mem::take(tasks)) }
    }

    /// Queues `tasks`.
    ///
    /// # Errors
    /// The thread has exited.
    pub fn push(&self, tasks: Vec<WalTask>) -> Result<(), Fatal> {
        let sent = self.0.send(WalMessage::Tasks(tasks));
        sent.map_err(|_| Fatal::Internal("the WAL thread exited unexpectedly".into()))
    }

    /// Makes the thread offer to step the member, as soon as it has finished its current sync.
    pub fn request_step(&self) {
        if self.0.backlog() == 0 {
            let _ = self.push(Vec::new());
        }
    }

    /// Makes the thread exit after the queued tasks.
    pub fn stop(&self) {
        let _ = self.0.send(WalMessage::Stop);
    }
}
