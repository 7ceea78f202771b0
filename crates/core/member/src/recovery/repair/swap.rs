//! Replaces a member's files with others, keeps the old ones, and can put them back.
//!
//! ```text
//! member/repair/member/…      the new files, while they are prepared
//! member/repair.plan          exists from when they are complete until they are in place
//! member/damaged/N/member/…   the files that the Nth replacement took out of use
//! member/damaged/N/plan.json  the reason for it
//! member/damaged/INDEX.db     a damaged backend that the leader's database snapshot has replaced
//! ```
//!
//! The plan is the commit point. Before it is written, the member's files are untouched. After
//! that, every start finishes the replacement before it looks at any other file. No replacement
//! overwrites an earlier `damaged/N`. Only an undo empties one, by putting its files back in use.

use super::restart::{Restart, RestartCause};
use crate::format::{self, Stored};
use crate::{Fatal, Layout, Provenance};
use api::{ClusterId, Identity, LogIndex, LogPosition};
use disk::{File, LockKind, OpenOptions, SharedDisk};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// Number of bytes that are copied at a time.
const COPY_BYTES: u64 = 1 << 20;
/// Name of the finished plan in `damaged/N`.
const FINISHED_PLAN: &str = "plan.json";

/// Which of a member's files are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Scope {
    /// The WAL, the `.snap` files and the provenance. The backend stays.
    Wal,
    /// All of them. The old files then form a complete data directory.
    All,
}

/// The contents of `repair.plan`. See [`mod@format`] for how they may change.
#[derive(Debug, Serialize, Deserialize)]
struct Plan {
    reason: String,
    scope: Scope,
    /// The number of the directory that receives the old files.
    number: u64,
    /// The number of the directory that has the new files, or `None` for the staging directory.
    restores: Option<u64>,
    /// Whether the old files have been moved, so that any files in their place are new ones.
    is_vacated: bool,
    /// The member's vote floor after the replacement. See [`KeptFiles::vote_floor`].
    vote_floor: Option<(Identity, LogPosition)>,
    recovery: Option<RecoveryPoint>,
    /// Whether the member uses `--wal-dir`.
    has_wal_dir: bool,
}

impl Plan {
    fn new(reason: String, scope: Scope) -> Plan {
        Plan {
            reason,
            scope,
            number: 0,
            restores: None,
            is_vacated: false,
            vote_floor: None,
            recovery: None,
            has_wal_dir: false,
        }
    }
}

/// The state from which an operator has started a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// The ID of the new cluster.
    pub cluster_id: ClusterId,
    /// The last entry of the old cluster that the new one has.
    pub last: LogPosition,
}

/// The files that one repair has taken out of use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptFiles {
    pub number: u64,
    /// The directory, which has the layout of a data directory.
    pub dir: PathBuf,
    /// Why the files were replaced, or an empty string if that is not recorded.
    pub reason: String,
    /// Whether they include a backend. If not, it was missing, or the repair replaced only the WAL.
    pub has_backend: bool,
    /// Whether they were taken out of use by an undo, and not because they were bad.
    pub is_from_undo: bool,
    /// The member that the repair has kept in the cluster, and its vote floor. This second copy
    /// keeps the floor in force if the provenance is lost.
    pub vote_floor: Option<(Identity, LogPosition)>,
    /// Set if a new cluster was started from these files.
    pub recovery: Option<RecoveryPoint>,
}

