//! Policies around the backend quota: warnings, clearing alarms whose cause is gone, and early
//! compaction with `--autopilot`.
//!
//! They act only by proposing ordinary Alarm and Compaction entries, which Go etcd members apply
//! in the same way.

use super::events::{duration_text, hex, size_text};
use super::{Action, Internal, Member, request_timeout_ms};
use api::pb::etcdserverpb::{self as pb, AlarmType};
use api::{MemberId, Revision};
use std::collections::VecDeque;
use tracing::{info, warn};

/// Percentages of the quota at which a warning is logged, in descending order.
const WARNING_PERCENTS: [u64; 2] = [90, 80];
/// Percentage points by which usage must fall below a warning level before that level is logged
/// again.
const WARNING_HYSTERESIS: u64 = 5;
/// Percentage of the quota below which NOSPACE is cleared, and which early compaction tries to stay
/// under.
const LOW_WATER_PERCENT: u64 = 80;
/// Early compaction looks this many `Tuning::space_window_ms` ahead. That is one minute, in which a
/// compaction normally finishes.
const FORECAST_WINDOWS: u64 = 6;
/// Number of revision samples per minimum history. Each allows one early compaction.
const SAMPLES_PER_HISTORY: u64 = 10;

/// What the member remembers about the recent size of its database.
#[derive(Debug, Default)]
pub struct Usage {
    /// Bytes in use at the last tick.
    bytes: Option<u64>,
    /// Bytes added in the previous and in the current `Tuning::space_window_ms`.
    growth: [u64; 2],
    window_end_ms: u64,
    /// The warning level that was logged last, in percent, or 0.
    warned: u64,
    /// Since when NOSPACE has been active although usage is below the low-water mark.
    relieved_since_ms: Option<u64>,
    /// Time until which the last proposal to clear an alarm may still be applied.
    clearing_until_ms: u64,
    /// Past times, oldest first, each with the revision that was applied then.
    revisions: VecDeque<(u64, Revision)>,
}

impl Usage {
    /// Returns how many bytes writes have recently added per `Tuning::space_window_ms`. Space that
    /// compactions have freed is not subtracted.
    pub fn growth(&self) -> u64 {
        self.growth[0].max(self.growth[1])
    }
}

impl<T> Member<T> {
    pub(super) fn tick_quota(&mut self) {
        let (usage, bytes) = (&mut self.usage, self.apply.status().size_in_use as u64);
        usage.growth[1] += bytes.saturating_sub(usage.bytes.replace(bytes).unwrap_or(bytes));
        if self.now_ms >= usage.window_end_ms {
            usage.window_end_ms = self.now_ms + self.config.tuning.space_window_ms;
            usage.growth = [usage.growth[1], 0];
        }
        self.warn_near_quota(bytes);
        self.clear_stale_alarm(bytes);
        self.compact_early(bytes);
    }

    /// Returns `bytes` as a percentage of the quota, or 0 if there is no quota.
    fn quota_percent(&self, bytes: u64) -> u64 {
        (100 * bytes).checked_div(self.config.quota_bytes.max(0) as u64).unwrap_or(0)
    }

    fn has_alarm(&self, kind: AlarmType) -> bool {
        self.applied.alarms().iter().any(|alarm| alarm.alarm() == kind)
    }

    fn warn_near_quota(&mut self, bytes: u64) {
        let percent = self.quota_percent(bytes);
        let level = WARNING_PERCENTS.into_iter().find(|level| percent >= *level).unwrap_or(0);
        if level > self.usage.warned {
            warn!(
                current_db_size_in_use = size_text(bytes as i64),
                quota_size = size_text(self.config.quota_bytes),
                "database uses over {level}% of its quota; delete keys and compact, or raise \
                 --quota-backend-bytes"
            );
        }
        if level > self.usage.warned || percent + WARNING_HYSTERESIS < self.usage.warned {
            self.usage.warned = level;
        }
    }

