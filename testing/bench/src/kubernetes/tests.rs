//! Checks that the model and the pass rule accept a correct server and reject a faulty one.

use super::model::{Checked, Model};
use super::objects::{APISERVERS, Resource};
use super::report::{Report, Series};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, KeyValue, event::EventType};
use pb::response_op::Response;
use std::ops::Bound;
use std::time::Duration;
use tokio::time::{Instant, advance};

const PODS: Resource = Resource::PODS;

fn pod(id: u64, version: i64, mod_revision: i64) -> KeyValue {
    let (key, value) = (PODS.key(id), PODS.value(id, version));
    KeyValue { key, value, version, mod_revision, create_revision: 2, lease: 0 }
}

fn txn(revision: i64, succeeded: bool, response: Response) -> pb::TxnResponse {
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    pb::TxnResponse {
        header,
        succeeded,
        responses: vec![pb::ResponseOp { response: Some(response) }],
    }
}

fn put_at(revision: i64) -> pb::TxnResponse {
    txn(revision, true, Response::ResponsePut(Default::default()))
}

fn range(kvs: &[KeyValue]) -> pb::RangeResponse {
    pb::RangeResponse { kvs: kvs.to_vec(), count: kvs.len() as i64, ..Default::default() }
}

/// Returns a model of two pods that were updated at revisions 3 to 5, and the updates' events.
fn history() -> (Model, [Event; 3]) {
    let mut model = Model::new(PODS);
    (1..=2).for_each(|id| model.insert(id, &pod(id, 1, 2)));
    let events = [(1, 3), (1, 4), (2, 5)].map(|(id, revision)| {
        let (previous, version) = model.begin_write(id, false, revision - 1, Instant::now());
        assert_eq!(model.check_write(id, &put_at(revision)), Ok(()));
        let prev_kv = Some(pod(id, version - 1, previous));
        Event { kv: Some(pod(id, version, revision)), prev_kv, ..Default::default() }
    });
    (model, events)
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Checked<T>, reason: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{result:?}");
}

#[test]
fn missing_repeated_and_reordered_events_are_detected() {
    let deliver = |order: &[usize]| -> Checked<u64> {
        let (mut model, events) = history();
        for apiserver in 0..APISERVERS {
            for index in order {
                model.check_event(apiserver, &events[*index])?;
            }
        }
        Ok(model.missing_events())
    };
    assert_eq!(deliver(&[0, 1, 2]), Ok(0));
    assert_eq!(deliver(&[0, 2]), Ok(3));
    assert_rejected(deliver(&[1, 2]), "version 3, expected 2");
    assert_rejected(deliver(&[0, 0]), "repeated");
    assert_rejected(deliver(&[0, 2, 1]), "out of order");
}

#[test]
fn event_below_progress_notification_is_rejected() {
    let (mut model, events) = history();
    model.record_progress(0, 3);
    assert_rejected(model.check_event(0, &events[0]), "out of order");
}

