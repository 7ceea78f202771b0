//! Forwards leader-only client requests to the leader's peer port (etcd `LeaseRenew`,
//! `LeaseTimeToLive`, `PromoteMember`), and fetches peer versions.
//!
//! Only the leader tracks lease expiry and learner progress. Because the leader can change, a
//! request is retried until it gets a response or times out.

use super::core::Message;
use super::{Inbox, Responder, Shared, spawn};
use api::pb::etcdserverpb as pb;
use member::member::Outcome;
use member::{Fatal, Principal, Request, Response, access};
use rafthttp::{Connector, MemberInfo, PeerClient, PeerError, Url};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Maximum number of requests that wait to be forwarded; more fail with `too many requests`. It
/// equals the capacity of the core's inbox, so that a follower accepts every burst of keepalives
/// that the leader would accept.
const WAITING_MAX: usize = super::start::INBOX_MAX;
/// Maximum number of concurrently forwarded requests. Each uses its own connection, and a client
/// may renew thousands of leases at once.
const MAX_CONCURRENT: usize = 128;
/// Delay between attempts to reach the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
enum Job {
    /// Forward a client request to the leader.
    Leader { responder: Responder, principal: Principal, request: Request },
    /// Fetch the members' versions and send them to the core thread.
    Versions(Inbox),
}

/// A handle to the thread that forwards requests to the leader.
#[derive(Clone)]
pub struct Forwarder {
    jobs: mpsc::UnboundedSender<Job>,
    waiting: Arc<AtomicUsize>,
}

impl Forwarder {
    /// Starts the forwarding thread. `limit` is the request timeout (etcd `ReqTimeout`).
    ///
    /// # Errors
    /// The thread or its runtime could not be created.
    pub fn start(
        shared: Arc<Shared>,
        connector: Arc<dyn Connector>,
        limit: Duration,
    ) -> Result<Forwarder, Fatal> {
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Fatal::new(format!("cannot start the forwarder: {e}")))?;
        let waiting = Arc::<AtomicUsize>::default();
        let (count, client) = (waiting.clone(), new_client(connector));
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT));
        spawn("forwarder", move || {
            runtime.block_on(async move {
                while let Some(job) = queue.recv().await {
                    let context = JobContext {
                        shared: shared.clone(),
                        client: client.clone(),
                        permits: permits.clone(),
                    };
                    tokio::spawn(run_job(job, context, limit, count.clone()));
                }
            });
        })?;
        Ok(Forwarder { jobs, waiting })
    }

    /// Forwards a request to the leader, or rejects it if too many are waiting.
    pub fn forward(&self, responder: Responder, principal: Principal, request: Request) {
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= WAITING_MAX {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return responder.respond(Err(api::Error::RequestTooManyRequests));
        }
        // Sending cannot fail, because the forwarding thread runs until the process exits.
        drop(self.jobs.send(Job::Leader { responder, principal, request }));
    }

    /// Fetches the members' versions in the background and sends them to `core`. The core requests
    /// this only periodically, so it has no queue limit.
    pub fn fetch_versions(&self, core: Inbox) {
        drop(self.jobs.send(Job::Versions(core)));
    }
}

/// The shared state, HTTP client and concurrency limit that a forwarding task uses.
struct JobContext {
    shared: Arc<Shared>,
    client: PeerClient,
    permits: Arc<Semaphore>,
}

async fn run_job(job: Job, context: JobContext, limit: Duration, waiting: Arc<AtomicUsize>) {
    let JobContext { shared, client, permits } = context;
    match job {
        Job::Leader { responder, principal, request } => {
            let before = shared.applied.load_full();
            // Give a promotion the whole timeout in one attempt. A retry that overlapped the first
            // attempt would fail because the member is no longer a learner.
            let is_promotion = matches!(request, Request::MemberPromote(_));
            let client = if is_promotion { client.with_timeout(limit) } else { client };
            let outcome = timeout(
                limit,
                forward_with_retry(&shared, &client, &permits, &principal, &request),
            )
            .await;
            let (revision, now) = (before.auth().revision(), shared.applied.load());
            let checked = |response: Response| {
                access::check_forwarded(&principal, &request, &response, revision, &now)
                    .map(|()| response)
            };
            let outcome = outcome.map(|outcome| outcome.and_then(checked));
            let timeout_error = match shared.leader_id.load(Ordering::Relaxed) {
                0 => api::Error::NoLeader,
                _ => api::Error::Timeout,
            };
            responder.respond(outcome.unwrap_or(Err(timeout_error)));
            waiting.fetch_sub(1, Ordering::Relaxed);
        }
        Job::Versions(core) => {
            let versions = versions(&shared, &client).await;
            // Drop the result if the inbox is full; the core requests the versions again later.
            drop(core.try_send(Message::Versions(versions)));
        }
    }
}

