//! The server side of a TLS handshake.

use crate::client_chain::ClientChain;
use crate::errors::{format_error, format_time};
use crate::limiter::{Evicted, HandshakeLimiter};
use crate::rejection::RejectionKind;
use crate::sni::{self, MaskedStream};
use crate::store::CertStore;
use crate::stream::Stream;
use crate::verify::{Verifier, VerifyDetails, VerifyReport};
use crate::x509::{CertNames, CertSummary, Certificate};
use rustls::ServerConfig;
use rustls::server::{Accepted, NoServerSessionStorage};
use rustls::sign::SingleCertAndKey;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::StartHandshake;

/// Timeout of the whole handshake, as in Go etcd.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Error message for a connection that was evicted before it sent a ClientHello.
const EVICTED_MESSAGE: &str =
    "closed idle connection: too many connections have not started a TLS handshake";

/// An encrypted connection to a client.
pub type ServerStream<S> = Stream<tokio_rustls::server::TlsStream<MaskedStream<S>>>;

/// A connection whose ClientHello has been read, but not responded to.
pub struct Hello<S> {
    /// Boxed, because each future that this is passed through keeps room for a copy.
    accepted: Box<Accepted>,
    stream: MaskedStream<S>,
    deadline: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Hello<S> {
    /// Begins a handshake, which must end within 10 seconds. `reserve` gets each further number of
    /// bytes that buffering the ClientHello takes, and may end the handshake with an error.
    ///
    /// # Errors
    /// Fails like [`Server::handshake`].
    #[expect(clippy::result_large_err, reason = "it returns once for each connection")]
    pub async fn read(
        stream: S,
        limiter: &HandshakeLimiter,
        mut reserve: impl FnMut(usize) -> io::Result<()>,
    ) -> Result<Hello<S>, Rejected> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let reading = async {
            let first = limiter.await_first_message(sni::read_hello(stream, &mut reserve)).await;
            first.map_err(|Evicted| io::Error::other(EVICTED_MESSAGE))?
        };

        match before(deadline, pin!(reading)).await {
            Ok((accepted, stream)) => Ok(Hello { accepted: Box::new(accepted), stream, deadline }),
            Err(e) => Err(Rejected::during_handshake(&e, String::new(), VerifyDetails::default())),
        }
    }

    /// Returns whether the client offers the ALPN protocol `name`.
    pub fn offers(&self, name: &str) -> bool {
        let offered = self.accepted.client_hello().alpn();
        offered.into_iter().flatten().any(|protocol| protocol == name.as_bytes())
    }
}

impl<S> std::fmt::Debug for Hello<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.accepted.client_hello().fmt(f)
    }
}

/// A TLS acceptor that always uses the current certificate files.
#[derive(Debug)]
pub struct Server {
    store: Arc<CertStore>,
    /// ALPN protocols in order of preference. If empty, any client is accepted without ALPN.
    protocols: Vec<Vec<u8>>,
}

/// An incoming connection that failed the handshake or a later check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// The error message, as Go formats it.
    pub error: String,
    /// The server name that the client requested through SNI.
    pub server_name: String,
    /// The client's certificate, if it presented one.
    pub cert: Option<CertSummary>,
    /// The kind of rejection, or `None` if the client has left or stayed silent.
    pub kind: Option<RejectionKind>,
    /// Whether the client simply disconnected, which is logged only at debug level.
    pub disconnected: bool,
}

impl Server {
    /// Creates an acceptor that offers the given ALPN protocols.
    ///
    /// # Errors
    /// Fails if there is no server certificate, or if client certificates are required but there
    /// are no trusted CAs.
    pub fn new(store: Arc<CertStore>, protocols: &[&str]) -> Result<Server, String> {
        if store.settings().is_empty() {
            return Err("KeyFile and CertFile are not presented".into());
        }

        let protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let server = Server { store, protocols };

        // Build a configuration once, so that an error is reported before the first connection.
        server.config(&Arc::default(), false)?;

        server.store.start_reloader()?;
        Ok(server)
    }

    /// Returns an acceptor that prefers the ALPN protocols in the opposite order.
    pub fn with_reversed_protocols(&self) -> Server {
        Server {
            store: self.store.clone(),
            protocols: self.protocols.iter().rev().cloned().collect(),
        }
    }

