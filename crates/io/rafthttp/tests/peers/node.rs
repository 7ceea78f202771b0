//! A fake member that records the calls from its transport.

use api::raft::{Message, MessageType};
use api::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term};
use parking_lot::{Condvar, Mutex};
use rafthttp::{
    Config, DbSnapshotSink, ForwardedLeaseError, HashKv, LeaseInfo, LocalMember, MemberInfo,
    PeerIdentity, Plain, ReplyReceiver, Timeouts, Transport,
};
use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Timeout for every wait in these tests.
pub const TIMEOUT: Duration = Duration::from_secs(120);
pub const CLUSTER: u64 = 0xc1;

/// A recorded call from the transport to the member.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A message received on a stream.
    Received(Message),
    /// A message received by POST.
    Processed(Message),
    Unreachable(u64),
    Snapshot(u64, bool),
    WasRemoved,
    DbSnapshot(Vec<u8>),
    Abandoned,
}

/// The fake member to which a transport delivers messages and reports.
pub struct Member {
    identity: PeerIdentity,
    events: Mutex<Vec<Event>>,
    changed: Condvar,
    pub removed: Mutex<BTreeSet<u64>>,
    /// If set, raft messages received by POST are rejected.
    pub rejects_posts: AtomicBool,
    /// If set, writing a database snapshot fails.
    pub disk_full: AtomicBool,
}

impl Member {
    fn record(&self, event: Event) {
        self.events.lock().push(event);
        self.changed.notify_all();
    }

    /// Waits for the first past or future event for which `matcher` returns `Some`, and returns
    /// that value.
    pub fn wait<T>(&self, description: &str, mut matcher: impl FnMut(&Event) -> Option<T>) -> T {
        self.wait_with(description, &mut matcher, || ())
    }

    /// Waits for a matching event like `wait`, and calls `act` every few milliseconds meanwhile.
    pub fn wait_with<T>(
        &self,
        description: &str,
        matcher: &mut dyn FnMut(&Event) -> Option<T>,
        act: impl Fn(),
    ) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let mut seen = 0;

        loop {
            act();

            let mut events = self.events.lock();
            if seen == events.len() {
                self.changed.wait_for(&mut events, Duration::from_millis(20));
            }

            for event in &events[seen..] {
                if let Some(found) = matcher(event) {
                    return found;
                }
            }
            seen = events.len();

            assert!(
                Instant::now() < deadline,
                "timed out waiting for {description}; recorded events: {events:?}"
            );
        }
    }

    pub fn wait_for(&self, expected: &Event) {
        self.wait(&format!("{expected:?}"), |event| (event == expected).then_some(()));
    }

    pub fn events(&self) -> Vec<Event> {
        self.events.lock().clone()
    }

    pub fn clear_events(&self) {
        self.events.lock().clear();
    }
}

fn resolved<T>(value: T) -> ReplyReceiver<T> {
    let (sender, receiver) = oneshot::channel();
    let _ = sender.send(value);
    receiver
}

impl LocalMember for Member {
    fn identity(&self) -> PeerIdentity {
        self.identity.clone()
    }

    fn receive(&self, message: Message) -> bool {
        self.record(Event::Received(message));
        true
    }

    fn process(&self, message: Message) -> ReplyReceiver<Result<(), String>> {
        if self.rejects_posts.load(Ordering::Relaxed) {
            return resolved(Err("raft: stopped".to_owned()));
        }
        self.record(Event::Processed(message));
        resolved(Ok(()))
    }

    fn report_unreachable(&self, id: MemberId) {
        self.record(Event::Unreachable(id.0));
    }

    fn report_snapshot(&self, id: MemberId, arrived: bool) {
        self.record(Event::Snapshot(id.0, arrived));
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.removed.lock().contains(&id.0)
    }

    fn on_removed(&self) {
        self.record(Event::WasRemoved);
    }

    fn members(&self) -> Vec<MemberInfo> {
        let url = self.identity.urls[0].clone();
        vec![
            MemberInfo {
                id: self.identity.member,
                peer_urls: vec![url],
                name: "m1".into(),
                ..MemberInfo::default()
            },
            MemberInfo {
                id: MemberId(u64::MAX),
                peer_urls: vec!["http://x:1".into()],
                is_learner: true,
                ..MemberInfo::default()
            },
        ]
    }

