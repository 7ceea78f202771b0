//! The clients, their calls at the members, and the checks.

use super::cluster::Cluster;
use crate::disaster::Report;
use crate::disaster::machine::{MACHINES, Responder};
use crate::rng::Rng;
use api::LeaseId;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::recipes::{self, Contender, QueueStatus, Release};
use member::{Request, Response};
use std::collections::{BTreeMap, BTreeSet};
use store::Applied;

const NAME: &[u8] = b"lock";
const CLIENTS: usize = 3;
/// The latency of the network.
const STEP_MS: u64 = 50;
/// How long members are cut off and calls are canceled.
const FAULTS_MS: u64 = 120_000;
/// How long the cluster may take to become quiet, and then to let every client win.
const LIVENESS_MS: u64 = 30_000;
/// The TTL of the leases in seconds, which exceeds a run.
const TTL: i64 = 3600;

/// Identifies a call of a client.
type CallId = u64;

#[derive(Clone, Copy, Debug)]
enum Client {
    Idle,
    /// It waits for the result of this call.
    Calling(CallId),
    /// It has won with a key of this create revision.
    Holding(i64),
}

/// A call at a member, which has one request in progress.
#[derive(Debug)]
struct Call {
    id: CallId,
    client: usize,
    node: usize,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Enqueuing,
    Checking(Contender),
    Withdrawing(Contender),
    Releasing(Release),
}

pub struct World {
    rng: Rng,
    now_ms: u64,
    cluster: Cluster,
    /// Whether the clients campaign and resign, instead of locking and unlocking.
    is_election: bool,
    has_faults: bool,
    /// Whether idle clients start calls.
    is_contending: bool,
    clients: [Client; CLIENTS],
    calls: BTreeMap<Responder, Call>,
    last_call: CallId,
    /// The create revisions of the keys whose first call has failed or was canceled.
    withdrawn: BTreeSet<i64>,
    /// The clients that have won since the faults stopped.
    winners: BTreeSet<usize>,
    report: Report,
    verbose: bool,
}

fn lease_of(client: usize) -> i64 {
    client as i64 + 1
}

/// Returns the key of `client` in `applied`.
fn key_of(applied: &Applied, client: usize) -> Option<KeyValue> {
    let key = recipes::session_key(NAME, lease_of(client));
    let response = applied.range(&pb::RangeRequest { key, ..Default::default() });
    response.expect("the disk is reliable").kvs.pop()
}

impl World {
    pub fn new(seed: u64, verbose: bool) -> Result<World, String> {
        let mut rng = Rng::new(seed);

        Ok(World {
            cluster: Cluster::boot(&mut rng).map_err(|e| e.to_string())?,
            is_election: rng.one_in(2),
            rng,
            now_ms: 0,
            has_faults: false,
            is_contending: false,
            clients: [Client::Idle; CLIENTS],
            calls: BTreeMap::new(),
            last_call: 0,
            withdrawn: BTreeSet::new(),
            winners: BTreeSet::new(),
            report: Report::new(),
            verbose,
        })
    }

    pub fn run(mut self) -> Result<Report, String> {
        self.grant_leases()?;

        self.is_contending = true;
        self.has_faults = true;
        self.run_for(FAULTS_MS)?;

        // Cancel all calls, and let their cleanups finish.
        self.is_contending = false;
        self.has_faults = false;
        for client in &mut self.clients {
            if let Client::Calling(_) = client {
                *client = Client::Idle;
            }
        }
        self.run_for(LIVENESS_MS)?;
        self.check_withdrawn()?;

        self.is_contending = true;
        self.winners.clear();
        self.run_for(LIVENESS_MS)?;
        if self.winners.len() < CLIENTS {
            return Err(format!("only clients {:?} have won without faults", self.winners));
        }
        Ok(self.report)
    }

