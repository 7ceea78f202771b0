//! Accepts and serves client connections, with limits and graceful shutdown.

use crate::backend::Member;
use crate::dispatch::{Door, Port, Visitor};
use crate::hpack::HEADER_LIST_MAX;
use crate::plain::{Offer, Web};
use crate::policed::{HTTP1_HEAD_MAX, Policed};
use crate::secure::{Secured, Security, Socket};
use crate::services::Services;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

/// Number of bytes by which a message may exceed `--max-request-bytes` (Go etcd's `grpcOverheadBytes`).
const OVERHEAD: usize = 512 * 1024;
/// How long a graceful shutdown waits for open calls.
const STOP_TIMEOUT: Duration = Duration::from_secs(7);
/// HTTP/2 flow-control window of a stream, in bytes.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;
/// HTTP/2 flow-control window of a connection, in bytes. h2 closes a connection that has more than one small DATA frame
/// buffered per 512 bytes of this window. This size allows a full stream window of keepalives or watch requests.
const CONNECTION_WINDOW: u32 = 64 << 20;
/// Maximum number of response bytes buffered per stream. It is small because writing them delays the thread's other calls.
const SEND_BUFFER: usize = 128 << 10;
/// Maximum number of fields in an HTTP/1 request head. hyper allocates this many slots for each request.
const HTTP1_FIELDS_MAX: usize = 1000;
/// grpc-go's default minimum interval between a client's pings.
const PING_MIN_TIME: Duration = Duration::from_secs(5 * 60);
/// grpc-go's default interval between the server's pings.
const PING_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
/// grpc-go's default timeout for the acknowledgment of a server ping.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of election timeouts without a leader after which streams that require one are closed (Go etcd's `maxNoLeaderCnt`).
const NO_LEADER_MAX: u32 = 3;
/// Delay before retrying after a failed accept.
const ACCEPT_BREATH: Duration = Duration::from_millis(50);

/// Limits of the client port.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum request size in bytes. A gRPC message may be up to 512 KiB larger.
    pub max_request_bytes: usize,
    /// Maximum number of concurrent streams per connection. As in grpc-go, zero means no limit.
    pub max_concurrent_streams: u32,
    /// Minimum interval between client pings. Clients that ping more often are disconnected with `too_many_pings`. Zero selects grpc-go's default of 5 minutes.
    pub keepalive_min_time: Duration,
    /// Interval between server pings. If this or `keepalive_timeout` is zero, grpc-go's defaults of 2 hours and 20 seconds apply.
    pub keepalive_interval: Duration,
    /// How long to wait for a client to acknowledge a server ping.
    pub keepalive_timeout: Duration,
    /// Unary calls that take longer than this are logged as `request stats`.
    pub slow_call: Duration,
    /// The raft election timeout. Streams that require a leader are closed after three of these without one.
    pub election_timeout: Duration,
}

impl Limits {
    pub(crate) fn max_message(&self) -> usize {
        self.max_request_bytes.saturating_add(OVERHEAD)
    }

    /// Returns how long a stream that requires a leader stays open without one.
    pub(crate) fn leaderless(&self) -> Duration {
        self.election_timeout * NO_LEADER_MAX
    }

    pub(crate) fn client_pings(&self) -> Duration {
        if self.keepalive_min_time.is_zero() { PING_MIN_TIME } else { self.keepalive_min_time }
    }

    fn server_pings(&self) -> (Duration, Duration) {
        match (self.keepalive_interval, self.keepalive_timeout) {
            (Duration::ZERO, _) | (_, Duration::ZERO) => (PING_INTERVAL, PING_TIMEOUT),
            both => both,
        }
    }
}

/// A TCP or Unix socket listener for client connections.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// An accepted connection that is passed to its serving thread. It holds a permit of the listener's connection limit.
#[derive(Debug)]
pub struct Connection {
    pub(crate) stream: Stream,
    offer: Offer,
    pub(crate) security: Arc<Security>,
    pub(crate) slot: OwnedSemaphorePermit,
}

/// A socket that is not registered with a tokio runtime yet.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl Listener {
    async fn accept(&self) -> io::Result<Stream> {
        match self {
            Listener::Tcp(l) => {
                let (stream, _) = l.accept().await?;
                stream.set_nodelay(true)?;
                Ok(Stream::Tcp(stream.into_std()?))
            }
            Listener::Unix(l) => Ok(Stream::Unix(l.accept().await?.0.into_std()?)),
        }
    }
}

/// The connection limit of a listener. Each listener has a few reserved permits, so that it stays reachable when other listeners exhaust the shared pool.
#[derive(Clone, Debug)]
pub struct Places {
    own: Arc<Semaphore>,
    shared: Arc<Semaphore>,
}