/// Returns the files that earlier repairs have kept, oldest first.
///
/// # Errors
/// The disk failed, or a newer release has made one of the repairs.
pub fn kept_files(disk: &SharedDisk, layout: &Layout) -> Result<Vec<KeptFiles>, Fatal> {
    let parent = layout.damaged();
    let failed = |e: io::Error| Fatal::reading(&parent, &e);

    let mut all = Vec::new();
    for name in list(disk, &parent).map_err(failed)? {
        let Ok(number) = name.parse() else { continue };
        let kept = layout.kept(number);

        // A newer plan may hold a vote floor, which must not be overlooked after a rollback.
        let plan: Option<Plan> =
            match format::read(disk, &kept.data.join(FINISHED_PLAN), format::parse) {
                Ok(Stored::Intact(plan)) => Some(plan),
                Err(newer @ Fatal::Config(_)) => return Err(newer),
                _ => None,
            };

        all.push(KeptFiles {
            number,
            has_backend: disk.exists(&kept.db).map_err(failed)?,
            is_from_undo: plan.as_ref().is_some_and(|plan| plan.restores.is_some()),
            vote_floor: plan.as_ref().and_then(|plan| plan.vote_floor),
            recovery: plan.as_ref().and_then(|plan| plan.recovery),
            reason: plan.map(|plan| plan.reason).unwrap_or_default(),
            dir: kept.data,
        });
    }

    all.sort_by_key(|kept| kept.number);
    Ok(all)
}

/// Puts the files that a repair has `kept` back in use, and keeps the current ones in their turn.
/// Returns the directory of those. The member must be stopped.
///
/// # Errors
/// The repair replaced only the WAL, or the disk failed.
pub fn undo(disk: &SharedDisk, layout: &Layout, kept: &KeptFiles) -> Result<PathBuf, Fatal> {
    if !kept.has_backend {
        return Err(Fatal::Config(format!(
            "{} has no database to put back, because that repair replaced only the WAL or a \
             missing database",
            kept.dir.display()
        )));
    }

    if !kept.is_from_undo {
        let reason = format!("an operator has undone repair {}", kept.number);
        let applied = store::read_consistent_index(disk.clone(), &layout.kept(kept.number).db);
        let applied = applied.unwrap_or_default();
        let marker = Restart { reason, cause: RestartCause::Undone, applied, ..Restart::default() };
        marker.save(disk, &layout.kept(kept.number))?;
    }

    let reason = format!("an operator has restored the files in {}", kept.dir.display());
    run(disk, layout, Plan { restores: Some(kept.number), ..Plan::new(reason, Scope::All) })
}

/// Keeps a copy of the backend, which has applied the entries up to `index`, and returns its path.
/// An earlier copy at the same index is kept instead. Nothing may be writing to the backend.
///
/// # Errors
/// The disk failed or is full. No part of the copy remains.
pub(crate) fn keep_backend(
    disk: &SharedDisk,
    layout: &Layout,
    index: LogIndex,
) -> io::Result<PathBuf> {
    let dir = layout.damaged();
    let path = dir.join(format!("{index:016x}.db"));
    if disk.exists(&path)? {
        return Ok(path);
    }

    disk.create_dir_all(&dir, 0o700)?;
    let partial = dir.join("db.partial");
    if let Err(e) = copy_file(disk, &layout.db, &partial) {
        let _ = disk.remove_file(&partial);
        return Err(e);
    }

    disk.rename(&partial, &path)?;
    disk.sync_dir(&dir)?;
    disk.sync_dir(&layout.member)?;
    Ok(path)
}

/// Creates an empty staging directory, and returns its layout. There must be no plan.
///
/// # Errors
/// The disk failed.
pub fn begin(disk: &SharedDisk, layout: &Layout) -> Result<Layout, Fatal> {
    discard_staging(disk, layout)?;

    let staging = layout.staging();
    disk.create_dir_all(&staging.snap, 0o700).map_err(|e| Fatal::writing(&staging.snap, &e))?;
    Ok(staging)
}

/// Removes what an unfinished repair has left in the staging directory. There must be no plan.
///
/// # Errors
/// The disk failed.
pub fn discard_staging(disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
    let dir = layout.staging().data;
    remove_dir(disk, &dir).map_err(|e| Fatal::writing(&dir, &e))
}

/// Replaces the files in `scope` with those in the staging directory, which must be durable.
/// Returns the directory that has the old ones.
pub(super) fn commit(
    disk: &SharedDisk,
    layout: &Layout,
    reason: String,
    scope: Scope,
) -> Result<PathBuf, Fatal> {
    let staged = Provenance::load(disk, &layout.staging())?;
    let vote_floor = staged.map(|staged| (staged.identity, staged.floor.lost()));
    run(disk, layout, Plan { vote_floor, ..Plan::new(reason, scope) })
}

