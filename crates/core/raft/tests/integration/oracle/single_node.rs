//! Feeds the same inputs to one oxetcd node and one raft-rs node, and checks after each that their
//! state, log and messages are equal.
//!
//! Peer messages are generated from a valid [`History`] of terms, each with a leader, a log and a
//! commit index. This reaches states that a running cluster rarely does.

use super::member::{ELECTION_TICK, Kind, Member, Output, Settings, boot};
use super::{Random, disk::Disk, seeds};
use api::raft::{ConfState, Entry, HardState, Message, MessageType, Snapshot, SnapshotMetadata};
use api::{LogIndex, MemberId, Term};
use bytes::Bytes;
use raft::Role;

const NODE_ID: u64 = 1;
/// The only peer that grants votes, so that the node under test never wins an election.
const GRANTING_PEER: u64 = 2;
const SIZE: u64 = 5;

/// The leader, log and commit index of one term.
#[derive(Clone, Debug)]
struct LeaderTerm {
    term: u64,
    leader: u64,
    /// The leader's log, starting at index 1.
    log: Vec<Entry>,
    commit: u64,
}

impl LeaderTerm {
    fn last(&self) -> u64 {
        self.log.len() as u64
    }

    fn term_at(&self, index: u64) -> u64 {
        index.checked_sub(1).map_or(0, |at| self.log[at as usize].term.0)
    }
}

/// A sequence of terms, in which each log starts with all entries committed in earlier terms.
struct History(Vec<LeaderTerm>);

impl History {
    fn new(random: &mut Random, conf: &ConfState) -> History {
        let mut terms: Vec<LeaderTerm> = Vec::new();
        for term in 1..=random.between(4, 12) {
            let committed = terms.last().map_or(0, |r| r.commit);
            let parent = random.below(terms.len() as u64) as usize;
            let mut log = match terms.get(parent).filter(|r| r.last() >= committed) {
                Some(leader_term) => leader_term.log
                    [..random.between(committed, leader_term.last()) as usize]
                    .to_vec(),
                None => terms.last().map_or(vec![], |r| r.log.clone()),
            };

            // This term's log was copied from a random earlier leader and may conflict with entries
            // committed since. Overwrite its start with the committed entries.
            if let Some(last) = terms.last() {
                log.splice(..committed as usize, last.log[..committed as usize].iter().cloned());
                if log.windows(2).any(|w| w[0].term > w[1].term) {
                    log = last.log.clone();
                }
            }

            for _ in 0..random.between(1, 5) {
                let data = vec![b'd'; random.below(30) as usize].into();
                log.push(Entry {
                    term: Term(term),
                    index: LogIndex(log.len() as u64 + 1),
                    data,
                    ..Entry::default()
                });
            }

            let leader = random.between(2, conf.voters.len() as u64);
            let commit = if random.chance(60) {
                random.between(committed, log.len() as u64)
            } else {
                committed
            };
            terms.push(LeaderTerm { term, leader, log, commit });
        }

        History(terms)
    }

    fn any<'a>(&'a self, random: &mut Random, from: u64) -> &'a LeaderTerm {
        &self.0[random.between(from, self.0.len() as u64 - 1) as usize]
    }
}

/// Returns the highest index up to which the log on `disk` matches the leader's.
fn match_index(disk: &Disk, leader_term: &LeaderTerm) -> u64 {
    let same =
        |index: &u64| disk.term(*index).is_none_or(|term| term == leader_term.term_at(*index));
    (1..=disk.last().min(leader_term.last())).take_while(same).last().unwrap_or(0)
}

/// The oxetcd and raft-rs nodes under comparison, with a record of their inputs for failure
/// messages.
struct Pair {
    ours: Box<dyn Member>,
    theirs: Box<dyn Member>,
    inputs: Vec<String>,
    label: String,
    compared: usize,
}

