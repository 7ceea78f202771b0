//! The jobs that run on the flush thread, and their results.
//!
//! A job passes through three steps. The member creates a [`FlushJob`] between two apply jobs. The
//! flush thread turns it into a [`FlushDone`], without access to the store. The member then updates
//! the store with the result, again between two apply jobs.

use super::upkeep::{UpkeepResult, UpkeepStep};
use crate::Fatal;
use crate::consensus::install::{Install, Installed};
use crate::integrity::snapshot_check::{SnapshotCheck, SnapshotChecked};
use api::raft::{Snapshot, SnapshotMetadata};
use api::{LogIndex, Revision};
use store::{Store, YieldHook};
use wal::snap::Snapshotter;

/// A job for the flush thread.
#[derive(Debug)]
pub struct FlushJob {
    pub(crate) work: Work,
    /// Old `.snap` files to delete afterward.
    pub(crate) purge: Option<Purge>,
}

/// The kinds of work that the flush thread does.
#[derive(Debug)]
pub(crate) enum Work {
    Flush(Box<Flush>),
    /// Reclaims or scrubs while no flush is due.
    Upkeep(Box<UpkeepStep>),
    /// Compares the leader's database snapshot with the backend.
    Check(Box<SnapshotCheck>),
    /// Replaces the backend with the leader's database snapshot.
    Install(Box<Install>),
}

/// The main purpose of a flush job. Each step of a defragmentation also flushes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    Flush,
    Defragment,
    Install,
}

/// The result of a [`FlushJob`].
#[derive(Debug)]
pub struct FlushDone(pub(crate) Done);

/// The result of each kind of [`Work`].
#[derive(Debug)]
pub(crate) enum Done {
    Flush(Box<Flushed>),
    Upkeep(Box<UpkeepStep>),
    Check(SnapshotChecked),
    Install(Box<Installed>),
}

impl FlushJob {
    /// Returns the consistent index that is durable in the backend once the job finishes, or 0 if
    /// the job does not advance it.
    pub fn index(&self) -> LogIndex {
        match &self.work {
            Work::Flush(flush) => flush.index,
            Work::Install(install) => install.index(),
            Work::Upkeep(_) | Work::Check(_) => LogIndex(0),
        }
    }

    /// Returns the job's main purpose, for metrics.
    pub fn kind(&self) -> JobKind {
        match &self.work {
            Work::Flush(flush) if matches!(flush.follow_up, FollowUp::Defragment(..)) => {
                JobKind::Defragment
            }
            Work::Flush(_) | Work::Upkeep(_) | Work::Check(_) => JobKind::Flush,
            Work::Install(_) => JobKind::Install,
        }
    }

    /// Returns whether the job commits changes to the backend.
    pub fn is_commit(&self) -> bool {
        matches!(&self.work, Work::Flush(flush) if flush.changes.is_some())
    }

    /// Runs the job. `yield_hook` is called periodically so that the caller can throttle the work.
    ///
    /// # Errors
    /// The disk failed, or a database snapshot does not match its raft snapshot. A full disk is not
    /// an error; see [`FlushDone::is_disk_full`].
    pub fn run(self, yield_hook: YieldHook<'_>) -> Result<FlushDone, Fatal> {
        let done = match self.work {
            Work::Flush(flush) => Done::Flush(Box::new(flush.run(yield_hook)?)),
            Work::Upkeep(mut step) => {
                step.run(yield_hook)?;
                Done::Upkeep(step)
            }
            Work::Check(check) => Done::Check(check.run()?),
            Work::Install(install) => Done::Install(Box::new(install.run()?)),
        };

        if let Some(purge) = self.purge {
            purge.run();
        }
        Ok(FlushDone(done))
    }
}

impl FlushDone {
    /// Returns whether the job was a step of a defragmentation, and not its last.
    pub fn is_defragment_unfinished(&self) -> bool {
        let Done::Flush(flushed) = &self.0 else { return false };
        let FollowUp::Defragment(defragment, _) = &flushed.follow_up else { return false };
        !defragment.is_done() && flushed.defragmented.is_ok() && !self.is_disk_full()
    }

