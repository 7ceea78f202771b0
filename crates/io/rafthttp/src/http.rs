//! A minimal HTTP/1.1 client that holds one connection and reuses it when that is safe.
//!
//! It never negotiates `h2` with ALPN, because Go etcd's peer port advertises HTTP/2 but cannot
//! serve it.

use crate::error::{PeerError, connect_failure, format_error, request_error};
use crate::io::{Connector, RespondingFlag, TimeoutIo};
use crate::transport::Timeouts;
use crate::url::Url;
use api::pb::oxetcdpb::DialFailure;
use bytes::{Bytes, BytesMut};
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderValue, Request, Response};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use oxetcd_net::producer::ProducerStream;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long an idle connection may be reused. The peer closes it after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum size in bytes of a response that contains only a message or a small value.
pub(crate) const RESPONSE_MAX: usize = 1 << 20;

/// The body of an outgoing request or response.
pub(crate) enum OutgoingBody {
    /// A complete body. `None` if it is empty or was already sent.
    Full(Option<Bytes>),
    /// A streamed body. An error closes the connection, so that the peer sees a truncated body.
    Chunked(ProducerStream<Bytes, io::Error>),
}

impl OutgoingBody {
    pub fn empty() -> OutgoingBody {
        OutgoingBody::Full(None)
    }

    pub fn full(bytes: impl Into<Bytes>) -> OutgoingBody {
        let bytes: Bytes = bytes.into();
        if bytes.is_empty() { OutgoingBody::empty() } else { OutgoingBody::Full(Some(bytes)) }
    }
}

impl Body for OutgoingBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match &mut *self {
            OutgoingBody::Full(bytes) => {
                let bytes = bytes.take();
                Poll::Ready(bytes.map(|bytes| Ok(Frame::data(bytes))))
            }
            OutgoingBody::Chunked(chunks) => chunks.poll_recv(cx).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, OutgoingBody::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            OutgoingBody::Full(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |b| b.len() as u64))
            }
            OutgoingBody::Chunked(_) => SizeHint::new(),
        }
    }
}

/// The connector and timeout used to connect to peers.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub connector: Arc<dyn Connector>,
    /// Timeout for establishing a connection, including the TLS handshake.
    pub timeout: Duration,
}

/// An HTTP client that connects on demand and holds at most one connection to a peer.
pub(crate) struct HttpClient {
    dialer: Dialer,
    read_timeout: Option<Duration>,
    write_timeout: Option<Duration>,
    cached: Option<CachedConnection>,
}

struct CachedConnection {
    url: Url,
    sender: SendRequest<OutgoingBody>,
    idle_since: Instant,
}

impl HttpClient {
    /// Creates a client with optional timeouts for each read and each write.
    pub fn new(
        dialer: Dialer,
        read_timeout: Option<Duration>,
        write_timeout: Option<Duration>,
    ) -> HttpClient {
        HttpClient { dialer, read_timeout, write_timeout, cached: None }
    }

    /// Creates a client with both a read and a write timeout.
    pub fn with_timeouts(dialer: Dialer, timeouts: Timeouts) -> HttpClient {
        HttpClient::new(dialer, Some(timeouts.read), Some(timeouts.write))
    }

    /// Sends a request and waits for the response headers. If the cached connection turns out to be
    /// closed before anything was sent, the request is retried on a new one.
    ///
    /// # Errors
    /// Fails if connecting or sending fails.
    pub async fn send(
        &mut self,
        url: &Url,
        mut request: Request<OutgoingBody>,
    ) -> Result<Response<Incoming>, PeerError> {
        self.set_host_and_proxy(url, &mut request).map_err(|e| e.to_string())?;

        if let Some(mut sender) = self.reusable(url).await {
            match sender.try_send_request(request).await {
                Ok(response) => return Ok(self.cache(url, sender, response)),
                Err(mut e) => match e.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(request_error(e.error())),
                },
            }
        }

