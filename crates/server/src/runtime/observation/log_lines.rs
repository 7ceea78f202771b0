//! Log lines for the runtime's events, with the messages, levels and field names of Go etcd.

use crate::config::{Config, Url};

use api::version::Version;
use api::{Identity, MemberId};
use member::{Layout, Member};

use std::time::{Duration, Instant};
use tracing::{error, info, warn};

/// Largest quota that etcd recommends, in bytes (etcd `MaxQuotaBytes`).
const RECOMMENDED_QUOTA_MAX: i64 = 8 << 30;
/// Bytes of the SHA-256 checksum that follows a database snapshot.
const CHECKSUM_BYTES: u64 = 32;

fn hex(id: impl std::fmt::LowerHex) -> String {
    format!("{id:x}")
}

fn urls(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

pub fn size_text(bytes: i64) -> String {
    gocompat::format_bytes(u64::try_from(bytes).unwrap_or(0))
}

/// Logs the first steps of a start. `initialized` is whether the member already has a WAL.
pub fn starting(config: &Config, initialized: bool) {
    let data_dir = config.data_path().display().to_string();
    if initialized {
        info!(data_dir, dir_type = "member", "server has already been initialized");
    } else {
        info!(data_dir, dir_type = "empty", "Initialize and start etcd server");
    }

    info!(listen_peer_urls = ?urls(&config.listen_peer_urls), "configuring peer listeners");
    info!(listen_client_urls = ?urls(&config.listen_client_urls), "configuring client listeners");
}

/// Logs that the member has opened its files, which took `took`.
pub fn booted<T>(config: &Config, member: &Member<T>, took: Duration) {
    let layout = Layout::new(&config.data_path(), config.wal_path().as_deref());
    let path = layout.db.display().to_string();
    info!(path, took = gocompat::format_duration(took), "opened backend db");
    quota(config);

    let Identity { member_id, cluster_id } = member.identity();
    let version = member.applied().cluster_version().and_then(Version::parse);
    info!(
        local_member_id = hex(member_id),
        local_server_version = api::version::SERVER,
        cluster_id = hex(cluster_id),
        cluster_version =
            version.map_or("to_be_decided".into(), |v| format!("{}.{}", v.major, v.minor)),
        current_rev = member.applied().revision().0,
        "starting etcd server"
    );

    let interval = gocompat::format_duration(Duration::from_millis(member::PURGE_INTERVAL_MS));
    let purged =
        [(&layout.snap, "snap", config.max_snapshots), (&layout.wal, "wal", config.max_wals)];
    for (dir, suffix, max) in purged {
        if max > 0 {
            info!(dir = %dir.display(), suffix, max, interval, "started to purge file");
        }
    }
}

fn quota(config: &Config) {
    let quota_name = "v3-applier";
    let quota_size_bytes = config.quota_bytes();
    let quota_size = size_text(quota_size_bytes);

    if quota_size_bytes > RECOMMENDED_QUOTA_MAX {
        warn!(
            quota_name,
            quota_size_bytes,
            quota_size,
            quota_maximum_size_bytes = RECOMMENDED_QUOTA_MAX,
            quota_maximum_size = size_text(RECOMMENDED_QUOTA_MAX),
            "quota exceeds the maximum value"
        );
    }

    match config.quota_backend_bytes {
        ..0 => info!(quota_name, quota_size_bytes, "disabled backend quota"),
        0 => info!(
            quota_name,
            quota_size_bytes, quota_size, "enabled backend quota with default value"
        ),
        1.. => info!(quota_name, quota_size_bytes, quota_size, "enabled backend quota"),
    }
}

pub fn serving(config: &Config, member_id: MemberId) {
    for url in &config.listen_peer_urls {
        info!(address = url.authority(), "serving peer traffic");
    }

    info!(
        local_member_id = hex(member_id),
        initial_advertise_peer_urls = ?urls(&config.initial_advertise_peer_urls),
        listen_peer_urls = ?urls(&config.listen_peer_urls),
        advertise_client_urls = ?urls(&config.advertise_client_urls),
        listen_client_urls = ?urls(&config.listen_client_urls),
        listen_metrics_urls = ?urls(&config.listen_metrics_urls),
        "now serving peer/client/metrics"
    );
    grpc_status_changed(None);
}

pub fn closing(config: &Config) {
    shutdown(config, "closing etcd server");
}

pub fn closed(config: &Config) {
    for url in &config.listen_peer_urls {
        info!(address = url.authority(), "stopped serving peer traffic");
    }
    shutdown(config, "closed etcd server");
}

fn shutdown(config: &Config, message: &str) {
    info!(
        name = config.name,
        data_dir = %config.data_path().display(),
        advertise_peer_urls = ?urls(&config.initial_advertise_peer_urls),
        advertise_client_urls = ?urls(&config.advertise_client_urls),
        "{message}"
    );
}

/// Logs the status of the gRPC health service. `reason` says why the member is not serving, if it
/// is not.
pub fn grpc_status_changed(reason: Option<&str>) {
    match reason {
        None => info!(service = "", status = "SERVING", "grpc service status changed"),
        Some(reason) => {
            warn!(service = "", status = "NOT_SERVING", reason, "grpc service status changed")
        }
    }
}

pub fn raft(line: &raft::LogLine) {
    let text = &line.text;
    match line.level {
        raft::LogLevel::Debug => tracing::debug!(logger = "raft", "{text}"),
        raft::LogLevel::Info => info!(logger = "raft", "{text}"),
        raft::LogLevel::Warn => warn!(logger = "raft", "{text}"),
        raft::LogLevel::Error => error!(logger = "raft", "{text}"),
    }
}

/// Logs the progress of one `snapshot save`. Dropping it before [`SnapshotSave::finish`] logs a
/// failed transfer.
pub struct SnapshotSave {
    total_bytes: u64,
    storage_version: String,
    started: Instant,
    finished: bool,
}

impl SnapshotSave {
    pub fn start(total_bytes: u64, storage_version: &str) -> SnapshotSave {
        info!(
            total_bytes,
            size = gocompat::format_bytes(total_bytes),
            storage_version,
            "sending database snapshot to client"
        );
        SnapshotSave {
            total_bytes,
            storage_version: storage_version.to_owned(),
            started: Instant::now(),
            finished: false,
        }
    }

    /// Logs that the whole database has been read and only its checksum follows.
    pub fn finish(mut self) {
        info!(
            total_bytes = self.total_bytes,
            checksum_size = CHECKSUM_BYTES,
            "sending database sha256 checksum to client"
        );
        self.finished = true;
    }
}

impl Drop for SnapshotSave {
    fn drop(&mut self) {
        let total_bytes = self.total_bytes;
        let storage_version = &self.storage_version;
        let size = gocompat::format_bytes(total_bytes);
        let took = gocompat::format_duration(self.started.elapsed());

        if self.finished {
            info!(
                total_bytes,
                size, took, storage_version, "successfully sent database snapshot to client"
            );
        } else {
            warn!(total_bytes, size, took, "failed to send database snapshot to client");
        }
    }
}
