//! Log lines for the events that operators search for and alert on.
//!
//! Where Go etcd logs the same event, the message, level and field names are Go's, because log
//! pipelines and etcd's own tests match on them. The logger turns the underscores of field names
//! into hyphens. Nothing that the member decides depends on this module.
//!
//! The components call this module, so it must not import them. They pass plain values and a
//! [`Context`].

use crate::Policy;
use crate::config::request_timeout_ms;
use crate::context::Context;
use crate::text::{TRANSFER_TIMED_OUT, duration_text, hex, minor_text, size_text};
use api::pb::etcdserverpb::AlarmType;
use api::raft::{Message, SnapshotMetadata};
use api::version::Version;
use api::{ClusterId, LogIndex, MemberId, Revision};
use std::path::Path;
use store::Store;
use tracing::{info, warn};

/// Minimum time between two warnings about invalid entries from peers, in milliseconds.
const INVALID_ENTRY_WARNING_INTERVAL_MS: u64 = 5000;

/// Start times and previous states that later log lines refer to. Times are milliseconds of the
/// runtime's clock.
#[derive(Debug, Default)]
pub struct EventLog {
    auto_compaction_ms: u64,
    /// Start time and initial size of the running defragmentation.
    defragment: Option<(u64, BackendSize)>,
    /// When to warn next that this member's attributes are still unpublished.
    publish_warning_ms: Option<u64>,
    disk_full: bool,
    /// The earliest time at which an invalid entry from a peer is logged again.
    next_invalid_entry_warning_ms: u64,
}

impl EventLog {
    /// Logs the start of a defragmentation of the backend at `path`.
    pub(crate) fn log_defragment_started(&mut self, now_ms: u64, path: &Path, size: BackendSize) {
        self.defragment = Some((now_ms, size));
        defragmenting(path, size);
    }

    pub(crate) fn log_defragment_finished(&mut self, now_ms: u64, path: &Path, after: BackendSize) {
        let Some((started_ms, before)) = self.defragment.take() else { return };

        let took_ms = now_ms - started_ms;
        defragmented(path, before, after, Some(took_ms));
    }

    /// Warns once per request timeout while this member's attributes are not published.
    pub(crate) fn warn_if_unpublished(&mut self, cx: Context, is_published: bool) {
        let timeout_ms = request_timeout_ms(cx.config);
        let due_ms = *self.publish_warning_ms.get_or_insert(cx.now_ms + timeout_ms);

        if !is_published && cx.now_ms >= due_ms {
            self.publish_warning_ms = Some(cx.now_ms + timeout_ms);
            let error = if cx.raft.leader() == MemberId::NONE {
                api::Error::NoLeader
            } else {
                api::Error::Timeout
            };
            warn!(
                local_member_id = hex(cx.member_id),
                local_member_attributes = attributes_text(cx),
                publish_timeout = duration_text(timeout_ms),
                %error,
                "failed to publish local member to cluster through raft"
            );
        }
    }

    /// Logs when the disk becomes full, and when it has space again.
    pub(crate) fn log_disk_space_change(&mut self, is_disk_full: bool, wal_dir: &Path, db: &Path) {
        if is_disk_full != self.disk_full {
            self.disk_full = is_disk_full;

            let wal_dir = wal_dir.display();
            let path = db.display();
            if is_disk_full {
                warn!(
                    %wal_dir,
                    %path,
                    "disk is full; a leader rejects writes that add data until space is freed"
                );
            } else {
                info!(%wal_dir, %path, "disk has free space again; accepting writes");
            }
        }
    }

    pub(crate) fn log_auto_compaction_started(&mut self, cx: Context, revision: Revision) {
        self.auto_compaction_ms = cx.now_ms;
        let (mode, compact_period, revision_compaction_retention) = auto_compaction_fields(cx);
        info!(
            revision = revision.0,
            compact_period, revision_compaction_retention, "starting auto {mode} compaction"
        );
    }

