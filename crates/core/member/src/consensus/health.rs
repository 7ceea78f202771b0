//! Health means progress: a member is *stalled* if it has been behind the leader's log for a
//! request timeout, without progress in receiving, syncing or applying.
//!
//! Heartbeats never wait for a disk, so they do not show that a member works. They carry the
//! evidence instead, in two fields that Go etcd neither sets nor reads:
//!
//! | | `index` | `entries` |
//! |---|---|---|
//! | Response | Counts unacknowledged progress | The follower's own stall, if any |
//! | Heartbeat | The end of the leader's log | All stalled members, if any |
//!
//! Each member judges its own disk, apply and proposals. Only the leader can tell that entries do
//! not reach a follower. A leader whose quorum is stalled steps down, because it may be the cause.

use crate::config::request_timeout_ms;
use crate::context::{Context, context};
use crate::text::hex;
use crate::{Action, Member};
use api::raft::{Entry, Message, MessageType};
use api::{LogIndex, LogPosition, MemberId, Term};
use raft::progress::ProgressState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Election timeouts for which a member does not campaign after it has stepped down. That is enough
/// for the others to elect a leader despite a split vote.
const CAMPAIGN_PAUSE_TIMEOUTS: u64 = 5;
/// Maximum number of times that repeated step-downs double a leader's minimum tenure.
const DOUBLINGS_MAX: u32 = 2;
/// Time for which a member declines leadership by priority after it has stepped down, in
/// milliseconds. A fault of its outgoing links does not show while it follows. Another step-down
/// within this time counts as repeated.
pub const PRIORITY_PAUSE_MS: u64 = 600_000;
/// Election timeouts between a stalled member's responses to a Go etcd leader's heartbeats.
const GO_RESPONSE_TIMEOUTS: u64 = 10;

/// The stage in which a member has made no progress for a request timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stall {
    /// Entries wait for a WAL sync.
    Wal,
    /// Unflushed changes have filled their memory, and the disk hangs.
    Backend,
    /// Committed entries wait to be applied.
    Apply,
    /// The leader's entries are not acknowledged, and the member reports no reason.
    Replication,
    /// The member's proposals do not appear in the log.
    Proposals,
    /// Too many other voters are stalled for entries to commit. Only [`Member::stall`] returns it.
    Quorum,
}

impl Stall {
    /// Returns the name of the stage, as in logs and metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Stall::Wal => "wal",
            Stall::Backend => "backend",
            Stall::Apply => "apply",
            Stall::Replication => "replication",
            Stall::Proposals => "proposals",
            Stall::Quorum => "quorum",
        }
    }

    /// Returns whether a member with this stall cannot help to commit entries.
    fn stops_acknowledgments(self) -> bool {
        matches!(self, Stall::Wal | Stall::Backend | Stall::Replication)
    }
}

impl std::fmt::Display for Stall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Stall::Wal => "WAL syncs are stalled; check the member's disk",
            Stall::Backend => "backend flushes are stalled; check the member's disk",
            Stall::Apply => "apply is stalled; check the member's disk and its slow requests",
            Stall::Replication => {
                "replication is stalled; check the member's disk space, and the link and MTU from \
                 the leader"
            }
            Stall::Proposals => "proposals are lost; check the link and MTU to the leader",
            Stall::Quorum => {
                "commits are stalled; run etcdctl check doctor to find the stalled voters"
            }
        })
    }
}

/// The stalled members of a cluster.
pub type Stalls = BTreeMap<MemberId, Stall>;

/// What only the runtime can see of work that has not finished yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoProgress {
    /// A counter that grows while a large append or a database snapshot arrives. It must leave out
    /// the start of each, which also gets through a link that drops large packets.
    pub bulk_received: u64,
    /// Age of the oldest disk write or sync that has not returned, in milliseconds.
    pub disk_wait_ms: u64,
    /// Counts the WAL writer's finished disk calls. One batch can need several syncs, for example
    /// to start a new segment.
    pub wal_calls: u64,
}

/// Measures how long something has been pending without progress.
#[derive(Debug, Default)]
struct Timer {
    /// The stage's progress at the previous tick, if work was pending then.
    progress: Option<u64>,
    waited_ms: u64,
}

