//! Tracks the earliest and latest time at which each lease may expire in the single-member
//! simulation, on the member's clock.

use crate::model::Model;
use std::collections::BTreeMap;

/// Maximum delay between a lease's expiry and its revocation: the 500 ms revocation interval plus
/// one 100 ms tick.
const REVOKED_WITHIN_MS: u64 = 600;
/// Maximum TTL that a lease can regain through a restart when lease checkpoints are enabled: the
/// 5-minute checkpoint interval, plus the polling delay, plus rounding to whole seconds.
const CHECKPOINT_WITHIN_MS: u64 = 300_000 + REVOKED_WITHIN_MS + 1000;

#[derive(Clone, Copy, Debug)]
struct LeaseClock {
    grant: u64,
    ttl_ms: u64,
    /// Earliest allowed revocation time: a full TTL after the last acknowledged renewal.
    earliest_ms: u64,
    /// Latest allowed expiry time, including any extension by a new leader.
    latest_ms: u64,
}

/// Expiry bounds of all leases, by lease ID.
#[derive(Clone, Debug, Default)]
pub struct LeaseClocks(BTreeMap<i64, LeaseClock>);

impl LeaseClocks {
    /// Starts tracking newly granted leases in `model` and drops revoked ones.
    pub fn update(&mut self, model: &Model, now_ms: u64) {
        // A different grant number means that the ID was reused for a new lease.
        self.0.retain(|id, clock| model.lease(*id).is_some_and(|(_, grant)| grant == clock.grant));

        for id in model.lease_ids() {
            let Some((ttl, grant)) = model.lease(id) else { continue };
            let ttl_ms = ttl as u64 * 1000;
            let expiry_ms = now_ms + ttl_ms;
            let clock = LeaseClock { grant, ttl_ms, earliest_ms: expiry_ms, latest_ms: expiry_ms };
            self.0.entry(id).or_insert(clock);
        }
    }

    /// Records that a renewal was requested. It may take effect from now on.
    pub fn renewal_requested(&mut self, id: i64, now_ms: u64) {
        if let Some(clock) = self.0.get_mut(&id) {
            clock.latest_ms = clock.latest_ms.max(now_ms + clock.ttl_ms);
        }
    }

    /// Records that the renewal requested at `sent_ms` was acknowledged at `now_ms`.
    pub fn renewed(&mut self, id: i64, sent_ms: u64, now_ms: u64) {
        if let Some(clock) = self.0.get_mut(&id) {
            clock.earliest_ms = sent_ms + clock.ttl_ms;
            clock.latest_ms = clock.latest_ms.max(now_ms + clock.ttl_ms);
        }
    }

    /// Records a leader election, which restarts each lease's remaining TTL. The earliest expiry
    /// times are unchanged.
    ///
    /// `checkpointed_ms` is the time the previous leader was last active, or `None` if lease
    /// checkpoints are disabled.
    pub fn elected(&mut self, now_ms: u64, extend_ms: u64, checkpointed_ms: Option<u64>) {
        for clock in self.0.values_mut() {
            let remaining_ms = match checkpointed_ms {
                Some(active_ms) => clock.latest_ms.saturating_sub(active_ms) + CHECKPOINT_WITHIN_MS,
                None => u64::MAX,
            };
            clock.latest_ms = now_ms + remaining_ms.min(clock.ttl_ms) + extend_ms;
        }
    }

    /// Records a pause of the member from `paused_ms`, after which the leases that were alive may
    /// last until `until_ms`.
    pub fn paused(&mut self, paused_ms: u64, until_ms: u64) {
        for clock in self.0.values_mut().filter(|clock| clock.latest_ms > paused_ms) {
            clock.latest_ms = clock.latest_ms.max(until_ms);
        }
    }

    pub fn may_expire(&self, id: i64, now_ms: u64) -> bool {
        self.0.get(&id).is_some_and(|clock| clock.earliest_ms <= now_ms)
    }

    /// Returns the ID of a lease that should have been revoked by `now_ms`, if any.
    pub fn overdue(&self, now_ms: u64) -> Option<i64> {
        let is_overdue = |clock: &LeaseClock| clock.latest_ms + REVOKED_WITHIN_MS <= now_ms;
        self.0.iter().find(|(_, clock)| is_overdue(clock)).map(|(id, _)| *id)
    }

    /// Returns the minimum and maximum remaining TTL that may be reported for the lease, in whole
    /// seconds.
    pub fn ttl_bounds(&self, id: i64, now_ms: u64) -> Option<(i64, i64)> {
        let clock = self.0.get(&id)?;
        let seconds_until = |time_ms: u64| (time_ms as i64 - now_ms as i64 - 1) / 1000;
        Some((seconds_until(clock.earliest_ms), seconds_until(clock.latest_ms)))
    }
}
