//! Connects the peer transport to [`member::incoming`], and records metrics for received database
//! snapshots.

use api::raft::SnapshotMetadata;
use disk::RealDisk;
use member::incoming::{IncomingSnapshot, SnapshotReceiver};
use rafthttp::DbSnapshotSink;
use std::io;
use std::path::PathBuf;
use std::time::Instant;

/// Bytes to write between syncs of an incoming snapshot. Syncing a GiB at once would block WAL
/// syncs for seconds.
const SYNC_BYTES: u64 = 4 << 20;

/// Creates the receiver that saves database snapshots in `snap_dir`.
pub fn receiver(snap_dir: PathBuf) -> SnapshotReceiver {
    SnapshotReceiver::new(RealDisk::shared(), snap_dir, SYNC_BYTES)
}

/// Returns the sink through which the transport writes `snapshot`.
pub fn sink(snapshot: IncomingSnapshot) -> Box<dyn DbSnapshotSink> {
    Box::new(Sink { snapshot, started: Instant::now() })
}

struct Sink {
    snapshot: IncomingSnapshot,
    started: Instant,
}

impl DbSnapshotSink for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.snapshot.write(bytes)
    }

    fn finish(self: Box<Self>, metadata: &mut SnapshotMetadata) -> io::Result<()> {
        let bytes = self.snapshot.written();
        let sync_started = Instant::now();
        let synced = self.snapshot.sync()?;
        metrics::SNAP_DB_FSYNC.observe_seconds(sync_started.elapsed());

        let path = synced.commit(metadata)?;
        let size = gocompat::format_bytes(bytes);
        tracing::info!(path = %path.display(), bytes, size, "saved database snapshot to disk");
        metrics::SNAP_DB_SAVE.observe_seconds(self.started.elapsed());
        Ok(())
    }

    fn abandon(self: Box<Self>) {
        self.snapshot.abandon();
    }
}
