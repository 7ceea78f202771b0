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
//! * A machine never bootstraps next to a member that has data. It starts with an empty log
//!   instead, with which it can vote but not lead.
//! * The ID of a member that has started is never reused, because its votes and acknowledged
//!   entries were lost with its WAL.
//! * Without `--join`, a machine joins only a cluster that is provably its own, because one wrong
//!   address must not merge two clusters.
//! * A machine removes no member, because it cannot know whether it is only a copy of that member's
//!   machine. It reports that it is empty, and the leader decides.

use crate::membership::changes::conf_change;
use crate::status::{MemberStatus, PeerStatus};
use crate::{Fatal, InitialCluster, InitialMember, Joined, Layout, Provenance, repair};
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::DialFailure;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageType};
use api::{ClusterId, Identity, Lineage, MemberId};
use disk::SharedDisk;
use std::collections::{BTreeMap, BTreeSet};

/// The cluster as one running member reports it.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub cluster_id: ClusterId,
    pub members: Vec<pb::Member>,
    /// Whether the member completed a linearizable read before it listed the members. If so, the
    /// list is current and the cluster has a quorum.
    pub has_quorum: bool,
    /// The member's status, or `None` if it runs Go etcd.
    pub status: Option<Box<MemberStatus>>,
}

impl ClusterView {
    fn lineage(&self) -> Lineage {
        self.status.as_ref().map_or(Lineage::UNKNOWN, |status| status.lineage())
    }

    /// Returns whether the member reports that it leads. One that runs Go etcd never does.
    fn is_leader(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.leader == status.id())
    }

    fn has_autopilot(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.autopilot)
    }

    /// Returns whether the two members may belong to one cluster with one history.
    fn is_related_to(&self, other: &ClusterView) -> bool {
        let are_different = match (&self.status, &other.status) {
            (Some(own), Some(other)) => own.relation_to(other).is_different(),
            _ => false,
        };
        self.cluster_id == other.cluster_id && !are_different
    }

    /// Returns whether this member's history, and not that of `serving`, may be the one to keep.
    /// A single member has a quorum even if it was restored by mistake.
    fn competes_with(&self, serving: &ClusterView) -> bool {
        if self.is_related_to(serving) {
            return false;
        }

        let was_recovered = self.members.iter().any(|member| {
            let identity = Identity { cluster_id: self.cluster_id, member_id: MemberId(member.id) };
            repair::successor_id(identity) == serving.cluster_id
        });
        let length = |view: &ClusterView| view.status.as_ref().map(|status| status.applied.index);
        let is_longer = length(self) > length(serving);

        self.has_quorum || (is_longer && !was_recovered)
    }
}

/// The response from one peer URL.
#[derive(Clone, Debug)]
pub enum PeerState {
    /// The request failed with this error.
    Unreachable(DialFailure, String),
    /// The peer has no WAL and is itself looking for its cluster.
    Empty,
    Running(ClusterView),
}

/// The response from each peer URL that was queried.
pub type PeerStates = BTreeMap<String, PeerState>;

/// How a machine recognizes its own cluster.
#[derive(Clone, Debug, Default)]
pub enum Affiliation {
    /// `--join`: whichever cluster answers at those URLs.
    #[default]
    Any,
    /// The cluster that `--initial-cluster` and its token describe, or one that was restored or
    /// recovered from that, or one whose members have the same flags, or one that has all listed
    /// members under their names and peer URLs.
    Configured(InitialCluster),
    /// `--initial-cluster-state=existing`: the same, but as in Go etcd, the names may differ.
    Existing(InitialCluster),
}

/// A machine that has no WAL.
#[derive(Clone, Debug, Default)]
pub struct Joiner {
    /// A random ID, which is used if the machine has to add itself to the cluster.
    pub new_id: MemberId,
    /// The member's name, or `None` if it has the default name, which members may share.
    pub name: Option<String>,
    pub peer_urls: Vec<String>,
    /// The cluster to bootstrap if none exists, or `None` to only join one.
    pub initial: Option<InitialCluster>,
    pub affiliation: Affiliation,
    /// The clusters that this machine is known to have been a member of.
    pub former_clusters: BTreeSet<ClusterId>,
    /// Whether a new cluster is restored from a backup.
    pub restores: bool,
    /// The peer URLs of each member of a cluster that this machine is known to have belonged to.
    pub former_members: Vec<Vec<String>>,
    /// The peer URLs in `former_members` that belong to learners. They are queried, but need not
    /// respond, because no commit has depended on them.
    pub former_learner_urls: Vec<String>,
    /// Whether the leader may remove a started member with this machine's peer URL.
    pub may_replace: bool,
    pub max_learners: usize,
    /// Whether to join only if another learner still fits. A replica never frees its slot, and a
    /// voter can only be replaced through one.
    pub needs_spare_slot: bool,
}

