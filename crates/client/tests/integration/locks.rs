//! Tests the client's locks and elections against a real server.

use bytes::Bytes;
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Config, Election, Error, Mutex, Session};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;

async fn serve(label: &str) -> (TempDir, Server, Client) {
    let dir = TempDir::new(label);
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let config = Config { endpoints: vec![server.client_address()], ..Config::default() };
    let client = Client::connect(config).await.expect("connect to server");
    (dir, server, client)
}

/// Returns the number of sessions queued for `name`, including the holder.
async fn queue_len(client: &Client, name: &str) -> i64 {
    let key = Bytes::from(format!("{name}/"));
    let range_end = oxetcd_client::prefix_end(&key);
    let request = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    client.send(request).await.expect("a count").count
}

async fn wait_for_queue_len(client: &Client, name: &str, count: i64) {
    while queue_len(client, name).await != count {
        tokio::task::yield_now().await;
    }
}

/// Writes the key `mark` if the lock is held, and returns whether it did.
async fn guarded_put(client: &Client, mutex: &Mutex<'_>) -> bool {
    let put = pb::PutRequest { key: "mark".into(), ..Default::default() };
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let request =
        pb::TxnRequest { compare: vec![mutex.is_owner()], success: vec![put], failure: Vec::new() };
    client.send(request).await.expect("a transaction").succeeded
}

#[tokio::test]
async fn try_lock_does_not_wait() {
    let (_dir, _server, client) = serve("try-lock").await;
    let one = Session::new(&client, 600).await.unwrap();
    let two = Session::new(&client, 600).await.unwrap();
    let first = Mutex::new(&one, "l");
    let second = Mutex::new(&two, "l");

    assert!(!guarded_put(&client, &first).await, "the lock is not held yet");

    assert!(first.try_lock().await.unwrap().is_some());
    assert_eq!(second.try_lock().await.unwrap(), None);
    assert_eq!(queue_len(&client, "l").await, 1, "a failed try_lock must leave the queue");
    assert!(guarded_put(&client, &first).await && !guarded_put(&client, &second).await);

    first.unlock().await.unwrap();
    assert!(!guarded_put(&client, &first).await);
    assert!(second.try_lock().await.unwrap().is_some());
    assert!(guarded_put(&client, &second).await);

    two.close().await.unwrap();
    assert!(!guarded_put(&client, &second).await, "closing the session must release the lock");
}

#[tokio::test]
async fn waiter_fails_when_its_session_ends() {
    let (_dir, _server, client) = serve("lock-expires").await;
    let holder = Session::new(&client, 600).await.unwrap();
    let waiter = Session::new(&client, 600).await.unwrap();
    let held = Mutex::new(&holder, "l");
    let wanted = Mutex::new(&waiter, "l");
    let leader = Election::new(&holder, "e");
    let rival = Election::new(&waiter, "e");

    held.lock().await.unwrap();
    leader.campaign("one".into()).await.unwrap();

    let waits = async { tokio::join!(wanted.lock(), rival.campaign("two".into())) };
    let ends = async {
        wait_for_queue_len(&client, "l", 2).await;
        wait_for_queue_len(&client, "e", 2).await;
        waiter.close().await.unwrap();
        held.unlock().await.unwrap();
        leader.resign().await.unwrap();
    };
    let (waited, ()) = tokio::join!(waits, ends);

    assert_eq!(waited, (Err(Error::SessionExpired), Err(Error::NotLeader)));
    assert!(!guarded_put(&client, &wanted).await);
    assert_eq!((queue_len(&client, "l").await, queue_len(&client, "e").await), (0, 0));
}

