//! Policies around the backend quota: warnings, clearing alarms whose cause is gone, and early
//! compaction with `--autopilot`.
//!
//! They act only by proposing ordinary Alarm and Compaction entries, which Go etcd members apply
//! in the same way.

use crate::config::request_timeout_ms;
use crate::requests::proposals::Internal;
use crate::telemetry::events::{duration_text, hex, size_text};
use crate::{Action, Member};
use api::pb::etcdserverpb::{self as pb, AlarmType};
use api::{MemberId, Revision};
use std::collections::VecDeque;
use tracing::{info, warn};

/// Percentages of the quota at which a warning is logged, in descending order.
const WARNING_PERCENTS: [u64; 2] = [90, 80];
/// Percentage points by which the size in use must fall below a warning level before that level is
/// logged again.
const WARNING_HYSTERESIS: u64 = 5;
/// Percentage of the quota below which NOSPACE is cleared, and which early compaction tries to stay
/// under.
const LOW_WATER_PERCENT: u64 = 80;
/// Early compaction looks this many `Tuning::space_window_ms` ahead. That is one minute, in which a
/// compaction normally finishes.
const FORECAST_WINDOWS: u64 = 6;
/// Number of revision samples per minimum history. Each allows one early compaction.
const SAMPLES_PER_HISTORY: u64 = 10;

/// Measures how fast writes fill the database, over two consecutive windows.
#[derive(Debug, Default)]
struct Growth {
    /// Bytes in use at the last tick.
    last_bytes: Option<u64>,
    /// Bytes added in the previous window.
    previous_window: u64,
    /// Bytes added in the current window so far.
    current_window: u64,
    window_end_ms: u64,
}

impl Growth {
    /// Adds the increase since the last call to the current window, and starts a new window of
    /// `window_ms` if that one has ended.
    fn record(&mut self, now_ms: u64, bytes_in_use: u64, window_ms: u64) {
        // Space that a compaction frees is not negative growth.
        if let Some(last_bytes) = self.last_bytes {
            self.current_window += bytes_in_use.saturating_sub(last_bytes);
        }
        self.last_bytes = Some(bytes_in_use);

        if now_ms >= self.window_end_ms {
            self.previous_window = std::mem::take(&mut self.current_window);
            self.window_end_ms = now_ms + window_ms;
        }
    }
}

/// Past times, oldest first, each with the revision that was applied then.
#[derive(Debug, Default)]
struct RevisionSamples(VecDeque<(u64, Revision)>);

impl RevisionSamples {
    /// Records the applied `revision`, at most [`SAMPLES_PER_HISTORY`] times per `history_ms`.
    fn record(&mut self, now_ms: u64, revision: Revision, history_ms: u64) {
        let interval_ms = history_ms / SAMPLES_PER_HISTORY;

        let is_due = self.0.back().is_none_or(|(at_ms, _)| now_ms - at_ms >= interval_ms);
        if is_due {
            self.0.push_back((now_ms, revision));
        }
    }

    /// Removes the samples that are at least `history_ms` old, and returns the newest of them.
    fn take_old(&mut self, now_ms: u64, history_ms: u64) -> Option<Revision> {
        let min_age_ms = if failpoint::mutant!("minHistoryIgnored") { 0 } else { history_ms };
        let is_old = |(at_ms, _): &mut (u64, Revision)| now_ms - *at_ms >= min_age_ms;

        let mut newest = None;
        while let Some((_, revision)) = self.0.pop_front_if(is_old) {
            newest = Some(revision);
        }
        newest
    }
}

/// What the member remembers about the recent size of its database.
#[derive(Debug, Default)]
pub struct QuotaMonitor {
    growth: Growth,
    revisions: RevisionSamples,
    /// The warning level that was logged last, in percent of the quota, or 0.
    warned_percent: u64,
    /// Since when NOSPACE has been active although the size is below the low-water mark.
    relieved_since_ms: Option<u64>,
    /// Time until which the last proposal to clear an alarm may still be applied.
    clearing_until_ms: u64,
}

impl QuotaMonitor {
    /// Returns how many bytes writes have recently added per `Tuning::space_window_ms`. Space that
    /// compactions have freed is not subtracted.
    pub fn growth_bytes(&self) -> u64 {
        self.growth.previous_window.max(self.growth.current_window)
    }
}

impl<T> Member<T> {
    pub(crate) fn tick_quota(&mut self) {
        let bytes_in_use = self.apply.status().size_in_use as u64;
        self.quota.growth.record(self.now_ms, bytes_in_use, self.config.tuning.space_window_ms);

        self.warn_near_quota(bytes_in_use);
        self.clear_stale_alarm(bytes_in_use);
        self.compact_early(bytes_in_use);
    }

