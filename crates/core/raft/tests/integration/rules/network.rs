//! Seeded randomized tests of clusters with asynchronous storage on a faulty network.
//!
//! Messages are lost, delayed, duplicated, reordered and partitioned. Nodes crash and lose
//! unwritten state, logs are compacted, leadership is transferred, and membership changes. Every
//! step checks:
//! * *Election safety*: each term has at most one leader, and a stored vote never changes within a
//!   term.
//! * *Log matching*: an index and term identify one entry and its predecessor.
//! * *Leader completeness*: a leader has every entry that any node applied in an earlier term.
//! * *State machine safety*: all nodes apply the same entries in order, and only once they are
//!   locally durable.
//! * *Linearizable reads*: a read index covers every entry that any node applied before the read
//!   was requested.

use api::raft::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, Message, MessageType,
    Snapshot, SnapshotMetadata,
};
use api::{LogIndex, MemberId, Term};
use raft::{Config, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, MemoryStorage, RawNode, Role};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A SplitMix64 pseudorandom number generator.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x2545_f491_4f6c_dd1d))
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// A node's persistent state.
#[derive(Clone, Default)]
struct Disk {
    hard_state: HardState,
    /// A hard state that was written but not synced. A crash loses it unless a later write is
    /// synced.
    unsynced: Option<HardState>,
    snapshot: Snapshot,
    /// The entries that follow the raft snapshot.
    entries: Vec<Entry>,
}

impl Disk {
    fn base(&self) -> u64 {
        self.snapshot.metadata.index.0
    }

    fn term(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.base())? {
            0 => Some(self.snapshot.metadata.term.0),
            at => self.entries.get(at as usize - 1).map(|e| e.term).map(u64::from),
        }
    }

    fn write(&mut self, entry: &Entry) {
        let at = entry.index.0.checked_sub(self.base() + 1).expect("the entry follows the snapshot")
            as usize;
        assert!(at <= self.entries.len(), "a gap before {}", entry.index);

        self.entries.truncate(at);
        self.entries.push(entry.clone());
    }

    fn storage(&self) -> MemoryStorage {
        let mut storage = MemoryStorage::new();
        storage.restore(self.snapshot.clone(), self.hard_state);
        storage.append(&self.entries);
        storage
    }
}

struct Node {
    raw: RawNode,
    disk: Disk,
    appends: VecDeque<Message>,
    applies: VecDeque<Message>,
    applied: u64,
    conf_state: ConfState,
}

/// Cluster-wide observations, used to check the safety properties.
#[derive(Default)]
struct History {
    leaders: BTreeMap<u64, u64>,
    /// Maps `(index, term)` to the entry's data and the term of its predecessor.
    entries: BTreeMap<(u64, u64), (bytes::Bytes, u64)>,
    /// Applied entries by index, each with the term in which it was first applied.
    applied: BTreeMap<u64, (Entry, u64)>,
    /// For each read ID, the highest index that any node had applied when the read was requested. A
    /// lower read index would be stale.
    reads: BTreeMap<u64, u64>,
    reads_done: usize,
}

struct World {
    seed: u64,
    random: Random,
    nodes: Vec<Node>,
    messages: Vec<Message>,
    cut: BTreeSet<(u64, u64)>,
    history: History,
    counter: u64,
    healed: bool,
}

impl World {
    fn new(seed: u64, size: u64, voters: u64) -> World {
        let conf_state =
            ConfState { voters: (1..=voters).map(MemberId).collect(), ..ConfState::default() };
        let mut world = World {
            seed,
            random: Random::new(seed),
            nodes: Vec::new(),
            messages: Vec::new(),
            cut: BTreeSet::new(),
            history: History::default(),
            counter: 0,
            healed: false,
        };

        for id in 1..=size {
            let metadata = SnapshotMetadata {
                conf_state: conf_state.clone(),
                index: LogIndex(0),
                term: Term(0),
            };
            let disk =
                Disk { snapshot: Snapshot { metadata, ..Snapshot::default() }, ..Disk::default() };
            let node = world.boot(id, disk);
            world.nodes.push(node);
        }

        world
    }

