//! What the peer transport needs of the member's other components.

use super::incoming::SaveProgress;
use crate::runtime::access::auth::Auth;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::scheduler::Scheduler;
use crate::runtime::state::applied::AppliedState;
use crate::runtime::state::db_snapshot::DbSnapshots;
use crate::runtime::state::limits::Limits;
use crate::runtime::state::members::DialedMembers;
use parking_lot::Mutex;
use std::sync::Arc;

/// The handles that the peer transport uses.
pub struct Handles {
    pub applied: Arc<AppliedState>,
    pub members: DialedMembers,
    pub limits: Limits,
    pub auth: Arc<Auth>,
    pub db_snapshots: Arc<DbSnapshots>,
    pub save_progress: Arc<SaveProgress>,
    /// What the member reports to its peers.
    pub peer_status: Arc<Mutex<member::status::MemberStatus>>,
    /// The secret under which the backup names its states. It is empty if there is none.
    pub backup_secret: Arc<Mutex<bytes::Bytes>>,
    pub lifecycle: Lifecycle,
    pub scheduler: Arc<Scheduler>,
}
