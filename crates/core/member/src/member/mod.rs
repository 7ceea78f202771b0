//! The member state machine. It owns raft, pending client requests, lease timers and all other
//! decisions that must be serialized.
//!
//! The runtime drives it through [`Member::handle`] and [`Member::step`]; see `event_loop.rs`.
//! [`Member`] itself only coordinates: each queue and timer belongs to one of its components.
//! Invariants:
//!
//! * Entries are applied only when committed **and** locally durable, so consistent index ≤ last
//!   WAL index.
//! * No reply or watch event is sent before its entry is durable.
//! * At most one backend flush runs at a time. The flush precedes the `.snap` file, which precedes
//!   the release of WAL segments.
//! * Only the leader proposes to revoke an expired lease, and only into its own log. Apply does not
//!   check the expiry again.

mod actions;
mod admit;
mod apply;
mod auto_membership;
mod autopilot;
mod backend_writer;
mod backpressure;
mod boot;
mod compaction;
mod comparison;
mod disk_monitor;
mod disk_space;
mod event_loop;
mod events;
mod flush;
mod flush_job;
mod force;
mod forward;
mod held;
mod install;
mod leadership;
mod leases;
mod lifecycle;
mod lineage;
mod member_set;
mod membership;
mod outgoing_snapshots;
mod peers;
mod proposals;
mod quota;
mod raft_snapshots;
mod read_index;
mod ready;
mod recovery;
mod replies;
mod snapshot_check;
mod stats;
mod upkeep;
mod verify;
mod versions;
mod wal_sync;

pub use actions::{Action, ActionCounts};
pub use admit::APPLY_GAP_MAX;
pub use apply::{ApplyDone, ApplyJob};
pub use autopilot::Autopilot;
pub use boot::{BootConfig, InitialCluster, InitialMember, Joined};
pub(crate) use boot::{identity, is_sole_voter};
pub use event_loop::{Effects, Input, Output};
pub use flush_job::{FlushDone, FlushJob, JobKind};
pub use forward::ForwardAttempt;
pub use install::db_snapshot_name;
pub(crate) use membership::change as conf_change;
pub use outgoing_snapshots::{RELEASE_DELAY_MS, RELEASE_ENTRIES};
pub use peers::PeerMessage;
pub use proposals::Outcome;
pub use raft_snapshots::PURGE_INTERVAL_MS;
pub(crate) use raft_snapshots::raft_snapshot;
pub use stats::{Counters, MemberStats};
pub use verify::Verify;

use crate::autocompact::Policy;
use crate::{IdGenerator, Principal, Request, WalTask};
use api::{ClusterId, Identity, LogIndex, MemberId, Term};
use proposals::{Internal, Proposals, Waiter};
use raft::RawNode;
use std::sync::Arc;
use store::Applied;

/// Configuration of a member. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    pub client_urls: Vec<String>,
    /// Duration of a raft tick, which is also the heartbeat interval.
    pub tick_ms: u64,
    pub election_ticks: u64,
    /// Enables raft's pre-vote phase, so that a rejoining member does not disrupt the cluster.
    pub pre_vote: bool,
    /// Seed for the randomized election timeout.
    pub seed: u64,
    /// Number of applied entries that triggers a new `.snap` file.
    pub snapshot_count: u64,
    /// Number of raft entries kept in memory after a raft snapshot, so that slow followers can
    /// catch up.
    pub catchup_entries: u64,
    /// Number of applied entries between compactions of the in-memory raft log; at least 1. See
    /// [`RELEASE_ENTRIES`].
    pub release_entries: u64,
    /// How long to postpone raft log compaction after sending a database snapshot to a follower.
    /// See [`RELEASE_DELAY_MS`].
    pub release_delay_ms: u64,
    pub max_snapshots: usize,
    pub max_wals: usize,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// Backend size quota in bytes; 0 or less disables it.
    pub quota_bytes: i64,
    pub auto_compaction: Option<Policy>,
    /// Number of revisions in one batch of a compaction.
    pub compaction_batch: usize,
    /// Minimum average time per compaction batch, or 0 for no rate limit.
    pub compaction_sleep_ms: u64,
    /// Rejects membership changes that could cause quorum loss.
    pub strict_reconfig_check: bool,
    /// Interval between lease checkpoints (feature gate `LeaseCheckpoint`); `None` disables them.
    pub lease_checkpoint_ms: Option<u64>,
    pub tuning: Tuning,
    /// Size of unflushed new records, in bytes, that triggers a backend flush. New records are
    /// appended, so frequent small flushes cost the same as a few large ones. Other changes, such
    /// as deletions and overwrites, trigger a flush only when all unflushed changes together use
    /// `4 * flush_bytes` of memory.
    pub flush_bytes: usize,
    /// Maximum time that a change waits before a backend flush starts.
    pub flush_interval_ms: u64,
    /// Memory limit in bytes, applied separately to unflushed changes and to uncommitted proposals.
    /// New proposals are rejected while either exceeds it.
    pub max_unwritten_bytes: usize,
}

