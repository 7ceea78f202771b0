//! Serves the gateway over a websocket, for browsers that cannot stream request bodies. Each client
//! message is a part of the request body, and each response line is sent as a text message. Errors
//! are also sent as messages, because there is no HTTP status.
//!
//! tungstenite provides only the framing. Its `handshake` feature would add a crate to the build,
//! and rejects the lists in `Upgrade` and `Sec-WebSocket-Version` that Go etcd accepts.

use super::error::error_line;
use super::{GatewayRequest, Source};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::SinkExt as _;
use grpc::handler::{Body, ConnectionInfo, ServerState};
use grpc::memory::{Purpose, Reservation, with_reservation};
use grpc::{MemberApi, Owner};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use sha1::{Digest as _, Sha1};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error as SocketError, Message};
use tonic::Status;

/// The GUID used to compute `Sec-WebSocket-Accept` (RFC 6455, section 1.3).
const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Length in bytes of a decoded `Sec-WebSocket-Key` (RFC 6455, section 4.2.1).
const KEY_LEN: usize = 16;
/// Number of websocket messages buffered in each direction.
const CHANNEL_CAPACITY: usize = 4;

/// Maximum size of a websocket message, as a multiple of the largest gRPC message. A message grows
/// eightfold as JSON if every base64 digit is a `\u` escape. There has to be a limit because
/// tungstenite allocates a frame's announced length before its payload arrives.
const MESSAGE_FACTOR: usize = 16;

/// Bytes that precede the payload of a client's control frame (RFC 6455, section 5.2).
const CONTROL_HEADER: usize = 6;

/// Counts the read buffer of a websocket against the memory budget. The buffer grows to the largest
/// message and never shrinks.
struct Buffered<S> {
    stream: S,
    /// Bytes read since the last complete message.
    unparsed: usize,
    peak: usize,
    reservation: Reservation,
}

impl<S: AsyncRead + Unpin> AsyncRead for Buffered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.unparsed += buf.filled().len() - start;

        let peak = self.peak.max(self.unparsed);
        self.peak = peak;
        let held = self.reservation.hold(Purpose::State, peak);
        Poll::Ready(held.map_err(io::Error::other))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Buffered<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Returns whether the headers request an upgrade to a websocket.
pub(crate) fn is_upgrade(headers: &HeaderMap) -> bool {
    has_token(headers, &CONNECTION, "upgrade") && has_token(headers, &UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: &http::HeaderName, word: &str) -> bool {
    let texts = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).any(|given| given.trim().eq_ignore_ascii_case(word))
}

/// Returns the response to a websocket handshake, and spawns a task that serves the call on the
/// upgraded connection.
///
/// # Errors
/// Returns an HTTP status if the handshake violates RFC 6455, section 4.2.1.
pub(crate) fn upgrade<M: MemberApi>(
    server: Arc<ServerState<M>>,
    mut request: Request<Incoming>,
    path: String,
    conn: ConnectionInfo,
) -> Result<Response<Body>, StatusCode> {
    // Validate the handshake.
    let headers = request.headers();
    if request.method() != Method::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    if !has_token(headers, &SEC_WEBSOCKET_VERSION, "13") {
        return Err(StatusCode::BAD_REQUEST);
    }
    let key = headers
        .get(SEC_WEBSOCKET_KEY)
        .filter(|key| STANDARD.decode(key).is_ok_and(|key| key.len() == KEY_LEN));
    let Some(key) = key else { return Err(StatusCode::BAD_REQUEST) };

    let accept = STANDARD.encode(Sha1::new().chain_update(key).chain_update(GUID).finalize());
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(UPGRADE, "websocket")
        .header(CONNECTION, "Upgrade")
        .header(SEC_WEBSOCKET_ACCEPT, accept);
    if has_token(headers, &SEC_WEBSOCKET_PROTOCOL, "bearer") {
        response = response.header(SEC_WEBSOCKET_PROTOCOL, "Bearer");
    }

    let gateway_request =
        GatewayRequest { method: Method::POST, path, headers: credentials(headers), conn };

    // The upgrade completes only after the response below is sent, so a task waits for it.
    let connection = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let Ok(connection) = connection.await else { return };

        let limit = server.max_message().saturating_mul(MESSAGE_FACTOR);
        let settings =
            WebSocketConfig::default().max_message_size(Some(limit)).max_frame_size(Some(limit));
        let stream = Buffered {
            stream: TokioIo::new(connection),
            unparsed: 0,
            peak: 0,
            reservation: Reservation::new(&gateway_request.conn.owner),
        };
        let socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(settings)).await;

        serve_socket(server, gateway_request, socket).await;
    });

    Ok(response.body(Body::Empty).expect("constants and base64 are valid header values"))
}

