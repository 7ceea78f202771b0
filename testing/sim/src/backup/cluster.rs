//! A cluster without raft: one state machine, and an uploader for each member.

use super::keys::Keys;
use super::source::{self, Instant};
use crate::rng::Rng;
use api::pb::authpb::UserAddOptions;
use api::pb::etcdserverpb as pb;
use api::raft::Entry;
use api::{ClusterId, Identity, Lineage, LogIndex, MemberId, Revision, Term};
use archive::upload::{Config, Confirmation, Notice, Outcome, Status, Task, TaskKind, Uploader};
use archive::{Error, Now, Period, Timeline};
use bytes::Bytes;
use disk::{SimDisk, SimOptions};
use member::Provenance;
use prost::Message as _;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use store::capture::Point;
use store::{Applied, Store};

/// The path of the database on a cluster's disk.
pub const DB: &str = "/data/member/snap/db";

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
}

impl Image {
    /// Returns the files of a cluster whose history begins with the database on `disk`, if any.
    pub fn new(disk: SimDisk, cluster_id: ClusterId, origin: Lineage) -> Image {
        let identity = Identity { cluster_id, member_id: MemberId(1) };
        Image { disk, provenance: Provenance::new(identity, origin) }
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
    /// The timeline that it has saved in its data directory.
    saved: Option<Timeline>,
    pub running: Vec<Task>,
    /// Results that are on their way back from the store.
    pub finished: Vec<(TaskKind, Result<Outcome, Error>)>,
}

/// A running cluster.
pub struct Cluster {
    pub flags: Flags,
    disk: SimDisk,
    store: Store,
    pub applied: Arc<Applied>,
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
    pub fn open(image: &Image, flags: Flags, true_ms: u64) -> Cluster {
        let disk = image.disk.fork();
        let options = store::Options { capture_writes: true, ..store::Options::default() };
        disk.shared().create_dir_all(disk::parent_dir(Path::new(DB)), 0o700).expect("no faults");
        let mut store = Store::open(disk.shared(), Path::new(DB), options).expect("no faults");

        let (applied, _) = store.publish();
        Cluster {
            flags,
            disk,
            store,
            term: applied.term().max(Term(1)),
            applied,
            provenance: image.provenance.clone(),
            processes: Vec::new(),
            leader: 0,
            true_ms,
            clock_offset_ms: 0,
        }
    }

    /// Starts all uploaders, each with the timeline that it has `saved`, and elects a leader.
    pub fn start(&mut self, rng: &mut Rng, saved: &[Option<Timeline>]) {
        self.processes.clear();
        for member in 0..self.flags.members {
            let process = self.new_process(rng, saved.get(member).copied().flatten());
            self.processes.push(process);
        }

        self.elect(rng);
        self.publish(rng);
    }

    /// Returns the timeline that each member has saved.
    pub fn saved(&self) -> Vec<Option<Timeline>> {
        self.processes.iter().map(|process| process.saved).collect()
    }

    /// Restarts one member. If `keeps_proof` is not set, its machine has rebooted.
    pub fn restart(&mut self, rng: &mut Rng, member: usize, keeps_proof: bool) {
        let saved = if keeps_proof { self.processes[member].saved } else { None };
        self.processes[member] = self.new_process(rng, saved);

        if member == self.leader {
            self.elect(rng);
        }
        self.publish(rng);
    }

    fn new_process(&mut self, rng: &mut Rng, saved: Option<Timeline>) -> Process {
        self.flush();
        let config = Config {
            cluster_id: self.id(),
            nonce: rng.next_u64() as u32,
            key_id: self.flags.keys.for_writing().id(),
            ..self.flags.config.clone()
        };

        // A member does not know the fingerprint of the database that it starts with.
        let base = Point { fingerprint: 0, ..self.applied.point() };
        Process {
            uploader: Uploader::new(config, base, saved),
            started_ms: self.true_ms,
            saved,
            running: Vec::new(),
            finished: Vec::new(),
        }
    }

    pub fn id(&self) -> ClusterId {
        self.provenance.identity.cluster_id
    }

    pub fn revision(&self) -> Revision {
        self.applied.revision()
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
        self.processes[self.leader].saved
    }

    /// Returns a copy of the files.
    pub fn image(&mut self) -> Image {
        self.flush();
        Image { disk: self.disk.fork(), provenance: self.provenance.clone() }
    }

    fn flush(&mut self) {
        if let Some(mut flush) = self.store.freeze() {
            flush.run(&|_| ()).expect("no faults");
            self.store.finish_flush(flush).expect("no faults");
        }
        self.applied = self.store.publish().0;
    }

    // ---- The log ----

    /// Begins a new term with a random leader.
    pub fn elect(&mut self, rng: &mut Rng) {
        self.leader = rng.below(self.processes.len() as u64) as usize;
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
        let index = LogIndex(self.applied.index().0 + 1);
        let entry = Entry { term: self.term, index, data, ..Entry::default() };
        self.provenance.history.record_committed(self.applied.term(), std::slice::from_ref(&entry));

        self.store.apply(&entry).expect("the entry is valid");
        self.applied = self.store.publish().0;
        let deltas = self.store.take_deltas().encode();

        for member in 0..self.processes.len() {
            let now = self.now(member);
            let leader_term = (member == self.leader).then_some(self.term);
            self.processes[member].uploader.record_applied(now, leader_term, deltas.clone());
        }
    }

    // ---- Uploaders ----

    /// Gives a member's uploader its results, and takes its new tasks. Returns its notices.
    pub fn step(&mut self, member: usize) -> Vec<Notice> {
        let now = self.now(member);
        let process = &mut self.processes[member];

        process.uploader.set_leader(now, member == self.leader);
        for (kind, result) in process.finished.drain(..).rev() {
            process.uploader.complete(now, kind, result);
        }
        process.running.extend(std::iter::from_fn(|| process.uploader.poll(now)));
        process.uploader.status(now);

        let notices = process.uploader.take_notices();
        for notice in &notices {
            if let Notice::Timeline(timeline) = notice {
                process.saved = Some(*timeline);
            }
        }
        notices
    }

    /// Returns the cluster as a member's task of this `kind` sees it now.
    pub fn source(&mut self, member: usize, kind: TaskKind) -> Instant {
        let now = self.now(member);
        let mut bytes = None;
        if kind == TaskKind::Snapshot {
            self.flush();
            bytes = source::read_database(&self.applied);
        }

        let point = self.applied.db_snapshot_point();
        Instant {
            now,
            confirmation: Confirmation { point: self.applied.point(), at: now },
            provenance: self.provenance.clone(),
            database: Cell::new(bytes.map(|bytes| source::database(bytes, point, Period::at(now)))),
        }
    }
}
