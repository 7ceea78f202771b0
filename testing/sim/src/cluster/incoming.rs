//! Receives the leader's database snapshot with the production [`SnapshotReceiver`], one step per
//! event, so that faults and other transfers can occur in between.

use super::node::Input;
use super::plan::Fault;
use super::world::{Event, World};
use api::LogIndex;
use api::raft::Message;
use bytes::Bytes;
use disk::SimDisk;
use member::incoming::{IncomingSnapshot, SnapshotReceiver, SyncedSnapshot};
use std::io;

/// Number of bytes of an incoming database snapshot to write between syncs. Some simulated
/// databases are larger than this and some are smaller, so both cases are tested.
const SYNC_BYTES: u64 = 128 << 10;
/// Number of writes in which a follower receives a database snapshot.
const CHUNKS: usize = 3;
/// Maximum delay between two steps (create, write, sync, commit) of receiving a database snapshot,
/// in microseconds.
const STEP_US: u64 = 10_000;
/// In runs with power losses, the receiver crashes in one out of this many steps of a database
/// snapshot transfer.
const CRASH_ONE_IN: u64 = 40;
/// One database snapshot in this many has another consistent index than its `MsgSnap`. A higher one
/// must be accepted, because a Go etcd leader can send it.
const MISMATCH_ONE_IN: u64 = 16;

/// Creates the snapshot receiver of a process that runs on `disk`.
pub fn receiver(disk: &SimDisk) -> SnapshotReceiver {
    SnapshotReceiver::new(disk.shared(), "/data/member/snap".into(), SYNC_BYTES)
}

/// A database snapshot that a member is receiving.
#[derive(Debug)]
pub struct Transfer {
    message: Message,
    index: u64,
    database: Bytes,
    /// Whether the database may be rejected even though the receiver's disk is healthy.
    may_be_invalid: bool,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Connected,
    Writing(IncomingSnapshot),
    Synced(SyncedSnapshot),
    Done,
}

impl Transfer {
    fn step(&mut self, receiver: &SnapshotReceiver) -> io::Result<()> {
        let stage = std::mem::replace(&mut self.stage, Stage::Done);

        self.stage = match stage {
            Stage::Connected => Stage::Writing(receiver.begin(LogIndex(self.index))?),
            Stage::Writing(mut file) => {
                let rest = &self.database[file.written() as usize..];
                let chunk_len = self.database.len().div_ceil(CHUNKS);

                if let Some(chunk) = rest.chunks(chunk_len).next() {
                    if let Err(e) = file.write(chunk) {
                        file.abandon();
                        return Err(e);
                    }
                    Stage::Writing(file)
                } else {
                    Stage::Synced(file.sync()?)
                }
            }
            Stage::Synced(file) => {
                let snapshot = self.message.snapshot.as_mut().expect("a MsgSnap has a snapshot");
                file.commit(&mut snapshot.metadata)?;
                Stage::Done
            }
            Stage::Done => unreachable!("a finished transfer is not scheduled"),
        };
        Ok(())
    }
}

impl World {
    /// Starts receiving a database snapshot. Raft gets `message` once the database is durable.
    pub(super) fn receive_db_snapshot(
        &mut self,
        id: u64,
        mut message: Message,
        database: Bytes,
    ) -> Result<(), String> {
        let is_mismatched = !self.liveness_phase && self.rng.one_in(MISMATCH_ONE_IN);
        let is_behind = is_mismatched && self.rng.one_in(2);
        let metadata = &mut message.snapshot.as_mut().ok_or("MsgSnap has no snapshot")?.metadata;
        if is_behind {
            metadata.index += 1;
        } else if is_mismatched {
            metadata.index -= 1;
        }
        let index = metadata.index;

        let may_be_invalid = is_behind
            || self.nodes.get(&message.from.0).is_none_or(|sender| sender.has_injected_corruption);
        let transfer =
            Transfer { message, index: index.0, database, may_be_invalid, stage: Stage::Connected };
        self.advance_transfer(id, self.nodes[&id].incarnation, Box::new(transfer))
    }

    /// Runs the next step of receiving a database snapshot on member `id`. Reports the outcome to
    /// the sender once the transfer completes or fails.
    pub(super) fn advance_transfer(
        &mut self,
        id: u64,
        incarnation: u64,
        mut transfer: Box<Transfer>,
    ) -> Result<(), String> {
        if !self.is_running(id, incarnation) {
            self.report.crashes_in_transfer += 1;
            self.report_snapshot_status(&transfer.message, false);
            return Ok(());
        }

        let node = &self.nodes[&id];
        let may_lose_power = !self.liveness_phase && self.plan.faults.contains(&Fault::Power);
        let should_crash = may_lose_power && self.rng.one_in(CRASH_ONE_IN);
        if should_crash {
            // A step changes the disk at most twice. Crash before, between or after the changes.
            node.disk.crash_after(self.rng.below(3));
        }

        let process = node.process.as_ref().expect("the member is running");
        let result = transfer.step(&process.receiver);
        let may_fail = transfer.may_be_invalid || node.is_disk_fault_armed || node.disk.crashed();
        let index = transfer.index;

        match result {
            _ if should_crash => {
                let mode = self.random_crash_mode();
                self.crash(id, mode);
                // The process is gone, so this reports the failure to the sender.
                return self.advance_transfer(id, incarnation, transfer);
            }
            Ok(()) if matches!(transfer.stage, Stage::Done) => {
                self.log_event(|| format!("{id:x}: received database snapshot {index}"));
                self.finish_transfer(id, transfer.message);
            }
            Ok(()) => {
                self.process(id).transfer_steps += 1;

                let pause = self.rng.below(STEP_US);
                self.queue.schedule(pause, Event::Transfer(id, incarnation, transfer));
            }
            Err(e) if may_fail => {
                self.log_event(|| format!("{id:x}: rejected database snapshot {index}: {e}"));
                self.report.rejected_db_snapshots += 1;
                self.report_snapshot_status(&transfer.message, false);
            }
            Err(e) => return Err(format!("{id:x} rejected a valid database snapshot: {e}")),
        }
        Ok(())
    }

    fn finish_transfer(&mut self, id: u64, message: Message) {
        self.report_snapshot_status(&message, true);

        let node = self.nodes.get_mut(&id).expect("the member is running");
        self.report.db_snapshots += 1;
        self.report.overlapping_db_snapshots += u64::from(node.install_pending);
        node.install_pending = true;

        self.enqueue(id, Input::raft(message));
    }
}
