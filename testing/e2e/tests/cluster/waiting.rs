//! Tests what clients get from a restarted member that finds no leader.

use crate::tools::{Etcdctl, our_etcdctl, wait_until};
use api::pb::{etcdserverpb as pb, oxetcdpb};
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::program::Program;
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{frames, web};
use prost::Message as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

/// Stops all members of `cluster`, and starts member 0 alone.
fn restart_alone(cluster: &mut TestCluster) {
    for n in cluster.running().into_iter().rev() {
        cluster.stop(n);
    }

    cluster.spawn(0);
    assert!(cluster.server(0).wait_for_log("serving client traffic", CLUSTER_TIMEOUT));
}

fn send(address: &str, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

/// Returns all that the member sends. Panics unless it closes the connection.
fn until_closed(mut stream: TcpStream) -> String {
    let mut received = String::new();
    stream.read_to_string(&mut received).expect("the connection should be closed");
    received
}

#[test]
fn member_restarted_without_a_quorum_is_hidden_from_ordinary_clients() {
    let dir = TempDir::for_cluster("restart-alone");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 2], dir.path(), &[]);
    let etcdctl = Etcdctl::new(&cluster.url(0));
    etcdctl.ok("put k v");
    restart_alone(&mut cluster);
    let address = cluster.server(0).client_address();

    let range = r#"{"key":"aw==","serializable":true}"#;
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length";
    let json = send(&address, format!("{head}: {}\r\n\r\n{range}", range.len()).as_bytes());
    let http2 = send(&address, &frames::preface_and_settings());

    // The first command is still held when it gives up, and the second has been disconnected.
    etcdctl.fails("get k --consistency=s --command-timeout=1s", "deadline exceeded");
    let save = format!("snapshot save {} --command-timeout=15s", dir.join("saved.db").display());
    etcdctl.fails(&save, "etcdutl recover");
    assert_eq!(until_closed(http2), "");

    // A probe is served, but its connection is not kept.
    let probe = send(&address, b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert!(until_closed(probe).starts_with("HTTP/1.1 200"));

    let upgrade = [
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    let websocket = web::open(&address, "GET", "/v3/watch", &upgrade, "");
    assert_eq!(websocket.head.headers["connection"].to_lowercase(), "upgrade");

    // The clients that wait are served once there is a quorum.
    json.set_nonblocking(true).unwrap();
    assert!(json.peek(&mut [0]).is_err(), "the JSON request should be held");
    json.set_nonblocking(false).unwrap();
    std::thread::scope(|scope| {
        let get = scope.spawn(|| etcdctl.ok("get k --command-timeout=120s"));
        cluster.start(1);
        assert_eq!(get.join().unwrap(), "k\nv\n");
    });
    assert!(until_closed(json).starts_with("HTTP/1.1 200"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_has_missed_auth_enable_shows_no_keys() {
    let dir = TempDir::for_cluster("missed-auth");
    let limits = dir.join("limits.yaml");
    std::fs::write(&limits, "limits: [{name: tenants, each-child-of: /t/, keys: 100}]").unwrap();
    let flags = ["--bcrypt-cost=4", &format!("--limits-file={}", limits.display())];
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &flags);
    cluster.put_with_retry(0, "/t/secret/key").await;

    let wire = Wire::diagnosing(&cluster.url(0));
    assert!(inspect(&wire).await.contains("secret"));

    cluster.stop(0);
    cluster.put_with_retry(1, "later").await;
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        Etcdctl::new(&cluster.url(1)).ok(line);
    }
    restart_alone(&mut cluster);

    // The member still reports its status, once it has given up waiting for a leader.
    let wire = Wire::diagnosing(&cluster.url(0));
    let _: pb::StatusResponse = wire.unary(request::STATUS, &pb::StatusRequest {}).await.unwrap();
    let _: pb::HashKvResponse = wire.unary(request::HASH_KV, &request::hash_kv(0)).await.unwrap();
    assert!(!inspect(&wire).await.contains("secret"));

    let range = pb::RangeRequest { serializable: true, ..request::all_keys() };
    let txn = pb::TxnRequest { success: vec![range.clone().op()], ..Default::default() };
    let watch = pb::WatchCreateRequest { start_revision: 1, ..request::watch("/", request::FROM) };
    let lease = pb::LeaseTimeToLiveRequest { id: 1, keys: true };
    for (path, message) in [
        (request::RANGE, range.encode_to_vec()),
        (request::RANGE_STREAM, range.encode_to_vec()),
        (request::TXN, txn.encode_to_vec()),
        (request::WATCH, request::create(watch).encode_to_vec()),
        (request::TIME_TO_LIVE, lease.encode_to_vec()),
        (request::LEASES, Vec::new()),
        (request::SNAPSHOT, Vec::new()),
        ("/oxetcdpb.Usage/Size", Vec::new()),
        (request::MEMBER_REMOVE, Vec::new()),
        (request::MEMBER_UPDATE, Vec::new()),
        (request::MOVE_LEADER, Vec::new()),
        ("/etcdserverpb.Maintenance/Defragment", Vec::new()),
    ] {
        let mut call = wire.stream(path, message.into(), &[]);
        call.half_close();
        let refusal = call.next::<()>().await.expect_err(path);
        assert_eq!(refusal.message(), "etcdserver: no leader", "{path}");
    }

    // With a leader, the same connection is subject to auth.
    cluster.start(1);
    let root = Etcdctl::new(&cluster.url(0)).with("--user=root:pw");
    wait_until("a read", || root.run("get /t/secret/key").out.contains("secret").then_some(()));
    let denied = wire.unary::<_, pb::RangeResponse>(request::RANGE, &range).await.unwrap_err();
    assert_eq!(denied.message(), "etcdserver: user name is empty");

    // After the next restart, it may have missed `auth disable`.
    restart_alone(&mut cluster);
    let foreign = [("Origin", "https://page.example")];
    let address = cluster.server(0).client_address();
    assert_eq!(oxetcd_e2e::web::send(&address, "POST", "/v3/kv/range", &foreign, "").status, 403);
}

#[test]
fn console_reads_from_the_survivor_of_a_lost_quorum_beside_a_waiting_member() {
    let dir = TempDir::for_cluster("console-waiting");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 4], dir.path(), &[]);
    let survivor = Etcdctl::new(&cluster.url(1));
    wait_until("a put", || (survivor.run("put k v").code == Some(0)).then_some(()));
    for n in [0, 2, 3] {
        cluster.kill(n);
    }
    wait_until("no leader", || (cluster.metric(1, "etcd_server_has_leader") == 0.0).then_some(()));
    cluster.spawn(0);

    let mut command = Command::new(our_etcdctl());
    command.arg(format!("--endpoints={},{}", cluster.url(0), cluster.url(1)));
    command.args(["--command-timeout=30s", "ui"]);
    let console = Program::start("etcdctl ui", command);
    let link = console.expect_prefix("http://");
    let (address, token) = link.split_once("/#token=").unwrap();
    let bearer = format!("Bearer {token}");
    let perform =
        |action| web::send(address, "POST", "/api", &[("Authorization", &bearer)], action);

    let has_both =
        || perform(r#"{"action":"overview"}"#).body.matches(r#""role":"no leader""#).count() == 2;
    wait_until("both members in the overview", || has_both().then_some(()));

    // "aw==" is "k" in Base64, and "dg==" is "v".
    for _ in 0..4 {
        let reply = perform(r#"{"action":"get","key":"aw=="}"#);
        assert!(reply.body.contains("dg=="), "{reply:?}");
    }
}

/// Returns the text of a member's inspection and of its report on limits.
async fn inspect(wire: &Wire) -> String {
    let request = oxetcdpb::InspectRequest { with_details: true, ..Default::default() };
    let inspection: oxetcdpb::Inspection =
        wire.unary("/oxetcdpb.Usage/Inspect", &request).await.unwrap();
    let limits: oxetcdpb::LimitsResponse = wire.unary("/oxetcdpb.Usage/Limits", &()).await.unwrap();

    assert_ne!(limits.fingerprint, 0);
    format!("{inspection:?} {limits:?}")
}
