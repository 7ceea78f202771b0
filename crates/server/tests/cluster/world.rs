//! A test cluster of members with simulated disks and explicit message delivery.

use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use disk::{SimDisk, SimOptions};
use server::member::{
    Beginning, BootConfig, CheckpointJob, Choices, Config, Founder, RELEASE_DELAY_MS, RELEASE_ENTRIES,
};
use server::{LogTask, LogWriter, Member, Output, Request, Response, Who};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
pub type Ticket = u32;
pub type Outcome = Result<Response, api::Error>;
pub const TICK_MS: u64 = 100;
pub const ELECTION_TICKS: u64 = 10;

/// Simulated disk capacity. It is small enough that the WAL writer checks the free space after every sync.
pub const DISK_BYTES: u64 = 1 << 30;

pub struct Node {
    pub disk: SimDisk,
    pub member: Member<Ticket>,
    pub log: LogWriter,
    pub jobs: VecDeque<CheckpointJob>,
    /// WAL tasks that were queued while the member's disk was stalled.
    pub held: Vec<LogTask>,
    pub removed: bool,
}

/// A test cluster and the responses that its clients received.
pub struct World {
    pub nodes: BTreeMap<u64, Node>,
    /// Members that are partitioned from all others.
    pub cut: BTreeSet<u64>,
    /// Members whose WAL writes are stalled.
    pub stuck: BTreeSet<u64>,
    pub now_ms: u64,
    /// Delay applied to ReadIndex responses.
    pub read_answers_ms: u64,
    /// Delayed messages with their delivery times.
    pub late: Vec<(u64, Message)>,
    /// Number of raft entries that members keep in memory for slow followers.
    pub catchup_entries: u64,
    pub next_ticket: Ticket,
    pub answers: BTreeMap<Ticket, Outcome>,
    pub reads: BTreeMap<Ticket, i64>,
    /// Requests that a member wanted forwarded to the leader.
    pub forwarded: BTreeSet<Ticket>,
    /// The message types that have been sent between connected members.
    pub carried: BTreeSet<i32>,
    /// Database snapshots that have been sent but not yet delivered.
    pub images: Vec<(Message, std::sync::Arc<store::Applied>)>,
    /// Number of database snapshots delivered.
    pub snapshots: usize,
    /// Tuning for members that are added from now on.
    pub choices: Choices,
    pub unwritten_bytes: usize,
    pub quota_bytes: i64,
    /// Number of times a member requested its peers' versions.
    pub versions_asked: usize,
    /// Members that have dropped all simple tokens.
    pub tokens_dropped: BTreeSet<u64>,
}

pub fn url(id: u64) -> Vec<String> {
    vec![format!("http://10.0.0.{id}:2380")]
}

pub fn config(id: u64, catchup_entries: u64, choices: Choices) -> Config {
    Config {
        name: format!("m{id}"),
        client_urls: vec![format!("http://10.0.0.{id}:2379")],
        tick_ms: TICK_MS,
        election_ticks: ELECTION_TICKS,
        pre_vote: true,
        seed: id,
        snapshot_count: 1000,
        catchup_entries,
        release_entries: RELEASE_ENTRIES,
        release_delay_ms: RELEASE_DELAY_MS,
        max_snapshots: 2,
        max_wals: 2,
        max_request_bytes: 1 << 20,
        max_txn_ops: 128,
        quota_bytes: 0,
        auto_compaction: None,
        compaction_batch: 100,
        compaction_sleep_ms: 10,
        strict_reconfig_check: true,
        lease_checkpoint_ms: None,
        choices,
        checkpoint_bytes: 1 << 20,
        checkpoint_ms: 5000,
        unwritten_bytes: usize::MAX,
    }
}

pub fn boot(
    disk: &SimDisk,
    id: u64,
    founders: &[u64],
    now_ms: u64,
    catchup_entries: u64,
) -> Result<(Member<Ticket>, LogWriter), server::Fatal> {
    boot_with(disk, founders, now_ms, config(id, catchup_entries, Choices::default()))
}

