//! Tests of periodic auto-compaction on a member that crashes within every retention period.

use api::Revision;
use api::pb::etcdserverpb as pb;
use disk::{Crash, SimDisk, SimOptions};
use driver::Driver;
use member::{Policy, Request};
use std::path::Path;

const AGES: &str = "/data/member/revision.ages";
const DAY_MS: u64 = 86_400_000;
const UNCOMPACTED: Revision = Revision(-1);

fn disk() -> SimDisk {
    SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX })
}

/// Starts a member with a retention of 10 s on `day`, writes `puts` revisions, and cuts the power
/// after 4.5 s. Returns the compacted revision.
fn run(disk: &SimDisk, day: u64, puts: usize) -> Revision {
    let mut config = driver::boot_config(disk.shared());
    config.member.auto_compaction = Some(Policy::Periodic { period_ms: 10_000 });
    config.wall_ms += day * DAY_MS;
    let mut driver: Driver = Driver::boot(config).unwrap();
    driver.workers.holds_flushes = false;
    driver.run();

    for _ in 0..puts {
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        driver.submit("put", Request::Put(put));
    }
    for _ in 0..45 {
        driver.advance(100);
    }

    let compacted = driver.member.applied().compact_revision();
    drop(driver);
    disk.crash_now();
    disk.reboot(Crash::Lose);
    compacted
}

#[test]
fn uptime_adds_up_across_crashes_and_downtime_does_not_count() {
    let disk = disk();

    let compacted = [0, 1, 2, 3].map(|day| run(&disk, day, 1));
    assert_eq!(compacted, [UNCOMPACTED, UNCOMPACTED, Revision(2), Revision(3)]);
}

#[test]
fn ages_of_other_data_are_ignored() {
    // Both members have the same IDs, terms, indexes and revisions.
    let other = disk();
    let own = disk();
    for day in 0..2 {
        run(&other, day, 1);
        run(&own, day + 10, 1);
    }

    let ages = other.shared().read(Path::new(AGES), u64::MAX).unwrap();
    own.shared().write_atomically(Path::new(AGES), &ages).unwrap();
    assert_eq!(run(&own, 12, 1), UNCOMPACTED);
}

#[test]
fn ages_are_not_saved_once_everything_is_compacted() {
    let disk = disk();
    run(&disk, 0, 1);
    run(&disk, 1, 0);
    assert_eq!(run(&disk, 2, 0), Revision(2));

    disk.shared().write_atomically(Path::new(AGES), b"damaged").unwrap();
    run(&disk, 3, 0);
    assert_eq!(disk.shared().read(Path::new(AGES), u64::MAX).unwrap(), b"damaged");
}
