//! Elections among members whose logs are lost, rolled back, unmounted or restored.

use super::{MEMBERS, identity, listing};
use api::raft::Entry;
use api::{Lineage, LogIndex, LogPosition, Term};
use member::repair::{Restart, RestartCause};
use member::{DataFiles, Handling, LogEnd, PeerView, Provenance, Relation, Rights};
use stateright::{Model, Property};
use std::collections::{BTreeMap, BTreeSet};

/// The model, with the maximum number of each kind of step before the faults end.
pub struct Elections {
    pub mutant: Option<&'static str>,
    pub elections: u8,
    pub writes: u8,
    pub faults: u8,
}

/// A log entry. No two requests have the same number, and a term's first entry has 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Record {
    term: Term,
    request: u8,
}

/// Number of entries with which every log begins, and which are never lost.
const INITIAL_ENTRIES: usize = 2;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Node {
    term: Term,
    log: Vec<Record>,
    /// Number of entries that it knows to be committed.
    commit: usize,
    provenance: Provenance,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    nodes: [Node; 3],
    /// The volume of the member that has started without it, until a leader has caught that up.
    unmounted: Option<(usize, Node)>,
    leader: Option<usize>,
    acknowledged: BTreeSet<Record>,
    has_overwritten_commit: bool,
    has_lowered_floor: bool,
    /// Whether the faults have ended, so that all members reach each other.
    is_healed: bool,
    /// Whether two histories exist.
    is_forked: bool,
    elections: u8,
    writes: u8,
    faults: u8,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Elect {
        candidate: usize,
        voter: usize,
    },
    Write,
    Replicate(usize),
    /// The member fetches the statuses of all peers but the absent one.
    Review {
        member: usize,
        absent: Option<usize>,
    },
    /// The member loses its last entry, and its WAL shows that.
    LoseEntry(usize),
    /// The member restarts from an old copy, and a leader's heartbeat reveals that.
    RollBack(usize),
    /// The member starts without its volume, and bootstraps again under its old ID.
    Unmount(usize),
    /// The other two members restart from old copies, and commit entries without this one.
    ForkFrom(usize),
    /// Go etcd restores and runs all members. Only this one's old side files are deleted.
    RestoreWithGo(usize),
    Heal,
}

fn term_start(term: Term, request: u8) -> [Record; 2] {
    [Record { term, request: 0 }, Record { term, request }]
}

impl Node {
    fn empty(member: usize) -> Node {
        let mut provenance = Provenance::new(identity(member), Lineage::EMPTY);
        provenance.rights.change_to(Rights::Unproven);
        Node { term: Term(1), log: Vec::new(), commit: 0, provenance }
    }

    fn new(member: usize) -> Node {
        let log = term_start(Term(2), 1).into();
        let mut node = Node { term: Term(2), log, ..Node::empty(member) };
        node.commit_all();
        node
    }

    fn position(&self, len: usize) -> LogPosition {
        let term = self.log[..len].last().map_or(Term(1), |record| record.term);
        LogPosition { term, index: LogIndex(len as u64) }
    }

    fn last(&self) -> LogPosition {
        self.position(self.log.len())
    }

    fn committed_entries(&self) -> Vec<Entry> {
        let entry = |(index, record): (LogIndex, &Record)| Entry {
            term: record.term,
            index,
            data: vec![record.request].into(),
            ..Entry::default()
        };
        LogIndex(1).onward().zip(&self.log[..self.commit]).map(entry).collect()
    }

    fn commit_all(&mut self) {
        self.commit = self.log.len();
        let entries = self.committed_entries();
        self.provenance.history.record_committed(Term(1), &entries);

        if self.provenance.rights.began_empty() {
            self.provenance.rights.change_to(Rights::Full);
        }
    }

    /// Returns whether this member may vote for `candidate`, whose initial entries list all members
    /// as having run.
    fn may_help(&mut self, candidate: &Node) -> bool {
        let has_run = candidate.commit >= INITIAL_ENTRIES;
        let members = MEMBERS.map(|member| listing(member, has_run)).into();
        let view = PeerView { members, has_unapplied_change: false };

        let Provenance { identity, rights, .. } = &mut self.provenance;
        rights.review(identity.member_id, candidate.provenance.identity.member_id, &view)
    }

    fn relation_to(&self, other: &Node) -> Relation {
        let committed = self.position(self.commit);
        let other_committed = other.position(other.commit);
        self.provenance.history.compare(committed, &other.provenance.history, other_committed)
    }

    fn can_talk_to(&self, other: &Node) -> bool {
        !self.relation_to(other).is_different()
    }

