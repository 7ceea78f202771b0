//! Leader election: campaigning, voting and counting votes.
//!
//! With PreVote, a node increments its term only after a quorum indicates that it would win. A
//! candidate's own vote, like any other, counts only once it is durable.

use crate::config::{Error, Role};
use crate::failover::Failover;
use crate::logging::emit;
use crate::quorum::VoteResult;
use crate::state::Raft;
use crate::step::CAMPAIGN_TRANSFER;
use api::raft::{Entry, EntryKind, Message, MessageType};
use api::{LogPosition, MemberId};
use bytes::Bytes;

/// Batch size, in bytes, for scanning the log for unapplied conf changes.
const SCAN_BYTES: u64 = 1 << 20;

/// The kind of election that a node starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Campaign {
    /// The PreVote phase, which checks whether the node could win.
    PreVote,
    Vote,
    /// An election requested by the leader to transfer leadership. Followers vote even if they have
    /// recently heard from the leader.
    Transfer,
}

impl Raft {
    /// Starts an election, with a PreVote phase if that is enabled.
    pub fn hup(&mut self) {
        let campaign = if self.config.pre_vote { Campaign::PreVote } else { Campaign::Vote };
        self.maybe_campaign(campaign);
    }

    /// Starts an election unless this node is the leader, is not a voter, has a raft snapshot
    /// waiting to be stored, or has committed but unapplied conf changes. With such changes it
    /// would count votes with an outdated configuration.
    pub fn maybe_campaign(&mut self, campaign: Campaign) {
        if self.role == Role::Leader {
            emit!(self.logs, Debug, "{:x} ignoring MsgHup because already leader", self.id);
            return;
        }
        if !self.promotable() {
            emit!(self.logs, Warn, "{:x} is unpromotable and can not campaign", self.id);
            return;
        }
        if self.has_unapplied_conf_change() {
            emit!(
                self.logs,
                Warn,
                "{:x} cannot campaign at term {} since there are still pending configuration \
                 changes to apply",
                self.id,
                self.term
            );
            return;
        }

        emit!(self.logs, Info, "{:x} is starting a new election at term {}", self.id, self.term);
        self.campaign(campaign);
    }

    fn has_unapplied_conf_change(&self) -> bool {
        let mut next = self.log.applied + 1;
        while next <= self.log.committed {
            let page =
                self.log.entries(next, self.log.committed + 1, SCAN_BYTES).unwrap_or_default();
            let Some(last) = page.last() else { return false };
            if page.iter().any(|e| e.kind != EntryKind::Normal) {
                return true;
            }

            next = last.index + 1;
        }

        false
    }

    fn campaign(&mut self, campaign: Campaign) {
        match campaign {
            Campaign::PreVote => self.become_pre_candidate(),
            Campaign::Vote | Campaign::Transfer => self.become_candidate(),
        }

        self.request_votes(campaign);
    }

    /// Asks each voter, including this node.
    pub fn request_votes(&mut self, campaign: Campaign) {
        for to in self.tracker.config.voters.ids() {
            self.request_vote(campaign, to);
        }
    }

    pub fn request_vote(&mut self, campaign: Campaign, to: MemberId) {
        use MessageType as T;
        let (kind, response_kind, term) = match campaign {
            Campaign::PreVote => (T::MsgPreVote, T::MsgPreVoteResp, self.term + 1),
            Campaign::Vote | Campaign::Transfer => (T::MsgVote, T::MsgVoteResp, self.term),
        };

        // This node's own vote is a response to itself, so that it counts only once durable.
        if to == self.id {
            return self.send(Message { kind: response_kind, to, term, ..Message::default() });
        }

        let index = self.log.last_index();
        let log_term = self.log.last_term();
        emit!(
            self.logs,
            Info,
            "{:x} [logterm: {log_term}, index: {index}] sent {} request to {to:x} at term {}",
            self.id,
            kind.as_str_name(),
            self.term
        );

        let context = if campaign == Campaign::Transfer { CAMPAIGN_TRANSFER } else { b"" };
        let context = Bytes::from_static(context);
        self.send(Message { kind, to, term, index, log_term, context, ..Message::default() });
    }

    /// Enters the pre-candidate role, leaving the term and vote unchanged.
    fn become_pre_candidate(&mut self) {
        assert!(self.role != Role::Leader, "a leader can't become a candidate");

        self.tracker.reset_votes();
        self.leader = MemberId::NONE;
        self.role = Role::PreCandidate;
        emit!(self.logs, Info, "{:x} became pre-candidate at term {}", self.id, self.term);
    }

    fn become_candidate(&mut self) {
        assert!(self.role != Role::Leader, "a leader can't become a candidate");

        let is_early = self.failover.is_some();
        self.reset(self.term + 1);
        self.vote = self.id;
        self.role = Role::Candidate;

        if is_early {
            self.failover = Some(Failover::new(MemberId::NONE, self.config.election_tick));
        }
        emit!(self.logs, Info, "{:x} became candidate at term {}", self.id, self.term);
    }

