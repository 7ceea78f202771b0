//! What follows from names: the roles of timelines, retention, and the revision after a restore.

use super::{snapshot, timeline};
use api::Revision;
use archive::Role::{Current, Retired, Rival, Superseded};
use archive::restore::{REVISION_LIMIT, revision_after_restore};
use archive::upload::Retention;
use archive::{Inventory, Object, Record, Role, SimStore, Succession, names};

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Stores `objects` and `records` under their names, and lists them again.
fn inventory(objects: &[Object], records: &[Record]) -> Inventory {
    let store = SimStore::default();
    for path in objects.iter().map(names::object).chain(records.iter().map(names::record)) {
        store.write(&path, Some(Vec::new()));
    }
    Inventory::load(&store).unwrap()
}

/// Returns a snapshot for each of the first timelines. That of timeline N is at position N0.
fn snapshots(timelines: u32) -> Vec<Object> {
    (1..=timelines).map(|n| snapshot(timeline(n), 10 * u64::from(n))).collect()
}

fn succeeds(successor: u32, predecessor: u32) -> Record {
    Record::Succession(Succession {
        successor: timeline(successor),
        predecessor: timeline(predecessor),
        position: 10 * u64::from(predecessor),
        is_same_history: false,
    })
}

fn objects(objector: u32, claimant: u32) -> Record {
    Record::Objection { claimant: timeline(claimant), objector: timeline(objector) }
}

fn roles(inventory: &Inventory) -> Vec<Role> {
    inventory.roles().into_values().collect()
}

#[test]
fn only_an_undisputed_succession_supersedes() {
    let two = snapshots(2);
    let grown = [&two[..], &[snapshot(timeline(1), 11)]].concat();

    assert_eq!(roles(&inventory(&two, &[succeeds(2, 1)])), [Superseded, Current]);
    assert_eq!(roles(&inventory(&two, &[])), [Rival, Rival]);
    assert_eq!(roles(&inventory(&two, &[succeeds(2, 1), objects(1, 2)])), [Rival, Rival]);
    assert_eq!(roles(&inventory(&grown, &[succeeds(2, 1)])), [Rival, Rival]);
    assert_eq!(roles(&inventory(&two[..1], &[succeeds(2, 1)])), [Current]);
}

#[test]
fn succession_passes_through_a_deleted_timeline() {
    let mut stored = snapshots(3);
    stored.remove(1);

    assert_eq!(
        roles(&inventory(&stored, &[succeeds(2, 1), succeeds(3, 2)])),
        [Superseded, Current]
    );
}

#[test]
fn latest_promotion_decides() {
    let mut inventory = inventory(&snapshots(3), &[succeeds(2, 1)]);
    assert_eq!(roles(&inventory), [Superseded, Rival, Rival]);

    for (promoted, expected) in [
        (3, [Retired, Retired, Current]),
        (1, [Current, Retired, Retired]),
        (2, [Superseded, Current, Retired]),
    ] {
        inventory.records.insert(inventory.promote(timeline(promoted)));
        assert_eq!(roles(&inventory), expected);
    }
}

#[test]
fn retention_deletes_superseded_timelines_and_no_others() {
    let expired = |inventory: &Inventory, cutoff_ms, cutoff_uptime_ms| {
        let retention = Retention { cutoff_ms, cutoff_uptime_ms };
        let kept = retention.boundaries(inventory, timeline(3)).pop();
        let expired = kept.map(|kept| retention.expired(inventory, timeline(3), &kept));
        Vec::from_iter(expired.unwrap_or_default().objects.iter().map(|o| o.timeline.number))
    };

    let line = inventory(&snapshots(3), &[succeeds(2, 1), succeeds(3, 2)]);
    assert_eq!(expired(&line, 19, 30), [0u32; 0]);
    assert_eq!(expired(&line, 20, 30), [1]);
    assert_eq!(expired(&line, 30, 30), [1, 2]);
    assert_eq!(expired(&line, 30, 29), [1], "the clock has jumped");

    let mut rivals = inventory(&snapshots(3), &[succeeds(3, 2)]);
    assert_eq!(expired(&rivals, 30, 30), [0u32; 0]);
    rivals.records.insert(rivals.promote(timeline(3)));
    assert_eq!(expired(&rivals, 30, 30), [2]);
}

#[test]
fn later_restore_of_the_same_backup_gets_a_higher_revision() {
    let inventory = inventory(&snapshots(1), &[]);
    let after = |now_ms| revision_after_restore(now_ms, &inventory, timeline(1));

    assert_eq!(after(0), Revision(1_000_000_010), "the clock is behind");
    assert_eq!(after(2010).0 - after(1010).0, 20_000);
}

#[test]
fn revisions_keep_14_digits_through_repeated_restores_and_wrong_clocks() {
    let mut last = snapshot(timeline(1), 10);

    // A century of weekly restores, and then some with a clock that is millennia ahead.
    let delays_ms = std::iter::repeat_n(YEAR_MS / 52, 5200).chain([5000 * YEAR_MS; 10]);
    for delay_ms in delays_ms {
        let mut inventory = Inventory::default();
        inventory.catalogs.entry(last.timeline).or_default().objects.insert(last);

        let revision = revision_after_restore(delay_ms, &inventory, last.timeline);
        assert!(last.end.revision < revision && revision < REVISION_LIMIT, "{revision}");
        last.end.revision = revision;
    }
}
