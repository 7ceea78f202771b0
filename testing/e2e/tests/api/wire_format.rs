//! Requests that are valid by Go's protobuf rules but unusual: unknown fields, wrong wire types and
//! deep nesting.
//!
//! A Go etcd member writes such requests to the raft log unchanged, so every oxetcd member must
//! apply them as Go etcd does.

use api::pb::authpb::{UserAddOptions, permission::Type};
use api::pb::etcdserverpb as pb;
use bytes::{Buf as _, Bytes};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Proxy};
use oxetcd_e2e::request::{self, Op};
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::script::auth;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::web;
use oxetcd_e2e::wire::Wire;
use prost::Message as _;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use tonic::Status;

const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
const ROLE_ADD: &str = "/etcdserverpb.Auth/RoleAdd";
const GRANT_PERMISSION: &str = "/etcdserverpb.Auth/RoleGrantPermission";
const AUTH_STATUS: &str = "/etcdserverpb.Auth/AuthStatus";

/// A Put of the key `k` whose field 3, the integer `lease`, is an empty byte string.
const PUT_WITH_WRONG_WIRE_TYPE: Bytes = Bytes::from_static(b"\x0a\x01k\x1a\x00");

/// Encodes `value` as a length-delimited field.
fn field(number: u32, value: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &value.to_vec(), &mut encoded);
    encoded
}

/// Returns a transaction that puts the key `deep` inside `levels` nested transactions.
fn nested_put(levels: usize) -> Bytes {
    let innermost =
        request::txn(vec![], vec![request::put("deep", "v").op()], vec![]).encode_to_vec();
    (0..levels).fold(innermost, |inner, _| field(2, &field(4, &inner))).into()
}

async fn version_of(client: &Wire, key: &str) -> i64 {
    let range: pb::RangeResponse =
        client.unary(request::RANGE, &request::get(key)).await.expect("range request failed");
    range.kvs.first().map_or(0, |kv| kv.version)
}

/// Splits a message into its encoded fields. Returns `None` if the bytes are not a message.
fn split_fields(mut message: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut fields = Vec::new();
    while message.has_remaining() {
        let start = message;
        let (number, wire_type) = decode_key(&mut message).ok()?;
        skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        fields.push(start[..start.len() - message.len()].to_vec());
    }
    Some(fields)
}

/// Returns an encoded protobuf field with a random wire type. Its field number is usually low, so
/// that it is likely to collide with a real field of the request.
fn random_field(rng: &mut Rng) -> Vec<u8> {
    let number = *rng.pick(&[1, 1, 2, 2, 3, 3, 4, 5, 6, 7, 8, 64, (1 << 29) - 1]);
    let mut encoded = Vec::new();
    let mut key = |wire_type| encode_key(number, wire_type, &mut encoded);
    match rng.below(6) {
        0 => {
            key(WireType::Varint);
            encode_varint(*rng.pick(&[0, 1, 2, 5, 1 << 32, u64::MAX]), &mut encoded);
        }
        1 => {
            key(WireType::ThirtyTwoBit);
            encoded.extend([1; 4]);
        }
        2 => {
            key(WireType::SixtyFourBit);
            encoded.extend([1; 8]);
        }
        3 => {
            let depth = *rng.pick(&[1, 2, 150]);
            (0..depth).for_each(|_| key(WireType::StartGroup));
            (0..depth).for_each(|_| key(WireType::EndGroup));
        }
        4 => encoded = field(number, b""),
        _ => encoded = field(number, &random_field(rng)),
    }
    encoded
}

/// Returns the encoded protobuf `message` with one random field duplicated, removed, corrupted or
/// inserted, possibly inside a nested message.
fn mutate(message: &[u8], rng: &mut Rng) -> Vec<u8> {
    let Some(mut fields) = split_fields(message).filter(|fields| !fields.is_empty()) else {
        return [message, &random_field(rng)].concat();
    };
    let at = rng.below(fields.len() as u64) as usize;
    let chosen = fields[at].clone();
    let mut value = &chosen[..];
    let (number, wire_type) = decode_key(&mut value).expect("the field was parsed");
    let is_message = wire_type == WireType::LengthDelimited
        && decode_varint(&mut value).is_ok()
        && split_fields(value).is_some();
    match rng.below(12) {
        0..=6 if is_message => fields[at] = field(number, &mutate(value, rng)),
        7 => fields.push(chosen),
        8 => drop(fields.remove(at)),
        9 => fields[at][rng.below(chosen.len() as u64) as usize] ^= 1 << rng.below(8),
        _ => fields.insert(at + rng.below(2) as usize, random_field(rng)),
    }
    fields.concat()
}

