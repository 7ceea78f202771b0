//! Database snapshots between members: those sent to followers that are too far behind, and the one that a leader sends.
//!
//! A leader's MsgSnap becomes a *merged* snapshot (reference/peer-protocol.md section 5): the image of the page store right
//! after a checkpoint, and an envelope that says which index, term and members it is of. From the moment that the image is of
//! until the follower has passed it, the log in memory is not shortened: the follower wants what comes behind.
//!
//! A follower's transport has stored the image as `INDEX.snap.db` before raft hears of it. When the log holds the snapshot,
//! the image takes the database's place: a job like a checkpoint, which takes as long as reading all keys. A crash in between is
//! settled at the next start: the log's newest snapshot is above the database, and the image is there. So peers are told at once
//! what the log holds, votes and the entries behind the snapshot, and a cluster that needs this member goes on; only this
//! member's own raft hears of it when the database is there, and what is to be applied waits. Reads are answered from the
//! database before, meanwhile.

use super::checkpoint::CheckpointJob;
use super::{Member, Output};
use crate::{Fatal, Layout, TokenChange};
use api::raft::{Message, Snapshot, SnapshotMetadata};
use bytes::Bytes;
use disk::SharedDisk;
use std::collections::BTreeMap;
use std::path::PathBuf;
use store::Store;
use store::lessor::Lessor;

/// The log is kept for so long for a follower that got a snapshot and is not heard of, or that has another leader by now (etcd
/// `releaseDelayAfterSnapshot`, there for all).
pub const RELEASE_DELAY_MS: u64 = 30_000;

/// The log in memory is looked at each time that so many entries were applied (etcd `memorySnapshotCount`).
pub const RELEASE_ENTRIES: u64 = 100;
/// Memory that applied entries may take, bytes. etcd has no such limit: 5000 entries of 1 MiB are 5 GiB there.
const LOG_BYTES: usize = 256 << 20;
/// … while a follower is about to want them. Past it the follower will need another snapshot, which is better than a leader
/// without memory.
const HELD_LOG_BYTES: usize = 1 << 30;

/// Where the member's files are.
#[derive(Clone, Debug)]
pub struct Files {
    pub disk: SharedDisk,
    pub layout: Layout,
    pub store: store::Options,
}

impl Files {
    /// Where the transport leaves a leader's database.
    fn image(&self, index: u64) -> PathBuf {
        self.layout.snap.join(image_name(index))
    }
}

/// Snapshots to peers.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// Peers that need one, and raft's message to each; its own snapshot is replaced.
    wanted: BTreeMap<u64, Message>,
    /// Those that the running checkpoint is for.
    frozen: Vec<Message>,
    /// Those that were sent, by peer, until the peer has passed them.
    sent: BTreeMap<u64, Sent>,
}

/// A snapshot that a peer has not passed yet.
#[derive(Debug)]
struct Sent {
    index: u64,
    /// When the log is no longer kept for it, ms; `None` while it is on its way.
    until_ms: Option<u64>,
}

impl Snapshots {
    pub fn are_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// A checkpoint begins: the images will be what is frozen now, and `envelope` says what that is.
    pub fn frozen(&mut self, envelope: Option<Snapshot>) {
        let Some(envelope) = envelope else { return };
        let wanted = std::mem::take(&mut self.wanted).into_values();
        self.frozen.extend(wanted.map(|message| Message { snapshot: Some(envelope.clone()), ..message }));
    }

    /// The checkpoint came to nothing.
    pub fn thawed(&mut self) {
        let frozen = std::mem::take(&mut self.frozen);
        for message in frozen {
            self.wanted.entry(message.to).or_insert(message);
        }
    }

    /// Whether the log must go on from where a snapshot ends. Raft knows of a snapshot from the moment that it wants one.
    fn hold_log(&self) -> bool {
        self.are_wanted() || !self.frozen.is_empty() || !self.sent.is_empty()
    }

    /// What a leader of another term wanted is nobody's business any more.
    pub fn follow_leadership(&mut self, leads: Option<u64>) {
        self.wanted.retain(|_, message| Some(message.term) == leads);
    }

