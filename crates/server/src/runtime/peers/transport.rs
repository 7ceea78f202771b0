//! Connects the peer transport to the core thread, and serves the requests that peers send to this
//! member.

use super::handles::Handles;
use super::heartbeats::HeartbeatMonitor;
use super::incoming;
use crate::runtime::process::thread_pool::ThreadPool;
use crate::runtime::reads::readers::{Job, Readers};
use crate::runtime::state::db_snapshot::ReadError;
use crate::runtime::state::inbox::{self, Inbox};
use crate::runtime::state::responder::Responder;
use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use api::{ClusterId, Identity, LeaseId, LogIndex, MemberId, Revision};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use grpc::Caller;
use member::fair::Flow;
use member::incoming::SnapshotReceiver;
use member::status::{DatabaseRequest, PeerStatus};
use member::{Call, Input, Outcome, PeerMessage, Principal, Request, Response, db_snapshot_name};
use queue::{BypassReceiver, BypassSender};
use rafthttp::{
    DbSnapshotSink, ForwardedLeaseError, HashKv, LeaseInfo, LocalMember, MemberInfo, PeerIdentity,
    ReplyReceiver, Transport,
};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::TrySendError;
use std::time::Instant;
use store::Applied;
use tokio::sync::oneshot;

/// Maximum number of peer messages queued for the core thread. Further ones are dropped, and raft
/// resends them.
const MESSAGES_MAX: usize = 8192;

/// Maximum total entry size, in bytes, of a raft message that is validated on the peer transport's
/// thread. Larger messages go to the validation thread, because decoding them could take
/// milliseconds and delay heartbeats.
const INLINE_VALIDATION_MAX: usize = 64 << 10;

/// Tells the sender of a raft message whether it was processed.
type Ack = oneshot::Sender<Result<(), String>>;

/// A message or report from the peer transport to the core thread.
#[derive(Debug)]
pub enum PeerEvent {
    Message(Input<Responder>),
    /// A raft message whose sender waits until the core has processed it.
    Process {
        message: Input<Responder>,
        ack: Ack,
    },
    Unreachable(MemberId),
    Disconnected(MemberId),
    Snapshot {
        to: MemberId,
        arrived: bool,
    },
    /// A peer reported that this member was removed from the cluster.
    Removed,
}

/// Sums of the bytes in appends, by which the core thread paces the transport.
#[derive(Default)]
struct AppendCredit {
    received: AtomicU64,
    handled: AtomicU64,
    /// How far `received` may grow. It never falls, so an invitation holds.
    granted: AtomicU64,
}

/// What the transport needs from the components that depend on it.
pub trait Upcalls: Send + Sync {
    /// Handles the queued inputs on this thread if the core is idle. Returns whether it did.
    fn try_step(&self) -> bool;

    /// Returns the encoded inspection of this member.
    fn inspect(&self) -> BoxFuture<'_, Result<Bytes, api::Error>>;
}

/// The components to which the transport passes what it receives.
pub struct Receivers {
    pub inbox: Inbox,
    pub readers: Readers,
    pub upcalls: Arc<dyn Upcalls>,
}

/// The transport's interface to the member. It has its own queue to the core thread, so that client
/// load cannot delay heartbeats.
#[derive(Clone)]
pub struct PeerHandler {
    inputs: Arc<BypassSender<PeerEvent, inbox::Message>>,
    /// Number of raft messages queued for the core thread, limited to `MESSAGES_MAX`. Other events,
    /// such as reports of unreachable peers, are rare and not counted.
    waiting: Arc<AtomicUsize>,
    credit: Arc<AppendCredit>,

    /// The thread that decodes and validates the entries of large raft messages. The messages in
    /// its queue are included in `waiting`.
    validator: Arc<ThreadPool>,
    /// Number of raft messages that the validation thread has not yet passed to the core thread.
    /// While it is nonzero, small appends and proposals take that route too, to stay in order.
    validating: Arc<AtomicUsize>,
    inbox: Inbox,
    handles: Arc<Handles>,
    readers: Readers,
    upcalls: Arc<dyn Upcalls>,
    identity: PeerIdentity,
    snap_dir: PathBuf,
    snapshots: Arc<SnapshotReceiver>,
    /// The member list that this member fetched when it joined the cluster.
    remotes: Arc<[MemberInfo]>,
}

