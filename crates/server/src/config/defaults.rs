//! Defaults that depend on other settings.

use super::RAFT_TIMEOUT_MIN;
use super::table::{Config, DEFAULT_INITIAL_CLUSTER, DEFAULT_NAME};
use super::url::Url;
use crate::logging::{Level, LogRecord};
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

const DEFAULT_HOST: &str = "localhost";
const WARNING_UNARY: Duration = Duration::from_millis(300);
/// Number of applied entries between Raft snapshots when `--snapshot-count` is 0 (etcd
/// `DefaultSnapshotCount`).
const SNAPSHOT_COUNT: u64 = 10_000;
/// Number of Raft entries kept for slow followers when `--snapshot-catchup-entries` is 0 (etcd
/// `DefaultSnapshotCatchUpEntries`).
const SNAPSHOT_CATCHUP_ENTRIES: u64 = 5_000;
/// Largest request that can be replicated, in bytes. A request must fit into one WAL record and one
/// peer message, and both are limited to 512 MiB. Go members have the same limit on peer messages.
const REQUEST_BYTES_MAX: u64 = 511 << 20;

/// Fills in defaults that depend on other settings, such as the advertised URLs when listening on
/// 0.0.0.0 and the single-member initial cluster.
pub fn fill(config: &mut Config, logs: &mut Vec<LogRecord>) {
    if config.warning_unary_request_duration.is_zero() {
        config.warning_unary_request_duration = WARNING_UNARY;
    }
    if config.snapshot_count == 0 {
        config.snapshot_count = SNAPSHOT_COUNT;
    }
    if config.snapshot_catchup_entries == 0 {
        config.snapshot_catchup_entries = SNAPSHOT_CATCHUP_ENTRIES;
    }

    if config.max_request_bytes > REQUEST_BYTES_MAX {
        let record = LogRecord::new(
            Level::Warn,
            "--max-request-bytes exceeds the largest request that can be replicated; lower it",
        );
        logs.push(
            record.with("given", config.max_request_bytes).with("effective", REQUEST_BYTES_MAX),
        );
        config.max_request_bytes = REQUEST_BYTES_MAX;
    }

    config.raft_read_timeout = config.raft_read_timeout.max(RAFT_TIMEOUT_MIN);
    config.raft_write_timeout = config.raft_write_timeout.max(RAFT_TIMEOUT_MIN);

    if !config.join.is_empty() && is_default(&config.initial_advertise_peer_urls, 2380) {
        advertise_peer_listeners(config);
    }
    if advertises_defaults(config) {
        match default_host() {
            Some(host) => advertise(config, &host.to_string(), logs),
            None => logs.push(LogRecord::new(Level::Info, "failed to detect default host")),
        }
    }

    // This must follow the choice of the advertised peer URLs, which it copies.
    if config.name != DEFAULT_NAME && config.initial_cluster == DEFAULT_INITIAL_CLUSTER {
        config.initial_cluster = initial_cluster_of(config);
    }
}

/// Makes a joining member advertise the URLs on which it listens for peers. Go etcd needs no such
/// default, because it checks the advertised URLs against `--initial-cluster`.
fn advertise_peer_listeners(config: &mut Config) {
    let mut urls = Vec::new();
    let mut loopback_urls = Vec::new();
    for url in &config.listen_peer_urls {
        let ip = url.host.parse::<IpAddr>().ok();
        let is_wildcard = ip.is_some_and(|ip| ip.is_unspecified());
        let is_loopback = ip.is_some_and(|ip| ip.is_loopback()) || url.host == DEFAULT_HOST;

        if is_wildcard {
            urls.extend(default_host().map(|host| url.with_host(&host.to_string())));
        } else if is_loopback {
            loopback_urls.push(url.clone());
        } else {
            urls.push(url.clone());
        }
    }

    // The default already leads to a plain listener at this address.
    let is_covered = loopback_urls.iter().any(|url| url.as_str() == "http://127.0.0.1:2380");
    if !urls.is_empty() {
        config.initial_advertise_peer_urls = urls;
    } else if !loopback_urls.is_empty() && !is_covered {
        config.initial_advertise_peer_urls = loopback_urls;
    }
}

