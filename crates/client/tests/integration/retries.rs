//! Tests which requests are retried when a connection fails mid-call.

use crate::fake::{Action, FakeServer};
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Code, Config, Error};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use std::time::Duration;

/// A write must not be retried, because the server may have applied it before it disconnected.
#[tokio::test]
async fn write_is_not_retried_after_disconnect() {
    let fake = FakeServer::start(|_, _| Action::Disconnect).await;
    let client = fake.client().await.with_timeout(Duration::from_secs(20));

    let raise = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate as i32,
        ..Default::default()
    };
    let outcomes = [
        ("KV/Put", client.send(pb::PutRequest::default()).await.map(drop)),
        ("KV/DeleteRange", client.send(pb::DeleteRangeRequest::default()).await.map(drop)),
        ("KV/Txn", client.send(pb::TxnRequest::default()).await.map(drop)),
        ("KV/Compact", client.send(pb::CompactionRequest::default()).await.map(drop)),
        ("Lease/LeaseGrant", client.send(pb::LeaseGrantRequest::default()).await.map(drop)),
        ("Lease/LeaseRevoke", client.send(pb::LeaseRevokeRequest::default()).await.map(drop)),
        ("Cluster/MemberAdd", client.send(pb::MemberAddRequest::default()).await.map(drop)),
        ("Maintenance/Alarm", client.send(raise).await.map(drop)),
        ("Maintenance/MoveLeader", client.send(pb::MoveLeaderRequest::default()).await.map(drop)),
        ("Auth/UserAdd", client.send(pb::AuthUserAddRequest::default()).await.map(drop)),
    ];

    for (method, outcome) in outcomes {
        assert_eq!(outcome.map_err(|e| e.code()), Err(Some(Code::Unavailable)), "{method}");
        assert_eq!(fake.count(method), 1, "{method}");
    }
}

#[tokio::test]
async fn read_is_retried_after_disconnect() {
    let fake = FakeServer::start(|_, call_index| match call_index {
        0..5 => Action::Disconnect,
        _ => Action::message(&pb::RangeResponse { count: 7, ..Default::default() }),
    });
    let fake = fake.await;
    let client = fake.client().await.with_timeout(Duration::from_secs(20));

    assert_eq!(
        client.send(pb::RangeRequest::default()).await.map(|response| response.count),
        Ok(7)
    );
    assert_eq!(fake.count("Range"), 6);

    // Listing alarms has no side effects, so it counts as a read.
    client.send(pb::AlarmRequest::default()).await.expect("list alarms");
}

/// A member that is shutting down finishes its calls but accepts no new ones. A write sent then
/// must be retried on a new connection.
#[tokio::test]
async fn unprocessed_write_is_retried_after_goaway() {
    let fake = FakeServer::start(|(path, _), _| match path.as_str() {
        "/etcdserverpb.Maintenance/Snapshot" => Action::GoAway,
        _ => Action::message(&pb::PutResponse::default()),
    });
    let fake = fake.await;
    let client = fake.client().await;

    let open = tokio::spawn({
        let client = client.clone();
        async move { client.snapshot().await.map(drop) }
    });
    fake.wait_for_call("Snapshot").await;

    for _ in 0..20 {
        client.send(pb::PutRequest::default()).await.expect("a put");
    }
    assert_eq!(fake.count("Put"), 20);
    open.abort();
}

#[tokio::test]
async fn a_write_that_fails_with_no_leader_is_not_retried() {
    let fake = FakeServer::start(|_, _| Action::Reject(api::Error::NoLeader)).await;
    let client = fake.client().await.with_timeout(Duration::from_secs(60));

    assert_eq!(
        client.send(pb::PutRequest::default()).await,
        Err(Error::from_server_error(&api::Error::NoLeader))
    );
    assert_eq!(fake.count("Put"), 1);
}

#[tokio::test]
async fn a_write_that_reaches_a_learner_goes_to_the_next_endpoint() {
    let learner =
        FakeServer::start(|_, _| Action::Reject(api::Error::NotSupportedForLearner)).await;
    let voter = FakeServer::start(|_, _| Action::message(&pb::PutResponse::default())).await;
    let endpoints = vec![learner.address.clone(), voter.address.clone()];
    let client =
        Client::connect(Config { endpoints, ..Config::default() }).await.expect("a client");

    while learner.count("Put") == 0 {
        client.send(pb::PutRequest::default()).await.expect("a put");
    }

    let alone = learner.client().await.send(pb::PutRequest::default()).await;
    assert_eq!(alone, Err(Error::from_server_error(&api::Error::NotSupportedForLearner)));
}

