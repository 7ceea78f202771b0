//! Tests that open streams and blocked Lock or Campaign calls end when their user loses access, and
//! that they survive unrelated auth changes.

use super::TIMEOUT;
use super::slow_readers::{Unread, overwrite, proxy_of};
use super::waiters::{CAMPAIGN, LOCK, OBSERVE, enqueue, outcome, until_exists};
use api::pb::{etcdserverpb as pb, v3electionpb as elect};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::record::ScriptSession;
use oxetcd_e2e::request;
use oxetcd_e2e::script::auth;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Stream, Wire};
use prost::Message;
use tonic::{Code, Status};

const CHEAP_HASHES: &str = "--bcrypt-cost=4";
const DENIED: &str = "etcdserver: permission denied";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

async fn call(
    client: &Wire,
    token: &str,
    path: &'static str,
    request: impl Message,
) -> Result<(), Status> {
    client.bytes(path, request.encode_to_vec().into(), &[("token", token)]).await.map(drop)
}

async fn login(client: &Wire, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: auth::PASSWORD.into() };
    client
        .unary::<_, pb::AuthenticateResponse>(auth::AUTHENTICATE, &request)
        .await
        .expect("login failed")
        .token
}

/// Starts a member, creates the test users with `auth::create_users`, and also grants the `reader`
/// role to the user `writer`. Authentication is still disabled.
async fn start(dir: &TempDir, flags: &[&str]) -> (Server, Wire) {
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&[&[CHEAP_HASHES], flags].concat())
        .start();
    let side = ScriptSession::open(&server).await;
    auth::create_users(&side).await;
    let client = Wire::connect(&server.client_url()).await;
    let _: () = client
        .unary(auth::GRANT_ROLE, &auth::grant_role_request("writer", "reader"))
        .await
        .expect("failed to grant the role");
    (server, client)
}

async fn enable(client: &Wire) {
    let _: () =
        client.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
}

/// Logs in as root and sends `request`. It logs in for every call, because any change to users or
/// roles invalidates existing JWTs.
async fn as_root(client: &Wire, path: &'static str, request: impl Message) {
    call(client, &login(client, "root").await, path, request)
        .await
        .unwrap_or_else(|e| panic!("{path}: {e}"));
}

async fn revoke_role(client: &Wire, name: &str, role: &str) {
    let request = pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() };
    as_root(client, "/etcdserverpb.Auth/UserRevokeRole", request).await;
}

async fn delete_user(client: &Wire, name: &str) {
    as_root(
        client,
        "/etcdserverpb.Auth/UserDelete",
        pb::AuthUserDeleteRequest { name: name.into() },
    )
    .await;
}

async fn watch(client: &Wire, token: &str) -> Stream {
    let metadata = [("token", token)];
    let metadata = if token.is_empty() { &[][..] } else { &metadata };
    let mut stream = client.stream(
        request::WATCH,
        request::create(request::watch("k/a", "")).encode_to_vec().into(),
        metadata,
    );
    let created: pb::WatchResponse =
        stream.next().await.expect("the stream failed").expect("the stream ended unexpectedly");
    assert!(created.created && !created.canceled, "{created:?}");
    stream
}

