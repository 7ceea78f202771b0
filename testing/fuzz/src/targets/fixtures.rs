//! Fixtures for the fuzz targets: a simulated disk, a store and a member.

use api::raft::{Entry, EntryKind};
use api::{LogIndex, Term};
use disk::{OpenOptions, SharedDisk, SimDisk, SimOptions};
use driver::Driver;
use member::{BootConfig, Config, Fatal};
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

/// Boots a member on `disk` as one of `cluster_size` initial members.
///
/// # Errors
/// Fails if the existing files are not a valid data directory.
pub fn boot(disk: &SharedDisk, cluster_size: u64, force: bool) -> Result<Driver, Fatal> {
    let ids: Vec<u64> = (1..=cluster_size).collect();
    let boot = BootConfig {
        wal: wal::WalOptions { segment_bytes: 16 << 10, ..wal::WalOptions::default() },
        store: store_options(),
        member: Config { max_request_bytes: 64 << 10, max_txn_ops: 16, ..driver::member_config() },
        initial: Ok(driver::initial_cluster(&ids)),
        force_new_cluster: force.then(|| vec!["http://10.0.0.1:2380".into()]),
        has_running_peer: false,
        ..driver::boot_config(disk.clone())
    };

    let mut driver = Driver::boot(boot)?;
    driver.allows_rejected_reads = true;
    Ok(driver)
}
