//! Builds a member from its opened files, and replays its log.

use super::boot::{BootConfig, Opened, identity};
use super::phase::Phase;
use crate::consensus::apply::ApplyQueue;
use crate::consensus::catch_up::CatchUp;
use crate::consensus::probation::Probation;
use crate::context::context;
use crate::event_loop::Effects;
use crate::integrity::lineage::ProvenanceState;
use crate::reads::read_index::ReadIndexQueue;
use crate::requests::backpressure::Backpressure;
use crate::requests::forward::Forwarder;
use crate::requests::leases;
use crate::storage::backend_writer::BackendWriter;
use crate::storage::compaction;
use crate::storage::disk_space::DiskSpace;
use crate::storage::raft_snapshots::RaftSnapshots;
use crate::storage::revision_ages::RevisionAges;
use crate::telemetry::events::{self, BackendSize};
use crate::text::{hex, size_text};
use crate::{Config, Fatal, IdGenerator, Layout, Member, Output, WalTask, WalWriter};
use api::raft::{EntryKind, Snapshot, SnapshotMetadata};
use api::version::Version;
use api::{Identity, Lineage, LogIndex, MemberId};
use bytes::Bytes;
use raft::{MemoryStorage, RawNode};
use std::path::Path;
use store::Store;
use wal::Replay;

/// Bytes of the raft log's memory limit that allow one more unacknowledged append to a follower.
/// It is several times what the follower needs to queue an append, apart from its entries.
const INFLIGHT_MESSAGE_BYTES: usize = 8 << 10;
/// Number of unacknowledged appends to a follower that Go etcd allows.
const INFLIGHT_MESSAGES_MIN: usize = 512;

/// Returns how many appends to a follower may be unacknowledged. One with a slow disk applies those
/// that it cannot acknowledge yet.
fn max_inflight_messages(config: &Config) -> usize {
    // etcd's suites make a follower fall behind by dropping its acknowledgments.
    if failpoint::is_armed("raftDropPipelinedAppResp") {
        return INFLIGHT_MESSAGES_MIN;
    }

    (config.tuning.max_log_bytes / INFLIGHT_MESSAGE_BYTES).max(INFLIGHT_MESSAGES_MIN)
}

/// Defragments the backend at startup if that frees at least `threshold` bytes (etcd
/// `maybeDefragBackend`). Logs a warning and continues if the disk is too full.
fn defragment(store: &mut Store, path: &Path, threshold: u64) -> Result<(), Fatal> {
    let size = store.size();
    let in_use = store.size_in_use();
    if size.abs_diff(in_use) < threshold {
        tracing::info!(
            current_db_size_bytes = size,
            current_db_size = size_text(size),
            current_db_size_in_use_bytes = in_use,
            current_db_size_in_use = size_text(in_use),
            bootstrap_defrag_threshold_bytes = threshold,
            bootstrap_defrag_threshold = gocompat::format_bytes(threshold),
            "Skipping defragmentation"
        );
        return Ok(());
    }

    let before = BackendSize::of(store);
    events::defragmenting(path, before);

    let mut work = store.defragment();
    match work.run(&|_| ()) {
        Ok(()) => {}
        Err(store::Error::Refused(e)) => {
            tracing::warn!(error = %e, "failed to defragment");
            return Ok(());
        }
        Err(e) => return Err(e.into()),
    }

    store.finish_defragment(work);
    events::defragmented(path, before, BackendSize::of(store), None);
    Ok(())
}

