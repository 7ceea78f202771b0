//! The state that the threads of a member share.

use super::auth;
use super::db_snapshot;
use super::security;
use super::status::Status;
use crate::runtime::observation::journal::Journal;
use crate::runtime::observation::member_metrics;
use crate::runtime::process::clock::Clock;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::pending_io::PendingIo;
use crate::runtime::process::scheduler::Scheduler;
use api::Revision;
use parking_lot::Mutex;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use store::{Applied, Published, StatePin, StatePins};
use tokio::sync::watch;

/// Handles to the components that several threads use.
pub struct Shared {
    /// The latest applied state that the core thread has published.
    pub applied: AppliedState,
    pub status: Status,
    pub pending_io: PendingIo,
    /// Counts the finished steps that make received database snapshots durable.
    pub snapshot_save_steps: AtomicU64,
    pub limits: Limits,
    /// `None` without `--limits-file`.
    pub tenant_limits: Option<Arc<super::tenant_limits::TenantLimits>>,
    /// `None` without `--audit-log-path`.
    pub audit: Option<Arc<crate::runtime::observation::audit::AuditLog>>,
    pub memory: crate::runtime::process::memory::Memory,
    pub lifecycle: Lifecycle,
    /// Shares the CPU between requests and background work.
    pub scheduler: Scheduler,
    /// The token provider and the password hashing pool.
    pub auth: auth::Auth,
    /// The database snapshots that are being sent.
    pub db_snapshots: db_snapshot::DbSnapshots,
    /// The TLS certificates in use, for expiry and reload metrics.
    pub credentials: security::Credentials,
    /// The member's latest raft and backend status, for metrics.
    pub stats: Mutex<member_metrics::CoreStatus>,
    /// What the member reports to its peers.
    pub peer_status: Mutex<member::status::MemberStatus>,
    /// The moves that were pending when the member started.
    pub moves: member::moves::Moves,
    /// The state of continuous backup, if it is enabled.
    pub backup: Mutex<Option<metrics::BackupStats>>,
    /// The secret under which the backup names its states, for peers. It is empty if there is none.
    pub backup_secret: Mutex<bytes::Bytes>,
    pub journal: Journal,
    pub usage: Arc<grpc::UsageRecorder>,
    /// Feature gates: name, stage, and whether it is on.
    pub features: Vec<(String, &'static str, bool)>,
}

impl Shared {
    /// Returns the members, with the peer URLs at which to dial them.
    pub fn dialed_members(&self) -> Vec<api::pb::etcdserverpb::Member> {
        self.moves.dialed(self.applied.load().members())
    }

    /// Returns whether requests need a [`Tracker`](super::request_tracker::Tracker).
    pub fn tracks_requests(&self) -> bool {
        self.tenant_limits.is_some() || self.audit.is_some()
    }
}

/// Limits and intervals from the configuration.
pub struct Limits {
    /// The server-side request timeout (etcd `ReqTimeout`).
    pub timeout: Duration,
    /// The backend size quota in bytes.
    pub quota: i64,
    /// Duration above which applying an entry or executing a read is logged as slow
    /// (`--warning-apply-duration`).
    pub slow_apply: Duration,
    /// Maximum request size in bytes. It also sets the target size of each RangeStream response
    /// message.
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction. Nested transactions count against their
    /// parent's limit.
    pub max_txn_ops: usize,
    /// Interval between watch progress notifications.
    pub progress_interval_ms: u64,
}

/// The applied state that readers see.
pub struct AppliedState {
    state: Published,
    pins: Mutex<StatePins>,
    clock: Clock,
    /// The compact revision of `state`.
    compacted: watch::Sender<Revision>,
    /// Signaled after publishing a state in which users or roles have changed, or auth was enabled
    /// or disabled.
    auth_changed: watch::Sender<()>,
}

impl AppliedState {
    pub fn new(applied: Arc<Applied>, quota_bytes: i64, clock: Clock) -> AppliedState {
        AppliedState {
            compacted: watch::Sender::new(applied.compact_revision()),
            state: Published::new(applied),
            pins: Mutex::new(StatePins::new(quota_bytes)),
            clock,
            auth_changed: watch::Sender::new(()),
        }
    }

    /// Borrows the latest state for a short read.
    pub fn load(&self) -> impl Deref<Target = Arc<Applied>> + use<> {
        self.state.load()
    }

    /// Returns the latest state for a read that may take long.
    pub fn load_full(&self) -> Arc<Applied> {
        self.state.load_full()
    }

    /// Returns the cluster and storage versions that `GET /version` reports.
    pub fn versions(&self) -> (String, String) {
        let applied = self.load();
        let or_else = |version: Option<&str>, unknown: &str| version.unwrap_or(unknown).to_owned();

        let cluster = or_else(applied.cluster_version(), "not_decided");
        let storage = or_else(applied.storage_version(), "unknown");
        (cluster, storage)
    }

    /// Returns a receiver that is notified when users or roles change, or auth is enabled or
    /// disabled.
    pub fn watch_auth(&self) -> watch::Receiver<()> {
        self.auth_changed.subscribe()
    }

    /// Returns a receiver of the compact revision.
    pub fn compactions(&self) -> watch::Receiver<Revision> {
        self.compacted.subscribe()
    }

    /// Keeps the revision of a response that was begun in the state `read` readable.
    pub fn register(&self, pin: &StatePin, read: &Arc<Applied>) {
        let mut pins = self.pins.lock();
        pins.register(self.clock.now_ms(), pin, read, &self.state.load());
    }

    /// Makes `applied` the state that all threads read.
    pub fn publish(&self, applied: Arc<Applied>) {
        let version = |applied: &Applied| (applied.auth().is_enabled(), applied.auth().revision());
        let auth_changed = version(&self.state.load()) != version(&applied);
        let compact_revision = applied.compact_revision();
        let was_compacted = compact_revision != self.state.load().compact_revision();

        let mut pins = self.pins.lock();
        pins.before_publish(self.clock.now_ms(), &self.state.load(), &applied);
        self.state.store(applied);
        let expired_pins = pins.take_expired();
        drop(pins);

        for _ in 0..expired_pins {
            metrics::Limit::PinnedPages.report();
        }
        if was_compacted {
            self.compacted.send_replace(compact_revision);
        }
        if auth_changed {
            self.auth_changed.send_replace(());
        }
    }
}
