//! Client for the non-raft endpoints of other members: the member list, versions, and requests
//! forwarded to the leader (Go etcd's `cluster_util.go`, `leasehttp` and `corrupt.go`).
//!
//! Each function sends one request to one URL, with a timeout. The caller chooses the URLs and
//! handles retries.

use crate::check::{CLUSTER_ID_MISMATCH, from_member, parse_hex};
use crate::endpoints::{
    self, COMPACTED, FUTURE_REV, LEARNER_NOT_READY, LEASE_NOT_FOUND, MEMBER_NOT_LEARNER,
};
use crate::error::PeerError;
use crate::http::{Dialer, HttpClient, OutgoingBody, RESPONSE_MAX, read_body};
use crate::io::Connector;
use crate::local::{HashKv, LeaseInfo, MemberInfo, PeerIdentity};
use crate::startup::NO_DATA;
use crate::url::Url;
use api::pb::etcdserverpb as pb;
use api::pb::leasepb;
use api::pb::oxetcdpb::DialFailure;
use api::{ClusterId, LeaseId, MemberId, Revision};
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum size in bytes of a lease response, which may list many keys (Go etcd's
/// `maxLeaseHTTPResponseSize`).
const LEASE_RESPONSE_MAX: usize = 100 << 20;
/// Maximum number of idle connections kept for reuse (`MaxIdleConnsPerHost` of Go etcd's peer
/// transport).
const IDLE_MAX: usize = 1024;
/// Maximum size in bytes of a member list response.
const MEMBERS_MAX: usize = 16 << 20;

/// An HTTP client for requests to other members.
///
/// Clones share a connection pool. With one connection per request, a follower that forwards a few
/// hundred lease renewals per second would run out of ephemeral ports.
#[derive(Clone)]
pub struct PeerClient {
    pub(crate) dialer: Dialer,
    pub(crate) timeout: Duration,
    idle: Arc<Mutex<Vec<HttpClient>>>,
}

/// The versions in a `/version` response. Only `server` is required; missing fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    pub server: String,
    pub cluster: String,
    pub storage: String,
}

pub(crate) struct BufferedResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl BufferedResponse {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns whether the body is exactly `text`, as Go's `http.Error` writes it.
    pub fn is_error(&self, text: &str) -> bool {
        self.body.trim_ascii_end() == text.as_bytes()
    }

    fn check_from_member(&self) -> Result<(), String> {
        from_member(self.status, &self.headers)
    }

    pub fn unexpected(&self, context: &str) -> PeerError {
        format!("{context}({})", self.text()).into()
    }
}

impl PeerClient {
    /// Creates a client. `dial_timeout` limits connecting, and `timeout` limits each request as a
    /// whole.
    pub fn new(
        connector: Arc<dyn Connector>,
        dial_timeout: Duration,
        timeout: Duration,
    ) -> PeerClient {
        PeerClient {
            dialer: Dialer { connector, timeout: dial_timeout },
            timeout,
            idle: Arc::default(),
        }
    }

    /// Returns a client with the same settings and no connections.
    pub fn with_new_pool(&self) -> PeerClient {
        PeerClient { idle: Arc::default(), ..self.clone() }
    }

    /// Returns a client that shares this one's connections but has a different request timeout.
    pub fn with_timeout(&self, timeout: Duration) -> PeerClient {
        PeerClient { timeout, ..self.clone() }
    }

    pub(crate) async fn send(
        &self,
        url: &Url,
        request: Request<OutgoingBody>,
        max: usize,
    ) -> Result<BufferedResponse, PeerError> {
        let read = |response: Response<Incoming>| async move {
            let (head, body) = response.into_parts();
            let body = read_body(body, max).await?;
            Ok(BufferedResponse { status: head.status, headers: head.headers, body })
        };
        self.exchange(url, request, read).await
    }

