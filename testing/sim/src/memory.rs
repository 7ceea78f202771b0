//! Simulates clients that compete for the memory of one [`Accountant`].
//!
//! They send requests of any size, cancel them, hoard memory and stop reading. The checks are:
//!
//! * The claims stay within the capacity and the reserve, and all are released in the end.
//! * Nothing is refused, and no connection is closed, while the memory is free.
//! * A modest client on its own host is always served.
//! * Unless memory is hoarded, no request of a client that reads is refused.
//! * There is no deadlock: once no more requests arrive, every client that reads gets its answers.

use crate::disaster::Report;
use crate::rng::Rng;
use member::memory::{Accountant, Claim, Connection, Decision, Purpose, REVIEW_MS, Ticket};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The mutants that this simulation detects.
pub const MUTANTS: &[&str] = &["stalledConnectionKept", "stuckQueueKept"];

const CAPACITY: usize = 64 << 20;
const STEP_MS: u64 = 100;
const ARRIVALS_END_MS: u64 = 30_000;
/// Allows each of the requests that can arrive to wait for two reviews.
const DEADLINE_MS: u64 = ARRIVALS_END_MS / STEP_MS * 3 * REVIEW_MS;
/// Bytes of each response that a client reads in one step.
const READ_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behavior {
    /// Sends one request of at most 1 MiB at a time.
    Modest,
    Greedy,
    NeverReads,
}

#[derive(Clone, Debug)]
struct Client {
    id: u32,
    host: u128,
    behavior: Behavior,
    transferred: Rc<Cell<u64>>,
}

impl Connection for Client {
    fn id(&self) -> u32 {
        self.id
    }

    fn host(&self) -> u128 {
        self.host
    }

    fn transferred(&self) -> u64 {
        self.transferred.get()
    }
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Waiting { ticket: Ticket, bytes: usize },
    Running(Claim),
    Sending { claim: Claim, unread: usize },
}

#[derive(Debug)]
struct Call {
    client: Client,
    /// The memory of the request itself, which the call holds while it waits.
    request: Claim,
    stage: Stage,
}

struct World {
    rng: Rng,
    accountant: Accountant<Client, u64>,
    clients: Vec<Client>,
    /// The open calls, by the time of their arrival.
    calls: BTreeMap<u64, Call>,
    has_large_requests: bool,
    report: Report,
}

