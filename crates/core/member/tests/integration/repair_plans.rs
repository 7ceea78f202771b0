//! Tests of the start after a crash has interrupted the replacement of a member's files.

use api::{ClusterId, LogPosition};
use disk::{Crash, LockKind, OpenOptions, SharedDisk, SimDisk, SimOptions};
use member::Layout;
use member::repair::{self, RecoveryPoint, Resumed};
use std::path::Path;

const PLAN: &str = "/data/member/repair.plan";
const LOCK: &str = "/data/member/repair.lock";

fn layout() -> Layout {
    Layout::new(Path::new("/data"), None)
}

/// Returns a disk that crashed right after the plan to replace its database became durable.
fn interrupted() -> SharedDisk {
    let prepared = SimDisk::new(SimOptions { seed: 1, capacity: 1 << 20 });
    let staging = repair::begin(&prepared.shared(), &layout()).unwrap();
    prepared.shared().create_dir_all(&layout().snap, 0o700).unwrap();
    prepared.shared().write_atomically(&layout().db, b"old").unwrap();
    prepared.shared().write_atomically(&staging.db, b"new").unwrap();

    let point = RecoveryPoint { cluster_id: ClusterId(1), last: LogPosition::default() };
    let crash_after = |operations| {
        let disk = prepared.fork();
        disk.crash_after(operations);
        repair::commit_recovery(&disk.shared(), &layout(), "test".into(), point).unwrap_err();
        disk.reboot(Crash::Lose);
        disk.shared()
    };
    (0..).map(crash_after).find(|disk| disk.exists(Path::new(PLAN)).unwrap()).unwrap()
}

#[track_caller]
fn assert_refused(disk: &SharedDisk, resumed_with: &Layout, message: &str) {
    let error = repair::resume(disk, resumed_with).unwrap_err().to_string();

    assert!(error.contains(message), "{error}");
    assert_eq!(disk.read(&layout().db, 16).unwrap(), b"old");
}

#[test]
fn plan_is_finished_only_with_the_same_wal_directory() {
    let disk = interrupted();
    let with_wal_dir = Layout::new(Path::new("/data"), Some(Path::new("/wal")));

    assert_refused(&disk, &with_wal_dir, "give the same WAL directory");

    assert_eq!(repair::resume(&disk, &layout()).unwrap(), Resumed::Recovery);
    assert_eq!(disk.read(&layout().db, 16).unwrap(), b"new");
}

#[test]
fn plan_is_not_finished_by_two_processes() {
    let disk = interrupted();
    let lock = disk.open(Path::new(LOCK), OpenOptions::create()).unwrap();
    assert!(lock.try_lock(LockKind::FlockExclusive).unwrap());

    assert_refused(&disk, &layout(), "another process is replacing the files");
}

#[test]
fn damaged_plan_moves_no_file() {
    let disk = interrupted();
    disk.write_atomically(Path::new(PLAN), b"{").unwrap();

    assert_refused(&disk, &layout(), "is damaged");
}
