//! Corruption checks: compares this member's key-value hash with its peers' at startup and, on the
//! leader, periodically.
//!
//! `member::corruption` decides what counts as a mismatch; this module fetches the hashes and logs
//! the results. Two hashes are comparable only if both members have the same compact revision. A
//! check reports success only for the peers that it compared, and names the others. Periodic checks
//! run on their own thread because hashing reads the whole database.

use crate::config::Config;
use crate::config::gates::Gate;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::scheduler::Scheduler;
use crate::runtime::process::threads::spawn;
use crate::runtime::state::applied::AppliedState;
use crate::runtime::state::inbox::Inbox;
use crate::runtime::state::limits::Limits;
use crate::runtime::state::responder::Responder;
use crate::runtime::state::status::Status;
use api::pb::etcdserverpb as pb;
use api::{ClusterId, Identity, MemberId, Revision};
use member::corruption::{
    HashComparison, PeerHash, compare_compaction, exclude_learners, find_corrupt_member,
    mismatched_peers,
};
use member::{Call, Fatal, Input, Principal, Request};
use rafthttp::{Connector, PeerClient, PeerError, Url};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use store::{Applied, KvHash};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{error, info, warn};

/// The members in a [`HashComparison::Corrupt`] if no majority agrees on a hash.
const NO_MAJORITY: [MemberId; 1] = [MemberId::NONE];

/// Fetches the peers' KV hashes for corruption checks.
pub struct Checker {
    member_id: MemberId,
    cluster_id: ClusterId,
    moves: member::moves::Moves,
    client: PeerClient,
    runtime: Runtime,
    /// How long one peer may take to respond.
    timeout: Duration,
}

/// Hashes by peer ID; `None` for a peer that did not return one.
type PeerHashes = BTreeMap<MemberId, Option<PeerHash>>;

