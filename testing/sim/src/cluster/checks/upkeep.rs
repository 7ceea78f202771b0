//! Checks that members keep their files and alarms in order without an operator.

use crate::cluster::node::Node;
use crate::cluster::plan::Fault;
use crate::cluster::world::World;
use api::MemberId;
use api::pb::etcdserverpb::AlarmType;

/// History that autopilot keeps when it compacts early, in milliseconds.
pub const MIN_HISTORY_MS: u64 = 3000;
/// Number of pages by which a backend file may exceed twice its contents. Small databases need
/// them for preallocation and for the pages that recent commits have freed.
const SLACK_PAGES: u64 = 48;

impl World {
    /// Describes a task that a member has yet to do. All must be done by the end of the liveness
    /// phase.
    pub(in crate::cluster) fn pending_upkeep(&self) -> Option<String> {
        self.nodes
            .values()
            .find_map(|node| Some(format!("{:x}: {}", node.id, self.upkeep_of(node)?)))
    }

    fn upkeep_of(&self, node: &Node) -> Option<String> {
        let member = &node.process.as_ref()?.member;
        let (applied, in_use) = (member.applied(), member.stats().db_in_use);
        let has_space = self.plan.quota == 0 || in_use < self.plan.quota * 3 / 4;
        let stale = applied.alarms().into_iter().find(|alarm| {
            applied.is_removed(MemberId(alarm.member_id))
                || alarm.member_id == node.id && alarm.alarm() == AlarmType::Nospace && has_space
        });
        if let Some(alarm) = stale {
            return Some(format!("{alarm:x?} is not cleared"));
        }
        let (len, in_use) = (applied.file_len(), in_use as u64);
        let most = 2 * in_use + SLACK_PAGES * u64::from(self.plan.page_size);
        if !(in_use + in_use / 8..=most).contains(&len) {
            return Some(format!("the backend file has {len} bytes for {in_use} in use"));
        }
        let damage = node.damaged.then(|| applied.scrub(0..len, &|_| ()).err())??;
        Some(format!("damage is not found: {damage}"))
    }

    /// Checks that the newest entry is not an early compaction that removes recent history.
    pub(super) fn check_min_history(&mut self) -> Result<(), String> {
        let (now_us, model) = (self.queue.now_us(), self.history.newest());
        self.revision_times_us.resize(model.revision as usize + 1, now_us);
        let Some(revision) = self.history.unrequested_compaction() else { return Ok(()) };
        if self.plan.auto_compaction_ms > 0 || self.plan.faults.contains(&Fault::Jump) {
            return Ok(());
        }
        self.report.early_compactions += 1;
        let age_ms = (now_us - self.revision_times_us[revision as usize]) / 1000;
        // Allow for clock drift.
        if age_ms < MIN_HISTORY_MS * 9 / 10 {
            return Err(format!("revision {revision} was compacted early after {age_ms} ms"));
        }
        Ok(())
    }
}
