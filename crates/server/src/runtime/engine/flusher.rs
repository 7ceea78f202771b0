//! The flush thread, which writes applied changes to the backend and defragments it.

use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::memory::Memory;
use crate::runtime::process::scheduler::Scheduler;
use crate::runtime::state::db_snapshot::DbSnapshots;
use crate::runtime::state::inbox::Inbox;
use member::{Input, JobKind};
use std::sync::Arc;
use std::time::Instant;

/// The handles that the flush thread uses.
pub struct Handles {
    pub db_snapshots: Arc<DbSnapshots>,
    pub lifecycle: Lifecycle,
    pub memory: Arc<Memory>,
    pub scheduler: Arc<Scheduler>,
}

/// Runs the flush thread, which executes flush jobs one at a time.
pub fn run(
    jobs: &crossbeam_channel::Receiver<Box<member::FlushJob>>,
    inbox: &Inbox,
    handles: &Handles,
) {
    crate::runtime::process::memory::use_background_arena(handles.memory.plan());

    let mut defragment_seconds = 0.0;
    for job in jobs {
        let started = Instant::now();
        let is_commit = job.is_commit();
        let kind = job.kind();
        let sync_seconds_before = metrics::COMMIT_WRITE.sum();
        metrics::DEFRAG_INFLIGHT.set(i64::from(kind == JobKind::Defragment));
        metrics::SNAPSHOT_APPLY.set(i64::from(kind == JobKind::Install));

        let done = match job.run(&|bytes| handles.scheduler.step(bytes)) {
            Ok(done) => done,
            Err(e) => {
                handles.lifecycle.fail(e);
                return;
            }
        };
        let took = started.elapsed().as_secs_f64();
        handles.db_snapshots.committed();

        metrics::DEFRAG_INFLIGHT.set(i64::from(done.is_defragment_unfinished()));
        metrics::SNAPSHOT_APPLY.set(0);

        let earlier_steps = std::mem::take(&mut defragment_seconds);
        match kind {
            JobKind::Defragment if done.is_defragment_unfinished() => {
                defragment_seconds = earlier_steps + took;
            }
            JobKind::Defragment => metrics::DEFRAG.observe(earlier_steps + took),
            JobKind::Flush if is_commit => {
                metrics::BACKEND_COMMIT.observe(took);
                let sync_seconds = metrics::COMMIT_WRITE.sum() - sync_seconds_before;
                metrics::COMMIT_SPILL.observe((took - sync_seconds).max(0.0));
            }
            JobKind::Flush | JobKind::Install => {}
        }

        if inbox.send(Input::FlushDone(Box::new(done)).into()).is_err() {
            return;
        }
    }
}
