//! Lets Prometheus evaluate the shipped alert rules.

use super::{Fixture, LIMITS, MEMBERS, REPLICA};
use crate::tools::wait_until;
use oxetcd_e2e::paths::{read_source, service, source};
use oxetcd_e2e::process::{free_port, stdout_of};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::{long_test, skipped, web};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::Command;

/// These alerts measure the speed of the machine, so they rightly fire on a busy one.
const LATENCY_ALERTS: [&str; 5] =
    ["EtcdDiskSlow", "EtcdDiskStalls", "EtcdHeartbeatsLate", "EtcdPeersSlow", "EtcdRequestsSlow"];

fn installed(name: &str) -> Option<PathBuf> {
    let path = service(name)?;
    if !path.exists() {
        skipped!("needs {name}; run .ci/services --all");
        return None;
    }
    Some(path)
}

/// Returns the rules with seconds in place of minutes and hours.
fn fast_rules() -> String {
    let mut rules = read_source("contrib/prometheus/alerts.yml");

    // This window must stay shorter than its rule's `for`, or one failed send would fire it.
    rules = rules.replace("sent_failures_total[2m]", "sent_failures_total[3s]");
    for duration in ["1m", "2m", "3m", "5m", "10m", "15m", "1h", "4h", "1d"] {
        rules = rules.replace(&format!("for: {duration}"), "for: 5s");
        rules = rules.replace(&format!("[{duration}]"), "[15s]");
    }
    rules.replace("age_seconds > 300", "age_seconds > 10")
}

struct Prometheus {
    address: String,
    _program: Program,
}

impl Prometheus {
    fn start(binary: PathBuf, fixture: &Fixture) -> Prometheus {
        let targets: Vec<_> =
            (0..MEMBERS).map(|n| fixture.cluster.server(n).client_address()).collect();
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{
                "job_name": "etcd",
                "scheme": "https",
                "tls_config": {"ca_file": fixture.ca.file()},
                "static_configs": [{"targets": targets}],
            }],
        });
        std::fs::write(fixture.dir.join("prometheus.yml"), config.to_string()).unwrap();
        std::fs::write(fixture.dir.join("alerts.yml"), fast_rules()).unwrap();

        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(binary);
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
        command.arg(format!("--web.listen-address={address}")).current_dir(fixture.dir.path());

        let program = Program::start("prometheus", command);
        program.expect_stderr("Server is ready to receive web requests");
        Prometheus { address, _program: program }
    }

    fn query(&self, query: &str) -> Vec<Value> {
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        let body = format!("query={query}");
        let reply = web::send(&self.address, "POST", "/api/v1/query", &headers, &body);
        reply.json()["data"]["result"].as_array().expect(&reply.body).clone()
    }

    fn alerts(&self, query: &str) -> Vec<String> {
        self.query(query)
            .iter()
            .filter_map(|series| series["metric"]["alertname"].as_str())
            .filter(|name| !LATENCY_ALERTS.contains(name))
            .map(str::to_owned)
            .collect()
    }

    /// Asserts that only `allowed` alerts are firing, and returns them.
    fn firing(&self, allowed: &[&str]) -> Vec<String> {
        let firing = self.alerts("ALERTS{alertstate='firing'}");
        let is_allowed = |name: &String| allowed.contains(&name.as_str());
        assert!(firing.iter().all(is_allowed), "{firing:?} fire, but only {allowed:?} may");
        firing
    }

    /// Repeats `load` until all `expected` alerts fire. No others may fire with them.
    fn expect(&self, expected: &[&str], load: impl Fn()) {
        wait_until(&format!("{expected:?} to fire"), || {
            load();
            let firing = self.firing(expected);
            expected.iter().all(|name| firing.iter().any(|other| other == name)).then_some(())
        });
    }

    /// Waits until no alert has been pending or firing for several evaluations.
    fn expect_recovery(&self) {
        let is_quiet = || self.alerts("last_over_time(ALERTS[3s])").is_empty();
        wait_until("all alerts to end", || is_quiet().then_some(()));
    }
}

#[test]
fn rules_pass_their_unit_tests() {
    let Some(promtool) = installed("promtool") else { return };
    let tests = source("contrib/prometheus/alerts_test.yml");
    stdout_of(Command::new(promtool).args(["test", "rules"]).arg(tests));
}

#[test]
fn each_incident_fires_its_own_alerts() {
    long_test!();
    let Some(binary) = installed("prometheus") else { return };
    let mut fixture = Fixture::start();
    let prometheus = Prometheus::start(binary, &fixture);

    // Root has no rate limit that a fast machine could reach.
    let root = fixture.user("root", 0);
    let write = || drop(root.ok("put key value"));

    wait_until("20 scrapes of each healthy member", || {
        write();
        prometheus.firing(&[]);
        let scraped = prometheus.query("count_over_time(etcd_server_has_leader[1h])>20");
        (scraped.len() == MEMBERS).then_some(())
    });

    fixture.cluster.kill(REPLICA);
    prometheus.expect(&["EtcdMemberDown"], write);
    fixture.cluster.start(REPLICA);
    prometheus.expect_recovery();

    fixture.cluster.kill(2);
    prometheus.expect(&["EtcdMemberDown", "EtcdMajorityInDanger"], write);
    fixture.cluster.start(2);
    prometheus.expect_recovery();

    // Swap the store with a file atomically, because a member may recreate a missing directory.
    let store = fixture.dir.join("store");
    let file = fixture.dir.join("file");
    let swap = || renameat_with(CWD, &store, CWD, &file, RenameFlags::EXCHANGE).unwrap();
    std::fs::write(&file, "").unwrap();

    swap();
    prometheus.expect(&["EtcdBackupFailing", "EtcdBackupBehind"], write);
    swap();
    prometheus.expect_recovery();

    let bob = fixture.user("bob", 0);
    let put = format!("put /t/bob/key {}", "x".repeat(100_000));
    let overfill = || drop(bob.run(&put));
    let is_full = || bob.run(&put).err.contains("exceeded limit \"space\"");
    wait_until("bob to be full", || is_full().then_some(()));
    prometheus.expect(&["EtcdLimitExceeded"], overfill);
    prometheus.expect_recovery();

    std::fs::write(fixture.dir.join("limits.yaml"), "limits: 1").unwrap();
    prometheus.expect(&["EtcdLimitsFileStale"], write);
    std::fs::write(fixture.dir.join("limits.yaml"), LIMITS).unwrap();
    prometheus.expect_recovery();

    fixture.cluster.kill(1);
    fixture.cluster.kill(2);
    prometheus.expect(&["EtcdMemberDown", "EtcdMajorityInDanger", "EtcdNoLeader"], || ());
}