impl Timer {
    /// `progress` is `None` while nothing is pending. Any change of it restarts the timer.
    fn tick(&mut self, elapsed_ms: u64, progress: Option<u64>) {
        let is_waiting = progress.is_some() && progress == self.progress;
        self.waited_ms = if is_waiting { self.waited_ms + elapsed_ms } else { 0 };
        self.progress = progress;
    }
}

/// What a leader knows about a follower.
#[derive(Debug, Default)]
struct Follower {
    timer: Timer,
    /// The follower's [`Health::working_ticks`] plus one, or 0 for a Go etcd member.
    working_ticks: u64,
    reported: Option<Stall>,
    /// Time until which the follower counts as too slow to take part in an election.
    slow_until_ms: u64,
}

/// The state of the storage at a tick.
#[derive(Clone, Copy)]
struct Storage {
    is_installing: bool,
    /// Whether the backend writer runs a job that can succeed.
    is_writer_busy: bool,
    /// Whether unflushed changes exceed their limit, so that no entries are accepted.
    is_overlay_full: bool,
    is_checking_snapshot: bool,
    is_apply_paused: bool,
    /// Whether what the leader sends is dropped for lack of space.
    is_disk_full: bool,
}

/// The timers from which a member learns of stalls.
#[derive(Debug, Default)]
pub struct Health {
    pub io: IoProgress,
    /// Counts finished apply jobs, including those that have only advanced a large entry.
    pub apply_steps: u64,
    /// Counts the applied entries that this member has proposed.
    pub own_entries: u64,
    /// Counts the applied requests of all members. A new leader's empty entry is none.
    pub requests: u64,
    /// When this member last dropped a peer's proposal for lack of memory or disk space.
    pub overloaded_ms: Option<u64>,

    ticked_ms: u64,
    wal: Timer,
    apply: Timer,
    /// Runs while the applied index is unchanged.
    quiet: Timer,
    /// Runs while entries are uncommitted and no request is applied, since `commits_term`.
    commits: Timer,
    commits_term: Term,
    proposals: Timer,
    /// Time until which proposals count as pending, which bridges the pauses between retries.
    proposing_until_ms: u64,
    /// The progress of `proposals` when a client last gave up, which outlasts longer pauses.
    progress_at_loss: Option<u64>,
    /// A position in the log that the oldest unanswered proposal would precede, had it arrived.
    proposal_bound: LogPosition,
    /// Number of ticks in which this member has made progress that it cannot acknowledge yet.
    working_ticks: u64,
    bulk_received: u64,
    wal_calls: u64,
    own: Option<Stall>,

    /// The term of the last known leader, to which the next fields belong.
    term: Term,
    tenure_ms: u64,
    followers: BTreeMap<MemberId, Follower>,
    /// The end of the leader's log, as of the last heartbeat. Go etcd's heartbeats have 0.
    leader_last: LogIndex,
    /// The term of the last heartbeat that had the end of the leader's log.
    announced_term: Term,
    /// The leader's findings. They outlast the leader, because they explain its absence.
    findings: Stalls,

    /// When this member last stepped down, and how many times in a row it has.
    step_down: Option<(u64, u32)>,
    next_go_response_ms: u64,
}

impl Health {
    /// Returns whether the other voters acknowledge fast enough to elect a leader without this one.
    pub fn has_fast_quorum(&self, cx: Context) -> bool {
        let voters = &cx.applied.conf_state().voters;
        let followers = voters.iter().filter_map(|id| self.followers.get(id));
        followers.filter(|follower| cx.now_ms >= follower.slow_until_ms).count() > voters.len() / 2
    }

    /// Returns why this member's storage makes it unfit to lead, if it does.
    pub fn reason_not_to_lead(&self, cx: Context) -> Option<&'static str> {
        // A slow entry is usually about as slow on the other members, so apply gets more time.
        let apply_limit_ms = 2 * request_timeout_ms(cx.config);

