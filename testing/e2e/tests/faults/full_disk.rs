//! Fills the disk of a follower and then of the leader in a three-member cluster.
//!
//! A leader with a full disk rejects puts with `mvcc: database space exceeded`. It raises no alarm,
//! so the error clears once space is freed. It still serves reads and deletes, and transfers
//! leadership if it is the leader. It exits only when its preallocated WAL space also runs out, and
//! can be restarted once there is space. No acknowledged write is lost.
//!
//! Go etcd (v3.7.1) rejects nothing in advance. Leader or not, it exits at the first failed backend
//! or WAL write (`failed to commit tx`, level fatal, about a second after the first large puts).
//! The other members continue, and it can rejoin once there is space.
//! `go_member_exits_on_full_disk` verifies this.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{self, TestCluster};
use oxetcd_e2e::mount::SmallDisk;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire, timeout_status};
use prost::Message as _;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::Status;

/// A long election timeout, so that only a full disk, not CPU load, changes the leader.
const FLAGS: [&str; 2] = ["--heartbeat-interval=100", "--election-timeout=4000"];
/// Size of each member's disk: several times the WAL and backend space that these tests need.
const DISK_BYTES: u64 = 900 << 20;
const VALUE_BYTES: usize = 512 << 10;
/// Number of large puts that fills the first WAL segment, after which all have their full size.
const PUTS_TO_GROW_WAL: usize = 130;
/// Number of large puts that exceeds two 64 MiB segments, which is more than the preallocated WAL
/// space.
const PUTS_TO_EXHAUST_WAL: usize = 300;
const SPACE_EXCEEDED: &str = "etcdserver: mvcc: database space exceeded";
/// The ENOSPC message without its first letter, which Rust and Go capitalize differently.
const ENOSPC_TEXT: &str = "o space left on device";

/// Three members on separate small disks, and the last acknowledged revision of each key.
struct Fixture {
    cluster: TestCluster,
    disks: Vec<SmallDisk>,
    acknowledged: BTreeMap<String, i64>,
    _dir: TempDir,
}

impl Fixture {
    fn new(binary: &Path) -> Option<Fixture> {
        Fixture::with(binary, |launch, _| launch)
    }

    /// Puts the WALs on another disk, so that only the backend's can be full.
    fn with_separate_wals(flags: &[&str]) -> Option<Fixture> {
        Fixture::with(&oxetcd_binary(), |launch, wal_dir| {
            launch.with_flags(&[&format!("--wal-dir={}", wal_dir.display())]).with_flags(flags)
        })
    }

    /// `adjust` gets each member's configuration, and an unused path outside the small disks.
    fn with(binary: &Path, adjust: impl Fn(Launch, &Path) -> Launch) -> Option<Fixture> {
        let dir = TempDir::new("full");
        let mount = |n: usize| SmallDisk::mount(&dir.join(&format!("disk{n}")), DISK_BYTES);
        let disks: Vec<SmallDisk> = (0..3).map(mount).collect::<Option<_>>()?;
        let configure = |n: usize, launch: Launch| {
            let data_dir = dir.join(&format!("disk{n}")).join("data");
            adjust(Launch { data_dir, ..launch }.with_flags(&FLAGS), &dir.join(&format!("wal{n}")))
        };
        let cluster =
            TestCluster::bootstrap_with(&vec![binary.to_owned(); 3], dir.path(), configure);
        Some(Fixture { cluster, disks, acknowledged: BTreeMap::new(), _dir: dir })
    }

    /// Sends a large put to a member. Cycles through ten keys so that values get overwritten.
    async fn put(&mut self, member: usize, n: usize) -> Result<(), Status> {
        let key = format!("k{}", n % 10);
        let request = pb::PutRequest {
            key: key.clone().into(),
            value: vec![7; VALUE_BYTES].into(),
            ..Default::default()
        };
        let result: pb::PutResponse = Wire::lazy(&self.cluster.url(member), RPC_TIMEOUT)
            .unary(request::PUT, &request)
            .await?;
        self.acknowledged.insert(key, result.header.expect("missing response header").revision);
        Ok(())
    }

    async fn load(&mut self, member: usize, puts: usize) {
        for n in 0..puts {
            let result = self.put(member, n).await;
            result.unwrap_or_else(|e| {
                panic!("put {n} through {member}: {e}\n{}", self.cluster.logs())
            });
        }
    }

    /// Sends puts to the leader until it rejects one for lack of space, or is no longer the leader.
    async fn put_until_full(&mut self, member: usize) {
        let deadline = Instant::now() + cluster::CLUSTER_TIMEOUT;
        for n in 0.. {
            match self.put(member, n).await {
                Err(e) if e.message() == SPACE_EXCEEDED => return,
                _ if self.cluster.leader().await != member => return,
                other => assert!(
                    Instant::now() < deadline,
                    "member {member} does not reject puts: {other:?}\n{}",
                    self.cluster.logs()
                ),
            }
        }
    }

