//! Sends each raft message as a separate `POST /raft`. This is the fallback while no stream is
//! connected (rafthttp's `pipeline.go`).

use crate::check::{
    CLUSTER_ID_MISMATCH, INCOMPATIBLE_VERSION, MISMATCH_MEMBER, REMOVED_MEMBER, from_member,
};
use crate::http::{HttpClient, OutgoingBody, RESPONSE_MAX, read_body};
use crate::link::Link;
use crate::url::Url;
use api::raft::{Message, MessageType};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

/// Maximum number of messages waiting for a pipeline connection (Go etcd's `pipelineBufSize`).
/// Further messages are dropped and reported.
pub(crate) const QUEUE: usize = 64;
/// Maximum number of concurrent pipeline requests per peer (Go etcd's `connPerPipeline`).
const CONNECTIONS: usize = 4;
/// Timeout for the response to a POST. Go etcd has none, so a proposal sent to a member without a
/// leader can occupy a connection indefinitely.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The error of a POST to a peer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PostError {
    /// The peer responded that this member was removed from the cluster.
    Removed,
    Other(String),
}

impl std::fmt::Display for PostError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PostError::Removed => {
                f.write_str("the member has been permanently removed from the cluster")
            }
            PostError::Other(err) => f.write_str(err),
        }
    }
}

impl From<String> for PostError {
    fn from(err: String) -> Self {
        PostError::Other(err)
    }
}

/// Returns the worker futures of a pipeline, which run until they are aborted.
pub(crate) fn start(
    link: &Arc<Link>,
    queue: mpsc::Receiver<Message>,
) -> Vec<impl Future<Output = ()> + use<>> {
    let queue = Arc::new(Mutex::new(queue));
    (0..CONNECTIONS).map(|_| run_worker(link.clone(), queue.clone())).collect()
}

async fn run_worker(link: Arc<Link>, queue: Arc<Mutex<mpsc::Receiver<Message>>>) {
    let mut client = HttpClient::new(link.shared.dialer.clone(), None, None);
    loop {
        let Some(message) = queue.lock().await.recv().await else { return };

        let url = link.picker.pick();
        match post(&link, &mut client, &url, &message).await {
            Ok(bytes) => on_sent(&link, &message, bytes),
            Err(err) => on_failure(&link, &url, &message, &err),
        }
    }
}

fn on_sent(link: &Link, message: &Message, bytes: usize) {
    link.activate();
    link.meter.sent_bytes.add(bytes);
    if message.kind == MessageType::MsgSnap {
        link.shared.local.report_snapshot(message.to, true);
    }
}

fn on_failure(link: &Link, url: &Url, message: &Message, err: &PostError) {
    link.picker.unreachable(url);
    if *err == PostError::Removed {
        link.shared.on_removed();
    }

    link.deactivate("write", "pipeline", err);
    link.meter.sent_failures.inc();

    link.shared.local.report_unreachable(message.to);
    if message.kind == MessageType::MsgSnap {
        link.shared.local.report_snapshot(message.to, false);
    }
}

/// Posts `message` to `url` and returns the number of bytes sent.
async fn post(
    link: &Link,
    client: &mut HttpClient,
    url: &Url,
    message: &Message,
) -> Result<usize, PostError> {
    let body = Bytes::from(message.encode());
    let len = body.len();
    let request = request(link, "/raft", "application/protobuf", OutgoingBody::full(body));

    let exchange = async {
        let response = client.send(url, request).await.map_err(|e| e.to_string())?;
        check_post_response(link, url, response).await
    };
    match timeout(RESPONSE_TIMEOUT, exchange).await {
        Ok(result) => result.map(|()| len),
        Err(_) => {
            client.close();
            Err(PostError::Other(format!(
                "no response from peer within {} s",
                RESPONSE_TIMEOUT.as_secs()
            )))
        }
    }
}

/// Builds a POST request with the headers that identify this member.
pub(crate) fn request(
    link: &Link,
    path: &'static str,
    content_type: &'static str,
    body: OutgoingBody,
) -> Request<OutgoingBody> {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(path);
    request.headers_mut().extend(link.shared.identity_headers.clone());
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    request
}

/// Converts the response to a POST into a result (rafthttp's `checkPostResponse`).
pub(crate) async fn check_post_response(
    link: &Link,
    url: &Url,
    response: Response<Incoming>,
) -> Result<(), PostError> {
    let (head, body) = response.into_parts();
    let body = read_body(body, RESPONSE_MAX).await.map_err(|e| e.to_string())?;
    let text = String::from_utf8_lossy(&body);

    // Only the text shows a removal, because proxies send 403 too, and so does a different member
    // that now listens at the peer's address.
    if head.status == StatusCode::FORBIDDEN && text.contains(REMOVED_MEMBER) {
        return Err(PostError::Removed);
    }
    from_member(head.status, &head.headers)?;

    match head.status {
        StatusCode::NO_CONTENT => Ok(()),
        StatusCode::FORBIDDEN if text.contains(MISMATCH_MEMBER) => {
            Err(PostError::Other(MISMATCH_MEMBER.to_owned()))
        }
        StatusCode::PRECONDITION_FAILED => Err(PostError::Other(precondition_error(link, &body))),
        other => {
            Err(PostError::Other(format!("unexpected http status {other} while posting to {url}")))
        }
    }
}

/// Returns the error message for a 412 response, and logs a version or cluster ID mismatch.
pub(crate) fn precondition_error(link: &Link, body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let text = text.trim_end_matches('\n');
    let is_mismatch = text == INCOMPATIBLE_VERSION || text == CLUSTER_ID_MISMATCH;
    if !is_mismatch {
        return format!("unhandled error {text:?} when precondition failed");
    }

    link.log_mismatch(text);
    text.to_owned()
}