    /// Returns the configuration of one handshake. For `is_masked`, see the `sni` module.
    fn config(
        &self,
        report: &Arc<VerifyReport>,
        is_masked: bool,
    ) -> Result<Arc<ServerConfig>, String> {
        let mut provider = self.store.provider().clone();
        if is_masked {
            provider = Arc::new(sni::unmasking_provider(&provider));
        }

        let settings = self.store.settings();
        let material = self.store.material();
        let server_cert =
            material.server_cert.clone().ok_or("KeyFile and CertFile are not presented")?;

        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&settings.versions())
            .map_err(|e| e.to_string())?;
        let builder = if settings.requires_client_cert() {
            let roots = Some(self.store.roots(&material)?);
            let verifier = Verifier {
                settings: settings.clone(),
                material,
                roots,
                host: None,
                is_masked,
                report: report.clone(),
            };
            builder.with_client_cert_verifier(Arc::new(verifier))
        } else {
            builder.with_no_client_auth()
        };

        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(server_cert)));
        config.alpn_protocols.clone_from(&self.protocols);

        // Disable resumption, because a resumed session would skip the revocation and allow list
        // checks.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;

        Ok(Arc::new(config))
    }

    /// Performs the server handshake: [`Hello::read`], and then [`Server::respond`].
    ///
    /// # Errors
    /// Fails if the handshake does not complete. For TLS errors, the client has been sent an alert.
    #[expect(clippy::result_large_err, reason = "the stream is larger than the error")]
    pub async fn handshake<S>(
        &self,
        stream: S,
        limiter: &HandshakeLimiter,
        reserve: impl FnMut(usize) -> io::Result<()>,
    ) -> Result<ServerStream<S>, Rejected>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.respond(Hello::read(stream, limiter, reserve).await?, limiter).await
    }

    /// Completes a handshake. `limiter` schedules the CPU-intensive steps. A handshake that is
    /// waiting for its client does not hold up other handshakes.
    ///
    /// # Errors
    /// Fails like [`Server::handshake`].
    #[expect(clippy::result_large_err, reason = "the stream is larger than the error")]
    pub async fn respond<S>(
        &self,
        Hello { accepted, stream, deadline }: Hello<S>,
        limiter: &HandshakeLimiter,
    ) -> Result<ServerStream<S>, Rejected>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let server_name = accepted.client_hello().server_name().unwrap_or_default().to_owned();
        let report = Arc::<VerifyReport>::default();

        let responding = async {
            self.store.refresh().await.map_err(io::Error::other)?;
            let config = self.config(&report, stream.is_masked()).map_err(io::Error::other)?;
            let steps = pin!(StartHandshake::from_parts(*accepted, stream).into_stream(config));
            limiter.run(steps).await
        };
        let mut encrypted = match before(deadline, pin!(responding)).await {
            Ok(encrypted) => encrypted,
            Err(e) => return Err(Rejected::during_handshake(&e, server_name, report.take())),
        };

        let (stream, _) = encrypted.get_mut();
        stream.end_handshake();
        Ok(Stream::new(encrypted, &self.store, report.take()))
    }

    /// Returns the verified certificates of the client of `stream`, if it has presented any.
    pub fn client_chain<S>(&self, stream: &ServerStream<S>) -> Option<ClientChain> {
        ClientChain::of(stream, &self.store)
    }
}

/// Awaits `work` until `deadline`. It is pinned, because this future would otherwise hold it twice.
async fn before<T>(
    deadline: Instant,
    work: Pin<&mut impl Future<Output = io::Result<T>>>,
) -> io::Result<T> {
    timeout_at(deadline, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Returns the names in the client's verified certificate, or `None` if it presented none.
pub fn peer_cert_names<S>(stream: &ServerStream<S>) -> Option<CertNames> {
    peer_cert(stream).map(|cert| cert.names)
}

fn peer_cert<S>(stream: &ServerStream<S>) -> Option<CertSummary> {
    let (_, connection) = stream.inner.get_ref();
    let leaf = connection.peer_certificates()?.first()?;
    // The certificate already parsed successfully during verification.
    Certificate::parse(leaf).ok().map(|leaf| leaf.summary())
}

impl std::fmt::Display for Rejected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.error)
    }
}
impl std::error::Error for Rejected {}

impl Rejected {
    fn during_handshake(
        error: &io::Error,
        server_name: String,
        details: VerifyDetails,
    ) -> Rejected {
        let disconnected = details.error.is_none() && error.kind() == io::ErrorKind::UnexpectedEof;
        Rejected {
            error: details.error.unwrap_or_else(|| format_error(error)),
            server_name,
            cert: details.peer_cert,
            kind: details.kind.or_else(|| RejectionKind::of_handshake(error)),
            disconnected,
        }
    }

    /// Creates a rejection for a certificate that has passed the handshake, but is not allowed.
    pub fn after_handshake<S>(stream: &ServerStream<S>, error: String) -> Rejected {
        let (_, connection) = stream.inner.get_ref();
        let server_name = connection.server_name().unwrap_or_default().to_owned();
        let kind = Some(RejectionKind::NotAllowed);
        Rejected { error, server_name, cert: peer_cert(stream), kind, disconnected: false }
    }

    /// Returns whether the handshake timed out.
    pub fn was_silent(&self) -> bool {
        self.error == format_error(&io::Error::from(io::ErrorKind::TimedOut))
    }

    /// Logs the rejection in Go etcd's format, and adds the certificate's name, issuer and expiry.
    /// `endpoint` is `client` or `peer`.
    pub fn log(&self, endpoint: &str, remote: &str) {
        let Rejected { error, server_name, cert, disconnected, .. } = self;
        let error = error.as_str();
        let server_name = server_name.as_str();
        let addresses =
            |names: &CertNames| names.ips.iter().map(ToString::to_string).collect::<Vec<_>>();

        macro_rules! rejected {
            ($level:ident, $text:literal) => {
                match cert {
                    Some(cert) => tracing::$level!(
                        "remote-addr" = remote,
                        "server-name" = server_name,
                        "ip-addresses" = ?addresses(&cert.names),
                        "dns-names" = ?cert.names.dns,
                        "cert-name" = cert.names.primary(),
                        "cert-issuer" = cert.issuer,
                        "cert-not-after" = format_time(cert.not_after),
                        error,
                        $text
                    ),
                    None => tracing::$level!("remote-addr" = remote, "server-name" = server_name, error, $text),
                }
            };
        }

        match (endpoint, disconnected) {
            ("peer", false) => rejected!(warn, "rejected connection on peer endpoint"),
            ("peer", true) => rejected!(debug, "rejected connection on peer endpoint"),
            (_, false) => rejected!(warn, "rejected connection on client endpoint"),
            (_, true) => rejected!(debug, "rejected connection on client endpoint"),
        }
    }
}
