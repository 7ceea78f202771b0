//! Queries the configured peers for their membership and versions before this member starts (etcd
//! `cluster_util.go`).

use super::remote_cluster::RemoteCluster;
use crate::config::{Config, Url, UrlsMap};
use api::MemberId;
use api::version::{self, Version};
use member::InitialCluster;
use member::status::MemberStatus;
use rafthttp::{Connector, MemberInfo, PeerClient};
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Timeout for fetching the member list from a peer (etcd `GetClusterFromRemotePeers`).
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Dial timeout for the peers of a new cluster, which may not be running yet (etcd
/// `BootstrapTimeoutEffective`).
///
/// A peer that accepts the connection gets the longer [`MEMBERS_TIMEOUT`] to respond. Otherwise a
/// member that lost its data would bootstrap again whenever its peers are busy. Starting members
/// close incoming connections while they query their peers, so they never wait for one another.
const BOOTSTRAP_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before querying a cluster again if it has not decided its version yet.
const VERSION_RETRY: Duration = Duration::from_millis(200);

/// A client for the configured initial members, excluding this one.
pub struct RemotePeers<'a> {
    config: &'a Config,
    /// Peer URLs in the order in which they are queried.
    urls: Vec<&'a Url>,
    connector: Arc<dyn Connector>,
    runtime: tokio::runtime::Runtime,
}

impl<'a> RemotePeers<'a> {
    /// Creates a client for all members in `urls_map` except this one.
    ///
    /// # Errors
    /// The tokio runtime could not be created.
    pub fn new(
        config: &'a Config,
        urls_map: &'a UrlsMap,
        connector: Arc<dyn Connector>,
    ) -> Result<RemotePeers<'a>, String> {
        let others = urls_map.iter().filter(|(name, _)| **name != config.name);
        let mut urls: Vec<&Url> = others.flat_map(|(_, urls)| urls).collect();
        urls.sort();

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| e.to_string())?;

        Ok(RemotePeers { config, urls, connector, runtime })
    }

    /// Runs requests to peers to completion.
    pub fn block_on<T>(&self, requests: impl Future<Output = T>) -> T {
        self.runtime.block_on(requests)
    }

    /// Returns an HTTP client with the given timeouts.
    pub fn client(&self, dial_timeout: Duration, timeout: Duration) -> PeerClient {
        PeerClient::new(self.connector.clone(), dial_timeout, timeout)
    }

    /// Returns the position of each URL that responds, with its cluster and any status.
    pub fn query_all(&self) -> Vec<(usize, RemoteCluster, Option<MemberStatus>)> {
        let client = self.client(BOOTSTRAP_DIAL_TIMEOUT, MEMBERS_TIMEOUT);
        let mut tasks = JoinSet::new();
        for (position, url) in self.urls.iter().enumerate() {
            let client = client.clone();
            let url = url.to_string();
            let query = async move {
                let cluster = fetch_cluster(&client, &url).await.ok()?;
                let status = fetch_status(&client, &url).await;
                Some((position, cluster, status))
            };
            tasks.spawn_on(query, self.runtime.handle());
        }

        let responses = self.runtime.block_on(tasks.join_all());
        let mut responses: Vec<_> = responses.into_iter().flatten().collect();
        responses.sort_by_key(|(position, ..)| *position);
        responses
    }

    /// Asks all other initial members which cluster they belong to, and logs a warning for each
    /// that names a different one. Returns the statuses of those that run oxetcd.
    ///
    /// # Errors
    /// A peer knows the local member as one that has already served.
    pub fn check_bootstrap(&self, initial: &InitialCluster) -> Result<Vec<MemberStatus>, String> {
        let mut statuses = Vec::new();
        for (position, cluster, status) in self.query_all() {
            let url = self.urls[position];
            if let Some(hint) = cluster.check_bootstrap(self.config, url, initial)? {
                tracing::warn!(hint, "an initial member belongs to a different cluster");
            }
            statuses.extend(status);
        }

        Ok(statuses)
    }

    /// Returns the cluster reported by the first peer that responds.
    ///
    /// # Errors
    /// No peer responded.
    pub fn cluster(&self) -> Result<RemoteCluster, String> {
        let client = self.client(MEMBERS_TIMEOUT, MEMBERS_TIMEOUT);
        for url in &self.urls {
            match self.runtime.block_on(fetch_cluster(&client, url.as_str())) {
                Ok(cluster) => return Ok(cluster),
                Err(e) => tracing::warn!(
                    address = url.as_str(),
                    error = e,
                    "failed to get cluster response"
                ),
            }
        }

        let text = "cannot fetch cluster info from peer urls: could not retrieve cluster \
                    information from the given URLs";
        Err(text.into())
    }

    /// Checks that this release can join: at least one peer reports a cluster version, and all
    /// reported versions are supported (etcd `isCompatibleWithCluster`). Retries while a new
    /// cluster is still deciding its version.
    ///
    /// # Errors
    /// The cluster version is unsupported or remains undecided.
    pub fn check_versions(&self, cluster: &RemoteCluster, local: MemberId) -> Result<(), String> {
        let timeout =
            Duration::from_secs(5) + 2 * Duration::from_millis(self.config.election_timeout);
        let client = self.client(timeout, timeout);
        let others: Vec<&MemberInfo> = cluster.members.iter().filter(|m| m.id != local).collect();
        let deadline = Instant::now() + timeout;

        loop {
            let versions = self.runtime.block_on(cluster_versions(&client, &others));
            let has_downgrade = self.runtime.block_on(is_downgrading(&client, &others));

            match check_cluster_versions(&versions, has_downgrade) {
                Err(Incompatible::Undecided) if Instant::now() < deadline => {
                    // Wrap `sleep` in an `async` block, because a tokio timer can only be created
                    // inside the runtime.
                    self.runtime.block_on(async { tokio::time::sleep(VERSION_RETRY).await });
                }
                result => return result.map_err(|reason| reason.text()),
            }
        }
    }
}

