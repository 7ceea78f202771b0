//! Checks that the cost of a compaction, a restart and a large read follows the work done, and that
//! the shortcuts behind this change no result.

use crate::world::World;
use api::Revision;
use api::pb::etcdserverpb as pb;
use disk::Crash;
use prost::Message as _;
use std::path::Path;
use store::{CheckpointOptions, Options, RangeOutput, StatePins, Store, SweepLimit};

const CHECKPOINT: &str = "/index.checkpoint";
const VALUE_BYTES: usize = 3000;

fn with_checkpoint() -> Options {
    let checkpoint = CheckpointOptions {
        path: CHECKPOINT.into(),
        min_db_bytes: 0,
        slice_bytes: 2000,
        min_free_bytes: 0,
    };
    Options { checkpoint: Some(checkpoint), cache_bytes: 1 << 20, ..Options::default() }
}

/// Returns a flushed store with `keys` keys, every third of which has a lease.
fn loaded(keys: usize, options: Options) -> World {
    let mut world = World::new(options);
    world.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { id: 1, ttl: 60 })).unwrap();
    for n in 0..keys {
        put(&mut world, n, n % 3 == 0);
    }

    world.flush();
    while world.store.has_checkpoint_work() {
        world.flush();
    }
    world
}

fn put(world: &mut World, n: usize, has_lease: bool) {
    let key = format!("{n:05}").into();
    let value = vec![n as u8; VALUE_BYTES].into();
    let put = pb::PutRequest { key, value, lease: has_lease.into(), ..Default::default() };
    world.apply(|r| r.put = Some(put)).unwrap();
}

/// Updates or deletes 20 of the first 200 keys, and returns the new revision.
fn churn(world: &mut World, round: usize) -> i64 {
    for n in (0..20).map(|n| (n * 7 + round * 3) % 200) {
        match (n + round) % 4 {
            0 => {
                let _ = world.delete(&format!("{n:05}"));
            }
            kind => put(world, n, kind == 1),
        }
    }
    world.store.header().revision
}

/// Reopens the store and verifies it. Returns whether opening it read all values.
fn reopen_reads_values(world: World) -> bool {
    let World { disk, store, .. } = world;
    drop(store);

    let before = disk.bytes_read();
    let mut store = Store::open(disk.shared(), Path::new("/db"), with_checkpoint()).unwrap();
    let read = disk.bytes_read() - before;

    loop {
        store.verify().and(store.verify_pages()).and(store.verify_restart()).unwrap();
        if store.compaction_phase().is_none() {
            return read > store.size_in_use() as u64 / 2;
        }

        store.compact_index(usize::MAX);
        let limit = SweepLimit { records: 1000, bytes: usize::MAX, counts_kept: false };
        let mut job = store.freeze_and_sweep(Some(limit)).unwrap();
        job.run(&|_| ()).unwrap();
        store.finish_flush(job);
    }
}

#[test]
fn compaction_reads_no_more_from_a_larger_database() {
    let [small, large] = [500, 4000].map(|keys| {
        let mut world = loaded(keys, with_checkpoint());
        let revision = (0..10).map(|round| churn(&mut world, round)).max().unwrap();
        world.flush();

        let before = world.disk.bytes_read();
        world.compact(revision);
        world.disk.bytes_read() - before
    });
    assert!(small > 0 && large < small * 5 / 4, "{large} bytes against {small}");
}

/// Returns for how many reads `work` waits in turn, on a cold store of 2,000 keys of which every
/// third has been replaced.
fn serial_reads(work: impl FnOnce(&mut World)) -> u64 {
    let mut world = loaded(2000, with_checkpoint());
    for n in (0..2000).step_by(3) {
        put(&mut world, n, false);
    }
    let mut world = world.restart(with_checkpoint());

    world.disk.inject(disk::Fault::ColdCache);
    work(&mut world);
    world.disk.serial_reads()
}