/// The core thread's interface to the peer transport.
pub struct Peers {
    inputs: BypassReceiver<PeerEvent>,
    waiting: Arc<AtomicUsize>,
    credit: Arc<AppendCredit>,

    transport: Option<Transport>,
    handles: Arc<Handles>,
    local_id: MemberId,
    /// The peers registered with the transport, and their URLs.
    known: BTreeMap<MemberId, Vec<String>>,
    heartbeats: HeartbeatMonitor,
}

/// Creates both ends of the peer queue. The transport is added later with `Peers::attach`.
pub fn channel(
    receivers: Receivers,
    handles: Arc<Handles>,
    identity: PeerIdentity,
    snap_dir: PathBuf,
    heartbeats: HeartbeatMonitor,
    remotes: &[MemberInfo],
) -> (PeerHandler, Peers) {
    let Receivers { inbox, readers, upcalls } = receivers;
    let (sender, inputs) = queue::bypass(inbox.clone(), || inbox::Message::Wake);
    let sender = Arc::new(sender);
    let waiting = Arc::<AtomicUsize>::default();
    let credit = Arc::<AppendCredit>::default();
    let local_id = identity.member;

    let handler = PeerHandler {
        inputs: sender,
        validator: Arc::new(ThreadPool::new("peer-validate", 1)),
        validating: Arc::default(),
        waiting: waiting.clone(),
        credit: credit.clone(),
        inbox,
        handles: handles.clone(),
        readers,
        upcalls,
        identity,
        snapshots: Arc::new(incoming::receiver(snap_dir.clone())),
        snap_dir,
        remotes: remotes.into(),
    };

    let peers = Peers {
        inputs,
        waiting,
        credit,
        transport: None,
        handles,
        local_id,
        known: BTreeMap::new(),
        heartbeats,
    };
    (handler, peers)
}

impl Drop for Peers {
    /// Stops the transport, which closes the peer listeners.
    fn drop(&mut self) {
        if let Some(transport) = &self.transport {
            transport.stop();
        }
    }
}

impl Peers {
    /// Fits the transport to a new memory limit.
    pub fn resize(&self, plan: crate::config::MemoryPlan) {
        if let Some(transport) = &self.transport {
            transport.set_max_body_bytes(plan.peer_bodies());
        }
    }

    /// Attaches the transport and connects it to the current members.
    pub fn attach(&mut self, transport: Transport, applied: &Applied) {
        self.transport = Some(transport);
        self.sync_members(applied);
    }

    /// See [`BypassReceiver::prepare_to_wait`].
    pub fn prepare_to_wait(&self) -> bool {
        self.inputs.prepare_to_wait()
    }

    /// Drains the queued peer input without blocking.
    pub fn drain(&self) -> impl Iterator<Item = PeerEvent> {
        self.inputs.drain().inspect(|input| {
            if let PeerEvent::Message(message) | PeerEvent::Process { message, .. } = input {
                self.waiting.fetch_sub(1, Ordering::Relaxed);
                if let Input::Raft(message) = message {
                    self.credit.handled.fetch_add(message.append_bytes, Ordering::Relaxed);
                }
            }
        })
    }

    /// Takes [`member::Member::append_credit`], after the drained input has been handled.
    pub fn grant(&self, bytes: u64) {
        let handled = self.credit.handled.load(Ordering::Relaxed);
        self.credit.granted.fetch_max(handled + bytes, Ordering::Relaxed);
    }

    /// Sends raft messages to peers. A member that `is_busy` leaves the writing to the peer
    /// threads.
    pub fn send(&mut self, messages: Vec<Message>, is_busy: bool) {
        self.heartbeats.observe(&messages, Instant::now());

        match &self.transport {
            Some(_) if messages.is_empty() => {}
            Some(transport) if is_busy => transport.send(messages),
            Some(transport) => transport.send_directly(messages),
            None => {}
        }
    }

    /// Sends a `MsgSnap` with a database snapshot of `applied`, which must be the state that was
    /// flushed for it.
    pub fn send_snapshot(&self, message: Message, applied: &Applied) {
        let Some(transport) = &self.transport else { return };

        let snapshot = self.handles.db_snapshots.open(|| applied.db_snapshot());
        transport.send_snapshot(
            message,
            Arc::new(ScheduledSnapshot { snapshot, handles: self.handles.clone() }),
        );
    }

