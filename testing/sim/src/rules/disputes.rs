//! Comparisons among members of which one gets a wrong value. They lag behind each other, and their
//! databases are copied, rebuilt and rolled back.

use super::{MEMBERS, identity};
use api::{Lineage, LogIndex, LogPosition, Term};
use member::repair::{Restart, RestartCause};
use member::status::MemberStatus;
use member::{DataFiles, Dispute, Handling, Provenance, Voters};
use stateright::{Model, Property};

/// Maximum number of times that a database is replaced in any way.
const REPLACEMENTS_MAX: u8 = 2;
/// The index of each member's backup, which was made before the wrong value.
const BACKED_UP: LogIndex = LogIndex(3);
/// The index at which all members start. Members at different indexes have no digest in common.
const START: LogIndex = LogIndex(6);
/// The index that two members reach while the third is away.
const LATEST: LogIndex = LogIndex(9);

pub struct Disputes {
    pub mutant: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Node {
    is_wrong: bool,
    index: LogIndex,
    provenance: Provenance,
    /// Set while the member is stopped.
    restart: Option<Restart>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    nodes: [Node; 3],
    is_corrupted: bool,
    replacements: u8,
    /// Whether a member has let a wrong value replace its right one.
    has_lost_right_value: bool,
    /// The members that were rolled back while their data was disputed.
    rolled_back: [bool; 3],
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Corrupt(usize),
    /// The member applies all entries from the log.
    Advance(usize),
    /// The member fetches the statuses of all running peers but the absent one.
    Compare {
        member: usize,
        absent: Option<usize>,
    },
    /// A lagging member checks a database snapshot, and installs it if it may.
    Snapshot {
        from: usize,
        to: usize,
    },
    /// A repair replaces a running member's damaged database.
    Repair {
        from: usize,
        to: usize,
    },
    /// An operator replaces a member's database, and starts it.
    CopyByHand {
        from: usize,
        to: usize,
    },
    /// An operator removes the database, which the member rebuilds from its log.
    Rebuild(usize),
    /// An operator puts back the member's backup, with or without its side files.
    RollBack {
        member: usize,
        with_side_files: bool,
    },
}

impl Node {
    fn new(member: usize, index: LogIndex) -> Node {
        let provenance = Provenance::new(identity(member), Lineage::EMPTY);
        Node { is_wrong: false, index, provenance, restart: None }
    }

    fn position(&self) -> LogPosition {
        LogPosition { term: Term(1), index: self.index }
    }

    fn status(&self) -> MemberStatus {
        MemberStatus {
            provenance: self.provenance.clone(),
            applied: self.position(),
            last: self.position(),
            digests: [(self.index, u64::from(self.is_wrong))].into(),
            ..MemberStatus::default()
        }
    }

    /// Starts the member with a database at `applied`, and replays its log.
    fn start(&mut self, handling: Handling, applied: LogIndex) {
        let files = DataFiles {
            identity: self.provenance.identity,
            snapshot: LogPosition::default(),
            committed: &[],
            last: self.position(),
            applied,
            wal_lineage: Lineage::UNKNOWN,
            handling,
        };
        (self.provenance, _) = files.reconcile(self.provenance.clone());

        let digests = self.status().digests;
        let digest_at = |index| Ok(digests.get(&index).copied());
        self.restart.take_if(|restart| matches!(restart.describes(&files, digest_at), Ok(false)));
    }
}

impl Cluster {
    fn disputes_with(&self, member: usize) -> impl Iterator<Item = &Dispute> {
        let id = identity(member).member_id;
        let theirs = self.nodes.iter().filter_map(move |n| n.provenance.evidence.disputed.get(&id));
        theirs.chain(self.nodes[member].provenance.evidence.disputed.values())
    }

