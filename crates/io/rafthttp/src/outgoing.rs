//! Filters outgoing raft messages before they are routed (`processMessages` in Go etcd's
//! etcdserver).

use api::raft::{EntryKind, Message, MessageType};
use api::{LogIndex, MemberId, Term};

/// Returns the messages of a batch that should be sent, in order. Drops local messages, messages
/// without a recipient, and acknowledgments that a later one to the same member in the same term
/// supersedes.
///
/// Go etcd keeps only the last MsgAppResp of a batch. This function also keeps rejections, because
/// an acknowledgment does not supersede them.
pub(crate) fn select(messages: Vec<Message>) -> Vec<Message> {
    // Walk backward, so that each acknowledgment is compared with the later ones.
    let mut later: Vec<(MemberId, Term, LogIndex)> = Vec::new();
    let mut kept: Vec<Message> = messages
        .into_iter()
        .rev()
        .filter(|message| {
            let is_ack = is_acknowledgement(message);
            let is_superseded = is_ack && covers(&later, message);
            if is_ack && !is_superseded {
                later.push((message.to, message.term, message.index));
            }

            is_sendable(message) && !is_superseded
        })
        .collect();

    kept.reverse();
    kept
}

fn is_acknowledgement(m: &Message) -> bool {
    m.kind == MessageType::MsgAppResp && !m.reject
}

fn covers(later: &[(MemberId, Term, LogIndex)], m: &Message) -> bool {
    later.iter().any(|(to, term, index)| *to == m.to && *term == m.term && *index >= m.index)
}

/// Returns whether `m` may be sent to a peer.
fn is_sendable(m: &Message) -> bool {
    if m.to == MemberId::NONE || m.kind.is_local() {
        return false;
    }

    // A Go etcd member panics when it applies a ConfChangeV2 entry.
    let has_conf_change_v2 = m.entries.iter().any(|e| e.kind == EntryKind::ConfChangeV2);
    if has_conf_change_v2 {
        tracing::error!(message_type = ?m.kind, "dropped Raft message with a ConfChangeV2 entry, because Go etcd members would panic on it");
    }
    !has_conf_change_v2
}

#[cfg(test)]
mod tests {
    use super::*;
    use MessageType as T;
    use api::raft::Entry;

    fn message(kind: T, to: u64, term: u64, index: u64) -> Message {
        Message {
            kind,
            to: MemberId(to),
            term: Term(term),
            index: LogIndex(index),
            ..Message::default()
        }
    }

    #[test]
    fn superseded_acks_are_dropped() {
        let ack = |to, term, index| message(T::MsgAppResp, to, term, index);
        let reject = Message { reject: true, ..ack(2, 5, 9) };
        let beat = message(T::MsgHeartbeatResp, 2, 5, 0);
        let batch = vec![
            ack(2, 5, 1),
            reject.clone(),
            ack(2, 4, 7),
            beat.clone(),
            ack(2, 5, 3),
            ack(3, 5, 1),
            ack(2, 5, 4),
        ];
        let expected = vec![reject, ack(2, 4, 7), beat, ack(3, 5, 1), ack(2, 5, 4)];
        assert_eq!(select(batch), expected);

        // A later acknowledgment with a lower index, as after a rejection, supersedes nothing.
        assert_eq!(select(vec![ack(2, 5, 4), ack(2, 5, 3)]).len(), 2);
    }

    #[test]
    fn local_and_conf_change_v2_messages_are_not_sent() {
        let v2 = Entry { kind: EntryKind::ConfChangeV2, ..Entry::default() };
        let unsupported = Message { entries: vec![v2], ..message(T::MsgApp, 2, 1, 1) };
        let batch =
            vec![message(T::MsgHup, 2, 0, 0), message(T::MsgStorageAppend, 2, 1, 0), unsupported];
        assert_eq!(select(batch), vec![]);
        assert_eq!(select(vec![message(T::MsgApp, 0, 1, 1)]), vec![]);

        for kind in [
            T::MsgApp,
            T::MsgProp,
            T::MsgTimeoutNow,
            T::MsgTransferLeader,
            T::MsgReadIndex,
            T::MsgSnap,
        ] {
            assert_eq!(select(vec![message(kind, 2, 1, 1)]).len(), 1, "{kind:?}");
        }
    }
}