    /// Forgets those for members that are gone: nobody reports how their transfers ended.
    fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.wanted.retain(|peer, _| is_member(*peer));
        self.frozen.retain(|message| is_member(message.to));
        self.sent.retain(|peer, _| is_member(*peer));
    }
}

/// The name under which the transport leaves a leader's image.
pub fn image_name(index: u64) -> PathBuf {
    format!("{index:016x}.snap.db").into()
}

/// Moves the image of a leader's snapshot to the database's place.
///
/// # Errors
/// There is none, or the disk failed.
pub fn adopt_image(files: &Files, index: u64) -> Result<(), Fatal> {
    let Files { disk, layout, .. } = files;
    let image = files.image(index);
    let failed = |e: std::io::Error| {
        Fatal::new(format!(
            "failed to find database snapshot file (snap: snapshot file doesn't exist): {}: {e}",
            image.display()
        ))
    };
    disk.rename(&image, &layout.db).map_err(failed)?;
    disk.sync_dir(&layout.snap).map_err(failed)
}

/// A leader's database that is to take the place of ours. Opening it reads all its keys: not a thing for the core's thread,
/// which has heartbeats to answer.
#[derive(Debug)]
pub struct Install {
    files: Files,
    metadata: SnapshotMetadata,
}

/// … and that is open now.
#[derive(Debug)]
pub struct Installed {
    store: Store,
    metadata: SnapshotMetadata,
}

impl Install {
    pub fn index(&self) -> u64 {
        self.metadata.index
    }

    /// Moves the image to the database's place and opens it.
    ///
    /// # Errors
    /// There is none, it is of another index, or the disk failed.
    pub fn run(self) -> Result<Installed, Fatal> {
        let Install { files, metadata } = self;
        failpoint::point!("applyBeforeOpenSnapshot");
        adopt_image(&files, metadata.index)?;
        let mut store = Store::open(files.disk.clone(), &files.layout.db, files.store)?;
        let index = store.consistent_index();
        if index != metadata.index {
            return Err(Fatal::new(format!(
                "the leader's database is of index {index}, its snapshot of {}: this member can't go on; remove it, clear its \
                 data directory and add it again",
                metadata.index
            )));
        }
        store.settle_members(&metadata.conf_state);
        tracing::info!("applySnapshot: opened snapshot backend");
        failpoint::point!("applyAfterOpenSnapshot");
        Ok(Installed { store, metadata })
    }
}

impl<T> Member<T> {
    /// Raft wants a peer to have a snapshot.
    pub(super) fn want_snapshot(&mut self, message: Message) {
        self.snapshots.wanted.insert(message.to, message);
    }

    /// A checkpoint is durable: its image goes to those it was made for.
    pub(super) fn send_snapshots(&mut self) {
        for message in std::mem::take(&mut self.snapshots.frozen) {
            let index = message.snapshot.as_ref().map_or(0, |snapshot| snapshot.metadata.index);
            self.snapshots.sent.insert(message.to, Sent { index, until_ms: None });
            self.out.push(Output::SendSnapshot { message, applied: self.applied.clone() });
        }
    }

    /// Whether the transport has left it. To install one that is not there would end this member.
    pub(super) fn has_image(&self, index: u64) -> bool {
        self.files.disk.exists(&self.files.image(index)).unwrap_or(true)
    }

    /// Deletes a leader's database that is not about to be installed. Should a crash bring it back, the next start deletes it. (The
    /// driver's disk gives its room back bit by bit, elsewhere.)
    pub(super) fn drop_unwanted_image(&self, index: u64) {
        let is_wanted = self.applied.index() < index && self.raft.basic_status().hard_state.commit >= index;
        if !is_wanted && let Err(e) = self.files.disk.remove_file(&self.files.image(index)) {
            tracing::warn!(path = %self.files.image(index).display(), error = %e, "failed to remove orphaned .snap.db file");
        }
    }

    pub(super) fn snapshot_sent(&mut self, peer: u64, arrived: bool) {
        let until_ms = self.now_ms + self.config.release_delay_ms;
        match self.snapshots.sent.get_mut(&peer) {
            Some(sent) if arrived => sent.until_ms = Some(until_ms),
            _ => drop(self.snapshots.sent.remove(&peer)),
        }
    }

