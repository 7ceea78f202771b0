//! Handlers and JSON formats of the non-raft peer endpoints: members, promotion, hashes, leases,
//! downgrade and version (Go etcd's `etcdhttp/peer.go`, `leasehttp/http.go` and `corrupt.go`).

use crate::check::{CLUSTER_ID, CLUSTER_ID_MISMATCH};
use crate::local::{ForwardedLeaseError, HashKv, LeaseInfo, MemberInfo};
use crate::serve::{
    AbortConnection, BodyError, PeerResponse, RequestHandler, error, not_allowed, plain,
};
use api::pb::etcdserverpb as pb;
use api::pb::leasepb;
use api::wire;
use api::{LeaseId, MemberId, Revision};
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use prost::Message as _;
use serde_json::Value;
use std::time::Duration;
use tokio::sync::oneshot::error::RecvError;
use tokio::time::timeout;

/// Go etcd's error message for a compacted revision. Peers match on this text in response bodies.
pub(crate) const COMPACTED: &str = "mvcc: required revision has been compacted";
pub(crate) const FUTURE_REV: &str = "mvcc: required revision is a future revision";
pub(crate) const MEMBER_NOT_LEARNER: &str = "membership: can only promote a learner member";
pub(crate) const LEARNER_NOT_READY: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";
const ID_NOT_FOUND: &str = "membership: ID not found";
const NOT_CAUGHT_UP: &str = "waiting for node to catch up its applied index has timed out";
pub(crate) const LEASE_NOT_FOUND: &str = "lease not found";
const NOT_PRIMARY: &str = "not a primary lessor";
/// Go etcd's v2-style response body for an unclassified error.
const INTERNAL: &str = r#"{"message":"Internal Server Error"}"#;

/// Path prefix of the promotion endpoint, which is followed by the decimal member ID.
pub(crate) const PROMOTE: &str = "/members/promote/";

/// Maximum size in bytes of a lease request (Go etcd's `maxLeaseHTTPRequestSize`). Also applied to
/// hash requests.
const REQUEST_MAX: usize = 64 << 10;
/// How long a lease request waits for committed entries to be applied (Go etcd's `applyTimeout`).
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const PROTOBUF: HeaderValue = HeaderValue::from_static("application/protobuf");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain");

impl RequestHandler {
    pub(crate) fn members(&self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }

