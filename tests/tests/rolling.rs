//! Members are replaced one by one under load, Go's 3.7, 3.6 and 3.5 by ours and back: in place, with the program exchanged,
//! and by removing one and adding a fresh one, which gets the leader's database. No acknowledged write is lost, a step fails
//! no more calls than were on their way, all members hold the same after every step, leases keep their keys and their time.
//! Needs `OXETCD_REFERENCE`.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::{PATIENCE, Seats};
use oxetcd_tests::places::{count, go_etcd, our_etcd};
use oxetcd_tests::process::Launch;
use oxetcd_tests::recorder::{Habits, Recorder, judge};
use oxetcd_tests::temp::TempDir;
use std::path::Path;
use std::time::{Duration, Instant};

/// So small that a member which is not there for a moment needs the database.
const FLAGS: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=5"];
const FLAGS_3_5: [&str; 2] = ["--snapshot-count=50", "--experimental-snapshot-catchup-entries=5"];
/// Each has one call on its way.
const CLIENTS: u64 = 4;
/// Longer than the test.
const LONG_LEASE: i64 = 7;
const LONG_TTL: i64 = 600;
/// Ends while members are replaced.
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
    let granted: pb::LeaseGrantResponse = wire.unary(ask::GRANT, &ask::grant(id, ttl)).await.expect("a lease");
    assert_eq!(granted.ttl, ttl);
    let put = pb::PutRequest { lease: id, ..ask::put(&key, "v") };
    let _: pb::PutResponse = wire.unary(ask::PUT, &put).await.expect("a put");
    key
}

/// Every member says that the long lease has its key, and about the time that is left of it. A new leader starts the
/// time anew, so only the upper bound is sharp.
async fn long_lease_lives(seats: &Seats, granted: Instant) {
    for n in seats.running() {
        let request = pb::LeaseTimeToLiveRequest { id: LONG_LEASE, keys: true };
        let lease: pb::LeaseTimeToLiveResponse = seats
            .steady(n)
            .unary(ask::TIME_TO_LIVE, &request)
            .await
            .unwrap_or_else(|e| panic!("{n}: {e}\n{}", seats.logs()));
        assert_eq!((lease.granted_ttl, lease.keys.len()), (LONG_TTL, 1), "member {n}: {lease:?}");
        let passed = i64::try_from(granted.elapsed().as_secs()).expect("small");
        assert!(lease.ttl <= LONG_TTL && lease.ttl >= LONG_TTL - passed - 2, "member {n} after {passed} s: {lease:?}");
    }
}

/// A lease that ends takes its key along, not before its time and not long after it: each new leader may start it anew.
async fn short_lease_ends(seats: &Seats, key: &str, granted: Instant) {
    let least = Duration::from_secs(SHORT_TTL as u64) - Duration::from_millis(100);
    let end = Instant::now() + PATIENCE;
    let wire = seats.steady(seats.leader().await);
    loop {
        let found: pb::RangeResponse = wire.unary(ask::RANGE, &ask::get(key)).await.expect("a range");
        let passed = granted.elapsed();
        if found.count == 0 {
            return assert!(passed >= least, "{key} is gone after {passed:?}");
        }
        assert!(Instant::now() < end, "{key} is still there after {passed:?}\n{}", seats.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// What a step does to the cluster; the short lease spans it.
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
    println!("step {step}: {changed:.1?}, lease ended after {:.1?}", granted.elapsed());
}

/// Writes that are on their way may stay open: at each change of leader, and where there is none, when a member goes. Reads,
/// and writes that surely were not proposed, are asked again and must be answered.
async fn finish(seats: &Seats, load: Recorder, began: Instant) {
    load.mark(seats.term().await);
    let record = load.end().await;
    let parts = record.parts();
    println!(
        "{} operations; (open writes, terms) by part: {parts:?}; errors: {:?}",
        record.operations.len(),
        record.errors
    );
    let is_fair = |(open, terms): &(u64, u64)| *open <= CLIENTS * terms.max(&1);
    assert!(parts.iter().all(is_fair), "more writes failed than were on their way: {parts:?}");
    let judged = judge(seats, &record).await;
    println!("{judged:?} in {:.1?}", began.elapsed());
}

/// Who has which program next.
enum Step {
    Ours(usize),
    Go(usize),
    /// The cluster, all ours, becomes one of 3.6 again.
    Downgrade,
}

/// Waits until all members say so of themselves.
async fn all_say(seats: &Seats, what: &str, is_so: impl Fn(&pb::StatusResponse) -> bool) {
    let end = Instant::now() + PATIENCE;
    for n in seats.running() {
        while !seats.status(n).await.is_ok_and(|status| is_so(&status)) {
            assert!(Instant::now() < end, "{n} is not {what}\n{}", seats.logs());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// `downgrade enable 3.6`, when the members have agreed on 3.7, and the wait until all files are in that version.
async fn downgrade(seats: &Seats) {
    all_say(seats, "of 3.7", |status| status.storage_version == "3.7.0").await;
    let end = Instant::now() + PATIENCE;
    let action = pb::downgrade_request::DowngradeAction::Enable as i32;
    let request = pb::DowngradeRequest { action, version: "3.6.0".to_owned() };
    loop {
        let leader = seats.leader().await;
        let asked: Result<pb::DowngradeResponse, _> = seats.wire(leader).unary(ask::DOWNGRADE, &request).await;
        let Err(error) = asked else { break };
        // Its answer may have been lost.
        let is_on = |status: pb::StatusResponse| status.downgrade_info.is_some_and(|info| info.enabled);
        if seats.status(leader).await.is_ok_and(is_on) {
            break;
        }
        assert!(Instant::now() < end, "{error:?}\n{}", seats.logs());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    all_say(seats, "of 3.6", |status| status.storage_version == "3.6.0").await;
}

/// Three of Go's members, whose programs are exchanged one after the other; their files stay.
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

/// One of 3.7 as soon as none of Go's is left, and back by etcd's own rules.
const THERE_AND_BACK: [Step; 7] =
    [Step::Ours(0), Step::Ours(1), Step::Ours(2), Step::Downgrade, Step::Go(0), Step::Go(1), Step::Go(2)];

/// The way back is open while one of Go's is left: without any, the cluster is one of 3.7.
const THERE_BACK_AND_THERE: [Step; 5] = [Step::Ours(0), Step::Ours(1), Step::Go(1), Step::Ours(1), Step::Ours(2)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_of_go_3_6_are_exchanged_in_place_and_back() {
    programs_are_exchanged("3.6", &FLAGS, &THERE_AND_BACK).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_of_go_3_5_are_exchanged_in_place() {
    // Both know this one; `FLAGS_3_5` has one that only 3.5 knows.
    programs_are_exchanged("3.5", &FLAGS[..1], &THERE_BACK_AND_THERE).await;
}

/// A fresh member with this program instead of a member, which hands over first if it leads: what is sent to the others
/// while they elect a leader is lost with a removed one.
async fn replace(seats: &mut Seats, load: &Recorder, n: usize, program: &Path, folder: &TempDir, flags: &[&str]) {
    let through = seats.running().into_iter().find(|other| *other != n).expect("a cluster of several");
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
    // More entries than a leader keeps.
    load.progress(300, PATIENCE).await.expect("all are there");
    // Seats 0, 1, 2 are Go's, 3, 4, 5 ours, 6 Go's again: its database comes from one of ours.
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
    // More entries than a leader keeps.
    load.progress(300, PATIENCE).await.expect("all are there");
    // Seat 3 is ours and gets Go's database, seat 4 is Go's and gets that of seat 3.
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
