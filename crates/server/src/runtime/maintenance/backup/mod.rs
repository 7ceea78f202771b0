//! Connects the member to the `backup` crate, for `--backup-url` and `--restore-url`.

mod files;

use super::backup_handles::Handles;
use crate::config::Config;
use crate::runtime::observation::journal::Journal;
use crate::runtime::process::lifecycle::Phase;
use crate::runtime::state::db_snapshot::OutgoingSnapshot;
use crate::runtime::state::inbox::Inbox;
use crate::runtime::state::responder::Responder;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::BackupView;
use api::{Identity, MemberId};
use archive::restore::{self, Backup, Bootstrap, Bootstrapped, Observer};
use archive::upload::{Confirmation, Database, Facts, Notice, Sighting, Source, Standing, Status};
use archive::{Error, Now, Period, Secret, Timeline, names};
use backup::upload::{Clock, Host, Origin, Settings};
use backup::{Repository, Volume};
use bytes::Bytes;
use disk::RealDisk;
use futures_util::future::join_all;
use member::event_log::{Event, Kind};
use member::{Call, InitialCluster, Input, Layout, Principal, Request};
use parking_lot::Mutex;
use rafthttp::{PeerClient, Url};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use store::capture::Point;
use tokio::sync::oneshot;
use tracing::{error, info, warn};

pub use backup::upload::Service;

/// Maximum time for which a task waits for a peer's secret, or for the member's own status.
const WAIT: Duration = Duration::from_secs(3);
/// Interval at which a task looks for a newer status of the member.
const STATUS_POLL: Duration = Duration::from_millis(5);

/// Starts the uploader if `--backup-url` is set. Does not wait for the store.
///
/// # Errors
/// The provider's configuration is invalid.
pub fn start(
    config: &Config,
    identity: Identity,
    handles: &Arc<Handles>,
    inbox: &Inbox,
) -> Result<Option<Service>, Error> {
    if config.backup_url.is_empty() {
        return Ok(None);
    }

    let layout = Layout::new(&config.data_path(), None);
    let volume = Volume::new(files::load_mount_point(&layout));
    if let Some(secret) = files::load_secret(&layout) {
        *handles.backup_secret.lock() = Bytes::copy_from_slice(&secret.0);
    }

    let settings = config.backup_settings()?;
    let host = LocalMember {
        id: identity.member_id,
        handles: handles.clone(),
        inbox: inbox.clone(),
        saved_mount_point: Mutex::new(volume.mount_point()),
        volume,
        layout,
        interval: config.backup_interval,
        settings: describe_settings(&settings),
        clock: Clock::start(),
        reported_overflows: AtomicU64::new(0),
    };
    host.set_status(Status::default());

    let origin = Origin {
        cluster_id: identity.cluster_id,
        // The deltas of the entries that the boot has replayed are still to come.
        base: handles.applied.load().db_snapshot_point(),
    };

    // A member that has failed must upload nothing more, because its state may be wrong.
    let failed = handles.lifecycle.flag(Phase::Failed);
    let repository = Repository::open(&config.backup_url)?
        .with_cancellation(failed)
        .with_volume(host.volume.clone());
    Service::start(repository, settings, origin, host).map(Some)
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

/// Returns the settings that the doctor compares between members.
fn describe_settings(settings: &Settings) -> Vec<String> {
    let presence = |is_set: bool| if is_set { "set" } else { "none" };

    vec![
        format!("--backup-recipients: {}", presence(settings.keys.encryptor.is_some())),
        format!("--backup-auth-key-file: {}", presence(settings.keys.auth.can_sign())),
        format!("backup keys with the ID {:08x}", settings.keys.id()),
        format!("--backup-interval: {:?}", settings.interval),
        format!("--backup-snapshot-interval: {:?}", settings.snapshot_interval),
        format!("--backup-retention: {:?}", settings.retention),
    ]
}

struct LocalMember {
    id: MemberId,
    handles: Arc<Handles>,
    inbox: Inbox,
    layout: Layout,
    volume: Volume,
    saved_mount_point: Mutex<PathBuf>,
    interval: Duration,
    /// See [`describe_settings`].
    settings: Vec<String>,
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
            Call::new(responder(out), Principal::Member, request, self.handles.limits.max_txn_ops);
        // If the core has stopped, this drops the responder, which ends the wait.
        let _ = self.inbox.send(Input::Call(call).into());

        let result = result.blocking_recv().unwrap_or(Err(api::Error::Stopped));
        result.map_err(|e| Error::Cluster(format!("cannot read the member's state: {e}")))
    }

    /// Sends a request whose response does not matter, and returns a state that is at least as new.
    fn point_after(&self, request: Request) -> Result<Point, Error> {
        self.call(request, |out| {
            Responder::callback(|result| {
                let _ = out.send(result);
            })
        })?;
        Ok(self.handles.applied.load().point())
    }

    /// Asks all members for their secret, and returns the one with this `id`.
    fn fetch_secret(&self, id: u32) -> Option<Secret> {
        let members = self.handles.members.list();
        let peers = members.iter().filter(|member| member.id != self.id.0);
        let urls: Vec<Url> =
            peers.flat_map(|peer| &peer.peer_ur_ls).flat_map(|u| Url::parse(u)).collect();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        let responses = runtime.block_on(async {
            let client =
                PeerClient::new(self.handles.credentials.connector.clone(), WAIT / 3, WAIT);
            join_all(urls.iter().map(|url| rafthttp::backup_secret(&client, url))).await
        });
        runtime.shutdown_background();

        let mut secrets = responses.iter().flatten().filter_map(|bytes| to_secret(bytes));
        secrets.find(|secret| secret.id() == id)
    }

    /// Saves the mount point if it has changed.
    fn save_new_mount_point(&self) {
        let mount_point = self.volume.mount_point();
        let mut saved = self.saved_mount_point.lock();

        if *saved != mount_point {
            files::save_mount_point(&self.layout, &mount_point);
            *saved = mount_point;
        }
    }

    fn view(&self, sighting: Option<Sighting>) -> BackupView {
        let settings = self.settings.clone();
        let Some(Sighting { snapshot, since_ms, listed_ms }) = sighting else {
            return BackupView { settings, ..BackupView::default() };
        };

        let now_ms = self.now().monotonic_ms;
        BackupView {
            settings,
            listed_ms: now_ms.saturating_sub(listed_ms).max(1),
            snapshot: snapshot.as_ref().map(names::object).unwrap_or_default(),
            snapshot_known_ms: now_ms.saturating_sub(since_ms),
        }
    }
}