    fn grant_leases(&mut self) -> Result<(), String> {
        for id in (0..CLIENTS).map(lease_of) {
            while self.cluster.latest().lease(LeaseId(id)).is_none() {
                self.cluster.send(0, Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: TTL }));
                self.run_for(1000)?;
            }
        }
        Ok(())
    }

    fn count(&mut self, event: &str, subject: usize) {
        if self.verbose {
            println!("{:7.2} {event}: {subject}", self.now_ms as f64 / 1000.0);
        }
        *self.report.entry(event.into()).or_default() += 1;
    }

    fn run_for(&mut self, duration_ms: u64) -> Result<(), String> {
        (0..duration_ms / STEP_MS).try_for_each(|_| self.step())
    }

    fn step(&mut self) -> Result<(), String> {
        self.now_ms += STEP_MS;

        if self.has_faults && self.rng.one_in(50) {
            let node = self.rng.below(MACHINES as u64) as usize;
            self.cluster.cut_off(node, self.now_ms + self.rng.below(3000));
            self.count("members cut off", node);
        }
        for client in 0..CLIENTS {
            self.step_client(client);
        }

        let replies = self.cluster.step(self.now_ms).map_err(|e| e.to_string())?;
        for (responder, result) in replies {
            let Some(call) = self.calls.remove(&responder) else { continue };
            let response = match result {
                Ok(Response::Txn(response)) => Some(response),
                Ok(other) => return Err(format!("unexpected response {other:?}")),
                Err(_) => None,
            };
            self.continue_call(call, response);
        }

        self.check_holders()
    }

    fn step_client(&mut self, client: usize) {
        let node = self.rng.below(MACHINES as u64) as usize;

        match self.clients[client] {
            Client::Idle if self.is_contending && self.rng.one_in(3) => {
                self.start_call(client, node, Stage::Enqueuing);
            }
            Client::Calling(_) if self.has_faults && self.rng.one_in(12) => {
                self.count("calls canceled", client);
                self.clients[client] = Client::Idle;
            }
            Client::Holding(create_revision) if self.rng.one_in(10) => {
                let local = key_of(self.cluster.applied(node), client);
                let release = Release {
                    key: recipes::session_key(NAME, lease_of(client)),
                    create_revision: self.is_election.then_some(create_revision),
                    mod_revision: local.map_or(0, |kv| kv.mod_revision),
                };
                self.start_call(client, node, Stage::Releasing(release));
            }
            _ => {}
        }
    }

    fn start_call(&mut self, client: usize, node: usize, stage: Stage) {
        self.last_call += 1;
        self.clients[client] = Client::Calling(self.last_call);
        self.send(Call { id: self.last_call, client, node, stage });
    }

    /// Sends the request of the call's stage.
    fn send(&mut self, call: Call) {
        let txn = match &call.stage {
            Stage::Enqueuing => {
                let value = self.is_election.then(|| call.id.to_string().into());
                recipes::enqueue_txn(NAME, lease_of(call.client), value)
            }
            Stage::Checking(contender) => contender.check_txn(),
            Stage::Withdrawing(contender) => contender.withdraw_txn(),
            Stage::Releasing(release) => release.txn(),
        };

        let responder = self.cluster.send(call.node, Request::Txn(txn));
        self.calls.insert(responder, call);
    }

    /// Takes the `response` to the request of `call`, which is `None` after an error.
    fn continue_call(&mut self, call: Call, response: Option<pb::TxnResponse>) {
        let Call { id, client, node, stage } = call;
        let is_open = matches!(self.clients[client], Client::Calling(open) if open == id);

        let next = match (stage, response) {
            (Stage::Enqueuing, Some(response)) => {
                let contender = Contender::new(NAME, lease_of(client), response);
                if !is_open {
                    Some(self.withdraw(client, contender))
                } else if contender.is_first {
                    return self.win(client, &contender);
                } else {
                    Some(Stage::Checking(contender))
                }
            }
            (Stage::Checking(contender), _) if !is_open => Some(self.withdraw(client, contender)),
            (Stage::Checking(contender), Some(response)) => match contender.status(response) {
                QueueStatus::First(_) => return self.win(client, &contender),
                // Polling includes every time at which a watch would end the wait.
                QueueStatus::Waiting(_) => Some(Stage::Checking(contender)),
                QueueStatus::Removed => None,
            },
            (Stage::Releasing(mut release), Some(response)) if is_open => {
                let is_complete = release.on_response(response);
                (!is_complete).then_some(Stage::Releasing(release))
            }
            (stage @ (Stage::Checking(_) | Stage::Withdrawing(_)), None) => Some(stage),
            (Stage::Enqueuing | Stage::Withdrawing(_) | Stage::Releasing(_), _) => None,
        };

        match next {
            Some(stage) => self.send(Call { id, client, node, stage }),
            None if is_open => self.clients[client] = Client::Idle,
            None => {}
        }
    }

    fn win(&mut self, client: usize, contender: &Contender) {
        self.count("wins", client);
        self.winners.insert(client);
        self.clients[client] = Client::Holding(contender.create_revision);
    }

    fn withdraw(&mut self, client: usize, contender: Contender) -> Stage {
        if contender.mod_revision() == contender.create_revision {
            self.count("withdrawals of first calls", client);
            self.withdrawn.insert(contender.create_revision);
        } else {
            self.count("withdrawals of repeated calls", client);
        }
        Stage::Withdrawing(contender)
    }

    /// Checks that a client that has won still has its key, and that no other key is older.
    fn check_holders(&self) -> Result<(), String> {
        let created = |client| Some(key_of(self.cluster.latest(), client)?.create_revision);
        let oldest = (0..CLIENTS).filter_map(created).min();

        for (client, state) in self.clients.iter().enumerate() {
            if let Client::Holding(create_revision) = *state
                && oldest != Some(create_revision)
            {
                return Err(format!("client {client} has lost a lock that it has not released"));
            }
        }
        Ok(())
    }

    /// Checks that no key blocks the queue although its only call was canceled.
    fn check_withdrawn(&self) -> Result<(), String> {
        for client in 0..CLIENTS {
            if let Some(kv) = key_of(self.cluster.latest(), client)
                && kv.version == 1
                && self.withdrawn.contains(&kv.create_revision)
            {
                return Err(format!("the key of a canceled call of client {client} remains"));
            }
        }
        Ok(())
    }
}
