//! Compares authentication and permissions with Go etcd 3.7. Covers every RPC for every kind of caller, data directories shared between the two implementations, JWTs, mixed clusters (also with 3.6 and 3.5), and password leaks. Requires `OXETCD_REFERENCE`.

use api::pb::authpb::permission::Type;
use api::pb::etcdserverpb as pb;
use oxetcd_tests::cluster::{PATIENCE, Seats};
use oxetcd_tests::conversations;
use oxetcd_tests::places::{Reference, go_etcd, our_etcd};
use oxetcd_tests::process::{Launch, Server, stdout_of};
use oxetcd_tests::record::Side;
use oxetcd_tests::script::auth;
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use oxetcd_tests::{ask, web};
use prost::Message;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// Sets the minimum bcrypt cost to keep password hashing fast.
const QUICK: &str = "--bcrypt-cost=4";

conversations! {
    flags: &[QUICK];
    every_call_by_every_caller => auth::table,
    keys_and_ranges_by_permission => auth::ranges,
}

/// Sends a unary request with an auth token.
async fn with<A: Message + Default>(
    wire: &Wire,
    token: &str,
    path: &'static str,
    request: &impl Message,
) -> Result<A, Status> {
    let answer = wire.bytes(path, request.encode_to_vec().into(), &[("token", token)]).await?;
    Ok(A::decode(answer).expect("failed to decode the response"))
}

async fn login(wire: &Wire, name: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: auth::PASSWORD.into() };
    let answer: pb::AuthenticateResponse = wire.unary(auth::AUTHENTICATE, &request).await?;
    Ok(answer.token)
}

async fn put(wire: &Wire, token: &str, key: &str) -> Result<pb::PutResponse, Status> {
    with(wire, token, ask::PUT, &ask::put(key, "v")).await
}

async fn range(wire: &Wire, token: &str, key: &str, end: &str) -> Result<pb::RangeResponse, Status> {
    with(wire, token, ask::RANGE, &ask::range(key, end)).await
}

