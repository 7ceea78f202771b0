//! What follows from names: the roles of timelines, retention, and the revision after a restore.

use super::{CLUSTER_ID, inventory, link, point, snapshot, timeline};
use api::Revision;
use archive::LinkKind::{Continues, Recovers, Restores};
use archive::Role::{Current, Retired, Rival, Superseded};
use archive::restore::{REVISION_LIMIT, revision_after_restore};
use archive::upload::Retention;
use archive::{Graph, Inventory, LinkKind, Object, Record, RestorePoint, Role, Secret, names};
use store::capture::Point;

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Returns a snapshot for each of the first timelines. That of timeline N is at position N0.
fn snapshots(timelines: u64) -> Vec<Object> {
    (1..=timelines).map(|n| snapshot(timeline(n), 10 * n)).collect()
}

fn restores(position: u64) -> LinkKind {
    Restores(RestorePoint { cluster_id: CLUSTER_ID, position })
}

fn roles(inventory: &Inventory) -> Vec<(u64, Role)> {
    Graph::new(inventory)
        .roles
        .into_iter()
        .map(|(timeline, role)| (timeline.number, role))
        .collect()
}

fn promote(inventory: &mut Inventory, number: u64) {
    let promotions = Graph::new(inventory).promote(timeline(number));
    inventory.records.extend(promotions.into_iter().map(Record::Promotion));
}

#[test]
fn link_supersedes_only_what_it_covers() {
    let two = snapshots(2);
    let roles = |objects, records: &[Record]| roles(&inventory(objects, records));

    assert_eq!(roles(&two, &[link(1, 10, 2, Continues)]), [(2, Current)]);
    assert_eq!(roles(&two, &[link(1, 10, 2, restores(5))]), [(1, Superseded), (2, Current)]);
    assert_eq!(roles(&two, &[]), [(1, Rival), (2, Rival)]);
    assert_eq!(roles(&two, &[link(1, 9, 2, restores(5))]), [(1, Rival), (2, Rival)]);
    assert_eq!(roles(&two[..1], &[link(1, 10, 2, Continues)]), [(1, Current)]);
}

#[test]
fn branch_without_changes_is_a_tip_only_while_its_cluster_runs() {
    let idle = Secret::PUBLIC.name(Point { position: 12, ..point(10) });
    let objects = [snapshot(timeline(1), 11), Object { end: idle, ..snapshot(timeline(2), 12) }];
    let fork = link(1, 10, 2, Continues);
    let live = Record::Live { timeline: timeline(2), position: 12 };

    assert_eq!(roles(&inventory(&objects, &[fork])), [(1, Current), (2, Superseded)]);
    assert_eq!(roles(&inventory(&objects, &[fork, live])), [(1, Rival), (2, Rival)]);
}

#[test]
fn outvoted_state_is_no_tip() {
    let objects = snapshots(2);
    let data = objects[1].end.check();
    let verdict = Record::Outvoted { timeline: timeline(2), position: 20, data };

    assert_eq!(roles(&inventory(&objects, &[verdict])), [(1, Current)]);
}

#[test]
fn latest_promotion_decides_also_for_later_descendants() {
    let mut inventory = inventory(&snapshots(3), &[link(1, 10, 2, restores(5))]);
    assert_eq!(roles(&inventory), [(1, Superseded), (2, Rival), (3, Rival)]);

    for (promoted, expected) in [
        (3, [Superseded, Retired, Current]),
        (1, [Current, Retired, Retired]),
        (2, [Superseded, Current, Retired]),
    ] {
        promote(&mut inventory, promoted);
        assert_eq!(roles(&inventory), Vec::from_iter((1..).zip(expected)));
    }

    inventory.insert(snapshot(timeline(4), 40));
    inventory.insert_record(link(3, 30, 4, Continues));
    assert_eq!(roles(&inventory), [(1, Superseded), (2, Current), (4, Retired)]);
}

#[test]
fn name_of_an_earlier_term_stands_for_the_log_that_continues_it() {
    let mut inventory = inventory(&snapshots(3), &[link(1, 10, 2, Continues)]);
    let find = |inventory: &Inventory| {
        let find = |number| Graph::new(inventory).find(&names::timeline(timeline(number)));
        [1, 2, 3, 4].map(|number| find(number).map(|found| found.number))
    };
    assert_eq!(find(&inventory), [Some(2), Some(2), Some(3), None]);

    inventory.insert_record(link(1, 10, 3, Continues));
    assert_eq!(find(&inventory), [None, Some(2), Some(3), None]);
}