#[test]
fn lists_and_compactions_request_cold_pages_together() {
    let all = pb::RangeRequest { key: "0".into(), range_end: "9".into(), ..Default::default() };

    let whole = serial_reads(|world| {
        world.publish().0.range(&all).unwrap();
    });
    let encoded = serial_reads(|world| {
        world.publish().0.range_encoded(&all, usize::MAX, &|_| true).unwrap();
    });
    let compaction = serial_reads(|world| world.compact(world.store.header().revision));

    for reads in [whole, encoded, compaction] {
        assert!((1..100).contains(&reads), "{whole}, {encoded} and {compaction} reads");
    }
}

#[test]
fn compaction_hash_from_checksums_equals_hash_of_stored_records() {
    let [fast, full] = [false, true].map(|hash_stored_records| {
        let options = Options { hash_stored_records, ..with_checkpoint() };
        let mut world = loaded(300, options.clone());
        let mut hashes = Vec::new();
        for round in 0..6 {
            let revision = churn(&mut world, round) - 5;
            world.compact(revision);
            hashes.push(world.hash_kv(revision));
            world = world.restart(options.clone());
        }
        hashes
    });
    assert_eq!(fast, full);
}

#[test]
fn hash_of_stored_records_reveals_corruption_on_disk() {
    let [healthy, corrupted] = [0, 1].map(|xor| {
        let mut world = loaded(100, Options { hash_stored_records: true, ..Options::default() });
        let file = world.disk.read_whole(Path::new("/db")).unwrap();
        let value = file.windows(100).position(|bytes| bytes == [50; 100]).unwrap();
        world.disk.corrupt(Path::new("/db"), value as u64 + 9, xor);
        world.compact(90);
        world.hash_kv(90)
    });
    assert_ne!(healthy, corrupted);
}

/// Writes, compacts and defragments until the disk fails. The checkpoint is replaced on the way.
fn work_until_crash(world: &mut World) -> Result<(), store::Error> {
    for round in 0..16 {
        let revision = churn(world, round);
        if round % 6 == 1 {
            world.schedule_compaction(revision - 3).unwrap();
        }

        world.store.compact_index(700);
        let limit = SweepLimit { records: 25, bytes: usize::MAX, counts_kept: false };
        let mut job = world.store.freeze_and_sweep(Some(limit)).unwrap();
        job.run(&|_| ())?;
        world.store.finish_flush(job);

        if round == 5 {
            let mut job = world.store.defragment();
            job.run(&|_| ())?;
            world.store.finish_defragment(job);
        }
    }
    Ok(())
}

#[test]
fn restart_uses_checkpoint_after_a_crash_at_any_point() {
    for operations in 0.. {
        let mut world = loaded(400, with_checkpoint());
        world.disk.crash_after(operations);
        let is_done = work_until_crash(&mut world).is_ok() && !world.disk.crashed();
        world.disk.crash_now();
        world.disk.reboot([Crash::Keep, Crash::Lose, Crash::Random][operations as usize % 3]);

        assert!(!reopen_reads_values(world), "crash after {operations} disk operations");
        if is_done {
            return assert!(operations > 100);
        }
    }
}

#[test]
fn missing_damaged_or_stale_checkpoint_is_ignored() {
    let path = Path::new(CHECKPOINT);
    let world = loaded(100, with_checkpoint());
    let len = world.disk.read_whole(path).unwrap().len() as u64;
    world.disk.shared().remove_file(path).unwrap();
    assert!(reopen_reads_values(world));

    for offset in (0..12).chain((12..len).step_by(97)).chain([len - 1]) {
        let world = loaded(100, with_checkpoint());
        assert!(world.disk.corrupt(path, offset, 0x80));
        assert!(reopen_reads_values(world), "byte {offset} is damaged");
    }

    // A program that does not know the checkpoint writes to the database.
    let mut world = loaded(100, with_checkpoint()).restart(Options::default());
    churn(&mut world, 0);
    world.flush();
    assert!(reopen_reads_values(world));
}

