//! The shadow's requests to the member: Status, serializable ranges, HashKV and one watch. Only a
//! login adds an entry to the log.
//!
//! They run on a thread of their own, so that a slow member does not keep the shadow from following
//! the WAL.

use super::settings::Load;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, KeyValue};
use api::pb::oxetcdpb::LimitsRequest;
use api::version::Version;
use api::{Identity, LogIndex, Revision};
use bytes::Bytes;
use client::{Client, Code};
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use store::Applied;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// Number of entries that the shadow may be behind for a comparison to be useful. Otherwise the
/// member may have compacted the revision, and its events would pile up.
pub const LAG_MAX: u64 = 20_000;
/// Maximum number of keys in a sampled range.
const SAMPLE_KEYS_MAX: i64 = 500;
/// Longest pause between Status requests that fail.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Time after which a HashKV call is given up.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// As a range's start, the first key. As its end, no upper bound.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// Keys that one Txn has deleted and put again, with its revision. They must not be read: Go etcd
/// loses such a key if it compacts at exactly that revision, and then crashes on the next read.
pub type UnsafeKeys = BTreeMap<Bytes, Revision>;

/// The shadow's latest state.
#[derive(Clone)]
pub struct Published {
    /// The consistent index of the snapshot file that it has come from.
    pub base: LogIndex,
    pub applied: Arc<Applied>,
    pub unsafe_keys: UnsafeKeys,
    /// Whether the WAL probably has further committed entries.
    pub is_behind: bool,
}

#[derive(Clone, Copy)]
pub struct MemberStatus {
    pub commit: LogIndex,
    /// The member's revision, which an entry up to `commit` has created.
    pub revision: Revision,
    pub version: Option<Version>,
    pub received: Instant,
}

pub enum Observation {
    Status(MemberStatus),
    /// A request has failed.
    Failure(String),
    /// The member's events of one revision.
    Events(Vec<Event>),
    Sample(Box<Sample>),
}

/// The comparison of one of the shadow's states with the member's at the same revision.
pub struct Sample {
    pub base: LogIndex,
    pub index: LogIndex,
    pub revision: Revision,
    /// Whether the member was still at that revision. The entries after the revision's own have
    /// then written nothing there either.
    pub is_current: bool,
    /// Number of keys at that revision.
    pub total_keys: u64,
    pub result: SampleResult,
}

pub enum SampleResult {
    SameRange {
        keys: usize,
        /// Number of keys in the equal ranges since the first key, including this range.
        swept_keys: u64,
    },
    DifferentRange {
        ours: Option<KeyValue>,
        theirs: Option<KeyValue>,
    },
    /// The hash covers the live keys, and all changes after the compaction.
    SameHash {
        compacted: Revision,
    },
    DifferentHash,
}

/// Returns a client for the endpoint that belongs to `member`, and checks that it may read.
pub async fn connect(config: client::Config, member: Identity) -> Result<Client, String> {
    let unreachable = |reasons: String| {
        format!(
            "cannot reach member {:x}; check --endpoints, and pass the TLS files and the user that \
             etcdctl needs{reasons}",
            member.member_id
        )
    };

    // Log in now, because the member takes a request without a token for the certificate's user.
    let connected = Client::connect(config.clone()).await;
    let client = connected.map_err(|e| unreachable(format!("\n{e}")))?;

    let mut reasons = String::new();
    for endpoint in &config.endpoints {
        let client = client.with_endpoint(endpoint);
        let read_all = client.get(ZERO).onward().serializable().with(|range| {
            // No key has been created at revision 1, so the member has no values to read.
            range.revision = 1;
            range.count_only = true;
        });

        let reason = match status(&client, member).await {
            Ok(_) => match read_all.await {
                Err(e) if !e.is(&api::Error::Compacted) => format!("cannot read all keys: {e}"),
                _ => return Ok(client),
            },
            Err(reason) => reason,
        };
        reasons += &format!("\n{endpoint}: {reason}");
    }

    Err(unreachable(reasons))
}

/// Returns whether the member is oxetcd. Its status does not say, but only oxetcd has this method.
pub async fn is_oxetcd(client: &Client) -> Result<bool, client::Error> {
    match client.send(LimitsRequest {}).await {
        Err(client::Error::Rpc { code: Code::Unimplemented, .. }) => Ok(false),
        Err(e) if !e.is(&api::Error::PermissionDenied) => Err(e),
        _ => Ok(true),
    }
}

/// Returns the number of keys at the latest revision of `state`.
pub fn count_keys(state: &Applied) -> u64 {
    let all = pb::RangeRequest { count_only: true, ..range_at(ZERO, ZERO, state.revision()) };
    state.range(&all).map_or(0, |all| all.count as u64)
}

/// Requests the status, and checks that the response is from `member`.
pub async fn status(client: &Client, member: Identity) -> Result<pb::StatusResponse, String> {
    let status = client.status().await.map_err(|e| e.to_string())?;

    let header = status.header.unwrap_or_default();
    if (header.cluster_id, header.member_id) != (member.cluster_id.0, member.member_id.0) {
        return Err(format!(
            "it is member {:x} of cluster {:x}",
            header.member_id, header.cluster_id
        ));
    }
    Ok(status)
}

