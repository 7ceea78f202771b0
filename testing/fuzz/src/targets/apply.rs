//! Fuzzes the application of raft entries and the loading of backend records. A panic while
//! applying an entry would crash every member of the cluster.

use super::fixtures::{DB, disk, entry, read, store, store_options, write};
use super::{EMPTY, checked_ok};
use crate::Target;
use api::pb::authpb;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind};
use api::{LogIndex, MemberId, Revision, Term};
use bolt::Fill;
use bytes::Bytes;
use prost::Message as _;
use std::path::Path;
use std::sync::LazyLock;
use store::Store;

pub const ENTRIES: Target = Target { name: "entries", corpus: requests, run: entries, ..EMPTY };

pub const CONF_CHANGES: Target =
    Target { name: "conf-changes", corpus: conf_change_corpus, run: conf_changes, ..EMPTY };

pub const V2_ENTRIES: Target =
    Target { name: "v2-entries", corpus: v2_corpus, run: v2_entries, ..EMPTY };

pub const RECORDS: Target =
    Target { name: "stored-records", corpus: record_corpus, run: records, ..EMPTY };

fn internal_request(fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> Vec<u8> {
    let header = pb::RequestHeader { id: 7, ..pb::RequestHeader::default() };
    let mut request =
        pb::InternalRaftRequest { header: Some(header), ..pb::InternalRaftRequest::default() };
    fill(&mut request);
    request.encode_to_vec()
}

/// Returns an encoded request of every kind that this release applies. Applying them in order
/// leaves a key, a lease, a user with a role, and no alarms.
pub fn requests() -> Vec<Vec<u8>> {
    let key = || Bytes::from_static(b"k");
    let put =
        pb::PutRequest { key: key(), value: key(), prev_kv: true, ..pb::PutRequest::default() };
    let range = pb::RangeRequest {
        key: key(),
        range_end: Bytes::from_static(b"\0"),
        ..pb::RangeRequest::default()
    };
    let delete =
        pb::DeleteRangeRequest { key: key(), range_end: Bytes::from_static(b"z"), prev_kv: true };
    let op = |request| pb::RequestOp { request: Some(request) };
    use pb::request_op::Request;
    let nested = pb::TxnRequest {
        success: vec![op(Request::RequestPut(put.clone()))],
        ..pb::TxnRequest::default()
    };
    let compare = pb::Compare {
        key: key(),
        target: 3,
        target_union: Some(pb::compare::TargetUnion::Value(key())),
        ..pb::Compare::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![
            op(Request::RequestDeleteRange(delete.clone())),
            op(Request::RequestTxn(nested)),
        ],
        failure: vec![op(Request::RequestRange(range.clone()))],
    };
    let first = vec![
        internal_request(|r| r.put = Some(put)),
        internal_request(|r| r.delete_range = Some(delete)),
        internal_request(|r| r.range = Some(range)),
        internal_request(|r| r.txn = Some(txn)),
        internal_request(|r| {
            r.compaction = Some(pb::CompactionRequest { revision: 1, physical: true })
        }),
        internal_request(|r| r.lease_grant = Some(pb::LeaseGrantRequest { ttl: 60, id: 5 })),
        internal_request(|r| r.lease_revoke = Some(pb::LeaseRevokeRequest { id: 5 })),
        internal_request(|r| {
            r.alarm = Some(pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 })
        }),
        internal_request(|r| {
            let ver = "3.7.0".to_owned();
            r.cluster_version_set = Some(api::pb::membershippb::ClusterVersionSetRequest { ver });
        }),
        internal_request(|r| {
            r.alarm = Some(pb::AlarmRequest { action: 2, member_id: 1, alarm: 1 })
        }),
        sample_put(),
    ];
    [first, small_requests(), auth_requests()].concat()
}

fn small_requests() -> Vec<Vec<u8>> {
    use api::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest, DowngradeInfoSetRequest};
    let checkpoints = vec![pb::LeaseCheckpoint { id: 6, remaining_ttl: 7 }];
    let member_attributes =
        Some(Attributes { name: "b".into(), client_urls: vec!["http://b:1".into()] });
    vec![
        internal_request(|r| r.lease_grant = Some(pb::LeaseGrantRequest { ttl: 60, id: 6 })),
        internal_request(|r| r.lease_checkpoint = Some(pb::LeaseCheckpointRequest { checkpoints })),
        internal_request(|r| {
            r.cluster_member_attr_set =
                Some(ClusterMemberAttrSetRequest { member_id: 7, member_attributes })
        }),
        internal_request(|r| {
            r.downgrade_info_set =
                Some(DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".into() })
        }),
        internal_request(|r| {
            r.downgrade_info_set =
                Some(DowngradeInfoSetRequest { enabled: false, ver: String::new() })
        }),
    ]
}

