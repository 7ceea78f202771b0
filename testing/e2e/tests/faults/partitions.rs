//! Injects faults under load: kills, pauses, one-way and two-way partitions, and very slow links.
//! The majority must keep serving. Afterwards, all members must be consistent, no acknowledged
//! write may be lost, and the client history must be linearizable.
//!
//! Network faults require root and `ip`. Without them, the tests report that they use only kills
//! and pauses. For a longer run, set `OXETCD_ROUNDS=200 OXETCD_SEED=4711`.

use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::linear::{Call, CheckStats, Operation, Outcome, check};
use oxetcd_e2e::net::{self, Net};
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary};
use oxetcd_e2e::recorder::{Recorder, WorkloadConfig, send, verify_history};
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::TempDir;
use rustix::process::Signal;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum time for the majority to resume serving after a fault.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    KillFollower,
    KillAll,
    PauseLeader,
    PauseFollower,
    /// Drops all peer traffic to and from the leader.
    IsolateLeader,
    IsolateFollower,
    /// Drops peer traffic to the leader, which can still send.
    DropLeaderInbound,
    /// Drops peer traffic from the leader, which can still receive.
    DropLeaderOutbound,
    DropFollowerInbound,
    /// Partitions the leader from one follower. The third member can reach both.
    CutPair,
    /// Throttles the leader's network link to almost no throughput.
    SlowLeader,
    SlowFollower,
}

const ALL_FAULTS: [Fault; 13] = [
    Fault::DropLeaderOutbound,
    Fault::KillLeader,
    Fault::IsolateLeader,
    Fault::PauseLeader,
    Fault::DropLeaderInbound,
    Fault::SlowFollower,
    Fault::CutPair,
    Fault::KillAll,
    Fault::IsolateFollower,
    Fault::DropFollowerInbound,
    Fault::SlowLeader,
    Fault::KillFollower,
    Fault::PauseFollower,
];
const PROCESS_FAULTS: [Fault; 5] = [
    Fault::KillLeader,
    Fault::PauseLeader,
    Fault::KillAll,
    Fault::KillFollower,
    Fault::PauseFollower,
];

/// A cluster under load, with the means to inject faults into it.
struct Trial<'a> {
    cluster: TestCluster,
    net: Option<&'a Net>,
    rng: Rng,
    load: Recorder,
}

impl Trial<'_> {
    /// Injects one fault and heals it. Returns how long the majority took to resume serving.
    async fn round(&mut self, fault: Fault, leader: usize) -> Duration {
        let follower = (leader + 1 + self.rng.below(2) as usize) % self.cluster.count();
        let start = Instant::now();
        self.inject(fault, leader, follower);
        let served = match fault {
            Fault::KillAll => start,
            _ => self
                .load
                .wait_for_writes(10, TIMEOUT)
                .await
                .unwrap_or_else(|e| panic!("{fault:?}: {e}\n{}", self.cluster.logs())),
        };
        // Randomize the fault's duration to be both shorter and longer than an election.
        tokio::time::sleep(Duration::from_millis(self.rng.below(1500))).await;
        self.heal(fault, leader, follower);
        self.cluster.assert_consistent().await;
        served - start
    }

    fn inject(&mut self, fault: Fault, leader: usize, follower: usize) {
        match fault {
            Fault::KillLeader => self.cluster.kill(leader),
            Fault::KillFollower => self.cluster.kill(follower),
            Fault::KillAll => (0..self.cluster.count()).for_each(|n| self.cluster.kill(n)),
            Fault::PauseLeader => self.cluster.server(leader).pause(),
            Fault::PauseFollower => self.cluster.server(follower).pause(),
            Fault::IsolateLeader => self.cut(leader, true, true),
            Fault::IsolateFollower => self.cut(follower, true, true),
            Fault::DropLeaderOutbound => self.cut(leader, true, false),
            Fault::DropLeaderInbound => self.cut(leader, false, true),
            Fault::DropFollowerInbound => self.cut(follower, false, true),
            Fault::CutPair => self.net().cut_both(leader, follower),
            Fault::SlowLeader => self.net().slow_down(leader),
            Fault::SlowFollower => self.net().slow_down(follower),
        }
    }

    /// Drops a member's outbound peer traffic, its inbound peer traffic, or both.
    fn cut(&self, member: usize, outbound: bool, inbound: bool) {
        for other in (0..self.cluster.count()).filter(|n| *n != member) {
            if outbound {
                self.net().cut(member, other);
            }
            if inbound {
                self.net().cut(other, member);
            }
        }
    }

    fn net(&self) -> &Net {
        self.net.expect("network faults require a test network")
    }

    fn heal(&mut self, fault: Fault, leader: usize, follower: usize) {
        match fault {
            Fault::KillLeader => self.cluster.start(leader),
            Fault::KillFollower => self.cluster.start(follower),
            Fault::KillAll => {
                self.cluster.start_members(&(0..self.cluster.count()).collect::<Vec<_>>())
            }
            Fault::PauseLeader => self.cluster.server(leader).signal(Signal::CONT),
            Fault::PauseFollower => self.cluster.server(follower).signal(Signal::CONT),
            _ => self.net().heal(),
        }
    }
}

