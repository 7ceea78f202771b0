//! Which state a restore chooses.

use super::{snapshot, timeline};
use api::{ClusterId, Lineage, Revision};
use archive::format::{self, ReadKeys, WriteKeys};
use archive::restore::{Backup, Observer, Request, Target};
use archive::{Claim, Error, Kind, Link, Object, Record, SimStore, Succession, Timeline, names};
use std::sync::Arc;
use store::capture::{Delta, Point};

struct Quiet;

impl Observer for Quiet {}

/// Returns the position that a restore to `target` chooses.
fn choose(store: &Arc<SimStore>, target: Target, timeline: &str) -> Result<u64, Error> {
    let request = Request { target, timeline: timeline.to_owned(), keys: ReadKeys::default() };
    let choice = Backup::open(store.clone(), &Quiet)?.choose(&request)?;
    Ok(choice.point.position)
}

fn claim(timeline: Timeline) -> Record {
    let point = snapshot(timeline, 20).end;
    Record::Claim(Claim {
        timeline,
        point,
        term_hash: 0,
        lineage: Lineage::UNKNOWN,
        time_ms: 20,
        poll_ms: 2000,
    })
}

#[test]
fn latest_is_refused_while_a_restored_cluster_is_pending() {
    let store = Arc::new(SimStore::default());
    let old = timeline(1);
    store.write(&names::object(&snapshot(old, 10)), Some(vec![0]));

    // A reboot undoes nothing.
    claim(timeline(2)).put(&*store).unwrap();
    assert_eq!(choose(&store, Target::Latest, "").unwrap(), 10);

    let restored = Timeline { cluster_id: ClusterId(old.cluster_id.0 + 1), ..timeline(3) };
    claim(restored).put(&*store).unwrap();
    let error = choose(&store, Target::Latest, "").unwrap_err();
    assert!(error.to_string().contains("has uploaded nothing yet"), "{error}");
    assert_eq!(choose(&store, Target::Latest, &names::timeline(old)).unwrap(), 10);
    assert_eq!(choose(&store, Target::Revision(Revision(10)), "").unwrap(), 10);

    // An objection shows that it was a rehearsal.
    Record::Objection { claimant: restored, objector: old }.put(&*store).unwrap();
    assert_eq!(choose(&store, Target::Latest, "").unwrap(), 10);
}

#[test]
fn latest_is_restored_again_only_if_the_lost_cluster_has_undone_nothing() {
    let store = Arc::new(SimStore::default());
    let old = timeline(1);
    store.write(&names::object(&snapshot(old, 5)), Some(vec![0]));
    store.write(&names::object(&snapshot(old, 10)), Some(vec![0]));

    let restore_and_claim = |number: u32, target| {
        let backup = Backup::open(store.clone(), &Quiet).unwrap();
        let request = Request { target, timeline: String::new(), keys: ReadKeys::default() };
        let cluster_id = old.cluster_id.related(number.into());

        backup.record_restore(&backup.choose(&request).unwrap(), cluster_id).unwrap();
        claim(Timeline { cluster_id, ..timeline(number) }).put(&*store).unwrap();
    };

    restore_and_claim(2, Target::Latest);
    assert_eq!(choose(&store, Target::Latest, "").unwrap(), 10);

    restore_and_claim(3, Target::Revision(Revision(5)));
    let error = choose(&store, Target::Latest, "").unwrap_err();
    assert!(error.to_string().contains("has uploaded nothing yet"), "{error}");
}

#[test]
fn revision_means_the_state_in_which_it_was_created() {
    let store = Arc::new(SimStore::default());
    let base = snapshot(timeline(1), 10);
    store.write(&names::object(&base), Some(vec![0]));

    // The changes at 11 and 13 create no revision, like the deletion of a user.
    let deltas = [(11, 10), (12, 11), (13, 11)].map(|(position, revision)| {
        let point = Point { position, revision: Revision(revision), ..base.end };
        Delta { point, writes: Vec::new() }
    });
    let file = Object { end: deltas[2].point, kind: Kind::Changes(Link::to(base.end)), ..base };
    let path = names::object(&file);

    let mut contents = Vec::new();
    let sealed = format::seal(&mut contents, &path, &WriteKeys::default(), &mut |out| {
        format::write_changes(base.end, deltas.iter().map(|d| (d, base.time)), out, &|_| ())
    });
    sealed.unwrap();
    store.write(&path, Some(contents));

    assert_eq!(choose(&store, Target::Revision(Revision(10)), "").unwrap(), 10);
    assert_eq!(choose(&store, Target::Revision(Revision(11)), "").unwrap(), 12);
}

#[test]
fn last_revision_of_a_predecessor_is_ambiguous_unless_the_successor_began_there() {
    // The successor begins at revision 20.
    for (end, is_ambiguous) in [(20, false), (30, true)] {
        let store = Arc::new(SimStore::default());
        let predecessor = timeline(1);
        let successor = timeline(2);
        store.write(&names::object(&snapshot(predecessor, end)), Some(vec![0]));
        store.write(&names::object(&snapshot(successor, end)), Some(vec![0]));

        let succession =
            Succession { successor, predecessor, position: end, is_same_history: false };
        claim(successor).put(&*store).unwrap();
        Record::Succession(succession).put(&*store).unwrap();

        let result = choose(&store, Target::Revision(Revision(end as i64)), "");
        assert_eq!(result.is_err(), is_ambiguous, "{result:?}");
    }
}
