//! Carries a fatal error from any thread to the caller of [`super::run`].

use member::Fatal;
use std::sync::mpsc;

/// The reason why a member that was running has stopped.
#[derive(Debug)]
pub enum ExitReason {
    /// The process received SIGINT or SIGTERM. Holds the signal number.
    Signal(i32),
    /// The member was removed from the cluster.
    Removed,
    /// The member hit a fatal error, which is already logged. Some of its threads still run, so the
    /// caller must exit the process.
    Failed(Fatal),
    /// Like `Failed`, but the member's data is damaged and the next start repairs it. The caller
    /// should replace the process with a new one.
    NeedsRepair,
}

/// Reports fatal errors to the thread that waits for the member to stop.
#[derive(Clone)]
pub struct FatalSender(pub(super) mpsc::Sender<Result<ExitReason, Fatal>>);

impl FatalSender {
    /// Reports `error` and blocks the calling thread forever. The thread must not continue, because
    /// after a disk failure or corruption it could neither retry nor respond safely.
    pub fn raise(&self, error: Fatal) -> ! {
        // Sending fails only if another error was reported first.
        drop(self.0.send(Ok(ExitReason::Failed(error))));
        loop {
            std::thread::park();
        }
    }
}
