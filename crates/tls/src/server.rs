//! The server side of a TLS handshake.

use crate::live::Live;
use crate::paced::{Pace, SentAway};
use crate::verify::{Findings, Verifier};
use crate::words::told;
use crate::x509::{Certificate, Names};
use rustls::ServerConfig;
use rustls::server::{Acceptor, NoServerSessionStorage};
use rustls::sign::SingleCertAndKey;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

/// Timeout of the whole handshake, as in Go etcd.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Error message for a connection that was evicted before it sent a ClientHello.
const CROWD: &str = "closed idle connection: too many connections have not started a TLS handshake";

/// An encrypted connection to a client.
pub type ServerStream<S> = tokio_rustls::server::TlsStream<S>;

/// A TLS acceptor that always uses the current certificate files.
#[derive(Debug)]
pub struct Server {
    live: Arc<Live>,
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
    /// The names in the client's certificate, if it presented one.
    pub names: Option<Names>,
    /// Whether the client simply disconnected, which is logged only at debug level.
    pub left: bool,
}

impl Server {
    /// Creates an acceptor that offers the given ALPN protocols.
    ///
    /// # Errors
    /// Fails if there is no server certificate, or if client certificates are required but there are no trusted CAs.
    pub fn new(live: Arc<Live>, protocols: &[&str]) -> Result<Server, String> {
        if live.settings().is_empty() {
            return Err("KeyFile and CertFile are not presented".into());
        }
        let protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let server = Server { live, protocols };
        server.config(&Arc::default())?;
        Ok(server)
    }

    fn config(&self, findings: &Arc<Findings>) -> Result<Arc<ServerConfig>, String> {
        let (settings, provider) = (self.live.settings(), self.live.provider());
        let material = self.live.material();
        let serving = material.serving.clone().ok_or("KeyFile and CertFile are not presented")?;
        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&settings.versions())
            .map_err(|e| e.to_string())?;
        let builder = if settings.demands_certificates() {
            let roots = Some(self.live.roots(&material)?);
            let verifier =
                Verifier { settings: settings.clone(), material, roots, host: None, findings: findings.clone() };
            builder.with_client_cert_verifier(Arc::new(verifier))
        } else {
            builder.with_no_client_auth()
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(serving)));
        config.alpn_protocols.clone_from(&self.protocols);
        // Disable resumption, because a resumed session would skip the revocation and allow list checks.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// Performs the server handshake with a 10 second timeout. `limiter` schedules the CPU-intensive steps, and an idle client uses only its connection.
    ///
    /// # Errors
    /// Fails if the handshake does not complete. For TLS errors, the client has been sent an alert.
    pub async fn handshake<S>(&self, stream: S, pace: &Pace) -> Result<ServerStream<S>, Rejected>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut server_name = String::new();
        let findings = Arc::<Findings>::default();
        let shaking = self.shake(stream, pace, &mut server_name, &findings);
        let late = |_| Err(io::Error::from(io::ErrorKind::TimedOut));
        timeout(HANDSHAKE_TIMEOUT, shaking).await.unwrap_or_else(late).map_err(|e| {
            let found = findings.take();
            let left = found.refusal.is_none() && e.kind() == io::ErrorKind::UnexpectedEof;
            let names = found.shown.map(|shown| shown.names);
            Rejected { error: found.refusal.unwrap_or_else(|| told(&e)), server_name, names, left }
        })
    }

    async fn shake<S>(
        &self,
        stream: S,
        pace: &Pace,
        server_name: &mut String,
        findings: &Arc<Findings>,
    ) -> io::Result<ServerStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let first = pace.await_first(LazyConfigAcceptor::new(Acceptor::default(), stream)).await;
        let begun: StartHandshake<S> = first.map_err(|SentAway| io::Error::other(CROWD))??;
        *server_name = begun.client_hello().server_name().unwrap_or_default().to_owned();
        let config = self.config(findings).map_err(io::Error::other)?;
        pace.run(begun.into_stream(config)).await
    }
}

/// Returns the names in the client's verified certificate, or `None` if it presented none.
pub fn names_shown<S>(stream: &ServerStream<S>) -> Option<Names> {
    let leaf = stream.get_ref().1.peer_certificates()?.first()?;
    // The certificate already parsed successfully during verification.
    Certificate::parse(leaf).ok().map(|leaf| leaf.names())
}

impl std::fmt::Display for Rejected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.error)
    }
}
impl std::error::Error for Rejected {}

impl Rejected {
    /// Creates a rejection for a connection that has already completed its handshake.
    pub fn of<S>(stream: &ServerStream<S>, error: String) -> Rejected {
        let server_name = stream.get_ref().1.server_name().unwrap_or_default().to_owned();
        Rejected { error, server_name, names: names_shown(stream), left: false }
    }

    /// Logs the rejection in Go etcd's format. `endpoint` is `client` or `peer`.
    pub fn log(&self, endpoint: &str, remote: &str) {
        let Rejected { error, server_name, names, left } = self;
        let (error, server_name) = (error.as_str(), server_name.as_str());
        let addresses = |names: &Names| names.ips.iter().map(ToString::to_string).collect::<Vec<_>>();
        macro_rules! rejected {
            ($level:ident, $text:literal) => {
                match names {
                    Some(names) => tracing::$level!(
                        "remote-addr" = remote,
                        "server-name" = server_name,
                        "ip-addresses" = ?addresses(names),
                        "dns-names" = ?names.dns,
                        error,
                        $text
                    ),
                    None => tracing::$level!("remote-addr" = remote, "server-name" = server_name, error, $text),
                }
            };
        }
        match (endpoint, left) {
            ("peer", false) => rejected!(warn, "rejected connection on peer endpoint"),
            ("peer", true) => rejected!(debug, "rejected connection on peer endpoint"),
            (_, false) => rejected!(warn, "rejected connection on client endpoint"),
            (_, true) => rejected!(debug, "rejected connection on client endpoint"),
        }
    }
}
