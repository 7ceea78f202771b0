//! Tracks lease expiration. The member owns the lessor and passes in the current time in
//! milliseconds.
//!
//! Leases expire only on the primary lessor, which is the leader's. Deadlines are kept in timing
//! wheels, so expiration visits only due leases, ordered by deadline and ID, and a renewal moves
//! one timer.
//!
//! Invariants: a lease has a deadline and a timer in `due` if and only if the lessor is primary. It
//! has a timer in `checkpoints` while a lease checkpoint is scheduled.

mod wheel;

use api::LeaseId;
use std::collections::BTreeMap;
use wheel::{Timer, Wheel};

/// Delay before an expired lease is reported again if it has not been revoked. Based on Go etcd's
/// `expiredLeaseRetryInterval` and the timeout of the revoke proposal.
const RETRY_MS: u64 = 7_000;
/// Minimum number of leases at which a new leader staggers their expirations, so that they are not
/// all revoked at once.
const SPREAD_ABOVE: usize = 1_000;
/// Maximum number of lease expirations per second when a new leader staggers them. It is three
/// quarters of the lease revoke rate.
const SPREAD_PER_SECOND: u64 = 750;
/// Interval between lease checkpoints in milliseconds, as in Go etcd.
pub const CHECKPOINT_MS: u64 = 5 * 60_000;

/// Returns the minimum lease TTL in seconds: 1.5 election timeouts, counted in whole heartbeats and
/// rounded up.
///
/// # Panics
/// Panics if `heartbeat_ms` is 0.
pub fn min_ttl(election_timeout_ms: u64, heartbeat_ms: u64) -> i64 {
    let ticks = 3 * (election_timeout_ms / heartbeat_ms) / 2;
    i64::try_from((ticks * heartbeat_ms).div_ceil(1000)).unwrap_or(i64::MAX)
}

/// The result of a lease keepalive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for `ttl` seconds. If `clear_checkpoint` is set, its checkpointed
    /// remaining TTL must be cleared first.
    Renewed { ttl: i64, clear_checkpoint: bool },
    /// There is no such lease.
    Unknown,
    /// The lease has expired but is not revoked yet. The response must wait for the revocation.
    Expired,
    /// This member is not the leader and cannot renew leases.
    NotPrimary,
}

#[derive(Clone, Copy, Debug, Default)]
struct LeaseState {
    ttl: i64,
    /// Remaining TTL in seconds from the last applied lease checkpoint, or 0 if there is none.
    remaining: i64,
    /// Whether this leader has proposed a lease checkpoint that has not been applied yet.
    checkpointing: bool,
    /// Expiration time in milliseconds. `None` unless the lessor is primary.
    expires_ms: Option<u64>,
    /// Whether [`Lessor::extend_after_pause`] has postponed `expires_ms`.
    is_extended: bool,
    /// Timer for the next time that the lease is reported as expired.
    due: Option<Timer>,
    checkpoint: Option<Timer>,
}

/// Tracks the expiration and checkpoint deadlines of all leases.
#[derive(Debug, Default)]
pub struct Lessor {
    checkpoint_ms: Option<u64>,
    leases: BTreeMap<LeaseId, LeaseState>,
    due: Wheel<LeaseId>,
    checkpoints: Wheel<LeaseId>,
    primary: bool,
}

fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// Postpones sorted deadlines, in milliseconds, until at most [`SPREAD_PER_SECOND`] of them fall
/// into any second.
fn spread_out(deadlines: &mut [(u64, LeaseId)]) {
    let interval_us = 1_000_000_u64.div_ceil(SPREAD_PER_SECOND);

    let mut earliest_us = 0;
    for (deadline_ms, _) in deadlines {
        let deadline_us = deadline_ms.saturating_mul(1000).max(earliest_us);
        *deadline_ms = deadline_us / 1000;
        earliest_us = deadline_us.saturating_add(interval_us);
    }
}

impl Lessor {
    /// Creates an empty, non-primary lessor. Leases with more than `checkpoint_ms` remaining are
    /// checkpointed at that interval. `None` disables lease checkpoints.
    pub fn new(checkpoint_ms: Option<u64>) -> Lessor {
        Lessor { checkpoint_ms, ..Lessor::default() }
    }

