//! Tracks proposals from their submission until they are applied, and holds them while there is no
//! leader. Held proposals come from local clients, or from peers that still consider this member
//! the leader.
//!
//! Go etcd drops both kinds during a leadership transfer, and a peer's whenever there is no leader.
//! A follower's client then waits out the 7 s request timeout, even if the gap lasted milliseconds.
//! Here the proposals go to the next leader instead. A held proposal is in no log yet, so holding
//! it has the same effect as a slow network.
//!
//! A proposal that raft has accepted can be appended only in that term (see
//! `raft::Config::fence_proposals`). If it is still pending once an entry of a later term has been
//! applied, it was lost with the old leader and can never commit. It is then proposed again, where
//! Go etcd lets it time out. A member that missed the election fails it instead, if its client has
//! set no deadline.
//!
//! A leader's internal proposals (lease revocations, lease checkpoints, versions) are not held for
//! its successor, because they are valid only in that leader's term. Internal proposals made while
//! there is no leader are held like client proposals.

use crate::{Principal, Response};
use api::raft::{ConfChange, Message};
use api::{LeaseId, Revision, Term};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

/// Maximum total size of peer proposals held while there is no leader, in bytes. Further ones are
/// dropped, which raft tolerates. Local clients are limited separately by admission control.
const PEERS_BYTES_MAX: usize = 16 << 20;

/// Maximum number of peer proposals held while there is no leader. Unlike the size limit, it also
/// bounds empty messages.
const PEERS_MESSAGES_MAX: usize = 4096;

/// A proposal that waits for a leader.
#[derive(Debug)]
pub enum Held {
    /// A local proposal: its request ID and encoded entry.
    Local(u64, Bytes),
    /// A membership change requested through this member.
    Change(Box<ConfChange>),
    Peer(Box<Message>),
}

/// Proposals that wait for a leader, in arrival order.
#[derive(Debug, Default)]
struct HeldProposals {
    proposals: VecDeque<Held>,
    local_bytes: usize,
    peers_bytes: usize,
    peers_messages: usize,
}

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
    Renew(T, Principal, LeaseId),
    /// An internal proposal, which has no client.
    Internal(Internal),
}

/// The kinds of proposal that the member makes on its own behalf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Internal {
    Publish,
    ClusterVersion,
    Revoke(LeaseId),
    LeaseCheckpoint,
    Compaction(Revision),
    Alarm,
    /// An automatic action, which is counted once it has been applied.
    Automatic(crate::Action),
}

/// Pending proposals by request ID. All have the same timeout, so their deadlines are ordered by
/// insertion.
#[derive(Debug)]
pub struct Proposals<T> {
    by_id: BTreeMap<u64, Waiter<T>>,
    /// The term and entry of each pending proposal that raft has accepted.
    submitted: BTreeMap<u64, (Term, Bytes)>,
    /// Total size of the entries in `submitted`, in bytes.
    submitted_bytes: usize,
    /// The pending proposals whose clients have set no deadline.
    without_deadline: BTreeSet<u64>,
    /// The values and bytes that each pending proposal [copies](crate::Call::copying), and sums.
    copies: BTreeMap<u64, (usize, usize)>,
    copied_values: usize,
    copied_bytes: usize,
    /// The caller of each pending proposal that names a user, and the auth revision in its entry.
    callers: BTreeMap<u64, (Principal, u64)>,
    /// The applied term at which `submitted` was last searched for lost proposals.
    checked_term: Term,
    deadlines: VecDeque<(u64, u64)>,
    held: HeldProposals,
}

impl<T> Default for Proposals<T> {
    fn default() -> Self {
        Proposals {
            by_id: BTreeMap::new(),
            submitted: BTreeMap::new(),
            submitted_bytes: 0,
            without_deadline: BTreeSet::new(),
            copies: BTreeMap::new(),
            copied_values: 0,
            copied_bytes: 0,
            callers: BTreeMap::new(),
            checked_term: Term(0),
            deadlines: VecDeque::new(),
            held: HeldProposals::default(),
        }
    }
}

impl<T> Proposals<T> {
    pub fn insert(&mut self, id: u64, waiter: Waiter<T>, deadline_ms: u64) {
        debug_assert!(!self.contains(id), "request ID {id:x} is already pending");
        assert!(
            self.deadlines.back().is_none_or(|(last_ms, _)| *last_ms <= deadline_ms),
            "proposal deadlines must be ordered by insertion"
        );

        self.by_id.insert(id, waiter);
        self.deadlines.push_back((deadline_ms, id));
    }

