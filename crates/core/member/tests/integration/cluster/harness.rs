//! A test cluster of members with simulated disks and explicit message delivery.

use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use api::{MemberId, Revision};
use disk::{SimDisk, SimOptions};
use driver::Workers;
use member::fair::Flow;
use member::{BootConfig, Config, InitialCluster, Tuning, WalWriter};
use member::{Call, ForwardAttempt, Input, Member, Output, Principal, Request, Response};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

pub type RequestId = u64;
pub type Outcome = Result<Response, api::Error>;
pub const TICK_MS: u64 = 100;
pub const ELECTION_TICKS: u64 = 10;
const MAX_TXN_OPS: usize = 128;

/// Simulated disk capacity. It is small enough that the WAL writer checks the free space after
/// every sync.
pub const DISK_BYTES: u64 = 1 << 30;

/// The responder of one request.
#[derive(Debug)]
pub struct Caller {
    request_id: RequestId,
    /// See [`Cluster::cancel`].
    canceled: Rc<RefCell<BTreeSet<RequestId>>>,
}

impl member::Responder for Caller {
    fn is_canceled(&self) -> bool {
        self.canceled.borrow().contains(&self.request_id)
    }

    fn has_deadline(&self) -> bool {
        false
    }

    fn is_forwarded(&self) -> bool {
        false
    }

    fn flow(&self) -> Flow {
        Flow::default()
    }
}

pub struct Node {
    pub disk: SimDisk,
    pub member: Member<Caller>,
    pub workers: Workers<Caller>,
    /// Attempts to forward a request to the leader that have not been served.
    pub forwards: Vec<ForwardAttempt>,
    pub removed: bool,
    pub audit_records: Vec<member::audit::Record>,
}

impl Node {
    pub fn new(disk: SimDisk, member: Member<Caller>, wal: WalWriter) -> Node {
        Node {
            disk,
            member,
            workers: Workers { holds_flushes: true, ..Workers::new(wal) },
            forwards: Vec::new(),
            removed: false,
            audit_records: Vec::new(),
        }
    }
}

/// A test cluster and the responses that its clients received.
pub struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    /// Members that are partitioned from all others.
    pub isolated: BTreeSet<u64>,
    /// Changes a message in transit, or drops it by returning `false`.
    pub filter: Box<dyn Fn(&mut Message) -> bool>,
    /// Members whose WAL writes are stalled.
    pub stalled: BTreeSet<u64>,
    /// Members whose apply jobs do not run.
    pub slow_apply: BTreeSet<u64>,
    pub now_ms: u64,
    /// Delay applied to ReadIndex responses.
    pub read_index_delay_ms: u64,
    /// Delayed messages with their delivery times.
    pub delayed: Vec<(u64, Message)>,
    /// Number of raft entries that members keep in memory for slow followers.
    pub catchup_entries: u64,
    pub next_request_id: RequestId,
    pub responses: BTreeMap<RequestId, Outcome>,
    pub reads: BTreeMap<RequestId, i64>,
    /// Whether each database snapshot for a client was confirmed.
    pub confirmations: BTreeMap<RequestId, bool>,
    /// Requests whose clients have stopped waiting.
    canceled: Rc<RefCell<BTreeSet<RequestId>>>,
    /// The message types that have been sent between connected members.
    pub sent_types: BTreeSet<i32>,
    /// Database snapshots that have been sent but not yet delivered.
    pub inflight_snapshots: Vec<(Message, std::sync::Arc<store::Applied>)>,
    /// Number of database snapshots delivered.
    pub snapshots: usize,
    /// Tuning for members that are added from now on.
    pub tuning: Tuning,
    pub max_unwritten_bytes: usize,
    pub max_wals: usize,
    pub quota_bytes: i64,
    /// Number of times a member requested its peers' versions.
    pub version_fetches: usize,
    /// Members that have dropped all simple tokens.
    pub tokens_dropped: BTreeSet<u64>,
}

pub fn url(id: u64) -> Vec<String> {
    vec![format!("http://10.0.0.{id}:2380")]
}

pub fn config(id: u64, catchup_entries: u64, tuning: Tuning) -> Config {
    Config {
        name: format!("m{id}"),
        client_urls: vec![format!("http://10.0.0.{id}:2379")],
        tick_ms: TICK_MS,
        election_ticks: ELECTION_TICKS,
        seed: id,
        snapshot_count: 1000,
        catchup_entries,
        max_txn_ops: MAX_TXN_OPS,
        tuning,
        ..driver::member_config()
    }
}

