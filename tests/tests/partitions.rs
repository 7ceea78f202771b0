//! Injects faults under load: kills, pauses, one-way and two-way partitions, and very slow links. The majority must keep serving. Afterwards, all members must be consistent, no acknowledged write may be lost, and the client history must be linearizable.
//!
//! Network faults require root and `ip`. Without them, the tests report that they use only kills and pauses. For a longer run, set `OXETCD_ROUNDS=200 OXETCD_SEED=4711`.

use oxetcd_tests::cluster::Seats;
use oxetcd_tests::linear::{Call, Judged, Operation, Outcome, check};
use oxetcd_tests::net::{self, Net};
use oxetcd_tests::places::{count, go_etcd, our_etcd};
use oxetcd_tests::recorder::{Habits, Recorder, judge, send};
use oxetcd_tests::rng::Rng;
use oxetcd_tests::temp::TempDir;
use rustix::process::Signal;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum time for the majority to resume serving after a fault.
const PATIENCE: Duration = Duration::from_secs(120);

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
    DeafLeader,
    /// Drops peer traffic from the leader, which can still receive.
    MuteLeader,
    DeafFollower,
    /// Partitions the leader from one follower. The third member can reach both.
    CutPair,
    /// Throttles the leader's network link to almost no throughput.
    SlowLeader,
    SlowFollower,
}

const WITH_CUTS: [Fault; 13] = [
    Fault::MuteLeader,
    Fault::KillLeader,
    Fault::IsolateLeader,
    Fault::PauseLeader,
    Fault::DeafLeader,
    Fault::SlowFollower,
    Fault::CutPair,
    Fault::KillAll,
    Fault::IsolateFollower,
    Fault::DeafFollower,
    Fault::SlowLeader,
    Fault::KillFollower,
    Fault::PauseFollower,
];
const WITHOUT: [Fault; 5] =
    [Fault::KillLeader, Fault::PauseLeader, Fault::KillAll, Fault::KillFollower, Fault::PauseFollower];

/// A cluster under load, with the means to inject faults into it.
struct Trial<'a> {
    seats: Seats,
    net: Option<&'a Net>,
    rng: Rng,
    load: Recorder,
}

impl Trial<'_> {
    /// Injects one fault and heals it. Returns how long the majority took to resume serving.
    async fn round(&mut self, fault: Fault, leader: usize) -> Duration {
        let follower = (leader + 1 + self.rng.below(2) as usize) % self.seats.count();
        let began = Instant::now();
        self.begin(fault, leader, follower);
        let served = match fault {
            Fault::KillAll => began,
            _ => self
                .load
                .progress(10, PATIENCE)
                .await
                .unwrap_or_else(|e| panic!("{fault:?}: {e}\n{}", self.seats.logs())),
        };
        // Randomize the fault's duration to be both shorter and longer than an election.
        tokio::time::sleep(Duration::from_millis(self.rng.below(1500))).await;
        self.end(fault, leader, follower);
        self.seats.agree().await;
        served - began
    }

    fn begin(&mut self, fault: Fault, leader: usize, follower: usize) {
        match fault {
            Fault::KillLeader => self.seats.kill(leader),
            Fault::KillFollower => self.seats.kill(follower),
            Fault::KillAll => (0..self.seats.count()).for_each(|n| self.seats.kill(n)),
            Fault::PauseLeader => self.seats.server(leader).pause(),
            Fault::PauseFollower => self.seats.server(follower).pause(),
            Fault::IsolateLeader => self.cut(leader, true, true),
            Fault::IsolateFollower => self.cut(follower, true, true),
            Fault::MuteLeader => self.cut(leader, true, false),
            Fault::DeafLeader => self.cut(leader, false, true),
            Fault::DeafFollower => self.cut(follower, false, true),
            Fault::CutPair => self.net().cut_both(leader, follower),
            Fault::SlowLeader => self.net().slow_down(leader),
            Fault::SlowFollower => self.net().slow_down(follower),
        }
    }

    /// Drops a member's outbound peer traffic, its inbound peer traffic, or both.
    fn cut(&self, one: usize, mute: bool, deaf: bool) {
        for other in (0..self.seats.count()).filter(|n| *n != one) {
            if mute {
                self.net().cut(one, other);
            }
            if deaf {
                self.net().cut(other, one);
            }
        }
    }

    fn net(&self) -> &Net {
        self.net.expect("network faults require a test network")
    }

    fn end(&mut self, fault: Fault, leader: usize, follower: usize) {
        match fault {
            Fault::KillLeader => self.seats.start(leader),
            Fault::KillFollower => self.seats.start(follower),
            Fault::KillAll => self.seats.start_these(&(0..self.seats.count()).collect::<Vec<_>>()),
            Fault::PauseLeader => self.seats.server(leader).signal(Signal::CONT),
            Fault::PauseFollower => self.seats.server(follower).signal(Signal::CONT),
            _ => self.net().heal(),
        }
    }
}