impl Pair {
    fn new(disk: &Disk, settings: Settings, seed: u64) -> Pair {
        let node = |kind| boot(kind, NODE_ID, disk.clone(), settings, seed);
        let label = format!("seed {seed}");
        let mut pair = Pair {
            ours: node(Kind::Ours),
            theirs: node(Kind::Theirs),
            inputs: vec![],
            label,
            compared: 0,
        };

        pair.set_timeouts();
        pair
    }

    fn set_timeouts(&mut self) {
        self.both("", |m| m.set_timeout(ELECTION_TICK + 2));
    }

    fn both(&mut self, description: &str, input: impl Fn(&mut dyn Member)) {
        if !description.is_empty() {
            self.inputs.push(description.to_string());
        }
        input(&mut *self.ours);
        input(&mut *self.theirs);
    }

    fn step(&mut self, message: Message) {
        self.both(&format!("{message:?}"), |m| m.step(message.clone()));
    }

    fn failure_context(&self) -> String {
        format!("{}, after {:#?}", self.label, &self.inputs[self.inputs.len().saturating_sub(8)..])
    }

    /// Processes all pending work on both nodes, asserts that the results are equal, and returns
    /// the oxetcd and raft-rs outputs.
    fn process_and_compare(&mut self, comparable: impl Fn(&Message) -> bool) -> (Output, Output) {
        let ours = self.ours.process_ready();
        let theirs = self.theirs.process_ready();

        assert_eq!(self.ours.view(), self.theirs.view(), "{}", self.failure_context());
        let own = canonical(&ours.messages, &comparable);
        let other = canonical(&theirs.messages, &comparable);
        assert_eq!(own, other, "{}", self.failure_context());
        assert_eq!(ours.applied, theirs.applied, "{}", self.failure_context());
        assert_eq!(ours.reads, theirs.reads, "{}", self.failure_context());

        self.compared += own.len();
        self.set_timeouts();
        (ours, theirs)
    }
}

/// Normalizes messages for comparison. Sorts them by recipient, because raft-rs iterates over a
/// hash map, and clears the implementation-specific heartbeat contexts.
fn canonical(messages: &[Message], comparable: impl Fn(&Message) -> bool) -> Vec<Message> {
    let mut messages: Vec<_> = messages.iter().filter(|m| comparable(m)).cloned().collect();
    for message in messages.iter_mut().filter(|m| m.kind == MessageType::MsgHeartbeat) {
        message.context = Bytes::new();
    }

    messages.sort_by_key(|m| m.to);
    messages
}

fn conf(seed: u64) -> ConfState {
    match seed % 5 {
        // Make the node a learner, which still receives vote requests.
        4 => ConfState {
            voters: (2..=SIZE).map(MemberId).collect(),
            learners: vec![MemberId(NODE_ID)],
            ..ConfState::default()
        },
        _ => ConfState { voters: (1..=SIZE).map(MemberId).collect(), ..ConfState::default() },
    }
}

/// Generates a plausible disk state for a node that has reached the given term.
fn random_disk(random: &mut Random, leader_term: &LeaderTerm, conf: ConfState) -> Disk {
    let mut disk = Disk::new(conf);
    disk.entries = leader_term.log[..random.below(leader_term.last() + 1) as usize].to_vec();
    let commit = random.below(leader_term.commit.min(disk.last()) + 1);

    disk.hard_state = HardState {
        term: Term(leader_term.term),
        vote: if random.chance(50) { MemberId(leader_term.leader) } else { MemberId::NONE },
        commit: LogIndex(commit),
    };
    disk
}