/// Returns a short description of the watch's next response or error, other than its progress.
async fn next(stream: &mut Stream) -> String {
    match stream
        .next::<pb::WatchResponse>()
        .await
        .map(|response| response.expect("the stream ended unexpectedly"))
    {
        Ok(response) if response.canceled => response.cancel_reason,
        Ok(response) if response.events.is_empty() => Box::pin(next(stream)).await,
        Ok(response) => format!("{} event", response.events.len()),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

#[tokio::test]
async fn watches_end_when_access_is_revoked() {
    let jwt = format!(
        "--auth-token=jwt,sign-method=ES256,priv-key={}/testdata/jwt/ec256.key",
        env!("CARGO_MANIFEST_DIR")
    );
    for (tokens, proxied) in
        [("--auth-token=simple", false), (&jwt, false), ("--auth-token=simple", true)]
    {
        let dir = TempDir::new("revoked-watches");
        let (server, client) = start(&dir, &[tokens]).await;
        let proxy = proxied.then(|| proxy_of(&server));
        let front =
            Wire::connect(&proxy.as_ref().map_or(server.client_url(), |proxy| proxy.url())).await;
        let mut anonymous = watch(&front, "").await;
        enable(&client).await;
        let mut root = watch(&front, &login(&client, "root").await).await;
        let mut reader = watch(&front, &login(&client, "reader").await).await;
        let mut writer = watch(&front, &login(&client, "writer").await).await;
        as_root(&client, auth::ROLE_ADD, auth::role("unrelated")).await;
        as_root(&client, request::PUT, request::put("k/a", "1")).await;
        assert_eq!(next(&mut anonymous).await, "Unavailable: etcdserver: user name is empty");
        for stream in [&mut root, &mut reader, &mut writer] {
            assert_eq!(next(stream).await, "1 event");
        }
        delete_user(&client, "reader").await;
        revoke_role(&client, "writer", "reader").await;
        as_root(&client, request::PUT, request::put("k/a", "2")).await;
        assert_eq!(next(&mut root).await, "1 event");
        assert_eq!(next(&mut reader).await, format!("Unavailable: {INVALID_TOKEN}"));

        // The proxy has already tried to resume the watch, and cancels only that one.
        let prefix =
            if proxied { "rpc error: code = PermissionDenied desc =" } else { "Unavailable:" };
        assert_eq!(next(&mut writer).await, format!("{prefix} {DENIED}"));
    }
}

#[tokio::test]
async fn denied_stream_reports_its_progress_and_gives_the_permission_time_to_return() {
    let dir = TempDir::new("regranted-watch");
    let (_server, client) = start(&dir, &[]).await;
    enable(&client).await;
    let mut stream = watch(&client, &login(&client, "reader").await).await;
    as_root(&client, request::PUT, request::put("other", "1")).await;

    let started = std::time::Instant::now();
    revoke_role(&client, "reader", "reader").await;
    let progress: pb::WatchResponse = stream.next().await.unwrap().unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 2));

    assert_eq!(next(&mut stream).await, format!("Unavailable: {DENIED}"));
    assert!(started.elapsed().as_secs() >= 1);
}

#[tokio::test]
async fn watches_and_waits_outlive_their_token_but_not_their_permission() {
    let dir = TempDir::new("revoked-waits");
    let (_server, client) = start(&dir, &[]).await;
    let _: () =
        client.unary(request::PUT, &request::put("k/q/first", "v")).await.expect("put failed");
    enable(&client).await;
    let token = login(&client, "writer").await;
    let metadata = [("token", token.as_str())];
    let mut watcher = watch(&client, &token).await;
    let (first, second) = (
        enqueue(&client, &metadata, LOCK, 1).await,
        enqueue(&client, &metadata, CAMPAIGN, 2).await,
    );
    let mut observer = client.stream(
        OBSERVE,
        elect::LeaderRequest { name: "k/q".into() }.encode_to_vec().into(),
        &metadata,
    );
    observer.half_close();
    let mut observed = async || {
        let response = observer
            .next::<elect::LeaderResponse>()
            .await
            .map_err(|status| status.message().to_owned())?;
        Ok::<_, String>(
            response
                .expect("the stream ended unexpectedly")
                .kv
                .expect("the response has no leader key")
                .key,
        )
    };
    assert_eq!(observed().await, Ok("k/q/first".into()));
    // Simulate token expiry by disabling and re-enabling authentication, which discards all simple
    // tokens.
    as_root(&client, auth::DISABLE, pb::AuthDisableRequest {}).await;
    enable(&client).await;
    assert_eq!(
        call(&client, &token, request::RANGE, request::get("k/a")).await.unwrap_err().code(),
        Code::Unauthenticated
    );
    as_root(&client, request::PUT, request::put("k/a", "v")).await;
    assert_eq!(next(&mut watcher).await, "1 event");
    as_root(&client, request::DELETE, request::delete("k/q/first", "")).await;
    assert_eq!(outcome(first).await, Ok(()));
    assert_eq!(observed().await, Ok("k/q/1".into()));

    revoke_role(&client, "writer", "writer").await;
    assert_eq!(outcome(second).await, Err(DENIED.into()));
    until_exists(&client, &[("token", &login(&client, "root").await)], "k/q/2", false).await;
    revoke_role(&client, "writer", "reader").await;
    assert_eq!(observed().await, Err(DENIED.into()));
}

