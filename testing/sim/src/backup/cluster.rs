//! A cluster without raft: one state machine, and an uploader for each member.

use super::keys::Keys;
use super::oracle::{Oracle, StateId};
use super::replica::{DB, Replica};
use super::source::{self, Instant};
use crate::rng::Rng;
use api::pb::authpb::UserAddOptions;
use api::pb::etcdserverpb as pb;
use api::raft::Entry;
use api::{ClusterId, Identity, Lineage, LogIndex, LogPosition, MemberId, Revision, Term};
use archive::upload::{Config, Confirmation, Facts, Notice, Outcome, Status};
use archive::upload::{Task, TaskKind, Uploader};
use archive::{Error, Now, Period, Secret, Timeline};
use bytes::Bytes;
use disk::{SimDisk, SimOptions};
use member::restore::Alarms;
use member::status::MemberStatus;
use member::{Provenance, TermSpan};
use prost::Message as _;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use store::Applied;
use store::capture::Point;

/// What a client can see of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The value, the lease and the revision of each key.
    pub keys: BTreeMap<Bytes, (Bytes, i64, i64)>,
    /// The TTL of each lease.
    pub leases: BTreeMap<i64, i64>,
    /// Every change of the users raises it.
    pub auth_revision: u64,
}

impl State {
    pub fn of(applied: &Applied) -> State {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let keys = applied.range(&all).expect("the database is readable").kvs.into_iter();

        State {
            keys: keys.map(|kv| (kv.key, (kv.value, kv.lease, kv.mod_revision))).collect(),
            leases: applied.leases().map(|(id, lease)| (id.0, lease.ttl())).collect(),
            auth_revision: applied.auth().revision(),
        }
    }
}

pub fn new_disk(seed: u64) -> SimDisk {
    SimDisk::new(SimOptions { seed, capacity: u64::MAX })
}

/// The files of a cluster, from which it or a copy of it can start.
#[derive(Clone)]
pub struct Image {
    pub disk: SimDisk,
    pub provenance: Provenance,
    /// The state from which the data on `disk` derives.
    pub state: Option<StateId>,
    /// The secret of each member, as far as it has one.
    pub secrets: Vec<Secret>,
}

impl Image {
    /// Returns the files of a cluster whose history begins with the database on `disk`, if any.
    pub fn new(disk: SimDisk, cluster_id: ClusterId, origin: Lineage) -> Image {
        let identity = Identity { cluster_id, member_id: MemberId(1) };
        Image {
            disk,
            provenance: Provenance::new(identity, origin),
            state: None,
            secrets: Vec::new(),
        }
    }
}

/// The flags of a cluster's uploaders.
#[derive(Clone, Debug)]
pub struct Flags {
    pub members: usize,
    pub config: Config,
    pub keys: Keys,
}

/// One run of an uploader.
pub struct Process {
    uploader: Uploader,
    /// The true time at which it started.
    started_ms: u64,
    pub secret: Secret,
    pub keys: Keys,
    /// The timeline that it has last reported.
    timeline: Option<Timeline>,
    /// The member's own data, if that differs from the cluster's.
    wrong_replica: Option<Replica>,
    pub running: Vec<Task>,
    /// Results that are on their way back from the store.
    pub finished: Vec<(TaskKind, Result<Outcome, Error>)>,
}

/// A running cluster.
pub struct Cluster {
    pub flags: Flags,
    pub replica: Replica,
    oracle: Rc<RefCell<Oracle>>,
    /// The state at each position since the cluster started.
    states: BTreeMap<u64, StateId>,
    /// Whether an operator has chosen to drop whatever it uploads.
    pub is_dropped: bool,
    /// Whether its members have different data, and no quorum has decided between them.
    pub is_disputed: bool,
    /// The data that snapshots contain, if it is not what the members' digests describe.
    pub snapshot_replica: Option<Replica>,
    secrets: Vec<Secret>,
    provenance: Provenance,
    term: Term,

    pub processes: Vec<Process>,
    pub leader: usize,
    /// The true time, which the world sets.
    pub true_ms: u64,
    /// How far the clocks of the uploaders are ahead of it.
    pub clock_offset_ms: i64,
}

