//! Public types of the raft interface: settings, errors, status and `Ready`.

use crate::confchange::ChangeError;
use crate::logging::LogLevel;
use api::raft::{Entry, HardState, Message, Snapshot};
use api::{LogIndex, MemberId};
use bytes::Bytes;

/// Reserved ID of the local append thread, which receives `MsgStorageAppend` and sends its
/// response.
pub const LOCAL_APPEND_THREAD: MemberId = MemberId(u64::MAX);
/// Reserved ID of the local apply thread, which receives `MsgStorageApply` and sends its response.
pub const LOCAL_APPLY_THREAD: MemberId = MemberId(u64::MAX - 1);

/// How a leader confirms its leadership before serving a linearizable read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadOnlyOption {
    /// Waits for a quorum to acknowledge a heartbeat sent after the read arrived (Raft
    /// dissertation, section 6.4).
    #[default]
    Safe,
    /// Relies on the leader lease. Requires `check_quorum` and bounded clock drift. etcd does not
    /// use this option.
    LeaseBased,
}

/// Settings of a raft node. The caller defines the duration of a tick. [`Config::default`] returns
/// etcd's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// ID of this node. Must not be 0 or the ID of a local storage thread.
    pub id: MemberId,
    /// Minimum number of ticks without contact from a leader before campaigning. The actual timeout
    /// is random in `[n, 2n)`.
    pub election_tick: usize,
    /// Number of ticks between a leader's heartbeats.
    pub heartbeat_tick: usize,
    /// Index of the last entry that the application has already applied.
    pub applied: LogIndex,
    /// Index known to be committed regardless of the stored commit index, because the state machine
    /// has persisted its effects. 0 if unknown.
    pub committed: LogIndex,
    /// Maximum total size of the entries in one message, in bytes. A single entry may exceed it.
    pub max_size_per_msg: u64,
    /// Seed for the randomized election timeout.
    pub seed: u64,
    /// Whether storage work is issued as `MsgStorageAppend` and `MsgStorageApply` messages. If
    /// false, [`Ready`] contains the work directly and the caller reports completion with
    /// [`crate::RawNode::advance`].
    pub async_storage_writes: bool,
    /// Enables PreVote: a node checks that it could win before incrementing its term, so that
    /// rejoining after a partition does not disrupt the cluster.
    pub pre_vote: bool,
    /// Whether a leader steps down when no quorum is active, and followers ignore vote requests
    /// while their leader is active.
    pub check_quorum: bool,
    /// How the leader confirms linearizable reads.
    pub read_only: ReadOnlyOption,
    /// Maximum total size of the entries being applied at one time, in bytes. If 0,
    /// `max_size_per_msg` is used.
    pub max_committed_size_per_ready: u64,
    /// Maximum total size of uncommitted proposals, in bytes, or 0 for no limit. The leader drops
    /// proposals beyond it.
    pub max_uncommitted_size: u64,
    /// Maximum number of non-empty `MsgApp` messages in flight to one follower.
    pub max_inflight_msgs: usize,
    /// Maximum total size of the entries in flight to one follower, in bytes, or 0 for no limit.
    pub max_inflight_bytes: u64,
    /// Whether a leader steps down as soon as it applies its own removal or demotion.
    pub step_down_on_removal: bool,
    /// Whether this node's forwarded proposals carry its term, so that a leader of any other term
    /// ignores them. A proposal that is missing from the committed entries of its term is then
    /// known to be lost. etcd-io/raft never sets the term, but honors it. Conf changes are not
    /// affected.
    pub fence_proposals: bool,
    /// Whether a leader replicates proposals only when the next `Ready` is taken, so that they
    /// share one message per follower. etcd-io/raft sends one for each proposal.
    pub batch_appends: bool,
    /// Whether a follower leaves an append unanswered if it only raises the commit index. The
    /// response would repeat an acknowledgment, and cost both nodes a wakeup for each write.
    pub skip_repeated_acks: bool,
    /// Whether a follower reports what promises nothing without waiting for its disk: rejections,
    /// and in heartbeat responses how far its unsynced log matches. The leader can then end
    /// probing, and keep a follower with a frozen disk supplied. etcd-io/raft ignores the second
    /// report.
    pub report_unsynced: bool,
    /// Whether to append a conf change without checking it, even if an earlier one is not yet
    /// applied.
    pub disable_conf_change_validation: bool,
    /// Minimum level of the log lines buffered for [`crate::RawNode::take_logs`]. `None` disables
    /// logging.
    pub log_level: Option<LogLevel>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            id: MemberId::NONE,
            election_tick: 10,
            heartbeat_tick: 1,
            applied: LogIndex(0),
            committed: LogIndex(0),
            max_size_per_msg: 1 << 20,
            seed: 0,
            async_storage_writes: true,
            pre_vote: true,
            check_quorum: true,
            read_only: ReadOnlyOption::Safe,
            max_committed_size_per_ready: 0,
            max_uncommitted_size: 0,
            max_inflight_msgs: 512,
            max_inflight_bytes: 0,
            step_down_on_removal: false,
            fence_proposals: false,
            batch_appends: false,
            skip_repeated_acks: false,
            report_unsynced: false,
            disable_conf_change_validation: false,
            log_level: None,
        }
    }
}