    /// Records that the client of the pending proposal `id` has set no deadline.
    pub fn mark_without_deadline(&mut self, id: u64) {
        self.without_deadline.insert(id);
    }

    /// Returns whether proposal `id` has a client that has set no deadline.
    pub fn lacks_deadline(&self, id: u64) -> bool {
        self.without_deadline.contains(&id)
    }

    /// Records that raft accepted proposal `id` in `term`.
    pub fn on_submitted(&mut self, id: u64, term: Term, data: Bytes) {
        self.submitted_bytes += data.len();
        self.submitted.insert(id, (term, data));
    }

    /// Returns the term in which raft last accepted the pending proposal `id`.
    pub fn submitted_term(&self, id: u64) -> Option<Term> {
        self.submitted.get(&id).map(|(term, _)| *term)
    }

    /// Records that proposal `id`, if it is pending, copies `values` with an estimated `bytes`.
    pub fn set_copies(&mut self, id: u64, values: usize, bytes: usize) {
        if values > 0 && self.contains(id) {
            self.copies.insert(id, (values, bytes));
            self.copied_values += values;
            self.copied_bytes += bytes;
        }
    }

    /// Records that proposal `id`, if it is pending, runs as `principal` at `auth_revision`.
    pub fn set_caller(&mut self, id: u64, principal: &Principal, auth_revision: u64) {
        if auth_revision > 0 && self.contains(id) {
            self.callers.insert(id, (principal.clone(), auth_revision));
        }
    }

    /// Removes and returns the caller, the auth revision and the entry of proposal `id`, which has
    /// been applied. The proposal stays pending, so that it can be submitted again.
    pub fn take_attempt(&mut self, id: u64) -> Option<(Principal, u64, Bytes)> {
        let (principal, auth_revision) = self.callers.remove(&id)?;
        let (_, data) = self.submitted.remove(&id)?;

        self.submitted_bytes -= data.len();
        Some((principal, auth_revision, data))
    }

    /// Returns the number of values that the pending proposals copy.
    pub fn copied_values(&self) -> usize {
        self.copied_values
    }

    /// Returns the total size of the values that the pending proposals copy, in bytes.
    pub fn copied_bytes(&self) -> usize {
        self.copied_bytes
    }

    fn remove_submitted(&mut self, id: u64) {
        self.callers.remove(&id);
        if let Some((values, bytes)) = self.copies.remove(&id) {
            self.copied_values -= values;
            self.copied_bytes -= bytes;
        }
        self.without_deadline.remove(&id);
        if let Some((_, data)) = self.submitted.remove(&id) {
            self.submitted_bytes -= data.len();
        }
    }

    /// Returns the total size of the pending proposals that raft has accepted, in bytes.
    pub fn submitted_bytes(&self) -> usize {
        self.submitted_bytes
    }

    /// Gives up on learning which proposals were lost, because a database snapshot has replaced
    /// entries that may have held them. They complete or time out as usual.
    pub fn on_entries_skipped(&mut self) {
        self.submitted.clear();
        self.submitted_bytes = 0;
    }

    /// Returns the proposals that can never commit, given that an entry of `applied_term` is
    /// applied.
    pub fn take_lost(&mut self, applied_term: Term) -> Vec<(u64, Bytes)> {
        if self.checked_term == applied_term {
            return Vec::new();
        }
        self.checked_term = applied_term;

        let lost = self.submitted.extract_if(.., |_, (term, _)| *term < applied_term);
        let lost: Vec<(u64, Bytes)> = lost.map(|(id, (_, data))| (id, data)).collect();

        self.submitted_bytes -= lost.iter().map(|(_, data)| data.len()).sum::<usize>();
        lost
    }

    /// Returns whether proposal `id` is a decision of the leader, which its successor must make
    /// again.
    pub fn is_leader_decision(&self, id: u64) -> bool {
        match self.by_id.get(&id) {
            Some(Waiter::Internal(kind)) => !matches!(kind, Internal::Publish | Internal::Alarm),
            waiter => matches!(waiter, Some(Waiter::Renew(..))),
        }
    }

