//! Runs the same operations on an oxetcd cluster and a raft-rs cluster. Whenever no messages are in
//! flight, their roles, terms, votes, leaders, commit indexes, logs, members and applied entries
//! must be equal.
//!
//! Faults cut whole links instead of dropping single messages, because the implementations
//! legitimately send different messages to propagate the commit index and when an inflight window
//! is full.

use super::member::{Applied, ELECTION_TICK, Kind, Member, Settings, View, boot};
use super::{Random, disk::Disk, seeds};
use api::MemberId;
use api::raft::{ConfChange, ConfChangeKind, ConfState, Message, MessageType};
use raft::Role;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Clone, Debug)]
enum Op {
    /// Ticks the given nodes one at a time, so that the result does not depend on message races.
    Tick(Vec<u64>),
    Campaign(u64),
    Propose(u64, u64),
    Change(u64, ConfChange),
    Read(u64, u64),
    Transfer(u64, u64),
    Compact(u64),
    Restart(u64),
    Partition(BTreeSet<u64>, bool),
    Heal,
}

struct Cluster {
    kind: Kind,
    settings: Settings,
    members: Vec<Box<dyn Member>>,
    cut: BTreeSet<(u64, u64)>,
    applied: Vec<Vec<Applied>>,
    reads: BTreeMap<u64, (u64, u64)>,
    messages: VecDeque<Message>,
}

impl Cluster {
    fn new(kind: Kind, settings: Settings, size: u64, conf: &ConfState) -> Cluster {
        let disk = Disk::new(conf.clone());
        let members: Vec<_> =
            (1..=size).map(|id| boot(kind, id, disk.clone(), settings, id)).collect();
        let applied = vec![vec![]; size as usize];

        let mut cluster = Cluster {
            kind,
            settings,
            members,
            cut: BTreeSet::new(),
            applied,
            reads: BTreeMap::new(),
            messages: VecDeque::new(),
        };
        cluster.set_timeouts();
        cluster
    }

    fn ids(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.members.len() as u64
    }

    fn at(&mut self, id: u64) -> &mut dyn Member {
        &mut *self.members[id as usize - 1]
    }

    /// Replaces the randomized election timeouts with fixed values, so that the oxetcd and raft-rs
    /// clusters time out on the same ticks.
    fn set_timeouts(&mut self) {
        for id in self.ids() {
            self.at(id).set_timeout(ELECTION_TICK + (id as usize * 2) % ELECTION_TICK);
        }
    }

    fn run(&mut self, op: &Op) {
        match op {
            Op::Tick(ids) => {
                for id in ids {
                    self.at(*id).tick();
                    self.stabilize();
                    self.set_timeouts();
                }
            }
            Op::Campaign(id) => self.at(*id).campaign(),
            Op::Propose(id, number) => {
                self.at(*id).propose(number.to_be_bytes().to_vec().into());
            }
            Op::Change(id, change) => {
                self.at(*id).propose_change(change);
            }
            Op::Read(id, number) => self.at(*id).read(number.to_be_bytes().to_vec().into()),
            Op::Transfer(id, to) => self.at(*id).transfer(*to),
            Op::Compact(id) => self.at(*id).compact(),
            Op::Restart(id) => self.restart(*id),
            Op::Partition(side, both_ways) => self.partition(side, *both_ways),
            Op::Heal => self.cut.clear(),
        }

        self.stabilize();
        self.set_timeouts();
    }

    fn restart(&mut self, id: u64) {
        let disk = self.at(id).disk();
        self.applied[id as usize - 1].clear();
        self.members[id as usize - 1] = boot(self.kind, id, disk, self.settings, id);
    }

    fn partition(&mut self, side: &BTreeSet<u64>, both_ways: bool) {
        for a in side {
            for b in self.ids().filter(|b| !side.contains(b)) {
                self.cut.insert((*a, b));
                if both_ways {
                    self.cut.insert((b, *a));
                }
            }
        }
    }

    /// Delivers messages until none remain.
    fn stabilize(&mut self) {
        for rounds in 0.. {
            assert!(rounds < 10_000, "the cluster did not stabilize");
            for id in self.ids() {
                self.process_ready(id);
            }

            let Some(message) = self.messages.pop_front() else { return };
            let from = message.from;
            let to = message.to;

            // A node rejects a raft snapshot taken before it was added. Report it as lost, or the
            // leader would resend it endlessly.
            let conf = message.snapshot.as_ref().map(|s| &s.metadata.conf_state);
            let refused =
                conf.is_some_and(|c| !c.voters.contains(&to) && !c.learners.contains(&to));
            let lost = refused || self.cut.contains(&(from.0, to.0));

            if message.kind == MessageType::MsgSnap {
                self.at(from.0).report_snapshot(to.0, !lost);
            }
            if !lost {
                self.at(to.0).step(message);
            }
        }
    }

