//! Comparisons among members of which one gets a wrong value, and whose databases are copied.

use super::{MEMBERS, identity};
use api::{Lineage, LogIndex};
use member::repair::{Admission, Restart, RestartCause, Start};
use member::status::MemberStatus;
use member::{Evidence, Fit, Provenance};
use stateright::{Model, Property};

const COPIES_MAX: u64 = 2;
const QUORUM: usize = 2;
/// The index at which all members compare their states. All copies are made before it.
const INDEX: LogIndex = LogIndex(9);

pub struct Disputes {
    pub mutant: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Node {
    is_wrong: bool,
    provenance: Provenance,
    /// Set while the member is stopped.
    restart: Option<Restart>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    nodes: [Node; 3],
    is_corrupted: bool,
    copies: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Corrupt(usize),
    /// The member fetches the statuses of all running peers but the absent one.
    Compare {
        member: usize,
        absent: Option<usize>,
    },
    /// A repair or a database snapshot replaces a running member's database.
    Transfer {
        from: usize,
        to: usize,
    },
    /// An operator replaces a member's database, and starts it.
    CopyByHand {
        from: usize,
        to: usize,
    },
}

impl Node {
    fn status(&self) -> MemberStatus {
        MemberStatus {
            provenance: self.provenance.clone(),
            digests: [(INDEX, u64::from(self.is_wrong))].into(),
            ..MemberStatus::default()
        }
    }

    /// Starts the member with a database at `applied`. A replay changes no value.
    fn start(&mut self, applied: LogIndex) {
        let Some(restart) = &self.restart else { return };
        let start = Start {
            fit: Fit::Plausible,
            applied,
            last: INDEX,
            is_forced: false,
            has_autopilot: false,
        };

        if restart.admit(start, &mut self.provenance) == Admission::Run {
            self.restart = None;
        }
    }
}

impl Cluster {
    fn compare(&mut self, member: usize, absent: Option<usize>) {
        let responds = |peer: &usize| Some(*peer) != absent && self.nodes[*peer].restart.is_none();
        let responding = MEMBERS.into_iter().filter(responds);
        let statuses: Vec<_> = responding.map(|peer| self.nodes[peer].status()).collect();
        let voters: Vec<_> = statuses.iter().collect();

        let node = &mut self.nodes[member];
        let own = node.status();
        if let Some(divergence) = Evidence::against(&own, &voters, QUORUM) {
            let cause = RestartCause::Diverged(divergence);
            node.restart = Some(Restart { reason: String::new(), cause, applied: INDEX });

            // A supervisor restarts it at once.
            return node.start(INDEX);
        }

        for peer in statuses.iter().filter(|peer| peer.id() != own.id()) {
            if let Some(agreement) = Evidence::compare(&own, peer, &voters, QUORUM) {
                node.provenance.evidence.record(peer, agreement);
            }
        }
    }

    fn transfer(&mut self, from: usize, to: usize) -> Option<()> {
        let [source, target] = self.nodes.get_disjoint_mut([from, to]).ok()?;
        let are_running = source.restart.is_none() && target.restart.is_none();
        if !are_running || !target.provenance.may_copy_from(&source.provenance) {
            return None;
        }

        self.copies += 1;
        target.is_wrong = source.is_wrong;
        target.provenance.record_copy(&source.provenance, LogIndex(self.copies));
        Some(())
    }

    fn copy_by_hand(&mut self, from: usize, to: usize) {
        self.copies += 1;
        self.nodes[to].is_wrong = self.nodes[from].is_wrong;
        self.nodes[to].provenance.evidence.mark_as_copy(LogIndex(self.copies));
        self.nodes[to].start(INDEX + 1);
    }

    /// Returns the cluster after each running member has compared its state with all others.
    fn after_comparisons(&self) -> Cluster {
        let mut cluster = self.clone();
        for member in MEMBERS.into_iter().filter(|member| self.nodes[*member].restart.is_none()) {
            cluster.compare(member, None);
        }
        cluster
    }
}

impl Model for Disputes {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let node = |member| Node {
            is_wrong: false,
            provenance: Provenance::new(identity(member), Lineage::EMPTY),
            restart: None,
        };
        vec![Cluster { nodes: MEMBERS.map(node), is_corrupted: false, copies: 0 }]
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
            }
            if cluster.copies < COPIES_MAX {
                actions.extend(peers().map(|from| Action::Transfer { from, to: member }));
                actions.extend(peers().map(|from| Action::CopyByHand { from, to: member }));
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
            Action::Compare { member, absent } => next.compare(member, absent),
            Action::Transfer { from, to } => next.transfer(from, to)?,
            Action::CopyByHand { from, to } => next.copy_by_hand(from, to),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a member with the right data runs", |_, cluster| {
                cluster.nodes.iter().all(|node| node.is_wrong || node.restart.is_none())
            }),
            Property::<Self>::always("two originals stop a wrong member", |_, cluster| {
                let is_harmless = |node: &Node| !node.is_wrong || node.restart.is_some();
                cluster.copies > 0 || cluster.after_comparisons().nodes.iter().all(is_harmless)
            }),
            Property::<Self>::always("agreement ends all disputes", |_, cluster| {
                let is_settled = |node: &Node| node.provenance.evidence.disputed.is_empty();
                cluster.nodes.iter().any(|node| node.is_wrong)
                    || cluster.after_comparisons().nodes.iter().all(is_settled)
            }),
        ]
    }
}
