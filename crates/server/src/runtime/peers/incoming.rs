//! Connects the peer transport to [`member::incoming`], and records metrics for received database
//! snapshots.

use crate::runtime::process::pending_io::PendingIo;
use api::raft::SnapshotMetadata;
use disk::RealDisk;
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

/// Returns the sink through which the transport writes `snapshot`.
pub fn sink(snapshot: IncomingSnapshot, progress: Arc<SaveProgress>) -> Box<dyn DbSnapshotSink> {
    Box::new(Sink { snapshot, progress, started: Instant::now() })
}

/// What shows that received database snapshots are being saved.
pub struct SaveProgress {
    pub pending_io: PendingIo,
    /// Counts the finished steps that make them durable.
    pub steps: AtomicU64,
}

struct Sink {
    snapshot: IncomingSnapshot,
    progress: Arc<SaveProgress>,
    started: Instant,
}

impl DbSnapshotSink for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.progress.pending_io.track(|| self.snapshot.write(bytes))
    }

    fn finish(self: Box<Self>, metadata: &mut SnapshotMetadata) -> io::Result<()> {
        let Sink { snapshot, progress, started } = *self;
        let bytes = snapshot.written();

        let sync_started = Instant::now();
        let synced = progress.pending_io.track(|| snapshot.sync())?;
        progress.steps.fetch_add(1, Ordering::Relaxed);
        metrics::SNAP_DB_FSYNC.observe_seconds(sync_started.elapsed());

        let path = progress.pending_io.track(|| synced.commit(metadata))?;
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
