//! The proxy's LeaseKeepAlive service. Client streams share an upstream stream, and near-simultaneous requests for the same lease are coalesced.
//!
//! Unlike Go etcd's proxy, this one never renews a lease on its own, so a lease does not outlive its clients by an extra TTL.

use api::pb::etcdserverpb as pb;
use client::{Client, Method};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::Status;

const KEEP_ALIVE: Method = Method { path: "/etcdserverpb.Lease/LeaseKeepAlive", repeatable: true };
/// Maximum number of responses queued for a client. The proxy stops reading the client's requests while the queue is full.
const ANSWERS_MAX: usize = 64;
/// Keepalives for one lease within this window share an upstream request. It is short because a client measures the TTL from its own request.
const TOGETHER: Duration = Duration::from_millis(100);
/// An upstream stream is abandoned if a request gets no response for this long, because the member may be stalled.
const SILENCE: Duration = Duration::from_secs(3);
const ENDED: &str = "lease keepalive stream to the cluster was closed";
const SILENT: &str = "lease keepalive stream to the cluster timed out";

/// Forwards the lease keepalives of all proxy clients.
#[derive(Debug)]
pub struct Renewals {
    client: Client,
    /// One upstream stream per distinct `StreamOptions`. Each is dropped when its last client disconnects.
    shared: Mutex<HashMap<Terms, Weak<Shared>>>,
}

/// The request metadata that must match for clients to share an upstream stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Terms {
    pub token: Option<String>,
    pub leader_required: bool,
}

/// An upstream keepalive stream shared by several clients.
#[derive(Debug)]
struct Shared {
    client: Client,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Sender for upstream requests, or `None` if no stream is open.
    out: Option<mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>>,
    /// When the stream last received a response.
    heard: Option<Instant>,
    /// Generation of the current stream, so that closing an old stream does not affect its successor.
    opened: u64,
    /// Pending requests by stream generation and lease ID, in send order, which is also response order. A response on a new stream never completes a request from an old one.
    waiting: HashMap<(u64, i64), VecDeque<Asked>>,
}

/// An upstream keepalive request and the clients waiting for its response.
#[derive(Debug)]
struct Asked {
    at: Instant,
    answers: Vec<oneshot::Sender<Outcome>>,
}

type Outcome = Result<pb::LeaseKeepAliveResponse, Status>;

impl Renewals {
    /// Creates a lease proxy that forwards keepalives through `client`.
    pub fn new(client: Client) -> Arc<Renewals> {
        Arc::new(Renewals { client, shared: Mutex::default() })
    }

    fn shared(&self, terms: &Terms) -> Arc<Shared> {
        let mut all = self.shared.lock();
        all.retain(|_, shared| shared.strong_count() > 0);
        if let Some(shared) = all.get(terms).and_then(Weak::upgrade) {
            return shared;
        }
        let client = self.client.with_token(terms.token.clone());
        let client = if terms.leader_required { client.with_leader_required() } else { client };
        let shared = Arc::new(Shared { client, state: Mutex::default() });
        all.insert(terms.clone(), Arc::downgrade(&shared));
        shared
    }

    /// Serves a client's keepalive stream. Responses are sent in request order.
    pub fn serve(
        &self,
        terms: &Terms,
        mut requests: tonic::Streaming<pb::LeaseKeepAliveRequest>,
    ) -> ReceiverStream<Outcome> {
        let (out, answers) = mpsc::channel(ANSWERS_MAX);
        let shared = self.shared(terms);
        tokio::spawn(async move {
            // Keep the upstream stream open until the last response, because a client that half-closes still expects it.
            let held = shared.clone();
            // The task also stops if the client disconnects while idle.
            let (queue, queued) = mpsc::channel(ANSWERS_MAX);
            let take = async move {
                while let Some(Ok(request)) = requests.next().await {
                    if queue.send(shared.renew(request.id)).await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                ((), ()) = async { tokio::join!(take, give(queued, &out)) } => {}
                () = out.closed() => {}
            }
            drop(held);
        });
        ReceiverStream::new(answers)
    }
}

/// Sends responses in request order, stopping after the first error.
async fn give(mut queued: mpsc::Receiver<oneshot::Receiver<Outcome>>, out: &mpsc::Sender<Outcome>) {
    while let Some(answer) = queued.recv().await {
        let outcome = answer.await.unwrap_or_else(|_| Err(Status::unavailable(ENDED)));
        let is_over = outcome.is_err();
        if out.send(outcome).await.is_err() || is_over {
            return;
        }
    }
}

impl Shared {
    /// Requests a lease renewal and returns a receiver for the result. The upstream queue is bounded by the clients' in-flight requests.
    fn renew(self: &Arc<Self>, lease: i64) -> oneshot::Receiver<Outcome> {
        let (answer, answered) = oneshot::channel();
        let mut state = self.state.lock();
        let out = self.stream(&mut state);
        let key = (state.opened, lease);
        let waiting = state.waiting.entry(key).or_default();
        if let Some(asked) = waiting.back_mut().filter(|asked| asked.at.elapsed() < TOGETHER) {
            asked.answers.push(answer);
        } else if out.send(pb::LeaseKeepAliveRequest { id: lease }).is_ok() {
            waiting.push_back(Asked { at: Instant::now(), answers: vec![answer] });
        } else {
            // The stream has closed and is about to fail its waiters. Fail this request immediately.
            state.waiting.remove(&key);
        }
        answered
    }

