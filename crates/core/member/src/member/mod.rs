//! The member state machine. It owns raft, pending client requests, lease timers and all other
//! decisions that must be serialized.
//!
//! [`Member::call`] admits a request and [`Member::tick`] advances the clock. [`Member::step`]
//! moves queued work through append, commit and apply, and puts the results in the outbox.
//! Invariants:
//!
//! * Entries are applied only when committed **and** locally durable, so consistent index ≤ last
//!   WAL index.
//! * No reply or watch event is sent before its entry is durable.
//! * At most one backend flush runs at a time. The flush precedes the `.snap` file, which precedes
//!   the release of WAL segments.
//! * Only the leader proposes to revoke an expired lease, and only into its own log. Apply does not
//!   check the expiry again.

mod admit;
mod boot;
mod compaction;
mod events;
mod flush;
mod force;
mod held;
mod install;
mod leases;
mod member_set;
mod membership;
mod peers;
mod pending;
mod replies;
mod stats;
mod step;
mod verify;
mod versions;

pub use admit::APPLY_GAP_MAX;
pub use boot::{BootConfig, InitialCluster, InitialMember};
pub use flush::{FlushDone, FlushJob, JobKind, PURGE_INTERVAL_MS};
pub use install::{RELEASE_DELAY_MS, RELEASE_ENTRIES, db_snapshot_name};
pub use pending::Outcome;
pub use stats::{Counters, MemberStats};
pub use verify::Verify;

use crate::autocompact::{AutoCompactor, Policy};
use crate::{
    Fatal, IdGenerator, Principal, Request, TokenChange, WalSynced, WalTask, WalWriter, access,
};
use api::raft::Message;
use flush::FlushState;
use pending::{Internal, Pending, Waiter};
use raft::RawNode;
use std::collections::VecDeque;
use std::sync::Arc;
use store::lessor::Lessor;
use store::{Applied, Change, Store};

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
    /// Average number of revisions that a compaction processes per `compaction_sleep_ms`.
    pub compaction_batch: usize,
    pub compaction_sleep_ms: u64,
    /// Rejects membership changes that could cause quorum loss.
    pub strict_reconfig_check: bool,
    /// Interval between lease checkpoints (feature gate `LeaseCheckpoint`); `None` disables them.
    pub lease_checkpoint_ms: Option<u64>,
    pub tuning: Tuning,
    /// Size of unflushed new records, in bytes, that triggers a backend flush. New records are
    /// appended, so frequent small flushes cost the same as a few large ones. Deletions and
    /// overwritten changes trigger a flush only when all unflushed changes use four times this much
    /// memory.
    pub flush_bytes: usize,
    /// Maximum time that a change waits before a backend flush starts.
    pub flush_interval_ms: u64,
    /// Memory limit in bytes, applied separately to unflushed changes and to uncommitted proposals.
    /// New proposals are rejected while either exceeds it.
    pub max_unwritten_bytes: usize,
}

/// Feature gates and rarely changed settings. The defaults match Go etcd, except for
/// `fast_lease_keep_alive`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Feature gate `PriorityRequest`: admits client lease revocations up to twice the apply
    /// backlog at which other proposals are rejected.
    pub priority_request: bool,
    /// Feature gate `FastLeaseKeepAlive`: the leader renews a known lease without waiting to apply
    /// committed entries. A keepalive can then succeed after another client has seen the lease
    /// revoked (etcd issue 20615).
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
    /// Maximum number of keys that a request deletes before the member yields to peers and clients.
    /// It has no flag; simulations lower it.
    pub deletes_per_step: usize,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            priority_request: false,
            fast_lease_keep_alive: false,
            downgrade_check_ms: 5000,
            flush_entries: None,
            idle_flushes: 0,
            defrag_threshold_bytes: None,
            drop_v2_data: false,
            // Deleting this many keys takes about 20 ms.
            deletes_per_step: 10_000,
        }
    }
}

