//! Sends database snapshots to lagging followers.
//!
//! The leader turns raft's `MsgSnap` into a *merged* snapshot (etcd `snapshot_merge.go`): a copy of
//! the backend right after a flush, plus a raft snapshot with its index, term and membership. The
//! follower then needs all subsequent entries, so the raft log is [retained](super::log_retention)
//! until it has caught up.

use crate::{Member, Output};
use api::raft::{Message, Snapshot};
use api::{LogIndex, MemberId, Term};
use std::collections::BTreeMap;

/// How long to retain the raft log after sending a database snapshot, if the follower is
/// unresponsive or this member is no longer its leader. Otherwise the log is retained until the
/// follower catches up. Go etcd always uses this fixed delay (`releaseDelayAfterSnapshot`).
pub const RELEASE_DELAY_MS: u64 = 30_000;

/// Tracks the database snapshots that are being sent to peers.
#[derive(Debug, Default)]
pub struct OutgoingSnapshots {
    /// Raft's `MsgSnap` for each peer that needs a database snapshot, by peer ID. When the next
    /// backend flush starts, the raft snapshot in the message is replaced with one that matches the
    /// flushed state.
    requested: BTreeMap<MemberId, Message>,
    /// Snapshot messages to send when the running flush finishes.
    flushing: Vec<Message>,
    /// Sent snapshots by peer ID, tracked until the peer has caught up.
    sent: BTreeMap<MemberId, SentSnapshot>,
}

/// A database snapshot sent to a peer that has not caught up yet.
#[derive(Debug)]
struct SentSnapshot {
    index: LogIndex,
    /// The last entry that the peer has acknowledged, or 0 until it has reached `index`.
    acknowledged: LogIndex,
    /// Time until which the raft log is retained for the peer; `None` during the transfer.
    until_ms: Option<u64>,
}

impl OutgoingSnapshots {
    pub fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Assigns the requested snapshots to the flush that is starting. `envelope` is the raft
    /// snapshot that describes the flushed state.
    pub fn on_flush_started(&mut self, envelope: &Snapshot) {
        assert!(self.flushing.is_empty(), "the previous flush has sent or requeued its snapshots");

        let requested = std::mem::take(&mut self.requested);
        for message in requested.into_values() {
            self.flushing.push(Message { snapshot: Some(envelope.clone()), ..message });
        }
    }

    /// Requeues the snapshot requests of a flush that failed.
    pub fn on_flush_aborted(&mut self) {
        let frozen = std::mem::take(&mut self.flushing);
        for message in frozen {
            self.requested.entry(message.to).or_insert(message);
        }
    }

    /// Returns the index after which the raft log must be retained, so that followers can continue
    /// after their snapshots. This starts as soon as raft requests a snapshot.
    pub fn retained_after(&self) -> Option<LogIndex> {
        let unsent = self.requested.values().chain(&self.flushing);
        let unsent = unsent.filter_map(|message| Some(message.snapshot.as_ref()?.metadata.index));

        let sent = self.sent.values().map(|sent| sent.index.max(sent.acknowledged));
        unsent.chain(sent).min()
    }

    /// Drops the snapshot requests that were not made in the current leader term.
    pub fn drop_stale_requests(&mut self, leader_term: Option<Term>) {
        self.requested.retain(|_, message| Some(message.term) == leader_term);
    }

    /// Drops the snapshots for removed members, because the transport never reports the outcome of
    /// those transfers.
    fn retain(&mut self, is_member: impl Fn(MemberId) -> bool) {
        self.requested.retain(|peer, _| is_member(*peer));
        self.flushing.retain(|message| is_member(message.to));
        self.sent.retain(|peer, _| is_member(*peer));
    }
}

impl<T> Member<T> {
    /// Queues raft's request to send a snapshot to a peer, unless the peer would reject it. Raft
    /// then asks again after the next heartbeat.
    pub(crate) fn queue_snapshot(&mut self, message: Message) {
        if self.comparison.disputing.contains(&message.to) {
            return self.raft.report_snapshot(message.to, false);
        }
        self.outgoing_snapshots.requested.insert(message.to, message);
    }

    /// Sends database snapshots to the peers that waited for the flush that just finished.
    pub(crate) fn send_snapshots(&mut self) {
        for mut message in std::mem::take(&mut self.outgoing_snapshots.flushing) {
            // Go etcd ignores the context of a `MsgSnap`.
            message.context = crate::format::encode_snapshot_source(self.provenance()).into();
            self.provenance_state.stamp(&mut message);

            let index =
                message.snapshot.as_ref().map_or(LogIndex(0), |snapshot| snapshot.metadata.index);
            let flushed = self.applied.db_snapshot_point().position;
            assert_eq!(index.0, flushed, "a raft snapshot must describe the flushed database");

            if let Some(audit) = &mut self.audit {
                audit.on_database_sent(message.to);
            }

            let sent = SentSnapshot { index, acknowledged: LogIndex(0), until_ms: None };
            self.outgoing_snapshots.sent.insert(message.to, sent);
            self.out.push(Output::SendSnapshot { message, applied: self.applied.clone() });
        }
    }

    pub(crate) fn snapshot_sent(&mut self, peer: MemberId, arrived: bool) {
        let until_ms = self.now_ms + self.config.release_delay_ms;
        match self.outgoing_snapshots.sent.get_mut(&peer) {
            Some(sent) if arrived => sent.until_ms = Some(until_ms),
            _ => {
                self.outgoing_snapshots.sent.remove(&peer);
            }
        }
    }

    /// Stops tracking snapshots for members that have been removed.
    pub(crate) fn drop_snapshots_for_removed(&mut self) {
        self.outgoing_snapshots.retain(|peer| !self.applied.is_removed(peer));
    }

    /// Stops tracking snapshots whose followers have caught up. A follower that is active but still
    /// behind gets more time, because installing a snapshot reads all its keys.
    pub(crate) fn prune_sent_snapshots(&mut self) {
        if self.outgoing_snapshots.sent.is_empty() {
            return;
        }

        let now_ms = self.now_ms;
        let retain_until_ms = now_ms + self.config.release_delay_ms;
        let last = self.raft.last_index();
        let first_resident = self.raft.storage().first_resident_index();
        let mut needs_entry = false;

        // Only the leader knows the followers' progress.
        if self.leader_term.is_some() {
            for (peer, progress) in self.raft.progress() {
                let Some(sent) = self.outgoing_snapshots.sent.get_mut(&peer) else { continue };
                if progress.match_index >= sent.index {
                    sent.acknowledged = progress.match_index;
                }

                // A follower has caught up only when it is also within `catchup_entries` of the end
                // of the log. Passing the snapshot index is not enough, because a follower that is
                // still installing stops appending entries at its memory limit.
                let is_caught_up = progress.match_index >= sent.index
                    && progress.match_index + 1 >= first_resident
                    && progress.match_index.saturating_add(self.config.catchup_entries) >= last;
                if is_caught_up {
                    sent.until_ms = Some(now_ms);
                    needs_entry |= sent.index == last && self.health.runs_go_etcd(peer);
                } else if progress.recent_active && sent.until_ms.is_some() {
                    sent.until_ms = Some(retain_until_ms);
                }
            }
        }

        self.outgoing_snapshots
            .sent
            .retain(|_, sent| sent.until_ms.is_none_or(|until_ms| until_ms > now_ms));

        // Go etcd counts the installed entries as unapplied until it applies one more. Meanwhile it
        // rejects all proposals, including the one without which it serves no client.
        if needs_entry {
            self.publish_attributes();
        }
    }
}
