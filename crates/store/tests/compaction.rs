//! Tests compaction through the store's public API.

mod world;

use api::pb::etcdserverpb as pb;
use store::{History as _, Options, Phase, SweepLimit};
use world::World;

/// Runs the current compaction to the end of `phase` and returns the number of steps taken.
fn steps(world: &mut World, phase: Phase, batch: usize) -> usize {
    std::iter::from_fn(|| (world.store.compaction_phase() == Some(phase)).then(|| world.compaction_step(batch))).count()
}

#[test]
fn index_and_records_go_in_bounded_steps() {
    let mut world = World::new(Options::default());
    for n in 0..300 {
        world.put(&format!("k{n}"), "v").unwrap();
    }
    for _ in 0..6400 {
        world.put("hot", "v").unwrap();
    }
    world.schedule(world.store.header().revision).unwrap();
    // One step removes 100 of the first key's 199 revision chunks, then four steps cover all 301 keys.
    assert_eq!(steps(&mut world, Phase::Index, 100), 1 + 4);
    assert_eq!(steps(&mut world, Phase::Records, 100), 6700 / 100);
    assert_eq!((world.store.counts().compacted, world.store.counts().compactions), (6399, 1));
}

#[test]
fn a_key_stays_readable_while_its_history_is_taken_off_in_pieces() {
    let mut world = World::new(Options::default());
    for n in 0..2000 {
        world.put("hot", n.to_string()).unwrap();
    }
    // Revision 2 has the value 0.
    world.schedule(1502).unwrap();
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
    assert_eq!(
        world.publish().0.range(&pb::RangeRequest { key: "hot".into(), ..Default::default() }).unwrap().count,
        1
    );
}

/// Regression test for simulation seed 293.
#[test]
fn a_key_that_comes_back_meanwhile_leaves_no_record_of_its_former_life() {
    let mut world = World::new(Options::default());
    world.put("k", "v").unwrap();
    world.delete("k").unwrap();
    world.put("other", "v").unwrap();
    world.schedule(4).unwrap();
    // This step removes the deleted key from the index.
    world.compaction_step(1000);
    world.put("k", "v").unwrap();
    while !world.compaction_step(1000) {}
    let changes = world.publish().0.changes_since(1).unwrap();
    assert_eq!(changes.iter().map(|c| c.revision).collect::<Vec<_>>(), [4, 5]);
}

/// The expected hash comes from Go etcd 3.7.1.
#[test]
fn a_compactions_hash_leaves_out_what_goes_even_if_only_a_tombstone_stays() {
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
fn a_compaction_finishes_and_keeps_its_hash_though_others_were_asked_for_meanwhile() {
    let mut undisturbed = with_history();
    undisturbed.compact(10);
    let expected = undisturbed.hash_kv(10);

    let mut world = with_history();
    world.schedule(10).unwrap();
    world.compaction_step(1);
    world.schedule(20).unwrap();
    world.schedule(30).unwrap();
    while !world.compaction_step(1) {}
    assert_eq!(world.hash_kv(10), expected);
    let (_, compacted) = world.hash_kv(30);
    assert_eq!(compacted, 30, "queued compactions store no hash, so this one must be computed on demand");
    // The queued compactions still removed their records.
    let mut other = with_history();
    other.compact(30);
    assert_eq!(world.publish().0.hash(&|_| ()).unwrap(), other.publish().0.hash(&|_| ()).unwrap());
}

#[test]
fn a_sweep_ends_at_its_bytes_and_looks_at_one_record_at_least() {
    let mut world = World::new(Options::default());
    (0..20).for_each(|_| drop(world.put("k", vec![7; 10_000]).unwrap()));
    world.schedule(21).unwrap();
    steps(&mut world, Phase::Index, 1000);
    let swept = [0, 45_000, usize::MAX].map(|bytes| world.sweep(SweepLimit { records: 1000, bytes }));
    assert_eq!((swept, world.store.compaction_phase()), ([1, 5, 14], None));
}

/// Returns the hash of all buckets, which covers every record and `finishedCompactRev`.
fn content(world: &mut World) -> u32 {
    world.publish().0.hash(&|_| ()).unwrap()
}

#[test]
fn a_sweep_that_was_thawed_or_cut_off_by_a_restart_is_made_again() {
    let mut undisturbed = with_history();
    undisturbed.compact(30);
    for restarts in [false, true] {
        let mut world = with_history();
        world.schedule(30).unwrap();
        steps(&mut world, Phase::Index, 1000);
        let limit = SweepLimit { records: 7, bytes: usize::MAX };
        world.sweep(limit);
        let refused = world.store.freeze_and_sweep(Some(limit)).unwrap();
        world.store.thaw(refused);
        if restarts {
            world = world.restart(Options::default());
        }
        assert_ne!(content(&mut world), content(&mut undisturbed));
        while !world.compaction_step(7) {}
        assert_eq!(content(&mut world), content(&mut undisturbed));
        assert!(restarts || world.hash_kv(30) == undisturbed.hash_kv(30), "each record must be hashed exactly once");
        assert_eq!(world.restart(Options::default()).store.compaction_phase(), None);
    }
}

#[test]
fn of_one_transactions_records_only_those_that_are_newest_stay() {
    let mut world = World::new(Options::default());
    world.txn((0..200).map(|n| world::put(&format!("k{n}"), "old")).collect()).unwrap();
    world.txn([0, 1, 64, 130].map(|n| world::put(&format!("k{n}"), "new")).into()).unwrap();
    world.compact(3);
    let changes = world.publish().0.changes_since(1).unwrap();
    let events: Vec<_> = changes.iter().map(|change| change.events.len()).collect();
    assert_eq!(events, [196, 4]);
    world.store.verify().unwrap();
}

/// In this case Go etcd deletes the put's record but keeps the key in its index, so the next read of the key crashes the server (docs/COMPAT.md).
#[test]
fn a_key_deleted_and_put_in_one_transaction_outlives_a_compaction_at_its_revision() {
    let mut world = World::new(Options::default());
    world.put("n3", "old").unwrap();
    world.txn(vec![world::delete("n", "\0"), world::put("n3", "fresh")]).unwrap();
    world.compact(3);
    world.checkpoint();
    let mut world = world.restart(Options::default());
    let range = pb::RangeRequest { key: "n3".into(), ..Default::default() };
    assert_eq!(world.publish().0.range(&range).unwrap().kvs[0].value, "fresh");
}

#[test]
fn a_step_through_the_index_changes_far_fewer_keys_than_it_may_look_at() {
    let steps_with = |versions: i64| {
        let mut world = World::new(Options::default());
        (0..640 * versions).for_each(|n| drop(world.put(&format!("k{}", n % 640), "v").unwrap()));
        world.schedule(1 + 640 * versions).unwrap();
        steps(&mut world, Phase::Index, 660)
    };
    assert_eq!([1, 2].map(steps_with), [1, 640 / 20]);
}
