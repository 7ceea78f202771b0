//! Connects the member to the `backup` crate, for `--backup-url` and `--restore-url`.

use super::Phase;
use super::db_snapshot::OutgoingSnapshot;
use super::inbox::Inbox;
use super::inspection::Inspector;
use super::responder::Responder;
use super::shared::Shared;
use crate::config::Config;
use api::pb::etcdserverpb as pb;
use api::{Identity, MemberId};
use archive::output::DataDir;
use archive::restore::{self, Backup, Observer, Target};
use archive::upload::{Confirmation, Database, Notice, OwnershipStatus, Source, Status};
use archive::{Error, Now, Period, Timeline, names};
use backup::upload::{Clock, Host, Origin};
use backup::{Repository, Volume};
use disk::RealDisk;
use member::event_log::{Event, Kind};
use member::{Call, InitialCluster, Input, Layout, Principal, Provenance, Request};
use parking_lot::Mutex;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::{error, info, warn};

pub use backup::upload::Service;

/// Starts the uploader if `--backup-url` is set. Does not wait for the store.
///
/// # Errors
/// The provider's configuration is invalid.
pub fn start(
    config: &Config,
    identity: Identity,
    shared: &Arc<Shared>,
    inbox: &Inbox,
) -> Result<Option<Service>, Error> {
    if config.backup_url.is_empty() {
        return Ok(None);
    }

    let layout = Layout::new(&config.data_path(), None);
    let volume = load_volume(&layout);
    let host = LocalMember {
        id: identity.member_id,
        shared: shared.clone(),
        inbox: inbox.clone(),
        saved_mount_point: Mutex::new(volume.mount_point()),
        volume,
        layout,
        interval: config.backup_interval,
        clock: Clock::start(),
        reported_overflows: AtomicU64::new(0),
    };
    host.set_status(Status::default());

    let origin = Origin {
        cluster_id: identity.cluster_id,
        // The deltas of the entries that the boot has replayed are still to come.
        base: shared.applied.load().db_snapshot_point(),
        proven: host.load_timeline(),
    };

    // A member that has failed must upload nothing more, because its state may be wrong.
    let failed = shared.lifecycle.flag(Phase::Failed);
    let repository = Repository::open(&config.backup_url)?
        .with_cancellation(failed)
        .with_volume(host.volume.clone());
    Service::start(repository, config.backup_settings()?, origin, host).map(Some)
}

/// Checks the provider's configuration as [`start`] does, without contacting the store.
///
/// # Errors
/// The provider's configuration is invalid.
pub fn check(config: &Config) -> Result<(), Error> {
    if !config.backup_url.is_empty() {
        Repository::open(&config.backup_url)?;
    }
    Ok(())
}

/// Returns the volume that was saved with the timeline. Unlike the timeline, it survives a reboot.
fn load_volume(layout: &Layout) -> Volume {
    let saved = std::fs::read_to_string(layout.backup_timeline()).unwrap_or_default();
    Volume::new(saved.lines().nth(2).unwrap_or_default().into())
}

struct LocalMember {
    id: MemberId,
    shared: Arc<Shared>,
    inbox: Inbox,
    layout: Layout,
    volume: Volume,
    saved_mount_point: Mutex<PathBuf>,
    interval: Duration,
    clock: Clock,
    reported_overflows: AtomicU64,
}

impl LocalMember {
    /// Sends a request to the core thread as root, and waits for its result.
    fn call<T>(
        &self,
        request: Request,
        responder: impl FnOnce(oneshot::Sender<Result<T, api::Error>>) -> Responder,
    ) -> Result<T, Error> {
        let (out, result) = oneshot::channel();
        let call =
            Call::new(responder(out), Principal::Member, request, self.shared.limits.max_txn_ops);
        // If the core has stopped, this drops the responder, which ends the wait.
        let _ = self.inbox.send(Input::Call(call).into());

        let result = result.blocking_recv().unwrap_or(Err(api::Error::Stopped));
        result.map_err(|e| Error::Cluster(format!("cannot read the member's state: {e}")))
    }

