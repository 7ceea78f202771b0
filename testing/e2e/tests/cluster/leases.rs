//! Tests leases in a cluster: any member accepts lease requests, the leader tracks expiry, and
//! leases survive leader changes. If `OXETCD_REFERENCE` is set, also tests forwarding between
//! oxetcd and Go etcd members in both directions.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Stream, Wire};
use prost::Message;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tonic::Status;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Grants a lease and attaches `key` to it. Retries with a new lease if it expires before the put.
async fn grant(client: &Wire, ttl: i64, key: &str) -> i64 {
    loop {
        let (request, start) = (pb::LeaseGrantRequest { ttl, id: 0 }, Instant::now());
        let granted: pb::LeaseGrantResponse =
            client.unary(request::GRANT, &request).await.expect("lease grant failed");
        let put = pb::PutRequest { lease: granted.id, ..request::put(key, "v") };
        let result: Result<pb::PutResponse, Status> = client.unary(request::PUT, &put).await;
        let may_have_expired = start.elapsed().as_secs() >= ttl as u64;
        match result {
            Ok(_) => return granted.id,
            Err(e) if e.message() == api::Error::LeaseNotFound.message() && may_have_expired => {}
            Err(e) => panic!("put failed: {e}"),
        }
    }
}

/// Sends LeaseTimeToLive, retrying on the `leader changed` error that Go etcd members can return.
async fn time_to_live(client: &Wire, id: i64) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = client
            .unary(request::TIME_TO_LIVE, &pb::LeaseTimeToLiveRequest { id, keys: true })
            .await;
        if !response.as_ref().is_err_and(|e: &Status| {
            e.message() == "etcdserver: leader changed" && Instant::now() < deadline
        }) {
            return response;
        }
    }
}

/// Asserts that every running member reports the lease with the expected TTL and key.
async fn assert_alive(cluster: &TestCluster, id: i64, granted_ttl: i64, key: &str) {
    for n in cluster.running() {
        let lease = time_to_live(&cluster.retrying(n), id).await.expect("LeaseTimeToLive failed");
        assert_eq!((lease.granted_ttl, lease.keys), (granted_ttl, vec![key.to_owned().into()]));
        // The remaining TTL may exceed the granted TTL by 1 s, because a new leader extends every
        // lease by one election timeout.
        assert!((granted_ttl - 15..=granted_ttl + 1).contains(&lease.ttl), "{}", lease.ttl);
    }
}

async fn wait_until_gone(cluster: &TestCluster, key: &str) {
    let deadline = Instant::now() + TIMEOUT;
    let serializable = pb::RangeRequest { serializable: true, ..request::get(key) };
    for n in cluster.running() {
        let client = cluster.retrying(n);
        while !client
            .unary::<_, pb::RangeResponse>(request::RANGE, &serializable)
            .await
            .expect("range request failed")
            .kvs
            .is_empty()
        {
            assert!(Instant::now() < deadline, "{key} was not deleted:\n{}", cluster.logs());
        }
    }
}

async fn keep_alive(stream: &mut Stream, id: i64) -> i64 {
    stream.send(&pb::LeaseKeepAliveRequest { id });
    let response: pb::LeaseKeepAliveResponse =
        stream.next().await.expect("lease keep-alive failed").expect("expected a response");
    response.ttl
}

/// Renews a 2 s lease for 3 s. Returns `false` if two renewals were more than 1 s apart, because
/// the lease may then have expired legitimately.
async fn renew_beyond_ttl(granted: Instant, first_ttl: i64, stream: &mut Stream, id: i64) -> bool {
    let deadline = Instant::now() + Duration::from_secs(3);
    let (mut renewed_at, mut ttl) = (granted, first_ttl);
    while Instant::now() < deadline {
        if renewed_at.elapsed() > Duration::from_secs(1) {
            return false;
        }
        assert_eq!(ttl, 2, "unexpected TTL {:?} after the last renewal", renewed_at.elapsed());
        renewed_at = Instant::now();
        ttl = keep_alive(stream, id).await;
    }
    true
}

