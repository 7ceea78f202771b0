//! Accepts and serves client connections, with limits and graceful shutdown.

use crate::accounting::connection_info::ConnectionInfo;
use crate::accounting::memory::{Purpose, Reservation};
use crate::accounting::owner::Owner;
use crate::call::dispatch::ConnectionHandler;
use crate::call::settings::{Diagnostics, Limits, Protocols};
use crate::call::state::{HttpHandler, ServerState};
use crate::connection::policy::{HTTP1_HEAD_MAX, PolicyStream};
use crate::connection::secure::{Secured, Security, Stream};
use crate::connection::unready::Gate;
use crate::http2::hpack::HEADER_LIST_MAX;
use crate::member_api::{MemberApi, until_visibility};
use crate::messages::reader::STREAM_WINDOW;
use crate::services::Services;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use oxetcd_net::{ConnectionLimit, Slot};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};

/// How long a graceful shutdown waits for open calls.
const STOP_TIMEOUT: Duration = Duration::from_secs(7);
/// HTTP/2 flow-control window of a connection, in bytes. h2 closes a connection that has more than
/// one small DATA frame buffered per 512 bytes of this window. This size allows a full stream
/// window of keepalives or watch requests.
const CONNECTION_WINDOW: u32 = 64 << 20;
/// Maximum number of response bytes buffered per stream. It is small because writing them delays
/// the thread's other calls.
const SEND_BUFFER: usize = 128 << 10;
/// Maximum number of fields in an HTTP/1 request head. hyper allocates this many slots for each
/// request.
const HTTP1_FIELDS_MAX: usize = 1000;
/// How long a connection may be idle before it can be closed at the connection limit. It covers a
/// TLS handshake across continents, so that a burst of new clients does not close each other's
/// connections.
const IDLE_GRACE: Duration = Duration::from_secs(2);
/// Delay after an accept for which other connections must close.
const EVICTION_PAUSE: Duration = Duration::from_millis(2);
/// Delay before retrying after a failed accept.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A TCP or Unix socket listener for client connections.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// An accepted connection that is passed to its serving thread. It holds a permit of the listener's
/// connection limit.
#[derive(Debug)]
pub struct Connection {
    pub(crate) stream: Stream,
    protocols: Protocols,
    pub(crate) security: Arc<Security>,
    pub(crate) slot: Slot,
    pub(crate) memory: Reservation,
}

impl Listener {
    async fn accept(&self) -> io::Result<(Stream, Owner)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, mut remote) = listener.accept().await?;
                remote.set_ip(remote.ip().to_canonical());
                stream.set_nodelay(true)?;
                Ok((Stream::Tcp(stream.into_std()?), Owner::new(Some(remote))))
            }
            Listener::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Stream::Unix(stream.into_std()?), Owner::new(None)))
            }
        }
    }
}