    /// Returns a text that no copy of the data directory and no other history has.
    ///
    /// A cloned disk has the same inodes, so the text also names this run of the kernel. After a
    /// reboot, the member cannot know that it is not the clone.
    fn location(&self) -> Option<String> {
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let directory = std::fs::metadata(&self.layout.member).ok()?;
        let Provenance { identity, history, .. } = self.provenance();
        let lineage = history.lineage;

        let device = directory.dev();
        let inode = directory.ino();
        Some(format!("{} {device} {inode} {:x} {lineage}", boot_id.trim(), identity.cluster_id))
    }

    /// Returns the timeline that this very data directory has written.
    fn load_timeline(&self) -> Option<Timeline> {
        let saved = std::fs::read_to_string(self.layout.backup_timeline()).ok()?;
        let mut lines = saved.lines();
        let timeline = lines.next()?;
        let location = lines.next()?;

        if location != self.location()? {
            return None;
        }
        names::parse_timeline(timeline)
    }

    /// Saves the mount point if it has changed, even if this member has no timeline yet.
    fn save_new_mount_point(&self) {
        let is_saved = *self.saved_mount_point.lock() == self.volume.mount_point();
        if !is_saved {
            self.save_timeline(&self.load_timeline().map(names::timeline).unwrap_or_default());
        }
    }

    fn save_timeline(&self, timeline: &str) {
        let path = self.layout.backup_timeline();
        let location = self.location().unwrap_or_default();
        let mount_point = self.volume.mount_point();
        let text = format!("{timeline}\n{location}\n{}\n", mount_point.display());
        *self.saved_mount_point.lock() = mount_point;

        // Without the file, a restart starts a new timeline and accepts any volume.
        if let Err(error) = RealDisk::shared().write_atomically(&path, text.as_bytes()) {
            warn!(path = %path.display(), %error, "failed to save the name of the backup timeline");
        }
    }
}

impl Source for LocalMember {
    fn now(&self) -> Now {
        self.clock.now()
    }

    fn confirm(&self) -> Result<Confirmation, Error> {
        let requested_at = self.now();
        let request = Request::MemberList(pb::MemberListRequest { linearizable: true });
        self.call(request, |out| {
            Responder::callback(|result| {
                let _ = out.send(result);
            })
        })?;

        Ok(Confirmation { point: self.shared.applied.load().point(), at: requested_at })
    }

    fn provenance(&self) -> Provenance {
        self.shared.peer_status.lock().provenance.clone()
    }

    fn database(&self) -> Result<Database, Error> {
        let confirmation = self.confirm()?;
        let request = Request::Snapshot(pb::SnapshotRequest {});
        let (snapshot, point) = self.call(request, Responder::Backup)?;

        let is_current = point.position >= confirmation.point.position;
        let start = if is_current { Some(confirmation.at) } else { None };
        Ok(Database {
            point,
            period: Period { start, end: self.now() },
            size: snapshot.size(),
            contents: Box::new(Reader { snapshot, offset: 0 }),
        })
    }

    fn throttle(&self, bytes: usize) {
        self.shared.scheduler.step(bytes);
    }
}

impl Host for LocalMember {
    fn max_buffer_bytes(&self) -> usize {
        self.shared.memory.plan().queue()
    }

    /// A member that has caught up has published itself. That request is the first entry by which a
    /// copy's history differs from its original's for certain, so a claim must come after it.
    fn is_leader(&self) -> bool {
        self.shared.status.leader() == self.id && self.shared.status.is_caught_up()
    }

