//! Member startup, from a new data directory or from one left by a crash, a clean stop or Go etcd.
//!
//! Startup requires: newest WAL snapshot record ≤ backend consistent index ≤ last WAL entry.
//! Otherwise it fails with an error that gives the remedy. Conf changes at or below the consistent
//! index are not applied to raft again, because the `members` bucket already reflects them.

use super::apply::ApplyQueue;
use super::backpressure::Backpressure;
use super::disk_space::DiskSpace;
use super::event_loop::Effects;
use super::events::{self, BackendSize, hex, size_text};
use super::flush::FlushState;
use super::forward::Forwarder;
use super::lifecycle::Phase;
use super::read_index::ReadIndexQueue;
use super::{Config, Member, compaction, force, install, leases, member_set};
use crate::{Fatal, IdGenerator, Layout, WalTask, WalWriter, v2};
use api::pb::etcdserverpb::Metadata;
use api::raft::{
    ConfChange, ConfChangeKind, Entry, EntryKind, HardState, Snapshot, SnapshotMetadata,
};
use api::version::Version;
use api::{ClusterId, Identity, LogIndex, MemberId, Term};
use bytes::Bytes;
use disk::SharedDisk;
use prost::Message as _;
use raft::{MemoryStorage, RawNode};
use std::path::{Path, PathBuf};
use store::Store;
use wal::snap::Snapshotter;
use wal::{Recovery, Replay, Wal, WalOptions, WalSnapshot};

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
    /// Set for `--force-new-cluster`. Holds this member's peer URLs, which are used if the stored
    /// membership does not include it.
    pub force_new_cluster: Option<Vec<String>>,
    /// Current time of the runtime's monotonic clock, in milliseconds.
    pub now_ms: u64,
    /// Wall-clock time in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

struct Opened {
    wal: Wal,
    replay: Replay,
    store: Store,
    snapshot: WalSnapshot,
    snapshotter: Snapshotter,
}

