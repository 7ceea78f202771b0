//! Tests the effect of each setting in `member::Tuning`.

use api::pb::etcdserverpb as pb;
use api::{LogIndex, MemberId};
use disk::{SharedDisk, SimDisk, SimOptions};
use driver::{Caller, Driver};
use member::{APPLY_GAP_MAX, Request, Response};
use member::{BootConfig, Config, Tuning};
use store::lessor::CHECKPOINT_MS;

const TICK_MS: u64 = 100;
/// Number of entries to commit at once. After one step, the unapplied remainder is above the limit
/// at which puts are rejected (`APPLY_GAP_MAX`), but below the higher limit for prioritized lease
/// revocations.
const BACKLOG: usize = 9000;
/// Value size, in bytes, of each put that builds the apply backlog. The total exceeds the roughly 2
/// MB of committed entries that raft delivers at a time.
const BACKLOG_BYTES: usize = 700;
const LEASE: i64 = 77;

pub fn disk() -> SharedDisk {
    SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX }).shared()
}

pub fn boot(disk: SharedDisk, tuning: Tuning) -> BootConfig {
    let member = Config {
        tick_ms: TICK_MS,
        compaction_batch: 100_000,
        compaction_sleep_ms: 1,
        tuning,
        flush_bytes: usize::MAX,
        flush_interval_ms: u64::MAX / 2,
        ..driver::member_config()
    };

    BootConfig { wal: wal::WalOptions::default(), member, ..driver::boot_config(disk) }
}

fn put(bytes: usize) -> Request {
    Request::Put(pb::PutRequest {
        key: "k".into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    })
}

/// Boots a member and lets 100 ticks pass, so that its startup work is done.
fn leader(config: BootConfig) -> Driver {
    let mut driver = Driver::boot(config).unwrap();

    for _ in 0..100 {
        driver.advance(TICK_MS);
    }
    assert_eq!(driver.member.leader(), MemberId(1));
    driver
}

/// As in Go etcd, a client that gets a no-space error and then lists the alarms must see NOSPACE.
#[test]
fn nospace_alarm_is_active_before_error_is_returned() {
    const QUOTA: i64 = 200_000;
    let mut config = boot(disk(), Tuning::default());
    config.member.quota_bytes = QUOTA;
    config.store.quota_bytes = QUOTA;
    let mut driver = leader(config);

    for _ in 0..100 {
        driver.enqueue("put", put(20_000));
        while driver.responses.is_empty() {
            driver.step();
        }

        match driver.take_response("put") {
            Some(Ok(_)) => {}
            Some(Err(e)) => {
                assert_eq!(e, api::Error::NoSpace);
                driver.submit("status", Request::Status(pb::StatusRequest {}));
                let Some(Ok(Response::Status(status))) = driver.take_response("status") else {
                    panic!("no status")
                };
                assert!(status.errors.iter().any(|e| e.contains("NOSPACE")), "{:?}", status.errors);
                return;
            }
            None => panic!("{:?}", driver.responses),
        }
    }
    panic!("the quota was never exceeded");
}

#[test]
fn autopilot_keeps_the_history_after_a_burst_that_leaves_space() {
    const QUOTA: i64 = 10_000_000;
    let autopilot = member::Autopilot { min_history_ms: 1000, ..Default::default() };
    let mut config = boot(disk(), Tuning { autopilot: Some(autopilot), ..Tuning::default() });
    config.member.quota_bytes = QUOTA;
    config.member.flush_interval_ms = TICK_MS;
    config.store.quota_bytes = QUOTA;
    let mut driver = leader(config);
    driver.workers.holds_flushes = false;
    driver.finish_jobs();

    for (puts, is_compacted) in [(20, false), (50, true)] {
        for _ in 0..puts {
            driver.submit("put", put(100_000));
        }
        for _ in 0..50 {
            driver.advance(TICK_MS);
        }
        assert_eq!(driver.member.applied().compact_revision().0 > 0, is_compacted, "{puts}");
    }
}

#[test]
fn bounds_follow_the_memory_limit_in_both_directions() {
    let mut driver = leader(boot(disk(), Tuning::default()));
    driver.workers.holds_flushes = false;
    for n in 0..200 {
        let put = pb::PutRequest { key: format!("{n:010000}").into(), ..Default::default() };
        driver.submit("put", Request::Put(put));
        assert!(matches!(driver.take_response("put"), Some(Ok(_))));
    }

    // The key index has 2.5 MB, and may take 3/8 of the limit.
    for (limit, seconds, fits) in [(4 << 20, 20, true), (5 << 20, 11, false), (1 << 30, 20, true)] {
        driver.handle(member::Input::MemoryLimit(member::memory::MemoryPlan { limit }));
        for _ in 0..seconds * 1000 / TICK_MS {
            driver.advance(TICK_MS);
        }

        driver.submit("put", put(1));
        driver.advance(TICK_MS);
        let error = driver.take_response("put").unwrap().err();
        assert_eq!(error, (!fits).then_some(api::Error::NoSpace), "{limit}");
    }
}