/// The next thing that a [`Joiner`] must do.
#[derive(Debug)]
pub enum Step<'a> {
    /// Create the WAL of this new cluster.
    Bootstrap(&'a InitialCluster),
    /// Restore the backup as the first of these members. The others then get it as a database
    /// snapshot, so all agree on the restore point. First pass the backup's members to
    /// [`Joiner::learn_former_members`].
    Restore(&'a InitialCluster),
    /// Create an empty WAL with this member ID. The leader replicates the log.
    Start(MemberId, &'a ClusterView, Joined),
    /// Send [`Joiner::proposal`] for this change to a member that has a quorum.
    Propose(ConfChange, &'a ClusterView),
    /// Query the peers again later.
    Wait(Obstacle),
}

/// The reason why a [`Joiner`] cannot proceed. Its text includes the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Unreachable {
        url: String,
        kind: DialFailure,
        error: String,
    },
    NoCluster,
    Restoring {
        name: String,
    },
    NoQuorum,
    SeveralClusters,
    /// Nothing shows that this cluster, which has a member at this peer URL, is the machine's.
    ForeignCluster(ClusterId, String),
    TooManyLearners,
    /// This replica would leave no learner slot free, unless `--max-learners` had this value.
    NoSpareSlot(usize),
    /// The cluster's members allow this many learners, which is more than this member does.
    HigherMaxLearners(usize),
    NameTaken(MemberId),
    UrlTaken(MemberId),
    UrlNotLocal(MemberId),
    AwaitingRemoval(MemberId),
    LeaderCannotReplace(MemberId),
    Disputed(MemberId),
    NotAuthorized,
    /// This peer URL of the machine means another machine to the members.
    LocalOnlyUrl(String),
    /// The machine has not reached itself at this peer URL.
    OwnUrlUnusable {
        url: String,
        error: String,
    },
}

impl std::fmt::Display for Obstacle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use DialFailure::{DialerUntrusted, PeerUntrusted};

        match self {
            Obstacle::Unreachable { url, kind: PeerUntrusted | DialerUntrusted, error } => write!(
                f,
                "{url} is running, but TLS between the members fails ({error}); check \
                 --peer-cert-file and --peer-trusted-ca-file on both"
            ),
            Obstacle::Unreachable { url, error, .. } => write!(
                f,
                "{url} may hold the cluster's data but is not available ({error}); start that \
                 member, and check that this is its peer URL"
            ),
            Obstacle::NoCluster => f.write_str(
                "no peer belongs to a cluster yet; to bootstrap or restore one, remove --join and \
                 set --initial-cluster-state=new",
            ),
            Obstacle::Restoring { name } => {
                write!(f, "member {name} is restoring the backup; see its log for progress")
            }
            Obstacle::NoQuorum => f.write_str(
                "the cluster has no quorum; start its members. If they are running or permanently \
                 lost, run etcdctl check doctor",
            ),
            Obstacle::SeveralClusters => f.write_str(
                "the peers belong to different clusters, or have different histories; list or run \
                 the peers of only one",
            ),
            Obstacle::ForeignCluster(id, url) => write!(
                f,
                "{url} belongs to cluster {id:x}, which is not the one that --initial-cluster and \
                 --initial-cluster-token describe; correct the flags, or that cluster's member list \
                 if it has this machine by mistake, and restart this member. To join that cluster, \
                 replace the flags with --join={url}"
            ),
            Obstacle::TooManyLearners => f.write_str(
                "the cluster already has --max-learners learners, including replicas; wait for a \
                 promotion, remove a learner, or raise the flag on all members and on this one",
            ),
            Obstacle::NoSpareSlot(needed) => write!(
                f,
                "this replica would leave no learner slot for replacing a voter; set \
                 --max-learners={needed} on all members and on this one"
            ),
            Obstacle::HigherMaxLearners(max) => write!(
                f,
                "the cluster allows more learners than this member, which would then miss some of \
                 its members; set --max-learners={max}"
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
            Obstacle::AwaitingRemoval(id) => write!(
                f,
                "member {id:x} has run at this peer URL, but its data is missing; the leader \
                 replaces it once that member is silent and the URL leads to this process. If the \
                 member still runs, this machine is a copy: give it its own name and peer URL. \
                 If replicas use all of --max-learners, remove one of them"
            ),
            Obstacle::LeaderCannotReplace(id) => write!(
                f,
                "member {id:x} has run at this peer URL, but its data is missing, and the leader \
                 runs Go etcd or has no --autopilot; check --data-dir. If the data is lost, run \
                 etcdctl member replace {id:x} --peer-urls=URLS"
            ),
            Obstacle::Disputed(id) => write!(
                f,
                "member {id:x} has run at this peer URL, but its data is missing. It is not replaced \
                 automatically, because its data differed from another member's and may be the \
                 correct one; check --data-dir. To give that data up, run etcdctl member remove {id:x}"
            ),
            Obstacle::NotAuthorized => f.write_str(
                "authentication is enabled, and the cluster's peer port cannot tell members from \
                 clients; add this member with etcdctl member add NAME --learner --peer-urls=URL, or give the peers \
                 their own CA",
            ),
            Obstacle::LocalOnlyUrl(url) => write!(
                f,
                "the other members cannot reach this machine at {url}; set --listen-peer-urls and \
                 --initial-advertise-peer-urls to an address that they can reach"
            ),
            Obstacle::OwnUrlUnusable { url, error } => write!(
                f,
                "the advertised peer URL {url} does not lead to this process ({error}); check \
                 --listen-peer-urls and --initial-advertise-peer-urls. If only other machines can \
                 use this URL, run etcdctl member add NAME --learner --peer-urls={url}"
            ),
        }
    }
}

/// Returns whether a member has published its attributes, which it does once it first has data.
pub fn has_started(member: &pb::Member) -> bool {
    !member.client_ur_ls.is_empty()
}