    pub(crate) fn log_auto_compaction_ended(
        &self,
        cx: Context,
        revision: Revision,
        failure: Option<&api::Error>,
    ) {
        let (mode, compact_period, revision_compaction_retention) = auto_compaction_fields(cx);
        let took = duration_text(cx.now_ms - self.auto_compaction_ms);

        match failure {
            None => {
                info!(
                    revision = revision.0,
                    compact_period,
                    revision_compaction_retention,
                    took,
                    "completed auto {mode} compaction"
                )
            }
            Some(error) => {
                warn!(
                    revision = revision.0,
                    compact_period,
                    revision_compaction_retention,
                    %error,
                    "failed auto {mode} compaction"
                );
            }
        }
    }

    /// Logs that `message` was dropped, at most once per [`INVALID_ENTRY_WARNING_INTERVAL_MS`].
    pub(crate) fn log_invalid_entry(
        &mut self,
        cx: Context,
        message: &Message,
        e: &store::InvalidEntry,
    ) {
        if cx.now_ms >= self.next_invalid_entry_warning_ms {
            self.next_invalid_entry_warning_ms = cx.now_ms + INVALID_ENTRY_WARNING_INTERVAL_MS;
            warn!(
                "local-member-id" = format!("{:x}", cx.member_id),
                "remote-peer-id" = format!("{:x}", message.from),
                "message-type" = message.kind.as_str_name(),
                error = %e,
                "dropped Raft message with an invalid entry; check the sender's version and the network"
            );
        }
    }
}

/// Size of the backend file and of its pages in use, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackendSize {
    pub total: i64,
    pub in_use: i64,
}

impl BackendSize {
    pub fn of(store: &Store) -> BackendSize {
        BackendSize { total: store.size(), in_use: store.size_in_use() }
    }
}

pub(crate) fn defragmenting(path: &Path, size: BackendSize) {
    info!(
        path = %path.display(),
        current_db_size_bytes = size.total,
        current_db_size = size_text(size.total),
        current_db_size_in_use_bytes = size.in_use,
        current_db_size_in_use = size_text(size.in_use),
        "defragmenting"
    );
}

/// Logs a finished defragmentation. `took_ms` is `None` during startup, when the member has no
/// clock yet.
pub(crate) fn defragmented(
    path: &Path,
    before: BackendSize,
    size: BackendSize,
    took_ms: Option<u64>,
) {
    info!(
        path = %path.display(),
        current_db_size_bytes_diff = size.total - before.total,
        current_db_size_bytes = size.total,
        current_db_size = size_text(size.total),
        current_db_size_in_use_bytes_diff = size.in_use - before.in_use,
        current_db_size_in_use_bytes = size.in_use,
        current_db_size_in_use = size_text(size.in_use),
        took = took_ms.map(duration_text),
        "finished defragmenting directory"
    );
}

/// Logs the state that an existing member found in its backend.
pub(crate) fn recovered(store: &Store, member_id: MemberId, cluster_id: ClusterId) {
    let size = BackendSize::of(store);
    info!(index = store.consistent_index().0, "restore consistentIndex");
    info!(
        backend_size_bytes = size.total,
        backend_size = size_text(size.total),
        backend_size_in_use_bytes = size.in_use,
        backend_size_in_use = size_text(size.in_use),
        "recovered v3 backend"
    );

    for member in store.members() {
        info!(
            cluster_id = hex(cluster_id),
            local_member_id = hex(member_id),
            recovered_remote_peer_id = hex(MemberId(member.id)),
            recovered_remote_peer_urls = ?member.peer_ur_ls,
            recovered_remote_peer_is_learner = member.is_learner,
            "recovered/added member from store"
        );
    }

    if let Some(version) = store.cluster_version().and_then(Version::parse) {
        info!(cluster_version = minor_text(version), "enabled capabilities for version");
        info!(cluster_version = minor_text(version), "set cluster version from store");
    }

    let revision = store.compact_revision();
    if store.compaction_phase().is_some() {
        info!(scheduled_compact_revision = revision.0, "resume scheduled compaction");
    } else if revision >= Revision(0) {
        info!(
            meta_bucket_name_key = "finishedCompactRev",
            restored_compact_revision = revision.0,
            "restored last compact revision"
        );
    }
}

