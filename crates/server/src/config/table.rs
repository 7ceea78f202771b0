//! The table of all server settings. The fields of [`Config`], the flags, the `ETCD_*` variables,
//! the configuration file keys, the defaults and `--help` are all derived from it.
//!
//! Each row is `field: Kind, "flag", "default", "key.in.file", "help";`. An empty flag name marks a
//! setting that exists only in the file. An empty key marks a setting that Go etcd does not read
//! from the file.

use super::gates::FeatureGates;
use super::url::Url;
use api::pb::oxetcdpb::SettingWarning;
use gocompat::{NumberError, quote};
use std::time::Duration;

/// The section of `--help` that lists a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    Member,
    Clustering,
    Security,
    Auth,
    Profiling,
    Logging,
    Tracing,
    Features,
    Autopilot,
    Audit,
    Backup,
    Unsafe,
}

impl Section {
    /// All sections with their headings, in `--help` order.
    pub const ALL: &[(Section, &str)] = &[
        (Section::Member, "Member"),
        (Section::Clustering, "Clustering"),
        (Section::Security, "Security"),
        (Section::Auth, "Auth"),
        (Section::Profiling, "Profiling and Monitoring"),
        (Section::Logging, "Logging"),
        (Section::Tracing, "Distributed tracing"),
        (Section::Features, "Features"),
        (Section::Autopilot, "Autopilot"),
        (Section::Audit, "Audit log"),
        (Section::Backup, "Backup and restore"),
        (Section::Unsafe, "Unsafe feature"),
    ];
}

/// An accessor for one field of a [`Config`].
pub type Field<T> = fn(&mut Config) -> &mut T;

/// The type of a setting's value, with an accessor for the `Config` field that stores it.
#[derive(Clone, Copy, Debug)]
pub enum Slot {
    Text(Field<String>),
    Bool(Field<bool>),
    Uint(Field<u64>),
    Uint32(Field<u32>),
    /// A number of bytes, with an optional unit such as `MiB` or `GB`.
    Size(Field<u64>),
    Int(Field<i64>),
    Duration(Field<Duration>),
    /// A signed duration in nanoseconds.
    Nanoseconds(Field<i64>),
    /// A comma-separated list, kept in the given order.
    List(Field<Vec<String>>),
    /// A comma-separated list, sorted and deduplicated.
    Set(Field<Vec<String>>),
    /// Comma-separated URLs, sorted and deduplicated. As in Go etcd, an empty string leaves the
    /// value unchanged.
    Urls(Field<Vec<Url>>),
    /// Allowed CORS origins: `*` or a list of URLs.
    Origins(Field<Vec<String>>),
    /// The initial cluster state: `new` or `existing`.
    State(Field<String>),
    /// The behavior when discovery fails: `exit` or `proxy`.
    Fallback(Field<String>),
    /// The deprecation phase of the v2 store.
    V2(Field<String>),
    Gates(Field<FeatureGates>),
}

macro_rules! field_type {
    (Text) => { String };
    (State) => { String };
    (Fallback) => { String };
    (V2) => { String };
    (Bool) => { bool };
    (Uint) => { u64 };
    (Size) => { u64 };
    (Uint32) => { u32 };
    (Int) => { i64 };
    (Duration) => { Duration };
    (Nanoseconds) => { i64 };
    (List) => { Vec<String> };
    (Set) => { Vec<String> };
    (Origins) => { Vec<String> };
    (Urls) => { Vec<Url> };
    (Gates) => { FeatureGates };
}

/// The definition of one server setting.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    /// Default value, in command-line syntax.
    pub default: &'static str,
    /// Key in the configuration file. Nested keys are joined by dots.
    pub key: &'static str,
    pub section: Section,
    pub help: &'static str,
    pub slot: Slot,
}

