//! Builds the client and peer TLS configuration from the flags, including self-signed certificates.
//! Error messages match Go etcd's.

use crate::config::gates::Gate;
use crate::config::{Config, Url, join_urls, tls_version};
use api::pb::oxetcdpb::SettingWarning;
use grpc::TlsPolicy;
use member::Fatal;
use metrics::KeyFileStats;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tls::{CertStore, Settings, self_signed_cert};
use tracing::{info, warn};

/// ALPN protocols offered to clients: HTTP/2 for gRPC, and HTTP/1.1.
const PROTOCOLS: &[&str] = &["h2", "http/1.1"];

/// The loaded TLS certificates and keys for client and peer connections.
#[derive(Clone)]
pub struct Credentials {
    /// TLS files for client listeners, or `None` if clients are served without TLS.
    pub clients: Option<Arc<CertStore>>,
    /// TLS files for dialing peers. They are also used to serve peers if they include a
    /// certificate.
    pub peers: Arc<CertStore>,
    pub connector: Arc<dyn rafthttp::Connector>,
}

/// What happens to a self-signed certificate that has to be generated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SelfSigned {
    Save,
    KeepInMemory,
}

impl Credentials {
    /// Loads the TLS files, generating self-signed certificates if auto TLS is enabled.
    ///
    /// # Errors
    /// A file is missing, or a certificate and key do not match.
    pub fn open(config: &Config) -> Result<Credentials, Fatal> {
        Credentials::load(config, SelfSigned::Save)
    }

    /// Like [`Credentials::open`], but keeps new self-signed certificates in memory.
    ///
    /// # Errors
    /// A file is missing, or a certificate and key do not match.
    pub fn open_read_only(config: &Config) -> Result<Credentials, Fatal> {
        Credentials::load(config, SelfSigned::KeepInMemory)
    }

    fn load(config: &Config, self_signed: SelfSigned) -> Result<Credentials, Fatal> {
        let clients = client_settings(config, self_signed)?;
        let peers = peer_settings(config, self_signed)?;

        let urls = [
            &config.listen_client_urls,
            &config.listen_client_http_urls,
            &config.listen_metrics_urls,
        ];
        let is_needed = urls.into_iter().flatten().any(Url::is_tls);
        let opened = if clients.is_empty() { Ok(None) } else { CertStore::open(clients).map(Some) };
        let clients = match opened {
            // Do not fail on unusable client TLS files if no listener needs them, because Go etcd
            // does not even read them in that case.
            Err(error) if !is_needed => {
                warn!(error, "ignoring unusable client TLS files because no client URL uses TLS");
                None
            }
            opened => opened.map_err(Fatal::Config)?,
        };

        let peers = CertStore::open(peers).map_err(Fatal::Config)?;
        let connector =
            Arc::new(rafthttp::PeerConnector::new(peers.clone(), local_address(config)));
        Ok(Credentials { clients, peers, connector })
    }

    /// Returns expiry and reload metrics for the client and the peer TLS files. A side that has no
    /// certificate is omitted.
    pub fn stats(&self) -> Vec<KeyFileStats> {
        let clients = self.clients.iter().map(|live| ("client", live));
        let sides = clients.chain([("peer", &self.peers)]);
        let stats = |(side, live): (&'static str, &Arc<CertStore>)| KeyFileStats {
            side,
            days: live.expiries().into_iter().map(|expiry| (expiry.file, expiry.days)).collect(),
            reloads: live.reloads(),
            failures: live.failed_reloads(),
            stale: live.reload_error().is_some(),
        };

        sides.map(stats).filter(|stats| !stats.days.is_empty()).collect()
    }

    /// Returns a warning for each file in use that has a certificate which is skipped.
    pub fn skipped_certificates(&self) -> Vec<SettingWarning> {
        let stores = self.clients.iter().chain([&self.peers]);
        let problems = BTreeSet::from_iter(stores.flat_map(|store| store.skipped()));

        let warning = |problem| SettingWarning { problem, remedy: tls::SKIPPED_REMEDY.into() };
        problems.into_iter().map(warning).collect()
    }