    /// Adds, updates and removes transport peers to match the membership in `applied`.
    pub fn sync_members(&mut self, applied: &Applied) {
        let Some(transport) = &self.transport else { return };
        let members = self.handles.members.moves.dialed(applied.members());
        let members = members.into_iter().filter(|m| MemberId(m.id) != self.local_id);
        let current: BTreeMap<MemberId, Vec<String>> =
            members.map(|m| (MemberId(m.id), m.peer_ur_ls)).collect();

        for id in self.known.keys().filter(|id| !current.contains_key(id)) {
            transport.remove_peer(*id);
        }

        for (id, urls) in &current {
            let outcome = match self.known.get(id) {
                None => transport.add_peer(*id, urls),
                // The peer's URLs changed. Call `add_peer` before `update_peer`, because the
                // transport does not know the peer if its previous URLs were invalid.
                Some(before) if before != urls => {
                    transport.add_peer(*id, urls).and_then(|()| transport.update_peer(*id, urls))
                }
                Some(_) => Ok(()),
            };
            if let Err(e) = outcome {
                tracing::error!(
                    "member-id" = format!("{id:x}"),
                    error = e,
                    "failed to add peer to the transport; update its peer URLs"
                );
            }
        }

        self.known = current;
    }

    /// Returns the URLs of a peer, which may be known only from its own requests.
    pub fn urls(&self, id: MemberId) -> Vec<rafthttp::Url> {
        self.transport.as_ref().map(|transport| transport.urls(id)).unwrap_or_default()
    }

    /// Returns a counter that grows while a long transfer to this member arrives or is saved.
    pub fn bulk_received(&self) -> u64 {
        let received = self.transport.as_ref().map_or(0, Transport::bulk_received);
        received + self.handles.save_progress.steps.load(Ordering::Relaxed)
    }

    /// Returns the time at which each connected peer became active, on the runtime's clock.
    pub fn active_since_ms(&self, now_ms: u64) -> BTreeMap<MemberId, u64> {
        let Some(transport) = &self.transport else { return BTreeMap::new() };

        let now = Instant::now();
        let since = |id: &MemberId| {
            let elapsed = now.saturating_duration_since(transport.active_since(*id)?);
            let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            Some((*id, now_ms.saturating_sub(elapsed_ms)))
        };
        self.known.keys().filter_map(since).collect()
    }
}

impl PeerHandler {
    /// Queues a raft message for the core thread, through the validation thread if it is large.
    /// Appends and proposals keep their order; other messages may overtake them. The caller must
    /// wake the core thread.
    fn submit(&self, message: Message, ack: Option<Ack>) -> bool {
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        let is_ordered = matches!(message.kind, MessageType::MsgApp | MessageType::MsgProp);
        let is_large = bytes > INLINE_VALIDATION_MAX;
        let uses_thread = is_ordered && (is_large || self.validating.load(Ordering::SeqCst) > 0);

        // Leave half of the queue to heartbeats and votes.
        if uses_thread && self.validating.load(Ordering::SeqCst) >= MESSAGES_MAX / 2 {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            if let Some(ack) = ack {
                let _ = ack.send(Err("raft message queue is full".into()));
            }
            return false;
        }

        let append_bytes = if message.kind == MessageType::MsgApp { bytes as u64 } else { 0 };
        let is_invited = self.has_room_for_append();
        self.credit.received.fetch_add(append_bytes, Ordering::Relaxed);

        let validate = move || {
            let mut message = PeerMessage::new(message);
            message.append_bytes = append_bytes;
            message.is_invited = is_invited;
            message
        };
        if !uses_thread {
            return self.prefetch_and_send(validate(), ack);
        }

        self.run_in_order(move |handler| {
            handler.prefetch_and_send(validate(), ack);
            handler.inputs.wake();
        });
        true
    }

    /// Runs `job` on the validation thread, after the messages that are queued there.
    fn run_in_order(&self, job: impl FnOnce(&PeerHandler) + Send + 'static) {
        self.validating.fetch_add(1, Ordering::SeqCst);

        let handler = self.clone();
        self.validator.run(move || {
            job(&handler);
            handler.validating.fetch_sub(1, Ordering::SeqCst);
        });
    }