macro_rules! settings {
    ($( $section:ident { $( $field:ident: $kind:ident, $name:literal, $default:literal, $key:literal, $help:literal; )* } )*) => {
        /// The server configuration. An empty string means that a setting is unset.
        #[derive(Clone, PartialEq, Eq)]
        #[allow(rustdoc::broken_intra_doc_links, reason = "the field docs are plain help text")]
        pub struct Config { $($( #[doc = $help] pub $field: field_type!($kind), )*)*
            /// What the loader has found that the doctor should report.
            pub warnings: Vec<SettingWarning>,
        }

        impl std::fmt::Debug for Config {
            /// Redacts the passwords and tokens, as the log does.
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let settings = [$($( ($name, &self.$field as &dyn std::fmt::Debug), )*)*];
                let redact = |(name, value)| (name, cli::redact_flag_value(name, &format!("{value:?}")));
                f.debug_map().entries(settings.map(redact)).finish()
            }
        }

        impl Config {
            fn blank() -> Config {
                Config { $($( $field: Default::default(), )*)* warnings: Vec::new() }
            }
        }

        /// The definitions of all server settings.
        pub static FLAGS: &[Flag] = &[ $($(
            Flag { name: $name, default: $default, key: $key, section: Section::$section, help: $help, slot: Slot::$kind(|c| &mut c.$field) },
        )*)* ];
    };
}

settings! {
    Member {
        name: Text, "name", "default", "name", "Human-readable name for this member.";
        data_dir: Text, "data-dir", "", "data-dir", "Path to the data directory. Created if missing. Defaults to ${name}.etcd in the working directory.";
        wal_dir: Text, "wal-dir", "", "wal-dir", "Path to the dedicated wal directory. Defaults to a directory inside the data directory.";
        snapshot_count: Uint, "snapshot-count", "10000", "snapshot-count", "Number of committed transactions to trigger a snapshot.";
        snapshot_catchup_entries: Uint, "snapshot-catchup-entries", "5000", "snapshot-catchup-entries", "Number of entries for a slow follower to catch up after compacting the raft storage entries.";
        heartbeat_interval: Uint, "heartbeat-interval", "100", "heartbeat-interval", "Time (in milliseconds) of a heartbeat interval.";
        election_timeout: Uint, "election-timeout", "1000", "election-timeout", "Time (in milliseconds) for an election to timeout. See tuning documentation for details.";
        initial_election_tick_advance: Bool, "initial-election-tick-advance", "true", "initial-election-tick-advance", "Whether to fast-forward initial election ticks on boot for faster election.";
        listen_peer_urls: Urls, "listen-peer-urls", "http://localhost:2380", "listen-peer-urls", "List of URLs to listen on for peer traffic.";
        listen_client_urls: Urls, "listen-client-urls", "http://localhost:2379", "listen-client-urls", "List of URLs to listen on for client grpc traffic and http as long as --listen-client-http-urls is not specified.";
        listen_client_http_urls: Urls, "listen-client-http-urls", "", "listen-client-http-urls", "List of URLs to listen on for http only client traffic. Enabling this flag removes http services from --listen-client-urls.";
        max_snapshots: Uint, "max-snapshots", "5", "max-snapshots", "Maximum number of snapshot files to retain (0 is unlimited). Deprecated in v3.6 and will be decommissioned in v3.8.";
        max_wals: Uint, "max-wals", "5", "max-wals", "Maximum number of wal files to retain (0 is unlimited).";
        memory_mlock: Bool, "memory-mlock", "false", "memory-mlock", "Enable to enforce etcd pages (in particular bbolt) to stay in RAM.";
        quota_backend_bytes: Int, "quota-backend-bytes", "0", "quota-backend-bytes", "Sets the maximum size (in bytes) that the etcd backend database may consume. Exceeding this triggers an alarm and puts etcd in read-only mode. Set to 0 to use the default 2GiB limit. A negative value disables the quota.";
        backend_bbolt_freelist_type: Text, "backend-bbolt-freelist-type", "", "backend-bbolt-freelist-type", "BackendFreelistType specifies the type of freelist that boltdb backend uses(array and map are supported types). Has no effect in oxetcd.";
        backend_batch_interval: Duration, "backend-batch-interval", "0s", "backend-batch-interval", "BackendBatchInterval is the maximum time before commit the backend transaction. 0 uses the default.";
        backend_batch_limit: Int, "backend-batch-limit", "0", "backend-batch-limit", "BackendBatchLimit is the maximum operations before commit the backend transaction. 0 uses the default.";
        max_txn_ops: Uint, "max-txn-ops", "128", "max-txn-ops", "Maximum number of operations permitted in a transaction.";
        max_request_bytes: Uint, "max-request-bytes", "1572864", "max-request-bytes", "Maximum client request size in bytes the server will accept.";
        max_concurrent_streams: Uint32, "max-concurrent-streams", "4294967295", "max-concurrent-streams", "Maximum concurrent streams that each client can open at a time.";
        grpc_keepalive_min_time: Duration, "grpc-keepalive-min-time", "5s", "grpc-keepalive-min-time", "Minimum duration interval that a client should wait before pinging server.";
        grpc_keepalive_interval: Duration, "grpc-keepalive-interval", "2h0m0s", "grpc-keepalive-interval", "Frequency duration of server-to-client ping to check if a connection is alive. If this flag or --grpc-keepalive-timeout is 0, both use their defaults.";
        grpc_keepalive_timeout: Duration, "grpc-keepalive-timeout", "20s", "grpc-keepalive-timeout", "Additional duration of wait before closing a non-responsive connection. If this flag or --grpc-keepalive-interval is 0, both use their defaults.";
        socket_reuse_port: Bool, "socket-reuse-port", "false", "socket-options.reuse-port", "Enable to set socket option SO_REUSEPORT on listeners allowing rebinding of a port already in use.";
        socket_reuse_address: Bool, "socket-reuse-address", "false", "socket-options.reuse-address", "Enable to set socket option SO_REUSEADDR on listeners allowing binding to an address in TIME_WAIT state.";
        enable_grpc_gateway: Bool, "enable-grpc-gateway", "true", "enable-grpc-gateway", "Enable GRPC gateway. It serves the JSON API under /v3/.";
        raft_read_timeout: Duration, "raft-read-timeout", "5s", "", "Read timeout set on each rafthttp connection (at least 5s).";
        raft_write_timeout: Duration, "raft-write-timeout", "5s", "", "Write timeout set on each rafthttp connection (at least 5s).";
        feature_gates: Gates, "feature-gates", "", "feature-gates", "A set of key=value pairs that describe server level feature gates for alpha/experimental features. Options are:";
    }
    Clustering {
        initial_advertise_peer_urls: Urls, "initial-advertise-peer-urls", "http://localhost:2380", "initial-advertise-peer-urls", "List of this member's peer URLs to advertise to the rest of the cluster.";
        initial_cluster: Text, "initial-cluster", "default=http://localhost:2380", "initial-cluster", "Initial cluster configuration for bootstrapping. Format: name=url,name=url.";
        initial_cluster_state: State, "initial-cluster-state", "new", "initial-cluster-state", "Initial cluster state ('new' when bootstrapping a new cluster or 'existing' when adding new members to an existing cluster). After successful initialization (bootstrapping or adding), flag is ignored on restarts";
        replica: Bool, "replica", "false", "replica", "Run as a read replica: a learner that serves watches and linearizable reads, forwards writes, and is never promoted automatically. Only in oxetcd.";
        leader_priority: Int, "leader-priority", "0", "leader-priority", "A leader transfers its leadership to a caught-up member with a higher value. It may be negative. Elections ignore it. Only in oxetcd.";
        join: Text, "join", "", "join", "Peer URLs of one or more members of a running cluster, or HOST[:PORT] to use this member's scheme. Without a WAL, this member adds itself as a learner, catches up and becomes a voter. It never bootstraps a cluster, and ignores --initial-cluster. Only in oxetcd.";
        initial_cluster_token: Text, "initial-cluster-token", "etcd-cluster", "initial-cluster-token", "Initial cluster token for the etcd cluster during bootstrap. Specifying this can protect you from unintended cross-cluster interaction when running multiple clusters.";
        advertise_client_urls: Urls, "advertise-client-urls", "http://localhost:2379", "advertise-client-urls", "List of this member's client URLs to advertise to the public. The client URLs advertised should be accessible to machines that talk to etcd cluster. etcd client libraries parse these URLs to connect to the cluster.";
        discovery_token: Text, "discovery-token", "", "discovery-config.token", "V3 discovery: discovery token for the etcd cluster to be bootstrapped.";
        discovery_endpoints: List, "discovery-endpoints", "", "discovery-config.client.endpoints", "V3 discovery: List of gRPC endpoints of the discovery service.";
        discovery_dial_timeout: Duration, "discovery-dial-timeout", "2s", "discovery-config.client.dial-timeout", "V3 discovery: dial timeout for client connections.";
        discovery_request_timeout: Duration, "discovery-request-timeout", "5s", "discovery-config.client.request-timeout", "V3 discovery: timeout for discovery requests (excluding dial timeout).";
        discovery_keepalive_time: Duration, "discovery-keepalive-time", "2s", "discovery-config.client.keepalive-time", "V3 discovery: keepalive time for client connections.";
        discovery_keepalive_timeout: Duration, "discovery-keepalive-timeout", "6s", "discovery-config.client.keepalive-timeout", "V3 discovery: keepalive timeout for client connections.";
        discovery_insecure_transport: Bool, "discovery-insecure-transport", "true", "discovery-config.client.secure.insecure-transport", "V3 discovery: disable transport security for client connections.";
        discovery_insecure_skip_tls_verify: Bool, "discovery-insecure-skip-tls-verify", "false", "discovery-config.client.secure.insecure-skip-tls-verify", "V3 discovery: skip server certificate verification (CAUTION: this option should be enabled only for testing purposes).";
        discovery_cert: Text, "discovery-cert", "", "discovery-config.client.secure.cert", "V3 discovery: identify secure client using this TLS certificate file.";
        discovery_key: Text, "discovery-key", "", "discovery-config.client.secure.key", "V3 discovery: identify secure client using this TLS key file.";
        discovery_cacert: Text, "discovery-cacert", "", "discovery-config.client.secure.cacert", "V3 discovery: verify certificates of TLS-enabled secure servers using this CA bundle.";
        discovery_user: Text, "discovery-user", "", "discovery-config.client.auth.username", "V3 discovery: username[:password] for authentication.";
        discovery_password: Text, "discovery-password", "", "discovery-config.client.auth.password", "V3 discovery: password for authentication (if this option is used, --user option shouldn't include password).";
        discovery_max_request_bytes: Int, "", "0", "discovery-config.client.max-request-bytes", "V3 discovery: maximum request size in bytes (configuration file only). 0 means 2 MiB.";
        discovery_max_recv_bytes: Int, "", "0", "discovery-config.client.max-recv-bytes", "V3 discovery: maximum response size in bytes (configuration file only). 0 means 2 GiB.";
        discovery_server_name: Text, "", "", "discovery-config.client.secure.server-name", "V3 discovery: host name to verify in the server's certificate (configuration file only). Defaults to the endpoint's host.";
        discovery_auth_token: Text, "", "", "discovery-config.client.auth.token", "V3 discovery: auth token to use instead of a username and password (configuration file only).";
        discovery_fallback: Fallback, "discovery-fallback", "exit", "", "Expected behavior ('exit') when discovery services fails. Note that v2 proxy is removed.";
        discovery_srv: Text, "discovery-srv", "", "discovery-srv", "DNS srv domain used to bootstrap the cluster. The records queried are _etcd-server-ssl._tcp and _etcd-server._tcp.";
        discovery_srv_name: Text, "discovery-srv-name", "", "discovery-srv-name", "Suffix to the dns srv name queried when bootstrapping. The name becomes _etcd-server-SUFFIX._tcp.";
        strict_reconfig_check: Bool, "strict-reconfig-check", "true", "strict-reconfig-check", "Reject reconfiguration requests that would cause quorum loss.";
        pre_vote: Bool, "pre-vote", "true", "pre-vote", "Enable the raft Pre-Vote algorithm to prevent disruption when a node that has been partitioned away rejoins the cluster.";
        auto_compaction_retention: Text, "auto-compaction-retention", "0", "auto-compaction-retention", "Auto compaction retention length. 0 means disable auto compaction.";
        auto_compaction_mode: Text, "auto-compaction-mode", "periodic", "auto-compaction-mode", "Interpret 'auto-compaction-retention' one of: periodic|revision. 'periodic' for duration based retention, defaulting to hours if no time unit is provided (e.g. '5m'). 'revision' for revision number based retention.";
        v2_deprecation: V2, "v2-deprecation", "write-only", "v2-deprecation", "Phase of v2store deprecation. Deprecated and scheduled for removal in v3.8. In oxetcd, 'write-only-drop-data' and 'write-only-skip-check' discard the v2 keys of etcd 3.5 and older, which otherwise prevent startup. Other values have no effect.";
    }
    Security {
        cert_file: Text, "cert-file", "", "client-transport-security.cert-file", "Path to the client server TLS cert file.";
        key_file: Text, "key-file", "", "client-transport-security.key-file", "Path to the client server TLS key file.";
        client_cert_auth: Bool, "client-cert-auth", "false", "client-transport-security.client-cert-auth", "Enable client cert authentication.";
        client_cert_file: Text, "client-cert-file", "", "client-transport-security.client-cert-file", "Path to an explicit peer client TLS cert file otherwise cert file will be used when client auth is required.";
        client_key_file: Text, "client-key-file", "", "client-transport-security.client-key-file", "Path to an explicit peer client TLS key file otherwise key file will be used when client auth is required.";
        client_crl_file: Text, "client-crl-file", "", "clienttlsinfo.crlfile", "Path to the client certificate revocation list file.";
        client_cert_allowed_hostname: List, "client-cert-allowed-hostname", "", "client-transport-security.allowed-hostname", "Comma-separated list of SAN hostnames for client cert authentication.";
        client_cert_allowed_cn: List, "", "", "client-transport-security.allowed-cn", "List of allowed CNs for client cert authentication (configuration file only).";
        client_skip_client_san_verification: Bool, "", "false", "client-transport-security.skip-client-san-verification", "Skip verification of SAN field in client certificate for client connections (configuration file only).";
        trusted_ca_file: Text, "trusted-ca-file", "", "client-transport-security.trusted-ca-file", "Path to the client server TLS trusted CA cert file.";
        auto_tls: Bool, "auto-tls", "false", "client-transport-security.auto-tls", "Client TLS using generated certificates.";
        peer_cert_file: Text, "peer-cert-file", "", "peer-transport-security.cert-file", "Path to the peer server TLS cert file.";
        peer_key_file: Text, "peer-key-file", "", "peer-transport-security.key-file", "Path to the peer server TLS key file.";
        peer_client_cert_auth: Bool, "peer-client-cert-auth", "false", "peer-transport-security.client-cert-auth", "Enable peer client cert authentication.";
        peer_client_cert_file: Text, "peer-client-cert-file", "", "peer-transport-security.client-cert-file", "Path to an explicit peer client TLS cert file otherwise peer cert file will be used when client auth is required.";
        peer_client_key_file: Text, "peer-client-key-file", "", "peer-transport-security.client-key-file", "Path to an explicit peer client TLS key file otherwise peer key file will be used when client auth is required.";
        peer_trusted_ca_file: Text, "peer-trusted-ca-file", "", "peer-transport-security.trusted-ca-file", "Path to the peer server TLS trusted CA file.";
        peer_cert_allowed_cn: List, "peer-cert-allowed-cn", "", "peer-transport-security.allowed-cn", "Comma-separated list of allowed CNs for inter-peer TLS authentication.";
        peer_cert_allowed_hostname: List, "peer-cert-allowed-hostname", "", "peer-transport-security.allowed-hostname", "Comma-separated list of allowed SAN hostnames for inter-peer TLS authentication.";
        peer_auto_tls: Bool, "peer-auto-tls", "false", "peer-transport-security.auto-tls", "Peer TLS using self-generated certificates if --peer-key-file and --peer-cert-file are not provided.";
        self_signed_cert_validity: Uint, "self-signed-cert-validity", "1", "self-signed-cert-validity", "The validity period of the client and peer certificates that are automatically generated by etcd when you specify ClientAutoTLS and PeerAutoTLS, the unit is year, and the default is 1.";
        peer_crl_file: Text, "peer-crl-file", "", "peertlsinfo.crlfile", "Path to the peer certificate revocation list file.";
        peer_skip_client_san_verification: Bool, "peer-skip-client-san-verification", "false", "peer-transport-security.skip-client-san-verification", "Skip verification of SAN field in client certificate for peer connections.";
        cipher_suites: List, "cipher-suites", "", "cipher-suites", "Comma-separated list of supported TLS cipher suites between client/server and peers (empty uses the defaults). Applies only to TLS 1.2.";
        cors: Origins, "cors", "", "cors", "Comma-separated whitelist of origins for CORS, or cross-origin resource sharing (* means allow all). Without authentication or client certificates, other origins are refused, except loopback ones and the requested host.";
        host_whitelist: Set, "host-whitelist", "*", "host-whitelist", "Acceptable hostnames from HTTP client requests, if server is not secure (* means allow all).";
        tls_min_version: Text, "tls-min-version", "TLS1.2", "tls-min-version", "Minimum TLS version supported by etcd. Possible values: TLS1.2, TLS1.3.";
        tls_max_version: Text, "tls-max-version", "", "tls-max-version", "Maximum TLS version supported by etcd. Possible values: TLS1.2, TLS1.3 (empty uses the highest supported version).";
    }
    Auth {
        auth_token: Text, "auth-token", "simple", "auth-token", "Specify a v3 authentication token type and its options ('simple' or 'jwt').";
        bcrypt_cost: Uint, "bcrypt-cost", "10", "bcrypt-cost", "Specify the cost / strength of the bcrypt algorithm for hashing auth passwords. Valid values are between 4 and 31.";
        auth_token_ttl: Uint, "auth-token-ttl", "300", "auth-token-ttl", "Time (in seconds) of the auth-token-ttl. A simple token expires this long after its last use.";
    }
    Profiling {
        enable_pprof: Bool, "enable-pprof", "false", "enable-pprof", "Enable runtime profiling data via HTTP server. Address is at client URL + \"/debug/pprof/\"";
        metrics: Text, "metrics", "basic", "metrics", "Set level of detail for exported metrics, specify 'extensive' to include server side grpc histogram metrics.";
        listen_metrics_urls: Urls, "listen-metrics-urls", "", "listen-metrics-urls", "List of URLs to listen on for the /metrics and /health endpoints. For https, the client URL TLS info is used.";
    }
    Logging {
        logger: Text, "logger", "zap", "logger", "Currently only supports 'zap' for structured logging.";
        log_outputs: Set, "log-outputs", "default", "log-outputs", "Specify 'stdout' or 'stderr' to skip journald logging even when running under systemd, or list of comma separated output targets. Targets are 'default' (stderr), 'stderr', 'stdout', 'systemd/journal' and file paths.";
        log_level: Text, "log-level", "info", "log-level", "Configures log level. Only supports debug, info, warn, error, panic, or fatal.";
        log_format: Text, "log-format", "json", "log-format", "Configures log format. Only supports json, console.";
        enable_log_rotation: Bool, "enable-log-rotation", "false", "enable-log-rotation", "Enable log rotation of a single log-outputs file target.";
        log_rotation_config_json: Text, "log-rotation-config-json", "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", "log-rotation-config-json", "Configures log rotation if enabled with a JSON logger config. MaxSize(MB), MaxAge(days,0=no limit), MaxBackups(0=no limit), LocalTime(use computers local time), Compress(gzip).";
        warning_unary_request_duration: Duration, "warning-unary-request-duration", "300ms", "warning-unary-request-duration", "Set time duration after which a warning is logged if a unary request takes more than this duration.";
    }
    Tracing {
        enable_distributed_tracing: Bool, "enable-distributed-tracing", "false", "enable-distributed-tracing", "Enable distributed tracing.";
        distributed_tracing_address: Text, "distributed-tracing-address", "localhost:4317", "distributed-tracing-address", "Distributed tracing collector address.";
        distributed_tracing_service_name: Text, "distributed-tracing-service-name", "etcd", "distributed-tracing-service-name", "Distributed tracing service name, must be same across all etcd instances.";
        distributed_tracing_instance_id: Text, "distributed-tracing-instance-id", "", "distributed-tracing-instance-id", "Distributed tracing instance ID, must be unique per each etcd instance.";
        distributed_tracing_sampling_rate: Int, "distributed-tracing-sampling-rate", "0", "distributed-tracing-sampling-rate", "Number of samples to collect per million spans for distributed tracing.";
    }
    Features {
        corrupt_check_time: Duration, "corrupt-check-time", "0s", "corrupt-check-time", "Duration of time between cluster corruption check passes. 0 disables the check.";
        compact_hash_check_time: Nanoseconds, "compact-hash-check-time", "1m0s", "compact-hash-check-time", "Duration of time between leader checks followers compaction hashes. Requires the CompactHashCheck feature gate.";
        compaction_batch_limit: Int, "compaction-batch-limit", "0", "compaction-batch-limit", "CompactionBatchLimit sets the maximum revisions deleted in each compaction batch. 0 means 1000.";
        compaction_sleep_interval: Duration, "compaction-sleep-interval", "0s", "compaction-sleep-interval", "Sets the sleep interval between each compaction batch. 0 means 10ms if --compaction-batch-limit is set, and no sleep otherwise.";
        limits_file: Text, "limits-file", "", "limits-file", "YAML file with limits per key prefix, user and certificate. It is reloaded when it changes. Only in oxetcd.";
        memory_limit: Size, "memory-limit", "0", "memory-limit", "Memory that the process may use, such as 512MiB or 4GB. All caches and buffers are sized to fit. 0 means the limit of the cgroup, or else the memory of the machine. Only in oxetcd.";
        background_cpu_percent: Uint, "background-cpu-percent", "25", "background-cpu-percent", "Percentage of the CPUs (1 to 100) that background work, such as compaction, defragmentation and large reads, may use before it yields to other requests. It always uses idle CPU time. Only in oxetcd.";
        scrub_interval: Duration, "scrub-interval", "1h0m0s", "scrub-interval", "Pause between two background verifications of all database pages against their checksums. 0 disables them; pages are still verified when they are read. Only in oxetcd.";
        watch_progress_notify_interval: Duration, "watch-progress-notify-interval", "0s", "watch-progress-notify-interval", "Duration of periodical watch progress notification. 0 means 10m.";
        warning_apply_duration: Duration, "warning-apply-duration", "100ms", "warning-apply-duration", "Warning is generated if requests take more than this duration.";
        bootstrap_defrag_threshold_megabytes: Uint, "bootstrap-defrag-threshold-megabytes", "0", "bootstrap-defrag-threshold-megabytes", "Enable the defrag during etcd server bootstrap on condition that it will free at least the provided threshold of disk space. Needs to be set to non-zero value to take effect.";
        max_learners: Int, "max-learners", "1", "max-learners", "Set the max number of learner members allowed in the cluster membership.";
        downgrade_check_time: Duration, "downgrade-check-time", "5s", "downgrade-check-time", "Duration of time between two downgrade status checks. 0 disables the check.";
    }
    Autopilot {
        autopilot: Bool, "autopilot", "false", "autopilot", "Compact early near the quota, repair a damaged database, rejoin after a lost disk, and promote every learner. Bootstrapping then needs all initial members. Set it on all members. Only in oxetcd.";
        autopilot_min_history: Duration, "autopilot-min-history", "5m0s", "autopilot-min-history", "History that autopilot keeps when it compacts early because the database nears its quota. Only in oxetcd.";
        autopilot_remove_dead_after: Duration, "autopilot-remove-dead-after", "0s", "autopilot-remove-dead-after", "Time after which autopilot removes a member that does not respond. 0 never removes one. Only in oxetcd.";
        autopilot_min_voters: Uint, "autopilot-min-voters", "3", "autopilot-min-voters", "Number of voting members (at least 3) that must remain when autopilot removes a dead one. Only in oxetcd.";
    }
    Audit {
        audit_log_path: Text, "audit-log-path", "", "audit-log-path", "File to which each write, auth change, membership change, snapshot download and denied request is appended as a line of JSON. Only in oxetcd.";
        audit_log_on_stall: Text, "audit-log-on-stall", "block", "audit-log-on-stall", "What happens while the audit log cannot be written: 'block' the requests that it would record, or 'drop' and count their lines. Only in oxetcd.";
        audit_log_reads: Bool, "audit-log-reads", "false", "audit-log-reads", "Also record reads and new watchers in the audit log. Only in oxetcd.";
        audit_log_prefixes: List, "audit-log-prefixes", "", "audit-log-prefixes", "Comma-separated key prefixes whose reads and writes are audited. The default is all keys. Only in oxetcd.";
        audit_log_exclude_prefixes: List, "audit-log-exclude-prefixes", "", "audit-log-exclude-prefixes", "Comma-separated key prefixes whose reads and writes are not audited. Only in oxetcd.";
        audit_log_users: List, "audit-log-users", "", "audit-log-users", "Comma-separated users or certificate names whose reads and writes are audited. The default is all clients. Only in oxetcd.";
        audit_log_exclude_users: List, "audit-log-exclude-users", "", "audit-log-exclude-users", "Comma-separated users or certificate names whose reads and writes are not audited. Only in oxetcd.";
        audit_log_max_size: Size, "audit-log-max-size", "104857600", "audit-log-max-size", "Size at which the audit log is rotated, such as 100MiB. 0 disables rotation. Only in oxetcd.";
        audit_log_max_backups: Uint, "audit-log-max-backups", "10", "audit-log-max-backups", "Number of rotated audit logs to keep. 0 keeps all. Only in oxetcd.";
    }
    Backup {
        backup_url: Text, "backup-url", "", "backup-url", "URL to back up to continuously: file:///DIR, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. Set it on all members. Only in oxetcd.";
        backup_interval: Duration, "backup-interval", "10s", "backup-interval", "Time between two uploads of changes. Only in oxetcd.";
        backup_snapshot_interval: Duration, "backup-snapshot-interval", "6h0m0s", "backup-snapshot-interval", "Time between two uploads of a full snapshot. Only in oxetcd.";
        backup_check_interval: Duration, "backup-check-interval", "1h0m0s", "backup-check-interval", "Time between two checks of the objects that a restore needs. Of a cloud store, each downloads only a sample. 0 disables the check. Only in oxetcd.";
        backup_retention: Duration, "backup-retention", "72h0m0s", "backup-retention", "How long a state remains restorable. 0 deletes nothing. Only in oxetcd.";
        backup_buffer_bytes: Uint, "backup-buffer-bytes", "268435456", "backup-buffer-bytes", "Memory for changes that wait for upload, up to 1/16 of --memory-limit. If it overflows, the backup resumes with a new snapshot. Only in oxetcd.";
        backup_recipients: List, "backup-recipients", "", "backup-recipients", "Comma-separated age public keys to encrypt the backup to, or none to stop encrypting an existing backup. Only in oxetcd.";
        backup_auth_key_file: Text, "backup-auth-key-file", "", "backup-auth-key-file", "File with a secret that authenticates the backup, or none to stop authenticating an existing backup. With a secret, --restore-url also rejects objects that no holder of the secret has written. Only in oxetcd.";
        restore_url: Text, "restore-url", "", "restore-url", "URL of a backup to restore if neither this member nor a peer has data. Set it on all initial members, and start all of them. Only in oxetcd.";
        restore_to: Text, "restore-to", "latest", "restore-to", "State to restore: latest, a revision, or a time such as 2026-01-31T12:00:00Z. Only in oxetcd.";
        restore_timeline: Text, "restore-timeline", "", "restore-timeline", "Timeline to restore, if --restore-url holds backups of several clusters. Only in oxetcd.";
        restore_identity_file: Text, "restore-identity-file", "", "restore-identity-file", "File with the age secret keys of an encrypted backup. With it, unencrypted objects are rejected. Only in oxetcd.";
        restore_allow_empty: Bool, "restore-allow-empty", "false", "restore-allow-empty", "Start an empty cluster if there is no backup at --restore-url. Only in oxetcd.";
    }
    Unsafe {
        force_new_cluster: Bool, "force-new-cluster", "false", "force-new-cluster", "Force to create a new one-member cluster.";
        unsafe_no_fsync: Bool, "unsafe-no-fsync", "false", "unsafe-no-fsync", "Disables fsync, unsafe, will cause data loss.";
    }
}

/// Obsolete flags of early etcd releases, which are accepted and ignored with a warning.
pub const IGNORED: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-heartbeat-interval",
    "peer-election-timeout",
    "retry-interval",
    "snapshot",
    "v",
    "vv",
    "test.coverprofile",
    "test.outputdir",
];