/// Returns a member with one lease and an apply backlog large enough that puts are rejected.
fn overloaded(tuning: Tuning) -> Driver {
    // Disable backpressure, because it would delay the puts before the backlog reaches the limit.
    let tuning = Tuning { batch_entries: u64::MAX, stall_entries: u64::MAX, ..tuning };
    let mut driver = leader(boot(disk(), tuning));
    driver.submit("grant", Request::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: 1000 }));
    assert!(matches!(driver.take_response("grant"), Some(Ok(_))));

    // The first step commits all puts, and the second applies only some of them.
    for _ in 0..BACKLOG {
        driver.enqueue("put", put(BACKLOG_BYTES));
    }
    driver.step();
    driver.enqueue("late put", put(1));
    driver.step();

    assert_eq!(
        driver.take_response("late put"),
        Some(Err(api::Error::RequestTooManyRequests)),
        "the apply backlog should reject puts"
    );
    assert!(driver.member.apply_gap() > APPLY_GAP_MAX, "the member should still be overloaded");

    driver.responses.clear();
    driver
}

#[test]
fn revocations_and_compactions_are_admitted_under_backlog() {
    let mut driver = overloaded(Tuning::default());
    for request in [
        Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE }),
        Request::Compact(pb::CompactionRequest { revision: 1, physical: false }),
        Request::Alarm(pb::AlarmRequest::default()),
    ] {
        driver.enqueue("reserved", request);
    }

    driver.step();
    assert_eq!(driver.take_response("reserved"), None, "the requests must not be rejected");
}

#[test]
fn fast_keep_alive_gate_skips_apply_wait_for_known_leases() {
    for fast_lease_keep_alive in [false, true] {
        let mut driver = overloaded(Tuning { fast_lease_keep_alive, ..Tuning::default() });
        for (responder, id) in [("known", LEASE), ("unknown", LEASE + 1)] {
            driver.enqueue(responder, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }));
        }

        // Run only one step, so that the keepalives' read index is not applied yet.
        driver.step();
        assert_eq!(
            driver.take_response("unknown"),
            None,
            "an unknown lease must wait, because its grant may be unapplied"
        );
        assert_eq!(driver.take_response("known").is_some(), fast_lease_keep_alive);

        driver.run();
        while driver.member.next_tick_ms() <= driver.now_ms {
            driver.run();
        }
        let ttl = |response| match response {
            Some(Ok(Response::LeaseKeepAlive(r))) => Some(r.ttl),
            _ => None,
        };
        assert_eq!(ttl(driver.take_response("unknown")), Some(0));
        assert_eq!(ttl(driver.take_response("known")), (!fast_lease_keep_alive).then_some(1000));
    }
}

#[test]
fn flush_starts_after_configured_entry_count() {
    for (flush_entries, flushes) in [(None, 0), (Some(5), 4)] {
        let mut driver = leader(boot(disk(), Tuning { flush_entries, ..Tuning::default() }));
        driver.finish_jobs();

        let mut seen = 0;
        for _ in 0..20 {
            driver.submit("put", put(1));
            seen += driver.workers.flush_jobs.len();
            driver.finish_jobs();
        }
        assert_eq!(seen, flushes);
    }
}

#[test]
fn changes_are_flushed_once_per_interval_and_an_idle_member_writes_nothing() {
    const INTERVAL_MS: u64 = 30;
    let mut config = boot(disk(), Tuning::default());
    config.member.flush_interval_ms = INTERVAL_MS;
    let mut driver = Driver::boot(config).unwrap();
    let mut commits_within = |ms: u64, writes: bool| {
        let mut commits = 0;
        for _ in 0..ms {
            if writes {
                driver.submit("put", put(1));
            }
            commits +=
                driver.workers.flush_jobs.iter().filter(|job| job.is_commit()).count() as u64;
            driver.finish_jobs();

            // The member must ask for a step between two ticks.
            driver.now_ms += 1;
            if driver.member.next_tick_ms() <= driver.now_ms {
                driver.run();
            }
        }
        let applied = driver.member.applied();
        (commits, applied.db_snapshot_point().revision == applied.revision())
    };

    commits_within(10_000, false);
    assert_eq!(commits_within(10 * INTERVAL_MS, true), (10, false));
    assert_eq!(commits_within(INTERVAL_MS, false), (1, true));
    assert_eq!(commits_within(5000, false), (0, true));
}

