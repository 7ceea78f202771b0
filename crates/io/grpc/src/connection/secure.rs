//! Sets up an accepted client connection as plaintext or TLS, or detects which of the two the
//! client uses. This runs on the thread that will serve the connection.

use crate::accounting::connection_info::ConnectionInfo;
use crate::accounting::memory::{Purpose, Reservation};
use crate::client_log::remote_text;
use crate::connection::policy::PREFACE_TIMEOUT;
use crate::connection::receive_buffer::ClientSocket;
use crate::connection::unready::Gate;
use crate::observation::clients::ClientRegistry;
use futures_util::future::BoxFuture;
use member::access::Origin;
use oxetcd_net::{BoxedIo, Io};
use rustix::net::RecvFlags;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tls::{
    ClientChain, HandshakeLimiter, Hello, Rejected, ReverseLookup, Server, ServerStream,
    check_address,
};
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

/// First byte of a TLS connection: a handshake record.
const HANDSHAKE: u8 = 0x16;
/// Memory of an idle connection in bytes, without and with TLS. These are lower bounds, because a
/// high estimate would refuse requests while memory is free. The accountant measures the rest.
const PLAIN_CONNECTION_BYTES: usize = 16 << 10;
const TLS_CONNECTION_BYTES: usize = 24 << 10;
/// Memory of a TLS handshake without its ClientHello, in bytes. This is a high estimate, because
/// thousands can be accepted before any has allocated memory that could be measured.
const TLS_HANDSHAKE_BYTES: usize = 48 << 10;

/// A socket that is not registered with a tokio runtime yet.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

/// How a listener's connections are secured.
#[derive(Clone)]
pub enum Security {
    Plain,
    Tls(TlsPolicy),
    /// Accepts both plaintext and TLS, distinguished by the first byte. Used for an address that
    /// appears in both an `http` and an `https` URL.
    Either(TlsPolicy),
}

/// The TLS server of a listener and its rules for client certificates.
#[derive(Clone)]
pub struct TlsPolicy {
    pub server: Arc<Server>,
    /// Whether a client certificate's common name identifies an etcd user (`--client-cert-auth`).
    pub client_cert_auth: bool,
    /// If set, a client certificate must be valid for the address that the connection comes from.
    pub addresses: Option<ReverseLookup>,
}

impl std::fmt::Debug for Security {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Security::Plain => "Plain",
            Security::Tls(_) => "Tls",
            Security::Either(_) => "Either",
        })
    }
}

/// A client connection that is ready for requests, after its TLS handshake if it has one.
pub(crate) struct Secured {
    pub io: BoxedIo,
    pub conn: ConnectionInfo,
    /// The client's certificates, if it has presented any.
    pub chain: Option<ClientChain>,
}

impl Secured {
    fn plain(stream: impl Socket) -> Secured {
        let remote = stream.remote();
        let address = remote.map(|address| address.to_string());

        let conn = ConnectionInfo {
            remote: remote.map(Arc::new),
            origin: Some(Arc::new(Origin { address, ..Origin::default() })),
            local: stream.local(),
            ..ConnectionInfo::default()
        };
        Secured { io: Box::new(stream), conn, chain: None }
    }
}

/// A TCP or Unix socket connected to a client.
pub(crate) trait Socket: Io + Sync {
    /// Returns the first byte without consuming it, or `None` if the client disconnected without
    /// sending any.
    fn peek(&self) -> impl Future<Output = io::Result<Option<u8>>> + Send;
    /// Returns the client's address, or `None` for a Unix socket.
    fn remote(&self) -> Option<SocketAddr>;
    /// Returns the local address, or `None` for a Unix socket.
    fn local(&self) -> Option<SocketAddr>;
}

impl Socket for ClientSocket {
    async fn peek(&self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let len = self.tcp.peek(&mut first).await?;
        Ok((len > 0).then_some(first[0]))
    }

    fn remote(&self) -> Option<SocketAddr> {
        self.tcp.peer_addr().ok().map(canonical)
    }

    fn local(&self) -> Option<SocketAddr> {
        self.tcp.local_addr().ok().map(canonical)
    }
}

/// Converts an IPv4-mapped IPv6 address, as reported by a dual-stack listener, to IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl Socket for UnixStream {
    async fn peek(&self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let peek = || {
            let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
            let (len, _) = rustix::net::recv(self, &mut first, flags)?;
            Ok(len)
        };

        let len = self.async_io(Interest::READABLE, peek).await?;
        Ok((len > 0).then_some(first[0]))
    }

    fn remote(&self) -> Option<SocketAddr> {
        None
    }

    fn local(&self) -> Option<SocketAddr> {
        None
    }
}

impl Security {
    /// Returns the memory to reserve for a connection that has just been accepted, in bytes.
    pub(crate) fn initial_bytes(&self) -> usize {
        match self {
            Security::Plain | Security::Either(_) => PLAIN_CONNECTION_BYTES,
            Security::Tls(_) => TLS_HANDSHAKE_BYTES,
        }
    }

