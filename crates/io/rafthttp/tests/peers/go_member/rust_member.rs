//! A minimal in-memory member: the peer transport, a raft core and a runtime thread. It applies
//! only configuration changes.

use super::go::TOKEN;
use api::raft::{ConfChange, Entry, EntryKind, HardState, Message, MessageType, Snapshot};
use api::{ClusterId, LeaseId, LogIndex, MemberId, Revision, Term};
use parking_lot::Mutex;
use raft::{Config, MemoryStorage, RawNode};
use rafthttp::{
    DbSnapshotSink, ForwardedLeaseError, HashKv, LeaseInfo, LocalMember, MemberInfo, PeerIdentity,
    Plain, ReplyReceiver, Transport,
};
use sha1::{Digest, Sha1};
use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const TICK: Duration = Duration::from_millis(100);
/// Election timeout in ticks. It is long enough that this member never campaigns on its own during
/// the test.
const ELECTION: usize = 10_000;
const INBOX: usize = 4096;

type Reply = oneshot::Sender<Result<(), String>>;

enum Input {
    Message(Box<Message>, Option<Reply>),
    Unreachable(u64),
}

pub struct RustMember {
    listener: TcpListener,
    state: OnceLock<(Arc<Member>, Transport)>,
    pub applied: Arc<Mutex<Vec<Entry>>>,
    is_leader: Arc<AtomicBool>,
}

fn first_eight(digest: impl AsRef<[u8]>) -> u64 {
    u64::from_be_bytes(digest.as_ref()[..8].try_into().unwrap())
}

/// Derives a member ID from its peer URL and the cluster token, as Go etcd does.
fn member_id(url: &str) -> u64 {
    first_eight(Sha1::digest(format!("{url}{TOKEN}")))
}

impl RustMember {
    pub fn bind() -> RustMember {
        RustMember {
            listener: TcpListener::bind("127.0.0.1:0").unwrap(),
            state: OnceLock::new(),
            applied: Arc::default(),
            is_leader: Arc::default(),
        }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.listener.local_addr().unwrap())
    }

    /// Returns the ID of the member at `other` and the ID of this member.
    pub fn ids(&self, other: &str) -> (u64, u64) {
        (member_id(other), member_id(&self.url()))
    }

    pub fn id(&self, other: &str) -> u64 {
        self.ids(other).1
    }

    pub fn start(&self, other: &str) {
        let (their_id, id) = self.ids(other);
        let mut members = [(their_id, other.to_owned(), "a"), (id, self.url(), "b")];
        members.sort_unstable();
        let ids: Vec<u8> = members.iter().flat_map(|(id, ..)| id.to_be_bytes()).collect();
        let cluster = first_eight(Sha1::digest(ids));

        let (inbox, inputs) = sync_channel(INBOX);
        let member = Arc::new(Member {
            identity: PeerIdentity {
                member: MemberId(id),
                cluster: ClusterId(cluster),
                urls: vec![self.url()],
            },
            members: members.iter().map(|(id, url, name)| info(*id, url, name)).collect(),
            inbox,
            streamed: Mutex::default(),
            removed: AtomicBool::new(false),
        });

        let config = rafthttp::Config {
            connector: Arc::new(Plain),
            dial_timeout: Duration::from_secs(2),
            max_body_bytes: 1 << 30,
            threads: 16,
            timeouts: rafthttp::Timeouts::default(),
        };
        let transport = Transport::start(config, member.clone()).unwrap();
        transport.listen(self.listener.try_clone().unwrap(), Arc::new(Plain)).unwrap();
        transport.add_peer(MemberId(their_id), &[other.to_owned()]).unwrap();

        let driver = Driver {
            node: bootstrap(id, &members),
            transport: transport.clone(),
            applied: self.applied.clone(),
            is_leader: self.is_leader.clone(),
        };
        std::thread::spawn(move || driver.run(&inputs));
        assert!(self.state.set((member, transport)).is_ok());
    }

    fn member(&self) -> &Member {
        &self.state.get().unwrap().0
    }

    pub fn transport(&self) -> &Transport {
        &self.state.get().unwrap().1
    }

    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Ordering::Relaxed)
    }

    /// Returns whether a message of this type has arrived on a stream.
    pub fn streamed(&self, kind: MessageType) -> bool {
        self.member().streamed.lock().contains(&(kind as i32))
    }

    pub fn was_removed(&self) -> bool {
        self.member().removed.load(Ordering::Relaxed)
    }

    pub fn received_bytes(&self) -> u64 {
        self.transport().metrics().iter().map(|m| m.received_bytes).sum()
    }
}

impl Drop for RustMember {
    fn drop(&mut self) {
        if let Some((_, transport)) = self.state.get() {
            transport.stop();
        }
    }
}

fn info(id: u64, url: &str, name: &str) -> MemberInfo {
    MemberInfo {
        id: MemberId(id),
        peer_urls: vec![url.to_owned()],
        name: name.to_owned(),
        ..MemberInfo::default()
    }
}