fn new_client(connector: Arc<dyn Connector>) -> PeerClient {
    // Keep each attempt well below the request timeout, to leave time for retries.
    let (dial_timeout, timeout) = (Duration::from_secs(1), Duration::from_secs(2));
    PeerClient::new(connector, dial_timeout, timeout)
}

/// Fetches the server version of every member, including this one. An unreachable member maps to
/// `None`.
async fn versions(shared: &Shared, client: &PeerClient) -> BTreeMap<u64, Option<String>> {
    let mut tasks = JoinSet::new();
    for member in shared.applied.load().members() {
        let client = client.clone();
        tasks.spawn(async move {
            let urls =
                Url::parse_list(member.peer_ur_ls.iter().map(String::as_str)).unwrap_or_default();
            for url in urls {
                if let Ok(versions) = rafthttp::versions(&client, &url).await {
                    return (member.id, Some(versions.server));
                }
            }
            (member.id, None)
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Sends the request to the current leader until it gets a response. The caller must apply a
/// timeout.
async fn forward_with_retry(
    shared: &Shared,
    client: &PeerClient,
    permits: &Semaphore,
    principal: &Principal,
    request: &Request,
) -> Outcome {
    loop {
        for url in leader_urls(shared) {
            let _permit = permits.acquire().await.expect("the semaphore is never closed");
            // Boxed, so that the many requests that only wait for a permit stay small.
            match Box::pin(forward_once(shared, client, &url, principal, request)).await {
                Ok(response) => return Ok(response),
                Err(PeerError::Rejected(e)) => return Err(e),
                Err(PeerError::Failed(reason)) => tracing::debug!(
                    error = reason,
                    "failed to forward request to the leader; retrying"
                ),
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn leader_urls(shared: &Shared) -> Vec<Url> {
    let leader = shared.leader_id.load(Ordering::Relaxed);
    let members = shared.applied.load().members();
    let urls =
        members.iter().find(|m| m.id == leader).map(|m| m.peer_ur_ls.clone()).unwrap_or_default();
    Url::parse_list(urls.iter().map(String::as_str)).unwrap_or_default()
}

async fn forward_once(
    shared: &Shared,
    client: &PeerClient,
    url: &Url,
    principal: &Principal,
    request: &Request,
) -> Result<Response, PeerError> {
    // As in Go etcd, take the header before forwarding, so that a client that watches from its
    // revision misses no events.
    let header = Some(shared.applied.load().header());
    match request {
        Request::LeaseKeepAlive(r) => {
            let ttl = match rafthttp::renew_lease(client, url, r.id).await {
                // Report a missing lease as TTL 0, as the leader does for its own clients.
                Err(PeerError::Rejected(api::Error::LeaseNotFound)) => 0,
                other => other?,
            };
            Ok(Response::LeaseKeepAlive(pb::LeaseKeepAliveResponse { header, id: r.id, ttl }))
        }
        Request::LeaseTimeToLive(r) => {
            let not_found =
                pb::LeaseTimeToLiveResponse { header, id: r.id, ttl: -1, ..Default::default() };
            match rafthttp::lease_time_to_live(client, url, r.id, r.keys).await {
                Ok(lease) => Ok(Response::LeaseTimeToLive(pb::LeaseTimeToLiveResponse {
                    ttl: lease.ttl,
                    granted_ttl: lease.granted_ttl,
                    keys: lease.keys,
                    ..not_found
                })),
                Err(PeerError::Rejected(api::Error::LeaseNotFound)) => {
                    Ok(Response::LeaseTimeToLive(not_found))
                }
                Err(e) => Err(e),
            }
        }
        Request::MemberPromote(r) => {
            let members = rafthttp::promote(client, url, r.id, principal.token())
                .await?
                .into_iter()
                .map(member)
                .collect();
            let header = header.map(|header| pb::ResponseHeader { revision: 0, ..header });
            Ok(Response::MemberPromote(pb::MemberPromoteResponse { header, members }))
        }
        other => Err(PeerError::Failed(format!("request type cannot be forwarded: {other:?}"))),
    }
}

fn member(info: MemberInfo) -> pb::Member {
    pb::Member {
        id: info.id,
        name: info.name,
        peer_ur_ls: info.peer_urls,
        client_ur_ls: info.client_urls,
        is_learner: info.is_learner,
    }
}
