//! Stream readers, which dial a peer and receive the raft messages that it writes (rafthttp's
//! `streamReader`).
//!
//! ```text
//!      ┌────────────── at most ten dials a second ───────────────┐
//!      ▼                                                         │
//!    dial ─ 200 ─► decode until an error or the end ─────────────┤
//!      ├─ a member's 410 ─► this member was removed: fatal ──────┤
//!      └─ anything else ─► next URL ─────────────────────────────┘
//! ```

use crate::check::{from_member, hex, supports_streams};
use crate::codec::{AppDecoder, CodecError, Frame, MessageDecoder};
use crate::error::format_error;
use crate::http::{HttpClient, OutgoingBody, RESPONSE_MAX, next_chunk, read_body};
use crate::link::Link;
use crate::pipeline::precondition_error;
use crate::stream::Kind;
use crate::url::Url;
use api::raft::Message;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between dial attempts (Go etcd's `DialRetryFrequency`).
const DIAL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an append may wait for the member's memory. A peer closes a stream that it cannot write
/// to for 5 s.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The reason why a stream could not be opened.
enum DialError {
    /// The peer's version does not support this stream type. This does not mark the peer as
    /// inactive.
    Unsupported,
    Failed(String),
}

impl From<String> for DialError {
    fn from(err: String) -> Self {
        DialError::Failed(err)
    }
}

/// Reads one stream from the peer, reconnecting until the task is aborted.
pub(crate) async fn run(link: Arc<Link>, kind: Kind) {
    loop {
        let begin = Instant::now();
        match dial(&link, kind).await {
            Ok(body) => serve(&link, kind, body).await,
            Err(DialError::Unsupported) => {}
            Err(DialError::Failed(err)) => {
                link.deactivate("dial", kind.name(), err);
                link.on_dial_failed();
            }
        }

        tokio::time::sleep_until(begin + DIAL_INTERVAL).await;
    }
}

async fn serve(link: &Link, kind: Kind, body: Incoming) {
    link.on_stream_opened();

    let remote_peer_id = hex(link.id);
    let stream_reader_type = kind.name();
    let local_member_id = link.shared.local_id();
    tracing::info!(
        stream_reader_type,
        local_member_id,
        remote_peer_id,
        "established TCP streaming connection with remote peer"
    );

    let result = read(link, kind, body).await;
    // Valid messages may have preceded an invalid one.
    link.shared.local.flush_received();
    link.on_stream_closed();

    let error = result.as_ref().err().map_or("EOF", String::as_str);
    tracing::warn!(
        stream_reader_type,
        local_member_id,
        remote_peer_id,
        error,
        "lost TCP streaming connection with remote peer"
    );

    if let Err(err) = result {
        link.deactivate("read", kind.name(), err);
    }
}

// Dialing

async fn dial(link: &Link, kind: Kind) -> Result<Incoming, DialError> {
    let url = link.picker.pick();
    let result = exchange(link, kind, &url).await;
    if result.is_err() {
        link.picker.unreachable(&url);
    }
    result
}

async fn exchange(link: &Link, kind: Kind, url: &Url) -> Result<Incoming, DialError> {
    let mut client = HttpClient::with_timeouts(link.shared.dialer.clone(), link.shared.timeouts);
    let response = client.send(url, request(link, kind)?).await.map_err(|e| e.to_string())?;
    from_member(response.status(), response.headers())?;

    match supports_streams(response.headers()) {
        Some(true) => {}
        Some(false) => return Err(DialError::Unsupported),
        None => {
            return Err(DialError::Failed(
                "peer sent an invalid X-Server-Version header".to_owned(),
            ));
        }
    }

    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        _ => Err(handle_error_response(link, response).await.into()),
    }
}

fn request(link: &Link, kind: Kind) -> Result<Request<OutgoingBody>, String> {
    let path = format!("{}/{:x}", kind.path(), link.shared.identity.member);
    let mut request = Request::new(OutgoingBody::empty());
    *request.uri_mut() = Uri::try_from(path).map_err(|e| e.to_string())?;

    request.headers_mut().extend(link.shared.identity_headers.clone());
    let to = HeaderValue::from_str(&hex(link.id)).map_err(|e| e.to_string())?;
    request.headers_mut().insert(super::check::RAFT_TO, to);
    Ok(request)
}

