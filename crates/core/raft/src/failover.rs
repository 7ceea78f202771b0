//! An early election after the leader's connections have closed
//! (`docs/internals/elections.md`).
//!
//! A disconnected follower forgets the leader and starts an ordinary pre-vote. Voters that still
//! hear the leader ignore that, so a wrong report changes no term unless a quorum has one.
//!
//! All followers notice at about the same time, so they would split the vote. They therefore agree
//! on an order, and each grants its pre-vote only to the best candidate that it has seen, which may
//! be itself. That candidate may be unable to win, so the rule ends after half an election timeout.
//! The election timer runs meanwhile, and starts the usual election at the usual time.
//!
//! Links that have just failed may fail again, so a candidate repeats its requests at each tick, in
//! both the pre-vote and the vote. A leader that a failed candidate deposes campaigns likewise.
//!
//! Two cases still cost an election timeout. With five or more voters, two candidates with a slow
//! link between them can both win the pre-vote, and split the vote. And a follower recognizes an
//! oxetcd leader by its heartbeats, so it waits for one that dies before the first of them.

use crate::config::Role;
use crate::election::Campaign;
use crate::logging::emit;
use crate::quorum::VoteResult;
use crate::state::Raft;
use api::raft::{Message, MessageType};
use api::{LogPosition, MemberId};

/// A candidate's place in the order. The greater log is better, and the greater ID breaks a tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    last: LogPosition,
    id: MemberId,
}

/// The state of an early election. A message from the leader, another node's new term or the
/// election timeout clears it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    pub lost_leader: MemberId,
    /// Ticks for which candidates are still ordered, and repeat their requests.
    ticks_left: usize,
    /// The best candidate so far.
    best: Option<Rank>,
}

impl Failover {
    pub fn new(lost_leader: MemberId, election_tick: usize) -> Failover {
        Failover { lost_leader, ticks_left: election_tick / 2, best: None }
    }
}

impl Raft {
    /// See [`crate::RawNode::report_disconnected`].
    pub fn handle_disconnected(&mut self, peer: MemberId) {
        // Losing a quorum at once points to the network, such as a relay that restarts. The leader
        // is then as likely to come back as the voters that an election needs.
        self.just_disconnected[0].push(peer);
        let lost = self.just_disconnected.concat();
        let is_left = |id: MemberId| Some(!lost.contains(&id));
        if self.tracker.config.voters.vote_result(is_left) != VoteResult::Won {
            return self.abandon_failover();
        }

        let mut is_leader = peer == self.leader;
        if failpoint::mutant!("failoverOnAnyDisconnect") {
            is_leader = true;
        }
        let is_voter = self.tracker.config.voters.contains(self.id);
        if self.role != Role::Follower || !is_leader || !is_voter {
            return;
        }

        // Without both settings, a single follower could depose a leader that the others hear.
        let mut is_leader_protected = self.config.pre_vote && self.config.check_quorum;
        if failpoint::mutant!("failoverWithoutPreVote") {
            is_leader_protected = true;
        }
        if !is_leader_protected {
            return;
        }

        emit!(self.logs, Info, "{:x} lost all connections to leader {peer:x}", self.id);
        self.forget_leader();

        // With lease-based reads, a follower must not forget its leader.
        if self.leader != MemberId::NONE {
            return;
        }

        self.start_failover(peer);
    }

    /// Starts an early election. Until the term changes, clients are told that `lost_leader` leads.
    pub fn start_failover(&mut self, lost_leader: MemberId) {
        self.failover = Some(Failover::new(lost_leader, self.config.election_tick));
        self.campaign_early();
    }

    /// Withdraws from an early election that has not raised the term yet.
    fn abandon_failover(&mut self) {
        if let Some(failover) = &mut self.failover
            && self.role != Role::Candidate
        {
            failover.ticks_left = 0;
            self.role = Role::Follower;
        }
    }

    /// Repeats the requests of an early election, unless its time is up.
    pub fn tick_failover(&mut self) {
        let Some(failover) = &mut self.failover else { return };

        failover.ticks_left = failover.ticks_left.saturating_sub(1);
        if failover.ticks_left > 0 {
            self.campaign_early();
        }
    }

    /// Starts or repeats this node's campaign, unless it has seen a better candidate.
    fn campaign_early(&mut self) {
        if self.role == Role::Candidate {
            for voter in self.tracker.config.voters.ids() {
                if voter != self.id && !self.tracker.has_voted(voter) {
                    self.request_vote(Campaign::Vote, voter);
                }
            }
            return;
        }
        if self.role == Role::PreCandidate {
            // A voter that granted an earlier request may hear the leader again by now.
            self.tracker.reset_votes();
            return self.request_votes(Campaign::PreVote);
        }

        let last = LogPosition { term: self.log.last_term(), index: self.log.last_index() };
        let own = Some(Rank { last, id: self.id });
        let is_best = self.failover.is_some_and(|failover| own > failover.best);
        if !is_best || !self.may_campaign || !self.promotable() {
            return;
        }

        if failpoint::mutant!("failoverForced") {
            return self.maybe_campaign(Campaign::Transfer);
        }
        self.hup();

        // An unapplied conf change prevents the campaign.
        if self.role == Role::PreCandidate
            && let Some(failover) = &mut self.failover
        {
            failover.best = own;
        }
    }

    /// Returns whether `m`, which has a higher term, deposes this leader without showing a
    /// successor. The leader should then start an early election.
    ///
    /// The sender may be a candidate whose voters have reconnected to the leader, and ignore it. No
    /// node would then campaign before its timeout. If there is a successor, the pre-vote fails.
    pub fn is_disrupted_by(&self, m: &Message) -> bool {
        let is_staying = self.role == Role::Leader && self.transferee == MemberId::NONE;
        let may_retry = self.config.pre_vote && self.config.check_quorum && self.may_campaign;

        m.kind == MessageType::MsgAppResp && is_staying && may_retry
    }

    /// Ranks the sender of a `MsgPreVote` among the candidates of an early election, and returns
    /// whether the request may be handled. This node withdraws in favor of a better candidate, and
    /// asks a worse one for its pre-vote.
    pub fn rank_pre_candidate(&mut self, request: &Message) -> bool {
        let Some(failover) = &mut self.failover else { return true };

        // The order only selects who raises the term. A candidate that has done so stays.
        let has_won_pre_vote = self.role == Role::Candidate;
        let mut is_ordered =
            failover.ticks_left > 0 && request.term > self.term && !has_won_pre_vote;
        if failpoint::mutant!("failoverUnordered") {
            is_ordered = false;
        }
        if !is_ordered {
            return true;
        }

        let last = LogPosition { term: request.log_term, index: request.index };
        let sender = Some(Rank { last, id: request.from });
        if sender < failover.best {
            // The sender has ignored this node's request if it still followed the leader then.
            if self.role == Role::PreCandidate && !self.tracker.has_voted(request.from) {
                self.request_vote(Campaign::PreVote, request.from);
            }
            return false;
        }

        // Withdraw without `become_follower`, which would restart the election timer.
        failover.best = sender;
        self.role = Role::Follower;
        true
    }
}
