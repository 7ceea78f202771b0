//! A cluster of two voters that grows to three, while a member loses its disk or is restarted with
//! a leftover `--force-new-cluster`.
//!
//! A member of a pair has every committed entry, so it may be elected by an empty peer, and may
//! force a new cluster. This model checks the limits of that exception.

use super::{MEMBERS, identity, listing};
use api::{MemberId, Term};
use member::{PeerView, Rights, is_in_every_quorum};
use stateright::{Model, Property};

/// The member that is added, and has never run before.
const THIRD: usize = 2;
/// Maximum number of elections.
const ELECTIONS: u64 = 3;

pub struct Pairs {
    pub mutant: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    BeginTerm,
    Write,
    AddThird,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    term: Term,
    log: Vec<(Term, Request)>,
    /// Number of entries that it has applied.
    applied: usize,
    rights: Rights,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cluster {
    nodes: [Node; 3],
    leader: Option<usize>,
    committed: Vec<(Term, Request)>,
    /// The requests other than `BeginTerm` that have been proposed. Each is proposed once.
    proposed: Vec<Request>,
    is_wiped: bool,
    is_forced: bool,
    /// The rights of the voter in the last election.
    last_voter: Rights,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Elect {
        candidate: usize,
        voter: usize,
    },
    Propose(Request),
    /// The follower gets the leader's log, and learns only what was committed before.
    Replicate(usize),
    Wipe(usize),
    Force(usize),
}

impl Node {
    fn empty() -> Node {
        Node { rights: Rights::Unproven, ..Node::default() }
    }

    fn rank(&self) -> (Option<Term>, usize) {
        (self.log.last().map(|(term, _)| *term), self.log.len())
    }

    /// Returns the position of the membership change in the log.
    fn change(&self) -> Option<usize> {
        self.log.iter().position(|(_, request)| *request == Request::AddThird)
    }

    fn voters(&self) -> Vec<MemberId> {
        let has_third = self.change().is_some_and(|position| position < self.applied);
        let voters = MEMBERS.into_iter().filter(|member| *member != THIRD || has_third);
        voters.map(|member| identity(member).member_id).collect()
    }

    fn is_voter(&self, member: usize) -> bool {
        self.voters().contains(&identity(member).member_id)
    }

    fn view(&self) -> PeerView {
        let voters = MEMBERS.into_iter().filter(|member| self.is_voter(*member));
        let has_run = |member| member != THIRD && !self.log.is_empty();

        PeerView {
            members: voters.map(|member| listing(member, has_run(member))).collect(),
            has_unapplied_change: self.change().is_some_and(|position| position >= self.applied),
        }
    }
}

impl Cluster {
    /// Any two voters are a quorum, whether there are two or three.
    fn elect(&mut self, candidate_at: usize, voter_at: usize) -> Option<()> {
        let [candidate, voter] = self.nodes.get_disjoint_mut([candidate_at, voter_at]).ok()?;
        let are_voters = candidate.is_voter(candidate_at) && candidate.is_voter(voter_at);
        let [candidate_id, voter_id] = [candidate_at, voter_at].map(|at| identity(at).member_id);

        let term = candidate.term.max(voter.term) + 1;
        let grants = voter.rights.review(voter_id, candidate_id, &candidate.view())
            && candidate.rank() >= voter.rank();
        let campaigns = candidate.rights != Rights::Forgotten && term <= Term(1 + ELECTIONS);
        if !(are_voters && grants && campaigns) {
            return None;
        }

        voter.term = term;
        candidate.term = term;
        candidate.log.push((term, Request::BeginTerm));
        self.last_voter = voter.rights;
        self.leader = Some(candidate_at);
        Some(())
    }

    fn propose(&mut self, request: Request) -> Option<()> {
        let leader = &mut self.nodes[self.leader?];
        leader.log.push((leader.term, request));
        self.proposed.push(request);
        Some(())
    }

    fn replicate(&mut self, to: usize) -> Option<()> {
        let [leader, follower] = self.nodes.get_disjoint_mut([self.leader?, to]).ok()?;
        if follower.term > leader.term || !leader.is_voter(to) {
            return None;
        }

        follower.term = leader.term;
        follower.log = leader.log.clone();
        follower.applied = follower.applied.max(leader.applied);
        let last_applied = follower.log[..follower.applied].last();
        if follower.rights.began_empty() && last_applied.is_some_and(|(t, _)| *t == leader.term) {
            follower.rights.change_to(Rights::Full);
        }

        leader.applied = leader.log.len();
        self.committed = leader.log.clone();
        Some(())
    }

    fn wipe(&mut self, member: usize) {
        self.is_wiped = true;
        self.leader = None;
        self.nodes[member] = Node::empty();
    }

    /// Makes `member` the leader of a cluster of its own, if a repeated flag acts.
    fn force(&mut self, member: usize) -> Option<()> {
        let node = &self.nodes[member];
        let id = identity(member).member_id;
        let acts = !node.rights.began_empty()
            && is_in_every_quorum(id, &node.voters(), node.view().has_unapplied_change);

        self.is_forced = true;
        self.leader = Some(member);
        acts.then_some(())
    }
}

impl Model for Pairs {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let committed = vec![(Term(1), Request::BeginTerm)];
        let node = Node { term: Term(1), log: committed.clone(), applied: 1, rights: Rights::Full };
        let nodes = [node.clone(), node, Node::empty()];
        vec![Cluster { nodes, leader: Some(0), committed, ..Cluster::default() }]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        if cluster.is_forced {
            return;
        }

        let requests = [Request::Write, Request::AddThird].into_iter();
        actions.extend(requests.filter(|r| !cluster.proposed.contains(r)).map(Action::Propose));

        for member in MEMBERS {
            actions.extend(MEMBERS.map(|voter| Action::Elect { candidate: member, voter }));
            actions.extend([Action::Replicate(member), Action::Force(member)]);
            if member != THIRD && !cluster.is_wiped {
                actions.push(Action::Wipe(member));
            }
        }
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        failpoint::mutant::switch_to(self.mutant).expect("the mutant exists");
        let mut next = cluster.clone();

        match action {
            Action::Elect { candidate, voter } => next.elect(candidate, voter)?,
            Action::Propose(request) => next.propose(request)?,
            Action::Replicate(to) => next.replicate(to)?,
            Action::Wipe(member) => next.wipe(member),
            Action::Force(member) => next.force(member)?,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a leader has every committed entry", |_, cluster| {
                let has_all =
                    |leader: usize| cluster.nodes[leader].log.starts_with(&cluster.committed);
                cluster.leader.is_none_or(has_all)
            }),
            Property::<Self>::sometimes("a wiped member elects its only peer", |_, cluster| {
                cluster.last_voter == Rights::Forgotten
            }),
            Property::<Self>::sometimes("a member that never ran votes", |_, cluster| {
                cluster.last_voter == Rights::Unproven
            }),
            Property::<Self>::sometimes("a repeated flag acts", |_, cluster| cluster.is_forced),
        ]
    }
}
