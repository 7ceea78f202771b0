//! Policies around the backend quota: warnings, clearing alarms whose cause is gone, and early
//! compaction with `--autopilot`. The memory for the key index is a second quota with the same
//! policies.
//!
//! They act only by proposing ordinary Alarm and Compaction entries, which Go etcd members apply
//! in the same way.

use crate::config::request_timeout_ms;
use crate::context::{Context, context};
use crate::requests::proposals::{Internal, Waiter};
use crate::text::{duration_text, hex, size_text};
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
/// Percentage of its memory at which the key index raises NOSPACE during a compaction.
const COMPACTING_INDEX_PERCENT: u64 = 110;
/// Early compaction looks this many `Tuning::space_window_ms` ahead. That is one minute, in which a
/// compaction normally finishes.
const FORECAST_WINDOWS: u64 = 6;
/// Percentage of the quota below which no forecast starts a compaction, because a burst may end.
const FORECAST_FROM_PERCENT: u64 = 65;
/// Number of revision samples per minimum history. Each allows one early compaction.
const SAMPLES_PER_HISTORY: u64 = 10;
/// Least history that a compaction for a full tenant keeps, because it affects all other tenants.
const TENANT_HISTORY_MIN_MS: u64 = 300_000;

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

/// The state of the backend and its disk, on which an early compaction depends.
#[derive(Clone, Copy, Debug)]
struct StorageStatus {
    bytes_in_use: u64,
    has_disk_space: bool,
    is_compacting: bool,
}

/// What the member remembers about the recent size of its database.
#[derive(Debug, Default)]
pub struct QuotaMonitor {
    growth: Growth,
    revisions: RevisionSamples,
    /// Like `revisions`, for the history that a compaction for a full tenant keeps.
    tenant_revisions: RevisionSamples,
    /// The applied revision when a `bytes` limit last refused a request at this member.
    tenant_full_at: Option<Revision>,
    /// The warning level that was logged last, in percent of the quota, or 0.
    warned_percent: u64,
    /// Memory of the key index at the last tick, in bytes.
    index_bytes: usize,
    /// Memory of the key index at the last tick, in percent of `Tuning::max_index_bytes`.
    index_percent: u64,
    /// Like `warned_percent`, for the key index.
    index_warned_percent: u64,
    /// Time until which the last proposal of NOSPACE for a full index may still be applied.
    raising_until_ms: u64,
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

    /// Records the size in use at this tick, and warns if it is close to the quota.
    fn observe(&mut self, cx: Context, bytes_in_use: u64) {
        self.growth.record(cx.now_ms, bytes_in_use, cx.config.tuning.space_window_ms);
        self.warn_near_quota(cx, bytes_in_use);
        self.observe_index(cx);
    }

    /// Returns the memory of the key index at the last tick, in bytes.
    pub fn index_bytes(&self) -> usize {
        self.index_bytes
    }

    fn observe_index(&mut self, cx: Context) {
        let max_bytes = cx.config.tuning.max_index_bytes;
        self.index_bytes = cx.applied.index_bytes();
        self.index_percent = (100 * self.index_bytes / max_bytes) as u64;

        if let Some(level) = new_warning_level(&mut self.index_warned_percent, self.index_percent) {
            warn!(
                index_size = size_text(self.index_bytes as i64),
                index_limit = size_text(max_bytes as i64),
                "key index uses over {level}% of its memory; delete keys and compact, or raise \
                 --memory-limit"
            );
        }
    }

    /// Returns whether to propose NOSPACE because the key index is full. The writes of other
    /// members' clients would otherwise continue to grow it.
    fn poll_index_alarm(&mut self, cx: Context, is_compacting: bool) -> bool {
        if !cx.may_raise_nospace() {
            return false;
        }

        // A member that is catching up applies writes faster than the compactions between them.
        let limit_percent = if is_compacting { COMPACTING_INDEX_PERCENT } else { 100 };
        let is_due = self.index_percent >= limit_percent && !cx.has_alarm(AlarmType::Nospace);
        if !is_due || cx.is_between_leaders() || cx.now_ms < self.raising_until_ms {
            return false;
        }

        warn!(
            index_size = size_text(self.index_bytes as i64),
            index_limit = size_text(cx.config.tuning.max_index_bytes as i64),
            hint = "delete keys and compact, or raise --memory-limit",
            "key index exceeded its memory; raising alarm"
        );
        self.raising_until_ms = cx.now_ms + cx.config.election_timeout_ms();
        true
    }

