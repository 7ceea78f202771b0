//! Determines the cluster of a member that has no WAL yet (etcd `bootstrapCluster`). It either bootstraps a new cluster or joins an existing one.
//!
//! ```text
//! flags, DNS ─► peer URLs ─┬─ new ──────► optional discovery ─► check not bootstrapped ─► initial members
//!                          └─ existing ─► fetch members, check version ─► assigned member ID
//! ```

mod discovery;
mod others;
mod running;
mod srv;

/// Parsers of untrusted input, exposed for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use super::discovery::founders_of;
    pub use client::dns::{count_records, count_servers};
}

use crate::config::{self, Config, Named, Url};
use api::identity::{cluster_id, member_id};
use client::dns;
use others::Others;
use rpc::peer::{Connector, MemberInfo};
use server::member::{Beginning, Founder};
use std::sync::Arc;

/// Returns a reverse DNS lookup function. Calling that function may block.
pub fn names_of() -> tls::NamesOf {
    Arc::new(|address| dns::Resolver::system().names(address))
}

/// The initial cluster for a new WAL, and the peers to contact until the membership is replicated.
pub struct Start {
    pub beginning: Beginning,
    /// Members of the cluster being joined. Empty for a new cluster, whose first WAL entries list its members.
    pub remotes: Vec<MemberInfo>,
}

/// Resolves the bootstrap flags, contacting peers through `connector`. The result matters only for a new WAL.
///
/// # Errors
/// The flags contradict each other or the running cluster. The message is Go etcd's, plus a hint.
pub fn start(config: &Config, connector: &Arc<dyn Connector>) -> Result<Start, String> {
    let joins = config.initial_cluster_state == "existing";
    match config::has_log(config) {
        true => begun(config, joins),
        false if joins => join(config, connector),
        false => found(config, connector),
    }
}

/// Resolves the flags when a WAL exists, without contacting peers. They are needed only if a crash interrupted the bootstrap of a new cluster. The WAL stores the IDs, and a joining member waits for the leader.
fn begun(config: &Config, joined: bool) -> Result<Start, String> {
    if discovers(config) {
        tracing::warn!("discovery token is ignored since cluster already initialized; valid logs are found");
    }
    if joined {
        return Ok(Start { beginning: Beginning::default(), remotes: Vec::new() });
    }
    if discovers(config) || !config.discovery_srv.is_empty() {
        return Err(
            "the WAL is empty, and discovery is not repeated for an existing WAL; remove the data directory".into()
        );
    }
    founded(config, &config::initial_members(config)?, &config.initial_cluster_token)
}

fn discovers(config: &Config) -> bool {
    !config.discovery_endpoints.is_empty()
}

/// Returns the member names and peer URLs from the flags or DNS. With a discovery service, returns only this member.
fn named(config: &Config) -> Result<Named, String> {
    if discovers(config) {
        return Ok(Named::from([(config.name.clone(), config.initial_advertise_peer_urls.clone())]));
    }
    if config.discovery_srv.is_empty() {
        return config::initial_members(config);
    }
    let failed = |e: String| format!("error setting up initial cluster: {e}");
    let named = srv::initial_cluster(config, &srv::System).and_then(|text| config::named(&text)).map_err(failed)?;
    match named.contains_key(&config.name) {
        true => Ok(named),
        false => Err(failed(format!("cannot find local etcd member {} in SRV records", go::quote(&config.name)))),
    }
}

fn found(config: &Config, connector: &Arc<dyn Connector>) -> Result<Start, String> {
    let named = named(config)?;
    config::verify_founders(config, &named)?;
    let (named, token) = match discovers(config) {
        true => (registered(config, &named)?, &config.discovery_token),
        false => (named, &config.initial_cluster_token),
    };
    let start = founded(config, &named, token)?;
    Others::new(config, &named, connector.clone())?.check_bootstrap(&start.beginning)?;
    Ok(start)
}

/// Registers with the discovery service and returns the initial members.
fn registered(config: &Config, own: &Named) -> Result<Named, String> {
    let token = &config.discovery_token;
    let id = founded(config, own, token)?.beginning.id;
    let text = discovery::join(config, id, &config::pairs(own))?;
    let named = config::named(&text)?;
    config::distinct(&named).map_err(|_| format!("discovery cluster {} has duplicate url", config::pairs(&named)))?;
    Ok(named)
}

fn founded(config: &Config, named: &Named, token: &str) -> Result<Start, String> {
    let founder = |(name, urls): (&String, &Vec<Url>)| {
        let peer_urls: Vec<String> = urls.iter().map(Url::to_string).collect();
        Founder { id: member_id(&peer_urls, token, None), name: name.clone(), peer_urls }
    };
    let founders: Vec<Founder> = named.iter().map(founder).collect();
    let ids: Vec<u64> = founders.iter().map(|founder| founder.id).collect();
    let own = founders.iter().find(|founder| founder.name == config.name).ok_or("the local member is not in the initial cluster")?;
    let beginning = Beginning { cluster_id: cluster_id(&ids), id: own.id, founders };
    Ok(Start { beginning, remotes: Vec::new() })
}

/// Joins an existing cluster, using the member list of the first peer that responds.
fn join(config: &Config, connector: &Arc<dyn Connector>) -> Result<Start, String> {
    let named = named(config)?;
    config::verify_joiner(config, &named)?;
    if discovers(config) {
        return Err("discovery URL should not be set when joining existing initial cluster".into());
    }
    let others = Others::new(config, &named, connector.clone())?;
    let running = others.cluster()?;
    let id = running.assign_ids(config, &named)?;
    others.check_versions(&running, id)?;
    running.check_learners(config)?;
    Ok(Start { beginning: Beginning { cluster_id: running.id, id, founders: Vec::new() }, remotes: running.members })
}