    /// Sends `request`, and lets `read` consume the whole response, all within the timeout.
    pub(crate) async fn exchange<T, F: Future<Output = Result<T, PeerError>>>(
        &self,
        url: &Url,
        request: Request<OutgoingBody>,
        read: impl FnOnce(Response<Incoming>) -> F,
    ) -> Result<T, PeerError> {
        let exchange = async {
            let mut conn = self.checkout(url);
            let result = read(conn.send(url, request).await?).await?;
            self.checkin(conn);
            Ok(result)
        };

        let late =
            |_| PeerError::Failed(DialFailure::TimedOut, format!("{url}: request timed out"));
        timeout(self.timeout, exchange).await.map_err(late)?
    }
}

impl PeerClient {
    /// Takes the most recently used idle connection to `url` from the pool, or creates a new one.
    fn checkout(&self, url: &Url) -> HttpClient {
        let mut idle = self.idle.lock();
        match idle.iter().rposition(|conn| conn.is_open_to(url)) {
            Some(index) => idle.remove(index),
            None => HttpClient::new(self.dialer.clone(), None, None),
        }
    }

    fn checkin(&self, conn: HttpClient) {
        let mut idle = self.idle.lock();
        idle.retain(HttpClient::is_open);
        if idle.len() < IDLE_MAX {
            idle.push(conn);
        }
    }
}

pub(crate) fn request(
    method: Method,
    path: &str,
    body: OutgoingBody,
) -> Result<Request<OutgoingBody>, PeerError> {
    let mut request = Request::new(body);
    *request.method_mut() = method;
    *request.uri_mut() = Uri::try_from(path).map_err(|e| e.to_string())?;
    Ok(request)
}

pub(crate) fn with_header(
    mut request: Request<OutgoingBody>,
    name: HeaderName,
    value: &str,
) -> Result<Request<OutgoingBody>, PeerError> {
    let value = HeaderValue::from_str(value).map_err(|e| e.to_string())?;
    request.headers_mut().insert(name, value);
    Ok(request)
}

/// Fetches the cluster ID and the member list with `GET /members`.
///
/// # Errors
/// Fails if the request fails, or if the response is invalid or lists no members.
pub async fn members(
    client: &PeerClient,
    url: &Url,
) -> Result<(ClusterId, Vec<MemberInfo>), PeerError> {
    match members_if_joined(client, url).await? {
        None => Err(NO_DATA.to_owned().into()),
        Some((_, members)) if members.is_empty() => {
            Err("failed to get raft cluster member(s) from the given URLs".to_owned().into())
        }
        Some(cluster) => Ok(cluster),
    }
}

/// Like [`members`], but returns `None` if the peer is a [`StartupServer`](crate::StartupServer)
/// without data.
///
/// # Errors
/// Fails if the request fails or the response is invalid. An empty list is valid.
pub async fn members_if_joined(
    client: &PeerClient,
    url: &Url,
) -> Result<Option<(ClusterId, Vec<MemberInfo>)>, PeerError> {
    let request = request(Method::GET, "/members", OutgoingBody::empty())?;
    let response = client.send(url, request, MEMBERS_MAX).await?;
    if response.status == StatusCode::SERVICE_UNAVAILABLE && response.is_error(NO_DATA) {
        return Ok(None);
    }

    let members = endpoints::parse_members(&response.body)
        .ok_or_else(|| response.unexpected("invalid member list in response"))?;

    let header = response.headers.get(super::check::CLUSTER_ID);
    let cluster = header
        .and_then(|value| parse_hex(value.to_str().ok()?))
        .ok_or_else(|| response.unexpected("missing or invalid cluster ID in response"))?;

    Ok(Some((ClusterId(cluster), members)))
}