    fn versions(&self) -> (String, String) {
        ("3.7.0".to_owned(), "3.7.0".to_owned())
    }

    fn promote(
        &self,
        id: MemberId,
        token: Option<String>,
    ) -> ReplyReceiver<Result<Vec<MemberInfo>, api::Error>> {
        resolved(match (id, token.as_deref()) {
            (MemberId(1), _) => Err(api::Error::MemberNotFound),
            (MemberId(2), _) => Err(api::Error::MemberNotLearner),
            (MemberId(3), _) => Err(api::Error::LearnerNotReady),
            (MemberId(4), Some("token")) => Ok(self.members()),
            _ => Err(api::Error::PermissionDenied),
        })
    }

    fn hash_kv(&self, revision: Revision) -> ReplyReceiver<Result<HashKv, api::Error>> {
        resolved(match revision {
            Revision(1) => Err(api::Error::Compacted),
            Revision(2) => Err(api::Error::FutureRev),
            n => Ok(HashKv {
                revision: Revision(9),
                hash: 3_868_138_104,
                compact_revision: Revision(-1),
                hash_revision: n,
            }),
        })
    }

    fn renew_lease(&self, id: LeaseId) -> ReplyReceiver<Result<i64, ForwardedLeaseError>> {
        match id {
            LeaseId(1) => resolved(Err(ForwardedLeaseError::NotFound)),
            LeaseId(2) => resolved(Err(ForwardedLeaseError::NotPrimary)),
            LeaseId(3) => resolved(Err(ForwardedLeaseError::NotCaughtUp)),
            LeaseId(4) => {
                let (sender, receiver) = oneshot::channel();
                std::thread::spawn(move || {
                    std::thread::sleep(std::time::Duration::from_millis(100));
                    sender.send(Err(ForwardedLeaseError::NotFound))
                });
                receiver
            }
            n => resolved(Ok(n.0 * 10)),
        }
    }

    fn lease_time_to_live(
        &self,
        id: LeaseId,
        keys: bool,
    ) -> ReplyReceiver<Result<LeaseInfo, ForwardedLeaseError>> {
        let keys = if keys { vec!["a".into(), "b".into()] } else { vec![] };
        match id {
            LeaseId(1) => resolved(Err(ForwardedLeaseError::NotFound)),
            LeaseId(2) => resolved(Err(ForwardedLeaseError::Demoted)),
            n => resolved(Ok(LeaseInfo { ttl: n.0, granted_ttl: n.0 * 2, keys })),
        }
    }

    fn downgrade_enabled(&self) -> ReplyReceiver<Result<bool, String>> {
        resolved(Ok(true))
    }

    fn receive_db_snapshot(&self, _: &Message) -> io::Result<Box<dyn DbSnapshotSink>> {
        unreachable!("snapshot sinks are opened by the `Shared` wrapper")
    }
}

/// Wraps a member so that its snapshot sinks can hold a reference to it.
struct Shared(Arc<Member>);

macro_rules! forwarded {
    ($($name:ident($($arg:ident: $type:ty),*) -> $out:ty;)*) => {$(
        fn $name(&self, $($arg: $type),*) -> $out {
            self.0.$name($($arg),*)
        }
    )*};
}

impl LocalMember for Shared {
    forwarded! {
        identity() -> PeerIdentity;
        receive(message: Message) -> bool;
        process(message: Message) -> ReplyReceiver<Result<(), String>>;
        report_unreachable(id: MemberId) -> ();
        report_snapshot(id: MemberId, arrived: bool) -> ();
        is_removed(id: MemberId) -> bool;
        on_removed() -> ();
        members() -> Vec<MemberInfo>;
        versions() -> (String, String);
        promote(id: MemberId, token: Option<String>) -> ReplyReceiver<Result<Vec<MemberInfo>, api::Error>>;
        hash_kv(revision: Revision) -> ReplyReceiver<Result<HashKv, api::Error>>;
        renew_lease(id: LeaseId) -> ReplyReceiver<Result<i64, ForwardedLeaseError>>;
        lease_time_to_live(id: LeaseId, keys: bool) -> ReplyReceiver<Result<LeaseInfo, ForwardedLeaseError>>;
        downgrade_enabled() -> ReplyReceiver<Result<bool, String>>;
    }

