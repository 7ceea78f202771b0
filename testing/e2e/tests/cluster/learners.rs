//! Tests which RPCs a learner serves and rejects. If `OXETCD_REFERENCE` is set, each response is
//! compared with Go etcd's.

use api::pb::{etcdserverpb as pb, grpc_health_v1 as health};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, free_ports};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tonic::Status;

const TIMEOUT: Duration = Duration::from_secs(120);
const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";

/// Formats an RPC result for comparison, omitting values that vary between runs.
fn describe<A>(response: Result<A, Status>, format_ok: impl FnOnce(A) -> String) -> String {
    match response {
        Ok(response) => format_ok(response),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

async fn describe_unary<A: Message + Default>(
    client: &Wire,
    path: &'static str,
    request: &impl Message,
    format_ok: impl FnOnce(A) -> String,
) -> String {
    format!("{path}: {}", describe(client.unary::<_, A>(path, request).await, format_ok))
}

async fn describe_stream<A: Message + Default>(
    client: &Wire,
    path: &'static str,
    request: &impl Message,
) -> String {
    let mut stream = client.stream(path, request.encode_to_vec().into(), &[]);
    stream.half_close();
    format!(
        "{path}: {}",
        describe(stream.next::<A>().await, |first| format!("a message: {}", first.is_some()))
    )
}

/// Starts a single-member cluster and adds a learner. Returns the voter, the learner and the
/// learner's ID.
async fn with_learner(dir: &Path, binary: &Path) -> (Server, Server, u64) {
    let voter = Launch::new(binary, &dir.join("voter")).start();
    let client = Wire::connect(&voter.client_url()).await;
    for n in 0..5 {
        client
            .unary::<_, pb::PutResponse>(request::PUT, &request::put(&format!("k{n}"), "v"))
            .await
            .expect("put failed");
    }
    let mut launch = Launch::new(binary, &dir.join("learner"));
    (launch.client_port, launch.peer_port) = free_ports();
    let request = pb::MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner: true };
    let added: pb::MemberAddResponse =
        client.unary(MEMBER_ADD, &request).await.expect("failed to add the learner");
    let cluster = format!(
        "--initial-cluster=default={},learner={}",
        voter.launch().peer_url(),
        launch.peer_url()
    );
    let launch =
        launch.with_flags(&["--name=learner", "--initial-cluster-state=existing", &cluster]);
    let learner = launch.try_start().unwrap_or_else(|failure| panic!("{failure}"));
    (voter, learner, added.member.expect("the MemberAdd response has no member").id)
}

async fn record_learner_responses(binary: &Path) -> Vec<String> {
    let dir = TempDir::for_cluster("learner");
    let (voter, learner, id) = with_learner(dir.path(), binary).await;
    let (to_voter, client) =
        (Wire::connect(&voter.client_url()).await, Wire::connect(&learner.client_url()).await);
    let serializable = pb::RangeRequest { serializable: true, ..request::all_keys() };
    let deadline = Instant::now() + TIMEOUT;
    while client
        .unary::<_, pb::RangeResponse>(request::RANGE, &serializable)
        .await
        .expect("list request failed")
        .kvs
        .len()
        < 5
    {
        assert!(Instant::now() < deadline, "the learner did not catch up");
    }
    let mut outcomes = vec![
        describe_unary(&client, request::RANGE, &serializable, |r: pb::RangeResponse| {
            format!("{} keys", r.kvs.len())
        })
        .await,
        describe_unary(&client, request::RANGE, &request::all_keys(), |_: pb::RangeResponse| {
            "served".into()
        })
        .await,
        describe_unary(&client, request::STATUS, &pb::StatusRequest {}, |r: pb::StatusResponse| {
            format!("learner {}", r.is_learner)
        })
        .await,
        describe_stream::<pb::SnapshotResponse>(
            &client,
            request::SNAPSHOT,
            &pb::SnapshotRequest {},
        )
        .await,
        describe_stream::<pb::RangeStreamResponse>(&client, request::RANGE_STREAM, &serializable)
            .await,
        describe_stream::<pb::LeaseKeepAliveResponse>(
            &client,
            request::KEEP_ALIVE,
            &pb::LeaseKeepAliveRequest { id: 1 },
        )
        .await,
        describe_stream::<pb::WatchResponse>(&client, request::WATCH, &pb::WatchRequest::default())
            .await,
    ];
    let txn = pb::TxnRequest::default();
    let list = pb::MemberListRequest { linearizable: false };
    for refused in [
        describe_unary(&client, request::PUT, &request::put("k", "v"), |_: pb::PutResponse| {
            "served".into()
        })
        .await,
        describe_unary(&client, request::TXN, &txn, |_: pb::TxnResponse| "served".into()).await,
        describe_unary(
            &client,
            request::GRANT,
            &pb::LeaseGrantRequest { ttl: 9, id: 0 },
            |_: pb::LeaseGrantResponse| "served".into(),
        )
        .await,
        describe_unary(
            &client,
            request::LEASES,
            &pb::LeaseLeasesRequest {},
            |_: pb::LeaseLeasesResponse| "served".into(),
        )
        .await,
        describe_unary(&client, request::MEMBER_LIST, &list, |_: pb::MemberListResponse| {
            "served".into()
        })
        .await,
        describe_unary(
            &client,
            request::HASH_KV,
            &pb::HashKvRequest::default(),
            |_: pb::HashKvResponse| "served".into(),
        )
        .await,
        describe_unary(
            &client,
            request::ALARM,
            &pb::AlarmRequest::default(),
            |_: pb::AlarmResponse| "served".into(),
        )
        .await,
        describe_unary(
            &client,
            PROMOTE,
            &pb::MemberPromoteRequest { id },
            |_: pb::MemberPromoteResponse| "served".into(),
        )
        .await,
        describe_unary(
            &client,
            "/grpc.health.v1.Health/Check",
            &health::HealthCheckRequest::default(),
            |_: health::HealthCheckResponse| "served".into(),
        )
        .await,
    ] {
        outcomes.push(refused);
    }
    let unknown_member = pb::MemberPromoteRequest { id: 1 };
    outcomes.push(
        describe_unary(&to_voter, PROMOTE, &unknown_member, |_: pb::MemberPromoteResponse| {
            "promoted".into()
        })
        .await,
    );
    let promote = pb::MemberPromoteRequest { id };
    let voters = |r: pb::MemberPromoteResponse| {
        format!("{} voters", r.members.iter().filter(|m| !m.is_learner).count())
    };
    outcomes.push(describe_unary(&to_voter, PROMOTE, &promote, voters).await);
    outcomes.push(describe_unary(&to_voter, PROMOTE, &promote, voters).await);
    // The former learner serves all RPCs once it has applied its promotion.
    while client.unary::<_, pb::PutResponse>(request::PUT, &request::put("k", "v")).await.is_err() {
        assert!(Instant::now() < deadline, "the learner does not become a voter");
    }
    outcomes.push(
        describe_unary(&client, request::RANGE, &request::get("k"), |r: pb::RangeResponse| {
            format!("{} keys", r.kvs.len())
        })
        .await,
    );
    let page = oxetcd_e2e::web::send(&voter.client_address(), "GET", "/metrics", &[], "").body;
    outcomes.extend(
        page.lines()
            .filter(|line| line.starts_with("etcd_server_learner_promote_"))
            .map(str::to_owned),
    );
    outcomes
}

#[tokio::test]
async fn learner_responses_match_go() {
    let ours = record_learner_responses(&oxetcd_binary()).await;
    let rejections = ours
        .iter()
        .filter(|outcome| outcome.ends_with("etcdserver: rpc not supported for learner"))
        .count();
    assert_eq!(rejections, 13, "{ours:#?}");
    let Some(go): Option<PathBuf> =
        Reference::find().map(|reference| reference.program("3.7", "etcd"))
    else {
        return;
    };
    assert_eq!(record_learner_responses(&go).await, ours);
    println!("learners: {} identical responses", ours.len());
}

#[tokio::test]
async fn a_rejected_promotion_is_logged() {
    let dir = TempDir::new("rejected-promotion");
    let voter = Launch::new(&oxetcd_binary(), &dir.join("voter")).start();
    let client = Wire::connect(&voter.client_url()).await;
    let add =
        pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    let added: pb::MemberAddResponse =
        client.unary(MEMBER_ADD, &add).await.expect("failed to add the learner");
    let promote = pb::MemberPromoteRequest {
        id: added.member.expect("the MemberAdd response has no member").id,
    };
    client
        .unary::<_, pb::MemberPromoteResponse>(PROMOTE, &promote)
        .await
        .expect_err("promoting an unstarted learner should fail");
    let deadline = Instant::now() + TIMEOUT;
    while !voter.log().contains("rejecting promote learner: learner is not ready") {
        assert!(Instant::now() < deadline, "{}", voter.log());
    }
}
