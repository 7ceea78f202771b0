//! Tests compaction through the store's public API.

use crate::world::World;
use api::Revision;
use api::pb::etcdserverpb as pb;
use store::{CompactionPhase, History as _, Options, SweepLimit};

/// Runs the current compaction to the end of `phase` and returns the number of steps taken.
fn steps(world: &mut World, phase: CompactionPhase, batch: usize) -> usize {
    let mut taken = 0;
    while world.store.compaction_phase() == Some(phase) {
        world.compaction_step(batch);
        taken += 1;
    }
    taken
}

#[test]
fn both_phases_run_in_bounded_steps() {
    let mut world = World::new(Options::default());
    for n in 0..300 {
        world.put(&format!("k{n}"), "v").unwrap();
    }
    for _ in 0..6400 {
        world.put("hot", "v").unwrap();
    }
    world.schedule_compaction(world.store.header().revision).unwrap();

    // The index stores the history of `hot` in about 300 groups of revisions, and a step removes
    // only 50 of them. The keys that were written once are skipped.
    assert!((4..=8).contains(&steps(&mut world, CompactionPhase::Index, 50)));
    assert_eq!(steps(&mut world, CompactionPhase::Records, 100), 6399_usize.div_ceil(100) + 1);
    assert_eq!((world.store.counts().compacted, world.store.counts().compactions), (6399, 1));
}

#[test]
fn key_stays_readable_during_incremental_compaction() {
    let mut world = World::new(Options::default());
    for n in 0..2000 {
        world.put("hot", n.to_string()).unwrap();
    }

    // The first put has revision 2, so the value at revision `r` is `r - 2`.
    world.schedule_compaction(1502).unwrap();
    loop {
        let (applied, _) = world.publish();
        for revision in [1502, 1503, 2001] {
            let range = pb::RangeRequest { key: "hot".into(), revision, ..Default::default() };
            assert_eq!(applied.range(&range).unwrap().kvs[0].value, (revision - 2).to_string());
        }
        if world.compaction_step(3) {
            break;
        }
    }

    let latest = pb::RangeRequest { key: "hot".into(), ..Default::default() };
    assert_eq!(world.publish().0.range(&latest).unwrap().count, 1);
}

/// If a deleted key is put again after compaction has dropped it from the index, its old records
/// must still be deleted from the backend. Found by simulation seed 293.
#[test]
fn recreating_key_during_compaction_keeps_no_old_records() {
    let mut world = World::new(Options::default());
    world.put("k", "v").unwrap();
    world.delete("k").unwrap();
    world.put("other", "v").unwrap();

    world.schedule_compaction(4).unwrap();
    // This step removes the deleted key from the index.
    world.compaction_step(1000);
    world.put("k", "v").unwrap();
    while !world.compaction_step(1000) {}

    let changes = world.publish().0.changes_since(Revision(1)).unwrap();
    assert_eq!(changes.iter().map(|c| c.revision).collect::<Vec<_>>(), [Revision(4), Revision(5)]);
}

/// The expected hash comes from Go etcd 3.7.1.
#[test]
fn compaction_hash_excludes_removed_records_when_only_tombstone_remains() {
    let mut world = World::new(Options::default());
    world.put("a", "1").unwrap();
    world.compact(2);
    world.delete("a").unwrap();
    world.compact(3);
    assert_eq!(world.hash_kv(3), (3_681_333_679, 2));
}

fn with_history() -> World {
    let mut world = World::new(Options::default());
    for n in 0..40 {
        world.put(&format!("k{}", n % 3), n.to_string()).unwrap();
    }
    world
}

#[test]
fn running_compaction_keeps_hash_when_others_are_queued() {
    let mut undisturbed = with_history();
    undisturbed.compact(10);
    let expected = undisturbed.hash_kv(10);

    let mut world = with_history();
    world.schedule_compaction(10).unwrap();
    world.compaction_step(1);
    world.schedule_compaction(20).unwrap();
    world.schedule_compaction(30).unwrap();
    while !world.compaction_step(1) {}

    assert_eq!(world.hash_kv(10), expected);
    let (_, compacted) = world.hash_kv(30);
    assert_eq!(
        compacted, 30,
        "queued compactions store no hash, so this one must be computed on demand"
    );

    // The queued compactions must still delete their records, so the backend must equal that of a
    // store compacted directly to revision 30.
    let mut other = with_history();
    other.compact(30);
    assert_eq!(world.publish().0.hash(&|_| ()).unwrap(), other.publish().0.hash(&|_| ()).unwrap());
}

