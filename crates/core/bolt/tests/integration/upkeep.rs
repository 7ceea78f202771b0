//! Tests online reclaim and page checksums.

#![allow(clippy::disallowed_methods, reason = "`bbolt check` reads real files")]

use crate::{read_db_snapshot, reference};
use bolt::{Checksums, Db, Error, Fill, Options, ReclaimCursor, View};
use bytes::Bytes;
use disk::{Crash, Fault, SimDisk, SimOptions};
use std::ops::Bound::Unbounded;
use std::path::Path;

const DB: &str = "/db";
const CHECKSUMS: &str = "/db.checksums";
const BUCKETS: [&[u8]; 2] = [b"key", b"lease"];
const KEYS: usize = 900;

fn open_with(disk: &SimDisk, checksums: Checksums) -> Result<Db, Error> {
    Db::open(
        disk.shared(),
        Path::new(DB),
        Options { checksums, page_size: Some(1024), ..Options::default() },
    )
}

fn open(disk: &SimDisk) -> Result<Db, Error> {
    open_with(disk, Checksums::File(CHECKSUMS.into()))
}

fn key(n: usize) -> Bytes {
    format!("{n:040}").into()
}

fn put_all(db: &Db, byte: u8) {
    let mut tx = db.begin().unwrap();
    for bucket in BUCKETS {
        tx.create_bucket(bucket).unwrap();
        for n in 0..KEYS {
            let value = vec![byte; if n % 50 == 0 { 3000 } else { 100 }];
            tx.put(bucket, key(n), value.into(), Fill::Append).unwrap();
        }
    }
    tx.commit().unwrap();
}

/// Creates a database whose pages in use are near the end of a mostly free file. Both meta pages
/// describe the same contents.
fn sparse_db(seed: u64) -> (SimDisk, Db) {
    let disk = SimDisk::new(SimOptions { seed, capacity: u64::MAX });
    let db = open(&disk).unwrap();
    put_all(&db, 1);

    let mut tx = db.begin().unwrap();
    let deleted = Vec::from_iter((0..KEYS - 100).filter(|n| n % 15 != 0).map(|n| key(n).to_vec()));
    for bucket in BUCKETS {
        tx.delete_sorted(bucket, &deleted, &|_| ()).unwrap();
    }
    tx.commit().unwrap();

    db.begin().unwrap().commit().unwrap();
    (disk, db)
}

fn contents(view: &View) -> Result<Vec<Vec<(Bytes, Bytes)>>, Error> {
    BUCKETS.iter().map(|bucket| view.range(bucket, Unbounded, Unbounded)?.collect()).collect()
}

fn reclaim(db: &Db) -> Result<(), Error> {
    let mut cursor = ReclaimCursor::default();
    let mut final_steps = 0;
    while final_steps < 5 {
        let mut tx = db.begin()?;
        cursor = tx.reclaim(&cursor, 24 << 10, &|_| ())?;
        tx.commit()?;
        db.shrink(0, u64::MAX)?;
        final_steps += u32::from(cursor.is_done());
    }
    Ok(())
}

fn assert_compact(disk: &SimDisk, db: &Db) {
    let len = disk.read_whole(Path::new(DB)).unwrap().len() as u64;
    assert!(len < db.in_use_bytes() * 3 / 2, "{len} bytes for {} in use", db.in_use_bytes());
}

#[test]
fn append_does_not_write_earlier_large_values_again() {
    const VALUE_PAGES: u64 = 40;
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = open(&disk).unwrap();
    put_all(&db, 1);

    for n in KEYS..KEYS + 10 {
        let mut tx = db.begin().unwrap();
        let value = vec![n as u8; VALUE_PAGES as usize * 1024];
        tx.put(BUCKETS[0], key(n), value.into(), Fill::Append).unwrap();

        let check = |commit: &bolt::Allocation| {
            let pages: u64 = commit.allocated.iter().map(|(_, len)| len).sum();
            assert!(pages < 2 * VALUE_PAGES, "key {n} took {pages} pages");
        };
        tx.commit_observed(&|_| (), Some(&check)).unwrap();
    }

    db.check().unwrap();
    let keys = contents(&db.view()).unwrap().remove(0).into_iter().map(|(key, _)| key);
    assert!(keys.eq((0..KEYS + 10).map(key)));
}

