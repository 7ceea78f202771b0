//! Tests the client's locks and elections against a real server.

use crate::support::{eventually, serve};
use bytes::Bytes;
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Config, Election, Error, Mutex, Op, Session};
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

/// Returns the number of sessions queued for `name`, including the holder.
async fn queue_len(client: &Client, name: &str) -> i64 {
    let key = Bytes::from(format!("{name}/"));
    let range_end = oxetcd_client::prefix_end(&key);
    let request = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    client.send(request).await.expect("a count").count
}

async fn wait_for_queue_len(client: &Client, name: &str, count: i64) {
    eventually("the queue's length", async || queue_len(client, name).await == count).await;
}

/// Writes the key `mark` if `fence` holds, and returns whether it did.
async fn guarded_put(client: &Client, fence: pb::Compare) -> bool {
    client.txn().when(fence).then(Op::put("mark", "")).await.expect("a transaction").succeeded()
}

async fn two_sessions(client: &Client) -> (Session, Session) {
    (Session::new(client, 600).await.unwrap(), Session::new(client, 600).await.unwrap())
}

#[tokio::test]
async fn try_lock_does_not_wait() {
    let (_dir, _server, client) = serve("try-lock").await;
    let (one, two) = two_sessions(&client).await;
    let first = Mutex::new(&one, "l");
    let second = Mutex::new(&two, "l");

    let guard = first.try_lock().await.unwrap().unwrap();
    let fence = guard.is_owner();
    assert!(first.try_lock().await.unwrap().is_none());
    assert!(second.try_lock().await.unwrap().is_none());
    wait_for_queue_len(&client, "l", 1).await;
    assert!(guarded_put(&client, fence.clone()).await);

    // A release in progress does not make the lock look taken to its own session.
    drop(guard);
    let guard = first.try_lock().await.unwrap().unwrap();
    assert!(!guarded_put(&client, fence).await, "a fence applies only to its own hold");

    one.close().await.unwrap();
    guard.lost().await;
    assert!(!guarded_put(&client, guard.is_owner()).await);
    assert!(second.try_lock().await.unwrap().is_some());
    assert_eq!(first.try_lock().await.err(), Some(Error::SessionExpired));
}

#[tokio::test]
async fn dropped_waiter_and_dropped_guard_leave_the_queue() {
    let (_dir, _server, client) = serve("lock-dropped").await;
    let (holder, waiter) = two_sessions(&client).await;
    let guard = Mutex::new(&holder, "l").lock().await.unwrap();

    let wanted = Mutex::new(&waiter, "l");
    tokio::select! {
        _ = wanted.lock() => panic!("the lock is taken"),
        () = wait_for_queue_len(&client, "l", 2) => {}
    }
    wait_for_queue_len(&client, "l", 1).await;

    // A thread without a runtime can drop a guard.
    std::thread::spawn(move || drop(guard)).join().unwrap();
    wait_for_queue_len(&client, "l", 0).await;
}

#[tokio::test]
async fn contenders_with_one_lease_take_turns() {
    let (_dir, _server, client) = serve("lock-shared").await;
    let session = Session::new(&client, 600).await.unwrap();
    let twin = Session::with_lease(&client.with_new_connections(), session.lease()).await.unwrap();

    let old = Election::new(&session, "e").campaign("old").await.unwrap();
    let old_revision = old.revision();
    assert!(Mutex::new(&twin, "e").try_lock().await.unwrap().is_none());

    let election = Election::new(&twin, "e");
    let (new, resigned) = tokio::join!(election.campaign("new"), old.resign());
    resigned.unwrap();

    let new = new.unwrap();
    assert!(new.revision() > old_revision);
    assert!(guarded_put(&client, new.is_leader()).await);
    assert_eq!(Election::leader(&client, "e").await.unwrap().value, "new");
}

#[tokio::test]
async fn session_on_an_existing_lease_takes_over_its_key() {
    let (_dir, _server, client) = serve("lock-resumed").await;
    let lease = client.lease_grant(600).await.unwrap().id;
    let created = client.put(format!("e/{lease:x}"), "old").lease(lease).await.unwrap();

    let session = Session::with_lease(&client, lease).await.unwrap();
    let leader = Election::new(&session, "e").campaign("new").await.unwrap();
    assert_eq!(leader.revision(), created.revision());
    assert_eq!(Election::leader(&client, "e").await.unwrap().value, "new");

    let missing = Session::with_lease(&client, 7).await.unwrap_err();
    assert!(missing.is(&api::Error::LeaseNotFound));
}

