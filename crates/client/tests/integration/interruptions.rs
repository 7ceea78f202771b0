//! Tests leases, watches and logins against a server that stalls, restarts or loses its tokens.

use crate::fake::{Action, FakeServer};
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::pb::mvccpb::{Event, KeyValue};
use oxetcd_client::{Client, Code, Config, Error, Session};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use prost::Message as _;
use std::time::{Duration, Instant};

/// A partitioned lease holder gets no notification, so it must detect expiry locally.
#[tokio::test]
async fn session_expires_when_server_is_unresponsive() {
    let fake = FakeServer::start(|(path, _), _| match path.as_str() {
        "/etcdserverpb.Lease/LeaseGrant" => {
            Action::message(&pb::LeaseGrantResponse { id: 7, ttl: 3, ..Default::default() })
        }
        _ => Action::Hang,
    });
    let fake = fake.await;

    let start = Instant::now();
    let session = Session::new(&fake.client().await, 3).await.expect("a session");
    tokio::time::timeout(Duration::from_secs(20), session.expired())
        .await
        .expect("session expires locally");

    assert!(start.elapsed() >= Duration::from_millis(2900), "{:?}", start.elapsed());
    assert!(fake.count("LeaseKeepAlive") > 1, "keep-alive must retry on a new stream");
}

/// A keep-alive stream may reach a learner. The client must then retry, because other members can
/// renew the lease.
#[tokio::test]
async fn learner_rejection_does_not_expire_session() {
    let fake = FakeServer::start(|(path, _), call_index| match (path.as_str(), call_index % 2) {
        ("/etcdserverpb.Lease/LeaseGrant", _) => {
            Action::message(&pb::LeaseGrantResponse { id: 7, ttl: 3, ..Default::default() })
        }
        (_, 1) => {
            Action::message(&pb::LeaseKeepAliveResponse { id: 7, ttl: 3, ..Default::default() })
        }
        _ => Action::Reject(api::Error::NotSupportedForLearner),
    });
    let fake = fake.await;

    let session = Session::new(&fake.client().await, 3).await.expect("a session");
    tokio::time::timeout(Duration::from_secs(5), session.expired())
        .await
        .expect_err("session stays alive");
    assert!(fake.count("LeaseKeepAlive") > 3, "{}", fake.count("LeaseKeepAlive"));
}

/// The client's deadline also applies to receiving stream messages.
#[tokio::test]
async fn stalled_stream_fails_at_deadline() {
    let fake = FakeServer::start(|_, _| {
        Action::SendAndStall(vec![pb::SnapshotResponse::default().encode_to_vec().into()])
    })
    .await;

    let client = fake.client().await.with_timeout(Duration::from_secs(1));
    let mut stream = client.snapshot().await.expect("open snapshot stream");
    assert_eq!(stream.next().await, Ok(Some(pb::SnapshotResponse::default())));

    let result = tokio::time::timeout(Duration::from_secs(20), stream.next())
        .await
        .expect("stream times out");
    assert_eq!(result, Err(Error::DeadlineExceeded { was_sent: true }));
}

/// If the stream breaks between two fragments of one revision's events, the watch resumes from its
/// previous start revision and delivers each event exactly once.
#[tokio::test]
async fn watch_broken_between_fragments_loses_no_events() {
    let event = |key: &'static str| Event {
        kv: Some(KeyValue { key: key.into(), mod_revision: 5, ..Default::default() }),
        ..Default::default()
    };
    let make_response = move |fragment: bool, key| pb::WatchResponse {
        fragment,
        events: vec![event(key)],
        ..Default::default()
    };

    let created = || pb::WatchResponse { created: true, ..Default::default() }.encode_to_vec();
    let fake = FakeServer::start(move |_, call_index| match call_index {
        0 => Action::Respond(
            vec![created().into(), make_response(true, "a").encode_to_vec().into()],
            Code::Unavailable,
        ),
        _ => Action::Respond(
            vec![
                created().into(),
                make_response(true, "a").encode_to_vec().into(),
                make_response(false, "b").encode_to_vec().into(),
            ],
            Code::Ok,
        ),
    });
    let fake = fake.await;

    let request =
        pb::WatchCreateRequest { start_revision: 3, fragment: true, ..Default::default() };
    let mut watch = fake.client().await.watch_with(request);
    let events = watch.next_events().await.expect("events");
    let keys: Vec<_> = events.into_iter().filter_map(|event| event.kv).map(|kv| kv.key).collect();
    assert_eq!(keys, ["a", "b"]);

    let starts = fake.calls().into_iter().map(|(_, message)| {
        match pb::WatchRequest::decode(message).expect("a request").request_union {
            Some(pb::watch_request::RequestUnion::CreateRequest(request)) => request.start_revision,
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(starts.take(2).collect::<Vec<_>>(), [3, 3]);
}

/// The client needs a new token when auth is enabled, and again after a restart, because members
/// keep tokens in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_with_password_refreshes_token() {
    let dir = TempDir::new("client-logins");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let server = launch.start();
    let config = Config { endpoints: vec![server.client_address()], ..Config::default() };
    let anonymous = Client::connect(config.clone()).await.expect("connect to server");
    let user = Some(("root".to_owned(), "secret".to_owned()));
    let client =
        Client::connect(Config { user, ..config }).await.expect("connect while auth is disabled");

    let add = pb::AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    anonymous.send(add).await.expect("a user");
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    anonymous.send(grant).await.expect("a role");
    anonymous.send(pb::AuthEnableRequest {}).await.expect("enable auth");

    let put =
        |key: &'static str| client.send(pb::PutRequest { key: key.into(), ..Default::default() });
    put("a").await.expect("put succeeds after automatic login");

    let mut watch =
        client.watch_with(pb::WatchCreateRequest { key: "b".into(), ..Default::default() });
    assert!(
        watch
            .message()
            .await
            .expect("watch response")
            .is_some_and(|response| response.created && !response.canceled)
    );

    let session = Session::new(&client, 9).await.expect("a session");
    let mut renewals = client.keep_alive(session.lease()).await.expect("a lease");
    assert!(renewals.next().await.expect("a renewal").is_some());

    server.stop();
    let _server = launch.start();

    let seen = async {
        loop {
            let response = watch.message().await.expect("watch resumes").expect("watch is open");
            assert!(!response.canceled, "{response:?}");
            if let Some(kv) = response.events.into_iter().find_map(|event| event.kv) {
                return kv.key;
            }
        }
    };

    // The restart invalidated the auth token. Poll the watch first, so that it needs a new token
    // before the keep-alive and the put do.
    let (key, ()) = tokio::join!(seen, async {
        renewals.next().await.expect("another renewal").expect("lease is alive");
        put("b").await.expect("a put");
    });
    assert_eq!(key, "b");
}
