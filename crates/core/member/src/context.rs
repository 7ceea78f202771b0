//! What the components of a member may read of it.
//!
//! A component such as `QuotaMonitor` or `AutoMembership` owns its state, and has no access to
//! [`Member`](crate::Member). It reads what it needs from a [`Context`], and returns or queues what
//! it wants done. The member then carries that out.

use crate::consensus::leadership::Leadership;
use crate::{Config, Stalls};
use api::pb::etcdserverpb::{self as pb, AlarmType};
use api::{ClusterId, Identity, LogPosition, MemberId, Term};
use raft::{RawNode, Role};
use std::collections::BTreeMap;
use store::Applied;

/// How long a peer must have been connected to count as healthy (etcd `HealthInterval`).
const HEALTHY_MS: u64 = 5000;

/// The clock, the configuration, and the member's knowledge of its cluster. The fields are those of
/// `Member`.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub now_ms: u64,
    pub config: &'a Config,
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    pub raft: &'a RawNode,
    pub applied: &'a Applied,
    pub leader_term: Option<Term>,
    pub leadership: &'a Leadership,
    pub active_since: &'a BTreeMap<MemberId, u64>,
    pub stalls: &'a Stalls,
}

/// Returns the [`Context`] of a member. This is a macro because a method would borrow the whole
/// member, including the component that is about to change.
macro_rules! context {
    ($member:expr) => {
        $crate::context::Context {
            now_ms: $member.now_ms,
            config: &$member.config,
            member_id: $member.member_id,
            cluster_id: $member.cluster_id,
            raft: &$member.raft,
            applied: &$member.applied,
            leader_term: $member.leader_term,
            leadership: &$member.leadership,
            active_since: &$member.active_since,
            stalls: &$member.stalls,
        }
    };
}
pub(crate) use context;

impl Context<'_> {
    /// Returns the member ID and the cluster ID.
    pub fn identity(&self) -> Identity {
        Identity { member_id: self.member_id, cluster_id: self.cluster_id }
    }

    /// Returns whether this member is the leader, as of the last `update_leadership` call.
    pub fn is_leader(&self) -> bool {
        self.leader_term.is_some()
    }

    /// Returns whether the cluster has other members, as of the last applied entry.
    pub fn has_peers(&self) -> bool {
        let conf = self.applied.conf_state();
        conf.voters.iter().chain(&conf.learners).any(|id| *id != self.member_id)
    }

    /// Returns whether this member is a learner, as of the last applied entry.
    pub fn is_learner(&self) -> bool {
        self.applied.conf_state().learners.contains(&self.member_id)
    }

    /// Returns whether this member may raise NOSPACE, which stops the writes of all members. Only a
    /// voter may, because the cluster does not depend on a learner. A member that has yet to apply
    /// its own addition is neither.
    pub fn may_raise_nospace(&self) -> bool {
        if failpoint::mutant!("learnerRaisesNospace") {
            return true;
        }

        self.applied.conf_state().voters.contains(&self.member_id)
    }

    /// Returns whether this member has known no leader for an election timeout.
    pub fn is_leaderless(&self) -> bool {
        let timeout_ms = self.config.election_timeout_ms();
        self.raft.leader() == MemberId::NONE
            && self.leadership.leaderless_ms(self.now_ms) >= timeout_ms
    }

    /// Returns whether raft would drop proposals, because no leader is known or this leader is
    /// transferring leadership.
    pub fn is_between_leaders(&self) -> bool {
        let status = self.raft.basic_status();
        status.leader == MemberId::NONE
            || status.role == Role::Leader && status.transferee != MemberId::NONE
    }

    /// Returns whether the leader accepts conf changes. A new leader silently drops them until it
    /// has applied all entries from earlier terms, which is certain once an entry of its own term
    /// is applied.
    pub fn accepts_conf_changes(&self) -> bool {
        let status = self.raft.basic_status();
        !self.is_between_leaders() && self.raft.term(status.applied) == Some(status.hard_state.term)
    }

    /// Returns the voters, as of the last applied entry.
    pub fn voters(&self) -> Vec<pb::Member> {
        self.applied.members().into_iter().filter(|m| !m.is_learner).collect()
    }

    /// Returns whether `peer` has been connected continuously since the time `since_ms`. Pass
    /// `now_ms` to ask whether it is connected now.
    pub fn is_connected(&self, peer: MemberId, since_ms: u64) -> bool {
        self.active_since.get(&peer).is_some_and(|active_ms| *active_ms <= since_ms)
    }

    /// Counts the members that have been connected since `since_ms`, including this member.
    pub fn count_connected(&self, members: &[pb::Member], since_ms: u64) -> usize {
        let is_reachable = |id| id == self.member_id || self.is_connected(id, since_ms);
        members.iter().filter(|member| is_reachable(MemberId(member.id))).count()
    }

    /// Returns whether member `id` is known to make no progress. See [`crate::Stall`].
    pub fn is_stalled(&self, id: MemberId) -> bool {
        self.stalls.contains_key(&id)
    }

    /// Counts the voters that have been connected for at least `HEALTHY_MS` and are not stalled,
    /// including this member.
    pub fn count_healthy(&self, voters: &[pb::Member]) -> usize {
        let mut working = voters.to_vec();
        working.retain(|member| !self.is_stalled(MemberId(member.id)));
        self.count_connected(&working, self.now_ms.saturating_sub(HEALTHY_MS))
    }

    /// Returns the position of the last applied entry.
    pub fn applied_position(&self) -> LogPosition {
        LogPosition { term: self.applied.term(), index: self.applied.index() }
    }

    /// Returns whether any member has an alarm of this `kind`.
    pub fn has_alarm(&self, kind: AlarmType) -> bool {
        self.applied.alarms().iter().any(|alarm| alarm.alarm() == kind)
    }
}
