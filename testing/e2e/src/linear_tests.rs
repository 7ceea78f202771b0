//! Tests the linearizability checker with valid and invalid histories, and against a brute-force
//! search on small random histories.

use super::*;
use crate::rng::Rng;

fn operation(call: Call, start: u64, end: u64, outcome: Outcome) -> Operation {
    Operation { key: "k".to_owned(), call, start, end, outcome }
}

/// Returns an acknowledged put of `value` that ran from time `start` to `end`. Its revision is ten
/// times `value`, so that revisions and values are easy to tell apart.
fn put(value: u64, start: u64, end: u64) -> Operation {
    operation(Call::Put(value), start, end, Outcome::Written { revision: revision(value) })
}

fn unknown_put(value: u64, start: u64) -> Operation {
    operation(Call::Put(value), start, start + 1, Outcome::Unknown)
}

fn revision(value: u64) -> i64 {
    10 * i64::try_from(value).expect("value should fit in i64")
}

/// Returns a get that observed `value` (0 for a missing key). The store revision equals the value's
/// revision.
fn get(value: u64, start: u64, end: u64) -> Operation {
    let found = (value != 0).then(|| Content { value, revision: revision(value) });
    operation(Call::Get, start, end, Outcome::Read { found, revision: revision(value) })
}

/// Returns a successful compare-and-swap from value `old` to `new`.
fn swap(old: u64, new: u64, start: u64, end: u64) -> Operation {
    let expected = Expected::Value((old != 0).then_some(old));
    operation(
        Call::Swap { expected, new },
        start,
        end,
        Outcome::Written { revision: revision(new) },
    )
}

fn swap_at(old: i64, new: u64, start: u64, outcome: Outcome) -> Operation {
    operation(Call::Swap { expected: Expected::Revision(old), new }, start, start + 1, outcome)
}

/// Runs only the linearization search, without the revision order check.
fn linearize(history: &[Operation]) -> Result<(), String> {
    let all: Vec<&Operation> = history.iter().collect();
    search(&Register::new(&all)?.steps)
}

fn assert_accepted(history: &[Operation]) -> CheckStats {
    check(history).unwrap_or_else(|e| panic!("valid history was rejected: {e}"))
}

fn assert_rejected(history: &[Operation], expected_error: &str) {
    let error = check(history).expect_err("invalid history should be rejected");
    assert!(error.contains(expected_error), "expected {expected_error:?} in error: {error}");
}

#[test]
fn accepts_sequential_history() {
    assert_accepted(&[get(0, 0, 1), put(1, 2, 3), get(1, 4, 5), swap(1, 2, 6, 7), get(2, 8, 9)]);
}

#[test]
fn accepts_concurrent_operations_in_either_order() {
    assert_accepted(&[put(1, 0, 10), put(2, 0, 10), get(2, 11, 12)]);
    assert_accepted(&[put(1, 0, 1), put(2, 2, 10), get(1, 3, 4), get(2, 5, 6)]);
    assert_eq!(linearize(&[put(1, 0, 10), put(2, 0, 10), get(1, 11, 12)]), Ok(()));
}

#[test]
fn rejects_stale_read() {
    let history = [put(1, 0, 1), put(2, 2, 3), get(1, 4, 5)];
    assert_rejected(&history, "revision went backward");
    assert!(linearize(&history).is_err());
}

#[test]
fn rejects_old_value_read_after_new_value() {
    let history = [put(1, 0, 1), put(2, 2, 20), get(2, 3, 4), get(1, 5, 6)];
    assert!(
        linearize(&history)
            .expect_err("reading the old value after the new one should be rejected")
            .contains("no linearization explains")
    );
}

#[test]
fn rejects_lost_write() {
    assert!(linearize(&[put(1, 0, 1), get(0, 2, 3)]).is_err());
    let events = [(10, "k".to_owned(), 1)];
    assert_eq!(check_log(&[put(1, 0, 1), unknown_put(2, 3)], &events), Ok(()));
    assert!(check_log(&[put(1, 0, 1), put(2, 2, 3)], &events).is_err_and(|e| e.contains("lost")));
    assert!(check_log(&[put(2, 2, 3)], &events).is_err_and(|e| e.contains("never requested")));
    let twice = [(10, "k".to_owned(), 1), (20, "k".to_owned(), 1)];
    assert!(
        check_log(&[put(1, 0, 1)], &twice).is_err_and(|e| e.contains("at revisions 10 and 20"))
    );
}

#[test]
fn unknown_write_may_apply_late_or_never() {
    let stats = assert_accepted(&[
        put(1, 0, 1),
        unknown_put(2, 2),
        get(1, 10, 11),
        get(2, 12, 13),
        unknown_put(3, 14),
    ]);
    assert_eq!(stats, CheckStats { operations: 5, written: 1, unknown: 2, unknown_seen: 1 });
}

#[test]
fn unknown_write_applies_at_most_once() {
    let history = [put(1, 0, 1), unknown_put(2, 2), get(2, 10, 11), put(3, 12, 13), get(2, 14, 15)];
    assert!(linearize(&history).is_err());
}

