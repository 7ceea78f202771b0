//! Coalesces identical range requests that are waiting for a reader thread.
//!
//! After a restart, or when a compaction cancels their watches, many clients list the same keys at
//! once. Identical queued requests share one read, so they cost the time and memory of one.
//!
//! Invariants:
//! * No request joins a read that has started, because that read's state may be too old for it.
//! * Each caller is [authorized](authorize) separately, against the state that is read.

use crate::{Principal, Request, access};
use api::pb::etcdserverpb::RangeRequest;
use std::sync::{Arc, Weak};
use store::Applied;

/// Returns whether `request` reads a range of keys. Only such requests are coalesced, because reads
/// of a single key are too cheap to be worth it.
pub fn is_list(request: &RangeRequest) -> bool {
    !request.range_end.is_empty()
}

/// Waiting clients, grouped by identical range request. Each distinct request is queued for a
/// reader once.
#[derive(Debug)]
pub struct RangeCoalescer<A> {
    #[allow(clippy::disallowed_types, reason = "never iterated, and requests have no ordering")]
    by_request: std::collections::HashMap<RangeRequest, Vec<A>>,
    /// The request and state of the read that started last. Set only by `listJoinsRunningRead`, a
    /// bug that mutation tests inject on purpose.
    running: Option<(RangeRequest, Weak<Applied>)>,
}

impl<A> Default for RangeCoalescer<A> {
    fn default() -> RangeCoalescer<A> {
        RangeCoalescer { by_request: Default::default(), running: None }
    }
}

impl<A> RangeCoalescer<A> {
    /// Adds a waiter. Returns the request if this is its first waiter, in which case the caller
    /// must queue it.
    pub fn join(&mut self, request: RangeRequest, waiter: A) -> Option<RangeRequest> {
        let waiters = self.by_request.entry(request.clone()).or_default();
        waiters.push(waiter);
        (waiters.len() == 1).then_some(request)
    }

    /// Starts the read for a queued request, and returns its waiters and the state to read.
    /// `published` loads the latest state. It is called only once no more waiters can join, so the
    /// state is recent enough for all of them.
    pub fn start(
        &mut self,
        request: &RangeRequest,
        published: impl FnOnce() -> Arc<Applied>,
    ) -> (Vec<A>, Arc<Applied>) {
        let waiters = self.take(request);
        let mut applied = published();

        if failpoint::mutant!("listJoinsRunningRead") {
            let running = self.running.take().filter(|(running, _)| running == request);
            applied = running.and_then(|(_, state)| state.upgrade()).unwrap_or(applied);
            self.running = Some((request.clone(), Arc::downgrade(&applied)));
        }

        (waiters, applied)
    }

    /// Removes and returns all waiters for `request`, in arrival order.
    pub fn take(&mut self, request: &RangeRequest) -> Vec<A> {
        self.by_request.remove(request).unwrap_or_default()
    }
}

/// Splits the callers that share one coalesced read into those that may see its result and those
/// that are denied. `applied` is the state that is read, which may be newer than the state in which
/// their requests were admitted.
pub fn authorize<R>(
    callers: Vec<(R, Principal)>,
    request: &Request,
    applied: &Applied,
) -> (Vec<R>, Vec<(R, api::Error)>) {
    let mut permitted = Vec::with_capacity(callers.len());
    let mut denied = Vec::new();

    for (responder, principal) in callers {
        let mut result = access::check_read(&principal, request, applied);
        if failpoint::mutant!("sharedReadAuthorizedOnce") {
            result = if permitted.is_empty() { result } else { Ok(()) };
        }

        match result {
            Ok(()) => permitted.push(responder),
            Err(error) => denied.push((responder, error)),
        }
    }

    (permitted, denied)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(limit: i64) -> RangeRequest {
        RangeRequest { key: "a".into(), range_end: "b".into(), limit, ..Default::default() }
    }

    #[test]
    fn identical_requests_coalesce_until_taken() {
        let mut coalescer = RangeCoalescer::default();
        assert_eq!(coalescer.join(list(0), 'a'), Some(list(0)));
        assert_eq!(coalescer.join(list(5), 'b'), Some(list(5)));
        assert_eq!(coalescer.join(list(0), 'c'), None);

        assert_eq!(coalescer.take(&list(0)), ['a', 'c']);
        assert_eq!(
            coalescer.join(list(0), 'd'),
            Some(list(0)),
            "a later request needs a new read to see newer writes"
        );
        assert_eq!((coalescer.take(&list(5)), coalescer.take(&list(0))), (vec!['b'], vec!['d']));
    }
}