impl Places {
    /// Creates a limit of `count` connections for a single listener.
    pub fn new(count: usize) -> Places {
        Places { own: Arc::new(Semaphore::new(count)), shared: Arc::new(Semaphore::new(0)) }
    }

    /// Creates one limit for each of `listeners` listeners. They allow `count` connections in total, but at least one each.
    pub fn shared(count: usize, listeners: usize) -> impl Iterator<Item = Places> {
        const OWN: usize = 8;
        let own = (count / listeners.max(1)).clamp(1, OWN);
        let shared = Arc::new(Semaphore::new(count.saturating_sub(own * listeners)));
        (0..listeners).map(move |_| Places { own: Arc::new(Semaphore::new(own)), shared: shared.clone() })
    }

    async fn take(&self) -> io::Result<OwnedSemaphorePermit> {
        let taken = tokio::select! {
            biased;
            taken = self.own.clone().acquire_owned() => taken,
            taken = self.shared.clone().acquire_owned() => taken,
        };
        taken.map_err(io::Error::other)
    }
}

/// Accepts connections within `limit` and distributes them round-robin to `threads`, until `stop` becomes true.
///
/// # Errors
/// Fails if a serving thread has exited.
pub async fn accept(
    listener: Listener,
    (offer, security): (Offer, Security),
    places: Places,
    threads: &[mpsc::UnboundedSender<Connection>],
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let security = Arc::new(security);
    for thread in threads.iter().cycle() {
        let slot = tokio::select! {
            slot = places.take() => slot?,
            _ = stop.wait_for(|stop| *stop) => break,
        };
        let stream = loop {
            let stream = tokio::select! {
                stream = listener.accept() => stream,
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
            };
            match stream {
                Ok(stream) => break stream,
                Err(e) => {
                    // File descriptors are exhausted or the client has already disconnected. Retry after a short delay.
                    tracing::warn!(error = %e, "failed to accept a client connection");
                    tokio::time::sleep(ACCEPT_BREATH).await;
                }
            }
        };
        let security = security.clone();
        thread.send(Connection { stream, offer, security, slot }).map_err(io::Error::other)?;
    }
    Ok(())
}

pub(crate) fn builder(limits: &Limits) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(300));
    builder.http1().max_buf_size(HTTP1_HEAD_MAX).max_headers(HTTP1_FIELDS_MAX);
    let streams = if limits.max_concurrent_streams == 0 { u32::MAX } else { limits.max_concurrent_streams };
    let mut http2 = builder.http2();
    http2
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(streams)
        .max_header_list_size(HEADER_LIST_MAX as u32)
        // Go does not limit resets, and a client that cancels many calls causes many. `Policed` bounds their memory.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None)
        .max_send_buf_size(SEND_BUFFER);
    let (interval, timeout) = limits.server_pings();
    http2.keep_alive_interval(interval).keep_alive_timeout(timeout);
    builder
}

/// Serves `connections` until `stop` is true, then shuts them down gracefully.
///
/// As in grpc-go, an HTTP/2 connection first gets a GOAWAY that asks the client to open no more streams, and then one that
/// names the last stream to be served. Requests that arrive in between are served normally. Connections that are still
/// open after 7 s are closed.
pub async fn serve<M: Member>(
    mut connections: mpsc::UnboundedReceiver<Connection>,
    member: Arc<M>,
    limits: Limits,
    web: Arc<Web>,
    mut stop: watch::Receiver<bool>,
) {
    if web.extensive {
        crate::metrics::measure_latencies();
    }
    if web.traces {
        crate::debug::remember();
    }
    let graceful = GracefulShutdown::new();
    let port = Port { services: Services(member), limits, web, stop: stop.clone() };
    let (builders, pace) = (Arc::new(Builders::new(&limits)), tls::Pace::default());
    let server = Server { builders, port: Arc::new(port), pace };
    loop {
        let connection = tokio::select! {
            connection = connections.recv() => connection,
            _ = stop.wait_for(|stop| *stop) => break,
        };
        let Some(Connection { stream, offer, security, slot }) = connection else { break };
        let watcher = graceful.watcher();
        let opened = match stream {
            Stream::Tcp(s) => TcpStream::from_std(s).map(|s| server.connect(s, (offer, security), watcher, slot)),
            Stream::Unix(s) => UnixStream::from_std(s).map(|s| server.connect(s, (offer, security), watcher, slot)),
        };
        if let Err(e) = opened {
            tracing::warn!(error = %e, "failed to serve a client connection");
        }
    }
    drop(connections);
    tokio::select! {
        () = graceful.shutdown() => {}
        () = tokio::time::sleep(STOP_TIMEOUT) => tracing::warn!("closing client connections whose calls did not end in time"),
    }
}