/// Sends one raft message with `POST /raft`, for a process that has no transport yet.
///
/// # Errors
/// Fails if the request fails or the peer rejects the message.
pub async fn post_message(
    client: &PeerClient,
    url: &Url,
    cluster: ClusterId,
    message: &api::raft::Message,
) -> Result<(), PeerError> {
    // Without URLs, the peer does not register the sender as a remote.
    let identity = PeerIdentity { member: message.from, cluster, urls: Vec::new() };
    let mut request = request(Method::POST, "/raft", OutgoingBody::full(message.encode()))?;
    *request.headers_mut() =
        crate::transport::identity_headers(&identity).map_err(|e| e.to_string())?;
    let request = with_header(request, CONTENT_TYPE, "application/protobuf")?;

    let response = client.send(url, request, RESPONSE_MAX).await?;
    response.check_from_member()?;

    match response.status {
        StatusCode::NO_CONTENT => Ok(()),
        _ => Err(response.unexpected("raft message rejected")),
    }
}

/// Fetches a member's versions with `GET /version`.
///
/// # Errors
/// Fails if the request fails or the response is invalid.
pub async fn versions(client: &PeerClient, url: &Url) -> Result<Versions, PeerError> {
    let request = request(Method::GET, "/version", OutgoingBody::empty())?;
    let response = client.send(url, request, RESPONSE_MAX).await?;

    let json: serde_json::Value =
        serde_json::from_slice(&response.body).map_err(|e| format!("{url}/version: {e}"))?;
    if !json["etcdserver"].is_string() {
        return Err(response.unexpected("invalid version response"));
    }

    let text = |key: &str| json[key].as_str().unwrap_or_default().to_owned();
    Ok(Versions {
        server: text("etcdserver"),
        cluster: text("etcdcluster"),
        storage: text("storage"),
    })
}

/// Checks whether a downgrade is enabled with `GET /downgrade/enabled`.
///
/// # Errors
/// Fails if the request fails or the response is invalid.
pub async fn downgrade_enabled(client: &PeerClient, url: &Url) -> Result<bool, PeerError> {
    let request = request(Method::GET, "/downgrade/enabled", OutgoingBody::empty())?;
    let response = client.send(url, request, RESPONSE_MAX).await?;
    response.check_from_member()?;

    gocompat::parse_bool(&response.text()).map_err(|_| {
        response.unexpected("invalid downgrade status in response, expected true or false")
    })
}

/// Promotes a learner with `POST /members/promote/<id>` and returns the member list. `token` is the
/// client's auth token.
///
/// # Errors
/// Returns `Rejected` if the member is unknown, not a learner or not in sync, or if the promotion
/// timed out. Returns `Failed` for any other error.
pub async fn promote(
    client: &PeerClient,
    url: &Url,
    id: MemberId,
    token: Option<&str>,
) -> Result<Vec<MemberInfo>, PeerError> {
    use api::Error as E;

    let path = format!("{}{id}", endpoints::PROMOTE);
    let mut request = request(Method::POST, &path, OutgoingBody::empty())?;
    if let Some(token) = token {
        request = with_header(request, AUTHORIZATION, token)?;
    }

    let response = client.send(url, request, MEMBERS_MAX).await?;
    response.check_from_member()?;

    let text = response.text();
    let rejection = match response.status {
        StatusCode::REQUEST_TIMEOUT => E::Timeout,
        // Check `LEARNER_NOT_READY` before the shorter `MEMBER_NOT_LEARNER`, because their texts
        // overlap.
        StatusCode::PRECONDITION_FAILED if text.contains(LEARNER_NOT_READY) => E::LearnerNotReady,
        StatusCode::PRECONDITION_FAILED if text.contains(MEMBER_NOT_LEARNER) => E::MemberNotLearner,
        StatusCode::NOT_FOUND => E::MemberNotFound,
        StatusCode::OK => {
            return endpoints::parse_members(&response.body)
                .ok_or_else(|| response.unexpected("invalid member list in response"));
        }
        _ => return Err(response.unexpected("member promote: unknown error")),
    };
    Err(PeerError::Rejected(rejection))
}

