//! Hangs disks and links of three members, with a writer at each, and checks that:
//!
//! * If a majority has working disks and links, writes resume at all members of one such majority.
//! * A member at which no write has succeeded for 15 s is not ready, and the doctor fails and names
//!   a suspect.
//! * If the disks of a majority hang, the condition of upstream's `etcdNoLeader` alert holds.
//! * Liveness probes pass throughout, and all members recover when the hangs end.
//!
//! Disk hangs require `strace`. Link hangs require root and `ip`. To repeat a generated case, set
//! `OXETCD_SEED` and `OXETCD_HANGS=1`.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::inject::Injection;
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::outcome;
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{long_test, request, web};
use serde_json::Value;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::Status;

/// The indexes of the members. Member 0 leads when the hangs begin.
const MEMBERS: [usize; 3] = [0, 1, 2];
const MAJORITIES: [[usize; 2]; 3] = [[0, 1], [0, 2], [1, 2]];

const READINESS_PROBES: [&str; 2] = ["/readyz", "/health"];
const LIVENESS_PROBES: [&str; 2] = ["/livez", "/health?serializable=true"];

/// Time without a successful write after which a member must report the outage.
const REPORT_AFTER: Duration = Duration::from_secs(15);
/// Minimum duration of the hangs. It leaves a hung backend time to fill its memory, and covers
/// several elections.
const HANG_DURATION: Duration = Duration::from_secs(35);
/// Client timeout, which is longer than the server's request timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
enum Hang {
    /// All syncs of a member hang.
    Disk(usize),
    Wal(usize),
    Backend(usize),
    /// All packets from the first member to the second are dropped.
    Link(usize, usize),
    /// Large packets from the first member to the second are dropped.
    LargePackets(usize, usize),
}

impl Hang {
    fn suspects(self) -> Vec<usize> {
        match self {
            Hang::Disk(n) | Hang::Wal(n) | Hang::Backend(n) => vec![n],
            Hang::Link(from, to) | Hang::LargePackets(from, to) => vec![from, to],
        }
    }

    /// Returns whether this is a hang of a disk in `group`, or of a link within it.
    fn affects(self, group: &[usize]) -> bool {
        self.suspects().iter().all(|n| group.contains(n))
    }
}

/// Generates at least one hang. A member has at most one disk hang, because it can have only one
/// tracer.
fn generate(seed: u64) -> Vec<Hang> {
    let mut rng = Rng::new(seed);
    let mut hangs = Vec::new();

    while hangs.is_empty() {
        for n in MEMBERS {
            if rng.one_in(4) {
                hangs.push(*rng.pick(&[Hang::Wal(n), Hang::Backend(n)]));
            }
            for to in MEMBERS {
                if to != n && rng.one_in(5) {
                    hangs.push(*rng.pick(&[Hang::Link(n, to), Hang::LargePackets(n, to)]));
                }
            }
        }
    }
    hangs
}

async fn write(wire: &Wire, put: &pb::PutRequest) -> bool {
    wire.unary::<_, pb::PutResponse>(request::PUT, put).await.is_ok()
}