/// Returns whether `url` leads to whichever machine dials it.
fn is_local_only(url: &str) -> bool {
    let Ok(url) = gocompat::MemberUrl::parse(url) else { return false };

    match url.host.parse::<core::net::IpAddr>() {
        Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
        Err(_) => url.host == "localhost",
    }
}

fn views(peers: &PeerStates) -> impl Iterator<Item = &ClusterView> {
    peers.values().filter_map(|state| match state {
        PeerState::Running(view) => Some(view),
        _ => None,
    })
}

/// Returns the views whose member lists are current, because their members have a quorum.
fn current_views(peers: &PeerStates) -> impl Iterator<Item = &ClusterView> {
    views(peers).filter(|view| view.has_quorum)
}

/// Decides for a member of the new cluster `initial` that has no `--autopilot`. Returns how it must
/// join with an empty log if one of its running `peers` has restored data, or `None` to bootstrap.
pub fn join_restored_peers(initial: &InitialCluster, peers: &[MemberStatus]) -> Option<Joined> {
    let members =
        peers.iter().filter(|peer| peer.provenance.identity.cluster_id == initial.cluster_id);
    let restored = members.filter(|peer| has_initial_data(peer.lineage()));

    let newest = restored.max_by_key(|peer| peer.last)?;
    Some(Joined { lineage: newest.lineage(), vote_floor: newest.applied, has_run: false })
}

/// Returns whether a history is known to have started with data that is not in its log.
fn has_initial_data(lineage: Lineage) -> bool {
    if failpoint::mutant!("bootstrapBesideData") {
        return false;
    }
    lineage.conflicts_with(Lineage::EMPTY)
}

impl Joiner {
    /// Reads the cluster that the machine with `layout` belonged to before its latest repair.
    ///
    /// # Errors
    /// The disk failed.
    pub fn load_former_cluster(&mut self, disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        if let Some(latest) = repair::kept_files(disk, layout)?.pop()
            && let Some(former) = Provenance::load(disk, &layout.kept(latest.number))?
        {
            self.former_clusters.insert(former.identity.cluster_id);
            self.former_members.extend(former.members.into_values());
        }
        Ok(())
    }

    /// Remembers the clusters that prove to be this machine's, because the proof may not last. One
    /// is a member with its name and peer URL, which the leader may remove before the next step.
    pub fn observe(&mut self, peers: &PeerStates) {
        for view in views(peers) {
            let has_name = |own: &pb::Member| Some(&own.name) == self.name.as_ref();
            if self.find_in(view).is_some_and(has_name) || self.belongs_to(view, peers) {
                self.former_clusters.insert(view.cluster_id);
            }
        }
    }

    /// Returns why the machine must stay out of the cluster `view`, unless it is provably its own.
    fn check_affiliation(&self, view: &ClusterView, peers: &PeerStates) -> Option<Obstacle> {
        let is_member = |(_, state): &(&String, &PeerState)| match state {
            PeerState::Running(other) => other.cluster_id == view.cluster_id,
            _ => false,
        };
        let (url, _) = peers.iter().find(is_member)?;

        let is_foreign = !self.belongs_to(view, peers);
        is_foreign.then(|| Obstacle::ForeignCluster(view.cluster_id, url.clone()))
    }

    fn belongs_to(&self, view: &ClusterView, peers: &PeerStates) -> bool {
        let (Affiliation::Configured(flags) | Affiliation::Existing(flags)) = &self.affiliation
        else {
            return true;
        };

        let at_url = |listed: &InitialMember| {
            let has_url = |url: &String| listed.peer_urls.contains(url);
            view.members.iter().find(|member| member.peer_ur_ls.iter().any(has_url))
        };

        let is_present =
            |listed: &&InitialMember| at_url(listed).is_some_and(|m| m.name == listed.name);
        let is_added = |listed: &InitialMember| at_url(listed).is_some_and(|m| m.name.is_empty());

        // An added member has no name until it starts, and its URL alone may be a mistake.
        let has_names = flags.members.iter().all(|listed| is_present(&listed) || is_added(listed))
            && flags.members.iter().any(|listed| is_present(&listed));
        let has_all = flags.members.iter().all(|listed| at_url(listed).is_some());
        let is_expected = has_all && self.find_in(view).is_some();
        if is_expected && (has_names || matches!(self.affiliation, Affiliation::Existing(_))) {
            return true;
        }

        // A list may have been extended to grow a cluster that runs with autopilot.
        let mut own_ids = vec![flags.cluster_id];
        if view.has_autopilot() {
            let present = Vec::from_iter(flags.members.iter().filter(is_present).map(|m| m.id));
            own_ids.push(api::identity::cluster_id(&present));
        }

        let members = views(peers).filter(|other| other.cluster_id == view.cluster_id);
        let mut theirs = members.filter_map(|member| member.status.as_ref()?.configured_cluster);
        theirs.any(|id| own_ids.contains(&id))
            || own_ids
                .iter()
                .chain(&self.former_clusters)
                .any(|id| id.is_related_to(view.cluster_id))
    }

    /// Returns the status that the peer port must report until the machine has joined.
    pub fn status(&self) -> PeerStatus {
        let replaces = if self.may_replace { self.peer_urls.clone() } else { Vec::new() };
        PeerStatus::Joining { replaces }
    }

