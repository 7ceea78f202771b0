//! Lists that wait for a reader, and who has asked for them.
//!
//! When a member comes back, or a compaction ends their watches, many clients list the same keys at once. All who ask for the same
//! while it waits get the answer of one reading: the time and the memory of one list.
//!
//! Invariant: nobody joins a list that is being read. A reader [takes](Lists::take) the askers *before* it looks for the newest state,
//! so that state is as new as each of them may demand.

use api::pb::etcdserverpb::RangeRequest;
use parking_lot::Mutex;
use std::collections::HashMap;

/// Askers, by what they have asked for. Each such request is in a reader's queue once.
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

    /// Adds an asker; answers his request if he is the first: then it has to be queued.
    ///
    /// # Errors
    /// Too many wait; the asker comes back.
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

    /// All who have asked for it since it was taken last, in order.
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
        assert_eq!(lists.join(list(0), 'd'), Ok(Some(list(0))), "he may know of a later write");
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