    fn boot(&mut self, id: u64, disk: Disk) -> Node {
        let config = Config {
            id: MemberId(id),
            election_tick: 6,
            heartbeat_tick: 2,
            applied: LogIndex(disk.base()),
            seed: self.random.next(),
            max_size_per_msg: 100,
            max_inflight_msgs: 4,
            // Even seeds enable PreVote and CheckQuorum as etcd does. Odd seeds cover all
            // combinations.
            pre_vote: self.seed.is_multiple_of(2) || self.seed % 4 == 1,
            check_quorum: self.seed.is_multiple_of(2) || self.seed % 8 < 4,
            ..Config::default()
        };
        let raw = RawNode::new(config, disk.storage()).expect("the stored state is valid");

        let applied = disk.base();
        let conf_state = disk.snapshot.metadata.conf_state.clone();
        Node { raw, disk, appends: VecDeque::new(), applies: VecDeque::new(), applied, conf_state }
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
            0..450 => self.deliver_any(),
            450..600 => self.store(id),
            600..720 => self.apply(id),
            720..880 => self.node(id).raw.tick(),
            880..930 => self.propose(id),
            930..970 => self.read(id),
            970..976 => self.crash(id),
            976..984 => self.repartition(),
            984..990 => self.compact(id),
            990..994 => {
                let to = self.random_id();
                self.node(id).raw.transfer_leader(MemberId(to));
            }
            _ if reconfigure => self.change_members(id),
            _ => {}
        }