impl Checker {
    /// Creates a checker that waits up to `timeout` for each peer (etcd `ReqTimeout`).
    ///
    /// # Errors
    /// The tokio runtime could not be created.
    pub fn new(
        Identity { member_id, cluster_id }: Identity,
        moves: member::moves::Moves,
        connector: Arc<dyn Connector>,
        timeout: Duration,
    ) -> Result<Checker, Fatal> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Fatal::Io(format!("cannot start the corruption checker: {e}")))?;
        let client = PeerClient::new(connector, timeout, timeout);
        Ok(Checker { member_id, cluster_id, moves, client, runtime, timeout })
    }

    /// Compares this member's data with its peers' before it starts serving.
    ///
    /// Peers that cannot be compared do not prevent the start, because a whole cluster must be able
    /// to restart.
    ///
    /// # Errors
    /// The hash of a comparable peer differs, or the backend cannot be read.
    pub fn check_before_start(&self, applied: &Applied) -> Result<(), Fatal> {
        let local_member_id = hex(self.member_id);
        info!(
            local_member_id,
            timeout = gocompat::format_duration(self.timeout),
            "starting initial corruption check"
        );

        let local = hash(applied, &|_| ())?;
        let responses = self.runtime.block_on(self.fetch_all(applied, local));
        let peer_hashes = returned_hashes(&responses);
        self.log_differences(applied, local, &peer_hashes);

        let mismatched = mismatched_peers(local, &peer_hashes);
        if !mismatched.is_empty() {
            let ids: Vec<String> = mismatched.into_iter().map(hex).collect();
            return Err(Fatal::Corrupt(format!(
                "{} found data inconsistency with peers (at revision {}, with {}): determine \
                 which member is corrupt, then remove it, clear its data directory and add it \
                 again",
                hex(self.member_id),
                local.revision,
                ids.join(", ")
            )));
        }

        self.log_initial_result(local, &responses);
        Ok(())
    }

    /// Logs each peer whose hash differs from `local`, whether or not the two are comparable.
    fn log_differences(
        &self,
        applied: &Applied,
        local: KvHash,
        peer_hashes: &BTreeMap<MemberId, PeerHash>,
    ) {
        let local_member_id = hex(self.member_id);
        let members = applied.members();

        for (id, peer) in peer_hashes.iter().filter(|(_, peer)| peer.hash != local.hash) {
            let field = if peer.compact_revision == local.compact_revision {
                "hash"
            } else {
                "compact revision"
            };
            let member = members.iter().find(|member| MemberId(member.id) == *id);
            let urls = member.map(|member| member.peer_ur_ls.clone());

            warn!(
                local_member_id,
                local_member_revision = local.revision.0,
                local_member_compact_revision = local.compact_revision.0,
                local_member_hash = local.hash,
                remote_peer_id = hex(*id),
                remote_peer_endpoints = ?urls.unwrap_or_default(),
                remote_peer_revision = peer.revision.0,
                remote_peer_compact_revision = peer.compact_revision.0,
                remote_peer_hash = peer.hash,
                "found different {field} values from remote peer"
            );
        }
    }

    /// Logs which peers an initial check that found no mismatch was able to compare.
    fn log_initial_result(&self, local: KvHash, responses: &PeerHashes) {
        let local_member_id = hex(self.member_id);
        let (compared_peer_ids, skipped_peer_ids) = split_comparable(local, responses);

        if responses.is_empty() {
            info!(
                local_member_id,
                "skipped initial corruption check; this member has no peers to compare with"
            );
        } else if compared_peer_ids.is_empty() {
            warn!(
                local_member_id,
                ?skipped_peer_ids,
                "initial corruption check was inconclusive; no peer returned a comparable hash, \
                 starting unverified"
            );
        } else {
            if !skipped_peer_ids.is_empty() {
                warn!(
                    local_member_id,
                    ?skipped_peer_ids,
                    "initial corruption check was not able to check all peers"
                );
            }
            info!(
                local_member_id,
                ?compared_peer_ids,
                "initial corruption checking passed; no corruption"
            );
        }
    }

    /// Returns the peers' hashes at the revision of `local`, except those of replicas. A replica
    /// whose hash differs is only logged.
    async fn fetch_all(&self, applied: &Applied, local: KvHash) -> PeerHashes {
        let peers = self
            .moves
            .dialed(applied.members())
            .into_iter()
            .filter(|m| MemberId(m.id) != self.member_id && !m.peer_ur_ls.is_empty());

        let mut responses = PeerHashes::new();
        let mut replicas = Vec::new();
        for peer in peers {
            let response = self.fetch(&peer.peer_ur_ls, local.revision).await;
            responses.insert(MemberId(peer.id), response);

            // A silent learner may be a replica, and must not make the check inconclusive.
            if peer.is_learner
                && (response.is_none() || self.may_be_replica(&peer.peer_ur_ls).await)
            {
                replicas.push(MemberId(peer.id));
            }
        }

        for id in exclude_learners(local, &replicas, &mut responses) {
            error!(
                remote_peer_id = hex(id),
                revision = local.revision.0,
                "the hash of a learner differs from this member's; if the voters agree with each \
                 other, remove the learner and add it again without its data"
            );
        }
        responses
    }

    /// Returns whether the peer at `urls` runs with `--replica`, or does not respond.
    async fn may_be_replica(&self, urls: &[String]) -> bool {
        for url in Url::parse_list(urls.iter().map(String::as_str)).unwrap_or_default() {
            match crate::runtime::peers::forward::status(&self.client, &url).await {
                Ok(Some(member::status::PeerStatus::Running(peer))) => return peer.is_replica,
                // A Go etcd member has no status.
                Ok(None) => return false,
                Ok(Some(_)) | Err(_) => {}
            }
        }
        true
    }

    async fn fetch(&self, urls: &[String], revision: Revision) -> Option<PeerHash> {
        for url in Url::parse_list(urls.iter().map(String::as_str)).unwrap_or_default() {
            match rafthttp::hash_kv(&self.client, &url, self.cluster_id, revision).await {
                Ok(found) => {
                    let rafthttp::HashKv { hash, compact_revision, revision, .. } = found;
                    return Some(PeerHash { hash, compact_revision, revision });
                }
                Err(e) => log_fetch_failure(self.member_id, &url, revision, &e),
            }
        }
        None
    }
}