impl Config {
    /// Returns the minimum election timeout in milliseconds.
    fn election_timeout_ms(&self) -> u64 {
        self.tick_ms * self.election_ticks
    }
}

/// Feature gates and rarely changed settings. The defaults match Go etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Feature gate `FastLeaseKeepAlive`: the leader renews a known lease without waiting to apply
    /// the entries that do not affect it. Go etcd does not even wait for its revocation (etcd issue
    /// 20615).
    pub fast_lease_keep_alive: bool,
    /// Interval at which the leader checks whether a downgrade has finished; 0 disables the check.
    pub downgrade_check_ms: u64,
    /// Number of unflushed entries that triggers a backend flush.
    pub flush_entries: Option<u64>,
    /// Maximum burst of extra backend flushes that start as soon as the member has applied its
    /// whole log; 0 disables them. The allowance refills by one per [`Config::flush_interval_ms`].
    /// Occasional writes therefore reach the backend file promptly, as with Go etcd's 100 ms
    /// commits, while sustained writes are still batched.
    pub idle_flushes: u64,
    /// Defragments the backend at startup if that frees at least this many bytes.
    pub defrag_threshold_bytes: Option<u64>,
    /// Discard v2 keys, users and roles instead of refusing a directory or a leader's snapshot that
    /// has any.
    pub drop_v2_data: bool,
    /// Maximum number of keys that a request deletes in one apply job.
    /// It has no flag; simulations lower it.
    pub deletes_per_step: usize,
    /// Bytes of writes that are admitted during any backend flush before backpressure delays them.
    /// It has no flag; simulations lower it.
    pub stall_bytes: usize,
    /// Number of unapplied entries at which backpressure delays writes. It has no flag; simulations
    /// lower it.
    pub stall_entries: u64,
    /// Number of writes that a member without peers commits with one WAL sync, per millisecond that
    /// a sync takes. It has no flag; simulations lower it.
    pub batch_entries: u64,
    /// Bytes of entries after which a raft snapshot is taken even before `--snapshot-count`
    /// entries, because a restart loads all entries since the last one. It has no flag; tests lower
    /// it.
    pub snapshot_bytes: u64,
    /// Period over which the database's growth is measured. It has no flag; simulations lower it.
    pub space_window_ms: u64,
    /// How long usage must stay well below the quota before NOSPACE is cleared. It has no flag;
    /// simulations change it.
    pub nospace_clear_ms: u64,
    /// Unused bytes in the backend file that are never worth reclaiming. It has no flag;
    /// simulations lower it.
    pub reclaim_min_bytes: u64,
    /// Pause between two scrubs of the backend and the WAL (`--scrub-interval`); `None` disables
    /// them.
    pub scrub_interval_ms: Option<u64>,
    /// Pause between two fetches of the peers' statuses.
    pub compare_interval_ms: u64,
    /// Whether the member compares its state with its peers', and stops if it has diverged.
    pub compares_digests: bool,
    /// Whether the peer port admits only members. If not, a machine may not add itself while
    /// authentication is enabled, because it would get all data without any permission.
    pub is_peer_port_restricted: bool,
    /// Whether the flags let this machine join a cluster by itself once it has no data.
    pub joins_by_itself: bool,
    /// Shortens the first election once two peers are connected
    /// (`--initial-election-tick-advance`).
    pub initial_election_tick_advance: bool,
    /// Enables the automatic actions that change history or membership (`--autopilot`).
    pub autopilot: Option<Autopilot>,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            batch_entries: backpressure::BATCH_ENTRIES,
            snapshot_bytes: 256 << 20,
            space_window_ms: 10_000,
            nospace_clear_ms: 10_000,
            reclaim_min_bytes: 1 << 20,
            scrub_interval_ms: Some(3_600_000),
            compare_interval_ms: 2000,
            compares_digests: true,
            is_peer_port_restricted: false,
            joins_by_itself: false,
            fast_lease_keep_alive: true,
            downgrade_check_ms: 5000,
            flush_entries: None,
            idle_flushes: 0,
            defrag_threshold_bytes: None,
            drop_v2_data: false,
            // Deleting this many keys takes about 20 ms.
            deletes_per_step: 10_000,
            stall_bytes: backpressure::MIN_BYTE_BUDGET,
            stall_entries: backpressure::UNAPPLIED_MAX,
            initial_election_tick_advance: true,
            autopilot: None,
        }
    }
}

