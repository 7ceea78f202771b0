//! Measures how long a three-member cluster has no leader after SIGTERM (leadership transfer) and after `kill -9`. Timings are printed, and only generous upper bounds are asserted. Set `OXETCD_FAILOVERS=50` for more rounds.

use oxetcd_tests::cluster::Seats;
use oxetcd_tests::places::{count, our_etcd};
use oxetcd_tests::recorder::{Habits, Recorder, judge};
use oxetcd_tests::temp::TempDir;
use std::time::{Duration, Instant};

const BOUND: Duration = Duration::from_secs(10);
/// Maximum failover time after a leader crash, which allows for split votes.
const ELECTION_BOUND: Duration = Duration::from_secs(15);
/// Logged when a member starts an election on its own. The target of a leadership transfer skips pre-vote and does not log it.
const STANDS: &str = "became pre-candidate at term";

/// Returns how many pre-vote campaigns the running members other than `except` have started.
fn stood(seats: &Seats, but: usize) -> usize {
    let others = seats.running().into_iter().filter(|n| *n != but);
    others.map(|n| seats.server(n).log().matches(STANDS).count()).sum()
}

fn load(seats: &Seats) -> Recorder {
    // Use a short client timeout, so that requests stuck at one member do not inflate the measured failover time.
    let habits = Habits { clients: 8, patience: Duration::from_millis(300), ..Habits::default() };
    Recorder::start(habits, seats.urls())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_asked_to_stop_hands_over() {
    let folder = TempDir::for_cluster("handover");
    let mut seats = Seats::found(&vec![our_etcd(); 3], folder.path(), &[]);
    let load = load(&seats);
    let mut handed_over = 0;
    for _ in 0..count("OXETCD_FAILOVERS", 3) {
        load.progress(20, BOUND).await.expect("the workload stalled on a healthy cluster");
        let leader = seats.leader().await;
        let old = seats.id(leader).await;
        let before = stood(&seats, leader);
        let server = seats.taken(leader);
        let began = Instant::now();
        let gone = tokio::task::spawn_blocking(move || {
            server.stop();
            began.elapsed()
        });
        let led = loop {
            let status = seats.status(seats.running()[0]).await.expect("failed to get the status");
            if status.leader != 0 && status.leader != old {
                break began.elapsed();
            }
            assert!(began.elapsed() < BOUND, "no new leader was elected\n{}", seats.logs());
            tokio::task::yield_now().await;
        };
        let gone = gone.await.expect("the task panicked");
        assert!(gone < BOUND, "the process took {gone:?} to exit");
        handed_over += usize::from(stood(&seats, leader) == before);
        println!("SIGTERM: new leader after {led:.1?}, process exited after {gone:.1?}");
        seats.start(leader);
    }
    // Require only one clean transfer, because a machine stall can cause a regular election instead.
    assert!(handed_over > 0, "no leader transferred leadership before exiting\n{}", seats.logs());
    let judged = judge(&seats, &load.end().await).await;
    println!("{judged:?}, {handed_over} leadership transfers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_killed_is_replaced() {
    let folder = TempDir::for_cluster("failover");
    let mut seats = Seats::found(&vec![our_etcd(); 3], folder.path(), &[]);
    let load = load(&seats);
    let mut times = Vec::new();
    for _ in 0..count("OXETCD_FAILOVERS", 3) {
        load.progress(20, BOUND).await.expect("the workload stalled on a healthy cluster");
        let leader = seats.leader().await;
        let began = Instant::now();
        seats.kill(leader);
        let served = load.progress(1, ELECTION_BOUND).await.unwrap_or_else(|e| panic!("{e}\n{}", seats.logs()));
        times.push(served - began);
        seats.start(leader);
    }
    let logs = seats.logs();
    let told = [STANDS, "became leader at term", "raft.node: "].map(|text| logs.contains(text));
    assert_eq!(told, [true; 3], "elections should be logged:\n{logs}");
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() * percent).div_ceil(100).max(1) - 1];
    println!("kill -9: time to next write: p50 {:.3?}, p95 {:.3?} over {} rounds", at(50), at(95), times.len());
    let judged = judge(&seats, &load.end().await).await;
    println!("{judged:?}");
}
