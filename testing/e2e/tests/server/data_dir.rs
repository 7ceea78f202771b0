//! Runs Go etcd and oxetcd alternately on one data directory. Data, history and HashKV must be
//! preserved, and Go's offline tools must accept the files. Requires `OXETCD_REFERENCE`. Set
//! `OXETCD_FILES=200` for more seeds.

use oxetcd_e2e::history::History;
use oxetcd_e2e::paths::{Reference, env_count, oxetcd_binary};
use oxetcd_e2e::process::{Launch, stdout_of};
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::TempDir;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Checks the backend with Go's `bbolt` and `etcdutl`, and compares its revision and hash with the
/// model.
fn inspect(reference: &Reference, data: &Path, history: &History) {
    let db = data.join("member/snap/db");
    let check = stdout_of(Command::new(reference.tool("bbolt")).arg("check").arg(&db));
    assert!(check.contains("OK"), "bbolt check: {check}");
    let utl = || Command::new(reference.program("3.7", "etcdutl"));
    let status = stdout_of(utl().args(["snapshot", "status", "-w", "json"]).arg(&db));
    let status: serde_json::Value = serde_json::from_str(&status).expect("invalid JSON");
    assert!(status["revision"].as_i64().is_some_and(|r| r > 1), "{status}");
    let hash = stdout_of(utl().args(["hashkv", "-w", "json"]).arg(&db));
    let hash: serde_json::Value = serde_json::from_str(&hash).expect("invalid JSON");
    let number = |key: &str| hash[key].as_i64().unwrap_or_else(|| panic!("no {key} in {hash}"));
    let (revision, compacted) = (number("hashRevision"), number("compactRevision"));
    let model = history.hash(revision, compacted);
    assert_eq!(number("hash"), i64::from(model), "etcdutl hashkv {hash}");
    assert_eq!(
        revision, history.revision,
        "a graceful shutdown should flush all writes to the backend"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dir_is_interchangeable_with_go() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let (ours, go) = (oxetcd_binary(), reference.program("3.7", "etcd"));
    let mut verified = 0;
    for seed in 0..env_count("OXETCD_FILES", 10) {
        let mut rng = Rng::new(seed);
        let dir = TempDir::new("files");
        let data = dir.join("data");
        let mut launch = Launch::new(&ours, &data)
            .with_flags(&["--snapshot-count=100", "--snapshot-catchup-entries=20"]);
        launch.binary = if seed % 2 == 0 { ours.clone() } else { go.clone() };
        let mut history = History::new(seed);
        let mut server = launch.start();
        history.init(&server).await;
        for _ in 0..4 {
            let load = history.load(&server, 4);
            tokio::time::sleep(Duration::from_millis(50 + rng.below(250))).await;
            if rng.one_in(2) {
                server.kill();
                load.stop().await;
            } else {
                load.stop().await;
                history.verify(&server).await;
                server.stop();
            }
            // Restart the server and update the model before inspecting the backend file. After a
            // kill, only a restart reveals which unacknowledged writes reached the WAL.
            let other = if rng.one_in(2) { &go } else { &ours };
            server = launch.clone().with_binary(other).start();
            history.verify(&server).await;
            server.stop();
            inspect(&reference, &data, &history);
            let next = if rng.one_in(2) { &go } else { &ours };
            server = launch.clone().with_binary(next).start();
            history.verify(&server).await;
        }
        verified += history.verified;
    }
    println!("{verified} acknowledged writes verified");
}