/// Returns the default server-side request timeout: 5 s plus two election timeouts.
fn request_timeout_ms(config: &Config) -> u64 {
    5000 + 2 * config.election_timeout_ms()
}

/// One member of a cluster. `T` is the responder: an opaque handle that the runtime uses to deliver
/// a response to its caller.
pub struct Member<T> {
    config: Config,
    member_id: MemberId,
    cluster_id: ClusterId,
    files: install::Files,
    phase: lifecycle::Phase,
    now_ms: u64,
    next_tick_ms: u64,
    /// Offset that converts the runtime's monotonic clock to milliseconds since the Unix epoch.
    wall_offset_ms: u64,

    // Raft, leadership and cluster membership.
    raft: RawNode,
    /// The term in which this member is the leader, as of the last `update_leadership` call; `None`
    /// if it is not the leader.
    leader_term: Option<Term>,
    /// The term and commit index of a heartbeat that is beyond the local log, which means that
    /// acknowledged entries were lost.
    lost_commit: Option<(Term, LogIndex)>,
    history: lineage::ProvenanceState,
    leadership: leadership::Leadership,
    membership: membership::Membership<T>,
    versions: versions::Versions,

    // Requests in progress.
    ids: IdGenerator,
    backpressure: backpressure::Backpressure<crate::Call<T>>,
    proposals: Proposals<T>,
    reads: read_index::ReadIndexQueue<T>,
    forwarder: forward::Forwarder<T>,
    leases: leases::Leases<T>,

    // Applying entries, and the state on disk.
    apply: apply::ApplyQueue,
    /// The latest applied state that was published to readers. It does not yet include the entries
    /// that a running `ApplyJob` is applying.
    applied: Arc<Applied>,
    writer: backend_writer::BackendWriter<T>,
    raft_snapshots: raft_snapshots::RaftSnapshots,
    compaction: compaction::CompactionState<T>,
    space: disk_space::DiskSpace,
    quota: quota::QuotaMonitor,
    upkeep: upkeep::Upkeep,
    comparison: comparison::Comparison,
    /// An operator's order that waits for the next statuses of the peers.
    recovery_order: Option<crate::repair::Order>,
    /// See [`MemberStatus::recovered_from`](crate::status::MemberStatus::recovered_from).
    recovered_from: Option<api::LogPosition>,
    disk_monitor: disk_monitor::DiskMonitor,
    snapshot_check: snapshot_check::SnapshotCheckState,
    deferred_syncs: wal_sync::DeferredSyncs,
    outgoing_snapshots: outgoing_snapshots::OutgoingSnapshots,

    // Metrics, log events and the effects for the runtime to carry out.
    counters: Counters,
    events: events::EventLog,
    out: Effects<T>,
}

impl<T> Member<T> {
    /// Returns when [`Member::step`] must be called next even without input, in milliseconds of the
    /// runtime's monotonic clock.
    pub fn next_tick_ms(&self) -> u64 {
        if self.phase == lifecycle::Phase::Stopping {
            return self.now_ms + self.config.tick_ms;
        }
        if self.has_backlog() {
            return self.now_ms;
        }

        let due_ms = self.compaction_due_ms().min(self.forwarder.next_retry_ms());
        self.next_tick_ms.min(due_ms).max(self.now_ms)
    }

    /// Returns whether work remains for another step: expired leases, a raft `Ready`, committed
    /// entries or delayed writes.
    pub fn has_backlog(&self) -> bool {
        let can_revoke_leases = self.leader_term.is_some() && self.leases.can_revoke();
        can_revoke_leases
            || self.raft.has_ready()
            || self.apply.has_work()
            || self.backpressure.has_ready(self.now_ms)
    }

