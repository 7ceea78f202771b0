//! The apply thread, which applies committed entries while the core thread keeps running raft.

use super::stepping::Stepper;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::threads::spawn;
use crate::runtime::state::inbox::Message;
use member::{ApplyJob, Fatal};
use queue::{Sender, queue};
use std::time::Instant;

/// Starts the thread and returns its queue. The member runs at most one job at a time.
///
/// # Errors
/// The thread could not be spawned.
pub fn start(stepper: Stepper, lifecycle: Lifecycle) -> Result<Sender<Box<ApplyJob>>, Fatal> {
    let (sender, jobs) = queue::<Box<ApplyJob>>(1);

    spawn("apply", move || {
        for job in jobs.iter() {
            let started = Instant::now();
            match job.run() {
                Ok(done) => {
                    let applied = Message::Applied(Box::new(done), started.elapsed());
                    stepper.deliver_from_apply(applied);
                }
                Err(e) => {
                    lifecycle.fail(e);
                    return;
                }
            }
        }
    })?;

    Ok(sender)
}