#[test]
fn wrong_events_are_rejected() {
    let [good, ..] = history().1;
    let corrupt = |kv| Some(KeyValue { value: PODS.value(1, 9), ..kv });
    for (event, reason) in [
        (Event { kv: corrupt(pod(1, 2, 3)), ..good.clone() }, "wrong value at version 2"),
        (Event { prev_kv: corrupt(pod(1, 1, 2)), ..good.clone() }, "wrong value at version 1"),
        (Event { prev_kv: None, ..good.clone() }, "prev_kv"),
        (Event { kv: Some(pod(1, 2, 4)), ..good.clone() }, "revision 4, expected 3"),
        (Event { kv: Some(pod(7, 2, 3)), ..good.clone() }, "never written"),
        (Event { r#type: EventType::Delete.into(), ..good.clone() }, "version 2 is missing"),
    ] {
        assert_rejected(history().0.check_event(0, &event), reason);
    }
}

#[test]
fn resumed_watch_skips_no_undelivered_event() {
    let (mut model, events) = history();
    for (event, start) in events.iter().zip([4, 5, 10]) {
        assert!(model.check_event(0, event).is_ok());
        assert_eq!(model.start_revision(0, 9), start);
    }
}

#[test]
fn wrong_responses_are_rejected() {
    let (mut model, _) = history();
    assert_eq!(model.check_get(1, 3, &range(&[pod(1, 2, 3)])), Ok(()));
    assert_rejected(model.check_get(1, 4, &range(&[pod(1, 2, 3)])), "version 2, expected 3");
    assert_rejected(model.check_get(1, 4, &range(&[])), "missing");
    model.begin_write(1, false, 5, Instant::now());
    let conflict = txn(7, false, Response::ResponseRange(range(&[pod(1, 3, 4)])));
    assert_rejected(model.check_conflict(1, &put_at(6)), "expected a failed comparison");
    assert_rejected(model.check_write(1, &conflict), "should have succeeded");
    // Reads constrain the revision of the write in flight.
    assert_eq!(model.check_conflict(1, &conflict), Ok(()));
    assert_rejected(model.check_write(1, &put_at(7)), "expected more than 7");
    assert_eq!(model.check_get(1, 9, &range(&[pod(1, 4, 8)])), Ok(()));
    assert_rejected(model.check_write(1, &put_at(9)), "expected 8");
}

#[test]
fn count_is_exact_except_for_writes_in_flight() {
    let accepted = |model: &Model, revision| -> Vec<i64> {
        (0..9).filter(|count| model.check_count(revision, *count).is_ok()).collect()
    };
    let (mut model, _) = history();
    model.begin_write(3, false, 5, Instant::now());
    assert_eq!(accepted(&model, 6), [2, 3]);
    assert_eq!(model.check_write(3, &put_at(6)), Ok(()));
    assert_eq!([accepted(&model, 5), accepted(&model, 6)], [[2], [3]]);
}

#[test]
fn list_must_match_its_revision() {
    let list = |kvs: &[KeyValue]| {
        let (mut model, mut cursor) = (history().0, Bound::Unbounded);
        model.check_listed(3, &mut cursor, kvs, false)?;
        model.check_list_end(3, cursor)
    };
    assert_eq!(list(&[pod(1, 2, 3), pod(2, 1, 2)]), Ok(()));
    assert_rejected(list(&[pod(1, 2, 3)]), "missing");
    assert_rejected(list(&[pod(2, 1, 2)]), "missing");
    assert_rejected(list(&[pod(1, 2, 3), pod(1, 2, 3)]), "out of order");
    assert_rejected(list(&[pod(1, 2, 3), pod(2, 2, 5)]), "newer than 3");
    assert_rejected(list(&[KeyValue { value: "x".into(), ..pod(1, 2, 3) }]), "wrong value");
}

#[tokio::test(start_paused = true)]
async fn only_faults_are_exempt_from_pass_rule() {
    for (is_fault, limits) in [(true, 0), (false, 3)] {
        let mut report = Report::start_now();
        let activity = report.begin("command".to_owned(), is_fault);
        advance(Duration::from_secs(3)).await;
        report.end(activity);
        report.record(Series::WatchLag, report.start, None);
        report.record(Series::Txn, report.start, Some("no leader"));
        assert_eq!(report.limits_hit().len(), limits);
        let due = Instant::now();
        advance(Duration::from_millis(101)).await;
        report.record(Series::Txn, due, None);
        assert_eq!(report.limits_hit()[0], "Txn p99 101.0 ms > 100 ms");
    }
}

#[test]
fn slow_list_late_compaction_and_growth_fail_the_run() {
    for (rate, seconds, growth, limits) in [(50.0, 10, 20 << 20, 0), (49.0, 11, 30 << 20, 3)] {
        let mut report = Report::start_now();
        report.check_list_rate(rate);
        report.check_compaction(Duration::from_secs(seconds), Duration::from_secs(10));
        report.check_growth(growth, 100 << 20);
        assert_eq!(report.limits_hit().len(), limits);
    }
}
