//! Decides how a machine without a WAL becomes a member (`--join`, `--autopilot` and
//! `--restore-url`).
//!
//! The runtime queries the peers, passes their responses to [`Joiner::next_step`], carries out the
//! step, and repeats. Each step follows from the responses alone, and raft's state machine rejects
//! the second copy of each proposal. Proposals may therefore be lost, delayed or repeated, and the
//! process may crash at any point. Invariants:
//!
//! * A cluster is bootstrapped only if every known peer has responded. A peer that does not respond
//!   may hold the cluster's data.
//! * The ID of a member that has started is never reused, because its votes and acknowledged
//!   entries were lost with its WAL.
//! * A member is removed only if the cluster has a quorum without it, and its peer URL leads to a
//!   machine without data.

use crate::InitialCluster;
use crate::member::conf_change;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageType};
use api::{ClusterId, MemberId};
use std::collections::BTreeMap;

/// The cluster as one running member reports it.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub cluster_id: ClusterId,
    pub members: Vec<pb::Member>,
    /// Whether the member completed a linearizable read before it listed the members. If so, the
    /// list is current and the cluster has a quorum.
    pub has_quorum: bool,
}

/// The response from one peer URL.
#[derive(Clone, Debug)]
pub enum PeerState {
    /// The request failed with this error.
    Unreachable(String),
    /// The peer has no WAL and is itself looking for its cluster.
    Empty,
    Running(ClusterView),
}

/// The response from each peer URL that was queried.
pub type PeerStates = BTreeMap<String, PeerState>;

/// A machine that has no WAL.
#[derive(Clone, Debug)]
pub struct Joiner {
    /// A random ID, which is used if the machine has to add itself to the cluster.
    pub new_id: MemberId,
    /// The member's name, or `None` if it has the default name, which members may share.
    pub name: Option<String>,
    pub peer_urls: Vec<String>,
    /// The cluster to bootstrap if none exists, or `None` to only join one.
    pub initial: Option<InitialCluster>,
    /// Whether a new cluster is restored from a backup.
    pub restores: bool,
    /// Whether a started member with this machine's peer URL may be removed.
    pub may_replace: bool,
    pub max_learners: usize,
}

/// The next thing that a [`Joiner`] must do.
#[derive(Debug)]
pub enum Step<'a> {
    /// Create the WAL of this new cluster.
    Bootstrap(&'a InitialCluster),
    /// Restore the backup as the first of these members. The others then get it as a database
    /// snapshot, so all agree on the restore point.
    Restore(&'a InitialCluster),
    /// Create an empty WAL with this member ID. The leader replicates the log.
    Start(MemberId, &'a ClusterView),
    /// Send [`Joiner::proposal`] for this change to a member that has a quorum.
    Propose(ConfChange, &'a ClusterView),
    /// Query the peers again later.
    Wait(Obstacle),
}

/// The reason why a [`Joiner`] cannot proceed. Its text includes the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Unreachable { url: String, error: String },
    NoCluster,
    Restoring { name: String },
    NoQuorum,
    SeveralClusters,
    TooManyLearners,
    NameTaken(MemberId),
    UrlTaken(MemberId),
    UrlNotLocal(MemberId),
}

impl std::fmt::Display for Obstacle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Obstacle::Unreachable { url, error } => write!(
                f,
                "{url} may hold the cluster's data but is not available ({error}); start that \
                 member, and check that this is its peer URL"
            ),
            Obstacle::NoCluster => f.write_str(
                "no peer belongs to a cluster yet; bootstrap one with --initial-cluster-state=new",
            ),
            Obstacle::Restoring { name } => {
                write!(f, "member {name} is restoring the backup; see its log for progress")
            }
            Obstacle::NoQuorum => f.write_str(
                "the cluster has no quorum; start its members, or use etcdutl recover if they are \
                 permanently lost",
            ),
            Obstacle::SeveralClusters => {
                f.write_str("the peers belong to different clusters; list the peers of only one")
            }
            Obstacle::TooManyLearners => f.write_str(
                "the cluster already has --max-learners learners; wait for a promotion, or remove \
                 a learner that is down",
            ),
            Obstacle::NameTaken(id) => write!(
                f,
                "member {id:x} has this name but other peer URLs; choose another --name, or run \
                 etcdctl member replace {id:x} --peer-urls=URLS"
            ),
            Obstacle::UrlTaken(id) => write!(
                f,
                "member {id:x} has run at this peer URL, but its WAL is missing; check --data-dir \
                 and --wal-dir. If the data is lost, clear the data directory, and use \
                 --autopilot or run etcdctl member replace {id:x} --peer-urls=URLS"
            ),
            Obstacle::UrlNotLocal(id) => write!(
                f,
                "this peer URL belongs to member {id:x} and does not lead to this process; check \
                 --initial-advertise-peer-urls"
            ),
        }
    }
}

