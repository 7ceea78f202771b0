//! Establishes a single connection and hands it to tonic. Dialing here lets the client report
//! addresses and failures as Go's client does. tonic never reconnects a broken connection; the pool
//! dials a new one.
//!
//! As in grpc-go, a connection is ready only after the server's HTTP/2 preface arrives. Until then,
//! the server may still reject the client certificate (TLS 1.3), or the process behind the open
//! port may be unresponsive.

#![expect(clippy::result_large_err, reason = "a dial returns once for each connection")]

use crate::cause::Cause;
use crate::client::{FOREVER, deadline_after};
use crate::config::{Address, Config, TlsClient};
use crate::health::Health;
use hyper_util::rt::TokioIo;
use oxetcd_net::{BoxedIo, DIAGNOSIS_AGENT, DIAGNOSIS_WINDOW_BYTES};
use parking_lot::Mutex;
use rustix::net::sockopt;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint, Uri};

/// Minimum keepalive ping interval, as in grpc-go. Servers disconnect clients that ping too often.
pub const KEEPALIVE_MIN: Duration = Duration::from_secs(10);
/// Time to wait for a ping response if `Config::keepalive_timeout` is zero (grpc-go's
/// `defaultClientKeepaliveTimeout`).
const KEEPALIVE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(20);
/// grpc-go gives every connection attempt at least this long, whatever the dial timeout
/// (`minConnectTimeout`).
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(20);
/// Port used if the `HTTPS_PROXY` URL has none. As in grpc-go's DNS resolver, it does not depend on
/// the URL's scheme.
const PROXY_PORT_DEFAULT: &str = "443";
/// Idle time after which TCP keepalive probes start.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// HTTP/2 receive window per stream, raised so that a large response does not wait for a window
/// update every 64 KiB.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 receive window per connection, set to the protocol maximum. Unread streams count against
/// it, so a smaller window lets a few of them stall all other calls on the connection, which in the
/// grpc-proxy belong to other clients. The stream window still bounds each stream's memory.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Largest HTTP/2 frame that a server may send. A member writes frames of this size without copying
/// them.
const FRAME_BYTES_MAX: u32 = 64 << 10;

/// Prefix of grpc-go's error message for a failed dial.
const DIALING: &str = "transport: Error while dialing: ";
/// Prefix of grpc-go's error message for a server that sends no HTTP/2 preface.
const NO_PREFACE: &str = "error reading server preface: ";

type Io = TokioIo<MonitoredStream>;

/// What a [`MonitoredStream`] has observed.
#[derive(Debug, Default)]
struct Activity {
    is_closed: AtomicBool,
    received_bytes: AtomicU64,
}

/// Stream wrapper that reports the result of the first read, counts the bytes read, and marks the
/// connection as closed when dropped.
struct MonitoredStream {
    inner: BoxedIo,
    first_read: Option<oneshot::Sender<Result<Option<Cause>, String>>>,
    activity: Arc<Activity>,
}

impl MonitoredStream {
    /// Replaces the failure of a write before the first read with `success`. The server has closed
    /// the connection, and only the read tells why, such as by a TLS alert.
    fn unless_unread<T>(
        &self,
        outcome: Poll<io::Result<T>>,
        success: impl FnOnce() -> T,
    ) -> Poll<io::Result<T>> {
        match outcome {
            Poll::Ready(Err(_)) if self.first_read.is_some() => Poll::Ready(Ok(success())),
            outcome => outcome,
        }
    }
}

impl Drop for MonitoredStream {
    fn drop(&mut self) {
        self.activity.is_closed.store(true, Ordering::Relaxed);
    }
}

/// A failure to establish a connection.
#[derive(Debug)]
pub struct DialError {
    /// The error message, as grpc-go would format it.
    pub text: String,
    pub cause: Cause,
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let outcome = Pin::new(&mut self.inner).poll_read(cx, buffer);
        let received = buffer.filled().len() - before;
        self.activity.received_bytes.fetch_add(received as u64, Ordering::Relaxed);

