//! Tests that each `ETCD_VERIFY` check runs when it is enabled, and only then.

use api::pb::etcdserverpb as pb;
use disk::{Crash, SimDisk, SimOptions};
use driver::Driver;
use member::{Layout, Request, Verify};
use std::path::Path;

const ALL: Verify = Verify { files: true, state: true };

fn boot(disk: &SimDisk) -> Driver {
    Driver::boot(driver::boot_config(disk.shared())).unwrap()
}

/// Returns the disk of a cleanly stopped member, with some puts flushed to the backend.
fn stopped(verify: Verify) -> SimDisk {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let mut driver = boot(&disk);
    driver.member.verify(verify).unwrap();

    for n in 0..20 {
        let put =
            pb::PutRequest { key: "k".into(), value: vec![n; 100].into(), ..Default::default() };
        driver.submit("put", Request::Put(put));
    }

    driver.member.stop_and_verify(driver.workers.wal, verify, &mut Vec::new()).unwrap();
    disk.crash_now();
    disk.reboot(Crash::Lose);
    disk
}

/// Writes a key and value directly to the backend file, bypassing the member.
fn corrupt(disk: &SimDisk, bucket: &str, key: &[u8], value: &[u8]) {
    let db =
        bolt::Db::open(disk.shared(), Path::new("/data/member/snap/db"), bolt::Options::default())
            .unwrap();

    let mut tx = db.begin().unwrap();
    let key = bytes::Bytes::copy_from_slice(key);
    let value = bytes::Bytes::copy_from_slice(value);
    tx.put(bucket.as_bytes(), key, value, bolt::Fill::Half).unwrap();
    tx.commit().unwrap();
}

#[test]
fn healthy_directory_passes_and_is_not_modified() {
    let db_bytes = |verify| {
        let disk = stopped(verify);
        let db = bolt::Db::open(
            disk.shared(),
            Path::new("/data/member/snap/db"),
            bolt::Options::default(),
        )
        .unwrap();

        let mut bytes = vec![0; db.size() as usize];
        db.view().db_snapshot().read_at(&mut bytes, 0).unwrap();
        drop(db);

        let layout = Layout::new(Path::new("/data"), None);
        verify.directory(&disk.shared(), &layout, store::Options::default()).unwrap();
        bytes
    };

    assert!(db_bytes(ALL) == db_bytes(Verify::default()), "verification modified the database");
}

#[test]
fn violation_is_reported_only_when_check_is_enabled() {
    let corruptions: [(&str, &[u8], &[u8], &str); 1] =
        [("members_removed", b"1", b"removed", "member 1 is both active and marked as removed")];
    for (bucket, key, value, name) in corruptions {
        let disk = stopped(Verify::default());
        corrupt(&disk, bucket, key, value);

        let layout = Layout::new(Path::new("/data"), None);
        let offline =
            |verify: Verify| verify.directory(&disk.shared(), &layout, store::Options::default());
        offline(Verify::default()).unwrap();
        offline(Verify::parse("storage_wal").unwrap()).unwrap();
        let error = offline(ALL).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("ETCD_VERIFY"), "{error}");

        let driver = boot(&disk);
        driver.member.verify(Verify::default()).unwrap();
        let error = driver.member.verify(ALL).unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
    }
}

/// Offline verification checks the same index invariant as member startup.
#[test]
fn offline_check_detects_backend_ahead_of_wal() {
    let disk = stopped(Verify::default());
    corrupt(&disk, "meta", b"consistent_index", &1_000_000_u64.to_be_bytes());

    let layout = Layout::new(Path::new("/data"), None);
    let offline =
        |verify: Verify| verify.directory(&disk.shared(), &layout, store::Options::default());
    offline(Verify::parse("assert").unwrap()).unwrap();
    let error = offline(ALL).unwrap_err().to_string();
    assert!(error.contains("is ahead of the WAL"), "{error}");
}

#[test]
fn parses_go_values_case_insensitively() {
    assert_eq!(Verify::parse("ALL"), Some(ALL));
    assert_eq!(Verify::parse("assert"), Some(Verify { files: false, state: true }));
    assert_eq!(Verify::parse("Storage_WAL"), Some(Verify { files: true, state: false }));
    assert_eq!((Verify::parse(""), Verify::parse("yes")), (None, None));
}