#[test]
fn snapshot_count_alone_triggers_snapshots() {
    let disk = disk();
    let mut config = boot(disk.clone(), Tuning::default());
    config.member.snapshot_count = 10;
    let mut driver = leader(config);

    while driver.member.applied().index() < LogIndex(35) {
        driver.finish_jobs();
        driver.submit("put", put(1));
    }

    let names = disk.read_dir("/data/member/snap".as_ref()).unwrap();
    let index = |name: &String| {
        u64::from_str_radix(name.strip_suffix(".snap")?.split_once('-')?.1, 16).ok()
    };
    let mut indexes: Vec<u64> = names.iter().filter_map(index).collect();
    indexes.sort_unstable();
    assert_eq!(indexes, [11, 22, 33]);
}

#[test]
fn large_entries_trigger_snapshots_before_the_snapshot_count() {
    let disk = disk();
    let mut driver =
        leader(boot(disk.clone(), Tuning { snapshot_bytes: 25_000, ..Tuning::default() }));

    for _ in 0..10 {
        driver.submit("put", put(10_000));
        driver.finish_jobs();
    }

    let files = disk.read_dir("/data/member/snap".as_ref()).unwrap();
    assert_eq!(files.iter().filter(|name| name.ends_with(".snap")).count(), 3);
}

/// As in Go etcd, old files are purged every 30 s.
#[test]
fn purge_honors_max_snapshots_and_max_wals() {
    let disk = disk();
    let mut config = boot(disk.clone(), Tuning::default());
    config.wal.segment_bytes = 16 << 10;
    config.member.snapshot_count = 10;
    config.member.max_snapshots = 3;
    config.member.max_wals = 4;
    let mut driver = Driver::boot(config).unwrap();

    let count = |dir: &str, suffix: &str| {
        let names = disk.read_dir(dir.as_ref()).unwrap().into_iter();
        names.filter(|name| name.ends_with(suffix)).count()
    };

    for round in 0..20 {
        for _ in 0..20 {
            driver.submit("put", put(1000));
        }
        driver.submit("snapshot", Request::Snapshot(pb::SnapshotRequest {}));
        driver.finish_jobs();
        driver.advance(TICK_MS);
        assert!(driver.member.leader() == MemberId(1) || round < 12);
    }

    let before = (count("/data/member/snap", ".snap"), count("/data/member/wal", ".wal"));
    assert!(before.0 > 3 && before.1 > 4, "{before:?}");

    for _ in 0..301 {
        driver.advance(TICK_MS);
        driver.finish_jobs();
    }
    assert_eq!((count("/data/member/snap", ".snap"), count("/data/member/wal", ".wal")), (3, 4));
}

/// Returns a disk whose backend has 3 MB of free pages.
fn bloated() -> SharedDisk {
    let disk = disk();
    let mut driver = leader(boot(disk.clone(), Tuning::default()));

    for _ in 0..30 {
        driver.submit("put", put(100_000));
    }

    driver.submit("defragment", Request::Defragment(pb::DefragmentRequest {}));
    driver.finish_jobs();

    let revision = driver.member.applied().revision();
    driver.submit(
        "compact",
        Request::Compact(pb::CompactionRequest { revision: revision.0, physical: true }),
    );
    for _ in 0..10 {
        driver.advance(TICK_MS);
        driver.finish_jobs();
    }

    assert!(
        matches!(driver.take_response("compact"), Some(Ok(_))),
        "the physical compaction should have finished"
    );

    driver.stop();
    disk
}

#[test]
fn startup_defragments_only_above_threshold() {
    let size_after = |threshold| {
        let mut driver = leader(boot(
            bloated(),
            Tuning { defrag_threshold_bytes: threshold, ..Tuning::default() },
        ));
        driver.submit("status", Request::Status(pb::StatusRequest {}));
        match driver.take_response("status") {
            Some(Ok(Response::Status(status))) => status.db_size,
            other => panic!("{other:?}"),
        }
    };

    let large = size_after(None);
    assert!(large > 3_000_000, "{large}");
    assert_eq!(size_after(Some(100 << 20)), large, "the reclaimable space is below the threshold");
    let small = size_after(Some(1 << 20));
    assert!(small < 500_000, "{small} of {large}");
}

