//! Tests `etcdctl check doctor` and `etcdctl top` against oxetcd clusters with injected faults, and
//! against Go etcd clusters if `OXETCD_REFERENCE` is set.

use crate::tools::{HINT, our_etcdctl, our_etcdutl, run_tool, split_args, wait_until};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster, with_learner};
use oxetcd_e2e::net;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, free_ports};
use oxetcd_e2e::request as requests;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A command timeout that is long enough to tolerate a stalled test machine.
const LONG_TIMEOUT: &str = "--command-timeout=20s";

/// Runs `check doctor` and returns its JSON report and exit code.
fn run_doctor(dir: &Path, flags: &str) -> (Value, Option<i32>) {
    let output = run_tool(
        &our_etcdctl(),
        dir,
        &[],
        &split_args(&format!("{flags} {LONG_TIMEOUT} check doctor -w json")),
        b"",
    );
    assert!(
        !output.err.contains(HINT),
        "check doctor should not print a hint in addition to its findings: {output:?}"
    );
    let report: Value =
        serde_json::from_str(&output.out).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    let critical = report["critical"].as_u64().expect("expected a JSON integer");
    assert_eq!(output.code, Some(i32::from(critical > 0)), "{output:?}");
    (report, output.code)
}

/// Formats each finding as `severity check member`. Omits disk, network and lag findings, which
/// depend on the machine.
fn findings(report: &Value) -> Vec<String> {
    let all = report["findings"].as_array().expect("expected a JSON array").iter();
    let relevant = all
        .filter(|finding| !matches!(finding["check"].as_str(), Some("disk" | "network" | "lag")));
    let text = |finding: &Value, name: &str| {
        finding[name].as_str().expect("expected a JSON string").to_owned()
    };
    relevant
        .map(|f| format!("{} {} {}", text(f, "severity"), text(f, "check"), text(f, "member")))
        .collect()
}

/// Reruns `check doctor` until it reports exactly the expected findings. Retries are needed because
/// a stall can briefly cost the cluster its leader, and the cluster version is set a few seconds
/// after startup.
fn assert_findings(dir: &Path, flags: &str, expected: &[&str]) -> Value {
    let mut last = Value::Null;
    let report = poll_findings(expected, &mut last, || run_doctor(dir, flags).0);
    report.unwrap_or_else(|| panic!("expected findings {expected:?} with {flags}, got: {last:#}"))
}

fn poll_findings(
    expected: &[&str],
    last: &mut Value,
    mut poll: impl FnMut() -> Value,
) -> Option<Value> {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while Instant::now() < deadline {
        *last = poll();
        if findings(last) == expected {
            return Some(last.clone());
        }
        println!("retrying; current findings: {:?}", findings(last));
        std::thread::sleep(Duration::from_millis(100));
    }
    None
}

fn programs() -> Vec<PathBuf> {
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    [oxetcd_binary()].into_iter().chain(go).collect()
}

