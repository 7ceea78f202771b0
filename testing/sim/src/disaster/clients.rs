//! The clients. They write, read, save database snapshots and watch, each time at a random member.

use super::ledger::{self, Contents};
use super::machine::{MACHINES, Responder};
use super::world::{Failure, World, read_database};
use api::pb::etcdserverpb as pb;
use api::{Lineage, Revision};
use member::status::MemberStatus;
use member::watch::{self, Effects, StreamRequest};
use member::{Call, Fatal, Input, Output, Principal, Request, Response, Wait};
use std::collections::BTreeSet;
use store::Applied;
use store::watch::{Effect, StreamId};

/// A request that has been sent to a member.
pub enum Pending {
    Put(u64),
    /// A linearizable read, with the number of writes that were acknowledged before it.
    Read {
        required: usize,
    },
    /// A database snapshot, with the same number.
    Snapshot {
        required: usize,
    },
    /// The linearizable read that a watch waits for.
    Watch,
    /// The request of this machine for the database of a member with this status.
    Database(usize, Box<MemberStatus>),
}

/// A client that watches all keys, and resumes where it has left off after each reconnection.
#[derive(Debug, Default)]
pub struct Watcher {
    /// The revision at which it resumes, or `None` if it must list the keys first.
    pub next: Option<Revision>,
    /// The writes that it has listed, or received an event for.
    seen: BTreeSet<u64>,
    /// The histories in which it has watched. The current one is the last.
    lineages: Vec<Lineage>,
}

impl Watcher {
    fn request(&self) -> pb::WatchRequest {
        let start_revision = self.next.unwrap_or_default().0;
        let create = pb::WatchCreateRequest { start_revision, ..ledger::watch_all() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        pb::WatchRequest { request_union }
    }

    /// Returns whether the watch service cancels the watch in the state `applied`.
    fn is_canceled(&self, applied: &Applied) -> bool {
        let mut service = crate::streams::new_service(applied, 1000);
        let stream = StreamId(1);
        let request = self.request();
        let principal = Principal::Anonymous;
        let request = StreamRequest { stream, principal, request, admitted: Ok(()), permit: () };
        let mut effects = Effects::default();
        service.step(0, applied, watch::Input::Open(stream), &mut effects);
        service.step(0, applied, watch::Input::Request(Box::new(request)), &mut effects);

        let cancels =
            |effect: &Effect| matches!(effect, Effect::Send { response, .. } if response.canceled);
        effects.hub.iter().any(cancels)
    }

    /// Notes that the watch resumes in the history `lineage`, which is at `revision`.
    ///
    /// # Errors
    /// An operator has just begun that history, and the watcher waits for a later revision.
    fn enter(&mut self, lineage: Lineage, revision: Revision) -> Result<(), String> {
        let is_same = |known: &Lineage| !known.conflicts_with(lineage);
        if self.lineages.last().is_some_and(is_same) {
            return Ok(());
        }

        let is_new = lineage.origin() != Lineage::EMPTY && !self.lineages.iter().any(is_same);
        self.lineages.push(lineage);

        // Only a watcher that is ahead of the new history can be told.
        match self.next.take() {
            Some(next) if is_new && next > revision + 1 => {
                Err(format!("a watch waits for revision {next} in a new history at {revision}"))
            }
            _ => Ok(()),
        }
    }

    /// Takes the events that lead to `contents` at `revision`. Returns the number of its writes
    /// that the watcher has missed.
    fn receive(&mut self, contents: &Contents, revision: Revision) -> usize {
        let next = self.next.unwrap_or_default();
        let is_missed =
            |(serial, written): &(&u64, &Revision)| **written < next && !self.seen.contains(serial);
        let missed = contents.revisions.iter().filter(is_missed).count();

        self.seen.extend(contents.revisions.keys());
        self.next = Some(next.max(revision + 1));
        missed
    }
}

impl World {
    pub(super) fn register(&mut self, pending: Pending) -> Responder {
        self.next_serial += 1;
        self.calls.insert(self.next_serial, pending);
        self.next_serial
    }

