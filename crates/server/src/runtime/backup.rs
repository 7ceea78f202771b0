//! Connects the member to the `backup` crate, for `--backup-url` and `--restore-url`.

use super::Phase;
use super::db_snapshot::OutgoingSnapshot;
use super::inbox::Inbox;
use super::responder::Responder;
use super::shared::Shared;
use crate::config::Config;
use api::pb::etcdserverpb as pb;
use api::{Identity, MemberId};
use backup::format::Identities;
use backup::output::DataDir;
use backup::restore::{self, Backup, Observer};
use backup::upload::{Database, Notice, Origin, Source, Status};
use backup::{Error, Repository, Target, names};
use member::{Call, InitialCluster, Input, Layout, Principal, Request};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::oneshot;
use tracing::{info, warn};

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
    let timeline_file = Layout::new(&config.data_path(), None).backup_timeline();
    let stored = std::fs::read_to_string(&timeline_file).unwrap_or_default();
    let origin = Origin {
        cluster_id: identity.cluster_id,
        is_external: false,
        // The deltas of the entries that the boot has replayed are still to come.
        base: shared.applied.load().db_snapshot_point(),
        timeline: names::parse_timeline(stored.trim()),
    };
    let source = LocalMember {
        id: identity.member_id,
        shared: shared.clone(),
        inbox: inbox.clone(),
        timeline_file,
    };
    source.set_status(Status::default());
    // A member that has failed must upload nothing more, because its state may be wrong.
    let failed = shared.lifecycle.flag(Phase::Failed);
    let repository = Arc::new(Repository::open(&config.backup_url)?.with_cancellation(failed));
    Service::start(repository, config.backup_settings()?, origin, source).map(Some)
}

struct LocalMember {
    id: MemberId,
    shared: Arc<Shared>,
    inbox: Inbox,
    timeline_file: PathBuf,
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
        drop(self.inbox.send(Input::Call(call).into()));
        let result = result.blocking_recv().unwrap_or(Err(api::Error::Stopped));
        result.map_err(|e| Error::Cluster(format!("cannot read the member's state: {e}")))
    }
}

impl Source for LocalMember {
    fn is_leader(&self) -> bool {
        self.shared.status.leader() == self.id
    }

    fn position(&self) -> Result<u64, Error> {
        let request = Request::MemberList(pb::MemberListRequest { linearizable: true });
        self.call(request, |out| Responder::callback(|result| drop(out.send(result))))?;
        Ok(self.shared.applied.load().index().0)
    }

    fn database(&self) -> Result<Database, Error> {
        let (snapshot, point) =
            self.call(Request::Snapshot(pb::SnapshotRequest {}), Responder::Backup)?;
        Ok(Database {
            point,
            size: snapshot.size(),
            contents: Box::new(Reader { snapshot, offset: 0 }),
        })
    }

    fn throttle(&self, bytes: usize) {
        self.shared.scheduler.step(bytes);
    }

    fn notify(&self, notice: Notice) {
        match notice {
            Notice::Timeline(timeline) => {
                let timeline = names::timeline(timeline);
                info!(timeline, "using backup timeline");
                // Without the file, a restart finds the timeline again or starts a new one.
                if let Err(error) = std::fs::write(&self.timeline_file, timeline + "\n") {
                    warn!(path = %self.timeline_file.display(), %error, "failed to save the name of the backup timeline");
                }
            }
            Notice::Snapshot(timeline, snapshot) => {
                let object = names::object(timeline, &snapshot);
                info!(object, bytes = snapshot.size, "uploaded backup snapshot");
            }
            Notice::Pruned(objects) => info!(objects, "deleted expired backup objects"),
            Notice::Failed(error) => warn!(%error, "backup failed; retrying"),
            Notice::Recovered => info!("backup resumed"),
        }
    }

    fn set_status(&self, status: Status) {
        let Status { restorable, age, uploaded_bytes, failures } = status;
        let revision = restorable.map_or(0, |object| object.end.revision.0);
        *self.shared.backup.lock() =
            Some(metrics::BackupStats { age, revision, uploaded_bytes, failures });
    }
}

struct Reader {
    snapshot: OutgoingSnapshot,
    offset: u64,
}

impl io::Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (self.snapshot.size() - self.offset).min(buffer.len() as u64) as usize;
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
    fn cancellation(&self) -> Arc<AtomicBool> {
        self.0.clone()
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
    let log = StepLog(super::threads::lifecycle().flag(Phase::Draining));
    let backup = Backup::open(&config.restore_url, &log)?;
    if backup.timelines.is_empty() && config.restore_allow_empty {
        warn!(url = config.restore_url, "found no backup to restore; starting an empty cluster");
        return Ok(Some(initial.clone()));
    }

    let target = names::parse_target(&config.restore_to)?;
    let mut request = restore::Request {
        target: Target::Latest,
        timeline: config.restore_timeline.clone(),
        identities: Identities::load(&config.restore_identity_file)?,
    };
    let output = DataDir::prepare(&config.data_path(), config.wal_path().as_deref())?;

    // The cluster may have grown after the target. Its latest state may also be the damaged one.
    let mut latest_members = None;
    if target != Target::Latest {
        match backup.restore(&request, output.staging(), &log) {
            Ok(latest) => latest_members = Some(latest.members()?),
            Err(error @ Error::Unrestorable(_)) => {
                warn!(%error, "cannot tell whether members were added after the restore point");
            }
            Err(e) => return Err(e),
        }
    }

    request.target = target;
    let restored = backup.restore(&request, output.staging(), &log)?;
    for error in &restored.warnings {
        warn!(error, "used other backup objects in place of a damaged one");
    }
    let members = latest_members.map_or_else(|| restored.members(), Ok)?;
    if must_wait(&members) {
        return Ok(None);
    }

    let revision = backup.bump_revision(&restored, &log)?;
    let cluster = output.finish(&restored, initial.members.clone())?;
    info!(
        timeline = names::timeline(restored.timeline),
        restored_revision = restored.revision.0,
        restored_time = names::time(restored.time_ms),
        new_revision = revision.0,
        "restored backup"
    );
    Ok(Some(cluster))
}
