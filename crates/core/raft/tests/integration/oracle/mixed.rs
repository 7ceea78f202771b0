//! Clusters that mix oxetcd and raft-rs nodes, on a network with loss, delay, duplication,
//! reordering and partitions. The tests also crash nodes, compact logs, transfer leadership and
//! change membership.
//!
//! They continuously check election safety, one vote per term, log matching, leader completeness,
//! state machine safety and linearizable reads. With fixed membership, all nodes must also catch up
//! after the network heals.

use super::member::{Applied, Kind, Member, Settings, boot};
use super::{Random, disk::Disk, seeds};
use api::raft::{ConfChange, ConfChangeKind, ConfState, Entry, HardState, Message, MessageType};
use api::{LogIndex, MemberId, Term};
use raft::Role;
use std::collections::{BTreeMap, BTreeSet};

/// Cluster-wide observations, used to check the safety properties.
#[derive(Default)]
struct History {
    leaders: BTreeMap<u64, u64>,
    /// Maps `(index, term)` to the entry and the term of its predecessor.
    entries: BTreeMap<(u64, u64), (Entry, u64)>,
    /// Applied entries by index, each with the term in which it was first applied.
    applied: BTreeMap<u64, (Entry, u64)>,
    /// For each read ID, the highest index that any node had applied when the read was requested. A
    /// lower read index would be stale.
    reads: BTreeMap<u64, u64>,
    reads_done: usize,
    led_by: [usize; 2],
}

struct Node {
    member: Box<dyn Member>,
    kind: Kind,
    applied: u64,
    /// The hard state last seen by `check_elections`, kept to detect a changed vote or a decreasing
    /// term or commit index.
    state: HardState,
}

struct World {
    seed: u64,
    random: Random,
    settings: Settings,
    nodes: Vec<Node>,
    messages: Vec<Message>,
    cut: BTreeSet<(u64, u64)>,
    history: History,
    counter: u64,
    healed: bool,
}

