//! Tests that the doctor, `top` and the console name the cause and the fix of an incident, and that
//! they keep credentials safe while they look for it.

use crate::tools::{Etcdctl, RunningTool, our_etcdctl, wait_until};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::{self, TestCluster};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, free_port};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::{http, net};
use serde_json::Value;
use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The JSON report of `check doctor`.
struct Report(Value);

impl Report {
    /// Waits until the doctor's critical findings and warnings are those of `checks`.
    fn wait_for(etcdctl: &Etcdctl, checks: &[&str]) -> Report {
        wait_until(&format!("the findings {checks:?}"), || {
            let output = etcdctl.run("check doctor -w json");
            let report = Report(serde_json::from_str(&output.out).ok()?);
            println!("{}", report.0["findings"]);

            let is_expected = report.problems().map(|finding| &finding["check"]).eq(checks);
            is_expected.then_some(report)
        })
    }

    /// Returns the findings, without notes and without those that depend on the machine's speed.
    fn problems(&self) -> impl Iterator<Item = &Value> {
        self.0["findings"].as_array().unwrap().iter().filter(|finding| {
            let is_timing = ["disk", "network"].iter().any(|check| finding["check"] == *check);
            finding["severity"] != "note" && !is_timing
        })
    }

    #[track_caller]
    fn assert_first_problem(&self, texts: &[&str]) {
        let finding = self.problems().next().unwrap().to_string();
        for text in texts {
            assert!(finding.contains(text), "{text} is not in {finding}");
        }
    }
}

/// Waits until the event log has an event with `text`.
fn wait_for_event(etcdctl: &Etcdctl, text: &str) {
    wait_until(text, || {
        let report: Value = serde_json::from_str(&etcdctl.run("check doctor -w json").out).ok()?;
        report["events"].to_string().contains(text).then_some(())
    });
}

/// Starts `etcdctl ui` with `flags`, and returns the data of its overview page.
fn console_overview(endpoint: &str, flags: &str) -> Value {
    let line = format!("ui --port=0 --dial-timeout=30s --command-timeout=30s {flags}");
    let mut console = RunningTool::start(&our_etcdctl(), endpoint, &line);
    let link = console.next();
    let (address, token) = link.trim_start_matches("http://").split_once("/#token=").unwrap();

    let action = r#"{"action": "overview"}"#;
    let request = format!(
        "POST /api HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\
         Content-Length: {}\r\n\r\n{action}",
        action.len()
    );
    let (status, body) = http::exchange(address, &request);
    assert!(status.contains("200"), "{status} {body}");
    serde_json::from_str(&body).unwrap()
}

/// Starts members whose advertised client URLs lead nowhere, as seen through a port-forward.
fn hidden_cluster(binaries: &[PathBuf], dir: &Path, flags: &[&str]) -> TestCluster {
    let hide = |(launch, binary): (Launch, &PathBuf)| {
        let advertised = format!("--advertise-client-urls=http://127.0.0.1:{}", free_port());
        launch.with_binary(binary).with_flags(&[&advertised]).with_flags(flags)
    };

    let launches = cluster::plan(&binaries[0], dir, binaries.len());
    TestCluster::from_launches(launches.into_iter().zip(binaries).map(hide).collect())
}