/// Repeats `put` until the returned receiver is dropped, which has the time of the last success.
fn start_writer(wire: Wire, put: pb::PutRequest) -> watch::Receiver<Instant> {
    let (sender, receiver) = watch::channel(Instant::now());
    tokio::spawn(async move {
        while !sender.is_closed() {
            if write(&wire, &put).await {
                let _ = sender.send(Instant::now());
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    });
    receiver
}

/// A cluster with hangs and writers.
struct Trial<'a> {
    hangs: &'a [Hang],
    net: Option<&'a Net>,
    put: pb::PutRequest,
    writers: Vec<watch::Receiver<Instant>>,
    /// Dropped before the cluster, because a traced process cannot be reaped.
    injections: Vec<Injection>,
    cluster: TestCluster,
    _dir: TempDir,
}

impl<'a> Trial<'a> {
    /// Starts a cluster whose leader runs the binary `leader`. Returns `None` if skipped.
    async fn start(leader: PathBuf, net: Option<&'a Net>, hangs: &'a [Hang]) -> Option<Trial<'a>> {
        // A hung backend matters only once unflushed changes fill 1/16 of the memory limit.
        let fills_memory = hangs.iter().any(|hang| matches!(hang, Hang::Backend(_)));
        let flags: &[&str] = if fills_memory { &["--memory-limit=128MiB"] } else { &[] };
        let value_bytes = if fills_memory { 32 << 10 } else { 2 << 10 };

        let dir = TempDir::for_cluster("hangs");
        let binaries = [leader, oxetcd_binary(), oxetcd_binary()];
        let cluster = TestCluster::bootstrap_with(&binaries, dir.path(), |n, launch| match net {
            Some(net) => net.configure_member(n, launch).with_flags(flags),
            None => launch.with_flags(flags),
        });
        cluster.assert_consistent().await;
        cluster.ensure_leader(0).await;

        let mut trial = Trial {
            hangs,
            net,
            put: request::put("k", &"v".repeat(value_bytes)),
            writers: Vec::new(),
            injections: Vec::new(),
            cluster,
            _dir: dir,
        };
        for n in MEMBERS {
            trial.writers.push(start_writer(trial.wire(n), trial.put.clone()));
        }
        for hang in hangs {
            trial.inject(*hang)?;
        }
        Some(trial)
    }

    fn inject(&mut self, hang: Hang) -> Option<()> {
        match hang {
            Hang::Disk(n) => self.hang_syncs(n, &[])?,
            Hang::Wal(n) => {
                let entries = std::fs::read_dir(self.cluster.member_file(n, "wal")).unwrap();
                self.hang_syncs(n, &Vec::from_iter(entries.map(|entry| entry.unwrap().path())))?;
            }
            Hang::Backend(n) => self.hang_syncs(n, &[self.cluster.member_file(n, "snap/db")])?,
            Hang::Link(from, to) => self.net?.cut(from, to),
            Hang::LargePackets(from, to) => self.net?.drop_large_packets(from, to),
        }
        Some(())
    }

    fn hang_syncs(&mut self, n: usize, files: &[PathBuf]) -> Option<()> {
        self.injections.push(Injection::hung_syncs_of(self.cluster.server(n), files)?);
        Some(())
    }

    fn wire(&self, n: usize) -> Wire {
        Wire::lazy(&self.cluster.url(n), CLIENT_TIMEOUT)
    }

    fn get(&self, n: usize, path: &str) -> web::Reply {
        web::send(&self.cluster.server(n).client_address(), "GET", path, &[], "")
    }

    fn last_write(&self, n: usize) -> Instant {
        *self.writers[n].borrow()
    }

    /// Describes the trial for a failure message.
    fn context(&self) -> String {
        format!("with {:?}\n{}", self.hangs, self.cluster.logs())
    }

    /// Waits before the next poll of a wait that began at `start`. Panics after too long.
    async fn poll_again(&self, start: Instant, failure: &str) {
        assert!(start.elapsed() < CLUSTER_TIMEOUT, "{failure} {}", self.context());
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    async fn wait_for_readiness(&self, status: u16) {
        let start = Instant::now();
        for n in MEMBERS {
            for path in READINESS_PROBES {
                while self.get(n, path).status != status {
                    self.poll_again(start, &format!("{path} of member {n} is not {status}")).await;
                }
            }
        }
    }

    /// Waits until member `n` exports that the WAL of the member `id` is stalled.
    async fn wait_for_wal_stall(&self, n: usize, id: u64) {
        let label = format!("member_id=\"{id:x}\"");
        let is_stall = |line: &str| {
            line.starts_with("oxetcd_member_stalled{")
                && line.contains(&label)
                && line.contains("cause=\"wal\"")
        };

        let start = Instant::now();
        while !self.get(n, "/metrics").body.lines().any(is_stall) {
            self.poll_again(start, &format!("member {n} does not export the stall")).await;
        }
    }

    async fn remove(&self, id: u64, via: usize) -> Result<pb::MemberRemoveResponse, Status> {
        self.wire(via).unary(request::MEMBER_REMOVE, &pb::MemberRemoveRequest { id }).await
    }

    fn assert_alive(&self) {
        for n in MEMBERS {
            for path in LIVENESS_PROBES {
                assert_eq!(self.get(n, path).status, 200, "{path} of {n} {}", self.context());
            }
        }
    }

    /// Checks the reports for [`HANG_DURATION`], and then until a working majority writes.
    async fn observe(&self) {
        let start = Instant::now();
        let mut diagnosed = [false; MEMBERS.len()];
        let mut leaderless = MEMBERS.to_vec();

        while start.elapsed() < HANG_DURATION || self.awaits_writes(start + HANG_DURATION) {
            self.assert_alive();

            // The alert fires only if its condition holds for one member without interruption.
            if self.has_hung_majority() && start.elapsed() >= REPORT_AFTER {
                leaderless.retain(|n| self.cluster.metric(*n, "etcd_server_has_leader") == 0.0);
                assert!(!leaderless.is_empty(), "etcdNoLeader would not fire {}", self.context());
            }

            for n in MEMBERS {
                if self.last_write(n).elapsed() < REPORT_AFTER {
                    continue;
                }

                self.check_not_ready(n).await;
                if !diagnosed[n] {
                    self.check_doctor(n).await;
                    diagnosed[n] = true;
                }
            }
            self.poll_again(start + HANG_DURATION, "writes did not resume at a majority").await;
        }
    }

    fn has_hung_majority(&self) -> bool {
        self.hangs.iter().filter(|hang| matches!(hang, Hang::Disk(_))).count() > MEMBERS.len() / 2
    }

    /// Returns whether there are working majorities, but each has a member that has not completed a
    /// write after `since`.
    fn awaits_writes(&self, since: Instant) -> bool {
        let mut working = MAJORITIES.to_vec();
        working.retain(|group| !self.hangs.iter().any(|hang| hang.affects(group)));

        let has_written = |group: &[usize; 2]| group.iter().all(|n| self.last_write(*n) > since);
        !working.is_empty() && !working.iter().any(has_written)
    }

    async fn check_not_ready(&self, n: usize) {
        for path in READINESS_PROBES {
            if self.get(n, path).status == 200 {
                self.assert_recovered(n, &format!("{path} passes")).await;
            }
        }
    }

    async fn check_doctor(&self, n: usize) {
        let line = format!("--endpoints={} check doctor -w json", self.cluster.urls().join(","));
        let (code, out, err) = outcome(&programs_dir().join("etcdctl"), &line);
        let report: Value = serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {err}"));

        let findings = report["findings"].as_array().expect("expected a JSON array");
        if code != Some(1) || !findings.iter().any(|finding| self.names_suspect(finding)) {
            self.assert_recovered(n, &format!("the doctor exits with {code:?}: {report:#}")).await;
        }
    }

    fn names_suspect(&self, finding: &Value) -> bool {
        let text = format!("{} {}", finding["member"], finding["problem"]);
        let mut suspects = self.hangs.iter().flat_map(|hang| hang.suspects());
        finding["severity"] == "critical" && suspects.any(|n| text.contains(&format!("m{}", n + 1)))
    }

    /// Asserts that a good `report` about member `n` is true. The member may have recovered while
    /// its writer still waits for a lost write.
    async fn assert_recovered(&self, n: usize, report: &str) {
        let has_recovered =
            write(&self.wire(n), &self.put).await || self.last_write(n).elapsed() < REPORT_AFTER;
        assert!(has_recovered, "member {n} cannot write, but {report} {}", self.context());
    }

    /// Ends the hangs and the writers, and waits until all members work.
    async fn heal(&mut self) {
        self.writers.clear();
        self.injections.clear();
        if let Some(net) = self.net {
            net.heal();
        }

        self.cluster.assert_consistent().await;
        self.wait_for_readiness(200).await;
    }

    /// Retries, because an election or a delayed write also adds an entry.
    async fn assert_probes_do_not_write(&self) {
        let commit = |status: pb::StatusResponse| status.raft_index;
        let start = Instant::now();

        loop {
            let before = self.cluster.status(0).await.ok().map(commit);
            self.wait_for_readiness(200).await;
            self.assert_alive();

            let after = self.cluster.status(0).await.ok().map(commit);
            if before.is_some() && before == after {
                return;
            }
            self.poll_again(start, "probes add entries to the log").await;
        }
    }
}

/// Runs all checks with `hangs`, under a leader that runs the binary `leader`.
fn check(leader: PathBuf, hangs: &[Hang]) {
    let needs_net =
        hangs.iter().any(|hang| matches!(hang, Hang::Link(..) | Hang::LargePackets(..)));
    let net = if needs_net { Net::routed(MEMBERS.len()) } else { None };

    net::run(net.as_ref(), async {
        let Some(mut trial) = Trial::start(leader, net.as_ref(), hangs).await else { return };
        trial.observe().await;
        trial.heal().await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_alive_but_not_ready_while_a_quorum_hangs() {
    let hangs = [Hang::Wal(1), Hang::Wal(2)];
    let Some(mut trial) = Trial::start(oxetcd_binary(), None, &hangs).await else { return };

    // A probe that is sent before the stall is known may wait for a request timeout.
    for n in [1, 2] {
        let id = trial.cluster.id(n).await;
        trial.wait_for_wal_stall(n, id).await;
        assert!(trial.cluster.metric(n, "oxetcd_disk_pending_sync_seconds") > 0.0);
    }
    trial.wait_for_readiness(503).await;
    trial.assert_alive();

    trial.heal().await;
    trial.assert_probes_do_not_write().await;
}

#[test]
fn hung_disks_of_both_followers_are_reported() {
    long_test!();
    check(oxetcd_binary(), &[Hang::Disk(1), Hang::Disk(2)]);
}

#[test]
fn hung_disks_of_all_members_are_reported() {
    long_test!();
    check(oxetcd_binary(), &MEMBERS.map(Hang::Disk));
}

#[test]
fn hung_followers_of_a_go_leader_are_reported() {
    long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    check(go, &[Hang::Disk(1), Hang::Disk(2)]);
}

#[test]
fn followers_replace_a_leader_whose_large_packets_are_dropped() {
    long_test!();
    check(oxetcd_binary(), &[Hang::LargePackets(0, 1), Hang::LargePackets(0, 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_follower_can_be_removed_but_the_other_cannot() {
    long_test!();
    let hangs = [Hang::Disk(1)];
    let Some(trial) = Trial::start(oxetcd_binary(), None, &hangs).await else { return };
    let hung = trial.cluster.id(1).await;
    let healthy = trial.cluster.id(2).await;

    for via in [0, 2] {
        trial.wait_for_wal_stall(via, hung).await;
        let refusal = trial.remove(healthy, via).await.unwrap_err();
        assert_eq!(refusal.message(), "etcdserver: unhealthy cluster");
    }

    assert_eq!(trial.remove(hung, 0).await.unwrap().members.len(), 2);
    for n in [0, 2] {
        trial.cluster.put_with_retry(n, "after").await;
    }
}

#[test]
fn generated_hangs_are_bypassed_or_reported() {
    long_test!();
    let first = env_count("OXETCD_SEED", 1);

    for seed in first..first + env_count("OXETCD_HANGS", 4) {
        let hangs = generate(seed);
        println!("OXETCD_SEED={seed}: {hangs:?}");
        check(oxetcd_binary(), &hangs);
    }
}
