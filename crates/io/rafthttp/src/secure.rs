//! TLS for peer connections. ALPN is not used, because this transport supports only HTTP/1 and a
//! peer would pick `h2` if it were offered.

use crate::error::{PeerError, alert_failure};
use crate::io::{Acceptor, BoxedIo, Connecting, Connector, connect_plain, tcp, tcp_to};
use crate::url::{Scheme, Url};
use api::pb::oxetcdpb::DialFailure;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use tls::{CertStore, Client, HandshakeLimiter, Rejected, ReverseLookup, Server, check_address};
use tokio::net::UnixStream;

/// Connects to peers with or without TLS, depending on the URL scheme.
#[derive(Debug)]
pub struct PeerConnector(Arc<ConnectorState>);

#[derive(Debug)]
struct ConnectorState {
    live: Arc<CertStore>,
    /// The local address to bind for outgoing connections.
    from: Option<IpAddr>,
    /// The TLS client. It is created on first use, because loading the system's root certificates
    /// reads many files.
    client: OnceLock<Result<Client, String>>,
}

impl PeerConnector {
    /// Creates a connector. Connections use `from` as their source address if it is set. Otherwise,
    /// the routing table selects one.
    pub fn new(live: Arc<CertStore>, from: Option<IpAddr>) -> PeerConnector {
        PeerConnector(Arc::new(ConnectorState { live, from, client: OnceLock::new() }))
    }
}

impl Connector for PeerConnector {
    fn connect(&self, url: &Url) -> Connecting {
        let proxy = proxy_for(url);
        if !url.scheme.is_tls() && proxy.is_none() {
            return connect_plain(url, self.0.from);
        }

        let url = url.clone();
        let state = self.0.clone();
        Box::pin(async move {
            let raw: BoxedIo = match (proxy, url.scheme) {
                (Some(proxy), _) => {
                    // The kind of a proxy's failure is dropped, because it is not the peer's.
                    let failed = |e| io::Error::other(format!("proxyconnect {}: {e}", proxy.host));
                    state.connect_through(proxy, &url).await.map_err(failed)?
                }
                (None, Scheme::Unix | Scheme::Unixs) => {
                    Box::new(UnixStream::connect(&url.host).await?)
                }
                (None, Scheme::Http | Scheme::Https) => Box::new(tcp(&url, state.from).await?),
            };

            // A Unix socket may also be named `host:port`, with any number as its port.
            let host =
                gocompat::split_host_port(&url.host).map_or(url.host.as_str(), |(host, _)| host);
            if url.scheme.is_tls() { state.encrypt(host, raw).await } else { Ok(raw) }
        })
    }

    fn forward_proxy(&self, url: &Url) -> Option<&gocompat::Url> {
        let proxy = proxy_for(url)?;
        let needs_tunnel = url.scheme.is_tls() || is_socks(proxy);
        if needs_tunnel { None } else { Some(proxy) }
    }
}

/// Converts a failed handshake.
fn handshake_error(error: tls::HandshakeError) -> io::Error {
    use tls::HandshakeErrorKind as K;

    let kind = match &error.reason {
        K::Closed => DialFailure::Other,
        K::Alert(alert) => alert_failure(alert),
        K::NotTls | K::Other => DialFailure::Tls,
        K::UnknownAuthority | K::OutsideValidity | K::HostnameMismatch | K::InvalidCertificate => {
            DialFailure::PeerUntrusted
        }
    };

    // Not all of Go's messages name TLS.
    let prefix = match error.peer_cert {
        _ if error.text.contains("tls: ") || error.reason == K::Closed => "",
        Some(_) => "tls: failed to verify certificate: ",
        None => "tls: ",
    };
    io::Error::other(PeerError::Failed(kind, format!("{prefix}{}", error.text)))
}