/// Checks lease renewal, expiry and failover with member 0 as leader and requests sent to member 1.
/// In a mixed cluster, these two run different implementations.
async fn check_leases(binaries: [PathBuf; 3]) {
    let dir = TempDir::for_cluster("leases");
    let mut cluster = TestCluster::bootstrap(&binaries, dir.path(), &[]);
    cluster.ensure_leader(0).await;
    let follower = cluster.retrying(1);
    let long = grant(&follower, 60, "long").await;
    assert_alive(&cluster, long, 60, "long").await;

    // Keep a lease alive for one second longer than its TTL.
    let (mut stream, short) = loop {
        let start = Instant::now();
        let short = grant(&follower, 2, "short").await;
        let request = pb::LeaseKeepAliveRequest { id: short };
        let mut stream = follower.stream(request::KEEP_ALIVE, request.encode_to_vec().into(), &[]);
        let first_response: pb::LeaseKeepAliveResponse =
            stream.next().await.expect("lease keep-alive failed").expect("expected a response");
        if renew_beyond_ttl(start, first_response.ttl, &mut stream, short).await {
            break (stream, short);
        }
        println!("the test machine stalled; retrying with a new lease");
        wait_until_gone(&cluster, "short").await;
    };
    assert_eq!(keep_alive(&mut stream, 0x7777).await, 0, "an unknown lease should have TTL 0");
    wait_until_gone(&cluster, "short").await;
    assert_eq!(time_to_live(&follower, short).await.expect("expected a response").ttl, -1);

    cluster.ensure_leader(0).await;
    cluster.kill(0);
    let second = cluster.leader().await;
    assert_alive(&cluster, long, 60, "long").await;
    cluster.start(0);
    assert_alive(&cluster, long, 60, "long").await;
    let expiring = grant(&cluster.retrying(0), 2, "expiring").await;
    wait_until_gone(&cluster, "expiring").await;
    assert_eq!(
        time_to_live(&cluster.retrying(second), expiring).await.expect("expected a response").ttl,
        -1
    );
    let revoke = pb::LeaseRevokeRequest { id: long };
    cluster
        .retrying(0)
        .unary::<_, pb::LeaseRevokeResponse>(request::REVOKE, &revoke)
        .await
        .expect("lease revoke failed");
    wait_until_gone(&cluster, "long").await;
    cluster.assert_consistent().await;
}

#[tokio::test]
async fn leases_survive_leader_changes() {
    check_leases([oxetcd_binary(), oxetcd_binary(), oxetcd_binary()]).await;
}

/// Sends 6000 keepalives at once, like a client that renews all of its leases together. They arrive
/// faster than the follower can forward them to the leader, so it must queue them instead of
/// rejecting them.
#[tokio::test]
async fn a_follower_queues_a_burst_of_keepalives() {
    oxetcd_e2e::long_test!();
    const PER_STREAM: usize = 1000;
    let dir = TempDir::for_cluster("keepalive-burst");
    // Use a long election timeout so that queued keepalives do not time out, because the server
    // derives its request timeout from it.
    let cluster = TestCluster::bootstrap(
        &[oxetcd_binary(), oxetcd_binary()],
        dir.path(),
        &["--election-timeout=10000"],
    );
    let follower = cluster.leader().await ^ 1;
    let client = cluster.retrying(follower);
    let request = pb::LeaseKeepAliveRequest { id: grant(&client, 600, "k").await };
    let mut streams =
        [(); 6].map(|()| client.stream(request::KEEP_ALIVE, request.encode_to_vec().into(), &[]));
    for stream in &mut streams {
        (1..PER_STREAM).for_each(|_| stream.send(&request));
    }
    for stream in &mut streams {
        for _ in 0..PER_STREAM {
            let response: pb::LeaseKeepAliveResponse = stream
                .next()
                .await
                .expect("the request was rejected")
                .expect("expected a response");
            assert_eq!(response.ttl, 600);
        }
    }
}

