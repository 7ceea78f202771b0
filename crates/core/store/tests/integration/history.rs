//! A read of the history of a few keys uses the key index, and finds what a full scan finds.

use super::world::{World, delete, nested, put};
use api::Revision;
use bytes::Bytes;
use proptest::prelude::*;
use store::{Applied, Event, History, Options};

/// Returns the events that `scan_keys` visits from `from` on, and the number of reads.
fn read_all(
    applied: &Applied,
    range: (&str, &str),
    from: Revision,
    step: usize,
) -> (Vec<Event>, usize) {
    let key = Bytes::from(range.0.to_owned());
    let end = Bytes::from(range.1.to_owned());
    let mut events = Vec::new();
    let mut reads = 0;
    let mut next = from;

    while next <= applied.revision() {
        let mut visit = |event| {
            events.push(event);
            Ok(())
        };
        let to = applied.revision();
        next = applied.scan_keys((&key, &end), next, to, step, 4096, &mut visit).unwrap() + 1;
        reads += 1;
    }
    (events, reads)
}

#[test]
fn history_of_one_key_reads_no_other_record() {
    let mut world = World::new(Options::default());
    for n in 0..3000 {
        world.put(&format!("key{}", n % 1000), "value").unwrap();
    }
    world.flush();

    let (events, reads) = read_all(&world.publish().0, ("key7", ""), Revision(1), 100);

    let revisions = Vec::from_iter(events.iter().map(|event| event.kv().mod_revision));
    assert_eq!((revisions, reads), (vec![9, 1009, 2009], 1));
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(60)
    })]

    #[test]
    fn history_of_a_range_equals_that_of_a_full_scan(
        steps in prop::collection::vec((0..200_u8, 0..4_u8), 1..400),
        from in 1..100_i64,
        step in 1..60_usize,
    ) {
        let mut world = World::new(Options::default());
        for (action, key) in steps {
            let key = &key.to_string();
            match action {
                0 => world = world.restart(Options::default()),
                1 => world.flush(),
                2 if world.store.revision() > Revision(from) => {
                    if world.schedule_compaction(from).is_ok() {
                        while !world.compaction_step(1000) {}
                    }
                }
                3..20 => _ = world.delete(key).unwrap(),
                20..25 => _ = world.txn(vec![delete(key, "3")]).unwrap(),
                25..35 => _ = world.txn(vec![nested(delete(key, "")), nested(put(key, "again"))]).unwrap(),
                35..50 => _ = world.txn(vec![put("9", "a"), put(key, "b")]).unwrap(),
                _ => _ = world.put(key, vec![action; 100]).unwrap(),
            }
        }

        let (applied, _) = world.publish();
        let changes = applied.changes_since(Revision(from)).unwrap();
        for (key, end) in [("1", ""), ("1", "3"), ("2", "\0"), ("8", "")] {
            let is_inside = |event: &Event| match (&event.kv().key[..], end) {
                (found, "") => found == key.as_bytes(),
                (found, end) => found >= key.as_bytes() && (end == "\0" || found < end.as_bytes()),
            };
            let all = changes.iter().flat_map(|change| change.events.iter().cloned());

            let (mut events, _) = read_all(&applied, (key, end), Revision(from), step);
            events.retain(is_inside);
            prop_assert_eq!(events, Vec::from_iter(all.filter(is_inside)));
        }
    }
}