/// Replaces all files with those in the staging directory, which must be durable and hold the new
/// cluster of `point`. Returns the directory that has the old ones.
///
/// # Errors
/// The disk failed. The next start finishes the replacement.
pub fn commit_recovery(
    disk: &SharedDisk,
    layout: &Layout,
    reason: String,
    point: RecoveryPoint,
) -> Result<PathBuf, Fatal> {
    run(disk, layout, Plan { recovery: Some(point), ..Plan::new(reason, Scope::All) })
}

/// What [`resume`] has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resumed {
    Nothing,
    /// A repair, or the undoing of one.
    Repair,
    Recovery,
}

/// Finishes a replacement that a crash has interrupted. Call it before reading the data directory.
///
/// # Errors
/// The plan is damaged, has a newer format or does not fit `layout`, another process is carrying it
/// out, or the disk failed.
pub fn resume(disk: &SharedDisk, layout: &Layout) -> Result<Resumed, Fatal> {
    let path = layout.repair_plan();
    match disk.exists(&path) {
        Ok(true) => {}
        Err(e) if disk::is_device_error(&e) => return Err(Fatal::reading(&path, &e)),
        // An unusable data directory is reported when the member prepares it.
        Ok(false) | Err(_) => return Ok(Resumed::Nothing),
    }

    let is_denied = |e: io::Error| e.kind() == io::ErrorKind::PermissionDenied;
    if disk.open(&path, OpenOptions::read()).is_err_and(is_denied) {
        return Err(Fatal::Config(format!(
            "a repair was interrupted, and its plan {} belongs to another user; run that user's \
             etcdutl command again",
            path.display()
        )));
    }

    let _lock = lock(disk, layout)?;
    let plan: Plan = match format::read(disk, &path, format::parse)? {
        Stored::Intact(plan) => plan,
        // Another process has finished it meanwhile.
        Stored::Missing => return Ok(Resumed::Nothing),
        Stored::Damaged => {
            return Err(Fatal::Corrupt(format!(
                "a repair was interrupted, and its plan {} is damaged; move the data directory away, \
             and replace this member",
                path.display()
            )));
        }
    };
    if plan.has_wal_dir != has_wal_dir(layout) {
        return Err(Fatal::Config(format!(
            "a repair of {} was interrupted; to finish it, give the same WAL directory as then",
            layout.data.display()
        )));
    }

    tracing::warn!(reason = plan.reason, "finishing an interrupted repair");
    let resumed = if plan.recovery.is_some() { Resumed::Recovery } else { Resumed::Repair };
    execute(disk, layout, plan).map_err(|e| Fatal::writing(&layout.member, &e))?;
    Ok(resumed)
}

fn has_wal_dir(layout: &Layout) -> bool {
    layout.wal != layout.member.join("wal")
}

/// Keeps other processes from moving the files. The locks of the backend and the WAL move with
/// them.
fn lock(disk: &SharedDisk, layout: &Layout) -> Result<Box<dyn File>, Fatal> {
    let path = layout.repair_lock();
    let failed = |e: io::Error| Fatal::writing(&path, &e);
    let file = disk.open(&path, OpenOptions::create()).map_err(failed)?;

    if !file.try_lock(LockKind::FlockExclusive).map_err(failed)? {
        return Err(Fatal::Config(format!(
            "another process is replacing the files in {}; wait for it, and try again",
            layout.data.display()
        )));
    }
    Ok(file)
}

/// Gives `plan` the next free number, and carries it out.
fn run(disk: &SharedDisk, layout: &Layout, mut plan: Plan) -> Result<PathBuf, Fatal> {
    let _lock = lock(disk, layout)?;

    plan.has_wal_dir = has_wal_dir(layout);
    let number = kept_files(disk, layout)?.last().map_or(1, |kept| kept.number.saturating_add(1));
    plan.number = number;

    let failed = |e: io::Error| Fatal::writing(&layout.member, &e);
    write_plan(disk, layout, &plan).map_err(failed)?;
    execute(disk, layout, plan).map_err(failed)?;
    Ok(layout.kept(number).data)
}