#[tokio::test]
async fn guard_keeps_its_session_alive_beyond_the_deadline_of_its_client() {
    let (_dir, _server, client) = serve("session-alive").await;
    let short_lived = client.with_timeout(Duration::from_secs(4));
    let session = Session::new(&short_lived, 4).await.unwrap();
    let lease = session.lease();
    let guard = Mutex::new(&session, "l").lock().await.unwrap();
    drop(session);

    timeout(Duration::from_secs(6), guard.lost()).await.expect_err("the lock is still held");
    assert!(guarded_put(&client, guard.is_owner()).await);
    guard.unlock().await.unwrap();

    let is_expired = async || client.lease_time_to_live(lease).await.unwrap().ttl == -1;
    eventually("the lease to expire without a handle", is_expired).await;
}

#[tokio::test]
async fn key_that_arrives_after_its_contender_has_left_is_removed() {
    let (_dir, server, client) = serve("lock-late").await;
    let request_timeout = Some(Duration::from_secs(3));
    let config = Config { request_timeout, ..Config::new(client.endpoints()) };
    let session = Session::new(&Client::new(&config).unwrap(), 600).await.unwrap();

    server.pause();
    let mutex = Mutex::new(&session, "l");
    assert!(mutex.try_lock().await.unwrap_err().is_timeout());
    // The contender's request started a moment after the caller's timeout did.
    let has_timed_out = async || !config.failures.list().is_empty();
    eventually("the request to time out", has_timed_out).await;
    server.signal(Signal::CONT);

    // Play the request that was sent to the frozen member, and that any member may still apply.
    for _ in 0..2 {
        client.send(api::recipes::enqueue_txn(b"l", session.lease(), None)).await.unwrap();
        wait_for_queue_len(&client, "l", 0).await;
    }

    let guard = mutex.lock().await.unwrap();
    client.send(api::recipes::enqueue_txn(b"l", session.lease(), None)).await.unwrap();
    timeout(Duration::from_secs(1), guard.lost()).await.expect_err("a held key must stay");

    // The last enqueue could be that of a process which has resumed the lease.
    let lease = session.lease();
    drop((session, mutex, guard));
    client.send(api::recipes::enqueue_txn(b"l", lease, None)).await.unwrap();
    let deletion = timeout(Duration::from_secs(1), wait_for_queue_len(&client, "l", 0));
    deletion.await.expect_err("an ended session must not delete the key of its successor");
}

#[tokio::test]
async fn leader_that_is_dropped_with_its_session_resigns_after_a_proclamation() {
    let (_dir, _server, client) = serve("election-dropped").await;
    let session = Session::new(&client, 600).await.unwrap();
    let leader = Election::new(&session, "e").campaign("old").await.unwrap();
    leader.proclaim("new").await.unwrap();

    drop((session, leader));
    wait_for_queue_len(&client, "e", 0).await;
}

#[tokio::test]
async fn waiter_fails_when_its_session_ends() {
    let (_dir, _server, client) = serve("lock-expires").await;
    let (holder, waiter) = two_sessions(&client).await;
    let _held = Mutex::new(&holder, "l").lock().await.unwrap();

    let wanted = Mutex::new(&waiter, "l");
    let (waited, ()) = tokio::join!(wanted.lock(), async {
        wait_for_queue_len(&client, "l", 2).await;
        waiter.close().await.unwrap();
    });
    assert_eq!(waited.err(), Some(Error::SessionExpired));
}

#[tokio::test]
async fn a_waiter_fails_as_soon_as_its_key_is_deleted() {
    let (_dir, _server, client) = serve("lock-deleted").await;
    let (holder, waiter) = two_sessions(&client).await;
    let _held = Mutex::new(&holder, "l").lock().await.unwrap();
    let _leader = Election::new(&holder, "e").campaign("one").await.unwrap();
    let wanted = Mutex::new(&waiter, "l");
    let rival = Election::new(&waiter, "e");

    let recreate = async {
        for name in ["l", "e"] {
            let key = format!("{name}/{:x}", waiter.lease());
            wait_for_queue_len(&client, name, 2).await;
            client.delete(&key).await.unwrap();
            client.put(&key, "").lease(waiter.lease()).await.unwrap();
        }
    };
    let all = async { tokio::join!(wanted.lock(), rival.campaign("two"), recreate) };
    let (locked, elected, ()) = timeout(Duration::from_secs(120), all).await.unwrap();

    assert_eq!(locked.err(), Some(Error::SessionExpired));
    assert_eq!(elected.err(), Some(Error::NotLeader));
    assert_eq!(
        (queue_len(&client, "l").await, queue_len(&client, "e").await),
        (2, 2),
        "the recreated keys must not be deleted"
    );
}

