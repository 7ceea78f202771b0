//! Lease timing: keepalives, expiry and lease checkpoints. The store holds the replicated lease
//! state. The leader decides here, using its own clock, when a lease expires.

use super::proposals::{Internal, Waiter};
use crate::{Member, Principal, Request, Response, access};
use api::LeaseId;
use api::pb::etcdserverpb as pb;
use api::raft::{Entry, EntryKind};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use store::lessor::{Lessor, Renewal};
use store::{Applied, Kind};

/// Interval between scans for expired leases, as in Go etcd.
const EXPIRY_INTERVAL_MS: u64 = 500;
/// Maximum number of expired leases queued for revocation.
const EXPIRY_BATCH: usize = 500;
/// Maximum number of concurrent proposals that revoke expired leases.
const REVOKES_IN_FLIGHT: usize = 16;
/// Number of keys after which no further revocation is proposed until all have been applied. Every
/// client write waits for the revocations that precede it in the log.
const REVOKED_KEYS_IN_FLIGHT: usize = 10_000;
/// Upper bound on the size of a lease grant or revoke entry, in bytes. Its only large field is the
/// user name, which must fit in a backend key.
const LEASE_ENTRY_MAX: usize = 64 << 10;
/// The first byte of an entry that holds a Put, DeleteRange or Txn: protobuf fields 4 to 6,
/// length-delimited. Such entries can be slow to decode, and never grant or revoke a lease.
const KV_TAGS: [u8; 3] = [4 << 3 | 2, 5 << 3 | 2, 6 << 3 | 2];
/// Maximum number of leases in one lease checkpoint entry.
const CHECKPOINT_BATCH: usize = 1000;

/// The member's lease state that is not replicated: expiry timers, expired leases to revoke, and
/// keepalives for expired leases, which wait until the revocation is applied.
pub struct Leases<T> {
    pub lessor: Lessor,
    pub access: access::LeaseAccessCache,
    next_expiry_scan_ms: u64,
    /// IDs of the leases to revoke, in order of expiry.
    expired: VecDeque<LeaseId>,
    revoking: usize,
    /// Keys of the leases whose revocation has been proposed since `revoking` was last 0.
    revoking_keys: usize,
    waiting: BTreeMap<LeaseId, Vec<(T, Principal)>>,
}

fn is_kv_write(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && entry.data.first().is_some_and(|tag| KV_TAGS.contains(tag))
}

/// Returns the leases whose keepalives could get a different response once `entries` are applied.
/// Returns `None` if that may be any lease, as after a change of permissions or of the leader.
///
/// Key writes are ignored. As in Go etcd, a keepalive is therefore authorized against the keys that
/// its lease has in the applied state, even if an unapplied write attaches or detaches one.
pub(crate) fn affected_by(entries: &[Entry]) -> Option<BTreeSet<LeaseId>> {
    let mut leases = BTreeSet::new();
    if failpoint::mutant!("renewalOvertakesRevocation") {
        return Some(leases);
    }

    for entry in entries.iter().filter(|entry| !is_kv_write(entry)) {
        if entry.kind != EntryKind::Normal || entry.data.len() > LEASE_ENTRY_MAX {
            return None;
        }

        let request = api::wire::decode_entry(&entry.data).ok()?;
        if let Some(revoke) = request.lease_revoke {
            leases.insert(LeaseId(revoke.id));
            continue;
        }
        if let Some(batch) = request.lease_checkpoint {
            leases.extend(batch.checkpoints.iter().map(|checkpoint| LeaseId(checkpoint.id)));
            continue;
        }

        let affects_no_keepalive = matches!(
            Kind::of(&request),
            Kind::LeaseGrant | Kind::Compaction | Kind::Authenticate | Kind::Alarm
        );
        if !affects_no_keepalive {
            return None;
        }
    }
    Some(leases)
}

fn load_lessor(applied: &Applied, checkpoint_ms: Option<u64>) -> Lessor {
    let mut lessor = Lessor::new(checkpoint_ms);
    for (id, lease) in applied.leases() {
        lessor.restore(id, lease.ttl(), lease.remaining_ttl());
    }
    lessor
}