pub fn boot(
    disk: &SimDisk,
    id: u64,
    initial_members: &[u64],
    now_ms: u64,
    catchup_entries: u64,
) -> Result<(Member<Caller>, WalWriter), member::Fatal> {
    boot_with(disk, initial_members, now_ms, config(id, catchup_entries, Tuning::default()))
}

pub fn boot_with(
    disk: &SimDisk,
    initial_members: &[u64],
    now_ms: u64,
    member: Config,
) -> Result<(Member<Caller>, WalWriter), member::Fatal> {
    let id = member.seed;
    let initial = InitialCluster { id: MemberId(id), ..driver::initial_cluster(initial_members) };

    let boot = BootConfig {
        store: store::Options {
            max_learners: 1,
            quota_bytes: member.quota_bytes,
            ..store::Options::default()
        },
        member,
        initial: Ok(initial),
        now_ms,
        wall_ms: 1_700_000_000_000 + now_ms,
        ..driver::boot_config(disk.shared())
    };

    let (member, wal, _) = Member::boot(boot)?;
    Ok((member, wal))
}

impl Cluster {
    pub fn new(ids: &[u64]) -> Cluster {
        Cluster::with_catchup_entries(1000, ids)
    }

    pub fn with_catchup_entries(catchup_entries: u64, ids: &[u64]) -> Cluster {
        Cluster::with_tuning(Tuning::default(), catchup_entries, ids)
    }

    pub fn with_tuning(tuning: Tuning, catchup_entries: u64, ids: &[u64]) -> Cluster {
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            isolated: BTreeSet::new(),
            filter: Box::new(|_| true),
            stalled: BTreeSet::new(),
            slow_apply: BTreeSet::new(),
            now_ms: 0,
            read_index_delay_ms: 0,
            delayed: Vec::new(),
            catchup_entries,
            next_request_id: 0,
            responses: BTreeMap::new(),
            reads: BTreeMap::new(),
            confirmations: BTreeMap::new(),
            canceled: Rc::default(),
            sent_types: BTreeSet::new(),
            inflight_snapshots: Vec::new(),
            snapshots: 0,
            tuning,
            max_unwritten_bytes: usize::MAX,
            max_wals: driver::member_config().max_wals,
            quota_bytes: 0,
            version_fetches: 0,
            tokens_dropped: BTreeSet::new(),
        };

