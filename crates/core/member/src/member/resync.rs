//! Repairs a member whose backend is damaged or has diverged, by replacing it with the leader's.
//!
//! ```text
//! Fatal ─► quarantine ─► restart ─► Resync::begin ─► download ─► Resync::finish ─► Member::boot
//! ```
//!
//! The repair runs before the member starts, so it is the same wherever the damage was found. The
//! WAL is kept, and with it the member's ID, term, vote and acknowledged entries. A marker file
//! keeps the member from starting until the repair is complete, and after a crash the repair starts
//! over.

use super::BootConfig;
use super::boot::{identity, newest_snapshot};
use crate::incoming::{IncomingSnapshot, SnapshotReceiver, SyncedSnapshot};
use crate::{Fatal, Layout};
use api::raft::{ConfChange, EntryKind, HardState, Snapshot};
use api::{Identity, LogIndex, MemberId};
use disk::{OpenOptions, SharedDisk};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use store::{ChangeContext, Store};
use wal::snap::Snapshotter;
use wal::{Recovery, Replay, Wal, WalSnapshot};

/// Maximum size of the marker file that is read, in bytes.
const MARKER_BYTES_MAX: u64 = 64 << 10;

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> Fatal + '_ {
    move |e| Fatal::Io(format!("cannot repair the database: {}: {e}", path.display()))
}

/// Quarantines a member if it has diverged, or if it is damaged and can be repaired. `error` has
/// stopped it, and `applied` is its last state. Returns whether it should restart to be repaired,
/// which needs `autopilot` and a quorum of other voters.
///
/// A damaged member that cannot be repaired may start again, because it never serves a damaged
/// page, and its other data may be the only copy.
///
/// # Errors
/// The marker file cannot be created.
pub fn quarantine(
    disk: &SharedDisk,
    layout: &Layout,
    error: &Fatal,
    applied: &store::Applied,
    autopilot: bool,
) -> Result<bool, Fatal> {
    let (own, voters) = (MemberId(applied.header().member_id), &applied.conf_state().voters);
    let can_resync = autopilot && voters.iter().filter(|id| **id != own).count() > voters.len() / 2;
    match error {
        Fatal::Diverged(reason) => write_marker(disk, layout, reason)?,
        Fatal::Damaged(reason) if can_resync => write_marker(disk, layout, reason)?,
        _ => return Ok(false),
    }
    Ok(can_resync)
}

fn write_marker(disk: &SharedDisk, layout: &Layout, reason: &str) -> Result<(), Fatal> {
    let path = layout.quarantine();
    let file = disk.open(&path, OpenOptions::create()).map_err(io_error(&path))?;
    if file.is_empty().unwrap_or(false) {
        // Ignore errors such as a full disk, because an empty marker has the same effect.
        drop(file.write_at(reason.as_bytes(), 0).and_then(|()| file.sync_data()));
    }
    disk.sync_dir(&layout.member).map_err(io_error(&layout.member))
}

/// Fails if the member is quarantined.
pub(super) fn check_quarantine(disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
    let path = layout.quarantine();
    if !disk.exists(&path).map_err(io_error(&path))? || failpoint::mutant!("quarantineIgnored") {
        return Ok(());
    }
    let reason = disk.read(&path, MARKER_BYTES_MAX).unwrap_or_default();
    Err(Fatal::Damaged(format!(
        "this member is quarantined by the file {} ({})",
        path.display(),
        String::from_utf8_lossy(&reason)
    )))
}

/// A repair in progress. It holds the lock on the WAL.
pub struct Resync {
    disk: SharedDisk,
    layout: Layout,
    store: store::Options,
    wal: Wal,
    /// The raft snapshot that `replay` starts from.
    start: WalSnapshot,
    replay: Replay,
    snapshotter: Snapshotter,
    identity: Identity,
}

impl Resync {
    /// Opens the WAL of a member whose start has failed with [`Fatal::Damaged`].
    ///
    /// # Errors
    /// The WAL is locked or damaged, or the disk failed.
    pub fn begin(boot: &BootConfig) -> Result<Resync, Fatal> {
        let (disk, layout) =
            (boot.disk.clone(), Layout::new(&boot.data_dir, boot.wal_dir.as_deref()));
        let start = newest_snapshot(&disk, &layout)?;
        let (recovery, replay) = Recovery::open(disk.clone(), &layout.wal, &start)?;
        let snapshotter = Snapshotter::new(disk.clone(), &layout.snap);
        snapshotter.remove_orphans(Some(start.index))?;
        Ok(Resync {
            store: store::Options { checkpoint: None, checksums: None, ..boot.store.clone() },
            wal: recovery.finish(boot.wal)?,
            identity: identity(&replay.metadata)?,
            disk,
            layout,
            start,
            replay,
            snapshotter,
        })
    }

