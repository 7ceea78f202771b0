//! Determines the cluster of a member that has no WAL yet (etcd `bootstrapCluster`). It either
//! bootstraps a new cluster or joins an existing one.
//!
//! ```text
//! flags, DNS ─► peer URLs ─┬─ new ─► [discovery] ─► check not bootstrapped ─► initial members
//!                          └─ existing ─► fetch members, check version ─► assigned member ID
//! ```
//!
//! With `--join`, `--autopilot` or `--restore-url`, the state of the peers decides instead; see
//! `automatic`.

mod automatic;
mod discovery;
pub mod peer_urls;
mod remote_cluster;
mod remote_peers;
mod srv;

pub use automatic::AutomaticJoin;

/// Parsers of untrusted input, exposed for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use super::discovery::parse_discovery_members;
    pub use client::dns::{count_records, count_servers};
}

use crate::config::{self, Config, Url, UrlsMap};
use client::dns;
use member::moves::PeerFlags;
use member::{Action, InitialCluster, InitialMember, Joined, Member};
use rafthttp::{Connector, MemberInfo};
use remote_cluster::RemoteCluster;
use remote_peers::RemotePeers;
use std::sync::Arc;

/// The initial cluster for a new WAL, and the peers to contact until the membership is replicated.
#[derive(Default)]
pub struct Bootstrap {
    pub initial: InitialCluster,
    /// Members of the cluster being joined. Empty for a new cluster, whose first WAL entries list
    /// its members.
    pub remotes: Vec<MemberInfo>,
    pub joined: Joined,
    pub changes: OwnChanges,
}

/// The membership changes by which this process has joined.
#[derive(Clone, Copy, Default)]
pub struct OwnChanges {
    /// Whether it added itself as a learner.
    added: bool,
    /// Whether the leader has removed the member whose data it has lost.
    removed: bool,
}

/// Returns whether a member without a WAL adds itself to its cluster.
pub fn is_automatic(config: &Config) -> bool {
    !config.restore_url.is_empty()
        || !config.join.is_empty()
        || config.autopilot && !uses_discovery(config)
}

/// Tells the booted member how it joined, and warns if its stored peer URLs contradict the flags.
pub fn finish<T>(config: &Config, changes: OwnChanges, member: &mut Member<T>) {
    // A learner with the flags of a new cluster has joined by itself, possibly before a restart.
    let is_rejoining = is_automatic(config) && config.initial_cluster_state == "new";
    if changes.added || is_rejoining || !config.join.is_empty() {
        member.promote_when_caught_up();
    }

    if changes.removed {
        member.record_action(Action::Rejoin);
    }

    // Operators often drop the `--initial-*` flags after the first start.
    let advertised = &config.initial_advertise_peer_urls;
    let is_set = *advertised != Config::default().initial_advertise_peer_urls;
    let has_list = is_set && config.join.is_empty();
    let listed = if has_list { config::initial_members(config).ok() } else { None };
    let token = &config.initial_cluster_token;
    let configured = listed.map(|urls_map| InitialCluster::listed(&config.name, &urls_map, token));

    member.set_peer_flags(PeerFlags {
        cluster_id: configured.map(|cluster| cluster.cluster_id),
        advertised_urls: is_set.then(|| url_strings(advertised)),
    });
    peer_urls::warn_of_mismatch(config, member);
}

/// Resolves the bootstrap flags, contacting peers through `connector`. The result matters only for
/// a new WAL. A member that has none and [`is_automatic`] needs an [`AutomaticJoin`] instead.
///
/// # Errors
/// The flags contradict each other or the running cluster. The message is Go etcd's, plus a hint.
pub fn resolve(config: &Config, connector: &Arc<dyn Connector>) -> Result<Bootstrap, String> {
    match config::has_wal(config) {
        true => resolve_restart(config),
        false if is_joining(config) => join(config, connector),
        false => bootstrap_new(config, connector),
    }
}

/// Like [`resolve`], but returns `None` if a start would change something elsewhere: by adding this
/// member to a cluster or to a discovery service, or by restoring a backup. Without a `connector`,
/// it also returns `None` if a start would contact peers.
pub fn resolve_read_only(
    config: &Config,
    connector: Option<&Arc<dyn Connector>>,
) -> Option<Result<Bootstrap, String>> {
    if config::has_wal(config) {
        return Some(resolve_restart(config));
    }
    if is_automatic(config) {
        return AutomaticJoin::new(config).err().map(Err);
    }

    let registers = uses_discovery(config) && !is_joining(config);
    if registers { None } else { Some(resolve(config, connector?)) }
}

fn is_joining(config: &Config) -> bool {
    config.initial_cluster_state == "existing" || !config.join.is_empty()
}

fn resolve_restart(config: &Config) -> Result<Bootstrap, String> {
    match with_existing_wal(config, is_joining(config)) {
        // With autopilot, a member that the flags cannot bootstrap has joined by itself.
        Err(_) if is_automatic(config) => Ok(Bootstrap::default()),
        resolved => resolved,
    }
}

/// Resolves the bootstrap flags when a WAL exists, without contacting peers. The flags matter only
/// if a crash interrupted the bootstrap of a new cluster: otherwise the WAL stores the IDs, and a
/// joining member gets the membership from the leader.
fn with_existing_wal(config: &Config, joined: bool) -> Result<Bootstrap, String> {
    if uses_discovery(config) {
        tracing::warn!(
            "discovery token is ignored since cluster already initialized; valid logs are found"
        );
    }

    if joined {
        return Ok(Bootstrap::default());
    }

    if uses_discovery(config) || !config.discovery_srv.is_empty() {
        return Err(
            "an earlier start left an empty WAL, and cluster discovery only runs without a \
                    WAL; remove the data directory"
                .into(),
        );
    }

    let urls_map = config::initial_members(config)?;
    from_initial_members(config, &urls_map, &config.initial_cluster_token)
}