pub fn boot_with(
    disk: &SimDisk,
    founders: &[u64],
    now_ms: u64,
    member: Config,
) -> Result<(Member<Ticket>, LogWriter), server::Fatal> {
    let id = member.seed;
    let founders: Vec<_> =
        founders.iter().map(|id| Founder { id: *id, name: format!("m{id}"), peer_urls: url(*id) }).collect();
    let boot = BootConfig {
        disk: disk.shared(),
        data_dir: "/data".into(),
        wal_dir: None,
        wal: wal::WalOptions { segment_bytes: 64 << 10, ..wal::WalOptions::default() },
        store: store::Options { max_learners: 1, quota_bytes: member.quota_bytes, ..store::Options::default() },
        member,
        initial: Ok(Beginning { cluster_id: 7, id, founders }),
        force_new_cluster: None,
        now_ms,
        wall_ms: 1_700_000_000_000 + now_ms,
    };
    let (member, log, _) = Member::boot(boot)?;
    Ok((member, log))
}

impl World {
    pub fn new(ids: &[u64]) -> World {
        World::keeping(1000, ids)
    }

    pub fn keeping(catchup_entries: u64, ids: &[u64]) -> World {
        World::choosing(Choices::default(), catchup_entries, ids)
    }

    pub fn choosing(choices: Choices, catchup_entries: u64, ids: &[u64]) -> World {
        let mut world = World {
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            stuck: BTreeSet::new(),
            now_ms: 0,
            read_answers_ms: 0,
            late: Vec::new(),
            catchup_entries,
            next_ticket: 0,
            answers: BTreeMap::new(),
            reads: BTreeMap::new(),
            forwarded: BTreeSet::new(),
            carried: BTreeSet::new(),
            images: Vec::new(),
            snapshots: 0,
            choices,
            unwritten_bytes: usize::MAX,
            quota_bytes: 0,
            versions_asked: 0,
            tokens_dropped: BTreeSet::new(),
        };
        ids.iter().for_each(|id| world.add(*id, ids));
        world
    }

    pub fn add(&mut self, id: u64, founders: &[u64]) {
        let disk = SimDisk::new(SimOptions { seed: id, capacity: DISK_BYTES });
        let config = config(id, self.catchup_entries, self.choices.clone());
        let config = Config { unwritten_bytes: self.unwritten_bytes, quota_bytes: self.quota_bytes, ..config };
        let (member, log) = boot_with(&disk, founders, self.now_ms, config).unwrap();
        self.nodes.insert(id, Node { disk, member, log, jobs: VecDeque::new(), held: Vec::new(), removed: false });
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Steps all members and delivers their messages until none remain.
    pub fn settle(&mut self) {
        let mut messages = VecDeque::new();
        for _ in 0..1000 {
            let ids: Vec<u64> = self.nodes.keys().copied().collect();
            for id in ids {
                messages.extend(self.work(id));
            }
            if messages.is_empty() {
                return;
            }
            while let Some(message) = messages.pop_front() {
                self.carry(message);
            }
        }
        panic!("the cluster did not stabilize");
    }

    pub fn work(&mut self, id: u64) -> Vec<Message> {
        let stuck = self.stuck.contains(&id);
        let Node { member, log, jobs, held, removed, .. } = self.nodes.get_mut(&id).unwrap();
        let mut messages = Vec::new();
        // Collect messages before the WAL sync, because a leader sends them in parallel with it.
        loop {
            member.turn().unwrap();
            messages.extend(member.take_messages());
            held.extend(member.take_log_tasks());
            if held.is_empty() || stuck {
                break;
            }
            for task in held.drain(..) {
                log.take(task).unwrap();
            }
            member.logged(log.sync().unwrap());
        }
        let mut outputs = Vec::new();
        member.take_outputs(&mut outputs);
        for output in outputs {
            match output {
                Output::Reply { ticket, result } => drop(self.answers.insert(ticket, result)),
                Output::Read { ticket, .. } => drop(self.reads.insert(ticket, member.applied().revision())),
                Output::Forward { ticket, .. } => drop(self.forwarded.insert(ticket)),
                Output::Checkpoint(job) => jobs.push_back(*job),
                Output::Removed => *removed = true,
                Output::Tokens(server::TokenChange::AllDropped) => {
                    self.tokens_dropped.insert(member.identity().0);
                }
                Output::AskVersions => self.versions_asked += 1,
                Output::SendSnapshot { message, applied } => self.images.push((message, applied)),
                _ => {}
            }
        }
        messages
    }

    pub fn carry(&mut self, message: Message) {
        if self.cut.contains(&message.from) || self.cut.contains(&message.to) {
            return;
        }
        self.carried.insert(message.kind as i32);
        if message.kind == MessageType::MsgReadIndexResp && self.read_answers_ms > 0 {
            return self.late.push((self.now_ms + self.read_answers_ms, message));
        }
        self.bring(message);
    }

    pub fn bring(&mut self, message: Message) {
        // Round-trip the message through the wire encoding.
        let message = Message::decode(message.encode().into()).unwrap();
        if let Some(node) = self.nodes.get_mut(&message.to) {
            node.member.receive(message);
        }
    }

    pub fn pass(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            let now = self.now_ms;
            self.nodes.values_mut().for_each(|node| node.member.tick(now));
            let arrived: Vec<_> = self.late.extract_if(.., |(at_ms, _)| *at_ms <= now).collect();
            arrived.into_iter().for_each(|(_, message)| self.bring(message));
            self.settle();
        }
    }

