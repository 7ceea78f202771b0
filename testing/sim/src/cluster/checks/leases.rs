//! Checks that leases neither expire early nor outlive their TTL, and that a revocation caused by
//! expiry is never forwarded to another member.

use crate::cluster::world::MAX_STEP_US;
use crate::model::Model;
use api::pb::etcdserverpb as pb;
use api::raft::{EntryKind, Message, MessageType};
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug)]
struct LeaseClock {
    grant: u64,
    ttl_ms: u64,
    /// Time at which the grant, or the last acknowledged renewal, was requested. The lease must
    /// last a full TTL from then.
    requested_us: u64,
    /// Latest time at which the lease may have been renewed.
    renewed_us: u64,
}

/// Tracks when each lease in the cluster may and must expire.
#[derive(Clone, Debug, Default)]
pub struct LeaseChecker {
    clocks: BTreeMap<i64, LeaseClock>,
    /// Time of the first grant request for each lease ID. The lease must last at least a TTL from
    /// then.
    requested_us: BTreeMap<i64, u64>,
    /// Number of client revocations without a definite outcome, by lease ID. They may still take
    /// effect.
    revoking: BTreeMap<i64, u64>,
    /// Request IDs of lease revocations already forwarded to another member. Only the first hop is
    /// checked, because the receiver may forward them again without having a client of its own
    /// waiting.
    forwarded: BTreeSet<u64>,
    /// Maximum rate by which a member's clock runs fast, in parts per million.
    drift_ppm: u64,
    /// Forward clock jumps of all members, as (time in microseconds, size in milliseconds). Any of
    /// them may have hit the leader and made leases expire that much earlier.
    jumps: Vec<(u64, u64)>,
    pub expired: u64,
}

impl LeaseChecker {
    pub fn new(drift_ppm: u64) -> LeaseChecker {
        LeaseChecker { drift_ppm, ..LeaseChecker::default() }
    }

    /// Records that a client requested a lease with this ID.
    pub fn grant_requested(&mut self, id: i64, now_us: u64) {
        self.requested_us.entry(id).or_insert(now_us);
    }

    /// Records that a client requested a revocation, so the lease may now end before its TTL.
    pub fn revocation_requested(&mut self, id: i64) {
        *self.revoking.entry(id).or_default() += 1;
    }

    /// Records that a revocation succeeded or was rejected, so it cannot explain a later
    /// disappearance of the lease.
    pub fn revocation_completed(&mut self, id: i64) {
        *self.revoking.get_mut(&id).expect("the revocation was requested") -= 1;
    }

    fn is_revoking(&self, id: i64) -> bool {
        self.revoking.get(&id).is_some_and(|open| *open > 0)
    }

    /// Checks the lease revocations in an outgoing message, and returns how many are forwarded for
    /// the first time. `is_requested` returns whether one of the sender's clients is waiting for
    /// the given lease to be revoked.
    ///
    /// # Errors
    /// Fails if no client requested a revocation. It would then be based on the clock of a former
    /// leader, which is unaware of later renewals.
    pub fn check_sent(
        &mut self,
        message: &Message,
        is_requested: impl Fn(i64) -> bool,
    ) -> Result<u64, String> {
        if message.kind != MessageType::MsgProp {
            return Ok(0);
        }

        let mut revocations = 0;
        for entry in message.entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            let request = pb::InternalRaftRequest::decode(entry.data.clone())
                .map_err(|e| format!("{entry:?}: {e}"))?;
            let Some(pb::LeaseRevokeRequest { id }) = request.lease_revoke else { continue };

            let request_id = request.header.map_or(0, |header| header.id);
            let is_first_hop = self.forwarded.insert(request_id);
            if !is_first_hop {
                continue;
            }

            if !is_requested(id) {
                return Err(format!(
                    "{:x} sent {:x} an unrequested revocation of lease {id}",
                    message.from, message.to
                ));
            }
            revocations += 1;
        }

        Ok(revocations)
    }

    /// Starts tracking newly granted leases in `model` and drops revoked ones.
    ///
    /// # Errors
    /// Fails if a lease expired too early.
    pub fn update(&mut self, model: &Model, now_us: u64) -> Result<(), String> {
        for id in model.lease_ids() {
            let Some((ttl, grant)) = model.lease(id) else { continue };
            let ttl_ms = ttl as u64 * 1000;

            // The lessor starts the TTL during a step, but the simulator sees the grant only when
            // that step ends.
            let requested_us =
                self.requested_us.get(&id).copied().unwrap_or(now_us.saturating_sub(MAX_STEP_US));
            let new = LeaseClock { grant, ttl_ms, requested_us, renewed_us: now_us };

            // A lease ID can be granted again, which starts a new clock.
            let clock = self.clocks.entry(id).or_insert(new);
            if clock.grant != grant {
                *clock = new;
            }
        }

        let gone: Vec<i64> =
            self.clocks.keys().filter(|id| model.lease(**id).is_none()).copied().collect();
        for id in gone {
            let clock = self.clocks.remove(&id).expect("the ID was taken from this map");
            if self.is_revoking(id) {
                continue;
            }

            self.expired += 1;
            let earliest_us = self.earliest_us(&clock);
            if now_us < earliest_us {
                let early_ms = (earliest_us - now_us) / 1000;
                return Err(format!("lease {id} was revoked {early_ms} ms too early: {clock:?}"));
            }
        }

        Ok(())
    }

    /// Records that a member's clock jumped forward by `by_ms`.
    pub fn jumped(&mut self, now_us: u64, by_ms: u64) {
        self.jumps.push((now_us, by_ms));
    }

    /// Returns the earliest simulation time at which the lease may expire.
    fn earliest_us(&self, clock: &LeaseClock) -> u64 {
        let recent_jumps =
            self.jumps.iter().rev().take_while(|(at_us, _)| *at_us >= clock.requested_us);
        let jumped_ms: u64 = recent_jumps.map(|(_, by_ms)| by_ms).sum();

        // Allow for clock drift, clock jumps, and 1 ms of rounding.
        let early_us = clock.ttl_ms * self.drift_ppm / 1000 + 1000 + jumped_ms * 1000;
        clock.requested_us + (clock.ttl_ms * 1000).saturating_sub(early_us)
    }

    /// Records that the renewal requested at `requested_us` was acknowledged. Ignored if the lease
    /// ID now belongs to a different grant.
    pub fn renewed(&mut self, id: i64, grant: u64, requested_us: u64, now_us: u64) {
        if let Some(clock) = self.clocks.get_mut(&id).filter(|clock| clock.grant == grant) {
            clock.requested_us = clock.requested_us.max(requested_us);
            clock.renewed_us = clock.renewed_us.max(now_us);
        }
    }

    pub fn may_be_gone(&self, id: i64, now_us: u64) -> bool {
        self.is_revoking(id)
            || self.clocks.get(&id).is_none_or(|clock| self.earliest_us(clock) <= now_us)
    }

    /// Returns a lease that should have expired by now, given that the cluster has been free of
    /// faults since `quiet_us`.
    pub fn overdue(&self, quiet_us: u64, now_us: u64) -> Option<i64> {
        const GRACE_US: u64 = 5_000_000;

        let deadline_us = |clock: &LeaseClock| {
            let from_us = clock.renewed_us.max(quiet_us);
            let drift_us = clock.ttl_ms * self.drift_ppm / 500;
            from_us + clock.ttl_ms * 1000 + drift_us + GRACE_US
        };
        self.clocks.iter().find(|(_, clock)| deadline_us(clock) < now_us).map(|(id, _)| *id)
    }
}
