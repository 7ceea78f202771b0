//! Which timelines a new leader links to.

use super::{CLUSTER_ID, inventory, link, point, snapshot, timeline};
use api::{LogIndex, Term};
use archive::upload::{Descent, Facts, Observation, Standing};
use archive::{Inventory, LinkKind, Record, Secret};
use member::TermSpan;
use store::capture::Point;

/// Decides as the leader of term 4 that remembers the terms from `first_term` on. Term N ends at
/// position N0.
fn decide(inventory: &Inventory, first_term: u64) -> Descent {
    let span = |term| TermSpan {
        term: Term(term),
        hash: 1,
        first: LogIndex(10 * term - 9),
        last: LogIndex(10 * term),
    };
    let facts =
        Facts { applied: 40, terms: (first_term..=4).map(span).collect(), ..Facts::default() };

    let observation = Observation {
        inventory,
        facts: &facts,
        latest: Point { term: Term(4), ..point(40) },
        reached: 40,
        state_at: &|_| None,
        is_by_clone: &|_| false,
        cluster_id: CLUSTER_ID,
        secret: Secret::PUBLIC,
        key_id: 0,
        previous: None,
        is_leader: true,
        has_awaited_verdict: false,
    };
    observation.decide()
}

fn sources(descent: &Descent) -> Vec<u64> {
    let source = |record: &Record| match record {
        Record::Link(link) => link.from.number,
        other => panic!("{other:?} is no link"),
    };
    descent.records.iter().map(source).collect()
}

/// Its first object may be on its way, and would otherwise become a rival.
#[test]
fn leader_links_to_a_timeline_that_has_only_a_link() {
    let inventory = inventory(&[snapshot(timeline(2), 20)], &[link(2, 20, 3, LinkKind::Continues)]);

    for first_term in [2, 3] {
        let descent = decide(&inventory, first_term);
        assert_eq!((sources(&descent), descent.standing), (vec![3], Standing::Sole));
    }
}

/// An old copy of the cluster's disks looks the same.
#[test]
fn leader_that_has_forgotten_the_last_uploaded_term_is_a_rival() {
    let descent = decide(&inventory(&[snapshot(timeline(2), 20)], &[]), 3);
    assert_eq!(
        (sources(&descent), descent.standing),
        (vec![], Standing::Conflict(vec![timeline(2)]))
    );
}