#[tokio::test]
async fn a_waiter_fails_as_soon_as_its_key_is_deleted() {
    let (_dir, _server, client) = serve("lock-deleted").await;
    let holder = Session::new(&client, 600).await.unwrap();
    let waiter = Session::new(&client, 600).await.unwrap();
    let held = Mutex::new(&holder, "l");
    let wanted = Mutex::new(&waiter, "l");
    let leader = Election::new(&holder, "e");
    let rival = Election::new(&waiter, "e");

    held.lock().await.unwrap();
    leader.campaign("one".into()).await.unwrap();

    let waits = async { tokio::join!(wanted.lock(), rival.campaign("two".into())) };
    let recreate = async {
        for (name, key) in [("l", wanted.key()), ("e", rival.key())] {
            wait_for_queue_len(&client, name, 2).await;
            client
                .send(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() })
                .await
                .unwrap();
            client
                .send(pb::PutRequest { key, lease: waiter.lease(), ..Default::default() })
                .await
                .unwrap();
        }
    };
    let both = tokio::time::timeout(std::time::Duration::from_secs(120), async {
        tokio::join!(waits, recreate)
    });
    let (waited, ()) = both.await.expect("the waiters fail while the lock is still held");

    assert_eq!(waited, (Err(Error::SessionExpired), Err(Error::NotLeader)));
    assert_eq!(
        (queue_len(&client, "l").await, queue_len(&client, "e").await),
        (2, 2),
        "the recreated keys must not be deleted"
    );
}

#[tokio::test]
async fn only_leader_can_proclaim() {
    let (_dir, _server, client) = serve("proclaim").await;
    let one = Session::new(&client, 600).await.unwrap();
    let two = Session::new(&client, 600).await.unwrap();
    let first = Election::new(&one, "e");
    let second = Election::new(&two, "e");

    assert_eq!(Election::leader(&client, "e").await, Err(Error::NoLeader));
    assert_eq!(first.proclaim("early".into()).await, Err(Error::NotLeader));

    first.campaign("one".into()).await.unwrap();
    first.proclaim("uno".into()).await.unwrap();
    let leader = Election::leader(&client, "e").await.unwrap();
    assert_eq!((leader.key, &*leader.value), (first.key(), &b"uno"[..]));

    let campaign = second.campaign("two".into());
    let resign = async {
        wait_for_queue_len(&client, "e", 2).await;
        assert_eq!(second.proclaim("early".into()).await, Err(Error::NotLeader));
        first.resign().await.unwrap();
    };
    let (elected, ()) = tokio::join!(campaign, resign);
    elected.unwrap();

    assert_eq!(first.proclaim("late".into()).await, Err(Error::NotLeader));
    assert_eq!(Election::leader(&client, "e").await.unwrap().value, "two");

    two.close().await.unwrap();
    assert_eq!(second.proclaim("gone".into()).await, Err(Error::NotLeader));
}

/// A waiter's watch resumes from an old revision after a reconnect. The waiter must keep its queue
/// position even if that revision was compacted.
#[tokio::test]
async fn waiter_survives_compaction_and_restart() {
    let (_dir, server, client) = serve("lock-compacted").await;
    let holder = Session::new(&client, 600).await.unwrap();
    let waiter = Session::new(&client, 600).await.unwrap();
    let held = Mutex::new(&holder, "l");
    let wanted = Mutex::new(&waiter, "l");
    held.lock().await.unwrap();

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
    let first = Mutex::new(&one, "l");
    let second = Mutex::new(&two, "l");

    assert!(
        first.try_lock().await.unwrap().is_some() && second.try_lock().await.unwrap().is_some()
    );
    assert!(guarded_put(&red, &first).await && guarded_put(&blue, &second).await);
    assert_eq!(
        (queue_len(&client, "red/l").await, queue_len(&client, "teams/blue/l").await),
        (1, 1)
    );

    let attached = pb::LeaseTimeToLiveRequest { id: two.lease(), keys: true };
    assert_eq!(blue.send(attached).await.unwrap().keys, [second.key()]);

    let everything =
        pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let mut chunks = blue.range_stream(everything).await.unwrap();
    let mut keys = Vec::new();
    while let Some(chunk) = chunks.next().await.unwrap() {
        keys.extend(chunk.range_response.into_iter().flat_map(|chunk| chunk.kvs).map(|kv| kv.key));
    }
    assert_eq!(keys, [second.key(), "mark".into()]);

    let mut watch = blue.watch_with(pb::WatchCreateRequest {
        range_end: "\0".into(),
        start_revision: 1,
        ..Default::default()
    });
    let mut seen = Vec::new();
    while seen.len() < keys.len() {
        let response = watch.next().await.unwrap().expect("watch is open");
        seen.extend(response.events.into_iter().flat_map(|event| event.kv).map(|kv| kv.key));
    }
    assert_eq!(seen, keys);
}
