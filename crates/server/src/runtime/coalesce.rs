//! Coalesces identical range requests that are waiting for a reader thread.
//!
//! After a restart, or when a compaction cancels their watches, many clients list the same keys at
//! once. Identical queued requests share one read, so they cost the time and memory of one.
//!
//! Invariant: no request joins a read that has started. A reader [takes](RangeCoalescer::take) the
//! waiters *before* it loads the latest state, so that state is recent enough for all of them.

use api::pb::etcdserverpb::RangeRequest;
use parking_lot::Mutex;
use std::collections::HashMap;

/// Waiting clients, grouped by identical range request. Each distinct request is queued for a
/// reader once.
pub struct RangeCoalescer<A> {
    waiting: Mutex<Waiting<A>>,
    max_waiters: usize,
}

struct Waiting<A> {
    by_request: HashMap<RangeRequest, Vec<A>>,
    waiters: usize,
}

impl<A> RangeCoalescer<A> {
    pub fn new(max_waiters: usize) -> RangeCoalescer<A> {
        RangeCoalescer {
            waiting: Mutex::new(Waiting { by_request: HashMap::new(), waiters: 0 }),
            max_waiters,
        }
    }

    /// Adds a waiter. Returns the request if this is its first waiter, in which case the caller
    /// must queue it.
    ///
    /// # Errors
    /// Returns the waiter if too many are already waiting.
    pub fn join(&self, request: RangeRequest, waiter: A) -> Result<Option<RangeRequest>, A> {
        let mut waiting = self.waiting.lock();
        if waiting.waiters >= self.max_waiters {
            return Err(waiter);
        }
        waiting.waiters += 1;
        let waiters = waiting.by_request.entry(request.clone()).or_default();
        waiters.push(waiter);
        Ok((waiters.len() == 1).then_some(request))
    }

    /// Removes and returns all waiters for `request`, in arrival order.
    pub fn take(&self, request: &RangeRequest) -> Vec<A> {
        let mut waiting = self.waiting.lock();
        let waiters = waiting.by_request.remove(request).unwrap_or_default();
        waiting.waiters -= waiters.len();
        waiters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(limit: i64) -> RangeRequest {
        RangeRequest { key: "a".into(), range_end: "b".into(), limit, ..Default::default() }
    }

    #[test]
    fn identical_requests_coalesce_until_taken() {
        let coalescer = RangeCoalescer::new(10);
        assert_eq!(coalescer.join(list(0), 'a'), Ok(Some(list(0))));
        assert_eq!(coalescer.join(list(5), 'b'), Ok(Some(list(5))));
        assert_eq!(coalescer.join(list(0), 'c'), Ok(None));
        assert_eq!(coalescer.take(&list(0)), ['a', 'c']);
        assert_eq!(
            coalescer.join(list(0), 'd'),
            Ok(Some(list(0))),
            "a later request needs a new read to see newer writes"
        );
        assert_eq!((coalescer.take(&list(5)), coalescer.take(&list(0))), (vec!['b'], vec!['d']));
    }

    #[test]
    fn coalesced_requests_count_against_limit() {
        let coalescer = RangeCoalescer::new(2);
        assert_eq!(
            ['a', 'b', 'c'].map(|waiter| coalescer.join(list(0), waiter).map(drop)),
            [Ok(()), Ok(()), Err('c')]
        );
        coalescer.take(&list(0));
        assert!(coalescer.join(list(0), 'c').is_ok());
    }
}