    fn process_ready(&mut self, id: u64) {
        let mut output = self.at(id).process_ready();

        // Sort by recipient, because raft-rs sends in hash map order.
        output.messages.sort_by_key(|m| m.to);
        self.messages.extend(output.messages);
        self.applied[id as usize - 1].extend(output.applied);

        for read in output.reads {
            let number = u64::from_be_bytes(
                read.request_ctx[..].try_into().expect("the context is a read ID"),
            );
            self.reads.insert(number, (id, read.index.0));
        }

        if self.at(id).view().is_removed_leader(id) {
            self.restart(id);
        }
    }

    fn views(&self) -> Vec<View> {
        self.members.iter().map(|m| m.view()).collect()
    }
}

fn random_op(random: &mut Random, size: u64, views: &[View], number: u64, reconfigure: bool) -> Op {
    let id = random.between(1, size);
    let other = random.between(1, size);

    match random.below(100) {
        0..48 => Op::Tick((1..=size).filter(|_id| random.chance(75)).collect()),
        48..52 if views[id as usize - 1].conf.voters.contains(&MemberId(id)) => Op::Campaign(id),
        52..72 => Op::Propose(id, number),
        72..78 => Op::Read(id, number),
        78..81 => Op::Transfer(id, other),
        81..84 => Op::Compact(id),
        84..86 => Op::Restart(id),
        86..91 => {
            Op::Partition((1..=size).filter(|_id| random.chance(40)).collect(), random.chance(70))
        }
        91..94 => Op::Heal,
        94.. if reconfigure => {
            let kinds = [
                ConfChangeKind::AddNode,
                ConfChangeKind::AddLearnerNode,
                ConfChangeKind::RemoveNode,
            ];
            let kind = kinds[random.below(3) as usize];
            Op::Change(
                id,
                ConfChange { id: number, kind, node_id: MemberId(other), ..ConfChange::default() },
            )
        }
        _ => Op::Tick((1..=size).collect()),
    }
}

fn run(seeds: std::ops::Range<u64>, size: u64, reconfigure: bool) {
    let mut terms = 0;
    let mut commits = 0;
    let mut reads = 0;
    let count = seeds.clone().count() as u64;
    for seed in seeds {
        // Use inflight windows that never fill, because oxetcd and raft-rs send different messages
        // when a window is full.
        let settings = Settings {
            max_inflight_msgs: 256,
            max_size_per_msg: 1 << 20,
            ..Settings::from_seed(seed)
        };

        let mut random = Random::new(seed);
        let learners = if seed % 4 == 3 { vec![size] } else { vec![] };
        let voters = (1..=size - learners.len() as u64).map(MemberId).collect();
        let conf = ConfState {
            voters,
            learners: learners.into_iter().map(MemberId).collect(),
            ..ConfState::default()
        };

        let mut ours = Cluster::new(Kind::Ours, settings, size, &conf);
        let mut theirs = Cluster::new(Kind::Theirs, settings, size, &conf);

        let mut ops = Vec::new();
        for number in 0..400 {
            let op = random_op(&mut random, size, &ours.views(), number, reconfigure);
            ours.run(&op);
            theirs.run(&op);

            ops.push(op);
            let recent = &ops[ops.len().saturating_sub(12)..];
            compare(
                &ours,
                &theirs,
                reconfigure,
                &format!("seed {seed}, step {number}: {recent:?}"),
            );
        }

        let last =
            ours.views().iter().map(|v| v.disk.hard_state).max_by_key(|h| (h.term, h.commit));
        terms += last.map_or(0u64, |h| h.term.0);
        commits += last.map_or(0u64, |h| h.commit.0);
        reads += theirs.reads.len();
    }

    println!("{size} nodes, {count} seeds: {terms} terms, {commits} entries, {reads} reads");
    assert!(
        terms > count && commits > 10 * count && reads as u64 > count,
        "{terms} {commits} {reads}"
    );
}

fn compare(ours: &Cluster, theirs: &Cluster, reconfigure: bool, context: &str) {
    for (id, (own, other)) in (1..).zip(ours.views().iter().zip(&theirs.views())) {
        assert_eq!(own, other, "node {id}, {context}");
    }
    assert_eq!(ours.applied, theirs.applied, "{context}");

    for ((id, own), other) in (1..).zip(&ours.members).zip(&theirs.members) {
        if own.view().role == Role::Leader {
            assert_eq!(
                own.match_indexes(),
                other.match_indexes(),
                "progress at node {id}, {context}"
            );
        }
    }

    // oxetcd may confirm more reads than raft-rs: it queues reads before the term's first commit,
    // and one response can confirm several. During membership changes it may confirm fewer because,
    // like etcd-io/raft, it ignores responses from removed members.
    for (number, read) in &theirs.reads {
        let own = ours.reads.get(number);
        assert!(
            own == Some(read) || (own.is_none() && reconfigure),
            "read {number}: {own:?}, not {read:?}, {context}"
        );
    }
}

#[test]
fn three_node_cluster_matches_raft_rs() {
    run(seeds(1, 60), 3, false);
}

#[test]
fn five_node_cluster_matches_raft_rs() {
    run(seeds(500, 40), 5, false);
}

#[test]
fn membership_changes_match_raft_rs() {
    run(seeds(800, 60), 5, true);
}