fn auth_requests() -> Vec<Vec<u8>> {
    // A base64-encoded placeholder for a password hash. No password is ever checked against it.
    let hashed_password = || "JDJhJDEwJA==".to_owned();
    let user = |name: &str| pb::AuthUserAddRequest {
        name: name.into(),
        hashed_password: hashed_password(),
        ..pb::AuthUserAddRequest::default()
    };
    let role = |name: &str| pb::AuthRoleAddRequest { name: name.into() };
    let permission =
        |key: &'static [u8], range_end: &'static [u8]| pb::AuthRoleGrantPermissionRequest {
            name: "r".into(),
            perm: Some(authpb::Permission {
                perm_type: 2,
                key: key.into(),
                range_end: range_end.into(),
            }),
        };
    let change_password = pb::AuthUserChangePasswordRequest {
        name: "u".into(),
        hashed_password: hashed_password(),
        ..pb::AuthUserChangePasswordRequest::default()
    };
    let grant_role =
        |user: &str| pb::AuthUserGrantRoleRequest { user: user.into(), role: "r".into() };
    let revoke_role = pb::AuthUserRevokeRoleRequest { name: "v".into(), role: "r".into() };
    let key = Bytes::from_static(b"l");
    let revoke_permission =
        pb::AuthRoleRevokePermissionRequest { role: "r".into(), key, range_end: Bytes::new() };
    vec![
        internal_request(|r| r.auth_user_add = Some(user("u"))),
        internal_request(|r| r.auth_user_add = Some(user("v"))),
        internal_request(|r| r.auth_user_change_password = Some(change_password)),
        internal_request(|r| r.auth_role_add = Some(role("r"))),
        internal_request(|r| r.auth_role_add = Some(role("s"))),
        internal_request(|r| r.auth_role_grant_permission = Some(permission(b"k", b"m"))),
        internal_request(|r| r.auth_role_grant_permission = Some(permission(b"l", b""))),
        internal_request(|r| r.auth_role_revoke_permission = Some(revoke_permission)),
        internal_request(|r| r.auth_user_grant_role = Some(grant_role("u"))),
        internal_request(|r| r.auth_user_grant_role = Some(grant_role("v"))),
        internal_request(|r| r.auth_user_revoke_role = Some(revoke_role)),
        internal_request(|r| {
            r.auth_user_delete = Some(pb::AuthUserDeleteRequest { name: "v".into() })
        }),
        internal_request(|r| {
            r.auth_role_delete = Some(pb::AuthRoleDeleteRequest { role: "s".into() })
        }),
        // Applying this `AuthEnable` leaves auth disabled, because the seed requests create no root
        // user.
        internal_request(|r| r.auth_enable = Some(pb::AuthEnableRequest {})),
        internal_request(|r| r.auth_disable = Some(pb::AuthDisableRequest {})),
    ]
}

/// Returns an encoded put request, used to give the store a key.
pub fn sample_put() -> Vec<u8> {
    let put = pb::PutRequest { key: Bytes::from_static(b"k"), ..pb::PutRequest::default() };
    internal_request(|r| r.put = Some(put))
}

/// Applies the input twice as a raft entry, and then compacts, flushes and reads back the store.
/// Any error is acceptable, even a fatal one, but a panic is not.
fn entries(input: &[u8]) -> bool {
    let disk = disk();
    write(&disk, Path::new(DB), populated_db());
    let mut store = Store::open(disk, Path::new(DB), store_options())
        .expect("failed to open the fixture database");
    let next = store.consistent_index() + 1;
    for index in next.0..next.0 + 2 {
        let entry = entry(index, input.to_vec());
        let applied = checked_ok(store.apply(&entry)).is_some();
        assert_eq!(
            applied,
            checked_ok(store::check_entry(&entry)).is_some(),
            "check_entry and apply disagree"
        );
        if !applied {
            return false;
        }
    }
    store::min_etcd_version(&entry(2, input.to_vec()));
    flush_and_verify(&mut store)
}