impl Config {
    pub(crate) fn validate(&self) -> Result<(), StartError> {
        let reason = if self.id == MemberId::NONE || self.id >= LOCAL_APPLY_THREAD {
            "id must not be 0 or the ID of a local storage thread"
        } else if self.heartbeat_tick == 0 || self.election_tick <= self.heartbeat_tick {
            "heartbeat tick must be greater than 0, and election tick must be greater than \
             heartbeat tick"
        } else if self.max_inflight_msgs == 0 {
            "max inflight messages must be greater than 0"
        } else if self.read_only == ReadOnlyOption::LeaseBased && !self.check_quorum {
            "check_quorum must be enabled for lease-based reads"
        } else {
            return Ok(());
        };

        Err(StartError::InvalidConfig(reason))
    }

    pub(crate) fn max_applying_bytes(&self) -> u64 {
        match self.max_committed_size_per_ready {
            0 => self.max_size_per_msg.max(1),
            bytes => bytes,
        }
    }
}

/// The reason why [`RawNode::new`](crate::RawNode::new) did not create a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartError {
    /// A setting in [`Config`] is invalid. Holds the rule that it violates.
    InvalidConfig(&'static str),
    /// The log lacks entries that the stored hard state records as committed.
    CommitPastLog {
        /// The stored commit index.
        commit: LogIndex,
        /// The last index of the log.
        last_index: LogIndex,
    },
    /// The log lacks entries that [`Config`] reports as applied or committed.
    AppliedPastLog {
        /// The higher of the applied and the committed index in [`Config`].
        applied: LogIndex,
        /// The last index of the log.
        last_index: LogIndex,
    },
    /// The stored `ConfState` is not a valid configuration.
    InvalidConfState(ChangeError),
}

impl std::fmt::Display for StartError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StartError::InvalidConfig(rule) => f.write_str(rule),
            StartError::CommitPastLog { commit, last_index } => write!(
                f,
                "commit index {commit} is past the end of the log at {last_index}: the log lost \
                 entries"
            ),
            StartError::AppliedPastLog { applied, last_index } => {
                write!(f, "entry {applied} is applied, but the log ends at {last_index}")
            }
            StartError::InvalidConfState(e) => write!(f, "invalid stored raft configuration: {e}"),
        }
    }
}

impl std::error::Error for StartError {}

/// The reason why a proposal or message was rejected. The node's state is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// There is no leader, this node cannot accept proposals now, or the limit on uncommitted bytes
    /// was reached.
    ProposalDropped,
    /// A response came from a node that is not in the configuration.
    PeerNotFound,
    /// A message type reserved for local use arrived from outside.
    LocalMessage,
    /// The message is invalid: it is addressed to another node, has gaps between its entries, or
    /// lacks a required field.
    Malformed,
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Error::ProposalDropped => "raft proposal dropped",
            Error::PeerNotFound => "raft: cannot step as peer not found",
            Error::LocalMessage => "raft: cannot step raft local message",
            Error::Malformed => "raft: cannot step malformed message",
        })
    }
}

impl std::error::Error for Error {}

/// The role of a node in its current term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    /// Replicates a leader's log, or waits for a leader to be elected.
    Follower,
    /// Collects pre-votes without having incremented its term.
    PreCandidate,
    /// Has incremented its term and collects votes.
    Candidate,
    /// Has won the election for the current term.
    Leader,
}

/// Volatile node state, which does not need to be persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SoftState {
    /// ID of the current leader, or 0 if unknown.
    pub leader: MemberId,
    /// The role of this node.
    pub role: Role,
}

/// A confirmed ReadIndex request. The read may be served once `index` is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// Log index that must be applied before the read is served.
    pub index: LogIndex,
    /// The context that the caller passed to `RawNode::read_index`.
    pub request_ctx: Bytes,
}

/// A batch of work for the application: messages to send, state to persist and entries to apply.
///
/// With asynchronous storage writes, entries, hard state, raft snapshot and committed entries
/// appear only in storage messages. With synchronous writes they are fields of this struct, and the
/// state must be durable before `messages` are sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// The new soft state, if it changed.
    pub soft_state: Option<SoftState>,
    /// Confirmed ReadIndex requests.
    pub read_states: Vec<ReadState>,
    /// Messages to deliver to peers or to the local storage threads.
    pub messages: Vec<Message>,
    /// Hard state to persist, or empty if unchanged. Used only with synchronous storage writes.
    pub hard_state: HardState,
    /// Entries to persist. Used only with synchronous storage writes.
    pub entries: Vec<Entry>,
    /// Raft snapshot to persist in place of the whole log. Used only with synchronous storage
    /// writes.
    pub snapshot: Option<Snapshot>,
    /// Entries to apply once `entries` are durable. Used only with synchronous storage writes.
    pub committed_entries: Vec<Entry>,
    /// Whether the writes must be synced to disk before the messages that depend on them are sent.
    pub must_sync: bool,
}

/// A summary of a node's state that is cheap to obtain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BasicStatus {
    /// Current term, vote and commit index, which may not be durable yet.
    pub hard_state: HardState,
    /// Index of the last applied entry.
    pub applied: LogIndex,
    /// ID of the current leader, or 0 if unknown.
    pub leader: MemberId,
    /// The role of this node.
    pub role: Role,
    /// Target of the leadership transfer in progress, or 0 if there is none.
    pub transferee: MemberId,
}
