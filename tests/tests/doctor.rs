//! Tests `etcdctl check doctor` and `etcdctl top` against oxetcd clusters with injected faults, and against Go etcd clusters if `OXETCD_REFERENCE` is set.

mod tools;

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask as requests;
use oxetcd_tests::certs::{Authority, Wish};
use oxetcd_tests::cluster::{PATIENCE, Seats, with_learner};
use oxetcd_tests::net;
use oxetcd_tests::places::{Reference, our_etcd};
use oxetcd_tests::process::{Launch, free_ports};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tools::{HINT, ask, our_etcdctl, our_etcdutl, until, words};

/// A command timeout that is long enough to tolerate a stalled test machine.
const PATIENT: &str = "--command-timeout=20s";

/// Runs `check doctor` and returns its JSON report and exit code.
fn examine(folder: &Path, flags: &str) -> (Value, Option<i32>) {
    let said = ask(&our_etcdctl(), folder, &[], &words(&format!("{flags} {PATIENT} check doctor -w json")), b"");
    assert!(!said.err.contains(HINT), "check doctor should not print a hint in addition to its findings: {said:?}");
    let seen: Value = serde_json::from_str(&said.out).unwrap_or_else(|e| panic!("{e}: {said:?}"));
    let critical = seen["critical"].as_u64().expect("expected a JSON integer");
    assert_eq!(said.code, Some(i32::from(critical > 0)), "{said:?}");
    (seen, said.code)
}

/// Formats each finding as `severity check member`. Omits disk, network and lag findings, which depend on the machine.
fn findings(seen: &Value) -> Vec<String> {
    let all = seen["findings"].as_array().expect("findings").iter();
    let told = all.filter(|finding| !matches!(finding["check"].as_str(), Some("disk" | "network" | "lag")));
    let text = |finding: &Value, name: &str| finding[name].as_str().expect("expected a JSON string").to_owned();
    told.map(|f| format!("{} {} {}", text(f, "severity"), text(f, "check"), text(f, "member"))).collect()
}

/// Reruns `check doctor` until it reports exactly the expected findings. Retries are needed because a stall can briefly cost the cluster its leader, and the cluster version is set a few seconds after startup.
fn assert_findings(folder: &Path, flags: &str, wanted: &[&str]) -> Value {
    let mut last = Value::Null;
    let seen = until_or(wanted, &mut last, || examine(folder, flags).0);
    seen.unwrap_or_else(|| panic!("expected findings {wanted:?} with {flags}, got: {last:#}"))
}

fn until_or(wanted: &[&str], last: &mut Value, mut look: impl FnMut() -> Value) -> Option<Value> {
    let end = Instant::now() + PATIENCE;
    while Instant::now() < end {
        *last = look();
        if findings(last) == wanted {
            return Some(last.clone());
        }
        println!("retrying; current findings: {:?}", findings(last));
        std::thread::sleep(Duration::from_millis(100));
    }
    None
}

fn programs() -> Vec<PathBuf> {
    let gos = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    [our_etcd()].into_iter().chain(gos).collect()
}