/// Builds the member and its WAL writer from the `opened` files.
pub(super) fn assemble<T>(
    boot: BootConfig,
    layout: &Layout,
    opened: Opened,
) -> Result<(Member<T>, WalWriter), Fatal> {
    let Opened { mut wal, replay, mut store, snapshot, snapshotter, provenance, is_provenance_new } =
        opened;
    let Identity { member_id, cluster_id } = identity(&replay.metadata)?;

    // The WAL may be new, or this start may have changed the lineage.
    wal.set_lineage(provenance.history.lineage)?;

    // The next start takes matching checksums as a sign that the provenance describes the backend.
    store.remove_stale_checksums();

    // Load the backend's state.
    if let Some(threshold) = boot.member.tuning.defrag_threshold_bytes {
        defragment(&mut store, &layout.db, threshold)?;
    }

    crate::reads::rewind::mark(&mut store, &provenance);
    store.set_identity(Identity { cluster_id, member_id });
    let (applied, _) = store.publish();
    tracing::info!(current_rev = applied.revision().0, "kvstore restored");

    for alarm in applied.alarms() {
        tracing::warn!(
            alarm = alarm.alarm().as_str_name(),
            from = hex(MemberId(alarm.member_id)),
            "alarm is still active"
        );
    }

    // Start raft with the WAL's entries.
    let metadata = SnapshotMetadata {
        conf_state: applied.conf_state().clone(),
        index: snapshot.index,
        term: snapshot.term,
    };
    let mut storage = MemoryStorage::new();
    storage.restore(Snapshot { data: Bytes::new(), metadata }, replay.hard_state);
    storage.append(&replay.entries);

    let files = boot.files();
    let ages = RevisionAges::load(&boot, layout);
    let config = boot.member;
    assert!(config.release_entries >= 1, "`Config::release_entries` must be at least 1");

    // The WAL's commit index can be stale because it is not synced on its own. Everything in the
    // backend is known to be committed.
    let mut committed = applied.index().max(implied_commit_index(&replay));
    if failpoint::mutant!("commitNotRaised") {
        committed = LogIndex(0);
    }

    let raft_config = raft::Config {
        id: member_id,
        election_tick: config.election_ticks as usize,
        heartbeat_tick: 1,
        applied: snapshot.index,
        committed,
        max_size_per_msg: 1 << 20,
        // Entries stay in memory while they are in flight, even if the log has evicted them.
        max_inflight_bytes: (config.tuning.max_log_bytes as u64 / 2).max(1 << 20),
        max_inflight_msgs: max_inflight_messages(&config),
        seed: config.seed,
        pre_vote: config.pre_vote,
        fence_proposals: !failpoint::mutant!("proposalNotFenced"),
        batch_appends: true,
        skip_repeated_acks: true,
        report_unsynced: true,
        log_level: Some(raft::LogLevel::Info),
        ..raft::Config::default()
    };

    let raft = RawNode::new(raft_config, storage)
        .map_err(|e| Fatal::Config(format!("failed to start raft: {e}")))?;

    // Create the member's components.
    let catch_up = CatchUp::new(raft.last_index());
    let wal_writer =
        WalWriter::new(wal, replay.hard_state, config.max_wals, boot.disk, layout.clone());
    let mut member = Member {
        member_id,
        cluster_id,
        files,
        phase: Phase::Booted,
        now_ms: boot.now_ms,
        next_tick_ms: boot.now_ms + config.tick_ms,
        wall_offset_ms: boot.wall_ms.saturating_sub(boot.now_ms),
        raft,
        leader_term: None,
        lost_commit: None,
        probation: Probation::new(provenance.rights),
        provenance_state: ProvenanceState::new(provenance),
        leadership: Default::default(),
        health: Default::default(),
        stalls: Default::default(),
        active_since: Default::default(),
        membership: Default::default(),
        priority: Default::default(),
        auto_membership: Default::default(),
        replica: config.tuning.is_replica.then(Default::default),
        audit: config.tuning.is_audited.then(Default::default),
        versions: Default::default(),
        ids: IdGenerator::new(member_id, boot.wall_ms),
        backpressure: Backpressure::new(&config.tuning, config.max_unwritten_bytes),
        followed_memory: None,
        proposals: Default::default(),
        reads: ReadIndexQueue::new(),
        rewound_ms: 0,
        forwarder: Forwarder::new(),
        leases: leases::Leases::new(&applied, config.lease_checkpoint_ms),
        apply: ApplyQueue::new(store),
        applied,
        writer: BackendWriter::new(boot.now_ms),
        raft_snapshots: RaftSnapshots::new(snapshotter, snapshot.index, boot.now_ms),
        compaction: compaction::CompactionState::new(&config, ages, boot.now_ms),
        space: DiskSpace::new(boot.wal.segment_bytes),
        quota: Default::default(),
        upkeep: crate::storage::upkeep::Upkeep::new(&config, boot.now_ms),
        comparison: Default::default(),
        wait_state: Default::default(),
        recovery_order: None,
        recovered_from: None,
        recovered_lineage: Lineage::UNKNOWN,
        start_decision: None,
        peer_flags: Default::default(),
        move_state: Default::default(),
        disk_monitor: Default::default(),
        snapshot_check: Default::default(),
        deferred_syncs: Default::default(),
        outgoing_snapshots: Default::default(),
        catch_up,
        counters: Default::default(),
        events: Default::default(),
        out: Effects {
            messages: Vec::new(),
            wal_tasks: vec![WalTask::CheckSpace],
            outputs: Vec::new(),
        },
        config,
    };

    member.update_vote_floor();

    // Queue the work that the files call for. Only the database tells a new member of a rewind.
    if member.applied.is_rewound() {
        member.versions.last_withheld_index = member.provenance().history.forced_at;
    }
    if let Some(cluster) = member.applied.cluster_version().and_then(Version::parse) {
        member.snapshot_v2_entries(cluster);
    }
    if is_provenance_new {
        member.provenance_state.save(&mut member.out.wal_tasks);
    }
    Ok((member, wal_writer))
}