    /// Proposes to deactivate one alarm whose cause is gone.
    ///
    /// Each member clears its own NOSPACE alarm, because only it knows its usage and quota. The
    /// leader acts for a member that is unreachable, which raises the alarm again if it needs to.
    fn clear_stale_alarm(&mut self, bytes: u64) {
        let is_low = self.quota_percent(bytes) < LOW_WATER_PERCENT;
        let since_ms = self.usage.relieved_since_ms.or(Some(self.now_ms));
        self.usage.relieved_since_ms =
            since_ms.filter(|_| is_low && self.has_alarm(AlarmType::Nospace));
        if self.now_ms < self.usage.clearing_until_ms || self.is_between_leaders() {
            return;
        }
        let wait_ms = self.config.tuning.nospace_clear_ms;
        let is_relieved =
            self.usage.relieved_since_ms.is_some_and(|ms| self.now_ms - ms >= wait_ms)
                && !failpoint::mutant!("nospaceNeverCleared");
        let is_leader = self.leader_term.is_some();
        let conf = self.applied.conf_state();
        let is_unreachable = |id| {
            (conf.voters.contains(&id) || conf.learners.contains(&id))
                && !self.is_connected(id, self.now_ms)
        };
        let stale = self.applied.alarms().into_iter().find_map(|alarm| {
            let id = MemberId(alarm.member_id);
            if is_leader
                && self.applied.is_removed(id)
                && !failpoint::mutant!("alarmOutlivesMember")
            {
                return Some((alarm, "its member was removed"));
            }
            let is_responsible = id == self.member_id || is_leader && is_unreachable(id);
            (alarm.alarm() == AlarmType::Nospace && is_relieved && is_responsible)
                .then_some((alarm, "the database is well below its quota again"))
        });
        let Some((alarm, reason)) = stale else { return };
        info!(
            alarm = alarm.alarm().as_str_name(),
            from = hex(alarm.member_id),
            current_db_size_in_use = size_text(bytes as i64),
            reason,
            "clearing alarm"
        );
        self.usage.clearing_until_ms = self.now_ms + request_timeout_ms(&self.config);
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        self.propose_internal(Internal::Automatic(Action::ClearAlarm), |q| q.alarm = Some(request));
    }

    /// Compacts down to the minimum history if the database is about to run out of space. Followers
    /// only sample revisions, so that they can act as soon as they lead.
    fn compact_early(&mut self, bytes: u64) {
        let Some(history_ms) = self.config.tuning.autopilot.map(|a| a.min_history_ms) else {
            return;
        };
        let samples = &mut self.usage.revisions;
        if samples
            .back()
            .is_none_or(|(at_ms, _)| self.now_ms - at_ms >= history_ms / SAMPLES_PER_HISTORY)
        {
            samples.push_back((self.now_ms, self.applied.revision()));
        }
        let is_old = |(at_ms, _): &mut (u64, Revision)| {
            self.now_ms - *at_ms >= history_ms || failpoint::mutant!("minHistoryIgnored")
        };
        let Some((_, revision)) = std::iter::from_fn(|| samples.pop_front_if(is_old)).last() else {
            return;
        };
        let reason = if self.quota_percent(bytes + self.usage.growth() * FORECAST_WINDOWS)
            >= LOW_WATER_PERCENT
        {
            "the database is approaching its quota"
        } else if !self.space.has_space() {
            "the disk is full"
        } else {
            return;
        };
        if self.leader_term.is_none()
            || revision <= self.applied.compact_revision().max(Revision(1))
            || self.is_compacting() && self.space.has_space()
            || self.has_alarm(AlarmType::Corrupt)
        {
            return;
        }
        info!(
            revision = revision.0,
            kept_history = duration_text(history_ms),
            current_db_size_in_use = size_text(bytes as i64),
            reason,
            "starting early compaction"
        );
        let request = pb::CompactionRequest { revision: revision.0, physical: false };
        self.propose_internal(Internal::Automatic(Action::Compact), |q| {
            q.compaction = Some(request)
        });
    }
}