    /// Starts with the first `len` entries of the log, and with the side files as they are.
    fn restart(&mut self, len: usize, cause: Option<RestartCause>) {
        self.log.truncate(len);
        self.commit = self.commit.min(len);

        let files = DataFiles {
            identity: self.provenance.identity,
            snapshot: LogPosition::default(),
            committed: &self.committed_entries(),
            last: self.last(),
            applied: LogIndex(self.commit as u64),
            wal_lineage: Lineage::UNKNOWN,
            handling: Handling::Untouched,
        };
        let (provenance, fit) = files.reconcile(self.provenance.clone());
        self.provenance = provenance;

        if let (Some(cause), member::Fit::Plausible) = (cause, fit) {
            Restart { cause, ..Restart::default() }.hand_over(&mut self.provenance);
        }
    }
}

impl Cluster {
    /// Returns a request number that no earlier step has used.
    fn new_request(&self) -> u8 {
        2 + self.elections + 8 * self.writes + 32 * self.faults
    }

    fn elect(&mut self, candidate: usize, voter: usize) -> Option<()> {
        let [voter_node, candidate_node] = self.nodes.get_disjoint_mut([voter, candidate]).ok()?;
        if !voter_node.may_help(candidate_node) {
            return None;
        }

        let pair = [&self.nodes[candidate], &self.nodes[voter]];
        let last = pair[0].last();
        let grants = |node: &Node| last >= node.last().max(node.provenance.floor.position());
        if !pair[0].can_talk_to(pair[1]) || !pair.into_iter().all(grants) {
            return None;
        }

        let term = pair[0].term.max(pair[1].term) + 1;
        self.elections += 1;
        self.leader = Some(candidate);
        self.nodes[voter].term = term;
        self.nodes[candidate].term = term;

        let request = self.new_request();
        self.nodes[candidate].log.extend(term_start(term, request));
        Some(())
    }

    fn write(&mut self) -> Option<()> {
        self.writes += 1;
        let request = self.new_request();

        let leader = &mut self.nodes[self.leader?];
        leader.log.push(Record { term: leader.term, request });
        Some(())
    }

    fn replicate(&mut self, to: usize) -> Option<()> {
        let [leader, follower] = self.nodes.get_disjoint_mut([self.leader?, to]).ok()?;

        // An append shows the terms of the leader's entries, but not their requests.
        let committed = &follower.log[..follower.commit];
        let has_other_terms = committed.iter().zip(&leader.log).any(|(a, b)| a.term != b.term);
        if follower.term > leader.term || has_other_terms || !follower.can_talk_to(leader) {
            return None;
        }

        self.has_overwritten_commit |= !leader.log.starts_with(committed);
        self.acknowledged.extend(leader.log.iter().filter(|record| record.term == leader.term));
        follower.term = leader.term;
        follower.log = leader.log.clone();
        follower.commit_all();
        leader.commit_all();
        self.unmounted.take_if(|(member, _)| *member == to);
        Some(())
    }

    fn review(&mut self, member: usize, absent: Option<usize>) {
        let own = &self.nodes[member];
        let mut floor = own.provenance.floor;

        let mut logs = BTreeMap::new();
        for other in MEMBERS.into_iter().filter(|other| Some(*other) != absent) {
            let peer = &self.nodes[other];
            if own.can_talk_to(peer) {
                let end = LogEnd::of(peer.last(), peer.provenance.history.lineage);
                logs.insert(identity(other).member_id, end);
            }
        }

        let voters = MEMBERS.map(|voter| identity(voter).member_id).into();
        self.has_lowered_floor |= floor.review(&voters, &logs);
        self.nodes[member].provenance.floor = floor;
    }

    /// Counts a fault, which also ends the leader's term of office.
    fn begin_fault(&mut self) -> &mut Cluster {
        self.faults += 1;
        self.leader = None;
        self
    }

    fn lose_entry(&mut self, member: usize) {
        let node = &mut self.nodes[member];
        node.provenance.floor.raise(node.last());
        node.restart(node.log.len() - 1, None);
    }

    fn roll_back(&mut self, member: usize) {
        let node = &mut self.nodes[member];
        let lost = LogPosition { term: node.term, index: LogIndex::MAX };
        node.restart(INITIAL_ENTRIES, Some(RestartCause::Stale(lost)));
    }

    fn unmount(&mut self, member: usize) {
        let volume = std::mem::replace(&mut self.nodes[member], Node::empty(member));
        self.unmounted = Some((member, volume));
    }

    fn mount(&mut self) {
        if let Some((member, volume)) = self.unmounted.take() {
            self.nodes[member] = volume;
        }
    }

    fn fork_from(&mut self, intact: usize) {
        let request = self.new_request();
        self.acknowledged.clear();
        self.is_forked = true;

        for member in MEMBERS.into_iter().filter(|member| *member != intact) {
            let mut node = Node { term: Term(3), ..Node::new(member) };
            node.log.extend(term_start(node.term, request));
            node.commit_all();
            self.nodes[member] = node;
        }
    }