    fn warn_near_quota(&mut self, cx: Context, bytes: u64) {
        if let Some(level) = new_warning_level(&mut self.warned_percent, quota_percent(cx, bytes)) {
            warn!(
                current_db_size_in_use = size_text(bytes as i64),
                quota_size = size_text(cx.config.quota_bytes),
                "database uses over {level}% of its quota; delete keys and compact, or raise \
                 --quota-backend-bytes"
            );
        }
    }

    /// Returns the request that deactivates one alarm whose cause is gone.
    ///
    /// Each member clears its own NOSPACE alarm, because only it knows its size in use and quota.
    /// The leader acts for a member that is unreachable, which raises the alarm again if it needs
    /// to.
    fn poll_alarm_to_clear(&mut self, cx: Context, bytes: u64) -> Option<pb::AlarmRequest> {
        let is_low = quota_percent(cx, bytes).max(self.index_percent) < LOW_WATER_PERCENT;
        if is_low && cx.has_alarm(AlarmType::Nospace) {
            self.relieved_since_ms.get_or_insert(cx.now_ms);
        } else {
            self.relieved_since_ms = None;
        }

        if cx.now_ms < self.clearing_until_ms || cx.is_between_leaders() {
            return None;
        }

        let (alarm, reason) = self.find_stale_alarm(cx)?;
        info!(
            alarm = alarm.alarm().as_str_name(),
            from = hex(alarm.member_id),
            current_db_size_in_use = size_text(bytes as i64),
            reason,
            "clearing alarm"
        );

        self.clearing_until_ms = cx.now_ms + request_timeout_ms(cx.config);
        Some(pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        })
    }

    /// Returns the first alarm that this member must clear, and the reason to log.
    fn find_stale_alarm(&self, cx: Context) -> Option<(pb::AlarmMember, &'static str)> {
        let wait_ms = cx.config.tuning.nospace_clear_ms;
        let relieved_for_ms = self.relieved_since_ms.map(|since_ms| cx.now_ms - since_ms);
        let mut is_relieved = relieved_for_ms.is_some_and(|ms| ms >= wait_ms);
        if failpoint::mutant!("nospaceNeverCleared") {
            is_relieved = false;
        }

        let is_leader = cx.is_leader();
        let conf = cx.applied.conf_state();
        let is_unreachable = |id| {
            let is_member = conf.voters.contains(&id) || conf.learners.contains(&id);
            is_member && !cx.is_connected(id, cx.now_ms)
        };

        for alarm in cx.applied.alarms() {
            let id = MemberId(alarm.member_id);

            // Only an operator knows when an alarm of unknown cause may end.
            if alarm.alarm() == AlarmType::Nospace && cx.applied.has_manual_nospace(id) {
                continue;
            }

            let mut is_orphaned = is_leader && cx.applied.is_removed(id);
            if failpoint::mutant!("alarmOutlivesMember") {
                is_orphaned = false;
            }
            if is_orphaned {
                return Some((alarm, "its member was removed"));
            }

            let is_responsible = id == cx.member_id || (is_leader && is_unreachable(id));
            if alarm.alarm() == AlarmType::Nospace && is_relieved && is_responsible {
                return Some((alarm, "the database is well below its quota again"));
            }
        }

        None
    }

    /// Returns the next compaction toward the revision at which a tenant was full. A follower
    /// proposes it too, because only the member that has refused a request knows of it.
    fn poll_tenant_compaction(
        &mut self,
        cx: Context,
        is_compacting: bool,
    ) -> Option<pb::CompactionRequest> {
        // Auto-compaction already removes all that the configured retention allows.
        if cx.config.auto_compaction.is_some() {
            return None;
        }

        // The flags of a replica must not override the retention of the voters.
        if !cx.applied.conf_state().voters.contains(&cx.member_id) {
            return None;
        }
        let history_ms = cx.config.tuning.autopilot?.min_history_ms.max(TENANT_HISTORY_MIN_MS);

        self.tenant_revisions.record(cx.now_ms, cx.applied.revision(), history_ms);
        let revision = self.tenant_revisions.take_old(cx.now_ms, history_ms)?;

        let compacted = cx.applied.compact_revision().max(Revision(1));
        let is_useful = revision.min(self.tenant_full_at?) > compacted;
        let must_wait =
            is_compacting || cx.is_between_leaders() || cx.has_alarm(AlarmType::Corrupt);
        if !is_useful || must_wait {
            return None;
        }

        info!(
            revision = revision.0,
            kept_history = duration_text(history_ms),
            reason = "a prefix has reached its limit",
            "starting early compaction"
        );
        Some(pb::CompactionRequest { revision: revision.0, physical: false })
    }

    /// Returns a compaction down to the minimum history if the database is about to run out of
    /// space. Followers only sample revisions, so that they can act as soon as they lead.
    fn poll_early_compaction(
        &mut self,
        cx: Context,
        storage: StorageStatus,
    ) -> Option<pb::CompactionRequest> {
        let history_ms = cx.config.tuning.autopilot?.min_history_ms;

        self.revisions.record(cx.now_ms, cx.applied.revision(), history_ms);
        let revision = self.revisions.take_old(cx.now_ms, history_ms)?;

        let forecast_bytes = storage.bytes_in_use + self.growth_bytes() * FORECAST_WINDOWS;
        let is_filling = quota_percent(cx, storage.bytes_in_use) >= FORECAST_FROM_PERCENT
            && quota_percent(cx, forecast_bytes) >= LOW_WATER_PERCENT;
        let reason = if is_filling {
            "the database is approaching its quota"
        } else if self.index_percent >= LOW_WATER_PERCENT {
            "the key index is approaching its memory limit"
        } else if !storage.has_disk_space {
            "the disk is full"
        } else {
            return None;
        };

        if !cx.is_leader() {
            return None;
        }
        let has_old_history = revision > cx.applied.compact_revision().max(Revision(1));
        let awaits_compaction = storage.is_compacting && storage.has_disk_space;
        if !has_old_history || awaits_compaction || cx.has_alarm(AlarmType::Corrupt) {
            return None;
        }

        info!(
            revision = revision.0,
            kept_history = duration_text(history_ms),
            current_db_size_in_use = size_text(storage.bytes_in_use as i64),
            reason,
            "starting early compaction"
        );

        Some(pb::CompactionRequest { revision: revision.0, physical: false })
    }
}