        let body = members_json(&self.shared.local.members());
        self.with_cluster_id(plain(StatusCode::OK, JSON, body))
    }

    pub(crate) fn version(&self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }

        let (cluster, storage) = self.shared.local.versions();
        let server = api::version::SERVER;
        let text = format!(
            r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}"}}"#
        );
        plain(StatusCode::OK, JSON, text)
    }

    pub(crate) async fn promote(&self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::POST {
            return not_allowed(Some("POST"));
        }

        let text = request.uri().path().trim_start_matches(PROMOTE);
        let Some(id) = parse_decimal(text) else {
            let err = format!("member {text} not found in cluster");
            return self.with_cluster_id(error(StatusCode::NOT_FOUND, &err));
        };

        let authorization = request.headers().get(AUTHORIZATION);
        let token = authorization.and_then(|value| value.to_str().ok()).map(str::to_owned);
        let result = self.shared.local.promote(MemberId(id), token).await;
        self.with_cluster_id(promote_response(result))
    }

    pub(crate) async fn hash_kv(&mut self, request: Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }

        let peer_cluster = request.headers().get(CLUSTER_ID).filter(|id| !id.is_empty());
        if peer_cluster.is_some_and(|id| *id != self.shared.cluster) {
            return error(StatusCode::PRECONDITION_FAILED, CLUSTER_ID_MISMATCH);
        }

        let Ok(body) = self.read(request.into_body(), REQUEST_MAX).await else {
            return error(StatusCode::BAD_REQUEST, "error reading body");
        };
        let Some(revision) = parse_hash_kv_request(&body) else {
            return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
        };

        match self.shared.local.hash_kv(revision).await {
            Ok(Ok(hash)) => self.with_cluster_id(plain(StatusCode::OK, JSON, hash_kv_json(&hash))),
            Ok(Err(api::Error::Compacted)) => error(StatusCode::BAD_REQUEST, COMPACTED),
            Ok(Err(api::Error::FutureRev)) => error(StatusCode::BAD_REQUEST, FUTURE_REV),
            Ok(Err(err)) => error(StatusCode::BAD_REQUEST, err.message()),
            Err(RecvError { .. }) => error(StatusCode::BAD_REQUEST, api::Error::Stopped.message()),
        }
    }

    pub(crate) async fn downgrade_enabled(&self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }

        let failed = |err: &str| {
            error(StatusCode::INTERNAL_SERVER_ERROR, &format!("failed linearized read: {err}"))
        };
        let response = match self.shared.local.downgrade_enabled().await {
            Ok(Ok(enabled)) => plain(StatusCode::OK, TEXT, enabled.to_string()),
            Ok(Err(err)) => failed(&err),
            Err(RecvError { .. }) => failed(api::Error::Stopped.message()),
        };
        self.with_cluster_id(response)
    }

    pub(crate) async fn lease_renewal(
        &mut self,
        request: Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        let decode =
            |body| wire::decode::<pb::LeaseKeepAliveRequest>(body).map(|request| request.id);
        let id = match self.lease_request(request, decode).await? {
            Ok(id) => id,
            Err(rejection) => return Ok(rejection),
        };

        let reply = self.shared.local.renew_lease(LeaseId(id));
        let renewed = with_apply_timeout(reply).await;

        let body =
            renewed.map(|ttl| pb::LeaseKeepAliveResponse { header: None, id, ttl }.encode_to_vec());
        Ok(lease_response(body))
    }

    pub(crate) async fn lease_lookup(
        &mut self,
        request: Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        let decode = |body| {
            wire::decode::<leasepb::LeaseInternalRequest>(body)
                .map(|request| request.lease_time_to_live_request)
        };
        let lookup = match self.lease_request(request, decode).await? {
            Ok(lookup) => lookup.unwrap_or_default(),
            Err(rejection) => return Ok(rejection),
        };

        let id = LeaseId(lookup.id);
        let reply = self.shared.local.lease_time_to_live(id, lookup.keys);
        let found = with_apply_timeout(reply).await;

        let body = found.map(|lease| lease_info(id, lease));
        Ok(lease_response(body))
    }

    pub(crate) async fn lease_request<T, E>(
        &mut self,
        request: Request<Incoming>,
        decode: impl FnOnce(Bytes) -> Result<T, E>,
    ) -> Result<Result<T, PeerResponse>, AbortConnection> {
        if request.method() != Method::POST {
            return Ok(Err(not_allowed(None)));
        }

        Ok(match self.read(request.into_body(), REQUEST_MAX).await {
            Ok(body) => decode(body)
                .map_err(|_| error(StatusCode::BAD_REQUEST, "error unmarshalling request")),
            Err(BodyError::TooLong) => {
                Err(error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large"))
            }
            Err(BodyError::Truncated(_)) => {
                Err(error(StatusCode::BAD_REQUEST, "error reading body"))
            }
        })
    }
}

fn promote_response(
    result: Result<Result<Vec<MemberInfo>, api::Error>, RecvError>,
) -> PeerResponse {
    match result {
        Ok(Ok(members)) => plain(StatusCode::OK, JSON, members_json(&members)),
        Ok(Err(api::Error::MemberNotFound)) => error(StatusCode::NOT_FOUND, ID_NOT_FOUND),
        Ok(Err(api::Error::MemberNotLearner)) => {
            error(StatusCode::PRECONDITION_FAILED, MEMBER_NOT_LEARNER)
        }
        Ok(Err(api::Error::LearnerNotReady)) => {
            error(StatusCode::PRECONDITION_FAILED, LEARNER_NOT_READY)
        }
        Ok(Err(_)) | Err(_) => plain(StatusCode::INTERNAL_SERVER_ERROR, JSON, INTERNAL),
    }
}

