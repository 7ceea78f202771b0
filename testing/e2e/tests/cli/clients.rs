//! Tests `etcdctl clients`, and the doctor's findings about clients.

use crate::tools::{Etcdctl, RunningTool, our_etcdctl, wait_until};
use oxetcd_e2e::certs::{CertPair, CertSpec, TestCa};
use oxetcd_e2e::cluster::{self, CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, free_port};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::{http, scrape};
use serde_json::{Value, json};
use std::net::TcpStream;
use std::path::PathBuf;

/// Two CAs, of which the members trust both at first.
struct Pki {
    dir: TempDir,
    old: TestCa,
    new: TestCa,
}

impl Pki {
    fn new(label: &str) -> Pki {
        let dir = TempDir::for_cluster(label);
        let old = TestCa::new(dir.path(), "old-ca");
        let new = TestCa::new(dir.path(), "new-ca");

        let pki = Pki { dir, old, new };
        pki.trust(&[&pki.old, &pki.new]);
        pki
    }

    /// Replaces the members' `--trusted-ca-file`.
    fn trust(&self, cas: &[&TestCa]) {
        let pems = cas.iter().map(|ca| std::fs::read_to_string(ca.file()).unwrap());
        std::fs::write(self.dir.join("next.crt"), String::from_iter(pems)).unwrap();
        std::fs::rename(self.dir.join("next.crt"), self.dir.join("trusted.crt")).unwrap();
    }

    fn start(&self, binaries: &[PathBuf], flags: &[&str]) -> TestCluster {
        self.start_with(binaries, |launch| launch.with_flags(flags))
    }

    fn start_with(
        &self,
        binaries: &[PathBuf],
        configure: impl Fn(Launch) -> Launch,
    ) -> TestCluster {
        let server = self.new.issue(&CertSpec::both("server", "etcd", &["127.0.0.1", "localhost"]));
        let [cert, key] = server.flags("cert-file", "key-file");
        let trusted = format!("--trusted-ca-file={}", self.dir.join("trusted.crt").display());

        TestCluster::bootstrap_with(binaries, self.dir.path(), |_, launch| {
            let tls = [cert.as_str(), &key, &trusted, "--client-cert-auth"];
            configure(launch.with_tls(true, false).with_flags(&tls))
        })
    }

    fn flags(&self, client: &CertPair) -> String {
        format!("--cacert={} {}", self.new.file(), client.flags("cert", "key").join(" "))
    }

    fn admin(&self, cluster: &TestCluster) -> Etcdctl {
        let root = self.new.issue(&CertSpec::client("root", "root"));
        Etcdctl::new(&cluster.url(0)).with(&self.flags(&root))
    }

    /// Starts a client that watches the key `k` at `url`.
    fn watch(&self, url: &str, client: &CertPair) -> RunningTool {
        watch(url, &self.flags(client))
    }
}

fn watch(url: &str, flags: &str) -> RunningTool {
    RunningTool::start(&our_etcdctl(), url, &format!("--dial-timeout=30s {flags} watch k"))
}

fn report(etcdctl: &Etcdctl, command: &str) -> Value {
    let output = etcdctl.run(&format!("{command} -w json"));
    serde_json::from_str(&output.out).unwrap_or_else(|e| panic!("{e}: {output:?}"))
}

/// Waits until `command` succeeds, and returns its output. A busy member may miss its timeouts.
fn wait_for_success(etcdctl: &Etcdctl, command: &str) -> String {
    wait_until(command, || {
        let output = etcdctl.run(command);
        println!("{output:?}");
        assert!(!output.out.contains("CRITICAL client-rejected"), "{output:?}");
        (output.code == Some(0)).then_some(output.out)
    })
}

/// Waits until all members have listed their clients, and returns the report.
fn complete_report(etcdctl: &Etcdctl) -> Value {
    serde_json::from_str(&wait_for_success(etcdctl, "clients -w json")).unwrap()
}

/// Returns whether `value` has all fields of `pattern`.
fn matches(value: &Value, pattern: &Value) -> bool {
    match pattern.as_object() {
        Some(fields) => fields.iter().all(|(name, pattern)| matches(&value[name], pattern)),
        None => value == pattern,
    }
}

fn find(list: &Value, pattern: &Value) -> Option<Value> {
    list.as_array().unwrap().iter().find(|row| matches(row, pattern)).cloned()
}

/// Waits until the `list` of `etcdctl clients` has a row with the fields of `pattern`.
fn wait_for_row(etcdctl: &Etcdctl, list: &str, pattern: Value) -> Value {
    wait_until(&format!("{pattern} in {list}"), || {
        let report = report(etcdctl, "clients");
        println!("{report}");
        find(&report[list], &pattern)
    })
}

