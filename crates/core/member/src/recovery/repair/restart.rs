//! Answers why the member has stopped, and what its next start must do about it.
//!
//! The file `member/quarantine` carries the answer across the restart. If the start fails,
//! [`Repair`](super::Repair) replaces the files that the cause calls for.

use crate::format::{self, FormatError};
use crate::{Divergence, Fatal, Fit, Layout, Provenance};
use api::{LogIndex, LogPosition};
use disk::SharedDisk;
use std::io;

/// Maximum size of the marker file that is read, in bytes.
const MARKER_BYTES_MAX: u64 = 64 << 10;

/// A doubt about the data, which keeps the member in quarantine until a start has settled it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Restart {
    /// The error that stopped the member.
    pub reason: String,
    pub cause: RestartCause,
    /// The last entry that the member had applied, or 0 if that is unknown.
    pub applied: LogIndex,
}

/// The circumstances of a start that finds a [`Restart`].
#[derive(Clone, Copy, Debug)]
pub struct Start {
    pub fit: Fit,
    /// The index of the last entry in the WAL.
    pub last: LogIndex,
    /// The backend's consistent index, which is 0 if the backend was missing.
    pub applied: LogIndex,
    /// Whether `--force-new-cluster` is set.
    pub is_forced: bool,
    pub has_autopilot: bool,
}

/// What a start must do about a [`Restart`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Run, if all pages of the backend are intact.
    Run,
    /// Replay the WAL without changing the backend, and run only if that yields the majority's
    /// state.
    Compare(Divergence),
    /// Fail, so that a repair or an operator replaces the files.
    Refuse,
}

/// What may be wrong with a quarantined member's data.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RestartCause {
    /// A read of the backend failed. The quarantine ends when all pages prove to be intact.
    /// Otherwise a repair replaces the backend with a peer's.
    Damaged,
    /// The state differs from the majority's. The quarantine ends when a start from the files
    /// yields the majority's state. A repair replaces the backend with that of a witness.
    Diverged(Divergence),
    /// The log lacks entries that this member has acknowledged, up to this position at most.
    /// The member starts, as Go etcd does, but with a vote floor.
    Stale(LogPosition),
    /// Like `Stale`, but autopilot first tries to replace the backend with a peer's.
    Resyncing(LogPosition),
    /// An operator has put these files back with `etcdutl undo-repair`. They are out of date, so
    /// they may only start a new cluster.
    Undone,
}

impl Restart {
    /// Returns a doubt about data whose applied index is unknown.
    pub fn new(reason: String, cause: RestartCause) -> Restart {
        Restart { reason, cause, applied: LogIndex(0) }
    }

    /// Decides whether the member may `start`, and adds to `provenance` what it must then remember.
    pub fn admit(&self, start: Start, provenance: &mut Provenance) -> Admission {
        if start.fit == Fit::Other {
            return Admission::Run;
        }

        // The files in doubt had a backend at or before `applied`, and a log that reached it.
        let is_backend_replaced = !(LogIndex(1)..=self.applied).contains(&start.applied);
        let is_replaced =
            self.applied > LogIndex(0) && (is_backend_replaced || start.last < self.applied);

        match &self.cause {
            RestartCause::Damaged => Admission::Run,

            // Other data cannot be replayed to the recorded index, so the witnesses decide again.
            RestartCause::Diverged(majority) if is_replaced => {
                for witness in &majority.witnesses {
                    provenance.evidence.dispute(*witness, start.last.min(self.applied));
                }
                Admission::Run
            }
            RestartCause::Diverged(_) if start.is_forced => Admission::Refuse,
            RestartCause::Diverged(majority) => Admission::Compare(majority.clone()),

            RestartCause::Resyncing(_) if start.has_autopilot => Admission::Refuse,
            RestartCause::Resyncing(floor) | RestartCause::Stale(floor) => {
                provenance.floor.raise(*floor);
                Admission::Run
            }

            RestartCause::Undone if start.is_forced => {
                provenance.is_forced = false;
                Admission::Run
            }
            RestartCause::Undone if is_replaced => Admission::Run,
            RestartCause::Undone => Admission::Refuse,
        }
    }

    /// Reads the marker file in `layout`. Returns `None` if there is none.
    ///
    /// # Errors
    /// The disk failed, or the file has a newer format.
    pub fn load(disk: &SharedDisk, layout: &Layout) -> Result<Option<Restart>, Fatal> {
        let path = layout.quarantine();
        let bytes = match disk.read(&path, MARKER_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => Vec::new(),
            Err(e) => return Err(Fatal::reading(&path, &e)),
        };

        match format::decode_restart(&bytes) {
            Ok(restart) => Ok(Some(restart)),
            Err(FormatError::Newer(version)) => Err(format::newer_file(&path, version)),
            // Peers find a divergent or outdated member again, so it is enough to check the files.
            Err(FormatError::Damaged) => {
                Ok(Some(Restart::new("unknown reason".into(), RestartCause::Damaged)))
            }
        }
    }

    /// Durably creates or replaces the marker file.
    pub(crate) fn save(&self, disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        let path = layout.quarantine();
        let json = format::encode_restart(self);
        disk.write_atomically(&path, &json).map_err(|e| Fatal::writing(&path, &e))
    }

    /// Durably removes the marker file, if there is one.
    ///
    /// # Errors
    /// The disk failed.
    pub fn remove(disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        let path = layout.quarantine();
        let result = match disk.remove_file(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| disk.sync_dir(&layout.member)),
        };
        result.map_err(|e| Fatal::writing(&path, &e))
    }

    /// Returns the error that keeps the member from starting while the quarantine lasts.
    pub(crate) fn into_error(self, layout: &Layout) -> Fatal {
        let text = format!(
            "this member is quarantined by the file {} ({})",
            layout.quarantine().display(),
            self.reason
        );

        match self.cause {
            RestartCause::Damaged => Fatal::Damaged(text),
            RestartCause::Diverged(divergence) => Fatal::Diverged(text, Box::new(divergence)),
            RestartCause::Stale(floor) | RestartCause::Resyncing(floor) => {
                Fatal::Stale(text, floor)
            }
            RestartCause::Undone => Fatal::Config(format!(
                "{text}. To make this data the cluster's, run etcdutl recover or start with \
                 --force-new-cluster. To return to the repaired data, run etcdutl undo-repair again"
            )),
        }
    }
}

/// Records why `error` has stopped a running member, if the next start needs to know. `applied` is
/// its last state. Returns whether the member should restart at once, so that `autopilot` can check
/// and repair its data.
///
/// Without a way to repair it, a damaged member is not quarantined. It never serves a damaged page,
/// and its other data may be the only copy.
///
/// # Errors
/// The marker file cannot be written.
pub fn quarantine(
    disk: &SharedDisk,
    layout: &Layout,
    error: &Fatal,
    applied: &store::Applied,
    autopilot: bool,
) -> Result<bool, Fatal> {
    let can_repair = autopilot && applied.members().len() > 1;
    let (reason, cause) = match error {
        Fatal::Diverged(reason, divergence) => {
            (reason, RestartCause::Diverged(*divergence.clone()))
        }
        Fatal::Stale(reason, floor) if can_repair => (reason, RestartCause::Resyncing(*floor)),
        Fatal::Stale(reason, floor) => (reason, RestartCause::Stale(*floor)),
        Fatal::Damaged(reason) | Fatal::Unreadable(reason) if can_repair => {
            (reason, RestartCause::Damaged)
        }
        _ => return Ok(false),
    };

    Restart { reason: reason.clone(), cause, applied: applied.index() }.save(disk, layout)?;
    Ok(can_repair)
}
