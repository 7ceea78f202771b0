//! Answers why the member has stopped, and what its next start must do about it.
//!
//! The file `member/quarantine` carries the answer across the restart. If the start fails,
//! [`Repair`](super::Repair) replaces the files that the cause calls for.

use crate::format::{self, Stored};
use crate::{Divergence, Fatal, Layout, Provenance};
use api::{LogIndex, LogPosition};
use disk::SharedDisk;
use serde::{Deserialize, Serialize};

/// A doubt about the data, which keeps the member in quarantine until a start has settled it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Restart {
    /// The error that stopped the member.
    pub reason: String,
    pub cause: RestartCause,
    /// The last entry that the member had applied, or 0 if that is unknown.
    pub applied: LogIndex,
    /// The last entry that its backend had. Release 0.1.0 recorded neither this nor the digest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flushed: Option<LogIndex>,
    /// The state digest at `applied`, if the member has diverged and was not compacting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
}

/// What may be wrong with a quarantined member's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartCause {
    /// A read of the backend failed. The quarantine ends when all pages prove to be intact.
    /// Otherwise a repair replaces the backend with a peer's.
    #[default]
    Damaged,
    /// The state differs from the majority's. The quarantine ends when the files hold other data.
    /// A repair replaces the backend with that of a witness.
    Diverged(Divergence),
    /// The log lacks entries that this member has acknowledged, up to this position at most.
    /// The member starts, as Go etcd does, but with a vote floor.
    Stale(LogPosition),
    /// Like `Stale`, but autopilot first tries to replace the backend with a peer's.
    #[serde(alias = "rejoining")]
    Resyncing(LogPosition),
    /// An operator has put these files back with `etcdutl undo-repair`. They are out of date, so
    /// they may only start a new cluster.
    Undone,
}

impl Restart {
    /// Returns the index whose state digest [`Restart::describes`] needs, if any.
    pub fn digest_index(&self) -> Option<LogIndex> {
        let RestartCause::Diverged(majority) = &self.cause else { return None };
        Some(if self.digest.is_some() { self.applied } else { majority.index })
    }

    /// Returns whether the doubt is about a backend at `applied` and a log that ends at `last`.
    /// `digest` is what they yield at [`Restart::digest_index`], if they can be replayed to there.
    pub fn describes(&self, applied: LogIndex, last: LogIndex, digest: Option<u64>) -> bool {
        // A flush that was running may have advanced the backend, but nothing takes it back.
        let first = self.flushed.unwrap_or_default().max(LogIndex(1));
        let has_same_indexes = self.applied == LogIndex(0)
            || ((first..=self.applied).contains(&applied) && last >= self.applied);

        match (&self.cause, digest, self.digest) {
            (RestartCause::Diverged(_), ..) if failpoint::mutant!("quarantineIgnored") => false,
            (RestartCause::Diverged(_), Some(digest), Some(wrong)) => digest == wrong,
            (RestartCause::Diverged(majority), Some(digest), None) => digest != majority.digest,
            (RestartCause::Diverged(_) | RestartCause::Undone, ..) => has_same_indexes,

            // Whatever its files, the member has once acknowledged the entries.
            (RestartCause::Stale(_) | RestartCause::Resyncing(_) | RestartCause::Damaged, ..) => {
                true
            }
        }
    }

    /// Adds to `provenance` what the member must remember once it starts in spite of this doubt.
    pub fn hand_over(&self, provenance: &mut Provenance) {
        match self.cause {
            RestartCause::Stale(floor) | RestartCause::Resyncing(floor) => {
                provenance.floor.raise(floor);
            }
            RestartCause::Undone => provenance.is_forced = false,
            RestartCause::Damaged | RestartCause::Diverged(_) => {}
        }
    }

    /// Reads the marker file in `layout`. Returns `None` if there is none.
    ///
    /// # Errors
    /// The disk failed, or the file has a newer format.
    pub fn load(disk: &SharedDisk, layout: &Layout) -> Result<Option<Restart>, Fatal> {
        Ok(match format::read(disk, &layout.quarantine(), format::parse)? {
            Stored::Intact(restart) => Some(restart),
            Stored::Missing => None,
            // Peers find a divergent or outdated member again, so it is enough to check the files.
            Stored::Damaged => {
                Some(Restart { reason: "unknown reason".into(), ..Restart::default() })
            }
        })
    }

    /// Durably creates or replaces the marker file.
    pub(crate) fn save(&self, disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        format::write(disk, &layout.quarantine(), self)
    }

    /// Durably removes the marker file, if there is one.
    ///
    /// # Errors
    /// The disk failed.
    pub fn remove(disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        format::remove(disk, &layout.quarantine())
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

    let mut marker =
        Restart { reason: reason.clone(), cause, applied: applied.index(), ..Restart::default() };
    if let Fatal::Diverged(..) = error {
        marker.flushed = Some(LogIndex(applied.db_snapshot_point().position));
        marker.digest = applied.digests().remove(&applied.index());
    }

    marker.save(disk, layout)?;
    Ok(can_repair)
}
