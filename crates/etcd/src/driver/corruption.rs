//! Corruption checks: compares this member's key-value hash with its peers' at startup and, on the leader, periodically.
//!
//! `server::corruption` decides what counts as a mismatch; this module fetches the hashes and logs the results. Two hashes
//! are comparable only if both members have the same compact revision. A check reports success only for the peers that it
//! compared, and names the others. Periodic checks run on their own thread because hashing reads the whole database.

use super::core::Message;
use super::courtesy::Courtesy;
use super::{Inbox, Shared, Ticket, background};
use crate::config::{Config, gates::Gate};
use api::pb::etcdserverpb as pb;
use rpc::peer::{self, Asker, Connector, Unanswered, Url};
use server::corruption::{PeerHash, Verdict, compare_compaction, differing, suspect};
use server::{Fatal, Request, Who};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use store::{Applied, KvHash};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tracing::{error, info, warn};

/// Fetches the peers' KV hashes for corruption checks.
pub struct Checker {
    own: u64,
    cluster: u64,
    asker: Asker,
    runtime: Runtime,
    /// How long one peer may take to respond.
    timeout: Duration,
}

/// Hashes by peer ID; `None` for a peer that did not return one.
type Answers = BTreeMap<u64, Option<PeerHash>>;

impl Checker {
    /// Creates a checker that waits up to `timeout` for each peer (etcd `ReqTimeout`).
    ///
    /// # Errors
    /// The tokio runtime could not be created.
    pub fn new((own, cluster): (u64, u64), connector: Arc<dyn Connector>, limit: Duration) -> Result<Checker, Fatal> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Fatal::new(format!("cannot start the corruption checker: {e}")))?;
        let asker = Asker::new(connector, limit, limit);
        Ok(Checker { own, cluster, asker, runtime, timeout: limit })
    }

    /// Compares this member's data with its peers' before it starts serving.
    ///
    /// Peers that cannot be compared do not prevent the start, because a whole cluster must be able to restart.
    ///
    /// # Errors
    /// The hash of a comparable peer differs, or the backend cannot be read.
    pub fn check_before_start(&self, applied: &Applied) -> Result<(), Fatal> {
        let local_member_id = hex(self.own);
        info!(local_member_id, timeout = go::format_duration(self.timeout), "starting initial corruption check");
        let own = hash(applied, &|_| ())?;
        let answers = self.runtime.block_on(self.ask_all(applied, own.revision));
        let answered: BTreeMap<u64, PeerHash> = answers.iter().filter_map(|(id, a)| Some((*id, (*a)?))).collect();
        let members = applied.members();
        for (id, peer) in answered.iter().filter(|(_, peer)| peer.hash != own.hash) {
            let what = if peer.compact_revision == own.compact_revision { "hash" } else { "compact revision" };
            let urls = members.iter().find(|member| member.id == *id).map(|member| member.peer_ur_ls.clone());
            warn!(
                local_member_id,
                local_member_revision = own.revision,
                local_member_compact_revision = own.compact_revision,
                local_member_hash = own.hash,
                remote_peer_id = hex(*id),
                remote_peer_endpoints = ?urls.unwrap_or_default(),
                remote_peer_revision = peer.revision,
                remote_peer_compact_revision = peer.compact_revision,
                remote_peer_hash = peer.hash,
                "found different {what} values from remote peer"
            );
        }
        let differing = differing(own, &answered);
        if !differing.is_empty() {
            let ids: Vec<String> = differing.into_iter().map(hex).collect();
            return Err(Fatal::new(format!(
                "{} found data inconsistency with peers (at revision {}, with {}): determine which member is corrupt, then remove it, clear its data directory and add it again",
                hex(self.own),
                own.revision,
                ids.join(", ")
            )));
        }
        let (compared_peer_ids, skipped_peer_ids) = split_comparable(own, &answers);
        if answers.is_empty() {
            info!(local_member_id, "skipped initial corruption check; this member has no peers to compare with");
        } else if compared_peer_ids.is_empty() {
            warn!(
                local_member_id,
                ?skipped_peer_ids,
                "initial corruption check was inconclusive; no peer returned a comparable hash, starting unverified"
            );
        } else {
            if !skipped_peer_ids.is_empty() {
                warn!(local_member_id, ?skipped_peer_ids, "initial corruption check was not able to check all peers");
            }
            info!(local_member_id, ?compared_peer_ids, "initial corruption checking passed; no corruption");
        }
        Ok(())
    }

    async fn ask_all(&self, applied: &Applied, revision: i64) -> Answers {
        let mut answers = Answers::new();
        for member in applied.members().into_iter().filter(|m| m.id != self.own && !m.peer_ur_ls.is_empty()) {
            answers.insert(member.id, self.ask(&member.peer_ur_ls, revision).await);
        }
        answers
    }

    async fn ask(&self, urls: &[String], revision: i64) -> Option<PeerHash> {
        for url in Url::parse_list(urls.iter().map(String::as_str)).unwrap_or_default() {
            match peer::hash_kv(&self.asker, &url, self.cluster, revision).await {
                Ok(found) => {
                    let peer::HashKv { hash, compact_revision, revision, .. } = found;
                    return Some(PeerHash { hash, compact_revision, revision });
                }
                Err(e) => note_failure(self.own, &url, revision, &e),
            }
        }
        None
    }
}