async fn with_apply_timeout<T>(
    receiver: super::local::ReplyReceiver<Result<T, ForwardedLeaseError>>,
) -> Result<T, ForwardedLeaseError> {
    match timeout(APPLY_TIMEOUT, receiver).await {
        Ok(Ok(result)) => result,
        Ok(Err(RecvError { .. })) => {
            Err(ForwardedLeaseError::Other(api::Error::Stopped.message().to_owned()))
        }
        Err(_) => Err(ForwardedLeaseError::NotCaughtUp),
    }
}

fn lease_info(id: LeaseId, lease: LeaseInfo) -> Vec<u8> {
    let response = pb::LeaseTimeToLiveResponse {
        header: Some(pb::ResponseHeader::default()),
        id: id.0,
        ttl: lease.ttl,
        granted_ttl: lease.granted_ttl,
        keys: lease.keys,
    };
    leasepb::LeaseInternalResponse { lease_time_to_live_response: Some(response) }.encode_to_vec()
}

fn lease_response(result: Result<Vec<u8>, ForwardedLeaseError>) -> PeerResponse {
    match result {
        Ok(bytes) => plain(StatusCode::OK, PROTOBUF, bytes),
        Err(ForwardedLeaseError::NotFound) => error(StatusCode::NOT_FOUND, LEASE_NOT_FOUND),
        Err(ForwardedLeaseError::NotCaughtUp) => error(StatusCode::REQUEST_TIMEOUT, NOT_CAUGHT_UP),
        Err(ForwardedLeaseError::NotPrimary) => error(StatusCode::BAD_REQUEST, NOT_PRIMARY),
        // The lessor lost leadership during the lookup.
        Err(ForwardedLeaseError::Demoted) => error(StatusCode::INTERNAL_SERVER_ERROR, NOT_PRIMARY),
        Err(ForwardedLeaseError::Other(err)) => error(StatusCode::BAD_REQUEST, &err),
    }
}

/// Parses a decimal number like Go's `strconv.ParseUint(text, 10, 64)`.
fn parse_decimal(text: &str) -> Option<u64> {
    let is_digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if is_digits { text.parse().ok() } else { None }
}

// ---- JSON ----

fn strings_json(texts: &[String]) -> String {
    let quoted: Vec<String> = texts.iter().map(|text| gocompat::json_string(text)).collect();
    format!("[{}]", quoted.join(","))
}

