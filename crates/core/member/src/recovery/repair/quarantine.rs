//! The marker file `member/quarantine`, which carries a doubt about the data across a restart.

use crate::{Fatal, Layout};
use api::{LogIndex, LogPosition, MemberId};
use disk::SharedDisk;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;

/// Maximum size of the marker file that is read, in bytes.
const MARKER_BYTES_MAX: u64 = 64 << 10;

/// The contents of the marker file, which is JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantine {
    /// The error that stopped the member.
    pub reason: String,
    pub cause: QuarantineCause,
}

/// What may be wrong with a quarantined member's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuarantineCause {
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

/// The evidence that a member's state differs from the majority's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    pub index: LogIndex,
    /// The majority's state digest at `index`.
    pub digest: u64,
    /// The voters that had this digest, each of them independently.
    pub witnesses: BTreeSet<MemberId>,
}

impl Quarantine {
    /// Reads the marker file in `layout`. Returns `None` if there is none.
    ///
    /// # Errors
    /// The disk failed.
    pub fn load(disk: &SharedDisk, layout: &Layout) -> Result<Option<Quarantine>, Fatal> {
        let path = layout.quarantine();
        let bytes = match disk.read(&path, MARKER_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => Vec::new(),
            Err(e) => return Err(Fatal::reading(&path, &e)),
        };

        // Peers find a divergent or outdated member again, so it is enough to check the files.
        let invalid =
            || Quarantine { reason: "unknown reason".into(), cause: QuarantineCause::Damaged };
        Ok(Some(serde_json::from_slice(&bytes).unwrap_or_else(|_| invalid())))
    }

    /// Durably creates or replaces the marker file.
    pub(crate) fn save(&self, disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        let path = layout.quarantine();
        let json = serde_json::to_vec_pretty(self).expect("the marker has no maps");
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
            QuarantineCause::Damaged => Fatal::Damaged(text),
            QuarantineCause::Diverged(divergence) => Fatal::Diverged(text, Box::new(divergence)),
            QuarantineCause::Stale(floor) => Fatal::Stale(text, floor),
            QuarantineCause::Undone => Fatal::Config(format!(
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
            (reason, QuarantineCause::Diverged(*divergence.clone()))
        }
        Fatal::Stale(reason, floor) => (reason, QuarantineCause::Stale(*floor)),
        Fatal::Damaged(reason) | Fatal::Unreadable(reason) if can_repair => {
            (reason, QuarantineCause::Damaged)
        }
        _ => return Ok(false),
    };

    Quarantine { reason: reason.clone(), cause }.save(disk, layout)?;
    Ok(can_repair)
}
