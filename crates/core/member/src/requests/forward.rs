//! Forwards the requests that only the leader can serve: LeaseKeepAlive, LeaseTimeToLive and
//! MemberPromote (etcd `LeaseRenew`, `LeaseTimeToLive`, `PromoteMember`).
//!
//! Because the leader can change, a request is retried until it gets a response or times out.

use crate::{Outcome, Output, Principal, Request, Responder, access};
use api::MemberId;
use std::collections::{BTreeMap, VecDeque};
use store::Applied;

/// Delay between two attempts to forward the same request.
const RETRY_INTERVAL_MS: u64 = 50;
/// Timeout of one attempt to forward a request to the leader. It is well below the request timeout,
/// to leave time for retries.
const ATTEMPT_TIMEOUT_MS: u64 = 2000;

/// One attempt to send a request to the leader's peer port. Report its result with
/// [`Input::Forwarded`](crate::Input::Forwarded). An attempt for another leader makes all earlier
/// ones obsolete, except for promotions.
#[derive(Debug)]
pub struct ForwardAttempt {
    pub id: u64,
    /// Member ID of the leader. It is this member's own if it was elected while the request waited.
    pub leader: MemberId,
    pub principal: Principal,
    pub request: Request,
    pub timeout_ms: u64,
}

/// A client request that waits for the leader's response.
pub struct PendingForward<T> {
    pub responder: T,
    pub principal: Principal,
    pub request: Request,
    /// The auth revision at which the request was admitted.
    pub auth_revision: u64,
    pub deadline_ms: u64,
}

/// The requests that this member forwards to the leader.
pub struct Forwarder<T> {
    /// Requests that have arrived since the last poll.
    new: Vec<PendingForward<T>>,
    /// Requests that wait for a leader.
    ready: VecDeque<PendingForward<T>>,
    /// Requests whose last attempt failed, each with the time of its retry.
    backoff: VecDeque<(u64, PendingForward<T>)>,
    /// Requests with a running attempt, by attempt ID.
    inflight: BTreeMap<u64, PendingForward<T>>,
    /// The last known leader.
    leader: MemberId,
    next_id: u64,
}

impl<T> Forwarder<T> {
    pub fn new() -> Self {
        Forwarder {
            new: Vec::new(),
            ready: VecDeque::new(),
            backoff: VecDeque::new(),
            inflight: BTreeMap::new(),
            leader: MemberId::NONE,
            next_id: 0,
        }
    }

    pub fn push(&mut self, forward: PendingForward<T>) {
        self.new.push(forward);
    }

    /// Returns the time of the next retry, or `u64::MAX` if there is none.
    pub fn next_retry_ms(&self) -> u64 {
        self.backoff.front().map_or(u64::MAX, |(at_ms, _)| *at_ms)
    }

    /// Emits an `Output::Forward` for each waiting request that can be sent to `leader` now.
    /// `leader` is 0 if no leader is known.
    pub fn poll(&mut self, now_ms: u64, leader: MemberId, out: &mut Vec<Output<T>>)
    where
        T: Responder,
    {
        // The old leader may never respond, and a lease request can safely be sent twice.
        if leader != MemberId::NONE && leader != std::mem::replace(&mut self.leader, leader) {
            let is_repeatable = |request: &Request| !matches!(request, Request::MemberPromote(_));
            let abandoned = self.inflight.extract_if(.., |_, f| is_repeatable(&f.request));
            self.ready.extend(abandoned.map(|(_, forward)| forward));
        }

        // Queue the requests whose retry is due.
        while let Some((_, forward)) = self.backoff.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
            self.ready.push_back(forward);
        }

        // Queue or reject the new requests.
        for forward in self.new.drain(..) {
            // Never forward a forwarded request, because two members could pass it back and forth.
            if forward.responder.is_forwarded() {
                let result = Err(api::Error::NotLeader);
                out.push(Output::Reply { responder: forward.responder, result });
            } else {
                self.ready.push_back(forward);
            }
        }

        // Start an attempt for each request. The runtime batches them, or opens connections.
        while leader != MemberId::NONE
            && let Some(forward) = self.ready.pop_front()
        {
            let timeout_ms = match forward.request {
                // Give a promotion all its remaining time in one attempt. If a slow attempt
                // succeeded after timing out, the retry would fail because the member is no longer
                // a learner.
                Request::MemberPromote(_) => forward.deadline_ms.saturating_sub(now_ms),
                _ => ATTEMPT_TIMEOUT_MS,
            };

            self.next_id += 1;
            let attempt = ForwardAttempt {
                id: self.next_id,
                leader,
                principal: forward.principal.clone(),
                request: forward.request.clone(),
                timeout_ms,
            };
            out.push(Output::Forward(attempt));
            self.inflight.insert(self.next_id, forward);
        }
    }

    /// Handles the result of attempt `id`. Returns the reply for the client, or `None` if the
    /// request will be retried or has already timed out.
    pub fn complete(
        &mut self,
        now_ms: u64,
        id: u64,
        result: Option<Outcome>,
        applied: &Applied,
    ) -> Option<Output<T>> {
        let forward = self.inflight.remove(&id)?;
        let Some(result) = result else {
            if failpoint::mutant!("forwardNotRetried") {
                return None;
            }
            self.backoff.push_back((now_ms + RETRY_INTERVAL_MS, forward));
            return None;
        };

        let PendingForward { responder, principal, request, auth_revision, .. } = forward;
        let result = result.and_then(|response| {
            access::check_forwarded(&principal, &request, &response, auth_revision, applied)?;
            Ok(response)
        });
        Some(Output::Reply { responder, result })
    }

    /// Removes the requests whose deadline is at or before `now_ms`, and returns their responders.
    pub fn expire(&mut self, now_ms: u64) -> Vec<T> {
        let is_late = |forward: &PendingForward<T>| forward.deadline_ms <= now_ms;
        let mut late: Vec<_> = self.new.extract_if(.., |forward| is_late(forward)).collect();

        let inflight = self.inflight.extract_if(.., |_, forward| is_late(forward));
        late.extend(inflight.map(|(_, forward)| forward));

        let ready = extract(&mut self.ready, is_late);
        late.extend(ready);

        let backoff = extract(&mut self.backoff, |(_, forward)| is_late(forward));
        late.extend(backoff.into_iter().map(|(_, forward)| forward));

        late.into_iter().map(|forward| forward.responder).collect()
    }
}

/// Removes and returns the items that satisfy `predicate`.
fn extract<T>(queue: &mut VecDeque<T>, predicate: impl Fn(&T) -> bool) -> Vec<T> {
    let mut items = Vec::from(std::mem::take(queue));
    let extracted = items.extract_if(.., |item| predicate(item)).collect();
    *queue = items.into();
    extracted
}