        if self.wal.waited_ms >= cx.config.election_timeout_ms() {
            Some("no WAL write has completed for an election timeout")
        } else if self.own == Some(Stall::Backend) {
            Some("the backend is stalled")
        } else if self.apply.waited_ms >= apply_limit_ms {
            Some("a slow request or the disk has stalled apply")
        } else {
            None
        }
    }

    /// Returns whether a heartbeat has shown that the leader of this term is not Go etcd.
    pub fn has_oxetcd_leader(&self, cx: Context) -> bool {
        self.announced_term == cx.raft.basic_status().hard_state.term
    }

    /// Returns whether `follower` of this leader answers heartbeats as Go etcd does.
    pub fn runs_go_etcd(&self, follower: MemberId) -> bool {
        self.followers.get(&follower).is_some_and(|follower| follower.working_ticks == 0)
    }

    /// Returns whether this member has stepped down in the last `window_ms`.
    pub fn has_stepped_down(&self, now_ms: u64, window_ms: u64) -> bool {
        self.step_down.is_some_and(|(at_ms, _)| now_ms < at_ms + window_ms)
    }

    /// Adds this member's evidence to an outgoing message. Returns `false` if it must be dropped.
    pub fn stamp(&mut self, cx: Context, message: &mut Message) -> bool {
        match message.kind {
            MessageType::MsgHeartbeat => {
                message.index = cx.raft.last_index();
                message.entries = encode(cx.stalls);
                true
            }
            MessageType::MsgHeartbeatResp if self.leader_last == LogIndex(0) => {
                self.responds_to_go_leader(cx)
            }
            MessageType::MsgHeartbeatResp => {
                let own = Stalls::from_iter(self.own.map(|stall| (cx.member_id, stall)));
                message.index = LogIndex(self.working_ticks + 1);
                message.entries = encode(&own);
                true
            }
            _ => true,
        }
    }

    /// A Go etcd leader steps down only if its quorum is silent, as a stalled Go member is. Rare
    /// responses still make it resend what was lost.
    fn responds_to_go_leader(&mut self, cx: Context) -> bool {
        let is_silent = match self.own {
            // Reads need these responses, so a leader that still commits must get them.
            Some(Stall::Proposals) => {
                self.quiet.waited_ms >= request_timeout_ms(cx.config) && can_spare_a_voter(cx)
            }
            own => own.is_some_and(Stall::stops_acknowledgments),
        };
        if is_silent && cx.now_ms < self.next_go_response_ms {
            return false;
        }

        let interval_ms = GO_RESPONSE_TIMEOUTS * cx.config.election_timeout_ms();
        self.next_go_response_ms = cx.now_ms + interval_ms;
        true
    }

    /// Takes the evidence from a message that raft is about to step.
    pub fn on_message(&mut self, cx: Context, message: &Message) {
        match message.kind {
            MessageType::MsgHeartbeat if message.term >= cx.raft.basic_status().hard_state.term => {
                self.enter_term(message.term);
                self.leader_last = message.index;
                self.findings = decode(&message.entries);
                if message.index > LogIndex(0) {
                    self.announced_term = message.term;
                }
            }
            MessageType::MsgHeartbeatResp if message.term == self.term => {
                if let Some(follower) = self.followers.get_mut(&message.from) {
                    follower.working_ticks = message.index.0;
                    follower.reported = decode(&message.entries).remove(&message.from);
                }
            }
            _ => {}
        }
    }

    fn enter_term(&mut self, term: Term) {
        if term != self.term {
            self.term = term;
            self.tenure_ms = 0;
            self.followers.clear();
            self.findings.clear();
        }
    }

    /// Advances the timers, and returns the members that are now stalled.
    fn tick(&mut self, cx: Context, storage: Storage, has_proposals: bool) -> Stalls {
        // A pause of this process is no evidence against its disk or its peers.
        let elapsed_ms = (cx.now_ms - self.ticked_ms).min(cx.config.election_timeout_ms());
        self.ticked_ms = cx.now_ms;
        self.quiet.tick(elapsed_ms, Some(cx.applied.index().0));

        if cx.raft.leader() != MemberId::NONE {
            self.enter_term(cx.raft.basic_status().hard_state.term);
        }
        if cx.is_leader() {
            self.tenure_ms += elapsed_ms;
            self.leader_last = cx.raft.last_index();
            self.findings = self.tick_followers(cx, elapsed_ms);
        }

        self.tick_commits(cx, elapsed_ms);
        let of_storage = self.tick_storage(cx, elapsed_ms, storage);
        let of_proposals = self.tick_proposals(cx, elapsed_ms, has_proposals);
        self.own = of_storage.or(of_proposals);

        // The leader's copy of this member's own report may be outdated.
        let conf = cx.applied.conf_state();
        let mut stalls = self.findings.clone();
        stalls.retain(|id, _| conf.voters.contains(id) || conf.learners.contains(id));
        stalls.retain(|id, stall| *id != cx.member_id || *stall == Stall::Replication);
        stalls.extend(self.own.map(|stall| (cx.member_id, stall)));
        stalls
    }

    /// Times a stall that outlasts elections. If all links drop large packets, each new leader
    /// commits its empty entry and looks healthy, although the next write blocks it again.
    fn tick_commits(&mut self, cx: Context, elapsed_ms: u64) {
        // An election discards entries, and their clients need a moment to propose them again.
        let is_settling = self.quiet.waited_ms < request_timeout_ms(cx.config);
        let is_pending = self.has_uncommitted(cx) || (self.commits.waited_ms > 0 && is_settling);

        self.commits.tick(elapsed_ms, is_pending.then_some(self.requests));
        if self.commits.waited_ms == 0 {
            self.commits_term = self.term;
        }
    }

    fn has_uncommitted(&self, cx: Context) -> bool {
        self.leader_last > cx.raft.basic_status().hard_state.commit
    }

    /// Returns whether an election has not helped, which the new leader's timers do not show yet.
    fn is_stalled_across_terms(&self, cx: Context) -> bool {
        self.commits.waited_ms >= request_timeout_ms(cx.config)
            && self.commits.progress == Some(self.requests)
            && self.commits_term < self.term
            && self.has_uncommitted(cx)
    }

    fn tick_storage(&mut self, cx: Context, elapsed_ms: u64, storage: Storage) -> Option<Stall> {
        let timeout_ms = request_timeout_ms(cx.config);
        let is_disk_hung = self.io.disk_wait_ms >= timeout_ms;

        // A flush, or the check or installation of a snapshot, advances as long as the disk does.
        let is_backend_working = storage.is_writer_busy && !is_disk_hung;
        let apply_needs_backend = storage.is_installing || storage.is_apply_paused;
        let log_needs_backend =
            apply_needs_backend || storage.is_overlay_full || storage.is_checking_snapshot;

        let is_receiving = self.io.bulk_received != self.bulk_received && !storage.is_disk_full;
        let is_applying = self.apply.progress.is_some() && self.apply.waited_ms == 0;
        let is_syncing = self.wal.progress.is_some() && self.io.wal_calls != self.wal_calls;
        self.bulk_received = self.io.bulk_received;
        self.wal_calls = self.io.wal_calls;
        if is_receiving || is_syncing || is_applying || (log_needs_backend && is_backend_working) {
            self.working_ticks += u64::from(!failpoint::mutant!("transferIsNoProgress"));
        }

        // Raft learns of no WAL sync while a database snapshot is installed.
        let durable = cx.raft.storage().last_index();
        let awaits_wal = !storage.is_installing && durable < cx.raft.last_index();
        self.wal.tick(elapsed_ms, awaits_wal.then_some(durable.0 + self.wal_calls));

        let commit = cx.raft.basic_status().hard_state.commit;
        let awaits_apply = match apply_needs_backend {
            true => !is_backend_working,
            false => cx.applied.index() < commit.min(durable),
        };
        let apply_progress = cx.applied.index().0 + self.apply_steps;
        self.apply.tick(elapsed_ms, awaits_apply.then_some(apply_progress));

        if self.wal.waited_ms >= timeout_ms {
            Some(Stall::Wal)
        } else if storage.is_overlay_full && is_disk_hung {
            Some(Stall::Backend)
        } else if self.apply.waited_ms >= timeout_ms || (apply_needs_backend && is_disk_hung) {
            Some(Stall::Apply)
        } else {
            None
        }
    }

    /// Finds the stall in which no log is behind, because the entries never reach one.
    fn tick_proposals(&mut self, cx: Context, elapsed_ms: u64, has_any: bool) -> Option<Stall> {
        let timeout_ms = request_timeout_ms(cx.config);
        if has_any {
            self.proposing_until_ms = cx.now_ms + timeout_ms / 2;
        }

        // A long outage is evident without this timer, which must not outlast it.
        let is_outage = cx.leadership.leaderless_ms(cx.now_ms) >= timeout_ms;
        let is_pending = cx.now_ms < self.proposing_until_ms && !is_outage;

        // A Go etcd leader does not announce the end of its log, so any transfer may hold them.
        let transfers = if self.leader_last == LogIndex(0) { self.bulk_received } else { 0 };
        let progress = self.own_entries + transfers;
        if !is_pending && !is_outage && self.proposals.waited_ms >= timeout_ms {
            self.progress_at_loss = self.proposals.progress;
        }
        self.proposals.tick(elapsed_ms, is_pending.then_some(progress));

        // A proposal reaches the log in half a timeout. If it has, this member is merely behind.
        if self.proposals.waited_ms < timeout_ms / 2 {
            let index = self.leader_last.max(cx.raft.last_index());
            self.proposal_bound = LogPosition { term: self.term, index };
        }

        // One lost proposal is pending for one and a half timeouts, and is no stall. Two are.
        let is_repeated = self.progress_at_loss == Some(progress);
        let limit_ms = if is_repeated { timeout_ms } else { timeout_ms * 7 / 4 };
        let is_overdue = self.proposals.waited_ms >= limit_ms;
        (is_overdue && cx.applied_position() >= self.proposal_bound).then_some(Stall::Proposals)
    }

    fn tick_followers(&mut self, cx: Context, elapsed_ms: u64) -> Stalls {
        let mut before = std::mem::take(&mut self.followers);
        let mut stalls = Stalls::new();

        for (id, progress) in cx.raft.progress().filter(|(id, _)| *id != cx.member_id) {
            let mut follower = before.remove(&id).unwrap_or_default();

            // A Go etcd member does not report the progress of a snapshot.
            let is_unobservable =
                follower.working_ticks == 0 && progress.state == ProgressState::Snapshot;
            let is_behind = progress.match_index < cx.raft.last_index() && !is_unobservable;
            let steps = progress.match_index.0.wrapping_add(follower.working_ticks);
            follower.timer.tick(elapsed_ms, is_behind.then_some(steps));
            if follower.timer.waited_ms >= cx.config.election_timeout_ms() / 2 {
                follower.slow_until_ms = cx.now_ms + request_timeout_ms(cx.config);
            }

            let is_overdue = follower.timer.waited_ms >= request_timeout_ms(cx.config);
            let is_explained = follower.reported.is_some_and(Stall::stops_acknowledgments);
            if is_overdue && !is_explained {
                stalls.insert(id, Stall::Replication);
            } else if let Some(stall) = follower.reported {
                stalls.insert(id, stall);
            }
            self.followers.insert(id, follower);
        }
        stalls
    }

    /// Returns whether this leader must step down now, and if so records that it has.
    fn poll_step_down(&mut self, cx: Context) -> bool {
        let voters = cx.applied.conf_state().voters.len();
        let timeout_ms = request_timeout_ms(cx.config);
        let is_overloaded = self.overloaded_ms.is_some_and(|ms| cx.now_ms < ms + 2 * timeout_ms);
        let has_bad_link = |id, stall| {
            matches!(stall, Stall::Proposals | Stall::Replication) && cx.is_connected(id, cx.now_ms)
        };

        // Entries may still commit, but a majority that cannot write might under another leader.
        let is_cut_off = !is_overloaded && count_voters(cx, has_bad_link) > voters / 2;
        if !cx.is_leader() || voters < 2 || !(is_quorum_stalled(cx) || is_cut_off) {
            return false;
        }

        let repeats = match self.step_down {
            Some((at_ms, count)) if cx.now_ms < at_ms + PRIORITY_PAUSE_MS => count,
            _ => 0,
        };
        if self.tenure_ms < timeout_ms << repeats {
            return false;
        }
        if failpoint::mutant!("stalledLeaderStays") {
            return false;
        }

        self.step_down = Some((cx.now_ms, DOUBLINGS_MAX.min(repeats + 1)));
        true
    }
}