/// Returns the method and encoding of a random valid request that is replicated through raft.
fn valid_request(rng: &mut Rng) -> (&'static str, Vec<u8>) {
    let key = format!("key{}", rng.below(6));
    let name = format!("name{}", rng.below(30));
    let lease = 1 + rng.below(3) as i64;
    let put = pb::PutRequest {
        lease: if rng.one_in(3) { lease } else { 0 },
        ..request::put(&key, "value")
    };
    match rng.below(16) {
        0..=3 => (request::PUT, put.encode_to_vec()),
        4 => (request::DELETE, request::delete(&key, "key4").encode_to_vec()),
        5 => (request::GRANT, request::grant(lease, 3600).encode_to_vec()),
        6 => (request::REVOKE, pb::LeaseRevokeRequest { id: lease }.encode_to_vec()),
        7 => {
            let options = Some(UserAddOptions { no_password: true });
            (
                USER_ADD,
                pb::AuthUserAddRequest { name, options, ..Default::default() }.encode_to_vec(),
            )
        }
        8 => (ROLE_ADD, auth::role(&name).encode_to_vec()),
        9 => (
            GRANT_PERMISSION,
            auth::grant_permission_request(&name, auth::permission(Type::Write, &key, "z"))
                .encode_to_vec(),
        ),
        _ => {
            let inner = request::txn(
                vec![request::present("key0")],
                vec![put.op()],
                vec![request::delete(&key, "").op()],
            );
            let compares = vec![request::value_is(&key, "value")];
            let failure = vec![request::put("other", "x").op(), request::get(&key).op()];
            let (success, failure) = match rng.one_in(2) {
                true => (vec![inner.op()], failure),
                false => (failure, vec![inner.op()]),
            };
            (request::TXN, request::txn(compares, success, failure).encode_to_vec())
        }
    }
}

/// Returns the error text if the server could not decode the request.
fn decode_error(result: &Result<Bytes, Status>) -> Option<String> {
    let message = result.as_ref().err()?.message();
    // Replace non-breaking spaces in the error text. Go's protobuf library puts either a normal or
    // a non-breaking space after `proto:`, depending on the build.
    message.contains("error unmarshalling request").then(|| message.replace('\u{a0}', " "))
}

async fn send_mutations_through(version: &str) {
    let Some(go) = go_etcd(version) else { return };
    let dir = TempDir::for_cluster("mutations");
    let mut cluster =
        TestCluster::bootstrap(&[go, oxetcd_binary(), oxetcd_binary()], dir.path(), &[]);
    cluster.assert_consistent().await;
    let (go, ours) = (cluster.retrying(0), cluster.retrying(1));
    let mut rng = Rng::new(41);
    let mut accepted = 0;
    let rounds = env_count("OXETCD_MUTATIONS", 600);
    for _ in 0..rounds {
        let (path, valid) = valid_request(&mut rng);
        let request =
            Bytes::from((0..=rng.below(3)).fold(valid, |request, _| mutate(&request, &mut rng)));
        let at_go = go.bytes(path, request.clone(), &[]).await;
        accepted += u64::from(at_go.is_ok());
        // Compare decoding errors only with Go etcd 3.7. Earlier releases use another protobuf
        // library, which accepts and rejects different client requests.
        if version == "3.7" {
            let at_ours = ours.bytes(path, request.clone(), &[]).await;
            assert_eq!(decode_error(&at_ours), decode_error(&at_go), "{path} {request:?}");
        }
    }
    assert!(accepted > rounds / 8, "Go accepted only {accepted} of {rounds} requests");
    go.bytes(request::TXN, nested_put(127), &[])
        .await
        .expect("the default --max-txn-ops allows 127 levels");

    // Restart both oxetcd members to cover both recovery paths. The killed member replays the
    // mutated requests from its WAL, and the gracefully stopped member loads their results from its
    // backend.
    cluster.kill(1);
    cluster.start(1);
    cluster.stop(2);
    cluster.start(2);
    cluster.assert_consistent().await;
    let mut states = Vec::new();
    for n in 0..3 {
        let client = cluster.retrying(n);
        let status: pb::AuthStatusResponse = client
            .unary(AUTH_STATUS, &pb::AuthStatusRequest {})
            .await
            .expect("failed to get the status");
        states.push((status.auth_revision, version_of(&client, "deep").await));
    }
    assert_eq!(states, [(states[0].0, 1); 3]);
}