#[tokio::test]
async fn range_snapshot_and_keepalive_streams_end_when_access_is_revoked() {
    let dir = TempDir::new("revoked-streams");
    let (server, client) = start(&dir, &[]).await;
    overwrite(&client).await;
    let _: () = client
        .unary(auth::GRANT_ROLE, &auth::grant_role_request("nobody", "root"))
        .await
        .expect("failed to grant the role");
    let _: () =
        client.unary(request::GRANT, &request::grant(1, 600)).await.expect("lease grant failed");
    enable(&client).await;
    let (unread, keys) =
        (Unread::connect(&server.client_address()).await, request::range("k/", "k0"));
    let token = login(&client, "reader").await;
    let deleted = unread.open(request::RANGE_STREAM, &keys, &token).await;
    let unaffected =
        unread.open(request::RANGE_STREAM, &keys, &login(&client, "writer").await).await;
    let snapshot = unread
        .open(request::SNAPSHOT, &pb::SnapshotRequest {}, &login(&client, "nobody").await)
        .await;
    let renewal = pb::LeaseKeepAliveRequest { id: 1 };
    let mut keepalive =
        client.stream(request::KEEP_ALIVE, renewal.encode_to_vec().into(), &[("token", &token)]);
    keepalive.next::<()>().await.expect("lease keep-alive failed");
    delete_user(&client, "reader").await;
    revoke_role(&client, "nobody", "root").await;
    assert_eq!(deleted.finish::<()>().await.1, INVALID_TOKEN);
    assert_eq!(unaffected.finish::<()>().await.1, "");
    assert_eq!(snapshot.finish::<()>().await.1, DENIED);
    keepalive.send(&renewal);
    assert_eq!(keepalive.next::<()>().await.unwrap_err().message(), INVALID_TOKEN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_catches_up_by_snapshot_refuses_revoked_tokens() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("revoked-snapshot");
    // The leader's window follows its memory, and this limit gives the smallest.
    let memory = "--memory-limit=128MiB";
    let flags = [CHEAP_HASHES, memory, "--snapshot-count=20", "--snapshot-catchup-entries=5"];
    let cluster = TestCluster::bootstrap(
        &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
        dir.path(),
        &flags,
    );
    let leader = cluster.leader().await;
    let late = (leader + 1) % 3;
    auth::create_users(&ScriptSession::open(cluster.server(leader)).await).await;
    let (client, follower) = (cluster.retrying(leader), cluster.retrying(late));
    enable(&client).await;
    let (old, root) = (login(&follower, "reader").await, login(&follower, "root").await);
    let (mut revoked, mut unaffected) =
        (watch(&follower, &old).await, watch(&follower, &root).await);
    cluster.server(late).pause();
    // Exceed the leader's limit of 512 unacknowledged raft appends, so that it stops sending to the
    // paused follower. That follower then learns of the password change below only from a database
    // snapshot.
    for _ in 0..520 {
        call(&client, &root, request::PUT, request::put("other", "v")).await.expect("put failed");
    }
    let change = pb::AuthUserChangePasswordRequest {
        name: "reader".into(),
        password: "new".into(),
        ..Default::default()
    };
    call(&client, &root, "/etcdserverpb.Auth/UserChangePassword", change)
        .await
        .expect("failed to change the password");
    for _ in 0..250 {
        call(&client, &root, request::PUT, request::put("other", "v")).await.expect("put failed");
    }
    cluster.server(late).signal(rustix::process::Signal::CONT);
    assert!(cluster.server(late).wait_for_log("applied snapshot", TIMEOUT), "{}", cluster.logs());
    assert_eq!(
        call(&follower, &old, request::RANGE, request::get("k/a")).await.unwrap_err().message(),
        INVALID_TOKEN
    );
    call(&client, &root, request::PUT, request::put("k/a", "v")).await.expect("put failed");
    assert_eq!(next(&mut revoked).await, format!("Unavailable: {INVALID_TOKEN}"));
    assert!(next(&mut unaffected).await.ends_with(" event"));
}