fn count_voters(cx: Context, is_counted: impl Fn(MemberId, Stall) -> bool) -> usize {
    let voters = &cx.applied.conf_state().voters;
    cx.stalls.iter().filter(|(id, stall)| voters.contains(id) && is_counted(**id, **stall)).count()
}

/// Returns whether the connected voters would still be a quorum without one of them.
fn can_spare_a_voter(cx: Context) -> bool {
    let voters = cx.voters();
    cx.count_connected(&voters, cx.now_ms) > voters.len() / 2 + 1
}

fn is_quorum_stalled(cx: Context) -> bool {
    let stalled = count_voters(cx, |_, stall| stall.stops_acknowledgments());
    stalled > 0 && 2 * stalled >= cx.applied.conf_state().voters.len()
}

fn encode(stalls: &Stalls) -> Vec<Entry> {
    if stalls.is_empty() {
        return Vec::new();
    }

    let json = serde_json::to_vec(stalls).expect("the keys are integers");
    vec![Entry { data: json.into(), ..Entry::default() }]
}

fn decode(entries: &[Entry]) -> Stalls {
    entries.first().and_then(|entry| serde_json::from_slice(&entry.data).ok()).unwrap_or_default()
}

fn log_changes(before: &Stalls, now: &Stalls) {
    for (id, stall) in now.iter().filter(|(id, stall)| before.get(id) != Some(stall)) {
        tracing::warn!(member_id = hex(*id), reason = %stall, "member makes no progress");
    }
    for id in before.keys().filter(|id| !now.contains_key(id)) {
        tracing::info!(member_id = hex(*id), "member no longer counts as stalled");
    }
}

