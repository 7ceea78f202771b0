//! Decides when proposals wait for a leader, and when they stop waiting. See [`super::proposals`].

use super::proposals::{Held, Waiter};
use crate::Member;
use crate::context::context;
use api::MemberId;
use api::raft::{Message, MessageType};

impl<T> Member<T> {
    /// Queues a peer's `MsgProp` until there is a leader, if raft would drop it during a leader
    /// change. Returns the message if it was not queued.
    pub(crate) fn hold_peer_proposal(&mut self, message: Message) -> Option<Message> {
        if message.kind != MessageType::MsgProp
            || !context!(self).is_between_leaders()
            || self.is_leaderless()
        {
            return Some(message);
        }

        self.proposals.hold(Held::Peer(Box::new(message)));
        None
    }

    /// Submits to raft the proposals that were queued for lack of a leader, if there is a leader
    /// again.
    pub(crate) fn submit_held(&mut self) {
        if context!(self).is_between_leaders() {
            return;
        }

        for proposal in self.proposals.take_held() {
            match proposal {
                Held::Local(id, data) => self.submit_to_raft(id, data),
                Held::Change(change) => self.submit_change(*change),
                Held::Peer(message) if !self.admit_entries(&message) => {}
                Held::Peer(message) => {
                    // Treat the proposal as newly received, so a follower forwards it to the
                    // leader.
                    let _refused = self.raft.step(*message);
                }
            }
        }
    }

    /// Queues again the proposals that were lost with an earlier leader.
    pub(crate) fn retry_lost_proposals(&mut self) {
        for (id, data) in self.proposals.take_lost(self.applied.term()) {
            // A member that missed the election was cut off, and may also have missed that the
            // client gave up. A retry could overwrite what the client has since written elsewhere.
            let was_cut_off = self.raft.basic_status().hard_state.vote == MemberId::NONE;
            let may_be_abandoned = was_cut_off && self.proposals.lacks_deadline(id);
            if !may_be_abandoned && !self.proposals.is_leader_decision(id) {
                self.counters.proposals_retried += 1;
                self.proposals.hold(Held::Local(id, data));
                continue;
            }

            // A decision of the earlier leader may no longer hold, so it is not proposed again.
            match self.proposals.take(id) {
                Some(Waiter::Renew(responder, principal, lease)) => {
                    self.forward_keep_alive(responder, principal, lease)
                }
                Some(waiter) if may_be_abandoned => {
                    self.fail_proposal(waiter, api::Error::TimeoutDueToLeaderFail)
                }
                Some(waiter) => self.fail_proposal(waiter, api::Error::LeaderChanged),
                None => {}
            }
        }
    }

    /// Fails the requests that wait for a leader and whose responder satisfies `is_canceled`.
    ///
    /// As in Go etcd, a write or membership change that its client gave up on during an outage is
    /// then not proposed when the outage ends.
    pub(crate) fn drop_canceled(&mut self, is_canceled: impl Fn(&T) -> bool) {
        for waiter in self.proposals.cancel_held(&is_canceled) {
            self.fail_proposal(waiter, api::Error::Timeout);
        }

        if let Some(id) = self.proposals.held_conf_change_id()
            && self.membership.responder(id).is_some_and(&is_canceled)
        {
            self.reject_change(id, api::Error::Timeout);
        }

        for responder in self.reads.remove_canceled(is_canceled) {
            self.reply(responder, Err(api::Error::Timeout));
        }
    }

    /// Frees the proposals that have timed out or were canceled. Proposals of peers are dropped
    /// after an election timeout without a leader, because this member cannot see whether their
    /// clients still wait.
    pub(crate) fn prune_held(&mut self) {
        for waiter in self.proposals.expire_held(self.now_ms) {
            self.fail_proposal(waiter, api::Error::NOT_PROPOSED);
        }

        if let Some(id) = self.proposals.held_conf_change_id()
            && self.membership.is_overdue(id, self.now_ms)
        {
            self.reject_change(id, api::Error::NOT_PROPOSED);
        }

        let is_leaderless = self.is_leaderless();
        self.proposals.retain_held(|held| match held {
            Held::Local(..) => true,
            Held::Change(change) => self.membership.responder(change.id).is_some(),
            Held::Peer(_) => !is_leaderless,
        });
    }
}
