//! Tests the database sizes used by the quota and the Status RPC.

use crate::world::World;
use store::{Options, Store};

const QUOTA: i64 = 10 << 20;
const VALUE: usize = 20_000;

fn options() -> Options {
    Options { quota_bytes: QUOTA, ..Options::default() }
}

fn sizes(store: &Store) -> (i64, i64) {
    assert!(store.size_in_use() <= store.size());
    (store.size(), store.size_in_use())
}

#[test]
fn compacted_revisions_do_not_count_toward_size() {
    let mut world = World::new(options());
    for n in 0..4000 {
        world.put(&format!("k{}", n % 10), vec![b'v'; VALUE]).unwrap();
        if n % 20 == 19 {
            world.compact(world.store.header().revision);
        }
        // Flush after every 16 MiB of changes, as a member does.
        if world.store.overlay_bytes() > 16 << 20 {
            world.flush();
        }

        let (size, _) = sizes(&world.store);
        assert!(size < QUOTA / 4, "{size} bytes after {n} puts");
    }
}

#[test]
fn unflushed_size_approximates_flushed_size() {
    let mut world = World::new(options());
    for n in 0..100 {
        world.put(&format!("k{n}"), vec![b'v'; VALUE]).unwrap();
    }

    let (waiting, waiting_in_use) = sizes(&world.store);
    world.flush();
    let (written, written_in_use) = sizes(&world.store);

    let near = |a: i64, b: i64| (a - b).abs() < b / 4;
    assert!(waiting > 100 * VALUE as i64, "{waiting}");
    assert!(
        near(waiting, written) && near(waiting_in_use, written_in_use),
        "{waiting} {written}, {waiting_in_use} {written_in_use}"
    );
}

#[test]
fn deletions_add_nothing_and_free_pages_are_filled_first() {
    let mut world = World::new(options());
    for n in 0..100 {
        world.put(&format!("k{n}"), vec![b'v'; VALUE]).unwrap();
    }
    world.flush();
    let (full, _) = sizes(&world.store);

    for n in 0..100 {
        world.delete(&format!("k{n}")).unwrap();
    }
    world.put("last", "v").unwrap();
    world.compact(world.store.header().revision);
    assert!(
        sizes(&world.store).0 <= full + (64 << 10),
        "100 deletions must not grow the size significantly"
    );

    world.flush();
    let (mark, in_use) = sizes(&world.store);
    assert!(in_use < full / 4, "{in_use} bytes in use");

    for n in 0..50 {
        world.put(&format!("n{n}"), vec![b'v'; VALUE]).unwrap();
        assert_eq!(
            sizes(&world.store).0,
            mark,
            "new data must fill free pages below the high-water mark"
        );
    }
}

#[test]
fn running_flush_is_not_counted_twice() {
    let mut world = World::new(options());
    for n in 0..100 {
        world.put(&format!("k{n}"), vec![b'v'; VALUE]).unwrap();
    }
    let before = sizes(&world.store);

    let mut flush = world.store.freeze().unwrap();
    assert!(sizes(&world.store).0 - before.0 < 4096, "freezing must not change the size");
    flush.run(&|_| ()).unwrap();
    assert!(
        sizes(&world.store).0 - before.0 < 4096,
        "the size must not change before finish_flush"
    );
    world.store.finish_flush(flush);
}
