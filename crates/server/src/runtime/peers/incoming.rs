//! Connects the peer transport to [`member::incoming`], and records metrics for received database
//! snapshots.

use crate::runtime::process::pending_io::PendingIo;
use crate::runtime::state::inbox::Inbox;
use api::LogPosition;
use api::raft::SnapshotMetadata;
use disk::RealDisk;
use member::Input;
use member::incoming::{IncomingSnapshot, SnapshotReceiver};
use rafthttp::DbSnapshotSink;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Bytes to write between syncs of an incoming snapshot. Syncing a GiB at once would block WAL
/// syncs for seconds.
const SYNC_BYTES: u64 = 4 << 20;

/// Creates the receiver that saves database snapshots in `snap_dir`.
pub fn receiver(snap_dir: PathBuf) -> SnapshotReceiver {
    SnapshotReceiver::new(RealDisk::shared(), snap_dir, SYNC_BYTES)
}

/// Returns the sink through which the transport writes the database snapshot at `position`.
///
/// # Errors
/// Its file could not be created.
pub fn sink(
    receiver: &SnapshotReceiver,
    position: LogPosition,
    inbox: Inbox,
    progress: Arc<SaveProgress>,
) -> io::Result<Box<dyn DbSnapshotSink>> {
    let reporter = SpaceReporter { inbox, position };
    let snapshot = reporter.check(receiver.begin(position.index))?;
    Ok(Box::new(Sink { snapshot, reporter, progress, started: Instant::now() }))
}

/// Tells the member if the database snapshot at `position` does not fit on the disk.
struct SpaceReporter {
    inbox: Inbox,
    position: LogPosition,
}

impl SpaceReporter {
    fn check<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if result.as_ref().is_err_and(disk::is_full) {
            // The leader repeats the transfer, so a report that finds the queue full may be lost.
            let _ = self.inbox.try_send(Input::NoSpaceForSnapshot(self.position).into());
        }
        result
    }
}

/// What shows that received database snapshots are being saved.
pub struct SaveProgress {
    pub pending_io: PendingIo,
    /// Counts the finished steps that make them durable.
    pub steps: AtomicU64,
}

struct Sink {
    snapshot: IncomingSnapshot,
    reporter: SpaceReporter,
    progress: Arc<SaveProgress>,
    started: Instant,
}

impl DbSnapshotSink for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.reporter.check(self.progress.pending_io.track(|| self.snapshot.write(bytes)))
    }

    fn finish(self: Box<Self>, metadata: &mut SnapshotMetadata) -> io::Result<()> {
        let Sink { snapshot, reporter, progress, started } = *self;
        let bytes = snapshot.written();

        let sync_started = Instant::now();
        let synced = reporter.check(progress.pending_io.track(|| snapshot.sync()))?;
        progress.steps.fetch_add(1, Ordering::Relaxed);
        metrics::SNAP_DB_FSYNC.observe_seconds(sync_started.elapsed());

        let path = reporter.check(progress.pending_io.track(|| synced.commit(metadata)))?;
        progress.steps.fetch_add(1, Ordering::Relaxed);

        let size = gocompat::format_bytes(bytes);
        tracing::info!(path = %path.display(), bytes, size, "saved database snapshot to disk");
        metrics::SNAP_DB_SAVE.observe_seconds(started.elapsed());
        Ok(())
    }

    fn abandon(self: Box<Self>) {
        self.snapshot.abandon();
    }
}
