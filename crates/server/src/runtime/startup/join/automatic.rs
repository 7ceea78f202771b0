//! Runs a [`Joiner`] against the peers' ports, for `--join` and `--autopilot`. Except for the
//! status, all requests are ones that Go etcd serves too.

use super::remote_cluster::RemoteCluster;
use super::remote_peers::RemotePeers;
use super::{Bootstrap, OwnChanges, configured_members, from_initial_members, url_strings};
use crate::config::table::DEFAULT_NAME;
use crate::config::{self, Config, UrlsMap};
use crate::runtime::peers::forward;
use crate::runtime::peers::transport;
use crate::runtime::process::threads::lifecycle;
use api::raft::ConfChange;
use api::{LogIndex, MemberId};
use disk::RealDisk;
use member::join::{Affiliation, ClusterView, Joiner, Obstacle, PeerState, PeerStates, Step};
use member::status::PeerStatus;
use member::{InitialCluster, Layout};
use rafthttp::{Connector, PeerClient, PeerError, StartupServer, Url};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Delay between two rounds of queries.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which an unchanged reason for waiting is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// A machine without a WAL that finds or creates its cluster by itself.
pub struct AutomaticJoin {
    joiner: Joiner,
    urls_map: UrlsMap,
    /// Must serve the peer port during [`AutomaticJoin::run`].
    pub server: Arc<StartupServer>,
}

impl AutomaticJoin {
    /// Reads the flags and the data directory.
    ///
    /// # Errors
    /// The flags contradict each other, or the directory cannot be read.
    pub fn new(config: &Config) -> Result<AutomaticJoin, String> {
        let urls_map =
            if config.join.is_empty() { configured_members(config)? } else { UrlsMap::new() };
        let layout = Layout::new(&config.data_path(), config.wal_path().as_deref());
        let has_data = may_have_data(&layout);

        let mut joiner = new_joiner(config, &urls_map)?;
        // A backend without a WAL suggests a wrong `--wal-dir`, not a lost disk.
        joiner.may_replace = config.autopilot && !has_data;
        joiner.load_former_cluster(&RealDisk::shared(), &layout).map_err(|e| e.to_string())?;

        let status = joiner.status().encode();
        let server = Arc::new(StartupServer::new(status.into(), has_data));
        Ok(AutomaticJoin { joiner, urls_map, server })
    }