#[test]
fn doctor_distinguishes_healthy_degraded_and_lost_quorum() {
    oxetcd_e2e::long_test!();
    for (program, auth_enabled) in
        programs().iter().flat_map(|program| [(program, false), (program, true)])
    {
        net::run(None, async {
            let dir = TempDir::for_cluster("doctor");
            let mut cluster = TestCluster::bootstrap(&vec![program.clone(); 3], dir.path(), &[]);
            cluster.assert_consistent().await;
            // One endpoint is enough, because `check doctor` finds the others in the member list.
            let mut flags = format!("--endpoints={}", cluster.url(0));
            if auth_enabled {
                for line in ["user add root:secret", "auth enable"] {
                    etcdctl_ok(dir.path(), &format!("{flags} {LONG_TIMEOUT} {line}"));
                }
                flags += " --user=root:secret";
            }

            // Only oxetcd reports that its peer port has no TLS although auth is enabled.
            let is_exposed = auth_enabled && *program == oxetcd_binary();
            let exposed =
                ["warning peer-access m1", "warning peer-access m2", "warning peer-access m3"];
            let exposed_among = |running| &exposed[..if is_exposed { running } else { 0 }];

            let report = assert_findings(dir.path(), &flags, exposed_among(3));
            assert_eq!(report["availability"], "Clients can read and write.");
            let members = report["members"].as_array().expect("expected a JSON array");
            assert_eq!(members.len(), 3);
            for member in members {
                assert_eq!(member["reachable"], true, "{member}");
                assert_eq!(member["hash"], members[0]["hash"], "{report:#}");
                assert_eq!(member["version"], "3.7.5");
                assert!(
                    member["clockOffsetSeconds"].is_number()
                        && member["roundTripSeconds"].is_number(),
                    "{member}"
                );
            }
            let line = split_args(&format!("{flags} {LONG_TIMEOUT} check doctor"));
            let output = run_tool(&our_etcdctl(), dir.path(), &[], &line, b"");
            assert_eq!(output.out.matches(": follower, ").count(), 2, "{output:?}");

            cluster.kill(2);
            let expected = [&["critical unreachable m3"], exposed_among(2)].concat();

            // The member counts as down only once its peers have noticed that it is gone.
            let problem = wait_until("the member to be reported as down", || {
                let report = assert_findings(dir.path(), &flags, &expected);
                let findings = report["findings"].as_array()?;
                let finding = findings.iter().find(|finding| finding["check"] == "unreachable")?;
                finding["problem"]
                    .as_str()
                    .filter(|text| text.starts_with("down"))
                    .map(String::from)
            });
            assert!(problem.contains("refused"), "{problem}");

            cluster.kill(1);
            let expected = [&["critical quorum "], exposed_among(1)].concat();
            assert_findings(dir.path(), &flags, &expected);

            let all = flags.replace(&cluster.url(0), &cluster.urls().join(","));
            let report = run_doctor(dir.path(), &all).0;
            assert!(findings(&report).contains(&"critical quorum ".to_owned()), "{report:#}");
            let line = split_args(&format!("{all} endpoint health -w json"));
            let health = run_tool(&our_etcdctl(), dir.path(), &[], &line, b"");
            assert!(
                health.code == Some(1) && health.out.contains(r#""health":false"#),
                "{health:?}"
            );
        });
    }
}

fn etcdctl_ok(dir: &Path, line: &str) {
    let output = run_tool(&our_etcdctl(), dir, &[], &split_args(line), b"");
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
}

#[test]
fn doctor_reports_even_size_and_unstarted_member() {
    net::run(None, async {
        let dir = TempDir::for_cluster("doctor-even");
        let cluster = TestCluster::bootstrap(&[oxetcd_binary(), oxetcd_binary()], dir.path(), &[]);
        let flags = format!("--endpoints={}", cluster.urls().join(","));
        assert_findings(dir.path(), &flags, &["warning size "]);
        let (client, port) = (Wire::connect(&cluster.url(0)).await, free_ports().0);
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![format!("http://127.0.0.1:{port}")],
            is_learner: true,
        };
        // MemberAdd is rejected until the peers have been connected for 5 s.
        let added = async {
            loop {
                let added: Result<pb::MemberAddResponse, _> =
                    client.unary(requests::MEMBER_ADD, &request).await;
                if added.is_ok() {
                    break;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(120), added)
            .await
            .expect("failed to add the learner");
        let report = run_doctor(dir.path(), &flags).0;
        let all = findings(&report);
        assert!(all.iter().any(|finding| finding.starts_with("critical unstarted ")), "{report:#}");
        assert!(
            all.contains(&"warning size ".to_owned()),
            "a learner must not count as a voter: {report:#}"
        );
    });
}

#[test]
fn doctor_reports_duplicate_member_ids_after_restore() {
    let dir = TempDir::new("doctor-restored");
    let source = Launch::new(&oxetcd_binary(), &dir.join("source")).start();
    etcdctl_ok(
        dir.path(),
        &format!("--endpoints={} {LONG_TIMEOUT} snapshot save backup.db", source.client_url()),
    );
    let servers = ["m1", "m2", "m3"].map(|name| {
        let restore = split_args(&format!("snapshot restore backup.db --data-dir {name}"));
        assert_eq!(run_tool(&our_etcdutl(), dir.path(), &[], &restore, b"").code, Some(0));
        let stored_url = "--initial-advertise-peer-urls=http://localhost:2380";
        let own_cluster = "--initial-cluster=default=http://localhost:2380";
        Launch::new(&oxetcd_binary(), &dir.join(name))
            .with_flags(&[stored_url, own_cluster])
            .start()
    });
    let flags =
        format!("--endpoints={}", servers.each_ref().map(|server| server.client_url()).join(","));
    let report = assert_findings(dir.path(), &flags, &["critical duplicate-id ", "note size "]);
    assert_eq!(report["members"].as_array().expect("expected a JSON array").len(), 3, "{report:#}");
    // Two addresses of the same server must not be reported as duplicate member IDs.
    let flags =
        format!("--endpoints={},localhost:{}", source.client_url(), source.launch().client_port);
    assert_findings(dir.path(), &flags, &["note size "]);
}

#[test]
fn doctor_ignores_member_list_of_stale_first_endpoint() {
    net::run(None, async {
        let dir = TempDir::for_cluster("doctor-stale");
        let mut cluster = TestCluster::bootstrap(
            &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
            dir.path(),
            &[],
        );
        cluster.assert_consistent().await;
        let stale = cluster.url(0);
        // Leave m1 without a quorum, so that it keeps its outdated three-member list. m2 restarts
        // on other ports as a single-member cluster (`--force-new-cluster`).
        cluster.kill(2);
        cluster.stop(1);
        let moved = Launch::new(&oxetcd_binary(), &cluster.launch(1).data_dir.clone());
        let current = moved.with_flags(&["--force-new-cluster"]).start();
        let flags = format!("--endpoints={stale},{}", current.client_url());
        let report = assert_findings(
            dir.path(),
            &flags,
            &[&format!("critical unlisted {stale}"), "warning address default", "note size "],
        );
        assert!(!report.to_string().contains("etcdutl recover"), "{report:#}");
    });
}

#[test]
fn only_the_diverged_member_is_blamed() {
    net::run(None, async {
        let dir = TempDir::for_cluster("doctor-diverged");
        let mut cluster = TestCluster::bootstrap(
            &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
            dir.path(),
            &[],
        );
        cluster.put_with_retry(0, "planted-key").await;
        cluster.assert_consistent().await;
        cluster.stop(1);
        let db = cluster.launch(1).data_dir.join("member/snap/db");
        let mut bytes = std::fs::read(&db).expect("failed to read the file");
        while let Some(at) = bytes.windows(11).position(|window| window == b"planted-key") {
            bytes[at] = b'P';
        }
        oxetcd_e2e::temp::rewrite_backend(&db, &bytes);
        // With this flag, the member does not find the difference itself and stop.
        *cluster.launch(1) = cluster.launch(1).clone().with_flags(&["--corrupt-check-time=1h"]);
        cluster.start(1);
        assert_findings(
            dir.path(),
            &format!("--endpoints={}", cluster.url(0)),
            &["critical hash m2"],
        );
    });
}

#[test]
fn doctor_reports_learner() {
    net::run(None, async {
        let dir = TempDir::for_cluster("doctor-learner");
        let (voter, learner) = with_learner(&oxetcd_binary(), dir.path()).await;
        let report = assert_findings(
            dir.path(),
            &format!("--endpoints={}", voter.client_url()),
            &["note learner learner", "note size "],
        );
        assert_eq!(report["members"][1]["learner"], true, "{report:#}");
        learner.kill();
    });
}

#[test]
fn doctor_reports_although_only_a_learner_can_refuse_its_login() {
    net::run(None, async {
        let dir = TempDir::for_cluster("doctor-learner-login");
        let (voter, learner) = with_learner(&oxetcd_binary(), dir.path()).await;
        voter.kill();

        let flags = format!("--endpoints={} --user=root:secret", learner.client_url());
        assert_eq!(run_doctor(dir.path(), &flags).1, Some(1));
    });
}

#[test]
fn doctor_reports_expiring_certificate_and_unreachable_member() {
    let dir = TempDir::new("doctor-tls");
    let ca = TestCa::new(dir.path(), "ca");
    let flags = format!("--cacert={}", ca.file());
    for (days, expected) in [
        (10, vec!["warning certificate default", "note size "]),
        (2, vec!["critical certificate default", "note size "]),
        (100, vec!["note size "]),
    ] {
        let spec =
            CertSpec { days: Some((-1, days)), ..CertSpec::both("server", "etcd", &["127.0.0.1"]) };
        let pair = ca.issue(&spec).flags("cert-file", "key-file");
        let launch =
            Launch::new(&oxetcd_binary(), &dir.join(&format!("data{days}"))).with_tls(true, false);
        let server = launch.with_flags(&[pair[0].as_str(), pair[1].as_str()]).start();
        let report = assert_findings(
            dir.path(),
            &format!("{flags} --endpoints={}", server.client_url()),
            &expected,
        );
        let days_left =
            report["members"][0]["certificateDays"].as_i64().expect("expected a JSON integer");
        assert!((days - 1..=days).contains(&days_left), "{report:#}");
    }
    let dead = free_ports().0;
    let report = assert_findings(
        dir.path(),
        &format!("--endpoints=127.0.0.1:{dead}"),
        &["critical unreachable ", &format!("critical unreachable 127.0.0.1:{dead}")],
    );
    assert_eq!(report["members"][0]["reachable"], false);
}

#[test]
fn doctor_warns_before_quota_is_reached_and_reports_alarm() {
    let dir = TempDir::new("doctor-quota");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_flags(&["--quota-backend-bytes=500000"])
        .start();
    let flags = format!("--endpoints={}", server.client_url());
    let value = vec![b'v'; 20_000];
    let mut warned = false;
    wait_until("a full database", || {
        let output = run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&format!("{flags} {LONG_TIMEOUT} put filler")),
            &value,
        );
        let all = findings(&run_doctor(dir.path(), &flags).0);
        warned |= all.contains(&"warning quota default".to_owned())
            || all.contains(&"critical quota default".to_owned());
        assert!(
            output.code == Some(0) || output.err.contains("database space exceeded"),
            "{output:?}"
        );
        (output.code != Some(0)).then_some(())
    });
    assert!(warned, "check doctor should warn before the quota is reached");
    let report = run_doctor(dir.path(), &flags).0;
    assert!(findings(&report).contains(&"critical alarm default".to_owned()), "{report:#}");
    assert!(report.to_string().contains("a compaction would free about"), "{report:#}");
}

