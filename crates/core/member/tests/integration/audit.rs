//! Tests the lines, filters and queue of the audit log.

use api::pb::etcdserverpb as pb;
use api::recipes::op;
use member::access::Requester;
use member::audit::{Filter, Floods, Queue, Record, Source};
use member::{Request, Response};
use pb::request_op::Request as Op;
use serde_json::{Value, json};

fn delete(key: &[u8], range_end: &[u8]) -> pb::DeleteRangeRequest {
    let range_end = range_end.to_vec().into();
    pb::DeleteRangeRequest { key: key.to_vec().into(), range_end, prev_kv: false }
}

fn record(request: Request) -> Record {
    Record::of_request("Test", Requester::default(), &request)
}

fn line(record: Record) -> Value {
    let mut line = Vec::new();
    record.encode("now", "m1", &mut line);

    assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1);
    serde_json::from_slice(&line).unwrap()
}

#[test]
fn transaction_lists_the_branch_that_ran() {
    let branch = |key| vec![op(Op::RequestDeleteRange(delete(key, b"\xff")))];
    let txn = pb::TxnRequest { compare: vec![], success: branch(b"a"), failure: branch(b"b\n") };

    let mut record = record(Request::Txn(txn));
    record.set_response(&Response::Txn(pb::TxnResponse::default()));

    let line = line(record);
    assert_eq!(line["keys"], json!([{"op": "delete", "key": "b\n", "range_end_base64": "/w=="}]));
    assert_eq!(line["changed"], Value::Null);
}

#[test]
fn keys_are_cut_further_if_the_request_had_no_effect() {
    for (error, expected_len) in [(api::Error::PermissionDenied, 256), (api::Error::Timeout, 4096)]
    {
        let mut record = record(Request::DeleteRange(delete(&[b'k'; 9000], b"")));
        record.id = Some(1);
        record.set_result(Err(&error));

        assert_eq!(line(record)["keys"][0]["key"].as_str().unwrap().len(), expected_len);
    }
}

#[test]
fn escaping_does_not_multiply_the_size_of_a_key() {
    let mut record = record(Request::DeleteRange(delete(&[1; 3000], b"\0")));
    record.id = Some(1);

    let expected = json!([{"op": "delete", "key_base64": "AQEB".repeat(1000), "range_end": "\0"}]);
    assert_eq!(line(record)["keys"], expected);
}

#[test]
fn encoded_line_is_bounded_and_keeps_the_write() {
    for byte in [1, b'"', b'k', 0xff] {
        for (error, max_len) in [(api::Error::UserEmpty, 3 << 10), (api::Error::Timeout, 65 << 10)]
        {
            let compare = pb::Compare { key: vec![byte; 4000].into(), ..Default::default() };
            let success = vec![op(Op::RequestDeleteRange(delete(b"target", b"")))];
            let txn = pb::TxnRequest { compare: vec![compare; 300], success, failure: vec![] };

            let mut record = record(Request::Txn(txn));
            record.id = Some(1);
            record.set_result(Err(&error));

            let line = line(record);
            assert!(line.to_string().len() <= max_len);
            assert_eq!(line["keys"][0]["key"], "target");
            assert_eq!(line["truncated"], true);
        }
    }
}

#[test]
fn range_is_logged_if_it_reaches_a_selected_key() {
    let filter = Filter {
        prefixes: vec!["/b/".into()],
        excluded_prefixes: vec!["/b/x/".into()],
        ..Filter::default()
    };

    for (key, range_end, is_selected) in [
        ("/a", "", false),
        ("/a", "/b/", false),
        ("/a", "/b/1", true),
        ("/a", "\0", true),
        ("/b/1", "", true),
        ("/b/x/1", "", false),
        ("/b/x/", "/b/x0", false),
        ("/b/x/", "/b/y", true),
        ("/b/x/", "\0", true),
        ("/c", "\0", false),
    ] {
        let record = record(Request::DeleteRange(delete(key.as_bytes(), range_end.as_bytes())));
        assert_eq!(filter.selects(&record), is_selected, "[{key}, {range_end})");
    }
}

#[test]
fn hung_write_stalls_the_log_and_only_required_lines_exceed_its_capacity() {
    let mut queue = Queue::new(4);
    queue.start_batch(0);
    assert!(!queue.is_stalled(999) && queue.is_stalled(1000));

    queue.push(b"fits\n", false);
    queue.push(b"dropped\n", false);
    queue.push(b"required\n", true);
    queue.finish_batch();

    let (lines, report) = queue.start_batch(2000);
    assert_eq!(lines, b"fits\nrequired\n");
    assert_eq!(line(report.unwrap())["lines"], 1);
    assert!(!queue.is_stalled(2000));
}

#[test]
fn flood_from_many_hosts_is_bounded_and_hides_no_user() {
    let mut floods = Floods::default();
    let host = |n: u32| Source::Host(n.to_string());

    let logged = (0..1000).filter(|n| floods.admit(0, host(*n), 32 << 10)).count();
    assert_eq!(logged, 33);
    assert!(floods.admit(0, Source::User("alice".into()), 300));
    assert!(!floods.is_due(59_999) && floods.is_due(60_000));

    let summaries: Vec<Value> = floods.end_window().into_iter().map(line).collect();
    assert_eq!(summaries.len(), 1);
    assert_eq!(summaries[0]["requests"], 967);
    assert!(floods.admit(60_000, host(0), 300));
}

#[test]
fn write_that_may_take_effect_is_never_summarized() {
    let mut record = record(Request::DeleteRange(delete(b"k", b"")));
    record.set_result(Err(&api::Error::Timeout));
    assert!(Source::of(&record).is_some());

    record.id = Some(1);
    assert_eq!(Source::of(&record), None);
}

#[test]
fn padding_with_deletes_does_not_hide_a_write() {
    let response = |deleted| {
        let delete = pb::DeleteRangeResponse { deleted, ..Default::default() };
        pb::ResponseOp { response: Some(pb::response_op::Response::ResponseDeleteRange(delete)) }
    };

    for (deleted, position, key_len) in [(0, 0_usize, 1000), (1, 127, 128)] {
        let mut success = vec![op(Op::RequestDeleteRange(delete(&[b'a'; 999], &[b'b'; 999]))); 127];
        success.push(op(Op::RequestDeleteRange(delete(&[b't'; 1000], b""))));
        let mut responses = vec![response(deleted); 127];
        responses.push(response(1));

        let mut record = record(Request::Txn(pb::TxnRequest { success, ..Default::default() }));
        let txn = pb::TxnResponse { succeeded: true, responses, ..Default::default() };
        record.set_response(&Response::Txn(txn));

        assert_eq!(line(record)["keys"][position]["key"], "t".repeat(key_len));
    }
}

#[test]
fn read_does_not_lift_the_bound_of_a_write_that_changed_nothing() {
    let mut failure = vec![op(Op::RequestDeleteRange(delete(&[b'a'; 4000], b""))); 127];
    failure.push(op(Op::RequestRange(pb::RangeRequest::default())));

    let mut record = record(Request::Txn(pb::TxnRequest { failure, ..Default::default() }));
    record.set_response(&Response::Txn(pb::TxnResponse::default()));

    assert!(line(record).to_string().len() < 3 << 10);
}

#[test]
fn administration_that_timed_out_is_never_summarized() {
    let mut record = record(Request::MemberRemove(pb::MemberRemoveRequest { id: 1 }));
    record.set_result(Err(&api::Error::Timeout));

    assert_eq!(Source::of(&record), None);
}