        let mut sender = self.dial(url).await?;
        let response = sender.send_request(request).await.map_err(|e| request_error(&e))?;
        Ok(self.cache(url, sender, response))
    }

    /// Sets the `Host` header and, for a request that goes to an HTTP proxy, the absolute URL and
    /// the credentials.
    fn set_host_and_proxy(
        &self,
        url: &Url,
        request: &mut Request<OutgoingBody>,
    ) -> Result<(), http::Error> {
        let host = url.host_header();
        request.headers_mut().insert(HOST, HeaderValue::from_str(&host)?);

        if let Some(proxy) = self.dialer.connector.forward_proxy(url) {
            *request.uri_mut() = format!("http://{host}{}", request.uri()).parse()?;
            if let Some(credentials) = oxetcd_net::proxy_authorization(proxy) {
                let credentials = HeaderValue::from_str(&credentials)?;
                request.headers_mut().insert(PROXY_AUTHORIZATION, credentials);
            }
        }
        Ok(())
    }

    /// Takes the cached connection if it leads to `url` and is still usable. Waits until its
    /// previous response has been read.
    async fn reusable(&mut self, url: &Url) -> Option<SendRequest<OutgoingBody>> {
        let mut cached = self.cached.take()?;
        if cached.url != *url || cached.idle_since.elapsed() >= IDLE_TIMEOUT {
            return None;
        }

        cached.sender.ready().await.ok()?;
        Some(cached.sender)
    }

    fn cache(
        &mut self,
        url: &Url,
        sender: SendRequest<OutgoingBody>,
        response: Response<Incoming>,
    ) -> Response<Incoming> {
        self.cached =
            Some(CachedConnection { url: url.clone(), sender, idle_since: Instant::now() });
        response
    }

    async fn dial(&self, url: &Url) -> Result<SendRequest<OutgoingBody>, PeerError> {
        let connecting = timeout(self.dialer.timeout, self.dialer.connector.connect(url));
        let timed_out = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout"));
        let failed = |e| PeerError::Failed(connect_failure(&e), format!("dial {url}: {e}"));
        let io = connecting.await.unwrap_or_else(timed_out).map_err(failed)?;

        let io = TokioIo::new(TimeoutIo::new(
            io,
            RespondingFlag::default(),
            self.read_timeout,
            self.write_timeout,
        ));
        let (sender, connection) = http1::Builder::new()
            .title_case_headers(true)
            .handshake(io)
            .await
            .map_err(|e| request_error(&e))?;

        // The connection task exits once the sender and all bodies are dropped.
        tokio::spawn(connection);
        Ok(sender)
    }

    /// Returns whether the client has a reusable connection.
    pub fn is_open(&self) -> bool {
        self.cached.as_ref().is_some_and(|cached| {
            cached.idle_since.elapsed() < IDLE_TIMEOUT && !cached.sender.is_closed()
        })
    }

    /// Returns whether the client has a reusable connection to `url`.
    pub fn is_open_to(&self, url: &Url) -> bool {
        self.is_open() && self.cached.as_ref().is_some_and(|cached| cached.url == *url)
    }

    /// Drops the cached connection, so that the next request opens a new one.
    pub fn close(&mut self) {
        self.cached = None;
    }
}

/// Returns the next data chunk of `body`, or `None` at its end.
pub(crate) async fn next_chunk(body: &mut Incoming) -> Option<Result<Bytes, hyper::Error>> {
    loop {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
        match frame.map(Frame::into_data) {
            Ok(Ok(data)) => return Some(Ok(data)),
            // Skip trailers.
            Ok(Err(_)) => {}
            Err(e) => return Some(Err(e)),
        }
    }
}

/// Reads a complete response body.
///
/// # Errors
/// Fails if the body exceeds `max` bytes or is truncated.
pub(crate) async fn read_body(mut body: Incoming, max: usize) -> Result<Bytes, PeerError> {
    let mut buffer = BytesMut::new();
    while let Some(data) = next_chunk(&mut body).await {
        let data = data.map_err(|e| PeerError::Failed(DialFailure::Truncated, format_error(&e)))?;
        if data.len() > max - buffer.len() {
            return Err(format!("response body exceeds {max} bytes limit").into());
        }
        buffer.extend_from_slice(&data);
    }
    Ok(buffer.freeze())
}