#[test]
fn rejects_value_observed_before_write_was_sent() {
    assert_rejected(&[get(2, 0, 1), unknown_put(2, 2)], "before it was sent");
    assert!(linearize(&[get(2, 0, 1), put(2, 2, 3)]).is_err());
}

#[test]
fn rejects_value_that_was_never_written() {
    assert_rejected(&[put(1, 0, 1), get(2, 2, 3)], "never written");
}

#[test]
fn only_one_of_two_conflicting_swaps_succeeds() {
    let both = [put(1, 0, 1), swap(1, 2, 2, 5), swap(1, 3, 2, 5)];
    assert_rejected(&both, "no linearization explains");
    let by_revision = |second| {
        [
            put(1, 0, 1),
            swap_at(10, 2, 2, Outcome::Written { revision: 20 }),
            swap_at(10, 3, 2, second),
        ]
    };
    assert_rejected(&by_revision(Outcome::Written { revision: 30 }), "no linearization explains");
    let found = Some(Content { value: 2, revision: 20 });
    assert_accepted(&by_revision(Outcome::Read { found, revision: 20 }));
    let found = Some(Content { value: 1, revision: 10 });
    assert_rejected(&by_revision(Outcome::Read { found, revision: 10 }), "comparison matched");
}

#[test]
fn observed_swap_implies_expected_value_was_written() {
    // The put of value 1 is neither acknowledged nor read, but the swap from 1 to 2 proves that it
    // was applied.
    let mut unknown_swap = swap(1, 2, 4, 5);
    unknown_swap.outcome = Outcome::Unknown;
    let stats = assert_accepted(&[unknown_put(1, 0), unknown_swap.clone(), get(2, 8, 9)]);
    assert_eq!(stats.unknown_seen, 2);
    assert_rejected(&[unknown_swap, get(2, 8, 9), unknown_put(1, 20)], "before it was sent");
}

#[test]
fn rejects_duplicate_writes_and_shared_revisions() {
    let again = Some(Content { value: 1, revision: 30 });
    assert_rejected(
        &[put(1, 0, 1), operation(Call::Get, 2, 3, Outcome::Read { found: again, revision: 30 })],
        "also has revision 10",
    );
    let mut other_key_put = put(2, 0, 9);
    other_key_put.key = "other".to_owned();
    other_key_put.outcome = Outcome::Written { revision: 10 };
    assert_rejected(&[put(1, 0, 9), other_key_put], "revision 10 is shared by values");
}

#[test]
fn revisions_respect_real_time_order_across_keys() {
    let mut other_key_put = put(1, 4, 5);
    other_key_put.key = "other".to_owned();
    assert_rejected(&[put(2, 0, 1), other_key_put.clone()], "revision went backward");
    other_key_put.start = 1;
    assert_accepted(&[put(2, 0, 1), other_key_put]);
}

/// Returns whether a linearization exists, by trying every permutation of the operations.
fn exists_order(history: &[Operation], taken: &mut Vec<usize>, content: Option<u64>) -> bool {
    if taken.len() == history.len() {
        return true;
    }
    (0..history.len()).any(|n| {
        // An operation can be next only if no remaining operation returned before it started.
        let left = |m: usize| m != n && !taken.contains(&m);
        let early = (0..history.len()).any(|m| left(m) && history[m].end < history[n].start);
        if taken.contains(&n) || early {
            return false;
        }
        let effect = match (history[n].call, history[n].outcome) {
            (Call::Put(value), _) => Effect::Write(value),
            (Call::Swap { expected: Expected::Value(old), new }, Outcome::Written { .. }) => {
                Effect::Swap(old, new)
            }
            (_, Outcome::Read { found, .. }) => Effect::Read(found.map(|c| c.value)),
            other => panic!("the generator never produces this operation: {other:?}"),
        };
        apply_effect(content, effect).is_some_and(|content| {
            taken.push(n);
            let found = exists_order(history, taken, content);
            taken.pop();
            found
        })
    })
}

fn small_history(rng: &mut Rng) -> Vec<Operation> {
    let count = 2 + rng.below(5);
    let random_operation = |rng: &mut Rng, value| {
        let start = rng.below(12);
        let end = start + rng.below(6);
        match rng.below(3) {
            0 => put(value, start, end),
            1 => swap(rng.below(count), value, start, end),
            _ => get(rng.below(count + 1), start, end),
        }
    };
    let history: Vec<Operation> = (1..=count).map(|value| random_operation(rng, value)).collect();
    history
        .into_iter()
        .filter(|o| !matches!(o.call, Call::Swap { expected, new } if expected == Expected::Value(Some(new))))
        .collect()
}

#[test]
fn checker_matches_brute_force_on_small_histories() {
    let mut rng = Rng::new(7);
    let mut counts = [0, 0];
    for round in 0..20_000 {
        let history = small_history(&mut rng);
        let expected = exists_order(&history, &mut Vec::new(), None);
        let found = linearize(&history);
        assert_eq!(found.is_ok(), expected, "round {round}: {history:#?}\n{found:?}");
        counts[usize::from(expected)] += 1;
    }
    assert!(
        counts.iter().all(|n| *n > 1000),
        "expected many invalid and many valid histories: {counts:?}"
    );
}
