//! Checks exhaustively that no read index is below an entry that was committed before the read.
//!
//! The model runs the production `RawNode`. Member 1 leads, and member 2 may replace it. ReadIndex
//! requests and their responses can be delayed, reordered and lost. To keep the model small, other
//! messages stay in order on their link, and their responses arrive at once.

use crate::disaster::Report;
use api::raft::{
    ConfChangeKind, ConfState, EntryKind, HardState, Message, MessageType, Snapshot,
    SnapshotMetadata,
};
use api::{LogIndex, MemberId, Term};
use raft::confchange::{ConfChangeSingle, ConfChangeV2, Transition};
use raft::{MemoryStorage, RawNode};
use stateright::{Model, Property};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The mutants that only this model detects.
pub const MUTANTS: &[&str] =
    &["readIgnoresOutgoingVoters", "oldReadIndexAccepted", "forgottenTermIgnored"];
/// The mutants that this model must detect in addition to the cluster simulation.
pub const SHARED_MUTANTS: &[&str] = &[
    "requesterConfirmsAllReads",
    "nonVoterConfirmsOwnRead",
    "leaderConfirmsOwnReadTwice",
    "readBeforeFirstCommit",
];

const FIRST_LEADER: MemberId = MemberId(1);
const SUCCESSOR: MemberId = MemberId(2);
/// The voter that is removed, or that loses its data.
const THIRD: MemberId = MemberId(3);
const LEARNER: MemberId = MemberId(4);

/// What can happen once, at any time, besides the election and the reads.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Write,
    /// The third voter restarts with its initial data, and knows only the term that it had reached.
    LoseVote,
    RemoveVoter,
    PromoteLearner,
    /// The learner replaces the third voter, through a joint configuration.
    ReplaceVoter,
}

struct Reads {
    mutant: Option<&'static str>,
    voters: u64,
    has_learner: bool,
    reads: usize,
    event: Option<Event>,
}

/// Checks the cluster with this `number`, of which there are seven.
///
/// # Errors
/// Returns the violated property, and the shortest series of actions that violates it.
pub fn run(number: u64, _verbose: bool) -> Result<Report, String> {
    let mutant = super::active_mutant();
    let base = Reads { mutant, voters: 3, has_learner: false, reads: 1, event: None };

    super::check(match number {
        0 => Reads { event: Some(Event::LoseVote), ..base },
        1 => Reads { event: Some(Event::RemoveVoter), ..base },
        2 => Reads { event: Some(Event::Write), ..base },
        3 => Reads { reads: 2, ..base },
        4 => Reads { event: Some(Event::ReplaceVoter), has_learner: true, ..base },
        5 => Reads { event: Some(Event::PromoteLearner), has_learner: true, ..base },
        6 => Reads { voters: 5, ..base },
        _ => return Ok(Report::new()),
    })
}

/// A value that states share. Its `Debug` text identifies it, because raft's types have no `Hash`.
#[derive(Clone, Debug)]
struct Hashed<T> {
    hash: u64,
    value: Arc<T>,
}

impl<T: Debug> Hashed<T> {
    fn new(value: T) -> Hashed<T> {
        let mut hasher = DefaultHasher::new();
        format!("{value:?}").hash(&mut hasher);
        Hashed { hash: hasher.finish(), value: Arc::new(value) }
    }
}

impl<T> PartialEq for Hashed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash
    }
}

impl<T> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hash.hash(state);
    }
}

/// A sequence of messages that arrive in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Channel {
    Link {
        from: MemberId,
        to: MemberId,
    },
    /// The request or the response of the read with this number.
    Read(u8),
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct Cluster {
    nodes: BTreeMap<MemberId, Hashed<RawNode>>,
    /// The messages in flight. No list is empty.
    channels: BTreeMap<Channel, Vec<Hashed<Message>>>,
    /// The highest commit index that any member has had.
    committed: LogIndex,
    /// For each read, the value of `committed` when it began, or `None` once it has completed.
    reads: Vec<Option<LogIndex>>,
    has_stale_read: bool,
    has_campaigned: bool,
    has_had_event: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Campaign,
    Read(MemberId),
    Deliver(Channel),
    Event(Event),
}

impl Cluster {
    /// Passes an `input` to member `id`, which then stores, applies and sends all that it can.
    fn drive(&mut self, id: MemberId, input: impl FnOnce(&mut RawNode)) {
        let mut node = RawNode::clone(&self.nodes[&id].value);
        input(&mut node);

        let mut messages = Vec::new();
        while node.has_ready() {
            let ready = node.ready();
            for state in ready.read_states {
                let required = self.reads[usize::from(state.request_ctx[0])].take();
                self.has_stale_read |= Some(state.index) < required;
            }

            for entry in ready.committed_entries {
                self.committed = self.committed.max(entry.index);
                if entry.kind == EntryKind::ConfChangeV2 {
                    let change = ConfChangeV2::decode(entry.data).expect("the model encoded it");
                    node.apply_conf_change_v2(&change).expect("the change is valid");
                }
            }

            messages.extend(ready.messages);
            node.advance();
        }

        self.nodes.insert(id, Hashed::new(node));
        for message in messages {
            self.send(message);
        }
    }

    fn send(&mut self, message: Message) {
        use MessageType as T;
        let channel = match message.kind {
            T::MsgAppResp | T::MsgVoteResp | T::MsgHeartbeatResp => return self.step(message),
            T::MsgReadIndex | T::MsgReadIndexResp => Channel::Read(message.entries[0].data[0]),
            _ => Channel::Link { from: message.from, to: message.to },
        };

        self.channels.entry(channel).or_default().push(Hashed::new(message));
    }

