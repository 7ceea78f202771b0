//! Establishes peer connections and enforces their I/O timeouts.
//!
//! Go etcd allows 5 s for each read and write on streams and on connections to the peer port
//! (`ConnReadTimeout` in `rafthttp/peer.go`). Link heartbeats keep streams open. The timeout closes
//! idle pooled connections and connections to peers that disappeared.

use crate::url::{Scheme, Url};
pub use oxetcd_net::BoxedIo;
use parking_lot::Mutex;
use rustix::net::sockopt;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

/// How long a read or a write may wait (etcd `DefaultConnReadTimeout`, `DefaultConnWriteTimeout`).
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalive idle time, and the interval between keepalive probes.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// A future that resolves to an established connection.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<BoxedIo>> + Send>>;

/// Opens connections to peers.
pub trait Connector: Send + Sync + 'static {
    fn connect(&self, url: &Url) -> Connecting;

    /// Returns the HTTP proxy that connections for `url` end at, if any. Requests must then carry
    /// the absolute URL.
    fn forward_proxy(&self, _url: &Url) -> Option<&gocompat::Url> {
        None
    }
}

/// Prepares an accepted connection before requests are read, for example with a TLS handshake. An
/// error rejects the connection.
pub trait Acceptor: Send + Sync + 'static {
    fn accept(&self, raw: BoxedIo, remote: Option<std::net::SocketAddr>) -> Connecting;
}

/// A connector and acceptor without TLS.
#[derive(Clone, Copy, Debug)]
pub struct Plain;

impl Connector for Plain {
    /// Connects to `url`, resolving its host name on every call.
    fn connect(&self, url: &Url) -> Connecting {
        connect_plain(url, None)
    }
}

/// Connects to `url` without TLS. `from` is the local address to bind, if any.
pub(crate) fn connect_plain(url: &Url, from: Option<IpAddr>) -> Connecting {
    let url = url.clone();
    Box::pin(async move {
        match url.scheme {
            Scheme::Http => tcp(&url, from).await.map(|s| Box::new(s) as BoxedIo),
            Scheme::Unix => UnixStream::connect(&url.host).await.map(|s| Box::new(s) as BoxedIo),
            Scheme::Https | Scheme::Unixs => {
                Err(io::Error::other("TLS is not configured for peers"))
            }
        }
    })
}

impl Acceptor for Plain {
    fn accept(&self, raw: BoxedIo, _: Option<std::net::SocketAddr>) -> Connecting {
        Box::pin(std::future::ready(Ok(raw)))
    }
}

/// Opens a TCP connection to `url` with the socket options for peers. `from` is the local address
/// to bind, if any.
///
/// # Errors
/// Fails if the host cannot be resolved or reached, if `from` is not a local address, or if the
/// peer has no address in the same IP family as `from`.
pub(crate) async fn tcp(url: &Url, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let address = url
        .address()
        .ok_or_else(|| io::Error::other("peer URL does not have the form host:port"))?;
    tcp_to(address, from).await
}

/// Opens a TCP connection like [`tcp`], given a host and port instead of a URL.
pub(crate) async fn tcp_to(address: (&str, u16), from: Option<IpAddr>) -> io::Result<TcpStream> {
    let (name, port) = address;
    // As in Go, an empty host is this machine.
    let host = if name.is_empty() { "localhost" } else { gocompat::resolvable(name) };
    let mut found = resolve((host.to_owned(), port)).await?;

    if let Some(from) = from {
        found.retain(|to| to.is_ipv4() == from.is_ipv4());
        if found.is_empty() {
            return Err(io::Error::other(format!(
                "{name} has no address in the same IP family as the local address {from}"
            )));
        }
    }

    let stream = oxetcd_net::dial(found, from).await?;
    configure_socket(&stream)?;
    Ok(stream)
}

type LookupResult = Result<Vec<SocketAddr>, String>;
/// Receives the result of a DNS lookup that is in progress.
type PendingLookup = watch::Receiver<Option<LookupResult>>;

/// DNS lookups in progress, by host and port. If the DNS server does not respond, a lookup blocks a
/// thread for up to a minute, longer than the dial timeout. Later dials share that lookup, so that
/// retries cannot exhaust the threads needed to resolve healthy peers.
static LOOKUPS: Mutex<BTreeMap<(String, u16), PendingLookup>> = Mutex::new(BTreeMap::new());

/// Resolves a host and port, joining a lookup in progress if there is one.
async fn resolve(name: (String, u16)) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = &name;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, *port)]);
    }

    let pending = LOOKUPS.lock().get(&name).cloned();
    let mut lookup = pending.unwrap_or_else(|| spawn_lookup(name.clone()));

    let found = lookup.wait_for(Option::is_some).await.map(|found| found.clone());

    match found {
        Ok(found) => found.unwrap_or_else(|| Ok(Vec::new())).map_err(io::Error::other),
        // The runtime that started the lookup has shut down.
        Err(_) => {
            LOOKUPS.lock().remove(&name);
            Err(io::Error::other("DNS lookup was canceled"))
        }
    }
}

fn spawn_lookup(name: (String, u16)) -> PendingLookup {
    let (sender, lookup) = watch::channel(None);
    LOOKUPS.lock().insert(name.clone(), lookup.clone());

    tokio::spawn(async move {
        let (host, port) = &name;
        let found = tokio::net::lookup_host((host.as_str(), *port)).await;
        LOOKUPS.lock().remove(&name);

        let result = found.map(Iterator::collect).map_err(|e| e.to_string());
        sender.send_replace(Some(result));
    });

    lookup
}