    /// Returns `bytes` as a percentage of the quota, or 0 if there is no quota.
    fn quota_percent(&self, bytes: u64) -> u64 {
        let quota_bytes = self.config.quota_bytes.max(0) as u64;
        (100 * bytes).checked_div(quota_bytes).unwrap_or(0)
    }

    fn has_alarm(&self, kind: AlarmType) -> bool {
        self.applied.alarms().iter().any(|alarm| alarm.alarm() == kind)
    }

    fn warn_near_quota(&mut self, bytes: u64) {
        let percent = self.quota_percent(bytes);
        let level = WARNING_PERCENTS.into_iter().find(|level| percent >= *level).unwrap_or(0);

        let is_new_level = level > self.quota.warned_percent;
        if is_new_level {
            warn!(
                current_db_size_in_use = size_text(bytes as i64),
                quota_size = size_text(self.config.quota_bytes),
                "database uses over {level}% of its quota; delete keys and compact, or raise \
                 --quota-backend-bytes"
            );
        }

        let has_receded = percent + WARNING_HYSTERESIS < self.quota.warned_percent;
        if is_new_level || has_receded {
            self.quota.warned_percent = level;
        }
    }

    /// Proposes to deactivate one alarm whose cause is gone.
    ///
    /// Each member clears its own NOSPACE alarm, because only it knows its size in use and quota.
    /// The leader acts for a member that is unreachable, which raises the alarm again if it needs
    /// to.
    fn clear_stale_alarm(&mut self, bytes: u64) {
        let is_low = self.quota_percent(bytes) < LOW_WATER_PERCENT;
        if is_low && self.has_alarm(AlarmType::Nospace) {
            self.quota.relieved_since_ms.get_or_insert(self.now_ms);
        } else {
            self.quota.relieved_since_ms = None;
        }

        if self.now_ms < self.quota.clearing_until_ms || self.is_between_leaders() {
            return;
        }

        let Some((alarm, reason)) = self.find_stale_alarm() else { return };
        info!(
            alarm = alarm.alarm().as_str_name(),
            from = hex(alarm.member_id),
            current_db_size_in_use = size_text(bytes as i64),
            reason,
            "clearing alarm"
        );

        self.quota.clearing_until_ms = self.now_ms + request_timeout_ms(&self.config);
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        self.propose_internal(Internal::Automatic(Action::ClearAlarm), |q| q.alarm = Some(request));
    }

    /// Returns the first alarm that this member must clear, and the reason to log.
    fn find_stale_alarm(&self) -> Option<(pb::AlarmMember, &'static str)> {
        let wait_ms = self.config.tuning.nospace_clear_ms;
        let relieved_for_ms = self.quota.relieved_since_ms.map(|since_ms| self.now_ms - since_ms);
        let mut is_relieved = relieved_for_ms.is_some_and(|ms| ms >= wait_ms);
        if failpoint::mutant!("nospaceNeverCleared") {
            is_relieved = false;
        }

        let is_leader = self.leader_term.is_some();
        let conf = self.applied.conf_state();
        let is_unreachable = |id| {
            let is_member = conf.voters.contains(&id) || conf.learners.contains(&id);
            is_member && !self.is_connected(id, self.now_ms)
        };

        for alarm in self.applied.alarms() {
            let id = MemberId(alarm.member_id);

            let mut is_orphaned = is_leader && self.applied.is_removed(id);
            if failpoint::mutant!("alarmOutlivesMember") {
                is_orphaned = false;
            }
            if is_orphaned {
                return Some((alarm, "its member was removed"));
            }

            let is_responsible = id == self.member_id || (is_leader && is_unreachable(id));
            if alarm.alarm() == AlarmType::Nospace && is_relieved && is_responsible {
                return Some((alarm, "the database is well below its quota again"));
            }
        }

        None
    }

    /// Compacts down to the minimum history if the database is about to run out of space. Followers
    /// only sample revisions, so that they can act as soon as they lead.
    fn compact_early(&mut self, bytes: u64) {
        let Some(autopilot) = self.config.tuning.autopilot else { return };
        let history_ms = autopilot.min_history_ms;

        self.quota.revisions.record(self.now_ms, self.applied.revision(), history_ms);
        let Some(revision) = self.quota.revisions.take_old(self.now_ms, history_ms) else { return };

        let forecast_bytes = bytes + self.quota.growth_bytes() * FORECAST_WINDOWS;
        let reason = if self.quota_percent(forecast_bytes) >= LOW_WATER_PERCENT {
            "the database is approaching its quota"
        } else if !self.space.has_space() {
            "the disk is full"
        } else {
            return;
        };

        if self.leader_term.is_none() {
            return;
        }
        let has_old_history = revision > self.applied.compact_revision().max(Revision(1));
        let awaits_compaction = self.is_compacting() && self.space.has_space();
        if !has_old_history || awaits_compaction || self.has_alarm(AlarmType::Corrupt) {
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