/// Flags for fast leader failure detection and frequent raft log compaction.
const FLAGS: [&str; 3] = ["--heartbeat-interval=50", "--election-timeout=500", "--snapshot-count=500"];

fn found(net: Option<&Net>, binaries: &[PathBuf], folder: &TempDir) -> Seats {
    Seats::found_placed(binaries, folder.path(), |n, launch| {
        let launch = net.map_or_else(|| launch.clone(), |net| net.place(n, launch.clone()));
        launch.with_flags(&FLAGS)
    })
}

/// Makes each member in `killed` the leader and kills it. Then runs `rounds`, whose numbers select the faults, and verifies the history.
async fn suffer(net: Option<&Net>, binaries: &[PathBuf], killed: &[usize], rounds: Range<u64>, seed: u64) -> Judged {
    let folder = TempDir::for_cluster("partitions");
    let seats = found(net, binaries, &folder);
    let load = Recorder::start(Habits { seed, ..Habits::default() }, seats.urls());
    let mut trial = Trial { seats, net, rng: Rng::new(seed ^ rounds.start), load };
    for leader in killed {
        trial.seats.let_lead(*leader).await;
        let served = trial.round(Fault::KillLeader, *leader).await;
        println!("killed leader {}; service resumed after {served:.1?}", binaries[*leader].display());
    }
    let needs_slow_links = |fault: &Fault| matches!(fault, Fault::SlowLeader | Fault::SlowFollower);
    let mut faults = if net.is_some() { WITH_CUTS.to_vec() } else { WITHOUT.to_vec() };
    faults.retain(|fault| !needs_slow_links(fault) || net.is_some_and(|net| net.slows));
    for round in rounds {
        let fault = faults[(round % faults.len() as u64) as usize];
        let leader = trial.seats.leader().await;
        let served = trial.round(fault, leader).await;
        println!("round {round}: {fault:?}; service resumed after {served:.1?}");
    }
    let record = trial.load.end().await;
    println!("errors: {:?}", record.errors);
    judge(&trial.seats, &record).await
}

fn trial(name: &str, binaries: &[PathBuf], killed: &[usize], rounds: Range<u64>) {
    let (seed, began) = (count("OXETCD_SEED", 1), Instant::now());
    let net = Net::routed(binaries.len());
    if net.is_none() {
        println!("{name}: network faults are unavailable; using only kills and pauses");
    }
    println!("{name}: OXETCD_SEED={seed}, rounds {rounds:?}");
    let judged = net::run(net.as_ref(), suffer(net.as_ref(), binaries, killed, rounds.clone(), seed));
    assert!(judged.written as u64 > rounds.end - rounds.start, "the workload wrote too little: {judged:?}");
    println!("{name}: {judged:?} in {:.1?}", began.elapsed());
}

fn rounds() -> u64 {
    count("OXETCD_ROUNDS", 10)
}

/// Runs the fault rounds on a mixed cluster with `ours` oxetcd members, after first killing an oxetcd leader and a Go etcd leader.
fn mixed(name: &str, version: &str, ours: usize, rounds: Range<u64>) {
    let Some(go) = go_etcd(version) else { return };
    let mut binaries = vec![our_etcd(); ours];
    binaries.resize(3, go);
    trial(name, &binaries, &[0, 2], rounds);
}

