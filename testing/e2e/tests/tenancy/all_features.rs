//! Runs three voters and a replica with all features on. `alice` is innocent, and `bob` is hostile.

mod alerts;

use super::{as_user, enable_auth};
use crate::tools::{Etcdctl, wait_until};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::{TestCluster, plan_with};
use oxetcd_e2e::paths::{env_count, oxetcd_binary};
use oxetcd_e2e::process::{Launch, free_port};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use oxetcd_e2e::{http, long_test, scrape};
use prost::Message as _;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::Status;

const MEMBERS: usize = 4;
const REPLICA: usize = 3;

const LIMITS: &str = "
limits:
  - {name: space, prefix: /t/bob/, bytes: 256KiB, mode: enforce}
  - name: rates
    user: '*'
    except: [root]
    requests-per-second: 100
    write-bytes-per-second: 32KiB
    mode: enforce
";

struct Fixture {
    cluster: TestCluster,
    /// Each member's second client address, which has no TLS because [`Wire`] lacks it.
    plain: Vec<String>,
    ca: TestCa,
    dir: TempDir,
}

impl Fixture {
    fn start() -> Fixture {
        let dir = TempDir::for_cluster("all-features");
        let path = dir.path().display().to_string();
        std::fs::write(dir.join("limits.yaml"), LIMITS).unwrap();

        let ca = TestCa::new(dir.path(), "ca");
        let pair = ca.issue(&CertSpec::both("member", "member", &["127.0.0.1"]));
        let plain: Vec<_> = (0..MEMBERS).map(|_| format!("127.0.0.1:{}", free_port())).collect();

        let configure = |n: usize, launch: Launch| {
            let mut launch = launch.with_tls(true, true);
            launch.flags.extend(pair.flags("cert-file", "key-file"));
            launch.flags.extend(pair.flags("peer-cert-file", "peer-key-file"));

            let url = launch.client_url();
            launch.with_flags(&[
                &format!("--listen-client-urls={url},http://{}", plain[n]),
                &format!("--peer-trusted-ca-file={}", ca.file()),
                "--peer-client-cert-auth",
                "--bcrypt-cost=4",
                "--autopilot",
                "--max-learners=2",
                "--memory-limit=256MiB",
                "--quota-backend-bytes=134217728",
                &format!("--leader-priority={}", REPLICA - n),
                &format!("--limits-file={path}/limits.yaml"),
                &format!("--audit-log-path={path}/audit{n}.log"),
                "--audit-log-max-size=0",
                &format!("--backup-url=file://{path}/store"),
                "--backup-interval=1s",
            ])
        };
        let mut launches = plan_with(&vec![oxetcd_binary(); 3], dir.path(), configure);

        let join = format!("--join={}", launches[0].peer_url());
        let mut replica = configure(REPLICA, Launch::new(&oxetcd_binary(), &dir.join("replica")));
        replica.initial_cluster = false;
        launches.push(replica.with_flags(&["--name=replica", "--replica", &join]));

        let fixture = Fixture { cluster: TestCluster::from_launches(launches), plain, ca, dir };
        fixture.wait_for_preferred_leader();
        enable_auth(&fixture.etcdctl(0));
        fixture
    }

    fn etcdctl(&self, n: usize) -> Etcdctl {
        Etcdctl::new(&self.cluster.url(n)).with(&format!("--cacert={}", self.ca.file()))
    }

    fn user(&self, name: &str, n: usize) -> Etcdctl {
        as_user(&self.etcdctl(n), name)
    }

    fn wire(&self, n: usize) -> Wire {
        Wire::lazy(&format!("http://{}", self.plain[n]), RPC_TIMEOUT)
    }

    /// Waits until a metric of the member with the highest priority is at least `minimum`.
    fn wait_for_metric(&self, series: &str, minimum: f64) {
        wait_until(series, || {
            std::net::TcpStream::connect(&self.plain[0]).ok()?;
            let (_, page) = http::get(&self.plain[0], "/metrics");
            scrape::value(&page, series).filter(|value| *value >= minimum)
        });
    }

    fn wait_for_preferred_leader(&self) {
        self.wait_for_metric("etcd_server_is_leader", 1.0);
    }