    pub fn leader(&mut self) -> u64 {
        for _ in 0..100 {
            self.pass(TICK_MS);
            let cut = self.cut.clone();
            let leads = |(id, node): (&u64, &Node)| (node.member.leader() == *id && !cut.contains(id)).then_some(*id);
            if let Some(leader) = self.nodes.iter().find_map(leads) {
                return leader;
            }
        }
        panic!("no leader was elected");
    }

    pub fn ask(&mut self, id: u64, request: Request) -> Ticket {
        self.ask_as(id, &Who::Member, request)
    }

    pub fn ask_as(&mut self, id: u64, who: &Who, request: Request) -> Ticket {
        self.next_ticket += 1;
        let (ticket, now) = (self.next_ticket, self.now_ms);
        self.node(id).member.call_as(now, ticket, who, request);
        self.settle();
        ticket
    }

    pub fn answer(&mut self, id: u64, request: Request) -> Outcome {
        let ticket = self.ask(id, request);
        self.answers.remove(&ticket).unwrap_or_else(|| panic!("no response to request {ticket}"))
    }

    /// Completes all queued flush jobs and delivers the in-flight database snapshots.
    pub fn run_jobs(&mut self) {
        let now_ms = self.now_ms;
        for node in self.nodes.values_mut() {
            while let Some(job) = node.jobs.pop_front() {
                node.member.checkpointed(now_ms, job.run(&|_| ()).unwrap()).unwrap();
            }
        }
        self.settle();
        for (message, applied) in std::mem::take(&mut self.images) {
            self.snapshots += 1;
            let (from, to) = (message.from, message.to);
            receive(&self.node(to).disk, &message, &applied);
            self.carry(message);
            self.node(from).member.report_snapshot(to, true);
        }
        self.settle();
    }

    pub fn put(&mut self, id: u64, key: &str) -> i64 {
        match self.answer(id, put(key)) {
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
        let (member, log) = boot(&disk, id, &[], now_ms, self.catchup_entries).unwrap();
        self.nodes.insert(id, Node { disk, member, log, jobs: VecDeque::new(), held: Vec::new(), removed: false });
        self.settle();
    }

    pub fn connect_all(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for node in self.nodes.values_mut() {
            node.member.set_active(ids.iter().map(|id| (*id, 0)).collect());
        }
    }

    pub fn hashes(&mut self) -> BTreeSet<u32> {
        self.nodes.values().map(|node| node.member.applied().hash_kv(0, &|_| ()).unwrap().hash).collect()
    }
}

pub fn put(key: &str) -> Request {
    Request::Put(pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() })
}

pub fn range(key: &str, serializable: bool) -> Request {
    Request::Range(pb::RangeRequest { key: key.to_owned().into(), serializable, ..Default::default() })
}

/// Saves a database snapshot on the recipient's disk, as the transport does.
pub fn receive(disk: &SimDisk, message: &Message, applied: &store::Applied) {
    let index = message.snapshot.as_ref().unwrap().metadata.index;
    let image = applied.image();
    let mut bytes = vec![0; usize::try_from(image.len()).unwrap()];
    image.read_at(&mut bytes, 0).unwrap();
    let (disk, dir) = (disk.shared(), std::path::Path::new("/data/member/snap"));
    let file = disk.open(&dir.join(server::member::image_name(index)), disk::OpenOptions::create()).unwrap();
    file.write_at(&bytes, 0).unwrap();
    file.sync_all().unwrap();
    disk.sync_dir(dir).unwrap();
}