/// Returns the hashes of the peers that returned one.
fn returned_hashes(responses: &PeerHashes) -> BTreeMap<MemberId, PeerHash> {
    responses.iter().filter_map(|(id, response)| Some((*id, (*response)?))).collect()
}

/// Returns the IDs of the peers whose hash is comparable with `local` because it has the same
/// compact revision, and the IDs of the other peers.
fn split_comparable(local: KvHash, responses: &PeerHashes) -> (Vec<String>, Vec<String>) {
    let mut comparable = Vec::new();
    let mut others = Vec::new();

    for (id, peer) in responses {
        if peer.is_some_and(|peer| peer.compact_revision == local.compact_revision) {
            comparable.push(hex(*id));
        } else {
            others.push(hex(*id));
        }
    }
    (comparable, others)
}

fn log_fetch_failure(member_id: MemberId, url: &Url, revision: Revision, e: &PeerError) {
    let message = match e {
        PeerError::Rejected(api::Error::FutureRev) => "cannot fetch hash from slow remote peer",
        PeerError::Rejected(api::Error::Compacted) => {
            "cannot fetch hash from remote peer; local member is behind"
        }
        PeerError::Rejected(api::Error::ClusterIDMismatch) => "cluster ID mismatch",
        _ => "failed hash kv request",
    };

    warn!(local_member_id = hex(member_id), requested_revision = revision.0, remote_peer_endpoint = %url, error = %e, "{message}");
}

/// Logs that the hashes of a compaction differ. `members` are the corrupt ones, or [`NO_MAJORITY`].
fn log_compaction_mismatch(leader_id: &str, leader_hash: KvHash, members: &[MemberId]) {
    let quorum_exist = members != NO_MAJORITY;
    let unidentified =
        " but cannot identify the corrupted members, so intentionally set the memberID as 0";

    error!(
        leader_id,
        leader_revision = leader_hash.revision.0,
        leader_compact_revision = leader_hash.compact_revision.0,
        leader_hash = leader_hash.hash,
        peer_ids = members.iter().copied().map(hex).collect::<Vec<_>>().join(","),
        quorum_exist,
        "Detected compaction hash mismatch{}",
        if quorum_exist { "" } else { unidentified }
    );
}

/// Computes the local KV hash at the current revision.
fn hash(applied: &Applied, yield_hook: &dyn Fn(usize)) -> Result<KvHash, Fatal> {
    applied
        .hash_kv(Revision(0), yield_hook)
        .map_err(|e| Fatal::Io(format!("cannot hash the member's data: {e}")))
}

fn hex(id: impl std::fmt::LowerHex) -> String {
    format!("{id:x}")
}

/// The handles that the periodic checks use.
pub struct Handles {
    pub applied: Arc<AppliedState>,
    pub status: Arc<Status>,
    pub limits: Limits,
    pub scheduler: Arc<Scheduler>,
    pub lifecycle: Lifecycle,
}

/// Runs the leader's periodic corruption checks.
struct Monitor {
    checker: Checker,
    handles: Handles,
    core: Inbox,
    /// The latest compact revision whose hash matched on all members.
    verified_revision: Revision,
}

