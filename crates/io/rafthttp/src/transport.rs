//! The `Transport` handle, the set of known peers, and message routing (rafthttp's `transport.go`
//! and `peer.go`).
//!
//! | message | route |
//! |---|---|
//! | to an unknown member | dropped |
//! | to a remote (a sender known only from its own requests) | `POST /raft` |
//! | MsgSnap | `POST /raft`, or [`Transport::send_snapshot`] if it has a database snapshot |
//! | MsgApp | msgapp stream, else message stream, else `POST /raft` |
//! | any other | message stream, else `POST /raft` |

use crate::bulk::BulkCounter;
use crate::check::{
    CLUSTER_ID, MIN_CLUSTER_VERSION, MISMATCH_MEMBER, PEER_URLS, REMOVED_MEMBER, SERVER_FROM,
    SERVER_VERSION, hex,
};
use crate::http::Dialer;
use crate::io::{Acceptor, BoxedIo, Connector, IO_TIMEOUT};
use crate::link::Link;
use crate::local::{DbSnapshotSource, LocalMember, PeerIdentity};
use crate::meters::Meters;
use crate::receive::DB_SNAPSHOTS_MAX;
use crate::serve::{self, BodyBudget, Listener};
use crate::stream::{EnqueueResult, Kind, Writer};
use crate::url::Url;
use crate::{outgoing, pipeline, probe, reader, snapshot};
use api::MemberId;
use api::raft::{Message, MessageType};
use http::{HeaderMap, HeaderName, HeaderValue};
use metrics::PeerMetrics;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::AbortHandle;

/// Maximum size of the entries that [`Transport::send_directly`] writes itself, in bytes.
/// Encrypting and copying more would cost the caller more time than a thread switch.
const DIRECT_BYTES_MAX: usize = 64 << 10;

/// Maximum number of remotes, which are senders known only from their own requests. Further senders
/// get no replies until they become peers.
const REMOTES_MAX: usize = 64;
/// Maximum number of blocking threads for DNS lookups and database snapshot I/O. They are started
/// on demand.
const BLOCKING_THREADS_MAX: usize = 64;
/// How long shutdown waits for the blocking threads.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings of a transport.
#[derive(Clone)]
pub struct Config {
    pub connector: Arc<dyn Connector>,
    /// Timeout for connecting to a peer, including the TLS handshake. Go etcd uses one second plus
    /// the election timeout.
    pub dial_timeout: Duration,
    /// Number of peer threads. A connection uses one of them at a time.
    pub threads: usize,
    /// Maximum total size in bytes of the request bodies being read on all connections. Beyond it,
    /// requests fail with `error reading raft message`.
    pub max_body_bytes: usize,
    pub timeouts: Timeouts,
}

/// I/O timeouts of incoming and outgoing peer connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// How long a read may block (`--raft-read-timeout`).
    pub read: Duration,
    /// How long a write may block (`--raft-write-timeout`).
    pub write: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts { read: IO_TIMEOUT, write: IO_TIMEOUT }
    }
}

/// Exchanges raft messages with the other members.
///
/// The handle is cheap to clone. All work runs on the peer threads, which exit when
/// [`stop`](Self::stop) is called or the last handle is dropped.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<Shared>,
    thread: Arc<Thread>,
}

struct Thread {
    stop: watch::Sender<bool>,
    handle: Mutex<Option<std::thread::JoinHandle<()>>>,
}

/// State shared by all tasks of the transport.
pub(crate) struct Shared {
    pub local: Arc<dyn LocalMember>,
    pub identity: PeerIdentity,
    /// The local cluster ID as a header value.
    pub cluster: HeaderValue,
    /// The headers that identify this member in outgoing requests.
    pub identity_headers: HeaderMap,
    pub dialer: Dialer,
    pub timeouts: Timeouts,
    pub meters: Meters,
    pub bulk: BulkCounter,
    pub bodies: BodyBudget,
    /// Limits the number of database snapshots received concurrently.
    pub snapshot_permits: Arc<Semaphore>,
    pub runtime: Handle,
    table: RwLock<PeerTable>,
    removal_reported: AtomicBool,
}

#[derive(Default)]
struct PeerTable {
    peers: BTreeMap<MemberId, Arc<Peer>>,
    remotes: BTreeMap<MemberId, Remote>,
    stopped: bool,
}

