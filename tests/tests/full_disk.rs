//! Fills the disk of a follower and then of the leader in a three-member cluster.
//!
//! A member with a full disk rejects puts with `mvcc: database space exceeded`. It raises no alarm, so the error clears once space is freed. It still serves reads and deletes, and transfers leadership if it is the leader. It exits only when its preallocated WAL space also runs out, and can be restarted once there is space. No acknowledged write is lost.
//!
//! Go etcd (v3.7.1) rejects nothing in advance. Leader or not, it exits at the first failed backend or WAL write (`failed to commit tx`, level fatal, about a second after the first large puts). The other members continue, and it can rejoin once there is space. `go_member_exits_on_full_disk` verifies this.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::{self, Seats};
use oxetcd_tests::mount::SmallDisk;
use oxetcd_tests::places::{Reference, our_etcd};
use oxetcd_tests::process::Launch;
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::{PATIENCE, Wire};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::Status;

/// A long election timeout, so that only a full disk, not CPU load, changes the leader.
const FLAGS: [&str; 2] = ["--heartbeat-interval=100", "--election-timeout=4000"];
/// Size of each member's disk: several times the WAL and backend space that these tests need.
const DISK_BYTES: u64 = 900 << 20;
const VALUE_BYTES: usize = 512 << 10;
/// Number of large puts that exceeds two 64 MiB segments, which is more than the preallocated WAL space.
const BEYOND_THE_LOG: usize = 300;
const REFUSED: &str = "etcdserver: mvcc: database space exceeded";
/// The ENOSPC message without its first letter, which Rust and Go capitalize differently.
const FULL: &str = "o space left on device";

/// Three members on separate small disks, and the last acknowledged revision of each key.
struct Scene {
    seats: Seats,
    disks: Vec<SmallDisk>,
    acknowledged: BTreeMap<String, i64>,
    _folder: TempDir,
}

impl Scene {
    fn set(binary: &Path) -> Option<Scene> {
        let folder = TempDir::new("full");
        let mount = |n: usize| SmallDisk::mount(&folder.join(&format!("disk{n}")), DISK_BYTES);
        let disks: Vec<SmallDisk> = (0..3).map(mount).collect::<Option<_>>()?;
        let place = |n: usize, launch: Launch| {
            let data_dir = folder.join(&format!("disk{n}")).join("data");
            Launch { data_dir, ..launch }.with_flags(&FLAGS)
        };
        let seats = Seats::found_placed(&vec![binary.to_owned(); 3], folder.path(), place);
        Some(Scene { seats, disks, acknowledged: BTreeMap::new(), _folder: folder })
    }

    /// Sends a large put to a member. Cycles through ten keys so that values get overwritten.
    async fn put(&mut self, through: usize, n: usize) -> Result<(), Status> {
        let key = format!("k{}", n % 10);
        let request =
            pb::PutRequest { key: key.clone().into(), value: vec![7; VALUE_BYTES].into(), ..Default::default() };
        let done: pb::PutResponse = Wire::lazy(&self.seats.url(through), PATIENCE).unary(ask::PUT, &request).await?;
        self.acknowledged.insert(key, done.header.expect("missing response header").revision);
        Ok(())
    }

    async fn load(&mut self, through: usize, puts: usize) {
        for n in 0..puts {
            let done = self.put(through, n).await;
            done.unwrap_or_else(|e| panic!("put {n} through {through}: {e}\n{}", self.seats.logs()));
        }
    }

    /// Sends puts to a member until it rejects one for lack of space.
    async fn puts_are_refused(&mut self, through: usize) {
        let end = Instant::now() + cluster::PATIENCE;
        for n in 0.. {
            match self.put(through, n).await {
                Err(e) if e.message() == REFUSED => return,
                other => assert!(Instant::now() < end, "member {through} does not reject puts: {other:?}\n{}", self.seats.logs()),
            }
        }
    }