    /// Returns whether the flush wrote nothing because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        let Done::Flush(flushed) = &self.0 else { return false };
        flushed.commit.as_ref().is_some_and(Commit::is_disk_full)
    }
}

/// Writes the state at one log index to the backend, and then does the work that depends on it.
#[derive(Debug)]
pub(crate) struct Flush {
    /// Index of the last entry in the backend once the job finishes.
    pub index: LogIndex,
    /// The frozen changes, or `None` if the backend already has them all.
    pub changes: Option<store::Flush>,
    pub raft_snapshot: Option<RaftSnapshotFile>,
    pub follow_up: FollowUp,
}

/// The work after a flush. A defragmentation rewrites every page, so it replaces the upkeep.
#[derive(Debug)]
pub(crate) enum FollowUp {
    /// One step of a defragmentation, which gains this many bytes on the writes.
    Defragment(Box<store::Defragment>, usize),
    Upkeep(Box<UpkeepStep>),
}

/// A [`Flush`] that has run, and that the store does not know about yet.
#[derive(Debug)]
pub(crate) struct Flushed {
    commit: Option<Commit>,
    raft_snapshot: RaftSnapshotOutcome,
    follow_up: FollowUp,
    defragmented: Result<(), api::Error>,
}

/// What became of the `.snap` file of a flush.
#[derive(Debug)]
pub(crate) enum RaftSnapshotOutcome {
    NotDue,
    Saved(SnapshotMetadata),
    /// The disk is full, so a later flush must try again.
    Postponed,
}

/// Everything that the member must react to after a flush.
#[derive(Debug)]
pub(crate) struct FlushOutcome {
    /// `None` if there were no changes to write.
    pub commit: Option<CommitOutcome>,
    pub raft_snapshot: RaftSnapshotOutcome,
    pub upkeep: UpkeepResult,
    pub defragment: DefragmentOutcome,
}

/// What became of the defragmentation step of a flush.
#[derive(Debug)]
pub(crate) enum DefragmentOutcome {
    NotRunning,
    Unfinished(Box<store::Defragment>),
    Ended(Result<(), api::Error>),
}

impl Flush {
    fn run(self, yield_hook: YieldHook<'_>) -> Result<Flushed, Fatal> {
        let commit = self.changes.map(|changes| Commit::run(changes, yield_hook)).transpose()?;
        let is_disk_full = commit.as_ref().is_some_and(Commit::is_disk_full);

        let raft_snapshot = match self.raft_snapshot {
            None => RaftSnapshotOutcome::NotDue,
            // A `.snap` file must not be ahead of the backend.
            Some(_) if is_disk_full => RaftSnapshotOutcome::Postponed,
            Some(file) => file.save()?,
        };

        let mut defragmented = Ok(());
        let mut follow_up = self.follow_up;
        match &mut follow_up {
            // The member cancels the defragmentation, to free its space.
            FollowUp::Defragment(..) if is_disk_full => {}
            FollowUp::Defragment(defragment, bytes) => {
                let flush = commit.as_ref().map(|commit| &commit.changes);
                defragmented = split_refusal(defragment.step(flush, *bytes, yield_hook))?;
            }
            FollowUp::Upkeep(step) => step.run(yield_hook)?,
        }

        Ok(Flushed { commit, raft_snapshot, follow_up, defragmented })
    }
}

impl Flushed {
    /// Updates `store` with what the job has written.
    ///
    /// # Errors
    /// The backend cannot be read.
    pub fn finish(self, store: &mut Store) -> Result<FlushOutcome, Fatal> {
        let mut outcome = FlushOutcome {
            commit: self.commit.map(|commit| commit.finish(store)).transpose()?,
            raft_snapshot: self.raft_snapshot,
            upkeep: UpkeepResult::default(),
            defragment: DefragmentOutcome::NotRunning,
        };

        match self.follow_up {
            FollowUp::Defragment(defragment, _) if defragment.is_done() => {
                store.finish_defragment(*defragment);
                outcome.defragment = DefragmentOutcome::Ended(Ok(()));
            }
            FollowUp::Defragment(defragment, _) if self.defragmented.is_ok() => {
                outcome.defragment = DefragmentOutcome::Unfinished(defragment);
            }
            FollowUp::Defragment(..) => {
                outcome.defragment = DefragmentOutcome::Ended(self.defragmented);
            }
            FollowUp::Upkeep(step) => outcome.upkeep = step.finish(store),
        }
        Ok(outcome)
    }
}

