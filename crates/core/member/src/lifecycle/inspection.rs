//! Locks and reads the files of a member that has a WAL, and reduces them to [`Facts`]. It changes
//! none of them, so a refused start leaves them intact for a recovery.

use super::boot::{BootConfig, identity};
use super::decision::{Backend, Doubt, Facts, Log};
use crate::consensus::install;
use crate::membership::member_set::{MemberSet, is_membership_change};
use crate::repair::{self, Restart, RestartCause};
use crate::{DataFiles, Fatal, Fit, Handling, History, Layout, Provenance, is_in_every_quorum, v2};
use api::raft::{ConfChange, Entry, EntryKind};
use api::version::Version;
use api::{Identity, Lineage, LogIndex, LogPosition, MemberId, Term};
use disk::SharedDisk;
use store::{Store, Writer};
use wal::snap::Snapshotter;
use wal::{Recovery, Replay, Wal, WalSnapshot};

/// The first etcd version in which a sole voter syncs entries before it commits them.
const SYNCED_BEFORE_COMMITTED: Version = Version { major: 3, minor: 6, patch: 0 };

/// etcd's own files, locked.
pub(super) struct EtcdFiles {
    pub identity: Identity,
    /// The backend, unless it is missing.
    pub store: Option<Store>,
    /// The raft snapshot from which the WAL is replayed.
    pub snapshot: WalSnapshot,
    pub wal: Recovery,
    pub replay: Replay,
}

/// Everything that a start has read.
pub(super) struct Inspection {
    pub facts: Facts,
    pub files: EtcdFiles,
    /// Where the WAL has lost synced records, or empty.
    pub loss: String,
    /// The contents of the provenance file.
    pub stored: Option<Provenance>,
    /// As much of `stored` as holds for `files`.
    pub provenance: Provenance,
    pub fit: Fit,
    /// The quarantine, if it describes `files`.
    pub quarantine: Option<Restart>,
}

/// Reads the member's files. With a `quarantine`, it verifies all pages of the backend.
///
/// # Errors
/// A file is locked, unreadable or damaged, or holds v2 data.
pub(super) fn inspect(boot: &BootConfig, quarantine: Option<Restart>) -> Result<Inspection, Fatal> {
    let layout = &boot.layout();
    let mut files = EtcdFiles::open(boot, layout, quarantine.is_some())?;
    let EtcdFiles { identity, ref snapshot, ref replay, ref store, .. } = files;

    if v2::is_possible(store.as_ref().and_then(Store::cluster_version)) {
        let found = v2::find(&boot.disk, layout, (snapshot.term, snapshot.index), &replay.entries);
        v2::check(found, layout, boot.member.tuning.drop_v2_data)?;
    }

    let is_sole_voter = is_sole_voter(boot, store.as_ref(), &replay.entries, identity.member_id);
    let (log, loss) = files.find_loss(boot, is_sole_voter)?;

    // Check the side files. An interrupted install will bring the backend to the raft snapshot.
    let data = DataFiles {
        wal_lineage: files.wal.lineage()?,
        handling: files.handling()?,
        ..DataFiles::new(identity, snapshot, replay, files.applied().index.max(snapshot.index))
    };
    let stored = Provenance::load(&boot.disk, layout)?;
    let (mut provenance, fit) = data.reconcile_stored(stored.clone(), &boot.disk, layout)?;
    // A restore that names other voters contradicts the flag, so that has been left in place.
    let is_new_restore = stored.is_none() && matches!(data.handling, Handling::Restored(_));
    provenance.is_forced |= is_new_restore && !is_sole_voter;
    let backend = files.classify_backend(boot, &data, stored.as_ref())?;

    let applied = files.applied().index;
    let digest_at = |index| match (snapshot.index..=index).contains(&applied) {
        true => replay_digest(boot, &mut files.store, &replay.entries, index),
        false => Ok(None),
    };
    let quarantine = match quarantine {
        Some(marker) if fit == Fit::Plausible => {
            marker.describes(&DataFiles { applied, ..data }, digest_at)?.then_some(marker)
        }
        _ => None,
    };
    let doubt = match quarantine.as_ref().map(|marker| &marker.cause) {
        Some(RestartCause::Damaged) if failpoint::mutant!("readErrorIsPermanent") => {
            Doubt::Diverged
        }
        None | Some(RestartCause::Damaged | RestartCause::Stale(_)) => Doubt::None,
        Some(RestartCause::Diverged(_)) => Doubt::Diverged,
        Some(RestartCause::Resyncing(floor)) => Doubt::Resyncing(*floor),
        Some(RestartCause::Undone) => Doubt::Undone,
    };

    // A flag that was left in place would split this member off the cluster that it has grown.
    // Agents for two machines repeat it on purpose, and then it loses nothing.
    let has_autopilot = boot.member.tuning.autopilot.is_some();
    let mut is_repeated = provenance.is_forced && doubt != Doubt::Undone;
    if failpoint::mutant!("leftoverForceObeyed") {
        is_repeated = false;
    }
    let is_intact = (backend, log) == (Backend::Matches, Log::Intact) && quarantine.is_none();
    let may_repeat = is_intact && !has_autopilot && !boot.has_running_peer;
    let is_forced = boot.force_new_cluster.is_some()
        && (!is_repeated || (may_repeat && files.may_force_again(&provenance)?));

    let facts = Facts { backend, log, doubt, is_sole_voter, is_forced, has_autopilot };
    Ok(Inspection { facts, files, loss, stored, provenance, fit, quarantine })
}