    /// Returns whether a member that was rolled back has a log that reaches its dispute. Nothing
    /// shows that its data has changed, so only equal digests or independent witnesses end that.
    fn has_hidden_rollback(&self) -> bool {
        let is_hidden = |member: usize| {
            self.disputes_with(member).any(|dispute| dispute.index <= self.nodes[member].index)
        };
        MEMBERS.into_iter().any(|member| self.rolled_back[member] && is_hidden(member))
    }

    fn statuses(&self, absent: Option<usize>) -> Vec<MemberStatus> {
        let responds = |peer: &usize| Some(*peer) != absent && self.nodes[*peer].restart.is_none();
        MEMBERS.into_iter().filter(responds).map(|peer| self.nodes[peer].status()).collect()
    }

    fn compare(&mut self, member: usize, absent: Option<usize>) {
        let statuses = self.statuses(absent);
        let voters = Voters { statuses: statuses.iter().collect(), count: MEMBERS.len() };

        let node = &mut self.nodes[member];
        let own = node.status();
        if let Some(divergence) = voters.outvote(&own) {
            node.restart = Some(Restart {
                reason: String::new(),
                cause: RestartCause::Diverged(divergence),
                applied: node.index,
                flushed: Some(node.index),
                digest: Some(node.is_wrong.into()),
            });

            // A supervisor restarts it at once.
            return node.start(Handling::Untouched, node.index);
        }

        for peer in statuses.iter().filter(|peer| peer.id() != own.id()) {
            node.provenance.evidence.review(&own, peer, &voters);
        }
    }

    fn snapshot(&mut self, from: usize, to: usize) -> Option<()> {
        let statuses = self.statuses(None);
        let voters = Voters { statuses: statuses.iter().collect(), count: MEMBERS.len() };
        let [source, target] = self.running_pair(from, to)?;
        if target.index >= source.index {
            return None;
        }

        if !voters.confirm(&source.status(), &target.status()) {
            target.provenance.may_copy_from(&source.provenance).then_some(())?;
            if source.is_wrong != target.is_wrong {
                target.provenance.evidence.dispute(&source.provenance, target.index);
                return Some(());
            }
        }

        self.has_lost_right_value |= self.nodes[from].is_wrong && !self.nodes[to].is_wrong;
        self.transfer(from, to);
        Some(())
    }

    fn repair(&mut self, from: usize, to: usize) -> Option<()> {
        let [source, target] = self.running_pair(from, to)?;
        let may_copy = target.provenance.may_copy_from(&source.provenance);

        (may_copy && source.index >= target.index).then(|| self.transfer(from, to))
    }

    fn running_pair(&mut self, a: usize, b: usize) -> Option<[&mut Node; 2]> {
        let pair = self.nodes.get_disjoint_mut([a, b]).ok()?;
        pair.iter().all(|node| node.restart.is_none()).then_some(pair)
    }

    fn transfer(&mut self, from: usize, to: usize) {
        let source = self.nodes[from].clone();
        let target = self.replace(to, source.is_wrong, source.index);
        target.provenance.record_copy(&source.provenance, source.index);
    }

    fn replace(&mut self, member: usize, is_wrong: bool, index: LogIndex) -> &mut Node {
        self.replacements += 1;
        let node = &mut self.nodes[member];
        node.is_wrong = is_wrong;
        node.index = index;
        node
    }

    /// Returns the cluster after each running member has compared its state with all others twice,
    /// because a member holds a dispute for as long as its opponent reports it.
    fn after_comparisons(&self) -> Cluster {
        let mut cluster = self.clone();
        for member in MEMBERS.into_iter().chain(MEMBERS) {
            if cluster.nodes[member].restart.is_none() {
                cluster.compare(member, None);
            }
        }
        cluster
    }