    fn become_leader(&mut self) {
        assert!(self.role == Role::Candidate, "only a candidate can become leader");
        assert!(self.log.unstable.snapshot().is_none(), "a candidate has no unstable snapshot");

        self.reset(self.term);
        self.leader = self.id;
        self.role = Role::Leader;

        if let Some(own) = self.tracker.progress.get_mut(&self.id) {
            own.become_replicate();
            own.recent_active = true;
        }

        // Conservatively assume that any existing entry may be an unapplied conf change.
        self.pending_conf_index = self.log.last_index();

        // Entries of older terms can be committed only together with an entry of this term.
        let is_appended = self.append(vec![Entry::default()]);
        assert!(is_appended, "empty entry was dropped");

        emit!(self.logs, Info, "{:x} became leader at term {}", self.id, self.term);
    }

    /// Handles a `MsgVote` or `MsgPreVote` whose term is at least the current term.
    ///
    /// Learners also vote, because the candidate may learn of their promotion before they do.
    pub fn handle_vote_request(&mut self, m: &Message) {
        let (is_pre_vote, response_kind) = match m.kind {
            MessageType::MsgPreVote => (true, MessageType::MsgPreVoteResp),
            _ => (false, MessageType::MsgVoteResp),
        };

        let is_repeated = self.vote == m.from;
        let is_undecided = self.vote == MemberId::NONE && self.leader == MemberId::NONE;
        let is_future_pre_vote = is_pre_vote && m.term > self.term;
        let mut can_vote = is_repeated || is_undecided || is_future_pre_vote;
        if failpoint::mutant!("voteTwice") {
            can_vote = true;
        }

        let reaches_floor = LogPosition { term: m.log_term, index: m.index } >= self.vote_floor;
        let granted = can_vote && reaches_floor && self.log.is_up_to_date(m.index, m.log_term);

        emit!(
            self.logs,
            Info,
            "{} {} {} {} {:x} [logterm: {}, index: {}] at term {}",
            self.describe_log_and_vote(),
            if granted { "cast" } else { "rejected" },
            m.kind.as_str_name(),
            if granted { "for" } else { "from" },
            m.from,
            m.log_term,
            m.index,
            self.term
        );

        // A granted vote carries the request's term, which for a pre-vote differs from the local
        // term. A rejection carries the local term.
        let term = if granted { m.term } else { self.term };
        self.send(Message {
            kind: response_kind,
            to: m.from,
            term,
            reject: !granted,
            ..Message::default()
        });

        // A candidate that repeats its request must not keep postponing this node's own election.
        if granted && !is_pre_vote && !is_repeated {
            self.election_elapsed = 0;
            self.vote = m.from;
        }
    }

    pub fn step_candidate(&mut self, m: Message) -> Result<(), Error> {
        use MessageType as T;
        let expected_kind =
            if self.role == Role::PreCandidate { T::MsgPreVoteResp } else { T::MsgVoteResp };

        match m.kind {
            T::MsgProp => {
                emit!(
                    self.logs,
                    Info,
                    "{:x} no leader at term {}; dropping proposal",
                    self.id,
                    self.term
                );
                return Err(Error::ProposalDropped);
            }
            // Only a leader sends these messages, so another node has already won this term.
            T::MsgApp | T::MsgHeartbeat | T::MsgSnap => {
                self.become_follower(m.term, m.from);
                return self.step_follower(m);
            }
            kind if kind == expected_kind => self.count_vote(&m),
            T::MsgTimeoutNow => emit!(
                self.logs,
                Debug,
                "{:x} [term {} state State{:?}] ignored MsgTimeoutNow from {:x}",
                self.id,
                self.term,
                self.role,
                m.from
            ),
            _ => {}
        }

        Ok(())
    }

    fn count_vote(&mut self, m: &Message) {
        let name = m.kind.as_str_name();
        emit!(
            self.logs,
            Info,
            "{:x} received {name}{} from {:x} at term {}",
            self.id,
            if m.reject { " rejection" } else { "" },
            m.from,
            self.term
        );

        self.tracker.record_vote(m.from, !m.reject);
        let (granted, rejected, result) = self.tracker.tally_votes();
        emit!(
            self.logs,
            Info,
            "{:x} has received {granted} {name} votes and {rejected} vote rejections",
            self.id
        );

        match result {
            VoteResult::Won if self.role == Role::PreCandidate => self.campaign(Campaign::Vote),
            // The other votes alone may form a quorum, but wait until this node's own term and vote
            // are durable. Otherwise it could crash and win the same term again with a different
            // log.
            VoteResult::Won if !self.tracker.has_voted(self.id) => {}
            VoteResult::Won => {
                self.become_leader();
                self.broadcast_append();
            }
            // After losing, become a follower at `self.term` and not `m.term`, because a pre-vote
            // response may carry the proposed future term.
            VoteResult::Lost => self.become_follower(self.term, MemberId::NONE),
            VoteResult::Pending => {}
        }
    }
}