/// Generates a peer message for a follower or candidate.
fn random_message(random: &mut Random, history: &History, now: u64, disk: &Disk) -> Message {
    use MessageType as T;
    let leader_term = history.any(random, now.saturating_sub(2));
    let term = leader_term.term;
    let from = leader_term.leader;
    let base = |kind, from, term| Message {
        kind,
        from,
        to: MemberId(NODE_ID),
        term,
        ..Message::default()
    };
    let peer = random.between(2, SIZE);

    match random.below(100) {
        0..40 => append(random, leader_term),
        40..52 => {
            let commit = random.below(match_index(disk, leader_term).min(leader_term.commit) + 1);
            let context = if random.chance(30) { "a read".into() } else { Bytes::new() };
            Message {
                commit: LogIndex(commit),
                context,
                ..base(T::MsgHeartbeat, MemberId(from), Term(term))
            }
        }
        52..57 if leader_term.commit > 0 => {
            let index = random.between(1, leader_term.commit);
            let conf_state = disk.snapshot.metadata.conf_state.clone();
            let metadata = SnapshotMetadata {
                conf_state,
                index: LogIndex(index),
                term: Term(leader_term.term_at(index)),
            };
            Message {
                snapshot: Some(Snapshot { metadata, data: "s".into() }),
                ..base(T::MsgSnap, MemberId(from), Term(term))
            }
        }
        57..80 => {
            let other = history.any(random, 0);
            let index = random.below(other.last() + 1);
            let term = (other.term_at(index) + random.below(4))
                .max((disk.hard_state.term + random.below(3)).0)
                .max(1);
            let context = if random.chance(20) { "CampaignTransfer".into() } else { Bytes::new() };
            let kind = if random.chance(50) { T::MsgVote } else { T::MsgPreVote };

            Message {
                index: LogIndex(index),
                log_term: Term(other.term_at(index)),
                context,
                ..base(kind, MemberId(peer), Term(term))
            }
        }
        80..88 => {
            let kind = if random.chance(50) { T::MsgVoteResp } else { T::MsgPreVoteResp };
            let term = disk.hard_state.term + random.below(2);
            Message {
                reject: peer != GRANTING_PEER,
                ..base(kind, MemberId(peer), term.max(Term(1)))
            }
        }
        88..91 => base(T::MsgTimeoutNow, MemberId(from), Term(term)),
        91..94 => Message { index: LogIndex(1), ..base(T::MsgAppResp, MemberId(peer), Term(term)) },
        94..96 => base(T::MsgHeartbeatResp, MemberId(peer), Term(term)),
        96..98 => {
            Message { entries: vec![request(random)], ..base(T::MsgProp, MemberId(peer), Term(0)) }
        }
        98 => Message {
            entries: vec![request(random)],
            ..base(T::MsgReadIndex, MemberId(peer), Term(0))
        },
        // Generate a `MsgReadIndexResp` whose index is already committed, because raft-rs, unlike
        // oxetcd, also treats the read index as a commit index.
        _ => {
            let index = disk.hard_state.commit;
            let entries = vec![request(random)];
            Message { index, entries, ..base(T::MsgReadIndexResp, MemberId(from), Term(term)) }
        }
    }
}

fn request(random: &mut Random) -> Entry {
    Entry { data: random.next_u64().to_be_bytes().to_vec().into(), ..Entry::default() }
}

fn append(random: &mut Random, leader_term: &LeaderTerm) -> Message {
    let index = random.below(leader_term.last() + 1);
    let entries = leader_term.log
        [index as usize..random.between(index, leader_term.last()) as usize]
        .to_vec();
    Message {
        kind: MessageType::MsgApp,
        from: MemberId(leader_term.leader),
        to: MemberId(NODE_ID),
        term: Term(leader_term.term),
        index: LogIndex(index),
        log_term: Term(leader_term.term_at(index)),
        entries,
        commit: LogIndex(random.below(leader_term.commit + 1)),
        ..Message::default()
    }
}