    /// Returns whether this is the leader's lessor, which expires leases.
    pub fn is_primary(&self) -> bool {
        self.primary
    }

    /// Adds a lease that was loaded from the backend.
    pub fn restore(&mut self, id: LeaseId, ttl: i64, remaining: i64) {
        self.revoke(id);

        self.leases.insert(id, LeaseState { ttl, remaining, ..LeaseState::default() });
    }

    /// Adds a newly granted lease with a TTL of `ttl` seconds.
    pub fn grant(&mut self, id: LeaseId, ttl: i64, now_ms: u64) {
        self.restore(id, ttl, 0);
        if self.primary {
            self.set_deadline(id, now_ms, now_ms.saturating_add(millis(ttl)));
        }
    }

    fn set_deadline(&mut self, id: LeaseId, now_ms: u64, expires_ms: u64) {
        assert!(self.primary, "leases have deadlines only on the primary lessor");

        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.expires_ms = Some(expires_ms);
        lease.is_extended = false;
        set_timer(&mut self.due, &mut lease.due, id, Some(expires_ms));

        let next_checkpoint_ms = self.checkpoint_ms.map(|every_ms| now_ms.saturating_add(every_ms));
        let checkpoint_ms = next_checkpoint_ms.filter(|at_ms| expires_ms > *at_ms);
        set_timer(&mut self.checkpoints, &mut lease.checkpoint, id, checkpoint_ms);
    }

    /// Removes a lease. Does nothing if the lease is unknown.
    pub fn revoke(&mut self, id: LeaseId) {
        if let Some(mut lease) = self.leases.remove(&id) {
            set_timer(&mut self.due, &mut lease.due, id, None);
            set_timer(&mut self.checkpoints, &mut lease.checkpoint, id, None);
        }
    }

    /// Resets the lease's deadline to a full TTL from now.
    ///
    /// # Panics
    /// Panics if the lease was added with [`Lessor::restore`] after the lessor became primary.
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Renewal {
        if !self.primary {
            return Renewal::NotPrimary;
        }

        let Some(lease) = self.leases.get_mut(&id) else { return Renewal::Unknown };
        assert!(lease.expires_ms.is_some(), "every lease has a deadline on the primary lessor");
        if lease.expires_ms.is_some_and(|at| at <= now_ms) {
            return Renewal::Expired;
        }

        // The checkpoint must be cleared, or the next leader would grant only the checkpointed
        // remaining TTL.
        let clear_checkpoint = lease.remaining > 0 || lease.checkpointing;
        let ttl = lease.ttl;
        self.set_deadline(id, now_ms, now_ms.saturating_add(millis(ttl)));
        Renewal::Renewed { ttl, clear_checkpoint }
    }

