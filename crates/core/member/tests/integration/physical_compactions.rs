//! Tests that a physical Compact request completes only after its deletions are flushed to the
//! backend.

use api::MemberId;
use api::pb::etcdserverpb as pb;
use disk::{SharedDisk, SimDisk, SimOptions};
use driver::Driver;
use member::{BootConfig, Config, Request, Response};

const BATCH: usize = 10;
const PAUSE_MS: u64 = 20_000;
const FLUSH_BYTES: usize = 100_000;

fn boot(disk: SharedDisk) -> BootConfig {
    let member = Config {
        snapshot_count: 10_000,
        compaction_batch: BATCH,
        compaction_sleep_ms: PAUSE_MS,
        flush_bytes: FLUSH_BYTES,
        ..driver::member_config()
    };
    let wal = wal::WalOptions { segment_bytes: 16 << 10, ..wal::WalOptions::default() };

    BootConfig { wal, member, ..driver::boot_config(disk) }
}

fn leader() -> Driver {
    let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX }).shared();
    let mut driver = Driver::boot(boot(disk)).unwrap();

    while driver.member.leader() == MemberId::NONE {
        driver.advance(100);
    }
    driver.advance(100);
    driver
}

fn with_history() -> Driver {
    let mut driver = leader();
    for _ in 0..2 * BATCH {
        driver
            .submit("put", Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    }

    assert!(driver.workers.flush_jobs.is_empty());
    driver.responses.clear();
    driver
}

fn compaction(revision: i64) -> Request {
    Request::Compact(pb::CompactionRequest { revision, physical: true })
}

#[test]
fn physical_compaction_waits_for_flush_of_last_deletion() {
    let mut driver = with_history();
    driver.submit("compaction", compaction(12));
    driver.finish_job();

    // A periodic flush starts during the compaction's pause and is still running when the pause
    // ends.
    driver.submit("put", Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    driver.responses.clear();
    driver.advance(PAUSE_MS - 1);
    driver.advance(1);
    assert!(
        driver.member.next_tick_ms() > driver.now_ms,
        "no work should be due until the flush finishes"
    );

    driver.finish_job();
    assert!(driver.responses.is_empty(), "the compaction must not complete while a record remains");
    assert_eq!(driver.workers.flush_jobs.len(), 1);

    driver.finish_job();
    assert!(matches!(driver.responses[..], [("compaction", Ok(Response::Compact(_)))]));
}

#[test]
fn physical_compaction_completes_while_later_one_runs() {
    let mut driver = with_history();
    driver.enqueue("first", compaction(5));
    driver.enqueue("second", compaction(8));
    driver.submit("too late", compaction(3));

    for expected in [&["first"][..], &["second", "too late"]] {
        driver.advance(1);
        driver.finish_job();
        let completed: Vec<_> = driver.responses.drain(..).map(|(name, _)| name).collect();
        assert_eq!(completed, expected);
    }
}

#[test]
fn index_compaction_is_rate_limited_only_under_writes() {
    let mut driver = leader();
    let put =
        |n: usize| Request::Put(pb::PutRequest { key: n.to_string().into(), ..Default::default() });

    for n in 0..5 * BATCH {
        driver.submit("put", put(n));
    }

    // Every step compacts one batch of the index, so stop right after the first.
    driver.enqueue("compaction", compaction(2));
    while !driver.member.is_compacting() {
        driver.step();
    }
    driver.step();
    assert!(driver.member.compacts_at(driver.now_ms));

    driver.enqueue("put", put(0));
    for _ in ["put pending", "put applied"] {
        assert!(
            !driver.member.compacts_at(driver.now_ms)
                && driver.member.compacts_at(driver.now_ms + 1)
        );
        driver.advance(0);
    }

    driver.advance(1);
    for _ in 0..3 {
        driver.advance(0);
    }
    assert_eq!(driver.workers.flush_jobs.len(), 1, "a flush should start after five index steps");
}
