//! The flags of `etcd grpc-proxy start` and their conversion to settings.

use cli::{Exit, Flag, Kind, Parsed};
use client::Config;
use server::config::tls_version;
use std::time::Duration;

pub const FLAGS: &[Flag] = &[
    Flag::new("listen-addr", Kind::Text, "127.0.0.1:23790", "listen address"),
    Flag::new(
        "discovery-srv",
        Kind::Text,
        "",
        "domain name to query for SRV records describing cluster endpoints",
    ),
    Flag::new(
        "discovery-srv-name",
        Kind::Text,
        "",
        "service name to query when using DNS discovery",
    ),
    Flag::new(
        "metrics-addr",
        Kind::Text,
        "",
        "listen for endpoint /metrics requests on an additional interface",
    ),
    Flag::switch("insecure-discovery", "accept insecure SRV records"),
    Flag::new("endpoints", Kind::List, "127.0.0.1:2379", "comma separated etcd cluster endpoints"),
    Flag::new(
        "endpoints-auto-sync-interval",
        Kind::Duration,
        "0s",
        "etcd endpoints auto sync interval (disabled by default)",
    ),
    Flag::new(
        "dial-keepalive-time",
        Kind::Duration,
        "0s",
        "keepalive time for client(grpc-proxy) connections (default 0, disable).",
    ),
    Flag::new(
        "dial-keepalive-timeout",
        Kind::Duration,
        "20s",
        "keepalive timeout for client(grpc-proxy) connections (default 20s).",
    ),
    Flag::switch(
        "permit-without-stream",
        "Enable client(grpc-proxy) to send keepalive pings even with no active RPCs.",
    ),
    Flag::new(
        "advertise-client-url",
        Kind::Text,
        "127.0.0.1:23790",
        "advertise address to register (must be reachable by client)",
    ),
    Flag::new(
        "resolver-prefix",
        Kind::Text,
        "",
        "prefix to use for registering proxy (must be shared with other grpc-proxy members)",
    ),
    Flag::new(
        "resolver-ttl",
        Kind::Int,
        "0",
        "specify TTL, in seconds, when registering proxy endpoints",
    ),
    Flag::new("namespace", Kind::Text, "", "string to prefix to all keys for namespacing requests"),
    Flag::switch(
        "enable-pprof",
        "Enable runtime profiling data via HTTP server. Address is at client URL + \
         \"/debug/pprof/\"",
    ),
    Flag::new("data-dir", Kind::Text, "default.proxy", "Data directory for persistent data"),
    Flag::new(
        "memory-limit",
        Kind::Text,
        "0",
        "memory that the process may use, such as 512MiB (0 means the limit of the cgroup or the \
         machine; only in oxetcd)",
    )
    .hidden(),
    Flag::new(
        "max-send-bytes",
        Kind::Int,
        "1572864",
        "message send limits in bytes (default value is 1.5 MiB)",
    ),
    Flag::new(
        "max-recv-bytes",
        Kind::Int,
        "2147483647",
        "message receive limits in bytes (default value is math.MaxInt32)",
    ),
    Flag::new(
        "grpc-keepalive-min-time",
        Kind::Duration,
        "5s",
        "Minimum interval duration that a client should wait before pinging proxy.",
    ),
    Flag::new(
        "grpc-keepalive-interval",
        Kind::Duration,
        "2h0m0s",
        "Frequency duration of server-to-client ping to check if a connection is alive (0 to \
         disable).",
    ),
    Flag::new(
        "grpc-keepalive-timeout",
        Kind::Duration,
        "20s",
        "Additional duration of wait before closing a non-responsive connection (0 to disable).",
    ),
    Flag::new(
        "cert",
        Kind::Text,
        "",
        "identify secure connections with etcd servers using this TLS certificate file",
    ),
    Flag::new(
        "key",
        Kind::Text,
        "",
        "identify secure connections with etcd servers using this TLS key file",
    ),
    Flag::new(
        "cacert",
        Kind::Text,
        "",
        "verify certificates of TLS-enabled secure etcd servers using this CA bundle",
    ),
    Flag::switch(
        "insecure-skip-tls-verify",
        "skip authentication of etcd server TLS certificates (CAUTION: this option should be \
         enabled only for testing purposes)",
    ),
    Flag::new(
        "cert-file",
        Kind::Text,
        "",
        "identify secure connections to the proxy using this TLS certificate file",
    ),
    Flag::new(
        "key-file",
        Kind::Text,
        "",
        "identify secure connections to the proxy using this TLS key file",
    ),
    Flag::new(
        "trusted-ca-file",
        Kind::Text,
        "",
        "verify certificates of TLS-enabled secure proxy using this CA bundle",
    ),
    Flag::new(
        "listen-cipher-suites",
        Kind::List,
        "",
        "Comma-separated list of supported TLS cipher suites between client/proxy (empty will be \
         auto-populated by Go).",
    ),
    Flag::switch("auto-tls", "proxy TLS using generated certificates"),
    Flag::new("client-crl-file", Kind::Text, "", "proxy client certificate revocation list file."),
    Flag::new(
        "self-signed-cert-validity",
        Kind::Uint,
        "1",
        "The validity period of the proxy certificates, unit is year",
    ),
    Flag::new(
        "tls-min-version",
        Kind::Text,
        "TLS1.2",
        "Minimum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3.",
    ),
    Flag::new(
        "tls-max-version",
        Kind::Text,
        "",
        "Maximum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3 (empty \
         defers to Go).",
    ),
    Flag::switch(
        "experimental-serializable-ordering",
        "Ensure serializable reads have monotonically increasing store revisions across endpoints.",
    ),
    Flag::new(
        "experimental-leasing-prefix",
        Kind::Text,
        "",
        "leasing metadata prefix for disconnected linearized reads.",
    ),
    Flag::switch("experimental-enable-grpc-logging", "logging all grpc requests and responses"),
    Flag::switch("debug", "Enable debug-level logging for grpc-proxy."),
    Flag::new(
        "max-concurrent-streams",
        Kind::Uint32,
        "4294967295",
        "Maximum concurrent streams that each client can open at a time.",
    ),
];

