//! Tests rolling replacement of Go etcd 3.7, 3.6 and 3.5 members by oxetcd and back, under load. A member is replaced either by swapping its binary, or by removing it and adding a new one that receives a database snapshot.
//!
//! No acknowledged write may be lost, only in-flight requests may fail, members must be consistent after each step, and leases must keep their keys and TTLs. Requires `OXETCD_REFERENCE`.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::{PATIENCE, Seats};
use oxetcd_tests::places::{count, go_etcd, our_etcd};
use oxetcd_tests::process::Launch;
use oxetcd_tests::recorder::{Habits, Recorder, judge};
use oxetcd_tests::temp::TempDir;
use std::path::Path;
use std::time::{Duration, Instant};

/// Retains so few raft log entries that a briefly absent member needs a database snapshot.
const FLAGS: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=5"];
const FLAGS_3_5: [&str; 2] = ["--snapshot-count=50", "--experimental-snapshot-catchup-entries=5"];
/// Number of workload clients. Each has one request in flight at a time.
const CLIENTS: u64 = 4;
/// ID of a lease whose TTL is longer than the test.
const LONG_LEASE: i64 = 7;
const LONG_TTL: i64 = 600;
/// TTL, in seconds, of the leases that expire during each replacement step.
const SHORT_TTL: i64 = 4;

async fn load(seats: &Seats) -> Recorder {
    let habits = Habits {
        seed: count("OXETCD_SEED", 1),
        clients: CLIENTS,
        pause: Duration::from_millis(5),
        patience: Duration::from_secs(8),
        insist: Some(Duration::from_secs(10)),
        ..Habits::default()
    };
    let term = seats.term().await;
    let load = Recorder::start(habits, seats.urls());
    load.mark(term);
    load
}

/// Grants a lease and attaches a key to it.
async fn lease(seats: &Seats, id: i64, ttl: i64) -> String {
    let key = format!("leased{id}");
    let wire = seats.steady(seats.leader().await);
    let granted: pb::LeaseGrantResponse = wire.unary(ask::GRANT, &ask::grant(id, ttl)).await.expect("lease grant failed");
    assert_eq!(granted.ttl, ttl);
    let put = pb::PutRequest { lease: id, ..ask::put(&key, "v") };
    let _: pb::PutResponse = wire.unary(ask::PUT, &put).await.expect("put failed");
    key
}

/// Asserts that every member reports the long lease with its key and a plausible remaining TTL. The check allows a range, because a new leader resets the TTL.
async fn long_lease_lives(seats: &Seats, granted: Instant) {
    for n in seats.running() {
        let request = pb::LeaseTimeToLiveRequest { id: LONG_LEASE, keys: true };
        let lease: pb::LeaseTimeToLiveResponse = seats
            .steady(n)
            .unary(ask::TIME_TO_LIVE, &request)
            .await
            .unwrap_or_else(|e| panic!("{n}: {e}\n{}", seats.logs()));
        assert_eq!((lease.granted_ttl, lease.keys.len()), (LONG_TTL, 1), "member {n}: {lease:?}");
        let passed = i64::try_from(granted.elapsed().as_secs()).expect("the elapsed seconds fit in i64");
        assert!(lease.ttl <= LONG_TTL && lease.ttl >= LONG_TTL - passed - 2, "member {n} after {passed} s: {lease:?}");
    }
}

