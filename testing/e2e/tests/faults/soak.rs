//! Runs three members with `--autopilot` and no operator. Clients write 20 times the quota over a
//! live set of a third of it, while members are killed, disks are wiped and filled, and bytes are
//! flipped. The test only restarts processes, as a supervisor would, and ends the full-disk fault.
//! It compacts once at the end, to see the files shrink.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::mount::SmallDisk;
use oxetcd_e2e::paths::{env_count, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::request;
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const CLIENTS: u64 = 8;
/// Average size of a value in bytes.
const VALUE_BYTES: u64 = 12 << 10;
/// Target rate of writes, in bytes per second. The quota follows from it and the duration.
const WRITE_RATE: u64 = 3 << 20;

/// One of the clients, each of which has its own keys.
struct Client {
    id: u64,
    members: Vec<Wire>,
    /// The revision and the sequence number of the last acknowledged write of each key.
    acknowledged: Vec<(i64, u64)>,
}

#[derive(Default)]
struct Progress {
    written: AtomicU64,
    reads: AtomicU64,
    is_done: AtomicBool,
}

/// Returns the value of a client's write number `sequence`.
fn value(key: &str, sequence: u64) -> String {
    let (unit, len) =
        (format!("{sequence} {key} "), 100 + Rng::new(sequence).below(2 * VALUE_BYTES - 200));
    unit.repeat(len as usize / unit.len())
}

impl Client {
    fn key(&self, n: usize) -> String {
        format!("soak/{}/{n}", self.id)
    }

    /// Reads key `n` from a member, and checks that its value is intact and not outdated. Returns
    /// the size of the value, or `None` if the read fails.
    async fn check(&self, member: &Wire, n: usize) -> Option<u64> {
        let (key, (revision, expected)) = (self.key(n), self.acknowledged[n]);
        let found: pb::RangeResponse =
            member.unary(request::RANGE, &request::get(&key)).await.ok()?;
        let Some(kv) = found.kvs.first() else {
            assert_eq!(revision, 0, "{key} was lost");
            return Some(0);
        };
        let text = String::from_utf8_lossy(&kv.value);
        let sequence = text.split(' ').next().and_then(|n| n.parse().ok()).expect("damaged value");
        assert!(text == value(&key, sequence), "a wrong value of {key} was served");
        // A write that failed may still have been applied.
        assert!(
            kv.mod_revision > revision || (kv.mod_revision, sequence) == (revision, expected),
            "a write of {key} was lost"
        );
        Some(text.len() as u64)
    }

    async fn run(mut self, progress: Arc<Progress>) -> Client {
        let mut rng = Rng::new(self.id);
        let mut timer =
            tokio::time::interval(Duration::from_secs(CLIENTS * VALUE_BYTES) / WRITE_RATE as u32);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let mut member = self.id as usize % 3;
        for sequence in (1..).take_while(|_| !progress.is_done.load(Relaxed)) {
            timer.tick().await;
            let n = rng.below(self.acknowledged.len() as u64) as usize;
            if rng.one_in(4) && self.check(&self.members[member], n).await.is_some() {
                progress.reads.fetch_add(1, Relaxed);
            }
            let put = request::put(&self.key(n), &value(&self.key(n), sequence));
            let result = self.members[member].unary::<_, pb::PutResponse>(request::PUT, &put).await;
            if let Ok(response) = &result {
                self.acknowledged[n] =
                    (response.header.expect("missing header").revision, sequence);
                progress.written.fetch_add(put.value.len() as u64, Relaxed);
            }
            if result.is_err() || rng.one_in(200) {
                member = (member + 1) % 3;
            }
        }
        self
    }
}

/// Waits until all three members are voters without alarms, and each accepts a write.
async fn wait_until_healthy(cluster: &TestCluster) {
    for n in 0..3 {
        let is_healthy =
            async || cluster.status(n).await.is_ok_and(|s| !s.is_learner && s.errors.is_empty());
        cluster.wait_until("the member is healthy", is_healthy).await;
        cluster.put_with_retry(n, "probe").await;
    }
}

/// Flips bytes all over the backend of member `n`, and waits until it has repaired itself.
async fn flip_bytes(cluster: &TestCluster, n: usize, rng: &mut Rng) {
    let repairs = || cluster.server(n).log().matches("replaced the database").count();
    let (before, len) = (repairs(), cluster.db_file_len(n));
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(cluster.member_file(n, "snap/db"))
        .unwrap();
    // Many flips are harmless because they hit free pages, but not all of these.
    for _ in 0..200 {
        let (mut byte, at) = ([0], rng.below(len));
        file.read_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1 << rng.below(8)], at).unwrap();
    }
    cluster.wait_until("the member is repaired", async || repairs() > before).await;
}

