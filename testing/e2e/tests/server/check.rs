//! Tests `etcd --check-config`. `oxetcd_e2e::check` compares it with the starts of all other tests.

use crate::tools::Etcdctl;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, run, text};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::strace::Trace;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::process::Command;

/// Runs the check with the flags of `launch` and more `flags`. Returns its exit code and output.
fn check(launch: &Launch, flags: &[&str]) -> (Option<i32>, String) {
    let launch = launch.clone().with_binary(&oxetcd_binary()).with_flags(&["--check-config"]);
    let output = launch.with_flags(flags).command().output().unwrap();
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

#[track_caller]
fn assert_finds(result: &(Option<i32>, String), code: i32, texts: &[&str]) {
    let (actual_code, output) = result;
    assert_eq!(*actual_code, Some(code), "{output}");

    for text in texts {
        assert!(output.contains(text), "{text:?} is missing from:\n{output}");
    }
}

/// Writes 100 keys with one Txn. Each key has `key_bytes`.
async fn put_batch(wire: &Wire, batch: usize, key_bytes: usize) {
    let put = |n| request::put(&format!("{n:03}{batch:0key_bytes$}"), "value").op();
    let txn = request::txn(Vec::new(), (0..100).map(put).collect(), Vec::new());
    let _: api::pb::etcdserverpb::TxnResponse = wire.unary(request::TXN, &txn).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_passes_beside_a_busy_go_member_and_only_reads() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::new("check-live");
    let mut launch =
        Launch::new(&go, &dir.join("data")).with_flags(&["--backend-batch-interval=5ms"]);
    let server = launch.start();

    let wire = Wire::connect(&server.client_url()).await;
    for batch in 0..200 {
        put_batch(&wire, batch, 100).await;
    }
    let writer = tokio::spawn(async move {
        loop {
            put_batch(&wire, 0, 1).await;
        }
    });
    assert_finds(
        &check(&launch, &[]),
        0,
        &["the start would replay the WAL", "would start at revision"],
    );
    writer.abort();

    let Some(trace) = Trace::new(dir.join("trace")) else { return };
    launch.wrapper = trace.wrapper();
    let log = format!("--log-outputs={}", dir.join("data/log").display());
    let audit = format!("--audit-log-path={}", dir.join("data/audit").display());
    let flags = ["--peer-auto-tls", "--force-new-cluster", &log, &audit];

    assert_finds(&check(&launch, &flags), 3, &["would start at revision"]);
    trace.assert_only_reads(&dir.join("data"));
    assert!(!trace.text().contains(" bind("));
}

#[test]
fn check_reports_independent_findings_together_and_creates_nothing() {
    let dir = TempDir::new("check-settings");
    let launch = Launch::new(&oxetcd_binary(), &dir.join("data"));

    let warnings = [
        "--memory-limit=1GiB",
        "--experimental-compaction-batch-limit=5",
        "--cipher-suites=TLS_RSA_WITH_RC4_128_SHA,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    ];
    let expected = [
        "warning: Go etcd does not support --memory-limit\n  fix: remove it before a rollback",
        "(setting: --experimental-compaction-batch-limit)\n  fix: ",
        "(suite: TLS_RSA_WITH_RC4_128_SHA)\n  fix: ",
        "has no WAL, so a new member would start\n  fix: ",
        "\nNo existing data was checked.",
    ];
    assert_finds(&check(&launch, &warnings), 3, &expected);

    let errors = ["--peer-cert-file=/no.crt", "--peer-key-file=/no.key", "--limits-file=/no.yml"];
    assert_finds(&check(&launch, &errors), 1, &["/no.crt", "error: cannot use --limits-file"]);

    let same_port = format!("--listen-metrics-urls={}", launch.peer_url());
    assert_finds(&check(&launch, &[&same_port]), 1, &["two listen URLs have the address"]);
    let no_dir = "--listen-metrics-urls=unix:///no/such.sock";
    assert_finds(&check(&launch, &[no_dir]), 1, &["listen unix /no/such.sock"]);
    assert!(!dir.join("data").exists());
}

#[test]
fn check_finds_a_damaged_page() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::new("check-damage");
    let mut launch = Launch::new(&go, &dir.join("data"));
    let server = launch.start();
    Etcdctl::new(&server.client_url()).ok(&format!("put key {}", "v".repeat(3000)));
    server.stop();

    // Destroy the header of the page that has the value.
    let path = dir.join("data/member/snap/db");
    let mut bytes = std::fs::read(&path).unwrap();
    let is_value = |window: &[u8]| window == [b'v'; 64];
    for page in bytes.chunks_mut(4096).filter(|page| page.windows(64).any(is_value)) {
        page[..16].fill(0xff);
    }
    std::fs::write(&path, bytes).unwrap();

    assert_finds(&check(&launch, &[]), 1, &["error: ", "database file is corrupt: page"]);
}

#[tokio::test]
async fn check_finds_a_key_index_that_exceeds_the_memory_limit() {
    let dir = TempDir::new("check-index");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let server = launch.start();
    let wire = Wire::connect(&server.client_url()).await;
    for batch in 0..55 {
        put_batch(&wire, batch, 10_000).await;
    }
    server.stop();

    assert_finds(
        &check(&launch, &["--memory-limit=128MiB"]),
        1,
        &["would raise the NOSPACE alarm"],
    );
    assert_finds(&check(&launch, &[]), 0, &["note: the key index takes"]);
}

#[test]
fn check_finds_v2_data_and_names_that_are_not_utf_8() {
    let Some(go) = go_etcd("3.5") else { return };
    let dir = TempDir::new("check-old");
    let mut launch = Launch::new(&go, &dir.join("data"));
    let server = launch.clone().with_flags(&["--enable-v2"]).start();
    launch.client_port = server.launch().client_port;

    // The second request writes the commit index of the first.
    for _ in 0..2 {
        oxetcd_e2e::web::send(&server.client_address(), "PUT", "/v2/keys/old?value=1", &[], "");
    }
    assert_finds(&check(&launch, &[]), 1, &["--v2-deprecation=write-only-drop-data"]);

    let name: std::ffi::OsString = std::os::unix::ffi::OsStringExt::from_vec(b"r\xff".to_vec());
    let mut add_role = Command::new(go.with_file_name("etcdctl"));
    add_role.args(["--endpoints", &server.client_url(), "role", "add"]).arg(name);
    assert!(run(&mut add_role).status.success());
    server.stop();

    assert_finds(&check(&launch, &[]), 1, &[r#""r\xff" has a name that is not UTF-8"#]);
}

/// The check derives its list from the marks in `--help`, so those must be complete.
#[test]
fn help_marks_exactly_the_flags_that_go_etcd_refuses() {
    let Some(go) = go_etcd("3.7") else { return };
    let help = text(&run(Command::new(oxetcd_binary()).arg("--help")).stdout);

    for entry in help.split("\n  --").skip(1) {
        let name = entry.split_whitespace().next().unwrap();
        let output = run(Command::new(&go).args([&format!("--{name}=0"), "--help"]));

        let is_refused = text(&output.stderr).contains("flag provided but not defined");
        assert_eq!(entry.contains("Only in oxetcd."), is_refused, "--{name}");
    }
}
