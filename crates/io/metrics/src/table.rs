//! Metrics that are updated as events occur. Each row gives the static, its type, its constructor,
//! the metric name and the help text.

use crate::Families;
use crate::instrument::{
    Counter, CounterVec, Histogram, Instrument, doubling_bounds, gauge, gauge_vec, histogram,
    histogram_metric,
};
use parking_lot::Mutex;
use prometheus::proto::{Metric, MetricType};
use prometheus::{IntGauge, IntGaugeVec};
use std::sync::LazyLock;
use store::{Counts, Kind, TTL_BOUNDS};

macro_rules! table {
    ($( $name:ident: $kind:ty = $new:expr, $text:literal, $help:literal; )*) => {
        $( #[doc = concat!("`", $text, "`: ", $help)]
           pub static $name: LazyLock<$kind> = LazyLock::new(|| $new); )*

        /// Adds every metric of the table to `families`.
        pub(crate) fn gather(families: &mut Families) {
            $( families.instrument($text, $help, &*$name); )*
        }
    };
}

/// Returns a histogram for writes, fsyncs and requests, with buckets that double from 1 ms.
fn from_1ms() -> Histogram {
    Histogram::doubling(0.001, 14)
}

/// Returns a histogram for in-memory operations, with buckets that double from 0.1 ms.
fn from_100us() -> Histogram {
    Histogram::doubling(0.0001, 20)
}

/// Returns a histogram for operations that copy the whole database, with `count` buckets that
/// double from 0.1 s.
fn from_100ms(count: usize) -> Histogram {
    Histogram::doubling(0.1, count)
}