        let preface = match &outcome {
            Poll::Pending => return outcome,
            Poll::Ready(Ok(())) if received == 0 => Err("EOF".to_owned()),
            Poll::Ready(Ok(())) => Ok(Cause::from_first_bytes(&buffer.filled()[before..])),
            #[cfg(feature = "tls")]
            Poll::Ready(Err(e)) => Err(tls::format_error(e)),
            #[cfg(not(feature = "tls"))]
            Poll::Ready(Err(e)) => Err(gocompat::format_os_error(e)),
        };

        if let Some(first) = self.first_read.take() {
            // Ignore a send error: it only means that the connection attempt timed out.
            let _ = first.send(preface);
        }
        outcome
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.inner).poll_write(cx, bytes);
        self.unless_unread(outcome, || bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.inner).poll_write_vectored(cx, slices);
        self.unless_unread(outcome, || slices.iter().map(|slice| slice.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.inner).poll_flush(cx);
        self.unless_unread(outcome, || ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// An established connection.
#[derive(Debug)]
pub struct Connection {
    /// The endpoint as written in the configuration.
    pub endpoint: String,
    pub channel: Channel,
    pub peer: String,
    pub local: String,
    pub is_tls: bool,
    pub opened_at: Instant,
    /// Time that it took to connect, which is a few round trips.
    pub dial_time: Duration,
    pub health: watch::Sender<Health>,
    /// When the member last passed a probe in time.
    pub passed_at: Mutex<Option<Instant>>,
    is_lost: AtomicBool,
    activity: Arc<Activity>,
}

impl Connection {
    /// Marks the connection as broken, so that the pool stops using it.
    pub fn mark_lost(&self) {
        self.is_lost.store(true, Ordering::Relaxed);
    }

    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed) || self.is_closed()
    }

    /// Returns whether the socket is gone. A lost connection can still have open calls.
    pub fn is_closed(&self) -> bool {
        self.activity.is_closed.load(Ordering::Relaxed)
    }

    pub fn received_bytes(&self) -> u64 {
        self.activity.received_bytes.load(Ordering::Relaxed)
    }
}

/// Returns the time limit of a connection attempt. The first attempt gets the dial timeout, so that
/// a dead endpoint is reported quickly. Once an attempt has timed out, the limit is at least
/// `CONNECT_TIMEOUT_MIN`, so that a slow endpoint is still reached.
pub fn attempt_timeout(config: &Config, has_timed_out: bool) -> Duration {
    match config.dial_timeout {
        timeout if timeout.is_zero() || has_timed_out => timeout.max(CONNECT_TIMEOUT_MIN),
        timeout => timeout,
    }
}

/// Connects, with TLS if `tls_client` is given, and waits for the server's HTTP/2 preface, all
/// within `timeout`.
///
/// # Errors
/// Returns the cause of the failure, with a message in grpc-go's format.
pub async fn dial(
    name: &str,
    config: &Config,
    tls_client: Option<&TlsClient>,
    timeout: Duration,
) -> Result<Connection, DialError> {
    let address = &Address::parse(name);
    let started = Instant::now();
    let deadline = deadline_after(timeout);

    // As in grpc-go, if the first configured endpoint bypasses `HTTPS_PROXY`, for example because
    // `NO_PROXY` lists it, all endpoints bypass the proxy.
    let may_proxy = match config.endpoints.first().map(|first| Address::parse(first)) {
        Some(Address::Tcp(first)) => proxy_for(&first).is_some(),
        Some(Address::Unix(_)) | None => true,
    };

    // Open the byte stream, including the TLS handshake.
    let connect = open(address, tls_client, may_proxy);
    let (stream, peer, local) = match tokio::time::timeout_at(deadline, connect).await {
        Ok(outcome) => outcome?,
        Err(_) => {
            let text = format!("{DIALING}{}: i/o timeout", dial_text(address));
            return Err(DialError { text, cause: Cause::DialTimeout(timeout) });
        }
    };

    // Start HTTP/2 on the stream.
    let (first_read, preface) = oneshot::channel();
    let activity = Arc::<Activity>::default();
    let io = TokioIo::new(MonitoredStream {
        inner: stream,
        first_read: Some(first_read),
        activity: activity.clone(),
    });
    let other = |text: String| DialError { cause: Cause::Other(text.clone()), text };
    let connected =
        endpoint(address, config).connect_with_connector(OneShotConnector(Some(io))).await;
    let channel = connected.map_err(|e| other(e.to_string()))?;

    // Wait for the server's first bytes, which must be its HTTP/2 preface.
    let first_read = match tokio::time::timeout_at(deadline, preface).await {
        Ok(Ok(first_read)) => first_read,
        Ok(Err(_)) => return Err(preface_error("EOF", Cause::Closed)),
        Err(_) => {
            let waited = gocompat::format_duration(timeout);
            let reason = format!("read {local}->{peer}: no response within {waited}");
            return Err(preface_error(&reason, Cause::PrefaceTimeout(timeout)));
        }
    };
    if let Some(error) = first_read_error(first_read) {
        return Err(error);
    }

    Ok(Connection {
        endpoint: name.to_owned(),
        channel,
        peer,
        local,
        is_tls: tls_client.is_some(),
        opened_at: Instant::now(),
        is_lost: AtomicBool::new(false),
        dial_time: started.elapsed(),
        health: watch::Sender::new(Health::Trusted),
        passed_at: Mutex::default(),
        activity,
    })
}

