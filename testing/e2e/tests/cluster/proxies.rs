//! Tests a cluster whose members reach each other through proxies, which respond in their place for
//! a while.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::forwarder::Forwarder;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use prost::Message as _;
use std::time::Duration;

const STATUSES: [u16; 8] = [403, 404, 410, 412, 200, 204, 408, 502];
const LEASE: i64 = 7;
const TTL: i64 = 3600;

fn bootstrap(dir: &TempDir) -> (TestCluster, Vec<Forwarder>) {
    let binaries = [(); 3].map(|()| oxetcd_binary());
    TestCluster::bootstrap_behind_proxies(&binaries, dir.path(), &[], |_| Duration::ZERO)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_outlast_the_responses_of_proxies() {
    let dir = TempDir::for_cluster("proxy-responses");
    let (mut cluster, proxies) = bootstrap(&dir);

    for status in STATUSES {
        for proxy in &proxies {
            proxy.respond_with(status);
            proxy.reset();
        }

        // Without streams, the members post their heartbeats and votes.
        for start in ["GET /raft/stream/", "POST /raft "] {
            let is_reached = async || proxies.iter().all(|proxy| proxy.has_responded_to(start));
            cluster.wait_until(&format!("{start} gets {status}"), is_reached).await;
        }

        proxies.iter().for_each(Forwarder::open);
        for n in 0..3 {
            cluster.put_with_retry(n, "key").await;
        }
    }

    cluster.assert_consistent().await;
    assert!(!cluster.logs().contains("permanently removed"), "{}", cluster.logs());
    for n in 0..3 {
        assert!(!cluster.take_server(n).has_exited());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn response_of_a_proxy_is_no_missing_lease() {
    let dir = TempDir::for_cluster("proxy-leases");
    let (cluster, proxies) = bootstrap(&dir);
    let follower = cluster.retrying(1);
    let grant = request::grant(LEASE, TTL);
    let _: pb::LeaseGrantResponse = follower.unary(request::GRANT, &grant).await.unwrap();

    for status in STATUSES {
        // The raft streams stay open, so the follower keeps its leader.
        cluster.ensure_leader(0).await;
        proxies[0].respond_with(status);

        let renew = async {
            let renewal = pb::LeaseKeepAliveRequest { id: LEASE }.encode_to_vec();
            let mut stream = follower.stream(request::KEEP_ALIVE, renewal.into(), &[]);
            let response: pb::LeaseKeepAliveResponse = stream.next().await.unwrap().unwrap();
            response.ttl
        };
        let look_up = async {
            let lookup = pb::LeaseTimeToLiveRequest { id: LEASE, keys: false };
            let response: pb::LeaseTimeToLiveResponse =
                follower.unary(request::TIME_TO_LIVE, &lookup).await.unwrap();
            response.granted_ttl
        };
        let recover = async {
            for start in ["POST /leases ", "POST /leases/internal "] {
                let is_reached = async || proxies[0].has_responded_to(start);
                cluster.wait_until(&format!("{start} gets {status}"), is_reached).await;
            }
            proxies[0].open();
        };

        assert_eq!(tokio::join!(renew, look_up, recover), (TTL, TTL, ()), "{status}");
    }
}
