//! Tests that a physical Compact request completes only after its deletions are flushed to the
//! backend.

use api::pb::etcdserverpb as pb;
use api::{ClusterId, MemberId};
use disk::{SharedDisk, SimDisk, SimOptions};
use member::{
    BootConfig, Config, FlushJob, InitialCluster, InitialMember, RELEASE_DELAY_MS, RELEASE_ENTRIES,
    Tuning,
};
use member::{Member, Output, Request, Response, WalWriter};

type RequestName = &'static str;

struct Harness {
    member: Member<RequestName>,
    wal: WalWriter,
    now_ms: u64,
    jobs: Vec<FlushJob>,
    responses: Vec<(RequestName, Result<Response, api::Error>)>,
}

const BATCH: usize = 10;
const PAUSE_MS: u64 = 20_000;
const FLUSH_BYTES: usize = 100_000;

fn boot(disk: SharedDisk) -> BootConfig {
    let member = Config {
        name: "m1".into(),
        client_urls: vec!["http://127.0.0.1:2379".into()],
        tick_ms: 100,
        election_ticks: 10,
        pre_vote: true,
        seed: 1,
        snapshot_count: 10_000,
        catchup_entries: 10,
        release_entries: RELEASE_ENTRIES,
        release_delay_ms: RELEASE_DELAY_MS,
        max_snapshots: 2,
        max_wals: 2,
        max_request_bytes: 1 << 20,
        max_txn_ops: 128,
        quota_bytes: 0,
        auto_compaction: None,
        compaction_batch: BATCH,
        compaction_sleep_ms: PAUSE_MS,
        strict_reconfig_check: true,
        lease_checkpoint_ms: None,
        tuning: Tuning::default(),
        flush_bytes: FLUSH_BYTES,
        flush_interval_ms: 5000,
        max_unwritten_bytes: usize::MAX,
    };

    BootConfig {
        disk,
        data_dir: "/data".into(),
        wal_dir: None,
        wal: wal::WalOptions { segment_bytes: 16 << 10, ..wal::WalOptions::default() },
        store: store::Options::default(),
        member,
        initial: Ok(InitialCluster {
            cluster_id: ClusterId(1),
            id: MemberId(2),
            members: vec![InitialMember {
                id: MemberId(2),
                name: "m1".into(),
                peer_urls: vec!["http://127.0.0.1:2380".into()],
            }],
        }),
        joined: Default::default(),
        force_new_cluster: None,
        now_ms: 0,
        wall_ms: 1_700_000_000_000,
    }
}

impl Harness {
    fn new() -> Harness {
        let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX }).shared();
        let (member, wal, _) = Member::boot(boot(disk)).unwrap();
        let mut harness =
            Harness { member, wal, now_ms: 0, jobs: Vec::new(), responses: Vec::new() };

        while harness.member.leader() == MemberId::NONE {
            harness.advance(100);
        }
        harness.advance(100);
        harness
    }

    fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
        self.member.tick(self.now_ms);
        self.step();
    }

    fn step(&mut self) {
        self.member.advance_with(&mut self.wal).unwrap();

        let mut outputs = Vec::new();
        self.member.take_outputs(&mut outputs);
        for output in outputs {
            match output {
                Output::Reply { responder: name, result } => self.responses.push((name, result)),
                Output::Flush(job) => self.jobs.push(*job),
                _ => {}
            }
        }
    }

    fn submit(&mut self, name: RequestName, request: Request) {
        self.member.call(self.now_ms, name, request);
        self.step();
    }

    fn finish_job(&mut self) {
        let done = self.jobs.remove(0).run(&|_| ()).unwrap();
        self.member.on_flush_done(self.now_ms, done).unwrap();
        self.step();
    }
}

fn with_history() -> Harness {
    let mut harness = Harness::new();
    for _ in 0..2 * BATCH {
        harness
            .submit("put", Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    }

    assert!(harness.jobs.is_empty());
    harness.responses.clear();
    harness
}

fn compaction(revision: i64) -> Request {
    Request::Compact(pb::CompactionRequest { revision, physical: true })
}

#[test]
fn physical_compaction_waits_for_flush_of_last_deletion() {
    let mut harness = with_history();
    harness.submit("compaction", compaction(12));
    harness.advance(1);
    harness.finish_job();

    // A periodic flush starts during the compaction's pause and is still running when the pause
    // ends.
    harness.submit("put", Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    harness.responses.clear();
    harness.advance(PAUSE_MS - 1);
    harness.advance(1);
    assert!(
        harness.member.next_tick_ms() > harness.now_ms,
        "no work should be due until the flush finishes"
    );

    harness.finish_job();
    assert!(
        harness.responses.is_empty(),
        "the compaction must not complete while a record remains"
    );
    assert_eq!(harness.jobs.len(), 1);

    harness.finish_job();
    assert!(matches!(harness.responses[..], [("compaction", Ok(Response::Compact(_)))]));
}

#[test]
fn physical_compaction_completes_while_later_one_runs() {
    let mut harness = with_history();
    harness.submit("first", compaction(5));
    harness.submit("second", compaction(8));
    harness.submit("too late", compaction(3));

    for expected in [&["first"][..], &["second", "too late"]] {
        harness.advance(1);
        harness.finish_job();
        let completed: Vec<_> = harness.responses.drain(..).map(|(name, _)| name).collect();
        assert_eq!(completed, expected);
    }
}

#[test]
fn index_compaction_is_rate_limited_only_under_writes() {
    let mut harness = Harness::new();
    let put =
        |n: usize| Request::Put(pb::PutRequest { key: n.to_string().into(), ..Default::default() });

    for n in 0..5 * BATCH {
        harness.submit("put", put(n));
    }
    harness.submit("compaction", compaction(2));
    harness.advance(0);
    assert!(harness.member.compacts_at(harness.now_ms));

    harness.member.call(harness.now_ms, "put", put(0));
    for _ in ["put pending", "put applied"] {
        assert!(
            !harness.member.compacts_at(harness.now_ms)
                && harness.member.compacts_at(harness.now_ms + 1)
        );
        harness.advance(0);
    }

    harness.advance(1);
    for _ in 0..3 {
        harness.advance(0);
    }
    assert_eq!(harness.jobs.len(), 1, "a flush should start after five index steps");
}