/// A set of tasks that are aborted on drop.
#[derive(Default)]
struct Tasks(Vec<AbortHandle>);

impl Drop for Tasks {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

/// The streams, pipeline and tasks for one other cluster member.
pub(crate) struct Peer {
    pub link: Arc<Link>,
    app: Arc<Writer>,
    message: Arc<Writer>,
    /// The pipeline, which sends messages by POST while no stream is attached.
    remote: Remote,
    /// The most recent database snapshot transfer.
    snapshot: Mutex<Option<snapshot::Transfer>>,
    _tasks: Tasks,
}

/// A sender that is not in the local member list yet. It can be sent messages by POST, but has no
/// streams.
struct Remote {
    link: Arc<Link>,
    pipeline: mpsc::Sender<Message>,
    _tasks: Tasks,
}

/// The recipient of a message that could not be queued, and whether the message was a MsgSnap.
type DroppedMessage = (MemberId, bool);

// Per-peer queues

impl Peer {
    fn start(shared: &Arc<Shared>, remote: Remote) -> Peer {
        let link = remote.link.clone();

        let mut tasks = Tasks::default();
        for kind in Kind::ALL {
            tasks.0.push(shared.spawn(reader::run(link.clone(), kind)));
        }
        for round_tripper in probe::ROUND_TRIPPERS {
            tasks.0.push(shared.spawn(probe::run(link.clone(), round_tripper)));
        }

        Peer {
            link,
            app: Arc::default(),
            message: Arc::default(),
            remote,
            snapshot: Mutex::default(),
            _tasks: tasks,
        }
    }

    pub fn writer(&self, kind: Kind) -> &Arc<Writer> {
        match kind {
            Kind::App => &self.app,
            Kind::Message => &self.message,
        }
    }

    /// Queues `message` on the best available route. Returns `false` if that queue is full.
    fn send(&self, message: Message) -> bool {
        let mut message = message;
        let streams: &[&Writer] = match message.kind {
            MessageType::MsgSnap => &[],
            // Go etcd sends proposals on the other stream, but reads them from either. There, large
            // ones would hold up heartbeat responses until the leader steps down.
            MessageType::MsgApp | MessageType::MsgProp => &[&self.app, &self.message],
            _ => &[&self.message],
        };
        for stream in streams {
            match stream.try_enqueue(message) {
                EnqueueResult::Queued => return true,
                EnqueueResult::Full => return false,
                EnqueueResult::Detached(returned) => message = returned,
            }
        }

        if message.kind == MessageType::MsgAppResp {
            failpoint::point!("raftDropPipelinedAppResp", |_v| return true);
        }
        self.remote.pipeline.try_send(message).is_ok()
    }

    /// Starts a database snapshot transfer. Returns `false` if one of the same or a later term is
    /// in progress.
    fn send_snapshot(&self, message: Message, db: Arc<dyn DbSnapshotSource>) -> bool {
        let mut snapshot = self.snapshot.lock();
        let is_blocked = snapshot.as_ref().is_some_and(|previous| previous.blocks(message.term));
        if is_blocked {
            return false;
        }

        *snapshot = Some(snapshot::Transfer::begin(&self.link, message, db));
        true
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.app.close();
        self.message.close();
    }
}

impl Remote {
    fn start(shared: &Arc<Shared>, id: MemberId, urls: Vec<Url>) -> Remote {
        let link = Link::new(shared.clone(), id, urls);
        let (pipeline, queue) = mpsc::channel(pipeline::QUEUE);

        let workers = pipeline::start(&link, queue);
        let tasks = workers.into_iter().map(|worker| shared.spawn(worker)).collect();
        Remote { link, pipeline, _tasks: Tasks(tasks) }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.link.clear_active();
    }
}

// Peer table

impl PeerTable {
    fn route(&self, message: Message) -> Option<DroppedMessage> {
        let to = message.to;
        let kind = message.kind;

        let (link, is_queued) = match (self.peers.get(&to), self.remotes.get(&to)) {
            (Some(peer), _) => (&peer.link, peer.send(message)),
            (None, Some(remote)) => (&remote.link, remote.pipeline.try_send(message).is_ok()),
            (None, None) => {
                tracing::debug!(unknown_target_peer_id = %hex(to), "ignored message send request; unknown remote peer target");
                return None;
            }
        };

        if is_queued {
            link.record_queued();
            None
        } else {
            link.record_dropped(kind);
            Some((to, kind == MessageType::MsgSnap))
        }
    }
}

impl Shared {
    /// Returns this member's ID as log lines show it.
    pub fn local_id(&self) -> String {
        hex(self.identity.member)
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.runtime.spawn(task).abort_handle()
    }

