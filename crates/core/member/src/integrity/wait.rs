//! The waits during which a running member withholds its vote, and what ends them.
//!
//! | [`Wait`] | Ends when |
//! |---|---|
//! | `Entries` | a voter with the entries answers, or all voters have answered |
//! | `Forgotten` | the others elect a leader, which catches this member up |
//! | `Unchecked` | the same, or that peer's port responds |
//! | `Called` | the other leader is silent after a restart, or after only a few calls |
//! | `Recovered` | that peer belongs to this cluster again |
//!
//! `etcdctl cluster resume` ends each of them. The last two are a *fence*: the member also
//! ignores its peers and rejects clients, because two clusters would otherwise take writes.

use super::lineage::is_from_leader;
use crate::context::{Context, context};
use crate::status::{MemberStatus, PeerStatus};
use crate::{Action, LogEnd, Member, Provenance, Rights};
use api::raft::{Message, MessageType};
use api::{Identity, Lineage, LogIndex, LogPosition, MemberId, Term};
use std::collections::BTreeMap;

/// Number of election timeouts for which a vote request shows where its sender's log ends. A voter
/// without a leader sends one at least every second timeout.
const VOTE_REQUEST_ELECTIONS: u64 = 3;
/// Number of election timeouts for which a fenced member listens for the other leader after a
/// start. It allows for one election in that leader's cluster.
const LISTEN_ELECTIONS: u64 = 3;
/// A vote floor that no log reaches.
pub(crate) const UNREACHABLE_FLOOR: LogPosition =
    LogPosition { term: Term(u64::MAX), index: LogIndex::MAX };

/// The reason why a member does not help to elect a leader. Its text includes the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// No running voter's log reaches this member's [`Floor`](crate::Floor).
    Entries,
    /// See [`Rights::Forgotten`].
    Forgotten,
    /// The member is [`Rights::Unproven`], and cannot fetch this candidate's member list.
    Unchecked(MemberId),
    /// See [`Rights::Called`].
    Called(MemberId),
    /// See [`Rights::Recovered`].
    Recovered(MemberId),
}

impl Wait {
    /// Returns whether the member must not serve its data either.
    pub fn is_fence(self) -> bool {
        matches!(self, Wait::Called(_) | Wait::Recovered(_))
    }
}

impl std::fmt::Display for Wait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Wait::Entries => f.write_str(
                "this member lacks entries that may have been acknowledged, and votes only for \
                 members that have them; start those members, and check that this one's volume \
                 is mounted. If the entries are lost, run etcdctl cluster resume",
            ),
            Wait::Forgotten => f.write_str(
                "this member has run before but started without its data, so it helps to elect no \
                 leader; check that its volume is mounted, and start the other members. If too \
                 few of them still have their data, run etcdctl cluster resume",
            ),
            Wait::Unchecked(peer) => write!(
                f,
                "this member has no data yet, and cannot ask member {peer:x} whether it has run \
                 before; check the network to that member's peer URL, or run etcdctl cluster resume"
            ),
            Wait::Called(leader) => write!(
                f,
                "this member has stopped serving, because it started a cluster of its own, but \
                 member {leader:x} leads one that still lists it; check --data-dir. If its data is \
                 lost, run etcdctl member replace NAME --peer-urls=URL in that cluster. To serve this member's data \
                 instead, stop that cluster and run etcdctl cluster resume"
            ),
            Wait::Recovered(peer) => write!(
                f,
                "this member has stopped serving, because member {peer:x} has been recovered as a \
                 new cluster; to join that one, run etcdctl cluster recover with this member as the \
                 endpoint, while that one runs. To continue the old cluster instead, stop that \
                 member and run etcdctl cluster resume"
            ),
        }
    }
}

/// What this process has learned about its waits.
#[derive(Debug, Default)]
pub struct WaitState {
    /// The logs of the members that answered at the last review of the floor.
    logs: BTreeMap<MemberId, LogEnd>,
    /// The log of each Go etcd peer that has recently asked for a vote, and when that expires. Such
    /// a peer has no status.
    go_voters: BTreeMap<MemberId, (LogEnd, u64)>,
    /// The best log that a candidate has shown, and the time from which a worse one replaces it.
    /// Only a member without a member list uses it.
    best_candidate: Option<(LogPosition, u64)>,
    /// Number of messages from another cluster's leader since the start or the last lifted fence.
    calls: u64,
    /// Number of ticks since the last of those, or since the start.
    silent_ticks: u64,
    /// The wait that was last logged.
    logged: Option<Wait>,
}

