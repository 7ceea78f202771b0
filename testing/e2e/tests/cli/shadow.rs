//! Tests `etcdutl shadow` beside Go etcd.

use crate::tools::{Etcdctl, our_etcdutl, wait_until};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, free_port, run, text};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::record::ScriptSession;
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::strace::Trace;
use oxetcd_e2e::temp::{TempDir, copy_dir};
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{http, scrape, script};
use rustix::process::Signal;
use std::process::Command;

/// A member with a directory for its snapshots.
struct Followed {
    dir: TempDir,
    launch: Launch,
    etcdctl: Etcdctl,
}

impl Followed {
    /// Saves a first snapshot of `server`.
    fn new(server: &Server) -> Followed {
        Followed::with_client(server, Etcdctl::new(&server.client_url()))
    }

    fn with_client(server: &Server, etcdctl: Etcdctl) -> Followed {
        let dir = TempDir::new("shadow");
        std::fs::create_dir(dir.join("snapshots")).unwrap();
        std::fs::create_dir(dir.join("scratch")).unwrap();

        let followed = Followed { dir, launch: server.launch().clone(), etcdctl };
        followed.save_snapshot();
        followed
    }

    /// Replaces the snapshot file, as a backup job would.
    fn save_snapshot(&self) {
        self.etcdctl.ok(&format!("snapshot save {}", self.dir.join("snapshots/db").display()));
    }

    /// Returns the command of a shadow, which follows the words in `wrapper`.
    fn command(&self, wrapper: &[String]) -> Command {
        let mut command = Command::new("env");
        command.args(wrapper).arg(our_etcdutl()).current_dir(self.dir.path());
        command.args(["shadow", "--snapshot=snapshots", "--scratch-dir=scratch"]);
        command.args(["--min-free-disk=0", "--interval=20ms", "--hash-interval=200ms"]);
        command.args(["--endpoints", &self.launch.client_url()]);
        command.arg("--data-dir").arg(&self.launch.data_dir);
        command
    }

    /// Writes until `condition` holds. Each write also makes the previous commit index durable.
    fn write_until(&self, what: &str, condition: impl Fn() -> bool) {
        wait_until(what, || {
            self.etcdctl.run("put tick tock");
            condition().then_some(())
        });
    }
}

struct Shadow {
    program: Program,
    metrics_address: String,
}

impl Shadow {
    /// Starts a shadow, and waits until it has loaded the snapshot file.
    fn spawn(followed: &Followed, wrapper: &[String], flags: &[&str]) -> Shadow {
        let metrics_address = format!("127.0.0.1:{}", free_port());
        let mut command = followed.command(wrapper);
        command.args(["--metrics-addr", &metrics_address]).args(flags);

        let shadow = Shadow { program: Program::start("shadow", command), metrics_address };
        shadow.program.expect_stderr("Starting from");
        shadow
    }

    /// Starts a shadow, and waits until it compares the member's keys.
    fn start(followed: &Followed, wrapper: &[String], flags: &[&str]) -> Shadow {
        let shadow = Shadow::spawn(followed, wrapper, flags);
        let method = if flags.contains(&"--watch-limit=0") { "range" } else { "event" };
        shadow.wait_for_more(followed, method);
        shadow
    }

    fn metric(&self, series: &str) -> f64 {
        let (_, page) = http::get(&self.metrics_address, "/metrics");
        scrape::value(&page, &format!("oxetcd_shadow_{series}")).unwrap_or(0.0)
    }

    fn agreements(&self, method: &str) -> f64 {
        self.metric(&format!("agreements_total{{method=\"{method}\"}}"))
    }

    fn is_waiting(&self) -> bool {
        self.metric("waiting_for_snapshot") == 1.0
    }

    /// Waits for one more agreement by `method`, or for the end of the shadow's run.
    fn wait_for_more(&self, followed: &Followed, method: &str) {
        let before = self.agreements(method);
        followed.write_until(method, || self.agreements(method) > before || self.is_waiting());
    }