    fn notify(&self, notice: Notice) {
        record_event(&self.shared.inspector, &notice);

        match notice {
            Notice::Timeline(timeline) => {
                let timeline = names::timeline(timeline);
                info!(timeline, "using backup timeline");
                self.save_timeline(&timeline);
            }
            Notice::Ownership(timeline, status) => log_ownership(timeline, &status),
            Notice::Objected(claimant) => warn!(
                timeline = names::timeline(claimant),
                "another cluster, perhaps a copy or a rehearsal, wants to back up to this \
                 cluster's --backup-url; objecting"
            ),
            Notice::Snapshot(snapshot) => {
                let object = names::object(&snapshot);
                info!(object, bytes = snapshot.size, "uploaded backup snapshot");
            }
            Notice::Damaged(object, reason) => {
                let object = names::object(&object);
                error!(object, %reason, "a backup object is damaged; uploading a new snapshot");
            }
            Notice::ClocksDiffer(time) => warn!(
                earlier = names::time(time.earliest_ms),
                later = names::time(time.latest_ms),
                "this member's clock differs from the backup store's, so restores by time may be \
                 refused; synchronize the clocks"
            ),
            Notice::Pruned(objects) => info!(objects, "deleted expired backup objects"),
            Notice::Failed(error) => warn!(%error, "backup failed; retrying"),
            Notice::Recovered => info!("backup resumed"),
        }
    }

    fn set_status(&self, status: Status) {
        self.save_new_mount_point();

        let reported = self.reported_overflows.swap(status.overflows, Ordering::Relaxed);
        if status.overflows > reported {
            metrics::Limit::BackupBuffer.report();
        }

        *self.shared.backup.lock() = Some(metrics::BackupStats {
            age: Duration::from_millis(status.age_ms),
            interval: self.interval,
            revision: status.restorable.map_or(0, |object| object.end.revision.0),
            has_conflict: status.has_conflict,
            uploaded_bytes: status.uploaded_bytes,
            failures: status.failures,
            damaged_objects: status.damaged_objects,
        });
    }
}

/// Adds the notices that matter in an incident to the member's event log.
fn record_event(inspector: &Inspector, notice: &Notice) {
    let fault = |text: &str| inspector.record(Event::fault(Kind::Backup, MemberId::NONE, text));

    match notice {
        Notice::Snapshot(snapshot) => {
            let revision = snapshot.end.revision;
            inspector.record_backup(format!("a snapshot of revision {revision} was backed up"));
        }
        Notice::Failed(error) => inspector.set_backup_error(Some(error.to_string())),
        Notice::Recovered => inspector.set_backup_error(None),
        Notice::Damaged(..) => fault("a backup object was found damaged"),
        Notice::Ownership(_, OwnershipStatus::Rival(_) | OwnershipStatus::Silenced) => {
            fault("another cluster uses the backup URL");
        }
        _ => {}
    }
}

fn log_ownership(timeline: Timeline, status: &OwnershipStatus) {
    let timeline = names::timeline(timeline);

    match status {
        OwnershipStatus::Waiting => {}
        OwnershipStatus::Current => {
            info!(timeline, "a restore of the backup uses this cluster's timeline")
        }
        OwnershipStatus::Rival(rivals) => error!(
            timeline,
            rivals = Vec::from_iter(rivals.iter().copied().map(names::timeline)).join(","),
            "backup failed: --backup-url also has another cluster's backup, so a restore cannot \
             choose; compare them with etcdctl backup list URL, and run \
             etcdctl backup promote URL TIMELINE"
        ),
        OwnershipStatus::Silenced => error!(
            timeline,
            "backup failed: --backup-url belongs to another cluster, so this one is not backed \
             up; give it its own URL, or stop the other one and run \
             etcdctl backup promote URL TIMELINE"
        ),
    }
}

struct Reader {
    snapshot: OutgoingSnapshot,
    offset: u64,
}

impl io::Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = self.snapshot.size() - self.offset;
        let len = remaining.min(buffer.len() as u64) as usize;
        if len > 0 {
            let read = self.snapshot.read(self.offset, &mut buffer[..len]);
            read.map_err(|e| io::Error::other(e.to_string()))?;
        }

        self.offset += len as u64;
        Ok(len)
    }
}