    /// Returns the lines of all audit logs with their lengths, except those that a kill has torn.
    fn audit_lines(&self) -> impl Iterator<Item = (Value, usize)> {
        let open = move |n: usize| std::fs::File::open(self.dir.join(&format!("audit{n}.log")));
        (0..MEMBERS)
            .flat_map(move |n| BufReader::new(open(n).unwrap()).split(b'\n').map(Result::unwrap))
            .filter_map(|line| Some((serde_json::from_slice::<Value>(&line).ok()?, line.len())))
    }
}

async fn log_in_as_bob(wire: &Wire) -> Result<String, Status> {
    let login = pb::AuthenticateRequest { name: "bob".into(), password: "secret-bob".into() };
    let response: pb::AuthenticateResponse =
        wire.unary("/etcdserverpb.Auth/Authenticate", &login).await?;
    Ok(response.token)
}

async fn send(wire: &Wire, token: &str, ops: Vec<pb::RequestOp>) -> Result<(), Status> {
    let txn = request::txn(vec![], ops, vec![]).encode_to_vec();
    wire.bytes(request::TXN, txn.into(), &[("token", token)]).await.map(drop)
}

fn tiny_keys(batch: usize) -> Vec<pb::RequestOp> {
    (0..100).map(|n| request::put(&format!("/t/bob/{batch}/{n}"), "").op()).collect()
}

/// Fills bob's prefix with keys that cost far more in the key index than on disk.
async fn fill_prefix(wire: &Wire) {
    let token = log_in_as_bob(wire).await.unwrap();
    for batch in 0..15 {
        if let Err(status) = send(wire, &token, tiny_keys(batch)).await {
            assert!(status.message().contains("exceeded limit \"space\""), "{status}");
            return;
        }
    }
    panic!("the key index did not count toward the limit");
}

#[derive(Clone, Copy)]
enum Attack {
    /// Thousands of range comparisons, disguised as a deletion.
    Scans,
    /// Large deletions of nothing, which fill the WAL.
    Deletions,
    /// Keys that grow sixfold as JSON, which fill the audit log.
    ControlCharacters,
    /// Keys that are created and deleted, which fill the key index.
    Churn,
}

impl Attack {
    const ALL: [Attack; MEMBERS] =
        [Attack::Scans, Attack::Deletions, Attack::ControlCharacters, Attack::Churn];

    fn operations(self, step: usize) -> Vec<pb::RequestOp> {
        let delete = |name: &str| request::delete(&format!("/t/bob/{name}"), "").op();
        match self {
            Attack::Scans => {
                let scan =
                    pb::Compare { range_end: "/t/bob0".into(), ..request::present("/t/bob/") };
                let mut ops = vec![request::txn(vec![scan; 64], vec![], vec![]).op(); 63];
                ops.push(delete("missing"));
                ops
            }
            Attack::Deletions => vec![delete(&"x".repeat(100_000))],
            Attack::ControlCharacters => vec![delete(&"\u{1}".repeat(1000)); 100],
            Attack::Churn if step.is_multiple_of(2) => tiny_keys(step),
            Attack::Churn => {
                let prefix = format!("/t/bob/{}/", step - 1);
                vec![request::delete(&prefix, &request::prefix_end(&prefix)).op()]
            }
        }
    }

    /// Attacks as bob, and also reads without credentials, until the task is aborted.
    async fn run(self, wire: Wire) {
        let token = log_in_as_bob(&wire).await.unwrap();
        let denied = request::get(&"\u{1}".repeat(4096));

        let mut pace = tokio::time::interval(Duration::from_millis(20));
        for step in 100..usize::MAX {
            pace.tick().await;
            let _ = send(&wire, &token, self.operations(step)).await;
            let _ = wire.unary::<_, pb::RangeResponse>(request::RANGE, &denied).await;
        }
    }
}

/// The keys of alice's acknowledged writes, by revision.
#[derive(Default)]
struct Acknowledged(BTreeMap<i64, String>);

