//! Tests that a client with the default settings works around one member that cannot serve.

use crate::fake::{Action, Call, FakeServer};
use crate::support::{TIMEOUT, eventually, stop_clock};
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Config, Election, Error};
use prost::Message as _;
use std::time::Duration;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

/// Responds to any unary call with an empty message, and confirms watches.
fn serve_normally((path, _): &Call, _: usize) -> Action {
    if path.ends_with("Watch") {
        let created = pb::WatchResponse { created: true, ..Default::default() };
        return Action::SendAndStall(vec![created.encode_to_vec().into()]);
    }
    Action::message(&pb::PutResponse::default())
}

fn config(bad: &FakeServer, good: &FakeServer) -> Config {
    Config::new([&bad.address, &good.address])
}

#[tokio::test]
async fn read_moves_away_from_a_frozen_member_and_later_calls_avoid_it() {
    let frozen = FakeServer::start(|_, _| Action::Hang).await;
    let good = FakeServer::start(serve_normally).await;
    let client = Client::new(&config(&frozen, &good)).unwrap();

    while frozen.count("Range") == 0 {
        client.get("a").await.unwrap();
    }
    for _ in 0..10 {
        client.put("a", "").await.unwrap();
    }
    assert_eq!((frozen.count("Range"), frozen.count("Put")), (1, 0));
}

#[tokio::test]
async fn write_to_a_frozen_member_is_not_sent_again_and_its_drop_is_evidence() {
    let _stopped = stop_clock();
    let frozen = FakeServer::start(|_, _| Action::Hang).await;
    let good = FakeServer::start(serve_normally).await;
    let client = Client::new(&config(&frozen, &good)).unwrap();

    // Drop the write as soon as it has arrived, as a caller's own timeout would.
    while frozen.count("Put") == 0 {
        tokio::select! {
            written = client.put("a", "").into_future() => assert!(written.is_ok()),
            () = frozen.wait_for_call("Put") => {}
        }
    }
    for _ in 0..10 {
        client.put("a", "").await.unwrap();
    }
    assert_eq!(frozen.count("Put"), 1);
}

#[tokio::test]
async fn write_that_times_out_may_have_applied_unless_it_was_never_sent() {
    let frozen = FakeServer::start(|_, _| Action::Hang).await;
    let good = FakeServer::start(serve_normally).await;
    let request_timeout = Some(Duration::from_secs(4));
    let client = Client::new(&Config { request_timeout, ..config(&frozen, &good) }).unwrap();

    let mut successes = 0;
    let error = loop {
        match client.put("a", "").await {
            Ok(_) => successes += 1,
            Err(error) => break error,
        }
    };
    assert!(error.is_timeout() && error.may_have_applied());
    assert_eq!((frozen.count("Put"), good.count("Put")), (1, successes));

    let nowhere = client.with_endpoint("127.0.0.1:1");
    let error = nowhere.put("a", "").timeout(Duration::from_millis(50)).await.unwrap_err();
    assert!(error.is_timeout() && !error.may_have_applied());
}

#[tokio::test]
async fn promotion_that_a_follower_may_have_repeated_may_have_applied() {
    use api::Error::{LearnerNotReady, MemberNotLearner, NoLeader};

    for (error, is_in_doubt) in
        [(MemberNotLearner, true), (NoLeader, true), (LearnerNotReady, false)]
    {
        let follower = FakeServer::start(move |_, _| Action::Reject(error.clone())).await;
        let error = follower.client().await.member_promote(7).await.unwrap_err();
        assert_eq!(error.may_have_applied(), is_in_doubt, "{error}");
    }
}

#[tokio::test]
async fn slow_read_stays_at_a_member_that_passes_its_probe() {
    let slow_at_reads = |call: &Call, index| match call.0.ends_with("Range") {
        true => Action::Hang,
        false => serve_normally(call, index),
    };
    let one = FakeServer::start(slow_at_reads).await;
    let two = FakeServer::start(slow_at_reads).await;
    let client = Client::new(&config(&one, &two)).unwrap();

    client.get("a").timeout(Duration::from_secs(3)).await.unwrap_err();
    assert_eq!(one.count("Range") + two.count("Range"), 1);
}

#[tokio::test]
async fn write_leaves_a_member_without_a_leader_which_is_used_again_after_it_recovers() {
    let recovering = FakeServer::start(|call, index| match index {
        0..3 => Action::Reject(api::Error::NoLeader),
        _ => serve_normally(call, index),
    })
    .await;
    let good = FakeServer::start(serve_normally).await;
    let client = Client::new(&config(&recovering, &good)).unwrap();

    eventually("a second write at the member", async || {
        client.put("a", "").await.unwrap();
        recovering.count("Put") == 2
    })
    .await;
    assert_eq!(recovering.count("MemberList"), 3);
}

