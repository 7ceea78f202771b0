//! The member state machine. It owns raft, pending client requests, lease timers and all other
//! decisions that must be serialized.
//!
//! The runtime drives it through [`Member::handle`] and [`Member::step`]; see `event_loop.rs`.
//! [`Member`] itself only coordinates: each queue and timer belongs to one of its components.
//! Invariants:
//!
//! * An entry is applied once it is committed, so no reply or watch event is sent before a quorum
//!   has made it durable. A conf change, and any entry on a replica, also waits for the local WAL.
//! * No file records an entry before the local WAL has it, so consistent index ≤ last WAL index.
//! * At most one backend flush runs at a time. The flush precedes the `.snap` file, which precedes
//!   the release of WAL segments.
//! * Only the leader proposes to revoke an expired lease, and only into its own log. Apply does not
//!   check the expiry again.

use crate::config::request_timeout_ms;
use crate::consensus::health::{Health, Stalls};
use crate::consensus::priority::LeaderPriority;
use crate::consensus::probation::Probation;
use crate::consensus::{apply, catch_up, install, leadership, outgoing_snapshots, wal_sync};
use crate::context::context;
use crate::integrity::{comparison, lineage, snapshot_check, wait};
use crate::lifecycle::phase::Phase;
use crate::membership::{automatic, changes, replica, versions};
use crate::reads::read_index;
use crate::requests::proposals::{Internal, Proposals, Waiter};
use crate::requests::{backpressure, forward, leases};
use crate::storage::{backend_writer, compaction, disk_monitor, disk_space};
use crate::storage::{quota, raft_snapshots, upkeep};
use crate::telemetry::events;
use crate::text::duration_text;
use crate::{Config, Counters, Effects, IdGenerator, Outcome, Output, Principal, Request, WalTask};
use api::{ClusterId, Identity, LogIndex, MemberId, Term};
use raft::RawNode;
use std::collections::BTreeMap;
use std::sync::Arc;
use store::Applied;

/// One member of a cluster. `T` is the responder: an opaque handle that the runtime uses to deliver
/// a response to its caller.
pub struct Member<T> {
    pub(crate) config: Config,
    pub(crate) member_id: MemberId,
    pub(crate) cluster_id: ClusterId,
    pub(crate) files: install::Files,
    pub(crate) phase: Phase,
    pub(crate) now_ms: u64,
    pub(crate) next_tick_ms: u64,
    /// Offset that converts the runtime's monotonic clock to milliseconds since the Unix epoch.
    pub(crate) wall_offset_ms: u64,

    // Raft, leadership and cluster membership.
    pub(crate) raft: RawNode,
    /// The term in which this member is the leader, as of the last `update_leadership` call; `None`
    /// if it is not the leader.
    pub(crate) leader_term: Option<Term>,
    /// The term and commit index of a heartbeat that is beyond the local log, which means that
    /// acknowledged entries were lost.
    pub(crate) lost_commit: Option<(Term, LogIndex)>,
    pub(crate) provenance_state: lineage::ProvenanceState,
    pub(crate) leadership: leadership::Leadership,
    pub(crate) health: Health,
    /// The result of the last `tick_health` call.
    pub(crate) stalls: Stalls,
    pub(crate) priority: LeaderPriority,
    /// Time at which each connected peer became active, in milliseconds of the runtime's clock.
    pub(crate) active_since: BTreeMap<MemberId, u64>,
    pub(crate) membership: changes::Membership<T>,
    pub(crate) auto_membership: automatic::AutoMembership,
    /// `None` unless the member was started as a replica.
    pub(crate) replica: Option<replica::Replica>,
    pub(crate) versions: versions::Versions,

    // Requests in progress.
    pub(crate) ids: IdGenerator,
    pub(crate) backpressure: backpressure::Backpressure<crate::Call<T>>,
    /// The last [`Input::MemoryLimit`](crate::Input::MemoryLimit), and when it arrived.
    pub(crate) followed_memory: Option<(crate::memory::MemoryPlan, u64)>,
    pub(crate) proposals: Proposals<T>,
    pub(crate) reads: read_index::ReadIndexQueue<T>,
    /// For how long this process has served a [rewound](Applied::is_rewound) state.
    pub(crate) rewound_ms: u64,
    pub(crate) forwarder: forward::Forwarder<T>,
    pub(crate) leases: leases::Leases<T>,