async fn fetch_cluster(client: &PeerClient, url: &str) -> Result<RemoteCluster, String> {
    let url = rafthttp::Url::parse(url)?;
    let (id, mut members) = rafthttp::members(client, &url).await.map_err(|e| e.to_string())?;
    members.sort_by_key(|m| m.id);
    Ok(RemoteCluster { id, members })
}

async fn fetch_status(client: &PeerClient, url: &str) -> Option<MemberStatus> {
    let url = rafthttp::Url::parse(url).ok()?;
    let status = crate::runtime::peers::forward::status(client, &url).await.ok()?;
    status?.into_running()
}

/// Tries `query` on each of the member's peer URLs until it succeeds.
async fn query_member<T, F>(
    member: &MemberInfo,
    query: impl Fn(rafthttp::Url) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, rafthttp::PeerError>>,
{
    let mut last_error = "no peer URL".to_owned();
    let urls = rafthttp::Url::parse_list(member.peer_urls.iter().map(String::as_str))?;

    for url in urls {
        match query(url).await {
            Ok(response) => return Ok(response),
            Err(e) => last_error = e.to_string(),
        }
    }

    Err(last_error)
}

/// Returns the cluster version reported by each member that responds.
async fn cluster_versions(client: &PeerClient, members: &[&MemberInfo]) -> Vec<(MemberId, String)> {
    let mut tasks = JoinSet::new();
    for member in members {
        let client = client.clone();
        let member = (*member).clone();
        tasks.spawn(async move {
            let query = |url| {
                let client = client.clone();
                async move { rafthttp::versions(&client, &url).await }
            };
            (member.id, query_member(&member, query).await)
        });
    }

    let mut versions = Vec::new();
    for (id, response) in tasks.join_all().await {
        match response {
            Ok(response) => versions.push((id, response.cluster)),
            Err(e) => tracing::warn!(
                "remote-member-id" = format!("{id:x}"),
                error = e,
                "failed to get version"
            ),
        }
    }

    versions.sort();
    versions
}

/// Returns whether a downgrade is in progress. The first response is sufficient because it comes
/// from a linearizable read.
async fn is_downgrading(client: &PeerClient, members: &[&MemberInfo]) -> bool {
    for member in members {
        let query = |url| async move { rafthttp::downgrade_enabled(client, &url).await };
        match query_member(member, query).await {
            Ok(enabled) => return enabled,
            Err(e) => {
                let id = format!("{:x}", member.id);
                tracing::warn!(
                    "remote-member-id" = id,
                    error = e,
                    "failed to get downgrade enabled status"
                );
            }
        }
    }

    false
}

#[derive(Debug, PartialEq, Eq)]
enum Incompatible {
    /// No member reported a cluster version.
    Undecided,
    /// A member reported a cluster version that this server cannot join. Holds the member's ID,
    /// that version, and the lowest and highest supported versions.
    OutOfRange(MemberId, String, Version, Version),
}

impl Incompatible {
    fn text(&self) -> String {
        let reason = match self {
            Incompatible::Undecided => "no member reported a cluster version; retry once the \
                                        cluster has decided it"
                .to_owned(),
            Incompatible::OutOfRange(id, reported, low, high) => format!(
                "member {id:x} reports cluster version {reported}, but this server ({}) can only \
                 join versions {low} to {high}",
                version::SERVER
            ),
        };

        format!("incompatible with current running cluster ({reason})")
    }
}

/// Checks the reported cluster versions against the supported range. During a downgrade, only a
/// cluster that is one minor version above this server can be joined.
fn check_cluster_versions(
    reported: &[(MemberId, String)],
    downgrading: bool,
) -> Result<(), Incompatible> {
    let local = Version::parse(version::CLUSTER).expect("the cluster version constant is valid");
    let lowest =
        Version::parse(version::MIN_CLUSTER).expect("the minimum version constant is valid");
    let next_minor = Version { minor: local.minor + 1, ..local };
    let (low, high) = if downgrading { (next_minor, next_minor) } else { (lowest, local) };

    let known: Vec<_> =
        reported.iter().filter_map(|(id, text)| Some((*id, Version::parse(text)?))).collect();
    match known.iter().find(|(_, version)| *version < low || *version > high) {
        Some((id, version)) => Err(Incompatible::OutOfRange(*id, version.to_string(), low, high)),
        None if known.is_empty() => Err(Incompatible::Undecided),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::ClusterId;
    use std::io::{BufRead as _, BufReader, Write as _};

    fn reports(versions: &[&str]) -> Vec<(MemberId, String)> {
        (1..).map(MemberId).zip(versions).map(|(id, v)| (id, (*v).to_owned())).collect()
    }

    #[test]
    fn incompatible_cluster_versions_are_rejected() {
        assert_eq!(check_cluster_versions(&reports(&["3.7.0", "not_decided"]), false), Ok(()));
        assert_eq!(check_cluster_versions(&reports(&["3.5.0", "3.5.0"]), false), Ok(()));
        assert_eq!(
            check_cluster_versions(&reports(&["not_decided"]), false),
            Err(Incompatible::Undecided)
        );
        assert_eq!(check_cluster_versions(&[], false), Err(Incompatible::Undecided));

        for (versions, downgrading, expected_id) in
            [(&["3.7.0", "3.8.0"][..], false, 2), (&["2.3.0"], false, 1), (&["3.7.0"], true, 1)]
        {
            let result = check_cluster_versions(&reports(versions), downgrading);
            assert!(
                matches!(result, Err(Incompatible::OutOfRange(id, ..)) if id == MemberId(expected_id)),
                "{versions:?}: {result:?}"
            );
        }

        assert_eq!(check_cluster_versions(&reports(&["3.8.0"]), true), Ok(()));
    }

    /// Serves a peer that reports each of the cluster `versions` once, and no downgrade.
    fn serve_versions(listener: &std::net::TcpListener, versions: &[&str]) {
        for version in versions {
            let json = format!(r#"{{"etcdserver":"3.7.0","etcdcluster":"{version}"}}"#);
            for body in [json.as_str(), "false"] {
                let (mut stream, _) = listener.accept().unwrap();
                let mut lines = BufReader::new(&stream).lines();
                while !lines.next().unwrap().unwrap().is_empty() {}
                let headers = "X-Etcd-Cluster-ID: 9\r\nConnection: close";
                write!(stream, "HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{body}").unwrap();
            }
        }
    }

    #[test]
    fn version_check_retries_until_the_cluster_version_is_decided() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let member = MemberInfo {
            id: MemberId(2),
            peer_urls: vec![format!("http://{}", listener.local_addr().unwrap())],
            is_learner: false,
            name: "peer".into(),
            client_urls: Vec::new(),
        };

        std::thread::spawn(move || serve_versions(&listener, &["not_decided", "3.7.0"]));

        let config = Config::default();
        let urls = UrlsMap::new();
        let peers = RemotePeers::new(&config, &urls, Arc::new(rafthttp::Plain)).unwrap();
        let cluster = RemoteCluster { id: ClusterId(9), members: vec![member] };

        assert_eq!(peers.check_versions(&cluster, MemberId(1)), Ok(()));
    }
}