    /// Blocks until this machine can bootstrap its cluster or has been added to it.
    ///
    /// # Errors
    /// The cluster's version is incompatible, or the backup cannot be restored.
    pub fn run(self, config: &Config, connector: &Arc<dyn Connector>) -> Result<Bootstrap, String> {
        let AutomaticJoin { mut joiner, urls_map, server } = self;
        let mut configured = BTreeSet::from_iter(url_strings(&config.join_urls()?));
        configured.extend(urls_map.values().flat_map(|urls| url_strings(urls)));
        if !config.join.is_empty() {
            // Find out whether the advertised URLs work, before the cluster learns them.
            configured.extend(joiner.peer_urls.iter().cloned());
        }

        // This is the dial timeout of the peer transport.
        let timeout = Duration::from_secs(1) + Duration::from_millis(config.election_timeout);
        let remote = RemotePeers::new(config, &urls_map, connector.clone())?;
        let client = remote.client(timeout, timeout);

        let is_alone = joiner.initial.as_ref().is_some_and(|initial| initial.members.len() == 1);
        if is_alone {
            // The flags name no peer. If the cluster has grown since, its members now dial this
            // port.
            sleep(timeout)?;
        }

        let mut awaited_removal = false;
        let mut is_compatible = false;
        let mut log = StatusLog::default();
        loop {
            // Ask all known peers for their state, and let the joiner decide.
            let urls = urls_to_query(&configured, &joiner, &server);
            let states = remote.block_on(query_all(&client, urls));
            joiner.observe(&states);
            let step = joiner.next_step(&states);

            // Check the cluster's version once, before joining it.
            if !is_compatible && let Some(view) = cluster_to_check(&joiner, &step) {
                check_versions(&remote, &joiner, view)?;
                is_compatible = true;
            }

            // Carry out the step. Unless it yields a cluster, try again after a delay.
            match step {
                Step::Bootstrap(_) if joiner.restores && !config.restore_allow_empty => {
                    return Err("a peer without --restore-url has started an empty cluster; stop \
                                all members, clear their data directories, and give all of them \
                                the flag"
                        .into());
                }
                Step::Bootstrap(initial) => {
                    return Ok(Bootstrap { initial: initial.clone(), ..Bootstrap::default() });
                }
                Step::Restore(initial) => {
                    let initial = initial.clone();
                    let must_wait = |members: &[_]| joiner.learn_former_members(members, &states);
                    let restored =
                        crate::runtime::maintenance::backup::restore(config, &initial, must_wait)
                            .map_err(|e| format!("failed to restore the backup: {e}"))?;
                    if let Some(initial) = restored {
                        return Ok(Bootstrap { initial, ..Bootstrap::default() });
                    }

                    tracing::warn!(
                        "not restoring the backup yet, because it lists other members, which may \
                         have newer data. If they are permanently lost, use etcdctl backup restore URL --data-dir DIR, \
                         or give this machine a new name and peer URL"
                    );
                }
                Step::Start(id, view, joined) => {
                    if joiner.restores && !is_newly_restored(view) {
                        tracing::warn!(
                            "not restoring the backup, because the other members already have \
                             data; joining them instead"
                        );
                    }

                    let cluster_id = view.cluster_id;
                    let added = id == joiner.new_id;
                    return Ok(Bootstrap {
                        initial: InitialCluster { cluster_id, id, members: Vec::new() },
                        remotes: transport::infos(view.members.clone()),
                        joined,
                        changes: OwnChanges { added, removed: added && awaited_removal },
                    });
                }
                Step::Propose(change, view) => {
                    log.update(format!("adding this member as learner {:x}", change.node_id));
                    remote.block_on(propose(&client, &joiner, &change, view, &states));
                }
                Step::Wait(obstacle) => {
                    awaited_removal |= matches!(obstacle, Obstacle::AwaitingRemoval(_));
                    log.update(obstacle.to_string());
                }
            }

            sleep(RETRY_INTERVAL)?;
        }
    }
}

/// Returns the `configured` peer URLs, those of former members, and for an initial member those of
/// the members that have dialed `server`.
fn urls_to_query(
    configured: &BTreeSet<String>,
    joiner: &Joiner,
    server: &StartupServer,
) -> BTreeSet<String> {
    let mut urls = configured.clone();
    urls.extend(joiner.former_members.iter().flatten().cloned());

    // The ID of a restored cluster does not follow from the flags, so every caller counts.
    if joiner.initial.is_some() {
        urls.extend(server.callers());
    }
    urls
}

/// Checks that the versions which the other members of `view` report are compatible with this one.
fn check_versions(
    remote: &RemotePeers<'_>,
    joiner: &Joiner,
    view: &ClusterView,
) -> Result<(), String> {
    let mut members = transport::infos(view.members.clone());
    members.retain(|member| member.peer_urls != joiner.peer_urls);

    let cluster = RemoteCluster { id: view.cluster_id, members };
    remote.check_versions(&cluster, joiner.new_id)
}

/// Returns whether a member of the cluster has yet to start for the first time, as it does after a
/// restore. A member that is being replaced is a learner.
fn is_newly_restored(view: &ClusterView) -> bool {
    view.members.iter().any(|member| !member.is_learner && !member::join::has_started(member))
}

/// Waits for `duration`. Fails if the process is asked to stop.
fn sleep(duration: Duration) -> Result<(), String> {
    if lifecycle().sleep(duration) { Ok(()) } else { Err(api::Error::Stopped.to_string()) }
}

/// Returns whether a machine on which no WAL was found may have data anyway.
fn may_have_data(layout: &Layout) -> bool {
    let disk = RealDisk::shared();
    match (wal::exists(&disk, &layout.wal), disk.metadata(&layout.db)) {
        (Ok(false), Err(e)) => e.kind() != std::io::ErrorKind::NotFound,
        // A crash during the first start leaves a backend without entries.
        (Ok(false), Ok(backend)) if backend.len == 0 => false,
        (Ok(false), Ok(_)) => {
            !matches!(store::read_consistent_index(disk, &layout.db), Ok(LogIndex(0)))
        }
        (Ok(true) | Err(_), _) => true,
    }
}

