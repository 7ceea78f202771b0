//! Coalesces identical range requests that are waiting for a reader thread.
//!
//! After a restart, or when a compaction cancels their watches, many clients list the same keys at once. Identical queued requests share one read, so they cost the time and memory of one.
//!
//! Invariant: no request joins a read that has started. A reader [takes](RangeCoalescer::take) the waiters *before* it loads the latest state, so that state is recent enough for all of them.

use api::pb::etcdserverpb::RangeRequest;
use parking_lot::Mutex;
use std::collections::HashMap;

/// Waiting clients, grouped by identical range request. Each distinct request is queued for a reader once.
pub struct Lists<A> {
    waiting: Mutex<Waiting<A>>,
    askers_max: usize,
}

struct Waiting<A> {
    by_request: HashMap<RangeRequest, Vec<A>>,
    askers: usize,
}

impl<A> Lists<A> {
    pub fn new(askers_max: usize) -> Lists<A> {
        Lists { waiting: Mutex::new(Waiting { by_request: HashMap::new(), askers: 0 }), askers_max }
    }

    /// Adds a waiter. Returns the request if this is its first waiter, in which case the caller must queue it.
    ///
    /// # Errors
    /// Returns the waiter if too many are already waiting.
    pub fn join(&self, request: RangeRequest, asker: A) -> Result<Option<RangeRequest>, A> {
        let mut waiting = self.waiting.lock();
        if waiting.askers >= self.askers_max {
            return Err(asker);
        }
        waiting.askers += 1;
        let askers = waiting.by_request.entry(request.clone()).or_default();
        askers.push(asker);
        Ok((askers.len() == 1).then_some(request))
    }

    /// Removes and returns all waiters for `request`, in arrival order.
    pub fn take(&self, request: &RangeRequest) -> Vec<A> {
        let mut waiting = self.waiting.lock();
        let askers = waiting.by_request.remove(request).unwrap_or_default();
        waiting.askers -= askers.len();
        askers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(limit: i64) -> RangeRequest {
        RangeRequest { key: "a".into(), range_end: "b".into(), limit, ..Default::default() }
    }

    #[test]
    fn who_asks_for_the_same_joins_until_it_is_taken() {
        let lists = Lists::new(10);
        assert_eq!(lists.join(list(0), 'a'), Ok(Some(list(0))));
        assert_eq!(lists.join(list(5), 'b'), Ok(Some(list(5))));
        assert_eq!(lists.join(list(0), 'c'), Ok(None));
        assert_eq!(lists.take(&list(0)), ['a', 'c']);
        assert_eq!(lists.join(list(0), 'd'), Ok(Some(list(0))), "a later request needs a new read to see newer writes");
        assert_eq!((lists.take(&list(5)), lists.take(&list(0))), (vec!['b'], vec!['d']));
    }

    #[test]
    fn those_who_join_count_against_the_limit() {
        let lists = Lists::new(2);
        assert_eq!(['a', 'b', 'c'].map(|asker| lists.join(list(0), asker).map(drop)), [Ok(()), Ok(()), Err('c')]);
        lists.take(&list(0));
        assert!(lists.join(list(0), 'c').is_ok());
    }
}