#[tokio::test]
async fn a_write_without_a_token_is_resent_after_an_auth_change_or_a_wait_for_a_leader() {
    let fake = FakeServer::start(|_, call_index| match call_index {
        0 => Action::Reject(api::Error::AuthOldRevision),
        1 => Action::Reject(api::Error::NOT_PROPOSED),
        _ => Action::message(&pb::PutResponse::default()),
    })
    .await;

    fake.client().await.send(pb::PutRequest::default()).await.expect("a put");
}

#[tokio::test]
async fn rejected_stream_is_retried_with_backoff() {
    let fake = FakeServer::start(|_, _| Action::Reject(api::Error::AuthOldRevision)).await;
    let client = fake.client().await.with_timeout(Duration::from_millis(500));

    // At most 20 delays of 25 ms fit before the deadline, on a machine of any speed.
    assert!(client.snapshot().await.is_err());
    assert!(fake.count("Snapshot") <= 21);
}

#[tokio::test]
async fn new_clients_spread_their_first_call_over_the_endpoints() {
    let start = || FakeServer::start(|_, _| Action::message(&pb::PutResponse::default()));
    let fakes = [start().await, start().await];

    for _ in 0..40 {
        let endpoints = fakes.iter().map(|fake| fake.address.clone()).collect();
        let client =
            Client::connect(Config { endpoints, ..Config::default() }).await.expect("a client");
        client.send(pb::PutRequest::default()).await.expect("a put");
    }

    assert!(fakes.iter().all(|fake| fake.count("Put") > 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_write_after_server_restart_succeeds() {
    let dir = TempDir::new("client-restart");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let server = launch.start();
    let config = Config { endpoints: vec![server.client_address()], ..Config::default() };
    let client = Client::connect(config).await.expect("connect to server");

    let put = || client.send(pb::PutRequest { key: "a".into(), ..Default::default() });
    put().await.expect("a put");

    server.stop();
    let _server = launch.start();
    let again = put().await.expect("another put");
    assert_eq!(again.header.map(|header| header.revision), Some(3));
}

#[tokio::test]
async fn unresponsive_endpoint_does_not_delay_calls() {
    // The kernel accepts connections on this listener, but nothing reads from them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("bind to loopback");
    let dead = silent.local_addr().expect("listener is bound").to_string();
    let fake = FakeServer::start(|_, _| Action::message(&pb::RangeResponse::default())).await;
    let endpoints = vec![dead, fake.address.clone()];
    let config = Config { endpoints, dial_timeout: Duration::from_secs(60), ..Config::default() };

    // All calls share one deadline. Round-robin picks the dead host for every second call, so
    // waiting for it each time would exceed the deadline.
    let client =
        Client::connect(config).await.expect("create client").with_timeout(Duration::from_secs(5));

    for _ in 0..80 {
        assert_eq!(
            client.send(pb::RangeRequest::default()).await.map_err(|e: Error| e.to_string()),
            Ok(pb::RangeResponse::default())
        );
    }
}

/// A Go etcd member rejects a new token until it has applied the entry that issued it, so a client
/// that logged in through another member can be rejected repeatedly.
#[tokio::test]
async fn repeated_token_rejection_retries_login() {
    const REJECTIONS: usize = 3;
    for (method, always_reject) in [("Range", false), ("Snapshot", false), ("Range", true)] {
        let fake = FakeServer::start(move |(path, _), call_index| match path.as_str() {
            "/etcdserverpb.Auth/Authenticate" => Action::message(&pb::AuthenticateResponse {
                token: format!("t.{call_index}"),
                ..Default::default()
            }),
            // Rejected requests alternate with logins, so the first `REJECTIONS` requests have the
            // call indexes 0, 2, 4 and so on.
            _ if always_reject || call_index <= 2 * (REJECTIONS - 1) => {
                Action::Reject(api::Error::InvalidAuthToken)
            }
            _ => Action::Respond(vec!["".into()], Code::Ok),
        });
        let fake = fake.await;

        let user = Some(("alice".to_owned(), "secret".to_owned()));
        let config = Config { endpoints: vec![fake.address.clone()], user, ..Config::default() };
        let client = Client::new(&config).expect("a client").with_timeout(Duration::from_secs(60));

        let outcome = match method {
            "Range" => client.send(pb::RangeRequest::default()).await.map(drop),
            _ => client.snapshot().await.map(drop),
        };

        let logins = fake.count("Authenticate");
        match always_reject {
            true => assert_eq!(
                (outcome.map_err(|e| e.code()), logins),
                (Err(Some(Code::Unauthenticated)), 6)
            ),
            false => assert_eq!((outcome, logins), (Ok(()), REJECTIONS), "{method}"),
        }
    }
}

#[tokio::test]
async fn leasing_join_ends_at_the_deadline() {
    let fake = FakeServer::start(|_, _| Action::Hang).await;
    let client = fake.client().await.with_timeout(Duration::from_millis(50));

    let joined = oxetcd_client::Leasing::join(&client, "owners/", 60, Default::default()).await;
    assert!(joined.unwrap_err().is_timeout());
}
