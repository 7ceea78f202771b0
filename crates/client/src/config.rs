//! Client configuration and endpoint parsing.

use crate::call::Attempt;
use crate::cause::Failures;
use crate::dial::KEEPALIVE_MIN;
use crate::error::Error;
use std::sync::Arc;
use std::time::Duration;

/// Default maximum request size: 2 MiB, as in clientv3.
pub const SEND_BYTES_MAX: usize = 2 << 20;
/// Default time limit of a request. It exceeds the server's default of 7 s, so that the server's
/// more specific error arrives first.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(feature = "tls")]
pub(crate) type TlsClient = tls::Client;
#[cfg(not(feature = "tls"))]
pub(crate) type TlsClient = !;

/// Callback invoked when an attempt of a call starts and when it fails.
pub type Observer = Arc<dyn Fn(&Attempt) + Send + Sync>;

/// Client configuration.
#[derive(Clone)]
pub struct Config {
    /// Endpoints, tried in turn: `host:port`, `http://host:port`, `https://host:port`, `unix:path`
    /// or `unixs:path`. The scheme of the first endpoint decides for all of them whether TLS is
    /// used.
    pub endpoints: Vec<String>,
    /// Whether to accept malformed endpoints, which then fail to connect, as in clientv3.
    pub allow_invalid_endpoints: bool,
    /// Interval at which the client replaces its endpoints with the members' client URLs, as
    /// [`Client::sync`](crate::Client::sync) does. Off by default, because members may advertise
    /// addresses that the client cannot reach.
    pub sync_interval: Option<Duration>,
    /// Time limit of a request that has no other, including its retries. The default is 10 s.
    ///
    /// It does not apply to requests whose duration depends on the size of the database, such as
    /// defragmentation, hashing and physical compaction, nor to the wait for a lock, an election or
    /// the next message of a stream.
    pub request_timeout: Option<Duration>,
    /// TLS files and options. If `None`, TLS is used only when the scheme requires it, with the
    /// operating system's CAs.
    #[cfg(feature = "tls")]
    pub tls: Option<tls::Settings>,
    /// Time limit for the initial login and for the first attempt to connect to an endpoint. Once
    /// an attempt has timed out, later ones get at least 20 s, as in grpc-go. Zero means no limit
    /// on the login and 20 s per connection attempt.
    pub dial_timeout: Duration,
    /// Interval between pings on a silent connection. The default and minimum is 10 s, because by
    /// default servers disconnect a client that pings every 5 s or less. `None` or zero disables
    /// pings.
    pub keepalive_time: Option<Duration>,
    /// Time to wait for a ping response before the connection is considered broken. Zero means 20
    /// s, as in grpc-go.
    pub keepalive_timeout: Duration,
    /// Whether to send keepalive pings even when no call is active. Go etcd rejects those.
    pub keepalive_idle: bool,
    /// How long a call waits for a connection before it fails with `Unavailable`. If `None`, it
    /// waits until its deadline.
    pub connect_wait: Option<Duration>,
    /// Whether to also use an oxetcd member that has not caught up since its start. It shows
    /// no keys, so this is for tools that diagnose or recover a cluster.
    pub reaches_unready: bool,
    /// Maximum request size, in bytes.
    pub send_bytes_max: usize,
    /// Maximum response size, in bytes.
    pub recv_bytes_max: usize,
    /// Size in bytes of a watch's unread events above which it [pauses](crate::Watch#slow-readers).
    /// The default is 256 MiB. clientv3 has no limit.
    pub watch_buffer_bytes: usize,
    /// User name and password, used to fetch a token before the first request.
    pub user: Option<(String, String)>,
    /// An existing auth token to send with requests.
    pub token: Option<String>,
    /// Callback notified of each attempt of a call.
    pub observer: Option<Observer>,
    /// Receives the latest failure cause of each endpoint.
    pub failures: Failures,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            endpoints: vec!["127.0.0.1:2379".into()],
            allow_invalid_endpoints: false,
            sync_interval: None,
            request_timeout: Some(REQUEST_TIMEOUT),
            #[cfg(feature = "tls")]
            tls: None,
            dial_timeout: Duration::from_secs(2),
            keepalive_time: Some(KEEPALIVE_MIN),
            keepalive_timeout: Duration::from_secs(6),
            keepalive_idle: false,
            connect_wait: None,
            reaches_unready: false,
            send_bytes_max: SEND_BYTES_MAX,
            recv_bytes_max: i32::MAX as usize,
            watch_buffer_bytes: 256 << 20,
            user: None,
            token: None,
            observer: None,
            failures: Failures::default(),
        }
    }
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let endpoints: Vec<_> = self.endpoints.iter().map(|url| without_userinfo(url)).collect();
        f.debug_struct("Config").field("endpoints", &endpoints).finish_non_exhaustive()
    }
}