/// Validates the proxy's flags (etcd `checkArgs`).
///
/// # Errors
/// Prints Go etcd's message for the first invalid flag and returns exit code 1.
pub fn check(flags: &Parsed) -> Result<(), Exit> {
    let reject = |text: String| {
        cli::eprint_line(text);
        Err(Exit::code(1))
    };

    let prefix = flags.text("resolver-prefix");
    let ttl = flags.int("resolver-ttl");
    let url = flags.text("advertise-client-url");
    if !prefix.is_empty() && ttl < 1 {
        return reject(format!("invalid resolver-ttl {ttl}"));
    }
    if prefix.is_empty() && ttl > 0 {
        return reject(format!("invalid resolver-prefix {}", gocompat::quote(prefix)));
    }
    if !prefix.is_empty() && url.is_empty() {
        return reject(format!("invalid advertise-client-url {}", gocompat::quote(url)));
    }

    if flags.is_true("auto-tls") && flags.uint("self-signed-cert-validity") == 0 {
        return reject("selfSignedCertValidity is invalid,it should be greater than 0".into());
    }

    let min = flags.text("tls-min-version");
    let max = flags.text("tls-max-version");
    for (flag, version) in [("tls-min-version", min), ("tls-max-version", max)] {
        if !version.is_empty() && tls_version(version).is_none() {
            let version = gocompat::quote(version);
            return reject(format!(
                "{flag} is invalid: unexpected TLS version {version} (must be one of: TLS1.2, \
                 TLS1.3)"
            ));
        }
    }

    if let Some(max_version) = tls_version(max)
        && let Some(min_version) = tls_version(min)
        && min_version > max_version
    {
        return reject(format!("min version ({min}) is greater than max version ({max})"));
    }

    let is_tls13_only = tls_version(min) == Some(tls::Version::Tls13);
    if is_tls13_only && !flags.list("listen-cipher-suites").is_empty() {
        return reject("cipher suites cannot be configured when only TLS1.3 is enabled".into());
    }

    Ok(())
}