#[test]
fn reclaim_shrinks_the_file_on_a_full_disk() {
    let (disk, db) = sparse_db(1);
    let before = contents(&db.view()).unwrap();
    assert!(db.size() > 4 * db.in_use_bytes());

    disk.inject(Fault::Full(0));
    reclaim(&db).unwrap();

    assert_compact(&disk, &db);
    assert_eq!(contents(&db.view()).unwrap(), before);
}

#[test]
fn open_view_pins_only_the_pages_of_its_own_tree() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = open(&disk).unwrap();
    put_all(&db, 1);
    let mut views = Vec::new();

    for round in 0..3 {
        let view = db.view();
        let before = (contents(&view).unwrap(), view.occupied_bytes());
        for n in 0..200 {
            let mut tx = db.begin().unwrap();
            tx.put(b"key", key(n % 7), format!("{round} {n}").into(), Fill::Append).unwrap();
            tx.commit().unwrap();
        }
        assert!(view.occupied_bytes() < before.1 + 50 * 1024, "{}", view.occupied_bytes());
        views.push((view, before.0));
    }

    for (view, before) in views {
        assert_eq!(contents(&view).unwrap(), before);
        read_db_snapshot(&view).unwrap();
    }
}

#[test]
fn file_is_not_truncated_under_an_open_view() {
    let (disk, db) = sparse_db(1);
    let view = db.view();
    let before = contents(&db.view()).unwrap();

    reclaim(&db).unwrap();
    assert_eq!(contents(&view).unwrap(), before);
    read_db_snapshot(&view).unwrap();

    drop(view);
    reclaim(&db).unwrap();
    assert_compact(&disk, &db);
}

#[test]
fn crash_at_any_step_of_reclaim_leaves_a_valid_and_protected_file() {
    let bbolt = reference::bbolt();
    for (n, crash) in
        (0..).flat_map(|n| [Crash::Lose, Crash::Random, Crash::Keep].map(|crash| (n, crash)))
    {
        let (disk, db) = sparse_db(n);
        let before = contents(&db.view()).unwrap();

        disk.crash_after(n);
        if reclaim(&db).is_ok() && !disk.crashed() {
            return assert!(n > 50, "reclaim took only {n} operations");
        }

        drop(db);
        disk.reboot(crash);

        let file = disk.read_whole(Path::new(DB)).unwrap();
        if let Some(bbolt) = &bbolt {
            let path =
                std::env::temp_dir().join(format!("oxetcd-reclaim-{}-{n}", std::process::id()));
            std::fs::write(&path, &file).unwrap();
            reference::check_and_remove(bbolt, &path);
        }

        // The checksums have survived the crash if they detect damage to the values.
        let flip_values = || {
            let offsets =
                (2048..file.len() - 9).step_by(512).filter(|at| file[*at..][..9] == [1; 9]);
            for at in offsets {
                assert!(disk.corrupt(Path::new(DB), at as u64 + 4, 2));
            }
        };

        flip_values();
        assert!(matches!(open(&disk), Err(Error::Corrupt { .. })), "{crash:?} after {n}");

        flip_values();
        let db = open(&disk).unwrap_or_else(|e| panic!("{crash:?} after {n}: {e}"));
        db.check().unwrap();
        db.view().scrub(0..u64::MAX, &|_| ()).unwrap();
        assert_eq!(contents(&db.view()).unwrap(), before);
    }
}

