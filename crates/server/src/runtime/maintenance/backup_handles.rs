//! What the backup needs of the member's other components.

use crate::runtime::access::security::Credentials;
use crate::runtime::observation::journal::Journal;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::memory::Memory;
use crate::runtime::process::scheduler::Scheduler;
use crate::runtime::state::applied::AppliedState;
use crate::runtime::state::limits::Limits;
use crate::runtime::state::members::DialedMembers;
use crate::runtime::state::status::Status;
use parking_lot::Mutex;
use std::sync::Arc;

/// The handles that the backup uses.
#[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "there is no uploader"))]
pub struct Handles {
    pub applied: Arc<AppliedState>,
    pub members: DialedMembers,
    pub status: Arc<Status>,
    pub limits: Limits,
    pub credentials: Credentials,
    pub peer_status: Arc<Mutex<member::status::MemberStatus>>,
    /// Where the backup publishes its state.
    pub backup: Arc<Mutex<Option<metrics::BackupStats>>>,
    /// Where it publishes the secret under which it names its states, for peers.
    pub backup_secret: Arc<Mutex<bytes::Bytes>>,
    pub journal: Arc<Journal>,
    pub lifecycle: Lifecycle,
    pub memory: Arc<Memory>,
    pub scheduler: Arc<Scheduler>,
}