    /// Members changed.
    pub(super) fn forget_snapshots_of_others(&mut self) {
        let store = &self.store;
        self.snapshots.retain(|peer| !store.is_removed(peer));
    }

    /// Forgets snapshots that their followers have passed. One that answers but is not there yet still installs: that takes as
    /// long as reading all keys.
    fn follow_snapshots(&mut self) {
        if self.snapshots.sent.is_empty() {
            return;
        }
        let (now_ms, kept_ms) = (self.now_ms, self.now_ms + self.config.release_delay_ms);
        let last = self.raft.last_index();
        // Only a leader knows how far they are.
        for (peer, progress) in self.raft.progress().filter(|_| self.leads.is_some()) {
            let Some(sent) = self.snapshots.sent.get_mut(&peer) else { continue };
            // One that installs it stores what comes behind for as long as it has memory for that.
            if progress.match_index >= sent.index && progress.match_index + self.config.catchup_entries >= last {
                sent.until_ms = Some(now_ms);
            } else if progress.recent_active {
                sent.until_ms = sent.until_ms.map(|_| kept_ms);
            }
        }
        self.snapshots.sent.retain(|_, sent| sent.until_ms.is_none_or(|until_ms| until_ms > now_ms));
    }

    /// Shortens the log in memory, unless a follower is about to want it. What is applied is in it for followers alone;
    /// those that need more get the database, and raft is told from where they go on.
    pub(super) fn tick_log_release(&mut self) {
        self.follow_snapshots();
        let held = self.snapshots.hold_log() && self.raft.storage().bytes() <= HELD_LOG_BYTES;
        let (index, storage) = (self.applied.index(), self.raft.storage());
        // After a start the page store may be ahead of what raft has handed out: that is still to come by.
        let replayed = self.raft.basic_status().applied >= index;
        let last_v2 = self.checkpointing.last_v2;
        let is_long = index >= storage.snapshot().metadata.index + self.config.release_entries
            || storage.bytes() > LOG_BYTES
            || (storage.first_index()..index).contains(&last_v2);
        let Some(term) = storage.term(index).filter(|_| is_long && replayed && !held) else { return };
        let metadata = SnapshotMetadata { index, term, conf_state: self.applied.conf_state().clone() };
        let keep = self.config.catchup_entries.min(index.saturating_sub(last_v2));
        let storage = self.raft.storage_mut();
        storage.set_snapshot(Snapshot { data: Bytes::new(), metadata });
        storage.compact_behind(index, keep, LOG_BYTES);
    }

    /// Has a leader's database put in the place of ours. Not while another job runs: it may write to the present one.
    pub(super) fn start_install(&mut self, metadata: SnapshotMetadata) {
        self.log_incoming_snapshot(&metadata, "applying snapshot");
        let files = self.files.clone();
        self.start_job(|snapshotter| CheckpointJob::install(Install { files, metadata }, snapshotter));
    }

    /// The leader's database is open: it takes over.
    pub(super) fn installed(&mut self, done: Installed) {
        let Installed { mut store, metadata } = done;
        store.set_identity(self.cluster_id, self.member_id);
        store.set_capture_prev(self.store.captures_prev());
        store.count_on(self.store.counts());
        store.inherit_logins(self.applied.auth());
        self.store = store;
        // Looked at with the next checkpoint.
        (self.store_room, self.checkpointing.again_ms) = (true, None);
        self.follow_installed(&metadata);
        self.settle_installed();
    }

    fn follow_installed(&mut self, metadata: &SnapshotMetadata) {
        self.log_incoming_snapshot(metadata, "applied snapshot");
        let (applied, _) = self.store.publish();
        if applied.auth().may_hide_revocation(self.applied.auth()) {
            self.out.push(Output::Tokens(TokenChange::AllDropped));
        }
        self.applied = applied.clone();
        self.out.push(Output::Replaced { applied });
        self.lessor = Lessor::new(self.config.lease_checkpoint_ms);
        for (id, lease) in self.applied.leases() {
            self.lessor.restore(id, lease.ttl(), lease.remaining_ttl());
        }
        (self.checkpointing.snapshot_index, self.checkpointing.recorded) = (metadata.index, metadata.index);
        self.checkpointing.since_ms = self.now_ms;
        self.members_changed();
    }
}
