//! Decides whether a database snapshot from the leader may replace this member's data.
//!
//! The lagging member may have the only correct copy of a value, and is too far behind for the
//! digests to show that. It therefore holds the `MsgSnap` back until a background job has compared
//! the two databases. A difference becomes a dispute, and the member keeps its data. Once a quorum
//! independently has the leader's data, the member keeps a copy of its own, and installs that.
//!
//! ```text
//! MsgSnap ─► history and disputes ─► SnapshotCheck ─equal─► raft ─► install
//!                                          └─different─► dispute
//! ```

use super::comparison::log_disputes;
use super::format;
use crate::consensus::install::Files;
use crate::context::context;
use crate::text::hex;
use crate::{Fatal, Member, Provenance, Relation, repair};
use api::raft::{Message, MessageType};
use api::{Identity, LogIndex, LogPosition, Revision};
use std::io;
use std::sync::Arc;
use store::{Applied, Conflict, ConflictError};

/// The progress of checking the leader's database snapshots.
#[derive(Debug, Default)]
pub struct SnapshotCheckState {
    held: Option<HeldSnapshot>,
    /// Where the previous snapshot differed. A received file has no checksums, so
    /// only the same difference in a second one shows that the transfer did not cause it.
    last_conflict: Option<Conflict>,
}

impl SnapshotCheckState {
    /// Returns whether a received snapshot waits for its check.
    pub fn is_pending(&self) -> bool {
        self.held.is_some()
    }

    /// Returns the job that compares the held snapshot with `applied`, if a snapshot is held.
    pub fn begin(&mut self, files: &Files, applied: &Arc<Applied>) -> Option<SnapshotCheck> {
        let held = self.held.as_mut()?;
        assert!(!held.is_checking, "a snapshot is checked once");
        held.is_checking = true;

        let index = held.position.index;
        let overruled = if held.is_confirmed { self.last_conflict.clone() } else { None };
        Some(SnapshotCheck { files: files.clone(), applied: applied.clone(), index, overruled })
    }
}

/// A `MsgSnap` that waits for the comparison of its database with this member's.
#[derive(Debug)]
struct HeldSnapshot {
    message: Message,
    position: LogPosition,
    /// Whether a quorum independently has the sender's data.
    is_confirmed: bool,
    /// Whether the running job compares this snapshot, and not one that it has superseded.
    is_checking: bool,
}

/// A job that compares the member's state with a received database snapshot.
#[derive(Debug)]
pub struct SnapshotCheck {
    files: Files,
    applied: Arc<Applied>,
    index: LogIndex,
    /// The difference in which this member is known to be wrong, if the snapshot has it again.
    overruled: Option<Conflict>,
}

/// The result of a [`SnapshotCheck`].
#[derive(Debug)]
pub enum SnapshotChecked {
    /// No intact record of this member contradicts the snapshot.
    Consistent,
    Conflict(Conflict),
    /// The snapshot cannot be read.
    Unusable(store::Error),
    /// This member's backend is damaged, and no copy of it could be kept.
    NotKept(io::Error),
}

impl SnapshotCheck {
    /// Reads both databases.
    ///
    /// # Errors
    /// The member's own backend is unreadable.
    pub fn run(self) -> Result<SnapshotChecked, Fatal> {
        let path = self.files.db_snapshot_path(self.index);

        match self.applied.find_conflict(self.files.disk.clone(), &path) {
            Ok(None) => Ok(SnapshotChecked::Consistent),
            Ok(Some(conflict)) if self.overruled.as_ref() == Some(&conflict) => {
                Ok(self.keep_damaged(&format!("it differs from the majority's in {conflict}")))
            }
            Ok(Some(conflict)) => Ok(SnapshotChecked::Conflict(conflict)),
            Err(ConflictError::Remote(e)) => Ok(SnapshotChecked::Unusable(e)),
            Err(ConflictError::Local(store::Error::Damaged(error))) => {
                Ok(self.keep_damaged(&error))
            }
            Err(ConflictError::Local(e)) => Err(e.into()),
        }
    }

    /// Lets the snapshot repair a damaged backend, as it does in Go etcd. The backend is copied
    /// first, because the records that could not be compared may be the only correct ones.
    fn keep_damaged(&self, error: &str) -> SnapshotChecked {
        let Files { disk, layout, .. } = &self.files;

        match repair::keep_backend(disk, layout, self.applied.index()) {
            Ok(copy) => {
                let copy = copy.display();
                tracing::warn!(error, %copy, "replacing a damaged database with the leader's");
                SnapshotChecked::Consistent
            }
            Err(e) => SnapshotChecked::NotKept(e),
        }
    }
}

impl<T> Member<T> {
    /// Handles a `MsgSnap` whose database, which ends at `position`, has been saved.
    pub(crate) fn receive_snapshot(&mut self, message: Message, position: LogPosition) {
        // The new file has replaced that of a held snapshot with the same index.
        self.snapshot_check.held.take_if(|held| held.position.index == position.index);

        let mut needs_check = self.config.tuning.compares_digests
            && self.applied.revision() > Revision(1)
            && self.is_well_addressed(&message)
            && !self.log_covers(position);
        if failpoint::mutant!("snapshotNotCompared") {
            needs_check = false;
        }
        if !needs_check {
            self.step_snapshot(message, position);
            return self.remove_unused_db_snapshot(position.index);
        }

        if self.admit_snapshot_source(&message, position).is_none() {
            return self.remove_unused_db_snapshot(position.index);
        }

        let is_confirmed = self.comparison.prevailing.contains(&message.from);
        let held = HeldSnapshot { message, position, is_confirmed, is_checking: false };
        let superseded = self.snapshot_check.held.replace(held);
        if let Some(superseded) = superseded {
            self.remove_unused_db_snapshot(superseded.position.index);
        }
    }