/// Waits until the doctor has a finding of `check`. Returns the report and the finding.
fn wait_for_finding(etcdctl: &Etcdctl, check: &str) -> (Value, Value) {
    wait_until(check, || {
        let report = report(etcdctl, "check doctor");
        println!("{}", report["findings"]);
        find(&report["findings"], &json!({"check": check})).map(|finding| (report, finding))
    })
}

/// Calls `attempt` until the doctor warns of rejected clients and says so in its first sentence.
/// Returns the finding.
fn wait_for_lockout<T>(etcdctl: &Etcdctl, attempt: impl Fn() -> T) -> Value {
    wait_until("a warning of rejected clients", || {
        let _client = attempt();
        let (doctor, finding) = wait_for_finding(etcdctl, "client-rejected");
        assert_ne!(finding["severity"], "critical");

        let headline = doctor["availability"].as_str().unwrap();
        let is_announced = headline.contains("others have failed to connect");
        (is_announced && finding["severity"] == "warning").then_some(finding)
    })
}

#[track_caller]
fn assert_contains(text: &Value, part: &str) {
    assert!(text.as_str().unwrap().contains(part), "{part} is not in {text}");
}

#[test]
fn client_that_a_ca_rotation_has_missed_is_found_before_and_after_a_restart() {
    let pki = Pki::new("clients-rotation");
    let mut cluster = pki.start(&vec![oxetcd_binary(); 3], &[]);
    let admin = pki.admin(&cluster);

    // While both CAs are trusted, the issuer shows who still needs the old one.
    let old = pki.old.issue(&CertSpec::client("api", "api-server"));
    let mut api_server = pki.watch(&cluster.url(1), &old);
    let certificate = json!({"name": "api-server", "issuer": "old-ca"});
    let row = wait_for_row(&admin, "clients", json!({"certificate": certificate, "watchers": 1}));
    let expected = json!({"member": "m2", "host": "127.0.0.1", "user": "api-server"});
    assert!(matches(&row, &expected) && row["reconnect"] == "accepted", "{row}");
    let doctor = wait_until("a healthy report that covers all clients", || {
        let doctor = report(&admin, "check doctor");
        let has_gaps = find(&doctor["findings"], &json!({"check": "clients"})).is_some();
        (doctor["availability"] == "Clients can read and write." && !has_gaps).then_some(doctor)
    });
    assert!(!doctor["findings"].to_string().contains("\"client-"), "{doctor}");

    // The open connection survives the end of the rotation.
    pki.trust(&[&pki.new]);
    let (doctor, finding) = wait_for_finding(&admin, "client-trust");
    assert_eq!(finding["severity"], "critical");
    assert_contains(&finding["problem"], "\"api-server\" at 127.0.0.1 (unknown_authority)");
    assert_contains(&doctor["availability"], "some could not connect again");

    admin.ok("put k v");
    assert_eq!(api_server.take(3), ["PUT", "k", "v"]);
    let table = wait_for_success(&admin, "clients");
    let first = table.lines().nth(2).unwrap();
    assert!(first.contains("old-ca") && first.ends_with("REFUSED: unknown_authority"), "{table}");

    // A restart locks the client out.
    cluster.stop(1);
    cluster.start(1);
    let rejected = json!({"certificate": certificate, "reason": "unknown_authority"});
    assert_eq!(wait_for_row(&admin, "rejections", rejected)["member"], "m2");
    let line = r#""cert-issuer":"old-ca","cert-name":"api-server""#;
    assert!(cluster.server(1).wait_for_log(line, CLUSTER_TIMEOUT), "{}", cluster.logs());

    let finding = wait_for_lockout(&admin, || ());
    assert_contains(&finding["problem"], "\"api-server\" at 127.0.0.1 (unknown_authority)");

    // Trusting the old CA again lets it back in.
    pki.trust(&[&pki.old, &pki.new]);
    wait_for_row(&admin, "clients", json!({"certificate": certificate, "reconnect": "accepted"}));
}

#[test]
fn expiring_certificate_is_found_and_its_revocation_ends_the_watch() {
    let pki = Pki::new("clients-expiry");
    let crl = pki.new.revoke("clients", &[]);
    let cluster = pki.start(&[oxetcd_binary()], &[&format!("--client-crl-file={}", crl.display())]);
    let admin = pki.admin(&cluster);

    let aging =
        pki.new.issue(&CertSpec { days: Some((-360, 5)), ..CertSpec::client("app", "app") });
    let client = pki.watch(&cluster.url(0), &aging);
    let (_, finding) = wait_for_finding(&admin, "client-certificate");
    assert_eq!(finding["severity"], "warning");
    assert_contains(&finding["problem"], "\"app\" at 127.0.0.1 (expires in ");

    pki.new.revoke("clients", &[&aging]);
    let is_listed = || find(&complete_report(&admin)["clients"], &json!({"user": "app"}));
    wait_until("the end of the connection", || is_listed().is_none().then_some(()));
    wait_for_row(&admin, "rejections", json!({"reason": "revoked"}));
    drop(client);
}

