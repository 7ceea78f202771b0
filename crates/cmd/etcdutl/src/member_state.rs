//! Reads a stopped member's identity, raft log and applied index from its data directory.
//!
//! The files must pass the checks of [`boot`], but are neither repaired nor modified.

use crate::{file, status};
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState};
use api::{ClusterId, LogIndex, LogPosition, MemberId, Revision, Term};
use bolt::{Db, View};
use cli::Exit;
use disk::{RealDisk, SharedDisk};
use member::repair::{Restart, RestartCause};
use member::{DataFiles, Fatal, Layout, Provenance, boot};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::Duration;
use store::Member;
use wal::{Replay, TornRecord, Wal, WalSnapshot};

/// Hint for a WAL that is not in the default location.
const MISSING_WAL_HINT: &str =
    "if this member uses --wal-dir, pass that directory too (see --help)";

/// The on-disk state of a stopped member. Holds the database lock until dropped.
pub struct MemberState {
    pub dir: PathBuf,
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    /// What the member knew about the origin of its data.
    pub provenance: Provenance,
    /// Whether the member is known to have lost entries that it may have acknowledged.
    pub has_lost_entries: bool,
    pub hard_state: HardState,
    /// Term and index of the newest raft snapshot recorded in the WAL.
    pub snapshot: (Term, LogIndex),
    /// The WAL's entries after its newest raft snapshot (`snapshot`).
    pub entries: Vec<Entry>,
    /// The position at which the WAL becomes unreadable, if committed entries follow it. The cause
    /// is corruption, or a torn write of entries that other members have.
    pub damage: Option<TornRecord>,
    /// The consistent index: the last entry applied to the database.
    pub applied: LogIndex,
    pub revision: Revision,
    /// The membership after all entries in the WAL, including uncommitted ones.
    pub members: BTreeMap<MemberId, Member>,
    pub db: Db,
}

impl MemberState {
    /// Reads the files of a data directory.
    ///
    /// # Errors
    /// Fails, with a hint, if the files are in use, corrupted or inconsistent with each other.
    pub fn load(
        dir: &Path,
        wal_dir: Option<&Path>,
        lock_timeout: Duration,
    ) -> Result<MemberState, Exit> {
        let layout = Layout::new(dir, wal_dir);
        file::must_exist(&layout.db)?;

        let disk = RealDisk::shared();
        let quarantine = load_quarantine(&disk, &layout)?;

        let db = file::open(&layout.db, true, lock_timeout)?;
        let mut newest = status::Newest::default();
        db.check_with(&mut |bucket, key, value| _ = newest.visit(bucket, key, value))
            .map_err(file::db_error_at(&layout.db))?;

        // Read the WAL from its newest raft snapshot on.
        let snapshot = boot::newest_snapshot(&disk, &layout).map_err(boot_error)?;
        let (log, torn) = Wal::inspect(&disk, &layout.wal, &snapshot).map_err(boot_error)?;
        let last_position = log.last_position(&snapshot);
        let identity = boot::identity(&log.metadata).map_err(boot_error)?;

        // Read how far the database has applied it.
        let view = db.view();
        let applied =
            store::offline::consistent_index(&view).map_err(file::db_error_at(&layout.db))?;
        let revision = newest.revision()?;

        // The database has the membership as of the applied index, and the WAL has later changes.
        let mut members = members(&view)?;
        for entry in log.entries.iter().filter(|entry| entry.index > applied) {
            apply_conf_change(&mut members, entry)?;
        }

        let data = DataFiles::new(identity, &snapshot, &log, applied);
        let stored = Provenance::load(&disk, &layout).map_err(Exit::error)?;
        let (provenance, _) = data.reconcile_stored(stored, &disk, &layout).map_err(Exit::error)?;

        // The WAL, the provenance and the quarantine marker can each show that entries were lost.
        let has_lost_records =
            Wal::has_lost_records(&disk, &layout.wal, &snapshot).map_err(boot_error)?;
        let has_lost_entries = has_lost_records
            || last_position < provenance.floor.position()
            || quarantine.is_some_and(|marker| marker.cause != RestartCause::Damaged);

        // A torn WAL record counts as damage only if committed entries are missing after it. The
        // applied index is a lower bound on the commit index, because only committed entries are
        // applied.
        let damage = torn
            .map(|torn| TornRecord { commit: torn.commit.max(applied), ..torn })
            .filter(|torn| torn.commit > last_position.index);
        check_indexes(&layout, &snapshot, applied, &log, damage.as_ref())?;

        Ok(MemberState {
            dir: dir.to_path_buf(),
            member_id: identity.member_id,
            cluster_id: identity.cluster_id,
            provenance,
            has_lost_entries,
            hard_state: log.hard_state,
            snapshot: (snapshot.term, snapshot.index),
            entries: log.entries,
            damage,
            applied,
            revision: Revision(revision),
            members,
            db,
        })
    }

    /// Returns the term and index of the last entry. Of two members, the one with the higher value
    /// has the more up-to-date log.
    pub fn last(&self) -> (Term, LogIndex) {
        self.entries.last().map_or(self.snapshot, |entry| (entry.term, entry.index))
    }

    /// Returns the term and index of the last applied non-empty entry. Empty entries are skipped,
    /// because each new leader appends one that members stopped earlier do not have.
    pub fn last_change(&self) -> (Term, LogIndex) {
        let mut changes = self
            .entries
            .iter()
            .rev()
            .filter(|entry| entry.index <= self.applied && !entry.data.is_empty());
        changes.next().map_or(self.snapshot, |entry| (entry.term, entry.index))
    }

