//! Tests that oxetcd's own services and tools stay within the `--namespace` of a gRPC proxy.

use super::grpc::{Proxied, put};
use crate::tools::our_etcdctl;
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::program::Program;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use oxetcd_e2e::{request, web};
use std::process::Command;
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread")]
async fn oxetcd_services_are_refused_in_a_namespace() {
    let Proxied { client, .. } = &Proxied::start(&["--namespace=team/"]).await;
    for path in [
        "/oxetcdpb.Usage/Activity",
        "/oxetcdpb.Usage/Size",
        "/oxetcdpb.Usage/Limits",
        "/oxetcdpb.Usage/Inspect",
        "/oxetcdpb.Recovery/Assess",
    ] {
        let status = client.unary::<(), ()>(path, &()).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unimplemented, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn console_stays_in_the_namespace_when_the_proxy_stops() {
    let setup = Proxied::start(&["--namespace=team/", "--advertise-client-url="]).await;
    let direct = Wire::connect(&setup.server.client_url()).await;
    put(&direct, "key", "outside").await;

    let mut command = Command::new(our_etcdctl());
    command.args(["--endpoints", setup.proxy.address(), "ui", "--write"]);
    let console = Program::start("etcdctl ui", command);
    let link = console.expect_prefix("http://");
    let (address, token) = link.split_once("/#token=").unwrap();
    let bearer = format!("Bearer {token}");
    let origin = format!("http://{address}");
    let headers = [("Authorization", bearer.as_str()), ("Origin", origin.as_str())];
    let perform = |action: &str| web::send(address, "POST", "/api", &headers, action);
    let overview = || perform(r#"{"action":"overview"}"#).json();

    let first = overview();
    assert!(first["usage"].is_null(), "{first}");
    let sizes = perform(r#"{"action":"sizes","prefix":""}"#);
    assert!(sizes.body.contains("not available in a namespace"), "{sizes:?}");

    drop(setup.proxy);
    let deadline = Instant::now() + RPC_TIMEOUT;
    while overview()["lastKnown"].is_null() {
        assert!(Instant::now() < deadline, "the console still reaches the cluster");
        std::thread::park_timeout(Duration::from_millis(50));
    }

    // "a2V5" is "key" in Base64.
    let import = perform(r#"{"action":"import","pairs":[["a2V5",""]],"overwrite":true}"#);
    let found: pb::RangeResponse =
        direct.unary(request::RANGE, &request::get("key")).await.unwrap();
    assert_eq!(found.kvs[0].value, "outside", "{import:?}");
}