    /// Advances the clock to `now_ms` and runs the timers that are due.
    pub fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);

        let mut ticks = 0;
        while self.next_tick_ms <= self.now_ms {
            self.next_tick_ms += self.config.tick_ms;
            ticks += 1;
            // After a process pause, give raft less than an election timeout of ticks. A follower
            // that has just heard from the leader must not campaign only because it was paused.
            if ticks < self.config.election_ticks {
                self.raft.tick();
            }
        }

        if !failpoint::mutant!("revokeGuardForgotten") {
            self.update_leadership();
        }

        if ticks > 0 {
            self.run_timers();
        }
        self.tick_compaction();
    }

    /// Runs the timers of the components, once after one or more raft ticks.
    ///
    /// The caller has updated `leader_term`, on which every leader-only timer relies. The comments
    /// state the other dependencies. Elsewhere, the order affects only that of the effects.
    fn run_timers(&mut self) {
        // A held proposal fails first, with the definite error that it was never proposed.
        self.prune_held();
        self.expire_waiters();
        self.leadership.observe(self.now_ms, self.raft.leader());

        // The first two also react to a request that did not fit. The disk monitor forgets that
        // request when it measures the disk again.
        self.tick_events();
        self.tick_quota();
        self.tick_disk_monitor();

        self.tick_membership();
        self.complete_transfers();
        self.tick_leases();
        self.tick_versions();

        // Reclaim uses the growth and the free space that were measured above.
        if self.raft_snapshots.tick_purge(self.now_ms) {
            self.out.wal_tasks.push(WalTask::Purge);
        }
        self.tick_log_compaction();
        self.tick_autocompaction();
        self.tick_reclaim();
        self.tick_wal_repair();

        self.tick_comparison();
        self.tick_foreign_peers();
        self.save_term_starts();

        // The WAL writer measures its space after the purge that was queued above.
        if self.space.is_wal_full() {
            self.out.wal_tasks.push(WalTask::CheckSpace);
        }
    }

    /// Returns whether an apply job is running or an entry is partially applied. None of their
    /// changes are visible in the published state.
    pub fn is_mid_apply(&self) -> bool {
        !self.apply.is_idle()
    }

    /// Returns the latest applied state that was published to readers.
    pub fn applied(&self) -> &Arc<Applied> {
        &self.applied
    }

    /// Returns the raft node for inspection.
    pub fn raft(&self) -> &RawNode {
        &self.raft
    }

    /// Returns the leader's ID, or `MemberId::NONE` if no leader is known.
    pub fn leader(&self) -> MemberId {
        self.raft.leader()
    }

    /// Returns milliseconds since the Unix epoch, computed from the wall clock at startup plus
    /// elapsed monotonic time.
    fn wall_ms(&self) -> u64 {
        self.now_ms + self.wall_offset_ms
    }

    /// Returns the member ID and the cluster ID.
    pub fn identity(&self) -> Identity {
        Identity { member_id: self.member_id, cluster_id: self.cluster_id }
    }

    /// Returns the number of pending proposals and queued linearizable reads.
    pub fn waiting(&self) -> usize {
        self.proposals.len() + self.reads.waiting()
    }

    /// Returns the responders of the requests that the next step starts to forward to the leader.
    pub fn new_forwards(&self) -> impl Iterator<Item = &T> {
        self.forwarder.new_responders()
    }

    /// Queues a request that only the leader can serve.
    fn forward(&mut self, responder: T, principal: Principal, request: Request) {
        self.forwarder.push(forward::PendingForward {
            responder,
            principal,
            request,
            auth_revision: self.applied.auth().revision(),
            deadline_ms: self.now_ms + request_timeout_ms(&self.config),
        });
    }

    /// Moves the outputs produced since the last call to `into`, in order.
    pub fn take_outputs(&mut self, into: &mut Vec<Output<T>>) {
        self.log_elections();
        into.append(&mut self.out.outputs);
    }

    fn reply(&mut self, responder: T, result: Outcome) {
        self.out.push(Output::Reply { responder, result });
    }

    /// Fails a pending proposal with `e`. Internal proposals are retried by their own timers.
    fn fail_proposal(&mut self, waiter: Waiter<T>, e: api::Error) {
        if let Waiter::Internal(Internal::Revoke(_)) = waiter {
            self.leases.revoke_done();
        }
        if let Waiter::Internal(Internal::Compaction(revision)) = waiter {
            self.log_auto_compaction_ended(revision, Some(&e));
        }

        // A client that waits for the NOSPACE alarm gets `NoSpace` even if the alarm proposal
        // failed, although its write may have been applied. The next request that exceeds the quota
        // proposes the alarm again.
        let e = if let Waiter::NoSpace(_) = waiter { api::Error::NoSpace } else { e };
        if let Some(responder) = waiter.into_responder() {
            self.counters.proposals_failed += 1;
            self.reply(responder, Err(e));
        }
    }

    fn expire_waiters(&mut self) {
        let expired = self.proposals.expire(self.now_ms);
        if !expired.is_empty() {
            let proposed_at_ms = self.now_ms.saturating_sub(request_timeout_ms(&self.config));
            let error = self.timeout_error(proposed_at_ms);
            for waiter in expired {
                self.fail_proposal(waiter, error.clone());
            }
        }

        let timed_out = self.reads.remove_if(|read| read.deadline_ms <= self.now_ms);
        self.counters.reads_failed += timed_out.len() as u64;
        if !timed_out.is_empty() {
            tracing::warn!(
                timeout = events::duration_text(request_timeout_ms(&self.config)),
                "timed out waiting for read index response (local node might have slow network)"
            );
        }
        for responder in timed_out {
            self.reply(responder, Err(api::Error::Timeout));
        }
    }
}