        self.collect(id);
        self.check_leader(id);
    }

    /// Drains a node's `Ready`: checks confirmed reads, and queues storage work and messages.
    fn collect(&mut self, id: u64) {
        while self.node(id).raw.has_ready() {
            let ready = self.node(id).raw.ready();
            for state in ready.read_states {
                let number = u64::from_be_bytes(
                    state.request_ctx[..].try_into().expect("the context is a read ID"),
                );
                let min_index = self.history.reads[&number];
                assert!(
                    state.index >= LogIndex(min_index),
                    "seed {}: a stale read at {} < {min_index}",
                    self.seed,
                    state.index
                );
                self.history.reads_done += 1;
            }

            for message in ready.messages {
                match message.to {
                    LOCAL_APPEND_THREAD => self.node(id).appends.push_back(message),
                    LOCAL_APPLY_THREAD => self.node(id).applies.push_back(message),
                    _ => self.messages.push(message),
                }
            }
        }
    }

    fn deliver_any(&mut self) {
        if self.messages.is_empty() {
            return;
        }

        let at = self.random.below(self.messages.len() as u64) as usize;
        let message = match self.random.chance(5) && !self.healed {
            true => self.messages[at].clone(),
            false => self.messages.swap_remove(at),
        };

        let lost = !self.healed
            && (self.random.chance(5) || self.cut.contains(&(message.from.0, message.to.0)));
        self.deliver(message, lost);
    }

    fn deliver(&mut self, message: Message, lost: bool) {
        let from = message.from;
        let to = message.to;
        if message.kind == MessageType::MsgSnap {
            // Report the raft snapshot's delivery status to the sender, as a real transport does.
            self.node(from.0).raw.report_snapshot(to, !lost);
            self.collect(from.0);
        }

        if !lost {
            let _refused = self.node(to.0).raw.step(message);
            self.collect(to.0);
            self.check_leader(to.0);
        }
    }

    /// Completes the node's oldest pending append.
    fn store(&mut self, id: u64) {
        let Some(message) = self.node(id).appends.pop_front() else { return };
        self.write(id, &message);
        self.respond(id, message.responses);
    }

    fn write(&mut self, id: u64, m: &Message) {
        let seed = self.seed;
        let lazy = self.random.chance(30);
        let disk = &mut self.nodes[id as usize - 1].disk;
        let old = disk.unsynced.unwrap_or(disk.hard_state);
        let mut must_sync = !m.entries.is_empty() || m.snapshot.is_some();

        if m.term != Term(0) {
            assert!(m.term >= old.term, "seed {seed}: the term decreased");
            let changed = m.term == old.term && old.vote != MemberId::NONE && m.vote != old.vote;
            assert!(!changed, "seed {seed}: node {id} voted twice in term {}", m.term);
            let term_or_vote_changed = (m.term, m.vote) != (old.term, old.vote);
            disk.unsynced = Some(HardState { term: m.term, vote: m.vote, commit: m.commit });
            must_sync |= term_or_vote_changed;
        }

        // A write of only the commit index may stay unsynced. Any later sync makes it durable.
        if must_sync || !lazy {
            disk.hard_state = disk.unsynced.take().unwrap_or(disk.hard_state);
        }

        if let Some(snapshot) = &m.snapshot {
            disk.snapshot = snapshot.clone();
            disk.entries.clear();
            let node = &mut self.nodes[id as usize - 1];
            node.applied = snapshot.metadata.index.0;
            node.conf_state = snapshot.metadata.conf_state.clone();

            let (entry, _) = &self.history.applied[&snapshot.metadata.index.0];
            assert_eq!(
                entry.term, snapshot.metadata.term,
                "seed {seed}: the snapshot's term conflicts with the applied entry"
            );
        }

        let disk = &mut self.nodes[id as usize - 1].disk;
        for entry in &m.entries {
            disk.write(entry);

            let before = disk.term((entry.index - 1).0).expect("no gaps");
            let known = self
                .history
                .entries
                .entry((entry.index.0, entry.term.0))
                .or_insert((entry.data.clone(), before));
            assert_eq!(
                *known,
                (entry.data.clone(), before),
                "seed {seed}: logs don't match at {}",
                entry.index
            );
        }
    }

    fn respond(&mut self, id: u64, responses: Vec<Message>) {
        for message in responses {
            if message.to == MemberId(id) {
                let _stale = self.node(id).raw.step(message);
            } else {
                self.messages.push(message);
            }
        }
        self.collect(id);
        self.check_leader(id);
    }

    fn apply(&mut self, id: u64) {
        let Some(message) = self.node(id).applies.pop_front() else { return };
        for entry in &message.entries {
            self.apply_entry(id, entry);
        }
        self.respond(id, message.responses);
    }

    fn apply_entry(&mut self, id: u64, entry: &Entry) {
        let seed = self.seed;
        let index = entry.index;
        let node = &mut self.nodes[id as usize - 1];
        if index <= LogIndex(node.applied) {
            // A raft snapshot installed in the meantime already covers this entry.
            return;
        }

        assert_eq!(
            index,
            LogIndex(node.applied + 1),
            "seed {seed}: node {id} applies out of order"
        );

        let durable =
            index <= LogIndex(node.disk.base()) || node.disk.term(index.0) == Some(entry.term.0);
        assert!(durable, "seed {seed}: node {id} applied entry {index} before it was durable");

        let term = node.raw.basic_status().hard_state.term;
        let (known, _) = self.history.applied.entry(index.0).or_insert((entry.clone(), term.0));
        assert_eq!(known, entry, "seed {seed}: node {id} applied a different entry at {index}");

        node.applied = index.0;
        if entry.kind == EntryKind::ConfChange {
            let change = ConfChange::decode(entry.data.clone())
                .expect("the test proposed a valid conf change");
            // An invalid change fails on every node, so treat it as a no-op.
            let noop = ConfChange::default();
            node.conf_state = match node.raw.apply_conf_change(&change) {
                Ok(state) => state,
                Err(_) => {
                    node.raw.apply_conf_change(&noop).expect("a no-op change is always valid")
                }
            };
        }
    }

    fn propose(&mut self, id: u64) {
        self.counter += 1;
        let data = self.counter.to_be_bytes().to_vec();
        let _dropped = self.node(id).raw.propose(data.into());
    }

    fn read(&mut self, id: u64) {
        self.counter += 1;
        let number = self.counter;
        let min_index = self.history.applied.keys().next_back().copied().unwrap_or(0);
        self.history.reads.insert(number, min_index);
        self.node(id).raw.read_index(number.to_be_bytes().to_vec().into());
    }

    fn crash(&mut self, id: u64) {
        let disk = Disk { unsynced: None, ..self.node(id).disk.clone() };
        *self.node(id) = self.boot(id, disk);
    }

    fn repartition(&mut self) {
        self.cut.clear();
        if self.random.chance(60) {
            let side: BTreeSet<u64> =
                (1..=self.nodes.len() as u64).filter(|_id| self.random.chance(40)).collect();
            let one_way = self.random.chance(30);

            for a in 1..=self.nodes.len() as u64 {
                for b in 1..=self.nodes.len() as u64 {
                    if side.contains(&a) && !side.contains(&b) {
                        self.cut.insert((a, b));
                        if !one_way {
                            self.cut.insert((b, a));
                        }
                    }
                }
            }
        }
    }

    fn compact(&mut self, id: u64) {
        let keep = self.random.below(6);
        let node = self.node(id);
        let index = node.applied;
        let disk = &mut node.disk;
        if index <= disk.base() || node.raw.basic_status().applied < LogIndex(index) {
            return;
        }

        let term = disk.term(index).expect("applied entries are durable");
        let metadata = SnapshotMetadata {
            conf_state: node.conf_state.clone(),
            index: LogIndex(index),
            term: Term(term),
        };
        let snapshot = Snapshot { metadata, ..Snapshot::default() };

        disk.entries.drain(..(index - disk.base()) as usize);
        disk.snapshot = snapshot.clone();
        node.raw.storage_mut().set_snapshot(snapshot);
        node.raw.storage_mut().compact(LogIndex(index).saturating_sub(keep));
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
        let _dropped = self.node(id).raw.propose_conf_change(&change);
    }

    fn check_leader(&mut self, id: u64) {
        let raw = &self.nodes[id as usize - 1].raw;
        let status = raw.basic_status();
        if status.role != Role::Leader {
            return;
        }

        let term = status.hard_state.term;
        let known = self.history.leaders.insert(term.0, id);
        assert!(
            known.is_none_or(|k| k == id),
            "seed {}: both {known:?} and {id} are leader of term {term}",
            self.seed
        );

        if known.is_none() {
            let durable = self.nodes[id as usize - 1].disk.hard_state;
            assert_eq!(
                (durable.term, durable.vote),
                (term, MemberId(id)),
                "seed {}: the leader's own vote is not durable",
                self.seed
            );

            for (index, (entry, applied_in)) in &self.history.applied {
                let own = raw.term(LogIndex(*index));
                let has = own == Some(entry.term) || *index < raw.storage().first_index().0;
                assert!(
                    has || *applied_in >= term.0,
                    "seed {}: leader {id} of term {term} lacks entry {index}",
                    self.seed
                );
            }
        }
    }

    /// Ends all network faults and checks that every node catches up.
    ///
    /// This is guaranteed only with fixed membership. If a leader crashes just after removing one
    /// of two voters, before its commit index is durable, the two nodes may never elect a leader
    /// again. Go etcd has the same limitation.
    fn heal(&mut self) {
        self.healed = true;
        self.cut.clear();

        let before = self.history.applied.len();
        for round in 0..400 {
            for id in 1..=self.nodes.len() as u64 {
                self.node(id).raw.tick();
                self.collect(id);
                while !self.node(id).appends.is_empty() || !self.node(id).applies.is_empty() {
                    self.store(id);
                    self.apply(id);
                }
                if round % 50 == 49 {
                    self.propose(id);
                    self.collect(id);
                }
            }
            for message in std::mem::take(&mut self.messages) {
                self.deliver(message, false);
            }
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

/// Simulates one cluster per seed. Also fails if the runs produced too few elections, entries or
/// reads to be meaningful.
fn run(seeds: std::ops::Range<u64>, size: u64, voters: u64, reconfigure: bool) {
    let mut leaders = 0;
    let mut applied = 0;
    let mut reads = 0;
    for seed in seeds.clone() {
        let mut world = World::new(seed, size, voters);
        for _ in 0..6000 {
            world.step(reconfigure);
        }
        if !reconfigure {
            world.heal();
        }

        leaders += world.history.leaders.len();
        applied += world.history.applied.len();
        reads += world.history.reads_done;
    }

    let count = seeds.count();
    println!("{size} nodes, {count} seeds: {leaders} leaders, {applied} entries, {reads} reads");
    assert!(
        leaders > count && applied > 10 * count && reads > count,
        "{leaders} {applied} {reads}"
    );
}

#[test]
fn three_node_cluster_is_safe_and_converges_on_faulty_network() {
    run(0..60, 3, 3, false);
}

#[test]
fn five_node_cluster_is_safe_and_converges_on_faulty_network() {
    run(100..140, 5, 5, false);
}

#[test]
fn cluster_is_safe_during_membership_changes() {
    run(200..260, 5, 3, true);
}