#[test]
fn each_rejection_has_its_reason_and_none_is_critical() {
    const HOSTILE: &str = "evil\x1b[2J\n\u{202e}";

    let pki = Pki::new("clients-reasons");
    let metrics = format!("127.0.0.1:{}", free_port());
    let flags = [
        &format!("--listen-metrics-urls=http://{metrics}"),
        "--client-cert-allowed-hostname=app.example",
    ];
    let cluster = pki.start(&[oxetcd_binary()], &flags);

    let allowed = |name| CertSpec::both(name, name, &["app.example"]);
    let root = pki.new.issue(&allowed("root"));
    let anonymous = Etcdctl::new(&cluster.url(0));
    let admin = anonymous.with(&pki.flags(&root));
    let count = |reason: &str| {
        let series = format!("oxetcd_client_rejections_total{{reason=\"{reason}\"}}");
        scrape::value(&http::get(&metrics, "/metrics").1, &series).unwrap()
    };

    // A TCP probe is no rejection.
    TcpStream::connect(cluster.server(0).client_address()).unwrap();
    assert_eq!(complete_report(&admin)["rejections"], json!([]));
    assert_eq!(count("handshake"), 0.0);

    let foreign = TestCa::new(pki.dir.path(), "foreign");
    let stranger = foreign.issue(&CertSpec::client("stranger", HOSTILE));
    let expired = pki.new.issue(&CertSpec { expired: true, ..allowed("late") });
    let unlisted = pki.new.issue(&CertSpec::client("unlisted", "unlisted"));

    let url = cluster.url(0);
    let plain_url = url.replace("https:", "http:");
    let wrong_ca = format!("--cacert={} {}", foreign.file(), root.flags("cert", "key").join(" "));
    for (url, flags, reason, name) in [
        (&url, pki.flags(&stranger), "unknown_authority", json!(HOSTILE)),
        (&url, pki.flags(&expired), "expired", json!("late")),
        (&url, pki.flags(&unlisted), "not_allowed", json!("unlisted")),
        (&url, format!("--cacert={}", pki.new.file()), "no_certificate", Value::Null),
        (&url, wrong_ca, "untrusted_server", Value::Null),
        (&plain_url, String::new(), "handshake", Value::Null),
    ] {
        let _client = watch(url, &flags);
        wait_for_row(
            &admin,
            "rejections",
            json!({"reason": reason, "certificate": {"name": name}}),
        );
        assert!(count(reason) >= 1.0, "{reason}");
    }

    let table = wait_for_success(&admin, "clients");
    assert!(table.contains(r"evil\u{1b}[2J\n\u{202e}  foreign"), "{table}");
    let json = wait_for_success(&admin, "clients -w json");
    assert!(json.contains(r"evil\u001b[2J\n\u202e"), "{json}");

    wait_for_lockout(&admin, || pki.watch(&url, &stranger));
    let doctor = wait_for_success(&admin, "check doctor");
    assert!(doctor.contains("WARNING  client-rejected"), "{doctor}");
    assert!(!(table + &json + &doctor).contains(['\x1b', '\u{202e}']));
}

#[test]
fn failed_login_has_the_certificate_of_its_connection() {
    let pki = Pki::new("clients-login");
    let cluster = pki.start(&[oxetcd_binary()], &["--bcrypt-cost=4"]);
    let root = pki.admin(&cluster);
    root.ok("user add root:secret");
    root.ok("auth enable");

    let app = pki.new.issue(&CertSpec::client("app", "app"));
    let app = Etcdctl::new(&cluster.url(0)).with(&pki.flags(&app));
    app.fails("--user=alice:wrong get k", "authentication failed");

    wait_for_row(&root, "rejections", json!({"user": "alice", "certificate": {"name": "app"}}));
    let (_, finding) = wait_for_finding(&root, "client-rejected");
    assert_contains(&finding["problem"], "\"alice\" at 127.0.0.1 (login)");

    // Without the root role, `top` must not imply that it has checked the clients.
    wait_until("a note in top", || {
        let top = report(&app, "top --interval=100ms");
        find(&top["findings"], &json!({"check": "clients"}))
    });
}