    /// Records an applied lease checkpoint with `remaining` seconds.
    pub fn checkpointed(&mut self, id: LeaseId, remaining: i64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.remaining = remaining;
            lease.checkpointing = false;
        }
    }

    /// Makes the lessor primary when this member becomes leader. Each lease gets its remaining TTL
    /// plus `extend_ms`. With many leases, the expirations are spread out.
    pub fn promote(&mut self, now_ms: u64, extend_ms: u64) {
        self.primary = true;

        let mut deadlines: Vec<(u64, LeaseId)> = Vec::with_capacity(self.leases.len());
        for (id, lease) in &self.leases {
            let mut remaining = if lease.remaining > 0 { lease.remaining } else { lease.ttl };
            if failpoint::mutant!("leaseExpiresAtElection") {
                remaining = 0;
            }
            let deadline_ms = (now_ms + extend_ms).saturating_add(millis(remaining));
            deadlines.push((deadline_ms, *id));
        }
        deadlines.sort_unstable();

        if deadlines.len() >= SPREAD_ABOVE {
            spread_out(&mut deadlines);
        }

        for (deadline_ms, id) in deadlines {
            self.set_deadline(id, now_ms, deadline_ms);
        }
    }

    /// Keeps the leases that were alive at `paused_ms` until at least `until_ms`, because the
    /// member could not read their keepalives in between.
    ///
    /// A lease is extended once per renewal, so that it expires even if the pauses continue.
    pub fn extend_after_pause(&mut self, paused_ms: u64, until_ms: u64) {
        for (id, lease) in &mut self.leases {
            let is_affected = lease.expires_ms.is_some_and(|at| paused_ms < at && at < until_ms);
            if is_affected && !lease.is_extended {
                lease.is_extended = true;
                lease.expires_ms = Some(until_ms);
                set_timer(&mut self.due, &mut lease.due, *id, Some(until_ms));
            }
        }
    }

    /// Clears all deadlines when this member loses leadership, so that leases no longer expire
    /// here.
    pub fn demote(&mut self) {
        self.primary = false;
        self.due.clear();
        self.checkpoints.clear();

        for lease in self.leases.values_mut() {
            lease.expires_ms = None;
            lease.due = None;
            lease.checkpoint = None;
            lease.checkpointing = false;
        }
    }

    /// Returns the remaining TTL in whole seconds, or `None` for an unknown lease. It can be zero
    /// or negative just before revocation.
    pub fn time_to_live(&self, id: LeaseId, now_ms: u64) -> Option<i64> {
        let lease = self.leases.get(&id)?;
        Some(match lease.expires_ms {
            // The current millisecond has begun, so a new lease does not have its whole TTL left.
            Some(at) => ((i128::from(at) - i128::from(now_ms) - 1) / 1000) as i64,
            None => lease.ttl,
        })
    }

    /// Returns all lease IDs, ordered by expiration time.
    pub fn leases(&self) -> Vec<LeaseId> {
        let mut all: Vec<(Option<u64>, LeaseId)> =
            self.leases.iter().map(|(id, lease)| (lease.expires_ms, *id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns up to `limit` expired leases. A lease that is not revoked is returned again after
    /// `RETRY_MS`.
    pub fn expired(&mut self, now_ms: u64, limit: usize) -> Vec<LeaseId> {
        let found = self.due.pop(now_ms, limit);
        assert!(self.primary || found.is_empty(), "leases expire only on the primary lessor");

        for (_, id) in &found {
            if let Some(lease) = self.leases.get_mut(id) {
                lease.due = Some(self.due.insert(now_ms + RETRY_MS, *id));
            }
        }

        found.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns whether the lease has expired. [`Lessor::time_to_live`] cannot show this, because it
    /// already returns 0 during the last second.
    pub fn is_expired(&self, id: LeaseId, now_ms: u64) -> bool {
        self.leases.get(&id).and_then(|lease| lease.expires_ms).is_some_and(|at| at <= now_ms)
    }

    /// Returns the leases that are due for a checkpoint, each with its remaining TTL in seconds.
    pub fn checkpoints_due(&mut self, now_ms: u64) -> Vec<(LeaseId, i64)> {
        let Some(every_ms) = self.checkpoint_ms else { return Vec::new() };

        let mut due = Vec::new();
        for (_, id) in self.checkpoints.pop(now_ms, usize::MAX) {
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            assert!(lease.checkpoint.is_some(), "the lease has no checkpoint scheduled");

            let remaining_ms = lease.expires_ms.unwrap_or(now_ms).saturating_sub(now_ms);
            lease.checkpoint = if remaining_ms > every_ms {
                Some(self.checkpoints.insert(now_ms + every_ms, id))
            } else {
                None
            };

            lease.checkpointing = true;
            due.push((id, remaining_ms.div_ceil(1000) as i64));
        }
        due
    }

    /// Returns a lower bound on the time of the next expiration or lease checkpoint, or `None` if
    /// none is scheduled.
    pub fn next_deadline(&self) -> Option<u64> {
        self.due.next_deadline().into_iter().chain(self.checkpoints.next_deadline()).min()
    }
}

/// Starts, reschedules or cancels one timer of a lease.
fn set_timer(
    wheel: &mut Wheel<LeaseId>,
    timer: &mut Option<Timer>,
    id: LeaseId,
    at_ms: Option<u64>,
) {
    let Some(at_ms) = at_ms else {
        if let Some(running) = timer.take() {
            wheel.cancel(running);
        }
        return;
    };

    if let Some(running) = *timer {
        let is_rearmed = wheel.rearm(running, at_ms);
        if is_rearmed {
            return;
        }
    }
    *timer = Some(wheel.insert(at_ms, id));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn lease_expires_only_on_primary_and_is_reported_until_revoked() {
        let mut l = Lessor::new(Some(CHECKPOINT_MS));
        l.grant(LeaseId(1), 2, 0);
        assert!(l.expired(10_000, 9).is_empty());

        l.promote(10_000, 1_000);
        assert_eq!(l.time_to_live(LeaseId(1), 10_000), Some(2));
        assert!(l.expired(12_999, 9).is_empty());

        assert_eq!(l.expired(13_000, 9), [LeaseId(1)]);
        assert_eq!(l.renew(LeaseId(1), 13_000), Renewal::Expired);
        assert!(l.expired(19_999, 9).is_empty());
        assert_eq!(l.expired(20_000, 9), [LeaseId(1)]);

        l.revoke(LeaseId(1));
        assert!(l.expired(99_000, 9).is_empty() && l.renew(LeaseId(1), 99_000) == Renewal::Unknown);
    }

    #[test]
    fn renew_resets_ttl_and_demote_stops_expiration() {
        let mut l = Lessor::new(Some(CHECKPOINT_MS));
        l.promote(0, 0);
        l.grant(LeaseId(7), 10, 0);

        assert_eq!(
            l.renew(LeaseId(7), 9_000),
            Renewal::Renewed { ttl: 10, clear_checkpoint: false }
        );
        assert!(l.expired(18_999, 9).is_empty());

        l.demote();
        assert_eq!(l.renew(LeaseId(7), 20_000), Renewal::NotPrimary);
        assert!(l.expired(1_000_000, 9).is_empty());
    }

    /// Without clearing the checkpoint, the next leader would restore the TTL that remained before
    /// the renewal.
    #[test]
    fn renew_clears_in_flight_checkpoint() {
        let mut l = Lessor::new(Some(1_000));
        l.promote(0, 0);
        l.grant(LeaseId(7), 10, 0);

        assert_eq!(l.checkpoints_due(1_000), [(LeaseId(7), 9)]);
        assert_eq!(
            l.renew(LeaseId(7), 1_500),
            Renewal::Renewed { ttl: 10, clear_checkpoint: true }
        );

        l.checkpointed(LeaseId(7), 9);
        assert_eq!(
            l.renew(LeaseId(7), 1_600),
            Renewal::Renewed { ttl: 10, clear_checkpoint: true }
        );

        l.checkpointed(LeaseId(7), 0);
        assert_eq!(
            l.renew(LeaseId(7), 1_700),
            Renewal::Renewed { ttl: 10, clear_checkpoint: false }
        );
    }

    #[test]
    fn pause_extends_only_live_leases_and_only_once() {
        let mut l = Lessor::new(None);
        l.promote(0, 0);
        l.grant(LeaseId(1), 1, 0);
        l.grant(LeaseId(2), 4, 0);

        l.extend_after_pause(1_000, 8_000);
        assert_eq!(l.expired(7_000, 9), [LeaseId(1)]);

        l.extend_after_pause(7_000, 11_000);
        assert_eq!(l.expired(10_000, 9), [LeaseId(2)]);
    }

    #[test]
    fn promote_spreads_out_expirations() {
        let mut l = Lessor::new(Some(CHECKPOINT_MS));
        for id in 0..2_000 {
            l.grant(LeaseId(id), 5, 0);
        }
        l.promote(0, 1_000);

        let first = l.expired(6_999, 9_999).len();
        assert!((700..=750).contains(&first), "{first} leases expired in the first second");
        assert_eq!(l.expired(60_000, 9_999).len(), 2_000);
    }

    #[test]
    fn long_leases_are_checkpointed_every_five_minutes() {
        let mut l = Lessor::new(Some(CHECKPOINT_MS));
        l.promote(0, 0);
        l.grant(LeaseId(1), 1_000, 0);
        l.grant(LeaseId(2), 100, 0);

        assert!(l.checkpoints_due(299_999).is_empty());
        assert_eq!(l.checkpoints_due(300_000), [(LeaseId(1), 700)]);
        assert_eq!(l.checkpoints_due(600_000), [(LeaseId(1), 400)]);

        l.checkpointed(LeaseId(1), 400);
        assert_eq!(
            l.renew(LeaseId(1), 600_001),
            Renewal::Renewed { ttl: 1_000, clear_checkpoint: true }
        );
    }

    /// Reference model of a lease, with plain deadlines instead of timers.
    #[derive(Default)]
    struct ModelLease {
        ttl: i64,
        due: u64,
        expires: u64,
        checkpoint: Option<u64>,
    }

    impl ModelLease {
        fn set(&mut self, now: u64) {
            self.expires = now + millis(self.ttl);
            self.due = self.expires;
            self.checkpoint = Some(now + CHECKPOINT_MS).filter(|at| self.expires > *at);
        }
    }

    /// Returns up to `limit` leases whose deadline, selected by `at`, has passed, in deadline
    /// order.
    fn due(
        model: &BTreeMap<i64, ModelLease>,
        now: u64,
        limit: usize,
        at: impl Fn(&ModelLease) -> Option<u64>,
    ) -> Vec<i64> {
        let mut due: Vec<_> = model.iter().filter_map(|(id, p)| Some((at(p)?, *id))).collect();
        due.retain(|(at, _)| *at <= now);
        due.sort_unstable();
        due.into_iter().take(limit).map(|(_, id)| id).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(300) })]

        #[test]
        fn leases_expire_in_deadline_and_id_order(steps in prop::collection::vec((0..7_u8, 0..12_i64, 0..2_000_u64), 1..150)) {
            let mut lessor = Lessor::new(Some(CHECKPOINT_MS));
            lessor.promote(0, 0);
            let mut model: BTreeMap<i64, ModelLease> = BTreeMap::new();
            let mut now = 0;

            for (step, id, n) in steps {
                match step {
                    0 if !model.contains_key(&id) => {
                        let ttl = n as i64 % 900 + 1;
                        lessor.grant(LeaseId(id), ttl, now);
                        model.entry(id).or_insert(ModelLease { ttl, ..ModelLease::default() }).set(now);
                    }
                    1 => {
                        let renewed = matches!(lessor.renew(LeaseId(id), now), Renewal::Renewed { .. });
                        let alive = model.get_mut(&id).filter(|p| p.expires > now);
                        prop_assert_eq!(renewed, alive.is_some());
                        if let Some(lease) = alive {
                            lease.set(now);
                        }
                    }
                    2 => {
                        lessor.revoke(LeaseId(id));
                        model.remove(&id);
                    }
                    3 | 4 => {
                        let expired = due(&model, now, n as usize % 4, |p| Some(p.due));
                        prop_assert_eq!(lessor.expired(now, n as usize % 4), Vec::from_iter(expired.iter().copied().map(LeaseId)));
                        for id in &expired {
                            model.get_mut(id).unwrap().due = now + RETRY_MS;
                        }
                    }
                    5 => {
                        let found = due(&model, now, usize::MAX, |p| p.checkpoint);
                        let reported: Vec<i64> = lessor.checkpoints_due(now).into_iter().map(|(id, _)| id.0).collect();
                        prop_assert_eq!(&reported, &found);
                        for id in found {
                            let p = model.get_mut(&id).unwrap();
                            let next = now + CHECKPOINT_MS;
                            p.checkpoint = (p.expires > next).then_some(next);
                        }
                    }
                    _ => now += n * if id < 6 { 1 } else { 200 },
                }

                let first = model.values().flat_map(|p| [Some(p.due), p.checkpoint]).flatten().min();
                prop_assert!(lessor.next_deadline() <= first && lessor.next_deadline().is_some() == first.is_some());
            }
        }
    }

    /// A TTL restored from a lease checkpoint or the backend can be any value, because only
    /// LeaseGrant enforces the maximum TTL.
    #[test]
    fn extreme_ttls_do_not_overflow() {
        for ttl in [i64::MAX / 1000, i64::MAX / 1000 + 1, i64::MAX] {
            for checkpoint_ms in [CHECKPOINT_MS, u64::MAX] {
                let mut l = Lessor::new(Some(checkpoint_ms));
                l.restore(LeaseId(1), ttl, ttl);
                l.promote(10_000, 0);
                assert!(l.time_to_live(LeaseId(1), 20_000) >= Some(i64::MAX / 1000 - 11), "{ttl}");
                assert!(l.expired(20_000, 9).is_empty());
            }
        }
    }
}