impl<T> Member<T> {
    /// Returns why writes through this member cannot succeed, so that it is not ready.
    pub fn stall(&self) -> Option<Stall> {
        if failpoint::mutant!("stalledMemberReady") {
            return None;
        }

        // The leader's findings lag by a few ticks, and newly applied entries disprove them.
        let Timer { progress, waited_ms } = self.health.quiet;
        let is_quiet = progress == Some(self.applied.index().0)
            && waited_ms >= self.config.election_timeout_ms();
        if self.health.own.is_some() || !is_quiet {
            return self.health.own;
        }

        let of_member = self.stalls.get(&self.member_id).copied();
        let cx = context!(self);
        let cannot_commit = is_quorum_stalled(cx) || self.health.is_stalled_across_terms(cx);
        of_member.or(cannot_commit.then_some(Stall::Quorum))
    }

    /// Returns the stalled members, according to this member and to the last leader. Under a Go
    /// etcd leader, a member knows only of its own stall.
    pub fn stalls(&self) -> &Stalls {
        &self.stalls
    }

    /// Updates the stalls, and gives up the leadership if they prevent commits.
    pub(crate) fn tick_health(&mut self) {
        let storage = Storage {
            is_installing: self.deferred_syncs.pending().is_some(),
            is_writer_busy: self.writer.is_busy() && !self.writer.is_disk_full(),
            is_overlay_full: self.apply.status().unflushed_bytes > self.config.max_unwritten_bytes,
            is_checking_snapshot: self.snapshot_check.is_pending(),
            is_apply_paused: self.is_apply_paused() && self.apply.has_work(),
            is_disk_full: self.is_left_behind() && !self.space.has_space(),
        };
        let stalls = self.health.tick(context!(self), storage, self.proposals.len() > 0);
        log_changes(&self.stalls, &stalls);
        self.stalls = stalls;

        if self.health.poll_step_down(context!(self)) {
            let stalled_member_ids = Vec::from_iter(self.stalls.keys().map(|id| hex(*id)));
            tracing::warn!(?stalled_member_ids, "stepping down, because a quorum is stalled");
            self.record_action(Action::StepDown);
            self.raft.step_down();
            self.update_leadership();
        }

        // The pause would only prolong an outage if the others cannot elect a leader alone.
        let pause_ms = CAMPAIGN_PAUSE_TIMEOUTS * self.config.election_timeout_ms();
        let is_paused = self.health.has_stepped_down(self.now_ms, pause_ms)
            && can_spare_a_voter(context!(self));

        // A candidate whose WAL hangs collects votes that it cannot use.
        self.raft.set_may_campaign(!is_paused && self.health.own != Some(Stall::Wal));
    }
}
