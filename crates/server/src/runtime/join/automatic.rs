//! Runs a [`Joiner`] against the peers' ports, for `--join` and `--autopilot`. All requests are
//! ones that Go etcd serves too.

use super::remote_cluster::RemoteCluster;
use super::remote_peers::RemotePeers;
use super::{Bootstrap, OwnChanges, configured_members, from_initial_members, url_strings};
use crate::config::table::DEFAULT_NAME;
use crate::config::{self, Config, UrlsMap};
use crate::runtime::threads::lifecycle;
use crate::runtime::{forward, peers};
use api::MemberId;
use api::raft::{ConfChange, ConfChangeKind};
use member::join::{ClusterView, Joiner, PeerState, PeerStates, Step};
use member::{InitialCluster, Layout};
use rafthttp::{Connector, JoiningServer, PeerClient, PeerError, Url};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Delay between two rounds of queries.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which an unchanged reason for waiting is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Blocks until this machine can bootstrap its cluster or has been added to it.
///
/// # Errors
/// The flags contradict each other, or the cluster's version is incompatible.
pub fn join(
    config: &Config,
    connector: &Arc<dyn Connector>,
    server: &JoiningServer,
) -> Result<Bootstrap, String> {
    let urls_map =
        if config.join.is_empty() { configured_members(config)? } else { UrlsMap::new() };
    let joiner = new_joiner(config, &urls_map)?;
    let configured = urls_map.values().chain([&config.join]).flat_map(|urls| url_strings(urls));
    let configured: BTreeSet<String> = configured.collect();
    let remote = RemotePeers::new(config, &urls_map, connector.clone())?;
    // This is the dial timeout of the peer transport.
    let timeout = Duration::from_secs(1) + Duration::from_millis(config.election_timeout);
    let client = remote.client(timeout, timeout);
    if joiner.initial.as_ref().is_some_and(|initial| initial.members.len() == 1) {
        // The flags name no peer. If the cluster has grown since, its members now dial this port.
        if !lifecycle().sleep(timeout) {
            return Err(api::Error::Stopped.to_string());
        }
    }
    let (mut removed, mut is_compatible, mut log) = (false, false, StatusLog::default());
    loop {
        let mut urls = configured.clone();
        if let Some(initial) = &joiner.initial {
            // The ID of a restored cluster does not follow from the flags.
            urls.extend(server.callers((!joiner.restores).then_some(initial.cluster_id)));
        }
        let states = remote.block_on(query_all(&client, urls));
        let step = joiner.next_step(&states);
        // A restored database may lack the cluster version, which cannot be decided before the
        // other initial members run.
        is_compatible |= joiner.restores && matches!(step, Step::Start(..));
        if let (Step::Start(_, view) | Step::Propose(_, view), false) = (&step, is_compatible) {
            let mut members = peers::infos(view.members.clone());
            members.retain(|m| m.peer_urls != joiner.peer_urls);
            remote
                .check_versions(&RemoteCluster { id: view.cluster_id, members }, joiner.new_id)?;
            is_compatible = true;
        }
        match step {
            Step::Bootstrap(_) if joiner.restores && !config.restore_allow_empty => {
                return Err(
                    "a peer without --restore-url has started an empty cluster; stop all members, \
                            clear their data directories, and give all of them the flag"
                        .into(),
                );
            }
            Step::Bootstrap(initial) => {
                return Ok(Bootstrap { initial: initial.clone(), ..Bootstrap::default() });
            }
            Step::Restore(initial) => {
                let initial = crate::runtime::backup::restore(config, initial)
                    .map_err(|e| format!("failed to restore the backup: {e}"))?;
                return Ok(Bootstrap { initial, ..Bootstrap::default() });
            }
            Step::Start(id, view) => {
                return Ok(Bootstrap {
                    initial: InitialCluster {
                        cluster_id: view.cluster_id,
                        id,
                        members: Vec::new(),
                    },
                    remotes: peers::infos(view.members.clone()),
                    changes: OwnChanges { added: id == joiner.new_id, removed },
                });
            }
            Step::Propose(change, view) => {
                let id = change.node_id;
                if change.kind == ConfChangeKind::RemoveNode {
                    removed = true;
                    log.update(format!("removing member {id:x} because its data is lost"));
                } else {
                    log.update(format!("adding this member as learner {id:x}"));
                }
                remote.block_on(propose(&client, &joiner, &change, view, &states));
            }
            Step::Wait(obstacle) => log.update(obstacle.to_string()),
        }
        if !lifecycle().sleep(RETRY_INTERVAL) {
            return Err(api::Error::Stopped.to_string());
        }
    }
}