/// Runs the simulation for `seed`. With `verbose`, prints the open calls at each review.
///
/// # Errors
/// Returns a description of the failed check.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    let mut world = World::new(seed);

    for now_ms in (0..DEADLINE_MS).step_by(STEP_MS as usize) {
        if now_ms < ARRIVALS_END_MS {
            world.arrive(now_ms)?;
        } else if world.calls.values().all(|call| call.client.behavior == Behavior::NeverReads) {
            return world.finish();
        }
        world.advance()?;

        if now_ms.is_multiple_of(REVIEW_MS) {
            if verbose {
                println!("{now_ms} ms: {:?}", world.calls);
            }
            world.accountant.review();
            world.carry_out_decisions()?;
        }
    }
    Err(format!("deadlock: {} calls never end", world.calls.len()))
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let mut accountant = Accountant::default();
        accountant.measure(CAPACITY, 0, 0);

        let client = |id, host, behavior| Client { id, host, behavior, transferred: Rc::default() };
        let mut clients = vec![client(0, 0, Behavior::Modest)];
        for id in 1..2 + rng.below(20) as u32 {
            let behavior = *rng.pick(&[Behavior::Greedy, Behavior::NeverReads]);
            clients.push(client(id, (1 + rng.below(3)).into(), behavior));
        }

        let has_large_requests = rng.one_in(2);
        let calls = BTreeMap::new();
        World { rng, accountant, clients, calls, has_large_requests, report: Report::new() }
    }

    fn arrive(&mut self, id: u64) -> Result<(), String> {
        let client = self.rng.pick(&self.clients).clone();
        let is_modest = client.behavior == Behavior::Modest;
        if is_modest && self.calls.values().any(|call| call.client.id == client.id) {
            return Ok(());
        }

        let is_large = self.has_large_requests && !is_modest;
        let bytes = if is_large { self.rng.below(2 << 20) as usize } else { 8 << 10 };
        let request = Claim { purpose: Purpose::State, bytes };
        let is_free = self.accountant.used() + bytes <= CAPACITY;
        if self.accountant.try_hold(&client, Claim::default(), request).is_err() {
            self.count("requests refused on arrival");
            if is_free || is_modest {
                return Err(format!("{bytes} bytes were refused to {client:?}"));
            }
            return self.carry_out_decisions();
        }

        let max_bytes = if is_modest { 1 << 20 } else { (CAPACITY / 8 * 7) >> self.rng.below(8) };
        let bytes = 1 + self.rng.below(max_bytes as u64) as usize;
        let stage = match self.accountant.try_start(&client, bytes) {
            Some(claim) => Stage::Running(claim),
            None => Stage::Waiting { ticket: self.accountant.enqueue(&client, bytes, id), bytes },
        };
        self.calls.insert(id, Call { client, request, stage });

        if self.rng.one_in(10) {
            self.carry_out_decisions()?;
            let canceled = id.saturating_sub(self.rng.below(20) * STEP_MS);
            self.end(canceled);
        }
        self.carry_out_decisions()
    }

    /// Lets the server finish some requests, and the clients read their responses.
    fn advance(&mut self) -> Result<(), String> {
        for id in Vec::from_iter(self.calls.keys().copied()) {
            let Some(Call { client, stage, .. }) = self.calls.get_mut(&id) else { continue };

            match stage {
                Stage::Running(work) if self.rng.one_in(2) => {
                    let claim = Claim { purpose: Purpose::Transit, bytes: work.bytes };
                    if self.accountant.try_hold(client, *work, claim).is_err() {
                        return Err("a response was refused the memory of its request".into());
                    }
                    *stage = Stage::Sending { claim, unread: claim.bytes };
                }
                Stage::Sending { unread, .. } if client.behavior != Behavior::NeverReads => {
                    let read = READ_BYTES.min(*unread);
                    client.transferred.update(|bytes| bytes + read as u64);
                    *unread -= read;
                    if *unread == 0 {
                        self.end(id);
                    }
                }
                _ => continue,
            }
            self.carry_out_decisions()?;
        }
        Ok(())
    }

    fn carry_out_decisions(&mut self) -> Result<(), String> {
        loop {
            let used = self.accountant.used();
            // Two margins, and the loan for new requests.
            if used > CAPACITY / 16 * 19 + (self.clients.len() << 16) {
                return Err(format!("the claims have grown to {used} bytes"));
            }

            let decisions = self.accountant.take_decisions();
            if decisions.is_empty() {
                return Ok(());
            }

            // A request leaves space beside itself and the others that are in flight.
            let is_short = |call: &Call| match call.stage {
                Stage::Waiting { bytes, .. } => used + used / 4 + 2 * bytes > CAPACITY,
                _ => used > CAPACITY,
            };
            let is_short = self.calls.values().any(is_short);
            for decision in decisions {
                self.carry_out(decision, is_short)?;
            }
        }
    }

    fn carry_out(&mut self, decision: Decision<Client, u64>, is_short: bool) -> Result<(), String> {
        match decision {
            Decision::Start(id, client, claim) => {
                self.count("requests started after a wait");
                match self.calls.get_mut(&id) {
                    Some(call) => call.stage = Stage::Running(claim),
                    None => self.accountant.record(&client, claim, Claim::default()),
                }
            }
            Decision::Refuse(id, _) => {
                self.count("requests refused after a wait");
                let Some(client) = self.end(id) else { return Ok(()) };
                if !is_short || !self.has_large_requests || client.behavior == Behavior::Modest {
                    return Err(format!("a request of {client:?} was refused"));
                }
            }
            Decision::Close(client) => {
                self.count("connections closed");
                if !is_short || client.behavior == Behavior::Modest {
                    return Err(format!("{client:?} was closed"));
                }

                let calls = self.calls.iter().filter(|(_, call)| call.client.id == client.id);
                for id in Vec::from_iter(calls.map(|(id, _)| *id)) {
                    self.end(id);
                }
            }
        }
        Ok(())
    }

    /// Releases everything that a call holds. Returns its client, if it was open.
    fn end(&mut self, id: u64) -> Option<Client> {
        let Call { client, request, stage } = self.calls.remove(&id)?;
        match stage {
            Stage::Waiting { ticket, .. } => self.accountant.cancel(&client, ticket),
            Stage::Running(claim) | Stage::Sending { claim, .. } => {
                self.accountant.record(&client, claim, Claim::default())
            }
        }

        self.accountant.record(&client, request, Claim::default());
        Some(client)
    }

    fn finish(mut self) -> Result<Report, String> {
        while let Some((&id, _)) = self.calls.first_key_value() {
            self.end(id);
        }
        self.carry_out_decisions()?;

        match self.accountant.used() {
            0 => Ok(self.report),
            bytes => Err(format!("{bytes} bytes were never released")),
        }
    }

    fn count(&mut self, event: &str) {
        *self.report.entry(event.into()).or_default() += 1;
    }
}
