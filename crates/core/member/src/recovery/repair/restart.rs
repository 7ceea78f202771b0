//! Answers why the member has stopped, and what its next start must do about it.
//!
//! The file `member/quarantine` carries the answer across the restart. If the start fails,
//! [`Repair`](super::Repair) replaces the files that the cause calls for.

use crate::format::{self, FormatError};
use crate::{Divergence, Fatal, Layout};
use api::LogPosition;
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
}

/// What may be wrong with a quarantined member's data.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RestartCause {
    /// A read of the backend failed. The quarantine ends when all pages prove to be intact.
    Damaged,
    /// The state differs from the majority's. The quarantine ends when a start from the files
    /// yields the majority's state.
    Diverged(Divergence),
    /// The log lacks entries that this member has acknowledged, up to this position at most.
    Stale(LogPosition),
    /// An operator has put these files back with `etcdutl undo-repair`. They are out of date, so
    /// they may only start a new cluster.
    Undone,
}

impl Restart {
    /// Reads the marker file in `layout`. Returns `None` if there is none.
    ///
    /// # Errors
    /// The disk failed.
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
                Ok(Some(Restart { reason: "unknown reason".into(), cause: RestartCause::Damaged }))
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
            RestartCause::Stale(floor) => Fatal::Stale(text, floor),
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
        Fatal::Stale(reason, floor) => (reason, RestartCause::Stale(*floor)),
        Fatal::Damaged(reason) | Fatal::Unreadable(reason) if can_repair => {
            (reason, RestartCause::Damaged)
        }
        _ => return Ok(false),
    };

    Restart { reason: reason.clone(), cause }.save(disk, layout)?;
    Ok(can_repair)
}