/// Returns whether a member has published its attributes, which it does at its first start.
pub fn has_started(member: &pb::Member) -> bool {
    !member.client_ur_ls.is_empty()
}

fn views(peers: &PeerStates) -> impl Iterator<Item = &ClusterView> {
    peers.values().filter_map(|state| match state {
        PeerState::Running(view) => Some(view),
        _ => None,
    })
}

impl Joiner {
    /// Returns the next step. `peers` must cover the configured peer URLs and those of all members
    /// that the responses list.
    pub fn next_step<'a>(&'a self, peers: &'a PeerStates) -> Step<'a> {
        let mut current = views(peers).filter(|view| view.has_quorum);
        let Some(view) = current.next() else { return self.step_without_quorum(peers) };
        if current.any(|other| other.cluster_id != view.cluster_id) {
            return Step::Wait(Obstacle::SeveralClusters);
        }
        let Some(own) = self.find_in(view) else { return self.add_learner(view) };
        let id = MemberId(own.id);
        if !has_started(own) || failpoint::mutant!("rejoinKeepsId") {
            return self.start(id, view);
        }
        let states = || own.peer_ur_ls.iter().filter_map(|url| peers.get(url));
        let is_local = states().any(|state| matches!(state, PeerState::Empty))
            && !states().any(|state| matches!(state, PeerState::Running(_)));
        match (is_local, self.may_replace) {
            (false, _) => Step::Wait(Obstacle::UrlNotLocal(id)),
            (true, false) => Step::Wait(Obstacle::UrlTaken(id)),
            (true, true) => {
                Step::Propose(conf_change(ConfChangeKind::RemoveNode, id, String::new()), view)
            }
        }
    }

    /// Returns the raft message that proposes `change` through member `to`.
    pub fn proposal(&self, change: &ConfChange, to: MemberId) -> Message {
        let (kind, data) = (EntryKind::ConfChange, change.encode().into());
        let entries = vec![Entry { kind, data, ..Entry::default() }];
        Message { kind: MessageType::MsgProp, from: self.new_id, to, entries, ..Message::default() }
    }

    /// Decides from member lists that may be stale, so all peers must agree that this machine has
    /// never been a running member.
    fn step_without_quorum<'a>(&'a self, peers: &'a PeerStates) -> Step<'a> {
        let unstarted_id = |view: &ClusterView| {
            let own = self.find_in(view).filter(|own| !has_started(own))?;
            Some((view.cluster_id, MemberId(own.id)))
        };
        // A member that still waits for its first log entries lists no members. After a restore
        // from a backup, all but one start that way, and they need each other's votes.
        let first = views(peers).find(|view| !view.members.is_empty());
        let ids = first.and_then(unstarted_id);
        let agrees = |view: &ClusterView| {
            ids.is_some_and(|(cluster_id, _)| view.cluster_id == cluster_id)
                && (view.members.is_empty() || unstarted_id(view) == ids)
        };
        if !views(peers).all(agrees) {
            return Step::Wait(Obstacle::NoQuorum);
        }
        if let Some(obstacle) = self.find_unreachable(peers)
            && !failpoint::mutant!("bootstrapWithoutAllPeers")
        {
            return Step::Wait(obstacle);
        }
        match (first.zip(ids), &self.initial) {
            (Some((view, (_, id))), _) => self.start(id, view),
            (None, Some(initial)) => match initial.members.first().filter(|_| self.restores) {
                None => Step::Bootstrap(initial),
                Some(first) if first.id == initial.id => Step::Restore(initial),
                Some(first) => Step::Wait(Obstacle::Restoring { name: first.name.clone() }),
            },
            (None, None) => Step::Wait(Obstacle::NoCluster),
        }
    }