/// Prunes as the writer of timeline 4, and returns the timelines that still have objects.
fn prune(inventory: &mut Inventory, cutoff_ms: u64, cutoff_uptime_ms: u64) -> Vec<u64> {
    let retention = Retention { cutoff_ms, cutoff_uptime_ms };
    let graph = Graph::new(inventory);
    let kept = retention.boundaries(&graph, timeline(4)).pop();
    let expired = kept.map(|kept| retention.expired(&graph, &kept)).unwrap_or_default();

    expired.objects.iter().for_each(|object| inventory.remove(object));
    inventory.records.extend(expired.bypasses);
    inventory.records.retain(|record| !expired.records.contains(record));
    inventory.catalogs.keys().map(|timeline| timeline.number).collect()
}

#[test]
fn retention_deletes_the_own_past_except_the_state_before_a_restore() {
    let later = [link(2, 20, 3, Continues), link(3, 30, 4, Continues)];
    let after = |kind| inventory(&snapshots(4), &[&later[..], &[link(1, 10, 2, kind)]].concat());

    let mut line = after(Recovers);
    assert_eq!(prune(&mut line, 19, 40), [1, 2, 3, 4]);
    assert_eq!(prune(&mut line, 40, 29), [2, 3, 4], "the clock has jumped");
    assert_eq!(prune(&mut line, 40, 40), [4]);
    assert!(line.records.is_empty(), "{:?}", line.records);

    let mut restored = after(restores(5));
    assert_eq!(prune(&mut restored, 40, 40), [1, 4]);
    assert_eq!(roles(&restored), [(1, Superseded), (4, Current)]);
    assert_eq!(Vec::from_iter(restored.records), [link(1, 10, 4, restores(5))]);
}

#[test]
fn abandoned_recovery_does_not_release_the_state_before_a_restore() {
    let objects = [1, 2, 4].map(|n| snapshot(timeline(n), 10 * n));
    let mut inventory =
        inventory(&objects, &[link(1, 9, 2, Recovers), link(1, 10, 4, restores(5))]);
    promote(&mut inventory, 4);

    assert_eq!(prune(&mut inventory, 40, 40), [1, 2, 4]);
}

/// It may be a rehearsal with a shorter retention than production's.
#[test]
fn restored_cluster_deletes_nothing_until_its_own_snapshot_has_expired() {
    let links =
        [link(1, 10, 2, Continues), link(2, 20, 3, Continues), link(3, 30, 4, restores(30))];
    let mut inventory = inventory(&snapshots(4), &links);

    assert_eq!(prune(&mut inventory, 39, 39), [1, 2, 3, 4]);
    assert_eq!(prune(&mut inventory, 40, 40), [3, 4]);
}

#[test]
fn retention_waits_for_a_promotion_and_keeps_the_loser() {
    let mut rivals =
        inventory(&snapshots(4), &[link(2, 20, 3, Continues), link(3, 30, 4, Continues)]);
    assert_eq!(prune(&mut rivals, 40, 40), [1, 2, 3, 4]);

    promote(&mut rivals, 4);
    assert_eq!(prune(&mut rivals, 40, 40), [1, 4]);
    assert_eq!(roles(&rivals), [(1, Retired), (4, Current)]);
}

#[test]
fn later_restore_of_the_same_backup_gets_a_higher_revision() {
    let inventory = inventory(&snapshots(1), &[]);
    let after = |now_ms| revision_after_restore(now_ms, &inventory, timeline(1));

    assert_eq!(after(0), Revision(1_000_000_010), "the clock is behind");
    assert_eq!(after(2010).0 - after(1010).0, 20_000);
}

#[test]
fn upload_between_two_restores_does_not_lower_the_revision() {
    let first = snapshot(timeline(1), 10);
    let later = Object { time: archive::TimeRange { earliest_ms: 5000, latest_ms: 5000 }, ..first };
    let after = |now_ms, objects: &[Object]| {
        revision_after_restore(now_ms, &inventory(objects, &[]), timeline(1))
    };

    assert!(after(5001, &[first, later]) > after(5000, &[first]));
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