/// The leader checkpoints the remaining lease TTLs every five minutes, and a restart resumes from
/// the checkpoint.
#[test]
fn lease_checkpoint_gate_preserves_remaining_ttl_across_restart() {
    for (lease_checkpoint_ms, expected_ttl) in
        [(None, 900..=1000), (Some(CHECKPOINT_MS), 600..=720)]
    {
        let disk = disk();
        let boot = || {
            let mut config = boot(disk.clone(), Tuning::default());
            config.member.lease_checkpoint_ms = lease_checkpoint_ms;
            Driver::boot(config).unwrap()
        };

        let mut driver = boot();
        for _ in 0..100 {
            driver.advance(TICK_MS);
        }
        driver.submit("grant", Request::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: 1000 }));
        for _ in 0..3100 {
            driver.advance(TICK_MS);
            driver.finish_jobs();
        }

        driver.stop();
        let mut driver = boot();
        for _ in 0..100 {
            driver.advance(TICK_MS);
        }

        driver.submit(
            "ttl",
            Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: LEASE, keys: false }),
        );
        match driver.take_response("ttl") {
            Some(Ok(Response::LeaseTimeToLive(r))) => {
                assert!(expected_ttl.contains(&r.ttl), "{lease_checkpoint_ms:?}: {}", r.ttl)
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A large delete is spread over several steps but becomes visible all at once. Deleting a million
/// keys takes seconds, and a leader that blocked for that long would lose leadership.
#[test]
fn large_delete_yields_between_steps_and_stays_atomic() {
    let mut driver = leader(boot(disk(), Tuning { deletes_per_step: 2, ..Tuning::default() }));

    for n in 10..80 {
        let key = format!("k{n}").into();
        driver.submit(
            "put",
            Request::Put(pb::PutRequest { key, value: "v".into(), lease: 0, ..Default::default() }),
        );
    }
    driver.responses.clear();
    let before = driver.member.applied().revision();

    let delete = pb::DeleteRangeRequest { key: "k0".into(), range_end: "k9".into(), prev_kv: true };
    driver.submit("put before it", put(1));
    driver.submit("delete", Request::DeleteRange(delete));
    driver.submit("put behind it", put(2));

    let mut steps = 0;
    while driver.member.is_mid_apply() {
        assert_eq!(
            (driver.take_response("delete"), driver.take_response("put behind it")),
            (None, None)
        );
        assert_eq!(driver.member.applied().revision(), before + 1);
        assert!(
            driver.member.next_tick_ms() <= driver.now_ms,
            "the next step should be due immediately"
        );
        steps += 1;
        driver.run();
    }
    assert!(steps > 1, "{steps}");

    let Some(Ok(Response::DeleteRange(deleted))) = driver.take_response("delete") else {
        panic!("{:?}", driver.responses)
    };
    assert_eq!(
        (deleted.deleted, deleted.prev_kvs.len(), deleted.header.unwrap().revision),
        (70, 70, (before + 2).0)
    );

    driver.run();
    assert!(matches!(driver.take_response("put behind it"), Some(Ok(_))));
}

#[test]
fn keep_alive_waits_for_unapplied_revocation_of_its_lease() {
    let mut driver = overloaded(Tuning::default());

    let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE });
    driver.enqueue("revoke", revoke);
    let renew = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: LEASE });
    driver.enqueue("renew", renew);

    driver.step();
    assert_eq!(driver.take_response("renew"), None);
}

#[test]
fn bystander_overtakes_a_flood_of_writes() {
    const FLOOD: usize = 3000;
    let mut driver = Driver::boot(boot(disk(), Tuning::default())).unwrap();
    for _ in 0..5 {
        driver.step();
    }

    for _ in 0..FLOOD {
        driver.enqueue_from(Caller::new("flood", 1), put(1));
    }
    let get = Request::Range(pb::RangeRequest { key: "k".into(), ..Default::default() });
    for request in [put(1), get] {
        driver.enqueue_from(Caller::new("bystander", 2), request);
    }

    for _ in 0..95 {
        driver.step();
    }

    let successes = driver.responses.iter().filter(|(_, result)| result.is_ok());
    let served: Vec<_> = successes.map(|(name, _)| *name).collect();
    assert_eq!(served.len(), FLOOD + 2);
    assert!(served.iter().rposition(|name| *name == "bystander") < Some(FLOOD / 10));
}