fn run_follower(seed: u64, compared: &mut usize) {
    let mut random = Random::new(seed);
    let conf = conf(seed);
    let history = History::new(&mut random, &conf);
    let now = random.below(history.0.len() as u64);

    let mut disk = random_disk(&mut random, &history.0[now as usize], conf.clone());
    if disk.hard_state.commit > LogIndex(0) && random.chance(30) {
        disk.compact(random.between(1, disk.hard_state.commit.0), conf);
    }
    let is_learner = disk.snapshot.metadata.conf_state.learners.contains(&MemberId(NODE_ID));

    let mut pair = Pair::new(&disk, Settings::from_seed(seed), seed);
    for at in 0..200 {
        let now = now.max(at * history.0.len() as u64 / 200).min(history.0.len() as u64 - 1);
        match random.below(20) {
            0..3 => pair.both("tick", |m| m.tick()),
            3 if !is_learner => pair.both("campaign", |m| m.campaign()),
            4 => {
                let data = request(&mut random).data;
                pair.both("propose", |m| {
                    m.propose(data.clone());
                });
            }
            5 => pair.both("read", |m| m.read("mine".into())),
            6 => pair.both("transfer", |m| m.transfer(3)),
            7 => pair.both("compact", |m| m.compact()),
            _ => {
                let message = random_message(&mut random, &history, now, &pair.ours.disk());
                pair.step(message);
            }
        }

        pair.process_and_compare(|_| true);
    }

    *compared += pair.compared;
}

/// Creates an oxetcd node and a raft-rs node, makes them campaign, and grants them a quorum of
/// votes. Returns `None` if they do not become leader.
fn elect(random: &mut Random, seed: u64) -> Option<Pair> {
    let conf = ConfState {
        voters: (1..=3 + seed % 2 * 2).map(MemberId).collect(),
        learners: vec![MemberId(6)],
        ..ConfState::default()
    };
    let history = History::new(random, &conf);
    let leader_term = history.any(random, 0);
    let mut disk = random_disk(random, leader_term, conf.clone());
    disk.hard_state.vote = MemberId::NONE;

    let settings = Settings { max_inflight_msgs: 256, ..Settings::from_seed(seed) };
    let mut pair = Pair::new(&disk, settings, seed);

    pair.both("campaign", |m| m.campaign());
    for _ in 0..2 {
        let (own, _) = pair.process_and_compare(|_| true);
        let Some(vote_request) = own.messages.first().cloned() else { continue };
        let pre = vote_request.kind == MessageType::MsgPreVote;
        let kind = if pre { MessageType::MsgPreVoteResp } else { MessageType::MsgVoteResp };

        for from in conf
            .voters
            .iter()
            .copied()
            .filter(|id| *id != MemberId(NODE_ID))
            .take(conf.voters.len() / 2)
        {
            pair.step(Message {
                kind,
                from,
                to: MemberId(NODE_ID),
                term: vote_request.term,
                ..Message::default()
            });
        }
    }

    pair.process_and_compare(is_comparable);
    (pair.ours.view().role == Role::Leader).then_some(pair)
}

/// Returns whether oxetcd and raft-rs must agree on sending `m`. An empty `MsgApp` is exempt,
/// because they differ in when they send one to propagate the commit index or with a full inflight
/// window.
fn is_comparable(m: &Message) -> bool {
    m.kind != MessageType::MsgApp || !m.entries.is_empty()
}