/// The default of `--initial-cluster`.
pub const DEFAULT_INITIAL_CLUSTER: &str = "default=http://localhost:2380";
/// The default of `--name`.
pub const DEFAULT_NAME: &str = "default";

impl Default for Config {
    fn default() -> Config {
        let mut config = Config::blank();
        for flag in FLAGS {
            flag.reset(&mut config).expect("a test checks that every default parses");
        }
        config
    }
}

impl Flag {
    /// Looks up a flag by its command-line name.
    pub fn lookup(name: &str) -> Option<&'static Flag> {
        FLAGS.iter().find(|f| f.name == name && !name.is_empty())
    }

    /// Returns a name that identifies the setting: its flag's name, or its key if it has no flag.
    pub fn id(&self) -> &'static str {
        if self.name.is_empty() { self.key } else { self.name }
    }

    /// Returns the setting's key as it is written in the configuration file, such as
    /// `socket-options: {reuse-port: …}`. It is empty if Go etcd has no key for it.
    pub fn file_key(&self) -> String {
        match self.key.matches('.').count() {
            0 => self.key.to_owned(),
            depth => format!("{}: …{}", self.key.replace('.', ": {"), "}".repeat(depth)),
        }
    }

    /// Returns whether the flag is a boolean, which does not consume the next argument.
    pub fn is_bool(&self) -> bool {
        matches!(self.slot, Slot::Bool(_))
    }

    /// Whether the value is a duration, which a configuration file gives in nanoseconds.
    pub fn is_duration(&self) -> bool {
        matches!(self.slot, Slot::Duration(_) | Slot::Nanoseconds(_))
    }

    /// Returns whether Go etcd lacks this setting.
    pub fn is_extension(&self) -> bool {
        self.help.ends_with("Only in oxetcd.")
    }

    /// Returns whether `text` has a unit that Go etcd does not accept, as in `8GB` or `7d`.
    pub fn has_own_unit(&self, text: &str) -> bool {
        let is_duration = self.is_duration() || self.name == "auto-compaction-retention";
        let has_days = is_duration && text.contains('d');
        let is_converted = self.convert_unit(text).is_some();

        has_days || (is_converted && gocompat::parse_int(text, 0).is_err())
    }

    /// Returns whether this setting differs from its default in `config`.
    pub fn is_set(&self, config: &Config) -> bool {
        let mut copy = config.clone();
        // The result can be ignored because the test `all_defaults_parse` shows that setting a
        // default never fails.
        let _ = self.reset(&mut copy);
        copy != *config
    }

    /// Stores the default in this setting's field of `config`.
    fn reset(&self, config: &mut Config) -> Result<(), String> {
        // The default of `--cors` is empty, which Go etcd rejects as a value.
        let Slot::Origins(field) = self.slot else { return self.set(config, self.default) };
        field(config).clear();
        Ok(())
    }

    /// Parses `text`, the value of a flag or environment variable, and stores it in this setting's
    /// field of `config`.
    ///
    /// # Errors
    /// Returns the message that Go's `flag` package or Go etcd gives for the invalid value.
    pub fn set(&self, config: &mut Config, text: &str) -> Result<(), String> {
        let without_unit = self.convert_unit(text);
        let text = without_unit.as_deref().unwrap_or(text);

        let number = |e: NumberError| e.flag_text().to_owned();
        let parse_duration =
            || cli::units::parse_duration(text).map_err(|_| "parse error".to_owned());

        match self.slot {
            Slot::Text(field) => *field(config) = text.to_owned(),
            Slot::Bool(field) => *field(config) = gocompat::parse_bool(text).map_err(number)?,
            Slot::Uint(field) => {
                *field(config) = gocompat::parse_uint(text, 0, 64).map_err(number)?
            }
            Slot::Int(field) => *field(config) = gocompat::parse_int(text, 0).map_err(number)?,
            Slot::Uint32(field) => *field(config) = parse_uint32(text)?,
            Slot::Size(field) => {
                let hint = "expected a size such as 536870912, 512MiB or 2GB";
                *field(config) = parse_size::parse_size(text).map_err(|_| hint)?;
            }
            // Zero turns several of oxetcd's own features off.
            Slot::Duration(_) if self.is_extension() && parse_duration()? < 0 => {
                return Err("the duration must not be negative".into());
            }
            Slot::Duration(field) => *field(config) = gocompat::clamp(parse_duration()?),
            Slot::Nanoseconds(field) => *field(config) = parse_duration()?,
            Slot::List(field) => *field(config) = list(text),
            Slot::Set(field) => *field(config) = set(text),
            Slot::Urls(_) if text.is_empty() => {}
            Slot::Urls(field) => *field(config) = Url::parse_list(text)?,
            Slot::Origins(field) => *field(config) = origins(text)?,
            Slot::State(field) => *field(config) = choice(text, &["new", "existing"])?,
            Slot::Fallback(field) => *field(config) = choice(text, &["exit", "proxy"])?,
            Slot::V2(field) => {
                let phases =
                    ["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];
                *field(config) =
                    choice(text, &phases).map_err(|e| format!("{e} {}", quote(text)))?;
            }
            Slot::Gates(field) => field(config).set(text)?,
        }

        Ok(())
    }

    /// Converts a value with a unit, such as `8GB` or `2s`, to the plain number that Go etcd needs
    /// for this setting. Returns `None` for any other value.
    fn convert_unit(&self, text: &str) -> Option<String> {
        if !text.ends_with(|c: char| c.is_ascii_alphabetic()) {
            return None;
        }

        match self.id() {
            "heartbeat-interval" | "election-timeout" => {
                const NANOS_PER_MS: i64 = 1_000_000;
                let nanos = gocompat::parse_duration(text).ok()?;
                (nanos % NANOS_PER_MS == 0).then(|| (nanos / NANOS_PER_MS).to_string())
            }
            "auth-token-ttl" => Some(cli::units::duration_seconds(text)?.to_string()),
            id if id.ends_with("-bytes") => Some(parse_size::parse_size(text).ok()?.to_string()),
            _ => None,
        }
    }
}

