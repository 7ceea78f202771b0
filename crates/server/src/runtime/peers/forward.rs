//! Sends the member's requests to other members' peer ports: attempts to forward a client request
//! to the leader, and queries of versions and statuses. The member decides on retries and
//! deadlines.

use super::renewals::LeaseRequests;
use crate::runtime::process::threads::spawn;
use crate::runtime::state::inbox::Inbox;
use crate::runtime::state::members::DialedMembers;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::DialFailure;
use api::{LeaseId, MemberId};
use member::status::PeerStatus;
use member::{Fatal, ForwardAttempt, Input, Outcome, PeerView, Principal, Request, Response};
use rafthttp::{Connector, MemberInfo, PeerClient, PeerError, Url};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Timeout for fetching a peer's view. It exceeds those of raft's own connections, because an
/// election can depend on it.
const VIEW_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
enum Job {
    /// Forward a client request to the leader.
    Leader(Box<ForwardAttempt>),
    /// Fetch the members' versions and send them to the core thread.
    Versions,
    /// Fetch the peers' statuses and send them to the core thread.
    Statuses,
    /// Fetch the view of the peer at these URLs and send it to the core thread.
    View(MemberId, Vec<Url>),
}

/// A handle to the thread that forwards requests to the leader.
#[derive(Clone)]
pub struct Forwarder {
    jobs: mpsc::UnboundedSender<Job>,
}

impl Forwarder {
    /// Starts the forwarding thread. Results go to `inbox`.
    ///
    /// # Errors
    /// The thread or its runtime could not be created.
    pub fn start(
        cluster: DialedMembers,
        connector: Arc<dyn Connector>,
        inbox: Inbox,
    ) -> Result<Forwarder, Fatal> {
        let (jobs, queue) = mpsc::unbounded_channel::<Job>();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Fatal::Io(format!("cannot start the forwarder: {e}")))?;
        let view_client = PeerClient::new(connector.clone(), VIEW_TIMEOUT, VIEW_TIMEOUT);
        let sender = Sender { cluster, client: new_client(connector), view_client, inbox };

        spawn("forwarder", move || runtime.block_on(sender.run(queue)))?;
        Ok(Forwarder { jobs })
    }

    /// Starts an attempt to forward a request to the leader.
    pub fn forward(&self, attempt: ForwardAttempt) {
        // Sending cannot fail, because the thread runs as long as this handle exists.
        let _ = self.jobs.send(Job::Leader(Box::new(attempt)));
    }

    /// Starts to fetch the peers' statuses.
    pub fn fetch_statuses(&self) {
        let _ = self.jobs.send(Job::Statuses);
    }

    /// Starts to fetch the view of the `peer` at `urls`.
    pub fn fetch_view(&self, peer: MemberId, urls: Vec<Url>) {
        let _ = self.jobs.send(Job::View(peer, urls));
    }

    /// Starts to fetch the members' versions.
    pub fn fetch_versions(&self) {
        let _ = self.jobs.send(Job::Versions);
    }
}

fn new_client(connector: Arc<dyn Connector>) -> PeerClient {
    let dial_timeout = Duration::from_secs(1);
    let timeout = Duration::from_secs(2);
    PeerClient::new(connector, dial_timeout, timeout)
}

/// Sends `query` to all `members` at once, trying each member's peer URLs in turn.
async fn query_members<T: Send + 'static, F: Future<Output = Result<T, PeerError>> + Send>(
    members: Vec<pb::Member>,
    client: &PeerClient,
    query: impl Fn(PeerClient, Url) -> F + Copy + Send + 'static,
) -> BTreeMap<MemberId, Result<T, NoResponse>> {
    let mut tasks = JoinSet::new();
    for member in members {
        let client = client.clone();
        let id = MemberId(member.id);
        tasks.spawn(async move {
            let urls =
                Url::parse_list(member.peer_ur_ls.iter().map(String::as_str)).unwrap_or_default();

            let mut failure = NoResponse::Unreachable;
            for url in urls {
                match query(client.clone(), url.clone()).await {
                    Ok(response) => return (id, Ok(response)),
                    Err(error) if is_tls_rejection(&url, &error) => failure = NoResponse::Untrusted,
                    Err(_) => {}
                }
            }
            (id, Err(failure))
        });
    }

    tasks.join_all().await.into_iter().collect()
}