fn member_json(member: &MemberInfo) -> String {
    let mut text =
        format!(r#"{{"id":{},"peerURLs":{}"#, member.id, strings_json(&member.peer_urls));

    if member.is_learner {
        text += r#","isLearner":true"#;
    }
    if !member.name.is_empty() {
        text += &format!(r#","name":{}"#, gocompat::json_string(&member.name));
    }
    if !member.client_urls.is_empty() {
        text += &format!(r#","clientURLs":{}"#, strings_json(&member.client_urls));
    }

    text + "}"
}

pub(crate) fn members_json(members: &[MemberInfo]) -> String {
    let members: Vec<String> = members.iter().map(member_json).collect();
    format!("[{}]\n", members.join(","))
}

/// Parses a JSON member list. Returns `None` if it is invalid.
pub(crate) fn parse_members(body: &[u8]) -> Option<Vec<MemberInfo>> {
    match serde_json::from_slice(body).ok()? {
        Value::Null => Some(Vec::new()),
        Value::Array(members) => members.iter().map(parse_member).collect(),
        _ => None,
    }
}

fn parse_member(json: &Value) -> Option<MemberInfo> {
    let member = json.as_object()?;
    Some(MemberInfo {
        id: MemberId(member.get("id").map_or(Some(0), Value::as_u64)?),
        peer_urls: parse_strings(member.get("peerURLs"))?,
        is_learner: member.get("isLearner").map_or(Some(false), Value::as_bool)?,
        name: member.get("name").map_or(Some(""), Value::as_str)?.to_owned(),
        client_urls: parse_strings(member.get("clientURLs"))?,
    })
}

fn parse_strings(json: Option<&Value>) -> Option<Vec<String>> {
    match json {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(list) => {
            list.as_array()?.iter().map(|text| text.as_str().map(str::to_owned)).collect()
        }
    }
}

/// Encodes a HashKV request as JSON. As in Go, a zero revision is omitted.
pub(crate) fn hash_kv_request(revision: Revision) -> String {
    if revision == Revision(0) { "{}".to_owned() } else { format!(r#"{{"revision":{revision}}}"#) }
}

pub(crate) fn parse_hash_kv_request(body: &[u8]) -> Option<Revision> {
    let json: Value = serde_json::from_slice(body).ok()?;
    integer(json.as_object()?.get("revision")).map(Revision)
}

fn integer(json: Option<&Value>) -> Option<i64> {
    json.map_or(Some(0), Value::as_i64)
}

pub(crate) fn hash_kv_json(hash: &HashKv) -> String {
    let fields = [
        ("hash", i64::from(hash.hash)),
        ("compact_revision", hash.compact_revision.0),
        ("hash_revision", hash.hash_revision.0),
    ];

    let rest: String = fields
        .iter()
        .filter(|(_, n)| *n != 0)
        .map(|(name, n)| format!(r#","{name}":{n}"#))
        .collect();
    format!(r#"{{"header":{}{rest}}}"#, hash_kv_request(hash.revision))
}

pub(crate) fn parse_hash_kv(body: &[u8]) -> Option<HashKv> {
    let json: Value = serde_json::from_slice(body).ok()?;
    let fields = json.as_object()?;
    let revision = fields.get("header").and_then(|header| header.get("revision"));

    Some(HashKv {
        revision: Revision(integer(revision)?),
        hash: u32::try_from(integer(fields.get("hash"))?).ok()?,
        compact_revision: Revision(integer(fields.get("compact_revision"))?),
        hash_revision: Revision(integer(fields.get("hash_revision"))?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_list_json_matches_go() {
        let members = [
            MemberInfo {
                id: MemberId(u64::MAX),
                peer_urls: vec!["http://a:1".into(), "http://b:1".into()],
                name: "m<1>".into(),
                client_urls: vec!["http://c:1".into()],
                is_learner: false,
            },
            MemberInfo {
                id: MemberId(2),
                peer_urls: vec!["http://d:1".into()],
                is_learner: true,
                ..MemberInfo::default()
            },
        ];

        let text = members_json(&members);
        assert_eq!(
            text,
            concat!(
                r#"[{"id":18446744073709551615,"peerURLs":["http://a:1","http://b:1"],"name":"m\u003c1\u003e","#,
                r#""clientURLs":["http://c:1"]},{"id":2,"peerURLs":["http://d:1"],"isLearner":true}]"#,
                "\n"
            )
        );
        assert_eq!(parse_members(text.as_bytes()), Some(members.to_vec()));

        assert_eq!(parse_members(b"null"), Some(vec![]));
        let nulls = br#"[{"id":1,"peerURLs":null}]"#;
        assert_eq!(
            parse_members(nulls),
            Some(vec![MemberInfo { id: MemberId(1), ..MemberInfo::default() }])
        );

        for bad in
            ["", "{}", "[1]", r#"[{"id":"1"}]"#, r#"[{"id":-1}]"#, r#"[{"id":1,"peerURLs":"x"}]"#]
        {
            assert_eq!(parse_members(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn hash_kv_json_matches_go() {
        let hash = HashKv {
            revision: Revision(9),
            hash: 3_868_138_104,
            compact_revision: Revision(-1),
            hash_revision: Revision(9),
        };
        let text = r#"{"header":{"revision":9},"hash":3868138104,"compact_revision":-1,"hash_revision":9}"#;

        assert_eq!(hash_kv_json(&hash), text);
        assert_eq!(parse_hash_kv(text.as_bytes()), Some(hash));

        assert_eq!(hash_kv_json(&HashKv::default()), r#"{"header":{}}"#);
        assert_eq!(parse_hash_kv(br#"{"header":{}}"#), Some(HashKv::default()));
        assert_eq!(parse_hash_kv(b"{\"hash\":4294967296}"), None);

        assert_eq!(parse_hash_kv_request(b"{\"revision\":9}"), Some(Revision(9)));
        assert_eq!(parse_hash_kv_request(b"{}"), Some(Revision(0)));
        assert_eq!(parse_hash_kv_request(b""), None);
        assert_eq!(parse_hash_kv_request(b"{\"revision\":\"9\"}"), None);
    }
}