impl Cluster {
    /// Loads a copy of `image`. It has no uploaders yet.
    pub fn open(image: &Image, flags: Flags, oracle: Rc<RefCell<Oracle>>, true_ms: u64) -> Cluster {
        let replica = Replica::open(&image.disk);
        let applied = &replica.applied;
        let state = oracle.borrow_mut().add(image.state, applied.revision(), State::of(applied));

        Cluster {
            flags,
            term: applied.term().max(Term(1)),
            states: BTreeMap::from([(applied.index().0, state)]),
            replica,
            oracle,
            is_dropped: false,
            is_disputed: false,
            snapshot_replica: None,
            secrets: image.secrets.clone(),
            provenance: image.provenance.clone(),
            processes: Vec::new(),
            leader: 0,
            true_ms,
            clock_offset_ms: 0,
        }
    }

    /// Starts or restarts all uploaders, and elects a leader.
    pub fn start(&mut self, rng: &mut Rng) {
        self.resume(rng);
        self.elect(rng);
        self.publish(rng);
    }

    /// Starts or restarts all uploaders in the present term.
    pub fn resume(&mut self, rng: &mut Rng) {
        let mut secrets = std::mem::take(&mut self.secrets);
        secrets.extend(self.processes.drain(..).map(|process| process.secret));

        for member in 0..self.flags.members {
            let process = self.new_process(rng, secrets.get(member).copied(), self.flags.keys);
            self.processes.push(process);
        }

        // A leader has always applied an entry of its own term.
        let now = self.now(self.leader);
        self.processes[self.leader].uploader.record_applied(now, Some(self.term), Vec::new());
    }

    /// Restarts one member with the right data and these `keys`.
    pub fn restart(&mut self, rng: &mut Rng, member: usize, keeps_secret: bool, keys: Keys) {
        let secret = keeps_secret.then_some(self.processes[member].secret);
        self.processes[member] = self.new_process(rng, secret, keys);

        if member == self.leader {
            self.elect(rng);
        }
        self.publish(rng);
    }

    /// Restarts `member` with a wrong value in its newest record, and makes it the leader.
    pub fn restart_wrong(&mut self, rng: &mut Rng, member: usize) {
        let wrong = self.replica.corrupted();
        let Process { secret, keys, .. } = self.processes[member];

        let uploader = self.new_uploader(rng, keys, &wrong.applied);
        let process = self.new_process(rng, Some(secret), keys);
        self.processes[member] = Process { uploader, wrong_replica: Some(wrong), ..process };
        self.elect_member(member);
    }

    fn new_uploader(&self, rng: &mut Rng, keys: Keys, applied: &Applied) -> Uploader {
        let config = Config {
            cluster_id: self.id(),
            nonce: rng.next_u64() as u32,
            key_id: keys.for_writing().id(),
            may_follow_encrypted: keys.encryption != 0,
            may_follow_signed: keys.is_authenticated,
            ..self.flags.config.clone()
        };

        // A member does not know the fingerprint of the database that it starts with.
        Uploader::new(config, Point { fingerprint: 0, ..applied.point() })
    }

    fn new_process(&mut self, rng: &mut Rng, secret: Option<Secret>, keys: Keys) -> Process {
        self.replica.flush();
        let mut random = Secret::PUBLIC;
        random.0[..8].copy_from_slice(&rng.next_u64().to_le_bytes());

        Process {
            uploader: self.new_uploader(rng, keys, &self.replica.applied),
            started_ms: self.true_ms,
            secret: secret.unwrap_or(random),
            keys,
            timeline: None,
            wrong_replica: None,
            running: Vec::new(),
            finished: Vec::new(),
        }
    }

    pub fn id(&self) -> ClusterId {
        self.provenance.identity.cluster_id
    }

    pub fn revision(&self) -> Revision {
        self.replica.applied.revision()
    }

    pub fn digest(&self) -> u64 {
        self.replica.applied.point().digest
    }

    /// Returns the state at `position`, or the first one if that is before the cluster's start.
    pub fn state_at(&self, position: u64) -> StateId {
        let state = self.states.range(..=position).next_back().or(self.states.first_key_value());
        *state.expect("the first state is known").1
    }