    /// Saves a snapshot, and waits until the shadow has compared it or has ended its run.
    fn compare_snapshot(&self, followed: &Followed) {
        let before = self.agreements("snapshot");
        followed.save_snapshot();

        let has_difference = || self.metric("differences_total{deliberate=\"false\"}") > 0.0;
        let is_done =
            || self.agreements("snapshot") > before || self.is_waiting() || has_difference();
        followed.write_until("the snapshot is compared", is_done);
    }

    /// Interrupts the shadow, and asserts its exit code. Returns its report.
    #[track_caller]
    fn finish(self, code: i32) -> String {
        self.program.signal(Signal::TERM);
        self.program.expect_prefix("A shadow does not test");
        let report = self.program.lines().join("\n");
        let output = self.program.output();

        assert_eq!(self.program.wait_for_exit().code(), Some(code), "{output}");
        report
    }
}

fn start_go(version: &str, dir: &TempDir) -> Option<Server> {
    Some(Launch::new(&go_etcd(version)?, &dir.join("data")).start())
}

async fn commit_index(wire: &Wire) -> u64 {
    let status: pb::StatusResponse =
        wire.unary(request::STATUS, &pb::StatusRequest {}).await.unwrap();
    status.raft_index
}

async fn agrees_under_generated_requests(version: &str) {
    let Some(go) = go_etcd(version) else { return };
    let dir = TempDir::for_cluster("shadow-generated");
    let mut cluster = TestCluster::bootstrap(&vec![go; 3], dir.path(), &["--snapshot-count=100"]);
    let followed = Followed::new(cluster.server(0));
    let shadow = Shadow::start(&followed, &[], &[]);

    for seed in 0..env_count("OXETCD_SEEDS", 3) {
        let leader = seed as usize % 3;
        cluster.ensure_leader(leader).await;
        let mut session = ScriptSession::open(cluster.server(leader)).await;
        script::random::run(&mut session, seed, 250, version).await;

        for line in [
            "role add r#",
            "role grant-permission r# readwrite a z",
            "user add u#:password",
            "user grant-role u# r#",
            "role delete r#",
            "defrag",
        ] {
            followed.etcdctl.ok(&line.replace('#', &seed.to_string()));
        }

        if seed % 3 == 1 {
            cluster.kill(0);
            cluster.start(0);
        }
        for method in ["event", "range", "hash"] {
            shadow.wait_for_more(&followed, method);
        }
        shadow.compare_snapshot(&followed);
    }

    let report = shadow.finish(0);
    for kind in ["Txn", "DeleteRange", "Compaction", "LeaseRevoke", "AuthRoleDelete"] {
        let row = report.lines().find(|line| line.starts_with(kind)).expect(kind);
        let counts: Vec<&str> = row.split_whitespace().skip(1).collect();
        assert_eq!(counts[0], counts[1], "all of them must have been compared:\n{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_agrees_with_go_3_7_under_generated_requests() {
    agrees_under_generated_requests("3.7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_agrees_with_older_versions_under_generated_requests() {
    agrees_under_generated_requests("3.6").await;
    agrees_under_generated_requests("3.5").await;
}

/// Returns whether etcdutl has the planted bugs, and reports the test as skipped if not.
fn has_mutants() -> bool {
    let program = std::fs::read(our_etcdutl()).unwrap();
    let has_mutants = String::from_utf8_lossy(&program).contains("OXETCD_MUTANT");
    if !has_mutants {
        oxetcd_e2e::skipped!("this etcdutl was built without mutants");
    }
    has_mutants
}

async fn put_without_comparison(wire: &Wire) {
    let txn = request::txn(Vec::new(), vec![request::put("secret/3", "v").op()], Vec::new());
    let _: pb::TxnResponse = wire.unary(request::TXN, &txn).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_notices_a_skipped_write_that_no_other_follows() {
    if !has_mutants() {
        return;
    }
    let dir = TempDir::new("shadow-last-write");
    let Some(server) = start_go("3.7", &dir) else { return };
    let followed = Followed::new(&server);
    let shadow = Shadow::start(&followed, &["OXETCD_MUTANT=emptyCompareFails".into()], &[]);

    put_without_comparison(&Wire::connect(&server.client_url()).await).await;
    wait_until("the difference", || {
        followed.etcdctl.ok("lease grant 600");
        shadow.is_waiting().then_some(())
    });
    assert!(shadow.finish(1).contains(" (Txn)"));
}

#[test]
fn shadow_prints_its_report_as_json() {
    let dir = TempDir::new("shadow-json");
    let Some(server) = start_go("3.7", &dir) else { return };
    let followed = Followed::new(&server);
    let Shadow { program, .. } = Shadow::start(&followed, &[], &["-w", "json"]);

    program.signal(Signal::TERM);
    program.expect_prefix("{");
    let report: serde_json::Value = serde_json::from_str(&program.lines().concat()).unwrap();
    assert_eq!(program.wait_for_exit().code(), Some(0), "{report}");

    assert_eq!(report["result"], "agreed");
    assert!(report["checks"]["events"].as_u64() > Some(0), "{report}");
    assert!(report["requests"].as_array().unwrap().iter().any(|row| row["kind"] == "Put"));
}

#[test]
fn shadow_does_not_take_a_copy_of_the_wal_for_agreement() {
    let dir = TempDir::new("shadow-stale");
    let Some(server) = start_go("3.7", &dir) else { return };
    let mut followed = Followed::new(&server);
    for _ in 0..3 {
        followed.etcdctl.ok("put copied 1");
    }

    followed.launch.data_dir = dir.join("copy");
    copy_dir(&dir.join("data/member/wal"), &dir.join("copy/member/wal")).unwrap();

    // The copy is current at first.
    let [brief, lasting] = [(); 2].map(|()| Shadow::spawn(&followed, &[], &[]));
    for shadow in [&brief, &lasting] {
        wait_until("a hash", || (shadow.agreements("hash") > 0.0).then_some(()));
    }
    followed.etcdctl.ok("put missed 1");

    let first_report = brief.finish(3);
    lasting.program.expect_stderr("but the WAL ends near");
    assert_eq!(lasting.metric("wal_is_stale"), 1.0);

    for report in [first_report, lasting.finish(3)] {
        assert!(report.contains("The WAL lacks the member's latest entries"), "{report}");
    }
}

#[test]
fn shadow_reports_a_gap_if_the_member_moves_to_another_history() {
    let dir = TempDir::new("shadow-moved");
    let Some(server) = start_go("3.7", &dir) else { return };
    let followed = Followed::new(&server);
    for _ in 0..10 {
        followed.etcdctl.ok("put old 1");
    }
    let shadow = Shadow::start(&followed, &[], &[]);

    // The same flags give the same IDs, and the WAL that the shadow follows does not change.
    let mut launch = server.launch().clone();
    server.stop();
    launch.data_dir = dir.join("other");
    let _server = launch.start();

    shadow.program.expect_stderr("has another history");
    shadow.finish(3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_hash_covers_the_backlog() {
    const PUTS: usize = 64;

    let dir = TempDir::new("shadow-backlog");
    let Some(server) = start_go("3.7", &dir) else { return };
    let followed = Followed::new(&server);

    // These take 16 batches.
    let wire = Wire::connect(&server.client_url()).await;
    let put = request::put("large", &"v".repeat(1 << 20));
    for _ in 0..PUTS {
        wire.unary::<_, ()>(request::PUT, &put).await.unwrap();
    }
    followed.etcdctl.ok("put small 1");

    let shadow = Shadow::spawn(&followed, &[], &["--hash-interval=24h"]);
    wait_until("a hash", || (shadow.agreements("hash") > 0.0).then_some(()));
    assert!(shadow.metric("compared_entries_total{kind=\"Put\"}") >= PUTS as f64);
    let report = shadow.finish(0);
    assert!(report.contains("Keys compared: 100% ("), "{report}");
}

#[test]
fn shadow_reports_the_share_of_keys_that_its_ranges_have_compared() {
    let dir = TempDir::new("shadow-share");
    let Some(server) = start_go("3.7", &dir) else { return };
    let etcdctl = Etcdctl::new(&server.client_url());
    for key in ["a", "b", "c", "d"] {
        etcdctl.ok(&format!("put {key} value"));
    }
    let followed = Followed::new(&server);

    // Each range has one key, so ten ranges repeat some.
    let flags = ["--hash-interval=0", "--range-limit=1"];
    let shadow = Shadow::spawn(&followed, &[], &flags);
    wait_until("ten ranges", || (shadow.agreements("range") >= 10.0).then_some(()));
    let report = shadow.finish(3);
    assert!(report.contains("Keys compared: 100% (4 of 4)."), "{report}");

    let shadow = Shadow::start(&followed, &[], &["--hash-interval=0", "--range-limit=0"]);
    let report = shadow.finish(0);
    assert!(report.contains("Keys compared: 0% (0 of 4)."), "{report}");
    assert!(report.contains("To compare all keys"), "{report}");
}

#[test]
fn shadow_logs_in_although_it_has_a_client_certificate() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::new("shadow-certificate");
    let ca = TestCa::new(dir.path(), "ca");
    let pair = ca.issue(&CertSpec::both("member", "not-a-user", &["127.0.0.1"]));

    let [cert, key] = pair.flags("cert-file", "key-file");
    let trust = format!("--trusted-ca-file={}", ca.file());
    let launch = Launch::new(&go, &dir.join("data")).with_tls(true, false);
    let server = launch.with_flags(&[&cert, &key, &trust, "--client-cert-auth"]).start();

    let [cert, key] = pair.flags("cert", "key");
    let flags: [&str; 4] = [&cert, &key, &format!("--cacert={}", ca.file()), "--user=root:pw"];
    let etcdctl = Etcdctl::new(&server.client_url()).with(&flags.join(" "));
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        etcdctl.ok(line);
    }

    let followed = Followed::with_client(&server, etcdctl);
    let shadow = Shadow::start(&followed, &[], &flags);
    shadow.wait_for_more(&followed, "hash");
    assert!(shadow.finish(0).contains("agreed with Go etcd"));
}

#[test]
fn shadow_beside_oxetcd_claims_no_agreement_with_go() {
    let dir = TempDir::new("shadow-oxetcd");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let shadow = Shadow::start(&Followed::new(&server), &[], &[]);

    let report = shadow.finish(3);
    assert!(report.contains("The member runs oxetcd") && !report.contains("agreed"), "{report}");
}

#[test]
fn shadow_notices_that_its_member_has_been_migrated() {
    let dir = TempDir::new("shadow-migrated");
    let Some(server) = start_go("3.7", &dir) else { return };
    let followed = Followed::new(&server);
    let shadow = Shadow::start(&followed, &[], &[]);

    server.stop();
    let _server = followed.launch.clone().with_binary(&oxetcd_binary()).start();
    shadow.wait_for_more(&followed, "range");

    let report = shadow.finish(3);
    assert!(report.contains("The member runs oxetcd"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_names_the_entry_of_each_planted_bug() {
    if !has_mutants() {
        return;
    }
    let dir = TempDir::new("shadow-mutants");
    let Some(server) = start_go("3.7", &dir) else { return };
    let wire = Wire::connect(&server.client_url()).await;

    // Without a watch, the shadow must trace a range back to the entry.
    let bugs: [(&str, &[&str], &str, &str); 6] = [
        ("ignoredValueCleared", &[], "put secret/1 --ignore-value", "Put"),
        ("rangeDeleteSkipsKey", &[], "del --prefix secret/", "DeleteRange"),
        ("emptyCompareFails", &[], "", "Txn"),
        ("emptyCompareFails", &["--watch-limit=0", "--hash-interval=0"], "", "Txn"),
        ("deletedRoleStaysGranted", &[], "role delete secret-role", "AuthRoleDelete"),
        // This comes last, because the expiry of its lease adds an entry.
        ("minimumTtlIgnored", &[], "lease grant 1", "LeaseGrant"),
    ];
    let etcdctl = Etcdctl::new(&server.client_url());
    for line in [
        "role add secret-role",
        "user add secret-user:pw",
        "user grant-role secret-user secret-role",
    ] {
        etcdctl.ok(line);
    }

    for (mutant, flags, line, kind) in bugs {
        etcdctl.ok("put secret/1 secret-value");
        etcdctl.ok("put secret/2 secret-value");
        let followed = Followed::new(&server);
        let shadow = Shadow::start(&followed, &[format!("OXETCD_MUTANT={mutant}")], flags);

        // The shadow sees the effect only after later entries.
        shadow.program.signal(Signal::STOP);
        let index = commit_index(&wire).await + 1;
        if line.is_empty() {
            put_without_comparison(&wire).await;
        } else {
            etcdctl.ok(line);
        }
        for _ in 0..5 {
            etcdctl.ok("put tick tock");
        }
        if !["Put", "DeleteRange", "Txn"].contains(&kind) {
            followed.save_snapshot();
        }
        shadow.program.signal(Signal::CONT);

        let has_difference = || shadow.metric("differences_total{deliberate=\"false\"}") > 0.0;
        followed.write_until(mutant, has_difference);
        let report = shadow.finish(1);

        let cause = report.split_once("because of ").expect(&report).1;
        let first = cause.trim_start_matches("entry ").trim_start_matches("one of the entries ");
        assert!(first.starts_with(&format!("{index} ({kind})")), "{mutant} at {index}:\n{report}");
        assert!(!report.contains("secret"), "{report}");
        assert!(!report.contains("no later snapshot file"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_reports_a_deliberate_difference_as_such() {
    let dir = TempDir::new("shadow-deliberate");
    let Some(server) = start_go("3.7", &dir) else { return };
    let followed = Followed::new(&server);
    followed.etcdctl.ok("put z 1");
    let shadow = Shadow::start(&followed, &[], &[]);

    // Go etcd loses the key in this compaction, and would crash if the shadow then read it.
    let wire = Wire::connect(&server.client_url()).await;
    let ops = vec![request::delete("y", request::FROM).op(), request::put("z", "2").op()];
    let txn = request::txn(Vec::new(), ops, Vec::new());
    let response: pb::TxnResponse = wire.unary(request::TXN, &txn).await.unwrap();
    followed.etcdctl.ok(&format!("compaction --physical {}", response.header.unwrap().revision));

    followed.write_until("the difference", || shadow.is_waiting());

    // The next run must not read the key either, although its snapshot file lacks it.
    followed.save_snapshot();
    followed.write_until("the next run", || !shadow.is_waiting());
    for _ in 0..3 {
        shadow.wait_for_more(&followed, "range");
    }

    let report = shadow.finish(3);
    assert!(report.contains("This is deliberate; see \"A Txn that deletes a key"), "{report}");
    followed.etcdctl.ok("get tick");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_reports_a_txn_that_only_an_old_member_applies_as_deliberate() {
    let Some(go) = go_etcd("3.6") else { return };
    let dir = TempDir::for_cluster("shadow-old-txn");
    let cluster = TestCluster::bootstrap(&vec![go; 3], dir.path(), &[]);
    let followed = Followed::new(cluster.server(0));
    let shadow = Shadow::start(&followed, &[], &[]);

    let read = pb::RangeRequest { revision: 1 << 40, ..request::get("k") };
    let txn = request::txn(Vec::new(), vec![read.op(), request::put("k", "v").op()], Vec::new());
    let response: Result<pb::TxnResponse, _> = cluster.wire(1).unary(request::TXN, &txn).await;
    assert!(response.is_err());

    followed.write_until("the difference", || shadow.is_waiting());
    let report = shadow.finish(3);
    assert!(report.contains("This is deliberate; see \"A Txn that writes"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_reports_a_received_snapshot_as_a_gap_and_starts_over() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("shadow-gap");
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=20"];
    let mut cluster = TestCluster::bootstrap(&vec![go; 3], dir.path(), &flags);
    let followed = Followed::new(cluster.server(0));
    let shadow = Shadow::start(&followed, &[], &[]);

    cluster.stop(0);
    for _ in 0..300 {
        cluster.put_with_retry(1, "missed").await;
    }
    cluster.start(0);
    shadow.program.expect_stderr("the member has received a snapshot");

    followed.write_until("the shadow waits", || shadow.is_waiting());
    followed.save_snapshot();
    followed.write_until("the next run", || !shadow.is_waiting());
    shadow.wait_for_more(&followed, "event");

    let report = shadow.finish(3);
    assert!(report.contains("Gap after entry") && !report.contains("Difference:"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_changes_nothing_even_if_it_is_paused_or_killed() {
    let dir = TempDir::new("shadow-harmless");
    let Some(server) = start_go("3.7", &dir) else { return };
    let Some(trace) = Trace::new(dir.join("trace")) else { return };
    let mut followed = Followed::new(&server);
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        followed.etcdctl.ok(line);
    }
    followed.etcdctl = followed.etcdctl.with("--user=root:pw");

    let anonymous = run(&mut followed.command(&[]));
    assert!(text(&anonymous.stderr).contains("pass the TLS files and the user"), "{anonymous:?}");

    // A shadow that has logged in causes no further entries.
    let shadow = Shadow::start(&followed, &trace.wrapper(), &["--user=root:pw"]);
    let applied_index = || {
        let (_, page) = http::get(&server.client_address(), "/metrics");
        scrape::value(&page, "etcd_server_proposals_applied_total").unwrap()
    };
    let before = applied_index();
    let hashes = shadow.agreements("hash");
    wait_until("three more hashes", || (shadow.agreements("hash") >= hashes + 3.0).then_some(()));
    assert_eq!(applied_index(), before);

    // These values exceed the buffers of the paused watch. A defrag waits for all read
    // transactions.
    shadow.program.signal(Signal::STOP);
    for _ in 0..60 {
        followed.etcdctl.ok(&format!("put large {}", "v".repeat(100_000)));
    }
    followed.etcdctl.ok("defrag");
    shadow.program.signal(Signal::CONT);
    shadow.wait_for_more(&followed, "hash");
    assert!(!shadow.is_waiting(), "{}", shadow.program.output());

    drop(shadow);
    followed.etcdctl.ok("put after kill");
    assert_eq!(followed.dir.join("scratch").read_dir().unwrap().count(), 0);
    trace.assert_only_reads(&dir.join("data"));
}

#[test]
fn shadow_refuses_what_could_harm_the_member() {
    let dir = TempDir::new("shadow-refusals");
    let Some(server) = start_go("3.7", &dir) else { return };
    let followed = Followed::new(&server);
    let data = dir.join("data").display().to_string();

    for (flag, expected) in [
        ("--min-free-disk=1000TB", "stopping before scratch fills up"),
        (&format!("--scratch-dir={data}"), "--scratch-dir must be outside"),
        (&format!("--snapshot={data}/member/snap/db"), "--snapshot must be outside"),
        ("--snapshot=scratch", "scratch has no usable snapshot"),
    ] {
        let output = run(followed.command(&[]).arg(flag));
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(text(&output.stderr).contains(expected), "{output:?}");
    }
}
