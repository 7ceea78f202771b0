//! Checks that members keep their files and alarms in order without an operator.

use crate::cluster::node::Node;
use crate::cluster::plan::Fault;
use crate::cluster::tenants;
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
        self.nodes.values().find_map(|node| {
            let task = self.upkeep_of(node)?;
            Some(format!("{:x}: {task}", node.id))
        })
    }

    /// Describes the first task that the member on `node` has yet to do, if it is running.
    fn upkeep_of(&self, node: &Node) -> Option<String> {
        let member = &node.process.as_ref()?.member;
        let applied = member.applied();
        let in_use = member.stats().db_in_use;

        // It must clear the alarms of removed members, and its own NOSPACE alarm once it has space.
        let has_space = self.plan.quota == 0 || in_use < self.plan.quota * 3 / 4;
        let stale = applied.alarms().into_iter().find(|alarm| {
            let id = MemberId(alarm.member_id);
            if alarm.alarm() == AlarmType::Nospace && applied.has_manual_nospace(id) {
                return false;
            }

            let is_own_nospace = alarm.member_id == node.id && alarm.alarm() == AlarmType::Nospace;
            applied.is_removed(id) || (is_own_nospace && has_space)
        });
        if let Some(alarm) = stale {
            return Some(format!("{alarm:x?} is not cleared"));
        }

        // It must keep its backend file somewhat larger than the contents, but not much larger.
        let len = applied.file_len();
        let in_use = in_use as u64;
        let min_len = in_use + in_use / 8;
        let max_len = 2 * in_use + SLACK_PAGES * u64::from(self.plan.page_size);
        if !(min_len..=max_len).contains(&len) {
            return Some(format!("the backend file has {len} bytes for {in_use} in use"));
        }

        // It must find and repair injected damage.
        if !node.may_need_repair {
            return None;
        }
        let damage = applied.scrub(0..len, &|_| ()).err()?;
        Some(format!("damage is not found: {damage}"))
    }

    /// Checks that the newest entry is not an early compaction that removes recent history.
    pub(super) fn check_min_history(&mut self) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let newest_revision = self.history.newest().revision;
        self.revision_times_us.resize(newest_revision as usize + 1, now_us);

        let Some(revision) = self.history.unrequested_compaction() else { return Ok(()) };
        if self.plan.auto_compaction_ms > 0 || self.plan.faults.contains(&Fault::Jump) {
            return Ok(());
        }

        self.report.early_compactions += 1;
        let age_ms = (now_us - self.revision_times_us[revision as usize]) / 1000;
        // Allow for clock drift.
        let min_age_ms =
            if self.plan.tenants { tenants::MIN_AGE_MS } else { MIN_HISTORY_MS * 9 / 10 };
        if age_ms < min_age_ms {
            return Err(format!("revision {revision} was compacted early after {age_ms} ms"));
        }
        Ok(())
    }
}
