//! The waits during which a running member withholds its vote, and what ends them.

use crate::context::{Context, context};
use crate::status::MemberStatus;
use crate::{Action, LogEnd, Member};
use api::raft::{Message, MessageType};
use api::{Lineage, LogPosition, MemberId};
use std::collections::BTreeMap;

/// Number of election timeouts for which a vote request shows where its sender's log ends. A voter
/// without a leader sends one at least every second timeout.
const VOTE_REQUEST_ELECTIONS: u64 = 3;

/// The reason why a member does not help to elect a leader. Its text includes the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// No running voter's log reaches this member's [`Floor`](crate::Floor).
    Entries,
}

impl std::fmt::Display for Wait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Wait::Entries => f.write_str(
                "this member lacks entries that may have been acknowledged, and votes only for \
                 members that have them; start those members. If they are lost, run etcdctl \
                 cluster recover",
            ),
        }
    }
}

/// What a member knows about the logs of its peers.
#[derive(Debug, Default)]
pub struct WaitState {
    /// The logs of the members that answered at the last review of the floor.
    logs: BTreeMap<MemberId, LogEnd>,
    /// The log of each Go etcd peer that has recently asked for a vote, and when that expires. Such
    /// a peer has no status.
    candidates: BTreeMap<MemberId, (LogEnd, u64)>,
    /// The wait that was last logged.
    logged: Option<Wait>,
}

impl WaitState {
    /// Notes the end of the sender's log, if `message` is a vote request without a lineage.
    pub(crate) fn on_message(&mut self, cx: Context, message: &Message) {
        let is_vote_request =
            matches!(message.kind, MessageType::MsgVote | MessageType::MsgPreVote);
        if !is_vote_request || message.lineage != Lineage::UNKNOWN {
            return;
        }

        if cx.applied.conf_state().voters.contains(&message.from) {
            let last = LogPosition { term: message.log_term, index: message.index };
            let until_ms = cx.now_ms + VOTE_REQUEST_ELECTIONS * cx.config.election_timeout_ms();
            self.candidates.insert(message.from, (LogEnd::of(last, Lineage::UNKNOWN), until_ms));
        }
    }

    /// Collects the logs of this member, of `peers` and of recent candidates.
    fn collect_logs(&mut self, cx: Context, peers: &[&MemberStatus]) {
        self.candidates.retain(|_, (_, until_ms)| *until_ms > cx.now_ms);
        self.logs = self.candidates.iter().map(|(id, (log, _))| (*id, *log)).collect();

        for peer in peers {
            self.candidates.remove(&peer.id());
            self.logs.insert(peer.id(), LogEnd::of(peer.last, peer.lineage()));
        }
        self.logs.insert(cx.member_id, LogEnd::At(cx.raft.last_position()));
    }

    /// Returns the best log among those `members` that have answered.
    fn best_log(&self, members: &[MemberId]) -> LogPosition {
        let end_of = |id| match self.logs.get(id)? {
            LogEnd::At(position) => Some(*position),
            LogEnd::Empty => None,
        };
        members.iter().filter_map(end_of).max().unwrap_or_default()
    }
}

impl<T> Member<T> {
    /// Returns why this member does not help to elect a leader, if the cluster needs one.
    pub fn wait(&self) -> Option<Wait> {
        let lacks_entries = || self.best_voter_log() < self.provenance().floor.position();
        (self.is_leaderless() && lacks_entries()).then_some(Wait::Entries)
    }

    fn best_voter_log(&self) -> LogPosition {
        let voters = &self.applied.conf_state().voters;
        self.wait_state.best_log(voters).max(self.raft.last_position())
    }

    /// Logs a wait when it begins.
    pub(crate) fn tick_wait(&mut self) {
        let wait = self.wait();
        if wait == self.wait_state.logged {
            return;
        }

        self.wait_state.logged = wait;
        if let Some(wait) = wait {
            tracing::warn!(log_ends_at = %self.raft.last_position(), "{wait}");
        }
    }

    /// Lowers the floor if `peers`, which have this member's history, show that no log reaches it.
    pub(crate) fn review_floor(&mut self, own: &MemberStatus, peers: &[&MemberStatus]) {
        self.wait_state.collect_logs(context!(self), peers);

        // This member may have lost membership changes too.
        let members = peers.iter().copied().chain([own]);
        let newest = members.max_by_key(|member| member.applied).unwrap_or(own);

        let floor = &mut self.provenance_state.provenance.floor;
        if floor.review(&newest.voters, &self.wait_state.logs) {
            self.report_loss("every voter has answered, and none has them");
        }
        self.update_vote_floor();
    }

    /// Lowers the floor to this member's log, in which a proposal of this process has just been
    /// committed. The log therefore has every entry that the cluster has kept.
    pub(crate) fn on_caught_up(&mut self) {
        let last = self.raft.last_position();
        let floor = &mut self.provenance_state.provenance.floor;

        if floor.lost() > last && floor.lower_to(last) {
            self.report_loss("the other members have gone on without them");
            self.update_vote_floor();
        }
    }

    /// Saves and reports a floor that has been lowered for `reason`.
    fn report_loss(&mut self, reason: &str) {
        tracing::error!(
            best_log = %self.provenance().floor.position(),
            reason,
            "no longer waiting for entries that this member may once have had; any writes after \
             the best log are lost"
        );
        self.record_action(Action::AcceptLoss);
        self.provenance_state.save(&mut self.out.wal_tasks);
    }

    /// Tells raft which logs this member may vote for.
    pub(crate) fn update_vote_floor(&mut self) {
        self.raft.set_vote_floor(self.provenance().floor.position());
    }
}
