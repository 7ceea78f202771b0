//! The lines of the audit log, which other programs read.

use super::assert_reproduces;
use api::pb::etcdserverpb as pb;
use member::access::{Origin, Requester};
use member::audit::{Event, Record};
use member::{Request, Response};
use std::sync::Arc;

const TIME: &str = "2026-03-01T09:30:00.123456Z";
const EVENTS: [Event; 7] = [
    Event::Applied,
    Event::DatabaseSent,
    Event::Rejected,
    Event::Dropped,
    Event::SyncFailed,
    Event::Started,
    Event::Stopped,
];

/// Returns the records of requests with each kind of result.
fn requests(requester: Requester<'_>) -> Vec<Record> {
    let put = pb::PutRequest { key: "/app/color".into(), ..Default::default() };
    let mut written = Record::of_request("Put", requester, &Request::Put(put));
    let header = Some(pb::ResponseHeader { revision: 42, ..Default::default() });
    written.id = Some(0x694d_9ca8_b2f3_1e05);
    written.set_result(Ok(()));
    written.set_response(&Response::Put(pb::PutResponse { header, prev_kv: None }));

    let key = b"\xff".to_vec().into();
    let delete = pb::DeleteRangeRequest { key, range_end: "\0".into(), prev_kv: false };
    let mut denied = Record::of_request("DeleteRange", requester, &Request::DeleteRange(delete));
    denied.set_result(Err(&api::Error::PermissionDenied));

    let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 0x1234 });
    let mut failed = Record::of_request("LeaseRevoke", requester, &revoke);
    failed.set_result(Err(&api::Error::Timeout));

    let remove = Request::MemberRemove(pb::MemberRemoveRequest { id: 0xabcd });
    let canceled = Record::of_request("MemberRemove", requester, &remove);

    let mut login = Record::of_login("Authenticate", Requester::default(), "alice");
    login.set_result(Ok(()));

    vec![written, denied, failed, canceled, login]
}

#[test]
fn audit_lines_are_reproduced() {
    let origin = Arc::new(Origin {
        address: Some("10.0.0.7:51234".into()),
        common_name: Some("billing".into()),
        uris: vec!["spiffe://example.org/ns/billing".into()],
    });
    let mut records = requests(Requester { user: Some("alice"), origin: Some(&origin) });
    records.extend(EVENTS.map(Record::of_event));

    let mut log = Vec::new();
    for record in records {
        record.encode(TIME, "m1", &mut log);
    }
    assert_reproduces("audit.jsonl", &log);
}