/// An attempt to commit frozen changes to the backend.
#[derive(Debug)]
pub(crate) struct Commit {
    changes: store::Flush,
    /// An error means that nothing was written because the disk is full.
    written: Result<(), api::Error>,
}

/// The result of a [`Commit`].
#[derive(Debug)]
pub(crate) enum CommitOutcome {
    Written {
        /// Whether the commit has also deleted compacted records.
        has_swept: bool,
        /// The revision of the compaction that it has completed.
        compacted: Option<Revision>,
    },
    /// The changes remain in the WAL and in memory.
    DiskFull(api::Error),
}

impl Commit {
    /// Writes `changes` to the backend.
    ///
    /// # Errors
    /// The disk failed for another reason than lack of space.
    pub fn run(mut changes: store::Flush, yield_hook: YieldHook<'_>) -> Result<Commit, Fatal> {
        let written = split_refusal(changes.run(yield_hook))?;
        Ok(Commit { changes, written })
    }

    fn is_disk_full(&self) -> bool {
        self.written.is_err()
    }

    /// Drops the written changes from the memory of `store`, or returns the unwritten ones to it.
    ///
    /// # Errors
    /// The backend cannot be read.
    pub fn finish(self, store: &mut Store) -> Result<CommitOutcome, Fatal> {
        if let Err(e) = self.written {
            store.abort_flush(self.changes);
            return Ok(CommitOutcome::DiskFull(e));
        }

        let swept = self.changes.swept();
        let has_swept = swept.is_some();
        let compacted = swept.and_then(store::SweepResult::finished);

        store.finish_flush(self.changes);
        Ok(CommitOutcome::Written { has_swept, compacted })
    }
}

/// Separates a refusal for lack of space, which is the inner error, from a failure of the disk.
fn split_refusal(result: Result<(), store::Error>) -> Result<Result<(), api::Error>, Fatal> {
    match result {
        Ok(()) => Ok(Ok(())),
        Err(store::Error::Refused(e)) => Ok(Err(e)),
        Err(e) => Err(e.into()),
    }
}

/// A `.snap` file to be written.
#[derive(Debug)]
pub(crate) struct RaftSnapshotFile {
    pub snapshotter: Snapshotter,
    pub snapshot: Snapshot,
}

impl RaftSnapshotFile {
    /// Writes the file. A full disk only delays the release of WAL segments.
    fn save(self) -> Result<RaftSnapshotOutcome, Fatal> {
        match self.snapshotter.save(&self.snapshot) {
            Ok(()) => Ok(RaftSnapshotOutcome::Saved(self.snapshot.metadata)),
            Err(e) if e.is_disk_full() => {
                tracing::warn!(
                    error = %e,
                    "failed to save snap file because the disk is full; keeping old WAL segments"
                );
                Ok(RaftSnapshotOutcome::Postponed)
            }
            Err(e) => Err(e.into()),
        }
    }
}

/// Arguments for [`Snapshotter::purge`]. Old `.snap` files are deleted in a job because the
/// consensus thread must not block on the file system.
#[derive(Debug)]
pub(crate) struct Purge {
    pub snapshotter: Snapshotter,
    pub max: usize,
    pub applied: LogIndex,
    pub recorded: LogIndex,
}

impl Purge {
    fn run(self) {
        if let Err(e) = self.snapshotter.purge(self.max, self.applied, self.recorded) {
            tracing::warn!(error = %e, "failed to purge snap file");
        }
    }
}