/// Carries out the rest of `plan`. Each step can be repeated.
fn execute(disk: &SharedDisk, layout: &Layout, mut plan: Plan) -> io::Result<()> {
    let kept = layout.kept(plan.number);
    if !plan.is_vacated {
        move_files(disk, layout, &kept, plan.scope)?;
        if failpoint::mutant!("repairDiscardsOldFiles") {
            remove_dir(disk, &kept.member)?;
        }
        plan.is_vacated = true;
        write_plan(disk, layout, &plan)?;
    }

    let source = plan.restores.map_or_else(|| layout.staging(), |number| layout.kept(number));
    move_files(disk, &source, layout, plan.scope)?;
    remove_dir(disk, &source.data)?;

    disk.create_dir_all(&kept.data, 0o700)?;
    disk.rename(&layout.repair_plan(), &kept.data.join(FINISHED_PLAN))?;
    disk.sync_dir(&kept.data)?;
    disk.sync_dir(&layout.member)
}

/// Durably moves the files in `scope` that exist in `from` to the same place in `to`.
fn move_files(disk: &SharedDisk, from: &Layout, to: &Layout, scope: Scope) -> io::Result<()> {
    let mut moves = vec![(from.provenance(), to.provenance())];
    if scope == Scope::All {
        moves.push((from.quarantine(), to.quarantine()));
        moves.push((from.checksums(), to.checksums()));
        moves.push((from.checkpoint(), to.checkpoint()));
    }

    for (source, target) in [(&from.snap, &to.snap), (&from.wal, &to.wal)] {
        disk.create_dir_all(target, 0o700)?;
        for name in list(disk, source)? {
            moves.push((source.join(&name), target.join(&name)));
        }
    }

    for (source, target) in moves {
        let is_file = disk.exists(&source)? && !disk.metadata(&source)?.is_dir;
        if is_file && (scope == Scope::All || source != from.db) {
            move_file(disk, &source, &target)?;
        }
    }

    for dir in [&to.wal, &to.snap, &to.member, &from.wal, &from.snap, &from.member] {
        if disk.exists(dir)? {
            disk.sync_dir(dir)?;
        }
    }
    Ok(())
}

fn move_file(disk: &SharedDisk, from: &Path, to: &Path) -> io::Result<()> {
    match disk.rename(from, to) {
        Err(e) if e.kind() == io::ErrorKind::CrossesDevices => {}
        renamed => return renamed,
    }

    copy_file(disk, from, to)?;
    disk.sync_dir(disk::parent_dir(to))?;
    disk.remove_file(from)
}

/// Copies a file and syncs the copy, with zeros in place of unreadable sectors.
fn copy_file(disk: &SharedDisk, from: &Path, to: &Path) -> io::Result<()> {
    let source = disk.open(from, OpenOptions::read())?;
    let target = disk.open(to, OpenOptions::create())?;
    let len = source.len()?;

    for offset in (0..len).step_by(COPY_BYTES as usize) {
        let mut chunk = vec![0; COPY_BYTES.min(len - offset) as usize];
        disk::read_around_errors(source.as_ref(), &mut chunk, offset)?;
        target.write_at(&chunk, offset)?;
    }

    target.sync_all()
}

/// Returns the names in `dir`, which need not exist.
fn list(disk: &SharedDisk, dir: &Path) -> io::Result<Vec<String>> {
    if disk.exists(dir)? { disk.read_dir(dir) } else { Ok(Vec::new()) }
}

/// Durably removes `dir` with its contents, if it exists.
fn remove_dir(disk: &SharedDisk, dir: &Path) -> io::Result<()> {
    if disk.exists(dir)? {
        disk.remove_dir_all(dir)?;
        disk.sync_dir(disk::parent_dir(dir))?;
    }
    Ok(())
}

fn write_plan(disk: &SharedDisk, layout: &Layout, plan: &Plan) -> io::Result<()> {
    disk.write_atomically(&layout.repair_plan(), &format::encode(plan))
}