    /// Returns whether the leader has wrong data.
    pub fn has_wrong_leader(&self) -> bool {
        self.processes[self.leader].wrong_replica.is_some()
    }

    /// Returns the clocks of a member.
    fn now(&self, member: usize) -> Now {
        Now {
            monotonic_ms: self.true_ms - self.processes[member].started_ms,
            unix_ms: self.true_ms.saturating_add_signed(self.clock_offset_ms),
        }
    }

    /// Returns what the leader reports.
    pub fn status(&mut self) -> Status {
        let now = self.now(self.leader);
        self.processes[self.leader].uploader.status(now)
    }

    /// Returns the leader's timeline.
    pub fn timeline(&self) -> Option<Timeline> {
        self.processes[self.leader].timeline
    }

    /// Returns a copy of the files.
    pub fn image(&mut self) -> Image {
        Image {
            disk: self.replica.disk(),
            provenance: self.provenance.clone(),
            state: Some(self.state_at(u64::MAX)),
            secrets: self.processes.iter().map(|process| process.secret).collect(),
        }
    }

    /// Returns the files of a new cluster that is recovered from this one's data.
    pub fn recovered(&mut self, rng: &mut Rng) -> Image {
        let terms = self.provenance.history.terms(self.position());
        self.replica.store.set_former_terms(TermSpan::encode(&terms));
        let disk = self.replica.disk();

        let bumped = self.revision() + 1_000_000_000;
        bolt::Db::open(disk.shared(), Path::new(DB), bolt::Options::default())
            .and_then(|db| member::restore::rewrite_database(&db, &[], Some(bumped), Alarms::Drop))
            .expect("no faults");

        let image = Image::new(disk, self.id().related(rng.next_u64()), Lineage::EMPTY);
        Image { state: Some(self.state_at(u64::MAX)), ..image }
    }

    fn position(&self) -> LogPosition {
        LogPosition { term: self.replica.applied.term(), index: self.replica.applied.index() }
    }

    // ---- The log ----

    /// Begins a new term with a random leader.
    pub fn elect(&mut self, rng: &mut Rng) {
        self.elect_member(rng.below(self.processes.len() as u64) as usize);
    }

    /// Begins a new term with this `leader`.
    pub fn elect_member(&mut self, leader: usize) {
        self.leader = leader;
        self.term = Term(self.term.0 + 1);
        self.append(Bytes::new());
    }

    /// Applies the request with which a member starts. It changes nothing.
    fn publish(&mut self, rng: &mut Rng) {
        let lease_revoke = Some(pb::LeaseRevokeRequest { id: -1 });
        self.propose(rng, pb::InternalRaftRequest { lease_revoke, ..Default::default() });
    }

    /// Applies a random request. Some fail, such as a put with a revoked lease.
    pub fn write(&mut self, rng: &mut Rng) {
        let key = Bytes::from(format!("k{}", rng.below(12)));
        let lease = rng.below(4) as i64 + 1;
        let name = format!("u{}", rng.below(3));

        let mut request = pb::InternalRaftRequest::default();
        match rng.below(40) {
            0..=3 => {
                let ttl = 100 + rng.below(900) as i64;
                request.lease_grant = Some(pb::LeaseGrantRequest { id: lease, ttl });
            }
            4 | 5 => request.lease_revoke = Some(pb::LeaseRevokeRequest { id: lease }),
            6 if rng.one_in(2) => {
                let options = Some(UserAddOptions { no_password: true });
                request.auth_user_add =
                    Some(pb::AuthUserAddRequest { name, options, ..Default::default() });
            }
            6 => request.auth_user_delete = Some(pb::AuthUserDeleteRequest { name }),
            7 => {
                let revision = self.revision().0;
                request.compaction = Some(pb::CompactionRequest { revision, physical: false });
            }
            8..=11 => {
                request.delete_range = Some(pb::DeleteRangeRequest { key, ..Default::default() });
            }
            12..=19 => return self.put(rng, key, lease),
            _ => return self.put(rng, key, 0),
        }
        self.propose(rng, request);
    }

    /// Gives `key` a value that no key has had.
    pub fn put(&mut self, rng: &mut Rng, key: Bytes, lease: i64) {
        let value = rng.next_u64().to_string().into();
        let put = Some(pb::PutRequest { key, value, lease, ..Default::default() });
        self.propose(rng, pb::InternalRaftRequest { put, ..Default::default() });
    }

