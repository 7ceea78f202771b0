//! Tracks the proposals that have been submitted but not yet applied.

use crate::{Principal, Response};
use std::collections::{BTreeMap, VecDeque};

/// The party that waits for a proposal, which determines what happens when it is applied.
#[derive(Debug)]
pub enum Waiter<T> {
    /// A client that waits for the result of applying the entry.
    Client(T),
    /// A physical Compact request. It also waits for the deletions to finish, even if the revision
    /// is already compacted.
    Physical(T),
    /// A client whose write exceeded the quota. It gets the error once the NOSPACE alarm is active.
    NoSpace(T),
    /// A keepalive waits for its lease's checkpoint to be cleared, then renews.
    Renew(T, Principal, i64),
    /// An internal proposal, which has no client.
    Internal(Internal),
}

/// The kinds of proposal that the member makes on its own behalf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Internal {
    Publish,
    ClusterVersion,
    Revoke(i64),
    LeaseCheckpoint,
    Compaction(i64),
    Alarm,
}

/// Pending proposals by request ID. All have the same timeout, so their deadlines are ordered by
/// insertion.
#[derive(Debug)]
pub struct Pending<T> {
    by_id: BTreeMap<u64, Waiter<T>>,
    deadlines: VecDeque<(u64, u64)>,
}

impl<T> Default for Pending<T> {
    fn default() -> Self {
        Pending { by_id: BTreeMap::new(), deadlines: VecDeque::new() }
    }
}

impl<T> Pending<T> {
    pub fn insert(&mut self, id: u64, waiter: Waiter<T>, deadline_ms: u64) {
        self.by_id.insert(id, waiter);
        self.deadlines.push_back((deadline_ms, id));
    }

    pub fn contains(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the IDs of the proposals whose deadline has passed.
    pub fn overdue(&self, now_ms: u64) -> impl Iterator<Item = u64> {
        self.deadlines
            .iter()
            .take_while(move |(deadline, _)| *deadline <= now_ms)
            .map(|(_, id)| *id)
    }

    /// Returns the responder of proposal `id`, if a client waits for it.
    pub fn responder(&self, id: u64) -> Option<&T> {
        match self.by_id.get(&id)? {
            Waiter::Client(responder)
            | Waiter::Physical(responder)
            | Waiter::NoSpace(responder)
            | Waiter::Renew(responder, ..) => Some(responder),
            Waiter::Internal(_) => None,
        }
    }

    pub fn take(&mut self, id: u64) -> Option<Waiter<T>> {
        let waiter = self.by_id.remove(&id);
        while self.deadlines.front().is_some_and(|(_, id)| !self.by_id.contains_key(id)) {
            self.deadlines.pop_front();
        }
        waiter
    }

    /// Removes and returns the waiters whose deadline has passed.
    pub fn expire(&mut self, now_ms: u64) -> Vec<Waiter<T>> {
        let mut expired = Vec::new();
        while let Some(&(deadline, id)) = self.deadlines.front() {
            if self.by_id.contains_key(&id) && deadline > now_ms {
                break;
            }
            self.deadlines.pop_front();
            expired.extend(self.by_id.remove(&id));
        }
        expired
    }

    pub fn drain(&mut self) -> Vec<Waiter<T>> {
        self.deadlines.clear();
        std::mem::take(&mut self.by_id).into_values().collect()
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }
}

impl<T> Waiter<T> {
    /// Returns the client's responder, or `None` for an internal proposal.
    pub fn into_responder(self) -> Option<T> {
        match self {
            Waiter::Client(responder)
            | Waiter::Physical(responder)
            | Waiter::NoSpace(responder)
            | Waiter::Renew(responder, ..) => Some(responder),
            Waiter::Internal(_) => None,
        }
    }
}

/// The result of a client request.
pub type Outcome = Result<Response, api::Error>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_expire_in_order_and_only_once() {
        let mut pending = Pending::default();
        pending.insert(1, Waiter::Client('a'), 10);
        pending.insert(2, Waiter::Client('b'), 20);
        pending.insert(3, Waiter::Client('c'), 30);
        assert_eq!(pending.take(2).and_then(Waiter::into_responder), Some('b'));
        assert!(pending.expire(9).is_empty());
        let expired: Vec<_> =
            pending.expire(30).into_iter().filter_map(Waiter::into_responder).collect();
        assert_eq!(expired, ['a', 'c']);
        assert_eq!(pending.len(), 0);
    }
}
