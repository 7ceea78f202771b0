//! The proxy's LeaseKeepAlive service. Client streams share an upstream stream, and
//! near-simultaneous requests for the same lease are coalesced.
//!
//! Unlike Go etcd's proxy, this one never renews a lease on its own, so a lease does not outlive
//! its clients by an extra TTL.

use api::pb::etcdserverpb as pb;
use client::{Client, Method};
use oxetcd_net::producer;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;

const KEEP_ALIVE: Method = Method { path: "/etcdserverpb.Lease/LeaseKeepAlive", repeatable: true };
/// Maximum number of responses queued for a client. The proxy stops reading the client's requests
/// while the queue is full.
const RESPONSES_MAX: usize = 64;
/// Keepalives for one lease within this window share one request to the cluster. The window is
/// short because a client counts the TTL from its own request, although the shared renewal may be
/// this much older.
const COALESCE_WINDOW: Duration = Duration::from_millis(100);
/// An upstream stream is abandoned if a request gets no response for this long, because the member
/// may be stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const STREAM_CLOSED: &str = "lease keepalive stream to the cluster was closed";
const STREAM_STALLED: &str = "lease keepalive stream to the cluster timed out";

/// Forwards the lease keepalives of all proxy clients.
#[derive(Debug)]
pub struct LeaseProxy {
    client: Client,
    /// One keepalive stream to the cluster for each combination of auth token and require-leader
    /// flag. Each is dropped when its last client disconnects.
    shared: Mutex<HashMap<StreamOptions, Weak<SharedStream>>>,
}

/// The request metadata that must match for clients to share an upstream stream.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct StreamOptions {
    pub token: Option<String>,
    pub leader_required: bool,
}

api::debug_without_secrets!(StreamOptions { leader_required });

/// An upstream keepalive stream shared by several clients.
#[derive(Debug)]
struct SharedStream {
    client: Client,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Sender for upstream requests, or `None` if no stream is open.
    out: Option<mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>>,
    /// When the stream last received a response.
    last_response: Option<Instant>,
    /// Number of the current keepalive stream to the cluster, incremented on each reopen. It keeps
    /// the cleanup of a closed stream from affecting its replacement.
    generation: u64,
    /// Keepalives awaiting the cluster's response, oldest first, by upstream stream number
    /// (`generation`) and lease ID. The stream number keeps a response on a reopened stream from
    /// completing a request sent on an earlier one.
    waiting: HashMap<(u64, i64), VecDeque<PendingRenewal>>,
}

/// An upstream keepalive request and the clients waiting for its response.
#[derive(Debug)]
struct PendingRenewal {
    sent_at: Instant,
    waiters: Vec<oneshot::Sender<RenewalResult>>,
}

type RenewalResult = Result<pb::LeaseKeepAliveResponse, Status>;

impl LeaseProxy {
    /// Creates a lease proxy that forwards keepalives through `client`.
    pub fn new(client: Client) -> Arc<LeaseProxy> {
        Arc::new(LeaseProxy { client, shared: Mutex::default() })
    }

    fn shared(&self, options: &StreamOptions) -> Arc<SharedStream> {
        let mut all = self.shared.lock();
        all.retain(|_, shared| shared.strong_count() > 0);
        if let Some(shared) = all.get(options).and_then(Weak::upgrade) {
            return shared;
        }

        let client = self.client.with_token(options.token.clone());
        let client = if options.leader_required { client.with_leader_required() } else { client };
        let shared = Arc::new(SharedStream { client, state: Mutex::default() });
        all.insert(options.clone(), Arc::downgrade(&shared));
        shared
    }

    /// Serves a client's keepalive stream. Responses are sent in request order.
    pub fn serve(
        &self,
        options: &StreamOptions,
        requests: grpc::RequestReader,
    ) -> impl Stream<Item = RenewalResult> + Unpin + use<> {
        let shared = self.shared(options);
        let renewals = producer::spawn(RESPONSES_MAX, grpc::aborted_status, {
            let shared = shared.clone();
            |renewals| read_requests(shared, requests, renewals)
        });

        Box::pin(renewals.then(move |renewal| {
            // Capturing `shared` keeps the stream to the cluster open after the reader has ended. A
            // client that half-closes still expects its outstanding responses.
            let _keep_open = &shared;
            async { renewal?.await.unwrap_or_else(|_| Err(Status::unavailable(STREAM_CLOSED))) }
        }))
    }
}