/// Returns the value of a duration flag, treating negative values as zero.
pub fn duration(flags: &Parsed, name: &str) -> Duration {
    Duration::from_nanos(u64::try_from(flags.nanoseconds(name)).unwrap_or(0))
}

/// Returns the TLS settings of the client listener, before `--auto-tls` is applied.
pub fn listener_tls(flags: &Parsed) -> tls::Settings {
    let text = |name: &str| flags.text(name).to_owned();
    tls::Settings {
        cert: text("cert-file"),
        key: text("key-file"),
        trusted_ca: text("trusted-ca-file"),
        crl: text("client-crl-file"),
        min: tls_version(flags.text("tls-min-version")),
        max: tls_version(flags.text("tls-max-version")),
        suites: flags.list("listen-cipher-suites").to_vec(),
        ..tls::Settings::default()
    }
}

/// Returns the keepalive and message size settings for connections to members.
pub fn cluster_connections(flags: &Parsed) -> Config {
    let defaults = Config::like_clientv3();
    let positive = |name: &str| usize::try_from(flags.int(name)).ok().filter(|bytes| *bytes > 0);

    Config {
        keepalive_time: Some(duration(flags, "dial-keepalive-time"))
            .filter(|interval| !interval.is_zero()),
        keepalive_timeout: duration(flags, "dial-keepalive-timeout"),
        keepalive_idle: flags.is_true("permit-without-stream"),
        send_bytes_max: positive("max-send-bytes").unwrap_or(defaults.send_bytes_max),
        recv_bytes_max: positive("max-recv-bytes").unwrap_or(defaults.recv_bytes_max),
        ..defaults
    }
}

/// Returns the TLS settings for connections to members, or `None` if no such flag is set.
pub fn cluster_tls(flags: &Parsed) -> Option<tls::Settings> {
    let [cert, key, trusted_ca] = ["cert", "key", "cacert"].map(|name| flags.text(name).to_owned());
    let skip_verify = flags.is_true("insecure-skip-tls-verify");
    let is_configured =
        skip_verify || [&cert, &key, &trusted_ca].iter().any(|text| !text.is_empty());
    if !is_configured {
        return None;
    }

    Some(tls::Settings { cert, key, trusted_ca, skip_verify, ..tls::Settings::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keepalive and message size flags must reach the configuration of the proxy's connections
    /// to members. The test does not observe real pings, because their minimum interval is ten
    /// seconds.
    #[test]
    fn upstream_config_follows_flags() {
        let config = |args: &[&str]| {
            let args: Vec<_> = args.iter().map(std::ffi::OsString::from).collect();
            cluster_connections(
                &cli::parse(&FLAGS.iter().collect::<Vec<_>>(), &args).expect("flags"),
            )
        };

        let defaults = config(&[]);
        assert_eq!((defaults.keepalive_time, defaults.keepalive_idle), (None, false));
        assert_eq!((defaults.send_bytes_max, defaults.recv_bytes_max), (1_572_864, 2_147_483_647));

        let custom = config(&[
            "--dial-keepalive-time=11s",
            "--dial-keepalive-timeout=3s",
            "--permit-without-stream",
            "--max-send-bytes=7",
            "--max-recv-bytes=9",
        ]);
        let pings = (custom.keepalive_time, custom.keepalive_timeout, custom.keepalive_idle);
        assert_eq!(pings, (Some(Duration::from_secs(11)), Duration::from_secs(3), true));
        assert_eq!((custom.send_bytes_max, custom.recv_bytes_max), (7, 9));
    }
}