    pub fn peer(&self, id: MemberId) -> Option<Arc<Peer>> {
        self.table.read().peers.get(&id).cloned()
    }

    pub fn add_remote(self: &Arc<Self>, id: MemberId, urls: Vec<Url>) {
        let should_skip = |table: &PeerTable| {
            table.stopped
                || table.peers.contains_key(&id)
                || table.remotes.contains_key(&id)
                || table.remotes.len() >= REMOTES_MAX
        };

        // Check under the read lock first, because the sender is almost always known.
        if should_skip(&self.table.read())
            || id == self.identity.member
            || self.local.is_removed(id)
        {
            return;
        }

        let mut table = self.table.write();
        if should_skip(&table) {
            return;
        }

        let remote_peer_urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
        tracing::info!(
            local_member_id = self.local_id(),
            remote_peer_id = hex(id),
            ?remote_peer_urls,
            "added new remote peer"
        );
        table.remotes.insert(id, Remote::start(self, id, urls));
    }

    /// Rejects a message from a removed member or to another member before it reaches raft
    /// (`Process` in Go etcd's etcdserver).
    pub fn admit(&self, message: &Message) -> Result<(), &'static str> {
        if self.local.is_removed(message.from) {
            tracing::warn!(
                local_member_id = self.local_id(),
                removed_member_id = hex(message.from),
                "rejected Raft message from removed member"
            );
            return Err(REMOVED_MEMBER);
        }

        if message.to != self.identity.member {
            tracing::warn!(
                local_member_id = self.local_id(),
                mismatch_member_id = hex(message.to),
                "rejected Raft message to mismatch member"
            );
            return Err(MISMATCH_MEMBER);
        }

        Ok(())
    }

    /// Handles a peer's report that this member was removed. This is fatal, and the member is
    /// notified only once.
    pub fn on_removed(&self) {
        let was_reported = self.removal_reported.swap(true, Ordering::Relaxed);
        if !was_reported {
            tracing::error!("the member has been permanently removed from the cluster");
            self.local.on_removed();
        }
    }

    fn report(&self, lost: &[DroppedMessage]) {
        for &(id, is_snapshot) in lost {
            self.local.report_unreachable(id);
            if is_snapshot {
                self.local.report_snapshot(id, false);
            }
        }
    }
}

pub(crate) fn identity_headers(identity: &PeerIdentity) -> io::Result<HeaderMap> {
    let fields: [(HeaderName, String); 5] = [
        (SERVER_FROM, hex(identity.member)),
        (SERVER_VERSION, api::version::SERVER.to_owned()),
        (MIN_CLUSTER_VERSION, api::version::MIN_CLUSTER.to_owned()),
        (CLUSTER_ID, hex(identity.cluster)),
        (PEER_URLS, identity.urls.join(",")),
    ];

    fields
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| {
            let value = HeaderValue::try_from(value).map_err(io::Error::other)?;
            Ok((name, value))
        })
        .collect()
}

/// Creates the runtime of the peer threads. If there is only one, it is the caller of `block_on`.
fn new_runtime(threads: usize) -> io::Result<Runtime> {
    let mut builder =
        if threads > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };

    builder
        .enable_all()
        .worker_threads(threads.max(1))
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_name("peer-io")
        // The local member validates raft entries here, and their transactions can nest deeply.
        .thread_stack_size(api::wire::STACK_BYTES)
        .build()
}

// Public handle