#[tokio::test]
async fn cluster_looks_after_itself() {
    oxetcd_e2e::long_test!();
    let seconds = env_count("OXETCD_SOAK_SECONDS", 100);
    let (quota, rounds) = (seconds * WRITE_RATE / 20, seconds.div_ceil(300));
    let dir = TempDir::new("soak");
    let mount = |n| SmallDisk::mount(&dir.join(&format!("disk{n}")), (500 << 20) + 3 * quota);
    let Some(disks) = (0..3).map(mount).collect::<Option<Vec<_>>>() else { return };
    let quota_flag = format!("--quota-backend-bytes={quota}");
    let history_flag = format!("--autopilot-min-history={}ms", (5 * seconds).min(5000));
    let mut cluster =
        TestCluster::bootstrap_with(&vec![oxetcd_binary(); 3], dir.path(), |n, launch| {
            Launch { data_dir: dir.join(&format!("disk{n}/data")), ..launch }.with_flags(&[
                "--autopilot",
                "--scrub-interval=1s",
                &quota_flag,
                &history_flag,
            ])
        });

    // Run the clients on their own thread, because starting a member blocks this one.
    let (progress, started) = (Arc::<Progress>::default(), Instant::now());
    let (urls, shared) = (cluster.urls(), progress.clone());
    let clients = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = |id| Client {
            id,
            members: urls.iter().map(|url| Wire::lazy(url, Duration::from_secs(2))).collect(),
            acknowledged: vec![(0, 0); (quota / 3 / VALUE_BYTES / CLIENTS) as usize],
        };
        let runs = (0..CLIENTS).map(|id| client(id).run(shared.clone()));
        runtime.block_on(async { tokio::task::JoinSet::from_iter(runs).join_all().await })
    });
    let wait_for_writes = async |cluster: &TestCluster, total: u64| {
        while let before = progress.written.load(Relaxed)
            && before < total
        {
            assert!(!clients.is_finished(), "a client has failed");
            cluster
                .wait_until("a write succeeds", async || progress.written.load(Relaxed) > before)
                .await;
        }
    };

    let mut rng = Rng::new(env_count("OXETCD_SEED", 1));
    let faults = ["kill leader", "flip", "wipe", "fill", "kill"].repeat(rounds as usize);
    let bytes_per_fault = 20 * quota / (faults.len() as u64 + 1);
    for (number, fault) in (1..).zip(faults) {
        wait_for_writes(&cluster, number * bytes_per_fault).await;
        let n = if fault == "kill leader" { cluster.leader().await } else { rng.below(3) as usize };
        println!("{:.0?}: {fault}, member {n}", started.elapsed());
        let until = progress.written.load(Relaxed) + bytes_per_fault / 3;
        match fault {
            "flip" => flip_bytes(&cluster, n, &mut rng).await,
            "fill" => {
                disks[n].fill();
                wait_for_writes(&cluster, until).await;
                disks[n].clear();
            }
            _ => {
                cluster.kill(n);
                if fault == "wipe" {
                    std::fs::remove_dir_all(&cluster.launch(n).data_dir).unwrap();
                }
                wait_for_writes(&cluster, until).await;
                cluster.start(n);
            }
        }
        wait_until_healthy(&cluster).await;
    }
    wait_for_writes(&cluster, 20 * quota).await;
    progress.is_done.store(true, Relaxed);

    let mut live = 0;
    let members = [0, 1, 2].map(|n| cluster.retrying(n));
    for client in clients.join().expect("a client has failed") {
        for (n, member) in
            (0..client.acknowledged.len()).flat_map(|n| members.iter().map(move |m| (n, m)))
        {
            live += client.check(member, n).await.expect("range failed") / 3;
        }
    }

    // Autopilot keeps history that fits, so end its retention as the periodic compaction would.
    let revision = cluster.status(0).await.expect("status failed").header.unwrap().revision;
    let compact = request::compact(revision);
    members[0].unary::<_, pb::CompactionResponse>(request::COMPACT, &compact).await.unwrap();

    let lengths = || [0, 1, 2].map(|n| cluster.db_file_len(n));
    cluster
        .wait_until("the files have shrunk", async || lengths().iter().all(|len| *len < 2 * live))
        .await;
    wait_until_healthy(&cluster).await;
    println!(
        "{:.0?}: quota {quota}, written {:?}, live {live}, files {:?} bytes; {:?} reads checked",
        started.elapsed(),
        progress.written,
        lengths(),
        progress.reads
    );
}