    fn restore_with_go(&mut self, cleaned: usize) {
        let request = self.new_request();
        self.acknowledged.clear();
        self.mount();
        self.nodes[cleaned].provenance = Provenance::unknown(identity(cleaned), LogIndex(0));

        for node in &mut self.nodes {
            node.term = Term(2);
            node.log = term_start(node.term, request).into();
            node.restart(INITIAL_ENTRIES, None);
            node.commit_all();
        }
    }

    fn heal(&mut self) {
        self.is_healed = true;
        self.leader = None;
        self.mount();
    }

    fn has_leader_with_all_surviving_writes(&self) -> bool {
        let Some(leader) = self.leader else { return true };
        let disks = || self.nodes.iter().chain(self.unmounted.iter().map(|(_, volume)| volume));
        let survives = |record: &&Record| disks().any(|node| node.log.contains(record));

        self.acknowledged
            .iter()
            .filter(survives)
            .all(|record| self.nodes[leader].log.contains(record))
    }

    fn has_false_fork(&self) -> bool {
        let is_false_fork = |a: &Node, b: &Node| a.log == b.log && a.relation_to(b).is_different();
        self.nodes.iter().any(|a| self.nodes.iter().any(|b| is_false_fork(a, b)))
    }
}

impl Elections {
    fn add_faults(&self, cluster: &Cluster, member: usize, actions: &mut Vec<Action>) {
        // Members do not settle a fork, so nothing is promised about further faults.
        if cluster.faults == self.faults || cluster.is_forked {
            return;
        }

        let node = &cluster.nodes[member];
        actions.push(Action::RestoreWithGo(member));

        // Two empty members cannot be told from a new cluster.
        if cluster.unmounted.is_none() {
            actions.push(Action::Unmount(member));
        }
        if node.log.len() > INITIAL_ENTRIES {
            actions.extend([Action::LoseEntry(member), Action::RollBack(member)]);
        }
        if node.commit > INITIAL_ENTRIES && cluster.faults == 0 {
            actions.push(Action::ForkFrom(member));
        }
    }
}

impl Model for Elections {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        vec![Cluster {
            nodes: MEMBERS.map(Node::new),
            unmounted: None,
            leader: Some(0),
            acknowledged: BTreeSet::new(),
            has_overwritten_commit: false,
            has_lowered_floor: false,
            is_healed: false,
            is_forked: false,
            elections: 0,
            writes: 0,
            faults: 0,
        }]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        // A healed cluster only reviews its floors, until it has elected a leader.
        let is_healed = cluster.is_healed;
        if is_healed && cluster.leader.is_some() {
            return;
        }

        for member in MEMBERS {
            let peers = || MEMBERS.into_iter().filter(move |peer| *peer != member);
            actions.push(Action::Review { member, absent: None });
            if is_healed || cluster.elections < self.elections {
                actions.extend(peers().map(|voter| Action::Elect { candidate: member, voter }));
            }

            if !is_healed {
                actions.push(Action::Replicate(member));
                actions.extend(peers().map(|peer| Action::Review { member, absent: Some(peer) }));
                self.add_faults(cluster, member, actions);
            }
        }

        if !is_healed {
            actions.push(Action::Heal);
            actions.extend((cluster.writes < self.writes).then_some(Action::Write));
        }
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        failpoint::mutant::switch_to(self.mutant).expect("the mutant exists");
        let mut next = cluster.clone();

        match action {
            Action::Elect { candidate, voter } => next.elect(candidate, voter)?,
            Action::Write => next.write()?,
            Action::Replicate(to) => next.replicate(to)?,
            Action::Review { member, absent } => next.review(member, absent),
            Action::Heal => next.heal(),
            Action::LoseEntry(member) => next.begin_fault().lose_entry(member),
            Action::RollBack(member) => next.begin_fault().roll_back(member),
            Action::Unmount(member) => next.begin_fault().unmount(member),
            Action::ForkFrom(member) => next.begin_fault().fork_from(member),
            Action::RestoreWithGo(member) => next.begin_fault().restore_with_go(member),
        }

        // Stateright checks liveness only at the ends of paths, so there must be no cycle.
        (next != *cluster).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a leader has every write that survives", |_, cluster| {
                cluster.has_leader_with_all_surviving_writes()
            }),
            Property::<Self>::always("no committed entry is overwritten", |_, cluster| {
                !cluster.has_overwritten_commit
            }),
            Property::<Self>::always("equal logs are no fork", |_, cluster| {
                !cluster.has_false_fork()
            }),
            Property::<Self>::eventually("a leader is elected", |_, cluster| {
                cluster.is_healed && cluster.leader.is_some()
            }),
            Property::<Self>::sometimes("a floor is lowered", |_, cluster| {
                cluster.has_lowered_floor
            }),
        ]
    }
}
