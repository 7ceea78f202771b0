//! Keeps a member apart from peers that have its IDs but another history, and keeps its
//! [`Provenance`] up to date.
//!
//! Raft assumes that two entries with the same term and index are the same entry. That fails
//! between a restored and a bootstrapped member, or after disks were rolled back. Each raft message
//! therefore carries the sender's lineage, and each append also a hash of the term that it builds
//! on. Messages from a *foreign* peer are dropped, so it can neither replicate to this member nor
//! get its vote. Go etcd's messages carry neither value, and are checked only against the log.

use crate::context::Context;
use crate::text::hex;
use crate::{Difference, Member, Provenance, Relation, WalTask};
use api::raft::{Entry, Message, MessageType};
use api::{Lineage, LogIndex, LogPosition, MemberId};
use std::collections::BTreeMap;

/// How long a peer counts as foreign after the last evidence, in milliseconds. It spans two status
/// exchanges.
const FOREIGN_MS: u64 = 5000;
/// Maximum number of foreign peers that are tracked, because a sender can use any ID.
const FOREIGN_PEERS_MAX: usize = 64;

/// The member's provenance, and the peers that are known to have another history.
#[derive(Debug)]
pub struct ProvenanceState {
    pub(crate) provenance: Provenance,
    /// Whether `provenance` has new term starts. They wait for the next tick, so that saving them
    /// does not delay the first write after an election.
    is_unsaved: bool,
    /// Each foreign peer, with the time until which it counts as one.
    foreign: BTreeMap<MemberId, (Difference, u64)>,
}

impl ProvenanceState {
    pub fn new(provenance: Provenance) -> ProvenanceState {
        ProvenanceState { provenance, is_unsaved: false, foreign: BTreeMap::new() }
    }

    /// Returns the number of peers that have recently shown another history.
    pub fn foreign_peers(&self) -> usize {
        self.foreign.len()
    }

    /// Adds the lineage and the term hash to an outgoing message.
    pub fn stamp(&self, message: &mut Message) {
        message.lineage = self.provenance.history.lineage;
        if message.kind == MessageType::MsgApp {
            message.log_term_hash = self.provenance.history.term_hash(message.log_term);
        }
    }

    /// Makes the provenance durable before any later WAL task.
    pub(crate) fn save(&mut self, wal_tasks: &mut Vec<WalTask>) {
        self.is_unsaved = false;
        wal_tasks.push(WalTask::Provenance(Box::new(self.provenance.clone())));
    }

    /// Saves new term starts. A restart can derive them again only until a raft snapshot or a
    /// repair of the WAL drops their entries.
    pub(crate) fn save_term_starts(&mut self, wal_tasks: &mut Vec<WalTask>) {
        if self.is_unsaved {
            self.save(wal_tasks);
        }
    }

    /// Updates the provenance from committed `entries` that are about to be applied.
    pub(crate) fn record_committed(
        &mut self,
        cx: Context,
        entries: &[Entry],
        wal_tasks: &mut Vec<WalTask>,
    ) {
        let Some(first) = entries.first() else { return };
        let previous_term = cx.raft.term(first.index - 1).unwrap_or(first.term);

        let provenance = &mut self.provenance;
        let lineage_before = provenance.history.lineage;
        let has_changed = provenance.history.record_committed(previous_term, entries);
        self.is_unsaved |= has_changed;

        if provenance.history.lineage != lineage_before {
            self.save(wal_tasks);
        }
    }

    /// Updates the provenance from the applied member list.
    pub(crate) fn record_members(&mut self, cx: Context, wal_tasks: &mut Vec<WalTask>) {
        let members = cx.applied.members().into_iter();
        let members: BTreeMap<_, _> = members.map(|m| (MemberId(m.id), m.peer_ur_ls)).collect();

        if members != self.provenance.members {
            self.provenance.set_members(members);
            self.save(wal_tasks);
        }
    }