impl Config {
    /// Returns the URLs of `--join`. An address without a scheme uses TLS if this member's peer
    /// port does, and port 2380 unless it has one.
    ///
    /// # Errors
    /// An address is invalid.
    pub fn join_urls(&self) -> Result<Vec<Url>, String> {
        let uses_tls = self.listen_peer_urls.iter().any(Url::is_tls);
        let scheme = if uses_tls { "https" } else { "http" };

        let mut urls = Vec::new();
        for address in self.join.split_terminator(',').map(str::trim) {
            let text = match gocompat::split_host_port(address) {
                _ if address.contains("://") || address.is_empty() => address.to_owned(),
                Some(_) => format!("{scheme}://{address}"),
                None => format!("{scheme}://{address}:2380"),
            };

            let invalid =
                |e| format!("invalid --join: {e}; use a form such as {scheme}://HOST:2380");
            urls.push(Url::parse(&text).map_err(invalid)?);
        }
        Ok(urls)
    }
}

fn initial_cluster_of(config: &Config) -> String {
    let name = if config.name.is_empty() { DEFAULT_NAME } else { &config.name };
    let members: Vec<String> =
        config.initial_advertise_peer_urls.iter().map(|u| format!("{name}={u}")).collect();
    members.join(",")
}

fn is_default(urls: &[Url], port: u16) -> bool {
    matches!(urls, [url] if url.host == DEFAULT_HOST && url.port == port)
}

fn listens_on_all_interfaces(urls: &[Url]) -> bool {
    urls.first().is_some_and(|u| u.host == "0.0.0.0")
}

fn peers_need_host(config: &Config) -> bool {
    is_default(&config.initial_advertise_peer_urls, 2380)
        && listens_on_all_interfaces(&config.listen_peer_urls)
}

fn clients_need_host(config: &Config) -> bool {
    is_default(&config.advertise_client_urls, 2379)
        && listens_on_all_interfaces(&config.listen_client_urls)
}

fn advertises_defaults(config: &Config) -> bool {
    peers_need_host(config) || clients_need_host(config)
}

fn advertise(config: &mut Config, host: &str, logs: &mut Vec<LogRecord>) {
    if peers_need_host(config) {
        let url = rehost(&config.initial_advertise_peer_urls[0], host, &config.listen_peer_urls[0]);
        config.initial_advertise_peer_urls = vec![url];
    }
    if clients_need_host(config) {
        let url = rehost(&config.advertise_client_urls[0], host, &config.listen_client_urls[0]);
        config.advertise_client_urls = vec![url];
    }

    let record = LogRecord::new(Level::Info, "detected default host for advertise");
    logs.push(record.with_str("host", host));
}

/// Returns the advertised URL with `host` as its host and the port of the listen URL.
fn rehost(advertised: &Url, host: &str, listen_url: &Url) -> Url {
    let mut url = advertised.clone();
    url.port = listen_url.port;
    url.with_host(host)
}

/// Returns the local IP address of the default route. It is found by connecting a UDP socket, which
/// selects a route without sending packets.
pub(crate) fn default_host() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    // This address is reserved for documentation. It is used only for the route lookup.
    socket.connect("192.0.2.1:9").ok()?;

    let ip = socket.local_addr().ok()?.ip();
    (!ip.is_unspecified()).then_some(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_cluster_defaults_to_member_name() {
        let mut config = Config { name: "infra1".into(), ..Config::default() };
        fill(&mut config, &mut Vec::new());
        assert_eq!(config.initial_cluster, "infra1=http://localhost:2380");

        config = Config::default();
        fill(&mut config, &mut Vec::new());
        assert_eq!(config.initial_cluster, DEFAULT_INITIAL_CLUSTER);
    }

    #[test]
    fn wildcard_listener_advertises_default_host_and_listen_port() {
        let mut config = Config {
            listen_client_urls: Url::parse_list("http://0.0.0.0:7379").unwrap(),
            ..Config::default()
        };
        advertise(&mut config, "10.1.2.3", &mut Vec::new());
        assert_eq!(config.advertise_client_urls[0].as_str(), "http://10.1.2.3:7379");
        assert_eq!(config.initial_advertise_peer_urls[0].as_str(), "http://localhost:2380");
    }

    #[test]
    fn zero_snapshot_settings_mean_the_defaults() {
        let mut config =
            Config { snapshot_count: 0, snapshot_catchup_entries: 0, ..Config::default() };
        fill(&mut config, &mut Vec::new());
        assert_eq!(config, Config::default());
    }

    #[test]
    fn zero_and_too_short_durations_are_raised() {
        let mut config = Config {
            warning_unary_request_duration: Duration::ZERO,
            raft_read_timeout: Duration::from_secs(1),
            ..Config::default()
        };
        fill(&mut config, &mut Vec::new());
        assert_eq!(config.warning_unary_request_duration, WARNING_UNARY);
        assert_eq!(config.raft_read_timeout, RAFT_TIMEOUT_MIN);
    }
}