#[test]
fn thousand_flipped_bytes_are_harmless_or_detected() {
    let (disk, db) = sparse_db(1);
    reclaim(&db).unwrap();
    let expected = contents(&db.view()).unwrap();
    let len = db.size();
    drop(db);

    let mut random = 1_u64;
    let mut detected = 0;
    for _ in 0..1000 {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let at = (random >> 33) % len;
        let xor = ((random >> 20) as u8).max(1);
        let db = open(&disk).unwrap();
        assert!(disk.corrupt(Path::new(DB), at, xor));

        let while_open = contents(&db.view());
        let scrubbed = db.view().scrub(0..len, &|_| ());
        let copied = read_db_snapshot(&db.view());
        drop(db);
        let reopened = open(&disk).and_then(|db| contents(&db.view()));

        assert_eq!([scrubbed.is_err(), copied.is_err()], [reopened.is_err(); 2], "byte {at}");
        detected += u32::from(reopened.is_err());
        for read in [while_open, reopened] {
            match read {
                Ok(found) => assert!(found == expected, "damage at byte {at} was served"),
                Err(e) => assert!(matches!(e, Error::Corrupt { .. }), "{e}"),
            }
        }

        disk.corrupt(Path::new(DB), at, xor);
    }

    println!("{detected} of 1000 flips were detected, and the rest were harmless");
    assert!(detected > 500);
}

#[test]
fn damaged_checksum_file_causes_no_false_alarm() {
    let (disk, db) = sparse_db(1);
    drop(db);

    let path = Path::new(CHECKSUMS);
    for at in (0..disk.read_whole(path).unwrap().len() as u64).step_by(7) {
        assert!(disk.corrupt(path, at, 0x10));
        open(&disk).unwrap_or_else(|e| panic!("byte {at}: {e}"));
        disk.corrupt(path, at, 0x10);
    }
}

#[test]
fn foreign_commit_with_identical_meta_fields_is_recognized() {
    let (ours, db) = sparse_db(1);
    let (theirs, other) = sparse_db(1);
    drop((db, other));

    put_all(&open(&ours).unwrap(), 2);
    put_all(&open_with(&theirs, Checksums::Off).unwrap(), 3);

    let [a, b] = [&ours, &theirs].map(|disk| disk.read_whole(Path::new(DB)).unwrap());
    assert_eq!((&a[..80], &a[1024..1104]), (&b[..80], &b[1024..1104]));

    let file = ours.shared().open(Path::new(DB), disk::OpenOptions::write()).unwrap();
    file.write_at(&b, 0).unwrap();
    assert_eq!(open(&ours).unwrap().view().get(b"key", &key(1)).unwrap().unwrap()[0], 3);
}

#[test]
fn scrub_reads_only_pages_in_use() {
    let (disk, db) = sparse_db(1);
    drop(db);
    let db = open(&disk).unwrap();

    let before = disk.bytes_read();
    for at in (0..db.size()).step_by(5000) {
        db.view().scrub(at..at + 5000, &|_| ()).unwrap();
    }
    assert_eq!(disk.bytes_read() - before, db.in_use_bytes() - 2 * 1024);
}

#[test]
fn unreadable_checksums_are_not_replaced() {
    let disk = disk::SimDisk::new(disk::SimOptions { seed: 1, capacity: u64::MAX });
    let open = || {
        let checksums = bolt::Checksums::File("/sums".into());
        let options = bolt::Options { checksums, ..bolt::Options::default() };
        bolt::Db::open(disk.shared(), std::path::Path::new("/db"), options)
    };
    let db = open().unwrap();
    let mut tx = db.begin().unwrap();
    tx.create_bucket(b"b").unwrap();
    tx.commit().unwrap();
    drop(db);

    disk.inject(disk::Fault::Unreadable("/sums".into()));
    assert!(open().is_err_and(|e| e.is_unreadable()));

    disk.inject(disk::Fault::Heal);
    assert!(open().is_ok());
}