        for id in ids {
            cluster.add(*id, ids);
        }
        cluster
    }

    pub fn add(&mut self, id: u64, initial_members: &[u64]) {
        let disk = SimDisk::new(SimOptions { seed: id, capacity: DISK_BYTES });
        let config = config(id, self.catchup_entries, self.tuning.clone());
        let config = Config {
            max_unwritten_bytes: self.max_unwritten_bytes,
            max_wals: self.max_wals,
            quota_bytes: self.quota_bytes,
            ..config
        };

        let (member, wal) = boot_with(&disk, initial_members, self.now_ms, config).unwrap();
        self.nodes.insert(id, Node::new(disk, member, wal));

        // An empty member campaigns only once it has tried to fetch its peers' statuses.
        self.handle(id, Input::Statuses(BTreeMap::new()));
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Passes an input to a member without stepping it.
    pub fn handle(&mut self, id: u64, input: Input<Caller>) {
        let now_ms = self.now_ms;
        self.node(id).member.handle(now_ms, input).unwrap();
    }

    /// Steps all members and delivers their messages until none remain.
    pub fn stabilize(&mut self) {
        let mut messages = VecDeque::new();
        for _ in 0..1000 {
            let ids: Vec<u64> = self.nodes.keys().copied().collect();
            for id in ids {
                messages.extend(self.step(id));
            }
            if messages.is_empty() {
                return;
            }

            while let Some(message) = messages.pop_front() {
                self.send(message);
            }
        }
        panic!("the cluster did not stabilize");
    }

    /// Steps a member until no WAL sync or apply job can complete. Returns its messages without
    /// delivering them.
    pub fn step(&mut self, id: u64) -> Vec<Message> {
        let now_ms = self.now_ms;
        self.node(id).workers.holds_wal = self.stalled.contains(&id);
        self.node(id).workers.holds_apply = self.slow_apply.contains(&id);

        let mut sent = Vec::new();
        loop {
            let Node { member, workers, .. } = self.node(id);
            let (messages, outputs) = workers.step(member, now_ms).unwrap();
            sent.extend(messages);

            for output in outputs {
                if let Some(output) = self.node(id).workers.carry_out(output).unwrap() {
                    self.record(id, output);
                }
            }
            if self.node(id).workers.inbox.is_empty() {
                return sent;
            }
        }
    }

    fn record(&mut self, id: u64, output: Output<Caller>) {
        let node = self.nodes.get_mut(&id).unwrap();

        match output {
            Output::Reply { responder, result } => {
                self.responses.insert(responder.request_id, result);
            }
            Output::Read { responder, .. } => {
                self.reads.insert(responder.request_id, node.member.applied().revision().0);
            }
            Output::Snapshot { responder, is_confirmed } => {
                self.confirmations.insert(responder.request_id, is_confirmed);
            }
            Output::ReadLog(job) => node.workers.inbox.push(Input::LogRead(Box::new(job.run()))),
            Output::Forward(attempt) => node.forwards.push(attempt),
            Output::Audit(records) => node.audit_records.extend(records),
            Output::Removed => node.removed = true,
            Output::Tokens(member::TokenChange::AllInvalidated) => {
                self.tokens_dropped.insert(id);
            }
            Output::FetchView(peer) => {
                let view = self.nodes.get(&peer.0).map(|peer| peer.member.peer_view());
                self.node(id).workers.inbox.push(Input::View(peer, view));
            }
            Output::FetchVersions => self.version_fetches += 1,
            Output::SendSnapshot { message, applied } => {
                self.inflight_snapshots.push((message, applied))
            }
            _ => {}
        }
    }

    /// Runs a member's oldest flush job without stepping the member. Returns whether it had one.
    pub fn run_flush_job(&mut self, id: u64) -> bool {
        let now_ms = self.now_ms;
        let Node { member, workers, .. } = self.node(id);

        let has_run = workers.run_flush().unwrap();
        workers.deliver(member, now_ms).unwrap();
        has_run
    }

    pub fn send(&mut self, mut message: Message) {
        if self.isolated.contains(&message.from.0) || self.isolated.contains(&message.to.0) {
            return;
        }
        if !(self.filter)(&mut message) {
            return;
        }

        self.sent_types.insert(message.kind as i32);
        if message.kind == MessageType::MsgReadIndexResp && self.read_index_delay_ms > 0 {
            return self.delayed.push((self.now_ms + self.read_index_delay_ms, message));
        }
        self.deliver(message);
    }

    pub fn deliver(&mut self, message: Message) {
        // Round-trip the message through the wire encoding.
        let message = Message::decode(message.encode().into()).unwrap();
        if let Some(node) = self.nodes.get_mut(&message.to.0) {
            node.member.handle(self.now_ms, Input::raft(message)).unwrap();
        }
    }

    pub fn advance(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            let now = self.now_ms;

            let arrived: Vec<_> = self.delayed.extract_if(.., |(at_ms, _)| *at_ms <= now).collect();
            for (_, message) in arrived {
                self.deliver(message);
            }
            self.stabilize();
        }
    }

    pub fn leader(&mut self) -> u64 {
        for _ in 0..100 {
            self.advance(TICK_MS);
            let isolated = self.isolated.clone();
            let as_leader = |(id, node): (&u64, &Node)| {
                (node.member.leader() == MemberId(*id) && !isolated.contains(id)).then_some(*id)
            };
            if let Some(leader) = self.nodes.iter().find_map(as_leader) {
                return leader;
            }
        }
        panic!("no leader was elected");
    }

    /// Passes a request to a member without stepping it.
    pub fn enqueue(&mut self, id: u64, request: Request) -> RequestId {
        self.enqueue_as(id, &Principal::Member, request)
    }

    pub fn enqueue_as(&mut self, id: u64, principal: &Principal, request: Request) -> RequestId {
        self.next_request_id += 1;
        let request_id = self.next_request_id;

        let caller = Caller { request_id, canceled: self.canceled.clone() };
        self.handle(id, Input::Call(Call::new(caller, principal.clone(), request, MAX_TXN_OPS)));
        request_id
    }

    pub fn submit(&mut self, id: u64, request: Request) -> RequestId {
        self.submit_as(id, &Principal::Member, request)
    }

    pub fn submit_as(&mut self, id: u64, principal: &Principal, request: Request) -> RequestId {
        let request_id = self.enqueue_as(id, principal, request);
        self.stabilize();
        request_id
    }

    /// Makes the clients of these requests stop waiting.
    pub fn cancel(&mut self, request_ids: &[RequestId]) {
        self.canceled.borrow_mut().extend(request_ids);
    }

    pub fn call(&mut self, id: u64, request: Request) -> Outcome {
        let request_id = self.submit(id, request);
        self.responses
            .remove(&request_id)
            .unwrap_or_else(|| panic!("no response to request {request_id}"))
    }

    /// Serves the latest request that member `id` has forwarded: calls the leader as root, and
    /// passes the response back. Returns the leader's response.
    pub fn serve_forward(&mut self, id: u64) -> Outcome {
        let attempt = self.node(id).forwards.pop().expect("the member should forward a request");
        let result = self.call(attempt.leader.0, attempt.request);

        self.handle(id, Input::Forwarded { id: attempt.id, result: Some(result.clone()) });
        self.stabilize();
        result
    }

    /// Completes all queued flush jobs and delivers the in-flight database snapshots.
    pub fn run_jobs(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            while self.run_flush_job(id) {}
        }
        self.stabilize();

        for (message, applied) in std::mem::take(&mut self.inflight_snapshots) {
            self.snapshots += 1;
            let Message { from, to, .. } = message;
            save_db_snapshot(&self.node(to.0).disk, &message, &applied);
            self.send(message);
            self.handle(from.0, Input::SnapshotStatus { to, arrived: true });
        }

        self.stabilize();
    }

    pub fn put(&mut self, id: u64, key: &str) -> i64 {
        match self.call(id, put(key)) {
            Ok(Response::Put(r)) => r.header.unwrap().revision,
            other => panic!("{other:?}"),
        }
    }

    /// Crashes and restarts a member. Unsynced data is lost.
    pub fn restart(&mut self, id: u64) {
        let now_ms = self.now_ms;
        let Node { disk, .. } = self.nodes.remove(&id).unwrap();
        disk.crash_now();
        disk.reboot(disk::Crash::Lose);

        let (member, wal) = boot(&disk, id, &[], now_ms, self.catchup_entries).unwrap();
        self.nodes.insert(id, Node::new(disk, member, wal));

        self.stabilize();
    }

    pub fn connect_all(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let since_ms: BTreeMap<_, _> = ids.iter().map(|id| (MemberId(*id), 0)).collect();

        for id in ids {
            self.handle(id, Input::ActivePeers(since_ms.clone()));
        }
    }

    pub fn wal_segments(&self, id: u64) -> Vec<std::path::PathBuf> {
        let mut files = self.nodes[&id].disk.list();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        files
    }

    pub fn hashes(&mut self) -> BTreeSet<u32> {
        self.nodes
            .values()
            .map(|node| node.member.applied().hash_kv(Revision(0), &|_| ()).unwrap().hash)
            .collect()
    }
}