    /// Finds a peer that responded at none of its URLs.
    fn find_unreachable(&self, peers: &PeerStates) -> Option<Obstacle> {
        let responded =
            |url: &String| matches!(peers.get(url), Some(PeerState::Empty | PeerState::Running(_)));
        let initial = self.initial.iter().flat_map(|c| &c.members).map(|m| &m.peer_urls);
        let listed = views(peers).flat_map(|view| &view.members).map(|m| &m.peer_ur_ls);
        let available = initial.chain(listed).filter(|urls| urls.iter().any(responded));
        let available: Vec<&String> = available.flatten().chain(&self.peer_urls).collect();
        peers.iter().find_map(|(url, state)| match state {
            PeerState::Unreachable(error) if !available.contains(&url) => {
                Some(Obstacle::Unreachable { url: url.clone(), error: error.clone() })
            }
            _ => None,
        })
    }

    fn find_in<'a>(&self, view: &'a ClusterView) -> Option<&'a pb::Member> {
        view.members.iter().find(|m| m.peer_ur_ls.iter().any(|url| self.peer_urls.contains(url)))
    }

    fn start<'a>(&'a self, id: MemberId, view: &'a ClusterView) -> Step<'a> {
        match &self.initial {
            Some(initial) if (initial.cluster_id, initial.id) == (view.cluster_id, id) => {
                Step::Bootstrap(initial)
            }
            _ => Step::Start(id, view),
        }
    }

    fn add_learner<'a>(&self, view: &'a ClusterView) -> Step<'a> {
        if let Some(other) = view.members.iter().find(|m| Some(&m.name) == self.name.as_ref()) {
            return Step::Wait(Obstacle::NameTaken(MemberId(other.id)));
        }
        if view.members.iter().filter(|m| m.is_learner).count() >= self.max_learners {
            return Step::Wait(Obstacle::TooManyLearners);
        }
        let (id, peer_urls) = (self.new_id, Some(self.peer_urls.clone()));
        let learner = store::Member { id, peer_urls, is_learner: true, ..Default::default() };
        Step::Propose(conf_change(ConfChangeKind::AddLearnerNode, id, learner.json()), view)
    }
}

#[cfg(test)]
mod tests {
    use super::PeerState::Empty;
    use super::*;

    /// Returns the response of a member of cluster 7 that lists members 1 to 3. Each has its ID as
    /// its name and peer URL.
    fn running(has_quorum: bool, started: bool) -> PeerState {
        let member = |id: u64| pb::Member {
            id,
            name: id.to_string(),
            peer_ur_ls: vec![id.to_string()],
            client_ur_ls: started.then(|| "client".into()).into_iter().collect(),
            is_learner: false,
        };
        let members = (1..=3).map(member).collect();
        PeerState::Running(ClusterView { cluster_id: ClusterId(7), members, has_quorum })
    }

    fn down() -> PeerState {
        PeerState::Unreachable("refused".into())
    }

    /// Returns a joiner with the flags of initial member 1.
    fn joiner() -> Joiner {
        let initial = InitialCluster { cluster_id: ClusterId(7), id: MemberId(1), members: vec![] };
        Joiner {
            new_id: MemberId(9),
            name: Some("1".into()),
            peer_urls: vec!["1".into()],
            initial: Some(initial),
            restores: false,
            may_replace: true,
            max_learners: 1,
        }
    }