    /// Takes the newest `members` that the backup lists, before it is restored. Returns whether the
    /// restore must wait, because this machine was one of them and `peers` does not cover the
    /// others. They may be down, with newer data than the backup.
    pub fn learn_former_members(&mut self, members: &[pb::Member], peers: &PeerStates) -> bool {
        let has_own_url = |m: &pb::Member| m.peer_ur_ls.iter().any(|u| self.peer_urls.contains(u));
        let has_own_name = |m: &pb::Member| Some(&m.name) == self.name.as_ref();
        let is_self = |m: &pb::Member| has_own_url(m) || has_own_name(m);
        let was_queried = |m: &pb::Member| m.peer_ur_ls.iter().all(|url| peers.contains_key(url));

        // A machine at a new URL may be restoring at another site. The members that its flags name
        // again have moved too, and `next_step` has already waited for them at their new URLs.
        let has_moved = !members.iter().any(has_own_url);
        let is_initial = |m: &pb::Member| {
            let mut initial_members = self.initial.iter().flat_map(|initial| &initial.members);
            initial_members.any(|initial| initial.name == m.name)
        };
        let is_replaced = |m: &pb::Member| has_moved && is_initial(m);

        let mut others = members.to_vec();
        others.retain(|m| !is_self(m) && !is_replaced(m));

        let was_member = members.iter().any(is_self);
        let mut must_wait = was_member && !others.iter().all(was_queried);
        if failpoint::mutant!("restoreWithoutFormerPeers") {
            must_wait = false;
        }

        if must_wait {
            let learners = others.iter().filter(|member| member.is_learner);
            self.former_learner_urls = learners.flat_map(|m| m.peer_ur_ls.clone()).collect();
            self.former_members.extend(others.into_iter().map(|member| member.peer_ur_ls));
        }
        must_wait
    }

    /// Returns the next step. `peers` must cover the configured peer URLs, those of
    /// `former_members`, and those of all members that the responses list.
    pub fn next_step<'a>(&'a self, peers: &'a PeerStates) -> Step<'a> {
        let best_view = current_views(peers).max_by_key(|view| (view.lineage(), view.is_leader()));
        let Some(view) = best_view else { return self.step_without_quorum(peers) };
        if views(peers).any(|other| other.competes_with(view)) {
            return Step::Wait(Obstacle::SeveralClusters);
        }
        if let Some(obstacle) = self.check_affiliation(view, peers) {
            return Step::Wait(obstacle);
        }

        let Some(own) = self.find_in(view) else { return self.add_learner(view, peers) };
        let id = MemberId(own.id);
        let mut is_unstarted = !has_started(own);
        if failpoint::mutant!("rejoinKeepsId") {
            is_unstarted = true;
        }
        if is_unstarted {
            return self.start(id, view, peers);
        }

        self.await_replacement(own, view, peers)
    }