/// Returns the error for a connection's first read, unless it yielded an HTTP/2 preface.
/// `first_read` holds a cause for any other bytes, or the text of the read error.
fn first_read_error(first_read: Result<Option<Cause>, String>) -> Option<DialError> {
    match first_read {
        Ok(None) => None,
        // When a TLS server responds to a plaintext client, Go reports an unexpected EOF, because
        // the TLS alert is shorter than an HTTP/2 frame header.
        Ok(Some(Cause::UnexpectedTls)) => {
            Some(preface_error("unexpected EOF", Cause::UnexpectedTls))
        }
        Ok(Some(cause)) => Some(preface_error("http2: frame too large", cause)),
        Err(reason) => Some(preface_error(&reason, Cause::from_preface_error(&reason))),
    }
}

/// Returns the error for a connection on which no HTTP/2 preface arrived.
fn preface_error(reason: &str, cause: Cause) -> DialError {
    DialError { text: format!("{NO_PREFACE}{reason}"), cause }
}

fn endpoint(address: &Address, config: &Config) -> Endpoint {
    let authority = match gocompat::split_host_port(address.http_authority()) {
        Some((host, port)) => gocompat::join_host_port(gocompat::without_zone(host), port),
        None => address.http_authority().to_owned(),
    };

    // Fall back to `localhost` if the URI is invalid, because a Unix socket's file name may contain
    // characters that a URI authority cannot.
    let uri = Uri::builder().scheme("http").authority(authority).path_and_query("/").build();
    let uri = uri.unwrap_or_else(|_| Uri::from_static("http://localhost"));
    let window = if config.reaches_unready { DIAGNOSIS_WINDOW_BYTES } else { STREAM_WINDOW_BYTES };
    let mut endpoint = Endpoint::from(uri)
        .initial_stream_window_size(window)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        // Data that was in flight when a call was canceled counts as a stream error. By default, h2
        // closes a connection after 1,024 of those, which would fail all its other calls.
        .http2_max_local_error_reset_streams(None);
    if config.reaches_unready {
        endpoint = endpoint.user_agent(DIAGNOSIS_AGENT).expect("the agent is a valid header value");
    }

    match keepalive(config) {
        Some((interval, timeout)) => endpoint
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout)
            .keep_alive_while_idle(config.keepalive_idle),
        None => endpoint,
    }
}

/// Returns the ping interval and timeout, or `None` if pings are disabled.
fn keepalive(config: &Config) -> Option<(Duration, Duration)> {
    let interval = config.keepalive_time.filter(|interval| !interval.is_zero())?;
    let timeout = match config.keepalive_timeout {
        Duration::ZERO => KEEPALIVE_TIMEOUT_DEFAULT,
        timeout => timeout,
    };
    Some((interval.clamp(KEEPALIVE_MIN, FOREVER), timeout.min(FOREVER)))
}

