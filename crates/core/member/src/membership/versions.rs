//! Publishes the member's attributes, and manages the cluster version, the storage version and
//! downgrades.

use crate::consensus::apply::Publication;
use crate::context::{Context, context};
use crate::requests::proposals::Internal;
use crate::telemetry::events;
use crate::text::{hex, minor_text};
use crate::{Member, Output, Principal, Request, Response};
use api::pb::etcdserverpb::downgrade_request::DowngradeAction;
use api::pb::{etcdserverpb as pb, membershippb};
use api::version::{self, Version};
use api::{LogIndex, MemberId};
use std::collections::BTreeMap;

/// Interval at which the leader reevaluates the cluster version (etcd `monitorVersionInterval`).
const VERSION_INTERVAL_MS: u64 = 4000;
/// The first version that writes no v2-format raft entries. Go etcd 3.7 cannot read such entries.
const FIRST_WITHOUT_V2: Version = Version { major: 3, minor: 6, patch: 0 };

/// State and timers for publishing the member's attributes and monitoring versions.
#[derive(Debug, Default)]
pub struct Versions {
    pub(crate) published: bool,
    next_publish_ms: u64,
    next_version_check_ms: u64,
    /// Time of the next check for a finished downgrade.
    next_downgrade_check_ms: u64,
    /// Whether the next set of peer versions should be checked for a finished downgrade.
    downgrade_check_pending: bool,
    /// Earliest time to log again that the storage version cannot be downgraded.
    next_warning_ms: u64,
    /// Whether to check the storage version the next time that the store is idle.
    storage_check_due: bool,
    /// Index of the last entry that peers must get as part of a database snapshot, and that is
    /// therefore dropped from the raft log: one in etcd 3.5's v2 format, or a forced one.
    pub(crate) last_withheld_index: LogIndex,
}

/// What [`Versions`] wants the member to do.
enum VersionTask {
    FetchPeerVersions,
    SetClusterVersion(Version),
    EndDowngrade,
}

impl Versions {
    /// Runs the timers. They wait while no leader is known.
    fn tick(&mut self, cx: Context) -> Vec<VersionTask> {
        let mut tasks = Vec::new();
        if cx.raft.leader() == MemberId::NONE {
            return tasks;
        }

        if cx.is_leader() && cx.now_ms >= self.next_version_check_ms {
            self.next_version_check_ms = cx.now_ms + VERSION_INTERVAL_MS;
            if cx.has_peers() {
                tasks.push(VersionTask::FetchPeerVersions);
            } else if let Some(version) = decide_cluster_version(cx, Some(own_version())) {
                tasks.push(VersionTask::SetClusterVersion(version));
            }
        }

        // Look for the end of a downgrade (etcd `monitorDowngrade`). A single-member cluster skips
        // this, because its downgrade ends only when the older binary takes over.
        let interval_ms = cx.config.tuning.downgrade_check_ms;
        let monitors_downgrade =
            interval_ms > 0 && cx.is_leader() && cx.has_peers() && downgrade_target(cx).is_some();
        if monitors_downgrade && cx.now_ms >= self.next_downgrade_check_ms {
            self.next_downgrade_check_ms = cx.now_ms + interval_ms;
            self.downgrade_check_pending = true;
            tasks.push(VersionTask::FetchPeerVersions);
        }

        self.storage_check_due = true;
        tasks
    }

    /// Handles the peers' server versions. A peer that did not respond maps to `None`.
    fn on_peer_versions(
        &mut self,
        cx: Context,
        versions: &BTreeMap<MemberId, Option<String>>,
    ) -> Vec<VersionTask> {
        let mut tasks = Vec::new();
        if !cx.is_leader() {
            return tasks;
        }

        let all_versions = member_versions(cx, versions).unwrap_or_default();
        let lowest = all_versions.iter().copied().min();
        if let Some(version) = decide_cluster_version(cx, lowest) {
            tasks.push(VersionTask::SetClusterVersion(version));
        }

        let checks_downgrade = std::mem::take(&mut self.downgrade_check_pending);
        if checks_downgrade && let Some(target) = reached_downgrade_target(cx, &all_versions) {
            tracing::info!(cluster_version = %target, "the cluster has been downgraded");
            tasks.push(VersionTask::EndDowngrade);
        }
        tasks
    }