/// An action that the runtime must carry out for the member. Outputs must be handled in order.
#[derive(Debug)]
pub enum Output<T> {
    /// Send this result to the caller of a request.
    Reply { responder: T, result: Outcome },
    /// Run this read on the latest published [`Applied`], which is recent enough for it, after
    /// authorizing it with [`crate::access::check_read`].
    Read { responder: T, principal: Principal, request: Request },
    /// A batch of entries was applied. The new state must reach readers before the replies that
    /// follow are sent, and the watch hub before the next batch.
    Published { applied: Arc<Applied>, changes: Vec<Change> },
    /// Run the job on a background thread and pass the result to [`Member::on_flush_done`].
    Flush(Box<FlushJob>),
    /// The backend has been flushed. Stream a database snapshot of the latest published `Applied`
    /// to the caller.
    Snapshot { responder: T },
    /// The member has published its name and client URLs and is ready to serve clients.
    Serving,
    /// Send `message` to the peer with a database snapshot of `applied`, then call
    /// `Member::report_snapshot`.
    SendSnapshot { message: Message, applied: Arc<Applied> },
    /// A database snapshot from the leader replaced the local backend. Watchers have missed the
    /// events in between.
    Replaced { applied: Arc<Applied> },
    /// Fetch the versions of all peers and pass them to [`Member::peer_versions`].
    FetchVersions,
    /// Forward this request to the leader, because only the leader can serve it.
    Forward { responder: T, principal: Principal, request: Request },
    /// Simple auth tokens were assigned or invalidated.
    Tokens(TokenChange),
    /// Members were added, removed or updated. The latest published [`Applied`] has the new list.
    MembersChanged,
    /// This member was removed from the cluster. Stop it after one or two heartbeats, so that its
    /// peers learn of the removal.
    Removed,
    /// A message to log for the operator.
    Note(String),
    /// A log line from raft.
    RaftLog(raft::LogLine),
}

/// Returns the default server-side request timeout: 5 s plus two election timeouts.
fn request_timeout_ms(config: &Config) -> u64 {
    5000 + 2 * config.tick_ms * config.election_ticks
}

/// A linearizable read that is waiting for its read index to be confirmed and applied.
struct PendingRead<T> {
    responder: T,
    principal: Principal,
    request: Request,
    deadline_ms: u64,
}

/// A batch of reads that share one outstanding ReadIndex request.
struct ReadBatch<T> {
    context: u64,
    sent_ms: u64,
    reads: Vec<PendingRead<T>>,
}