    fn stream(self: &Arc<Self>, state: &mut State) -> mpsc::UnboundedSender<pb::LeaseKeepAliveRequest> {
        if let Some(out) = state.out.clone().filter(|out| !out.is_closed()) {
            return out;
        }
        let (out, requests) = mpsc::unbounded_channel();
        (state.out, state.heard) = (Some(out.clone()), None);
        state.opened += 1;
        tokio::spawn(Shared::run(Arc::downgrade(self), self.client.clone(), state.opened, requests));
        out
    }

    /// Dispatches upstream responses until the stream closes, stalls or has no clients left.
    async fn run(
        shared: Weak<Shared>,
        client: Client,
        number: u64,
        requests: mpsc::UnboundedReceiver<pb::LeaseKeepAliveRequest>,
    ) {
        let answers = async {
            let opened =
                client.stream::<_, pb::LeaseKeepAliveResponse>(KEEP_ALIVE, UnboundedReceiverStream::new(requests));
            let mut stream = match opened.await {
                Err(e) => return Some(Status::from(e)),
                Ok(stream) => stream,
            };
            loop {
                match stream.next().await {
                    Ok(Some(response)) => shared.upgrade()?.tell(number, response),
                    Ok(None) => return Some(Status::unavailable(ENDED)),
                    Err(e) => return Some(Status::from(e)),
                }
            }
        };
        let silence = async {
            loop {
                tokio::time::sleep(SILENCE / 4).await;
                if shared.upgrade()?.is_silent(number) {
                    return Some(Status::unavailable(SILENT));
                }
            }
        };
        let status = tokio::select! {
            status = answers => status,
            status = silence => status,
        };
        let Some(status) = status else { return };
        if let Some(shared) = shared.upgrade() {
            shared.end(number, &status);
        }
    }

    fn tell(&self, number: u64, response: pb::LeaseKeepAliveResponse) {
        let answered = {
            let (mut state, key) = (self.state.lock(), (number, response.id));
            state.heard = Some(Instant::now());
            let answered = state.waiting.get_mut(&key).and_then(VecDeque::pop_front);
            if state.waiting.get(&key).is_some_and(VecDeque::is_empty) {
                state.waiting.remove(&key);
            }
            answered
        };
        for answer in answered.into_iter().flat_map(|asked| asked.answers) {
            // The client may have disconnected.
            drop(answer.send(Ok(response)));
        }
    }

    fn is_silent(&self, number: u64) -> bool {
        let state = self.state.lock();
        // A member that recently responded to other requests is busy, not stalled.
        if state.heard.is_some_and(|heard| heard.elapsed() < SILENCE) {
            return false;
        }
        let mut oldest = state.waiting.iter().filter(|((stream, _), _)| *stream == number);
        oldest.any(|(_, waiting)| waiting.front().is_some_and(|asked| asked.at.elapsed() >= SILENCE))
    }

    fn end(&self, number: u64, status: &Status) {
        let waiting = {
            let mut state = self.state.lock();
            if state.opened == number {
                state.out = None;
            }
            let of_this = state.waiting.extract_if(|(stream, _), _| *stream == number);
            of_this.flat_map(|(_, waiting)| waiting).flat_map(|asked| asked.answers).collect::<Vec<_>>()
        };
        for answer in waiting {
            drop(answer.send(Err(status.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The closing of an upstream stream may be handled after its successor has been opened.
    #[tokio::test]
    async fn an_old_stream_takes_nothing_from_the_next() {
        let nobody = client::Config { endpoints: vec!["127.0.0.1:1".into()], ..Default::default() };
        let client = Client::connect(nobody).await.expect("connecting is lazy");
        let shared = Arc::new(Shared { client, state: Mutex::default() });
        let (ended, _) = mpsc::unbounded_channel();
        *shared.state.lock() = State { out: Some(ended), opened: 1, ..State::default() };
        let (answer, mut old) = oneshot::channel();
        let asked = Asked { at: Instant::now(), answers: vec![answer] };
        shared.state.lock().waiting.insert((1, 7), VecDeque::from([asked]));

        let mut new = shared.renew(7);
        let response = pb::LeaseKeepAliveResponse { id: 7, ttl: 3, ..Default::default() };
        shared.end(1, &Status::unavailable(ENDED));
        assert_eq!(old.try_recv().expect("an answer").expect_err("it has ended").message(), ENDED);
        assert!(new.try_recv().is_err(), "the request on the new stream must still be pending");
        shared.tell(2, response);
        assert_eq!(new.try_recv().expect("an answer").expect("a renewal"), response);
    }

    /// Simulates a stalled member, which accepts connections but never responds.
    #[tokio::test]
    async fn who_waits_for_a_silent_member_is_told_to_ask_again() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
        let address = silent.local_addr().expect("listener has an address").to_string();
        let client = Client::new(&client::Config { endpoints: vec![address], ..Default::default() }).expect("a client");
        let shared = Arc::new(Shared { client, state: Mutex::default() });
        let (first, together) = (shared.renew(7), shared.renew(7));
        assert_eq!(shared.state.lock().waiting[&(1, 7)].len(), 1, "simultaneous renewals share one request");
        tokio::time::sleep(2 * TOGETHER).await;
        let later = shared.renew(7);
        assert_eq!(shared.state.lock().waiting[&(1, 7)].len(), 2, "a later renewal needs its own request");
        for answer in [first, together, later] {
            assert_eq!(answer.await.expect("an answer").expect_err("none of the cluster").message(), SILENT);
        }
        assert!(shared.state.lock().out.is_none(), "the stalled stream must be discarded");
    }
}
