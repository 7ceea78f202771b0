//! Authorization scripts: every RPC of every service for each kind of caller, and key ranges
//! against range permissions.

use crate::record::{ScriptSession, format_status};
use crate::request::{self, Op as _};
use api::pb::authpb::{Permission, UserAddOptions, permission::Type};
use api::pb::{etcdserverpb as pb, v3electionpb as elect, v3lockpb as lock};
use bytes::Bytes;
use prost::Message;
use tonic::Status;

/// The proto files, used to check that the script covers every RPC.
const PROTO_FILES: [&str; 4] = [
    include_str!("../../../../proto/rpc.proto"),
    include_str!("../../../../proto/v3lock.proto"),
    include_str!("../../../../proto/v3election.proto"),
    include_str!("../../../../proto/health.proto"),
];

/// ID of the fixture lease attached to `k/shared`, a key that the non-root users `reader` and
/// `writer` have permissions for.
const SHARED: i64 = 1001;
/// ID of the fixture lease attached to a key that only root may access.
const SECRET: i64 = 1002;
/// ID of the fixture lease that has no keys attached.
const EMPTY: i64 = 1003;
/// ID of the fixture lease used in Lock requests.
const LOCK: i64 = 1004;
/// ID of the fixture lease used in election Campaign requests.
const CAMPAIGN: i64 = 1005;
/// Base ID of the leases used to test LeaseRevoke permissions. Test identity `n` (no token, reader,
/// root and so on) tries to revoke its own lease, `REVOCABLE + n`.
const REVOCABLE: i64 = 1100;

/// The password of all test users.
pub const PASSWORD: &str = "correct horse battery staple";

/// Which part of a response is recorded in the transcript.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordMode {
    /// Record the complete response.
    Whole,
    /// Record only success or the error, because the response body differs between servers.
    Outcome,
    /// Record the first message of a stream.
    First,
    /// Record the final status of a stream.
    End,
}

/// An RPC to send: the method path, the encoded request, and how to record the response.
type Call = (&'static str, Bytes, RecordMode);

fn call(path: &'static str, request: &impl Message) -> Call {
    (path, request.encode_to_vec().into(), RecordMode::Whole)
}

fn outcome(path: &'static str, request: &impl Message) -> Call {
    (path, request.encode_to_vec().into(), RecordMode::Outcome)
}

fn stream(path: &'static str, request: &impl Message, mode: RecordMode) -> Call {
    (path, request.encode_to_vec().into(), mode)
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Builds a permission for the range `[key, range_end)`.
pub fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    Permission { perm_type: kind as i32, key: bytes(key), range_end: bytes(range_end) }
}

/// Sends a setup request without recording it, and panics if it fails.
async fn setup_call(
    session: &ScriptSession,
    token: &str,
    path: &'static str,
    request: &impl Message,
) -> Bytes {
    let metadata = [("token", token)];
    let metadata = if token.is_empty() { &[][..] } else { &metadata };
    let response = session.wire.bytes(path, request.encode_to_vec().into(), metadata).await;
    response.unwrap_or_else(|e| panic!("setup request {path} failed: {e}"))
}

pub const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
pub const ROLE_ADD: &str = "/etcdserverpb.Auth/RoleAdd";
pub const GRANT_ROLE: &str = "/etcdserverpb.Auth/UserGrantRole";
pub const GRANT_PERMISSION: &str = "/etcdserverpb.Auth/RoleGrantPermission";
pub const ENABLE: &str = "/etcdserverpb.Auth/AuthEnable";
pub const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

pub fn user(name: &str) -> pb::AuthUserAddRequest {
    pb::AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() }
}

pub fn role(name: &str) -> pb::AuthRoleAddRequest {
    pb::AuthRoleAddRequest { name: name.into() }
}

pub fn grant_role_request(user: &str, role: &str) -> pb::AuthUserGrantRoleRequest {
    pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

pub fn grant_permission_request(
    name: &str,
    perm: Permission,
) -> pb::AuthRoleGrantPermissionRequest {
    pb::AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(perm) }
}

/// Authenticates as user `name` and returns the token.
pub async fn log_in(session: &ScriptSession, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
    let response = setup_call(session, "", AUTHENTICATE, &request).await;
    pb::AuthenticateResponse::decode(response)
        .expect("failed to decode the Authenticate response")
        .token
}