#[test]
fn top_prints_one_plain_frame_without_terminal() {
    net::run(None, async {
        let dir = TempDir::for_cluster("top");
        let mut cluster = TestCluster::bootstrap(
            &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
            dir.path(),
            &[],
        );
        cluster.assert_consistent().await;
        let leader = cluster.leader().await;
        cluster.kill((leader + 1) % 3);
        let leader = format!("m{}", cluster.leader().await + 1);
        let line = split_args(&format!(
            "--endpoints={} {LONG_TIMEOUT} top --once",
            cluster.urls().join(",")
        ));
        let shown = wait_until("two responding members", || {
            let output = run_tool(&our_etcdctl(), dir.path(), &[], &line, b"");
            let head = output.out.lines().nth(1).unwrap_or_default().to_owned();
            let matches = head.starts_with(&format!("2 of 3 up; leader: {leader}, term "))
                && head.ends_with("leases: 0");
            matches.then_some(output)
        });
        assert_eq!((shown.code, shown.err.as_str()), (Some(0), ""), "{shown:?}");
        assert!(
            shown.out.starts_with("Clients can read and write, but not through m"),
            "{shown:?}"
        );
        assert!(
            !shown.out.contains('\x1b'),
            "the output should have no escape sequences: {shown:?}"
        );
        assert!(shown.out.lines().all(|line| line.chars().count() <= 80), "{shown:?}");

        let (problems, tables) = shown.out.split_once("\nMEMBER").expect("no table of members");
        assert!(
            problems.contains("CRITICAL unreachable") && problems.contains("Fix:"),
            "{shown:?}"
        );

        let lines: Vec<&str> = tables.lines().take_while(|line| !line.is_empty()).collect();
        assert_eq!(lines.len(), 4, "{shown:?}");
        assert_eq!(
            lines.iter().filter(|line| line.contains("  down for ")).count(),
            1,
            "{shown:?}"
        );
        assert!(
            lines.iter().any(|line| line.starts_with(&leader) && line.contains("leader  ")),
            "{shown:?}"
        );
    });
}