impl<T> Leases<T> {
    /// Loads the leases of `applied`. Their timers start when this member becomes the leader.
    pub fn new(applied: &Applied, checkpoint_ms: Option<u64>) -> Self {
        Leases {
            lessor: load_lessor(applied, checkpoint_ms),
            access: access::LeaseAccessCache::default(),
            next_expiry_scan_ms: 0,
            expired: VecDeque::new(),
            revoking: 0,
            revoking_keys: 0,
            waiting: BTreeMap::new(),
        }
    }

    /// Replaces all leases with those of an installed database snapshot.
    pub fn restore(&mut self, applied: &Applied, checkpoint_ms: Option<u64>) {
        self.lessor = load_lessor(applied, checkpoint_ms);
    }

    /// Restarts the timer of a lease whose keepalive waits for a quorum or for apply, so that the
    /// lease does not expire although its client renewed it in time. The client learns nothing yet,
    /// and the wait ends after the request timeout, or twice that if a follower keeps retrying.
    fn extend_while_waiting(
        &mut self,
        now_ms: u64,
        principal: &Principal,
        id: LeaseId,
        applied: &Applied,
    ) {
        if access::check_renewal(principal, id, applied, &mut self.access).is_ok() {
            self.lessor.renew(id, now_ms);
        }
    }

    /// Records that a lease revocation was applied or failed.
    pub fn revoke_done(&mut self) {
        self.revoking = self.revoking.saturating_sub(1);
        if self.revoking == 0 {
            self.revoking_keys = 0;
        }
    }

    /// Returns whether an expired lease is queued and another revocation may be proposed.
    pub fn can_revoke(&self) -> bool {
        self.revoking < REVOKES_IN_FLIGHT
            && self.revoking_keys < REVOKED_KEYS_IN_FLIGHT
            && !self.expired.is_empty()
    }

    pub fn drain(&mut self) -> Vec<T> {
        let waiting = std::mem::take(&mut self.waiting);
        waiting.into_values().flatten().map(|(responder, _)| responder).collect()
    }
}

impl<T> Member<T> {
    /// Admits a LeaseKeepAlive or LeaseTimeToLive request. A follower forwards it to the leader.
    ///
    /// The leader treats it as a linearizable read (etcd `ensureLeadership`, `waitAppliedIndex`).
    /// Otherwise a deposed leader could grant a TTL that its successor does not know about, or a
    /// lagging leader could miss a new lease.
    pub(crate) fn admit_lease_request(
        &mut self,
        responder: T,
        principal: &Principal,
        request: Request,
    ) -> Result<(), (T, api::Error)> {
        if self.leader_term.is_none() {
            if let Request::LeaseKeepAlive(r) = &request {
                let lease = LeaseId(r.id);
                let cache = &mut self.leases.access;
                if let Err(e) = access::check_renewal(principal, lease, &self.applied, cache) {
                    return Err((responder, e));
                }
            }

            self.forward(responder, principal.clone(), request);
            return Ok(());
        }

        if failpoint::mutant!("renewalUnconfirmed") {
            let Request::LeaseKeepAlive(r) = &request else {
                return self.read(responder, principal, request);
            };
            self.keep_alive(responder, principal, LeaseId(r.id));
            return Ok(());
        }

        if let Request::LeaseKeepAlive(r) = &request {
            self.leases.extend_while_waiting(self.now_ms, principal, LeaseId(r.id), &self.applied);
        }
        self.read(responder, principal, request)
    }

