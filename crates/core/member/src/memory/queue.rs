//! Keeps the requests that wait for memory in order.
//!
//! Each connection competes with its first waiting request, and each host with the best of those.
//! A change of one claim therefore moves one connection and one host, however many are waiting.

use std::collections::{BTreeMap, BTreeSet};

/// The position of a waiting request. Requests of about the same size keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    pub(super) size_class: u32,
    pub(super) number: u64,
}

/// The first waiting request of a connection. The order of the fields is the order within a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    /// The size class of what the connection would have in flight, lowered by `age`.
    pub rank: u32,
    pub ticket: Ticket,
    pub account_id: u32,
    pub bytes: usize,
    /// Bytes that the connection has in flight.
    pub in_flight: usize,
    /// Number of size classes that the request has gained by waiting at the front.
    pub age: u32,
}

/// A candidate with its position among those of all hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Front {
    /// The rank of the host, and that of the connection.
    pub rank: (u32, u32),
    pub candidate: Candidate,
}

#[derive(Debug, Default)]
struct Host {
    /// Bytes that all connections of the host have in flight.
    in_flight: usize,
    /// The candidates by age and size class, which together determine the rank of the host. No
    /// group is empty.
    groups: BTreeMap<(u32, u32), BTreeSet<Candidate>>,
}

impl Host {
    fn first(&self, is_eligible: impl Fn(&Candidate) -> bool) -> Option<Front> {
        let first_of = |group: &BTreeSet<Candidate>| {
            let candidate = *group.iter().find(|candidate| is_eligible(candidate))?;
            let of_host =
                size_class(self.in_flight + candidate.bytes).saturating_sub(candidate.age);
            Some(Front { rank: (of_host, candidate.rank), candidate })
        };
        self.groups.values().filter_map(first_of).min()
    }

    fn insert(&mut self, candidate: Candidate) {
        let key = (candidate.age, candidate.ticket.size_class);
        self.groups.entry(key).or_default().insert(candidate);
    }

    fn remove(&mut self, candidate: &Candidate) {
        let key = (candidate.age, candidate.ticket.size_class);
        let group = self.groups.get_mut(&key).expect("a candidate is in its group");

        group.remove(candidate);
        if group.is_empty() {
            self.groups.remove(&key);
        }
    }
}

/// The candidates of all connections that have a waiting request.
#[derive(Debug, Default)]
pub(super) struct Queue {
    by_account: BTreeMap<u32, Candidate>,
    /// The hosts that have a candidate.
    hosts: BTreeMap<u128, Host>,
    /// The first candidate of each of `hosts`.
    heads: BTreeSet<(Front, u128)>,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.by_account.is_empty()
    }

    pub fn account_ids(&self) -> Vec<u32> {
        self.by_account.keys().copied().collect()
    }

    /// Replaces the candidate of an account, and records the bytes that its host has in flight.
    pub fn update(
        &mut self,
        host_id: u128,
        host_in_flight: usize,
        account_id: u32,
        candidate: Option<Candidate>,
    ) {
        let host = self.hosts.entry(host_id).or_default();
        if let Some(head) = host.first(|_| true) {
            self.heads.remove(&(head, host_id));
        }

        if let Some(old) = self.by_account.remove(&account_id) {
            host.remove(&old);
        }
        if let Some(candidate) = candidate {
            self.by_account.insert(account_id, candidate);
            host.insert(candidate);
        }
        host.in_flight = host_in_flight;

        if let Some(head) = host.first(|_| true) {
            self.heads.insert((head, host_id));
        } else {
            self.hosts.remove(&host_id);
        }
    }

    /// Returns the eligible candidate whose turn it is.
    pub fn front(&self, is_eligible: impl Fn(&Candidate) -> bool) -> Option<Front> {
        let mut best: Option<Front> = None;

        for (head, host_id) in &self.heads {
            if best.is_some_and(|best| best < *head) {
                break;
            }
            let first = self.hosts[host_id].first(&is_eligible);
            best = best.into_iter().chain(first).min();
        }
        best
    }
}

pub(super) fn size_class(bytes: usize) -> u32 {
    bytes.max(1).ilog2()
}