#[test]
fn sweep_respects_byte_limit_but_scans_at_least_one_record() {
    let mut world = World::new(Options::default());
    for _ in 0..20 {
        world.put("k", vec![7; 10_000]).unwrap();
    }
    world.schedule_compaction(21).unwrap();
    steps(&mut world, CompactionPhase::Index, 1000);

    let swept = [0, 45_000, usize::MAX]
        .map(|bytes| world.sweep(SweepLimit { records: 1000, bytes, counts_kept: false }));
    assert_eq!((swept, world.store.compaction_phase()), ([1, 5, 13], None));
}

/// Returns the hash of all buckets, which covers every record and `finishedCompactRev`.
fn backend_hash(world: &mut World) -> u32 {
    world.publish().0.hash(&|_| ()).unwrap()
}

#[test]
fn sweep_is_retried_after_aborted_flush_or_restart() {
    let mut undisturbed = with_history();
    undisturbed.compact(30);

    for restarts in [false, true] {
        let mut world = with_history();
        world.schedule_compaction(30).unwrap();
        steps(&mut world, CompactionPhase::Index, 1000);
        let limit = SweepLimit { records: 7, bytes: usize::MAX, counts_kept: false };
        world.sweep(limit);

        let refused = world.store.freeze_and_sweep(Some(limit)).unwrap();
        world.store.abort_flush(refused);
        if restarts {
            world = world.restart(Options::default());
        }

        assert_ne!(backend_hash(&mut world), backend_hash(&mut undisturbed));
        while !world.compaction_step(7) {}
        assert_eq!(backend_hash(&mut world), backend_hash(&mut undisturbed));
        assert!(
            restarts || world.hash_kv(30) == undisturbed.hash_kv(30),
            "each record must be hashed exactly once"
        );
        assert_eq!(world.restart(Options::default()).store.compaction_phase(), None);
    }
}

#[test]
fn compaction_removes_only_overwritten_records_of_a_txn() {
    let mut world = World::new(Options::default());
    world.txn((0..200).map(|n| crate::world::put(&format!("k{n}"), "old")).collect()).unwrap();
    world.txn([0, 1, 64, 130].map(|n| crate::world::put(&format!("k{n}"), "new")).into()).unwrap();
    world.compact(3);

    let changes = world.publish().0.changes_since(Revision(1)).unwrap();
    let events: Vec<_> = changes.iter().map(|change| change.events.len()).collect();
    assert_eq!(events, [196, 4]);
    world.store.verify().unwrap();
}

/// If a txn deletes and then puts a key, compacting at that revision makes Go etcd delete the put's
/// record but keep the key in its index. The next read of the key crashes that server
/// (docs/reference/compatibility.md).
#[test]
fn key_deleted_and_put_in_one_txn_survives_compaction() {
    let mut world = World::new(Options::default());
    world.put("n3", "old").unwrap();
    world.txn(vec![crate::world::delete("n", "\0"), crate::world::put("n3", "fresh")]).unwrap();
    world.compact(3);
    world.flush();
    let mut world = world.restart(Options::default());

    let range = pb::RangeRequest { key: "n3".into(), ..Default::default() };
    assert_eq!(world.publish().0.range(&range).unwrap().kvs[0].value, "fresh");
}

#[test]
fn index_step_modifies_fewer_keys_than_it_can_scan() {
    let steps_with = |versions: i64| {
        let mut world = World::new(Options::default());
        for n in 0..640 * versions {
            world.put(&format!("k{}", n % 640), "v").unwrap();
        }
        world.schedule_compaction(1 + 640 * versions).unwrap();
        steps(&mut world, CompactionPhase::Index, 660)
    };
    assert_eq!([1, 2].map(steps_with), [1, 640 / 20]);
}