/// Waits for a short lease's key to be deleted, and asserts that this did not happen early. It may happen late, because each new leader resets the TTL.
async fn short_lease_ends(seats: &Seats, key: &str, granted: Instant) {
    let least = Duration::from_secs(SHORT_TTL as u64) - Duration::from_millis(100);
    let end = Instant::now() + PATIENCE;
    let wire = seats.steady(seats.leader().await);
    loop {
        let found: pb::RangeResponse = wire.unary(ask::RANGE, &ask::get(key)).await.expect("range request failed");
        let passed = granted.elapsed();
        if found.count == 0 {
            return assert!(passed >= least, "{key} is gone after {passed:?}");
        }
        assert!(Instant::now() < end, "{key} is still there after {passed:?}\n{}", seats.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Applies `change` while a short lease is active, then checks consistency, workload progress and the lease's expiry.
async fn around(seats: &mut Seats, load: &Recorder, step: i64, change: impl AsyncFnOnce(&mut Seats)) {
    let began = Instant::now();
    load.mark(seats.term().await);
    let key = lease(seats, 100 + step, SHORT_TTL).await;
    let granted = Instant::now();
    change(seats).await;
    load.redirect(seats.urls());
    seats.agree().await;
    load.progress(10, PATIENCE).await.unwrap_or_else(|e| panic!("step {step}: {e}\n{}", seats.logs()));
    let changed = began.elapsed();
    short_lease_ends(seats, &key, granted).await;
    println!("step {step}: took {changed:.1?}, lease expired after {:.1?}", granted.elapsed());
}

/// Stops the workload and verifies its history. Each client may have one write with an unknown outcome per leader change, or per step without a leader change. Reads, and writes known not to have been proposed, are retried and must succeed.
async fn finish(seats: &Seats, load: Recorder, began: Instant) {
    load.mark(seats.term().await);
    let record = load.end().await;
    let parts = record.parts();
    println!(
        "{} operations; (indeterminate writes, terms) per phase: {parts:?}; errors: {:?}",
        record.operations.len(),
        record.errors
    );
    let is_fair = |(open, terms): &(u64, u64)| *open <= CLIENTS * terms.max(&1);
    assert!(parts.iter().all(is_fair), "more writes failed than were in flight: {parts:?}");
    let judged = judge(seats, &record).await;
    println!("{judged:?} in {:.1?}", began.elapsed());
}

/// A step of a rolling replacement: switch the member at an index to oxetcd or Go etcd, or downgrade the cluster.
enum Step {
    Ours(usize),
    Go(usize),
    /// Downgrades the cluster version to 3.6 while all members run oxetcd.
    Downgrade,
}

/// Waits until every running member's status satisfies `predicate`.
async fn all_say(seats: &Seats, what: &str, is_so: impl Fn(&pb::StatusResponse) -> bool) {
    let end = Instant::now() + PATIENCE;
    for n in seats.running() {
        while !seats.status(n).await.is_ok_and(|status| is_so(&status)) {
            assert!(Instant::now() < end, "member {n} did not reach {what}\n{}", seats.logs());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Waits for storage version 3.7, enables a downgrade to 3.6, and waits until every member's storage version is 3.6.
async fn downgrade(seats: &Seats) {
    all_say(seats, "storage version 3.7", |status| status.storage_version == "3.7.0").await;
    let end = Instant::now() + PATIENCE;
    let action = pb::downgrade_request::DowngradeAction::Enable as i32;
    let request = pb::DowngradeRequest { action, version: "3.6.0".to_owned() };
    loop {
        let leader = seats.leader().await;
        let asked: Result<pb::DowngradeResponse, _> = seats.wire(leader).unary(ask::DOWNGRADE, &request).await;
        let Err(error) = asked else { break };
        // The request may have succeeded even though its response was lost.
        let is_on = |status: pb::StatusResponse| status.downgrade_info.is_some_and(|info| info.enabled);
        if seats.status(leader).await.is_ok_and(is_on) {
            break;
        }
        assert!(Instant::now() < end, "{error:?}\n{}", seats.logs());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    all_say(seats, "storage version 3.6", |status| status.storage_version == "3.6.0").await;
}

/// Starts three Go etcd members and swaps their binaries according to `steps`, keeping their data directories.
async fn programs_are_exchanged(version: &str, flags: &[&str], steps: &[Step]) {
    let Some(go) = go_etcd(version) else { return };
    let (folder, began) = (TempDir::for_cluster("rolling"), Instant::now());
    let mut seats = Seats::found(&vec![go.clone(); 3], folder.path(), flags);
    lease(&seats, LONG_LEASE, LONG_TTL).await;
    let granted = Instant::now();
    let load = load(&seats).await;
    for (number, step) in (1..).zip(steps) {
        let (n, program) = match step {
            Step::Ours(n) => (*n, our_etcd()),
            Step::Go(n) => (*n, go.clone()),
            Step::Downgrade => {
                downgrade(&seats).await;
                continue;
            }
        };
        let exchange = async |seats: &mut Seats| {
            seats.stop(n);
            seats.launch(n).binary = program;
            seats.start(n);
        };
        around(&mut seats, &load, number, exchange).await;
        long_lease_lives(&seats, granted).await;
    }
    finish(&seats, load, began).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_are_exchanged_in_place_and_back() {
    let steps = [Step::Ours(0), Step::Ours(1), Step::Ours(2), Step::Go(0), Step::Go(1), Step::Go(2)];
    programs_are_exchanged("3.7", &FLAGS, &steps).await;
}

/// Replaces all members, which raises the cluster version to 3.7, then returns to Go etcd through the standard downgrade procedure.
const THERE_AND_BACK: [Step; 7] =
    [Step::Ours(0), Step::Ours(1), Step::Ours(2), Step::Downgrade, Step::Go(0), Step::Go(1), Step::Go(2)];

/// Rolls one member back midway. This works while an old Go etcd member remains, because the cluster version has not yet risen to 3.7.
const THERE_BACK_AND_THERE: [Step; 5] = [Step::Ours(0), Step::Ours(1), Step::Go(1), Step::Ours(1), Step::Ours(2)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_of_go_3_6_are_exchanged_in_place_and_back() {
    programs_are_exchanged("3.6", &FLAGS, &THERE_AND_BACK).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_of_go_3_5_are_exchanged_in_place() {
    // Pass only `--snapshot-count`, because the catch-up entries flag has a different name in Go etcd 3.5.
    programs_are_exchanged("3.5", &FLAGS[..1], &THERE_BACK_AND_THERE).await;
}

/// Replaces member `n` with a new member that runs `program`. Transfers leadership first if needed, because removing the leader loses the requests sent during the election.
async fn replace(seats: &mut Seats, load: &Recorder, n: usize, program: &Path, folder: &TempDir, flags: &[&str]) {
    let through = seats.running().into_iter().find(|other| *other != n).expect("no other member is running");
    if seats.leader().await == n {
        seats.let_lead(through).await;
        load.mark(seats.term().await);
    }
    seats.remove(n, through).await;
    let through = seats.leader().await;
    let data = folder.join(&format!("fresh{}", seats.count()));
    let seat = seats.join(through, Launch::new(program, &data).with_flags(flags)).await;
    let saved = if program == our_etcd() { "received and saved database snapshot" } else { "applied snapshot" };
    assert!(seats.server(seat).wait_for_log(saved, PATIENCE), "no {saved:?} in {}", seats.server(seat).log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_removed_and_fresh_ones_get_the_database() {
    let Some(go) = go_etcd("3.7") else { return };
    let ours = our_etcd();
    let (folder, began) = (TempDir::for_cluster("renewal"), Instant::now());
    let mut seats = Seats::found(&vec![go.clone(); 3], folder.path(), &FLAGS);
    lease(&seats, LONG_LEASE, LONG_TTL).await;
    let granted = Instant::now();
    let load = load(&seats).await;
    // Write more raft log entries than a leader retains, so that new members need a database snapshot.
    load.progress(300, PATIENCE).await.expect("the workload stalled on a healthy cluster");
    // Members 0 to 2 run Go etcd and 3 to 5 run oxetcd. Member 6 runs Go etcd and receives its database snapshot from oxetcd.
    for (step, (n, program)) in (1..).zip([(0, &ours), (1, &ours), (2, &ours), (3, &go)]) {
        around(&mut seats, &load, step, async |seats: &mut Seats| {
            replace(seats, &load, n, program, &folder, &FLAGS).await
        })
        .await;
        long_lease_lives(&seats, granted).await;
    }
    finish(&seats, load, began).await;
}

async fn databases_go_both_ways(version: &str, flags: &[&str]) {
    let Some(go) = go_etcd(version) else { return };
    let (folder, began) = (TempDir::for_cluster("both-ways"), Instant::now());
    let mut seats = Seats::found(&vec![go.clone(); 3], folder.path(), flags);
    lease(&seats, LONG_LEASE, LONG_TTL).await;
    let granted = Instant::now();
    let load = load(&seats).await;
    // Write more raft log entries than a leader retains, so that new members need a database snapshot.
    load.progress(300, PATIENCE).await.expect("the workload stalled on a healthy cluster");
    // Member 3 (oxetcd) receives a database snapshot from Go etcd. Member 4 (Go etcd) then receives one from member 3.
    let ours = async |seats: &mut Seats| replace(seats, &load, 0, &our_etcd(), &folder, &FLAGS).await;
    around(&mut seats, &load, 1, ours).await;
    long_lease_lives(&seats, granted).await;
    load.mark(seats.term().await);
    seats.let_lead(3).await;
    let gos = async |seats: &mut Seats| replace(seats, &load, 1, &go, &folder, flags).await;
    around(&mut seats, &load, 2, gos).await;
    long_lease_lives(&seats, granted).await;
    finish(&seats, load, began).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_go_both_ways_beside_go_3_6() {
    databases_go_both_ways("3.6", &FLAGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_go_both_ways_beside_go_3_5() {
    databases_go_both_ways("3.5", &FLAGS_3_5).await;
}
