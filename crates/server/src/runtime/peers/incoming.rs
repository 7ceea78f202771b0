//! Connects the peer transport to [`member::incoming`], and records metrics for received database
//! snapshots.

use crate::runtime::state::shared::Shared;
use api::raft::SnapshotMetadata;
use disk::RealDisk;
use member::incoming::{IncomingSnapshot, SnapshotReceiver};
use rafthttp::DbSnapshotSink;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Bytes to write between syncs of an incoming snapshot. Syncing a GiB at once would block WAL
/// syncs for seconds.
const SYNC_BYTES: u64 = 4 << 20;

/// Creates the receiver that saves database snapshots in `snap_dir`.
pub fn receiver(snap_dir: PathBuf) -> SnapshotReceiver {
    SnapshotReceiver::new(RealDisk::shared(), snap_dir, SYNC_BYTES)
}

/// Returns the sink through which the transport writes `snapshot`.
pub fn sink(snapshot: IncomingSnapshot, shared: Arc<Shared>) -> Box<dyn DbSnapshotSink> {
    Box::new(Sink { snapshot, shared, started: Instant::now() })
}

struct Sink {
    snapshot: IncomingSnapshot,
    shared: Arc<Shared>,
    started: Instant,
}

impl DbSnapshotSink for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.shared.pending_io.track(|| self.snapshot.write(bytes))
    }

    fn finish(self: Box<Self>, metadata: &mut SnapshotMetadata) -> io::Result<()> {
        let Sink { snapshot, shared, started } = *self;
        let bytes = snapshot.written();

        let sync_started = Instant::now();
        let synced = shared.pending_io.track(|| snapshot.sync())?;
        shared.snapshot_save_steps.fetch_add(1, Ordering::Relaxed);
        metrics::SNAP_DB_FSYNC.observe_seconds(sync_started.elapsed());

        let path = shared.pending_io.track(|| synced.commit(metadata))?;
        shared.snapshot_save_steps.fetch_add(1, Ordering::Relaxed);

        let size = gocompat::format_bytes(bytes);
        tracing::info!(path = %path.display(), bytes, size, "saved database snapshot to disk");
        metrics::SNAP_DB_SAVE.observe_seconds(started.elapsed());
        Ok(())
    }

    fn abandon(self: Box<Self>) {
        self.snapshot.abandon();
    }
}
