//! Checks that a corrupted latest meta page falls back to the previous one with its tree intact.
//! This must hold even if another commit had started, with or without a reopen before it.

use bolt::{Db, Fill, Options};
use disk::{Crash, SimDisk, SimOptions};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

const PATH: &str = "/db";
const PAGE: u64 = 4096;
const KEYS: u64 = 300;

type State = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(disk: &SimDisk) -> Result<Db, bolt::Error> {
    Db::open(
        disk.shared(),
        Path::new(PATH),
        Options { page_size: Some(PAGE as u32), ..Options::default() },
    )
}

/// Updates or deletes a third of the keys, so that pages are freed and reused.
fn commit(db: &Db, round: u64, state: &mut State) -> Result<(), bolt::Error> {
    let mut tx = db.begin()?;
    tx.create_bucket(b"key")?;
    for n in (0..KEYS).filter(|n| (n + round).is_multiple_of(3)) {
        let key = format!("k{n:04}").into_bytes();
        if (n + round).is_multiple_of(21) {
            tx.delete(b"key", &key)?;
            state.remove(&key);
        } else {
            let value = vec![b'a' + (round % 26) as u8; 200];
            tx.put(b"key", key.clone().into(), value.clone().into(), Fill::Half)?;
            state.insert(key, value);
        }
    }
    tx.commit()
}

fn content(db: &Db) -> State {
    let view = db.view();
    let pairs = view.range(b"key", Bound::Unbounded, Bound::Unbounded).unwrap().map(Result::unwrap);
    pairs.map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

fn txid_of(disk: &SimDisk, slot: u64) -> u64 {
    let file = disk.read_whole(Path::new(PATH)).unwrap();
    let at = (slot * PAGE) as usize + 64;
    u64::from_le_bytes(file[at..at + 8].try_into().unwrap())
}

/// Runs several commits, crashes the next one after `operations` disk operations, corrupts the
/// latest meta page and verifies the fallback. Returns whether the crash interrupted the commit.
fn check_fallback_after_crash(operations: u64, reopened: bool) -> bool {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let mut states = BTreeMap::new();
    let mut state = State::new();
    let mut db = open(&disk).unwrap();
    for round in 0..6 {
        commit(&db, round, &mut state).unwrap();
        states.insert(db.view().txid(), state.clone());
    }

    if reopened {
        drop(db);
        db = open(&disk).unwrap();
    }

    let next = db.view().txid() + 1;
    disk.crash_after(operations);
    let interrupted = commit(&db, 6, &mut state).is_err();
    states.insert(next, state);

    drop(db);
    disk.crash_now();
    disk.reboot(Crash::Keep);

    let txid_0 = txid_of(&disk, 0);
    let txid_1 = txid_of(&disk, 1);
    let latest_slot = u64::from(txid_1 > txid_0);
    let fallback_txid = txid_0.min(txid_1);
    assert!(disk.corrupt(Path::new(PATH), latest_slot * PAGE + 70, 0x10));

    let db = open(&disk).unwrap();
    assert_eq!(db.view().txid(), fallback_txid);
    db.check().unwrap();

    let found = content(&db);
    let expected = &states[&fallback_txid];
    let sizes = (found.len(), expected.len());
    assert!(
        found == *expected,
        "contents differ after a crash at operation {operations} (reopened: {reopened}); found \
         and expected key counts: {sizes:?}"
    );
    interrupted
}

/// `compact_to` takes many commits, so the copy's fallback meta page must not be left pointing at a
/// partial copy.
#[test]
fn copy_is_complete_under_either_meta_page() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let db = open(&disk).unwrap();
    let mut state = State::new();
    for round in 0..4 {
        commit(&db, round, &mut state).unwrap();
    }

    for slot in 0..2 {
        let path = format!("/copy{slot}");
        let path = Path::new(&path);
        db.compact_to(disk.shared(), path, &|_| ()).unwrap();
        assert!(disk.corrupt(path, slot * PAGE + 70, 0x10));

        let copy = Db::open(disk.shared(), path, Options::default()).unwrap();
        copy.check().unwrap();
        let found = content(&copy);
        assert!(
            found == state,
            "with meta page {slot} corrupted, found {} of {} keys",
            found.len(),
            state.len()
        );
    }
}

#[test]
fn corrupted_meta_page_falls_back_to_intact_previous_tree() {
    for reopened in [false, true] {
        let interrupted = (0..)
            .take_while(|operations| check_fallback_after_crash(*operations, reopened))
            .count();
        assert!(
            interrupted > 2,
            "expected a commit to take more than {interrupted} disk operations"
        );
    }
}

/// Two files can have equal meta pages, because a defrag resets the transaction ID. Cluster seed
/// 4513 found that they then had equal fingerprints if the root bucket had a branch page.
#[test]
fn commit_id_covers_every_bucket() {
    let commit_id = |changed: Option<u8>| {
        let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
        let db = open(&disk).unwrap();
        let mut tx = db.begin().unwrap();
        for bucket in 0..200 {
            // Every tenth bucket is too large to be inline.
            let len = if bucket % 10 == 0 { PAGE as usize } else { 50 };
            let value = vec![u8::from(changed == Some(bucket)); len];
            tx.create_bucket(&[bucket]).unwrap();
            tx.put(&[bucket], "key".into(), value.into(), Fill::Half).unwrap();
        }
        tx.commit().unwrap();

        db.allocation().unwrap().commit
    };

    assert_eq!(commit_id(None), commit_id(None));
    for bucket in [0, 1, 100, 199] {
        assert_ne!(commit_id(Some(bucket)), commit_id(None), "bucket {bucket}");
    }
}
