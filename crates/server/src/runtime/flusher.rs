//! The flush thread, which writes applied changes to the backend and defragments it.

use super::inbox::Inbox;
use super::shared::Shared;
use member::{Input, JobKind};
use std::sync::Arc;
use std::time::Instant;

/// Runs the flush thread, which executes flush jobs one at a time.
pub fn run(
    jobs: &crossbeam_channel::Receiver<Box<member::FlushJob>>,
    inbox: &Inbox,
    shared: Arc<Shared>,
) {
    super::memory::use_background_arena();

    for job in jobs {
        let started = Instant::now();
        let is_commit = job.is_commit();
        let kind = job.kind();
        let sync_seconds_before = metrics::COMMIT_WRITE.sum();
        metrics::DEFRAG_INFLIGHT.set(i64::from(kind == JobKind::Defragment));
        metrics::SNAPSHOT_APPLY.set(i64::from(kind == JobKind::Install));

        let done = match job.run(&|bytes| shared.scheduler.step(bytes)) {
            Ok(done) => done,
            Err(e) => {
                shared.lifecycle.fail(e);
                return;
            }
        };
        let took = started.elapsed().as_secs_f64();
        shared.db_snapshots.committed();

        metrics::DEFRAG_INFLIGHT.set(0);
        metrics::SNAPSHOT_APPLY.set(0);
        match kind {
            JobKind::Defragment => metrics::DEFRAG.observe(took),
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