/// Logs why a member that is shutting down does not transfer leadership.
pub(crate) fn log_transfer_skipped(cx: Context) {
    let leader = cx.raft.leader();
    let local_member_id = hex(cx.member_id);
    let current_leader_member_id = hex(leader);

    if leader != cx.member_id {
        info!(
            local_member_id,
            current_leader_member_id, "skipped leadership transfer; local server is not leader"
        );
    } else if cx.applied.conf_state().voters.len() <= 1 {
        info!(
            local_member_id,
            current_leader_member_id,
            "skipped leadership transfer for single voting member cluster"
        );
    } else {
        warn!(local_member_id, error = %api::Error::Unhealthy, "leadership transfer failed");
    }
}

pub(crate) fn log_transfer_started(cx: Context, target: MemberId) {
    info!(
        local_member_id = hex(cx.member_id),
        current_leader_member_id = hex(cx.member_id),
        transferee_member_id = hex(target),
        "leadership transfer starting"
    );
}

/// Logs whether `target` has become the leader.
pub(crate) fn log_transfer_ended(cx: Context, target: MemberId, started_ms: u64) {
    let local_member_id = hex(cx.member_id);
    if cx.raft.leader() == target {
        info!(
            local_member_id,
            old_leader_member_id = local_member_id,
            new_leader_member_id = hex(target),
            took = duration_text(cx.now_ms - started_ms),
            "leadership transfer finished"
        );
    } else {
        warn!(local_member_id, error = TRANSFER_TIMED_OUT, "leadership transfer failed");
    }
}

fn attributes_text(cx: Context) -> String {
    format!("{{Name:{} ClientURLs:[{}]}}", cx.config.name, cx.config.client_urls.join(" "))
}

pub(crate) fn log_published(cx: Context) {
    info!(
        local_member_id = hex(cx.member_id),
        local_member_attributes = attributes_text(cx),
        cluster_id = hex(cx.cluster_id),
        publish_timeout = duration_text(request_timeout_ms(cx.config)),
        "published local member to cluster through raft"
    );
}

/// Returns the name of the auto-compaction mode, and its period or revision retention.
fn auto_compaction_fields(cx: Context) -> (&'static str, Option<String>, Option<i64>) {
    match cx.config.auto_compaction {
        Some(Policy::Revision { retention }) => ("revision", None, Some(retention)),
        Some(Policy::Periodic { period_ms }) => ("periodic", Some(duration_text(period_ms)), None),
        None => ("periodic", None, None),
    }
}

pub(crate) fn log_snapshot_triggered(cx: Context, snapshot_index: LogIndex, is_forced: bool) {
    info!(
        local_member_id = hex(cx.member_id),
        local_member_applied_index = cx.applied.index().0,
        local_member_snapshot_index = snapshot_index.0,
        local_member_snapshot_count = cx.config.snapshot_count,
        snapshot_forced = is_forced,
        "triggering snapshot"
    );
}

/// Logs a step in installing the leader's database snapshot. Call before the snapshot replaces
/// the applied state.
pub(crate) fn log_incoming_snapshot(
    cx: Context,
    snapshot_index: LogIndex,
    snapshot: &SnapshotMetadata,
    message: &str,
) {
    info!(
        current_snapshot_index = snapshot_index.0,
        current_applied_index = cx.applied.index().0,
        incoming_leader_snapshot_index = snapshot.index.0,
        incoming_leader_snapshot_term = snapshot.term.0,
        "{message}"
    );
}

/// Logs that a request exceeded the quota, unless NOSPACE is already active: clients keep
/// retrying under the alarm.
pub(crate) fn log_quota_exceeded(cx: Context, size: BackendSize) {
    if cx.has_alarm(AlarmType::Nospace) {
        return;
    }

    warn!(
        quota_size_bytes = cx.config.quota_bytes,
        quota_size = size_text(cx.config.quota_bytes),
        current_db_size_bytes = size.total,
        current_db_size_in_use_bytes = size.in_use,
        error = "etcdserver: no space",
        "message exceeded backend quota; raising alarm"
    );
}