/// Starts the corruption check thread if a periodic check is enabled.
///
/// # Errors
/// The thread could not be spawned.
pub fn start(
    config: &Config,
    checker: Checker,
    handles: Handles,
    core: &Inbox,
) -> Result<(), Fatal> {
    // Each check has an interval, or `None` if it is disabled.
    let data_interval = Some(config.corrupt_check_time).filter(|interval| !interval.is_zero());
    let compaction_ns = u64::try_from(config.compact_hash_check_time).unwrap_or(0);
    let compaction_interval =
        config.enabled(Gate::CompactHashCheck).then_some(Duration::from_nanos(compaction_ns));
    if data_interval.is_none() && compaction_interval.is_none() {
        return Ok(());
    }

    if let Some(interval) = data_interval {
        info!(
            local_member_id = hex(checker.member_id),
            interval = gocompat::format_duration(interval),
            "enabled corruption checking"
        );
    }

    let core = core.clone();
    let run = move || {
        let monitor = Monitor { checker, handles, core, verified_revision: Revision(0) };
        monitor.run(data_interval, compaction_interval);
    };
    spawn("corruption", run)?;
    Ok(())
}

impl Monitor {
    /// Runs the full hash check every `data` and the compaction hash check every `compactions`.
    /// `None` disables a check.
    fn run(mut self, data: Option<Duration>, compactions: Option<Duration>) {
        let from_now =
            |interval: Option<Duration>| interval.map(|interval| Instant::now() + interval);
        let mut data_at = from_now(data);
        let mut compactions_at = from_now(compactions);

        while let Some(next) = data_at.into_iter().chain(compactions_at).min() {
            let is_stopping = self.checker.runtime.block_on(async {
                let stopping = self
                    .handles
                    .lifecycle
                    .reached(crate::runtime::process::lifecycle::Phase::Draining);
                tokio::time::timeout_at(next, stopping).await.is_ok()
            });
            if is_stopping {
                return;
            }

            if Some(next) == data_at {
                self.run_if_leader(Monitor::check_data);
                data_at = from_now(data);
            } else {
                self.run_if_leader(Monitor::check_compactions);
                compactions_at = from_now(compactions);
            }
        }
    }

    fn run_if_leader(&mut self, check: fn(&mut Monitor) -> Result<(), Fatal>) {
        if self.handles.status.leader() != self.checker.member_id {
            return;
        }
        if let Err(e) = check(self) {
            warn!(error = %e, "failed to check hash KV");
        }
    }

    fn hash(&self, applied: &Applied) -> Result<KvHash, Fatal> {
        hash(applied, &|bytes| self.handles.scheduler.step(bytes))
    }

    /// Compares the hash of all of the leader's data with its peers', and raises the CORRUPT alarm
    /// on a mismatch.
    fn check_data(&mut self) -> Result<(), Fatal> {
        // Hash the local data, and fetch the peers' hashes at the same revision.
        let applied = self.handles.applied.load_full();
        let before = self.hash(&applied)?;
        let responses = self.checker.runtime.block_on(self.checker.fetch_all(&applied, before));

        // Hash again after a linearizable read, when no peer's response can be ahead of the leader.
        self.read_barrier()?;
        let applied = self.handles.applied.load_full();
        let after = self.hash(&applied)?;
        let revision = applied.revision();

        let peer_hashes = returned_hashes(&responses);
        let corrupt =
            find_corrupt_member(self.checker.member_id, before, (after, revision), &peer_hashes);
        if let Some((id, reason)) = corrupt {
            let peer = peer_hashes.get(&id);
            warn!(
                leader_revision = revision.0,
                leader_compact_revision = before.compact_revision.0,
                leader_hash = before.hash,
                follower_revision = peer.map(|peer| peer.revision.0),
                follower_compact_revision = peer.map(|peer| peer.compact_revision.0),
                follower_hash = peer.map(|peer| peer.hash),
                follower_peer_id = peer.map(|_| hex(id)),
                "{reason}"
            );
            self.alarm_mismatch(id, before, &responses);
        }

        let (compared, skipped_peer_ids) = split_comparable(before, &responses);
        if !skipped_peer_ids.is_empty() {
            warn!(?skipped_peer_ids, "peer corruption check was not able to check all peers");
        }
        info!(number_of_peers_checked = compared.len(), "finished peer corruption check");
        Ok(())
    }