    fn step(&mut self, message: Message) {
        // Raft refuses the responses of removed members.
        self.drive(message.to, |node| {
            let _refused = node.step(message);
        });
    }

    fn deliver(&mut self, channel: Channel) {
        let messages = self.channels.get_mut(&channel).expect("the action names a channel");
        let message = messages.remove(0);
        if messages.is_empty() {
            self.channels.remove(&channel);
        }

        self.step(Message::clone(&message.value));
    }

    fn read(&mut self, id: MemberId) {
        let number = self.reads.len() as u8;
        self.reads.push(Some(self.committed));
        self.drive(id, |node| node.read_index(vec![number].into()));
    }

    fn propose_change(&mut self, transition: Transition, changes: &[(ConfChangeKind, MemberId)]) {
        let changes = changes.iter().map(|&(kind, node_id)| ConfChangeSingle { kind, node_id });
        let change = ConfChangeV2 { transition, changes: changes.collect(), ..Default::default() };

        self.drive(FIRST_LEADER, |node| {
            node.propose_conf_change_v2(&change).expect("the member leads");
        });
    }
}

impl Reads {
    /// Returns a cluster in which the first leader has replicated and committed its first entry.
    fn initial_cluster(&self) -> Cluster {
        let conf_state = ConfState {
            voters: (1..=self.voters).map(MemberId).collect(),
            learners: Vec::from_iter(self.has_learner.then_some(LEARNER)),
            ..ConfState::default()
        };

        let mut cluster = Cluster::default();
        for &id in conf_state.voters.iter().chain(&conf_state.learners) {
            cluster.nodes.insert(id, Hashed::new(new_node(id, conf_state.clone())));
        }

        cluster.drive(FIRST_LEADER, RawNode::campaign);
        while let Some(&channel) = cluster.channels.keys().next() {
            cluster.deliver(channel);
        }
        cluster
    }

    fn apply_event(&self, cluster: &mut Cluster, event: Event) {
        let promotion = (ConfChangeKind::AddNode, LEARNER);
        let removal = (ConfChangeKind::RemoveNode, THIRD);
        cluster.has_had_event = true;

        match event {
            Event::Write => cluster.drive(FIRST_LEADER, |node| {
                node.propose("write".into()).expect("the member leads");
            }),
            Event::LoseVote => cluster.drive(THIRD, |node| {
                let term = node.basic_status().hard_state.term;
                *node = RawNode::clone(&self.initial_cluster().nodes[&THIRD].value);
                node.set_forgotten_term(term);
            }),
            Event::RemoveVoter => cluster.propose_change(Transition::Auto, &[removal]),
            Event::PromoteLearner => cluster.propose_change(Transition::Auto, &[promotion]),
            Event::ReplaceVoter => {
                cluster.propose_change(Transition::JointExplicit, &[promotion, removal]);
            }
        }
    }
}

fn new_node(id: MemberId, conf_state: ConfState) -> RawNode {
    // Without a pre-vote and a leader lease, an election can succeed at any time.
    let config = raft::Config {
        id,
        pre_vote: false,
        check_quorum: false,
        async_storage_writes: false,
        ..raft::Config::default()
    };

    let metadata = SnapshotMetadata { index: LogIndex(0), term: Term(0), conf_state };
    let snapshot = Snapshot { metadata, ..Snapshot::default() };
    let mut storage = MemoryStorage::new();
    storage.restore(snapshot, HardState::default());
    RawNode::new(config, storage).expect("the configuration is valid")
}

impl Model for Reads {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        vec![self.initial_cluster()]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        if cluster.reads.len() < self.reads {
            actions.extend(cluster.nodes.keys().copied().map(Action::Read));
        } else if cluster.reads.iter().all(Option::is_none) {
            return;
        }

        actions.extend(cluster.channels.keys().copied().map(Action::Deliver));
        if !cluster.has_campaigned {
            actions.push(Action::Campaign);
        }

        let believes_it_leads = cluster.nodes[&FIRST_LEADER].value.leader() == FIRST_LEADER;
        if !cluster.has_had_event && believes_it_leads {
            actions.extend(self.event.map(Action::Event));
        }
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        failpoint::mutant::switch_to(self.mutant).expect("the mutant exists");
        let mut next = cluster.clone();

        match action {
            Action::Campaign => {
                next.has_campaigned = true;
                next.drive(SUCCESSOR, RawNode::campaign);
            }
            Action::Read(id) => next.read(id),
            Action::Deliver(channel) => next.deliver(channel),
            Action::Event(event) => self.apply_event(&mut next, event),
        }

        // The clusters with a learner have too many states unless the two leaders are partitioned.
        if self.has_learner && next.has_campaigned {
            next.channels.remove(&Channel::Link { from: SUCCESSOR, to: FIRST_LEADER });
            next.channels.remove(&Channel::Link { from: FIRST_LEADER, to: SUCCESSOR });
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("no read is stale", |_, cluster| !cluster.has_stale_read),
            Property::<Self>::sometimes("a read completes with two leaders", |_, cluster| {
                let leads = |id| cluster.nodes[&id].value.leader() == id;
                cluster.reads.contains(&None) && leads(FIRST_LEADER) && leads(SUCCESSOR)
            }),
        ]
    }
}
