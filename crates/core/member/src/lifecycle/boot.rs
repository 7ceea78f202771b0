//! Member startup, from a new data directory or from one left by a crash, a clean stop or Go etcd.
//!
//! A member with a WAL starts in three steps: `inspect` reads the files, [`Facts::decide`]
//! chooses from a table, and this module acts. The member then runs with: raft snapshot ≤ backend
//! consistent index ≤ last WAL entry. Conf changes at or below the consistent index are not applied
//! to raft again, because the `members` bucket reflects them.
//!
//! [`Facts::decide`]: super::decision::Facts::decide

pub use super::inspection::{check_indexes, is_install_pending, newest_snapshot};

use super::assembly::assemble;
use super::bootstrap::{InitialCluster, Joined, create_new, retry_bootstrap};
use super::decision::{BootError, Decision, Log, Refusal};
use super::inspection::{EtcdFiles, Inspection, inspect};
use crate::consensus::install;
use crate::membership::member_set;
use crate::moves::Moves;
use crate::recovery::force;
use crate::repair::{self, Rebuild, Restart, RestartCause};
use crate::telemetry::events;
use crate::text::hex;
use crate::{Action, Config, Fatal, Fit, Layout, LogEnd, Member, Provenance, Rights, WalWriter};
use api::pb::etcdserverpb::Metadata;
use api::{ClusterId, Identity, Lineage, LogIndex, MemberId};
use bytes::Bytes;
use disk::SharedDisk;
use prost::Message as _;
use std::path::PathBuf;
use store::Store;
use wal::snap::Snapshotter;
use wal::{Replay, Wal, WalOptions, WalSnapshot};

/// A member that has started, with its WAL writer and the warnings to log.
pub type Booted<T> = (Member<T>, WalWriter, Vec<String>);

/// Configuration for starting a member.
#[derive(Clone)]
pub struct BootConfig {
    pub disk: SharedDisk,
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
    pub wal: WalOptions,
    pub store: store::Options,
    pub member: Config,
    /// The IDs and membership for a new WAL, or the error in the bootstrap flags. An existing WAL
    /// stores its own IDs.
    pub initial: Result<InitialCluster, String>,
    /// Used for a new WAL if `initial` has no members.
    pub joined: Joined,
    /// Set for `--force-new-cluster`. Holds this member's peer URLs, which are used if the stored
    /// membership does not include it.
    pub force_new_cluster: Option<Vec<String>>,
    /// Whether a member of this cluster has responded at one of [`BootConfig::urls_to_probe`].
    pub has_running_peer: bool,
    /// Current time of the runtime's monotonic clock, in milliseconds.
    pub now_ms: u64,
    /// Wall-clock time in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

impl BootConfig {
    /// Returns the paths of the member's files.
    pub fn layout(&self) -> Layout {
        Layout::new(&self.data_dir, self.wal_dir.as_deref())
    }

    /// Returns the cluster and its other members' peer URLs, if `--force-new-cluster` is repeated.
    pub fn urls_to_probe(&self) -> Option<(ClusterId, Vec<String>)> {
        self.force_new_cluster.as_ref()?;
        let mut stored = Provenance::load(&self.disk, &self.layout()).ok()??;

        stored.members.remove(&stored.identity.member_id);
        let urls = stored.members.into_values().flatten().collect();
        stored.is_forced.then_some((stored.identity.cluster_id, urls))
    }

    pub(super) fn files(&self) -> install::Files {
        install::Files { disk: self.disk.clone(), layout: self.layout(), store: self.store.clone() }
    }

    pub(super) fn initial(&self) -> Result<&InitialCluster, Fatal> {
        self.initial.as_ref().map_err(|reason| Fatal::Config(reason.clone()))
    }

    pub(crate) fn has_backend(&self) -> Result<bool, Fatal> {
        let path = self.layout().db;
        self.disk.exists(&path).map_err(|e| Fatal::File(format!("{}: {e}", path.display())))
    }

    fn missing_backend(&self) -> Fatal {
        let path = self.layout().db;
        Fatal::Damaged(format!("database file ({}) of the backend is missing", path.display()))
    }