async fn auth_status(wire: &Wire, token: &str) -> pb::AuthStatusResponse {
    with(wire, token, "/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}).await.expect("request as root failed")
}

/// Waits until a member accepts a token issued by another member. Go etcd rejects a token until it has applied the raft entry that created it.
async fn known(wire: &Wire, token: String) -> String {
    let end = Instant::now() + PATIENCE;
    loop {
        let status: Result<pb::AuthStatusResponse, Status> =
            with(wire, &token, "/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}).await;
        match status {
            Ok(_) => return token,
            // Before 3.7, Go etcd restricts AuthStatus to root, so this error means that the token was accepted.
            Err(e) if e.code() == Code::PermissionDenied => return token,
            Err(e) => assert!(e.code() == Code::Unauthenticated && Instant::now() < end, "{e}"),
        }
    }
}

/// Logs in at one member and returns the token once all members accept it.
async fn login_to_all(wires: &[Wire; 3], asked: usize, name: &str) -> String {
    let mut token = login(&wires[asked], name).await.expect("login failed");
    for wire in wires {
        token = known(wire, token).await;
    }
    token
}

async fn hash_kv(wire: &Wire, token: &str) -> u32 {
    let hash: pb::HashKvResponse = with(wire, token, ask::HASH_KV, &ask::hash_kv(0)).await.expect("HashKV as root failed");
    hash.hash
}

/// Asserts that the server enforces the stored test users' permissions. Returns the KV hash and the auth revision.
async fn serves_as_before(server: &Server) -> (u32, u64) {
    let wire = Wire::connect(&server.client_url()).await;
    let (root, reader, writer) =
        (login(&wire, "root").await, login(&wire, "reader").await, login(&wire, "writer").await);
    let [root, reader, writer] = [root, reader, writer].map(|token| token.expect("login with the stored password failed"));
    assert_eq!(range(&wire, &reader, "k/", "k0").await.expect("read as the reader user failed").count, 1);
    assert_eq!(range(&wire, &reader, "k/", "\0").await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(put(&wire, &reader, "k/a").await.unwrap_err().code(), Code::PermissionDenied);
    put(&wire, &writer, "k/a").await.expect("put as the writer user failed");
    assert_eq!(put(&wire, &writer, "secret").await.unwrap_err().code(), Code::PermissionDenied);
    let bare = wire.unary::<_, pb::RangeResponse>(ask::RANGE, &ask::get("k/a")).await.unwrap_err();
    assert_eq!(bare.message(), "etcdserver: user name is empty");
    (hash_kv(&wire, &root).await, auth_status(&wire, &root).await.auth_revision)
}

/// Runs oxetcd and Go etcd alternately on one data directory. HashKV must match, and Go etcd's tools must accept the backend file.
#[tokio::test]
async fn a_directory_with_users_changes_hands() {
    let Some(reference) = Reference::find() else { return };
    let (ours, go) = (our_etcd(), reference.program("3.7", "etcd"));
    for [first, second] in [[&ours, &go], [&go, &ours]] {
        let folder = TempDir::new("auth-files");
        let data = folder.join("data");
        let mut launch = Launch::new(first, &data).with_flags(&[QUICK]);
        let server = launch.start();
        let side = Side::open(&server).await;
        auth::users(&side).await;
        let wire = Wire::connect(&server.client_url()).await;
        let _: pb::PutResponse = wire.unary(ask::PUT, &ask::put("k/a", "v")).await.expect("put before enabling auth failed");
        let _: pb::AuthEnableResponse =
            wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
        let before = serves_as_before(&server).await;
        server.stop();
        let server = launch.clone().with_binary(second).start();
        let token = login(&Wire::connect(&server.client_url()).await, "root").await.expect("login with the stored password failed");
        let hash = hash_kv(&Wire::connect(&server.client_url()).await, &token).await;
        assert_eq!(hash, before.0, "HashKV after {} and then {}", first.display(), second.display());
        let after = serves_as_before(&server).await;
        assert_eq!(after.1, before.1, "auth revision changed");
        server.stop();
        let db = data.join("member/snap/db");
        let check = stdout_of(Command::new(reference.tool("bbolt")).arg("check").arg(&db));
        assert!(check.contains("OK"), "bbolt check: {check}");
        stdout_of(Command::new(reference.program("3.7", "etcdutl")).args(["snapshot", "status"]).arg(&db));
        let server = launch.clone().with_binary(first).start();
        serves_as_before(&server).await;
        server.stop();
    }
}

/// Returns the contents of the backend's auth buckets, as printed by Go's `bbolt` tool.
fn records(reference: &Reference, data: &Path) -> String {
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

/// Checks mixed clusters of oxetcd and the given Go etcd version: auth changes reach every member, tokens are valid on every member, and the auth buckets are byte-identical.
async fn agree_on_users_roles_and_tokens(version: &str) {
    let (Some(reference), Some(go)) = (Reference::find(), go_etcd(version)) else { return };
    these_agree(&reference, [our_etcd(), go.clone(), our_etcd()]).await;
    these_agree(&reference, [go.clone(), our_etcd(), go]).await;
}

async fn these_agree(reference: &Reference, binaries: [PathBuf; 3]) {
    let folder = TempDir::for_cluster("auth-mixed");
    let mut seats = Seats::found(&binaries, folder.path(), &[QUICK]);
    seats.leader().await;
    let wires = [seats.steady(0), seats.steady(1), seats.steady(2)];
    auth::users(&Side::open(seats.server(0)).await).await;
    let _: pb::AuthEnableResponse = wires[1].unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    let (mut n, mut tokens) = (0, Vec::new());
    for asked in 0..3 {
        let root = login_to_all(&wires, asked, "root").await;
        // Grant many permissions, some with equal keys. Every member must sort them in the same order as Go etcd.
        for end in 0..20 {
            let key = format!("k{}", end % 5);
            let perm = auth::permission(Type::Read, &key, &format!("m{}{end}", asked));
            let request = auth::granted("other", perm);
            let done: Result<pb::AuthRoleGrantPermissionResponse, Status> =
                with(&wires[(asked + end) % 3], &root, auth::GRANT_PERMISSION, &request).await;
            done.unwrap_or_else(|e| panic!("grant {end} with a token from member {asked} failed: {e}\n{}", seats.logs()));
        }
        tokens.push(login_to_all(&wires, asked, "writer").await);
        for wire in &wires {
            put(wire, &tokens[asked], &format!("k/{n}")).await.unwrap_or_else(|e| panic!("{e}\n{}", seats.logs()));
            assert_eq!(put(wire, &tokens[asked], "secret").await.unwrap_err().code(), Code::PermissionDenied);
            n += 1;
        }
    }
    lease_of_both_kinds_ends(&seats, &wires).await;
    what_only_the_leader_knows(&wires).await;
    let root = login_to_all(&wires, 0, "root").await;
    let mut revisions = std::collections::BTreeSet::new();
    for wire in &wires {
        // AuthStatus goes through raft, so the member has applied all earlier entries when it responds.
        revisions.insert(auth_status(wire, &root).await.auth_revision);
    }
    assert_eq!(revisions.len(), 1, "{revisions:?}");
    let _: pb::AuthDisableResponse =
        with(&wires[2], &root, auth::DISABLE, &pb::AuthDisableRequest {}).await.expect("failed to disable auth");
    seats.agree().await;
    for n in 0..3 {
        seats.stop(n);
    }
    let records: Vec<String> = (1..=3).map(|n| records(reference, &folder.join(&format!("members/m{n}")))).collect();
    assert!(records[0].contains("authUsers/writer") && records[0].contains("authRoles/other"), "{}", records[0]);
    assert_eq!(records[0], records[1], "auth buckets differ between oxetcd and Go etcd");
    assert_eq!(records[2], records[1], "auth buckets differ between oxetcd and Go etcd");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_both_kinds_agree_on_users_roles_and_tokens() {
    agree_on_users_roles_and_tokens("3.7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_go_3_6_agree_with_ours_on_users_roles_and_tokens() {
    agree_on_users_roles_and_tokens("3.6").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_go_3_5_agree_with_ours_on_users_roles_and_tokens() {
    agree_on_users_roles_and_tokens("3.5").await;
}

/// Checks that leases expire with auth enabled. The leader, whether oxetcd or Go etcd, must revoke them as root.
async fn lease_of_both_kinds_ends(seats: &Seats, wires: &[Wire; 3]) {
    let root = login_to_all(wires, 0, "root").await;
    let _: pb::LeaseGrantResponse = with(&wires[0], &root, ask::GRANT, &ask::grant(5, 1)).await.expect("lease grant failed");
    let attached = pb::PutRequest { lease: 5, ..ask::put("ends", "v") };
    let _: pb::PutResponse = with(&wires[0], &root, ask::PUT, &attached).await.expect("put failed");
    let end = Instant::now() + PATIENCE;
    while range(&wires[1], &root, "ends", "").await.expect("request as root failed").count > 0 {
        assert!(Instant::now() < end, "the lease did not expire\n{}", seats.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for wire in wires {
        assert_eq!(range(wire, &root, "ends", "").await.expect("request as root failed").count, 0);
    }
}

/// Checks permissions on the requests that followers forward to the leader: lease TTL, lease keep-alive and member promotion.
async fn what_only_the_leader_knows(wires: &[Wire; 3]) {
    let (root, writer) = (login_to_all(wires, 0, "root").await, login_to_all(wires, 0, "writer").await);
    let _: pb::LeaseGrantResponse = with(&wires[0], &writer, ask::GRANT, &ask::grant(6, 60)).await.expect("lease grant failed");
    for key in ["k/leased", "secret"] {
        let attached = pb::PutRequest { lease: 6, ..ask::put(key, "v") };
        let _: pb::PutResponse = with(&wires[0], &root, ask::PUT, &attached).await.expect("request as root failed");
    }
    for wire in wires {
        // AuthStatus goes through raft, so the member has applied the lease grant when it responds.
        auth_status(wire, &root).await;
        let request = pb::LeaseTimeToLiveRequest { id: 6, keys: true };
        let lease: pb::LeaseTimeToLiveResponse =
            with(wire, &root, ask::TIME_TO_LIVE, &request).await.expect("request as root failed");
        assert_eq!((lease.granted_ttl, lease.keys.len()), (60, 2));
        let told: Result<pb::LeaseTimeToLiveResponse, Status> = with(wire, &writer, ask::TIME_TO_LIVE, &request).await;
        assert_eq!(told.unwrap_err().code(), Code::PermissionDenied, "CVE-2023-32082");
        let request = pb::LeaseKeepAliveRequest { id: 6 }.encode_to_vec();
        for (token, may) in [(&root, true), (&writer, false)] {
            let mut stream = wire.stream(ask::KEEP_ALIVE, request.clone().into(), &[("token", token)]);
            let kept: Result<Option<pb::LeaseKeepAliveResponse>, Status> = stream.next().await;
            assert_eq!(kept.is_ok_and(|kept| kept.is_some_and(|kept| kept.ttl == 60)), may);
        }
        let path = "/etcdserverpb.Cluster/MemberPromote";
        for (token, code) in [(&root, Code::NotFound), (&writer, Code::PermissionDenied)] {
            let promoted: Result<pb::MemberPromoteResponse, Status> =
                with(wire, token, path, &pb::MemberPromoteRequest { id: 7 }).await;
            assert_eq!(promoted.unwrap_err().code(), code);
        }
    }
}

/// A member (oxetcd or Go etcd) that catches up from a database snapshot must load the snapshot's users and roles, and enforce the same permissions as the other members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_gets_the_database_has_its_users_too() {
    let Some(reference) = Reference::find() else { return };
    let (ours, go) = (our_etcd(), reference.program("3.7", "etcd"));
    let flags = [QUICK, "--snapshot-count=20", "--snapshot-catchup-entries=5"];
    // Use a new cluster for each implementation, because a leader delays raft log compaction after sending a database snapshot.
    for away in [0, 1] {
        let folder = TempDir::for_cluster("auth-snapshot");
        let mut seats = Seats::found(&[ours.clone(), go.clone(), ours.clone(), go.clone()], folder.path(), &flags);
        seats.leader().await;
        auth::users(&Side::open(seats.server(0)).await).await;
        seats.stop(away);
        let through = seats.steady(away + 2);
        seats.put_soon(away + 2, "k/before").await;
        let _: pb::AuthEnableResponse = through.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
        let root = login(&through, "root").await.expect("login failed");
        let _: pb::AuthRoleAddResponse =
            with(&through, &root, auth::ROLE_ADD, &auth::role("new")).await.expect("request as root failed");
        // Write more than the 100 raft log entries that a leader always retains.
        for n in 0..300 {
            put(&through, &root, &format!("k/{n}")).await.unwrap_or_else(|e| panic!("{e}\n{}", seats.logs()));
        }
        seats.start(away);
        assert!(seats.server(away).wait_for_log("applied snapshot", PATIENCE), "{}", seats.logs());
        let page = oxetcd_tests::web::send(&seats.server(away).client_address(), "GET", "/metrics", &[], "").body;
        for name in ["etcd_snap_db_save_total_duration_seconds_count", "etcd_snap_db_fsync_duration_seconds_count"] {
            assert!(oxetcd_tests::scrape::value(&page, name) >= Some(1.0), "{name}");
        }
        let back = seats.steady(away);
        let writer = login_soon(&back).await;
        put(&back, &writer, "k/after").await.unwrap_or_else(|e| panic!("{e}\n{}", seats.logs()));
        assert_eq!(put(&back, &writer, "secret").await.unwrap_err().code(), Code::PermissionDenied);
        let mut revisions = std::collections::BTreeSet::new();
        for n in seats.running() {
            let (wire, root) = (seats.steady(n), root_again(&seats).await);
            revisions.insert(auth_status(&wire, &known(&wire, root).await).await.auth_revision);
        }
        assert_eq!(revisions.len(), 1, "{revisions:?}\n{}", seats.logs());
        let root = known(&back, root_again(&seats).await).await;
        let _: pb::AuthDisableResponse =
            with(&back, &root, auth::DISABLE, &pb::AuthDisableRequest {}).await.expect("failed to disable auth");
        seats.agree().await;
    }
}

/// A resumed member applies a password change, which invalidates the user's tokens, and the next login in one batch. The new token must remain valid.
#[tokio::test]
async fn a_member_that_stood_still_knows_the_newest_token() {
    let folder = TempDir::for_cluster("auth-still");
    let seats = Seats::found(&[our_etcd(), our_etcd(), our_etcd()], folder.path(), &[QUICK]);
    let leader = seats.leader().await;
    auth::users(&Side::open(seats.server(leader)).await).await;
    let (through, still) = (seats.steady(leader), (leader + 1) % 3);
    let _: pb::AuthEnableResponse = through.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    let root = login(&through, "root").await.expect("login failed");
    for round in 0..5 {
        seats.server(still).pause();
        let change = pb::AuthUserChangePasswordRequest {
            name: "reader".into(),
            password: auth::PASSWORD.into(),
            ..Default::default()
        };
        let path = "/etcdserverpb.Auth/UserChangePassword";
        let _: pb::AuthUserChangePasswordResponse = with(&through, &root, path, &change).await.expect("request as root failed");
        let token = login(&through, "reader").await.expect("login with the new password failed");
        seats.server(still).signal(rustix::process::Signal::CONT);
        let answer = range(&seats.steady(still), &token, "k/", "k0").await;
        answer.unwrap_or_else(|e| panic!("round {round}: {e}\n{}", seats.logs()));
    }
}

async fn root_again(seats: &Seats) -> String {
    login(&seats.steady(2), "root").await.unwrap_or_else(|e| panic!("{e}\n{}", seats.logs()))
}

/// Logs in as `writer`, retrying until the member has caught up.
async fn login_soon(wire: &Wire) -> String {
    let end = Instant::now() + PATIENCE;
    loop {
        match login(wire, "writer").await {
            Ok(token) => return token,
            Err(e) => assert!(Instant::now() < end, "{e}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A member with a verify-only JWT key still revokes expired leases as root, and rejects logins with a clear error.
#[tokio::test]
async fn leases_end_where_nobody_can_sign_a_token() {
    let folder = TempDir::new("auth-verify");
    let with_key = |option: String| format!("--auth-token=jwt,sign-method=ES256,{option},ttl=5m");
    let signing = with_key(format!("priv-key={}", key("ec256.key")));
    let verifying = with_key(format!("pub-key={}", key("ec256.pub")));
    let mut launch = Launch::new(&our_etcd(), &folder.join("data"));
    launch.flags = vec![QUICK.into(), signing];
    let server = launch.start();
    let side = Side::open(&server).await;
    auth::users(&side).await;
    let _: pb::LeaseGrantResponse = side.wire.unary(ask::GRANT, &ask::grant(5, 4)).await.expect("lease grant failed");
    let attached = pb::PutRequest { lease: 5, ..ask::put("k/ends", "v") };
    let _: pb::PutResponse = side.wire.unary(ask::PUT, &attached).await.expect("put failed");
    let _: pb::AuthEnableResponse = side.wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    let reader = auth::log_in(&side, "reader").await;
    server.stop();
    launch.flags = vec![QUICK.into(), verifying];
    let server = launch.start();
    let wire = Wire::connect(&server.client_url()).await;
    let refused = login(&wire, "reader").await.unwrap_err();
    assert_eq!(refused.message(), "auth: token signing attempted with verify-only key");
    let end = Instant::now() + PATIENCE;
    while range(&wire, &reader, "k/ends", "").await.expect("the token should still be valid").count > 0 {
        assert!(Instant::now() < end, "the lease did not expire\n{}", server.log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// At bcrypt cost 31 a hash takes days. An unauthorized UserAdd must be rejected before hashing, or it would block all logins.
#[tokio::test]
async fn strangers_passwords_are_not_hashed() {
    let folder = TempDir::new("auth-strangers");
    let mut launch = Launch::new(&our_etcd(), &folder.join("data")).with_flags(&[QUICK]);
    let server = launch.start();
    let side = Side::open(&server).await;
    auth::users(&side).await;
    let _: pb::AuthEnableResponse = side.wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    server.stop();
    launch.flags = vec!["--bcrypt-cost=31".into()];
    let server = launch.start();
    let wire = Wire::connect(&server.client_url()).await;
    let writer = login(&wire, "writer").await.expect("login against an existing low-cost hash failed");
    for _ in 0..10 {
        let added: Result<pb::AuthUserAddResponse, _> = wire.unary(auth::USER_ADD, &auth::user("new")).await;
        assert_eq!(added.unwrap_err().message(), "etcdserver: user name is empty");
        let added: Result<pb::AuthUserAddResponse, _> = with(&wire, &writer, auth::USER_ADD, &auth::user("new")).await;
        assert_eq!(added.unwrap_err().code(), Code::PermissionDenied);
    }
    login(&wire, "writer").await.expect("login should not be blocked by password hashing");
}

fn key(name: &str) -> String {
    format!("{}/testdata/jwt/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// oxetcd and Go etcd accept each other's JWTs for every family of signing methods.
#[tokio::test]
async fn signed_tokens_are_good_on_either_side() {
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
        let folder = TempDir::new("auth-jwt");
        let public = if public.is_empty() { String::new() } else { format!(",pub-key={}", key(public)) };
        let option = format!("--auth-token=jwt,sign-method={method},priv-key={}{public},ttl=2m", key(private));
        let start =
            |binary: &Path, name: &str| Launch::new(binary, &folder.join(name)).with_flags(&[QUICK, &option]).start();
        let servers = [start(&our_etcd(), "ours"), start(&reference.program("3.7", "etcd"), "go")];
        let mut tokens = Vec::new();
        for server in &servers {
            let side = Side::open(server).await;
            auth::users(&side).await;
            let _: pb::AuthEnableResponse = side.wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
            tokens.push(auth::log_in(&side, "writer").await);
        }
        for server in &servers {
            let wire = Wire::connect(&server.client_url()).await;
            for token in &tokens {
                put(&wire, token, "k/a").await.unwrap_or_else(|e| panic!("{method}: {token}: {e}"));
                let forged = token.replacen('.', ".e", 1);
                assert_eq!(put(&wire, &forged, "k/a").await.unwrap_err().code(), Code::Unauthenticated, "{method}");
            }
            // Any auth change increments the auth revision, which invalidates existing JWTs.
            let root = login(&wire, "root").await.expect("login failed");
            let _: pb::AuthRoleAddResponse =
                with(&wire, &root, auth::ROLE_ADD, &auth::role("new")).await.expect("request as root failed");
            let old = put(&wire, &tokens[0], "k/a").await.unwrap_err();
            assert_eq!(old.message(), "etcdserver: revision of auth store is old", "{method}");
        }
    }
}

#[tokio::test]
async fn new_keys_of_signed_tokens_count_without_a_restart_and_bad_ones_never() {
    let folder = TempDir::new("auth-new-keys");
    let file = folder.join("hmac.key");
    std::fs::write(&file, "one").expect("failed to write the file");
    let option = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", file.display());
    let server = Launch::new(&our_etcd(), &folder.join("data")).with_flags(&[QUICK, &option]).start();
    let side = Side::open(&server).await;
    auth::users(&side).await;
    let _: pb::AuthEnableResponse = side.wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    let old = auth::log_in(&side, "writer").await;
    // Scraping the metrics makes the server check the key files for changes.
    let is_stale = || {
        let page = oxetcd_tests::web::send(&server.client_address(), "GET", "/metrics", &[], "").body;
        oxetcd_tests::scrape::value(&page, "oxetcd_tls_files_stale{side=\"token\"}") == Some(1.0)
    };
    std::fs::write(&file, "").expect("failed to write the file");
    assert!(is_stale());
    put(&side.wire, &old, "k/a").await.expect("the previous JWT key should remain in use");
    std::fs::write(&file, "two").expect("failed to write the file");
    assert!(!is_stale());
    assert_eq!(put(&side.wire, &old, "k/a").await.unwrap_err().code(), Code::Unauthenticated);
    let new = auth::log_in(&side, "writer").await;
    put(&side.wire, &new, "k/a").await.expect("a token signed with the new key should be accepted");
}

/// Regression test for GHSA-528j-9r78-wffx and CVE-2021-28235, where plaintext passwords leaked into the WAL and into debug output.
#[tokio::test]
async fn passwords_are_neither_in_files_nor_in_messages() {
    const PLANTED: [&str; 4] = ["planted-added-1", "planted-changed-2", "planted-unwanted-3", "planted-wrong-4"];
    // Prefix of a bcrypt hash with cost 4.
    const COST: &[u8] = b"$2a$04$";
    let folder = TempDir::new("auth-secrets");
    let data = folder.join("data");
    let server = Launch::new(&our_etcd(), &data).with_flags(&[QUICK, "--log-level=debug"]).start();
    let side = Side::open(&server).await;
    auth::users(&side).await;
    let add = |name: &str, password: &str, no_password| pb::AuthUserAddRequest {
        name: name.into(),
        password: password.into(),
        options: Some(api::pb::authpb::UserAddOptions { no_password }),
        ..Default::default()
    };
    let _: pb::AuthUserAddResponse =
        side.wire.unary(auth::USER_ADD, &add("a", PLANTED[0], false)).await.expect("failed to add the user");
    let _: pb::AuthUserAddResponse = side.wire.unary(auth::USER_ADD, &add("b", PLANTED[2], true)).await.expect("failed to add the user");
    let password = PLANTED[1].to_owned();
    let change = pb::AuthUserChangePasswordRequest { name: "a".into(), password, ..Default::default() };
    let path = "/etcdserverpb.Auth/UserChangePassword";
    let _: pb::AuthUserChangePasswordResponse = side.wire.unary(path, &change).await.expect("failed to change the password");
    let _: pb::AuthEnableResponse = side.wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    for password in [PLANTED[1], PLANTED[3]] {
        let request = pb::AuthenticateRequest { name: "a".into(), password: password.into() };
        let done: Result<pb::AuthenticateResponse, Status> = side.wire.unary(auth::AUTHENTICATE, &request).await;
        assert_eq!(done.is_ok(), password == PLANTED[1]);
    }
    let log = server.log();
    server.stop();
    let mut files = vec![data];
    let (mut looked_at, mut hashed) = (0, false);
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(std::fs::read_dir(&path).expect("failed to list the directory").map(|entry| entry.expect("failed to read a directory entry").path()));
            continue;
        }
        let bytes = std::fs::read(&path).expect("failed to read the file");
        looked_at += 1;
        hashed |= bytes.windows(COST.len()).any(|w| w == COST);
        for secret in PLANTED {
            assert!(!bytes.windows(secret.len()).any(|w| w == secret.as_bytes()), "{secret} in {}", path.display());
        }
    }
    assert!(looked_at >= 2, "expected at least a WAL file and a backend file");
    assert!(hashed, "found no password hash with the configured --bcrypt-cost");
    PLANTED.iter().for_each(|secret| assert!(!log.contains(secret), "{secret} in the log"));
}

/// Uses a token with a 2 s TTL repeatedly for 3 s. Returns `false` if two responses were more than 1 s apart, because the token may then have expired legitimately.
async fn is_used_for_longer_than_it_lives(side: &Side, token: &str, begun: Instant) -> bool {
    let mut used = begun;
    while begun.elapsed() < Duration::from_secs(3) {
        let answer = range(&side.wire, token, "k/", "k0").await;
        if used.elapsed() > Duration::from_secs(1) {
            return false;
        }
        answer.expect("a token in regular use should not expire");
        used = Instant::now();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    true
}

/// Using a simple token refreshes its TTL. Changing the user's password invalidates the token.
#[tokio::test]
async fn simple_tokens_end_with_time_and_with_passwords() {
    let folder = TempDir::new("auth-ttl");
    let server = Launch::new(&our_etcd(), &folder.join("data")).with_flags(&[QUICK, "--auth-token-ttl=2"]).start();
    let side = Side::open(&server).await;
    auth::users(&side).await;
    let _: pb::AuthEnableResponse = side.wire.unary(auth::ENABLE, &pb::AuthEnableRequest {}).await.expect("failed to enable auth");
    let (used, idle) = loop {
        let (idle, begun) = (auth::log_in(&side, "reader").await, Instant::now());
        let used = auth::log_in(&side, "reader").await;
        if is_used_for_longer_than_it_lives(&side, &used, begun).await {
            break (used, idle);
        }
        println!("the test machine stalled; retrying with a new token");
    };
    let (prefix, index) = used.split_once('.').expect("a simple token should have the form prefix.index");
    assert!(
        prefix.len() == 16 && prefix.bytes().all(|b| b.is_ascii_alphabetic()) && index.parse::<u64>().is_ok(),
        "{used}"
    );
    let e = range(&side.wire, &idle, "k/", "k0").await.unwrap_err();
    assert_eq!((e.code(), e.message()), (Code::Unauthenticated, "etcdserver: invalid auth token"));
    let root = auth::log_in(&side, "root").await;
    let (name, password) = ("reader".to_owned(), auth::PASSWORD.to_owned());
    let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let path = "/etcdserverpb.Auth/UserChangePassword";
    let _: pb::AuthUserChangePasswordResponse = with(&side.wire, &root, path, &change).await.expect("request as root failed");
    assert_eq!(range(&side.wire, &used, "k/", "k0").await.unwrap_err().code(), Code::Unauthenticated);
    auth::log_in(&side, "reader").await;
}

/// User and role changes produce the same log events as in Go etcd, so that audit queries keep working.
#[test]
fn changes_of_users_and_roles_are_in_the_log() {
    const CHANGES: &[(&str, &str)] = &[
        ("user/add", r#"{"name":"root","password":"pw"}"#),
        ("user/add", r#"{"name":"alice","password":"pw"}"#),
        ("role/add", r#"{"name":"one"}"#),
        ("role/add", r#"{"name":"two"}"#),
        ("role/grant", r#"{"name":"one","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#),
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
    let told = |binary: &Path, label: &str| {
        let folder = TempDir::new(label);
        let server = Launch::new(binary, &folder.join("data")).with_flags(&[QUICK]).start();
        for (path, body) in CHANGES {
            let reply = web::post(&server.client_address(), &format!("/v3/auth/{path}"), body);
            assert_eq!(reply.status, 200, "{path} {body}: {reply:?}");
        }
        let strange = [("Authorization", "unknown.7")];
        let refused = web::send(&server.client_address(), "POST", "/v3/kv/put", &strange, r#"{"key":"YQ=="}"#);
        assert_eq!(refused.status, 401, "{refused:?}");
        assert!(server.wait_for_log("invalid auth token", PATIENCE), "{}", server.log());
        let log = server.log();
        let lines = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let names = ["user-name", "role-name", "token-fingerprint"];
        let lines = lines
            .filter(|line| names.iter().any(|name| line[*name].is_string()) || line["msg"] == "enabled authentication");
        let lines = lines.map(|mut line| {
            for own in ["ts", "caller"] {
                line.as_object_mut().expect("expected a JSON object").remove(own);
            }
            line.to_string()
        });
        lines.collect::<Vec<_>>()
    };
    let theirs = told(&reference.program("3.7", "etcd"), "auth-log-go");
    assert_eq!(told(&our_etcd(), "auth-log"), theirs);
}
