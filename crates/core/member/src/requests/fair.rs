//! Fair queuing between clients, so that a client's latency depends on its own backlog and not on
//! the backlog of others. Each connection counts as one client.

use crate::Request;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

/// The kinds of request that each have a reserved third of a [`FairQueue`]'s capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Class {
    /// Requests that keep sessions and the cluster alive: keepalives, lease revocations,
    /// compaction, alarms, membership changes and health checks.
    #[default]
    Control,
    Read,
    /// Writes, and all other requests.
    Write,
}

impl Class {
    /// Returns the class of a client's request.
    pub fn of(request: &Request) -> Class {
        match request {
            Request::LeaseKeepAlive(_)
            | Request::LeaseRevoke(_)
            | Request::Compact(_)
            | Request::Alarm(_)
            | Request::Status(_)
            | Request::MoveLeader(_)
            | Request::MemberList(_)
            | Request::MemberAdd(_)
            | Request::MemberRemove(_)
            | Request::MemberUpdate(_)
            | Request::MemberPromote(_) => Class::Control,
            Request::Range(_) | Request::LeaseTimeToLive(_) => Class::Read,
            Request::Txn(txn) if store::validate::is_read_only(txn) => Class::Read,
            _ => Class::Write,
        }
    }
}

/// One client's requests of one class. The default is the flow of the member's own requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// Identifies the client's connection.
    pub client: u32,
    pub class: Class,
}

/// A queue that serves the classes in rotation, and within a class the clients. Items of one
/// [`Flow`] keep their order. The caller limits the queue's length.
#[derive(Debug)]
pub struct FairQueue<T> {
    lanes: [Lane<T>; 3],
    next_lane: usize,
    quantum: usize,
    len: usize,
}

/// The items of one class.
#[derive(Debug)]
struct Lane<T> {
    /// The items of each client that has any.
    queues: BTreeMap<u32, VecDeque<T>>,
    /// The keys of `queues`, in the order in which they are served.
    rotation: VecDeque<u32>,
    /// Number of consecutive items taken from the first client in `rotation`.
    served: usize,
}

impl<T> FairQueue<T> {
    /// Creates a queue that moves on to the next client after `quantum` items.
    pub fn new(quantum: usize) -> FairQueue<T> {
        let lane = |_| Lane { queues: BTreeMap::new(), rotation: VecDeque::new(), served: 0 };
        FairQueue { lanes: std::array::from_fn(lane), next_lane: 0, quantum, len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether `flow` has any item in the queue.
    pub fn contains(&self, flow: Flow) -> bool {
        self.lanes[flow.class as usize].queues.contains_key(&flow.client)
    }

    pub fn push(&mut self, flow: Flow, item: T) {
        let lane = &mut self.lanes[flow.class as usize];
        let queue = lane.queues.entry(flow.client).or_default();
        if queue.is_empty() {
            lane.rotation.push_back(flow.client);
        }

        queue.push_back(item);
        self.len += 1;
    }

    pub fn pop(&mut self) -> Option<T> {
        self.len = self.len.checked_sub(1)?;

        for _ in 0..self.lanes.len() {
            let lane = self.next_lane;
            self.next_lane = (lane + 1) % self.lanes.len();

            let item = self.lanes[lane].pop(self.quantum);
            if item.is_some() {
                return item;
            }
        }
        None
    }
}

impl<T> Lane<T> {
    fn pop(&mut self, quantum: usize) -> Option<T> {
        assert_eq!(self.rotation.len(), self.queues.len(), "each client is in the rotation once");

        let client = *self.rotation.front()?;
        let Entry::Occupied(mut queue) = self.queues.entry(client) else {
            unreachable!("every client in the rotation has a queue");
        };

        let item = queue.get_mut().pop_front();
        self.served += 1;

        if queue.get().is_empty() {
            queue.remove();
            self.rotation.pop_front();
            self.served = 0;
        } else if self.served >= quantum {
            self.rotation.rotate_left(1);
            self.served = 0;
        }

        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serve(items: &[(u32, Class, &str)]) -> String {
        let mut queue = FairQueue::new(2);
        for &(client, class, items) in items {
            for item in items.chars() {
                queue.push(Flow { client, class }, item);
            }
        }
        std::iter::from_fn(|| queue.pop()).collect()
    }

    #[test]
    fn clients_alternate_and_keep_their_order() {
        assert_eq!(serve(&[(1, Class::Write, "abcdefg"), (2, Class::Write, "123")]), "ab12cd3efg");
    }

    #[test]
    fn no_class_starves_another() {
        let flood = [(1, Class::Write, "ww"), (2, Class::Write, "ww"), (1, Class::Control, "ccc")];
        assert_eq!(serve(&[&flood[..], &[(3, Class::Read, "r")]].concat()), "crwcwcww");
    }
}
