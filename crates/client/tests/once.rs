//! Tests which requests are retried when a connection fails mid-call.

mod fake;

use client::pb::etcdserverpb as pb;
use client::{Client, Code, Config, Error};
use fake::{Act, Fake};
use oxetcd_tests::places::our_etcd;
use oxetcd_tests::process::Launch;
use oxetcd_tests::temp::TempDir;
use std::time::Duration;

/// A write must not be retried, because the server may have applied it before it disconnected.
#[tokio::test]
async fn a_write_is_sent_once() {
    let fake = Fake::start(|_, _| Act::Vanish).await;
    let client = fake.client().await.with_timeout(Duration::from_secs(20));
    let raise = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Activate as i32, ..Default::default() };
    let outcomes = [
        ("KV/Put", client.put(pb::PutRequest::default()).await.map(drop)),
        ("KV/DeleteRange", client.delete_range(pb::DeleteRangeRequest::default()).await.map(drop)),
        ("KV/Txn", client.txn(pb::TxnRequest::default()).await.map(drop)),
        ("KV/Compact", client.compact(pb::CompactionRequest::default()).await.map(drop)),
        ("Lease/LeaseGrant", client.lease_grant(pb::LeaseGrantRequest::default()).await.map(drop)),
        ("Lease/LeaseRevoke", client.lease_revoke(pb::LeaseRevokeRequest::default()).await.map(drop)),
        ("Cluster/MemberAdd", client.member_add(pb::MemberAddRequest::default()).await.map(drop)),
        ("Maintenance/Alarm", client.alarm(raise).await.map(drop)),
        ("Maintenance/MoveLeader", client.move_leader(pb::MoveLeaderRequest::default()).await.map(drop)),
        ("Auth/UserAdd", client.user_add(pb::AuthUserAddRequest::default()).await.map(drop)),
    ];
    for (method, outcome) in outcomes {
        assert_eq!(outcome.map_err(|e| e.code()), Err(Some(Code::Unavailable)), "{method}");
        assert_eq!(fake.count(method), 1, "{method}");
    }
}

#[tokio::test]
async fn a_read_is_sent_until_it_is_answered() {
    let fake = Fake::start(|_, before| match before {
        0..5 => Act::Vanish,
        _ => Act::message(&pb::RangeResponse { count: 7, ..Default::default() }),
    });
    let fake = fake.await;
    let client = fake.client().await.with_timeout(Duration::from_secs(20));
    assert_eq!(client.range(pb::RangeRequest::default()).await.map(|answer| answer.count), Ok(7));
    assert_eq!(fake.count("Range"), 6);
    // Listing alarms has no side effects, so it counts as a read.
    client.alarm(pb::AlarmRequest::default()).await.expect("list alarms");
}

/// A member that is shutting down finishes its calls but accepts no new ones. A write sent then must be retried on a new connection.
#[tokio::test]
async fn a_write_that_was_not_taken_up_is_sent_again() {
    let fake = Fake::start(|(path, _), _| match path.as_str() {
        "/etcdserverpb.Maintenance/Snapshot" => Act::GoAway,
        _ => Act::message(&pb::PutResponse::default()),
    });
    let fake = fake.await;
    let client = fake.client().await;
    let open = tokio::spawn({
        let client = client.clone();
        async move { client.snapshot().await.map(drop) }
    });
    fake.asked("Snapshot").await;
    for _ in 0..20 {
        client.put(pb::PutRequest::default()).await.expect("a put");
    }
    assert_eq!(fake.count("Put"), 20);
    open.abort();
}

#[tokio::test]
async fn a_write_that_fails_with_no_leader_is_not_retried() {
    let fake = Fake::start(|_, _| Act::Refuse(api::Error::NoLeader)).await;
    let client = fake.client().await.with_timeout(Duration::from_secs(60));
    assert_eq!(client.put(pb::PutRequest::default()).await, Err(Error::of(&api::Error::NoLeader)));
    assert_eq!(fake.count("Put"), 1);
}

#[tokio::test]
async fn a_write_that_reaches_a_learner_goes_to_the_next_endpoint() {
    let learner = Fake::start(|_, _| Act::Refuse(api::Error::NotSupportedForLearner)).await;
    let voter = Fake::start(|_, _| Act::message(&pb::PutResponse::default())).await;
    let endpoints = vec![learner.address.clone(), voter.address.clone()];
    let client = Client::connect(Config { endpoints, ..Config::default() }).await.expect("a client");
    while learner.count("Put") == 0 {
        client.put(pb::PutRequest::default()).await.expect("a put");
    }
    let alone = learner.client().await.put(pb::PutRequest::default()).await;
    assert_eq!(alone, Err(Error::of(&api::Error::NotSupportedForLearner)));
}

