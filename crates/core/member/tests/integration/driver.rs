//! Drives one member as the runtime does, but on the test's thread and clock.

use member::fair::{Class, Flow};
use member::{BootConfig, Call, Fatal, FlushJob, Input, Member, Outcome, Output};
use member::{Principal, Request, Responder, WalWriter};

/// The responder of a client that never cancels.
pub struct Caller {
    /// The name under which the response is recorded.
    pub name: &'static str,
    /// The client in whose queue a delayed write waits.
    pub client: u32,
}

impl Responder for Caller {
    fn is_canceled(&self) -> bool {
        false
    }

    fn is_forwarded(&self) -> bool {
        false
    }

    fn flow(&self) -> Flow {
        Flow { user: 0, client: self.client, class: Class::Write }
    }
}

/// A running member. Its WAL tasks, apply jobs and reads complete at once, and its messages to
/// peers are dropped.
pub struct Driver {
    pub member: Member<Caller>,
    pub wal: WalWriter,
    pub now_ms: u64,
    /// The responses in the order in which they were sent, each with the name of its caller.
    pub responses: Vec<(&'static str, Outcome)>,
    /// Flush jobs that wait for the test to run them.
    pub jobs: Vec<FlushJob>,
    max_txn_ops: usize,
}

impl Driver {
    pub fn boot(config: BootConfig) -> Result<Driver, Fatal> {
        let now_ms = config.now_ms;
        let max_txn_ops = config.member.max_txn_ops;

        let (member, wal, _warnings) = Member::boot(config)?;
        Ok(Driver { member, wal, now_ms, responses: Vec::new(), jobs: Vec::new(), max_txn_ops })
    }

    /// Passes an input to the member without stepping it.
    pub fn handle(&mut self, input: Input<Caller>) {
        self.member.handle(self.now_ms, input).unwrap();
    }

    /// Steps the member once and carries out the effects. Returns whether a WAL sync or an apply
    /// job completed, in which case the next step can follow at once.
    pub fn step(&mut self) -> bool {
        let effects = self.member.step(self.now_ms).unwrap();
        let mut has_new_input = false;

        for output in effects.outputs {
            match output {
                Output::Reply { responder, result } => {
                    self.responses.push((responder.name, result));
                }
                Output::Read { responder, request, .. } => {
                    let response = member::read::run(self.member.applied(), request, &|_| true);
                    self.responses.push((responder.name, Ok(response.unwrap())));
                }
                Output::Apply(job) => {
                    let done = job.run().unwrap();
                    self.handle(Input::ApplyDone(Box::new(done)));
                    has_new_input = true;
                }
                Output::Flush(job) => self.jobs.push(*job),
                _ => {}
            }
        }

        if !effects.wal_tasks.is_empty() {
            for task in effects.wal_tasks {
                self.wal.execute(task).unwrap();
            }
            let synced = self.wal.sync().unwrap();
            self.handle(Input::WalSynced(Box::new(synced)));
            has_new_input = true;
        }

        has_new_input
    }

    /// Steps the member until it waits for neither the WAL nor an apply job.
    pub fn run(&mut self) {
        while self.step() {}
    }

    /// Advances the clock by `ms` and runs the member.
    pub fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
        self.run();
    }

    /// Passes a request to the member without stepping it.
    pub fn enqueue(&mut self, name: &'static str, request: Request) {
        self.enqueue_from(Caller { name, client: 0 }, request);
    }

    pub fn enqueue_from(&mut self, caller: Caller, request: Request) {
        let call = Call::new(caller, Principal::Member, request, self.max_txn_ops);
        self.handle(Input::Call(call));
    }

    /// Passes a request to the member and runs it.
    pub fn submit(&mut self, name: &'static str, request: Request) {
        self.enqueue(name, request);
        self.run();
    }

    /// Removes and returns the oldest response to the caller `name`.
    pub fn take_response(&mut self, name: &str) -> Option<Outcome> {
        let position = self.responses.iter().position(|(caller, _)| *caller == name)?;
        let (_, result) = self.responses.remove(position);
        Some(result)
    }

    /// Completes the oldest flush job and runs the member.
    pub fn finish_job(&mut self) {
        let done = self.jobs.remove(0).run(&|_| ()).unwrap();
        self.handle(Input::FlushDone(Box::new(done)));
        self.run();
    }

    /// Completes flush jobs until the member starts no more.
    pub fn finish_jobs(&mut self) {
        while !self.jobs.is_empty() {
            self.finish_job();
        }
    }

    pub fn stop(self) {
        self.member.stop(self.wal, &mut Vec::new()).unwrap();
    }
}
