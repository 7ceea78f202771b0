//! Metrics that are read from the member's current state at scrape time.

use crate::Families;
use crate::instrument::{counter_metric, gauge_metric};
use crate::peers::{self, PeerMetrics};
use crate::tenancy::{self, AuditStats, LimitsStats};
use prometheus::proto::MetricType;

/// The state of a member at the time of a metrics scrape.
#[derive(Clone, Debug, Default)]
pub struct MemberStats {
    pub cluster_version: Option<String>,
    pub auth_revision: u64,
    pub is_learner: bool,
    /// Backend quota in bytes.
    pub quota: i64,
    pub db_size: i64,
    pub db_in_use: i64,
    /// The name, stage and enabled state of each feature gate.
    pub features: Vec<(String, &'static str, bool)>,
    /// The member ID and type of each active alarm.
    pub alarms: Vec<(u64, &'static str)>,
    pub revision: i64,
    /// Revision of the last compaction, or -1 if there has been none.
    pub compact_revision: i64,
    /// Number of keys that currently exist.
    pub keys: i64,
    /// Number of pending proposals.
    pub pending: u64,
    pub raft: RaftStats,
    pub health: HealthStats,
    pub peers: Vec<PeerMetrics>,
    /// IDs of all cluster members.
    pub members: Vec<u64>,
    pub files: Vec<KeyFileStats>,
    /// `None` without `--backup-url`.
    pub backup: Option<BackupStats>,
    /// `None` without `--limits-file`.
    pub limits: Option<LimitsStats>,
    /// `None` without `--audit-log-path`.
    pub audit: Option<AuditStats>,
}

/// The work that makes no progress, as far as one member knows.
#[derive(Clone, Debug, Default)]
pub struct HealthStats {
    /// Each cause of a stall, and whether it is the reason why this member is not ready.
    pub causes: Vec<(&'static str, bool)>,
    /// The ID of each stalled member, and the cause.
    pub stalled_members: Vec<(u64, &'static str)>,
    /// Age of the oldest disk write or sync that has not returned.
    pub pending_sync: std::time::Duration,
}

fn health(families: &mut Families, stats: &HealthStats) {
    let causes =
        stats.causes.iter().map(|&(cause, on)| gauge_metric(&[("cause", cause)], flag(on)));
    let help = "1 for the stage whose lack of progress makes this member not ready, 0 otherwise.";
    families.add("oxetcd_server_stalled", help, MetricType::GAUGE, causes.collect());

    let members = stats.stalled_members.iter().map(|&(id, cause)| {
        gauge_metric(&[("member_id", format!("{id:x}").as_str()), ("cause", cause)], 1.0)
    });
    let help = "1 for each member that makes no progress, according to this member or its leader.";
    families.add("oxetcd_member_stalled", help, MetricType::GAUGE, members.collect());

    let help = "Age of the oldest disk write or sync that has not returned, or 0.";
    families.gauge("oxetcd_disk_pending_sync_seconds", help, stats.pending_sync.as_secs_f64());
}

/// The state of continuous backup, as far as one member knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupStats {
    /// Time since all changes were last known to be restorable.
    pub age: std::time::Duration,
    /// The value of `--backup-interval`.
    pub interval: std::time::Duration,
    /// The newest restorable revision, or 0 if none is known.
    pub revision: i64,
    /// Whether another cluster uses the same URL, so that an operator must decide.
    pub has_conflict: bool,
    pub uploaded_bytes: u64,
    pub failures: u64,
    pub damaged_objects: u64,
}

fn backup(families: &mut Families, stats: &BackupStats) {
    let help = "Time since this process last knew all changes to be restorable.";
    families.gauge("oxetcd_backup_age_seconds", help, stats.age.as_secs_f64());

    let help = "The value of --backup-interval.";
    families.gauge("oxetcd_backup_interval_seconds", help, stats.interval.as_secs_f64());

    let help = "The newest revision that this process knows to be restorable, or 0.";
    families.gauge("oxetcd_backup_restorable_revision", help, stats.revision as f64);

    let help = "Whether another cluster uses the backup URL, so that an operator must choose one.";
    families.gauge("oxetcd_backup_conflict", help, f64::from(stats.has_conflict));

    let help = "The total number of bytes that this process has uploaded.";
    families.counter("oxetcd_backup_uploaded_bytes_total", help, stats.uploaded_bytes as f64);

    let help = "The total number of failed uploads, listings and deletions.";
    families.counter("oxetcd_backup_failures_total", help, stats.failures as f64);

    let help = "The total number of stored objects that were found to be damaged.";
    families.counter("oxetcd_backup_damaged_objects_total", help, stats.damaged_objects as f64);
}

/// The expiry and reload status of a set of certificate or key files.
#[derive(Clone, Debug, Default)]
pub struct KeyFileStats {
    /// The purpose of the files: `client`, `peer` or `token`.
    pub side: &'static str,
    /// For each file, the number of days until its certificate expires. Negative if it has expired.
    pub days: Vec<(String, i64)>,
    /// Number of times that changed files were reloaded successfully.
    pub reloads: u64,
    /// Number of reloads that failed because the changed files were inconsistent.
    pub failures: u64,
    /// Whether the files on disk differ from those in use.
    pub stale: bool,
}

/// The raft status reported by `/debug/vars` and the metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStats {
    pub id: u64,
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
    pub applied: u64,
    /// ID of the leader, or 0 if none is known.
    pub lead: u64,
    /// The raft role as Go names it, such as `StateLeader`.
    pub state: &'static str,
    pub transferee: u64,
    /// On the leader, the replication progress of every member, including itself.
    pub progress: Vec<Progress>,
}

/// The replication progress of one member, as tracked by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub id: u64,
    pub match_index: u64,
    pub next: u64,
    /// The replication state as Go names it, such as `StateProbe`.
    pub state: &'static str,
}

fn flag(on: bool) -> f64 {
    if on { 1.0 } else { 0.0 }
}

pub(crate) fn gather(families: &mut Families, stats: &MemberStats) {
    identity(families, stats);
    health(families, &stats.health);
    if let Some(backup_stats) = &stats.backup {
        backup(families, backup_stats);
    }
    if let Some(limits) = &stats.limits {
        tenancy::limits(families, limits);
    }
    if let Some(audit) = &stats.audit {
        tenancy::audit(families, audit);
    }

    // A stalled leader counts as none, so that Go etcd's alert rules fire. A lone member cannot
    // step down, and counts no failed proposals while its core thread is blocked.
    let raft = &stats.raft;
    let is_stalled = stats.health.causes.iter().any(|&(_, on)| on);
    let is_stalled_leader = is_stalled && raft.lead == raft.id;

    for (name, help, value) in [
        (
            "etcd_debugging_auth_revision",
            "The current revision of auth store.",
            stats.auth_revision as f64,
        ),
        (
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction in store.",
            stats.compact_revision as f64,
        ),
        (
            "etcd_debugging_mvcc_current_revision",
            "The current revision of store.",
            stats.revision as f64,
        ),
        ("etcd_debugging_mvcc_keys_total", "Total number of keys.", stats.keys as f64),
        (
            "etcd_mvcc_db_total_size_in_bytes",
            "Total size of the underlying database physically allocated in bytes.",
            stats.db_size as f64,
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Total size of the underlying database logically in use in bytes.",
            stats.db_in_use as f64,
        ),
        (
            "etcd_server_quota_backend_bytes",
            "Current backend storage quota size in bytes.",
            stats.quota as f64,
        ),
        (
            "etcd_server_has_leader",
            "Whether or not a leader exists. 1 is existence, 0 is not.",
            flag(raft.lead != 0 && !is_stalled_leader),
        ),
        (
            "etcd_server_is_leader",
            "Whether or not this member is a leader. 1 if is, 0 otherwise.",
            flag(raft.lead == raft.id),
        ),
        (
            "etcd_server_is_learner",
            "Whether or not this member is a learner. 1 if is, 0 otherwise.",
            flag(stats.is_learner),
        ),
        (
            "etcd_server_proposals_applied_total",
            "The total number of consensus proposals applied.",
            raft.applied as f64,
        ),
        (
            "etcd_server_proposals_committed_total",
            "The total number of consensus proposals committed.",
            raft.commit as f64,
        ),
        (
            "etcd_server_proposals_pending",
            "The current number of pending proposals to commit.",
            stats.pending as f64,
        ),
    ] {
        families.gauge(name, help, value);
    }

    peers::gather(families, stats);
    files(families, &stats.files);
}

/// Adds the metrics of certificate and key files, if any are configured. Go etcd does not have
/// these metrics.
fn files(families: &mut Families, sets: &[KeyFileStats]) {
    let days = sets.iter().flat_map(|set| {
        set.days
            .iter()
            .map(|(file, days)| gauge_metric(&[("side", set.side), ("file", file)], *days as f64))
    });
    let help =
        "Days until the first certificate of a TLS file expires. Negative if it has expired.";
    families.add("oxetcd_tls_certificate_expiry_days", help, MetricType::GAUGE, days.collect());

    let stale = sets.iter().map(|set| gauge_metric(&[("side", set.side)], flag(set.stale)));
    let help = "1 if changed certificate or key files are inconsistent and the previous ones \
                remain in use, 0 otherwise.";
    families.add("oxetcd_tls_files_stale", help, MetricType::GAUGE, stale.collect());

    let reloads = sets.iter().flat_map(|set| {
        let outcomes = [("true", set.reloads), ("false", set.failures)];
        outcomes.map(|(success, count)| {
            counter_metric(&[("side", set.side), ("success", success)], count as f64)
        })
    });
    let help =
        "The total number of attempts to reload changed certificate or key files, by result.";
    families.add("oxetcd_tls_reloads_total", help, MetricType::COUNTER, reloads.collect());
}

fn identity(families: &mut Families, stats: &MemberStats) {
    let mut add_info = |name: &str, help: &str, label: &str, value: &str| {
        families.add(name, help, MetricType::GAUGE, vec![gauge_metric(&[(label, value)], 1.0)]);
    };

    add_info(
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        "server_version",
        api::version::SERVER,
    );
    add_info(
        "etcd_server_go_version",
        "Which Go version server is running with. 1 for 'server_go_version' label with current \
         version. oxetcd reports its own version.",
        "server_go_version",
        super::go::VERSION,
    );
    add_info(
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        "server_id",
        &format!("{:x}", stats.raft.id),
    );

    if let Some(version) = &stats.cluster_version {
        let short = version.rsplit_once('.').map_or(version.as_str(), |(short, _)| short);
        add_info(
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version",
            "cluster_version",
            short,
        );
    }

    let features = stats
        .features
        .iter()
        .map(|(name, stage, on)| gauge_metric(&[("name", name), ("stage", stage)], flag(*on)));
    families.add(
        "etcd_server_feature_enabled",
        "Whether or not a feature is enabled. 1 is enabled, 0 is not.",
        MetricType::GAUGE,
        features.collect(),
    );

    let alarms = stats.alarms.iter().map(|(id, kind)| {
        gauge_metric(&[("server_id", &format!("{id:x}")), ("alarm_type", kind)], 1.0)
    });
    families.add(
        "etcd_debugging_server_alarms",
        "Alarms for every member in cluster. 1 for 'server_id' label with current ID. 2 for \
         'alarm_type' label with type of this alarm",
        MetricType::GAUGE,
        alarms.collect(),
    );
}
