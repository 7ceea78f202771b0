//! Configuration validation, with the same order of checks and the same messages as Go etcd
//! (`server/embed/config.go`).

use super::cli::LoadError;
use super::gates::Gate;
use super::table::Config;
use super::tls;
use super::url::{Scheme, Url, join_urls};
use crate::logging::{JOURNAL, Level, LogRecord, Rotation, Settings};
use gocompat::{format_duration, format_nanoseconds, quote, quote_all};
use std::net::IpAddr;
use std::time::Duration;

const DEFAULT_OUTPUT: &str = "default";
const MAX_ELECTION_MS: u64 = 50_000;
const RECOMMENDED_QUOTA: i64 = 8 << 30;
const RECOMMENDED_REQUEST: u64 = 10 << 20;

/// Validates `config` and appends warnings to `logs`.
///
/// # Errors
/// Returns the first error, which the caller logs as `failed to verify flags`.
pub fn validate(config: &Config, logs: &mut Vec<LogRecord>) -> Result<(), String> {
    let listen_urls = [
        &config.listen_peer_urls,
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
    ];
    for url in listen_urls.into_iter().flatten() {
        check_listen_url(url)?;
    }
    check_advertised_urls(config)?;

    if !["new", "existing"].contains(&config.initial_cluster_state.as_str()) {
        return Err(format!("unexpected clusterState {}", quote(&config.initial_cluster_state)));
    }
    check_discovery(config)?;
    check_raft_timing(config)?;

    if config.advertise_client_urls.is_empty() {
        return Err("--advertise-client-urls is required when --listen-client-urls is set \
                    explicitly"
            .into());
    }

    config.is_periodic_compaction()?;
    check_tracing(config)?;

    if config.enabled(Gate::LeaseCheckpointPersist) && !config.enabled(Gate::LeaseCheckpoint) {
        return Err("enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                    LeaseCheckpoint"
            .into());
    }
    if config.compact_hash_check_time <= 0 {
        let given = format_nanoseconds(config.compact_hash_check_time);
        return Err(format!("--compact-hash-check-time must be >0 (set to {given})"));
    }

    tls::check_versions(config)?;

    // The remaining checks come last because Go etcd finds these errors only during startup, after
    // validation. An invalid configuration thus yields the same first error.
    check_ports(config)?;
    config.auto_compaction()?;
    tls::check_cipher_suites(config)?;
    check_auth_token(&config.auth_token)?;

    if config.max_learners < 0 {
        return Err("membership: too many learner members in cluster".into());
    }
    if !(1..=100).contains(&config.background_cpu_percent) {
        let given = config.background_cpu_percent;
        return Err(format!("--background-cpu-percent must be from 1 to 100 (set to {given})"));
    }
    if (1..super::MemoryPlan::LIMIT_MIN as u64).contains(&config.memory_limit) {
        let given = config.memory_limit;
        return Err(format!("--memory-limit must be at least 128MiB (set to {given} bytes)"));
    }

    check_automatic_membership(config)?;
    super::audit::check(config)?;
    check_cargo_features(config)?;
    check_restore_point(config)?;
    #[cfg(feature = "backup")]
    super::backup::check(config).map_err(|e| e.to_string())?;

    add_warnings(config, logs);
    Ok(())
}

/// Returns the logger settings. They are validated first, so that other configuration errors go to
/// the configured log.
///
/// # Errors
/// Returns the first invalid logging setting. An invalid level exits with code 2, because Go etcd
/// panics on it.
pub fn log_settings(config: &Config) -> Result<Settings, LoadError> {
    let reject = |text: String| Err(LoadError::Verify(text));
    match config.logger.as_str() {
        "zap" => {}
        "capnslog" => return reject("--logger=capnslog is removed in v3.5".into()),
        other => return reject(format!("unknown logger option {}", quote(other))),
    }

    let outputs = &config.log_outputs;
    if outputs.len() > 1 && outputs.iter().any(|o| o == DEFAULT_OUTPUT) {
        return reject("multi logoutput for \"default\" is not supported yet".into());
    }

    let rotation = if config.enable_log_rotation {
        Some(rotation(config).map_err(LoadError::Verify)?)
    } else {
        None
    };

    if outputs.len() > 1 && outputs.iter().any(|o| o == JOURNAL) {
        return reject(format!(
            "running with {JOURNAL} but other '--log-outputs' values ({}) are configured with \
             'default'; override 'default' value with something else",
            quote_all(outputs)
        ));
    }

    let Some(level) = Level::parse(&config.log_level) else {
        return Err(LoadError::Usage(format!("unrecognized level: {}", quote(&config.log_level))));
    };
    let console = match config.log_format.as_str() {
        "json" | "" => false,
        "console" => true,
        other => {
            return reject(format!("unknown log format: {other}, supported values json, console"));
        }
    };

    let outputs = if outputs.is_empty() { vec![DEFAULT_OUTPUT.into()] } else { outputs.clone() };
    Ok(Settings { outputs, rotation, level, console })
}