/// Serves one connection until it closes.
///
/// # Errors
/// Returns the error that ended the connection.
pub async fn serve_one<M, S>(stream: S, member: Arc<M>, limits: Limits) -> Result<(), String>
where
    M: Member,
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (_running, stop) = watch::channel(false);
    let web = Arc::default();
    let port = Port { services: Services(member), limits, web, stop };
    let (stream, cork) = tls::cork(stream);
    let stream = Policed::new(stream, Some(limits.client_pings()), None);
    let door = Door {
        port: Arc::new(port),
        offer: Offer::All,
        visitor: Visitor { owner: stream.owner(), ..Visitor::default() },
    };
    let builder = builder(&limits);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), door);
    cork.around(connection.into_owned()).await.map_err(|e| e.to_string())
}

/// State shared by all connections of a network thread.
struct Server<M> {
    builders: Arc<Builders>,
    port: Arc<Port<M>>,
    /// Limits TLS handshakes.
    pace: tls::Pace,
}

impl<M> Clone for Server<M> {
    fn clone(&self) -> Server<M> {
        Server { builders: self.builders.clone(), port: self.port.clone(), pace: self.pace.clone() }
    }
}

/// Connection builders for mixed, gRPC-only and HTTP-only listeners. As in Go etcd, the last two each accept only one HTTP version.
struct Builders {
    all: auto::Builder<TokioExecutor>,
    grpc: auto::Builder<TokioExecutor>,
    http: auto::Builder<TokioExecutor>,
}

impl Builders {
    fn new(limits: &Limits) -> Builders {
        Builders { all: builder(limits), grpc: builder(limits).http2_only(), http: builder(limits).http1_only() }
    }

    /// Returns the builder for a connection. With TLS, an HTTP-only listener also accepts HTTP/2.
    fn of(&self, offer: Offer, is_encrypted: bool) -> &auto::Builder<TokioExecutor> {
        match offer {
            Offer::All => &self.all,
            Offer::Grpc => &self.grpc,
            Offer::Http | Offer::Metrics if is_encrypted => &self.all,
            Offer::Http | Offer::Metrics => &self.http,
        }
    }
}

impl<M: Member> Server<M> {
    fn connect<S: Socket>(
        &self,
        stream: S,
        (offer, security): (Offer, Arc<Security>),
        watcher: Watcher,
        slot: OwnedSemaphorePermit,
    ) {
        if let Security::Plain = *security {
            // Spawn a separate, smaller future that does not include the TLS handshake state.
            let visitor = Visitor::plain(&stream);
            tokio::spawn(self.clone().talk(stream, offer, visitor, watcher, slot));
            return;
        }
        let server = self.clone();
        tokio::spawn(async move {
            let mut stop = server.port.stop.clone();
            let secured = tokio::select! {
                secured = security.take(stream, &server.pace) => secured,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            match secured {
                Some(Secured::Plain(stream)) => {
                    let visitor = Visitor::plain(&stream);
                    server.talk(stream, offer, visitor, watcher, slot).await;
                }
                Some(Secured::Tls(stream, visitor)) => server.talk(stream, offer, visitor, watcher, slot).await,
                None => {}
            }
        });
    }

    /// Serves HTTP on a connection whose TLS handshake, if any, is complete.
    async fn talk<S>(self, stream: S, offer: Offer, visitor: Visitor, watcher: Watcher, slot: OwnedSemaphorePermit)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        // Go etcd serves TLS connections with net/http, which does not limit pings.
        let min_time = (!visitor.is_encrypted).then(|| self.port.limits.client_pings());
        let (stream, cork) = tls::cork(stream);
        let stream = Policed::new(stream, min_time, visitor.remote.as_deref().copied()).holding(slot);
        let builder = self.builders.of(offer, visitor.is_encrypted);
        let service = Door { port: self.port, offer, visitor: Visitor { owner: stream.owner(), ..visitor } };
        let io = TokioIo::new(stream);
        // hyper-util ignores `http1_only` and `http2_only` when upgrades are enabled. Only the gateway needs upgrades.
        let outcome = match offer {
            Offer::Grpc | Offer::Metrics => {
                cork.around(watcher.watch(builder.serve_connection(io, service).into_owned())).await
            }
            Offer::All | Offer::Http => {
                cork.around(watcher.watch(builder.serve_connection_with_upgrades(io, service).into_owned())).await
            }
        };
        if let Err(e) = outcome {
            tracing::debug!(error = %e, "client connection ended");
        }
    }
}