    /// Returns the cluster after its members have compared their states, and each lagging one has
    /// been sent a database snapshot.
    fn after_snapshots(&self) -> Cluster {
        let mut cluster = self.after_comparisons();
        let leader = MEMBERS.into_iter().max_by_key(|member| self.nodes[*member].index);

        for member in MEMBERS {
            cluster.snapshot(leader.expect("there are members"), member);
        }
        cluster.after_comparisons()
    }
}

impl Model for Disputes {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let nodes = MEMBERS.map(|member| Node::new(member, START));
        vec![Cluster {
            nodes,
            is_corrupted: false,
            replacements: 0,
            has_lost_right_value: false,
            rolled_back: [false; 3],
        }]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        for member in MEMBERS {
            let peers = || MEMBERS.into_iter().filter(move |peer| *peer != member);

            if !cluster.is_corrupted {
                actions.push(Action::Corrupt(member));
            }
            if cluster.nodes[member].restart.is_none() {
                let absences = peers().map(Some).chain([None]);
                actions.extend(absences.map(|absent| Action::Compare { member, absent }));
                actions.push(Action::Advance(member));
            }
            if cluster.replacements < REPLACEMENTS_MAX {
                actions.extend(peers().map(|from| Action::Snapshot { from, to: member }));
                actions.extend(peers().map(|from| Action::Repair { from, to: member }));
                actions.extend(peers().map(|from| Action::CopyByHand { from, to: member }));
                actions.push(Action::Rebuild(member));
                actions.extend(
                    [false, true]
                        .map(|with_side_files| Action::RollBack { member, with_side_files }),
                );
            }
        }
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        failpoint::mutant::switch_to(self.mutant).expect("the mutant exists");
        let mut next = cluster.clone();

        match action {
            Action::Corrupt(member) => {
                next.is_corrupted = true;
                next.nodes[member].is_wrong = true;
            }
            Action::Advance(member) => next.nodes[member].index = LATEST,
            Action::Compare { member, absent } => next.compare(member, absent),
            Action::Snapshot { from, to } => next.snapshot(from, to)?,
            Action::Repair { from, to } => next.repair(from, to)?,
            Action::CopyByHand { from, to } => {
                // The database trails the log, by another distance each time.
                let Node { is_wrong, index, .. } = cluster.nodes[from];
                let applied = index - u64::from(REPLACEMENTS_MAX - cluster.replacements);
                next.replace(to, is_wrong, index).start(Handling::Copied, applied);
            }
            Action::Rebuild(member) => {
                let index = cluster.nodes[member].index;
                next.replace(member, false, index).start(Handling::Rewritten, LogIndex(0));
            }
            Action::RollBack { member, with_side_files } => {
                next.rolled_back[member] = cluster.disputes_with(member).next().is_some();
                let node = next.replace(member, false, BACKED_UP);
                match with_side_files {
                    true => *node = Node::new(member, BACKED_UP),
                    false => node.start(Handling::PutBack, BACKED_UP),
                }
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a member with the right data runs", |_, cluster| {
                cluster.nodes.iter().all(|node| node.is_wrong || node.restart.is_none())
            }),
            Property::<Self>::always("no snapshot replaces a right value", |_, cluster| {
                !cluster.has_lost_right_value
            }),
            Property::<Self>::always(
                "two originals stop or repair a wrong member",
                |_, cluster| {
                    let is_harmless = |node: &Node| !node.is_wrong || node.restart.is_some();
                    let latest = cluster.nodes.iter().map(|node| node.index).max();
                    let is_witness_lagging = cluster
                        .nodes
                        .iter()
                        .any(|node| !node.is_wrong && Some(node.index) < latest);

                    cluster.replacements > 0
                        || is_witness_lagging
                        || cluster.after_snapshots().nodes.iter().all(is_harmless)
                },
            ),
            Property::<Self>::always("members with right data catch up and agree", |_, cluster| {
                let after = cluster.after_snapshots();
                let is_settled = |node: &Node| {
                    node.provenance.evidence.disputed.is_empty()
                        && node.index == after.nodes[0].index
                };
                cluster.has_hidden_rollback()
                    || cluster.nodes.iter().any(|node| node.is_wrong)
                    || after.nodes.iter().all(is_settled)
            }),
        ]
    }
}