#[test]
fn pipelined_member_flushes_although_every_step_has_a_write() {
    let tuning = Tuning { pipelines_alone: true, flush_entries: Some(10), ..Tuning::default() };
    let mut driver = leader(boot(disk(), tuning));
    driver.finish_jobs();

    for _ in 0..20 {
        driver.enqueue("put", put(1));
        driver.step();
    }
    assert_eq!(driver.workers.flush_jobs.len(), 1);
}

/// The writes during this defragmentation are several times the limit on unflushed changes.
#[test]
fn defragmentation_accepts_writes_and_compactions_between_its_steps() {
    const VALUE_BYTES: usize = 4000;
    let disk = disk();
    let mut config = boot(disk.clone(), Tuning::default());
    config.member.flush_bytes = VALUE_BYTES;
    config.member.max_unwritten_bytes = 10 * VALUE_BYTES;
    let mut driver = leader(config.clone());

    let write = |driver: &mut Driver| {
        driver.submit("put", put(VALUE_BYTES));
        driver.take_response("put").unwrap().unwrap();
    };
    for _ in 0..200 {
        write(&mut driver);
        driver.finish_jobs();
    }

    driver.submit("defrag", Request::Defragment(pb::DefragmentRequest {}));
    let mut steps = 0;
    while driver.member.is_defragmenting() {
        steps += 1;
        assert!(steps < 100, "the copy must gain on the writes");

        if steps == 5 {
            let compaction = pb::CompactionRequest { revision: 100, physical: true };
            driver.submit("compact", Request::Compact(compaction));
        }
        for _ in 0..4 {
            write(&mut driver);
        }
        driver.advance(1);
        driver.finish_job();
    }

    assert!(steps > 10, "{steps} steps");
    driver.take_response("compact").unwrap().unwrap();
    driver.take_response("defrag").unwrap().unwrap();

    // The new file has the same records as the member's memory.
    driver.finish_jobs();
    let digest = driver.member.applied().digests().pop_last();
    driver.stop();
    let path = member::Layout::new(&config.data_dir, None).db;
    let mut reopened = store::Store::open(disk, &path, store::Options::default()).unwrap();
    assert_eq!(reopened.publish().0.digests().pop_last(), digest);
}

/// Returns a key of 4 KB. Keys sort by `n`.
fn large_key(n: usize) -> String {
    format!("{n:03}{}", "k".repeat(4000))
}

/// Returns a member with 100 large keys, whose tombstones exceed its limit on unflushed changes.
fn member_with_large_keys() -> Driver {
    let mut config = boot(disk(), Tuning { stall_bytes: 25_000, ..Tuning::default() });
    config.member.flush_bytes = 4000;
    config.member.max_unwritten_bytes = 100_000;
    let mut driver = leader(config);

    for n in 0..100 {
        let put = pb::PutRequest { key: large_key(n).into(), ..Default::default() };
        driver.submit("put", Request::Put(put));
        driver.take_response("put").unwrap().unwrap();
        driver.finish_jobs();
    }
    driver
}

fn delete_large_keys(keys: std::ops::Range<usize>) -> Request {
    Request::DeleteRange(pb::DeleteRangeRequest {
        key: large_key(keys.start).into(),
        range_end: large_key(keys.end).into(),
        prev_kv: false,
    })
}

#[test]
fn deletes_wait_for_a_slow_flush_instead_of_failing() {
    let mut driver = member_with_large_keys();

    let mut waits = 0;
    for n in 0..100 {
        driver.submit("delete", delete_large_keys(n..n + 1));
        if driver.responses.is_empty() {
            waits += 1;
            driver.finish_jobs();
            driver.run();
        }
        driver.take_response("delete").unwrap().unwrap();
    }

    assert!((1..20).contains(&waits), "{waits} deletes waited");
}

#[test]
fn proposals_wait_for_the_flush_of_a_large_delete() {
    let mut driver = member_with_large_keys();
    driver.submit("delete", delete_large_keys(0..100));
    driver.take_response("delete").unwrap().unwrap();

    driver.submit("put", put(1));
    driver.submit("grant", Request::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: 1000 }));
    driver.submit(
        "compact",
        Request::Compact(pb::CompactionRequest { revision: 2, physical: false }),
    );
    driver
        .submit("get", Request::Range(pb::RangeRequest { key: "k".into(), ..Default::default() }));
    driver.take_response("get").unwrap().unwrap();
    assert_eq!(driver.responses, []);

    driver.finish_jobs();
    driver.run();
    for name in ["put", "grant", "compact"] {
        driver.take_response(name).unwrap().unwrap();
    }
}
