//! Streams database snapshots to clients while the member keeps applying entries, defragments, or
//! installs another database.

use super::clients::CallKind;
use super::node::store_options;
use super::world::{Event, World};
use crate::db_snapshot;
use api::LogIndex;
use member::Fatal;
use std::path::PathBuf;

/// A database snapshot that is being streamed to a client.
pub struct DbSnapshotTransfer {
    call: u64,
    snapshot: bolt::DbSnapshot,
    bytes: Vec<u8>,
    /// Minimum index that the snapshot must include: the member's applied index when it was
    /// requested.
    from: u64,
}

impl World {
    /// Starts streaming a database snapshot, once the member reports that its backend contains the
    /// requested state.
    pub(super) fn begin_db_snapshot(&mut self, id: u64, call: u64) -> Result<(), String> {
        let Some(pending) = self.calls.remove(&call) else {
            return Err(format!("database snapshot for unknown request {call}"));
        };
        self.check_admitted(id, &pending)?;
        let CallKind::Snapshot { from } = pending.kind else {
            return Err(format!("unexpected database snapshot in response to {pending:?}"));
        };

        let node = self.nodes.get_mut(&id).expect("the member is running");
        let incarnation = node.incarnation;
        let process = node.process.as_mut().expect("the member is running");
        let snapshot = process.visible.db_snapshot();
        process.db_snapshots.push(DbSnapshotTransfer { call, snapshot, bytes: Vec::new(), from });

        self.queue.schedule(1000, Event::DbSnapshotChunk(id, incarnation));
        Ok(())
    }

    /// Sends the next part of a database snapshot from member `id` to its client. Occasionally
    /// copies the unsent bytes to a temporary file and continues from there, as the server does for
    /// slow clients.
    pub(super) fn send_chunk(&mut self, id: u64) -> Result<(), String> {
        let should_spill = self.rng.one_in(4);
        let pause = self.rng.below(2_000_000);

        let node = self.nodes.get_mut(&id).expect("the member is running");
        let incarnation = node.incarnation;
        let disk = node.disk.shared();
        let Some(process) = &mut node.process else { return Ok(()) };
        let Some(mut transfer) = process.db_snapshots.pop() else { return Ok(()) };
        let len = transfer.snapshot.len();
        let offset = transfer.bytes.len() as u64;

        if should_spill && !transfer.snapshot.is_spilled() {
            let path = PathBuf::from(format!("/data/member/snap/tmp.image.{}", transfer.call));
            match transfer.snapshot.spill_to(&*disk, &path, offset, &|_| ()) {
                Ok(()) => self.report.copied_db_snapshots += 1,
                Err(e) if node.disk.crashed() => {
                    return self.on_fatal_error(id, &Fatal::Io(e.to_string()));
                }
                // There is no space for the copy, so keep reading from the database file.
                Err(_) => {}
            }
        }

        let chunk_len = (len / 3 + 1).min(len - offset);
        let mut chunk = vec![0; chunk_len as usize];
        if let Err(e) = transfer.snapshot.read_at(&mut chunk, offset) {
            return self.on_fatal_error(id, &Fatal::Io(e.to_string()));
        }
        transfer.bytes.extend(chunk);

        if transfer.bytes.len() as u64 == len {
            return self.check_db_snapshot(id, &transfer);
        }

        process.db_snapshots.push(transfer);
        self.queue.schedule(pause, Event::DbSnapshotChunk(id, incarnation));
        Ok(())
    }

    fn check_db_snapshot(&mut self, id: u64, transfer: &DbSnapshotTransfer) -> Result<(), String> {
        let applied = db_snapshot::open(&transfer.bytes, store_options(&self.plan))?;
        let index = applied.index();
        self.log_event(|| {
            format!("{id:x}: snapshot {} of entry {index} is complete", transfer.call)
        });
        self.report.client_db_snapshots += 1;

        if index < LogIndex(transfer.from) {
            return Err(format!(
                "database snapshot {} is at index {index}, expected at least {}",
                transfer.call, transfer.from
            ));
        }

        let model = self
            .history
            .model(index.0)
            .ok_or("database snapshot index is beyond the recorded history")?;
        db_snapshot::check(&applied, model)
            .map_err(|e| format!("snapshot {} of entry {index}: {e}", transfer.call))
    }
}