table! {
    SCRAPES: CounterVec = CounterVec::new(&["code"]),
        "promhttp_metric_handler_requests_total",
        "Total number of scrapes by HTTP status code.";
    SCRAPES_IN_FLIGHT: IntGauge = gauge(),
        "promhttp_metric_handler_requests_in_flight",
        "Current number of scrapes being served.";

    LOG_LINES_DROPPED: Counter = Counter::new(),
        "oxetcd_log_lines_dropped_total",
        "The total number of log lines lost because a log output was too slow or failed.";

    HEALTH_SUCCESS: Counter = Counter::new(),
        "etcd_server_health_success",
        "The total number of successful health checks";
    HEALTH_FAILURES: Counter = Counter::new(),
        "etcd_server_health_failures",
        "The total number of failed health checks";
    HEALTHCHECK: IntGaugeVec = gauge_vec(&["type", "name"]),
        "etcd_server_healthcheck",
        "The result of each kind of healthcheck.";
    HEALTHCHECKS: CounterVec = CounterVec::new(&["type", "name", "status"]),
        "etcd_server_healthchecks_total",
        "The total number of each kind of healthcheck.";

    SNAP_MARSHAL: Histogram = from_1ms(),
        "etcd_debugging_snap_save_marshalling_duration_seconds",
        "The marshalling cost distributions of save called by snapshot. oxetcd records no \
         observations.";
    SNAP_SAVE: Histogram = from_1ms(),
        "etcd_debugging_snap_save_total_duration_seconds",
        "The total latency distributions of save called by snapshot.";
    SNAP_FSYNC: Histogram = from_1ms(),
        "etcd_snap_fsync_duration_seconds",
        "The latency distributions of fsync called by snap.";
    SNAP_DB_SAVE: Histogram = from_100ms(10),
        "etcd_snap_db_save_total_duration_seconds",
        "The total latency distributions of v3 snapshot save";
    SNAP_DB_FSYNC: Histogram = from_1ms(),
        "etcd_snap_db_fsync_duration_seconds",
        "The latency distributions of fsyncing .snap.db file";
    WAL_FSYNC: Histogram = from_1ms(),
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsync called by WAL.";
    WAL_WRITE: Histogram = from_1ms(),
        "etcd_disk_wal_write_duration_seconds",
        "The latency distributions of write called by WAL.";
    WAL_WRITE_BYTES: IntGauge = gauge(),
        "etcd_disk_wal_write_bytes_total",
        "Total number of bytes written in WAL.";
    BACKEND_COMMIT: Histogram = from_1ms(),
        "etcd_disk_backend_commit_duration_seconds",
        "The latency distributions of commit called by backend.";
    COMMIT_REBALANCE: Histogram = from_1ms(),
        "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
        "The latency distributions of commit.rebalance called by bboltdb backend. oxetcd \
         rebalances during the spill and records no observations.";
    COMMIT_SPILL: Histogram = from_1ms(),
        "etcd_debugging_disk_backend_commit_spill_duration_seconds",
        "The latency distributions of commit.spill called by bboltdb backend. In oxetcd, this \
         is the commit time excluding fsync.";
    COMMIT_WRITE: Histogram = from_1ms(),
        "etcd_debugging_disk_backend_commit_write_duration_seconds",
        "The latency distributions of commit.write called by bboltdb backend. In oxetcd, this \
         is the fsync time of a commit.";
    DEFRAG: Histogram = from_100ms(13),
        "etcd_disk_backend_defrag_duration_seconds",
        "The latency distribution of backend defragmentation.";
    DEFRAG_INFLIGHT: IntGauge = gauge(),
        "etcd_disk_defrag_inflight",
        "Whether or not defrag is active on the member. 1 means active, 0 means not.";
    BACKEND_SNAPSHOT: Histogram = Histogram::doubling(0.01, 17),
        "etcd_disk_backend_snapshot_duration_seconds",
        "The latency distribution of backend snapshots.";

    STREAM_FAILURES: CounterVec = CounterVec::new(&["Type", "API"]),
        "etcd_network_server_stream_failures_total",
        "The total number of stream failures from the local server.";

    WATCH_SEND: Histogram = from_1ms(),
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        "The total duration in seconds of running through the send loop watch stream response \
         all events.";
    WATCH_SEND_PER_EVENT: Histogram = from_1ms(),
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
        "The average duration in seconds of running through the send loop watch stream \
         response, per event.";
    WATCH_CONTROL: Histogram = from_1ms(),
        "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
        "The total duration in seconds of running through the send loop control stream \
         response.";
    WATCH_PROGRESS: Histogram = from_1ms(),
        "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        "The total duration in seconds of running through the progress loop control stream \
         response.";
    WATCH_STREAMS: IntGauge = gauge(),
        "etcd_debugging_mvcc_watch_stream_total",
        "Total number of watch streams.";
    WATCHERS: IntGauge = gauge(),
        "etcd_debugging_mvcc_watcher_total",
        "Total number of watchers.";
    SLOW_WATCHERS: IntGauge = gauge(),
        "etcd_debugging_mvcc_slow_watcher_total",
        "Total number of unsynced slow watchers.";
    EVENTS: Counter = Counter::new(),
        "etcd_debugging_mvcc_events_total",
        "Total number of events sent by this member.";
    PENDING_EVENTS: IntGauge = gauge(),
        "etcd_debugging_mvcc_pending_events_total",
        "Total number of pending events to be sent. oxetcd counts queued responses that contain \
         events.";

    LEADER_CHANGES: Counter = Counter::new(),
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.";
    PROMOTE_FAILURES: CounterVec = CounterVec::new(&["Reason"]),
        "etcd_server_learner_promote_failures",
        "The total number of failed learner promotions (likely learner not ready) while this \
         member is leader.";
    PROMOTE_SUCCESSES: Counter = Counter::new(),
        "etcd_server_learner_promote_successes",
        "The total number of successful learner promotions while this member is leader.";
    HEARTBEAT_FAILURES: Counter = Counter::new(),
        "etcd_server_heartbeat_send_failures_total",
        "The total number of leader heartbeat send failures (likely overloaded from slow disk).";
    SNAPSHOT_APPLY: IntGauge = gauge(),
        "etcd_server_snapshot_apply_in_progress_total",
        "1 if the server is applying the incoming snapshot. 0 if none.";
    PROPOSALS_FAILED: Counter = Counter::new(),
        "etcd_server_proposals_failed_total",
        "The total number of failed proposals seen.";
    SLOW_READ_INDEX: Counter = Counter::new(),
        "etcd_server_slow_read_indexes_total",
        "The total number of pending read indexes not in sync with leader's or timed out read \
         index requests. oxetcd counts retried read index requests.";
    FAILED_READ_INDEX: Counter = Counter::new(),
        "etcd_server_read_indexes_failed_total",
        "The total number of failed read indexes seen.";
    SLOW_APPLY: Counter = Counter::new(),
        "etcd_server_slow_apply_total",
        "The total number of slow apply requests (likely overloaded from slow disk).";
    REQUEST: RequestHistograms = RequestHistograms::new(from_1ms, &[], "type"),
        "etcd_server_request_duration_seconds",
        "Response latency distribution in seconds for each type.";
    APPLY: RequestHistograms = RequestHistograms::new(from_100us, &[("version", "v3")], "op"),
        "etcd_server_apply_duration_seconds",
        "The latency distributions of v2 apply called by backend. oxetcd divides the duration \
         of a batch among its entries.";
    RANGE: RequestHistograms = RequestHistograms::new(from_100us, &[], ""),
        "etcd_server_range_duration_seconds",
        "The latency distributions of txn.Range";

    PROPOSALS_RETRIED: Counter = Counter::new(),
        "oxetcd_proposals_retried_total",
        "The total number of proposals that were lost in a leader change and proposed again.";
    AUTOMATIC_ACTIONS: CounterVec = CounterVec::new(&["action"]),
        "oxetcd_automatic_actions_total",
        "The total number of actions that this member took without an operator.";
    DISK_FULL: IntGauge = gauge(),
        "oxetcd_disk_full",
        "1 if the disk lacks the space for a write of the maximum size.";
    MEMORY_LIMIT: IntGauge = gauge(),
        "oxetcd_memory_limit_bytes",
        "The memory limit from which all caches and buffers are sized.";
    CLIENT_MEMORY: IntGauge = gauge(),
        "oxetcd_client_memory_bytes",
        "The memory that is reserved for clients' connections, requests and responses.";
    LIMITS_REACHED: CounterVec = CounterVec::new(&["limit"]),
        "oxetcd_limit_reached_total",
        "The number of times that a built-in limit has delayed, refused or disconnected a client.";
    CLIENT_REJECTIONS: CounterVec = CounterVec::new(&["reason"]),
        "oxetcd_client_rejections_total",
        "The number of TLS handshakes and logins of clients that were rejected.";
    INDEX_MEMORY: IntGauge = gauge(),
        "oxetcd_index_memory_bytes",
        "The estimated memory of the key index, the leases and the checksums.";
    INDEX_MEMORY_LIMIT: IntGauge = gauge(),
        "oxetcd_index_memory_limit_bytes",
        "The value of oxetcd_index_memory_bytes at which the member raises the NOSPACE alarm.";
    SCRUBS: Counter = Counter::new(),
        "oxetcd_scrubs_total",
        "The total number of completed verifications of all database pages.";
    STATE_CONFIRMED: IntGauge = gauge(),
        "oxetcd_state_confirmed_index",
        "The latest raft index at which a majority was found to have the same data as this member.";
    STATE_DISPUTED: IntGauge = gauge(),
        "oxetcd_state_disputed",
        "1 if this member's data differs from a peer's and no majority shows which is correct.";
    FOREIGN_PEERS: IntGauge = gauge(),
        "oxetcd_foreign_peers",
        "The number of peers that have this cluster's IDs but a different history.";
    WAITING_FOR_ENTRIES: IntGauge = gauge(),
        "oxetcd_waiting_for_entries",
        "1 if this member holds up an election, because the running voters may lack acknowledged entries.";
    FENCED: IntGauge = gauge(),
        "oxetcd_fenced",
        "1 if this member has stopped serving, because another cluster has taken the place of its own.";
    PEER_PORT_EXPOSED: IntGauge = gauge(),
        "oxetcd_peer_port_exposed",
        "1 if authentication is enabled but the peer port admits others than members.";
    LEADER_PRIORITY: IntGauge = gauge(),
        "oxetcd_leader_priority",
        "The value of --leader-priority.";
    LEADER_PINNED: IntGauge = gauge(),
        "oxetcd_leader_pinned",
        "1 if this member leads because of move-leader, and therefore ignores priorities.";
    REPLICA: IntGauge = gauge(),
        "oxetcd_replica",
        "1 if this member was started with --replica.";
    MAX_LEARNERS: IntGauge = gauge(),
        "oxetcd_max_learners",
        "The value of --max-learners, which includes replicas.";
    BACKGROUND_SLICE: Histogram = from_100us(),
        "oxetcd_background_slice_cpu_seconds",
        "The CPU time of each time slice of background work. The sum is its total CPU time.";
    BACKGROUND_YIELD: Histogram = from_100us(),
        "oxetcd_background_yield_duration_seconds",
        "How long background work waited each time that it yielded the CPU to requests.";

    LEASE_EXPIRED: Counter = Counter::new(),
        "etcd_debugging_server_lease_expired_total",
        "The total number of expired leases.";
    LEASE_GRANTED: Counter = Counter::new(),
        "etcd_debugging_lease_granted_total",
        "The total number of granted leases.";
    LEASE_REVOKED: Counter = Counter::new(),
        "etcd_debugging_lease_revoked_total",
        "The total number of revoked leases.";
    LEASE_RENEWED: Counter = Counter::new(),
        "etcd_debugging_lease_renewed_total",
        "The number of renewed leases seen by the leader.";
    LEASE_TTL: LeaseTtls = LeaseTtls::default(),
        "etcd_debugging_lease_ttl_total",
        "Bucketed histogram of lease TTLs.";

    RANGES: Counter = Counter::new(),
        "etcd_mvcc_range_total",
        "Total number of ranges seen by this member.";
    PUTS: Counter = Counter::new(),
        "etcd_mvcc_put_total",
        "Total number of puts seen by this member.";
    DELETES: Counter = Counter::new(),
        "etcd_mvcc_delete_total",
        "Total number of deletes seen by this member.";
    TXNS: Counter = Counter::new(),
        "etcd_mvcc_txn_total",
        "Total number of txns seen by this member.";
    PUT_BYTES: IntGauge = gauge(),
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "The total size of put kv pairs seen by this member.";
    HASH: Histogram = Histogram::doubling(0.01, 15),
        "etcd_mvcc_hash_duration_seconds",
        "The latency distribution of storage hash operation.";
    HASH_KV: Histogram = Histogram::doubling(0.01, 15),
        "etcd_mvcc_hash_rev_duration_seconds",
        "The latency distribution of storage hash by revision operation.";
    OPEN_READS: IntGauge = gauge(),
        "etcd_mvcc_db_open_read_transactions",
        "The number of currently open read transactions";
    INDEX_COMPACTION_PAUSE: Histogram = Histogram::doubling(0.5, 14),
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        "Bucketed histogram of index compaction pause duration. oxetcd records these pauses as \
         db compaction pauses instead.";
    COMPACTION_PAUSE: Histogram = Histogram::doubling(1.0, 13),
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "Bucketed histogram of db compaction pause duration. In oxetcd, a pause is one step of \
         compacting the index.";
    COMPACTION_TOTAL: Histogram = Histogram::doubling(100.0, 14),
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Bucketed histogram of db compaction total duration.";
    COMPACTION_LAST: IntGauge = gauge(),
        "etcd_debugging_mvcc_db_compaction_last",
        "The unix time of the last db compaction. Resets to 0 on start.";
    COMPACTION_KEYS: Counter = Counter::new(),
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "Total number of db keys compacted.";

    // Metrics of Go etcd's v2 store and of the gRPC proxy. They are always 0 on a member.
    STORE_EXPIRES: Counter = Counter::new(),
        "etcd_debugging_store_expires_total",
        "Total number of expired keys. Always 0, because oxetcd has no v2 store.";
    STORE_WATCH_REQUESTS: Counter = Counter::new(),
        "etcd_debugging_store_watch_requests_total",
        "Total number of incoming watch requests (new or reestablished). Always 0, because \
         oxetcd has no v2 store.";
    STORE_WATCHERS: IntGauge = gauge(),
        "etcd_debugging_store_watchers",
        "Count of currently active watchers. Always 0, because oxetcd has no v2 store.";
    PROXY_WATCHERS: IntGauge = gauge(),
        "etcd_grpc_proxy_watchers_coalescing_total",
        "Total number of current watchers coalescing";
    PROXY_EVENTS: Counter = Counter::new(),
        "etcd_grpc_proxy_events_coalescing_total",
        "Total number of events coalescing";
    PROXY_KEYS: IntGauge = gauge(),
        "etcd_grpc_proxy_cache_keys_total",
        "Total number of keys/ranges cached";
    PROXY_HITS: IntGauge = gauge(),
        "etcd_grpc_proxy_cache_hits_total",
        "Total number of cache hits";
    PROXY_MISSES: IntGauge = gauge(),
        "etcd_grpc_proxy_cache_misses_total",
        "Total number of cache misses";
}