/// Gives the oxetcd leader and the raft-rs leader the same random follower message or application
/// call.
fn random_leader_input(random: &mut Random, pair: &mut Pair, contexts: &[(u64, Bytes, Bytes)]) {
    use MessageType as T;
    let view = pair.ours.view();
    let term = view.disk.hard_state.term;
    let last = view.disk.last();
    let peer = random.between(2, 6);
    let known =
        pair.ours.match_indexes().iter().find(|(id, _)| *id == peer).map_or(0, |(_, index)| *index);
    let base = |kind| Message {
        kind,
        from: MemberId(peer),
        to: MemberId(NODE_ID),
        term,
        ..Message::default()
    };

    match random.below(100) {
        // Never acknowledge exactly the match index: etcd-io/raft treats that as a successful
        // probe, whereas raft-rs ignores it.
        0..5 if known > 0 => {
            pair.step(Message { index: LogIndex(random.below(known)), ..base(T::MsgAppResp) })
        }
        5..30 if known < last => pair.step(Message {
            index: LogIndex(random.between(known + 1, last)),
            ..base(T::MsgAppResp)
        }),
        30..40 if known < last => {
            let index = random.between(known + 1, last);
            let reject_hint = random.between(known, index);
            let log_term = random.below(term.0);

            // Avoid hints that would make raft-rs probe below the match index (raft-rs issue 557).
            if (known + 1..=reject_hint).any(|at| view.disk.term(at) <= Some(log_term))
                || reject_hint == known
            {
                pair.step(Message {
                    index: LogIndex(index),
                    reject: true,
                    reject_hint: LogIndex(reject_hint),
                    log_term: Term(log_term),
                    ..base(T::MsgAppResp)
                });
            }
        }
        40..50 => {
            let own = base(T::MsgHeartbeatResp);
            let other = base(T::MsgHeartbeatResp);
            let at = random.below(contexts.len() as u64 + 1) as usize;
            let (_, ours, theirs) = contexts.get(at).cloned().unwrap_or_default();

            pair.inputs.push(format!("{own:?} {ours:?}"));
            pair.ours.step(Message { context: ours, ..own });
            pair.theirs.step(Message { context: theirs, ..other });
        }
        50..66 => {
            let data = request(random).data;
            pair.both("propose", |m| {
                m.propose(data.clone());
            });
        }
        66..78 => pair.both("tick", |m| m.tick()),
        // Request a read only where raft-rs behaves like oxetcd. With more than three voters it
        // differs because it counts confirmations separately for each read. Before the term's first
        // commit it drops reads.
        78..88
            if view.conf.voters.len() == 3
                && view.disk.term(view.disk.hard_state.commit.0) == Some(term.0) =>
        {
            let context = request(random).data;
            pair.both("read", |m| m.read(context.clone()));
        }
        88..90 => pair.both("transfer", |m| m.transfer(peer)),
        90..92 => pair.both("unreachable", |m| m.report_unreachable(peer)),
        92..94 => pair.both("snapshot failed", |m| m.report_snapshot(peer, false)),
        _ => pair.step(Message {
            entries: vec![request(random)],
            ..Message { term: Term(0), ..base(T::MsgProp) }
        }),
    }
}

fn run_leader(seed: u64, compared: &mut usize) {
    let mut random = Random::new(seed);
    let Some(mut pair) = elect(&mut random, seed) else { return };

    // The contexts of the ReadIndex heartbeats sent so far, as (recipient, oxetcd context, raft-rs
    // context). The formats differ, so a simulated response must echo each node's own context.
    let mut contexts: Vec<(u64, Bytes, Bytes)> = Vec::new();
    for _ in 0..200 {
        random_leader_input(&mut random, &mut pair, &contexts);
        let (own, other) = pair.process_and_compare(is_comparable);
        assert_eq!(
            pair.ours.match_indexes(),
            pair.theirs.match_indexes(),
            "{}",
            pair.failure_context()
        );

        if pair.ours.view().role != Role::Leader {
            break;
        }

        let heartbeat_context = |output: &Output| {
            let mut found = output
                .messages
                .iter()
                .filter(|m| m.kind == MessageType::MsgHeartbeat && m.to == MemberId(2));
            found.next_back().map(|m| m.context.clone()).filter(|c| !c.is_empty())
        };
        match (heartbeat_context(&own), heartbeat_context(&other)) {
            (Some(ours), Some(theirs)) => contexts.push((2, ours, theirs)),
            (None, None) => {}
            mismatch => panic!(
                "only one implementation sent a ReadIndex heartbeat: {mismatch:?}, {}",
                pair.failure_context()
            ),
        }
    }

    *compared += pair.compared;
}

#[test]
fn followers_and_candidates_match_raft_rs() {
    let seeds = seeds(1, 400);
    let count = seeds.clone().count();

    let mut compared = 0;
    for seed in seeds {
        run_follower(seed, &mut compared);
    }

    println!("{count} seeds: {compared} messages compared");
    assert!(compared > 50 * count, "{compared}");
}

#[test]
fn leaders_match_raft_rs() {
    let seeds = seeds(10_000, 400);
    let count = seeds.clone().count();

    let mut compared = 0;
    for seed in seeds {
        run_leader(seed, &mut compared);
    }

    println!("{count} seeds: {compared} messages compared");
    assert!(compared > 50 * count, "{compared}");
}