    /// Registers `stream` with the current runtime, and performs the TLS handshake if needed.
    /// Returns `None` if the client disconnected, was rejected or has waited too long at `gate`.
    /// Rejections are logged, and recorded in `clients`.
    ///
    /// The future is boxed, so that an open connection does not keep the handshake's memory.
    pub(crate) fn accept<'a>(
        &'a self,
        stream: Stream,
        handshakes: &'a HandshakeLimiter,
        memory: &'a mut Reservation,
        clients: Option<&'a ClientRegistry>,
        gate: Option<&'a mut Gate>,
    ) -> BoxFuture<'a, Option<Secured>> {
        let log = |e: io::Error| tracing::warn!(error = %e, "failed to serve a client connection");

        Box::pin(async move {
            match stream {
                Stream::Tcp(stream) => {
                    let socket = ClientSocket::new(TcpStream::from_std(stream).map_err(log).ok()?);
                    self.secure(socket, handshakes, memory, clients, gate).await
                }
                Stream::Unix(stream) => {
                    let socket = UnixStream::from_std(stream).map_err(log).ok()?;
                    self.secure(socket, handshakes, memory, clients, gate).await
                }
            }
        })
    }

    async fn secure<S: Socket>(
        &self,
        stream: S,
        handshakes: &HandshakeLimiter,
        memory: &mut Reservation,
        clients: Option<&ClientRegistry>,
        gate: Option<&mut Gate>,
    ) -> Option<Secured> {
        match self {
            Security::Plain => Some(Secured::plain(stream)),
            Security::Tls(policy) => policy.accept(stream, handshakes, memory, clients, gate).await,
            Security::Either(policy) => {
                let first_byte = timeout(PREFACE_TIMEOUT, stream.peek()).await;

                match first_byte {
                    Ok(Ok(Some(HANDSHAKE))) => {
                        policy.accept(stream, handshakes, memory, clients, gate).await
                    }
                    Ok(Ok(Some(_))) => Some(Secured::plain(stream)),
                    // The client disconnected.
                    Ok(Ok(None) | Err(_)) => None,
                    Err(_elapsed) => {
                        metrics::Limit::SilentConnection.report();
                        None
                    }
                }
            }
        }
    }
}

/// Returns the value of [`Origin::common_name`] for a client certificate.
fn certificate_name(names: &tls::CertNames) -> Option<String> {
    if !names.common_name.is_empty() {
        return Some(names.common_name.clone());
    }
    if !names.uris.is_empty() {
        return None;
    }
    Some(names.dns.first().map_or("(unnamed)", String::as_str).to_owned())
}

impl TlsPolicy {
    async fn accept<S: Socket>(
        &self,
        stream: S,
        handshakes: &HandshakeLimiter,
        memory: &mut Reservation,
        clients: Option<&ClientRegistry>,
        gate: Option<&mut Gate>,
    ) -> Option<Secured> {
        let remote = stream.remote();
        let local = stream.local();

        // An unfinished handshake is in transit, so it yields to requests if it stalls.
        let mut held_bytes = TLS_HANDSHAKE_BYTES;
        let _ = memory.hold(Purpose::Transit, held_bytes);
        let reserve = |bytes| {
            held_bytes += bytes;
            memory.hold(Purpose::Transit, held_bytes).map_err(|_| io::ErrorKind::OutOfMemory.into())
        };

        let handshake = match Hello::read(stream, handshakes, reserve).await {
            Ok(hello) => self.respond(hello, handshakes, gate).await?,
            Err(rejected) => Err(rejected),
        };

        let result = match handshake {
            Ok(stream) => {
                memory.set(Purpose::State, TLS_CONNECTION_BYTES);
                let chain = self.server.client_chain(&stream);
                let names = chain.as_ref().map(|chain| &chain.summary().names);

                let admitted = self.admit(&stream, names, remote).await;
                admitted.map(|conn| (stream, ConnectionInfo { local, ..conn }, chain))
            }
            Err(rejected) => Err(rejected),
        };

        match result {
            Ok((stream, conn, chain)) => Some(Secured { io: Box::new(stream), conn, chain }),
            Err(rejected) => {
                if let Some(clients) = clients {
                    clients.record_handshake(remote, &rejected);
                }

                rejected.log("client", &remote_text(remote));
                if rejected.was_silent() {
                    metrics::Limit::SilentConnection.report();
                }
                None
            }
        }
    }

    /// Completes a handshake once `gate` allows that. Returns `None` if it does not.
    async fn respond<S: Socket>(
        &self,
        hello: Hello<S>,
        handshakes: &HandshakeLimiter,
        gate: Option<&mut Gate>,
    ) -> Option<Result<ServerStream<S>, Rejected>> {
        if let Some(gate) = gate {
            if !gate.admit_hello(|name| hello.offers(name)).await {
                return None;
            }
            if gate.is_downgraded {
                let server = self.server.with_reversed_protocols();
                return Some(server.respond(hello, handshakes).await);
            }
        }

        Some(self.server.respond(hello, handshakes).await)
    }

    #[expect(clippy::result_large_err, reason = "it returns once for each connection")]
    async fn admit<S>(
        &self,
        stream: &ServerStream<S>,
        names: Option<&tls::CertNames>,
        remote: Option<SocketAddr>,
    ) -> Result<ConnectionInfo, Rejected> {
        const SKIP_OPTION: &str =
            "client-transport-security.skip-client-san-verification in the configuration file";

        if let (Some(names_of), Some(names), Some(remote)) = (&self.addresses, names, remote) {
            let result = check_address(names, remote.ip(), names_of, SKIP_OPTION).await;
            result.map_err(|error| Rejected::after_handshake(stream, error))?;
        }

        let address = remote.map(|address| address.to_string());
        let mut origin = Origin { address, ..Origin::default() };
        if let Some(names) = names {
            origin.common_name = certificate_name(names);
            origin.uris = names.uris.clone();
        }

        let common_name = match names {
            Some(names) if self.client_cert_auth => Some(names.common_name.clone().into()),
            _ => None,
        };
        Ok(ConnectionInfo {
            is_encrypted: true,
            has_certificate: names.is_some(),
            common_name,
            remote: remote.map(Arc::new),
            origin: Some(Arc::new(origin)),
            ..ConnectionInfo::default()
        })
    }
}