/// The bucket counts and the sum of the lease TTL histogram, which the store computes.
#[derive(Debug, Default)]
pub struct LeaseTtls(Mutex<([u64; TTL_BOUNDS + 1], f64)>);

impl LeaseTtls {
    /// Copies the histogram from the store's counters.
    pub fn set(&self, counts: &Counts) {
        *self.0.lock() = (counts.ttls, counts.ttl_sum as f64);
    }
}

impl Instrument for LeaseTtls {
    fn metrics(&self) -> (MetricType, Vec<Metric>) {
        let (counts, sum) = *self.0.lock();
        let ttls = histogram(doubling_bounds(1.0, TTL_BOUNDS), &counts, sum);
        (MetricType::HISTOGRAM, vec![histogram_metric(&[], ttls)])
    }
}

/// One preallocated histogram per request type and outcome, so that an observation needs no label
/// lookup. As in Go etcd, empty
/// histograms are not exported.
#[derive(Debug)]
pub struct RequestHistograms {
    fixed: &'static [(&'static str, &'static str)],
    /// Name of the label that holds the request type, or empty if there is no such label.
    label: &'static str,
    outcomes: [[Histogram; 2]; Kind::COUNT],
}

impl RequestHistograms {
    fn new(
        histogram: fn() -> Histogram,
        fixed: &'static [(&'static str, &'static str)],
        label: &'static str,
    ) -> Self {
        let outcomes = std::array::from_fn(|_| [histogram(), histogram()]);
        RequestHistograms { fixed, label, outcomes }
    }

    /// Returns the histogram for a request type and outcome.
    pub fn get(&self, kind: Kind, success: bool) -> &Histogram {
        &self.outcomes[kind as usize][usize::from(!success)]
    }

    /// Returns the histogram for a request type index and an outcome index (0 for success, 1 for
    /// failure).
    pub fn get_by_index(&self, kind: usize, outcome: usize) -> Option<&Histogram> {
        self.outcomes.get(kind)?.get(outcome)
    }
}

impl Instrument for RequestHistograms {
    fn metrics(&self) -> (MetricType, Vec<Metric>) {
        let mut metrics = Vec::new();
        for (name, outcomes) in Kind::NAMES.iter().zip(&self.outcomes) {
            for (histogram, success) in outcomes.iter().zip(["true", "false"]) {
                if histogram.count() == 0 {
                    continue;
                }

                let kind = if self.label.is_empty() { None } else { Some((self.label, *name)) };
                let fixed = self.fixed.iter().copied();
                let labels: Vec<_> = fixed.chain(kind).chain([("success", success)]).collect();
                metrics.push(histogram_metric(&labels, histogram.read()));
            }
        }
        (MetricType::HISTOGRAM, metrics)
    }
}
