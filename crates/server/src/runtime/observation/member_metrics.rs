//! Updates metrics from the member's state after each step. Only the core thread writes them, so
//! counters need no atomic read-modify-write. The status that other threads read is behind one
//! briefly held lock.

use super::log_lines::size_text;
use super::slow_requests;
use crate::config::Config;
use api::MemberId;
use member::{ActionCounts, Member, MemberStats, Stall, Stalls};
use metrics::{HealthStats, Progress, RaftStats};
use parking_lot::Mutex;
use raft::progress::ProgressState;
use std::time::{Duration, Instant, SystemTime};
use store::{Counts, Kind};
use tracing::info;

/// The member's raft and backend status after the core thread's last step.
#[derive(Clone, Debug, Default)]
pub struct CoreStatus {
    pub raft: RaftStats,
    pub db_size: i64,
    pub db_in_use: i64,
    pub pending: usize,
    pub stalls: Stalls,
}

/// Returns the stalls for a scrape. `own` and `pending_sync` are current even if the core thread,
/// which writes `status`, is blocked.
pub fn health(status: &CoreStatus, own: Option<Stall>, pending_sync: Duration) -> HealthStats {
    let causes = [
        Stall::Wal,
        Stall::Backend,
        Stall::Apply,
        Stall::Replication,
        Stall::Proposals,
        Stall::Quorum,
    ];

    let mut stalls = status.stalls.clone();
    if let Some(stall) = own.filter(|stall| *stall != Stall::Quorum) {
        stalls.insert(MemberId(status.raft.id), stall);
    }

    HealthStats {
        causes: causes.map(|cause| (cause.name(), own == Some(cause))).to_vec(),
        stalled_members: stalls.iter().map(|(id, stall)| (id.0, stall.name())).collect(),
        pending_sync,
    }
}

/// Reports the limit behind an error from the member or the store, if there is one.
pub fn report_limit(error: &api::Error) {
    let limit = match error {
        api::Error::RequestTooManyRequests => metrics::Limit::WriteBacklog,
        api::Error::RequestTooLarge | api::Error::TooManyOps => metrics::Limit::RequestSize,
        api::Error::NoSpace => metrics::Limit::Space,
        api::Error::Coded(api::Code::ResourceExhausted, _) => metrics::Limit::RequestMemory,
        _ => return,
    };
    limit.report();
}

/// Sets the metrics through which the doctor compares the members' settings.
pub fn record_settings(config: &Config) {
    metrics::LEADER_PRIORITY.set(config.leader_priority);
    metrics::REPLICA.set(config.replica.into());
    metrics::MAX_LEARNERS.set(config.max_learners);
}

/// Records the core thread's metrics.
#[derive(Debug, Default)]
pub struct MetricsRecorder {
    /// The store's counters at the last metrics update.
    previous_counts: Counts,
    leader: MemberId,
    /// Number of finished compactions at the last metrics update.
    compactions: u64,
    /// When the running compaction was requested.
    compaction_started: Option<Instant>,
    /// Total of revisions that compactions had removed when the last one finished.
    compacted: u64,
    /// Seconds spent so far on an entry that is only partially applied.
    partial_apply_seconds: f64,
    /// The counts of automatic actions at the last metrics update.
    actions: Option<ActionCounts>,
}

impl MetricsRecorder {
    /// Records the metrics of the entries that were applied since the last call, dividing `took`
    /// equally among them. More than `limit` per entry is logged as slow.
    pub fn record_apply<T>(&mut self, member: &Member<T>, took: Duration, limit: Duration) {
        let counts = member.stats().counts;
        let entries = entries_applied_since(&self.previous_counts, counts);
        let took = took.as_secs_f64();

        // The time spent on a partially applied entry is recorded once that entry is complete.
        if entries == 0 {
            if member.is_mid_apply() {
                self.partial_apply_seconds += took;
            }
            return;
        }

        let earlier_seconds = std::mem::take(&mut self.partial_apply_seconds);
        let per_entry = (took + earlier_seconds) / entries as f64;
        observe_entries(&self.previous_counts, counts, per_entry);

        if accepted_compactions(counts) > accepted_compactions(&self.previous_counts) {
            self.compaction_started.get_or_insert_with(Instant::now);
        }

        if per_entry > limit.as_secs_f64() {
            slow_requests::log_entries(
                entries,
                member.applied().index(),
                Duration::from_secs_f64(per_entry),
                limit,
            );
        }

        self.record_counts(counts);
    }