/// Finishes any pending compaction, flushes the store, and asserts that the flush does not change
/// the KV hash.
fn flush_and_verify(store: &mut Store) -> bool {
    while store.compaction_phase().is_some() {
        store.compact_index(10);
        let Some(mut flush) = store.freeze_and_sweep(Some(store::SweepLimit {
            records: 10,
            bytes: 1 << 10,
            counts_kept: false,
        })) else {
            continue;
        };
        if checked_ok(flush.run(&|_| ())).is_none() {
            return false;
        }
        store.finish_flush(flush);
    }
    let (applied, _) = store.publish();
    let before = checked_ok(applied.hash_kv(Revision(0), &|_| ()));
    if let Some(mut flush) = store.freeze() {
        flush.run(&|_| ()).expect("failed to flush the store");
        store.finish_flush(flush);
    }
    let (applied, _) = store.publish();
    assert_eq!(
        checked_ok(applied.hash_kv(Revision(0), &|_| ())),
        before,
        "a flush should not change the KV hash"
    );
    true
}

fn conf_entry(data: Vec<u8>) -> Entry {
    Entry { term: Term(1), index: LogIndex(2), kind: EntryKind::ConfChange, data: data.into() }
}

/// Returns configuration changes that add, update, promote and remove a member.
fn conf_change_corpus() -> Vec<Vec<u8>> {
    let change = |kind, context: &str| {
        ConfChange {
            id: 1,
            kind,
            node_id: MemberId(7),
            context: Bytes::copy_from_slice(context.as_bytes()),
        }
        .encode()
    };
    let member = store::member_json(MemberId(7), &["http://a:1".into()], "a");
    vec![
        change(ConfChangeKind::AddNode, &member),
        change(
            ConfChangeKind::AddLearnerNode,
            r#"{"id":7,"peerURLs":["http://a:1"],"isLearner":true}"#,
        ),
        change(ConfChangeKind::UpdateNode, &member),
        change(ConfChangeKind::AddNode, &store::promotion_json(MemberId(7))),
        change(ConfChangeKind::RemoveNode, ""),
    ]
}

/// Applies the input as a configuration change, once to a cluster with a voter and once to one with
/// a learner.
fn conf_changes(input: &[u8]) -> bool {
    let mut accepted = false;
    for learner in [false, true] {
        let mut store = store();
        let before = &conf_change_corpus()[usize::from(learner)];
        let before = Entry { index: LogIndex(1), ..conf_entry(before.clone()) };
        store.apply_conf_change(&before).expect("failed to add the fixture member");
        let entry = conf_entry(input.to_vec());
        let applied = checked_ok(store.apply_conf_change(&entry)).is_some();
        assert!(
            applied || checked_ok(store::check_entry(&entry)).is_none(),
            "check_entry accepted an entry that cannot be applied"
        );
        accepted |= applied && flush_and_verify(&mut store);
    }
    accepted
}

/// Returns raft entries with v2 API requests, as written by etcd 3.5, and a v2 store snapshot.
fn v2_corpus() -> Vec<Vec<u8>> {
    let request = |method: &str, path: &str, value: &str| {
        // Field numbers of the v2 `Request` message: 1 ID, 2 method, 3 path, 4 value.
        let mut bytes = vec![0x08, 3];
        for (tag, text) in [(0x12, method), (0x1a, path), (0x22, value)] {
            bytes.push(tag);
            bytes.push(u8::try_from(text.len()).expect("field length should fit in one byte"));
            bytes.extend_from_slice(text.as_bytes());
        }
        bytes
    };
    vec![
        request("PUT", "/0/version", "3.5.0"),
        request("PUT", "/0/members/8e9e05c52164694d/attributes", r#"{"name":"a","clientURLs":["http://a:1"]}"#),
        request("QGET", "/1/x", ""),
        request("PUT", "/1/x", "y"),
        br#"{"Root":{"Path":"/","Value":"","Children":{"a":{"Path":"/1/a","Value":"b","Children":null}}}}"#.to_vec(),
    ]
}

fn v2_entries(input: &[u8]) -> bool {
    let snapshot = store::V2Data::from_snapshot(input);
    let is_snapshot = snapshot.is_ok();
    let mut data = snapshot.unwrap_or_default();
    data.apply(&entry(1, input.to_vec()));
    assert!(
        data.is_empty() || is_snapshot || store::V2Data::is_written_by(&entry(1, input.to_vec()))
    );
    store::is_v2(&entry(1, input.to_vec()));
    let mut store = store();
    (checked_ok(store.apply(&entry(1, input.to_vec()))).is_some() && flush_and_verify(&mut store))
        || is_snapshot
}

/// A key-value record in a backend bucket.
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(bytes = "bytes", tag = "1")]
    bucket: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    value: Bytes,
}

