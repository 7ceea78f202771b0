//! Read replicas (`--replica`): learners that serve clients as a follower does. The model is
//! ZooKeeper's observers.
//!
//! Raft already lets a learner forward proposals and ReadIndex requests, also to a Go etcd leader.
//! A replica differs from other learners in these rules:
//!
//! * It serves all requests.
//! * It marks its acknowledgments, and autopilot does not promote a learner that does. The evidence
//!   that it has caught up therefore never arrives without the mark.
//! * It forgets a silent leader. A voter does that by campaigning, which a learner never does, so
//!   watches that require a leader would otherwise stay on a partitioned replica forever.
//! * It does not trust the read index of a leader that has committed nothing in its term.

use crate::context::Context;
use api::MemberId;
use api::raft::{Message, MessageType};
use bytes::Bytes;

/// The context of a replica's `MsgAppResp`. Go etcd ignores the field.
const MARK: Bytes = Bytes::from_static(b"replica");

/// The state of a member that was started as a replica.
#[derive(Debug, Default)]
pub struct Replica {
    /// Ticks since a leader's last append or heartbeat. Unlike the clock, they exclude process
    /// pauses.
    silent_ticks: u64,
}

impl Replica {
    /// Marks an outgoing message if it acknowledges entries.
    pub fn mark(&self, message: &mut Message) {
        if failpoint::mutant!("replicaUnmarked") {
            return;
        }
        if message.kind == MessageType::MsgAppResp {
            message.context = MARK;
        }
    }

    /// Inspects a peer's message before raft steps it. Returns `false` if it must be dropped.
    pub fn admit(&mut self, cx: Context, message: &mut Message) -> bool {
        // The sender is not compared with `raft.leader()`, because this message may set that.
        // A `MsgSnap` does not count, because receiving and checking its database can take long.
        let shows_live_leader =
            matches!(message.kind, MessageType::MsgApp | MessageType::MsgHeartbeat);
        if shows_live_leader && message.term >= cx.raft.basic_status().hard_state.term {
            self.silent_ticks = 0;
        }

        let is_read_index = message.kind == MessageType::MsgReadIndexResp;
        if !is_read_index || cx.raft.term(message.index) == Some(message.term) {
            return true;
        }

        // A sole Go etcd voter responds with its commit index at once. After a crash, that can be
        // below acknowledged writes until it commits an entry of its new term. The rule applies to
        // every leader, because a lagging replica does not know how many voters are left. A dropped
        // response is requested again.
        let commit = cx.raft.basic_status().hard_state.commit;
        message.index = message.index.max(commit);
        cx.raft.term(commit) == Some(message.term)
    }

    /// Counts a tick of silence, unless this member has been promoted.
    pub fn tick(&mut self, cx: Context) {
        // Test for a voter, not for a learner: a replica that is joining or removed is neither, and
        // does not campaign.
        let is_voter = cx.applied.conf_state().voters.contains(&cx.member_id);
        self.silent_ticks = if is_voter { 0 } else { self.silent_ticks + 1 };
    }

    /// Returns whether raft follows a leader that has been silent for the longest election timeout
    /// that a voter can draw.
    pub fn has_silent_leader(&self, cx: Context) -> bool {
        if failpoint::mutant!("replicaKeepsSilentLeader") {
            return false;
        }

        cx.raft.leader() != MemberId::NONE && self.silent_ticks >= 2 * cx.config.election_ticks
    }
}

/// Returns whether a `MsgAppResp` comes from a replica.
pub fn is_marked(acknowledgment: &Message) -> bool {
    acknowledgment.context == MARK
}