fn parse_uint32(text: &str) -> Result<u32, String> {
    let value = gocompat::parse_uint(text, 0, 32).map_err(String::from)?;
    u32::try_from(value).map_err(|_| "value out of range".into())
}

fn list(text: &str) -> Vec<String> {
    if text.is_empty() { Vec::new() } else { text.split(',').map(str::to_owned).collect() }
}

fn set(text: &str) -> Vec<String> {
    let mut items: Vec<String> = text.split(',').map(str::to_owned).collect();
    items.sort();
    items.dedup();
    items
}

fn origins(text: &str) -> Result<Vec<String>, String> {
    if text == "*" {
        return Ok(vec!["*".into()]);
    }
    Ok(Url::parse_list(text)?.iter().map(Url::to_string).collect())
}

fn choice(text: &str, allowed: &[&str]) -> Result<String, String> {
    if allowed.contains(&text) { Ok(text.to_owned()) } else { Err("invalid value".into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_defaults_parse() {
        let mut config = Config::blank();
        for flag in FLAGS {
            assert_eq!(flag.reset(&mut config), Ok(()), "{}", flag.name);
            assert!(!flag.is_set(&config), "{}", flag.name);
        }

        assert_eq!(config, Config::default());
        assert_eq!(config.initial_cluster, DEFAULT_INITIAL_CLUSTER);
        assert_eq!(config.name, DEFAULT_NAME);
    }

    #[test]
    fn sizes_and_times_may_have_units() {
        let parsed = |name, text| {
            let mut config = Config::default();
            Flag::lookup(name).unwrap().set(&mut config, text).map(|()| config)
        };

        for (name, text, number) in [
            ("quota-backend-bytes", "8GB", "8000000000"),
            ("quota-backend-bytes", "8Gi", "8589934592"),
            ("quota-backend-bytes", "0x1B", "27"),
            ("max-request-bytes", "1.5MiB", "1572864"),
            ("election-timeout", "2.5s", "2500"),
            ("auth-token-ttl", "5m", "300"),
            ("autopilot-remove-dead-after", "2d", "48h"),
        ] {
            assert_eq!(parsed(name, text).unwrap(), parsed(name, number).unwrap(), "{text}");
        }

        for (name, text) in [
            ("quota-backend-bytes", "8 apples"),
            ("quota-backend-bytes", "9EiB"),
            ("heartbeat-interval", "10us"),
            ("heartbeat-interval", "-1s"),
            ("snapshot-count", "10k"),
        ] {
            assert!(parsed(name, text).is_err(), "{text}");
        }
    }

    #[test]
    fn names_and_keys_are_unique() {
        for (i, flag) in FLAGS.iter().enumerate() {
            for other in &FLAGS[i + 1..] {
                assert!(flag.name.is_empty() || flag.name != other.name, "{}", flag.name);
                assert!(flag.key.is_empty() || flag.key != other.key, "{}", flag.key);
            }
        }
    }
}