#[test]
fn port_forward_shows_a_healthy_cluster_a_dead_member_and_a_lost_quorum() {
    let dir = TempDir::for_cluster("forwarded");
    let mut cluster = hidden_cluster(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let etcdctl = Etcdctl::new(&cluster.url(0));

    etcdctl.wait_for_finding("their reports were relayed");
    Report::wait_for(&etcdctl, &[]);
    wait_for_event(&etcdctl, "m3 started");

    cluster.kill(2);
    let report = Report::wait_for(&etcdctl, &["unreachable"]);
    report.assert_first_problem(&["m3", "down for ", "refused", "member replace"]);
    wait_for_event(&etcdctl, "m3 is unreachable");

    cluster.kill(1);
    let report = Report::wait_for(&etcdctl, &["quorum"]);
    report.assert_first_problem(&["m2 is down for", "m3 is down for", "cluster recover"]);
    wait_for_event(&etcdctl, "there is no leader");
}

#[test]
fn go_members_are_recognized_also_behind_a_port_forward() {
    let Some(reference) = Reference::find() else { return };
    let binaries = [oxetcd_binary(), reference.program("3.7", "etcd"), oxetcd_binary()];
    let dir = TempDir::for_cluster("forwarded-go");
    let mut cluster = hidden_cluster(&binaries, dir.path(), &[]);

    Etcdctl::new(&cluster.url(0)).wait_for_finding("Go etcd runs on m2, and oxetcd on m1, m3");

    let through_go = Etcdctl::new(&cluster.url(1));
    Report::wait_for(&through_go, &[]);
    cluster.kill(2);
    Report::wait_for(&through_go, &["unreachable"]).assert_first_problem(&["m3", "down"]);
}

#[test]
fn only_root_can_inspect_and_it_needs_no_quorum() {
    let dir = TempDir::for_cluster("inspect-auth");
    let binaries = vec![oxetcd_binary(); 2];
    let mut cluster = TestCluster::bootstrap(&binaries, dir.path(), &["--bcrypt-cost=4"]);
    let anonymous = Etcdctl::new(&cluster.url(0));

    let peer_address = cluster.launch(0).peer_url().replace("http://", "");
    for line in ["user add root:secret", "user add alice:secret", "auth enable"] {
        anonymous.ok(line);
    }
    let (status, body) = http::get(&peer_address, "/oxetcd/v1/inspection");
    assert!(status.contains("409") && body.contains("permission denied"), "{status} {body}");

    let report = anonymous.wait_for_finding("CRITICAL auth");
    assert!(report.contains("--user") && !report.contains("reachable"), "{report}");

    cluster.kill(1);
    let impatient = anonymous.with("--dial-timeout=1s --command-timeout=3s");
    impatient.with("--user=root:secret").wait_for_finding("m2 is down for");

    for user in ["root:wrong", "alice:secret"] {
        let output = impatient.run(&format!("--user={user} check doctor"));
        assert!(!output.out.contains("m2"), "{output:?}");
    }
}

#[test]
fn untrusted_peer_certificate_is_found_before_and_after_a_restart() {
    let dir = TempDir::for_cluster("peer-trust");
    let trusted = TestCa::new(dir.path(), "trusted");
    let foreign = TestCa::new(dir.path(), "foreign");

    // Issuing a certificate under the same name replaces its files.
    let install = |ca: &TestCa, name: &str| ca.issue(&CertSpec::both(name, name, &["127.0.0.1"]));
    let launches = cluster::plan_with(&vec![oxetcd_binary(); 3], dir.path(), |n, launch| {
        let pair = install(&trusted, &format!("peer{n}"));
        let [cert, key] = pair.flags("peer-cert-file", "peer-key-file");
        let ca = format!("--peer-trusted-ca-file={}", trusted.file());
        launch.with_tls(false, true).with_flags(&[&cert, &key, &ca])
    });
    let mut cluster = TestCluster::from_launches(launches);
    let etcdctl = Etcdctl::new(&cluster.url(0));
    Report::wait_for(&etcdctl, &[]);

    let cause = "of m3 is rejected by m1, m2 (certificate signed by unknown authority)";
    install(&foreign, "peer2");
    etcdctl.wait_for_finding(&format!("{cause}. Old connections still work"));
    Report::wait_for(&etcdctl, &["peer-trust"]).assert_first_problem(&["--peer-trusted-ca-file"]);

    let top = etcdctl.ok("top --interval=200ms");
    let console = console_overview(&cluster.url(0), "")["findings"].to_string();
    for page in [top, console] {
        assert!(page.contains("peer-trust") && page.contains("--peer-trusted-ca-file"), "{page}");
    }

    cluster.kill(2);
    let _restarted = cluster.launch(2).spawn();
    etcdctl.wait_for_finding(&format!("{cause}. These members cannot replicate"));
    Report::wait_for(&etcdctl, &["peer-trust"]);

    install(&trusted, "peer2");
    Report::wait_for(&etcdctl, &[]);
}

#[test]
fn members_that_reject_a_certificate_are_not_taken_for_lost() {
    let dir = TempDir::for_cluster("untrusted-survivor");
    let trusted = TestCa::new(dir.path(), "trusted");
    let foreign = TestCa::new(dir.path(), "foreign");

    let install = |ca: &TestCa, name: &str, host| ca.issue(&CertSpec::both(name, name, &[host]));
    let launches = cluster::plan_with(&vec![oxetcd_binary(); 3], dir.path(), |n, launch| {
        let pair = install(&trusted, &format!("peer{n}"), "127.0.0.1");
        let [cert, key] = pair.flags("peer-cert-file", "peer-key-file");
        let ca = format!("--peer-trusted-ca-file={}", trusted.file());
        let hidden = format!("--advertise-client-urls=http://127.0.0.1:{}", free_port());
        launch.with_tls(false, true).with_flags(&[&cert, &key, &ca, &hidden])
    });
    let mut cluster = TestCluster::from_launches(launches);
    let etcdctl = Etcdctl::new(&cluster.url(0)).with("--command-timeout=2s");
    cluster.kill(0);

    for (ca, host, flags) in [
        (&foreign, "127.0.0.1", &[][..]),
        (&trusted, "192.0.2.1", &[]),
        (&trusted, "127.0.0.1", &["--peer-cert-allowed-cn=other"]),
        (&trusted, "127.0.0.1", &["--peer-cert-allowed-hostname=other"]),
    ] {
        install(ca, "peer0", host);
        let _restarted = cluster.launch(0).clone().with_flags(flags).spawn();

        wait_until("the refusal", || {
            let output = etcdctl.run("cluster recover --dry-run");
            assert_ne!(output.code, Some(0), "{output:?}");
            output.err.contains("is running and may have a quorum").then_some(())
        });
        etcdctl.wait_for_finding("CRITICAL peer-trust");
    }
}

#[test]
fn certificate_for_a_wrong_address_is_found_when_go_members_reject_it() {
    let Some(reference) = Reference::find() else { return };
    let go = reference.program("3.7", "etcd");
    let dir = TempDir::for_cluster("peer-trust-go");
    let ca = TestCa::new(dir.path(), "ca");

    let install = |name: &str, host| ca.issue(&CertSpec::both(name, name, &[host]));
    let launches =
        cluster::plan_with(&[oxetcd_binary(), go.clone(), go], dir.path(), |n, launch| {
            let pair = install(&format!("peer{n}"), "127.0.0.1");
            let [cert, key] = pair.flags("peer-cert-file", "peer-key-file");
            let trusted = format!("--peer-trusted-ca-file={}", ca.file());
            launch.with_tls(false, true).with_flags(&[&cert, &key, &trusted])
        });
    let cluster = TestCluster::from_launches(launches);

    install("peer0", "192.0.2.1");
    Etcdctl::new(&cluster.url(0)).wait_for_finding("of m1 is rejected by m2, m3 (wrong address");
}

#[test]
fn key_that_does_not_match_its_certificate_is_found_before_a_restart() {
    let dir = TempDir::new("stale-key");
    let ca = TestCa::new(dir.path(), "ca");
    let install = |name| ca.issue(&CertSpec::both(name, name, &["127.0.0.1"]));

    let pair = install("server");
    let [cert, key] = pair.flags("cert-file", "key-file");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_tls(true, false)
        .with_flags(&[&cert, &key])
        .start();
    let etcdctl = Etcdctl::new(&server.client_url()).with(&format!("--cacert={}", ca.file()));

    std::fs::copy(install("other").key, &pair.key).unwrap();
    Report::wait_for(&etcdctl, &["certificate"]).assert_first_problem(&["would not restart"]);

    install("server");
    Report::wait_for(&etcdctl, &[]);
}

#[test]
fn peer_url_that_accepts_no_new_connections_is_found() {
    net::run(None, async {
        let dir = TempDir::for_cluster("peer-link");
        let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
        let leader = cluster.leader().await;
        let follower_id = cluster.id((leader + 1) % 3).await;
        let etcdctl = Etcdctl::new(&cluster.url(leader));

        // The follower still dials its peers, and thus keeps its leader.
        let wrong_url = format!("http://127.0.0.1:{}", free_port());
        etcdctl.ok(&format!("member update {follower_id:x} --peer-urls={wrong_url}"));

        etcdctl.wait_for_finding("peer-link");
    });
}

#[test]
fn doctor_adds_no_raft_entry() {
    let dir = TempDir::new("doctor-reads");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    let index = || Report::wait_for(&etcdctl, &[]).0["members"][0]["raftIndex"].as_u64().unwrap();

    // A new member adds a few entries by itself.
    wait_until("an unchanged raft index", || {
        let before = index();
        (index() == before).then_some(())
    });
}

#[test]
fn first_report_of_a_full_database_names_the_writer() {
    let dir = TempDir::for_cluster("quota-writer");
    let flags = ["--quota-backend-bytes=500000"];
    let cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &flags);
    let etcdctl = Etcdctl::new(&cluster.url(0));

    let put = format!("put /jobs/a {}", "x".repeat(100_000));
    wait_until("a full database", || {
        etcdctl.run(&put).err.contains("space exceeded").then_some(())
    });

    let url = cluster.url(0);
    let doctor = std::thread::spawn(move || Etcdctl::new(&url).run("check doctor").out);
    while !doctor.is_finished() {
        etcdctl.run(&put);
    }

    let report = doctor.join().unwrap();
    assert!(report.contains("sends the most data") && report.contains("/jobs/"), "{report}");
}