    /// Returns the cluster version if the storage version must change to match it. The storage
    /// version is never lowered to one that cannot read the WAL entries after `snapshot_index`.
    fn check_storage(&mut self, cx: Context, snapshot_index: LogIndex) -> Option<Version> {
        if !std::mem::take(&mut self.storage_check_due) {
            return None;
        }

        // Leave the storage version alone while the cluster version is unset or `MIN_CLUSTER`, the
        // placeholder used until all members' versions are known. The next tick checks again.
        let cluster = cx.applied.cluster_version().and_then(Version::parse)?;
        if Version::parse(version::MIN_CLUSTER) == Some(cluster) {
            return None;
        }

        let current = cx.applied.storage_version();
        if current == storage_version(cluster).as_deref() {
            return None;
        }

        let is_downgrade =
            current.and_then(Version::parse).is_some_and(|current| cluster < current);
        let needed = if is_downgrade { min_wal_version(cx, snapshot_index) } else { cluster };
        if needed > cluster {
            self.log_downgrade_blocked(cx, cluster, needed);
            return None;
        }
        Some(cluster)
    }

    fn log_downgrade_blocked(&mut self, cx: Context, cluster: Version, needed: Version) {
        if cx.now_ms >= self.next_warning_ms {
            self.next_warning_ms = cx.now_ms + VERSION_INTERVAL_MS;
            let error = format!(
                "cannot downgrade storage, WAL contains newer entries (version {needed}); \
                 retrying after the next snapshot"
            );
            tracing::error!(cluster_version = %cluster, error, "failed to update storage version");
        }
    }
}

impl<T> Member<T> {
    pub(crate) fn tick_versions(&mut self) {
        // A new leader proposes its attributes before the cluster version.
        self.publish_attributes_if_due();
        for task in self.versions.tick(context!(self)) {
            self.run_version_task(task);
        }
    }

    /// Handles the response to [`Output::FetchVersions`].
    pub(crate) fn peer_versions(&mut self, versions: &BTreeMap<MemberId, Option<String>>) {
        for task in self.versions.on_peer_versions(context!(self), versions) {
            self.run_version_task(task);
        }
    }

    fn run_version_task(&mut self, task: VersionTask) {
        match task {
            VersionTask::FetchPeerVersions => self.out.push(Output::FetchVersions),
            VersionTask::SetClusterVersion(version) => {
                let request = membershippb::ClusterVersionSetRequest { ver: version.to_string() };
                self.propose_internal(Internal::ClusterVersion, |q| {
                    q.cluster_version_set = Some(request)
                });
            }
            VersionTask::EndDowngrade => {
                let request =
                    membershippb::DowngradeInfoSetRequest { enabled: false, ver: String::new() };
                self.propose_internal(Internal::ClusterVersion, |q| {
                    q.downgrade_info_set = Some(request)
                });
            }
        }
    }

    /// Proposes the attributes as soon as a leader is known, and again until they are applied.
    pub(crate) fn publish_attributes_if_due(&mut self) {
        let is_due = !self.versions.published && self.now_ms >= self.versions.next_publish_ms;
        if is_due && self.raft.leader() != MemberId::NONE && self.may_publish() {
            // A proposal can be lost while the streams connect, and a duplicate is harmless.
            self.versions.next_publish_ms = self.now_ms + self.config.election_timeout_ms();
            self.publish_attributes();
        }
    }

    pub(crate) fn publish_attributes(&mut self) {
        if !self.may_publish() {
            return;
        }
        failpoint::point!("beforePublishing");

        let attributes = membershippb::Attributes {
            name: self.config.name.clone(),
            client_urls: self.config.client_urls.clone(),
        };
        let request = membershippb::ClusterMemberAttrSetRequest {
            member_id: self.member_id.0,
            member_attributes: Some(attributes),
        };
        self.propose_internal(Internal::Publish, |q| q.cluster_member_attr_set = Some(request));
    }

    pub(crate) fn on_attributes_published(&mut self) {
        if !self.versions.published {
            self.versions.published = true;
            self.on_caught_up();
            events::log_published(context!(self));
            if !self.auto_membership.awaits_promotion() {
                self.out.push(Output::Serving);
            }
        }

        if let Some(promotion) = self.auto_membership.on_probe_applied(context!(self)) {
            self.propose_automatic(promotion);
        }
    }

    /// Updates the storage version to match the cluster version, and publishes the change.
    pub(crate) fn monitor_storage_version(&mut self) {
        if !self.apply.is_idle() {
            return;
        }
        let snapshot_index = self.raft_snapshots.index();
        let Some(cluster) = self.versions.check_storage(context!(self), snapshot_index) else {
            return;
        };

        let Some(store) = self.apply.idle_store_mut() else { return };
        store.set_storage_version(storage_version(cluster).as_deref());
        let publication = Publication::of(store);

        log_storage_version(context!(self), cluster.min(own_version()));
        self.publish(publication);
    }

    pub(crate) fn cluster_version_changed(&mut self, from: Option<&str>, to: &str) {
        let Some(to) = Version::parse(to) else { return };
        let from = from.and_then(Version::parse);

        log_cluster_version(context!(self), from, to);
        self.versions.storage_check_due = true;

        let Some(from) = from else { return };
        if to < from {
            // The older binary starts from the newest `.snap` file, so that file must contain the
            // downgraded version.
            self.raft_snapshots.force();
            tracing::info!(prev_cluster_version = %from, new_cluster_version = %to, "Cluster version downgrade detected, forcing snapshot");
        }

        self.snapshot_v2_entries(to);
    }

