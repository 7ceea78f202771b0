//! Answers why the member has stopped, and what its next start must do about it.
//!
//! The file `member/quarantine` carries the answer across the restart. If the start fails,
//! [`Repair`](super::Repair) replaces the files that the cause calls for.

use crate::format::{self, Stored};
use crate::{DataFiles, Divergence, Fatal, Handling, Layout, Provenance};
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
    /// Returns whether the doubt is about `files`. `digest_at` returns their state digest at an
    /// index, if they can be replayed to there.
    ///
    /// # Errors
    /// `digest_at` has failed.
    pub fn describes(
        &self,
        files: &DataFiles,
        digest_at: impl FnOnce(LogIndex) -> Result<Option<u64>, Fatal>,
    ) -> Result<bool, Fatal> {
        // A flush that was running may have advanced the backend, but nothing takes it back.
        let first = self.flushed.unwrap_or_default().max(LogIndex(1));
        let is_untouched = files.handling == Handling::Untouched;
        let has_same_end = is_untouched || files.end() >= self.applied;
        let has_same_indexes = self.applied == LogIndex(0)
            || ((first..=self.applied).contains(&files.applied) && has_same_end);

        let majority = match &self.cause {
            RestartCause::Diverged(_) if failpoint::mutant!("quarantineIgnored") => {
                return Ok(false);
            }
            RestartCause::Diverged(majority) => majority,
            RestartCause::Undone => return Ok(has_same_indexes),
            // Whatever its files, the member has once acknowledged the entries.
            _ => return Ok(true),
        };

        // Replaced files may have another history, so only the wrong digest convicts them.
        let is_wrong = match self.digest {
            Some(wrong) if !is_untouched || files.applied > majority.index => {
                digest_at(self.applied)?.map(|digest| digest == wrong)
            }
            _ => digest_at(majority.index)?.map(|digest| digest != majority.digest),
        };
        Ok(is_wrong.unwrap_or(has_same_indexes))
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

#[cfg(test)]
mod tests {
    use super::*;
    use api::{Identity, Lineage, Term};

    const RIGHT: u64 = 1;
    const WRONG: u64 = 2;

    /// Returns whether a quarantine with a backend at 90, a majority at 95 and a log until 100
    /// holds for files with these indexes, and this `digest` wherever they can be replayed to.
    fn holds(handling: Handling, applied: u64, last: u64, digest: u64) -> bool {
        let majority = Divergence { index: LogIndex(95), digest: RIGHT, witnesses: [].into() };
        let quarantine = Restart {
            reason: String::new(),
            cause: RestartCause::Diverged(majority),
            applied: LogIndex(100),
            flushed: Some(LogIndex(90)),
            digest: Some(WRONG),
        };
        let files = DataFiles {
            identity: Identity::default(),
            snapshot: LogPosition::default(),
            committed: &[],
            last: LogPosition { term: Term(2), index: LogIndex(last) },
            applied: LogIndex(applied),
            wal_lineage: Lineage::UNKNOWN,
            handling,
        };

        let digest_at = |index: LogIndex| Ok((applied..=last).contains(&index.0).then_some(digest));
        quarantine.describes(&files, digest_at).unwrap()
    }

    #[test]
    fn same_backend_stays_in_quarantine_until_it_proves_right() {
        assert!(holds(Handling::Untouched, 90, 100, WRONG));
        assert!(holds(Handling::Untouched, 90, 92, WRONG), "the WAL has lost its end");
        assert!(holds(Handling::Untouched, 90, 100, 3), "a second error was only in memory");
        assert!(!holds(Handling::Untouched, 90, 100, RIGHT));
    }

    #[test]
    fn replaced_files_stay_in_quarantine_only_with_the_wrong_data() {
        assert!(holds(Handling::PutBack, 50, 100, WRONG));
        assert!(!holds(Handling::PutBack, 50, 100, RIGHT));
        assert!(!holds(Handling::PutBack, 90, 92, RIGHT), "an older copy");
        assert!(!holds(Handling::TakenOver, 93, 200, 3), "another history");
    }
}
