//! Does the work of the runtime's threads for one member, on the caller's thread.

use api::raft::Message;
use member::{ApplyJob, Effects, Fatal, FlushJob, Input, Member, Output, Responder};
use member::{WalTask, WalWriter};
use std::collections::VecDeque;

/// The WAL writer, the apply thread and the flush thread of a member whose responders are `T`.
///
/// Work completes at once, unless the test holds it. Its result then waits in `inbox`.
pub struct Workers<T> {
    pub wal: WalWriter,
    /// The inputs that the member has not received yet.
    pub inbox: Vec<Input<T>>,
    /// Whether WAL tasks wait in `wal_tasks`.
    pub holds_wal: bool,
    /// Whether an apply job waits in `apply_job`.
    pub holds_apply: bool,
    /// Whether flush jobs wait in `flush_jobs` for [`Workers::run_flush`].
    pub holds_flushes: bool,
    pub wal_tasks: Vec<WalTask>,
    pub apply_job: Option<Box<ApplyJob>>,
    pub flush_jobs: VecDeque<FlushJob>,
}

impl<T: Responder> Workers<T> {
    /// Returns workers that hold nothing.
    pub fn new(wal: WalWriter) -> Workers<T> {
        Workers {
            wal,
            inbox: Vec::new(),
            holds_wal: false,
            holds_apply: false,
            holds_flushes: false,
            wal_tasks: Vec::new(),
            apply_job: None,
            flush_jobs: VecDeque::new(),
        }
    }

    /// Passes the inbox to `member` without stepping it.
    pub fn deliver(&mut self, member: &mut Member<T>, now_ms: u64) -> Result<(), Fatal> {
        for input in self.inbox.drain(..) {
            member.handle(now_ms, input)?;
        }
        Ok(())
    }

    /// Delivers the inbox, steps `member` once, and syncs its WAL tasks. Returns its messages, and
    /// the outputs to [carry out](Workers::carry_out) in order.
    pub fn step(
        &mut self,
        member: &mut Member<T>,
        now_ms: u64,
    ) -> Result<(Vec<Message>, Vec<Output<T>>), Fatal> {
        self.deliver(member, now_ms)?;
        let Effects { messages, wal_tasks, outputs } = member.step(now_ms)?;

        self.wal_tasks.extend(wal_tasks);
        if !self.holds_wal && !self.wal_tasks.is_empty() {
            let synced = self.wal.execute_and_sync(std::mem::take(&mut self.wal_tasks))?;
            self.inbox.push(Input::WalSynced(Box::new(synced)));
        }

        // The test may have released a job since the previous step.
        self.run_apply_unless_held()?;
        Ok((messages, outputs))
    }

    /// Runs or holds an apply or flush job. Returns any other output, for the test to handle.
    pub fn carry_out(&mut self, output: Output<T>) -> Result<Option<Output<T>>, Fatal> {
        match output {
            Output::Apply(job) => {
                self.apply_job = Some(job);
                self.run_apply_unless_held()?;
            }
            Output::Flush(job) => {
                self.flush_jobs.push_back(*job);
                if !self.holds_flushes {
                    self.run_flush()?;
                }
            }
            other => return Ok(Some(other)),
        }
        Ok(None)
    }

    /// Runs the oldest flush job. Returns whether there was one.
    pub fn run_flush(&mut self) -> Result<bool, Fatal> {
        let Some(job) = self.flush_jobs.pop_front() else { return Ok(false) };

        self.inbox.push(Input::FlushDone(Box::new(job.run(&|_| ())?)));
        Ok(true)
    }

    fn run_apply_unless_held(&mut self) -> Result<(), Fatal> {
        if !self.holds_apply
            && let Some(job) = self.apply_job.take()
        {
            self.inbox.push(Input::ApplyDone(Box::new(job.run()?)));
        }
        Ok(())
    }
}