    /// Forces a raft snapshot that covers any v2-format entries, once the cluster version is 3.6 or
    /// later. They are then neither replayed nor sent to peers. Members running 3.5 write such
    /// entries, and Go etcd 3.7 panics on them.
    pub(crate) fn snapshot_v2_entries(&mut self, cluster: Version) {
        if cluster < FIRST_WITHOUT_V2 {
            return;
        }

        let storage = self.raft.storage();
        let entries = storage.entries(storage.first_index(), storage.last_index() + 1, u64::MAX);
        if let Some(last) = entries.iter().rfind(|entry| store::is_v2(entry)) {
            self.raft_snapshots.force();
            self.versions.last_withheld_index = last.index.max(self.versions.last_withheld_index);
            self.out.push(Output::Note(format!(
                "raft log has v2 entries from etcd 3.5 up to index {}; forcing a snapshot",
                last.index
            )));
        }
    }

    pub(crate) fn downgrade(
        &mut self,
        responder: T,
        principal: &Principal,
        request: pb::DowngradeRequest,
    ) -> Result<(), (T, api::Error)> {
        match DowngradeAction::try_from(request.action) {
            Err(_) => Err((responder, api::Error::Other("etcdserver: unknown method".into()))),
            Ok(DowngradeAction::Cancel) => {
                self.set_downgrade(responder, principal, false, String::new())
            }
            Ok(_) if failpoint::mutant!("downgradeValidatedEarly") => {
                self.process_downgrade(responder, principal, &request);
                Ok(())
            }
            // Use a linearizable read, so that a downgrade enabled through another member is
            // visible (etcd `LinearizableReadNotify`).
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                self.read(responder, principal, Request::Downgrade(request))
            }
        }
    }

    /// Validates or enables a downgrade. The caller must have completed a linearizable read.
    pub(crate) fn process_downgrade(
        &mut self,
        responder: T,
        principal: &Principal,
        request: &pb::DowngradeRequest,
    ) {
        let outcome = match check_downgrade(context!(self), &request.version) {
            Err(e) => {
                if request.action() == DowngradeAction::Enable {
                    tracing::warn!(error = %e, "reject downgrade request");
                }
                Err((responder, e))
            }
            Ok(target) if request.action() == DowngradeAction::Enable => {
                self.set_downgrade(responder, principal, true, target.to_string())
            }
            Ok(_) => {
                let response = self.downgrade_response();
                self.reply(responder, Ok(Response::Downgrade(response)));
                Ok(())
            }
        };

        if let Err((responder, e)) = outcome {
            self.reply(responder, Err(e));
        }
    }

    fn set_downgrade(
        &mut self,
        responder: T,
        principal: &Principal,
        enabled: bool,
        ver: String,
    ) -> Result<(), (T, api::Error)> {
        let request = membershippb::DowngradeInfoSetRequest { enabled, ver };
        self.propose(responder, principal, |q| q.downgrade_info_set = Some(request))
    }

    pub(crate) fn downgrade_response(&self) -> pb::DowngradeResponse {
        let current = self.applied.cluster_version().and_then(Version::parse);
        let version = current.map(|v| format!("{}.{}", v.major, v.minor)).unwrap_or_default();
        pb::DowngradeResponse { header: Some(self.applied.header()), version }
    }
}

/// Returns the versions of all members, or `None` if that of a peer is unknown.
fn member_versions(
    cx: Context,
    peer_versions: &BTreeMap<MemberId, Option<String>>,
) -> Option<Vec<Version>> {
    let members = cx.applied.members().into_iter().map(|member| MemberId(member.id));

    let mut versions = vec![own_version()];
    for peer in members.filter(|id| *id != cx.member_id) {
        let text = peer_versions.get(&peer)?.as_deref()?;
        versions.push(without_patch(Version::parse(text)?));
    }
    Some(versions)
}

/// Returns the target of the downgrade in progress if every member runs that version (etcd
/// `CancelDowngradeIfNeeded`).
fn reached_downgrade_target(cx: Context, versions: &[Version]) -> Option<Version> {
    let target = downgrade_target(cx)?;
    let is_reached = !versions.is_empty() && versions.iter().all(|version| *version == target);
    is_reached.then_some(target)
}

/// Returns the target version if a downgrade is in progress.
fn downgrade_target(cx: Context) -> Option<Version> {
    let downgrade = cx.applied.downgrade();
    if !downgrade.enabled {
        return None;
    }

    Version::parse(&downgrade.target_version).map(without_patch)
}