/// With a round trip of 400 ms, 128 requests at a time would need 10 s for these keepalives, which
/// is beyond the request timeout.
async fn check_keepalives_at_a_distant_follower(leader: PathBuf) {
    const PER_STREAM: usize = 500;
    let dir = TempDir::for_cluster("distant-keepalives");
    let (cluster, proxies) =
        TestCluster::bootstrap_behind_proxies(&[leader, oxetcd_binary()], dir.path(), &[], |_| {
            Duration::ZERO
        });
    cluster.ensure_leader(0).await;
    let client = cluster.retrying(1);
    let request = pb::LeaseKeepAliveRequest { id: grant(&client, 600, "k").await };
    proxies[0].set_delay(|_| Duration::from_millis(200));

    let mut streams =
        [(); 6].map(|()| client.stream(request::KEEP_ALIVE, request.encode_to_vec().into(), &[]));
    for stream in &mut streams {
        (1..PER_STREAM).for_each(|_| stream.send(&request));
    }
    for stream in &mut streams {
        for _ in 0..PER_STREAM {
            let response: Option<pb::LeaseKeepAliveResponse> = stream.next().await.unwrap();
            assert_eq!(response.unwrap().ttl, 600);
        }
    }
}

#[tokio::test]
async fn distant_follower_forwards_thousands_of_keepalives_in_time() {
    oxetcd_e2e::long_test!();
    for leader in [oxetcd_binary()].into_iter().chain(go_etcd("3.7")) {
        check_keepalives_at_a_distant_follower(leader).await;
    }
}

async fn check_leases_with_go(version: &str) {
    let Some(go) = go_etcd(version) else { return };
    check_leases([oxetcd_binary(), go.clone(), oxetcd_binary()]).await;
    check_leases([go.clone(), oxetcd_binary(), go]).await;
}

#[tokio::test]
async fn leases_work_with_go_3_7_members() {
    oxetcd_e2e::long_test!();
    check_leases_with_go("3.7").await;
}

#[tokio::test]
async fn leases_work_with_go_3_6_members() {
    oxetcd_e2e::long_test!();
    check_leases_with_go("3.6").await;
}

#[tokio::test]
async fn leases_work_with_go_3_5_members() {
    oxetcd_e2e::long_test!();
    check_leases_with_go("3.5").await;
}

#[tokio::test]
async fn lock_is_released_through_a_follower_that_has_not_applied_it_yet() {
    use api::pb::v3lockpb as lock;

    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("lagging-unlock");
    let flags = ["--heartbeat-interval=2000", "--election-timeout=10000"];
    let binaries = vec![oxetcd_binary(); 3];
    let (cluster, proxies) =
        TestCluster::bootstrap_behind_proxies(&binaries, dir.path(), &flags, |_| Duration::ZERO);
    cluster.ensure_leader(0).await;
    let leader = Wire::connect(&cluster.url(0)).await;
    let follower = Wire::connect(&cluster.url(1)).await;
    let lease = grant(&leader, 600, "k").await;
    proxies[0].set_delay(|_| Duration::from_millis(600));

    let request = lock::LockRequest { name: "job".into(), lease };
    let locked: lock::LockResponse = leader.unary("/v3lockpb.Lock/Lock", &request).await.unwrap();
    let unlock = lock::UnlockRequest { key: locked.key };
    let _: lock::UnlockResponse = follower.unary("/v3lockpb.Lock/Unlock", &unlock).await.unwrap();

    let keys: pb::RangeResponse = leader.unary(request::RANGE, &request::all_keys()).await.unwrap();
    assert!(keys.kvs.iter().all(|kv| !kv.key.starts_with(b"job/")), "{keys:?}");
}
