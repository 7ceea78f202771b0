//! Checks that streaming database snapshots and pinned states stay unchanged while the member keeps
//! running.

use super::World;
use super::requests::Call;
use crate::db_snapshot;
use crate::model::{Model, normalize};
use api::Revision;
use member::{Fatal, Response};
use std::sync::Arc;
use store::Applied;

/// Maximum number of past member states held open to simulate slow readers. Beyond it, the oldest
/// is released.
const PINS_MAX: usize = 3;

/// A database snapshot that is being streamed to a client.
pub(super) struct DbSnapshotTransfer {
    snapshot: bolt::DbSnapshot,
    bytes: Vec<u8>,
    /// The revision of the request, which the database snapshot must include.
    min_revision: i64,
    /// The state that the database snapshot must contain, if it is known.
    model: Option<Model>,
}

/// A past state that a reader still holds, with the model at that time.
pub(super) struct Pin {
    applied: Arc<Applied>,
    model: Model,
}

impl World {
    /// Starts streaming a database snapshot, once the member reports that its backend contains all
    /// writes before the request.
    pub(super) fn begin_db_snapshot(&mut self, call_id: u64) -> Result<(), String> {
        let Some(Call::Snapshot { revision }) = self.calls.remove(&call_id) else {
            return Err(format!("database snapshot for unknown request {call_id}"));
        };

        let member = self.member.as_ref().ok_or("the member is not running")?;
        let snapshot = member.applied().db_snapshot();
        self.log_event(|| format!("snapshot {call_id}: {} bytes", snapshot.len()));

        self.db_snapshots.push(DbSnapshotTransfer {
            snapshot,
            bytes: Vec::new(),
            min_revision: revision,
            model: self.model_at_flush.clone(),
        });
        Ok(())
    }

    pub(super) fn pin(&mut self) -> Result<(), String> {
        let member = self.member.as_ref().ok_or("the member is not running")?;
        let applied = member.applied().clone();

        // The member's applied state matches `self.model` here, because neither includes proposals
        // that are not yet applied.
        self.pins.push(Pin { applied, model: self.model.clone() });
        if self.pins.len() > PINS_MAX {
            self.pins.remove(0);
        }

        Ok(())
    }

    /// Streams one chunk of a database snapshot, and checks that the oldest pinned state is
    /// unchanged.
    pub(super) fn poll_snapshots_and_pins(&mut self) -> Result<(), String> {
        if let Some(mut transfer) = self.db_snapshots.pop() {
            let is_complete = match self.stream(&mut transfer) {
                Ok(is_complete) => is_complete,
                Err(e) => return self.on_fatal_error(&Fatal::Io(e)),
            };

            if is_complete {
                self.check_db_snapshot(transfer)?;
            } else {
                self.db_snapshots.push(transfer);
            }
        }

        self.check_oldest_pin()
    }

    /// Compares a random range of the oldest pinned state with its model.
    fn check_oldest_pin(&mut self) -> Result<(), String> {
        let range = self.generator().range_request();
        let Some(pin) = self.pins.first() else { return Ok(()) };
        let seen = match pin.applied.range(&range) {
            Ok(response) => {
                let mut response = Response::Range(response);
                normalize(&mut response);
                Ok(response)
            }
            Err(store::Error::Refused(e)) => Err(e),
            Err(e) => return self.on_fatal_error(&Fatal::Io(e.to_string())),
        };

        let expected = pin.model.range(&range).map(Response::Range);
        if seen != expected {
            return Err(format!(
                "{range:?} on a pinned state returned {seen:?}, expected {expected:?}"
            ));
        }

        Ok(())
    }

    /// Reads the next chunk of a database snapshot. Returns true when the transfer is complete.
    fn stream(&mut self, transfer: &mut DbSnapshotTransfer) -> Result<bool, String> {
        let len = transfer.snapshot.len();
        let offset = transfer.bytes.len() as u64;
        let chunk_len = (len / 3 + 1).min(len - offset);

        let mut buffer = vec![0; chunk_len as usize];
        transfer.snapshot.read_at(&mut buffer, offset).map_err(|e| e.to_string())?;
        transfer.bytes.extend(buffer);

        Ok(transfer.bytes.len() as u64 == len)
    }

    /// Opens a downloaded database snapshot with the production store and compares it with the
    /// model.
    fn check_db_snapshot(&mut self, transfer: DbSnapshotTransfer) -> Result<(), String> {
        let DbSnapshotTransfer { bytes, min_revision, model, .. } = transfer;
        let applied = db_snapshot::open(&bytes, self.store_options())?;
        let revision = applied.revision();
        self.log_event(|| format!("snapshot of revision {revision} is complete"));

        if revision.0 < min_revision {
            return Err(format!(
                "a database snapshot must include revision {min_revision}, but is at {revision}"
            ));
        }

        let Some(model) = model else { return Ok(()) };
        self.report.db_snapshots += 1;
        db_snapshot::check(&applied, &model)
    }

    /// Checks HashKV at the current revision. `idle` is true if no compaction is in progress.
    pub(super) fn check_hash(&mut self, idle: bool) -> Result<(), String> {
        // As in Go etcd, when no keys exist HashKV includes compacted revisions that have not been
        // deleted yet. The hash is then predictable only after compaction finishes.
        if self.model.is_empty() && !idle {
            return Ok(());
        }

        let member = self.member.as_ref().ok_or("the member is not running")?;
        let hash = match member.applied().hash_kv(Revision(0), &|_| ()) {
            Ok(hash) => hash,
            Err(e) => return self.on_fatal_error(&Fatal::Io(e.to_string())),
        };

        let revision = Revision(self.model.revision);
        let compacted = Revision(self.model.compacted);
        if hash.revision != revision || hash.compact_revision > compacted {
            return Err(format!(
                "HashKV returned {hash:?}, but the model is at revision {}",
                self.model.revision
            ));
        }

        // At exactly the compaction revision, HashKV returns the hash stored by that compaction.
        // It has the previous compact revision, and is not compared with the model.
        let is_stored_hash = hash.compact_revision < compacted;
        if is_stored_hash {
            if hash.revision != compacted {
                return Err(format!(
                    "HashKV returned {hash:?}, but the compact revision is {}",
                    self.model.compacted
                ));
            }
            return Ok(());
        }

        let expected = self.model.hash_kv(self.model.revision);
        self.log_event(|| format!("hash {:08x}", hash.hash));
        if hash.hash != expected {
            return Err(format!("HashKV is {:08x}, expected {expected:08x}", hash.hash));
        }

        Ok(())
    }
}
