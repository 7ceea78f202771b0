//! Tests the client for non-raft peer requests against a real transport.

use crate::node::{CLUSTER, Node, TIMEOUT, config};
use crate::raw::round_trip;
use api::Error as E;
use api::{ClusterId, LeaseId, MemberId, Revision};
use rafthttp::{Connecting, Connector, PeerClient, PeerError, Url};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

fn client() -> PeerClient {
    let config = config();
    PeerClient::new(config.connector, config.dial_timeout, Duration::from_secs(10))
}

fn url(node: &Node) -> Url {
    Url::parse(&node.urls()[0]).unwrap()
}

fn rejected<T>(err: E) -> Result<T, PeerError> {
    Err(PeerError::Rejected(err))
}

#[tokio::test]
async fn client_fetches_members_versions_and_downgrade_status() {
    let node = Node::start(1);

    let (cluster, members) = rafthttp::members(&client(), &url(&node)).await.unwrap();
    assert_eq!(cluster, ClusterId(CLUSTER));
    assert_eq!(members.iter().map(|m| m.id).collect::<Vec<_>>(), [MemberId(1), MemberId(u64::MAX)]);
    assert!(members[1].is_learner && members[0].name == "m1");

    let versions = rafthttp::versions(&client(), &url(&node)).await.unwrap();
    assert_eq!((versions.server.as_str(), versions.cluster.as_str()), ("3.7.5", "3.7.0"));
    assert_eq!(rafthttp::downgrade_enabled(&client(), &url(&node)).await, Ok(true));

    let text = round_trip(&node, "GET /version", "Host: x\r\n", b"");
    assert_eq!(text.text(), r#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}"#);
    let text = round_trip(&node, "GET /raft/probing", "Host: x\r\n", b"");
    assert!(
        text.text().starts_with(r#"{"OK":true,"Now":"2"#) && text.text().ends_with("Z\"}\n"),
        "{text:?}"
    );
}

#[tokio::test]
async fn promote_responses_map_to_etcd_errors() {
    let node = Node::start(1);
    let promote = async |id, token| rafthttp::promote(&client(), &url(&node), id, token).await;

    assert_eq!(promote(MemberId(1), None).await, rejected(E::MemberNotFound));
    assert_eq!(promote(MemberId(2), None).await, rejected(E::MemberNotLearner));
    assert_eq!(promote(MemberId(3), None).await, rejected(E::LearnerNotReady));
    assert_eq!(promote(MemberId(4), Some("token")).await.unwrap().len(), 2);

    let text = r#"member promote: unknown error({"message":"Internal Server Error"})"#;
    assert_eq!(promote(MemberId(4), None).await, Err(PeerError::from(text.to_owned())));
}

#[tokio::test]
async fn hash_kv_responses_map_to_etcd_errors() {
    let node = Node::start(1);
    let hash = async |cluster, revision| {
        rafthttp::hash_kv(&client(), &url(&node), cluster, revision).await
    };

    assert_eq!(
        hash(ClusterId(CLUSTER), Revision(7)).await.map(|h| (h.hash, h.hash_revision.0)),
        Ok((3_868_138_104, 7))
    );
    assert_eq!(hash(ClusterId(CLUSTER), Revision(0)).await.map(|h| h.hash_revision.0), Ok(0));

    assert_eq!(hash(ClusterId(CLUSTER), Revision(1)).await, rejected(E::Compacted));
    assert_eq!(hash(ClusterId(CLUSTER), Revision(2)).await, rejected(E::FutureRev));
    assert_eq!(hash(ClusterId(7), Revision(9)).await, rejected(E::ClusterIDMismatch));

    let response = round_trip(&node, "GET /members/hashkv", "Host: x\r\n", b"{\"revision\":1}");
    assert_eq!(
        (response.status, response.text()),
        (400, "mvcc: required revision has been compacted\n")
    );
}

#[tokio::test]
async fn lease_responses_map_to_etcd_errors() {
    let node = Node::start(1);
    let client = client();
    let url = url(&node);

    assert_eq!(rafthttp::renew_lease(&client, &url, LeaseId(5)).await, Ok(50));
    assert_eq!(rafthttp::renew_lease(&client, &url, LeaseId(1)).await, rejected(E::LeaseNotFound));

    let text = "lease: unknown error(not a primary lessor\n)".to_owned();
    assert_eq!(
        rafthttp::renew_lease(&client, &url, LeaseId(2)).await,
        Err(PeerError::from(text.clone()))
    );

    let timed_out = E::TimeoutWaitAppliedIndex.to_string();
    assert_eq!(
        rafthttp::renew_lease(&client, &url, LeaseId(3)).await,
        Err(PeerError::from(timed_out)),
        "the error must be retryable"
    );

    let info = rafthttp::lease_time_to_live(&client, &url, LeaseId(7), true).await.unwrap();
    assert_eq!((info.ttl, info.granted_ttl, info.keys.len()), (7, 14, 2));
    assert_eq!(
        rafthttp::lease_time_to_live(&client, &url, LeaseId(2), false).await,
        Err(PeerError::from(text))
    );

    let response = round_trip(&node, "POST /leases", "Host: x\r\n", &[0xff]);
    assert_eq!((response.status, response.text()), (400, "error unmarshalling request\n"));
    let response = round_trip(&node, "POST /leases", "Host: x\r\n", &[0; 70_000]);
    assert_eq!((response.status, response.text()), (413, "request body too large\n"));
}

#[tokio::test]
async fn batch_of_renewals_reports_each_result_when_it_is_ready() {
    let node = Node::start(1);
    let ids = [4, 5, 2, 1, 3].map(LeaseId);
    let mut results = Vec::new();

    let on_result = |position, ttl| results.push((position, ttl));
    let served = rafthttp::renew_leases(&client(), &url(&node), &ids, on_result).await;
    assert_eq!(served, Ok(rafthttp::Renewals::Served));

    results.sort_unstable();
    assert_eq!(results, [(0, 0), (1, 50), (3, 0)], "leases 2 and 3 must be renewed again");

    let response = round_trip(&node, "POST /oxetcd/v1/renewals", "Host: x\r\n", &[0; 9]);
    assert_eq!(response.status, 400);
}

/// A connector that counts the connections it opens.
struct CountingConnector(Arc<dyn Connector>, Arc<AtomicUsize>);

impl Connector for CountingConnector {
    fn connect(&self, url: &Url) -> Connecting {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.connect(url)
    }
}

#[tokio::test]
async fn requests_reuse_connections() {
    let node = Node::start(1);
    let config = config();
    let dialed = Arc::<AtomicUsize>::default();
    let connector = Arc::new(CountingConnector(config.connector, dialed.clone()));
    let client = PeerClient::new(connector, config.dial_timeout, TIMEOUT);
    let url = url(&node);

    for _ in 0..20 {
        assert_eq!(rafthttp::renew_lease(&client.clone(), &url, LeaseId(5)).await, Ok(50));
    }

    // Allow a few reconnects, because a loaded machine may stall for longer than the idle timeout.
    let dialed = dialed.load(Ordering::Relaxed);
    assert!(dialed < 5, "{dialed} connections were opened for 20 requests");
}

#[tokio::test]
async fn request_to_stopped_peer_fails() {
    let node = Node::start(1);
    let url = url(&node);
    drop(node);

    assert!(matches!(rafthttp::members(&client(), &url).await, Err(PeerError::Failed(..))));
}