impl<T> Member<T> {
    /// Opens or creates the member. Returns it with its WAL writer and warnings to log.
    ///
    /// # Errors
    /// The flags or data files are invalid, or the disk failed. The message gives the remedy.
    pub fn boot(boot: BootConfig) -> Result<(Member<T>, WalWriter, Vec<String>), Fatal> {
        let layout = Layout::new(&boot.data_dir, boot.wal_dir.as_deref());
        let wal_exists = wal::exists(&boot.disk, &layout.wal);
        if let Ok(false) = wal_exists {
            // Validate the bootstrap flags before creating any directory.
            initial(&boot)?;
        }
        let warnings = layout.prepare(&boot.disk)?;
        let existing = wal_exists?;
        let opened =
            if existing { open_existing(&boot, &layout)? } else { create_new(&boot, &layout)? };
        let Identity { member_id, cluster_id: cluster } = identity(&opened.replay.metadata)?;
        let (local_member_id, cluster_id) = (hex(member_id), hex(cluster));
        if existing {
            events::recovered(&opened.store, member_id, cluster);
            let commit_index = opened.replay.hard_state.commit;
            tracing::info!(
                cluster_id,
                local_member_id,
                commit_index = commit_index.0,
                "restarting local member"
            );
        } else {
            tracing::info!(local_member_id, cluster_id, "starting local member");
        }
        let (member, wal_writer) = assemble(boot, &layout, opened)?;
        Ok((member, wal_writer, warnings))
    }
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
    let metadata = Metadata { node_id: Some(initial.id.0), cluster_id: Some(initial.cluster_id.0) };
    let metadata = Bytes::from(metadata.encode_to_vec());
    let mut wal = Wal::create(boot.disk.clone(), &layout.wal, metadata.clone(), boot.wal)?;
    let mut replay = Replay { metadata, hard_state: HardState::default(), entries: Vec::new() };
    bootstrap(&mut wal, &mut replay, initial)?;
    let snapshot = WalSnapshot { index: LogIndex(0), term: Term(0), conf_state: None };
    Ok(Opened { wal, replay, store, snapshot, snapshotter })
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
    replay.hard_state = HardState {
        term: Term(1),
        vote: MemberId::NONE,
        commit: LogIndex(replay.entries.len() as u64),
    };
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
pub(super) fn identity(metadata: &Bytes) -> Result<Identity, Fatal> {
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
pub(super) fn newest_snapshot(disk: &SharedDisk, layout: &Layout) -> Result<WalSnapshot, Fatal> {
    let snapshots = wal::valid_snapshots(disk, &layout.wal)?;
    // Use the highest index, not the last record: a local snapshot may have been recorded after a
    // newer one from the leader.
    let newest = match failpoint::mutant!("olderSnapshotRecorded") {
        true => snapshots.last(),
        false => snapshots.iter().max_by_key(|snapshot| snapshot.index),
    };
    let Some(snapshot) = newest.cloned() else {
        return Err(Fatal::Corrupt(format!(
            "cannot replay the WAL in {} because it has no snapshot record; restore it from a \
             backup",
            layout.wal.display()
        )));
    };
    Ok(snapshot)
}

fn open_existing(boot: &BootConfig, layout: &Layout) -> Result<Opened, Fatal> {
    let snapshot = newest_snapshot(&boot.disk, layout)?;
    super::resync::check_quarantine(&boot.disk, layout)?;
    if !boot
        .disk
        .exists(&layout.db)
        .map_err(|e| Fatal::Io(format!("{}: {e}", layout.db.display())))?
    {
        return Err(Fatal::Damaged(format!(
            "database file ({}) of the backend is missing",
            layout.db.display()
        )));
    }
    // Lock and read the backend and the WAL before modifying either, so that a failed start leaves
    // the files intact for recovery.
    let mut store = Store::open(boot.disk.clone(), &layout.db, boot.store.clone())?;
    let (opening, mut replay) = Recovery::open(boot.disk.clone(), &layout.wal, &snapshot)?;
    if v2::is_possible(store.cluster_version()) {
        let found = v2::find(&boot.disk, layout, (snapshot.term, snapshot.index), &replay.entries);
        v2::check(found, layout, boot.member.tuning.drop_v2_data)?;
    }
    let install_pending = is_install_pending(boot, layout, &snapshot, &store)?;
    let last = replay.entries.last().map_or(snapshot.index, |entry| entry.index);
    if boot.force_new_cluster.is_some() && store.consistent_index() > last {
        // Only log that the backend is ahead of the WAL, as Go etcd does. `check_indexes` below
        // then fails the start with an error that gives the remedy.
        tracing::error!(
            adjusted_commit_index = store.consistent_index().0,
            last_wal_entry_index = last.0,
            "adjusted commit index is ahead of the last WAL entry"
        );
    }
    if !install_pending {
        check_indexes(layout, &snapshot, &store, &replay)?;
        member_set::reconcile_members(&mut store, &snapshot, &replay)?;
        // Skipping `check_torn` while an install is pending is safe: it applies only to a sole
        // voter, which never receives a database snapshot from a leader.
        check_torn(boot, &store, &opening, &replay)?;
    }
    let snapshotter = snapshotter(boot, layout, install_pending.then_some(snapshot.index))?;
    let mut wal = opening.finish(boot.wal)?;
    if install_pending {
        store = recover_snapshot_backend(boot, layout, &snapshot, &replay, store)?;
        member_set::reconcile_members(&mut store, &snapshot, &replay)?;
    }
    if replay.hard_state.is_empty()
        && snapshot.index == LogIndex(0)
        && store.consistent_index() == LogIndex(0)
    {
        retry_bootstrap(boot, &mut wal, &mut replay)?;
    }
    if let Some(peer_urls) = &boot.force_new_cluster {
        let Identity { member_id, cluster_id } = identity(&replay.metadata)?;
        let (conf, index, removed) =
            (store.conf_state(), store.consistent_index(), store.is_removed(member_id));
        force::new_cluster(
            &mut wal,
            &mut replay,
            &force::LocalState { member_id, cluster_id, peer_urls, conf, index, removed },
        )?;
    }
    Ok(Opened { wal, replay, store, snapshot, snapshotter })
}

/// Returns whether a crash interrupted the installation of a database snapshot from the leader.
fn is_install_pending(
    boot: &BootConfig,
    layout: &Layout,
    snapshot: &WalSnapshot,
    store: &Store,
) -> Result<bool, Fatal> {
    let db_snapshot = layout.snap.join(install::db_snapshot_name(snapshot.index));
    let exists = boot
        .disk
        .exists(&db_snapshot)
        .map_err(|e| Fatal::Io(format!("{}: {e}", db_snapshot.display())))?;
    Ok(exists && store.consistent_index() < snapshot.index)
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
    check_indexes(layout, snapshot, &store, replay)?;
    Ok(store)
}

fn files(boot: &BootConfig, layout: &Layout) -> install::Files {
    install::Files { disk: boot.disk.clone(), layout: layout.clone(), store: boot.store.clone() }
}

/// Checks that raft snapshot index ≤ consistent index ≤ last WAL index.
pub(super) fn check_indexes(
    layout: &Layout,
    snapshot: &WalSnapshot,
    store: &Store,
    replay: &Replay,
) -> Result<(), Fatal> {
    let index = store.consistent_index();
    if index < snapshot.index {
        return Err(Fatal::Damaged(format!(
            "failed to find database snapshot file (snap: snapshot file doesn't exist): database \
             file ({} index {index}) does not match with snapshot (index {}). Restore the \
             database file that belongs to this WAL, or restore a backup",
            layout.db.display(),
            snapshot.index
        )));
    }
    let last = replay.entries.last().map_or(snapshot.index, |e| e.index);
    if index > last {
        return Err(Fatal::Corrupt(format!(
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
    if store
        .cluster_version()
        .and_then(Version::parse)
        .is_some_and(|version| version < SYNCED_BEFORE_COMMITTED)
    {
        return Ok(());
    }
    let last = replay.entries.last().map_or(LogIndex(0), |e| e.index);
    let local_id = identity(&replay.metadata)?.member_id;
    // To decide whether this member is the sole voter, also consider the conf changes in the WAL.
    // The backend may lack recent ones, or have no members at all right after the first start.
    let changes = replay
        .entries
        .iter()
        .filter(|e| e.kind != EntryKind::Normal && e.index > store.consistent_index());
    let changed = changes.map(|e| {
        ConfChange::decode(e.data.clone()).map_or(MemberId::NONE, |change| change.node_id)
    });
    let mut member_ids = store.conf_state().voters.iter().copied().chain(changed).peekable();
    let is_sole_voter = match member_ids.peek() {
        Some(_) => member_ids.all(|id| id == local_id),
        None => boot
            .initial
            .as_ref()
            .is_ok_and(|initial| initial.members.iter().map(|f| f.id).eq([local_id])),
    };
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

/// Defragments the backend at startup if that frees at least `threshold` bytes (etcd
/// `maybeDefragBackend`). Logs a warning and continues if the disk is too full.
fn defragment(store: &mut Store, path: &Path, threshold: u64) -> Result<(), Fatal> {
    let (size, in_use) = (store.size(), store.size_in_use());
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
    store.finish_defragment(work)?;
    events::defragmented(path, before, BackendSize::of(store), None);
    Ok(())
}

fn assemble<T>(
    boot: BootConfig,
    layout: &Layout,
    opened: Opened,
) -> Result<(Member<T>, WalWriter), Fatal> {
    let Opened { wal, replay, mut store, snapshot, snapshotter } = opened;
    let Identity { member_id, cluster_id } = identity(&replay.metadata)?;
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

    let mut storage = MemoryStorage::new();
    storage.restore(
        Snapshot {
            data: Bytes::new(),
            metadata: SnapshotMetadata {
                conf_state: applied.conf_state().clone(),
                index: snapshot.index,
                term: snapshot.term,
            },
        },
        replay.hard_state,
    );
    storage.append(&replay.entries);
    let files = files(&boot, layout);
    let config = boot.member;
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
        seed: config.seed,
        pre_vote: config.pre_vote,
        fence_proposals: !failpoint::mutant!("proposalNotFenced"),
        log_level: Some(raft::LogLevel::Info),
        ..raft::Config::default()
    };
    let raft = RawNode::new(raft_config, storage)
        .map_err(|e| Fatal::Config(format!("failed to start raft: {e}")))?;

    let mut wal_writer =
        WalWriter::new(wal, replay.hard_state, config.max_wals, snapshotter.clone());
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
        leadership: Default::default(),
        membership: Default::default(),
        versions: Default::default(),
        ids: IdGenerator::new(member_id, boot.wall_ms),
        backpressure: Backpressure::new(&config.tuning, config.max_unwritten_bytes),
        proposals: Default::default(),
        reads: ReadIndexQueue::new(),
        forwarder: Forwarder::new(),
        leases: leases::Leases::new(&applied, config.lease_checkpoint_ms),
        apply: ApplyQueue::new(store),
        applied,
        flush: FlushState::new(snapshotter, snapshot.index, boot.now_ms),
        compaction: compaction::CompactionState::new(&config, boot.now_ms),
        space: DiskSpace::new(boot.wal.segment_bytes),
        usage: Default::default(),
        upkeep: super::upkeep::Upkeep::new(&config.tuning, boot.now_ms),
        comparison: Default::default(),
        stall: Default::default(),
        install: Default::default(),
        snapshots: Default::default(),
        counters: Default::default(),
        events: Default::default(),
        out: Effects {
            messages: Vec::new(),
            wal_tasks: vec![WalTask::CheckSpace],
            outputs: Vec::new(),
        },
        config,
    };
    if let Some(cluster) = member.applied.cluster_version().and_then(Version::parse) {
        member.snapshot_v2_entries(cluster);
    }
    member.recover(&mut wal_writer)?;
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
    fn recover(&mut self, wal_writer: &mut WalWriter) -> Result<(), Fatal> {
        self.replay(wal_writer)?;
        let conf = self.applied.conf_state();
        if conf.voters == [self.member_id] {
            self.raft.campaign();
            self.replay(wal_writer)?;
        }
        Ok(())
    }

    /// Applies all committed entries. It does not need to yield, because no clients are served yet.
    fn replay(&mut self, wal_writer: &mut WalWriter) -> Result<(), Fatal> {
        self.advance_with(wal_writer)?;
        while self.raft.has_ready() || self.apply.has_work() {
            self.advance_with(wal_writer)?;
        }
        Ok(())
    }
}