    /// Returns the member ID and the cluster ID.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the peer URLs that the `.snap` files and the WAL mention. They include this member's
    /// own, and may include those of former members.
    pub fn peer_urls(&self) -> BTreeSet<String> {
        let names = self.snapshotter.list().unwrap_or_default();
        let snapshot = names.iter().find_map(|name| self.snapshotter.load(name).ok());
        let stored = snapshot.map(|snapshot| store::v2_snapshot_peer_urls(&snapshot.data));
        let changes = self.replay.entries.iter().filter(|e| e.kind == EntryKind::ConfChange);
        let added = changes.filter_map(|entry| {
            let context = ConfChange::decode(entry.data.clone()).ok()?.context;
            serde_json::from_slice::<ChangeContext>(&context).ok()?.member.peer_urls
        });
        added.chain(stored).flatten().collect()
    }

    /// Creates the temporary file for the leader's database.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn download(&self) -> io::Result<IncomingSnapshot> {
        SnapshotReceiver::new(self.disk.clone(), self.layout.snap.clone(), u64::MAX)
            .begin(LogIndex(0))
    }

    /// Moves the bad files to [`Layout::damaged`], and makes `database` the backend. `reason` is
    /// the error that the repair is for. Returns the index of the last entry in the new backend.
    ///
    /// # Errors
    /// The database is invalid or outdated, or the disk failed.
    pub fn finish(mut self, database: SyncedSnapshot, reason: &str) -> Result<LogIndex, Fatal> {
        let applied =
            Store::open(self.disk.clone(), database.path(), self.store.clone())?.publish().0;
        let snapshot = super::flush::raft_snapshot(&applied);
        drop(applied);
        let (index, commit) = (snapshot.metadata.index, self.replay.hard_state.commit);
        if index < commit {
            return Err(Fatal::Corrupt(format!(
                "the leader's database ends at raft index {index}, but this member has committed \
                 index {commit}; if the cluster was restored from a backup, replace this member"
            )));
        }
        write_marker(&self.disk, &self.layout, reason)?;
        self.extend_wal(snapshot)?;
        self.replace_files(database.path()).map_err(io_error(&self.layout.member))?;
        self.wal.close()?;
        Ok(index)
    }

    /// Makes the WAL cover the new backend, by the rule that raft uses for a snapshot from the
    /// leader: a log that contains the snapshot's last entry is kept, and any other is superseded.
    fn extend_wal(&mut self, snapshot: Snapshot) -> Result<(), Fatal> {
        let (index, term) = (snapshot.metadata.index, snapshot.metadata.term);
        let is_in_log = self.replay.entries.iter().any(|e| (e.index, e.term) == (index, term));
        if !is_in_log && index > self.start.index {
            self.snapshotter.save(&snapshot)?;
            let conf_state = Some(snapshot.metadata.conf_state);
            self.wal.save_snapshot(&WalSnapshot { index, term, conf_state })?;
        }
        let mut state = HardState { commit: index, ..self.replay.hard_state };
        if term > state.term || failpoint::mutant!("resyncForgetsVote") {
            (state.term, state.vote) = (term.max(state.term), MemberId::NONE);
        }
        self.wal.append(&state, &[])?;
        Ok(self.wal.sync()?)
    }

    fn replace_files(&self, database: &Path) -> io::Result<()> {
        let Resync { disk, layout, .. } = self;
        let kept = layout.damaged();
        disk.create_dir_all(&kept, 0o700)?;
        let keep = |path: &Path| match disk
            .rename(path, &kept.join(path.file_name().unwrap_or_default()))
        {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            moved => moved,
        };
        let sync = || {
            [&kept, &layout.snap, &layout.member].into_iter().try_for_each(|dir| disk.sync_dir(dir))
        };
        [&layout.db, &layout.checksums(), &layout.checkpoint()]
            .into_iter()
            .try_for_each(|path| keep(path))?;
        disk.rename(database, &layout.db)?;
        sync()?;
        keep(&layout.quarantine())?;
        sync()
    }
}