/// Flags for fast leader failure detection and frequent raft log compaction.
const FLAGS: [&str; 3] =
    ["--heartbeat-interval=50", "--election-timeout=500", "--snapshot-count=500"];

fn bootstrap(net: Option<&Net>, binaries: &[PathBuf], dir: &TempDir) -> TestCluster {
    TestCluster::bootstrap_with(binaries, dir.path(), |n, launch| {
        let launch =
            net.map_or_else(|| launch.clone(), |net| net.configure_member(n, launch.clone()));
        launch.with_flags(&FLAGS)
    })
}

/// Runs a workload on a new cluster while injecting faults, and verifies that its history is
/// linearizable. First, each member in `killed` is made the leader and killed. Then each number in
/// `rounds` selects one fault from the list of available faults.
async fn run_faults(
    net: Option<&Net>,
    binaries: &[PathBuf],
    killed: &[usize],
    rounds: Range<u64>,
    seed: u64,
) -> CheckStats {
    let dir = TempDir::for_cluster("partitions");
    let cluster = bootstrap(net, binaries, &dir);
    let load =
        Recorder::start(WorkloadConfig { seed, ..WorkloadConfig::default() }, cluster.urls());
    let mut trial = Trial { cluster, net, rng: Rng::new(seed ^ rounds.start), load };
    for leader in killed {
        trial.cluster.ensure_leader(*leader).await;
        let served = trial.round(Fault::KillLeader, *leader).await;
        println!(
            "killed leader {}; service resumed after {served:.1?}",
            binaries[*leader].display()
        );
    }
    let needs_slow_links = |fault: &Fault| matches!(fault, Fault::SlowLeader | Fault::SlowFollower);
    let mut faults = if net.is_some() { ALL_FAULTS.to_vec() } else { PROCESS_FAULTS.to_vec() };
    faults
        .retain(|fault| !needs_slow_links(fault) || net.is_some_and(|net| net.supports_slow_links));
    for round in rounds {
        let fault = faults[(round % faults.len() as u64) as usize];
        let leader = trial.cluster.leader().await;
        let served = trial.round(fault, leader).await;
        println!("round {round}: {fault:?}; service resumed after {served:.1?}");
    }
    let record = trial.load.finish().await;
    println!("errors: {:?}", record.errors);
    verify_history(&trial.cluster, &record).await
}

fn trial(name: &str, binaries: &[PathBuf], killed: &[usize], rounds: Range<u64>) {
    let (seed, start) = (env_count("OXETCD_SEED", 1), Instant::now());
    let net = Net::routed(binaries.len());
    if net.is_none() {
        println!("{name}: network faults are unavailable; using only kills and pauses");
    }
    println!("{name}: OXETCD_SEED={seed}, rounds {rounds:?}");
    let summary =
        net::run(net.as_ref(), run_faults(net.as_ref(), binaries, killed, rounds.clone(), seed));
    assert!(
        summary.written as u64 > rounds.end - rounds.start,
        "the workload wrote too little: {summary:?}"
    );
    println!("{name}: {summary:?} in {:.1?}", start.elapsed());
}

fn rounds() -> u64 {
    env_count("OXETCD_ROUNDS", 10)
}

/// Runs the fault rounds on a mixed cluster with `ours` oxetcd members, after first killing an
/// oxetcd leader and a Go etcd leader.
fn mixed(name: &str, version: &str, ours: usize, rounds: Range<u64>) {
    let Some(go) = go_etcd(version) else { return };
    let mut binaries = vec![oxetcd_binary(); ours];
    binaries.resize(3, go);
    trial(name, &binaries, &[0, 2], rounds);
}

#[test]
fn oxetcd_cluster_is_linearizable_under_faults() {
    oxetcd_e2e::long_test!();
    trial(
        "3 oxetcd",
        &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
        &[],
        0..rounds().max(ALL_FAULTS.len() as u64),
    );
}

#[test]
fn cluster_with_one_go_3_7_member_is_linearizable() {
    oxetcd_e2e::long_test!();
    mixed("2 oxetcd, 1 Go etcd 3.7", "3.7", 2, 2..2 + rounds().div_ceil(3));
}

#[test]
fn cluster_with_two_go_3_7_members_is_linearizable() {
    oxetcd_e2e::long_test!();
    mixed("1 oxetcd, 2 Go etcd 3.7", "3.7", 1, 0..rounds().div_ceil(3));
}

#[test]
fn cluster_with_two_go_3_6_members_is_linearizable() {
    oxetcd_e2e::long_test!();
    mixed("1 oxetcd, 2 Go etcd 3.6", "3.6", 1, 4..4 + rounds().div_ceil(3));
}

#[test]
fn cluster_with_one_go_3_6_member_is_linearizable() {
    oxetcd_e2e::long_test!();
    mixed("2 oxetcd, 1 Go etcd 3.6", "3.6", 2, 8..8 + rounds() / 10);
}

