//! Handles the results of WAL syncs, which release the raft messages that had to wait for them.

use crate::{Member, WalSynced, WalTask};
use api::raft::{Message, SnapshotMetadata};
use api::{LogIndex, MemberId};
use std::collections::VecDeque;

/// Holds back the results of WAL syncs while a database snapshot from the leader is installed, so
/// that raft applies no later entry to the old backend.
#[derive(Debug, Default)]
pub struct DeferredSyncs {
    /// Results of WAL syncs that raft has not been told about yet, oldest first. Between calls to
    /// `Member::step`, the oldest is the one that recorded the snapshot being installed.
    syncs: VecDeque<WalSynced>,
    /// Bytes of entries accepted from the leader since the installation began.
    accepted_bytes: usize,
}

impl DeferredSyncs {
    /// Returns the snapshot that is being installed, or that waits for the running flush.
    pub fn pending(&self) -> Option<&SnapshotMetadata> {
        self.syncs.front()?.received_snapshot.as_ref()
    }

    /// Returns whether `bytes` of new entries fit in memory. They cannot be applied during an
    /// installation, so they accumulate up to `limit`.
    pub fn admit(&mut self, bytes: usize, limit: usize) -> bool {
        let total = if self.syncs.is_empty() { 0 } else { self.accepted_bytes + bytes };
        if total > limit {
            return false;
        }

        self.accepted_bytes = total;
        true
    }

    /// Queues the result of a WAL sync. If it has to wait for an installation, returns its messages
    /// to peers, which do not depend on the backend.
    pub fn push(&mut self, mut sync: WalSynced, local_id: MemberId) -> Vec<Message> {
        let mut to_peers = Vec::new();
        let must_wait = sync.received_snapshot.is_some() || !self.syncs.is_empty();
        if must_wait {
            if failpoint::mutant!("databaseNotWaitedFor") {
                to_peers.append(&mut sync.msgs_after_append);
            }
            let remote = sync.msgs_after_append.extract_if(.., |message| message.to != local_id);
            to_peers.extend(remote);
        }

        self.syncs.push_back(sync);
        to_peers
    }

    /// Removes the oldest queued WAL sync and returns the raft messages that waited for it. Returns
    /// `None` if there is none, or if it recorded a database snapshot that must be installed first.
    pub fn pop(&mut self) -> Option<Vec<Message>> {
        let sync = self.syncs.pop_front_if(|sync| sync.received_snapshot.is_none());
        if self.syncs.is_empty() {
            self.accepted_bytes = 0;
        }
        Some(sync?.msgs_after_append)
    }

    /// Ends the pending installation and returns the messages that acknowledge it to raft.
    pub fn finish(&mut self) -> Vec<Message> {
        let sync = self.syncs.pop_front_if(|sync| sync.received_snapshot.is_some());
        sync.expect("the WAL sync of the installed snapshot is still queued").msgs_after_append
    }
}

impl<T> Member<T> {
    /// Handles the result of a WAL sync.
    pub(crate) fn on_wal_synced(&mut self, mut done: WalSynced) {
        if failpoint::mutant!("installWaitsForFlush") {
            let is_installing =
                done.received_snapshot.is_some() || self.deferred_syncs.pending().is_some();
            if is_installing {
                done.all_synced = false;
                done.recorded_snapshot = None;
            }
        }

        // Handle the space and flush results immediately. Deferring them could deadlock, because a
        // snapshot installation waits for the running flush, which waits for this sync.
        self.space.on_wal_synced(&done);
        if done.appended_bytes > 0 {
            self.backpressure.on_synced(done.duration_ms);
            self.backpressure.begin_batch(self.is_pipelined());
            self.raft_snapshots.on_appended(done.appended_bytes);
        }
        if let Some(rights) = done.stored_rights {
            self.probation.stored = rights;
        }
        if done.has_retired_segment {
            self.upkeep.on_segment_retired(self.now_ms, &mut self.counters);
        }
        if done.all_synced {
            self.writer.on_wal_fully_synced(&mut self.out);
        }
        if let Some(index) = done.recorded_snapshot {
            self.on_snapshot_recorded(index);
        }

        for message in self.deferred_syncs.push(done, self.member_id) {
            self.send(message);
        }
        self.process_deferred_syncs();
    }

    /// Notes that the WAL record of the raft snapshot at `index` is durable, which releases the
    /// older segments.
    fn on_snapshot_recorded(&mut self, index: LogIndex) {
        self.raft_snapshots.on_recorded(index);
        if self.space.is_low() {
            self.out.wal_tasks.push(WalTask::Purge { keep_from: None });
        }

        tracing::info!(snapshot_index = index.0, "saved snapshot to disk");
    }

    /// Delivers the raft responses of completed WAL syncs in order. Stops at a snapshot from the
    /// leader, which must be installed first.
    pub(crate) fn process_deferred_syncs(&mut self) {
        while let Some(messages) = self.deferred_syncs.pop() {
            failpoint::point!("raftBeforeAdvance");
            for message in messages {
                self.send(message);
            }
        }

        if let Some(metadata) = self.deferred_syncs.pending()
            && !self.writer.is_busy()
        {
            self.start_install(metadata.clone());
        }
    }
}