    pub(super) fn open_or_create_store(&self) -> Result<Store, Fatal> {
        Ok(Store::open(self.disk.clone(), &self.layout().db, self.store.clone())?)
    }

    /// Opens the backend, which must exist, and verifies all pages despite an index checkpoint.
    pub(crate) fn open_verified_store(&self) -> Result<Store, Fatal> {
        if !self.has_backend()? {
            return Err(self.missing_backend());
        }

        let mut store = self.open_or_create_store()?;
        store.publish().0.scrub(0..u64::MAX, &|_| ())?;
        Ok(store)
    }

    /// Opens the snapshot directory and deletes leftover files, except the database snapshot at
    /// index `db_snapshot`. The data directory must be locked, or the files could be in use.
    pub(super) fn snapshotter(&self, db_snapshot: Option<LogIndex>) -> Result<Snapshotter, Fatal> {
        let snapshotter = Snapshotter::new(self.disk.clone(), &self.layout().snap);
        snapshotter.remove_orphans(db_snapshot)?;
        Ok(snapshotter)
    }
}

/// The files of a member, ready for its replay.
pub(super) struct Opened {
    pub wal: Wal,
    pub replay: Replay,
    pub store: Store,
    pub snapshot: WalSnapshot,
    pub snapshotter: Snapshotter,
    pub provenance: Provenance,
    /// Whether `provenance` differs from its file.
    pub is_provenance_new: bool,
}

impl<T> Member<T> {
    /// Opens or creates the member. Returns it with its WAL writer and warnings to log.
    ///
    /// # Errors
    /// The flags or data files are invalid, or the disk failed. The message says what to do.
    ///
    /// # Panics
    /// `Config::release_entries` is 0.
    pub fn boot(boot: BootConfig) -> Result<Booted<T>, BootError> {
        let layout = boot.layout();
        repair::resume(&boot.disk, &layout)?;

        let wal_exists = wal::exists(&boot.disk, &layout.wal);
        if let Ok(false) = wal_exists {
            // Validate the bootstrap flags before creating any directory.
            boot.initial()?;
        }
        let warnings = layout.prepare(&boot.disk)?;
        let existing = wal_exists.map_err(Fatal::from)?;

        let moves = Moves::load(&boot.disk, &layout)?;

        let mut quarantine = None;
        let (opened, decision) = if existing {
            quarantine = load_quarantine(&boot, &layout)?;
            let (opened, decision) = open_existing(&boot, &quarantine)
                .map_err(|failure| explain_failure(&boot, quarantine.clone(), failure))?;
            (opened, Some(decision))
        } else {
            (create_new(&boot, &layout)?, None)
        };
        repair::discard_staging(&boot.disk, &layout)?;
        log_start(&opened, existing);

        let (mut member, mut wal_writer) = assemble(boot, &layout, opened)?;
        member.move_state.moves = moves;
        member.recover(&mut wal_writer)?;

        // The saved provenance now has all that the quarantine said.
        if let Some(quarantine) = quarantine {
            tracing::warn!(reason = quarantine.reason, "ended the quarantine of this member");
            Restart::remove(&member.files.disk, &layout)?;
        }
        if decision == Some(Decision::RebuildWal) {
            member.record_action(Action::RepairWal);
        }

        member.start_decision = decision;
        member.load_recovery()?;
        Ok((member, wal_writer, warnings))
    }

    /// Returns what the start has done with the member's files, unless it has created them.
    pub fn start_decision(&self) -> Option<Decision> {
        self.start_decision
    }