/// Creates a raft node with the initial log of a new cluster: one committed configuration change
/// per member, ordered by ID.
fn bootstrap(id: u64, members: &[(u64, String, &str)]) -> RawNode {
    let entries: Vec<Entry> = (1..)
        .zip(members)
        .map(|(index, (node_id, url, name))| {
            let context = format!(r#"{{"id":{node_id},"peerURLs":["{url}"],"name":"{name}"}}"#);
            let change = ConfChange {
                node_id: MemberId(*node_id),
                context: context.into(),
                ..ConfChange::default()
            };
            Entry {
                term: Term(1),
                index: LogIndex(index),
                kind: EntryKind::ConfChange,
                data: change.encode().into(),
            }
        })
        .collect();

    let mut storage = MemoryStorage::new();
    let commit = entries.len() as u64;
    storage.restore(
        Snapshot::default(),
        HardState { term: Term(1), vote: MemberId::NONE, commit: LogIndex(commit) },
    );
    storage.append(&entries);

    let config = Config {
        id: MemberId(id),
        election_tick: ELECTION,
        async_storage_writes: false,
        seed: 1,
        ..Config::default()
    };
    RawNode::new(config, storage).unwrap()
}

struct Driver {
    node: RawNode,
    transport: Transport,
    applied: Arc<Mutex<Vec<Entry>>>,
    is_leader: Arc<AtomicBool>,
}

impl Driver {
    fn run(mut self, inputs: &Receiver<Input>) {
        let mut tick = Instant::now() + TICK;
        loop {
            match inputs.recv_timeout(tick.saturating_duration_since(Instant::now())) {
                Ok(input) => self.handle(input),
                Err(RecvTimeoutError::Timeout) => {
                    self.node.tick();
                    tick += TICK;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }

            while self.node.has_ready() {
                self.ready();
            }
            self.is_leader.store(self.node.leader() == self.node.id(), Ordering::Relaxed);
        }
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Message(message, reply) => {
                let outcome = self.node.step(*message).map_err(|e| e.to_string());
                if let Some(reply) = reply {
                    let _ = reply.send(outcome);
                }
            }
            Input::Unreachable(id) => self.node.report_unreachable(MemberId(id)),
        }
    }

    fn ready(&mut self) {
        let ready = self.node.ready();
        assert_eq!(ready.snapshot, None, "unexpected raft snapshot");

        self.node.storage_mut().append(&ready.entries);
        self.transport.send(ready.messages);

        for entry in &ready.committed_entries {
            if entry.kind == EntryKind::ConfChange {
                let change = ConfChange::decode(entry.data.clone()).unwrap();
                self.node.apply_conf_change(&change).unwrap();
            }
        }

        self.applied.lock().extend(ready.committed_entries);
        self.node.advance();
    }
}

struct Member {
    identity: PeerIdentity,
    members: Vec<MemberInfo>,
    inbox: SyncSender<Input>,
    streamed: Mutex<BTreeSet<i32>>,
    removed: AtomicBool,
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
        self.streamed.lock().insert(message.kind as i32);
        self.inbox.try_send(Input::Message(Box::new(message), None)).is_ok()
    }

    fn process(&self, message: Message) -> ReplyReceiver<Result<(), String>> {
        let (sender, receiver) = oneshot::channel();
        match self.inbox.try_send(Input::Message(Box::new(message), Some(sender))) {
            Ok(()) => receiver,
            Err(TrySendError::Full(_)) => resolved(Err("the inbox is full".to_owned())),
            Err(TrySendError::Disconnected(_)) => resolved(Err("stopped".to_owned())),
        }
    }

    fn report_unreachable(&self, id: MemberId) {
        let _ = self.inbox.try_send(Input::Unreachable(id.0));
    }

    fn report_snapshot(&self, _: MemberId, _: bool) {}

    fn is_removed(&self, _: MemberId) -> bool {
        false
    }

    fn on_removed(&self) {
        self.removed.store(true, Ordering::Relaxed);
    }

    fn members(&self) -> Vec<MemberInfo> {
        self.members.clone()
    }

    fn versions(&self) -> (String, String) {
        ("not_decided".to_owned(), "unknown".to_owned())
    }

    fn promote(
        &self,
        _: MemberId,
        _: Option<String>,
    ) -> ReplyReceiver<Result<Vec<MemberInfo>, api::Error>> {
        resolved(Err(api::Error::MemberNotFound))
    }

    fn hash_kv(&self, _: Revision) -> ReplyReceiver<Result<HashKv, api::Error>> {
        resolved(Err(api::Error::FutureRev))
    }

    fn renew_lease(&self, _: LeaseId) -> ReplyReceiver<Result<i64, ForwardedLeaseError>> {
        resolved(Err(ForwardedLeaseError::NotFound))
    }

    fn lease_time_to_live(
        &self,
        _: LeaseId,
        _: bool,
    ) -> ReplyReceiver<Result<LeaseInfo, ForwardedLeaseError>> {
        resolved(Err(ForwardedLeaseError::NotFound))
    }

    fn downgrade_enabled(&self) -> ReplyReceiver<Result<bool, String>> {
        resolved(Ok(false))
    }

    fn receive_db_snapshot(&self, _: &Message) -> io::Result<Box<dyn DbSnapshotSink>> {
        Err(io::Error::other("this test member does not accept snapshots"))
    }
}