    /// Sends a request to a random member that serves clients.
    pub(super) fn send_request(&mut self) -> Result<(), String> {
        let m = self.rng.below(MACHINES as u64) as usize;
        let Some(process) = self.machines[m].process().filter(|process| process.is_serving) else {
            return Ok(());
        };
        if process.member.wait().is_some_and(Wait::is_fence) {
            return Ok(());
        }

        let serial = self.next_serial;
        let required = self.ledger.required.len();
        let read = Request::Range(pb::RangeRequest { key: ledger::key(0), ..Default::default() });
        let must_read = watch::needs_read_index(process.member.applied(), &self.watcher.request());

        let (pending, request) = match self.rng.below(50) {
            0 => (Pending::Snapshot { required }, Request::Snapshot(pb::SnapshotRequest {})),
            1..5 if must_read => (Pending::Watch, read),
            1..5 => {
                let result = self.watch(m);
                return self.handle_failure(m, result);
            }
            5..14 => (Pending::Read { required }, read),
            _ if !self.is_writing => return Ok(()),
            _ => {
                let key = ledger::key(serial);
                let put =
                    pb::PutRequest { key, value: ledger::value(serial), ..Default::default() };
                (Pending::Put(serial), Request::Put(put))
            }
        };

        let call = Call::new(self.register(pending), Principal::Member, request, 1);
        self.process(m).workers.inbox.push(Input::Call(call));
        Ok(())
    }

    /// Forgets the requests in progress, because the required writes are about to change.
    pub fn cancel_calls(&mut self) {
        self.calls.clear();
    }

    /// Lets the watcher resume at machine `m`, and checks that it misses no event without an error.
    fn watch(&mut self, m: usize) -> Result<(), Failure> {
        let member = &self.process(m).member;
        let applied = member.applied().clone();
        let lineage = member.provenance().history.lineage;
        let contents = Contents::of(&applied).map_err(Fatal::from)?;

        if self.watcher.is_canceled(&applied) {
            self.count("watches canceled after a restore");
            self.watcher.next = None;
        }

        let entered = self.watcher.enter(lineage, applied.revision());
        let missed = self.watcher.receive(&contents, applied.revision());
        if self.may_mix_histories || self.has_run_go {
            return Ok(());
        }

        entered?;
        if missed > 0 && !self.ledger.is_loss_excused {
            return Err(format!("a watch has missed {missed} events without an error").into());
        }
        Ok(())
    }

    /// Checks that `applied`, which a client takes for current, has the first `required` writes.
    fn check_current(
        &mut self,
        what: &str,
        applied: &Applied,
        required: usize,
    ) -> Result<(), Failure> {
        let contents = Contents::of(applied).map_err(Fatal::from)?;
        if !self.may_mix_histories {
            self.ledger.check_read(&contents, required).map_err(|e| format!("{what}: {e}"))?;
        }
        Ok(())
    }

    /// Handles an output of machine `m` that yields no input for it.
    pub(super) fn deliver(&mut self, m: usize, output: Output<Responder>) -> Result<(), Failure> {
        let applied = self.process(m).member.applied().clone();

        match output {
            Output::Serving => self.process(m).is_serving = true,
            Output::Reply { responder, result } => {
                if let (Some(Pending::Put(serial)), Ok(Response::Put(response))) =
                    (self.calls.remove(&responder), result)
                {
                    let header = response.header.expect("a response has a header");
                    self.ledger.acknowledge(serial, Revision(header.revision));
                }
            }
            Output::Read { responder, .. } => match self.calls.remove(&responder) {
                Some(Pending::Read { required }) => {
                    self.check_current("a linearizable read", &applied, required)?;
                }
                Some(Pending::Watch) => self.watch(m)?,
                _ => {}
            },
            Output::Snapshot { responder, is_confirmed } => match self.calls.remove(&responder) {
                Some(Pending::Database(to, source)) => {
                    let result = self.finish_repair(to, &source, &read_database(&applied)?);
                    self.handle_failure(to, result)?;
                }
                Some(Pending::Snapshot { required }) if is_confirmed => {
                    let options = store::Options::default();
                    let saved = crate::db_snapshot::open(&read_database(&applied)?, options)?;
                    self.check_current("a snapshot", &saved, required)?;
                }
                Some(Pending::Snapshot { .. }) => self.count("snapshots marked as unconfirmed"),
                _ => {}
            },
            Output::RaftLog(line) => self.log(|| format!("m{m}: {}", line.text)),
            _ => {}
        }
        Ok(())
    }
}