    fn propose(&mut self, rng: &mut Rng, request: pb::InternalRaftRequest) {
        let header = Some(pb::RequestHeader { id: rng.next_u64(), ..Default::default() });
        self.append(pb::InternalRaftRequest { header, ..request }.encode_to_vec().into());
    }

    fn append(&mut self, data: Bytes) {
        let last = self.position();
        let entry = Entry { term: self.term, index: last.index + 1, data, ..Entry::default() };
        self.provenance.history.record_committed(last.term, std::slice::from_ref(&entry));

        let deltas = self.replica.apply(&entry);
        if let Some(replica) = &mut self.snapshot_replica {
            replica.apply(&entry);
        }
        let parent = Some(self.state_at(u64::MAX));
        let state = State::of(&self.replica.applied);
        let state = self.oracle.borrow_mut().add(parent, self.revision(), state);
        self.states.insert(entry.index.0, state);

        for member in 0..self.processes.len() {
            let now = self.now(member);
            let leader_term = (member == self.leader).then_some(self.term);
            let Process { uploader, wrong_replica, .. } = &mut self.processes[member];

            let deltas = wrong_replica.as_mut().map_or(deltas.clone(), |own| own.apply(&entry));
            uploader.record_applied(now, leader_term, deltas);
        }
    }

    // ---- Uploaders ----

    /// Gives a member's uploader its results, and takes its new tasks. Returns its notices. A
    /// listing takes a while, so whole uploads can overtake it.
    pub fn step(&mut self, rng: &mut Rng, member: usize) -> Vec<Notice> {
        let now = self.now(member);
        let process = &mut self.processes[member];

        process.uploader.set_leader(now, member == self.leader);
        let is_due = |(kind, _): &mut (TaskKind, _)| *kind != TaskKind::List || rng.one_in(3);
        let arrived = Vec::from_iter(process.finished.extract_if(.., is_due));
        for (kind, result) in arrived.into_iter().rev() {
            process.uploader.complete(now, kind, result);
        }
        process.running.extend(std::iter::from_fn(|| process.uploader.poll(now)));
        process.uploader.status(now);

        let notices = process.uploader.take_notices();
        for notice in &notices {
            if let Notice::Standing(timeline, _) = notice {
                process.timeline = Some(*timeline);
            }
        }
        notices
    }

    /// Returns the cluster as `task` sees it now on `member`.
    pub fn source(&mut self, rng: &mut Rng, member: usize, task: &Task) -> Instant {
        if matches!(task, Task::Entry { .. }) {
            self.publish(rng);
        }

        // Among three or more members, a quorum has the right data.
        let now = self.now(member);
        let is_wrong = self.processes[member].wrong_replica.is_some();
        let is_confirmed = self.processes.len() > 1 && !is_wrong && !self.is_disputed;
        let status = MemberStatus {
            provenance: self.provenance.clone(),
            applied: self.position(),
            confirmed: if is_confirmed { self.position().index } else { LogIndex(0) },
            ..MemberStatus::default()
        };
        let secret = Cell::new(self.processes[member].secret);
        let peer_secrets = self.processes.iter().map(|process| process.secret).collect();

        let replica = self.processes[member].wrong_replica.as_mut().unwrap_or(&mut self.replica);
        let mut database = None;
        if task.kind() == TaskKind::Snapshot {
            replica.flush();
            let point = replica.applied.db_snapshot_point();
            if let Some(other) = &mut self.snapshot_replica {
                other.flush();
            }

            let contents = self.snapshot_replica.as_ref().unwrap_or(replica);
            let bytes = source::read_database(&contents.applied);
            database = bytes.map(|bytes| source::database(bytes, point, Period::at(now)));
        }

        let facts = Facts::of(&status, &replica.applied).expect("no faults");
        Instant {
            now,
            confirmation: Confirmation { point: replica.applied.point(), at: now },
            facts: Facts {
                is_disputed: self.is_disputed,
                has_witnesses: self.processes.len() > 1,
                ..facts
            },
            secret,
            peer_secrets,
            database: Cell::new(database),
        }
    }
}