/// Returns the IDs of the peers whose hash is comparable with `own`, and the IDs of the other peers.
fn split_comparable(own: KvHash, answers: &Answers) -> (Vec<String>, Vec<String>) {
    let ids = |comparable: bool| {
        let is_comparable = |peer: &Option<PeerHash>| peer.is_some_and(|p| p.compact_revision == own.compact_revision);
        answers.iter().filter(|(_, peer)| is_comparable(peer) == comparable).map(|(id, _)| hex(*id)).collect()
    };
    (ids(true), ids(false))
}

fn note_failure(own: u64, url: &Url, revision: i64, e: &Unanswered) {
    let what = match e {
        Unanswered::Refused(api::Error::FutureRev) => "cannot fetch hash from slow remote peer",
        Unanswered::Refused(api::Error::Compacted) => "cannot fetch hash from remote peer; local member is behind",
        Unanswered::Refused(api::Error::ClusterIDMismatch) => "cluster ID mismatch",
        _ => "failed hash kv request",
    };
    warn!(local_member_id = hex(own), requested_revision = revision, remote_peer_endpoint = %url, error = %e, "{what}");
}

/// Computes the local KV hash at the current revision.
fn hash(applied: &Applied, pace: &dyn Fn(usize)) -> Result<KvHash, Fatal> {
    applied.hash_kv(0, pace).map_err(|e| Fatal::new(format!("cannot hash the member's data: {e}")))
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

/// Runs the leader's periodic corruption checks.
struct Watchman {
    checker: Checker,
    shared: Arc<Shared>,
    core: Inbox,
    courtesy: Courtesy,
    /// The latest compact revision whose hash matched on all members.
    checked: i64,
}

/// Starts the corruption check thread if a periodic check is enabled.
///
/// # Errors
/// The thread could not be spawned.
pub fn start(config: &Config, checker: Checker, shared: &Arc<Shared>, core: &Inbox) -> Result<(), Fatal> {
    let data = Some(config.corrupt_check_time).filter(|every| !every.is_zero());
    let every = u64::try_from(config.compact_hash_check_time).unwrap_or(0);
    let compactions = Some(Duration::from_nanos(every)).filter(|_| config.enabled(Gate::CompactHashCheck));
    if data.is_none() && compactions.is_none() {
        return Ok(());
    }
    if let Some(interval) = data {
        info!(
            local_member_id = hex(checker.own),
            interval = go::format_duration(interval),
            "enabled corruption checking"
        );
    }
    let (shared, core) = (shared.clone(), core.clone());
    let watch = move || {
        let courtesy = Courtesy::new(shared.clone());
        Watchman { checker, shared, core, courtesy, checked: 0 }.watch(data, compactions);
    };
    // The thread is detached and runs until the process exits.
    background("corruption".into(), watch).map(drop).map_err(|e| Fatal::new(format!("cannot start a thread: {e}")))
}

impl Watchman {
    /// Runs the full hash check every `data` and the compaction hash check every `compactions`. `None` disables a check.
    fn watch(mut self, data: Option<Duration>, compactions: Option<Duration>) {
        let from_now = |every: Option<Duration>| every.map(|every| Instant::now() + every);
        let (mut data_at, mut compactions_at) = (from_now(data), from_now(compactions));
        while let Some(next) = data_at.into_iter().chain(compactions_at).min() {
            self.checker.runtime.block_on(async { sleep_until(next).await });
            if Some(next) == data_at {
                self.lead_only(Watchman::check_data);
                data_at = from_now(data);
            } else {
                self.lead_only(Watchman::check_compactions);
                compactions_at = from_now(compactions);
            }
        }
    }

    fn lead_only(&mut self, check: fn(&mut Watchman) -> Result<(), Fatal>) {
        if self.shared.leader_id.load(Ordering::Relaxed) != self.checker.own {
            return;
        }
        if let Err(e) = check(self) {
            warn!(error = %e, "failed to check hash KV");
        }
    }

    fn hash(&self, applied: &Applied) -> Result<KvHash, Fatal> {
        self.courtesy.begin();
        hash(applied, &|bytes| self.courtesy.step(bytes))
    }

    fn check_data(&mut self) -> Result<(), Fatal> {
        let applied = self.shared.applied.load_full();
        let before = self.hash(&applied)?;
        let answers = self.checker.runtime.block_on(self.checker.ask_all(&applied, before.revision));
        self.catch_up()?;
        let applied = self.shared.applied.load_full();
        let after = (self.hash(&applied)?, applied.revision());
        let answered: BTreeMap<u64, PeerHash> = answers.iter().filter_map(|(id, a)| Some((*id, (*a)?))).collect();
        if let Some((id, why)) = suspect(self.checker.own, before, after, &answered) {
            let peer = answered.get(&id);
            warn!(
                leader_revision = after.1,
                leader_compact_revision = before.compact_revision,
                leader_hash = before.hash,
                follower_revision = peer.map(|peer| peer.revision),
                follower_compact_revision = peer.map(|peer| peer.compact_revision),
                follower_hash = peer.map(|peer| peer.hash),
                follower_peer_id = peer.map(|_| hex(id)),
                "{why}"
            );
            // Go always blames the follower. If a quorum agrees, blame the members outside it, which may be the leader:
            // operators wipe the member that the alarm names.
            match compare_compaction(self.checker.own, before, &answers) {
                Verdict::Corrupt(minority) if minority != [0] => minority.into_iter().for_each(|id| self.alarm(id)),
                _ => self.alarm(id),
            }
        }
        let (compared, skipped_peer_ids) = split_comparable(before, &answers);
        if !skipped_peer_ids.is_empty() {
            warn!(?skipped_peer_ids, "peer corruption check was not able to check all peers");
        }
        info!(number_of_peers_checked = compared.len(), "finished peer corruption check");
        Ok(())
    }

    /// Performs a linearizable read, so that this member has applied everything committed before the call.
    fn catch_up(&self) -> Result<(), Fatal> {
        let (out, done) = oneshot::channel();
        let ticket = Ticket::then(move |outcome| drop(out.send(outcome.map(drop))));
        let request = Request::MemberList(pb::MemberListRequest { linearizable: true });
        let failed = |e: String| Fatal::new(format!("linearizable read failed: {e}"));
        self.core.send(Message::Call { ticket, who: Who::Member, request }).map_err(|e| failed(e.to_string()))?;
        let outcome = self.checker.runtime.block_on(done).map_err(|e| failed(e.to_string()))?;
        outcome.map_err(|e| failed(e.to_string()))
    }

    /// Compares the hashes of the newest finished compaction that all members have.
    fn check_compactions(&mut self) -> Result<(), Fatal> {
        let applied = self.shared.applied.load_full();
        let mut hashes: Vec<KvHash> =
            applied.compaction_hashes().iter().copied().filter(|hash| hash.revision > self.checked).collect();
        hashes.sort_unstable_by_key(|hash| std::cmp::Reverse(hash.revision));
        let leader_id = hex(self.checker.own);
        info!(
            local_member_id = leader_id,
            timeout = go::format_duration(self.checker.timeout),
            "starting compact hash check"
        );
        let mut number_of_hashes_checked = 0_u64;
        for hash in hashes {
            let answers = self.checker.runtime.block_on(self.checker.ask_all(&applied, hash.revision));
            let number_of_peers_checked = split_comparable(hash, &answers).0.len();
            number_of_hashes_checked += 1;
            match compare_compaction(self.checker.own, hash, &answers) {
                Verdict::Unknown => warn!(
                    number_of_peers_checked,
                    number_of_peers = answers.len(),
                    revision = hash.revision,
                    "compactRevision" = hash.compact_revision,
                    "skipped revision in compaction hash check; was not able to check all peers"
                ),
                Verdict::Same => {
                    if number_of_peers_checked > 0 {
                        info!(
                            number_of_peers_checked,
                            revision = hash.revision,
                            "compactRevision" = hash.compact_revision,
                            "successfully checked hash on whole cluster"
                        );
                    }
                    self.checked = hash.revision;
                    break;
                }
                Verdict::Corrupt(members) => {
                    let quorum_exist = members != [0];
                    let unidentified =
                        " but cannot identify the corrupted members, so intentionally set the memberID as 0";
                    error!(
                        leader_id,
                        leader_revision = hash.revision,
                        leader_compact_revision = hash.compact_revision,
                        leader_hash = hash.hash,
                        peer_ids = members.iter().copied().map(hex).collect::<Vec<_>>().join(","),
                        quorum_exist,
                        "Detected compaction hash mismatch{}",
                        if quorum_exist { "" } else { unidentified }
                    );
                    members.into_iter().for_each(|id| self.alarm(id));
                    break;
                }
            }
        }
        info!(number_of_hashes_checked, "finished compaction hash check");
        Ok(())
    }

    /// Raises the CORRUPT alarm for `member`. Sending fails only during shutdown, so errors are ignored.
    fn alarm(&self, member: u64) {
        drop(self.core.send(Message::Corrupt(member)));
    }
}
