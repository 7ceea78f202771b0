//! Queries the configured peers for their membership and versions before this member starts (etcd `cluster_util.go`).

use super::running::Running;
use crate::config::{Config, Named, Url};
use api::version::{self, Version};
use rpc::peer::{self, Asker, Connector, MemberInfo};
use server::member::Beginning;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Timeout for fetching the member list from a peer (etcd `GetClusterFromRemotePeers`).
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Dial timeout for the peers of a new cluster, which may not be running yet (etcd `BootstrapTimeoutEffective`).
///
/// A peer that accepts gets [`MEMBERS_TIMEOUT`] to respond. Otherwise a member that lost its data would bootstrap again whenever its peers are busy. Members close incoming connections during this check, so they never wait for one another.
const FOUNDING_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before querying a cluster again if it has not decided its version yet.
const VERSION_RETRY: Duration = Duration::from_millis(200);

/// A client for the configured initial members, excluding this one.
pub struct Others<'a> {
    config: &'a Config,
    /// Peer URLs in the order in which they are queried.
    urls: Vec<&'a Url>,
    connector: Arc<dyn Connector>,
    runtime: tokio::runtime::Runtime,
}

impl<'a> Others<'a> {
    /// Creates a client for all members in `urls_map` except this one.
    ///
    /// # Errors
    /// The tokio runtime could not be created.
    pub fn new(config: &'a Config, named: &'a Named, connector: Arc<dyn Connector>) -> Result<Others<'a>, String> {
        let others = named.iter().filter(|(name, _)| **name != config.name);
        let mut urls: Vec<&Url> = others.flat_map(|(_, urls)| urls).collect();
        urls.sort();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|e| e.to_string())?;
        Ok(Others { config, urls, connector, runtime })
    }

    fn asker(&self, dial_timeout: Duration, timeout: Duration) -> Asker {
        Asker::new(self.connector.clone(), dial_timeout, timeout)
    }

    /// Asks all other initial members which cluster they belong to, and logs a warning for each that names a different one.
    ///
    /// # Errors
    /// A peer knows the local member as one that has already served.
    pub fn check_bootstrap(&self, beginning: &Beginning) -> Result<(), String> {
        let asker = self.asker(FOUNDING_DIAL_TIMEOUT, MEMBERS_TIMEOUT);
        let mut asking = JoinSet::new();
        for (n, url) in self.urls.iter().enumerate() {
            let (asker, url) = (asker.clone(), url.to_string());
            let ask = async move { (n, cluster_at(&asker, &url).await.ok()) };
            asking.spawn_on(ask, self.runtime.handle());
        }
        let mut answers = self.runtime.block_on(asking.join_all());
        answers.sort_by_key(|(n, _)| *n);
        let answers = answers.into_iter().filter_map(|(n, running)| Some((self.urls[n], running?)));
        for (url, running) in answers {
            if let Some(hint) = running.check_bootstrap(self.config, url, beginning)? {
                tracing::warn!(hint, "an initial member belongs to a different cluster");
            }
        }
        Ok(())
    }

    /// Returns the cluster reported by the first peer that responds.
    ///
    /// # Errors
    /// No peer responded.
    pub fn cluster(&self) -> Result<Running, String> {
        let asker = self.asker(MEMBERS_TIMEOUT, MEMBERS_TIMEOUT);
        for url in &self.urls {
            match self.runtime.block_on(cluster_at(&asker, url.as_str())) {
                Ok(running) => return Ok(running),
                Err(e) => tracing::warn!(address = url.as_str(), error = e, "failed to get cluster response"),
            }
        }
        let text =
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs";
        Err(text.into())
    }

    /// Checks that this release can join: at least one peer reports a cluster version, and all reported versions are supported (etcd `isCompatibleWithCluster`). Retries while a new cluster is still deciding its version.
    ///
    /// # Errors
    /// The cluster version is unsupported or remains undecided.
    pub fn check_versions(&self, running: &Running, own: u64) -> Result<(), String> {
        let timeout = Duration::from_secs(5) + 2 * Duration::from_millis(self.config.election_timeout);
        let asker = self.asker(timeout, timeout);
        let others: Vec<&MemberInfo> = running.members.iter().filter(|m| m.id != own).collect();
        let deadline = Instant::now() + timeout;
        loop {
            let versions = self.runtime.block_on(cluster_versions(&asker, &others));
            let downgrading = self.runtime.block_on(is_downgrading(&asker, &others));
            match compatible(&versions, downgrading) {
                Err(Incompatible::Undecided) if Instant::now() < deadline => {
                    self.runtime.block_on(tokio::time::sleep(VERSION_RETRY));
                }
                verdict => return verdict.map_err(|why| why.text()),
            }
        }
    }
}