pub fn put(key: &str) -> Request {
    Request::Put(pb::PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..Default::default()
    })
}

pub fn range(key: &str, serializable: bool) -> Request {
    Request::Range(pb::RangeRequest {
        key: key.to_owned().into(),
        serializable,
        ..Default::default()
    })
}

/// Saves a database snapshot on the recipient's disk, as the transport does.
pub fn save_db_snapshot(disk: &SimDisk, message: &Message, applied: &store::Applied) {
    let index = message.snapshot.as_ref().unwrap().metadata.index;
    let snapshot = applied.db_snapshot();
    let mut bytes = vec![0; usize::try_from(snapshot.len()).unwrap()];
    snapshot.read_at(&mut bytes, 0).unwrap();

    let disk = disk.shared();
    let dir = std::path::Path::new("/data/member/snap");
    let file =
        disk.open(&dir.join(member::db_snapshot_name(index)), disk::OpenOptions::create()).unwrap();
    file.write_at(&bytes, 0).unwrap();
    file.sync_all().unwrap();
    disk.sync_dir(dir).unwrap();
}

/// Writes enough entries that a `.snap` file is due, then partitions member `lagging` until it
/// needs a database snapshot.
pub fn fall_behind(cluster: &mut Cluster, leader: u64, lagging: u64) {
    for n in 0..1100 {
        cluster.put(leader, &format!("k{}", n % 50));
    }
    cluster.advance(6000);
    assert!(
        cluster.node(lagging).workers.flush_jobs.is_empty() == cluster.stalled.contains(&lagging),
        "a flush job should start only once the WAL is synced"
    );

    cluster.isolated.insert(lagging);
    for n in 0..3000 {
        cluster.put(leader, &format!("k{}", n % 50));
    }

    // Run the pending flush jobs of all members except `lagging`, whose jobs are set aside. Those
    // jobs cover only the first 1000 entries, so the next flush is due immediately.
    let kept = std::mem::take(&mut cluster.node(lagging).workers.flush_jobs);
    cluster.run_jobs();
    cluster.node(lagging).workers.flush_jobs = kept;
    cluster.advance(6000);
}