#[test]
fn cluster_with_two_go_3_5_members_is_linearizable() {
    oxetcd_e2e::long_test!();
    mixed("1 oxetcd, 2 Go etcd 3.5", "3.5", 1, 9..9 + rounds() / 10);
}

#[test]
fn cluster_with_one_go_3_5_member_is_linearizable() {
    oxetcd_e2e::long_test!();
    mixed("2 oxetcd, 1 Go etcd 3.5", "3.5", 2, 10..10 + rounds() / 10);
}

/// Usually a few milliseconds, and sometimes more than an election timeout.
fn erratic_delay(rng: &mut Rng) -> Duration {
    let max_ms = if rng.below(100) == 0 { 1200 } else { 10 };
    Duration::from_millis(rng.below(max_ms))
}

/// Read indexes and votes arrive late, at members that may have changed their leader meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixed_clusters_are_linearizable_with_delayed_messages() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    let seed = env_count("OXETCD_SEED", 1);

    // In the last cluster, the oxetcd members can elect a leader early.
    for (ours, members) in [(1, 3), (2, 3), (4, 5)] {
        let mut binaries = vec![oxetcd_binary(); ours];
        binaries.resize(members, go.clone());

        let dir = TempDir::for_cluster("delayed");
        let (cluster, _proxies) =
            TestCluster::bootstrap_behind_proxies(&binaries, dir.path(), &FLAGS, erratic_delay);
        let workload = WorkloadConfig { seed, ..WorkloadConfig::default() };
        let load = Recorder::start(workload, cluster.urls());
        let mut trial = Trial { cluster, net: None, rng: Rng::new(seed), load };

        for round in 0..rounds().div_ceil(5) {
            let fault = if round % 2 == 0 { Fault::PauseLeader } else { Fault::KillLeader };
            let leader = trial.cluster.leader().await;
            trial.round(fault, leader).await;
        }

        let record = trial.load.finish().await;
        let summary = verify_history(&trial.cluster, &record).await;
        println!("{ours} oxetcd of {members}: {summary:?}");
    }
}

/// Partitions the leader and one follower from the other three members. The minority must not serve
/// writes or linearizable reads.
#[test]
fn majority_continues_when_leader_is_in_minority() {
    oxetcd_e2e::long_test!();
    let Some(net) = Net::routed(5) else { return };
    net::run(Some(&net), async {
        let dir = TempDir::for_cluster("minority");
        let cluster = bootstrap(Some(&net), &vec![oxetcd_binary(); 5], &dir);
        cluster.ensure_leader(0).await;
        let load = Recorder::start(WorkloadConfig::default(), cluster.urls());
        for minority in 0..2 {
            (2..5).for_each(|majority| net.cut_both(minority, majority));
        }
        cluster.leader_among(&[2, 3, 4]).await;
        load.wait_for_writes(50, TIMEOUT).await.expect("the majority should keep serving");
        for minority in 0..2 {
            send(&cluster.wire(minority), "r/0", Call::Get, false)
                .await
                .expect_err("the minority should not serve linearizable reads");
        }
        net.heal();
        cluster.assert_consistent().await;
        println!("{:?}", verify_history(&cluster, &load.finish().await).await);
    });
}

/// Tests the linearizability checker itself: it must flag a stale read from a partitioned leader.
#[test]
fn checker_detects_stale_reads() {
    oxetcd_e2e::long_test!();
    let Some(net) = Net::routed(3) else { return };
    net::run(Some(&net), async {
        let dir = TempDir::for_cluster("stale");
        let cluster = bootstrap(Some(&net), &vec![oxetcd_binary(); 3], &dir);
        let leader = cluster.leader().await;
        let mut history = Vec::new();
        send_and_record(&mut history, &cluster, leader, Call::Put(1))
            .await
            .expect("put at the leader failed");
        for other in (0..3).filter(|n| *n != leader) {
            net.cut_both(leader, other);
        }
        let (mut value, deadline) = (2, Instant::now() + TIMEOUT);
        while send_and_record(&mut history, &cluster, (leader + 1) % 3, Call::Put(value))
            .await
            .is_none()
        {
            assert!(Instant::now() < deadline, "no other leader\n{}", cluster.logs());
            value += 1;
        }
        assert_eq!(check(&history).map(|summary| summary.written), Ok(2));
        send_and_record(&mut history, &cluster, leader, Call::Get)
            .await
            .expect("a serializable read should work without a quorum");
        let violation = check(&history).expect_err("the checker should detect the stale read");
        assert!(violation.contains("revision went backward"), "{violation}");
    });
}

/// Sends a request and records it in `history` as ordered after all earlier operations. Reads are
/// serializable.
async fn send_and_record(
    history: &mut Vec<Operation>,
    cluster: &TestCluster,
    n: usize,
    call: Call,
) -> Option<Outcome> {
    let response = send(&cluster.wire(n), "r/k", call, true).await.ok();
    let (from, outcome) = (2 * history.len() as u64, response.unwrap_or(Outcome::Unknown));
    history.push(Operation { key: "r/k".to_owned(), call, start: from, end: from + 1, outcome });
    response
}
