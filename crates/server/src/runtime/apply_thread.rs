//! The apply thread, which applies committed entries while the core thread keeps running raft.

use super::core::die;
use super::inbox::{Inbox, Message};
use super::queue::{Sender, queue};
use super::spawn;
use member::Fatal;
use member::member::ApplyJob;
use std::time::Instant;

/// Starts the thread and returns its queue. The member runs at most one job at a time.
///
/// # Errors
/// The thread could not be spawned.
pub fn start(inbox: Inbox) -> Result<Sender<Box<ApplyJob>>, Fatal> {
    let (sender, jobs) = queue::<Box<ApplyJob>>(1);
    spawn("apply", move || {
        for job in jobs.iter() {
            let started = Instant::now();
            match job.run() {
                Ok(done) => drop(inbox.send(Message::Applied(Box::new(done), started.elapsed()))),
                Err(e) => die(&e),
            }
        }
    })?;
    Ok(sender)
}