impl EtcdFiles {
    fn open(boot: &BootConfig, layout: &Layout, verifies_pages: bool) -> Result<EtcdFiles, Fatal> {
        let mut snapshot = newest_snapshot(&boot.disk, layout)?;

        let store = match boot.has_backend()? {
            false => None,
            true if verifies_pages => Some(boot.open_verified_store()?),
            true => Some(boot.open_or_create_store()?),
        };
        let applied = store.as_ref().map_or(LogIndex(0), Store::consistent_index);
        if applied < snapshot.index {
            snapshot = older_snapshot(&boot.disk, layout, applied)?.unwrap_or(snapshot);
        }

        let (wal, replay) = Recovery::open(boot.disk.clone(), &layout.wal, &snapshot)?;
        Ok(EtcdFiles { identity: identity(&replay.metadata)?, store, snapshot, wal, replay })
    }

    /// Returns the last entry that the backend has applied.
    pub fn applied(&self) -> LogPosition {
        self.store.as_ref().map(Store::consistent_position).unwrap_or_default()
    }

    pub fn last(&self) -> LogPosition {
        self.replay.last_position(&self.snapshot)
    }

    /// Returns whether this member has forced the cluster, and no entry can have been committed
    /// that its log lacks. A peer that has merely joined with the flag must not force a second one.
    fn may_force_again(&self, provenance: &Provenance) -> Result<bool, Fatal> {
        let Some(store) = &self.store else { return Ok(false) };
        let mut members = MemberSet::new(store.conf_state());
        let mut has_unapplied_change = false;

        for entry in self.replay.entries.iter().filter(|e| e.index > store.consistent_index()) {
            match entry.index <= self.replay.hard_state.commit {
                true => members.apply(entry)?,
                false => has_unapplied_change |= is_membership_change(entry),
            }
        }

        let voters = members.conf_state().voters;
        let has_forced = provenance.history.forced_at > LogIndex(0);
        let remembers = has_forced && self.last() >= provenance.floor.lost();
        Ok(remembers && is_in_every_quorum(self.identity.member_id, &voters, has_unapplied_change))
    }

    /// Returns the lineage of the backend if it has applied nothing since a restore. Both Go's
    /// etcdutl and ours leave it in term 1, in which other backends are still empty.
    fn restored_origin(&self) -> Option<Lineage> {
        (self.applied().term == Term(1)).then_some(self.store.as_ref()?).map(Store::origin)
    }

    fn handling(&self) -> Result<Handling, Fatal> {
        let is_newly_restored = self.snapshot.term == Term(1)
            && self.replay.entries.is_empty()
            && self.applied().index == self.snapshot.index;
        if is_newly_restored && let Some(store) = &self.store {
            return Ok(Handling::Restored(store.origin()));
        }

        let is_in_log = |position: LogPosition| {
            position == self.snapshot.position()
                || term_in_log(&self.replay, position.index) == Some(position.term)
        };
        let is_own_log = self.wal.last_synced()?.is_some_and(is_in_log);

        let store = self.store.as_ref();
        Ok(match store.map(|store| store.last_writer(self.identity.member_id)) {
            Some(Writer::Own) if store.is_some_and(Store::has_recomputed_checksums) => {
                Handling::PutBack
            }
            Some(Writer::Own) => Handling::Untouched,
            _ if !is_own_log => Handling::TakenOver,
            Some(Writer::Peer) => Handling::Copied,
            Some(Writer::Program) | None => Handling::Rewritten,
        })
    }