    /// Returns the step for a machine at whose peer URL the member `own` has already run. That
    /// member's ID cannot be reused, so it must be removed first.
    fn await_replacement<'a>(
        &self,
        own: &pb::Member,
        view: &'a ClusterView,
        peers: &PeerStates,
    ) -> Step<'a> {
        let id = MemberId(own.id);
        let mut at_own_urls = own.peer_ur_ls.iter().filter_map(|url| peers.get(url));
        let is_still_running = at_own_urls.any(|state| matches!(state, PeerState::Running(_)));

        let mut statuses = current_views(peers).filter_map(|view| view.status.as_ref());
        let is_disputed =
            statuses.any(|status| status.provenance.evidence.disputed.contains_key(&id));

        let can_leader_replace = match current_views(peers).find(|view| view.is_leader()) {
            Some(leader) => leader.has_autopilot(),
            None => current_views(peers).all(ClusterView::has_autopilot),
        };

        if is_still_running {
            Step::Wait(Obstacle::UrlNotLocal(id))
        } else if !self.may_replace {
            Step::Wait(Obstacle::UrlTaken(id))
        } else if failpoint::mutant!("joinerRemovesMember") {
            Step::Propose(conf_change(ConfChangeKind::RemoveNode, id, String::new()), view)
        } else if is_disputed {
            Step::Wait(Obstacle::Disputed(id))
        } else if can_leader_replace {
            Step::Wait(Obstacle::AwaitingRemoval(id))
        } else {
            Step::Wait(Obstacle::LeaderCannotReplace(id))
        }
    }

    /// Returns the raft message that proposes `change` through member `to`.
    pub fn proposal(&self, change: &ConfChange, to: MemberId) -> Message {
        let entry =
            Entry { kind: EntryKind::ConfChange, data: change.encode().into(), ..Entry::default() };
        let entries = vec![entry];
        Message { kind: MessageType::MsgProp, from: self.new_id, to, entries, ..Message::default() }
    }

    /// Decides from member lists that may be stale, so all peers must agree that this machine has
    /// never been a running member.
    fn step_without_quorum<'a>(&'a self, peers: &'a PeerStates) -> Step<'a> {
        let lineage = views(peers).map(ClusterView::lineage).max().unwrap_or_default();
        if views(peers).any(|view| view.lineage().conflicts_with(lineage)) {
            return Step::Wait(Obstacle::SeveralClusters);
        }

        // A member that still waits for its first log entries lists no members. After a restore
        // from a backup, all but one start that way, and they need each other's votes.
        let first_view = views(peers).find(|view| !view.members.is_empty());
        if let Some(obstacle) = first_view.and_then(|view| self.check_affiliation(view, peers)) {
            return Step::Wait(obstacle);
        }

        let own_identity = first_view.and_then(|view| self.unstarted_identity(view));
        let agrees = |view: &ClusterView| {
            let Some(own) = own_identity else { return false };
            view.cluster_id == own.cluster_id
                && (view.members.is_empty() || self.unstarted_identity(view) == Some(own))
        };
        if !views(peers).all(agrees) {
            return Step::Wait(Obstacle::NoQuorum);
        }

        // A peer that does not respond may hold the cluster's data.
        let mut unreachable = self.find_unreachable(peers);
        if failpoint::mutant!("bootstrapWithoutAllPeers") {
            unreachable = None;
        }
        if let Some(obstacle) = unreachable {
            return Step::Wait(obstacle);
        }

        if let Some(view) = first_view
            && let Some(own) = own_identity
        {
            return self.start(own.member_id, view, peers);
        }

        self.step_without_cluster()
    }

    /// Returns this machine's IDs, if `view` lists it as a member that has never run.
    fn unstarted_identity(&self, view: &ClusterView) -> Option<Identity> {
        let own = self.find_in(view).filter(|own| !has_started(own))?;
        Some(Identity { cluster_id: view.cluster_id, member_id: MemberId(own.id) })
    }

    /// Returns the step for when all peers have responded, and none belongs to a cluster.
    fn step_without_cluster(&self) -> Step<'_> {
        let Some(initial) = &self.initial else { return Step::Wait(Obstacle::NoCluster) };
        let restorer = if self.restores { initial.members.first() } else { None };
        match restorer {
            None => Step::Bootstrap(initial),
            Some(restorer) if restorer.id == initial.id => Step::Restore(initial),
            Some(restorer) => Step::Wait(Obstacle::Restoring { name: restorer.name.clone() }),
        }
    }

    /// Finds a required peer that responded at none of its URLs.
    fn find_unreachable(&self, peers: &PeerStates) -> Option<Obstacle> {
        let responded =
            |url: &String| matches!(peers.get(url), Some(PeerState::Empty | PeerState::Running(_)));
        let is_own = |urls: &[String]| urls.iter().any(|url| self.peer_urls.contains(url));

        let initial = self.initial.iter().flat_map(|c| &c.members).map(|m| &m.peer_urls);
        let listed = views(peers).flat_map(|view| &view.members).map(|m| &m.peer_ur_ls);
        let members = initial.chain(listed).chain(&self.former_members);
        let available = members.filter(|urls| urls.iter().any(responded) || is_own(urls));
        let mut available: Vec<&String> = available.flatten().chain(&self.peer_urls).collect();

        // A former learner is still needed if the flags make it a voter of the new cluster.
        let is_initial = |url: &String| {
            self.initial.iter().flat_map(|c| &c.members).any(|m| m.peer_urls.contains(url))
        };
        available.extend(self.former_learner_urls.iter().filter(|url| !is_initial(url)));

        peers.iter().find_map(|(url, state)| match state {
            PeerState::Unreachable(kind, error) if !available.contains(&url) => {
                Some(Obstacle::Unreachable { url: url.clone(), kind: *kind, error: error.clone() })
            }
            _ => None,
        })
    }

    fn find_in<'a>(&self, view: &'a ClusterView) -> Option<&'a pb::Member> {
        view.members.iter().find(|m| m.peer_ur_ls.iter().any(|url| self.peer_urls.contains(url)))
    }

    /// Returns how to start as the member `id`, which has never run, of the cluster `view`.
    fn start<'a>(&'a self, id: MemberId, view: &'a ClusterView, peers: &PeerStates) -> Step<'a> {
        let related = || views(peers).filter(|other| other.is_related_to(view));
        let lineage = related().map(ClusterView::lineage).max().unwrap_or_default();

        // The initial members of a cluster without any request all write the same first entries.
        let mut is_new = related().all(|view| view.lineage() == Lineage::EMPTY)
            || (self.restores && !has_initial_data(lineage));
        if failpoint::mutant!("bootstrapBesideData") {
            is_new = true;
        }

        if let Some(initial) = &self.initial
            && (initial.cluster_id, initial.id) == (view.cluster_id, id)
            && is_new
        {
            return Step::Bootstrap(initial);
        }

        // Without a quorum, it is unknown which of the peers' entries are committed.
        let statuses = related().filter_map(|view| view.status.as_ref());
        let ends =
            statuses.map(|status| if view.has_quorum { status.applied } else { status.last });
        let vote_floor = ends.max().unwrap_or_default();
        Step::Start(id, view, Joined { lineage, vote_floor, has_run: false })
    }

    /// Returns why the members of `view` could not reach this machine. It would then remain a
    /// learner, and keep others from joining.
    fn check_own_urls(&self, view: &ClusterView, peers: &PeerStates) -> Option<Obstacle> {
        let is_local = |urls: &[String]| urls.iter().all(|url| is_local_only(url));
        let has_remote_member = view.members.iter().any(|member| !is_local(&member.peer_ur_ls));
        if has_remote_member && is_local(&self.peer_urls) {
            return Some(Obstacle::LocalOnlyUrl(self.peer_urls.join(",")));
        }

        // The URLs of an initial member have worked before.
        if self.initial.is_some() {
            return None;
        }

        let mut obstacle = None;
        for url in &self.peer_urls {
            let error = match peers.get(url) {
                None | Some(PeerState::Empty) => return None,
                Some(PeerState::Unreachable(_, error)) => error.clone(),
                Some(PeerState::Running(_)) => "a member already runs there".to_owned(),
            };
            obstacle = Some(Obstacle::OwnUrlUnusable { url: url.clone(), error });
        }
        obstacle
    }

    fn add_learner<'a>(&self, view: &'a ClusterView, peers: &PeerStates) -> Step<'a> {
        if let Some(other) = view.members.iter().find(|m| Some(&m.name) == self.name.as_ref()) {
            return Step::Wait(Obstacle::NameTaken(MemberId(other.id)));
        }

        // Each member checks its own limit when it applies the change. One that rejects it would
        // have other members than the rest.
        let limits = views(peers).filter_map(|view| view.status.as_ref()?.max_learners);
        let max_learners = limits.min().unwrap_or(self.max_learners);
        if max_learners > self.max_learners {
            return Step::Wait(Obstacle::HigherMaxLearners(max_learners));
        }

        let learners_after = view.members.iter().filter(|m| m.is_learner).count() + 1;
        if self.needs_spare_slot && learners_after >= max_learners {
            return Step::Wait(Obstacle::NoSpareSlot(learners_after + 1));
        }
        if learners_after > max_learners {
            return Step::Wait(Obstacle::TooManyLearners);
        }

        let joinable = view.status.as_ref().and_then(|status| status.joinable_urls.as_ref());
        if joinable.is_some_and(|urls| !self.peer_urls.iter().all(|url| urls.contains(url))) {
            return Step::Wait(Obstacle::NotAuthorized);
        }

        if let Some(obstacle) = self.check_own_urls(view, peers) {
            return Step::Wait(obstacle);
        }

        let id = self.new_id;
        let peer_urls = Some(self.peer_urls.clone());
        let learner = store::Member { id, peer_urls, is_learner: true, ..Default::default() };
        Step::Propose(conf_change(ConfChangeKind::AddLearnerNode, id, learner.json()), view)
    }
}