#[test]
fn a_healthy_cluster_is_told_from_one_with_a_dead_member_and_one_without_quorum() {
    for (program, has_users) in programs().iter().flat_map(|program| [(program, false), (program, true)]) {
        net::run(None, async {
            let folder = TempDir::for_cluster("doctor");
            let mut seats = Seats::found(&vec![program.clone(); 3], folder.path(), &[]);
            seats.agree().await;
            // One endpoint is enough, because `check doctor` finds the others in the member list.
            let mut flags = format!("--endpoints={}", seats.url(0));
            if has_users {
                for line in ["user add root:secret", "auth enable"] {
                    done(folder.path(), &format!("{flags} {PATIENT} {line}"));
                }
                flags += " --user=root:secret";
            }
            let seen = assert_findings(folder.path(), &flags, &[]);
            let members = seen["members"].as_array().expect("members");
            assert_eq!(members.len(), 3);
            for member in members {
                assert_eq!(member["answers"], true, "{member}");
                assert_eq!(member["hash"], members[0]["hash"], "{seen:#}");
                assert_eq!(member["version"], "3.7.5");
                assert!(member["clockOffsetSeconds"].is_number() && member["roundTripSeconds"].is_number(), "{member}");
            }
            let line = words(&format!("{flags} {PATIENT} check doctor"));
            let said = ask(&our_etcdctl(), folder.path(), &[], &line, b"");
            assert_eq!(said.out.matches(": follower, version 3.7.5").count(), 2, "{said:?}");

            seats.kill(2);
            let seen = assert_findings(folder.path(), &flags, &["critical unreachable m3"]);
            let dead = seats.url(2);
            let found = seen["findings"].as_array().expect("findings").iter().find(|f| f["check"] == "unreachable");
            let found = found.expect("expected an `unreachable` finding")["found"].as_str().expect("expected a JSON string").to_owned();
            assert_eq!(found, format!("{dead} is unreachable: connection refused"));
            seats.kill(1);
            let all = ["critical quorum ", "critical unreachable m2", "critical unreachable m3"];
            // With auth enabled, only the lost quorum is reported: listing members requires a login, and a login requires a leader.
            assert_findings(folder.path(), &flags, &all[..if has_users { 1 } else { 3 }]);
            let all = flags.replace(&seats.url(0), &seats.urls().join(","));
            let seen = examine(folder.path(), &all).0;
            assert!(findings(&seen).contains(&"critical quorum ".to_owned()), "{seen:#}");
            let line = words(&format!("{all} endpoint health -w json"));
            let health = ask(&our_etcdctl(), folder.path(), &[], &line, b"");
            assert!(health.code == Some(1) && health.out.contains(r#""health":false"#), "{health:?}");
        });
    }
}

fn done(folder: &Path, line: &str) {
    let said = ask(&our_etcdctl(), folder, &[], &words(line), b"");
    assert_eq!(said.code, Some(0), "{line}: {said:?}");
}

#[test]
fn members_of_an_even_cluster_with_a_learner_and_one_that_never_started_are_found() {
    net::run(None, async {
        let folder = TempDir::for_cluster("doctor-even");
        let seats = Seats::found(&[our_etcd(), our_etcd()], folder.path(), &[]);
        let flags = format!("--endpoints={}", seats.urls().join(","));
        assert_findings(folder.path(), &flags, &["warning size "]);
        let (wire, port) = (Wire::connect(&seats.url(0)).await, free_ports().0);
        let request = pb::MemberAddRequest { peer_ur_ls: vec![format!("http://127.0.0.1:{port}")], is_learner: true };
        // MemberAdd is rejected until the peers have been connected for 5 s.
        let added = async {
            loop {
                let added: Result<pb::MemberAddResponse, _> = wire.unary(requests::MEMBER_ADD, &request).await;
                if added.is_ok() {
                    break;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(120), added).await.expect("failed to add the learner");
        let seen = examine(folder.path(), &flags).0;
        let all = findings(&seen);
        assert!(all.iter().any(|finding| finding.starts_with("critical unstarted ")), "{seen:#}");
        assert!(all.contains(&"warning size ".to_owned()), "a learner must not count as a voter: {seen:#}");
    });
}

#[test]
fn members_restored_without_their_names_are_found() {
    let folder = TempDir::new("doctor-restored");
    let source = Launch::new(&our_etcd(), &folder.join("source")).start();
    done(folder.path(), &format!("--endpoints={} {PATIENT} snapshot save backup.db", source.client_url()));
    let servers = ["m1", "m2", "m3"].map(|name| {
        let restore = words(&format!("snapshot restore backup.db --data-dir {name}"));
        assert_eq!(ask(&our_etcdutl(), folder.path(), &[], &restore, b"").code, Some(0));
        Launch::new(&our_etcd(), &folder.join(name)).start()
    });
    let flags = format!("--endpoints={}", servers.each_ref().map(|server| server.client_url()).join(","));
    let seen = assert_findings(folder.path(), &flags, &["critical duplicate-id ", "note size "]);
    assert_eq!(seen["members"].as_array().expect("members").len(), 3, "{seen:#}");
    // Two addresses of the same server must not be reported as duplicate member IDs.
    let flags = format!("--endpoints={},localhost:{}", source.client_url(), source.launch().client_port);
    assert_findings(folder.path(), &flags, &["note size "]);
}

#[test]
fn stale_member_listed_first_does_not_speak_for_the_cluster() {
    net::run(None, async {
        let folder = TempDir::for_cluster("doctor-stale");
        let mut seats = Seats::found(&[our_etcd(), our_etcd(), our_etcd()], folder.path(), &[]);
        seats.agree().await;
        let stale = seats.url(0);
        // m1 is cut off and keeps the old member list, while m2 goes on as a cluster of one on other ports.
        seats.kill(2);
        seats.stop(1);
        let moved = Launch::new(&our_etcd(), &seats.launch(1).data_dir.clone());
        let current = moved.with_flags(&["--force-new-cluster"]).start();
        let flags = format!("--endpoints={stale},{}", current.client_url());
        let seen = assert_findings(folder.path(), &flags, &[&format!("critical unlisted {stale}"), "note size "]);
        assert!(!seen.to_string().contains("etcdutl recover"), "{seen:#}");
    });
}

#[test]
fn only_the_diverged_member_is_blamed() {
    net::run(None, async {
        let folder = TempDir::for_cluster("doctor-diverged");
        let mut seats = Seats::found(&[our_etcd(), our_etcd(), our_etcd()], folder.path(), &[]);
        seats.put_soon(0, "planted-key").await;
        seats.agree().await;
        seats.stop(1);
        let db = seats.launch(1).data_dir.join("member/snap/db");
        let mut bytes = std::fs::read(&db).expect("failed to read the file");
        while let Some(at) = bytes.windows(11).position(|window| window == b"planted-key") {
            bytes[at] = b'P';
        }
        std::fs::write(&db, bytes).expect("failed to write the file");
        seats.start(1);
        assert_findings(folder.path(), &format!("--endpoints={}", seats.url(0)), &["critical hash m2"]);
    });
}

#[test]
fn a_learner_is_noted() {
    net::run(None, async {
        let folder = TempDir::for_cluster("doctor-learner");
        let (voter, learner) = with_learner(&our_etcd(), folder.path()).await;
        let seen = assert_findings(
            folder.path(),
            &format!("--endpoints={}", voter.client_url()),
            &["note learner learner", "note size "],
        );
        assert_eq!(seen["members"][1]["learner"], true, "{seen:#}");
        learner.kill();
    });
}

#[test]
fn a_certificate_that_ends_soon_and_a_member_that_nobody_reaches_are_found() {
    let folder = TempDir::new("doctor-tls");
    let ca = Authority::new(folder.path(), "ca");
    let flags = format!("--cacert={}", ca.file());
    for (days, wanted) in [
        (10, vec!["warning certificate default", "note size "]),
        (2, vec!["critical certificate default", "note size "]),
        (100, vec!["note size "]),
    ] {
        let wish = Wish { days: Some((-1, days)), ..Wish::both("server", "etcd", &["127.0.0.1"]) };
        let pair = ca.issue(&wish).flags("cert-file", "key-file");
        let launch = Launch::new(&our_etcd(), &folder.join(&format!("data{days}"))).with_tls(true, false);
        let server = launch.with_flags(&[pair[0].as_str(), pair[1].as_str()]).start();
        let seen = assert_findings(folder.path(), &format!("{flags} --endpoints={}", server.client_url()), &wanted);
        let left = seen["members"][0]["certificateDays"].as_i64().expect("expected a JSON integer");
        assert!((days - 1..=days).contains(&left), "{seen:#}");
    }
    let dead = free_ports().0;
    let seen = assert_findings(
        folder.path(),
        &format!("--endpoints=127.0.0.1:{dead}"),
        &["critical unreachable ", &format!("critical unreachable 127.0.0.1:{dead}")],
    );
    assert_eq!(seen["members"][0]["answers"], false);
}

#[test]
fn a_small_quota_is_found_before_and_after_it_is_reached() {
    let folder = TempDir::new("doctor-quota");
    let server = Launch::new(&our_etcd(), &folder.join("data")).with_flags(&["--quota-backend-bytes=500000"]).start();
    let flags = format!("--endpoints={}", server.client_url());
    let value = vec![b'v'; 20_000];
    let mut warned = false;
    until("a full database", || {
        let said = ask(&our_etcdctl(), folder.path(), &[], &words(&format!("{flags} {PATIENT} put filler")), &value);
        let all = findings(&examine(folder.path(), &flags).0);
        warned |=
            all.contains(&"warning quota default".to_owned()) || all.contains(&"critical quota default".to_owned());
        assert!(said.code == Some(0) || said.err.contains("database space exceeded"), "{said:?}");
        (said.code != Some(0)).then_some(())
    });
    assert!(warned, "check doctor should warn before the quota is reached");
    let seen = examine(folder.path(), &flags).0;
    assert!(findings(&seen).contains(&"critical alarm default".to_owned()), "{seen:#}");
}

#[test]
fn top_shows_each_member_once_where_there_is_no_terminal() {
    net::run(None, async {
        let folder = TempDir::for_cluster("top");
        let mut seats = Seats::found(&[our_etcd(), our_etcd(), our_etcd()], folder.path(), &[]);
        seats.agree().await;
        let leader = seats.leader().await;
        seats.kill((leader + 1) % 3);
        let leader = format!("m{}", seats.leader().await + 1);
        let line = words(&format!("--endpoints={} {PATIENT} top --once", seats.urls().join(",")));
        let shown = until("two responding members", || {
            let said = ask(&our_etcdctl(), folder.path(), &[], &line, b"");
            let head = said.out.lines().next().unwrap_or_default().to_owned();
            let is_so = head.starts_with(&format!("3 members, 2 reachable; leader: {leader}, term "))
                && head.ends_with("leases: 0");
            is_so.then_some(said)
        });
        assert_eq!((shown.code, shown.err.as_str()), (Some(0), ""), "{shown:?}");
        assert!(!shown.out.contains('\x1b'), "the output should have no escape sequences: {shown:?}");
        let lines: Vec<&str> = shown.out.lines().collect();
        assert_eq!(lines.len(), 5, "{shown:?}");
        assert!(lines[1].starts_with("MEMBER") && lines[1].contains("WATCHERS"), "{shown:?}");
        assert_eq!(lines.iter().filter(|line| line.contains("  unreachable  ")).count(), 1, "{shown:?}");
        assert!(lines.iter().any(|line| line.starts_with(&leader) && line.contains("leader  ")), "{shown:?}");
    });
}

/// Runs `top` in a pseudo-terminal created by `script` and quits it by sending `q`.
#[test]
fn top_on_a_terminal_ends_with_q_and_leaves_the_screen_as_it_was() {
    let folder = TempDir::new("top-terminal");
    let is_there = Command::new("script").arg("--version").output().is_ok();
    if !is_there {
        oxetcd_tests::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let line = format!("{} --endpoints={} top --interval=1h; stty -a", our_etcdctl().display(), server.client_url());
    let mut child = Command::new("script")
        .args(["-qefc", &line, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("failed to run the command");
    let (mut screen, shown) = (child.stdout.take().expect("stdio should be piped"), Arc::new(Mutex::new(Vec::new())));
    let seen = shown.clone();
    let reader = std::thread::spawn(move || {
        let mut piece = [0; 4096];
        while let Ok(read @ 1..) = screen.read(&mut piece) {
            seen.lock().expect("the mutex is poisoned").extend_from_slice(&piece[..read]);
        }
    });
    let text = || oxetcd_tests::process::text(&shown.lock().expect("the mutex is poisoned"));
    until("a frame", || text().contains("q: quit").then_some(()));
    let mut keyboard = child.stdin.take().expect("stdio should be piped");
    keyboard.write_all(b"q").expect("write failed");
    let status = until("top to exit", || child.try_wait().expect("failed to wait for the process"));
    drop(keyboard);
    reader.join().expect("the thread panicked");
    let out = text();
    assert!(status.success(), "{out}");
    for text in ["\x1b[?1049h", "MEMBER", "default", "\x1b[?1049l"] {
        assert!(out.contains(text), "no {text:?}: {out}");
    }
    let after = out.rsplit("\x1b[?1049l").next().unwrap_or_default();
    assert!(after.contains(" echo ") && after.contains(" icanon "), "the terminal settings were not restored: {after}");
}

#[test]
fn the_doctors_wrong_formats_and_arguments_are_refused() {
    let folder = TempDir::new("doctor-formats");
    for (line, code) in [("check doctor -w table", 4), ("check doctor now", 128)] {
        let said = ask(&our_etcdctl(), folder.path(), &[], &words(line), b"");
        assert_eq!(said.code, Some(code), "{said:?}");
    }
}