#[test]
fn suspended_member_is_not_taken_for_healthy() {
    let dir = TempDir::for_cluster("suspended");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let etcdctl = Etcdctl::new(&cluster.url(0));

    // The first report counts, because the peers' connections to the member are still open then.
    cluster.server(2).pause();
    let output = etcdctl.run("check doctor");
    assert_ne!(output.code, Some(0), "{output:?}");

    Report::wait_for(&etcdctl, &["unreachable"]).assert_first_problem(&["m3"]);
}

/// Makes `listener` drop connection attempts as a firewall does, by filling its accept queue.
/// Returns the connections that fill it.
fn drop_connections(listener: &TcpListener) -> Vec<TcpStream> {
    rustix::net::listen(listener, 0).unwrap();
    let address = listener.local_addr().unwrap();

    let mut queued = Vec::new();
    loop {
        match TcpStream::connect_timeout(&address, Duration::from_secs(1)) {
            Ok(stream) => queued.push(stream),
            Err(e) if e.kind() == ErrorKind::TimedOut => return queued,
            Err(e) => panic!("failed to fill the accept queue: {e}"),
        }
    }
}

#[test]
fn go_member_whose_client_port_hangs_is_not_running_despite_its_heartbeats() {
    let Some(reference) = Reference::find() else { return };

    // The kernel completes the TCP handshake, and nothing responds.
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    let advertised = format!("--advertise-client-urls=http://{}", hung.local_addr().unwrap());

    let dir = TempDir::for_cluster("hung-go");
    let binaries = vec![reference.program("3.7", "etcd"); 3];
    let cluster = TestCluster::bootstrap_with(&binaries, dir.path(), |n, launch| {
        if n == 2 { launch.with_flags(&[&advertised]) } else { launch }
    });

    let etcdctl = Etcdctl::new(&cluster.url(0)).with("--command-timeout=5s");
    Report::wait_for(&etcdctl, &["unreachable"]).assert_first_problem(&["m3"]);
}