fn to_secret(bytes: &[u8]) -> Option<Secret> {
    bytes.try_into().ok().map(Secret)
}

impl Source for LocalMember {
    fn now(&self) -> Now {
        self.clock.now()
    }

    fn confirm(&self) -> Result<Confirmation, Error> {
        let requested_at = self.now();
        let request = Request::MemberList(pb::MemberListRequest { linearizable: true });
        Ok(Confirmation { point: self.point_after(request)?, at: requested_at })
    }

    fn facts(&self) -> Result<Facts, Error> {
        let applied = self.handles.applied.load();
        let deadline = Instant::now() + WAIT;

        // The core thread publishes the status less often than the state.
        while Instant::now() < deadline && self.handles.lifecycle.phase() < Phase::Closing {
            let status = self.handles.peer_status.lock().clone();
            if status.applied.index >= applied.index() {
                return Facts::of(&status, &applied);
            }
            std::thread::sleep(STATUS_POLL);
        }
        Err(Error::Cluster("cannot read the member's state: it is not responding".to_owned()))
    }

    fn secret(&self, wanted: Option<u32>) -> Result<Secret, Error> {
        let own = to_secret(&self.handles.backup_secret.lock());
        let missing = wanted.filter(|id| own.is_none_or(|own| own.id() != *id));
        let secret = match missing.and_then(|id| self.fetch_secret(id)).or(own) {
            Some(secret) => secret,
            None => files::random_secret()?,
        };

        if Some(secret) != own {
            files::save_secret(&self.layout, secret);
            *self.handles.backup_secret.lock() = Bytes::copy_from_slice(&secret.0);
        }
        Ok(secret)
    }

    fn add_entry(&self) -> Result<Point, Error> {
        // Listing the alarms goes through the log, and works whatever alarm is active.
        self.point_after(Request::Alarm(pb::AlarmRequest::default()))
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
        self.handles.scheduler.step(bytes);
    }
}

impl Host for LocalMember {
    fn max_buffer_bytes(&self) -> usize {
        self.handles.memory.plan().queue()
    }

