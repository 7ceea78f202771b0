//! The client side of a TLS handshake.

use crate::live::Live;
use crate::verify::{Findings, Found, Verifier};
use crate::words::{of_alert, told};
use crate::x509::{Certificate, Shown};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;

/// A TLS connector that always uses the current certificate files.
#[derive(Debug)]
pub struct Client {
    live: Arc<Live>,
    protocols: Vec<Vec<u8>>,
}

impl Client {
    /// Creates a connector that offers the given ALPN protocols.
    ///
    /// # Errors
    /// Fails if verification is enabled but there are no trusted CAs.
    pub fn new(live: Arc<Live>, protocols: &[&str]) -> Result<Client, String> {
        let protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let client = Client { live, protocols };
        client.config("", &Arc::default())?;
        Ok(client)
    }

    fn config(&self, host: &str, findings: &Arc<Findings>) -> Result<Arc<ClientConfig>, String> {
        let (settings, provider) = (self.live.settings(), self.live.provider());
        let material = self.live.material();
        let showing = material.showing.clone();
        let verifier = Verifier {
            settings: settings.clone(),
            roots: if settings.skip_verify { None } else { Some(self.live.roots(&material)?) },
            material,
            host: Some(host.to_owned()),
            findings: findings.clone(),
        };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&settings.versions())
            .map_err(|e| e.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match showing {
            Some(showing) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(showing))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols.clone_from(&self.protocols);
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Performs a handshake and verifies that the server is `host`, a name or IP address without brackets or port.
    ///
    /// # Errors
    /// Returns Go's message for the failure.
    pub async fn connect<S>(&self, host: &str, stream: S) -> Result<ClientStream<S>, String>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.shake(host, stream).await.map_err(|failed| failed.text)
    }

    /// Performs a handshake like `connect`, but returns a structured error for diagnostics.
    ///
    /// # Errors
    /// Returns Go's message, the kind of failure and the server's certificate.
    pub async fn shake<S>(&self, host: &str, stream: S) -> Result<ClientStream<S>, Failed>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let settings = self.live.settings();
        let host = settings.server_name.as_deref().unwrap_or(host);
        // This name is only used for SNI. rustls sends none for an IP address, so one stands in for names that it rejects.
        let name = ServerName::try_from(host.to_owned()).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST).into());
        let findings = Arc::<Findings>::default();
        let connector = TlsConnector::from(self.config(host, &findings).map_err(Failed::plain)?);
        let connected = connector.connect(name, stream).await;
        connected.map(ClientStream).map_err(|e| Failed::of(&e, findings.take()))
    }
}

/// A failed client-side TLS handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failed {
    /// The error message, as Go formats it.
    pub text: String,
    pub reason: Reason,
    /// The certificate that the server presented.
    pub shown: Option<Shown>,
}

/// The cause of a handshake failure, used to choose a hint for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The server responded with something other than TLS.
    NotTls,
    /// The server closed the connection without sending an alert.
    Closed,
    /// The certificate is not signed by a trusted CA.
    UnknownAuthority,
    /// The certificate has expired or is not yet valid.
    OutOfTime,
    /// The certificate is not valid for the requested host.
    WrongName,
    /// The server sent a TLS alert. Holds Go's description of it.
    Alert(String),
    /// Any other handshake failure.
    Other,
}

impl Failed {
    fn plain(text: String) -> Failed {
        Failed { text, reason: Reason::Other, shown: None }
    }

    fn of(e: &io::Error, found: Found) -> Failed {
        let reason = match e.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(error) => Reason::of(error),
            None if matches!(e.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => Reason::Closed,
            None => Reason::Other,
        };
        Failed {
            text: found.refusal.unwrap_or_else(|| told(e)),
            reason: found.reason.unwrap_or(reason),
            shown: found.shown,
        }
    }
}

impl Reason {
    fn of(error: &rustls::Error) -> Reason {
        use rustls::Error as E;
        match error {
            E::InvalidMessage(_) => Reason::NotTls,
            E::AlertReceived(alert) => Reason::Alert(of_alert(*alert)),
            _ => Reason::Other,
        }
    }
}

/// A TLS connection to a server. Its I/O errors also use Go's messages, because in TLS 1.3 a rejected client certificate is reported only on the first read.
#[derive(Debug)]
pub struct ClientStream<S>(tokio_rustls::client::TlsStream<S>);

impl<S> ClientStream<S> {
    /// Returns a summary of the server's leaf certificate.
    pub fn shown(&self) -> Option<Shown> {
        let leaf = self.0.get_ref().1.peer_certificates()?.first()?;
        // The certificate already parsed successfully during verification.
        Certificate::parse(leaf).ok().map(|leaf| leaf.shown())
    }
}

fn in_words<T>(outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
    outcome.map_err(|e| match e.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) {
        true => io::Error::new(e.kind(), told(&e)),
        false => e,
    })
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        in_words(Pin::new(&mut self.0).poll_read(cx, buffer))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        in_words(Pin::new(&mut self.0).poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        in_words(Pin::new(&mut self.0).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        in_words(Pin::new(&mut self.0).poll_shutdown(cx))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        in_words(Pin::new(&mut self.0).poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }
}