pub(crate) fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE)?;
    Ok(())
}

/// A flag that suspends a connection's read timeout while the server is responding and expects no
/// input. It is shared by the connection and its request handler.
#[derive(Clone, Debug, Default)]
pub(crate) struct RespondingFlag(Arc<AtomicBool>);

impl RespondingFlag {
    /// Sets the flag until the returned guard is dropped. Call this once the request has been read.
    pub fn set(&self) -> RespondingGuard {
        self.0.store(true, Ordering::Relaxed);
        RespondingGuard(self.clone())
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A guard that keeps the read timeout suspended until the last byte of the response is written.
#[derive(Debug)]
pub(crate) struct RespondingGuard(RespondingFlag);

impl Drop for RespondingGuard {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Relaxed);
    }
}

/// A connection whose reads and writes fail if they stay blocked for too long.
pub(crate) struct TimeoutIo {
    io: BoxedIo,
    responding: RespondingFlag,
    reading: Deadline,
    writing: Deadline,
}

impl TimeoutIo {
    /// Wraps `io` with read and write timeouts, where `None` disables the timeout. Reads do not
    /// time out while `responding` is set.
    pub fn new(
        io: BoxedIo,
        responding: RespondingFlag,
        read: Option<Duration>,
        write: Option<Duration>,
    ) -> TimeoutIo {
        TimeoutIo { io, responding, reading: Deadline::new(read), writing: Deadline::new(write) }
    }
}

/// An inactivity timeout that restarts on progress. The timer is rearmed only when it fires, which
/// keeps progress cheap.
struct Deadline {
    timeout: Option<Duration>,
    /// When the timeout expires. Set only while an operation is blocked.
    expires_at: Option<Instant>,
    sleep: Option<Pin<Box<Sleep>>>,
}

impl Deadline {
    fn new(timeout: Option<Duration>) -> Deadline {
        Deadline { timeout, expires_at: None, sleep: None }
    }

    fn progress(&mut self) {
        self.expires_at = None;
    }

    /// Polls the timeout of a blocked operation, and completes with an error when it expires.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let Some(timeout) = self.timeout else { return Poll::Pending };
        let deadline = *self.expires_at.get_or_insert_with(|| Instant::now() + timeout);
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));

        // The timer may still be set to an earlier deadline, because progress does not reset it.
        while sleep.as_mut().poll(cx).is_ready() {
            if Instant::now() >= deadline {
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout"));
            }
            sleep.as_mut().reset(deadline);
        }
        Poll::Pending
    }

    /// Returns `result` if the operation is ready, and otherwise applies the timeout to it.
    fn apply<T>(
        &mut self,
        result: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.progress();
            return result;
        }
        self.poll(cx).map(Err)
    }
}

impl AsyncRead for TimeoutIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_read(cx, buffer);
        if self.responding.is_set() {
            self.reading.progress();
            return result;
        }
        self.reading.apply(result, cx)
    }
}

impl AsyncWrite for TimeoutIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.writing.apply(result, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_flush(cx);
        self.writing.apply(result, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_shutdown(cx);
        self.writing.apply(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write_vectored(cx, parts);
        self.writing.apply(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn concurrent_dials_share_dns_lookup() {
        let name = ("localhost".to_owned(), 2380);
        let first = spawn_lookup(name.clone());
        let second = resolve(name.clone()).await.unwrap();

        assert!(
            second.iter().all(|address| address.ip().is_loopback() && address.port() == 2380),
            "{second:?}"
        );
        assert_eq!(first.borrow().clone(), Some(Ok(second)));
        assert!(!LOOKUPS.lock().contains_key(&name));
    }

    #[tokio::test]
    async fn canceled_lookup_is_retried() {
        let name = ("localhost".to_owned(), 2379);
        LOOKUPS.lock().insert(name.clone(), watch::channel(None).1);
        assert!(resolve(name.clone()).await.is_err());
        assert!(!resolve(name).await.unwrap().is_empty());
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn timed(capacity: usize) -> (TimeoutIo, tokio::io::DuplexStream, RespondingFlag) {
        let (local, remote) = tokio::io::duplex(capacity);
        let responding = RespondingFlag::default();
        (
            TimeoutIo::new(Box::new(local), responding.clone(), Some(IO_TIMEOUT), Some(IO_TIMEOUT)),
            remote,
            responding,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn read_times_out_after_five_idle_seconds() {
        let (mut timed, mut other, _) = timed(8);

        for _ in 0..3 {
            other.write_all(b"x").await.unwrap();
            assert_eq!(timed.read_u8().await.unwrap(), b'x');
            tokio::time::sleep(4 * SECOND).await;
        }

        let begin = Instant::now();
        assert_eq!(timed.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(begin.elapsed().as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn write_times_out_when_peer_stops_reading() {
        let (mut timed, other, _) = timed(8);
        assert_eq!(timed.write_all(&[0; 9]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(other);
    }

    #[tokio::test(start_paused = true)]
    async fn read_timeout_is_suspended_while_responding() {
        let (mut timed, mut other, responding) = timed(8);

        let guard = responding.set();
        let waited = tokio::time::timeout(60 * SECOND, timed.read_u8()).await;
        assert!(waited.is_err());

        drop(guard);
        other.write_all(b"x").await.unwrap();
        assert_eq!(timed.read_u8().await.unwrap(), b'x');
        assert_eq!(timed.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
