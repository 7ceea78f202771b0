//! Kills the server at random points under load. After each restart, every acknowledged write must
//! be present and the store must match a model. Set `OXETCD_KILLS=300` for more rounds.

use oxetcd_e2e::history::History;
use oxetcd_e2e::paths::{env_count, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::temp::TempDir;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_write_is_lost() {
    let seed = env_count("OXETCD_SEED", 1);
    let mut rng = Rng::new(seed);
    let dir = TempDir::new("kills");
    // Use small limits so that raft log truncation, raft snapshots, compactions and backend flushes
    // all occur between kills.
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[
        "--snapshot-count=200",
        "--snapshot-catchup-entries=50",
        "--compaction-batch-limit=20",
        "--compaction-sleep-interval=2ms",
    ]);
    let mut history = History::new(seed);
    let mut server = launch.start();
    history.init(&server).await;
    let kills = env_count("OXETCD_KILLS", 15);
    for _ in 0..kills {
        let load = history.load(&server, 8);
        tokio::time::sleep(Duration::from_millis(20 + rng.below(600))).await;
        server.kill();
        load.stop().await;
        server = launch.start();
        history.verify(&server).await;
    }
    assert!(history.verified > kills, "the workload wrote too little");
    println!("{kills} kills, {} acknowledged writes verified", history.verified);
}
