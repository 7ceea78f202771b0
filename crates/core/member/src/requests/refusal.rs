//! Tells a follower that the leader has dropped its proposal for lack of memory or disk space.
//!
//! Raft has no such message, so the follower's client would wait for the request timeout and then
//! not know the outcome. The refusal is a rejecting `MsgAppResp` from the leader, which raft
//! ignores at a follower. Each of its entries has a request ID as its index and the error as data.

use crate::{Member, Output};
use api::raft::{Entry, EntryKind, Message, MessageType};
use api::{Error, LogIndex, wire};

/// The errors that a refusal can carry.
const REASONS: [Error; 2] = [Error::RequestTooManyRequests, Error::NoSpace];

/// Returns whether `message` is a refusal. Raft's own rejections have no entries.
pub fn is_refusal(message: &Message) -> bool {
    message.kind == MessageType::MsgAppResp && message.reject && !message.entries.is_empty()
}

impl<T> Member<T> {
    /// Reports `reason` to the member that has made `proposal`, which will never be appended.
    pub(crate) fn refuse_proposal(&mut self, proposal: &Message, reason: &Error) {
        self.out.push(Output::Dropped(reason.clone()));

        // The term identifies the attempt. Go etcd sets none, and would ignore the refusal.
        if proposal.term != self.raft.basic_status().hard_state.term {
            return;
        }

        let mut entries = Vec::new();
        for entry in proposal.entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            if let Ok(request) = wire::decode_entry(&entry.data)
                && let Some(header) = request.header
            {
                let data = reason.to_string().into();
                entries.push(Entry { index: LogIndex(header.id), data, ..Entry::default() });
            }
        }

        if !entries.is_empty() && proposal.from != self.member_id {
            self.send(Message {
                kind: MessageType::MsgAppResp,
                from: self.member_id,
                to: proposal.from,
                term: proposal.term,
                reject: true,
                entries,
                ..Message::default()
            });
        }
    }

    /// Fails the refused requests, unless they have been proposed again in a later term.
    pub(crate) fn on_refusal(&mut self, refusal: &Message) {
        for entry in &refusal.entries {
            let id = entry.index.0;
            let reason = REASONS.into_iter().find(|reason| entry.data == reason.to_string());

            if let Some(reason) = reason
                && self.proposals.submitted_term(id) == Some(refusal.term)
                && let Some(waiter) = self.proposals.take(id)
            {
                self.fail_proposal(waiter, reason);
            }
        }
    }
}
