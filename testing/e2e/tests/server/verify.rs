//! Tests `ETCD_VERIFY`, which makes the server and etcdutl check data invariants at startup and
//! shutdown.

use crate::tools::{our_etcdutl, run_tool as run_command, split_args};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use rustix::process::Signal;
use std::path::Path;
use std::time::Duration;
use tonic::Status;

const PASSED: [&str; 2] = ["successful at startup", "successful at shutdown"];
const UNKNOWN: &str = "unrecognized environment variable";

fn launch(data: &Path, verify: Option<&str>) -> Launch {
    let mut launch = Launch::new(&oxetcd_binary(), data);
    launch.env.extend(verify.map(|value| ("ETCD_VERIFY".into(), value.into())));
    launch
}

/// Starts a member, writes one key three times, stops the member and returns its log.
async fn three_versions(data: &Path, verify: Option<&str>) -> String {
    let server = launch(data, verify).start();
    let client = Wire::connect(&server.client_url()).await;
    for value in ["1", "2", "3"] {
        let result: Result<pb::PutResponse, Status> =
            client.unary(request::PUT, &request::put("verifiedkey", value)).await;
        result.expect("put failed");
    }
    server.signal(Signal::TERM);
    if verify.is_some() {
        assert!(server.wait_for_log(PASSED[1], Duration::from_secs(60)), "{}", server.log());
    }
    let log = server.log();
    server.stop();
    log
}

/// Corrupts the backend by changing the version of the key `verifiedkey` from 3 to 9 in every page
/// that contains it.
fn corrupt_version(db: &Path) {
    let mut bytes = std::fs::read(db).expect("failed to read the file");
    let key = b"\x0a\x0bverifiedkey\x10\x02\x18\x04\x20\x03";
    let offsets: Vec<usize> =
        bytes.windows(key.len()).enumerate().filter(|(_, w)| *w == key).map(|(at, _)| at).collect();
    assert!(!offsets.is_empty());
    for at in offsets {
        bytes[at + key.len() - 1] = 9;
    }
    oxetcd_e2e::temp::rewrite_backend(db, &bytes);
}

#[tokio::test]
async fn broken_invariant_is_detected_only_with_etcd_verify() {
    let dir = TempDir::new("verify");
    let quiet = three_versions(&dir.join("quiet"), None).await;
    assert!(!quiet.contains("verification"), "{quiet}");
    let data = dir.join("data");
    let log = three_versions(&data, Some("all")).await;
    assert!(PASSED.iter().all(|text| log.contains(text)) && !log.contains(UNKNOWN), "{log}");
    corrupt_version(&data.join("member/snap/db"));
    // Without `ETCD_VERIFY`, the corruption goes unnoticed and the server starts.
    drop(launch(&data, None).start());
    let server = launch(&data, Some("no")).start();
    assert!(server.log().contains(UNKNOWN), "{}", server.log());
    drop(server);
    for value in ["all", "assert"] {
        let refused = launch(&data, Some(value))
            .try_start()
            .expect_err("verification should prevent the start");
        let expected = ["verification failed", "verifiedkey", "has version 9", "restore a backup"];
        assert!(expected.iter().all(|text| refused.log.contains(text)), "{value}: {refused}");
    }
    let defragment = split_args(&format!("defrag --data-dir {}", data.display()));
    let offline =
        |env: &[(&str, &str)]| run_command(&our_etcdutl(), dir.path(), env, &defragment, b"");
    assert_eq!(offline(&[]).code, Some(0));
    let output = offline(&[("ETCD_VERIFY", "ALL")]);
    assert!(output.code == Some(1) && output.err.contains("has version 9"), "{output:?}");
}