#[cfg(test)]
mod tests {
    use super::Affiliation::{Configured, Existing};
    use super::PeerState::Empty;
    use super::*;

    /// Returns the response of a member of cluster 7 that lists members 1 to 3. Each has its ID as
    /// its name and peer URL.
    fn running(has_quorum: bool, started: bool) -> PeerState {
        let member = |id: u64| pb::Member {
            id,
            name: id.to_string(),
            peer_ur_ls: vec![id.to_string()],
            client_ur_ls: if started { vec!["client".into()] } else { vec![] },
            is_learner: false,
        };
        let members = (1..=3).map(member).collect();
        let status = MemberStatus {
            provenance: Provenance::new(Default::default(), Lineage::EMPTY),
            autopilot: true,
            ..MemberStatus::default()
        };

        let status = Some(Box::new(status));
        PeerState::Running(ClusterView { cluster_id: ClusterId(7), members, has_quorum, status })
    }

    /// Returns the `running` member with a changed status. `None` stands for Go etcd.
    fn with_status(mut running: PeerState, change: Option<fn(&mut MemberStatus)>) -> PeerState {
        if let PeerState::Running(view) = &mut running {
            match change {
                Some(change) => change(view.status.as_mut().unwrap()),
                None => view.status = None,
            }
        }
        running
    }

    fn restored(status: &mut MemberStatus) {
        status.provenance.history.lineage = Lineage::from_origin(5);
    }

    #[test]
    fn replica_does_not_take_the_last_learner_slot() {
        let new = Joiner { name: None, peer_urls: vec!["4".into()], ..joiner() };
        let replica = Joiner { needs_spare_slot: true, max_learners: 2, ..new };
        let one = with_status(running(true, true), Some(|peer| peer.max_learners = Some(1)));
        let two = || with_status(running(true, true), Some(|peer| peer.max_learners = Some(2)));

        check(&replica, [two(), two(), one], "NoSpareSlot(2)");
        check(&replica, [two(), two(), two()], "AddLearnerNode");
    }

    #[test]
    fn member_with_a_lower_learner_limit_does_not_join() {
        let new = Joiner { name: None, peer_urls: vec!["4".into()], initial: None, ..joiner() };
        let peer = || with_status(running(true, true), Some(|peer| peer.max_learners = Some(3)));

        check(&new, [peer(), peer(), peer()], "HigherMaxLearners(3)");
        check(&Joiner { max_learners: 3, ..new }, [peer(), peer(), peer()], "AddLearnerNode");
    }

    #[test]
    fn machine_that_the_members_could_not_reach_does_not_add_itself() {
        let step = |url: &str, own_state| {
            let new = Joiner { name: None, peer_urls: vec![url.into()], initial: None, ..joiner() };
            let peers = [("1".into(), running(true, true)), (url.into(), own_state)].into();
            format!("{:?}", new.next_step(&peers))
        };

        for url in ["http://localhost:2380", "http://[::1]:2380", "http://0.0.0.0:2380"] {
            assert!(step(url, Empty).starts_with("Wait(LocalOnlyUrl"), "{url}");
        }
        for state in [down(), running(true, true)] {
            assert!(step("http://m4:2380", state).starts_with("Wait(OwnUrlUnusable"));
        }
        assert!(step("http://m4:2380", Empty).starts_with("Propose"));
    }