/// Returns the member's commit index. Go etcd reads the two fields at different times.
pub fn commit_index(status: &pb::StatusResponse) -> LogIndex {
    LogIndex(status.raft_index.max(status.raft_applied_index))
}

/// Returns a request that reads `[key, range_end)` at `revision` without involving raft.
pub fn range_at(key: Bytes, range_end: Bytes, revision: Revision) -> pb::RangeRequest {
    pb::RangeRequest {
        key,
        range_end,
        revision: revision.0,
        serializable: true,
        ..Default::default()
    }
}

/// The progress of the sampled ranges through all keys.
struct Sweep {
    next_key: Bytes,
    /// Number of keys before `next_key` that were equal.
    keys: u64,
}

pub struct Observer {
    pub client: Client,
    pub member: Identity,
    pub load: Load,
    /// `None` while the shadow waits for a snapshot file.
    pub latest: watch::Receiver<Option<Published>>,
    /// Observations are dropped while this queue is full, and what they cover is not compared.
    pub observations: SyncSender<Observation>,
}

impl Observer {
    /// Compares the shadow with the member for as long as the future is polled.
    pub async fn run(self) {
        let (is_caught_up, may_watch) = watch::channel(false);
        tokio::join!(self.sample(is_caught_up), self.watch(may_watch));
    }

    fn send(&self, observation: Observation) {
        let _ = self.observations.try_send(observation);
    }

    async fn sample(&self, is_caught_up: watch::Sender<bool>) {
        let mut sweep = Sweep { next_key: ZERO, keys: 0 };
        let mut last_hash: Option<Instant> = None;
        let mut pause = Duration::ZERO;

        loop {
            // Take the shadow's state first, so that the member has usually reached it.
            let latest = self.latest.borrow().clone();
            let status = status(&self.client, self.member).await;
            self.send(match &status {
                Ok(status) => Observation::Status(MemberStatus {
                    commit: commit_index(status),
                    revision: Revision(status.header.map_or(0, |header| header.revision)),
                    version: Version::parse(&status.version),
                    received: Instant::now(),
                }),
                Err(reason) => Observation::Failure(format!("Status: {reason}")),
            });

            // Each attempt with a wrong password costs the member a bcrypt hash.
            pause = if status.is_ok() { Duration::ZERO } else { BACKOFF_MAX.min(2 * pause) };
            pause = pause.max(self.load.interval);

            let pair = latest.zip(status.ok());
            let is_near = |(ours, theirs): &(Published, pb::StatusResponse)| {
                theirs.raft_index <= ours.applied.index().0 + LAG_MAX
            };
            let pair = pair.filter(is_near);
            is_caught_up.send_replace(pair.is_some());

            if let Some((ours, theirs)) = pair
                && theirs.raft_applied_index >= ours.applied.index().0
            {
                let result = self.compare_range(&ours, &mut sweep).await;
                self.report(&ours, &theirs, "Range", result);

                // Hashes are rare, so one should cover all entries that the shadow can apply now.
                let is_worthwhile = ours.applied.index() > ours.base && !ours.is_behind;
                let is_due = |interval| last_hash.is_none_or(|last| last.elapsed() >= interval);
                if self.load.hash_interval.is_some_and(is_due) && is_worthwhile {
                    let result = self.compare_hash(ours.applied.clone(), &mut last_hash).await;
                    self.report(&ours, &theirs, "HashKV", result);
                }
            }

            sleep(pause).await;
        }
    }

    /// Sends the outcome of a comparison. `Ok(None)` means that there was nothing to compare.
    fn report(
        &self,
        ours: &Published,
        theirs: &pb::StatusResponse,
        method: &str,
        outcome: Result<Option<SampleResult>, client::Error>,
    ) {
        let revision = ours.applied.revision();
        let result = match outcome {
            Ok(Some(result)) => result,
            Ok(None) => return,
            // The member is ahead, and has compacted the revision.
            Err(e) if e.is(&api::Error::Compacted) => return,
            // The member has applied the same entries, but has written less.
            Err(e) if e.is(&api::Error::FutureRev) => {
                SampleResult::DifferentRange { ours: None, theirs: None }
            }
            Err(e) => return self.send(Observation::Failure(format!("{method}: {e}"))),
        };

        self.send(Observation::Sample(Box::new(Sample {
            base: ours.base,
            index: ours.applied.index(),
            revision,
            is_current: theirs.header.is_some_and(|header| header.revision == revision.0),
            total_keys: count_keys(&ours.applied),
            result,
        })));
    }