    fn prefetch_and_send(&self, mut message: PeerMessage, ack: Option<Ack>) -> bool {
        for prefetch in message.take_prefetches() {
            // Replication does not wait for these reads.
            if let Some(prefetch) = prefetch.needed(&self.handles.applied.load()) {
                let _done = self.readers.prefetch(Flow::default(), prefetch);
            }
        }

        let message = Input::Raft(Box::new(message));
        let event = match ack {
            Some(ack) => PeerEvent::Process { message, ack },
            None => PeerEvent::Message(message),
        };
        self.inputs.send_without_wake(event)
    }

    fn try_reserve(&self) -> bool {
        let waiting_before = self.waiting.fetch_add(1, Ordering::Relaxed);
        let is_reserved = waiting_before < MESSAGES_MAX;
        if !is_reserved {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        is_reserved
    }

    /// Returns whether `message` is a `MsgSnap` whose database file was not received. Installing it
    /// would be fatal.
    fn is_missing_db_snapshot(&self, message: &Message) -> bool {
        let index =
            message.snapshot.as_ref().map_or(LogIndex(0), |snapshot| snapshot.metadata.index);
        let is_missing = message.kind == MessageType::MsgSnap
            && !self.snap_dir.join(db_snapshot_name(index)).exists();

        if is_missing {
            tracing::warn!(
                "from" = format!("{:x}", message.from),
                index = index.0,
                "dropped snapshot message because its database file is missing"
            );
        }
        is_missing
    }

    /// Sends a request to the core thread as root. `convert` maps the result to the peer's
    /// response.
    fn call<T: Send + 'static>(
        &self,
        request: Request,
        convert: impl FnOnce(Outcome) -> T + Send + 'static,
    ) -> ReplyReceiver<T> {
        self.call_as(Principal::Member, request, convert)
    }

    fn call_as<T: Send + 'static>(
        &self,
        principal: Principal,
        request: Request,
        convert: impl FnOnce(Outcome) -> T + Send + 'static,
    ) -> ReplyReceiver<T> {
        let (out, receiver) = oneshot::channel();
        // Ignore the send error if the peer has disconnected.
        let responder = Responder::callback(move |outcome| {
            let _ = out.send(convert(outcome));
        });
        let call = Call::new(responder, principal, request, self.handles.limits.max_txn_ops);

        match self.inbox.try_send(Input::Call(call).into()) {
            Ok(()) => {}
            Err(TrySendError::Full(call) | TrySendError::Disconnected(call)) => {
                call.reject(api::Error::RequestTooManyRequests);
            }
        }
        receiver
    }
}

fn lease_error(e: &api::Error) -> ForwardedLeaseError {
    match e {
        api::Error::LeaseNotFound => ForwardedLeaseError::NotFound,
        api::Error::NoLeader | api::Error::NotLeader => ForwardedLeaseError::NotPrimary,
        other => ForwardedLeaseError::Other(other.to_string()),
    }
}

/// Converts members to the entries of a `/members` response.
pub fn infos(members: Vec<pb::Member>) -> Vec<MemberInfo> {
    let info = |m: pb::Member| MemberInfo {
        id: MemberId(m.id),
        peer_urls: m.peer_ur_ls,
        is_learner: m.is_learner,
        name: m.name,
        client_urls: m.client_ur_ls,
    };
    members.into_iter().map(info).collect()
}

fn unexpected(response: &Response) -> api::Error {
    api::Error::Other(format!("internal error: unexpected response: {response:?}").into())
}

impl LocalMember for PeerHandler {
    fn identity(&self) -> PeerIdentity {
        self.identity.clone()
    }

    fn receive(&self, message: Message) -> bool {
        if self.is_missing_db_snapshot(&message) {
            return false;
        }
        if !self.try_reserve() {
            return false;
        }

        self.submit(message, None)
    }

    fn has_room_for_append(&self) -> bool {
        self.credit.received.load(Ordering::Relaxed) < self.credit.granted.load(Ordering::Relaxed)
    }

    fn flush_received(&self) {
        let is_handled = self.upcalls.try_step();
        if !is_handled {
            self.inputs.wake();
        }
    }

