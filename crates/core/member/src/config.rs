//! The settings of a member.

use crate::{LogRetention, Policy};

/// Maximum number of committed but unapplied entries before proposals are rejected (etcd
/// `maxGapBetweenApplyAndCommitIndex`).
pub const APPLY_GAP_MAX: u64 = 5000;
/// Default of [`Tuning::stall_bytes`]: roughly 10,000 typical Kubernetes puts.
pub(crate) const MIN_BYTE_BUDGET: usize = 32 << 20;
/// Number of committed but unapplied entries at which writes are delayed. It is below
/// `APPLY_GAP_MAX`, where proposals are rejected, to leave headroom for requests that are never
/// delayed.
pub(crate) const UNAPPLIED_MAX: u64 = APPLY_GAP_MAX - APPLY_GAP_MAX / 5;
/// Number of small writes that take about a millisecond of CPU time. A batch that takes as long as
/// its WAL sync bounds the wait of other requests, and still shares the cost of the sync.
const BATCH_ENTRIES: u64 = 128;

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
    /// [`crate::RELEASE_ENTRIES`].
    pub release_entries: u64,
    /// How long to postpone raft log compaction after sending a database snapshot to a follower.
    /// See [`crate::RELEASE_DELAY_MS`].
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
    pub(crate) fn election_timeout_ms(&self) -> u64 {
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
    /// Defragments the backend at startup if that frees at least this many bytes.
    pub defrag_threshold_bytes: Option<u64>,
    /// Discard v2 keys, users and roles instead of refusing a directory or a leader's snapshot that
    /// has any.
    pub drop_v2_data: bool,
    /// Maximum number of keys that a request deletes in one apply job.
    /// It has no flag; simulations lower it.
    pub deletes_per_step: usize,
    /// Bytes of writes that are admitted during a backend flush before backpressure delays them.
    /// Writes also wait once the unflushed changes reach their soft limit, which is the larger of
    /// this value and 3/4 of [`Config::max_unwritten_bytes`].
    pub stall_bytes: usize,
    /// Number of unapplied entries at which backpressure delays writes. It has no flag; simulations
    /// lower it.
    pub stall_entries: u64,
    /// Number of writes that an unpipelined member commits with one WAL sync, per millisecond that
    /// a sync takes. It has no flag; simulations lower it.
    pub batch_entries: u64,
    /// Bytes of entries after which a raft snapshot is taken even before `--snapshot-count`
    /// entries, because a restart loads all entries since the last one.
    pub snapshot_bytes: u64,
    /// Memory limit for the raft log, in bytes. Only applied entries are dropped to meet it. Go
    /// etcd has no such limit, so 5000 entries of 1 MiB use 5 GiB.
    pub max_log_bytes: usize,
    pub log_retention: LogRetention,
    /// Memory of the [key index](store::Applied::index_bytes) at which the member raises NOSPACE,
    /// in bytes.
    pub max_index_bytes: usize,
    /// Period over which the database's growth is measured. It has no flag; simulations lower it.
    pub space_window_ms: u64,
    /// How long the size in use must stay well below the quota before NOSPACE is cleared. It has no
    /// flag; simulations change it.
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
    /// Whether the member [is pipelined](crate::Member::is_pipelined) even without peers. That
    /// raises its throughput if there are enough CPUs, and adds four thread switches to a write.
    pub pipelines_alone: bool,
    /// Shortens the first election once two peers are connected
    /// (`--initial-election-tick-advance`).
    pub initial_election_tick_advance: bool,
    /// Enables the automatic actions that change history or membership (`--autopilot`).
    pub autopilot: Option<Autopilot>,
    /// A leader transfers its leadership to a caught-up voter with a higher value
    /// (`--leader-priority`).
    pub leader_priority: i64,
    /// Whether the member serves all requests as a learner, and is never promoted automatically
    /// (`--replica`).
    pub is_replica: bool,
    /// Whether the member produces [`Output::LeaseEnded`](crate::Output::LeaseEnded).
    pub reports_ended_leases: bool,
    /// Whether the member produces [`Output::Audit`](crate::Output::Audit).
    pub is_audited: bool,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            batch_entries: BATCH_ENTRIES,
            snapshot_bytes: 256 << 20,
            max_log_bytes: 256 << 20,
            log_retention: LogRetention::Entries,
            max_index_bytes: usize::MAX,
            space_window_ms: 10_000,
            nospace_clear_ms: 10_000,
            reclaim_min_bytes: 1 << 20,
            scrub_interval_ms: Some(3_600_000),
            compare_interval_ms: 2000,
            compares_digests: true,
            is_peer_port_restricted: false,
            joins_by_itself: false,
            pipelines_alone: false,
            fast_lease_keep_alive: true,
            downgrade_check_ms: 5000,
            flush_entries: None,
            defrag_threshold_bytes: None,
            drop_v2_data: false,
            // Deleting this many keys takes about 20 ms.
            deletes_per_step: 10_000,
            stall_bytes: MIN_BYTE_BUDGET,
            stall_entries: UNAPPLIED_MAX,
            initial_election_tick_advance: true,
            autopilot: None,
            leader_priority: 0,
            is_replica: false,
            reports_ended_leases: false,
            is_audited: false,
        }
    }
}

/// Returns the default server-side request timeout: 5 s plus two election timeouts.
pub(crate) fn request_timeout_ms(config: &Config) -> u64 {
    5000 + 2 * config.election_timeout_ms()
}

/// Settings of the automatic actions that change history or membership. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// History that an early compaction keeps when the database nears its quota.
    pub min_history_ms: u64,
    /// How long a member must not respond before the leader removes it; `None` never removes one.
    pub remove_dead_after_ms: Option<u64>,
    /// Number of voters that the removal of a dead member must leave.
    pub min_voters: usize,
}

impl Default for Autopilot {
    fn default() -> Autopilot {
        Autopilot { min_history_ms: 300_000, remove_dead_after_ms: None, min_voters: 3 }
    }
}