/// Parses the log rotation settings, after checking that the outputs name a single file.
fn rotation(config: &Config) -> Result<Rotation, String> {
    let is_standard = |output: &&String| ["default", "stderr", "stdout"].contains(&output.as_str());
    let outputs = if config.log_outputs.is_empty() {
        &vec![DEFAULT_OUTPUT.to_owned()]
    } else {
        &config.log_outputs
    };

    let files = outputs.iter().filter(|output| !is_standard(output)).count();
    if files > 1 || (files == 0 && outputs.len() == 1) {
        return Err("--log-outputs requires a single file path when --log-rotate-config-json is \
                    defined"
            .into());
    }

    Rotation::parse(&config.log_rotation_config_json)
}

/// Validates the sampling rate if distributed tracing is enabled.
fn check_tracing(config: &Config) -> Result<(), String> {
    let invalid =
        |reason: &str| Err(format!("distributed tracing configurition is not valid: ({reason})"));
    match config.distributed_tracing_sampling_rate {
        _ if !config.enable_distributed_tracing => Ok(()),
        rate if rate < 0 => invalid("tracing sampling rate must be positive"),
        rate if rate > 1_000_000 => invalid("tracing sampling rate must be less than 1000000"),
        _ => Ok(()),
    }
}

fn check_listen_url(url: &Url) -> Result<(), String> {
    let is_hostname = !matches!(url.scheme, Scheme::Unix | Scheme::Unixs)
        && url.host != "localhost"
        && url.host.parse::<IpAddr>().is_err();
    if is_hostname { Err(format!("expected IP in URL for binding ({url})")) } else { Ok(()) }
}

fn check_advertised_urls(config: &Config) -> Result<(), String> {
    let has_empty_host =
        |url: &&Url| matches!(url.scheme, Scheme::Http | Scheme::Https) && url.host.is_empty();

    if let Some(url) = config.initial_advertise_peer_urls.iter().find(has_empty_host) {
        return Err(format!(
            "--initial-advertise-peer-urls {} must be \"host:port\" (unexpected empty host \
             ({url}))",
            quote(join_urls(&config.initial_advertise_peer_urls))
        ));
    }
    if let Some(url) = config.advertise_client_urls.iter().find(has_empty_host) {
        return Err(format!(
            "--advertise-client-urls {} must be in the format \"host:port\", \
             \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" (unexpected empty host ({url}))",
            quote(join_urls(&config.advertise_client_urls))
        ));
    }

    Ok(())
}

/// Checks that at most one bootstrap method is configured, and that its settings are complete.
fn check_discovery(config: &Config) -> Result<(), String> {
    let methods = [
        !config.initial_cluster.is_empty(),
        !config.discovery_srv.is_empty(),
        !config.discovery_endpoints.is_empty(),
    ];
    if methods.into_iter().filter(|given| *given).count() > 1 {
        return Err("multiple discovery or bootstrap flags are set. Choose one of \
                    \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\""
            .into());
    }

    if config.discovery_token.is_empty() != config.discovery_endpoints.is_empty() {
        return Err("both --discovery-token and --discovery-endpoints must be set".into());
    }

    if config.discovery_endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
        return Err("--discovery-endpoints must not contain empty endpoints".into());
    }

    Ok(())
}

fn check_automatic_membership(config: &Config) -> Result<(), String> {
    let uses_discovery = !config.discovery_srv.is_empty() || !config.discovery_endpoints.is_empty();
    if !config.join.is_empty() && uses_discovery {
        return Err("--join cannot be combined with discovery".into());
    }
    config.join_urls()?;

    let joins = !config.join.is_empty() || config.initial_cluster_state == "existing";
    if config.replica && !joins && !super::has_wal(config) {
        return Err(
            "--replica needs a running cluster; pass the peer URL of a member in --join".into()
        );
    }
    if config.replica && config.force_new_cluster {
        return Err("--force-new-cluster makes this member the only voter; remove --replica".into());
    }

    if config.autopilot_min_voters < 3 {
        let given = config.autopilot_min_voters;
        return Err(format!("--autopilot-min-voters must be at least 3 (set to {given})"));
    }

    match config.autopilot_remove_dead_after {
        Duration::ZERO => Ok(()),
        _ if !config.autopilot => Err("--autopilot-remove-dead-after requires --autopilot".into()),
        after if after < 5 * Duration::from_millis(config.election_timeout) => {
            Err("--autopilot-remove-dead-after must be at least 5 election timeouts".into())
        }
        _ => Ok(()),
    }
}