    fn process(&self, message: Message) -> ReplyReceiver<Result<(), String>> {
        let (ack, receiver) = oneshot::channel();

        if self.is_missing_db_snapshot(&message) {
            let reason =
                "snapshot messages must be sent to /raft/snapshot together with their database";
            let _ = ack.send(Err(reason.into()));
        } else if self.try_reserve() {
            self.submit(message, Some(ack));
            self.inputs.wake();
        } else {
            let _ = ack.send(Err("raft message queue is full".into()));
        }
        receiver
    }

    fn report_unreachable(&self, id: MemberId) {
        self.inputs.send(PeerEvent::Unreachable(id));
    }

    fn report_disconnected(&self, id: MemberId) {
        let report = move |handler: &PeerHandler| {
            handler.inputs.send(PeerEvent::Disconnected(id));
        };

        // An append that arrived after this report would make the dead leader seem alive.
        let must_queue = self.validating.load(Ordering::SeqCst) > 0;
        if must_queue { self.run_in_order(report) } else { report(self) }
    }

    fn report_snapshot(&self, id: MemberId, arrived: bool) {
        self.inputs.send(PeerEvent::Snapshot { to: id, arrived });
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.handles.applied.load().is_removed(id)
    }

    fn is_recovered_from(&self, cluster_id: ClusterId) -> bool {
        let former = Identity { cluster_id, member_id: self.identity.member };
        member::repair::successors(former).any(|later| later.cluster_id == self.identity.cluster)
    }

    fn on_removed(&self) {
        self.inputs.send(PeerEvent::Removed);
    }

    /// Returns the member list. Right after joining, falls back to the list fetched at startup,
    /// because a joining Go etcd member would treat an empty list as final.
    fn members(&self) -> Vec<MemberInfo> {
        let members = infos(self.handles.applied.load().members());
        if members.is_empty() { self.remotes.to_vec() } else { members }
    }

    fn versions(&self) -> (String, String) {
        self.handles.applied.versions()
    }

    /// Handles a promotion that another member forwarded, authorizing it with the original client's
    /// token.
    fn promote(
        &self,
        id: MemberId,
        token: Option<String>,
    ) -> ReplyReceiver<Result<Vec<MemberInfo>, api::Error>> {
        let caller = Caller {
            token: token.as_deref().map(|token| grpc::bare_token(token).into()),
            ..Caller::default()
        };
        let principal = self.handles.auth.authenticate_now(&caller, &self.handles.applied.load());

        let request = Request::MemberPromote(pb::MemberPromoteRequest { id: id.0 });
        self.call_as(principal, request, |outcome| match outcome? {
            Response::MemberPromote(r) => Ok(infos(r.members)),
            other => Err(unexpected(&other)),
        })
    }

    fn hash_kv(&self, revision: Revision) -> ReplyReceiver<Result<HashKv, api::Error>> {
        let (out, receiver) = oneshot::channel();
        let responder = Responder::callback(move |outcome: Outcome| {
            let result = outcome.and_then(|response| match response {
                Response::HashKv(hashed) => Ok(HashKv {
                    revision: hashed.header.map_or(Revision(0), |header| Revision(header.revision)),
                    hash: hashed.hash,
                    compact_revision: Revision(hashed.compact_revision),
                    hash_revision: Revision(hashed.hash_revision),
                }),
                other => Err(unexpected(&other)),
            });
            let _ = out.send(result);
        });

        let request = Request::HashKv(pb::HashKvRequest { revision: revision.0 });
        self.readers.run(Job::Read { responder, principal: Principal::Member, request });
        receiver
    }

    fn status(&self) -> Option<Bytes> {
        let status = Box::new(self.handles.peer_status.lock().clone());
        Some(PeerStatus::Running(status).encode().into())
    }