impl World {
    fn new(seed: u64, size: u64, voters: u64) -> World {
        let mut random = Random::new(seed);
        let settings = Settings::from_seed(seed);
        let conf =
            ConfState { voters: (1..=voters).map(MemberId).collect(), ..ConfState::default() };

        // A bitmask of the nodes that run oxetcd; the others run raft-rs. The range ensures at
        // least one of each.
        let ours = random.between(1, (1 << size) - 2);
        let nodes = (1..=size).map(|id| {
            let kind = if ours >> (id - 1) & 1 == 1 { Kind::Ours } else { Kind::Theirs };
            let member = boot(kind, id, Disk::new(conf.clone()), settings, seed + id);
            Node { member, kind, applied: 0, state: HardState::default() }
        });

        World {
            seed,
            nodes: nodes.collect(),
            random,
            settings,
            messages: Vec::new(),
            cut: BTreeSet::new(),
            history: History::default(),
            counter: 0,
            healed: false,
        }
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    fn random_id(&mut self) -> u64 {
        1 + self.random.below(self.nodes.len() as u64)
    }

    /// Performs one random action or fault.
    fn step(&mut self, reconfigure: bool) {
        let id = self.random_id();
        match self.random.below(1000) {
            0..500 => self.deliver_any(),
            500..620 => self.process_ready(id),
            620..840 => self.node(id).member.tick(),
            840..910 => self.propose(id),
            910..950 => self.read(id),
            950..958 => self.crash(id),
            958..968 => self.repartition(),
            968..978 => self.node(id).member.compact(),
            978..984 => {
                let to = self.random_id();
                self.node(id).member.transfer(to);
            }
            984..990 => {
                let to = self.random_id();
                self.node(id).member.report_unreachable(to);
            }
            _ if reconfigure => self.change_members(id),
            _ => {}
        }
    }

    /// Processes a node's pending work, sends its messages, and checks the results.
    fn process_ready(&mut self, id: u64) {
        let output = self.node(id).member.process_ready();
        self.messages.extend(output.messages);

        for entry in &output.written {
            self.check_written(id, entry);
        }
        for applied in output.applied {
            self.check_applied(id, applied);
        }

        for read in output.reads {
            let number = u64::from_be_bytes(
                read.request_ctx[..].try_into().expect("the context is a read ID"),
            );
            let min_index = self.history.reads[&number];
            assert!(
                read.index >= LogIndex(min_index),
                "seed {}: a stale read at {} < {min_index}",
                self.seed,
                read.index
            );
            self.history.reads_done += 1;
        }

        self.check_elections(id);
    }

    /// Checks log matching: entries with the same index and term must be equal and have the same
    /// preceding term.
    fn check_written(&mut self, id: u64, entry: &Entry) {
        let disk = self.node(id).member.disk();
        if disk.term(entry.index.0) != Some(entry.term.0) {
            // Skip the log matching check, because a later write in the same `process_ready` call
            // has replaced this entry on disk.
            return;
        }

        let Some(before) = disk.term((entry.index - 1).0) else { return };
        let seen = (entry.clone(), before);
        let known = self
            .history
            .entries
            .entry((entry.index.0, entry.term.0))
            .or_insert_with(|| seen.clone());
        assert_eq!(
            *known, seen,
            "seed {}: the logs don't match at {} of node {id}",
            self.seed, entry.index
        );
    }

    fn check_applied(&mut self, id: u64, applied: Applied) {
        let seed = self.seed;
        let term = self.node(id).member.disk().hard_state.term;

        match applied {
            Applied::Snapshot(index, term) => {
                let (known, _) = &self.history.applied[&index];
                assert_eq!(
                    known.term,
                    Term(term),
                    "seed {seed}: the snapshot's term conflicts with the applied entry"
                );
                self.node(id).applied = index;
            }
            Applied::Entry(entry) => {
                let index = entry.index;
                assert_eq!(
                    index,
                    LogIndex(self.node(id).applied + 1),
                    "seed {seed}: node {id} applies out of order"
                );

                let (known, _) =
                    self.history.applied.entry(index.0).or_insert_with(|| (entry.clone(), term.0));
                assert_eq!(
                    *known, entry,
                    "seed {seed}: node {id} applied a different entry at {index}"
                );

                self.node(id).applied = index.0;
            }
        }
    }

    fn check_elections(&mut self, id: u64) {
        let seed = self.seed;
        let view = self.node(id).member.view();
        let new = view.disk.hard_state;
        let node = self.node(id);
        let kind = node.kind;
        let old = std::mem::replace(&mut node.state, new);

        assert!(
            new.term >= old.term && new.commit >= old.commit,
            "seed {seed}: hard state of node {id} regressed from {old:?} to {new:?}"
        );
        let changed = new.term == old.term && old.vote != MemberId::NONE && new.vote != old.vote;
        assert!(!changed, "seed {seed}: node {id} voted twice in term {}", new.term);

        if view.is_removed_leader(id) && kind == Kind::Theirs {
            self.crash(id);
        }
        if view.role != Role::Leader {
            return;
        }

        let known = self.history.leaders.insert(new.term.0, id);
        assert!(
            known.is_none_or(|k| k == id),
            "seed {seed}: both {known:?} and {id} are leader of term {}",
            new.term
        );
        if known.is_some() {
            return;
        }

        self.history.led_by[kind as usize] += 1;
        for (index, (entry, applied_in)) in &self.history.applied {
            let has = *index < view.disk.base() || view.disk.term(*index) == Some(entry.term.0);
            assert!(
                has || *applied_in >= new.term.0,
                "seed {seed}: leader {id} of term {} lacks entry {index}",
                new.term
            );
        }
    }

    fn deliver_any(&mut self) {
        if self.messages.is_empty() {
            return;
        }

        let at = self.random.below(self.messages.len() as u64) as usize;
        let message = match self.random.chance(5) {
            true => self.messages[at].clone(),
            false => self.messages.swap_remove(at),
        };

        let lost = self.random.chance(5) || self.cut.contains(&(message.from.0, message.to.0));
        self.deliver(message, lost);

        if self.messages.len() > 500 {
            // Drop messages to keep the backlog bounded.
            self.messages.drain(..250);
        }
    }

    fn deliver(&mut self, message: Message, lost: bool) {
        let from = message.from;
        let to = message.to;
        if message.kind == MessageType::MsgSnap {
            // Report the raft snapshot's delivery status to the sender, as a real transport does.
            self.node(from.0).member.report_snapshot(to.0, !lost);
        }

        if !lost {
            self.node(to.0).member.step(message);
            if self.healed || self.random.chance(70) {
                self.process_ready(to.0);
            }
        }
    }

    fn propose(&mut self, id: u64) {
        self.counter += 1;
        let data = self.counter.to_be_bytes().to_vec();
        self.node(id).member.propose(data.into());
    }

    fn read(&mut self, id: u64) {
        self.counter += 1;
        let number = self.counter;
        let min_index = self.history.applied.keys().next_back().copied().unwrap_or(0);
        self.history.reads.insert(number, min_index);
        self.node(id).member.read(number.to_be_bytes().to_vec().into());
    }

    /// Restarts a node from its disk, discarding unprocessed work.
    fn crash(&mut self, id: u64) {
        let settings = self.settings;
        let seed = self.random.next_u64();

        let node = self.node(id);
        let disk = node.member.disk();
        node.applied = disk.base();
        node.state = HardState { commit: LogIndex(0), ..disk.hard_state };
        node.member = boot(node.kind, id, disk, settings, seed);
    }

    fn repartition(&mut self) {
        self.cut.clear();
        if self.random.chance(40) {
            return;
        }

        let ids = 1..=self.nodes.len() as u64;
        let one_way = self.random.chance(30);
        let side: BTreeSet<u64> = ids.clone().filter(|_id| self.random.chance(40)).collect();

        for a in &side {
            for b in ids.clone().filter(|b| !side.contains(b)) {
                self.cut.insert((*a, b));
                if !one_way {
                    self.cut.insert((b, *a));
                }
            }
        }
    }

    fn change_members(&mut self, id: u64) {
        let node_id = self.random_id();
        let kind = match self.random.below(3) {
            0 => ConfChangeKind::RemoveNode,
            1 => ConfChangeKind::AddLearnerNode,
            _ => ConfChangeKind::AddNode,
        };

        self.counter += 1;
        let change = ConfChange {
            id: self.counter,
            kind,
            node_id: MemberId(node_id),
            ..ConfChange::default()
        };
        self.node(id).member.propose_change(&change);
    }

    /// Ends all network faults and checks that every node catches up.
    fn heal(&mut self) {
        self.healed = true;
        self.cut.clear();

        let ids = 1..=self.nodes.len() as u64;
        let before = self.history.applied.len();

        for round in 0..300 {
            for id in ids.clone() {
                self.node(id).member.tick();
                if round % 50 == 40 {
                    self.propose(id);
                }
                self.process_ready(id);
            }
            for message in std::mem::take(&mut self.messages) {
                self.deliver(message, false);
            }
        }
        for id in ids {
            self.process_ready(id);
        }

        assert!(
            self.history.applied.len() > before,
            "seed {}: no progress after the network healed",
            self.seed
        );

        let last = self.history.applied.keys().next_back().copied();
        for (id, node) in (1..).zip(&self.nodes) {
            assert_eq!(Some(node.applied), last, "seed {}: node {id} did not catch up", self.seed);
        }
    }
}

/// Simulates one mixed cluster per seed. Also fails if the runs produced too few elections, entries
/// or reads to be meaningful.
fn run(seeds: std::ops::Range<u64>, size: u64, voters: u64, reconfigure: bool) {
    let mut led_by = [0; 2];
    let mut applied = 0;
    let mut reads = 0;
    let count = seeds.clone().count();
    for seed in seeds {
        let mut world = World::new(seed, size, voters);
        for _ in 0..5000 {
            world.step(reconfigure);
        }
        if !reconfigure {
            world.heal();
        }

        led_by[0] += world.history.led_by[0];
        led_by[1] += world.history.led_by[1];
        applied += world.history.applied.len();
        reads += world.history.reads_done;
    }

    println!(
        "{size} nodes, {count} seeds: oxetcd led {} terms, raft-rs {}; {applied} entries, {reads} \
         reads",
        led_by[0], led_by[1]
    );
    assert!(
        led_by.iter().all(|n| *n > count / 2) && applied > 10 * count && reads > count,
        "{led_by:?} {applied} {reads}"
    );
}

#[test]
fn mixed_three_node_cluster_is_safe_and_converges() {
    run(seeds(1000, 40), 3, 3, false);
}

#[test]
fn mixed_five_node_cluster_is_safe_and_converges() {
    run(seeds(2000, 24), 5, 5, false);
}

#[test]
fn mixed_cluster_is_safe_during_membership_changes() {
    run(seeds(3000, 40), 5, 3, true);
}