/// Fetches a member's KV hash at `revision` with `GET /members/hashkv`. Revision 0 means the
/// current revision.
///
/// # Errors
/// Returns `Rejected` for a compacted or future revision or a cluster ID mismatch, and `Failed` for
/// any other error.
pub async fn hash_kv(
    client: &PeerClient,
    url: &Url,
    cluster: ClusterId,
    revision: Revision,
) -> Result<HashKv, PeerError> {
    use api::Error as E;

    let body = endpoints::hash_kv_request(revision);
    let request = request(Method::GET, "/members/hashkv", OutgoingBody::full(body))?;
    let request = with_header(request, CONTENT_TYPE, "application/json")?;
    let request = with_header(request, super::check::CLUSTER_ID, &super::check::hex(cluster))?;

    let response = client.send(url, request, RESPONSE_MAX).await?;
    let text = response.text();
    let rejection = match response.status {
        StatusCode::BAD_REQUEST if text.contains(COMPACTED) => E::Compacted,
        StatusCode::BAD_REQUEST if text.contains(FUTURE_REV) => E::FutureRev,
        StatusCode::PRECONDITION_FAILED if text.contains(CLUSTER_ID_MISMATCH) => {
            E::ClusterIDMismatch
        }
        StatusCode::OK => {
            response.check_from_member()?;
            return endpoints::parse_hash_kv(&response.body)
                .ok_or_else(|| response.unexpected("invalid hash response"));
        }
        _ => return Err(response.unexpected("unknown error")),
    };
    Err(PeerError::Rejected(rejection))
}

/// Renews a lease on the leader with `POST /leases` and returns its TTL in seconds.
///
/// # Errors
/// Returns `Rejected` if the lease does not exist. Returns `Failed` for any other error, including
/// a leader that is behind on applying entries.
pub async fn renew_lease(client: &PeerClient, url: &Url, id: LeaseId) -> Result<i64, PeerError> {
    let body = pb::LeaseKeepAliveRequest { id: id.0 }.encode_to_vec();
    let response = lease(client, url, "/leases", body).await?;

    let response =
        pb::LeaseKeepAliveResponse::decode(response).map_err(|e| format!("lease: {e}"))?;
    if LeaseId(response.id) != id {
        return Err("lease: renew id mismatch".to_owned().into());
    }
    Ok(response.ttl)
}

/// Fetches a lease's TTL, and optionally its keys, from the leader with `POST /leases/internal`.
///
/// # Errors
/// As [`renew_lease`].
pub async fn lease_time_to_live(
    client: &PeerClient,
    url: &Url,
    id: LeaseId,
    keys: bool,
) -> Result<LeaseInfo, PeerError> {
    let ttl_request = pb::LeaseTimeToLiveRequest { id: id.0, keys };
    let body = leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(ttl_request) }
        .encode_to_vec();

    let response = lease(client, url, "/leases/internal", body).await?;

    let response =
        leasepb::LeaseInternalResponse::decode(response).map_err(|e| format!("lease: {e}"))?;
    match response.lease_time_to_live_response {
        Some(lease) if LeaseId(lease.id) == id => {
            Ok(LeaseInfo { ttl: lease.ttl, granted_ttl: lease.granted_ttl, keys: lease.keys })
        }
        _ => Err("lease: TTL id mismatch".to_owned().into()),
    }
}

async fn lease(
    client: &PeerClient,
    url: &Url,
    path: &str,
    body: Vec<u8>,
) -> Result<Bytes, PeerError> {
    let request = request(Method::POST, path, OutgoingBody::full(body))?;
    let request = with_header(request, CONTENT_TYPE, "application/protobuf")?;

    let response = client.send(url, request, LEASE_RESPONSE_MAX).await?;
    match response.status {
        // Lease responses have no header, but the callers find the lease's ID in the body.
        StatusCode::OK => Ok(response.body),
        StatusCode::NOT_FOUND if response.is_error(LEASE_NOT_FOUND) => {
            Err(PeerError::Rejected(api::Error::LeaseNotFound))
        }
        // The leader may catch up on applying entries shortly, so this is retryable, as in Go etcd.
        StatusCode::REQUEST_TIMEOUT => Err(api::Error::TimeoutWaitAppliedIndex.to_string().into()),
        _ => Err(response.unexpected("lease: unknown error")),
    }
}
