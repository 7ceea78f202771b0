//! The proxy's Watch service. Clients that watch the same keys with the same credentials share one
//! upstream watch.
//!
//! ```text
//! client streams ──► stream.rs ──────────► hub.rs ───────────► groups
//!                    (watch IDs, outbox)   (one per range)     (one upstream watch each)
//! ```
//!
//! A watcher starts in its own group, so the cluster checks its permissions, determines its start
//! revision and detects compaction. Once it has caught up with a synced group, it is merged into
//! that group. Invariants:
//! * No watcher needs a revision older than its group's next one, and each skips revisions it has
//!   already received. Events are therefore never lost, duplicated or reordered (etcd#9988,
//!   #21813).
//! * A progress notification follows all events up to its revision, and precedes all later ones.
//!   See [`progress`].
//! * If a shared upstream watch ends, each of its watchers resumes in its own group.
//! * A slow client never blocks its group. A watcher with a full outbox leaves its group and
//!   resumes in a new one when the outbox drains. Go etcd's proxy instead closes the client's
//!   stream after 50 ms.
//! * If there is no memory for a group's next response, its upstream watch is closed, and reopened
//!   at the same revision once there is.

mod events;
mod hub;
mod progress;
mod stream;

pub use hub::WatchProxy;
pub use stream::{WatchOptions, serve};