    /// Asserts that a member still serves reads and deletes.
    async fn reads_and_deletes(&self, through: usize) {
        let wire = Wire::lazy(&self.seats.url(through), PATIENCE);
        let found: pb::RangeResponse = wire.unary(ask::RANGE, &ask::get("k1")).await.expect("range request failed");
        assert_eq!(found.count, 1);
        let deleted: pb::DeleteRangeResponse =
            wire.unary(ask::DELETE, &ask::delete("nothing", "")).await.expect("delete failed");
        assert_eq!(deleted.deleted, 0);
    }

    /// Asserts that the members are consistent and that each has every acknowledged write.
    async fn nothing_is_lost(&self) {
        self.seats.agree().await;
        for n in self.seats.running() {
            let wire = Wire::lazy(&self.seats.url(n), PATIENCE);
            for (key, revision) in &self.acknowledged {
                let found: pb::RangeResponse = wire.unary(ask::RANGE, &ask::get(key)).await.expect("range request failed");
                let there = found.kvs.first().map(|kv| kv.mod_revision);
                // The stored revision may be newer, because a put that returned an error may still have been applied.
                assert!(there >= Some(*revision), "{key} at {n}: {there:?}, acknowledged at {revision}");
            }
        }
    }

    /// Waits for a leader other than `before`, which is transferring leadership, and returns its index.
    async fn leader_but(&self, before: usize) -> usize {
        let end = Instant::now() + PATIENCE;
        loop {
            let now = self.seats.leader().await;
            if now != before {
                return now;
            }
            assert!(Instant::now() < end, "the leader did not change\n{}", self.seats.logs());
        }
    }

    /// Waits for member `n` to fail with ENOSPC, frees its disk, restarts it and checks that no write was lost.
    async fn ends_and_comes_back(&mut self, n: usize) {
        let ended = self.seats.server(n).wait_for_log(FULL, Duration::from_secs(120));
        assert!(ended, "member {n} did not run out of disk space\n{}", self.seats.logs());
        self.seats.kill(n);
        self.disks[n].clear();
        self.seats.start(n);
        self.nothing_is_lost().await;
    }
}

#[tokio::test]
async fn a_full_disk_takes_no_member_down_before_its_log_is_used_up() {
    let Some(mut scene) = Scene::set(&our_etcd()) else { return };
    // Write only a little, so that no backend flush is in progress when the disk fills up.
    scene.load(0, 2).await;
    let leader = scene.seats.leader().await;
    let follower = (leader + 1) % 3;

    scene.disks[follower].fill();
    scene.puts_are_refused(follower).await;
    scene.load(leader, 20).await;
    scene.reads_and_deletes(follower).await;
    assert_eq!(scene.seats.leader().await, leader, "a follower's full disk should not change the leader");
    scene.disks[follower].clear();
    scene.seats.put_soon(follower, "room").await;
    scene.nothing_is_lost().await;

    scene.disks[leader].fill();
    scene.puts_are_refused(leader).await;
    let handed_over = scene.seats.server(leader).wait_for_log("the disk is full; transferring leadership to", PATIENCE);
    assert!(handed_over, "{}", scene.seats.logs());
    let next = scene.leader_but(leader).await;
    scene.load(next, 20).await;
    scene.reads_and_deletes(leader).await;
    scene.reads_and_deletes(next).await;

    scene.load(next, BEYOND_THE_LOG).await;
    scene.ends_and_comes_back(leader).await;
}

#[tokio::test]
async fn gos_end_instead() {
    let Some(reference) = Reference::find() else { return };
    let Some(mut scene) = Scene::set(&reference.program("3.7", "etcd")) else { return };
    scene.load(0, 20).await;
    let leader = scene.seats.leader().await;
    let follower = (leader + 1) % 3;
    scene.disks[follower].fill();
    scene.load(leader, 60).await;
    scene.ends_and_comes_back(follower).await;

    let leader = scene.seats.leader().await;
    scene.disks[leader].fill();
    let end = Instant::now() + PATIENCE;
    for n in 0.. {
        match scene.put(leader, n).await {
            Ok(()) => assert!(Instant::now() < end, "the leader did not run out of disk space"),
            Err(e) => {
                assert_ne!(e.message(), REFUSED);
                break;
            }
        }
    }
    scene.ends_and_comes_back(leader).await;
}