/// Accepts connections within `limit` and distributes them round-robin to `threads`, until `stop`
/// becomes true.
///
/// # Errors
/// Fails if a serving thread has exited.
pub async fn accept(
    listener: Listener,
    (protocols, security): (Protocols, Security),
    limit: ConnectionLimit,
    threads: &[mpsc::UnboundedSender<Connection>],
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let security = Arc::new(security);

    for thread in threads.iter().cycle() {
        let (stream, owner) = loop {
            let stream = tokio::select! {
                stream = listener.accept() => stream,
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
            };
            match stream {
                Ok(stream) => break stream,
                Err(e) => {
                    // File descriptors are exhausted or the client has already disconnected. Retry
                    // after a short delay.
                    tracing::warn!(error = %e, "failed to accept a client connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        };

        // Accept first, because an idle connection is closed only for a client that waits.
        if limit.is_reached() {
            metrics::Limit::Connections.report();
        }
        let slot = tokio::select! {
            slot = limit.acquire(IDLE_GRACE) => slot,
            _ = stop.wait_for(|stop| *stop) => break,
        };

        // A holder this small is never refused. Larger ones yield to it.
        let mut memory = Reservation::new(&owner);
        let _ = memory.hold(Purpose::State, security.initial_bytes());

        let security = security.clone();
        let connection = Connection { stream, protocols, security, slot, memory };
        thread.send(connection).map_err(io::Error::other)?;

        // Accepting is cheaper than closing, so a flood would otherwise outrun its evictions.
        if crate::accounting::memory::is_overdrawn() {
            tokio::time::sleep(EVICTION_PAUSE).await;
        }
    }

    Ok(())
}

pub(crate) fn builder(limits: &Limits) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(300));
    builder.http1().max_buf_size(HTTP1_HEAD_MAX).max_headers(HTTP1_FIELDS_MAX);

    let streams =
        if limits.max_concurrent_streams == 0 { u32::MAX } else { limits.max_concurrent_streams };
    let mut http2 = builder.http2();
    http2
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(streams)
        .max_header_list_size(HEADER_LIST_MAX as u32)
        // Go does not limit resets, and a client that cancels many calls causes many.
        // `PolicyStream` bounds their memory.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None)
        .max_send_buf_size(SEND_BUFFER);

    let (interval, timeout) = limits.server_pings();
    http2.keep_alive_interval(interval).keep_alive_timeout(timeout);
    builder
}

/// Serves `connections` until `stop` is true, then shuts them down gracefully.
///
/// As in grpc-go, an HTTP/2 connection first gets a GOAWAY that asks the client to open no more
/// streams, and then one that names the last stream to be served. Requests that arrive in between
/// are served normally. Connections that are still open after 7 s are closed.
pub async fn serve<M: MemberApi>(
    mut connections: mpsc::UnboundedReceiver<Connection>,
    member: Arc<M>,
    limits: Limits,
    diagnostics: Diagnostics,
    http: HttpHandler<M>,
    mut stop: watch::Receiver<bool>,
) {
    let graceful = GracefulShutdown::new();
    let state = ServerState {
        services: Services { member },
        limits,
        diagnostics,
        http,
        stop: stop.clone(),
    };
    let builders = Builders::new(&limits);
    let handshakes = tls::HandshakeLimiter::without_eviction();
    let server = Arc::new(Server { builders, state: Arc::new(state), handshakes });

    loop {
        let connection = tokio::select! {
            connection = connections.recv() => connection,
            _ = stop.wait_for(|stop| *stop) => break,
        };
        let Some(connection) = connection else { break };

        let activity = connection.slot.activity.clone();
        activity.spawn(server.clone().serve_connection(connection, graceful.watcher()));
    }

    drop(connections);
    tokio::select! {
        () = graceful.shutdown() => {}
        () = tokio::time::sleep(STOP_TIMEOUT) => tracing::warn!("closing client connections whose RPCs did not finish within the shutdown timeout"),
    }
}

/// State shared by all connections of a network thread.
struct Server<M> {
    builders: Builders,
    state: Arc<ServerState<M>>,
    /// Limits TLS handshakes.
    handshakes: tls::HandshakeLimiter,
}

/// Connection builders for mixed, gRPC-only and HTTP-only listeners. As in Go etcd, the gRPC-only
/// builder accepts only HTTP/2, and the HTTP-only builder only HTTP/1.
struct Builders {
    all: auto::Builder<TokioExecutor>,
    grpc: auto::Builder<TokioExecutor>,
    http: auto::Builder<TokioExecutor>,
}

impl Builders {
    fn new(limits: &Limits) -> Builders {
        Builders {
            all: builder(limits),
            grpc: builder(limits).http2_only(),
            http: builder(limits).http1_only(),
        }
    }

    /// Returns the builder for a connection. With TLS, an HTTP-only listener also accepts HTTP/2.
    fn select(&self, protocols: Protocols, is_encrypted: bool) -> &auto::Builder<TokioExecutor> {
        match protocols {
            Protocols::All => &self.all,
            Protocols::Grpc => &self.grpc,
            Protocols::Http | Protocols::Metrics if is_encrypted => &self.all,
            Protocols::Http | Protocols::Metrics => &self.http,
        }
    }
}

impl<M: MemberApi> Server<M> {
    /// Performs the TLS handshake, if any, and serves HTTP until the connection closes.
    async fn serve_connection(self: Arc<Self>, connection: Connection, watcher: Watcher) {
        let Connection { stream, protocols, security, slot, mut memory } = connection;

        let serves_grpc = matches!(protocols, Protocols::All | Protocols::Grpc);
        let visibility = self.state.services.member.visibility();
        let gated = if serves_grpc { visibility.clone() } else { None };
        let mut gate = gated.map(|visibility| Gate::new(visibility, protocols));

        let mut stop = self.state.stop.clone();
        let owner = memory.owner().clone();
        let clients = self.state.services.member.usage().map(|usage| usage.clients().clone());
        let secured = tokio::select! {
            biased;
            () = std::future::poll_fn(|cx| owner.poll_closed(cx)) => return,
            secured = security.accept(stream, &self.handshakes, &mut memory, clients.as_deref(), gate.as_mut()) => secured,
            _ = stop.wait_for(|stop| *stop) => return,
        };
        let Some(Secured { io: mut stream, conn, chain }) = secured else { return };

        let mut conn = ConnectionInfo { owner: owner.clone(), ..conn };
        let registration = clients.map(|clients| clients.register(&conn, chain));

        if let Some(gate) = gate.as_mut().filter(|gate| gate.is_closed()) {
            conn.began_hidden = true;
            let admitted = tokio::select! {
                () = std::future::poll_fn(|cx| owner.poll_closed(cx)) => return,
                admitted = Box::pin(gate.admit(stream)) => admitted,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            let Some(admitted) = admitted else { return };
            stream = admitted;
        }

        // Go etcd serves TLS connections with net/http, which does not limit pings.
        let min_time = (!conn.is_encrypted).then(|| self.state.limits.min_client_ping_interval());
        let (stream, cork) = tls::cork(stream);
        let mut stream = PolicyStream::new(stream, min_time, conn.remote.as_deref().copied())
            .admitted(slot, memory)
            .registered(registration);

        // Make the client move to another member if this one is hidden again.
        if let Some(mut visibility) = visibility
            && protocols != Protocols::Metrics
        {
            stream.tasks.spawn(async move {
                until_visibility(&mut visibility, true).await;
                until_visibility(&mut visibility, false).await;
                owner.close();
            });
        }

        let builder = self.builders.select(protocols, conn.is_encrypted);
        let service = ConnectionHandler { server: self.state.clone(), protocols, conn };
        let io = TokioIo::new(stream);

        // hyper-util ignores `http1_only` and `http2_only` when upgrades are enabled. Only the
        // gateway needs upgrades.
        let result = match protocols {
            Protocols::Grpc | Protocols::Metrics => {
                let connection = builder.serve_connection(io, service).into_owned();
                cork.drive(watcher.watch(connection)).await
            }
            Protocols::All | Protocols::Http => {
                let connection = builder.serve_connection_with_upgrades(io, service).into_owned();
                cork.drive(watcher.watch(connection)).await
            }
        };

        if let Err(e) = result {
            if e.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_parse_too_large) {
                metrics::Limit::HeaderSize.report();
            }
            tracing::debug!(error = %e, "client connection ended");
        }
    }
}