    /// Returns the TLS acceptor for client URL `url`.
    ///
    /// # Errors
    /// The server certificate or a required trusted CA is missing.
    pub fn client_acceptor(&self, config: &Config, url: &Url) -> Result<TlsPolicy, Fatal> {
        let missing = || {
            Fatal::Config(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} \
                 with HTTPS scheme"
            ))
        };

        let live = self.clients.clone().ok_or_else(missing)?;
        let server = tls::Server::new(live, PROTOCOLS).map_err(Fatal::Config)?;
        Ok(TlsPolicy {
            server: Arc::new(server),
            client_cert_auth: config.client_cert_auth,
            addresses: None,
        })
    }

    /// Returns the TLS acceptor for `--listen-metrics-urls`. It uses the client TLS settings, and
    /// also checks certificate SANs against the remote address.
    ///
    /// # Errors
    /// The server certificate or a required trusted CA is missing.
    pub fn metrics_acceptor(&self, config: &Config) -> Result<TlsPolicy, Fatal> {
        let missing = || {
            Fatal::Config(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics \
                 secure url"
                    .into(),
            )
        };

        let live = self.clients.clone().ok_or_else(missing)?;
        let server = Arc::new(tls::Server::new(live, PROTOCOLS).map_err(Fatal::Config)?);
        let addresses = metrics_san_resolver(config);
        Ok(TlsPolicy { server, client_cert_auth: false, addresses })
    }

    /// Returns the TLS acceptor for peer URL `url`.
    ///
    /// # Errors
    /// The peer certificate or a required trusted CA is missing.
    pub fn peer_acceptor(
        &self,
        config: &Config,
        url: &Url,
    ) -> Result<rafthttp::TlsAcceptor, Fatal> {
        let addresses = peer_san_resolver(config);
        let failed = |reason| {
            Fatal::Config(format!("cannot listen on TLS for {}: {reason}", url.authority()))
        };
        rafthttp::TlsAcceptor::new(self.peers.clone(), addresses).map_err(failed)
    }
}

/// Returns why the peer port admits others than members, or `None` if it does not.
pub fn peer_port_exposure(config: &Config) -> Option<&'static str> {
    let requires_certificate = !uses_peer_auto_tls(config)
        && (config.peer_client_cert_auth || !config.peer_trusted_ca_file.is_empty());
    // File permissions restrict a Unix socket.
    let is_open =
        |url: &Url| url.socket_path().is_none() && !(url.is_tls() && requires_certificate);
    if config.listen_peer_urls.iter().any(is_open) {
        return Some("it does not require a certificate");
    }

    let checks_names =
        !config.peer_cert_allowed_cn.is_empty() || !config.peer_cert_allowed_hostname.is_empty();
    let peer_cas = tls::read_file(&config.peer_trusted_ca_file).unwrap_or_default();
    let client_cas = tls::read_file(&config.trusted_ca_file).unwrap_or_default();
    let shares_ca = tls::trusts_any_ca(&peer_cas, &client_cas);
    (shares_ca && !checks_names).then_some("client certificates are also valid for peers")
}

/// Returns whether `--peer-auto-tls` takes effect, which disables all verification of peers.
fn uses_peer_auto_tls(config: &Config) -> bool {
    config.peer_auto_tls && config.peer_cert_file.is_empty() && config.peer_key_file.is_empty()
}

/// Returns the resolver for checking a peer certificate's SANs against the remote address, or
/// `None` if that check is disabled.
fn peer_san_resolver(config: &Config) -> Option<tls::ReverseLookup> {
    (!config.peer_skip_client_san_verification).then(reverse_resolver)
}

/// Returns the resolver for checking a metrics client certificate's SANs against the remote
/// address, or `None` if that check is disabled.
fn metrics_san_resolver(config: &Config) -> Option<tls::ReverseLookup> {
    (!config.client_skip_client_san_verification).then(reverse_resolver)
}

/// Returns the source address for peer connections (feature gate `SetMemberLocalAddr`, etcd
/// `InferLocalAddr`): the first IP in `--initial-advertise-peer-urls` that is neither loopback nor
/// unspecified.
fn local_address(config: &Config) -> Option<IpAddr> {
    if !config.enabled(Gate::SetMemberLocalAddr) {
        return None;
    }

    let urls = join_urls(&config.initial_advertise_peer_urls);
    info!(
        "advertise-peer-urls" = urls,
        "searching for a suitable member local address in AdvertisePeerURLs"
    );

    let mut addresses =
        config.initial_advertise_peer_urls.iter().filter_map(|url| url.host.parse::<IpAddr>().ok());
    let found = addresses.find(|ip| !ip.is_loopback() && !ip.is_unspecified());
    match found {
        Some(ip) => info!("LocalAddr" = %ip, "setting member local address"),
        None => warn!(
            "advertise-peer-urls" = urls,
            "unable to set a member local address due to lack of suitable local addresses"
        ),
    }

    found
}