/// Logs the steps of a restore, and cancels it when the member stops.
struct StepLog(Arc<AtomicBool>);

impl Observer for StepLog {
    fn is_canceled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    fn begin(&self, step: &'static str, bytes: u64) {
        info!(step, bytes, "restoring backup");
    }
}

/// Creates the data directory from `--restore-url`. This member must be the first of `initial`.
/// Returns the restored cluster, or `initial` if there is no backup and that is allowed.
///
/// `must_wait` gets the newest members in the backup. If it returns `true`, the directory
/// stays empty, and the result is `None`.
///
/// # Errors
/// The directory holds data, or the backup cannot be restored.
pub fn restore(
    config: &Config,
    initial: &InitialCluster,
    must_wait: impl FnOnce(&[api::pb::etcdserverpb::Member]) -> bool,
) -> Result<Option<InitialCluster>, Error> {
    let stopping = super::threads::lifecycle().flag(Phase::Draining);
    let repository = Repository::open(&config.restore_url)?.with_cancellation(stopping.clone());
    let log = StepLog(stopping);

    let backup = Backup::open(Arc::new(repository), &log)?;
    if backup.is_empty() && config.restore_allow_empty {
        warn!(url = config.restore_url, "found no backup to restore; starting an empty cluster");
        return Ok(Some(initial.clone()));
    }

    // Choose the state to restore.
    let request = restore::Request {
        target: names::parse_target(&config.restore_to)?,
        timeline: config.restore_timeline.clone(),
        keys: backup::keys::for_reading(
            &config.restore_identity_file,
            &config.backup_auth_key_file,
        )?,
    };
    let choice = backup.choose(&request)?;
    info!(point = %choice, "chose the state to restore");

    let disk = RealDisk::shared();
    let output = DataDir::prepare(&disk, &config.data_path(), config.wal_path().as_deref())?;

    // The cluster may have grown after an older restore point, so read the newest members too.
    let mut latest_members = None;
    if request.target != Target::Latest {
        latest_members = backup.latest_members(&request, &disk, output.staging(), &log)?;
        if latest_members.is_none() {
            warn!(
                "cannot tell whether members were added after the restore point, because the \
                 latest state cannot be restored"
            );
        }
    }

    // Restore the database into the staging directory.
    let restored = backup.restore(&request, choice, &disk, output.staging(), &log)?;
    for error in &restored.warnings {
        warn!(error, "used other backup objects in place of a damaged one");
    }

    // Leave the data directory empty if one of the backup's members may have newer data.
    let backup_members = match latest_members {
        Some(members) => members,
        None => restored.members()?,
    };
    if must_wait(&backup_members) {
        return Ok(None);
    }

    // Move the revision past all that the old cluster can have issued.
    let revision = backup.bump_revision(&restored, backup::unix_ms(), &log)?;
    if revision >= restore::REVISION_LIMIT {
        warn!("the restored revision has 15 or more digits, which Lua clients cannot handle");
    }

    // Complete the data directory as that of a new cluster with the configured members.
    let choice = &restored.choice;
    let initial_members = initial.members.clone();
    let cluster =
        output.finish(choice.timeline, initial_members, backup::random()?, Default::default())?;

    // A cluster that backs up elsewhere, such as a rehearsal, must leave this store unchanged.
    if config.backup_url.trim_end_matches('/') == config.restore_url.trim_end_matches('/')
        && let Err(error) = backup.record_restore(choice, cluster.cluster_id)
    {
        warn!(%error, "failed to record the restore in the backup");
    }

    info!(
        timeline = names::timeline(choice.timeline),
        restored_revision = choice.point.revision.0,
        restored_time = names::time(choice.time_ms),
        new_revision = revision.0,
        "restored backup"
    );
    Ok(Some(cluster))
}