/// Returns the cluster whose version must be checked before `step`, if any.
///
/// The version of a new or restored cluster may be undecided until its initial members run.
fn cluster_to_check<'a>(joiner: &Joiner, step: &Step<'a>) -> Option<&'a ClusterView> {
    let is_initial = |id| joiner.initial.as_ref().is_some_and(|initial| initial.id == id);
    match step {
        Step::Start(id, ..) if joiner.restores || is_initial(*id) => None,
        Step::Start(_, view, _) | Step::Propose(_, view) => Some(view),
        Step::Bootstrap(_) | Step::Restore(_) | Step::Wait(_) => None,
    }
}

/// Logs the status of the join when it changes, and every [`LOG_INTERVAL`].
#[derive(Default)]
struct StatusLog(Option<(String, Instant)>);

impl StatusLog {
    fn update(&mut self, status: String) {
        let is_due = self.0.as_ref().is_none_or(|(last_status, logged_at)| {
            *last_status != status || logged_at.elapsed() > LOG_INTERVAL
        });

        if is_due {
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
        let bootstrap = from_initial_members(config, urls_map, &config.initial_cluster_token)?;
        initial = Some(bootstrap.initial);
    }

    let peer_urls = url_strings(listed.unwrap_or(&config.initial_advertise_peer_urls));
    let seed =
        getrandom::u64().map_err(|e| format!("failed to get a random seed from the OS: {e}"))?;

    let configured = InitialCluster::listed(&config.name, urls_map, &config.initial_cluster_token);
    let affiliation = if !config.join.is_empty() {
        Affiliation::Any
    } else if config.initial_cluster_state == "existing" {
        Affiliation::Existing(configured)
    } else {
        Affiliation::Configured(configured)
    };

    Ok(Joiner {
        new_id: api::identity::member_id(&peer_urls, "", Some(seed)),
        name: (config.name != DEFAULT_NAME).then(|| config.name.clone()),
        peer_urls,
        initial,
        restores: !config.restore_url.is_empty(),
        affiliation,
        max_learners: usize::try_from(config.max_learners).unwrap_or(0),
        needs_spare_slot: config.replica,
        ..Joiner::default()
    })
}

/// Queries `urls`, and the peer URLs of all members that the responses list.
async fn query_all(client: &PeerClient, mut urls: BTreeSet<String>) -> PeerStates {
    let task = |url: &String| {
        let client = client.clone();
        let url = url.clone();
        async move {
            let state = query(&client, &url).await;
            (url, state.unwrap_or_else(|e| PeerState::Unreachable(e.kind(), e.to_string())))
        }
    };

    let mut tasks: JoinSet<_> = urls.iter().map(task).collect();
    let mut states = PeerStates::new();

    while let Some(done) = tasks.join_next().await {
        let (url, state) = done.expect("queries are not canceled, and a panic exits the process");

        if let PeerState::Running(view) = &state {
            for listed in view.members.iter().flat_map(|m| &m.peer_ur_ls) {
                let is_new = urls.insert(listed.clone());
                if is_new {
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

    let status = match forward::status(client, &url).await? {
        None => None,
        Some(PeerStatus::Running(status)) => Some(status),
        Some(_) => return Err(format!("{url} has just restarted").into()),
    };

    Ok(PeerState::Running(ClusterView { cluster_id, members, has_quorum, status }))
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
    let has_quorum = |url: &&String| match states.get(*url) {
        Some(PeerState::Running(peer_view)) => peer_view.has_quorum,
        _ => false,
    };

    for member in &view.members {
        let message = joiner.proposal(change, MemberId(member.id));
        let urls = member.peer_ur_ls.iter().filter(has_quorum).flat_map(|url| Url::parse(url));

        for url in urls {
            match rafthttp::post_message(client, &url, view.cluster_id, &message).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(%url, %error, "failed to propose a membership change"),
            }
        }
    }
}