#[test]
fn three_of_ours_stay_one_store() {
    trial("3 oxetcd", &[our_etcd(), our_etcd(), our_etcd()], &[], 0..rounds().max(WITH_CUTS.len() as u64));
}

#[test]
fn two_of_ours_and_one_of_gos_stay_one_store() {
    mixed("2 oxetcd, 1 Go etcd 3.7", "3.7", 2, 2..2 + rounds().div_ceil(3));
}

#[test]
fn one_of_ours_and_two_of_gos_stay_one_store() {
    mixed("1 oxetcd, 2 Go etcd 3.7", "3.7", 1, 0..rounds().div_ceil(3));
}

#[test]
fn one_of_ours_and_two_of_gos_3_6_stay_one_store() {
    mixed("1 oxetcd, 2 Go etcd 3.6", "3.6", 1, 4..4 + rounds().div_ceil(3));
}

#[test]
fn two_of_ours_and_one_of_gos_3_6_stay_one_store() {
    mixed("2 oxetcd, 1 Go etcd 3.6", "3.6", 2, 8..8 + rounds() / 10);
}

#[test]
fn one_of_ours_and_two_of_gos_3_5_stay_one_store() {
    mixed("1 oxetcd, 2 Go etcd 3.5", "3.5", 1, 9..9 + rounds() / 10);
}

#[test]
fn two_of_ours_and_one_of_gos_3_5_stay_one_store() {
    mixed("2 oxetcd, 1 Go etcd 3.5", "3.5", 2, 10..10 + rounds() / 10);
}

/// Partitions the leader and one follower from the other three members. The minority must not serve writes or linearizable reads.
#[test]
fn three_of_five_go_on_without_the_leader_and_its_follower() {
    let Some(net) = Net::routed(5) else { return };
    net::run(Some(&net), async {
        let folder = TempDir::for_cluster("minority");
        let seats = found(Some(&net), &vec![our_etcd(); 5], &folder);
        seats.let_lead(0).await;
        let load = Recorder::start(Habits::default(), seats.urls());
        for few in 0..2 {
            (2..5).for_each(|many| net.cut_both(few, many));
        }
        seats.leader_among(&[2, 3, 4]).await;
        load.progress(50, PATIENCE).await.expect("the majority should keep serving");
        for few in 0..2 {
            send(&seats.wire(few), "r/0", Call::Get, false).await.expect_err("the minority should not serve linearizable reads");
        }
        net.heal();
        seats.agree().await;
        println!("{:?}", judge(&seats, &load.end().await).await);
    });
}

/// Tests the linearizability checker itself: it must flag a stale read from a partitioned leader.
#[test]
fn stale_reads_are_found_out() {
    let Some(net) = Net::routed(3) else { return };
    net::run(Some(&net), async {
        let folder = TempDir::for_cluster("stale");
        let seats = found(Some(&net), &vec![our_etcd(); 3], &folder);
        let leader = seats.leader().await;
        let mut history = Vec::new();
        asked(&mut history, &seats, leader, Call::Put(1)).await.expect("put at the leader failed");
        for other in (0..3).filter(|n| *n != leader) {
            net.cut_both(leader, other);
        }
        let (mut value, end) = (2, Instant::now() + PATIENCE);
        while asked(&mut history, &seats, (leader + 1) % 3, Call::Put(value)).await.is_none() {
            assert!(Instant::now() < end, "no other leader\n{}", seats.logs());
            value += 1;
        }
        assert_eq!(check(&history).map(|judged| judged.written), Ok(2));
        asked(&mut history, &seats, leader, Call::Get).await.expect("a serializable read should work without a quorum");
        let refused = check(&history).expect_err("the checker should detect the stale read");
        assert!(refused.contains("revision went backward"), "{refused}");
    });
}

/// Sends a request and records it in `history` as ordered after all earlier operations. Reads are serializable.
async fn asked(history: &mut Vec<Operation>, seats: &Seats, n: usize, call: Call) -> Option<Outcome> {
    let answer = send(&seats.wire(n), "r/k", call, true).await.ok();
    let (from, outcome) = (2 * history.len() as u64, answer.unwrap_or(Outcome::Unknown));
    history.push(Operation { key: "r/k".to_owned(), call, from, till: from + 1, outcome });
    answer
}