fn client_settings(config: &Config, self_signed: SelfSigned) -> Result<Settings, Fatal> {
    let settings = Settings {
        cert: config.cert_file.clone(),
        key: config.key_file.clone(),
        client_cert: config.client_cert_file.clone(),
        client_key: config.client_key_file.clone(),
        trusted_ca: config.trusted_ca_file.clone(),
        crl: config.client_crl_file.clone(),
        client_cert_auth: config.client_cert_auth,
        allowed_cns: config.client_cert_allowed_cn.clone(),
        allowed_hostnames: config.client_cert_allowed_hostname.clone(),
        ..common_tls_settings(config)
    };

    if !config.auto_tls {
        return Ok(settings);
    }
    if !settings.is_empty() {
        warn!("ignoring client auto TLS since certs given");
        return Ok(settings);
    }

    // With `--auto-tls`, keep verifying client certificates if `--trusted-ca-file` is set. Go etcd
    // ignores that CA, and so serves the clients that the operator meant to keep out.
    let settings = if settings.trusted_ca.is_empty() {
        without_verification(config, &settings, "client")
    } else {
        warn!(
            hint = "give each client a certificate from that CA, or remove --trusted-ca-file",
            "requiring client certificates, although Go etcd ignores --trusted-ca-file with \
             --auto-tls"
        );
        settings
    };

    let urls = [&config.listen_client_urls[..], &config.listen_client_http_urls].concat();
    with_self_signed(config, settings, "client", &urls, self_signed)
}

fn peer_settings(config: &Config, self_signed: SelfSigned) -> Result<Settings, Fatal> {
    // As in Go etcd, SRV discovery without a trusted CA verifies peer certificates against the
    // discovery domain. This applies only to the first start, because members know each other's
    // addresses afterward.
    let verifies_domain = !config.discovery_srv.is_empty()
        && config.peer_trusted_ca_file.is_empty()
        && !crate::config::has_wal(config);
    let settings = Settings {
        cert: config.peer_cert_file.clone(),
        key: config.peer_key_file.clone(),
        client_cert: config.peer_client_cert_file.clone(),
        client_key: config.peer_client_key_file.clone(),
        trusted_ca: config.peer_trusted_ca_file.clone(),
        crl: config.peer_crl_file.clone(),
        client_cert_auth: config.peer_client_cert_auth,
        allowed_cns: config.peer_cert_allowed_cn.clone(),
        allowed_hostnames: config.peer_cert_allowed_hostname.clone(),
        server_name: verifies_domain.then(|| config.discovery_srv.clone()),
        ..common_tls_settings(config)
    };

    if !config.peer_auto_tls {
        return Ok(settings);
    }
    if !uses_peer_auto_tls(config) {
        warn!("ignoring peer auto TLS since certs given");
        return Ok(settings);
    }

    let settings = without_verification(config, &settings, "peer");
    with_self_signed(config, settings, "peer", &config.listen_peer_urls, self_signed)
}

fn common_tls_settings(config: &Config) -> Settings {
    Settings {
        min: tls_version(&config.tls_min_version),
        max: tls_version(&config.tls_max_version),
        suites: config.cipher_suites.clone(),
        ..Settings::default()
    }
}

/// Drops the settings that would verify the other side. Go etcd ignores them with `--auto-tls` and
/// `--peer-auto-tls`, and members could never satisfy them with self-signed certificates.
fn without_verification(config: &Config, settings: &Settings, endpoint: &str) -> Settings {
    let verifies_clients = settings.requires_client_cert()
        || !settings.allowed_cns.is_empty()
        || !settings.allowed_hostnames.is_empty();
    if verifies_clients {
        warn!(
            endpoint,
            "ignoring client certificate authentication because auto TLS is enabled; any client \
             can connect"
        );
    }

    common_tls_settings(config)
}