    // Applying entries, and the state on disk.
    pub(crate) apply: apply::ApplyQueue,
    /// The latest applied state that was published to readers. It does not yet include the entries
    /// that a running `ApplyJob` is applying.
    pub(crate) applied: Arc<Applied>,
    pub(crate) writer: backend_writer::BackendWriter<T>,
    pub(crate) raft_snapshots: raft_snapshots::RaftSnapshots,
    pub(crate) compaction: compaction::CompactionState<T>,
    pub(crate) space: disk_space::DiskSpace,
    pub(crate) quota: quota::QuotaMonitor,
    pub(crate) upkeep: upkeep::Upkeep,
    pub(crate) comparison: comparison::Comparison,
    pub(crate) wait_state: wait::WaitState,
    pub(crate) probation: Probation,
    /// An operator's order that waits for the next statuses of the peers.
    pub(crate) recovery_order: Option<crate::repair::RecoveryRole>,
    /// See [`MemberStatus::recovered_from`](crate::status::MemberStatus::recovered_from).
    pub(crate) recovered_from: Option<api::LogPosition>,
    pub(crate) recovered_lineage: api::Lineage,
    pub(crate) start_decision: Option<crate::decision::Decision>,
    pub(crate) peer_flags: crate::moves::PeerFlags,
    pub(crate) move_state: crate::moves::MoveState,
    pub(crate) disk_monitor: disk_monitor::DiskMonitor,
    pub(crate) snapshot_check: snapshot_check::SnapshotCheckState,
    pub(crate) deferred_syncs: wal_sync::DeferredSyncs,
    pub(crate) outgoing_snapshots: outgoing_snapshots::OutgoingSnapshots,
    pub(crate) catch_up: catch_up::CatchUp,

    // Metrics, log events and the effects for the runtime to carry out.
    pub(crate) counters: Counters,
    pub(crate) events: events::EventLog,
    /// `None` unless the member has an audit log.
    pub(crate) audit: Option<crate::audit::LateWrites>,
    pub(crate) out: Effects<T>,
}

impl<T> Member<T> {
    /// Returns when [`Member::step`] must be called next even without input, in milliseconds of the
    /// runtime's monotonic clock.
    pub fn next_tick_ms(&self) -> u64 {
        if self.phase == Phase::Stopping {
            return self.now_ms + self.config.tick_ms;
        }
        if self.has_backlog() {
            return self.now_ms;
        }

        let due_ms = self.compaction_due_ms().min(self.forwarder.next_retry_ms());
        self.next_tick_ms.min(due_ms).min(self.flush_due_ms()).max(self.now_ms)
    }

    /// Returns whether work remains for another step: expired leases, a raft `Ready`, committed
    /// entries, delayed writes, or outputs that an input has caused.
    pub(crate) fn has_backlog(&self) -> bool {
        let can_revoke_leases = self.leader_term.is_some() && self.leases.can_revoke();
        can_revoke_leases
            || !self.out.outputs.is_empty()
            || self.raft.has_ready()
            || (self.apply.has_work() && !self.is_apply_paused())
            || self.backpressure.has_ready(self.now_ms)
    }

    /// Advances the clock to `now_ms` and runs the timers that are due.
    pub(crate) fn tick(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);

        // Raft loses the ticks that this member has missed, as in Go etcd. A member that was paused
        // or short of CPU has not read its peers' messages, and must not count that against them.
        let is_due = self.next_tick_ms <= self.now_ms;
        if is_due {
            let ticks = (self.now_ms - self.next_tick_ms) / self.config.tick_ms + 1;
            self.next_tick_ms += ticks * self.config.tick_ms;
            self.raft.tick();
        }

        if !failpoint::mutant!("revokeGuardForgotten") {
            self.update_leadership();
        }