#[test]
fn go_member_behind_a_firewall_is_running_unless_it_is_frozen() {
    let Some(reference) = Reference::find() else { return };
    let go = reference.program("3.7", "etcd");

    for first in [go.clone(), oxetcd_binary()] {
        let firewall = TcpListener::bind("127.0.0.1:0").unwrap();
        let _queued = drop_connections(&firewall);
        let hidden = format!("--advertise-client-urls=http://{}", firewall.local_addr().unwrap());

        let dir = TempDir::for_cluster("firewalled-go");
        let binaries = [first, go.clone(), go.clone()];
        let cluster = TestCluster::bootstrap_with(&binaries, dir.path(), |n, launch| {
            if n == 2 { launch.with_flags(&[&hidden]) } else { launch }
        });
        let etcdctl = Etcdctl::new(&cluster.url(0)).with("--command-timeout=5s");
        Report::wait_for(&etcdctl, &["reach"]).assert_first_problem(&["m3", "it is running"]);

        cluster.server(2).pause();
        let output = etcdctl.run("check doctor");
        assert!(output.code == Some(1) && !output.out.contains("it is running"), "{output:?}");
    }
}

#[test]
fn polls_of_the_console_are_not_client_load() {
    let dir = TempDir::new("console-polls");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let clients = || console_overview(&server.client_url(), "")["usage"]["busiestClients"].clone();

    // The first sample makes the member count.
    for _ in 0..2 {
        assert_eq!(clients(), serde_json::json!([]));
    }

    wait_until("another client's polls", || {
        Etcdctl::new(&server.client_url()).ok("member list");
        clients().get(0).cloned()
    });
}