/// Logs and returns the new cluster version if one is needed (etcd `decideClusterVersion`).
/// `lowest` is the lowest member version, or `None` if any is unknown.
///
/// A new cluster starts at `lowest`, or else at the minimum supported version. After that, the
/// version changes only when all member versions are known, and decreases only during a
/// downgrade.
fn decide_cluster_version(cx: Context, lowest: Option<Version>) -> Option<Version> {
    let current = cx.applied.cluster_version().and_then(Version::parse);
    let target = match (current, lowest, downgrade_target(cx)) {
        (None, lowest, _) => lowest.or_else(|| Version::parse(version::MIN_CLUSTER)),
        (Some(current), Some(lowest), Some(downgrade_target)) => {
            let is_valid = is_valid_downgrade(downgrade_target, current)
                && is_valid_downgrade(downgrade_target, lowest);
            is_valid.then_some(downgrade_target)
        }
        (Some(current), Some(lowest), None) => (lowest > current).then_some(lowest),
        (Some(_), None, _) => None,
    };
    let target = target?;

    match current.map(minor_text) {
        Some(from) => {
            tracing::info!(from, to = minor_text(target), "updating cluster version using v3 API")
        }
        None => tracing::info!(
            cluster_version = minor_text(target),
            "setting up initial cluster version using v3 API"
        ),
    }

    Some(target)
}

/// Returns the oldest etcd version that can replay the entries after the raft snapshot at
/// `snapshot_index`. If some are no longer in memory, conservatively returns the current version
/// until the next snapshot covers them.
fn min_wal_version(cx: Context, snapshot_index: LogIndex) -> Version {
    let storage = cx.raft.storage();
    let from = snapshot_index + 1;
    if storage.first_resident_index() > from {
        return own_version();
    }

    let entries = storage.entries(from, storage.last_index() + 1, u64::MAX);
    let oldest = Version { major: 3, minor: 5, patch: 0 };
    entries
        .iter()
        .map(|entry| store::min_etcd_version(entry).unwrap_or_else(own_version))
        .fold(oldest, Version::max)
}

/// Returns the version in `text` if the cluster can be downgraded to it now.
fn check_downgrade(cx: Context, text: &str) -> Result<Version, api::Error> {
    let target = Version::parse(text).ok_or(api::Error::WrongDowngradeVersionFormat)?;
    let target = without_patch(target);

    let current = cx.applied.cluster_version().and_then(Version::parse);
    let current = current.ok_or(api::Error::ClusterVersionUnavailable)?;

    let allowed = Version { minor: current.minor.saturating_sub(1), ..current };
    if current.minor == 0 || target != allowed {
        return Err(api::Error::InvalidDowngradeTargetVersion);
    }

    if cx.applied.downgrade().enabled {
        return Err(api::Error::DowngradeInProcess);
    }

    Ok(target)
}

/// Logs a new cluster version in Go etcd's words, on which its tests match.
fn log_cluster_version(cx: Context, from: Option<Version>, to: Version) {
    let cluster_id = hex(cx.cluster_id);
    let local_member_id = hex(cx.member_id);
    let cluster_version = minor_text(to);

    match from.map(minor_text) {
        Some(from) => tracing::info!(
            cluster_id,
            local_member_id,
            from,
            to = cluster_version,
            "updated cluster version"
        ),
        None => {
            tracing::info!(
                cluster_id,
                local_member_id,
                cluster_version,
                "set initial cluster version"
            )
        }
    }

    tracing::info!(cluster_version, "enabled capabilities for version");
}

/// Logs a new storage version in Go etcd's words, on which its tests match.
fn log_storage_version(cx: Context, version: Version) {
    tracing::info!(new_storage_version = %version, "updated storage version");

    let downgrade = cx.applied.downgrade();
    if downgrade.enabled {
        tracing::info!(
            target_version = downgrade.target_version,
            server_version = api::version::SERVER,
            "The server is ready to downgrade"
        );
    }
}

fn own_version() -> Version {
    Version::parse(version::CLUSTER).expect("the cluster version constant is valid")
}

/// Returns whether the downgrade target is exactly one minor version below `from`.
fn is_valid_downgrade(downgrade_target: Version, from: Version) -> bool {
    downgrade_target.major == from.major
        && from.minor.checked_sub(1) == Some(downgrade_target.minor)
}

/// Clears the patch level, which cluster versions ignore.
fn without_patch(version: Version) -> Version {
    Version { patch: 0, ..version }
}

/// Returns the storage version for a cluster version, or `None` for 3.5 and older, which do not
/// store one.
fn storage_version(cluster: Version) -> Option<String> {
    let own = Version::parse(version::STORAGE).expect("the storage version constant is valid");
    let minimum = Version { major: 3, minor: 6, patch: 0 };
    (cluster >= minimum).then(|| cluster.min(own).to_string())
}