    /// Renews a lease. The caller must have confirmed leadership with ReadIndex, and waited for the
    /// entries that affect the lease to be applied.
    pub(crate) fn keep_alive(&mut self, responder: T, principal: &Principal, lease: LeaseId) {
        if let Err(e) =
            access::check_renewal(principal, lease, &self.applied, &mut self.leases.access)
        {
            return self.reply(responder, Err(e));
        }

        match self.leases.lessor.renew(lease, self.now_ms) {
            Renewal::Renewed { clear_checkpoint: true, .. } => {
                let checkpoints = vec![pb::LeaseCheckpoint { id: lease.0, remaining_ttl: 0 }];
                let request = pb::LeaseCheckpointRequest { checkpoints };
                let waiter = Waiter::Renew(responder, principal.clone(), lease);
                self.propose_as(waiter, |q| q.lease_checkpoint = Some(request));
            }
            Renewal::Renewed { ttl, .. } => {
                self.counters.leases_renewed += 1;
                self.reply_keep_alive(responder, lease, ttl);
            }
            Renewal::Unknown => self.reply_keep_alive(responder, lease, 0),
            Renewal::Expired => {
                // The response waits until the revocation is applied.
                let waiting = self.leases.waiting.entry(lease).or_default();
                waiting.push((responder, principal.clone()));
            }
            // This member has just lost leadership, so forward to the new leader.
            Renewal::NotPrimary => self.forward_keep_alive(responder, principal.clone(), lease),
        }
    }

