//! Three members with reliable disks. The messages of a member that is cut off are delayed until it
//! returns, as by TCP.

use crate::disaster::machine::{self, Flags, MACHINES, Machine, Responder, State};
use crate::rng::Rng;
use api::MemberId;
use api::raft::Message;
use driver::{Caller, Driver};
use member::fair::Flow;
use member::{Call, Fatal, Input, Principal, Request, Response};
use store::Applied;

/// Maximum number of operations in a transaction (`--max-txn-ops`).
const MAX_TXN_OPS: usize = 128;

/// The result of the request that was sent with this responder.
pub type Reply = (Responder, Result<Response, api::Error>);

struct Node {
    driver: Driver<Responder>,
    inbox: Vec<Input<Caller<Responder>>>,
    /// The time until which it exchanges no messages.
    cut_off_until_ms: u64,
}

pub struct Cluster {
    nodes: Vec<Node>,
    /// The undelivered messages, oldest first, each with the number of its sender.
    in_flight: Vec<(usize, Message)>,
    last_responder: Responder,
}

/// Returns the number of the node that runs member `id`; see `machine::initial_cluster`.
fn node_of(id: MemberId) -> usize {
    id.0 as usize - 1
}

impl Cluster {
    pub fn boot(rng: &mut Rng) -> Result<Cluster, Fatal> {
        let nodes =
            (0..MACHINES).map(|number| Node::boot(number, rng)).collect::<Result<_, _>>()?;
        Ok(Cluster { nodes, in_flight: Vec::new(), last_responder: 0 })
    }

    /// Returns the state of node `n`.
    pub fn applied(&self, n: usize) -> &Applied {
        self.nodes[n].driver.member.applied()
    }

    /// Returns the state of the node that has applied the most.
    pub fn latest(&self) -> &Applied {
        let states = (0..MACHINES).map(|n| self.applied(n));
        states.max_by_key(|applied| applied.index()).expect("there are nodes")
    }

    pub fn cut_off(&mut self, n: usize, until_ms: u64) {
        self.nodes[n].cut_off_until_ms = until_ms;
    }

    /// Sends `request` to node `n`, and returns the responder of its reply.
    pub fn send(&mut self, n: usize, request: Request) -> Responder {
        self.last_responder += 1;

        let caller = Caller { name: self.last_responder, flow: Flow::default() };
        let call = Call::new(caller, Principal::Member, request, MAX_TXN_OPS);
        self.nodes[n].inbox.push(Input::Call(call));
        self.last_responder
    }

    /// Delivers the messages that can be delivered, and runs each member until it is idle.
    pub fn step(&mut self, now_ms: u64) -> Result<Vec<Reply>, Fatal> {
        for (from, message) in std::mem::take(&mut self.in_flight) {
            let to = node_of(message.to);
            if [from, to].iter().all(|n| self.nodes[*n].cut_off_until_ms <= now_ms) {
                self.nodes[to].inbox.push(Input::raft(message));
            } else {
                self.in_flight.push((from, message));
            }
        }

        let mut replies = Vec::new();
        for (n, node) in self.nodes.iter_mut().enumerate() {
            node.run(now_ms)?;
            replies.append(&mut node.driver.responses);
            self.in_flight.extend(node.driver.messages.drain(..).map(|message| (n, message)));
        }
        Ok(replies)
    }
}

impl Node {
    fn boot(number: usize, rng: &mut Rng) -> Result<Node, Fatal> {
        let flags = Flags {
            initial: Some(machine::initial_cluster(number, MACHINES)),
            restores: false,
            autopilot: false,
            remove_dead_after_ms: None,
            force_new_cluster: false,
            has_checkpoint: false,
            // No member ever needs a database snapshot.
            catchup_entries: 100_000,
        };
        let disk = machine::empty_disk(rng);
        let state = State::Down { until_ms: 0 };
        let machine = Machine { number, disk, flags, state, advice: String::new() };

        let mut driver = Driver::boot(machine.boot_config(0, rng))?;
        driver.workers.holds_flushes = false;

        // An empty member campaigns only once it has tried to fetch its peers' statuses.
        driver.member.handle(0, Input::Statuses(Default::default()))?;
        Ok(Node { driver, inbox: Vec::new(), cut_off_until_ms: 0 })
    }

    /// Passes the inbox to the member, and runs it until it is idle.
    fn run(&mut self, now_ms: u64) -> Result<(), Fatal> {
        self.driver.now_ms = now_ms;
        for input in self.inbox.drain(..) {
            self.driver.member.handle(now_ms, input)?;
        }

        self.driver.try_run()
    }
}