/// Returns the proxy for `host:port`. grpc-go uses `HTTPS_PROXY` for plaintext connections too, and
/// never `HTTP_PROXY`.
fn proxy_for(authority: &str) -> Option<&'static gocompat::Url> {
    gocompat::Proxies::from_env().select(true, authority)
}

/// Opens a TCP connection to `host:port` by the same route as gRPC calls, which may be a tunnel
/// through `HTTPS_PROXY`.
///
/// # Errors
/// The host cannot be resolved or reached, or the proxy refused the tunnel.
pub async fn connect_tcp(authority: &str) -> io::Result<TcpStream> {
    match proxy_for(authority) {
        Some(proxy) => tunnel(proxy, authority).await,
        None => oxetcd_net::dial(resolve(authority).await?, None).await,
    }
}

/// Resolves `host:port`. As in Go, any host may be in brackets and an empty host is this machine.
async fn resolve(authority: &str) -> io::Result<Vec<SocketAddr>> {
    let address = gocompat::split_host_port(authority)
        .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));

    Ok(match address {
        Some(("", port)) => tokio::net::lookup_host(("localhost", port)).await?.collect(),
        Some((host, port)) => {
            tokio::net::lookup_host((gocompat::resolvable(host), port)).await?.collect()
        }
        None => tokio::net::lookup_host(authority).await?.collect(),
    })
}

async fn tunnel(proxy: &gocompat::Url, authority: &str) -> io::Result<TcpStream> {
    let (host, port) = proxy.host_and_port();
    let port = if port.is_empty() { PROXY_PORT_DEFAULT } else { port };
    let address = gocompat::join_host_port(host, port);

    let connect = async {
        let mut stream = oxetcd_net::dial(resolve(&address).await?, None).await?;
        oxetcd_net::http_connect(&mut stream, proxy, authority).await.map(|()| stream)
    };

    connect.await.map_err(|e| {
        io::Error::other(format!(
            "proxy {address} from HTTPS_PROXY: {}; to connect directly, add the host to NO_PROXY",
            go_text(&e)
        ))
    })
}

async fn open(
    address: &Address,
    tls_client: Option<&TlsClient>,
    may_proxy: bool,
) -> Result<(BoxedIo, String, String), DialError> {
    let failed = |cause: Cause, e: &io::Error| DialError {
        text: format!("{DIALING}{}: {}", dial_text(address), go_text(e)),
        cause,
    };
    let connect_error = |e: io::Error| failed(Cause::from_connect_error(&e), &e);

    match address {
        Address::Tcp(host) => {
            let stream = match proxy_for(host) {
                Some(proxy) if may_proxy => tunnel(proxy, host)
                    .await
                    .map_err(|e| failed(Cause::Other(e.to_string()), &e))?,
                _ => {
                    let addresses = resolve(host)
                        .await
                        .map_err(|e| failed(Cause::Unresolved(e.to_string()), &e))?;
                    oxetcd_net::dial(addresses, None).await.map_err(connect_error)?
                }
            };

            stream.set_nodelay(true).map_err(connect_error)?;
            enable_tcp_keepalive(&stream).map_err(connect_error)?;

            let to_text = |addr: io::Result<SocketAddr>| {
                addr.map(|addr| addr.to_string()).unwrap_or_default()
            };
            let peer = to_text(stream.peer_addr());
            let local = to_text(stream.local_addr());

            let stream = maybe_wrap_tls(stream, address, tls_client).await?;
            Ok((stream, peer, local))
        }
        Address::Unix(path) => {
            let stream = UnixStream::connect(path).await.map_err(connect_error)?;
            let stream = maybe_wrap_tls(stream, address, tls_client).await?;
            Ok((stream, path.clone(), "@".into()))
        }
    }
}

/// Enables TCP keepalive. An idle watch sends nothing, so it would otherwise never notice a dead
/// host or a dropped NAT mapping. grpc-go enables it too, with the system default of two hours.
fn enable_tcp_keepalive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_IDLE)?;
    Ok(sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE_IDLE / 4)?)
}