/// Returns an index that must be committed even if the stored commit index is stale: that of the
/// second-to-last conf change in the WAL, or 0.
///
/// A leader proposes a conf change only after applying the previous one, so all but the last are
/// committed. A member that campaigned without applying them could win with a quorum that is two
/// changes out of date.
fn implied_commit_index(replay: &Replay) -> LogIndex {
    let mut changes = replay.entries.iter().rev().filter(|entry| entry.kind != EntryKind::Normal);
    changes.nth(1).map_or(LogIndex(0), |entry| entry.index)
}

impl<T> Member<T> {
    /// Replays committed entries. A sole voter then campaigns without waiting for an election
    /// timeout.
    pub(super) fn recover(&mut self, wal_writer: &mut WalWriter) -> Result<(), Fatal> {
        self.replay(wal_writer)?;
        self.provenance_state.record_members(context!(self), &mut self.out.wal_tasks);
        self.replay(wal_writer)?;

        self.update_vote_floor();
        if self.applied.conf_state().voters != [self.member_id] {
            return Ok(());
        }

        // No peer can have a lineage that this one would conflict with.
        if self.provenance().history.lineage == Lineage::UNKNOWN && !self.has_peers() {
            let lineage = Lineage::from_random(self.config.seed);
            self.provenance_state.adopt_lineage(lineage, &mut self.out.wal_tasks);
        }

        // A member without peers fetches no statuses.
        if !self.has_peers() {
            self.review_floor(&self.peer_status(), &[]);
        }

        self.raft.campaign();
        self.replay(wal_writer)?;
        self.provenance_state.record_members(context!(self), &mut self.out.wal_tasks);
        Ok(())
    }

    /// Applies all committed entries. It does not need to yield, because no clients are served yet.
    fn replay(&mut self, wal_writer: &mut WalWriter) -> Result<(), Fatal> {
        self.advance_with(wal_writer)?;
        while self.raft.has_ready() || self.apply.has_work() {
            // This makes progress on a full disk too, because `advance` applies entries before it
            // starts another flush.
            if self.is_apply_paused() {
                self.flush_during_replay()?;
            }

            // No watcher needs the published states yet, and each retains old index nodes.
            self.out.outputs.retain(|output| !matches!(output, Output::Published { .. }));
            self.advance_with(wal_writer)?;
        }
        Ok(())
    }

    /// Runs the job for which apply waits, because the flush thread does not exist yet.
    fn flush_during_replay(&mut self) -> Result<(), Fatal> {
        for output in std::mem::take(&mut self.out.outputs) {
            match output {
                Output::Flush(job) => self.writer.on_job_done(job.run(&|_| ())?),
                other => self.out.push(other),
            }
        }
        self.complete_job()?;

        // The backup starts from the last flush, and does not expect the changes before it.
        let flushed = self.applied.db_snapshot_point();
        self.out.outputs.retain(|output| match output {
            Output::Captured { deltas, .. } => deltas.extends_past(flushed),
            _ => true,
        });
        Ok(())
    }
}
