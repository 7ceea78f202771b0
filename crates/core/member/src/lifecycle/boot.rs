//! Member startup, from a new data directory or from one left by a crash, a clean stop or Go etcd.
//!
//! A member runs only with: raft snapshot ≤ backend consistent index ≤ last WAL entry. If an
//! operator has replaced one of the files, startup replays from an older raft snapshot or rebuilds
//! the WAL, or else fails with an error that gives the remedy. Conf changes at or below the
//! consistent index are not applied to raft again, because the `members` bucket reflects them.
//!
//! A start also checks the doubt behind a [quarantine](crate::repair::Restart) again, and ends
//! the quarantine if the data proves to be intact.

use super::phase::Phase;
use crate::consensus::apply::ApplyQueue;
use crate::consensus::install;
use crate::context::context;
use crate::event_loop::Effects;
use crate::integrity::lineage::ProvenanceState;
use crate::membership::member_set;
use crate::reads::read_index::ReadIndexQueue;
use crate::recovery::force;
use crate::repair::{self, Admission, Rebuild, Restart, RestartCause, Start};
use crate::requests::backpressure::Backpressure;
use crate::requests::forward::Forwarder;
use crate::requests::leases;
use crate::storage::backend_writer::BackendWriter;
use crate::storage::compaction;
use crate::storage::disk_space::DiskSpace;
use crate::storage::raft_snapshots::RaftSnapshots;
use crate::storage::revision_ages::RevisionAges;
use crate::telemetry::events::{self, BackendSize};
use crate::text::{hex, size_text};
use crate::{
    Action, Config, DataFiles, Divergence, Fatal, Fit, IdGenerator, Layout, Member, Output,
    Provenance, WalTask, WalWriter, v2,
};
use api::pb::etcdserverpb::Metadata;
use api::raft::{
    ConfChange, ConfChangeKind, Entry, EntryKind, HardState, Snapshot, SnapshotMetadata,
};
use api::version::Version;
use api::{ClusterId, Identity, Lineage, LogIndex, LogPosition, MemberId, Term};
use bytes::Bytes;
use disk::SharedDisk;
use gocompat::urls_map::UrlsMap;
use prost::Message as _;
use raft::{MemoryStorage, RawNode};
use std::path::{Path, PathBuf};
use store::Store;
use wal::snap::Snapshotter;
use wal::{Loss, Recovery, Replay, Wal, WalOptions, WalSnapshot};

/// A member of a new cluster, as listed in `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub id: MemberId,
    pub name: String,
    pub peer_urls: Vec<String>,
}

/// The IDs and initial membership with which a new WAL is created.
#[derive(Clone, Debug, Default)]
pub struct InitialCluster {
    pub cluster_id: ClusterId,
    pub id: MemberId,
    /// All initial members, including this one. Empty when joining an existing cluster, whose
    /// leader replicates the membership.
    pub members: Vec<InitialMember>,
}

impl InitialCluster {
    /// Derives the IDs from `--initial-cluster` and the cluster token. The members are sorted by
    /// name.
    ///
    /// # Errors
    /// Two members get the same ID, or `local_name` is not one of the members.
    pub fn new(local_name: &str, urls_map: &UrlsMap, token: &str) -> Result<Self, String> {
        let mut members = Vec::new();
        let mut ids = Vec::new();
        for (name, urls) in urls_map {
            let peer_urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
            let id = api::identity::member_id(&peer_urls, token, None);
            if ids.contains(&id) {
                return Err(format!(
                    "member exists with identical ID {{ID:{id:x} name:{name} peerURLs:[{}]}}",
                    peer_urls.join(" ")
                ));
            }

            ids.push(id);
            members.push(InitialMember { id, name: name.clone(), peer_urls });
        }

        let Some(local) = members.iter().find(|member| member.name == local_name) else {
            return Err("the local member is not in the initial cluster".into());
        };
        Ok(InitialCluster { cluster_id: api::identity::cluster_id(&ids), id: local.id, members })
    }
}

/// What a member that starts with an empty log has learned from the cluster that it joins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Joined {
    pub lineage: Lineage,
    /// The end of its peers' logs. An earlier process with the same ID may have acknowledged
    /// entries up to there before it lost its disk.
    pub vote_floor: LogPosition,
}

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

    /// Opens the backend, which must exist.
    fn open_store(&self) -> Result<Store, Fatal> {
        let path = self.layout().db;
        let exists =
            self.disk.exists(&path).map_err(|e| Fatal::File(format!("{}: {e}", path.display())))?;
        if !exists {
            let text = format!("database file ({}) of the backend is missing", path.display());
            return Err(Fatal::Damaged(text));
        }

        Ok(Store::open(self.disk.clone(), &path, self.store.clone())?)
    }

    /// Opens the backend, and verifies all its pages even if it has an index checkpoint.
    pub(crate) fn open_verified_store(&self) -> Result<Store, Fatal> {
        let mut store = self.open_store()?;
        let (applied, _) = store.publish();
        applied.scrub(0..u64::MAX, &|_| ())?;
        Ok(store)
    }
}

struct Opened {
    wal: Wal,
    replay: Replay,
    store: Store,
    snapshot: WalSnapshot,
    snapshotter: Snapshotter,
    provenance: Provenance,
    /// Whether `provenance` differs from its file.
    is_provenance_new: bool,
    /// The state that the replay must yield, if the member is quarantined as diverged.
    majority: Option<Divergence>,
}