fn uses_discovery(config: &Config) -> bool {
    !config.discovery_endpoints.is_empty()
}

/// Returns the member names and peer URLs from the flags or DNS. With a discovery service, returns
/// only this member.
fn configured_members(config: &Config) -> Result<UrlsMap, String> {
    if uses_discovery(config) {
        let local = (config.name.clone(), config.initial_advertise_peer_urls.clone());
        return Ok(UrlsMap::from([local]));
    }

    if config.discovery_srv.is_empty() {
        return config::initial_members(config);
    }

    let failed = |e: String| format!("error setting up initial cluster: {e}");
    let urls_map = srv::initial_cluster(config, &srv::System)
        .and_then(|text| config::parse_urls_map(&text))
        .map_err(failed)?;
    if !urls_map.contains_key(&config.name) {
        return Err(failed(format!(
            "cannot find local etcd member {} in SRV records",
            gocompat::quote(&config.name)
        )));
    }

    Ok(urls_map)
}

fn bootstrap_new(config: &Config, connector: &Arc<dyn Connector>) -> Result<Bootstrap, String> {
    let urls_map = configured_members(config)?;
    config::verify_bootstrap(config, &urls_map)?;

    let (urls_map, token) = match uses_discovery(config) {
        true => (discover_members(config, &urls_map)?, &config.discovery_token),
        false => (urls_map, &config.initial_cluster_token),
    };

    let start = from_initial_members(config, &urls_map, token)?;

    let peers = RemotePeers::new(config, &urls_map, connector.clone())?;
    let statuses = peers.check_bootstrap(&start.initial)?;
    let Some(joined) = member::join::join_restored_peers(&start.initial, &statuses) else {
        return Ok(start);
    };

    tracing::info!("a peer has restored data; joining it instead of starting an empty cluster");

    let remote = |member: InitialMember| MemberInfo {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_urls,
        ..MemberInfo::default()
    };
    let mut initial = start.initial;
    let members = std::mem::take(&mut initial.members);
    let remotes = members.into_iter().map(remote).collect();

    Ok(Bootstrap { initial, remotes, joined, ..Bootstrap::default() })
}

/// Registers with the discovery service and returns the initial members.
fn discover_members(config: &Config, local: &UrlsMap) -> Result<UrlsMap, String> {
    let token = &config.discovery_token;
    let id = from_initial_members(config, local, token)?.initial.id;
    let text = discovery::join(config, id.0, &config::format_urls_map(local))?;

    let urls_map = config::parse_urls_map(&text)?;
    config::check_duplicate_urls(&urls_map).map_err(|_| {
        format!("discovery cluster {} has duplicate url", config::format_urls_map(&urls_map))
    })?;

    Ok(urls_map)
}

fn from_initial_members(
    config: &Config,
    urls_map: &UrlsMap,
    token: &str,
) -> Result<Bootstrap, String> {
    let initial = InitialCluster::new(&config.name, urls_map, token)?;
    Ok(Bootstrap { initial, ..Bootstrap::default() })
}

/// Joins an existing cluster, using the first peer's member list that matches the flags.
fn join(config: &Config, connector: &Arc<dyn Connector>) -> Result<Bootstrap, String> {
    let urls_map = configured_members(config)?;
    config::verify_join_existing(&config.name, &urls_map)?;
    if uses_discovery(config) {
        return Err("discovery URL should not be set when joining existing initial cluster".into());
    }

    let peers = RemotePeers::new(config, &urls_map, connector.clone())?;
    let first = peers.cluster()?;
    let others = peers.query_all().into_iter().map(|(_, cluster, _)| cluster);
    let others: Vec<RemoteCluster> = others.filter(|other| other.id == first.id).collect();

    // The peer that responded first may lag, and not list this member yet.
    let (id, cluster) = match first.assign_ids(config, &urls_map) {
        Ok(id) => (id, &first),
        Err(error) => {
            let assign =
                |other| Some((RemoteCluster::assign_ids(other, config, &urls_map).ok()?, other));
            others.iter().find_map(assign).ok_or(error)?
        }
    };
    peers.check_versions(cluster, id)?;
    cluster.check_learners(config)?;

    let has_run = first.has_run(id) || others.iter().any(|other| other.has_run(id));
    if has_run {
        tracing::warn!(
            "local-member-id" = format!("{id:x}"),
            "data-dir" = %config.data_path().display(),
            "rejoining under an existing member ID without its data; this member helps to elect no \
             leader until one has caught it up"
        );
    }

    Ok(Bootstrap {
        initial: InitialCluster { cluster_id: cluster.id, id, members: Vec::new() },
        joined: Joined { has_run, ..Joined::default() },
        remotes: cluster.members.clone(),
        ..Bootstrap::default()
    })
}

/// Returns whether a member of the cluster `id` responds at one of `urls`.
///
/// # Errors
/// The tokio runtime could not be created.
pub fn is_running(
    config: &Config,
    connector: &Arc<dyn Connector>,
    (id, urls): (api::ClusterId, Vec<String>),
) -> Result<bool, String> {
    let urls = urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    let urls_map = UrlsMap::from([(String::new(), urls)]);
    let clusters = RemotePeers::new(config, &urls_map, connector.clone())?.query_all();
    Ok(clusters.iter().any(|(_, cluster, _)| cluster.id == id))
}

/// Converts URLs to strings.
pub fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}