    pub fn contains(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns a range that covers the request IDs of all pending proposals. Few IDs of other
    /// requests fall in it, because a member's IDs are sequential and begin with bits of its member
    /// ID.
    pub fn id_range(&self) -> Option<RangeInclusive<u64>> {
        let (first, _) = self.by_id.first_key_value()?;
        let (last, _) = self.by_id.last_key_value()?;
        Some(*first..=*last)
    }

    /// Holds a proposal until there is a leader. Returns `false` if it is dropped instead: peers'
    /// proposals are limited, and only one conf change is held.
    pub fn hold(&mut self, proposal: Held) -> bool {
        let held = &mut self.held;
        match &proposal {
            Held::Local(_, data) => held.local_bytes += data.len(),
            Held::Change(_) => {
                if held.proposals.iter().any(|other| matches!(other, Held::Change(_))) {
                    return false;
                }
            }
            Held::Peer(message) => {
                let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
                if held.peers_bytes + bytes > PEERS_BYTES_MAX
                    || held.peers_messages >= PEERS_MESSAGES_MAX
                {
                    return false;
                }

                held.peers_bytes += bytes;
                held.peers_messages += 1;
            }
        }

        held.proposals.push_back(proposal);
        true
    }

    /// Returns the total size of this member's own proposals that wait for a leader, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.held.local_bytes
    }

    /// Returns the request ID of the conf change that waits for a leader, if there is one.
    pub fn held_conf_change_id(&self) -> Option<u64> {
        self.held.proposals.iter().find_map(|held| match held {
            Held::Change(change) => Some(change.id),
            _ => None,
        })
    }

    /// Removes and returns the proposals that wait for a leader. Local ones that have already timed
    /// out or been canceled are discarded.
    pub fn take_held(&mut self) -> VecDeque<Held> {
        let mut held = std::mem::take(&mut self.held).proposals;
        held.retain(|held| !matches!(held, Held::Local(id, _) if !self.contains(*id)));
        held
    }

    /// Discards each proposal that waits for a leader if it has already failed or `keep` rejects
    /// it.
    pub fn retain_held(&mut self, keep: impl Fn(&Held) -> bool) {
        for held in self.take_held().into_iter().filter(keep) {
            self.hold(held);
        }
    }

    /// Removes and returns the waiters of local proposals whose deadline passed while they waited
    /// for a leader.
    pub fn expire_held(&mut self, now_ms: u64) -> Vec<Waiter<T>> {
        let overdue = self.deadlines.iter().take_while(|(deadline, _)| *deadline <= now_ms);
        let overdue: BTreeSet<u64> = overdue.map(|(_, id)| *id).collect();

        let ids: Vec<u64> = self.held_ids().filter(|id| overdue.contains(id)).collect();
        ids.into_iter().filter_map(|id| self.take(id)).collect()
    }

    /// Removes and returns the waiters of local proposals that were canceled by their caller while
    /// they waited for a leader.
    pub fn cancel_held(&mut self, is_canceled: impl Fn(&T) -> bool) -> Vec<Waiter<T>> {
        let ids: Vec<u64> =
            self.held_ids().filter(|id| self.responder(*id).is_some_and(&is_canceled)).collect();
        ids.into_iter().filter_map(|id| self.take(id)).collect()
    }

    fn held_ids(&self) -> impl Iterator<Item = u64> {
        self.held.proposals.iter().filter_map(|held| match held {
            Held::Local(id, _) => Some(*id),
            _ => None,
        })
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

    /// Returns the responder of proposal `id`, if a client waits for the entry's own result.
    pub fn client_mut(&mut self, id: u64) -> Option<&mut T> {
        match self.by_id.get_mut(&id)? {
            Waiter::Client(responder) => Some(responder),
            _ => None,
        }
    }

    pub fn take(&mut self, id: u64) -> Option<Waiter<T>> {
        let waiter = self.by_id.remove(&id);
        self.remove_submitted(id);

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
            self.remove_submitted(id);
            expired.extend(self.by_id.remove(&id));
        }
        expired
    }

    pub fn drain(&mut self) -> Vec<Waiter<T>> {
        self.deadlines.clear();
        self.submitted.clear();
        self.submitted_bytes = 0;
        self.callers.clear();
        self.copies.clear();
        self.copied_values = 0;
        self.copied_bytes = 0;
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
        let mut pending = Proposals::default();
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