    fn database(
        &self,
        request: Bytes,
    ) -> ReplyReceiver<Result<Arc<dyn rafthttp::DbSnapshotSource>, api::Error>> {
        let (out, receiver) = oneshot::channel();
        let Some(request) = DatabaseRequest::decode(&request) else {
            let _ = out.send(Err(api::Error::Other("invalid request".into())));
            return receiver;
        };

        let (opened, snapshot) = oneshot::channel();
        let responder = Responder::Snapshot(opened);
        let sent = self.inbox.try_send(Input::DatabaseRequest { responder, request }.into());
        if matches!(sent, Err(TrySendError::Full(_))) {
            let _ = out.send(Err(api::Error::RequestTooManyRequests));
            return receiver;
        }

        let handles = self.handles.clone();
        tokio::spawn(async move {
            let snapshot = snapshot.await.unwrap_or(Err(api::Error::Stopped));
            let source = snapshot
                .map(|(snapshot, _)| Arc::new(ScheduledSnapshot { snapshot, handles }) as _);
            let _ = out.send(source);
        });
        receiver
    }

    fn backup_secret(&self) -> Bytes {
        self.handles.backup_secret.lock().clone()
    }

    fn inspection(&self) -> ReplyReceiver<Result<Bytes, api::Error>> {
        let (mut out, receiver) = oneshot::channel();
        let upcalls = self.upcalls.clone();

        tokio::spawn(async move {
            let result = tokio::select! {
                result = upcalls.inspect() => result,
                () = out.closed() => return,
            };
            let _ = out.send(result);
        });
        receiver
    }

    fn renew_lease(&self, id: LeaseId) -> ReplyReceiver<Result<i64, ForwardedLeaseError>> {
        failpoint::point!("beforeServeHTTPLeaseRenew");

        let request = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: id.0 });
        self.call(request, |outcome| match outcome {
            Ok(Response::LeaseKeepAlive(r)) if r.ttl > 0 => Ok(r.ttl),
            Ok(Response::LeaseKeepAlive(_)) => Err(ForwardedLeaseError::NotFound),
            Ok(other) => Err(lease_error(&unexpected(&other))),
            Err(e) => Err(lease_error(&e)),
        })
    }

    fn lease_time_to_live(
        &self,
        id: LeaseId,
        keys: bool,
    ) -> ReplyReceiver<Result<LeaseInfo, ForwardedLeaseError>> {
        failpoint::point!("beforeLookupWhenForwardLeaseTimeToLive");

        let request = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: id.0, keys });
        self.call(request, |outcome| match outcome {
            Ok(Response::LeaseTimeToLive(r)) if r.ttl >= 0 => {
                Ok(LeaseInfo { ttl: r.ttl, granted_ttl: r.granted_ttl, keys: r.keys })
            }
            Ok(Response::LeaseTimeToLive(_)) => Err(ForwardedLeaseError::NotFound),
            Ok(other) => Err(lease_error(&unexpected(&other))),
            Err(e) => Err(lease_error(&e)),
        })
    }

    fn downgrade_enabled(&self) -> ReplyReceiver<Result<bool, String>> {
        let handles = self.handles.clone();
        let request = Request::MemberList(pb::MemberListRequest { linearizable: true });
        self.call(request, move |outcome| match outcome {
            Ok(_) => Ok(handles.applied.load().downgrade().enabled),
            Err(e) => Err(e.to_string()),
        })
    }

    fn receive_db_snapshot(&self, message: &Message) -> io::Result<Box<dyn DbSnapshotSink>> {
        let Some(snapshot) = &message.snapshot else {
            return Err(io::Error::other("the raft message carries no snapshot"));
        };

        let progress = self.handles.save_progress.clone();
        let position =
            api::LogPosition { term: snapshot.metadata.term, index: snapshot.metadata.index };
        incoming::sink(&self.snapshots, position, self.inbox.clone(), progress)
    }
}

/// A database snapshot for a peer, which is read as background work.
struct ScheduledSnapshot {
    snapshot: crate::runtime::state::db_snapshot::OutgoingSnapshot,
    handles: Arc<Handles>,
}

impl rafthttp::DbSnapshotSource for ScheduledSnapshot {
    fn len(&self) -> u64 {
        self.snapshot.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> std::io::Result<()> {
        let ScheduledSnapshot { snapshot, handles } = self;
        handles.scheduler.step(buffer.len());

        snapshot.read(offset, buffer).map_err(|e| match e {
            ReadError::Disk(e @ (store::Error::Damaged(_) | store::Error::Unreadable(_))) => {
                let error = handles.lifecycle.fail(e.into());
                io::Error::other(error.to_string())
            }
            e => io::Error::other(e.to_string()),
        })
    }
}