/// Why none of a member's peer URLs has responded.
enum NoResponse {
    Unreachable,
    /// See [`PeerStatus::Untrusted`].
    Untrusted,
}

/// Returns whether `error` shows that a process runs at `url`, and that TLS between the two may be
/// why it has not responded.
fn is_tls_rejection(url: &Url, error: &PeerError) -> bool {
    use DialFailure as F;

    match error.kind() {
        F::PeerUntrusted | F::DialerUntrusted | F::Tls => true,
        // A server checks the client's certificate only after the client has finished its
        // handshake, and closes the connection without an alert. So does a later revocation.
        F::Closed | F::Truncated => url.scheme.is_tls(),
        // An invalid response may be a proxy's, which says nothing about the member behind it.
        F::Unspecified | F::Other | F::Refused | F::TimedOut => false,
    }
}

/// Fetches the server version of every member, including this one.
async fn versions(
    cluster: &DialedMembers,
    client: &PeerClient,
) -> BTreeMap<MemberId, Option<String>> {
    let members = cluster.list();
    let responses = query_members(members, client, |client, url| async move {
        Ok(rafthttp::versions(&client, &url).await?.server)
    });
    responses.await.into_iter().map(|(id, version)| (id, version.ok())).collect()
}

/// Fetches the status of the process at `url`. Returns `None` if it is Go etcd.
///
/// # Errors
/// The request failed, or the response is invalid.
pub async fn status(client: &PeerClient, url: &Url) -> Result<Option<PeerStatus>, PeerError> {
    let Some(body) = rafthttp::status(client, url).await? else { return Ok(None) };
    let status = PeerStatus::decode(&body)
        .ok_or_else(|| format!("{url}: the status {}", rafthttp::NOT_FROM_MEMBER))?;
    Ok(Some(status))
}

/// Fetches the statuses of the peers that provide one.
async fn statuses(cluster: &DialedMembers, client: &PeerClient) -> BTreeMap<MemberId, PeerStatus> {
    let local_id = cluster.applied.load().header().member_id;
    let mut peers = cluster.list();
    peers.retain(|member| member.id != local_id);

    let responses =
        query_members(peers, client, |client, url| async move { status(&client, &url).await });

    let statuses = responses.await.into_iter().filter_map(|(id, response)| match response {
        Ok(status) => Some((id, status?)),
        Err(NoResponse::Untrusted) => Some((id, PeerStatus::Untrusted)),
        Err(NoResponse::Unreachable) => None,
    });
    statuses.collect()
}

/// Fetches the view of the peer at `url`. The status comes first, because a membership change that
/// is applied meanwhile must show in one of the two.
async fn view(client: &PeerClient, url: &Url) -> Result<PeerView, PeerError> {
    let status = status(client, url).await?.and_then(PeerStatus::into_running);
    let (_, members) = rafthttp::members(client, url).await?;

    Ok(PeerView {
        members: members.into_iter().map(member).collect(),
        has_unapplied_change: status.is_some_and(|status| status.has_unapplied_change),
    })
}

/// Returns the view from the first of a peer's `urls` that responds.
async fn first_view(client: &PeerClient, urls: &[Url]) -> Option<PeerView> {
    for url in urls {
        match view(client, url).await {
            Ok(view) => return Some(view),
            Err(error) => tracing::warn!(
                %url,
                %error,
                "failed to fetch a peer's member list, without which an empty member cannot vote for it"
            ),
        }
    }
    None
}

/// What the tasks of the forwarding thread share.
#[derive(Clone)]
pub struct Sender {
    pub cluster: DialedMembers,
    pub client: PeerClient,
    view_client: PeerClient,
    inbox: Inbox,
}