impl<T> Member<T> {
    /// Opens or creates the member. Returns it with its WAL writer and warnings to log.
    ///
    /// # Errors
    /// The flags or data files are invalid, or the disk failed. The message gives the remedy.
    ///
    /// # Panics
    /// `Config::release_entries` is 0.
    pub fn boot(boot: BootConfig) -> Result<(Member<T>, WalWriter, Vec<String>), Fatal> {
        let layout = boot.layout();
        repair::resume(&boot.disk, &layout)?;

        let wal_exists = wal::exists(&boot.disk, &layout.wal);
        if let Ok(false) = wal_exists {
            // Validate the bootstrap flags before creating any directory.
            initial(&boot)?;
        }
        let warnings = layout.prepare(&boot.disk)?;
        let existing = wal_exists?;

        let mut quarantine = None;
        let mut has_rebuilt_wal = false;
        let mut opened = if existing {
            quarantine = load_quarantine(&boot, &layout)?;
            open_existing(&boot, &layout, quarantine.as_ref(), &mut has_rebuilt_wal)
                .map_err(|error| explain_failure(&boot, quarantine.clone(), error))?
        } else {
            create_new(&boot, &layout)?
        };
        repair::discard_staging(&boot.disk, &layout)?;

        let local = identity(&opened.replay.metadata)?;
        log_start(&opened, local, existing);

        // A state that may have diverged must not reach the backend before it has been checked.
        let majority = opened.majority.take();
        let may_flush = majority.is_none();

        let (mut member, mut wal_writer) = assemble(boot, &layout, opened)?;
        member.recover(&mut wal_writer, may_flush)?;
        if let Some(quarantine) = quarantine {
            member.end_quarantine(quarantine, majority)?;
        }
        if has_rebuilt_wal {
            member.record_action(Action::RepairWal);
        }

        member.load_recovery()?;
        Ok((member, wal_writer, warnings))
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

    /// Removes the quarantine of a member that has replayed its WAL, unless it still differs from
    /// the majority.
    fn end_quarantine(
        &self,
        quarantine: Restart,
        majority: Option<Divergence>,
    ) -> Result<(), Fatal> {
        let install::Files { disk, layout, .. } = &self.files;
        let is_cleared = match majority {
            Some(_) if failpoint::mutant!("quarantineIgnored") => true,
            Some(Divergence { index, digest, .. }) => {
                self.applied.digests().get(&index) == Some(&digest)
            }
            None if failpoint::mutant!("readErrorIsPermanent") => {
                quarantine.cause != RestartCause::Damaged
            }
            None => true,
        };

        if !is_cleared {
            return Err(quarantine.into_error(layout));
        }

        tracing::warn!(reason = quarantine.reason, "ended the quarantine of this member");
        Restart::remove(disk, layout)
    }
}

/// Returns the error for files that could not be opened. Autopilot must not repair those that an
/// operator has put back.
fn explain_failure(boot: &BootConfig, quarantine: Option<Restart>, error: Fatal) -> Fatal {
    let Some(quarantine) = quarantine else { return error };
    let is_forced = boot.force_new_cluster.is_some();

    match quarantine.cause {
        RestartCause::Undone if !is_forced => quarantine.into_error(&boot.layout()),
        _ => error,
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

/// Opens the snapshot directory and deletes leftover files, except the database snapshot at index
/// `db_snapshot`, which is still to be installed. The data directory must be locked, or the files
/// could be in use by another member.
fn snapshotter(
    boot: &BootConfig,
    layout: &Layout,
    db_snapshot: Option<LogIndex>,
) -> Result<Snapshotter, Fatal> {
    let snapshotter = Snapshotter::new(boot.disk.clone(), &layout.snap);
    snapshotter.remove_orphans(db_snapshot)?;
    Ok(snapshotter)
}

fn initial(boot: &BootConfig) -> Result<&InitialCluster, Fatal> {
    boot.initial.as_ref().map_err(|reason| Fatal::Config(reason.clone()))
}

/// Logs that the member `local` starts, with what it has found if it `has_run_before`.
fn log_start(opened: &Opened, local: Identity, has_run_before: bool) {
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

fn create_new(boot: &BootConfig, layout: &Layout) -> Result<Opened, Fatal> {
    let initial = initial(boot)?;
    if initial.id == MemberId::NONE {
        return Err(Fatal::Corrupt(format!(
            "{} contains WAL files but no usable WAL; remove them",
            layout.wal.display()
        )));
    }

    let store = Store::open(boot.disk.clone(), &layout.db, boot.store.clone())?;
    if store.consistent_index() > LogIndex(0) {
        return Err(Fatal::Corrupt(format!(
            "WAL directory {} is missing, but {} already has data (consistent index {}). Restore \
             the WAL directory (see --wal-dir), or restore a snapshot into an empty --data-dir",
            layout.wal.display(),
            layout.db.display(),
            store.consistent_index()
        )));
    }

    let snapshotter = snapshotter(boot, layout, None)?;

    // Write the provenance first, so that the next start knows whether an empty WAL was meant to
    // bootstrap a cluster or to join one.
    let identity = Identity { member_id: initial.id, cluster_id: initial.cluster_id };
    let mut provenance = Provenance::new(identity, Lineage::EMPTY);
    if initial.members.is_empty() {
        provenance.history.lineage = boot.joined.lineage;
        provenance.floor.raise(boot.joined.vote_floor);
    }
    // The flag cannot be meant for a member without data, so it has been left in place.
    provenance.is_forced = boot.force_new_cluster.is_some();
    provenance.save(&boot.disk, layout).map_err(|e| Fatal::writing(&layout.provenance(), &e))?;
    Restart::remove(&boot.disk, layout)?;

    let metadata = Metadata { node_id: Some(initial.id.0), cluster_id: Some(initial.cluster_id.0) };
    let metadata = Bytes::from(metadata.encode_to_vec());
    let mut wal = Wal::create(boot.disk.clone(), &layout.wal, metadata.clone(), boot.wal)?;
    let mut replay = Replay { metadata, hard_state: HardState::default(), entries: Vec::new() };
    bootstrap(&mut wal, &mut replay, initial)?;

    let snapshot = WalSnapshot { index: LogIndex(0), term: Term(0), conf_state: None };
    Ok(Opened {
        wal,
        replay,
        store,
        snapshot,
        snapshotter,
        provenance,
        is_provenance_new: false,
        majority: None,
    })
}

/// Writes one committed AddNode entry per initial member at term 1, as Go raft's `StartNode` does.
/// Sorting by ID gives all members identical logs. A joining member starts with an empty log.
fn bootstrap(wal: &mut Wal, replay: &mut Replay, initial: &InitialCluster) -> Result<(), Fatal> {
    if initial.members.is_empty() {
        return Ok(());
    }

    let mut initial_members: Vec<&InitialMember> = initial.members.iter().collect();
    initial_members.sort_by_key(|initial_member| initial_member.id);
    replay.entries = (1..)
        .zip(initial_members)
        .map(|(index, initial_member)| bootstrap_entry(LogIndex(index), initial_member))
        .collect();

    let commit = LogIndex(replay.entries.len() as u64);
    replay.hard_state = HardState { term: Term(1), vote: MemberId::NONE, commit };

    wal.append(&replay.hard_state, &replay.entries)?;
    wal.sync()?;
    Ok(())
}

/// Repeats the bootstrap if a crash during the first start left a WAL without a hard state.
///
/// This is safe because nothing was acknowledged, and necessary because no leader can be elected
/// without members. The flags must match the IDs in the WAL. A joining member waits for the leader
/// instead.
fn retry_bootstrap(boot: &BootConfig, wal: &mut Wal, replay: &mut Replay) -> Result<(), Fatal> {
    let Identity { member_id: node_id, cluster_id } = identity(&replay.metadata)?;
    let initial = initial(boot)?;

    // Autopilot rejoins under a new ID although the flags still describe an initial member.
    let has_rejoined = boot.member.tuning.autopilot.is_some() && node_id != initial.id;
    if initial.members.is_empty() || has_rejoined {
        return Ok(());
    }

    if (node_id, cluster_id) != (initial.id, initial.cluster_id) {
        return Err(Fatal::Config(format!(
            "the WAL is empty and belongs to member {node_id:x} of cluster {cluster_id:x}, but \
             the flags describe member {:x} of new cluster {:x}; remove the data directory, or \
             start with the original flags",
            initial.id, initial.cluster_id
        )));
    }

    bootstrap(wal, replay, initial)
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

fn bootstrap_entry(index: LogIndex, initial_member: &InitialMember) -> Entry {
    let context =
        store::member_json(initial_member.id, &initial_member.peer_urls, &initial_member.name);
    let change = ConfChange {
        id: 0,
        kind: ConfChangeKind::AddNode,
        node_id: initial_member.id,
        context: context.into(),
    };
    Entry { term: Term(1), index, kind: EntryKind::ConfChange, data: change.encode().into() }
}

/// Returns the raft snapshot from which the WAL is replayed.
///
/// # Errors
/// The WAL cannot be read, or has no snapshot record.
pub fn newest_snapshot(disk: &SharedDisk, layout: &Layout) -> Result<WalSnapshot, Fatal> {
    let snapshots = wal::valid_snapshots(disk, &layout.wal)?;

    // Use the highest index, not the last record: a local snapshot may have been recorded after a
    // newer one from the leader.
    let newest = match failpoint::mutant!("olderSnapshotRecorded") {
        true => snapshots.last(),
        false => snapshots.iter().max_by_key(|snapshot| snapshot.index),
    };

    let Some(snapshot) = newest.cloned() else {
        return Err(Fatal::WalDamaged(format!(
            "cannot replay the WAL in {} because it has no snapshot record; restore it from a \
             backup",
            layout.wal.display()
        )));
    };
    Ok(snapshot)
}

/// Opens the files of a member that has a WAL. Sets `has_rebuilt_wal` if the WAL had to be rebuilt.
fn open_existing(
    boot: &BootConfig,
    layout: &Layout,
    quarantine: Option<&Restart>,
    has_rebuilt_wal: &mut bool,
) -> Result<Opened, Fatal> {
    // Lock and read the backend and the WAL before modifying either, so that a failed start leaves
    // the existing files intact for recovery.
    let (mut store, snapshot) = open_backend(boot, layout, quarantine.is_some())?;
    let (opening, mut replay) = Recovery::open(boot.disk.clone(), &layout.wal, &snapshot)?;
    let identity = identity(&replay.metadata)?;

    // Check that the files are usable, and that they belong together.
    if v2::is_possible(store.cluster_version()) {
        let found = v2::find(&boot.disk, layout, (snapshot.term, snapshot.index), &replay.entries);
        v2::check(found, layout, boot.member.tuning.drop_v2_data)?;
    }

    let install_pending =
        is_install_pending(&boot.disk, layout, &snapshot, store.consistent_index())?;
    if boot.force_new_cluster.is_some() {
        log_if_backend_is_ahead(&snapshot, &store, &replay);
    }

    // Like Go etcd, force no new cluster from files that do not match.
    let is_backend_ahead = boot.force_new_cluster.is_none()
        && is_backend_ahead(identity, &snapshot, &replay, &mut store);
    if !install_pending && !is_backend_ahead {
        check_indexes(layout, &snapshot, store.consistent_index(), &replay)?;
        member_set::reconcile_members(&mut store, &snapshot, &replay)?;
    }
    if !install_pending {
        // Skipping `check_torn` while an install is pending is safe: it applies only to a sole
        // voter, which never receives a database snapshot from a leader.
        check_torn(boot, &store, &opening, &replay)?;
    }

    // Check the side files against them.
    let data = describe_data(identity, &snapshot, &replay, &store, &opening)?;
    let (mut provenance, fit) = data.load_provenance(&boot.disk, layout)?;
    let start = Start {
        fit,
        last: data.last.index,
        applied: data.applied,
        is_forced: boot.force_new_cluster.is_some(),
        has_autopilot: boot.member.tuning.autopilot.is_some(),
    };
    let majority = admit(layout, quarantine, start, &mut provenance)?;
    if fit == Fit::Other {
        set_provenance_aside(boot, layout)?;
    }

    // If the WAL lacks synced or applied entries, rebuild it and start over.
    let mut defect = find_loss(boot, &store, &opening, &replay)?.map(|loss| describe_loss(&loss));
    if is_backend_ahead {
        defect
            .get_or_insert(format!("database file ({}) is ahead of the WAL", layout.db.display()));
    }
    if let Some(defect) = defect {
        // Rebuild at most once, so that the recursion below ends.
        if *has_rebuilt_wal {
            return Err(Fatal::WalDamaged(defect));
        }
        *has_rebuilt_wal = true;

        drop(opening);
        rebuild_wal(boot, store, provenance, defect)?;

        // Unless a comparison is still due, the new provenance has all that the quarantine said.
        let quarantine = if majority.is_some() { quarantine } else { None };
        return open_existing(boot, layout, quarantine, has_rebuilt_wal);
    }

    // The checks have passed, so repair the WAL's tail and finish an interrupted install.
    let db_snapshot = install_pending.then_some(snapshot.index);
    let snapshotter = snapshotter(boot, layout, db_snapshot)?;
    let mut wal = opening.finish(boot.wal)?;
    if install_pending {
        store = recover_snapshot_backend(boot, layout, &snapshot, &replay, store)?;
        member_set::reconcile_members(&mut store, &snapshot, &replay)?;
    }

    let stored = Provenance::load(&boot.disk, layout)?;
    let is_empty = replay.hard_state.is_empty()
        && snapshot.index == LogIndex(0)
        && store.consistent_index() == LogIndex(0);
    // Go etcd leaves no provenance, so its empty WAL may have been meant to bootstrap a cluster.
    if is_empty && (provenance.history.lineage == Lineage::EMPTY || stored.is_none()) {
        retry_bootstrap(boot, &mut wal, &mut replay)?;
    }

    apply_force_flag(boot, &mut store, &mut wal, &mut replay, &mut provenance)?;

    let is_provenance_new = stored.as_ref() != Some(&provenance);
    Ok(Opened {
        wal,
        replay,
        store,
        snapshot,
        snapshotter,
        provenance,
        is_provenance_new,
        majority,
    })
}

/// Opens the backend, and returns it with the raft snapshot from which the WAL must be replayed.
fn open_backend(
    boot: &BootConfig,
    layout: &Layout,
    verifies_pages: bool,
) -> Result<(Store, WalSnapshot), Fatal> {
    let newest = newest_snapshot(&boot.disk, layout)?;

    let is_missing = boot.disk.exists(&layout.db).is_ok_and(|exists| !exists);
    if is_missing && let Some(first) = older_snapshot(&boot.disk, layout, LogIndex(0))? {
        tracing::warn!(path = %layout.db.display(), "rebuilding the missing database from the WAL");
        let store = Store::open(boot.disk.clone(), &layout.db, boot.store.clone())?;
        return Ok((store, first));
    }

    let store = if verifies_pages { boot.open_verified_store()? } else { boot.open_store()? };
    if store.consistent_index() >= newest.index {
        return Ok((store, newest));
    }

    let older = older_snapshot(&boot.disk, layout, store.consistent_index())?;
    Ok((store, older.unwrap_or(newest)))
}

/// Returns a raft snapshot from which the WAL can bring a backend at `applied` up to date.
///
/// The later snapshots must have no `.snap` file. That shows that `member/snap` as a whole was
/// moved away or copied before the WAL, and that the backend has not lost data by itself.
fn older_snapshot(
    disk: &SharedDisk,
    layout: &Layout,
    applied: LogIndex,
) -> Result<Option<WalSnapshot>, Fatal> {
    let snapshots = wal::valid_snapshots(disk, &layout.wal)?;
    let (earlier, later): (Vec<_>, Vec<_>) =
        snapshots.into_iter().partition(|snapshot| snapshot.index <= applied);

    let Some(start) = earlier.into_iter().max_by_key(|snapshot| snapshot.index) else {
        return Ok(None);
    };
    let Ok((replay, _)) = Wal::inspect(disk, &layout.wal, &start) else { return Ok(None) };
    let files = Snapshotter::new(disk.clone(), &layout.snap).list()?;

    // The data of a restore, or of a snapshot from the leader, was never in this log.
    let is_redundant = |snapshot: &WalSnapshot| {
        let is_restore = snapshot.term == Term(1);
        let has_file = files.contains(&wal::snap::file_name(snapshot.term, snapshot.index));
        !is_restore && !has_file && term_in_log(&replay, snapshot.index) == Some(snapshot.term)
    };
    Ok(later.iter().all(is_redundant).then_some(start))
}

fn term_in_log(replay: &Replay, index: LogIndex) -> Option<Term> {
    let found = replay.entries.binary_search_by_key(&index, |entry| entry.index).ok()?;
    Some(replay.entries[found].term)
}

/// Returns whether the backend lists the member `local`, but has applied an entry that the WAL
/// lacks. It was probably copied from a peer, or later than the WAL.
fn is_backend_ahead(
    local: Identity,
    snapshot: &WalSnapshot,
    replay: &Replay,
    store: &mut Store,
) -> bool {
    let (applied, _) = store.publish();
    let is_ahead = applied.index() > replay.last_position(snapshot).index
        || term_in_log(replay, applied.index()).is_some_and(|term| term < applied.term());

    // A database from before etcd 3.5 does not record its term, so no log can continue it.
    is_ahead && applied.term() > Term(0) && store.is_member(local.member_id)
}

fn describe_data<'a>(
    identity: Identity,
    snapshot: &WalSnapshot,
    replay: &'a Replay,
    store: &Store,
    opening: &Recovery,
) -> Result<DataFiles<'a>, Fatal> {
    // Both Go's etcdutl and ours leave a raft snapshot in term 1, and no entry after it.
    let is_newly_restored = snapshot.term == Term(1)
        && replay.entries.is_empty()
        && store.consistent_index() == snapshot.index;

    let is_in_log = |position: LogPosition| {
        position == snapshot.position()
            || term_in_log(replay, position.index) == Some(position.term)
    };

    // An interrupted install will bring the backend to the raft snapshot.
    let applied = store.consistent_index().max(snapshot.index);
    Ok(DataFiles {
        has_foreign_writer: store.has_foreign_writer(identity.member_id),
        continues_own_log: opening.last_synced()?.is_some_and(is_in_log),
        has_recomputed_checksums: store.has_recomputed_checksums(),
        wal_lineage: opening.lineage()?,
        restored: is_newly_restored.then(|| store.origin()),
        ..DataFiles::new(identity, snapshot, replay, applied)
    })
}

/// Applies the `quarantine`, if any. Returns the state that the replay must then yield.
fn admit(
    layout: &Layout,
    quarantine: Option<&Restart>,
    start: Start,
    provenance: &mut Provenance,
) -> Result<Option<Divergence>, Fatal> {
    let Some(quarantine) = quarantine else { return Ok(None) };

    match quarantine.admit(start, provenance) {
        Admission::Run => Ok(None),
        Admission::Compare(majority) => Ok(Some(majority)),
        Admission::Refuse => Err(quarantine.clone().into_error(layout)),
    }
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

/// Logs that the backend is ahead of the WAL, as Go etcd does.
fn log_if_backend_is_ahead(snapshot: &WalSnapshot, store: &Store, replay: &Replay) {
    let last = replay.entries.last().map_or(snapshot.index, |entry| entry.index);
    if store.consistent_index() > last {
        tracing::error!(
            adjusted_commit_index = store.consistent_index().0,
            last_wal_entry_index = last.0,
            "adjusted commit index is ahead of the last WAL entry"
        );
    }
}

/// Starts a new history with this member as its only one, if `--force-new-cluster` asks for that.
fn apply_force_flag(
    boot: &BootConfig,
    store: &mut Store,
    wal: &mut Wal,
    replay: &mut Replay,
    provenance: &mut Provenance,
) -> Result<(), Fatal> {
    let Some(peer_urls) = &boot.force_new_cluster else {
        provenance.is_forced = false;
        return Ok(());
    };

    // A flag that was left in place would split off this member from the cluster that it has grown.
    if provenance.is_forced && boot.member.tuning.autopilot.is_some() {
        tracing::warn!(
            "ignoring --force-new-cluster, which the previous start had too; remove the flag. \
             To force a new cluster again, start once without it"
        );
        return Ok(());
    }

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

        if boot.store.capture_writes {
            store.set_former_terms(former_terms);
        }
    }
    Ok(())
}

/// Returns the place at which the WAL has lost synced records, if other members can replace them.
///
/// # Errors
/// No other member has the records, and starting would erase later ones that are still readable.
fn find_loss(
    boot: &BootConfig,
    store: &Store,
    opening: &Recovery,
    replay: &Replay,
) -> Result<Option<Loss>, Fatal> {
    if failpoint::mutant!("lostEntriesForgotten") {
        return Ok(None);
    }
    if boot.wal.sync_tag.is_none() {
        return Ok(None);
    }
    let Some(loss) = opening.find_loss()? else { return Ok(None) };

    let local_id = identity(&replay.metadata)?.member_id;
    if !is_sole_voter(boot, store, &replay.entries, local_id) {
        return Ok(Some(loss));
    }
    if loss.has_later_records {
        return Err(Fatal::Corrupt(format!(
            "{}. Restore a backup of the data directory, or restore a snapshot",
            describe_loss(&loss)
        )));
    }

    // Refusing to start would not bring the records back, and a copy of a running member's
    // directory looks the same.
    tracing::error!(
        error = describe_loss(&loss),
        "starting without the last writes, which no other member has; check the disk"
    );
    Ok(None)
}

fn describe_loss(loss: &Loss) -> String {
    format!(
        "wal: {} is damaged at offset {}: a record is unreadable. This is not a torn write, because \
         the record had been synced",
        loss.path.display(),
        loss.offset
    )
}

/// Rebuilds a WAL with a `defect` that Go etcd would overlook. Go etcd starts in that case, so this
/// needs no `--autopilot`.
fn rebuild_wal(
    boot: &BootConfig,
    mut store: Store,
    provenance: Provenance,
    defect: String,
) -> Result<(), Fatal> {
    match Rebuild::prepare(boot, &mut store)? {
        Some(rebuild) => rebuild.with_provenance(provenance).replace_wal(boot, defect),
        None => Err(Fatal::WalDamaged(defect)),
    }
}

/// Returns whether a crash interrupted the installation of a database snapshot from the leader.
///
/// # Errors
/// The disk failed.
pub fn is_install_pending(
    disk: &SharedDisk,
    layout: &Layout,
    snapshot: &WalSnapshot,
    consistent_index: LogIndex,
) -> Result<bool, Fatal> {
    let db_snapshot = layout.snap.join(install::db_snapshot_name(snapshot.index));
    let exists = disk
        .exists(&db_snapshot)
        .map_err(|e| Fatal::File(format!("{}: {e}", db_snapshot.display())))?;
    Ok(exists && consistent_index < snapshot.index)
}

/// Replaces the backend with the leader's database snapshot and opens it.
///
/// The caller must sync the WAL first. A snapshot record that is readable but unsynced could vanish
/// in the next crash, leaving the backend ahead of the WAL.
fn recover_snapshot_backend(
    boot: &BootConfig,
    layout: &Layout,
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
    install::replace_backend(&files(boot, layout), snapshot.index)?;

    let store = Store::open(boot.disk.clone(), &layout.db, boot.store.clone())?;
    check_indexes(layout, snapshot, store.consistent_index(), replay)?;
    Ok(store)
}

fn files(boot: &BootConfig, layout: &Layout) -> install::Files {
    install::Files { disk: boot.disk.clone(), layout: layout.clone(), store: boot.store.clone() }
}

/// Checks that raft snapshot index ≤ the consistent `index` ≤ last WAL index.
///
/// # Errors
/// The backend and the WAL do not belong together.
pub fn check_indexes(
    layout: &Layout,
    snapshot: &WalSnapshot,
    index: LogIndex,
    replay: &Replay,
) -> Result<(), Fatal> {
    if index < snapshot.index {
        return Err(Fatal::Damaged(format!(
            "failed to find database snapshot file (snap: snapshot file doesn't exist): database \
             file ({} index {index}) does not match with snapshot (index {}). Restore the \
             database file that belongs to this WAL, or restore a backup",
            layout.db.display(),
            snapshot.index
        )));
    }

    let last = replay.entries.last().map_or(snapshot.index, |entry| entry.index);
    if index > last {
        return Err(Fatal::WalDamaged(format!(
            "database file ({} index {index}) is ahead of the WAL, which ends at index {last}: \
             applied entries are missing from the WAL. Restore the matching WAL, or restore a \
             snapshot",
            layout.db.display()
        )));
    }
    Ok(())
}

/// The first etcd version in which a sole voter syncs entries before it commits them.
const SYNCED_BEFORE_COMMITTED: Version = Version { major: 3, minor: 6, patch: 0 };

/// Fails if an unreadable WAL record is provably corruption and not a torn (never synced) write.
///
/// If a sole voter's later record commits the unreadable entries, they were synced and
/// acknowledged, and truncating the WAL would lose them. For other members, including learners, the
/// commit index proves nothing because it can be in the same unsynced batch as its entries. That
/// also holds for etcd 3.5, whose raft counts the leader's entries before they are synced.
fn check_torn(
    boot: &BootConfig,
    store: &Store,
    opening: &Recovery,
    replay: &Replay,
) -> Result<(), Fatal> {
    let cluster_version = store.cluster_version().and_then(Version::parse);
    if cluster_version.is_some_and(|version| version < SYNCED_BEFORE_COMMITTED) {
        return Ok(());
    }

    let last = replay.entries.last().map_or(LogIndex(0), |entry| entry.index);
    let local_id = identity(&replay.metadata)?.member_id;
    let is_sole_voter = is_sole_voter(boot, store, &replay.entries, local_id);

    match opening.torn_record()? {
        Some(tail) if is_sole_voter && tail.commit > last => Err(Fatal::Corrupt(format!(
            "wal: {} is damaged at offset {}: a record is unreadable. This is not a torn write, \
             because later records commit entries up to {} but the readable entries end at \
             {last}. Restore a backup of the data directory, or restore a snapshot",
            tail.path.display(),
            tail.offset,
            tail.commit
        ))),
        _ => Ok(()),
    }
}

/// Returns whether `local_id` is the only voter, before and after each of the WAL's `entries`.
///
/// The backend alone does not show that. It may lack recent conf changes, or have no members at all
/// right after the first start.
pub(crate) fn is_sole_voter(
    boot: &BootConfig,
    store: &Store,
    entries: &[Entry],
    local_id: MemberId,
) -> bool {
    let mut member_ids = store.conf_state().voters.clone();
    for entry in entries {
        if entry.kind != EntryKind::Normal && entry.index > store.consistent_index() {
            let change = ConfChange::decode(entry.data.clone());
            member_ids.push(change.map_or(MemberId::NONE, |change| change.node_id));
        }
    }

    if member_ids.is_empty()
        && let Ok(initial) = &boot.initial
    {
        member_ids.extend(initial.members.iter().map(|member| member.id));
    }

    !member_ids.is_empty() && member_ids.iter().all(|id| *id == local_id)
}

/// Defragments the backend at startup if that frees at least `threshold` bytes (etcd
/// `maybeDefragBackend`). Logs a warning and continues if the disk is too full.
fn defragment(store: &mut Store, path: &Path, threshold: u64) -> Result<(), Fatal> {
    let size = store.size();
    let in_use = store.size_in_use();
    if size.abs_diff(in_use) < threshold {
        tracing::info!(
            current_db_size_bytes = size,
            current_db_size = size_text(size),
            current_db_size_in_use_bytes = in_use,
            current_db_size_in_use = size_text(in_use),
            bootstrap_defrag_threshold_bytes = threshold,
            bootstrap_defrag_threshold = gocompat::format_bytes(threshold),
            "Skipping defragmentation"
        );
        return Ok(());
    }

    let before = BackendSize::of(store);
    events::defragmenting(path, before);

    let mut work = store.defragment();
    match work.run(&|_| ()) {
        Ok(()) => {}
        Err(store::Error::Refused(e)) => {
            tracing::warn!(error = %e, "failed to defragment");
            return Ok(());
        }
        Err(e) => return Err(e.into()),
    }

    store.finish_defragment(work);
    events::defragmented(path, before, BackendSize::of(store), None);
    Ok(())
}

/// Builds the member and its WAL writer from the `opened` files.
fn assemble<T>(
    boot: BootConfig,
    layout: &Layout,
    opened: Opened,
) -> Result<(Member<T>, WalWriter), Fatal> {
    let Opened {
        mut wal,
        replay,
        mut store,
        snapshot,
        snapshotter,
        provenance,
        is_provenance_new,
        ..
    } = opened;
    let Identity { member_id, cluster_id } = identity(&replay.metadata)?;

    // The WAL may be new, or this start may have changed the lineage.
    wal.set_lineage(provenance.history.lineage)?;

    // The next start takes matching checksums as a sign that the provenance describes the backend.
    store.remove_stale_checksums();

    // Load the backend's state.
    if let Some(threshold) = boot.member.tuning.defrag_threshold_bytes {
        defragment(&mut store, &layout.db, threshold)?;
    }

    store.set_identity(Identity { cluster_id, member_id });
    let (applied, _) = store.publish();
    tracing::info!(current_rev = applied.revision().0, "kvstore restored");

    for alarm in applied.alarms() {
        tracing::warn!(
            alarm = alarm.alarm().as_str_name(),
            from = hex(MemberId(alarm.member_id)),
            "alarm is still active"
        );
    }

    // Start raft with the WAL's entries.
    let metadata = SnapshotMetadata {
        conf_state: applied.conf_state().clone(),
        index: snapshot.index,
        term: snapshot.term,
    };
    let mut storage = MemoryStorage::new();
    storage.restore(Snapshot { data: Bytes::new(), metadata }, replay.hard_state);
    storage.append(&replay.entries);

    let files = files(&boot, layout);
    let ages = RevisionAges::load(&boot, layout);
    let config = boot.member;
    assert!(config.release_entries >= 1, "`Config::release_entries` must be at least 1");

    // The WAL's commit index can be stale because it is not synced on its own. Everything in the
    // backend is known to be committed.
    let mut committed = applied.index().max(implied_commit_index(&replay));
    if failpoint::mutant!("commitNotRaised") {
        committed = LogIndex(0);
    }

    let raft_config = raft::Config {
        id: member_id,
        election_tick: config.election_ticks as usize,
        heartbeat_tick: 1,
        applied: snapshot.index,
        committed,
        max_size_per_msg: 1 << 20,
        // Entries stay in memory while they are in flight, even if the log has evicted them.
        max_inflight_bytes: (config.tuning.max_log_bytes as u64 / 2).max(1 << 20),
        seed: config.seed,
        pre_vote: config.pre_vote,
        fence_proposals: !failpoint::mutant!("proposalNotFenced"),
        batch_appends: true,
        skip_repeated_acks: true,
        log_level: Some(raft::LogLevel::Info),
        ..raft::Config::default()
    };

    let raft = RawNode::new(raft_config, storage)
        .map_err(|e| Fatal::Config(format!("failed to start raft: {e}")))?;

    // Create the member's components.
    let wal_writer =
        WalWriter::new(wal, replay.hard_state, config.max_wals, boot.disk, layout.clone());
    let mut member = Member {
        member_id,
        cluster_id,
        files,
        phase: Phase::Booted,
        now_ms: boot.now_ms,
        next_tick_ms: boot.now_ms + config.tick_ms,
        wall_offset_ms: boot.wall_ms.saturating_sub(boot.now_ms),
        raft,
        leader_term: None,
        lost_commit: None,
        provenance_state: ProvenanceState::new(provenance),
        leadership: Default::default(),
        health: Default::default(),
        stalls: Default::default(),
        active_since: Default::default(),
        membership: Default::default(),
        priority: Default::default(),
        auto_membership: Default::default(),
        replica: config.tuning.is_replica.then(Default::default),
        audit: config.tuning.is_audited.then(Default::default),
        versions: Default::default(),
        ids: IdGenerator::new(member_id, boot.wall_ms),
        backpressure: Backpressure::new(&config.tuning, config.max_unwritten_bytes),
        followed_memory: None,
        proposals: Default::default(),
        reads: ReadIndexQueue::new(),
        forwarder: Forwarder::new(),
        leases: leases::Leases::new(&applied, config.lease_checkpoint_ms),
        apply: ApplyQueue::new(store),
        applied,
        writer: BackendWriter::new(boot.now_ms),
        raft_snapshots: RaftSnapshots::new(snapshotter, snapshot.index, boot.now_ms),
        compaction: compaction::CompactionState::new(&config, ages, boot.now_ms),
        space: DiskSpace::new(boot.wal.segment_bytes),
        quota: Default::default(),
        upkeep: crate::storage::upkeep::Upkeep::new(&config, boot.now_ms),
        comparison: Default::default(),
        wait_state: Default::default(),
        recovery_order: None,
        recovered_from: None,
        recovered_lineage: Lineage::UNKNOWN,
        disk_monitor: Default::default(),
        snapshot_check: Default::default(),
        deferred_syncs: Default::default(),
        outgoing_snapshots: Default::default(),
        catch_up: Default::default(),
        counters: Default::default(),
        events: Default::default(),
        out: Effects {
            messages: Vec::new(),
            wal_tasks: vec![WalTask::CheckSpace],
            outputs: Vec::new(),
        },
        config,
    };

    member.update_vote_floor();

    // Queue the work that the files call for.
    if let Some(cluster) = member.applied.cluster_version().and_then(Version::parse) {
        member.snapshot_v2_entries(cluster);
    }
    if is_provenance_new {
        member.provenance_state.save(&mut member.out.wal_tasks);
    }
    Ok((member, wal_writer))
}

/// Returns an index that must be committed even if the stored commit index is stale: that of the
/// second-to-last conf change in the WAL, or 0.
///
/// A leader proposes a conf change only after applying the previous one, so all but the last are
/// committed. A member that campaigned without applying them could win with a quorum that is two
/// changes out of date.
fn implied_commit_index(replay: &Replay) -> LogIndex {
    let mut changes = replay.entries.iter().rev().filter(|entry| entry.kind != EntryKind::Normal);
    changes.nth(1).map_or(LogIndex(0), |entry| entry.index)
}

impl<T> Member<T> {
    /// Replays committed entries. A sole voter then campaigns without waiting for an election
    /// timeout.
    fn recover(&mut self, wal_writer: &mut WalWriter, may_flush: bool) -> Result<(), Fatal> {
        self.replay(wal_writer, may_flush)?;
        self.provenance_state.record_members(context!(self), &mut self.out.wal_tasks);
        self.replay(wal_writer, may_flush)?;

        if self.applied.conf_state().voters != [self.member_id] {
            return Ok(());
        }

        // No peer can have a lineage that this one would conflict with.
        if self.provenance().history.lineage == Lineage::UNKNOWN && !self.has_peers() {
            let lineage = Lineage::from_random(self.config.seed);
            self.provenance_state.adopt_lineage(lineage, &mut self.out.wal_tasks);
        }

        // A member without peers fetches no statuses.
        if !self.has_peers() {
            self.review_floor(&self.peer_status(), &[]);
        }

        self.raft.campaign();
        self.replay(wal_writer, may_flush)?;
        self.provenance_state.record_members(context!(self), &mut self.out.wal_tasks);
        Ok(())
    }

    /// Applies all committed entries. It does not need to yield, because no clients are served yet.
    fn replay(&mut self, wal_writer: &mut WalWriter, may_flush: bool) -> Result<(), Fatal> {
        self.advance_with(wal_writer)?;
        while self.raft.has_ready() || self.apply.has_work() {
            // This makes progress on a full disk too, because `advance` applies entries before it
            // starts another flush.
            if !may_flush {
                self.apply.continue_without_flush();
            } else if self.is_apply_paused() {
                self.flush_during_replay()?;
            }

            // No watcher needs the published states yet, and each retains old index nodes.
            self.out.outputs.retain(|output| !matches!(output, Output::Published { .. }));
            self.advance_with(wal_writer)?;
        }
        Ok(())
    }

    /// Runs the job for which apply waits, because the flush thread does not exist yet.
    fn flush_during_replay(&mut self) -> Result<(), Fatal> {
        for output in std::mem::take(&mut self.out.outputs) {
            match output {
                Output::Flush(job) => self.writer.on_job_done(job.run(&|_| ())?),
                other => self.out.push(other),
            }
        }
        self.complete_job()?;

        // The backup starts from the last flush, and does not expect the changes before it.
        let flushed = self.applied.db_snapshot_point();
        self.out.outputs.retain(|output| match output {
            Output::Captured { deltas, .. } => deltas.extends_past(flushed),
            _ => true,
        });
        Ok(())
    }
}