/// Returns `endpoint` without the user name and password that a URL can have.
fn without_userinfo(endpoint: &str) -> String {
    match (endpoint.split_once("://"), endpoint.rsplit_once('@')) {
        _ if endpoint.starts_with("unix") => endpoint.to_owned(),
        (Some((scheme, _)), Some((_, host))) => format!("{scheme}://{host}"),
        (None, Some((_, host))) => host.to_owned(),
        (_, None) => endpoint.to_owned(),
    }
}

/// The network address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A TCP address, as `host:port`.
    Tcp(String),
    /// The path of a Unix socket.
    Unix(String),
}

/// Whether an endpoint's scheme requires TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsMode {
    /// Never use TLS (scheme `http`).
    Plain,
    /// Always use TLS (schemes `https` and `unixs`).
    Tls,
    /// Use TLS if it is configured (scheme `unix`, or no scheme).
    Either,
}

impl TlsMode {
    /// Returns the mode for an endpoint's scheme, by clientv3's rules
    /// (`endpoint.RequiresCredentials`).
    pub fn of(endpoint: &str) -> TlsMode {
        let scheme = endpoint.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        match scheme.as_deref() {
            _ if endpoint.starts_with("unixs:") => TlsMode::Tls,
            Some("https") => TlsMode::Tls,
            Some("http") => TlsMode::Plain,
            _ => TlsMode::Either,
        }
    }
}

impl Address {
    /// Parses an endpoint by clientv3's rules. A path after `host:port` is ignored.
    pub fn parse(endpoint: &str) -> Address {
        let socket_path =
            endpoint.strip_prefix("unix:").or_else(|| endpoint.strip_prefix("unixs:"));
        if let Some(path) = socket_path {
            return Address::Unix(path.strip_prefix("//").unwrap_or(path).to_owned());
        }

        let rest = match endpoint.split_once("://") {
            Some((_, rest)) if TlsMode::of(endpoint) != TlsMode::Either => rest,
            _ => return Address::Tcp(endpoint.to_owned()),
        };

        // If URL parsing fails, use the text up to the first `/` as the address. Go 1.25 and later
        // reject `https://[127.0.0.1]:2379`, but kubeadm's older probes use that form.
        let authority = match gocompat::Url::parse(endpoint) {
            Ok(url) => url.host,
            Err(_) => rest.split('/').next().unwrap_or_default().to_owned(),
        };
        Address::Tcp(authority)
    }

    /// Returns the address without a scheme, as used in a gRPC target.
    pub fn authority(&self) -> &str {
        match self {
            Address::Tcp(text) | Address::Unix(text) => text,
        }
    }

    /// Returns what clientv3 sends as `:authority`: `host:port`, or the last path segment of a
    /// socket file.
    pub(crate) fn http_authority(&self) -> &str {
        match self {
            Address::Tcp(text) => text,
            Address::Unix(path) => path.rsplit('/').next().unwrap_or_default(),
        }
    }

    /// Returns the name that the server's certificate must be valid for: the host, or the file name
    /// of a socket, without port and zone.
    pub fn server_name(&self) -> &str {
        let name = self.http_authority();
        let host = gocompat::split_host_port(name).map_or(name, |(host, _)| host);
        let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        gocompat::without_zone(unbracketed.unwrap_or(host))
    }
}

/// What protects a connection from others, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    None,
    /// The data does not leave the machine.
    Local,
    Tls,
}

impl Config {
    /// Returns the default configuration with the given endpoints.
    ///
    /// ```
    /// let config = oxetcd_client::Config::new(["10.0.0.1:2379", "10.0.0.2:2379"]);
    /// assert_eq!(config.endpoints.len(), 2);
    /// ```
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Config {
        Config { endpoints: endpoints.into_iter().map(Into::into).collect(), ..Config::default() }
    }