/// Creates the users `root`, `nobody`, `reader` and `writer`. The last two may respectively read
/// and write keys under `k/`. Does not enable auth.
pub async fn create_users(session: &ScriptSession) {
    for name in ["root", "nobody", "reader", "writer"] {
        setup_call(session, "", USER_ADD, &user(name)).await;
    }
    for name in ["root", "reader", "writer", "other"] {
        setup_call(session, "", ROLE_ADD, &role(name)).await;
    }
    for name in ["root", "reader", "writer"] {
        setup_call(session, "", GRANT_ROLE, &grant_role_request(name, name)).await;
    }
    setup_call(
        session,
        "",
        GRANT_PERMISSION,
        &grant_permission_request("reader", permission(Type::Read, "k/", "k0")),
    )
    .await;
    setup_call(
        session,
        "",
        GRANT_PERMISSION,
        &grant_permission_request("writer", permission(Type::Write, "k/", "k0")),
    )
    .await;
}

/// Builds a grant for a lease that expires one minute after the lease with the previous ID.
///
/// Leases are listed by remaining TTL, and Go etcd reads the clock for each comparison. On a busy
/// machine, leases that expire together would be listed in an unpredictable order.
fn staggered_grant(id: i64) -> pb::LeaseGrantRequest {
    request::grant(id, 60 * id)
}

async fn set_up_fixture(session: &ScriptSession) {
    for id in [SHARED, SECRET, EMPTY, LOCK, CAMPAIGN] {
        setup_call(session, "", request::GRANT, &staggered_grant(id)).await;
    }
    for n in 0..6 {
        setup_call(session, "", request::GRANT, &staggered_grant(REVOCABLE + n)).await;
        setup_call(
            session,
            "",
            request::PUT,
            &pb::PutRequest { lease: REVOCABLE + n, ..request::put(&format!("k/doomed{n}"), "v") },
        )
        .await;
    }
    setup_call(
        session,
        "",
        request::PUT,
        &pb::PutRequest { lease: SHARED, ..request::put("k/shared", "v") },
    )
    .await;
    setup_call(
        session,
        "",
        request::PUT,
        &pb::PutRequest { lease: SECRET, ..request::put("secret", "v") },
    )
    .await;
    // Give the `k/election` election a leader, because an authorized Observe call would otherwise
    // block until there is one.
    let campaign = elect::CampaignRequest {
        name: bytes("k/election"),
        lease: CAMPAIGN,
        value: bytes("first"),
    };
    setup_call(session, "", "/v3electionpb.Election/Campaign", &campaign).await;
    create_users(session).await;
    setup_call(session, "", ENABLE, &pb::AuthEnableRequest {}).await;
}

/// Returns the RPCs to send as test identity `n` (no token, reader, root and so on). The names and
/// IDs that the RPCs modify include `n`, so that one identity's changes do not affect the next.
fn calls(n: usize) -> Vec<Call> {
    let number = i64::try_from(n).expect("caller index should fit in i64");
    [keys(n), leases(number), members(), maintenance(), management(n), recipes(), health()].concat()
}

fn keys(n: usize) -> Vec<Call> {
    let mut calls = Vec::new();
    for key in ["k/a", "secret"] {
        let serializable = pb::RangeRequest { serializable: true, ..request::get(key) };
        let put = request::put(key, &n.to_string());
        let reads = request::txn(vec![request::present(key)], vec![request::get(key).op()], vec![]);
        let writes = request::txn(vec![], vec![put.clone().op()], vec![]);
        let nested = request::txn(
            vec![],
            vec![request::txn(vec![], vec![], vec![writes.clone().op()]).op()],
            vec![],
        );
        calls.extend([
            call(request::RANGE, &request::get(key)),
            call(request::RANGE, &serializable),
            call(request::RANGE, &request::range(key, request::FROM)),
            stream(request::RANGE_STREAM, &request::get(key), RecordMode::First),
            call(request::PUT, &put),
            call(request::PUT, &pb::PutRequest { prev_kv: true, ..put.clone() }),
            call(request::PUT, &pb::PutRequest { lease: SHARED, ..put.clone() }),
            call(request::PUT, &pb::PutRequest { lease: SECRET, ..put.clone() }),
            call(request::TXN, &reads),
            call(request::TXN, &writes),
            call(request::TXN, &nested),
            call(request::DELETE, &request::delete(&format!("{key}{n}"), "")),
            call(
                request::DELETE,
                &pb::DeleteRangeRequest {
                    prev_kv: true,
                    ..request::delete(&format!("{key}{n}"), "")
                },
            ),
            stream(request::WATCH, &request::create(request::watch(key, "")), RecordMode::First),
            stream(
                request::WATCH,
                &request::create(request::watch(key, request::FROM)),
                RecordMode::First,
            ),
        ]);
    }
    calls.extend([
        call(request::RANGE, &request::get("")),
        call(request::PUT, &request::put("", "")),
        call(request::TXN, &request::txn(vec![], vec![], vec![])),
        call(request::COMPACT, &pb::CompactionRequest { revision: 2 + n as i64, physical: false }),
        stream(
            request::WATCH,
            &request::create(pb::WatchCreateRequest {
                start_revision: -1,
                ..request::watch("k", "")
            }),
            RecordMode::First,
        ),
    ]);
    calls
}

