//! Selects the handles that each component receives.

use crate::runtime::clients::shared::Shared;
use crate::runtime::engine::flusher;
use crate::runtime::maintenance::{backup_handles, corruption};
use crate::runtime::peers::incoming::SaveProgress;
use crate::runtime::{peers, reads, watches};
use std::sync::Arc;

/// The secret under which the backup names its states, which the peer transport serves.
pub type BackupSecret = Arc<parking_lot::Mutex<bytes::Bytes>>;

pub fn for_reads(shared: &Shared) -> Arc<reads::handles::Handles> {
    Arc::new(reads::handles::Handles {
        applied: shared.applied.clone(),
        limits: shared.limits,
        lifecycle: shared.lifecycle.clone(),
        memory: shared.memory.clone(),
        scheduler: shared.scheduler.clone(),
        journal: shared.journal.clone(),
    })
}

pub fn for_watches(shared: &Shared) -> Arc<watches::handles::Handles> {
    Arc::new(watches::handles::Handles {
        applied: shared.applied.clone(),
        status: shared.status.clone(),
        tracking: shared.tracking.clone(),
        lifecycle: shared.lifecycle.clone(),
        memory: shared.memory.clone(),
    })
}

pub fn for_peers(shared: &Shared, backup_secret: BackupSecret) -> Arc<peers::handles::Handles> {
    Arc::new(peers::handles::Handles {
        applied: shared.applied.clone(),
        members: shared.members.clone(),
        limits: shared.limits,
        auth: shared.auth.clone(),
        db_snapshots: shared.db_snapshots.clone(),
        peer_status: shared.peer_status.clone(),
        lifecycle: shared.lifecycle.clone(),
        scheduler: shared.scheduler.clone(),
        backup_secret,
        save_progress: Arc::new(SaveProgress {
            pending_io: shared.pending_io.clone(),
            steps: 0.into(),
        }),
    })
}

pub fn for_backup(shared: &Shared, backup_secret: BackupSecret) -> Arc<backup_handles::Handles> {
    Arc::new(backup_handles::Handles {
        applied: shared.applied.clone(),
        members: shared.members.clone(),
        status: shared.status.clone(),
        limits: shared.limits,
        credentials: shared.credentials.clone(),
        peer_status: shared.peer_status.clone(),
        backup: shared.backup.clone(),
        journal: shared.journal.clone(),
        lifecycle: shared.lifecycle.clone(),
        memory: shared.memory.clone(),
        scheduler: shared.scheduler.clone(),
        backup_secret,
    })
}

pub fn for_corruption_checks(shared: &Shared) -> corruption::Handles {
    corruption::Handles {
        lifecycle: shared.lifecycle.clone(),
        applied: shared.applied.clone(),
        status: shared.status.clone(),
        limits: shared.limits,
        scheduler: shared.scheduler.clone(),
    }
}

pub fn for_flusher(shared: &Shared) -> flusher::Handles {
    flusher::Handles {
        db_snapshots: shared.db_snapshots.clone(),
        lifecycle: shared.lifecycle.clone(),
        memory: shared.memory.clone(),
        scheduler: shared.scheduler.clone(),
    }
}