    fn is_leader(&self) -> bool {
        self.handles.status.leader() == self.id && self.handles.status.is_caught_up()
    }

    fn notify(&self, notice: Notice) {
        record_event(&self.handles.journal, &notice);

        match notice {
            Notice::Standing(timeline, standing) => log_standing(timeline, &standing),
            Notice::Outvoted(timeline, position) => warn!(
                timeline = names::timeline(timeline),
                position, "dropping a state from the backup, because a quorum has other data"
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
        self.handles.journal.set_backup_view(self.view(status.sighting));

        let reported = self.reported_overflows.swap(status.overflows, Ordering::Relaxed);
        if status.overflows > reported {
            metrics::Limit::BackupBuffer.report();
        }

        *self.handles.backup.lock() = Some(metrics::BackupStats {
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
fn record_event(journal: &Journal, notice: &Notice) {
    let fault = |text: &str| journal.record(Event::fault(Kind::Backup, MemberId::NONE, text));

    match notice {
        Notice::Snapshot(snapshot) => {
            let revision = snapshot.end.revision;
            journal.record_backup(format!("a snapshot of revision {revision} was backed up"));
        }
        Notice::Failed(error) => journal.set_backup_error(Some(error.to_string())),
        Notice::Recovered => journal.set_backup_error(None),
        Notice::Damaged(..) => fault("a backup object was found damaged"),
        Notice::Standing(_, Standing::Conflict(_) | Standing::Dropped) => {
            fault("another cluster uses the backup URL");
        }
        _ => {}
    }
}

fn log_standing(timeline: Timeline, standing: &Standing) {
    let timeline = names::timeline(timeline);

    match standing {
        Standing::Unknown => {}
        Standing::Sole | Standing::Shared => info!(timeline, "using backup timeline"),
        Standing::Conflict(rivals) => error!(
            timeline,
            rivals = Vec::from_iter(rivals.iter().copied().map(names::timeline)).join(","),
            "backup failed: --backup-url also has another cluster's backup, so a restore cannot \
             choose; compare them with etcdctl backup list URL, and run \
             etcdctl backup promote URL TIMELINE"
        ),
        Standing::Dropped => error!(
            timeline,
            "backup failed: another cluster's timeline was promoted, so this one is not backed \
             up; give it its own URL, or run etcdctl backup promote URL TIMELINE"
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
    let stopping = crate::runtime::process::threads::lifecycle().flag(Phase::Draining);
    let repository = Repository::open(&config.restore_url)?.with_cancellation(stopping.clone());
    let log = StepLog(stopping);

    let backup = Backup::open(Arc::new(repository), &log)?;
    let request = restore::Request {
        target: names::parse_target(&config.restore_to)?,
        timeline: config.restore_timeline.clone(),
        keys: backup::keys::for_reading(
            &config.restore_identity_file,
            &config.backup_auth_key_file,
        )?,
        ignores_auth: false,
    };
    let wal_dir = config.wal_path();
    let bootstrap = Bootstrap {
        request: &request,
        allows_empty: config.restore_allow_empty,
        disk: &RealDisk::shared(),
        data_dir: &config.data_path(),
        wal_dir: wal_dir.as_deref(),
        wal: Default::default(),
        members: initial.members.clone(),
        now_ms: &backup::unix_ms,
        random: backup::random()?,
    };

    match bootstrap.run(&backup, &log, must_wait)? {
        Bootstrapped::Empty => {
            let url = &config.restore_url;
            warn!(url, "found no backup to restore; starting an empty cluster");
            Ok(Some(initial.clone()))
        }
        Bootstrapped::Waiting => Ok(None),
        Bootstrapped::Restored { cluster, choice, revision, warnings } => {
            for warning in warnings {
                warn!(warning, "the backup is incomplete");
            }
            if revision >= restore::REVISION_LIMIT {
                warn!(
                    "the restored revision has 15 or more digits, which Lua clients cannot handle"
                );
            }

            let (tip, last) = choice.tip();
            info!(
                timeline = names::timeline(choice.timeline),
                restored_revision = choice.point.revision.0,
                restored_time = names::time(choice.time_ms),
                new_revision = revision.0,
                replaces =
                    format!("timeline {} up to {}", names::timeline(tip), names::end_of(&last)),
                "restored backup"
            );
            Ok(Some(cluster))
        }
    }
}
