//! The client side of a TLS handshake.

use crate::errors::{alert_text, format_error};
use crate::store::CertStore;
use crate::stream::Stream;
use crate::verify::{Verifier, VerifyDetails, VerifyReport};
use crate::x509::{CertSummary, Certificate};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

/// A TLS connector that always uses the current certificate files.
#[derive(Debug)]
pub struct Client {
    store: Arc<CertStore>,
    protocols: Vec<Vec<u8>>,
}

impl Client {
    /// Creates a connector that offers the given ALPN protocols.
    ///
    /// # Errors
    /// Fails if verification is enabled but there are no trusted CAs.
    pub fn new(store: Arc<CertStore>, protocols: &[&str]) -> Result<Client, String> {
        let protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let client = Client { store, protocols };
        client.store.start_reloader()?;

        // Build a configuration once, so that an error is reported before the first connection.
        client.config("", &Arc::default())?;
        Ok(client)
    }

    fn config(&self, host: &str, report: &Arc<VerifyReport>) -> Result<Arc<ClientConfig>, String> {
        let settings = self.store.settings();
        let provider = self.store.provider();
        let material = self.store.material();
        let client_cert = material.client_cert().cloned();

        let verifier = Verifier {
            settings: settings.clone(),
            roots: if settings.skip_verify { None } else { Some(self.store.roots(&material)?) },
            material,
            host: Some(host.to_owned()),
            is_masked: false,
            report: report.clone(),
        };

        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&settings.versions())
            .map_err(|e| e.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match client_cert {
            Some(client_cert) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_cert)))
            }
            None => builder.with_no_client_auth(),
        };

        config.alpn_protocols.clone_from(&self.protocols);
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Performs a handshake and verifies that the server is `host`, a name or IP address without
    /// brackets or port.
    ///
    /// # Errors
    /// Returns Go's message for the failure.
    pub async fn connect<S>(&self, host: &str, stream: S) -> Result<ClientStream<S>, String>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.handshake(host, stream).await.map_err(|error| error.text)
    }

    /// Performs a handshake like `connect`, but returns a structured error for diagnostics.
    ///
    /// # Errors
    /// Returns Go's message, the kind of failure and the server's certificate.
    #[expect(clippy::result_large_err, reason = "the stream is larger than the error")]
    pub async fn handshake<S>(
        &self,
        host: &str,
        stream: S,
    ) -> Result<ClientStream<S>, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let settings = self.store.settings();
        let host = settings.server_name.as_deref().unwrap_or(host);

        // This name is only used for SNI. If rustls rejects the host name, substitute an IP
        // address, for which it sends no SNI.
        let name =
            ServerName::try_from(host.to_owned()).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST).into());

        self.store.refresh().await.map_err(HandshakeError::other)?;
        let report = Arc::<VerifyReport>::default();
        let config = self.config(host, &report).map_err(HandshakeError::other)?;
        let connector = TlsConnector::from(config);

        let connected = connector.connect(name, stream).await;
        let details = report.take();
        match connected {
            Ok(stream) => Ok(Stream::new(stream, &self.store, details)),
            Err(e) => Err(HandshakeError::from_io(&e, details)),
        }
    }
}

/// A failed client-side TLS handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeError {
    /// The error message, as Go formats it.
    pub text: String,
    pub reason: HandshakeErrorKind,
    /// The certificate that the server presented.
    pub peer_cert: Option<CertSummary>,
}

/// The cause of a handshake failure, used to choose a hint for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeErrorKind {
    /// The server responded with something other than TLS.
    NotTls,
    /// The server closed the connection without sending an alert.
    Closed,
    /// The certificate is not signed by a trusted CA.
    UnknownAuthority,
    /// The certificate has expired or is not yet valid.
    OutsideValidity,
    /// The certificate is not valid for the requested host.
    HostnameMismatch,
    /// The certificate is not accepted for another reason.
    InvalidCertificate,
    /// The server sent a TLS alert. Holds Go's description of it.
    Alert(String),
    /// Any other handshake failure.
    Other,
}

impl HandshakeError {
    fn other(text: String) -> HandshakeError {
        HandshakeError { text, reason: HandshakeErrorKind::Other, peer_cert: None }
    }

    fn from_io(e: &io::Error, details: VerifyDetails) -> HandshakeError {
        let rustls_error = e.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        let reason = match rustls_error {
            Some(error) => HandshakeErrorKind::from_rustls(error),
            None => match e.kind() {
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                    HandshakeErrorKind::Closed
                }
                _ => HandshakeErrorKind::Other,
            },
        };

        HandshakeError {
            text: details.error.unwrap_or_else(|| format_error(e)),
            reason: details.reason.unwrap_or(reason),
            peer_cert: details.peer_cert,
        }
    }
}

impl HandshakeErrorKind {
    fn from_rustls(error: &rustls::Error) -> HandshakeErrorKind {
        use rustls::Error as E;
        match error {
            E::InvalidMessage(_) => HandshakeErrorKind::NotTls,
            E::InvalidCertificate(_) => HandshakeErrorKind::InvalidCertificate,
            E::AlertReceived(alert) => HandshakeErrorKind::Alert(alert_text(*alert)),
            _ => HandshakeErrorKind::Other,
        }
    }
}

/// A TLS connection to a server.
pub type ClientStream<S> = Stream<tokio_rustls::client::TlsStream<S>>;

impl<S> ClientStream<S> {
    /// Returns a summary of the server's leaf certificate.
    pub fn peer_cert(&self) -> Option<CertSummary> {
        let (_, connection) = self.inner.get_ref();
        let leaf = connection.peer_certificates()?.first()?;
        // The certificate already parsed successfully during verification.
        Certificate::parse(leaf).ok().map(|leaf| leaf.summary())
    }
}