    pub(crate) fn forward_keep_alive(&mut self, responder: T, principal: Principal, id: LeaseId) {
        let request = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: id.0 });
        self.forward(responder, principal, request);
    }

    /// Demotes the lessor after losing leadership. Keepalives that waited for a revocation are
    /// forwarded, because the new leader may keep their lease alive (etcd `demotec`).
    pub(crate) fn demote_lessor(&mut self) {
        self.leases.lessor.demote();
        self.leases.expired.clear();

        for (lease, waiting) in std::mem::take(&mut self.leases.waiting) {
            for (responder, principal) in waiting {
                self.forward_keep_alive(responder, principal, lease);
            }
        }
    }

    fn reply_keep_alive(&mut self, responder: T, id: LeaseId, ttl: i64) {
        let response =
            pb::LeaseKeepAliveResponse { header: Some(self.applied.header()), id: id.0, ttl };
        self.reply(responder, Ok(Response::LeaseKeepAlive(response)));
    }

    /// Serves a LeaseTimeToLive request. As for [`Member::keep_alive`], leadership must have been
    /// confirmed with ReadIndex.
    pub(crate) fn time_to_live(
        &mut self,
        responder: T,
        principal: &Principal,
        request: &pb::LeaseTimeToLiveRequest,
    ) {
        let ttl_request = Request::LeaseTimeToLive(*request);
        if self.leader_term.is_none() {
            return self.forward(responder, principal.clone(), ttl_request);
        }

        // Authorize again, because permissions may have changed since the request was admitted.
        if let Err(e) =
            access::check_admission(principal, &ttl_request, &self.applied, &mut self.leases.access)
        {
            return self.reply(responder, Err(e));
        }

        failpoint::point!("beforeLookupWhenLeaseTimeToLive");
        let id = request.id;
        let lease = self.applied.lease(LeaseId(id));
        let ttl = self.leases.lessor.time_to_live(LeaseId(id), self.now_ms);

        let header = Some(self.applied.header());
        let response = match (lease, ttl) {
            (Some(lease), Some(ttl)) => {
                let keys = if request.keys { lease.keys() } else { Vec::new() };
                pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: lease.ttl(), keys }
            }
            _ => pb::LeaseTimeToLiveResponse {
                header,
                id,
                ttl: -1,
                granted_ttl: 0,
                keys: Vec::new(),
            },
        };
        self.reply(responder, Ok(Response::LeaseTimeToLive(response)));
    }

    pub(crate) fn list_leases(&mut self, responder: T) -> Result<(), (T, api::Error)> {
        let ids = self.leases.lessor.leases();
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();

        let response = pb::LeaseLeasesResponse { header: Some(self.applied.header()), leases };
        self.reply(responder, Ok(Response::LeaseLeases(response)));
        Ok(())
    }

    pub(crate) fn lease_revoked(&mut self, id: LeaseId) {
        self.leases.lessor.revoke(id);

        let waiting = self.leases.waiting.remove(&id).unwrap_or_default();
        for (responder, _) in waiting {
            self.reply_keep_alive(responder, id, 0);
        }
    }

    /// Queues expired leases for revocation and proposes due lease checkpoints. Does nothing on a
    /// follower.
    pub(crate) fn tick_leases(&mut self) {
        if self.leader_term.is_none() {
            return;
        }

        for read in self.reads.iter() {
            if let Request::LeaseKeepAlive(r) = &read.request {
                self.leases.extend_while_waiting(
                    self.now_ms,
                    &read.principal,
                    LeaseId(r.id),
                    &self.applied,
                );
            }
        }

        if self.now_ms >= self.leases.next_expiry_scan_ms {
            self.leases.next_expiry_scan_ms = self.now_ms + EXPIRY_INTERVAL_MS;

            let capacity = EXPIRY_BATCH.saturating_sub(self.leases.expired.len());
            let expired = self.leases.lessor.expired(self.now_ms, capacity);
            self.counters.leases_expired += expired.len() as u64;
            self.leases.expired.extend(expired);

            self.propose_checkpoints();
        }
    }

    /// Proposes revocations for a limited number of expired leases. Only the leader does so,
    /// directly into its own log, so a revocation is never forwarded to a later leader.
    pub(crate) fn propose_revocations(&mut self) {
        let mut regranted = None;
        while self.leader_term.is_some()
            && self.leases.can_revoke()
            && let Some(id) = self.leases.expired.pop_front()
        {
            // While the lease was queued, a client may have revoked it and granted a new one with
            // the same ID.
            if !self.leases.lessor.is_expired(id, self.now_ms) {
                continue;
            }

            // Skip the lease if unapplied entries revoke and regrant its ID, because a revocation
            // proposed now would hit the new lease. If those entries fail, the lessor reports the
            // old lease as expired again.
            let regranted = regranted.get_or_insert_with(|| self.regranted());
            if regranted.contains(&id) {
                continue;
            }

            self.leases.revoking += 1;
            self.leases.revoking_keys +=
                self.applied.lease(id).map_or(0, |lease| lease.key_count());

            let request = pb::LeaseRevokeRequest { id: id.0 };
            let root = self.applied.auth().root_auth_info();
            let waiter = Waiter::Internal(Internal::Revoke(id));
            self.propose_with_identity(root, waiter, |q| q.lease_revoke = Some(request));
        }
    }

    /// Returns the lease IDs that unapplied entries revoke and then grant again.
    fn regranted(&self) -> BTreeSet<LeaseId> {
        let unapplied = self.raft.entries_after(self.applied.index()).into_iter();
        let candidates = unapplied
            .filter(|entry| entry.kind == EntryKind::Normal && entry.data.len() <= LEASE_ENTRY_MAX)
            .filter(|entry| !is_kv_write(entry));

        let mut revoked = BTreeSet::new();
        let mut regranted = BTreeSet::new();
        for entry in candidates {
            // Skip entries that cannot be decoded; apply handles them.
            let Ok(request) = api::wire::decode_entry(&entry.data) else { continue };

            if let Some(revoke) = request.lease_revoke {
                revoked.insert(LeaseId(revoke.id));
            }
            if let Some(grant) = request.lease_grant
                && revoked.contains(&LeaseId(grant.id))
            {
                regranted.insert(LeaseId(grant.id));
            }
        }
        regranted
    }

    fn propose_checkpoints(&mut self) {
        let due = self.leases.lessor.checkpoints_due(self.now_ms);
        for batch in due.chunks(CHECKPOINT_BATCH) {
            let checkpoints = batch
                .iter()
                .map(|&(id, remaining_ttl)| pb::LeaseCheckpoint { id: id.0, remaining_ttl })
                .collect();
            let request = pb::LeaseCheckpointRequest { checkpoints };
            self.propose_internal(Internal::LeaseCheckpoint, |q| {
                q.lease_checkpoint = Some(request)
            });
        }
    }
}