/// One member of a cluster. `T` is the responder: an opaque handle that the runtime uses to deliver
/// a response to its caller.
pub struct Member<T> {
    config: Config,
    member_id: u64,
    cluster_id: u64,
    raft: RawNode,
    membership: membership::Membership<T>,
    /// Offset that converts the runtime's monotonic clock to milliseconds since the Unix epoch.
    wall_offset_ms: u64,
    /// Outgoing raft messages for peers.
    messages: Vec<Message>,
    leadership: peers::Leadership,
    stall: peers::DiskMonitor,
    wal_tasks: Vec<WalTask>,
    /// WAL sync results that wait to be processed until a database snapshot is installed.
    deferred_syncs: VecDeque<WalSynced>,
    /// Bytes of entries accepted from the leader while a database snapshot is being installed.
    deferred_bytes: usize,
    files: install::Files,
    snapshots: install::OutgoingSnapshots,
    /// Whether the WAL has space for requests that add data.
    wal_has_space: bool,
    /// Whether the next WAL segment could be preallocated.
    wal_has_next_segment: bool,
    /// Bytes guaranteed to fit in the WAL, as of the last sync.
    wal_free_bytes: u64,
    /// Value of `wal_free_bytes` when an append last did not fit, or 0. Puts are rejected until
    /// more than this is free.
    wal_free_at_reject: u64,
    /// Whether the leader's latest entries were dropped because the WAL is full. A local proposal
    /// could then not be applied here, so its client would get no response.
    wal_dropped_entries: bool,
    /// Bytes of entries queued for the WAL writer and not yet synced.
    wal_inflight_bytes: u64,
    /// Bytes of accepted entries that raft has not yet returned in a `Ready`.
    wal_reserved_bytes: u64,
    /// Whether the disk had enough space the last time a backend flush was due.
    backend_has_space: bool,
    store: Store,
    /// Batches of entries that are committed but not yet applied.
    committed: VecDeque<Message>,
    /// Number of entries already applied from the first batch in `committed`.
    apply_offset: usize,
    /// The result of a flush job that finished while an entry was partially applied. It is
    /// processed once the entry is complete.
    finished_job: Option<Box<FlushDone>>,
    applied: Arc<Applied>,
    lease_access: access::LeaseAccessCache,
    ids: IdGenerator,
    now_ms: u64,
    next_tick_ms: u64,
    pending: Pending<T>,
    held: held::HeldProposals,
    reads_waiting: Vec<PendingRead<T>>,
    reads_inflight: VecDeque<ReadBatch<T>>,
    reads_confirmed: VecDeque<(u64, Vec<PendingRead<T>>)>,
    lessor: Lessor,
    leases: leases::LeaseExpiry<T>,
    compactor: Option<AutoCompactor>,
    compaction: compaction::CompactionState<T>,
    flush: FlushState<T>,
    versions: versions::Versions,
    /// The term in which this member is the leader, as of the last `update_leadership` call; `None`
    /// if it is not the leader.
    leader_term: Option<u64>,
    stopping: bool,
    /// A commit index from the leader that is beyond the local log, which means that acknowledged
    /// entries were lost.
    lost_commit: Option<u64>,
    /// The earliest time at which an invalid entry from a peer is logged again, in milliseconds.
    next_invalid_entry_warning_ms: u64,
    counters: Counters,
    events: events::EventLog,
    out: Vec<Output<T>>,
}

impl<T> Member<T> {
    /// Returns when [`Member::tick`] should be called next, in milliseconds of the runtime's
    /// monotonic clock.
    pub fn next_tick_ms(&self) -> u64 {
        if self.has_backlog() {
            return self.now_ms;
        }
        self.next_tick_ms.min(self.compaction_due_ms()).max(self.now_ms)
    }

