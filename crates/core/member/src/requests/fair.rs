//! Fair queuing between clients, so that a client's latency depends on its own backlog and not on
//! the backlog of others. Users get equal shares, and the connections of a user share equally.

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
    /// Identifies the user. It is 0 for anonymous clients, and for all without `--limits-file`.
    pub user: u32,
    /// Identifies the client's connection.
    pub client: u32,
    pub class: Class,
}

/// A queue that serves the classes in rotation, within a class the users, and within a user the
/// clients. Items of one [`Flow`] keep their order. The caller limits the queue's length.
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
    /// The items of each user. Only the entry of user 0 is kept while it is empty, so that the
    /// usual case allocates nothing.
    users: BTreeMap<u32, UserQueue<T>>,
    /// The users that have items, in the order in which they are served.
    rotation: VecDeque<u32>,
    /// Number of consecutive items taken from the first user in `rotation`.
    served: usize,
}

/// One user's items of one class.
#[derive(Debug)]
struct UserQueue<T> {
    /// The items of each client that has any.
    queues: BTreeMap<u32, VecDeque<T>>,
    /// The keys of `queues`, in the order in which they are served.
    rotation: VecDeque<u32>,
    /// Number of consecutive items taken from the first client in `rotation`.
    served: usize,
}

impl<T> FairQueue<T> {
    /// Creates a queue that moves on to the next user and client after `quantum` items.
    pub fn new(quantum: usize) -> FairQueue<T> {
        let lane = |_| Lane { users: BTreeMap::new(), rotation: VecDeque::new(), served: 0 };
        FairQueue { lanes: std::array::from_fn(lane), next_lane: 0, quantum, len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether `flow` has any item in the queue. All clients of a known user count as one.
    pub fn contains(&self, flow: Flow) -> bool {
        let user = self.lanes[flow.class as usize].users.get(&flow.user);
        user.is_some_and(|user| flow.user != 0 || user.queues.contains_key(&flow.client))
    }

    pub fn push(&mut self, flow: Flow, item: T) {
        let lane = &mut self.lanes[flow.class as usize];
        let user = lane.users.entry(flow.user).or_insert_with(UserQueue::new);
        if user.queues.is_empty() {
            lane.rotation.push_back(flow.user);
        }

        let queue = user.queues.entry(flow.client).or_default();
        if queue.is_empty() {
            user.rotation.push_back(flow.client);
        }

        queue.push_back(item);
        self.len += 1;
    }

    pub fn pop(&mut self) -> Option<T> {
        self.pop_except(None)
    }

    /// Like [`FairQueue::pop`], but leaves the items of the `skipped` class in the queue.
    pub fn pop_except(&mut self, skipped: Option<Class>) -> Option<T> {
        for _ in 0..self.lanes.len() {
            let lane = self.next_lane;
            self.next_lane = (lane + 1) % self.lanes.len();
            if skipped.is_some_and(|class| class as usize == lane) {
                continue;
            }

            if let Some(item) = self.lanes[lane].pop(self.quantum) {
                self.len -= 1;
                return Some(item);
            }
        }
        None
    }
}

impl<T> Lane<T> {
    fn pop(&mut self, quantum: usize) -> Option<T> {
        let id = *self.rotation.front()?;
        let user = self.users.get_mut(&id).expect("every user in the rotation has a queue");

        let item = user.pop(quantum);
        self.served += 1;

        if user.queues.is_empty() {
            if id != 0 {
                self.users.remove(&id);
            }
            self.rotation.pop_front();
            self.served = 0;
        } else if self.served >= quantum {
            self.rotation.rotate_left(1);
            self.served = 0;
        }

        item
    }
}

impl<T> UserQueue<T> {
    fn new() -> UserQueue<T> {
        UserQueue { queues: BTreeMap::new(), rotation: VecDeque::new(), served: 0 }
    }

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
                queue.push(Flow { user: 0, client, class }, item);
            }
        }
        std::iter::from_fn(|| queue.pop()).collect()
    }

    #[test]
    fn clients_alternate_and_keep_their_order() {
        assert_eq!(serve(&[(1, Class::Write, "abcdefg"), (2, Class::Write, "123")]), "ab12cd3efg");
    }

    #[test]
    fn more_connections_give_a_user_no_larger_share() {
        let mut queue = FairQueue::new(1);
        for (client, item) in (0..).zip("abcdef".chars()) {
            queue.push(Flow { user: 1, client, class: Class::Write }, item);
        }
        for item in "123".chars() {
            queue.push(Flow { user: 2, client: 9, class: Class::Write }, item);
        }

        let served: String = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(served, "a1b2c3def");
    }

    #[test]
    fn no_class_starves_another() {
        let flood = [(1, Class::Write, "ww"), (2, Class::Write, "ww"), (1, Class::Control, "ccc")];
        assert_eq!(serve(&[&flood[..], &[(3, Class::Read, "r")]].concat()), "crwcwcww");
    }
}