fn leases(n: i64) -> Vec<Call> {
    let mut calls = vec![
        call(request::GRANT, &staggered_grant(2000 + n)),
        call(request::REVOKE, &pb::LeaseRevokeRequest { id: REVOCABLE + n }),
        call(request::REVOKE, &pb::LeaseRevokeRequest { id: 999 }),
        call(request::LEASES, &pb::LeaseLeasesRequest {}),
    ];
    for id in [SHARED, SECRET, EMPTY, 999] {
        let keep_alive = pb::LeaseKeepAliveRequest { id };
        calls.push(stream(request::KEEP_ALIVE, &keep_alive, RecordMode::First));
        for keys in [false, true] {
            // Record only whether LeaseTimeToLive succeeds, because the remaining TTL can differ by
            // a second between the compared servers.
            calls.push(outcome(request::TIME_TO_LIVE, &pb::LeaseTimeToLiveRequest { id, keys }));
        }
    }
    calls
}

fn members() -> Vec<Call> {
    let peer_ur_ls = || vec!["http://127.0.0.1:1".to_owned()];
    vec![
        outcome(
            request::MEMBER_ADD,
            &pb::MemberAddRequest { peer_ur_ls: peer_ur_ls(), is_learner: true },
        ),
        outcome(
            request::MEMBER_ADD,
            &pb::MemberAddRequest { peer_ur_ls: vec!["nonsense".into()], is_learner: true },
        ),
        outcome(request::MEMBER_REMOVE, &pb::MemberRemoveRequest { id: 7 }),
        outcome(
            "/etcdserverpb.Cluster/MemberUpdate",
            &pb::MemberUpdateRequest { id: 7, peer_ur_ls: peer_ur_ls() },
        ),
        outcome("/etcdserverpb.Cluster/MemberPromote", &pb::MemberPromoteRequest { id: 7 }),
        outcome(request::MEMBER_LIST, &pb::MemberListRequest { linearizable: false }),
        outcome(request::MEMBER_LIST, &pb::MemberListRequest { linearizable: true }),
    ]
}

fn maintenance() -> Vec<Call> {
    let alarm = |action: pb::alarm_request::AlarmAction| pb::AlarmRequest {
        action: action as i32,
        member_id: 7,
        alarm: 1,
    };
    use pb::alarm_request::AlarmAction::{Deactivate, Get};
    vec![
        call(request::ALARM, &alarm(Get)),
        call(request::ALARM, &alarm(Deactivate)),
        outcome(request::STATUS, &pb::StatusRequest {}),
        call(request::DEFRAGMENT, &pb::DefragmentRequest {}),
        outcome(request::HASH, &pb::HashRequest {}),
        call(request::HASH_KV, &request::hash_kv(0)),
        stream(request::SNAPSHOT, &pb::SnapshotRequest {}, RecordMode::End),
        call(request::MOVE_LEADER, &pb::MoveLeaderRequest { target_id: 7 }),
        call(request::DOWNGRADE, &pb::DowngradeRequest { action: 0, version: "3.5".into() }),
    ]
}