    /// Asserts that a member still serves reads and deletes.
    async fn assert_serves_reads_and_deletes(&self, member: usize) {
        let client = Wire::lazy(&self.cluster.url(member), RPC_TIMEOUT);
        let found = client.unary::<_, pb::RangeResponse>(request::RANGE, &request::get("k1")).await;
        let found =
            found.unwrap_or_else(|e| panic!("range at {member}: {e}\n{}", self.cluster.logs()));
        assert_eq!(found.count, 1);

        let deleted: pb::DeleteRangeResponse = client
            .unary(request::DELETE, &request::delete("nothing", ""))
            .await
            .expect("delete failed");
        assert_eq!(deleted.deleted, 0);
    }

    /// Asserts that the members are consistent and that each has every acknowledged write.
    async fn assert_no_lost_writes(&self) {
        self.cluster.assert_consistent().await;
        for n in self.cluster.running() {
            let client = Wire::lazy(&self.cluster.url(n), RPC_TIMEOUT);
            for (key, revision) in &self.acknowledged {
                let found: pb::RangeResponse = client
                    .unary(request::RANGE, &request::get(key))
                    .await
                    .expect("range request failed");
                let stored = found.kvs.first().map(|kv| kv.mod_revision);
                // The stored revision may be newer, because a put that returned an error may still
                // have been applied.
                assert!(
                    stored >= Some(*revision),
                    "{key} at {n}: {stored:?}, acknowledged at {revision}"
                );
            }
        }
    }

    /// Waits for a leader other than `before`, which is transferring leadership, and returns its
    /// index.
    async fn wait_for_new_leader(&self, before: usize) -> usize {
        let deadline = Instant::now() + RPC_TIMEOUT;
        loop {
            let now = self.cluster.leader().await;
            if now != before {
                return now;
            }
            assert!(
                Instant::now() < deadline,
                "the leader did not change\n{}",
                self.cluster.logs()
            );
        }
    }

    /// Waits for member `n` to fail with ENOSPC, frees its disk, restarts it and checks that no
    /// write was lost.
    async fn assert_exits_and_recovers(&mut self, n: usize) {
        let exited = self.cluster.server(n).wait_for_log(ENOSPC_TEXT, Duration::from_secs(120));
        assert!(exited, "member {n} did not run out of disk space\n{}", self.cluster.logs());
        self.cluster.kill(n);
        self.disks[n].clear();
        self.cluster.start(n);
        self.assert_no_lost_writes().await;
    }
}

#[tokio::test]
async fn member_survives_full_disk_until_wal_is_exhausted() {
    oxetcd_e2e::long_test!();
    let Some(mut fixture) = Fixture::new(&oxetcd_binary()) else { return };

    // A new member's WAL is too small for the load below. The defrag waits for the backend flushes,
    // so that none is in progress when the disk fills up.
    fixture.load(0, PUTS_TO_GROW_WAL).await;
    for n in 0..3 {
        let client = Wire::lazy(&fixture.cluster.url(n), RPC_TIMEOUT);
        client.unary::<_, ()>("/etcdserverpb.Maintenance/Defragment", &()).await.unwrap();
    }

    let leader = fixture.cluster.leader().await;
    let follower = (leader + 1) % 3;

    fixture.disks[follower].fill();
    while !fixture.cluster.server(follower).log().contains("disk is full") {
        fixture.load(follower, 1).await;
    }
    fixture.load(follower, 20).await;
    fixture.assert_serves_reads_and_deletes(follower).await;
    assert_eq!(
        fixture.cluster.leader().await,
        leader,
        "a follower's full disk should not change the leader"
    );
    fixture.disks[follower].clear();
    assert!(fixture.cluster.server(follower).wait_for_log("has free space again", RPC_TIMEOUT));
    fixture.assert_no_lost_writes().await;

    fixture.disks[leader].fill();
    fixture.put_until_full(leader).await;
    let transferred = fixture
        .cluster
        .server(leader)
        .wait_for_log("the disk is full; transferring leadership to", RPC_TIMEOUT);
    assert!(transferred, "{}", fixture.cluster.logs());
    let next = fixture.wait_for_new_leader(leader).await;
    fixture.load(next, 20).await;
    fixture.assert_serves_reads_and_deletes(leader).await;
    fixture.assert_serves_reads_and_deletes(next).await;

    fixture.load(next, PUTS_TO_EXHAUST_WAL).await;
    fixture.assert_exits_and_recovers(leader).await;
}

