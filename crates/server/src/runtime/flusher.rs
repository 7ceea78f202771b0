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
        let (started, commit, kind) = (Instant::now(), job.is_commit(), job.kind());
        let syncs = metrics::COMMIT_WRITE.sum();
        metrics::DEFRAG_INFLIGHT.set(i64::from(kind == JobKind::Defragment));
        metrics::SNAPSHOT_APPLY.set(i64::from(kind == JobKind::Install));
        match job.run(&|bytes| shared.scheduler.step(bytes)) {
            Ok(done) => {
                let took = started.elapsed().as_secs_f64();
                shared.db_snapshots.committed();
                metrics::DEFRAG_INFLIGHT.set(0);
                metrics::SNAPSHOT_APPLY.set(0);
                match kind {
                    JobKind::Defragment => metrics::DEFRAG.observe(took),
                    JobKind::Flush if commit => {
                        metrics::BACKEND_COMMIT.observe(took);
                        metrics::COMMIT_SPILL
                            .observe((took - (metrics::COMMIT_WRITE.sum() - syncs)).max(0.0));
                    }
                    JobKind::Flush | JobKind::Install => {}
                }
                if inbox.send(Input::FlushDone(Box::new(done)).into()).is_err() {
                    return;
                }
            }
            Err(e) => return drop(shared.lifecycle.fail(e)),
        }
    }
}
