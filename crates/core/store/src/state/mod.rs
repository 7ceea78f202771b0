//! What the apply thread publishes: the immutable [`Applied`] state, and the [`Change`] of each
//! revision. The modules that read a state add their methods to it.

mod applied;
mod change;
mod permissions;
mod published;

pub use applied::{Applied, Attached, DIGESTS_KEPT, KvHash, Lease, MemoryCounts, MemoryLimits};
pub use change::{Change, Event, Prev};
pub use published::Published;
