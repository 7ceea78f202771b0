//! Tracks the voters that are too damaged to report their [`Floor`](crate::Floor).
//!
//! Such a voter may have acknowledged any entry. If a second voter starts without its data, the two
//! may have had the only copies, so the empty voter must not help to elect a leader.

use super::wait::VOTE_REQUEST_ELECTIONS;
use crate::status::{MemberStatus, PeerStatus};
use crate::{LogEnd, Member};
use api::raft::{Entry, EntryKind, Message};
use api::{LogIndex, MemberId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// Number of election timeouts for which peers can learn of an operator's `resume`. It allows for
/// slow status fetches, but keeps the decision from reaching a later incident.
const SHARE_ELECTIONS: u64 = 10;

/// What lets a member forget its damaged voters. The voters themselves are in its provenance.
#[derive(Debug, Default)]
pub(super) struct DamageState {
    /// The term and the commit index of the last append since this member has had a leader.
    last_append: Option<(Term, LogIndex)>,
    /// Whether an operator has given up their entries, here or at a peer. This lasts until the
    /// member is up to date with a leader.
    is_accepted: bool,
    /// The time until which this member tells its peers that an operator has done so here.
    shared_until_ms: u64,
}

impl DamageState {
    /// Notes how far the leader that has sent `append` has committed.
    pub fn on_append(&mut self, append: &Message) {
        self.last_append = self.last_append.max(Some((append.term, append.commit)));
    }

    /// Returns whether this member's status must report an operator's decision.
    pub fn is_just_accepted(&self, now_ms: u64) -> bool {
        now_ms < self.shared_until_ms
    }
}

impl<T> Member<T> {
    /// Returns a recorded damaged peer that is still a voter.
    pub(super) fn damaged_voter(&self) -> Option<MemberId> {
        let voters = &self.applied.conf_state().voters;
        self.provenance().damaged_voters.iter().copied().find(|id| voters.contains(id))
    }

    /// Returns whether every quorum includes a voter that runs with its data.
    pub(super) fn has_witness_of_each_commit(&self) -> bool {
        let is_witness = |id: &&MemberId| {
            if **id == self.member_id {
                return !self.is_empty();
            }
            self.wait_state.has_data(**id) && !self.provenance().damaged_voters.contains(id)
        };

        let voters = &self.applied.conf_state().voters;
        let others = voters.len() - voters.iter().filter(is_witness).count();

        // After a membership change, other quorums may have committed entries.
        let is_change = |entry: &Entry| entry.kind != EntryKind::Normal;
        others <= voters.len() / 2
            && !self.raft.entries_after(self.applied.index()).iter().any(is_change)
    }

    /// Returns a damaged voter because of which this member withholds or ignores a needed vote.
    pub(super) fn blocking_damaged_voter(&self) -> Option<MemberId> {
        let peer = self.damaged_voter()?;

        // A Go etcd voter needs some time to show that it has data.
        let grace_ms = VOTE_REQUEST_ELECTIONS * self.config.election_timeout_ms();
        let is_stuck = self.applied.conf_state().voters.contains(&self.member_id)
            && self.leadership.leaderless_ms(self.now_ms) >= grace_ms
            && self.is_quorum_running();

        let is_concerned = self.is_empty() || is_stuck;
        (is_concerned && !self.has_witness_of_each_commit()).then_some(peer)
    }

    /// Records the damaged voters, unless this member is up to date with a leader or an operator
    /// has given them up. `peers` are those `responses` that have this member's history.
    pub(crate) fn review_damaged_voters(
        &mut self,
        responses: &BTreeMap<MemberId, PeerStatus>,
        peers: &[&MemberStatus],
    ) {
        if self.raft.leader() == MemberId::NONE {
            self.wait_state.damage.last_append = None;
        }

        let is_at_risk = !self.is_up_to_date();
        let is_accepted = self.wait_state.damage.is_accepted
            || peers.iter().any(|peer| peer.has_just_accepted_damage);
        self.wait_state.damage.is_accepted = is_at_risk && is_accepted;

        let mut damaged_voters = BTreeSet::new();
        if is_at_risk && !is_accepted {
            let voters = self.applied.conf_state().voters.iter();
            damaged_voters.extend(voters.filter(|id| self.is_damaged(**id, responses, peers)));
        }

        if damaged_voters != self.provenance().damaged_voters {
            self.provenance_state.provenance.damaged_voters = damaged_voters;
            self.provenance_state.save(&mut self.out.wal_tasks);
        }
    }

    /// Returns whether the voter `id` counts as damaged after a fetch of statuses.
    fn is_damaged(
        &self,
        id: MemberId,
        responses: &BTreeMap<MemberId, PeerStatus>,
        peers: &[&MemberStatus],
    ) -> bool {
        // A peer that has applied more entries may know that the voter has been removed.
        let mut newer = peers.iter().filter(|peer| peer.applied.index > self.applied.index());
        if newer.any(|peer| !peer.voters.contains(&id)) {
            return false;
        }

        let was_damaged = self.provenance().damaged_voters.contains(&id);
        let Some(voter) = peers.iter().find(|peer| peer.id() == id) else {
            return was_damaged || matches!(responses.get(&id), Some(PeerStatus::Repairing { .. }));
        };

        // Its floor takes over from this wait, but only if it still knows that it is a voter.
        // Without a floor, it must have returned with data.
        let floor = voter.provenance.floor.position();
        if floor.term > Term(1) {
            !voter.voters.contains(&id) && floor > self.raft.last_position()
        } else {
            was_damaged && LogEnd::of(voter.last, voter.lineage()) == LogEnd::Empty
        }
    }

    /// Returns whether this member leads, or has all that its leader is known to have committed.
    /// Heartbeats do not show that, because a follower gets them while it awaits a snapshot too.
    fn is_up_to_date(&self) -> bool {
        let state = self.raft.basic_status().hard_state;
        let is_reached = |(term, commit)| term == state.term && commit <= state.commit;

        self.leader_term.is_some() || self.wait_state.damage.last_append.is_some_and(is_reached)
    }

    /// Forgets the damaged voters for `etcdctl cluster resume`. Returns whether there were any.
    pub(super) fn give_up_damaged_voters(&mut self) -> bool {
        let has_any = self.damaged_voter().is_some();
        if has_any {
            let share_ms = SHARE_ELECTIONS * self.config.election_timeout_ms();
            self.wait_state.damage.is_accepted = true;
            self.wait_state.damage.shared_until_ms = self.now_ms + share_ms;
        }

        self.provenance_state.provenance.damaged_voters.clear();
        has_any
    }
}