impl Acknowledged {
    fn write(&mut self, alice: &Etcdctl) -> Result<String, String> {
        let key = format!("/t/alice/{:08}", self.0.len());
        let output = alice.run(&format!("put {key} v -w json"));
        assert!(!output.err.contains("exceeded limit"), "{output:?}");
        if output.code != Some(0) {
            return Err(output.err);
        }

        let response: Value = serde_json::from_str(&output.out).unwrap();
        let revision = response["header"]["revision"].as_i64().unwrap();
        assert_eq!(self.0.insert(revision, key.clone()), None);
        Ok(key)
    }

    fn write_with_retries(&mut self, fixture: &Fixture) {
        for n in fixture.cluster.running() {
            wait_until("alice to be served", || self.write(&fixture.user("alice", n)).ok());
        }
    }

    #[track_caller]
    fn assert_stored(&self, alice: &Etcdctl) {
        let expected: String = self.0.values().flat_map(|key| [key.as_str(), "\nv\n"]).collect();
        assert_eq!(alice.ok("get --prefix /t/alice/"), expected);
    }

    fn assert_audited(&self, fixture: &Fixture) {
        let mut missing: BTreeSet<i64> = self.0.keys().copied().collect();
        wait_until("all of alice's writes to be in the audit logs", || {
            for (line, _) in fixture.audit_lines() {
                // Peers log the last revisions of a killed member as `applied`.
                if line["user"] == "alice" && line["method"] == "Put" || line["event"] == "applied"
                {
                    missing.remove(&line["revision"].as_i64().unwrap_or_default());
                }
            }
            missing.is_empty().then_some(())
        });
    }

    fn assert_restorable(&self, fixture: &Fixture) {
        let last = *self.0.keys().next_back().unwrap();
        fixture.wait_for_metric("oxetcd_backup_restorable_revision", last as f64);

        let path = fixture.dir.path().display();
        let restore = format!("backup restore file://{path}/store --data-dir={path}/restored");
        fixture.etcdctl(0).with("--command-timeout=100s").ok(&format!("{restore} --keep-revision"));

        let restored = Launch::new(&oxetcd_binary(), &fixture.dir.join("restored")).start();
        self.assert_stored(&as_user(&Etcdctl::new(&restored.client_url()), "alice"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn innocent_tenant_is_always_served() {
    long_test!();
    let mut fixture = Fixture::start();
    fill_prefix(&fixture.wire(0)).await;

    let mut acknowledged = Acknowledged::default();
    let seconds = env_count("OXETCD_SOAK_SECONDS", 30);
    let start = Instant::now();
    let mut round = 0;
    while round < MEMBERS || start.elapsed().as_secs() < seconds {
        // Rates are per member. With one attack on each, none uses up another's allowance.
        let mut attacks = JoinSet::new();
        for n in 0..MEMBERS {
            attacks.spawn(Attack::ALL[(n + round) % MEMBERS].run(fixture.wire(n)));
        }

        for n in (0..MEMBERS).cycle().take(40) {
            let key = acknowledged.write(&fixture.user("alice", n)).expect("alice was not served");
            let reader = fixture.user("alice", (n + 1) % MEMBERS);
            assert_eq!(reader.ok(&format!("get {key} --print-value-only")), "v\n");
        }
        assert_eq!(fixture.user("root", 0).ok("alarm list"), "");
        assert!(attacks.try_join_next().is_none(), "an attack has ended");

        fixture.cluster.kill(round % MEMBERS);
        acknowledged.write_with_retries(&fixture);

        fixture.cluster.start(round % MEMBERS);
        fixture.wait_for_preferred_leader();
        acknowledged.write_with_retries(&fixture);
        round += 1;
    }

    // Each process gives the anonymous client 32 KiB per minute. Allow twice that.
    let allowances = round + MEMBERS * (start.elapsed().as_secs() as usize / 60 + 1);
    let mut anonymous_bytes = 0;
    for (line, length) in fixture.audit_lines() {
        assert!(length < 70_000, "an audit line has {length} bytes");
        if line["method"] == "Range" && line["user"].is_null() {
            anonymous_bytes += length;
        }
    }
    assert!((1..allowances * 65_536).contains(&anonymous_bytes), "{anonymous_bytes} bytes");

    for n in 0..MEMBERS {
        acknowledged.assert_stored(&fixture.user("alice", n));
    }
    acknowledged.assert_audited(&fixture);
    acknowledged.assert_restorable(&fixture);
}
