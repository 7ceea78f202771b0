//! Handlers for incoming raft messages, database snapshots and stream requests (rafthttp's
//! `pipelineHandler`, `snapshotHandler` and `streamHandler`).

use crate::bulk::BulkTransfer;
use crate::check::{CLUSTER_ID, RAFT_TO, SERVER_VERSION, hex, parse_hex};
use crate::codec::{Frame, MESSAGE_MAX, MessageDecoder};
use crate::error::format_error;
use crate::http::next_chunk;
use crate::local::DbSnapshotSink;
use crate::meters::Meter;
use crate::serve::{
    AbortConnection, Body, BodyError, PeerResponse, RequestHandler, empty, error, not_allowed,
    plain,
};
use crate::stream::{Kind, Outgoing};
use api::raft::{Message, MessageType, SnapshotMetadata};
use api::{ClusterId, MemberId};
use bytes::Bytes;
use http::header::{CONNECTION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of database snapshots received concurrently. Further ones are rejected, and their
/// senders retry.
pub(crate) const DB_SNAPSHOTS_MAX: usize = 4;
/// Maximum number of database snapshot chunks queued for the disk before the sender has to wait.
const QUEUED_CHUNKS: usize = 16;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The peer ID under which metrics of unidentified senders are recorded.
const UNKNOWN: u64 = 0;

impl RequestHandler {
    // ---- POST /raft ----

    pub(crate) async fn message(
        &mut self,
        request: Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        if request.method() != Method::POST {
            return Ok(not_allowed(Some("POST")));
        }
        if let Some(rejection) = self.check(request.headers())? {
            return Ok(self.with_cluster_id(rejection));
        }
        self.add_remote_from_request(request.headers())?;

        let message = match self.read_message(request.into_body()).await {
            Ok(message) => message,
            Err(err) => {
                self.shared.meters.for_peer(MemberId(UNKNOWN)).received_failures.inc();
                return Ok(self.with_cluster_id(error(StatusCode::BAD_REQUEST, err)));
            }
        };

        let response = match self.process(message).await {
            Ok(()) => empty(StatusCode::NO_CONTENT),
            Err(ProcessError::Forbidden(response)) => response,
            Err(ProcessError::Failed(_)) => with_connection_close(error(
                StatusCode::INTERNAL_SERVER_ERROR,
                "error processing raft message",
            )),
        };
        Ok(self.with_cluster_id(response))
    }

    async fn read_message(&mut self, body: Incoming) -> Result<Message, &'static str> {
        let max = usize::try_from(MESSAGE_MAX).unwrap_or(usize::MAX);
        let body = self.read(body, max).await.map_err(|err| {
            if let BodyError::Truncated(error) = err {
                tracing::warn!(
                    local_member_id = self.shared.local_id(),
                    error,
                    "failed to read Raft message"
                );
            }
            "error reading raft message"
        })?;

        let len = body.len();
        let message = Message::decode(body).map_err(|e| {
            tracing::warn!(local_member_id = self.shared.local_id(), error = %e, "failed to unmarshal Raft message");
            "error unmarshalling raft message"
        })?;

        self.shared.meters.for_peer(message.from).received_bytes.add(len);
        Ok(message)
    }

    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        if let Err(err) = self.shared.admit(&message) {
            let text = format!(r#"{{"message":"{err}"}}"#);
            return Err(ProcessError::Forbidden(plain(StatusCode::FORBIDDEN, JSON, text)));
        }

        let result = self.shared.local.process(message).await;
        let result = result.unwrap_or_else(|_| Err(api::Error::Stopped.message().to_owned()));
        result.map_err(|error| {
            tracing::warn!(
                local_member_id = self.shared.local_id(),
                error,
                "failed to process Raft message"
            );
            ProcessError::Failed(error)
        })
    }

    // ---- POST /raft/snapshot ----

    pub(crate) async fn snapshot(
        &mut self,
        request: Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        if request.method() != Method::POST {
            self.shared.meters.for_peer(MemberId(UNKNOWN)).snapshot_receive_failures.inc();
            return Ok(not_allowed(Some("POST")));
        }
        if let Some(rejection) = self.check(request.headers())? {
            self.shared.meters.for_peer(MemberId(UNKNOWN)).snapshot_receive_failures.inc();
            return Ok(self.with_cluster_id(rejection));
        }
        self.add_remote_from_request(request.headers())?;

        let response = self.receive_snapshot(request.into_body()).await;
        Ok(self.with_cluster_id(response))
    }

    async fn receive_snapshot(&mut self, mut body: Incoming) -> PeerResponse {
        let begin = Instant::now();
        let (message, rest) = match read_snapshot_message(&mut body).await {
            Ok(head) => head,
            Err(err) => {
                tracing::warn!(
                    local_member_id = self.shared.local_id(),
                    error = err,
                    "failed to decode Raft message"
                );
                let unknown = self.shared.meters.for_peer(MemberId(UNKNOWN));
                unknown.received_failures.inc();
                unknown.snapshot_receive_failures.inc();
                return error(
                    StatusCode::BAD_REQUEST,
                    &format!("failed to decode raft message ({err})"),
                );
            }
        };

        let meter = self.shared.meters.for_peer(message.from);
        let result = self.save_and_process(message, rest, body, &meter).await;
        match result {
            Ok(()) => {
                meter.snapshot_received.inc();
                meter.snapshot_receive_time.observe_seconds(begin.elapsed());
                empty(StatusCode::NO_CONTENT)
            }
            Err(response) => {
                meter.snapshot_receive_failures.inc();
                response
            }
        }
    }

    /// Stores the database snapshot, then passes its MsgSnap to raft.
    async fn save_and_process(
        &mut self,
        message: Message,
        rest: Bytes,
        body: Incoming,
        meter: &Arc<Meter>,
    ) -> Result<(), PeerResponse> {
        if message.kind != MessageType::MsgSnap {
            return Err(error(StatusCode::BAD_REQUEST, "wrong raft message type"));
        }
        let Some(index) = message.snapshot.as_ref().map(|s| s.metadata.index) else {
            // Go etcd's handler panics in this case.
            return Err(error(
                StatusCode::BAD_REQUEST,
                "failed to decode raft message (no snapshot)",
            ));
        };

        let _receiving = InflightGuard::begin(meter);
        let from = hex(message.from);
        let local_member_id = self.shared.local_id();
        let started = Instant::now();
        let message_bytes = message.encode().len() as u64;
        tracing::info!(
            local_member_id,
            remote_snapshot_sender_id = from,
            incoming_snapshot_index = index.0,
            incoming_snapshot_message_size_bytes = message_bytes,
            incoming_snapshot_message_size = gocompat::format_bytes(message_bytes),
            "receiving database snapshot"
        );

        let (message, bytes) = self.save(message, rest, body, meter).await.map_err(|err| {
            tracing::warn!(
                local_member_id,
                remote_snapshot_sender_id = from,
                incoming_snapshot_index = index.0,
                error = err,
                "failed to save incoming database snapshot"
            );
            error(StatusCode::INTERNAL_SERVER_ERROR, &format!("failed to save KV snapshot ({err})"))
        })?;
        tracing::info!(
            local_member_id,
            remote_snapshot_sender_id = from,
            incoming_snapshot_index = index.0,
            incoming_snapshot_size_bytes = bytes,
            incoming_snapshot_size = gocompat::format_bytes(bytes),
            download_took = gocompat::format_duration(started.elapsed()),
            "received and saved database snapshot"
        );

        self.process(message).await.map_err(|err| match err {
            ProcessError::Forbidden(response) => response,
            ProcessError::Failed(err) => error(
                StatusCode::INTERNAL_SERVER_ERROR,
                &format!("failed to process raft message ({err})"),
            ),
        })
    }

    /// Streams the database snapshot from the network to a blocking thread that stores it. Returns
    /// the message for raft, and the database's size in bytes.
    async fn save(
        &mut self,
        mut message: Message,
        rest: Bytes,
        body: Incoming,
        meter: &Meter,
    ) -> Result<(Message, u64), String> {
        let permits = self.shared.snapshot_permits.clone();
        let permit =
            permits.try_acquire_owned().map_err(|_| "too many concurrent incoming snapshots")?;

        // The transfer can take minutes, so protect the connection from being evicted as idle.
        self.mark_busy();

        let (chunks, receiver) = mpsc::channel(QUEUED_CHUNKS);
        let local = self.shared.local.clone();
        let transfer = self.shared.bulk.begin();
        let storing = tokio::task::spawn_blocking(move || {
            let sink = local.receive_db_snapshot(&message).map_err(|e| e.to_string())?;
            let snapshot = message.snapshot.as_mut().expect("the caller has checked the message");
            store(sink, receiver, transfer, &mut snapshot.metadata)?;

            drop(permit);
            Ok(message)
        });

        let forwarded = forward(rest, body, &chunks, meter).await;
        // Closing the channel tells the sink to discard a transfer that did not reach its end.
        drop(chunks);
        if forwarded.is_ok() {
            self.start_responding();
        }

        let stored = storing.await.unwrap_or_else(|e| Err(e.to_string()));
        match forwarded {
            Err(ForwardError::Body(err)) => Err(err),
            Err(ForwardError::Sink) => {
                stored?;
                Err("the snapshot writer stopped before the transfer finished".to_owned())
            }
            Ok(bytes) => stored.map(|message| (message, bytes)),
        }
    }

    // ---- GET /raft/stream ----

    pub(crate) fn stream(
        &self,
        request: &Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        if request.method() != Method::GET {
            return Ok(not_allowed(Some("GET")));
        }

        let mut response = match self.check(request.headers())? {
            Some(_) if self.is_go_member_of_old_cluster(request.headers()) => {
                error(StatusCode::GONE, "removed member")
            }
            Some(rejection) => rejection,
            None => self.attach_stream(request.uri().path(), request.headers())?,
        };

        let version = HeaderValue::from_static(api::version::SERVER);
        response.headers_mut().insert(SERVER_VERSION, version);
        Ok(self.with_cluster_id(response))
    }

    /// Returns whether the sender runs Go etcd in the cluster from which this member was recovered.
    /// It must exit, as it does after `--force-new-cluster`. An oxetcd member finds the recovery in
    /// this member's status instead, and keeps running so that it can be told to join.
    fn is_go_member_of_old_cluster(&self, headers: &HeaderMap) -> bool {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let is_go = header(USER_AGENT).is_some_and(|agent| agent.starts_with("Go-http-client/"));
        let cluster = header(CLUSTER_ID).and_then(parse_hex).map(ClusterId);

        is_go && cluster.is_some_and(|cluster| self.shared.local.is_recovered_from(cluster))
    }

    fn attach_stream(
        &self,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<PeerResponse, AbortConnection> {
        let (prefix, from) = path.rsplit_once('/').unwrap_or_default();
        let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.path() == prefix) else {
            return Ok(error(StatusCode::NOT_FOUND, "invalid path"));
        };
        let Some(from) = parse_hex(from) else {
            return Ok(error(StatusCode::NOT_FOUND, "invalid from"));
        };

        let rejected = |message: &str| {
            tracing::warn!(
                local_member_id = self.shared.local_id(),
                remote_peer_id_stream_handler = self.shared.local_id(),
                remote_peer_id_from = hex(from),
                cluster_id = hex(self.shared.identity.cluster),
                "{message}"
            );
        };

        if self.shared.local.is_removed(MemberId(from)) {
            rejected("rejected stream from remote peer because it was removed");
            return Ok(error(StatusCode::GONE, "removed member"));
        }

        let Some(peer) = self.shared.peer(MemberId(from)) else {
            self.add_stream_remote(MemberId(from), headers)?;
            rejected("failed to find remote peer in cluster");
            return Ok(error(StatusCode::NOT_FOUND, "error sender not found"));
        };

        let local_id = hex(self.shared.identity.member);
        if headers.get(RAFT_TO).is_none_or(|to| to.as_bytes() != local_id.as_bytes()) {
            rejected("ignored streaming request; ID mismatch");
            return Ok(error(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
        }

        let stream = Outgoing::attach(peer.link.clone(), kind, peer.writer(kind).clone());
        Ok(Response::new(Body::stream(stream)))
    }

    /// Registers the sender of a stream request as a remote, so that it gets replies although it is
    /// not in the member list yet. Its ID `from` comes from the request path.
    fn add_stream_remote(
        &self,
        from: MemberId,
        headers: &HeaderMap,
    ) -> Result<(), AbortConnection> {
        let mut headers = headers.clone();
        let from = HeaderValue::from_str(&hex(from)).map_err(|_| AbortConnection)?;
        headers.insert(super::check::SERVER_FROM, from);
        self.add_remote_from_request(&headers)
    }
}

enum ProcessError {
    Forbidden(PeerResponse),
    Failed(String),
}

fn with_connection_close(mut response: PeerResponse) -> PeerResponse {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Reads the raft message at the start of a snapshot body. Also returns the database bytes that
/// were read along with it.
async fn read_snapshot_message(body: &mut Incoming) -> Result<(Message, Bytes), String> {
    let mut decoder = MessageDecoder::snapshot();
    loop {
        match decoder.next().map_err(|e| e.to_string())? {
            Some(Frame::Message(message)) => return Ok((message, decoder.into_rest())),
            // The caller rejects this message, because it is not a MsgSnap.
            Some(Frame::LinkHeartbeat) => {
                let message = Message { kind: MessageType::MsgHeartbeat, ..Message::default() };
                return Ok((message, Bytes::new()));
            }
            None => {}
        }

        match next_chunk(body).await {
            Some(Ok(data)) => decoder.push(data),
            Some(Err(e)) => return Err(format_error(&e)),
            None if decoder.has_partial_message() => return Err("unexpected EOF".to_owned()),
            None => return Err("EOF".to_owned()),
        }
    }
}

/// The reason why a database snapshot did not reach its sink.
enum ForwardError {
    /// Reading the request body failed.
    Body(String),
    /// The sink stopped early. Its task returns the cause.
    Sink,
}

/// Sends the body's chunks to the sink, followed by `None` to mark the end. Returns the number of
/// bytes.
async fn forward(
    rest: Bytes,
    mut body: Incoming,
    chunks: &mpsc::Sender<Option<Bytes>>,
    meter: &Meter,
) -> Result<u64, ForwardError> {
    let mut bytes = 0;
    let mut chunk = rest;
    loop {
        bytes += chunk.len() as u64;
        meter.received_bytes.add(chunk.len());
        chunks.send(Some(chunk)).await.map_err(|_| ForwardError::Sink)?;

        chunk = match next_chunk(&mut body).await {
            Some(data) => data.map_err(|e| ForwardError::Body(format_error(&e)))?,
            None => break,
        };
    }

    chunks.send(None).await.map_err(|_| ForwardError::Sink)?;
    Ok(bytes)
}

/// Writes chunks to `sink` on a blocking thread until it receives `None`. If the channel closes
/// earlier, the transfer was truncated and is discarded.
fn store(
    mut sink: Box<dyn DbSnapshotSink>,
    mut receiver: mpsc::Receiver<Option<Bytes>>,
    mut transfer: BulkTransfer,
    metadata: &mut SnapshotMetadata,
) -> Result<(), String> {
    loop {
        match receiver.blocking_recv() {
            Some(Some(chunk)) => {
                if let Err(e) = sink.write(&chunk) {
                    sink.abandon();
                    return Err(e.to_string());
                }
                transfer.add(chunk.len());
            }
            Some(None) => return sink.finish(metadata).map_err(|e| e.to_string()),
            None => {
                sink.abandon();
                return Err("unexpected EOF".to_owned());
            }
        }
    }
}

/// A guard that counts an incoming database snapshot in the in-flight gauge.
struct InflightGuard(Arc<Meter>);

impl InflightGuard {
    fn begin(meter: &Arc<Meter>) -> InflightGuard {
        meter.snapshot_receiving.inc();
        InflightGuard(meter.clone())
    }
}

impl Drop for InflightGuard {
    fn drop(&mut self) {
        self.0.snapshot_receiving.dec();
    }
}
