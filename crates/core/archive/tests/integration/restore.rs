//! Which state a restore chooses.

use super::{CLUSTER_ID, link, point, snapshot, store, timeline};
use api::Revision;
use archive::format::{self, ReadKeys, WriteKeys};
use archive::restore::{Backup, Observer, Request, Target};
use archive::{
    Error, Kind, LinkKind, Object, Parent, Record, RestorePoint, Secret, SimStore, names,
};
use std::sync::Arc;
use store::capture::{Delta, Point, Write};

struct Quiet;

impl Observer for Quiet {}

/// Returns the position that a restore to `target` chooses.
pub(super) fn choose(store: &Arc<SimStore>, target: Target, timeline: &str) -> Result<u64, Error> {
    let request = Request {
        target,
        timeline: timeline.to_owned(),
        keys: ReadKeys::default(),
        ignores_auth: false,
    };
    let choice = Backup::open(store.clone(), &Quiet)?.choose(&request)?;
    Ok(choice.point.position)
}

fn restores(position: u64) -> LinkKind {
    LinkKind::Restores(RestorePoint { cluster_id: CLUSTER_ID, position })
}

#[test]
fn latest_is_refused_while_a_cluster_that_has_undone_changes_has_uploaded_nothing() {
    let old = timeline(1);

    let intact = store(&[snapshot(old, 10)], &[link(1, 10, 2, restores(10))]);
    assert_eq!(choose(&intact, Target::Latest, "").unwrap(), 10);

    let undone = store(&[snapshot(old, 10)], &[link(1, 10, 2, restores(5))]);
    let error = choose(&undone, Target::Latest, "").unwrap_err();
    assert!(error.to_string().contains("has uploaded nothing yet"), "{error}");
    assert_eq!(choose(&undone, Target::Latest, &names::timeline(old)).unwrap(), 10);
    assert_eq!(choose(&undone, Target::Revision(Revision(10)), "").unwrap(), 10);
}

#[test]
fn latest_is_refused_until_outvoted_changes_are_replaced() {
    let [old, wrong] = [10, 20].map(|position| snapshot(timeline(1), position));
    let verdict = Record::Outvoted { timeline: timeline(1), position: 20, data: wrong.end.check() };
    let records = [verdict, link(1, 20, 2, LinkKind::Continues)];

    let error = choose(&store(&[old, wrong], &records), Target::Latest, "").unwrap_err();
    assert!(error.to_string().contains("a member with wrong data"), "{error}");

    let replaced = store(&[old, wrong, snapshot(timeline(2), 22)], &records);
    assert_eq!(choose(&replaced, Target::Latest, "").unwrap(), 22);
}

/// Returns a store with a snapshot at position 10, and a change file with these positions,
/// revisions and switches of authentication.
fn store_with_changes(changes: &[(u64, i64, Option<u8>)]) -> Arc<SimStore> {
    let base = snapshot(timeline(1), 10);
    let store = store(&[base], &[]);

    let mut deltas = Vec::new();
    for (position, revision, switch) in changes.iter().copied() {
        let write = |value| Write::new("auth", "authEnabled".into(), Some(vec![value].into()));
        let point = Point { revision: Revision(revision), ..point(position) };
        deltas.push(Delta { point, writes: switch.and_then(write).into_iter().collect() });
    }

    let end = Secret::PUBLIC.name(deltas.last().unwrap().point);
    let file = Object { end, kind: Kind::Changes(Parent::of(base.end)), ..base };
    let mut contents = Vec::new();
    let sealed = format::seal(&mut contents, &file, 1, &WriteKeys::default(), &mut |out| {
        format::write_changes(point(10), deltas.iter().map(|d| (d, base.time)), out, &|_| ())
    });
    sealed.unwrap();

    store.write(&names::object(&file), Some(contents));
    store
}

#[test]
fn revision_means_the_state_in_which_it_was_created() {
    // The changes at 11 and 13 create no revision, like the deletion of a user.
    let store = store_with_changes(&[(11, 10, None), (12, 11, None), (13, 11, None)]);

    assert_eq!(choose(&store, Target::Revision(Revision(10)), "").unwrap(), 10);
    assert_eq!(choose(&store, Target::Revision(Revision(11)), "").unwrap(), 12);
}

#[test]
fn revision_is_refused_if_authentication_was_enabled_before_the_next() {
    let enabled = store_with_changes(&[(11, 11, None), (12, 11, Some(1)), (13, 12, None)]);
    let revision = |store, revision| choose(store, Target::Revision(Revision(revision)), "");

    let error = revision(&enabled, 11).unwrap_err().to_string();
    assert!(
        error.contains("restore to the time 1970-01-01T00:00:00.010Z to keep it on"),
        "{error}"
    );
    assert_eq!((revision(&enabled, 10).unwrap(), revision(&enabled, 12).unwrap()), (10, 13));

    let toggled = store_with_changes(&[(11, 11, None), (12, 11, Some(0)), (13, 11, Some(1))]);
    assert_eq!(revision(&toggled, 11).unwrap(), 11);
}

#[test]
fn last_revision_of_a_predecessor_is_ambiguous_unless_the_successor_has_all_its_changes() {
    for (kind, is_ambiguous) in
        [(LinkKind::Recovers, false), (restores(20), false), (restores(5), true)]
    {
        let objects = [snapshot(timeline(1), 20), snapshot(timeline(2), 20)];
        let store = store(&objects, &[link(1, 20, 2, kind)]);

        let result = choose(&store, Target::Revision(Revision(20)), "");
        assert_eq!(result.is_err(), is_ambiguous, "{result:?}");
    }
}