    /// Updates the compaction metrics, and logs a compaction that has just finished.
    fn count_compactions(&mut self, stats: &MemberStats<'_>, hashes: &[store::KvHash]) {
        let counts = stats.counts;
        metrics::COMPACTION_KEYS.set(counts.compacted);
        if self.compactions == counts.compactions {
            return;
        }
        self.compactions = counts.compactions;

        // The start time is unknown for a compaction that was resumed after a restart.
        let started = self.compaction_started.take();
        let took = started.map(|started| started.elapsed());
        if let Some(took) = took {
            metrics::COMPACTION_TOTAL.observe(took.as_secs_f64() * 1000.0);
        }

        // Log the revision of the compaction that just finished. The store's compact revision
        // cannot be used, because it may already be that of a later, queued compaction.
        let compact_revision = counts.last_compaction;
        info!(
            compact_revision = compact_revision.0,
            took = took.map(gocompat::format_duration),
            number_of_keys_compacted =
                counts.compacted - std::mem::replace(&mut self.compacted, counts.compacted),
            hash =
                hashes.iter().find(|hash| hash.revision == compact_revision).map(|hash| hash.hash),
            current_db_size_bytes = stats.db_size,
            current_db_size = size_text(stats.db_size),
            current_db_size_in_use_bytes = stats.db_in_use,
            current_db_size_in_use = size_text(stats.db_in_use),
            "finished scheduled compaction"
        );

        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        metrics::COMPACTION_LAST.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    }

    fn record_counts(&mut self, counts: &Counts) {
        metrics::PUTS.set(counts.puts);
        metrics::DELETES.set(counts.deletes);
        metrics::TXNS.set(counts.txns);
        metrics::RANGES.add(counts.ranges - self.previous_counts.ranges);
        metrics::PUT_BYTES.set(counts.put_bytes.cast_signed());

        metrics::LEASE_GRANTED.set(counts.leases_granted);
        metrics::LEASE_REVOKED.set(counts.leases_revoked);
        if counts.leases_granted > self.previous_counts.leases_granted {
            metrics::LEASE_TTL.set(counts);
        }

        self.previous_counts = counts.clone();
    }

    /// Publishes the member's counters and status at the end of an event loop iteration.
    pub fn publish_status<T>(&mut self, member: &Member<T>, shared: &Mutex<CoreStatus>) {
        let stats = member.stats();
        self.record_member_stats(&stats);
        self.count_compactions(&stats, member.applied().compaction_hashes());

        let leader = member.raft().last_known_leader();
        let status = raft::BasicStatus { leader, ..member.raft().basic_status() };
        if status.leader != MemberId::NONE && status.leader != self.leader {
            metrics::LEADER_CHANGES.inc();
        }
        self.leader = status.leader;

        let mut shared_status = shared.lock();
        shared_status.db_size = stats.db_size;
        shared_status.db_in_use = stats.db_in_use;
        shared_status.pending = stats.pending;
        shared_status.stalls.clone_from(member.stalls());

        copy_raft_status(member, &status, &mut shared_status.raft);
    }