#[test]
fn checkpoint_of_a_diverged_copy_is_ignored() {
    let [original, copy] = [101, 103].map(|key| {
        let mut world = loaded(100, with_checkpoint());
        put(&mut world, key, false);
        world.flush();
        world
    });

    let foreign = original.disk.read_whole(Path::new(CHECKPOINT)).unwrap();
    let file = copy.disk.shared().open(Path::new(CHECKPOINT), disk::OpenOptions::write()).unwrap();
    file.write_at(&foreign, 0).unwrap();
    assert!(reopen_reads_values(copy));
}

#[test]
fn large_range_is_read_in_parts_and_outlasts_a_compaction_for_five_minutes() {
    const WINDOW: usize = 20_000;
    let mut world = loaded(200, Options::default());
    let mut pins = StatePins::new(-1);

    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let before = world.publish().0;
    let expected = before.range(&all).unwrap().encode_to_vec();
    let RangeOutput::Large(range) = before.range_encoded(&all, WINDOW, &|_| true).unwrap() else {
        panic!("the response is large");
    };
    let mut wire = range.first.to_vec();
    let mut rest = range.rest.unwrap();

    let mut stalled = rest.clone();
    assert_eq!(wire.len() + rest.bytes_left(), expected.len());
    pins.register(0, rest.pin(), &before, &before);
    assert_eq!(std::sync::Arc::strong_count(&before), 1, "nothing is pinned before a compaction");

    let revision = churn(&mut world, 0);
    world.compact(revision);
    let after = world.publish().0;
    assert_eq!(after.compact_revision(), Revision(revision));
    pins.before_publish(0, &before, &after);
    pins.before_publish(299_999, &after, &after);
    while rest.bytes_left() > 0 {
        let part = rest.next_window(&after, &|_| true).unwrap();
        assert!(part.len() < WINDOW + 2 * VALUE_BYTES);
        wire.extend(part);
    }
    assert!(wire == expected);

    pins.before_publish(300_000, &after, &after);
    let late = stalled.next_window(&after, &|_| true);
    assert!(matches!(late, Err(store::Error::Refused(api::Error::Compacted))));
}

#[test]
fn compacted_range_is_aborted_before_it_exhausts_the_quota() {
    const QUOTA: i64 = 200 << 20;
    let mut world = loaded(200, Options::default());
    let mut pins = StatePins::new(QUOTA);
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };

    let mut state = world.publish().0;
    let RangeOutput::Large(range) = state.range_encoded(&all, 1, &|_| true).unwrap() else {
        panic!("the response is large");
    };
    let mut rest = range.rest.unwrap();
    pins.register(0, rest.pin(), &state, &state);

    while rest.next_window(&state, &|_| true).is_ok() {
        let put = pb::PutRequest {
            key: format!("new {}", state.revision()).into(),
            value: vec![0; 8 << 20].into(),
            ..Default::default()
        };
        world.apply(|r| r.put = Some(put)).unwrap();
        world.compact(world.store.header().revision);

        let next = world.publish().0;
        pins.before_publish(0, &state, &next);
        state = next;
        assert!(world.store.size() < QUOTA * 3 / 4);
    }

    assert!(world.store.size() > QUOTA / 2, "the response was aborted early");
}

/// A member that joins, or takes over from Go etcd, has neither a checkpoint nor page checksums.
#[test]
fn first_open_reads_the_database_once() {
    let World { disk, store, .. } = loaded(2000, Options::default());
    drop(store);

    let checksums = Some("/db.checksums".into());
    let options = Options { checksums, cache_bytes: 1 << 20, ..Options::default() };
    let before = disk.bytes_read();
    let store = Store::open(disk.shared(), Path::new("/db"), options).unwrap();
    let read = disk.bytes_read() - before;

    assert!(read < store.size_in_use() as u64 * 5 / 4, "{read} of {}", store.size_in_use());
    store.verify().and(store.verify_restart()).unwrap();
}
