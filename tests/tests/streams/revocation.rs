//! Open streams and waiting calls end when their access is revoked, and only then.

use crate::TIMEOUT;
use crate::slow_readers::{Unread, overwrite, proxy_of};
use crate::waiters::{CAMPAIGN, LOCK, OBSERVE, enqueue, outcome, until_exists};
use api::pb::{etcdserverpb as pb, v3electionpb as elect};
use oxetcd_tests::ask;
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::places::our_etcd;
use oxetcd_tests::process::{Launch, Server};
use oxetcd_tests::record::Side;
use oxetcd_tests::script::auth;
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::{Stream, Wire};
use prost::Message;
use tonic::{Code, Status};

const CHEAP_HASHES: &str = "--bcrypt-cost=4";
const DENIED: &str = "etcdserver: permission denied";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

async fn call(wire: &Wire, token: &str, path: &'static str, request: impl Message) -> Result<(), Status> {
    wire.bytes(path, request.encode_to_vec().into(), &[("token", token)]).await.map(drop)
}

async fn login(wire: &Wire, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: auth::PASSWORD.into() };
    wire.unary::<_, pb::AuthenticateResponse>(auth::AUTHENTICATE, &request).await.expect("login failed").token
}

/// Starts a member with the users of [`auth::users`]; `writer` may also read. Authentication is still disabled.
async fn start(folder: &TempDir, flags: &[&str]) -> (Server, Wire) {
    let server = Launch::new(&our_etcd(), &folder.join("data")).with_flags(&[&[CHEAP_HASHES], flags].concat()).start();
    let side = Side::open(&server).await;
    auth::users(&side).await;
    let wire = Wire::connect(&server.client_url()).await;
    let _: () = wire.unary(auth::GRANT_ROLE, &auth::held("writer", "reader")).await.expect("failed to grant the role");
    (server, wire)
}

async fn enable(wire: &Wire) {
    let _: () = wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
}

/// Makes a call as root with a new token, because every auth change outdates a JWT.
async fn as_root(wire: &Wire, path: &'static str, request: impl Message) {
    call(wire, &login(wire, "root").await, path, request).await.unwrap_or_else(|e| panic!("{path}: {e}"));
}

async fn revoke_role(wire: &Wire, name: &str, role: &str) {
    let request = pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() };
    as_root(wire, "/etcdserverpb.Auth/UserRevokeRole", request).await;
}

async fn delete_user(wire: &Wire, name: &str) {
    as_root(wire, "/etcdserverpb.Auth/UserDelete", pb::AuthUserDeleteRequest { name: name.into() }).await;
}

async fn watch(wire: &Wire, token: &str) -> Stream {
    let metadata = [("token", token)];
    let metadata = if token.is_empty() { &[][..] } else { &metadata };
    let mut stream = wire.stream(ask::WATCH, ask::create(ask::watch("k/a", "")).encode_to_vec().into(), metadata);
    let created: pb::WatchResponse = stream.next().await.expect("the stream failed").expect("the stream ended unexpectedly");
    assert!(created.created && !created.canceled, "{created:?}");
    stream
}