#[tokio::test]
async fn mutated_requests_through_a_go_member_apply_identically() {
    oxetcd_e2e::long_test!();
    send_mutations_through("3.7").await;
}

#[tokio::test]
async fn mutated_requests_through_a_go_3_6_member_apply_identically() {
    oxetcd_e2e::long_test!();
    send_mutations_through("3.6").await;
}

#[tokio::test]
async fn a_go_directory_with_unusual_entries_can_be_migrated() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::new("unusual-entries");
    let mut launch = Launch::new(&go, &dir.join("data"));
    let server = launch.start();
    let client = Wire::connect(&server.client_url()).await;
    client.bytes(request::PUT, PUT_WITH_WRONG_WIRE_TYPE, &[]).await.expect("Go ignores the field");
    client.bytes(request::TXN, nested_put(49), &[]).await.expect("transaction failed");
    // Add a user whose `UserAddOptions` has an extra field with the wrong wire type. Go etcd keeps
    // it as an unknown field and stores it in the backend, which oxetcd must then be able to load.
    let user = [field(1, b"alice"), field(3, b"\x08\x01\x0a\x00")].concat();
    client.bytes(USER_ADD, user.into(), &[]).await.expect("Go ignores the field");
    server.stop();

    let server = launch.with_binary(&oxetcd_binary()).start();
    let client = Wire::connect(&server.client_url()).await;
    assert_eq!((version_of(&client, "k").await, version_of(&client, "deep").await), (1, 1));
    let users: pb::AuthUserListResponse = client
        .unary("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {})
        .await
        .expect("list request failed");
    assert_eq!(users.users, ["alice"]);
}

#[tokio::test]
async fn transactions_nest_as_deeply_as_max_txn_ops_allows() {
    let dir = TempDir::new("nested");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let server = launch.start();
    let client = Wire::connect(&server.client_url()).await;
    client
        .bytes(request::TXN, nested_put(127), &[])
        .await
        .expect("127 nesting levels should be accepted");
    for levels in [128, 4998] {
        let refused = client
            .bytes(request::TXN, nested_put(levels), &[])
            .await
            .expect_err("nesting beyond the limit should fail");
        assert_eq!(refused.message(), "etcdserver: too many operations in txn request");
    }

    let innermost = r#"{"success":[{"request_put":{"key":"ZGVlcA=="}}]}"#;
    let json =
        [&r#"{"success":[{"request_txn":"#.repeat(127), innermost, &"}]}".repeat(127)].concat();
    let reply = web::post(&server.client_address(), "/v3/kv/txn", &json);
    assert_eq!(
        (reply.status, reply.body.matches("response_txn").count()),
        (200, 127),
        "{}",
        reply.body
    );
    server.stop();

    let mut launch = launch.with_flags(&["--max-txn-ops=10000"]);
    let server = launch.start();
    let endpoints = format!("--endpoints={}", server.client_address());
    let proxy = Proxy::start(&oxetcd_binary(), "grpc-proxy", &[&endpoints], "started gRPC proxy");
    for url in [server.client_url(), proxy.url()] {
        let client = Wire::connect(&url).await;
        client
            .bytes(request::PUT, PUT_WITH_WRONG_WIRE_TYPE, &[])
            .await
            .expect("the field is ignored");
        client
            .bytes(request::TXN, nested_put(4998), &[])
            .await
            .expect("Go etcd's maximum nesting depth should be accepted");
        let refused = client
            .bytes(request::TXN, nested_put(4999), &[])
            .await
            .expect_err("nesting beyond the limit should fail");
        assert!(refused.message().ends_with("exceeded maximum recursion depth"), "{refused}");
    }
    server.kill();
    let server = launch.start();
    assert_eq!(version_of(&Wire::connect(&server.client_url()).await, "deep").await, 4);
}