#[test]
fn user_of_a_certificate_promotes_through_a_follower() {
    let pki = Pki::new("clients-promote");
    let closed = format!("127.0.0.1:{}", free_port());
    let cluster = pki.start_with(&[oxetcd_binary(), oxetcd_binary()], |launch| {
        // A member sorts its URLs, so the one that works comes last.
        let port = launch.client_port;
        let urls = format!("http://{closed},https://{closed},https://localhost:{port}");
        launch.with_flags(&["--bcrypt-cost=4", &format!("--advertise-client-urls={urls}")])
    });
    let root = pki.admin(&cluster);
    root.ok("user add root:secret");
    root.ok("auth enable");

    // Only the leader checks the member, so this error shows that the request has reached it.
    let flags = pki.flags(&pki.new.issue(&CertSpec::client("root", "root")));
    for member in 0..2 {
        let etcdctl = Etcdctl::new(&cluster.url(member)).with(&flags);
        etcdctl.fails("member promote m1", "can only promote a learner member");
    }
}

#[test]
fn promotion_through_a_follower_names_the_unreachable_urls_of_the_leader() {
    let pki = Pki::new("clients-promote");
    let closed = format!("https://127.0.0.1:{}", free_port());
    let flags = ["--bcrypt-cost=4", &format!("--advertise-client-urls={closed}")];
    let cluster = pki.start(&[oxetcd_binary(), oxetcd_binary()], &flags);
    let root = pki.admin(&cluster);
    root.ok("user add root:secret");
    root.ok("auth enable");

    let flags = pki.flags(&pki.new.issue(&CertSpec::client("root", "root")));
    wait_until("the hint", || {
        let outputs = [0, 1].map(|member| {
            let etcdctl = Etcdctl::new(&cluster.url(member)).with(&flags);
            etcdctl.run("--command-timeout=2s member promote m1")
        });
        println!("{outputs:?}");
        outputs.into_iter().find(|o| o.err.contains(&format!("did not respond at {closed}")))
    });
}

#[test]
fn only_root_sees_the_users_of_tokens_and_failed_logins() {
    let dir = TempDir::new("clients-auth");
    let launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let server = launch.with_flags(&["--bcrypt-cost=4"]).start();
    let anonymous = Etcdctl::new(&server.client_url());
    for line in [
        "user add root:secret",
        "user add alice:secret",
        "role add reader",
        "role grant-permission reader read k",
        "user grant-role alice reader",
        "auth enable",
    ] {
        anonymous.ok(line);
    }

    let root = anonymous.with("--user=root:secret");
    let _watchers = [(); 2].map(|()| watch(&server.client_url(), "--user=alice:secret"));
    let row = wait_for_row(&root, "clients", json!({"user": "alice", "watchers": 2}));
    assert!(matches(&row, &json!({"connections": 2, "certificate": null})), "{row}");

    anonymous.fails("--user=alice:wrong get k", "authentication failed");
    wait_for_row(&root, "rejections", json!({"user": "alice", "reason": "login"}));

    let retry = || anonymous.fails("--user=alice:wrong get k", "authentication failed");
    assert_contains(&wait_for_lockout(&root, retry)["problem"], "\"alice\" at 127.0.0.1 (login)");

    for (flags, cause) in [("", "--user"), ("--user=alice:secret", "only for the root role")] {
        let output = anonymous.run(&format!("{flags} clients"));
        assert!(output.code == Some(1) && output.err.contains(cause), "{output:?}");
        assert_eq!(output.out, "");
    }
}

#[test]
fn relayed_members_are_listed_and_a_dead_one_makes_the_list_incomplete() {
    let dir = TempDir::for_cluster("clients-relayed");
    let launches = cluster::plan_with(&vec![oxetcd_binary(); 3], dir.path(), |_, launch| {
        launch.with_flags(&[&format!("--advertise-client-urls=http://127.0.0.1:{}", free_port())])
    });
    let mut cluster = TestCluster::from_launches(launches);
    let etcdctl = Etcdctl::new(&cluster.url(0));

    let _client = watch(&cluster.url(1), "");
    wait_for_row(&etcdctl, "clients", json!({"member": "m2", "watchers": 1}));
    wait_until("a complete list", || (etcdctl.run("clients").code == Some(0)).then_some(()));

    cluster.kill(2);
    let output = etcdctl.run("clients");
    assert!(output.code == Some(1) && output.err.contains("m3 is unreachable"), "{output:?}");
    assert!(output.out.lines().next().unwrap().ends_with(" (incomplete):"), "{output:?}");
    assert_eq!(report(&etcdctl, "clients")["complete"], false);
}

#[test]
fn go_member_is_named_as_unchecked() {
    let Some(reference) = Reference::find() else { return };
    let pki = Pki::new("clients-go");
    let cluster = pki.start(&[oxetcd_binary(), reference.program("3.7", "etcd")], &[]);
    let admin = pki.admin(&cluster);

    let problem = "m2 runs Go etcd, which does not list its clients";
    wait_for_row(&admin, "gaps", json!({"member": "m2", "problem": problem}));
    assert_contains(&wait_for_finding(&admin, "clients").1["problem"], problem);
}
