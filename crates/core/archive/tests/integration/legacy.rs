//! What the records of release 0.1.0 mean to a restore.

use super::restore::choose;
use super::{CLUSTER_ID, inventory, snapshot, store};
use api::{ClusterId, Lineage, LogIndex, Term};
use archive::Role::{Current, Retired, Rival, Superseded};
use archive::legacy::{BARRIER, Record as Old};
use archive::restore::Target;
use archive::upload::{Facts, Observation, Standing};
use archive::{
    Catalog, Graph, Kind, Object, Parent, Record, Role, Secret, Stamp, State, Timeline, names,
};
use member::TermSpan;
use store::capture::Point;

fn timeline(number: u64) -> Timeline {
    Timeline { is_legacy: true, ..super::timeline(number) }
}

/// Returns a snapshot of timeline `number` at `position`.
fn object(number: u64, position: u64) -> Object {
    let object = snapshot(timeline(number), position);
    let stamp = Stamp::Legacy { term_hash: 1, fingerprint: position };
    Object { end: State { stamp, ..object.end }, ..object }
}

/// Returns a snapshot for each of the first timelines. That of timeline N is at position N0.
fn snapshots(timelines: u64) -> Vec<Object> {
    (1..=timelines).map(|n| object(n, 10 * n)).collect()
}

fn succeeds(successor: u64, predecessor: u64, is_same_history: bool) -> Old {
    let position = 10 * predecessor;
    let [successor, predecessor] = [successor, predecessor].map(timeline);
    Old::Succession { successor, predecessor, position, is_same_history }
}

fn claim(timeline: Timeline) -> Old {
    let state = object(1, 20).end;
    Old::Claim { timeline, state, lineage: Lineage::UNKNOWN, time_ms: 20, poll_ms: 2000 }
}

fn roles(objects: &[Object], records: &[Old]) -> Vec<Role> {
    let records = Vec::from_iter(records.iter().copied().map(Record::Legacy));
    Graph::new(&inventory(objects, &records)).roles.into_values().collect()
}

#[test]
fn only_an_undisputed_succession_supersedes() {
    let two = snapshots(2);
    let grown = [&two[..], &[object(1, 11)]].concat();
    let replaces = succeeds(2, 1, false);
    let objection = Old::Objection { claimant: timeline(2), objector: timeline(1) };

    assert_eq!(roles(&two, &[replaces, BARRIER]), [Superseded, Current]);
    assert_eq!(roles(&two, &[succeeds(2, 1, true)]), [Current]);
    assert_eq!(roles(&two, &[]), [Rival, Rival]);
    assert_eq!(roles(&two, &[replaces, objection]), [Rival, Rival]);
    assert_eq!(roles(&grown, &[replaces]), [Rival, Rival]);
    assert_eq!(roles(&two[..1], &[replaces]), [Current]);
}

#[test]
fn succession_passes_through_a_deleted_timeline() {
    let records = [succeeds(2, 1, false), succeeds(3, 2, false)];

    assert_eq!(roles(&[object(1, 10), object(3, 30)], &records), [Superseded, Current]);
}

#[test]
fn latest_promotion_decides() {
    let mut records = vec![succeeds(2, 1, false)];

    for (sequence, promoted, expected) in [
        (1, 3, [Superseded, Retired, Current]),
        (2, 1, [Current, Retired, Retired]),
        (3, 2, [Superseded, Current, Retired]),
    ] {
        records.push(Old::Promotion { sequence, timeline: timeline(promoted), newest: 3 });
        assert_eq!(roles(&snapshots(3), &records), expected);
    }
}

#[test]
fn latest_is_refused_while_a_cluster_that_has_undone_changes_is_pending() {
    let cluster_id = ClusterId(CLUSTER_ID.0 + 1);
    let restored = Timeline { cluster_id, ..timeline(2) };
    let began_at = |position| Old::Restore { cluster_id, source: timeline(1), position };
    let objection = Old::Objection { claimant: restored, objector: timeline(1) };

    for (records, is_refused) in [
        (vec![claim(timeline(2))], false),
        (vec![claim(restored)], true),
        (vec![claim(restored), began_at(5)], true),
        (vec![claim(restored), began_at(10)], false),
        (vec![claim(restored), objection], false),
    ] {
        let store =
            store(&snapshots(1), &Vec::from_iter(records.iter().copied().map(Record::Legacy)));

        assert_eq!(choose(&store, Target::Latest, "").is_err(), is_refused, "{records:?}");
        assert_eq!(choose(&store, Target::Latest, &names::timeline(timeline(1))).unwrap(), 10);
    }
}

/// A leader that hands over can upload the empty first entry of the next term, without a hash.
#[test]
fn upgraded_leader_links_to_a_last_upload_without_a_term_hash() {
    let at = |position, term, term_hash| {
        let object = object(1, position);
        let stamp = Stamp::Legacy { term_hash, fingerprint: 1 };
        Object { end: State { term: Term(term), stamp, ..object.end }, ..object }
    };
    let span = |term, first, last| TermSpan {
        term: Term(term),
        hash: term as u32,
        first: LogIndex(first),
        last: LogIndex(last),
    };
    let facts =
        Facts { applied: 30, terms: vec![span(2, 1, 20), span(3, 21, 30)], ..Facts::default() };

    for (objects, is_linked) in [
        ([at(20, 2, 2), at(21, 3, 0)], true),
        ([at(20, 2, 9), at(21, 3, 0)], false),
        ([at(20, 2, 2), at(22, 3, 0)], false),
    ] {
        let observation = Observation {
            inventory: &inventory(&objects, &[]),
            facts: &facts,
            latest: Point { position: 30, term: Term(3), ..Point::default() },
            reached: 30,
            state_at: &|_| None,
            is_by_clone: &|_| false,
            cluster_id: CLUSTER_ID,
            secret: Secret::PUBLIC,
            key_id: 0,
            previous: None,
            is_leader: true,
            has_awaited_verdict: false,
        };
        assert_eq!(observation.decide().standing == Standing::Sole, is_linked, "{objects:?}");
    }
}

#[test]
fn old_changes_after_a_newer_snapshot_are_restored_from_an_old_one() {
    let old = object(1, 10);
    let changes = Object { kind: Kind::Changes(Parent::of(old.end)), ..object(1, 30) };
    let catalog = Catalog { objects: [old, snapshot(super::timeline(2), 20), changes].into() };

    assert_eq!(catalog.plan(25).unwrap().objects(), [old, changes]);
    assert_eq!(catalog.plan(20).unwrap().snapshot.end.position, 20);
}