async fn cluster_at(asker: &Asker, url: &str) -> Result<Running, String> {
    let url = peer::Url::parse(url)?;
    let (id, mut members) = peer::members(asker, &url).await.map_err(|e| e.to_string())?;
    members.sort_by_key(|m| m.id);
    Ok(Running { id, members })
}

/// Tries `query` on each of the member's peer URLs until it succeeds.
async fn ask_member<T, F>(member: &MemberInfo, ask: impl Fn(peer::Url) -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, peer::Unanswered>>,
{
    let mut last = "no peer URL".to_owned();
    for url in peer::Url::parse_list(member.peer_urls.iter().map(String::as_str))? {
        match ask(url).await {
            Ok(answer) => return Ok(answer),
            Err(e) => last = e.to_string(),
        }
    }
    Err(last)
}

/// Returns the cluster version reported by each member that responds.
async fn cluster_versions(asker: &Asker, members: &[&MemberInfo]) -> Vec<(u64, String)> {
    let mut asking = JoinSet::new();
    for member in members {
        let (asker, member) = (asker.clone(), (*member).clone());
        asking.spawn(async move {
            let ask = |url| {
                let asker = asker.clone();
                async move { peer::versions(&asker, &url).await }
            };
            (member.id, ask_member(&member, ask).await)
        });
    }
    let mut versions = Vec::new();
    for (id, answer) in asking.join_all().await {
        match answer {
            Ok(answer) => versions.push((id, answer.cluster)),
            Err(e) => tracing::warn!("remote-member-id" = format!("{id:x}"), error = e, "failed to get version"),
        }
    }
    versions.sort();
    versions
}

/// Returns whether a downgrade is in progress. The first response is sufficient because it comes from a linearizable read.
async fn is_downgrading(asker: &Asker, members: &[&MemberInfo]) -> bool {
    for member in members {
        let ask = |url| async move { peer::downgrade_enabled(asker, &url).await };
        match ask_member(member, ask).await {
            Ok(enabled) => return enabled,
            Err(e) => {
                let id = format!("{:x}", member.id);
                tracing::warn!("remote-member-id" = id, error = e, "failed to get downgrade enabled status");
            }
        }
    }
    false
}

#[derive(Debug, PartialEq, Eq)]
enum Incompatible {
    /// No member reported a cluster version.
    Undecided,
    /// The member's ID, the cluster version that it reported, and the lowest and highest supported versions.
    OutOfRange(u64, String, Version, Version),
}

impl Incompatible {
    fn text(&self) -> String {
        let why = match self {
            Incompatible::Undecided => "no member reported a cluster version; retry once the cluster has decided it".to_owned(),
            Incompatible::OutOfRange(id, told, low, high) => format!(
                "member {id:x} reports cluster version {told}, but this server ({}) can only join versions {low} to {high}",
                version::SERVER
            ),
        };
        format!("incompatible with current running cluster ({why})")
    }
}

/// Checks the reported cluster versions against the supported range. During a downgrade, only a cluster that is one minor version above this server can be joined.
fn compatible(told: &[(u64, String)], downgrading: bool) -> Result<(), Incompatible> {
    let own = Version::parse(version::CLUSTER).expect("the cluster version constant is valid");
    let lowest = Version::parse(version::MIN_CLUSTER).expect("the minimum version constant is valid");
    let above = Version { minor: own.minor + 1, ..own };
    let (low, high) = if downgrading { (above, above) } else { (lowest, own) };
    let known: Vec<_> = told.iter().filter_map(|(id, text)| Some((*id, Version::parse(text)?))).collect();
    match known.iter().find(|(_, v)| *v < low || *v > high) {
        Some((id, v)) => Err(Incompatible::OutOfRange(*id, v.to_string(), low, high)),
        None if known.is_empty() => Err(Incompatible::Undecided),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(versions: &[&str]) -> Vec<(u64, String)> {
        (1..).zip(versions).map(|(id, v)| (id, (*v).to_owned())).collect()
    }

    #[test]
    fn clusters_of_other_versions_are_not_joined() {
        assert_eq!(compatible(&told(&["3.7.0", "not_decided"]), false), Ok(()));
        assert_eq!(compatible(&told(&["3.5.0", "3.5.0"]), false), Ok(()));
        assert_eq!(compatible(&told(&["not_decided"]), false), Err(Incompatible::Undecided));
        assert_eq!(compatible(&[], false), Err(Incompatible::Undecided));
        for (versions, downgrading, who) in
            [(&["3.7.0", "3.8.0"][..], false, 2), (&["2.3.0"], false, 1), (&["3.7.0"], true, 1)]
        {
            let verdict = compatible(&told(versions), downgrading);
            assert!(matches!(verdict, Err(Incompatible::OutOfRange(id, ..)) if id == who), "{versions:?}: {verdict:?}");
        }
        assert_eq!(compatible(&told(&["3.8.0"]), true), Ok(()));
    }
}
