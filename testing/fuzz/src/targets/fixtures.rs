//! Fixtures for the fuzz targets: a simulated disk, a store and a member.

use api::raft::{Entry, EntryKind};
use api::{ClusterId, LogIndex, MemberId, Term};
use disk::{OpenOptions, SharedDisk, SimDisk, SimOptions};
use member::{
    BootConfig, Config, InitialCluster, InitialMember, RELEASE_DELAY_MS, RELEASE_ENTRIES, Tuning,
};
use member::{Fatal, Member, WalWriter};
use std::path::Path;
use store::Store;

pub const DB: &str = "/db/db";

pub fn disk() -> SharedDisk {
    SimDisk::new(SimOptions { seed: 1, capacity: 64 << 20 }).shared()
}

/// Writes a file to the simulated disk, creating its parent directories.
pub fn write(disk: &SharedDisk, path: &Path, bytes: &[u8]) {
    disk.create_dir_all(path.parent().expect("path should have a parent"), 0o700)
        .expect("failed to create a directory");
    let file = disk
        .open(path, OpenOptions::create())
        .expect("failed to create a file on the simulated disk");
    file.write_at(bytes, 0).expect("failed to write to the simulated disk");
}

pub fn read(disk: &SharedDisk, path: &Path) -> Vec<u8> {
    disk.read(path, 16 << 20).expect("failed to read from the simulated disk")
}

pub fn entry(index: u64, data: Vec<u8>) -> Entry {
    Entry { term: Term(1), index: LogIndex(index), kind: EntryKind::Normal, data: data.into() }
}

pub fn store_options() -> store::Options {
    store::Options { page_size: Some(4096), cache_bytes: 64 << 10, ..store::Options::default() }
}

/// Creates an empty store on a new simulated disk.
pub fn store() -> Store {
    let disk = disk();
    disk.create_dir_all(Path::new("/db"), 0o700).expect("failed to create the database directory");
    Store::open(disk, Path::new(DB), store_options()).expect("failed to create a store")
}

/// Maximum number of operations in a transaction that a booted member accepts.
pub const MAX_TXN_OPS: usize = 16;

fn config() -> Config {
    Config {
        name: "m1".into(),
        client_urls: vec!["http://10.0.0.1:2379".into()],
        tick_ms: 100,
        election_ticks: 10,
        pre_vote: true,
        seed: 1,
        snapshot_count: 100_000,
        catchup_entries: 10,
        release_entries: RELEASE_ENTRIES,
        release_delay_ms: RELEASE_DELAY_MS,
        max_snapshots: 2,
        max_wals: 2,
        max_request_bytes: 64 << 10,
        max_txn_ops: MAX_TXN_OPS,
        quota_bytes: 0,
        auto_compaction: None,
        compaction_batch: 100,
        compaction_sleep_ms: 10,
        strict_reconfig_check: true,
        lease_checkpoint_ms: None,
        tuning: Tuning::default(),
        flush_bytes: 1 << 20,
        flush_interval_ms: 5000,
        max_unwritten_bytes: usize::MAX,
    }
}

/// Boots a member on `disk` as one of `cluster_size` initial members.
///
/// # Errors
/// Fails if the existing files are not a valid data directory.
pub fn boot(
    disk: &SharedDisk,
    cluster_size: u64,
    force: bool,
) -> Result<(Member<u64>, WalWriter), Fatal> {
    let initial_member = |id: u64| InitialMember {
        id: MemberId(id),
        name: format!("m{id}"),
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
    };
    let boot = BootConfig {
        disk: disk.clone(),
        data_dir: "/data".into(),
        wal_dir: None,
        wal: wal::WalOptions { segment_bytes: 16 << 10, ..wal::WalOptions::default() },
        store: store_options(),
        member: config(),
        initial: Ok(InitialCluster {
            cluster_id: ClusterId(7),
            id: MemberId(1),
            members: (1..=cluster_size).map(initial_member).collect(),
        }),
        joined: Default::default(),
        force_new_cluster: force.then(|| vec!["http://10.0.0.1:2380".into()]),
        now_ms: 0,
        wall_ms: 1_700_000_000_000,
    };
    Member::boot(boot).map(|(member, log, _)| (member, log))
}