/// Rejects flags that need a cargo feature which this build lacks. Ignoring them would, for
/// example, start an empty cluster in place of a restored one.
fn check_cargo_features(config: &Config) -> Result<(), String> {
    let missing = |flag: &str, feature: &str| {
        Err(format!(
            "{flag} is unavailable in this build; enable the '{feature}' feature of oxetcd-server"
        ))
    };

    if !config.backup_url.is_empty() && !cfg!(feature = "backup") {
        return missing("--backup-url", "backup");
    }
    if !config.restore_url.is_empty() && !cfg!(feature = "backup") {
        return missing("--restore-url", "backup");
    }
    if config.enable_pprof && !cfg!(feature = "pprof") {
        return missing("--enable-pprof", "pprof");
    }
    if config.enable_distributed_tracing && !cfg!(feature = "trace-export") {
        return missing("--enable-distributed-tracing", "trace-export");
    }
    Ok(())
}

fn check_restore_point(config: &Config) -> Result<(), String> {
    let selects_point = config.restore_to != "latest" || !config.restore_timeline.is_empty();
    if selects_point && config.restore_url.is_empty() {
        return Err("--restore-to and --restore-timeline require --restore-url".into());
    }
    Ok(())
}

fn check_ports(config: &Config) -> Result<(), String> {
    let mut urls = config.listen_peer_urls.iter().chain(&config.listen_client_urls);
    let Some(invalid) = urls.find(|url| url.socket_path().is_none() && !url.has_port()) else {
        return Ok(());
    };

    Err(format!("listen tcp: address {}: invalid port", invalid.port_text().unwrap_or_default()))
}

/// Validates the syntax of `--auth-token`: `type[,option=value...]`. An empty value disables
/// tokens.
fn check_auth_token(text: &str) -> Result<(), String> {
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();

    let mut options = std::collections::BTreeSet::new();
    for part in parts {
        let is_valid_and_new = match part.split_once('=') {
            Some((option, value)) if !value.contains('=') => options.insert(option),
            _ => false,
        };
        if !is_valid_and_new {
            let text = "auth: invalid auth options: --auth-token options must be NAME=VALUE, each \
                        name once";
            return Err(text.into());
        }
    }

    match kind {
        "" | "simple" | "jwt" => Ok(()),
        _ => Err("auth: invalid auth options: the --auth-token type must be simple or jwt".into()),
    }
}

fn check_raft_timing(config: &Config) -> Result<(), String> {
    let heartbeat = config.heartbeat_interval;
    let election = config.election_timeout;

    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".into());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".into());
    }

    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > MAX_ELECTION_MS {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than \
             {MAX_ELECTION_MS}ms"
        ));
    }

    Ok(())
}

fn add_warnings(config: &Config, logs: &mut Vec<LogRecord>) {
    let mut warn = |text: &str| logs.push(LogRecord::new(Level::Warn, text));

    if config.listen_client_http_urls.is_empty() {
        warn(
            "Running http and grpc server on single port. This is not recommended for production.",
        );
    }
    if config.enabled(Gate::LeaseCheckpoint) && !config.enabled(Gate::LeaseCheckpointPersist) {
        warn(
            "Detected that checkpointing is enabled without persistence. Consider enabling \
             feature gate LeaseCheckpointPersist",
        );
    }

    if config.unsafe_no_fsync {
        warn("Running with --unsafe-no-fsync: a crash loses acknowledged writes");
    }

    if let Ok(Some(member::Policy::Revision { retention })) = config.auto_compaction()
        && gocompat::parse_int(&config.auto_compaction_retention, 10).is_err()
    {
        warn(&format!(
            "--auto-compaction-retention={} keeps {retention} revisions in revision mode; give a \
             number of revisions, or set --auto-compaction-mode=periodic",
            config.auto_compaction_retention
        ));
    }

    if config.quota_backend_bytes > RECOMMENDED_QUOTA {
        warn("quota size exceeds the recommended maximum of 8 GiB");
    }
    if config.max_request_bytes > RECOMMENDED_REQUEST {
        warn("exceeded recommended request limit of 10 MiB");
    }
    if config.progress_interval() < Duration::from_secs(1) {
        warn(&format!(
            "--watch-progress-notify-interval={} is short",
            format_duration(config.progress_interval())
        ));
    }

    if config.data_dir.is_empty() {
        let record = LogRecord::new(Level::Warn, "'data-dir' was empty; using default");
        logs.push(record.with_str("data-dir", &config.data_path().display().to_string()));
    }
    if config.name == super::table::DEFAULT_NAME {
        let text = "it isn't recommended to use default name, please set a value for --name. Note \
                    that etcd might run into issue when multiple members have the same default \
                    name";
        logs.push(LogRecord::new(Level::Warn, text).with_str("name", &config.name));
    }
}
