//! Server configuration. One table of flags ([`table`]) drives the command line, `ETCD_*`
//! variables, the YAML file and `--help`.
//!
//! ```text
//! cli (flags, variables) ─┐
//! file (YAML or JSON) ────┴─► table::Config ─ defaults ─► validate ─► the runtime
//! ```
//!
//! No setting is dropped silently. `removed` maps the flags of older releases to their
//! replacements, `keys` interprets file keys that Go etcd would ignore, and `harm` decides which of
//! them matter.

mod audit;
#[cfg(feature = "backup")]
mod backup;
mod backup_names;
mod cli;
mod defaults;
pub mod documents;
mod file;
pub mod gates;
mod harm;
mod help;
mod initial_cluster;
mod keys;
pub mod limits;
mod memory;
mod removed;
pub mod table;
mod tls;
pub mod url;
mod validate;
mod yaml;

pub use self::tls::tls_version;
pub use cli::{Invocation, LoadError, LoadedConfig, flag_to_env, load};
pub(crate) use defaults::default_host;
pub use file::{kind as json_kind, read as read_file};
pub use gocompat::urls_map::{
    UrlsMap, check_duplicate_urls, format_urls_map, parse_urls_map, verify_join_existing,
};
pub use help::{USAGE, flags_help};
pub use initial_cluster::{
    check_urls_equal, has_wal, initial_members, resolve_deadline, verify_bootstrap,
};
pub use member::memory::MemoryPlan;
pub use memory::{memory_plan, parse_memory_limit};
pub use table::Config;
pub use url::{Scheme, Url, join_urls};
pub use validate::{log_settings, validate};

use gates::Gate;
use std::path::PathBuf;
use std::time::Duration;

/// Backend quota when `--quota-backend-bytes` is 0 (etcd `DefaultQuotaBytes`).
const DEFAULT_QUOTA_BYTES: i64 = 2 << 30;
const DEFAULT_COMPACTION_BATCH: usize = 1000;
const DEFAULT_COMPACTION_SLEEP: Duration = Duration::from_millis(10);
const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum read and write timeout of peer connections.
const RAFT_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const HOUR_NS: i64 = 3_600_000_000_000;
/// Minimum interval between watch progress notifications. A shorter one would let idle watches
/// saturate a CPU.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

impl Config {
    /// Returns the data directory: `--data-dir`, or `<name>.etcd` by default.
    pub fn data_path(&self) -> PathBuf {
        match self.data_dir.as_str() {
            "" => format!("{}.etcd", self.name).into(),
            dir => dir.into(),
        }
    }

    /// Returns the dedicated WAL directory, if `--wal-dir` is set.
    pub fn wal_path(&self) -> Option<PathBuf> {
        (!self.wal_dir.is_empty()).then(|| self.wal_dir.clone().into())
    }

    /// Returns the backend quota in bytes. A negative value disables the quota.
    pub fn quota_bytes(&self) -> i64 {
        match self.quota_backend_bytes {
            0 => DEFAULT_QUOTA_BYTES,
            n => n,
        }
    }

    /// Returns the maximum number of revisions deleted in each compaction batch.
    pub fn compaction_batch(&self) -> usize {
        usize::try_from(self.compaction_batch_limit)
            .ok()
            .filter(|n| *n > 0)
            .unwrap_or(DEFAULT_COMPACTION_BATCH)
    }

    /// Returns the sleep interval between compaction batches. It is zero unless one of the two
    /// compaction flags is set, because the background scheduler protects requests instead.
    pub fn compaction_sleep(&self) -> Duration {
        match self.compaction_sleep_interval {
            Duration::ZERO if self.compaction_batch_limit > 0 => DEFAULT_COMPACTION_SLEEP,
            d => d,
        }
    }

    /// Returns the interval between progress notifications of an idle watch.
    pub fn progress_interval(&self) -> Duration {
        match self.watch_progress_notify_interval {
            Duration::ZERO => DEFAULT_PROGRESS_INTERVAL,
            d => d.max(MIN_PROGRESS_INTERVAL),
        }
    }

    /// Returns the minimum lease TTL, in seconds.
    pub fn min_lease_ttl(&self) -> i64 {
        store::lessor::min_ttl(self.election_timeout, self.heartbeat_interval)
    }

    /// Returns the policy set by `--auto-compaction-mode` and `--auto-compaction-retention`, or
    /// `None` if auto compaction is disabled.
    ///
    /// # Errors
    /// Returns Go etcd's message if the mode or the retention is invalid.
    pub fn auto_compaction(&self) -> Result<Option<member::Policy>, String> {
        let is_periodic = self.is_periodic_compaction()?;

        let text = match self.auto_compaction_retention.as_str() {
            "" => "0",
            text => text,
        };
        let retention = match gocompat::parse_int(text, 10) {
            Ok(hours) if is_periodic && hours >= 0 => hours.saturating_mul(HOUR_NS),
            Ok(revisions) if revisions >= 0 => revisions,
            // A retention that is not a plain number is parsed as a duration, such as `5m`. In
            // revision mode, the duration in nanoseconds becomes the number of revisions to keep.
            _ => ::cli::units::parse_duration(text)
                .map_err(|e| format!("error parsing CompactionRetention: {e}"))?,
        };

        if is_periodic {
            let period_ms = u64::try_from(retention / 1_000_000).unwrap_or(0);
            return Ok((period_ms > 0).then_some(member::Policy::Periodic { period_ms }));
        }
        Ok((retention > 0).then_some(member::Policy::Revision { retention }))
    }

    /// Returns `true` if `--auto-compaction-mode` is `periodic` and `false` if it is `revision`.
    fn is_periodic_compaction(&self) -> Result<bool, String> {
        match self.auto_compaction_mode.as_str() {
            "periodic" => Ok(true),
            "revision" => Ok(false),
            "" => Err("undefined auto-compaction-mode".into()),
            other => Err(format!("unknown auto-compaction-mode {}", gocompat::quote(other))),
        }
    }

    /// Whether `--v2-deprecation` allows discarding v2 data. Go etcd 3.6 discards it with
    /// `write-only-skip-check`.
    pub fn drops_v2_data(&self) -> bool {
        matches!(self.v2_deprecation.as_str(), "write-only-drop-data" | "write-only-skip-check")
    }

    /// Returns whether a feature gate is enabled.
    pub fn enabled(&self, gate: Gate) -> bool {
        self.feature_gates.enabled(gate)
    }
}

#[cfg(test)]
mod tests;
