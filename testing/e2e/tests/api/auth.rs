//! Compares authentication and permissions with Go etcd 3.7. Covers every RPC for every kind of
//! caller, data directories shared between the two implementations, JWTs, mixed clusters (also with
//! 3.6 and 3.5), and password leaks. Requires `OXETCD_REFERENCE`.

use api::pb::authpb::permission::Type;
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::differential_tests;
use oxetcd_e2e::paths::{Reference, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, stdout_of};
use oxetcd_e2e::record::ScriptSession;
use oxetcd_e2e::script::auth;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, web};
use prost::Message;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// Sets the minimum bcrypt cost to keep password hashing fast.
const MIN_BCRYPT_COST: &str = "--bcrypt-cost=4";

differential_tests! {
    flags: &[MIN_BCRYPT_COST];
    every_call_by_every_caller => auth::permission_matrix,
    keys_and_ranges_by_permission => auth::ranges,
}

/// Sends a unary request with an auth token.
async fn call_with_token<A: Message + Default>(
    client: &Wire,
    token: &str,
    path: &'static str,
    request: &impl Message,
) -> Result<A, Status> {
    let response = client.bytes(path, request.encode_to_vec().into(), &[("token", token)]).await?;
    Ok(A::decode(response).expect("failed to decode the response"))
}

async fn login(client: &Wire, name: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: auth::PASSWORD.into() };
    let response: pb::AuthenticateResponse = client.unary(auth::AUTHENTICATE, &request).await?;
    Ok(response.token)
}

async fn put(client: &Wire, token: &str, key: &str) -> Result<pb::PutResponse, Status> {
    call_with_token(client, token, request::PUT, &request::put(key, "v")).await
}

async fn range(
    client: &Wire,
    token: &str,
    key: &str,
    end: &str,
) -> Result<pb::RangeResponse, Status> {
    call_with_token(client, token, request::RANGE, &request::range(key, end)).await
}