/// Runs `top` in a pseudo-terminal created by `script`, sorts, and quits it by sending `q`.
#[test]
fn top_quits_on_q_and_restores_terminal() {
    let dir = TempDir::new("top-terminal");
    let has_script = Command::new("script").arg("--version").output().is_ok();
    if !has_script {
        oxetcd_e2e::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let line = format!(
        "{} --endpoints={} top --interval=1h; stty -a",
        our_etcdctl().display(),
        server.client_url()
    );
    let mut child = Command::new("script")
        .args(["-qefc", &line, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("failed to run the command");
    let (mut screen, shown) =
        (child.stdout.take().expect("stdio should be piped"), Arc::new(Mutex::new(Vec::new())));
    let buffer = shown.clone();
    let reader = std::thread::spawn(move || {
        let mut chunk = [0; 4096];
        while let Ok(read @ 1..) = screen.read(&mut chunk) {
            buffer.lock().expect("the mutex is poisoned").extend_from_slice(&chunk[..read]);
        }
    });
    let text = || oxetcd_e2e::process::text(&shown.lock().expect("the mutex is poisoned"));
    wait_until("a frame", || text().contains("MEMBER").then_some(()));
    let mut keyboard = child.stdin.take().expect("stdio should be piped");

    keyboard.write_all(b"\x1b[C").expect("write failed");
    wait_until("a sorted column", || text().contains('▲').then_some(()));

    keyboard.write_all(b"q").expect("write failed");
    let status =
        wait_until("top to exit", || child.try_wait().expect("failed to wait for the process"));
    drop(keyboard);
    reader.join().expect("the thread panicked");
    let out = text();
    assert!(status.success(), "{out}");
    for text in ["\x1b[?1049h", "MEMBER", "default", "\x1b[?1049l"] {
        assert!(out.contains(text), "no {text:?}: {out}");
    }
    let after = out.rsplit("\x1b[?1049l").next().unwrap_or_default();
    assert!(
        after.contains(" echo ") && after.contains(" icanon "),
        "the terminal settings were not restored: {after}"
    );
}

#[test]
fn doctor_rejects_invalid_formats_and_arguments() {
    let dir = TempDir::new("doctor-formats");
    for (line, code) in [("check doctor -w table", 4), ("check doctor now", 128)] {
        let output = run_tool(&our_etcdctl(), dir.path(), &[], &split_args(line), b"");
        assert_eq!(output.code, Some(code), "{output:?}");
    }
}