    /// Returns the defaults of Go's clientv3, for programs that must behave like Go's.
    #[doc(hidden)]
    pub fn like_clientv3() -> Config {
        Config {
            allow_invalid_endpoints: true,
            request_timeout: None,
            keepalive_time: None,
            ..Config::default()
        }
    }

    /// Fails for the first of `endpoints` that a client with this configuration could never reach.
    pub(crate) fn check<'a>(
        &self,
        endpoints: impl IntoIterator<Item = &'a String>,
    ) -> Result<(), Error> {
        if self.allow_invalid_endpoints {
            return Ok(());
        }

        for endpoint in endpoints {
            if let Some(reason) = self.find_fault(endpoint) {
                return Err(Error::InvalidEndpoint {
                    endpoint: without_userinfo(endpoint),
                    reason,
                });
            }
        }
        Ok(())
    }

    fn find_fault(&self, endpoint: &str) -> Option<&'static str> {
        let first = self.endpoints.first();
        let has_tls = first.is_some_and(|first| self.protection(first) == Protection::Tls);
        let mode = TlsMode::of(endpoint);
        if mode != TlsMode::Either && (mode == TlsMode::Tls) != has_tls {
            return Some("either all endpoints use TLS or none does, and the first one decides");
        }

        let address = match Address::parse(endpoint) {
            Address::Unix(path) => return path.is_empty().then_some("the socket has no path"),
            Address::Tcp(address) => address,
        };
        if endpoint.contains(',') {
            return Some("pass each endpoint as its own string");
        }
        if address.contains("://") {
            return Some("the scheme must be http, https, unix or unixs");
        }

        let Some((host, port)) = gocompat::split_host_port(&address) else {
            return Some("use the form HOST:PORT, with an IPv6 address in brackets");
        };
        if !port.parse::<u16>().is_ok_and(|port| port > 0) {
            return Some("the port must be a number from 1 to 65535");
        }

        let is_host_char = |c: char| c.is_alphanumeric() || ".-_:%".contains(c);
        (!host.chars().all(is_host_char)).then_some("the host has an invalid character")
    }

    /// Returns whether `endpoint` is not among the configured endpoints, and has a weaker transport
    /// than one of them. TLS is stronger than a Unix socket, which is stronger than plain TCP.
    ///
    /// Members may advertise any URL, so check one before you send secrets to it.
    ///
    /// ```
    /// let config = oxetcd_client::Config::new(["https://a:2379"]);
    /// assert!(config.is_downgrade("http://b:2379"));
    /// assert!(!config.is_downgrade("https://b:2379"));
    /// ```
    pub fn is_downgrade(&self, endpoint: &str) -> bool {
        if self.endpoints.iter().any(|configured| configured == endpoint) {
            return false;
        }

        let protection = self.protection(endpoint);
        self.endpoints.iter().any(|configured| self.protection(configured) > protection)
    }

    /// Returns `endpoint` as a client with this configuration would dial it. If its first endpoint
    /// has no TLS, none of its connections has.
    pub(crate) fn as_dialed(&self, endpoint: &str) -> String {
        let first = self.endpoints.first();
        let has_tls = first.is_some_and(|first| self.protection(first) == Protection::Tls);

        match Address::parse(endpoint) {
            Address::Tcp(address) if !has_tls => format!("http://{address}"),
            _ => endpoint.to_owned(),
        }
    }

    fn protection(&self, endpoint: &str) -> Protection {
        match (TlsMode::of(endpoint), Address::parse(endpoint)) {
            (TlsMode::Tls, _) => Protection::Tls,
            #[cfg(feature = "tls")]
            (TlsMode::Either, _) if self.tls.is_some() => Protection::Tls,
            (_, Address::Unix(_)) => Protection::Local,
            (_, Address::Tcp(_)) => Protection::None,
        }
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn tls_client(&self) -> Result<Option<TlsClient>, String> {
        match self.endpoints.iter().find(|endpoint| TlsMode::of(endpoint) == TlsMode::Tls) {
            Some(endpoint) => Err(format!("{endpoint} needs the `tls` feature of oxetcd-client")),
            None => Ok(None),
        }
    }

    /// Builds the TLS client, or returns `None` if connections are plaintext.
    ///
    /// # Errors
    /// Returns Go's error text if the TLS files are invalid or there is no trusted CA.
    #[cfg(feature = "tls")]
    pub(crate) fn tls_client(&self) -> Result<Option<TlsClient>, String> {
        let mode = self.endpoints.first().map_or(TlsMode::Either, |endpoint| TlsMode::of(endpoint));
        let settings = match (mode, &self.tls) {
            (TlsMode::Plain, _) | (TlsMode::Either, None) => return Ok(None),
            (_, settings) => settings.clone().unwrap_or_default(),
        };

        let certs = tls::CertStore::open(settings)?;
        let protocols: &[&str] =
            if self.reaches_unready { &["h2", oxetcd_net::DIAGNOSIS_PROTOCOL] } else { &["h2"] };
        tls::Client::new(certs, protocols).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::Address::{self, Tcp, Unix};
    use super::TlsMode;

    #[test]
    fn only_an_unlisted_endpoint_with_a_weaker_transport_is_a_downgrade() {
        for (configured, endpoint, is_downgrade) in [
            ("https://a:1", "HTTP://a:1", true),
            ("https://a:1", "b:1", true),
            ("https://a:1", "unix:b", true),
            ("https://a:1,http://b:1", "http://b:1", false),
            ("https://a:1,http://b:1", "http://c:1", true),
            ("unix:a", "http://b:1", true),
            ("unix:a", "https://b:1", false),
            ("a:1", "http://b:1", false),
        ] {
            let config = super::Config::new(configured.split(','));
            assert_eq!(config.is_downgrade(endpoint), is_downgrade, "{configured} to {endpoint}");
        }
    }

    #[test]
    fn malformed_endpoints_are_rejected() {
        let is_valid = |endpoints: &[&str]| {
            let config = super::Config::new(endpoints.iter().copied());
            config.check(&config.endpoints).is_ok()
        };

        for endpoint in ["a:1", ":1", "http://a:1/", "https://[fe80::1%25eth0]:1", "unix:a"] {
            assert!(is_valid(&[endpoint]), "{endpoint}");
        }
        for endpoint in [
            "",
            "a",
            "http://a",
            "a:x",
            "a:65536",
            "::1:1",
            " a:1",
            "a:1,b:1",
            "htp://a:1",
            "unix:",
        ] {
            assert!(!is_valid(&[endpoint]), "{endpoint}");
        }

        assert!(is_valid(&["https://a:1", "https://b:1", "c:1"]));
        assert!(!is_valid(&["http://a:1", "https://b:1"]));
    }

    #[test]
    fn https_url_is_a_downgrade_for_a_client_that_would_dial_it_without_tls() {
        let config = super::Config::new(["unix:a"]);
        assert!(config.is_downgrade(&config.as_dialed("https://b:1")));
    }

    #[test]
    fn endpoint_parsing_matches_clientv3() {
        for (text, address, mode, name) in [
            ("127.0.0.1:2379", Tcp("127.0.0.1:2379".into()), TlsMode::Either, "127.0.0.1"),
            ("http://a:1/path", Tcp("a:1".into()), TlsMode::Plain, "a"),
            ("https://a:1/path", Tcp("a:1".into()), TlsMode::Tls, "a"),
            ("https://[::1]:1", Tcp("[::1]:1".into()), TlsMode::Tls, "::1"),
            ("HTTPS://u@a:1?q", Tcp("a:1".into()), TlsMode::Tls, "a"),
            ("https://[fe80::1%25eth0]:1", Tcp("[fe80::1%eth0]:1".into()), TlsMode::Tls, "fe80::1"),
            (
                "https://[127.0.0.1]:2379/",
                Tcp("[127.0.0.1]:2379".into()),
                TlsMode::Tls,
                "127.0.0.1",
            ),
            ("unix:///run/etcd.sock", Unix("/run/etcd.sock".into()), TlsMode::Either, "etcd.sock"),
            ("unix:etcd.sock", Unix("etcd.sock".into()), TlsMode::Either, "etcd.sock"),
            ("unixs://localhost:1", Unix("localhost:1".into()), TlsMode::Tls, "localhost"),
            ("unixs:a", Unix("a".into()), TlsMode::Tls, "a"),
        ] {
            assert_eq!(Address::parse(text), address, "{text}");
            assert_eq!(TlsMode::of(text), mode, "{text}");
            assert_eq!(address.server_name(), name, "{text}");
        }
    }
}
