//! Full-disk tests: a commit that does not fit fails without losing data, and smaller commits still
//! succeed.

use bolt::{Db, Error, Fill, Options};
use bytes::Bytes;
use disk::{Fault, SimDisk, SimOptions};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

const PATH: &str = "/db";

type State = BTreeMap<Bytes, Bytes>;

fn open(disk: &SimDisk) -> Db {
    Db::open(disk.shared(), Path::new(PATH), Options::default()).unwrap()
}

/// Writes a 1000-byte value to each key in the range.
fn put(db: &Db, keys: std::ops::Range<u32>, byte: u8) -> Result<(), Error> {
    let mut tx = db.begin()?;
    tx.create_bucket(b"key")?;
    for n in keys {
        tx.put(b"key", format!("{n:05}").into(), vec![byte; 1000].into(), Fill::Half)?;
    }
    tx.commit()
}

fn delete(db: &Db, keys: std::ops::Range<u32>) -> Result<(), Error> {
    let mut tx = db.begin()?;
    for n in keys {
        tx.delete(b"key", format!("{n:05}").as_bytes())?;
    }
    tx.commit()
}

/// Verifies the database and returns its contents.
fn content(db: &Db) -> State {
    db.check().unwrap();
    let view = db.view();
    view.range(b"key", Bound::Unbounded, Bound::Unbounded).unwrap().map(Result::unwrap).collect()
}

/// Returns a database whose keys were overwritten several times, so that it has free pages.
fn db_with_free_pages(disk: &SimDisk) -> Db {
    let db = open(disk);
    for byte in b"abcd" {
        put(&db, 0..200, *byte).unwrap();
    }
    db
}

fn file_len(disk: &SimDisk) -> usize {
    disk.read_whole(Path::new(PATH)).unwrap().len()
}

#[test]
fn commit_on_full_disk_rolls_back_and_can_be_retried() {
    for reopened in [false, true] {
        let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
        let mut db = db_with_free_pages(&disk);
        let before = (content(&db), db.size(), db.in_use_bytes(), file_len(&disk));

        disk.inject(Fault::Full(0));
        for _ in 0..3 {
            let refused = put(&db, 100..5000, b'x').unwrap_err();
            assert!(matches!(refused, Error::NoSpace { bytes: 1_000_000.. }), "{refused}");
            assert!(before == (content(&db), db.size(), db.in_use_bytes(), file_len(&disk)));
            if reopened {
                drop(db);
                db = open(&disk);
            }
        }

        delete(&db, 0..100).unwrap();
        let mut expected = before.0;
        expected.retain(|key, _| key.as_ref() >= &b"00100"[..]);
        assert!(content(&db) == expected);

        disk.inject(Fault::Heal);
        put(&db, 100..5000, b'x').unwrap();
        drop(db);
        let found = content(&open(&disk));
        assert!(found.len() == 4900 && found.values().all(|value| value[..] == [b'x'; 1000]));
    }
}

#[test]
fn file_grows_by_exact_amount_when_disk_is_nearly_full() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = db_with_free_pages(&disk);

    disk.inject(Fault::Full(0));
    let mut free_bytes = 0;
    while let Err(e) = put(&db, 1000..12_000, b'y') {
        assert!(matches!(e, Error::NoSpace { .. }), "{e}");
        free_bytes += 1 << 20;
        disk.inject(Fault::Full(free_bytes));
    }

    assert_eq!(content(&db).len(), 11_200);
    assert_eq!(file_len(&disk) as u64, db.size(), "the file must grow only by the required amount");

    disk.inject(Fault::Heal);
    put(&db, 12_000..13_000, b'z').unwrap();
    assert_eq!(
        file_len(&disk),
        26 << 20,
        "the file must grow in full steps once space is available"
    );
}

#[test]
fn empty_commit_succeeds_on_full_disk_and_releases_freed_pages() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = db_with_free_pages(&disk);

    disk.inject(Fault::Full(0));
    let mut next = 1000;
    for batch in [1000, 100, 10, 1] {
        while put(&db, next..next + batch, b'x').is_ok() {
            next += batch;
        }
    }
    assert!(put(&db, next..next + 1, b'x').is_err());

    for _ in 0..20 {
        db.begin().unwrap().commit().unwrap();
    }

    // Delete in small batches, because each modified leaf needs a new page before its old one is
    // freed.
    for from in (0..200).step_by(2) {
        delete(&db, from..from + 2).unwrap();
    }

    db.begin().unwrap().commit().unwrap();
    put(&db, next..next + 100, b'y').unwrap();
    content(&db);
}

/// On file systems that cannot reserve space, a full disk shows up as a failed write.
#[test]
fn disk_full_during_page_write_rolls_back() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let mut db = db_with_free_pages(&disk);
    let before = content(&db);

    let mut refused = 0;
    loop {
        disk.inject(Fault::FullWrite { after: refused });
        match put(&db, 100..2000, b'x') {
            Err(Error::NoSpace { .. }) => refused += 1,
            Err(Error::Io { .. }) => break,
            result => panic!("{result:?}"),
        }
        assert!(content(&db) == before);
    }

    // A failed meta page write may be partial, so it poisons the database.
    assert!(refused > 3 && matches!(db.begin(), Err(Error::Poisoned)));

    drop(db);
    db = open(&disk);
    assert!(content(&db) == before);
    put(&db, 100..2000, b'x').unwrap();
    assert_eq!(content(&db).len(), 2000);
}
