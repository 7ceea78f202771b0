//! The handles of the request handlers, which reach every part of a member, and of the core, which
//! publishes to them. Components in the layers below receive only those that they use.

use crate::runtime::access::auth::Auth;
use crate::runtime::access::security::Credentials;
use crate::runtime::observation::journal::Journal;
use crate::runtime::observation::member_metrics::CoreStatus;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::memory::Memory;
use crate::runtime::process::pending_io::PendingIo;
use crate::runtime::process::scheduler::Scheduler;
use crate::runtime::state::applied::AppliedState;
use crate::runtime::state::db_snapshot::DbSnapshots;
use crate::runtime::state::limits::Limits;
use crate::runtime::state::members::DialedMembers;
use crate::runtime::state::request_tracker::Tracking;
use crate::runtime::state::status::Status;
use parking_lot::Mutex;
use std::sync::Arc;

/// Handles to the components that several threads use.
pub struct Shared {
    pub applied: Arc<AppliedState>,
    pub members: DialedMembers,
    pub status: Arc<Status>,
    pub pending_io: PendingIo,
    pub limits: Limits,
    /// The tenant limits and the audit log.
    pub tracking: Arc<Tracking>,
    pub memory: Arc<Memory>,
    pub lifecycle: Lifecycle,
    /// Shares the CPU between requests and background work.
    pub scheduler: Arc<Scheduler>,
    /// The token provider and the password hashing pool.
    pub auth: Arc<Auth>,
    /// The database snapshots that are being sent.
    pub db_snapshots: Arc<DbSnapshots>,
    /// The TLS certificates in use, for expiry and reload metrics.
    pub credentials: Credentials,
    /// The member's latest raft and backend status, for metrics.
    pub stats: Mutex<CoreStatus>,
    /// What the member reports to its peers.
    pub peer_status: Arc<Mutex<member::status::MemberStatus>>,
    /// The state of continuous backup, if it is enabled.
    pub backup: Arc<Mutex<Option<metrics::BackupStats>>>,
    pub journal: Arc<Journal>,
    pub usage: Arc<grpc::UsageRecorder>,
    pub clients: Arc<grpc::ClientRegistry>,
    /// Feature gates: name, stage, and whether it is on.
    pub features: Vec<(String, &'static str, bool)>,
}