impl WaitState {
    /// Notes what `message` shows of its sender's log.
    pub(crate) fn on_message(&mut self, cx: Context, message: &Message) {
        if !matches!(message.kind, MessageType::MsgVote | MessageType::MsgPreVote) {
            return;
        }

        let until_ms = cx.now_ms + VOTE_REQUEST_ELECTIONS * cx.config.election_timeout_ms();
        let last = LogPosition { term: message.log_term, index: message.index };
        if self.best_candidate.is_none_or(|(best, ms)| last >= best || cx.now_ms >= ms) {
            self.best_candidate = Some((last, until_ms));
        }

        let is_voter = cx.applied.conf_state().voters.contains(&message.from);
        if is_voter && message.lineage == Lineage::UNKNOWN {
            self.go_voters.insert(message.from, (LogEnd::of(last, Lineage::UNKNOWN), until_ms));
        }
    }

    /// Collects the logs of this member, of `peers` and of the Go etcd voters.
    fn collect_logs(&mut self, cx: Context, peers: &[&MemberStatus]) {
        self.go_voters.retain(|_, (_, until_ms)| *until_ms > cx.now_ms);

        // No wait needs a learner's answer. Once it has shown its entries, they must not be given
        // up only because it restarts.
        self.logs.retain(|id, _| cx.applied.conf_state().learners.contains(id));
        self.logs.extend(self.go_voters.iter().map(|(id, (log, _))| (*id, *log)));

        for peer in peers {
            self.go_voters.remove(&peer.id());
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
        let Provenance { rights, floor, .. } = self.provenance();

        match *rights {
            Rights::Called(leader) => Some(Wait::Called(leader)),
            Rights::Recovered(peer) => Some(Wait::Recovered(peer)),
            _ if !self.is_leaderless() => None,
            Rights::Forgotten => Some(Wait::Forgotten),
            Rights::Unproven if let Some(peer) = self.probation.unreachable => {
                Some(Wait::Unchecked(peer))
            }
            _ => (self.best_voter_log() < floor.position()).then_some(Wait::Entries),
        }
    }

    fn is_quorum_running(&self) -> bool {
        // A voter without a member list opens no stream, and so does not count as connected.
        let is_running = |id: &&MemberId| {
            **id == self.member_id
                || context!(self).is_connected(**id, self.now_ms)
                || self.wait_state.logs.contains_key(id)
        };

        let voters = &self.applied.conf_state().voters;
        voters.iter().filter(is_running).count() > voters.len() / 2
    }

    pub(crate) fn is_empty(&self) -> bool {
        LogEnd::of(self.raft.last_position(), self.provenance().history.lineage) == LogEnd::Empty
    }

    fn best_voter_log(&self) -> LogPosition {
        let voters = &self.applied.conf_state().voters;
        if voters.is_empty() {
            return self.wait_state.best_candidate.map(|(log, _)| log).unwrap_or_default();
        }
        self.wait_state.best_log(voters).max(self.raft.last_position())
    }

    /// Lifts a fence whose cause has gone, and logs a new wait.
    pub(crate) fn tick_wait(&mut self) {
        self.wait_state.silent_ticks += 1;
        let has_listened =
            self.wait_state.silent_ticks > LISTEN_ELECTIONS * self.config.election_ticks;

        // A real leader calls at every tick. Its fence must outlast an outage of its cluster.
        let was_stray = self.wait_state.calls < self.config.election_ticks;
        let is_obsolete = match self.provenance().rights {
            Rights::Called(_) => has_listened && was_stray,
            Rights::Recovered(peer) => !self.provenance().members.contains_key(&peer),
            _ => false,
        };
        if is_obsolete {
            self.wait_state.calls = 0;
            self.lift_fence();
        }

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

        let must_yield = own.has_unconfirmed_log() && self.can_others_elect(peers);
        let floor = &mut self.provenance_state.provenance.floor;
        if !must_yield && floor.review(&newest.voters, &self.wait_state.logs) {
            let best_log = floor.position();
            self.report_loss(best_log, "every voter has answered, and none has them");
        }
        self.update_vote_floor();
    }

    /// Returns whether the other voters' floors let them elect a leader without this member.
    fn can_others_elect(&self, peers: &[&MemberStatus]) -> bool {
        let mut voters = self.applied.conf_state().voters.clone();
        let quorum = voters.len() / 2 + 1;
        voters.retain(|id| *id != self.member_id);

        let best_log = self.wait_state.best_log(&voters);
        for peer in peers.iter().filter(|peer| peer.provenance.floor.position() > best_log) {
            voters.retain(|id| *id != peer.id());
        }
        voters.len() >= quorum
    }

    /// Reports the lost entries that this member's log still lacks, although a proposal of this
    /// process has just been committed in it. It therefore has all that the cluster has kept.
    pub(crate) fn on_caught_up(&mut self) {
        let last = self.raft.last_position();
        let applied = context!(self).applied_position();
        let Provenance { floor, history, .. } = &mut self.provenance_state.provenance;

        // A later term ranks higher even if it has replaced the entries. After a rollback, only the
        // term of those is known.
        let lost = floor.lost();
        let is_known = lost != LogPosition::default() && lost.index != LogIndex::MAX;
        let is_replaced = is_known && history.has_committed(last, lost, 0) == Some(false);

        if lost > last || is_replaced {
            floor.lower_to(applied);
            floor.raise(applied);
            self.report_loss(applied, "the other members have gone on without them");
            self.update_vote_floor();
        }
    }

    /// Saves and reports that the entries after `best_log` have been given up for `reason`.
    fn report_loss(&mut self, best_log: LogPosition, reason: &str) {
        tracing::error!(
            %best_log,
            reason,
            "no longer waiting for entries that this member may once have had; any writes after \
             the best log are lost"
        );
        self.record_action(Action::AcceptLoss);
        self.provenance_state.save(&mut self.out.wal_tasks);
    }

    /// Tells raft which logs this member may vote for, and which leaders it may confirm.
    pub(crate) fn update_vote_floor(&mut self) {
        let may_vote = match self.provenance().rights {
            Rights::Full | Rights::Overridden(_) => true,
            // Two empty members must not elect each other beside one that has been recovered.
            Rights::Unproven => self.comparison.has_fetched() || !self.has_peers(),
            Rights::Forgotten | Rights::Called(_) | Rights::Recovered(_) => false,
        };

        let floor = if may_vote { self.provenance().floor.position() } else { UNREACHABLE_FLOOR };
        self.raft.set_vote_floor(floor);
        self.raft.set_forgotten_term(self.provenance().floor.lost().term);
    }

    /// Changes and saves the voting rights.
    pub(crate) fn set_rights(&mut self, rights: Rights) {
        let ignores_rivals = failpoint::mutant!("rivalIgnored");
        if ignores_rivals && rights.is_fenced() {
            return;
        }

        let was_fenced = self.provenance().rights.is_fenced();
        self.provenance_state.provenance.rights.change_to(rights);
        self.provenance_state.save(&mut self.out.wal_tasks);
        self.update_vote_floor();

        if rights.is_fenced() {
            self.raft.step_down();
        } else if was_fenced {
            tracing::warn!("this member takes part in its cluster again");
        }
    }

    // ---- Fences ----

    /// Updates the fence from a peer's `message`. Returns whether the message must be dropped.
    pub(crate) fn fence_message(&mut self, message: &Message) -> bool {
        // The transport admits only messages with this cluster's ID.
        if self.provenance().rights == Rights::Recovered(message.from) {
            self.lift_fence();
        }

        // A follower can seem to be alone while it replays the log from its beginning.
        let rights = self.provenance().rights;
        let has_led = self.leader_term.is_some() || rights != Rights::Full;
        let is_alone = self.is_single_member() && has_led && !rights.began_empty();
        if !is_alone || !is_from_leader(message) {
            return rights.is_fenced();
        }

        match rights {
            Rights::Full if !self.is_accident(message) => return false,
            Rights::Full => self.set_rights(Rights::Called(message.from)),
            _ => {}
        }
        self.wait_state.calls += 1;
        self.wait_state.silent_ticks = 0;
        true
    }

    /// Returns whether this member, which is alone, must yield to the sender of `message`.
    fn is_accident(&self, message: &Message) -> bool {
        // Raft answers an outdated Go etcd leader, whose cluster then elects one that is not.
        let is_outdated = message.term < self.raft.basic_status().hard_state.term;
        if is_outdated && message.lineage == Lineage::UNKNOWN {
            return false;
        }

        let history = &self.provenance().history;
        let has_bootstrapped_alone =
            history.lineage.origin() == Lineage::EMPTY && !self.applied.has_removed_members();

        // Go etcd panics in this case, with `tocommit is out of range`.
        let has_lost_entries = message.commit > self.raft.last_index()
            && !history.compare_lineage(message.lineage).is_different();

        has_bootstrapped_alone || has_lost_entries
    }

    /// Updates the fence from the `responses` at the URLs in this member's own member list.
    pub(crate) fn review_fence(&mut self, responses: &BTreeMap<MemberId, PeerStatus>) {
        for (id, response) in responses {
            let PeerStatus::Running(peer) = response else { continue };
            let rights = self.provenance().rights;
            let concerns_peer = [Rights::Recovered(*id), Rights::Overridden(*id)].contains(&rights);

            let expected = Identity { member_id: *id, cluster_id: self.cluster_id };
            let is_recovered = peer.succeeds(expected, &self.provenance().history);

            if concerns_peer && peer.provenance.identity == expected {
                self.lift_fence();
            } else if is_recovered && !concerns_peer && !rights.is_fenced() {
                self.set_rights(Rights::Recovered(*id));
            }
        }
    }

    fn lift_fence(&mut self) {
        self.set_rights(if self.is_empty() { Rights::Unproven } else { Rights::Full });
    }

    // ---- The operator ----

    /// Returns the log with which the cluster would go on, or why it cannot.
    fn best_running_log(&self) -> Result<LogPosition, &'static str> {
        let has_members = !self.applied.conf_state().voters.is_empty();
        if has_members && !self.is_quorum_running() {
            return Err("no quorum is running; start more members, or run etcdctl cluster recover");
        }
        if !has_members && self.wait_state.best_candidate.is_none() {
            return Err("it has no data, and no member has asked for its vote; start more \
                        members, and try again if they elect no leader");
        }
        Ok(self.best_voter_log())
    }