#[tokio::test]
async fn idle_watch_moves_away_from_a_frozen_member() {
    let freezes = |call: &Call, index| match index {
        0 => serve_normally(call, index),
        _ => Action::Hang,
    };
    let frozen = FakeServer::start(freezes).await;
    let good = FakeServer::start(serve_normally).await;
    let client = Client::new(&Config::new([&frozen.address])).unwrap();

    let _watch = client.watch("a").await.unwrap();
    client.set_endpoints(&config(&frozen, &good).endpoints).unwrap();
    timeout(TIMEOUT, good.wait_for_call("Watch")).await.unwrap();
}

#[tokio::test]
async fn watch_waits_for_a_paused_member_if_the_others_have_compacted_its_revision() {
    let pauses = |call: &Call, index| match index {
        0 => serve_normally(call, index),
        _ => Action::Hang,
    };
    let paused = FakeServer::start(pauses).await;
    let compacted = FakeServer::start(|call, index| match call.0.ends_with("Range") {
        true => Action::Reject(api::Error::Compacted),
        false => serve_normally(call, index),
    })
    .await;
    let client = Client::new(&Config::new([&paused.address])).unwrap();

    let _watch = client.watch("a").await.unwrap();
    client.set_endpoints(&config(&paused, &compacted).endpoints).unwrap();
    tokio::select! {
        () = compacted.wait_for_call("Watch") => panic!("the watch has moved"),
        () = async {
            timeout(TIMEOUT, compacted.wait_for_call("Range")).await.unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
        } => {}
    }
}

#[tokio::test]
async fn watch_that_requires_a_leader_fails_only_if_no_member_has_one() {
    let leaderless = |_: &Call, _| Action::Reject(api::Error::NoLeader);
    let bad = FakeServer::start(leaderless).await;
    let good = FakeServer::start(serve_normally).await;
    let client = Client::new(&config(&bad, &good)).unwrap().with_leader_required();
    while bad.count("Watch") == 0 {
        client.watch("a").await.unwrap();
    }

    let also_bad = FakeServer::start(leaderless).await;
    let client = Client::new(&config(&bad, &also_bad)).unwrap().with_leader_required();
    let error = client.watch("a").await.unwrap_err();
    assert_eq!(error, Error::from_server_error(&api::Error::NoLeader));
}

#[tokio::test]
async fn observer_behind_a_load_balancer_connects_again_if_its_member_has_no_leader() {
    let balancer = FakeServer::start(|call, index| match call.0.ends_with("Watch") {
        true => Action::Reject(api::Error::NoLeader),
        false => serve_normally(call, index),
    })
    .await;
    let mut observations = Election::observe(&balancer.client().await, "e");
    observations.next().await.unwrap().unwrap();

    tokio::select! {
        observed = observations.next() => panic!("{observed:?}"),
        () = eventually("a new connection", async || balancer.connections() > 1) => {}
    }
}

/// Rejects all calls until a login has succeeded. The first `stuck_logins` never do.
async fn with_auth(stuck_logins: usize) -> (FakeServer, Client) {
    let logins = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let fake = FakeServer::start(move |call, index| {
        let is_login = call.0.ends_with("Authenticate");
        let earlier = logins.fetch_add(is_login.into(), std::sync::atomic::Ordering::Relaxed);

        match is_login {
            true if earlier < stuck_logins => Action::Hang,
            true => Action::message(&pb::AuthenticateResponse::default()),
            false if earlier > stuck_logins => serve_normally(call, index),
            false => Action::Reject(api::Error::UserEmpty),
        }
    })
    .await;

    let user = Some(("alice".into(), "secret".into()));
    let config = Config { user, request_timeout: Some(TIMEOUT), ..Config::new([&fake.address]) };
    (fake, Client::new(&config).unwrap())
}

#[tokio::test]
async fn stuck_login_is_replaced_once_for_all_callers() {
    let (fake, client) = with_auth(1).await;

    let (read, written) = tokio::join!(client.get("a"), client.put("a", ""));
    assert!(read.is_ok() && written.is_ok());
    assert_eq!(fake.count("Authenticate"), 2);
}

#[tokio::test]
async fn watch_logs_in_once_although_its_future_is_dropped_at_every_poll() {
    let (fake, client) = with_auth(0).await;
    let mut watch = client.watch_with(Default::default());

    let is_created = async || timeout(Duration::ZERO, watch.message()).await.is_ok();
    eventually("the watch's confirmation", is_created).await;
    assert_eq!((fake.count("Authenticate"), fake.count("Watch")), (1, 2));
}