async fn handle_error_response(link: &Link, response: Response<Incoming>) -> String {
    match response.status() {
        StatusCode::GONE => {
            link.shared.on_removed();
            "the member has been permanently removed from the cluster".to_owned()
        }
        StatusCode::NOT_FOUND => {
            format!(
                "peer {} failed to find local node {:x}",
                hex(link.id),
                link.shared.identity.member
            )
        }
        StatusCode::PRECONDITION_FAILED => {
            match read_body(response.into_body(), RESPONSE_MAX).await {
                Ok(body) => precondition_error(link, &body),
                Err(err) => err.to_string(),
            }
        }
        other => format!("unhandled http status {}", other.as_u16()),
    }
}

// Reading

enum Decoder {
    App(AppDecoder),
    Message(MessageDecoder),
}

impl Decoder {
    fn new(link: &Link, kind: Kind) -> Decoder {
        match kind {
            Kind::App => Decoder::App(AppDecoder::new(link.shared.identity.member, link.id)),
            Kind::Message => Decoder::Message(MessageDecoder::stream()),
        }
    }

    fn push(&mut self, chunk: Bytes) {
        match self {
            Decoder::App(decoder) => decoder.push(chunk),
            Decoder::Message(decoder) => decoder.push(chunk),
        }
    }

    fn next(&mut self) -> Result<Option<Frame>, CodecError> {
        match self {
            Decoder::App(decoder) => decoder.next(),
            Decoder::Message(decoder) => decoder.next(),
        }
    }
}

/// Decodes and delivers messages. Returns `Ok` when the peer ends the stream.
async fn read(link: &Link, kind: Kind, mut body: Incoming) -> Result<(), String> {
    let mut decoder = Decoder::new(link, kind);
    let mut transfer = link.shared.bulk.begin();
    let mut pause_end = None;

    while let Some(data) = next_chunk(&mut body).await {
        let data = data.map_err(|e| format_error(&e))?;
        link.meter.received_bytes.add(data.len());
        // Incoming data shows that the peer is active, even if a POST to it failed in the meantime.
        link.activate();

        let mut unfinished_bytes = data.len();
        decoder.push(data);
        while let Some(frame) = decoder.next().map_err(|e| e.to_string())? {
            // Raft judges whether a complete message is progress.
            transfer.restart();
            unfinished_bytes = 0;

            failpoint::point!("raftDropHeartbeat", |_v| continue);
            if let Frame::Message(message) = frame {
                if kind == Kind::App && !message.entries.is_empty() {
                    wait_for_room(link, &mut pause_end).await;
                }
                deliver(link, message);
            }
        }
        transfer.add(unfinished_bytes);

        let has_decoded_frame = unfinished_bytes == 0;
        if has_decoded_frame {
            link.shared.local.flush_received();
        }
    }
    Ok(())
}

/// Waits until the member has memory for an append. After `pause_end`, appends no longer wait
/// until it has had some again.
async fn wait_for_room(link: &Link, pause_end: &mut Option<Instant>) {
    while !link.shared.local.has_room_for_append() {
        if Instant::now() >= *pause_end.get_or_insert_with(|| Instant::now() + PAUSE_MAX) {
            return;
        }
        link.shared.local.flush_received();
        tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
    }
    *pause_end = None;
}

fn deliver(link: &Link, message: Message) {
    let kind = message.kind;
    let from = message.from;

    if let Err(err) = link.shared.admit(&message) {
        tracing::warn!(message_type = ?kind, from = %hex(from), error = err, "failed to process Raft message");
        return;
    }

    let is_delivered = link.shared.local.receive(message);
    if !is_delivered {
        link.meter.received_failures.inc();
        tracing::debug!(
            message_type = ?kind,
            from = %hex(from),
            "dropped Raft message since receiving buffer is full (overloaded network)"
        );
    }
}