impl Transport {
    /// Starts the peer threads, without any peers or listeners.
    ///
    /// # Errors
    /// Fails if the thread cannot be started or the advertised URLs are not a valid header value.
    pub fn start(config: Config, local: Arc<dyn LocalMember>) -> io::Result<Transport> {
        let identity = local.identity();
        let cluster = HeaderValue::try_from(hex(identity.cluster)).map_err(io::Error::other)?;
        let identity_headers = identity_headers(&identity)?;

        let runtime = new_runtime(config.threads)?;
        let shared = Shared {
            cluster,
            identity_headers,
            identity,
            local,
            dialer: Dialer { connector: config.connector, timeout: config.dial_timeout },
            timeouts: config.timeouts,
            meters: Meters::default(),
            bulk: BulkCounter::default(),
            bodies: BodyBudget::new(config.max_body_bytes),
            snapshot_permits: Arc::new(Semaphore::new(DB_SNAPSHOTS_MAX)),
            runtime: runtime.handle().clone(),
            table: RwLock::default(),
            removal_reported: AtomicBool::new(false),
        };

        let (stop, mut stopped) = watch::channel(false);
        let builder = std::thread::Builder::new().stack_size(api::wire::STACK_BYTES);
        let handle = builder.name("peer".to_owned()).spawn(move || {
            // An error means that the last `Transport` handle was dropped, which also stops the
            // thread.
            let _ = runtime.block_on(stopped.wait_for(|stop| *stop));
            runtime.shutdown_timeout(STOP_TIMEOUT);
        })?;

        Ok(Transport {
            shared: Arc::new(shared),
            thread: Arc::new(Thread { stop, handle: Mutex::new(Some(handle)) }),
        })
    }

    /// Filters `messages` and queues them for their recipients, without blocking. A message whose
    /// queue is full is dropped and reported before this returns.
    pub fn send(&self, messages: Vec<Message>) {
        let mut lost = Vec::new();
        {
            let table = self.shared.table.read();
            for message in outgoing::select(messages) {
                let Some(dropped) = table.route(message) else { continue };
                if !lost.contains(&dropped) {
                    lost.push(dropped);
                }
            }
        }

        self.shared.report(&lost);
    }

    /// Like [`Transport::send`], but also writes small messages to their sockets on the calling
    /// thread. That saves a thread switch, and does not block.
    pub fn send_directly(&self, messages: Vec<Message>) {
        let entries = messages.iter().flat_map(|message| &message.entries);
        if entries.map(|entry| entry.data.len()).sum::<usize>() > DIRECT_BYTES_MAX {
            return self.send(messages);
        }

        crate::direct::poll_woken(|| self.send(messages));
    }

    /// Sends a MsgSnap with its database snapshot, and reports the result to the local member.
    ///
    /// Failure is reported immediately if the peer is unknown or a transfer of this term to it is
    /// in progress. A transfer of an earlier term is aborted without a report.
    pub fn send_snapshot(&self, message: Message, db: Arc<dyn DbSnapshotSource>) {
        let to = message.to;
        let is_started = self.shared.peer(to).is_some_and(|peer| peer.send_snapshot(message, db));
        if !is_started {
            self.shared.local.report_snapshot(to, false);
        }
    }

    /// Adds a peer and starts connecting to it. An existing peer keeps its URLs.
    ///
    /// # Errors
    /// Fails without changing anything if `urls` is empty or contains an invalid URL.
    pub fn add_peer(&self, id: MemberId, urls: &[String]) -> Result<(), String> {
        let parsed = Url::parse_list(urls.iter().map(String::as_str))?;

        let mut table = self.shared.table.write();
        if table.stopped || table.peers.contains_key(&id) {
            return Ok(());
        }

        // If the member was already reachable by POST as a remote, keep its send queue, because a
        // joining member's first proposal may still be in it.
        let remote = match table.remotes.remove(&id) {
            Some(remote) => remote,
            None => Remote::start(&self.shared, id, parsed.clone()),
        };
        remote.link.picker.update(parsed);

        let peer = Peer::start(&self.shared, remote);
        table.peers.insert(id, Arc::new(peer));

        tracing::info!(local_member_id = self.shared.local_id(), remote_peer_id = hex(id), remote_peer_urls = ?urls, "added remote peer");
        Ok(())
    }

    /// Adds a remote: a member that is reached only by POST, which lets a joining member catch up.
    /// At most 64 remotes are kept.
    ///
    /// # Errors
    /// Fails without changing anything if `urls` is empty or contains an invalid URL.
    pub fn add_remote(&self, id: MemberId, urls: &[String]) -> Result<(), String> {
        let parsed = Url::parse_list(urls.iter().map(String::as_str))?;
        self.shared.add_remote(id, parsed);
        Ok(())
    }