/// Returns the warning level that `percent` has reached, unless it has been logged already.
/// `warned_percent` is the level that was logged last.
fn new_warning_level(warned_percent: &mut u64, percent: u64) -> Option<u64> {
    let level = WARNING_PERCENTS.into_iter().find(|level| percent >= *level).unwrap_or(0);
    let is_new_level = level > *warned_percent;

    let has_receded = percent + WARNING_HYSTERESIS < *warned_percent;
    if is_new_level || has_receded {
        *warned_percent = level;
    }
    is_new_level.then_some(level)
}

/// Returns `bytes` as a percentage of the quota, or 0 if there is no quota.
fn quota_percent(cx: Context, bytes: u64) -> u64 {
    let quota_bytes = cx.config.quota_bytes.max(0) as u64;
    (100 * bytes).checked_div(quota_bytes).unwrap_or(0)
}

impl<T> Member<T> {
    /// Records that a limit which counts history has refused a request. Autopilot compacts the
    /// present history once it is old enough.
    pub fn on_tenant_full(&mut self) {
        if failpoint::mutant!("fullTenantIgnored") {
            return;
        }

        self.quota.tenant_full_at = Some(self.applied.revision());
    }

    pub(crate) fn tick_quota(&mut self) {
        let bytes_in_use = self.apply.status().size_in_use as u64;
        self.quota.observe(context!(self), bytes_in_use);

        let is_compacting = self.is_compacting();
        if self.quota.poll_index_alarm(context!(self), is_compacting) {
            self.propose_nospace(Waiter::Internal(Internal::Alarm));
        }

        if let Some(request) = self.quota.poll_alarm_to_clear(context!(self), bytes_in_use) {
            let kind = Internal::Automatic(Action::ClearAlarm);
            self.propose_internal(kind, |q| q.alarm = Some(request));
        }

        let storage =
            StorageStatus { bytes_in_use, has_disk_space: self.space.has_space(), is_compacting };
        let for_quota = self.quota.poll_early_compaction(context!(self), storage);
        let for_tenant = self.quota.poll_tenant_compaction(context!(self), is_compacting);
        if let Some(request) = for_quota.or(for_tenant) {
            let kind = Internal::Automatic(Action::Compact);
            self.propose_internal(kind, |q| q.compaction = Some(request));
        }
    }
}