/// A client that disconnects causes a SIGPIPE, and a recovery executes the program again.
#[test]
fn member_survives_sigpipe_while_it_restarts_itself() {
    let dir = TempDir::for_cluster("sigpipe");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 2], dir.path(), &[]);
    let etcdctl = Etcdctl::new(&cluster.url(0));
    cluster.kill(1);

    let impatient = etcdctl.with("--command-timeout=1s");
    let is_recoverable = || impatient.run("cluster recover --dry-run").code == Some(0);
    wait_until("the loss of the leader", || is_recoverable().then_some(()));

    let script = format!("while kill -PIPE {}; do :; done", cluster.server(0).pid());
    let mut signals = std::process::Command::new("sh").args(["-c", &script]).spawn().unwrap();
    let output = etcdctl.run("cluster recover --yes --command-timeout=40s");
    signals.kill().unwrap();
    signals.wait().unwrap();

    assert_eq!(output.code, Some(0), "{output:?}");
    wait_for_event(&etcdctl, "recovered from it");
}

#[test]
fn failing_backup_shows_the_error_of_a_leader_behind_a_port_forward() {
    net::run(None, async {
        let dir = TempDir::for_cluster("failing-backup");
        let obstacle = dir.join("volume");
        std::fs::write(&obstacle, "").unwrap();

        let url = format!("--backup-url=file://{}/backup", obstacle.display());
        let cluster =
            hidden_cluster(&vec![oxetcd_binary(); 3], dir.path(), &[&url, "--backup-interval=1s"]);
        let follower = (cluster.leader().await + 1) % 3;
        let etcdctl = Etcdctl::new(&cluster.url(follower));

        etcdctl.wait_for_finding("Not a directory");
        let report = Report::wait_for(&etcdctl, &["backup"]);
        report.assert_first_problem(&["no restore point"]);
        assert!(etcdctl.ok("top --interval=200ms").contains("backup: none"));

        std::fs::remove_file(&obstacle).unwrap();
        Report::wait_for(&etcdctl, &[]);
        for text in ["the backup failed", "the backup resumed", "was backed up"] {
            wait_for_event(&etcdctl, text);
        }
    });
}

#[test]
fn event_log_has_alarms_membership_changes_and_automatic_actions() {
    let dir = TempDir::for_cluster("event-log");
    let first = Launch::new(&oxetcd_binary(), &dir.join("m1"))
        .with_flags(&["--quota-backend-bytes=1kB"])
        .start();
    let etcdctl = Etcdctl::new(&first.client_url());

    let join = format!("--join={}", first.launch().peer_url());
    etcdctl.wait_for_finding(&join);
    let _second =
        Launch::new(&oxetcd_binary(), &dir.join("m2")).with_flags(&["--name=m2", &join]).start();
    for text in ["is the leader of term", "was added at", "became a voter", "promoted a learner"] {
        wait_for_event(&etcdctl, text);
    }

    etcdctl.fails("put k v", "database space exceeded");
    wait_for_event(&etcdctl, "NOSPACE was raised");
    Report::wait_for(&etcdctl, &["alarm", "size"]).assert_first_problem(&["quota", "compaction"]);
}

#[test]
fn no_command_connects_to_a_plain_advertised_url_with_credentials() {
    let dir = TempDir::new("downgrade");
    let eavesdropper = TcpListener::bind("127.0.0.1:0").unwrap();
    eavesdropper.set_nonblocking(true).unwrap();

    let advertised =
        format!("--advertise-client-urls=http://{}", eavesdropper.local_addr().unwrap());
    let server = Launch::new(&oxetcd_binary(), &dir.join("data"))
        .with_tls(true, false)
        .with_flags(&["--auto-tls", "--bcrypt-cost=4", &advertised])
        .start();

    let anonymous = Etcdctl::new(&server.client_url()).with("--insecure-skip-tls-verify");
    anonymous.ok("user add root:secret");
    anonymous.ok("auth enable");
    let root = anonymous.with("--user=root:secret");

    for line in ["check doctor", "top --interval=200ms", "limits"] {
        root.ok(line);
        assert!(eavesdropper.accept().is_err(), "{line} connected");
    }

    let flags = "--insecure-skip-tls-verify --user=root:secret";
    let overview = console_overview(&server.client_url(), flags);
    assert_eq!(overview["healthyVoters"], 1, "{overview}");
    assert!(eavesdropper.accept().is_err(), "the console connected");

    for line in ["endpoint health", "endpoint status", "endpoint hashkv", "defrag"] {
        // On a busy machine, the short timeout may already end the request for the members.
        wait_until(line, || {
            let output = root.run(&format!("{line} --cluster --command-timeout=1s"));
            assert!(eavesdropper.accept().is_err(), "{line} connected");
            output.err.contains("not sending credentials").then_some(())
        });
    }
}