    /// Ends the wait, if there is one, for `etcdctl cluster resume`.
    ///
    /// # Errors
    /// The cluster could not go on anyway, or would lose entries that a running learner has.
    pub(crate) fn resume(&mut self) -> Result<(), String> {
        let Some(wait) = self.wait() else { return Ok(()) };

        let best_log = self.best_running_log()?;
        let mut learners = self.applied.conf_state().learners.clone();
        learners.retain(|id| context!(self).is_connected(*id, self.now_ms));
        let learner_log = self.wait_state.best_log(&learners);
        if learner_log.min(self.provenance().floor.position()) > best_log {
            return Err("a learner has entries that the voters lack; to keep them, run etcdctl \
                        cluster recover. To give them up, stop that learner first"
                .into());
        }

        let has_lowered_floor = self.provenance_state.provenance.floor.lower_to(best_log);
        match wait {
            Wait::Entries => {}
            Wait::Called(peer) | Wait::Recovered(peer) => self.set_rights(Rights::Overridden(peer)),
            Wait::Forgotten | Wait::Unchecked(_) => {
                // Two empty members must not outvote the one that has data.
                self.provenance_state.provenance.floor.raise(best_log);
                self.set_rights(Rights::Full);
            }
        }

        if has_lowered_floor || wait == Wait::Forgotten {
            self.report_loss(best_log, "an operator has run etcdctl cluster resume");
            self.update_vote_floor();
        }
        Ok(())
    }
}