/// Returns the database file of a store that has applied one request of every kind.
pub fn populated_db() -> &'static [u8] {
    static FILE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let disk = disk();
        disk.create_dir_all(Path::new("/db"), 0o700)
            .expect("failed to create the database directory");
        let mut store = Store::open(disk.clone(), Path::new(DB), store_options())
            .expect("failed to create a store");
        let member =
            Entry { index: LogIndex(1), ..conf_entry(conf_change_corpus().swap_remove(0)) };
        store.apply_conf_change(&member).expect("failed to add the fixture member");
        for (index, request) in (2..).zip(requests()) {
            store.apply(&entry(index, request)).expect("failed to apply a fixture request");
        }
        store.set_storage_version(Some("3.7.0"));
        flush_and_verify(&mut store);
        drop(store);
        read(&disk, Path::new(DB))
    });
    &FILE
}

/// Returns every record in the fixture database, plus some that Go etcd writes.
fn record_corpus() -> Vec<Vec<u8>> {
    let disk = disk();
    write(&disk, Path::new(DB), populated_db());
    let db = bolt::Db::open(disk, Path::new(DB), bolt::Options::default())
        .expect("failed to open the fixture database");
    let view = db.view();
    let mut all = Vec::new();
    for bucket in view.buckets().expect("failed to list buckets") {
        let range = view
            .range(&bucket, std::ops::Bound::Unbounded, std::ops::Bound::Unbounded)
            .expect("failed to iterate over a bucket");
        for pair in range {
            let (key, value) = pair.expect("failed to read a record");
            all.push(Record { bucket: bucket.clone(), key, value }.encode_to_vec());
        }
    }
    let record = |bucket: &'static str, key: &'static [u8], value: Vec<u8>| {
        let (bucket, key) = (Bytes::from_static(bucket.as_bytes()), Bytes::from_static(key));
        Record { bucket, key, value: value.into() }.encode_to_vec()
    };
    let lease = api::pb::leasepb::Lease { id: 9, ttl: 60, remaining_ttl: 7 };
    let kv =
        KeyValue { key: Bytes::from_static(b"k"), version: 1, lease: 9, ..KeyValue::default() };
    all.push(record("lease", b"\0\0\0\0\0\0\0\x09", lease.encode_to_vec()));
    all.push(record("key", b"\0\0\0\0\0\0\0\x09_\0\0\0\0\0\0\0\0", kv.encode_to_vec()));
    all.push(record("key", b"\0\0\0\0\0\0\0\x0a_\0\0\0\0\0\0\0\0t", kv.encode_to_vec()));
    all.push(record("members_removed", b"8e9e05c52164694d", b"removed".to_vec()));
    all.push(record(
        "cluster",
        b"downgrade",
        br#"{"target-version":"3.6.0","enabled":true}"#.to_vec(),
    ));
    all.push(record("auth", b"authRevision", vec![0, 0, 0, 0, 0, 0, 0, 1]));
    let user = authpb::User {
        name: "root".into(),
        roles: vec!["root".into(), "r".into()],
        ..authpb::User::default()
    };
    all.push(record("authUsers", b"root", user.encode_to_vec()));
    let permission = authpb::Permission { perm_type: 2, key: "k".into(), range_end: "l".into() };
    let role = authpb::Role { name: "r".into(), key_permission: vec![permission] };
    all.push(record("authRoles", b"r", role.encode_to_vec()));
    all
}

/// Inserts the input record into a valid database, opens it as at startup, and applies requests to
/// it.
fn records(input: &[u8]) -> bool {
    let Ok(record) = Record::decode(input) else { return false };
    let disk = disk();
    write(&disk, Path::new(DB), populated_db());
    let db = bolt::Db::open(disk.clone(), Path::new(DB), bolt::Options::default())
        .expect("failed to open the fixture database");
    let mut tx = db.begin().expect("failed to begin a write transaction");
    let put = tx
        .create_bucket(&record.bucket)
        .and_then(|()| tx.put(&record.bucket, record.key.clone(), record.value.clone(), Fill::Half))
        .and_then(|()| tx.commit());
    drop(db);
    if checked_ok(put).is_none() {
        return false;
    }
    let Some(mut store) = checked_ok(Store::open(disk, Path::new(DB), store_options())) else {
        return false;
    };
    for request in requests() {
        let index = store.consistent_index().saturating_add(1);
        drop(checked_ok(store.apply(&entry(index.0, request))));
    }
    flush_and_verify(&mut store)
}