/// Returns a short description of the watch's next response or error.
async fn next(stream: &mut Stream) -> String {
    match stream.next::<pb::WatchResponse>().await.map(|response| response.expect("the stream ended unexpectedly")) {
        Ok(response) if response.canceled => response.cancel_reason,
        Ok(response) => format!("{} event", response.events.len()),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

#[tokio::test]
async fn watches_end_with_their_access() {
    let jwt =
        format!("--auth-token=jwt,sign-method=ES256,priv-key={}/testdata/jwt/ec256.key", env!("CARGO_MANIFEST_DIR"));
    for (tokens, proxied) in [("--auth-token=simple", false), (&jwt, false), ("--auth-token=simple", true)] {
        let folder = TempDir::new("revoked-watches");
        let (server, wire) = start(&folder, &[tokens]).await;
        let proxy = proxied.then(|| proxy_of(&server));
        let front = Wire::connect(&proxy.as_ref().map_or(server.client_url(), |proxy| proxy.url())).await;
        let mut anonymous = watch(&front, "").await;
        enable(&wire).await;
        let mut root = watch(&front, &login(&wire, "root").await).await;
        let mut reader = watch(&front, &login(&wire, "reader").await).await;
        let mut writer = watch(&front, &login(&wire, "writer").await).await;
        as_root(&wire, auth::ROLE_ADD, auth::role("unrelated")).await;
        as_root(&wire, ask::PUT, ask::put("k/a", "1")).await;
        assert_eq!(next(&mut anonymous).await, "Unavailable: etcdserver: user name is empty");
        for stream in [&mut root, &mut reader, &mut writer] {
            assert_eq!(next(stream).await, "1 event");
        }
        delete_user(&wire, "reader").await;
        revoke_role(&wire, "writer", "reader").await;
        as_root(&wire, ask::PUT, ask::put("k/a", "2")).await;
        assert_eq!(next(&mut root).await, "1 event");
        assert_eq!(next(&mut reader).await, format!("Unavailable: {INVALID_TOKEN}"));
        assert_eq!(next(&mut writer).await, format!("rpc error: code = PermissionDenied desc = {DENIED}"));
    }
}

#[tokio::test]
async fn watches_and_waits_outlive_their_token_but_not_their_permission() {
    let folder = TempDir::new("revoked-waits");
    let (_server, wire) = start(&folder, &[]).await;
    let _: () = wire.unary(ask::PUT, &ask::put("k/q/first", "v")).await.expect("put failed");
    enable(&wire).await;
    let token = login(&wire, "writer").await;
    let metadata = [("token", token.as_str())];
    let mut watcher = watch(&wire, &token).await;
    let (first, second) = (enqueue(&wire, &metadata, LOCK, 1).await, enqueue(&wire, &metadata, CAMPAIGN, 2).await);
    let mut observer =
        wire.stream(OBSERVE, elect::LeaderRequest { name: "k/q".into() }.encode_to_vec().into(), &metadata);
    observer.half_close();
    let mut observed = async || {
        let response = observer.next::<elect::LeaderResponse>().await.map_err(|status| status.message().to_owned())?;
        Ok::<_, String>(response.expect("the stream ended unexpectedly").kv.expect("the response has no leader key").key)
    };
    assert_eq!(observed().await, Ok("k/q/first".into()));
    // Disabling authentication forgets all simple tokens, as their expiry would.
    as_root(&wire, auth::DISABLE, pb::AuthDisableRequest {}).await;
    enable(&wire).await;
    assert_eq!(call(&wire, &token, ask::RANGE, ask::get("k/a")).await.unwrap_err().code(), Code::Unauthenticated);
    as_root(&wire, ask::PUT, ask::put("k/a", "v")).await;
    assert_eq!(next(&mut watcher).await, "1 event");
    as_root(&wire, ask::DELETE, ask::delete("k/q/first", "")).await;
    assert_eq!(outcome(first).await, Ok(()));
    assert_eq!(observed().await, Ok("k/q/1".into()));

    revoke_role(&wire, "writer", "writer").await;
    assert_eq!(outcome(second).await, Err(DENIED.into()));
    until_exists(&wire, &[("token", &login(&wire, "root").await)], "k/q/2", false).await;
    revoke_role(&wire, "writer", "reader").await;
    assert_eq!(observed().await, Err(DENIED.into()));
}

#[tokio::test]
async fn range_snapshot_and_keepalive_streams_end_with_their_access() {
    let folder = TempDir::new("revoked-streams");
    let (server, wire) = start(&folder, &[]).await;
    overwrite(&wire).await;
    let _: () = wire.unary(auth::GRANT_ROLE, &auth::held("nobody", "root")).await.expect("failed to grant the role");
    let _: () = wire.unary(ask::GRANT, &ask::grant(1, 600)).await.expect("lease grant failed");
    enable(&wire).await;
    let (unread, keys) = (Unread::connect(&server.client_address()).await, ask::range("k/", "k0"));
    let token = login(&wire, "reader").await;
    let deleted = unread.open(ask::RANGE_STREAM, &keys, &token).await;
    let unaffected = unread.open(ask::RANGE_STREAM, &keys, &login(&wire, "writer").await).await;
    let snapshot = unread.open(ask::SNAPSHOT, &pb::SnapshotRequest {}, &login(&wire, "nobody").await).await;
    let renewal = pb::LeaseKeepAliveRequest { id: 1 };
    let mut keepalive = wire.stream(ask::KEEP_ALIVE, renewal.encode_to_vec().into(), &[("token", &token)]);
    keepalive.next::<()>().await.expect("lease keep-alive failed");
    delete_user(&wire, "reader").await;
    revoke_role(&wire, "nobody", "root").await;
    assert_eq!(deleted.finish::<()>().await.1, INVALID_TOKEN);
    assert_eq!(unaffected.finish::<()>().await.1, "");
    assert_eq!(snapshot.finish::<()>().await.1, DENIED);
    keepalive.send(&renewal);
    assert_eq!(keepalive.next::<()>().await.unwrap_err().message(), INVALID_TOKEN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_catches_up_by_snapshot_refuses_revoked_tokens() {
    let folder = TempDir::for_cluster("revoked-snapshot");
    let flags = [CHEAP_HASHES, "--snapshot-count=20", "--snapshot-catchup-entries=5"];
    let seats = Seats::found(&[our_etcd(), our_etcd(), our_etcd()], folder.path(), &flags);
    let leader = seats.leader().await;
    let late = (leader + 1) % 3;
    auth::users(&Side::open(seats.server(leader)).await).await;
    let (wire, follower) = (seats.steady(leader), seats.steady(late));
    enable(&wire).await;
    let (old, root) = (login(&follower, "reader").await, login(&follower, "root").await);
    let (mut revoked, mut unaffected) = (watch(&follower, &old).await, watch(&follower, &root).await);
    seats.server(late).pause();
    // More than the 512 appends that a leader keeps in flight, so that the paused follower gets none of what follows.
    for _ in 0..520 {
        call(&wire, &root, ask::PUT, ask::put("other", "v")).await.expect("put failed");
    }
    let change =
        pb::AuthUserChangePasswordRequest { name: "reader".into(), password: "new".into(), ..Default::default() };
    call(&wire, &root, "/etcdserverpb.Auth/UserChangePassword", change).await.expect("failed to change the password");
    for _ in 0..250 {
        call(&wire, &root, ask::PUT, ask::put("other", "v")).await.expect("put failed");
    }
    seats.server(late).signal(rustix::process::Signal::CONT);
    assert!(seats.server(late).wait_for_log("applied snapshot", TIMEOUT), "{}", seats.logs());
    assert_eq!(call(&follower, &old, ask::RANGE, ask::get("k/a")).await.unwrap_err().message(), INVALID_TOKEN);
    call(&wire, &root, ask::PUT, ask::put("k/a", "v")).await.expect("put failed");
    assert_eq!(next(&mut revoked).await, format!("Unavailable: {INVALID_TOKEN}"));
    assert!(next(&mut unaffected).await.ends_with(" event"));
}
