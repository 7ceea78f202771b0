//! The watch hub, which tracks watchers and the events delivered to each. It is a state machine
//! without threads or clocks that turns inputs into effects.
//!
//! ```text
//!             Published: matching events are sent immediately
//!   ┌──────► synced ──────────────────────────────────► Send
//!   │          │ outbox full, gap, unknown previous value
//!   │          ▼
//!   └───── unsynced ── ReadHistory (shared by many) ──► Send, then synced at the current revision
//! ```
//!
//! An index (an ordered map and an interval tree) finds the watchers of a changed key at a cost
//! proportional to the number of matches. History reads alternate between the longest-waiting
//! watchers and those close to the current revision.
//!
//! Invariants:
//! * A watcher receives every matching event at or above its start revision exactly once, in
//!   revision order. The events of one revision are never split unless it requested fragments.
//!   `next` is the first revision that it has not received.
//! * Watchers never block a write. If an outbox is full, new events are held while memory allows.
//!   After that, the watcher resumes from history. If its input queue is full, the hub sees a gap.
//! * The `created` response precedes all events of a watcher, and nothing follows its cancellation.
//! * A progress notification never exceeds what the stream's earlier responses have covered, and is
//!   never below a watcher's start revision.
//! * Only responses to requests and revocations may overfill an outbox. Events, progress
//!   notifications and compaction notices wait for free space.

mod burst;
mod catch_up;
mod event_scan;
mod hub;
mod index;
mod intervals;
mod past_events;
mod prev_values;
mod stream;
mod unsynced;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;

pub use burst::{Burst, Events};
pub use catch_up::{HistoryJob, HistoryResult};
pub use event_scan::{EventVisitor, History};
pub use hub::{Config, Counts, Effect, Hub, Input};
pub use prev_values::PrevValues;
pub use stream::StreamId;

/// Capacity of a watch stream's outbox (its queue of unread responses), in bytes of events. A full
/// outbox gets no more events until the client reads some. The last response added can exceed the
/// limit. The capacity is twice `BYTES_PER_READ`, so that several watchers of a stream can catch up
/// from one history read.
pub const OUTBOX_BYTES: usize = 8 << 20;
/// Maximum number of watchers served by one history read (`maxWatchersPerSync` in Go etcd).
const WATCHERS_PER_READ: usize = 512;
/// Maximum number of revisions in one history read (`watchBatchMaxRevs` in Go etcd).
const REVISIONS_PER_READ: usize = 1000;
/// Maximum size of the keys and values in one history read, in bytes.
const BYTES_PER_READ: usize = 4 << 20;
