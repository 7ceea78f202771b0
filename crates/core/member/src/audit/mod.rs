//! The audit log (`--audit-log-path`). The model is Vault's audit devices.
//!
//! ```text
//! request and its outcome ─► Record ─► Filter ─► Floods ─► Queue ─► the runtime's writer
//! applied entries ─► LateWrites ┘
//! ```
//!
//! Only the member that receives a request knows its client, so that member logs it, once it has
//! an outcome. A write whose outcome is a timeout or a shutdown may still be applied. `LateWrites`
//! logs the revisions of such writes, under the same request ID.

mod filter;
mod floods;
mod late_writes;
mod queue;
mod record;

pub use filter::Filter;
pub use floods::{Floods, Source};
pub(crate) use late_writes::LateWrites;
pub use queue::{Queue, QueueStats};
pub use record::{Category, Event, Record};
