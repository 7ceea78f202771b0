//! What reads need of the member's other components.

use crate::runtime::observation::journal::Journal;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::memory::Memory;
use crate::runtime::process::scheduler::Scheduler;
use crate::runtime::state::applied::AppliedState;
use crate::runtime::state::limits::Limits;
use std::sync::Arc;

/// The handles that reads use.
pub struct Handles {
    pub applied: Arc<AppliedState>,
    pub limits: Limits,
    pub lifecycle: Lifecycle,
    pub memory: Arc<Memory>,
    pub scheduler: Arc<Scheduler>,
    pub journal: Arc<Journal>,
}
