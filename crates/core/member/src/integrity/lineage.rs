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
use crate::{Difference, Fatal, Layout, Member, Provenance, Relation, WalTask, repair};
use api::raft::{Entry, Message, MessageType};
use api::{Identity, Lineage, LogIndex, LogPosition, MemberId, Term};
use disk::SharedDisk;
use std::collections::BTreeMap;
use store::Store;
use wal::{Replay, WalSnapshot};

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
        let is_from_leader = matches!(
            message.kind,
            MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap
        );
        let is_empty = lineage == Lineage::UNKNOWN && cx.raft.last_index() == LogIndex(0);
        if is_empty && is_from_leader && message.lineage != Lineage::UNKNOWN {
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

/// Returns the provenance that a member starts with, and whether it differs from the stored one.
///
/// Go etcd or a restore may have changed the other files since the provenance was written, so it is
/// trusted only as far as it fits them.
pub(crate) fn load(
    disk: &SharedDisk,
    layout: &Layout,
    identity: Identity,
    (snapshot, replay): (&WalSnapshot, &Replay),
    store: &Store,
) -> Result<(Provenance, bool), Fatal> {
    let stored = Provenance::load(disk, layout)?.filter(|stored| stored.identity == identity);

    // Both Go's etcdutl and ours leave a raft snapshot in term 1, and no entry after it.
    let is_newly_restored = snapshot.term == Term(1) && replay.entries.is_empty();
    let mut provenance = if is_newly_restored {
        after_restore(stored.as_ref(), identity, store.origin())
    } else if let Some(stored) = &stored {
        stored.clone()
    } else {
        provenance_from_kept_files(disk, layout, identity, store.consistent_index())?
    };

    // An operator may have copied a peer's database here, or Go etcd may have received one.
    let index = store.consistent_index();
    let is_known_index = index == LogIndex(0) || index == provenance.evidence.copied_at;
    let mut may_be_copy =
        store.has_foreign_writer(identity.member_id) && !is_newly_restored && !is_known_index;
    if failpoint::mutant!("copiedFileCountsAsWitness") {
        may_be_copy = false;
    }
    if may_be_copy {
        provenance.evidence.mark_as_copy(index);
    }

    // The request that completes the lineage can no longer be replayed.
    if !provenance.history.lineage.is_complete() && snapshot.term > Term(1) {
        provenance.history.lineage = Lineage::UNKNOWN;
    }
    provenance.history.truncate(replay.last_position(snapshot).index);

    let has_changed = stored.as_ref() != Some(&provenance);
    Ok((provenance, has_changed))
}

/// Returns the provenance of a member that has none stored. Only its vote floor can be recovered,
/// from the files that its latest repair has kept.
///
/// # Errors
/// The disk failed.
pub fn provenance_from_kept_files(
    disk: &SharedDisk,
    layout: &Layout,
    identity: Identity,
    consistent_index: LogIndex,
) -> Result<Provenance, Fatal> {
    let mut provenance = Provenance::unknown(identity, consistent_index);

    let latest = repair::kept_files(disk, layout)?.pop();
    if let Some((member, floor)) = latest.and_then(|kept| kept.vote_floor)
        && member == identity
    {
        provenance.floor.raise(floor);
    }
    Ok(provenance)
}

/// Returns the provenance of a member whose files look newly restored, with a backend of the
/// lineage `origin`. It is the `stored` one if that still fits.
fn after_restore(stored: Option<&Provenance>, identity: Identity, origin: Lineage) -> Provenance {
    if let Some(stored) = stored {
        // A restored member looks the same after a repair of its WAL has lost all later entries.
        let has_lost_entries =
            stored.floor.lost().term > Term(1) && !origin.conflicts_with(stored.history.lineage);
        if origin == stored.history.lineage || has_lost_entries {
            return stored.clone();
        }
    }

    Provenance::new(identity, origin)
}

impl<T> Member<T> {
    /// Returns what this member knows about the origin of its data.
    pub fn provenance(&self) -> &Provenance {
        &self.provenance_state.provenance
    }
}
