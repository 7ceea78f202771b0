//! Tests that a physical Compact request completes only after its deletions are flushed to the backend.

use api::pb::etcdserverpb as pb;
use disk::{SharedDisk, SimDisk, SimOptions};
use server::member::{
    Beginning, BootConfig, CheckpointJob, Choices, Config, Founder, RELEASE_DELAY_MS, RELEASE_ENTRIES,
};
use server::{LogWriter, Member, Output, Request, Response};

type Ticket = &'static str;

struct World {
    member: Member<Ticket>,
    log: LogWriter,
    now_ms: u64,
    jobs: Vec<CheckpointJob>,
    answered: Vec<(Ticket, Result<Response, api::Error>)>,
}

const BATCH: usize = 10;
const PAUSE_MS: u64 = 20_000;
const CHECKPOINT_BYTES: usize = 100_000;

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
        choices: Choices::default(),
        checkpoint_bytes: CHECKPOINT_BYTES,
        checkpoint_ms: 5000,
        unwritten_bytes: usize::MAX,
    };
    BootConfig {
        disk,
        data_dir: "/data".into(),
        wal_dir: None,
        wal: wal::WalOptions { segment_bytes: 16 << 10, ..wal::WalOptions::default() },
        store: store::Options::default(),
        member,
        initial: Ok(Beginning {
            cluster_id: 1,
            id: 2,
            founders: vec![Founder { id: 2, name: "m1".into(), peer_urls: vec!["http://127.0.0.1:2380".into()] }],
        }),
        force_new_cluster: None,
        now_ms: 0,
        wall_ms: 1_700_000_000_000,
    }
}

impl World {
    fn new() -> World {
        let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX }).shared();
        let (member, log, _) = Member::boot(boot(disk)).unwrap();
        let mut world = World { member, log, now_ms: 0, jobs: Vec::new(), answered: Vec::new() };
        while world.member.leader() == 0 {
            world.pass(100);
        }
        world.pass(100);
        world
    }

    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.member.tick(self.now_ms);
        self.turn();
    }

    fn turn(&mut self) {
        self.member.turn_with(&mut self.log).unwrap();
        let mut outputs = Vec::new();
        self.member.take_outputs(&mut outputs);
        for output in outputs {
            match output {
                Output::Reply { ticket, result } => self.answered.push((ticket, result)),
                Output::Checkpoint(job) => self.jobs.push(*job),
                _ => {}
            }
        }
    }

    fn ask(&mut self, ticket: Ticket, request: Request) {
        self.member.call(self.now_ms, ticket, request);
        self.turn();
    }

    fn finish_job(&mut self) {
        let done = self.jobs.remove(0).run(&|_| ()).unwrap();
        self.member.checkpointed(self.now_ms, done).unwrap();
        self.turn();
    }
}

fn with_history() -> World {
    let mut world = World::new();
    for _ in 0..2 * BATCH {
        world.ask("put", Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    }
    assert!(world.jobs.is_empty());
    world.answered.clear();
    world
}

fn compaction(revision: i64) -> Request {
    Request::Compact(pb::CompactionRequest { revision, physical: true })
}

#[test]
fn a_checkpoint_begun_before_the_last_deletion_does_not_answer() {
    let mut world = with_history();
    world.ask("compaction", compaction(12));
    world.pass(1);
    world.finish_job();
    // A periodic flush starts during the compaction's pause and is still running when the pause ends.
    world.ask("put", Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    world.answered.clear();
    world.pass(PAUSE_MS - 1);
    world.pass(1);
    assert!(world.member.next_tick_ms() > world.now_ms, "no work should be due until the flush finishes");
    world.finish_job();
    assert!(world.answered.is_empty(), "the compaction must not complete while a record remains");
    assert_eq!(world.jobs.len(), 1);
    world.finish_job();
    assert!(matches!(world.answered[..], [("compaction", Ok(Response::Compact(_)))]));
}

#[test]
fn a_compaction_is_answered_though_a_later_one_goes_on() {
    let mut world = with_history();
    world.ask("first", compaction(5));
    world.ask("second", compaction(8));
    world.ask("too late", compaction(3));
    for expected in [&["first"][..], &["second", "too late"]] {
        world.pass(1);
        world.finish_job();
        let answered: Vec<_> = world.answered.drain(..).map(|(ticket, _)| ticket).collect();
        assert_eq!(answered, expected);
    }
}

#[test]
fn the_index_is_gone_through_at_once_at_rest_and_a_step_a_millisecond_beside_writes() {
    let mut world = World::new();
    let put = |n: usize| Request::Put(pb::PutRequest { key: n.to_string().into(), ..Default::default() });
    (0..5 * BATCH).for_each(|n| world.ask("put", put(n)));
    world.ask("compaction", compaction(2));
    world.pass(0);
    assert!(world.member.compacts_at(world.now_ms));
    world.member.call(world.now_ms, "put", put(0));
    for _ in ["put pending", "put applied"] {
        assert!(!world.member.compacts_at(world.now_ms) && world.member.compacts_at(world.now_ms + 1));
        world.pass(0);
    }
    world.pass(1);
    (0..3).for_each(|_| world.pass(0));
    assert_eq!(world.jobs.len(), 1, "a flush should start after five index steps");
}

#[test]
fn a_sweep_is_at_leisure_unless_much_was_written_during_the_one_before() {
    let put =
        |bytes| Request::Put(pb::PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..Default::default() });
    for (written, at_leisure) in [(5 * CHECKPOINT_BYTES, true), (7 * CHECKPOINT_BYTES, false)] {
        let mut world = with_history();
        world.ask("compaction", compaction(12));
        world.pass(1);
        assert!(world.jobs[0].is_at_leisure());
        world.ask("put", put(written));
        world.pass(PAUSE_MS);
        world.finish_job();
        assert_eq!(world.jobs[0].is_at_leisure(), at_leisure, "{written} bytes");
        world.finish_job();
        assert!(!world.member.is_compacting());
        world.ask("put", put(CHECKPOINT_BYTES));
        assert!(!world.jobs[0].is_at_leisure(), "a flush without compaction work has normal priority");
    }
}