/// Fills a follower's disk, and checks that it ends its watches during `load`, which gets the
/// indexes of the leader and of that follower.
async fn check_left_behind(
    mut fixture: Fixture,
    load: impl AsyncFnOnce(&mut Fixture, usize, usize),
) {
    let leader = fixture.cluster.leader().await;
    let follower = (leader + 1) % 3;

    let client = Wire::connect(&fixture.cluster.url(follower)).await;
    let create = request::create(request::watch("idle", "")).encode_to_vec();
    let mut watch = client.stream(request::WATCH, create.into(), &[]);
    assert!(watch.next::<pb::WatchResponse>().await.unwrap().unwrap().created);

    let upgrade = [
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    let address = fixture.cluster.server(follower).client_address();
    let (head, mut websocket) =
        oxetcd_e2e::web::open(&address, "GET", "/v3/watch", &upgrade, "").into_parts();
    assert_eq!(head.status, 101);

    fixture.disks[follower].fill();
    load(&mut fixture, leader, follower).await;
    let status = watch.next::<pb::WatchResponse>().await.unwrap_err();
    assert_ne!(status.message(), timeout_status().message(), "{}", fixture.cluster.logs());
    assert!(!fixture.cluster.server(follower).log().contains("\"fatal\""), "{status}");

    std::io::copy(&mut websocket, &mut std::io::sink()).expect("the WebSocket must be closed too");

    let old_value = pb::RangeRequest { serializable: true, ..request::get("k1") };
    let client = Wire::lazy(&fixture.cluster.url(follower), Duration::from_secs(1));
    client.unary::<_, pb::RangeResponse>(request::RANGE, &old_value).await.unwrap_err();

    fixture.disks[follower].clear();
    fixture.assert_no_lost_writes().await;
}

#[tokio::test]
async fn follower_with_a_full_wal_sends_its_clients_away_until_it_has_space() {
    oxetcd_e2e::long_test!();
    let Some(fixture) = Fixture::new(&oxetcd_binary()) else { return };

    // A new member's WAL has little preallocated space, so the follower soon drops entries.
    check_left_behind(fixture, async |fixture, leader, _| {
        fixture.load(leader, PUTS_TO_EXHAUST_WAL).await;
    })
    .await;
}

#[tokio::test]
async fn follower_with_a_full_backend_sends_its_clients_away_until_it_has_space() {
    oxetcd_e2e::long_test!();
    let Some(fixture) = Fixture::with_separate_wals(&["--memory-limit=256MiB"]) else { return };

    // The follower keeps 16 MiB of unflushed changes in memory.
    check_left_behind(fixture, async |fixture, leader, _| fixture.load(leader, 80).await).await;
}

#[tokio::test]
async fn follower_without_space_for_a_database_sends_its_clients_away_until_it_has_space() {
    oxetcd_e2e::long_test!();
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=10"];
    let Some(fixture) = Fixture::with_separate_wals(&flags) else { return };

    // The leader discards a log that is larger than its database.
    check_left_behind(fixture, async |fixture, leader, follower| {
        fixture.cluster.server(follower).pause();
        fixture.load(leader, 120).await;

        let client = Wire::connect(&fixture.cluster.url(leader)).await;
        let compact = request::compact(fixture.cluster.put_with_retry(leader, "last").await);
        client.unary::<_, ()>(request::COMPACT, &compact).await.unwrap();
        client.unary::<_, ()>("/etcdserverpb.Maintenance/Defragment", &()).await.unwrap();
        for _ in 0..200 {
            fixture.cluster.put_with_retry(leader, "small").await;
        }

        fixture.cluster.server(follower).signal(Signal::CONT);
    })
    .await;
}

#[tokio::test]
async fn go_member_exits_on_full_disk() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let Some(mut fixture) = Fixture::new(&reference.program("3.7", "etcd")) else { return };
    fixture.load(0, 20).await;
    let leader = fixture.cluster.leader().await;
    let follower = (leader + 1) % 3;
    fixture.disks[follower].fill();
    fixture.load(leader, 60).await;
    fixture.assert_exits_and_recovers(follower).await;

    let leader = fixture.cluster.leader().await;
    fixture.disks[leader].fill();
    let deadline = Instant::now() + RPC_TIMEOUT;
    for n in 0.. {
        match fixture.put(leader, n).await {
            Ok(()) => {
                assert!(Instant::now() < deadline, "the leader did not run out of disk space")
            }
            Err(e) => {
                assert_ne!(e.message(), SPACE_EXCEEDED);
                break;
            }
        }
    }
    fixture.assert_exits_and_recovers(leader).await;
}