    /// Compares the next keys of `sweep`, and moves it past them. Consecutive ranges adjoin, so
    /// they also find keys that only the member has.
    async fn compare_range(
        &self,
        ours: &Published,
        sweep: &mut Sweep,
    ) -> Result<Option<SampleResult>, client::Error> {
        if self.load.range_bytes == 0 {
            return Ok(None);
        }

        let next_key = &mut sweep.next_key;
        if *next_key == ZERO {
            sweep.keys = 0;
        }
        while ours.unsafe_keys.contains_key(next_key) {
            *next_key = [next_key, &ZERO[..]].concat().into();
        }

        let Ok(request) = self.plan_range(ours, next_key.clone()) else { return Ok(None) };
        let Ok(expected) = ours.applied.range(&request) else { return Ok(None) };
        *next_key = request.range_end.clone();
        let actual = self.client.send(request).await?;

        let keys = expected.kvs.len().max(actual.kvs.len());
        Ok(Some(match (0..keys).find(|n| expected.kvs.get(*n) != actual.kvs.get(*n)) {
            None => {
                sweep.keys += keys as u64;
                SampleResult::SameRange { keys, swept_keys: sweep.keys }
            }
            Some(n) => SampleResult::DifferentRange {
                ours: expected.kvs.get(n).cloned(),
                theirs: actual.kvs.get(n).cloned(),
            },
        }))
    }

    /// Returns a range from `start` that fits the limits. It needs an end as well as a limit,
    /// because Go etcd counts all keys up to the end.
    fn plan_range(
        &self,
        state: &Published,
        start: Bytes,
    ) -> Result<pb::RangeRequest, store::Error> {
        let ours = &state.applied;
        let next_unsafe = state.unsafe_keys.range(start.clone()..).next();
        let end = next_unsafe.map_or(ZERO, |(key, _)| key.clone());

        let rest = range_at(start, end.clone(), ours.revision());
        let listing =
            pb::RangeRequest { limit: SAMPLE_KEYS_MAX + 1, keys_only: true, ..rest.clone() };
        let keys = ours.range(&listing)?.kvs;

        let mut bytes = 0;
        let mut count = 0;
        while count < keys.len().min(SAMPLE_KEYS_MAX as usize) && bytes < self.load.range_bytes {
            bytes += ours.pair_size(&keys[count].key).unwrap_or(0);
            count += 1;
        }

        let range_end = keys.get(count).map_or(end, |next| next.key.clone());
        Ok(pb::RangeRequest { range_end, limit: count as i64 + 1, ..rest })
    }

    /// Compares the hashes. Updates `last_hash` unless the member has not read its database.
    async fn compare_hash(
        &self,
        ours: Arc<Applied>,
        last_hash: &mut Option<Instant>,
    ) -> Result<Option<SampleResult>, client::Error> {
        // Without a live key, Go etcd's hash depends on how far its compaction has come.
        if count_keys(&ours) == 0 {
            return Ok(None);
        }

        let revision = ours.revision();
        let theirs = self.client.hash_kv(revision.0).timeout(HASH_TIMEOUT).await;
        if !theirs.as_ref().is_err_and(|e| e.is(&api::Error::Compacted)) {
            *last_hash = Some(Instant::now());
        }

        let theirs = theirs?;
        let hashing = tokio::task::spawn_blocking(move || ours.hash_kv(revision, &|_| ()));
        let Ok(Ok(ours)) = hashing.await else { return Ok(None) };

        if ours.compact_revision.0 != theirs.compact_revision {
            return Ok(None);
        }
        Ok(Some(match ours.hash == theirs.hash {
            true => SampleResult::SameHash { compacted: ours.compact_revision },
            false => SampleResult::DifferentHash,
        }))
    }

    /// Watches all keys while the shadow is caught up, and until the limit of an interval is used.
    ///
    /// A new watch always starts at the member's current revision, because Go etcd reads its
    /// history repeatedly for one that starts in the past. Only after a brief disconnection does
    /// the client resume where it was.
    async fn watch(&self, mut is_caught_up: watch::Receiver<bool>) {
        let mut open = None;

        while is_caught_up.wait_for(|is_caught_up| *is_caught_up).await.is_ok() {
            let interval_end = Instant::now() + self.load.interval;
            let mut bytes = 0;

            while bytes < self.load.watch_bytes && *is_caught_up.borrow() {
                let all_keys =
                    pb::WatchCreateRequest { key: ZERO, range_end: ZERO, ..Default::default() };
                let watch = open.get_or_insert_with(|| self.client.watch_with(all_keys));

                let events = match timeout_at(interval_end, watch.next_events()).await {
                    Ok(Ok(events)) => events,
                    Ok(Err(_)) => {
                        open = None;
                        break;
                    }
                    Err(_) => break,
                };

                bytes += events.iter().map(|event| event.encoded_len() as u64).sum::<u64>();
                for revision in events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
                    self.send(Observation::Events(revision.to_vec()));
                }
                if Instant::now() >= interval_end {
                    break;
                }
            }

            if bytes >= self.load.watch_bytes || !*is_caught_up.borrow() {
                open = None;
            }
            tokio::time::sleep_until(interval_end).await;
        }
    }
}

pub fn revision_of(event: &Event) -> Revision {
    Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision))
}