    fn receive_db_snapshot(&self, _: &Message) -> io::Result<Box<dyn DbSnapshotSink>> {
        Ok(Box::new(Sink { member: self.0.clone(), bytes: Vec::new() }))
    }
}

struct Sink {
    member: Arc<Member>,
    bytes: Vec<u8>,
}

impl DbSnapshotSink for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.member.disk_full.load(Ordering::Relaxed) {
            return Err(io::Error::other("no space left on device"));
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>, _: &mut api::raft::SnapshotMetadata) -> io::Result<()> {
        self.member.record(Event::DbSnapshot(self.bytes));
        Ok(())
    }

    fn abandon(self: Box<Self>) {
        self.member.record(Event::Abandoned);
    }
}

/// A fake member with a listening transport.
pub struct Node {
    pub id: u64,
    pub member: Arc<Member>,
    pub transport: Transport,
    pub address: std::net::SocketAddr,
}

impl Node {
    pub fn start(id: u64) -> Node {
        Node::in_cluster(id, CLUSTER)
    }

    pub fn in_cluster(id: u64, cluster: u64) -> Node {
        Node::with_listener(id, cluster, TcpListener::bind("127.0.0.1:0").unwrap())
    }

    pub fn with_listener(id: u64, cluster: u64, listener: TcpListener) -> Node {
        Node::with_config(id, cluster, listener, config())
    }

    /// Starts a node with custom I/O timeouts.
    pub fn with_timeouts(id: u64, timeouts: Timeouts) -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Node::with_config(id, CLUSTER, listener, Config { timeouts, ..config() })
    }

    fn with_config(id: u64, cluster: u64, listener: TcpListener, config: Config) -> Node {
        let address = listener.local_addr().unwrap();
        let member = Arc::new(Member {
            identity: PeerIdentity {
                member: MemberId(id),
                cluster: ClusterId(cluster),
                urls: vec![format!("http://{address}")],
            },
            events: Mutex::default(),
            changed: Condvar::new(),
            removed: Mutex::default(),
            rejects_posts: AtomicBool::new(false),
            disk_full: AtomicBool::new(false),
        });

        let transport = Transport::start(config, Arc::new(Shared(member.clone()))).unwrap();
        transport.listen(listener, Arc::new(Plain)).unwrap();
        Node { id, member, transport, address }
    }

    pub fn urls(&self) -> Vec<String> {
        vec![format!("http://{}", self.address)]
    }

    pub fn add_peer(&self, other: &Node) {
        self.transport.add_peer(MemberId(other.id), &other.urls()).unwrap();
    }

    pub fn message(&self, kind: MessageType, to: u64, index: u64) -> Message {
        Message {
            kind,
            to: MemberId(to),
            from: MemberId(self.id),
            term: Term(5),
            log_term: Term(5),
            index: LogIndex(index),
            ..Message::default()
        }
    }

    pub fn send(&self, message: Message) {
        self.transport.send(vec![message]);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.transport.stop();
    }
}

pub fn config() -> Config {
    Config {
        connector: Arc::new(Plain),
        dial_timeout: Duration::from_secs(2),
        max_body_bytes: 1 << 30,
        threads: 16,
        timeouts: Timeouts::default(),
    }
}

/// Starts one node per ID and makes them all peers of each other.
pub fn cluster(ids: &[u64]) -> Vec<Node> {
    let nodes: Vec<Node> = ids.iter().map(|id| Node::start(*id)).collect();
    for node in &nodes {
        for other in nodes.iter().filter(|other| other.id != node.id) {
            node.add_peer(other);
        }
    }
    nodes
}

/// Waits until a stream is established, by sending messages of type `kind` until one arrives on a
/// stream. For MsgApp, that must be the append stream.
pub fn wait_for_stream(from: &Node, to: &Node, kind: MessageType) {
    // Appends can use the other stream too, but only the append stream's short frames omit this.
    let mut probe = from.message(kind, to.id, 1);
    if kind == MessageType::MsgApp {
        probe.context = vec![1].into();
    }

    let mut by_stream = |event: &Event| match event {
        Event::Received(m) if m.kind == kind && m.from == probe.from && m.context.is_empty() => {
            Some(())
        }
        _ => None,
    };
    to.member.wait_with("a message on a stream", &mut by_stream, || from.send(probe.clone()));
}
