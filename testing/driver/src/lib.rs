//! Drives one member as the runtime does, but on the test's thread and clock.
//!
//! [`Workers`] carries out the effects that need no peer or client, for tests of any number of
//! members. [`Driver`] adds the clock and the clients of a single one. Its methods that return no
//! `Result` panic if the member fails.

mod config;
mod workers;

pub use config::{boot_config, initial_cluster, member_config};
pub use workers::Workers;

pub mod procedure;

use api::raft::Message;
use member::fair::{Class, Flow};
use member::{BootConfig, Call, Fatal, Input, Member, Outcome, Output};
use member::{PeerView, Principal, Request, Responder};

/// The responder of a client that never cancels.
pub struct Caller<N> {
    /// The name under which the response is recorded.
    pub name: N,
    /// The queue in which a delayed write waits.
    pub flow: Flow,
}

impl<N> Caller<N> {
    /// Returns a caller that writes through the connection `client`.
    pub fn new(name: N, client: u32) -> Caller<N> {
        Caller { name, flow: Flow { user: 0, client, class: Class::Write } }
    }
}

impl<N> Responder for Caller<N> {
    fn is_canceled(&self) -> bool {
        false
    }

    fn is_forwarded(&self) -> bool {
        false
    }

    fn flow(&self) -> Flow {
        self.flow
    }
}

/// A running member. Its WAL tasks, apply jobs and reads complete at once. Its flush jobs wait for
/// the test by default. `N` is the type of the callers' names.
pub struct Driver<N = &'static str> {
    pub member: Member<Caller<N>>,
    pub workers: Workers<Caller<N>>,
    pub now_ms: u64,
    /// The responses in the order in which they were sent, each with the name of its caller.
    pub responses: Vec<(N, Outcome)>,
    /// The messages to peers, which the test may deliver.
    pub messages: Vec<Message>,
    /// Whether a read that the store rejects gets an error response instead of failing the step.
    pub allows_rejected_reads: bool,
    /// What each peer responds when its view is fetched, or `None` if it does not respond.
    pub peer_view: Option<PeerView>,
    max_txn_ops: usize,
}

impl<N: PartialEq> Driver<N> {
    pub fn boot(config: BootConfig) -> Result<Driver<N>, Fatal> {
        let now_ms = config.now_ms;
        let max_txn_ops = config.member.max_txn_ops;

        let (member, wal, _warnings) = Member::boot(config)?;
        Ok(Driver {
            member,
            workers: Workers { holds_flushes: true, ..Workers::new(wal) },
            now_ms,
            responses: Vec::new(),
            messages: Vec::new(),
            allows_rejected_reads: false,
            peer_view: Some(PeerView::default()),
            max_txn_ops,
        })
    }

    /// Passes an input to the member without stepping it.
    pub fn handle(&mut self, input: Input<Caller<N>>) {
        self.member.handle(self.now_ms, input).unwrap();
    }

    /// Steps the member once and carries out the effects.
    pub fn step(&mut self) {
        self.try_step().unwrap();
    }

    /// Returns whether a WAL sync or a job completed, in which case the next step can follow at
    /// once.
    fn try_step(&mut self) -> Result<bool, Fatal> {
        let (messages, outputs) = self.workers.step(&mut self.member, self.now_ms)?;
        self.messages.extend(messages);

        for output in outputs {
            match self.workers.carry_out(output)? {
                Some(Output::Reply { responder, result }) => {
                    self.responses.push((responder.name, result));
                }
                Some(Output::Read { responder, request, .. }) => {
                    let result = self.read(request)?;
                    self.responses.push((responder.name, result));
                }
                Some(Output::FetchView(peer)) => {
                    self.workers.inbox.push(Input::View(peer, self.peer_view.clone()));
                }
                _ => {}
            }
        }

        let has_new_input = !self.workers.inbox.is_empty();
        self.workers.deliver(&mut self.member, self.now_ms)?;
        Ok(has_new_input)
    }

    fn read(&self, request: Request) -> Result<Outcome, Fatal> {
        match member::read::run(self.member.applied(), request, &|_| true) {
            Ok(response) => Ok(Ok(response)),
            Err(store::Error::Refused(e)) if self.allows_rejected_reads => Ok(Err(e)),
            Err(e) => Err(e.into()),
        }
    }

    /// Steps the member until no WAL sync or job completes.
    pub fn run(&mut self) {
        self.try_run().unwrap();
    }

    /// Like [`Driver::run`], but returns the error that stops the member.
    pub fn try_run(&mut self) -> Result<(), Fatal> {
        while self.try_step()? {}
        Ok(())
    }

    /// Advances the clock by `ms` and runs the member.
    pub fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
        self.run();
    }

    /// Passes a request to the member without stepping it.
    pub fn enqueue(&mut self, name: N, request: Request) {
        self.enqueue_from(Caller::new(name, 0), request);
    }

    pub fn enqueue_from(&mut self, caller: Caller<N>, request: Request) {
        let call = Call::new(caller, Principal::Member, request, self.max_txn_ops);
        self.handle(Input::Call(call));
    }

    /// Passes a request to the member and runs it.
    pub fn submit(&mut self, name: N, request: Request) {
        self.enqueue(name, request);
        self.run();
    }

    /// Removes and returns the oldest response to the caller `name`.
    pub fn take_response(&mut self, name: N) -> Option<Outcome> {
        let position = self.responses.iter().position(|(caller, _)| *caller == name)?;
        let (_, result) = self.responses.remove(position);
        Some(result)
    }

    /// Completes the oldest flush job and runs the member.
    pub fn finish_job(&mut self) {
        assert!(self.workers.run_flush().unwrap(), "no flush job is waiting");
        self.run();
    }

    /// Completes flush jobs until the member starts no more.
    pub fn finish_jobs(&mut self) {
        while self.workers.run_flush().unwrap() {
            self.run();
        }
    }

    pub fn stop(self) {
        self.member.stop(self.workers.wal, &mut Vec::new()).unwrap();
    }
}