    /// Returns whether `message` must be dropped while a snapshot is held. Rejecting the append
    /// that follows a snapshot would make the leader send another one.
    pub(crate) fn awaits_snapshot_check(&self, message: &Message) -> bool {
        let Some(held) = &self.snapshot_check.held else { return false };
        message.kind == MessageType::MsgApp && message.from == held.message.from
    }

    /// Passes the held snapshot to raft, or rejects it, according to the `result` of its check.
    pub(crate) fn finish_snapshot_check(&mut self, result: SnapshotChecked) {
        let Some(held) = self.snapshot_check.held.take_if(|held| held.is_checking) else { return };
        let HeldSnapshot { message, position, .. } = held;
        let remote_peer_id = hex(message.from);
        let last_conflict = self.snapshot_check.last_conflict.take();

        match result {
            SnapshotChecked::Consistent => self.step_snapshot(message, position),
            SnapshotChecked::Conflict(conflict) if last_conflict.as_ref() != Some(&conflict) => {
                tracing::warn!(
                    remote_peer_id,
                    difference = %conflict,
                    "discarded a database snapshot that differs from this member's data; checking \
                     another copy"
                );
                self.snapshot_check.last_conflict = Some(conflict);
            }
            SnapshotChecked::Conflict(conflict) => {
                tracing::error!(
                    remote_peer_id,
                    difference = %conflict,
                    "rejected the leader's database snapshot, because it contradicts this member's \
                     data; keep the other members running, and see \"Settle a dispute\" in the \
                     documentation"
                );
                let source = self.snapshot_source(&message);
                let evidence = &mut self.provenance_state.provenance.evidence;
                evidence.dispute(&source, self.applied.index());
                log_disputes(context!(self), evidence);
                self.provenance_state.save(&mut self.out.wal_tasks);
            }
            SnapshotChecked::Unusable(error) => tracing::warn!(
                remote_peer_id,
                %error,
                "discarded an unreadable database snapshot; the leader will send another"
            ),
            SnapshotChecked::NotKept(error) => {
                tracing::error!(
                    remote_peer_id,
                    %error,
                    "discarded the leader's database snapshot, because this member's damaged \
                     database could not be copied first; free some disk space, or replace this \
                     member"
                );
                self.on_no_space_for(position);
            }
        }

        self.remove_unused_db_snapshot(position.index);
    }

    /// Returns whether raft would keep its log, and not install a snapshot at `position`.
    fn log_covers(&self, position: LogPosition) -> bool {
        let commit = self.raft.basic_status().hard_state.commit;
        position.index <= commit || self.raft.term(position.index) == Some(position.term)
    }

    fn step_snapshot(&mut self, message: Message, position: LogPosition) {
        let drop_v2_data = self.config.tuning.drop_v2_data;
        let is_admitted = message
            .snapshot
            .as_ref()
            .is_some_and(|snapshot| crate::v2::may_install_snapshot(snapshot, drop_v2_data));
        if !is_admitted {
            return;
        }

        if self.log_covers(position) {
            return self.step_message(message);
        }

        let Some(source) = self.admit_snapshot_source(&message, position) else { return };
        self.step_message(message);
        if self.raft.last_position() == position {
            self.provenance_state.provenance.record_copy(&source, position.index);
            self.provenance_state.save(&mut self.out.wal_tasks);
        }
    }

    /// Returns the provenance of the database snapshot that comes with `message`, or `None` if the
    /// snapshot must not replace this member's data.
    fn admit_snapshot_source(
        &mut self,
        message: &Message,
        snapshot: LogPosition,
    ) -> Option<Provenance> {
        let source = self.snapshot_source(message);
        let applied = context!(self).applied_position();
        let relation = self.provenance().history.compare(applied, &source.history, snapshot);
        if let Relation::Different(difference) = relation {
            self.provenance_state.note_foreign(context!(self), message.from, difference);
            return None;
        }

        let is_confirmed = self.comparison.prevailing.contains(&message.from);
        if !is_confirmed && !self.provenance().may_copy_from(&source) {
            tracing::error!(
                remote_peer_id = hex(message.from),
                "rejected the leader's database snapshot, because members have different data and \
                 this member's may be the correct one; compare the data and replace the members \
                 that are wrong"
            );
            return None;
        }

        Some(source)
    }

    /// Returns the provenance that comes with a `MsgSnap`. That of Go etcd has none.
    fn snapshot_source(&self, message: &Message) -> Provenance {
        let sender = Identity { member_id: message.from, ..self.identity() };
        let source = format::decode_provenance(&message.context).ok();

        let source = source.filter(|source| source.identity == sender);
        source.unwrap_or_else(|| Provenance::unknown(sender, LogIndex::MAX))
    }
}