/// Adds a self-signed certificate to `settings`. Verification is disabled, because no CA has signed
/// such certificates.
fn with_self_signed(
    config: &Config,
    settings: Settings,
    dir: &str,
    urls: &[Url],
    self_signed: SelfSigned,
) -> Result<Settings, Fatal> {
    let hosts: Vec<String> = urls.iter().map(|url| url.host.clone()).collect();
    let dir = config.data_path().join("fixtures").join(dir);
    let years = config.self_signed_cert_validity;

    if self_signed == SelfSigned::KeepInMemory {
        let pem = tls::self_signed_pem(&dir, &hosts, years).map_err(Fatal::Config)?;
        return Ok(Settings { pem, skip_verify: true, ..settings });
    }

    let generated = self_signed_cert(&dir, &hosts, years).map_err(Fatal::Config)?;
    platform::inherit_owner(&generated.cert);
    platform::inherit_owner(&generated.key);

    let cert = generated.cert.display().to_string();
    let key = generated.key.display().to_string();
    Ok(Settings { cert, key, skip_verify: true, ..settings })
}

/// Returns a reverse DNS lookup function. Calling that function may block.
fn reverse_resolver() -> tls::ReverseLookup {
    Arc::new(|address| {
        client::dns::Resolver::system().reverse_lookup(address).map_err(|e| e.to_string())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addr_gate_selects_first_non_loopback_peer_ip() {
        let mut config = Config {
            initial_advertise_peer_urls: Url::parse_list(
                "http://127.0.0.1:1,http://192.0.2.7:1,http://name:1",
            )
            .unwrap(),
            ..Config::default()
        };
        assert_eq!(local_address(&config), None);

        config.feature_gates.set("SetMemberLocalAddr=true").unwrap();
        assert_eq!(local_address(&config), Some([192, 0, 2, 7].into()));

        config.initial_advertise_peer_urls =
            Url::parse_list("http://127.0.0.1:1,http://0.0.0.0:1").unwrap();
        assert_eq!(local_address(&config), None);
    }

    #[test]
    fn peer_auto_tls_leaves_the_peer_port_exposed() {
        let mut config = Config {
            listen_peer_urls: Url::parse_list("https://127.0.0.1:1").unwrap(),
            peer_auto_tls: true,
            peer_client_cert_auth: true,
            ..Config::default()
        };
        assert!(peer_port_exposure(&config).is_some());

        config.peer_cert_file = "peer.pem".into();
        assert_eq!(peer_port_exposure(&config), None);
    }

    fn read(text: &str) -> Config {
        let mut config = Config::default();
        crate::config::read_file(text, &mut config).unwrap();
        config
    }

    #[test]
    fn tls_settings_follow_config() {
        let security = "{cert-file: a, key-file: b, client-cert-file: c, client-key-file: d, \
                        trusted-ca-file: e, client-cert-auth: true, allowed-cn: [f], \
                        allowed-hostname: [g]}";
        let config = read(&format!(
            "client-transport-security: {security}\npeer-transport-security: \
             {security}\ncipher-suites: [h]\ntls-min-version: TLS1.2\ntls-max-version: TLS1.3\n"
        ));
        let config = Config { client_crl_file: "i".into(), peer_crl_file: "i".into(), ..config };

        let expected = Settings {
            cert: "a".into(),
            key: "b".into(),
            client_cert: "c".into(),
            client_key: "d".into(),
            trusted_ca: "e".into(),
            client_cert_auth: true,
            allowed_cns: vec!["f".into()],
            allowed_hostnames: vec!["g".into()],
            suites: vec!["h".into()],
            min: Some(tls::Version::Tls12),
            max: Some(tls::Version::Tls13),
            crl: "i".into(),
            ..Settings::default()
        };

        assert_eq!(client_settings(&config, SelfSigned::Save).unwrap(), expected);
        assert_eq!(peer_settings(&config, SelfSigned::Save).unwrap(), expected);
    }

    #[test]
    fn san_verification_is_enabled_unless_skipped() {
        let default = Config::default();
        assert!(peer_san_resolver(&default).is_some() && metrics_san_resolver(&default).is_some());

        let peers = read("peer-transport-security: {skip-client-san-verification: true}");
        assert!(peer_san_resolver(&peers).is_none() && metrics_san_resolver(&peers).is_some());

        let scrapers = read("client-transport-security: {skip-client-san-verification: true}");
        assert!(
            peer_san_resolver(&scrapers).is_some() && metrics_san_resolver(&scrapers).is_none()
        );
    }
}