    /// Returns whether this member and `other` are known to have different histories.
    pub fn is_foreign_to(&self, other: &MemberState) -> bool {
        let committed = |state: &MemberState| LogPosition {
            term: state.term_at(state.applied).unwrap_or_default(),
            index: state.applied,
        };

        let history = &self.provenance.history;
        history.compare(committed(self), &other.provenance.history, committed(other)).is_different()
    }

    /// Returns the term of the entry at `index`, if the WAL still has it.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        let offset = index.offset_from(self.entries.first()?.index)?;
        let entry = self.entries.get(usize::try_from(offset).ok()?)?;
        Some(entry.term)
    }

    /// Returns the member's v2 keys, users and roles.
    ///
    /// # Errors
    /// The newest `.snap` file cannot be read.
    pub fn v2_data(&self) -> Result<store::V2Data, member::v2::FindError> {
        member::v2::find(
            &RealDisk::shared(),
            &Layout::new(&self.dir, None),
            self.snapshot,
            &self.entries,
        )
    }

    /// Returns the IDs of the voting members.
    pub fn voters(&self) -> Vec<MemberId> {
        self.members.values().filter(|member| !member.is_learner).map(|member| member.id).collect()
    }

    /// Returns the member's name, or an empty string if it has not published one.
    pub fn name(&self) -> &str {
        self.members.get(&self.member_id).map_or("", |member| member.name.as_str())
    }
}

/// Converts an error of the server's checks, without the remedy that needs a running cluster.
fn boot_error(error: impl Into<Fatal>) -> Exit {
    match error.into() {
        Fatal::Wal(e) => Exit::error(file::wal_error_text(e, MISSING_WAL_HINT)),
        other => Exit::error(other.cause()),
    }
}

/// Runs [`boot::check_indexes`], and names the cause of a failure if it is known.
fn check_indexes(
    layout: &Layout,
    snapshot: &WalSnapshot,
    applied: LogIndex,
    log: &Replay,
    damage: Option<&TornRecord>,
) -> Result<(), Exit> {
    let Err(error) = boot::check_indexes(layout, snapshot, applied, log) else { return Ok(()) };

    let disk = RealDisk::shared();
    if boot::is_install_pending(&disk, layout, snapshot, applied).map_err(boot_error)? {
        return Err(Exit::error(
            "the member stopped while installing a snapshot from the leader; start it once, or use \
             another member's directory",
        ));
    }

    let mut text = error.cause();
    if let Some(TornRecord { path, offset, .. }) = damage {
        text = format!("{} is damaged at offset {offset}; {text}", path.display());
    }
    Err(Exit::error(format!("{text}. Use another member's directory, or restore a snapshot")))
}

fn members(view: &View) -> Result<BTreeMap<MemberId, Member>, Exit> {
    let failed = file::db_error_at(view.path());
    let mut members = BTreeMap::new();
    for pair in view.range(b"members", Bound::Unbounded, Bound::Unbounded).map_err(failed)? {
        let (_, json) = pair.map_err(failed)?;
        let member = parse_member(&json).map_err(Exit::error)?;
        members.insert(member.id, member);
    }
    Ok(members)
}

/// Parses a member from a record of the `members` bucket or the context of a conf change.
///
/// # Errors
/// Fails if `json` is not a valid member.
pub fn parse_member(json: &[u8]) -> Result<Member, String> {
    serde_json::from_slice(json).map_err(|e| format!("failed to decode a member record: {e}"))
}

/// Loads the member's quarantine marker, if it has one. Fails if it marks the data as wrong. The
/// checks in [`MemberState::load`] settle any other doubt about the files.
fn load_quarantine(disk: &SharedDisk, layout: &Layout) -> Result<Option<Restart>, Exit> {
    let quarantine = Restart::load(disk, layout).map_err(|e| Exit::error(e.to_string()))?;
    if let Some(Restart { cause: RestartCause::Diverged(_), .. }) = quarantine {
        return Err(Exit::error(format!(
            "{} marks this member's data as wrong; use another member's directory, or delete that \
             file to use the data anyway",
            layout.quarantine().display()
        )));
    }
    Ok(quarantine)
}

/// Applies `entry` to `members` if it is a conf change.
fn apply_conf_change(members: &mut BTreeMap<MemberId, Member>, entry: &Entry) -> Result<(), Exit> {
    if entry.kind != EntryKind::ConfChange {
        return Ok(());
    }

    let bad = |reason: String| {
        Exit::error(format!("WAL entry {} has an invalid conf change: {reason}", entry.index))
    };
    let change = ConfChange::decode(entry.data.clone()).map_err(|e| bad(e.to_string()))?;

    if change.kind == ConfChangeKind::RemoveNode {
        members.remove(&change.node_id);
        return Ok(());
    }

    let proposed = parse_member(&change.context).map_err(bad)?;
    let member = members
        .entry(change.node_id)
        .or_insert_with(|| Member { id: change.node_id, ..proposed.clone() });
    match change.kind {
        ConfChangeKind::AddNode => member.is_learner = false,
        ConfChangeKind::AddLearnerNode => member.is_learner = true,
        ConfChangeKind::UpdateNode => member.peer_urls = proposed.peer_urls,
        ConfChangeKind::RemoveNode => {}
    }
    Ok(())
}