    /// Returns whether work remains for another `step`: expired leases, a raft `Ready` or committed
    /// entries.
    pub fn has_backlog(&self) -> bool {
        self.leader_term.is_some() && self.leases.can_revoke()
            || self.raft.has_ready()
            || !self.committed.is_empty()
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
            self.prune_held();
            self.expire_waiters();
            self.tick_leadership();
            self.tick_stall();
            self.tick_membership();
            self.complete_transfers();
            self.tick_reads();
            self.tick_leases();
            self.tick_versions();
            self.tick_purge();
            self.tick_log_compaction();
            self.tick_autocompaction();
            self.tick_events();
            if !self.wal_has_space {
                self.wal_tasks.push(WalTask::CheckSpace);
            }
        }
        self.tick_compaction();
    }

    /// Returns whether an entry is partially applied. None of its changes are visible in the
    /// published state.
    pub fn is_mid_apply(&self) -> bool {
        self.store.has_partial_apply()
    }

    /// Returns the latest applied state that was published to readers.
    pub fn applied(&self) -> &Arc<Applied> {
        &self.applied
    }

    /// Returns the raft node for inspection.
    pub fn raft(&self) -> &RawNode {
        &self.raft
    }

    /// Returns the leader's ID, or 0 if no leader is known.
    pub fn leader(&self) -> u64 {
        self.raft.leader()
    }

    /// Returns milliseconds since the Unix epoch, computed from the wall clock at startup plus
    /// elapsed monotonic time.
    fn wall_ms(&self) -> u64 {
        self.now_ms + self.wall_offset_ms
    }

    /// Returns the member ID and the cluster ID.
    pub fn identity(&self) -> (u64, u64) {
        (self.member_id, self.cluster_id)
    }

    /// Returns the number of pending proposals and queued linearizable reads.
    pub fn waiting(&self) -> usize {
        self.pending.len() + self.reads_waiting.len()
    }

    /// Sets whether watch events include previous values. Enable it while any watcher requests
    /// them.
    pub fn set_capture_prev(&mut self, on: bool) {
        self.store.set_capture_prev(on);
    }

    /// Moves the outputs produced since the last call to `into`, in order.
    pub fn take_outputs(&mut self, into: &mut Vec<Output<T>>) {
        self.log_elections();
        into.append(&mut self.out);
    }

    /// Fails all pending requests with "server stopped", flushes the backend and closes the WAL.
    ///
    /// Complete any running flush job first. Otherwise the final flush is skipped, and the next
    /// start replays the missing changes from the WAL.
    ///
    /// # Errors
    /// The disk failed.
    pub fn stop(mut self, wal: WalWriter, into: &mut Vec<Output<T>>) -> Result<(), Fatal> {
        self.halt(into)?;
        wal.close()
    }

    /// Performs [`Member::stop`] without closing the WAL.
    fn halt(&mut self, into: &mut Vec<Output<T>>) -> Result<(), Fatal> {
        self.stopping = true;
        let waiters = self.pending.drain();
        for responder in waiters.into_iter().filter_map(Waiter::into_responder) {
            self.reply(responder, Err(api::Error::Stopped));
        }
        let inflight = std::mem::take(&mut self.reads_inflight)
            .into_iter()
            .flat_map(|inflight| inflight.reads);
        let confirmed =
            std::mem::take(&mut self.reads_confirmed).into_iter().flat_map(|(_, reads)| reads);
        let queued = std::mem::take(&mut self.reads_waiting);
        for read in inflight.chain(confirmed).chain(queued) {
            self.reply(read.responder, Err(api::Error::Stopped));
        }
        for responder in self
            .leases
            .drain()
            .into_iter()
            .chain(self.compaction.drain())
            .chain(self.flush.drain())
            .chain(self.membership.drain())
        {
            self.reply(responder, Err(api::Error::Stopped));
        }
        into.append(&mut self.out);
        if !self.is_flushing() {
            self.final_flush()?;
            into.append(&mut self.out);
        }
        Ok(())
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
        // The client still gets `NoSpace` if the alarm proposal failed. Its write may have been
        // applied. The next request that exceeds the quota raises the alarm.
        let e = if let Waiter::NoSpace(_) = waiter { api::Error::NoSpace } else { e };
        if let Some(responder) = waiter.into_responder() {
            self.counters.proposals_failed += 1;
            self.reply(responder, Err(e));
        }
    }

    fn expire_waiters(&mut self) {
        let expired = self.pending.expire(self.now_ms);
        if !expired.is_empty() {
            let e =
                self.timeout_error(self.now_ms.saturating_sub(request_timeout_ms(&self.config)));
            expired.into_iter().for_each(|waiter| self.fail_proposal(waiter, e.clone()));
        }
        let now = self.now_ms;
        let mut timed_out = Vec::new();
        let inflight = self.reads_inflight.iter_mut().map(|inflight| &mut inflight.reads);
        let confirmed = self.reads_confirmed.iter_mut().map(|(_, reads)| reads);
        for queue in inflight.chain(confirmed).chain(std::iter::once(&mut self.reads_waiting)) {
            timed_out.extend(queue.extract_if(.., |r| r.deadline_ms <= now));
        }
        self.counters.reads_failed += timed_out.len() as u64;
        if !timed_out.is_empty() {
            tracing::warn!(
                timeout = events::duration_text(request_timeout_ms(&self.config)),
                "timed out waiting for read index response (local node might have slow network)"
            );
        }
        for read in timed_out {
            self.reply(read.responder, Err(api::Error::Timeout));
        }
    }
}