async fn maybe_wrap_tls<S>(
    stream: S,
    address: &Address,
    tls_client: Option<&TlsClient>,
) -> Result<BoxedIo, DialError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let Some(tls_client) = tls_client else { return Ok(Box::new(stream)) };

    #[cfg(not(feature = "tls"))]
    {
        let _ = address;
        match *tls_client {}
    }
    #[cfg(feature = "tls")]
    match tls_client.handshake(address.server_name(), stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(failed) => {
            let text = format!("transport: authentication handshake failed: {}", failed.text);
            let cause = Cause::from_handshake_error(address.server_name(), failed);
            Err(DialError { text, cause })
        }
    }
}

fn dial_text(address: &Address) -> String {
    match address {
        Address::Tcp(host) => format!("dial tcp {host}"),
        Address::Unix(path) => format!("dial unix {path}"),
    }
}

/// Formats a connect error as Go does, for example `connect: connection refused`.
fn go_text(e: &io::Error) -> String {
    let text = match e.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused",
        io::ErrorKind::ConnectionReset => "connect: connection reset by peer",
        io::ErrorKind::HostUnreachable => "connect: no route to host",
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable",
        io::ErrorKind::TimedOut => "connect: connection timed out",
        io::ErrorKind::NotFound => "connect: no such file or directory",
        io::ErrorKind::PermissionDenied => "connect: permission denied",
        _ => return e.to_string(),
    };
    text.to_owned()
}

/// Error for a request that was never sent because its connection had already closed.
#[derive(Debug)]
pub struct ConnectionClosed;

impl std::fmt::Display for ConnectionClosed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("connection closed")
    }
}

impl std::error::Error for ConnectionClosed {}

/// A tonic connector that yields one established connection and fails every reconnect.
struct OneShotConnector(Option<Io>);

impl tower_service::Service<Uri> for OneShotConnector {
    type Response = Io;
    type Error = ConnectionClosed;
    type Future = Ready<Result<Io, ConnectionClosed>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectionClosed>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(self.0.take().ok_or(ConnectionClosed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_keepalive_settings_follow_grpc_go() {
        let seconds = Duration::from_secs;
        let pings = |interval, timeout| {
            let keepalive_time = Some(seconds(interval));
            let keepalive_timeout = seconds(timeout);
            keepalive(&Config { keepalive_time, keepalive_timeout, ..Config::default() })
        };

        assert_eq!(pings(0, 6), None);
        assert_eq!(pings(2, 0), Some((seconds(10), seconds(20))));
        assert_eq!(pings(11, 6), Some((seconds(11), seconds(6))));
    }

    #[tokio::test]
    async fn last_words_of_a_server_are_read_although_a_write_has_failed() {
        use tokio::io::AsyncWriteExt as _;

        let (client, mut server) = tokio::io::duplex(64);
        server.write_all(b"HTTP/1.1 400 Bad Request\r\n").await.unwrap();
        drop(server);

        let (sender, first_read) = oneshot::channel();
        let stream = MonitoredStream {
            inner: Box::new(client),
            first_read: Some(sender),
            activity: Arc::default(),
        };
        let endpoint = endpoint(&Address::parse("localhost:1"), &Config::default());
        let connector = OneShotConnector(Some(TokioIo::new(stream)));
        let _channel = endpoint.connect_with_connector(connector).await.unwrap();

        assert_eq!(first_read.await, Ok(Ok(Some(Cause::UnexpectedHttp1))));
    }

    #[test]
    fn authority_matches_clientv3() {
        for (text, authority) in [
            ("unix:localhost:20000", "localhost:20000"),
            ("unixs://localhost:20000", "localhost:20000"),
            ("unix:///run/etcd.sock", "etcd.sock"),
            ("unix:a b", "localhost"),
            ("https://[127.0.0.1]:1", "127.0.0.1:1"),
            ("http://[fe80::1%25eth0]:1", "[fe80::1]:1"),
        ] {
            let endpoint = endpoint(&Address::parse(text), &Config::default());
            assert_eq!(
                endpoint.uri().authority().map(|authority| authority.as_str()),
                Some(authority),
                "{text}"
            );
        }
    }
}
