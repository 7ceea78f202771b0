//! The `starting an etcd server` log line, which lists the effective settings. It uses Go etcd's
//! field names (`embed.print`), because scripts parse some of them.

use crate::config::{Config, Url};
use crate::logging::{Level, LogRecord};
use gocompat::{format_duration, format_nanoseconds};
use std::time::Duration;

/// Logs the startup configuration. `has_wal` is whether the member was already initialized.
pub fn log(config: &Config, has_wal: bool) {
    let mut note =
        LogRecord::new(Level::Info, "starting an etcd server").with("member-initialized", has_wal);
    for add_fields in [platform, paths, timing, addresses, limits, checks, discovery] {
        note = add_fields(note, config);
    }
    note.log();
}

fn urls(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

fn platform(note: LogRecord, _: &Config) -> LogRecord {
    // Like Go etcd, report both the number of CPUs that size the thread pools (`max-cpu-set`) and
    // the number in the process's affinity mask (`max-cpu-available`).
    let usable = gocompat::max_procs();
    let available = platform::affinity_cpus();

    note.with_str("etcd-version", api::version::SERVER)
        .with_str("go-os", platform::GOOS)
        .with_str("go-arch", crate::arch::current())
        .with("max-cpu-set", usable)
        .with("max-cpu-available", available)
}

fn paths(note: LogRecord, config: &Config) -> LogRecord {
    let data = config.data_path();
    note.with_str("name", &config.name)
        .with_str("data-dir", &data.display().to_string())
        .with_str("wal-dir", &config.wal_dir)
        .with_str("wal-dir-dedicated", &config.wal_dir)
        .with_str("member-dir", &data.join("member").display().to_string())
        .with("force-new-cluster", config.force_new_cluster)
}

fn timing(note: LogRecord, config: &Config) -> LogRecord {
    let ms = |ms| format_duration(Duration::from_millis(ms));
    note.with_str("heartbeat-interval", &ms(config.heartbeat_interval))
        .with_str("election-timeout", &ms(config.election_timeout))
        .with("initial-election-tick-advance", config.initial_election_tick_advance)
        .with("snapshot-count", config.snapshot_count)
        .with("max-wals", config.max_wals)
        .with("max-snapshots", config.max_snapshots)
        .with("snapshot-catchup-entries", config.snapshot_catchup_entries)
}

fn addresses(note: LogRecord, config: &Config) -> LogRecord {
    note.with("initial-advertise-peer-urls", urls(&config.initial_advertise_peer_urls))
        .with("listen-peer-urls", urls(&config.listen_peer_urls))
        .with("advertise-client-urls", urls(&config.advertise_client_urls))
        .with("listen-client-urls", urls(&config.listen_client_urls))
        .with("listen-metrics-urls", urls(&config.listen_metrics_urls))
        .with("cors", config.cors.clone())
        .with("host-whitelist", config.host_whitelist.clone())
        .with_str("initial-cluster", &config.initial_cluster)
        .with_str("initial-cluster-state", &config.initial_cluster_state)
        .with_str("initial-cluster-token", &config.initial_cluster_token)
}

fn limits(note: LogRecord, config: &Config) -> LogRecord {
    note.with("quota-backend-bytes", config.quota_bytes())
        .with("max-request-bytes", config.max_request_bytes)
        .with("max-concurrent-streams", config.max_concurrent_streams)
        .with("max-learners", config.max_learners)
        .with("pre-vote", config.pre_vote)
        .with_str("feature-gates", &config.feature_gates.to_string())
        // Always log `v2-deprecation` as `write-only`, regardless of the value of
        // `--v2-deprecation`.
        .with_str("v2-deprecation", "write-only")
}

fn checks(note: LogRecord, config: &Config) -> LogRecord {
    let retention = match config.auto_compaction() {
        Ok(Some(member::Policy::Periodic { period_ms })) => Duration::from_millis(period_ms),
        // As in Go etcd, the revision count is printed as a duration in nanoseconds.
        Ok(Some(member::Policy::Revision { retention })) => {
            Duration::from_nanos(retention.unsigned_abs())
        }
        Ok(None) | Err(_) => Duration::ZERO,
    };
    let retention = format_duration(retention);
    let checks_at_start = config.enabled(crate::config::gates::Gate::InitialCorruptCheck);

    note.with("initial-corrupt-check", checks_at_start)
        .with_str("corrupt-check-time-interval", &format_duration(config.corrupt_check_time))
        .with_str(
            "compact-check-time-interval",
            &format_nanoseconds(config.compact_hash_check_time),
        )
        .with_str("auto-compaction-mode", &config.auto_compaction_mode)
        .with_str("auto-compaction-retention", &retention)
        .with_str("auto-compaction-interval", &retention)
        .with_str("downgrade-check-interval", &format_duration(config.downgrade_check_time))
}

fn discovery(note: LogRecord, config: &Config) -> LogRecord {
    // The discovery token is logged, as in Go etcd, although it allows joining the cluster. The
    // password is not logged.
    let user = config.discovery_user.split(':').next().unwrap_or_default();

    note.with_str("discovery-token", &config.discovery_token)
        .with_str("discovery-endpoints", &config.discovery_endpoints.join(","))
        .with_str("discovery-dial-timeout", &format_duration(config.discovery_dial_timeout))
        .with_str("discovery-request-timeout", &format_duration(config.discovery_request_timeout))
        .with_str("discovery-keepalive-time", &format_duration(config.discovery_keepalive_time))
        .with_str(
            "discovery-keepalive-timeout",
            &format_duration(config.discovery_keepalive_timeout),
        )
        .with("discovery-insecure-transport", config.discovery_insecure_transport)
        .with("discovery-insecure-skip-tls-verify", config.discovery_insecure_skip_tls_verify)
        .with_str("discovery-cert", &config.discovery_cert)
        .with_str("discovery-key", &config.discovery_key)
        .with_str("discovery-cacert", &config.discovery_cacert)
        .with_str("discovery-user", user)
}
