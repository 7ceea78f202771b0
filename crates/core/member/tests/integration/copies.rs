//! Tests of puts with `ignore_value`, whose small entries can write large values.

use api::pb::etcdserverpb as pb;
use disk::{Crash, SimDisk, SimOptions};
use driver::Driver;
use member::Request;

const COPIES: usize = 100;
const LARGE_BYTES: usize = 512 << 10;
const QUOTA_BYTES: i64 = 8 << 20;

fn disk() -> SimDisk {
    SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX })
}

/// Sends a put and its copies in one batch, and runs the member until all have a response.
fn put_and_copy(disk: &SimDisk, quota_bytes: i64, value_bytes: usize) -> Driver {
    let mut config = driver::boot_config(disk.shared());
    config.member.quota_bytes = quota_bytes;
    config.store.quota_bytes = quota_bytes;
    let mut driver: Driver = Driver::boot(config).unwrap();
    driver.run();

    let empty = pb::PutRequest { key: "k".into(), ..Default::default() };
    let put = pb::PutRequest { value: vec![7; value_bytes].into(), ..empty.clone() };
    let copy = pb::PutRequest { ignore_value: true, ..empty };
    driver.enqueue("put", Request::Put(put));
    for _ in 0..COPIES {
        driver.enqueue("copy", Request::Put(copy.clone()));
    }

    // No time passes, so no write proceeds because it has waited too long.
    for _ in 0..2 * COPIES {
        driver.run();
    }
    assert_eq!(driver.responses.len(), 1 + COPIES);
    driver
}

#[test]
fn copies_of_an_unapplied_value_stop_at_the_quota() {
    let driver = put_and_copy(&disk(), QUOTA_BYTES, LARGE_BYTES);

    let in_use = driver.member.stats().db_in_use;
    assert!((in_use - QUOTA_BYTES).abs() < 2 * LARGE_BYTES as i64, "{in_use}");
}

#[test]
fn copies_of_a_small_value_succeed_near_the_quota() {
    let driver = put_and_copy(&disk(), QUOTA_BYTES, 1);

    assert!(driver.responses.iter().all(|(_, result)| result.is_ok()));
}

#[test]
fn replay_of_copies_is_bounded_by_flushes() {
    // No flush job runs before the crash, so all 50 MiB are replayed.
    let disk = disk();
    let revision = put_and_copy(&disk, 0, LARGE_BYTES).member.applied().revision();
    disk.crash_now();
    disk.reboot(Crash::Lose);

    let mut config = driver::boot_config(disk.shared());
    config.member.max_unwritten_bytes = 4 << 20;
    let driver: Driver = Driver::boot(config).unwrap();
    assert_eq!(driver.member.applied().revision(), revision);

    // Allow for two apply jobs of about 8 MiB.
    let stats = driver.member.stats();
    assert!(stats.overlay_bytes + stats.frozen_bytes < 20 << 20, "{stats:?}");
}
