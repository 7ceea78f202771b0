//! A pool whose threads start when jobs need them, so that a small cluster does not pay for the
//! parallelism of a large one.

use super::lifecycle::Lifecycle;
use super::threads;
use parking_lot::Mutex;
use queue::{Receiver, Sender, queue};
use std::sync::Arc;

type Job = Box<dyn FnOnce() + Send>;

/// Starts jobs in order. Its threads stay until the pool is dropped and its queue is empty.
pub struct ThreadPool {
    name: &'static str,
    max_threads: usize,
    /// The callers limit the number of jobs.
    jobs: Sender<Job>,
    queued: Receiver<Job>,
    counts: Arc<Mutex<Counts>>,
    lifecycle: Lifecycle,
    span: tracing::Span,
}

#[derive(Default)]
struct Counts {
    threads: usize,
    /// Jobs that are queued or running.
    unfinished: usize,
}

impl ThreadPool {
    /// Creates a pool without threads, for the member that the calling thread belongs to.
    pub fn new(name: &'static str, max_threads: usize) -> ThreadPool {
        let (jobs, queued) = queue(usize::MAX);

        ThreadPool {
            name,
            max_threads,
            jobs,
            queued,
            counts: Arc::default(),
            lifecycle: threads::lifecycle(),
            span: tracing::Span::current(),
        }
    }

    /// Queues `job`, and starts a thread if all are busy. If not even one can be started, the
    /// member stops, as a Go program would.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) {
        let mut counts = self.counts.lock();
        if counts.unfinished >= counts.threads && counts.threads < self.max_threads {
            match self.start_thread(counts.threads) {
                Ok(()) => counts.threads += 1,
                Err(_) if counts.threads > 0 => {}
                Err(error) => {
                    self.lifecycle.fail(error);
                    return;
                }
            }
        }
        counts.unfinished += 1;
        drop(counts);

        // Sending cannot fail, because the pool has a receiver too.
        let _ = self.jobs.send(Box::new(job));
    }

    fn start_thread(&self, number: usize) -> Result<(), member::Fatal> {
        let queued = self.queued.clone();
        let counts = self.counts.clone();
        let lifecycle = self.lifecycle.clone();
        let work = move || {
            for job in queued.iter() {
                // The thread must survive a panic, because a queued job may own the pool.
                lifecycle.fail_on_panic(job);
                counts.lock().unfinished -= 1;
            }
        };

        let _entered = self.span.enter();
        threads::spawn_in(&self.lifecycle, &format!("{}-{number}", self.name), work)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_start_on_demand_up_to_the_limit() {
        let pool = ThreadPool::new("test", 2);
        let (release, blocked) = queue::<()>(0);
        let (done, finished) = queue(usize::MAX);

        for threads_before in [0, 1, 2, 2] {
            assert_eq!(pool.counts.lock().threads, threads_before);

            let blocked = blocked.clone();
            let done = done.clone();
            pool.run(move || done.send(blocked.recv()).unwrap());
        }

        drop((pool, release, done));
        assert_eq!(finished.iter().count(), 4);
        threads::lifecycle().wait_for_threads();
    }
}