impl Sender {
    async fn run(self, mut jobs: mpsc::UnboundedReceiver<Job>) {
        let mut leases: Option<LeaseRequests> = None;

        while let Some(job) = jobs.recv().await {
            let this = self.clone();
            match job {
                Job::Leader(attempt) if matches!(attempt.request, Request::MemberPromote(_)) => {
                    tokio::spawn(this.forward(*attempt));
                }
                Job::Leader(attempt) => {
                    leases.take_if(|requests| requests.leader != attempt.leader);
                    leases
                        .get_or_insert_with(|| LeaseRequests::start(this, attempt.leader))
                        .push(*attempt);
                }
                Job::Statuses => {
                    tokio::spawn(async move {
                        this.send(Input::Statuses(statuses(&this.cluster, &this.client).await));
                    });
                }
                Job::View(peer, urls) => {
                    tokio::spawn(async move {
                        this.send(Input::View(peer, first_view(&this.view_client, &urls).await));
                    });
                }
                Job::Versions => {
                    tokio::spawn(async move {
                        this.send(Input::Versions(versions(&this.cluster, &this.client).await));
                    });
                }
            }
        }
    }

    fn send(&self, input: Input<crate::runtime::state::responder::Responder>) {
        // Sending fails only if the member has stopped, in which case it no longer needs the input.
        let _ = self.inbox.send(input.into());
    }

    /// Passes the result of an attempt to the member. `None` means that no leader has served it.
    pub fn report(&self, attempt: &ForwardAttempt, result: Option<Outcome>) {
        self.send(Input::Forwarded { id: attempt.id, result });
    }

    /// Returns the peer URLs of a member, or none if it is unknown.
    pub fn peer_urls(&self, id: MemberId) -> Vec<Url> {
        let members = self.cluster.list();
        let urls = members.iter().filter(|member| member.id == id.0).flat_map(|m| &m.peer_ur_ls);
        Url::parse_list(urls.map(String::as_str)).unwrap_or_default()
    }

    /// Sends one request on its own connection, and reports the result.
    pub async fn forward(self, attempt: ForwardAttempt) {
        self.report(&attempt, self.try_each_url(&attempt).await);
    }

    /// Tries each peer URL of the leader. Returns `None` if none of them serves the request.
    async fn try_each_url(&self, attempt: &ForwardAttempt) -> Option<Outcome> {
        let client = self.client.with_timeout(Duration::from_millis(attempt.timeout_ms));
        let ForwardAttempt { principal, request, .. } = attempt;

        for url in self.peer_urls(attempt.leader) {
            match forward_once(&self.cluster, &client, &url, principal, request).await {
                Ok(response) => return Some(Ok(response)),
                Err(PeerError::Rejected(e)) => return Some(Err(e)),
                Err(PeerError::Failed(_, error)) => {
                    tracing::debug!(error, "failed to forward request to the leader; retrying");
                }
            }
        }
        None
    }
}

async fn forward_once(
    cluster: &DialedMembers,
    client: &PeerClient,
    url: &Url,
    principal: &Principal,
    request: &Request,
) -> Result<Response, PeerError> {
    // As in Go etcd, take the header before forwarding, so that a client that watches from its
    // revision misses no events.
    let header = Some(cluster.applied.load().header());

    match request {
        Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }) => {
            let ttl = match rafthttp::renew_lease(client, url, LeaseId(*id)).await {
                // Report a missing lease as TTL 0, as the leader does for its own clients.
                Err(PeerError::Rejected(api::Error::LeaseNotFound)) => 0,
                other => other?,
            };
            Ok(Response::LeaseKeepAlive(pb::LeaseKeepAliveResponse { header, id: *id, ttl }))
        }

        Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys }) => {
            let not_found =
                pb::LeaseTimeToLiveResponse { header, id: *id, ttl: -1, ..Default::default() };
            match rafthttp::lease_time_to_live(client, url, LeaseId(*id), *keys).await {
                Ok(lease) => Ok(Response::LeaseTimeToLive(pb::LeaseTimeToLiveResponse {
                    ttl: lease.ttl,
                    granted_ttl: lease.granted_ttl,
                    keys: lease.keys,
                    ..not_found
                })),
                Err(PeerError::Rejected(api::Error::LeaseNotFound)) => {
                    Ok(Response::LeaseTimeToLive(not_found))
                }
                Err(e) => Err(e),
            }
        }

        Request::MemberPromote(pb::MemberPromoteRequest { id }) => {
            let infos = rafthttp::promote(client, url, MemberId(*id), principal.token()).await?;
            let members = infos.into_iter().map(member).collect();
            let header = header.map(|header| pb::ResponseHeader { revision: 0, ..header });
            Ok(Response::MemberPromote(pb::MemberPromoteResponse { header, members }))
        }

        other => Err(format!("request type cannot be forwarded: {other:?}").into()),
    }
}