/// Starts a renewal for each of a client's requests, and passes its pending result to `renewals`.
async fn read_requests(
    shared: Arc<SharedStream>,
    mut requests: grpc::RequestReader,
    renewals: mpsc::Sender<oneshot::Receiver<RenewalResult>>,
) -> Result<(), Status> {
    while let Some(request) = requests.next::<pb::LeaseKeepAliveRequest>().await? {
        let renewal = shared.renew(request.id);
        if requests.pause_for(renewals.send(renewal)).await?.is_err() {
            break;
        }
    }
    Ok(())
}

impl SharedStream {
    /// Sends a keepalive for `lease` to the cluster, or joins one sent within `COALESCE_WINDOW`,
    /// and returns a receiver for the result. The send queue needs no limit because each client's
    /// outstanding requests are limited.
    fn renew(self: &Arc<Self>, lease: i64) -> oneshot::Receiver<RenewalResult> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        let out = self.stream(&mut state);

        let key = (state.generation, lease);
        let waiting = state.waiting.entry(key).or_default();
        if let Some(pending) = waiting.back_mut()
            && pending.sent_at.elapsed() < COALESCE_WINDOW
        {
            pending.waiters.push(sender);
            return receiver;
        }

        let is_sent = out.send(pb::LeaseKeepAliveRequest { id: lease }).is_ok();
        if is_sent {
            waiting.push_back(PendingRenewal { sent_at: Instant::now(), waiters: vec![sender] });
        } else {
            // The stream to the cluster has closed. Fail this keepalive, and any others pending for
            // the lease, by dropping their result senders.
            state.waiting.remove(&key);
        }
        receiver
    }

    fn stream(
        self: &Arc<Self>,
        state: &mut State,
    ) -> mpsc::UnboundedSender<pb::LeaseKeepAliveRequest> {
        if let Some(out) = state.out.clone().filter(|out| !out.is_closed()) {
            return out;
        }

        let (out, requests) = mpsc::unbounded_channel();
        state.out = Some(out.clone());
        state.last_response = None;
        state.generation += 1;

        let task = SharedStream::run(
            Arc::downgrade(self),
            self.client.clone(),
            state.generation,
            requests,
        );
        tokio::spawn(task);
        out
    }

    /// Dispatches upstream responses until the stream closes, stalls or has no clients left.
    async fn run(
        shared: Weak<SharedStream>,
        client: Client,
        generation: u64,
        requests: mpsc::UnboundedReceiver<pb::LeaseKeepAliveRequest>,
    ) {
        // Both futures return `None` if the last client has disconnected.
        let responses = async {
            let opened = client.stream::<_, pb::LeaseKeepAliveResponse>(
                KEEP_ALIVE,
                UnboundedReceiverStream::new(requests),
            );
            let mut stream = match opened.await {
                Err(e) => return Some(Status::from(e)),
                Ok(stream) => stream,
            };

            loop {
                match stream.next().await {
                    Ok(Some(response)) => shared.upgrade()?.on_response(generation, response),
                    Ok(None) => return Some(Status::unavailable(STREAM_CLOSED)),
                    Err(e) => return Some(Status::from(e)),
                }
            }
        };

        let stall = async {
            loop {
                tokio::time::sleep(STALL_TIMEOUT / 4).await;
                if shared.upgrade()?.is_stalled(generation) {
                    return Some(Status::unavailable(STREAM_STALLED));
                }
            }
        };

        let status = tokio::select! {
            status = responses => status,
            status = stall => status,
        };
        let Some(status) = status else { return };
        if let Some(shared) = shared.upgrade() {
            shared.close(generation, &status);
        }
    }

    fn on_response(&self, generation: u64, response: pb::LeaseKeepAliveResponse) {
        let completed = {
            let mut state = self.state.lock();
            state.last_response = Some(Instant::now());

            let key = (generation, response.id);
            let completed = state.waiting.get_mut(&key).and_then(VecDeque::pop_front);
            if state.waiting.get(&key).is_some_and(VecDeque::is_empty) {
                state.waiting.remove(&key);
            }
            completed
        };

        let Some(pending) = completed else { return };
        for waiter in pending.waiters {
            // Ignore a send error: it only means that the client has disconnected.
            let _ = waiter.send(Ok(response));
        }
    }

    fn is_stalled(&self, generation: u64) -> bool {
        let state = self.state.lock();
        // A member that recently responded to other requests is busy, not stalled.
        if state.last_response.is_some_and(|received_at| received_at.elapsed() < STALL_TIMEOUT) {
            return false;
        }

        let mut queues = state.waiting.iter().filter(|((stream, _), _)| *stream == generation);
        queues.any(|(_, waiting)| {
            waiting.front().is_some_and(|pending| pending.sent_at.elapsed() >= STALL_TIMEOUT)
        })
    }

    fn close(&self, generation: u64, status: &Status) {
        let waiters = {
            let mut state = self.state.lock();
            if state.generation == generation {
                state.out = None;
            }

            let orphaned = state.waiting.extract_if(|(stream, _), _| *stream == generation);
            orphaned
                .flat_map(|(_, waiting)| waiting)
                .flat_map(|pending| pending.waiters)
                .collect::<Vec<_>>()
        };

        for waiter in waiters {
            let _ = waiter.send(Err(status.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A closed keepalive stream to the cluster may be cleaned up after its replacement has opened.
    /// The cleanup must fail only the old stream's requests.
    #[tokio::test]
    async fn closing_old_stream_does_not_affect_successor() {
        let config = client::Config { endpoints: vec!["127.0.0.1:1".into()], ..Default::default() };
        let client = Client::connect(config).await.expect("connecting is lazy");
        let shared = Arc::new(SharedStream { client, state: Mutex::default() });
        let (ended, _) = mpsc::unbounded_channel();
        *shared.state.lock() = State { out: Some(ended), generation: 1, ..State::default() };
        let (waiter, mut old) = oneshot::channel();
        let pending = PendingRenewal { sent_at: Instant::now(), waiters: vec![waiter] };
        shared.state.lock().waiting.insert((1, 7), VecDeque::from([pending]));

        let mut new = shared.renew(7);
        let response = pb::LeaseKeepAliveResponse { id: 7, ttl: 3, ..Default::default() };
        shared.close(1, &Status::unavailable(STREAM_CLOSED));

        assert_eq!(
            old.try_recv().expect("result is ready").expect_err("old stream is closed").message(),
            STREAM_CLOSED
        );
        assert!(new.try_recv().is_err(), "the request on the new stream must still be pending");

        shared.on_response(2, response);
        assert_eq!(new.try_recv().expect("result is ready").expect("renewal succeeds"), response);
    }

    /// Simulates a stalled member, which accepts connections but never responds.
    #[tokio::test]
    async fn stalled_member_fails_pending_renewals() {
        let listener =
            std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let address = listener.local_addr().expect("listener has an address").to_string();
        let client =
            Client::new(&client::Config { endpoints: vec![address], ..Default::default() })
                .expect("a client");
        let shared = Arc::new(SharedStream { client, state: Mutex::default() });

        tokio::time::pause();
        let first = shared.renew(7);
        let coalesced = shared.renew(7);
        tokio::time::resume();
        assert_eq!(
            shared.state.lock().waiting[&(1, 7)].len(),
            1,
            "simultaneous renewals share one request"
        );

        tokio::time::sleep(2 * COALESCE_WINDOW).await;
        let later = shared.renew(7);
        assert_eq!(
            shared.state.lock().waiting[&(1, 7)].len(),
            2,
            "a later renewal needs its own request"
        );

        for waiter in [first, coalesced, later] {
            assert_eq!(
                waiter.await.expect("result is sent").expect_err("renewal times out").message(),
                STREAM_STALLED
            );
        }
        assert!(shared.state.lock().out.is_none(), "the stalled stream must be discarded");
    }
}
