//! Tests a member whose log is not read, or is flooded.

use crate::tools::wait_until;
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::CLUSTER_TIMEOUT;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, scrape, web};
use rustix::process::Signal;
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt as _;
use std::time::{Duration, Instant};

fn get(server: &Server, path: &str) -> String {
    web::send(&server.client_address(), "GET", path, &[], "").body
}

/// Starts a member whose stderr is not read, and makes it log until it drops lines.
async fn start_with_full_log(dir: &TempDir) -> (Server, Wire) {
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    // This logs each request header, without sampling.
    launch.env.insert("GODEBUG".into(), "http2debug=2".into());
    let server = launch.spawn_with_unread_stderr();

    wait_until("the client port", || {
        std::thread::park_timeout(Duration::from_millis(10));
        TcpStream::connect(server.client_address()).ok()
    });
    wait_until("readiness", || (get(&server, "/readyz") == "ok\n").then_some(()));
    let client = Wire::connect(&server.client_url()).await;

    let dropped = || scrape::value(&get(&server, "/metrics"), "oxetcd_log_lines_dropped_total");
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while dropped().expect("the metric is missing") == 0.0 {
        assert!(Instant::now() < deadline, "no lines were dropped");
        for _ in 0..200 {
            let _: pb::RangeResponse =
                client.unary(request::RANGE, &request::get("k")).await.unwrap();
        }
    }
    (server, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_hung_stderr_serves_and_stops_on_sigterm() {
    let dir = TempDir::new("hung-log");
    let (server, client) = start_with_full_log(&dir).await;

    // The core thread logs each compaction.
    for revision in 2..5 {
        let _: pb::PutResponse = client.unary(request::PUT, &request::put("k", "v")).await.unwrap();
        let _: pb::CompactionResponse =
            client.unary(request::COMPACT, &request::compact(revision)).await.unwrap();
    }

    assert_eq!(get(&server, "/livez"), "ok\n");
    assert_eq!(server.stop().signal(), Some(Signal::TERM.as_raw()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_stderr_gets_a_drop_report_and_the_last_lines() {
    let dir = TempDir::new("recovered-log");
    let (mut server, _) = start_with_full_log(&dir).await;

    server.read_stderr();
    assert!(server.wait_for_log("\"dropped-lines\":", CLUSTER_TIMEOUT));

    server.signal(Signal::TERM);
    server.wait_for_exit();
    assert!(server.log().contains("closed etcd server"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_requests_cannot_flood_the_log() {
    let dir = TempDir::new("flooded-log");
    let mut server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&["--warning-unary-request-duration=1ns"])
        .start();
    let client = Wire::connect(&server.client_url()).await;

    let range = request::get(&"\u{1}".repeat(20_000));
    for _ in 0..100 {
        let _: pb::RangeResponse = client.unary(request::RANGE, &range).await.unwrap();
    }
    server.signal(Signal::TERM);
    server.wait_for_exit();

    let log = server.log();
    assert!(log.contains("truncated from"));
    assert!(log.len() < 1_000_000, "logged {} bytes", log.len());
}