    /// Gives a member whose lineage is unknown the `lineage` of its cluster.
    pub(crate) fn adopt_lineage(&mut self, lineage: Lineage, wal_tasks: &mut Vec<WalTask>) {
        tracing::info!(%lineage, "learned the lineage of the cluster");
        self.provenance.history.lineage = lineage;
        self.save(wal_tasks);
    }

    /// Returns whether `message` may belong to this member's history. If not, it must be dropped.
    pub(crate) fn admit_history(
        &mut self,
        cx: Context,
        message: &Message,
        wal_tasks: &mut Vec<WalTask>,
    ) -> bool {
        let lineage = self.provenance.history.lineage;
        if let Relation::Different(difference) =
            self.provenance.history.compare_lineage(message.lineage)
        {
            self.note_foreign(cx, message.from, difference);
            return false;
        }

        // Only appends reveal a fork, but the peer's heartbeats and votes are just as wrong.
        let mut is_fork = self.reveals_fork(cx, message);
        if failpoint::mutant!("forkIgnored") {
            is_fork = false;
        }
        if is_fork {
            self.note_foreign(cx, message.from, Difference::Fork);
        }
        if let Some((Difference::Fork, _)) = self.foreign.get(&message.from) {
            return false;
        }

        // A member with an empty log has no history yet, so it takes its leader's lineage.
        let is_empty = lineage == Lineage::UNKNOWN && cx.raft.last_index() == LogIndex(0);
        if is_empty && is_from_leader(message) && message.lineage != Lineage::UNKNOWN {
            self.adopt_lineage(message.lineage, wal_tasks);
        }

        true
    }

    /// Returns whether `message` is an append that contradicts what this member has committed.
    fn reveals_fork(&self, cx: Context, message: &Message) -> bool {
        if message.kind != MessageType::MsgApp {
            return false;
        }
        if self.provenance.history.contradicts_term_hash(message.log_term, message.log_term_hash) {
            return true;
        }

        // A leader has all entries that were committed before or in its term.
        let state = cx.raft.basic_status().hard_state;
        if message.index > state.commit || message.term < state.term {
            return false;
        }

        let previous = LogPosition { term: message.log_term, index: message.index };
        let positions = [previous].into_iter().chain(message.entries.iter().map(Entry::position));
        positions
            .take_while(|position| position.index <= state.commit)
            .any(|position| cx.raft.term(position.index).is_some_and(|own| own != position.term))
    }

    /// Records that `peer` has another history, and logs it unless that is already known.
    pub(crate) fn note_foreign(&mut self, cx: Context, peer: MemberId, difference: Difference) {
        let foreign = &mut self.foreign;
        if foreign.len() >= FOREIGN_PEERS_MAX && !foreign.contains_key(&peer) {
            return;
        }

        let previous = foreign.insert(peer, (difference, cx.now_ms + FOREIGN_MS));
        if previous.is_some() {
            return;
        }

        let cause = match difference {
            Difference::Lineage(lineage) => format!(
                "its lineage is {lineage}, so it was bootstrapped, restored or recovered separately"
            ),
            Difference::Fork => "it has committed other entries, so one side has restarted from \
                                 old copies of its disks"
                .into(),
        };
        tracing::error!(
            local_member_id = hex(cx.member_id),
            local_lineage = %self.provenance.history.lineage,
            remote_peer_id = hex(peer),
            cause,
            "ignoring a peer that has a different history; both keep their data. Decide which \
             history to keep, and replace the members that have the other one"
        );
    }

    /// Forgets the foreign peers for which there has been no evidence for [`FOREIGN_MS`].
    pub(crate) fn expire_foreign_peers(&mut self, now_ms: u64) {
        self.foreign.retain(|_, (_, until_ms)| *until_ms > now_ms);
    }
}

/// Returns whether only a leader sends such a `message`.
pub(crate) fn is_from_leader(message: &Message) -> bool {
    matches!(message.kind, MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap)
}

impl<T> Member<T> {
    /// Returns what this member knows about the origin of its data.
    pub fn provenance(&self) -> &Provenance {
        &self.provenance_state.provenance
    }
}