#[tokio::test]
async fn deposed_leader_can_neither_proclaim_nor_depose_its_successor() {
    let (_dir, _server, client) = serve("proclaim").await;
    let session = Session::new(&client, 600).await.unwrap();
    let election = Election::new(&session, "e");
    let mut observations = Election::observe(&client, "e");
    let mut observe = async || {
        let observation = observations.try_next().await.unwrap().unwrap();
        observation.leader.map(|leader| leader.value)
    };
    assert_eq!(observe().await, None);

    let old = election.campaign("one").await.unwrap();
    old.proclaim("uno").await.unwrap();
    assert_eq!(observe().await.unwrap(), "one");
    assert_eq!(observe().await.unwrap(), "uno");

    client.delete(old.key()).await.unwrap();
    old.lost().await;
    assert_eq!(observe().await, None);

    let new = election.campaign("two").await.unwrap();
    assert_eq!(old.proclaim("late").await, Err(Error::NotLeader));
    old.resign().await.unwrap();
    assert!(guarded_put(&client, new.is_leader()).await);
    assert_eq!(observe().await.unwrap(), "two");
}

#[tokio::test]
async fn guard_is_lost_once_it_may_not_read_its_key() {
    let (_dir, _server, anonymous) = serve("lock-forbidden").await;
    let session = Session::new(&anonymous, 600).await.unwrap();
    let guard = Mutex::new(&session, "l").lock().await.unwrap();

    anonymous.user_add("root", "secret").await.unwrap();
    anonymous.user_grant_role("root", "root").await.unwrap();
    anonymous.auth_enable().await.unwrap();
    timeout(Duration::from_secs(120), guard.lost()).await.unwrap();
}

/// A waiter's watch resumes from an old revision after a reconnect. The waiter must keep its queue
/// position even if that revision was compacted.
#[tokio::test]
async fn waiter_survives_compaction_and_restart() {
    let (_dir, server, client) = serve("lock-compacted").await;
    let holder = Session::new(&client, 600).await.unwrap();
    let waiter = Session::new(&client, 600).await.unwrap();
    let held = Mutex::new(&holder, "l").lock().await.unwrap();
    let wanted = Mutex::new(&waiter, "l");

    let disrupt = async {
        wait_for_queue_len(&client, "l", 2).await;
        let put = || client.send(pb::PutRequest { key: "a".into(), ..Default::default() });
        for _ in 0..2 {
            put().await.unwrap();
        }
        let revision = put().await.unwrap().header.unwrap().revision;
        client.send(pb::CompactionRequest { revision, physical: true }).await.unwrap();

        let launch = server.launch().clone();
        server.kill();
        let server = launch.try_start().unwrap_or_else(|error| panic!("{error}"));
        // The first put may fail on the old, broken connection.
        while put().await.is_err() {}
        held.unlock().await.unwrap();
        server
    };

    let (locked, _server) = tokio::join!(wanted.lock(), disrupt);
    assert!(locked.is_ok(), "{locked:?}");
}

#[tokio::test]
async fn namespaces_isolate_locks_ranges_and_watches() {
    let (_dir, _server, client) = serve("namespaces").await;
    let red = client.namespaced("red/");
    let blue = client.namespaced("teams/").namespaced("blue/");
    let one = Session::new(&red, 600).await.unwrap();
    let two = Session::new(&blue, 600).await.unwrap();
    let first = Mutex::new(&one, "l").try_lock().await.unwrap().unwrap();
    let second = Mutex::new(&two, "l").try_lock().await.unwrap().unwrap();

    assert!(guarded_put(&red, first.is_owner()).await);
    assert!(guarded_put(&blue, second.is_owner()).await);
    assert_eq!(
        (queue_len(&client, "red/l").await, queue_len(&client, "teams/blue/l").await),
        (1, 1)
    );

    let attached = pb::LeaseTimeToLiveRequest { id: two.lease(), keys: true };
    assert_eq!(blue.send(attached).await.unwrap().keys, [second.key().clone()]);

    let everything =
        pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let mut chunks = blue.range_stream(everything).await.unwrap();
    let mut keys = Vec::new();
    while let Some(chunk) = chunks.next().await.unwrap() {
        keys.extend(chunk.range_response.into_iter().flat_map(|chunk| chunk.kvs).map(|kv| kv.key));
    }
    assert_eq!(keys, [second.key().clone(), "mark".into()]);

    let mut watch = blue.watch_with(pb::WatchCreateRequest {
        range_end: "\0".into(),
        start_revision: 1,
        ..Default::default()
    });
    let mut seen = Vec::new();
    while seen.len() < keys.len() {
        let response = watch.message().await.unwrap().expect("watch is open");
        seen.extend(response.events.into_iter().flat_map(|event| event.kv).map(|kv| kv.key));
    }
    assert_eq!(seen, keys);
}
