//! Handlers for incoming raft messages, database snapshots and stream requests (rafthttp's `pipelineHandler`, `snapshotHandler` and `streamHandler`).

use super::check::{RAFT_TO, SERVER_VERSION, hex, parse_hex};
use super::codec::{Frame, MESSAGE_MAX, MessageDecoder};
use super::http::{chunk, text};
use super::local::ImageSink;
use super::metrics::Meter;
use super::serve::{Answer, Body, Cut, Unread, Visit, empty, error, not_allowed, plain};
use super::stream::{Kind, Outgoing};
use api::raft::{Message, MessageType};
use bytes::Bytes;
use http::header::CONNECTION;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of database snapshots received concurrently. Further ones are rejected, and their senders retry.
pub(crate) const IMAGES_MAX: usize = 4;
/// Maximum number of database snapshot chunks queued for the disk before the sender has to wait.
const PIECES: usize = 16;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The peer ID under which metrics of unidentified senders are recorded.
const UNKNOWN: u64 = 0;

impl Visit {
    // ---- POST /raft ----------------------------------------------------------------------------------------------

    pub(crate) async fn message(&mut self, request: Request<Incoming>) -> Result<Answer, Cut> {
        if request.method() != Method::POST {
            return Ok(not_allowed(Some("POST")));
        }
        if let Some(refused) = self.check(request.headers())? {
            return Ok(self.signed(refused));
        }
        self.remember(request.headers())?;
        let message = match self.decoded(request.into_body()).await {
            Ok(message) => message,
            Err(why) => {
                self.shared.meters.of(UNKNOWN).received_failures.up();
                return Ok(self.signed(error(StatusCode::BAD_REQUEST, why)));
            }
        };
        let answer = match self.process(message).await {
            Ok(()) => empty(StatusCode::NO_CONTENT),
            Err(Unprocessed::Forbidden(answer)) => answer,
            Err(Unprocessed::Failed(_)) => {
                closing(error(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message"))
            }
        };
        Ok(self.signed(answer))
    }

    async fn decoded(&mut self, body: Incoming) -> Result<Message, &'static str> {
        let max = usize::try_from(MESSAGE_MAX).unwrap_or(usize::MAX);
        let body = self.read(body, max).await.map_err(|why| {
            if let Unread::Cut(error) = why {
                tracing::warn!(local_member_id = self.shared.local_id(), error, "failed to read Raft message");
            }
            "error reading raft message"
        })?;
        let len = body.len();
        let message = Message::decode(body).map_err(|e| {
            tracing::warn!(local_member_id = self.shared.local_id(), error = %e, "failed to unmarshal Raft message");
            "error unmarshalling raft message"
        })?;
        self.shared.meters.of(message.from).received_bytes.add(len);
        Ok(message)
    }

    async fn process(&self, message: Message) -> Result<(), Unprocessed> {
        if let Err(why) = self.shared.admit(&message) {
            let text = format!(r#"{{"message":"{why}"}}"#);
            return Err(Unprocessed::Forbidden(plain(StatusCode::FORBIDDEN, JSON, text)));
        }
        let outcome = self.shared.local.process(message).await;
        let outcome = outcome.unwrap_or_else(|_| Err(api::Error::Stopped.message().to_owned()));
        outcome.map_err(|error| {
            tracing::warn!(local_member_id = self.shared.local_id(), error, "failed to process Raft message");
            Unprocessed::Failed(error)
        })
    }

    // ---- POST /raft/snapshot -------------------------------------------------------------------------------------

    pub(crate) async fn snapshot(&mut self, request: Request<Incoming>) -> Result<Answer, Cut> {
        if request.method() != Method::POST {
            self.shared.meters.of(UNKNOWN).snapshot_receive_failures.up();
            return Ok(not_allowed(Some("POST")));
        }
        if let Some(refused) = self.check(request.headers())? {
            self.shared.meters.of(UNKNOWN).snapshot_receive_failures.up();
            return Ok(self.signed(refused));
        }
        self.remember(request.headers())?;
        let answer = self.image(request.into_body()).await;
        Ok(self.signed(answer))
    }

    async fn image(&mut self, mut body: Incoming) -> Answer {
        let begin = Instant::now();
        let (message, rest) = match head(&mut body).await {
            Ok(head) => head,
            Err(why) => {
                tracing::warn!(local_member_id = self.shared.local_id(), error = why, "failed to decode Raft message");
                let unknown = self.shared.meters.of(UNKNOWN);
                unknown.received_failures.up();
                unknown.snapshot_receive_failures.up();
                return error(StatusCode::BAD_REQUEST, &format!("failed to decode raft message ({why})"));
            }
        };
        let meter = self.shared.meters.of(message.from);
        let outcome = self.stored(message, rest, body, &meter).await;
        match outcome {
            Ok(()) => {
                meter.snapshot_received.up();
                meter.snapshot_receive_time.observe(begin.elapsed());
                empty(StatusCode::NO_CONTENT)
            }
            Err(answer) => {
                meter.snapshot_receive_failures.up();
                answer
            }
        }
    }

    /// Stores the database snapshot, then passes its MsgSnap to raft.
    async fn stored(
        &mut self,
        message: Message,
        rest: Bytes,
        body: Incoming,
        meter: &Arc<Meter>,
    ) -> Result<(), Answer> {
        if message.kind != MessageType::MsgSnap {
            return Err(error(StatusCode::BAD_REQUEST, "wrong raft message type"));
        }
        let Some(index) = message.snapshot.as_ref().map(|s| s.metadata.index) else {
            // Go etcd's handler panics in this case.
            return Err(error(StatusCode::BAD_REQUEST, "failed to decode raft message (no snapshot)"));
        };
        let _receiving = Receiving::begin(meter);
        let (from, local_member_id, started) = (hex(message.from), self.shared.local_id(), Instant::now());
        let message_bytes = message.encode().len() as u64;
        tracing::info!(
            local_member_id,
            remote_snapshot_sender_id = from,
            incoming_snapshot_index = index,
            incoming_snapshot_message_size_bytes = message_bytes,
            incoming_snapshot_message_size = go::bytes_text(message_bytes),
            "receiving database snapshot"
        );
        let bytes = self.save(&message, rest, body, meter).await.map_err(|why| {
            tracing::warn!(
                local_member_id,
                remote_snapshot_sender_id = from,
                incoming_snapshot_index = index,
                error = why,
                "failed to save incoming database snapshot"
            );
            error(StatusCode::INTERNAL_SERVER_ERROR, &format!("failed to save KV snapshot ({why})"))
        })?;
        tracing::info!(
            local_member_id,
            remote_snapshot_sender_id = from,
            incoming_snapshot_index = index,
            incoming_snapshot_size_bytes = bytes,
            incoming_snapshot_size = go::bytes_text(bytes),
            download_took = go::format_duration(started.elapsed()),
            "received and saved database snapshot"
        );
        self.process(message).await.map_err(|why| match why {
            Unprocessed::Forbidden(answer) => answer,
            Unprocessed::Failed(why) => {
                error(StatusCode::INTERNAL_SERVER_ERROR, &format!("failed to process raft message ({why})"))
            }
        })
    }

    /// Streams the database snapshot from the network to a blocking thread that stores it. Returns its size in bytes.
    async fn save(&mut self, message: &Message, rest: Bytes, body: Incoming, meter: &Meter) -> Result<u64, String> {
        let slot = self.shared.images.clone().try_acquire_owned().map_err(|_| "too many concurrent incoming snapshots")?;
        // The transfer can take minutes, so protect the connection from being evicted as idle.
        self.begin_work();
        let (pieces, arriving) = mpsc::channel(PIECES);
        let (local, message) = (self.shared.local.clone(), message.clone());
        let storing = tokio::task::spawn_blocking(move || {
            let sink = local.receive_image(&message).map_err(|e| e.to_string())?;
            let outcome = store(sink, arriving);
            drop(slot);
            outcome
        });
        let fed = forward(rest, body, &pieces, meter).await;
        drop(pieces);
        if fed.is_ok() {
            self.begin_turn();
        }
        let stored = storing.await.unwrap_or_else(|e| Err(e.to_string()));
        match fed {
            Err(Unfed::Body(why)) => Err(why),
            Err(Unfed::Sink) => stored.and(Err("the snapshot writer stopped before the transfer finished".to_owned())),
            Ok(bytes) => stored.map(|()| bytes),
        }
    }

    // ---- GET /raft/stream ----------------------------------------------------------------------------------------

    pub(crate) fn stream(&self, request: &Request<Incoming>) -> Result<Answer, Cut> {
        if request.method() != Method::GET {
            return Ok(not_allowed(Some("GET")));
        }
        let mut answer = match self.check(request.headers())? {
            Some(refused) => refused,
            None => self.attached(request.uri().path(), request.headers())?,
        };
        answer.headers_mut().insert(SERVER_VERSION, HeaderValue::from_static(api::version::SERVER));
        Ok(self.signed(answer))
    }

    fn attached(&self, path: &str, headers: &HeaderMap) -> Result<Answer, Cut> {
        let (folder, from) = path.rsplit_once('/').unwrap_or_default();
        let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.path() == folder) else {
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
        if self.shared.local.removed(from) {
            rejected("rejected stream from remote peer because it was removed");
            return Ok(error(StatusCode::GONE, "removed member"));
        }
        let Some(peer) = self.shared.peer(from) else {
            self.remember_caller(from, headers)?;
            rejected("failed to find remote peer in cluster");
            return Ok(error(StatusCode::NOT_FOUND, "error sender not found"));
        };
        let own = hex(self.shared.identity.member);
        if headers.get(RAFT_TO).is_none_or(|to| to.as_bytes() != own.as_bytes()) {
            rejected("ignored streaming request; ID mismatch");
            return Ok(error(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
        }
        let stream = Outgoing::attach(peer.link.clone(), kind, peer.writer(kind).clone());
        Ok(Response::new(Body::stream(stream)))
    }

    /// Registers the sender of a stream request as a remote. Its ID `from` comes from the request path.
    fn remember_caller(&self, from: u64, headers: &HeaderMap) -> Result<(), Cut> {
        let mut headers = headers.clone();
        let from = HeaderValue::from_str(&hex(from)).map_err(|_| Cut)?;
        headers.insert(super::check::SERVER_FROM, from);
        self.remember(&headers)
    }
}

enum Unprocessed {
    Forbidden(Answer),
    Failed(String),
}

fn closing(mut answer: Answer) -> Answer {
    answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    answer
}

/// Reads the raft message at the start of a snapshot body. Also returns the database bytes that were read along with it.
async fn head(body: &mut Incoming) -> Result<(Message, Bytes), String> {
    let mut decoder = MessageDecoder::snapshot();
    loop {
        match decoder.next().map_err(|e| e.to_string())? {
            Some(Frame::Message(message)) => return Ok((message, decoder.into_rest())),
            // The caller rejects this message, because it is not a MsgSnap.
            Some(Frame::LinkHeartbeat) => {
                return Ok((Message { kind: MessageType::MsgHeartbeat, ..Message::default() }, Bytes::new()));
            }
            None => {}
        }
        match chunk(body).await {
            Some(Ok(data)) => decoder.push(data),
            Some(Err(e)) => return Err(text(&e)),
            None if decoder.is_within() => return Err("unexpected EOF".to_owned()),
            None => return Err("EOF".to_owned()),
        }
    }
}

/// The reason why a database snapshot did not reach its sink.
enum Unfed {
    /// Reading the request body failed.
    Body(String),
    /// The sink stopped early. Its task returns the cause.
    Sink,
}

/// Sends the body's chunks to the sink, followed by `None` to mark the end. Returns the number of bytes.
async fn forward(
    rest: Bytes,
    mut body: Incoming,
    pieces: &mpsc::Sender<Option<Bytes>>,
    meter: &Meter,
) -> Result<u64, Unfed> {
    let mut bytes = 0;
    let mut piece = rest;
    loop {
        bytes += piece.len() as u64;
        meter.received_bytes.add(piece.len());
        pieces.send(Some(piece)).await.map_err(|_| Unfed::Sink)?;
        piece = match chunk(&mut body).await {
            Some(data) => data.map_err(|e| Unfed::Body(text(&e)))?,
            None => break,
        };
    }
    pieces.send(None).await.map_err(|_| Unfed::Sink)?;
    Ok(bytes)
}

/// Writes chunks to `sink` on a blocking thread until it receives `None`. If the channel closes earlier, the transfer was truncated and is discarded.
fn store(mut sink: Box<dyn ImageSink>, mut arriving: mpsc::Receiver<Option<Bytes>>) -> Result<(), String> {
    loop {
        match arriving.blocking_recv() {
            Some(Some(piece)) => {
                if let Err(e) = sink.write(&piece) {
                    sink.abandon();
                    return Err(e.to_string());
                }
            }
            Some(None) => return sink.finish().map_err(|e| e.to_string()),
            None => {
                sink.abandon();
                return Err("unexpected EOF".to_owned());
            }
        }
    }
}

/// A guard that counts an incoming database snapshot in the in-flight gauge.
struct Receiving(Arc<Meter>);

impl Receiving {
    fn begin(meter: &Arc<Meter>) -> Receiving {
        meter.snapshot_receiving.up();
        Receiving(meter.clone())
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        self.0.snapshot_receiving.down();
    }
}