    /// Updates the metrics that mirror the member's own counters and flags.
    fn record_member_stats(&mut self, stats: &MemberStats<'_>) {
        let counters = stats.counters;
        metrics::LEASE_EXPIRED.set(counters.leases_expired);
        metrics::LEASE_RENEWED.set(counters.leases_renewed);
        metrics::SLOW_READ_INDEX.set(counters.slow_reads);
        metrics::FAILED_READ_INDEX.set(counters.reads_failed);
        metrics::PROPOSALS_FAILED.set(counters.proposals_failed);
        metrics::PROPOSALS_RETRIED.set(counters.proposals_retried);
        metrics::DISK_FULL.set(stats.is_disk_full.into());
        metrics::INDEX_MEMORY.set(stats.index_bytes as i64);
        metrics::SCRUBS.set(counters.scrubs);
        metrics::STATE_DISPUTED.set(stats.is_disputed.into());
        metrics::STATE_CONFIRMED.set(stats.confirmed_index.0.cast_signed());
        metrics::WAITING_FOR_ENTRIES.set(stats.wait.is_some_and(|wait| !wait.is_fence()).into());
        metrics::FENCED.set(stats.wait.is_some_and(member::Wait::is_fence).into());
        metrics::FOREIGN_PEERS.set(stats.foreign_peers as i64);
        metrics::PEER_PORT_EXPOSED.set(stats.is_peer_port_exposed.into());
        metrics::LEADER_PINNED.set(stats.is_leader_pinned.into());
        metrics::PROMOTE_SUCCESSES.set(counters.promoted);

        for (reason, count) in stats.promote_failures {
            metrics::PROMOTE_FAILURES.with(&[reason]).set(*count);
        }
        if self.actions != Some(counters.actions) {
            self.actions = Some(counters.actions);
            for (action, count) in counters.actions.by_label() {
                metrics::AUTOMATIC_ACTIONS.with(&[action]).set(count);
            }
        }
    }
}

/// Returns the number of entries, of any kind and outcome, applied between two counter readings.
fn entries_applied_since(previous: &Counts, current: &Counts) -> u64 {
    let counters = current.applied.iter().flatten().zip(previous.applied.iter().flatten());
    counters.map(|(now, before)| now - before).sum()
}

/// Records a duration of `seconds` for each entry applied between two counter readings, in the
/// histogram for its kind and outcome.
fn observe_entries(previous: &Counts, current: &Counts, seconds: f64) {
    for (kind, (now, before)) in current.applied.iter().zip(&previous.applied).enumerate() {
        for (outcome, (now, before)) in now.iter().zip(before).enumerate() {
            if let Some(histogram) = metrics::APPLY.get_by_index(kind, outcome)
                && now > before
            {
                histogram.observe_many(seconds, now - before);
            }
        }
    }
}

/// Returns the number of compaction requests that were applied successfully.
fn accepted_compactions(counts: &Counts) -> u64 {
    let [succeeded, _failed] = counts.applied[Kind::Compaction as usize];
    succeeded
}

/// Copies the member's raft `status`, and on a leader the members' progress, into `raft`.
fn copy_raft_status<T>(member: &Member<T>, status: &raft::BasicStatus, raft: &mut RaftStats) {
    raft.id = member.raft().id().0;
    raft.term = status.hard_state.term.0;
    raft.vote = status.hard_state.vote.0;
    raft.commit = status.hard_state.commit.0;
    raft.applied = status.applied.0;
    raft.lead = status.leader.0;
    raft.transferee = status.transferee.0;
    raft.state = role(status.role);

    raft.progress.clear();
    if status.role == raft::Role::Leader {
        raft.progress.extend(member.raft().progress().map(|(id, progress)| Progress {
            id: id.0,
            match_index: progress.match_index.0,
            next: progress.next.0,
            state: state(progress.state),
        }));
    }
}

fn role(role: raft::Role) -> &'static str {
    match role {
        raft::Role::Follower => "StateFollower",
        raft::Role::PreCandidate => "StatePreCandidate",
        raft::Role::Candidate => "StateCandidate",
        raft::Role::Leader => "StateLeader",
    }
}

fn state(state: ProgressState) -> &'static str {
    match state {
        ProgressState::Probe => "StateProbe",
        ProgressState::Replicate => "StateReplicate",
        ProgressState::Snapshot => "StateSnapshot",
    }
}