    #[track_caller]
    fn check(joiner: &Joiner, states: [PeerState; 3], expected: &str) {
        let peers = (1..).map(|id: u64| id.to_string()).zip(states).collect();
        let step = match joiner.next_step(&peers) {
            Step::Bootstrap(_) => "Bootstrap".into(),
            Step::Restore(_) => "Restore".into(),
            Step::Start(id, _) => format!("Start {id}"),
            Step::Propose(change, _) => format!("{:?} {}", change.kind, change.node_id),
            Step::Wait(obstacle) => format!("{obstacle:?}"),
        };
        assert!(step.starts_with(expected), "{step}");
    }

    #[test]
    fn bootstrap_needs_a_quorum_or_all_peers() {
        check(&joiner(), [down(), Empty, Empty], "Bootstrap");
        check(&joiner(), [Empty, running(false, false), Empty], "Bootstrap");
        check(&joiner(), [Empty, running(true, false), down()], "Bootstrap");
        check(&joiner(), [Empty, Empty, down()], "Unreachable");
        check(&joiner(), [Empty, running(false, false), down()], "Unreachable");
        check(&joiner(), [Empty, running(false, false), running(false, true)], "NoQuorum");
        check(&Joiner { initial: None, ..joiner() }, [Empty, Empty, Empty], "NoCluster");
    }

    #[test]
    fn only_the_first_member_restores_and_only_if_all_are_empty() {
        let with_first = |id| {
            let mut joiner = Joiner { restores: true, ..joiner() };
            let initial = joiner.initial.as_mut().unwrap();
            initial.cluster_id = ClusterId(6);
            initial.members.push(crate::InitialMember {
                id: MemberId(id),
                name: "m".into(),
                peer_urls: vec![],
            });
            joiner
        };
        let waiting = |id| {
            PeerState::Running(ClusterView {
                cluster_id: ClusterId(id),
                members: vec![],
                has_quorum: false,
            })
        };
        check(&with_first(1), [Empty, Empty, Empty], "Restore");
        check(&with_first(1), [Empty, Empty, down()], "Unreachable");
        check(&with_first(1), [Empty, Empty, running(false, true)], "NoQuorum");
        check(&with_first(1), [Empty, Empty, waiting(7)], "NoQuorum");
        check(&with_first(2), [Empty, Empty, Empty], "Restoring");
        check(&with_first(2), [Empty, running(false, false), waiting(7)], "Start 1");
        check(&with_first(2), [Empty, running(false, false), waiting(8)], "NoQuorum");
    }

    #[test]
    fn only_a_member_whose_url_leads_to_an_empty_machine_is_removed() {
        let up = || running(true, true);
        check(&joiner(), [Empty, up(), up()], "RemoveNode 1");
        check(&joiner(), [up(), up(), up()], "UrlNotLocal");
        check(&joiner(), [down(), up(), up()], "UrlNotLocal");
        check(&joiner(), [Empty, Empty, running(false, true)], "NoQuorum");
        check(&Joiner { may_replace: false, ..joiner() }, [Empty, up(), up()], "UrlTaken");
    }

    #[test]
    fn new_machine_is_added_once_as_a_learner() {
        let peers = || [down(), running(true, true), running(true, true)];
        let moved = Joiner { peer_urls: vec!["4".into()], ..joiner() };
        check(&moved, peers(), "NameTaken");
        let new = Joiner { name: None, ..moved };
        check(&new, peers(), "AddLearnerNode 9");
        check(&Joiner { max_learners: 0, ..new.clone() }, peers(), "TooManyLearners");
        let other = ClusterView { cluster_id: ClusterId(8), members: vec![], has_quorum: true };
        check(&new, [down(), running(true, true), PeerState::Running(other)], "SeveralClusters");
        let added = Joiner { initial: None, ..joiner() };
        check(&added, [Empty, running(true, false), down()], "Start 1");
    }
}