async fn auth_status(client: &Wire, token: &str) -> pb::AuthStatusResponse {
    call_with_token(client, token, "/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {})
        .await
        .expect("request as root failed")
}

/// Waits until a member accepts a token issued by another member. Go etcd rejects a token until it
/// has applied the raft entry that created it.
async fn wait_for_token(client: &Wire, token: String) -> String {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    loop {
        let status: Result<pb::AuthStatusResponse, Status> = call_with_token(
            client,
            &token,
            "/etcdserverpb.Auth/AuthStatus",
            &pb::AuthStatusRequest {},
        )
        .await;
        match status {
            Ok(_) => return token,
            // Before 3.7, Go etcd restricts AuthStatus to root, so this error means that the token
            // was accepted.
            Err(e) if e.code() == Code::PermissionDenied => return token,
            Err(e) => {
                assert!(e.code() == Code::Unauthenticated && Instant::now() < deadline, "{e}")
            }
        }
    }
}

/// Logs in at one member and returns the token once all members accept it.
async fn login_to_all(clients: &[Wire; 3], login_member: usize, name: &str) -> String {
    let mut token = login(&clients[login_member], name).await.expect("login failed");
    for client in clients {
        token = wait_for_token(client, token).await;
    }
    token
}

async fn hash_kv(client: &Wire, token: &str) -> u32 {
    let hash: pb::HashKvResponse =
        call_with_token(client, token, request::HASH_KV, &request::hash_kv(0))
            .await
            .expect("HashKV as root failed");
    hash.hash
}

/// Asserts that the server enforces the stored test users' permissions. Returns the KV hash and the
/// auth revision.
async fn assert_permissions_enforced(server: &Server) -> (u32, u64) {
    let client = Wire::connect(&server.client_url()).await;
    let (root, reader, writer) = (
        login(&client, "root").await,
        login(&client, "reader").await,
        login(&client, "writer").await,
    );
    let [root, reader, writer] =
        [root, reader, writer].map(|token| token.expect("login with the stored password failed"));
    assert_eq!(
        range(&client, &reader, "k/", "k0").await.expect("read as the reader user failed").count,
        1
    );
    assert_eq!(
        range(&client, &reader, "k/", "\0").await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(put(&client, &reader, "k/a").await.unwrap_err().code(), Code::PermissionDenied);
    put(&client, &writer, "k/a").await.expect("put as the writer user failed");
    assert_eq!(put(&client, &writer, "secret").await.unwrap_err().code(), Code::PermissionDenied);
    let unauthenticated = client
        .unary::<_, pb::RangeResponse>(request::RANGE, &request::get("k/a"))
        .await
        .unwrap_err();
    assert_eq!(unauthenticated.message(), "etcdserver: user name is empty");
    (hash_kv(&client, &root).await, auth_status(&client, &root).await.auth_revision)
}

/// Runs oxetcd and Go etcd alternately on one data directory. HashKV must match, and Go etcd's
/// tools must accept the backend file.
#[tokio::test]
async fn data_dir_with_auth_is_interchangeable_with_go() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let (ours, go) = (oxetcd_binary(), reference.program("3.7", "etcd"));
    for [first, second] in [[&ours, &go], [&go, &ours]] {
        let dir = TempDir::new("auth-files");
        let data = dir.join("data");
        let mut launch = Launch::new(first, &data).with_flags(&[MIN_BCRYPT_COST]);
        let server = launch.start();
        let side = ScriptSession::open(&server).await;
        auth::create_users(&side).await;
        let client = Wire::connect(&server.client_url()).await;
        let _: pb::PutResponse = client
            .unary(request::PUT, &request::put("k/a", "v"))
            .await
            .expect("put before enabling auth failed");
        let _: pb::AuthEnableResponse = client
            .unary(auth::ENABLE, &pb::AuthEnableRequest {})
            .await
            .expect("failed to enable auth");
        let before = assert_permissions_enforced(&server).await;
        server.stop();
        let server = launch.clone().with_binary(second).start();
        let token = login(&Wire::connect(&server.client_url()).await, "root")
            .await
            .expect("login with the stored password failed");
        let hash = hash_kv(&Wire::connect(&server.client_url()).await, &token).await;
        assert_eq!(
            hash,
            before.0,
            "HashKV after {} and then {}",
            first.display(),
            second.display()
        );
        let after = assert_permissions_enforced(&server).await;
        assert_eq!(after.1, before.1, "auth revision changed");
        server.stop();
        let db = data.join("member/snap/db");
        let check = stdout_of(Command::new(reference.tool("bbolt")).arg("check").arg(&db));
        assert!(check.contains("OK"), "bbolt check: {check}");
        stdout_of(
            Command::new(reference.program("3.7", "etcdutl")).args(["snapshot", "status"]).arg(&db),
        );
        let server = launch.clone().with_binary(first).start();
        assert_permissions_enforced(&server).await;
        server.stop();
    }
}

/// Returns the contents of the backend's auth buckets, as printed by Go's `bbolt` tool.
fn dump_auth_buckets(reference: &Reference, data: &Path) -> String {
    let dump = |bucket: &str| {
        let mut command = Command::new(reference.tool("bbolt"));
        let db = data.join("member/snap/db");
        let keys = stdout_of(command.arg("keys").arg(&db).arg(bucket));
        let value = |key: &str| {
            let mut command = Command::new(reference.tool("bbolt"));
            format!(
                "{bucket}/{key}: {:?}\n",
                stdout_of(command.arg("get").arg("--format=hex").arg(&db).args([bucket, key]))
            )
        };
        keys.lines().map(value).collect::<String>()
    };
    ["auth", "authRoles", "authUsers"].map(dump).concat()
}

/// Checks mixed clusters of oxetcd and the given Go etcd version: auth changes reach every member,
/// tokens are valid on every member, and the auth buckets are byte-identical.
async fn check_mixed_cluster_auth(version: &str) {
    let (Some(reference), Some(go)) = (Reference::find(), go_etcd(version)) else { return };
    check_auth_consistency(&reference, [oxetcd_binary(), go.clone(), oxetcd_binary()]).await;
    check_auth_consistency(&reference, [go.clone(), oxetcd_binary(), go]).await;
}

async fn check_auth_consistency(reference: &Reference, binaries: [PathBuf; 3]) {
    let dir = TempDir::for_cluster("auth-mixed");
    let mut cluster = TestCluster::bootstrap(&binaries, dir.path(), &[MIN_BCRYPT_COST]);
    cluster.leader().await;
    let clients = [cluster.retrying(0), cluster.retrying(1), cluster.retrying(2)];
    auth::create_users(&ScriptSession::open(cluster.server(0)).await).await;
    let _: pb::AuthEnableResponse = clients[1]
        .unary(auth::ENABLE, &pb::AuthEnableRequest {})
        .await
        .expect("failed to enable auth");
    let (mut n, mut tokens) = (0, Vec::new());
    for login_member in 0..3 {
        let root = login_to_all(&clients, login_member, "root").await;
        // Grant one role many permissions, some with the same start key. A role's permissions are
        // stored sorted by key, and oxetcd must break ties exactly as Go etcd does.
        for end in 0..20 {
            let key = format!("k{}", end % 5);
            let perm = auth::permission(Type::Read, &key, &format!("m{}{end}", login_member));
            let request = auth::grant_permission_request("other", perm);
            let result: Result<pb::AuthRoleGrantPermissionResponse, Status> = call_with_token(
                &clients[(login_member + end) % 3],
                &root,
                auth::GRANT_PERMISSION,
                &request,
            )
            .await;
            result.unwrap_or_else(|e| {
                panic!(
                    "grant {end} with a token from member {login_member} failed: {e}\n{}",
                    cluster.logs()
                )
            });
        }
        tokens.push(login_to_all(&clients, login_member, "writer").await);
        for client in &clients {
            put(client, &tokens[login_member], &format!("k/{n}"))
                .await
                .unwrap_or_else(|e| panic!("{e}\n{}", cluster.logs()));
            assert_eq!(
                put(client, &tokens[login_member], "secret").await.unwrap_err().code(),
                Code::PermissionDenied
            );
            n += 1;
        }
    }
    check_lease_expiry(&cluster, &clients).await;
    check_forwarded_requests(&clients).await;
    let root = login_to_all(&clients, 0, "root").await;
    let mut revisions = std::collections::BTreeSet::new();
    for client in &clients {
        // AuthStatus goes through raft, so the member has applied all earlier entries when it
        // responds.
        revisions.insert(auth_status(client, &root).await.auth_revision);
    }
    assert_eq!(revisions.len(), 1, "{revisions:?}");
    let _: pb::AuthDisableResponse =
        call_with_token(&clients[2], &root, auth::DISABLE, &pb::AuthDisableRequest {})
            .await
            .expect("failed to disable auth");
    cluster.assert_consistent().await;
    for n in 0..3 {
        cluster.stop(n);
    }
    let records: Vec<String> = (1..=3)
        .map(|n| dump_auth_buckets(reference, &dir.join(&format!("members/m{n}"))))
        .collect();
    assert!(
        records[0].contains("authUsers/writer") && records[0].contains("authRoles/other"),
        "{}",
        records[0]
    );
    assert_eq!(records[0], records[1], "auth buckets differ between oxetcd and Go etcd");
    assert_eq!(records[2], records[1], "auth buckets differ between oxetcd and Go etcd");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_is_consistent_with_go_3_7_members() {
    oxetcd_e2e::long_test!();
    check_mixed_cluster_auth("3.7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_is_consistent_with_go_3_6_members() {
    oxetcd_e2e::long_test!();
    check_mixed_cluster_auth("3.6").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_is_consistent_with_go_3_5_members() {
    oxetcd_e2e::long_test!();
    check_mixed_cluster_auth("3.5").await;
}

/// Checks that leases expire with auth enabled. The leader, whether oxetcd or Go etcd, must revoke
/// them as root.
async fn check_lease_expiry(cluster: &TestCluster, clients: &[Wire; 3]) {
    let root = login_to_all(clients, 0, "root").await;
    let _: pb::LeaseGrantResponse =
        call_with_token(&clients[0], &root, request::GRANT, &request::grant(5, 1))
            .await
            .expect("lease grant failed");
    let attached = pb::PutRequest { lease: 5, ..request::put("ends", "v") };
    let _: pb::PutResponse =
        call_with_token(&clients[0], &root, request::PUT, &attached).await.expect("put failed");
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while range(&clients[1], &root, "ends", "").await.expect("request as root failed").count > 0 {
        assert!(Instant::now() < deadline, "the lease did not expire\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for client in clients {
        assert_eq!(
            range(client, &root, "ends", "").await.expect("request as root failed").count,
            0
        );
    }
}

/// Checks permissions on the requests that followers forward to the leader: lease TTL, lease
/// keep-alive and member promotion.
async fn check_forwarded_requests(clients: &[Wire; 3]) {
    let (root, writer) =
        (login_to_all(clients, 0, "root").await, login_to_all(clients, 0, "writer").await);
    let _: pb::LeaseGrantResponse =
        call_with_token(&clients[0], &writer, request::GRANT, &request::grant(6, 60))
            .await
            .expect("lease grant failed");
    for key in ["k/leased", "secret"] {
        let attached = pb::PutRequest { lease: 6, ..request::put(key, "v") };
        let _: pb::PutResponse = call_with_token(&clients[0], &root, request::PUT, &attached)
            .await
            .expect("request as root failed");
    }
    for client in clients {
        // AuthStatus goes through raft, so the member has applied the lease grant when it responds.
        auth_status(client, &root).await;
        let request = pb::LeaseTimeToLiveRequest { id: 6, keys: true };
        let lease: pb::LeaseTimeToLiveResponse =
            call_with_token(client, &root, request::TIME_TO_LIVE, &request)
                .await
                .expect("request as root failed");
        assert_eq!((lease.granted_ttl, lease.keys.len()), (60, 2));
        let result: Result<pb::LeaseTimeToLiveResponse, Status> =
            call_with_token(client, &writer, request::TIME_TO_LIVE, &request).await;
        assert_eq!(result.unwrap_err().code(), Code::PermissionDenied, "CVE-2023-32082");
        let request = pb::LeaseKeepAliveRequest { id: 6 }.encode_to_vec();
        for (token, allowed) in [(&root, true), (&writer, false)] {
            let mut stream =
                client.stream(request::KEEP_ALIVE, request.clone().into(), &[("token", token)]);
            let kept: Result<Option<pb::LeaseKeepAliveResponse>, Status> = stream.next().await;
            assert_eq!(kept.is_ok_and(|kept| kept.is_some_and(|kept| kept.ttl == 60)), allowed);
        }
        let path = "/etcdserverpb.Cluster/MemberPromote";
        for (token, code) in [(&root, Code::NotFound), (&writer, Code::PermissionDenied)] {
            let promoted: Result<pb::MemberPromoteResponse, Status> =
                call_with_token(client, token, path, &pb::MemberPromoteRequest { id: 7 }).await;
            assert_eq!(promoted.unwrap_err().code(), code);
        }
    }
}

/// A member (oxetcd or Go etcd) that catches up from a database snapshot must load the snapshot's
/// users and roles, and enforce the same permissions as the other members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn db_snapshot_transfers_users_and_roles() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let (ours, go) = (oxetcd_binary(), reference.program("3.7", "etcd"));
    let flags = [MIN_BCRYPT_COST, "--snapshot-count=20", "--snapshot-catchup-entries=5"];
    // Let the lagging member be oxetcd (0) and then Go etcd (1). Each case needs a new cluster,
    // because a leader that has just sent a database snapshot delays the raft log compaction that
    // would force another one.
    for offline in [0, 1] {
        let dir = TempDir::for_cluster("auth-snapshot");
        let mut cluster = TestCluster::bootstrap(
            &[ours.clone(), go.clone(), ours.clone(), go.clone()],
            dir.path(),
            &flags,
        );
        cluster.leader().await;
        auth::create_users(&ScriptSession::open(cluster.server(0)).await).await;
        cluster.stop(offline);
        let online = cluster.retrying(offline + 2);
        cluster.put_with_retry(offline + 2, "k/before").await;
        let _: pb::AuthEnableResponse = online
            .unary(auth::ENABLE, &pb::AuthEnableRequest {})
            .await
            .expect("failed to enable auth");
        let root = login(&online, "root").await.expect("login failed");
        let _: pb::AuthRoleAddResponse =
            call_with_token(&online, &root, auth::ROLE_ADD, &auth::role("new"))
                .await
                .expect("request as root failed");
        // Write more than the 100 raft log entries that a leader always retains, so that the
        // stopped member needs a database snapshot to catch up.
        for n in 0..300 {
            put(&online, &root, &format!("k/{n}"))
                .await
                .unwrap_or_else(|e| panic!("{e}\n{}", cluster.logs()));
        }
        cluster.start(offline);
        assert!(
            cluster.server(offline).wait_for_log("applied snapshot", CLUSTER_TIMEOUT),
            "{}",
            cluster.logs()
        );
        let page = oxetcd_e2e::web::send(
            &cluster.server(offline).client_address(),
            "GET",
            "/metrics",
            &[],
            "",
        )
        .body;
        for name in [
            "etcd_snap_db_save_total_duration_seconds_count",
            "etcd_snap_db_fsync_duration_seconds_count",
        ] {
            assert!(oxetcd_e2e::scrape::value(&page, name) >= Some(1.0), "{name}");
        }
        let restarted = cluster.retrying(offline);
        let writer = login_with_retry(&restarted).await;
        put(&restarted, &writer, "k/after")
            .await
            .unwrap_or_else(|e| panic!("{e}\n{}", cluster.logs()));
        assert_eq!(
            put(&restarted, &writer, "secret").await.unwrap_err().code(),
            Code::PermissionDenied
        );
        let mut revisions = std::collections::BTreeSet::new();
        for n in cluster.running() {
            let (client, root) = (cluster.retrying(n), login_as_root(&cluster).await);
            revisions.insert(
                auth_status(&client, &wait_for_token(&client, root).await).await.auth_revision,
            );
        }
        assert_eq!(revisions.len(), 1, "{revisions:?}\n{}", cluster.logs());
        let root = wait_for_token(&restarted, login_as_root(&cluster).await).await;
        let _: pb::AuthDisableResponse =
            call_with_token(&restarted, &root, auth::DISABLE, &pb::AuthDisableRequest {})
                .await
                .expect("failed to disable auth");
        cluster.assert_consistent().await;
    }
}

/// A follower is paused (SIGSTOP) while a user changes their password and logs in again, so it
/// applies both in one batch when it resumes. The password change invalidates the user's old
/// tokens, but must not invalidate the new one.
#[tokio::test]
async fn resumed_member_accepts_token_issued_after_password_change() {
    let dir = TempDir::for_cluster("auth-still");
    let cluster = TestCluster::bootstrap(
        &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
        dir.path(),
        &[MIN_BCRYPT_COST],
    );
    let leader = cluster.leader().await;
    auth::create_users(&ScriptSession::open(cluster.server(leader)).await).await;
    let (online, paused) = (cluster.retrying(leader), (leader + 1) % 3);
    let _: pb::AuthEnableResponse =
        online.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    let root = login(&online, "root").await.expect("login failed");
    for round in 0..5 {
        cluster.server(paused).pause();
        let change = pb::AuthUserChangePasswordRequest {
            name: "reader".into(),
            password: auth::PASSWORD.into(),
            ..Default::default()
        };
        let path = "/etcdserverpb.Auth/UserChangePassword";
        let _: pb::AuthUserChangePasswordResponse =
            call_with_token(&online, &root, path, &change).await.expect("request as root failed");
        let token = login(&online, "reader").await.expect("login with the new password failed");
        cluster.server(paused).signal(rustix::process::Signal::CONT);
        let response = range(&cluster.retrying(paused), &token, "k/", "k0").await;
        response.unwrap_or_else(|e| panic!("round {round}: {e}\n{}", cluster.logs()));
    }
}

async fn login_as_root(cluster: &TestCluster) -> String {
    login(&cluster.retrying(2), "root").await.unwrap_or_else(|e| panic!("{e}\n{}", cluster.logs()))
}

/// Logs in as `writer`, retrying until the member has caught up.
async fn login_with_retry(client: &Wire) -> String {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    loop {
        match login(client, "writer").await {
            Ok(token) => return token,
            Err(e) => assert!(Instant::now() < deadline, "{e}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A member with a verify-only JWT key still revokes expired leases as root, and rejects logins
/// with a clear error.
#[tokio::test]
async fn leases_expire_with_verify_only_jwt_key() {
    let dir = TempDir::new("auth-verify");
    let with_key = |option: String| format!("--auth-token=jwt,sign-method=ES256,{option},ttl=5m");
    let signing = with_key(format!("priv-key={}", jwt_key_path("ec256.key")));
    let verifying = with_key(format!("pub-key={}", jwt_key_path("ec256.pub")));
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.flags = vec![MIN_BCRYPT_COST.into(), signing];
    let server = launch.start();
    let side = ScriptSession::open(&server).await;
    auth::create_users(&side).await;
    let _: pb::LeaseGrantResponse =
        side.wire.unary(request::GRANT, &request::grant(5, 4)).await.expect("lease grant failed");
    let attached = pb::PutRequest { lease: 5, ..request::put("k/ends", "v") };
    let _: pb::PutResponse = side.wire.unary(request::PUT, &attached).await.expect("put failed");
    let _: pb::AuthEnableResponse = side
        .wire
        .unary(auth::ENABLE, &pb::AuthEnableRequest {})
        .await
        .expect("failed to enable auth");
    let reader = auth::log_in(&side, "reader").await;
    server.stop();
    launch.flags = vec![MIN_BCRYPT_COST.into(), verifying];
    let server = launch.start();
    let client = Wire::connect(&server.client_url()).await;
    let refused = login(&client, "reader").await.unwrap_err();
    assert_eq!(refused.message(), "auth: token signing attempted with verify-only key");
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while range(&client, &reader, "k/ends", "")
        .await
        .expect("the token should still be valid")
        .count
        > 0
    {
        assert!(Instant::now() < deadline, "the lease did not expire\n{}", server.log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// At bcrypt cost 31 a hash takes days. An unauthorized UserAdd must be rejected before hashing, or
/// it would block all logins.
#[tokio::test]
async fn unauthorized_user_add_does_not_hash_password() {
    let dir = TempDir::new("auth-strangers");
    let mut launch =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[MIN_BCRYPT_COST]);
    let server = launch.start();
    let side = ScriptSession::open(&server).await;
    auth::create_users(&side).await;
    let _: pb::AuthEnableResponse = side
        .wire
        .unary(auth::ENABLE, &pb::AuthEnableRequest {})
        .await
        .expect("failed to enable auth");
    server.stop();
    launch.flags = vec!["--bcrypt-cost=31".into()];
    let server = launch.start();
    let client = Wire::connect(&server.client_url()).await;
    let writer =
        login(&client, "writer").await.expect("login against an existing low-cost hash failed");
    for _ in 0..10 {
        let added: Result<pb::AuthUserAddResponse, _> =
            client.unary(auth::USER_ADD, &auth::user("new")).await;
        assert_eq!(added.unwrap_err().message(), "etcdserver: user name is empty");
        let added: Result<pb::AuthUserAddResponse, _> =
            call_with_token(&client, &writer, auth::USER_ADD, &auth::user("new")).await;
        assert_eq!(added.unwrap_err().code(), Code::PermissionDenied);
    }
    login(&client, "writer").await.expect("login should not be blocked by password hashing");
}

fn jwt_key_path(name: &str) -> String {
    format!("{}/testdata/jwt/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// oxetcd and Go etcd accept each other's JWTs for every family of signing methods.
#[tokio::test]
async fn jwts_are_interchangeable_with_go() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let pairs = [
        ("RS256", "rsa.key", "rsa.crt"),
        ("RS384", "rsa1024.key", "rsa1024.crt"),
        ("RS512", "rsa8.key", "rsa.pub"),
        ("PS384", "rsa.key", "rsa.pub"),
        ("ES256", "ec256.key", "ec256.crt"),
        ("ES384", "ec384.key", "ec384.pub"),
        ("ES512", "ec521.key", "ec521.pub"),
        ("EdDSA", "ed.key", "ed.pub"),
        ("HS256", "hmac.key", ""),
    ];
    for (method, private, public) in pairs {
        let dir = TempDir::new("auth-jwt");
        let public = if public.is_empty() {
            String::new()
        } else {
            format!(",pub-key={}", jwt_key_path(public))
        };
        let option = format!(
            "--auth-token=jwt,sign-method={method},priv-key={}{public},ttl=2m",
            jwt_key_path(private)
        );
        let start = |binary: &Path, name: &str| {
            Launch::new(binary, &dir.join(name)).with_flags(&[MIN_BCRYPT_COST, &option]).start()
        };
        let servers =
            [start(&oxetcd_binary(), "ours"), start(&reference.program("3.7", "etcd"), "go")];
        let mut tokens = Vec::new();
        for server in &servers {
            let side = ScriptSession::open(server).await;
            auth::create_users(&side).await;
            let _: pb::AuthEnableResponse = side
                .wire
                .unary(auth::ENABLE, &pb::AuthEnableRequest {})
                .await
                .expect("failed to enable auth");
            tokens.push(auth::log_in(&side, "writer").await);
        }
        for server in &servers {
            let client = Wire::connect(&server.client_url()).await;
            for token in &tokens {
                put(&client, token, "k/a")
                    .await
                    .unwrap_or_else(|e| panic!("{method}: {token}: {e}"));
                let forged = token.replacen('.', ".e", 1);
                assert_eq!(
                    put(&client, &forged, "k/a").await.unwrap_err().code(),
                    Code::Unauthenticated,
                    "{method}"
                );
            }
            // Any auth change increments the auth revision, which invalidates existing JWTs.
            let root = login(&client, "root").await.expect("login failed");
            let _: pb::AuthRoleAddResponse =
                call_with_token(&client, &root, auth::ROLE_ADD, &auth::role("new"))
                    .await
                    .expect("request as root failed");
            let old = put(&client, &tokens[0], "k/a").await.unwrap_err();
            assert_eq!(old.message(), "etcdserver: revision of auth store is old", "{method}");
        }
    }
}

#[tokio::test]
async fn jwt_keys_reload_without_restart_and_invalid_keys_are_ignored() {
    let dir = TempDir::new("auth-new-keys");
    let file = dir.join("hmac.key");
    std::fs::write(&file, "one").expect("failed to write the file");
    let option = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", file.display());
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&[MIN_BCRYPT_COST, &option])
        .start();
    let side = ScriptSession::open(&server).await;
    auth::create_users(&side).await;
    let _: pb::AuthEnableResponse = side
        .wire
        .unary(auth::ENABLE, &pb::AuthEnableRequest {})
        .await
        .expect("failed to enable auth");
    let old = auth::log_in(&side, "writer").await;
    let is_stale = || {
        let page = oxetcd_e2e::web::send(&server.client_address(), "GET", "/metrics", &[], "").body;
        oxetcd_e2e::scrape::value(&page, "oxetcd_tls_files_stale{side=\"token\"}") == Some(1.0)
    };
    std::fs::write(&file, "").expect("failed to write the file");
    crate::tools::wait_until("a failed reload", || is_stale().then_some(()));
    put(&side.wire, &old, "k/a").await.expect("the previous JWT key should remain in use");
    std::fs::write(&file, "two").expect("failed to write the file");
    crate::tools::wait_until("a reload", || (!is_stale()).then_some(()));
    assert_eq!(put(&side.wire, &old, "k/a").await.unwrap_err().code(), Code::Unauthenticated);
    let new = auth::log_in(&side, "writer").await;
    put(&side.wire, &new, "k/a").await.expect("a token signed with the new key should be accepted");
}

/// Regression test for GHSA-528j-9r78-wffx and CVE-2021-28235, where plaintext passwords leaked
/// into the WAL and into debug output.
#[tokio::test]
async fn plaintext_passwords_never_reach_disk_or_logs() {
    oxetcd_e2e::long_test!();
    const PLANTED: [&str; 4] =
        ["planted-added-1", "planted-changed-2", "planted-unwanted-3", "planted-wrong-4"];
    // Prefix of a bcrypt hash with cost 4.
    const HASH_PREFIX: &[u8] = b"$2a$04$";
    let dir = TempDir::new("auth-secrets");
    let data = dir.join("data");
    let server = Launch::new(&oxetcd_binary(), &data)
        .with_flags(&[MIN_BCRYPT_COST, "--log-level=debug"])
        .start();
    let side = ScriptSession::open(&server).await;
    auth::create_users(&side).await;
    let add = |name: &str, password: &str, no_password| pb::AuthUserAddRequest {
        name: name.into(),
        password: password.into(),
        options: Some(api::pb::authpb::UserAddOptions { no_password }),
        ..Default::default()
    };
    let _: pb::AuthUserAddResponse = side
        .wire
        .unary(auth::USER_ADD, &add("a", PLANTED[0], false))
        .await
        .expect("failed to add the user");
    let _: pb::AuthUserAddResponse = side
        .wire
        .unary(auth::USER_ADD, &add("b", PLANTED[2], true))
        .await
        .expect("failed to add the user");
    let password = PLANTED[1].to_owned();
    let change =
        pb::AuthUserChangePasswordRequest { name: "a".into(), password, ..Default::default() };
    let path = "/etcdserverpb.Auth/UserChangePassword";
    let _: pb::AuthUserChangePasswordResponse =
        side.wire.unary(path, &change).await.expect("failed to change the password");
    let _: pb::AuthEnableResponse = side
        .wire
        .unary(auth::ENABLE, &pb::AuthEnableRequest {})
        .await
        .expect("failed to enable auth");
    for password in [PLANTED[1], PLANTED[3]] {
        let request = pb::AuthenticateRequest { name: "a".into(), password: password.into() };
        let result: Result<pb::AuthenticateResponse, Status> =
            side.wire.unary(auth::AUTHENTICATE, &request).await;
        assert_eq!(result.is_ok(), password == PLANTED[1]);
    }
    assert!(server.wait_for_log("invalid authentication was requested", CLUSTER_TIMEOUT));
    let log = server.log();
    server.stop();
    let mut files = vec![data];
    let (mut files_checked, mut hashed) = (0, false);
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(
                std::fs::read_dir(&path)
                    .expect("failed to list the directory")
                    .map(|entry| entry.expect("failed to read a directory entry").path()),
            );
            continue;
        }
        let bytes = std::fs::read(&path).expect("failed to read the file");
        files_checked += 1;
        hashed |= bytes.windows(HASH_PREFIX.len()).any(|w| w == HASH_PREFIX);
        for secret in PLANTED {
            assert!(
                !bytes.windows(secret.len()).any(|w| w == secret.as_bytes()),
                "{secret} in {}",
                path.display()
            );
        }
    }
    assert!(files_checked >= 2, "expected at least a WAL file and a backend file");
    assert!(hashed, "found no password hash with the configured --bcrypt-cost");
    PLANTED.iter().for_each(|secret| assert!(!log.contains(secret), "{secret} in the log"));
}

/// Uses a token with a 2 s TTL repeatedly for 3 s. Returns `false` if two responses were more than
/// 1 s apart, because the token may then have expired legitimately.
async fn use_token_beyond_ttl(side: &ScriptSession, token: &str, start: Instant) -> bool {
    let mut used = start;
    while start.elapsed() < Duration::from_secs(3) {
        let response = range(&side.wire, token, "k/", "k0").await;
        if used.elapsed() > Duration::from_secs(1) {
            return false;
        }
        response.expect("a token in regular use should not expire");
        used = Instant::now();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    true
}

/// After a restore, Patroni presents a token whose index the new history has not reached.
#[tokio::test]
async fn token_from_another_history_is_refused_without_waiting_for_its_index() {
    // The server's request timeout is then 105 s, which is beyond the client's.
    let dir = TempDir::new("auth-future");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&[MIN_BCRYPT_COST, "--election-timeout=50000"])
        .start();
    let side = ScriptSession::open(&server).await;
    auth::create_users(&side).await;
    let _: pb::AuthEnableResponse =
        side.wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.unwrap();

    let client = Wire::lazy(&server.client_url(), Duration::from_secs(60));
    let token = "abcdefghijklmnop.999999";
    assert_eq!(put(&client, token, "k").await.unwrap_err().code(), Code::Unauthenticated);

    let create = request::create(request::watch("k", "")).encode_to_vec();
    let mut watch = client.stream(request::WATCH, create.into(), &[("token", token)]);
    let refused: pb::WatchResponse = watch.next().await.unwrap().unwrap();
    assert!(refused.cancel_reason.contains("invalid auth token"), "{refused:?}");
}

/// Using a simple token refreshes its TTL. Changing the user's password invalidates the token.
#[tokio::test]
async fn simple_tokens_expire_when_idle_or_on_password_change() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("auth-ttl");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&[MIN_BCRYPT_COST, "--auth-token-ttl=2"])
        .start();
    let side = ScriptSession::open(&server).await;
    auth::create_users(&side).await;
    let _: pb::AuthEnableResponse = side
        .wire
        .unary(auth::ENABLE, &pb::AuthEnableRequest {})
        .await
        .expect("failed to enable auth");
    let (used, idle) = loop {
        let (idle, start) = (auth::log_in(&side, "reader").await, Instant::now());
        let used = auth::log_in(&side, "reader").await;
        if use_token_beyond_ttl(&side, &used, start).await {
            break (used, idle);
        }
        println!("the test machine stalled; retrying with a new token");
    };
    let (prefix, index) =
        used.split_once('.').expect("a simple token should have the form prefix.index");
    assert!(
        prefix.len() == 16
            && prefix.bytes().all(|b| b.is_ascii_alphabetic())
            && index.parse::<u64>().is_ok(),
        "{used}"
    );
    let e = range(&side.wire, &idle, "k/", "k0").await.unwrap_err();
    assert_eq!((e.code(), e.message()), (Code::Unauthenticated, "etcdserver: invalid auth token"));
    let root = auth::log_in(&side, "root").await;
    let (name, password) = ("reader".to_owned(), auth::PASSWORD.to_owned());
    let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let path = "/etcdserverpb.Auth/UserChangePassword";
    let _: pb::AuthUserChangePasswordResponse =
        call_with_token(&side.wire, &root, path, &change).await.expect("request as root failed");
    assert_eq!(
        range(&side.wire, &used, "k/", "k0").await.unwrap_err().code(),
        Code::Unauthenticated
    );
    auth::log_in(&side, "reader").await;
}

/// User and role changes produce the same log events as in Go etcd, so that audit queries keep
/// working.
#[test]
fn auth_changes_are_logged_as_in_go() {
    const CHANGES: &[(&str, &str)] = &[
        ("user/add", r#"{"name":"root","password":"pw"}"#),
        ("user/add", r#"{"name":"alice","password":"pw"}"#),
        ("role/add", r#"{"name":"one"}"#),
        ("role/add", r#"{"name":"two"}"#),
        (
            "role/grant",
            r#"{"name":"one","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
        ),
        ("role/revoke", r#"{"role":"one","key":"YQ==","range_end":"Yg=="}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("user/grant", r#"{"user":"alice","role":"two"}"#),
        ("user/grant", r#"{"user":"alice","role":"one"}"#),
        ("user/revoke", r#"{"name":"alice","role":"two"}"#),
        ("user/changepw", r#"{"name":"alice","password":"other"}"#),
        ("role/delete", r#"{"role":"one"}"#),
        ("user/delete", r#"{"name":"alice"}"#),
        ("enable", "{}"),
    ];
    let Some(reference) = Reference::find() else { return };
    let logged_events = |binary: &Path, label: &str| {
        let dir = TempDir::new(label);
        let server = Launch::new(binary, &dir.join("data")).with_flags(&[MIN_BCRYPT_COST]).start();
        for (path, body) in CHANGES {
            let reply = web::post(&server.client_address(), &format!("/v3/auth/{path}"), body);
            assert_eq!(reply.status, 200, "{path} {body}: {reply:?}");
        }
        let invalid_token = [("Authorization", "unknown.7")];
        let refused = web::send(
            &server.client_address(),
            "POST",
            "/v3/kv/put",
            &invalid_token,
            r#"{"key":"YQ=="}"#,
        );
        assert_eq!(refused.status, 401, "{refused:?}");
        assert!(server.wait_for_log("invalid auth token", CLUSTER_TIMEOUT), "{}", server.log());
        let log = server.log();
        let lines =
            log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let names = ["user-name", "role-name", "token-fingerprint"];
        let lines = lines.filter(|line| {
            names.iter().any(|name| line[*name].is_string())
                || line["msg"] == "enabled authentication"
        });
        let lines = lines.map(|mut line| {
            for field in ["ts", "caller"] {
                line.as_object_mut().expect("expected a JSON object").remove(field);
            }
            line.to_string()
        });
        lines.collect::<Vec<_>>()
    };
    let go_events = logged_events(&reference.program("3.7", "etcd"), "auth-log-go");
    assert_eq!(logged_events(&oxetcd_binary(), "auth-log"), go_events);
}