impl ConnectorState {
    async fn encrypt(&self, host: &str, raw: BoxedIo) -> io::Result<BoxedIo> {
        let client = self.client.get_or_init(|| Client::new(self.live.clone(), &[]));
        // That fails if there is no CA to trust.
        let untrusted =
            |text| io::Error::other(PeerError::Failed(DialFailure::PeerUntrusted, text));
        let client = client.as_ref().map_err(|text| untrusted(text.clone()))?;

        let host = gocompat::without_zone(host);
        let stream = client.handshake(host, raw).await.map_err(handshake_error)?;
        Ok(Box::new(stream))
    }

    /// Connects to `proxy` and opens a tunnel to `url`, as Go's `http.Transport` does. An HTTP
    /// proxy forwards plain HTTP requests itself, so those need no tunnel.
    async fn connect_through(&self, proxy: &gocompat::Url, url: &Url) -> io::Result<BoxedIo> {
        let (host, port) = proxy.host_and_port();
        let port = match port {
            "" if is_socks(proxy) => 1080,
            "" if proxy.scheme == "https" => 443,
            "" => 80,
            digits => digits.parse().map_err(|_| io::Error::other("invalid port"))?,
        };

        let mut stream: BoxedIo = Box::new(tcp_to((host, port), self.from).await?);
        if proxy.scheme == "https" {
            stream = self.encrypt(host, stream).await?;
        }

        if is_socks(proxy) {
            let (host, port) = url
                .address()
                .ok_or_else(|| io::Error::other("peer URL does not have the form host:port"))?;
            oxetcd_net::socks5_connect(&mut stream, proxy, host, port).await?;
        } else if url.scheme.is_tls() {
            oxetcd_net::http_connect(&mut stream, proxy, &url.host).await?;
        }

        Ok(stream)
    }
}

/// Returns the proxy that the environment selects: `HTTP_PROXY` for http URLs and `HTTPS_PROXY` for
/// https URLs.
fn proxy_for(url: &Url) -> Option<&'static gocompat::Url> {
    match url.scheme {
        Scheme::Http | Scheme::Https => {
            gocompat::Proxies::from_env().select(url.scheme.is_tls(), &url.host)
        }
        Scheme::Unix | Scheme::Unixs => None,
    }
}

fn is_socks(proxy: &gocompat::Url) -> bool {
    matches!(proxy.scheme.as_str(), "socks5" | "socks5h")
}

/// Accepts peer connections with TLS.
pub struct TlsAcceptor(Arc<Inner>);

struct Inner {
    server: Server,
    /// If set, a client certificate must be valid for the address that the connection comes from.
    addresses: Option<ReverseLookup>,
    limiter: HandshakeLimiter,
}

impl TlsAcceptor {
    /// Creates an acceptor that uses the reloadable certificates in `live`.
    ///
    /// # Errors
    /// Fails if there is no server certificate or no trusted CA.
    pub fn new(
        live: Arc<CertStore>,
        addresses: Option<ReverseLookup>,
    ) -> Result<TlsAcceptor, String> {
        let server = Server::new(live, &[])?;
        Ok(TlsAcceptor(Arc::new(Inner { server, addresses, limiter: HandshakeLimiter::default() })))
    }
}

impl Acceptor for TlsAcceptor {
    fn accept(&self, raw: BoxedIo, remote: Option<SocketAddr>) -> Connecting {
        let inner = self.0.clone();
        Box::pin(async move {
            let stream = inner
                .server
                .handshake(raw, &inner.limiter, |_| Ok(()))
                .await
                .map_err(io::Error::other)?;

            let cert_names = tls::peer_cert_names(&stream);
            if let Some(reverse_lookup) = &inner.addresses
                && let Some(names) = cert_names
                && let Some(remote) = remote
            {
                let skip_flag = "--peer-skip-client-san-verification";
                if let Err(error) =
                    check_address(&names, remote.ip(), reverse_lookup, skip_flag).await
                {
                    return Err(io::Error::other(Rejected::after_handshake(&stream, error)));
                }
            }

            Ok(Box::new(stream) as BoxedIo)
        })
    }
}