    /// Replaces a peer's URLs. Established streams stay open.
    ///
    /// # Errors
    /// Fails without changing anything if `urls` is empty or contains an invalid URL.
    pub fn update_peer(&self, id: MemberId, urls: &[String]) -> Result<(), String> {
        let parsed = Url::parse_list(urls.iter().map(String::as_str))?;
        if let Some(peer) = self.shared.peer(id) {
            peer.link.picker.update(parsed);
            tracing::info!(
                local_member_id = self.shared.local_id(),
                updated_remote_peer_id = hex(id),
                updated_remote_peer_urls = ?urls,
                "updated remote peer"
            );
        }
        Ok(())
    }

    /// Removes a peer and stops all communication with it.
    pub fn remove_peer(&self, id: MemberId) {
        let removed = self.shared.table.write().peers.remove(&id);

        let local_member_id = self.shared.local_id();
        let removed_remote_peer_id = hex(id);
        match removed {
            Some(_) => {
                tracing::info!(local_member_id, removed_remote_peer_id, "removed remote peer")
            }
            None => tracing::warn!(
                local_member_id,
                removed_remote_peer_id,
                "skipped removing already removed peer"
            ),
        }
    }

    /// Removes all peers, but keeps the remotes, which are members outside the member list that are
    /// reached only by POST.
    pub fn remove_all(&self) {
        let peers = std::mem::take(&mut self.shared.table.write().peers);
        drop(peers);
    }

    /// Returns the URLs of a peer or a remote, or none if it is unknown.
    pub fn urls(&self, id: MemberId) -> Vec<Url> {
        let table = self.shared.table.read();
        let remote = table.peers.get(&id).map(|peer| &peer.remote).or(table.remotes.get(&id));
        remote.map(|remote| remote.link.picker.all()).unwrap_or_default()
    }

    /// Returns when the peer became active, or `None` if it is inactive or unknown.
    pub fn active_since(&self, id: MemberId) -> Option<Instant> {
        self.shared.peer(id)?.link.active_since()
    }

    /// Replaces [`Config::max_body_bytes`] for later requests.
    pub fn set_max_body_bytes(&self, bytes: usize) {
        self.shared.bodies.limit.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    /// Returns a counter that grows while a large message or a database snapshot arrives.
    pub fn bulk_received(&self) -> u64 {
        self.shared.bulk.get()
    }

    /// Returns the metrics of all current and former peers, sorted by ID.
    pub fn metrics(&self) -> Vec<PeerMetrics> {
        let table = self.shared.table.read();
        let stats = self.shared.meters.read().into_iter();
        stats
            .map(|peer| PeerMetrics { known: table.peers.contains_key(&MemberId(peer.id)), ..peer })
            .collect()
    }

    /// Serves peer connections from a TCP listener, using `acceptor` for their handshakes.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered with the runtime.
    pub fn listen(
        &self,
        listener: std::net::TcpListener,
        acceptor: Arc<dyn Acceptor>,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let _runtime = self.shared.runtime.enter();
        let listener = Listener::Tcp(tokio::net::TcpListener::from_std(listener)?);
        self.shared.spawn(serve::listen(self.shared.clone(), listener, acceptor));
        Ok(())
    }

    /// Serves peer connections from a Unix socket listener, using `acceptor` for their handshakes.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered with the runtime.
    pub fn listen_unix(
        &self,
        listener: std::os::unix::net::UnixListener,
        acceptor: Arc<dyn Acceptor>,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let _runtime = self.shared.runtime.enter();
        let listener = Listener::Unix(tokio::net::UnixListener::from_std(listener)?);
        self.shared.spawn(serve::listen(self.shared.clone(), listener, acceptor));
        Ok(())
    }

    /// Serves one connection that was accepted elsewhere.
    pub fn serve(&self, io: BoxedIo) {
        let shared = self.shared.clone();
        self.shared.spawn(async move {
            if let Err(error) = serve::serve_one(shared, io).await {
                tracing::debug!(error, "peer connection ended");
            }
        });
    }

    /// Closes all connections and waits for the peer thread to exit. Later messages are dropped.
    /// Must not be called on a peer thread.
    pub fn stop(&self) {
        let mut table = self.shared.table.write();
        table.stopped = true;
        let peers = std::mem::take(&mut table.peers);
        let remotes = std::mem::take(&mut table.remotes);
        drop(table);

        drop(peers);
        drop(remotes);

        self.thread.stop.send_replace(true);
        if let Some(handle) = self.thread.handle.lock().take() {
            // Ignore a panic of the peer thread, because the panic hook has already reported it.
            let _ = handle.join();
        }
    }
}