        if is_due {
            self.run_timers();
        }
        self.tick_compaction();
    }

    /// Runs the timers of the components after a raft tick.
    ///
    /// The caller has updated `leader_term`, on which every leader-only timer relies. The comments
    /// state the other dependencies. The remaining timers are independent of each other.
    fn run_timers(&mut self) {
        // Transfers and membership changes avoid the members that this finds stalled.
        self.tick_health();

        // A held proposal fails first, with the definite error that it was never proposed.
        self.prune_held();
        self.expire_waiters();
        self.leadership.observe(self.now_ms, self.raft.leader());
        self.events.warn_if_unpublished(context!(self), self.versions.published);

        // The disk's log line and the quota also react to a request that did not fit. The disk
        // monitor forgets that request when it measures the disk again.
        let layout = &self.files.layout;
        self.events.log_disk_space_change(!self.space.has_space(), &layout.wal, &layout.db);
        self.tick_quota();
        self.tick_disk_monitor();

        if let Some(replica) = &mut self.replica {
            replica.tick(context!(self));
        }
        self.forget_silent_leader();

        self.tick_auto_membership();
        self.tick_moves();
        self.tick_membership();
        self.complete_transfers();
        self.priority.tick(context!(self));
        self.tick_leases();
        self.tick_versions();
        self.tick_rewind();

        if let Some(audit) = &mut self.audit {
            audit.tick(context!(self));
        }

        if self.raft_snapshots.tick_purge(self.now_ms) {
            let keep_from = self.first_retained_index();
            self.out.wal_tasks.push(WalTask::Purge { keep_from });
        }
        self.tick_log_compaction();
        self.tick_autocompaction();

        // Reclaim uses the growth and the free space that were measured above.
        self.tick_reclaim();
        self.tick_wal_repair();

        if self.comparison.poll_fetch(context!(self)) {
            self.out.push(Output::FetchStatuses);
        }
        self.tick_wait();
        self.provenance_state.expire_foreign_peers(self.now_ms);
        self.provenance_state.save_term_starts(&mut self.out.wal_tasks);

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
    pub(crate) fn wall_ms(&self) -> u64 {
        self.now_ms + self.wall_offset_ms
    }

    /// Returns the member ID and the cluster ID.
    pub fn identity(&self) -> Identity {
        context!(self).identity()
    }

    /// Returns the number of pending proposals and queued linearizable reads.
    pub(crate) fn waiting(&self) -> usize {
        self.proposals.len() + self.reads.waiting()
    }

    /// Queues a request that only the leader can serve.
    pub(crate) fn forward(&mut self, responder: T, principal: Principal, request: Request) {
        self.forwarder.push(forward::PendingForward {
            responder,
            principal,
            request,
            auth_revision: self.applied.auth().revision(),
            deadline_ms: self.now_ms + request_timeout_ms(&self.config),
        });
    }

    pub(crate) fn reply(&mut self, responder: T, result: Outcome) {
        self.out.push(Output::Reply { responder, result });
    }

    /// Fails a pending proposal with `e`. Internal proposals are retried by their own timers.
    pub(crate) fn fail_proposal(&mut self, waiter: Waiter<T>, e: api::Error) {
        if let Waiter::Internal(Internal::Revoke(_)) = waiter {
            self.leases.revoke_done();
        }
        if let Waiter::Internal(Internal::Compaction(revision)) = waiter {
            self.events.log_auto_compaction_ended(context!(self), revision, Some(&e));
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
                timeout = duration_text(request_timeout_ms(&self.config)),
                "timed out waiting for read index response (local node might have slow network)"
            );
        }
        for read in timed_out {
            let error = match read.request {
                // These arrived while this member was the leader, and it may have stepped down.
                Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_) => {
                    self.leader_timeout_error()
                }
                // The survivor of a lost quorum may have the only copy of the data.
                Request::Snapshot(_) => {
                    self.writer.request_db_snapshot(read.responder, false);
                    continue;
                }
                _ => api::Error::Timeout,
            };
            self.reply(read.responder, Err(error));
        }
    }

    /// Returns the error for a request that only the leader can serve, once its deadline has passed
    /// (etcd `waitLeader`).
    pub(crate) fn leader_timeout_error(&self) -> api::Error {
        if self.leader() == MemberId::NONE { api::Error::NoLeader } else { api::Error::Timeout }
    }
}