    /// Reads the record of the recovery that has started this cluster, if it was made here.
    fn load_recovery(&mut self) -> Result<(), Fatal> {
        let install::Files { disk, layout, .. } = &self.files;
        let is_own = |kept: &repair::KeptFiles| {
            kept.recovery.is_some_and(|point| point.cluster_id == self.cluster_id)
        };
        let Some(kept) = repair::kept_files(disk, layout)?.into_iter().rfind(is_own) else {
            return Ok(());
        };
        self.recovered_from = kept.recovery.map(|point| point.last);

        let former = Provenance::load(disk, &layout.kept(kept.number))?.unwrap_or_default();
        self.recovered_lineage = former.history.lineage;

        // The machines of the old cluster may join even if the peer port cannot tell them from
        // clients.
        if !self.has_peers() {
            self.auto_membership.vacate(former.members.into_values().flatten());
        }
        Ok(())
    }
}

/// Returns the error for files that could not be opened. Autopilot must not repair those that an
/// operator has put back.
fn explain_failure(
    boot: &BootConfig,
    quarantine: Option<Restart>,
    failure: BootError,
) -> BootError {
    let Some(quarantine) = quarantine else { return failure };
    let is_forced = boot.force_new_cluster.is_some();

    match quarantine.cause {
        RestartCause::Undone if !is_forced => quarantine.into_error(&boot.layout()).into(),
        _ => failure,
    }
}

/// Reads the quarantine marker, and prepares the check that it calls for.
fn load_quarantine(boot: &BootConfig, layout: &Layout) -> Result<Option<Restart>, Fatal> {
    let Some(quarantine) = Restart::load(&boot.disk, layout)? else { return Ok(None) };

    // The digests must come from the records themselves.
    if let RestartCause::Diverged(_) = &quarantine.cause
        && let Some(checkpoint) = &boot.store.checkpoint
    {
        let _ = boot.disk.remove_file(&checkpoint.path);
    }
    Ok(Some(quarantine))
}

/// Logs that the member starts, with what it has found if it `has_run_before`.
fn log_start(opened: &Opened, has_run_before: bool) {
    let local = opened.provenance.identity;
    let local_member_id = hex(local.member_id);
    let cluster_id = hex(local.cluster_id);

    if has_run_before {
        events::recovered(&opened.store, local.member_id, local.cluster_id);
        let commit_index = opened.replay.hard_state.commit.0;
        tracing::info!(cluster_id, local_member_id, commit_index, "restarting local member");
    } else {
        tracing::info!(local_member_id, cluster_id, "starting local member");
    }
}

/// Decodes the member ID and cluster ID from the WAL metadata record.
///
/// # Errors
/// The record is invalid.
pub fn identity(metadata: &Bytes) -> Result<Identity, Fatal> {
    let metadata = Metadata::decode(metadata.clone())
        .map_err(|e| Fatal::Corrupt(format!("failed to decode the WAL metadata record: {e}")))?;
    Ok(Identity {
        member_id: MemberId(metadata.node_id()),
        cluster_id: ClusterId(metadata.cluster_id()),
    })
}

/// Opens the files of a member that has a WAL, and returns them with the decision about them.
fn open_existing(
    boot: &BootConfig,
    quarantine: &Option<Restart>,
) -> Result<(Opened, Decision), BootError> {
    let mut inspection = inspect(boot, quarantine.clone())?;
    let decision = accept(boot, &mut inspection)?;
    if decision != Decision::RebuildWal {
        return Ok((open(boot, inspection, decision)?, decision));
    }

    // The new files must pass the same inspection.
    let defect = rebuild_wal(boot, inspection)?;
    let mut rebuilt = inspect(boot, Restart::load(&boot.disk, &boot.layout())?)?;
    match accept(boot, &mut rebuilt)? {
        Decision::RebuildWal => Err(Fatal::WalDamaged(defect).into()),
        next => Ok((open(boot, rebuilt, next)?, decision)),
    }
}

/// Decides about the files. Unless it refuses them, brings the side files in line with them.
fn accept(boot: &BootConfig, inspection: &mut Inspection) -> Result<Decision, BootError> {
    let decision = inspection.facts.decide();
    tracing::info!(facts = ?inspection.facts, %decision, "inspected the data directory");
    if let Decision::Refuse(refusal, remedy) = decision {
        return Err(BootError { error: explain_refusal(boot, inspection, refusal), remedy });
    }

    if let Some(quarantine) = &inspection.quarantine {
        quarantine.hand_over(&mut inspection.provenance);
    }
    if inspection.fit == Fit::Other {
        set_provenance_aside(boot, &boot.layout())?;
    }
    Ok(decision)
}

fn explain_refusal(boot: &BootConfig, inspection: &Inspection, refusal: Refusal) -> Fatal {
    let Inspection { files, facts, loss, quarantine, .. } = inspection;
    let layout = boot.layout();

    match refusal {
        Refusal::ForeignBackend => Fatal::Corrupt(format!(
            "the WAL in {wal} has a different history than the database {db}, as after a restore \
             of only member/snap, so replaying it would corrupt the data. No file was changed. Put \
             back the WAL and the database together. Otherwise, if the other members are healthy, \
             run etcdctl member replace for this one. If not, make this database a new cluster's: \
             etcdutl snapshot restore {db} --skip-hash-check --data-dir NEW-DIR \
             --bump-revision=1000000000 --mark-compacted, with this member's --name and \
             --initial-* flags",
            wal = layout.wal.display(),
            db = layout.db.display(),
        )),
        Refusal::Indexes if files.store.is_none() => boot.missing_backend(),
        Refusal::Indexes => {
            let applied = files.applied().index;
            if facts.is_forced && applied > files.last().index {
                tracing::error!(
                    adjusted_commit_index = applied.0,
                    last_wal_entry_index = files.last().index.0,
                    "adjusted commit index is ahead of the last WAL entry"
                );
            }
            check_indexes(&layout, &files.snapshot, applied, &files.replay)
                .expect_err("the backend is behind or ahead of the WAL")
        }
        Refusal::LostRecords => Fatal::Corrupt(format!(
            "{loss}. Restore a backup of the data directory, or restore a snapshot"
        )),
        Refusal::Quarantine => {
            quarantine.clone().expect("a doubt comes from a quarantine").into_error(&layout)
        }
    }
}

/// Returns the backend, which is empty if it was missing.
fn into_store(boot: &BootConfig, store: Option<Store>) -> Result<Store, Fatal> {
    store.map(Ok).unwrap_or_else(|| {
        let path = boot.layout().db;
        tracing::warn!(path = %path.display(), "rebuilding the missing database from the WAL");
        boot.open_or_create_store()
    })
}

/// Rebuilds a WAL with a defect that Go etcd would overlook, and describes the defect. Go etcd
/// starts in that case, so this needs no `--autopilot`.
fn rebuild_wal(boot: &BootConfig, inspection: Inspection) -> Result<String, Fatal> {
    let Inspection { files, loss: mut defect, provenance, .. } = inspection;
    if defect.is_empty() {
        defect = format!("database file ({}) is ahead of the WAL", boot.layout().db.display());
    }

    drop(files.wal);
    let mut store = into_store(boot, files.store)?;
    let Some(rebuild) = Rebuild::prepare(boot, &mut store)? else {
        return Err(Fatal::WalDamaged(defect));
    };

    rebuild.with_provenance(provenance).replace_wal(boot, defect.clone())?;
    Ok(defect)
}

/// Prepares the accepted files for the replay.
fn open(boot: &BootConfig, inspection: Inspection, decision: Decision) -> Result<Opened, Fatal> {
    let Inspection { facts, files, loss, stored, mut provenance, .. } = inspection;
    let EtcdFiles { store, snapshot, wal, mut replay, .. } = files;
    let mut store = into_store(boot, store)?;

    // Refusing to start would not bring the records back, and a copy of a running member's
    // directory looks the same.
    if facts.log == Log::LostEnd {
        tracing::error!(
            error = loss,
            "starting without the last writes, which no other member has; check the disk"
        );
    }

    // The WAL is synced before the install. Its snapshot record could otherwise vanish in the next
    // crash, and leave the backend ahead of it.
    let is_installing = decision == Decision::FinishInstall;
    if !is_installing {
        member_set::reconcile_members(&mut store, &snapshot, &replay)?;
    }
    let snapshotter = boot.snapshotter(is_installing.then_some(snapshot.index))?;
    let mut wal = wal.finish(boot.wal)?;
    if is_installing {
        store = finish_install(boot, &snapshot, &replay, store)?;
    }

    let is_empty = replay.hard_state.is_empty()
        && snapshot.index == LogIndex(0)
        && store.consistent_index() == LogIndex(0);
    // Go etcd leaves no provenance, so its empty WAL may have been meant to bootstrap a cluster.
    if is_empty && (provenance.history.lineage == Lineage::EMPTY || stored.is_none()) {
        retry_bootstrap(boot, &mut wal, &mut replay)?;
    }

    // The files may come from Go etcd, or from an earlier release.
    let end = LogEnd::of(replay.last_position(&snapshot), provenance.history.lineage);
    if end == LogEnd::Empty && provenance.rights == Rights::Full {
        provenance.rights.change_to(Rights::Unproven);
    }

    match &boot.force_new_cluster {
        None => provenance.is_forced = false,
        Some(peer_urls) if facts.is_forced => {
            force_new_cluster(boot, peer_urls, &mut store, &mut wal, &mut replay, &mut provenance)?;
        }
        Some(_) => tracing::warn!(
            "ignoring --force-new-cluster, which has been left in place; remove the flag. \
             To force a new cluster again, start once without it"
        ),
    }

    let is_provenance_new = stored.as_ref() != Some(&provenance);
    Ok(Opened { wal, replay, store, snapshot, snapshotter, provenance, is_provenance_new })
}

/// Replaces the backend with the leader's database snapshot, and opens it.
fn finish_install(
    boot: &BootConfig,
    snapshot: &WalSnapshot,
    replay: &Replay,
    store: Store,
) -> Result<Store, Fatal> {
    tracing::info!(
        "consistent-index" = store.consistent_index().0,
        "snapshot-index" = snapshot.index.0,
        "Recovering from snapshot backend"
    );

    drop(store);
    install::replace_backend(&boot.files(), snapshot.index)?;

    let mut store = boot.open_or_create_store()?;
    check_indexes(&boot.layout(), snapshot, store.consistent_index(), replay)?;
    member_set::reconcile_members(&mut store, snapshot, replay)?;
    Ok(store)
}

/// Ends the quarantine of data that is gone, and keeps copies of it and of that data's provenance.
fn set_provenance_aside(boot: &BootConfig, layout: &Layout) -> Result<(), Fatal> {
    let disk = &boot.disk;
    let dir = layout.damaged();
    let keep_copies = || -> std::io::Result<()> {
        disk.create_dir_all(&dir, 0o700)?;
        for path in [layout.provenance(), layout.quarantine()] {
            if let Some(name) = path.file_name()
                && disk.exists(&path)?
            {
                let copy = dir.join(name).with_extension(boot.wall_ms.to_string());
                disk.write_atomically(&copy, &disk.read(&path, u64::MAX)?)?;
            }
        }
        Ok(())
    };

    // Only an operator reads the copies, so a full disk need not stop the start.
    let error = keep_copies().err().map(|e| e.to_string());
    tracing::warn!(
        copied_to = %dir.display(),
        error,
        "set aside a provenance that describes other data than the WAL and the database"
    );

    Restart::remove(disk, layout)
}

/// Starts a new history with this member as its only one.
fn force_new_cluster(
    boot: &BootConfig,
    peer_urls: &[String],
    store: &mut Store,
    wal: &mut Wal,
    replay: &mut Replay,
    provenance: &mut Provenance,
) -> Result<(), Fatal> {
    let former_terms = provenance.history.former_terms(store, &replay.entries);
    let Identity { member_id, cluster_id } = provenance.identity;
    let local = force::LocalState {
        member_id,
        cluster_id,
        peer_urls,
        conf: store.conf_state(),
        index: store.consistent_index(),
        removed: store.is_removed(member_id),
    };
    let has_removed_peers = force::new_cluster(wal, replay, &local)?;

    if has_removed_peers || !provenance.is_forced {
        *provenance = Provenance::new(provenance.identity, Lineage::from_random(boot.member.seed));
        provenance.history.forced_at = replay.hard_state.commit;
        provenance.is_forced = true;

        // After a crash, the WAL must not name a lineage that is newer than the stored one. The WAL
        // writer saves the provenance again, and handles errors.
        let _ = provenance.save(&boot.disk, &boot.layout());

        if boot.store.capture_writes {
            store.set_former_terms(former_terms);
        }
    }
    Ok(())
}