/// Converts an entry of a `/members` response to its protobuf form.
pub fn member(info: MemberInfo) -> pb::Member {
    pb::Member {
        id: info.id.0,
        name: info.name,
        peer_ur_ls: info.peer_urls,
        client_ur_ls: info.client_urls,
        is_learner: info.is_learner,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rafthttp::{Acceptor as _, PeerConnector, TlsAcceptor};
    use tls::{CertStore, Pem, Settings};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    fn certificate() -> Pem {
        let no_files = std::path::Path::new("/nonexistent");
        tls::self_signed_pem(no_files, &["127.0.0.1".to_owned()], 1).unwrap()
    }

    fn unverified() -> Settings {
        Settings { pem: certificate(), skip_verify: true, ..Settings::default() }
    }

    /// Returns settings that trust only a CA that has signed none of the other certificates.
    fn distrustful() -> Settings {
        let pem = Pem { trusted_ca: certificate().cert, ..certificate() };
        Settings { pem, client_cert_auth: true, ..Settings::default() }
    }

    /// Requests the status from a TLS server that sends `response` and closes the connection.
    /// Returns the kind of the error, and whether it counts as a TLS rejection.
    async fn dial(own: Settings, peer: Settings, response: &'static str) -> (DialFailure, bool) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("https://{}", listener.local_addr().unwrap())).unwrap();
        let acceptor = TlsAcceptor::new(CertStore::open(peer).unwrap(), None).unwrap();
        tokio::spawn(async move {
            let (raw, _) = listener.accept().await.unwrap();
            let Ok(mut stream) = acceptor.accept(Box::new(raw), None).await else { return };
            let _ = stream.read(&mut [0; 4096]).await;
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
        });

        let connector = Arc::new(PeerConnector::new(CertStore::open(own).unwrap(), None));
        let client = PeerClient::new(connector, VIEW_TIMEOUT, VIEW_TIMEOUT);
        let error = status(&client, &url).await.unwrap_err();
        (error.kind(), is_tls_rejection(&url, &error))
    }

    #[tokio::test]
    async fn invalid_response_over_https_is_no_tls_rejection() {
        for response in [
            "SSH-2.0-OpenSSH\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: many\r\n\r\n",
            "HTTP/1.1 502 Bad Gateway\r\nContent-Length: 20\r\n\r\ntls: bad certificate",
        ] {
            let result = dial(unverified(), unverified(), response).await;
            assert_eq!(result, (DialFailure::Other, false), "{response}");
        }
    }

    #[tokio::test]
    async fn running_peer_that_fails_tls_is_untrusted() {
        let truncated = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{";
        for (own, response, kind) in [
            (distrustful(), "", DialFailure::PeerUntrusted),
            (unverified(), "", DialFailure::Closed),
            (unverified(), truncated, DialFailure::Truncated),
        ] {
            assert_eq!(dial(own, unverified(), response).await, (kind, true));
        }

        // A reset may overtake the peer's alert, so the kind varies.
        let (kind, is_rejection) = dial(unverified(), distrustful(), "").await;
        assert!(is_rejection, "{kind:?}");
    }
}