#[tokio::test]
async fn a_write_without_a_token_is_resent_after_an_auth_change_or_a_wait_for_a_leader() {
    let fake = Fake::start(|_, before| match before {
        0 => Act::Refuse(api::Error::AuthOldRevision),
        1 => Act::Refuse(api::Error::NOT_PROPOSED),
        _ => Act::message(&pb::PutResponse::default()),
    })
    .await;
    fake.client().await.put(pb::PutRequest::default()).await.expect("a put");
}

#[tokio::test]
async fn new_clients_spread_their_first_call_over_the_endpoints() {
    let start = || Fake::start(|_, _| Act::message(&pb::PutResponse::default()));
    let fakes = [start().await, start().await];
    for _ in 0..40 {
        let endpoints = fakes.iter().map(|fake| fake.address.clone()).collect();
        let client = Client::connect(Config { endpoints, ..Config::default() }).await.expect("a client");
        client.put(pb::PutRequest::default()).await.expect("a put");
    }
    assert!(fakes.iter().all(|fake| fake.count("Put") > 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_write_after_a_restart_is_done() {
    let folder = TempDir::new("client-restart");
    let mut launch = Launch::new(&our_etcd(), &folder.join("data"));
    let server = launch.start();
    let config = Config { endpoints: vec![server.client_address()], ..Config::default() };
    let client = Client::connect(config).await.expect("connect to server");
    let put = || client.put(pb::PutRequest { key: "a".into(), ..Default::default() });
    put().await.expect("a put");
    server.stop();
    let _server = launch.start();
    let again = put().await.expect("another put");
    assert_eq!(again.header.map(|header| header.revision), Some(3));
}

#[tokio::test]
async fn nobody_waits_for_a_host_that_says_nothing() {
    // The kernel accepts connections on this listener, but nothing reads from them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("bind to loopback");
    let dead = silent.local_addr().expect("listener is bound").to_string();
    let fake = Fake::start(|_, _| Act::message(&pb::RangeResponse::default())).await;
    let endpoints = vec![dead, fake.address.clone()];
    let config = Config { endpoints, dial_timeout: Duration::from_secs(60), ..Config::default() };
    // All calls share one deadline. Round-robin picks the dead host for every second call, so waiting for it each time would exceed the deadline.
    let client = Client::connect(config).await.expect("create client").with_timeout(Duration::from_secs(5));
    for _ in 0..80 {
        assert_eq!(
            client.range(pb::RangeRequest::default()).await.map_err(|e: Error| e.to_string()),
            Ok(pb::RangeResponse::default())
        );
    }
}

/// A Go etcd member rejects a new token until it has applied the entry that issued it, so a client that logged in through another member can be rejected repeatedly.
#[tokio::test]
async fn who_is_refused_for_a_new_token_logs_in_again() {
    const REFUSED: usize = 3;
    for (method, for_ever) in [("Range", false), ("Snapshot", false), ("Range", true)] {
        let fake = Fake::start(move |(path, _), before| match path.as_str() {
            "/etcdserverpb.Auth/Authenticate" => {
                Act::message(&pb::AuthenticateResponse { token: format!("t.{before}"), ..Default::default() })
            }
            // Calls alternate between a rejected request and a login.
            _ if for_ever || before <= 2 * (REFUSED - 1) => Act::Refuse(api::Error::InvalidAuthToken),
            _ => Act::Answer(vec!["".into()], Code::Ok),
        });
        let fake = fake.await;
        let user = Some(("alice".to_owned(), "secret".to_owned()));
        let config = Config { endpoints: vec![fake.address.clone()], user, ..Config::default() };
        let client = Client::new(&config).expect("a client").with_timeout(Duration::from_secs(60));
        let outcome = match method {
            "Range" => client.range(pb::RangeRequest::default()).await.map(drop),
            _ => client.snapshot().await.map(drop),
        };
        let logins = fake.count("Authenticate");
        match for_ever {
            true => assert_eq!((outcome.map_err(|e| e.code()), logins), (Err(Some(Code::Unauthenticated)), 6)),
            false => assert_eq!((outcome, logins), (Ok(()), REFUSED), "{method}"),
        }
    }
}