    #[test]
    fn wiped_member_does_not_join_while_a_longer_history_runs() {
        let single = || with_status(running(true, true), Some(restored));
        let longer = with_status(running(false, true), Some(|peer| peer.applied.index += 9));

        check(&joiner(), [Empty, single(), longer], "SeveralClusters");
        check(&joiner(), [Empty, single(), running(false, true)], "AwaitingRemoval");
    }

    fn down() -> PeerState {
        PeerState::Unreachable(DialFailure::Refused, "refused".into())
    }

    /// Returns a joiner with the flags of initial member 1.
    fn joiner() -> Joiner {
        let initial = InitialCluster { cluster_id: ClusterId(7), id: MemberId(1), members: vec![] };
        Joiner {
            new_id: MemberId(9),
            name: Some("1".into()),
            peer_urls: vec!["1".into()],
            initial: Some(initial),
            may_replace: true,
            max_learners: 1,
            ..Joiner::default()
        }
    }

    #[track_caller]
    fn check(joiner: &Joiner, states: [PeerState; 3], expected: &str) {
        let peers = (1..).map(|id: u64| id.to_string()).zip(states).collect();
        let step = match joiner.next_step(&peers) {
            Step::Bootstrap(_) => "Bootstrap".into(),
            Step::Restore(_) => "Restore".into(),
            Step::Start(id, ..) => format!("Start {id}"),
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
            initial.members.push(InitialMember {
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
                status: None,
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
    fn empty_machine_does_not_bootstrap_next_to_data() {
        let restored = || with_status(running(false, false), Some(restored));
        let go = with_status(running(false, false), None);

        check(&joiner(), [Empty, restored(), Empty], "Start 1");
        check(&joiner(), [Empty, go, Empty], "Start 1");
        check(&joiner(), [Empty, restored(), running(false, false)], "SeveralClusters");
    }

    /// Returns members with these names, which are also their peer URLs.
    fn listed(names: &[&str]) -> Vec<pb::Member> {
        let member = |name: &&str| pb::Member {
            name: name.to_string(),
            peer_ur_ls: vec![name.to_string()],
            ..pb::Member::default()
        };
        names.iter().map(member).collect()
    }

    #[test]
    fn restore_waits_for_the_members_that_the_backup_lists() {
        let alone = PeerStates::from([("1".into(), Empty)]);
        let mut joiner = joiner();

        assert!(!joiner.learn_former_members(&listed(&["1"]), &alone));
        assert!(!joiner.learn_former_members(&listed(&["2", "3"]), &alone), "another cluster");
        assert!(joiner.learn_former_members(&listed(&["1", "2", "3"]), &alone));
        assert_eq!(joiner.former_members, [["2"], ["3"]]);
    }

    #[test]
    fn restore_queries_a_former_learner_but_does_not_wait_for_it() {
        let mut members = listed(&["1", "2", "3"]);
        members[2].is_learner = true;

        let mut joiner = Joiner { restores: true, ..joiner() };
        let own = InitialMember { id: MemberId(1), name: "1".into(), peer_urls: vec![] };
        joiner.initial.as_mut().unwrap().members.push(own);
        assert!(joiner.learn_former_members(&members, &PeerStates::new()));

        check(&joiner, [Empty, Empty, down()], "Restore");
        check(&joiner, [Empty, down(), Empty], "Unreachable");
        check(&joiner, [Empty, Empty, running(false, true)], "NoQuorum");
    }

    #[test]
    fn former_member_at_a_new_url_waits_unless_its_peers_have_moved_too() {
        let old = listed(&["1", "2"]);
        let mut moved = Joiner { peer_urls: vec!["new".into()], ..joiner() };
        assert!(moved.clone().learn_former_members(&old, &PeerStates::new()));

        let peer = InitialMember { id: MemberId(2), name: "2".into(), peer_urls: vec![] };
        moved.initial.as_mut().unwrap().members.push(peer);
        assert!(!moved.learn_former_members(&old, &PeerStates::new()));
    }

    #[test]
    fn machine_adds_itself_only_with_a_url_that_the_cluster_allows() {
        let only_4 = |status: &mut MemberStatus| status.joinable_urls = Some(["4".into()].into());
        let peers = || [down(), down(), with_status(running(true, true), Some(only_4))];
        let at = |url: &str| Joiner { name: None, peer_urls: vec![url.into()], ..joiner() };

        check(&at("4"), peers(), "AddLearnerNode 9");
        check(&at("5"), peers(), "NotAuthorized");
    }

    #[test]
    fn machine_leaves_the_removal_of_its_member_to_the_leader() {
        let up = || running(true, true);
        let go = || with_status(up(), None);

        check(&joiner(), [Empty, up(), up()], "AwaitingRemoval");
        check(&joiner(), [down(), up(), up()], "AwaitingRemoval");
        check(&joiner(), [Empty, go(), go()], "LeaderCannotReplace");

        let disputes_1 = |status: &mut MemberStatus| {
            let wiped = Identity { member_id: MemberId(1), ..Identity::default() };
            status
                .provenance
                .evidence
                .dispute(&Provenance::unknown(wiped, api::LogIndex(0)), api::LogIndex(5));
        };
        check(&joiner(), [Empty, up(), with_status(up(), Some(disputes_1))], "Disputed");

        check(&joiner(), [up(), up(), up()], "UrlNotLocal");
        check(&joiner(), [Empty, Empty, running(false, true)], "NoQuorum");
        check(&Joiner { may_replace: false, ..joiner() }, [Empty, up(), up()], "UrlTaken");
    }

    #[test]
    fn machine_without_join_adds_itself_only_to_its_own_cluster() {
        let go = || [down(), with_status(running(true, true), None), Empty];
        let new = |affiliation| Joiner {
            name: None,
            peer_urls: vec!["4".into()],
            affiliation,
            ..joiner()
        };

        check(&new(Configured(flags(&[2, 4]))), go(), "ForeignCluster");
        check(&new(Existing(flags(&[2, 4, 9]))), go(), "ForeignCluster");
        check(&new(Existing(flags(&[2, 3, 4]))), go(), "ForeignCluster");

        let recovered = InitialCluster { cluster_id: ClusterId(7).related(5), ..flags(&[2]) };
        check(&new(Configured(recovered)), go(), "AddLearnerNode");

        // The running members have the flags of three, and this machine the same or more.
        let set_flags =
            |s: &mut MemberStatus| s.configured_cluster = Some(flags(&[1, 2, 3]).cluster_id);
        let three = || [down(), with_status(running(true, true), Some(set_flags)), Empty];
        check(&new(Configured(flags(&[1, 2, 3]))), three(), "AddLearnerNode");
        check(&new(Configured(flags(&[1, 2, 3, 4, 5]))), three(), "AddLearnerNode");
        check(&new(Configured(flags(&[2, 4, 5]))), three(), "ForeignCluster");
    }

    #[test]
    fn cluster_that_merely_lists_the_machine_is_foreign() {
        let listed = Joiner { name: None, affiliation: Configured(flags(&[1, 4])), ..joiner() };
        for has_quorum in [true, false] {
            check(&listed, [Empty, running(has_quorum, false), Empty], "ForeignCluster");
        }

        // Go etcd joins it with these flags.
        let mut added = InitialCluster { id: MemberId(1), ..flags(&[1, 2, 3]) };
        added.members[1].name = "other".into();
        let added = Joiner { affiliation: Existing(added), initial: None, ..listed };
        check(&added, [Empty, running(true, false), Empty], "Start 1");
    }

    #[test]
    fn added_machine_joins_its_listed_peers_despite_another_token() {
        let mut go = with_status(running(true, true), None);
        if let PeerState::Running(view) = &mut go {
            view.members[0] =
                pb::Member { id: 5, peer_ur_ls: vec!["1".into()], ..Default::default() };
        }
        let with_flags = |flags| Joiner { affiliation: Configured(flags), ..joiner() };
        check(&with_flags(flags(&[1, 2, 3])), [Empty, go.clone(), down()], "Start 5");

        check(&with_flags(flags(&[1])), [Empty, go.clone(), down()], "ForeignCluster");

        let mut mistaken = flags(&[1, 2]);
        mistaken.members[1].name = "other".into();
        check(&with_flags(mistaken), [Empty, go, down()], "ForeignCluster");
    }

    #[test]
    fn wrong_address_under_another_name_proves_nothing() {
        let mut mistaken = flags(&[2, 4]);
        mistaken.members[0].name = "other".into();
        let set_flags = |s: &mut MemberStatus| s.configured_cluster = Some(flags(&[2]).cluster_id);

        for affiliation in [Existing(mistaken.clone()), Configured(mistaken)] {
            let new = Joiner { name: None, peer_urls: vec!["4".into()], affiliation, ..joiner() };
            let single = with_status(running(true, true), Some(set_flags));
            check(&new, [down(), single, Empty], "ForeignCluster");
        }
    }

    /// Returns the `--initial-cluster` of machine 4 that lists these members.
    fn flags(ids: &[u64]) -> InitialCluster {
        let member = |id: &u64| InitialMember {
            id: MemberId(*id),
            name: id.to_string(),
            peer_urls: vec![id.to_string()],
        };
        let cluster_id =
            api::identity::cluster_id(&Vec::from_iter(ids.iter().copied().map(MemberId)));
        InitialCluster { cluster_id, id: MemberId(4), members: ids.iter().map(member).collect() }
    }

    #[test]
    fn wiped_member_remembers_the_cluster_that_has_removed_it() {
        let mut wiped = Joiner { affiliation: Configured(flags(&[1, 2])), ..joiner() };
        let mut removed = running(true, true);
        if let PeerState::Running(view) = &mut removed {
            view.members.remove(0);
        }
        check(&wiped, [Empty, removed.clone(), down()], "ForeignCluster");

        wiped.observe(&[("2".into(), running(true, true))].into());
        check(&wiped, [Empty, removed, down()], "AddLearnerNode");
    }

    #[test]
    fn new_machine_is_added_once_as_a_learner() {
        let peers = || [down(), running(true, true), running(true, true)];
        let moved = Joiner { peer_urls: vec!["4".into()], ..joiner() };
        check(&moved, peers(), "NameTaken");

        let new = Joiner { name: None, ..moved };
        check(&new, peers(), "AddLearnerNode 9");
        check(&Joiner { max_learners: 0, ..new.clone() }, peers(), "TooManyLearners");

        let other = ClusterView {
            cluster_id: ClusterId(8),
            members: vec![],
            has_quorum: true,
            status: None,
        };
        check(&new, [down(), running(true, true), PeerState::Running(other)], "SeveralClusters");

        let added = Joiner { initial: None, ..joiner() };
        check(&added, [Empty, running(true, false), down()], "Start 1");
    }
}
