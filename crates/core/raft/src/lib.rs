//! The Raft consensus algorithm, as a deterministic state machine without I/O or a clock.
//!
//! It matches the behavior, messages and log output of etcd-io/raft v3.7, and passes that project's
//! interaction tests (`tests/integration/interaction`). The application feeds inputs to a
//! [`RawNode`] and collects the resulting work with [`RawNode::ready`]. By default storage writes
//! are asynchronous: `MsgStorageAppend` and `MsgStorageApply` carry the responses to deliver once
//! the work is done. Synchronous handling of [`Ready`] with [`RawNode::advance`] is also supported.
//!
//! | Modules | Contents |
//! |---|---|
//! | `raw_node`, `config`, `logging` | the public interface: inputs, [`Ready`], settings, logs |
//! | `state`, `step` | node state and message dispatch |
//! | `election`, `follower`, `leader`, `replication`, `membership` | the behavior of each role |
//! | `failover` | an early election after the leader's connections have closed |
//! | `log`, `unstable`, `storage` | the log and its durable, committed and applied indexes |
//! | [`tracker`], [`progress`], `inflights` | replication progress and flow control |
//! | [`quorum`], [`confchange`], `read_only` | quorums, configuration changes, ReadIndex |
//!
//! # Invariants
//!
//! * Each term has at most one leader, and a node votes at most once per term. Votes and append
//!   acknowledgments, including a node's own, are sent and counted only once they are durable.
//! * A node becomes leader only after its own vote is durable, and requests votes only when its log
//!   is durable.
//! * A leader commits by counting replicas only for entries of its own term (Raft paper, section
//!   5.4.2). Committed entries never change.
//! * With asynchronous storage writes, an entry is applied only when it is committed and locally
//!   durable, unless the node [applies ahead](RawNode::set_applies_ahead).
//! * A storage response from an older term does not mark entries as durable, because they may have
//!   been replaced.
//! * Invariants are asserted, but no message can violate one: [`RawNode::step`] rejects or ignores
//!   invalid messages.
//!
//! # Differences from etcd-io/raft
//!
//! * A candidate waits for its own disk. With asynchronous storage writes, an etcd-io/raft
//!   candidate can win before its vote and entries are durable, crash, and win the same term again
//!   with a different log. Simulation found this case.
//! * Even a sole voter delays reads until its first commit of the term, and a removed leader never
//!   counts as the sole voter.
//! * A voter counts toward the quorum for its own reads, which saves a round trip.
//! * A follower can [report its progress](Config::report_unsynced) before its disk has synced.
//! * Followers that are [disconnected](RawNode::report_disconnected) from the leader campaign
//!   early.
//! * Peer messages that make etcd-io/raft panic are rejected: a commit index beyond the log, a
//!   malformed conf change, or a read without a context.
//!
//! Uncompacted entries are in memory, or [evicted](MemoryStorage::evict) to the application's
//! storage. A follower that needs older entries is sent a raft snapshot.

pub mod confchange;
mod config;
mod election;
mod failover;
mod follower;
mod inflights;
mod leader;
mod log;
mod logging;
mod membership;
pub mod progress;
pub mod quorum;
mod raw_node;
mod read_only;
mod replication;
mod state;
mod step;
mod storage;
pub mod tracker;
mod unstable;

pub use config::{
    BasicStatus, Config, Error, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, ReadOnlyOption, ReadState,
    Ready, Role, SoftState, StartError,
};
pub use inflights::Inflights;
pub use logging::{LogLevel, LogLine};
pub use raw_node::RawNode;
pub use storage::MemoryStorage;