/// Builds an `Authorization` header from the token in the subprotocol or a cookie, because browsers
/// cannot set headers on a websocket.
fn credentials(headers: &HeaderMap) -> HeaderMap {
    // The subprotocol has the form `Bearer, <token>`.
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    let token = match protocol.and_then(|text| text.split_once(',')) {
        Some((scheme, token)) if scheme.trim() == "Bearer" => Some(token.trim()),
        _ => {
            let lines = headers.get_all(COOKIE).into_iter().filter_map(|value| value.to_str().ok());
            let mut cookies = lines
                .flat_map(|text| text.split(';'))
                .filter_map(|cookie| cookie.trim().split_once('='));
            cookies.find(|(name, _)| *name == "token").map(|(_, token)| token)
        }
    };

    let mut forwarded = HeaderMap::new();
    if let Some(token) = token
        && let Ok(value) = HeaderValue::from_str(&format!("Bearer {token}"))
    {
        forwarded.insert(AUTHORIZATION, value);
    }
    forwarded
}

/// Serves one call over `socket`. When either side finishes, the socket is dropped without a
/// closing handshake, as in Go etcd.
async fn serve_socket<M: MemberApi, S>(
    server: Arc<ServerState<M>>,
    gateway_request: GatewayRequest,
    mut socket: WebSocketStream<Buffered<S>>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (requests, source) = mpsc::channel(CHANNEL_CAPACITY);
    let mut requests = Some(requests);
    let owner = gateway_request.conn.owner.clone();
    let mut stop = server.stopping();

    // The call runs in its own task, which reads `source` and writes its response to `lines`.
    let (lines, mut responses) = mpsc::channel(CHANNEL_CAPACITY);
    let memory = Reservation::new(&owner);
    let call = tokio::spawn(async move {
        let response = super::serve(server, gateway_request, Source::WebSocket(source)).await;
        forward_lines(response, memory, lines).await
    });

    // Relay between the socket and the call's channels, until one of them or the server stops.
    loop {
        let capacity = async {
            match &requests {
                Some(requests) => requests.reserve().await.is_ok(),
                // The call no longer reads requests, but keep reading the socket to detect a
                // disconnect.
                None => true,
            }
        };

        tokio::select! {
            line = responses.recv() => {
                let Some((line, _memory)) = line else { break };
                if send(&mut socket, line).await.is_err() {
                    break;
                }
            }
            received = receive(capacity, &mut socket, &owner) => match received {
                Received::Text(text) => {
                    // The channel cannot be full: this task waited for capacity and is the only
                    // sender.
                    if let Some(requests) = &requests {
                        let _ = requests.try_send(text);
                    }
                }
                Received::Control => {}
                // The call has stopped reading requests.
                Received::InputClosed => requests = None,
                Received::Refused(status) => {
                    let _ = send(&mut socket, error_line(&status).trim_end().into()).await;
                    break;
                }
                Received::Disconnected => break,
            },
            () = async { let _ = stop.wait_for(|stop| *stop).await; } => break,
        }
    }

    call.abort();
}

enum Received {
    Text(Bytes),
    Control,
    InputClosed,
    /// There is no memory for the message.
    Refused(Status),
    Disconnected,
}

/// Waits for capacity in the request channel, then reads the next websocket message.
async fn receive<S>(
    capacity: impl Future<Output = bool>,
    socket: &mut WebSocketStream<Buffered<S>>,
    owner: &Owner,
) -> Received
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if !capacity.await {
        return Received::InputClosed;
    }

    let message = socket.next().await;
    if let Some(Ok(message)) = &message {
        // A control frame releases only its own bytes, because it can arrive in the middle of a
        // fragmented message that is still buffered.
        let unparsed = &mut socket.get_mut().unparsed;
        *unparsed = if message.is_text() || message.is_binary() {
            0
        } else {
            unparsed.saturating_sub(message.len() + CONTROL_HEADER)
        };
    }

    match message {
        Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => {
            let line = [&message.into_data()[..], b"\n"].concat();
            with_reservation(owner, line.into()).map_or_else(Received::Refused, Received::Text)
        }
        Some(Err(SocketError::Io(error))) => {
            error.downcast().map_or(Received::Disconnected, Received::Refused)
        }
        Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => Received::Control,
        Some(Ok(Message::Close(_)) | Err(_)) | None => Received::Disconnected,
    }
}

async fn send<S>(socket: &mut WebSocketStream<S>, line: Vec<u8>) -> Result<(), ()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let text = String::from_utf8(line).map_err(drop)?;
    socket.send(Message::text(text)).await.map_err(drop)
}

/// Joins the frames of the response body into lines, and sends each to `lines` with its memory. No
/// frame continues past the end of a line.
async fn forward_lines(
    response: Response<Body>,
    mut memory: Reservation,
    lines: mpsc::Sender<(Vec<u8>, Reservation)>,
) {
    let mut body = response.into_body();
    let mut line: Vec<u8> = Vec::new();

    while let Some(Ok(frame)) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
    {
        let Ok(data) = frame.into_data() else { break };
        line.extend_from_slice(&data);

        // The socket copies a message into its write buffer.
        if memory.hold_response(2 * line.len()).is_err() {
            return;
        }

        let is_complete = line.pop_if(|last| *last == b'\n').is_some();
        if is_complete && lines.send((std::mem::take(&mut line), memory.take())).await.is_err() {
            return;
        }
    }

    if !line.is_empty() {
        let _ = lines.send((line, memory)).await;
    }
}