fn management(n: usize) -> Vec<Call> {
    let (name, role_name) = (format!("u{n}"), format!("r{n}"));
    let change = |password: &str| pb::AuthUserChangePasswordRequest {
        name: name.clone(),
        password: password.into(),
        ..Default::default()
    };
    let (key, range_end) = (bytes("x"), bytes("y"));
    let revoke = pb::AuthRoleRevokePermissionRequest { role: role_name.clone(), key, range_end };
    let passwordless = pb::AuthUserAddRequest {
        name: format!("w{n}"),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    let get_user = |name: &str| {
        call("/etcdserverpb.Auth/UserGet", &pb::AuthUserGetRequest { name: name.into() })
    };
    let get_role = |role: &str| {
        call("/etcdserverpb.Auth/RoleGet", &pb::AuthRoleGetRequest { role: role.into() })
    };
    let login = |name: &str, password: &str| {
        outcome(
            AUTHENTICATE,
            &pb::AuthenticateRequest { name: name.into(), password: password.into() },
        )
    };
    let mut calls = vec![
        call("/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}),
        call(ENABLE, &pb::AuthEnableRequest {}),
        call(USER_ADD, &user(&name)),
        call(USER_ADD, &user(&name)),
        call(USER_ADD, &user("")),
        call(USER_ADD, &pb::AuthUserAddRequest { password: "p".repeat(73), ..user("long") }),
        call(USER_ADD, &passwordless),
        login(&name, PASSWORD),
        login(&name, "wrong"),
        login("unheard of", PASSWORD),
        login(&format!("w{n}"), ""),
        call("/etcdserverpb.Auth/UserChangePassword", &change("another")),
        login(&name, PASSWORD),
        login(&name, "another"),
        call("/etcdserverpb.Auth/UserChangePassword", &change("")),
        login(&name, ""),
        call(ROLE_ADD, &role(&role_name)),
        call(ROLE_ADD, &role("")),
        call(
            GRANT_PERMISSION,
            &grant_permission_request(&role_name, permission(Type::Readwrite, "x", "y")),
        ),
        call(
            GRANT_PERMISSION,
            &grant_permission_request(&role_name, permission(Type::Read, "y", "x")),
        ),
        // Regression case for etcd #15619: try to grant a permission whose key is empty.
        call(
            GRANT_PERMISSION,
            &grant_permission_request(&role_name, permission(Type::Read, "", "")),
        ),
        call(
            GRANT_PERMISSION,
            &grant_permission_request(&role_name, permission(Type::Read, "", "\0")),
        ),
        call(
            GRANT_PERMISSION,
            &pb::AuthRoleGrantPermissionRequest { name: role_name.clone(), perm: None },
        ),
        call(GRANT_ROLE, &grant_role_request(&name, &role_name)),
        call(GRANT_ROLE, &grant_role_request(&name, "unheard of")),
        get_user(&name),
        get_role(&role_name),
    ];
    calls.extend(["root", "nobody", "reader", "unheard of"].map(get_user));
    calls.extend(["root", "reader", "writer", "other", "unheard of"].map(get_role));
    let revoke_role = pb::AuthUserRevokeRoleRequest { name: name.clone(), role: role_name.clone() };
    calls.extend([
        call("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {}),
        call("/etcdserverpb.Auth/RoleList", &pb::AuthRoleListRequest {}),
        call("/etcdserverpb.Auth/RoleRevokePermission", &revoke),
        call("/etcdserverpb.Auth/RoleRevokePermission", &revoke),
        call("/etcdserverpb.Auth/UserRevokeRole", &revoke_role),
        call("/etcdserverpb.Auth/UserRevokeRole", &revoke_role),
        call(GRANT_ROLE, &grant_role_request(&name, &role_name)),
        call("/etcdserverpb.Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: role_name }),
        get_user(&name),
        call("/etcdserverpb.Auth/UserDelete", &pb::AuthUserDeleteRequest { name }),
        call("/etcdserverpb.Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: "root".into() }),
        call("/etcdserverpb.Auth/UserDelete", &pb::AuthUserDeleteRequest { name: "root".into() }),
        call(
            "/etcdserverpb.Auth/UserRevokeRole",
            &pb::AuthUserRevokeRoleRequest { name: "root".into(), role: "root".into() },
        ),
    ]);
    calls
}

fn recipes() -> Vec<Call> {
    let (name, value) = (bytes("k/election"), bytes("v"));
    let leader = elect::LeaderKey {
        name: name.clone(),
        key: bytes("k/election/3ed"),
        rev: 1,
        lease: CAMPAIGN,
    };
    vec![
        outcome("/v3lockpb.Lock/Lock", &lock::LockRequest { name: bytes("k/lock"), lease: LOCK }),
        outcome("/v3lockpb.Lock/Unlock", &lock::UnlockRequest { key: bytes("k/lock/3ec") }),
        outcome(
            "/v3electionpb.Election/Campaign",
            &elect::CampaignRequest { name: name.clone(), lease: CAMPAIGN, value: value.clone() },
        ),
        outcome(
            "/v3electionpb.Election/Proclaim",
            &elect::ProclaimRequest { leader: Some(leader.clone()), value },
        ),
        outcome("/v3electionpb.Election/Leader", &elect::LeaderRequest { name: name.clone() }),
        stream(
            "/v3electionpb.Election/Observe",
            &elect::LeaderRequest { name: name.clone() },
            RecordMode::First,
        ),
        outcome("/v3electionpb.Election/Resign", &elect::ResignRequest { leader: Some(leader) }),
    ]
}

/// Returns the gRPC health service calls, which require no authentication.
fn health() -> Vec<Call> {
    vec![
        outcome(
            "/grpc.health.v1.Health/Check",
            &api::pb::grpc_health_v1::HealthCheckRequest::default(),
        ),
        outcome(
            "/grpc.health.v1.Health/List",
            &api::pb::grpc_health_v1::HealthListRequest::default(),
        ),
        stream(
            "/grpc.health.v1.Health/Watch",
            &api::pb::grpc_health_v1::HealthCheckRequest::default(),
            RecordMode::First,
        ),
    ]
}

/// gRPC path of AuthDisable. `permission_matrix` sends it after each user's other RPCs and tests
/// root last, because root's call succeeds and turns auth off.
pub const DISABLE: &str = "/etcdserverpb.Auth/AuthDisable";

/// Returns the `/package.Service/Method` path of every RPC in the proto files.
fn all_paths() -> Vec<String> {
    let mut paths = Vec::new();
    for file in PROTO_FILES {
        let (mut package, mut service) = ("", "");
        for line in file.lines().map(str::trim) {
            let word = |start: &str| {
                line.strip_prefix(start)
                    .map(|rest| rest.split([' ', ';', '(']).next().unwrap_or(""))
            };
            package = word("package ").unwrap_or(package);
            service = word("service ").unwrap_or(service);
            paths.extend(word("rpc ").map(|method| format!("/{package}.{service}/{method}")));
        }
    }
    paths
}

/// Sends every RPC with no token, with an invalid token, and as the users `nobody`, `reader`,
/// `writer` and `root`, and records the responses.
pub async fn permission_matrix(session: &mut ScriptSession) {
    let covered: Vec<&str> = calls(0).iter().map(|(path, ..)| *path).chain([DISABLE]).collect();
    let missing: Vec<String> =
        all_paths().into_iter().filter(|path| !covered.contains(&path.as_str())).collect();
    assert!(missing.is_empty(), "RPCs missing from the permission matrix: {missing:?}");
    set_up_fixture(session).await;
    for (n, name) in
        ["no token", "bad token", "nobody", "reader", "writer", "root"].into_iter().enumerate()
    {
        for call in calls(n) {
            // Log in before each call, because some calls change passwords, which invalidates
            // tokens.
            let token = token_of(session, name).await;
            call_as(session, name, &token, call).await;
        }
        let token = token_of(session, name).await;
        call_as(session, name, &token, call(DISABLE, &pb::AuthDisableRequest {})).await;
    }
}

async fn token_of(session: &ScriptSession, name: &str) -> Option<String> {
    match name {
        "no token" => None,
        "bad token" => Some("bad.1".to_owned()),
        name => Some(log_in(session, name).await),
    }
}

async fn call_as(
    session: &mut ScriptSession,
    name: &str,
    token: &Option<String>,
    (path, request, mode): Call,
) {
    let metadata: Vec<_> = token.iter().map(|token| ("token", token.as_str())).collect();
    let label = format!("{name}: {path} {:?}", request);
    let response = match mode {
        RecordMode::Whole | RecordMode::Outcome => {
            session.wire.bytes(path, request, &metadata).await.map(Some)
        }
        RecordMode::First | RecordMode::End => {
            let mut stream = session.wire.stream(path, request, &metadata);
            stream.half_close();
            first_or_end(&mut stream, mode).await
        }
    };
    let response = match (response, mode) {
        (Err(status), _) => format_status(&status),
        (Ok(None), _) => "the stream ended".into(),
        (Ok(Some(_)), RecordMode::Outcome) => "ok".into(),
        // RangeStream nests the Range response, including its header, in an outer message.
        (Ok(Some(response)), _) if path == request::RANGE_STREAM => {
            format_response(&range_of(response))
        }
        (Ok(Some(response)), _) => format_response(&response),
    };
    session.record_text(label, response, &[]);
}

async fn first_or_end(
    stream: &mut crate::wire::Stream,
    mode: RecordMode,
) -> Result<Option<Bytes>, Status> {
    loop {
        let message: Option<Raw> = stream.next().await?;
        match (message, mode) {
            (Some(_), RecordMode::End) => {}
            (message, _) => return Ok(message.map(|raw| raw.0)),
        }
    }
}

/// A protobuf message that is kept as undecoded bytes.
#[derive(Debug, Default)]
struct Raw(Bytes);

impl Message for Raw {
    fn encode_raw(&self, out: &mut impl bytes::BufMut) {
        out.put_slice(&self.0);
    }
    fn merge_field(
        &mut self,
        _: u32,
        _: prost::encoding::WireType,
        _: &mut impl bytes::Buf,
        _: prost::encoding::DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        Ok(())
    }
    fn merge(&mut self, mut from: impl bytes::Buf) -> Result<(), prost::DecodeError> {
        self.0 = from.copy_to_bytes(from.remaining());
        Ok(())
    }
    fn encoded_len(&self) -> usize {
        self.0.len()
    }
    fn clear(&mut self) {
        self.0.clear();
    }
}

fn range_of(chunk: Bytes) -> Bytes {
    let chunk =
        pb::RangeStreamResponse::decode(chunk).expect("failed to decode the RangeStream response");
    chunk.range_response.unwrap_or_default().encode_to_vec().into()
}

/// Formats any encoded response for the transcript. Keeps only the revision from the header (always
/// field 1), because the IDs and the term differ between servers.
fn format_response(response: &Bytes) -> String {
    #[derive(Clone, PartialEq, Message)]
    struct HeaderOnly {
        #[prost(message, optional, tag = "1")]
        header: Option<pb::ResponseHeader>,
    }
    let Ok(HeaderOnly { header: Some(header) }) = HeaderOnly::decode(response.clone()) else {
        return format!("{response:?}");
    };
    let length = header.encoded_len();
    let rest = if response.first() == Some(&0x0a) {
        response.slice((2 + length).min(response.len())..)
    } else {
        response.clone()
    };
    format!("at revision {}: {rest:?}", header.revision)
}

/// Checks authorization of single-key, bounded, open-ended and inverted key ranges while a user is
/// granted more and more range permissions (security advisory GHSA-xg4h-6gfc-h4m8).
pub async fn ranges(session: &mut ScriptSession) {
    let shapes = [
        ("c", ""),
        ("c", "c\0"),
        ("c", "e"),
        ("c", "\0"),
        ("a", "b"),
        ("e", "g"),
        ("e", "d"),
        ("b", "a"),
    ];
    create_users(session).await;
    for (key, value) in [("a", "1"), ("c", "2"), ("d", "3"), ("f", "4")] {
        setup_call(session, "", request::PUT, &request::put(key, value)).await;
    }
    setup_call(session, "", ENABLE, &pb::AuthEnableRequest {}).await;
    let steps = [
        permission(Type::Read, "c", ""),
        permission(Type::Readwrite, "c", "d"),
        permission(Type::Write, "d", "f"),
        permission(Type::Read, "d", "f"),
        permission(Type::Read, "c", "\0"),
        permission(Type::Readwrite, "a", "\0"),
    ];
    for step in steps {
        let root = log_in(session, "root").await;
        setup_call(session, &root, GRANT_PERMISSION, &grant_permission_request("reader", step))
            .await;
        let token = Some(log_in(session, "reader").await);
        for (key, end) in shapes {
            let watch = request::create(request::watch(key, end));
            let delete = request::delete(key, end);
            let txn = request::txn(
                vec![],
                vec![],
                vec![request::txn(vec![], vec![delete.op()], vec![]).op()],
            );
            for call in [
                call(request::RANGE, &request::range(key, end)),
                stream(request::RANGE_STREAM, &request::range(key, end), RecordMode::First),
                stream(request::WATCH, &watch, RecordMode::First),
                call(
                    request::TXN,
                    &request::txn(vec![], vec![request::range(key, end).op()], vec![]),
                ),
                call(request::TXN, &txn),
            ] {
                call_as(session, "reader", &token, call).await;
            }
        }
        let everything = request::create(request::watch("", "\0"));
        call_as(session, "reader", &token, stream(request::WATCH, &everything, RecordMode::First))
            .await;
    }
}