/// Logs the status of the join when it changes, and every [`LOG_INTERVAL`].
#[derive(Default)]
struct StatusLog(Option<(String, Instant)>);

impl StatusLog {
    fn update(&mut self, status: String) {
        if self.0.as_ref().is_none_or(|(last, at)| *last != status || at.elapsed() > LOG_INTERVAL) {
            tracing::warn!(status, "waiting to join the cluster");
            self.0 = Some((status, Instant::now()));
        }
    }
}

fn new_joiner(config: &Config, urls_map: &UrlsMap) -> Result<Joiner, String> {
    let listed = urls_map.get(&config.name);
    // An unlisted member joins the listed ones. A list of one is rejected as in Go etcd, because
    // that one member would have no peer to ask before it bootstraps again on an empty disk.
    let is_initial = listed.is_some() || urls_map.len() < 2;
    let mut initial = None;
    if config.join.is_empty() && config.initial_cluster_state == "new" && is_initial {
        config::verify_bootstrap(config, urls_map)?;
        initial =
            Some(from_initial_members(config, urls_map, &config.initial_cluster_token)?.initial);
    }
    let peer_urls = url_strings(listed.unwrap_or(&config.initial_advertise_peer_urls));
    let seed =
        getrandom::u64().map_err(|e| format!("failed to get a random seed from the OS: {e}"))?;
    Ok(Joiner {
        new_id: api::identity::member_id(&peer_urls, "", Some(seed)),
        name: (config.name != DEFAULT_NAME).then(|| config.name.clone()),
        peer_urls,
        initial,
        restores: !config.restore_url.is_empty(),
        // A backend without a WAL suggests a wrong `--wal-dir`, not a lost disk.
        may_replace: config.autopilot && !Layout::new(&config.data_path(), None).db.exists(),
        max_learners: usize::try_from(config.max_learners).unwrap_or(0),
    })
}

/// Queries `urls`, and the peer URLs of all members that the responses list.
async fn query_all(client: &PeerClient, mut urls: BTreeSet<String>) -> PeerStates {
    let task = |url: &String| {
        let (client, url) = (client.clone(), url.clone());
        async move {
            let state = query(&client, &url).await;
            (url, state.unwrap_or_else(|e| PeerState::Unreachable(e.to_string())))
        }
    };
    let mut tasks: JoinSet<_> = urls.iter().map(task).collect();
    let mut states = PeerStates::new();
    while let Some(done) = tasks.join_next().await {
        let (url, state) = done.expect("queries are not canceled, and a panic exits the process");
        if let PeerState::Running(view) = &state {
            for listed in view.members.iter().flat_map(|m| &m.peer_ur_ls) {
                if urls.insert(listed.clone()) {
                    tasks.spawn(task(listed));
                }
            }
        }
        states.insert(url, state);
    }
    states
}

async fn query(client: &PeerClient, url: &str) -> Result<PeerState, PeerError> {
    let url = Url::parse(url)?;
    // The downgrade status is the only linearizable read that the peer port offers.
    let has_quorum = rafthttp::downgrade_enabled(client, &url).await.is_ok();
    let Some((cluster_id, members)) = rafthttp::members_if_joined(client, &url).await? else {
        return Ok(PeerState::Empty);
    };
    let members = members.into_iter().map(forward::member).collect();
    Ok(PeerState::Running(ClusterView { cluster_id, members, has_quorum }))
}

/// Sends `change` to the first member that has a quorum and accepts it. The next round of queries
/// shows whether it was applied.
async fn propose(
    client: &PeerClient,
    joiner: &Joiner,
    change: &ConfChange,
    view: &ClusterView,
    states: &PeerStates,
) {
    let has_quorum =
        |url: &&String| matches!(states.get(*url), Some(PeerState::Running(v)) if v.has_quorum);
    for member in &view.members {
        let message = joiner.proposal(change, MemberId(member.id));
        for url in member.peer_ur_ls.iter().filter(has_quorum).flat_map(|url| Url::parse(url)) {
            match rafthttp::post_message(client, &url, view.cluster_id, &message).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(%url, %error, "failed to propose a membership change"),
            }
        }
    }
}