    /// Raises the CORRUPT alarm after a check has found a mismatch with `suspect`.
    ///
    /// The member that the alarm names matters, because operators wipe it. Go etcd always names the
    /// follower. Here, if a quorum agrees on a hash, the alarm names the members outside that
    /// quorum, which may include the leader.
    fn alarm_mismatch(&self, suspect: MemberId, local: KvHash, responses: &PeerHashes) {
        match compare_compaction(self.checker.member_id, local, responses) {
            HashComparison::Corrupt(minority) if minority != NO_MAJORITY => {
                for id in minority {
                    self.alarm(id);
                }
            }
            _ => self.alarm(suspect),
        }
    }

    /// Performs a linearizable read, so that this member has applied everything committed before
    /// the call.
    fn read_barrier(&self) -> Result<(), Fatal> {
        let (out, done) = oneshot::channel();
        let responder = Responder::callback(move |outcome| {
            let _ = out.send(outcome.map(drop));
        });
        let request = Request::MemberList(pb::MemberListRequest { linearizable: true });
        let call =
            Call::new(responder, Principal::Member, request, self.handles.limits.max_txn_ops);

        let failed = |e: String| Fatal::Io(format!("linearizable read failed: {e}"));
        self.core.send(Input::Call(call).into()).map_err(|e| failed(e.to_string()))?;
        let outcome = self.checker.runtime.block_on(done).map_err(|e| failed(e.to_string()))?;
        outcome.map_err(|e| failed(e.to_string()))
    }

    /// Compares the hashes of the newest finished compaction that all members have.
    fn check_compactions(&mut self) -> Result<(), Fatal> {
        let applied = self.handles.applied.load_full();
        let mut hashes: Vec<KvHash> = applied
            .compaction_hashes()
            .iter()
            .copied()
            .filter(|hash| hash.revision > self.verified_revision)
            .collect();
        hashes.sort_unstable_by_key(|hash| std::cmp::Reverse(hash.revision));

        let leader_id = hex(self.checker.member_id);
        info!(
            local_member_id = leader_id,
            timeout = gocompat::format_duration(self.checker.timeout),
            "starting compact hash check"
        );

        // Try the unverified compactions from newest to oldest, until one gives a clear result.
        let mut number_of_hashes_checked = 0_u64;
        for hash in hashes {
            let responses = self.checker.runtime.block_on(self.checker.fetch_all(&applied, hash));
            let (compared, _) = split_comparable(hash, &responses);
            let number_of_peers_checked = compared.len();
            number_of_hashes_checked += 1;

            match compare_compaction(self.checker.member_id, hash, &responses) {
                HashComparison::Unknown => warn!(
                    number_of_peers_checked,
                    number_of_peers = responses.len(),
                    revision = hash.revision.0,
                    "compactRevision" = hash.compact_revision.0,
                    "skipped revision in compaction hash check; was not able to check all peers"
                ),

                HashComparison::Same => {
                    if number_of_peers_checked > 0 {
                        info!(
                            number_of_peers_checked,
                            revision = hash.revision.0,
                            "compactRevision" = hash.compact_revision.0,
                            "successfully checked hash on whole cluster"
                        );
                    }
                    self.verified_revision = hash.revision;
                    break;
                }

                HashComparison::Corrupt(members) => {
                    log_compaction_mismatch(&leader_id, hash, &members);
                    for id in members {
                        self.alarm(id);
                    }
                    break;
                }
            }
        }

        info!(number_of_hashes_checked, "finished compaction hash check");
        Ok(())
    }

    /// Raises the CORRUPT alarm for `member`. Sending fails only during shutdown, so errors are
    /// ignored.
    fn alarm(&self, member: MemberId) {
        let _ = self.core.send(Input::Corrupt(member).into());
    }
}
