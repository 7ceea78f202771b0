//! Read replicas. They receive the same requests and faults as voters, and the ordinary checks
//! apply to their responses. This module checks the rules that only replicas have.

use super::world::World;
use api::MemberId;
use api::pb::etcdserverpb as pb;

/// Time within which a replica must forget a silent leader: two election timeouts, and an allowance
/// for slow steps and clock drift.
const FORGET_US: u64 = 2_500_000;

impl World {
    /// Returns whether member `id` runs with `--replica`. The operator may have promoted it.
    pub(super) fn is_replica(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_replica)
    }

    /// Checks that the member list `after` has no replica as a voter, unless the operator has
    /// requested its promotion.
    pub(super) fn check_replica_promotions(&self, after: &[pb::Member]) -> Result<(), String> {
        for voter in after.iter().filter(|member| !member.is_learner) {
            if self.is_replica(voter.id) && !self.requested_promotions.contains(&voter.id) {
                return Err(format!("replica {:x} was promoted automatically", voter.id));
            }
        }
        Ok(())
    }

    /// Checks that member `id`, if it is a replica, reports a leader only while it receives
    /// messages.
    pub(super) fn check_replica_leader(&mut self, id: u64) -> Result<(), String> {
        let node = &self.nodes[&id];
        let process = node.process.as_ref().expect("the member is running");
        if !node.is_replica || self.requested_promotions.contains(&id) {
            return Ok(());
        }

        // A pause does not count as silence. The liveness phase ends all pauses.
        let resumed_us = node.paused_until_us.max(self.liveness_since_us);
        let silent_us = self.queue.now_us().saturating_sub(process.heard_us.max(resumed_us));
        if silent_us <= FORGET_US {
            return Ok(());
        }

        self.report.partitioned_replica_checks += 1;
        let leader = process.member.leader();
        if leader != MemberId::NONE {
            return Err(format!(
                "replica {id:x} reports leader {leader:x} after {silent_us} µs without a message"
            ));
        }
        Ok(())
    }
}
