//! What watches need of the member's other components.

use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::memory::Memory;
use crate::runtime::state::applied::AppliedState;
use crate::runtime::state::request_tracker::Tracking;
use crate::runtime::state::status::Status;
use std::sync::Arc;

/// The handles that watch streams and hubs use.
pub struct Handles {
    pub applied: Arc<AppliedState>,
    pub status: Arc<Status>,
    pub tracking: Arc<Tracking>,
    pub lifecycle: Lifecycle,
    pub memory: Arc<Memory>,
}