    fn classify_backend(
        &self,
        boot: &BootConfig,
        data: &DataFiles,
        stored: Option<&Provenance>,
    ) -> Result<Backend, Fatal> {
        let applied = self.applied();
        let is_behind = applied.index < self.snapshot.index;
        let Some(store) = &self.store else {
            return Ok(if is_behind { Backend::Behind } else { Backend::Missing });
        };

        // A database from before etcd 3.5 does not record its term, so no log can continue it.
        let can_continue = applied.term > Term(0) && store.is_member(self.identity.member_id);
        let is_ahead = applied.index > self.last().index;
        let has_later_term =
            term_in_log(&self.replay, applied.index).is_some_and(|term| term < applied.term);

        // Until `--force-new-cluster` has changed the backend, that continues either lineage.
        let has_other_wal = data.handling == Handling::Untouched
            && stored.is_some_and(|Provenance { identity, history, .. }| {
                *identity == self.identity
                    && applied.index > history.forced_at
                    && history.lineage.conflicts_with(data.wal_lineage)
            });

        Ok(if is_install_pending(&boot.disk, &boot.layout(), &self.snapshot, applied.index)? {
            Backend::Installing
        } else if has_other_wal || self.is_restored_beside_other_log(data.wal_lineage) {
            Backend::Foreign
        } else if is_behind {
            Backend::Behind
        } else if is_ahead {
            if can_continue { Backend::Ahead } else { Backend::Unusable }
        } else if has_later_term && can_continue {
            Backend::Overtaking
        } else {
            Backend::Matches
        })
    }

    /// Returns whether the backend comes from a restore, and the log provably did not start there.
    fn is_restored_beside_other_log(&self, wal_lineage: Lineage) -> bool {
        let Some(origin) = self.restored_origin() else { return false };
        if self.snapshot.term != Term(1) {
            return origin != Lineage::EMPTY;
        }

        // The log began with a restore too. A lineage that follows from it names that one's data.
        let mut history = History::new(wal_lineage.origin());
        history.record_committed(Term(1), &self.replay.entries);
        history.lineage == wal_lineage && origin.conflicts_with(wal_lineage)
    }

    /// Tells synced records that are missing from a torn write, and describes their place.
    fn find_loss(&self, boot: &BootConfig, is_sole_voter: bool) -> Result<(Log, String), Fatal> {
        let describe = |path: &std::path::Path, offset: u64, proof: &str| {
            format!(
                "wal: {} is damaged at offset {offset}: a record is unreadable. This is not a torn \
                 write, because {proof}",
                path.display()
            )
        };

        // Go etcd marks no syncs, but a sole voter syncs entries before it commits them. Any other
        // member can have a commit index in the same unsynced batch as its entries.
        let version = self.store.as_ref().and_then(Store::cluster_version).and_then(Version::parse);
        let last = self.last().index;
        if is_sole_voter
            && version.is_none_or(|version| version >= SYNCED_BEFORE_COMMITTED)
            && let Some(torn) = self.wal.torn_record()?.filter(|torn| torn.commit > last)
        {
            let proof = format!(
                "later records commit entries up to {} but the readable entries end at {last}",
                torn.commit
            );
            return Ok((Log::LostMiddle, describe(&torn.path, torn.offset, &proof)));
        }

        let mut loss = if boot.wal.sync_tag.is_some() { self.wal.find_loss()? } else { None };
        if failpoint::mutant!("lostEntriesForgotten") {
            loss = None;
        }
        let Some(loss) = loss else { return Ok((Log::Intact, String::new())) };

        let log = if loss.has_later_records { Log::LostMiddle } else { Log::LostEnd };
        Ok((log, describe(&loss.path, loss.offset, "the record had been synced")))
    }
}

/// Returns the digest that replaying `entries` on `store` yields at `index`, if they reach it.
fn replay_digest(
    boot: &BootConfig,
    store: &mut Option<Store>,
    entries: &[Entry],
    index: LogIndex,
) -> Result<Option<u64>, Fatal> {
    let Some(mut scratch) = store.take() else { return Ok(None) };
    let first = scratch.consistent_index() + 1;
    for entry in entries.iter().filter(|entry| (first..=index).contains(&entry.index)) {
        repair::apply_entry(&mut scratch, entry)?;
    }
    let digest = scratch.publish().0.digests().remove(&index);

    // The replay was in memory only, so the start needs the backend as it is on disk.
    drop(scratch);
    *store = Some(boot.open_or_create_store()?);
    Ok(digest)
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

/// Returns whether `local_id` is the only voter, before and after each of the WAL's `entries`.
///
/// The backend alone does not show that. It may lack recent conf changes, or have no members at all
/// right after the first start.
pub(crate) fn is_sole_voter(
    boot: &BootConfig,
    store: Option<&Store>,
    entries: &[Entry],
    local_id: MemberId,
) -> bool {
    let applied = store.map_or(LogIndex(0), Store::consistent_index);
    let mut member_ids = store.map(|store| store.conf_state().voters.clone()).unwrap_or_default();
    for entry in entries {
        if entry.kind != EntryKind::Normal && entry.index > applied {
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
